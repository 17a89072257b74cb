//! A simple store that executes the committed requests and keeps all revisions.
//!
//! It shares no code with the server except the protobuf types. The responses and watch events of the server must be
//! equal to the results of this model.

use std::collections::{BTreeMap, BTreeSet};

use actd_client::pb::{
    etcdserverpb::{
        AlarmResponse, CompactionResponse, Compare, DeleteRangeRequest, DeleteRangeResponse, LeaseGrantResponse,
        LeaseRevokeResponse, PutRequest, PutResponse, RangeRequest, RangeResponse, RequestOp, ResponseHeader,
        ResponseOp, TxnRequest, TxnResponse,
        compare::TargetUnion,
        range_request::{SortOrder, SortTarget},
        request_op, response_op,
    },
    record::{KeyValue, RawKeyValue},
};
use actd_store::{
    apply::{Error, Response},
    request::{LoggedRequest, Request},
};
use bytes::Bytes;

use crate::users::Users;

/// One change of a key: a put or a deletion.
#[derive(Clone, Debug, PartialEq)]
pub struct Change {
    pub revision: i64,
    pub key: Bytes,
    /// `None` if the key was deleted.
    pub kv: Option<KeyValue>,
}

#[derive(Default)]
pub struct Model {
    /// All changes of each key, oldest first.
    keys: BTreeMap<Bytes, Vec<Change>>,
    /// The changes of each revision, in order.
    pub revisions: BTreeMap<i64, Vec<Change>>,
    pub revision: i64,
    /// The revision of the last compaction, or -1 if there was none.
    pub compacted: i64,
    /// For each lease, its time to live in seconds and its keys.
    pub leases: BTreeMap<i64, (i64, BTreeSet<Bytes>)>,
    pub users: Users,
    min_ttl: i64,
}

/// A write request that is being executed, with its changes so far.
struct PendingWrite {
    next_revision: i64,
    changes: Vec<Change>,
}

impl PendingWrite {
    /// Returns the newest revision as this request sees it, including its own changes so far.
    fn revision(&self) -> i64 {
        if self.changes.is_empty() { self.next_revision - 1 } else { self.next_revision }
    }
}

fn response_header(revision: i64) -> Option<ResponseHeader> {
    Some(ResponseHeader { revision, ..Default::default() })
}

fn is_in_range(key: &[u8], start: &[u8], end: &[u8]) -> bool {
    match end {
        b"" => key == start,
        b"\0" => key >= start,
        _ => key >= start && key < end,
    }
}

fn to_response_record(kv: &KeyValue, keys_only: bool) -> RawKeyValue {
    // Reference: semantics.md KV-25
    if keys_only {
        return KeyValue { value: Bytes::new(), ..kv.clone() }.to_raw();
    }
    kv.to_raw()
}

impl Model {
    pub fn new(min_ttl: i64) -> Self {
        Self { revision: 1, compacted: -1, users: Users::new(), min_ttl, ..Self::default() }
    }

    /// Returns the record that a key had at a revision, if the key existed then.
    pub fn record_at(&self, key: &[u8], revision: i64) -> Option<&KeyValue> {
        let changes = self.keys.get(key)?;
        changes.iter().rev().find(|change| change.revision <= revision)?.kv.as_ref()
    }

    /// Returns the records that the keys in a range had at a revision.
    pub fn records_at(&self, start: &[u8], end: &[u8], revision: i64) -> Vec<KeyValue> {
        let found = self.keys.iter().filter(|(key, _)| is_in_range(key, start, end));
        found.filter_map(|(key, _)| self.record_at(key, revision).cloned()).collect()
    }

    /// Returns how many rows a store needs: the older ones that are visible at the compacted revision, and all newer
    /// ones.
    pub fn rows_after_compaction(&self) -> usize {
        let older =
            self.records_at(b"\0", b"\0", self.compacted).into_iter().filter(|kv| kv.mod_revision < self.compacted);
        older.count() + self.changes_in_range(b"\0", b"\0", self.compacted, self.revision).count()
    }

