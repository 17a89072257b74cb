//! Creates the random requests, with few keys and many invalid arguments. They depend only on the seed and on the
//! responses of the reference, so a failure can be repeated with its seed.

use std::collections::VecDeque;

use actd_client::pb::etcdserverpb::{
    AlarmRequest, CompactionRequest, Compare, DeleteRangeRequest, HashKvRequest, LeaseGrantRequest, LeaseRevokeRequest,
    LeaseTimeToLiveRequest, PutRequest, RangeRequest, RequestOp, TxnRequest, WatchCreateRequest, compare::TargetUnion,
    request_op,
};
use bytes::Bytes;
use rand::{RngExt, SeedableRng, rngs::StdRng};

use crate::differential::{
    answer::{Answer, Reply},
    known::EXCLUDED,
};

/// Request size limit of both servers. It is small, so that requests above the limit are cheap.
pub const MAX_REQUEST_BYTES: usize = 64 * 1024;
const SIZE_OVER_REQUEST_LIMIT: usize = MAX_REQUEST_BYTES + 4_000;
const SIZE_OVER_GRPC_LIMIT: usize = MAX_REQUEST_BYTES + 512 * 1024 + 4_000;
const MAX_TXN_OPS: usize = 128;
/// Placeholder for the member id of the server that receives the request.
pub const OWN_MEMBER: u64 = u64::MAX;
/// Time to live in seconds. It is so long that no lease expires during a session.
const LONG_TTL: i64 = 3_600;
/// Number of keys that [`Generator::queue_large_revision`] deletes in one revision.
const LARGE_REVISION_KEYS: u8 = 12;
const NESTING_MAX: usize = 2;

#[derive(Clone, Debug)]
pub enum Request {
    Range(RangeRequest),
    RangeStream(RangeRequest),
    Put(PutRequest),
    DeleteRange(DeleteRangeRequest),
    Txn(TxnRequest),
    Compact(CompactionRequest),
    LeaseGrant(LeaseGrantRequest),
    LeaseRevoke(LeaseRevokeRequest),
    LeaseKeepAlive(i64),
    LeaseTimeToLive(LeaseTimeToLiveRequest),
    LeaseLeases,
    HashKv(HashKvRequest),
    Alarm(AlarmRequest),
}

/// One step of a session. Watch steps contain the number of the stream.
#[derive(Clone, Debug)]
pub enum Step {
    Call(Request),
    WatchCreate(usize, WatchCreateRequest),
    /// Cancels the watch with this id. Such a watch might not exist.
    WatchCancel(usize, i64),
    /// A request without content, which servers ignore.
    EmptyWatchRequest(usize),
    /// Waits until both servers have sent all events, and compares the events. Optionally also requests progress.
    Sync {
        progress: bool,
    },
    /// Compares events like `Sync`, then cancels the watches that etcd may still treat as catching up, although they
    /// have received all events. This step precedes a compaction. Without it, timing would decide whether the
    /// compaction cancels these watches.
    CancelUnsynced,
    /// Closes the stream, and opens a new one with the same number.
    WatchReopen(usize),
}

pub struct Generator {
    rng: StdRng,
    /// Steps that must come next, in this order.
    queue: VecDeque<Step>,
    pub stream_count: usize,
    /// If true, some requests let the server choose the id of a new lease.
    pub uses_server_lease_ids: bool,
    pub revision: i64,
    pub compact_revision: i64,
    leases: Vec<i64>,
    revoked_leases: Vec<i64>,
    active_alarms: Vec<AlarmRequest>,
    requests_until_disarm: u32,
    /// True if the reference is etcd 3.4 or 3.5. Then the requests of `known::EXCLUDED_WITH_OLD` are not sent.
    reference_is_old: bool,
}

impl Generator {
    pub fn new(seed: u64, stream_count: usize, uses_server_lease_ids: bool, reference_is_old: bool) -> Self {
        Self {
            rng: StdRng::seed_from_u64(seed),
            queue: VecDeque::new(),
            stream_count,
            uses_server_lease_ids,
            revision: 1,
            compact_revision: 0,
            leases: Vec::new(),
            revoked_leases: vec![77], // an id that was never granted
            active_alarms: Vec::new(),
            requests_until_disarm: 0,
            reference_is_old,
        }
    }

