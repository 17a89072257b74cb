//! Tests transactions of the KV service. Codes such as KV-49 name rules of etcd's behaviour in
//! `tests/data/reference/semantics.md`.

use actd_client::pb::etcdserverpb::{
    Compare, PutRequest, RangeRequest, RequestOp, TxnRequest, TxnResponse, WatchCreateRequest,
    compare::{
        CompareResult,
        CompareResult::{Equal, Greater, Less, NotEqual},
        TargetUnion,
        TargetUnion::{CreateRevision, Lease, ModRevision, Value, Version},
    },
};
use common::{
    Client, Server,
    calls::{
        Op, WatchStream, block_on, compare, conditional_txn, delete, delete_of, delete_range, etcd_error, get, get_all,
        get_range, keys, put, put_of, range_of, records, refusal, text, txn_of, unconditional_txn,
    },
};
use tonic::Code;

const MAX_OPS: usize = 128;

/// Starts a server and runs the test with a client.
fn with_client<F: Future<Output = ()>>(test: impl FnOnce(Client) -> F) {
    let server = Server::start(&common::server_under_test(), &[]);
    block_on(async { test(Client::connect(&server).await).await });
}

fn revision(response: &TxnResponse) -> i64 {
    response.header.expect("the response has a header").revision
}

/// Returns whether all comparisons succeed.
async fn comparisons_succeed(c: &mut Client, compare: impl Into<Vec<Compare>>) -> bool {
    c.txn(conditional_txn(compare, [], [])).await.expect("the transaction succeeds").succeeded
}

fn with_range_end(range_end: &'static str, compare: Compare) -> Compare {
    Compare { range_end: range_end.into(), ..compare }
}

#[test]
fn responses_match_the_operations_of_the_selected_branch() {
    // Reference: semantics.md KV-49
    with_client(|mut c| async move {
        c.set("a", "1").await;
        let request = conditional_txn(
            [compare("a", Equal, Version(1)), compare("a", Equal, Value("1".into()))],
            [get("a").op(), put("b", "2").op(), delete("a").op(), unconditional_txn([get("b").op()]).op()],
            [get("other").op()],
        );
        let response = c.txn(request.clone()).await.expect("the transaction succeeds");
        assert!(response.succeeded && response.responses.len() == 4);
        assert_eq!(keys(range_of(&response.responses[0])), ["a"]);
        assert!(put_of(&response.responses[1]).prev_kv.is_none());
        assert_eq!(delete_of(&response.responses[2]).deleted, 1);
        assert_eq!(keys(range_of(&txn_of(&response.responses[3]).responses[0])), ["b"]);
        // One failed comparison selects the failure branch.
        let other = c.txn(request).await.expect("the transaction succeeds");
        assert!(!other.succeeded && other.responses.len() == 1);
        assert_eq!(range_of(&other.responses[0]).count, 0);
        // A transaction without comparisons succeeds, and a branch may be empty.
        let empty = c.txn(TxnRequest::default()).await.expect("the transaction succeeds");
        assert!(empty.succeeded && empty.responses.is_empty());
    });
}

#[test]
fn comparisons_work_for_all_targets_and_operators() {
    // Reference: semantics.md KV-50
    with_client(|mut c| async move {
        let lease = c.grant(60).await;
        c.set("other", "").await;
        c.set("k", "m").await;
        c.put(PutRequest { lease, ..put("k", "m") }).await.expect("the put succeeds");
        // For each target: a value below the stored one, an equal one, and one above it.
        let targets: [[TargetUnion; 3]; 5] = [
            [Version(1), Version(2), Version(3)],
            [CreateRevision(2), CreateRevision(3), CreateRevision(4)],
            [ModRevision(3), ModRevision(4), ModRevision(5)],
            [Value("lzz".into()), Value("m".into()), Value("m\0".into())],
            [Lease(lease - 1), Lease(lease), Lease(lease + 1)],
        ];
        for values in targets {
            let expected: [(CompareResult, [bool; 3]); 4] = [
                (Equal, [false, true, false]),
                (Greater, [true, false, false]),
                (Less, [false, false, true]),
                (NotEqual, [true, false, true]),
            ];
            for (result, expected) in expected {
                for (value, expected) in values.iter().zip(expected) {
                    assert_eq!(
                        comparisons_succeed(&mut c, [compare("k", result, value.clone())]).await,
                        expected,
                        "{result:?} {value:?}"
                    );
                }
            }
        }
    });
}

