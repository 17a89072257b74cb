//! Tests that small writes are admitted by what they cause: the values that they store again, and their responses.

use actd_client::pb::etcdserverpb::{
    Compare, DeleteRangeRequest, PutRequest, RangeRequest, TxnRequest,
    compare::{CompareResult, TargetUnion},
    range_request::SortOrder,
};
use common::{
    Client, Server,
    calls::{
        Op, block_on, compare, conditional_txn, delete_range, etcd_error, get, get_range, put, refusal,
        unconditional_txn,
    },
    eventually, eventually_async,
    frames::{Connection, DATA, END_HEADERS, END_STREAM, HEADERS, encode_call, encode_frame, resident_bytes},
};
use futures_util::future::join_all;
use prost::Message;
use tokio::task::JoinSet;
use tonic::Code;

use crate::support::{
    OTHER_ADDRESS, STARTED_TRANSACTIONS, get_json, run_successfully, start, used_of_budget, wait_for_proposals,
};

const MIB: usize = 1 << 20;

fn store_again(key: String) -> PutRequest {
    PutRequest { ignore_value: true, ..put(key, "") }
}

/// Sends transactions while the applier is paused, so that all of them are in progress at once. Returns how many
/// succeed.
async fn send_at_once(server: &Server, transactions: Vec<TxnRequest>) -> usize {
    let (client, mut calls) = (Client::connect(server).await, JoinSet::new());
    run_successfully(server, "limit actor apply state=paused");
    for transaction in transactions {
        let mut client = client.clone();
        calls.spawn(async move { client.txn(transaction).await });
    }
    eventually_async(async || server.metric(STARTED_TRANSACTIONS) == Some(calls.len() as f64)).await;
    run_successfully(server, "limit actor apply state=running");
    let (successes, failures): (Vec<_>, _) = calls.join_all().await.into_iter().partition(Result::is_ok);
    for failure in failures {
        assert_eq!(refusal(failure), etcd_error(Code::ResourceExhausted, "mvcc: database space exceeded"));
    }
    successes.len()
}

/// Starts a server whose requests time out only after 45 s.
fn start_with_budget(budget: &str) -> Server {
    let server = start(&["--election-timeout=20000"]);
    run_successfully(&server, &format!("limit prefix /p/ {budget}"));
    server
}

#[test]
fn values_that_are_stored_again_count_towards_the_budget() {
    let server = start_with_budget("bytes=10MiB");
    block_on(async {
        let mut client = Client::connect(&server).await;
        let keys = || (0..4).map(|n| format!("/p/{n}"));
        for key in keys() {
            client.set(key, vec![b'v'; MIB]).await;
        }
        let transaction = unconditional_txn(Vec::from_iter(keys().map(|key| store_again(key).op())));
        assert_eq!(send_at_once(&server, vec![transaction; 150]).await, 1);
    });
    assert_eq!(used_of_budget(&server, "/p/", "bytes") / MIB, 8);
}

#[test]
fn a_value_that_grows_before_it_is_stored_again_cannot_fill_the_store() {
    let server = start_with_budget("bytes=10MiB");
    block_on(async {
        let mut client = Client::connect(&server).await;
        client.set("/p/a", "").await;
        run_successfully(&server, "limit actor apply state=paused");
        tokio::spawn(async move { client.set("/p/a", vec![b'v'; MIB]).await });
        wait_for_proposals(&server, "slots_used", 1).await;
        send_at_once(&server, vec![unconditional_txn([store_again("/p/a".into()).op()]); 100]).await;
    });
    let used = used_of_budget(&server, "/p/", "bytes");
    assert!(used < 15 * MIB, "{used}");
}

#[test]
fn new_keys_in_progress_count_towards_the_budget() {
    let server = start_with_budget("keys=10");
    let transactions = (0..100).map(|n| unconditional_txn([put(format!("/p/{n}"), "").op()]));
    block_on(send_at_once(&server, transactions.collect()));
    assert_eq!(used_of_budget(&server, "/p/", "keys"), 10);
}

#[test]
fn many_clients_may_create_the_same_key_within_a_budget() {
    let server = start_with_budget("keys=1");
    assert_eq!(block_on(send_at_once(&server, vec![unconditional_txn([put("/p/a", "").op()]); 50])), 50);
}

#[test]
fn values_that_are_stored_again_count_towards_rates() {
    for limited in ["prefix /p/", "owner 127.0.0.1"] {
        let server = start(&[]);
        block_on(async {
            let mut client = Client::connect(&server).await;
            client.set("/p/a", vec![b'v'; MIB]).await;
            run_successfully(&server, &format!("limit {limited} bytes_per_second=1000"));
            client.put(store_again("/p/a".into())).await.expect("the first large write passes");
            let second = client.put(store_again("/p/a".into())).await;
            assert_eq!(refusal(second), etcd_error(Code::Unknown, "too many requests"), "{limited}");
        });
    }
}

/// Sends a call on a connection that never reads.
fn send_unread(server: &Server, method: &str, request: &impl Message) -> Connection {
    let message = [&[0][..], &(request.encoded_len() as u32).to_be_bytes(), &request.encode_to_vec()].concat();
    let headers = encode_frame(HEADERS, END_HEADERS, 1, &encode_call(&format!("/etcdserverpb.KV/{method}")));
    let mut connection = Connection::open(server.client_port);
    connection.send(&[headers, encode_frame(DATA, END_STREAM, 1, &message)].concat()).expect("a new connection");
    connection
}

fn waiting_responses(server: &Server) -> u64 {
    get_json(server, "/gates/answers_whole")["waiting"].as_u64().expect("a number")
}

