//! Compares the key-value store with a simple model. Both execute the same random requests.
//!
//! The model stores the complete state after every revision and computes all results by brute force. The test compares
//! all responses, errors and changes. At random points it commits the batch, deletes obsolete rows, or reopens the
//! store. A failed test prints its seed. `MVCC_MODEL_SEED=n` runs only this seed, and `MVCC_MODEL_HISTORIES=n` sets the
//! number of seeds.

use std::{collections::BTreeMap, fmt::Debug};

use actd_client::pb::{
    etcdserverpb::{
        Compare, DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse, RangeRequest, RangeResponse,
        RequestOp, ResponseHeader, ResponseOp, TxnRequest, TxnResponse, compare::TargetUnion, request_op::Request,
        response_op::Response,
    },
    record::{KeyValue, RawKeyValue},
};
use bytes::Bytes;
use rand::{RngExt, SeedableRng, rngs::StdRng};

use super::{
    Error, KeyRange, Revision, View,
    change::Change,
    hash::{CompactionHashJob, HashKv, hash_kv},
    range::{RangeCursor, ReadLimits, range},
    replay::{self, ReplayLimit},
    test_support::TestStore,
    txn::{is_read_only, txn_read_only},
};
use crate::storage::{Bucket, Fetch, Storage};

/// The result of a request. Errors are texts, so that those of the store and of the model can be compared.
type Outcome<T> = Result<T, &'static str>;

/// Returns a short name for the kind of error.
fn error_name(err: Error) -> &'static str {
    match err {
        Error::Compacted => "compacted",
        Error::FutureRev => "future",
        Error::LeaseNotFound => "lease",
        Error::KeyNotFound => "key",
        Error::ViewOutdated => "outdated",
        Error::NotInMemory => "not in memory",
        Error::TooLong => "too long",
        Error::Storage(err) => panic!("{err}"),
    }
}

#[derive(Clone, Debug, PartialEq)]
struct Record {
    rev: Revision,
    kv: KeyValue,
}

type KeySpace = BTreeMap<Bytes, Record>;

#[derive(Clone, Debug)]
struct Event {
    rev: Revision,
    key: Bytes,
    /// The new record of the key, or `None` if the event is a delete.
    kv: Option<KeyValue>,
}

#[derive(Clone)]
struct StoreModel {
    /// The complete key space after each main revision.
    states: BTreeMap<i64, KeySpace>,
    events: Vec<Event>,
    /// Revision of the newest compaction, or -1 if there was none.
    compact_revision: i64,
    known_leases: Vec<i64>,
}

fn in_range(key: &[u8], from: &[u8], end: &[u8]) -> bool {
    match end {
        [] => key == from,
        [0] => key >= from,
        _ => key >= from && key < end,
    }
}

fn response_header(revision: i64) -> Option<ResponseHeader> {
    Some(ResponseHeader { revision, ..Default::default() })
}

impl StoreModel {
    fn new() -> Self {
        Self {
            states: BTreeMap::from([(1, KeySpace::new())]),
            events: Vec::new(),
            compact_revision: -1,
            known_leases: vec![1, 2, -7],
        }
    }

    fn revision(&self) -> i64 {
        *self.states.keys().next_back().unwrap()
    }

    fn current_state(&self) -> &KeySpace {
        &self.states[&self.revision()]
    }

