//! Reads earlier changes for watchers that have not received them yet.
//!
//! The hub's own [`StoreHistory`] reads only rows that are in memory. It caches *pages* and *plans*. A page has the
//! changes of a key range in consecutive revisions. A plan lists the rows of those changes, as found in the key index.
//! For rows on disk, another thread gets a copy of the `StoreHistory` with the page and plan that it needs. The hub
//! then merges the cache of that copy into its own, for other watchers that need the same changes.

use std::{
    collections::{BTreeMap, VecDeque},
    ops::Range,
    sync::Arc,
};

use actd_client::pb::record::RawKeyValue;
use actd_kit::memory::buffer_bytes;

use super::watcher::SharedRange;
use crate::{
    apply::ViewCell,
    mvcc::{
        self, KeyRange, Revision,
        change::Change,
        large_revision::LargeRevision,
        replay::{self, Plan},
        rows::{self, WantedRow},
        store::newest_compaction,
        view::{PinnedView, View},
    },
    storage::{Fetch, PinnedRow, Storage},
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

    /// Returns the record that a put of `key` has stored at `revision`, or `None` if the record was deleted after a
    /// compaction.
    fn record_at(&self, key: &[u8], revision: Revision) -> Result<Option<RawKeyValue>, mvcc::Error>;

    /// Pins the row that a put has stored at `revision`, so that [`Self::pinned_record`] can read it even after a
    /// compaction.
    fn pin(&self, revision: Revision) -> Option<PinnedRow>;

    /// Like [`Self::record_at`], but no compaction since [`Self::pin`] affects it.
    fn pinned_record(&self, wanted: WantedRow, row: &PinnedRow) -> Result<Option<RawKeyValue>, mvcc::Error>;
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
    /// Set if the changes of the first revision are too large to keep in memory. The page then consists of only this
    /// revision, and `changes` is empty.
    pub large_revision: Option<Arc<LargeRevision>>,
}

