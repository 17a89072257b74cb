//! The messages of the WAL writer, its notices to raft, and its mailbox.

use actd_client::pb::{raftpb, walpb};
use actd_kit::actor::{Mailbox, Message, Sender, placement::StopSignal};

/// The capacity of the mailbox in bytes. Raft keeps the queued bytes within the knob `unsynced_bytes`, so the capacity
/// equals the highest value that this knob allows.
const MAILBOX_BYTES_MAX: usize = 1 << 30;

pub type WalSender = Sender<Append, Control>;
pub type WalMailbox = Mailbox<Append, Control>;

pub(super) fn mailbox() -> (WalSender, WalMailbox) {
    Mailbox::new("wal", MAILBOX_BYTES_MAX / APPEND_OVERHEAD_BYTES, MAILBOX_BYTES_MAX)
}

/// Entries and state that raft appends to the log. Appends are written in the order in which raft sends them.
#[derive(Debug)]
pub struct Append {
    /// Number that raft has given to this append. Later appends have higher numbers. [`WalNotice::Persisted`] confirms
    /// all appends up to a number.
    pub number: u64,
    /// A snapshot from the leader, which replaces all earlier entries. Its record is written before `entries`.
    pub snapshot: Option<walpb::Snapshot>,
    pub entries: Vec<raftpb::Entry>,
    pub hard_state: Option<raftpb::HardState>,
    /// Whether this append must be synced. False if the append only changes the commit index, which may be lost in a
    /// crash.
    pub must_sync: bool,
}

/// Estimated memory use of an append and of each entry, besides their data. It counts against the mailbox's capacity.
const APPEND_OVERHEAD_BYTES: usize = 64;
const ENTRY_OVERHEAD_BYTES: usize = 64;

impl Message for Append {
    const KINDS: &'static [&'static str] = &["append"];

    fn bytes(&self) -> usize {
        let entry_bytes: usize = self.entries.iter().map(|entry| entry.data().len() + ENTRY_OVERHEAD_BYTES).sum();
        entry_bytes + APPEND_OVERHEAD_BYTES
    }
}

/// Control messages to the WAL writer. It handles them before queued appends.
#[derive(Debug)]
pub enum Control {
    /// Writes a snapshot record and deletes the segments that are no longer needed.
    RecordSnapshot(walpb::Snapshot),
    /// Writes the appends up to this number without waiting for the knob `syncs_per_second`. Raft sends this when a
    /// vote cannot be sent until these appends are durable.
    Hurry(u64),
    /// Frees the disk space of a deleted segment at once, instead of in small steps. Freeing can block the disk, so
    /// this is sent only when writes have paused.
    Idle,
    /// Writes and syncs all queued appends, and then drops the `StopSignal`. The store's last checkpoint must wait for
    /// that signal, because the applier may have applied entries that are not synced yet.
    Stop(StopSignal),
}

/// Messages from the WAL writer to raft.
#[derive(Debug)]
pub enum WalNotice {
    /// All appends up to this number are durable, except those that need no sync.
    Persisted(u64),
    /// The log contains a snapshot record at this index, so raft may drop the entries up to this index from memory.
    SnapshotRecorded(u64),
    /// A write or sync failed. The process is about to exit.
    Failed,
}
