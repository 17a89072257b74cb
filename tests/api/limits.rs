//! Checks that requests beyond the limits and malformed requests get the same errors as from etcd, and that
//! disconnected clients leave no streams, watchers or permits behind. Codes such as G-10 name rules of etcd's behaviour
//! in `tests/data/reference/semantics.md`.

use std::{
    io::{ErrorKind, Read, Write},
    net::TcpStream,
    time::Duration,
};

use actd_client::pb::etcdserverpb::{
    LeaseKeepAliveRequest, MemberAddRequest, PutRequest, RangeRequest, SnapshotRequest, WatchCancelRequest,
    WatchCreateRequest, WatchRequest, watch_request::RequestUnion,
};
use bytes::Bytes;
use common::{
    Client, Server, eventually,
    raw::{RawCodec, channel},
};
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::{Code, Status};

const TIMEOUT: Duration = Duration::from_secs(30);

fn start(flags: &[&str]) -> Server {
    Server::start(&common::server_under_test(), flags)
}

fn runtime() -> tokio::runtime::Runtime {
    tokio::runtime::Builder::new_current_thread().enable_all().build().expect("create the runtime")
}

async fn send_raw_message(server: &Server, path: &'static str, message: &'static [u8]) -> Result<Bytes, Status> {
    let mut grpc = tonic::client::Grpc::new(channel(server).await);
    grpc.ready().await.expect("the connection is open");
    let path = http::uri::PathAndQuery::from_static(path);
    let request = tonic::Request::new(Bytes::from_static(message));
    grpc.unary(request, path, RawCodec).await.map(tonic::Response::into_inner)
}

/// Sends an uncompressed message whose `grpc-encoding` header is `encoding`. Returns the headers and data of the
/// response.
async fn call_with_encoding(
    server: &Server,
    path: &str,
    encoding: &str,
    message: &impl prost::Message,
) -> (http::HeaderMap, Vec<u8>) {
    let message = message.encode_to_vec();
    let data = [[0].as_slice(), &(message.len() as u32).to_be_bytes(), &message].concat();
    let request = http::Request::post(format!("{}{path}", server.endpoint()))
        .header("content-type", "application/grpc")
        .header("te", "trailers")
        .header("grpc-encoding", encoding)
        .body(tonic::body::Body::new(http_body_util::Full::new(Bytes::from(data))))
        .expect("a request");
    let mut channel = channel(server).await;
    std::future::poll_fn(|cx| tonic::codegen::Service::<http::Request<_>>::poll_ready(&mut channel, cx))
        .await
        .expect("the connection is open");
    let (head, body) = tonic::codegen::Service::call(&mut channel, request).await.expect("a response").into_parts();
    let data = http_body_util::BodyExt::collect(body).await.expect("read the body").to_bytes();
    (head.headers, data.to_vec())
}

fn put(value_bytes: usize) -> PutRequest {
    PutRequest { key: "k".into(), value: vec![b'x'; value_bytes].into(), ..Default::default() }
}

fn wait_for_metric(server: &Server, name: &str, value: f64) {
    eventually(&format!("{name} is {value}"), || {
        let now = server.metric(name);
        (now == Some(value)).then_some(()).ok_or(now)
    });
}

#[test]
fn too_large_requests_get_the_errors_of_etcd() {
    // Reference: semantics.md G-10, G-11
    let server = start(&[]);
    runtime().block_on(async {
        let mut client = Client::connect(&server).await;
        // This put exceeds the limit on proposals.
        let status = client.kv.put(put(1_572_864)).await.expect_err("too large");
        assert_eq!((status.code(), status.message()), (Code::InvalidArgument, "etcdserver: request is too large"));
        // This put exceeds the limit on gRPC messages.
        let status = client.kv.put(put(2_200_000)).await.expect_err("larger than the limit on messages");
        assert_eq!(status.code(), Code::ResourceExhausted);
        assert!(
            status.message().starts_with("grpc: received message larger than max (22000")
                && status.message().ends_with(" vs. 2097152)"),
            "{}",
            status.message()
        );
        client.kv.put(put(1_500_000)).await.expect("a put within both limits");
        // Responses are not limited.
        let range = RangeRequest { key: "k".into(), ..Default::default() };
        assert_eq!(client.kv.range(range).await.expect("the read succeeds").into_inner().kvs.len(), 1);
    });
}

