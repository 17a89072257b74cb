//! Tests range responses that are too large to keep in memory at once. The server reads the records in chunks while it
//! sends the response, and limits the memory that all these responses use together. The client receives the same
//! messages as from etcd. `LONG_LISTS_MIB` sets the size of the concurrent lists.

use std::time::{Duration, Instant};

use actd_client::pb::etcdserverpb::{
    PutRequest, RangeRequest, RangeResponse, RequestOp, SnapshotRequest, TxnRequest, WatchCreateRequest, WatchRequest,
    request_op::Request, response_op::Response, watch_request::RequestUnion,
};
use bytes::Bytes;
use common::{
    Client, Server, eventually_async,
    raw::{RawCodec, channel},
};
use http::uri::PathAndQuery;
use prost::Message;
use tonic::{Code, Status, Streaming, transport::Channel};

fn start() -> Server {
    Server::start(&common::server_under_test(), &["--quota-backend-bytes=0"])
}

/// Starts a range request. The test reads the response later. Until then, the server can send only as much as the
/// flow-control window allows.
pub async fn start_range(channel: Channel, req: &RangeRequest) -> Result<Streaming<Bytes>, Status> {
    let mut grpc = tonic::client::Grpc::new(channel).max_decoding_message_size(usize::MAX);
    grpc.ready().await.expect("the connection is open");
    let path = PathAndQuery::from_static("/etcdserverpb.KV/Range");
    let request = tonic::Request::new(Bytes::from(req.encode_to_vec()));
    grpc.server_streaming(request, path, RawCodec).await.map(tonic::Response::into_inner)
}

pub async fn read_range(channel: Channel, req: &RangeRequest) -> Result<RangeResponse, Status> {
    let mut stream = start_range(channel, req).await?;
    let message = stream.message().await?.expect("the stream contains a message");
    assert!(stream.message().await?.is_none(), "a second message");
    Ok(RangeResponse::decode(message).expect("a range response"))
}

pub fn get_all() -> RangeRequest {
    RangeRequest { key: b"\0".as_slice().into(), range_end: b"\0".as_slice().into(), ..Default::default() }
}

pub fn key(n: usize) -> String {
    format!("key-{n:08}")
}

pub fn value(n: usize, bytes: usize) -> Bytes {
    let mut value = format!("{n}:").into_bytes();
    value.resize(bytes, b'a' + (n % 26) as u8);
    value.into()
}

pub async fn put_keys(client: &mut Client, count: usize, value_bytes: usize) {
    for n in 0..count {
        let put = PutRequest { key: key(n).into(), value: value(n, value_bytes), ..Default::default() };
        client.kv.put(put).await.expect("the put succeeds");
    }
}

/// Returns a value from the `/proc` status of the server process, in KiB. `VmRSS` is the current memory use, `VmHWM`
/// its maximum.
fn read_memory_kib(server: &Server, name: &str) -> u64 {
    let status =
        std::fs::read_to_string(format!("/proc/{}/status", server.pid())).expect("read the status of the process");
    let line = status.lines().find(|line| line.starts_with(name)).expect("the metric exists");
    line.split_whitespace().nth(1).and_then(|n| n.parse().ok()).expect("the value is a number")
}

