//! Large values and large revisions reach every client that reads, and are in memory only once. The servers have so
//! little memory for clients that a copy for each stream would not fit.

use actd_client::pb::{
    etcdserverpb::{PutRequest, RangeRequest, WatchCreateRequest, WatchRequest, watch_request::RequestUnion},
    v3electionpb::{LeaderRequest, election_client::ElectionClient},
};
use base64::{Engine, prelude::BASE64_STANDARD};
use bytes::Bytes;
use common::{
    Client, EventRecord, Server,
    calls::{Op, TIMEOUT, WatchStream, delete_range, get, get_range, put, unconditional_txn},
    eventually_async,
    frames::{Connection, DATA, END_HEADERS, HEADERS, encode_call, encode_frame},
    raw::channel,
    tls::Authority,
};
use futures_util::{SinkExt, StreamExt, future::join_all};
use prost::Message;
use tokio::time::timeout;
use tonic::transport::Endpoint;

use crate::{
    http::{gateway::open_websocket, proxy::Proxy},
    support::get_json,
};

const MEMORY_FLAG: &str = "--max-client-memory-bytes=16777216";
const OBJECT_BYTES: usize = 8_000;
const SLOW_READER_LOG: &str = "closed a connection that was reading too slowly";

struct Scene {
    server: Server,
    /// `None` if the clients do not use TLS.
    authority: Option<Authority>,
}

impl Scene {
    fn plain() -> Self {
        Self { server: Server::start(common::actd(), &[MEMORY_FLAG]), authority: None }
    }

    fn with_tls() -> Self {
        let authority = Authority::generate();
        authority.sign("server");
        let flags = [&authority.server_flags("server")[..], &[MEMORY_FLAG.to_owned()]].concat();
        Self { server: Server::start_with_tls(common::actd(), &flags), authority: Some(authority) }
    }

    async fn connect(&self) -> Client {
        let Some(authority) = &self.authority else { return Client::connect(&self.server).await };
        let endpoint = Endpoint::from_shared(self.server.endpoint()).unwrap();
        Client::from_channel(endpoint.connect_with_connector(authority.connector()).await.unwrap())
    }

    async fn watch(&self, connections: usize, streams_each: usize, create: &WatchCreateRequest) -> Vec<WatchStream> {
        let mut streams = Vec::new();
        for _ in 0..connections {
            let client = self.connect().await;
            streams
                .extend(join_all((0..streams_each).map(|_| WatchStream::with_watcher(&client, create.clone()))).await);
        }
        streams
    }

    /// Returns a connection that never opens its flow-control window.
    fn watch_without_reading(&self, prefix: &str) -> Connection {
        let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(below(prefix))) }.encode_to_vec();
        let message = [&[0, 0, 0, 0, request.len() as u8][..], &request].concat();
        let mut connection = Connection::open(self.server.client_port);
        connection.send(&encode_frame(HEADERS, END_HEADERS, 1, &encode_call("/etcdserverpb.Watch/Watch"))).unwrap();
        connection.send(&encode_frame(DATA, 0, 1, &message)).unwrap();
        while connection.next(1).unwrap().kind != DATA {}
        connection
    }

    async fn wait_for_response_bytes(&self, expected: std::ops::Range<usize>) {
        eventually_async(async || {
            let bytes = self.server.metric(r#"actd_memory_bytes{part="responses"}"#).unwrap() as usize;
            expected.contains(&bytes).then_some(()).ok_or(format!("responses have {bytes} bytes, not {expected:?}"))
        })
        .await;
    }

    async fn wait_for_waiter(&self, gate: &str) {
        let waiting = || get_json(&self.server, &format!("/gates/{gate}"))["waiting"].as_u64().unwrap();
        eventually_async(async || (waiting() > 0).then_some(()).ok_or("nobody waits")).await;
    }
}

fn below(prefix: &str) -> WatchCreateRequest {
    let range_end = format!("{prefix}0").into();
    WatchCreateRequest { key: format!("{prefix}/").into(), range_end, prev_kv: true, ..Default::default() }
}

fn value(bytes: usize) -> Bytes {
    (0..bytes).map(|n| (n % 251) as u8).collect()
}

