//! Clients that compete for locks and elections. They use the same requests as the server's Lock and Election services.
//! Some clients die while they hold a lock, or stop waiting early.
//!
//! The order of the requests is that of `node/recipes`. There is one difference: a client that waits for the deletion
//! of another client's key does not open a watch. Instead, it looks for the deletion in the history of the model, up to
//! the revision that its member has applied.

use actd_client::pb::{
    etcdserverpb::{LeaseGrantRequest, LeaseRevokeRequest, TxnRequest, WatchCreateRequest},
    v3electionpb::LeaderKey,
};
use actd_server::node::{
    recipes,
    recipes::{steps, steps::Candidate},
};
use actd_store::apply::Response;
use bytes::Bytes;
use rand::{RngExt, seq::IndexedRandom};

use super::{
    client::Operation,
    member::MIN_TTL,
    plan::{MS, SECOND},
    world::{Answer, Event, OpId, World},
};

/// The names for which clients compete. The first two are locks, the last one is an election.
const LOCK_NAMES: [&str; 3] = ["L0", "L1", "E0"];
/// Maximum time to live of the leases, in seconds. It is long enough for the leader to write checkpoints of the
/// remaining time.
pub const TTL_MAX: i64 = 8;

#[derive(Default)]
pub struct LockClient {
    name: &'static str,
    /// The member to which the client is connected, and how often this member had been started at that time.
    connected_to: (usize, u64),
    phase: Phase,
    /// The lease that the client keeps alive, with its time to live in seconds.
    lease: Option<(i64, i64)>,
    own_key: Option<Candidate>,
    /// The call in progress. Renewals of the lease are not stored here.
    pending_call: Option<OpId>,
}

#[derive(Debug, Default)]
enum Phase {
    #[default]
    Idle,
    Granting,
    /// Puts the client's own key, with which it competes.
    Competing,
    /// Reads the newest key that is older than the client's own key.
    Looking,
    /// Waits until the key that was found in the phase `Looking` is deleted.
    Waiting(WatchCreateRequest),
    /// Checks after the wait whether the client's own key still exists.
    Confirming,
    Holding {
        until: u64,
    },
    /// Sets a new value as the leader of an election.
    Proclaiming {
        until: u64,
    },
    /// Deletes the client's own key.
    Withdrawing,
    /// Revokes the client's lease, which also deletes the key.
    Revoking,
}

impl World {
    /// Returns whether no client holds a lock or waits for one.
    pub fn are_lock_clients_idle(&self) -> bool {
        self.lock_clients.iter().all(|lock_client| matches!(lock_client.phase, Phase::Idle))
    }

    fn start_lock_client_call(&mut self, c: usize, phase: Phase, kind: Operation) {
        let description = if self.timeline.is_some() { format!("{phase:?}") } else { String::new() };
        let lock_client = &mut self.lock_clients[c];
        lock_client.phase = phase;
        let (member, name) = (lock_client.connected_to.0, lock_client.name);
        let op = self.start_operation(None, member, kind);
        self.ops[op].lock_client = Some(c);
        self.lock_clients[c].pending_call = Some(op);
        self.add_to_timeline(|| format!("lock client {c} for {name} sends operation {op} to m{member}: {description}"));
    }

    fn start_lock_client_write(&mut self, c: usize, phase: Phase, txn: TxnRequest) {
        self.start_lock_client_call(c, phase, Operation::Write(txn.into()));
    }

    /// Ends an attempt to get a lock. If `keeps_lease` is false, the client no longer renews its lease, and its key may
    /// exist until the lease ends.
    fn end_lock_attempt(&mut self, c: usize, keeps_lease: bool) {
        let keeps_lease = keeps_lease && !self.stops_new_calls;
        let lock_client = &mut self.lock_clients[c];
        lock_client.phase = Phase::Idle;
        lock_client.own_key = None;
        if !keeps_lease {
            lock_client.lease = None;
        }
        let pause = self.random_number((10 * MS, 500 * MS));
        self.schedule_after(pause, Event::LockClient(c));
    }

