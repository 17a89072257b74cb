//! Prepares responses for a comparison: removes differences that any two servers may have, such as ids and the order of
//! unsorted lists. Differences between etcd and actd are in `known.rs`.

use std::collections::HashMap;

use actd_client::pb::{
    etcdserverpb as rpc,
    etcdserverpb::{RangeRequest, RangeResponse, ResponseHeader, TxnRequest, TxnResponse},
    record::{KeyValue, RawKeyValue},
};
use bytes::Bytes;
use tonic::Code;

use crate::differential::generate::{OWN_MEMBER, Request};

#[derive(Clone, Debug, PartialEq)]
pub struct Failure {
    pub code: Code,
    pub message: String,
}

pub type Reply = Result<Answer, Failure>;

#[derive(Clone, Debug, PartialEq)]
pub enum Answer {
    Range(RangeResponse),
    Put(rpc::PutResponse),
    DeleteRange(rpc::DeleteRangeResponse),
    Txn(TxnResponse),
    Compact(rpc::CompactionResponse),
    LeaseGrant(rpc::LeaseGrantResponse),
    LeaseRevoke(rpc::LeaseRevokeResponse),
    LeaseKeepAlive(rpc::LeaseKeepAliveResponse),
    LeaseTimeToLive(rpc::LeaseTimeToLiveResponse),
    LeaseLeases(rpc::LeaseLeasesResponse),
    HashKv(rpc::HashKvResponse),
    Alarm(rpc::AlarmResponse),
}

impl Answer {
    fn header_mut(&mut self) -> &mut Option<ResponseHeader> {
        match self {
            Self::Range(a) => &mut a.header,
            Self::Put(a) => &mut a.header,
            Self::DeleteRange(a) => &mut a.header,
            Self::Txn(a) => &mut a.header,
            Self::Compact(a) => &mut a.header,
            Self::LeaseGrant(a) => &mut a.header,
            Self::LeaseRevoke(a) => &mut a.header,
            Self::LeaseKeepAlive(a) => &mut a.header,
            Self::LeaseTimeToLive(a) => &mut a.header,
            Self::LeaseLeases(a) => &mut a.header,
            Self::HashKv(a) => &mut a.header,
            Self::Alarm(a) => &mut a.header,
        }
    }

    pub fn revision(&self) -> Option<i64> {
        self.clone().header_mut().as_ref().map(|header| header.revision)
    }
}

/// The ids that a server has chosen.
pub struct Identity {
    pub member: u64,
    pub cluster: u64,
    /// Maps the lease ids of this server to those of the reference.
    pub leases: HashMap<i64, i64>,
}

impl Identity {
    /// Replaces this server's member id and cluster id with 1, and terms above 0 with 1. Wrong values stay, so that the
    /// comparison finds them.
    pub fn normalise_header(&self, header: &mut Option<ResponseHeader>) {
        if let Some(header) = header {
            let replace = |id: &mut u64, own| *id = if *id == own { 1 } else { *id };
            replace(&mut header.member_id, self.member);
            replace(&mut header.cluster_id, self.cluster);
            header.raft_term = header.raft_term.min(1);
        }
    }

    pub fn translate_lease(&self, id: &mut i64) {
        *id = *self.leases.get(id).unwrap_or(id);
    }

    pub fn normalise_record(&self, record: &mut KeyValue) {
        self.translate_lease(&mut record.lease);
    }

    fn normalise_raw_record(&self, raw: &mut RawKeyValue) {
        let mut record = raw.decode_record().expect("the response contains valid records");
        self.normalise_record(&mut record);
        *raw = record.to_raw();
    }