    /// Returns the next step. If `known::EXCLUDED` excludes its request, changes the request into an allowed one.
    pub fn next_step(&mut self) -> Step {
        let mut step = self.random_step();
        if let Step::Call(request) = &mut step {
            EXCLUDED.iter().for_each(|excluded| (excluded.avoid)(request));
        }
        step
    }

    fn random_step(&mut self) -> Step {
        if let Some(step) = self.queue.pop_front() {
            return step;
        }
        if !self.active_alarms.is_empty() {
            if self.requests_until_disarm == 0 {
                let mut alarm = self.active_alarms.pop().expect("the list is not empty");
                alarm.action = 2; // DEACTIVATE
                return Step::Call(Request::Alarm(alarm));
            }
            self.requests_until_disarm -= 1;
        }
        match self.rng.random_range(0..1000) {
            0..255 => Step::Call(Request::Put(self.random_put())),
            255..456 => Step::Call(Request::Range(self.random_range_request(true))),
            456..496 => Step::Call(Request::RangeStream(self.random_range_stream_request())),
            496..586 => Step::Call(Request::DeleteRange(self.random_delete())),
            586..796 => {
                // With etcd 3.4, no nested transactions are sent while an alarm is active, because etcd 3.4 would
                // accept the puts in them in spite of the alarm.
                let is_flat = self.reference_is_old && !self.active_alarms.is_empty();
                Step::Call(Request::Txn(self.random_txn(if is_flat { NESTING_MAX } else { 0 })))
            }
            796..811 => self.random_compaction(),
            811..846 => Step::Call(Request::LeaseGrant(self.random_grant())),
            846..866 => Step::Call(Request::LeaseRevoke(LeaseRevokeRequest { id: self.random_lease() })),
            866..881 => Step::Call(Request::LeaseKeepAlive(self.random_lease())),
            881..896 => {
                let request = LeaseTimeToLiveRequest { id: self.random_lease(), keys: self.rng.random_bool(0.6) };
                Step::Call(Request::LeaseTimeToLive(request))
            }
            896..904 => Step::Call(Request::LeaseLeases),
            904..918 => Step::Call(Request::HashKv(HashKvRequest { revision: self.random_read_revision() })),
            918..928 => Step::Call(Request::Alarm(self.random_alarm())),
            928..964 => {
                let stream = self.random_stream();
                Step::WatchCreate(stream, self.random_watch())
            }
            964..982 => {
                let stream = self.random_stream();
                Step::WatchCancel(stream, self.random_watch_id())
            }
            982..985 => Step::EmptyWatchRequest(self.random_stream()),
            985..989 => Step::Sync { progress: self.rng.random_bool(0.7) },
            989..991 => Step::WatchReopen(self.random_stream()),
            991..993 => {
                self.queue_large_revision();
                self.random_step()
            }
            993..997 => Step::Call(Request::Put(self.oversized_put())),
            _ => Step::Call(Request::Txn(self.txn_near_operation_limit())),
        }
    }

    /// Remembers leases, alarms and revisions for later requests.
    pub fn on_reply(&mut self, request: &Request, reply: &Reply) {
        match (request, reply) {
            (Request::Compact(compact), Ok(Answer::Compact(_))) => self.compact_revision = compact.revision,
            (Request::LeaseGrant(grant), Ok(Answer::LeaseGrant(granted))) => {
                self.revoked_leases.retain(|id| *id != granted.id);
                if grant.ttl < 600 {
                    // The lease would expire during the session, possibly at different times on the two servers. So it
                    // is revoked immediately.
                    let revoke = LeaseRevokeRequest { id: granted.id };
                    self.queue.push_front(Step::Call(Request::LeaseRevoke(revoke)));
                }
                self.leases.push(granted.id);
            }
            (Request::LeaseRevoke(revoke), Ok(_)) => {
                self.leases.retain(|id| *id != revoke.id);
                self.revoked_leases.push(revoke.id);
                if self.revoked_leases.len() > 4 {
                    self.revoked_leases.remove(0);
                }
            }
            (Request::LeaseRevoke(revoke), Err(error))
                if error.message.contains("corrupt")
                    && !self.queue.iter().any(|step| matches!(step, Step::Call(Request::LeaseRevoke(_)))) =>
            {
                // An active alarm has prevented the revocation. So all alarms are cleared, and then the revocation is
                // repeated.
                self.requests_until_disarm = 0;
                while let Some(mut alarm) = self.active_alarms.pop() {
                    alarm.action = 2; // DEACTIVATE
                    self.queue.push_back(Step::Call(Request::Alarm(alarm)));
                }
                self.queue.push_back(Step::Call(Request::LeaseRevoke(*revoke)));
            }
            (Request::Alarm(alarm), Ok(_)) if alarm.action == 1 && alarm.alarm != 0 => {
                if !self.active_alarms.iter().any(|a| a.member_id == alarm.member_id && a.alarm == alarm.alarm) {
                    self.active_alarms.push(*alarm);
                }
                self.requests_until_disarm = 12;
            }
            _ => {}
        }
        if let Some(revision) = reply.as_ref().ok().and_then(Answer::revision) {
            self.revision = self.revision.max(revision);
        }
    }

