//! Problems of a single member: a slow disk, a full store, refused clients, and certificates. `tests/cluster/problems.rs`
//! has those of a cluster.

use std::process::Command;

use actd_client::{
    admin::problems::Problem,
    pb::etcdserverpb::{AlarmRequest, AlarmType, alarm_request::AlarmAction},
};
use common::{
    Client, Server,
    calls::{block_on, delete, put},
    disk::SlowSyncs,
    tls::Authority,
};
use serde_json::Value;
use time::OffsetDateTime;

fn start(flags: &[&str]) -> Server {
    Server::start(&common::server_under_test(), flags)
}

/// Waits until `is_expected` returns true for the problems that the server reports. Returns these problems.
fn wait_for_problems(server: &Server, what: &str, is_expected: impl Fn(&[Problem]) -> bool) -> Vec<Problem> {
    common::eventually(what, || {
        let report = common::http_get(server.client_port, "/actors").unwrap_or_default();
        let report: Value = serde_json::from_str(&report).unwrap_or_default();
        let found: Vec<Problem> = serde_json::from_value(report["problems"].clone()).unwrap_or_default();
        if is_expected(&found) { Ok(found) } else { Err(found) }
    })
}

/// Waits until the server reports this problem, and returns its text.
fn expect_problem(server: &Server, id: &str) -> String {
    let found = wait_for_problems(server, id, |found| found.iter().any(|problem| problem.id == id));
    found.into_iter().find(|problem| problem.id == id).expect("it was found").text
}

fn expect_no_problems(server: &Server) {
    wait_for_problems(server, "no problems", <[Problem]>::is_empty);
}

#[test]
#[ignore = "needs strace"]
fn a_disk_that_becomes_slow_or_does_not_respond() {
    let strace = common::tool("strace");
    let server = start(&[]);
    let stop = std::sync::atomic::AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            block_on(async {
                let mut client = Client::connect(&server).await;
                while !stop.load(std::sync::atomic::Ordering::Relaxed) {
                    // Writes fail while the disk does not respond.
                    let _ = client.put(put("k", "v")).await;
                }
            });
        });
        // The thread must end if an assertion fails.
        struct Stop<'a>(&'a std::sync::atomic::AtomicBool);
        impl Drop for Stop<'_> {
            fn drop(&mut self) {
                self.0.store(true, std::sync::atomic::Ordering::Relaxed);
            }
        }
        let _stop = Stop(&stop);
        expect_no_problems(&server);
        let slow = SlowSyncs::start(&strace, &server, 150_000);
        let text = expect_problem(&server, "disk_slow");
        assert!(text.contains("a sync of the log takes "), "{text}");
        let is_one_finding = |found: &[Problem]| matches!(found, [one] if one.text.contains(", so writes take "));
        wait_for_problems(&server, "the consequence", is_one_finding);
        drop(slow);
        expect_no_problems(&server);
        let hanging = SlowSyncs::start(&strace, &server, 8_000_000);
        let text = expect_problem(&server, "disk_hangs");
        assert!(text.contains("a write of the log has not ended"), "{text}");
        drop(hanging);
        expect_no_problems(&server);
    });
}

#[test]
fn a_store_that_reaches_its_quota() {
    let server = start(&["--quota-backend-bytes=5000000"]);
    block_on(async {
        let mut client = Client::connect(&server).await;
        let value = vec![b'x'; 100_000];
        for n in 0..42 {
            client.put(put(format!("/jobs/{n}"), value.clone())).await.expect("the store has space");
        }
        expect_problem(&server, "store_fills");
        while client.put(put("/jobs/last", value.clone())).await.is_ok() {}
        let text = expect_problem(&server, "store_full");
        assert!(text.starts_with("The store is full (alarm NOSPACE): 4."), "{text}");
        assert!(text.ends_with("mostly written by 127.0.0.1, most of it below /jobs/"), "{text}");

        // An operator follows the advice.
        for n in 0..42 {
            client.delete(delete(format!("/jobs/{n}"))).await.expect("deletions work");
        }
        let revision = client.revision().await;
        client.compact(revision, true).await.expect("compactions work");
        expect_problem(&server, "space_alarm_left");
        let disarm =
            AlarmRequest { action: AlarmAction::Deactivate as i32, member_id: 0, alarm: AlarmType::None as i32 };
        for alarm in client.maintenance.alarm(AlarmRequest::default()).await.expect("a list").into_inner().alarms {
            let disarm = AlarmRequest { member_id: alarm.member_id, alarm: alarm.alarm, ..disarm };
            client.maintenance.alarm(disarm).await.expect("the alarm can be disarmed");
        }
        expect_no_problems(&server);
        client.put(put("k", "v")).await.expect("the store has space");
    });
}

#[test]
fn an_alarm_about_different_data() {
    let server = start(&[]);
    block_on(async {
        let mut client = Client::connect(&server).await.maintenance;
        for (action, is_active) in [(AlarmAction::Activate, true), (AlarmAction::Deactivate, false)] {
            let alarm = AlarmRequest { action: action as i32, member_id: 7, alarm: AlarmType::Corrupt as i32 };
            client.alarm(alarm).await.expect("the alarm is changed");
            if is_active { _ = expect_problem(&server, "corrupt") } else { expect_no_problems(&server) }
        }
    });
}

#[test]
fn refused_clients() {
    let server = start(&["--bcrypt-cost=4"]);
    let ctl = |command: &str| {
        let mut words = vec!["--endpoints", server.endpoint().leak()];
        words.extend(command.split(' '));
        let output = Command::new(common::actdctl()).args(words).output().expect("actdctl runs");
        assert!(output.status.success(), "{output:?}");
    };
    for command in ["user add root:secret", "role add root", "user grant-role root root", "auth enable"] {
        ctl(command);
    }
    block_on(async {
        let mut client = Client::connect(&server).await;
        for _ in 0..10 {
            client.put(put("k", "v")).await.expect_err("the client has not logged in");
        }
    });
    // The first report may have counted only some of the refusals.
    let text = "Clients are denied access: etcdserver: user name is empty (10 in the last minute)";
    wait_for_problems(&server, text, |found| {
        found.iter().any(|problem| problem.id == "access_denied" && problem.text == text)
    });
}

#[test]
fn certificates_that_expire_soon() {
    let authority = Authority::generate();
    #[allow(clippy::disallowed_methods)] // the certificate must expire soon
    let days = |days| OffsetDateTime::now_utc() + time::Duration::days(days);
    authority.sign_until("server", days(10));
    let [cert, key] = ["crt", "key"].map(|extension| authority.file("server", extension).display().to_string());
    let server = Server::start_with_tls(
        &common::server_under_test(),
        &[format!("--cert-file={cert}"), format!("--key-file={key}")],
    );
    let text = expect_problem(&server, "certificate_expires");
    assert!(text.contains(&format!("{cert} is valid until {}", days(10).date())), "{text}");
    let expiry = server.metric(&format!(r#"actd_certificate_expiry_timestamp_seconds{{file="{cert}"}}"#));
    assert!((days(9).unix_timestamp()..=days(10).unix_timestamp()).contains(&(expiry.expect("a series") as i64)));

    // This client does not know the authority.
    let refused = r#"actd_tls_handshakes_refused_total{port="client",reason="refused_by_other_side"}"#;
    assert_eq!(server.metric(refused), Some(0.0));
    Command::new(common::actdctl())
        .args(["--endpoints", &server.tls_endpoint(), "doctor"])
        .output()
        .expect("actdctl runs");
    common::eventually("a refused handshake", || server.metric(refused) > Some(0.0));
}