#[tokio::test]
#[ignore = "needs an idle machine"]
async fn long_responses_contain_the_same_records_as_short_pages() {
    let server = start();
    let mut client = Client::connect(&server).await;
    const KEYS: usize = 2_500;
    put_keys(&mut client, KEYS, 2_000).await;
    for n in [3, 1_700, 2_499] {
        let put = PutRequest { key: key(n).into(), value: value(n, 30_000), ..Default::default() };
        client.kv.put(put).await.expect("the put succeeds");
    }
    let channel = channel(&server).await;

    // Reads all keys in pages of 100 keys. Each page is a short response.
    let read_pages = async |revision: i64, keys_only: bool| {
        let (mut kvs, mut start_key) = (Vec::new(), Bytes::from_static(b"\0"));
        loop {
            let req = RangeRequest { key: start_key, limit: 100, revision, keys_only, ..get_all() };
            let page = read_range(channel.clone(), &req).await.expect("the range request succeeds");
            kvs.extend(page.kvs);
            if !page.more {
                return kvs;
            }
            start_key = [key(kvs.len() - 1).as_bytes(), b"\0"].concat().into();
        }
    };
    let newest_revision = 1 + KEYS as i64 + 3;
    let current_kvs = read_pages(0, false).await;
    let old_kvs = read_pages(newest_revision - 3, false).await;
    let kvs_without_values = read_pages(0, true).await;
    assert_eq!((current_kvs.len(), old_kvs.len(), kvs_without_values.len()), (KEYS, KEYS, KEYS));
    assert!(current_kvs != old_kvs && current_kvs != kvs_without_values);

    let summary = |answer: &RangeResponse| {
        let header = answer.header.as_ref().expect("the response has a header");
        assert!(header.cluster_id != 0 && header.member_id != 0 && header.raft_term != 0);
        (header.revision, answer.count, answer.more)
    };
    let all = read_range(channel.clone(), &get_all()).await.expect("a response");
    assert_eq!(summary(&all), (newest_revision, KEYS as i64, false));
    assert!(all.kvs == current_kvs);
    let serializable = RangeRequest { serializable: true, ..get_all() };
    assert!(read_range(channel.clone(), &serializable).await.expect("a response") == all);
    let pinned = RangeRequest { revision: newest_revision - 3, ..get_all() };
    let pinned = read_range(channel.clone(), &pinned).await.expect("a response");
    assert_eq!(summary(&pinned), (newest_revision, KEYS as i64, false));
    assert!(pinned.kvs == old_kvs);
    let limited = RangeRequest { limit: 1_800, ..get_all() };
    let limited = read_range(channel.clone(), &limited).await.expect("a response");
    assert_eq!(summary(&limited), (newest_revision, KEYS as i64, true));
    assert!(limited.kvs == current_kvs[..1_800]);
    let keys_only = RangeRequest { keys_only: true, ..get_all() };
    let keys_only = read_range(channel.clone(), &keys_only).await.expect("a response");
    assert_eq!(summary(&keys_only), (newest_revision, KEYS as i64, false));
    assert!(keys_only.kvs == kvs_without_values);
    let one = RangeRequest { key: key(3).into(), ..Default::default() };
    assert!(read_range(channel.clone(), &one).await.expect("a response").kvs == current_kvs[3..4]);

    // Reads the same range with a sort order, and in a transaction.
    let sorted = RangeRequest { sort_order: 2, ..get_all() };
    let sorted = read_range(channel.clone(), &sorted).await.expect("a response");
    assert_eq!(summary(&sorted), (newest_revision, KEYS as i64, false));
    assert!(sorted.kvs.iter().eq(current_kvs.iter().rev()));
    let op = |range| RequestOp { request: Some(Request::RequestRange(range)) };
    let txn = TxnRequest { success: vec![op(get_all()), op(get_all())], ..Default::default() };
    let mut kv = client.kv.clone().max_decoding_message_size(usize::MAX);
    let answer = kv.txn(txn).await.expect("a response").into_inner();
    assert_eq!(answer.responses.len(), 2);
    for op in answer.responses {
        let Some(Response::ResponseRange(range)) = op.response else { panic!("not a range") };
        assert!(range.kvs == current_kvs);
    }

    // Reads the same range as a stream.
    let mut parts = kv.range_stream(get_all()).await.expect("the stream opens").into_inner();
    let mut kvs = Vec::new();
    while let Some(part) = parts.message().await.expect("a part") {
        kvs.extend(part.range_response.expect("a response in the part").kvs);
    }
    assert!(kvs == current_kvs);

    let future = RangeRequest { revision: newest_revision + 1, ..get_all() };
    let refused = read_range(channel, &future).await.expect_err("a future revision");
    assert_eq!(refused.message(), "etcdserver: mvcc: required revision is a future revision");
}

