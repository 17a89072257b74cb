//! Handles requests on the members: proposals, reads and lease renewals. Also checks how long leases live.

use std::{collections::BTreeMap, time::Duration};

use actd_client::pb::etcdserverpb::{
    LeaseCheckpoint, LeaseCheckpointRequest, LeaseRevokeRequest, RangeRequest, RequestHeader,
};
use actd_replica::raft::{Input, Proposal, ReadRequest};
use actd_server::node;
use actd_store::{
    apply::{Error, Outcome, ReplySender, Ticket},
    auth::{self, User},
    cluster::{Change, Members, Version},
    lease::actor::{Control, LeaseMessage, RenewalAnswer, elapsed_ms_rounded_up},
    mvcc::range,
    request::{LoggedRequest, Request},
};
use bytes::Bytes;
use prost::Message as _;
use tokio::sync::oneshot::{self, error::TryRecvError};

use super::{
    client::Operation,
    member::{LeaseProposal, Process, Renewal, RenewalStep, Waiter},
    plan::{ELECTION_TIMEOUT, LATE_MESSAGE_DELAY, MS, REQUEST_TIMEOUT, SECOND},
    users::{Caller, RequiredPermission, changes_users, root},
    world::{Answer, Event, OpId, World},
};

/// Maximum delay between the promised end of a lease and its revocation while there are no faults. The expirer checks
/// the leases every 50 ms, then a read round confirms the leader, and the revocation must be committed.
const LEASE_OVERDUE_MAX: u64 = 2 * SECOND;

/// Maximum delay until the lease expirer requests the revocation of a lease that has ended, if the process was not
/// paused.
const EXPIRER_DELAY_MAX: u64 = 200 * MS;

/// A period in which all voters follow the same leader and the member list does not change.
pub struct QuietPeriod {
    term: u64,
    members: Members,
    since: u64,
    /// For each lease, the latest time at which its time to live may have started.
    renewed_at: BTreeMap<i64, u64>,
}

/// The result of a step of a lease renewal: another step, a wait, or the end of the renewal with the new time to live.
enum RenewalProgress {
    Continue(RenewalStep),
    Wait(RenewalStep),
    Done(i64),
}

impl World {
    /// Notes when this member has become leader and has applied all entries of earlier terms, and when its leases must end.
    pub fn follow_leadership(&mut self, m: usize) {
        let (id, now) = (self.members[m].id, self.now);
        let process = self.process(m);
        let state = process.raft_state();
        if let Some((term, _)) = process.leadership
            && (!state.is_leader || state.term != term)
        {
            process.leadership = None;
            self.add_to_timeline(|| format!("m{m} is no longer leader"));
        }
        if state.is_leader {
            let process = self.process(m);
            let applied_term = process.view.load().applied_term;
            let (term, has_applied) = *process.leadership.get_or_insert((state.term, false));
            if !has_applied && applied_term >= term {
                process.leadership = Some((term, true));
                // Reference: semantics.md L-25, L-31
                let leases = process.view.load().leases.clone();
                let timeouts = if process.members().conf_state().voters.len() > 1 { 2 } else { 1 };
                let ends = leases.iter().map(|(lease, ttl, remaining)| {
                    let left = if remaining > 0 { remaining } else { ttl };
                    (lease, now + left as u64 * SECOND + timeouts * ELECTION_TIMEOUT)
                });
                process.inherited_leases = ends.collect();
                process.led_since = now;
                // Some lease renewals may already be in the inbox of the expirer, which handles them now. They restart
                // the time to live of their leases, so the expected ends above do not apply to these leases.
                let is_sent = |renewal: &&Renewal| matches!(renewal.step, RenewalStep::WaitForExpirer { .. });
                let renewed: Vec<OpId> = process.renewals.iter().filter(is_sent).map(|renewal| renewal.op).collect();
                for op in renewed {
                    if let Operation::Renew(lease) = self.ops[op].kind {
                        self.process(m).inherited_leases.remove(&lease);
                    }
                }
                self.add_to_timeline(|| format!("m{m} is leader in term {term}"));
            }
            self.checker.check_leader(id, state.term);
        }
    }