    fn random_stream(&mut self) -> usize {
        self.rng.random_range(0..self.stream_count)
    }

    fn one_of<T: Clone>(&mut self, items: &[T]) -> T {
        items[self.rng.random_range(0..items.len())].clone()
    }

    fn random_key(&mut self) -> Bytes {
        const KEYS: &[&[u8]] =
            &[b"a", b"a\0", b"aa", b"ab", b"b", b"b/1", b"b/2", b"c", b"\0", b"\xff", b"\xff\xff", b"k1", b"k2", b"z"];
        if self.rng.random_range(0..100) < 2 {
            return Bytes::new();
        }
        Bytes::from_static(self.one_of(KEYS))
    }

    fn random_range_end(&mut self, key: &Bytes) -> Bytes {
        match self.rng.random_range(0..10) {
            0..4 => Bytes::new(),
            4 => Bytes::from_static(b"\0"),
            5..8 => self.random_key(),
            _ => prefix_end(key),
        }
    }

    fn random_value(&mut self) -> Bytes {
        match self.rng.random_range(0..20) {
            0..2 => Bytes::new(),
            2..16 => Bytes::from(vec![b'a' + self.rng.random_range(0..4u8); self.rng.random_range(1..4)]),
            16..19 => Bytes::from(vec![b'x'; self.rng.random_range(100..400)]),
            _ => Bytes::from(vec![b'X'; 4_000]),
        }
    }

    fn random_lease(&mut self) -> i64 {
        match self.rng.random_range(0..10) {
            0..7 if !self.leases.is_empty() => {
                let leases = self.leases.clone();
                self.one_of(&leases)
            }
            7 => 0,
            8 => self.one_of(&[-1, i64::MIN, i64::MAX, 999_999]),
            _ if self.revoked_leases.is_empty() => 77,
            _ => {
                let revoked_leases = self.revoked_leases.clone();
                self.one_of(&revoked_leases)
            }
        }
    }

    /// Returns a revision for a read. It is usually valid, but sometimes compacted, in the future, or invalid.
    fn random_read_revision(&mut self) -> i64 {
        match self.rng.random_range(0..20) {
            0..9 => 0,
            9 => self.revision,
            10..14 => self.revision - self.rng.random_range(0..20),
            14 => self.compact_revision,
            15 => self.compact_revision - 1,
            16 => self.compact_revision + 1,
            17 => self.revision + self.rng.random_range(1..10),
            18 => self.one_of(&[-1, -2, -5, 1, i64::MIN, i64::MAX]),
            _ => self.rng.random_range(0..self.revision + 1),
        }
    }

    fn random_range_request(&mut self, with_revision_filters: bool) -> RangeRequest {
        let key = self.random_key();
        let mut range = RangeRequest { range_end: self.random_range_end(&key), key, ..Default::default() };
        range.revision = self.random_read_revision();
        if self.rng.random_bool(0.4) {
            range.limit = self.one_of(&[1, 2, 3, 5, 1000, -1, i64::MIN, i64::MAX]);
        }
        if self.rng.random_bool(0.35) {
            range.sort_order = self.one_of(&[0, 1, 1, 2, 2]);
            range.sort_target = self.rng.random_range(0..5);
        }
        if self.reference_is_old {
            // etcd 3.4 does not check sort options, so no invalid ones are sent.
        } else if self.rng.random_bool(0.02) {
            range.sort_order = self.one_of(&[3, -1, i32::MAX]);
        } else if self.rng.random_bool(0.02) {
            range.sort_target = self.one_of(&[5, -1, i32::MIN]);
        }
        range.serializable = self.rng.random_bool(0.4);
        range.keys_only = self.rng.random_bool(0.15);
        range.count_only = self.rng.random_bool(0.1);
        if with_revision_filters && self.rng.random_bool(0.25) {
            self.add_revision_filter(&mut range);
        }
        range
    }