    /// Runs `body` on a copy of the current state. If `body` changes any keys, the copy becomes the state of a new
    /// revision. Returns the result of `body` and the newest revision.
    fn write<T>(&mut self, body: impl FnOnce(&mut UnfinishedWrite<'_>) -> T) -> (T, i64) {
        let main = self.revision() + 1;
        let mut draft = UnfinishedWrite { model: self, state: self.current_state().clone(), main, events: Vec::new() };
        let out = body(&mut draft);
        let (state, events) = (draft.state, draft.events);
        if !events.is_empty() {
            self.events.extend(events);
            self.states.insert(main, state);
        }
        (out, self.revision())
    }

    fn put(&mut self, req: &PutRequest) -> Outcome<PutResponse> {
        self.check_operations(&[Request::RequestPut(req.clone())])?;
        Ok(self.write(|draft| draft.put(req)).0)
    }

    fn delete_range(&mut self, req: &DeleteRangeRequest) -> DeleteRangeResponse {
        self.write(|draft| draft.delete_range(req)).0
    }

    fn revoke_lease(&mut self, lease: i64) -> Vec<Bytes> {
        self.known_leases.retain(|l| *l != lease);
        let keys: Vec<Bytes> =
            self.current_state().iter().filter(|(_, r)| r.kv.lease == lease).map(|(k, _)| k.clone()).collect();
        self.write(|draft| keys.iter().for_each(|k| draft.delete(k)));
        keys
    }

    fn txn(&mut self, req: &TxnRequest) -> Outcome<TxnResponse> {
        let mut operations = Vec::new();
        self.collect_operations(req, &mut operations);
        self.check_operations(&operations)?;
        let (mut response, revision) = self.write(|draft| draft.txn(req));
        response.header = response_header(revision);
        Ok(response)
    }

    /// Collects the operations that the transaction `req` executes, including those of nested transactions.
    fn collect_operations(&self, req: &TxnRequest, out: &mut Vec<Request>) {
        for op in if self.all_compares_are_true(req) { &req.success } else { &req.failure } {
            match op.request.as_ref().unwrap() {
                Request::RequestTxn(txn) => self.collect_operations(txn, out),
                other => out.push(other.clone()),
            }
        }
    }

    /// Returns the error of the first operation that cannot be executed.
    fn check_operations(&self, operations: &[Request]) -> Outcome<()> {
        let mut remaining = self.current_state().clone();
        for operation in operations {
            match operation {
                Request::RequestDeleteRange(req) => remaining.retain(|key, _| !in_range(key, &req.key, &req.range_end)),
                Request::RequestPut(put) => {
                    if put.lease != 0 && !self.known_leases.contains(&put.lease) {
                        return Err("lease");
                    }
                    if (put.ignore_value || put.ignore_lease) && !remaining.contains_key(&put.key) {
                        return Err("key");
                    }
                }
                Request::RequestRange(range) if range.revision > self.revision() => return Err("future"),
                Request::RequestRange(range) if range.revision != 0 && range.revision < self.compact_revision => {
                    return Err("compacted");
                }
                _ => {}
            }
        }
        Ok(())
    }

    fn all_compares_are_true(&self, req: &TxnRequest) -> bool {
        req.compare.iter().all(|c| self.compare_is_true(c))
    }

    fn compare_is_true(&self, c: &Compare) -> bool {
        let union = c.target_union.clone().unwrap();
        let found: Vec<KeyValue> = self
            .current_state()
            .iter()
            .filter(|(k, _)| in_range(k, &c.key, &c.range_end))
            .map(|(_, r)| r.kv.clone())
            .collect();
        let matches_result = |ordering: std::cmp::Ordering| match c.result {
            0 => ordering.is_eq(),
            1 => ordering.is_gt(),
            2 => ordering.is_lt(),
            3 => !ordering.is_eq(),
            _ => true,
        };
        if found.is_empty() {
            return match union {
                TargetUnion::Value(_) => false,
                TargetUnion::Version(n)
                | TargetUnion::CreateRevision(n)
                | TargetUnion::ModRevision(n)
                | TargetUnion::Lease(n) => matches_result(0.cmp(&n)),
            };
        }
        found.iter().all(|kv| {
            matches_result(match &union {
                TargetUnion::Version(n) => kv.version.cmp(n),
                TargetUnion::CreateRevision(n) => kv.create_revision.cmp(n),
                TargetUnion::ModRevision(n) => kv.mod_revision.cmp(n),
                TargetUnion::Lease(n) => kv.lease.cmp(n),
                TargetUnion::Value(v) => kv.value.cmp(v),
            })
        })
    }

    fn compact(&mut self, revision: i64) -> Outcome<()> {
        if revision <= self.compact_revision {
            return Err("compacted");
        }
        if revision > self.revision() {
            return Err("future");
        }
        self.compact_revision = revision;
        Ok(())
    }

    /// Returns the response to a range request. The reader has a view with the revision `newest`.
    fn range(&self, req: &RangeRequest, newest: i64) -> Outcome<RangeResponse> {
        if req.revision > newest {
            return Err("future");
        }
        if req.revision > 0 && req.revision < self.compact_revision {
            return Err("compacted");
        }
        let revision = if req.revision > 0 { req.revision } else { newest };
        Ok(range_response(&self.states[&revision], req, newest))
    }

    fn txn_read_only(&self, req: &TxnRequest) -> Outcome<TxnResponse> {
        let mut operations = Vec::new();
        self.collect_operations(req, &mut operations);
        self.check_operations(&operations)?;
        let responses = operations
            .iter()
            .map(|operation| {
                let Request::RequestRange(req) = operation else { panic!("not read-only") };
                ResponseOp { response: Some(Response::ResponseRange(self.range(req, self.revision()).unwrap())) }
            })
            .collect();
        Ok(TxnResponse {
            header: response_header(self.revision()),
            succeeded: self.all_compares_are_true(req),
            responses,
        })
    }

    fn previous_revision(&self, event: &Event) -> Option<Revision> {
        let created = event.kv.as_ref().is_some_and(|kv| kv.create_revision == kv.mod_revision);
        if created { None } else { self.states[&(event.rev.main - 1)].get(&event.key).map(|r| r.rev) }
    }

    /// Returns the rows that must remain after the clean-up of the newest compaction.
    fn rows_after_clean_up(&self) -> Vec<&Event> {
        let compact_revision = self.compact_revision;
        let survives = |e: &Event| {
            e.rev.main > compact_revision
                || self.is_readable_at(e, compact_revision)
                || (e.kv.is_none() && e.rev.main == compact_revision)
        };
        self.events.iter().filter(|e| survives(e)).collect()
    }

    fn hash(&self, revision: i64) -> Outcome<HashKv> {
        if revision > 0 && revision < self.compact_revision {
            return Err("compacted");
        }
        if revision > self.revision() {
            return Err("future");
        }
        let hash_revision = if revision == 0 { self.revision() } else { revision };
        let compact_revision = self.compact_revision;
        // The lifetimes of each key. `Index::revisions_in_hash` explains which of them counts.
        let mut by_key: BTreeMap<&Bytes, Vec<Vec<&Event>>> = BTreeMap::new();
        for event in &self.events {
            let lifetimes = by_key.entry(&event.key).or_insert_with(|| vec![vec![]]);
            lifetimes.last_mut().unwrap().push(event);
            if event.kv.is_none() {
                lifetimes.push(vec![]);
            }
        }
        let mut revisions_in_hash = Vec::new();
        for lifetimes in by_key.values() {
            let has_ended = |l: &&Vec<&Event>| l.last().is_some_and(|e| e.kv.is_none() && e.rev.main >= hash_revision);
            let lifetime = lifetimes.iter().find(has_ended).unwrap_or(lifetimes.last().unwrap());
            if let Some(newest) = lifetime.iter().rfind(|e| e.rev.main <= hash_revision).filter(|e| e.kv.is_some()) {
                revisions_in_hash.push(newest.rev);
            }
        }
        let is_hashed = |row: &&Event| {
            let (main, tombstone) = (row.rev.main, row.kv.is_none());
            let is_obsolete =
                main <= compact_revision && !revisions_in_hash.is_empty() && !revisions_in_hash.contains(&row.rev);
            !(main > hash_revision || is_obsolete || (main == compact_revision && tombstone))
        };
        let hash = hash_of(self.rows_after_clean_up().into_iter().filter(is_hashed));
        Ok(HashKv { hash, compact_revision, hash_revision })
    }

    /// Returns the hash of a compaction at `revision`. The compaction before it was at revision `previous`.
    fn compaction_hash(&self, revision: i64, previous: i64) -> HashKv {
        let is_hashed =
            |row: &&Event| row.rev.main <= revision && (row.rev.main > previous || self.is_readable_at(row, revision));
        let hash = hash_of(self.events.iter().filter(is_hashed));
        HashKv { hash, compact_revision: previous, hash_revision: revision }
    }

    /// Returns whether a read at `revision` returns `row`.
    fn is_readable_at(&self, row: &Event, revision: i64) -> bool {
        revision >= 1 && self.states[&revision].get(&row.key).is_some_and(|r| r.rev == row.rev)
    }
}

fn hash_of<'a>(rows: impl Iterator<Item = &'a Event>) -> u32 {
    let mut bytes = b"key".to_vec();
    for row in rows {
        bytes.extend(row.rev.to_row_key(row.kv.is_none()));
        bytes.extend(row_value(row));
    }
    crc32c::crc32c(&bytes)
}