    pub fn lock_client_turn(&mut self, c: usize) {
        let now = self.now;
        let own_key = self.lock_clients[c].own_key.clone();
        match &self.lock_clients[c].phase {
            Phase::Idle if self.stops_new_calls => self.lock_clients[c].lease = None,
            Phase::Idle => self.start_lock_attempt(c),
            Phase::Waiting(watch) => {
                let mut watch = watch.clone();
                let own_key = own_key.expect("a waiting client has a key");
                let (m, epoch) = self.lock_clients[c].connected_to;
                if !self.is_up(m) || self.members[m].epoch != epoch {
                    // The member that waited on behalf of the client has crashed. A real client learns the name of its
                    // key only when it gets the lock, so it cannot delete the key. The key exists until the lease ends.
                    return self.end_lock_attempt(c, false);
                }
                if self.rng.random_bool(0.002) {
                    self.count_branch("a client stops waiting for a lock");
                    return self.start_lock_client_write(c, Phase::Withdrawing, own_key.withdraw_request());
                }
                let revision = self.process(m).view.load().kv.revision;
                let is_deleted = self
                    .checker
                    .model
                    .changes_in_range(&watch.key, b"", watch.start_revision, revision)
                    .any(|change| change.kv.is_none());
                if is_deleted {
                    let name = self.lock_clients[c].name.as_bytes();
                    return self.start_lock_client_call(
                        c,
                        Phase::Looking,
                        Operation::Read(own_key.older_key_request(name)),
                    );
                }
                watch.start_revision = watch.start_revision.max(revision + 1);
                self.lock_clients[c].phase = Phase::Waiting(watch);
                let pause = self.random_number((MS, 50 * MS));
                self.schedule_after(pause, Event::LockClient(c));
            }
            &Phase::Holding { until } if now < until && !self.stops_new_calls => {
                let own_key = own_key.expect("a holder has a key");
                if self.lock_clients[c].name == "E0" && self.rng.random_bool(0.3) {
                    let leader = LeaderKey {
                        name: self.lock_clients[c].name.into(),
                        key: own_key.record.key.clone(),
                        rev: own_key.record.create_revision,
                        lease: own_key.record.lease,
                    };
                    let txn = steps::put_as_leader_request(&leader, Bytes::from(now.to_string()));
                    return self.start_lock_client_write(c, Phase::Proclaiming { until }, txn);
                }
                let pause = self.random_number((20 * MS, 300 * MS));
                self.schedule_after(pause, Event::LockClient(c));
            }
            Phase::Holding { .. } => {
                let own_key = own_key.expect("a holder has a key");
                match (self.rng.random_range(0..6), self.lock_clients[c].lease.take()) {
                    (0..4, lease) => {
                        self.lock_clients[c].lease = lease;
                        self.start_lock_client_write(c, Phase::Withdrawing, own_key.withdraw_request());
                    }
                    (4, Some((id, _))) => {
                        let revoke = Operation::Write(LeaseRevokeRequest { id }.into());
                        self.start_lock_client_call(c, Phase::Revoking, revoke);
                    }
                    // Simulates that the client dies. Other clients get the lock when the lease of this client ends.
                    _ => {
                        self.count_branch("a client that holds a lock dies");
                        self.end_lock_attempt(c, false);
                    }
                }
            }
            Phase::Withdrawing => {
                self.lock_clients[c].connected_to.0 = self.choose_member();
                self.start_lock_client_write(
                    c,
                    Phase::Withdrawing,
                    own_key.expect("the client has a key").withdraw_request(),
                );
            }
            phase => panic!("no turn is scheduled in this phase: {phase:?}"),
        }
    }

    fn start_lock_attempt(&mut self, c: usize) {
        let member = self.choose_member();
        if !self.is_up(member) {
            return self.schedule_after(50 * MS, Event::LockClient(c));
        }
        let name = *LOCK_NAMES.choose(&mut self.rng).expect("the list is not empty");
        let epoch = self.members[member].epoch;
        (self.lock_clients[c].name, self.lock_clients[c].connected_to) = (name, (member, epoch));
        match self.lock_clients[c].lease {
            None => {
                let id = self.next_lease;
                self.next_lease += 1;
                let ttl = self.rng.random_range(MIN_TTL..=TTL_MAX);
                let grant = Operation::Write(LeaseGrantRequest { ttl, id }.into());
                self.start_lock_client_call(c, Phase::Granting, grant);
            }
            Some((lease, _)) => {
                self.start_lock_client_write(
                    c,
                    Phase::Competing,
                    steps::compete_request(name.as_bytes(), lease, Bytes::new()),
                );
            }
        }
    }

