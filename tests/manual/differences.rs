//! Generates the page of the manual that compares `actd` with etcd, and checks that it is up to date. The sources
//! are the tables of etcd's RPCs and flags, the flags without effect in `src/config`, and `data/differences.tsv`, which
//! contains the other differences and their reasons. Also checks that `actd` serves all RPCs and endpoints of etcd
//! except those that the page lists as missing.

use std::{
    collections::BTreeMap,
    fmt::Write as _,
    io::{Read, Write as _},
    net::TcpStream,
    time::Duration,
};

use actd_config::{flags, flags::Effect, gates::FEATURE_GATES};
use bytes::Bytes;
use common::{
    Server,
    calls::block_on,
    raw::{self, RawCodec},
};
use tonic::{Code, Request, client::Grpc};

/// etcd's endpoints on the client port. A path that ends with a slash stands for all paths below it.
const CLIENT_ENDPOINTS: [&str; 10] = [
    "/v3/",
    "/health",
    "/livez",
    "/readyz",
    "/version",
    "/metrics",
    "/debug/vars",
    "/debug/pprof/",
    "/debug/requests",
    "/debug/events",
];
/// etcd's endpoints on the peer port.
const PEER_ENDPOINTS: [&str; 10] = [
    "/raft",
    "/raft/stream/",
    "/raft/snapshot",
    "/raft/probing",
    "/members",
    "/members/hashkv",
    "/members/promote/",
    "/leases",
    "/leases/internal",
    "/downgrade/enabled",
];

/// A row of the table in the page: a difference between `actd` and etcd, and its reason.
struct Difference {
    names: Vec<String>,
    rating: String,
    reason: String,
}

impl Difference {
    fn lists_name(&self, name: &str) -> bool {
        self.names.iter().any(|listed| listed == name)
    }
}

/// Rows of a table in `tests/data` without its heading, split into columns.
fn parse_table(text: &'static str) -> impl Iterator<Item = Vec<&'static str>> {
    text.lines().skip(1).map(|line| line.split('\t').collect())
}

fn listed_differences() -> Vec<Difference> {
    let row = |columns: Vec<&str>| {
        let [names, rating, reason] = columns[..] else { panic!("three columns: {columns:?}") };
        assert!(["better", "different"].contains(&rating), "{names}: {rating:?} is neither better nor different");
        let names = if is_topic(names) { vec![names] } else { names.split(' ').collect() };
        let names = names.into_iter().map(str::to_owned).collect();
        Difference { names, rating: rating.to_owned(), reason: reason.to_owned() }
    };
    parse_table(include_str!("../data/differences.tsv")).map(row).collect()
}

/// The names of etcd's RPCs, such as `KV.Range`, by service.
fn etcd_rpcs() -> BTreeMap<&'static str, Vec<String>> {
    let mut services: BTreeMap<_, Vec<String>> = BTreeMap::new();
    for columns in parse_table(include_str!("../data/api.tsv")).filter(|columns| columns[0] == "rpc") {
        services.entry(columns[3]).or_default().push(format!("{}.{}", columns[3], columns[4]));
    }
    services
}

/// etcd's flags and feature gates, as `--name` and `--feature-gates=Name`.
fn etcd_flags() -> Vec<&'static str> {
    parse_table(include_str!("../data/flags.tsv")).map(|columns| columns[0]).collect()
}

/// Returns the flags and feature gates that have no effect in actd, each with the reason.
fn flags_without_effect() -> Vec<(String, &'static str)> {
    let flags = flags::all().filter_map(|flag| match flag.effect {
        Effect::Full => None,
        Effect::None { reason } => Some((format!("--{}", flag.name), reason)),
    });
    let gates = FEATURE_GATES
        .iter()
        .filter_map(|gate| Some((format!("--feature-gates={}", gate.name), gate.no_effect_reason?)));
    flags.chain(gates).collect()
}

/// Adds the flags without effect to `rows`. Flags with the same reason share a row. If `rows` already contains a flag
/// but gives no reason, adds only the reason.
fn add_flags_without_effect(mut rows: Vec<Difference>) -> Vec<Difference> {
    for (name, reason) in flags_without_effect() {
        let sentence = format!("No effect: {reason}.");
        if let Some(row) = rows.iter_mut().find(|row| row.lists_name(&name)) {
            if row.reason.is_empty() {
                row.reason = sentence;
            }
        } else if let Some(row) = rows.iter_mut().find(|row| row.reason == sentence) {
            row.names.push(name);
        } else {
            rows.push(Difference { names: vec![name], rating: "different".into(), reason: sentence });
        }
    }
    rows
}

/// Returns whether `name` is a general topic: neither an RPC nor a flag nor a path.
fn is_topic(name: &str) -> bool {
    !name.starts_with('-') && !name.contains(['.', '/'])
}

/// Returns a Markdown table of the rows whose names all satisfy `belongs`.
fn markdown_table(rows: &[Difference], heading: &str, belongs: impl Fn(&str) -> bool) -> String {
    let mut text = format!("| {heading} | | |\n|---|---|---|\n");
    for row in rows.iter().filter(|row| row.names.iter().all(|name| belongs(name))) {
        let names = row.names.iter().map(|name| if is_topic(name) { name.clone() } else { format!("`{name}`") });
        writeln!(text, "| {} | {} | {} |", names.collect::<Vec<_>>().join(", "), row.rating, row.reason).unwrap();
    }
    text
}

