//! Stores proposals of this member's clients until they are committed, and proposals of other members until they can be
//! passed to raft-rs.
//!
//! A client's proposal is *queued* until it can be passed to raft-rs, and then *pending* until its entry is committed.
//! The request id in the committed entry identifies the proposal and its ticket (the caller's reply channel and
//! deadline), even if the leader has changed since the proposal.
//!
//! **A proposal that was lost with its leader is repeated, and takes effect once.** A forwarded proposal names the
//! current term in the field `log_term`, because etcd panics if `term` is set. Only the leader of that term appends the
//! proposal, and no member forwards it again. A leader promises to follow this rule in its messages (see "The
//! announcement" in `election`). Terms in the log never decrease. So when an entry of a later term is committed, a
//! proposal that is still pending can never be committed:
//!
//! | pending proposal | what happens |
//! |---|---|
//! | its caller still waits | it is queued again |
//! | a leader has decided it, such as the expiry of a lease | `NotLeader`: the decision may be outdated |
//! | a membership change | `LeaderChanged`: the caller checks it again |
//! | a snapshot may contain it, or its leader has not announced this rule | `Timeout` after an election timeout |
//!
//! In the last case, the outcome is unknown. The proposal still succeeds if its entry is committed in that time.
//!
//! **A proposal that may be lost with its connection is repeated, too.** Each forwarded message has the id of the
//! sender's process in the field `commit`, and a number in `index`. Request ids cannot replace these numbers, because
//! request ids can recur after a restart. After a loss, the sender repeats its pending messages with their numbers, and
//! the leader of that term appends each number once (see `forwarded`). Nothing is repeated to a leader that has not
//! announced this rule. Membership changes, and requests whose caller has stopped waiting, are never repeated.
//!
//! **A proposal that times out keeps its place at the gate** while its entry is probably still on its way. Otherwise
//! large writes that are admitted just before their deadlines would queue without a limit on a slow link, and all small
//! writes would wait behind them.

use std::{
    collections::{BTreeMap, VecDeque},
    time::{Duration, Instant},
};

use actd_kit::{actor::Permit, sim};
use actd_store::request::{Error, Ticket};
use raft::eraftpb as rs;

use super::{
    Answer, NOT_LEADER, Proposal, convert,
    forwarded::{AppendedNumbers, ForwardedRequests},
};

/// An overdue proposal keeps its permit for at most this time, because a leader may drop a proposal without a word.
const OVERDUE_TIME_MAX: Duration = Duration::from_secs(3);

#[derive(Default)]
pub(crate) struct Proposals {
    member_id: u64,
    process_id: u64,
    /// Proposals that were not passed to raft-rs yet, because the leader is unknown or unreachable, or because the WAL
    /// writer or the applier has too much work.
    queued: VecDeque<Proposal>,
    /// Proposals that were passed to raft-rs but are not committed yet, by request id.
    pending: BTreeMap<u64, PendingProposal>,
    /// Proposals whose callers got a timeout while they were pending, by request id. They are forgotten when they are
    /// committed, or when they may have been lost.
    overdue: BTreeMap<u64, OverdueProposal>,
    /// Proposals of other members that were not passed to raft-rs yet.
    forwarded: ForwardedRequests,
    /// The term of the newest committed entry.
    committed_term: u64,
    /// The number of the newest `MsgPropose` of this process. The leader uses these numbers to drop duplicates.
    last_number: u64,
    /// Set if the `MsgPropose` messages up to this number may not have reached the leader, and must be repeated.
    lost_number: Option<u64>,
    /// The last value of `lost_number`, which stays when the messages have been repeated.
    last_lost_number: u64,
    /// The tick at which lost messages were last repeated. They are repeated at most once per tick: a full send queue
    /// also counts as a loss, so an immediate repeat could be lost again and again.
    repeat_tick: u64,
    /// On a leader, finds the messages that other members have repeated.
    appended: AppendedNumbers,
}