/// Number of clients that read at the same time.
const READERS: u64 = 20;
/// The memory of the server must not grow by more than this. All responses together are much larger.
const GROWTH_MIB_MAX: u64 = 160;

fn is_deadline_exceeded(status: &Status) -> bool {
    (status.code(), status.message()) == (Code::DeadlineExceeded, "context deadline exceeded")
}

fn is_reset_with_cancel(status: &Status) -> bool {
    format!("{status:?}").contains("CANCEL")
}

#[tokio::test]
#[ignore = "needs an idle machine"]
async fn open_streams_end_at_their_deadline() {
    let server = start();
    let mut client = Client::connect(&server).await;
    put_keys(&mut client, 400, 64 << 10).await;
    fn with_deadline<T>(message: T) -> tonic::Request<T> {
        // The client enforces this timeout only until the response begins. After that, only the server ends the stream.
        let mut request = tonic::Request::new(message);
        request.metadata_mut().insert("grpc-timeout", "2S".parse().expect("a value"));
        request
    }
    let mut parts = client.kv.range_stream(with_deadline(get_all())).await.expect("the stream opens").into_inner();
    parts.message().await.expect("a part").expect("a part");
    let mut backup =
        client.maintenance.snapshot(with_deadline(SnapshotRequest {})).await.expect("the stream opens").into_inner();
    backup.message().await.expect("a part").expect("a part");

    let create = WatchCreateRequest { key: "k".into(), ..Default::default() };
    let create = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    let requests = tokio_stream::StreamExt::chain(tokio_stream::once(create), tokio_stream::pending());
    let mut watching = client.watch.watch(with_deadline(requests)).await.expect("the stream opens").into_inner();
    assert!(watching.message().await.expect("a response").expect("a response").created);
    let ended = tokio::time::timeout(Duration::from_secs(30), watching.message()).await.expect("timed out");
    let status = ended.expect_err("an error");
    // The gRPC library of etcd may reset the stream before it sends the status.
    let may_reset = std::env::var_os("ACTD_UNDER_TEST").is_some();
    assert!(is_deadline_exceeded(&status) || (may_reset && is_reset_with_cancel(&status)), "watch: {status}");

    // The test has not read the range stream and the backup stream since their first messages. A status cannot follow
    // a part of a message, so the server then resets the stream.
    let status = loop {
        match parts.message().await {
            Ok(part) => assert!(part.is_some(), "the range ended without an error"),
            Err(status) => break status,
        }
    };
    assert!(is_deadline_exceeded(&status) || is_reset_with_cancel(&status), "range: {status}");
    let status = loop {
        match backup.message().await {
            Ok(part) => assert!(part.is_some(), "the backup ended without an error"),
            Err(status) => break status,
        }
    };
    assert!(is_deadline_exceeded(&status) || is_reset_with_cancel(&status), "backup: {status}");
}

#[tokio::test]
#[ignore = "needs an idle machine"]
async fn concurrent_long_responses_share_limited_memory() {
    let list_mib = std::env::var("LONG_LISTS_MIB").ok().and_then(|n| n.parse().ok()).unwrap_or(48);
    const VALUE_BYTES: usize = 32 << 10;
    let server = start();
    let mut client = Client::connect(&server).await;
    put_keys(&mut client, (list_mib << 20) / VALUE_BYTES, VALUE_BYTES).await;
    // This first read fills the caches of the server. Their memory does not count for the limit.
    let response = read_range(channel(&server).await, &get_all()).await.expect("a response");
    let (response_bytes, count) = (response.encoded_len(), response.count);
    drop(response);
    let before = read_memory_kib(&server, "VmRSS");
    let cpu = || server.metric("process_cpu_seconds_total").expect("CPU time");
    let cpu_before = cpu();

    let began = Instant::now();
    let mut lists = Vec::new();
    for _ in 0..READERS {
        let channel = channel(&server).await;
        lists.push(tokio::spawn(async move {
            let mut stream = start_range(channel, &get_all()).await?;
            // Waits until the responses for all clients have started. Then reads this response to its end.
            tokio::time::sleep(Duration::from_secs(3)).await;
            let message = stream.message().await?.expect("the stream contains a message");
            Ok::<_, Status>(message.len())
        }));
    }
    for list in lists {
        assert_eq!(list.await.expect("the task does not panic").expect("a response"), response_bytes);
    }
    let peak = read_memory_kib(&server, "VmHWM");
    println!(
        "{READERS} lists of {list_mib} MiB ({count} keys): resident {} MiB before, {} MiB at most, {:.1?}, {:.1} s of CPU",
        before >> 10,
        peak >> 10,
        began.elapsed(),
        cpu() - cpu_before,
    );
    assert!(peak.saturating_sub(before) < GROWTH_MIB_MAX << 10, "grew from {before} KiB to {peak} KiB");
}

