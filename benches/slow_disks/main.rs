//! What clients notice of slow and sick disks, compared with etcd. See `benches/RUNNING.md`.

mod experiment;
#[path = "../harness/mod.rs"]
mod harness;
mod load;
mod long_faults;
mod stall_plot;

use std::time::Duration;

use experiment::{Experiment, Measurement};
use harness::{Column::Number, Column::Text, DiskFault, Latencies, Options, Table, format_number, processor};
use load::Seen;

const HANG: DiskFault = DiskFault::Syncs(Duration::from_secs(3600));
const USUAL: Writes = Writes { per_second: 150.0, value_bytes: 4_000 };
/// Each limit for a latency is higher by this.
const SLACK_MS: f64 = 5.0;
const LONGEST_MS_MAX: f64 = 200.0;
/// Five times the default of the knob `unsynced_bytes`.
const GROWTH_MIB_MAX: f64 = 5.0 * 64.0;
const TINY_ROWS: [&str; 2] = ["usual: follower hangs", "long: all hang for 3 s"];

#[derive(Clone, Copy, PartialEq)]
struct Writes {
    /// In the whole cluster.
    per_second: f64,
    value_bytes: usize,
}

#[derive(Clone, Copy)]
enum Sick {
    All,
    Leader,
    Follower,
    BothFollowers,
    FollowerBesideDeadOne,
}

#[derive(Clone, Copy)]
enum Goal {
    /// A write costs one sync of this many milliseconds, and a read none.
    OneSync(f64),
    Unnoticed,
    /// Clients may wait, but the memory is limited.
    Bounded,
}

struct Row {
    name: String,
    fault: DiskFault,
    sick: Sick,
    goal: Goal,
}

/// Rows that share a cluster, and a measurement without a fault.
struct Group {
    name: &'static str,
    members: usize,
    writes: Writes,
    rows: Vec<Row>,
}

fn groups() -> [Group; 5] {
    let row = |name: &str, fault, sick, goal| Row { name: name.to_owned(), fault, sick, goal };
    let syncs = |ms| DiskFault::Syncs(Duration::from_millis(ms));
    let all_slow = || [10, 50].map(|ms| row(&format!("all {ms} ms"), syncs(ms), Sick::All, Goal::OneSync(ms as f64)));
    let one_sick = || {
        [("follower", Sick::Follower), ("leader", Sick::Leader)].into_iter().flat_map(|(member, sick)| {
            let faults = [("400 ms", syncs(400)), ("hangs", HANG), ("frozen", DiskFault::Freeze)];
            faults.map(|(name, fault)| row(&format!("{member} {name}"), fault, sick, Goal::Unnoticed))
        })
    };
    let without_quorum = [
        row("two hang", HANG, Sick::BothFollowers, Goal::Bounded),
        row("one hangs, one is dead", HANG, Sick::FollowerBesideDeadOne, Goal::Bounded),
    ];
    let beyond_limit = [
        row("follower hangs", HANG, Sick::Follower, Goal::Bounded),
        row("leader hangs", HANG, Sick::Leader, Goal::Bounded),
    ];
    let group = |name, members, writes, rows| Group { name, members, writes, rows };
    [
        group("single", 1, Writes { per_second: 50.0, ..USUAL }, all_slow().into()),
        group("usual", 3, USUAL, all_slow().into_iter().chain(one_sick()).chain(without_quorum).collect()),
        group("quiet", 3, Writes { per_second: 1.0, value_bytes: 256 }, one_sick().collect()),
        group("busy", 3, Writes { per_second: 2_000.0, value_bytes: 256 }, one_sick().collect()),
        group("large", 3, Writes { value_bytes: 50_000, ..USUAL }, beyond_limit.into()),
    ]
}

/// The worst values among some clients. Times are in milliseconds.
#[derive(Clone, Copy)]
struct Summary {
    put_p50: f64,
    put_p99: f64,
    event_p50: f64,
    event_p99: f64,
    get_p99: f64,
    renewal_p99: f64,
    longest: f64,
    /// The longest request through a member with a healthy disk.
    longest_healthy: f64,
    errors: f64,
    elections: f64,
    growth_mib: f64,
}

impl Summary {
    /// Takes the median of each value over the runs.
    fn of(runs: &[Measurement]) -> Self {
        let median = |value: &dyn Fn(&Measurement) -> f64| {
            let mut values = Vec::from_iter(runs.iter().map(value));
            values.sort_by(f64::total_cmp);
            values[values.len() / 2]
        };
        let worst = |kind: fn(&Seen) -> &Latencies, percent| {
            median(&|run| run.clients.iter().map(|(seen, _)| kind(seen).percentile_ms(percent)).fold(0.0, f64::max))
        };
        let longest = |with_sick: bool| {
            median(&|run| {
                let clients = run.clients.iter().filter(|(_, is_sick)| with_sick || !is_sick);
                let kinds = clients.flat_map(|(seen, _)| [&seen.puts, &seen.events, &seen.gets, &seen.renewals]);
                kinds.map(Latencies::longest_ms).fold(0.0, f64::max)
            })
        };
        Self {
            put_p50: worst(|seen| &seen.puts, 50),
            put_p99: worst(|seen| &seen.puts, 99),
            event_p50: worst(|seen| &seen.events, 50),
            event_p99: worst(|seen| &seen.events, 99),
            get_p99: worst(|seen| &seen.gets, 99),
            renewal_p99: worst(|seen| &seen.renewals, 99),
            longest: longest(true),
            longest_healthy: longest(false),
            errors: median(&|run| run.clients.iter().map(|(seen, _)| seen.errors as f64).sum()),
            elections: median(&|run| run.elections as f64),
            growth_mib: median(&|run| run.growth_mib),
        }
    }

