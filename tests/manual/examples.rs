//! Runs the examples of the manual as they stand there, and compares what they print.
//!
//! A section of a page is an example if it has a block that is marked as `console`. Each example runs after the
//! commands of `examples.md`, which start a cluster, in a shell and a directory of its own.
//!
//! * A block that is marked as `sh` must succeed. Its output is ignored.
//! * In a block that is marked as `console`, a line that begins with `$ ` is a command, and the lines below it are its
//!   whole output, including errors. A command without such lines must succeed and print nothing.
//! * A command with a comment is repeated until it prints these lines, as its comment tells the reader.
//! * The output of the commands in [`VARYING`] may have other numbers, and its lines another order.
//! * `<!-- test: COMMAND -->` waits for something that takes less time than a reader needs for typing.
//!
//! `EXAMPLE=quorum` runs only the examples that have this word in their title or in the name of their page.

use std::{
    fs,
    io::Write,
    os::unix::fs::symlink,
    process::{Command, Stdio},
    sync::Mutex,
    time::{Duration, Instant},
};

use super::{pages, read_page};

/// The examples mostly wait, so several run at the same time.
const EXAMPLES_AT_ONCE: usize = 3;

/// Commands that print times, ids, revisions or sizes.
const VARYING: [&str; 11] =
    ["doctor", "member", "recover", "backup", "restore", "undo", "du", "compaction", "alarm", "cluster", "bench"];
/// Of these, a page shows only the lines that matter.
const SHORTENED: [&str; 3] = ["actdctl doctor", "actdctl backup list", "actdctl bench"];
const REPEAT_TIME: Duration = Duration::from_secs(40);

struct Step<'a> {
    command: &'a str,
    /// `None` if the output is ignored.
    output: Option<Vec<&'a str>>,
}

fn steps(section: &str) -> Vec<Step<'_>> {
    let mut steps = Vec::new();
    for (n, block) in section.split("```").enumerate() {
        if n % 2 == 0 {
            let hidden = block.lines().filter_map(|line| line.strip_prefix("<!-- test: ")?.strip_suffix(" -->"));
            steps.extend(hidden.map(|command| Step { command, output: None }));
            continue;
        }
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

/// Replaces each word with a digit by `#`, except for the names of members.
fn without_numbers(line: &str) -> String {
    let varies = |word: &str| word.contains(|c: char| c.is_ascii_digit()) && (!word.starts_with('m') || word.len() > 3);
    let is_unit = |word: &str| ["B", "KiB", "MiB"].contains(&word.trim_end_matches(['.', ',']));
    // The members of a new cluster choose their leader by chance.
    let line = if line.starts_with("Order: ") { "Order" } else { line };
    Vec::from_iter(line.split_whitespace().map(|word| if varies(word) || is_unit(word) { "#" } else { word })).join(" ")
}

fn output_matches(command: &str, expected: &[&str], lines: &[&str]) -> bool {
    let command = command.split(" # ").next().unwrap_or_default().trim_end();
    let varies = VARYING.iter().any(|word| command.contains(&format!("actdctl {word}")));
    if !varies && !command.starts_with("curl") && command != "actdctl limit" {
        return expected == lines;
    }
    let [mut expected, mut lines] =
        [expected, lines].map(|lines| Vec::from_iter(lines.iter().map(|l| without_numbers(l))));
    if SHORTENED.iter().any(|start| command.starts_with(start)) {
        return expected.iter().all(|line| lines.contains(line));
    }
    expected.sort();
    lines.sort();
    expected == lines
}

/// Returns a command that runs its arguments with a network and process ids of their own, because the manual uses fixed
/// ports. All their processes end with the first one.
pub(super) fn isolated() -> Command {
    let mut command = Command::new("timeout");
    command.args(["--signal=KILL", "240", "unshare", "--user", "--map-root-user", "--net", "--pid", "--fork"]);
    command.args(["--kill-child", "--mount-proc"]).stdin(Stdio::piped());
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
    let mut shell = isolated().arg("bash").current_dir(&work_dir).spawn().expect("run the shell");
    let mut input = shell.stdin.take().expect("a pipe");
    writeln!(input, "{network}\nTEST={}\nPATH=$TEST:$PATH", test_dir.display()).expect("the shell reads");
    let mut run = |command: &str| {
        let _ = fs::remove_file(test_dir.join("status"));
        let _ = writeln!(input, "{{ {command}\n}} </dev/null >$TEST/out 2>&1; echo $? >$TEST/status");
        let read = |name| fs::read_to_string(test_dir.join(name)).unwrap_or_default();
        while !read("status").ends_with('\n') && shell.try_wait().expect("the shell exists").is_none() {
            common::pause();
        }
        (read("out").replace(&*work_dir.to_string_lossy(), "/home/you/demo"), read("status"))
    };
    let mut failures = String::new();
    for Step { command, output } in steps {
        let deadline =
            Instant::now() + if output.is_some() && command.contains(" # ") { REPEAT_TIME } else { Duration::ZERO };
        loop {
            let (printed, status) = run(command);
            let lines: Vec<&str> = printed.lines().collect();
            let is_expected = match output {
                None => status == "0\n",
                Some(expected) if expected.is_empty() => status == "0\n" && lines.is_empty(),
                Some(expected) => !status.is_empty() && output_matches(command, expected, &lines),
            };
            if is_expected {
                break;
            } else if status.is_empty() || Instant::now() >= deadline {
                break failures += &format!("$ {command}\n{printed}--- exit code: {status}\n");
            }
            common::long_pause();
        }
    }
    let logs = run("tail -n 8 *.log | cut -c -300").0;
    drop(input);
    shell.wait().expect("the shell ends");
    // The steps come last, because long outputs are often cut at their beginning.
    if failures.is_empty() { Ok(()) } else { Err(logs + &failures) }
}

#[test]
#[ignore = "needs root or other programs"]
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
fn only_numbers_and_the_order_may_vary() {
    let matches = |command, expected, line| output_matches(command, &[expected], &[line]);
    assert!(matches("actdctl recover", "m1 has revision 2", "m1 has revision 17"));
    assert!(!matches("actdctl recover", "m1 has revision 2", "m2 has revision 2"));
    assert!(!matches("actdctl get k", "2", "17"));
    assert!(!output_matches("actdctl member list", &["a"], &["a", "b"]));
}

#[test]
fn examples_have_real_output_and_no_helpers() {
    for (name, page) in pages() {
        let blocks = page.split("```console").skip(1).filter_map(|rest| rest.split("```").next());
        assert!(
            !blocks
                .collect::<String>()
                .split(' ')
                .any(|word| word.contains('…') || ["wait_for", "eval"].contains(&word)),
            "{name}"
        );
    }
}
