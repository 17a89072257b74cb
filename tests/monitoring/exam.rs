//! An exam for the diagnosis. Each draw causes one fault in a cluster under a light load, on the leader or a follower and with a
//! random strength. It reads only the output of `actdctl doctor`, and runs each "Try:" as it is printed.
//!
//! `EXAM_DRAWS=N` makes N draws, half of them beside busy loops. Without it, the first three faults are drawn once. `EXAM_FIRST` is
//! the first seed, and `EXAM_STEP` the distance between seeds. The fault is the seed modulo their number.

use std::{
    any::Any,
    fs,
    net::{Ipv4Addr, TcpListener},
    path::PathBuf,
    process::{Child, Command},
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};

use actd_client::pb::etcdserverpb::{
    AuthenticateRequest, Compare, RangeRequest, TxnRequest, WatchCreateRequest,
    auth_client::AuthClient,
    compare::{CompareResult, TargetUnion},
};
use common::{
    Client, Server,
    calls::{Op, WatchStream, compare, get, get_range, put, unconditional_txn},
    disk::SlowSyncs,
};
use futures_util::future::join_all;
use rand::{RngExt, SeedableRng, rngs::StdRng};
use tokio::runtime::{Builder, Runtime};
use tonic::{Request, transport::Endpoint};

use crate::{
    cluster::relay::{Link, Network},
    support::{run, run_successfully},
};

const GREEDY: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 9);
const ANSWER_TIME: Duration = Duration::from_secs(15);
const NO_CORE: &str = "waits for a free core";
/// A line with one of these texts blames something.
const BLAMES: [&str; 13] = [
    "a sync of the log",
    "a sync of the store",
    "does not store",
    "a round trip between",
    "is throttled",
    " a second;",
    "the writes of",
    "the limit",
    "passwords",
    "leases expire",
    "a watcher of",
    "The store is",
    NO_CORE,
];

#[derive(Clone, Copy, Debug, PartialEq)]
enum Fault {
    None,
    SlowLog,
    GreedyWriter,
    GreedyLister,
    /// Needs root and cgroup v1.
    ThrottledCpu,
    SlowStore,
    DelayedLink,
    NarrowLink,
    SlowWatcher,
    LoginStorm,
    MassExpiry,
    Join,
    FullQuota,
}

#[rustfmt::skip]
const FAULTS: [Fault; 13] = {
    use Fault::*;
    [
        None, SlowLog, GreedyWriter, GreedyLister, ThrottledCpu, SlowStore, DelayedLink, NarrowLink, SlowWatcher, LoginStorm,
        MassExpiry, Join, FullQuota,
    ]
};

#[derive(Debug)]
enum Failure {
    Silent(String),
    Wrong(String),
}

#[test]
#[ignore = "needs strace"]
fn the_diagnosis_is_right_or_silent() {
    let number = |name| std::env::var(name).ok().map(|text| text.parse::<usize>().unwrap());
    let (draws, first, step) = (number("EXAM_DRAWS"), number("EXAM_FIRST").unwrap_or(0), number("EXAM_STEP"));
    let grades = Vec::from_iter((first..).step_by(step.unwrap_or(1)).take(draws.unwrap_or(3)).map(|seed| {
        let (fault, mut rng) = (FAULTS[seed % FAULTS.len()], StdRng::seed_from_u64(seed as u64));
        let (is_busy, is_leader) = (rng.random::<bool>() && draws.is_some(), rng.random());
        let grade = Draw::start(fault, is_leader, is_busy, rng).examine();
        let result = match &grade {
            Ok(line) => format!("right: {line}"),
            Err(Failure::Silent(text)) => format!("SILENT: {text}"),
            Err(Failure::Wrong(text)) => format!("WRONG: {text}"),
        };
        println!("{seed}: {fault:?}, leader: {is_leader}, busy loops: {is_busy}: {result}");
        grade
    }));
    let right = grades.iter().filter(|grade| grade.is_ok()).count();
    let wrong = grades.iter().filter(|grade| matches!(grade, Err(Failure::Wrong(_)))).count();
    println!("{right} right, {} silent, {wrong} wrong", grades.len() - right - wrong);
    assert!(wrong == 0 && 20 * right >= 19 * grades.len());
}

struct Draw {
    fault: Fault,
    rng: StdRng,
    /// The position and the name of the member that gets the fault.
    position: usize,
    name: String,
    /// Whatever makes the fault last.
    held: Vec<Box<dyn Any>>,
    /// The greedy client has a runtime of its own, so that it does not delay the others in this process.
    greedy: Runtime,
    runtime: Runtime,
    network: Network,
    members: Vec<Server>,
    /// Of the light load on the member with the fault.
    times: Times,
    busy_loops: Vec<BusyLoop>,
}

