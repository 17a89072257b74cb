//! Tests the KV service: revisions, ranges, puts, deletes and compaction. Transactions are in `txn.rs`. Codes such as
//! KV-14 name rules of etcd's behaviour in `tests/data/reference/semantics.md`.

use actd_client::pb::{
    etcdserverpb::{
        LeaseRevokeRequest, LeaseTimeToLiveRequest, PutRequest, RangeRequest, WatchCreateRequest,
        range_request::{SortOrder, SortTarget},
    },
    record::KeyValue,
};
use common::{
    Client, Server,
    calls::{
        Op, TIMEOUT, WatchStream, block_on, delete, delete_range, etcd_error, get, get_all, get_range, keys, put,
        records, refusal, text, unconditional_txn,
    },
};
use tonic::{Code, Status};

fn start() -> Server {
    Server::start(&common::server_under_test(), &[])
}

/// Starts a server and runs the test with a client.
fn with_client<F: Future<Output = ()>>(test: impl FnOnce(Client) -> F) {
    let server = start();
    block_on(async { test(Client::connect(&server).await).await });
}

fn compacted_error() -> (Code, String) {
    etcd_error(Code::OutOfRange, "mvcc: required revision has been compacted")
}

fn future_revision_error() -> (Code, String) {
    etcd_error(Code::OutOfRange, "mvcc: required revision is a future revision")
}

fn at_revision(revision: i64, request: RangeRequest) -> RangeRequest {
    RangeRequest { revision, ..request }
}

#[test]
fn only_effective_writes_increase_the_revision() {
    // Reference: semantics.md KV-1, KV-2, KV-4, KV-5, KV-6, KV-7
    with_client(|mut c| async move {
        assert_eq!(c.revision().await, 1);
        assert_eq!(c.set("a", "1").await, 2);
        let first = c.record("a").await.expect("a record");
        assert_eq!((first.create_revision, first.mod_revision, first.version), (2, 2, 1));
        // Writing the same value again counts as a write.
        assert_eq!(c.set("a", "1").await, 3);
        let second = c.record("a").await.expect("a record");
        assert_eq!((second.create_revision, second.mod_revision, second.version), (2, 3, 2));
        // Requests without effect return the current revision and do not increase it.
        let none = c.delete(delete("absent")).await.expect("the delete succeeds");
        assert_eq!((none.deleted, none.header.expect("the response has a header").revision), (0, 3));
        let lease = c.grant(60).await;
        let empty = c.txn(unconditional_txn([delete("absent").op()])).await.expect("the transaction succeeds");
        assert_eq!(empty.header.expect("the response has a header").revision, 3);
        assert_eq!(c.compact(2, false).await.expect("the compaction succeeds"), 3);
        c.lease.lease_revoke(LeaseRevokeRequest { id: lease }).await.expect("a lease without keys");
        assert_eq!(c.revision().await, 3);
        // Refused requests do not increase the revision.
        let refused = PutRequest { lease: 4711, ..put("a", "2") };
        assert_eq!(refusal(c.put(refused).await), etcd_error(Code::NotFound, "requested lease not found"));
        assert_eq!(c.revision().await, 3);
        // A transaction increases the revision by one, however many changes it contains.
        let three = c
            .txn(unconditional_txn([put("x", "").op(), put("y", "").op(), delete("a").op()]))
            .await
            .expect("the transaction succeeds");
        assert_eq!(three.header.expect("the response has a header").revision, 4);
        // If a deleted key is created again, its version starts at 1.
        assert_eq!(c.set("a", "3").await, 5);
        let again = c.record("a").await.expect("a record");
        assert_eq!((again.create_revision, again.mod_revision, again.version), (5, 5, 1));
    });
}

#[test]
fn response_headers_contain_the_ids_and_the_term() {
    // Reference: semantics.md G-5
    with_client(|mut c| async move {
        // The header of every response must contain the same IDs and term as this status response.
        let status = c
            .maintenance
            .status(actd_client::pb::etcdserverpb::StatusRequest {})
            .await
            .expect("the status request succeeds")
            .into_inner();
        let known = status.header.expect("the response has a header");
        assert!(known.cluster_id != 0 && known.member_id == status.leader && known.raft_term == status.raft_term);
        let written = c.put(put("a", "1")).await.expect("the put succeeds").header.expect("the response has a header");
        let read = c.range(get("a")).await.expect("the read succeeds").header.expect("the response has a header");
        let deleted =
            c.delete(delete("b")).await.expect("the delete succeeds").header.expect("the response has a header");
        let txn = c
            .txn(unconditional_txn([get("a").op()]))
            .await
            .expect("the transaction succeeds")
            .header
            .expect("the response has a header");
        for header in [written, read, deleted, txn] {
            assert_eq!(
                (header.cluster_id, header.member_id, header.raft_term),
                (known.cluster_id, known.member_id, known.raft_term)
            );
            assert_eq!(header.revision, 2);
        }
    });
}