#[test]
fn writes_with_long_responses_wait_for_memory_and_updates_do_not() {
    let server = start(&[&format!("--max-client-memory-bytes={}", 128 * MIB), "--election-timeout=20000"]);
    block_on(async {
        let mut client = Client::connect(&server).await;
        for key in ["large", "old1", "old2"] {
            client.set(key, vec![b'v'; MIB]).await;
        }
        let (revision, memory_before) = (client.revision().await, resident_bytes(server.pid()));
        let long = unconditional_txn([vec![put("a", "").op()], vec![get("large").op(); 60]].concat());
        let mut unread = Vec::from_iter((0..30).map(|_| send_unread(&server, "Txn", &long)));
        eventually("the transactions arrive", || server.metric(STARTED_TRANSACTIONS) == Some(30.0));
        let deletion = DeleteRangeRequest { prev_kv: true, ..delete_range("old", "ole") };
        unread.push(send_unread(&server, "DeleteRange", &deletion));
        eventually_async(async || client.revision().await >= revision + 3).await;
        let grown = resident_bytes(server.pid()).saturating_sub(memory_before) as usize;
        assert!(waiting_responses(&server) > 0 && grown < 256 * MIB, "grown by {} MiB", grown / MIB);
        assert!(client.record("old1").await.is_some(), "the deletion waits");

        // As Kubernetes updates an object.
        let is_unchanged = compare("large", CompareResult::Equal, TargetUnion::ModRevision(1));
        let update = conditional_txn([is_unchanged], [put("large", "").op()], [get("large").op()]);
        assert!(client.txn(update).await.expect("an update passes").encoded_len() > MIB);
        assert!(waiting_responses(&server) > 0, "the update has waited for all others");

        drop(unread);
        let readable = unconditional_txn([vec![put("a", "").op()], vec![get("large").op(); 3]].concat());
        for response in join_all((0..20).map(async |_| client.clone().txn(readable.clone()).await)).await {
            assert_eq!(response.expect("clients that read get their responses").encoded_len() / MIB, 3);
        }
    });
}

#[test]
fn a_response_that_is_longer_than_expected_waits_for_memory() {
    let server = start(&["--max-client-memory-bytes=500000000", "--election-timeout=20000"]);
    run_successfully(&server, "limit gate answers_whole bytes=1MiB");
    block_on(async {
        let mut client = Client::connect(&server).await;
        for first in (0..1_500).step_by(100) {
            let puts = (first..first + 100).map(|n| put(format!("k{n}"), "").op());
            client.txn(unconditional_txn(Vec::from_iter(puts))).await.expect("the keys are stored");
        }
        // The estimate for so many keys uses their average size.
        for key in ["kx", "ky"] {
            client.set(key, vec![b'v'; MIB]).await;
        }
        let last = RangeRequest { limit: 2, sort_order: SortOrder::Descend as i32, ..get_range("k", "l") };
        let transaction = unconditional_txn([put("a", "").op(), last.op()]);
        for response in join_all((0..20).map(async |_| client.clone().txn(transaction.clone()).await)).await {
            assert_eq!(response.expect("a response").encoded_len() / MIB, 2);
        }
    });
}

#[test]
fn a_branch_that_will_not_run_makes_no_transaction_wait() {
    let server = start(&["--election-timeout=20000"]);
    block_on(async {
        let (mut client, mut calls) = (Client::connect(&server).await, JoinSet::new());
        let revision = client.set("large", vec![b'v'; MIB]).await;
        let is_unchanged = compare("large", CompareResult::Equal, TargetUnion::ModRevision(revision));
        let transaction = conditional_txn([is_unchanged], [put("a", "").op()], vec![get("large").op(); 60]);
        run_successfully(&server, "limit actor apply state=paused");
        for (mut client, transaction) in vec![(client, transaction); 10] {
            calls.spawn(async move { client.txn(transaction).await.expect("a response").succeeded });
        }
        wait_for_proposals(&server, "slots_used", 10).await;
        run_successfully(&server, "limit actor apply state=running");
        assert_eq!(calls.join_all().await, [true; 10]);
    });
}

#[test]
fn a_new_budget_also_applies_to_long_writes_that_already_wait() {
    let server = start(&["--election-timeout=20000"]);
    run_successfully(&server, "limit gate long_writes bytes=1MiB");
    block_on(async {
        let mut client = Client::connect_from(&server, OTHER_ADDRESS).await;
        for n in 0..3 {
            let puts = Vec::from_iter((0..100).map(|key| put(format!("/p/{n}/{key}"), "").op()));
            client.txn(unconditional_txn(puts)).await.expect("the puts succeed");
        }
        // One of these fills the gate.
        let exists = compare("/p/", CompareResult::Greater, TargetUnion::Version(0));
        let all_exist = Compare { range_end: "/p0".into(), ..exists };
        let transaction = TxnRequest { compare: vec![all_exist; 120], ..unconditional_txn([put("a", "").op()]) };
        run_successfully(&server, "limit actor apply state=paused");
        let mut calls = JoinSet::new();
        for (mut client, transaction) in vec![(client, transaction); 100] {
            calls.spawn(async move { client.txn(transaction).await.is_ok() });
        }
        eventually_async(async || get_json(&server, "/gates/long_writes")["waiting"] == 99).await;
        run_successfully(&server, &format!("limit owner {OTHER_ADDRESS} requests_per_second=1 --member=m0"));
        run_successfully(&server, "limit actor apply state=running");
        let served = calls.join_all().await.into_iter().filter(|is_served| *is_served).count();
        assert!((1..50).contains(&served), "{served} of 100 were served");
    });
}