    fn normalise_raw_records<'a>(&self, records: impl IntoIterator<Item = &'a mut RawKeyValue>) {
        records.into_iter().for_each(|record| self.normalise_raw_record(record));
    }

    /// Replaces the ids that this server has chosen, and sorts lists without a defined order.
    pub fn normalise(&self, request: &Request, reply: &mut Reply) {
        // Reference: semantics.md L-20, L-24
        let Ok(answer) = reply else { return };
        self.normalise_header(answer.header_mut());
        match (answer, request) {
            (Answer::Range(a), Request::Range(range) | Request::RangeStream(range)) => self.normalise_range(range, a),
            (Answer::Put(a), _) => self.normalise_raw_records(&mut a.prev_kv),
            (Answer::DeleteRange(a), _) => self.normalise_raw_records(&mut a.prev_kvs),
            (Answer::Txn(a), Request::Txn(txn)) => self.normalise_txn(txn, a),
            (Answer::LeaseGrant(a), _) => self.translate_lease(&mut a.id),
            (Answer::LeaseKeepAlive(a), _) => self.translate_lease(&mut a.id),
            (Answer::LeaseTimeToLive(a), _) => {
                self.translate_lease(&mut a.id);
                a.keys.sort();
            }
            (Answer::LeaseLeases(a), _) => {
                a.leases.iter_mut().for_each(|lease| self.translate_lease(&mut lease.id));
                // The server sorts leases by remaining time, which is often equal. So the order of the leases may
                // differ.
                a.leases.sort_by_key(|lease| lease.id);
            }
            (Answer::Alarm(a), _) => {
                for alarm in &mut a.alarms {
                    alarm.member_id = if alarm.member_id == self.member { OWN_MEMBER } else { alarm.member_id };
                }
                a.alarms.sort_by_key(|alarm| (alarm.alarm, alarm.member_id));
            }
            _ => {}
        }
    }

    fn normalise_txn(&self, txn: &TxnRequest, answer: &mut TxnResponse) {
        use rpc::{request_op::Request as Asked, response_op::Response as Got};
        let branch = if answer.succeeded { &txn.success } else { &txn.failure };
        for (asked, got) in branch.iter().zip(&mut answer.responses) {
            match (&asked.request, &mut got.response) {
                (Some(Asked::RequestRange(range)), Some(Got::ResponseRange(a))) => self.normalise_range(range, a),
                (_, Some(Got::ResponsePut(a))) => self.normalise_raw_records(&mut a.prev_kv),
                (_, Some(Got::ResponseDeleteRange(a))) => self.normalise_raw_records(&mut a.prev_kvs),
                (Some(Asked::RequestTxn(inner)), Some(Got::ResponseTxn(a))) => self.normalise_txn(inner, a),
                _ => {}
            }
        }
    }

    /// Sorts each group of records with equal sort keys by key, because the order within a group is not defined. If the
    /// limit of the request cuts off a part of the last group, the servers may return different records of this group.
    /// So these records are reduced to their sort keys.
    fn normalise_range(&self, request: &RangeRequest, answer: &mut RangeResponse) {
        // Reference: semantics.md KV-21
        self.normalise_raw_records(&mut answer.kvs);
        if request.sort_target == 0 {
            return; // Keys are unique.
        }
        let mut records: Vec<KeyValue> =
            answer.kvs.iter().map(|raw| raw.decode_record().expect("the response contains valid records")).collect();
        let sort_key = |record: &KeyValue| match request.sort_target {
            1 => (record.version, Bytes::new()),
            2 => (record.create_revision, Bytes::new()),
            3 => (record.mod_revision, Bytes::new()),
            _ => (0, record.value.clone()), // With `keys_only`, all values are empty and form one group.
        };
        for group in records.chunk_by_mut(|a, b| sort_key(a) == sort_key(b)) {
            group.sort_by(|a, b| a.key.cmp(&b.key));
        }
        if answer.more
            && let Some(last) = records.last().map(&sort_key)
        {
            for record in records.iter_mut().filter(|record| sort_key(record) == last) {
                let (version, create_revision, mod_revision, value) = match request.sort_target {
                    1 => (record.version, 0, 0, Bytes::new()),
                    2 => (0, record.create_revision, 0, Bytes::new()),
                    3 => (0, 0, record.mod_revision, Bytes::new()),
                    _ => (0, 0, 0, record.value.clone()),
                };
                *record = KeyValue { version, create_revision, mod_revision, value, ..Default::default() };
            }
        }
        answer.kvs = records.iter().map(KeyValue::to_raw).collect();
    }
}

/// Ignores small differences in the remaining time of leases, and hashes that depend on lease ids chosen by the server.
pub fn ignore_allowed_differences(uses_server_lease_ids: bool, reference: &mut Reply, subject: &mut Reply) {
    match (reference, subject) {
        (Ok(Answer::LeaseTimeToLive(a)), Ok(Answer::LeaseTimeToLive(b))) if (a.ttl - b.ttl).abs() <= 2 => b.ttl = a.ttl,
        (Ok(Answer::HashKv(a)), Ok(Answer::HashKv(b))) if uses_server_lease_ids => b.hash = a.hash,
        _ => {}
    }
}
