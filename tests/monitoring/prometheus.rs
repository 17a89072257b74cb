//! Tests the boards and alert rules in `dashboards/` with a real Prometheus that scrapes two clusters under a known
//! load.

use std::{
    collections::BTreeSet,
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    time::{Duration, Instant},
};

use actd_client::pb::etcdserverpb::{PutRequest, WatchCreateRequest};
use common::{
    Client, Server,
    calls::{WatchStream, get, get_range, put},
};
use serde_json::{Value, json};
use tokio::runtime::Runtime;

use crate::http::actors::patch;

const TIMEOUT: Duration = Duration::from_secs(60);
/// Nobody can read a panel with more lines.
const LINES_MAX: usize = 40;
/// Each member of the cluster under test gets this many puts, gets and new leases in a second. The other cluster gets
/// more.
const RATE: f64 = 10.0;

/// The title of a panel, its legend, and the expected number of lines and the value of each, within a fifth.
const KNOWN_VALUES: [(&str, &str, usize, f64); 18] = [
    ("Members with a leader", "", 1, 1.0),
    ("Keys", "", 1, 1.0),
    ("Members", "", 3, 1.0),
    // A put, a failed put, a get and a lease in each round.
    ("Requests, by member", "{{instance}}", 3, 4.0 * RATE),
    ("Failed requests", "{{instance}} {{grpc_code}}", 3, RATE),
    ("Owners: requests", "{{owner}}", 1, 12.0 * RATE),
    ("Owners: watchers", "{{owner}}", 1, 3.0),
    ("Owners: refused requests", "{{owner}}", 1, 0.0),
    ("Owners: errors", "{{owner}} {{grpc_code}}", 1, 3.0 * RATE),
    ("Prefixes: keys", "{{prefix}}", 1, 1.0),
    // A put, a new lease and an expired one for each member.
    ("Proposals", "{{instance}}", 3, 9.0 * RATE),
    ("Connected members", "{{instance}} → {{Remote}}", 6, 1.0),
    ("Watchers", "{{instance}} watchers", 3, 1.0),
    ("Events", "{{instance}}", 3, 3.0 * RATE),
    ("Leases", "granted", 1, 3.0 * RATE),
    ("Leases", "revoked", 1, 3.0 * RATE),
    ("Leases", "expired", 1, 3.0 * RATE),
    ("Refused or dropped messages", "{{instance}} {{actor}} {{reason}}", 0, 0.0),
];
/// These panels are empty, or may be, until something is wrong.
const TROUBLE_PANELS: [&str; 9] = [
    "Where the time of slow requests goes",
    "Bottlenecks",
    "Critical problems",
    "Problems",
    "Slowest watchers: revisions",
    "Slowest watchers: time",
    "Limits: time waited",
    "Gates: waiting now",
    "Gates: busy",
];

fn dashboards() -> PathBuf {
    common::repository().join("dashboards")
}

#[test]
#[ignore = "needs root or other programs"]
fn alerts_fire_when_they_should() {
    let promtool = common::tool("promtool");
    let output = Command::new(promtool)
        .args(["test", "rules", "rules_test.yml"])
        .current_dir(dashboards())
        .output()
        .expect("promtool runs");
    assert!(output.status.success(), "{output:?}");
}

/// A query of a board, as Grafana sends it for the cluster `actd-one` and the default of all other variables.
#[derive(Debug)]
struct Query {
    title: String,
    legend: String,
    text: String,
}

