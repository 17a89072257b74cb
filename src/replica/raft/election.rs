//! Early elections: a new leader within milliseconds, instead of after the election timeout.
//!
//! A voter *suspects* its leader for one of the reasons in [`Suspicion`]. It then forgets the leader and asks for pre-votes, as
//! `candidacy` describes. Members that still have their leader ignore this, so one broken link causes no election. A message of
//! the leader ends the suspicion. Nothing here is needed for raft's safety, and nothing is early without pre-votes.
//!
//! **An election that has begun must end quickly.** A leader may return when one member is already a candidate. The others then
//! follow it again, until the candidate's term deposes it. So a member that loses its leader or its leadership asks for pre-votes
//! at once, except during a transfer. The followers of a leader take its request as its resignation.
//!
//! **The announcement.** Heartbeats, appends and requests for votes carry the sender's silence timeout in milliseconds. It is in
//! the field `reject_hint`, which etcd neither sets nor reads in these messages. With it, the sender promises
//! two things as a leader:
//!
//! 1. It appends a proposal that names a term only in that term, and never passes it on. It drops the duplicates
//!    of a numbered proposal (see `proposals`).
//! 2. It extends leases by two election timeouts, because its predecessor may still renew them (see `lease::expirer`).
//!
//! A candidate without the announcement gets no early vote. A leader without it is never suspected for its silence, because
//! etcd sends no heartbeats while it waits for its disk.

use std::time::{Duration, Instant};

use actd_kit::sim;
use raft::{
    INVALID_ID, Raft, StateRole,
    eraftpb::{Message, MessageType},
};

use super::{
    Options,
    candidacy::{Candidacy, forget_leader},
    log::MemLog,
    membership,
    silence_timeout::SilenceTimeout,
};

/// Announced by a member that must not be suspected for its silence.
const NEVER_MS: u64 = u32::MAX as u64;
/// The upper 32 bits of an announcement are its version. One without a version is ignored.
const VERSION_1: u64 = 1 << 32;

/// Why a member suspects its leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Suspicion {
    /// The leader's connections have closed, and its port refuses new ones.
    Refused,
    /// The leader has sent nothing for longer than the [`SilenceTimeout`].
    Silent,
    Removed,
    /// The leader asks for pre-votes, so it no longer leads.
    Resigned,
}

pub(crate) struct Election {
    /// The value of `--early-elections`. If false, only a removed or resigned leader is replaced early.
    is_early: bool,
    election_timeout: Duration,
    heartbeat: Duration,
    silence_timeout: SilenceTimeout,
    leader: LastLeader,
    /// The time of the last [`Self::update`].
    pub now: Option<Instant>,
    silent_leader: Option<SilentLeader>,
}

/// A leader that was suspected because of its silence.
struct SilentLeader {
    id: u64,
    /// The silence after which it was suspected.
    timeout: Duration,
    /// If it sends a message before this time, its replacement was needless.
    until: Instant,
}

/// The last known leader, which may be this member.
#[derive(Default)]
struct LastLeader {
    id: u64,
    term: u64,
    announced_timeout: Option<Duration>,
    heard_at: Option<Instant>,
    /// Whether it has sent a message since the last [`Election::update`].
    is_heard: bool,
    /// A removed leader still sends its commit index. This must not end the election of its successor.
    is_removed: bool,
    /// Set while this member takes part in the election of a successor.
    candidacy: Option<Candidacy>,
}

impl Election {
    pub(crate) fn new(options: &Options) -> Self {
        let heartbeat = options.election_timeout / options.election_ticks as u32;
        let adapts_timeout = options.early_elections && options.adapts_timeout;
        Self {
            is_early: options.early_elections,
            election_timeout: options.election_timeout,
            heartbeat,
            silence_timeout: SilenceTimeout::new(adapts_timeout, heartbeat, options.election_timeout),
            leader: LastLeader::default(),
            now: None,
            silent_leader: None,
        }
    }

    /// Adds the announcement to an outgoing message.
    pub(crate) fn announce(&self, message: &mut Message) {
        use MessageType::{MsgAppend, MsgHeartbeat, MsgRequestPreVote, MsgRequestVote};
        if matches!(message.msg_type, MsgAppend | MsgHeartbeat | MsgRequestPreVote | MsgRequestVote) {
            let timeout_ms = self.silence_timeout.get().map_or(NEVER_MS, |timeout| timeout.as_millis() as u64);
            message.reject_hint = VERSION_1 + timeout_ms;
        }
    }

    /// Whether the leader of `term` is another member that has sent the announcement.
    pub(crate) fn has_announced(&self, term: u64) -> bool {
        self.leader.term == term && self.leader.announced_timeout.is_some()
    }

