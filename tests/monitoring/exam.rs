//! An exam for the diagnosis of slowness. Each draw causes one fault in a cluster under a light load, on the leader or a follower
//! and with a random strength. It reads only the output of `actdctl doctor`, and runs each "Try:" as it is printed.
//!
//! `EXAM_DRAWS=N` makes N draws, half of them beside busy loops. Without it, the first three causes are drawn once. `EXAM_FIRST` is the first seed.

use std::{
    fs,
    net::Ipv4Addr,
    path::PathBuf,
    process::{Child, Command},
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};

use actd_client::pb::etcdserverpb::{
    Compare, RangeRequest, TxnRequest,
    compare::{CompareResult, TargetUnion},
};
use common::{
    Client, Server,
    calls::{Op, compare, get, get_range, put, unconditional_txn},
    disk::SlowSyncs,
};
use rand::{RngExt, SeedableRng, rngs::StdRng};
use tokio::runtime::{Builder, Runtime};

use crate::support::{run, run_successfully};

const GREEDY: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 9);
const ANSWER_TIME: Duration = Duration::from_secs(15);

#[derive(Clone, Copy, Debug, PartialEq)]
enum Cause {
    None,
    SlowLog,
    GreedyWriter,
    GreedyLister,
    /// Needs root and cgroup v1.
    ThrottledCpu,
}

const CAUSES: [Cause; 5] = [Cause::None, Cause::SlowLog, Cause::GreedyWriter, Cause::GreedyLister, Cause::ThrottledCpu];

#[derive(Debug)]
#[expect(dead_code, reason = "the texts are only printed")]
enum Grade {
    Right,
    /// Nothing was named, and the other clients were not slow.
    Harmless,
    Silent(String),
    Wrong(String),
}

#[test]
#[ignore = "needs strace"]
fn the_diagnosis_is_right_or_silent() {
    let number = |name| std::env::var(name).ok().map(|text| text.parse::<u64>().unwrap());
    let (draws, first) = (number("EXAM_DRAWS"), number("EXAM_FIRST").unwrap_or(0));
    let grades = Vec::from_iter((first..first + draws.unwrap_or(3)).map(|seed| {
        let (cause, rng) = (CAUSES[seed as usize % CAUSES.len()], &mut StdRng::seed_from_u64(seed));
        let loops = if draws.is_some() && rng.random() { 2 } else { 0 };
        let _loops = Vec::from_iter((0..loops).map(|_| BusyLoop::start()));
        let grade = draw(cause, rng);
        println!("{seed}: {cause:?} beside {loops} busy loops: {grade:?}");
        grade
    }));
    assert!(!grades.iter().any(|grade| matches!(grade, Grade::Wrong(_))), "{grades:#?}");
    assert!(
        20 * grades.iter().filter(|grade| matches!(grade, Grade::Right | Grade::Harmless)).count() >= 19 * grades.len(),
        "{grades:#?}"
    );
}

fn draw(cause: Cause, rng: &mut StdRng) -> Grade {
    // A real disk may really be slow.
    let mut members = common::prepare_cluster_in(&common::memory_dir(), common::actd(), 3);
    common::start_all(&mut members);
    let wants_leader = rng.random_bool(0.5);
    let leads = |member: &Server| member.metric("etcd_server_is_leader") == Some(1.0);
    let position = members.iter().position(|member| leads(member) == wants_leader).expect("one member leads");
    let (victim, name) = (&members[position], format!("n{position}"));
    // The greedy client must not delay the others in this process.
    let [runtime, greedy] =
        [(); 2].map(|()| Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap());
    runtime.block_on(fill(victim));
    let times = Vec::from_iter(members.iter().map(|member| light_load(&runtime, member))).swap_remove(position);

    let (mut _slow_syncs, mut _throttle) = (None, None);
    let expected = match cause {
        Cause::None => vec![],
        Cause::SlowLog => {
            _slow_syncs = Some(SlowSyncs::start(&common::tool("strace"), victim, rng.random_range(100_000..500_000)));
            vec!["a sync of the log".to_owned(), name]
        }
        Cause::GreedyWriter => {
            let exists = compare("/data/", CompareResult::Greater, TargetUnion::Version(0));
            let compare = vec![Compare { range_end: "/data0".into(), ..exists }];
            let txn = TxnRequest { compare, ..unconditional_txn([put("/busy", "").op()]) };
            let request = async move |mut client: Client| client.txn(txn).await.is_ok();
            greedy_load(&greedy, victim, rng.random_range(0.4..1.0), request);
            vec![format!("the writes of {GREEDY}")]
        }
        Cause::GreedyLister => {
            // Sorting costs the member much more than this process, which would otherwise be the slow part.
            let by_value =
                RangeRequest { sort_order: 2, sort_target: 4, limit: 2_000, ..get_range("/data/", "/data0") };
            let request = async move |mut client: Client| client.range(by_value).await.is_ok();
            greedy_load(&greedy, victim, rng.random_range(1.0..3.0), request);
            vec![format!("{GREEDY} reads")]
        }
        Cause::ThrottledCpu => {
            _throttle = Some(Throttle::start(victim, rng.random_range(1_000..3_000)));
            vec![format!("{name} is throttled")]
        }
    };

    let (began, mut output) = (Instant::now(), String::new());
    let asked = &members[(position + 1) % members.len()];
    let is_expected = |line: &str| !expected.is_empty() && expected.iter().all(|part| line.contains(part));
    let is_late_answer =
        |line: &str| cause != Cause::None && line.contains("a round trip") && line.contains(&format!("at n{position}"));
    while began.elapsed() < if cause == Cause::None { ANSWER_TIME / 3 } else { ANSWER_TIME } {
        output = String::from_utf8_lossy(&run(asked, "doctor").stdout).into_owned();
        // The test shares its machine, so a lack of cores is never wrong.
        let causes =
            ["a sync of the log", "a round trip", "throttled", " a second", "the writes of", "the limit", "the disk"];
        let blames = |line: &&str| line.starts_with("warning") && causes.iter().any(|cause| line.contains(cause));
        if output.lines().filter(blames).any(|line| !is_expected(line) && !is_late_answer(line)) {
            return Grade::Wrong(output);
        }
        if output.lines().next().is_some_and(is_expected) {
            let command = output.split_once("Try: `actdctl ").and_then(|(_, rest)| rest.split('`').next());
            return match command {
                Some(command) => try_command(victim, command, &times),
                None if matches!(cause, Cause::GreedyWriter | Cause::GreedyLister) => Grade::Wrong(output),
                None => Grade::Right,
            };
        }
        common::pause();
    }
    let slows_nobody = times.average_of_next(40) < 0.1;
    if slows_nobody { Grade::Harmless } else { Grade::Silent(output) }
}

