//! How much a few greedy clients slow down the others, compared with etcd.

mod quiet;

use std::{
    io::{Read, Write},
    net::{Ipv4Addr, TcpStream},
    sync::Arc,
    time::Duration,
};

use common::{Server, start_all};
use quiet::Report;
use tokio::runtime::Runtime;

use crate::harness::{
    Column, Column::Number, Column::Text, MIB, Options, Table, find_leader, peak_memory_bytes, prepare_members,
    start_members,
};
use crate::harness::{
    disk::Disk,
    storm::{FULL_PREFIX, GREEDY_ADDRESS, Greedy, Sizes, Storm, load_keys},
};

/// Number of members.
const MEMBERS: usize = 3;

/// Clients with the same address belong together. The quiet clients use this one.
const QUIET_ADDRESS: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 2);

const COLUMNS: [Column; 7] = [
    Text("storm", 22),
    Text("server", 6),
    Number("p50 ms", 14),
    Number("p99 ms", 16),
    Number("ratio", 7),
    Number("errors", 6),
    Text("other results", 0),
];

struct Bench<'a> {
    options: &'a Options,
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

pub fn run(options: &Options) {
    let sizes = Sizes::parse(options);
    let quiet_runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("create the runtime");
    // In reality, greedy clients have machines of their own. Here, they get only the CPU time that others leave.
    let greedy_runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .on_thread_start(|| rustix::process::setpriority_process(None, 19).expect("lower the priority"))
        .enable_all()
        .build()
        .expect("create the runtime");
    let bench = Bench { options, sizes, quiet_runtime, greedy_runtime };
    println!("{sizes:?}");
    let mut table = Table::begin(&COLUMNS);
    let servers: Vec<String> = options.list("--servers", "actd,etcd");
    for storm in Storm::ALL.into_iter().filter(|storm| options.selects_by("--storms", storm.name())) {
        // etcd has no budgets.
        for server in servers.iter().filter(|server| *server == "actd" || storm != Storm::FullPrefix) {
            let rounds: Option<Vec<_>> = (0..options.rounds).map(|_| bench.measure(server, storm)).collect();
            let Some(mut rounds) = rounds else {
                table.add(&[storm.name(), server, "", "", "", "", "skipped: a file system cannot be mounted here"]);
                continue;
            };
            rounds.sort_by(|a, b| a.ratio().total_cmp(&b.ratio()));
            rounds.iter().for_each(|round| round.print(&mut table, storm, server));
        }
    }
}

impl Outcome {
    fn ratio(&self) -> f64 {
        self.during.latencies.percentile_ms(99) / self.before.latencies.percentile_ms(99)
    }

    fn print(&self, table: &mut Table, storm: Storm, server: &str) {
        let Self { before, during, notes } = self;
        let [p50, p99] = [50, 99].map(|percent| {
            format!("{:.1} → {:.1}", before.latencies.percentile_ms(percent), during.latencies.percentile_ms(percent))
        });
        let (timeouts, leases, longest) = (during.timeouts, during.lost_leases, during.latencies.longest_ms() / 1e3);
        let mut other = format!("timeouts: {timeouts}; leases lost: {leases}; longest: {longest:.2} s; {notes}");
        if let Some(error) = &during.first_error {
            other += &format!("; first error: {error}");
        }
        let (ratio, errors) = (format!("{:.2}", self.ratio()), during.errors.to_string());
        table.add(&[storm.name(), server, &p50, &p99, &ratio, &errors, &other]);
    }
}

impl Bench<'_> {
    /// Starts a cluster and measures the quiet clients before and during a storm. Returns `None` if the storm needs a
    /// disk that this machine cannot provide.
    fn measure(&self, server: &str, storm: Storm) -> Option<Outcome> {
        let (options, sizes, program) = (self.options, self.sizes, self.options.program(server));
        let mut members = prepare_members(options, &program, MEMBERS, &[]);
        let disks = match storm {
            Storm::StalledDisk => {
                members.iter().map(|member| Disk::mount(member.data_dir()).map(Arc::new)).collect::<Option<Vec<_>>>()?
            }
            _ => Vec::new(),
        };
        start_all(&mut members);
        // This shows what the quiet clients lose only because all servers share the cores and the disk of one machine.
        let is_elsewhere = options.has("--elsewhere") && storm != Storm::StalledDisk;
        let neighbours = start_members(options, &program, if is_elsewhere { MEMBERS } else { 0 }, &[]);
        let targets = if is_elsewhere { &neighbours } else { &members };
        if storm == Storm::FullPrefix {
            set_budgets(targets, &format!(r#"{{"kind":"prefix","name":"{FULL_PREFIX}","values":{{"keys":10}}}}"#));
        }
        if let Some(budget) = options.value::<String>("--budget").filter(|_| server == "actd") {
            set_budgets(targets, &format!(r#"{{"kind":"owner","name":"{GREEDY_ADDRESS}","values":{budget}}}"#));
        }
        let outcome = self.quiet_runtime.block_on(async {
            if storm == Storm::Lists {
                load_keys(&targets[0], sizes.keys).await;
            }
            let leader = find_leader(&members, None).await.position;
            let endpoints = |members: &[Server]| members.iter().map(Server::endpoint).collect::<Vec<_>>();
            // As with Kubernetes, only the prefixes of their keys then tell quiet and greedy clients apart.
            let address = if options.has("--one-owner") { GREEDY_ADDRESS } else { QUIET_ADDRESS };
            let quiet = quiet::Clients::connect(&endpoints(&members), sizes.quiet_clients, address).await;
            // Connections, caches and the allocator need a moment.
            quiet.measure(options.round_time / 3).await;
            let before = quiet.measure(options.round_time).await;
            let start = Greedy::start(storm, endpoints(targets), sizes, disks.get(leader).cloned());
            let greedy = self.greedy_runtime.spawn(start);
            let stall = if storm == Storm::StalledDisk { sizes.stall * 5 / 4 } else { Duration::ZERO };
            let during = quiet.measure(options.round_time.max(stall)).await;
            let mut notes = greedy.await.expect("the storm starts").finish().await;
            let memory = targets.iter().map(peak_memory_bytes).fold(0.0, f64::max) / MIB;
            notes += &format!("; memory: {memory:.0} MiB");
            if find_leader(&members, None).await.position != leader {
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
        let head = format!("PATCH /limits HTTP/1.0\r\nHost: localhost\r\nContent-Length: {}", change.len());
        write!(socket, "{head}\r\n\r\n{change}").expect("send the request");
        let mut response = String::new();
        socket.read_to_string(&mut response).expect("a response");
        assert!(response.starts_with("HTTP/1.0 200"), "{response}");
    }
}
