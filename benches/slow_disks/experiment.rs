//! Fills a cluster with keys, and measures what its clients see while disks are slow or frozen.

use std::{ops::Range, time::Duration};

use actd_client::pb::etcdserverpb::{DefragmentRequest, RangeRequest};
use common::{Client, Server, calls::get_all, eventually_async};
use futures_util::future::join_all;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::{
    HANG, Sick, Writes,
    harness::{
        Cluster, DiskFault, MIB, Options, RawClient, find_leader, memory_bytes,
        requests::{PUTS_PER_TXN, key, put_txn},
        take_peak_memory_bytes,
    },
    load::{Load, Seen, Timing, open_watch},
};

/// With values of 4 KB, this is about four times the value cache.
const KEYS: usize = 30_000;
const FILL_VALUE_BYTES: usize = 4_000;

pub struct Experiment {
    pub cluster: Cluster,
    keys: usize,
    is_actd: bool,
}

pub struct Measurement {
    /// What the client of each running member has seen, and whether the disk of that member was sick.
    pub clients: Vec<(Seen, bool)>,
    pub elections: u64,
    /// The largest growth of the memory of a member.
    pub growth_mib: f64,
}

impl Experiment {
    pub async fn start(options: &Options, server: &str, size: usize) -> Result<Self, String> {
        let cluster = Cluster::start_on_own_disks(options, &options.program(server), size)?;
        let keys = options.number("--keys", PUTS_PER_TXN, KEYS);
        let channel =
            tonic::transport::Endpoint::from_shared(cluster.members[0].endpoint()).expect("an address").connect_lazy();
        let mut client = RawClient::new(channel);
        for first in (0..keys).step_by(PUTS_PER_TXN) {
            client.send(&put_txn(first..first + PUTS_PER_TXN, FILL_VALUE_BYTES)).await.expect("the puts succeed");
        }
        sleep(options.wait_time(Duration::from_secs(5))).await;
        Ok(Self { cluster, keys, is_actd: server == "actd" })
    }

    /// Returns the positions of the sick members, and of a dead one.
    pub fn choose(&self, sick: Sick, leader: usize) -> (Vec<usize>, Option<usize>) {
        let [follower, other] = [1, 2].map(|n| (leader + n) % self.cluster.members.len());
        match sick {
            Sick::All => (Vec::from_iter(0..self.cluster.members.len()), None),
            Sick::Leader => (vec![leader], None),
            Sick::Follower => (vec![follower], None),
            Sick::BothFollowers => (vec![follower, other], None),
            Sick::FollowerBesideDeadOne => (vec![follower], Some(other)),
        }
    }

    /// Runs the load during the fault, and checks afterwards that no acknowledged write is lost.
    pub async fn measure(&mut self, writes: Writes, fault: DiskFault, sick: Sick, duration: Duration) -> Measurement {
        let leader = find_leader(&self.cluster.members, None).await;
        let (sick, dead) = self.choose(sick, leader.position);
        let running = Vec::from_iter((0..self.cluster.members.len()).filter(|member| Some(*member) != dead));
        let clients = join_all(running.iter().map(|member| Client::connect(&self.cluster.members[*member]))).await;
        let watches = join_all(clients.iter().map(|client| open_watch(client, self.keys))).await;
        let mut admin = Client::connect(&self.cluster.members[sick[0]]).await;
        let (lease, revision) = (admin.grant(600).await, admin.set("compact here", "").await);
        dead.into_iter().for_each(|member| self.cluster.members[member].kill());
        let memory = Vec::from_iter(running.iter().map(|member| &self.cluster.members[*member]).map(|member| {
            take_peak_memory_bytes(member);
            memory_bytes(member)
        }));

        sick.iter().for_each(|member| self.cluster.begin_fault(*member, fault));
        let puts_per_second = writes.per_second / self.cluster.members.len() as f64;
        let (keys, value_bytes, start) = (self.keys, writes.value_bytes, Instant::now());
        let load = Load { keys, value_bytes, puts_per_second, lease, start, duration };
        let loads = Vec::from_iter(
            clients.into_iter().zip(watches).map(|(client, watch)| tokio::spawn(load.run(client, watch))),
        );
        let maintenance = async {
            sleep(duration / 4).await;
            _ = admin.compact(revision, false).await;
            sleep(duration / 4).await;
            // This is how a client can ask for a checkpoint. etcd writes its store all the time.
            if self.is_actd {
                _ = admin.maintenance.defragment(DefragmentRequest {}).await;
            }
        };
        _ = tokio::join!(timeout(duration, maintenance), sleep(duration));
        let peaks = running.iter().map(|member| take_peak_memory_bytes(&self.cluster.members[*member]));
        let growth_mib = peaks.zip(memory).map(|(peak, before)| (peak - before) / MIB).fold(0.0, f64::max);
        sick.iter().for_each(|member| self.cluster.end_fault(*member, fault));

        let seen = Vec::from_iter(join_all(loads).await.into_iter().map(|seen| seen.expect("the load does not panic")));
        if let Some(member) = dead {
            self.cluster.respawn_on_own_disk(member);
        }
        self.cluster.members.iter_mut().for_each(Server::wait_until_healthy);
        self.check_writes(&seen).await;
        let elections = find_leader(&self.cluster.members, None).await.term - leader.term;
        Measurement {
            clients: seen.into_iter().zip(running.iter().map(|member| sick.contains(member))).collect(),
            elections,
            growth_mib,
        }
    }

    /// Runs the load for `duration`, and lets the syncs of the leader hang during `stall`. Returns the puts of all
    /// clients.
    pub async fn stall_leader(&mut self, writes: Writes, stall: Range<Duration>, duration: Duration) -> Vec<Timing> {
        let mut clients = join_all(self.cluster.members.iter().map(Client::connect)).await;
        let watches = join_all(clients.iter().map(|client| open_watch(client, self.keys))).await;
        let lease = clients[0].grant(600).await;
        let puts_per_second = writes.per_second / self.cluster.members.len() as f64;
        let start = Instant::now();
        let load = Load { keys: self.keys, value_bytes: writes.value_bytes, puts_per_second, lease, start, duration };
        let loads = Vec::from_iter(
            clients.into_iter().zip(watches).map(|(client, watch)| tokio::spawn(load.run(client, watch))),
        );

        sleep_until(start + stall.start).await;
        let leader = find_leader(&self.cluster.members, None).await.position;
        self.cluster.begin_fault(leader, HANG);
        sleep_until(start + stall.end).await;
        self.cluster.end_fault(leader, HANG);

        let seen = Vec::from_iter(join_all(loads).await.into_iter().map(|seen| seen.expect("the load does not panic")));
        self.cluster.members.iter_mut().for_each(Server::wait_until_healthy);
        self.check_writes(&seen).await;
        seen.into_iter().flat_map(|seen| seen.put_timings).collect()
    }

    async fn check_writes(&self, seen: &[Seen]) {
        for member in &self.cluster.members {
            let mut client = Client::connect(member).await;
            let list = RangeRequest { key: key(0).into(), keys_only: true, ..get_all() };
            let records =
                common::calls::records(&eventually_async(async || client.range(list.clone()).await).await.kvs);
            for (number, revision) in seen.iter().flat_map(|seen| &seen.acknowledged) {
                assert!(records[*number].mod_revision >= *revision, "the write of revision {revision} is lost");
            }
        }
    }
}
