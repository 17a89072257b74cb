//! Runs the commands of the README as a reader does: all of them, in order, in one shell.

use std::{
    fs,
    os::unix::fs::{PermissionsExt, symlink},
    path::Path,
    process::{Command, Stdio},
};

/// Commands that this test replaces, with the body of the script that runs instead of each. The script gets the
/// arguments of the command.
const REPLACED: [(&str, &str); 7] = [
    ("docker", r#"note "docker $*" "nothing: tests/packages/image.rs starts the images""#),
    ("apt", r#"note "apt $*" "nothing: tests/packages/debian.rs installs the package""#),
    ("helm", r#"note "helm $*" "nothing: tests/packages/chart.rs installs the chart""#),
    (
        "cargo",
        r#"if [[ $* == "run --release" ]]; then
    note "cargo $*" "the server of this test run"
    nohup actd >actd.log 2>&1 &
    until curl --silent --fail localhost:2379/health; do sleep 0.1; done
else
    note "cargo $*" "nothing: the programs are built, and the tests run already"
fi"#,
    ),
    (".ci/test-all", r#"note "$0" "nothing: it runs this test""#),
    (".ci/run", r#"note "$0" "nothing: it runs this test""#),
    (
        "actdctl",
        r#"[[ $* == top ]] || exec "$ACTDCTL" "$@"
note "actdctl top, which needs a terminal" "actdctl actors"
exec "$ACTDCTL" actors"#,
    ),
];

/// Returns the commands in the table "Start", and the lines of all blocks that are marked as `sh`.
fn commands(readme: &str) -> String {
    let start = readme.split("\n## Start\n").nth(1).and_then(|rest| rest.split("\n## ").next()).expect("the section");
    let rows = start.lines().filter(|line| line.starts_with("| **"));
    let in_table = rows.flat_map(|row| row.split('`').skip(1).step_by(2));
    let blocks = readme.split("```sh\n").skip(1).filter_map(|rest| rest.split("\n```").next());
    in_table.chain(blocks).collect::<Vec<_>>().join("\n")
}

#[test]
#[ignore = "needs root"]
fn all_commands_of_the_readme_work() {
    // The commands use fixed ports and leave a server running, so they get a network and process ids of their own.
    let isolated = || {
        let mut command = Command::new("unshare");
        command.args(["--user", "--map-root-user", "--net", "--pid", "--fork", "--kill-child", "--mount-proc"]);
        command
    };
    assert!(
        isolated().arg("true").stderr(Stdio::null()).status().is_ok_and(|status| status.success()),
        "`unshare` cannot create namespaces"
    );
    let commands = commands(include_str!("../../README.md"));
    for command in ["cargo run --release", "actdctl blame", "actdctl limit", "cargo test"] {
        assert!(commands.contains(command), "{command} is not among the commands:\n{commands}");
    }
    let dir = tempfile::tempdir().expect("create a directory");
    let script = |name: &str, body: &str| {
        let path = dir.path().join(name);
        let text = format!("#!/bin/bash\nnote() {{ echo \"$1 -> $2\" >>\"$REPLACED\"; }}\n{body}\n");
        fs::create_dir_all(path.parent().expect("a directory")).expect("create the directory");
        fs::write(&path, text).expect("write the script");
        fs::set_permissions(&path, fs::Permissions::from_mode(0o755)).expect("make the script executable");
    };
    for (name, body) in REPLACED {
        script(&if name.contains('/') { name.to_owned() } else { format!("bin/{name}") }, body);
    }
    symlink(common::programs().join("actd"), dir.path().join("bin/actd")).expect("create a link");
    // `actdctl doctor` fails if syncs are slow, which they are while the tests beside this one copy large files.
    let data = tempfile::tempdir_in(common::memory_dir()).expect("create a directory");
    symlink(data.path(), dir.path().join("default.etcd")).expect("create a link");
    // Each command is printed before it runs. The first one that fails ends the script.
    fs::write(dir.path().join("readme"), format!("set -ev -o pipefail\nip link set lo up\n{commands}\n"))
        .expect("write the commands");
    let path = format!("{}/bin:{}", dir.path().display(), std::env::var("PATH").unwrap_or_default());
    let replaced = dir.path().join("replaced");
    let run = isolated()
        .args(["timeout", "120", "bash", "readme"])
        .current_dir(dir.path())
        .env("PATH", path)
        .env("REPLACED", &replaced)
        .env("ACTDCTL", common::programs().join("actdctl"))
        .stdin(Stdio::null())
        .output()
        .expect("run the commands");
    let tail = |text: &[u8]| {
        let text = String::from_utf8_lossy(text).into_owned();
        let lines: Vec<&str> = text.lines().collect();
        lines[lines.len().saturating_sub(30)..].join("\n")
    };
    let log = |name: &str| fs::read(Path::new(dir.path()).join(name)).map(|text| tail(&text)).unwrap_or_default();
    assert!(
        run.status.success(),
        "{}\n--- errors and commands ---\n{}\n--- output ---\n{}\n--- actd.log ---\n{}",
        run.status,
        tail(&run.stderr),
        tail(&run.stdout),
        log("actd.log")
    );
    println!("replaced:\n{}", fs::read_to_string(replaced).expect("the list of replaced commands"));
}
