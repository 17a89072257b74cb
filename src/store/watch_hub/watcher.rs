//! A watcher: the subscription of a client to a key or range. A stream can have many watchers, each with its own
//! watch id.

use std::sync::Arc;

use actd_client::pb::etcdserverpb::{WatchCreateRequest, watch_create_request::FilterType};

use super::stream::StreamId;
use crate::mvcc::{KeyRange, change::Change};

/// The keys that a create request asks for. An empty key means the first possible key, `"\0"`. Check permissions for
/// this range, not for the fields of the request.
pub fn watched_range(create: &WatchCreateRequest) -> KeyRange<'_> {
    let key: &[u8] = if create.key.is_empty() { &[0] } else { &create.key };
    KeyRange::new(key, &create.range_end)
}

/// An owned [`KeyRange`]. All watchers of the same range and the watcher index share its bytes.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct SharedRange {
    pub key: Arc<[u8]>,
    pub end: Arc<[u8]>,
}

impl SharedRange {
    pub(crate) fn new(range: KeyRange<'_>) -> Self {
        let end = if range.end.is_empty() { Arc::default() } else { range.end.into() };
        Self { key: range.key.into(), end }
    }

    pub(crate) fn as_range(&self) -> KeyRange<'_> {
        KeyRange::new(&self.key, &self.end)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum State {
    /// The watcher receives published changes.
    Live,
    /// Like `Live`, but the hub must not report progress to the watcher yet, see [`Watcher::min_progress_revision`].
    Waiting,
    /// The watcher has missed changes and reads them from history.
    Behind,
    /// Like `Behind`, but the next catch-up step needs the disk. The watcher waits until the hub may start another disk
    /// read.
    Queued,
    /// The watcher waits for a [`Load`](super::Load).
    Loading,
    /// The watcher receives no events, because the hub has cancelled it. Its id remains in use until the client cancels
    /// the watcher, too. This is also the initial state of each watcher.
    Inactive,
}

impl State {
    /// Whether the watcher has not received all changes up to the hub's revision, or waits for a load.
    pub(crate) fn lacks_changes(self) -> bool {
        matches!(self, Self::Behind | Self::Queued | Self::Loading)
    }

    /// Whether a watcher in this state delays the answer to a progress request of its stream.
    pub(crate) fn delays_progress(self) -> bool {
        self == Self::Waiting || self.lacks_changes()
    }
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Options {
    pub prev_kv: bool,
    pub fragment: bool,
    pub progress_notify: bool,
    pub no_put: bool,
    pub no_delete: bool,
}

impl Options {
    /// Whether `change` passes the watcher's filters `no_put` and `no_delete`.
    pub(crate) fn lets_pass(&self, change: &Change) -> bool {
        if change.is_delete { !self.no_delete } else { !self.no_put }
    }

    pub(crate) fn from_request(create: &WatchCreateRequest) -> Self {
        Self {
            prev_kv: create.prev_kv,
            fragment: create.fragment,
            progress_notify: create.progress_notify,
            no_put: create.filters.contains(&(FilterType::Noput as i32)),
            no_delete: create.filters.contains(&(FilterType::Nodelete as i32)),
        }
    }
}

/// Index of a value in a slab. After the value is removed, the slab reuses the index.
pub(super) type Slot = usize;

#[derive(Debug)]
pub(super) struct Watcher {
    pub stream: StreamId,
    pub id: i64,
    pub range: SharedRange,
    /// The next revision that the watcher needs. Not updated while the watcher is live or waiting, because it then
    /// receives all changes.
    pub next_revision: i64,
    /// The watcher receives no progress reports until the hub has reached this revision. Otherwise it could get a
    /// report that is older than its start revision, or older than events that it has already read from the store. The
    /// store can be ahead of the hub.
    pub min_progress_revision: i64,
    /// The client knows that it has received all events up to this revision.
    pub reported_revision: i64,
    /// Used only while the watcher is loading: the first revision that it may have missed, or [`NOTHING_MISSED`].
    pub first_missed_revision: i64,
    pub state: State,
    pub options: Options,
    /// The watcher has received no events since the last tick of its stream.
    pub had_no_events: bool,
}

/// The value of [`Watcher::first_missed_revision`] while the watcher has missed no revision.
pub(super) const NOTHING_MISSED: i64 = i64::MAX;

/// Memory of a watcher without its range.
const WATCHER_BYTES: usize = 216;

impl Watcher {
    /// Memory that the watcher needs.
    pub(crate) fn memory(&self) -> usize {
        WATCHER_BYTES + self.range.key.len() + self.range.end.len()
    }

    /// Records that a load keeps the watcher from receiving `revision`.
    pub(crate) fn on_missed(&mut self, revision: i64) {
        self.first_missed_revision = self.first_missed_revision.min(revision);
    }

    /// Whether the watcher receives `change` when it is published.
    pub(crate) fn receives(&self, change: &Change) -> bool {
        self.awaits(change.revision.main) && self.options.lets_pass(change)
    }

    /// Whether the watcher needs `revision` when it is published, and will not read it from the store.
    pub(crate) fn awaits(&self, revision: i64) -> bool {
        match self.state {
            State::Live | State::Waiting => self.next_revision <= revision,
            // A loading watcher queues new revisions behind its load, but only until it has missed one. After that, a
            // queued revision would overtake the missed revision, which is read from the store later.
            State::Loading => self.first_missed_revision == NOTHING_MISSED && self.next_revision < revision,
            State::Behind | State::Queued | State::Inactive => false,
        }
    }
}