    /// Checks that no lease lives too long.
    pub fn lease_tick(&mut self, m: usize, epoch: u64) {
        self.check_overdue_leases(m);
        self.schedule_after(50 * MS, Event::LeaseTick(m, epoch));
    }

    /// Proposes the log entry that the lease expirer has requested.
    pub fn propose_for_lease(&mut self, m: usize, proposal: LeaseProposal) {
        match proposal {
            LeaseProposal::Revoke { id, term } => {
                self.check_inherited_lease(m, id);
                let (answer, _) = self.propose(m, LeaseRevokeRequest { id }, Some(term), &root());
                self.add_to_timeline(|| format!("m{m} revokes expired lease {id}"));
                self.revocation_requested_at.insert(id, self.now);
                if let Some(answer) = answer {
                    self.process(m).revocations.push((id, answer));
                }
            }
            LeaseProposal::Checkpoint { checkpoints, term } => {
                self.propose(m, LeaseCheckpointRequest { checkpoints }, Some(term), &root());
                self.count_branch("lease checkpoint");
            }
        }
    }

    /// Checks the time at which a new leader ends a lease that was not renewed after the change of leader. The lease
    /// must live for the time that remained under the previous leader, plus two election timeouts (one for the only voter).
    fn check_inherited_lease(&mut self, m: usize, lease: i64) {
        let now = self.now;
        let Some(end) = self.process(m).inherited_leases.remove(&lease) else { return };
        // The expirer counts in milliseconds, so it can be up to one millisecond early.
        assert!(now + MS >= end, "a new leader ends lease {lease} at {now} µs, but it must live until {end} µs");
        let was_paused = self.members[m].last_pause_end >= self.process(m).led_since;
        assert!(
            was_paused || now <= end + EXPIRER_DELAY_MAX,
            "a new leader ends lease {lease} at {now} µs, but its time was over at {end} µs"
        );
    }

    /// Checks the revocations that are new in the log. An expired lease must not be revoked before its promised end.
    pub fn check_revocations(&mut self) {
        while let Some(&(lease, request, term)) = self.checker.revoked.get(self.revocations_seen) {
            self.revocations_seen += 1;
            if self.requests.contains_key(&request) {
                continue; // a client has requested this revocation, so the lease had not expired
            }
            self.expired_leases.insert(lease, (self.now, term));
            self.count_branch("lease expired");
            for (promise_term, until) in self.promised_until.get(&lease).cloned().unwrap_or_default() {
                self.check_lease_promise(lease, until, promise_term);
            }
        }
    }

    /// Checks that a lease was not revoked before the time `until`, which a leader has promised in the term
    /// `promise_term`. If another leader has revoked the lease, a slightly earlier end is allowed.
    fn check_lease_promise(&self, lease: i64, until: u64, promise_term: u64) {
        if let Some(&(at, term)) = self.expired_leases.get(&lease) {
            let allowed_early_end = if promise_term == term { 0 } else { self.allowed_early_end() };
            assert!(
                at + allowed_early_end >= until,
                "lease {lease} ran out at {at} µs in term {term}, but was promised until {until} µs in term {promise_term}"
            );
        }
    }

    /// Returns how much earlier a lease may end under a new leader. A replaced leader renews leases while it hears from a
    /// quorum, and the new leader's extension covers the time until it stops. So only responses that the network delays for
    /// about an election timeout can make a lease end early, as in etcd.
    fn allowed_early_end(&self) -> u64 {
        if self.plan.config.late_messages > 0.0 { LATE_MESSAGE_DELAY.1 } else { 0 }
    }