async fn put_objects(client: &mut Client, prefix: &str, count: usize) {
    let object = value(OBJECT_BYTES);
    for first in (0..count).step_by(100) {
        let puts = (first..first + 100).map(|n| put(format!("{prefix}/{n:05}"), object.clone()).op());
        client.txn(unconditional_txn(Vec::from_iter(puts))).await.unwrap();
    }
}

async fn delete_objects(client: &mut Client, prefix: &str) -> i64 {
    client.delete(delete_range(format!("{prefix}/"), format!("{prefix}0"))).await.unwrap().header.unwrap().revision
}

async fn expect_put(streams: &mut [WatchStream], value: &Bytes) {
    let check = async |stream: &mut WatchStream| assert!(stream.events(1).await.remove(0).kv.unwrap().value == value);
    join_all(streams.iter_mut().map(check)).await;
}

/// Expects one response with all deletions on each stream.
async fn expect_deletions(streams: &mut [WatchStream], count: usize) {
    let object = value(OBJECT_BYTES);
    let check = async |stream: &mut WatchStream| {
        let events = stream.next().await.events;
        assert_eq!(events.len(), count);
        assert!(events.iter().all(|event| EventRecord::decode_raw(event).prev_kv.unwrap().value == object));
    };
    join_all(streams.iter_mut().map(check)).await;
}

/// Fails if the highest memory of the process grows by `mib_max` during `work`.
async fn assert_growth_below(pid: u32, mib_max: u64, work: impl Future) {
    let peak_kib = || -> u64 {
        let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
        let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).unwrap();
        line.trim().trim_end_matches(" kB").parse().unwrap()
    };
    let before = peak_kib();
    work.await;
    let grown = peak_kib().saturating_sub(before) >> 10;
    assert!(grown < mib_max, "the process has grown by {grown} MiB");
}

async fn deliver_one_value(connections: usize, streams_each: usize, bytes: usize) {
    for scene in [Scene::plain(), Scene::with_tls()] {
        let mut streams = scene.watch(connections, streams_each, &below("a")).await;
        let deliver = async {
            scene.connect().await.set("a/key", value(bytes)).await;
            expect_put(&mut streams, &value(bytes)).await;
        };
        assert_growth_below(scene.server.pid(), 40, deliver).await;
        scene.wait_for_response_bytes(0..1).await;
    }
}

async fn deliver_one_deletion(connections: usize, objects: usize) {
    for scene in [Scene::plain(), Scene::with_tls()] {
        let mut client = scene.connect().await;
        put_objects(&mut client, "a", objects).await;
        let mut streams = scene.watch(connections, 1, &below("a")).await;
        let start_revision = delete_objects(&mut client, "a").await;
        streams.extend(scene.watch(1, 1, &WatchCreateRequest { start_revision, ..below("a") }).await);
        expect_deletions(&mut streams, objects).await;
        scene.wait_for_response_bytes(0..1).await;
    }
}

#[tokio::test]
async fn a_value_reaches_many_streams_of_one_connection() {
    deliver_one_value(1, 150, 500_000).await;
}

#[tokio::test]
async fn a_value_reaches_many_connections() {
    deliver_one_value(60, 1, 1_000_000).await;
}

#[tokio::test]
async fn a_large_deletion_reaches_many_connections() {
    deliver_one_deletion(12, 500).await;
}

#[tokio::test]
async fn a_deletion_above_the_memory_limit_is_delivered() {
    deliver_one_deletion(1, 2_500).await;
}

#[tokio::test]
async fn idle_streams_keep_no_buffers() {
    for scene in [Scene::plain(), Scene::with_tls()] {
        let mut client = scene.connect().await;
        let value = value(500_000);
        let mut idle = Vec::new();
        let deliver = async {
            for round in 0..10 {
                let mut streams = scene.watch(1, 16, &below(&format!("k{round}"))).await;
                client.set(format!("k{round}/key"), value.clone()).await;
                expect_put(&mut streams, &value).await;
                idle.push(streams);
            }
        };
        assert_growth_below(scene.server.pid(), 50, deliver).await;
    }
}

