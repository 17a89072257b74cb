//! Offers actd and etcd more calls than they can answer, and draws what they still answer in time.
//!
//! Each measurement has a new server with a small CPU quota. `load.go` sends the calls, and has a quiet client beside
//! them.

mod plot;

use std::{
    fs,
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

use common::{Client, calls::block_on};
use serde::Deserialize;

use self::plot::{Line, Panel};
use crate::harness::{
    Column::{Number, Text},
    NO_QUOTA, Options, SERVERS, Table, format_number, go, limit_cpu,
    requests::fill_prefix,
    start_members,
};

const KEYS: usize = 1_000;
/// A server's capacity is what it answers to so many clients in a closed loop.
const CLIENTS: usize = 400;
/// A server has recovered when it serves the load for so long.
const RECOVERED_SECONDS: usize = 5;
/// The offered loads, as multiples of the capacities of the [`SERVERS`].
const MULTIPLES: [&[f64]; 2] = [&[0.9, 1.2, 1.5, 2.0], &[0.5, 1.0, 1.5, 2.0, 3.0]];

/// The calls that have ended in one second.
#[derive(Clone, Copy, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Second {
    answered: f64,
    rejected: f64,
    quiet_answered: f64,
    quiet_failed: f64,
}

/// A rate that lasts for some seconds.
#[derive(Clone, Copy)]
struct Phase {
    seconds: usize,
    rate: usize,
}

/// What a server does with a steady load. The rates are per second.
struct Outcome {
    answered: f64,
    rejected: f64,
    /// The share of the quiet client's calls that were answered in time.
    quiet_percent: f64,
}

struct Bench<'a> {
    options: &'a Options,
    load: PathBuf,
    operation: String,
    cores: f64,
}

pub fn run(options: &Options) {
    let bench = Bench {
        options,
        load: go::build("scenarios/overload"),
        operation: options.value("--operation").unwrap_or_else(|| "put".into()),
        // With a tenth of a core, a debug build answers nothing in time.
        cores: options.value("--cores").unwrap_or(options.pick(1.0, 0.1)),
    };
    let capacities = SERVERS.map(|server| bench.steady(server, &["-closed-loop"], CLIENTS).answered);
    for (server, capacity) in SERVERS.iter().zip(capacities) {
        println!("{server} answers {capacity:.0} {}s a second to {CLIENTS} clients in a closed loop", bench.operation);
    }
    let default = Path::new(env!("CARGO_TARGET_TMPDIR")).with_file_name("overload");
    let out = options.value("--out").unwrap_or(default);
    let save = |name: &str, image: String| {
        let file = out.join(name);
        let written = fs::create_dir_all(&out).and_then(|()| fs::write(&file, image));
        written.unwrap_or_else(|error| panic!("cannot write {}: {error}", file.display()));
        println!("\nsaved {}", file.display());
    };
    if options.selects("steady") {
        save("overload.svg", bench.raise_load(capacities));
    }
    if options.selects("burst") {
        save("burst.svg", bench.burst(capacities));
    }
}