fn row_value(event: &Event) -> Bytes {
    let only_key = KeyValue { key: event.key.clone(), ..Default::default() };
    event.kv.as_ref().unwrap_or(&only_key).to_raw().0
}

fn range_response(state: &KeySpace, req: &RangeRequest, newest: i64) -> RangeResponse {
    let all: Vec<KeyValue> =
        state.iter().filter(|(k, _)| in_range(k, &req.key, &req.range_end)).map(|(_, r)| r.kv.clone()).collect();
    let mut out = RangeResponse { header: response_header(newest), count: all.len() as i64, ..Default::default() };
    if req.count_only {
        return out;
    }
    let has_filter =
        [req.min_mod_revision, req.max_mod_revision, req.min_create_revision, req.max_create_revision] != [0; 4];
    let mut kvs: Vec<KeyValue> = all
        .into_iter()
        .filter(|kv| req.min_mod_revision == 0 || kv.mod_revision >= req.min_mod_revision)
        .filter(|kv| req.max_mod_revision == 0 || kv.mod_revision <= req.max_mod_revision)
        .filter(|kv| req.min_create_revision == 0 || kv.create_revision >= req.min_create_revision)
        .filter(|kv| req.max_create_revision == 0 || kv.create_revision <= req.max_create_revision)
        .collect();
    out.more = req.limit > 0 && kvs.len() as i64 > req.limit;
    if req.limit > 0 && req.sort_order == 0 && !has_filter {
        kvs.truncate(req.limit as usize + 1);
    }
    kvs.sort_by(|a, b| {
        let (a, b) = if req.sort_order == 2 { (b, a) } else { (a, b) };
        match req.sort_target {
            0 => a.key.cmp(&b.key),
            1 => a.version.cmp(&b.version),
            2 => a.create_revision.cmp(&b.create_revision),
            3 => a.mod_revision.cmp(&b.mod_revision),
            _ => a.value.cmp(&b.value),
        }
    });
    if req.limit > 0 {
        kvs.truncate(req.limit as usize);
    }
    if req.keys_only {
        for kv in &mut kvs {
            kv.value.clear();
        }
    }
    out.kvs = kvs.iter().map(KeyValue::to_raw).collect();
    out
}

