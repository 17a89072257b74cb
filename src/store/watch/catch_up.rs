//! Reads earlier changes for watchers that have not received them yet.

use std::{collections::VecDeque, ops::Range, sync::Arc};

use actd_client::pb::record::RawKeyValue;

use crate::{
    apply::ViewCell,
    mvcc::{self, KeyRange, Revision, change::Change, replay, store::newest_compaction, view::View},
    storage::Storage,
};

/// The current view and earlier changes.
pub trait History {
    /// The current view. It must not be older than the last view that was passed to the hub.
    fn view(&self) -> &View;

    /// Returns the changes of `range` at `first_revision` and all later revisions, in ascending order.
    ///
    /// Revisions are not split, so the result ends after the revision that reaches `limit`. It may also end earlier, so
    /// that the call does not take too long. It may then contain no changes at all, but `next_from` must be greater
    /// than `first_revision`.
    ///
    /// Fails with [`HistoryError::Compacted`] if `first_revision` is below the compact revision, even if the compaction
    /// happened during the call. If a compaction has deleted a row that the call needs, the call must fail with this
    /// error. It must never leave out a change.
    fn changes(
        &mut self,
        range: KeyRange<'_>,
        first_revision: i64,
        limit: HistoryLimit,
    ) -> Result<HistoryPage, HistoryError>;

    /// Returns the record that a put of `key` has stored at `revision`, or `None` if the record was deleted after a compaction.
    fn record_at(&mut self, key: &[u8], revision: Revision) -> Result<Option<RawKeyValue>, mvcc::Error>;
}

#[derive(Clone, Copy, Debug)]
pub struct HistoryLimit {
    /// Maximum number of revisions. In [`StoreHistory`], this is the maximum number of changes, even if several of them
    /// belong to one revision.
    pub revisions: usize,
    /// Maximum size of the encoded events.
    pub bytes: usize,
}

#[derive(Debug)]
pub struct HistoryPage {
    pub changes: Vec<Arc<Change>>,
    /// The revision at which the next page starts. All changes below this revision have been returned. It is at most
    /// one higher than the revision of the view.
    pub next_from: i64,
}

