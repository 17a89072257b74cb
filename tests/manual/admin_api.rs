//! Generates the reference of the admin API. A running server with authentication shows which port serves each path,
//! and whether it needs a login. The fields come from the types in `actd_client::admin`.

use std::{
    fs,
    io::{Read, Write},
    net::TcpStream,
    time::Duration,
};

use common::Server;

use super::{cell, check_generated, files_below, read, repository};

/// A request, the type of its response, and its purpose.
const REQUESTS: &[(&str, &str, &str)] = &[
    (
        "GET /health",
        "",
        "Whether the member is healthy, as in etcd. `exclude=NOSPACE` ignores that alarm; `serializable=true` skips the quorum check.",
    ),
    ("GET /livez", "", "Whether the process responds and no client-serving thread is hung."),
    ("GET /readyz", "", "Whether the member can serve clients. `verbose` adds its problems."),
    ("GET /version", "", "The etcd and actd versions, the commit and the build type."),
    ("GET /metrics", "", "The [metrics](metrics.md), for Prometheus."),
    ("GET /dashboard", "", "The dashboard. Its scripts are served under this path."),
    ("GET /cluster", "ClusterStatus", "The status and problems of all members."),
    ("GET /history?period=day", "", "This member's rates, latencies and sizes over the last `hour` or `day`."),
    (
        "GET /incidents?since=1h",
        "Story",
        "The [incidents](incidents.md) of all members. With authentication enabled, only root sees prefixes. `public=true` omits them.",
    ),
    (
        "GET /slowlog?limit=20",
        "SlowLog",
        "The [slowest requests](monitoring.md#the-slow-log) of all members. Keys are shown only on the client port, and require read permission.",
    ),
    ("GET /actors", "LoadReport", "This member's load."),
    ("GET /actors/wal", "ActorLoad", "One actor."),
    (
        "PATCH /actors/wal",
        "ChangedValue",
        "Sets a local actor's `state` to `running` or `paused`. Intended for testing.",
    ),
    ("GET /gates", "GateLoad", "A list of all gates."),
    ("GET /gates/proposals", "GateLoad", "One gate."),
    ("GET /limits", "LimitReport", "The [limits](limits.md) that differ from their defaults, as seen by this member."),
    (
        "PATCH /limits",
        "ChangeReport",
        "Changes limits cluster-wide or on one member. The body is a [LimitChange](#limitchange).",
    ),
    ("GET /causes", "", "The key prefixes causing the current problems."),
    (
        "GET /du?prefix=/app/",
        "PrefixSizes",
        "The size of a prefix and of its largest children. Requires read permission.",
    ),
    (
        "GET /blame?key=/app/&prefix=true&limit=20",
        "KeyChanges",
        "Who changed the keys, and when. Requires read permission.",
    ),
    ("GET /revision?at=1798027387", "RevisionAt", "The revision at the start of the given second (Unix time)."),
    ("POST /leave", "", "Removes this member from its cluster, and stops it."),
    ("GET /debug/vars", "", "The command line and the state of raft."),
    (
        "GET /debug/pprof/goroutine",
        "",
        "With `--enable-pprof`: what each actor and thread is doing. `profile?seconds=10` returns a CPU profile.",
    ),
];

/// Returns the status of the response to a request without a login.
fn status(port: u16, request: &str) -> u16 {
    let mut socket = TcpStream::connect(("127.0.0.1", port)).expect("the server accepts connections");
    socket.set_read_timeout(Some(Duration::from_secs(60))).expect("set the timeout");
    let body = if request.starts_with("PATCH") { "{}" } else { "" };
    let request = format!("{request} HTTP/1.0\r\nHost: 127.0.0.1\r\nContent-Length: {}\r\n\r\n{body}", body.len());
    socket.write_all(request.as_bytes()).expect("write to the socket");
    let mut response = String::new();
    socket.read_to_string(&mut response).expect("a response");
    // As in etcd, requests for keys get the status 400 if they have no token.
    if response.contains("user name is empty") {
        return 401;
    }
    response.split(' ').nth(1).and_then(|status| status.parse().ok()).expect("a status")
}

/// Returns the paths in the code of the admin API that the server knows, but [`REQUESTS`] does not.
fn unlisted_paths(port: u16) -> Vec<String> {
    let mut unlisted = Vec::new();
    for source in files_below(&repository("src/server/admin"), "rs").iter().map(|path| read(path)) {
        for rest in source.split("\"/").skip(1) {
            let name = rest.split(|c: char| !c.is_ascii_lowercase()).next().unwrap_or_default();
            let is_listed = REQUESTS.iter().any(|(request, ..)| request.contains(&format!(" /{name}")));
            if !is_listed && status(port, &format!("GET /{name}")) != 404 {
                unlisted.push(format!("/{name}"));
            }
        }
    }
    unlisted
}

