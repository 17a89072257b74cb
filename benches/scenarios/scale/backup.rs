//! The continuous backup: what it costs for each put, a base of many GiB while clients write, and its restore.

use std::{
    os::unix::process::CommandExt,
    process::Command,
    time::{Duration, Instant},
};

use common::pause;

use super::{large_value_bytes, start_cluster};
use crate::harness::requests::{Operation, calls, put};
use crate::harness::{
    Cluster, Connections, Goal::AtMost, MIB, NO_QUOTA, Options, Results, TIMEOUT, closed_loop, measure_rounds, probe,
    sleep, take_peak_memory_bytes,
};

/// Returns a new directory, and its URL.
fn backup_dir(options: &Options) -> (tempfile::TempDir, String) {
    let dir = tempfile::tempdir_in(&options.data).expect("create a directory");
    let url = format!("file://{}/backup", dir.path().canonicalize().expect("the directory exists").display());
    (dir, url)
}

pub fn measure_cpu(options: &Options) {
    let (_dir, url) = backup_dir(options);
    let clusters = [url.as_str(), ""]
        .map(|url| Cluster::start(options, &options.actd, 1, &[NO_QUOTA, &format!("--backup-url={url}")]));
    let calls = calls(options.keys, options.value_bytes, &[Operation::Put]);
    let mut results = Results::begin("backup");
    for clients in [100, 1] {
        let connections = clusters.each_ref().map(|cluster| Connections::open(cluster, clients));
        let totals = measure_rounds(options, &clusters, |i| {
            let latencies = closed_loop(&connections[i], clients, &calls, || sleep(options.round_time));
            // The last changes are uploaded after the last put.
            sleep(options.wait_time(Duration::from_millis(600)));
            latencies
        });
        let (with, without) = (&totals[0], &totals[1]);
        let name = format!("CPU per put by {clients} clients, with ÷ without");
        results.add_with_goal(&name, with.cpu_micros() / without.cpu_micros(), "×", AtMost(1.05));
    }
}

pub fn measure_restore(options: &Options) {
    let value_bytes = large_value_bytes(options);
    let mib = options.number("--backup-mib", 4, 8_192);
    let title = format!("backup of {mib} MiB");
    let mut results = Results::begin(&title);
    let mut cluster = start_cluster(options, 1);
    Connections::open(&cluster, usize::MAX).send_all((mib << 20) / value_bytes, move |i| put(i, value_bytes));

    let (dir, url) = backup_dir(options);
    cluster.members[0].terminate();
    cluster.members[0].add_flags(&[format!("--backup-url={url}")]);
    cluster.members[0].restart();
    let start = Instant::now();
    take_peak_memory_bytes(cluster.leader());
    let puts = probe::puts_during(&cluster, || {
        while !cluster.members[0].log().contains("wrote a base") {
            assert!(start.elapsed() < TIMEOUT, "there is no base");
            pause();
        }
    });
    results.add("time for a base", start.elapsed().as_secs_f64(), "s");
    results.add("peak memory meanwhile", take_peak_memory_bytes(cluster.leader()) / MIB, "MiB");
    results.add("p99 of puts meanwhile", puts.percentile_ms(99), "ms");
    results.add_with_goal("longest put meanwhile", puts.longest_ms(), "ms", AtMost(100.0));

    let server = &mut cluster.members[0];
    server.terminate();
    std::fs::remove_dir_all(server.data_dir()).expect("delete the data");
    let mut restore = Command::new(&options.actd);
    restore.arg0("actdctl").args(["restore", "--from", &url, "--data-dir"]).arg(server.data_dir());
    restore.arg(format!("--initial-cluster=n0=http://127.0.0.1:{}", server.peer_port));
    let start = Instant::now();
    let output = restore.output().expect("run the tool");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    results.add_with_goal("restore", start.elapsed().as_secs_f64(), "s", AtMost(60.0));
    let start = Instant::now();
    server.add_flags(&["--backup-url="]);
    server.restart();
    results.add("start of the restored member", start.elapsed().as_secs_f64(), "s");
    drop(dir);
}
