//! Strangers who send requests that never end, and read no responses. No route may keep more than the memory for
//! clients.

use std::{
    fs,
    io::{ErrorKind, Read, Write},
    net::TcpStream,
    time::{Duration, Instant},
};

use common::{
    Server,
    frames::{
        ACK, DATA, END_HEADERS, END_STREAM, HEADERS, RST_STREAM, SETTINGS, WINDOW_UPDATE, encode_call, encode_frame,
        resident_bytes,
    },
};
use flate2::{Compression, write::GzEncoder};
use prost::Message;
use prost_types::FileDescriptorSet;
use tonic_reflection::pb::{v1, v1alpha};

use crate::support::{enable_auth, start};

const MEMORY_MAX: u64 = 5 << 20;
/// Connections, and free memory that the allocator keeps.
const UNCOUNTED_MAX: u64 = 64 << 20;
/// Shorter than the 30 s after which the server ends an unfinished request anyway.
const TIMEOUT: Duration = Duration::from_secs(25);
/// So many large requests exceed the limit.
const REQUESTS: u32 = 12;
/// Every route that reads a body accepts this size.
const BODY_BYTES: usize = 60_000;

const PUT: &str = "/etcdserverpb.KV/Put";
const WATCH: &str = "/etcdserverpb.Watch/Watch";
const REFLECTION: &str = "/grpc.reflection.v1.ServerReflection/ServerReflectionInfo";
/// Asks reflection for its longest answer.
const SYMBOL_REQUEST: &[u8] = b"\0\0\0\0\x11\x22\x0fetcdserverpb.KV";

fn start_with_memory(bytes: u64) -> Server {
    let memory = format!("--max-client-memory-bytes={bytes}");
    let server = start(&[&memory, "--max-request-bytes=1048576", "--enable-v2", "--enable-pprof", "--bcrypt-cost=4"]);
    enable_auth(&server);
    server
}

/// A connection that accepts no data of HTTP/2 responses, and reads no responses of HTTP/1.1.
struct Stranger {
    socket: TcpStream,
    is_http2: bool,
    /// Frames that are not complete yet.
    received: Vec<u8>,
    has_window: bool,
    calls: u32,
    answered_calls: u32,
    /// Whether the server has ended a call, or the connection.
    has_ended: bool,
}

impl Stranger {
    fn connect(port: u16, is_http2: bool) -> Self {
        let socket = TcpStream::connect(("127.0.0.1", port)).unwrap();
        socket.set_nodelay(true).unwrap();
        socket.set_read_timeout(Some(TIMEOUT)).unwrap();
        socket.set_write_timeout(Some(TIMEOUT)).unwrap();
        Self {
            socket,
            is_http2,
            received: Vec::new(),
            has_window: false,
            calls: 0,
            answered_calls: 0,
            has_ended: false,
        }
    }

