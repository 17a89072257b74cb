//! Prints the table with its goals, and saves the results as `results.json` and as plots. Can also write them into
//! `benches/README.md`, which is for users and has no goals.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use serde_json::{Value, json};

use crate::harness::{COMPARISON, Column::Number, Options, Table, comparison, format_number, format_ratio, processor};
use crate::{
    plot::{self, Point},
    ratio_plot::CpuRatios,
    rows::Row,
};

/// The names of the [`Options::programs`].
const SERVERS: [&str; 3] = ["actd", "etcd", "release"];

/// The lines before and after the results in `benches/README.md`.
const MARKS: [&str; 2] =
    ["<!-- begin of the results of versus_etcd -->\n", "<!-- end of the results of versus_etcd -->\n"];

/// The text before the table in `benches/README.md`.
const MEANING: &str = "A ratio of 0.25 means that actd needs a quarter of what etcd needs. Lower is better, except for \
                       `compaction: put rate`.";

pub struct Report {
    /// The lines before the table.
    settings: String,
    table: Table<'static>,
    /// The table for `benches/README.md`.
    readme_table: String,
    versions: Vec<String>,
    rows: Vec<Value>,
    cpu_ratios: CpuRatios,
    /// Latencies over the offered load, for each server.
    pub latencies: Vec<Vec<Point>>,
}

impl Report {
    /// Prints the settings and the header of the table.
    pub fn begin(options: &Options) -> Self {
        let versions: Vec<String> = options.programs().map(|program| version(&program)).collect();
        let mut settings = format!("- servers: {}; {}\n", versions[0], versions[1]);
        if let Some(version) = versions.get(2) {
            settings += &format!("- from `cargo build --release`: {version}\n");
        }
        settings += &format!("- processor: {}\n", processor());
        settings += &format!(
            "- {} keys, or {} in rows with a large store; values of {} B; {} rounds of {} s; {} TLS\n",
            options.keys,
            options.many_keys,
            options.value_bytes,
            options.rounds,
            options.round_time.as_secs_f64(),
            if options.tls.is_some() { "with" } else { "without" }
        );
        print!("{settings}");
        let mut columns = COMPARISON.to_vec();
        let mut titles = vec!["measurement", "unit", "actd", "etcd", "actd ÷ etcd"];
        if options.has("--actd-release") {
            columns.extend(["cargo build", "cargo ÷ etcd", "cargo ÷ actd"].map(|title| Number(title, 12)));
            titles.extend(["actd from `cargo build --release`", "its ratio to etcd"]);
        }
        let readme_table = format!("| {} |\n|---|---|{}\n", titles.join(" | "), "---:|".repeat(titles.len() - 2));
        let latencies = options.programs().map(|_| Vec::new()).collect();
        Self {
            settings,
            table: Table::begin(&columns),
            readme_table,
            versions,
            rows: Vec::new(),
            cpu_ratios: CpuRatios::default(),
            latencies,
        }
    }

    /// Prints one row. `values` has one result for each server.
    pub fn add(&mut self, row: &Row, values: &[f64]) {
        let (actd, etcd, release) = (values[0], values[1], values.get(2).copied());
        let mut cells = comparison(row.name, [actd, etcd], row.unit, row.goal);
        let mut numbers = vec![format_number(actd), format_number(etcd), format_ratio(actd, etcd)];
        if let Some(value) = release {
            cells.extend([format_number(value), format_ratio(value, etcd), format_ratio(value, actd)]);
            numbers.extend([format_number(value), format_ratio(value, etcd)]);
        }
        self.table.add(&cells);
        if row.unit.starts_with("CPU") {
            self.cpu_ratios.add(row.name, actd / etcd);
        }
        self.readme_table += &format!("| {} | {} | {} |\n", row.name, row.unit, numbers.join(" | "));
        self.rows.push(json!({
            "row": row.name, "actd": actd, "etcd": etcd, "unit": row.unit, "ratio": actd / etcd,
            "goal": row.goal.to_string(), "met": row.goal.is_met(actd, etcd), "release": release,
        }));
    }