#[test]
fn too_long_headers_are_refused() {
    let server = start(&[]);
    runtime().block_on(async {
        let mut client = Client::connect(&server).await;
        let put_with_header = |bytes| {
            let mut request = tonic::Request::new(put(1));
            request.metadata_mut().insert("long", "x".repeat(bytes).parse().expect("a header's value"));
            request
        };
        client.kv.put(put_with_header(800_000)).await.expect("shorter than 1 MiB");
        client.kv.put(put_with_header(1_100_000)).await.expect_err("longer than 1 MiB");
        client.kv.put(put(1)).await.expect("other calls still succeed");
    });
    // For HTTP/1.1, the limit is checked before each read, and a read can return up to 1 MiB.
    let status = |header_bytes| {
        let header = "x".repeat(header_bytes);
        let mut socket = TcpStream::connect(("127.0.0.1", server.client_port)).expect("a new connection");
        let request = format!("GET /version HTTP/1.1\r\nHost: x\r\nConnection: close\r\nLong: {header}\r\n\r\n");
        // The server may respond and close the connection before it has read everything.
        let _ = socket.write_all(request.as_bytes());
        let mut response = [0; 12];
        socket.read_exact(&mut response).map_or_else(|_| String::new(), |()| String::from_utf8_lossy(&response).into())
    };
    assert_eq!(status(1_000_000), "HTTP/1.1 200");
    assert_ne!(status(2_200_000), "HTTP/1.1 200");
}

#[test]
fn malformed_messages_and_unknown_paths_get_the_errors_of_grpc_go() {
    let server = start(&[]);
    runtime().block_on(async {
        let status =
            send_raw_message(&server, "/etcdserverpb.KV/Put", b"\x0a\xff").await.expect_err("a truncated message");
        assert_eq!(status.code(), Code::Internal);
        assert_eq!(status.message(), "grpc: error unmarshalling request: proto: cannot parse invalid wire-format data");
        let status = send_raw_message(&server, "/etcdserverpb.Cluster/MemberAdd", b"\x0a\x01\xff")
            .await
            .expect_err("invalid UTF-8");
        let text = "grpc: error unmarshalling request: string field contains invalid UTF-8";
        assert_eq!((status.code(), status.message()), (Code::Internal, text));

        let status = send_raw_message(&server, "/etcdserverpb.Nothing/Put", b"").await.expect_err("no such service");
        assert_eq!((status.code(), status.message()), (Code::Unimplemented, "unknown service etcdserverpb.Nothing"));

        let status = send_raw_message(&server, "/etcdserverpb.KV/Nothing", b"").await.expect_err("no such method");
        assert_eq!(
            (status.code(), status.message()),
            (Code::Unimplemented, "unknown method Nothing for service etcdserverpb.KV")
        );

        let status = send_raw_message(&server, "/etcdserverpb.KV/Put", b"").await.expect_err("an empty key");
        assert_eq!((status.code(), status.message()), (Code::InvalidArgument, "etcdserver: key is not provided"));
    });
}

#[tokio::test]
async fn an_invalid_request_is_refused_before_its_stream_ends() {
    let server = start(&[]);
    let mut grpc = tonic::client::Grpc::new(common::raw::channel(&server).await);
    grpc.ready().await.expect("the connection works");
    let messages = futures_util::StreamExt::chain(tokio_stream::once(b"\xff\xff"[..].into()), tokio_stream::pending());
    let path = "/etcdserverpb.KV/DeleteRange".parse().expect("a path");
    let call = grpc.client_streaming(tonic::Request::new(messages), path, common::raw::RawCodec);
    let status = tokio::time::timeout(common::calls::TIMEOUT, call).await.expect("an answer").expect_err("an error");
    assert_eq!(status.message(), "grpc: error unmarshalling request: proto: cannot parse invalid wire-format data");
}

fn watch_create_request() -> WatchRequest {
    let create = WatchCreateRequest { key: "k".into(), ..Default::default() };
    WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) }
}