#[test]
fn missing_keys_have_version_zero_but_no_value() {
    // Reference: semantics.md KV-51, KV-52, KV-54
    with_client(|mut c| async move {
        for zero in [Version(0), CreateRevision(0), ModRevision(0), Lease(0)] {
            assert!(comparisons_succeed(&mut c, [compare("absent", Equal, zero.clone())]).await, "{zero:?}");
            assert!(!comparisons_succeed(&mut c, [compare("absent", NotEqual, zero.clone())]).await, "{zero:?}");
        }
        assert!(comparisons_succeed(&mut c, [compare("absent", Less, Version(1))]).await);
        for result in [Equal, Greater, Less, NotEqual] {
            assert!(!comparisons_succeed(&mut c, [compare("absent", result, Value("".into()))]).await, "{result:?}");
        }
        // A comparison without an operand uses 0 or the empty string. The key `k` has an empty value (target 3) and no
        // lease (target 4), so only these two comparisons succeed.
        c.set("k", "").await;
        for (target, expected) in [(0, false), (1, false), (2, false), (3, true), (4, true)] {
            let unset = Compare { target, key: "k".into(), ..Default::default() };
            assert_eq!(comparisons_succeed(&mut c, [unset]).await, expected, "target {target}");
        }
        let unset = |target| Compare { target, key: "absent".into(), ..Default::default() };
        assert!(comparisons_succeed(&mut c, [unset(0), unset(1), unset(2), unset(4)]).await);
        // As in etcd, a comparison always succeeds if its operator (the field `result`) is unknown.
        let unknown = Compare { result: 9, ..compare("k", Equal, Version(77)) };
        assert!(comparisons_succeed(&mut c, [unknown]).await);
    });
}

#[test]
fn comparisons_of_a_range_must_succeed_for_every_key() {
    // Reference: semantics.md KV-53
    with_client(|mut c| async move {
        for key in ["a1", "a2", "b1", "b1"] {
            c.set(key, "v").await;
        }
        let version = |result, n| compare("a", result, Version(n));
        let cases = [
            (with_range_end("b", version(Equal, 1)), true),
            (with_range_end("b2", version(Equal, 1)), false),
            (with_range_end("b2", version(Less, 3)), true),
            (with_range_end("\0", version(Greater, 0)), true),
            (with_range_end("\0", version(Equal, 1)), false),
            (with_range_end("b", compare("a", Equal, Value("v".into()))), true),
            (with_range_end("b", compare("a", Equal, Value("w".into()))), false),
            // A range without keys is treated like a missing key.
            (with_range_end("z", compare("x", Equal, Version(0))), true),
            (with_range_end("z", compare("x", Greater, Version(0))), false),
            (with_range_end("z", compare("x", NotEqual, Value("v".into()))), false),
            (with_range_end("a", compare("b", Equal, Version(0))), true),
        ];
        for (condition, expected) in cases {
            assert_eq!(comparisons_succeed(&mut c, [condition.clone()]).await, expected, "{condition:?}");
        }
    });
}

