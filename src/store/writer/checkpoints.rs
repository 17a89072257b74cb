//! Decides when a checkpoint is written, and when the log is truncated.
//!
//! A checkpoint costs two dozen syncs, writes half a megabyte to a device with a journal, and leaves a piece behind.
//! Its changes are already durable in the log. So it waits as long as the memory and the time for the next start allow:
//!
//! | changes | wait |
//! |---|---|
//! | enough for a piece; 64 MiB of log; the first ones after a start, and the entries that it has replayed | not at all |
//! | [many](Backlog::Large) | until writes pause, at most [`SHORT_WAIT`] |
//! | a finished compaction; an entry without a mark; `--snapshot-count` entries; [`FEW_LOG_BYTES_MAX`] | [`SHORT_WAIT`] |
//! | few, on a sole member: if its log is damaged, they have no other copy | [`SOLE_MEMBER_WAIT`] |
//! | few | [`LONG_WAIT`] |
//!
//! After a crash, the start applies the entries since the checkpoint again, with the flags of the new process. An entry
//! without a mark could then get another result than on the other members, so it must not wait for long.

use std::time::{Duration, Instant};

use actd_kit::{actor::timers::QUIET_INTERVAL, memory::buffer_bytes, sim};

use super::{StoreNotice, Wiring};
use crate::{apply::View, storage::Backlog};

/// These times count from the previous checkpoint.
const SHORT_WAIT: Duration = Duration::from_secs(30);
/// With the wait for a tick and the write itself, a change is in the store within five minutes.
const SOLE_MEMBER_WAIT: Duration = Duration::from_secs(280);
const LONG_WAIT: Duration = Duration::from_secs(3600);
/// Entries that change little still use raft's memory, and take time at the next start.
const FEW_LOG_BYTES_MAX: u64 = 1 << 20;

/// The log is truncated after this many bytes, even if there were fewer than `--snapshot-count` entries. Until then,
/// raft keeps the entries in memory.
const TRUNCATION_LOG_BYTES: usize = 64 << 20;
/// A `--snapshot-count` below this, its default, forces checkpoints.
const SNAPSHOT_COUNT_DEFAULT: u64 = 10_000;

/// The interval of ticks while much is written.
const BUSY_INTERVAL: Duration = Duration::from_millis(500);
/// The applied index is synced after this many entries, bytes of log or ticks, and when writes stop.
const SYNC_ENTRIES: u64 = 100;
const SYNC_LOG_BYTES: u64 = 256 << 10;
const SYNC_TICKS: u32 = 5;
/// Writes have paused after this many ticks without a new entry.
const IDLE_TICKS: u32 = 2;

/// How far the member has got at some moment.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Position {
    pub applied_index: u64,
    pub log_bytes: u64,
    last_unmarked_index: u64,
    cleaned_revision: Option<i64>,
    is_sole_member: bool,
}

impl Position {
    pub(super) fn new(view: &View, log_bytes: u64) -> Self {
        Self {
            applied_index: view.applied_index,
            log_bytes,
            last_unmarked_index: view.last_unmarked_index,
            cleaned_revision: view.kv.cleaned_revision,
            is_sole_member: view.members.len() == 1,
        }
    }
}

#[derive(Clone, Copy)]
struct Checkpoint {
    position: Position,
    ended_at: Instant,
}

#[derive(Default)]
pub(super) struct Checkpoints {
    snapshot_count: u64,
    truncation_bytes: u64,
    replay_end: u64,
    /// `None` until this process has written one.
    last: Option<Checkpoint>,
    /// Where the log was last truncated.
    truncated: Position,
    /// Up to where the applied index is durable.
    synced: Position,
    ticks_since_sync: u32,
    /// The applied index at the last tick.
    ticked_index: u64,
    ticks_since_write: u32,
    is_busy: bool,
    /// Whether raft knows that nothing has happened since the last checkpoint or write.
    has_reported_idle: bool,
    lacks_room: bool,
}

impl Checkpoints {
    pub(super) fn new(wiring: &Wiring) -> Self {
        let Wiring { snapshot_count, snapshot_index, replay_end, .. } = *wiring;
        let truncation_bytes =
            wiring.truncation_bytes.unwrap_or(u64::MAX).min(buffer_bytes(TRUNCATION_LOG_BYTES) as u64);
        let truncated = Position { applied_index: snapshot_index, ..Position::default() };
        Self { snapshot_count, truncation_bytes, replay_end, truncated, ..Self::default() }
    }

    /// Returns the time until the next tick.
    pub(super) fn on_tick(&mut self, position: Position) -> Duration {
        if position.applied_index == self.ticked_index {
            self.ticks_since_write = self.ticks_since_write.saturating_add(1);
        } else {
            self.ticked_index = position.applied_index;
            self.ticks_since_write = 0;
            self.has_reported_idle = false;
        }
        self.ticks_since_sync = self.ticks_since_sync.saturating_add(1);
        let stays_busy = self.is_busy && !self.is_idle();
        self.is_busy = self.has_much_to_sync(position) || stays_busy;
        if self.is_busy { BUSY_INTERVAL } else { QUIET_INTERVAL }
    }