struct UnfinishedWrite<'a> {
    model: &'a StoreModel,
    state: KeySpace,
    main: i64,
    events: Vec<Event>,
}

impl UnfinishedWrite<'_> {
    fn revision(&self) -> i64 {
        self.main - i64::from(self.events.is_empty())
    }

    fn record_event(&mut self, key: &Bytes, kv: Option<KeyValue>) -> Revision {
        let rev = Revision::new(self.main, self.events.len() as i64);
        self.events.push(Event { rev, key: key.clone(), kv });
        rev
    }

    fn put(&mut self, req: &PutRequest) -> PutResponse {
        let old = self.state.get(&req.key).map(|r| r.kv.clone());
        let mut kv = KeyValue {
            key: req.key.clone(),
            create_revision: old.as_ref().map_or(self.main, |o| o.create_revision),
            mod_revision: self.main,
            version: old.as_ref().map_or(0, |o| o.version) + 1,
            value: req.value.clone(),
            lease: req.lease,
        };
        if req.ignore_value {
            kv.value = old.clone().unwrap_or_default().value;
        }
        if req.ignore_lease {
            kv.lease = old.clone().unwrap_or_default().lease;
        }
        let rev = self.record_event(&req.key, Some(kv.clone()));
        self.state.insert(req.key.clone(), Record { rev, kv });
        PutResponse { header: response_header(self.main), prev_kv: old.filter(|_| req.prev_kv).map(|kv| kv.to_raw()) }
    }

    fn delete(&mut self, key: &Bytes) {
        self.state.remove(key).unwrap();
        self.record_event(key, None);
    }

    fn delete_range(&mut self, req: &DeleteRangeRequest) -> DeleteRangeResponse {
        let deleted: Vec<KeyValue> = self
            .state
            .values()
            .filter(|r| in_range(&r.kv.key, &req.key, &req.range_end))
            .map(|r| r.kv.clone())
            .collect();
        deleted.iter().for_each(|kv| self.delete(&kv.key));
        DeleteRangeResponse {
            header: response_header(self.revision()),
            deleted: deleted.len() as i64,
            prev_kvs: if req.prev_kv { deleted.iter().map(KeyValue::to_raw).collect() } else { vec![] },
        }
    }

    fn txn(&mut self, req: &TxnRequest) -> TxnResponse {
        let succeeded = self.model.all_compares_are_true(req);
        let ops = if succeeded { &req.success } else { &req.failure };
        let responses = ops
            .iter()
            .map(|op| {
                let response = match op.request.as_ref().unwrap() {
                    Request::RequestPut(req) => Response::ResponsePut(self.put(req)),
                    Request::RequestDeleteRange(req) => Response::ResponseDeleteRange(self.delete_range(req)),
                    Request::RequestTxn(req) => Response::ResponseTxn(self.txn(req)),
                    Request::RequestRange(req) => {
                        let requested_state = self.model.states.get(&req.revision);
                        let state = if req.revision > 0 { requested_state.unwrap() } else { &self.state };
                        Response::ResponseRange(range_response(state, req, self.revision()))
                    }
                };
                ResponseOp { response: Some(response) }
            })
            .collect();
        TxnResponse { header: response_header(0), succeeded, responses }
    }
}