#[test]
#[ignore = "slow"]
fn two_thousand_streams_end_with_their_connection() {
    let server = start(&[]);
    let runtime = runtime();
    runtime.block_on(async {
        let client = Client::connect(&server).await;
        let mut streams = Vec::new();
        for _ in 0..2_000 {
            let (requests, outgoing) = tokio::sync::mpsc::unbounded_channel();
            requests.send(watch_create_request()).expect("the stream is open");
            let mut watch = client.watch.clone();
            let mut stream =
                watch.watch(UnboundedReceiverStream::new(outgoing)).await.expect("the stream opens").into_inner();
            let created = tokio::time::timeout(TIMEOUT, stream.message()).await.expect("timed out");
            assert!(created.expect("no error").expect("a response").created);
            streams.push((requests, stream));
        }
        wait_for_metric(&server, "etcd_debugging_mvcc_watch_stream_total", 2_000.0);
        let mut kv = client.kv.clone();
        kv.put(put(3)).await.expect("the put succeeds");
        for (_, stream) in &mut streams {
            let event = tokio::time::timeout(TIMEOUT, stream.message()).await.expect("timed out");
            assert_eq!(event.expect("no error").expect("the response contains an event").events.len(), 1);
        }
    });
    // The client disconnects with all its streams.
    drop(runtime);
    wait_for_metric(&server, "etcd_debugging_mvcc_watch_stream_total", 0.0);
    wait_for_metric(&server, "etcd_debugging_mvcc_watcher_total", 0.0);
    assert_eq!(server.metric("actd_gate_slots_used{gate=\"proposals\"}"), Some(0.0));
}

#[test]
#[ignore = "slow"]
fn half_closed_watch_streams_stay_open_and_cancelled_watchers_are_removed() {
    // Reference: semantics.md H-57, W-11
    let server = start(&[]);
    runtime().block_on(async {
        let mut client = Client::connect(&server).await;
        // Events still arrive after the client has closed its side of the stream.
        let requests = tokio_stream::iter([watch_create_request()]);
        let mut stream = client.watch.watch(requests).await.expect("the stream opens").into_inner();
        assert!(stream.message().await.expect("no error").expect("a response").created);
        client.kv.put(put(1)).await.expect("the put succeeds");
        assert_eq!(stream.message().await.expect("no error").expect("the response contains an event").events.len(), 1);
        drop(stream);

        // The client cancels every watcher immediately after creating it. No watcher may remain.
        let (requests, outgoing) = tokio::sync::mpsc::unbounded_channel();
        let mut stream =
            client.watch.watch(UnboundedReceiverStream::new(outgoing)).await.expect("the stream opens").into_inner();
        for watch_id in 0..5_000 {
            requests.send(watch_create_request()).expect("the stream is open");
            let cancel = WatchCancelRequest { watch_id };
            let request = WatchRequest { request_union: Some(RequestUnion::CancelRequest(cancel)) };
            requests.send(request).expect("the stream is open");
        }
        for n in 0..10_000 {
            let response = tokio::time::timeout(TIMEOUT, stream.message()).await.expect("timed out");
            let response = response.expect("no error").expect("a response");
            assert_eq!((response.watch_id, response.canceled), (n / 2, n % 2 == 1));
        }
        wait_for_metric(&server, "etcd_debugging_mvcc_watcher_total", 0.0);
    });
}

#[test]
fn the_limit_on_concurrent_streams_is_enforced() {
    let server = start(&["--max-concurrent-streams=3"]);
    runtime().block_on(async {
        let client = Client::connect(&server).await;
        let mut open_streams = Vec::new();
        for _ in 0..3 {
            let (requests, outgoing) = tokio::sync::mpsc::unbounded_channel::<WatchRequest>();
            requests.send(watch_create_request()).expect("the stream is open");
            let mut watch = client.watch.clone();
            open_streams
                .push((requests, watch.watch(UnboundedReceiverStream::new(outgoing)).await.expect("the stream opens")));
        }
        let mut kv = client.kv.clone();
        let range = RangeRequest { key: "k".into(), ..Default::default() };
        let fourth = tokio::time::timeout(Duration::from_millis(500), kv.range(range)).await;
        assert!(fourth.is_err(), "the fourth stream must wait: {fourth:?}");
    });
}

#[test]
fn a_second_server_on_the_same_port_fails_to_start() {
    let server = start(&[]);
    let folder = tempfile::tempdir().expect("create a directory");
    let output = std::process::Command::new(common::server_under_test())
        .args(["--data-dir", &folder.path().display().to_string()])
        .args(["--listen-client-urls", &server.endpoint(), "--advertise-client-urls", &server.endpoint()])
        .output()
        .expect("the program starts");
    assert_eq!(output.status.code(), Some(1));
    let log = String::from_utf8_lossy(&output.stderr);
    assert!(log.contains("cannot listen on") && log.contains("in use"), "{log}");
}