    pub fn save(&self, options: &Options) {
        let default = Path::new(env!("CARGO_TARGET_TMPDIR")).with_file_name("versus_etcd");
        let out: PathBuf = options.value("--out").unwrap_or(default);
        fs::create_dir_all(&out).expect("create the directory for the results");
        let latencies = self.latencies.iter().map(|points| points.iter().map(Point::to_json).collect::<Value>());
        let results = json!({
            "versions": SERVERS.into_iter().zip(self.versions.clone()).collect::<Value>(),
            "processor": processor(),
            "keys": options.keys,
            "many_keys": options.many_keys,
            "value_bytes": options.value_bytes,
            "rounds": options.rounds,
            "round_seconds": options.round_time.as_secs_f64(),
            "tls": options.tls.is_some(),
            "rows": self.rows,
            "latencies": SERVERS.into_iter().zip(latencies).collect::<Value>(),
        });
        write(&out.join("results.json"), &format!("{results:#}\n"));
        if self.latencies.iter().any(|points| !points.is_empty()) {
            write(&out.join("latency.svg"), &plot::svg(&self.latencies));
        }
        if let Some(summary) = self.cpu_ratios.summary() {
            write(&out.join("cpu.svg"), &self.cpu_ratios.svg());
            println!("{summary}");
        }
        if let Some(build) = options.value::<String>("--update-readme") {
            self.update_readme(&build, &options.actd);
        }
    }

    fn update_readme(&self, build: &str, actd: &Path) {
        let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("benches");
        let page = fs::read_to_string(dir.join("README.md")).expect("read the page");
        let [begin, end] = MARKS;
        let (before, rest) = page.split_once(begin).expect("the page marks where the results begin");
        let (_, after) = rest.split_once(end).expect("the page marks where the results end");
        let date = output_of(Command::new("date").args(["-u", "+%F"]));
        let commit = version_field(actd, "Git SHA:");
        let results = [
            &format!("{date}, commit {commit}, built with `{build}`."),
            self.settings.trim_end(),
            &self.cpu_ratios.summary().expect("all rows have run"),
            "![The ratios of CPU time, sorted](cpu.svg)",
            MEANING,
            self.readme_table.trim_end(),
            "![Latency of puts over the offered load](latency.svg)",
        ]
        .join("\n\n");
        write(&dir.join("cpu.svg"), &self.cpu_ratios.svg());
        write(&dir.join("README.md"), &format!("{before}{begin}\n{results}\n\n{end}{after}"));
        write(&dir.join("latency.svg"), &plot::svg(&self.latencies));
    }
}

fn write(path: &Path, text: &str) {
    fs::write(path, text).unwrap_or_else(|error| panic!("cannot write {}: {error}", path.display()));
    println!("saved {}", path.display());
}

/// Returns for example `actd 0.1.0, fast build` or `etcd 3.7.5`.
fn version(program: &Path) -> String {
    // actd has its own version in place of that of Go: `none (actd 0.1.0, Rust, build fast)`.
    let go_version = version_field(program, "Go Version:");
    let own = go_version.strip_prefix("none (").and_then(|rest| rest.split_once(", Rust, build "));
    match own {
        Some((version, build)) => format!("{version}, {} build", build.trim_end_matches(')')),
        None => format!("etcd {}", version_field(program, "etcd Version:")),
    }
}

/// Returns the rest of the line of `--version` that begins with `name`.
fn version_field(program: &Path, name: &str) -> String {
    let text = output_of(Command::new(program).arg("--version"));
    text.lines().find_map(|line| line.strip_prefix(name)).unwrap_or("unknown").trim().to_owned()
}

fn output_of(command: &mut Command) -> String {
    String::from_utf8_lossy(&command.output().expect("the program starts").stdout).trim().to_owned()
}
