//! Each test plants trouble that comes and goes, or lies between members. The stages of requests must name it, and
//! nothing else.

use std::{sync::Arc, time::Duration};

use actd_client::pb::etcdserverpb::WatchCreateRequest;
use common::{
    Client,
    calls::{Op, WatchStream, get, put, unconditional_txn},
    eventually,
    tls::Authority,
};
use rustix::process::{Pid, Signal, kill_process};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
    time::sleep,
};
use tonic::transport::Endpoint;

use super::{FOLLOWER, LEADER, SYNC_TIME, Scene};
use crate::{
    cluster::relay::Link,
    monitoring::exam::{
        load::light_load,
        machine::Firewall,
        verdicts::{
            CLIENT, DISK, HANDSHAKES, LINK, NO_CORE, PAUSES, SLOW_CLIENT, STORE, VERDICTS, findings, is_headline,
        },
    },
    support::run_successfully,
};

pub(super) const GREEDY: [u8; 4] = [127, 0, 0, 9];

const fn millis(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

impl Scene {
    /// Starts a light load on all members.
    pub(super) fn with_clients(self) -> Self {
        for member in &self.members {
            light_load(&self.runtime, &member.server, None, 100, 100).p99_of_next(4);
        }
        self
    }

    /// Calls `set_trouble` with true for `length` in each `period`, and with false for the rest.
    fn now_and_then(&self, length: Duration, period: Duration, set_trouble: impl Fn(bool) + Send + 'static) {
        self.runtime.spawn(async move {
            loop {
                set_trouble(true);
                sleep(length).await;
                set_trouble(false);
                sleep(period - length).await;
            }
        });
    }

    fn stall_all_disks(&self, length: Duration, period: Duration) {
        let disks = Vec::from_iter(self.members.iter().map(|member| member.sync_time.clone()));
        // The sync that begins in this time takes the whole length.
        self.now_and_then(millis(110), period, move |stalls| {
            disks.iter().for_each(|disk| disk.set(if stalls { length } else { SYNC_TIME }));
        });
    }

    pub(super) fn greedy_client(&self) -> Client {
        self.runtime.block_on(Client::connect_from(self.server(LEADER), GREEDY.into()))
    }

    /// Waits until the first finding of `doctor` has `severity` and all `texts`. Only `allowed` verdicts may appear
    /// until then. `actdctl actors` and the dashboard must agree. Returns the output of `doctor`.
    pub(super) fn expect_slow(&self, severity: &str, texts: &[&str], allowed: &[&str]) -> String {
        let doctor = eventually("the diagnosis", || {
            common::long_pause();
            let doctor = self.doctor();
            let all = findings(&doctor);
            for finding in all.iter().filter(|finding| finding.contains(" are slow: ")) {
                let is_wrong = |(verdict, _): &(&str, &str)| finding.contains(verdict) && !allowed.contains(verdict);
                assert!(!VERDICTS.iter().any(is_wrong), "{doctor}");
            }
            let is_expected = |first: &String| first.starts_with(severity) && texts.iter().all(|it| first.contains(it));
            if all.first().is_some_and(is_expected) { Ok(doctor) } else { Err(doctor) }
        });
        println!("{doctor}");
        let mut headlines = doctor.lines().filter(|line| is_headline(line));
        assert!(headlines.all(|line| line.chars().count() <= "critical ".len() + 100), "{doctor}");
        eventually("actdctl actors agrees", || {
            let text = run_successfully(self.server(LEADER), "actors");
            if text.lines().next().is_some_and(|line| line.contains(" are slow: ")) { Ok(()) } else { Err(text) }
        });
        self.open_dashboard();
        self.browser.wait_for_text("#bottleneck", " are slow: ");
        self.browser.wait_for("document.querySelector('#slow-log .stages i') && document.querySelector('#flow .node')");
        self.browser.screenshot(&std::thread::current().name().unwrap_or_default().replace(':', "_"));
        assert_eq!(self.browser.errors(), [] as [serde_json::Value; 0]);
        doctor
    }
}

#[test]
#[ignore = "too long for each change"]
fn all_disks_stall_for_long() {
    let scene = Scene::start(3).with_clients();
    scene.stall_all_disks(millis(1_500), millis(4_000));
    scene.expect_slow("warning", &[DISK, "on average in wal"], &[DISK]);
    scene.wait_until(r#"rate(actd_bottleneck_seconds_total{name="wal"}[20s]) > 0.25"#);
}

#[test]
#[ignore = "too long for each change"]
fn all_disks_stall_briefly() {
    let scene = Scene::start(3).with_clients();
    scene.stall_all_disks(millis(300), millis(2_000));
    scene.expect_slow("warning", &[DISK, "on average in wal"], &[DISK]);
}

#[test]
#[ignore = "too long for each change"]
fn disks_that_are_a_little_slow_page_nobody() {
    let scene = Scene::start(3).with_clients();
    scene.members.iter().for_each(|member| member.sync_time.set(millis(40)));
    scene.expect_slow("note", &["A WAL fsync took 4", "on average in wal"], &[DISK]);
}

#[test]
#[ignore = "too long for each change"]
fn packets_between_members_are_lost() {
    let firewall = Firewall::enter();
    let scene = Scene::start(3).with_clients();
    for (member, end) in scene.members.iter().flat_map(|member| [(member, "sport"), (member, "dport")]) {
        firewall.drop_packets(&format!("tcp {end} {} numgen random mod 100 < 5", member.server.peer_port));
    }
    scene.expect_slow("", &[LINK, "on average in replicate"], &[LINK]);
}

#[test]
#[ignore = "too long for each change"]
fn the_round_trip_between_members_grows() {
    let scene = Scene::start_with(3, &[], Some(Link::default())).with_clients();
    for (from, to) in (0..3).flat_map(|from| (0..3).map(move |to| (from, to))) {
        scene.network.set_link(from, to, Link { latency: millis(25), ..Link::default() });
    }
    scene.expect_slow("", &[LINK, "on average in replicate"], &[LINK]);
}

/// Lets the process go on when the test ends.
struct Freezer(Pid);

impl Drop for Freezer {
    fn drop(&mut self) {
        _ = kill_process(self.0, Signal::CONT);
    }
}

fn freeze_the_leader(scene: &Scene) {
    let freezer = Freezer(Pid::from_raw(scene.server(LEADER).pid() as i32).unwrap());
    scene.now_and_then(millis(300), millis(2_000), move |is_frozen| {
        let Freezer(pid) = &freezer;
        _ = kill_process(*pid, if is_frozen { Signal::STOP } else { Signal::CONT });
    });
}

#[test]
#[ignore = "too long for each change"]
fn a_member_freezes() {
    let scene = Scene::start(1).with_clients();
    freeze_the_leader(&scene);
    scene.expect_slow("warning", &[PAUSES, "on average in frozen"], &[PAUSES]);
}

#[test]
#[ignore = "needs an idle machine"]
fn a_leader_without_clients_freezes() {
    let scene = Scene::start(3);
    light_load(&scene.runtime, scene.server(FOLLOWER), None, 100, 100);
    freeze_the_leader(&scene);
    let reason = format!("{PAUSES} {}", scene.members[LEADER].name);
    scene.expect_slow("warning", &[&reason, "on average in replicate"], &[PAUSES]);
}

#[test]
#[ignore = "too long for each change"]
fn a_storm_of_tls_handshakes() {
    let authority = Authority::generate();
    authority.sign("server");
    let scene = Scene::start_prepared(1, None, |server| server.accept_tls(&authority.server_flags("server")));
    let (port, connector) = (scene.server(LEADER).client_port, authority.client_connector());
    // The same first message again and again costs this process almost nothing.
    let hello = Arc::new(scene.runtime.block_on(async {
        let (mut server, client) = tokio::io::duplex(1 << 16);
        tokio::spawn(async move { connector.connect("127.0.0.1", client).await.is_ok() });
        let mut hello = Vec::with_capacity(1 << 16);
        server.read_buf(&mut hello).await.unwrap();
        hello
    }));
    for _ in 0..2_000 {
        let hello = hello.clone();
        scene.runtime.spawn(async move {
            while let Ok(mut socket) = TcpStream::connect(("127.0.0.1", port)).await {
                _ = socket.write_all(&hello).await;
                _ = socket.read_u8().await;
            }
        });
    }
    scene.expect_slow("", &[HANDSHAKES, "of the handshakes were slow"], &[HANDSHAKES]);
    scene.wait_until(r#"rate(actd_bottleneck_seconds_total{name="handshakes"}[5s]) > 0.5"#);
}

#[test]
#[ignore = "too long for each change"]
fn a_client_writes_much() {
    let scene =
        Scene::start_with(3, &["--auto-compaction-mode=revision", "--quota-backend-bytes=-1"], None).with_clients();
    let client = scene.greedy_client();
    crate::monitoring::exam::load::greedy_load(&scene.runtime, client, 32, async |mut client: Client| {
        let Ok(response) = client.put(put("large", vec![7; 1 << 20])).await else { return false };
        let revision = response.header.unwrap().revision;
        revision % 200 != 0 || client.compact(revision, false).await.is_ok()
    });
    let texts = ["to the client 127.0.0.9", "Try: `actdctl limit owner 127.0.0.9 "];
    scene.expect_slow("", &texts, &[CLIENT, DISK, STORE, NO_CORE, PAUSES]);
}

#[test]
#[ignore = "too long for each change"]
fn a_client_sends_bursts_of_large_transactions() {
    let scene = Scene::start(3).with_clients();
    let client = scene.greedy_client();
    let txn = unconditional_txn((0..128).map(|n| put(format!("/burst/{n}"), vec![7; 1_000]).op()).collect::<Vec<_>>());
    scene.runtime.spawn(async move {
        loop {
            let burst = (0..150).map(async |_| client.clone().txn(txn.clone()).await);
            tokio::join!(futures_util::future::join_all(burst), sleep(millis(3_000)));
        }
    });
    scene.expect_slow("", &[CLIENT, "to the client 127.0.0.9"], &[CLIENT, DISK, STORE, NO_CORE, PAUSES]);
}

#[test]
#[ignore = "too long for each change"]
fn a_client_has_a_thin_link() {
    let scene = Scene::start(1).with_clients();
    let server_port = scene.server(LEADER).client_port;
    let mut client = scene.runtime.block_on(async {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        tokio::spawn(async move {
            let (mut from_client, mut to_client) = listener.accept().await.unwrap().0.into_split();
            let socket = tokio::net::TcpSocket::new_v4().unwrap();
            socket.bind((GREEDY, 0).into()).unwrap();
            let server = socket.connect(([127, 0, 0, 1], server_port).into()).await.unwrap();
            let (mut from_server, mut to_server) = server.into_split();
            tokio::spawn(async move { tokio::io::copy(&mut from_client, &mut to_server).await });
            let mut data = [0; 10_000];
            while let Ok(length @ 1..) = from_server.read(&mut data).await {
                _ = to_client.write_all(&data[..length]).await;
                sleep(millis(10)).await;
            }
        });
        // As the Go client does at first.
        let endpoint = Endpoint::from_shared(url).unwrap().initial_stream_window_size(65_535);
        Client::from_channel(endpoint.connect().await.unwrap())
    });
    scene.runtime.block_on(client.set("large", vec![7; 1 << 20]));
    scene.runtime.spawn(async move { while client.range(get("large")).await.is_ok() {} });
    scene.expect_slow("note", &["Calls of 127.0.0.9", "on average in client"], &[SLOW_CLIENT]);
}

#[test]
#[ignore = "too long for each change"]
fn events_are_late() {
    let scene = Scene::start(1).with_clients();
    let create = WatchCreateRequest { key: "/light".into(), ..Default::default() };
    let mut watch = scene.runtime.block_on(WatchStream::with_watcher(&scene.client(LEADER), create));
    scene.runtime.spawn(async move { while let Ok(Some(_)) = watch.message().await {} });
    let endpoint = scene.server(LEADER).endpoint();
    scene.now_and_then(millis(500), millis(2_000), move |is_paused| {
        let state = if is_paused { "state=paused" } else { "state=running" };
        let mut command = tokio::process::Command::new(common::actdctl());
        command.args(["--endpoints", &endpoint, "limit", "actor", "watch_hub", state]);
        tokio::spawn(command.output());
    });
    eventually("the diagnosis", || {
        Some(scene.doctor())
            .filter(|text| text.contains("of the events were slow") && text.contains("on average in hub"))
    });
}
