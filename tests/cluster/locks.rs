//! Tests the Lock and Election services with clients that give up, and call again with the same lease on another
//! member. `LOCK_TURNS` sets the length of the test with short timeouts.

use std::{
    sync::atomic::{AtomicUsize, Ordering::SeqCst},
    time::Duration,
};

use actd_client::{
    Client, Error, LeaseGrantRequest, RangeRequest,
    pb::{
        etcdserverpb::LeaseRevokeRequest,
        v3electionpb::{CampaignRequest, LeaderKey, ResignRequest},
        v3lockpb::{LockRequest, UnlockRequest},
    },
};
use common::eventually_async;
use futures_util::future::join_all;
use rand::{RngExt, SeedableRng, rngs::StdRng};
use tokio::time::{sleep, timeout};

use super::{
    members::{Cluster, Member, TIMEOUT},
    relay::Link,
    run,
};

const SHORT_TIMEOUT: Duration = Duration::from_millis(100);

#[derive(Clone, Copy, Debug)]
enum Service {
    Lock,
    Election,
}

impl Service {
    async fn acquire(self, client: &Client, lease: i64) -> Result<LeaderKey, Error> {
        let name = "l".into();
        Ok(match self {
            Self::Lock => LeaderKey { key: client.lock(LockRequest { name, lease }).await?.key, ..Default::default() },
            Self::Election => client.campaign(CampaignRequest { name, lease, value: "".into() }).await?.leader.unwrap(),
        })
    }

    async fn release(self, client: &Client, held: LeaderKey) -> Result<(), Error> {
        match self {
            Self::Lock => client.unlock(UnlockRequest { key: held.key }).await.map(drop),
            Self::Election => client.resign(ResignRequest { leader: Some(held) }).await.map(drop),
        }
    }
}

fn client_of(member: &Member) -> Client {
    Client::new([member.endpoint()]).unwrap().with_timeout(Some(TIMEOUT))
}

async fn grant(client: &Client) -> i64 {
    client.lease_grant(LeaseGrantRequest::seconds(3600)).await.unwrap().id
}

async fn key_count(client: &Client) -> usize {
    client.list(RangeRequest::prefix("l/")).await.unwrap().len()
}

fn has_proposals(member: &Member) -> bool {
    let gate = common::http_get(member.client_port, "/gates/proposals").unwrap();
    serde_json::from_str::<serde_json::Value>(&gate).unwrap()["slots_used"] != 0
}

/// A cluster in which the proposals of one follower can arrive late.
struct Scene {
    cluster: Cluster,
    leader_index: usize,
    leader: Client,
    follower: Client,
}

impl Scene {
    async fn start() -> Self {
        let cluster = Cluster::start(3, &[]).await;
        let (leader_index, _) = cluster.wait_for_agreement().await;
        let [leader, follower] = [leader_index, (leader_index + 1) % 3].map(|i| client_of(&cluster.members[i]));
        Self { cluster, leader_index, leader, follower }
    }

    fn follower(&self) -> &Member {
        &self.cluster.members[(self.leader_index + 1) % 3]
    }

    fn delay_proposals(&self) {
        let link = Link { latency: Duration::from_millis(700), ..Link::default() };
        self.cluster.network.set_link(self.follower().id, self.cluster.members[self.leader_index].id, link);
    }

    async fn wait_for_proposal(&self) {
        eventually_async(async || has_proposals(self.follower())).await;
    }

    async fn deliver_proposals(&self) {
        self.cluster.network.heal();
        eventually_async(async || !has_proposals(self.follower())).await;
    }
}

#[test]
fn the_late_cleanup_of_a_canceled_call_spares_the_holder() {
    run(|| async {
        let scene = Scene::start().await;
        let Scene { leader, follower, .. } = &scene;
        for service in [Service::Lock, Service::Election] {
            let held = service.acquire(leader, grant(leader).await).await.unwrap();
            let lease = grant(leader).await;
            let mut call = Box::pin(service.acquire(follower, lease));
            tokio::select! {
                result = &mut call => panic!("the call must wait: {result:?}"),
                () = eventually_async(async || key_count(follower).await == 2 && !has_proposals(scene.follower())) => {}
            }
            scene.delay_proposals();
            drop(call);
            service.release(leader, held).await.unwrap();
            let held = service.acquire(leader, lease).await.unwrap();
            scene.deliver_proposals().await;
            assert_eq!(key_count(leader).await, 1, "{service:?}: the holder has lost its key");
            service.release(leader, held).await.unwrap();
        }
    });
}

#[test]
fn a_late_release_spares_the_next_turn_of_its_lease() {
    run(|| async {
        let scene = Scene::start().await;
        let Scene { leader, follower, .. } = &scene;
        let lease = grant(leader).await;
        for service in [Service::Lock, Service::Election] {
            let held = service.acquire(follower, lease).await.unwrap();
            scene.delay_proposals();
            // The client gives up when its request is on its way.
            let _ = timeout(SHORT_TIMEOUT, service.release(follower, held)).await;
            service.acquire(leader, lease).await.unwrap();
            scene.deliver_proposals().await;
            assert_eq!(key_count(leader).await, 1, "{service:?}: the holder has lost its key");
        }
    });
}