fn queries() -> Vec<Query> {
    let mut found = Vec::new();
    let paths = std::fs::read_dir(dashboards()).expect("read the directory").map(|entry| entry.unwrap().path());
    for path in paths.filter(|path| path.extension().is_some_and(|extension| extension == "json")) {
        let board: Value = serde_json::from_slice(&std::fs::read(&path).expect("read the board")).expect("JSON");
        let list = |value: &Value| value.as_array().expect("a list").clone();
        let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        let mut add = |title: &Value, query: &Value| {
            let mut expr = text(&query["expr"]).replace("$__rate_interval", "10s").replace("$job", "actd-one");
            for variable in list(&board["templating"]["list"]) {
                expr = expr.replace(&format!("${}", text(&variable["name"])), &text(&variable["allValue"]));
            }
            found.push(Query { title: text(title), legend: text(&query["legendFormat"]), text: expr });
        };
        list(&board["annotations"]["list"]).iter().for_each(|annotation| add(&annotation["name"], annotation));
        let mut panels = list(&board["panels"]);
        // A folded row contains its panels.
        let folded = Vec::from_iter(panels.iter().filter_map(|row| row["panels"].as_array()).flatten().cloned());
        panels.extend(folded);
        let ids: BTreeSet<u64> = panels.iter().filter_map(|panel| panel["id"].as_u64()).collect();
        assert_eq!(ids.len(), panels.len(), "{path:?}: two panels have the same id, or a panel has no id");
        for panel in panels {
            assert_ne!(text(&panel["description"]), "", "{path:?}: {}", panel["title"]);
            if panel["type"] != "row" {
                list(&panel["targets"]).iter().for_each(|target| add(&panel["title"], target));
            }
        }
    }
    assert!(found.len() > 80, "{found:?}");
    found
}

pub(super) struct Prometheus(Child, u16);

impl Prometheus {
    /// Scrapes the targets of `jobs` once a second.
    pub(super) fn start(dir: &Path, jobs: &Value) -> Self {
        let config = json!({
            "global": { "scrape_interval": "1s", "evaluation_interval": "1s" },
            "rule_files": [dashboards().join("rules.yml")],
            "scrape_configs": jobs,
        });
        std::fs::write(dir.join("prometheus.yml"), config.to_string()).expect("write the configuration");
        let [port] = common::free_ports();
        let mut command = Command::new(common::tool("prometheus"));
        command.args([
            "--config.file=prometheus.yml",
            "--storage.tsdb.path=series",
            &format!("--web.listen-address=127.0.0.1:{port}"),
        ]);
        Self(command.current_dir(dir).stderr(Stdio::null()).spawn().expect("Prometheus starts"), port)
    }

    /// Returns the labels and the value of each line.
    pub(super) fn query(&self, query: &str) -> Result<Vec<(Value, f64)>, String> {
        let query: String = form_urlencoded::byte_serialize(query.as_bytes()).collect();
        let (_, text) = common::http_response(self.1, &format!("/api/v1/query?query={query}")).ok_or("no response")?;
        let answer: Value = serde_json::from_str(&text).map_err(|e| format!("{e}: {text}"))?;
        let line = |line: &Value| (line["metric"].clone(), line["value"][1].as_str().unwrap().parse().unwrap());
        Ok(answer["data"]["result"].as_array().ok_or(text)?.iter().map(line).collect())
    }

    /// Says what is wrong with the result of a query.
    fn check(&self, Query { title, legend, text }: &Query, may_be_empty: bool) -> Result<(), String> {
        let mut lines = self.query(text).map_err(|e| format!("{title}: {e}"))?;
        lines.retain(|(labels, value)| labels["owner"] != "(other)" || *value != 0.0);
        let is_right = match KNOWN_VALUES.iter().find(|known| (known.0, known.1) == (title, legend)) {
            Some((.., count, expected)) => {
                lines.len() == *count && lines.iter().all(|(_, value)| (value - expected).abs() <= expected / 5.0)
            }
            None => lines.len() <= LINES_MAX && (may_be_empty || !lines.is_empty()),
        };
        let is_foreign = |(labels, _): &(Value, f64)| labels.to_string().contains("other");
        let is_foreign = lines.iter().filter(|(labels, _)| labels["prefix"] != "(other)").any(is_foreign);
        let is_huge = lines.iter().any(|(_, value)| *value > 1e15);
        if is_right && !is_foreign && !is_huge {
            Ok(())
        } else {
            Err(format!("{title}, {legend}: {} lines: {lines:?}", lines.len()))
        }
    }
}

impl Drop for Prometheus {
    fn drop(&mut self) {
        let _ = self.0.kill().and_then(|()| self.0.wait());
    }
}

