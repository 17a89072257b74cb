//! Standbys, and the replacement of voters. `cluster::repair` decides, as on a server. This file does the work of
//! `lifecycle::standby` and `lifecycle::auto_join`, and checks each decision against what has really happened.
//!
//! Only plans with [`Focus::Standbys`](super::plan::Focus) have standbys. In these plans, no operator changes the members.

use std::{collections::BTreeMap, sync::atomic::Ordering};

use actd_client::pb::raftpb::{Message, MessageType};
use actd_store::{
    apply::Outcome,
    cluster::{
        Change, Member as ClusterMember, Members,
        repair::{self, Admission, Connection, Repair},
    },
};
use rand::RngExt;
use tokio::sync::oneshot::{self, error::TryRecvError};

use super::{
    faults::REMOVED,
    member::Member,
    plan::{ELECTION_TICKS, MS, SECOND, TICK},
    world::{Event, TICK_PERCENT_RANGE, World, cluster_member},
};

const LEARNERS_MAX: usize = 2;
/// A leader looks for the next step of a replacement after this many ticks.
const TICKS_PER_CHECK: u64 = 3;
/// The simulation counts a response when it arrives, and raft counts it a moment later. So their numbers of ticks can differ
/// by this much.
const TICK_TOLERANCE: u64 = 2;
/// After this time, no leader can still commit a change that was proposed before.
const SETTLE_TIME: u64 = 4 * SECOND;

/// Why a member was started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Purpose {
    /// It is one of the first members, or it asks for its promotion, as with `--initial-cluster-state=auto`.
    #[default]
    Voter,
    Standby,
    /// An operator has added it as a learner, and it must never vote.
    Learner,
}

/// The state of one member for this file.
#[derive(Default)]
pub struct StandbyState {
    purpose: Purpose,
    /// The id from which the peer URL is made, if the member runs on the machine of an earlier one.
    machine: Option<u64>,
    /// True until the member list contains this member. Until then it has no process.
    is_joining: bool,
    /// Number of ticks that the member's processes have had.
    ticks: u64,
    /// The tick at which the last response of each other member has arrived.
    responses: BTreeMap<u64, u64>,
    /// For each other member, the term and index of its newest acknowledgement, and the tick at which it has arrived.
    stored: BTreeMap<u64, ((u64, u64), u64)>,
    /// The decisions of the process with this epoch, and the result of its last proposal.
    task: Option<(u64, Repair, Option<oneshot::Receiver<Outcome>>)>,
    last_proposal_at: u64,
}

/// Returns a member that has published its name and its URLs.
pub fn started_member(id: u64, machine: u64, is_learner: bool) -> ClusterMember {
    let (name, client_urls) = (format!("{machine:x}"), vec![format!("http://m{machine:x}:2379")]);
    ClusterMember { id, name, client_urls, ..cluster_member(machine, is_learner) }
}

impl World {
    pub fn has_standbys(&self) -> bool {
        self.plan.config.standbys > 0
    }

    /// Starts the standbys of the plan, and the learner of the operator.
    pub fn start_standbys(&mut self) {
        for _ in 0..self.plan.config.standbys {
            self.start_joining(Purpose::Standby, None, SECOND);
        }
        if self.plan.config.has_other_learner {
            self.start_joining(Purpose::Learner, None, SECOND);
        }
    }

    fn start_joining(&mut self, purpose: Purpose, machine: Option<u64>, delay: u64) -> usize {
        self.next_member += 1;
        let mut member = Member::new(self.next_member << 32 | self.next_member, true);
        member.tick_percent = self.rng.random_range(TICK_PERCENT_RANGE);
        member.standby = StandbyState { purpose, machine, is_joining: true, ..StandbyState::default() };
        // Keeps the simulation from starting the process.
        member.lost = Some("has not joined yet".to_owned());
        self.members.push(member);
        self.schedule_after(delay, Event::Replace(self.members.len() - 1));
        self.members.len() - 1
    }

    fn machine_of(&self, m: usize) -> u64 {
        self.members[m].standby.machine.unwrap_or(self.members[m].id)
    }

    /// Starts a new member on the machine of the member `m`, which was removed or has lost its data.
    fn start_successor(&mut self, m: usize, delay: u64) {
        if self.members[m].replaced_by.is_none() {
            // The flags of the machine stay the same.
            let (purpose, machine) = (self.members[m].standby.purpose, self.machine_of(m));
            self.members[m].replaced_by = Some(self.start_joining(purpose, Some(machine), delay));
        }
    }

