//! Tests every error in the table `tests/data/errors.tsv`: triggers the error and compares its code and text.
//! `NOT_TRIGGERED` lists the errors that this test cannot trigger, each with a reason. The test fails if an error in
//! the table is neither triggered nor listed, or if a listed error is not in the table.
//!
//! Codes such as G-8 name rules of etcd's behaviour in `tests/data/reference/semantics.md`.

use std::{collections::HashSet, path::Path, time::Duration};

use actd_client::pb::{
    etcdserverpb::{
        AlarmRequest, AuthenticateRequest, DowngradeRequest, LeaseGrantRequest, LeaseKeepAliveRequest,
        LeaseRevokeRequest, MemberAddRequest, MemberPromoteRequest, MemberRemoveRequest, MoveLeaderRequest, PutRequest,
        RangeRequest, RangeResponse, StatusRequest, WatchCreateRequest, WatchRequest, auth_client::AuthClient,
        watch_request::RequestUnion,
    },
    health::{HealthCheckRequest, health_client::HealthClient},
    v3electionpb::{LeaderKey, LeaderRequest, ProclaimRequest, ResignRequest, election_client::ElectionClient},
    v3lockpb::{LockRequest, lock_client::LockClient},
};
use bytes::Bytes;
use common::{
    Client, Server,
    calls::{Op, TIMEOUT, WatchStream, block_on, get, put, unconditional_txn},
    eventually_async,
};
use http_body_util::{BodyExt, Full};
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::{
    Request, Status,
    metadata::AsciiMetadataValue,
    transport::{Channel, Endpoint},
};

const TABLE: &str = include_str!("../data/errors.tsv");

// Reasons why the test does not trigger an error.
const NEVER_SENT: &str = "the table says that a server never returns it with this code";
const IN_AUTH_RS: &str = "tests/security/auth.rs covers it";
const NEEDS_CANCEL: &str = "only a client that has cancelled its call gets it";
const NEEDS_TIMING: &str = "it needs a request at a certain moment of a start, stop or change of leader";
const NEEDS_SLOW_MEMBER: &str = "it needs a member that is slow to apply entries";

