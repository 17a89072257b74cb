//! Tests which web pages may use the server: `--cors` and `--host-whitelist`.

use actd_client::pb::etcdserverpb::RangeRequest;
use common::{Client, Server, calls::block_on};
use tonic::Request;

use crate::http::endpoints::send_raw;

const CORS_HEADER: &str = "Access-Control-Allow-Origin: ";

fn start(flags: &[&str]) -> Server {
    Server::start(&common::server_under_test(), flags)
}

/// Sends a request as a browser does for a web page with this origin. Returns the response.
fn send(port: u16, request: &str, host: &str, origin: Option<&str>) -> String {
    let (head, body) = request.split_once("\n\n").unwrap_or((request, ""));
    let (line, headers) = head.split_once('\n').unwrap_or((head, ""));
    let headers: String = headers.lines().map(|header| format!("{header}\r\n")).collect();
    let origin = origin.map_or_else(String::new, |origin| format!("Origin: {origin}\r\n"));
    let length = body.len();
    let head = format!("{line} HTTP/1.1\r\nHost: {host}\r\n{origin}{headers}Content-Length: {length}\r\n");
    send_raw(port, &format!("{head}Connection: close\r\n\r\n{body}"))
}

fn status(response: &str) -> &str {
    response.split(' ').nth(1).expect("a status")
}

/// A request that deletes all keys, in the form that browsers send without asking the server first.
const DELETE_ALL: &str =
    "POST /v3/kv/deleterange\nContent-Type: text/plain\n\n{\"key\":\"AA==\",\"range_end\":\"AA==\"}";

#[test]
fn pages_of_other_sites_are_refused_on_every_port_and_path() {
    let [metrics_port] = common::free_ports();
    let server =
        start(&["--enable-v2", "--enable-pprof", &format!("--listen-metrics-urls=http://127.0.0.1:{metrics_port}")]);
    block_on(async { Client::connect(&server).await.set("a", "1").await });
    let host = format!("127.0.0.1:{}", server.client_port);
    let requests = [
        DELETE_ALL,
        "POST /v3/kv/range\nContent-Type: text/plain\n\n{\"key\":\"YQ==\"}",
        "POST /etcdserverpb.KV/DeleteRange\nContent-Type: application/grpc\n\n",
        "GET /v3/watch\nConnection: Upgrade\nUpgrade: websocket\nSec-WebSocket-Version: 13\nSec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==",
        "OPTIONS /v3/kv/range\nAccess-Control-Request-Method: POST",
        "PUT /v2/keys/a?value=1",
        "GET /v2/keys/a",
        "PATCH /actors/wal\n\n{\"state\":\"running\"}",
        "GET /actors",
        "GET /dashboard",
        "GET /debug/vars",
        "GET /debug/pprof/cmdline",
        "GET /health",
        "GET /history",
        "GET /metrics",
        "GET /version",
        "GET /nothing",
    ];
    let origins = [
        "null",
        "http://evil.example",
        &format!("http://localhost:{}", server.client_port),
        "http://127.0.0.1:80",
        "http://127.0.0.1",
        &format!("http://127.0.0.1:{}/", server.client_port),
        &format!("file://127.0.0.1:{}", server.client_port),
        &host,
        "",
    ];
    for request in requests {
        for origin in origins {
            let response = send(server.client_port, request, &host, Some(origin));
            assert_eq!(status(&response), "403", "{origin} {request}: {response}");
            assert!(!response.contains(CORS_HEADER), "{origin} {request}: {response}");
        }
    }
    for (port, path) in [
        (metrics_port, "/metrics"),
        (metrics_port, "/actors"),
        (server.peer_port, "/members"),
        (server.peer_port, "/raft"),
    ] {
        let response = send(port, &format!("GET {path}"), &format!("127.0.0.1:{port}"), Some("http://evil.example"));
        assert_eq!(status(&response), "403", "{path}: {response}");
    }
    block_on(async {
        let mut client = Client::connect(&server).await;
        let mut request = Request::new(RangeRequest { key: "a".into(), ..Default::default() });
        request.metadata_mut().insert("origin", "http://evil.example".parse().expect("a header"));
        let refused = client.kv.range(request).await.expect_err("a gRPC call of a web page");
        assert!(refused.message().contains("403 Forbidden"), "{refused:?}");
        assert_eq!(client.record("a").await.expect("the key still exists").value, "1");
    });
}