    fn grpc(port: u16) -> Self {
        let mut stranger = Self::connect(port, true);
        stranger.send(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n");
        stranger.send(&encode_frame(SETTINGS, 0, 0, &[0, 4, 0, 0, 0, 0]));
        while !stranger.has_window && !stranger.has_ended {
            stranger.receive();
        }
        stranger.send(&encode_frame(SETTINGS, ACK, 0, &[]));
        stranger
    }

    /// `request` is a method and a path.
    fn http(port: u16, request: &str, announced_bytes: usize, body: &[u8]) -> Self {
        let mut stranger = Self::connect(port, false);
        let headers =
            format!("Host: localhost\r\nContent-Type: {}\r\nContent-Length: {announced_bytes}", content_type(request));
        stranger.send(&[format!("{request} HTTP/1.1\r\n{headers}\r\n\r\n").as_bytes(), body].concat());
        stranger
    }

    fn websocket(port: u16, path: &str, announced_bytes: usize, message: &[u8]) -> Self {
        let mut stranger = Self::connect(port, false);
        let headers = "Connection: Upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Version: 13\r\nSec-WebSocket-Key: a";
        stranger.send(format!("GET {path} HTTP/1.1\r\nHost: localhost\r\n{headers}\r\n\r\n").as_bytes());
        let mut response = [0; 1_000];
        let length = stranger.socket.read(&mut response).unwrap();
        assert!(response[..length].starts_with(b"HTTP/1.1 101") && response[..length].ends_with(b"\r\n\r\n"));
        // A text with a length of 8 bytes, and the mask 0.
        stranger.send(&[&[0x81, 0xff][..], &(announced_bytes as u64).to_be_bytes(), &[0; 4], message].concat());
        stranger
    }

    fn send(&mut self, bytes: &[u8]) {
        // The server may have closed the connection. The next read shows that.
        let _ = self.socket.write_all(bytes);
    }

    /// Begins `count` calls, each of which sends `data`. `flags` belong to the last frame of each.
    fn call(mut self, count: u32, headers: &[u8], data: &[u8], flags: u8) -> Self {
        let mut frames = Vec::new();
        for call in self.calls..self.calls + count {
            let stream = 1 + 2 * call;
            frames.extend(encode_frame(HEADERS, END_HEADERS, stream, headers));
            let mut chunks = data.chunks(16_000).peekable();
            while let Some(chunk) = chunks.next() {
                frames.extend(encode_frame(DATA, if chunks.peek().is_none() { flags } else { 0 }, stream, chunk));
            }
        }
        self.calls += count;
        self.send(&frames);
        self
    }

    /// For calls that get no answer. The server begins the calls of a connection in their order.
    fn wait_until_calls_have_begun(self) -> Self {
        let mut stranger = self.call(1, &encode_call(WATCH), &[], 0);
        let began = Instant::now();
        while stranger.answered_calls == 0 && !stranger.has_ended {
            assert!(began.elapsed() < TIMEOUT, "timeout: the last call begins");
            stranger.receive();
        }
        stranger
    }

    fn receive(&mut self) {
        let mut buffer = [0; 16 << 10];
        let read = if self.is_http2 { self.socket.read(&mut buffer) } else { self.socket.peek(&mut buffer) };
        match read {
            Err(e) if e.kind() == ErrorKind::WouldBlock => {}
            Ok(length @ 1..) if self.is_http2 => self.received.extend(&buffer[..length]),
            _ => self.has_ended = true,
        }
        while let [a, b, c, kind, flags, ..] = self.received[..]
            && let length = 9 + u32::from_be_bytes([0, a, b, c]) as usize
            && length <= self.received.len()
        {
            self.received.drain(..length);
            self.has_window |= kind == WINDOW_UPDATE;
            self.answered_calls += u32::from(kind == HEADERS);
            self.has_ended |= kind == RST_STREAM || kind == HEADERS && flags & END_STREAM != 0;
        }
    }
}

fn content_type(request: &str) -> &'static str {
    if request.contains("/v2/keys") { "application/x-www-form-urlencoded" } else { "application/json" }
}

/// Waits until `is_done` is true for one of the connections.
fn wait_for_any(what: &str, strangers: &mut [Stranger], is_done: fn(&Stranger) -> bool) {
    let began = Instant::now();
    strangers.iter().for_each(|stranger| stranger.socket.set_nonblocking(true).unwrap());
    loop {
        strangers.iter_mut().for_each(Stranger::receive);
        if strangers.iter().any(is_done) {
            return;
        }
        assert!(began.elapsed() < TIMEOUT, "timeout: {what}");
        common::pause();
    }
}

/// The strangers have sent more than the limit, so the server must refuse a request, answer it, or close a connection.
fn assert_not_all_are_kept(what: &str, strangers: impl IntoIterator<Item = Stranger>) {
    let what = format!("the server keeps more than its limit for {what}");
    wait_for_any(&what, &mut Vec::from_iter(strangers), |stranger| stranger.has_ended);
}

fn message_head(is_compressed: bool, length: usize) -> Vec<u8> {
    [&[u8::from(is_compressed)][..], &(length as u32).to_be_bytes()].concat()
}

