//! Several clusters at one URL: twins, copied disks, old disks and restored clusters.

use std::{path::Path, process::Command};

use common::{Server, eventually};

use crate::backup::support::*;

const SHORT_RULE: &str = "--backup-keep=every 1s for 1s, every 2s for 2s";

fn copy_dir(from: &Path, to: &Path) {
    assert!(Command::new("cp").arg("-a").arg(from).arg(to).status().expect("run cp").success());
}

/// Prepares a server that has the same ids as `original`.
fn twin_of(original: &Server, place: &Place) -> Server {
    let mut twin = Server::prepare_in(&std::env::temp_dir(), &common::server_under_test(), &[]);
    let url = format!("http://127.0.0.1:{}", original.peer_port);
    twin.add_flags(&[format!("--initial-advertise-peer-urls={url}"), format!("--initial-cluster=m0={url}")]);
    place.attach(&mut twin);
    twin
}

/// Starts a server, and another one on a copy of its disk. Both have the key `common`.
fn start_with_copy(place: &Place) -> (Server, Server) {
    let mut original = place.start_server(&[]);
    put(&original, "common", "value");
    original.terminate();
    let mut copy = twin_of(&original, place);
    copy_dir(&original.data_dir(), &copy.data_dir());
    original.restart();
    copy.restart();
    // One of them may begin a new series, which has no second before its base.
    let has_uploaded = |server: &Server| server.metric("actd_backup_newest_timestamp_seconds") > Some(0.0);
    eventually("both have uploaded", || has_uploaded(&original) && has_uploaded(&copy));
    eventually("each series has a base", || place.series().iter().all(|series| series["bases"][0].is_object()));
    (original, copy)
}

/// Checks that all commands name the same two histories. Returns the keys of each, separated by spaces.
fn keys_of_each_history(place: &Place) -> Vec<String> {
    let refusal = failure(place.run(&format!("restore --data-dir={}/restored", place.dir.path().display())));
    let choices: Vec<_> = refusal.split_whitespace().filter(|word| word.starts_with("--series=")).collect();
    assert_eq!(choices.len(), 2, "{refusal}");
    let listed = String::from_utf8_lossy(&place.run("backup list").stderr).into_owned();
    for text in [failure(place.run("backup verify")), listed] {
        assert!(choices.iter().all(|choice| text.contains(choice)), "{text}");
    }
    let keys_of = |choice: &&str| {
        assert!(stdout(place.run(&format!("backup verify {choice}"))).contains("is intact"));
        all_keys(&place.restore(choice)).1.into_keys().collect::<Vec<_>>().join(" ")
    };
    let mut keys: Vec<_> = choices.iter().map(keys_of).collect();
    keys.sort();
    keys
}

#[test]
fn the_writes_of_a_copied_disk_are_not_mixed_with_those_of_the_original() {
    let place = Place::directory();
    let (mut original, mut copy) = start_with_copy(&place);
    for (server, name) in [(&original, "a"), (&copy, "b")] {
        put(server, name, "value");
        put(server, "same", "last-write");
    }
    let second = next_second();
    // Now only the backup knows this second. Each cluster reads its own.
    for (server, name) in [(&mut original, "a"), (&mut copy, "b")] {
        let shipped = || server.metric("actd_backup_newest_timestamp_seconds");
        eventually("the second is shipped", || shipped() >= Some(second as f64));
        put(server, "later", "value");
        run_on(server, "compaction now");
        let keys = run_on(server, &format!("get a --from-key --keys-only --at=@{second}"));
        assert_eq!(keys.split_whitespace().collect::<Vec<_>>(), [name, "common", "same"]);
        let undone = run_on(server, &format!("undo --prefix= --since=@{second} --yes"));
        assert!(undone.starts_with("- later") && undone.contains("Reverted 1 key"), "{undone}");
    }
    original.terminate();
    copy.terminate();
    assert_eq!(keys_of_each_history(&place), ["a common same", "b common same"]);

    // Deleting one history leaves all that the other one needs.
    let name = place.series()[0]["name"].as_str().expect("a name").to_owned();
    stdout(place.run(&format!("backup delete --series={name} --yes")));
    assert_eq!(all_keys(&place.restore("")).1.len(), 3);
}

#[test]
fn a_copy_that_continues_the_series_of_a_running_member_gets_a_branch() {
    let place = Place::directory();
    let mut original = place.start_server(&["--backup-keep=every 1s for 1h, every 2s for 1h"]);
    place.wait_for_revision(put(&original, "common", "value"));
    let mut copy = twin_of(&original, &place);
    copy_dir(&original.data_dir(), &copy.data_dir());
    copy.restart();
    place.wait_for_revision(put(&copy, "b", "value"));
    copy.terminate();
    put(&original, "a", "value");
    eventually("the other cluster is reported", || {
        put(&original, "a", "value");
        problems(&original).contains("Another cluster writes to the same backup")
    });
    original.terminate();
    assert_eq!(keys_of_each_history(&place), ["a common", "b common"]);
}