#[test]
fn comparisons_see_the_initial_state_but_operations_see_earlier_changes() {
    // Reference: semantics.md KV-55, KV-56, KV-65, KV-72
    with_client(|mut c| async move {
        let nested = conditional_txn(
            [compare("k", Equal, Version(0))],
            [put("seen", "before").op()],
            [put("seen", "after").op()],
        );
        let response =
            c.txn(unconditional_txn([put("k", "1").op(), nested.op()])).await.expect("the transaction succeeds");
        assert!(txn_of(&response.responses[1]).succeeded);
        assert_eq!(text(&c.record("seen").await.expect("a record").value), "before");
        let delete_with_prev = |key| actd_client::pb::etcdserverpb::DeleteRangeRequest { prev_kv: true, ..delete(key) };
        let request = unconditional_txn([
            get("new").op(),
            put("new", "1").op(),
            get("new").op(),
            unconditional_txn([delete("k").op()]).op(),
            get_range("a", "z").op(),
            delete_with_prev("new").op(),
            PutRequest { prev_kv: true, ..put("seen", "2") }.op(),
            delete_with_prev("new").op(),
        ]);
        // The server refuses transactions that put and delete the same key.
        let duplicate = etcd_error(Code::InvalidArgument, "duplicate key given in txn request");
        assert_eq!(refusal(c.txn(request.clone()).await), duplicate);
        let mut request = request;
        request.success.remove(7);
        request.success[5] = delete_with_prev("x").op();
        let responses = c.txn(request).await.expect("the transaction succeeds").responses;
        assert_eq!(range_of(&responses[0]).count, 0);
        assert_eq!(keys(range_of(&responses[2])), ["new"]);
        assert_eq!(delete_of(&txn_of(&responses[3]).responses[0]).deleted, 1);
        assert_eq!(keys(range_of(&responses[4])), ["new", "seen"]);
        assert_eq!(delete_of(&responses[5]).deleted, 0);
        let previous = put_of(&responses[6])
            .prev_kv
            .as_ref()
            .expect("the previous value was requested")
            .decode_record()
            .expect("the record is valid");
        assert_eq!(text(&previous.value), "before");
        // The check for duplicate keys ignores open-ended ranges. So a transaction may put a key and then delete it
        // with such a range.
        let open_ended_delete =
            actd_client::pb::etcdserverpb::DeleteRangeRequest { prev_kv: true, ..delete_range("a", "\0") };
        let responses = c
            .txn(unconditional_txn([put("z", "own").op(), open_ended_delete.op()]))
            .await
            .expect("the transaction succeeds")
            .responses;
        let removed: Vec<_> = records(&delete_of(&responses[1]).prev_kvs).iter().map(|kv| text(&kv.key)).collect();
        assert_eq!(removed, ["new", "seen", "z"]);
    });
}

#[test]
fn a_failing_operation_undoes_the_whole_transaction() {
    // Reference: semantics.md KV-6, KV-57, KV-58
    with_client(|mut c| async move {
        for value in ["1", "2", "3"] {
            c.set("a", value).await;
        }
        let get_at = |revision| RangeRequest { revision, ..get("a") }.op();
        let compacted = etcd_error(Code::OutOfRange, "mvcc: required revision has been compacted");
        let future = etcd_error(Code::OutOfRange, "mvcc: required revision is a future revision");
        // Before the first compaction, -1 is the lowest valid revision.
        assert_eq!(refusal(c.txn(unconditional_txn([put("b", "").op(), get_at(-5)])).await), compacted);
        c.txn(unconditional_txn([get_at(-1)])).await.expect("the transaction succeeds");
        assert_eq!(c.compact(3, false).await.expect("the compaction succeeds"), 4);
        let bad_lease = PutRequest { lease: 99, ..put("leased", "") };
        let no_lease = etcd_error(Code::NotFound, "requested lease not found");
        let no_key = etcd_error(Code::InvalidArgument, "key not found");
        let cases: [(RequestOp, (Code, String)); 6] = [
            (get_at(5), future.clone()),
            (get_at(2), compacted.clone()),
            (bad_lease.clone().op(), no_lease.clone()),
            (unconditional_txn([bad_lease.op()]).op(), no_lease),
            (PutRequest { ignore_value: true, ..put("absent", "") }.op(), no_key.clone()),
            (
                unconditional_txn([
                    unconditional_txn([PutRequest { ignore_lease: true, ..put("absent", "") }.op()]).op()
                ])
                .op(),
                no_key,
            ),
        ];
        for (op, expected) in cases {
            let bad = unconditional_txn([put("b", "1").op(), op.clone()]);
            assert_eq!(refusal(c.txn(bad).await), expected, "{op:?}");
            // The transaction had no effect.
            assert_eq!((c.revision().await, c.record("b").await), (4, None));
            // If the invalid operation is in the branch that is not selected, the transaction succeeds.
            let not_selected = conditional_txn([compare("a", Equal, Version(3))], [get("a").op()], [op.clone()]);
            assert!(c.txn(not_selected).await.expect("the transaction succeeds").succeeded, "{op:?}");
        }
        // A read-only transaction fails with the same errors.
        assert_eq!(refusal(c.txn(unconditional_txn([get("a").op(), get_at(5)])).await), future);
        assert_eq!(refusal(c.txn(unconditional_txn([get("a").op(), get_at(2)])).await), compacted);
    });
}

