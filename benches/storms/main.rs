//! How much a few greedy clients slow down the others, compared with etcd. See `benches/scenarios.md`.

#[path = "../comparison/mod.rs"]
mod comparison;
mod disk;
mod quiet;
mod storm;

use std::{
    io::{Read, Write},
    net::{Ipv4Addr, TcpStream},
    path::Path,
    sync::Arc,
    time::{Duration, Instant},
};

use actd_client::pb::etcdserverpb::StatusRequest;
use common::{Client, Server, prepare_cluster_in, start_all};
use disk::Disk;
use quiet::Report;
use storm::{FULL_PREFIX, GREEDY_ADDRESS, Sizes, Storm, connect, load_keys};
use tokio::runtime::Runtime;

/// Number of members.
const MEMBERS: usize = 3;

/// Clients with the same address belong together. The quiet clients use this one.
const QUIET_ADDRESS: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 2);

struct Bench {
    args: comparison::Args,
    sizes: Sizes,
    quiet_runtime: Runtime,
    greedy_runtime: Runtime,
}

/// What one storm has done to one cluster.
struct Outcome {
    before: Report,
    during: Report,
    notes: String,
}

fn main() {
    let args = comparison::Args::parse();
    let sizes = Sizes::parse(&args);
    let is_selected =
        |option, name: &str| args.text(option).unwrap_or_default().split(',').any(|part| name.contains(part));
    let storms: Vec<_> = Storm::ALL.into_iter().filter(|storm| is_selected("--storms", storm.name())).collect();
    let servers = [("actd", args.actd.clone()), ("etcd", args.etcd.clone())];
    let servers: Vec<_> = servers.into_iter().filter(|(name, _)| is_selected("--servers", name)).collect();
    let quiet_runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("create the runtime");
    // In reality, greedy clients have machines of their own. Here, they get only the CPU time that others leave.
    let greedy_runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .on_thread_start(|| rustix::process::setpriority_process(None, 19).expect("lower the priority"))
        .enable_all()
        .build()
        .expect("create the runtime");
    let bench = Bench { args, sizes, quiet_runtime, greedy_runtime };
    println!("{sizes:?}");
    println!(
        "{:<22} {:>4} {:>14} {:>16} {:>7} {:>6}  other results",
        "storm", "", "p50 ms", "p99 ms", "ratio", "errors"
    );
    for storm in storms {
        // etcd has no budgets.
        for (name, program) in servers.iter().filter(|(name, _)| *name == "actd" || storm != Storm::FullPrefix) {
            let is_actd = *name == "actd";
            let rounds: Option<Vec<_>> = (0..bench.args.rounds).map(|_| bench.run(program, is_actd, storm)).collect();
            let Some(mut rounds) = rounds else {
                println!("{:<22} {name} skipped: a file system cannot be mounted here", storm.name());
                continue;
            };
            rounds.sort_by(|a, b| a.ratio().total_cmp(&b.ratio()));
            rounds.iter().for_each(|round| println!("{:<22} {name} {round}", storm.name()));
        }
    }
}

impl Outcome {
    fn ratio(&self) -> f64 {
        self.during.percentile_ms(99) / self.before.percentile_ms(99)
    }
}

impl std::fmt::Display for Outcome {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { before, during, notes } = self;
        let [p50, p99] = [50, 99].map(|p| format!("{:.1} → {:.1}", before.percentile_ms(p), during.percentile_ms(p)));
        write!(f, "{p50:>14} {p99:>16} {:>7.2} {:>6}  ", self.ratio(), during.errors)?;
        let (timeouts, leases, longest) = (during.timeouts, during.lost_leases, during.longest().as_secs_f64());
        write!(f, "timeouts: {timeouts}; leases lost: {leases}; longest: {longest:.2} s{notes}")?;
        during.first_error.iter().try_for_each(|error| write!(f, "; first error: {error}"))
    }
}

