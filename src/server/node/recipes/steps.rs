//! Creates the requests for locks and elections, and reads their responses.
//!
//! A caller first sends the transaction of [`compete_request`]. If its key is not the oldest, it repeats
//! [`Candidate::older_key_request`] and the watch of [`watch_deletion_request`] until no older key is left. Then it
//! sends the read of [`Candidate::own_key_request`].

use actd_client::pb::{
    etcdserverpb::{
        Compare, DeleteRangeRequest, PutRequest, RangeRequest, RangeResponse, ResponseHeader, TxnRequest, TxnResponse,
        WatchCreateRequest,
        compare::{CompareResult, CompareTarget, TargetUnion},
        range_request::{SortOrder, SortTarget},
        response_op::Response,
        watch_create_request::FilterType,
    },
    record::KeyValue,
    v3electionpb::LeaderKey,
};
use actd_kit::sim;
use bytes::Bytes;

use super::Error;

/// The key of a caller that competes for a lock or the leadership.
#[derive(Clone, Debug)]
pub(super) struct Candidate {
    pub record: KeyValue,
    /// True if this is the oldest key of the lock or election.
    pub is_first: bool,
    /// The header of the response to [`compete_request`].
    pub header: Option<ResponseHeader>,
}

/// Creates the transaction that creates the key `name/<lease id>`, or puts it again. [`Candidate::from_response`] reads
/// the response.
pub(super) fn compete_request(name: &[u8], lease: i64, value: Bytes) -> TxnRequest {
    let key = key_of(name, lease);
    let create = PutRequest { key: key.clone(), value, lease, ..Default::default() };
    let adopt = PutRequest { key: key.clone(), ignore_value: true, ignore_lease: true, ..Default::default() };
    let own_key = RangeRequest::from(&key);
    let oldest_key = oldest_key_request(name);
    let txn = TxnRequest::when([Compare::is_missing(key)]).then(create).then(own_key.clone()).then(oldest_key.clone());
    sim::plant_bug!(AdoptionWithoutPut, return txn.or_else(own_key).or_else(oldest_key));
    txn.or_else(adopt).or_else(own_key).or_else(oldest_key)
}

/// Returns the first record of each range of a transaction.
pub(super) fn read_records(response: &TxnResponse) -> Result<Vec<KeyValue>, Error> {
    let ranges = response.responses.iter().filter_map(|result| match &result.response {
        Some(Response::ResponseRange(range)) => range.kvs.first(),
        _ => None,
    });
    Ok(ranges.map(|kv| kv.decode_record()).collect::<Result<_, _>>()?)
}

impl Candidate {
    pub(super) fn from_response(response: TxnResponse) -> Result<Self, Error> {
        let [record, oldest_key] =
            <[_; 2]>::try_from(read_records(&response)?).expect("the transaction has put the key");
        let is_first = oldest_key.create_revision == record.create_revision;
        Ok(Candidate { record, is_first, header: response.header })
    }

    /// Creates the read of the newest key that is older than this one. The read may be serializable, because all keys
    /// that are added later are newer than this one.
    pub(super) fn older_key_request(&self, name: &[u8]) -> RangeRequest {
        RangeRequest {
            max_create_revision: self.record.create_revision - 1,
            sort_order: SortOrder::Descend as i32,
            keys_only: true,
            serializable: true,
            ..oldest_key_request(name)
        }
    }

    /// Creates the read that checks whether this key still exists. It is sent when no older key is left, because the
    /// lease may have ended during the wait (LE-10, LE-16).
    pub(super) fn own_key_request(&self) -> RangeRequest {
        RangeRequest {
            key: self.record.key.clone(),
            min_create_revision: self.record.create_revision,
            max_create_revision: self.record.create_revision,
            keys_only: true,
            ..Default::default()
        }
    }
}

/// Creates the transaction that deletes the key of an abandoned call, unless another call may have won with it.
pub(super) fn withdraw_request(name: &[u8], key: &Bytes, create_revision: i64) -> TxnRequest {
    let is_own = Compare::created_at(key, create_revision);
    let delete = DeleteRangeRequest::from(key);
    sim::plant_bug!(CleanupDeletesAdoptedKey, return TxnRequest::when([is_own]).then(delete));
    let is_adopted = Compare {
        key: key.clone(),
        target: CompareTarget::Version.into(),
        result: CompareResult::Greater.into(),
        target_union: Some(TargetUnion::Version(1)),
        ..Default::default()
    };
    let all_keys = oldest_key_request(name);
    // A compare of a range is true if it is true for each key.
    let is_oldest = Compare {
        range_end: all_keys.range_end,
        result: CompareResult::Greater.into(),
        ..Compare::created_at(all_keys.key, create_revision - 1)
    };
    TxnRequest::when([is_own]).then(TxnRequest::when([is_adopted, is_oldest]).or_else(delete))
}

/// Creates the watch that waits until the key in `found` is deleted. `found` is the response to
/// [`Candidate::older_key_request`]. Returns `None` if it contains no key.
pub(super) fn watch_deletion_request(found: RangeResponse) -> Result<Option<WatchCreateRequest>, Error> {
    let Some(older) = found.kvs.first() else { return Ok(None) };
    Ok(Some(WatchCreateRequest {
        key: older.decode_record()?.key,
        start_revision: revision(found.header) + 1,
        filters: vec![FilterType::Noput as i32],
        ..Default::default()
    }))
}

/// Creates the transaction that sets the value of a leader. It has no effect if the leader has lost its key.
pub(super) fn put_as_leader_request(leader: &LeaderKey, value: Bytes) -> TxnRequest {
    let LeaderKey { key, rev, lease, .. } = leader.clone();
    // If the request contains no lease, the key keeps its current lease.
    let put = PutRequest { key: key.clone(), value, lease, ignore_lease: lease == 0, ..Default::default() };
    TxnRequest::when([Compare::created_at(key, rev)]).then(put)
}

/// Returns the key of the caller that owns this lease, for example `name/4d` for lease 77 (LE-1).
pub(super) fn key_of(name: &[u8], lease: i64) -> Bytes {
    let sign = if lease < 0 { "-" } else { "" };
    let lease = format!("/{sign}{:x}", lease.unsigned_abs());
    [name, lease.as_bytes()].concat().into()
}

/// Creates the read of the oldest key with the prefix `name/`.
pub(crate) fn oldest_key_request(name: &[u8]) -> RangeRequest {
    RangeRequest {
        key: [name, b"/"].concat().into(),
        // '0' is the byte after '/', so the range contains all keys with the prefix `name/`.
        range_end: [name, b"0"].concat().into(),
        sort_order: SortOrder::Ascend as i32,
        sort_target: SortTarget::Create as i32,
        limit: 1,
        ..Default::default()
    }
}

pub(super) fn revision(header: Option<ResponseHeader>) -> i64 {
    header.map_or(0, |header| header.revision)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_named_after_their_lease() {
        // Reference: semantics.md LE-1
        for (lease, key) in
            [(77, "L/4d"), (-77, "L/-4d"), (i64::MIN, "L/-8000000000000000"), (i64::MAX, "L/7fffffffffffffff")]
        {
            assert_eq!(key_of(b"L", lease), key);
        }
    }

    #[test]
    fn names_with_a_common_prefix_do_not_compete() {
        let competing = oldest_key_request(b"test");
        let is_in = |key: &'static str| competing.key <= key && key.as_bytes() < &competing.range_end[..];
        assert!(is_in("test/4d") && is_in("test//") && !is_in("test") && !is_in("testa/4d") && !is_in("test0"));
    }
}
