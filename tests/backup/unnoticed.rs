//! Faults that would go unnoticed if nobody reported them, and reports of faults that do not exist.

use std::{fs, mem::MaybeUninit, path::PathBuf};

use actd_replica::backup::format_second;
use common::{Server, eventually};
use rand::RngExt;
use rustix::fs::{CWD, RenameFlags, inotify, renameat_with};

use crate::backup::support::*;

#[test]
fn a_local_time_at_a_change_of_the_clocks_is_refused() {
    let refusal = |time: &str| {
        let mut tool = actdctl("restore --from=file:///nowhere");
        failure(
            tool.arg(format!("--at={time}")).env("TZ", "CET-1CEST,M3.5.0,M10.5.0/3").output().expect("run the tool"),
        )
    };
    let text = refusal("2024-10-27 02:30:00");
    assert!(text.contains("use 2024-10-27T00:30:00Z or 2024-10-27T01:30:00Z"), "{text}");
    assert!(refusal("2024-03-31 02:30:00").contains("does not exist"));
    assert!(refusal("2024-10-27 03:00:00").contains("there is no backup"));
}

#[test]
fn list_shows_no_gap_that_another_series_covers() {
    // The names alone tell what a backup contains.
    let (place, mut names) = (Place::directory(), Vec::new());
    let mut list_with = |more: &[&'static str]| {
        names.extend_from_slice(more);
        for file in names.iter().map(|name| place.path().join(name)) {
            fs::create_dir_all(file.parent().expect("a directory")).expect("create a directory");
            fs::write(file, "").expect("create an object");
        }
        stdout(place.run("backup list"))
    };
    let first = ["9-c1-1/bases/0-5-4-10-10-1", "9-c1-1/changes/0/5-6-5-9-20-1", "9-c1-1/changes/0/6-7-6-50-60-1"];
    assert!(list_with(&first).contains("gap of 30 s"));
    assert!(list_with(&["19-c1-2/bases/0-6-5-20-20-2", "19-c1-2/changes/0/6-6-5-19-40-2"]).contains("gap of 10 s"));
    let text = list_with(&["19-c1-2/changes/0/6-6-5-40-55-2"]);
    assert!(!text.contains("gap"), "{text}");
}

#[test]
fn verify_goes_on_after_a_series_with_an_older_key() {
    let mut place = Place::directory();
    place.encrypt_with("a");
    let mut server = place.start_server(&[]);
    server.terminate();
    place.encrypt_with("b");
    server.restart();
    place.wait_for_revision(put(&server, "key", "value"));
    server.terminate();
    let text = stdout(place.run("backup verify"));
    assert!(text.contains("was not checked") && text.contains("The other series at"), "{text}");
    place.encrypt_with("a");
    assert!(failure(place.run("backup verify")).contains("it was encrypted with a different key"));
}

#[test]
#[ignore = "needs root or other programs"]
fn no_member_starts_on_a_directory_whose_restore_was_interrupted() {
    let strace = common::tool("strace");
    let place = Place::directory();
    let mut server = place.start_server(&[]);
    put(&server, "key", "value");
    server.terminate();
    let parent = place.dir.path().join("restored");
    let restore = format!("restore --initial-cluster=a=http://a:1,b=http://b:1 --data-dir={}", parent.display());
    // The tool is killed when it locks the store of the first member.
    let tool = place.dir.path().join("actdctl");
    std::os::unix::fs::symlink(common::server_under_test(), &tool).expect("create a link");
    let mut killed = std::process::Command::new(strace);
    killed.args(["-f", "-o", "/dev/null", "-e", "trace=flock", "-e", "inject=flock:signal=KILL"]).arg(tool);
    failure(killed.args(restore.split(' ')).arg(format!("--from={}", place.url)).output().expect("run strace"));

    for name in ["a.etcd", "b.etcd"] {
        let flag = format!("--data-dir={}", parent.join(name).display());
        let mut member = Server::prepare_in(&std::env::temp_dir(), &common::server_under_test(), &[&flag]);
        member.spawn();
        eventually("the member refuses to start", || {
            assert!(common::http_get(member.client_port, "/health").is_none(), "{name} starts without data");
            member.log().contains("a restore into it was interrupted")
        });
    }
    stdout(place.run(&restore));
}

#[test]
fn a_new_base_follows_a_hole_in_the_changes() {
    let place = Place::directory();
    let server = place.start_server(&[]);
    place.wait_for_revision(put(&server, "key", "before"));
    // While a file system is not mounted, an empty directory is in its place.
    let other = place.dir.path().join("other");
    fs::create_dir(&other).expect("create a directory");
    let exchange = || renameat_with(CWD, &other, CWD, place.path(), RenameFlags::EXCHANGE).expect("exchange the paths");
    exchange();
    let hidden = put(&server, "hidden", "value");
    eventually("the change is written", || place.series().iter().any(|series| series["newest_revision"] == hidden));
    exchange();
    place.wait_for_revision(put(&server, "key", "after"));
    let get = format!("restore --data-dir={}/restored", place.dir.path().display());
    eventually("the newest state can be restored", || place.run(&get).status.success());
    assert_eq!(all_keys(&place.restore("")), all_keys(&server));
}

