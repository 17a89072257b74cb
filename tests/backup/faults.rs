//! Targets that are away, damaged objects, wrong keys and credentials, and clusters that begin again.

use std::{fs, path::Path};

use actd_replica::backup::{current_second, format_second};
use common::{Server, eventually};
#[cfg(feature = "cloud")]
use rand::RngExt;
use rustix::{
    fs::{CWD, RenameFlags, renameat_with},
    process::{Pid, Signal, kill_process},
};

use crate::backup::support::*;

#[test]
fn the_backup_catches_up_after_its_target_was_away() {
    let place = Place::directory();
    let server = place.start_server(&[]);
    // Nothing can be created below a file.
    let moved = place.dir.path().join("moved");
    fs::File::create_new(&moved).expect("create a file");
    // Exchange both at once. Otherwise the server could create a new directory in between.
    let exchange = || renameat_with(CWD, &moved, CWD, place.path(), RenameFlags::EXCHANGE).expect("exchange the paths");
    exchange();
    let overwritten = put(&server, "key", "first");
    let newest = put(&server, "key", "second");
    run_on(&server, "compaction --physical now");
    eventually("the problem is reported", || {
        problems(&server).contains("The continuous backup is behind: nothing was written for")
    });
    assert_eq!(server.metric(r#"actd_problem{problem="backup_late",severity="warning"}"#), Some(1.0));

    exchange();
    place.wait_for_revision(newest);
    eventually("the problem ends", || !problems(&server).contains("backup"));
    assert_eq!(value(&place.restore(&format!("--revision={overwritten}")), "key"), "first");
    let restored = place.restore("");
    assert_eq!(value(&restored, "key"), "second");
    let old_read = actdctl(&format!("get key --rev={overwritten} --endpoints={}", restored.endpoint())).output();
    assert!(failure(old_read.expect("run the tool")).contains("compacted"));
}

#[test]
fn a_restart_continues_the_series_and_a_new_cluster_does_not() {
    let place = Place::directory();
    let mut server = place.start_server(&[]);
    put(&server, "key", "old");
    server.kill();
    server.restart();
    place.wait_for_revision(put(&server, "key", "older"));
    assert_eq!(place.series().len(), 1);
    let old_series = place.series()[0]["name"].as_str().expect("a name").to_owned();

    // The new cluster has the same ID, and is ahead of the backup when it first looks at it.
    server.terminate();
    fs::remove_dir_all(server.data_dir()).expect("delete the data");
    server.add_flags(&["--backup-url="]);
    server.restart();
    let revision = (0..12).map(|_| put(&server, "key", "new")).max().expect("a revision");
    server.terminate();
    place.attach(&mut server);
    server.restart();
    place.wait_for_revision(revision);
    assert_eq!(place.series().len(), 2);
    let new_series = place.series()[1]["name"].as_str().expect("a name").to_owned();
    assert_eq!(value(&place.restore(&format!("--series={new_series}")), "key"), "new");
    assert_eq!(value(&place.restore(&format!("--series={old_series}")), "key"), "older");
}

#[test]
fn a_member_that_has_lost_its_disk_neither_deletes_nor_hides_its_earlier_data() {
    let place = Place::directory();
    let mut server = place.start_server(&[]);
    put(&server, "key", "old");
    server.terminate();
    let (old_files, old_series) = (place.files(""), place.series()[0]["name"].as_str().expect("a name").to_owned());
    fs::remove_dir_all(server.data_dir()).expect("delete the data");
    server.add_flags(&["--backup-keep=every 1s for 1s, every 2s for 2s"]);
    server.restart();
    write_until_bases(&server, 1);
    let own_base = place.files("/bases/").into_iter().find(|base| !old_files.contains(base)).expect("a new base");
    eventually("the new cluster deletes its own old objects", || {
        put(&server, "key", "new");
        !own_base.exists()
    });
    server.terminate();
    assert!(old_files.iter().all(|file| file.exists()), "objects of the earlier cluster were deleted");
    let text = failure(place.run(&format!("restore --data-dir={}/restored", place.dir.path().display())));
    assert!(text.contains("recreated") && text.contains(&format!("--series={old_series}")), "{text}");
    assert_eq!(value(&place.restore(&format!("--series={old_series}")), "key"), "old");

    let delete = format!("backup delete --series={old_series}");
    assert!(failure(place.run(&delete)).contains("nothing was deleted"));
    stdout(place.run(&format!("{delete} --yes")));
    assert_eq!((place.series().len(), value(&place.restore(""), "key")), (1, "new".to_owned()));
}

fn flip_a_bit(file: &Path) {
    let mut content = fs::read(file).expect("read the object");
    let position = content.len() - 20;
    content[position] ^= 1;
    fs::write(file, content).expect("write the object");
}

#[test]
fn damage_is_found_and_never_restored() {
    let place = Place::directory();
    let mut server = place.start_server(&["--backup-keep=every 1s for 1h, every 2s for 1h"]);
    place.wait_for_revision(put(&server, "key", "first"));
    let second = put(&server, "key", "second");
    eventually("a base with both puts", || {
        place.series()[0]["bases"].as_array().is_some_and(|bases| bases.iter().any(|base| base["revision"] == second))
    });
    server.terminate();
    let has_revision = |file: &&std::path::PathBuf| {
        file.file_name().and_then(|name| name.to_str()?.split('-').nth(2)) == Some(&second.to_string())
    };

    // An older base and its changes replace damaged bases.
    place.files("/bases/").iter().filter(has_revision).for_each(|base| flip_a_bit(base));
    assert!(failure(place.run("backup verify")).contains("is damaged: a checksum is wrong"));
    assert_eq!(value(&place.restore(""), "key"), "second");

    let changes = place.files("/changes/");
    flip_a_bit(changes.iter().find(has_revision).expect("the changes of the second put"));
    let target = place.dir.path().join("restored");
    let text = failure(place.run(&format!("restore --data-dir={}", target.display())));
    assert!(text.contains("no other object replaces it"), "{text}");
    assert!(!target.exists(), "a failed restore leaves nothing behind");
    assert_eq!(value(&place.restore(&format!("--revision={}", second - 1)), "key"), "first");
}

#[test]
fn old_objects_are_deleted() {
    let place = Place::directory();
    let server = place.start_server(&["--backup-keep=every 1s for 3s, every 2s for 4s"]);
    put(&server, "key", "kept");
    let (first_base, first_changes) = (place.files("/bases/")[0].clone(), place.files("/changes/")[0].clone());
    let first_second = next_second();
    // Deletions have a low priority, so the time alone does not tell how far they have come.
    let is_thinned = || {
        let oldest = place.series().first().and_then(|series| series["bases"][0]["time"].as_str().map(str::to_owned));
        oldest > Some(format_second(first_second))
    };
    eventually("the first objects are deleted", || {
        put(&server, "clock", &current_second().to_string());
        !first_base.exists() && !first_changes.exists() && current_second() > first_second + 9 && is_thinned()
    });
    drop(server);
    let text =
        failure(place.run(&format!("restore --at=@{first_second} --data-dir={}/restored", place.dir.path().display())));
    assert!(text.contains("the backup does not contain") && text.contains("the nearest available time"), "{text}");
    assert_eq!(value(&place.restore(""), "key"), "kept");
    assert!(stdout(place.run("backup verify")).contains("is intact"));
}

#[test]
fn nothing_is_deleted_while_the_base_that_replaces_it_is_damaged() {
    let place = Place::directory();
    let mut server = place.start_server(&["--backup-keep=every 1s for 1h, every 2s for 1h"]);
    write_until_bases(&server, 4);
    server.terminate();
    let bases = place.files("/bases/");
    bases[1..].iter().for_each(|base| flip_a_bit(base));
    server.add_flags(&["--backup-keep=every 1s for 4s, every 2s for 2s"]);
    server.restart();
    eventually("the damage is reported", || {
        assert!(bases[0].exists(), "the only good base of that time was deleted");
        problems(&server).contains("is damaged: a checksum is wrong")
    });
    assert!(bases[0].exists());
}

#[test]
fn an_encrypted_backup_needs_its_key() {
    let mut place = Place::directory();
    place.encrypt_with("a");
    let mut server = place.start_server(&[]);
    put(&server, "password", "correct-horse");
    server.terminate();
    for file in place.files("") {
        assert!(!String::from_utf8_lossy(&fs::read(file).expect("read the object")).contains("horse"));
    }
    assert_eq!(value(&place.restore(""), "password"), "correct-horse");
    place.encrypt_with("b");
    assert!(failure(place.run("backup verify")).contains("it was encrypted with a different key"));
    let key_file = place.key_file.take();
    assert!(failure(place.run("backup verify")).contains("it is encrypted; set --backup-key-file"));

    // A new key begins a new series, which can be restored without the old key.
    place.key_file = key_file;
    server.restart();
    place.wait_for_revision(put(&server, "password", "new"));
    assert_eq!((place.series().len(), value(&place.restore(""), "password")), (2, "new".to_owned()));
}

#[cfg(feature = "cloud")]
#[test]
#[ignore = "needs root or other programs"]
fn wrong_credentials_are_reported_but_not_shown() {
    let (place, _minio) = s3::start();
    let mut server = Server::prepare_in(&std::env::temp_dir(), &common::server_under_test(), &[]);
    place.attach(&mut server);
    server.env.extend([("AWS_ACCESS_KEY_ID", s3::ACCESS_KEY), ("AWS_SECRET_ACCESS_KEY", "wrong-key-of-the-test")]);
    server.restart();
    // The base is uploaded in several parts.
    common::calls::block_on(async {
        let client = client(std::slice::from_ref(&server));
        for key in 0..18 {
            let mut value = vec![0_u8; 1 << 20];
            random().fill(&mut value[..]);
            client.put(key.to_string(), value).await.expect("put");
        }
    });
    eventually("the problem is reported", || problems(&server).contains("SignatureDoesNotMatch"));
    let pages = ["/metrics", "/debug/vars", "/cluster", "/revision"]
        .map(|path| common::http_get(server.client_port, path).expect(path));
    assert!(!(pages.concat() + &server.log()).contains("key-of-the-test"));

    server.kill();
    place.attach(&mut server);
    server.restart();
    place.wait_for_revision(19);
    assert!(all_keys(&place.restore("")) == all_keys(&server));
}

#[test]
fn a_paused_member_gives_no_wrong_times() {
    let place = Place::directory();
    let mut servers = place.prepare_cluster();
    common::start_all(&mut servers);
    place.wait_for_revision(put(&servers[0], "key", "0"));
    let paused = shipping_member(&servers);
    let (pid, other) = (Pid::from_raw(servers[paused].pid() as i32).expect("a process ID"), &servers[(paused + 1) % 3]);
    kill_process(pid, Signal::STOP).expect("pause the member");
    let (paused_at, mut values) = (current_second(), Vec::new());
    let is_shipping = |i: usize| {
        i != paused && servers[i].metric("actd_backup_newest_timestamp_seconds") > Some(paused_at as f64 + 3.0)
    };
    eventually("another member now uploads", || {
        let value = values.len().to_string();
        let is_written = actdctl(&format!("put key {value} --endpoints={}", other.endpoint()))
            .output()
            .expect("run the tool")
            .status
            .success();
        // All running members have applied the put before the next second.
        if is_written && (0..3).all(|i| i == paused || self::value(&servers[i], "key") == value) {
            values.push((next_second(), value));
        }
        values.len() > 2 && (0..3).any(is_shipping)
    });
    // The last second has only just begun, and the paused member will know nothing about it.
    place.wait_for_second(values.last().expect("a second").0);
    kill_process(pid, Signal::CONT).expect("continue the member");
    let newest = put(&servers[paused], "key", "last");
    place.wait_for_revision(newest);
    servers.iter_mut().for_each(|server| _ = server.terminate());
    for (second, value) in values {
        assert_eq!(
            stdout(place.run(&format!(
                "get key --at=@{second} --print-value-only --endpoints=unix:///nowhere --command-timeout=1ms"
            )))
            .trim(),
            value
        );
    }
}
