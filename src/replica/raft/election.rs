//! Early elections: a new leader within milliseconds, instead of after the election timeout.
//!
//! A voter *suspects* its leader for one of the reasons in [`Suspicion`]. It then forgets the leader and asks for
//! pre-votes, as `candidacy` describes. Members that still hear from the leader ignore the request, so one broken link
//! causes no election. A message of the leader ends the suspicion. Raft's safety does not depend on this module. If
//! pre-votes are disabled, there are no early elections.
//!
//! **An election that has begun must end quickly.** A leader may return when one member is already a candidate. The
//! other members then follow the leader again, until the candidate's higher term deposes that leader. So a member that
//! loses its leader or its leadership asks for pre-votes at once, except during a transfer. When a leader asks for
//! pre-votes, its followers conclude that it has resigned.
//!
//! **The announcement.** Heartbeats, appends and requests for votes carry the sender's silence timeout in milliseconds.
//! We call this value the announcement. It is in the field `reject_hint`, which etcd neither sets nor reads in these
//! messages. By sending the announcement, a member promises two things as a leader:
//!
//! 1. It appends a proposal that names a term only in that term, and never passes it on. It drops the duplicates
//!    of a numbered proposal (see `proposals`).
//! 2. It extends leases by two election timeouts, because its predecessor may still renew them (see `lease_expirer`).
//!
//! A member that sends no announcement, such as an etcd member, gets no early vote. As a leader, it is never suspected
//! for its silence, because etcd sends no heartbeats while it waits for its disk.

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

/// The silence timeout that a member announces while it has none. It is so long that followers never suspect that
/// member for its silence.
const NEVER_MS: u64 = u32::MAX as u64;
/// An announcement (see the module comment) has its version in the upper 32 bits, and the silence timeout in the lower
/// 32 bits. A value without a version is no announcement, and is ignored.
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
    /// The silence timeout that applied when the leader was suspected.
    timeout: Duration,
    /// One election timeout after the leader's last message. If the leader sends another message before this time, it
    /// was only slow, and replacing it was needless.
    until: Instant,
}

/// The last known leader, which may be this member.
#[derive(Default)]
struct LastLeader {
    id: u64,
    term: u64,
    announced_timeout: Option<Duration>,
    heard_at: Option<Instant>,
    /// Whether this leader has sent a message since the last [`Election::update`].
    is_heard: bool,
    /// Whether this leader was removed from the cluster. Its messages are then ignored: it still sends its commit
    /// index, which would otherwise end the election of its successor.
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

    /// Adds the announcement, which is this member's silence timeout, to an outgoing append, heartbeat or vote request.
    pub(crate) fn announce(&self, message: &mut Message) {
        use MessageType::{MsgAppend, MsgHeartbeat, MsgRequestPreVote, MsgRequestVote};
        if matches!(message.msg_type, MsgAppend | MsgHeartbeat | MsgRequestPreVote | MsgRequestVote) {
            let timeout_ms = match self.silence_timeout.get() {
                Some(timeout) => timeout.as_millis() as u64,
                None => NEVER_MS,
            };
            message.reject_hint = VERSION_1 + timeout_ms;
        }
    }

    /// Whether the leader of `term` is another member that has announced its silence timeout. Such a leader also
    /// promises to drop duplicate proposals, so lost proposals can be repeated safely.
    pub(crate) fn has_announced(&self, term: u64) -> bool {
        self.leader.term == term && self.leader.announced_timeout.is_some()
    }