/// A member can be killed after any deletion. So this repeats its deletions in a copy, and checks the copy after each
/// one.
#[test]
fn an_interrupted_deletion_of_old_objects_leaves_no_hole() {
    let (place, copy) = (Place::directory(), Place::directory());
    let mut server = place.start_server(&["--backup-keep=every 1s for 1h, every 2s for 1h"]);
    (0..8).for_each(|_| place.wait_for_revision(put(&server, "key", "value")));
    server.terminate();
    let in_copy = |file: &PathBuf| copy.path().join(file.strip_prefix(place.path()).expect("a file of the backup"));
    let events = inotify::init(inotify::CreateFlags::NONBLOCK).expect("create a queue of events");
    for file in place.files("") {
        fs::create_dir_all(in_copy(&file).parent().expect("a directory")).expect("create a directory");
        fs::copy(&file, in_copy(&file)).expect("copy an object");
        inotify::add_watch(&events, file.parent().expect("a directory"), inotify::WatchFlags::DELETE).expect("watch");
    }
    // The rule takes effect when all these objects are too old, so that they are deleted at once.
    let changes = place.files("/changes/");
    (0..4).for_each(|_| _ = next_second());
    server.add_flags(&["--backup-keep=every 1s for 1s, every 2s for 2s"]);
    server.restart();
    eventually("the old changes are deleted", || {
        put(&server, "key", "value");
        !changes.iter().any(|file| file.exists())
    });
    drop(server);
    fs::create_dir(copy.path().join("ancestry")).expect("create a directory");
    for file in [place.files("/bases/"), files_below(&place.path().join("ancestry"))].concat() {
        fs::copy(&file, in_copy(&file)).expect("copy an object");
    }

    let mut buffer = [MaybeUninit::uninit(); 4096];
    let (mut events, mut deletions) = (inotify::Reader::new(events, &mut buffer), 0);
    while let Ok(event) = events.next() {
        let name = event.file_name().and_then(|name| name.to_str().ok()).unwrap_or("none");
        if let Some(file) = changes.iter().find(|file| file.ends_with(name)) {
            fs::remove_file(in_copy(file)).expect("delete an object");
            deletions += 1;
            stdout(copy.run("backup verify"));
        }
    }
    assert_eq!(deletions, changes.len());
}

fn has_plain_text(place: &Place) -> bool {
    // The byte after the name and the version of the format tells whether an object is encrypted.
    place.files("").iter().any(|file| fs::read(file).is_ok_and(|content| content[12] == 0))
}

#[test]
#[ignore = "slow"]
fn a_member_without_the_key_writes_nothing_into_an_encrypted_backup() {
    let mut place = Place::directory();
    place.encrypt_with("a");
    let mut server = place.start_server(&[]);
    server.terminate();
    server.add_flags(&["--backup-key-file="]);
    server.restart();
    put(&server, "password", "correct-horse");
    eventually("the problem is reported", || {
        assert!(!has_plain_text(&place), "an object is not encrypted");
        problems(&server).contains("it is encrypted; set --backup-key-file")
    });
    server.terminate();
    assert!(!has_plain_text(&place), "an object is not encrypted");
}

#[test]
fn members_with_other_settings_are_reported_and_write_no_plain_text() {
    let (mut place, mut elsewhere) = (Place::directory(), Place::directory());
    place.encrypt_with("a");
    elsewhere.encrypt_with("b");
    let mut servers = place.prepare_cluster();
    servers[2].add_flags(&["--backup-key-file="]);
    common::start_all(&mut servers);
    place.wait_for_revision(put(&servers[0], "password", "correct-horse"));
    servers[2].terminate();
    assert!(!has_plain_text(&place), "an object is not encrypted");

    let other_key = format!("--backup-key-file={}", elsewhere.key_file.as_ref().expect("a key").display());
    for (flag, text) in [
        (String::from("--backup-key-file="), "n2 has no --backup-key-file"),
        (other_key, "n2 has a different key"),
        (format!("--backup-url={}", elsewhere.url), "n2 has a different --backup-url"),
    ] {
        servers[2].add_flags(&[flag]);
        servers[2].restart();
        eventually(text, || problems(&servers[0]).contains(text));
    }
}

