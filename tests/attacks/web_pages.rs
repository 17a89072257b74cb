//! Web pages of other sites, in the browser of somebody who can reach the server and may have logged in.

use actd_kit::web::AnySocket;
use bytes::Bytes;
use http::{Request, StatusCode, header};
use http_body_util::Full;
use hyper::client::conn::{http1, http2};
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::net::TcpStream;
use tonic::codegen::Service;

use crate::attacks::scene::{Protection, Scene, for_each_protection};

/// How often the page sends each of its requests.
const ROUNDS: usize = 3;
const ALL_KEYS: &str = r#"{"key":"AA==","range_end":"AA=="}"#;

/// Returns the requests that read or change keys and settings, as a page of `origin` can send them.
fn requests(scene: &Scene, origin: &str, is_http2: bool) -> Vec<Request<Full<Bytes>>> {
    let calls = [
        ("POST", "/v3/kv/deleterange", "text/plain", ALL_KEYS),
        ("POST", "/v3/kv/range", "application/json", ALL_KEYS),
        ("POST", "/etcdserverpb.KV/DeleteRange", "application/grpc", "\0\0\0\0\x06\x0a\x01\0\x12\x01\0"),
        ("DELETE", "/v2/keys/page?recursive=true", "text/plain", ""),
        ("POST", "/v2/keys/page", "application/x-www-form-urlencoded", "value=1"),
        ("PATCH", "/actors/apply", "text/plain", r#"{"state":"paused"}"#),
        ("OPTIONS", "/v3/kv/range", "text/plain", ""),
    ];
    let authority = scene.endpoint().split("://").nth(1).expect("a host").to_owned();
    let to_request = |(method, path, content_type, body): (&str, &str, &str, &'static str)| {
        let uri = if is_http2 { format!("{}{path}", scene.endpoint()) } else { path.to_owned() };
        let mut request = Request::builder()
            .method(method)
            .uri(uri)
            .header(header::ORIGIN, origin)
            .header(header::CONTENT_TYPE, content_type)
            .header(header::AUTHORIZATION, scene.root.token().unwrap_or_default());
        if !is_http2 {
            request = request.header(header::HOST, &authority);
        }
        request.body(Full::from(body)).expect("a valid request")
    };
    calls.into_iter().map(to_request).collect()
}

async fn connect(scene: &Scene) -> TokioIo<AnySocket> {
    TokioIo::new(match scene.protection {
        Protection::None => {
            Box::new(TcpStream::connect(("127.0.0.1", scene.server.client_port)).await.expect("a connection"))
        }
        Protection::TlsAndUsers => {
            let uri = scene.endpoint().parse().expect("a URI");
            Box::new(scene.authority.connector().call(uri).await.expect("a connection").into_inner())
        }
    })
}

/// Sends the requests over one connection. Returns the statuses of the responses.
async fn send(scene: &Scene, is_http2: bool, requests: Vec<Request<Full<Bytes>>>) -> Vec<StatusCode> {
    let (socket, mut statuses) = (connect(scene).await, Vec::new());
    if is_http2 {
        let (mut sender, connection) = http2::handshake(TokioExecutor::new(), socket).await.expect("HTTP/2");
        tokio::spawn(connection);
        for request in requests {
            statuses.push(sender.send_request(request).await.expect("a response").status());
        }
    } else {
        let (mut sender, connection) = http1::handshake(socket).await.expect("HTTP/1.1");
        tokio::spawn(connection);
        for request in requests {
            sender.ready().await.expect("the connection stays open");
            statuses.push(sender.send_request(request).await.expect("a response").status());
        }
    }
    statuses
}

#[test]
#[ignore = "needs an idle machine"]
fn pages_of_other_sites_neither_read_nor_change_anything() {
    for_each_protection(&["--enable-v2"], |scene| {
        scene.run(async { scene.root.put("page/a", "1").await.expect("a put") });
        scene.assert_writes_go_on(|| {
            for (origin, is_http2) in [("https://evil.example", false), ("https://evil.example", true), ("null", true)]
            {
                let requests = (0..ROUNDS).flat_map(|_| requests(scene, origin, is_http2)).collect();
                let statuses = scene.run(send(scene, is_http2, requests));
                let served = statuses.iter().position(|status| *status != StatusCode::FORBIDDEN);
                assert_eq!(served, None, "{origin}, HTTP/2: {is_http2}: {:?}", &statuses[..7]);
            }
        });
        assert!(scene.run(scene.root.get("page/a")).expect("a read").is_some());
    });
}