impl Bench {
    /// Starts a cluster and measures the quiet clients before and during a storm. Returns `None` if the storm needs a disk
    /// that this machine cannot provide.
    fn run(&self, program: &Path, is_actd: bool, storm: Storm) -> Option<Outcome> {
        let (args, sizes) = (&self.args, self.sizes);
        let mut members = prepare_cluster_in(&args.data, program, MEMBERS);
        let disks = match storm {
            Storm::StalledDisk => {
                members.iter().map(|member| Disk::mount(member.data_dir()).map(Arc::new)).collect::<Option<Vec<_>>>()?
            }
            _ => Vec::new(),
        };
        start_all(&mut members);
        // This shows what the quiet clients lose only because all servers share the cores and the disk of one machine.
        let is_elsewhere = args.has("--elsewhere") && storm != Storm::StalledDisk;
        let mut neighbours = prepare_cluster_in(&args.data, program, if is_elsewhere { MEMBERS } else { 0 });
        start_all(&mut neighbours);
        let targets = if is_elsewhere { &neighbours } else { &members };
        if storm == Storm::FullPrefix {
            set_budgets(targets, &format!(r#"{{"prefixes":{{"{FULL_PREFIX}":{{"keys":10}}}}}}"#));
        }
        if let Some(budget) = args.text("--budget").filter(|_| is_actd) {
            set_budgets(targets, &format!(r#"{{"owners":{{"{GREEDY_ADDRESS}":{budget}}}}}"#));
        }
        let outcome = self.quiet_runtime.block_on(async {
            if storm == Storm::Lists {
                load_keys(&targets[0], sizes.keys).await;
            }
            let leader = find_leader(&members).await;
            let endpoints = |members: &[Server]| members.iter().map(Server::endpoint).collect::<Vec<_>>();
            // As with Kubernetes, only the prefixes of their keys then tell quiet and greedy clients apart.
            let address = if args.has("--one-owner") { GREEDY_ADDRESS } else { QUIET_ADDRESS };
            let quiet = quiet::Clients::connect(&endpoints(&members), sizes.quiet_clients, address).await;
            // Connections, caches and the allocator need a moment.
            quiet.measure(args.round_time / 3).await;
            let before = quiet.measure(args.round_time).await;
            let start = storm::start(storm, endpoints(targets), sizes, disks.get(leader).cloned());
            let greedy = self.greedy_runtime.spawn(start);
            let stall = if storm == Storm::StalledDisk { sizes.stall * 5 / 4 } else { Duration::ZERO };
            let during = quiet.measure(args.round_time.max(stall)).await;
            let mut notes = greedy.await.expect("the storm starts").finish().await;
            let memory = targets.iter().map(peak_memory).fold(0.0, f64::max);
            notes += &format!("; memory: {memory:.0} MiB");
            if find_leader(&members).await != leader {
                notes += "; new leader";
            }
            Outcome { before, during, notes }
        });
        // A server must not write to its disk any more when the disk is removed.
        drop(members);
        drop(disks);
        Some(outcome)
    }
}

/// Sends a change of budgets to all members, so that none has to wait for the others.
fn set_budgets(members: &[Server], change: &str) {
    for member in members {
        let mut socket = TcpStream::connect((Ipv4Addr::LOCALHOST, member.client_port)).expect("a connection");
        let head = format!("PATCH /budgets HTTP/1.0\r\nHost: localhost\r\nContent-Length: {}", change.len());
        write!(socket, "{head}\r\n\r\n{change}").expect("send the request");
        let mut response = String::new();
        socket.read_to_string(&mut response).expect("a response");
        assert!(response.starts_with("HTTP/1.0 200"), "{response}");
    }
}

/// Returns the position of the leader.
async fn find_leader(members: &[Server]) -> usize {
    let deadline = Instant::now() + Duration::from_secs(60);
    loop {
        for (position, member) in members.iter().enumerate() {
            let status = Client::connect(member).await.maintenance.status(StatusRequest {}).await;
            if let Ok(status) = status.map(tonic::Response::into_inner)
                && status.header.is_some_and(|header| header.member_id == status.leader)
            {
                return position;
            }
        }
        assert!(Instant::now() < deadline, "the cluster has no leader");
    }
}

/// Returns the highest memory use of a server in MiB.
fn peak_memory(server: &Server) -> f64 {
    let status = std::fs::read_to_string(format!("/proc/{}/status", server.pid())).expect("the server is running");
    let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).expect("the field exists");
    line.trim().trim_end_matches(" kB").parse::<f64>().expect("a number") / 1024.0
}
