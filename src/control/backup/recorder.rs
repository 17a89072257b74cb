//! Collects the changes for the backup: the [`Recorder`] runs in the applier, and the [`Compressor`] in the actor
//! `backup`.
//!
//! The applier fills the actor's mailbox without waking it, because a wake-up would cost more than all other work for a
//! backup. A tick wakes the actor twice a second. If the mailbox is full, batches are dropped, and the uploader reads
//! them from the store.

use std::{
    ops::Range,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
};

use actd_kit::{
    actor::{Mailbox, Sender},
    memory::buffer_bytes,
};
use actd_replica::backup::{
    IDLE_SECONDS, Position, current_second, record,
    record::{BLOCK_BYTES, Mark, Record},
};
use actd_store::{
    apply::{self, LogState, View},
    mvcc::{
        hash::{EPOCH_KEY, LIMITS_KEY},
        store::SCHEDULED_COMPACT_KEY,
    },
    storage::{Bucket, WriteBatch},
};

use super::{
    messages::{Message, Tick},
    queue::{Block, Changes, Queue},
    timeline::Timeline,
};

/// The mailbox has room for the batches of several seconds.
const MAILBOX_BATCHES_MAX: usize = 100_000;
const MAILBOX_BYTES_MAX: usize = 64 << 20;

/// Sends batches and ticks to the actor.
#[derive(Clone)]
pub struct BackupSender {
    pub sender: Sender<Message, Tick>,
    /// Batches are sent only while this member ships the backup.
    pub is_recording: Arc<AtomicBool>,
}

pub fn mailbox() -> (BackupSender, Mailbox<Message, Tick>) {
    let (sender, mailbox) = Mailbox::new("backup", MAILBOX_BATCHES_MAX, buffer_bytes(MAILBOX_BYTES_MAX));
    (BackupSender { sender, is_recording: Arc::default() }, mailbox)
}

/// Notes the time of each batch of the applier, and passes the batch to the backup.
pub struct Recorder {
    timeline: Arc<Timeline>,
    /// `None` if there is no continuous backup.
    backup: Option<BackupSender>,
    /// The state after the last batch.
    position: Position,
    log_state: LogState,
    last_second: u64,
}

impl Recorder {
    pub fn new(timeline: Arc<Timeline>, backup: Option<BackupSender>, position: Position) -> Self {
        Self { timeline, backup, position, log_state: LogState::default(), last_second: 0 }
    }

    /// Records the step to the state `to`. Without `batch`, the backup gets a gap, which the uploader fills.
    pub(super) fn record_at(&mut self, second: u64, to: Position, batch: Option<&WriteBatch>) {
        let from = std::mem::replace(&mut self.position, to);
        if second != self.last_second {
            self.last_second = second;
            self.timeline.add(Mark { second, position: from });
        }
        let Some((batch, backup)) = batch.zip(self.backup.as_ref()) else { return };
        let records = encode(self.log_state, batch, to);
        let _ = backup.sender.try_send_later(Message::Batch { from_index: from.index, to, records });
        if backup.sender.stats.depth_bytes() >= BLOCK_BYTES {
            backup.sender.wake();
        }
    }
}

impl apply::Recorder for Recorder {
    fn needs_rows(&self) -> bool {
        self.backup.as_ref().is_some_and(|backup| backup.is_recording.load(Relaxed))
    }

    fn record(&mut self, view: &View, batch: Option<&WriteBatch>) {
        if view.applied_index > self.position.index {
            self.record_at(current_second(), Position::of(view), batch);
            self.log_state = view.epochs.current();
        }
    }
}

fn encode(from: LogState, batch: &WriteBatch, to: Position) -> Vec<u8> {
    let mut row_bytes = 0;
    batch.for_each_write(|_, key, value| row_bytes += key.len() + value.map_or(0, <[u8]>::len) + 8);
    let mut records = Vec::with_capacity(row_bytes + 16);
    if from.epoch != 0 {
        Record::<&[u8]>::Continues { index: from.index, hash: from.hash }.encode(&mut records);
    }
    // A backup keeps the rows that a compaction deletes, and needs only the revision of the compaction.
    batch.for_each_write(|bucket, key, value| match (bucket, value) {
        (Bucket::Meta, _) if ![SCHEDULED_COMPACT_KEY, EPOCH_KEY, LIMITS_KEY].contains(&key) => {}
        (bucket, Some(value)) => Record::Put(bucket, key, value).encode(&mut records),
        (bucket, None) => Record::Delete(bucket, key).encode(&mut records),
    });
    Record::<&[u8]>::Commit(to).encode(&mut records);
    records
}

/// Joins batches, and compresses them.
#[derive(Default)]
pub struct Compressor {
    /// The changes that are not in the queue yet. Their blocks are still in `records`.
    pending: Changes,
    records: Vec<u8>,
    /// In these seconds, a tick without changes adds nothing to the queue.
    quiet_seconds: Range<u64>,
}

impl Compressor {
    /// Returns whether a block is full, and was added to the queue.
    pub fn add(&mut self, from_index: u64, to: Position, records: &[u8], queue: &mut Queue) -> bool {
        if from_index != self.pending.to.index {
            self.skip_to(Position { index: from_index, ..to }, queue);
        }
        self.pending.to = to;
        self.records.extend_from_slice(records);
        let is_full = self.records.len() >= BLOCK_BYTES;
        if is_full {
            self.flush(queue);
        }
        is_full
    }

    /// Adds everything to the queue. The store has reached `position`, and contains all changes before `second`.
    pub fn on_tick(&mut self, position: Position, second: u64, is_last: bool, queue: &mut Queue) {
        if position.index > self.pending.to.index {
            self.skip_to(position, queue);
        }
        self.pending.second = second;
        self.pending.is_last = is_last;
        if !self.records.is_empty() || !self.quiet_seconds.contains(&second) || is_last {
            self.flush(queue);
        }
    }

    /// Continues at `position`. The batches before it were dropped or not recorded.
    fn skip_to(&mut self, position: Position, queue: &mut Queue) {
        if !self.records.is_empty() {
            self.flush(queue);
        }
        self.pending.from_index = position.index;
        self.pending.to = position;
        self.quiet_seconds = 0..0;
    }

    fn flush(&mut self, queue: &mut Queue) {
        let has_changes = !self.records.is_empty();
        let block = has_changes.then(|| Block::InMemory(record::compress(&mut self.records).into()));
        queue.push(Changes { blocks: block.into_iter().collect(), ..self.pending.clone() });
        self.pending.from_index = self.pending.to.index;
        // The second after a change is confirmed at once, so that the change can be restored by its time.
        let quiet_count = if has_changes { 1 } else { IDLE_SECONDS };
        self.quiet_seconds = self.pending.second..self.pending.second + quiet_count;
    }
}
