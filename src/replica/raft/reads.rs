//! Linearizable reads. In a read round, the leader asks a quorum whether it still leads. This file assigns read
//! requests to rounds, and gives each round a unique id, which raft-rs calls context.
//!
//! Each member has at most one round in flight. The round answers all requests that were queued when it started. The
//! round is sent again at each tick until a response arrives. Each retry has a new context, and a response to any of
//! the round's contexts ends the round.
//!
//! The member that starts a round chooses the context. If two rounds had the same context, a late response to the old
//! round could confirm the new one. Therefore the leader replaces the context of every round with a new one, including
//! the rounds of other members. It puts the original context back into the response.

use std::{collections::HashMap, time::Instant};

use actd_kit::sim;
use actd_store::request::ReplySender;
use bytes::Bytes;
use raft::eraftpb as rs;

use super::forwarded::ForwardedRequests;

/// A request for the index that a linearizable read must wait for.
#[derive(Debug)]
pub struct ReadRequest {
    pub reply: ReplySender<u64>,
    pub deadline: Instant,
}

struct ReadRound {
    /// The context with which the round was first sent. Its retries use higher numbers.
    first_context: u64,
    requests: Vec<ReadRequest>,
    sent_tick: u64,
    started_at: Option<Instant>,
    /// The term of the leader to which the round was sent.
    term: u64,
}

pub(super) struct PendingReads {
    /// Read requests that the next read round will answer.
    queued: Vec<ReadRequest>,
    in_flight: Option<ReadRound>,
    /// The newest context (id of a read round), as a number. The next context is the next number.
    last_context: u64,
    /// Maps the context of each read round to the original context, which the requesting member has chosen. Empty on
    /// followers.
    original_contexts: HashMap<Bytes, Bytes>,
    /// Read requests of other members. They wait until this leader has committed an entry of its term.
    forwarded: ForwardedRequests,
    /// On a leader, the time at which its last successful read round began. The round proves that no newer leader had
    /// been elected by then. It proves nothing about the time at which it ended, because responses can be seconds old.
    pub confirmed_at: Option<Instant>,
}

impl PendingReads {
    /// The ids of the read rounds start at `seed`. The seed must differ between members and between restarts, so that
    /// no id is used twice.
    pub(crate) fn new(seed: u64) -> Self {
        Self {
            queued: Vec::new(),
            in_flight: None,
            last_context: seed,
            original_contexts: HashMap::default(),
            forwarded: ForwardedRequests::default(),
            confirmed_at: None,
        }
    }

    pub(crate) fn queue(&mut self, request: ReadRequest) {
        self.queued.push(request);
    }

    /// Number of requests that are not answered yet.
    pub(crate) fn count(&self) -> usize {
        match &self.in_flight {
            Some(round) => self.queued.len() + round.requests.len(),
            None => self.queued.len(),
        }
    }

    fn new_context(&mut self) -> Bytes {
        self.last_context += 1;
        Bytes::copy_from_slice(&self.last_context.to_be_bytes())
    }

    /// Starts a read round if requests are queued and no round is in flight. Retries the round in flight, and restarts
    /// it if the leader has changed. Returns the id (context) that the caller must send to the leader of `term`. `now`
    /// is recorded as the start of the round. It may be too early but never too late, because it becomes
    /// `confirmed_at`.
    pub(crate) fn start_round(&mut self, term: u64, tick: u64, now: Option<Instant>) -> Option<Bytes> {
        // A round whose requests have all expired is not retried, so that it does not delay the queued ones.
        if let Some(round) = &mut self.in_flight
            && round.term == term
            && !round.requests.is_empty()
        {
            if round.sent_tick == tick {
                return None;
            }
            round.sent_tick = tick;
            // Queued requests must not join a retry. A response to an earlier attempt also ends the round, and its read
            // index may miss writes that finished before the queued requests arrived.
            sim::plant_bug!(ReusedReadRoundId, round.requests.append(&mut self.queued));
            return Some(self.new_context());
        }

        // A restarted round also answers the requests that were queued since its first start. All these requests are
        // older than the restart, so the result of the restarted round is new enough for them.
        let requests = self.take_all();
        if requests.is_empty() {
            return None;
        }
        let context = self.new_context();
        let first_context = self.last_context;
        self.in_flight = Some(ReadRound { first_context, requests, sent_tick: tick, started_at: now, term });
        Some(context)
    }

    /// Ends the read round with the id `context` and returns the requests that it answers. Returns no requests if the
    /// id belongs to an older round. `term` is the current term.
    pub(crate) fn finish_round(&mut self, context: &[u8], term: u64) -> Vec<ReadRequest> {
        // All contexts of this member are numbers of eight bytes.
        let Ok(bytes) = context.try_into() else { return Vec::new() };
        let number = u64::from_be_bytes(bytes);
        let is_answered = |round: &mut ReadRound| (round.first_context..=self.last_context).contains(&number);
        let Some(round) = self.in_flight.take_if(is_answered) else { return Vec::new() };
        // Only a round of the current term confirms the current leader.
        self.confirmed_at = if round.term == term { round.started_at } else { None };
        round.requests
    }

