//! The advice about gates. Each test causes a symptom, waits for the advice, runs its command, and checks
//! that the metric of the recipe improves. The metrics are counts for each request, so they do not depend on the speed of the
//! machine.

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering::Relaxed},
};

use actd_client::{
    admin::load::{Advice, LoadReport},
    pb::etcdserverpb::RangeRequest,
};
use common::{
    Client, Server,
    calls::{get_all, put},
    disk::SlowSyncs,
    eventually,
};
use tokio::runtime::Runtime;

use crate::support::{get_json, run_successfully, start};

const CLIENTS: usize = 24;

/// Clients that repeat a request until this value is dropped.
pub struct Load<'a> {
    server: &'a Server,
    answered: Arc<AtomicU64>,
    _runtime: Runtime,
}

impl<'a> Load<'a> {
    /// `request` returns whether it has succeeded.
    fn start<F: Future<Output = bool> + Send + 'static>(server: &'a Server, request: fn(Client) -> F) -> Self {
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        let (client, answered) = (runtime.block_on(Client::connect(server)), Arc::<AtomicU64>::default());
        for _ in 0..CLIENTS {
            let (client, answered) = (client.clone(), answered.clone());
            runtime.spawn(async move {
                loop {
                    answered.fetch_add(request(client.clone()).await.into(), Relaxed);
                }
            });
        }
        Self { server, answered, _runtime: runtime }
    }

    pub fn of_puts(server: &'a Server) -> Self {
        Self::start(server, |mut client| async move { client.put(put("key", vec![0; 1_000])).await.is_ok() })
    }

    /// Returns by how much all series that begin with `metric` grow for each request. With `must_grow`, measures until they have
    /// grown, because the scheduler decides how often a queue overflows.
    fn growth_per_request(&self, metric: &str, must_grow: bool) -> f64 {
        let read = || {
            let page = eventually("the metrics", || common::http_get(self.server.client_port, "/metrics"));
            let values =
                page.lines().filter(|line| line.starts_with(metric)).filter_map(|line| line.rsplit(' ').next());
            (values.map(|value| value.parse::<f64>().unwrap()).sum::<f64>(), self.answered.load(Relaxed))
        };
        // The first requests may have begun under the previous limit.
        self.wait_for_answers(2 * CLIENTS as u64);
        let before = read();
        self.wait_for_answers(20 * CLIENTS as u64);
        let after = eventually(metric, || Some(read()).filter(|after| !must_grow || after.0 > before.0));
        (after.0 - before.0) / (after.1 - before.1) as f64
    }

    pub fn wait_for_answers(&self, count: u64) {
        let goal = self.answered.load(Relaxed) + count;
        eventually("answers", || self.answered.load(Relaxed) >= goal);
    }

    fn wait_for_advice(&self, part: &str) -> Advice {
        eventually(part, || {
            let all = advice(self.server);
            all.iter().find(|advice| advice.command.contains(part) || advice.text.contains(part)).cloned().ok_or(all)
        })
    }

    /// Follows the advice about `limit`, and checks that `metric` then grows at most half as fast.
    fn check_recipe(&self, limit: &str, metric: &str) {
        let advice = self.wait_for_advice(limit);
        let before = self.growth_per_request(metric, true);
        follow(self.server, &advice);
        let after = self.growth_per_request(metric, false);
        println!("{}\n$ {}\n{metric} for each request: {before:.3}, then {after:.3}", advice.text, advice.command);
        assert!(before > 0.0 && after <= before / 2.0, "{advice:?} has changed {metric} from {before} to {after}");
    }
}

fn advice(server: &Server) -> Vec<Advice> {
    serde_json::from_value::<LoadReport>(get_json(server, "/actors")).unwrap().advice
}

fn follow(server: &Server, advice: &Advice) {
    run_successfully(server, advice.command.strip_prefix("actdctl ").expect("a command"));
}

fn gate_waits(gate: &str) -> String {
    format!("actd_gate_waits_total{{gate=\"{gate}\"")
}

#[test]
fn writes_that_wait_for_slots() {
    let server = start(&[]);
    assert_eq!(advice(&server), []);
    run_successfully(&server, "limit gate proposals slots=1");
    let load = Load::of_puts(&server);
    let command = load.wait_for_advice("gate proposals slots=").command;
    let change = command.split(" --").next().unwrap().rsplit_once('=').unwrap().0;
    for tool in ["gates", "doctor"] {
        eventually(tool, || String::from_utf8_lossy(&crate::support::run(&server, tool).stdout).contains(change));
    }
    load.check_recipe("gate proposals slots=", &gate_waits("proposals"));
    eventually("the advice ends", || advice(&server).iter().all(|advice| advice.command.is_empty()));
}

#[test]
#[ignore = "slow"]
fn writes_that_wait_for_bytes() {
    let server = start(&[]);
    run_successfully(&server, "limit gate proposals bytes=2048");
    Load::of_puts(&server).check_recipe("gate proposals bytes=", &gate_waits("proposals"));
}

#[test]
#[ignore = "slow"]
fn sorted_lists_that_wait_for_memory() {
    let server = start(&[]);
    for n in 0..6 {
        run_successfully(&server, &format!("put key{n} {}", "v".repeat(60_000)));
    }
    run_successfully(&server, "limit gate answers_whole bytes=1048576");
    let load = Load::start(&server, |mut client| async move {
        let descending_by_value = RangeRequest { sort_order: 2, sort_target: 4, ..get_all() };
        client.range(descending_by_value).await.is_ok()
    });
    load.check_recipe("gate answers_whole bytes=", &gate_waits("answers_whole"));
}

#[test]
#[ignore = "needs strace"]
fn a_slow_disk() {
    let server = start(&[]);
    let _slow_disk = SlowSyncs::start(&common::tool("strace"), &server, 20_000);
    let load = Load::of_puts(&server);
    let advice = load.wait_for_advice("Use a faster disk");
    assert!(advice.command.is_empty() && advice.text.contains("No limit would help"), "{advice:?}");
}

#[test]
fn a_paused_applier() {
    let server = start(&[]);
    run_successfully(&server, "limit actor apply state=paused");
    let load = Load::of_puts(&server);
    let advice = load.wait_for_advice("apply, which is paused");
    assert_eq!(load.answered.load(Relaxed), 0);
    follow(&server, &advice);
    load.wait_for_answers(1);
}
