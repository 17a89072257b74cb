//! The simulated clients. They choose operations, check the responses, and remember leases and revisions.

use std::hash::{DefaultHasher, Hash, Hasher};

use actd_client::pb::etcdserverpb::{
    CompactionRequest, Compare, DeleteRangeRequest, InternalAuthenticateRequest, LeaseGrantRequest, LeaseRevokeRequest,
    PutRequest, RangeRequest, RequestOp, TxnRequest, compare::TargetUnion, request_op,
};
use actd_server::node;
use actd_store::{
    apply::{Error, Response},
    auth::{self, User},
    cluster::Change,
    request::{NewToken, Request},
};
use bytes::Bytes;
use rand::{RngExt, rngs::StdRng, seq::IndexedRandom};

use super::{
    member::MIN_TTL,
    plan::{MS, SECOND},
    requests::is_administrative,
    users::{choose_user, root},
    world::{Answer, Event, OpId, World, random_key},
};

pub struct Client {
    /// The member that the client is connected to.
    member: usize,
    pending_call: Option<OpId>,
    /// An operation that failed or got no response. The client repeats it next.
    failed_operation: Option<Operation>,
    /// The id of a lease that the client renews, and the time at which the renewals stop.
    lease: Option<(i64, u64)>,
    /// The client makes its calls as this user.
    user: User,
    /// True if the client must log in again before its next call.
    needs_login: bool,
    /// The newest revision that a response contained.
    revision: i64,
    values_written: u64,
}

#[derive(Clone, Debug)]
pub enum Operation {
    Write(Request),
    Read(RangeRequest),
    /// Renews the lease with this id.
    Renew(i64),
    MembershipChange(Change),
}

/// The steps of the final checks, in order. Their operations must succeed at every voter, because there are no more
/// faults.
#[derive(Clone, Copy)]
pub enum FinalCheck {
    Grant,
    Renew,
    Revoke,
}

/// A call that has begun, and what is known about its result.
pub struct OperationState {
    /// The client that makes this call. `None` if a lock client or the simulated operator makes it.
    pub client: Option<usize>,
    /// The lock client that makes this call, if any. Lock clients compete for locks and elections.
    pub lock_client: Option<usize>,
    pub user: User,
    pub member: usize,
    pub kind: Operation,
    /// The time at which the call began.
    pub start: u64,
    /// The highest log index of all operations that were completed before this one began. A write must get a higher
    /// index, and a linearizable read must include the entry at this index.
    pub completed_before: u64,
    /// True if the member has received the request.
    pub arrived: bool,
    /// The id under which the member has proposed the request.
    pub request_id: Option<u64>,
    /// True if the client has a response, or no longer waits for one.
    pub done: bool,
    /// True if the operation succeeded.
    pub is_ok: bool,
    /// For a lease renewal: true if the lease existed at the start of the operation.
    pub lease_existed: bool,
    /// For a lease renewal: the term of the leader that renewed the lease.
    pub renewal_term: u64,
    /// For a lease renewal: true if the leader renewed the lease before it had applied all committed entries. So the
    /// leader might not have known that the lease was revoked.
    pub leader_is_behind: bool,
}

/// Minimum and maximum time that a client waits for a response.
const RESPONSE_TIMEOUT: (u64, u64) = (800 * MS, 9 * SECOND);

impl Client {
    pub fn new(member: usize) -> Self {
        Self {
            member,
            pending_call: None,
            failed_operation: None,
            lease: None,
            user: User::Anonymous,
            needs_login: false,
            revision: 1,
            values_written: 0,
        }
    }
}

impl World {
    pub fn start_operation(&mut self, client: Option<usize>, member: usize, kind: Operation) -> OpId {
        let op = self.ops.len();
        let (start, completed_before) = (self.now, self.checker.last_completed());
        let lease_existed = matches!(kind, Operation::Renew(lease) if self.checker.model.leases.contains_key(&lease));
        let user = self.user_of(client, &kind);
        self.ops.push(OperationState {
            client,
            lock_client: None,
            user,
            member,
            kind,
            start,
            completed_before,
            arrived: false,
            request_id: None,
            done: false,
            is_ok: false,
            lease_existed,
            renewal_term: 0,
            leader_is_behind: false,
        });
        let latency = self.random_number((50, 2 * MS));
        self.schedule_after(latency, Event::Request(op));
        let timeout = if client.is_some() { self.random_number(RESPONSE_TIMEOUT) } else { RESPONSE_TIMEOUT.1 };
        self.schedule_after(timeout, Event::ClientTimeout(op));
        op
    }

