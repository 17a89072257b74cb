//! A simple store for tests. It keeps all rows in a map and finds changes with a scan.

use std::{collections::BTreeMap, sync::Arc};

use actd_client::pb::{
    etcdserverpb::{
        WatchCancelRequest, WatchCreateRequest, WatchProgressRequest, WatchRequest, WatchResponse,
        watch_request::RequestUnion,
    },
    record::{KeyValue, RawKeyValue},
};

use super::*;
use crate::mvcc::{
    self, KeyRange, Revision,
    change::Change,
    hash::CompactionHashes,
    index::Index,
    view::{Sizes, View},
};
use crate::storage::{Fetch, PinnedRow};

#[derive(Clone, Debug)]
pub(crate) struct Row {
    pub key: Vec<u8>,
    pub delete: bool,
    pub kv: KeyValue,
}

#[derive(Debug)]
pub(crate) struct Model {
    /// All changes, including those whose rows were deleted after a compaction.
    pub log: BTreeMap<Revision, Row>,
    /// The rows that still exist after all compactions.
    pub rows: BTreeMap<Revision, Row>,
    pub view: View,
    /// Maximum number of revisions per page of history. The limit of the caller applies, too.
    pub page_revisions_max: usize,
    /// Whether all reads fail, because the rows are on disk.
    pub is_cold: bool,
}

pub(crate) enum Op<'a> {
    Put(&'a str, &'a str),
    Delete(&'a str),
}

impl Model {
    pub(crate) fn new() -> Self {
        Self {
            log: BTreeMap::new(),
            rows: BTreeMap::new(),
            view: View {
                is_cleaning: false,
                cleaned_revision: Some(-1),
                revision: 1,
                compact_revision: -1,
                index: Index::default(),
                sizes: Sizes::EMPTY,
                hashes: CompactionHashes::default(),
            },
            page_revisions_max: usize::MAX,
            is_cold: false,
        }
    }

    /// Executes `ops` in one transaction. The revision increases only if a key changes.
    pub(crate) fn txn(&mut self, ops: &[Op<'_>]) {
        let main = self.view.revision + 1;
        let mut sub = 0;
        for op in ops {
            let (Op::Put(key, _) | Op::Delete(key)) = op;
            let previous = self.newest_row_before(key.as_bytes(), i64::MAX).map(|(_, row)| row.kv.clone());
            let kv = match (op, &previous) {
                (Op::Delete(_), None) => continue,
                (Op::Delete(_), _) => {
                    KeyValue { key: key.as_bytes().to_vec().into(), mod_revision: main, ..Default::default() }
                }
                (Op::Put(_, value), previous) => KeyValue {
                    key: key.as_bytes().to_vec().into(),
                    create_revision: previous.as_ref().map_or(main, |kv| kv.create_revision),
                    mod_revision: main,
                    version: previous.as_ref().map_or(1, |kv| kv.version + 1),
                    value: value.as_bytes().to_vec().into(),
                    lease: 0,
                },
            };
            let row = Row { key: key.as_bytes().to_vec(), delete: matches!(op, Op::Delete(_)), kv };
            self.log.insert(Revision::new(main, sub), row.clone());
            self.rows.insert(Revision::new(main, sub), row);
            self.view.revision = main;
            sub += 1;
        }
    }

    pub(crate) fn put(&mut self, key: &str, value: &str) {
        self.txn(&[Op::Put(key, value)]);
    }

    pub(crate) fn delete(&mut self, key: &str) {
        self.txn(&[Op::Delete(key)]);
    }

    /// The newest row of `key` before the main revision `revision`, or `None` if the key did not exist.
    pub(crate) fn newest_row_before(&self, key: &[u8], revision: i64) -> Option<(Revision, &Row)> {
        let newest = self.log.range(..Revision::new(revision, 0)).rev().find(|(_, row)| row.key == key);
        newest.map(|(rev, row)| (*rev, row)).filter(|(_, row)| !row.delete)
    }

    pub(crate) fn compact(&mut self, revision: i64) {
        assert!(revision > self.view.compact_revision && revision <= self.view.revision);
        self.view.compact_revision = revision;
    }

    /// Deletes the rows that the compaction has made obsolete. For each key, keeps the newest row up to the compact
    /// revision, unless it is a tombstone below this revision.
    pub(crate) fn delete_obsolete_rows(&mut self) {
        let compacted = self.view.compact_revision;
        let mut newest: BTreeMap<Vec<u8>, Revision> = BTreeMap::new();
        for (rev, row) in self.rows.range(..Revision::new(compacted + 1, 0)) {
            newest.insert(row.key.clone(), *rev);
        }
        self.rows.retain(|rev, row| {
            rev.main > compacted || newest[&row.key] == *rev && !(row.delete && rev.main < compacted)
        });
    }

    fn change_of_row(&self, rev: Revision, row: &Row) -> Change {
        let prev = self.newest_row_before(&row.key, rev.main);
        let prev =
            prev.map(|(revision, row)| mvcc::change::PrevRow { revision, bytes: row.kv.to_raw().0.len() as u32 });
        Change::new(rev, row.key.clone().into(), row.delete, row.kv.to_raw(), prev)
    }

    /// The message that the applier would send to a hub at `hub_revision`. It contains all later changes.
    pub(crate) fn published_view(&self, hub_revision: i64) -> PublishedView {
        self.published_view_up_to(hub_revision, self.view.revision)
    }

    /// Like [`Self::published_view`], but contains only the changes up to `revision`.
    pub(crate) fn published_view_up_to(&self, hub_revision: i64, revision: i64) -> PublishedView {
        let rows = self.log.range(Revision::new(hub_revision + 1, 0)..Revision::new(revision + 1, 0));
        let changes = rows.map(|(rev, row)| self.change_of_row(*rev, row)).collect();
        PublishedView {
            view: Arc::new(View { revision, ..self.view.clone() }),
            changes,
            large_revision: None,
            raft_term: 5,
            times: None,
        }
    }
}

impl History for Model {
    fn view(&self) -> &View {
        &self.view
    }

