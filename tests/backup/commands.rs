//! The options of `restore`, and the commands that look at the past without a restore.

use std::{
    io::{BufRead, BufReader, Read, Write},
    process::Stdio,
};

use actd_replica::backup::format_second;
use common::Server;

use crate::backup::support::*;

/// Writes some keys, and then makes a mess of them. Returns the second in between.
fn write_and_damage(server: &Server) -> u64 {
    let lease = run_on(server, "lease grant 600").split(' ').nth(1).expect("an ID").to_owned();
    for args in ["/app/a 1", "/app/b 2", "/app/same 3", "/other 4", &format!("/app/lock me --lease={lease}")] {
        run_on(server, &format!("put {args}"));
    }
    let second = next_second();
    for args in [
        "del /app/a",
        "put /app/b oops",
        "put /app/c new",
        "put /app/same 3",
        "put /other 5",
        &format!("lease revoke {lease}"),
    ] {
        run_on(server, args);
    }
    second
}

fn check_looks_at_the_past(server: &Server, second: u64) {
    let time = format_second(second);
    assert_eq!(run_on(server, &format!("get /app/a --at={time}")), "/app/a\n1\n");
    assert_eq!(run_on(server, &format!("get /app/c --at={time}")), "");
    assert_eq!(
        run_on(server, &format!("get /app/ --prefix --order=DESCEND --limit=2 --print-value-only --at={time}")),
        "3\nme\n"
    );
    let diff = run_on(server, &format!("diff --from={time} --prefix=/app/"));
    let expected = "- /app/a \"1\"\n~ /app/b \"2\" -> \"oops\"\n+ /app/c \"new\"\n- /app/lock \"me\" (lease ";
    assert!(diff.starts_with(expected) && diff.lines().count() == 4, "{diff}");
    assert_eq!(run_on(server, &format!("diff --from={time} --to={time}")), "");
}

#[test]
fn the_past_is_read_from_the_store_without_a_backup() {
    let server = Server::start(&common::server_under_test(), &[]);
    let second = write_and_damage(&server);
    check_looks_at_the_past(&server, second);
    run_on(&server, "compaction now");
    let refused = |args: &str| refused_by(&server, args);
    let text = refused(&format!("get /app/a --at=@{second}"));
    assert!(text.contains("the store has compacted it, and the cluster has no --backup-url"), "{text}");
    assert!(refused("get /app/a --at=2020-01-01T00:00:00Z").contains("no member knows the revision"));
    assert!(refused("get /app/a --at=2999-01-01T00:00:00Z").contains("is in the future"));
    assert!(refused("get /app/a --at=noon").contains("cannot parse the time"));
}

#[test]
fn a_compacted_past_is_read_from_the_backup_and_put_back() {
    let place = Place::directory();
    let mut server = place.start_server(&[]);
    let second = write_and_damage(&server);
    run_on(&server, "compaction --physical now");
    place.wait_for_second(second);
    check_looks_at_the_past(&server, second);

    let undo = format!("undo --prefix=/app/ --since=@{second} --endpoints={}", server.endpoint());
    let before = all_keys(&server);
    assert!(
        stdout(actdctl(&format!("{undo} --dry-run")).output().expect("run the tool")).contains("This reverts 3 keys")
    );
    assert!(failure(actdctl(&undo).output().expect("run the tool")).contains("nothing was written"));
    assert_eq!(all_keys(&server), before);

    // Somebody changes a key while the tool waits for the answer.
    let mut tool = actdctl(&undo).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("run the tool");
    let (mut output, mut text) = (BufReader::new(tool.stdout.take().expect("a pipe")), String::new());
    while !text.contains("Continue?") {
        assert!(output.read_line(&mut text).expect("read the output") > 0, "{text}");
    }
    run_on(&server, "put /app/b mine");
    tool.stdin.take().expect("a pipe").write_all(b"y\n").expect("answer");
    output.read_to_string(&mut text).expect("read the output");
    assert!(!tool.wait().expect("the tool ends").success());
    assert!(text.contains("/app/lock was not reverted, because its lease no longer exists\n"), "{text}");
    assert!(
        text.ends_with("/app/b was not reverted, because it changed in the meantime\nReverted 2 keys.\n"),
        "{text}"
    );
    assert_eq!(run_on(&server, "get / --prefix"), "/app/a\n1\n/app/b\nmine\n/app/same\n3\n/other\n5\n");

    // The backup also answers without a cluster.
    server.kill();
    assert_eq!(
        stdout(place.run(&format!("get /other --at=@{second} --endpoints={}", server.endpoint()))),
        "/other\n4\n"
    );
}

#[test]
fn restored_members_keep_logins_and_can_raise_their_revision() {
    let place = Place::directory();
    let mut server = place.start_server(&[]);
    for args in ["put key value", "user add root:secret", "user grant-role root root", "auth enable"] {
        run_on(&server, args);
    }
    server.terminate();
    let restored = place.restore("--bump-revision=1000");
    let get = |flags: &str| {
        actdctl(&format!("get key -w fields {flags} --endpoints={}", restored.endpoint()))
            .output()
            .expect("run the tool")
    };
    assert!(failure(get("")).contains("user name is empty"));
    let fields = stdout(get("--user=root:secret"));
    assert!(fields.contains("\"Revision\" : 1002\n") && fields.contains("\"Value\" : \"value\""), "{fields}");
    assert!(failure(get("--user=root:secret --rev=2")).contains("compacted"));

    let refused = |flags: &str| failure(place.run(&format!("restore {flags}")));
    assert!(refused(&format!("--data-dir={}", restored.data_dir().display())).contains("not empty"));
    assert!(
        refused("--name=a --initial-cluster=a=http://h:1,b=http://h:2").contains("all members must get the same data")
    );
    assert!(refused("--revision=77").contains("does not contain revision 77"));
}

#[test]
#[ignore = "needs root or other programs"]
fn etcd_starts_on_a_restored_directory() {
    let etcd = common::tool("etcd");
    // The cluster comes from this etcd, so it still has a version that this etcd can read.
    let (place, mut server) = (Place::directory(), Server::start(&etcd, &[]));
    run_on(&server, "put written-by etcd");
    server.terminate();
    server.set_program(&common::server_under_test());
    place.attach(&mut server);
    server.restart();
    place.wait_for_revision(2);
    write_and_damage(&server);
    run_on(&server, "compaction 8");
    let expected = all_keys(&server);
    server.terminate();
    assert_eq!(all_keys(&place.restore_with(&etcd, "--format=etcd")), expected);
}

#[test]
fn a_backup_in_format_1_is_restored() {
    let url = concat!("file://", env!("CARGO_MANIFEST_DIR"), "/data/backup-v1").to_owned();
    let place = Place { url, ..Place::directory() };
    assert!(stdout(place.run("backup verify")).contains("is intact: 6 objects"));
    let newest = place.restore("");
    assert_eq!((value(&newest, "key"), run_on(&newest, "user list")), ("second".to_owned(), "ann\n".to_owned()));
    assert_eq!(value(&place.restore("--at=@1798307178"), "key"), "first");
}
