//! Tests the JSON gateway of a running server, over HTTP/1.1 and WebSockets. If etcd is installed, the responses are
//! compared with those of etcd.

use std::{collections::BTreeSet, convert::Infallible};

use bytes::Bytes;
use common::{
    Server,
    calls::{TIMEOUT, block_on},
    eventually_async,
};
use futures_util::{SinkExt, StreamExt};
use http::{Request, Response, StatusCode};
use http_body::{Body, Frame};
use http_body_util::{BodyExt, Full, StreamBody};
use hyper::body::Incoming;
use hyper_util::rt::TokioIo;
use serde_json::{Value, json};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    sync::mpsc::UnboundedSender,
};
use tokio_stream::wrappers::UnboundedReceiverStream;
use tokio_tungstenite::{
    WebSocketStream,
    tungstenite::{Message, protocol::Role},
};

fn start(flags: &[&str]) -> Server {
    Server::start(&common::server_under_test(), flags)
}

/// Sends a request on a new connection, which closes when the response is dropped.
async fn send<B>(server: &Server, request: Request<B>) -> Response<Incoming>
where
    B: Body<Data = Bytes, Error = Infallible> + Send + 'static,
{
    let socket = TcpStream::connect(("127.0.0.1", server.client_port)).await.expect("the port answers");
    let (mut client, connection) = hyper::client::conn::http1::handshake(TokioIo::new(socket)).await.expect("HTTP");
    tokio::spawn(connection);
    let response = tokio::time::timeout(TIMEOUT, client.send_request(request)).await;
    response.expect("a response in time").expect("a response")
}

/// Always starts `actd`, even if another server is under test. This is for tests that receive the beginning of a
/// response before they have sent the whole request. etcd sends nothing before the request is complete.
fn start_full_duplex() -> Server {
    Server::start(common::actd(), &[])
}

fn post_request<B>(path: &str, body: B) -> Request<B> {
    Request::post(path).header("host", "localhost").body(body).expect("a valid request")
}

/// Sends a POST request to the gateway. Returns the status and the body of the response.
async fn call(server: &Server, path: &str, body: &str) -> (u16, String) {
    let mut request = post_request(path, Full::from(body.to_owned()));
    // The responses to these two calls never end by themselves, so the calls need a short timeout.
    let timeout = if ["/v3/watch", "/v3/election/observe"].contains(&path) { "3S" } else { "20S" };
    request.headers_mut().insert("grpc-timeout", timeout.parse().expect("a header"));
    let response = send(server, request).await;
    assert_eq!(response.headers()["content-type"], "application/json", "{path}");
    let status = response.status().as_u16();
    let body = response.into_body().collect().await.expect("a complete body").to_bytes();
    (status, String::from_utf8(body.into()).expect("UTF-8"))
}

/// Reads a response line by line. Each line is a JSON message.
struct ResponseLines {
    body: Incoming,
    unread_bytes: Vec<u8>,
}

impl ResponseLines {
    fn new(response: Response<Incoming>) -> Self {
        assert_eq!(response.status(), StatusCode::OK);
        Self { body: response.into_body(), unread_bytes: Vec::new() }
    }

    /// Returns the next line, or `None` at the end of the response.
    async fn next(&mut self) -> Option<Value> {
        loop {
            if let Some(end) = self.unread_bytes.iter().position(|byte| *byte == b'\n') {
                let line: Vec<u8> = self.unread_bytes.drain(..=end).collect();
                return Some(serde_json::from_slice(&line).expect("a line of JSON"));
            }
            let frame = tokio::time::timeout(TIMEOUT, self.body.frame()).await.expect("data in time")?;
            self.unread_bytes.extend(frame.expect("the connection stays open").into_data().unwrap_or_default());
        }
    }
}

/// Creates a request body that the test sends in parts. Returns the channel for the parts, and the body.
fn create_streamed_body()
-> (UnboundedSender<&'static str>, impl Body<Data = Bytes, Error = Infallible> + Send + 'static) {
    let (parts, receiver) = tokio::sync::mpsc::unbounded_channel();
    (parts, StreamBody::new(UnboundedReceiverStream::new(receiver).map(|part: &str| Ok(Frame::data(part.into())))))
}