#[derive(Debug, thiserror::Error)]
pub enum HistoryError {
    #[error("history before revision {compact_revision} has been compacted")]
    Compacted { compact_revision: i64 },
    #[error("the events of revision {revision} do not fit into memory")]
    OutOfMemory { revision: i64 },
    #[error(transparent)]
    Store(#[from] mvcc::Error),
    #[error("cannot read the events on another thread: {0}")]
    Thread(#[from] std::io::Error),
}

impl HistoryError {
    /// Returns whether the read must be repeated on another thread.
    pub(super) fn needs_thread(&self) -> bool {
        matches!(self, Self::Store(mvcc::Error::NotInMemory | mvcc::Error::TooLong))
    }
}

/// Maximum number of cached pages. Watchers often catch up from similar revisions: when they fall behind at the
/// same time, or when many clients reconnect.
const CACHED_PAGES: usize = 8;
/// Memory limit for the cached plans (lists of the rows that a watcher must read). Enough for 400,000 changes.
const CACHED_PLAN_BYTES_MAX: usize = 16 << 20;

/// Reads earlier changes from the store.
pub struct StoreHistory {
    /// `None` while the hub has no streams, because an old view would keep deleted keys in memory.
    view: Option<Arc<View>>,
    pub(super) view_cell: ViewCell,
    storage: Arc<dyn Storage>,
    fetch: Fetch,
    cache: Cache,
}

#[derive(Default)]
struct Cache {
    /// The compact revision at which the cache was filled. A newer compaction empties the cache, because cached changes
    /// may refer to records that the compaction deletes.
    compact_revision: i64,
    /// Recently read changes, oldest page first.
    pages: VecDeque<Arc<Page>>,
    /// Lists of the rows to read, by their key range and their last revision.
    plans: BTreeMap<(SharedRange, i64), Arc<Plan>>,
    plan_bytes: usize,
}

/// The changes of a range in consecutive revisions.
struct Page {
    range: SharedRange,
    revisions: Range<i64>,
    changes: Vec<Arc<Change>>,
}

impl StoreHistory {
    pub fn new(view_cell: ViewCell, storage: Arc<dyn Storage>, fetch: Fetch) -> Self {
        let view = Some(view_cell.load().kv.clone());
        Self { view, view_cell, storage, fetch, cache: Cache::default() }
    }

    /// Returns another reader of the same store. It keeps no view until its first [`Self::refresh`].
    pub(super) fn without_view(&self, fetch: Fetch) -> Self {
        Self {
            view: None,
            view_cell: self.view_cell.clone(),
            storage: self.storage.clone(),
            fetch,
            cache: Cache::default(),
        }
    }

    /// Returns a reader for a thread that may read the disk. Like [`Self::without_view`], but the reader also gets the
    /// cached page and plan for `range` at `revision`. Pass the reader to [`Self::merge`] afterwards.
    pub(super) fn for_disk(&self, range: &SharedRange, revision: i64) -> Self {
        let mut other = self.without_view(Fetch::DiskInBulk);
        other.cache.compact_revision = self.cache.compact_revision;
        if let Some(page) = self.cache.page(range.as_range(), revision) {
            other.cache.pages.push_back(page);
        }
        if let Some(plan) = self.cache.plan(range, revision) {
            other.cache.add_plan(range.clone(), plan);
        }
        other
    }

    /// Adds the cache of `other` to this cache. The view of `other` must not be newer than the view of `self`.
    pub(super) fn merge(&mut self, other: Self) {
        self.cache.clear_if_compacted(self.current_view().compact_revision);
        // After a compaction, the changes that `other` has read may refer to deleted records.
        if other.cache.compact_revision != self.cache.compact_revision {
            return;
        }
        for page in other.cache.pages {
            self.cache.add_page(page);
        }
        for ((range, _), plan) in other.cache.plans {
            self.cache.add_plan(range, plan);
        }
    }

    /// The view that [`Self::refresh`] has loaded last. Panics after [`Self::release_view`].
    pub(super) fn current_view(&self) -> &Arc<View> {
        self.view.as_ref().expect("the view must be refreshed before it is used")
    }

    /// Releases the view and the cache until the next [`Self::refresh`].
    pub(crate) fn release_view(&mut self) {
        self.view = None;
        self.clear_cache();
    }

    pub(crate) fn cached_page_bytes(&self) -> usize {
        let changes = self.cache.pages.iter().flat_map(|page| &page.changes);
        changes.map(|change| size_of::<Change>() + change.kv.0.len()).sum()
    }

    pub(crate) fn clear_pages(&mut self) {
        self.cache.pages.clear();
    }

    pub(crate) fn clear_cache(&mut self) {
        self.cache = Cache::default();
    }

    /// Switches to the newest view.
    pub fn refresh(&mut self) {
        self.view = Some(self.view_cell.load().kv.clone());
    }

    /// Reads changes with the current view, from a cached page if possible.
    fn read(
        &mut self,
        range: KeyRange<'_>,
        first_revision: i64,
        limit: HistoryLimit,
    ) -> Result<HistoryPage, mvcc::Error> {
        self.cache.clear_if_compacted(self.current_view().compact_revision);
        let page = match self.cache.page(range, first_revision) {
            Some(page) => page,
            None => {
                let range = SharedRange::new(range);
                let limit = replay::ReplayLimit { changes: limit.revisions, bytes: limit.bytes };
                let replay = self.replay(&range, first_revision, limit)?;
                if replay.is_next_large && replay.next == first_revision {
                    return self.large_page(first_revision);
                }
                let changes = replay.changes.into_iter().map(Arc::new).collect();
                let page = Arc::new(Page { range, revisions: first_revision..replay.next, changes });
                self.cache.add_page(page.clone());
                page
            }
        };
        // A cached page may begin before the requested revision.
        let begin = page.changes.partition_point(|change| change.revision.main < first_revision);
        Ok(HistoryPage { changes: page.changes[begin..].to_vec(), next_from: page.revisions.end, large_revision: None })
    }

    fn large_page(&self, revision: i64) -> Result<HistoryPage, mvcc::Error> {
        let view = self.current_view();
        let pinned = PinnedView::new(view.clone(), self.storage.clone());
        // Check that the pinned view is complete. A compaction stores its revision before it deletes rows. So if no
        // newer compaction is stored after pinning, no row of the view was deleted.
        if newest_compaction(&*self.storage)? > view.compact_revision {
            return Err(mvcc::Error::ViewOutdated);
        }
        let large_revision = Some(Arc::new(LargeRevision::new(revision, pinned)));
        Ok(HistoryPage { changes: Vec::new(), next_from: revision + 1, large_revision })
    }

    /// Reads changes from the store: with a cached plan, with a scan of all rows, or with a new plan from the index.
    fn replay(
        &mut self,
        shared: &SharedRange,
        first_revision: i64,
        limit: replay::ReplayLimit,
    ) -> Result<replay::Replay, mvcc::Error> {
        let view = self.current_view().clone();
        let range = shared.as_range();
        if let Some(plan) = self.cache.plan(shared, first_revision) {
            return plan.read(&view, &*self.storage, first_revision, limit, self.fetch);
        }
        if replay::is_search_long(&view, range, first_revision) {
            // A long search of the key index would block the hub's runtime. Fail, so that the caller repeats the read
            // on another thread.
            if self.fetch == Fetch::Memory {
                return Err(mvcc::Error::TooLong);
            }
            if replay::has_most_rows(&view, range) {
                let mut scan = replay::scan(&view, &*self.storage, first_revision, limit)?;
                let scanned_bytes = record_bytes(&scan.changes);
                scan.changes.retain(|change| range.contains(&change.key));
                // Use the scan only if at least half of its bytes belong to the range. Otherwise scanning mostly reads
                // rows of other keys, and searching the key index is cheaper.
                if record_bytes(&scan.changes) >= scanned_bytes / 2 {
                    return Ok(scan);
                }
            }
        }
        let plan = Plan::new(&view, range, first_revision)?;
        let replay = plan.read(&view, &*self.storage, first_revision, limit, self.fetch);
        // Keep the plan for the next step. Keep it after an error, too: another thread may repeat the read with it.
        let is_plan_used_up = matches!(&replay, Ok(replay) if replay.next == plan.revisions.end);
        if !is_plan_used_up {
            self.cache.add_plan(shared.clone(), Arc::new(plan));
        }
        replay
    }
}

fn record_bytes(changes: &[Change]) -> usize {
    changes.iter().map(|change| change.kv.0.len()).sum()
}

impl Cache {
    fn clear_if_compacted(&mut self, compact_revision: i64) {
        if self.compact_revision != compact_revision {
            *self = Self { compact_revision, ..Self::default() };
        }
    }

    fn page(&self, range: KeyRange<'_>, revision: i64) -> Option<Arc<Page>> {
        let has_range = |page: &Page| *page.range.key == *range.key && *page.range.end == *range.end;
        self.pages.iter().rfind(|page| page.revisions.contains(&revision) && has_range(page)).cloned()
    }

    fn add_page(&mut self, page: Arc<Page>) {
        // Do not cache a page twice: `merge` also brings back the page that `for_disk` took from this cache.
        let is_cached = self.pages.iter().any(|cached| Arc::ptr_eq(cached, &page));
        if page.changes.is_empty() || is_cached {
            return;
        }
        if self.pages.len() == CACHED_PAGES {
            self.pages.pop_front();
        }
        self.pages.push_back(page);
    }

    fn plan(&self, range: &SharedRange, revision: i64) -> Option<Arc<Plan>> {
        // Plans are ordered by their last revision, so those that end before `revision` are left out.
        let candidates = (range.clone(), revision)..=(range.clone(), i64::MAX);
        let (_, plan) = self.plans.range(candidates).find(|(_, plan)| plan.revisions.contains(&revision))?;
        Some(plan.clone())
    }

    fn add_plan(&mut self, range: SharedRange, plan: Arc<Plan>) {
        let range_bytes = size_of_val(&range) + range.key.len() + range.end.len();
        let last_revision = plan.revisions.end - 1;
        let key = (range, last_revision);
        // Of two plans that end at the same revision, the longer one serves more watchers.
        if let Some(cached) = self.plans.get(&key)
            && cached.revisions.start <= plan.revisions.start
        {
            return;
        }
        if self.plan_bytes > buffer_bytes(CACHED_PLAN_BYTES_MAX) {
            self.plans.clear();
            self.plan_bytes = 0;
        }
        self.plan_bytes += range_bytes + plan.memory_bytes();
        self.plans.insert(key, plan);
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

    fn record_at(&self, key: &[u8], revision: Revision) -> Result<Option<RawKeyValue>, mvcc::Error> {
        rows::record_at(&*self.storage, WantedRow::new(key, revision), self.fetch)
    }

    fn pin(&self, revision: Revision) -> Option<PinnedRow> {
        self.storage.snapshot().pin_row(&revision.to_row_key(false))
    }

    fn pinned_record(&self, wanted: WantedRow, row: &PinnedRow) -> Result<Option<RawKeyValue>, mvcc::Error> {
        rows::to_record(&*self.storage, wanted, self.fetch, row.get(self.fetch)?)
    }
}

#[cfg(test)]
mod tests {
    use actd_client::pb::etcdserverpb::WatchCreateRequest;
    use actd_kit::sim;

    use super::*;
    use crate::{
        apply,
        cluster::Version,
        mvcc::test_support::{CountingStorage, TestStore},
        storage::WriteBatch,
        watch_hub::{HubConfig, PublishedView, WatchHub, model},
    };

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
        ViewCell::new(apply::Applier::open(test_store.storage.clone(), settings).unwrap().view())
    }

    struct CatchUpResult {
        /// Number of events for all watchers.
        events: usize,
        /// Number of rows that were read, plus number of visited leaves of the key index.
        work: usize,
        bytes_read: usize,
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
        let storage = Arc::new(CountingStorage::new(test_store.storage.clone()));
        let mut history = StoreHistory::new(cell.clone(), storage.clone(), Fetch::Disk);
        let mut hub = WatchHub::new(HubConfig { catch_up_bytes: 500, ..HubConfig::default() }, 1);
        let mut out = Vec::new();
        let view = history.current_view().clone();
        let published = PublishedView::without_changes(view.clone(), 1);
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
        let mut result = CatchUpResult { events: 0, work: 0, bytes_read: 0, cancel_reasons: Vec::new() };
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
        result.work = storage.rows_read() + leaves as usize;
        result.bytes_read = storage.bytes_read();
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
    fn watcher_of_many_keys_does_not_read_the_large_values_between_its_own() {
        let mut test_store = test_store(1_000, 1);
        for n in 0..100 {
            test_store.put(&format!("k{n:04}"), "value");
            test_store.put("large", &"x".repeat(10_000));
        }
        let result = catch_up(&test_store, &open_view_cell(&test_store), 1, "k", "l", 1_002);
        assert_eq!(result.events, 100);
        assert!(result.bytes_read < 5_000, "{} bytes", result.bytes_read);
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