#[tokio::test]
async fn clients_that_do_not_read_are_closed_only_when_others_wait() {
    let scene = Scene::plain();
    let mut client = scene.connect().await;
    put_objects(&mut client, "a", 600).await;
    put_objects(&mut client, "b", 600).await;
    let mut stalled: Vec<_> = (0..10).map(|_| scene.watch_without_reading("a")).collect();
    let mut streams = scene.watch(1, 1, &below("b")).await;
    streams[0].create(below("c"));
    assert!(streams[0].next().await.created);

    delete_objects(&mut client, "a").await;
    scene.wait_for_response_bytes(600 * OBJECT_BYTES..660 * OBJECT_BYTES).await;
    let sorted = RangeRequest { sort_order: 2, ..get_range("b/", "b0") };
    assert_eq!(client.range(sorted).await.unwrap().kvs.len(), 600);
    assert!(!scene.server.log().contains(SLOW_READER_LOG));

    // One watcher of the stream waits for memory. The other one goes on, but a progress response must wait.
    let write = [delete_range("b/", "b0").op(), put("c/key", value(500_000)).op()];
    let revision = client.txn(unconditional_txn(write)).await.unwrap().header.unwrap().revision;
    streams[0].request_progress();
    expect_put(&mut streams, &value(500_000)).await;
    expect_deletions(&mut streams, 600).await;
    assert_eq!(streams[0].next().await.header.unwrap().revision, revision);

    scene.wait_for_response_bytes(0..1).await;
    assert!(scene.server.log().contains(SLOW_READER_LOG));
    for connection in &mut stalled {
        let end = std::iter::repeat_with(|| connection.next(1)).find_map(Result::err).unwrap();
        assert_ne!(end.kind(), std::io::ErrorKind::WouldBlock);
    }
}

#[tokio::test]
async fn a_get_takes_the_memory_of_unread_events() {
    let scene = Scene::plain();
    let mut client = scene.connect().await;
    let _stalled: Vec<_> = (0..10).map(|n| scene.watch_without_reading(&format!("k{n}"))).collect();
    let value = value(1_000_000);
    for n in 0..10 {
        client.set(format!("k{n}/key"), value.clone()).await;
    }
    scene.wait_for_waiter("answers_unread").await;
    assert_eq!(timeout(TIMEOUT, client.range(get("k0/key"))).await.unwrap().unwrap().kvs.len(), 1);
    assert!(scene.server.log().contains(SLOW_READER_LOG));
}

#[tokio::test]
async fn short_events_that_are_not_read_count_and_arrive_later() {
    let scene = Scene::plain();
    let mut client = scene.connect().await;
    let endpoint = Endpoint::from_shared(scene.server.endpoint()).unwrap().initial_stream_window_size(16 << 10);
    let reader = Client::from_channel(endpoint.connect().await.unwrap());
    let mut streams = join_all((0..20).map(|_| WatchStream::with_watcher(&reader, below("a")))).await;
    for n in 0..100 {
        client.set(format!("a/{n}"), value(OBJECT_BYTES)).await;
    }
    scene.wait_for_response_bytes(4 << 20..7 << 20).await;
    for events in join_all(streams.iter_mut().map(|stream| stream.events(100))).await {
        assert!(events.into_iter().map(|event| event.kv.unwrap().mod_revision).eq(2..102));
    }
}

#[tokio::test]
async fn many_calls_at_once_get_a_large_value() {
    let scene = Scene::plain();
    let client = scene.connect().await;
    let value = value(1_000_000);
    for n in 0..30 {
        client.clone().set(format!("election/{n}"), value.clone()).await;
    }
    let elections = ElectionClient::new(channel(&scene.server).await);
    let leader = async |_| elections.clone().leader(LeaderRequest { name: "election".into() }).await.map(drop).unwrap();
    timeout(TIMEOUT, join_all((0..30).map(leader))).await.unwrap();
    let replace = async |n| {
        client.clone().put(PutRequest { prev_kv: true, ..put(format!("election/{n}"), "") }).await.map(drop).unwrap()
    };
    timeout(TIMEOUT, join_all((0..30).map(replace))).await.unwrap();
}

