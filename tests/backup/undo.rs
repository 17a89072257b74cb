//! `undo` writes what it says, or refuses and names what works.

use common::Server;

use crate::backup::support::*;

#[test]
fn undo_goes_back_to_a_revision_and_counts_its_deletions() {
    let place = Place::directory();
    let server = place.start_server(&[]);
    put(&server, "/app/deleted", "1");
    let good = put(&server, "/app/changed", "2");
    run_on(&server, "del /app/deleted");
    put(&server, "/app/changed", "oops");
    let newest = put(&server, "/app/new", "3");
    let undo = format!("undo --prefix=/app/ --revision={good}");
    let from_store = run_on(&server, &format!("{undo} --dry-run"));
    let summary = format!("This reverts 3 keys to revision {good}: it restores 1, changes 1, and DELETES 1.\n");
    assert!(from_store.contains(&summary), "{from_store}");
    assert!(refused_by(&server, &format!("{undo} --since=@1")).contains("either --since TIME or --revision"));
    assert!(refused_by(&server, "undo --prefix=/app/ --revision=99").contains("future revision"));

    run_on(&server, "compaction now");
    place.wait_for_revision(newest);
    assert_eq!(run_on(&server, &format!("{undo} --dry-run")), from_store);
    let text = run_on(&server, &format!("{undo} --only-deleted --yes"));
    assert!(text.ends_with("it restores 1, changes 0, and deletes none.\nReverted 1 key.\n"), "{text}");
    assert_eq!(run_on(&server, "get /app/ --prefix --print-value-only"), "oops\n1\n3\n");

    // The revisions in the backup mean nothing to another cluster.
    let other = Server::start(&common::server_under_test(), &[]);
    (0..=good).for_each(|_| _ = put(&other, "/app/key", "other"));
    run_on(&other, "compaction now");
    let text = refused_by(&other, &format!("{undo} --yes --backup-url={}", place.url));
    assert!(text.contains("has no series for this cluster"), "{text}");
}

#[test]
fn after_a_compaction_undo_names_the_oldest_time_that_works() {
    let server = Server::start(&common::server_under_test(), &[]);
    let too_old = next_second();
    let revision = put(&server, "/app/key", "good");
    run_on(&server, "compaction now");
    next_second();
    run_on(&server, "del /app/key");
    let named_time = |since: u64| {
        let text = refused_by(&server, &format!("undo --prefix=/app/ --since=@{since}"));
        assert!(text.contains(&format!("Its oldest revision is {revision}.")), "{text}");
        text.split_once("The next available time in the store is ").expect("a time").1[..20].to_owned()
    };
    let time = named_time(too_old);
    assert_eq!(named_time(too_old - 600), time);
    run_on(&server, &format!("undo --prefix=/app/ --since={time} --yes"));
    assert_eq!(value(&server, "/app/key"), "good");
}

#[test]
fn undo_refuses_a_time_after_the_end_of_the_backup() {
    let place = Place::directory();
    let server = place.start_server(&[]);
    place.wait_for_revision(put(&server, "/app/key", "old"));
    run_on(&server, "limit actor backup state=paused");
    put(&server, "/app/key", "good");
    let since = next_second();
    put(&server, "/app/key", "bad");
    run_on(&server, "compaction now");
    let text = refused_by(&server, &format!("undo --prefix=/app/ --since=@{since} --yes"));
    assert!(text.contains("the backup ends at"), "{text}");
    assert_eq!(value(&server, "/app/key"), "bad");
}

#[test]
fn the_backup_does_not_answer_a_user_whom_the_cluster_refuses() {
    let place = Place::directory();
    let mut server = place.start_server(&[]);
    for args in
        ["put key value", "user add ann:hers", "user add root:secret", "user grant-role root root", "auth enable"]
    {
        run_on(&server, args);
    }
    let second = next_second();
    place.wait_for_second(second);
    // Now only the backup knows this second.
    server.restart();
    let get = format!("get key --at=@{second}");
    assert!(refused_by(&server, &format!("{get} --user=root:wrong")).contains("authentication failed"));
    assert!(refused_by(&server, &format!("{get} --user=ann:hers")).contains("permission denied"));
    assert!(refused_by(&server, &get).contains("user name is empty"));
    assert_eq!(run_on(&server, &format!("{get} --user=root:secret")), "key\nvalue\n");
}

#[test]
fn undo_does_not_read_the_backup_of_another_cluster_with_the_same_id() {
    let place = Place::directory();
    let mut server = place.start_server(&[]);
    put(&server, "/other", "value");
    let since = next_second();
    place.wait_for_second(since);
    server.terminate();
    std::fs::remove_dir_all(server.data_dir()).expect("delete the data");
    server.add_flags(&["--backup-url="]);
    server.restart();
    put(&server, "/app/key", "value");
    let text = refused_by(&server, &format!("undo --prefix=/app/ --since=@{since} --yes --backup-url={}", place.url));
    assert!(text.contains("has no series for this cluster"), "{text}");
}