/// Returns the value of the metric `name` for the gate `gate`.
pub fn gate_metric(server: &Server, gate: &str, name: &str) -> u64 {
    let text = common::http_get(server.client_port, "/metrics").expect("read /metrics");
    let line = text.lines().find(|line| line.starts_with(&format!("{name}{{gate=\"{gate}\"}}")));
    line.and_then(|line| line.rsplit(' ').next()?.parse::<f64>().ok()).expect("the value is a number") as u64
}

fn get_all_descending() -> RangeRequest {
    RangeRequest { sort_order: 2, ..get_all() }
}

/// Timeout for a read while other clients do not read their responses. It includes a reserve for a busy machine.
const READ_TIMEOUT: Duration = Duration::from_secs(30);

#[tokio::test]
#[ignore = "needs an idle machine"]
async fn slow_clients_do_not_block_long_reads_of_others() {
    const CLIENTS: usize = 80;
    const KEYS: usize = 128;
    // Large chunks can then use 72 MiB.
    let server = Server::start(&common::server_under_test(), &["--max-client-memory-bytes=268435456"]);
    let mut client = Client::connect(&server).await;
    put_keys(&mut client, KEYS, 64 << 10).await;
    let before = read_memory_kib(&server, "VmRSS");
    let mut unread = Vec::new();
    for _ in 0..CLIENTS {
        unread.push(start_range(channel(&server).await, &get_all()).await.expect("the response begins"));
    }
    // Streamed ranges share the memory limit with the unary ranges above.
    let mut unread_parts = Vec::new();
    for _ in 0..CLIENTS {
        let mut kv = Client::connect(&server).await.kv.max_decoding_message_size(usize::MAX);
        unread_parts.push(kv.range_stream(get_all()).await.expect("the stream opens").into_inner());
    }
    eventually_async(async || {
        ({ gate_metric(&server, "answers_unread", "actd_gate_bytes_used") > 70 << 20 })
            .then_some(())
            .ok_or("the memory for large chunks is used up")
    })
    .await;

    let list = tokio::time::timeout(READ_TIMEOUT, read_range(channel(&server).await, &get_all())).await;
    assert_eq!(list.expect("timed out").expect("a response").kvs.len(), KEYS);
    let mut other = Client::connect(&server).await.kv.max_decoding_message_size(usize::MAX);
    let parts = tokio::time::timeout(READ_TIMEOUT, async {
        let (mut parts, mut keys) = (other.range_stream(get_all()).await?.into_inner(), 0);
        while let Some(part) = parts.message().await? {
            keys += part.range_response.expect("a response in the part").kvs.len();
        }
        Ok::<_, Status>(keys)
    });
    assert_eq!(parts.await.expect("timed out").expect("the stream opens"), KEYS);
    let sorted = tokio::time::timeout(READ_TIMEOUT, read_range(channel(&server).await, &get_all_descending())).await;
    assert_eq!(sorted.expect("timed out").expect("a response").kvs.len(), KEYS);
    let grown = read_memory_kib(&server, "VmHWM").saturating_sub(before) >> 10;
    assert!(grown < GROWTH_MIB_MAX, "grew by {grown} MiB");

    // The slow clients still receive complete responses.
    for mut stream in unread {
        let message = stream.message().await.expect("a response").expect("the stream contains a message");
        assert_eq!(RangeResponse::decode(message).expect("a range response").kvs.len(), KEYS);
    }
    for mut parts in unread_parts {
        let mut keys = 0;
        while let Some(part) = parts.message().await.expect("a part") {
            keys += part.range_response.expect("a response in the part").kvs.len();
        }
        assert_eq!(keys, KEYS);
    }
    eventually_async(async || {
        (gate_metric(&server, "answers_unread", "actd_gate_bytes_used") == 0)
            .then_some(())
            .ok_or("the memory is released")
    })
    .await;
}

