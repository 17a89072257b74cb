//! Decides when the disk space of deleted rows is freed, with one rewrite after the other.
//!
//! - While a compaction deletes rows, only pieces that are mostly dead are rewritten, because the others would soon
//!   have to be rewritten again. This ends after [`CLEAN_UP_WAIT_MAX`], so frequent compactions do not stop the others
//!   for ever.
//! - A defragmentation on request frees the space of all deleted rows, even if there are only a few.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use super::Status;
use crate::storage::{Error, Files, PieceStorage, Rewrite, RewritePlan, Threshold};

/// Interval at which the actor looks for work.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(16);
pub(super) const CLEAN_UP_WAIT_MAX: Duration = Duration::from_secs(90);

/// A step for the thread that writes: write the rewritten piece, if there is one, and plan the next rewrite.
pub(super) struct RewriteStep {
    pub(super) rewrite: Option<Rewrite>,
    threshold: Threshold,
}

impl RewriteStep {
    pub(super) fn run<F: Files>(self, store: &PieceStorage<F>) -> Result<Option<RewritePlan>, Error> {
        if let Some(rewrite) = self.rewrite {
            store.write_rewrite(rewrite)?;
        }
        store.plan_rewrite(self.threshold)
    }
}

enum Stage {
    /// Until this time, there is nothing to do.
    Paused(Instant),
    /// The next step waits for the thread that writes.
    Ready(Option<Rewrite>),
    /// An effect is in progress.
    Running,
}

pub(super) struct Rewrites {
    status: Arc<Status>,
    stage: Stage,
    /// Whether a defragmentation must begin with the next step.
    is_requested: bool,
    is_defragmenting: bool,
    cleaning_since: Option<Instant>,
    retry_delay: Duration,
}

impl Rewrites {
    pub(super) fn new(status: Arc<Status>) -> Self {
        Self {
            status,
            stage: Stage::Ready(None),
            is_requested: false,
            is_defragmenting: false,
            cleaning_since: None,
            retry_delay: CHECK_INTERVAL,
        }
    }

    /// Must be called after a checkpoint, because only that turns deleted rows into dead ones.
    pub(super) fn defragment(&mut self) {
        self.is_requested = true;
    }

    /// Returns the next step if it is due. The caller must start it.
    pub(super) fn take_step(&mut self, is_cleaning: bool, now: Instant) -> Option<RewriteStep> {
        let rewrite = match &mut self.stage {
            Stage::Ready(rewrite) => rewrite.take(),
            Stage::Paused(until) if now >= *until || self.is_requested => None,
            Stage::Paused(_) | Stage::Running => return None,
        };
        self.stage = Stage::Running;
        self.is_defragmenting |= std::mem::take(&mut self.is_requested);
        self.cleaning_since = is_cleaning.then(|| self.cleaning_since.unwrap_or(now));
        let threshold = match self.cleaning_since {
            _ if self.is_defragmenting => Threshold::Any,
            Some(since) if now - since < CLEAN_UP_WAIT_MAX => Threshold::MostlyDead,
            _ => Threshold::Normal,
        };
        Some(RewriteStep { rewrite, threshold })
    }

    /// `rewrite` is `None` if only files were deleted.
    pub(super) fn on_read(&mut self, rewrite: Option<Rewrite>) {
        self.stage = Stage::Ready(rewrite);
    }

    /// Called when there is nothing left to rewrite or to delete.
    pub(super) fn on_finished(&mut self, now: Instant) {
        self.status.rewrite_failure.store(None);
        self.is_defragmenting = false;
        self.retry_delay = CHECK_INTERVAL;
        self.stage = Stage::Paused(now + CHECK_INTERVAL);
    }

    pub(super) fn on_failed(&mut self, error: &Error, now: Instant) {
        if self.status.rewrite_failure.swap(Some(Arc::new(error.to_string()))).is_none() {
            tracing::warn!("cannot reclaim the disk space of deleted rows: {error}");
        }
        self.is_defragmenting = false;
        self.stage = Stage::Paused(now + self.retry_delay);
        self.retry_delay = RETRY_DELAY_MAX.min(2 * self.retry_delay);
    }
}