#[test]
fn invalid_operations_are_refused_in_both_branches_at_any_depth() {
    // Reference: semantics.md KV-60
    with_client(|mut c| async move {
        let invalid = |text| etcd_error(Code::InvalidArgument, text);
        let cases: Vec<(RequestOp, _)> = vec![
            (get("").op(), invalid("key is not provided")),
            (put("", "v").op(), invalid("key is not provided")),
            (delete("").op(), invalid("key is not provided")),
            (conditional_txn([compare("", Equal, Version(0))], [], []).op(), invalid("key is not provided")),
            (PutRequest { ignore_value: true, ..put("k", "v") }.op(), invalid("value is provided")),
            (PutRequest { ignore_lease: true, lease: 1, ..put("k", "") }.op(), invalid("lease is provided")),
            (RangeRequest { sort_order: 3, ..get("k") }.op(), invalid("invalid sort option")),
            (RangeRequest { sort_target: 5, ..get("k") }.op(), invalid("invalid sort option")),
            (RequestOp { request: None }, invalid("key not found")),
        ];
        for (op, expected) in cases {
            let requests = [
                conditional_txn([], [op.clone()], []),
                conditional_txn([], [], [op.clone()]),
                conditional_txn([], [], [conditional_txn([], [], [op.clone()]).op()]),
                unconditional_txn([put("k2", "").op(), unconditional_txn([unconditional_txn([op.clone()]).op()]).op()]),
            ];
            for request in requests {
                assert_eq!(refusal(c.txn(request.clone()).await), expected, "{request:?}");
            }
        }
        let no_key = conditional_txn([compare("", Equal, Version(0))], [], []);
        assert_eq!(refusal(c.txn(no_key).await), invalid("key is not provided"));
        assert_eq!(c.revision().await, 1);
    });
}

#[test]
fn the_limit_on_operations_includes_nested_ones() {
    // Reference: semantics.md KV-61
    with_client(|mut c| async move {
        let gets = |n: usize| vec![get("k").op(); n];
        let conditions = |n: usize| vec![compare("k", Equal, Version(0)); n];
        let too_many = etcd_error(Code::InvalidArgument, "too many operations in txn request");
        c.txn(conditional_txn(conditions(MAX_OPS), gets(MAX_OPS), gets(MAX_OPS)))
            .await
            .expect("the limit is not exceeded");
        let too_large_txns = [
            conditional_txn(conditions(MAX_OPS + 1), [], []),
            conditional_txn([], gets(MAX_OPS + 1), []),
            conditional_txn([], [], gets(MAX_OPS + 1)),
        ];
        for request in too_large_txns {
            assert_eq!(refusal(c.txn(request).await), too_many);
        }
        let nested = |n| unconditional_txn([unconditional_txn(gets(n)).op()]);
        c.txn(nested(MAX_OPS - 1)).await.expect("the nested transaction counts as one operation");
        assert_eq!(refusal(c.txn(nested(MAX_OPS)).await), too_many);
        // The limit for a nested transaction is `MAX_OPS` minus the length of its parent's longest list: comparisons,
        // success operations or failure operations.
        let after_100_comparisons = |n| conditional_txn(conditions(100), [unconditional_txn(gets(n)).op()], []);
        c.txn(after_100_comparisons(28)).await.expect("the limit is not exceeded");
        assert_eq!(refusal(c.txn(after_100_comparisons(29)).await), too_many);
        // The number of operations is checked before the keys.
        let mut operations = gets(MAX_OPS + 1);
        operations[0] = get("").op();
        assert_eq!(refusal(c.txn(unconditional_txn(operations)).await), too_many);
    });
}

