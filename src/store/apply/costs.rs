//! What the applier has spent its time on since the start. Unlike the accounts of owners, this includes the entries of
//! other members, and the member's own work.

use std::{
    sync::atomic::{AtomicU64, Ordering::Relaxed},
    time::Duration,
};

use crate::request::durations::RequestKind;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Task {
    Put,
    Txn,
    Deletion,
    Revocation,
    Compaction,
    Snapshot,
    Other,
    /// The commit of a batch, which belongs to all of its entries.
    Commit,
}

impl From<RequestKind> for Task {
    fn from(kind: RequestKind) -> Self {
        match kind {
            RequestKind::Put => Self::Put,
            RequestKind::Txn => Self::Txn,
            RequestKind::DeleteRange => Self::Deletion,
            RequestKind::LeaseRevoke => Self::Revocation,
            RequestKind::Compaction => Self::Compaction,
            _ => Self::Other,
        }
    }
}

#[derive(Debug, Default)]
pub struct Costs {
    nanos: [AtomicU64; Task::Commit as usize + 1],
    entry_bytes: AtomicU64,
}

impl Costs {
    pub(super) fn add(&self, task: Task, time: Duration) {
        self.nanos[task as usize].fetch_add(time.as_nanos() as u64, Relaxed);
    }

    pub(super) fn add_entry_bytes(&self, bytes: usize) {
        self.entry_bytes.fetch_add(bytes as u64, Relaxed);
    }

    pub fn time(&self, task: Task) -> Duration {
        Duration::from_nanos(self.nanos[task as usize].load(Relaxed))
    }

    /// Returns the size of all applied entries.
    pub fn entry_bytes(&self) -> u64 {
        self.entry_bytes.load(Relaxed)
    }
}