impl Draw {
    fn start(fault: Fault, is_leader: bool, is_busy: bool, mut rng: StdRng) -> Self {
        let [runtime, greedy] =
            [(); 2].map(|()| Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap());
        // A real disk may really be slow.
        let mut members = common::prepare_cluster_in(&common::memory_dir(), common::actd(), 3);
        let network = Network::default();
        if [Fault::DelayedLink, Fault::NarrowLink].contains(&fault) {
            greedy.block_on(async { connect_through(&network, &mut members) });
        }
        let quota = format!("--quota-backend-bytes={}", rng.random_range(16..48) << 20);
        for (id, member) in members.iter_mut().enumerate() {
            member.add_flags(&[if fault == Fault::FullQuota { &quota } else { "--bcrypt-cost=10" }]);
            member.spawn();
            network.set_process(id as u64, member.pid());
        }
        members.iter_mut().for_each(Server::wait_until_healthy);
        let leads = |member: &Server| member.metric("etcd_server_is_leader") == Some(1.0);
        let position = members.iter().position(|member| leads(member) == is_leader).expect("one member leads");
        let keys = if fault == Fault::GreedyLister { rng.random_range(5_000..8_000) } else { 20_000 };
        runtime.block_on(fill(&members[position], keys));
        let token = (fault == Fault::LoginStorm).then(|| runtime.block_on(enable_logins(&members[position])));
        // Owners take turns, so a greedy lister delays only the long lists of others.
        let listed = |member: usize| if fault == Fault::GreedyLister && member == position { keys / 2 } else { 1_200 };
        let loads =
            members.iter().enumerate().map(|(n, member)| light_load(&runtime, member, token.clone(), listed(n)));
        let times = Vec::from_iter(loads).swap_remove(position);
        let busy_loops = Vec::from_iter((0..if is_busy { 2 } else { 0 }).map(|_| BusyLoop::start()));
        let (name, held) = (format!("n{position}"), Vec::new());
        // The monitor needs an observation from before the fault.
        times.p99_of_next(30);
        Self { fault, rng, position, name, held, greedy, runtime, network, members, times, busy_loops }
    }

