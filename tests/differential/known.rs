//! The known differences between the servers, and the requests that are not sent. Any other difference fails the test.
//!
//! Each entry of [`KNOWN_DIFFERENCES`] removes one difference from a pair of responses. The rest of the responses is
//! still compared. To see the requests that need an entry, remove the entry and run the test.

use actd_client::pb::etcdserverpb::{RangeRequest, RangeResponse, TxnRequest, TxnResponse, request_op, response_op};
use tonic::Code;

use crate::differential::{
    answer::{Answer, Reply},
    generate::Request,
};

/// The reference servers for which an entry applies.
#[derive(Clone, Copy, PartialEq, Debug)]
pub enum When {
    /// The reference is etcd 3.4 or 3.5, and the server under test is newer. The reasons describe 3.4; only some of
    /// them still apply to 3.5.
    ReferenceIsOld,
    /// The reference is newer than etcd 3.5.
    ReferenceIsNewer,
    Always,
}

pub struct KnownDifference {
    pub reason: &'static str,
    pub when: When,
    /// Removes this difference from two responses, so that they become equal if there is no other difference.
    pub remove: fn(&Request, &mut Reply, &mut Reply),
}

/// A kind of request that is never sent, for example because etcd would crash.
pub struct ExcludedRequest {
    pub reason: &'static str,
    /// Changes such a request into an allowed one.
    pub avoid: fn(&mut Request),
}

pub const EXCLUDED: &[ExcludedRequest] = &[ExcludedRequest {
    // Reference: semantics.md KV-58, KV-65
    reason: "a put with ignore_value or ignore_lease after a range deletion of its key in the same transaction makes etcd crash",
    avoid: |request| {
        if let Request::Txn(txn) = request
            && deletes_range_without_end(txn)
        {
            clear_ignore_flags(txn);
        }
    },
}];

/// Reasons why the generator avoids some requests if the reference is old: etcd would crash, or the states of the
/// servers would differ afterwards.
pub const EXCLUDED_WITH_OLD: &[&str] = &[
    // Reference: semantics.md KV-23, W-7, KV-80, M-12, M-11, M-7
    "3.4 does not check sort options, and crashes on an unknown one",
    "3.4 starts a watch with a negative start revision at the current revision",
    "3.4 compaction deletes tombstones at the compacted revision, so a watch from this revision misses the deletion",
    "3.4 accepts puts in nested transactions in spite of a NOSPACE alarm",
    "with both alarms active, 3.4 applies the latest one instead of CORRUPT",
    "3.4 stores an alarm of type NONE, and crashes if its member is 0",
];

/// Results that cannot occur if the reference is old.
pub const IMPOSSIBLE_WITH_OLD: &[&str] = &[
    "ok/RangeStream",
    "error/RangeStream does not support custom sort orders",
    "error/RangeStream does not support revision filters",
    "error/etcdserver: invalid sort option",
    "watch refused/etcdserver: mvcc: required revision has been compacted",
];

