//! Knows who has written most of the data of a store that is almost full.
//!
//! Current rates do not tell this: the writer may have stopped long ago, or may use another member. So a search takes a
//! sample of the stored bytes, and asks all members for the authors of these revisions. Each member reads up to 64 MiB
//! for it, so the result is kept while it is certain enough. Otherwise nobody is named.

use std::time::{Duration, Instant};

use actd_client::admin::keys::Writer;

/// The search begins at this percentage of the quota, a little before the store is reported as almost full.
const QUOTA_PERCENT_MIN: u64 = 75;
/// A writer is named from this share on. It is more than a half, because the share is an estimate.
const SHARE_MIN: f64 = 0.6;
/// The time between two searches while the store changes. Otherwise it doubles up to the maximum, because a member that
/// did not answer may be back.
const INTERVAL_MIN: Duration = Duration::from_secs(10);
const INTERVAL_MAX: Duration = Duration::from_secs(600);
/// The store counts as changed if its size differs by this part.
const CHANGE_PARTS: u64 = 20;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Store {
    pub bytes: u64,
    /// The part of `bytes` that belongs to the v2 API. Its writers are unknown.
    pub v2_bytes: u64,
    pub compact_revision: i64,
}

#[derive(Default)]
pub(super) struct MainWriter {
    /// The store at the start of the search that is running.
    searching: Option<Store>,
    /// The store at the start of the last search, and its largest known writer.
    found: (Store, Option<Writer>),
    searched_at: Option<Instant>,
    interval: Duration,
}

impl MainWriter {
    /// Returns whether a search must start now.
    pub(super) fn begin_search(&mut self, store: Store, quota_bytes: Option<u64>, now: Instant) -> bool {
        let searched = self.found.0;
        let has_changed = store.compact_revision != searched.compact_revision
            || store.bytes.abs_diff(searched.bytes) > searched.bytes / CHANGE_PARTS;
        let interval = if has_changed { INTERVAL_MIN } else { self.interval };
        let is_due = self.searching.is_none()
            && quota_bytes.is_some_and(|quota| store.bytes >= quota / 100 * QUOTA_PERCENT_MIN)
            && self.searched_at.is_none_or(|time| now - time >= interval);
        if is_due {
            self.interval = if has_changed { INTERVAL_MIN } else { (2 * interval).min(INTERVAL_MAX) };
            (self.searching, self.searched_at) = (Some(store), Some(now));
        }
        is_due
    }

    /// `writers` is in descending order of the shares, and empty if the search has failed.
    pub(super) fn end_search(&mut self, writers: Vec<Writer>) {
        let Some(store) = self.searching.take() else { return };
        let before = self.name(store).map(str::to_owned);
        self.found = (store, writers.into_iter().find(|writer| writer.name.is_some()));
        if let Some(writer) = self.name(store).filter(|name| before.as_deref() != Some(name)) {
            tracing::info!(writer, store_bytes = store.bytes, "one client has written most of the data in the store");
        }
    }

    /// Returns the main writer, if it keeps its share even if all deleted bytes were its own and all new ones are not.
    pub(super) fn name(&self, store: Store) -> Option<&str> {
        let (searched, writer) = (self.found.0, self.found.1.as_ref()?);
        let bytes = writer.share * (searched.bytes - searched.v2_bytes) as f64
            - searched.bytes.saturating_sub(store.bytes) as f64;
        let is_certain = store.compact_revision == searched.compact_revision && bytes >= SHARE_MIN * store.bytes as f64;
        writer.name.as_deref().filter(|_| is_certain)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn store(bytes: u64, compact_revision: i64) -> Store {
        Store { bytes, v2_bytes: 0, compact_revision }
    }

    #[test]
    fn nobody_is_named_for_keys_of_the_v2_api() {
        let (mut main, store) = (MainWriter::default(), Store { v2_bytes: 790, ..store(800, 5) });
        assert!(main.begin_search(store, Some(1_000), Instant::now()));
        main.end_search(vec![Writer { name: Some("small".to_owned()), share: 1.0 }]);
        assert_eq!(main.name(store), None);
    }

    fn after_search(shares: &[(Option<&str>, f64)]) -> MainWriter {
        let mut main = MainWriter::default();
        assert!(main.begin_search(store(800, 5), Some(1_000), Instant::now()));
        main.end_search(
            shares.iter().map(|(name, share)| Writer { name: name.map(str::to_owned), share: *share }).collect(),
        );
        main
    }

    #[test]
    fn a_writer_is_named_only_while_it_is_certain() {
        let main = after_search(&[(Some("a"), 0.8), (Some("b"), 0.2)]);
        let stores = [store(800, 5), store(1_000, 5), store(1_100, 5), store(300, 5), store(800, 6)];
        assert_eq!(stores.map(|store| main.name(store)), [Some("a"), Some("a"), None, None, None]);
        assert_eq!(after_search(&[(None, 0.9), (Some("b"), 0.1)]).name(store(800, 5)), None);
        assert_eq!(after_search(&[(Some("a"), 0.55), (Some("b"), 0.45)]).name(store(800, 5)), None);
    }

    #[test]
    fn searches_become_rare_while_the_store_stays_the_same() {
        let (mut main, start) = (MainWriter::default(), Instant::now());
        let mut searches = |seconds: std::ops::Range<u64>, store| {
            let search = |second: &u64| {
                let is_due = main.begin_search(store, Some(1_000), start + Duration::from_secs(*second));
                main.end_search(Vec::new());
                is_due
            };
            seconds.filter(search).collect::<Vec<_>>()
        };
        assert!(searches(0..100, store(700, 1)).is_empty());
        assert_eq!(searches(100..1_400, store(800, 1)), [100, 110, 130, 170, 250, 410, 730, 1_330]);
        assert_eq!(searches(1_400..1_405, store(800, 2)), [1_400]);
        assert_eq!(searches(1_405..1_415, store(900, 2)), [1_410]);
    }
}