struct PendingProposal {
    proposal: Proposal,
    attempt: Attempt,
    /// The number of the `MsgPropose` that carried this proposal.
    number: u64,
    /// Set if the proposal may have been lost with its leader. It then times out at this tick.
    timeout_tick: Option<u64>,
}

struct OverdueProposal {
    _permit: Permit,
    until: Instant,
}

impl PendingProposal {
    fn is_expired(&self, now: Instant, tick: u64) -> bool {
        if self.proposal.ticket.deadline <= now {
            return true;
        }
        self.timeout_tick.is_some_and(|timeout_tick| timeout_tick <= tick)
    }
}

/// How a proposal was passed to a leader.
#[derive(Clone, Copy)]
pub(crate) struct Attempt {
    pub term: u64,
    /// Whether this member can tell for certain that the proposal was lost. This requires a leader that appends the
    /// proposal only in `term`, and that no snapshot has since replaced the log, which could hide the entry.
    pub is_loss_detectable: bool,
}

/// Proposals that are passed to raft-rs in one message.
pub(crate) struct ProposalBatch {
    pub message: rs::Message,
    /// The request id of each entry.
    pub request_ids: Vec<u64>,
}

impl Proposals {
    pub(crate) fn new(member_id: u64, process_id: u64) -> Self {
        Self { member_id, process_id, ..Self::default() }
    }

    pub(crate) fn queue(&mut self, proposal: Proposal) {
        self.queued.push_back(proposal);
    }

    pub(crate) fn has_queued(&self) -> bool {
        !self.queued.is_empty()
    }

    /// Number of queued and pending proposals.
    pub(crate) fn count(&self) -> usize {
        self.queued.len() + self.pending.len()
    }

    /// Rejects queued proposals whose `required_leader_term` no longer holds. For example, the expiry of a lease is
    /// valid only while this member leads in the term in which it decided the expiry. `leader_term` is the current term
    /// if this member is the leader now, and `None` otherwise.
    pub(crate) fn reject_if_leadership_changed(&mut self, leader_term: Option<u64>, answers: &mut Vec<Answer>) {
        sim::plant_bug!(RevocationByFormerLeader, return);
        let leader_term = leader_term.unwrap_or(NOT_LEADER);
        let is_outdated = |proposal: &Proposal| match proposal.required_leader_term {
            Some(required_term) => required_term != leader_term,
            None => false,
        };
        self.reject_queued(is_outdated, &Error::NotLeader, answers);
    }

    /// Rejects queued proposals if the applier is too far behind: more than `lag_max` entries, or more than
    /// `revoke_lag_max` entries for lease revocations. Revocations have the higher limit, because they free resources.
    /// A proposal that changes the cluster's stored limits is never rejected, because the new limits may end the
    /// overload.
    pub(crate) fn reject_if_applier_lags(
        &mut self,
        lag: u64,
        lag_max: u64,
        revoke_lag_max: u64,
        answers: &mut Vec<Answer>,
    ) {
        if lag <= lag_max {
            return;
        }
        let is_rejected = |proposal: &Proposal| {
            if proposal.ticket.is_limit_change() {
                return false;
            }
            if proposal.ticket.is_lease_revocation() {
                return lag > revoke_lag_max;
            }
            true
        };
        self.reject_queued(is_rejected, &Error::TooManyRequests, answers);
    }

    /// Rejects queued proposals whose caller has stopped waiting. If such a proposal were committed late, it could
    /// overwrite a later write of the same caller.
    pub(crate) fn reject_canceled(&mut self, answers: &mut Vec<Answer>) {
        self.reject_queued(|proposal| proposal.ticket.reply.is_canceled(), &Error::DeadlineExceeded, answers);
    }

