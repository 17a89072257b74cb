//! The state that readers see. It is an immutable view, and readers get the newest one through an atomic pointer.

use std::{
    sync::{
        Arc, OnceLock,
        atomic::{AtomicU64, AtomicUsize, Ordering},
    },
    time::{Duration, Instant},
};

use arc_swap::ArcSwap;
use tokio::sync::{Notify, SetOnce};

use super::{Alarms, Epochs, RevisionMarks};
use crate::{
    auth::Auth,
    cluster::Members,
    lease::LeaseSet,
    mvcc::{self, large_revision::LargeRevision, view::PinnedView},
    storage::layout::Progress,
    stored_limits, v2,
};

/// The replicated state of this member after the entry with `applied_index`. A view never changes.
#[derive(Clone, Debug)]
pub struct View {
    pub kv: Arc<mvcc::View>,
    pub leases: LeaseSet,
    pub alarms: Alarms,
    pub members: Members,
    pub auth: Auth,
    pub v2: Arc<v2::Store>,
    pub limits: Arc<stored_limits::Table>,
    pub applied_index: u64,
    pub applied_term: u64,
    pub epochs: Epochs,
    /// The index of the last entry whose result may depend on this member's [`super::Settings`], because the entry did
    /// not carry the settings of its proposer. 0 if no such entry was applied since this member started or installed a
    /// snapshot.
    pub last_unmarked_index: u64,
}

impl View {
    /// Returns the size of the data that the quota limits.
    pub fn store_bytes(&self) -> u64 {
        self.kv.sizes.total + self.v2.bytes()
    }

    pub fn progress(&self) -> Progress {
        Progress { applied_index: self.applied_index, revision: self.kv.revision }
    }

    /// Returns each key that has a lease, with the id of this lease.
    pub fn lease_keys(&self) -> impl Iterator<Item = (i64, &[u8])> {
        self.leases.ids().flat_map(|id| self.leases.keys(id).map(move |key| (id, key)))
    }

    /// Returns the view of a new store, for tests of the actors that read views.
    pub fn empty() -> Self {
        let settings = super::Settings {
            member_id: 1,
            release: crate::cluster::Version::new(3, 7, 1),
            min_lease_ttl: 2,
            max_learners: 1,
            persist_lease_checkpoints: false,
            quota_bytes: None,
        };
        let storage = Arc::new(crate::storage::MemStorage::new());
        let applier = super::Applier::open(storage, settings).expect("an empty store opens");
        applier.view()
    }
}

/// Contains the newest published view. Readers take no lock.
#[derive(Clone)]
pub struct ViewCell {
    current: Arc<ArcSwap<View>>,
    subscribers: Arc<Subscribers>,
    /// Wakes the tasks that wait for changes of v2 keys.
    v2_changed: Arc<Notify>,
    limits_changed: Arc<Notify>,
    next_compaction: Arc<ArcSwap<SetOnce<Compaction>>>,
    /// The store's revision after recent log entries, so that members can compare their revisions. It also covers
    /// entries in the middle of a batch, which have no view of their own.
    pub revisions: Arc<RevisionMarks>,
    pub last_commit: Arc<LastCommit>,
    pub costs: Arc<super::Costs>,
}

/// The time at which raft sent the newest batch that was applied. It divides the wait of a read into two stages: before
/// this time the read waited for the quorum, and afterwards for the applier.
///
/// An `Instant` cannot be atomic, so the time is stored as its distance from the first such time.
#[derive(Default)]
pub struct LastCommit {
    first: OnceLock<Instant>,
    nanos_after_first: AtomicU64,
}

impl LastCommit {
    pub(super) fn set(&self, time: Instant) {
        let first = *self.first.get_or_init(|| time);
        let nanos = time.saturating_duration_since(first).as_nanos() as u64;
        self.nanos_after_first.store(nanos, Ordering::Relaxed);
    }

    pub fn get(&self) -> Option<Instant> {
        let first = *self.first.get()?;
        let nanos = self.nanos_after_first.load(Ordering::Relaxed);
        Some(first + Duration::from_nanos(nanos))
    }
}

/// Keeps the rows that a compaction deletes, for readers that still need them. The rows are released when the last
/// reader drops this value.
pub struct Compaction {
    pub revision: i64,
    /// The last view without this compaction.
    pub before: Arc<PinnedView>,
    pub next: NextCompaction,
}

/// A cell for the next compaction. The applier fills it before it publishes the view with that compaction. From then
/// on, whoever holds the cell keeps the old rows in memory and on the disk.
pub type NextCompaction = Arc<SetOnce<Compaction>>;

/// The tasks that wait for a new view.
#[derive(Default)]
struct Subscribers {
    count: AtomicUsize,
    notify: Notify,
}

impl ViewCell {
    pub fn new(view: View) -> Self {
        let revisions = Arc::<RevisionMarks>::default();
        revisions.add(view.applied_index, view.kv.revision);
        let current = Arc::new(ArcSwap::from_pointee(view));
        Self {
            current,
            subscribers: Arc::default(),
            v2_changed: Arc::default(),
            limits_changed: Arc::default(),
            next_compaction: Arc::default(),
            revisions,
            last_commit: Arc::default(),
            costs: Arc::default(),
        }
    }

    pub fn load(&self) -> arc_swap::Guard<Arc<View>> {
        self.current.load()
    }

    pub fn load_full(&self) -> Arc<View> {
        self.current.load_full()
    }

