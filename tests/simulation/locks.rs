//! Clients that compete for locks and elections. They give up at any moment, repeat a call with the same lease on
//! another member, or die while they hold a lock.

use std::{cell::Cell, pin::pin, time::Duration};

use actd_client::pb::{
    etcdserverpb::{DeleteRangeRequest, LeaseGrantRequest, LeaseRevokeRequest},
    v3electionpb::{CampaignRequest, LeaderRequest, ProclaimRequest, ResignRequest},
    v3lockpb::{LockRequest, UnlockRequest},
};
use actd_kit::sim::count_branch;
use actd_server::node::recipes::Error;
use bytes::Bytes;
use futures_util::{FutureExt, StreamExt};
use rand::RngExt;

use crate::{
    clients::{
        LONG_TIMEOUT, call, chance, choose_member, clients, is_ending, short_timeout, sleep, time_between, timeout,
    },
    leases::{TTL_MAX, renew},
    requests::write,
    system_calls::now,
    users::User,
    world::{ms, secs},
};

/// Other clients delete no keys that begin with a capital letter.
const NAMES: [&str; 3] = ["L0", "L1", ELECTION];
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
            let name = NAMES[clients().rng.random_range(0..NAMES.len())];
            let mut compete = pin!(async { while is_alive.get() && !is_ending() && compete(name, id).await {} });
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
async fn compete(name: &'static str, lease: i64) -> bool {
    let kind = clients().rng.random_range(0..10);
    let patience = match kind {
        0..4 => short_timeout(),
        4..6 => time_between(ms(50), secs(2)),
        // The end of a run shows whether a patient client waits for ever.
        _ => secs(1000),
    };
    let name = Bytes::from(name);
    let (own_name, is_election) = (name.clone(), name == ELECTION);
    // A member may learn late that its client has given up.
    let cancel_delay = if chance(30) { time_between(ms(0), ms(500)) } else { Duration::ZERO };
    let attempt = call(choose_member(), &User::ROOT, patience + cancel_delay, async move |node, caller| {
        if is_election {
            let request = CampaignRequest { name: own_name, lease, value: lease.to_string().into() };
            let leader = node.recipes.campaign(caller, request).await?.leader;
            Ok::<_, Error>((leader.as_ref().unwrap().key.clone(), None, leader))
        } else {
            let response = node.recipes.lock(caller, LockRequest { name: own_name, lease }).await?;
            Ok((response.key, Some(response.header.unwrap().revision), None))
        }
    });
    let mut attempt = Box::pin(attempt);
    let answer = tokio::select! {
        biased;
        answer = &mut attempt => answer,
        () = sleep(patience) => {
            clients().start(attempt.map(drop));
            return chance(90);
        }
    };
    let (key, revision, leader) = match answer.value {
        Some(Ok(acquired)) => acquired,
        Some(Err(Error::SessionExpired)) => {
            assert!(!clients().checker.model.leases.contains_key(&lease), "the live lease {lease} is called expired");
            count_branch("the lease of a waiting client ends");
            return false;
        }
        Some(Err(Error::KeyDeleted)) => {
            count_branch("an earlier call withdraws the key of a waiting client");
            return true;
        }
        _ => return chance(80),
    };
    clients().checker.check_holder(&name, &key, answer.completed_before, revision);
    count_branch(if now() > answer.began_at + ms(500) {
        "a lock passes to a waiting client"
    } else {
        "a lock is free"
    });
    sleep(time_between(ms(0), if chance(50) { ms(200) } else { secs(2) })).await;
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
    clients().checker.check_still_holder(&name, &key, lease);
    let (machine, ending) = (choose_member(), clients().rng.random_range(0..10));
    match ending {
        0 => count_branch("a client that holds a lock dies"),
        1 => _ = write(machine, &User::ROOT, LONG_TIMEOUT, LeaseRevokeRequest { id: lease }.into()).await,
        2 => {
            _ = write(machine, &User::ROOT, LONG_TIMEOUT, DeleteRangeRequest { key, ..Default::default() }.into()).await
        }
        _ => {
            let patience = if chance(50) { short_timeout() } else { LONG_TIMEOUT };
            let release = call(machine, &User::ROOT, patience, async move |node, caller| match leader {
                Some(_) => node.recipes.resign(caller, ResignRequest { leader }).await.is_ok(),
                None => node.recipes.unlock(caller, UnlockRequest { key }).await.is_ok(),
            });
            // The client competes again even if the deletion is still on its way.
            release.await;
            return true;
        }
    }
    false
}