/// Creates random requests. They use few keys, so that many requests affect the same key.
struct RequestGenerator {
    rng: StdRng,
}

impl RequestGenerator {
    fn random_below(&mut self, n: usize) -> usize {
        self.rng.random_range(0..n)
    }

    fn chance(&mut self, percent: usize) -> bool {
        self.random_below(100) < percent
    }

    fn pick_random<T: Clone>(&mut self, from: &[T]) -> T {
        from[self.random_below(from.len())].clone()
    }

    fn random_key(&mut self) -> Bytes {
        Bytes::from_static(self.pick_random(&[b"a" as &[u8], b"b", b"b\0", b"c", b"d", b"\0", b"\xff\xff"]))
    }

    fn random_range_end(&mut self) -> Bytes {
        if self.chance(35) { Bytes::new() } else { self.random_key() }
    }

    fn random_value(&mut self) -> Bytes {
        Bytes::from_static(self.pick_random(&[b"" as &[u8], b"x", b"y", b"a longer value", b"\0"]))
    }

    /// Returns a random revision for a request. Sometimes this is a revision that cannot be read.
    fn revision(&mut self, newest: i64) -> i64 {
        match self.random_below(10) {
            0 => self.pick_random(&[-5, -1, newest + 1, i64::MAX, i64::MIN]),
            1..=4 => 0,
            _ => self.rng.random_range(0..=newest),
        }
    }

    fn put(&mut self) -> PutRequest {
        let (ignore_value, ignore_lease) = (self.chance(15), self.chance(15));
        PutRequest {
            key: self.random_key(),
            value: if ignore_value { Bytes::new() } else { self.random_value() },
            lease: if ignore_lease { 0 } else { self.pick_random(&[0, 0, 0, 1, 2, -7, 99]) },
            prev_kv: self.chance(30),
            ignore_value,
            ignore_lease,
        }
    }

    fn delete(&mut self) -> DeleteRangeRequest {
        DeleteRangeRequest { key: self.random_key(), range_end: self.random_range_end(), prev_kv: self.chance(50) }
    }

    fn range(&mut self, newest: i64) -> RangeRequest {
        let mut req = RangeRequest {
            key: self.random_key(),
            range_end: self.random_range_end(),
            revision: self.revision(newest),
            limit: self.pick_random(&[0, 0, 1, 2, 3, 4, -1, i64::MAX - 1]),
            keys_only: self.chance(20),
            count_only: self.chance(10),
            ..Default::default()
        };
        if self.chance(50) {
            req.key = Bytes::from_static(b"\0");
            req.range_end = req.key.clone();
        }
        if self.chance(50) {
            req.sort_order = self.random_below(3) as i32;
            req.sort_target = self.random_below(5) as i32;
        }
        if self.chance(30) {
            let mut bound = || if self.chance(50) { 0 } else { self.rng.random_range(-1..=newest + 1) };
            req.min_mod_revision = bound();
            req.max_mod_revision = bound();
            req.min_create_revision = bound();
            req.max_create_revision = bound();
        }
        req
    }

    fn compare(&mut self, newest: i64) -> Compare {
        let number = self.rng.random_range(0..=newest + 1);
        let small = self.rng.random_range(0..4);
        let (target, union) = match self.random_below(5) {
            0 => (0, TargetUnion::Version(small)),
            1 => (1, TargetUnion::CreateRevision(number * (small % 2))),
            2 => (2, TargetUnion::ModRevision(number * (small % 2))),
            3 => (3, TargetUnion::Value(self.random_value())),
            _ => (4, TargetUnion::Lease(self.pick_random(&[0, 1, 2, -7]))),
        };
        Compare {
            result: self.pick_random(&[0, 1, 2, 3, 3, 17]), // 17 is an unknown operator
            target,
            key: self.random_key(),
            range_end: self.random_range_end(),
            target_union: Some(union),
        }
    }

    fn txn(&mut self, newest: i64, depth: usize, only_ranges: bool) -> TxnRequest {
        let compare = (0..self.pick_random(&[0, 0, 1, 1, 2])).map(|_| self.compare(newest)).collect();
        let mut branch = || -> Vec<RequestOp> {
            (0..self.random_below(4))
                .map(|_| {
                    let request = match self.random_below(10) {
                        _ if only_ranges => Request::RequestRange(self.range(newest)),
                        0..=3 => Request::RequestPut(self.put()),
                        4 | 5 => Request::RequestDeleteRange(self.delete()),
                        6 if depth > 0 => Request::RequestTxn(self.txn(newest, depth - 1, false)),
                        7 if depth > 0 => Request::RequestTxn(self.txn(newest, depth - 1, true)),
                        _ => {
                            // Most transactions that read an old revision fail, so the test creates only few of them.
                            let mut range = self.range(newest);
                            if self.chance(70) {
                                range.revision = 0;
                            }
                            Request::RequestRange(range)
                        }
                    };
                    RequestOp { request: Some(request) }
                })
                .collect()
        };
        TxnRequest { success: branch(), failure: branch(), compare }
    }
}

