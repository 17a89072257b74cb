//! Clients that try to use up the member's memory or its connections.

use std::{
    io::{Read, Write},
    net::TcpStream,
    sync::{Mutex, PoisonError},
    time::{Duration, Instant},
};

use common::frames::{Connection, DATA, END_HEADERS, END_STREAM, HEADERS, encode_call, encode_frame, resident_bytes};

use crate::attacks::scene::{Protection, Scene};

/// The limit for the memory that is held for clients.
const MEMORY_MAX: u64 = 128 << 20;
/// The server counts messages and headers. The connections themselves and free memory that the allocator keeps come on
/// top.
const UNCOUNTED_MAX: u64 = MEMORY_MAX / 4;
/// How long the connections stay open after the attackers have sent everything.
const PAUSE: Duration = Duration::from_millis(300);

/// The attackers take turns, and pause after each turn. So they need little CPU, and other clients notice an attack
/// only if they must wait for memory.
fn take_turn() {
    static TURNS: Mutex<()> = Mutex::new(());
    let _turn = TURNS.lock().unwrap_or_else(PoisonError::into_inner);
    common::pause();
}

fn scene() -> Scene {
    Scene::start(Protection::None, &[&format!("--max-client-memory-bytes={MEMORY_MAX}")])
}

/// Runs `attack` on `connections` threads at the same time. It returns its connection, which then stays open. Fails if
/// the server's memory grows by much more than the limit, or if other clients must wait.
fn check_memory<C: Send>(scene: &Scene, connections: usize, attack: impl Fn() -> C + Sync) {
    let pid = scene.server.pid();
    let (before, mut most) = (resident_bytes(pid), 0);
    scene.assert_writes_go_on(|| {
        std::thread::scope(|scope| {
            let attackers: Vec<_> = (0..connections).map(|_| scope.spawn(&attack)).collect();
            let mut end = Instant::now() + PAUSE;
            while Instant::now() < end {
                if !attackers.iter().all(|attacker| attacker.is_finished()) {
                    end = Instant::now() + PAUSE;
                }
                most = resident_bytes(pid).max(most);
                common::pause();
            }
        });
    });
    let grown = most.saturating_sub(before);
    println!("grown by {} MiB", grown >> 20);
    assert!(grown < MEMORY_MAX + UNCOUNTED_MAX, "the memory has grown too much\n{}", scene.server.stderr_tail());
}

/// Sends `frames` until the server closes the connection.
fn send_frames(scene: &Scene, frames: impl Iterator<Item = Vec<u8>>) -> Connection {
    let mut connection = Connection::open(scene.server.client_port);
    for frame in frames {
        take_turn();
        if connection.send(&frame).is_err() {
            break;
        }
    }
    connection
}

/// Headers with 16,000 fields. Each of them is a single byte on the wire, but needs much more memory.
fn many_headers() -> Vec<u8> {
    [encode_call("/etcdserverpb.KV/Put"), vec![0x8f; 16_000]].concat()
}

#[test]
#[ignore = "needs an idle machine"]
fn headers_without_a_body() {
    let (scene, headers) = (scene(), many_headers());
    let frame = |call: u32| encode_frame(HEADERS, END_HEADERS, 1 + 2 * call, &headers);
    check_memory(&scene, 4, || send_frames(&scene, (0..50).map(frame)));
}

#[test]
#[ignore = "needs an idle machine"]
fn headers_that_never_end() {
    let (scene, headers) = (scene(), many_headers());
    check_memory(&scene, 200, || send_frames(&scene, std::iter::once(encode_frame(HEADERS, 0, 1, &headers))));
}

/// Encodes a call whose client may send further messages. `length` is the length of the message, which can be
/// incomplete.
fn large_call(path: &str, length: usize, message: &[u8]) -> Vec<u8> {
    let message = [&[0][..], &(length as u32).to_be_bytes(), message].concat();
    let data = message.chunks(16_000).flat_map(|chunk| encode_frame(DATA, 0, 1, chunk));
    encode_frame(HEADERS, END_HEADERS, 1, &encode_call(path)).into_iter().chain(data).collect()
}

#[test]
#[ignore = "needs an idle machine"]
fn messages_that_never_end() {
    let scene = scene();
    let call = large_call("/etcdserverpb.KV/Put", 1_000_000, &vec![0; 990_000]);
    check_memory(&scene, 200, || send_frames(&scene, std::iter::once(call.clone())));
}

