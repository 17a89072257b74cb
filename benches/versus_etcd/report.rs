//! Prints the table, and saves the results as `results.json` and `latency.svg`. Can also write them into
//! `benches/README.md`.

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

/// The lines before and after the results in `benches/README.md`.
const MARKS: [&str; 2] =
    ["<!-- begin of the results of versus_etcd -->\n", "<!-- end of the results of versus_etcd -->\n"];

pub struct Report {
    /// The printed settings and table.
    text: String,
    versions: Vec<String>,
    rows: Vec<Value>,
    /// Latencies over the offered load, for each server.
    pub latencies: Vec<Vec<Point>>,
}

impl Report {
    /// Prints the settings and the header of the table.
    pub fn begin(options: &Options) -> Self {
        let versions: Vec<String> = options.programs().map(version).collect();
        let latencies = options.programs().map(|_| Vec::new()).collect();
        let mut report = Self { text: String::new(), versions: versions.clone(), rows: Vec::new(), latencies };
        for (server, version) in SERVERS.iter().zip(versions) {
            report.print(format!("- {server}: {version}"));
        }
        report.print(format!("- processor: {}", processor()));
        report.print(format!(
            "- {} keys, or {} in rows with a large store; values of {} B; {} rounds of {:?}; {} TLS\n",
            options.keys,
            options.many_keys,
            options.value_bytes,
            options.args.rounds,
            options.args.round_time,
            if options.tls.is_some() { "with" } else { "without" }
        ));
        let release = options.actd_release.is_some().then(|| ["release", "÷ etcd", "÷ actd"].map(str::to_owned));
        let release_columns = if release.is_some() { "---:|---:|---:|" } else { "" };
        report.print_cells(["row", "actd", "etcd", "unit", "ratio", "goal", "met"], release);
        report.print(format!("|---|---:|---:|---|---:|---|---|{release_columns}"));
        report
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
        self.print_cells([row.name, &ours, &theirs, row.unit, &format_ratio(actd, etcd), &goal, met], release_cells);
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
        if let Some(build) = &options.readme_build {
            self.update_readme(build);
        }
    }

    fn update_readme(&self, build: &str) {
        let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("benches");
        let page = fs::read_to_string(dir.join("README.md")).expect("read the page");
        let [begin, end] = MARKS;
        let (before, rest) = page.split_once(begin).expect("the page marks where the results begin");
        let (_, after) = rest.split_once(end).expect("the page marks where the results end");
        let date = output_of(Command::new("date").args(["-u", "+%F"]));
        let commit = output_of(Command::new("git").current_dir(&dir).args(["describe", "--always", "--dirty"]));
        let plot = "![Latency of puts over the offered load](latency.svg)";
        let results = format!("{date}, commit {commit}, built with `{build}`.\n\n{}\n{plot}", self.text);
        write(&dir.join("README.md"), &format!("{before}{begin}\n{results}\n\n{end}{after}"));
        write(&dir.join("latency.svg"), &plot::svg(&self.latencies));
    }

    /// Prints a line of a Markdown table. `release` contains the cells for the second build of `actd`.
    fn print_cells(&mut self, [row, actd, etcd, unit, ratio, goal, met]: [&str; 7], release: Option<[String; 3]>) {
        let release: String = release.iter().flatten().map(|cell| format!(" {cell:>7} |")).collect();
        self.print(format!(
            "| {row:<32} | {actd:>7} | {etcd:>7} | {unit:<8} | {ratio:>5} | {goal:<12} | {met:<3} |{release}"
        ));
    }

    fn print(&mut self, line: String) {
        println!("{line}");
        self.text.extend([&line, "\n"]);
    }
}

fn write(path: &Path, text: &str) {
    fs::write(path, text).unwrap_or_else(|error| panic!("cannot write {}: {error}", path.display()));
    println!("saved {}", path.display());
}

/// Returns the version and the implementation, for example `3.7.1, go1.26.8`.
fn version(program: &Path) -> String {
    // Remove the variable `ETCD_BIN`, because etcd would read it as a flag.
    let text = output_of(Command::new(program).arg("--version").env_remove("ETCD_BIN"));
    let value = |name| text.lines().find_map(|line| line.strip_prefix(name)).unwrap_or("unknown").trim();
    format!("{}, {}", value("etcd Version:"), value("Go Version:"))
}

fn output_of(command: &mut Command) -> String {
    String::from_utf8_lossy(&command.output().expect("the program starts").stdout).trim().to_owned()
}

fn format_ratio(value: f64, base: f64) -> String {
    if base == 0.0 { String::new() } else { format!("{:.2}", value / base) }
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