    /// Starts the fault. Returns the text of [`BLAMES`] and the name that the first line must have.
    fn inject(&mut self) -> Option<(&'static str, String)> {
        let Self { rng, greedy, held, .. } = self;
        let (victim, name, strace) = (&self.members[self.position], self.name.clone(), common::tool("strace"));
        let mut client = greedy.block_on(Client::connect_from(victim, GREEDY));
        Some(match self.fault {
            Fault::None | Fault::Join => return None,
            Fault::SlowLog => {
                held.push(Box::new(SlowSyncs::start(&strace, victim, rng.random_range(100_000..500_000))));
                ("a sync of the log", name)
            }
            Fault::SlowStore => {
                // The store syncs this file about once a second.
                let dirs = fs::read_dir(victim.data_dir().join("member/store")).unwrap();
                let file = dirs.map(|dir| dir.unwrap().path().join("applied")).find(|file| file.exists()).unwrap();
                let micros = rng.random_range(3_500_000..8_000_000);
                held.push(Box::new(SlowSyncs::of_file(&strace, victim, Some(&file), micros)));
                ("a sync of the store", name)
            }
            Fault::DelayedLink | Fault::NarrowLink => {
                let time = Duration::from_millis(rng.random_range(60..200));
                let (latency, delay) =
                    if self.fault == Fault::DelayedLink { (time, Duration::ZERO) } else { (Duration::ZERO, time) };
                let id = self.position as u64;
                for (from, to) in (0..3).filter(|other| *other != id).flat_map(|other| [(id, other), (other, id)]) {
                    self.network.set_link(from, to, Link { latency, delay, ..Link::default() });
                }
                ("a round trip between", name)
            }
            Fault::ThrottledCpu => {
                held.push(Box::new(Throttle::start(victim, rng.random_range(1_000..2_000))));
                ("is throttled", name)
            }
            Fault::GreedyWriter => {
                let exists = compare("/data/", CompareResult::Greater, TargetUnion::Version(0));
                let compare = vec![Compare { range_end: "/data0".into(), ..exists }];
                let txn = TxnRequest { compare, ..unconditional_txn([put("/busy", "").op()]) };
                let request = async move |mut client: Client| client.txn(txn).await.is_ok();
                let time = |_| {
                    let began = Instant::now();
                    assert!(greedy.block_on(request.clone()(client.clone())));
                    began.elapsed().as_secs_f64()
                };
                // Together, the requests in progress take up to a second.
                let count = rng.random_range(0.4..1.0) / (0..5).map(time).fold(f64::MAX, f64::min);
                greedy_load(greedy, client, count as usize + 1, request);
                ("the writes of", GREEDY.to_string())
            }
            Fault::GreedyLister => {
                let request = async move |mut client: Client| client.range(sorted_list()).await.is_ok();
                greedy_load(greedy, client, rng.random_range(25..50), request);
                (" a second;", format!("{GREEDY} reads"))
            }
            Fault::SlowWatcher => {
                let create =
                    WatchCreateRequest { key: "/events/".into(), range_end: "/events0".into(), ..Default::default() };
                held.push(Box::new(greedy.block_on(WatchStream::with_watcher(&client, create))));
                let mut writer = self.runtime.block_on(Client::connect(victim));
                for n in 0..rng.random_range(80..200) {
                    self.runtime.block_on(writer.set(format!("/events/{n}"), vec![b'v'; 100_000]));
                }
                ("a watcher of", format!("{GREEDY} below /events/"))
            }
            Fault::LoginStorm => {
                let endpoint = Endpoint::from_shared(victim.endpoint()).unwrap().local_address(Some(GREEDY.into()));
                let channel = greedy.block_on(endpoint.connect()).unwrap();
                for caller in 0..rng.random_range(5..50) {
                    let mut auth = AuthClient::new(channel.clone());
                    greedy.spawn(async move {
                        for attempt in 0.. {
                            let login =
                                AuthenticateRequest { name: "root".into(), password: format!("{caller}-{attempt}") };
                            _ = tokio::join!(auth.authenticate(login), tokio::time::sleep(Duration::from_millis(100)));
                        }
                    });
                }
                ("passwords", GREEDY.to_string())
            }
            Fault::MassExpiry => {
                let (end, count) = (Instant::now() + Duration::from_secs(10), rng.random_range(100..500));
                greedy.block_on(join_all((0..64).map(async |_| {
                    let mut client = client.clone();
                    let ttls = (0..count).map(|_| end.saturating_duration_since(Instant::now()).as_secs() as i64);
                    for ttl in ttls.take_while(|ttl| *ttl >= 5) {
                        client.grant(ttl + 1).await;
                    }
                })));
                // This is when the fault begins.
                greedy.block_on(async { tokio::time::sleep_until(end.into()).await });
                ("leases expire", String::new())
            }
            Fault::FullQuota => {
                let mut puts = (0..).map(|n| put(format!("/uploads/{n}"), vec![b'v'; 200_000]));
                puts.find(|request| greedy.block_on(client.put(request.clone())).is_err());
                ("The store is", format!("written by {GREEDY}"))
            }
        })
    }

    /// Adds a learner, starts it some seconds later, and promotes it, as kubeadm does. Calls `check` all the time.
    fn join(&mut self, check: impl Fn(&Self) -> Result<String, Failure>) -> Result<(), Failure> {
        let mut new = Server::prepare_in(&common::memory_dir(), common::actd(), &[]);
        let add = format!("member add n3 --learner --peer-urls=http://127.0.0.1:{} -w json", new.peer_port);
        // A cluster accepts a member when the others have been connected for five seconds.
        let answer =
            || serde_json::from_slice::<serde_json::Value>(&run(&self.members[self.position], &add).stdout).ok();
        let added = common::eventually("a new learner", answer);
        let start_at = Instant::now() + Duration::from_secs(self.rng.random_range(1..7));
        while Instant::now() < start_at {
            check(self)?;
        }
        let all = self.members.iter().chain([&new]).enumerate();
        let cluster = Vec::from_iter(all.map(|(n, member)| format!("n{n}=http://127.0.0.1:{}", member.peer_port)));
        new.add_flags(&[
            "--name=n3",
            "--initial-cluster-state=existing",
            &format!("--initial-cluster={}", cluster.join(",")),
        ]);
        new.spawn();
        self.members.push(new);
        let promote = format!("member promote {:x}", added["member"]["ID"].as_u64().unwrap());
        common::eventually("the promotion", || match check(self) {
            Ok(_) => run(&self.members[self.position], &promote).status.success().then_some(Ok(())),
            Err(failure) => Some(Err(failure)),
        })
    }

