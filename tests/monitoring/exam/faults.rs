//! The faults of the exam, and what `doctor` must say about each.

use std::{
    fs,
    net::Ipv4Addr,
    time::{Duration, Instant},
};

use actd_client::pb::etcdserverpb::{
    AuthenticateRequest, Compare, TxnRequest, WatchCreateRequest,
    auth_client::AuthClient,
    compare::{CompareResult, TargetUnion},
};
use common::{
    Client,
    calls::{Op, WatchStream, compare, put, unconditional_txn},
    disk::SlowSyncs,
};
use futures_util::future::join_all;
use rand::RngExt;
use tonic::transport::Endpoint;

use super::{
    Draw,
    load::{greedy_load, sorted_list},
    machine::throttle,
    verdicts::{CLIENT, DISK, LEASES, LINK, LOGINS, NO_CORE, PAUSES, STORE, THROTTLING, VERDICTS},
};
use crate::cluster::relay::Link;

const GREEDY: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 9);
pub(super) const BROKEN_LINK: &str = "cannot reach each other";
pub(super) const NO_ANSWER_AT_URL: &str = "its peer URL does not respond";
/// A finding with one of these texts blames something, and so does one with any of the [`VERDICTS`].
pub(super) const BLAMES: [&str; 12] = [
    "a watcher of",
    "The store is",
    BROKEN_LINK,
    NO_ANSWER_AT_URL,
    "check the MTU",
    "certificate",
    "Another process",
    "different settings",
    "the same client URL",
    "old revisions",
    "crashes",
    "may be leaking",
];

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Fault {
    None,
    SlowLog,
    GreedyWriter,
    GreedyLister,
    /// Needs root and cgroup v1.
    ThrottledCpu,
    SlowStore,
    DelayedLink,
    NarrowLink,
    SlowWatcher,
    LoginStorm,
    MassExpiry,
    Join,
    FullQuota,
    /// Needs root and `nft`, like the next one.
    WrongMtu,
    Firewall,
    /// Between the leader and a follower.
    CutLink,
    ManyTransactions,
    WrongCertificate,
    OtherSettings,
    SharedClientUrl,
    NoCompaction,
    Crashes,
    Leak,
}

#[rustfmt::skip]
pub(super) const FAULTS: [Fault; 23] = {
    use Fault::*;
    [
        None, SlowLog, GreedyWriter, GreedyLister, ThrottledCpu, SlowStore, DelayedLink, NarrowLink, SlowWatcher, LoginStorm,
        MassExpiry, Join, FullQuota, WrongMtu, Firewall, CutLink, ManyTransactions, WrongCertificate, OtherSettings, SharedClientUrl,
        NoCompaction, Crashes, Leak,
    ]
};

/// A pair has one fault of each list, on different members.
pub(super) const PAIRED: [[Fault; 5]; 2] = {
    use Fault::*;
    [
        [SlowLog, SlowWatcher, OtherSettings, SharedClientUrl, NoCompaction],
        [WrongMtu, Firewall, CutLink, WrongCertificate, Crashes],
    ]
};

impl Fault {
    pub(super) fn answer_time(self) -> Duration {
        Duration::from_secs(match self {
            // A stream must time out, and then two large probes.
            Self::WrongMtu => 30,
            Self::Leak => 150,
            _ => 15,
        })
    }
}

/// A line of the diagnosis must have `blame`, which is one of [`BLAMES`] or [`VERDICTS`], and `details`.
pub(super) struct Expected {
    pub fault: Fault,
    /// The name of the member with the fault.
    pub member: String,
    pub blame: &'static str,
    pub details: String,
}

impl Expected {
    pub(super) fn is_in(&self, line: &str) -> bool {
        line.contains(self.blame) && line.contains(&self.details)
    }

    pub(super) fn is_in_incident(&self, line: &str) -> bool {
        let evidence = VERDICTS.iter().find(|(verdict, _)| *verdict == self.blame).map(|(_, evidence)| *evidence);
        line.contains(evidence.unwrap_or(self.blame)) && line.contains(&self.details)
    }

    /// Returns whether it is true that `line` blames this.
    pub(super) fn allows(&self, line: &str, blame: &str) -> bool {
        use Fault::*;
        match (self.fault, blame) {
            // The three members share their machine, so these faults also make them wait for a core.
            (GreedyWriter | ManyTransactions | GreedyLister | LoginStorm | MassExpiry, NO_CORE) => true,
            // A throttled member answers late.
            (ThrottledCpu, PAUSES) => line.contains(&format!("{PAUSES} {}", self.member)),
            (ThrottledCpu, LINK) => line.contains(&self.member),
            // It can take a moment to find the owner.
            (LoginStorm, LOGINS) | (FullQuota | NoCompaction, "The store is") => true,
            // The streams of a member do not time out at the same moment, and the reason may be known later.
            (WrongMtu | Firewall | WrongCertificate, BROKEN_LINK) | (WrongCertificate, "certificate") => {
                line.contains(&self.member)
            }
            (CutLink, BROKEN_LINK) => {
                ["n0", "n1", "n2"].iter().all(|name| line.contains(name) == self.details.contains(name))
            }
            _ => blame == self.blame && self.is_in(line),
        }
    }
}

