//! Tests the audit log.

use std::{
    fs,
    io::{BufRead, BufReader},
    path::Path,
};

use actd_client::pb::etcdserverpb::TxnRequest;
use common::{
    Client,
    calls::{Op, block_on, put, unconditional_txn},
    eventually,
};
use rustix::fs::{CWD, Mode, mkfifoat};
use serde_json::{Value, json};

use crate::support::{OTHER_ADDRESS, authors, enable_auth, run, run_successfully, start, wait_for_proposals};

/// Returns the complete lines of an audit log.
fn read_events(path: &Path) -> Vec<Value> {
    let text = fs::read_to_string(path).unwrap_or_default();
    text.lines().filter_map(|line| serde_json::from_str(line).ok()).collect()
}

/// Returns a transaction whose line in the audit log has 100 kB.
fn txn_with_long_keys() -> TxnRequest {
    unconditional_txn(Vec::from_iter((0..100).map(|n| put(format!("{n:01000}"), "").op())))
}

#[test]
fn the_audit_log_contains_logins_refusals_and_writes_but_no_values() {
    let dir = tempfile::tempdir().expect("create a directory");
    let path = dir.path().join("audit.log");
    let server = start(&[&format!("--audit-log={}", path.display()), "--audit-log-prefixes=/a"]);
    enable_auth(&server);
    run_successfully(&server, "--user=alice:pw put /a secret-value");
    run_successfully(&server, "--user=alice:pw put /b secret-value");
    assert!(!run(&server, "--user=alice:wrong get /a").status.success());
    run_successfully(&server, "--user=root:pw limit owner bob weight=5");
    assert!(!run(&server, "--user=alice:pw limit owner bob default").status.success());
    assert!(!run(&server, "--user=alice:pw watch forbidden").status.success());
    assert!(!run(&server, "--user=alice:pw user add bob:secret-value").status.success());
    let events = eventually("the last event", || {
        let text = fs::read_to_string(&path).ok()?;
        assert!(!text.contains("secret-value"), "{text}");
        let events: Vec<Value> = text.lines().filter_map(|line| serde_json::from_str(line).ok()).collect();
        events.iter().any(|event| event["event"] == "denied" && event["request"] == "UserAdd").then_some(events)
    });
    let has = |event: &str, request: &str, user: &str, is_ok: bool| {
        events.iter().any(|found| {
            (&found["event"], &found["request"], &found["user"]) == (&event.into(), &request.into(), &user.into())
                && found["error"].is_null() == is_ok
        })
    };
    assert!(has("write", "Put", "alice", true) && has("login", "Authenticate", "alice", true), "{events:?}");
    assert!(has("login", "Authenticate", "alice", false) && has("denied", "UserAdd", "alice", false), "{events:?}");
    assert!(has("administration", "AuthUserAdd", "127.0.0.1", true), "{events:?}");
    assert!(events.iter().any(|event| event["target"] == "alice, role all"), "{events:?}");
    assert!(has("administration", "PATCH /limits", "root", true), "{events:?}");
    assert!(has("denied", "PATCH /limits", "alice", false) && has("denied", "Watch", "alice", false), "{events:?}");
    assert!(!events.iter().any(|event| event["keys"][0] == "/b"), "only the prefix /a is logged");
}

#[test]
fn a_denied_renewal_of_a_lease_is_logged() {
    let dir = tempfile::tempdir().expect("create a directory");
    let path = dir.path().join("audit.log");
    let mut server = start(&[&format!("--audit-log={}", path.display())]);
    let lease = block_on(async { Client::connect(&server).await.grant(600).await });
    run_successfully(&server, &format!("put forbidden v --lease={lease:x}"));
    enable_auth(&server);
    assert!(!run(&server, &format!("--user=alice:pw lease keep-alive --once {lease:x}")).status.success());
    server.terminate();
    let denials = read_events(&path).into_iter().filter(|event| event["event"] == "denied");
    let denials: Vec<_> = denials.map(|event| json!([event["request"], event["user"], event["error"]])).collect();
    assert_eq!(denials, [json!(["LeaseKeepAlive", "alice", "etcdserver: permission denied"])]);
}

#[test]
fn only_selected_users_are_logged_and_keys_can_be_hashed() {
    let dir = tempfile::tempdir().expect("create a directory");
    let path = dir.path().join("audit.log");
    let server =
        start(&[&format!("--audit-log={}", path.display()), "--audit-log-users=127.0.0.2", "--audit-log-hash-keys"]);
    block_on(async {
        Client::connect(&server).await.set("b", "").await;
        Client::connect_from(&server, OTHER_ADDRESS).await.set("a", "").await;
    });
    let events = eventually("an event", || Some(read_events(&path)).filter(|events| !events.is_empty()));
    // The beginning of the SHA-256 hash of `a`.
    assert_eq!((events.len(), &events[0]["keys"]), (1, &json!(["ca978112ca1bbdcafac231b39a23dc4d"])), "{events:?}");
    assert!(events[0]["from"].as_str().is_some_and(|from| from.starts_with("127.0.0.2:")), "{events:?}");
}