/// Returns the path of each gRPC method, and whether its client can send several messages.
fn grpc_routes() -> Vec<(String, bool)> {
    let mut routes = Vec::new();
    for descriptors in [actd_client::pb::DESCRIPTORS, v1::FILE_DESCRIPTOR_SET, v1alpha::FILE_DESCRIPTOR_SET] {
        for file in FileDescriptorSet::decode(descriptors).unwrap().file {
            for service in &file.service {
                let path = |name| format!("/{}.{}/{name}", file.package(), service.name());
                routes.extend(service.method.iter().map(|method| (path(method.name()), method.client_streaming())));
            }
        }
    }
    routes
}

fn gateway_paths() -> Vec<String> {
    let mut paths = Vec::new();
    for file in ["etcdserverpb/rpc.proto", "v3electionpb/v3election.proto", "v3lockpb/v3lock.proto"] {
        let text = fs::read_to_string(common::repository().join("proto").join(file)).unwrap();
        paths.extend(text.split('"').filter(|part| part.starts_with("/v3/")).map(str::to_owned));
    }
    paths
}

/// Returns the method and the path of each route for HTTP.
fn http_routes() -> Vec<String> {
    let manual = fs::read_to_string(common::repository().join("config/manual/admin-api.md")).unwrap();
    let first_cells = manual.lines().filter_map(|line| line.strip_prefix("| `")?.split('`').next());
    let admin = first_cells.filter(|cell| cell.contains(" /"));
    let others = [
        "GET /dashboard/uplot.js",
        "POST /debug/pprof/symbol",
        "PUT /v2/keys/a",
        "POST /v2/members",
        "GET /v2/machines",
        "GET /v2/stats/self",
        "POST /unknown",
    ];
    let gateway = gateway_paths().into_iter().map(|path| format!("POST {path}"));
    admin.chain(others).map(str::to_owned).chain(gateway).collect()
}

#[test]
fn the_memory_limit_holds_on_every_route() {
    assert!(grpc_routes().len() > 45 && gateway_paths().len() > 50 && http_routes().len() > 80);
    send_unfinished_requests();
    leave_responses_unread();
}

/// Returns a connection whose announced messages take nine tenths of the memory for connections. That is three quarters
/// of [`MEMORY_MAX`], because long answers have the rest.
fn fill_memory(port: u16) -> Stranger {
    // The server may not have released the memory of earlier connections yet.
    common::eventually("the memory is free", || {
        let filler = Stranger::grpc(port).call(3, &encode_call(PUT), &message_head(false, 1_170_000), 0);
        Some(filler.wait_until_calls_have_begun()).filter(|filler| !filler.has_ended)
    })
}

/// The memory is nearly full, so a few requests show whether their route counts them.
fn send_unfinished_requests() {
    let server = start_with_memory(MEMORY_MAX);
    let port = server.client_port;
    let check = |route: &str, attack: &dyn Fn() -> Vec<Stranger>| {
        let filler = fill_memory(port);
        assert_not_all_are_kept(route, attack().into_iter().chain([filler]));
    };
    let message = [message_head(false, BODY_BYTES + 1), vec![0; BODY_BYTES]].concat();
    for (path, _) in grpc_routes() {
        check(&path, &|| vec![Stranger::grpc(port).call(REQUESTS, &encode_call(&path), &message, 0)]);
    }
    let json = vec![b'{'; BODY_BYTES];
    for request in http_routes() {
        check(&request, &|| (0..REQUESTS).map(|_| Stranger::http(port, &request, BODY_BYTES + 1, &json)).collect());
    }
    // The socket counts these messages in steps, so they must be larger.
    let json = vec![b'{'; 5 * BODY_BYTES];
    for path in gateway_paths() {
        let attack = || (0..3).map(|_| Stranger::websocket(port, &path, json.len() + 1, &json)).collect();
        check(&format!("the WebSocket {path}"), &attack);
    }
}