/// Watches `key`, and sends a put, a failed put, a get and a new lease `rate` times in a second.
fn start_load(runtime: &Runtime, member: &Server, key: &'static str, rate: f64) {
    let client = runtime.block_on(Client::connect(member));
    let create = WatchCreateRequest { key: key.into(), ..Default::default() };
    let mut watch = runtime.block_on(WatchStream::with_watcher(&client, create));
    runtime.spawn(async move { while let Ok(Some(_)) = watch.message().await {} });
    runtime.spawn(async move {
        let mut ticks = tokio::time::interval(Duration::from_secs_f64(1.0 / rate));
        loop {
            ticks.tick().await;
            let mut client = client.clone();
            tokio::spawn(async move {
                _ = client.put(put(key, "v")).await;
                _ = client.put(PutRequest::default()).await;
                _ = client.range(get(key)).await;
                _ = client.lease.lease_grant(actd_client::pb::etcdserverpb::LeaseGrantRequest { ttl: 1, id: 0 }).await;
            });
        }
    });
}

/// Waits until `faults` returns nothing.
fn wait_until_right(faults: impl Fn() -> Vec<String>) {
    let deadline = Instant::now() + TIMEOUT;
    while let found @ [_, ..] = &faults()[..] {
        assert!(Instant::now() < deadline, "{found:#?}");
        common::long_pause();
    }
}

