//! Stores proposals of this member's clients until they are committed, and proposals of other members until they can be
//! passed to raft-rs.
//!
//! A client's proposal is *queued* until it can be passed to raft-rs, and then *pending* until its entry is committed.
//! The request id in the committed entry identifies the proposal and its ticket, even if the leader has changed since
//! the proposal.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Instant,
};

use actd_kit::sim::{self, Bug};
use actd_store::request::{Error, Ticket};
use bytes::Bytes;
use raft::eraftpb as rs;

use super::{Answer, NOT_LEADER, Proposal, convert, forwarded::ForwardedRequests};

#[derive(Default)]
pub(crate) struct Proposals {
    /// Proposals that were not passed to raft-rs yet, because the leader is unknown or unreachable, or because the log
    /// writer or the applier has too much work.
    queued: VecDeque<Proposal>,
    /// Proposals that were passed to raft-rs but are not committed yet, by request id.
    pending: BTreeMap<u64, PendingProposal>,
    /// Proposals of other members that were not passed to raft-rs yet.
    forwarded: ForwardedRequests,
}

struct PendingProposal {
    /// The encoded request. A committed entry gets the ticket only if it has the same data.
    data: Bytes,
    ticket: Ticket,
}

/// Proposals that are passed to raft-rs in one message.
pub(crate) struct ProposalBatch {
    pub entries: Vec<rs::Entry>,
    /// The request id of each entry.
    pub request_ids: Vec<u64>,
}

impl Proposals {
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

    /// Some proposals are valid only while this member is the leader in a certain term. Rejects them if this is no
    /// longer the case. `leader_term` is the current term if this member is the leader now, and `None` otherwise.
    pub(crate) fn reject_if_leadership_changed(&mut self, leader_term: Option<u64>, answers: &mut Vec<Answer>) {
        if !sim::has(Bug::RevocationByFormerLeader) {
            let is_outdated =
                |p: &Proposal| p.required_leader_term.is_some_and(|term| leader_term.unwrap_or(NOT_LEADER) != term);
            self.reject_queued(is_outdated, &Error::NotLeader, answers);
        }
    }

    /// Rejects queued proposals if the applier is too far behind: more than `lag_max` entries, or more than
    /// `revoke_lag_max` entries for lease revocations. Revocations have the higher limit, because they free resources.
    pub(crate) fn reject_if_applier_lags(
        &mut self,
        lag: u64,
        lag_max: u64,
        revoke_lag_max: u64,
        answers: &mut Vec<Answer>,
    ) {
        if lag > lag_max {
            let is_rejected = |p: &Proposal| lag > revoke_lag_max || !p.ticket.is_lease_revocation();
            self.reject_queued(is_rejected, &Error::TooManyRequests, answers);
        }
    }

    fn reject_queued(&mut self, is_rejected: impl Fn(&Proposal) -> bool, error: &Error, answers: &mut Vec<Answer>) {
        // Usually there is nothing to reject. This check then avoids rebuilding the queue.
        if self.queued.iter().any(&is_rejected) {
            let (rejected, kept): (VecDeque<_>, _) =
                std::mem::take(&mut self.queued).into_iter().partition(is_rejected);
            self.queued = kept;
            answers.extend(rejected.into_iter().map(|proposal| (proposal.ticket.reply, Err(error.clone()))));
        }
    }

    /// Returns the next queued proposals, which are pending from now on. The batch ends when its data reaches
    /// `bytes_max`. Returns `None` if the queue is empty.
    pub(crate) fn next_batch(&mut self, bytes_max: usize) -> Option<ProposalBatch> {
        if self.queued.is_empty() {
            return None;
        }
        let mut batch = ProposalBatch { entries: Vec::new(), request_ids: Vec::new() };
        let mut bytes = 0;
        while bytes < bytes_max
            && let Some(Proposal { data, is_conf_change, id, ticket, .. }) = self.queued.pop_front()
        {
            bytes += data.len();
            let entry_type = if is_conf_change { rs::EntryType::EntryConfChange } else { rs::EntryType::EntryNormal };
            batch.entries.push(rs::Entry { entry_type, data: data.clone(), ..Default::default() });
            batch.request_ids.push(id);
            self.pending.insert(id, PendingProposal { data, ticket });
        }
        Some(batch)
    }

    /// Rejects proposals that raft-rs did not accept.
    pub(crate) fn reject_dropped(&mut self, request_ids: impl Iterator<Item = u64>, answers: &mut Vec<Answer>) {
        let dropped = request_ids.filter_map(|id| self.pending.remove(&id));
        answers.extend(dropped.map(|pending| (pending.ticket.reply, Err(Error::ProposalDropped))));
    }

    /// Returns the ticket of a committed entry if a client of this member has proposed the entry.
    pub(crate) fn take_ticket(&mut self, entry: &rs::Entry) -> Option<Ticket> {
        if self.pending.is_empty() {
            return None;
        }
        let id = convert::request_id(entry);
        let data = &self.pending.get(&id)?.data;
        // Compare the data, too, because an older entry may have the same id: after a restart, ids begin at the current
        // time, and the clock may have been set back.
        let is_same = data.as_ptr() == entry.data.as_ptr() || *data == entry.data;
        if is_same { self.pending.remove(&id).map(|pending| pending.ticket) } else { None }
    }

