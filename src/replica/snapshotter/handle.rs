//! The handle through which others pass jobs to the snapshotter, and read what its jobs publish.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use arc_swap::ArcSwapOption;

use super::{
    messages::{self, Job, Message, SnapshotterMailbox, SnapshotterSender},
    store_reads::StoreReads,
};

/// A snapshot that was refused for lack of disk space is reported for this long. If this member still needed a
/// snapshot, the leader would have sent another one by then.
const REFUSAL_AGE_MAX: Duration = Duration::from_secs(30);

/// Passes jobs to the snapshotter.
#[derive(Clone)]
pub struct SnapshotterHandle {
    pub(super) sender: SnapshotterSender,
    /// Set if this member had no room for the last snapshot from the leader.
    pub(super) last_refusal: Arc<ArcSwapOption<RefusedSnapshot>>,
    pub store_reads: Arc<StoreReads>,
}

pub(super) struct RefusedSnapshot {
    pub at: Instant,
    pub reason: String,
}

impl SnapshotterHandle {
    /// Creates the mailbox of the actor, which [`super::start`] needs.
    pub fn new() -> (Self, SnapshotterMailbox) {
        let (sender, mailbox) = messages::mailbox();
        (Self { sender, last_refusal: Arc::default(), store_reads: Arc::default() }, mailbox)
    }

    /// Returns why this member has no room for the snapshots that the leader sends.
    pub fn refusal(&self, now: Instant) -> Option<String> {
        let refusal = self.last_refusal.load_full()?;
        let age = now.saturating_duration_since(refusal.at);
        if age < REFUSAL_AGE_MAX { Some(refusal.reason.clone()) } else { None }
    }

    /// Runs `job` as soon as the limit of its kind allows this. If the job cannot run, it is dropped.
    pub fn run(&self, job: Job) {
        let _ = self.sender.try_send(Message::Start(job));
    }
}
