//! A data directory that came from etcd keeps the database of that day. It must never replace the newer store.

use std::{
    fs,
    os::unix::process::CommandExt,
    path::{Path, PathBuf},
    process::Command,
};

use common::{Client, Server, calls::get_all};

use crate::{
    recovery::damaged_data::{copy_dir, expect_start_failure, put_keys, runtime},
    support::start,
};

/// Returns a stopped member that has imported 10 keys, and then has written 10 more. The directory from before the
/// import is beside its data directory, as `etcd`.
fn moved_member() -> Server {
    let mut server = start(&[]);
    runtime().block_on(put_keys(&server, 0, 10));
    server.terminate();
    export(&server, "etcd");
    fs::remove_dir_all(server.data_dir()).unwrap();
    copy_dir(&server.dir().join("etcd"), &server.data_dir());
    server.restart();
    runtime().block_on(put_keys(&server, 10, 10));
    server.terminate();
    server
}

/// Writes the data of a stopped member as a data directory of etcd, beside its own. Returns its path.
fn export(server: &Server, name: &str) -> PathBuf {
    let target = server.dir().join(name);
    let mut export = Command::new(common::actdctl());
    export.arg("export").arg(&target).arg("--data-dir").arg(server.data_dir());
    assert!(export.output().unwrap().status.success());
    target
}

fn count_keys(server: &Server) -> i64 {
    runtime().block_on(async { Client::connect(server).await.range(get_all()).await.unwrap().count })
}

#[test]
fn a_start_without_the_file_current_deletes_nothing() {
    let mut server = moved_member();
    let stores = server.data_dir().join("member/store");
    let name = fs::read_to_string(stores.join("CURRENT")).unwrap().trim().to_owned();
    let store_id = || fs::read(stores.join(&name).join("format")).unwrap();
    let id_before = store_id();
    // The advice must not name a store that a snapshot has left behind.
    fs::create_dir(stores.join("999")).unwrap();
    let advice = format!("echo {name} > {}", stores.join("CURRENT").display());
    for lost_file in ["CURRENT", "APPLIED"] {
        fs::remove_file(stores.join(lost_file)).unwrap();
        expect_start_failure(&server.data_dir(), &["CURRENT is missing", &advice]);
    }
    assert!(Command::new("sh").args(["-c", &advice]).status().unwrap().success());
    server.restart();
    assert_eq!((count_keys(&server), store_id()), (20, id_before));
}

#[test]
fn an_interrupted_import_begins_again() {
    let mut server = moved_member();
    fs::remove_dir_all(server.data_dir()).unwrap();
    copy_dir(&server.dir().join("etcd"), &server.data_dir());
    // The last step fails, when the store is complete.
    let obstacle = server.data_dir().join("member/store/CURRENT.new");
    fs::create_dir_all(&obstacle).unwrap();
    expect_start_failure(&server.data_dir(), &["importing etcd's data", "CURRENT"]);
    fs::remove_dir(obstacle).unwrap();
    server.restart();
    assert_eq!(count_keys(&server), 10);
}

#[test]
fn only_a_copy_of_the_old_database_is_restored() {
    let server = moved_member();
    let snap = server.data_dir().join("member/snap");
    let restore = |file: &Path| {
        let mut tool = Command::new(common::actdctl());
        tool.args(["snapshot", "restore", "--skip-hash-check", "--data-dir"]).arg(server.dir().join("restored"));
        tool.arg(file).current_dir(&snap).output().unwrap()
    };
    let link = server.dir().join("link");
    std::os::unix::fs::symlink(snap.join("db"), &link).unwrap();
    for file in [&snap.join("db"), Path::new("db"), &link] {
        let output = restore(file);
        let error = String::from_utf8_lossy(&output.stderr);
        assert!(!output.status.success() && error.contains("such a copy is accepted"), "{output:?}");
    }
    assert!(restore(&server.dir().join("etcd/member/snap/db")).status.success());
}

#[test]
fn a_database_ahead_of_its_log_is_imported_only_when_the_log_has_caught_up() {
    let mut server = moved_member();
    let newer = export(&server, "newer");
    let replace_log = |from: &Path| {
        fs::remove_dir_all(server.data_dir().join("member/wal")).unwrap();
        copy_dir(&from.join("member/wal"), &server.data_dir().join("member/wal"));
    };
    fs::remove_dir_all(server.data_dir()).unwrap();
    copy_dir(&newer, &server.data_dir());
    replace_log(&server.dir().join("etcd"));
    // The second start shows that the first one has kept no copy.
    for _ in 0..2 {
        expect_start_failure(&server.data_dir(), &["cannot import", "Start etcd once", "stop it cleanly"]);
    }
    replace_log(&newer);
    server.restart();
    assert_eq!(count_keys(&server), 20);
}

#[test]
fn a_snapshot_of_a_newer_etcd_is_not_restored() {
    let server = moved_member();
    let etcd_dir = server.dir().join("etcd");
    let mut migrate = Command::new(common::actdctl());
    migrate.arg0("etcdutl").args(["migrate", "--force", "--target-version=3.8", "--data-dir"]).arg(&etcd_dir);
    common::run_with_input(&mut migrate, "").unwrap();
    let restored = server.dir().join("restored");
    let mut restore = Command::new(common::actdctl());
    restore.args(["snapshot", "restore", "--skip-hash-check", "--data-dir"]).arg(&restored);
    let error = common::run_with_input(restore.arg(etcd_dir.join("member/snap/db")), "").unwrap_err();
    assert!(error.contains("is 3.8.0") && error.contains("etcdctl downgrade enable 3.7"), "{error}");
    assert!(!restored.exists());
}