#[test]
fn events_of_one_revision_are_in_order_of_execution() {
    // Reference: semantics.md KV-3, KV-47
    with_client(|mut c| async move {
        for key in ["c", "a", "b"] {
            c.set(key, "1").await;
        }
        let create = WatchCreateRequest { key: "\0".into(), range_end: "\0".into(), ..Default::default() };
        let mut watching = WatchStream::with_watcher(&c, create).await;
        // Events are in the order of the operations, including nested ones. Keys deleted by one operation are in
        // ascending order. All changes have the same revision.
        let nested = unconditional_txn([put("n2", "").op(), put("n1", "").op()]);
        let request =
            unconditional_txn([put("z", "").op(), nested.op(), delete_range("a", "d").op(), put("k", "").op()]);
        c.txn(request).await.expect("the transaction succeeds");
        let events = watching.events(7).await;
        let order: Vec<_> = events.iter().map(|e| text(&e.kv.as_ref().expect("a record").key)).collect();
        assert_eq!(order, ["z", "n2", "n1", "a", "b", "c", "k"]);
        for event in &events {
            assert_eq!(event.kv.as_ref().expect("a record").mod_revision, 5);
        }
    });
}

#[test]
fn keys_and_values_may_contain_any_bytes() {
    // Reference: semantics.md KV-8
    with_client(|mut c| async move {
        // Keys are compared as unsigned bytes, including zero bytes.
        let sorted_keys: [&[u8]; 6] = [b"\0", b"\0\0", b"a", b"a\0", b"\x7f", b"\xff\xfe"];
        for key in sorted_keys.iter().rev() {
            c.set(*key, vec![0u8, 255, 10]).await;
        }
        let found = records(&c.range(get_all()).await.expect("the read succeeds").kvs);
        let found_keys: Vec<_> = found.iter().map(|kv| kv.key.to_vec()).collect();
        assert_eq!(found_keys, sorted_keys);
        assert!(found.iter().all(|kv| kv.value == [0u8, 255, 10][..]));
        // A key exists even if its value is empty.
        c.set("empty", "").await;
        assert_eq!(c.range(get("empty")).await.expect("the read succeeds").count, 1);
    });
}

#[test]
fn an_empty_store_keeps_its_revisions_after_a_restart() {
    // Reference: semantics.md KV-9, KV-82
    let mut server = start();
    block_on(async {
        let mut c = Client::connect(&server).await;
        for _ in 0..5 {
            c.set("a", "1").await;
        }
        c.delete(delete("a")).await.expect("the delete succeeds");
        c.compact(7, true).await.expect("the compaction succeeds");
    });
    server.restart();
    block_on(async {
        let mut c = Client::connect(&server).await;
        assert_eq!(c.revision().await, 7);
        assert_eq!(refusal(c.range(at_revision(6, get("a"))).await), compacted_error());
        assert_eq!(c.set("a", "1").await, 8);
    });
}

#[test]
fn each_kind_of_range_returns_the_correct_keys() {
    // Reference: semantics.md KV-11, KV-12, KV-19
    with_client(|mut c| async move {
        for key in ["a", "b", "b1", "b2", "c", "\u{ff}"] {
            c.set(key, "v").await;
        }
        let cases: [(RangeRequest, &[&str]); 8] = [
            (get("b"), &["b"]),
            (get_range("b", "c"), &["b", "b1", "b2"]),
            (get_range("b1", "b2"), &["b1"]),
            (get_range("b2", "\0"), &["b2", "c", "\u{ff}"]),
            (get_all(), &["a", "b", "b1", "b2", "c", "\u{ff}"]),
            (get_range("c", "b"), &[]),
            (get_range("b", "b"), &[]),
            (get_range("x", "y"), &[]),
        ];
        for (request, expected) in cases {
            let found = c.range(request.clone()).await.expect("the read succeeds");
            assert_eq!(keys(&found), expected, "{request:?}");
            assert_eq!((found.count, found.more), (expected.len() as i64, false), "{request:?}");
        }
        let absent = c.range(get("nothing")).await.expect("reading a missing key succeeds");
        assert_eq!((absent.count, absent.kvs.len(), absent.more), (0, 0, false));
    });
}