#[test]
fn a_call_that_times_out_in_its_first_transaction_leaves_no_key() {
    run(|| async {
        let scene = Scene::start().await;
        let Scene { leader, follower, .. } = &scene;
        let lease = grant(follower).await;
        scene.delay_proposals();
        let impatient = follower.with_timeout(Some(3 * SHORT_TIMEOUT));
        let (result, ()) = tokio::join!(Service::Lock.acquire(&impatient, lease), scene.wait_for_proposal());
        assert!(matches!(result, Err(Error::Timeout(_))), "{result:?}");
        scene.deliver_proposals().await;
        // This proposal follows the first one.
        Service::Lock.acquire(follower, grant(follower).await).await.expect("the lock becomes free");
        assert_eq!(key_count(leader).await, 1);
    });
}

#[test]
fn a_member_that_stops_withdraws_the_keys_of_its_waiters() {
    run(|| async {
        let Scene { mut cluster, leader_index, leader, follower } = Scene::start().await;
        Service::Lock.acquire(&leader, grant(&leader).await).await.unwrap();
        let lease = grant(&leader).await;
        let stop = async {
            eventually_async(async || key_count(&follower).await == 2).await;
            cluster.members[(leader_index + 1) % 3].terminate().await;
        };
        let (result, ()) = tokio::join!(Service::Lock.acquire(&follower, lease), stop);
        assert_eq!(key_count(&leader).await, 1);
        assert!(matches!(result, Err(Error::Unavailable(_))), "{result:?}");
    });
}

#[test]
fn a_write_that_is_canceled_while_there_is_no_leader_has_no_effect() {
    run(|| async {
        let scene = Scene::start().await;
        let id = scene.follower().id;
        let others: Vec<_> = scene.cluster.ids().into_iter().filter(|other| *other != id).collect();
        scene.cluster.network.split(&[id], &others);
        eventually_async(async || scene.follower().status().await.is_some_and(|status| status.leader == 0)).await;
        tokio::select! {
            result = scene.follower.put("k", "abandoned") => panic!("the put must wait: {result:?}"),
            () = scene.wait_for_proposal() => {}
        }
        scene.leader.put("k", "repeated").await.unwrap();
        // This call follows the cancellation on its connection.
        scene.follower.get(RangeRequest::from("k").serializable()).await.unwrap();
        scene.deliver_proposals().await;
        assert_eq!(scene.leader.get("k").await.unwrap().unwrap().value, "repeated");
    });
}

#[derive(Debug, Default)]
struct Counts {
    turns: AtomicUsize,
    failed_calls: AtomicUsize,
    holders: AtomicUsize,
}

/// After a failed call, the client calls again, or revokes its lease.
async fn take_turns(members: &[Client], seed: u64, counts: &Counts, turns: usize) {
    let service = if seed.is_multiple_of(2) { Service::Lock } else { Service::Election };
    let mut rng = StdRng::seed_from_u64(seed);
    let patient = &members[0];
    while counts.turns.load(SeqCst) < turns {
        let lease = grant(patient).await;
        while counts.turns.load(SeqCst) < turns && rng.random_bool(0.95) {
            let impatient = members[rng.random_range(0..members.len())].with_timeout(Some(SHORT_TIMEOUT));
            let Ok(held) = service.acquire(&impatient, lease).await else {
                counts.failed_calls.fetch_add(1, SeqCst);
                continue;
            };
            assert_eq!(counts.holders.fetch_add(1, SeqCst), 0, "two clients hold the lock: {counts:?}");
            // So the lock often passes to a call that is about to time out.
            sleep(rng.random_range(Duration::ZERO..SHORT_TIMEOUT / 2)).await;
            assert!(patient.get(&held.key).await.unwrap().is_some(), "the holder has lost its key: {counts:?}");
            counts.holders.fetch_sub(1, SeqCst);
            counts.turns.fetch_add(1, SeqCst);
            service.release(patient, held).await.unwrap();
        }
        patient.lease_revoke(LeaseRevokeRequest { id: lease }).await.unwrap();
    }
}

#[test]
#[ignore = "slow"]
fn a_lock_has_one_holder_although_calls_time_out() {
    run(|| async {
        let turns = std::env::var("LOCK_TURNS").map_or(200, |turns| turns.parse().expect("LOCK_TURNS is a number"));
        let cluster = Cluster::start_in(common::memory_dir(), 3, &[]).await;
        let members: Vec<_> = cluster.members.iter().map(client_of).collect();
        let counts = Counts::default();
        let clients = join_all((0..6).map(|seed| take_turns(&members, seed, &counts, turns)));
        timeout(Duration::from_secs(turns as u64), clients).await.expect("the lock moves on");
        println!("{counts:?}");
        assert!(counts.failed_calls.load(SeqCst) > 0, "no call has timed out");
    });
}
