//! The WAL writer, and the write-ahead log (WAL) that it owns. This actor combines queued appends into one write and
//! one sync.
//!
//! **Owns** the open log. While the server runs, no other code writes, syncs or deletes its files.
//!
//! **Senders.** Raft sends each [`Append`], and gets a [`WalNotice`] when it is durable. The server sends
//! [`Control::Stop`] after raft has stopped.
//!
//! **Limits.** Raft limits the bytes in the mailbox to the knob `unsynced_bytes`. A batch is written when it reaches
//! 8 MiB. With the knob `syncs_per_second`, a batch waits for its sync and grows meanwhile. Full batches and snapshots
//! do not wait, nor do the appends for which raft sends [`Control::Hurry`].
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