#[tokio::test]
#[ignore = "needs an idle machine"]
async fn unread_responses_are_cancelled_if_memory_is_needed() {
    const CLIENTS: usize = 3;
    const KEYS: usize = 48 << 4; // 48 MiB in values of 64 KiB
    let server = start();
    let mut client = Client::connect(&server).await;
    put_keys(&mut client, KEYS, 64 << 10).await;
    let used = |server: &Server| gate_metric(server, "answers_whole", "actd_gate_bytes_used");
    // A response to a slow client is kept as long as no other request needs the memory.
    let mut slow = start_range(channel(&server).await, &get_all_descending()).await.expect("the response begins");
    let reserved = used(&server);
    assert!(reserved > 48 << 20, "only {reserved} bytes are reserved while the response is not sent completely");
    tokio::time::sleep(Duration::from_secs(2)).await;
    assert_eq!(used(&server), reserved, "the response must be kept while no other request needs the memory");
    let message = slow.message().await.expect("a response").expect("the stream contains a message");
    assert_eq!(RangeResponse::decode(message).expect("a range response").kvs.len(), KEYS);
    eventually_async(async || (used(&server) == 0).then_some(()).ok_or("the memory is released")).await;

    let before = read_memory_kib(&server, "VmRSS");
    let mut unread = Vec::new();
    for _ in 0..CLIENTS {
        // Each response starts when the server has closed the previous connection, which releases the memory.
        unread.push(start_range(channel(&server).await, &get_all_descending()).await.expect("the response begins"));
    }
    let sorted = tokio::time::timeout(READ_TIMEOUT, read_range(channel(&server).await, &get_all_descending())).await;
    assert_eq!(sorted.expect("timed out").expect("a response").kvs.len(), KEYS);
    for mut stream in unread {
        stream.message().await.expect_err("the server has closed the connection");
    }
    let grown = read_memory_kib(&server, "VmHWM").saturating_sub(before) >> 10;
    assert!(grown < GROWTH_MIB_MAX, "grew by {grown} MiB");
    eventually_async(async || (used(&server) == 0).then_some(()).ok_or("the memory is released")).await;
}

#[tokio::test]
#[ignore = "needs an idle machine"]
async fn cancelled_reads_stay_within_the_memory_limit() {
    const LIST_MIB: u64 = 80;
    const KEYS: usize = (LIST_MIB as usize) << 4; // in values of 64 KiB
    let server = start();
    let mut client = Client::connect(&server).await;
    put_keys(&mut client, KEYS, 64 << 10).await;
    let before = read_memory_kib(&server, "VmRSS");
    let channel = channel(&server).await;
    for n in 0..100 {
        // When the timeout expires, the client resets the stream, while the server still reads the range.
        let timeout = Duration::from_millis(2 + n % 7);
        let _ = tokio::time::timeout(timeout, start_range(channel.clone(), &get_all_descending())).await;
    }
    let sorted = tokio::time::timeout(READ_TIMEOUT, read_range(channel, &get_all_descending())).await;
    assert_eq!(sorted.expect("timed out").expect("a response").kvs.len(), KEYS);
    let grown = read_memory_kib(&server, "VmHWM").saturating_sub(before) >> 10;
    // At most one response is in memory: as records, and in its encoded form. Everything else may use 100 MiB.
    assert!(grown < 2 * LIST_MIB + 100, "grew by {grown} MiB");
    let used = || gate_metric(&server, "answers_whole", "actd_gate_bytes_used");
    eventually_async(async || (used() == 0).then_some(()).ok_or("the memory is released")).await;
}