#[test]
#[ignore = "slow"]
fn a_member_with_a_damaged_table_says_so_and_leaves_the_backup_to_others() {
    let place = Place::directory();
    let mut servers = place.prepare_cluster();
    servers.iter_mut().for_each(|server| server.add_flags(&["--backup-keep=every 1s for 1h, every 2s for 1h"]));
    common::start_all(&mut servers);
    common::calls::block_on(async {
        let client = client(&servers);
        for key in 0..40 {
            let mut value = vec![0_u8; 10_000];
            random().fill(&mut value[..]);
            client.put(key.to_string(), value).await.expect("put");
        }
    });
    place.wait_for_revision(41);
    let damaged = shipping_member(&servers);
    run_on(&servers[damaged], "defrag");
    servers[damaged].terminate();
    let files = files_below(&servers[damaged].data_dir()).into_iter();
    let tables = files.filter(|file| file.parent().is_some_and(|dir| dir.ends_with("tables")));
    // A table that was replaced just before the stop may still be there. Only the store knows which one is in use.
    for table in tables.filter(|file| file.metadata().expect("read the size").len() > 200_000) {
        let mut content = fs::read(&table).expect("read the table");
        content[200_000] ^= 1;
        fs::write(table, content).expect("write the table");
    }
    servers[damaged].restart_without_health_check();

    let writer = &servers[(damaged + 1) % 3];
    eventually("the member reports the damage", || {
        put(writer, "key", "value");
        let text = problems(&servers[damaged]);
        assert!(!text.contains("backup is behind"), "{text}");
        text.contains("[!]critical") && text.contains("A store file is damaged")
    });
    let revision = put(writer, "key", "last");
    eventually("another member writes a base, and this one stops shipping", || {
        put(writer, "clock", "tick");
        // At the start, two members may each have begun a series.
        let series = place.series();
        let mut bases = series.iter().filter_map(|series| series["bases"].as_array()).flatten();
        bases.any(|base| base["revision"].as_i64() > Some(revision)) && !is_shipping(&servers[damaged])
    });
}

#[test]
fn a_user_who_was_deleted_while_the_shipper_hung_does_not_come_back() {
    let place = Place::directory();
    let mut servers = place.prepare_cluster();
    common::start_all(&mut servers);
    run_on(&servers[0], "user add ann:secret");
    let revision = put(&servers[0], "key", "value");
    place.wait_for_revision(revision);
    let hung = shipping_member(&servers);
    run_on(&servers[hung], "limit actor backup state=paused");
    let other = &servers[(hung + 1) % 3];
    run_on(other, "user delete ann");
    // The third member may take over, so it must also have applied the deletion before the next second.
    value(&servers[(hung + 2) % 3], "key");
    let second = next_second();
    run_on(other, "role add reader");
    servers[hung].kill();
    place.wait_for_second(second);

    let output = place.run(&format!("restore --at=@{second} --data-dir={}/restored", place.dir.path().display()));
    // On a slow machine, another member may have taken over in time.
    let flag = if output.status.success() {
        format!("--at=@{second}")
    } else {
        assert!(failure(output).contains(&format!("restore --revision={revision} from after it")));
        format!("--revision={revision}")
    };
    assert_eq!(run_on(&place.restore(&flag), "user list"), "");
}

#[test]
#[ignore = "slow"]
fn limits_and_budgets_are_restored() {
    let place = Place::directory();
    let mut server = place.start_server(&[]);
    run_on(&server, "limit prefix /events/ keys=7");
    let revision = put(&server, "key", "first");
    place.wait_for_revision(revision);
    place.wait_for_revision(put(&server, "key", "second"));
    place.wait_for_revision(put(&server, "key", "third"));
    let [_, before] = [(); 2].map(|()| next_second());
    // No write follows this change.
    run_on(&server, "limit owner alice weight=50");
    run_on(&server, "limit gate proposals slots=2000");
    let budgets = run_on(&server, "limit");
    // A restored cluster does not continue this.
    run_on(&server, "limit gate proposals slots=5 --for=1h");
    let [_, second] = [(); 2].map(|()| next_second());
    place.wait_for_second(second);
    server.terminate();
    assert_eq!(run_on(&place.restore(""), "limit"), budgets);
    assert_eq!(run_on(&place.restore(&format!("--at={}", format_second(second))), "limit"), budgets);
    for flag in [format!("--revision={revision}"), format!("--at={}", format_second(before))] {
        let earlier = run_on(&place.restore(&flag), "limit");
        assert!(earlier.contains("/events/") && !earlier.contains("alice"), "{flag}: {earlier}");
    }
}

#[test]
#[ignore = "slow"]
fn a_separate_directory_on_each_machine_is_a_problem() {
    let place = Place::directory();
    let mut servers = place.prepare_cluster();
    // The same URL leads to another directory in each process.
    let dirs: Vec<_> = servers.iter().map(|server| server.dir().to_owned()).collect();
    for (server, dir) in servers.iter_mut().zip(dirs) {
        server.working_dir = Some(dir);
        server.add_flags(&["--backup-url=file:///proc/self/cwd/backup"]);
    }
    common::start_all(&mut servers);
    let is_reported = |server: &&Server| problems(server).contains("cannot see the latest changes in the backup");
    eventually("both other members report it", || servers.iter().filter(is_reported).count() == 2);
}