    /// Returns the user who makes a call. The simulated operator and the lock clients are always the administrator.
    /// Other clients usually make administrative calls as the administrator, too.
    fn user_of(&mut self, client: Option<usize>, kind: &Operation) -> User {
        let is_login = matches!(kind, Operation::Write(Request::Authenticate(_)));
        let is_for_root = matches!(kind, Operation::Write(write) if is_administrative(write));
        match client {
            // The member itself proposes a login, after it has checked the password.
            _ if is_login => User::Member,
            None => root(),
            Some(_) if is_for_root && self.config().mix.users > 0 && self.rng.random_bool(0.9) => root(),
            Some(client) => self.clients[client].user.clone(),
        }
    }

    /// Chooses how a client continues after a call that was refused because of its user.
    fn on_refused_user(&mut self, c: usize, reason: &auth::Error) {
        match reason {
            auth::Error::OldRevision => self.clients[c].needs_login = true,
            auth::Error::UserEmpty
            | auth::Error::UserNotFound
            | auth::Error::PermissionDenied
            | auth::Error::LoginFailed
                if self.clients[c].user == User::Anonymous || self.rng.random_bool(0.3) =>
            {
                self.clients[c].user = choose_user(&mut self.rng);
                self.clients[c].needs_login = self.rng.random_bool(0.5);
            }
            _ => {}
        }
    }

    /// Returns the request that logs the client in, if a login is needed. On a server, the member proposes this request
    /// after it has checked the password. The simulation does not check passwords, so the client sends it directly.
    fn next_login(&mut self, c: usize) -> Option<Operation> {
        let client = &mut self.clients[c];
        let User::Named { name, .. } = client.user.clone() else { return None };
        if !std::mem::take(&mut client.needs_login) {
            return None;
        }
        let simple_token = format!("token{c}");
        let login = InternalAuthenticateRequest { name: name.to_string(), simple_token, ..Default::default() };
        Some(Operation::Write(login.into()))
    }

    /// Starts one step of the final checks at every voter. In the first step, each voter writes, reads and grants a
    /// lease. In the second step, it renews the lease that another voter has granted. In the last step, it revokes this
    /// lease. The leases get the ids `lease`, `lease + 1` and so on, which must be unused.
    pub fn start_final_checks(&mut self, voters: &[usize], step: FinalCheck, lease: i64) -> Vec<OpId> {
        let mut ops = Vec::new();
        for (nth, m) in voters.iter().enumerate() {
            let id = lease + nth as i64;
            let lease_of_other_voter = lease + ((nth + 1) % voters.len()) as i64;
            let kinds = match step {
                FinalCheck::Grant => {
                    let (key, value) = (random_key(&mut self.rng, 1), format!("m{m}").into());
                    let put = PutRequest { key, value, ..Default::default() };
                    let grant = LeaseGrantRequest { ttl: MIN_TTL + 2, id };
                    let all = Bytes::from_static(b"\0");
                    vec![
                        Operation::Write(put.into()),
                        Operation::Read(RangeRequest { key: all.clone(), range_end: all, ..Default::default() }),
                        Operation::Write(grant.into()),
                    ]
                }
                FinalCheck::Renew => vec![Operation::Renew(lease_of_other_voter)],
                FinalCheck::Revoke => {
                    vec![Operation::Write(LeaseRevokeRequest { id: lease_of_other_voter }.into())]
                }
            };
            ops.extend(kinds.into_iter().map(|kind| self.start_operation(None, *m, kind)));
        }
        ops
    }

    pub fn voters(&self) -> Vec<usize> {
        let members = self.membership().expect("a member is running");
        members.iter().filter(|member| !member.is_learner).filter_map(|member| self.member_index(member.id)).collect()
    }

    pub fn client_turn(&mut self, c: usize) {
        if self.stops_new_calls || self.clients[c].pending_call.is_some() {
            return;
        }
        if !self.is_up(self.clients[c].member) || self.rng.random_bool(0.03) {
            self.clients[c].member = self.choose_member();
        }
        let member = self.clients[c].member;
        let kind = if let Some(login) = self.next_login(c) {
            login
        } else if let Some(kind) = self.clients[c].failed_operation.take() {
            self.count_branch("a client repeats a request");
            kind
        } else {
            self.choose_operation(c)
        };
        let op = self.start_operation(Some(c), member, kind.clone());
        self.add_to_timeline(|| format!("client {c} sends operation {op} to m{member}: {}", describe_operation(&kind)));
        self.clients[c].pending_call = Some(op);
    }