#[test]
fn invalid_ranges_are_refused_with_the_errors_of_etcd() {
    // Reference: semantics.md KV-10, KV-13
    with_client(|mut c| async move {
        let no_key = etcd_error(Code::InvalidArgument, "key is not provided");
        assert_eq!(refusal(c.range(get("")).await), no_key);
        assert_eq!(refusal(c.range(get_range("", "\0")).await), no_key);
        assert_eq!(refusal(c.delete(delete_range("", "\0")).await), no_key);
        // An invalid sort option causes the same error in a range request and in a transaction.
        let invalid_sort = etcd_error(Code::InvalidArgument, "invalid sort option");
        for (sort_order, sort_target) in [(3, 0), (-1, 0), (0, 5), (0, -1)] {
            let request = RangeRequest { sort_order, sort_target, ..get("a") };
            assert_eq!(refusal(c.range(request.clone()).await), invalid_sort, "{sort_order} {sort_target}");
            assert_eq!(refusal(c.txn(unconditional_txn([request.op()])).await), invalid_sort);
        }
        assert_eq!(refusal(c.range(at_revision(2, get("a"))).await), future_revision_error());
        assert_eq!(refusal(c.range(at_revision(i64::MAX, get("a"))).await), future_revision_error());
        c.range(at_revision(-7, get("a"))).await.expect("a negative revision means the current one");
    });
}

#[test]
fn limits_apply_to_keys_but_not_to_the_count() {
    // Reference: semantics.md KV-16, KV-17, KV-18
    with_client(|mut c| async move {
        for key in ["k1", "k2", "k3", "k4", "k5"] {
            c.set(key, "v").await;
        }
        // Each case has a limit, the expected keys, and the expected value of `more`. The count always covers the whole
        // range.
        let cases: [(i64, &[&str], bool); 7] = [
            (0, &["k1", "k2", "k3", "k4", "k5"], false),
            (-3, &["k1", "k2", "k3", "k4", "k5"], false),
            (1, &["k1"], true),
            (2, &["k1", "k2"], true),
            (4, &["k1", "k2", "k3", "k4"], true),
            (5, &["k1", "k2", "k3", "k4", "k5"], false),
            (6, &["k1", "k2", "k3", "k4", "k5"], false),
        ];
        for (limit, expected, more) in cases {
            for sort_order in [SortOrder::None as i32, SortOrder::Ascend as i32] {
                let request = RangeRequest { limit, sort_order, ..get_range("k", "l") };
                let found = c.range(request).await.expect("the read succeeds");
                assert_eq!(keys(&found), expected, "limit {limit}");
                assert_eq!((found.more, found.count), (more, 5), "limit {limit}");
            }
        }
        // If only the count is requested, the server ignores limit, filters and sort order.
        for limit in [0, 2] {
            let request =
                RangeRequest { limit, count_only: true, min_mod_revision: 4, sort_order: 2, ..get_range("k", "l") };
            let found = c.range(request).await.expect("the read succeeds");
            assert_eq!((found.kvs.len(), found.more, found.count), (0, false, 5));
        }
    });
}

#[test]
fn revision_filters_apply_before_the_limit_and_do_not_change_the_count() {
    // Reference: semantics.md KV-17, KV-20
    with_client(|mut c| async move {
        // The create revisions of k1 to k4 are 2, 3, 4 and 5. Their mod revisions are 8, 3, 6 and 7.
        for key in ["k1", "k2", "k3", "k4", "k3", "k4", "k1"] {
            c.set(key, "v").await;
        }
        let no_filter = RangeRequest::default();
        // A revision filter includes its bounds, and filters can be combined. A bound of 0 has no effect.
        let cases: [(RangeRequest, &[&str]); 6] = [
            (RangeRequest { min_mod_revision: 6, ..no_filter.clone() }, &["k1", "k3", "k4"]),
            (RangeRequest { max_mod_revision: 6, ..no_filter.clone() }, &["k2", "k3"]),
            (RangeRequest { min_create_revision: 4, ..no_filter.clone() }, &["k3", "k4"]),
            (RangeRequest { max_create_revision: 3, ..no_filter.clone() }, &["k1", "k2"]),
            (RangeRequest { min_mod_revision: 4, max_create_revision: 3, ..no_filter.clone() }, &["k1"]),
            (RangeRequest { min_mod_revision: 9, ..no_filter.clone() }, &[]),
        ];
        for (filter, expected) in cases {
            let request = RangeRequest { key: "k".into(), range_end: "l".into(), ..filter };
            let found = c.range(request.clone()).await.expect("the read succeeds");
            assert_eq!(keys(&found), expected, "{request:?}");
            assert_eq!((found.count, found.more), (4, false), "{request:?}");
        }
        // `more` means that further keys match the filter.
        let limited = |limit| RangeRequest { min_mod_revision: 6, limit, ..get_range("k", "l") };
        let two = c.range(limited(2)).await.expect("the read succeeds");
        assert_eq!((keys(&two), two.more, two.count), (vec!["k1".to_owned(), "k3".into()], true, 4));
        assert!(!c.range(limited(3)).await.expect("the read succeeds").more);
    });
}

