//! Tests the dashboards and alert rules in `dashboards/` with a real Prometheus that scrapes two members. Every query
//! must return data, and no alert may fire on a healthy cluster.

use std::{
    collections::BTreeSet,
    path::PathBuf,
    process::{Command, Stdio},
    time::{Duration, Instant},
};

use actd_client::{
    admin::problems::PROBLEM_KINDS,
    pb::etcdserverpb::{MemberAddRequest, PutRequest, WatchCreateRequest},
};
use common::{
    Client, Server,
    calls::{WatchStream, block_on, get, put},
};
use serde_json::{Value, json};

use crate::http::actors::patch;

const TIMEOUT: Duration = Duration::from_secs(60);

fn dashboards() -> PathBuf {
    common::repository().join("dashboards")
}

#[test]
#[ignore = "needs prometheus"]
fn alerts_fire_when_they_should() {
    let promtool = common::tool("promtool");
    let output = Command::new(promtool)
        .args(["test", "rules", "rules_test.yml"])
        .current_dir(dashboards())
        .output()
        .expect("promtool runs");
    assert!(output.status.success(), "{output:?}");
}

#[test]
fn alerts_have_the_same_texts_as_the_other_tools() {
    let rules = std::fs::read_to_string(dashboards().join("rules.yml")).expect("read the rules");
    for kind in PROBLEM_KINDS.iter().filter(|kind| !kind.alert.is_empty()) {
        let begin =
            rules.find(&format!("- alert: {}\n", kind.alert)).unwrap_or_else(|| panic!("no alert {}", kind.alert));
        let alert = rules[begin + 1..].split("- alert: ").next().expect("the alert");
        let alert = &rules[begin..][..alert.len() + 1];
        let description = format!("description: \"{} {}\"\n", kind.effect, kind.advice);
        assert!(
            alert.contains(&format!("}}}}: {}\"\n", kind.title)) && alert.contains(&description),
            "{alert}\n{kind:?}"
        );
        let severity = format!("{{severity: {}}}", kind.severity.name());
        assert!(alert.contains(&severity), "{alert}\n{kind:?}");
    }
}

/// Returns the queries of all dashboards, each with the title of its panel.
fn dashboard_queries() -> Vec<(String, String)> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir(dashboards()).expect("read the directory") {
        let path = entry.expect("an entry").path();
        if path.extension().is_none_or(|extension| extension != "json") {
            continue;
        }
        let name = path.file_stem().expect("a name").to_string_lossy().into_owned();
        let board: Value = serde_json::from_slice(&std::fs::read(&path).expect("read the board")).expect("JSON");
        let panels = board["panels"].as_array().expect("panels");
        let ids: BTreeSet<u64> = panels.iter().filter_map(|panel| panel["id"].as_u64()).collect();
        assert_eq!(ids.len(), panels.len(), "{name}: two panels have the same id, or a panel has no id");
        for annotation in board["annotations"]["list"].as_array().expect("annotations") {
            found.push((format!("{name}: annotation"), annotation["expr"].as_str().expect("a query").to_owned()));
        }
        for panel in panels {
            assert!(panel["description"].as_str().is_some_and(|text| !text.is_empty()), "{name}: {}", panel["title"]);
            for target in panel["targets"].as_array().expect("targets") {
                let query = target["expr"].as_str().expect("a query");
                found.push((format!("{name}: {}", panel["title"]), query.to_owned()));
            }
        }
    }
    assert!(found.len() > 40, "{found:?}");
    found
}

/// Sends a query to Prometheus. Returns the list of series, or the error.
fn query_prometheus(port: u16, query: &str) -> Result<Vec<Value>, String> {
    let query: String = form_urlencoded::byte_serialize(query.as_bytes()).collect();
    let text = common::http_get(port, &format!("/api/v1/query?query={query}")).ok_or("no response")?;
    let answer: Value = serde_json::from_str(&text).map_err(|e| format!("{e}: {text}"))?;
    answer["data"]["result"].as_array().cloned().ok_or_else(|| answer.to_string())
}

/// Sends requests of all kinds, so that every metric has samples.
async fn send_various_requests(server: &Server) {
    let mut client = Client::connect(server).await;
    let mut watch =
        WatchStream::with_watcher(&client, WatchCreateRequest { key: "/app/k".into(), ..Default::default() }).await;
    client.grant(1).await;
    for n in 0..20 {
        client.put(put("/app/k", n.to_string())).await.expect("a put");
        client.range(get("/app/k")).await.expect("a range");
    }
    watch.events(20).await;
    client.put(PutRequest::default()).await.expect_err("a put without a key");
}

