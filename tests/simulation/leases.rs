//! Checks how long leases live.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use actd_kit::sim::count_branch;
use actd_server::node::{self, Node};
use actd_store::request::{LoggedRequest, Request};
use bytes::Bytes;

use crate::{
    checker::Checker,
    clients::{Clients, LONG_TIMEOUT, call, clients},
    machine::Machine,
    process::ProcessId,
    system_calls::now,
    users::{RequiredPermission, User},
    world::{TICK, ms, secs},
};

/// The longest time to live that clients ask for, in seconds.
pub const TTL_MAX: i64 = 8;
const ELECTION_TIMEOUT: Duration = secs(1);
/// A leader without faults proposes the revocation of a lease at most this time after its end.
const EXPIRY_DELAY_MAX: Duration = ms(300);

#[derive(Default)]
pub struct Leases {
    /// Ids are not used again.
    pub last_id: i64,
    pub clock_drift_permille: u32,
    /// The time between two revocations, if their rate is limited.
    pub revocation_interval: Duration,
    leases: BTreeMap<i64, Lease>,
    /// The ids of the requests of clients. Any other revocation is an expiry.
    client_requests: BTreeSet<u64>,
    /// By machine.
    leaders: BTreeMap<usize, Leadership>,
    /// By machine, the last process that has served clients.
    processes: BTreeMap<usize, ProcessId>,
}

#[derive(Default)]
struct Lease {
    ttl: Duration,
    promised_until: Duration,
    /// Its time to live has not begun again after this time.
    renewed_before: Duration,
    expired_at: Option<Duration>,
    /// When a client was told that it is revoked.
    revoked_at: Option<Duration>,
}

struct Leadership {
    process: ProcessId,
    term: u64,
    /// When the leader had applied all entries of earlier terms.
    since: Duration,
    /// The ends of the leases of earlier terms, unless they are renewed.
    inherited: BTreeMap<i64, Duration>,
    /// The leases whose revocation it has proposed.
    revoked: BTreeSet<i64>,
}

impl Leases {
    pub fn new_id(&mut self) -> i64 {
        self.last_id += 1;
        self.last_id
    }

    /// Returns by how much a member can be wrong about this duration.
    fn error_of(&self, time: Duration) -> Duration {
        time * self.clock_drift_permille / 900
    }

    fn timer_error(&self) -> Duration {
        TICK + self.error_of(secs(TTL_MAX as u64) + 2 * ELECTION_TIMEOUT)
    }

    pub fn on_client_proposal(&mut self, id: u64) {
        self.client_requests.insert(id);
    }

    /// Must be called for each request that the model has executed without an error.
    pub fn on_executed(&mut self, logged: &LoggedRequest, term: u64) {
        match &logged.request {
            Request::LeaseGrant(grant) => {
                let lease = self.leases.entry(grant.id).or_default();
                (lease.ttl, lease.renewed_before) = (secs(grant.ttl as u64), now().max(lease.renewed_before));
            }
            Request::LeaseRevoke(revoke) if !self.client_requests.contains(&logged.header.id) => {
                count_branch("a lease expires");
                self.leases.entry(revoke.id).or_default().expired_at = Some(now());
                let (id, now, error) = (revoke.id, now(), self.timer_error());
                let leader = self.leaders.values().find(|leader| leader.term == term);
                let is_unrenewed = |leader: &&Leadership| self.leases[&id].renewed_before < leader.since;
                if let Some(&end) = leader.filter(is_unrenewed).and_then(|leader| leader.inherited.get(&id)) {
                    assert!(
                        now + error >= end,
                        "a new leader ends lease {id} at {now:?}, but it must live until {end:?}"
                    );
                    count_branch("a new leader ends a lease");
                }
                self.promise(revoke.id, Duration::ZERO, 0);
            }
            Request::LeaseCheckpoint(_) => count_branch("a lease has a checkpoint"),
            _ => {}
        }
    }

    /// A time to live begins when the leader applies the grant. The followers may have done so earlier.
    pub fn on_applied(&mut self, machine: usize, term: u64, data: &Bytes) {
        let is_leader = self.leaders.get(&machine).is_some_and(|leader| leader.term == term);
        if is_leader
            && let Ok(LoggedRequest { request: Request::LeaseGrant(grant), .. }) = LoggedRequest::decode(data)
            && let Some(lease) = self.leases.get_mut(&grant.id)
        {
            lease.renewed_before = lease.renewed_before.max(now());
        }
    }

    /// A call that began at `began_at` has returned this time to live.
    pub fn promise(&mut self, id: i64, began_at: Duration, ttl: i64) {
        let until = began_at + secs(ttl as u64) - self.error_of(secs(ttl as u64));
        let lease = self.leases.entry(id).or_default();
        lease.promised_until = lease.promised_until.max(until);
        if let Some(expired_at) = lease.expired_at {
            let until = lease.promised_until;
            assert!(expired_at >= until, "lease {id} ran out at {expired_at:?}, but was promised until {until:?}");
        }
    }