    fn reject_queued(&mut self, is_rejected: impl Fn(&Proposal) -> bool, error: &Error, answers: &mut Vec<Answer>) {
        // Usually there is nothing to reject. This check then avoids rebuilding the queue.
        if !self.queued.iter().any(&is_rejected) {
            return;
        }
        for proposal in std::mem::take(&mut self.queued) {
            if is_rejected(&proposal) {
                answers.push((proposal.ticket.reply, Err(error.clone())));
            } else {
                self.queued.push_back(proposal);
            }
        }
    }

    /// Returns the next queued proposals, which are pending from now on. The batch ends when its data reaches
    /// `bytes_max`. Returns `None` if the queue is empty.
    pub(crate) fn next_batch(&mut self, bytes_max: usize, attempt: Attempt) -> Option<ProposalBatch> {
        if self.queued.is_empty() {
            return None;
        }
        self.last_number += 1;
        let number = self.last_number;
        let mut batch = ProposalBatch { message: self.new_message(attempt, number), request_ids: Vec::new() };
        let mut bytes = 0;
        while bytes < bytes_max {
            let Some(proposal) = self.queued.pop_front() else { break };
            let Proposal { ref data, is_conf_change, id, .. } = proposal;
            bytes += data.len();
            let entry_type = if is_conf_change { rs::EntryType::EntryConfChange } else { rs::EntryType::EntryNormal };
            batch.message.entries.push(rs::Entry { entry_type, data: data.clone(), ..Default::default() });
            batch.request_ids.push(id);
            self.pending.insert(id, PendingProposal { proposal, attempt, number, timeout_tick: None });
        }
        Some(batch)
    }

    fn new_message(&self, attempt: Attempt, number: u64) -> rs::Message {
        let mut message =
            rs::Message { msg_type: rs::MessageType::MsgPropose, from: self.member_id, ..Default::default() };
        if attempt.is_loss_detectable {
            // raft-rs does not use these fields in a proposal. Here they tell the leader to append the entries only in
            // this term, and only once for each process id and number.
            message.log_term = attempt.term;
            message.commit = self.process_id;
            message.index = number;
        }
        message
    }

    /// Called when a message to the leader may have been lost. [`Self::take_repeats`] then returns the pending
    /// proposals.
    pub(crate) fn on_message_lost(&mut self) {
        self.lost_number = Some(self.last_number);
        self.last_lost_number = self.last_number;
        self.overdue.clear();
    }

    /// Returns the `MsgPropose` messages that may have been lost and must be sent again to the leader of `term`, the
    /// oldest first.
    pub(crate) fn take_repeats(&mut self, term: u64, tick: u64) -> impl Iterator<Item = rs::Message> + use<> {
        let mut messages = BTreeMap::new();
        if tick <= self.repeat_tick {
            return messages.into_values();
        }
        let Some(lost_number) = self.lost_number.take() else { return messages.into_values() };
        self.repeat_tick = tick;

        for pending in self.pending.values() {
            let PendingProposal { ref proposal, attempt, number, .. } = *pending;
            let was_sent_after_loss = number > lost_number;
            if was_sent_after_loss {
                continue;
            }
            // Repeat a message only to the leader that it was first sent to. No other leader could recognize a
            // duplicate.
            let leader_drops_duplicates = attempt.term == term && attempt.is_loss_detectable;
            if !leader_drops_duplicates {
                continue;
            }
            if proposal.is_conf_change || !proposal.ticket.reply.is_awaited() {
                continue;
            }
            // Proposals that shared a message must share it again, because the leader accepts each number only once.
            let message = messages.entry(number).or_insert_with(|| self.new_message(attempt, number));
            message.entries.push(rs::Entry { data: proposal.data.clone(), ..Default::default() });
        }
        messages.into_values()
    }

    /// Rejects proposals that raft-rs did not accept.
    pub(crate) fn reject_dropped(&mut self, request_ids: impl Iterator<Item = u64>, answers: &mut Vec<Answer>) {
        for id in request_ids {
            self.reject_pending(id, Error::ProposalDropped, answers);
        }
    }