    fn changes(
        &mut self,
        range: KeyRange<'_>,
        first_revision: i64,
        limit: HistoryLimit,
    ) -> Result<HistoryPage, HistoryError> {
        if first_revision < self.view.compact_revision {
            return Err(HistoryError::Compacted { compact_revision: self.view.compact_revision });
        }
        if self.is_cold {
            return Err(mvcc::Error::NotInMemory.into());
        }
        let mut page = HistoryPage { changes: Vec::new(), next_from: self.view.revision + 1, large_revision: None };
        let (mut bytes, mut revisions, mut last) = (0, 0, 0);
        let rows = self.rows.range(Revision::new(first_revision, 0)..);
        for (rev, row) in rows.filter(|(_, row)| range.contains(&row.key)) {
            if rev.main != last {
                if bytes >= limit.bytes || revisions >= limit.revisions.min(self.page_revisions_max) {
                    page.next_from = rev.main;
                    break;
                }
                (last, revisions) = (rev.main, revisions + 1);
            }
            let change = self.change_of_row(*rev, row);
            bytes += change.event().0.len();
            page.changes.push(Arc::new(change));
        }
        Ok(page)
    }

    fn pin(&self, revision: Revision) -> Option<PinnedRow> {
        self.rows.get(&revision).map(|row| row.kv.to_raw().0.into())
    }

    fn pinned_record(&self, _: mvcc::rows::WantedRow, row: &PinnedRow) -> Result<Option<RawKeyValue>, mvcc::Error> {
        Ok(row.get(Fetch::Memory)?.map(RawKeyValue))
    }

    fn record_at(&self, key: &[u8], revision: Revision) -> Result<Option<RawKeyValue>, mvcc::Error> {
        if self.is_cold {
            return Err(mvcc::Error::NotInMemory);
        }
        Ok(self.rows.get(&revision).filter(|row| !row.delete && row.kv.key == key).map(|row| row.kv.to_raw()))
    }
}

pub(crate) fn create_watch_request(create: WatchCreateRequest) -> WatchRequest {
    WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) }
}

pub(crate) fn cancel_request(watch_id: i64) -> WatchRequest {
    WatchRequest { request_union: Some(RequestUnion::CancelRequest(WatchCancelRequest { watch_id })) }
}

pub(crate) fn progress_request() -> WatchRequest {
    WatchRequest { request_union: Some(RequestUnion::ProgressRequest(WatchProgressRequest {})) }
}

#[derive(Clone, Debug, PartialEq)]
pub(crate) struct DecodedEvent {
    pub delete: bool,
    pub kv: KeyValue,
    pub prev: Option<KeyValue>,
}

/// Decodes the events of a response.
pub(crate) fn events(response: &WatchResponse) -> Vec<DecodedEvent> {
    #[derive(Clone, PartialEq, prost::Message)]
    struct Event {
        #[prost(int32, tag = "1")]
        r#type: i32,
        #[prost(message, optional, tag = "2")]
        kv: Option<KeyValue>,
        #[prost(message, optional, tag = "3")]
        prev_kv: Option<KeyValue>,
    }
    let decode = |raw: &actd_client::pb::record::RawEvent| {
        let event: Event = prost::Message::decode(raw.0.clone()).unwrap();
        DecodedEvent { delete: event.r#type == 1, kv: event.kv.unwrap(), prev: event.prev_kv }
    };
    response.events.iter().map(decode).collect()
}