    fn meets(&self, goal: Goal, rest: &Self) -> bool {
        let is_within = |limits: &[(f64, f64)]| limits.iter().all(|(value, max)| *value <= max + SLACK_MS);
        let are_reads_fast =
            is_within(&[(self.get_p99, 2.0 * rest.get_p99), (self.renewal_p99, 2.0 * rest.renewal_p99)]);
        let is_smooth = are_reads_fast && self.errors + self.elections == 0.0;
        match goal {
            Goal::OneSync(sync) => {
                is_smooth
                    && is_within(&[
                        (self.put_p50, rest.put_p50 + 1.7 * sync),
                        (self.put_p99, rest.put_p99 + 2.5 * sync),
                    ])
                    && is_within(&[
                        (self.event_p50, rest.event_p50 + 1.7 * sync),
                        (self.event_p99, rest.event_p99 + 2.5 * sync),
                    ])
            }
            Goal::Unnoticed => {
                is_smooth
                    && is_within(&[(self.put_p99, 2.0 * rest.put_p99), (self.event_p99, 2.0 * rest.event_p99)])
                    && is_within(&[(self.longest, LONGEST_MS_MAX)])
            }
            Goal::Bounded => self.growth_mib <= GROWTH_MIB_MAX,
        }
    }

    fn print(&self, table: &mut Table, name: &str, server: &str, verdict: &str) {
        let pair = |first, second| format!("{} / {}", format_number(first), format_number(second));
        table.add(&[
            name.to_owned(),
            server.to_owned(),
            pair(self.put_p50, self.put_p99),
            pair(self.event_p50, self.event_p99),
            pair(self.get_p99, self.renewal_p99),
            pair(self.longest, self.longest_healthy),
            format!("{} / {}", self.errors, self.elections),
            format!("{:.0}", self.growth_mib),
            verdict.to_owned(),
        ]);
    }
}

#[tokio::main(flavor = "current_thread")]
async fn main() {
    let options = Options::parse();
    println!("{}", processor());
    let servers = options.list::<String>("--servers", options.pick("actd", "actd,etcd"));
    let is_short_check = options.tiny && !options.has("--rows");
    let is_selected = |name: &str| if is_short_check { TINY_ROWS.contains(&name) } else { options.selects(name) };
    if is_selected(stall_plot::NAME)
        && let Err(reason) = stall_plot::run(&options, &servers).await
    {
        println!("skipped: {reason}");
    }
    long_faults::run(&options, &servers, is_selected).await;
    let mut table = None;
    for mut group in groups() {
        group.rows.iter_mut().for_each(|row| row.name = format!("{}: {}", group.name, row.name));
        group.rows.retain(|row| is_selected(&row.name));
        for server in &servers {
            if !group.rows.is_empty()
                && let Err(reason) = run_group(&options, &group, server, table.get_or_insert_with(begin_table)).await
            {
                println!("skipped: {reason}");
            }
        }
    }
}

fn begin_table() -> Table<'static> {
    Table::begin(&[
        Text("row", 30),
        Text("server", 6),
        Number("put p50 / p99", 13),
        Number("event p50 / p99", 15),
        Number("p99 get / renewal", 17),
        Number("longest / healthy", 17),
        Number("errors / elections", 18),
        Number("+MiB", 4),
        Text("met", 3),
    ])
}

async fn run_group(options: &Options, group: &Group, server: &str, table: &mut Table<'_>) -> Result<(), String> {
    let mut experiment = Experiment::start(options, server, group.members).await?;
    let can_freeze = experiment.cluster.has_own_disks();
    let mut measure = async |fault, sick| {
        let mut runs = Vec::new();
        for _ in 0..options.rounds {
            runs.push(experiment.measure(group.writes, fault, sick, options.duration(20.0)).await);
        }
        Summary::of(&runs)
    };
    let rest = measure(DiskFault::Syncs(Duration::ZERO), Sick::Follower).await;
    rest.print(table, &format!("{}: rest", group.name), server, "");
    for row in &group.rows {
        if row.fault == DiskFault::Freeze && !can_freeze {
            println!("skipped: {} needs root", row.name);
            continue;
        }
        let summary = measure(row.fault, row.sick).await;
        summary.print(table, &row.name, server, if summary.meets(row.goal, &rest) { "yes" } else { "no" });
    }
    Ok(())
}