    fn reject_pending(&mut self, request_id: u64, error: Error, answers: &mut Vec<Answer>) {
        if let Some(pending) = self.pending.remove(&request_id) {
            answers.push((pending.proposal.ticket.reply, Err(error)));
        }
    }

    /// Returns the ticket of a committed entry if a client of this member has proposed the entry.
    pub(crate) fn take_ticket(&mut self, entry: &rs::Entry) -> Option<Ticket> {
        // No client waits here, so there is no need to decode the entry's request id.
        if self.pending.is_empty() && self.overdue.is_empty() {
            return None;
        }
        let id = convert::request_id(entry);
        self.overdue.remove(&id);
        let proposed_data = &self.pending.get(&id)?.proposal.data;
        // Compare the data, too, because an older entry may have the same id: after a restart, ids begin at the current
        // time, and the clock may have been set back. On the leader, the entry and the proposal share one buffer, so
        // comparing the pointers is enough.
        let is_same_buffer = proposed_data.as_ptr() == entry.data.as_ptr();
        if !is_same_buffer && *proposed_data != entry.data {
            return None;
        }
        let pending = self.pending.remove(&id)?;
        Some(pending.proposal.ticket)
    }

    /// Must be called for each committed entry, before [`Self::take_ticket`]. At the first entry of a term, repeats or
    /// rejects the proposals of earlier terms. Proposals with an unknown outcome time out at `timeout_tick`.
    pub(crate) fn on_committed_term(&mut self, term: u64, timeout_tick: u64, answers: &mut Vec<Answer>) {
        if term <= self.committed_term {
            return;
        }
        self.committed_term = term;
        self.overdue.clear();
        // Backwards, so that repeated proposals keep their order at the front of the queue.
        for (id, mut pending) in std::mem::take(&mut self.pending).into_iter().rev() {
            if pending.attempt.term >= term {
                self.pending.insert(id, pending);
            } else if pending.attempt.is_loss_detectable {
                // Terms in the log never decrease, so this proposal can no longer be committed.
                self.on_lost(pending.proposal, answers);
            } else {
                // This proposal may be in a snapshot, or may still be committed. A repeat could take effect twice.
                pending.timeout_tick.get_or_insert(timeout_tick);
                self.pending.insert(id, pending);
            }
        }
    }

    /// Queues a proposal again that was lost with its leader. Rejects it instead if a repeat could be wrong: a former
    /// leader has decided it, it changes the membership, or its caller has stopped waiting.
    fn on_lost(&mut self, mut proposal: Proposal, answers: &mut Vec<Answer>) {
        sim::plant_bug!(RevocationRepeated, proposal.required_leader_term = None);
        if proposal.required_leader_term.is_some() {
            answers.push((proposal.ticket.reply, Err(Error::NotLeader)));
        } else if proposal.is_conf_change || !proposal.ticket.reply.is_awaited() {
            answers.push((proposal.ticket.reply, Err(Error::LeaderChanged)));
        } else {
            sim::count_branch("a lost proposal is repeated");
            self.queued.push_front(proposal);
        }
    }

    /// Called when a snapshot replaces the log. The snapshot may contain the effect of any pending proposal, so none of
    /// them may be repeated.
    pub(crate) fn on_snapshot(&mut self) {
        self.overdue.clear();
        for pending in self.pending.values_mut() {
            pending.attempt.is_loss_detectable = false;
        }
    }

