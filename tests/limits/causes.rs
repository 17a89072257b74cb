//! Tests that the tools see the cluster as a whole, and name who causes its load: owners, prefixes, and the writer of a
//! full store. Also tests the rate limits of prefixes.

use std::{net::Ipv4Addr, process::Command};

use actd_client::pb::etcdserverpb::WatchCreateRequest;
use actd_client::pb::v3lockpb::{LockRequest, UnlockRequest, lock_client::LockClient};
use common::{
    Client, Server,
    calls::{Op, WatchStream, block_on, delete, etcd_error, get, get_range, put, refusal, unconditional_txn},
    eventually,
    tls::Authority,
};
use futures_util::future::join_all;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use tonic::Code;

use crate::support::{OTHER_ADDRESS, doctor, enable_auth, get_json, run_successfully, start};

fn start_cluster(flags: &[&str]) -> Vec<Server> {
    let mut members = common::prepare_cluster_in(&common::memory_dir(), &common::server_under_test(), 3);
    members.iter_mut().for_each(|member| member.add_flags(flags));
    common::start_all(&mut members);
    members
}

/// Connects the client 127.0.0.1N to the member nN.
async fn client_of(members: &[Server], n: u8) -> Client {
    Client::connect_from(&members[usize::from(n)], Ipv4Addr::new(127, 0, 0, 10 + n)).await
}

/// Runs `actdctl` with these endpoints. Returns its exit code and all its output.
fn run_with(endpoints: &[String], args: &str) -> (Option<i32>, String) {
    let mut tool = Command::new(common::actdctl());
    let output = tool.args(["--endpoints", &endpoints.join(",")]).args(args.split(' ')).output().expect("run the tool");
    (output.status.code(), String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned())
}

/// Runs `actdctl` with the endpoints of all members. Returns the output if it contains all `parts`, or else as the
/// error.
fn output_with(members: &[Server], args: &str, parts: &[&str]) -> Result<String, String> {
    let (_, output) = run_with(&members.iter().map(Server::endpoint).collect::<Vec<_>>(), args);
    if parts.iter().all(|part| output.contains(part)) { Ok(output) } else { Err(output) }
}

fn wait_for_output(members: &[Server], args: &str, parts: &[&str]) -> String {
    eventually(&format!("{parts:?} in the output of {args}"), || output_with(members, args, parts))
}

#[test]
fn the_writer_of_a_full_store_is_named_and_nobody_else() {
    let mut members = start_cluster(&["--quota-backend-bytes=3000000"]);
    block_on(async {
        for n in [0, 2] {
            let mut client = client_of(&members, n).await;
            for key in 0..20 {
                client.set(format!("/state/{n}/{key}"), "a value of 20 bytes.").await;
            }
        }
        let mut culprit = client_of(&members, 1).await;
        for key in 0.. {
            match culprit.put(put(format!("/uploads/{key}"), vec![b'v'; 100_000])).await {
                Err(error) if error.code() == Code::ResourceExhausted => break,
                _ => assert!(key < 1_000, "the store does not become full"),
            }
        }
    });
    members[0].kill();
    for member in &members[1..] {
        let text = eventually("a writer", || {
            let problems = get_json(member, "/actors")["problems"].to_string();
            if problems.contains("written by") { Ok(problems) } else { Err(problems) }
        });
        assert!(text.contains("mostly written by 127.0.0.11,"), "{text}");
    }
    wait_for_output(
        &members,
        "doctor",
        &["The store is full", "mostly written by 127.0.0.11, most of it below /uploads/"],
    );
    wait_for_output(&members, "du", &["/uploads/", "Written by 127.0.0.11 (", "Cannot query member n0: "]);
    wait_for_output(&members, "du /state/", &["127.0.0.12 (50 %)", "unknown clients (50 %)"]);
    wait_for_output(&members, "blame /uploads/1", &["127.0.0.11", "Cannot query member n0: "]);

    // Only n1 knows the culprit.
    members[1].kill();
    let text = wait_for_output(&members, "du", &["Written by unknown clients (", "Cannot query member n1: "]);
    assert!(!text.contains("127.0.0.11"), "{text}");
}

