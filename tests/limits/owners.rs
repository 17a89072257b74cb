//! Tests who gets which part of the server, and who has done what: the owners of requests, their ranks, `actdctl blame`
//! and `actdctl doctor`.

use std::{net::Ipv4Addr, process::Command, time::Instant};

use actd_client::pb::etcdserverpb::{AlarmRequest, LeaseRevokeRequest, PutRequest, RangeRequest, WatchCreateRequest};
use common::{
    Client, Server,
    calls::{Op, TIMEOUT, WatchStream, block_on, etcd_error, get_range, put, refusal, unconditional_txn},
    eventually,
    tls::Authority,
};
use serde_json::Value;
use tokio::task::JoinSet;
use tonic::Code;

use crate::support::{
    OTHER_ADDRESS, authors, doctor, enable_auth, get_json, run, run_successfully, start, wait_for_proposals,
};

#[test]
fn blame_names_who_has_changed_a_key() {
    let mut server = start(&[]);
    run_successfully(&server, "put /a 1");
    enable_auth(&server);
    run_successfully(&server, "--user=alice:pw put /a 2");
    run_successfully(&server, "--user=root:pw del /a");
    run_successfully(&server, "--user=alice:pw put /ab 1");
    server.terminate();
    server.restart();
    let blame = |args: &str| run_successfully(&server, &format!("--user=alice:pw blame {args}"));
    let table = blame("/a");
    let line = |n: usize| table.lines().nth(n).unwrap_or_default().to_owned();
    for (n, parts) in [(1, ["deleted", "root"]), (2, ["changed", "alice"]), (3, ["created", "127.0.0.1"])] {
        assert!(parts.iter().all(|part| line(n).contains(part)), "{table}");
    }
    assert!(
        !line(1).contains(".000") && table.contains("Z ") && table.contains("127.0.0.1:"),
        "the time and the address are missing:\n{table}"
    );
    assert!(blame("/a --prefix").contains("/ab"));
    assert!(blame("/none").starts_with("No changes"));
    let refused = run(&server, "blame /a");
    assert!(!refused.status.success(), "anonymous clients must not see it");
}

#[test]
fn owners_are_ranked_by_user_and_address() {
    let server = start(&[]);
    let owners = || -> Value {
        let body = common::http_get(server.client_port, "/actors").expect("the endpoint exists");
        serde_json::from_str::<Value>(&body).expect("JSON")["owners"].clone()
    };
    let load = |user: &str| (0..5).for_each(|n| _ = run_successfully(&server, &format!("{user}put /a {n}")));
    let find = |name: &str| {
        eventually(name, || {
            load(if name == "alice" { "--user=alice:pw " } else { "" });
            owners().as_array()?.iter().find(|owner| owner["name"] == name).cloned()
        })
    };
    assert!(find("127.0.0.1")["requests"].as_f64() >= Some(5.0));
    enable_auth(&server);
    assert!(find("alice")["requests"].as_f64() >= Some(5.0));
    let requests = r#"actd_owner_requests_total{owner="alice"}"#;
    assert!(common::http_get(server.client_port, "/metrics").is_some_and(|metrics| metrics.contains(requests)));
}

