//! A data directory that came from etcd keeps the database of that day. It must never replace the newer store.

use std::{fs, path::Path, process::Command};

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
    let mut export = Command::new(common::actdctl());
    export.arg("export").arg(server.dir().join("etcd")).arg("--data-dir").arg(server.data_dir());
    assert!(export.output().unwrap().status.success());
    fs::remove_dir_all(server.data_dir()).unwrap();
    copy_dir(&server.dir().join("etcd"), &server.data_dir());
    server.restart();
    runtime().block_on(put_keys(&server, 10, 10));
    server.terminate();
    server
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
    expect_start_failure(&server.data_dir(), &["importing the data of etcd", "CURRENT"]);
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