    pub(crate) fn take_expired(&mut self, now: Instant) -> Vec<ReadRequest> {
        let is_expired = |request: &mut ReadRequest| request.deadline <= now;
        let mut expired = Vec::new();
        if let Some(round) = &mut self.in_flight {
            expired.extend(round.requests.extract_if(.., is_expired));
        }
        expired.extend(self.queued.extract_if(.., is_expired));
        expired
    }

    /// Ends the round in flight. Returns its requests, followed by the queued ones.
    pub(crate) fn take_all(&mut self) -> Vec<ReadRequest> {
        let mut requests = match self.in_flight.take() {
            Some(round) => round.requests,
            None => Vec::new(),
        };
        requests.append(&mut self.queued);
        requests
    }

    /// Returns a new id (context) for a read round. It replaces the id `original`, which the requesting member has
    /// chosen. Only the leader calls this.
    pub(crate) fn replace_context(&mut self, original: Bytes) -> Bytes {
        let context = self.new_context();
        self.original_contexts.insert(context.clone(), original);
        context
    }

    /// Returns the original context that `replace_context` replaced with `context`, and removes it.
    pub(crate) fn take_original_context(&mut self, context: &[u8]) -> Option<Bytes> {
        self.original_contexts.remove(context)
    }

    /// Forgets the contexts that `replace_context` has stored. Called when this member is not the leader, because only
    /// the leader responds to the read rounds of other members.
    pub(crate) fn clear_original_contexts(&mut self) {
        self.original_contexts.clear();
    }

    /// Queues a read request of another member until this leader has committed an entry of its term.
    pub(crate) fn queue_forwarded(&mut self, message: rs::Message, bytes: usize, tick: u64) {
        self.forwarded.push(message, bytes, tick);
    }

    pub(crate) fn take_forwarded(&mut self) -> impl Iterator<Item = rs::Message> + use<> {
        self.forwarded.take_all()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use actd_kit::actor::Gate;

    use super::*;

    fn request(now: Instant) -> ReadRequest {
        let permit = Gate::new("test", 1, 1).try_enter(1).unwrap();
        ReadRequest { reply: ReplySender::new(0, permit).0, deadline: now + Duration::from_secs(7) }
    }

    #[test]
    fn round_answers_only_requests_queued_at_its_start() {
        // Reference: semantics.md D-11
        let now = Instant::now();
        let mut reads = PendingReads::new(100);
        assert_eq!(reads.start_round(1, 0, None), None, "no request is queued");
        reads.queue(request(now));
        reads.queue(request(now));
        let first = reads.start_round(1, 0, None).unwrap();
        reads.queue(request(now));
        assert_eq!(reads.start_round(1, 0, None), None, "one round at a time");
        assert_eq!(reads.finish_round(&first, 1).len(), 2);
        assert!(reads.finish_round(&first, 1).is_empty(), "a second response has no effect");
        let second = reads.start_round(1, 1, None).unwrap();
        assert_ne!(first, second);
        assert_eq!(reads.finish_round(&second, 1).len(), 1);
    }

    #[test]
    fn retried_round_has_a_new_context_and_takes_no_further_requests() {
        // Reference: semantics.md D-11, H-17
        let now = Instant::now();
        let mut reads = PendingReads::new(100);
        reads.queue(request(now));
        let first = reads.start_round(1, 0, None).unwrap();
        reads.queue(request(now));
        let second = reads.start_round(1, 5, None).unwrap();
        assert_ne!(first, second);
        assert_eq!(reads.finish_round(&first, 1).len(), 1);
        reads.start_round(1, 5, None).unwrap();
        assert!(reads.finish_round(&second, 1).is_empty(), "it was sent for the older round");
    }

    #[test]
    fn a_round_is_repeated_with_a_new_leader() {
        let now = Instant::now();
        let mut reads = PendingReads::new(100);
        reads.queue(request(now));
        reads.start_round(1, 0, None).unwrap();
        reads.queue(request(now));
        assert!(reads.start_round(2, 1, None).is_some(), "both requests go to the new leader");
        assert_eq!(reads.take_expired(now + Duration::from_secs(8)).len(), 2);
        assert_eq!(reads.count(), 0);
    }

    #[test]
    fn original_context_is_returned_once() {
        let mut reads = PendingReads::new(100);
        let original = Bytes::from_static(b"12345678");
        let (a, b) = (reads.replace_context(original.clone()), reads.replace_context(original.clone()));
        assert_ne!(a, b, "each round gets its own context");
        assert_eq!(reads.take_original_context(&a), Some(original));
        assert_eq!(reads.take_original_context(&a), None);
        reads.clear_original_contexts();
        assert_eq!(reads.take_original_context(&b), None);
    }
}
