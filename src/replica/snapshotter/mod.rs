//! The snapshotter. This actor starts the transfers of the store between members, and the downloads of clients.
//!
//! **Owns** the queues of the jobs below. It never waits, because each job gets a new thread.
//!
//! **Jobs.**
//!
//! | job | from | work |
//! |---|---|---|
//! | send | the peer actor of a follower | reads the store and sends it |
//! | receive | the peer port | builds a store from the leader's data, and waits until the applier uses it |
//! | download | the API | reads the store and sends it to a client |
//!
//! **Limits.** Jobs that cannot run yet wait in order.
//!
//! | limit | default | defined in |
//! |---|---|---|
//! | knob `bytes_per_second`: all sends and downloads together | unlimited | `actd_kit::actor::knobs` |
//! | mailbox | 128 messages | `messages.rs` |
//! | running jobs | 16 sends, 1 receive, 32 downloads | `core.rs` |
//! | waiting jobs | 1,000 of each kind | `core.rs` |
//!
//! **When the mailbox is full**, the job is dropped. This closes the channel to its requester, which reports a failure.
//! The same happens if too many jobs wait, a job panics, or its thread cannot start.
//!
//! **When a transfer fails**, the sender learns it. Raft then sends the follower a new snapshot. An incomplete store is
//! deleted.
//!
//! * [`messages`] has the jobs and the mailbox. Others reach the actor through the [`handle`].
//! * [`core`] has [`Snapshotter`](core::Snapshotter), which decides when a job starts.
//! * [`actor`] has the shell, which runs each job on a thread.
//! * [`transfer`] sends, receives and installs a store. [`store_reads`] shows whether sending waits for the disk.
//!
//! The formats are in [`crate::snapshot`].

mod actor;
mod core;
mod handle;
mod messages;
mod store_reads;
pub mod transfer;

pub use self::{
    actor::start,
    handle::SnapshotterHandle,
    messages::{Job, SnapshotterMailbox},
    transfer::{Database, DatabaseSnapshots, Format, StoreTransfers},
};