#[tokio::test]
async fn a_value_reaches_many_observers() {
    let scene = Scene::plain();
    let mut client = scene.connect().await;
    client.set("election/1", "first").await;
    let mut elections = ElectionClient::new(channel(&scene.server).await);
    let mut observers = Vec::new();
    for _ in 0..60 {
        let mut leaders = elections.observe(LeaderRequest { name: "election".into() }).await.unwrap().into_inner();
        leaders.message().await.unwrap();
        observers.push(leaders);
    }
    let value = value(500_000);
    client.set("election/1", value.clone()).await;
    for leader in timeout(TIMEOUT, join_all(observers.iter_mut().map(|leaders| leaders.message()))).await.unwrap() {
        assert!(leader.unwrap().unwrap().kv.unwrap().decode_record().unwrap().value == value);
    }
}

#[tokio::test]
async fn a_value_reaches_many_websockets() {
    let scene = Scene::plain();
    let mut sockets = Vec::new();
    for _ in 0..60 {
        let mut socket = open_websocket(&scene.server, "/v3/watch").await;
        socket.send(r#"{"create_request":{"key":"YQ=="}}"#.into()).await.unwrap();
        socket.next().await.unwrap().unwrap();
        sockets.push(socket);
    }
    scene.connect().await.set("a", value(500_000)).await;
    let end = format!("{}\"}}}}]}}}}", BASE64_STANDARD.encode(value(500_000)));
    for message in timeout(TIMEOUT, join_all(sockets.iter_mut().map(|socket| socket.next()))).await.unwrap() {
        assert!(message.unwrap().unwrap().to_text().unwrap().ends_with(&end));
    }
}

#[tokio::test]
async fn the_watchers_of_a_proxy_share_a_value() {
    let scene = Scene::plain();
    let proxy = Proxy::start("grpc-proxy", std::slice::from_ref(&scene.server), &[]);
    let endpoint = Endpoint::from_shared(format!("http://127.0.0.1:{}", proxy.port)).unwrap();
    let client = Client::from_channel(endpoint.connect().await.unwrap());
    let mut streams = join_all((0..150).map(|_| WatchStream::with_watcher(&client, below("a")))).await;
    let deliver = async {
        scene.connect().await.set("a/key", value(500_000)).await;
        expect_put(&mut streams, &value(500_000)).await;
    };
    assert_growth_below(proxy.child.id(), 30, deliver).await;
}

/// Returns a server with the least memory for clients that it accepts. Its error names the minimum.
fn start_with_least_memory(request_bytes: usize) -> Server {
    let flags = ["--max-client-memory-bytes=2097152", &format!("--max-request-bytes={request_bytes}")];
    let mut server = Server::prepare_in(&std::env::temp_dir(), common::actd(), &flags);
    assert!(!server.run_to_end().success());
    let log = server.log();
    let (_, rest) = log.split_once("set it to at least ").expect("the error names the minimum");
    let minimum: String = rest.chars().take_while(char::is_ascii_digit).collect();
    server.add_flags(&[format!("--max-client-memory-bytes={minimum}")]);
    server.restart();
    server
}

#[tokio::test]
async fn the_least_memory_that_is_accepted_serves_the_largest_values() {
    for request_bytes in [200_000, 1_572_864, 6_000_000] {
        let server = start_with_least_memory(request_bytes);
        let mut client = Client::connect(&server).await;
        let value = Bytes::from(vec![7; request_bytes - 100]);
        let mut watch = WatchStream::with_watcher(&client, below("k")).await;
        let keys = 5_000_000 / request_bytes + 3;
        for key in (0..keys).chain([0]) {
            let put = PutRequest { prev_kv: true, ..put(format!("k/{key}"), value.clone()) };
            let (written, response) = tokio::join!(client.put(put), watch.next());
            assert!(written.is_ok() && response.events.len() == 1, "{:?}", written.err());
        }
        for (read, count) in [(get("k/0"), 1), (get_range("k/", "k0"), keys)] {
            assert_eq!(timeout(TIMEOUT, client.range(read)).await.unwrap().unwrap().kvs.len(), count);
        }
        let mut replay =
            WatchStream::with_watcher(&client, WatchCreateRequest { start_revision: 1, ..below("k") }).await;
        let mut events = 0;
        while events <= keys {
            events += replay.next().await.events.len();
        }
    }
}
