//! Tests the budgets of owners and prefixes, on one member and in clusters.

use std::{fs, time::Instant};

use actd_client::pb::etcdserverpb::{
    AuthenticateRequest, LeaseKeepAliveRequest, PutRequest, WatchCreateRequest, auth_client::AuthClient,
};
use common::{
    Client, Server,
    calls::{Op, WatchStream, block_on, etcd_error, get, put, refusal, unconditional_txn},
    eventually,
};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::json;
use tonic::Code;

use crate::support::{
    OTHER_ADDRESS, authors, budgets, doctor, enable_auth, get_json, run, run_successfully, start, used_of_budget,
};

#[test]
fn a_full_prefix_refuses_only_its_own_writes() {
    let mut server = start(&[]);
    assert_eq!(run_successfully(&server, "limit"), "All limits have their defaults.\n");
    run_successfully(&server, "limit prefix /full/ keys=2");
    run_successfully(&server, "limit prefix /large/ bytes=1000");
    let puts = |server: &Server| {
        ["/full/1", "/full/2", "/full/3", "/full/1", "/other"]
            .map(|key| run(server, &format!("put {key} v")).status.success())
    };
    assert_eq!(puts(&server), [true, true, false, true, true]);
    let refused = run(&server, "put /full/3 v");
    let error = String::from_utf8_lossy(&refused.stderr).into_owned();
    assert!(error.contains("mvcc: database space exceeded"), "{error}");
    assert!(!run(&server, &format!("put /large/1 {}", "v".repeat(1_000))).status.success());
    assert!(run_successfully(&server, "put /large/1 v").contains("OK"));
    server.kill();
    server.restart();
    assert_eq!(puts(&server), [true, true, false, true, true], "a restart keeps the limits");
    let table = run_successfully(&server, "limit");
    assert!(table.contains("/full/") && table.contains("/large/"), "{table}");
    run_successfully(&server, "limit prefix /full/ default");
    assert!(run(&server, "put /full/3 v").status.success());
    assert!(!run(&server, "limit owner alice weight=x").status.success());
}

/// Returns whether a client is refused if it sends many requests at once.
async fn is_limited(client: &Client, token: Option<&str>) -> bool {
    let send = async |_| {
        let mut request = tonic::Request::new(get("/key"));
        if let Some(token) = token {
            request.metadata_mut().insert("token", token.parse().expect("a valid header"));
        }
        client.clone().kv.range(request).await.err().map(|status| status.message().to_owned())
    };
    let errors = Vec::from_iter(futures_util::future::join_all((0..40).map(send)).await.into_iter().flatten());
    assert!(errors.iter().all(|error| error == "etcdserver: too many requests"), "{errors:?}");
    !errors.is_empty()
}

#[test]
fn the_default_budget_limits_each_owner_that_has_no_value_of_its_own_except_root() {
    let server = start(&["--bcrypt-cost=4"]);
    let answer = run_successfully(&server, "limit owner * requests_per_second=5");
    assert!(answer.contains("Set on") && !answer.contains("Warning"), "{answer}");
    let answer = run_successfully(&server, "limit owner 127.0.0.3 requests_per_second=unlimited");
    assert!(answer.contains("Warning: 127.0.0.3 has not sent any requests"), "{answer}");
    run_successfully(&server, "limit owner 127.0.0.4 weight=50");
    block_on(async {
        let from = async |n| Client::connect_from(&server, std::net::Ipv4Addr::new(127, 0, 0, n)).await;
        let mut flooder = from(2).await;
        let id = flooder.grant(600).await;
        assert!(is_limited(&flooder, None).await && is_limited(&from(4).await, None).await);
        assert!(!is_limited(&from(3).await, None).await);
        from(5).await.range(get("/key")).await.expect("each owner has a budget of its own");
        let renewals = tokio_stream::iter(vec![LeaseKeepAliveRequest { id }; 40]);
        let mut responses = flooder.lease.lease_keep_alive(renewals).await.unwrap().into_inner();
        for _ in 0..40 {
            assert!(responses.message().await.expect("renewals are exempt").expect("a response").ttl > 0);
        }
    });
    let answer = run_successfully(&server, "limit owner 127.0.0.2 weight=50");
    assert!(!answer.contains("Warning"), "{answer}");

    run_successfully(&server, "limit owner 127.0.0.1 requests_per_second=unlimited");
    enable_auth(&server);
    block_on(async {
        let channel = common::raw::channel(&server).await;
        let client = Client::from_channel(channel.clone());
        let log_in = async |name: &str| {
            let request = AuthenticateRequest { name: name.to_owned(), password: "pw".to_owned() };
            AuthClient::new(channel.clone()).authenticate(request).await.expect("a login").into_inner().token
        };
        let (alice, root) = (log_in("alice").await, log_in("root").await);
        assert!(is_limited(&client, Some(&alice)).await);
        common::eventually_async(async || !is_limited(&client, Some(&root)).await).await;
        run_successfully(&server, "--user=root:pw limit owner 127.0.0.1 default");
        futures_util::future::join_all((0..20).map(|_| log_in("root"))).await;
    });
}

