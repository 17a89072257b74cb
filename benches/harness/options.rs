//! The command line, and the selection of scenarios and rows.

use std::{path::PathBuf, str::FromStr, time::Duration};

use common::tls::Authority;

use super::sleep;

/// The names of the compared servers. Results have this order.
pub const SERVERS: [&str; 2] = ["actd", "etcd"];

/// A name, and the function that measures and prints the results.
pub type Scenario = (&'static str, fn(&Options));

/// The options that several benchmarks have in common, and functions to read further options.
#[derive(Default)]
pub struct Options {
    args: Vec<String>,
    /// True if the run should only check that the benchmark works.
    pub tiny: bool,
    pub actd: PathBuf,
    /// Directory in which the servers create their data directories.
    pub data: PathBuf,
    pub round_time: Duration,
    pub rounds: usize,
    /// Number of keys, or of leases, that the requests of one measurement use in turn.
    pub keys: usize,
    /// Number of keys, or of compacted revisions, in the measurements that need a large store.
    pub many_keys: usize,
    pub value_bytes: usize,
    /// Signs the certificates of the servers, if clients connect with TLS.
    pub tls: Option<Authority>,
}

impl Options {
    pub fn parse() -> Self {
        let mut options = Self { args: std::env::args().skip(1).collect(), ..Self::default() };
        // `cargo bench` passes `--bench`, `cargo test --benches` does not.
        options.tiny = options.has("--test") || !options.has("--bench");
        options.actd = options.value("--actd").unwrap_or_else(common::server_under_test);
        // The temporary directory of cargo is on a disk. That of the system is often in memory.
        options.data = options.value("--data").unwrap_or_else(|| env!("CARGO_TARGET_TMPDIR").into());
        options.round_time = options.duration(3.0);
        options.rounds = options.number("--rounds", 1, 3);
        options.keys = options.number("--keys", 100, 10_000);
        options.many_keys = options.number("--many-keys", 1_000, 1_000_000);
        options.value_bytes = options.number("--value-bytes", 256, 256);
        // The short check always uses TLS, because this runs more of the code.
        if options.has("--tls") || options.tiny {
            options.tls.insert(Authority::generate()).sign("server");
        }
        options
    }

    /// Returns whether an option is set.
    pub fn has(&self, name: &str) -> bool {
        self.args.iter().any(|arg| arg == name)
    }

    /// Returns the value of an option, if it is set.
    pub fn value<T: FromStr>(&self, name: &str) -> Option<T> {
        let position = self.args.iter().position(|arg| arg == name)?;
        let text = self.args.get(position + 1).unwrap_or_else(|| panic!("{name} needs a value"));
        Some(parse(name, text))
    }

    /// Returns the value of an option. The default is `tiny` for a short check, and `usual` for a benchmark.
    pub fn number(&self, name: &str, tiny: usize, usual: usize) -> usize {
        self.value(name).unwrap_or(self.pick(tiny, usual))
    }

    /// Returns the value of an option that is a list with commas.
    pub fn list<T: FromStr>(&self, name: &str, default: &str) -> Vec<T> {
        let text = self.value(name).unwrap_or_else(|| default.to_owned());
        text.split(',').map(|item| parse(name, item)).collect()
    }

    /// Returns the value of `--seconds`.
    pub fn duration(&self, usual_seconds: f64) -> Duration {
        Duration::from_secs_f64(self.value("--seconds").unwrap_or(self.pick(0.2, usual_seconds)))
    }

    /// Returns `tiny` for a short check, and `usual` for a benchmark.
    pub fn pick<T>(&self, tiny: T, usual: T) -> T {
        if self.tiny { tiny } else { usual }
    }

    /// Returns whether `--rows` is missing or contains a part of the name `row`.
    pub fn selects(&self, row: &str) -> bool {
        self.selects_by("--rows", row)
    }

    /// Like [`Self::selects`], with another option.
    pub fn selects_by(&self, name: &str, row: &str) -> bool {
        self.list::<String>(name, "").iter().any(|part| row.contains(part))
    }

    /// Runs the scenarios whose names come before the first option, or all if there are no names.
    pub fn run_selected(&self, scenarios: &[Scenario]) {
        let known: Vec<&str> = scenarios.iter().map(|(name, _)| *name).collect();
        let selected: Vec<&str> =
            self.args.iter().map(String::as_str).take_while(|arg| !arg.starts_with('-')).collect();
        for name in &selected {
            assert!(known.contains(name), "unknown name {name}; choose among {}", known.join(", "));
        }
        for (name, run) in scenarios.iter().filter(|(name, _)| selected.is_empty() || selected.contains(name)) {
            println!("\n# {name}\n");
            run(self);
        }
    }

    /// Returns the program of one of the [`SERVERS`].
    pub fn program(&self, server: &str) -> PathBuf {
        match server {
            "actd" => self.actd.clone(),
            "etcd" => self.value("--etcd").unwrap_or_else(|| common::tool("etcd")),
            _ => panic!("unknown server {server}; choose actd or etcd"),
        }
    }

    /// Returns the programs of the [`SERVERS`], and the second build of `actd` if there is one.
    pub fn programs(&self) -> impl Iterator<Item = PathBuf> {
        SERVERS.map(|server| self.program(server)).into_iter().chain(self.value("--actd-release"))
    }

    /// The time of all rounds together, for a measurement in one piece.
    pub fn total_time(&self) -> Duration {
        self.round_time * self.rounds as u32
    }

    /// Returns `usual`, or a time that is only long enough to check that the benchmark works.
    pub fn wait_time(&self, usual: Duration) -> Duration {
        self.pick(usual.min(self.round_time), usual)
    }

    /// Waits for a short time without load, so that the servers finish their background work.
    pub fn settle(&self) {
        sleep(self.wait_time(Duration::from_secs(10)));
    }
}

fn parse<T: FromStr>(name: &str, text: &str) -> T {
    text.parse().unwrap_or_else(|_| panic!("invalid value for {name}: {text}"))
}