pub const KNOWN_DIFFERENCES: &[KnownDifference] = &[
    KnownDifference {
        // Reference: semantics.md KV-29
        reason: "RangeStream is new in etcd 3.7",
        when: When::ReferenceIsOld,
        remove: |request, reference, subject| {
            if matches!(request, Request::RangeStream(_)) && error_code(reference) == Some(Code::Unimplemented) {
                *reference = subject.clone();
            }
        },
    },
    KnownDifference {
        // Reference: semantics.md KV-38
        reason: "for RangeStream with a sort target but no order, etcd 3.7 sends more than ten keys in parts and sorts each part separately",
        when: When::Always,
        remove: |request, reference, subject| {
            if let (Request::RangeStream(range), Ok(Answer::Range(answer))) = (request, &*reference)
                && range.sort_target != 0
                && answer.kvs.len() > 10
            {
                *reference = subject.clone();
            }
        },
    },
    KnownDifference {
        // Reference: semantics.md KV-25
        reason: "with keys_only, etcd 3.7 omits the lease unless it sorts by value; older releases return it, like actd",
        when: When::ReferenceIsNewer,
        remove: |request, _, subject| {
            visit_ranges(request, subject, &mut |range, answer| {
                if range.keys_only && range.sort_target != 4 {
                    for raw in &mut answer.kvs {
                        let mut record = raw.decode_record().expect("the response contains valid records");
                        record.lease = 0;
                        *raw = record.to_raw();
                    }
                }
            });
        },
    },
    KnownDifference {
        // Reference: semantics.md G-5
        reason: "alarm responses of etcd 3.4 have no header",
        when: When::ReferenceIsOld,
        remove: |_, reference, subject| {
            if let (Ok(Answer::Alarm(a)), Ok(Answer::Alarm(b))) = (reference, subject) {
                a.header = b.header;
            }
        },
    },
    KnownDifference {
        // Reference: semantics.md M-27, M-29, M-30
        reason: "etcd 3.4 has no hash_revision, does not store hashes of compactions, and includes tombstones at the compacted revision",
        when: When::ReferenceIsOld,
        remove: |_, reference, subject| {
            if let (Ok(Answer::HashKv(a)), Ok(Answer::HashKv(b))) = (reference, subject) {
                a.hash_revision = b.hash_revision;
                if b.compact_revision > 0 || b.compact_revision != a.compact_revision {
                    (a.hash, a.compact_revision) = (b.hash, b.compact_revision);
                }
            }
        },
    },
    KnownDifference {
        // Reference: semantics.md M-26, M-30
        reason: "etcd 3.4 cannot hash the compacted revision, and does not store hashes of compactions",
        when: When::ReferenceIsOld,
        remove: |request, reference, subject| {
            if matches!(request, Request::HashKv(_))
                && error_code(reference) == Some(Code::OutOfRange)
                && subject.is_ok()
            {
                *reference = subject.clone();
            }
        },
    },
    KnownDifference {
        // Reference: semantics.md KV-58
        reason: "if several operations of a transaction fail, etcd 3.4 reports puts before ranges, and 3.7 reports the first one",
        when: When::ReferenceIsOld,
        remove: |request, reference, subject| {
            if matches!(request, Request::Txn(_)) && has_failed_check(reference) && has_failed_check(subject) {
                *reference = subject.clone();
            }
        },
    },
];

/// Returns whether the transaction failed in the check before its execution.
fn has_failed_check(reply: &Reply) -> bool {
    const TEXTS: [&str; 4] = [
        "etcdserver: requested lease not found",
        "etcdserver: key not found",
        "etcdserver: mvcc: required revision is a future revision",
        "etcdserver: mvcc: required revision has been compacted",
    ];
    reply.as_ref().err().is_some_and(|error| TEXTS.contains(&error.message.as_str()))
}

fn error_code(reply: &Reply) -> Option<Code> {
    reply.as_ref().err().map(|error| error.code)
}

/// Calls `visit` for each range request and its response, also inside transactions.
fn visit_ranges(request: &Request, reply: &mut Reply, visit: &mut impl FnMut(&RangeRequest, &mut RangeResponse)) {
    match (request, reply) {
        (Request::Range(range) | Request::RangeStream(range), Ok(Answer::Range(answer))) => visit(range, answer),
        (Request::Txn(txn), Ok(Answer::Txn(answer))) => visit_ranges_of_txn(txn, answer, visit),
        _ => {}
    }
}

fn visit_ranges_of_txn(
    txn: &TxnRequest,
    answer: &mut TxnResponse,
    visit: &mut impl FnMut(&RangeRequest, &mut RangeResponse),
) {
    let branch = if answer.succeeded { &txn.success } else { &txn.failure };
    for (asked, got) in branch.iter().zip(&mut answer.responses) {
        match (&asked.request, &mut got.response) {
            (Some(request_op::Request::RequestRange(range)), Some(response_op::Response::ResponseRange(answer))) => {
                visit(range, answer);
            }
            (Some(request_op::Request::RequestTxn(inner)), Some(response_op::Response::ResponseTxn(answer))) => {
                visit_ranges_of_txn(inner, answer, visit);
            }
            _ => {}
        }
    }
}

/// Returns whether the transaction deletes a range without an end. The check for duplicate keys ignores such ranges.
fn deletes_range_without_end(txn: &TxnRequest) -> bool {
    txn.success.iter().chain(&txn.failure).any(|operation| match &operation.request {
        Some(request_op::Request::RequestDeleteRange(delete)) => *delete.range_end == *b"\0",
        Some(request_op::Request::RequestTxn(inner)) => deletes_range_without_end(inner),
        _ => false,
    })
}

/// Clears `ignore_value` and `ignore_lease` in all puts. etcd crashes if the key of such a put was deleted earlier in
/// the same transaction.
fn clear_ignore_flags(txn: &mut TxnRequest) {
    for operation in txn.success.iter_mut().chain(&mut txn.failure) {
        match &mut operation.request {
            Some(request_op::Request::RequestPut(put)) => (put.ignore_value, put.ignore_lease) = (false, false),
            Some(request_op::Request::RequestTxn(inner)) => clear_ignore_flags(inner),
            _ => {}
        }
    }
}