    /// Rejects queued and pending proposals whose deadline has passed.
    pub(crate) fn expire(&mut self, now: Instant, answers: &mut Vec<Answer>) {
        // Check all proposals, because they are not sorted by deadline. Queued proposals were never passed to raft-rs,
        // so they have no effect (D-16).
        self.reject_queued(|proposal| proposal.ticket.deadline <= now, &Error::DeadlineExceeded, answers);
        // Pending proposals may still be committed, so their error does not say whether they take effect (D-17, D-20).
        let is_expired = |pending: &PendingProposal| pending.ticket.deadline <= now;
        let expired: Vec<u64> = self.pending.iter().filter(|(_, p)| is_expired(p)).map(|(id, _)| *id).collect();
        let expired = expired.into_iter().filter_map(|id| self.pending.remove(&id));
        answers.extend(expired.map(|pending| (pending.ticket.reply, Err(Error::Timeout))));
    }

    /// Rejects all proposals, because this member stops.
    pub(crate) fn stop(&mut self, answers: &mut Vec<Answer>) {
        let queued = self.queued.drain(..).map(|proposal| proposal.ticket);
        let pending = std::mem::take(&mut self.pending).into_values().map(|pending| pending.ticket);
        answers.extend(queued.chain(pending).map(|ticket| (ticket.reply, Err(Error::Stopped))));
    }

    pub(crate) fn queue_forwarded(&mut self, message: rs::Message, bytes: usize, tick: u64) {
        self.forwarded.push(message, bytes, tick);
    }

    /// Whether proposals of this member or of others were not passed to raft-rs yet.
    pub(crate) fn has_waiting(&self) -> bool {
        self.has_queued() || !self.forwarded.is_empty()
    }

    /// Returns the number of proposals of all members that were not passed to raft-rs yet.
    pub(crate) fn waiting_count(&self) -> usize {
        self.queued.len() + self.forwarded.entry_count()
    }

    /// Drops forwarded proposals that arrived before `tick`.
    pub(crate) fn expire_forwarded(&mut self, tick: u64) {
        self.forwarded.drop_before(tick);
    }

    pub(crate) fn take_forwarded(&mut self) -> impl Iterator<Item = rs::Message> + use<> {
        self.forwarded.take_all()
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
        let batch = proposals.next_batch(usize::MAX).unwrap();
        assert_eq!(batch.request_ids, [1, 2, 3]);
        assert!(proposals.next_batch(usize::MAX).is_none());
        let copy = |entry: &rs::Entry| rs::Entry { data: entry.data.to_vec().into(), ..Default::default() };
        let other_data = logged(1, PutRequest::default()).encode(Version::own());
        let other = rs::Entry { data: other_data.into(), ..Default::default() };
        assert_eq!(convert::request_id(&other), 1);
        assert!(proposals.take_ticket(&other).is_none(), "the id is the same, the request is not");
        assert!(proposals.take_ticket(&copy(&batch.entries[0])).is_some());
        assert!(proposals.take_ticket(&batch.entries[0]).is_none(), "already taken");
        assert!(proposals.take_ticket(&batch.entries[2]).is_some());
        assert_eq!(proposals.count(), 1);
    }

    #[test]
    fn batch_ends_when_it_reaches_its_limit() {
        let mut proposals = queue_three_proposals(Instant::now());
        let first_bytes = proposals.queued[0].data.len();
        assert_eq!(proposals.next_batch(first_bytes + 1).unwrap().request_ids, [1, 2]);
        assert_eq!(proposals.next_batch(1).unwrap().request_ids, [3], "a batch has at least one proposal");
    }

    #[test]
    fn expired_proposals_report_whether_they_may_take_effect() {
        let now = Instant::now();
        let (mut proposals, mut answers) = (queue_three_proposals(now), Vec::new());
        proposals.expire(now, &mut answers);
        proposals.next_batch(1).unwrap();
        proposals.expire(now + Duration::from_secs(5), &mut answers);
        assert_eq!(errors(answers), [Error::DeadlineExceeded, Error::DeadlineExceeded, Error::Timeout]);
        assert_eq!(proposals.count(), 0);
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
        assert_eq!(proposals.next_batch(usize::MAX).unwrap().request_ids, [1, 3]);
    }

    #[test]
    fn proposal_that_requires_another_leader_is_rejected_on_the_leader() {
        let (mut proposals, mut answers) = (queue_three_proposals(Instant::now()), Vec::new());
        proposals.queued[1].required_leader_term = Some(NOT_LEADER);
        proposals.reject_if_leadership_changed(None, &mut answers);
        assert!(answers.is_empty());
        proposals.reject_if_leadership_changed(Some(7), &mut answers);
        assert_eq!(proposals.next_batch(usize::MAX).unwrap().request_ids, [1, 3]);
    }

    #[test]
    fn revocations_are_accepted_at_a_higher_lag() {
        let now = Instant::now();
        let (mut proposals, mut answers) = (queue_three_proposals(now), Vec::new());
        proposals.queue(proposal(4, LeaseRevokeRequest::default(), now));
        proposals.reject_if_applier_lags(10, 10, 12, &mut answers);
        assert!(answers.is_empty());
        proposals.reject_if_applier_lags(12, 10, 12, &mut answers);
        assert_eq!((answers.len(), proposals.count()), (3, 1));
        proposals.reject_if_applier_lags(13, 10, 12, &mut answers);
        assert_eq!(errors(answers), vec![Error::TooManyRequests; 4]);
    }

    #[test]
    fn proposals_are_answered_if_raft_drops_them_or_stops() {
        let (mut proposals, mut answers) = (queue_three_proposals(Instant::now()), Vec::new());
        proposals.next_batch(1).unwrap();
        proposals.reject_dropped([1, 9].into_iter(), &mut answers);
        proposals.stop(&mut answers);
        assert_eq!(errors(answers), [Error::ProposalDropped, Error::Stopped, Error::Stopped]);
        assert_eq!(proposals.count(), 0);
    }
}