    /// Passes a message of another member to raft-rs, unless it must be ignored.
    pub(crate) fn step(&mut self, message: Message, raft: &mut Raft<MemLog>) {
        self.detect_needless_election(message.from, raft);
        let is_accepted = self.on_message(&message, raft);
        if !is_accepted {
            return;
        }
        // Save the old state before the step, because raft-rs forgets the transfer and the leader when the term
        // changes.
        let is_transfer = raft.lead_transferee.is_some() || message.context == raft::CAMPAIGN_TRANSFER;
        let had_leader = raft.leader_id != INVALID_ID;
        let old_term = raft.term;
        let old_vote = raft.vote;
        // raft-rs returns errors only for proposals.
        let _ = raft.step(message);

        // A member that has lost its leader asks for pre-votes at once, except in a transfer. There the successor is
        // already chosen, and other candidates would only compete with it.
        let has_lost_leader = had_leader && raft.leader_id == INVALID_ID;
        if has_lost_leader && !is_transfer {
            self.begin(raft);
        }
        let has_new_term_or_vote = raft.term != old_term || raft.vote != old_vote;
        if has_new_term_or_vote && let Some(candidacy) = &mut self.leader.candidacy {
            candidacy.on_term_or_vote(raft);
        }
    }

    /// Raises the silence timeout if `sender` was replaced because of its silence, although it was only slow.
    fn detect_needless_election(&mut self, sender: u64, raft: &Raft<MemLog>) {
        let Some(silent) = self.silent_leader.take_if(|silent| silent.id == sender) else { return };
        // If the leader is back before the term has changed, the suspicion has cost no election.
        let is_deposed = raft.term > self.leader.term || self.leader.id != sender;
        if is_deposed {
            sim::count_branch("an election was needless");
            tracing::info!(
                "the previous leader was only slow, so this member will wait longer before the next election"
            );
            self.silence_timeout.on_needless_election(silent.timeout);
        }
    }

    /// Records what a message says about the leader or an election. Returns false if raft-rs must not get the message.
    fn on_message(&mut self, message: &Message, raft: &mut Raft<MemLog>) -> bool {
        if self.leader.is_removed && message.from == self.leader.id {
            return false;
        }
        match message.msg_type {
            MessageType::MsgAppend | MessageType::MsgHeartbeat | MessageType::MsgSnapshot => {
                // A leader of an earlier term must not end the election of its successor.
                if message.term >= raft.term {
                    self.hear_from(message.from, message.term);
                    // Most appends are sent in a short form without the announcement. The last announced timeout then
                    // stays valid.
                    if let Some(timeout) = announced_timeout(message) {
                        self.leader.announced_timeout = Some(timeout);
                    }
                }
                true
            }
            MessageType::MsgRequestPreVote | MessageType::MsgRequestVote => self.on_vote_request(message, raft),
            _ => true,
        }
    }

    /// Records that the member `id` leads in `term`. This ends an early election.
    fn hear_from(&mut self, id: u64, term: u64) {
        if term != self.leader.term {
            self.leader = LastLeader { id, term, ..LastLeader::default() };
        }
        self.leader.is_heard = true;
        self.leader.candidacy = None;
    }

    /// Examines a request for a vote or a pre-vote. Returns false if raft-rs must not get the request.
    fn on_vote_request(&mut self, request: &Message, raft: &mut Raft<MemLog>) -> bool {
        if announced_timeout(request).is_none() {
            // This candidate, probably an etcd member, has not promised to extend leases after an early election. So it
            // gets no early vote, except in a transfer.
            if request.context == raft::CAMPAIGN_TRANSFER {
                return true;
            }
            let is_early_vote = self.leader.candidacy.is_some() && self.silence() < self.election_timeout;
            return !is_early_vote;
        }
        // A leader asks for votes in a later term only after it has stepped down.
        if request.from == raft.leader_id && request.term > raft.term {
            self.suspect(request.from, Suspicion::Resigned, raft);
        }
        match &mut self.leader.candidacy {
            Some(candidacy) => candidacy.on_request(request, raft),
            None => true,
        }
    }