#[test]
fn sorting_works_for_all_targets_and_applies_before_the_limit() {
    // Reference: semantics.md KV-21, KV-22
    with_client(|mut c| async move {
        // Versions of a, b and c: 3, 1, 2; create revisions: 2, 3, 4; mod revisions: 7, 3, 5; values: z, y, x.
        for (key, value) in [("a", "-"), ("b", "y"), ("c", "-"), ("c", "x"), ("a", "-"), ("a", "z")] {
            c.set(key, value).await;
        }
        let cases = [
            (SortTarget::Key, ["a", "b", "c"]),
            (SortTarget::Version, ["b", "c", "a"]),
            (SortTarget::Create, ["a", "b", "c"]),
            (SortTarget::Mod, ["b", "c", "a"]),
            (SortTarget::Value, ["c", "b", "a"]),
        ];
        for (target, ascending) in cases {
            let sorted = |sort_order: SortOrder, limit| RangeRequest {
                sort_order: sort_order as i32,
                sort_target: target as i32,
                limit,
                ..get_all()
            };
            let mut descending = ascending;
            descending.reverse();
            for (order, expected) in [(SortOrder::Ascend, ascending), (SortOrder::Descend, descending)] {
                let found = c.range(sorted(order, 0)).await.expect("the read succeeds");
                assert_eq!(keys(&found), expected, "{target:?} {order:?}");
                let first = c.range(sorted(order, 1)).await.expect("the read succeeds");
                assert_eq!((keys(&first), first.more, first.count), (vec![expected[0].to_owned()], true, 3));
            }
            // With the sort order `None`, the server reads only the first `limit + 1` keys of the range. Then it sorts
            // these keys by the target, in ascending order.
            assert_eq!(keys(&c.range(sorted(SortOrder::None, 0)).await.expect("the read succeeds")), ascending);
            let mut first_two = ["a", "b"];
            first_two.sort_by_key(|key| ascending.iter().position(|k| k == key));
            let limited = c.range(sorted(SortOrder::None, 1)).await.expect("the read succeeds");
            assert_eq!((keys(&limited), limited.more), (vec![first_two[0].to_owned()], true), "{target:?}");
        }
    });
}

#[test]
fn values_are_omitted_if_only_keys_are_requested() {
    // Reference: semantics.md KV-24, KV-25
    with_client(|mut c| async move {
        c.set("a", "value").await;
        c.set("a", "value").await;
        let found = c.range(RangeRequest { keys_only: true, ..get("a") }).await.expect("the read succeeds");
        let expected =
            KeyValue { key: "a".into(), create_revision: 2, mod_revision: 3, version: 2, ..KeyValue::default() };
        assert_eq!(records(&found.kvs), [expected]);
    });
}

#[test]
fn keys_without_values_have_the_lease_of_their_revision() {
    // Reference: semantics.md KV-25
    with_client(|mut c| async move {
        let leases = [c.grant(600).await, 0, c.grant(600).await];
        // So many keys are sent in chunks.
        for first in (0..1_500).step_by(100) {
            let leased = |n: usize| PutRequest { lease: leases[n % 3], ..put(format!("k{n}"), "v".repeat(500)) }.into();
            let txn = common::calls::unconditional_txn(Vec::from_iter((first..first + 100).map(leased)));
            c.txn(txn).await.expect("the puts succeed");
        }
        let old_revision = c.revision().await;
        c.set("k0", "no lease").await;
        c.put(PutRequest { lease: leases[2], ..put("k1", "a lease") }).await.expect("the put succeeds");
        for revision in [0, old_revision] {
            let by_value = RangeRequest { sort_target: SortTarget::Value as i32, ..get("k2") };
            for range in [get("k0"), get("k1"), get_range("k2", "k3"), get_range("k", "l"), by_value] {
                let range = RangeRequest { revision, ..range };
                let mut expected = records(&c.range(range.clone()).await.expect("the read succeeds").kvs);
                expected.iter_mut().for_each(|record| record.value.clear());
                let found = c.range(RangeRequest { keys_only: true, ..range }).await.expect("the read succeeds");
                assert_eq!(records(&found.kvs), expected);
            }
        }
    });
}

#[test]
fn reads_at_a_revision_return_the_state_of_that_revision() {
    // Reference: semantics.md KV-7, KV-13, KV-14, KV-27
    with_client(|mut c| async move {
        c.set("a", "1").await;
        c.txn(unconditional_txn([put("a", "2").op(), put("b", "1").op()])).await.expect("the transaction succeeds");
        c.delete(delete("a")).await.expect("the delete succeeds");
        c.set("a", "3").await;
        // Each case has a requested revision and the expected records: key, value, create revision and version. The
        // response header always has the current revision.
        type ExpectedRecord = (&'static str, &'static str, i64, i64);
        let cases: [(i64, &[ExpectedRecord]); 5] = [
            (1, &[]),
            (2, &[("a", "1", 2, 1)]),
            (3, &[("a", "2", 2, 2), ("b", "1", 3, 1)]),
            (4, &[("b", "1", 3, 1)]),
            (5, &[("a", "3", 5, 1), ("b", "1", 3, 1)]),
        ];
        for (revision, expected) in cases {
            for serializable in [false, true] {
                let request = RangeRequest { serializable, ..at_revision(revision, get_all()) };
                let found = c.range(request).await.expect("the read succeeds");
                let records = records(&found.kvs);
                let seen: Vec<_> = records.iter().map(|kv| (kv.key.as_ref(), kv.value.as_ref())).collect();
                let expected_seen: Vec<_> = expected.iter().map(|e| (e.0.as_bytes(), e.1.as_bytes())).collect();
                assert_eq!(seen, expected_seen, "at {revision}");
                for (kv, (.., create, version)) in records.iter().zip(expected) {
                    assert_eq!((kv.create_revision, kv.version), (*create, *version), "at {revision}");
                }
                assert_eq!(
                    (found.count, found.header.expect("the response has a header").revision),
                    (expected.len() as i64, 5)
                );
            }
        }
    });
}

