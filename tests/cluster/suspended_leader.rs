//! Requests that wait in the sockets of a leader whose process is suspended with SIGSTOP. When the process continues,
//! it may handle these requests before it learns that another member has become the leader.

use std::net::Ipv4Addr;

use actd_client::pb::{
    etcdserverpb::{LeaseGrantRequest, LeaseKeepAliveRequest, LeaseRevokeRequest, PutRequest, RangeRequest},
    record::KeyValue,
};
use common::{Client, eventually_async};
use tokio::task::JoinSet;
use tonic::{Code, transport::Endpoint};

use crate::cluster::{
    WRITERS,
    load::Load,
    members::{Cluster, Member, TIMEOUT},
    rounds, run, run_without_fault, sockets,
};

/// Source address of the requests to the suspended leader. It distinguishes their connections from those of the other
/// clients.
const SOURCE_ADDRESS: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 9);
const READERS: usize = 8;
const KEY: &str = "stopped";
const WRITES_PER_STEP: usize = 60;

async fn connect_from_source_address(member: &Member) -> Client {
    let endpoint = Endpoint::from_shared(member.endpoint())
        .expect("the address is valid")
        .local_address(Some(SOURCE_ADDRESS.into()));
    Client::from_channel(endpoint.connect().await.expect("the server accepts connections"))
}

/// Waits until there are `count` connections from `SOURCE_ADDRESS`, and `wanted` is true for the number of unread bytes
/// in each of them. After a timeout, panics with the text `problem`.
async fn wait_for_unread_bytes(member: &Member, count: usize, problem: &str, wanted: impl Fn(u64) -> bool) {
    eventually_async(async || {
        let unread_bytes = sockets::unread_bytes(member.client_port, SOURCE_ADDRESS);
        let is_expected = unread_bytes.len() == count && unread_bytes.iter().all(|bytes| wanted(*bytes));
        is_expected.then_some(()).ok_or((problem, unread_bytes))
    })
    .await;
}

/// Puts `value` through `member`, and retries until this member knows the leader. Returns the revision of the put.
async fn put_with_retries(member: &Member, value: String) -> i64 {
    let mut kv = member.client().kv;
    let request = PutRequest { key: KEY.into(), value: value.into(), ..Default::default() };
    let answer = eventually_async(async || kv.put(request.clone()).await).await;
    answer.into_inner().header.expect("the response has a header").revision
}

async fn revoke(member: &Member, id: i64) {
    let mut lease = member.client().lease;
    eventually_async(async || match lease.lease_revoke(LeaseRevokeRequest { id }).await {
        Err(e) if e.code() != Code::NotFound => Err(e),
        _ => Ok(()),
    })
    .await;
}

/// The result of a request. There is no variant for a wrong response, because it makes the test fail at once.
enum RequestResult {
    Correct,
    Refused,
}

#[test]
#[ignore = "slow"]
fn requests_to_a_suspended_leader_get_no_stale_responses() {
    // Reference: semantics.md D-17, L-11
    run(|| async {
        let cluster = Cluster::start(3, &[]).await;
        let load = Load::start(&cluster, WRITERS, 14);
        let (mut correct, mut refused) = (0, 0);
        for round in 0..rounds() {
            let leader = run_without_fault(&cluster, &load, WRITES_PER_STEP).await;
            let (suspended, other) = (&cluster.members[leader], &cluster.members[(leader + 1) % 3]);
            put_with_retries(other, format!("before-{round}")).await;
            let grant = LeaseGrantRequest { ttl: 60, id: 0 };
            let id = other.client().lease.lease_grant(grant).await.expect("the lease is granted").into_inner().id;

            // Opens and uses the connections before the leader is suspended.
            let range = RangeRequest { key: KEY.into(), ..Default::default() };
            let mut readers = Vec::new();
            for _ in 0..READERS {
                let mut kv = connect_from_source_address(suspended).await.kv;
                kv.range(range.clone()).await.expect("the read succeeds");
                readers.push(kv);
            }
            let mut renewer = connect_from_source_address(suspended).await.lease;
            let (sender, requests) = tokio::sync::mpsc::channel(1);
            sender.send(LeaseKeepAliveRequest { id }).await.expect("the receiver exists");
            let requests = tokio_stream::wrappers::ReceiverStream::new(requests);
            let mut renewals = renewer.lease_keep_alive(requests).await.expect("the stream opens").into_inner();
            assert_eq!(renewals.message().await.expect("a response").map(|answer| answer.ttl), Some(60));
            wait_for_unread_bytes(suspended, READERS + 1, "the member does not read its requests", |bytes| bytes == 0)
                .await;

            suspended.pause();
            let value = format!("after-{round}");
            let revision = put_with_retries(other, value.clone()).await;
            revoke(other, id).await;

            let mut requests_in_flight: JoinSet<RequestResult> = JoinSet::new();
            for mut kv in readers {
                let (range, value) = (range.clone(), value.clone());
                requests_in_flight.spawn(async move {
                    let Ok(answer) = kv.range(range).await else { return RequestResult::Refused };
                    let answer = answer.into_inner();
                    let row: KeyValue = prost::Message::decode(answer.kvs[0].0.clone()).expect("a row");
                    assert_eq!(row.value, value, "a stale read");
                    assert!(answer.header.expect("the response has a header").revision >= revision, "a stale header");
                    RequestResult::Correct
                });
            }
            requests_in_flight.spawn(async move {
                sender.send(LeaseKeepAliveRequest { id }).await.expect("the receiver exists");
                let Ok(Some(answer)) = renewals.message().await else { return RequestResult::Refused };
                assert_eq!(answer.ttl, 0, "a revoked lease was renewed");
                RequestResult::Correct
            });
            wait_for_unread_bytes(suspended, READERS + 1, "the requests do not arrive", |bytes| bytes > 0).await;

            suspended.resume();
            let answers = tokio::time::timeout(TIMEOUT, requests_in_flight.join_all()).await.expect("timed out");
            assert_eq!(answers.len(), READERS + 1);
            for answer in answers {
                match answer {
                    RequestResult::Correct => correct += 1,
                    RequestResult::Refused => refused += 1,
                }
            }
        }
        println!("responses of suspended leaders: {correct} correct, {refused} refused");
        println!("{:?}", load.finish(&cluster).await);
    });
}