    /// Starts an early election if the member `id` is the leader.
    pub(crate) fn suspect(&mut self, id: u64, reason: Suspicion, raft: &mut Raft<MemLog>) {
        // During an election, `id` may be the candidate that this member waits for. Stop waiting, because `id` is gone.
        if id != self.leader.id
            && let Some(candidacy) = &mut self.leader.candidacy
        {
            candidacy.on_crash(raft);
        }
        if raft.leader_id != id || !can_suspect(raft) {
            return;
        }
        // With early elections disabled, a refused connection starts no election. `Silent` cannot occur then, because
        // there is no silence timeout.
        if reason == Suspicion::Refused && !self.is_early {
            return;
        }
        let text = match reason {
            Suspicion::Refused => "the leader refuses connections",
            Suspicion::Silent => "the leader is silent",
            Suspicion::Removed => "the leader was removed",
            Suspicion::Resigned => "the leader has resigned",
        };
        sim::count_branch(text);
        tracing::info!(
            leader = format!("{id:x}"),
            silent_for = ?self.silence(),
            "{text}, so this member is requesting an early election"
        );
        forget_leader(raft);
        self.leader.is_removed = reason == Suspicion::Removed;
        self.begin(raft);
    }

    /// Starts this member's candidacy in an early election. Called when it has lost its leader, or its own leadership.
    pub(crate) fn begin(&mut self, raft: &Raft<MemLog>) {
        // Without pre-votes, each request would raise the term, and so depose a leader that the others still follow.
        let can_ask = raft.pre_vote && raft.promotable();
        self.leader.candidacy = if can_ask { Some(Candidacy::new(raft)) } else { None };
    }

    pub(crate) fn tick(&mut self) {
        let Some(candidacy) = &mut self.leader.candidacy else { return };
        candidacy.tick();
        if candidacy.has_timed_out() {
            self.leader.candidacy = None;
        }
    }

    /// Must be called after each batch of messages, after each tick, and at [`Self::suspect_at`]. Returns true if this
    /// member should ask for pre-votes now.
    pub(crate) fn update(&mut self, now: Instant, raft: &mut Raft<MemLog>) -> bool {
        let last_update = self.now.unwrap_or(now);
        self.now = Some(now);
        if raft.state == StateRole::Leader {
            self.hear_from(raft.id, raft.term);
        }

        // After a pause of this process, messages of the leader may still wait in the sockets. So restart the
        // measurement of the leader's silence, as if a message had just arrived.
        let since_update = now.saturating_duration_since(last_update);
        let was_paused = since_update > 2 * self.heartbeat && raft.leader_id != INVALID_ID;
        if self.leader.is_heard || was_paused {
            // Adapt the silence timeout to the gap since the leader's last message. A leader measures the gap between
            // its own updates instead. Skip a single-member cluster: it ticks rarely, so its gaps are misleading.
            if !membership::is_only_member(raft) {
                self.silence_timeout.add_gap(self.silence(), now);
            }
            self.leader.heard_at = Some(now);
            self.leader.is_heard = false;
        }

        // Forget a suspected leader once it has been silent for a whole election timeout. A regular election would have
        // replaced it, too, so its return must not count as a needless election and raise the silence timeout.
        if let Some(silent) = &self.silent_leader
            && now >= silent.until
        {
            self.silent_leader = None;
        }
        self.suspect_if_silent(now, raft);

        match &mut self.leader.candidacy {
            Some(candidacy) => candidacy.must_ask(self.leader.id, raft),
            None => false,
        }
    }

    fn suspect_if_silent(&mut self, now: Instant, raft: &mut Raft<MemLog>) {
        let Some(heard_at) = self.leader.heard_at else { return };
        let Some(suspect_at) = self.suspect_at(raft) else { return };
        if now < suspect_at {
            return;
        }
        let until = heard_at + self.election_timeout;
        self.silent_leader = Some(SilentLeader { id: self.leader.id, timeout: self.timeout(), until });
        self.suspect(raft.leader_id, Suspicion::Silent, raft);
    }

    /// Called if this member could not ask for pre-votes. It tries again after the next tick.
    pub(crate) fn on_unable_to_campaign(&mut self) {
        if let Some(candidacy) = &mut self.leader.candidacy {
            candidacy.on_unable_to_campaign();
        }
    }