    /// Checks that no lease lives longer than promised. This is only checked in periods in which all voters follow the
    /// same leader. If a lease already existed at the beginning of the period, it may live up to two election timeouts
    /// longer, because a new leader adds this time to the deadlines of all leases.
    fn check_overdue_leases(&mut self, m: usize) {
        // Reference: semantics.md L-17, L-25
        let Some((term, true)) = self.process(m).leadership else { return };
        let (id, now) = (self.members[m].id, self.now);
        let (members, leases) = (self.process(m).members(), self.process(m).view.load().leases.clone());
        let follows = |id: u64, leader: u64| {
            let Some(m) = self.member_index(id).filter(|m| self.is_awake(*m)) else { return false };
            let current_state = self.members[m].process.as_ref().expect("the member is running").raft_state();
            current_state.leader == leader && current_state.term == term
        };
        // Three seconds after the last fault, delayed messages, slow writes and transfers of leadership are complete.
        let is_settled = self.is_after_faults && now >= self.plan.faults_end + 3 * SECOND;
        let is_quiet = is_settled && members.iter().all(|member| member.is_learner || follows(member.id, id));
        let quiet_period = self
            .quiet_period
            .take_if(|quiet_period| quiet_period.term == term && quiet_period.members.is_same(&members));
        if !is_quiet {
            return;
        }
        let mut quiet_period = quiet_period.unwrap_or_else(|| {
            let renewed_at = leases.ids().map(|lease| (lease, now + 2 * ELECTION_TIMEOUT)).collect();
            QuietPeriod { term, members, since: now, renewed_at }
        });
        quiet_period.renewed_at.retain(|lease, _| leases.contains(*lease));
        for (lease, ttl, _) in leases.iter() {
            let mut end = *quiet_period.renewed_at.entry(lease).or_insert(now) + ttl as u64 * SECOND;
            // If a revocation was requested earlier and then lost, the expirer requests it again after a timeout. The
            // same happens if the revocation was refused because authentication had been enabled after the request.
            if let Some(requested_at) = self.revocation_requested_at.get(&lease)
                && (*requested_at <= quiet_period.since || self.refused_revocations.contains(&lease))
            {
                end = end.max(requested_at + REQUEST_TIMEOUT);
            }
            let late = now.saturating_sub(end);
            assert!(
                late <= LEASE_OVERDUE_MAX,
                "lease {lease} should have ended at {end} µs, but still exists {late} µs later"
            );
        }
        self.quiet_period = Some(quiet_period);
    }

    /// Records that a leader has promised a time to live of `ttl` seconds to a client whose call began at `start`.
    pub fn record_lease_promise(&mut self, lease: i64, start: u64, ttl: i64, term: u64) {
        let until = start + ttl as u64 * SECOND;
        self.check_lease_promise(lease, until, term);
        let promised_until = self.promised_until.entry(lease).or_default().entry(term).or_default();
        *promised_until = (*promised_until).max(until);
    }

    /// Starts a lease renewal at the client's member, or at the leader to which that member has forwarded it.
    pub fn start_renewal(&mut self, m: usize, op: OpId) {
        let deadline = self.now + REQUEST_TIMEOUT;
        let process = self.process(m);
        if !process.renewals.iter().any(|renewal| renewal.op == op) {
            process.renewals.push(Renewal { op, deadline, step: RenewalStep::StartAt(0) });
        }
    }

    /// Continues all lease renewals of this member until each of them ends or must wait.
    fn continue_renewals(&mut self, m: usize) {
        for renewal in std::mem::take(&mut self.process(m).renewals) {
            let Renewal { op, deadline, mut step } = renewal;
            if self.ops[op].done {
                continue;
            }
            loop {
                step = match self.continue_renewal(m, op, deadline, step) {
                    Ok(RenewalProgress::Continue(next)) => next,
                    Ok(RenewalProgress::Wait(step)) => {
                        break self.process(m).renewals.push(Renewal { op, deadline, step });
                    }
                    Ok(RenewalProgress::Done(ttl)) => break self.respond(op, Answer::Renewed(Ok(ttl))),
                    // The client's member repeats a renewal that has failed at the leader.
                    Err(_) if self.ops[op].member != m => break,
                    Err(e) => break self.respond(op, Answer::Renewed(Err(e))),
                }
            }
        }
    }

