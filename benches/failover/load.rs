//! Builds and runs `load.go`, and reads its report.

use std::{
    collections::BTreeMap,
    io::{BufRead, BufReader},
    path::PathBuf,
    process::{Child, ChildStdout, Command, Stdio},
    sync::LazyLock,
    time::UNIX_EPOCH,
};

use serde::Deserialize;

use crate::harness::{Cluster, Latencies, Options, go};

static PROGRAM: LazyLock<PathBuf> = LazyLock::new(|| go::build("failover"));

#[derive(Clone, Copy, PartialEq)]
pub enum Clients {
    OnePerMemberExcept(Option<usize>),
    /// One client knows all endpoints, and its requests require a leader.
    OneForAll,
}

pub struct Load {
    child: Child,
    output: BufReader<ChildStdout>,
}

/// `load.go` describes the fields.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct Report {
    pub writes: Vec<Request>,
    pub reads: Vec<Request>,
    errors: BTreeMap<String, usize>,
    violations: Vec<String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Request {
    pub start: f64,
    pub end: f64,
    /// 0 if the request has failed.
    pub term: u64,
}

/// Builds the program now, so that the compiler does not disturb a measurement.
pub fn build() {
    LazyLock::force(&PROGRAM);
}

/// The clock of [`Request`], in seconds.
pub fn now() -> f64 {
    UNIX_EPOCH.elapsed().expect("the clock is set").as_secs_f64()
}

impl Load {
    /// Waits until all clients are connected.
    pub fn start(options: &Options, cluster: &Cluster, clients: Clients, default_rate: usize) -> Self {
        let mut command = Command::new(&*PROGRAM);
        command.arg(format!("-rate={}", options.number("--rate", 20, default_rate)));
        command.args(options.tiny.then_some("-timeout=500ms"));
        command.args(cluster.authority.iter().map(|tls| format!("-cacert={}", tls.file("ca", "crt").display())));
        command.args((clients == Clients::OneForAll).then_some("-one-client"));
        let is_used = |position| clients != Clients::OnePerMemberExcept(Some(position));
        for (_, member) in cluster.members.iter().enumerate().filter(|(position, _)| is_used(*position)) {
            command.arg(if cluster.authority.is_some() { member.tls_endpoint() } else { member.endpoint() });
        }
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("start the load");
        let mut load = Self { output: BufReader::new(child.stdout.take().expect("a pipe")), child };
        assert_eq!(load.read_line(), "ready\n");
        load
    }

    /// Waits for the pending requests. Panics if a counter is wrong or a read was stale.
    pub fn finish(mut self) -> Report {
        drop(self.child.stdin.take());
        let report: Report = serde_json::from_str(&self.read_line()).expect("the load prints a report");
        assert!(report.violations.is_empty(), "wrong results: {:?}", report.violations);
        report
    }

    fn read_line(&mut self) -> String {
        let mut line = String::new();
        self.output.read_line(&mut line).expect("read from the pipe");
        line
    }
}

impl Drop for Load {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

impl Request {
    pub fn seconds(&self) -> f64 {
        self.end - self.start
    }
}

pub fn latencies<'a>(requests: impl IntoIterator<Item = &'a Request>) -> Latencies {
    Latencies::from_seconds(requests.into_iter().map(Request::seconds))
}

impl Report {
    pub fn add(&mut self, other: Self) {
        self.writes.extend(other.writes);
        self.reads.extend(other.reads);
        other.errors.into_iter().for_each(|(text, count)| *self.errors.entry(text).or_default() += count);
    }

    pub fn print(&self) {
        let [writes, reads] = [&self.writes, &self.reads]
            .map(|all| format!("{} of {}", all.iter().filter(|request| request.term == 0).count(), all.len()));
        println!("  failed: {writes} writes, {reads} reads; each counter is exact");
        println!("  errors, including those that the client has retried: {}", self.errors.values().sum::<usize>());
        self.errors.iter().for_each(|(text, count)| println!("  {count:>8} {text}"));
    }
}