    fn add_revision_filter(&mut self, range: &mut RangeRequest) {
        let recent_revision = self.revision - self.rng.random_range(0..30);
        match self.rng.random_range(0..5) {
            0 => range.min_mod_revision = recent_revision,
            1 => range.max_mod_revision = recent_revision,
            2 => range.min_create_revision = recent_revision,
            3 => range.max_create_revision = recent_revision,
            _ => {
                range.min_mod_revision = recent_revision;
                range.max_create_revision = recent_revision + 3;
                range.max_mod_revision = self.one_of(&[-1, self.revision, i64::MAX]);
                range.min_create_revision = self.one_of(&[-1, 1, i64::MIN]);
            }
        }
    }

    /// Creates a request for RangeStream. Some requests have a sort order or revision filters that RangeStream refuses,
    /// and some have both.
    fn random_range_stream_request(&mut self) -> RangeRequest {
        // Reference: semantics.md KV-30
        let mut range = self.random_range_request(false);
        let kind = self.rng.random_range(0..20);
        if kind < 3 {
            (range.sort_order, range.sort_target) = self.one_of(&[(1, 1), (1, 4), (2, 0), (2, 2), (2, 3)]);
        } else if range.sort_order > 0 {
            (range.sort_order, range.sort_target) = (1, 0);
        }
        if (2..5).contains(&kind) {
            self.add_revision_filter(&mut range);
        }
        range
    }

    fn random_put(&mut self) -> PutRequest {
        let mut put = PutRequest { key: self.random_key(), value: self.random_value(), ..Default::default() };
        if self.rng.random_bool(0.25) {
            put.lease = self.random_lease();
        }
        put.prev_kv = self.rng.random_bool(0.3);
        if self.rng.random_bool(0.1) {
            put.ignore_value = true;
            if self.rng.random_bool(0.8) {
                put.value = Bytes::new();
            }
        }
        if self.rng.random_bool(0.1) {
            put.ignore_lease = true;
            if self.rng.random_bool(0.8) {
                put.lease = 0;
            }
        }
        put
    }

    fn random_delete(&mut self) -> DeleteRangeRequest {
        let key = self.random_key();
        let range_end = match self.rng.random_range(0..10) {
            0..6 => Bytes::new(),
            _ => self.random_range_end(&key),
        };
        DeleteRangeRequest { key, range_end, prev_kv: self.rng.random_bool(0.4) }
    }

    fn random_compare(&mut self) -> Compare {
        let key = self.random_key();
        let range_end = if self.rng.random_bool(0.25) { self.random_range_end(&key) } else { Bytes::new() };
        let target = self.rng.random_range(0..5);
        let mut result = self.rng.random_range(0..4);
        if self.rng.random_bool(0.02) {
            result = self.one_of(&[4, -1]);
        }
        let recent_revision = self.revision - self.rng.random_range(0..6);
        let value_target = if self.rng.random_bool(0.05) { self.rng.random_range(0..5) } else { target };
        let target_union = match value_target {
            0 => TargetUnion::Version(self.one_of(&[0, 0, 1, 2, -1])),
            1 => TargetUnion::CreateRevision(self.one_of(&[0, recent_revision, i64::MAX])),
            2 => TargetUnion::ModRevision(self.one_of(&[0, recent_revision, i64::MIN])),
            3 => TargetUnion::Value(self.random_value()),
            _ => {
                let lease = self.random_lease();
                if lease > i64::from(u32::MAX) {
                    result &= 3;
                    // Lease ids that a server has chosen may have a different order on the other server, so only
                    // equality is compared.
                    result = if result % 2 == 0 { 0 } else { 3 };
                }
                TargetUnion::Lease(lease)
            }
        };
        let target_union = if self.rng.random_bool(0.05) { None } else { Some(target_union) };
        Compare { result, target, key, range_end, target_union }
    }

    fn random_txn(&mut self, depth: usize) -> TxnRequest {
        let compare_count = self.one_of(&[0, 0, 1, 1, 2]);
        let success_count = self.one_of(&[0, 1, 1, 2, 3]);
        let failure_count = self.one_of(&[0, 1, 1, 2]);
        TxnRequest {
            compare: (0..compare_count).map(|_| self.random_compare()).collect(),
            success: (0..success_count).map(|_| self.random_operation(depth)).collect(),
            failure: (0..failure_count).map(|_| self.random_operation(depth)).collect(),
        }
    }