    /// Executes the next step of a lease renewal, like `Leases::renew_lease`.
    fn continue_renewal(
        &mut self,
        m: usize,
        op: OpId,
        deadline: u64,
        step: RenewalStep,
    ) -> Result<RenewalProgress, node::Error> {
        // Reference: semantics.md L-11
        let (now, instant) = (self.now, self.instant());
        let retry = || Ok(RenewalProgress::Wait(RenewalStep::StartAt(now + 50 * MS)));
        let Operation::Renew(lease) = self.ops[op].kind else { unreachable!("the operation is a renewal") };
        let process = self.process(m);
        let raft = process.raft_state();
        if now >= deadline {
            return Err(if raft.leader == 0 { node::Error::NoLeader } else { Error::Timeout.into() });
        }
        let gate = process.read_gate.clone();
        // Returns `ttl`, or 0 if the lease does not exist.
        let ttl_if_exists = |process: &Process, ttl| if process.view.load().leases.contains(lease) { ttl } else { 0 };
        // Completes the renewal after the leadership was confirmed.
        let complete = |world: &mut World, renewed, is_applied: bool| {
            let RenewalAnswer::Ttl { ttl, clear_checkpoint } = renewed else {
                return match renewed {
                    RenewalAnswer::Unknown if ttl_if_exists(world.process(m), 1) == 1 => retry(),
                    RenewalAnswer::Unknown if !is_applied => Err(node::Error::TimeoutAppliedIndex),
                    _ => Ok(RenewalProgress::Done(0)),
                };
            };
            if !clear_checkpoint {
                return Ok(RenewalProgress::Done(ttl_if_exists(world.process(m), ttl)));
            }
            let checkpoints = vec![LeaseCheckpoint { id: lease, remaining_ttl: 0 }];
            let request = LeaseCheckpointRequest { checkpoints };
            let term = world.ops[op].renewal_term;
            match world.propose(m, request, Some(term), &root()).0 {
                Some(answer) => Ok(RenewalProgress::Continue(RenewalStep::ClearCheckpoint { answer, ttl })),
                None => retry(),
            }
        };
        match step {
            RenewalStep::StartAt(at) if now < at => Ok(RenewalProgress::Wait(RenewalStep::StartAt(at))),
            RenewalStep::StartAt(_) if raft.is_leader => {
                Ok(RenewalProgress::Continue(RenewalStep::WaitForApply { commit: raft.commit, until: now + SECOND }))
            }
            RenewalStep::StartAt(_) => {
                let Some(leader) = self.member_index(raft.leader).filter(|_| self.ops[op].member == m) else {
                    return retry();
                };
                self.check_renewal_permission(m, op, lease)?;
                if !self.is_link_blocked(m, leader) && !self.is_link_blocked(leader, m) {
                    let latency = self.random_number(self.plan.config.latency);
                    self.schedule_after(latency, Event::Forwarded(leader, op));
                }
                Ok(RenewalProgress::Wait(RenewalStep::StartAt(now + 500 * MS)))
            }
            RenewalStep::WaitForApply { commit, until } => {
                let is_applied = process.applied_index() >= commit;
                if !is_applied && now < until {
                    return Ok(RenewalProgress::Wait(RenewalStep::WaitForApply { commit, until }));
                }
                self.check_renewal_permission(m, op, lease)?;
                let process = self.process(m);
                process.inherited_leases.remove(&lease);
                let (answer, renewed) = oneshot::channel();
                let at = elapsed_ms_rounded_up(process.started, instant);
                let direct = process.view.load().leases.renew(lease, at);
                if let Some(ttl) = direct {
                    let _ = answer.send(RenewalAnswer::Ttl { ttl, clear_checkpoint: false });
                } else if process.lease_tx.try_send(LeaseMessage::Renew { id: lease, answer }).is_err() {
                    return retry();
                }
                // The time to live of the lease may start again now, even if the client does not get the response.
                if let Some(quiet_period) = &mut self.quiet_period {
                    let renewed_at = quiet_period.renewed_at.entry(lease).or_default();
                    *renewed_at = now.max(*renewed_at);
                }
                Ok(RenewalProgress::Continue(RenewalStep::WaitForExpirer { answer: renewed, is_applied }))
            }
            RenewalStep::WaitForExpirer { mut answer, is_applied } => match answer.try_recv() {
                Ok(RenewalAnswer::NotLeader) | Err(TryRecvError::Closed) => retry(),
                Ok(_) if !raft.is_leader => retry(),
                Ok(renewed) => {
                    self.ops[op].renewal_term = raft.term;
                    let process = self.process(m);
                    let is_unknown = renewed == RenewalAnswer::Unknown && ttl_if_exists(process, 1) == 0;
                    if !is_applied && matches!(renewed, RenewalAnswer::Ttl { .. }) {
                        // As in etcd, the leader renews leases even if it has not applied all entries.
                        self.ops[op].leader_is_behind = true;
                    }
                    let process = self.process(m);
                    if raft.is_only_member || !is_unknown && process.status.is_leadership_confirmed(instant) {
                        return complete(self, renewed, is_applied);
                    }
                    let Some(permit) = gate.try_enter(1) else { return retry() };
                    let (reply, answer) = ReplySender::new(0, permit);
                    let deadline = instant + Duration::from_micros(REQUEST_TIMEOUT);
                    let sent = process.raft_tx.send_unlimited(Input::Read(ReadRequest { reply, deadline }));
                    assert!(sent.is_ok(), "raft is running");
                    self.count_branch("a renewal waits for a read round");
                    Ok(RenewalProgress::Continue(RenewalStep::ConfirmLeadership {
                        answer,
                        term: raft.term,
                        renewed,
                        is_applied,
                    }))
                }
                Err(TryRecvError::Empty) => {
                    Ok(RenewalProgress::Wait(RenewalStep::WaitForExpirer { answer, is_applied }))
                }
            },
            RenewalStep::ConfirmLeadership { mut answer, term, renewed, is_applied } => match answer.try_recv() {
                Ok(Ok(index)) => {
                    Ok(RenewalProgress::Continue(RenewalStep::WaitForReadIndex { index, term, renewed, is_applied }))
                }
                Ok(_) | Err(TryRecvError::Closed) => Err(node::Error::NotPrimaryLessor),
                Err(TryRecvError::Empty) => {
                    Ok(RenewalProgress::Wait(RenewalStep::ConfirmLeadership { answer, term, renewed, is_applied }))
                }
            },
            RenewalStep::WaitForReadIndex { index, term, renewed, is_applied } => {
                if renewed == RenewalAnswer::Unknown && process.applied_index() < index {
                    return Ok(RenewalProgress::Wait(RenewalStep::WaitForReadIndex {
                        index,
                        term,
                        renewed,
                        is_applied,
                    }));
                }
                // If this member does not lead in the same term any more, the read index may come from another leader.
                // Then the renewal starts again.
                if !raft.is_leader || raft.term != term {
                    return retry();
                }
                complete(self, renewed, is_applied)
            }
            RenewalStep::ClearCheckpoint { mut answer, ttl } => match answer.try_recv() {
                Ok(Ok(_)) => Ok(RenewalProgress::Done(ttl_if_exists(process, ttl))),
                Ok(Err(Error::NotLeader)) => retry(),
                Ok(Err(e)) => Err(e.into()),
                Err(TryRecvError::Closed) => Err(Error::Stopped.into()),
                Err(TryRecvError::Empty) => Ok(RenewalProgress::Wait(RenewalStep::ClearCheckpoint { answer, ttl })),
            },
        }
    }