    /// Rejects queued and pending proposals whose deadline has passed.
    pub(crate) fn expire(&mut self, now: Instant, tick: u64, answers: &mut Vec<Answer>) {
        self.reject_canceled(answers);
        // Check all proposals, because they are not sorted by deadline. A queued proposal is in no log, so its error
        // can promise that it has no effect (D-16).
        self.reject_queued(|proposal| proposal.ticket.deadline <= now, &Error::DeadlineExceeded, answers);

        self.overdue.retain(|_, overdue| now < overdue.until);
        let mut expired_ids = Vec::new();
        for (id, pending) in &self.pending {
            if !pending.is_expired(now, tick) {
                continue;
            }
            expired_ids.push(*id);
            let may_be_lost = pending.timeout_tick.is_some() || pending.number <= self.last_lost_number;
            if !may_be_lost {
                let permit = pending.proposal.ticket.reply.permit().duplicate();
                self.overdue.insert(*id, OverdueProposal { _permit: permit, until: now + OVERDUE_TIME_MAX });
            }
        }
        // Pending proposals may still be committed, so their error does not say whether they take effect (D-17, D-20).
        for id in expired_ids {
            self.reject_pending(id, Error::Timeout, answers);
        }
    }

    /// Rejects all proposals, because this member stops.
    pub(crate) fn stop(&mut self, answers: &mut Vec<Answer>) {
        self.overdue.clear();
        for proposal in self.queued.drain(..) {
            answers.push((proposal.ticket.reply, Err(Error::Stopped)));
        }
        for pending in std::mem::take(&mut self.pending).into_values() {
            answers.push((pending.proposal.ticket.reply, Err(Error::Stopped)));
        }
    }

    pub(crate) fn queue_forwarded(&mut self, mut message: rs::Message, bytes: usize, tick: u64) {
        sim::plant_bug!(FormerLeaderPassesOn, message.log_term = 0);
        self.forwarded.push(message, bytes, tick);
    }

    /// Whether proposals of this member or of others were not passed to raft-rs yet.
    pub(crate) fn has_waiting(&self) -> bool {
        self.has_queued() || !self.forwarded.is_empty()
    }

    /// Whether a membership change waits to be passed to raft-rs.
    pub(crate) fn has_waiting_change(&self) -> bool {
        self.queued.iter().any(|proposal| proposal.is_conf_change)
            || self.forwarded.entries().any(|entry| entry.entry_type != rs::EntryType::EntryNormal)
    }

    /// Returns the number of proposals of all members that were not passed to raft-rs yet.
    pub(crate) fn waiting_count(&self) -> usize {
        self.queued.len() + self.forwarded.entry_count()
    }

    /// Drops forwarded proposals that arrived before `tick`.
    pub(crate) fn expire_forwarded(&mut self, tick: u64) {
        self.forwarded.drop_before(tick);
    }