#[test]
fn an_owner_above_its_budget_is_delayed_and_refused() {
    let server = start(&[]);
    run_successfully(&server, "limit owner 127.0.0.1 requests_per_second=10");
    let began = Instant::now();
    let (succeeded, errors) = block_on(async {
        let client = Client::connect(&server).await;
        let send = |n: usize| {
            let mut client = client.clone();
            async move { client.put(put(format!("/{n}"), "v")).await }
        };
        let results = futures_util::future::join_all((0..100).map(send)).await;
        let errors: Vec<_> = results.iter().filter_map(|result| result.as_ref().err()).cloned().collect();
        (results.len() - errors.len(), errors)
    });
    // A second's worth passes at once, and another one after up to a second.
    let allowed = 12 + (10.0 * began.elapsed().as_secs_f64()) as usize;
    assert!((20..=allowed).contains(&succeeded), "{succeeded} of 100 requests succeeded, {allowed} are allowed");
    assert!(errors.iter().all(|error| error.message() == "etcdserver: too many requests"), "{errors:?}");
}

#[test]
fn a_large_response_holds_up_large_ones_but_no_small_requests_renewals_or_other_owners() {
    let server = start(&[]);
    block_on(async {
        let (mut limited, mut other) =
            (Client::connect_from(&server, OTHER_ADDRESS).await, Client::connect(&server).await);
        other.set("/large", vec![b'v'; 1_000_000]).await;
        let id = other.grant(600).await;
        run_successfully(&server, "limit owner 127.0.0.2 bytes_per_second=1000");
        limited.range(get("/large")).await.expect("the first read passes");
        let too_many = etcd_error(Code::Unknown, "too many requests");
        assert_eq!(refusal(limited.range(get("/large")).await), too_many);
        assert_eq!(refusal(limited.txn(unconditional_txn(vec![get("/large").op()])).await), too_many);
        assert_eq!(refusal(limited.put(put("/a", vec![0; 100_000])).await), too_many);
        limited.range(get("/a")).await.expect("a small read passes");
        limited.set("/a", "").await;
        let mut watches = WatchStream::open(&limited);
        watches.create(WatchCreateRequest { key: "/a".into(), ..Default::default() });
        assert!(watches.next().await.cancel_reason.ends_with("too many requests"));
        let renewal = limited.lease.lease_keep_alive(tokio_stream::iter([LeaseKeepAliveRequest { id }])).await;
        let renewed = renewal.expect("the stream opens").into_inner().message().await.expect("no error");
        assert_eq!(renewed.map(|response| response.ttl), Some(600));
        let nested = unconditional_txn(vec![get("/large").op()]).op();
        assert_eq!(refusal(limited.txn(unconditional_txn(vec![put("/a", "").op(), nested])).await), too_many);
        let touch = PutRequest { ignore_value: true, prev_kv: true, ..put("/large", "") };
        assert_eq!(refusal(limited.put(touch).await), too_many);
        limited.txn(unconditional_txn(vec![put("/a", "").op(), get("/a").op()])).await.expect("a small write");
        other.set("/a", "").await;
        run_successfully(&server, "limit owner 127.0.0.2 bytes_per_second=100000000");
        limited.set("/a", "").await;
    });
}

#[test]
fn a_full_prefix_cannot_be_bypassed_and_raises_no_alarm() {
    let server = start(&["--quota-backend-bytes=1000000"]);
    run_successfully(&server, "limit prefix /full/ keys=2 bytes=10000");
    block_on(async {
        let mut client = Client::connect(&server).await;
        let txn =
            |keys: usize| unconditional_txn(Vec::from_iter((0..keys).map(|n| put(format!("/full/{n}"), "").op())));
        let no_space = etcd_error(Code::ResourceExhausted, "mvcc: database space exceeded");
        assert_eq!(refusal(client.txn(txn(3)).await), no_space);
        client.txn(txn(2)).await.expect("two keys fit");
        client.txn(txn(2)).await.expect("the keys exist");
        // This value would also exceed the quota of the store.
        let error = client.put(put("/full/0", vec![b'v'; 1_200_000])).await.expect_err("the prefix is full");
        let details = String::from_utf8_lossy(error.details()).into_owned();
        assert!(details.contains("the prefix /full/ has reached its budget"), "{details}");
    });
    let full =
        |flags| eventually("the problem", || Some(doctor(&server, flags)).filter(|text| text.contains("its budget")));
    assert!(full("").contains("writes from 127.0.0.1 below /full/ are refused"));
    assert_eq!(run_successfully(&server, "alarm list"), "");
    run_successfully(&server, "put /other v");

    // With authentication, only root learns the names of keys.
    enable_auth(&server);
    let [existing, missing] = ["/full/0", "/full/2"].map(|key| run(&server, &format!("put {key} v")).stderr);
    assert!(existing == missing && !existing.is_empty(), "a stranger learns which keys exist");
    assert!(!run(&server, "--user=alice:pw put /full/2 v").status.success());
    let text =
        eventually("alice", || Some(full("--user=alice:pw ")).filter(|text| text.contains("from alice are refused")));
    assert!(!text.contains("/full/"), "{text}");
    eventually("the prefix", || {
        full("--user=root:pw ").contains("writes from alice below /full/ are refused").then_some(())
    });
    assert!(!common::http_get(server.client_port, "/actors").expect("the overview").contains("/full/"));
    for args in ["--user=alice:pw limit", "--user=alice:pw limit prefix /full/ default", "limit"] {
        assert!(!run(&server, args).status.success(), "{args}");
    }
}