    pub fn on_lock_client_answer(&mut self, c: usize, op: OpId, answer: &Answer) {
        if let Operation::Renew(lease) = self.ops[op].kind {
            return self.on_lease_renewed(c, lease, answer);
        }
        assert_eq!(self.lock_clients[c].pending_call.take(), Some(op), "a lock client makes one call at a time");
        let own_key = self.lock_clients[c].own_key.clone();
        let name = self.lock_clients[c].name;
        match (std::mem::take(&mut self.lock_clients[c].phase), answer) {
            (Phase::Granting, Answer::Outcome(Ok(Response::LeaseGrant(granted)))) => {
                self.lock_clients[c].lease = Some((granted.id, granted.ttl));
                self.schedule_renewal(c, granted.id, granted.ttl);
                let txn = steps::compete_request(name.as_bytes(), granted.id, Bytes::new());
                self.start_lock_client_write(c, Phase::Competing, txn);
            }
            (Phase::Competing, Answer::Outcome(Ok(Response::Txn(response)))) => {
                let own_key = Candidate::from_response(response.clone()).expect("valid records");
                self.lock_clients[c].own_key = Some(own_key.clone());
                if own_key.is_first {
                    let revision = own_key.header.as_ref().map_or(0, |header| header.revision);
                    return self.on_lock_acquired(c, &own_key, revision);
                }
                self.count_branch("a client waits for a lock");
                self.start_lock_client_call(
                    c,
                    Phase::Looking,
                    Operation::Read(own_key.older_key_request(name.as_bytes())),
                );
            }
            (Phase::Looking, Answer::Range(Ok(found))) => {
                let own_key = own_key.expect("a waiting client has a key");
                match steps::watch_deletion_request(found.clone()).expect("valid records") {
                    Some(watch) => {
                        self.lock_clients[c].phase = Phase::Waiting(watch);
                        self.schedule_after(MS, Event::LockClient(c));
                    }
                    None => {
                        self.start_lock_client_call(c, Phase::Confirming, Operation::Read(own_key.own_key_request()))
                    }
                }
            }
            (Phase::Confirming, Answer::Range(Ok(found))) => {
                let own_key = own_key.expect("a waiting client has a key");
                match own_key.check_own_key(found.clone()) {
                    Ok(header) => {
                        self.count_branch("a lock passes to a waiting client");
                        self.on_lock_acquired(c, &own_key, header.map_or(0, |header| header.revision));
                    }
                    Err(recipes::Error::SessionExpired) => {
                        self.count_branch("the lease of a waiting client ends");
                        self.end_lock_attempt(c, false);
                    }
                    Err(e) => panic!("unexpected error of a wait: {e}"),
                }
            }
            (Phase::Looking | Phase::Confirming, _) => {
                let own_key = own_key.expect("a waiting client has a key");
                self.start_lock_client_write(c, Phase::Withdrawing, own_key.withdraw_request());
            }
            (Phase::Proclaiming { until }, Answer::Outcome(Ok(Response::Txn(response)))) => {
                if !response.succeeded {
                    return self.end_lock_attempt(c, false);
                }
                self.count_branch("a leader proclaims a value");
                self.lock_clients[c].phase = Phase::Holding { until };
                self.schedule_after(10 * MS, Event::LockClient(c));
            }
            // The key may still exist and block other clients, so the client tries again to delete it.
            (Phase::Withdrawing, answer) if !matches!(answer, Answer::Outcome(Ok(_))) => {
                self.lock_clients[c].phase = Phase::Withdrawing;
                self.schedule_after(50 * MS, Event::LockClient(c));
            }
            (Phase::Withdrawing, _) => self.end_lock_attempt(c, true),
            // Without a response, the client does not know whether its key exists.
            _ => self.end_lock_attempt(c, false),
        }
    }

    /// Called when a client gets a lock or wins an election.
    fn on_lock_acquired(&mut self, c: usize, own_key: &Candidate, revision: i64) {
        let name = self.lock_clients[c].name;
        self.checker.check_holder(name, &own_key.record, revision);
        let until = self.now + self.random_number((0, 2 * SECOND));
        self.lock_clients[c].phase = Phase::Holding { until };
        self.schedule_after(MS, Event::LockClient(c));
    }

    /// Schedules the next renewal. Some renewals come so late that the leader has already written a checkpoint of the
    /// remaining time.
    fn schedule_renewal(&mut self, c: usize, lease: i64, ttl: i64) {
        let ttl = ttl as u64 * SECOND;
        let pause = self.random_number((ttl / 3, ttl * 4 / 5));
        self.schedule_after(pause, Event::KeepAlive(c, lease));
    }

    pub fn renew_lock_client_lease(&mut self, c: usize, lease: i64) {
        if self.lock_clients[c].lease.is_some_and(|(kept, _)| kept == lease) {
            let member = self.choose_member();
            let op = self.start_operation(None, member, Operation::Renew(lease));
            self.ops[op].lock_client = Some(c);
        }
    }

    fn on_lease_renewed(&mut self, c: usize, lease: i64, answer: &Answer) {
        let Some((_, ttl)) = self.lock_clients[c].lease.filter(|(kept, _)| *kept == lease) else { return };
        match answer {
            Answer::Renewed(Ok(0)) => self.lock_clients[c].lease = None,
            // The client stops renewing the lease. The lease must still live for its full time.
            Answer::Renewed(Ok(_)) if self.rng.random_bool(0.2) => self.lock_clients[c].lease = None,
            Answer::Renewed(Ok(_)) => self.schedule_renewal(c, lease, ttl),
            _ => self.schedule_after(100 * MS, Event::KeepAlive(c, lease)),
        }
    }
}