/// Describes a type of Rust as JSON.
fn json_type(rust: &str) -> String {
    match rust.strip_suffix('>').and_then(|rust| rust.split_once('<')) {
        Some(("Option", inner)) => format!("{} or null", json_type(inner)),
        Some(("Vec" | "BTreeSet", inner)) => format!("list of {}", json_type(inner)),
        Some((_, inner)) => format!("map of {}", json_type(inner.split_once(", ").map_or(inner, |(_, value)| value))),
        None => match rust.rsplit("::").next().unwrap_or(rust) {
            "String" => "text".to_owned(),
            "bool" => "boolean".to_owned(),
            "Value" => "any".to_owned(),
            name if name.starts_with(char::is_lowercase) => "number".to_owned(),
            name => format!("[{name}](#{})", name.to_lowercase()),
        },
    }
}

/// Turns a comment for programmers into text for the page.
fn comment_text(lines: &[&str]) -> String {
    let lines: Vec<&str> = lines.iter().filter_map(|line| line.strip_prefix("/// ")).collect();
    cell(&lines.join(" ").replace("`None`", "`null`").replace("[`", "`").replace("`]", "`"))
}

/// Describes the public types in a source file that can be serialised.
fn describe_types(source: &str) -> String {
    let (mut text, mut notes, mut is_in_type) = (String::new(), Vec::new(), false);
    for line in source.lines() {
        let (code, comment) = (line.trim().trim_end_matches([',', '{', ' ']), comment_text(&notes));
        let has_note = |word: &str| notes.iter().any(|note| note.starts_with("#[") && note.contains(word));
        if code.starts_with("///") || code.starts_with("#[") {
            notes.push(line.trim());
            continue;
        }
        let definition = line.strip_prefix("pub struct ").or(line.strip_prefix("pub enum "));
        if let Some(name) = definition.and_then(|rest| rest.strip_suffix(" {")).filter(|_| has_note("Serialize")) {
            let head =
                if line.contains("enum") { "| value | |\n|---|---|" } else { "| field | type | |\n|---|---|---|" };
            text += &format!("\n### {name}\n\n{comment}\n\n{head}\n").replace("\n\n\n\n", "\n\n");
            is_in_type = true;
        } else if line == "}" {
            is_in_type = false;
        } else if is_in_type && !code.is_empty() {
            text += &match code.strip_prefix("pub ").and_then(|field| field.split_once(": ")) {
                Some((_, rust)) if has_note("flatten") => {
                    format!("| all fields of | {} | {comment} |\n", json_type(rust))
                }
                Some((name, rust)) => {
                    let renamed = notes.iter().find_map(|note| note.split_once("rename = \"")?.1.split('"').next());
                    format!("| `{}` | {} | {comment} |\n", renamed.unwrap_or(name), json_type(rust))
                }
                None => format!("| `{}` | {comment} |\n", snake_case(code)),
            };
        }
        notes.clear();
    }
    text
}

fn snake_case(name: &str) -> String {
    let words = name.chars().map(|c| if c.is_uppercase() { format!("_{}", c.to_lowercase()) } else { c.to_string() });
    words.collect::<String>().trim_start_matches('_').to_owned()
}

#[test]
fn admin_api_reference_is_current() {
    let dir = tempfile::tempdir().expect("create a directory");
    let password = dir.path().join("password");
    fs::write(&password, "secret").expect("write the password");
    let [metrics_port] = common::free_ports();
    let logins = format!("--auth-root-password-file={}", password.display());
    let metrics = format!("--listen-metrics-urls=http://127.0.0.1:{metrics_port}");
    let server = Server::start(common::actd(), &[&logins, &metrics, "--enable-pprof"]);
    common::eventually("logins are not required", || status(server.client_port, "GET /causes") != 200);
    let unlisted = unlisted_paths(server.client_port);
    assert!(unlisted.is_empty(), "add these paths to REQUESTS in {}: {unlisted:?}", file!());

    let mut text =
        "## Paths\n\n| request | login | on the metrics port | response | |\n|---|---|---|---|---|\n".to_owned();
    for (request, response, purpose) in REQUESTS {
        let login = match status(server.client_port, request) {
            200 => "no",
            401 | 403 => "**yes**",
            other => panic!("{request}: status {other}"),
        };
        let on_metrics_port = if status(metrics_port, request) == 200 { "open" } else { "" };
        let response = if response.is_empty() { String::new() } else { json_type(response) };
        text += &format!("| `{request}` | {login} | {on_metrics_port} | {response} | {purpose} |\n");
    }
    text += "\n## Types\n";
    for path in files_below(&repository("src/client/admin"), "rs") {
        // Two modules have a type `Kind`, but each heading needs an anchor of its own.
        let kind = if path.ends_with("incidents.rs") { "IncidentKind" } else { "LimitKind" };
        let source = read(&path).replace(" Kind", &format!(" {kind}")).replace("<Kind>", &format!("<{kind}>"));
        text += &describe_types(&source);
    }
    check_generated("admin-api.md", &text);
}