/// The command must make the requests of the other clients faster by a third.
fn try_command(member: &Server, command: &str, times: &Times) -> Grade {
    let before = times.p99_of_next(40);
    run_successfully(member, command);
    // The requests that are already admitted go first.
    times.p99_of_next(120);
    let after = times.p99_of_next(40);
    println!("{command}: p99 {before:.3} s, then {after:.3} s");
    if after < before * 2.0 / 3.0 { Grade::Right } else { Grade::Wrong(format!("{command} has not helped")) }
}

async fn fill(member: &Server) {
    let mut client = Client::connect(member).await;
    for first in (0..20_000).step_by(100) {
        let puts = Vec::from_iter((first..first + 100).map(|n| put(format!("/data/{n}"), vec![b'v'; 100]).op()));
        client.txn(unconditional_txn(puts)).await.unwrap();
    }
}

/// The times of the requests of a light load, in seconds.
#[derive(Clone, Default)]
struct Times(Arc<Mutex<Vec<f64>>>);

impl Times {
    fn next(&self, count: usize) -> Vec<f64> {
        self.0.lock().unwrap().clear();
        common::eventually("requests", || Some(self.0.lock().unwrap().clone()).filter(|times| times.len() >= count))
    }

    fn p99_of_next(&self, count: usize) -> f64 {
        self.next(count).into_iter().fold(0.0, f64::max)
    }

    fn average_of_next(&self, count: usize) -> f64 {
        let times = self.next(count);
        times.iter().sum::<f64>() / times.len() as f64
    }
}

/// Sends 20 puts and gets a second, whatever the member does.
fn light_load(runtime: &Runtime, member: &Server) -> Times {
    let (client, times) = (runtime.block_on(Client::connect(member)), Times::default());
    let result = times.clone();
    runtime.spawn(async move {
        let mut ticks = tokio::time::interval(Duration::from_millis(50));
        for is_put in [true, false].into_iter().cycle() {
            ticks.tick().await;
            let (mut client, times, began) = (client.clone(), times.clone(), Instant::now());
            tokio::spawn(async move {
                _ = if is_put {
                    client.put(put("/light", "")).await.is_ok()
                } else {
                    client.range(get("/light")).await.is_ok()
                };
                times.0.lock().unwrap().push(began.elapsed().as_secs_f64());
            });
        }
    });
    result
}

/// Keeps requests in progress that take `seconds` in total. After an error, a client waits a second.
fn greedy_load<F: Future<Output = bool> + Send>(
    runtime: &Runtime,
    member: &Server,
    seconds: f64,
    request: impl FnOnce(Client) -> F + Clone + Send + 'static,
) {
    let client = runtime.block_on(Client::connect_from(member, GREEDY));
    let time = |_| {
        let began = Instant::now();
        assert!(runtime.block_on(request.clone()(client.clone())));
        began.elapsed().as_secs_f64()
    };
    for _ in 0..(seconds / (0..5).map(time).fold(f64::MAX, f64::min)) as usize + 1 {
        let (client, request) = (client.clone(), request.clone());
        runtime.spawn(async move {
            loop {
                if !request.clone()(client.clone()).await {
                    tokio::time::sleep(Duration::from_secs(1)).await;
                }
            }
        });
    }
}

struct BusyLoop(Child);

impl BusyLoop {
    fn start() -> Self {
        Self(Command::new("timeout").args(["--foreground", "120", "sh", "-c", "while :; do :; done"]).spawn().unwrap())
    }
}

impl Drop for BusyLoop {
    fn drop(&mut self) {
        // `timeout` passes this signal on.
        let _ = rustix::process::kill_process(rustix::process::Pid::from_child(&self.0), rustix::process::Signal::TERM);
        let _ = self.0.wait();
    }
}

/// Gives a member only `micros` of CPU time in each 100 ms.
struct Throttle(PathBuf, u32);

impl Throttle {
    fn start(member: &Server, micros: u64) -> Self {
        let group = PathBuf::from(format!("/sys/fs/cgroup/cpu/actd-exam-{}", member.pid()));
        fs::create_dir(&group).expect("needs root and cgroup v1");
        fs::write(group.join("cpu.cfs_quota_us"), micros.to_string()).unwrap();
        fs::write(group.join("cgroup.procs"), member.pid().to_string()).unwrap();
        Self(group, member.pid())
    }
}

impl Drop for Throttle {
    fn drop(&mut self) {
        let _ = fs::write(self.0.with_file_name("cgroup.procs"), self.1.to_string());
        let _ = fs::remove_dir(&self.0);
    }
}