    /// Returns the time at which this member will suspect its leader if the leader stays silent.
    pub(crate) fn suspect_at(&self, raft: &Raft<MemLog>) -> Option<Instant> {
        let heard_at = self.leader.heard_at?;
        let timeout = self.timeout();
        // From the election timeout on, raft-rs starts the election by itself.
        if timeout >= self.election_timeout || !can_suspect(raft) {
            return None;
        }
        Some(heard_at + timeout)
    }

    /// Returns the silence after which this member wants another leader.
    fn timeout(&self) -> Duration {
        let Some(announced) = self.leader.announced_timeout else { return self.election_timeout };
        let Some(own) = self.silence_timeout.get() else { return self.election_timeout };
        // Use the longer timeout. The announced one covers the leader's own pauses. This member's own timeout also
        // covers the delays of the network.
        announced.max(own)
    }

    /// Returns how long the leader had been silent at the last [`Self::update`].
    fn silence(&self) -> Duration {
        match (self.now, self.leader.heard_at) {
            (Some(now), Some(heard_at)) => now.saturating_duration_since(heard_at),
            _ => Duration::ZERO,
        }
    }

    /// Returns the leader that clients and metrics see. A suspected leader stays visible until the term changes, so
    /// this member does not reject requests for lack of a leader sooner than etcd would.
    pub(crate) fn visible_leader(&self, raft: &Raft<MemLog>) -> u64 {
        let last = &self.leader;
        let is_only_suspected = last.candidacy.is_some() && raft.term == last.term && last.id != raft.id;
        if !is_only_suspected {
            return raft.leader_id;
        }
        let is_still_member = raft.prs().get(last.id).is_some();
        if is_still_member { last.id } else { raft.leader_id }
    }

    /// Whether an early election or a transfer of the leadership is in progress. Returns false on a leader that has
    /// only stepped down for lack of a quorum, because no new leader is likely soon.
    pub(crate) fn is_in_progress(&self, raft: &Raft<MemLog>) -> bool {
        if raft.leader_id != INVALID_ID {
            return false;
        }
        let has_begun = raft.term > self.leader.term || self.leader.is_removed;
        if !has_begun {
            return false;
        }
        // A transfer sets no `candidacy`, so recognize it by a recent message of the last leader. The limit is the
        // duration of a candidacy: an election timeout and two ticks.
        let had_leader_recently =
            self.leader.heard_at.is_some() && self.silence() < self.election_timeout + 2 * self.heartbeat;
        self.leader.candidacy.is_some() || had_leader_recently
    }
}

fn announced_timeout(message: &Message) -> Option<Duration> {
    if message.reject_hint < VERSION_1 {
        return None;
    }
    let timeout_ms = message.reject_hint % VERSION_1;
    Some(Duration::from_millis(timeout_ms))
}

fn can_suspect(raft: &Raft<MemLog>) -> bool {
    raft.pre_vote && raft.promotable() && raft.state == StateRole::Follower && raft.leader_id != INVALID_ID
}

/// Computes the regular election timeout from the seed and the term. Otherwise raft-rs would use its own random
/// numbers, and a simulation could not be repeated.
pub(crate) fn set_random_timeout(raft: &mut Raft<MemLog>, seed: u64) {
    // These steps are those of the generator SplitMix64. They give unrelated numbers for consecutive terms.
    let mut random = seed ^ raft.term.wrapping_mul(0x9e37_79b9_7f4a_7c15);
    random = (random ^ (random >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    random = (random ^ (random >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    random ^= random >> 31;

    let ticks_min = raft.election_timeout();
    let extra_ticks = random % ticks_min as u64;
    raft.set_randomized_election_timeout(ticks_min + extra_ticks as usize);
}

/// Whether a message asks for a vote, or answers such a request.
pub(super) fn is_vote(message: &Message) -> bool {
    use MessageType::{MsgRequestPreVote, MsgRequestPreVoteResponse, MsgRequestVote, MsgRequestVoteResponse};
    matches!(message.msg_type, MsgRequestPreVote | MsgRequestPreVoteResponse | MsgRequestVote | MsgRequestVoteResponse)
}