/// Reads a range as a stream. Returns all parts of the response, or the error.
async fn read_stream(
    c: &mut Client,
    request: RangeRequest,
) -> Result<Vec<actd_client::pb::etcdserverpb::RangeResponse>, Status> {
    let mut parts = c.kv.range_stream(request).await?.into_inner();
    let mut found = Vec::new();
    while let Some(part) = tokio::time::timeout(TIMEOUT, parts.message()).await.expect("timed out")? {
        found.push(part.range_response.expect("a part"));
    }
    Ok(found)
}

#[test]
fn a_streamed_range_equals_the_unary_range() {
    // Reference: semantics.md KV-29, KV-32, KV-33, KV-34, KV-35, KV-36
    with_client(|mut c| async move {
        for n in 0..57 {
            c.set(format!("k{n:03}"), format!("v{n}")).await;
        }
        c.compact(10, false).await.expect("the compaction succeeds");
        let requests = [
            get_range("k", "l"),
            get("k007"),
            get("nothing"),
            get_range("x", "y"),
            RangeRequest { limit: 20, ..get_range("k", "l") },
            RangeRequest { limit: 57, ..get_range("k", "l") },
            RangeRequest { limit: 10, ..get_range("k", "l") },
            RangeRequest { keys_only: true, ..get_range("k", "l") },
            RangeRequest { count_only: true, ..get_range("k", "l") },
            RangeRequest { serializable: true, ..get_range("k03", "\0") },
            RangeRequest { sort_order: SortOrder::Ascend as i32, ..get_range("k", "l") },
            at_revision(20, get_range("k", "l")),
            at_revision(10, RangeRequest { limit: 3, ..get_range("k", "l") }),
        ];
        for request in requests {
            let whole = c.range(request.clone()).await.expect("the read succeeds");
            let parts = read_stream(&mut c, request.clone()).await.expect("the stream opens");
            let (last, earlier_parts) = parts.split_last().expect("at least one message");
            for part in earlier_parts {
                assert!(part.header.is_none() && part.count == 0 && !part.more, "{request:?}");
                assert!(!part.kvs.is_empty(), "{request:?}");
            }
            assert!(parts[0].kvs.len() <= 10, "{request:?}");
            assert!(!last.kvs.is_empty() || whole.kvs.is_empty(), "{request:?}");
            let kvs: Vec<_> = parts.iter().flat_map(|part| part.kvs.clone()).collect();
            assert_eq!(records(&kvs), records(&whole.kvs), "{request:?}");
            assert_eq!((last.header, last.count, last.more), (whole.header, whole.count, whole.more), "{request:?}");
        }
        assert!(read_stream(&mut c, get_range("k", "l")).await.expect("the stream opens").len() > 1);
    });
}

#[test]
fn a_streamed_range_with_only_a_sort_target_is_in_ascending_order() {
    // Reference: semantics.md KV-38
    with_client(|mut c| async move {
        for n in 0..40 {
            c.set(format!("k{n:02}"), format!("v{:02}", n * 7 % 40)).await;
        }
        for n in (0..40).step_by(3) {
            c.set(format!("k{n:02}"), format!("w{n:02}")).await;
        }
        for sort_target in 1..=4 {
            let sorted = RangeRequest { sort_target, ..get_range("k", "l") };
            let requests = [
                sorted.clone(),
                RangeRequest { limit: 15, ..sorted.clone() },
                RangeRequest { keys_only: true, ..sorted.clone() },
                RangeRequest { count_only: true, ..sorted.clone() },
                at_revision(30, sorted),
            ];
            for request in requests {
                let range = c.range(request.clone()).await.expect("the read succeeds");
                let parts = read_stream(&mut c, request.clone()).await.expect("the stream opens");
                let kvs: Vec<_> = parts.iter().flat_map(|part| part.kvs.clone()).collect();
                assert_eq!(records(&kvs), records(&range.kvs), "{request:?}");
                let last = parts.last().expect("at least one message");
                assert_eq!(
                    (last.header, last.count, last.more),
                    (range.header, range.count, range.more),
                    "{request:?}"
                );
            }
        }
        let by_value = read_stream(&mut c, RangeRequest { sort_target: 4, ..get_range("k", "l") })
            .await
            .expect("the stream opens");
        let kvs: Vec<_> = by_value.iter().flat_map(|part| part.kvs.clone()).collect();
        assert!(kvs.len() == 40 && records(&kvs).is_sorted_by_key(|record| record.value.clone()));
    });
}