/// The state of a random test: the store, the model, and some results that are compared later.
struct ModelTest {
    generator: RequestGenerator,
    test_store: TestStore,
    model: StoreModel,
    /// Number of events in the model that were already compared with the changes of the store.
    compared_events: usize,
    /// An older view of the store, as used by a slow reader.
    old_view: View,
    /// The job that computes the hash of the newest compaction. The test runs it later.
    pending_hash_job: Option<CompactionHashJob>,
}

fn assert_same<T: Debug + PartialEq>(real: &T, model: &T, what: &dyn Debug) {
    assert_eq!(real, model, "\nleft: the store, right: the model, on {what:?}\n");
}

impl ModelTest {
    fn new(seed: u64) -> Self {
        let test_store = TestStore::with_leases(&[1, 2, -7]);
        let old_view = test_store.store.view();
        Self {
            generator: RequestGenerator { rng: StdRng::seed_from_u64(seed) },
            test_store,
            model: StoreModel::new(),
            compared_events: 0,
            old_view,
            pending_hash_job: None,
        }
    }

    fn execute_random_request(&mut self) {
        let newest = self.model.revision();
        let TestStore { store, leases, .. } = &mut self.test_store;
        match self.generator.random_below(100) {
            0..=29 => {
                let req = self.generator.put();
                assert_same(&store.put(&req, leases, true).map_err(error_name), &self.model.put(&req), &req);
            }
            30..=41 => {
                let req = self.generator.delete();
                assert_same(&store.delete_range(&req, leases, true).unwrap(), &self.model.delete_range(&req), &req);
            }
            42..=74 => {
                let req = self.generator.txn(newest, 2, false);
                assert_same(&store.txn(&req, leases, true).map_err(error_name), &self.model.txn(&req), &req);
            }
            75..=80 => {
                let rev = self.generator.revision(newest);
                assert_same(&store.compact(rev).map_err(error_name), &self.model.compact(rev), &("compact", rev));
            }
            81..=84 => {
                let lease = self.generator.pick_random(&[1, 2, -7]);
                leases.lease_ids.remove(&lease);
                let keys = self.model.revoke_lease(lease);
                assert_eq!(store.delete_keys(&keys, leases), keys.len());
            }
            85..=89 => {
                let lease = self.generator.pick_random(&[1, 2, -7]);
                leases.lease_ids.insert(lease);
                self.model.known_leases.push(lease);
            }
            90..=95 => {
                let keys = 1 + self.generator.random_below(3);
                store.delete_obsolete_rows(keys);
            }
            _ => self.reopen(),
        }
        assert_eq!(self.test_store.store.revision(), self.model.revision());
        assert_eq!(self.test_store.store.compact_revision(), self.model.compact_revision);
        let lease_by_key: BTreeMap<Bytes, i64> = self
            .model
            .current_state()
            .iter()
            .filter(|(_, r)| r.kv.lease != 0)
            .map(|(k, r)| (k.clone(), r.kv.lease))
            .collect();
        assert_eq!(self.test_store.leases.lease_by_key, lease_by_key);
        if self.generator.chance(40) {
            self.commit();
            self.compare_reads();
        }
    }

    fn reopen(&mut self) {
        self.commit();
        let hash = hash_kv(&self.test_store.store.view(), &*self.test_store.storage, 0).unwrap();
        if self.generator.chance(50) {
            // Deletes rows without committing the deletion. After the store is reopened, this must have no effect.
            self.test_store.store.delete_obsolete_rows(1);
        }
        self.pending_hash_job = None;
        self.test_store.reopen();
        // After another start with this index, the size would include deleted rows until the clean-up has finished.
        self.test_store.storage.delete_saved_index();
        assert_same(
            &hash_kv(&self.test_store.store.view(), &*self.test_store.storage, 0).unwrap(),
            &hash,
            &"reopening",
        );
    }