#[test]
#[ignore = "needs root or other programs"]
fn each_panel_shows_the_known_load_of_its_cluster_and_no_alert_fires() {
    // On a disk that others use, slow syncs would rightly cause alerts.
    let dir = tempfile::tempdir_in(common::memory_dir()).expect("create a directory");
    let mut members = common::prepare_cluster_in(&common::memory_dir(), common::actd(), 3);
    let backup = format!("--backup-url=file://{}", dir.path().join("backup").display());
    members.iter_mut().for_each(|member| member.add_flags(&[&backup]));
    common::start_all(&mut members);
    let other = Server::start_in(&common::memory_dir(), common::actd(), &["--metrics=extensive"]);
    let target = |name: String, member: &Server| json!({ "targets": [format!("127.0.0.1:{}", member.client_port)], "labels": { "instance": name } });
    let targets = Vec::from_iter(members.iter().enumerate().map(|(n, member)| target(format!("n{n}"), member)));
    let jobs = json!([
        { "job_name": "actd-one", "static_configs": targets },
        { "job_name": "actd-other", "static_configs": [target("n0".to_owned(), &other)] },
    ]);
    let prometheus = Prometheus::start(dir.path(), &jobs);
    let runtime = Runtime::new().unwrap();
    members.iter().for_each(|member| start_load(&runtime, member, "/app/k", RATE));
    start_load(&runtime, &other, "/other/k", 4.0 * RATE);

    let queries = queries();
    for (title, legend, ..) in KNOWN_VALUES {
        assert!(queries.iter().any(|query| query.title == title && query.legend == legend), "{title}: {legend}");
    }
    let is_for_trouble = |query: &&Query| TROUBLE_PANELS.contains(&&*query.title);
    wait_until_right(|| {
        let wrong = queries.iter().filter_map(|query| prometheus.check(query, is_for_trouble(&query)).err());
        // Pending alerts count, too. With few samples, one stall of a busy machine makes an alert about delays pending,
        // until more samples have arrived.
        let alerts = Some(prometheus.query("ALERTS")).filter(|alerts| !alerts.as_ref().is_ok_and(Vec::is_empty));
        wrong.chain(alerts.map(|alerts| format!("{alerts:?}"))).collect()
    });

    // A watcher that does not read, a burst of refusals, and then writes that wait at a narrow gate.
    let mut client = runtime.block_on(Client::connect(&members[0]));
    let create = WatchCreateRequest { key: "/large".into(), ..Default::default() };
    let _unread = runtime.block_on(WatchStream::with_watcher(&client, create));
    let mut greedy = runtime.block_on(Client::connect_from(&members[0], [127, 0, 0, 9].into()));
    (0..8).for_each(|_| _ = runtime.block_on(greedy.set("/large", vec![b'x'; 1_000_000])));
    let refusals = r#"actd_owner_refusals_total{owner="127.0.0.9"}"#;
    common::eventually("a counter at 0", || prometheus.query(refusals).is_ok_and(|lines| lines.len() == 1));
    let budget = json!({ "kind": "owner", "name": "127.0.0.9", "values": { "bytes_per_second": 1000 } });
    assert_eq!(patch(&members[0], "/limits", &budget).0, 200);
    common::eventually("a refusal", || runtime.block_on(greedy.range(get("/large"))).is_err());
    let has_burst =
        |counter| prometheus.query(&format!("increase({counter}[1m]) > 0")).is_ok_and(|lines| lines.len() == 1);
    common::eventually("the burst", || has_burst(refusals) && has_burst("actd_budget_refusals_total"));
    runtime.block_on(client.set("k", ""));
    let gate = json!({ "kind": "gate", "name": "proposals", "values": { "slots": 1 } });
    assert_eq!(patch(&members[0], "/limits", &gate).0, 200);
    // A paused applier is critical, and a paused verifier is a warning.
    for actor in ["apply", "verifier"] {
        patch(&members[0], &format!("/actors/{actor}"), &json!({ "state": "paused" }));
    }
    wait_until_right(|| {
        queries.iter().filter(is_for_trouble).filter_map(|query| prometheus.check(query, false).err()).collect()
    });
    let rules = common::http_get(prometheus.1, "/api/v1/rules").expect("a response");
    assert!(rules.contains(r#""health":"ok""#) && !rules.contains(r#""health":"err""#), "{rules}");
}

#[test]
fn a_scrape_has_fewer_than_3300_series() {
    check_series(100);
}

#[test]
#[ignore = "slow"]
fn a_scrape_has_fewer_than_3300_series_with_12000_changing_clients() {
    check_series(12_000);
}

/// Each client has an address and a prefix of its own, and one of its two calls fails.
fn check_series(clients: u16) {
    let mut members = common::prepare_cluster_in(&common::memory_dir(), common::actd(), 3);
    // A large machine has so many.
    members[0].add_flags(&["--client-threads=8"]);
    common::start_all(&mut members);
    let page = || common::http_get(members[0].client_port, "/metrics").expect("read /metrics");
    let rest = || members[0].metric(r#"actd_owner_requests_total{owner="(other)"}"#).unwrap();
    common::calls::block_on(async {
        for n in 0..clients {
            let address = [127, 1, (n / 200) as u8, (1 + n % 200) as u8];
            let mut client = Client::connect_from(&members[0], address.into()).await;
            client.range(get_range(format!("/{n}/"), format!("/{n}0"))).await.expect("a list");
            client.put(PutRequest::default()).await.expect_err("no key");
            if n % (clients / 2) == clients / 2 - 1 {
                assert_eq!(rest(), 2.0 * f64::from(n + 1 - 30), "each call of the others counts once");
            }
        }
    });
    let commands = [
        "put a b",
        "del a",
        "lease grant 60",
        "lock l true",
        "compaction 2",
        "alarm list",
        "user add a:b",
        "role add a",
    ];
    commands.iter().for_each(|command| _ = crate::support::run_successfully(&members[0], command));
    let page = common::eventually("the prefixes", || {
        Some(page()).filter(|page| page.matches("\nactd_prefix_keys{").count() == 21)
    });
    let count = |start: &str| page.matches(&format!("\n{start}")).count();
    assert_eq!([count("actd_owner_requests_total"), count("actd_owner_errors_total")], [31, 41]);
    let series = page.lines().filter(|line| !line.starts_with('#')).count();
    println!("{series} series, {} of actd alone", count("actd_"));
    assert!(series < 3_300, "{series}");
    // The series of a stage appear on its first use. All kinds together have 41 stages, and those without lists
    // have 31.
    let unused = 41 - count("actd_request_stage_excess") + 3 * (31 - count("actd_request_stage_seconds_count"));
    assert!(series + unused < 3_300, "{series} series, and {unused} unused ones");
    assert!(page.contains(r#"actd_peer_link_up{actor="peer-n1",direction="outgoing"} 1"#));
    assert!(page.contains(r#"actd_actor_wait_seconds_count{actor="peer-n1"}"#) && !page.contains("e+19"));
    assert!(!page.contains(" 18446744073709"), "a number stands for no limit");
}
