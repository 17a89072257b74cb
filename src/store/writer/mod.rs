//! The actor `store_writer` decides when the store's files are written. In a running member, nothing else writes a
//! piece, a manifest or the saved index of the current store. It sends no store to anybody: the snapshotter does that.
//!
//! # Design
//!
//! The [core] reads the view and the store's [`Backlog`](crate::storage::Backlog), and starts effects. Each of its
//! three schedules has a file.
//!
//! | effect | when | thread |
//! |---|---|---|
//! | checkpoint | there are changes for a piece, writes have paused, the log must be truncated, or changes are old ([`checkpoints`]) | `store-writer` |
//! | sync the applied index | in between, so that a power loss does not take the revision back for long | `store-writer` |
//! | read the pieces of a rewrite, and delete unused files | there are dead rows or small pieces ([`rewrites`]) | `store-rewrite` |
//! | write the rewritten piece, and plan the next rewrite | after that | `store-writer` |
//! | save the key index | the next start would have to read many rows ([`index`]); always after a checkpoint | from the pool |
//!
//! The thread `store-writer` does one step at a time. If a checkpoint and a rewrite both wait, they take turns. So a
//! checkpoint that is due waits for at most the write of one rewritten piece, and a stream of checkpoints does not stop
//! rewrites.
//!
//! **Mailbox.** It has room for one request to defragment, which then serves all others. The applier wakes the actor
//! when a checkpoint is due, and sends it the view before a clean-up.
//!
//! | failure | result |
//! |---|---|
//! | no room for a checkpoint | It is tried again at each tick. |
//! | another error in a checkpoint or a sync | The process ends. |
//! | a rewrite fails | It is tried again after 2 to 16 s. The member reports a problem until all rewrites are done. |
//! | the index cannot be saved | It is tried again later. Until then, a start takes longer. |
//! | the disk hangs | No further step begins, and [`StoreWriter::write_time`] grows. The applier stops when the store's memory is full. |
//! | a snapshot replaces the store | A rewrite of the old store is dropped. The new store gets a checkpoint and an index. |
//!
//! # Invariants
//!
//! 1. The progress that a checkpoint reports was read before the checkpoint began, so the checkpoint contains it.
//! 2. No file is ahead of the durable log, although the store's memory may be. A checkpoint first fixes its content,
//!    then waits until the log has its last entry, and only then writes. The recorded applied index is at most that of
//!    the log.
//! 3. An index is saved only after a checkpoint that contains its view.

mod checkpoints;
mod core;
mod environment;
mod index;
mod rewrites;
#[cfg(test)]
mod tests;

use std::{
    io,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use actd_kit::actor::{
    Mailbox, Sender,
    placement::{ActorThreads, stop_actor},
};
use arc_swap::ArcSwapOption;

use self::core::{Control, Message, StoreWriterCore};
use crate::{
    apply::{View, ViewCell},
    metrics::Metrics,
    storage::{CurrentStore, Storage, StoreDir},
};

/// Sends requests to the actor, and reads what it publishes.
#[derive(Clone)]
pub struct StoreWriter {
    sender: Sender<Message, Control>,
    status: Arc<Status>,
}

#[derive(Default)]
struct Status {
    /// Set from a wake-up by the applier until the core looks at the backlog.
    is_woken: AtomicBool,
    /// When the current step of the thread `store-writer` began.
    writing_since: ArcSwapOption<Instant>,
    rewrite_failure: ArcSwapOption<String>,
}

pub type StoreWriterMailbox = Mailbox<Message, Control>;

/// Messages to raft. The store on disk has the effects of all entries up to the index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StoreNotice {
    /// The log has grown so much that it should be truncated.
    Synced(u64),
    /// Writes have paused.
    Idle(u64),
}

/// What the core knows of the rest of the member.
pub struct Wiring {
    pub view: ViewCell,
    pub notify_raft: Box<dyn Fn(StoreNotice) + Send>,
    /// Returns the last entry that is both committed and durable in this member's log.
    pub durable_commit: Box<dyn Fn() -> u64 + Send>,
    /// The flag `--snapshot-count`: the log is truncated after so many entries.
    pub snapshot_count: u64,
    /// On a very small disk, the log is truncated after so many bytes. `None` means the usual 64 MiB.
    pub truncation_bytes: Option<u64>,
    /// The index of the log's last snapshot record when the process started.
    pub snapshot_index: u64,
    /// The last entry that an earlier process has left in the log. 0 at the first start.
    pub replay_end: u64,
    /// Bytes written to the log after `snapshot_index`, also by earlier processes.
    pub log_bytes: Arc<AtomicU64>,
    /// While this returns true, the index is saved only at a stop.
    pub is_space_short: Box<dyn Fn() -> bool + Send>,
}

/// The files on which the effects work.
pub struct Files {
    pub store: Arc<CurrentStore>,
    pub dir: Arc<StoreDir>,
    pub metrics: Metrics,
}

impl StoreWriter {
    pub fn new() -> (Self, StoreWriterMailbox) {
        let (sender, mailbox) = Mailbox::new("store_writer", 1, usize::MAX);
        // The registry takes the value that it first sees for the default.
        mailbox.stats.knob("cache_bytes").set(actd_kit::memory::value_cache_bytes());
        (Self { sender, status: Arc::default() }, mailbox)
    }

    /// Starts the actor and its two threads.
    pub fn start(
        &self,
        actor_threads: &mut ActorThreads,
        mailbox: StoreWriterMailbox,
        wiring: Wiring,
        files: Files,
    ) -> io::Result<()> {
        let store = files.store.clone();
        let current_store = Box::new(move || store.load() as Arc<dyn Storage>);
        let core = StoreWriterCore::new(wiring, current_store, self.status.clone(), mailbox.stats.knob("cache_bytes"));
        let environment = environment::Threads::start(files, self.status.clone(), mailbox.stats.clone())?;
        actor_threads.start(mailbox, environment, || core);
        Ok(())
    }

    /// Starts a checkpoint that is due without waiting for the next tick. Calling this again and again is cheap.
    pub fn wake(&self) {
        if !self.status.is_woken.swap(true, Relaxed) {
            self.sender.wake();
        }
    }

    /// Offers the last view whose index can be saved until the clean-up after a compaction has finished.
    pub fn before_clean_up(&self, view: Arc<View>) {
        self.sender.control(Control::BeforeCleanUp(view));
    }

    /// Frees the space of all rows that were deleted before this call. Does not wait for the result.
    pub fn defragment(&self) {
        // If the mailbox is full, a request is already queued, and one defragmentation serves both.
        let _ = self.sender.try_send(Message::Defragment);
    }

    /// Writes a last checkpoint, saves the index, and waits for both. The applier must have stopped, and the WAL writer
    /// must have written its queue.
    pub async fn stop(&self, deadline: Instant) {
        stop_actor(&self.sender, Control::Stop, deadline).await;
    }

    /// Returns how long the current checkpoint, sync or write of a rewrite has taken so far. Zero if there is none.
    pub fn write_time(&self, now: Instant) -> Duration {
        let since = self.status.writing_since.load();
        since.as_deref().map_or(Duration::ZERO, |since| now.saturating_duration_since(*since))
    }

    /// Returns why some space cannot be freed.
    pub fn rewrite_failure(&self) -> Option<String> {
        self.status.rewrite_failure.load().as_deref().cloned()
    }
}