/// The calls of `every_route_responds_like_etcd` in their order: path, request body, and the status of etcd's response.
/// The lock and election services come last, because their writes change the revisions that other calls depend on.
const CALLS: &[(&str, &str, u16)] = &[
    ("/v3/kv/put", r#"{"key":"Zm9v","value":"YmFy"}"#, 200),
    ("/v3/kv/range", r#"{"key":"Zm9v"}"#, 200),
    (
        "/v3/kv/txn",
        r#"{"compare":[{"key":"Zm9v","target":"VALUE","value":"YmFy"}],
            "success":[{"request_range":{"key":"Zm9v"}},{"request_delete_range":{"key":"eA=="}}]}"#,
        200,
    ),
    ("/v3/watch", r#"{"create_request":{"key":"Zm9v","start_revision":"2"}}"#, 200),
    ("/v3/kv/deleterange", r#"{"key":"Zm9v","prev_kv":true}"#, 200),
    ("/v3/kv/compaction", r#"{"revision":"2"}"#, 200),
    ("/v3/lease/grant", r#"{"TTL":"1000","ID":"7"}"#, 200),
    ("/v3/lease/keepalive", r#"{"ID":"7"}{"ID":"8"}"#, 200),
    ("/v3/lease/timetolive", r#"{"ID":"8","keys":true}"#, 200),
    ("/v3/kv/lease/timetolive", r#"{"ID":"8"}"#, 200),
    ("/v3/lease/leases", "", 200),
    ("/v3/kv/lease/leases", "{}", 200),
    ("/v3/lease/revoke", r#"{"ID":"7"}"#, 200),
    ("/v3/kv/lease/revoke", r#"{"ID":"7"}"#, 404),
    ("/v3/cluster/member/list", "{}", 200),
    ("/v3/cluster/member/add", "{}", 400),
    ("/v3/cluster/member/update", r#"{"ID":"1","peerURLs":["http://127.0.0.1:1"]}"#, 404),
    ("/v3/cluster/member/remove", r#"{"ID":"1"}"#, 404),
    ("/v3/cluster/member/promote", r#"{"ID":"1"}"#, 404),
    ("/v3/maintenance/alarm", "{}", 200),
    ("/v3/maintenance/status", "{}", 200),
    ("/v3/maintenance/defragment", "{}", 200),
    ("/v3/maintenance/hash", "{}", 200),
    ("/v3/maintenance/hashkv", "{}", 200),
    ("/v3/maintenance/snapshot", "{}", 200),
    ("/v3/maintenance/transfer-leadership", r#"{"targetID":"1"}"#, 400),
    ("/v3/maintenance/downgrade", r#"{"action":"VALIDATE","version":"3.6.0"}"#, 200),
    ("/v3/auth/status", "{}", 200),
    ("/v3/auth/enable", "{}", 400),
    ("/v3/auth/disable", "{}", 200),
    ("/v3/auth/authenticate", r#"{"name":"u","password":"p"}"#, 400),
    ("/v3/auth/user/add", r#"{"name":"u","password":"p"}"#, 200),
    ("/v3/auth/role/add", r#"{"name":"r"}"#, 200),
    ("/v3/auth/user/grant", r#"{"user":"u","role":"r"}"#, 200),
    ("/v3/auth/role/grant", r#"{"name":"r","perm":{"permType":"READWRITE","key":"aw=="}}"#, 200),
    ("/v3/auth/user/get", r#"{"name":"u"}"#, 200),
    ("/v3/auth/role/get", r#"{"role":"r"}"#, 200),
    ("/v3/auth/user/list", "{}", 200),
    ("/v3/auth/role/list", "{}", 200),
    ("/v3/auth/user/changepw", r#"{"name":"u","password":"q"}"#, 200),
    ("/v3/auth/role/revoke", r#"{"role":"r","key":"aw=="}"#, 200),
    ("/v3/auth/user/revoke", r#"{"name":"u","role":"r"}"#, 200),
    ("/v3/auth/role/delete", r#"{"role":"r"}"#, 200),
    ("/v3/auth/user/delete", r#"{"name":"u"}"#, 200),
    ("/v3beta/kv/range", r#"{"key":"Zm9v"}"#, 200),
    ("/v3/kv/range", r#"{"key":"Zm9v","revision":"1"}"#, 400),
    ("/v3/kv/range", "", 400),
    ("/v3/kv/nope", "{}", 404),
    ("/v3/", "{}", 404),
    ("/v3/lock/lock", r#"{"name":"bA=="}"#, 200),
    ("/v3/lock/unlock", r#"{"key":"bA=="}"#, 200),
    ("/v3/election/campaign", r#"{"name":"ZQ==","value":"dg=="}"#, 200),
    ("/v3/election/leader", r#"{"name":"ZQ=="}"#, 200),
    ("/v3/election/observe", r#"{"name":"ZQ=="}"#, 200),
    ("/v3/election/proclaim", "{}", 500),
    ("/v3/election/resign", "{}", 500),
];

/// Fields whose values differ between two servers.
const VOLATILE_FIELDS: &[&str] = &[
    "cluster_id",
    "member_id",
    "raft_term",
    "ID",
    "leader",
    "lease",
    "key",
    "peerURLs",
    "clientURLs",
    "raftIndex",
    "raftTerm",
    "raftAppliedIndex",
    "dbSize",
    "dbSizeInUse",
    "dbSizeQuota",
    "hash",
];

/// Prepares a response body for a comparison with another server. Removes volatile values, white space between JSON
/// tokens, and lines with errors. In etcd, the error of a stream that timed out depends on which side notices the
/// timeout first.
fn normalize_body(body: &str) -> String {
    let lines: Vec<&str> = body.lines().filter(|line| !line.starts_with(r#"{"error":"#)).collect();
    let mut text = lines.join("\n").replace(", \"", ",\"").replace(", {", ",{").replace("\": ", "\":");
    for name in VOLATILE_FIELDS {
        let name = format!("\"{name}\":");
        let mut parts = text.split(&name);
        let mut kept = parts.next().unwrap_or_default().to_owned();
        for part in parts {
            // Finds the end of the value. A list ends with its bracket. A number or a string ends before the next
            // field. Objects are kept.
            let end = match part.as_bytes().first() {
                Some(b'{') => Some(0),
                Some(b'[') => part.find(']').map(|end| end + 1),
                _ => part.find([',', '}']),
            };
            kept += &name;
            kept += &part[end.unwrap_or(part.len())..];
        }
        text = kept;
    }
    text
}

#[test]
fn every_route_responds_like_etcd() {
    let table = include_str!("../data/gateway.tsv");
    let routes: BTreeSet<&str> = table.lines().skip(1).filter_map(|line| line.split('\t').nth(1)).collect();
    let called: BTreeSet<&str> = CALLS.iter().map(|(path, ..)| *path).collect();
    assert_eq!(routes.len(), 51);
    assert!(called.is_superset(&routes), "not called: {:?}", routes.difference(&called));

    let server = start(&[]);
    // If `ETCD_BIN` names etcd 3.7, the bodies are compared, too.
    let etcd = common::named_tool("etcd").map(|etcd| Server::start(&etcd, &[]));
    let etcd = etcd.filter(|etcd| etcd.version().starts_with("3.7."));
    block_on(async {
        for &(path, body, status) in CALLS {
            let response = call(&server, path, body).await;
            let expected = match &etcd {
                Some(etcd) => call(etcd, path, body).await,
                None => (status, String::new()),
            };
            assert_eq!(expected.0, status, "the table is wrong: {path} {body}: {expected:?}");
            if response.1.contains("not implemented") {
                assert_eq!(response.0, 501, "{path}");
                continue;
            }
            assert_eq!(response.0, status, "{path} {body}: {response:?}");
            // Backups are not compared, because they contain the files of different stores.
            if etcd.is_some() && path != "/v3/maintenance/snapshot" {
                assert_eq!(normalize_body(&response.1), normalize_body(&expected.1), "{path} {body}");
            }
        }
    });
}

#[test]
fn invalid_requests_and_methods_other_than_post_are_refused() {
    let server = start(&[]);
    block_on(async {
        for method in ["GET", "PUT", "DELETE"] {
            let mut request = post_request("/v3/kv/range", Full::from(""));
            *request.method_mut() = method.parse().expect("a method");
            let response = send(&server, request).await;
            assert_eq!(response.status(), 501, "{method}");
            let body = response.into_body().collect().await.expect("a body").to_bytes();
            assert_eq!(
                normalize_body(&String::from_utf8_lossy(&body)),
                r#"{"code":12,"message":"Method Not Allowed"}"#
            );
        }
        for (path, body) in [("/v3/kv/range", r#"{"key":}"#), ("/v3/kv/put", r#"{"key":"Zm9v""#), ("/v3/kv/put", "[]")]
        {
            let (status, error) = call(&server, path, body).await;
            assert_eq!(status, 400, "{body}: {error}");
            assert!(normalize_body(&error).starts_with(r#"{"code":3,"message":""#), "{error}");
        }
        let mut request = post_request("/v3/kv/range", Full::from("{}"));
        request.headers_mut().insert("grpc-timeout", "soon".parse().expect("a header"));
        assert_eq!(send(&server, request).await.status(), 400);
    });
}

#[test]
fn long_values_are_accepted_and_too_long_ones_are_refused() {
    let server = start(&[]);
    block_on(async {
        // Stores three values of 1 MiB.
        let value = "QUJD".repeat((1 << 20) / 3);
        for key in ["YQ==", "Yg==", "Yw=="] {
            let (status, error) = call(&server, "/v3/kv/put", &json!({ "key": key, "value": value }).to_string()).await;
            assert_eq!(status, 200, "{error}");
        }
        let (status, body) = call(&server, "/v3/kv/range", r#"{"key":"YQ==","range_end":"eg=="}"#).await;
        assert_eq!(status, 200);
        let body: Value = serde_json::from_str(&body).expect("JSON");
        let kvs = body["kvs"].as_array().expect("a list");
        assert!(kvs.len() == 3 && kvs.iter().all(|kv| kv["value"] == value.as_str()));

        let too_long = json!({ "key": "YQ==", "value": value.repeat(2) }).to_string();
        let (status, error) = call(&server, "/v3/kv/put", &too_long).await;
        assert!(status == 429 && error.contains("larger than max"), "{status} {error}");
    });
}

#[test]
fn watch_sends_events_until_its_client_disconnects() {
    const WATCHERS: &str = "etcd_debugging_mvcc_watcher_total";
    let server = start_full_duplex();
    block_on(async {
        let (requests, body) = create_streamed_body();
        requests.send(r#"{"create_request":{"key":"Zm9v","watch_id":"5"}}"#).expect("the body is open");
        let mut lines = ResponseLines::new(send(&server, post_request("/v3/watch", body)).await);
        let created = lines.next().await.expect("a response");
        assert_eq!((&created["result"]["created"], &created["result"]["watch_id"]), (&true.into(), &"5".into()));
        assert_eq!(call(&server, "/v3/kv/put", r#"{"key":"Zm9v","value":"YmFy"}"#).await.0, 200);
        let event = lines.next().await.expect("an event");
        assert_eq!(event["result"]["events"][0]["kv"]["value"], "YmFy");
        requests.send("\n{\"progress_request\"").expect("the body is open");
        requests.send(":{}}").expect("the body is open");
        assert_eq!(lines.next().await.expect("progress")["result"]["watch_id"], "-1");

        // The watch continues after the client has sent the end of its request.
        drop(requests);
        assert_eq!(call(&server, "/v3/kv/deleterange", r#"{"key":"Zm9v"}"#).await.0, 200);
        assert_eq!(lines.next().await.expect("an event")["result"]["events"][0]["type"], "DELETE");
        assert_eq!(server.metric(WATCHERS), Some(1.0));
        drop(lines);
        // The watcher ends when its client has disconnected.
        eventually_async(async || server.metric(WATCHERS) == Some(0.0)).await;
    });
}

#[test]
fn lease_renewals_are_answered_before_the_request_ends() {
    let server = start_full_duplex();
    block_on(async {
        assert_eq!(call(&server, "/v3/lease/grant", r#"{"TTL":"1000","ID":"7"}"#).await.0, 200);
        let (requests, body) = create_streamed_body();
        requests.send(r#"{"ID":"7"}"#).expect("the body is open");
        let mut lines = ResponseLines::new(send(&server, post_request("/v3/lease/keepalive", body)).await);
        assert_eq!(lines.next().await.expect("a response")["result"]["TTL"], "1000");
        requests.send(r#"{"ID":"8"}"#).expect("the body is open");
        let unknown = lines.next().await.expect("a response");
        assert_eq!((&unknown["result"]["ID"], &unknown["result"]["TTL"]), (&"8".into(), &Value::Null));
        drop(requests);
        assert_eq!(lines.next().await, None);
    });
}

/// Opens a WebSocket. `Sec-WebSocket-Key` and the expected `Sec-WebSocket-Accept` are the example in RFC 6455.
pub async fn open_websocket(server: &Server, path: &str) -> WebSocketStream<TcpStream> {
    let mut socket = TcpStream::connect(("127.0.0.1", server.client_port)).await.expect("the port answers");
    let head = format!(
        "GET {path} HTTP/1.1\r\nHost: localhost\r\nConnection: keep-alive, Upgrade\r\nUpgrade: websocket\r\n\
         Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n\
         Sec-WebSocket-Protocol: Bearer, token\r\n\r\n"
    );
    socket.write_all(head.as_bytes()).await.expect("a request goes out");
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        head.push(socket.read_u8().await.expect("a head"));
    }
    let head = String::from_utf8(head).expect("text").to_lowercase();
    assert!(head.starts_with("http/1.1 101 "), "{head}");
    assert!(head.contains("sec-websocket-accept: s3pplmbitxaq9kygzzhzrbk+xoo=\r\n"), "{head}");
    assert!(head.contains("sec-websocket-protocol: bearer\r\n"), "{head}");
    WebSocketStream::from_raw_socket(socket, Role::Client, None).await
}

/// Waits for the next text message and parses its JSON.
async fn receive_json(socket: &mut WebSocketStream<TcpStream>) -> Value {
    let message = tokio::time::timeout(TIMEOUT, socket.next()).await.expect("a message in time");
    let message = message.expect("the socket is open").expect("a valid message");
    serde_json::from_str(message.to_text().expect("text")).expect("JSON")
}

#[test]
fn watch_works_over_a_websocket() {
    let server = start(&[]);
    block_on(async {
        let mut socket = open_websocket(&server, "/v3/watch").await;
        socket.send(Message::text(r#"{"create_request":{"key":"Zm9v"}}"#)).await.expect("a request goes out");
        assert_eq!(receive_json(&mut socket).await["result"]["created"], true);
        let value = "QUJD".repeat(100_000);
        let put = json!({ "key": "Zm9v", "value": value }).to_string();
        assert_eq!(call(&server, "/v3/kv/put", &put).await.0, 200);
        assert_eq!(receive_json(&mut socket).await["result"]["events"][0]["kv"]["value"], value.as_str());
        socket.send(Message::text(r#"{"cancel_request":{"watch_id":0}}"#)).await.expect("a request goes out");
        assert_eq!(receive_json(&mut socket).await["result"]["canceled"], true);
        socket.close(None).await.expect("the socket closes");
    });
}

#[test]
fn errors_come_as_messages_over_a_websocket() {
    let server = start(&[]);
    block_on(async {
        let mut socket = open_websocket(&server, "/v3/nope").await;
        assert_eq!(receive_json(&mut socket).await, json!({ "code": 5, "message": "Not Found" }));
        // etcd ends the connection without a close message.
        let end = tokio::time::timeout(TIMEOUT, socket.next()).await.expect("the end in time");
        assert!(matches!(end, None | Some(Err(_) | Ok(Message::Close(_)))), "{end:?}");
    });
}

#[test]
fn invalid_frames_close_the_websocket() {
    let server = start(&[]);
    let frames: [&[u8]; 6] = [
        b"\x81\x02{}",                                       // not masked
        b"\x83\x80\0\0\0\0",                                 // an unknown opcode
        b"\xf1\x80\0\0\0\0",                                 // reserved bits
        b"\x81\x81\0\0\0\0\xff",                             // not UTF-8
        b"\x81\xff\x7f\xff\xff\xff\xff\xff\xff\xff\0\0\0\0", // too long
        b"\x80\x80\0\0\0\0",                                 // continues a message that has not begun
    ];
    block_on(async {
        for frame in frames {
            let mut socket = open_websocket(&server, "/v3/watch").await;
            socket.get_mut().write_all(frame).await.expect("the frame goes out");
            let end = tokio::time::timeout(TIMEOUT, socket.next()).await.expect("the end in time");
            assert!(matches!(end, None | Some(Err(_) | Ok(Message::Close(_)))), "{frame:?}: {end:?}");
        }
        // Malformed JSON causes an error response, like a failed call.
        let mut socket = open_websocket(&server, "/v3/kv/range").await;
        socket.send(Message::text("{]")).await.expect("a request goes out");
        assert_eq!(receive_json(&mut socket).await["code"], 3);
        assert_eq!(call(&server, "/v3/kv/range", r#"{"key":"Zm9v"}"#).await.0, 200);
    });
}

#[test]
fn gateway_can_be_turned_off() {
    let server = start(&["--enable-grpc-gateway=false"]);
    block_on(async {
        let response = send(&server, post_request("/v3/kv/range", Full::from("{}"))).await;
        assert_eq!(response.status(), 404);
        let body = response.into_body().collect().await.expect("a body").to_bytes();
        assert_eq!(body, "404 page not found\n");
    });
}

#[test]
fn invalid_json_ends_a_stream_with_an_error() {
    let server = start_full_duplex();
    block_on(async {
        let (requests, body) = create_streamed_body();
        requests.send(r#"{"ID":"7"}"#).expect("the body is open");
        let mut lines = ResponseLines::new(send(&server, post_request("/v3/lease/keepalive", body)).await);
        assert_eq!(lines.next().await.expect("a response")["result"]["ID"], "7");
        requests.send(r#"{"ID":x}"#).expect("the body is open");
        let error = lines.next().await.expect("an error").to_string();
        assert!(error.contains("invalid JSON"), "{error}");
        assert_eq!(lines.next().await, None);
    });
}