#[test]
fn the_audit_log_is_rotated() {
    let dir = tempfile::tempdir().expect("create a directory");
    let flag = format!("--audit-log={}", dir.path().join("audit.log").display());
    let server = start(&[&flag, "--audit-log-users=127.0.0.1", r#"--log-rotation-config-json={"maxsize":1}"#]);
    block_on(async {
        let mut client = Client::connect(&server).await;
        for _ in 0..25 {
            client.txn(txn_with_long_keys()).await.expect("a write");
        }
    });
    eventually("25 events in three files", || {
        let files = fs::read_dir(dir.path()).expect("the directory").flatten();
        let counts: Vec<usize> = files.map(|file| read_events(&file.path()).len()).collect();
        (counts.len() == 3 && counts.iter().sum::<usize>() == 25).then_some(())
    });
}

#[test]
#[ignore = "slow"]
fn a_disk_that_stands_still_delays_no_write_and_lost_events_are_counted() {
    const WRITES: usize = 120;
    let dir = tempfile::tempdir().expect("create a directory");
    let path = dir.path().join("audit.log");
    // Writes to a pipe wait while nobody reads it.
    mkfifoat(CWD, &path, Mode::RWXU).expect("create a pipe");
    let pipe = fs::File::options().read(true).write(true).open(&path).expect("open the pipe");
    let server = start(&[&format!("--audit-log={}", path.display()), "--audit-log-users=127.0.0.1"]);
    block_on(async {
        let mut client = Client::connect(&server).await;
        for _ in 0..WRITES {
            client.txn(txn_with_long_keys()).await.expect("a write");
        }
    });
    let dropped = server.metric("actd_audit_events_dropped_total").expect("the metric") as usize;
    assert!((1..WRITES).contains(&dropped), "{dropped} events were dropped");
    // All other events arrive when the disk continues, and so do new ones.
    let reader = std::thread::spawn(move || {
        let mut lines = BufReader::new(pipe).lines().map(|line| line.expect("a line"));
        (lines.by_ref().take(WRITES - dropped).filter(|line| line.contains("Txn")).count(), lines.next())
    });
    eventually("a new event", || {
        run_successfully(&server, "put /new v");
        reader.is_finished().then_some(())
    });
    let (count, next) = reader.join().expect("no panic");
    assert!(count == WRITES - dropped && next.is_some_and(|line| line.contains("/new")), "{count}");
}

#[test]
fn a_client_cannot_hide_a_write_by_canceling_it() {
    let dir = tempfile::tempdir().expect("create a directory");
    let path = dir.path().join("audit.log");
    let server = start(&[&format!("--audit-log={}", path.display()), "--election-timeout=20000"]);
    block_on(async {
        let mut client = Client::connect_from(&server, OTHER_ADDRESS).await;
        run_successfully(&server, "limit actor apply state=paused");
        tokio::spawn(async move { client.set("/hidden", "").await });
        wait_for_proposals(&server, "slots_used", 1).await;
        // The end of the runtime closes the connection.
    });
    let canceled = |line: &str| line.contains(r#"grpc_code="Canceled",grpc_method="Put""#) && line.ends_with(" 1");
    let metrics = || common::http_get(server.client_port, "/metrics");
    eventually("the cancellation", || metrics()?.lines().any(canceled).then_some(()));
    run_successfully(&server, "limit actor apply state=running");
    let event = eventually("the event", || read_events(&path).into_iter().find(|event| event["keys"][0] == "/hidden"));
    assert_eq!((&event["user"], &event["error"]), (&json!("127.0.0.2"), &Value::Null));
    eventually("the author", || (authors(&server, "/hidden") == ["127.0.0.2"]).then_some(()));
}

#[test]
fn a_clean_stop_saves_the_last_authors_and_events() {
    let dir = tempfile::tempdir().expect("create a directory");
    let path = dir.path().join("audit.log");
    let mut server = start(&[&format!("--audit-log={}", path.display()), "--audit-log-users=127.0.0.2"]);
    let write =
        |server: &_| block_on(async { _ = Client::connect_from(server, OTHER_ADDRESS).await.set("/a", "").await });
    write(&server);
    assert_eq!(authors(&server, "/a"), ["127.0.0.2"], "the author is known at once");
    write(&server);
    server.terminate();
    assert_eq!(read_events(&path).len(), 2);
    server.restart();
    assert_eq!(authors(&server, "/a"), ["127.0.0.2"; 2]);
}
