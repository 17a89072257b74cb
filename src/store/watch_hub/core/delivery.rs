//! Passes published changes to the watchers that are not behind.

use std::{collections::BTreeMap, sync::Arc};

use actd_client::pb::etcdserverpb::WatchResponse;
use actd_kit::web::clients::SMALL_BYTES;

use super::{Outgoing, WatchHub};
use crate::{
    mvcc::{change::Change, large_revision::LargeRevision},
    watch_hub::{
        History, PublishedView, StreamId,
        long_events::{LongEvents, Selection},
        responses,
        watcher::{Slot, State, Watcher},
    },
};

/// Limit for the number of matches (pairs of a watcher and a change) of one revision. When it is exceeded, the watchers
/// matched so far fall behind, and read the revision from the store later.
const MATCHES_MAX: usize = 1 << 18;
/// Limit for the memory of all watchers' copies of one revision's events. Above it, even events of a few KiB count as
/// long, so that the watchers share one buffer instead of getting a copy each.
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
        if let Some(newest) = published.changes.last() {
            let revision = newest.revision.main;
            assert!(revision <= published.view.revision, "a view must contain the changes that are published with it");
        }
        for changes in published.changes_by_revision() {
            self.on_revision(changes, published.raft_term, history, out);
        }
        self.raft_term = published.raft_term;
        if let Some(large) = &published.large_revision {
            self.on_large_revision(large);
        }
        // The view is still ahead of the hub if it was published without its changes, as after dropped messages.
        self.skip_to(published.view.revision);

        let requesting_streams: Vec<StreamId> = self.progress_requests.iter().copied().collect();
        for id in requesting_streams {
            self.answer_progress_request(id, out);
        }
        self.answer_hints(out);
    }

    /// Handles the changes of one revision. For a `PublishedView` with many revisions, the shell calls this once
    /// per revision, does other work in between, and then calls `on_published`.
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
        // The hub has delivered this revision already, or has skipped it.
        if revision <= self.revision {
            return;
        }
        // There is a gap before this revision if the applier has dropped messages.
        self.skip_to(revision - 1);
        self.deliver(changes, history, out);
        self.advance_to(revision);
    }

    /// Sends the changes of one revision to the watchers that are not behind.
    fn deliver(&mut self, changes: &[Change], history: &mut dyn History, out: &mut Vec<Outgoing>) {
        let revision = changes[0].revision.main;
        let mut matches = std::mem::take(&mut self.matched_watchers);
        self.find_matches(changes, &mut matches);
        let matches_by_watcher = matches.chunk_by(|a, b| a.slot == b.slot);

        // Each watcher gets its own copy of short events, but long events are shared. So the more watchers there are,
        // the lower is the size from which events count as long.
        let watcher_count = matches_by_watcher.clone().count();
        let copy_bytes_max = COPIED_BYTES_MAX / watcher_count.max(1);
        let long_bytes_min = copy_bytes_max.max(SMALL_BYTES).min(self.config.long_events_bytes);

        let mut long_events = BTreeMap::new();
        for watcher_matches in matches_by_watcher {
            let slot = watcher_matches[0].slot;
            let Watcher { stream, state, options, .. } = self.watchers[slot];
            let changes = watcher_matches.iter().map(|found| &changes[found.change_index]);
            // As in etcd, an event has no previous record if the revision before it is compacted (W-23).
            let prev_kv = options.prev_kv && revision > history.view().compact_revision;
            let bytes = responses::event_bytes_max(changes.clone(), prev_kv);

            if !self.has_room(stream, bytes) {
                self.fall_behind(slot, revision);
                continue;
            }
            // A watcher that is loading gets nothing now, because even short events must not overtake the loading ones.
            let may_send_now = state != State::Loading && bytes < long_bytes_min;
            if may_send_now && let Ok(events) = responses::events(changes.clone(), prev_kv, history) {
                self.watchers[slot].reported_revision = revision;
                self.send_events(slot, revision, WatchResponse { events, ..Default::default() }.into(), out);
                continue;
            }
            // The events need a load: they are long, a previous row is not in memory, or earlier events must go first.
            // Watchers that need the same events share one `LongEvents`.
            let selection = Selection::of(changes.clone(), prev_kv);
            let events = long_events
                .entry(selection)
                .or_insert_with_key(|selection| Arc::new(LongEvents::new(selection.clone(), changes, history)));
            self.load_in_order(slot, events.clone());
        }

        matches.clear();
        matches.shrink_to(MATCHES_MAX);
        self.matched_watchers = matches;
    }

    /// Fills `matches` for the changes of one revision, grouped by watcher.
    fn find_matches(&mut self, changes: &[Change], matches: &mut Vec<Match>) {
        let revision = changes[0].revision.main;
        // Raise the limit so that two common cases always fit: one watcher that matches all changes, and one change
        // that matches all watchers.
        let matches_max = MATCHES_MAX.max(changes.len()).max(self.watchers.len());
        for (change_index, change) in changes.iter().enumerate() {
            self.watcher_index.for_each_watcher(&change.key, |slot| {
                if self.watchers[slot].receives(change) {
                    matches.push(Match { slot, change_index });
                }
            });
            if matches.len() > matches_max {
                // Too many matches: the watchers matched so far fall behind. A watcher that is behind matches none of
                // the remaining changes, so no watcher gets only a part of the revision.
                for Match { slot, .. } in matches.drain(..) {
                    self.fall_behind(slot, revision);
                }
            }
        }
        // A single change matches each watcher at most once, so there is nothing to group.
        if changes.len() > 1 {
            matches.sort_unstable();
        }
    }

    /// Handles a revision whose changes are too large to be published in memory. Starts a load for each watcher whose
    /// range the revision may have changed, because finding the exact events would block the hub for too long.
    fn on_large_revision(&mut self, large: &Arc<LargeRevision>) {
        let revision = large.revision;
        if revision <= self.revision {
            return;
        }
        self.skip_to(revision - 1);
        for slot in self.all_slots() {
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

    /// Starts a load of `events` for a watcher. If the watcher is already loading, queues `events` behind that load. If
    /// there is no room for that, the watcher falls behind.
    fn load_in_order(&mut self, slot: Slot, events: Arc<LongEvents>) {
        if self.watchers[slot].state != State::Loading {
            self.start_load(slot, events);
            return;
        }
        let revision = events.revision();
        let was_queued = self.waiting_events.push(slot, events);
        if !was_queued {
            self.fall_behind(slot, revision);
        }
    }
}
