//! A watch stream with its watch ids, queue size and progress reports.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Bound,
};

use super::watcher::Slot;

/// Identifies a stream within its hub. Ids of closed streams are not used again.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct StreamId(pub(super) u64);

#[derive(Debug)]
pub(super) struct Stream {
    /// The watchers by watch id, including inactive ones.
    pub watchers: BTreeMap<i64, Slot>,
    /// Memory of all watchers of this stream.
    pub watcher_bytes: usize,
    /// The search for a free watch id starts here.
    next_watch_id: i64,
    /// Number of watchers, not counting inactive ones.
    pub active_count: usize,
    /// Number of watchers in the states `Waiting`, `Behind`, `Queued` and `Loading`. They delay the answer to a
    /// progress request of this stream.
    pub not_current_count: usize,
    /// Watchers that are behind. They catch up by reading earlier changes.
    pub watchers_behind: BTreeSet<Slot>,
    /// Whether the stream gets no events, as if its queue were full.
    pub is_paused: bool,
    /// The watcher of the last catch-up step.
    last_catch_up_watcher: Slot,
    /// Encoded size of the responses that wait for the HTTP/2 connection.
    pub queued_bytes: usize,
    /// `None` if no progress request is pending. Otherwise the revision that was current when the request arrived.
    pub progress_request_revision: Option<i64>,
    /// Time between two progress reports. It differs between streams, so that streams opened together do not always
    /// report at the same time.
    pub tick_interval_ms: u64,
    pub next_tick_ms: u64,
}

impl Stream {
    pub(crate) fn new(now_ms: u64, tick_interval_ms: u64) -> Self {
        Self {
            watchers: BTreeMap::new(),
            watcher_bytes: 0,
            next_watch_id: 0,
            active_count: 0,
            not_current_count: 0,
            watchers_behind: BTreeSet::new(),
            is_paused: false,
            last_catch_up_watcher: 0,
            queued_bytes: 0,
            progress_request_revision: None,
            tick_interval_ms,
            next_tick_ms: now_ms + tick_interval_ms,
        }
    }

    /// Returns the id for a new watcher. `requested` is 0 if the client accepts any id. Returns `None` if the requested
    /// id is in use.
    pub(crate) fn claim_id(&mut self, requested: i64) -> Option<i64> {
        if requested != 0 {
            let is_in_use = self.watchers.contains_key(&requested);
            return if is_in_use { None } else { Some(requested) };
        }
        // As in etcd, the counter skips the ids that the client has chosen, and never goes back (W-2, W-39).
        while self.watchers.contains_key(&self.next_watch_id) {
            self.next_watch_id += 1;
        }
        let watch_id = self.next_watch_id;
        self.next_watch_id += 1;
        Some(watch_id)
    }

    /// The watcher for the next catch-up step. Watchers take turns.
    pub(crate) fn next_catch_up_watcher(&mut self) -> Option<Slot> {
        let watcher = next_in_turn(&self.watchers_behind, self.last_catch_up_watcher)?;
        self.last_catch_up_watcher = watcher;
        Some(watcher)
    }
}

/// Round robin: returns the first of `candidates` after `previous`, or else the first of all.
pub(super) fn next_in_turn<T: Ord + Copy>(candidates: &BTreeSet<T>, previous: T) -> Option<T> {
    let mut later = candidates.range((Bound::Excluded(previous), Bound::Unbounded));
    match later.next() {
        Some(&next) => Some(next),
        None => candidates.first().copied(),
    }
}