impl Bench<'_> {
    /// Measures steady loads of rising rates. Returns their image.
    fn raise_load(&self, capacities: [f64; 2]) -> String {
        let multiples = capacities.into_iter().zip(MULTIPLES);
        let mut rates: Vec<_> =
            multiples.flat_map(|(capacity, all)| all.iter().map(move |times| (capacity * times) as usize)).collect();
        rates.sort_unstable();
        rates.truncate(self.options.pick(1, usize::MAX));
        let rates = self.options.value::<String>("--rates").map_or(rates, |_| self.options.list("--rates", ""));

        let mut table = Table::begin(&[
            Number("offered/s", 9),
            Text("server", 6),
            Number("in time/s", 9),
            Number("rejected/s", 10),
            Number("quiet client in time, %", 23),
        ]);
        let mut answered = SERVERS.map(Line::new);
        let mut quiet = SERVERS.map(Line::new);
        for rate in &rates {
            for (number, server) in SERVERS.into_iter().enumerate() {
                let outcome = self.steady(server, &[], *rate);
                let [in_time, rejected, quiet_percent] =
                    [outcome.answered, outcome.rejected, outcome.quiet_percent].map(format_number);
                table.add(&[&rate.to_string(), server, &in_time, &rejected, &quiet_percent]);
                answered[number].points.push((*rate as f64, outcome.answered));
                quiet[number].points.push((*rate as f64, outcome.quiet_percent));
            }
        }
        let highest = capacities[0].max(capacities[1]);
        let offered = Line { points: vec![(0.0, 0.0), (highest, highest)], ..Line::new("offered") };
        let title = format!("Answers within 1 s over the offered load, with {} cores", self.cores);
        plot::svg(&title, &format!("offered {}s per second", self.operation), self.panels(offered, answered, quiet))
    }

    /// Measures a burst of twice the capacity of actd, between loads of half that of etcd. Returns its image.
    fn burst(&self, [actd, etcd]: [f64; 2]) -> String {
        let phase = |seconds, rate: f64| Phase { seconds: self.options.pick(1, seconds), rate: rate as usize };
        let phases =
            [phase(5, etcd / 2.0), phase(5, 2.0 * actd), phase(self.options.number("--after", 1, 50), etcd / 2.0)];
        let burst_end = phases[0].seconds + phases[1].seconds;
        let mut answered = SERVERS.map(Line::new);
        let mut quiet = SERVERS.map(Line::new);
        println!("\n{} calls a second, and {} in the burst", phases[0].rate, phases[1].rate);
        for (number, server) in SERVERS.into_iter().enumerate() {
            let seconds = self.measure(server, &["-retries=2"], &phases);
            for (time, second) in seconds.iter().enumerate() {
                answered[number].points.push((time as f64 + 0.5, second.answered));
                quiet[number].points.push((time as f64 + 0.5, Outcome::of(&[*second]).quiet_percent));
            }
            let is_good = |second: &Second| second.answered >= 0.9 * phases[2].rate as f64 && second.rejected == 0.0;
            match seconds[burst_end..].windows(RECOVERED_SECONDS).position(|seconds| seconds.iter().all(is_good)) {
                Some(time) => println!("{server} has recovered {time} s after the burst"),
                None => println!("{server} has not recovered {} s after the burst", phases[2].seconds),
            }
        }
        let (mut offered, mut time) = (Line::new("offered"), 0.0);
        for phase in phases {
            offered.points.push((time, phase.rate as f64));
            time += phase.seconds as f64;
            offered.points.push((time, phase.rate as f64));
        }
        let title = format!("Answers around a burst, with {} cores; failed calls are retried twice", self.cores);
        plot::svg(&title, "time, s", self.panels(offered, answered, quiet))
    }

    fn panels(&self, offered: Line, answered: [Line; 2], quiet: [Line; 2]) -> [Panel; 2] {
        [
            Panel {
                label: format!("{}s per second", self.operation),
                lines: answered.into_iter().chain([offered]).collect(),
            },
            Panel { label: "quiet client, %".into(), lines: quiet.into() },
        ]
    }

    /// Returns the round with the median number of answers. Only the second half of a round counts.
    fn steady(&self, server: &str, flags: &[&str], rate: usize) -> Outcome {
        let seconds = self.options.number("--seconds", 2, 14);
        let round = |_| Outcome::of(&self.measure(server, flags, &[Phase { seconds, rate }])[seconds / 2..]);
        let mut rounds: Vec<_> = (0..self.options.rounds).map(round).collect();
        rounds.sort_by(|a, b| a.answered.total_cmp(&b.answered));
        rounds.swap_remove(rounds.len() / 2)
    }

    fn measure(&self, server: &str, flags: &[&str], phases: &[Phase]) -> Vec<Second> {
        let server = start_members(self.options, &self.options.program(server), 1, &[NO_QUOTA]).remove(0);
        block_on(async { fill_prefix(&mut Client::connect(&server).await, "/bench/", KEYS, 256).await });
        let _quota = limit_cpu(&server, self.cores);
        let mut load = Command::new(&self.load);
        load.args(["-endpoint", &server.endpoint(), "-operation", &self.operation, "-keys", &KEYS.to_string()]);
        load.args(flags).args(phases.iter().map(|phase| format!("{}:{}", phase.seconds, phase.rate)));
        let output = load.stderr(Stdio::inherit()).output().expect("start the load");
        serde_json::from_slice(&output.stdout).expect("the load prints a report")
    }
}

impl Outcome {
    fn of(seconds: &[Second]) -> Self {
        let mean = |count: fn(&Second) -> f64| seconds.iter().map(count).sum::<f64>() / seconds.len() as f64;
        let quiet_calls = mean(|second| second.quiet_answered + second.quiet_failed);
        Self {
            answered: mean(|second| second.answered),
            rejected: mean(|second| second.rejected),
            // A call that hangs ends after a second. Until then, it is not answered in time either.
            quiet_percent: 100.0 * mean(|second| second.quiet_answered) / quiet_calls.max(1.0),
        }
    }
}