    pub fn on_revoked(&mut self, id: i64) {
        self.leases.entry(id).or_default().revoked_at.get_or_insert(now());
    }

    pub fn follow_leadership(&mut self, machine: &Machine, node: &Node, checker: &Checker) {
        let (raft, view) = (node.local.raft_status().read(), node.local.view().load());
        let is_known = |known: &Leadership| (known.process, known.term) == (machine.id, raft.term);
        // A member may have led for some time when it begins to serve clients.
        let was_observed = self.processes.insert(machine.id.machine, machine.id) == Some(machine.id);
        if !raft.is_leader || view.applied_term < raft.term {
            self.leaders.remove(&machine.id.machine);
        } else if !self.leaders.get(&machine.id.machine).is_some_and(is_known) {
            // Reference: semantics.md L-25, L-31
            let extension = ELECTION_TIMEOUT * if view.members.voter_count() > 1 { 2 } else { 1 };
            let earlier =
                view.leases.iter().filter(|lease| was_observed && checker.had_lease_before(raft.term, lease.id));
            let ends = earlier.map(|lease| {
                let left = if lease.remaining_at_checkpoint > 0 { lease.remaining_at_checkpoint } else { lease.ttl };
                (lease.id, now() + secs(left as u64) + extension)
            });
            let (process, term, inherited) = (machine.id, raft.term, ends.collect());
            self.leaders.insert(
                process.machine,
                Leadership { process, term, since: now(), inherited, revoked: BTreeSet::new() },
            );
        }
    }

    /// Checks that a leader ends a lease in time.
    pub fn on_own_proposal(&mut self, machine: &Machine, data: &Bytes) {
        let Request::LeaseRevoke(revoke) = LoggedRequest::decode(data).unwrap().request else { return };
        let error = self.timer_error();
        let leader = self.leaders.get_mut(&machine.id.machine).filter(|leader| leader.process == machine.id);
        let (Some(leader), id) = (leader, revoke.id) else { return };
        if !leader.revoked.insert(id) {
            return;
        }
        let (lease, now) = (&self.leases[&id], now());
        let latest = match leader.inherited.get(&id).filter(|_| lease.renewed_before < leader.since) {
            Some(end) => *end,
            None => lease.renewed_before.max(leader.since + 2 * ELECTION_TIMEOUT) + lease.ttl,
        };
        // A leader extends leases by the time in which it could not renew them.
        assert!(
            now <= latest + error + EXPIRY_DELAY_MAX + self.revocation_interval * leader.revoked.len() as u32
                || machine.disturbed_until >= leader.since,
            "a leader ends lease {id} at {now:?}, but its time was over at {latest:?}"
        );
    }
}

/// Renews a lease, and checks the answer. Returns whether the lease exists, or `None` if the call has failed.
pub async fn renew(machine: usize, user: &User, timeout: Duration, id: i64) -> Option<bool> {
    let (existed, renewed_before) = {
        let Clients { checker, leases, .. } = &mut *clients();
        let lease = leases.leases.entry(id).or_default();
        // A call that the client has given up can still arrive at the leader.
        let latest = lease.renewed_before.max(now() + timeout + LONG_TIMEOUT);
        (checker.model.leases.contains_key(&id), std::mem::replace(&mut lease.renewed_before, latest))
    };
    let answer =
        call(machine, user, timeout, async move |node, caller| node.leases.renew_lease(caller, id).await).await;
    let (clients, began_at) = (&mut *clients(), answer.began_at);
    let Some(Ok(ttl)) = answer.value else {
        match &answer.value {
            Some(Err(node::Error::Request(actd_store::request::Error::Auth(e)))) => {
                clients.checker.check_decision(user, &RequiredPermission::Renewal(id), answer.applied, Err(e))
            }
            _ => clients.check_failure(&answer, || format!("the renewal of lease {id}: {:?}", answer.value)),
        }
        return None;
    };
    clients.checker.check_decision(user, &RequiredPermission::Renewal(id), answer.applied, Ok(()));
    let lease = clients.leases.leases.get_mut(&id).unwrap();
    // A slow call may have made several attempts, of which one is still on its way.
    if now() < began_at + ms(200) {
        lease.renewed_before = renewed_before.max(now());
    }
    if ttl == 0 {
        let exists = existed && clients.checker.model.leases.contains_key(&id);
        assert!(!exists, "lease {id} exists, but a renewal that began at {began_at:?} did not find it");
        return Some(false);
    }
    assert_eq!(secs(ttl as u64), lease.ttl, "lease {id} was renewed with another time to live");
    // As in etcd, a leader whose applier is late renews the leases that it knows.
    assert!(
        lease.revoked_at.is_none_or(|at| at >= began_at) || clients.slow_until + secs(3) > began_at,
        "lease {id} was revoked at {:?}, but a call that began at {began_at:?} has renewed it",
        lease.revoked_at
    );
    clients.leases.promise(id, began_at, ttl);
    Some(true)
}