#[test]
fn an_old_disk_neither_replaces_nor_deletes_the_newer_history() {
    let place = Place::directory();
    let mut server = place.start_server(&[]);
    put(&server, "common", "value");
    server.terminate();
    let old_disk = place.dir.path().join("old");
    copy_dir(&server.data_dir(), &old_disk);
    server.restart();
    put(&server, "a", "value");
    server.terminate();
    let files = place.files("");

    std::fs::remove_dir_all(server.data_dir()).expect("delete the data");
    copy_dir(&old_disk, &server.data_dir());
    server.add_flags(&[SHORT_RULE]);
    server.restart();
    write_until_thinned(&server, &place);
    server.terminate();
    assert!(files.iter().all(|file| file.exists()), "objects of the other history were deleted");
    assert_eq!(keys_of_each_history(&place), ["a common", "clock common"]);
}

#[test]
fn a_twin_with_the_same_ids_is_another_history() {
    let place = Place::directory();
    let mut first = place.start_server(&[]);
    let mut second = twin_of(&first, &place);
    second.restart();
    for (server, name) in [(&mut first, "a"), (&mut second, "b")] {
        put(server, name, "value");
        server.terminate();
    }
    assert_eq!(keys_of_each_history(&place), ["a", "b"]);
}

#[test]
fn a_restored_cluster_continues_the_history_without_a_question() {
    let place = Place::directory();
    let mut server = place.start_server(&[]);
    let good = put(&server, "key", "good");
    place.wait_for_second(next_second());
    put(&server, "key", "bad");
    server.terminate();

    // With the same token, the new cluster has the same id.
    std::fs::remove_dir_all(server.data_dir()).expect("delete the data");
    let (dir, port) = (server.data_dir(), server.peer_port);
    let flags = format!("--initial-cluster=m0=http://127.0.0.1:{port} --initial-cluster-token=etcd-cluster");
    stdout(place.run(&format!("restore --revision={good} {flags} --data-dir={}", dir.display())));
    server.restart();
    put(&server, "key", "better");
    server.terminate();
    assert_eq!(value(&place.restore(""), "key"), "better");
    assert_eq!(value(&place.restore(&format!("--revision={good}")), "key"), "good");
    let ambiguous = format!("restore --revision={} --data-dir={}/restored", good + 1, place.dir.path().display());
    assert!(failure(place.run(&ambiguous)).contains("choose with --series"));
    assert!(stdout(place.run("backup verify")).contains("is intact"));
}

#[test]
fn another_cluster_at_the_client_url_of_a_member_does_not_decide_what_a_time_means() {
    let other = Server::start(&common::server_under_test(), &[]);
    let server =
        Server::start(&common::server_under_test(), &[&format!("--advertise-client-urls={}", other.endpoint())]);
    (0..3).for_each(|_| _ = put(&other, "key", "value"));
    put(&server, "key", "good");
    let second = next_second();
    (0..3).for_each(|_| _ = put(&server, "key", "bad"));
    assert_eq!(run_on(&server, &format!("get key --at=@{second} --print-value-only")), "good\n");
}

/// Keeps a server with a short `--backup-keep` busy until it has deleted one of its own bases.
fn write_until_thinned(server: &Server, place: &Place) {
    let earlier = place.files("/bases/");
    // The log cannot tell: a base that is already in `earlier` may still get its line.
    let own_base = eventually("the member writes a new base", || {
        put(server, "clock", "tick");
        place.files("/bases/").into_iter().find(|base| !earlier.contains(base))
    });
    eventually("the member deletes its own old objects", || {
        put(server, "clock", "tick");
        !own_base.exists()
    });
}

#[test]
fn a_copy_does_not_delete_the_past_that_it_shares_with_the_original() {
    let place = Place::directory();
    let mut original = place.start_server(&[]);
    put(&original, "key", "good");
    let second = next_second();
    place.wait_for_second(second);
    put(&original, "key", "later");
    original.terminate();
    let mut copy = twin_of(&original, &place);
    copy_dir(&original.data_dir(), &copy.data_dir());
    // The copy starts first, so it continues the series.
    copy.restart();
    place.wait_for_revision(put(&copy, "key", "copy"));
    copy.terminate();
    original.restart();
    put(&original, "key", "newest");
    eventually("the original writes, too", || original.log().contains("belongs to a different history"));
    copy.add_flags(&[SHORT_RULE]);
    copy.restart();
    write_until_thinned(&copy, &place);
    assert_eq!(run_on(&original, &format!("get key --at=@{second} --print-value-only")), "good\n");
}

#[test]
fn a_series_without_epochs_is_neither_thinned_nor_taken_for_the_own() {
    let place = Place::directory();
    let mut server = place.start_server(&[]);
    put(&server, "key", "of-another-disk");
    let second = next_second();
    place.wait_for_second(second);
    server.terminate();
    // A member that does not know its epoch omits it in the names. Commands choose by names, so the content does not
    // matter.
    std::fs::remove_dir_all(place.path().join("ancestry")).expect("delete the links");
    for file in place.files("") {
        let name = file.to_string_lossy().rsplit_once('-').expect("an epoch").0.to_owned();
        std::fs::rename(&file, name).expect("rename an object");
    }
    let files = place.files("");
    server.add_flags(&[SHORT_RULE]);
    server.restart();
    write_until_thinned(&server, &place);
    let undo = refused_by(&server, &format!("undo --prefix= --since=@{second} --dry-run"));
    assert!(undo.contains("does not contain"), "{undo}");
    write_until_thinned(&server, &place);
    assert!(files.iter().all(|file| file.exists()), "objects without an epoch were deleted");
}