#[derive(Debug, thiserror::Error)]
pub enum HistoryError {
    #[error("history before revision {compact_revision} has been compacted")]
    Compacted { compact_revision: i64 },
    #[error(transparent)]
    Store(#[from] mvcc::Error),
    #[error("cannot read the events on another thread: {0}")]
    Thread(#[from] std::io::Error),
}

/// Maximum number of cached scans. Watchers often catch up from similar revisions: when they fall behind at the
/// same time, or when many clients reconnect.
const CACHED_SCANS: usize = 8;

/// Reads earlier changes from the store.
pub struct StoreHistory {
    /// `None` while the hub has no streams, because an old view would keep deleted keys in memory.
    view: Option<Arc<View>>,
    pub(super) view_cell: ViewCell,
    storage: Arc<dyn Storage>,
    /// Cached scans, oldest first.
    scans: VecDeque<Scan>,
}

/// Changes of all keys in consecutive revisions. They are read once for all watchers that need them.
struct Scan {
    revisions: Range<i64>,
    /// Compact revision at the time of the scan. After a newer compaction the scan is not used any more, because its
    /// changes may refer to deleted records.
    compact_revision: i64,
    changes: Vec<Arc<Change>>,
    /// Approximate memory of `changes`.
    bytes: usize,
}

impl StoreHistory {
    pub fn new(view_cell: ViewCell, storage: Arc<dyn Storage>) -> Self {
        let view = Some(view_cell.load().kv.clone());
        Self { view, view_cell, storage, scans: VecDeque::new() }
    }

    /// Returns another reader of the same store. It keeps no view until its first [`Self::refresh`].
    pub(super) fn without_view(&self) -> Self {
        Self { view: None, view_cell: self.view_cell.clone(), storage: self.storage.clone(), scans: VecDeque::new() }
    }

    /// The view that [`Self::refresh`] has loaded last. Panics after [`Self::release_view`].
    pub(super) fn current_view(&self) -> &Arc<View> {
        self.view.as_ref().expect("the view must be refreshed before it is used")
    }

    /// Releases the view and all cached scans until the next [`Self::refresh`].
    pub(crate) fn release_view(&mut self) {
        self.view = None;
        self.clear_cache();
    }

    pub(crate) fn cached_bytes(&self) -> usize {
        self.scans.iter().map(|scan| scan.bytes).sum()
    }

    pub(crate) fn clear_cache(&mut self) {
        self.scans.clear();
    }

    /// Switches to the newest view.
    pub fn refresh(&mut self) {
        self.view = Some(self.view_cell.load().kv.clone());
    }

    /// Reads changes with the current view, from a cached scan if possible.
    fn read(
        &mut self,
        range: KeyRange<'_>,
        first_revision: i64,
        limit: HistoryLimit,
    ) -> Result<HistoryPage, mvcc::Error> {
        let view = self.current_view().clone();
        let limit = replay::ReplayLimit { changes: limit.revisions, bytes: limit.bytes };
        let is_cached =
            |scan: &Scan| scan.revisions.contains(&first_revision) && scan.compact_revision == view.compact_revision;
        let scan = match self.scans.iter().position(is_cached) {
            Some(cached) => &self.scans[cached],
            None if replay::has_few_changes(&view, range, first_revision) => {
                let page = replay::changes_of_keys(&view, &*self.storage, range, first_revision, view.revision, limit)?;
                let changes = page.changes.into_iter().map(Arc::new).collect();
                return Ok(HistoryPage { changes, next_from: page.next });
            }
            None => {
                let page = replay::scan(&view, &*self.storage, first_revision, limit)?;
                if self.scans.len() == CACHED_SCANS {
                    self.scans.pop_front();
                }
                self.scans.push_back(Scan {
                    revisions: first_revision..page.next,
                    compact_revision: view.compact_revision,
                    bytes: page.changes.iter().map(|change| size_of::<Change>() + change.kv.0.len()).sum(),
                    changes: page.changes.into_iter().map(Arc::new).collect(),
                });
                &self.scans[self.scans.len() - 1]
            }
        };
        let begin = scan.changes.partition_point(|change| change.revision.main < first_revision);
        let changes = scan.changes[begin..].iter().filter(|change| range.contains(&change.key)).cloned().collect();
        Ok(HistoryPage { changes, next_from: scan.revisions.end })
    }
}

impl History for StoreHistory {
    fn view(&self) -> &View {
        self.current_view()
    }

    fn changes(
        &mut self,
        range: KeyRange<'_>,
        first_revision: i64,
        limit: HistoryLimit,
    ) -> Result<HistoryPage, HistoryError> {
        loop {
            let result = self.read(range, first_revision, limit);
            // A compaction may have deleted rows during the read. Each compaction stores its revision before it deletes
            // rows, so the newest stored compact revision shows whether this has happened.
            let compact_revision = newest_compaction(&*self.storage)?;
            if first_revision < compact_revision {
                return Err(HistoryError::Compacted { compact_revision });
            }
            match result {
                // The view refers to deleted rows, so retry with the newest view. If a compaction has deleted the rows,
                // the applier has already published a newer view. If a snapshot from the leader has replaced the store,
                // the applier publishes a newer view within a short time, and the loop retries until then.
                Err(mvcc::Error::ViewOutdated) => self.refresh(),
                result => return Ok(result?),
            }
        }
    }

    fn record_at(&mut self, key: &[u8], revision: Revision) -> Result<Option<RawKeyValue>, mvcc::Error> {
        mvcc::range::record_at(&*self.storage, mvcc::range::WantedRow::new(key, revision))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use actd_client::pb::etcdserverpb::WatchCreateRequest;
    use actd_kit::sim;

    use super::*;
    use crate::{
        apply,
        cluster::Version,
        mvcc::test_support::TestStore,
        storage::{self, Bucket, MemStorage, RowVisitor, Snapshot, WriteBatch},
        watch::{Hub, HubConfig, PublishedView, model},
    };

    /// Counts how many rows of `Bucket::Key` are read.
    struct CountingStorage {
        inner: Arc<MemStorage>,
        rows_read: AtomicUsize,
    }

    impl CountingStorage {
        fn count(&self, bucket: Bucket) {
            let read = self.rows_read.fetch_add(usize::from(bucket == Bucket::Key), Ordering::Relaxed);
            assert!(read < 1_000_000, "the same rows are read again and again");
        }
    }

    impl Storage for CountingStorage {
        fn get(&self, bucket: Bucket, key: &[u8]) -> Result<Option<bytes::Bytes>, storage::Error> {
            self.count(bucket);
            self.inner.get(bucket, key)
        }

        fn scan(&self, bucket: Bucket, from: &[u8], to: &[u8], visit: RowVisitor<'_>) -> Result<(), storage::Error> {
            self.inner.scan(bucket, from, to, &mut |key, value| {
                self.count(bucket);
                visit(key, value)
            })
        }

        fn commit(&self, batch: WriteBatch) -> Result<(), storage::Error> {
            self.inner.commit(batch)
        }

        fn checkpoint(&self) -> Result<(), storage::Error> {
            self.inner.checkpoint()
        }

        fn record_applied(&self, index: u64) -> Result<(), storage::Error> {
            self.inner.record_applied(index)
        }

        fn snapshot(&self) -> Snapshot {
            self.inner.snapshot()
        }

        fn backlog(&self) -> storage::Backlog {
            self.inner.backlog()
        }
    }

    /// Creates a store with `keys` keys, and changes each of them `rounds` times.
    fn test_store(keys: usize, rounds: usize) -> TestStore {
        let mut test_store = TestStore::new();
        for _ in 0..rounds {
            for key in 0..keys {
                test_store.put(&format!("k{key:04}"), "value");
            }
        }
        test_store
    }

    fn open_view_cell(test_store: &TestStore) -> ViewCell {
        let settings = apply::Settings {
            member_id: 1,
            release: Version::new(3, 7, 1),
            min_lease_ttl: 2,
            max_learners: 1,
            persist_lease_checkpoints: false,
            quota_bytes: None,
        };
        ViewCell::new(apply::Core::open(test_store.storage.clone(), settings).unwrap().view())
    }

    struct CatchUpResult {
        /// Number of events for all watchers.
        events: usize,
        /// Number of rows that were read, plus number of visited leaves of the key index.
        work: usize,
        cancel_reasons: Vec<String>,
    }

    /// Creates `watchers` watchers on separate streams, and lets them catch up from `start_revision`.
    fn catch_up(
        test_store: &TestStore,
        cell: &ViewCell,
        watchers: usize,
        key: &str,
        range_end: &str,
        start_revision: i64,
    ) -> CatchUpResult {
        let storage = Arc::new(CountingStorage { inner: test_store.storage.clone(), rows_read: AtomicUsize::new(0) });
        let mut history = StoreHistory::new(cell.clone(), storage.clone());
        let mut hub = Hub::new(HubConfig { catch_up_bytes: 500, ..HubConfig::default() }, 1);
        let mut out = Vec::new();
        let view = history.current_view().clone();
        let published = PublishedView { view: view.clone(), changes: [].into(), raft_term: 1 };
        hub.on_published(&published, &mut history, &mut out);
        for _ in 0..watchers {
            let stream = hub.open_stream(0);
            let create = WatchCreateRequest {
                key: key.as_bytes().to_vec().into(),
                range_end: range_end.as_bytes().to_vec().into(),
                start_revision,
                ..Default::default()
            };
            hub.on_request(stream, model::create_watch_request(create), None, &view, &mut out);
        }
        sim::take_branch_counts();
        let mut result = CatchUpResult { events: 0, work: 0, cancel_reasons: Vec::new() };
        let mut min_revisions = vec![start_revision; watchers + 1];
        loop {
            let more = hub.catch_up(1, &mut history, &mut out);
            for outgoing in std::mem::take(&mut out) {
                hub.on_dequeued(outgoing.stream, outgoing.bytes, &mut out);
                let response = outgoing.response.into_message();
                for event in model::events(&response) {
                    let min_revision = &mut min_revisions[outgoing.stream.0 as usize];
                    assert!(event.kv.mod_revision >= *min_revision, "each event must be sent once and in order");
                    *min_revision = event.kv.mod_revision + 1;
                    result.events += 1;
                }
                if response.canceled {
                    result.cancel_reasons.push(response.cancel_reason);
                }
            }
            if !more {
                break;
            }
        }
        let leaves =
            sim::take_branch_counts().get("a leaf of the key index was searched for changes").copied().unwrap_or(0);
        result.work = storage.rows_read.load(Ordering::Relaxed) + leaves as usize;
        result
    }

    #[test]
    fn cost_per_event_does_not_depend_on_the_start_revision() {
        let test_store = test_store(500, 10);
        let cell = open_view_cell(&test_store);
        for start in [4_500, 2_500, 2] {
            let result = catch_up(&test_store, &cell, 1, "k", "l", start);
            assert_eq!(result.events as i64, 5_002 - start);
            assert!(result.work <= 2 * result.events, "{} steps for {} events", result.work, result.events);
        }
    }

    #[test]
    fn watchers_at_the_same_revision_share_a_scan() {
        let test_store = test_store(100, 10);
        let result = catch_up(&test_store, &open_view_cell(&test_store), 20, "k", "l", 2);
        assert_eq!(result.events, 20 * 1_000);
        assert!(result.work <= 2 * 1_000, "{} steps for 1,000 revisions", result.work);
    }

    #[test]
    fn watcher_of_few_keys_does_not_read_other_rows() {
        let test_store = test_store(500, 10);
        let cell = open_view_cell(&test_store);
        for (end, keys) in [("", 1), ("k0005", 5)] {
            let result = catch_up(&test_store, &cell, 1, "k0000", end, 2);
            assert_eq!(result.events, 10 * keys);
            assert!(result.work < 200, "{} steps for {} events", result.work, result.events);
        }
    }

    #[test]
    fn missing_row_cancels_the_watch_with_an_error() {
        let test_store = test_store(10, 1);
        let cell = open_view_cell(&test_store);
        let mut batch = WriteBatch::default();
        batch.deleted_rows.push((Revision::new(5, 0).to_row_key(false).into(), 1));
        test_store.storage.commit(batch).unwrap();
        for end in ["", "l"] {
            let result = catch_up(&test_store, &cell, 1, "k0003", end, 2);
            assert_eq!(result.cancel_reasons.len(), 1);
            assert!(result.cancel_reasons[0].contains("row 5_0 is missing"), "{:?}", result.cancel_reasons);
        }
    }
}