/// Errors that this test cannot trigger: code, text and reason.
const NOT_TRIGGERED: &[(&str, &str, &str)] = &[
    ("Canceled", "etcdserver: watch canceled", NEEDS_CANCEL),
    ("Canceled", "etcdserver: request canceled", NEEDS_CANCEL),
    ("Canceled", "context canceled", NEEDS_CANCEL),
    ("Canceled", "Stream has ended.", NEEDS_CANCEL),
    ("FailedPrecondition", "etcdserver: member ID already exist", "the check for duplicate peer URLs comes first"),
    ("FailedPrecondition", "etcdserver: re-configuration failed due to not enough started members", NEVER_SENT),
    ("FailedPrecondition", "etcdserver: cluster ID mismatch", NEVER_SENT),
    ("ResourceExhausted", "etcdserver: too many requests", NEVER_SENT),
    ("FailedPrecondition", "etcdserver: no inflight downgrade job", NEVER_SENT),
    ("DeadlineExceeded", "etcdserver: context deadline exceeded", NEVER_SENT),
    ("FailedPrecondition", "etcdserver: root user does not exist", IN_AUTH_RS),
    ("FailedPrecondition", "etcdserver: root user does not have root role", IN_AUTH_RS),
    ("FailedPrecondition", "etcdserver: user name already exists", IN_AUTH_RS),
    ("InvalidArgument", "etcdserver: user name is empty", IN_AUTH_RS),
    ("FailedPrecondition", "etcdserver: user name not found", IN_AUTH_RS),
    ("FailedPrecondition", "etcdserver: role name already exists", IN_AUTH_RS),
    ("FailedPrecondition", "etcdserver: role name not found", IN_AUTH_RS),
    ("InvalidArgument", "etcdserver: role name is empty", IN_AUTH_RS),
    ("InvalidArgument", "etcdserver: authentication failed, invalid user ID or password", IN_AUTH_RS),
    ("InvalidArgument", "etcdserver: permission not given", IN_AUTH_RS),
    ("PermissionDenied", "etcdserver: permission denied", IN_AUTH_RS),
    ("FailedPrecondition", "etcdserver: role is not granted to the user", IN_AUTH_RS),
    ("FailedPrecondition", "etcdserver: permission is not granted to the role", IN_AUTH_RS),
    ("Unauthenticated", "etcdserver: invalid auth token", IN_AUTH_RS),
    ("InvalidArgument", "etcdserver: invalid auth management", IN_AUTH_RS),
    ("InvalidArgument", "etcdserver: revision of auth store is old", IN_AUTH_RS),
    ("Unknown", "auth: authentication failed, password was given for no password user", IN_AUTH_RS),
    ("Unknown", "auth: token signing attempted with verify-only key", IN_AUTH_RS),
    ("Unknown", "failed to assign", "etcd sends it only after a failure that cannot happen"),
    ("Unknown", "bcrypt: password length exceeds 72 bytes", IN_AUTH_RS),
    ("(watch cancel_reason)", "rpc error: code = PermissionDenied desc = etcdserver: permission denied", IN_AUTH_RS),
    ("(watch cancel_reason)", "rpc error: code = Unauthenticated desc = etcdserver: invalid auth token", IN_AUTH_RS),
    (
        "(watch cancel_reason)",
        "rpc error: code = InvalidArgument desc = etcdserver: revision of auth store is old",
        IN_AUTH_RS,
    ),
    ("(watch cancel_reason)", "rpc error: code = InvalidArgument desc = etcdserver: user name is empty", IN_AUTH_RS),
    ("Unknown", "mutex: session is expired", "tests/api/lock_election.rs covers it"),
    ("Unknown", "lost watcher waiting for delete", NEEDS_TIMING),
    ("Unavailable", "etcdserver: leader changed", NEEDS_TIMING),
    ("FailedPrecondition", "etcdserver: not capable", NEEDS_TIMING),
    ("Unavailable", "etcdserver: server stopped", NEEDS_TIMING),
    ("Unavailable", "etcdserver: request timed out, possibly due to previous leader failure", NEEDS_TIMING),
    ("Unavailable", "etcdserver: request timed out, possibly due to connection lost", NEEDS_TIMING),
    ("FailedPrecondition", "etcdserver: cluster version not found during downgrade", NEEDS_TIMING),
    ("Unknown", "not a primary lessor", NEEDS_TIMING),
    (
        "Unknown",
        "etcdserver: request timed out, leader transfer took too long",
        "the deadline of the client expires first",
    ),
    ("Unknown", "raft proposal dropped", NEEDS_TIMING),
    ("Unknown", "raft: stopped", NEEDS_TIMING),
    ("Unavailable", "etcdserver: request timed out, waiting for the applied index took too long", NEEDS_SLOW_MEMBER),
    ("Unknown", "etcdserver: too many requests", NEEDS_SLOW_MEMBER),
    ("Unknown", "<any text>", "the row describes a rule, not a text"),
    (
        "ResourceExhausted",
        "grpc: trying to send message larger than max (<n> vs. <limit>)",
        "it needs a response of 2 GiB",
    ),
    ("(HTTP/2 GOAWAY ENHANCE_YOUR_CALM)", "too_many_pings", "it closes the connection; tests/api/limits.rs covers it"),
];

fn start(flags: &[&str]) -> Server {
    Server::start(&common::server_under_test(), flags)
}

/// Returns whether the text of an error matches `template`, the text in a row of the table. In a template, `<…>` stands
/// for any text.
fn matches_row(template: &str, text: &str) -> bool {
    let mut parts = template.split(['<', '>']).step_by(2);
    let first = parts.next().unwrap_or_default();
    let Some(mut rest) = text.strip_prefix(first) else { return false };
    if !template.contains('<') {
        return rest.is_empty();
    }
    for part in parts {
        let Some(position) = rest.rfind(part) else { return false };
        rest = &rest[position + part.len()..];
    }
    rest.is_empty() || template.ends_with('>')
}