/// Joins names to a text such as `a, b and c`.
fn join_names(names: &[impl AsRef<str>]) -> String {
    let names: Vec<&str> = names.iter().map(AsRef::as_ref).collect();
    match &names[..] {
        [first @ .., last] if !first.is_empty() => format!("{} and {last}", first.join(", ")),
        few => few.concat(),
    }
}

/// Lists the services whose RPCs all behave like those of etcd, and the RPCs that differ.
fn compare_rpcs(rows: &[Difference]) -> String {
    let services = etcd_rpcs();
    let (mut same, mut partly) = (Vec::new(), Vec::new());
    for (service, rpcs) in &services {
        let differs = rows.iter().any(|row| rpcs.iter().any(|rpc| row.lists_name(rpc)));
        if differs { &mut partly } else { &mut same }.push(*service);
    }
    format!(
        "The services {} are the same. So are {} except for these RPCs:\n\n{}",
        join_names(&same),
        join_names(&partly),
        markdown_table(rows, "RPC", |name| services.values().flatten().any(|rpc| rpc == name)),
    )
}

fn compare_flags(rows: &[Difference]) -> String {
    let flags = etcd_flags();
    let same = flags.iter().filter(|flag| !rows.iter().any(|row| row.lists_name(flag))).count();
    format!(
        "{same} of {} flags and feature gates are the same. The others:\n\n{}",
        flags.len(),
        markdown_table(rows, "flag", |name| flags.contains(&name)),
    )
}

fn compare_endpoints(rows: &[Difference]) -> String {
    let differs = |path: &&&str| rows.iter().any(|row| row.lists_name(path));
    assert!(
        !PEER_ENDPOINTS.iter().any(|path| differs(&path)),
        "the page says that all endpoints for members are the same"
    );
    let same: Vec<_> = CLIENT_ENDPOINTS.iter().filter(|path| !differs(path)).map(|path| format!("`{path}`")).collect();
    format!(
        "The endpoints {} are the same, and all on the peer port. The others:\n\n{}",
        join_names(&same),
        markdown_table(rows, "endpoint", |name| CLIENT_ENDPOINTS.contains(&name)),
    )
}

fn comparison() -> String {
    let rows = add_flags_without_effect(listed_differences());
    for row in &rows {
        assert!(!row.reason.is_empty(), "{:?} has an effect, but data/differences.tsv gives no reason", row.names);
    }
    let parts = [
        compare_rpcs(&rows),
        compare_flags(&rows),
        compare_endpoints(&rows),
        markdown_table(&rows, "in general", is_topic),
    ];
    for row in &rows {
        assert!(
            parts.iter().any(|part| part.contains(&row.reason)),
            "{:?} must all be RPCs, all flags or all endpoints of etcd",
            row.names
        );
    }
    parts.join("\n")
}

#[test]
fn difference_reference_is_current() {
    crate::manual::check_generated("differences.md", &comparison());
}

#[test]
fn every_rpc_is_implemented() {
    let server = Server::start(&common::server_under_test(), &[]);
    let paths: Vec<_> =
        parse_table(include_str!("../data/api.tsv")).filter(|row| row[0] == "rpc").map(|row| row[12]).collect();
    assert!(paths.len() > 50, "{paths:?}");
    block_on(async {
        let channel = raw::channel(&server).await;
        for path in paths {
            let mut client = Grpc::new(channel.clone());
            client.ready().await.expect("the server is connected");
            // Every answer except UNIMPLEMENTED shows that the RPC exists. An empty message can be decoded as a request
            // of each RPC, but some RPCs refuse it. If a stream does not end, the call times out.
            let mut request = Request::new(tokio_stream::once(Bytes::new()));
            request.set_timeout(Duration::from_millis(500));
            let answer = client.streaming(request, path.parse().expect("a path"), RawCodec).await;
            let answer = match answer {
                Ok(response) => response.into_inner().message().await.map(drop),
                Err(status) => Err(status),
            };
            let code = answer.map_or_else(|status| status.code(), |()| Code::Ok);
            assert_ne!(code, Code::Unimplemented, "{path}");
        }
    });
}

/// Returns whether the server knows the path, even if it refuses the request.
fn is_served(port: u16, path: &str) -> bool {
    let mut socket = TcpStream::connect(("127.0.0.1", port)).expect("the server accepts connections");
    socket.set_read_timeout(Some(Duration::from_secs(20))).expect("set the timeout");
    write!(socket, "GET {path} HTTP/1.0\r\nHost: 127.0.0.1\r\n\r\n").expect("write to the socket");
    let mut response = Vec::new();
    socket.read_to_end(&mut response).expect("a response");
    !String::from_utf8_lossy(&response).contains("404 page not found")
}

#[test]
fn every_endpoint_is_served_unless_listed_as_missing() {
    let server = Server::start(&common::server_under_test(), &["--enable-pprof"]);
    let differences = listed_differences();
    let example_path = |path: &str| match path {
        "/v3/" => "/v3/kv/range".to_owned(),
        "/debug/pprof/" => "/debug/pprof/cmdline".to_owned(),
        "/raft/stream/" => "/raft/stream/message/1".to_owned(),
        "/members/promote/" => "/members/promote/1".to_owned(),
        path => path.to_owned(),
    };
    let client_endpoints = CLIENT_ENDPOINTS.map(|path| (server.client_port, path));
    let peer_endpoints = PEER_ENDPOINTS.map(|path| (server.peer_port, path));
    for (port, path) in client_endpoints.into_iter().chain(peer_endpoints) {
        let is_listed = differences.iter().any(|row| row.lists_name(path) && row.reason.starts_with("Not served"));
        assert_eq!(is_served(port, &example_path(path)), !is_listed, "is {path} served?");
    }
}