    /// Whether the applier still replays the log of an earlier process. The end of that log may never be committed, so
    /// the replay also counts as finished when the applier is idle.
    pub(super) fn is_replaying(&self, position: Position) -> bool {
        position.applied_index < self.replay_end && !self.is_idle()
    }

    /// Whether a checkpoint must not wait for the next tick.
    pub(super) fn is_urgent(&self, backlog: Backlog) -> bool {
        backlog >= Backlog::Due && !self.lacks_room
    }

    /// Whether to write a checkpoint after a tick.
    pub(super) fn is_due(&self, position: Position, backlog: Backlog, now: Instant) -> bool {
        let Some(last) = self.last else { return true };
        // The first checkpoint may have begun before the applier had replayed the log.
        if last.position.applied_index < self.replay_end && position.applied_index >= self.replay_end {
            return true;
        }
        let has_low_snapshot_count = self.snapshot_count < SNAPSHOT_COUNT_DEFAULT;
        let is_truncation_forced =
            self.has_many_bytes(position) || self.has_many_entries(position) && has_low_snapshot_count;
        match backlog {
            // The disk has everything, for example after a snapshot. This only has to be recorded.
            Backlog::None => last.position.applied_index < position.applied_index,
            Backlog::Due | Backlog::HalfFull | Backlog::Full | Backlog::Overflow => true,
            _ if is_truncation_forced => true,
            Backlog::Large => self.is_idle() || now - last.ended_at >= SHORT_WAIT,
            Backlog::Small => now - last.ended_at >= self.wait_of_small_changes(last.position, position),
        }
    }

    fn wait_of_small_changes(&self, stored: Position, position: Position) -> Duration {
        let has_unmarked_entry = position.last_unmarked_index > stored.applied_index;
        let has_finished_compaction = position.cleaned_revision > stored.cleaned_revision;
        let has_long_log = self.has_many_entries(position) || position.log_bytes - stored.log_bytes > FEW_LOG_BYTES_MAX;
        if has_unmarked_entry || has_finished_compaction || has_long_log {
            return SHORT_WAIT;
        }
        let wait = if position.is_sole_member { SOLE_MEMBER_WAIT } else { LONG_WAIT };
        Duration::from_secs(sim::constant("checkpoint_wait_secs", wait.as_secs()))
    }

    /// Whether to sync the applied index after a tick. If so, the caller must do it.
    pub(super) fn take_sync(&mut self, position: Position) -> bool {
        let has_stopped = self.ticks_since_write > 0;
        let has_waited_long = self.ticks_since_sync >= SYNC_TICKS;
        let has_unsynced_entries = position.applied_index > self.synced.applied_index;
        let is_due = has_unsynced_entries && (self.has_much_to_sync(position) || has_stopped || has_waited_long);
        if is_due {
            self.on_synced(position);
        }
        is_due
    }

    /// Called after a checkpoint that contains `position`. Returns the notice for raft, if the log should be truncated.
    pub(super) fn on_written(&mut self, position: Position, now: Instant) -> Option<StoreNotice> {
        self.last = Some(Checkpoint { position, ended_at: now });
        self.lacks_room = false;
        self.has_reported_idle = false;
        self.on_synced(position);
        if !self.has_many_entries(position) && !self.has_many_bytes(position) {
            return None;
        }
        self.truncated = position;
        Some(StoreNotice::Synced(position.applied_index))
    }

    /// Called after a checkpoint for which the disk had no room.
    pub(super) fn on_refused(&mut self, reason: &str) {
        if !std::mem::replace(&mut self.lacks_room, true) {
            tracing::warn!(
                "cannot write a checkpoint: {reason}; the changes stay in memory and in the WAL until there is space"
            );
        }
    }

    /// Returns the notice that writes have paused, once for each pause and checkpoint.
    pub(super) fn take_idle_notice(&mut self) -> Option<StoreNotice> {
        let is_new = self.is_idle() && !std::mem::replace(&mut self.has_reported_idle, true);
        is_new.then(|| StoreNotice::Idle(self.last.map_or(0, |last| last.position.applied_index)))
    }

    fn on_synced(&mut self, position: Position) {
        self.synced = position;
        self.ticks_since_sync = 0;
    }

    fn is_idle(&self) -> bool {
        self.ticks_since_write >= IDLE_TICKS
    }

    fn has_much_to_sync(&self, position: Position) -> bool {
        position.applied_index - self.synced.applied_index >= SYNC_ENTRIES.min(self.snapshot_count).max(1)
            || position.log_bytes - self.synced.log_bytes >= SYNC_LOG_BYTES
    }

    fn has_many_entries(&self, position: Position) -> bool {
        position.applied_index - self.truncated.applied_index > self.snapshot_count
    }

    fn has_many_bytes(&self, position: Position) -> bool {
        position.log_bytes - self.truncated.log_bytes > self.truncation_bytes
    }
}