    /// Passes a message of another member to raft-rs, unless it must be ignored.
    pub(crate) fn step(&mut self, message: Message, raft: &mut Raft<MemLog>) {
        if !self.accepts(&message, raft) {
            return;
        }
        let is_transfer = raft.lead_transferee.is_some() || message.context == raft::CAMPAIGN_TRANSFER;
        let had_leader = raft.leader_id != INVALID_ID;
        let old_term_and_vote = (raft.term, raft.vote);
        // raft-rs returns errors only for proposals.
        let _ = raft.step(message);
        if had_leader && raft.leader_id == INVALID_ID && !is_transfer {
            self.begin(raft);
        }
        if (raft.term, raft.vote) != old_term_and_vote
            && let Some(candidacy) = &mut self.leader.candidacy
        {
            candidacy.on_term_or_vote(raft);
        }
    }

    fn accepts(&mut self, message: &Message, raft: &mut Raft<MemLog>) -> bool {
        let is_sender_deposed = raft.term > self.leader.term || self.leader.id != message.from;
        if let Some(silent) = self.silent_leader.take_if(|silent| silent.id == message.from)
            && is_sender_deposed
        {
            sim::count_branch("an election was needless");
            tracing::info!("the last leader was only slow, so this member waits longer before the next election");
            self.silence_timeout.on_needless_election(silent.timeout);
        }
        match message.msg_type {
            _ if self.leader.is_removed && message.from == self.leader.id => false,
            MessageType::MsgAppend | MessageType::MsgHeartbeat | MessageType::MsgSnapshot
                if message.term >= raft.term =>
            {
                self.hear_from(message.from, message.term);
                // Most appends are sent in a short form without this field.
                self.leader.announced_timeout = announced_timeout(message).or(self.leader.announced_timeout);
                true
            }
            MessageType::MsgRequestPreVote | MessageType::MsgRequestVote => self.on_vote_request(message, raft),
            _ => true,
        }
    }

    fn hear_from(&mut self, id: u64, term: u64) {
        if term != self.leader.term {
            self.leader = LastLeader { id, term, ..LastLeader::default() };
        }
        self.leader.is_heard = true;
        self.leader.candidacy = None;
    }

    fn on_vote_request(&mut self, request: &Message, raft: &mut Raft<MemLog>) -> bool {
        if announced_timeout(request).is_none() {
            // A candidate without the announcement gets no early vote, except in a transfer.
            let is_early_vote = self.leader.candidacy.is_some() && self.silence() < self.election_timeout;
            return !is_early_vote || request.context == raft::CAMPAIGN_TRANSFER;
        }
        if request.from == raft.leader_id && request.term > raft.term {
            self.suspect(request.from, Suspicion::Resigned, raft);
        }
        self.leader.candidacy.as_mut().is_none_or(|candidacy| candidacy.on_request(request, raft))
    }

    /// Starts an early election if the member `id` is the leader.
    pub(crate) fn suspect(&mut self, id: u64, reason: Suspicion, raft: &mut Raft<MemLog>) {
        if id != self.leader.id
            && let Some(candidacy) = &mut self.leader.candidacy
        {
            candidacy.on_crash(raft);
        }
        let is_reason_disabled = reason == Suspicion::Refused && !self.is_early;
        if raft.leader_id != id || !can_suspect(raft) || is_reason_disabled {
            return;
        }
        let text = match reason {
            Suspicion::Refused => "the leader refuses connections",
            Suspicion::Silent => "the leader is silent",
            Suspicion::Removed => "the leader was removed",
            Suspicion::Resigned => "the leader has resigned",
        };
        sim::count_branch(text);
        tracing::info!(leader = format!("{id:x}"), silent_for = ?self.silence(), "{text}, so this member asks for an early election");
        forget_leader(raft);
        self.leader.is_removed = reason == Suspicion::Removed;
        self.begin(raft);
    }

    /// Called when this member has lost its leader, or its own leadership.
    pub(crate) fn begin(&mut self, raft: &Raft<MemLog>) {
        self.leader.candidacy = (raft.pre_vote && raft.promotable()).then(|| Candidacy::new(raft));
    }

    pub(crate) fn tick(&mut self) {
        self.leader.candidacy.take_if(|candidacy| !candidacy.tick());
    }