    /// Chooses the next member to connect to. After the last fault, it is one of the current members. Before, it can
    /// also be a removed one.
    pub fn choose_member(&mut self) -> usize {
        let members = self.membership().filter(|_| self.is_after_faults);
        let known = members.iter().flat_map(|members| members.iter()).filter_map(|member| self.member_index(member.id));
        let known: Vec<usize> = known.collect();
        match known.len() {
            0 => self.rng.random_range(0..self.members.len()),
            n => known[self.rng.random_range(0..n)],
        }
    }

    fn choose_operation(&mut self, c: usize) -> Operation {
        let now = self.now;
        if let Some((lease, until)) = self.clients[c].lease {
            if now >= until {
                self.clients[c].lease = None;
            } else if self.rng.random_bool(0.3) {
                return Operation::Renew(lease);
            }
        }
        let mix = self.config().mix.clone();
        let all = mix.put + mix.get + mix.delete + mix.txn + mix.compact + mix.users + mix.lease;
        let mut random_number = self.rng.random_range(0..all);
        // Selects each kind of operation with a probability that is proportional to its weight.
        let mut is_selected = |weight: u32| match random_number.checked_sub(weight) {
            None => true,
            Some(rest) => {
                random_number = rest;
                false
            }
        };
        if is_selected(mix.put) {
            Operation::Write(self.random_put(c).into())
        } else if is_selected(mix.get) {
            let keys = self.config().keys;
            let newest = self.clients[c].revision;
            Operation::Read(random_range_request(&mut self.rng, keys, newest, true))
        } else if is_selected(mix.delete) {
            let keys = self.config().keys;
            let mut delete = random_delete_request(&mut self.rng, keys);
            // Deleting the key of a lock would release the lock. So clients delete only keys that are ordered after
            // those of locks.
            if self.config().lock_clients > 0 {
                delete.key = delete.key.max(Bytes::from_static(b"a"));
            }
            Operation::Write(delete.into())
        } else if is_selected(mix.txn) {
            let depth = self.rng.random_range(1..=3);
            let mut used_keys = Vec::new();
            Operation::Write(self.random_txn(c, depth, &mut used_keys).into())
        } else if is_selected(mix.compact) {
            let newest = self.clients[c].revision;
            let revision = self.rng.random_range((newest - 30).max(1)..=newest + 1);
            let physical = self.rng.random_bool(0.3);
            Operation::Write(CompactionRequest { revision, physical }.into())
        } else if is_selected(mix.users) {
            let keys = self.config().keys;
            Operation::Write(self.checker.model.users.choose_change(&mut self.rng, keys))
        } else if let Some((id, _)) = self.clients[c].lease
            && self.rng.random_bool(0.4)
        {
            if self.rng.random_bool(0.5) {
                self.clients[c].lease = None;
            }
            Operation::Write(LeaseRevokeRequest { id }.into())
        } else {
            // Lease ids are not reused, because the expected end of a lease is recorded by id.
            let id = self.next_lease;
            self.next_lease += 1;
            let ttl = self.rng.random_range(1..=MIN_TTL + 2);
            Operation::Write(LeaseGrantRequest { ttl, id }.into())
        }
    }

    fn unique_value(&mut self, c: usize) -> Bytes {
        let client = &mut self.clients[c];
        client.values_written += 1;
        let mut value = format!("{c}.{}", client.values_written).into_bytes();
        let bytes = self.plan.config.value_bytes;
        value.resize(value.len().max(self.rng.random_range(0..=bytes)), b'.');
        value.into()
    }

    fn random_put(&mut self, c: usize) -> PutRequest {
        let keys = self.config().keys;
        let mut put = PutRequest { key: random_key(&mut self.rng, keys), ..Default::default() };
        put.prev_kv = self.rng.random_bool(0.2);
        match self.rng.random_range(0..12) {
            0 => put.ignore_value = true,
            1 => put.ignore_lease = true,
            _ => {}
        }
        if !put.ignore_value {
            put.value = self.unique_value(c);
        }
        if !put.ignore_lease && self.rng.random_bool(0.4) {
            put.lease = match self.clients[c].lease {
                Some((lease, _)) => lease,
                None if self.rng.random_bool(0.2) => self.rng.random_range(1..=self.next_lease),
                None => 0,
            };
        }
        put
    }