#[test]
fn the_servers_own_page_is_served_under_known_host_names() {
    let server = start(&["--advertise-client-urls=http://etcd.example:2379"]);
    let port = server.client_port;
    let status_of_call = |host: &str, origin: Option<&str>| {
        status(&send(port, "POST /v3/kv/range\n\n{\"key\":\"YQ==\"}", host, origin)).to_owned()
    };
    for name in ["127.0.0.1", "localhost", "[::1]", "192.0.2.1", "etcd.example"] {
        let host = format!("{name}:{port}");
        assert_eq!(status_of_call(&host, Some(&format!("http://{host}"))), "200", "{host}");
    }
    // With DNS rebinding, the host name of a malicious site resolves to this server.
    let host = format!("evil.example:{port}");
    assert_eq!(status_of_call(&host, Some(&format!("http://{host}"))), "403");
    assert_eq!(status_of_call(&host, None), "200", "other clients can use any host name");
    // The dashboard still loads, although browsers request its scripts with an origin.
    let script = send(port, "GET /dashboard/main.mjs", &host, Some(&format!("http://{host}")));
    assert!(status(&script) == "200" && script.contains("Content-Type: text/javascript"), "{script}");
}

#[test]
fn listed_pages_are_served_with_cors_headers_like_in_etcd() {
    let server = start(&["--cors=http://a.example:80,https://b.example:8443"]);
    let response = |origin| send(server.client_port, "GET /version", "any.example", origin);
    let allowed = response(Some("https://b.example:8443"));
    assert_eq!(status(&allowed), "200");
    for header in [
        "Access-Control-Allow-Origin: https://b.example:8443\r\n",
        "Access-Control-Allow-Methods: POST, GET, OPTIONS, PUT, DELETE\r\n",
        "Access-Control-Allow-Headers: accept, content-type, authorization\r\n",
    ] {
        assert!(allowed.contains(header), "{allowed}");
    }
    for origin in ["http://c.example:80", "http://A.example:80", "http://a.example:80/"] {
        assert_eq!(status(&response(Some(origin))), "403", "{origin}");
    }
    let without_origin = response(None);
    assert!(status(&without_origin) == "200" && !without_origin.contains(CORS_HEADER), "{without_origin}");
    drop(server);

    let server = start(&["--cors=*"]);
    for origin in [None, Some("null"), Some("http://a.example")] {
        for request in ["GET /version", "GET /nothing", "OPTIONS /any/path", DELETE_ALL] {
            let response = send(server.client_port, request, "any.example", origin);
            assert!(response.contains("Access-Control-Allow-Origin: *\r\n"), "{origin:?} {request}: {response}");
        }
    }
    let settings = "PATCH /actors/wal\n\n{\"state\":\"running\"}";
    assert_eq!(status(&send(server.client_port, settings, "localhost", Some("http://a.example"))), "403");
}

#[test]
fn requests_to_unlisted_hosts_are_refused_like_in_etcd() {
    let server = start(&["--host-whitelist=good.example,127.0.0.1"]);
    assert_eq!(status(&send(server.client_port, "GET /version", "good.example:80", None)), "200");
    let own_page = send(server.client_port, "GET /version", "good.example", Some("http://good.example"));
    assert_eq!(status(&own_page), "200", "{own_page}");
    for host in ["bad.example:1", "GOOD.example", ""] {
        let response = send(server.client_port, "GET /metrics", host, None);
        let (head, body) = response.split_once("\r\n\r\n").expect("the response has a head");
        assert!(head.starts_with("HTTP/1.1 421 Misdirected Request\r\n"), "{host}: {head}");
        let name = host.trim_end_matches(":1");
        assert!(body.contains(&format!("  - e.g. etcd --host-whitelist \"{name}\"\n\n")), "{body}");
        // Without the name of the host, etcd's text has 362 bytes.
        assert!(body.ends_with("attacks (CVE-2018-5702).\n\n") && body.len() == 362 + name.len(), "{body}");
    }
}

#[test]
fn paths_of_the_v2_api_never_redirect_to_another_host() {
    let server = start(&["--enable-v2"]);
    for path in ["/v2/..%2F%5Cevil.example/", "/v2/../%5Cevil.example/", "/v2/..//%5C/evil.example/"] {
        let response = send(server.client_port, &format!("GET {path}"), "localhost", None);
        let location = response.lines().find_map(|line| line.strip_prefix("Location: ")).expect("a redirect");
        assert!(location.starts_with("/%5C"), "{path}: {location}");
        assert!(!response.contains('\\'), "{response}");
    }
}
