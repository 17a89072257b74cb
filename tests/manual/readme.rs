//! Runs the tour of the README as a reader does, and tries how `actd demo` starts and ends.

use std::{fs, os::unix::fs::symlink};

use super::examples::isolated;

/// Runs `commands` in one shell, with the functions of `readme.sh`. All must succeed. Returns their output.
fn run(commands: &str) -> String {
    // `actdctl doctor` fails if syncs are slow, which they are while the tests beside this one copy large files.
    let dir = tempfile::tempdir_in(common::memory_dir()).expect("create a directory");
    symlink(common::actd(), dir.path().join("actd")).expect("create a link");
    symlink(common::actdctl(), dir.path().join("actdctl")).expect("create a link");
    let script = format!("{}\nset -v\n{commands}\n", include_str!("readme.sh"));
    let run = isolated().args(["bash", "-c", &script]).current_dir(dir.path()).output().expect("run the commands");
    let demo = fs::read_to_string(dir.path().join("demo.log")).unwrap_or_default();
    let output = format!("{}\n--- the demo ---\n{demo}", String::from_utf8_lossy(&run.stdout));
    assert!(run.status.success(), "{}\n{output}", run.status);
    output
}

/// Returns how many requests have succeeded in a report such as "320 requests, 296 failed".
fn successes(report: &str) -> Option<u64> {
    let (requests, rest) = report.split_once(" requests, ")?;
    let (failed, _) = rest.split_once(" failed")?;
    Some(requests.parse::<u64>().ok()? - failed.parse::<u64>().ok()?)
}

#[test]
#[ignore = "needs an idle machine"]
fn the_tour_works_as_it_is_written() {
    let readme = include_str!("../../README.md");
    let tour = readme.split("\n## ").find(|section| section.starts_with("A first tour")).expect("the tour");
    let commands = String::from_iter(tour.split("```sh\n").skip(1).filter_map(|rest| rest.split("```").next()));
    let output = run(&commands.replace("PID", "$(printed_pid m3)"));
    let promised = [
        "The dashboard is at http://127.0.0.1:2379/dashboard",
        "\nstill here\n",
        "An operator has paused an actor",
        "m3 was killed",
        "m3 is running again",
        "to the client batch-job",
        "Try: `actdctl limit owner batch-job requests_per_second=",
        "slow to apply",
    ];
    for text in promised {
        assert!(output.contains(text), "{text:?} is missing:\n{output}");
    }
    let end =
        output.rsplit("--for=10m\n").next().and_then(|end| end.split("--- the demo ---").next()).expect("the end");
    assert!(end.contains("quota (intended)"), "{output}");
    for wrong in ["Try:", "SSD", "warning ", "critical "] {
        assert!(!end.contains(wrong), "the tour ends with {wrong:?}:\n{output}");
    }
    let slow_log_entries = ["  batch-job  Txn /jobs/", "  web-app  Put /demo/"];
    assert!(slow_log_entries.iter().any(|entry| output.contains(entry)), "the slow log is empty:\n{output}");
    // The first report is from before the limit.
    let successes_before_and_after = |client: &str| {
        let successes = Vec::from_iter(output.lines().filter_map(|line| successes(line.strip_prefix(client)?)));
        (successes[0], successes[successes.len() - 1])
    };
    let (before, after) = successes_before_and_after("  web-app: ");
    assert!(after > before * 3 / 2, "{output}");
    let (before, after) = successes_before_and_after("  batch-job: ");
    assert!(after < before, "{output}");
}

#[test]
#[ignore = "needs root or other programs"]
fn the_demo_keeps_to_loopback_and_its_directory_and_its_members_end_with_it() {
    run(r#"
touch "$TMPDIR/other"
export ETCD_DATA_DIR=$PWD/real ETCD_LISTEN_METRICS_URLS=http://0.0.0.0:9000 ETCD_CONFIG_FILE=missing
for signal in INT TERM HUP QUIT KILL; do
    [[ $(ls "$TMPDIR") == other ]]
    start_demo
    [[ $(listeners | grep -c 127.0.0.1:) == 6 && $(listeners | wc -l) == 6 && ! -e real ]]
    builtin kill -$signal $demo
    wait $demo || [[ $signal == KILL ]]
    eventually '[[ -z $(listeners) ]]'
done"#);
}

#[test]
#[ignore = "needs root or other programs"]
fn the_demo_names_a_port_that_is_taken_and_leaves_its_server_alone() {
    let output = run(r#"
actd 2>server.log &
eventually 'actdctl endpoint health'
if actd demo; then exit 1; fi
[[ -z $(ls "$TMPDIR") && -z $(actdctl get --prefix "") ]]"#);
    assert!(output.contains("the demo needs port 2379; stop the program that uses it"), "{output}");
}

#[test]
#[ignore = "needs root or other programs"]
fn the_demo_writes_nothing_to_a_server_that_takes_the_port_of_a_killed_member() {
    run(r#"
start_demo
builtin kill -9 $(printed_pid m1) $(printed_pid m2) $(printed_pid m3)
eventually '[[ -z $(listeners) ]]'
actd 2>server.log &
eventually 'grep "m1 failed" demo.log && actdctl endpoint health'
[[ -z $(actdctl get --prefix "") ]]"#);
}

#[test]
#[ignore = "needs root or other programs"]
fn the_demo_leaves_a_server_alone_that_takes_its_ports_while_it_starts() {
    run(r#"
# This stops the demo after it has found its ports free.
strace --daemonize --output=/dev/null --inject=/^mkdir:signal=STOP:when=1 actd demo &>demo.log &
demo=$!
eventually '[[ -n $(ls "$TMPDIR") ]]'
urls=http://127.0.0.1:2379,http://127.0.0.1:22379,http://127.0.0.1:32379
actd --listen-client-urls=$urls --advertise-client-urls=$urls 2>server.log &
eventually 'actdctl endpoint health'
builtin kill -CONT $demo
if wait $demo; then exit 1; fi
grep "failed. The last line" demo.log
[[ $(actdctl lease list) == "found 0 leases" ]]"#);
}

#[test]
#[ignore = "needs root or other programs"]
fn the_demo_runs_on_a_disk_that_its_logs_almost_fill() {
    run(r#"
mount -t tmpfs -o size=200m tmpfs "$TMPDIR"
actd demo &>demo.log &
eventually 'grep -E "^leader|^Error" demo.log'
grep " 0 failed" demo.log"#);
}