#[test]
fn a_streamed_range_refuses_unsupported_options() {
    // Reference: semantics.md KV-30
    with_client(|mut c| async move {
        c.set("a", "1").await;
        c.set("a", "2").await;
        c.compact(3, false).await.expect("the compaction succeeds");
        let order = (Code::Unimplemented, "RangeStream does not support custom sort orders".to_owned());
        let filters = (Code::Unimplemented, "RangeStream does not support revision filters".to_owned());
        let cases = [
            (RangeRequest { sort_order: SortOrder::Descend as i32, ..get("a") }, order.clone()),
            (RangeRequest { sort_order: SortOrder::Ascend as i32, sort_target: 2, ..get("a") }, order),
            (RangeRequest { min_mod_revision: 1, ..get("a") }, filters.clone()),
            (RangeRequest { max_mod_revision: 1, ..get("a") }, filters.clone()),
            (RangeRequest { min_create_revision: 1, ..get("a") }, filters.clone()),
            (RangeRequest { max_create_revision: 1, ..get("a") }, filters),
            (get(""), etcd_error(Code::InvalidArgument, "key is not provided")),
            (RangeRequest { sort_order: 7, ..get("a") }, etcd_error(Code::InvalidArgument, "invalid sort option")),
            (at_revision(4, get("a")), future_revision_error()),
            (at_revision(2, get("a")), compacted_error()),
        ];
        for (request, expected) in cases {
            assert_eq!(refusal(read_stream(&mut c, request.clone()).await), expected, "{request:?}");
        }
    });
}

#[test]
fn a_streamed_range_ignores_new_writes_but_fails_if_its_revision_is_compacted() {
    // Reference: semantics.md KV-32, KV-37
    with_client(|mut c| async move {
        // Writes more data than the connection can buffer, so that the server must wait for the client.
        for n in 0..30 {
            c.set(format!("k{n:02}"), vec![b'x'; 1_200_000]).await;
        }
        let mut parts = c.kv.range_stream(get_range("k", "l")).await.expect("the stream opens").into_inner();
        let first = parts.message().await.expect("a part").expect("a part").range_response.expect("a part");
        assert!(!first.kvs.is_empty());
        // Writes during the stream affect neither its data nor the revision in its header.
        let mut other = c.clone();
        for n in 0..30 {
            other.delete(delete(format!("k{n:02}"))).await.expect("the delete succeeds");
        }
        let (mut kvs, mut header) = (first.kvs.len(), first.header);
        while let Some(part) = parts.message().await.expect("receive the remaining parts") {
            let part = part.range_response.expect("a part");
            kvs += part.kvs.len();
            header = part.header.or(header);
        }
        assert_eq!((kvs, header.expect("the response has a header").revision), (30, 31));

        let mut parts =
            c.kv.range_stream(at_revision(31, get_range("k", "l"))).await.expect("the stream opens").into_inner();
        parts.message().await.expect("a part").expect("a part");
        c.compact(40, false).await.expect("the compaction succeeds");
        let end = loop {
            match parts.message().await {
                Ok(Some(_)) => {}
                end => break end,
            }
        };
        assert_eq!(refusal(end), compacted_error());
    });
}

#[test]
fn puts_return_the_previous_record_and_can_keep_value_and_lease() {
    // Reference: semantics.md KV-40, KV-41, KV-42
    with_client(|mut c| async move {
        let lease = c.grant(60).await;
        let first = PutRequest { prev_kv: true, lease, ..put("a", "1") };
        assert!(c.put(first.clone()).await.expect("the put succeeds").prev_kv.is_none());
        let second = c.put(PutRequest { prev_kv: true, ..put("a", "2") }).await.expect("the put succeeds");
        let previous = second.prev_kv.expect("a record").decode_record().expect("the record is valid");
        let expected =
            KeyValue { key: "a".into(), value: "1".into(), create_revision: 2, mod_revision: 2, version: 1, lease };
        assert_eq!(previous, expected);
        assert!(c.put(put("a", "3")).await.expect("the put succeeds").prev_kv.is_none(), "it was not requested");

        c.put(PutRequest { lease, ..put("a", "kept") }).await.expect("the put succeeds");
        c.put(PutRequest { ignore_lease: true, ..put("a", "new") }).await.expect("the put succeeds");
        let kept_lease = c.record("a").await.expect("a record");
        assert_eq!((text(&kept_lease.value), kept_lease.lease), ("new".to_owned(), lease));
        c.put(PutRequest { ignore_value: true, ignore_lease: true, ..put("a", "") }).await.expect("the put succeeds");
        let kept_both = c.record("a").await.expect("a record");
        assert_eq!((text(&kept_both.value), kept_both.lease), ("new".to_owned(), lease));
        // Without `ignore_lease`, the put detaches the lease.
        c.put(PutRequest { ignore_value: true, ..put("a", "") }).await.expect("the put succeeds");
        let kept_value = c.record("a").await.expect("a record");
        assert_eq!((text(&kept_value.value), kept_value.lease), ("new".to_owned(), 0));
        assert_eq!(kept_value.version, 7);
    });
}