#[test]
fn a_second_server_on_the_same_data_directory_fails_to_start() {
    // Reference: semantics.md D-28
    let server = start(&[]);
    let [port] = common::free_ports();
    let endpoint = format!("http://127.0.0.1:{port}");
    let data = std::fs::read_dir(server.dir())
        .expect("read the server's directory")
        .map(|entry| entry.expect("an entry").path())
        .find(|path| path.join("member").is_dir())
        .expect("find the data directory");
    let output = std::process::Command::new(common::server_under_test())
        .args(["--data-dir", &data.display().to_string()])
        .args(["--listen-client-urls", &endpoint, "--advertise-client-urls", &endpoint])
        .arg(format!("--listen-peer-urls=http://127.0.0.1:{}", common::free_ports::<1>()[0]))
        .output()
        .expect("the program starts");
    assert_eq!(output.status.code(), Some(1), "{}", String::from_utf8_lossy(&output.stderr));
    let log = String::from_utf8_lossy(&output.stderr);
    assert!(log.contains("lock") || log.contains("in use") || log.contains("another process"), "{log}");
}

#[test]
#[ignore = "slow"]
fn connections_do_not_use_up_the_file_descriptors_for_the_write_ahead_log() {
    let program = common::server_under_test();
    let [metrics, _] = common::free_ports();
    let listen_metrics = format!("--listen-metrics-urls=http://127.0.0.1:{metrics}");
    let mut server = Server::start_with_open_files_max(&program, 200, &[&listen_metrics]);
    runtime().block_on(async {
        let mut client = Client::connect(&server).await;
        client.kv.put(put(1)).await.expect("a put before the other connections");
        let connect = |port| TcpStream::connect(("127.0.0.1", port)).expect("a new connection");
        let client_connections: Vec<TcpStream> = (0..400).map(|_| connect(server.client_port)).collect();
        let peer_connections: Vec<TcpStream> = (0..200).map(|_| connect(server.peer_port)).collect();
        // Writes enough data for a second segment of the write-ahead log. The server needs new file descriptors for
        // this segment.
        for _ in 0..80 {
            client
                .kv
                .put(put(1_000_000))
                .await
                .unwrap_or_else(|e| panic!("a put with all connections in use: {e}\n{}", server.stderr_tail()));
        }
        // The metrics port has a connection limit of its own, so it still responds.
        for path in ["/metrics", "/health"] {
            assert!(common::http_get(metrics, path).is_some_and(|text| !text.is_empty()), "{path}");
        }
        drop((client_connections, peer_connections));
        // New connections are accepted again.
        let new_client = tokio::time::timeout(TIMEOUT, Client::connect(&server)).await.expect("timed out");
        new_client.clone().kv.put(put(1)).await.expect("a put of a new connection");
    });
    let logged = server.log().matches("closed the ones that had been idle longest").count();
    assert!((1..=10).contains(&logged), "logged {logged} times");
    assert_eq!(
        std::os::unix::process::ExitStatusExt::signal(&server.terminate()),
        Some(rustix::process::Signal::TERM.as_raw())
    );
}

/// Makes one of five calls, selected by `call_number`. Each call occupies a permit on the server. If the response is a
/// stream, only its first message is read.
async fn run_call(mut client: Client, call_number: u64) -> Result<(), Status> {
    let large = RangeRequest { key: "large".into(), ..Default::default() };
    match call_number % 5 {
        0 => drop(client.kv.range(large).await?),
        1 => drop(client.kv.put(PutRequest { key: "other".into(), ..Default::default() }).await?),
        2 => {
            let renewals = tokio_stream::iter([LeaseKeepAliveRequest { id: 1 }]);
            client.lease.lease_keep_alive(renewals).await?.into_inner().message().await?;
        }
        3 => drop(client.kv.range_stream(large).await?.into_inner().message().await?),
        _ => drop(client.maintenance.snapshot(SnapshotRequest {}).await?.into_inner().message().await?),
    }
    Ok(())
}