    /// Destroys the data of a voter. Its machine starts again after `downtime`. This happens only if a quorum remains even
    /// if another voter is being removed.
    pub fn lose_disk(&mut self, m: usize, downtime: u64) -> bool {
        let is_first = self.members.iter().all(|member| !member.may_fail_to_start);
        let is_voter = |members: &Members| members.get(self.members[m].id).is_some_and(|member| !member.is_learner);
        let can_lose = self.membership().is_some_and(|members| members.voter_count() >= 5 && is_voter(&members));
        if !is_first || !can_lose || !self.is_up(m) {
            return false;
        }
        self.crash_member(m, true);
        (self.members[m].lost, self.members[m].may_fail_to_start) = (Some(REMOVED.to_owned()), true);
        self.start_successor(m, downtime);
        self.count_branch("a voter loses its disk");
        true
    }

    /// Does the next step on the way into the cluster: for a member without data, or for one that has learned of its
    /// removal.
    pub fn continue_joining(&mut self, m: usize) {
        if !self.members[m].standby.is_joining {
            self.count_branch("a replaced member returns");
            return self.start_successor(m, 100 * MS);
        }
        let (id, machine) = (self.members[m].id, self.machine_of(m));
        let own = started_member(id, machine, true);
        match self.membership() {
            Some(members) if members.get(id).is_some() => {
                (self.members[m].standby.is_joining, self.members[m].lost) = (false, None);
                return self.start_member(m);
            }
            Some(members) => {
                if repair::was_replaced(members.replacements(), &own.peer_urls) {
                    self.members[m].standby.purpose = Purpose::Standby;
                }
                let as_standby = self.members[m].standby.purpose == Purpose::Standby;
                match repair::admit(&members, &own.peer_urls, as_standby, LEARNERS_MAX, 0) {
                    Admission::Remove(change) => self.request_membership_change(change),
                    Admission::AddLearner => self.request_membership_change(Change::Add(own)),
                    Admission::Listed | Admission::OnlyAsStandby | Admission::Refuse(_) => {}
                }
            }
            None => {}
        }
        self.schedule_after(400 * MS, Event::Replace(m));
    }

    /// Records a message that has reached the raft actor of the member `m`.
    pub fn note_response(&mut self, m: usize, message: &Message) {
        let is_response = matches!(message.r#type(), MessageType::MsgHeartbeatResp | MessageType::MsgAppResp);
        if self.has_standbys() && is_response && message.term() == self.process(m).raft_state().term {
            let state = &mut self.members[m].standby;
            state.responses.insert(message.from(), state.ticks);
            let (stored, position) =
                (state.stored.entry(message.from()).or_default(), (message.term(), message.index()));
            if message.r#type() == MessageType::MsgAppResp && !message.reject() && position > stored.0 {
                *stored = (position, state.ticks);
            }
        }
    }

    /// Runs the background tasks of a member. Must be called at each of its ticks.
    pub fn run_standby_tasks(&mut self, m: usize) {
        self.members[m].standby.ticks += 1;
        if !self.has_standbys() || !self.members[m].standby.ticks.is_multiple_of(TICKS_PER_CHECK) {
            return;
        }
        let (id, members) = (self.members[m].id, self.process(m).members());
        self.check_voters(&members);
        // Each member dials streams to the others, which tell it if it was removed.
        let knows_removal = |other: usize| {
            let process = self.members[other].process.as_ref().filter(|_| !self.is_link_blocked(other, m));
            process.is_some_and(|process| process.members().is_removed(id))
        };
        if (0..self.members.len()).any(knows_removal) {
            self.process(m).is_removed.store(true, Ordering::Relaxed);
        }
        if self.members[m].standby.purpose == Purpose::Voter && members.get(id).is_some_and(|own| own.is_learner) {
            self.request_membership_change(Change::Promote(id));
        }
        // On a server, the request for raft's state waits behind the responses that have arrived.
        if self.process(m).raft_tx.stats.depth() == 0 {
            self.replace_voter(m);
        }
    }