fn leave_responses_unread() {
    // The streams of one route fit into this limit, but long responses to all of them do not.
    let memory_max = 32 << 20;
    let server = start_with_memory(memory_max);
    let port = server.client_port;
    let before = resident_bytes(server.pid());
    let _http = Vec::from_iter(http_routes().iter().map(|request| Stranger::http(port, request, 2, b"{}")));
    for (path, is_stream) in grpc_routes() {
        let stranger = if is_stream {
            Stranger::grpc(port).call(3_000, &encode_call(&path), &SYMBOL_REQUEST.repeat(5), 0)
        } else {
            Stranger::grpc(port).call(10, &encode_call(&path), SYMBOL_REQUEST, END_STREAM)
        };
        let mut stranger = [stranger];
        wait_for_any(&path, &mut stranger, |stranger| stranger.has_ended || stranger.answered_calls == stranger.calls);
        let grown = resident_bytes(server.pid()).saturating_sub(before);
        assert!(grown < memory_max + UNCOUNTED_MAX, "unread responses of {path} take {} MiB", grown >> 20);
    }
}

/// A valid message of any type: a megabyte in an unknown field.
fn large_message() -> Vec<u8> {
    let mut message = Vec::new();
    prost::encoding::bytes::encode(99, &vec![0; 1_000_000], &mut message);
    message
}

#[test]
fn requests_behind_an_unread_response_count() {
    let server = start_with_memory(MEMORY_MAX);
    let requests = SYMBOL_REQUEST.repeat(40_000);
    let strangers =
        (0..REQUESTS).map(|_| Stranger::grpc(server.client_port).call(1, &encode_call(REFLECTION), &requests, 0));
    assert_not_all_are_kept("requests that no handler reads", strangers);
}

#[test]
fn compressed_messages_count_with_their_full_size() {
    let server = start_with_memory(MEMORY_MAX);
    let mut gzip = GzEncoder::new(Vec::new(), Compression::default());
    gzip.write_all(&large_message()).unwrap();
    let packed = gzip.finish().unwrap();
    let message = [message_head(true, packed.len()), packed].concat();
    // The put waits for the end of its request. The idle watch keeps the buffer of its message.
    for path in [PUT, WATCH] {
        let headers = [&encode_call(path)[..], b"\0\x0dgrpc-encoding\x04gzip"].concat();
        assert_not_all_are_kept(path, [Stranger::grpc(server.client_port).call(REQUESTS, &headers, &message, 0)]);
    }
}

#[test]
fn unfinished_requests_are_not_kept_decoded() {
    let server = start_with_memory(MEMORY_MAX);
    let before = resident_bytes(server.pid());
    // Each empty comparison has two bytes.
    let transaction = [0x0a, 0].repeat(20_000);
    let message = [message_head(false, transaction.len()), transaction].concat();
    let stranger = Stranger::grpc(server.client_port).call(60, &encode_call("/etcdserverpb.KV/Txn"), &message, 0);
    let _stranger = stranger.wait_until_calls_have_begun();
    let grown = resident_bytes(server.pid()).saturating_sub(before);
    assert!(grown < MEMORY_MAX + UNCOUNTED_MAX, "the requests take {} MiB", grown >> 20);
}

#[test]
fn streams_may_send_more_than_the_limit_in_their_lifetime() {
    let server = start_with_memory(MEMORY_MAX);
    common::calls::block_on(async {
        let channel = common::raw::channel(&server).await;
        let request = v1::ServerReflectionRequest {
            host: "h".repeat(100_000),
            message_request: Some(v1::server_reflection_request::MessageRequest::ListServices(String::new())),
        };
        let mut client = v1::server_reflection_client::ServerReflectionClient::new(channel);
        let mut answers =
            client.server_reflection_info(tokio_stream::iter(vec![request; 100])).await.unwrap().into_inner();
        for _ in 0..100 {
            answers.message().await.unwrap().unwrap();
        }
    });
}

#[test]
fn the_proxy_counts_the_unfinished_messages_of_streams() {
    let server = [start(&[])];
    let proxy = super::proxy::Proxy::start("grpc-proxy", &server, &[]);
    for path in [WATCH, "/etcdserverpb.Lease/LeaseKeepAlive"] {
        // Together they announce more than the highest default of the limit.
        let stranger = Stranger::grpc(proxy.port).call(300, &encode_call(path), &message_head(false, 2 << 20), 0);
        assert_not_all_are_kept(path, [stranger]);
    }
}