#[test]
fn cancelled_calls_do_not_affect_their_connection() {
    let server = start(&[]);
    // With a second member, linearizable reads go through raft.
    let mut second = Server::prepare_in(&std::env::temp_dir(), &common::server_under_test(), &[]);
    let rt =
        tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().expect("create the runtime");
    rt.block_on(async {
        let channel = channel(&server).await;
        let mut client = Client::from_channel(channel.clone());
        let [url_0, url_1] = [&server, &second].map(|member| format!("http://127.0.0.1:{}", member.peer_port));
        let add = MemberAddRequest { peer_urls: vec![url_1.clone()], is_learner: false };
        client.cluster.member_add(add).await.expect("a second member");
        second.join("m1", &format!("m0={url_0},m1={url_1}"));
        let large = PutRequest { key: "large".into(), value: vec![b'x'; 300_000].into(), ..Default::default() };
        client.kv.put(large).await.expect("the put succeeds");
        let (requests, outgoing) = tokio::sync::mpsc::unbounded_channel();
        let create = WatchCreateRequest { key: "k".into(), ..Default::default() };
        let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        requests.send(request).expect("the stream is open");
        let mut events =
            client.watch.watch(UnboundedReceiverStream::new(outgoing)).await.expect("a watch").into_inner();
        assert!(events.message().await.expect("the stream is open").expect("a response").created);

        let callers = (0..100_u64).map(|caller| {
            let client = client.clone();
            tokio::spawn(async move {
                // The 100 callers make only 9 calls each, because the client library closes a connection after 1,000
                // reset streams.
                for call in 0..9 {
                    let timeout = Duration::from_micros((caller * 7919 + call * 104_729) % 2_000);
                    // If the timeout expires, the client resets the stream. Any other error is a failure.
                    if let Ok(Err(status)) = tokio::time::timeout(timeout, run_call(client.clone(), call)).await {
                        panic!("the call failed without a timeout: {status}");
                    }
                }
            })
        });
        for caller in callers.collect::<Vec<_>>() {
            caller.await.expect("no call failed");
        }
        client.kv.put(put(1)).await.expect("a put on the same connection");
        let event = tokio::time::timeout(TIMEOUT, events.message()).await.expect("timed out");
        assert_eq!(event.expect("the watch is active").expect("a response").events.len(), 1);
        // These calls are in flight when the connection closes. The server must release their permits.
        for call in 0..100 {
            tokio::spawn(run_call(client.clone(), call));
        }
        tokio::task::yield_now().await;
    });
    drop(rt);
    for gate in ["proposals", "reads", "lists", "answers_whole"] {
        wait_for_metric(&server, &format!("actd_gate_slots_used{{gate=\"{gate}\"}}"), 0.0);
    }
    wait_for_metric(&server, "etcd_mvcc_db_open_read_transactions", 0.0);
}

#[test]
fn a_cancelled_watch_is_counted_as_cancelled() {
    // Reference: semantics.md W-12
    let server = start(&[]);
    let cancelled_watches = "grpc_server_handled_total{grpc_code=\"Canceled\",grpc_method=\"Watch\",\
                             grpc_service=\"etcdserverpb.Watch\",grpc_type=\"bidi_stream\"}";
    let rt =
        tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().expect("create the runtime");
    rt.block_on(async {
        let mut client = Client::connect(&server).await;
        let create = WatchCreateRequest { key: "k".into(), ..Default::default() };
        let (requests, outgoing) = tokio::sync::mpsc::unbounded_channel();
        requests
            .send(WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) })
            .expect("the stream is open");
        let mut events =
            client.watch.watch(UnboundedReceiverStream::new(outgoing)).await.expect("a watch").into_inner();
        assert!(events.message().await.expect("the stream is open").expect("a response").created);
        assert_eq!(server.metric(cancelled_watches).unwrap_or(0.0), 0.0);
        drop((events, requests));
        wait_for_metric(&server, cancelled_watches, 1.0);
        wait_for_metric(&server, "etcd_debugging_mvcc_watcher_total", 0.0);
    });
}