#[test]
#[ignore = "slow"]
fn a_flood_is_found_while_the_first_endpoint_is_frozen() {
    let members = start_cluster(&[]);
    // Requests can fail while a new leader is elected.
    let send = |quiet_members: &[u8]| {
        block_on(async {
            let flood = client_of(&members, 2).await;
            let value = bytes::Bytes::from(vec![b'v'; 200_000]);
            join_all((0..20).map(async |_| flood.clone().put(put("/flood/key", value.clone())).await)).await;
            for n in quiet_members {
                let _ = client_of(&members, *n).await.put(put("/quiet/key", "v")).await;
            }
        });
    };
    let is_first = |load: &Value, list: &str, field: &str, name: &str| load[list][0][field] == name;
    let load = eventually("three owners, and the flood first", || {
        send(&[0, 1]);
        // The other members are found in the member list.
        let (_, output) = run_with(&[members[0].endpoint()], "top -w json");
        let load: Value = serde_json::from_str(&output).map_err(|_| output.clone())?;
        let has_all = ["127.0.0.10", "127.0.0.11"].iter().all(|name| load["owners"].to_string().contains(name));
        let is_found =
            is_first(&load, "owners", "name", "127.0.0.12") && is_first(&load, "prefixes", "prefix", "/flood/");
        if has_all && is_found { Ok(load) } else { Err(output) }
    });
    assert_eq!(load["owners"][0]["members"], serde_json::json!(["n2"]));

    kill_process(Pid::from_raw(members[0].pid() as i32).expect("a process id"), Signal::STOP)
        .expect("the process runs");
    eventually("the flood beside the frozen member", || {
        send(&[1]);
        output_with(&members, "top", &["127.0.0.12", "/flood/"])
    });
    assert!(output_with(&members, "doctor", &["most of the load"]).is_err());
    let missing = "Cannot query member n0: ";
    std::thread::scope(|scope| {
        for (args, parts) in [
            ("top", ["2 of 3 members", "no answer", missing]),
            ("actors --all", ["n1 │", "n2 │", missing]),
            ("actors", ["There are no long waits in", "parts of n1, n2", missing]),
            ("actors -w json", [r#""name":"n1""#, r#""name":"n2""#, r#""missing_members":[{"name":"n0""#]),
            ("du", ["/flood/", "Written by 127.0.0.12", missing]),
            ("blame /flood/key", ["changed", "127.0.0.12", missing]),
        ] {
            let members = &members;
            scope.spawn(move || wait_for_output(members, args, &parts));
        }
    });
}

#[test]
fn an_address_that_leads_to_another_member_does_not_count() {
    let mut members = common::prepare_cluster_in(&common::memory_dir(), &common::server_under_test(), 2);
    let advertised = format!("--advertise-client-urls={}", members[0].endpoint());
    members[1].add_flags(&[advertised]);
    common::start_all(&mut members);
    wait_for_output(&members[..1], "top", &["1 of 2 members", "Cannot query member n1: it cannot be reached at "]);
    wait_for_output(&members, "top", &["2 of 2 members"]);
}

#[test]
fn doctor_says_which_tls_flags_are_missing() {
    let authority = Authority::generate();
    authority.sign("server");
    let flags = [&authority.server_flags("server")[..], &[authority.trust_flag(), "--client-cert-auth".to_owned()]];
    let server = Server::start_with_tls(&common::server_under_test(), &flags.concat());
    let ca = format!(" --cacert={}", authority.file("ca", "crt").display());
    for (args, advice) in [(format!("doctor{ca}"), "with --cert and --key"), ("doctor".to_owned(), "with --cacert")] {
        let (code, text) = eventually("an answer in time", || {
            Some(run_with(&[server.tls_endpoint()], &args)).filter(|(_, text)| !text.contains("no response within"))
        });
        assert!(code == Some(1) && text.contains(advice) && !text.contains("critical"), "{code:?}: {text}");
    }
    let (_, text) = run_with(&[server.tls_endpoint()], &format!("top{ca}"));
    assert!(text.contains("certificate required"), "{text}");
}

const PODS: &str = "/registry/pods/";

fn prefix_metric(server: &Server, name: &str, prefix: &str) -> Option<f64> {
    let (name, kind) =
        name.split_once(' ').map_or((name, String::new()), |(name, kind)| (name, format!("kind=\"{kind}\",")));
    server.metric(&format!("actd_prefix_{name}{{{kind}prefix=\"{prefix}\"}}"))
}

#[test]
fn resources_of_kubernetes_have_metrics_without_configuration() {
    let server = start(&[]);
    block_on(async {
        let mut client = Client::connect(&server).await;
        let create = WatchCreateRequest { key: PODS.into(), range_end: "/registry/pods0".into(), ..Default::default() };
        let mut watch = WatchStream::with_watcher(&client, create).await;
        eventually("the watcher", || prefix_metric(&server, "watchers", PODS) == Some(1.0));

        let key = |name: &str| format!("{PODS}default/{name}");
        client.set(key("a"), vec![b'v'; 400_000]).await;
        client.txn(unconditional_txn([put(key("b"), "v").op(), put(key("c"), "v").op()])).await.expect("a transaction");
        client.delete(delete(key("c"))).await.expect("a deletion");
        watch.events(4).await;
        client.range(get(key("b"))).await.expect("a read");
        // This response is sent in chunks.
        client.range(get_range(PODS, "/registry/pods0")).await.expect("a list");
        client.set("/registry/health", "v").await;
    });
    let metrics = ["write", "delete", "read", "list"].map(|kind| format!("requests_total {kind}"));
    assert_eq!(metrics.map(|name| prefix_metric(&server, &name, PODS)), [3.0, 1.0, 1.0, 1.0].map(Some));
    assert_eq!(["events_total", "keys"].map(|name| prefix_metric(&server, name, PODS)), [Some(4.0), Some(2.0)]);
    for (name, bytes) in
        [("written_bytes_total", 400_000.0), ("size_bytes", 400_000.0), ("sent_bytes_total", 800_000.0)]
    {
        let found = prefix_metric(&server, name, PODS).expect("the metric");
        assert!((bytes..bytes + 1_000.0).contains(&found), "{name} is {found}");
    }
    assert_eq!(["requests_total write", "keys"].map(|name| prefix_metric(&server, name, "(other)")), [Some(1.0); 2]);
    eventually("no watcher", || prefix_metric(&server, "watchers", PODS) == Some(0.0));
    assert!(run_successfully(&server, "top").contains(PODS));
}

/// Sends more requests at once than a rate limit of one per second admits. Returns the error of one that was refused.
async fn exceed_limit<T>(client: &Client, send: impl AsyncFn(Client) -> Result<T, tonic::Status>) -> tonic::Status {
    let results = join_all((0..30).map(|_| send(client.clone()))).await;
    results.into_iter().find_map(Result::err).expect("a refusal")
}

#[test]
fn a_rate_limit_is_named_and_is_no_overload() {
    let server = start(&[]);
    run_successfully(&server, "limit prefix /events/ requests_per_second=1");
    run_successfully(&server, "limit owner 127.0.0.2 requests_per_second=1");
    let (of_prefix, of_owner) = (
        "the prefix /events/ has reached requests_per_second=1",
        "the owner 127.0.0.2 has reached requests_per_second=1",
    );
    block_on(async {
        let (mut client, limited) =
            (Client::connect(&server).await, Client::connect_from(&server, OTHER_ADDRESS).await);
        let hidden = || unconditional_txn([put("/free", "").op(), put("/events/1", "").op()]);
        for (error, budget) in [
            (exceed_limit(&client, async |mut client| client.put(put("/events/1", "")).await).await, of_prefix),
            (exceed_limit(&client, async |mut client| client.txn(hidden()).await).await, of_prefix),
            (exceed_limit(&client, async |mut client| client.range(get("/events/1")).await).await, of_prefix),
            (exceed_limit(&limited, async |mut client| client.put(put("/free", "")).await).await, of_owner),
        ] {
            assert!(String::from_utf8_lossy(error.details()).contains(budget), "{error:?}");
            assert_eq!(refusal(Err::<(), _>(error)), etcd_error(Code::Unknown, "too many requests"));
        }
        for _ in 0..30 {
            client.set("/free", "").await;
        }
    });
    let text = eventually("both budgets", || {
        Some(doctor(&server, "")).filter(|text| text.contains(of_prefix) && text.contains(of_owner))
    });
    assert!(text.contains("(last refused: 127.0.0.1)") && !text.contains("Client requests are refused"), "{text}");
    eventually("the log", || {
        [of_prefix, of_owner].iter().all(|budget| server.log().contains(&format!("a request: {budget}")))
    });
    assert!(!server.log().contains("is overloaded"));
    // The alert for failed calls subtracts one from the other.
    let labels = r#"grpc_method="Put",grpc_service="etcdserverpb.KV""#;
    let failed =
        server.metric(&format!(r#"grpc_server_handled_total{{grpc_code="Unknown",{labels},grpc_type="unary"}}"#));
    assert!(failed > Some(0.0));
    assert_eq!(server.metric(&format!("actd_budget_refusals_total{{{labels}}}")), failed);
    assert!(server.metric("actd_budget_delays_total") > Some(0.0));
    assert!(prefix_metric(&server, "refused_total", "/events/") > Some(0.0));
}

#[test]
fn with_authentication_only_listed_prefixes_are_public() {
    let server = start(&["--bcrypt-cost=4"]);
    eventually("counters for the prefix", || {
        run_successfully(&server, "put /secret/a v");
        prefix_metric(&server, "keys", "/secret/")
    });
    run_successfully(&server, "limit prefix /private/ requests_per_second=1");
    run_successfully(&server, "limit prefix /public/ show=true");
    enable_auth(&server);
    run_successfully(&server, "--user=alice:pw put /public/a v");
    // Callers without a permission cannot use up the budget of others.
    block_on(async {
        let client = Client::connect(&server).await;
        for result in join_all((0..30).map(async |_| client.clone().put(put("/private/a", "")).await)).await {
            assert_eq!(refusal(result), etcd_error(Code::InvalidArgument, "user name is empty"));
        }
    });
    let page = |port, path| common::http_get(port, path).expect("the page");
    let public = ["/metrics", "/actors", "/cluster"].map(|path| page(server.client_port, path));
    let of_alice = run_successfully(&server, "--user=alice:pw top");
    for text in public.iter().chain([&page(server.peer_port, "/members/status"), &of_alice]) {
        assert!(text.contains("/public/") && !text.contains("/secret/") && !text.contains("/private/"), "{text}");
    }
    assert!(of_alice.contains("Log in as root to see all"), "{of_alice}");
    assert_eq!(prefix_metric(&server, "requests_total write", "/public/"), Some(1.0));
    wait_for_output(&[server], "--user=root:pw top", &["/public/", "/secret/", "/private/"]);
}

#[test]
fn a_rate_limit_of_a_prefix_refuses_no_step_of_a_lock() {
    let server = start(&[]);
    run_successfully(&server, "limit prefix /locks/ requests_per_second=1");
    block_on(async {
        let locks = LockClient::new(common::raw::channel(&server).await);
        let take_turn = async |_| {
            let request = LockRequest { name: "/locks/a".into(), lease: 0 };
            let key = locks.clone().lock(request).await.expect("the lock").into_inner().key;
            locks.clone().unlock(UnlockRequest { key }).await.expect("the release");
        };
        join_all((0..20).map(take_turn)).await;
    });
}
