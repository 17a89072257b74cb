//! The other half of the exam: `doctor` must not raise a false alarm. `EXAM_HEALTHY_SECONDS=600` is the full form.

use std::{
    io::{self, Read},
    net::{TcpListener, TcpStream},
    process::Command,
    time::{Duration, Instant},
};

use actd_client::pb::{
    etcdserverpb::{AuthenticateRequest, LeaseGrantRequest, PutRequest, RangeRequest, auth_client::AuthClient},
    v3lockpb::{LockRequest, lock_client::LockClient},
};
use common::{
    Client, Server,
    calls::{get, put},
};
use tokio::runtime::Runtime;
use tonic::{Request, transport::Channel};

use super::{
    load::{enable_logins, fill, light_load},
    number,
};
use crate::support::run_successfully;

fn start_cluster(runtime: &Runtime) -> Vec<Server> {
    let mut members = common::prepare_cluster_in(&common::memory_dir(), common::actd(), 3);
    common::start_all(&mut members);
    runtime.block_on(fill(&members[0], 200));
    members
}

fn doctor(endpoints: &str) -> (Option<i32>, String) {
    let output = Command::new(common::actdctl()).args(["--endpoints", endpoints, "doctor"]).output().unwrap();
    (output.status.code(), String::from_utf8_lossy(&output.stdout).into_owned())
}

#[test]
#[ignore = "needs an idle machine"]
fn a_standby_and_the_mistakes_of_clients_are_no_warning() {
    let runtime = Runtime::new().unwrap();
    let members = start_cluster(&runtime);
    let mut standby = Server::prepare_in(&common::memory_dir(), common::actd(), &["--name=n3", "--standby"]);
    let urls = members.iter().enumerate().map(|(n, member)| format!("n{n}=http://127.0.0.1:{}", member.peer_port));
    standby.add_flags(&[format!("--initial-cluster={}", Vec::from_iter(urls).join(","))]);
    standby.spawn();
    let reading = || doctor(&members[0].endpoint());
    common::eventually("the standby", || {
        Some(reading()).filter(|(code, text)| *code == Some(0) && text.contains("4 of 4"))
    });
    for command in
        ["compaction now", "limit prefix /rate/ requests_per_second=1", "limit prefix /full/ keys=1", "put /full/a 1"]
    {
        run_successfully(&members[0], command);
    }
    let token = runtime.block_on(enable_logins(&members[0]));
    for member in &members {
        light_load(&runtime, member, Some(token.clone()), 100, 100);
        runtime.spawn(make_mistakes(runtime.block_on(common::raw::channel(member)), token.clone()));
    }

    let end = Instant::now() + Duration::from_secs(number("EXAM_HEALTHY_SECONDS").unwrap_or(16) as u64);
    let mut readings = 0;
    while Instant::now() < end {
        let (code, text) = reading();
        assert_eq!(code, Some(0), "{text}");
        readings += 1;
        common::long_pause();
    }
    let (_, text) = reading();
    println!("{readings} readings; the last one:\n{text}");
    for note in ["denied access", "A budget is rejecting", "reached its budget"] {
        assert!(text.contains(note), "{text}");
    }
    assert!(members[0].metric("actd_leases") >= Some(3.0));
    let metrics = common::http_get(members[0].client_port, "/metrics").unwrap();
    let offsets = metrics.lines().filter(|line| line.starts_with("actd_peer_clock_offset_seconds{"));
    assert_eq!(offsets.filter(|line| line.rsplit(' ').next().unwrap().parse::<f64>().unwrap().abs() < 1.0).count(), 3);
}