#[test]
fn cancelled_calls_are_counted_as_ended() {
    let server = start(&[]);
    let rt =
        tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().expect("create the runtime");
    let cancel_some_puts = async || {
        let client = Client::connect(&server).await;
        let callers = (0..500_u64).map(|caller| {
            let mut kv = client.kv.clone();
            let timeout = Duration::from_micros(caller * 7919 % 2_000);
            tokio::spawn(async move { tokio::time::timeout(timeout, kv.put(put(1))).await })
        });
        for caller in callers.collect::<Vec<_>>() {
            let _ = caller.await.expect("the task does not panic");
        }
    };
    let put_metrics = || -> Vec<(String, f64)> {
        let text = common::http_get(server.client_port, "/metrics").expect("read /metrics");
        let lines = text.lines().filter(|line| line.contains("grpc_method=\"Put\",grpc_service=\"etcdserverpb.KV\""));
        let parse = |(name, value): (&str, &str)| (name.to_owned(), value.parse().expect("the value is a number"));
        lines.filter_map(|line| line.rsplit_once(' ').map(parse)).filter(|(_, count)| *count > 0.0).collect()
    };
    let sum = |puts: &[(String, f64)], name_prefix: &str| -> f64 {
        puts.iter().filter(|(name, _)| name.starts_with(name_prefix)).map(|(_, count)| count).sum()
    };
    rt.block_on(cancel_some_puts());
    eventually("each put is counted as handled, and some as canceled", || {
        let puts = put_metrics();
        let handled = |code: &str| sum(&puts, &format!("grpc_server_handled_total{{grpc_code=\"{code}\""));
        if sum(&puts, "grpc_server_started_total") == handled("OK") + handled("Canceled") {
            if handled("Canceled") > 0.0 {
                return Ok(());
            }
            // On a busy machine, the client may cancel all calls before the server has received them. So the test tries
            // again.
            rt.block_on(cancel_some_puts());
        }
        Err(puts)
    });
}

/// The calls contain no request message, two messages instead of one, or a malformed message.
#[test]
fn invalid_calls_are_handled_as_in_grpc_go() {
    let server = start(&[]);
    runtime().block_on(async {
        let channel = channel(&server).await;
        let result = async |path: &'static str, messages: &[&'static [u8]]| {
            let mut grpc = tonic::client::Grpc::new(channel.clone());
            grpc.ready().await.expect("the connection is open");
            let path = http::uri::PathAndQuery::from_static(path);
            let messages: Vec<_> = messages.iter().map(|m| Bytes::from_static(m)).collect();
            let request = tonic::Request::new(tokio_stream::iter(messages));
            let call = async {
                let mut stream = grpc.streaming(request, path, RawCodec).await?.into_inner();
                while stream.message().await?.is_some() {}
                Ok::<_, Status>(())
            };
            call.await.map_or_else(|e| format!("{:?}: {}", e.code(), e.message()), |()| "fine".to_owned())
        };
        let get: &[u8] = b"\x0a\x01k";
        assert_eq!(result("/etcdserverpb.KV/Range", &[]).await, "Unknown: EOF");
        assert_eq!(result("/etcdserverpb.KV/Range", &[get, get]).await, "fine");
        let malformed = "Internal: grpc: failed to unmarshal the received message: \
                         proto: cannot parse invalid wire-format data";
        for path in ["/etcdserverpb.Lease/LeaseKeepAlive", "/etcdserverpb.Watch/Watch"] {
            assert_eq!(result(path, &[b"\xff\xff"]).await, malformed, "{path}");
        }
        for path in ["/etcdserverpb.KV/RangeStream", "/etcdserverpb.Maintenance/Snapshot"] {
            let none = "Internal: cardinality violation: received no request message from non-client-streaming RPC";
            assert_eq!(result(path, &[]).await, none, "{path}");
            let many =
                "Internal: cardinality violation: received multiple request messages for non-client-streaming RPC";
            assert_eq!(result(path, &[get, get]).await, many, "{path}");
            assert_eq!(result(path, &[b"\xff\xff"]).await, malformed, "{path}");
        }
        assert_eq!(result("/etcdserverpb.KV/RangeStream", &[get]).await, "fine");
    });
}