    /// Returns a valid transaction: it puts a key only once, and never puts and deletes the same key.
    fn random_txn(&mut self, c: usize, depth: u32, used_keys: &mut Vec<Bytes>) -> TxnRequest {
        let keys = self.config().keys;
        let newest = self.clients[c].revision;
        let compares = self.rng.random_range(0..=2);
        let compare = (0..compares).map(|_| random_compare(&mut self.rng, keys, newest)).collect();
        let mut branch = |world: &mut World| {
            let mut ops = Vec::new();
            for _ in 0..world.rng.random_range(1..=3) {
                let request = match world.rng.random_range(0..10) {
                    0..4 => {
                        request_op::Request::RequestRange(random_range_request(&mut world.rng, keys, newest, false))
                    }
                    4..8 => {
                        let put = world.random_put(c);
                        if used_keys.contains(&put.key) {
                            continue;
                        }
                        used_keys.push(put.key.clone());
                        request_op::Request::RequestPut(put)
                    }
                    8 => {
                        let key = random_key(&mut world.rng, keys);
                        if used_keys.contains(&key) {
                            continue;
                        }
                        used_keys.push(key.clone());
                        let prev_kv = world.rng.random_bool(0.5);
                        request_op::Request::RequestDeleteRange(DeleteRangeRequest {
                            key,
                            range_end: Bytes::new(),
                            prev_kv,
                        })
                    }
                    _ if depth > 1 => request_op::Request::RequestTxn(world.random_txn(c, depth - 1, used_keys)),
                    _ => continue,
                };
                ops.push(RequestOp { request: Some(request) });
            }
            ops
        };
        let (success, failure) = (branch(self), branch(self));
        TxnRequest { compare, success, failure }
    }

