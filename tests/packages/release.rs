//! The parts of `.ci/release` that take seconds, and the programs that the other tests use.
//!
//! The tests pack the programs that cargo has built. `.ci/check-release` lets them use a release instead: `ACTD_DIST`
//! names the directory with its files, and `ACTD_PROGRAMS` that of its unpacked archive.

use std::{
    env, fs,
    path::{Path, PathBuf},
    process::Command,
};

/// The architecture of this machine, as packages name it.
pub const ARCH: &str = if cfg!(target_arch = "aarch64") { "arm64" } else { "amd64" };
pub const VERSION: &str = env!("CARGO_PKG_VERSION");

/// Returns the directory of the release, if one is tested.
pub fn dir() -> Option<PathBuf> {
    env::var_os("ACTD_DIST").map(PathBuf::from)
}

/// Runs a command that must succeed, and returns its output.
pub fn output(command: &mut Command) -> String {
    let done = command.output().unwrap_or_else(|e| panic!("{command:?}: {e}"));
    assert!(done.status.success(), "{command:?} failed: {}", String::from_utf8_lossy(&done.stderr));
    String::from_utf8_lossy(&done.stdout).into_owned()
}

/// The default URLs contain the name `localhost`.
#[test]
#[ignore = "too long for each change"]
fn server_starts_without_a_hosts_file() {
    let isolated = || {
        let mut command = Command::new("unshare");
        command.args(["--user", "--map-root-user", "--mount", "--net", "--pid", "--fork", "--kill-child"]);
        command
    };
    assert!(
        isolated().arg("true").output().is_ok_and(|done| done.status.success()),
        "`unshare` cannot create namespaces"
    );
    let dir = tempfile::tempdir().expect("create a directory");
    let script = r#"ip link set lo up; mount -t tmpfs none /etc
        "$0/actd" &
        until "$0/actdctl" --endpoints=localhost:2379 put greeting hello; do kill -0 $!; sleep 0.1; done"#;
    output(isolated().args(["timeout", "60", "bash", "-ec", script]).arg(common::programs()).current_dir(dir.path()));
}

#[test]
#[ignore = "too long for each change"]
fn archive_has_the_name_and_the_programs_of_etcd() {
    let dir = tempfile::tempdir().expect("create a directory");
    // Real programs take long to compress.
    for name in ["actd", "actdctl", "LICENSES.txt"] {
        fs::write(dir.path().join(name), name).expect("write a file");
    }
    let mut pack = Command::new(common::repository().join(".ci/packages/archive"));
    pack.args([dir.path(), Path::new("arm64"), dir.path()]).env("LICENCES", dir.path().join("LICENSES.txt"));
    output(pack.env("ETCD_VERSION", "3.7.5").env("SOURCE_DATE_EPOCH", "1790000000"));
    for (name, content) in
        [("etcd", "actd"), ("etcdctl", "actdctl"), ("etcdutl", "actdctl"), ("LICENSES.txt", "LICENSES.txt")]
    {
        let mut unpack = Command::new("tar");
        unpack.current_dir(dir.path()).args(["-xOf", "etcd-v3.7.5-linux-arm64.tar.gz"]);
        assert_eq!(output(unpack.arg(format!("etcd-v3.7.5-linux-arm64/{name}"))), content);
    }
}