    pub fn publish(&self, view: Arc<View>) {
        let old = self.current.load();
        assert_not_older(&old, &view);
        let has_v2_changes = !Arc::ptr_eq(&old.v2, &view.v2);
        let has_new_limits = old.limits.version != view.limits.version;
        // Store the view first. A task that is woken earlier would find the old view, and wait again.
        self.current.store(view);
        if has_new_limits {
            self.limits_changed.notify_waiters();
        }
        if has_v2_changes {
            self.v2_changed.notify_waiters();
        }
        if self.subscribers.count.load(Ordering::SeqCst) > 0 {
            self.subscribers.notify.notify_waiters();
        }
    }

    /// Like [`Self::publish`], for a view with a new compaction. `before` keeps the rows of the view that is being
    /// replaced, for its remaining readers.
    pub(super) fn publish_compaction(&self, view: Arc<View>, before: PinnedView) {
        let next = NextCompaction::default();
        let compaction =
            Compaction { revision: view.kv.compact_revision, before: Arc::new(before), next: next.clone() };
        // IMPORTANT: keep the order of these three steps. A reader that sees the new view must find the old rows in the
        // cell that it holds. A reader that gets the empty cell `next` must see the new view.
        let is_first = self.next_compaction.load().set(compaction).is_ok();
        debug_assert!(is_first, "only the applier publishes compactions");
        self.publish(view);
        self.next_compaction.store(next);
    }

    /// Returns the cell for the next compaction. Call this before loading a view: the cell and its successors then
    /// receive every compaction that the view lacks.
    pub fn next_compaction(&self) -> NextCompaction {
        self.next_compaction.load_full()
    }

    /// Returns the current view if `condition` returns true for it. Otherwise waits until a view that meets the
    /// condition is published, and returns this view.
    pub async fn until(&self, condition: impl FnMut(&View) -> bool) -> Arc<View> {
        /// Decrements the number of subscribers when the wait ends, even if the caller drops the future.
        struct Subscription<'a> {
            count: &'a AtomicUsize,
        }
        impl Drop for Subscription<'_> {
            fn drop(&mut self) {
                self.count.fetch_sub(1, Ordering::SeqCst);
            }
        }
        // Raise the count before the first check, because `publish` wakes nobody while it is 0.
        self.subscribers.count.fetch_add(1, Ordering::SeqCst);
        let _subscription = Subscription { count: &self.subscribers.count };
        self.wait(&self.subscribers.notify, condition).await
    }

    /// Like [`Self::until`], but new views are only checked if v2 keys have changed.
    pub async fn until_v2_keys_match(&self, condition: impl FnMut(&View) -> bool) -> Arc<View> {
        self.wait(&self.v2_changed, condition).await
    }

    pub async fn until_limits_differ(self, known: stored_limits::Version) {
        self.wait(&self.limits_changed, |view| view.limits.version != known).await;
    }

    /// Waits for the next event of a watch on v2 keys. Fails if the watch is so far behind that its next event was
    /// already deleted from the history.
    pub async fn next_v2_event(&self, watch: &mut v2::Watch) -> Result<Arc<v2::Event>, v2::Error> {
        let mut found = Ok(None);
        self.until_v2_keys_match(|view| {
            found = watch.next(&view.v2);
            !matches!(found, Ok(None))
        })
        .await;
        found.map(|event| event.expect("the loop ends with an event or an error"))
    }

    async fn wait(&self, notify: &Notify, mut condition: impl FnMut(&View) -> bool) -> Arc<View> {
        loop {
            // Register before the check, so that a view is not missed if it is published during the check.
            let published = notify.notified();
            tokio::pin!(published);
            published.as_mut().enable();
            let view = self.load_full();
            if condition(&view) {
                return view;
            }
            published.await;
        }
    }
}

/// Checks that the new view is not older than the previous one, so that readers never go back to an older state.
fn assert_not_older(old_view: &View, new_view: &View) {
    fn check<T: Ord + std::fmt::Display>(name: &str, old: T, new: T) {
        assert!(new >= old, "the {name} of a new view goes back from {old} to {new}");
    }
    check("applied index", old_view.applied_index, new_view.applied_index);
    check("revision", old_view.kv.revision, new_view.kv.revision);
    check("compact revision", old_view.kv.compact_revision, new_view.kv.compact_revision);
}

/// A new view, and the changes since the previous view. The applier sends both to the watch hubs.
#[derive(Clone, Debug)]
pub struct PublishedView {
    pub view: Arc<mvcc::View>,
    /// The changes in the order of their revisions.
    pub changes: Arc<[mvcc::change::Change]>,
    /// Set if the newest revision of `view` deletes too many keys to list its changes. `changes` then ends before that
    /// revision, and the hubs read its changes through this field.
    pub large_revision: Option<Arc<LargeRevision>>,
    /// Term of the last applied entry. Watch responses contain it in their headers.
    pub raft_term: u64,
    pub times: Option<BatchTimes>,
}

/// When a batch of entries was committed and applied. The latency of the batch's watch events is measured from these
/// times.
#[derive(Clone, Copy, Debug)]
pub struct BatchTimes {
    pub committed_at: Instant,
    pub applied_at: Instant,
}

impl PublishedView {
    /// Returns a view that comes without its changes. Watchers read the revisions that they have missed from the store.
    pub fn without_changes(view: Arc<mvcc::View>, raft_term: u64) -> Self {
        Self { view, changes: Arc::from([]), large_revision: None, raft_term, times: None }
    }

    /// Iterates over the changes in groups. Each group contains all changes of one revision.
    pub(crate) fn changes_by_revision(&self) -> impl Iterator<Item = &[mvcc::change::Change]> {
        self.changes.chunk_by(|a, b| a.revision.main == b.revision.main)
    }
}
