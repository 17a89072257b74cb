//! Passes published changes to the watchers that are not behind.

use std::{collections::BTreeMap, sync::Arc};

use actd_client::pb::etcdserverpb::WatchResponse;
use actd_kit::web::clients::SMALL_BYTES;

use super::{Outgoing, WatchHub};
use crate::{
    mvcc::{change::Change, large_revision::LargeRevision},
    watch_hub::{
        History, PublishedView,
        long_events::{LongEvents, Selection},
        responses,
        watcher::{Slot, State},
    },
};

/// Limit for the number of changes times their watchers that one revision delivers at once. Further watchers catch up.
const MATCHES_MAX: usize = 1 << 18;
/// Events of a few KiB also count as long if a copy for each of their watchers would need so much memory.
const COPIED_BYTES_MAX: usize = 4 << 20;

/// A watcher, and a change that it receives. Sorting groups the changes by watcher, and keeps their order.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Match {
    slot: Slot,
    change_index: usize,
}

impl WatchHub {
    /// Handles a new view and its changes. Ignores revisions that were already passed to [`Self::on_revision`].
    pub fn on_published(&mut self, published: &PublishedView, history: &mut dyn History, out: &mut Vec<Outgoing>) {
        let newest = published.changes.last().map_or(0, |change| change.revision.main);
        assert!(newest <= published.view.revision, "a view must contain the changes that are published with it");
        for changes in published.changes_by_revision() {
            self.on_revision(changes, published.raft_term, history, out);
        }
        self.raft_term = published.raft_term;
        if let Some(large) = &published.large_revision {
            self.on_large_revision(large);
        }
        self.skip_to(published.view.revision);
        for id in self.progress_requests.iter().copied().collect::<Vec<_>>() {
            self.answer_progress_request(id, out);
        }
        self.answer_hints(out);
    }

    /// Handles the changes of one revision. The shell can pass the revisions of a large message one by one, before the
    /// message itself, so that it can do other work between two revisions.
    pub(crate) fn on_revision(
        &mut self,
        changes: &[Change],
        raft_term: u64,
        history: &mut dyn History,
        out: &mut Vec<Outgoing>,
    ) {
        self.raft_term = raft_term;
        let revision = changes[0].revision.main;
        debug_assert!(changes.iter().all(|change| change.revision.main == revision), "changes must have one revision");
        if revision > self.revision {
            self.skip_to(revision - 1);
            self.deliver(changes, history, out);
            self.advance_to(revision);
        }
    }

    /// Sends the changes of one revision to the watchers that are not behind.
    fn deliver(&mut self, changes: &[Change], history: &mut dyn History, out: &mut Vec<Outgoing>) {
        let revision = changes[0].revision.main;
        let mut matches = std::mem::take(&mut self.matched_watchers);
        for (change_index, change) in changes.iter().enumerate() {
            self.watcher_index.for_each_watcher(&change.key, |slot| {
                if self.watchers[slot].receives(change) {
                    matches.push(Match { slot, change_index });
                }
            });
            if matches.len() > MATCHES_MAX.max(changes.len()).max(self.watchers.len()) {
                matches.drain(..).for_each(|found| self.fall_behind(found.slot, revision));
            }
        }
        if changes.len() > 1 {
            matches.sort_unstable();
        }
        let by_watcher = matches.chunk_by(|a, b| a.slot == b.slot);
        let copied_bytes_max = COPIED_BYTES_MAX / by_watcher.clone().count().max(1);
        let long_bytes = self.config.long_events_bytes.min(copied_bytes_max.max(SMALL_BYTES));
        let mut long_events = BTreeMap::new();
        for watcher_matches in by_watcher {
            let slot = watcher_matches[0].slot;
            let changes = watcher_matches.iter().map(|found| &changes[found.change_index]);
            let prev_kv = self.watchers[slot].options.prev_kv && revision > history.view().compact_revision;
            let bytes = responses::event_bytes_max(changes.clone(), prev_kv);
            let is_loading = self.watchers[slot].state == State::Loading;
            if !self.has_room(self.watchers[slot].stream, bytes) {
                self.fall_behind(slot, revision);
            } else if !is_loading
                && bytes < long_bytes
                && let Ok(events) = responses::events(changes.clone(), prev_kv, history)
            {
                self.watchers[slot].reported_revision = revision;
                self.send_events(slot, revision, WatchResponse { events, ..Default::default() }.into(), out);
            } else {
                // The events are long, a previous row is not in memory, or earlier events must go first.
                let events = long_events.entry(Selection::of(changes.clone(), prev_kv));
                let events = events
                    .or_insert_with_key(|selection| Arc::new(LongEvents::new(selection.clone(), changes, history)));
                self.load_in_order(slot, events.clone());
            }
        }
        matches.clear();
        matches.shrink_to(MATCHES_MAX);
        self.matched_watchers = matches;
    }

    /// Starts a load for each watcher that may have events. Finding these events would take too long for the hub.
    fn on_large_revision(&mut self, large: &Arc<LargeRevision>) {
        let revision = large.revision;
        if revision <= self.revision {
            return;
        }
        self.skip_to(revision - 1);
        for slot in self.watchers.iter().map(|(slot, _)| slot).collect::<Vec<_>>() {
            let watcher = &self.watchers[slot];
            if !watcher.awaits(revision) || !large.may_change(watcher.range.as_range()) {
                continue;
            }
            let events = LongEvents::of_large_revision(large.clone(), &watcher.range, watcher.options);
            if self.has_room(watcher.stream, events.bytes) {
                self.load_in_order(slot, Arc::new(events));
            } else {
                self.fall_behind(slot, revision);
            }
        }
        self.advance_to(revision);
    }

    /// Loads `events` for a watcher, after those that it loads already.
    fn load_in_order(&mut self, slot: Slot, events: Arc<LongEvents>) {
        let revision = events.revision();
        if self.watchers[slot].state != State::Loading {
            self.start_load(slot, events);
        } else if !self.waiting_events.push(slot, events) {
            self.fall_behind(slot, revision);
        }
    }
}
