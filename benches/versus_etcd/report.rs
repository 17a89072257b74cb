//! Prints the table, and saves the results as `results.json` and `latency.svg`.

use std::{fmt, fs, path::Path, process::Command};

use serde_json::{Value, json};

use crate::{
    comparison::{format_number, processor},
    options::Options,
    plot::{self, Point},
    rows::{Goal, Row},
};

/// The names of the [`Options::programs`].
const SERVERS: [&str; 3] = ["actd", "etcd", "release"];

pub struct Report {
    versions: Vec<String>,
    rows: Vec<Value>,
    /// Latencies over the offered load, for each server.
    pub latencies: Vec<Vec<Point>>,
}

impl Report {
    /// Prints the settings and the header of the table.
    pub fn begin(options: &Options) -> Self {
        let versions: Vec<String> = options.programs().map(version).collect();
        for (server, version) in SERVERS.iter().zip(&versions) {
            println!("{server}: {version}");
        }
        println!("processor: {}", processor());
        println!(
            "{} keys, or {} in rows with a large store; values of {} B; {} rounds of {:?}; {} TLS\n",
            options.keys,
            options.many_keys,
            options.value_bytes,
            options.args.rounds,
            options.args.round_time,
            if options.tls.is_some() { "with" } else { "without" }
        );
        let release = options.actd_release.is_some().then(|| ["release", "÷ etcd", "÷ actd"].map(str::to_owned));
        let release_columns = if release.is_some() { "---:|---:|---:|" } else { "" };
        print_line(["row", "actd", "etcd", "unit", "ratio", "goal", "met"], release);
        println!("|---|---:|---:|---|---:|---|---|{release_columns}");
        Self { versions, rows: Vec::new(), latencies: options.programs().map(|_| Vec::new()).collect() }
    }

    /// Prints one row. `values` has one result for each server.
    pub fn add(&mut self, row: &Row, values: &[f64]) {
        let (actd, etcd, release) = (values[0], values[1], values.get(2).copied());
        let ratio = actd / etcd;
        let is_met = row.goal.is_met(actd, ratio);
        let met = match row.goal {
            Goal::Any => "",
            _ if is_met => "yes",
            _ => "no",
        };
        let [ours, theirs, goal] = [format_number(actd), format_number(etcd), row.goal.to_string()];
        let release_cells =
            release.map(|value| [format_number(value), format_ratio(value, etcd), format_ratio(value, actd)]);
        print_line([row.name, &ours, &theirs, row.unit, &format_ratio(actd, etcd), &goal, met], release_cells);
        self.rows.push(json!({
            "row": row.name, "actd": actd, "etcd": etcd, "unit": row.unit, "ratio": ratio, "goal": goal, "met": is_met,
            "release": release,
        }));
    }

    pub fn save(&self, options: &Options) {
        fs::create_dir_all(&options.out).expect("create the directory for the results");
        let latencies = self.latencies.iter().map(|points| points.iter().map(Point::to_json).collect::<Value>());
        let results = json!({
            "versions": SERVERS.into_iter().zip(self.versions.clone()).collect::<Value>(),
            "processor": processor(),
            "keys": options.keys,
            "many_keys": options.many_keys,
            "value_bytes": options.value_bytes,
            "rounds": options.args.rounds,
            "round_seconds": options.args.round_time.as_secs_f64(),
            "tls": options.tls.is_some(),
            "rows": self.rows,
            "latencies": SERVERS.into_iter().zip(latencies).collect::<Value>(),
        });
        write(&options.out.join("results.json"), &format!("{results:#}\n"));
        if self.latencies.iter().any(|points| !points.is_empty()) {
            write(&options.out.join("latency.svg"), &plot::svg(&self.latencies));
        }
    }
}

fn write(path: &Path, text: &str) {
    fs::write(path, text).unwrap_or_else(|error| panic!("cannot write {}: {error}", path.display()));
    println!("saved {}", path.display());
}

/// Returns the version and the implementation, for example `3.7.1, go1.26.8`.
fn version(program: &Path) -> String {
    // Remove the variable `ETCD_BIN`, because etcd would read it as a flag.
    let output = Command::new(program).arg("--version").env_remove("ETCD_BIN").output();
    let text = String::from_utf8(output.expect("the program starts").stdout).expect("the version is text");
    let value = |name| text.lines().find_map(|line| line.strip_prefix(name)).unwrap_or("unknown").trim();
    format!("{}, {}", value("etcd Version:"), value("Go Version:"))
}

fn format_ratio(value: f64, base: f64) -> String {
    if base == 0.0 { String::new() } else { format!("{:.2}", value / base) }
}

/// Prints a line of a Markdown table. `release` contains the cells for the second build of `actd`.
fn print_line([row, actd, etcd, unit, ratio, goal, met]: [&str; 7], release: Option<[String; 3]>) {
    let release: String = release.iter().flatten().map(|cell| format!(" {cell:>7} |")).collect();
    println!("| {row:<32} | {actd:>7} | {etcd:>7} | {unit:<8} | {ratio:>5} | {goal:<12} | {met:<3} |{release}");
}

impl Goal {
    fn is_met(self, actd: f64, ratio: f64) -> bool {
        match self {
            Self::Ratio(max) => ratio <= max,
            Self::AtMost(max) => actd <= max,
            Self::AtLeast(min) => actd >= min,
            Self::Any => true,
        }
    }
}

impl fmt::Display for Goal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Ratio(max) => write!(f, "ratio ≤ {max:.2}"),
            Self::AtMost(max) => write!(f, "actd ≤ {max}"),
            Self::AtLeast(min) => write!(f, "actd ≥ {min}"),
            Self::Any => Ok(()),
        }
    }
}