    /// Runs `doctor` with another member as its endpoint. Returns its output, unless a line blames the wrong thing.
    fn doctor(&self, flags: &str, expected: &Option<(&str, String)>) -> Result<String, Failure> {
        let output = run(&self.members[(self.position + 1) % 3], &format!("doctor{flags}"));
        let output = String::from_utf8_lossy(&output.stdout).into_owned();
        // The three members share their machine, so these faults also make them wait for a core.
        let needs_cpu = [Fault::GreedyWriter, Fault::GreedyLister, Fault::LoginStorm, Fault::MassExpiry];
        let is_right = |line: &str, blame: &str| match (blame, expected) {
            (NO_CORE, _) => !self.busy_loops.is_empty() || needs_cpu.contains(&self.fault),
            // A throttled member answers late, and the advice for round trips says so.
            ("a round trip between", _) if self.fault == Fault::ThrottledCpu => line.contains(&self.name),
            // It can take a moment to find the owner.
            ("passwords" | "The store is", Some((text, _))) => blame == *text,
            (_, Some((text, name))) => blame == *text && line.contains(name),
            (_, None) => false,
        };
        let is_wrong = |line: &str| {
            let is_false_alarm = expected.is_none() && (line.contains("warning") || line.contains("critical"));
            is_false_alarm && !line.contains(NO_CORE)
                || BLAMES.iter().any(|blame| line.contains(blame) && !is_right(line, blame))
        };
        let mut findings =
            output.lines().filter(|line| !line.starts_with("  effect:") && !line.starts_with("  to do:"));
        if findings.any(is_wrong) { Err(Failure::Wrong(output)) } else { Ok(output) }
    }

    /// Returns the first line of the diagnosis.
    fn examine(mut self) -> Result<String, Failure> {
        let expected = self.inject();
        let (began, began_at) =
            (Instant::now(), time::OffsetDateTime::UNIX_EPOCH + actd_kit::actor::timers::unix_time());
        if self.fault == Fault::Join {
            self.join(|draw| draw.doctor("", &None))?;
        }
        let Some((blame, name)) = &expected else {
            let began = Instant::now();
            while began.elapsed() < ANSWER_TIME / 3 {
                self.doctor("", &None)?;
                self.times.p99_of_next(4);
            }
            return self.doctor(" --since=10m", &None).map(|_| "no warning".to_owned());
        };
        let is_cause = |line: &str| line.contains(blame) && line.contains(name);
        let output = loop {
            let output = self.doctor("", &expected)?;
            match output.lines().next() {
                _ if began.elapsed() > ANSWER_TIME => return Err(Failure::Silent(output)),
                Some(line) if is_cause(line) => break output,
                _ => common::long_pause(),
            }
        };
        let mut result = format!("after {:.0?}: {}", began.elapsed(), output.lines().next().unwrap());
        match output.split_once("Try: `actdctl ").and_then(|(_, rest)| rest.split('`').next()) {
            Some(command) => result += &self.try_command(command)?,
            None if [Fault::GreedyWriter, Fault::GreedyLister].contains(&self.fault) => {
                return Err(Failure::Wrong(output));
            }
            None => {}
        }
        self.held.clear();
        self.network.heal();
        let login = if self.fault == Fault::LoginStorm { " --user=root:secret" } else { "" };
        let story = self.doctor(&format!(" --since=10m{login}"), &expected)?;
        if has_cause_first(&story, began_at, is_cause) { Ok(result) } else { Err(Failure::Wrong(story)) }
    }

    /// The command must make the requests of the other clients faster by a third.
    fn try_command(&self, command: &str) -> Result<String, Failure> {
        let before = self.times.p99_of_next(101);
        run_successfully(&self.members[self.position], command);
        // The requests that are already admitted go first.
        self.times.p99_of_next(120);
        let after = self.times.p99_of_next(101);
        let text = format!("; `{command}`: p99 {before:.3} s, then {after:.3} s");
        if after < before * 2.0 / 3.0 { Ok(text) } else { Err(Failure::Wrong(text)) }
    }
}

/// The story must have the cause within 10 s of its time. Members observe once a second, and need up to three observations, so
/// another warning may begin up to three seconds earlier.
fn has_cause_first(story: &str, began_at: time::OffsetDateTime, is_cause: impl Fn(&str) -> bool) -> bool {
    let seconds = |line: &str| {
        let time = line.split_whitespace().next()?;
        let time = time::OffsetDateTime::parse(time, &time::format_description::well_known::Rfc3339).ok()?;
        Some((time - began_at).as_seconds_f64())
    };
    let incidents = Vec::from_iter(story.lines().filter_map(|line| Some((seconds(line)?, line))));
    let causes = incidents.iter().filter(|(_, line)| is_cause(line));
    let Some(cause) = causes.map(|(time, _)| *time).reduce(f64::min) else { return false };
    // The times differ by whole seconds, apart from rounding errors.
    let is_too_early = |(time, line): &(f64, &str)| (0.0..cause - 3.5).contains(time) && !line.contains("  note  ");
    cause.abs() <= 10.0 && !incidents.iter().any(is_too_early)
}