#[test]
fn invalid_puts_are_refused_with_the_errors_of_etcd() {
    // Reference: semantics.md KV-6, KV-43
    with_client(|mut c| async move {
        let invalid = |text| etcd_error(Code::InvalidArgument, text);
        c.set("there", "1").await;
        let not_found = etcd_error(Code::NotFound, "requested lease not found");
        // If a request has several mistakes, the server reports the first one in the order of etcd's checks.
        let cases = [
            (put("", "v"), invalid("key is not provided")),
            (PutRequest { ignore_value: true, ..put("", "v") }, invalid("key is not provided")),
            (PutRequest { ignore_value: true, ..put("there", "v") }, invalid("value is provided")),
            (PutRequest { ignore_lease: true, lease: 5, ..put("there", "v") }, invalid("lease is provided")),
            (
                PutRequest { ignore_value: true, ignore_lease: true, lease: 5, ..put("there", "v") },
                invalid("value is provided"),
            ),
            (PutRequest { ignore_value: true, ..put("absent", "") }, invalid("key not found")),
            (PutRequest { ignore_lease: true, ..put("absent", "v") }, invalid("key not found")),
            (PutRequest { lease: 4711, ..put("there", "v") }, not_found.clone()),
            (PutRequest { lease: -1, ..put("there", "v") }, not_found.clone()),
            (PutRequest { lease: 4711, ignore_value: true, ..put("absent", "") }, not_found),
        ];
        for (request, expected) in cases {
            assert_eq!(refusal(c.put(request.clone()).await), expected, "{request:?}");
        }
        // No refused request has changed anything.
        assert_eq!(c.record("there").await.expect("a record").version, 1);
        assert_eq!(c.revision().await, 2);
    });
}

#[test]
fn a_key_belongs_to_the_lease_of_its_last_put() {
    // Reference: semantics.md KV-42, KV-43, KV-47
    with_client(|mut c| async move {
        async fn attached_keys(c: &mut Client, id: i64) -> Vec<String> {
            let request = LeaseTimeToLiveRequest { id, keys: true };
            let found = c.lease.lease_time_to_live(request).await.expect("a response").into_inner();
            found.keys.iter().map(|key| text(key)).collect()
        }
        let (one, two) = (c.grant(60).await, c.grant(60).await);
        let leased = |lease| PutRequest { lease, ..put("a", "v") };
        // A put attaches the key to a lease, moves it to another one, or detaches it.
        c.put(leased(one)).await.expect("the put succeeds");
        assert_eq!(
            (attached_keys(&mut c, one).await, c.record("a").await.expect("the record").lease),
            (vec!["a".into()], one)
        );
        c.put(leased(two)).await.expect("the put succeeds");
        assert_eq!(
            (attached_keys(&mut c, one).await, attached_keys(&mut c, two).await),
            (vec![], vec!["a".to_owned()])
        );
        c.lease.lease_revoke(LeaseRevokeRequest { id: one }).await.expect("the revocation succeeds");
        assert!(c.record("a").await.is_some(), "the key now belongs to the other lease");
        let unknown = refusal(c.put(leased(one)).await);
        assert_eq!(unknown, etcd_error(Code::NotFound, "requested lease not found"));
        assert_eq!(attached_keys(&mut c, two).await, ["a"]);
        c.set("a", "v").await;
        assert!(attached_keys(&mut c, two).await.is_empty());
        c.lease.lease_revoke(LeaseRevokeRequest { id: two }).await.expect("the revocation succeeds");
        assert!(c.record("a").await.is_some(), "a put without a lease has detached the key");
        let three = c.grant(60).await;
        c.put(leased(three)).await.expect("the put succeeds");
        c.delete(delete("a")).await.expect("the delete succeeds");
        assert!(attached_keys(&mut c, three).await.is_empty());
    });
}