/// Makes each mistake five times a second. That is more than a tenth of the member's other requests.
async fn make_mistakes(channel: Channel, token: String) {
    fn within<T>(micros: u64, token: &str, message: T) -> Request<T> {
        let mut request = Request::new(message);
        request.metadata_mut().insert("token", token.parse().unwrap());
        request.set_timeout(Duration::from_micros(micros));
        request
    }
    const SECOND: u64 = 1_000_000;
    let mut client = Client::from_channel(channel.clone());
    let grant = within(10 * SECOND, &token, LeaseGrantRequest { ttl: 3_600, id: 0 });
    let lease = client.lease.lease_grant(grant).await.unwrap().into_inner().id;
    let mut ticks = tokio::time::interval(Duration::from_millis(200));
    for n in 0..u64::MAX {
        ticks.tick().await;
        let (mut kv, channel, token) = (client.kv.clone(), channel.clone(), token.clone());
        tokio::spawn(async move {
            let login = AuthenticateRequest { name: "root".into(), password: format!("wrong {n}") };
            _ = AuthClient::new(channel.clone()).authenticate(login).await;
            _ = kv.put(put("/no-login", "")).await;
            _ = kv.range(within(SECOND, &token, RangeRequest { revision: 1, ..get("/compacted") })).await;
            _ = kv.put(within(SECOND, &token, PutRequest { lease: 7, ..put("/no-lease", "") })).await;
            _ = kv.put(within(50, &token, put("/impatient", ""))).await;
            _ = kv.put(within(SECOND, &token, put("/full/b", ""))).await;
            _ = kv.put(within(SECOND, &token, put("/rate/a", ""))).await;
            // The client of one member holds the lock, and those of the others wait in vain.
            _ = LockClient::new(channel)
                .lock(within(3 * SECOND, &token, LockRequest { name: "/lock".into(), lease }))
                .await;
        });
    }
}

#[test]
#[ignore = "needs an idle machine"]
fn a_rolling_restart_is_never_critical() {
    let runtime = Runtime::new().unwrap();
    let mut members = start_cluster(&runtime);
    members.iter().for_each(|member| _ = light_load(&runtime, member, None, 100, 100));
    let endpoints = Vec::from_iter(members.iter().map(Server::endpoint)).join(",");
    std::thread::scope(|scope| {
        let restart = scope.spawn(|| {
            for member in &mut members {
                member.terminate();
                common::eventually("the others miss it", || {
                    let (code, text) = doctor(&endpoints);
                    assert_eq!(code, Some(1), "{text}");
                    text.contains("Not all members are connected")
                });
                member.spawn();
                let began = Instant::now();
                common::eventually("the exit code 0", || doctor(&endpoints).0 == Some(0));
                println!("the exit code is 0 after {:.1?}", began.elapsed());
                assert_eq!(common::http_get(member.client_port, "/readyz").as_deref(), Some("ok\n"));
            }
        });
        while !restart.is_finished() {
            let (code, text) = doctor(&endpoints);
            assert!(code != Some(2) && !text.contains(super::faults::BROKEN_LINK), "{text}");
        }
    });
}

#[test]
fn all_voters_are_checked_although_the_member_list_comes_late() {
    let members = common::start_cluster(common::actd(), 3);
    let proxy = TcpListener::bind("127.0.0.1:0").unwrap();
    let endpoint = proxy.local_addr().unwrap().to_string();
    let port = members[0].client_port;
    std::thread::spawn(move || {
        for client in proxy.incoming().flatten() {
            std::thread::spawn(move || forward_unless_it_asks_for_actors(client, port));
        }
    });
    let checks = r#"etcd_server_healthchecks_total{name="linearizable_read",status="success",type="readyz"}"#;
    let before = members[2].metric(checks).unwrap_or(0.0);
    let (_, text) = doctor(&endpoint);
    assert!(members[2].metric(checks) > Some(before), "{text}");
}

fn forward_unless_it_asks_for_actors(mut client: TcpStream, port: u16) -> io::Result<u64> {
    let mut first_bytes = [0; 11];
    client.read_exact(&mut first_bytes)?;
    if first_bytes == *b"GET /actors" {
        return io::copy(&mut client, &mut io::sink());
    }
    let mut member = TcpStream::connect(("127.0.0.1", port))?;
    let (mut responses, mut to_client) = (member.try_clone()?, client.try_clone()?);
    std::thread::spawn(move || io::copy(&mut responses, &mut to_client));
    io::copy(&mut first_bytes.chain(client), &mut member)
}
