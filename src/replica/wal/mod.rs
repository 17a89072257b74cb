//! The WAL writer, and the write-ahead log (WAL) that it owns. This actor combines queued appends into one write and
//! one sync.
//!
//! **Owns** the open log. While the server runs, no other code writes, syncs or deletes its files.
//!
//! **Senders.** Raft sends each [`Append`], and gets a [`WalNotice`] when it is durable. The server sends
//! [`Control::Stop`] after raft has stopped.
//!
//! **Limits.** A knob is a limit that operators can change at run time.
//!
//! | limit | default | defined in |
//! |---|---|---|
//! | knob `unsynced_bytes`: appends in flight from raft | 64 MiB, less if memory is low | `kit/actor/knobs.rs` |
//! | knob `syncs_per_second` | unlimited | `kit/actor/knobs.rs` |
//! | longest delay by `syncs_per_second` | 1/5 of the election timeout | `server/lifecycle/start/pipeline.rs` |
//! | capacity of the mailbox | 1 GiB | `MAILBOX_BYTES_MAX` in `messages` |
//! | size at which a batch is written at once | 8 MiB | `BATCH_BYTES_MAX` in `core` |
//! | size of a segment (one file of the log) | 64 MB | `SEGMENT_BYTES` in `options` |
//!
//! While `syncs_per_second` delays a batch, further appends join that batch. The knob does not delay full batches,
//! snapshots, or the appends for which raft sends [`Control::Hurry`].
//!
//! **When the mailbox is full**, raft prepares no new appends, so the next append becomes larger. Nothing is dropped.
//!
//! **Invariants.**
//! 1. Before [`WalNotice::Persisted`] is sent, all appends up to its number are synced. Exception: appends whose field
//!    [`Append::must_sync`] is false may still be lost in a crash.
//! 2. A failed write or sync ends the process, so no write is acknowledged after it.
//!
//! The actor:
//! * [`messages`] has its messages and its mailbox.
//! * [`core`] has [`WalWriter`], which collects appends in batches and writes them.
//! * [`actor`] has the shell, which decides when a batch is written, and reports to raft.
//!
//! The log, which the tools use without the actor:
//! * [`segmented_log`] has [`Wal`], which appends to the files, and the invariants of the log. See also [`options`].
//! * [`record`] and [`segment`] are etcd's file format.
//! * [`recovery`] and [`read_log`] read the log at a start. [`salvage`] reads the intact records of a damaged log.

mod actor;
mod core;
mod error;
mod messages;
mod options;
mod read_log;
mod record;
mod recovery;
mod salvage;
mod segment;
mod segmented_log;
#[cfg(test)]
mod tests;

pub use self::{
    actor::start,
    core::{WalWriter, WriteCallback},
    error::{Error, Result},
    messages::{Append, Control, WalMailbox, WalNotice, WalSender},
    options::{Options, SEGMENT_BYTES},
    read_log::ReadLog,
    recovery::{Recovered, Repair},
    salvage::SalvagedLog,
    segmented_log::{AppendStats, Wal},
};
