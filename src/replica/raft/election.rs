//! Early elections: a new leader within milliseconds, instead of after the election timeout.
//!
//! A voter *suspects* its leader in three cases: the leader's port refuses a connection, the leader was removed, or it has
//! been silent for longer than the [`SilenceTimeout`]. The voter then forgets the leader and asks for pre-votes. Members that
//! still have their leader ignore this, so one broken link causes no election. A message of the leader ends the suspicion.
//!
//! All voters that suspect the leader ask at once. The longest log goes first, then the lowest id. A member withdraws for a
//! better candidate, and answers a worse one with its own request. So votes rarely split. If no leader is elected, raft-rs's
//! random timeout applies as usual. Nothing here is needed for raft's safety, and nothing is early without pre-votes.
//!
//! **The announcement.** Heartbeats, appends and requests for votes carry the sender's silence timeout in milliseconds. It is in
//! the field `reject_hint`, which etcd neither sets nor reads in these messages. With it, the sender promises
//! two things as a leader:
//!
//! 1. It appends a proposal that names a term only in that term, and never passes it on (see `proposals`).
//! 2. It extends leases by two election timeouts, because its predecessor may still renew them (see `lease::expirer`).
//!
//! A candidate without the announcement gets no early vote. A leader without it is never suspected for its silence, because
//! etcd sends no heartbeats while it waits for its disk.

use std::{
    cmp::Reverse,
    time::{Duration, Instant},
};

use actd_kit::sim;
use raft::{
    INVALID_ID, Raft, StateRole,
    eraftpb::{Message, MessageType},
};

use super::{Options, log::MemLog, membership, silence_timeout::SilenceTimeout};

/// Announced by a member that must not be suspected for its silence.
const NEVER_MS: u64 = u32::MAX as u64;

/// Why a member suspects its leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Suspicion {
    Refused,
    Removed,
    Silent,
}

pub(crate) struct Election {
    election_timeout: Duration,
    heartbeat: Duration,
    silence_timeout: SilenceTimeout,
    leader: LastLeader,
    /// The time of the last [`Self::update`].
    now: Option<Instant>,
    /// A leader that was suspected for its silence. If it sends a message before this time, its replacement was needless.
    silent_leader: Option<(u64, Instant)>,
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
    /// Set while this leader is suspected.
    candidacy: Option<Candidacy>,
    /// This member asks for pre-votes only in this term. In a later one, a candidate already collects real votes.
    candidacy_term: u64,
}

/// This member's part in an early election.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Candidacy {
    MustAsk,
    HasAsked,
    /// This member cannot be a candidate at the moment, so it also votes for worse candidates.
    Unable,
    Withdrawn,
}

impl Election {
    pub(crate) fn new(options: &Options) -> Self {
        let heartbeat = options.election_timeout / options.election_ticks as u32;
        Self {
            election_timeout: options.election_timeout,
            heartbeat,
            silence_timeout: SilenceTimeout::new(options.adapts_timeout, heartbeat, options.election_timeout),
            leader: LastLeader::default(),
            now: None,
            silent_leader: None,
        }
    }

    /// Adds the announcement to an outgoing message.
    pub(crate) fn announce(&self, message: &mut Message) {
        use MessageType::{MsgAppend, MsgHeartbeat, MsgRequestPreVote, MsgRequestVote};
        if matches!(message.msg_type, MsgAppend | MsgHeartbeat | MsgRequestPreVote | MsgRequestVote) {
            message.reject_hint = self.silence_timeout.get().map_or(NEVER_MS, |timeout| timeout.as_millis() as u64);
        }
    }

    /// Whether the leader of `term` is another member that has sent the announcement.
    pub(crate) fn has_announced(&self, term: u64) -> bool {
        self.leader.term == term && self.leader.announced_timeout.is_some()
    }

    /// Must be called before raft-rs gets a message. Returns false if the message must be ignored.
    pub(crate) fn on_message(&mut self, message: &Message, raft: &mut Raft<MemLog>) -> bool {
        if let Some((_, at)) = self.silent_leader.take_if(|(id, _)| *id == message.from)
            && (raft.term > self.leader.term || self.leader.id != message.from)
        {
            sim::count_branch("an election was needless");
            tracing::info!("the last leader was only slow, so this member waits longer before the next election");
            self.silence_timeout.on_needless_election(at);
        }
        match message.msg_type {
            _ if self.leader.is_removed && message.from == self.leader.id => false,
            MessageType::MsgAppend | MessageType::MsgHeartbeat | MessageType::MsgSnapshot
                if message.term >= raft.term =>
            {
                self.hear_from(message.from, message.term);
                // Most appends are sent in a short form without this field.
                if message.reject_hint > 0 {
                    self.leader.announced_timeout = Some(Duration::from_millis(message.reject_hint));
                }
                true
            }
            MessageType::MsgRequestPreVote | MessageType::MsgRequestVote if self.leader.candidacy.is_some() => {
                self.on_vote_request(message, raft)
            }
            _ => true,
        }
    }

    fn hear_from(&mut self, id: u64, term: u64) {
        if term != self.leader.term {
            self.leader = LastLeader { id, term, ..LastLeader::default() };
        }
        (self.leader.is_heard, self.leader.candidacy) = (true, None);
    }

