//! A catch-up step: reads the next events of a watcher that is behind. The hub first tries the step with the rows in
//! memory. If those rows are not enough, the same step runs on a thread that may read the disk.

use std::sync::Arc;

use actd_client::pb::record::RawEvent;

use super::{
    History, HistoryError, HistoryLimit, HistoryPage, LongEvents,
    long_events::Selection,
    responses,
    watcher::{Options, SharedRange},
};
use crate::mvcc::change::Change;

/// Maximum number of revisions in one response. The same as in etcd.
const REVISIONS_MAX: usize = 1000;
/// A step that runs on another thread reads this many times as many bytes as a step on the hub's thread. Larger reads
/// need fewer thread switches.
pub(super) const READ_SIZE_FACTOR: usize = 4;

/// Reads the next events of one watcher, from `first_revision` on.
#[derive(Debug)]
pub struct Step {
    pub(super) range: SharedRange,
    pub(super) options: Options,
    pub(super) first_revision: i64,
    /// Maximum size of the events that the step reads. The step may exceed this limit to complete a revision.
    pub(super) bytes_max: usize,
    pub(super) long_events_bytes: usize,
}

/// The result of a [`Step`]. `E` is `Arc<Change>` in the first half of the step, and becomes an encoded event once the
/// previous records are read.
#[derive(Debug)]
pub enum Found<E = RawEvent> {
    /// All events of the watcher below `next_revision`. There may be none.
    Events { events: Vec<E>, last_revision: i64, next_revision: i64 },
    /// The watcher's events of the next revision are too long for a step. They need a load of their own.
    Long(Arc<LongEvents>),
}

impl Step {
    pub fn run(&self, history: &mut dyn History) -> Result<Found, HistoryError> {
        let changes = self.find_changes(history)?;
        self.to_events(changes, history)
    }

    /// The first half of [`Self::run`]: finds the changes, but reads no previous records.
    pub(super) fn find_changes(&self, history: &mut dyn History) -> Result<Found<Arc<Change>>, HistoryError> {
        let Self { first_revision, options, .. } = *self;
        let compact_revision = history.view().compact_revision;
        if first_revision < compact_revision {
            return Err(HistoryError::Compacted { compact_revision });
        }
        let limit = HistoryLimit { revisions: REVISIONS_MAX, bytes: self.bytes_max };
        let page = history.changes(self.range.as_range(), first_revision, limit)?;
        assert!(page.next_from > first_revision, "each page of history must advance");
        debug_assert!(
            page.changes.iter().all(|change| (first_revision..page.next_from).contains(&change.revision.main)),
            "a page must contain only changes of the requested revisions"
        );
        if let Some(large) = page.large_revision {
            return Ok(Found::Long(Arc::new(LongEvents::of_large_revision(large, &self.range, options))));
        }
        Ok(self.select_changes(page, history))
    }

    /// Returns the first revisions of `page` that fit into one response, without the changes that the watcher filters.
    fn select_changes(&self, page: HistoryPage, history: &dyn History) -> Found<Arc<Change>> {
        let options = self.options;
        let mut changes = page.changes;
        changes.retain(|change| options.lets_pass(change));

        // Limit the size again: previous records make the events larger, and a cached page may come from a larger step.
        let taken_bytes_max =
            if options.prev_kv { self.bytes_max } else { self.bytes_max.saturating_mul(READ_SIZE_FACTOR) };
        let mut taken_bytes = 0;
        let mut taken_count = 0;
        let mut last_revision = self.first_revision;
        let mut next_revision = page.next_from;
        for revision_changes in changes.chunk_by(|a, b| a.revision.main == b.revision.main) {
            let revision = revision_changes[0].revision.main;
            let revision_changes = revision_changes.iter().map(Arc::as_ref);
            let bytes = responses::event_bytes_max(revision_changes.clone(), options.prev_kv);
            let is_long = bytes >= self.long_events_bytes;
            // Long events need a load of their own. If this step has already taken other events, it ends here, and the
            // next step finds the long events again.
            if is_long && taken_count == 0 {
                let selection = Selection::of(revision_changes.clone(), options.prev_kv);
                return Found::Long(Arc::new(LongEvents::new(selection, revision_changes, history)));
            }
            if is_long || taken_bytes >= taken_bytes_max {
                next_revision = revision;
                break;
            }
            last_revision = revision;
            taken_count += revision_changes.len();
            taken_bytes += bytes;
        }
        changes.truncate(taken_count);
        Found::Events { events: changes, last_revision, next_revision }
    }

    /// The second half of [`Self::run`]: turns the changes into events, which may read their previous records.
    pub(super) fn to_events(&self, found: Found<Arc<Change>>, history: &dyn History) -> Result<Found, HistoryError> {
        match found {
            Found::Events { events: changes, last_revision, next_revision } => {
                let events = responses::events(changes.iter().map(Arc::as_ref), self.options.prev_kv, history)?;
                Ok(Found::Events { events, last_revision, next_revision })
            }
            Found::Long(events) => Ok(Found::Long(events)),
        }
    }
}