#[test]
fn the_configuration_file_sets_budgets_at_the_start_and_after_sighup() {
    let mut server = Server::prepare_in(&std::env::temp_dir(), &common::server_under_test(), &[]);
    let (path, client) = (server.dir().join("actd.yml"), server.endpoint());
    let settings = format!(
        "data-dir: {}\nlisten-client-urls: {client}\nadvertise-client-urls: {client}\nlisten-peer-urls: http://127.0.0.1:{}\n",
        server.data_dir().display(),
        server.peer_port
    );
    let write = |limits: &str| fs::write(&path, format!("{settings}{limits}")).expect("write the file");
    write("owners:\n  alice: {weight: 7}\nprefixes:\n  /a/: {keys: 0}\n");
    server.add_flags(&[format!("--config-file={}", path.display())]);
    server.restart();
    assert_eq!(budgets(&server, "owner"), json!({ "alice": { "weight": "7" } }));
    assert!(!run(&server, "put /a/1 v").status.success());
    write("prefixes:\n  /a/: {keys: 1}\n");
    kill_process(Pid::from_raw(server.pid() as i32).expect("a process id"), Signal::HUP).expect("the process runs");
    eventually("the new budgets", || (budgets(&server, "owner") == json!({})).then_some(()));
    run_successfully(&server, "put /a/1 v");
}

/// Waits until a member has exactly these prefixes with budgets.
fn wait_for_prefixes(member: &Server, prefixes: &[&str]) {
    eventually("the budgets", || budgets(member, "prefix").as_object()?.keys().eq(prefixes).then_some(()));
}

#[test]
fn changes_through_any_member_reach_all_members() {
    let mut members = common::start_cluster(&common::server_under_test(), 3);
    run_successfully(&members[2], "limit prefix /removed/ keys=0");
    members[2].terminate();
    run_successfully(&members[0], "limit prefix /a/ keys=0");
    run_successfully(&members[1], "limit prefix /b/ keys=0");
    run_successfully(&members[1], "limit prefix /removed/ default");
    members[2].restart();
    for member in &members {
        wait_for_prefixes(member, &["/a/", "/b/"]);
        let error = String::from_utf8_lossy(&run(member, "put /a/1 v").stderr).into_owned();
        assert!(error.contains("database space exceeded"), "{error}");
    }
    assert_eq!(get_json(&members[0], "/actors")["member"]["revision"], 1, "budgets are no keys");
}

#[test]
#[ignore = "needs root or other programs"]
fn writes_through_an_etcd_member_are_counted_but_neither_limited_nor_named() {
    let etcd = common::tool("etcd");
    let actd = common::server_under_test();
    let mut members = common::prepare_cluster_in(&std::env::temp_dir(), &actd, 3);
    members[2].set_program(&etcd);
    common::start_all(&mut members);
    run_successfully(&members[0], "limit prefix /a/ keys=1");
    run_successfully(&members[1], "put /a/1 v");
    wait_for_prefixes(&members[1], &["/a/"]);
    assert!(!run(&members[1], "put /a/2 v").status.success());
    run_successfully(&members[2], "put /a/2 v");
    // The applier does not refuse this write either.
    eventually("two keys", || (used_of_budget(&members[0], "/a/", "keys") == 2).then_some(()));
    eventually("a note", || {
        run_successfully(&members[0], "limit").ends_with("Cannot query member n2: it runs etcd\n").then_some(())
    });
    eventually("the authors", || (authors(&members[0], "/a/") == ["?", "127.0.0.1"]).then_some(()));
    let note = "Cannot query member n2: it runs etcd";
    eventually(note, || run_successfully(&members[0], "blame /a/2").contains(note).then_some(()));
}