#[test]
fn blame_and_the_ranks_use_the_names_in_certificates() {
    let authority = Authority::generate();
    ["server", "web"].into_iter().for_each(|name| authority.sign(name));
    let flags = [&authority.server_flags("server")[..], &[authority.trust_flag(), "--client-cert-auth".to_owned()]];
    let server = Server::start_with_tls(&common::server_under_test(), &flags.concat());
    let run_as_web = |args: &str| {
        let mut tool = Command::new(common::actdctl());
        tool.args(["--endpoints", &server.tls_endpoint()]).arg("--cacert").arg(authority.file("ca", "crt"));
        tool.arg("--cert").arg(authority.file("web", "crt")).arg("--key").arg(authority.file("web", "key"));
        let output = tool.args(args.split(' ')).output().expect("run the tool");
        assert!(output.status.success(), "{args}: {output:?}");
        String::from_utf8_lossy(&output.stdout).into_owned()
    };
    run_as_web("put /a without-authentication");
    enable_auth(&server);
    run_successfully(&server, "--user=root:pw user add web:pw");
    run_successfully(&server, "--user=root:pw user grant-role web all");
    run_as_web("put /a as-the-user-web");
    run_as_web("--user=alice:pw put /a a-login-comes-first");
    let blame: Value = serde_json::from_str(&run_as_web("blame /a -w json")).expect("JSON");
    assert_eq!([0, 1, 2].map(|n| &blame["changes"][n]["by"]), ["alice", "web", "web"], "{blame}");
    assert!(server.metric(r#"actd_owner_requests_total{owner="web"}"#) >= Some(2.0));
    eventually("web in the ranks", || {
        run_as_web("get /a");
        get_json(&server, "/actors")["owners"].as_array()?.iter().any(|owner| owner["name"] == "web").then_some(())
    });
}

#[test]
fn blame_asks_all_members_and_says_what_none_knows() {
    let mut members = common::start_cluster(&common::server_under_test(), 3);
    block_on(async {
        for (n, member) in (10..).zip(&members) {
            Client::connect_from(member, Ipv4Addr::new(127, 0, 0, n)).await.set("/a", "").await;
        }
        // Keys also disappear with their leases.
        let mut client = Client::connect_from(&members[0], OTHER_ADDRESS).await;
        let [revoked, expiring] = [client.grant(600).await, client.grant(5).await];
        client.put(PutRequest { lease: expiring, ..put("/expiring", "") }).await.expect("a put");
        client.put(PutRequest { lease: revoked, ..put("/revoked", "") }).await.expect("a put");
        let mut other = Client::connect(&members[1]).await;
        other.lease.lease_revoke(LeaseRevokeRequest { id: revoked }).await.expect("a revocation");
        // This revocation gets the same revision, but deletes nothing.
        let id = client.grant(600).await;
        Client::connect_from(&members[2], OTHER_ADDRESS)
            .await
            .lease
            .lease_revoke(LeaseRevokeRequest { id })
            .await
            .expect("a revocation");
    });
    for member in &members {
        // On a busy machine, a member may not answer in time.
        eventually("all authors", || {
            (authors(member, "/a") == ["127.0.0.12", "127.0.0.11", "127.0.0.10"]).then_some(())
        });
    }
    eventually("the revocation", || (authors(&members[2], "/revoked") == ["127.0.0.1", "127.0.0.2"]).then_some(()));
    eventually("the expiry", || (authors(&members[2], "/expiring") == ["(expired lease)", "127.0.0.2"]).then_some(()));
    members[1].terminate();
    let table = eventually("a table", || {
        let table = String::from_utf8_lossy(&run(&members[0], "blame /a").stdout).into_owned();
        table.contains("127.0.0.12").then_some(table)
    });
    assert!(table.contains("?: no member knows") && table.contains("Cannot query member n1: "), "{table}");
}

#[test]
#[ignore = "slow"]
fn only_the_owner_that_fills_the_queue_is_refused_and_others_overtake_it() {
    /// More than the gate admits and lets wait.
    const PUTS: usize = 10_400;
    // With this timeout, requests wait for 45 s.
    let server = start(&["--election-timeout=20000"]);
    block_on(async {
        let mut quiet = Client::connect_from(&server, OTHER_ADDRESS).await;
        let mut operator = Client::connect(&server).await;
        run_successfully(&server, "limit gate proposals slots=256");
        run_successfully(&server, "limit actor apply state=paused");
        let mut puts = JoinSet::new();
        for _ in 0..PUTS / 100 {
            let client = Client::connect(&server).await;
            for mut client in vec![client; 100] {
                puts.spawn(async move { client.put(put("/greedy", "")).await });
            }
        }
        let first = puts.join_next().await.expect("a put").expect("no panic");
        assert_eq!(refusal(first), etcd_error(Code::Unknown, "too many requests"));
        let quiet_put = tokio::spawn(async move { quiet.set("/quiet", "").await });
        // Administration has a queue of its own, even from the same address.
        let alarms = tokio::spawn(async move { operator.maintenance.alarm(AlarmRequest::default()).await });
        wait_for_proposals(&server, "waiting", 10_002).await;
        run_successfully(&server, "limit actor apply state=running");
        let revision = quiet_put.await.expect("the put is not refused");
        assert!(revision < 1_000, "the put came after {revision} others");
        alarms.await.expect("no panic").expect("administration is not refused");
    });
    assert!(server.metric(r#"actd_owner_refusals_total{owner="127.0.0.1"}"#) >= Some(1.0));
    assert_eq!(server.metric(r#"actd_owner_refusals_total{owner="127.0.0.2"}"#), Some(0.0));
}

#[test]
#[ignore = "slow"]
fn a_slow_applier_makes_writes_wait_and_not_fail() {
    /// More than the 5,000 entries at which raft refuses proposals.
    const PUTS: usize = 7_000;
    // With this timeout, requests wait for 45 s.
    let server = start(&["--election-timeout=20000"]);
    // Not even these limits admit more.
    run_successfully(&server, "limit gate proposals slots=10000 bytes=64MiB");
    block_on(async {
        eventually("the window", || get_json(&server, "/gates/proposals")["window"] == 4_000);
        run_successfully(&server, "limit actor apply state=paused");
        let mut puts = JoinSet::new();
        for _ in 0..PUTS / 100 {
            for mut client in vec![Client::connect(&server).await; 100] {
                puts.spawn(async move { client.put(put("key", "")).await });
            }
        }
        wait_for_proposals(&server, "waiting", PUTS as u64 - 4_000).await;
        run_successfully(&server, "limit actor apply state=running");
        assert_eq!(puts.join_all().await.iter().filter(|result| result.is_ok()).count(), PUTS);
    });
}

#[test]
#[ignore = "slow"]
fn a_new_busy_owner_gets_series_in_place_of_one_that_was_busier() {
    let server = start(&[]);
    let requests = |n: u8| server.metric(&format!(r#"actd_owner_requests_total{{owner="127.0.1.{n}"}}"#));
    block_on(async {
        let send = async |n, count| {
            let mut client = Client::connect_from(&server, Ipv4Addr::new(127, 0, 1, n)).await;
            for _ in 0..count {
                client.record("key").await;
            }
        };
        for n in 1..=30 {
            send(n, 20).await;
        }
        assert_eq!([1, 30].map(requests), [Some(20.0); 2]);
        common::eventually_async(async || get_json(&server, "/actors")["member"]["cost"] == 0.0).await;
        send(31, 5).await;
    });
    assert_eq!(requests(31), Some(5.0));
    let page = common::http_get(server.client_port, "/metrics").expect("the metrics");
    assert_eq!(page.matches("\nactd_owner_request_seconds_count{").count(), 31, "30 owners, and the rest");
}

#[test]
#[ignore = "slow"]
fn doctor_names_the_owners_and_prefixes_behind_many_watchers_and_lists() {
    let server = start(&[]);
    block_on(async {
        let mut watches = WatchStream::open(&Client::connect(&server).await);
        for n in 0..10_000 {
            watches.create(WatchCreateRequest { key: format!("/locks/{n}").into(), ..Default::default() });
        }
        for _ in 0..10_000 {
            assert!(watches.next().await.created);
        }
        let mut lister = Client::connect_from(&server, OTHER_ADDRESS).await;
        for txn in 0..50 {
            let puts: Vec<_> = (0..100).map(|n| put(format!("/pods/{txn}/{n}"), "").op()).collect();
            lister.txn(unconditional_txn(puts)).await.expect("the puts succeed");
        }
        // This list returns nothing, but visits all keys.
        let list = RangeRequest { max_mod_revision: 1, ..get_range("/pods/", "/pods0") };
        let deadline = Instant::now() + TIMEOUT;
        let text = loop {
            for _ in 0..100 {
                assert!(lister.range(list.clone()).await.expect("a list").kvs.is_empty());
            }
            let text = doctor(&server, "");
            if text.contains("127.0.0.2 lists ") || Instant::now() > deadline {
                break text;
            }
        };
        assert!(text.contains("127.0.0.2 lists ") && text.contains(" keys per second, mostly below /pods/"), "{text}");
        assert!(text.contains("127.0.0.1 has 10000 watchers, mostly below /locks/"), "{text}");
        let watchers = r#"actd_prefix_watchers{prefix="/locks/"}"#;
        eventually("the watchers of the prefix", || server.metric(watchers) == Some(10_000.0));
    });
}
