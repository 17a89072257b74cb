//! Plants bottlenecks, and runs healthy loads, on disks that sync in 5 ms. A real Prometheus answers the queries of the
//! tuning guide, and `doctor`, `actdctl actors` and the dashboard must agree with it.
//!
//! The tests must run one at a time. `BOTTLENECK_HEALTHY_SECONDS=600` is the full form of the healthy ones.

mod evidence;
mod healthy;
mod planted;
mod troubles;

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use common::{Client, Server, browser::Browser, calls::put, disk::SyncTime, eventually};
use serde_json::json;
use tokio::runtime::{Builder, Runtime};

use super::{
    exam::{load::greedy_load, machine::connect_through, verdicts::findings},
    prometheus::Prometheus,
};
use crate::{
    cluster::relay::{Link, Network},
    support::{run, run_successfully},
};

const SYNC_TIME: Duration = Duration::from_millis(5);
/// The positions of members in a [`Scene`]. A sole member is the leader.
const LEADER: usize = 0;
const FOLLOWER: usize = 1;
const OTHER_FOLLOWER: usize = 2;

struct Scene {
    browser: Browser,
    /// Runs the load and the network.
    runtime: Runtime,
    prometheus: Prometheus,
    network: Network,
    /// The leader comes first.
    members: Vec<Member>,
}

struct Member {
    name: String,
    /// Its number in the network.
    id: u64,
    server: Server,
    sync_time: Arc<SyncTime>,
}

impl Scene {
    fn start(count: usize) -> Self {
        Self::start_with(count, &[], None)
    }

    /// With a `link`, the members reach each other through relays.
    fn start_with(count: usize, flags: &[&str], link: Option<Link>) -> Self {
        Self::start_prepared(count, link, |server| server.add_flags(flags))
    }