    /// Returns the proposals of other members. Drops duplicates. Also drops proposals that name a term in which this
    /// member does not lead; their senders retry them. `leader_term` is the current term if this member leads.
    pub(crate) fn take_forwarded(&mut self, leader_term: Option<u64>) -> Vec<rs::Message> {
        let mut accepted = Vec::new();
        for message in self.forwarded.take_all() {
            let required_term = message.log_term;
            // A proposal that names no term is valid for any leader.
            if required_term == 0 {
                accepted.push(message);
                continue;
            }
            // Drop a proposal that names another term. Its sender repeats it once a later term has a committed entry,
            // so appending this copy, too, would make it take effect twice.
            if leader_term != Some(required_term) {
                continue;
            }
            let is_new = self.appended.insert(&message);
            if is_new {
                accepted.push(message);
            }
        }
        accepted
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use actd_client::pb::etcdserverpb::{LeaseCheckpointRequest, LeaseRevokeRequest, PutRequest, RequestHeader};
    use actd_kit::actor::Gate;
    use actd_store::{
        cluster::Version,
        request::{LoggedRequest, ReplySender, Request},
    };

    use super::*;

    const ATTEMPT: Attempt = Attempt { term: 1, is_loss_detectable: true };

    fn logged(id: u64, request: impl Into<Request>) -> LoggedRequest {
        LoggedRequest { header: RequestHeader { id, ..Default::default() }, request: request.into(), mark: None }
    }

    fn proposal(id: u64, request: impl Into<Request>, deadline: Instant) -> Proposal {
        let logged = logged(id, request);
        let data = logged.encode(Version::own()).into();
        let permit = Gate::new("test", 1, 1).try_enter(1).unwrap();
        let ticket = Ticket { request: Some(Box::new(logged)), reply: ReplySender::new(0, permit).0, deadline };
        Proposal { data, is_conf_change: false, id, required_leader_term: None, ticket }
    }

    /// Queues three proposals with the ids 1 to 3. The deadline of the first proposal is `now`.
    fn queue_three_proposals(now: Instant) -> Proposals {
        let mut proposals = Proposals::default();
        for id in 1..=3 {
            let deadline = now + Duration::from_secs(id - 1);
            proposals.queue(proposal(id, LeaseCheckpointRequest::default(), deadline));
        }
        proposals
    }

    fn errors(answers: Vec<Answer>) -> Vec<Error> {
        answers.into_iter().map(|(_, outcome)| outcome.unwrap_err()).collect()
    }

    #[test]
    fn committed_entry_finds_its_ticket_by_id_and_data() {
        let mut proposals = queue_three_proposals(Instant::now());
        let batch = proposals.next_batch(usize::MAX, ATTEMPT).unwrap();
        assert_eq!(batch.request_ids, [1, 2, 3]);
        assert!(proposals.next_batch(usize::MAX, ATTEMPT).is_none());
        let copy = |entry: &rs::Entry| rs::Entry { data: entry.data.to_vec().into(), ..Default::default() };
        let other_data = logged(1, PutRequest::default()).encode(Version::own());
        let other = rs::Entry { data: other_data.into(), ..Default::default() };
        assert_eq!(convert::request_id(&other), 1);
        assert!(proposals.take_ticket(&other).is_none(), "the id is the same, the request is not");
        assert!(proposals.take_ticket(&copy(&batch.message.entries[0])).is_some());
        assert!(proposals.take_ticket(&batch.message.entries[0]).is_none(), "already taken");
        assert!(proposals.take_ticket(&batch.message.entries[2]).is_some());
        assert_eq!(proposals.count(), 1);
    }

    #[test]
    fn a_proposal_that_a_snapshot_may_contain_is_not_repeated() {
        let now = Instant::now();
        let (mut proposals, mut answers) = (Proposals::default(), Vec::new());
        proposals.queue(proposal(1, PutRequest::default(), now + Duration::from_secs(7)));
        proposals.next_batch(1, ATTEMPT).unwrap();
        proposals.on_snapshot();
        proposals.on_committed_term(2, 10, &mut answers);
        proposals.expire(now, 9, &mut answers);
        assert!(answers.is_empty() && !proposals.has_queued());
        proposals.expire(now, 10, &mut answers);
        assert_eq!(errors(answers), [Error::Timeout]);
    }

    #[test]
    fn batch_ends_when_it_reaches_its_limit() {
        let mut proposals = queue_three_proposals(Instant::now());
        let first_bytes = proposals.queued[0].data.len();
        assert_eq!(proposals.next_batch(first_bytes + 1, ATTEMPT).unwrap().request_ids, [1, 2]);
        assert_eq!(proposals.next_batch(1, ATTEMPT).unwrap().request_ids, [3], "a batch has at least one proposal");
    }

    #[test]
    fn expired_proposals_report_whether_they_may_take_effect() {
        let now = Instant::now();
        let (mut proposals, mut answers) = (queue_three_proposals(now), Vec::new());
        proposals.expire(now, 0, &mut answers);
        proposals.next_batch(1, ATTEMPT).unwrap();
        proposals.expire(now + Duration::from_secs(5), 0, &mut answers);
        assert_eq!(errors(answers), [Error::DeadlineExceeded, Error::DeadlineExceeded, Error::Timeout]);
        assert_eq!(proposals.count(), 0);
    }

    #[test]
    fn an_overdue_proposal_keeps_its_permit_until_it_is_committed_or_lost() {
        type End<'a> = &'a dyn Fn(&mut Proposals, &rs::Entry);
        let now = Instant::now();
        let ends: [End; 4] = [
            &|proposals, entry| assert!(proposals.take_ticket(entry).is_none()),
            &|proposals, _| proposals.on_message_lost(),
            &|proposals, _| proposals.on_committed_term(2, 0, &mut Vec::new()),
            &|proposals, _| proposals.expire(now + OVERDUE_TIME_MAX, 0, &mut Vec::new()),
        ];
        for end in ends {
            let (gate, mut proposals) = (Gate::new("test", 1, 1), Proposals::default());
            let mut proposal = proposal(1, PutRequest::default(), now);
            (proposal.ticket.reply, _) = ReplySender::new(0, gate.try_enter(1).unwrap());
            proposals.queue(proposal);
            let batch = proposals.next_batch(usize::MAX, ATTEMPT).unwrap();
            let mut answers = Vec::new();
            proposals.expire(now, 0, &mut answers);
            assert_eq!(errors(answers), [Error::Timeout]);
            assert!(gate.try_enter(1).is_none());
            end(&mut proposals, &batch.message.entries[0]);
            assert!(gate.try_enter(1).is_some());
        }
    }

    #[test]
    fn proposal_that_requires_leadership_is_rejected_on_a_follower() {
        let now = Instant::now();
        let (mut proposals, mut answers) = (queue_three_proposals(now), Vec::new());
        proposals.queued[1].required_leader_term = Some(7);
        proposals.reject_if_leadership_changed(Some(7), &mut answers);
        assert!(answers.is_empty());
        proposals.reject_if_leadership_changed(None, &mut answers);
        assert_eq!(errors(answers), [Error::NotLeader]);
        assert_eq!(proposals.next_batch(usize::MAX, ATTEMPT).unwrap().request_ids, [1, 3]);
    }

    #[test]
    fn proposal_that_requires_another_leader_is_rejected_on_the_leader() {
        let (mut proposals, mut answers) = (queue_three_proposals(Instant::now()), Vec::new());
        proposals.queued[1].required_leader_term = Some(NOT_LEADER);
        proposals.reject_if_leadership_changed(None, &mut answers);
        assert!(answers.is_empty());
        proposals.reject_if_leadership_changed(Some(7), &mut answers);
        assert_eq!(proposals.next_batch(usize::MAX, ATTEMPT).unwrap().request_ids, [1, 3]);
    }

    #[test]
    fn revocations_are_accepted_at_a_higher_lag_and_changes_of_limits_always() {
        let now = Instant::now();
        let (mut proposals, mut answers) = (queue_three_proposals(now), Vec::new());
        proposals.queue(proposal(4, LeaseRevokeRequest::default(), now));
        proposals.reject_if_applier_lags(10, 10, 12, &mut answers);
        assert!(answers.is_empty());
        proposals.reject_if_applier_lags(12, 10, 12, &mut answers);
        assert_eq!((answers.len(), proposals.count()), (3, 1));
        proposals.queue(proposal(5, actd_store::stored_limits::Change::Set(Vec::new()), now));
        proposals.reject_if_applier_lags(13, 10, 12, &mut answers);
        assert_eq!(errors(answers), vec![Error::TooManyRequests; 4]);
    }

    #[test]
    fn proposals_are_answered_if_raft_drops_them_or_stops() {
        let (mut proposals, mut answers) = (queue_three_proposals(Instant::now()), Vec::new());
        proposals.next_batch(1, ATTEMPT).unwrap();
        proposals.reject_dropped([1, 9].into_iter(), &mut answers);
        proposals.stop(&mut answers);
        assert_eq!(errors(answers), [Error::ProposalDropped, Error::Stopped, Error::Stopped]);
        assert_eq!(proposals.count(), 0);
    }
}