#[test]
fn deletions_return_the_deleted_records() {
    // Reference: semantics.md KV-45, KV-46, KV-48
    with_client(|mut c| async move {
        for key in ["d", "c", "b", "a"] {
            c.set(key, key).await;
        }
        let none = c.delete(delete_range("c", "b")).await.expect("the delete succeeds");
        assert_eq!((none.deleted, none.header.expect("the response has a header").revision), (0, 5));
        let one = c.delete(delete("d")).await.expect("the delete succeeds");
        assert_eq!(
            (one.deleted, one.prev_kvs.len(), one.header.expect("the response has a header").revision),
            (1, 0, 6)
        );
        let request = actd_client::pb::etcdserverpb::DeleteRangeRequest { prev_kv: true, ..delete_range("a", "\0") };
        let rest = c.delete(request.clone()).await.expect("the delete succeeds");
        let removed: Vec<_> = records(&rest.prev_kvs).iter().map(|kv| (text(&kv.key), kv.mod_revision)).collect();
        assert_eq!((rest.deleted, removed), (3, vec![("a".into(), 5), ("b".into(), 4), ("c".into(), 3)]));
        let again = c.delete(request).await.expect("the delete succeeds");
        assert_eq!((again.deleted, again.header.expect("the response has a header").revision), (0, 7));
    });
}

#[test]
fn a_compaction_removes_older_revisions() {
    // Reference: semantics.md KV-75, KV-77, KV-78, KV-79, KV-80, KV-81, KV-87
    with_client(|mut c| async move {
        for value in ["1", "2", "3", "4"] {
            c.set("a", value).await;
        }
        c.set("gone", "1").await;
        c.delete(delete("gone")).await.expect("the delete succeeds");
        c.set("a", "5").await;
        assert_eq!(c.revision().await, 8);
        assert_eq!(refusal(c.compact(9, false).await), future_revision_error());
        assert_eq!(c.compact(4, false).await.expect("the compaction succeeds"), 8);
        assert_eq!(refusal(c.compact(4, false).await), compacted_error());
        assert_eq!(refusal(c.compact(3, true).await), compacted_error());
        assert_eq!(refusal(c.range(at_revision(3, get("a"))).await), compacted_error());
        assert_eq!(
            refusal(c.range(at_revision(1, RangeRequest { count_only: true, ..get_all() })).await),
            compacted_error()
        );
        for (revision, value) in [(4, "3"), (5, "4"), (7, "4"), (8, "5")] {
            let found = c.range(at_revision(revision, get("a"))).await.expect("the read succeeds");
            assert_eq!(text(&records(&found.kvs)[0].value), value, "at {revision}");
        }
        assert_eq!(c.range(at_revision(6, get("gone"))).await.expect("the read succeeds").count, 1);
        // A physical compaction responds only after the old rows are deleted. Newer rows remain.
        assert_eq!(c.compact(7, true).await.expect("the compaction succeeds"), 8);
        assert_eq!(c.range(at_revision(7, get_all())).await.expect("the read succeeds").count, 1);
        // A tombstone at the compact revision is still sent to watchers.
        let create = WatchCreateRequest { key: "gone".into(), start_revision: 7, ..Default::default() };
        let mut watching = WatchStream::with_watcher(&c, create).await;
        let event = watching.events(1).await.remove(0);
        assert!(event.is_delete() && event.kv.expect("a record").mod_revision == 7);
        let too_old = WatchCreateRequest { key: "gone".into(), start_revision: 6, ..Default::default() };
        let mut refused = WatchStream::with_watcher(&c, too_old).await;
        let cancel = refused.next().await;
        assert_eq!(
            (cancel.canceled, cancel.compact_revision, cancel.header.expect("the response has a header").revision),
            (true, 7, 0)
        );
        // The current revision can be compacted.
        assert_eq!(c.compact(8, false).await.expect("the compaction succeeds"), 8);
        assert_eq!(text(&c.record("a").await.expect("the key exists").value), "5");
    });
}

#[test]
fn the_first_compaction_may_be_at_revision_zero() {
    // Reference: semantics.md KV-76
    with_client(|mut c| async move {
        assert_eq!(refusal(c.compact(-1, false).await), compacted_error());
        assert_eq!(c.compact(0, false).await.expect("the compaction succeeds"), 1);
        assert_eq!(refusal(c.compact(0, false).await), compacted_error());
        assert_eq!(c.compact(1, false).await.expect("a compaction at the current revision"), 1);
    });
}

/// Some clients send the field although it is empty. etcd 3.7.1 then took it for "all keys from here on".
#[tokio::test]
async fn an_explicitly_empty_range_end_means_one_key() {
    let server = crate::support::start(&[]);
    let mut client = common::Client::connect(&server).await;
    for key in ["a", "b"] {
        client.set(key, "").await;
    }
    let mut grpc = tonic::client::Grpc::new(common::raw::channel(&server).await);
    grpc.ready().await.unwrap();
    let request = tonic::Request::new(bytes::Bytes::from_static(b"\x0a\x01a\x12\x00"));
    grpc.unary(request, "/etcdserverpb.KV/DeleteRange".parse().unwrap(), common::raw::RawCodec).await.unwrap();
    assert!(client.record("a").await.is_none() && client.record("b").await.is_some());
}