    /// Like the job in `membership::voters`.
    fn replace_voter(&mut self, m: usize) {
        let (epoch, replace_after_ms) = (self.members[m].epoch, self.plan.config.replace_after / MS);
        let task = self.members[m].standby.task.take().filter(|(task_epoch, ..)| *task_epoch == epoch);
        let new = || (epoch, Repair::new(TICK / MS, ELECTION_TICKS as u64, replace_after_ms), None);
        let (_, mut repair, mut result) = task.unwrap_or_else(new);
        result.take_if(|result| !matches!(result.try_recv(), Err(TryRecvError::Empty)));
        let leader = self.process(m).raft.stepped.core().core().inspect().idle_leader();
        let members = self.process(m).members();
        let connection =
            |id| Connection { is_standby: self.purpose_of(id) == Purpose::Standby, ..Connection::default() };
        if let Some(leader) = leader.filter(|_| result.is_none())
            && let Some(change) = repair.next_change(&leader, &members, connection, 0)
        {
            self.add_to_timeline(|| format!("m{m} proposes {change:?}"));
            self.check_step(m, &members, &change);
            result = self.propose_membership_change(m, &change, Some(leader.term)).0;
            self.members[m].standby.last_proposal_at = self.now;
        }
        self.members[m].standby.task = Some((epoch, repair, result));
    }

    fn purpose_of(&self, id: u64) -> Purpose {
        self.members[self.member_index(id).expect("a known member")].standby.purpose
    }

    /// Checks a step that the leader `m` proposes against the responses that it has really received.
    fn check_step(&mut self, m: usize, members: &Members, change: &Change) {
        let (leader, state) = (self.members[m].id, &self.members[m].standby);
        let silence = |id| if id == leader { 0 } else { state.ticks - state.responses.get(&id).copied().unwrap_or(0) };
        let is_live = |id| silence(id) <= ELECTION_TICKS as u64 / 2 + TICK_TOLERANCE;
        let (mut voters, changed) = (members.conf_state().voters, change.member_id());
        let is_removal = matches!(change, Change::Replace(_));
        if is_removal {
            voters.retain(|id| *id != changed);
            let is_voter = members.get(changed).is_some_and(|member| !member.is_learner);
            let stall = state.ticks - state.stored.get(&changed).map_or(0, |(_, tick)| *tick);
            let is_stall = matches!(change, Change::Replace(record) if record.reason.starts_with("stored nothing"));
            let ticks = if is_voter && is_stall { stall } else { silence(changed) };
            let is_gone = (ticks + TICK_TOLERANCE) * TICK > self.plan.config.replace_after;
            assert!(is_gone, "m{m} replaces {changed:x}, which has worked {ticks} ticks ago");
            assert!(
                is_voter || self.purpose_of(changed) == Purpose::Standby,
                "m{m} removes the learner of the operator"
            );
            let mut learners = members.iter().filter(|member| member.is_learner);
            let has_standby =
                learners.any(|learner| self.purpose_of(learner.id) == Purpose::Standby && is_live(learner.id));
            assert!(has_standby || !is_voter, "m{m} removes {changed:x}, but no standby can take its place");
        } else {
            voters.push(changed);
        }
        let live = voters.iter().filter(|id| is_live(**id)).count();
        assert!(
            2 * live > voters.len(),
            "m{m} proposes {change:?} without a live quorum: {live} of {voters:x?} respond"
        );
        let is_first_step = state.last_proposal_at == 0;
        self.count_branch(if is_removal {
            "a leader removes a voter that is gone"
        } else {
            "a leader promotes a standby"
        });
        if !is_removal && is_first_step {
            self.count_branch("another leader completes a replacement");
        }
    }

    /// Checks that no member votes that should not.
    fn check_voters(&self, members: &Members) {
        let voters = members.conf_state().voters;
        assert!(voters.len() <= self.plan.config.members, "a member votes although no voter was missing: {voters:x?}");
        let is_operators = |id: &u64| self.purpose_of(*id) == Purpose::Learner;
        assert!(!voters.iter().any(is_operators), "the learner of the operator votes: {voters:x?}");
    }

    /// Returns whether the cluster has all its voters and learners again, and no replacement is in progress.
    pub fn has_repaired_itself(&self) -> bool {
        let config = &self.plan.config;
        let is_complete = |members: Members| {
            let is_awake = |member: &ClusterMember| self.member_index(member.id).is_some_and(|m| self.is_awake(m));
            let learners = config.standbys + usize::from(config.has_other_learner);
            (members.voter_count(), members.learner_count()) == (config.members, learners)
                && members.iter().all(is_awake)
        };
        let is_settled =
            |member: &Member| self.now > member.standby.last_proposal_at.max(member.last_pause_end) + SETTLE_TIME;
        !self.has_standbys() || self.membership().is_some_and(is_complete) && self.members.iter().all(is_settled)
    }
}
