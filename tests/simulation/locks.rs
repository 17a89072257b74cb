//! Clients that compete for locks and elections. Some stop waiting early, or die while they hold a lock.

use std::{cell::Cell, pin::pin, time::Duration};

use actd_client::pb::{
    etcdserverpb::{DeleteRangeRequest, LeaseGrantRequest, LeaseRevokeRequest},
    v3electionpb::{CampaignRequest, LeaderRequest, ProclaimRequest, ResignRequest},
    v3lockpb::{LockRequest, UnlockRequest},
};
use actd_kit::sim::count_branch;
use actd_server::node::recipes::Error;
use bytes::Bytes;
use futures_util::StreamExt;
use rand::RngExt;

use crate::{
    clients::{LONG_TIMEOUT, call, chance, choose_member, clients, is_ending, sleep, time_between, timeout},
    leases::{TTL_MAX, renew},
    requests::write,
    system_calls::now,
    users::User,
    world::{ms, secs},
};

/// Other clients delete no keys that begin with a capital letter.
const LOCKS: [&str; 2] = ["L0", "L1"];
const ELECTION: &str = "E0";

/// Returns the id and the time to live of a new lease.
async fn grant() -> Option<(i64, Duration)> {
    sleep(time_between(ms(10), ms(500))).await;
    let id = clients().leases.new_id();
    let ttl = clients().rng.random_range(2..=TTL_MAX);
    let granted = write(choose_member(), &User::ROOT, LONG_TIMEOUT, LeaseGrantRequest { id, ttl }.into()).await;
    granted?.ok().map(|_| (id, secs(ttl as u64)))
}

pub async fn run_session() {
    while !is_ending() {
        if let Some((id, ttl)) = grant().await {
            keep_alive(id, ttl).await;
        }
    }
}

pub async fn run_client() {
    while !is_ending() {
        if let Some((id, ttl)) = grant().await {
            let is_alive = Cell::new(true);
            let mut compete = pin!(async { while is_alive.get() && !is_ending() && compete(id).await {} });
            // The client goes on waiting when its lease is no longer renewed.
            tokio::select! {
                biased;
                () = &mut compete => continue,
                () = keep_alive(id, ttl) => is_alive.set(false),
            }
            compete.await;
        }
    }
}

async fn keep_alive(lease: i64, ttl: Duration) {
    while chance(70) && !is_ending() {
        // Some renewals are so late that the leader has written a checkpoint of the remaining time.
        sleep(time_between(ttl / 3, ttl * 9 / 10)).await;
        loop {
            match renew(choose_member(), &User::ROOT, timeout(ms(300), ms(1200)), lease).await {
                Some(true) => break,
                Some(false) => return,
                None => sleep(ms(50)).await,
            }
        }
    }
}

/// Gets a lock or wins the election, and gives it up. Returns false if the client abandons its lease.
async fn compete(lease: i64) -> bool {
    let (machine, number) = (choose_member(), clients().rng.random_range(0..3));
    // The end of a run shows whether a patient client waits for ever.
    let patience = if chance(15) { time_between(ms(50), secs(2)) } else { secs(1000) };
    let name = Bytes::from(*LOCKS.get(number).unwrap_or(&ELECTION));
    let (own_name, is_election) = (name.clone(), name == ELECTION);
    let answer = call(machine, &User::ROOT, patience, async move |node, caller| match is_election {
        true => {
            let request = CampaignRequest { name: own_name, lease, value: lease.to_string().into() };
            let leader = node.recipes.campaign(caller, request).await?.leader;
            Ok::<_, Error>((leader.as_ref().unwrap().key.clone(), None, leader))
        }
        false => {
            let response = node.recipes.lock(caller, LockRequest { name: own_name, lease }).await?;
            Ok((response.key, Some(response.header.unwrap().revision), None))
        }
    })
    .await;
    let (key, revision, leader) = match answer.value {
        Some(Ok(acquired)) => acquired,
        Some(Err(Error::SessionExpired)) => {
            count_branch("the lease of a waiting client ends");
            return false;
        }
        _ => return false,
    };
    clients().checker.check_holder(&name, &key, answer.completed_before, revision);
    count_branch(if now() > answer.began_at + ms(500) {
        "a lock passes to a waiting client"
    } else {
        "a lock is free"
    });
    sleep(time_between(ms(0), secs(2))).await;
    if leader.is_some() && chance(50) {
        let request = ProclaimRequest { leader: leader.clone(), value: format!("{:?}", now()).into() };
        let proclaimed = call(choose_member(), &User::ROOT, LONG_TIMEOUT, async move |node, caller| {
            let mut leaders = node.recipes.observe_election(caller, LeaderRequest { name: ELECTION.into() });
            let first = leaders.next().await;
            node.recipes.proclaim(caller, request).await?;
            [first, leaders.next().await].into_iter().flatten().collect::<Result<Vec<_>, _>>()
        });
        for observed in proclaimed.await.value.into_iter().flatten().flatten() {
            let (record, revision) = (observed.kv.unwrap().decode_record().unwrap(), observed.header.unwrap().revision);
            clients().checker.check_holder(&name, &record.key, 0, Some(revision));
            count_branch("a client observes an election");
        }
    }
    let (machine, ending) = (choose_member(), clients().rng.random_range(0..6));
    match ending {
        0 => count_branch("a client that holds a lock dies"),
        1 => _ = write(machine, &User::ROOT, LONG_TIMEOUT, LeaseRevokeRequest { id: lease }.into()).await,
        2 => {
            _ = write(machine, &User::ROOT, LONG_TIMEOUT, DeleteRangeRequest { key, ..Default::default() }.into()).await
        }
        _ => {
            let release = call(machine, &User::ROOT, LONG_TIMEOUT, async move |node, caller| match leader {
                Some(_) => node.recipes.resign(caller, ResignRequest { leader }).await.is_ok(),
                None => node.recipes.unlock(caller, UnlockRequest { key }).await.is_ok(),
            });
            // After a failure, the key may be deleted at any time. So this lease must not get the lock again.
            return release.await.value == Some(true);
        }
    }
    false
}