    pub fn on_answer(&mut self, op: OpId, answer: Answer) {
        if std::mem::replace(&mut self.ops[op].done, true) {
            return;
        }
        let OperationState {
            client,
            lock_client,
            ref kind,
            start,
            completed_before,
            request_id,
            lease_existed,
            renewal_term,
            leader_is_behind,
            ..
        } = self.ops[op];
        let kind = kind.clone();
        self.add_to_timeline(|| format!("operation {op} ends: {}", describe_answer(&answer)));
        self.ops[op].is_ok = matches!(answer, Answer::Outcome(Ok(_)) | Answer::Range(Ok(_)) | Answer::Renewed(Ok(1..)));
        if let (Operation::MembershipChange(Change::Promote(_)), true) = (&kind, self.ops[op].is_ok) {
            self.count_branch("learner promoted");
        }
        self.check_failover_is_unnoticed(op, &answer);
        // A grant is not repeated, because lease ids must not be reused.
        let is_grant = matches!(&kind, Operation::Write(Request::LeaseGrant(_)));
        if let Some(client) = client.filter(|_| !self.ops[op].is_ok && !is_grant)
            && self.rng.random_bool(0.5)
        {
            self.clients[client].failed_operation = Some(kind.clone());
        }
        let mut hasher = DefaultHasher::new();
        format!("{answer:?}").hash(&mut hasher);
        self.add_to_digest(&[op as u64, hasher.finish()]);
        let mut revision = None;
        match (&kind, &answer) {
            // The member has refused the user and has not proposed the write, so the log does not contain the write.
            (Operation::Write(_), Answer::Outcome(Err(Error::Auth(_)))) if request_id.is_none() => {}
            (Operation::Write(write), Answer::Outcome(outcome)) => {
                let id = request_id.expect("the request was proposed");
                if matches!(outcome, Err(Error::Auth(auth::Error::PermissionDenied))) {
                    self.count_branch("a write without permission is refused");
                }
                match outcome {
                    Ok(_)
                    | Err(
                        Error::Compacted
                        | Error::FutureRev
                        | Error::KeyNotFound
                        | Error::LeaseNotFound
                        | Error::LeaseExists
                        | Error::Auth(_),
                    ) => self.checker.check_write(id, completed_before, outcome),
                    Err(
                        Error::DeadlineExceeded | Error::NotLeader | Error::ProposalDropped | Error::TooManyRequests,
                    ) => {
                        self.record_refusal(id);
                    }
                    Err(Error::Timeout | Error::Stopped) => {}
                    Err(e) => panic!("unexpected error of a write: {e}"),
                }
                revision = outcome.as_ref().ok().and_then(revision_of);
                if let (Request::LeaseRevoke(revoke), Ok(_)) = (write, outcome) {
                    self.revoked_at.insert(revoke.id, self.now);
                }
                if let (Request::LeaseGrant(grant), Ok(Response::LeaseGrant(granted))) = (write, outcome) {
                    self.record_lease_promise(grant.id, start, granted.ttl, self.checker.term_of(id));
                    if let Some(client) = client {
                        let until = self.now + self.random_number((0, 10 * SECOND));
                        self.clients[client].lease = Some((grant.id, until));
                    }
                }
                if let (Some(client), Ok(Response::Authenticate(NewToken { auth_revision, .. }))) = (client, outcome)
                    && let User::Named { revision, .. } = &mut self.clients[client].user
                {
                    // Only some kinds of login tokens contain the revision of the users and roles.
                    *revision = self.rng.random_bool(0.5).then_some(*auth_revision);
                    self.count_branch("a client logs in");
                }
            }
            (Operation::MembershipChange(_), Answer::Outcome(outcome)) => {
                let id = request_id.expect("the change was proposed");
                match outcome {
                    Ok(Response::Members(members)) => {
                        self.checker.check_membership_change(id, completed_before, Ok(members))
                    }
                    Err(Error::Member(refusal)) => {
                        self.count_branch("a membership change is refused");
                        self.checker.check_membership_change(id, completed_before, Err(*refusal));
                    }
                    Err(
                        Error::DeadlineExceeded
                        | Error::NotLeader
                        | Error::LeaderChanged
                        | Error::ProposalDropped
                        | Error::TooManyRequests,
                    ) => self.record_refusal(id),
                    Err(Error::Timeout | Error::Stopped) => {}
                    other => panic!("unexpected result of a membership change: {other:?}"),
                }
            }
            (Operation::Read(req), Answer::Range(Ok(answer))) => {
                self.checker.check_read(req, completed_before, answer);
                revision = answer.header.as_ref().map(|h| h.revision);
            }
            (Operation::Read(req), Answer::Range(Err(e))) => {
                let is_expected = matches!(
                    e,
                    Error::Compacted
                        | Error::FutureRev
                        | Error::Timeout
                        | Error::NotLeader
                        | Error::Stopped
                        | Error::Auth(_)
                );
                assert!(is_expected, "unexpected error of a read: {e}");
                self.checker.check_read_error(req, completed_before, e);
            }
            (Operation::Renew(lease), Answer::Renewed(Ok(ttl))) if *ttl > 0 => {
                let revoked_at = self.revoked_at.get(lease).copied().unwrap_or(u64::MAX);
                assert!(
                    leader_is_behind || revoked_at >= start,
                    "lease {lease} was revoked at {revoked_at} µs, but a call that began at {start} µs renewed it"
                );
                // If the lease was revoked in the meantime, the model no longer knows its time to live.
                if let Some((granted_ttl, _)) = self.checker.model.leases.get(lease) {
                    assert_eq!(ttl, granted_ttl, "lease {lease} was renewed with a different time to live");
                }
                self.record_lease_promise(*lease, start, *ttl, renewal_term);
            }
            (Operation::Renew(lease), Answer::Renewed(Ok(_))) => {
                let is_there = lease_existed && self.checker.model.leases.contains_key(lease);
                assert!(!is_there, "lease {lease} exists, but a renewal that began at {start} µs did not find it");
                if let Some(client) = client {
                    self.clients[client].lease = None;
                }
            }
            (Operation::Renew(lease), Answer::Renewed(Err(e))) => {
                let is_expected = matches!(
                    e,
                    node::Error::NoLeader
                        | node::Error::TimeoutAppliedIndex
                        | node::Error::NotPrimaryLessor
                        | node::Error::Request(
                            Error::Timeout
                                | Error::Stopped
                                | Error::DeadlineExceeded
                                | Error::ProposalDropped
                                | Error::TooManyRequests
                                | Error::Auth(_)
                        )
                );
                assert!(is_expected, "unexpected error of a renewal of lease {lease}: {e}");
            }
            _ => {}
        }
        if let Some(lock_client) = lock_client {
            self.on_lock_client_answer(lock_client, op, &answer);
        }
        if let Some(c) = client {
            if let Some(reason) = user_refusal(&answer) {
                self.on_refused_user(c, reason);
            }
            // Calls without a response do not count.
            self.stats.calls += u64::from(!matches!(answer, Answer::Broken));
            let may_switch_member = matches!(
                answer,
                Answer::Broken
                    | Answer::Outcome(Err(Error::Timeout | Error::Stopped | Error::DeadlineExceeded))
                    | Answer::Range(Err(Error::Timeout | Error::NotLeader | Error::Stopped | Error::DeadlineExceeded))
            );
            if may_switch_member && self.rng.random_bool(0.5) {
                self.clients[c].member = self.choose_member();
            }
            let think_time = self.random_number(self.plan.config.think_time);
            let client = &mut self.clients[c];
            client.pending_call = None;
            client.revision = client.revision.max(revision.unwrap_or(0));
            self.schedule_after(think_time, Event::Client(c));
        }
    }
}