#[test]
fn duplicate_keys_are_refused_by_the_rules_of_etcd() {
    // Reference: semantics.md KV-62, KV-63, KV-64, KV-65, KV-66
    with_client(|mut c| async move {
        let p = |key| put(key, "").op();
        let d = |key| delete(key).op();
        let dr = |key, end| delete_range(key, end).op();
        let t = |success: Vec<RequestOp>, failure: Vec<RequestOp>| conditional_txn([], success, failure).op();
        let refused: Vec<(&str, Vec<RequestOp>)> = vec![
            ("two puts", vec![p("a"), p("a")]),
            ("put, delete", vec![p("a"), d("a")]),
            ("delete, put", vec![d("a"), p("a")]),
            ("put in a deleted interval", vec![p("b"), dr("a", "c")]),
            ("an interval, then a put at its start", vec![dr("a", "c"), p("a")]),
            ("put and nested put", vec![p("a"), t(vec![p("a")], vec![])]),
            ("nested put and put", vec![t(vec![], vec![p("a")]), p("a")]),
            ("delete and nested put", vec![d("a"), t(vec![p("a")], vec![])]),
            ("nested put and delete", vec![t(vec![], vec![p("a")]), d("a")]),
            ("nested delete and put", vec![t(vec![d("a")], vec![]), p("a")]),
            ("put and nested interval", vec![p("b"), t(vec![], vec![dr("a", "c")])]),
            ("puts in two nested transactions", vec![t(vec![p("a")], vec![]), t(vec![], vec![p("a")])]),
            ("two levels down", vec![p("a"), t(vec![t(vec![p("a")], vec![])], vec![])]),
            (
                "delete in a nested transaction, then put in the next",
                vec![t(vec![d("a")], vec![]), t(vec![p("a")], vec![])],
            ),
        ];
        let duplicate = etcd_error(Code::InvalidArgument, "duplicate key given in txn request");
        for (name, ops) in refused {
            assert_eq!(refusal(c.txn(conditional_txn([], ops.clone(), [])).await), duplicate, "{name}");
            assert_eq!(refusal(c.txn(conditional_txn([], [], ops)).await), duplicate, "{name}, in the failure branch");
        }
        let accepted: Vec<(&str, Vec<RequestOp>)> = vec![
            ("different keys", vec![p("a"), p("b"), d("c")]),
            ("overlapping deletes", vec![d("a"), dr("a", "c"), d("a")]),
            ("range and put", vec![get_range("a", "c").op(), p("a"), get("a").op()]),
            ("put at an interval's end", vec![dr("a", "c"), p("c")]),
            ("puts in both branches of a nested transaction", vec![t(vec![p("a")], vec![p("a")])]),
            ("put in the success branch, delete in the failure branch", vec![t(vec![p("a")], vec![d("a")])]),
            ("interval without keys", vec![dr("c", "a"), p("b"), p("c")]),
            ("put of the next key after a deleted one", vec![d("a"), p("a\0")]),
            ("different branches at three levels", vec![t(vec![t(vec![p("a")], vec![d("a")])], vec![p("a")]), p("b")]),
            ("nested deletes", vec![t(vec![d("a")], vec![dr("a", "c")]), d("a")]),
            (
                "put in a nested transaction, then delete in the next",
                vec![t(vec![p("a")], vec![]), t(vec![d("a")], vec![])],
            ),
            ("delete without an end, then put", vec![dr("a", "\0"), p("b")]),
            ("put, then delete without an end", vec![p("b"), dr("a", "\0")]),
        ];
        for (name, ops) in accepted {
            c.txn(conditional_txn([], ops, [])).await.unwrap_or_else(|status| panic!("{name}: {status:?}"));
        }
        // Operations are executed in order.
        c.txn(unconditional_txn([dr("a", "\0"), p("b")])).await.expect("the transaction succeeds");
        assert_eq!(keys(&c.range(get_all()).await.expect("the read succeeds")), ["b"]);
        c.txn(conditional_txn([], [p("a")], [p("a")])).await.expect("the keys are in different branches");
        // Invalid operations, also those in the failure branch, are reported before duplicate keys.
        let duplicate_and_invalid = conditional_txn([], [p("a"), p("a")], [get("").op()]);
        assert_eq!(
            refusal(c.txn(duplicate_and_invalid).await),
            etcd_error(Code::InvalidArgument, "key is not provided")
        );
    });
}