    /// Checks whether the user may renew the lease. Only the member to which the client is connected checks this.
    fn check_renewal_permission(&mut self, m: usize, op: OpId, lease: i64) -> Result<(), node::Error> {
        let user = if self.ops[op].member == m { self.ops[op].user.clone() } else { User::Member };
        if user != User::Member {
            self.check_permission(m, &user, &RequiredPermission::Lease(lease)).map_err(Error::from)?;
        }
        Ok(())
    }

    /// Proposes a request at this member. Returns the receiver for the result, and the request id. The receiver is
    /// `None` if the member has refused the proposal.
    pub fn propose(
        &mut self,
        m: usize,
        request: impl Into<Request>,
        required_leader_term: Option<u64>,
        user: &User,
    ) -> (Option<oneshot::Receiver<Outcome>>, u64) {
        let deadline = self.instant() + Duration::from_micros(REQUEST_TIMEOUT);
        let process = self.process(m);
        let id = process.next_request_id();
        let (username, auth_revision) = {
            let view = process.view.load();
            let (name, revision) = user.header_fields(&view.auth);
            (name.to_owned(), revision)
        };
        let header = RequestHeader { id, username, auth_revision };
        let logged = LoggedRequest { header, request: request.into(), mark: None };
        let data = Bytes::from(logged.encode(Version::own()));
        let Some(permit) = process.proposal_gate.try_enter(data.len()) else { return (None, id) };
        let (reply, answer) = ReplySender::new(0, permit);
        let ticket = Ticket { request: Some(Box::new(logged)), reply, deadline };
        let proposal = Proposal { data, is_conf_change: false, id, required_leader_term, ticket };
        (process.raft_tx.send_unlimited(Input::Propose(proposal)).is_ok().then_some(answer), id)
    }

