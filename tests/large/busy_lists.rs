//! Long lists beside compactions, slow clients and too many other lists.

use std::{
    io::{Read, Write},
    net::TcpStream,
    sync::atomic::{AtomicUsize, Ordering::Relaxed},
    time::Duration,
};

use actd_client::pb::etcdserverpb::RangeResponse;
use bytes::Bytes;
use common::{
    Client, Server,
    calls::{TIMEOUT, get, records},
    eventually,
    raw::channel,
};
use futures_util::future::join_all;
use prost::Message;
use tokio::time::timeout;
use tonic::{Streaming, transport::Endpoint};

use crate::{
    http::proxy::Proxy,
    large::long_lists::{gate_metric, get_all, key, put_keys, read_range, start_range, value},
    support::{run_successfully, start},
};

const KEYS: usize = 160;
const VALUE_BYTES: usize = 64 << 10;

async fn start_with_keys(flags: &[&str]) -> (Server, Client) {
    let server = start(flags);
    let mut client = Client::connect(&server).await;
    put_keys(&mut client, KEYS, VALUE_BYTES).await;
    (server, client)
}

/// Replaces the last row, and deletes the old one from the store.
async fn overtake(client: &mut Client) {
    let revision = client.set(key(KEYS - 1), "new").await;
    client.compact(revision, true).await.unwrap();
}

async fn expect_old_rows(mut list: Streaming<Bytes>) {
    let rows = RangeResponse::decode(list.message().await.unwrap().unwrap()).unwrap();
    assert!(records(&rows.kvs).into_iter().map(|kv| kv.value).eq((0..KEYS).map(|n| value(n, VALUE_BYTES))));
}

#[tokio::test]
async fn a_compaction_ends_a_range_stream_but_no_range() {
    let (server, mut client) = start_with_keys(&[]).await;
    let ranges = || server.metric("etcd_mvcc_range_total").unwrap();
    let earlier_ranges = ranges();
    let list = start_range(channel(&server).await, &get_all()).await.unwrap();
    let mut kv = Client::connect(&server).await.kv.max_decoding_message_size(usize::MAX);
    let mut parts = kv.range_stream(get_all()).await.unwrap().into_inner();
    assert_eq!(ranges() - earlier_ranges, 2.0);
    overtake(&mut client).await;
    run_successfully(&server, "defrag");
    expect_old_rows(list).await;
    let error = loop {
        match parts.message().await {
            Ok(part) => assert!(part.is_some(), "the stream is complete"),
            Err(error) => break error,
        }
    };
    assert_eq!(error.message(), "etcdserver: mvcc: required revision has been compacted");
}

#[tokio::test]
#[ignore = "slow"]
async fn a_list_whose_rows_have_expired_can_be_repeated() {
    let (server, mut client) = start_with_keys(&[]).await;
    let kept = start_range(channel(&server).await, &get_all()).await.unwrap();
    let mut expired = start_range(channel(&server).await, &get_all()).await.unwrap();
    overtake(&mut client).await;
    // The time is what this test is about.
    tokio::time::sleep(Duration::from_secs(30)).await;
    expect_old_rows(kept).await;
    tokio::time::sleep(Duration::from_secs(50)).await;
    let error = format!("{:?}", expired.message().await.unwrap_err());
    assert!(error.contains("REFUSED_STREAM, Remote"), "{error}");
    assert_eq!(read_range(channel(&server).await, &get_all()).await.unwrap().kvs.len(), KEYS);
}

#[tokio::test(flavor = "multi_thread")]
async fn lists_through_the_gateway_and_the_proxy_survive_compactions() {
    let (server, mut client) = start_with_keys(&[]).await;
    let proxy = Proxy::start("grpc-proxy", std::slice::from_ref(&server), &[]);
    let proxied = Endpoint::from_shared(format!("http://127.0.0.1:{}", proxy.port)).unwrap().connect().await.unwrap();
    let port = server.client_port;
    let list_as_json = move || {
        let body = r#"{"key":"AA==","range_end":"AA=="}"#;
        let mut socket = TcpStream::connect(("127.0.0.1", port)).unwrap();
        write!(socket, "POST /v3/kv/range HTTP/1.0\r\nContent-Length: {}\r\n\r\n{body}", body.len()).unwrap();
        let mut response = String::new();
        socket.read_to_string(&mut response).unwrap();
        response.matches("\"mod_revision\"").count()
    };
    let lists = async {
        for _ in 0..3 {
            assert_eq!(read_range(proxied.clone(), &get_all()).await.unwrap().kvs.len(), KEYS);
            assert_eq!(tokio::task::spawn_blocking(list_as_json).await.unwrap(), KEYS);
        }
    };
    let compactions = async {
        loop {
            let revision = client.set(key(KEYS - 1), "new").await;
            client.compact(revision, false).await.unwrap();
        }
    };
    tokio::select! {
        () = lists => {}
        () = compactions => {}
    }
}

#[tokio::test]
async fn slow_lists_leave_memory_for_gets_and_still_finish() {
    let (server, mut client) = start_with_keys(&["--max-client-memory-bytes=33554432"]).await;
    let mut lists = Vec::new();
    for _ in 0..28 {
        lists.push(start_range(channel(&server).await, &get_all()).await.unwrap());
    }
    let metric = |name| gate_metric(&server, "answers_unread", name);
    let limit = metric("actd_gate_bytes");
    eventually("the lists hold much memory", || metric("actd_gate_bytes_used") > limit / 3);
    assert_eq!(client.range(get(key(0))).await.unwrap().kvs.len(), 1);
    assert!(metric("actd_gate_bytes_used") < limit - (1 << 20));
    for list in lists {
        expect_old_rows(list).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn a_list_that_has_begun_ends_before_all_others_begin() {
    const LISTS: usize = 100;
    let (server, _) = start_with_keys(&[]).await;
    run_successfully(&server, "limit gate lists slots=1");
    let channels = join_all((0..LISTS).map(|_| channel(&server))).await;
    let begun = &AtomicUsize::new(0);
    let list = async |channel| {
        let mut list = start_range(channel, &get_all()).await.unwrap();
        begun.fetch_add(1, Relaxed);
        list.message().await.unwrap().unwrap();
        begun.load(Relaxed)
    };
    let begun_at_each_end = timeout(4 * TIMEOUT, join_all(channels.into_iter().map(list))).await.unwrap();
    assert!(begun_at_each_end.iter().any(|begun| *begun < LISTS), "{begun_at_each_end:?}");
}