    fn on_vote_request(&mut self, request: &Message, raft: &mut Raft<MemLog>) -> bool {
        if request.reject_hint == 0 {
            return request.context == raft::CAMPAIGN_TRANSFER || self.silence() >= self.election_timeout;
        }
        if request.msg_type != MessageType::MsgRequestPreVote || request.term != raft.term + 1 {
            return true;
        }
        let own_rank = (raft.raft_log.last_term(), raft.raft_log.last_index(), Reverse(raft.id));
        let is_better = (request.log_term, request.index, Reverse(request.from)) > own_rank;
        if raft.term != self.leader.candidacy_term || self.leader.candidacy == Some(Candidacy::Withdrawn) {
            return true;
        }
        if is_better {
            forget_leader(raft);
        } else if self.leader.candidacy == Some(Candidacy::Unable) {
            return true;
        }
        // The sender may have ignored this member's request, because it still had its leader then.
        self.leader.candidacy = Some(if is_better { Candidacy::Withdrawn } else { Candidacy::MustAsk });
        is_better
    }

    /// Starts an early election if the member `id` is the leader. Restarts a running election if `id` is another
    /// member, because that member may have been the best candidate.
    pub(crate) fn suspect(&mut self, id: u64, reason: Suspicion, raft: &mut Raft<MemLog>) {
        if self.leader.candidacy.is_some() && id != self.leader.id && raft.state == StateRole::Follower {
            (self.leader.candidacy, self.leader.candidacy_term) = (Some(Candidacy::MustAsk), raft.term);
        }
        if raft.leader_id != id || !can_suspect(raft) {
            return;
        }
        let text = match reason {
            Suspicion::Refused => "the leader refuses connections",
            Suspicion::Removed => "the leader was removed",
            Suspicion::Silent => "the leader is silent",
        };
        sim::count_branch(text);
        tracing::info!(leader = format!("{id:x}"), silent_for = ?self.silence(), "{text}, so this member asks for an early election");
        forget_leader(raft);
        self.leader.is_removed = reason == Suspicion::Removed;
        (self.leader.candidacy, self.leader.candidacy_term) = (Some(Candidacy::MustAsk), raft.term);
    }

    /// Lets a candidate ask again, because messages can be lost, and etcd answers only after its own timeout.
    pub(crate) fn tick(&mut self) {
        if matches!(self.leader.candidacy, Some(Candidacy::HasAsked | Candidacy::Unable)) {
            self.leader.candidacy = Some(Candidacy::MustAsk);
        }
    }

    /// Must be called after each batch of messages, after each tick, and at [`Self::suspect_at`]. Returns true if this member
    /// should ask for pre-votes now.
    pub(crate) fn update(&mut self, now: Instant, raft: &mut Raft<MemLog>) -> bool {
        let since_update = now.saturating_duration_since(self.now.replace(now).unwrap_or(now));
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
        self.silent_leader.take_if(|(_, until)| now >= *until);
        if self.suspect_at(raft).is_some_and(|at| now >= at) {
            self.silent_leader = self.leader.heard_at.map(|at| (self.leader.id, at + self.election_timeout));
            self.suspect(raft.leader_id, Suspicion::Silent, raft);
        }
        if self.is_overdue() {
            self.leader.candidacy = None;
        }
        let must_ask = self.leader.candidacy == Some(Candidacy::MustAsk) && raft.term == self.leader.candidacy_term;
        if must_ask {
            self.leader.candidacy = Some(Candidacy::HasAsked);
        }
        must_ask
    }

    /// Called if this member could not ask for pre-votes. It tries again after the next tick.
    pub(crate) fn on_unable(&mut self) {
        self.leader.candidacy = Some(Candidacy::Unable);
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

    /// Whether the early election has timed out. The limit is just above the election timeout, when etcd votes, too.
    fn is_overdue(&self) -> bool {
        self.silence() >= self.election_timeout + 2 * self.heartbeat
    }

    /// Returns the leader that clients and metrics see. A suspected leader stays visible until the term changes.
    pub(crate) fn visible_leader(&self, raft: &Raft<MemLog>) -> u64 {
        let is_only_suspected = self.leader.candidacy.is_some() && raft.term == self.leader.term;
        if is_only_suspected && raft.prs().get(self.leader.id).is_some() { self.leader.id } else { raft.leader_id }
    }

    /// Whether an early election or a transfer of the leadership is in progress.
    pub(crate) fn is_in_progress(&self, raft: &Raft<MemLog>) -> bool {
        let has_begun = self.leader.candidacy.is_some() || raft.term > self.leader.term;
        raft.leader_id == INVALID_ID && has_begun && self.leader.heard_at.is_some() && !self.is_overdue()
    }
}

fn can_suspect(raft: &Raft<MemLog>) -> bool {
    raft.pre_vote && raft.promotable() && raft.state == StateRole::Follower && raft.leader_id != INVALID_ID
}

/// Makes this member a follower without a leader. Its regular election timeout keeps running.
fn forget_leader(raft: &mut Raft<MemLog>) {
    let elapsed = raft.election_elapsed;
    raft.become_follower(raft.term, INVALID_ID);
    raft.election_elapsed = elapsed;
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