    /// Proposes a membership change at this member. Returns the same values as [`Self::propose`].
    pub fn propose_membership_change(
        &mut self,
        m: usize,
        change: &Change,
        required_leader_term: Option<u64>,
    ) -> (Option<oneshot::Receiver<Outcome>>, u64) {
        let deadline = self.instant() + Duration::from_micros(REQUEST_TIMEOUT);
        let process = self.process(m);
        let id = process.next_request_id();
        let data = Bytes::from(change.encode(id).encode_to_vec());
        let Some(permit) = process.proposal_gate.try_enter(data.len()) else { return (None, id) };
        let (reply, answer) = ReplySender::new(0, permit);
        let ticket = Ticket { request: None, reply, deadline };
        let proposal = Proposal { data, is_conf_change: true, id, required_leader_term, ticket };
        (process.raft_tx.send_unlimited(Input::Propose(proposal)).is_ok().then_some(answer), id)
    }

    pub fn receive_request(&mut self, op: OpId) {
        let m = self.ops[op].member;
        if self.ops[op].done {
            return;
        }
        if !self.is_up(m) {
            return self.respond(op, Answer::Broken);
        }
        if self.members[m].paused_until > self.now {
            let until = self.members[m].paused_until;
            return self.schedule_at(until, Event::Request(op));
        }
        self.ops[op].arrived = true;
        self.add_to_digest(&[op as u64]);
        match self.ops[op].kind.clone() {
            Operation::Write(request) => {
                let user = self.ops[op].user.clone();
                let need = permission_for_proposal(&request);
                if let Some(Err(e)) = need.map(|need| self.check_permission(m, &user, &need)) {
                    return self.respond(op, Answer::Outcome(Err(e.into())));
                }
                let (answer, id) = self.propose(m, request, None, &user);
                self.ops[op].request_id = Some(id);
                self.requests.insert(id, op);
                match answer {
                    Some(answer) => self.process(m).waiters.push(Waiter { answer, op }),
                    None => return self.respond(op, Answer::Broken),
                }
            }
            Operation::Read(req) if req.serializable => self.answer_read(m, op, &req),
            Operation::Read(req) => {
                let instant = self.instant();
                let process = self.process(m);
                let raft = process.raft_state();
                if raft.is_learner {
                    return self.respond(op, Answer::Range(Err(Error::NotLeader)));
                }
                let view = process.view.load_full();
                if process.status.can_skip_read_round(view.applied_term, view.applied_index) {
                    return self.answer_read(m, op, &req);
                }
                let Some(permit) = process.read_gate.try_enter(1) else { return self.respond(op, Answer::Broken) };
                let (reply, answer) = ReplySender::new(0, permit);
                let deadline = instant + Duration::from_micros(REQUEST_TIMEOUT);
                let sent = process.raft_tx.send_unlimited(Input::Read(ReadRequest { reply, deadline }));
                assert!(sent.is_ok(), "raft is running");
                process.index_waiters.push((answer, op));
            }
            Operation::Renew(_) => self.start_renewal(m, op),
            Operation::MembershipChange(change) => {
                let (answer, id) = self.propose_membership_change(m, &change, None);
                self.ops[op].request_id = Some(id);
                match answer {
                    Some(answer) => self.process(m).waiters.push(Waiter { answer, op }),
                    None => return self.respond(op, Answer::Broken),
                }
            }
        }
        self.process_effects(m);
    }

