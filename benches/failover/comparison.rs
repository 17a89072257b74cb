//! The table "actd beside etcd": no fault may cost clients more than with etcd, plus one quick election.
//!
//! Each fault hits three new clusters at the same time: one of actd and two of etcd. The difference between those two
//! is the noise. A cluster gets only one fault, because actd is more patient after a needless election.

use std::{thread, time::Duration};

use actd_client::pb::etcdserverpb::{MemberRemoveRequest, StatusRequest};
use common::{Client, calls::block_on};
use rustix::process::Signal;

use crate::harness::{
    Cluster,
    Column::Number,
    Column::Text,
    Options, Setup, Table, find_leader,
    network::{Link, PacketFault},
    sleep,
};
use crate::{
    Run,
    faults::SETTLE_SECONDS,
    load::{Clients, Load, Report},
};

/// Writes per second, and as many reads.
const RATE: usize = 50;
const DIRECT: Setup = Setup::ThreeWith(Link { delay_ms: 0, jitter_ms: 0, loss: 0.0 });
const DISTANT: Setup = Setup::ThreeWith(Link { delay_ms: 15, jitter_ms: 0, loss: 0.0 });

#[derive(Clone, Copy, PartialEq)]
enum Fault {
    Crash,
    Pause,
    ProxyRestart,
    Packets(PacketFault),
    /// Five times, with as long a time between.
    Flapping,
    RollingRestart,
    Removal,
}

#[derive(Clone, Copy)]
struct Row {
    name: &'static str,
    setup: Setup,
    fault: Fault,
    is_at_leader: bool,
    has_long_timeout: bool,
    /// One fault for each.
    lengths_ms: &'static [u64],
}

const fn row(name: &'static str, setup: Setup, fault: Fault, lengths_ms: &'static [u64]) -> Row {
    Row { name, setup, fault, is_at_leader: true, has_long_timeout: false, lengths_ms }
}

impl Row {
    const fn at_follower(self) -> Self {
        Self { is_at_leader: false, ..self }
    }

    const fn with_long_timeout(self) -> Self {
        Self { has_long_timeout: true, ..self }
    }
}

const ROWS: [Row; 20] = {
    use {Fault::*, PacketFault::*, Setup::*};
    const SHORT: &[u64] = &[20, 50, 100, 150, 200];
    const LONG: &[u64] = &[600, 900, 1500, 3000];
    [
        row("leader's proxy restarts", ThreeBehindProxies, ProxyRestart, SHORT),
        row("leader's proxy restarts", ThreeBehindProxies, ProxyRestart, SHORT).with_long_timeout(),
        row("leader's proxy restarts", ThreeBehindProxies, ProxyRestart, &[600, 3000]),
        row("follower's proxy restarts", ThreeBehindProxies, ProxyRestart, &[50, 200, 1000]).at_follower(),
        row("resets before the leader", DIRECT, Packets(Reset), SHORT),
        row("resets before the leader", DIRECT, Packets(Reset), &[50, 200, 1000]).with_long_timeout(),
        row("leader pauses, 30 ms round trip", DISTANT, Pause, &[330, 360, 390, 420, 450, 500]),
        row("leader pauses", Three, Pause, LONG),
        row("leader pauses", Three, Pause, &[500, 3000]).with_long_timeout(),
        row("leader is silent", Three, Pause, &[8000, 8000]),
        row("leader crashes", Three, Crash, &[0, 0]),
        row("leader crashes", Three, Crash, &[0, 0]).with_long_timeout(),
        row("leader crashes, five members", FiveWithTls, Crash, &[0, 0, 0]),
        row("leader is cut off", DIRECT, Packets(Drop), &[100, 350, 600, 1500, 3000]),
        row("leader's links flap", DIRECT, Flapping, &[100, 300, 500]),
        row("follower is cut off", DIRECT, Packets(Drop), &[100, 600, 1500, 3000]).at_follower(),
        row("follower's links flap", DIRECT, Flapping, &[100, 500]).at_follower(),
        row("follower has 200 ms of delay", DIRECT, Packets(Delay(200)), &[1000, 3000]).at_follower(),
        row("rolling restart", Three, RollingRestart, &[0, 0, 0]),
        row("follower is removed", Three, Removal, &[0, 0, 0]).at_follower(),
    ]
};

/// What a fault has cost, in the order of [`TITLES`].
type Cost = [f64; 4];
const TITLES: [&str; 4] = ["longest pause", "longest request", "errors", "elections"];

pub fn print_table(options: &Options) {
    let mut columns = vec![Text("fault (actd / etcd / etcd; times in ms)", 56)];
    columns.extend(TITLES.map(|title| Number(title, 18)));
    columns.push(Text("rule", 4));
    let mut table = Table::begin(&columns);
    let rows = ROWS.iter().filter(|row| options.selects_by("--only", row.name));
    for row in rows.take(options.pick(1, ROWS.len())) {
        let lengths = row.lengths_ms.repeat(options.number("--repeat", 1, 1));
        let costs = lengths.iter().take(options.pick(1, usize::MAX)).map(|length| compare(options, row, *length));
        match costs.collect::<Result<Vec<_>, _>>() {
            Ok(costs) => table.add(&describe(row, &lengths, &costs)),
            Err(reason) => println!("{}: skipped: {reason}", row.name),
        }
    }
}