    fn commit(&mut self) {
        let changes = self.test_store.commit();
        let events = &self.model.events[self.compared_events..];
        self.compared_events = self.model.events.len();
        self.assert_same_changes(&changes, &events.iter().collect::<Vec<_>>(), true);
        if self.generator.chance(50)
            && let Some(job) = self.pending_hash_job.take()
        {
            let expected = self.model.compaction_hash(job.compaction_revision, job.previous_compaction_revision);
            assert_same(&job.run(|| ()).map_err(error_name), &Ok(expected), &"a compaction");
            // Do not store the hash. Otherwise `hash_kv` would return it for this revision, but the model always
            // computes a new hash, which can be different.
            self.test_store.store.finish_hash_job(None);
        }
        self.pending_hash_job = self.test_store.store.take_hash_job().or(self.pending_hash_job.take());

        let rows = self.test_store.storage.rows(Bucket::Key);
        let bytes: usize = rows.iter().map(|(k, v)| k.len() + v.len() + 16).sum();
        assert_eq!(self.test_store.store.sizes().total, (16 << 10) + bytes as u64);
        if !self.test_store.store.is_cleaning() {
            let sum = self.test_store.store.view().index.summary(KeyRange::ALL);
            assert_eq!(sum.stored_bytes(), bytes as u64, "the index knows the size of all rows");
        }
    }

    /// Compares changes of the store with events of the model. `just_committed` is false if the changes were read from
    /// storage later. Changes at the compact revision then have no previous revision.
    fn assert_same_changes(&self, changes: &[Change], events: &[&Event], just_committed: bool) {
        let real: Vec<_> = changes
            .iter()
            .map(|c| (c.revision, c.key.clone(), c.is_delete, c.kv.clone(), c.prev.map(|prev| prev.revision)))
            .collect();
        let model: Vec<_> = events
            .iter()
            .map(|e| {
                let deleted = KeyValue { key: e.key.clone(), mod_revision: e.rev.main, ..Default::default() };
                let kv: RawKeyValue = e.kv.as_ref().unwrap_or(&deleted).to_raw();
                let may_have_prev = just_committed || e.rev.main > self.model.compact_revision;
                let prev = self.model.previous_revision(e).filter(|_| may_have_prev);
                (e.rev, e.key.clone(), e.kv.is_none(), kv, prev)
            })
            .collect();
        assert_same(&real, &model, &"changes");
    }

    /// Executes all kinds of reads on the current view, and a range on an older view. Compares the results with those
    /// of the model.
    fn compare_reads(&mut self) {
        let view = self.test_store.store.view();
        let storage = self.test_store.storage.clone();
        let newest = view.revision;

        let req = self.generator.range(newest);
        let answer = range(&view, &*storage, &req).map_err(error_name);
        assert_same(&answer, &self.model.range(&req, newest), &req);
        if RangeCursor::supports(&req) {
            assert_same(&self.read_in_chunks(&view, &req), &answer, &("in chunks", &req));
        }

        // With an older view, a read returns the state of this view, or an error that asks for a newer view.
        let old = self.old_view.revision;
        let req = RangeRequest { revision: 0, ..self.generator.range(old) };
        match range(&self.old_view, &*storage, &req) {
            Err(Error::ViewOutdated) => assert!(self.model.compact_revision > self.old_view.compact_revision),
            answer => assert_same(&answer.map_err(error_name), &self.model.range(&req, old), &req),
        }
        if self.generator.chance(20) {
            self.old_view = view.clone();
        }

        let req = self.generator.txn(newest, 0, true);
        assert!(is_read_only(&req));
        assert_same(
            &txn_read_only(&view, &*storage, ReadLimits::NONE, Fetch::Disk, &req)
                .map(|(answer, _)| answer)
                .map_err(error_name),
            &self.model.txn_read_only(&req),
            &req,
        );

        let rev = self.generator.revision(newest).max(0);
        assert_same(&hash_kv(&view, &*storage, rev).map_err(error_name), &self.model.hash(rev), &("hash", rev));

        self.compare_replay(&view);
    }

    fn read_in_chunks(&mut self, view: &View, req: &RangeRequest) -> Outcome<RangeResponse> {
        let storage = &*self.test_store.storage;
        let mut cursor = RangeCursor::new(view, storage, req).map_err(error_name)?;
        let mut kvs = Vec::new();
        let expected_bytes = cursor.encoded_bytes(view);
        loop {
            let (keys, bytes) = (1 + self.generator.random_below(3), self.generator.random_below(120));
            let chunk = cursor.next_chunk(view, storage, keys, bytes).map_err(error_name)?;
            assert_eq!(chunk.header.is_some(), cursor.is_done());
            assert!(!chunk.kvs.is_empty() || (cursor.is_done() && kvs.is_empty()), "a chunk must not be empty");
            kvs.extend(chunk.kvs.clone());
            if cursor.is_done() {
                let records = RangeResponse { kvs: kvs.clone(), ..Default::default() };
                assert_eq!(prost::Message::encoded_len(&records) as u64, expected_bytes);
                return Ok(RangeResponse { kvs, ..chunk });
            }
        }
    }