    pub fn answer_read(&mut self, m: usize, op: OpId, req: &RangeRequest) {
        let user = self.ops[op].user.clone();
        if let Err(e) =
            self.check_permission(m, &user, &RequiredPermission::Read(req.key.clone(), req.range_end.clone()))
        {
            return self.respond(op, Answer::Range(Err(e.into())));
        }
        let process = self.process(m);
        let view = process.view.load_full();
        let answer = match range::range(&view.kv, &*process.current_store, req) {
            // The server would retry with a newer view, but here the view is always the newest.
            Err(actd_store::mvcc::Error::ViewOutdated) => panic!("the newest view refers to deleted rows"),
            answer => answer.map_err(|e| Error::try_from(e).expect("no injected error")),
        };
        self.respond(op, Answer::Range(answer));
    }

    /// Checks a permission that the member itself must check, because the applier does not check it. The result must be
    /// equal to that of the model at the member's applied index.
    pub fn check_permission(&mut self, m: usize, user: &User, need: &RequiredPermission) -> Result<(), auth::Error> {
        let view = self.process(m).view.load_full();
        let access = view.auth.access(user, &view.leases);
        let actual = match need {
            RequiredPermission::Read(key, end) => access.check_read(key, end),
            RequiredPermission::Lease(lease) => access.check_renewal(*lease),
            RequiredPermission::AnyUser => access.check_logged_in(),
            RequiredPermission::Root => access.check_root(),
            RequiredPermission::Write(..) => unreachable!("writes are checked when they are applied"),
        };
        let users = self.checker.users_at(view.applied_index);
        let caller = match user {
            User::Named { name, revision } => Caller { name, revision: revision.unwrap_or(users.revision) },
            _ => Caller { name: "", revision: 0 },
        };
        let keys_of = |lease: i64| view.leases.keys(lease).map(Bytes::copy_from_slice).collect();
        let mut expected = users.check_permission(caller, need, &keys_of);
        if matches!(need, RequiredPermission::Lease(_)) {
            expected = users.check_permission(caller, &RequiredPermission::AnyUser, &keys_of).and(expected);
        }
        assert_eq!(actual, expected, "m{m} decides wrongly whether {user:?} has the permission {need:?}");
        if actual.is_err() {
            self.count_branch("a call without permission is refused");
        }
        actual
    }