/// Returns the cells of a row. Times are the longest of all its faults, and counts are sums.
fn describe(row: &Row, lengths: &[u64], costs: &[[Cost; 3]]) -> Vec<String> {
    let mut name = row.name.to_owned();
    match (row.lengths_ms[0], row.lengths_ms[row.lengths_ms.len() - 1]) {
        (0, _) => {}
        (first, last) if first == last => name += &format!(", {first}"),
        (first, last) => name += &format!(", {first} to {last}"),
    }
    name += if row.has_long_timeout { ", timeout 5000" } else { "" };
    let total = |server: usize, column: usize| {
        let values = costs.iter().map(|cost| cost[server][column]);
        format!("{:.0}", if column < 2 { values.fold(0.0, f64::max) } else { values.sum() })
    };
    let round_trip_ms = if let Setup::ThreeWith(link) = row.setup { 2.0 * link.delay_ms as f64 } else { 0.0 };
    let election_ms = 100.0 + 5.0 * round_trip_ms;
    // The rule applies to each fault by itself. An election excuses no error.
    let mut violations = Vec::new();
    for ([actd, first, second], length) in costs.iter().zip(lengths) {
        for (column, allowance) in [election_ms, election_ms, 0.0].into_iter().enumerate() {
            let (actd, first, second) = (actd[column], first[column], second[column]);
            if actd > first.max(second) + (first - second).abs() + allowance {
                violations.push(format!("{} at {length}: {actd:.0} / {first:.0} / {second:.0}", TITLES[column]));
            }
        }
    }
    let verdict = if violations.is_empty() { "kept".to_owned() } else { format!("**{}**", violations.join("; ")) };
    let totals = (0..TITLES.len()).map(|column| [0, 1, 2].map(|server| total(server, column)).join(" / "));
    [name].into_iter().chain(totals).chain([verdict]).collect()
}

fn compare(options: &Options, row: &Row, length_ms: u64) -> Result<[Cost; 3], String> {
    // Each cluster has a thread, because it may need a network namespace.
    let [actd, first, second] = thread::scope(|scope| {
        let threads = options.pick(["actd"; 3], ["actd", "etcd", "etcd"]).map(|server| {
            let run = Run { options, program: options.program(server), is_actd: server == "actd" };
            scope.spawn(move || measure(&run, row, Duration::from_millis(length_ms)))
        });
        threads.map(|thread| thread.join().expect("the measurement succeeds"))
    });
    Ok([actd?, first?, second?])
}

fn measure(run: &Run, row: &Row, length: Duration) -> Result<Cost, String> {
    let mut flags = Vec::from_iter(row.has_long_timeout.then_some("--election-timeout=5000"));
    // Otherwise members must have been connected for five seconds.
    flags.extend((row.fault == Fault::Removal).then_some("--strict-reconfig-check=false"));
    let mut cluster = run.start_cluster(row.setup, &flags)?;
    run.wait(SETTLE_SECONDS);
    let load = Load::start(run.options, &cluster, Clients::OneForAll, RATE);
    run.wait(0.5);
    let leader = cluster.current_leader();
    let position = (leader.position + usize::from(!row.is_at_leader)) % cluster.members.len();
    inject(&mut cluster, row.fault, position, length);
    run.wait(1.0);
    let gone = matches!(row.fault, Fault::Crash | Fault::Removal).then_some(position);
    let elections = block_on(find_leader(&cluster.members, gone)).term - leader.term;
    run.wait(0.5);
    Ok(cost(&load.finish(), elections))
}

fn inject(cluster: &mut Cluster, fault: Fault, position: usize, length: Duration) {
    match fault {
        Fault::Crash => cluster.members[position].kill(),
        Fault::Pause => {
            cluster.signal(position, Signal::STOP);
            sleep(length);
            cluster.signal(position, Signal::CONT);
        }
        Fault::ProxyRestart => cluster.proxies[position].restart_after(length),
        Fault::Packets(fault) => {
            let network = cluster.network.as_ref().expect("the row has a network");
            network.disturb(cluster.members[position].peer_port, fault, length);
        }
        Fault::Flapping => (0..5).for_each(|_| {
            inject(cluster, Fault::Packets(PacketFault::Drop), position, length);
            sleep(length);
        }),
        Fault::RollingRestart => cluster.members.iter_mut().for_each(|member| {
            member.terminate();
            member.restart();
            sleep(Duration::from_secs(2));
        }),
        Fault::Removal => block_on(async {
            let status = Client::connect(&cluster.members[position]).await.maintenance.status(StatusRequest {}).await;
            let id = status.expect("a status").into_inner().header.expect("a header").member_id;
            let mut other = Client::connect(&cluster.members[(position + 1) % 3]).await;
            other.cluster.member_remove(MemberRemoveRequest { id }).await.expect("the member is removed");
        }),
    }
}

fn cost(report: &Report, elections: u64) -> Cost {
    let mut successes: Vec<f64> = report.writes.iter().filter(|write| write.term > 0).map(|write| write.end).collect();
    successes.sort_by(f64::total_cmp);
    let pause = successes.windows(2).map(|pair| pair[1] - pair[0]).fold(0.0, f64::max);
    let requests = || report.writes.iter().chain(&report.reads);
    let longest = requests().map(|request| request.seconds()).fold(0.0, f64::max);
    [1e3 * pause, 1e3 * longest, requests().filter(|request| request.term == 0).count() as f64, elections as f64]
}