    fn start_prepared(count: usize, link: Option<Link>, prepare: impl Fn(&mut Server)) -> Self {
        let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        let mut servers = common::prepare_cluster_in(&common::memory_dir(), common::actd(), count);
        let network = Network::default();
        if let Some(link) = link {
            runtime.block_on(async { connect_through(&network, &mut servers) });
            let ids = 0..count as u64;
            ids.clone().for_each(|from| ids.clone().for_each(|to| network.set_link(from, to, link)));
        }
        let target = |(id, server): (usize, &Server)| {
            let address = format!("127.0.0.1:{}", server.client_port);
            json!({ "targets": [address], "labels": { "instance": format!("n{id}") } })
        };
        let targets = Vec::from_iter(servers.iter().enumerate().map(target));
        let prometheus =
            Prometheus::start(servers[0].dir(), &json!([{ "job_name": "actd", "static_configs": targets }]));
        let start = |(id, mut server): (u64, Server)| {
            let sync_time = Arc::new(SyncTime::preload(&mut server, SYNC_TIME));
            prepare(&mut server);
            server.spawn();
            network.set_process(id, server.pid());
            Member { name: format!("n{id}"), id, server, sync_time }
        };
        let mut members = Vec::from_iter((0..).zip(servers).map(start));
        members.iter_mut().for_each(|member| member.server.wait_until_healthy());
        let leads = |member: &Member| member.server.metric("etcd_server_is_leader") == Some(1.0);
        let leader = eventually("a leader", || members.iter().position(leads));
        members.swap(LEADER, leader);
        let scene = Self { browser: Browser::start(1280), runtime, prometheus, network, members };
        scene.wait_until(&format!(r#"count(rate(actd_bottleneck_seconds_total{{name="wal"}}[5s])) == {count}"#));
        scene
    }

    fn server(&self, member: usize) -> &Server {
        &self.members[member].server
    }

    fn client(&self, member: usize) -> Client {
        self.runtime.block_on(Client::connect(self.server(member)))
    }

    fn limit(&self, arguments: &str) {
        run_successfully(self.server(LEADER), &format!("limit {arguments}"));
    }

    /// Lets so many callers on one connection repeat a call, which returns whether it has succeeded.
    fn repeat<F: Future<Output = bool> + Send>(
        &self,
        member: usize,
        callers: usize,
        call: impl FnOnce(Client) -> F + Clone + Send + 'static,
    ) {
        greedy_load(&self.runtime, self.client(member), callers, call);
    }

    fn repeat_puts(&self, member: usize, callers: usize, value_bytes: usize) {
        let call = async move |mut client: Client| client.put(put("key", vec![0; value_bytes])).await.is_ok();
        self.repeat(member, callers, call);
    }

    /// Returns the sorted lines of the query in the guide, for the last five seconds: `n0 wal disk`.
    fn ask_guide(&self) -> Vec<String> {
        let guide = std::fs::read_to_string(common::repository().join("config/manual/tuning.md")).unwrap();
        let query = guide.split("```promql\n").nth(2).and_then(|block| block.lines().next()).expect("a query");
        let describe = |(labels, rate): (serde_json::Value, f64)| {
            assert!(rate < 1.1, "{labels}: {rate}");
            let words = ["instance", "name", "by"].map(|label| labels[label].as_str().unwrap()).join(" ");
            if labels["intended"] == "true" { words + " (intended)" } else { words }
        };
        let lines = self.prometheus.query(&query.replace("[1m]", "[5s]")).unwrap();
        let mut lines = Vec::from_iter(lines.into_iter().map(describe));
        lines.sort();
        lines
    }

    fn doctor(&self) -> String {
        String::from_utf8_lossy(&run(self.server(LEADER), "doctor").stdout).into_owned()
    }

    /// Waits until the query has exactly the `expected` lines, each for a member, and `doctor` says all of `diagnosis`.
    /// If that is empty, `doctor` must name no bottleneck.
    fn expect(&self, expected: &[(usize, &str)], diagnosis: &[&str]) {
        let line = |(member, part): &(usize, &str)| format!("{} {part}", self.members[*member].name);
        let mut lines = Vec::from_iter(expected.iter().map(line));
        lines.sort();
        let doctor = eventually(&lines.join(", "), || {
            common::long_pause();
            let (found, doctor) = (self.ask_guide(), self.doctor());
            let agrees = match diagnosis {
                [] => !names_bottleneck(&doctor),
                texts => texts.iter().all(|text| doctor.contains(text)),
            };
            if found == lines && agrees { Ok(doctor) } else { Err(format!("{found:?}, {doctor}")) }
        });
        eventually("actdctl actors agrees", || {
            let text = run_successfully(self.server(LEADER), "actors");
            let has_row = |(member, part): &(usize, &str)| {
                let words = Vec::from_iter(part.split(' '));
                text.lines().any(|line| {
                    let cells = Vec::from_iter(line.split('│').map(str::trim));
                    cells.get(1..3) == Some(&[words[0], &self.members[*member].name])
                        && cells[4].starts_with(words[1])
                        && cells[4].contains("intended") == part.contains("intended")
                })
            };
            if expected.iter().all(has_row) { Ok(()) } else { Err(text) }
        });
        self.open_dashboard();
        for (member, part) in expected {
            let (name, class) =
                (part.split(' ').next().unwrap(), if part.contains("intended") { "intended" } else { "bottleneck" });
            self.browser.click(&format!("#member-choice [data-member={}]", self.members[*member].name));
            self.browser.wait_for_text("#diagram-title", &self.members[*member].name);
            self.browser.wait_for_text(&format!("#flow .{class}[data-part={name}]"), name);
        }
        if names_bottleneck(&doctor) {
            self.browser.wait_for_text("#bottleneck", " are slow: ");
        }
        self.browser.open("about:blank");
        println!("{lines:?}: {}", findings(&doctor).first().unwrap());
    }

    /// Checks for some time that nothing is named.
    fn expect_none(&self) {
        let seconds = std::env::var("BOTTLENECK_HEALTHY_SECONDS").map_or(10, |text| text.parse().unwrap());
        let end = Instant::now() + Duration::from_secs(seconds);
        while Instant::now() < end {
            let (found, doctor) = (self.ask_guide(), self.doctor());
            assert!(found.is_empty() && !doctor.contains("slow"), "{found:?}, {doctor}");
            common::long_pause();
        }
        let text = run_successfully(self.server(LEADER), "actors");
        assert!(text.starts_with("No bottleneck found."), "{text}");
        self.open_dashboard();
        self.browser.wait_for_text("#bottleneck", "No bottleneck found.");
        println!("{text}");
    }

    /// Waits until the work that has prepared a test is no longer among the recent seconds.
    fn wait_for_quiet(&self) {
        self.wait_until(r#"max(rate(actd_actor_busy_seconds_total{actor="apply"}[7s])) < 0.2"#);
    }

    fn open_dashboard(&self) {
        self.browser.open(&format!("{}/dashboard#/actors", self.server(LEADER).endpoint()));
    }

    fn wait_until(&self, condition: &str) {
        eventually(condition, || self.prometheus.query(condition).is_ok_and(|lines| !lines.is_empty()));
    }
}

fn names_bottleneck(diagnosis: &str) -> bool {
    diagnosis.contains(" are slow: ")
}