/// Puts a relay in front of each member's peer port.
fn connect_through(network: &Network, members: &mut [Server]) {
    let mut cluster = Vec::new();
    for (id, member) in members.iter_mut().enumerate() {
        let listener = TcpListener::bind(("127.0.0.1", common::free_ports::<1>()[0])).unwrap();
        listener.set_nonblocking(true).unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        network.relay(listener, tokio::sync::watch::channel(id as u64).1, member.peer_port);
        member.add_flags(&[format!("--initial-advertise-peer-urls={url}")]);
        cluster.push(format!("n{id}={url}"));
    }
    members.iter_mut().for_each(|member| member.add_flags(&[format!("--initial-cluster={}", cluster.join(","))]));
}

async fn fill(member: &Server, keys: usize) {
    let mut client = Client::connect(member).await;
    for first in (0..keys).step_by(100) {
        let puts = Vec::from_iter((first..first + 100).map(|n| put(format!("/data/{n:06}"), vec![b'v'; 100]).op()));
        client.txn(unconditional_txn(puts)).await.unwrap();
    }
}

/// Returns a token of root.
async fn enable_logins(member: &Server) -> String {
    for command in ["user add root:secret", "user grant-role root root", "auth enable"] {
        run_successfully(member, command);
    }
    let login = AuthenticateRequest { name: "root".into(), password: "secret".into() };
    AuthClient::new(common::raw::channel(member).await).authenticate(login).await.unwrap().into_inner().token
}

/// Sorting costs the member much more than this process, which would otherwise be the slow part.
fn sorted_list() -> RangeRequest {
    RangeRequest { sort_order: 2, sort_target: 4, limit: 2_000, ..get_range("/data/", "/data0") }
}

/// The times of the requests of a light load in seconds, in the order in which they were sent. `None` while a request is in progress.
#[derive(Clone, Default)]
struct Times(Arc<Mutex<Vec<Option<f64>>>>);

impl Times {
    fn p99_of_next(&self, count: usize) -> f64 {
        let first = self.0.lock().unwrap().len();
        let times = || self.0.lock().unwrap().get(first..first + count)?.iter().copied().collect::<Option<Vec<_>>>();
        let mut times = common::eventually("requests", times);
        times.sort_by(f64::total_cmp);
        times[(times.len() * 99).div_ceil(100) - 1]
    }
}

/// Sends 10 puts, 9 gets and a list in each second, whatever the member does. The list sorts `listed` keys and returns ten,
/// because this process would need much longer for a large response than the member.
fn light_load(runtime: &Runtime, member: &Server, token: Option<String>, listed: usize) -> Times {
    fn with<T>(token: Option<String>, message: T) -> Request<T> {
        let mut request = Request::new(message);
        token.map(|token| request.metadata_mut().insert("token", token.parse().unwrap()));
        request
    }
    let (client, times) = (runtime.block_on(Client::connect(member)), Times::default());
    let result = times.clone();
    runtime.spawn(async move {
        let mut ticks = tokio::time::interval(Duration::from_millis(50));
        for n in (0..20).cycle() {
            ticks.tick().await;
            let (mut kv, times, token, began) = (client.kv.clone(), times.clone(), token.clone(), Instant::now());
            let list = RangeRequest { range_end: format!("/data/{listed:06}").into(), limit: 10, ..sorted_list() };
            let position = times.0.lock().unwrap().len();
            times.0.lock().unwrap().push(None);
            tokio::spawn(async move {
                _ = match n {
                    0 => kv.range(with(token, list)).await.is_ok(),
                    _ if n % 2 == 0 => kv.range(with(token, get("/light"))).await.is_ok(),
                    _ => kv.put(with(token, put("/light", ""))).await.is_ok(),
                };
                times.0.lock().unwrap()[position] = Some(began.elapsed().as_secs_f64());
            });
        }
    });
    result
}

/// Keeps `count` requests in progress. After an error, a client waits a second.
fn greedy_load<F: Future<Output = bool> + Send>(
    runtime: &Runtime,
    client: Client,
    count: usize,
    request: impl FnOnce(Client) -> F + Clone + Send + 'static,
) {
    for _ in 0..count {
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