    fn random_operation(&mut self, depth: usize) -> RequestOp {
        use request_op::Request as Op;
        let request = match self.rng.random_range(0..100) {
            0..35 => Some(Op::RequestPut(self.random_put())),
            35..62 => {
                let mut range = self.random_range_request(true);
                if self.rng.random_bool(0.6) {
                    range.revision = 0; // Otherwise, most transactions would fail because of the revision.
                }
                Some(Op::RequestRange(range))
            }
            62..82 => Some(Op::RequestDeleteRange(self.random_delete())),
            82..98 if depth < NESTING_MAX => Some(Op::RequestTxn(self.random_txn(depth + 1))),
            82..98 => Some(Op::RequestRange(self.random_range_request(true))),
            _ => None,
        };
        RequestOp { request }
    }

    /// Creates a transaction whose number of operations or compares is near the limit. In some of these transactions,
    /// most operations are nested.
    fn txn_near_operation_limit(&mut self) -> TxnRequest {
        // Reference: semantics.md KV-61
        let put = |i: usize| RequestOp {
            request: Some(request_op::Request::RequestPut(PutRequest {
                key: Bytes::from(format!("many/{i}")),
                ..Default::default()
            })),
        };
        let count = MAX_TXN_OPS + self.rng.random_range(0..3);
        match self.rng.random_range(0..4) {
            0 => TxnRequest { success: (0..count).map(put).collect(), ..Default::default() },
            1 => TxnRequest { failure: (0..count).map(put).collect(), ..Default::default() },
            2 => {
                let compare = Compare { key: Bytes::from_static(b"a"), ..Default::default() };
                TxnRequest { compare: vec![compare; count], ..Default::default() }
            }
            _ => {
                let inner = TxnRequest { success: (0..count - 3).map(put).collect(), ..Default::default() };
                let nested = RequestOp { request: Some(request_op::Request::RequestTxn(inner)) };
                TxnRequest { success: vec![nested, put(1000), put(1001)], ..Default::default() }
            }
        }
    }

    fn oversized_put(&mut self) -> PutRequest {
        let size = self.one_of(&[SIZE_OVER_REQUEST_LIMIT, SIZE_OVER_REQUEST_LIMIT, SIZE_OVER_GRPC_LIMIT]);
        PutRequest { key: Bytes::from_static(b"big"), value: Bytes::from(vec![0; size]), ..Default::default() }
    }

    /// Queues steps that create one revision whose events are so large that a watch response is fragmented. The events
    /// are large because they contain the previous values.
    fn queue_large_revision(&mut self) {
        // Reference: semantics.md W-31
        let stream = self.random_stream();
        let (key, range_end) = (Bytes::from_static(b"fat/"), Bytes::from_static(b"fat0"));
        let watch = WatchCreateRequest {
            key: key.clone(),
            range_end: range_end.clone(),
            prev_kv: true,
            fragment: self.rng.random_bool(0.8),
            ..Default::default()
        };
        self.queue.push_back(Step::WatchCreate(stream, watch));
        for i in 0..LARGE_REVISION_KEYS {
            let put = PutRequest {
                key: Bytes::from(format!("fat/{i:02}")),
                value: Bytes::from(vec![i; MAX_REQUEST_BYTES - 1_000]),
                ..Default::default()
            };
            self.queue.push_back(Step::Call(Request::Put(put)));
        }
        let delete = DeleteRangeRequest { key, range_end, prev_kv: false };
        self.queue.push_back(Step::Call(Request::DeleteRange(delete)));
        self.queue.push_back(Step::WatchReopen(stream));
    }