/// Returns the reason if a call was refused because of its user.
fn user_refusal(answer: &Answer) -> Option<&auth::Error> {
    match answer {
        Answer::Outcome(Err(Error::Auth(reason)))
        | Answer::Range(Err(Error::Auth(reason)))
        | Answer::Renewed(Err(node::Error::Request(Error::Auth(reason)))) => Some(reason),
        _ => None,
    }
}

fn revision_of(response: &Response) -> Option<i64> {
    let header = match response {
        Response::Put(r) => &r.header,
        Response::DeleteRange(r) => &r.header,
        Response::Txn(r) => &r.header,
        _ => return None,
    };
    header.as_ref().map(|h| h.revision)
}

fn random_key_range(rng: &mut StdRng, keys: usize) -> (Bytes, Bytes) {
    let (a, b) = (random_key(rng, keys), random_key(rng, keys));
    match rng.random_range(0..6) {
        0 => (Bytes::from_static(b"\0"), Bytes::from_static(b"\0")),
        1 => (a, Bytes::from_static(b"\0")),
        2 if a < b => (a, b),
        _ => (a, Bytes::new()),
    }
}

fn random_range_request(rng: &mut StdRng, keys: usize, newest: i64, outside_txn: bool) -> RangeRequest {
    let (key, range_end) = random_key_range(rng, keys);
    let revision = match rng.random_range(0..8) {
        0 => rng.random_range(1..=newest),
        1 => (newest + 2 - rng.random_range(0..20)).max(1),
        _ => 0,
    };
    RangeRequest {
        key,
        range_end,
        revision,
        limit: if rng.random_bool(0.2) { rng.random_range(1..5) } else { 0 },
        keys_only: rng.random_bool(0.1),
        count_only: rng.random_bool(0.1),
        serializable: outside_txn && rng.random_bool(0.3),
        ..Default::default()
    }
}

fn random_delete_request(rng: &mut StdRng, keys: usize) -> DeleteRangeRequest {
    let (key, range_end) =
        if rng.random_bool(0.15) { random_key_range(rng, keys) } else { (random_key(rng, keys), Bytes::new()) };
    DeleteRangeRequest { key, range_end, prev_kv: rng.random_bool(0.3) }
}

fn random_compare(rng: &mut StdRng, keys: usize, newest: i64) -> Compare {
    let (key, range_end) = random_key_range(rng, keys);
    let revision = if rng.random_bool(0.3) { 0 } else { rng.random_range(0..=newest) };
    let (target, union) = match rng.random_range(0..5) {
        0 => (0, TargetUnion::Version(rng.random_range(0..4))),
        1 => (1, TargetUnion::CreateRevision(revision)),
        2 => (2, TargetUnion::ModRevision(revision)),
        3 => (3, TargetUnion::Value(Bytes::from_static(b"1."))),
        _ => (4, TargetUnion::Lease(rng.random_range(0..5))),
    };
    let result = *[0, 1, 2, 3].choose(rng).expect("the list is not empty");
    Compare { result, target, key, range_end, target_union: Some(union) }
}

fn describe_operation(kind: &Operation) -> String {
    match kind {
        Operation::Write(request) => format!("{request:?}").chars().take(400).collect(),
        Operation::Read(req) => {
            format!("range {:?} to {:?} at {} serializable {}", req.key, req.range_end, req.revision, req.serializable)
        }
        Operation::Renew(lease) => format!("renew lease {lease}"),
        Operation::MembershipChange(change) => format!("{change:?}"),
    }
}

fn describe_answer(answer: &Answer) -> String {
    format!("{answer:?}").chars().take(200).collect()
}