/// The server resets a stream if it answers before the request has ended. The HTTP/2 library remembers such streams
/// for a while, and keeps that memory until the connection closes. The limit does not count it.
#[test]
#[ignore = "needs an idle machine"]
fn calls_that_the_server_resets() {
    const CONNECTIONS: u64 = 20;
    const BYTES_PER_CONNECTION_MAX: u64 = 512 << 10;
    let (scene, headers) = (scene(), encode_call("/etcdserverpb.KV/Unknown"));
    let attack = || {
        let mut connection = Connection::open(scene.server.client_port);
        let streams: Vec<u32> = (0..8_000).map(|call| 1 + 2 * call).collect();
        for batch in streams.chunks(50) {
            let calls = batch.iter().flat_map(|&stream| encode_frame(HEADERS, END_HEADERS, stream, &headers));
            connection.send(&Vec::from_iter(calls)).expect("the connection is open");
            let response = connection.next(batch[batch.len() - 1]).expect("a response");
            assert_eq!(response.kind, HEADERS);
        }
        connection
    };
    // Memory that the server needs only once must not count.
    let _first = attack();
    let before = resident_bytes(scene.server.pid());
    let _others: Vec<Connection> = (0..CONNECTIONS).map(|_| attack()).collect();
    scene.assert_memory_below(before + CONNECTIONS * BYTES_PER_CONNECTION_MAX);
}

/// Sends an HTTP/1.1 request, and waits for the response.
fn request(scene: &Scene, head: &str, body: &[u8]) -> TcpStream {
    let mut socket = TcpStream::connect(("127.0.0.1", scene.server.client_port)).expect("a new connection");
    take_turn();
    // If the server closes the connection, the rest cannot be sent.
    let request = [format!("{head}\r\nHost: x\r\n\r\n").as_bytes(), body].concat();
    let _ = socket.write_all(&request).and_then(|()| socket.read(&mut [0; 1_000]));
    socket
}

#[test]
#[ignore = "needs an idle machine"]
fn idle_connections_after_large_requests() {
    let scene = scene();
    let body = [r#"{"key":"YQ==""#, &" ".repeat(1_500_000), "}"].concat();
    let head = format!("POST /v3/kv/range HTTP/1.1\r\nContent-Length: {}", body.len());
    check_memory(&scene, 200, || request(&scene, &head, body.as_bytes()));
    let head = format!("GET /version HTTP/1.1\r\nLong: {}", "x".repeat(1_000_000));
    check_memory(&scene, 200, || request(&scene, &head, b""));
}

#[test]
#[ignore = "needs an idle machine"]
fn idle_connections_after_large_responses() {
    let scene = scene();
    scene.run(async { scene.root.put("a", vec![b'x'; 700_000]).await.expect("a put") });
    let body = r#"{"key":"YQ=="}"#;
    let head = format!("POST /v3/kv/range HTTP/1.1\r\nContent-Length: {}", body.len());
    let before = resident_bytes(scene.server.pid());
    let _idle = Vec::from_iter((0..350).map(|_| request(&scene, &head, body.as_bytes())));
    scene.assert_memory_below(before + MEMORY_MAX + UNCOUNTED_MAX);
}

#[test]
#[ignore = "needs an idle machine"]
fn websocket_messages_that_never_end() {
    let scene = scene();
    let head = "GET /v3/watch HTTP/1.1\r\nConnection: Upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Version: 13\r\n\
                Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==";
    // A text of 2,000,000 bytes, encrypted with the key 0.
    let message = [&[0x81, 0xff, 0, 0, 0, 0, 0, 0x1e, 0x84, 0x80, 0, 0, 0, 0][..], &vec![b'{'; 1_500_000]].concat();
    check_memory(&scene, 200, || {
        let mut socket = request(&scene, head, b"");
        take_turn();
        let _ = socket.write_all(&message);
        socket
    });
}

#[test]
#[ignore = "needs an idle machine"]
fn responses_that_nobody_reads() {
    let scene = scene();
    // Responses below 256 KiB are created on the thread of the connection.
    scene.run(async { scene.root.put("large", vec![b'x'; 250_000]).await.expect("a put") });
    let get = |call: u32| {
        let headers = encode_frame(HEADERS, END_HEADERS, 1 + 2 * call, &encode_call("/etcdserverpb.KV/Range"));
        [headers, encode_frame(DATA, END_STREAM, 1 + 2 * call, b"\0\0\0\0\x07\x0a\x05large")].concat()
    };
    let gets = |first| (first..first + 5).flat_map(get).collect();
    check_memory(&scene, 8, || send_frames(&scene, (0..150).step_by(5).map(gets)));
}

#[test]
#[ignore = "needs an idle machine"]
fn idle_connections_do_not_keep_others_out() {
    let mut scene = scene();
    scene.server.open_files_max = Some(200);
    scene.server.restart();
    let (client_port, peer_port) = (scene.server.client_port, scene.server.peer_port);
    let connect = |port| TcpStream::connect(("127.0.0.1", port)).expect("a new connection");
    let _idle: Vec<TcpStream> = (0..300).flat_map(|_| [connect(client_port), connect(peer_port)]).collect();
    for (port, path) in [(client_port, "/health"), (peer_port, "/version")] {
        assert!(common::http_get(port, path).is_some(), "{path}\n{}", scene.server.stderr_tail());
    }
    scene.assert_writes_go_on(|| drop((0..300).map(|_| connect(client_port)).collect::<Vec<_>>()));
}