    fn compare_replay(&mut self, view: &View) {
        let (key, end) = (self.generator.random_key(), self.generator.random_range_end());
        let range = if self.generator.chance(50) { KeyRange::ALL } else { KeyRange::new(&key, &end) };
        let first_revision = self.generator.rng.random_range(1..=view.revision + 1);
        let limit =
            ReplayLimit { changes: 1 + self.generator.random_below(5), bytes: 10 + self.generator.random_below(200) };
        let mut got = Vec::new();
        let mut next = first_revision;
        let by_key = self.generator.chance(50);
        while next <= view.revision {
            let found = if by_key {
                replay::changes_of_keys(view, &*self.test_store.storage, range, next, limit)
            } else {
                replay::scan(view, &*self.test_store.storage, next, limit)
            };
            match found {
                Ok(mut chunk) => {
                    assert!(chunk.next > next, "each call must advance");
                    assert!(chunk.changes.iter().all(|c| (next..chunk.next).contains(&c.revision.main)));
                    next = chunk.next;
                    chunk.changes.retain(|change| range.contains(&change.key));
                    got.extend(chunk.changes);
                }
                Err(err) => {
                    assert_eq!(error_name(err), "compacted");
                    assert!(next < self.model.compact_revision);
                    return;
                }
            }
        }
        assert!(first_revision >= self.model.compact_revision || first_revision > view.revision);
        // Returns whether the put `rev` is at the compact revision and was overwritten by the same write. Such a put
        // can be read until the clean-up deletes its row, so the test does not compare it.
        let is_overwritten = |rev: Revision, key: &Bytes| {
            let compact_revision = self.model.compact_revision;
            rev.main == compact_revision && self.model.states[&compact_revision].get(key).map(|r| r.rev) != Some(rev)
        };
        got.retain(|c| c.is_delete || !is_overwritten(c.revision, &c.key));
        let events: Vec<&Event> = self
            .model
            .events
            .iter()
            .filter(|e| e.rev.main >= first_revision && in_range(&e.key, range.key, range.end))
            .filter(|e| e.kv.is_none() || !is_overwritten(e.rev, &e.key))
            .collect();
        self.assert_same_changes(&got, &events, false);
    }

    /// Deletes all obsolete rows, and compares the remaining rows with the model.
    fn clean_up_and_compare_rows(&mut self) {
        self.commit();
        let view = self.test_store.store.view();
        let before = hash_kv(&view, &*self.test_store.storage, 0).unwrap();
        self.test_store.finish_clean_up();
        let after = hash_kv(&self.test_store.store.view(), &*self.test_store.storage, 0).unwrap();
        assert_same(&after, &before, &"clean-up");
        self.compare_reads();

        let rows = self.test_store.storage.rows(Bucket::Key);
        let model: Vec<(Bytes, Bytes)> = self
            .model
            .rows_after_clean_up()
            .iter()
            .map(|e| (Bytes::from(e.rev.to_row_key(e.kv.is_none())), row_value(e)))
            .collect();
        assert_same(&rows, &model, &"rows");
        self.test_store.reopen();
        assert!(!self.test_store.store.is_cleaning());
        assert_same(&self.test_store.store.sizes(), &expected_sizes(&rows), &"sizes");
    }
}

fn expected_sizes(rows: &[(Bytes, Bytes)]) -> super::view::Sizes {
    let total = (16 << 10) + rows.iter().map(|(k, v)| k.len() + v.len() + 16).sum::<usize>() as u64;
    super::view::Sizes { total, in_use: total }
}

fn run_random_requests(seed: u64, ops: usize) {
    let mut run = ModelTest::new(seed);
    for _ in 0..ops {
        run.execute_random_request();
    }
    run.clean_up_and_compare_rows();
}

#[test]
fn store_agrees_with_a_naive_model() {
    let number = |name: &str| std::env::var(name).ok().and_then(|v| v.parse::<u64>().ok());
    if let Some(seed) = number("MVCC_MODEL_SEED") {
        return run_random_requests(seed, 60);
    }
    for seed in 0..number("MVCC_MODEL_HISTORIES").unwrap_or(300) {
        if let Err(failure) = std::panic::catch_unwind(|| run_random_requests(seed, 60)) {
            eprintln!("run again with MVCC_MODEL_SEED={seed}");
            std::panic::resume_unwind(failure);
        }
    }
}
