//! One step of a watcher that is behind. The hub first tries it with the rows in memory. If that fails, the same step runs on a
//! thread that may read the disk.

use std::sync::Arc;

use actd_client::pb::record::RawEvent;

use super::{
    History, HistoryError, HistoryLimit, LongEvents,
    long_events::Selection,
    responses,
    watcher::{Options, SharedRange},
};
use crate::mvcc::change::Change;

/// Maximum number of revisions in one response. The same as in etcd.
const REVISIONS_MAX: usize = 1000;
/// Multiplies the size of a read that runs on another thread. Larger reads need fewer thread switches.
pub(super) const READ_SIZE_FACTOR: usize = 4;

#[derive(Debug)]
pub struct Step {
    pub(super) range: SharedRange,
    pub(super) options: Options,
    pub(super) first_revision: i64,
    /// A step may exceed this limit to complete a revision.
    pub(super) bytes_max: usize,
    pub(super) long_events_bytes: usize,
}

#[derive(Debug)]
pub enum Found<E = RawEvent> {
    /// All events of the watcher below `next_revision`. There may be none.
    Events { events: Vec<E>, last_revision: i64, next_revision: i64 },
    /// The next events of the watcher are long.
    Long(Arc<LongEvents>),
}

impl Step {
    pub fn run(&self, history: &mut dyn History) -> Result<Found, HistoryError> {
        let changes = self.find_changes(history)?;
        self.to_events(changes, history)
    }

    /// Reads no previous records.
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
        let mut changes = page.changes;
        changes.retain(|change| options.lets_pass(change));
        let mut next_revision = page.next_from;
        let mut last_revision = first_revision;
        let mut taken_changes = 0;
        let mut taken_bytes = 0;
        // Limit the size again: previous records make the events larger, and a cached page may come from a larger step.
        let taken_bytes_max = self.bytes_max.saturating_mul(if options.prev_kv { 1 } else { READ_SIZE_FACTOR });
        for changes in changes.chunk_by(|a, b| a.revision.main == b.revision.main) {
            let revision = changes[0].revision.main;
            let changes = changes.iter().map(Arc::as_ref);
            let bytes = responses::event_bytes_max(changes.clone(), options.prev_kv);
            let is_long = bytes >= self.long_events_bytes;
            if is_long && taken_changes == 0 {
                let selection = Selection::of(changes.clone(), options.prev_kv);
                return Ok(Found::Long(Arc::new(LongEvents::new(selection, changes, history))));
            }
            if is_long || taken_bytes >= taken_bytes_max {
                next_revision = revision;
                break;
            }
            last_revision = revision;
            taken_changes += changes.len();
            taken_bytes += bytes;
        }
        changes.truncate(taken_changes);
        Ok(Found::Events { events: changes, last_revision, next_revision })
    }

    pub(super) fn to_events(&self, found: Found<Arc<Change>>, history: &dyn History) -> Result<Found, HistoryError> {
        Ok(match found {
            Found::Events { events: changes, last_revision, next_revision } => {
                let events = responses::events(changes.iter().map(Arc::as_ref), self.options.prev_kv, history)?;
                Found::Events { events, last_revision, next_revision }
            }
            Found::Long(events) => Found::Long(events),
        })
    }
}