    /// Sends the results that are ready at this member to the clients, and continues pending reads and lease renewals.
    pub fn handle_results(&mut self, m: usize) {
        let process = self.process(m);
        let applied = process.applied_index();
        let mut ready = Vec::new();
        let mut at = 0;
        while at < process.waiters.len() {
            match process.waiters[at].answer.try_recv() {
                Ok(outcome) => {
                    let waiter = process.waiters.remove(at);
                    ready.push((waiter.op, outcome));
                }
                Err(TryRecvError::Closed) => {
                    panic!("operation {} will never get a response", process.waiters[at].op)
                }
                Err(_) => at += 1,
            }
        }
        let mut failed_reads = Vec::new();
        for (mut answer, op) in std::mem::take(&mut process.index_waiters) {
            match answer.try_recv() {
                Ok(Ok(index)) => process.readers.push((index, op)),
                Ok(Err(e)) => failed_reads.push((op, e)),
                Err(TryRecvError::Closed) => panic!("read {op} will never get an index"),
                Err(TryRecvError::Empty) => process.index_waiters.push((answer, op)),
            }
        }
        let mut refused = Vec::new();
        for (id, mut answer) in std::mem::take(&mut process.revocations) {
            match answer.try_recv() {
                // The lease was already deleted. In this case, the applier does not notify the lease expirer, so the
                // simulation does.
                Ok(Err(Error::LeaseNotFound)) => {
                    process.lease_tx.control(Control::Notices(vec![actd_store::lease::LeaseNotice::Revoked { id }]));
                }
                Ok(Err(Error::Auth(_))) => refused.push(id),
                Err(TryRecvError::Empty) => process.revocations.push((id, answer)),
                _ => {}
            }
        }
        self.refused_revocations.extend(refused);
        for (op, outcome) in ready {
            if let (Operation::MembershipChange(change), Ok(_)) = (&self.ops[op].kind, &outcome) {
                self.check_change_is_active(m, change);
            }
            let (now, timeout) = (self.instant(), Duration::from_micros(ELECTION_TIMEOUT));
            if let (Operation::Write(Request::LeaseRevoke(_)), Ok(_)) = (&self.ops[op].kind, &outcome)
                && let Some(delay) = node::Leases::revocation_delay(&self.process(m).status, timeout, now)
            {
                self.schedule_after(delay.as_micros() as u64, Event::Answer(op, Answer::Outcome(outcome)));
            } else {
                self.respond(op, Answer::Outcome(outcome));
            }
        }
        for (op, error) in failed_reads {
            self.respond(op, Answer::Range(Err(error)));
        }
        let process = self.process(m);
        let (due, later): (Vec<_>, Vec<_>) =
            std::mem::take(&mut process.readers).into_iter().partition(|(index, _)| *index <= applied);
        process.readers = later;
        for (_, op) in due {
            if let Operation::Read(req) = self.ops[op].kind.clone() {
                self.answer_read(m, op, &req);
            }
        }
        self.continue_renewals(m);
    }

    /// Checks that a membership change is active in the member's raft configuration before the member confirms it.
    fn check_change_is_active(&self, m: usize, change: &Change) {
        // Reference: semantics.md H-33
        let active = self.members[m].process.as_ref().expect("the member is running").raft_conf_state();
        let is_voter = |id| active.voters.contains(&id);
        let is_learner = |id| active.learners.contains(&id);
        let is_active = match change {
            Change::Add(member) | Change::AddWithLimit { learner: member, .. } => {
                let id = member.id;
                // After it was added, the member may already have been promoted or removed.
                is_voter(id) || member.is_learner && is_learner(id) || self.checker.is_removed(id)
            }
            Change::Promote(id) => is_voter(*id) || self.checker.is_removed(*id),
            Change::Remove(_) | Change::Replace(_) => !is_voter(change.member_id()) && !is_learner(change.member_id()),
            Change::Update { .. } => true,
        };
        assert!(is_active, "m{m} confirms {change:?} before it is in force: {active:?}");
    }

    pub fn respond(&mut self, op: OpId, answer: Answer) {
        let latency = self.random_number((50, 2 * MS));
        self.schedule_after(latency, Event::Answer(op, answer));
    }

    /// Closes the connection of an operation. The client does not learn the result.
    pub fn close_connection(&mut self, op: OpId) {
        if !self.ops[op].done {
            self.on_answer(op, Answer::Broken);
        }
    }

    /// Records that a request was refused. This request must never appear in the log.
    pub fn record_refusal(&mut self, id: u64) {
        self.checker.check_not_in_log(id);
        self.refused_requests.push(id);
    }
}

/// Returns the permission that the client's member checks before it proposes the request.
fn permission_for_proposal(request: &Request) -> Option<RequiredPermission> {
    match request {
        Request::Compaction(_) => Some(RequiredPermission::Root),
        Request::LeaseGrant(_) | Request::LeaseRevoke(_) => Some(RequiredPermission::AnyUser),
        _ => None,
    }
}

/// Returns whether clients make this request as the administrator.
pub fn is_administrative(request: &Request) -> bool {
    matches!(request, Request::Compaction(_)) || changes_users(request)
}