    /// Must be called after each batch of messages, after each tick, and at [`Self::suspect_at`]. Returns true if this member
    /// should ask for pre-votes now.
    pub(crate) fn update(&mut self, now: Instant, raft: &mut Raft<MemLog>) -> bool {
        let last_update = self.now.replace(now).unwrap_or(now);
        let since_update = now.saturating_duration_since(last_update);
        if raft.state == StateRole::Leader {
            self.hear_from(raft.id, raft.term);
        }
        // After a pause of this process, messages of the leader may still wait in the sockets.
        let was_paused = since_update > 2 * self.heartbeat && raft.leader_id != INVALID_ID;
        if std::mem::take(&mut self.leader.is_heard) || was_paused {
            // Skip a single-member cluster, which ticks rarely. On a leader, the gap is that between its own ticks.
            if !membership::is_only_member(raft) {
                self.silence_timeout.add_gap(self.silence(), now);
            }
            self.leader.heard_at = Some(now);
        }
        self.silent_leader.take_if(|silent| now >= silent.until);
        if self.suspect_at(raft).is_some_and(|at| now >= at) {
            let until = self.leader.heard_at.map(|at| at + self.election_timeout);
            self.silent_leader = until.map(|until| SilentLeader { id: self.leader.id, timeout: self.timeout(), until });
            self.suspect(raft.leader_id, Suspicion::Silent, raft);
        }
        self.leader.candidacy.as_mut().is_some_and(|candidacy| candidacy.must_ask(self.leader.id, raft))
    }

    /// Called if this member could not ask for pre-votes. It tries again after the next tick.
    pub(crate) fn on_unable_to_campaign(&mut self) {
        self.leader.candidacy.iter_mut().for_each(Candidacy::on_unable_to_campaign);
    }

    /// Returns the time at which this member will suspect its leader if the leader stays silent.
    pub(crate) fn suspect_at(&self, raft: &Raft<MemLog>) -> Option<Instant> {
        let timeout = self.timeout();
        self.leader.heard_at.filter(|_| timeout < self.election_timeout && can_suspect(raft)).map(|at| at + timeout)
    }

    /// Returns the silence after which this member wants another leader.
    fn timeout(&self) -> Duration {
        let both = self.leader.announced_timeout.zip(self.silence_timeout.get());
        both.map_or(self.election_timeout, |(announced, own)| announced.max(own))
    }

    fn silence(&self) -> Duration {
        self.now.zip(self.leader.heard_at).map_or(Duration::ZERO, |(now, at)| now.saturating_duration_since(at))
    }

    /// Returns the leader that clients and metrics see. A suspected leader stays visible until the term changes, so requests are
    /// accepted as long as with etcd.
    pub(crate) fn visible_leader(&self, raft: &Raft<MemLog>) -> u64 {
        let LastLeader { id, term, ref candidacy, .. } = self.leader;
        let is_only_suspected = candidacy.is_some() && raft.term == term && id != raft.id;
        if is_only_suspected && raft.prs().get(id).is_some() { id } else { raft.leader_id }
    }

    /// Whether an early election or a transfer of the leadership is in progress. A leader that has stepped down for lack of a
    /// quorum expects no quick result.
    pub(crate) fn is_in_progress(&self, raft: &Raft<MemLog>) -> bool {
        let is_recent = self.leader.heard_at.is_some() && self.silence() < self.election_timeout + 2 * self.heartbeat;
        let has_begun = raft.term > self.leader.term || self.leader.is_removed;
        raft.leader_id == INVALID_ID && has_begun && (is_recent || self.leader.candidacy.is_some())
    }
}

fn announced_timeout(message: &Message) -> Option<Duration> {
    (message.reject_hint >= VERSION_1).then(|| Duration::from_millis(message.reject_hint % VERSION_1))
}

fn can_suspect(raft: &Raft<MemLog>) -> bool {
    raft.pre_vote && raft.promotable() && raft.state == StateRole::Follower && raft.leader_id != INVALID_ID
}

/// Computes the regular election timeout from the seed and the term. Otherwise raft-rs would use its own random numbers, and a
/// simulation could not be repeated.
pub(crate) fn set_random_timeout(raft: &mut Raft<MemLog>, seed: u64) {
    let ticks = raft.election_timeout();
    let mut x = seed ^ raft.term.wrapping_mul(0x9e37_79b9_7f4a_7c15);
    x = (x ^ (x >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    x = (x ^ (x >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    let spread = (x ^ (x >> 31)) % ticks as u64;
    raft.set_randomized_election_timeout(ticks + spread as usize);
}

/// Whether a message asks for a vote, or answers such a request.
pub(super) fn is_vote(message: &Message) -> bool {
    use MessageType::{MsgRequestPreVote, MsgRequestPreVoteResponse, MsgRequestVote, MsgRequestVoteResponse};
    matches!(message.msg_type, MsgRequestPreVote | MsgRequestPreVoteResponse | MsgRequestVote | MsgRequestVoteResponse)
}