    /// Returns the changes in a key range, from `first_revision` up to and including `last_revision`.
    pub fn changes_in_range<'a>(
        &'a self,
        start: &'a [u8],
        end: &'a [u8],
        first_revision: i64,
        last_revision: i64,
    ) -> impl Iterator<Item = &'a Change> + 'a {
        let revisions =
            self.revisions.range(first_revision..).take_while(move |(revision, _)| **revision <= last_revision);
        revisions.flat_map(|(_, changes)| changes).filter(move |change| is_in_range(&change.key, start, end))
    }

    /// Executes a range request outside of a transaction. `newest` and `compacted` are the newest and the compacted
    /// revision of the member that responds.
    pub fn execute_range(&self, req: &RangeRequest, newest: i64, compacted: i64) -> Result<RangeResponse, Error> {
        let read_revision = match req.revision {
            r if r > newest => return Err(Error::FutureRev),
            r if r <= 0 => newest,
            r if r < compacted => return Err(Error::Compacted),
            r => r,
        };
        Ok(self.range_response(req, read_revision, newest))
    }

    fn range_response(&self, req: &RangeRequest, read_revision: i64, newest: i64) -> RangeResponse {
        let mut found = self.records_at(&req.key, &req.range_end, read_revision);
        let mut answer =
            RangeResponse { header: response_header(newest), count: found.len() as i64, ..Default::default() };
        if !req.count_only {
            // Reference: semantics.md KV-20, KV-21
            let is_wanted = |created: i64| {
                created >= req.min_create_revision
                    && (req.max_create_revision == 0 || created <= req.max_create_revision)
            };
            found.retain(|kv| is_wanted(kv.create_revision));
            if req.sort_target == SortTarget::Create as i32 {
                found.sort_by_key(|kv| kv.create_revision);
            }
            if req.sort_order == SortOrder::Descend as i32 {
                found.reverse();
            }
            if req.limit > 0 && !req.range_end.is_empty() && found.len() as i64 > req.limit {
                found.truncate(req.limit as usize);
                answer.more = true;
            }
            answer.kvs = found.iter().map(|kv| to_response_record(kv, req.keys_only)).collect();
        }
        answer
    }

    /// Executes the committed request of the log entry `index`.
    pub fn execute(&mut self, logged: &LoggedRequest, index: u64) -> Result<Response, Error> {
        let keys_of =
            |lease: i64| self.leases.get(&lease).map_or(Vec::new(), |(_, keys)| keys.iter().cloned().collect());
        self.users.authorize(logged, &keys_of)?;
        let mut write = PendingWrite { next_revision: self.revision + 1, changes: Vec::new() };
        let answer = match &logged.request {
            Request::Put(put) => {
                self.check_put(put)?;
                Response::Put(self.execute_put(&mut write, put))
            }
            Request::DeleteRange(delete) => Response::DeleteRange(self.execute_delete(&mut write, delete)),
            Request::Txn(txn) => {
                self.check_txn(txn)?;
                let selected = self.select_branches(txn);
                let mut answer = self.run_txn(&mut write, txn, &selected);
                answer.header = response_header(write.revision());
                Response::Txn(answer)
            }
            Request::Compaction(compaction) => {
                if compaction.revision <= self.compacted {
                    return Err(Error::Compacted);
                }
                if compaction.revision > self.revision {
                    return Err(Error::FutureRev);
                }
                self.compacted = compaction.revision;
                Response::Compaction(CompactionResponse { header: response_header(self.revision) })
            }
            Request::LeaseGrant(grant) => {
                if self.leases.contains_key(&grant.id) {
                    return Err(Error::LeaseExists);
                }
                let ttl = grant.ttl.max(self.min_ttl);
                self.leases.insert(grant.id, (ttl, BTreeSet::new()));
                let header = response_header(self.revision);
                Response::LeaseGrant(LeaseGrantResponse { header, id: grant.id, ttl, error: String::new() })
            }
            Request::LeaseRevoke(revoke) => {
                let (_, keys) = self.leases.remove(&revoke.id).ok_or(Error::LeaseNotFound)?;
                for key in keys {
                    self.delete_key(&mut write, &key);
                }
                Response::LeaseRevoke(LeaseRevokeResponse { header: response_header(write.revision()) })
            }
            Request::LeaseCheckpoint(_) => Response::LeaseCheckpoint(()),
            Request::ClusterMemberAttrSet(_) => Response::ClusterMemberAttrSet(()),
            Request::ClusterVersionSet(_) => Response::ClusterVersionSet(()),
            // `ending.rs` checks the limits.
            Request::LimitChange(_) => Response::LimitChange(()),
            // `admin.rs` checks these keys.
            Request::V2(_) => Response::V2(None),
            Request::Alarm(alarm) => {
                assert_eq!(alarm.action, 0, "a member raises an alarm: {alarm:?}");
                Response::Alarm(AlarmResponse { header: response_header(self.revision), alarms: Vec::new() })
            }
            request => self.users.execute(request, index)?,
        };
        self.revision = write.revision();
        if !write.changes.is_empty() {
            self.revisions.insert(write.next_revision, write.changes);
        }
        Ok(answer)
    }

    fn check_put(&self, put: &PutRequest) -> Result<(), Error> {
        if put.lease != 0 && !self.leases.contains_key(&put.lease) {
            return Err(Error::LeaseNotFound);
        }
        if (put.ignore_value || put.ignore_lease) && self.record_at(&put.key, i64::MAX).is_none() {
            return Err(Error::KeyNotFound);
        }
        Ok(())
    }

    fn detach_from_leases(&mut self, key: &Bytes) {
        for (_, keys) in self.leases.values_mut() {
            keys.remove(key);
        }
    }

    fn record_change(&mut self, write: &mut PendingWrite, key: &Bytes, kv: Option<KeyValue>) {
        let change = Change { revision: write.next_revision, key: key.clone(), kv };
        self.keys.entry(key.clone()).or_default().push(change.clone());
        write.changes.push(change);
    }

    fn execute_put(&mut self, write: &mut PendingWrite, put: &PutRequest) -> PutResponse {
        let old = self.record_at(&put.key, i64::MAX).cloned();
        let mut kv = KeyValue {
            key: put.key.clone(),
            create_revision: old.as_ref().map_or(write.next_revision, |old| old.create_revision),
            mod_revision: write.next_revision,
            version: old.as_ref().map_or(1, |old| old.version + 1),
            value: put.value.clone(),
            lease: put.lease,
        };
        if let Some(old) = &old {
            if put.ignore_value {
                kv.value = old.value.clone();
            }
            if put.ignore_lease {
                kv.lease = old.lease;
            }
        }
        self.detach_from_leases(&put.key);
        if let Some((_, keys)) = self.leases.get_mut(&kv.lease) {
            keys.insert(put.key.clone());
        }
        self.record_change(write, &put.key, Some(kv));
        let prev_kv = old.filter(|_| put.prev_kv).map(|old| old.to_raw());
        PutResponse { header: response_header(write.revision()), prev_kv }
    }

    fn delete_key(&mut self, write: &mut PendingWrite, key: &Bytes) {
        self.detach_from_leases(key);
        self.record_change(write, key, None);
    }

    fn execute_delete(&mut self, write: &mut PendingWrite, delete: &DeleteRangeRequest) -> DeleteRangeResponse {
        let deleted = self.records_at(&delete.key, &delete.range_end, i64::MAX);
        for kv in &deleted {
            self.delete_key(write, &kv.key);
        }
        let prev_kvs = deleted.iter().filter(|_| delete.prev_kv).map(KeyValue::to_raw).collect();
        DeleteRangeResponse { header: response_header(write.revision()), deleted: deleted.len() as i64, prev_kvs }
    }

    fn compare_succeeds(&self, compare: &Compare) -> bool {
        let found = self.records_at(&compare.key, &compare.range_end, i64::MAX);
        let matches = |kv: Option<&KeyValue>| {
            let number = |pick: fn(&KeyValue) -> i64| kv.map_or(0, pick);
            let ordering = match compare.target_union.as_ref().expect("the compare has a target") {
                TargetUnion::Version(n) => number(|kv| kv.version).cmp(n),
                TargetUnion::CreateRevision(n) => number(|kv| kv.create_revision).cmp(n),
                TargetUnion::ModRevision(n) => number(|kv| kv.mod_revision).cmp(n),
                TargetUnion::Lease(n) => number(|kv| kv.lease).cmp(n),
                TargetUnion::Value(value) => match kv {
                    None => return false,
                    Some(kv) => kv.value.cmp(value),
                },
            };
            match compare.result {
                0 => ordering.is_eq(),
                1 => ordering.is_gt(),
                2 => ordering.is_lt(),
                _ => ordering.is_ne(),
            }
        };
        if found.is_empty() { matches(None) } else { found.iter().all(|kv| matches(Some(kv))) }
    }

    /// Evaluates the compares of a transaction, and those of its nested transactions that will run. As in etcd, this
    /// happens before the first change, so the operations of a transaction cannot affect the nested compares.
    fn select_branches(&self, txn: &TxnRequest) -> SelectedBranches {
        let succeeded = txn.compare.iter().all(|compare| self.compare_succeeds(compare));
        let nested = branch_ops(txn, succeeded).iter().filter_map(|op| match &op.request {
            Some(request_op::Request::RequestTxn(txn)) => Some(self.select_branches(txn)),
            _ => None,
        });
        SelectedBranches { succeeded, nested: nested.collect() }
    }

    fn check_txn(&self, txn: &TxnRequest) -> Result<(), Error> {
        let selected = self.select_branches(txn);
        self.check_selected_branches(txn, &selected)
    }

    fn check_selected_branches(&self, txn: &TxnRequest, selected: &SelectedBranches) -> Result<(), Error> {
        let mut nested = selected.nested.iter();
        for op in branch_ops(txn, selected.succeeded) {
            match op.request.as_ref().expect("the operation is not empty") {
                request_op::Request::RequestRange(range) if range.revision > self.revision => {
                    return Err(Error::FutureRev);
                }
                request_op::Request::RequestRange(range) if range.revision != 0 && range.revision < self.compacted => {
                    return Err(Error::Compacted);
                }
                request_op::Request::RequestPut(put) => self.check_put(put)?,
                request_op::Request::RequestTxn(txn) => {
                    self.check_selected_branches(txn, nested.next().expect("each nested transaction has an entry"))?
                }
                _ => {}
            }
        }
        Ok(())
    }

    fn run_txn(&mut self, write: &mut PendingWrite, txn: &TxnRequest, selected: &SelectedBranches) -> TxnResponse {
        let mut nested = selected.nested.iter();
        let mut responses = Vec::new();
        for op in branch_ops(txn, selected.succeeded) {
            let response = match op.request.as_ref().expect("the operation is not empty") {
                request_op::Request::RequestRange(range) => {
                    let newest = write.revision();
                    let read_revision = if range.revision > 0 { range.revision } else { newest };
                    response_op::Response::ResponseRange(self.range_response(range, read_revision, newest))
                }
                request_op::Request::RequestPut(put) => {
                    response_op::Response::ResponsePut(self.execute_put(write, put))
                }
                request_op::Request::RequestDeleteRange(delete) => {
                    response_op::Response::ResponseDeleteRange(self.execute_delete(write, delete))
                }
                request_op::Request::RequestTxn(txn) => response_op::Response::ResponseTxn(self.run_txn(
                    write,
                    txn,
                    nested.next().expect("each nested transaction has an entry"),
                )),
            };
            responses.push(ResponseOp { response: Some(response) });
        }
        TxnResponse { header: Some(ResponseHeader::default()), succeeded: selected.succeeded, responses }
    }
}

/// The branches that the compares of a transaction have selected, including those of nested transactions.
struct SelectedBranches {
    succeeded: bool,
    /// One entry for each nested transaction in the selected branch, in order.
    nested: Vec<SelectedBranches>,
}

fn branch_ops(txn: &TxnRequest, succeeded: bool) -> &[RequestOp] {
    if succeeded { &txn.success } else { &txn.failure }
}