#[test]
fn compressed_requests_get_compressed_responses() {
    use tonic::codec::CompressionEncoding::Gzip;
    let server = start(&[]);
    runtime().block_on(async {
        let plain = Client::connect(&server).await.kv;
        let mut compressed = plain.clone().send_compressed(Gzip).accept_compressed(Gzip);
        compressed.put(put(5_000)).await.expect("the put succeeds");
        let get = RangeRequest { key: "k".into(), ..Default::default() };
        let encoding =
            |answer: &tonic::Response<_>| answer.metadata().get("grpc-encoding").map(|e| e.as_bytes().to_vec());
        let answer = compressed.range(get.clone()).await.expect("a response");
        assert_eq!(encoding(&answer), Some(b"gzip".to_vec()));
        assert_eq!(answer.get_ref().kvs[0].decode_record().expect("a record").value.len(), 5_000);
        // The encoding of the response depends on that of the request, not on what the client accepts.
        let answer = plain.clone().accept_compressed(Gzip).range(get.clone()).await.expect("a response");
        assert_eq!(encoding(&answer), None);
        let mut parts = compressed.range_stream(get.clone()).await.expect("the stream opens").into_inner();
        let part = parts.message().await.expect("a part").expect("a part").range_response.expect("a response");
        assert_eq!(part.kvs[0].decode_record().expect("a record").value.len(), 5_000);
        for path in ["/etcdserverpb.KV/Range", "/etcdserverpb.KV/RangeStream"] {
            for (encoding, flag) in [("gzip", 1), ("identity", 0)] {
                let (headers, data) = call_with_encoding(&server, path, encoding, &get).await;
                assert_eq!((data[0], data.len() < 5_000), (flag, flag == 1), "{path} {encoding}");
                // Only plain HTTP responses have a `date` header, gRPC responses have none.
                assert_eq!(headers.get("date"), None, "{path}");
            }
        }

        // The size limit for messages applies to the decompressed message.
        let status = compressed.put(put(2_200_000)).await.expect_err("larger than the limit on messages");
        let text = "grpc: received message after decompression larger than max 2097152";
        assert_eq!((status.code(), status.message()), (Code::ResourceExhausted, text));
        let status = compressed.put(put(1_572_864)).await.expect_err("too large");
        assert_eq!((status.code(), status.message()), (Code::InvalidArgument, "etcdserver: request is too large"));

        let mut unknown = tonic::Request::new(get);
        unknown.metadata_mut().insert("grpc-encoding", "deflate".parse().expect("a value"));
        let status = plain.clone().range(unknown).await.expect_err("unknown");
        let text = "grpc: Decompressor is not installed for grpc-encoding \"deflate\"";
        assert_eq!((status.code(), status.message()), (Code::Unimplemented, text));
    });
}

#[test]
fn clients_that_ping_too_often_are_disconnected() {
    const PREFACE_AND_SETTINGS: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";
    const PING: &[u8] = b"\0\0\x08\x06\0\0\0\0\0pingping";
    const PING_FRAME_TYPE: u8 = 6;
    const GOAWAY_FRAME_TYPE: u8 = 7;
    // Number of pings that the server accepts: the first one, and two more that arrive too early.
    const ALLOWED_PINGS: usize = 3;
    let server = start(&[]);
    let address = server.endpoint();
    let mut socket = TcpStream::connect(address.trim_start_matches("http://")).expect("the server accepts connections");
    socket.set_read_timeout(Some(TIMEOUT)).expect("set the timeout");
    socket.write_all(PREFACE_AND_SETTINGS).expect("write to the socket");
    let mut reader = socket.try_clone().expect("duplicate the handle");
    let mut read_until = |frame_type: u8| loop {
        let mut head = [0; 9];
        reader.read_exact(&mut head).expect("a frame header");
        let mut payload = vec![0; u32::from_be_bytes([0, head[0], head[1], head[2]]) as usize];
        reader.read_exact(&mut payload).expect("a frame payload");
        if head[3] == frame_type {
            return payload;
        }
    };
    for _ in 0..ALLOWED_PINGS {
        socket.write_all(PING).expect("write to the socket");
        assert_eq!(read_until(PING_FRAME_TYPE), b"pingping");
    }
    socket.write_all(PING).expect("write to the socket");
    let goaway = read_until(GOAWAY_FRAME_TYPE);
    assert_eq!(goaway[4..], [&[0, 0, 0, 11][..], b"too_many_pings"].concat(), "ENHANCE_YOUR_CALM");
    let mut rest = Vec::new();
    let ended = reader.read_to_end(&mut rest);
    let is_timeout = ended.is_err_and(|e| matches!(e.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut));
    assert!(!is_timeout, "the connection stays open");
    // Other clients are not affected.
    runtime().block_on(async {
        send_raw_message(&server, "/etcdserverpb.KV/Put", b"\x0a\x01k").await.expect("the put succeeds")
    });
}

#[test]
fn long_lists_are_not_compressed() {
    let server = Server::start(common::actd(), &[]);
    runtime().block_on(async {
        let mut client = Client::connect(&server).await;
        for n in 0..4 {
            client.set(format!("k{n}"), vec![b'x'; 200_000]).await;
        }
        let list = common::calls::get_all();
        let (_, data) = call_with_encoding(&server, "/etcdserverpb.KV/Range", "gzip", &list).await;
        assert_eq!(data[0], 0, "the flag for compression");
        assert!(data.len() > 800_000);
    });
}
