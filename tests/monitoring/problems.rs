//! Problems of a single member: a slow disk, a full store, refused clients, and certificates.
//! `tests/cluster/problems.rs` has those of a cluster.

use std::process::Command;

use actd_client::{
    admin::problems::Problem,
    pb::etcdserverpb::{
        AlarmRequest, AlarmType, MemberAddRequest, RangeRequest, WatchCreateRequest, alarm_request::AlarmAction,
    },
};
use common::{
    Client, Server,
    calls::{WatchStream, block_on, delete, get_range, put},
    disk::SlowSyncs,
    tls::Authority,
};
use futures_util::future::join_all;
use serde_json::Value;
use time::OffsetDateTime;

use crate::support::{doctor, enable_auth, run, run_successfully};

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
    wait_for_problems(server, "no problems", |found| found.iter().all(|problem| problem.ended.is_some()));
}

#[test]
#[ignore = "needs root or other programs"]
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
        expect_problem(&server, "disk_slow");
        let has_evidence = |text: String| text.contains("Writes on ") && text.contains("A WAL fsync took ");
        wait_for_problems(&server, "one finding", |found| matches!(found, [one] if has_evidence(one.with_evidence())));
        drop(slow);
        expect_no_problems(&server);
        let hanging = SlowSyncs::start(&strace, &server, 8_000_000);
        let text = expect_problem(&server, "disk_hangs");
        assert!(text.contains("a WAL write has been stuck"), "{text}");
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
        assert!(text.starts_with("The store is full (NOSPACE alarm): 4."), "{text}");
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
    let text = "Clients are denied access: etcdserver: user name is empty (10 in the last minute); most denied calls \
         are from 127.0.0.1";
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

/// Waits until a problem has exactly these subjects, and returns it.
fn expect_subjects(server: &Server, id: &str, subjects: &[&str]) -> Problem {
    let is_it = |problem: &Problem| {
        problem.id == id
            && problem.all_about().count() == subjects.len()
            && subjects.iter().all(|subject| problem.about_subject(subject).is_some())
    };
    wait_for_problems(server, id, |found| found.iter().any(is_it)).into_iter().find(is_it).expect("it was found")
}

