//! Runs the examples of the manual as they stand there, and compares what they print.
//!
//! A section of a page is an example if it has a block that is marked as `console`. Each example runs after the commands of
//! `examples.md`, which start a cluster, in a shell and a directory of its own.
//!
//! * A block that is marked as `sh` must succeed. Its output is ignored.
//! * In a block that is marked as `console`, a line that begins with `$ ` is a command, and the lines below it are its whole
//!   output, including errors. A command without such lines must succeed and print nothing.
//! * In the output, `…` stands for any text within a line. A line with only `…` stands for any number of lines.
//!
//! `EXAMPLE=quorum` runs only the examples that have this word in their title or in the name of their page.

use std::{
    fs,
    os::unix::fs::symlink,
    process::{Command, Stdio},
    sync::Mutex,
};

use super::{pages, read_page};

/// The examples mostly wait, so several run at the same time.
const EXAMPLES_AT_ONCE: usize = 3;

struct Step<'a> {
    command: &'a str,
    /// `None` if the output is ignored.
    output: Option<Vec<&'a str>>,
}

fn steps(section: &str) -> Vec<Step<'_>> {
    let mut steps = Vec::new();
    for block in section.split("```").skip(1).step_by(2) {
        match block.split_once('\n').expect("a block has lines") {
            ("sh", command) => steps.push(Step { command, output: None }),
            ("console", lines) => {
                for line in lines.lines() {
                    match line.strip_prefix("$ ") {
                        Some(command) => steps.push(Step { command, output: Some(Vec::new()) }),
                        None => steps.last_mut().and_then(|step| step.output.as_mut()).expect("a command").push(line),
                    }
                }
            }
            ("text" | "yaml" | "json", _) => {}
            (kind, _) => panic!("a block is marked as {kind:?}, so its commands would not run"),
        }
    }
    steps
}

fn line_matches(expected: &str, line: &str) -> bool {
    let Some((start, rest)) = expected.split_once('…') else { return expected == line };
    let Some(line) = line.strip_prefix(start) else { return false };
    (0..=line.len()).filter_map(|at| line.get(at..)).any(|end| line_matches(rest, end))
}

fn output_matches(expected: &[&str], lines: &[&str]) -> bool {
    match (expected, lines) {
        (["…", rest @ ..], _) => (0..=lines.len()).any(|skipped| output_matches(rest, &lines[skipped..])),
        ([first, rest @ ..], [line, others @ ..]) => line_matches(first, line) && output_matches(rest, others),
        _ => expected.is_empty() && lines.is_empty(),
    }
}

/// Returns a command that runs its arguments with a network and process ids of their own, because the manual uses fixed ports.
/// All their processes end with the first one.
fn isolated() -> Command {
    let mut command = Command::new("timeout");
    command.args(["--signal=KILL", "120", "unshare", "--user", "--map-root-user", "--net", "--pid", "--fork"]);
    command.args(["--kill-child", "--mount-proc"]).stdin(Stdio::null());
    // With the default cost, it can take seconds to check a password on a busy machine, and logins time out.
    command.env("ETCD_BCRYPT_COST", "4");
    command
}

/// Runs the steps in one shell. Describes the first one that differs from the page.
fn run(steps: &[Step]) -> Result<(), String> {
    let dir = tempfile::tempdir().expect("create a directory");
    let (test_dir, work_dir) = (dir.path(), dir.path().join("work"));
    fs::create_dir(&work_dir).expect("create a directory");
    symlink(common::actd(), test_dir.join("actd")).expect("create a link");
    symlink(common::actdctl(), test_dir.join("actdctl")).expect("create a link");
    symlink(common::tool("etcd"), test_dir.join("etcd")).expect("create a link");
    // The kernel would otherwise give the ports of m4 to outgoing connections.
    let network = "ip link set lo up\necho 42379-42380 >/proc/sys/net/ipv4/ip_local_reserved_ports";
    let mut script = format!("{network}\nTEST={}\nPATH=$TEST:$PATH\n", test_dir.display());
    for (n, Step { command, output }) in steps.iter().enumerate() {
        let (begin, end) = if output.is_none() { ("set -e", "set +e") } else { ("", "") };
        script += &format!("{begin}\n{{ {command}\n}} >$TEST/{n}.out 2>&1\necho $? >$TEST/{n}.status\n{end}\n");
    }
    fs::write(test_dir.join("script"), script).expect("write the script");
    let ended = isolated().args(["bash", "../script"]).current_dir(&work_dir).output().expect("run the script");
    for (n, step) in steps.iter().enumerate() {
        let read = |kind: &str| fs::read_to_string(test_dir.join(format!("{n}.{kind}"))).unwrap_or_default();
        let (printed, status) = (read("out"), read("status"));
        let lines: Vec<&str> = printed.lines().collect();
        let is_expected = match &step.output {
            None => status == "0\n",
            Some(expected) if expected.is_empty() => status == "0\n" && lines.is_empty(),
            Some(expected) => !status.is_empty() && output_matches(expected, &lines),
        };
        if !is_expected {
            let logs = Command::new("sh").args(["-c", "tail -n 8 *.log | cut -c -300"]).current_dir(&work_dir).output();
            let logs = String::from_utf8_lossy(&logs.expect("read the logs").stdout).into_owned();
            // The step comes last, because long outputs are often cut at their beginning.
            let shell = String::from_utf8_lossy(&ended.stderr);
            return Err(format!("{logs}$ {}\n{printed}--- exit code: {status:?} {shell}", step.command));
        }
    }
    Ok(())
}

#[test]
#[ignore = "needs root and etcd"]
fn all_examples_print_what_the_manual_says() {
    assert!(
        isolated().arg("true").stderr(Stdio::null()).status().is_ok_and(|status| status.success()),
        "`unshare` cannot create namespaces"
    );
    let (cluster, pages) = (read_page("examples.md"), pages());
    let word = std::env::var("EXAMPLE").unwrap_or_default();
    let mut examples = Vec::new();
    for (name, page) in &pages {
        for section in page.split("\n## ") {
            let title = format!("{name}: {}", section.lines().next().unwrap_or_default());
            let is_example = section.contains("```console");
            assert!(is_example || name != "disasters.md" || section.starts_with('#'), "{title} has no commands");
            if is_example && title.contains(&word) {
                examples.push((title, section));
            }
        }
    }
    assert!(!examples.is_empty(), "there is no such example");
    let (examples, failures) = (Mutex::new(examples), Mutex::new(Vec::new()));
    let next = || examples.lock().expect("no panic while locked").pop();
    std::thread::scope(|scope| {
        for _ in 0..EXAMPLES_AT_ONCE {
            scope.spawn(|| {
                while let Some((title, section)) = next() {
                    let steps: Vec<Step> = steps(&cluster).into_iter().chain(steps(section)).collect();
                    let failure = run(&steps).err().map(|failure| format!("{failure}\nin {title}"));
                    failures.lock().expect("no panic while locked").extend(failure);
                }
            });
        }
    });
    let failures = failures.into_inner().expect("no panic while locked");
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

#[test]
fn only_the_marked_parts_of_an_output_may_vary() {
    assert!(output_matches(&["…", "m… has … keys"], &["a", "b", "m1 has 12 keys"]));
    assert!(!output_matches(&["m… has … keys"], &["m1 has 12 keys", "b"]));
    assert!(!output_matches(&["m… has … keys"], &["m1 has 12 leases"]));
    assert!(!output_matches(&["a"], &[]));
}