/// Codes and texts of the errors that were triggered.
#[derive(Default)]
struct TriggeredErrors(Vec<(String, String)>);

impl TriggeredErrors {
    /// Adds the error in `outcome`. Its text must match `expected`.
    #[track_caller]
    fn add<T: std::fmt::Debug>(&mut self, expected: &str, outcome: Result<T, Status>) {
        let status = outcome.expect_err(expected);
        let code = match status.code() {
            tonic::Code::Cancelled => "Canceled".to_owned(),
            code => format!("{code:?}"),
        };
        self.add_text(expected, &code, status.message());
    }

    #[track_caller]
    fn add_text(&mut self, expected: &str, code: &str, text: &str) {
        assert!(matches_row(expected, text), "expected {expected:?}, got {code} {text:?}");
        self.0.push((code.to_owned(), text.to_owned()));
    }

    fn covers(&self, code: &str, template: &str) -> bool {
        self.0.iter().any(|(c, text)| c == code && matches_row(template, text))
    }
}

#[test]
fn every_error_is_triggered_or_listed_as_not_triggered() {
    let mut triggered = TriggeredErrors::default();
    let server = start(&[]);
    block_on(trigger_request_errors(&server, &mut triggered));
    block_on(trigger_store_errors(&server, &mut triggered));
    block_on(trigger_transport_errors(&server, &mut triggered));
    block_on(trigger_cancel_reasons(&server, &mut triggered));
    block_on(trigger_alarm_errors(&server, &mut triggered));
    drop(server);
    block_on(trigger_membership_errors(&mut triggered));
    block_on(trigger_errors_without_leader(&mut triggered));

    let rows: Vec<Vec<&str>> = TABLE.lines().skip(1).map(|line| line.split('\t').collect()).collect();
    assert!(rows.len() > 100, "the table has only {} rows", rows.len());
    let listed: HashSet<_> = NOT_TRIGGERED.iter().map(|(code, text, _)| (*code, *text)).collect();
    assert_eq!(listed.len(), NOT_TRIGGERED.len(), "an error is listed twice");
    let mut wrong = Vec::new();
    for row in &rows {
        let (code, text, on_the_wire) = (row[0], row[2], row[7]);
        let is_listed = listed.contains(&(code, text));
        match (triggered.covers(code, text), is_listed) {
            (false, false) => wrong.push(format!("neither triggered nor listed: {code} {text}")),
            // The row `<any text>` is an exception, because it matches every error with the same code.
            (true, true) if text != "<any text>" => {
                wrong.push(format!("listed as not triggered, but triggered: {code} {text}"))
            }
            _ => {}
        }
        if on_the_wire.starts_with("never") && !is_listed {
            wrong.push(format!("never sent according to the table, but not listed: {code} {text}"));
        }
    }
    let is_row = |code: &str, text: &str| rows.iter().any(|row| row[0] == code && row[2] == text);
    for (code, text, _) in NOT_TRIGGERED {
        if !is_row(code, text) {
            wrong.push(format!("listed, but not in the table: {code} {text}"));
        }
    }
    for (code, text) in &triggered.0 {
        let is_known = rows.iter().any(|row| row[0] == code && row[2] != "<any text>" && matches_row(row[2], text));
        if !is_known {
            wrong.push(format!("triggered, but not in the table: {code} {text}"));
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}

/// Triggers the errors of invalid requests.
async fn trigger_request_errors(server: &Server, errors: &mut TriggeredErrors) {
    // Reference: semantics.md G-8
    let mut c = Client::connect(server).await;
    let no_key = "etcdserver: key is not provided";
    errors.add(no_key, c.range(get("")).await);
    errors.add(no_key, c.put(put("", "")).await);
    errors.add(no_key, c.delete(Default::default()).await);
    errors.add(no_key, c.txn(unconditional_txn([get("").op()])).await);
    errors.add(no_key, c.kv.range_stream(get("")).await.map(drop).and(read_stream_to_end(&c, get("")).await));
    errors.add("etcdserver: key not found", c.put(PutRequest { ignore_value: true, ..put("k", "") }).await);
    errors.add("etcdserver: value is provided", c.put(PutRequest { ignore_value: true, ..put("k", "v") }).await);
    errors
        .add("etcdserver: lease is provided", c.put(PutRequest { ignore_lease: true, lease: 1, ..put("k", "") }).await);
    errors.add(
        "etcdserver: too many operations in txn request",
        c.txn(unconditional_txn(vec![get("k").op(); 129])).await,
    );
    let twice = unconditional_txn([put("k", "").op(), put("k", "").op()]);
    errors.add("etcdserver: duplicate key given in txn request", c.txn(twice).await);
    let bad_sort = RangeRequest { sort_order: 9, ..get("k") };
    errors.add("etcdserver: invalid sort option", c.range(bad_sort).await);
    let sorted = RangeRequest { sort_order: 2, ..get("k") };
    errors.add("RangeStream does not support custom sort orders", read_stream_to_end(&c, sorted).await);
    let filtered = RangeRequest { min_mod_revision: 2, ..get("k") };
    errors.add("RangeStream does not support revision filters", read_stream_to_end(&c, filtered).await);
    let mut request = Request::new(get("k"));
    let not_text = AsciiMetadataValue::try_from(&b"\xff\xfe"[..]).expect("metadata may contain any bytes");
    request.metadata_mut().insert("client-api-version", not_text);
    errors.add("etcdserver: invalid client api version", c.kv.range(request).await);
}

/// Reads a RangeStream to its end and returns its error.
async fn read_stream_to_end(c: &Client, request: RangeRequest) -> Result<Option<RangeResponse>, Status> {
    let mut parts = c.kv.clone().range_stream(request).await?.into_inner();
    while parts.message().await?.is_some() {}
    Ok(None)
}

/// Triggers the errors that depend on the state of the store.
async fn trigger_store_errors(server: &Server, errors: &mut TriggeredErrors) {
    let mut c = Client::connect(server).await;
    for value in ["1", "2", "3"] {
        c.set("k", value).await;
    }
    c.compact(3, false).await.expect("the compaction succeeds");
    let get_at = |revision| RangeRequest { revision, ..get("k") };
    let compacted = "etcdserver: mvcc: required revision has been compacted";
    errors.add(compacted, c.range(get_at(2)).await);
    errors.add(compacted, read_stream_to_end(&c, get_at(2)).await);
    errors.add(compacted, c.compact(3, false).await);
    let future = "etcdserver: mvcc: required revision is a future revision";
    errors.add(future, c.range(get_at(99)).await);
    errors.add(future, c.compact(99, true).await);
    let no_lease = "etcdserver: requested lease not found";
    errors.add(no_lease, c.put(PutRequest { lease: 77, ..put("k", "") }).await);
    errors.add(no_lease, c.lease.lease_revoke(LeaseRevokeRequest { id: 77 }).await);
    let grant = |id, ttl| LeaseGrantRequest { id, ttl };
    c.lease.lease_grant(grant(5, 60)).await.expect("the lease is granted");
    errors.add("etcdserver: lease already exists", c.lease.lease_grant(grant(5, 60)).await);
    errors.add("etcdserver: too large lease TTL", c.lease.lease_grant(grant(6, 9_000_000_001)).await);
    errors.add("etcdserver: request is too large", c.put(put("k", vec![0; 1_572_864])).await);
    let transfer = MoveLeaderRequest { target_id: 1 };
    errors.add("etcdserver: bad leader transferee", c.maintenance.move_leader(transfer).await);
    let mut auth = AuthClient::new(channel(server).await);
    let login = AuthenticateRequest { name: "root".into(), password: "x".into() };
    errors.add("etcdserver: authentication is not enabled", auth.authenticate(login).await);
    let mut health = HealthClient::new(channel(server).await);
    errors.add("unknown service", health.check(HealthCheckRequest { service: "nothing".into() }).await);
    let mut locks = LockClient::new(channel(server).await);
    errors.add(no_lease, locks.lock(LockRequest { name: "l".into(), lease: 77 }).await);
    let mut election = ElectionClient::new(channel(server).await);
    errors.add("election: no leader", election.leader(LeaderRequest { name: "e".into() }).await);
    errors.add("\"leader\" field must be provided", election.resign(ResignRequest { leader: None }).await);
    let leader = Some(LeaderKey { key: "e/4d".into(), rev: 2, ..Default::default() });
    errors.add("election: not leader", election.proclaim(ProclaimRequest { leader, value: "".into() }).await);
    // Downgrades are refused until the cluster version is set. After that, the status contains the storage version. So
    // the test waits until the status contains this version.
    eventually_async(async || {
        let status = c.maintenance.status(StatusRequest {}).await.expect("the status request succeeds");
        status.into_inner().storage_version == "3.7.0"
    })
    .await;
    // Action 0 validates, 1 enables and 2 cancels a downgrade.
    let downgrade = |action, version: &str| {
        let mut maintenance = c.maintenance.clone();
        let request = DowngradeRequest { action, version: version.to_owned() };
        async move { maintenance.downgrade(request).await }
    };
    errors.add("etcdserver: unknown method", downgrade(9, "3.6").await);
    errors.add("etcdserver: wrong downgrade target version format", downgrade(0, "nonsense").await);
    errors.add("etcdserver: invalid downgrade target version", downgrade(1, "3.4").await);
    downgrade(1, "3.6").await.expect("the request succeeds");
    // The leader may have lowered the cluster version to 3.6 by now. Then only 3.5 is a valid target.
    let again = match downgrade(0, "3.6").await {
        Err(status) if status.message().contains("invalid downgrade target") => downgrade(0, "3.5").await,
        outcome => outcome,
    };
    errors.add("etcdserver: cluster has a downgrade job in progress", again);
    downgrade(2, "").await.expect("the request succeeds");
}

async fn channel(server: &Server) -> Channel {
    Endpoint::from_shared(server.endpoint())
        .expect("the address is valid")
        .connect()
        .await
        .expect("the server accepts connections")
}

/// Sends an HTTP/2 request and returns its gRPC status.
async fn send_raw(server: &Server, path: &str, headers: &[(&str, &str)], body: &'static [u8]) -> Result<(), Status> {
    try_send_raw(server, path, headers, body).await.expect("a response")
}

/// Like `send_raw`, but returns an error if the server resets the stream. The inner result is the gRPC status.
async fn try_send_raw(
    server: &Server,
    path: &str,
    headers: &[(&str, &str)],
    body: &'static [u8],
) -> Result<Result<(), Status>, hyper::Error> {
    let socket = tokio::net::TcpStream::connect(("127.0.0.1", server.client_port))
        .await
        .expect("the server accepts connections");
    let handshake = hyper::client::conn::http2::handshake(TokioExecutor::new(), TokioIo::new(socket));
    let (mut sender, connection) = handshake.await.expect("HTTP/2");
    let running = tokio::spawn(connection);
    let mut request = http::Request::post(format!("{}{path}", server.endpoint())).header("te", "trailers");
    for (name, value) in headers {
        request = request.header(*name, *value);
    }
    let request = request.body(Full::new(Bytes::from_static(body))).expect("a request");
    let response = tokio::time::timeout(TIMEOUT, sender.send_request(request)).await.expect("timed out");
    let (head, body) = response?.into_parts();
    let trailers = body.collect().await?.trailers().cloned().unwrap_or_default();
    running.abort();
    let status = Status::from_header_map(&head.headers).or_else(|| Status::from_header_map(&trailers));
    let status = status.expect("a gRPC status");
    Ok(if status.code() == tonic::Code::Ok { Ok(()) } else { Err(status) })
}

/// Triggers the errors of the gRPC library, for example for malformed messages and unknown methods.
async fn trigger_transport_errors(server: &Server, errors: &mut TriggeredErrors) {
    const GRPC: (&str, &str) = ("content-type", "application/grpc");
    const PUT: &str = "/etcdserverpb.KV/Put";
    errors.add("unknown service <S>", send_raw(server, "/nothing.At/All", &[GRPC], b"\0\0\0\0\0").await);
    let unknown_method = "unknown method <M> for service <S>";
    errors.add(unknown_method, send_raw(server, "/etcdserverpb.KV/Nothing", &[GRPC], b"\0\0\0\0\0").await);
    errors.add("malformed method name: \"<path>\"", send_raw(server, "/nothing", &[GRPC], b"\0\0\0\0\0").await);
    // This message ends before its first field is complete.
    let incomplete = b"\0\0\0\0\x02\x0a\x02";
    errors.add("grpc: error unmarshalling request: <err>", send_raw(server, PUT, &[GRPC], incomplete).await);
    let bad_message = "grpc: failed to unmarshal the received message: <err>";
    errors.add(bad_message, send_raw(server, "/etcdserverpb.Watch/Watch", &[GRPC], incomplete).await);
    let renewal = send_raw(server, "/etcdserverpb.Lease/LeaseKeepAlive", &[GRPC], b"\0\0\0\0\x02\x0a\x09").await;
    errors.add(bad_message, renewal);
    let bad_content_type = "invalid gRPC request content-type \"<ct>\"";
    errors.add(bad_content_type, send_raw(server, PUT, &[("content-type", "text/plain")], b"").await);
    for timeout in ["", "S", "1x", "-1S", "123456789S"] {
        let bad = send_raw(server, PUT, &[GRPC, ("grpc-timeout", timeout)], b"\0\0\0\0\0").await;
        errors.add("malformed grpc-timeout: <err>", bad);
    }
    let mut c = Client::connect(server).await;
    let too_large = c.put(put("k", vec![0; 2_200_000])).await;
    errors.add("grpc: received message larger than max (<n> vs. <limit>)", too_large);
}

/// Triggers the errors with which the server cancels a single watcher. The watch stream stays open.
async fn trigger_cancel_reasons(server: &Server, errors: &mut TriggeredErrors) {
    // Reference: semantics.md W-3, W-6, W-7, W-17, W-36, W-37
    let c = Client::connect(server).await;
    let mut watching = WatchStream::open(&c);
    let with_id = |watch_id| WatchCreateRequest { key: "k".into(), watch_id, ..Default::default() };
    let code = "(watch cancel_reason)";
    watching.create(WatchCreateRequest { start_revision: -1, ..with_id(0) });
    let refused = watching.next().await;
    assert_eq!((refused.created, refused.canceled, refused.watch_id), (true, true, -1));
    let compacted = "etcdserver: mvcc: required revision has been compacted";
    errors.add_text(compacted, code, &refused.cancel_reason);
    watching.create(WatchCreateRequest { range_end: "a".into(), ..with_id(0) });
    let refused = watching.next().await;
    assert_eq!((refused.created, refused.canceled, refused.watch_id), (true, true, -1));
    errors.add_text("mvcc: watcher range is empty", code, &refused.cancel_reason);
    watching.create(with_id(7));
    assert_eq!(watching.next().await.watch_id, 7);
    watching.create(with_id(7));
    let refused = watching.next().await;
    assert_eq!((refused.created, refused.canceled, refused.watch_id), (true, true, -1));
    let duplicate = "mvcc: duplicate watch ID provided on the WatchStream";
    errors.add_text(duplicate, code, &refused.cancel_reason);
    let table_text = |text: &str| if text.is_empty() { "(empty)".to_owned() } else { text.to_owned() };
    // The server does not respond to the cancel request for an unknown ID.
    watching.cancel(4711);
    watching.cancel(7);
    let cancelled = watching.next().await;
    assert_eq!((cancelled.created, cancelled.canceled, cancelled.watch_id), (false, true, 7));
    assert_eq!(cancelled.compact_revision, 0);
    errors.add_text("(empty)", code, &table_text(&cancelled.cancel_reason));
    // `trigger_store_errors` has compacted this revision.
    watching.create(WatchCreateRequest { start_revision: 1, ..with_id(8) });
    assert!(watching.next().await.created);
    let response = watching.next().await;
    assert_eq!((response.canceled, response.watch_id, response.compact_revision), (true, 8, 3));
    assert_eq!(response.header.expect("the response has a header").revision, 0);
    errors.add_text("(empty)", code, &table_text(&response.cancel_reason));
}

/// Triggers the errors of writes while an alarm is active.
async fn trigger_alarm_errors(server: &Server, errors: &mut TriggeredErrors) {
    let mut c = Client::connect(server).await;
    let alarm = |action, alarm| AlarmRequest { action, member_id: 7, alarm };
    for (kind, text) in [(1, "etcdserver: mvcc: database space exceeded"), (2, "etcdserver: corrupt cluster")] {
        c.maintenance.alarm(alarm(1, kind)).await.expect("the alarm is activated");
        errors.add(text, c.put(put("k", "v")).await);
        errors.add(text, c.lease.lease_grant(LeaseGrantRequest { id: 0, ttl: 60 }).await);
        c.maintenance.alarm(alarm(2, kind)).await.expect("the alarm is cleared");
    }
}

fn member_add_request(url: &str, is_learner: bool) -> MemberAddRequest {
    MemberAddRequest { peer_urls: vec![url.to_owned()], is_learner }
}

/// Triggers the errors of membership changes, and of requests to a learner.
async fn trigger_membership_errors(errors: &mut TriggeredErrors) {
    let server = start(&[]);
    let mut c = Client::connect(&server).await;
    let own_id = c.maintenance.status(StatusRequest {}).await.expect("the status request succeeds").into_inner().leader;
    let own_url = format!("http://127.0.0.1:{}", server.peer_port);
    errors.add("etcdserver: Peer URLs already exists", c.cluster.member_add(member_add_request(&own_url, true)).await);
    for url in ["nonsense", "http://localhost", "ftp://a:1", "http://a:1/path"] {
        errors.add(
            "etcdserver: given member URLs are invalid",
            c.cluster.member_add(member_add_request(url, false)).await,
        );
    }
    let no_urls = MemberAddRequest::default();
    errors.add("etcdserver: given member URLs are invalid", c.cluster.member_add(no_urls).await);
    let no_member = "etcdserver: member not found";
    errors.add(no_member, c.cluster.member_remove(MemberRemoveRequest { id: 77 }).await);
    errors.add(no_member, c.cluster.member_promote(MemberPromoteRequest { id: 77 }).await);
    let promote_voter = c.cluster.member_promote(MemberPromoteRequest { id: own_id }).await;
    errors.add("etcdserver: can only promote a learner member", promote_voter);
    let last = c.cluster.member_remove(MemberRemoveRequest { id: own_id }).await;
    errors.add("etcdserver: re-configuration failed due to not enough started members", last);

    let program = common::server_under_test();
    let mut learner = Server::prepare_in(&std::env::temp_dir(), Path::new(&program), &[]);
    let url = format!("http://127.0.0.1:{}", learner.peer_port);
    let added = c.cluster.member_add(member_add_request(&url, true)).await.expect("add a learner").into_inner();
    let id = added.member.expect("the member").id;
    let not_ready = "etcdserver: can only promote a learner member which is in sync with leader";
    errors.add(not_ready, c.cluster.member_promote(MemberPromoteRequest { id }).await);
    let second = c.cluster.member_add(member_add_request("http://127.0.0.1:2", true)).await;
    errors.add("etcdserver: too many learner members in cluster", second);

    learner.join("m1", &format!("m0={own_url},m1={url}"));
    let mut at_learner = Client::connect(&learner).await;
    let unsupported = "etcdserver: rpc not supported for learner";
    errors.add(unsupported, at_learner.range(get("k")).await);
    errors.add(unsupported, at_learner.put(put("k", "v")).await);
    errors.add(unsupported, read_stream_to_end(&at_learner, RangeRequest { serializable: true, ..get("k") }).await);
    at_learner
        .range(RangeRequest { serializable: true, ..get("k") })
        .await
        .expect("a learner serves serializable reads");
}

/// Triggers the errors of a member that has no leader.
async fn trigger_errors_without_leader(errors: &mut TriggeredErrors) {
    // Reference: semantics.md G-4, G-9, W-48, W-49
    let server = start(&[]);
    let mut c = Client::connect(&server).await;
    let lease = c.grant(600).await;
    let leader_optional =
        WatchStream::with_watcher(&c, WatchCreateRequest { key: "k".into(), ..Default::default() }).await;
    let (requests, outgoing) = tokio::sync::mpsc::unbounded_channel();
    let create = WatchCreateRequest { key: "k".into(), ..Default::default() };
    requests
        .send(WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) })
        .expect("the stream is open");
    // With the metadata `hasleader`, the server ends the call when the member has no leader.
    let mut request = Request::new(UnboundedReceiverStream::new(outgoing));
    request.metadata_mut().insert("hasleader", "true".parse().expect("a value"));
    let mut leader_required = c.watch.watch(request).await.expect("the stream opens").into_inner();
    assert!(leader_required.message().await.expect("no error").expect("a response").created);

    c.cluster
        .member_add(member_add_request("http://127.0.0.1:1", false))
        .await
        .expect("a second voter, which never starts");
    let end = tokio::time::timeout(TIMEOUT, leader_required.message()).await.expect("timed out waiting for the end");
    errors.add("etcdserver: no leader", end);
    let status = c.maintenance.status(StatusRequest {}).await.expect("the status request succeeds").into_inner();
    assert_eq!((status.leader, status.errors), (0, vec!["etcdserver: no leader".to_owned()]));
    let mut request = Request::new(RangeRequest { serializable: true, ..get("k") });
    request.metadata_mut().insert("hasleader", "true".parse().expect("a value"));
    errors.add("etcdserver: no leader", c.kv.range(request).await);
    c.range(RangeRequest { serializable: true, ..get("k") }).await.expect("a read without this metadata");
    for value in ["false", "TRUE", "1", ""] {
        let mut request = Request::new(RangeRequest { serializable: true, ..get("k") });
        request.metadata_mut().insert("hasleader", value.parse().expect("a value"));
        c.kv.range(request).await.expect("a read: only the value `true` requires a leader");
    }
    // These calls fail at the deadline of the client. So both end before an earlier call that waits for the server's
    // timeout.
    let mut writes = c.clone();
    let write = tokio::spawn(async move { writes.put(put("k", "v")).await });
    let headers = [("content-type", "application/grpc"), ("grpc-timeout", "300m")];
    for _ in 0..2 {
        match try_send_raw(&server, "/etcdserverpb.KV/Put", &headers, b"\0\0\0\0\x03\x0a\x01k").await {
            Ok(outcome) => errors.add("context deadline exceeded", outcome),
            // The gRPC library of etcd sometimes resets the stream before the handler responds.
            Err(reset) => assert!(std::env::var_os("ACTD_UNDER_TEST").is_some(), "{reset}"),
        }
    }
    assert!(!write.is_finished(), "the server ignores the deadline of the client");
    let transfer = MoveLeaderRequest { target_id: 5 };
    errors.add("etcdserver: not leader", c.maintenance.move_leader(transfer).await);
    errors.add(
        "etcdserver: unhealthy cluster",
        c.cluster.member_add(member_add_request("http://127.0.0.1:2", true)).await,
    );
    // Each of these requests fails only after the server's request timeout.
    let (mut reads, mut renews) = (c.clone(), c.lease.clone());
    let renewal = async {
        let requests = tokio_stream::iter([LeaseKeepAliveRequest { id: lease }]);
        renews.lease_keep_alive(requests).await?.into_inner().message().await
    };
    let (read, write, renewed) = tokio::join!(reads.range(get("k")), write, renewal);
    errors.add("etcdserver: request timed out", read);
    errors.add("context deadline exceeded", write.expect("the task does not panic"));
    errors.add("etcdserver: no leader", renewed);
    // A watch stream that does not require a leader stays open.
    let mut leader_optional = leader_optional;
    let quiet = tokio::time::timeout(Duration::from_millis(100), leader_optional.message()).await;
    assert!(quiet.is_err(), "{quiet:?}");
}