#[test]
fn clients_that_repeat_a_mistake_are_named_with_their_error() {
    let server = start(&["--max-request-bytes=1000"]);
    block_on(async {
        let connect = async |n| Client::connect_from(&server, [127, 0, 0, n].into()).await;
        let [mut large, mut late, mut hasty] = [connect(2).await, connect(3).await, connect(4).await];
        let revision = late.set("key", "").await;
        late.compact(revision, false).await.unwrap();
        for _ in 0..12 {
            let refusal = large.put(put("key", vec![0; 2_000])).await.unwrap_err();
            assert!(!format!("{:?}", refusal.metadata()).contains("actd"), "{refusal:?}");
            let create = WatchCreateRequest { key: "key".into(), start_revision: 1, ..Default::default() };
            assert_eq!(WatchStream::with_watcher(&late, create).await.next().await.compact_revision, revision);
        }
        // Each write now takes about 100 ms.
        run_successfully(&server, "limit actor wal syncs_per_second=10");
        for _ in 0..40 {
            let _ = tokio::time::timeout(std::time::Duration::from_millis(10), hasty.put(put("key", ""))).await;
        }
    });
    let problem = expect_subjects(&server, "calls_fail", &["too_large", "compacted", "deadline"]);
    assert_eq!(problem.about_subject("compacted").unwrap().owner.as_deref(), Some("127.0.0.3"));
    assert!(problem.text.contains(r#"calls from 127.0.0.2 failed with "request is too large""#), "{problem:?}");
    assert_eq!(server.metric(r#"actd_owner_errors_total{grpc_code="OutOfRange",owner="127.0.0.3"}"#), Some(12.0));
}

#[test]
fn paged_lists_that_are_compacted_and_a_connection_at_its_stream_limit_are_named() {
    let server = start(&["--max-concurrent-streams=2"]);
    block_on(async {
        let connect = async |n| Client::connect_from(&server, [127, 0, 0, n].into()).await;
        let [mut lister, watcher] = [connect(2).await, connect(3).await];
        for _ in 0..12 {
            let revision = lister.set("/secret/a", "").await;
            lister.range(RangeRequest { limit: 1, ..get_range("/secret/", "/secret0") }).await.unwrap();
            let newest = lister.set("/secret/b", "").await;
            lister.compact(newest, false).await.unwrap();
            lister.range(RangeRequest { revision, ..get_range("/secret/a", "/secret0") }).await.unwrap_err();
        }
        let create = WatchCreateRequest { key: "key".into(), ..Default::default() };
        let _streams = join_all([(); 2].map(|()| WatchStream::with_watcher(&watcher, create.clone()))).await;
        let problem = expect_subjects(&server, "calls_fail", &["compacted", "stream_limit"]);
        assert_eq!(problem.about_subject("stream_limit").unwrap().owner.as_deref(), Some("127.0.0.3"));
        assert!(problem.text.contains("12 of the last 60 calls from 127.0.0.2") && !problem.text.contains("secret"));
    });
}

#[test]
fn calls_that_a_learner_or_a_member_without_a_leader_refuses_are_counted() {
    let mut voter = start(&[]);
    let mut learner = Server::prepare_in(&std::env::temp_dir(), common::actd(), &[]);
    let [voter_url, url] = [&voter, &learner].map(|member| format!("http://127.0.0.1:{}", member.peer_port));
    let handled = |member: &Server, code, method| {
        let labels =
            format!(r#"grpc_code="{code}",grpc_method="{method}",grpc_service="etcdserverpb.KV",grpc_type="unary""#);
        member.metric(&format!("grpc_server_handled_total{{{labels}}}"))
    };
    block_on(async {
        let add = MemberAddRequest { peer_urls: vec![url.clone()], is_learner: true };
        Client::connect(&voter).await.cluster.member_add(add).await.unwrap();
        learner.join("m1", &format!("m0={voter_url},m1={url}"));
        let mut client = Client::connect(&learner).await;
        for _ in 0..12 {
            client.put(put("key", "")).await.unwrap_err();
        }
        assert_eq!(handled(&learner, "FailedPrecondition", "Put"), Some(12.0));
        expect_subjects(&learner, "calls_fail", &["learner"]);

        // Two voters, of which one is gone.
        let id = crate::support::get_json(&learner, "/actors")["member"]["id"].as_str().unwrap().to_owned();
        common::eventually("a promotion", || run(&voter, &format!("member promote {id}")).status.success());
        common::eventually("a voter", || learner.metric("etcd_server_is_learner") == Some(0.0));
        voter.kill();
        common::eventually("no leader", || learner.metric("etcd_server_has_leader") == Some(0.0));
        let mut request = tonic::Request::new(put("key", ""));
        request.metadata_mut().insert("hasleader", "true".parse().unwrap());
        assert_eq!(client.kv.put(request).await.unwrap_err().message(), "etcdserver: no leader");
        assert_eq!(handled(&learner, "Unavailable", "Put"), Some(1.0));
    });
}

#[test]
fn a_connection_at_its_limit_of_streams_is_counted() {
    let server = start(&["--max-concurrent-streams=2"]);
    let count_is = async |count| {
        common::eventually_async(async || server.metric("actd_client_connections_at_stream_limit") == Some(count)).await
    };
    block_on(async {
        let client = Client::connect(&server).await;
        let watch =
            || WatchStream::with_watcher(&client, WatchCreateRequest { key: "key".into(), ..Default::default() });
        let _first = watch().await;
        count_is(0.0).await;
        let second = watch().await;
        count_is(1.0).await;
        drop(second);
        count_is(0.0).await;
    });
}

#[test]
#[ignore = "slow"]
fn files_that_would_stop_the_next_start() {
    let authority = Authority::generate();
    ["server", "other"].into_iter().for_each(|name| authority.sign(name));
    let limits = authority.file("limits", "yml");
    std::fs::write(&limits, "{}").unwrap();
    let flags = [&authority.server_flags("server")[..], &[format!("--limits-file={}", limits.display())]].concat();
    let server = Server::start_with_tls(common::actd(), &flags);
    std::fs::copy(authority.file("other", "key"), authority.file("server", "key")).unwrap();
    std::fs::write(&limits, "prefixes: /secret/").unwrap();
    let problem = expect_subjects(&server, "next_start_fails", &["certificate", "limits"]);
    assert!(!problem.text.contains("secret"), "{problem:?}");
    assert_eq!(server.metric(r#"actd_problem{problem="next_start_fails",severity="warning"}"#), Some(1.0));
    authority.sign("server");
    std::fs::write(&limits, "{}").unwrap();
    std::fs::rename(server.data_dir(), server.dir().join("moved")).unwrap();
    expect_subjects(&server, "next_start_fails", &["data"]);
}

#[test]
#[ignore = "slow"]
fn a_peer_certificate_that_is_renewed_without_client_usage_is_reported_if_the_others_would_refuse_it() {
    let authority = Authority::generate();
    let file = |name: &str, extension| authority.file(name, extension).display().to_string();
    let mut servers = common::prepare_cluster_in(&std::env::temp_dir(), common::actd(), 2);
    let [first, second] = [0, 1].map(|i| format!("https://127.0.0.1:{}", servers[i].peer_port));
    ["n0", "n1", "client"].into_iter().for_each(|name| authority.sign(name));
    for (server, (name, url)) in servers.iter_mut().zip([("n0", &first), ("n1", &second)]) {
        server.add_flags(&[
            format!("--listen-peer-urls={url}"),
            format!("--initial-advertise-peer-urls={url}"),
            format!("--initial-cluster=n0={first},n1={second}"),
            format!("--peer-cert-file={}", file(name, "crt")),
            format!("--peer-key-file={}", file(name, "key")),
            format!("--peer-trusted-ca-file={}", file("ca", "crt")),
        ]);
    }
    // The second member shows another certificate when it connects. Its limits file proves that it has made its check.
    std::fs::write(file("limits", "yml"), "{}").unwrap();
    servers[1].add_flags(&[
        format!("--peer-client-cert-file={}", file("client", "crt")),
        format!("--peer-client-key-file={}", file("client", "key")),
        format!("--limits-file={}", file("limits", "yml")),
    ]);
    common::start_all(&mut servers);
    ["n0", "n1"].into_iter().for_each(|name| authority.sign_only_for_server(name));
    std::fs::remove_file(file("limits", "yml")).unwrap();
    let problem = expect_subjects(&servers[0], "next_start_fails", &["certificate"]);
    assert!(problem.text.contains("n0.crt does not allow clientAuth"), "{problem:?}");
    assert!(problem.advice.contains("clientAuth"), "{problem:?}");
    expect_subjects(&servers[1], "next_start_fails", &["limits"]);
}

#[test]
#[ignore = "needs root or other programs"]
fn a_data_directory_with_another_owner_is_not_called_deleted() {
    let mut server = Server::prepare_in(&std::env::temp_dir(), common::actd(), &[]);
    // Without these capabilities, permissions also apply to root.
    server.start_through(&common::tool("setpriv"), &["--bounding-set=-dac_override,-dac_read_search"]);
    server.restart();
    common::eventually("the first checkpoint", || server.data_dir().join("member/store/APPLIED").exists());
    std::os::unix::fs::chown(server.data_dir(), Some(1), None).unwrap();
    let problem = expect_subjects(&server, "next_start_fails", &["data"]);
    assert!(problem.text.contains("cannot be read: Permission denied"), "{problem:?}");
    server.terminate();
    assert!(server.log().contains("cannot read the data directory"), "{}", server.log());
    assert!(!server.log().contains("deleted"), "{}", server.log());
}

#[test]
fn from_the_start_of_authentication_only_root_sees_prefixes_addresses_and_failed_logins() {
    let server = start(&[]);
    let pages = || {
        ["/actors", "/cluster", "/metrics", "/readyz?verbose", "/incidents", "/causes"]
            .map(|path| common::http_response(server.client_port, path).expect("a response").1)
    };
    run_successfully(&server, "limit prefix /secret/ keys=0");
    common::eventually("all pages name the prefix", || {
        run(&server, "put /secret/key value");
        pages().iter().all(|page| page.contains("/secret/"))
    });
    enable_auth(&server);
    pages().iter().for_each(|page| assert!(!page.contains("secret"), "{page}"));

    let fail_until_root_sees = |command, text: &str| {
        common::eventually(text, || {
            (0..3).for_each(|_| assert!(!run(&server, command).status.success()));
            let output = doctor(&server, "--user=root:pw ");
            if output.contains(text) { Ok(()) } else { Err(output) }
        });
    };
    fail_until_root_sees("--user=mallory:pw get key", r#"the last failed login from 127.0.0.1 was as "mallory""#);
    fail_until_root_sees("--user=alice:pw get key", "the last failed call from alice came from 127.0.0.1:");
    for page in pages().into_iter().chain([doctor(&server, "")]) {
        assert!(["secret", "mallory", "came from"].iter().all(|hidden| !page.contains(hidden)), "{page}");
    }
}