impl Draw {
    /// Starts a fault on the member at `position`.
    pub(super) fn inject(&mut self, fault: Fault, position: usize) -> Option<Expected> {
        let other_end = self.other_end(position);
        let other_endpoint = self.members[other_end].endpoint();
        let both_names = format!("n{} and n{}", position.min(other_end), position.max(other_end));
        let Self { rng, greedy, held, .. } = self;
        let (victim, name, strace) = (&mut self.members[position], format!("n{position}"), common::tool("strace"));
        let mut client = greedy.block_on(Client::connect_from(victim, GREEDY));
        let (blame, details) = match fault {
            Fault::None | Fault::Join => return None,
            Fault::SlowLog => {
                held.push(Box::new(SlowSyncs::start(&strace, victim, rng.random_range(100_000..500_000))));
                (DISK, format!("on {name}"))
            }
            Fault::SlowStore => {
                // The store syncs this file about once a second.
                let dirs = fs::read_dir(victim.data_dir().join("member/store")).unwrap();
                let file = dirs.map(|dir| dir.unwrap().path().join("applied")).find(|file| file.exists()).unwrap();
                let micros = rng.random_range(3_500_000..8_000_000);
                held.push(Box::new(SlowSyncs::of_file(&strace, victim, Some(&file), micros)));
                (STORE, format!("on {name}"))
            }
            Fault::DelayedLink | Fault::NarrowLink => {
                let time = Duration::from_millis(rng.random_range(60..200));
                let (latency, delay) =
                    if fault == Fault::DelayedLink { (time, Duration::ZERO) } else { (Duration::ZERO, time) };
                let id = position as u64;
                for (from, to) in (0..3).filter(|other| *other != id).flat_map(|other| [(id, other), (other, id)]) {
                    self.network.set_link(from, to, Link { latency, delay, ..Link::default() });
                }
                (LINK, name)
            }
            Fault::ThrottledCpu => {
                held.push(Box::new(throttle(victim, rng.random_range(0.01..0.02))));
                (THROTTLING, format!("on {name}"))
            }
            Fault::GreedyWriter | Fault::ManyTransactions => {
                let exists = compare("/data/", CompareResult::Greater, TargetUnion::Version(0));
                let txn = |comparisons| TxnRequest {
                    compare: vec![Compare { range_end: "/data0".into(), ..exists.clone() }; comparisons],
                    ..unconditional_txn([put("/busy", "").op()])
                };
                let time = |_| {
                    let began = Instant::now();
                    greedy.block_on(client.txn(txn(1))).unwrap();
                    began.elapsed().as_secs_f64()
                };
                let seconds = (0..5).map(time).fold(f64::MAX, f64::min);
                // Together, the requests in progress take up to a second, or longer than their timeout.
                let (count, txn) = match fault {
                    Fault::GreedyWriter => ((rng.random_range(0.4..1.0) / seconds) as usize + 1, txn(1)),
                    _ => (200, txn(((rng.random_range(8.0..14.0) / 200.0 / seconds) as usize).clamp(1, 120))),
                };
                greedy_load(greedy, client, count, async move |mut client: Client| client.txn(txn).await.is_ok());
                (CLIENT, format!("the client {GREEDY}"))
            }
            Fault::GreedyLister => {
                let request = async move |mut client: Client| client.range(sorted_list()).await.is_ok();
                greedy_load(greedy, client, rng.random_range(25..50), request);
                (CLIENT, format!("the client {GREEDY}"))
            }
            Fault::SlowWatcher => {
                let create =
                    WatchCreateRequest { key: "/events/".into(), range_end: "/events0".into(), ..Default::default() };
                held.push(Box::new(greedy.block_on(WatchStream::with_watcher(&client, create))));
                let mut writer = self.runtime.block_on(Client::connect(victim));
                for n in 0..rng.random_range(80..200) {
                    self.runtime.block_on(writer.set(format!("/events/{n}"), vec![b'v'; 100_000]));
                }
                ("a watcher of", format!("{GREEDY} below /events/"))
            }
            Fault::LoginStorm => {
                let endpoint = Endpoint::from_shared(victim.endpoint()).unwrap().local_address(Some(GREEDY.into()));
                let channel = greedy.block_on(endpoint.connect()).unwrap();
                for caller in 0..rng.random_range(5..50) {
                    let mut auth = AuthClient::new(channel.clone());
                    greedy.spawn(async move {
                        for attempt in 0..u64::MAX {
                            let login =
                                AuthenticateRequest { name: "root".into(), password: format!("{caller}-{attempt}") };
                            _ = tokio::join!(auth.authenticate(login), tokio::time::sleep(Duration::from_millis(100)));
                        }
                    });
                }
                (LOGINS, GREEDY.to_string())
            }
            Fault::MassExpiry => {
                let (end, count) = (Instant::now() + Duration::from_secs(10), rng.random_range(100..500));
                greedy.block_on(join_all((0..64).map(async |_| {
                    let mut client = client.clone();
                    let ttls = (0..count).map(|_| end.saturating_duration_since(Instant::now()).as_secs() as i64);
                    for ttl in ttls.take_while(|ttl| *ttl >= 5) {
                        client.grant(ttl + 1).await;
                    }
                })));
                // This is when the fault begins.
                greedy.block_on(async { tokio::time::sleep_until(end.into()).await });
                (LEASES, String::new())
            }
            Fault::FullQuota => {
                let mut puts = (0..).map(|n| put(format!("/uploads/{n}"), vec![b'v'; 200_000]));
                puts.find(|request| greedy.block_on(client.put(request.clone())).is_err());
                ("The store is", format!("written by {GREEDY}"))
            }
            Fault::WrongMtu => {
                for end in ["sport", "dport"] {
                    self.firewall
                        .as_ref()
                        .unwrap()
                        .drop_packets(&format!("tcp {end} {} meta length > 1400", victim.peer_port));
                }
                ("check the MTU", name)
            }
            Fault::Firewall => {
                self.firewall.as_ref().unwrap().drop_packets(&format!("tcp dport {}", victim.peer_port));
                (NO_ANSWER_AT_URL, format!("no member can reach {name} at http://127.0.0.1:{}", victim.peer_port))
            }
            Fault::CutLink => {
                self.network.split(&[position as u64], &[other_end as u64]);
                (BROKEN_LINK, format!("between {both_names}"))
            }
            Fault::WrongCertificate => {
                victim.terminate();
                self.authority.sign_for_host(&name, "192.0.2.7");
                victim.spawn();
                ("certificate", "192.0.2.7".to_owned())
            }
            Fault::OtherSettings => {
                let flags = [
                    ("--quota-backend-bytes", "1000000000"),
                    ("--election-timeout", "1500"),
                    ("--max-request-bytes", "1000000"),
                    ("--max-txn-ops", "500"),
                    ("--auto-compaction-retention", "600s"),
                ];
                let (flag, value) = flags[rng.random_range(0..flags.len())];
                self.restart_with(position, &format!("{flag}={value}"));
                ("different settings", format!("{value} on {name}"))
            }
            Fault::SharedClientUrl => {
                self.restart_with(position, &format!("--advertise-client-urls={other_endpoint}"));
                ("the same client URL", both_names)
            }
            Fault::NoCompaction => {
                let size = || victim.metric("etcd_mvcc_db_total_size_in_bytes").unwrap();
                let missing = 0.82 * victim.metric("etcd_server_quota_backend_bytes").unwrap() - size();
                (0..=missing as usize / 100_000)
                    .for_each(|_| _ = greedy.block_on(client.set("/state", vec![b'v'; 100_000])));
                ("old revisions", "there has never been a compaction".to_owned())
            }
            Fault::Crashes => {
                (0..5).for_each(|_| victim.restart());
                ("crashes", format!("{name} has exited 5 times"))
            }
            Fault::Leak => {
                let leaked = ["leases", "watchers", "connections"][self.round % 3];
                greedy.spawn(leak(leaked, client, victim.client_port));
                ("may be leaking", format!("mostly of {GREEDY}"))
            }
        };
        Some(Expected { fault, member: format!("n{position}"), blame, details })
    }

    fn restart_with(&mut self, position: usize, flag: &str) {
        let member = &mut self.members[position];
        member.terminate();
        member.add_flags(&[flag]);
        member.spawn();
        self.network.set_process(position as u64, member.pid());
        member.wait_until_healthy();
    }
}

async fn leak(leaked: &str, mut client: Client, port: u16) {
    let mut watch = WatchStream::open(&client);
    let mut connections = Vec::new();
    let mut ticks = tokio::time::interval(Duration::from_millis(if leaked == "connections" { 200 } else { 40 }));
    loop {
        ticks.tick().await;
        match leaked {
            "leases" => _ = client.grant(3_600).await,
            "watchers" => {
                watch.create(WatchCreateRequest { key: "/jobs/next".into(), ..Default::default() });
                watch.next().await;
            }
            _ => {
                let endpoint = Endpoint::from_shared(format!("http://127.0.0.1:{port}")).unwrap();
                connections.push(endpoint.local_address(Some(GREEDY.into())).connect().await.unwrap());
            }
        }
    }
}