#[test]
fn each_operation_returns_the_revision_reached_so_far() {
    // Reference: semantics.md KV-67, KV-69, KV-70
    with_client(|mut c| async move {
        c.set("a", "1").await;
        let read = c.txn(unconditional_txn([get("a").op()])).await.expect("the transaction succeeds");
        assert_eq!(
            (revision(&read), range_of(&read.responses[0]).header.expect("the response has a header").revision),
            (2, 2)
        );
        let op_header = |response: &TxnResponse, n: usize| match &response.responses[n].response {
            Some(actd_client::pb::etcdserverpb::response_op::Response::ResponseRange(r)) => {
                r.header.expect("the response has a header")
            }
            Some(actd_client::pb::etcdserverpb::response_op::Response::ResponsePut(r)) => {
                r.header.expect("the response has a header")
            }
            Some(actd_client::pb::etcdserverpb::response_op::Response::ResponseDeleteRange(r)) => {
                r.header.expect("the response has a header")
            }
            other => panic!("{other:?}"),
        };
        // Deletions without effect do not change the revision.
        let unchanged =
            c.txn(unconditional_txn([delete("x").op(), get("a").op()])).await.expect("the transaction succeeds");
        assert_eq!(
            (revision(&unchanged), op_header(&unchanged, 0).revision, op_header(&unchanged, 1).revision),
            (2, 2, 2)
        );
        let nested = unconditional_txn([put("n", "").op()]);
        let request = unconditional_txn([
            get("a").op(),
            delete("x").op(),
            put("b", "").op(),
            get("a").op(),
            delete("a").op(),
            delete("y").op(),
            nested.op(),
            RangeRequest { revision: 2, ..get("a") }.op(),
        ]);
        let response = c.txn(request).await.expect("the transaction succeeds");
        assert_eq!(revision(&response), 3);
        let revisions: Vec<_> = [0, 1, 2, 3, 4, 5].map(|n| op_header(&response, n).revision).into();
        assert_eq!(revisions, [2, 2, 3, 3, 3, 3]);
        // The header of an operation contains only the revision. A nested transaction has revision 0 in its header, but
        // its operations have the correct revision.
        for n in 0..6 {
            let header = op_header(&response, n);
            assert_eq!((header.cluster_id, header.member_id, header.raft_term), (0, 0, 0));
        }
        let inner = txn_of(&response.responses[6]);
        assert_eq!(inner.header.map_or(0, |header| header.revision), 0);
        assert_eq!(op_header(inner, 0).revision, 3);
        // Reads at an older revision work inside a transaction.
        assert_eq!(records(&range_of(&response.responses[7]).kvs)[0].mod_revision, 2);
    });
}

#[test]
fn transactions_are_visible_completely_or_not_at_all() {
    // Reference: semantics.md KV-71, W-27
    with_client(|mut c| async move {
        let create = WatchCreateRequest { key: "k".into(), range_end: "l".into(), ..Default::default() };
        let mut watching = WatchStream::with_watcher(&c, create).await;
        let mut writer = c.clone();
        let writes = async {
            for round in 0..50 {
                let value = format!("{round}");
                let ops: Vec<_> = (0..10).map(|n| put(format!("k{n}"), value.clone()).op()).collect();
                writer.txn(unconditional_txn(ops)).await.expect("the transaction succeeds");
            }
        };
        let reads = async {
            for _ in 0..100 {
                let found = records(&c.range(get_range("k", "l")).await.expect("the read succeeds").kvs);
                let first = found.first().map(|kv| (kv.value.clone(), kv.mod_revision));
                assert!(found.iter().all(|kv| Some((kv.value.clone(), kv.mod_revision)) == first), "{found:?}");
            }
        };
        tokio::join!(writes, reads);
        let mut seen = 0;
        while seen < 500 {
            let response = watching.next().await;
            assert_eq!(response.events.len() % 10, 0, "a response contains only a part of a transaction");
            seen += response.events.len();
        }
    });
}

#[test]
fn a_put_cannot_keep_a_value_that_its_transaction_has_deleted() {
    if std::env::var_os("ACTD_UNDER_TEST").is_some() {
        return; // this transaction ends etcd 3.7.1's process, on every member
    }
    with_client(|mut c| async move {
        let lease = c.grant(60).await;
        c.put(PutRequest { lease, ..put("a", "1") }).await.expect("the put succeeds");
        // The check for duplicate keys ignores ranges without an end, so it accepts this deletion. The put then finds
        // no value to keep.
        let keep = PutRequest { ignore_value: true, ignore_lease: true, ..put("a", "") };
        let refused = refusal(c.txn(unconditional_txn([delete_range("a", "\0").op(), keep.op()])).await);
        assert_eq!(refused, etcd_error(Code::InvalidArgument, "key not found"));
        let record = c.record("a").await.expect("the transaction had no effect");
        assert_eq!((text(&record.value), record.lease, record.version), ("1".to_owned(), lease, 1));
    });
}