#[test]
#[ignore = "needs prometheus"]
fn every_panel_has_data_and_no_alert_fires() {
    let prometheus = common::tool("prometheus");
    let program = common::server_under_test();
    // On a disk that others use, slow syncs would rightly cause alerts.
    let dir = tempfile::tempdir().expect("create a directory");
    let flags = ["--metrics=extensive", &format!("--backup-url=file://{}", dir.path().join("backup").display())];
    let server = Server::start_in(&common::memory_dir(), &program, &flags);
    let mut second = Server::prepare_in(&common::memory_dir(), &program, &flags);
    let [port, _] = common::free_ports();
    block_on(async {
        let [first_url, second_url] = [&server, &second].map(|member| format!("http://127.0.0.1:{}", member.peer_port));
        let add = MemberAddRequest { peer_urls: vec![second_url.clone()], is_learner: false };
        Client::connect(&server).await.cluster.member_add(add).await.expect("a second member");
        second.join("m1", &format!("m0={first_url},m1={second_url}"));
    });
    let config = format!(
        "global: {{scrape_interval: 1s, evaluation_interval: 1s}}\nrule_files: [{}]\nscrape_configs:\n  \
         - {{job_name: actd, static_configs: [{{targets: [\"127.0.0.1:{}\", \"127.0.0.1:{}\"]}}]}}\n",
        dashboards().join("rules.yml").display(),
        server.client_port,
        second.client_port
    );
    std::fs::write(dir.path().join("prometheus.yml"), config).expect("write the configuration");
    let mut prometheus = Command::new(prometheus)
        .arg(format!("--config.file={}", dir.path().join("prometheus.yml").display()))
        .arg(format!("--storage.tsdb.path={}", dir.path().join("data").display()))
        .arg(format!("--web.listen-address=127.0.0.1:{port}"))
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
        .expect("Prometheus starts");
    let (of_problems, dashboard_queries): (Vec<_>, Vec<_>) = dashboard_queries()
        .into_iter()
        .partition(|(_, query)| query.contains("actd_problem") || query.contains("actd_owner_refusals"));
    let without_data = |(_, query): &&(String, String)| {
        let query = query.replace("$__rate_interval", "20s").replace("$instance", ".*");
        !matches!(query_prometheus(port, &query), Ok(found) if !found.is_empty())
    };
    let deadline = Instant::now() + TIMEOUT;
    let (mut missing, alerts) = loop {
        block_on(async { tokio::join!(send_various_requests(&server), send_various_requests(&second)) });
        let missing: Vec<_> = dashboard_queries.iter().filter(without_data).cloned().collect();
        // An alert is pending for some time before it fires, so pending alerts count, too. With few samples, one stall
        // of a busy machine makes an alert about delays pending, until more samples have arrived.
        let alerts = query_prometheus(port, "ALERTS");
        if (missing.is_empty() && alerts.as_ref().is_ok_and(Vec::is_empty)) || Instant::now() > deadline {
            break (missing, alerts);
        }
        common::pause();
    };
    block_on(async {
        let mut client = Client::connect(&server).await;
        client.set("/large", vec![b'x'; 1_000_000]).await;
        let budget = json!({ "kind": "owner", "name": "127.0.0.1", "values": { "bytes_per_second": 1000 } });
        assert_eq!(patch(&server, "/limits", &budget).0, 200);
        common::eventually_async(async || client.range(get("/large")).await.err().ok_or("not refused")).await;
    });
    // A paused applier is critical, and a paused verifier is a warning.
    for actor in ["apply", "verifier"] {
        patch(&server, &format!("/actors/{actor}"), &json!({ "state": "paused" }));
    }
    let deadline = Instant::now() + TIMEOUT;
    while of_problems.iter().any(|query| without_data(&query)) && Instant::now() < deadline {
        common::pause();
    }
    missing.extend(of_problems.iter().filter(without_data).cloned());
    let rules = common::http_get(port, "/api/v1/rules").expect("a response");
    prometheus.kill().expect("Prometheus runs");
    prometheus.wait().expect("it has ended");
    assert!(missing.is_empty(), "without data: {missing:#?}");
    assert_eq!(alerts, Ok(Vec::new()));
    assert!(rules.contains(r#""health":"ok""#) && !rules.contains(r#""health":"err""#), "{rules}");
}