    /// Returns the first step of a compaction, and queues the other ones. If the compaction can succeed, the first step
    /// waits for all events, so that timing does not decide which events the watches receive.
    fn random_compaction(&mut self) -> Step {
        // Reference: semantics.md KV-78, M-30
        let revision = match self.rng.random_range(0..10) {
            0..2 => (self.revision - 40).max(self.compact_revision + 1),
            2 => self.revision,
            3..5 => self.compact_revision,
            5 => self.compact_revision - 1,
            6..9 => self.revision + self.rng.random_range(1..5),
            _ => self.one_of(&[0, -1, i64::MIN, i64::MAX]),
        };
        // Sometimes a compaction without `physical` comes first. The server may respond to this request before it has
        // removed the old revisions. It responds to the second request, which has `physical`, only after the removal.
        if self.rng.random_bool(0.5) {
            let compact = CompactionRequest { revision, physical: false };
            self.queue.push_back(Step::Call(Request::Compact(compact)));
        }
        let compact = CompactionRequest { revision, physical: true };
        self.queue.push_back(Step::Call(Request::Compact(compact)));
        if revision > self.compact_revision && revision <= self.revision || revision <= 0 {
            Step::CancelUnsynced
        } else {
            self.random_step()
        }
    }

    fn random_grant(&mut self) -> LeaseGrantRequest {
        let id = match self.rng.random_range(0..10) {
            0..4 if self.uses_server_lease_ids => 0,
            0..8 => self.rng.random_range(1..9),
            8 => self.one_of(&[-3, i64::MIN, i64::MAX]),
            _ => self.random_lease(),
        };
        let id = if id == 0 && !self.uses_server_lease_ids { 5 } else { id };
        let ttl = match self.rng.random_range(0..20) {
            0 => self.one_of(&[0, -1, 1, i64::MIN]),
            1..4 => self.one_of(&[9_000_000_001, i64::MAX]),
            4 => 9_000_000_000, // the longest time to live that servers accept
            _ => LONG_TTL + self.rng.random_range(0..100),
        };
        LeaseGrantRequest { ttl, id }
    }

    fn random_alarm(&mut self) -> AlarmRequest {
        let action = self.one_of(&[0, 0, 0, 1, 1, 1, 2, 2]);
        // etcd 3.4 would store an alarm of type NONE, so the request activates NOSPACE instead.
        let none_or_nospace = i32::from(self.reference_is_old && action == 1);
        AlarmRequest {
            action,
            member_id: self.one_of(&[0, OWN_MEMBER, OWN_MEMBER, 77]),
            alarm: match self.active_alarms.first() {
                // With etcd 3.4, only alarms of one type are active at a time, because etcd 3.4 would apply the latest
                // alarm instead of the strongest one.
                Some(active) if self.reference_is_old && action == 1 => active.alarm,
                _ => self.one_of(&[none_or_nospace, none_or_nospace, 1, 1, 2, 2]),
            },
        }
    }

    fn random_watch_id(&mut self) -> i64 {
        self.one_of(&[0, 0, 1, 2, 3, 4, 5, 100, -5, i64::MAX])
    }

    fn random_watch(&mut self) -> WatchCreateRequest {
        let key = self.random_key();
        let range_end = self.random_range_end(&key);
        let start_revision = match self.rng.random_range(0..20) {
            0..9 => 0,
            9..12 => self.revision + 1,
            12..15 => self.rng.random_range(self.compact_revision.max(1)..self.revision + 1),
            15 => self.compact_revision.max(1),
            16 => self.compact_revision - 1,
            17 => self.revision + self.rng.random_range(2..20),
            18 => self.one_of(&[-1, i64::MIN]),
            _ => 1,
        };
        // For etcd 3.4, avoids the start revisions that `known::EXCLUDED_WITH_OLD` mentions.
        let start_revision = match start_revision {
            start if !self.reference_is_old => start,
            start if start == self.compact_revision && start > 0 => start + 1,
            start => start.max(0),
        };
        let filters = match self.rng.random_range(0..10) {
            0 => vec![0],
            1 => vec![1],
            2 => vec![0, 1],
            3 => vec![7, -1],
            _ => vec![],
        };
        WatchCreateRequest {
            key,
            range_end,
            start_revision,
            progress_notify: self.rng.random_bool(0.2),
            filters,
            prev_kv: self.rng.random_bool(0.4),
            watch_id: if self.rng.random_bool(0.3) { self.random_watch_id() } else { 0 },
            fragment: self.rng.random_bool(0.3),
        }
    }
}

/// Returns the end of the range that contains all keys with this prefix.
fn prefix_end(prefix: &Bytes) -> Bytes {
    // Reference: semantics.md KV-12
    let mut end = prefix.to_vec();
    while let Some(last) = end.pop() {
        if last < 0xff {
            end.push(last + 1);
            return end.into();
        }
    }
    Bytes::from_static(b"\0")
}
