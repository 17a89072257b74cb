//! Keeps the state of the member, and routes each message to its job.

use std::{
    collections::BTreeSet,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use actd_kit::actor::{Actor, Turn, shell::Flow, turn::NO_TIMEOUT};
use actd_replica::{
    peer::{MemberConnections, identity::IdentityCell},
    raft,
};
use actd_store::{
    apply::ViewCell,
    cluster::{
        Change, Member, Version,
        identity::{RecoveryPoint, Split},
        repair::Repair,
    },
};
use tokio::sync::SetOnce;

use super::{Control, Effect, Message, ReleaseCheck, identity::Survey};
use crate::monitor::Found;

/// The calls within an effect have shorter timeouts of their own, unless the election timeout is very long.
pub(super) const EFFECT_TIMEOUT: Duration = Duration::from_secs(120);
const RECOVERY_CHECK_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum State {
    /// The member has data, but has not published its name and client URLs since its start.
    Joining,
    Learner,
    Standby,
    Voter,
    /// A request to leave the cluster is in progress. If it fails, the member has its earlier role again.
    Leaving,
    /// The cluster was recovered without this member. Raft is being stopped, so that the last check is final.
    FollowingRecovery(RecoveryPoint),
    /// Final: the member was removed or replaced, or has followed a recovery.
    Removed {
        by_recovery: bool,
    },
    /// Final: the member has accepted the request of `actdctl recover`, and must start again.
    Recovering,
    /// Final: the member has stopped raft for a recovery that it cannot follow, or belongs to another cluster. It keeps
    /// its data, and must start again.
    Restarting,
}

#[derive(Clone, Debug, Default)]
pub struct Settings {
    pub cluster_id: u64,
    pub member_id: u64,
    pub is_standby: bool,
    /// Whether a learner that is no standby asks for its own promotion.
    pub joins_by_itself: bool,
    /// Whether the member has created an empty cluster alone, and no operator has confirmed this.
    pub has_created_alone: bool,
    /// Whether the size of a StatefulSet decides who is a member.
    pub is_pod: bool,
    /// The peer URLs through which this member has joined.
    pub initial_urls: Vec<String>,
    /// A random number. It becomes the identity of a cluster that has none, if this member must choose one.
    pub spare_identity: u64,
    /// Zero disables the check.
    pub downgrade_check_interval: Duration,
}

/// The values that the core reads and publishes.
pub struct Wiring {
    pub view: ViewCell,
    pub raft_status: Arc<raft::Status>,
    pub connections: Arc<dyn MemberConnections>,
    /// Only this actor changes it.
    pub identity: IdentityCell,
    pub is_leaving: Arc<AtomicBool>,
    /// Set by the applier or the transport when they learn that this member was removed, and by this actor.
    pub removed: Arc<SetOnce<()>>,
    /// Only this actor sets it.
    pub final_state: Arc<SetOnce<State>>,
    /// Becomes true when this actor first asks an unknown caller for its member list. Startup then waits for the
    /// result.
    pub has_asked_stranger: Arc<AtomicBool>,
    /// Publishes the problems that this actor has found. Never blocks.
    pub report_problems: Box<dyn Fn(Found) + Send>,
}

pub struct MembershipCore {
    pub(super) settings: Settings,
    pub(super) wiring: Wiring,
    pub(super) state: State,
    pub(super) start: Instant,
    pub(super) split: Split,
    /// The peer URL of the member whose recovery this one follows.
    pub(super) survivor_url: String,
    pub(super) survey: Survey,
    pub(super) is_asking_stranger: bool,
    /// The details of the problem `too_few_pods`.
    pub(super) missing_pods: Option<String>,
    /// New members that support v2 keys.
    pub(super) admitted_members: BTreeSet<u64>,
    /// New members that do not support v2 keys. Each is logged once.
    pub(super) refused_members: BTreeSet<u64>,
    pub(super) repair: Repair,
    /// The step of a replacement that is in progress, and the member that it changes.
    pub(super) pending_change: Option<(Change, Member)>,
    pub(super) is_checking_version: bool,
    /// The older cluster version that was last logged.
    pub(super) logged_version: Option<Version>,
}

impl MembershipCore {
    pub fn new(settings: Settings, repair: Repair, wiring: Wiring, now: Instant) -> Self {
        Self {
            settings,
            wiring,
            state: State::Joining,
            start: now,
            split: Split::default(),
            survivor_url: String::new(),
            survey: Survey::default(),
            is_asking_stranger: false,
            missing_pods: None,
            admitted_members: BTreeSet::new(),
            refused_members: BTreeSet::new(),
            repair,
            pending_change: None,
            is_checking_version: false,
            logged_version: None,
        }
    }

    pub fn state(&self) -> State {
        self.state
    }

    pub(super) fn end(&mut self, state: State) {
        self.state = state;
        if matches!(state, State::Removed { .. }) {
            let _ = self.wiring.removed.set(());
        }
        let _ = self.wiring.final_state.set(state);
    }

    /// Follows the published values. Called before each message, so that no job acts in an outdated state.
    fn update_state(&mut self) {
        match self.state {
            State::Removed { .. } | State::Recovering | State::Restarting => {}
            _ if self.wiring.removed.initialized() => self.end(State::Removed { by_recovery: false }),
            State::Joining | State::FollowingRecovery(_) => {}
            State::Learner | State::Standby | State::Voter | State::Leaving => self.state = self.role(),
        }
    }

    /// Returns the state of a member that has joined.
    fn role(&self) -> State {
        match self.wiring.view.load().members.get(self.settings.member_id) {
            // The applier reports the removal right after it has published this view.
            None => State::Leaving,
            Some(_) if self.wiring.is_leaving.load(Relaxed) => State::Leaving,
            Some(own) if !own.is_learner => State::Voter,
            Some(_) if self.settings.is_standby => State::Standby,
            Some(_) => State::Learner,
        }
    }

    /// Returns whether this member still leads in `term`.
    pub(super) fn leads_in(&self, term: u64) -> bool {
        let raft = self.wiring.raft_status.read();
        raft.is_leader && raft.term == term
    }

    fn check_recovery_request(&self, turn: &mut Turn<Self>) {
        let raft = self.wiring.raft_status.read();
        // A learner never forgets its last leader, because it starts no elections.
        let is_cut_off =
            raft.leader == 0 || raft.is_learner && self.wiring.connections.connected_since(raft.leader).is_none();
        // The request names the end of the durable log. The stop would write the other entries, and so make it invalid.
        if is_cut_off && raft.durable_index == raft.last_index {
            // No timeout: an accepted request that went unnoticed would take effect at some later start.
            let accept = Effect::AcceptRecoveryRequest { last_index: raft.durable_index };
            turn.run(accept, NO_TIMEOUT, Message::RecoveryRequestChecked(Ok(false)));
        } else if is_cut_off || raft.is_learner {
            turn.at_next_tick(RECOVERY_CHECK_INTERVAL, Message::CheckRecoveryRequest);
        } else {
            let status = self.wiring.raft_status.clone();
            let may_be_cut_off = async move { status.until(|now| now.leader == 0 || now.is_learner).await };
            turn.when(may_be_cut_off, Message::CheckRecoveryRequest);
        }
    }

    fn on_recovery_request_checked(&mut self, is_accepted: Result<bool, String>, turn: &mut Turn<Self>) {
        match is_accepted {
            Ok(true) => {
                tracing::warn!("restarting as the only member, as requested by `actdctl recover`");
                return self.end(State::Recovering);
            }
            Ok(false) => {}
            Err(e) => tracing::warn!("cannot accept the `actdctl recover` request: {e}"),
        }
        turn.at_next_tick(RECOVERY_CHECK_INTERVAL, Message::CheckRecoveryRequest);
    }

    fn run_job(&mut self, message: Message, turn: &mut Turn<Self>) {
        match message {
            Message::RaftStopped(_) | Message::Removed => {}
            Message::Contact(contact) => self.on_contact(contact, turn),
            Message::TrustedStranger(url) => self.ask_stranger(url, turn),
            Message::StrangerAsked(cluster) => self.on_stranger_asked(cluster, turn),
            Message::StopSaved(true) => self.end(State::Restarting),
            Message::StopSaved(false) => self.is_asking_stranger = false,
            Message::ReportProblems => self.report_problems_regularly(turn),
            Message::CheckPods => self.check_pods(turn),
            Message::PodsChecked(result) => self.on_pods_checked(result, turn),
            Message::CallFormerMembers => self.call_former_members(turn),
            Message::FormerMembersCalled(answers) => self.on_former_members_called(answers, turn),
            Message::FindIdentity => self.find_identity(turn),
            Message::Reports(reports) => self.on_reports(reports, turn),
            Message::MembersRead(members) => self.on_members_read(members.as_ref(), turn),
            Message::IdentitySaved => self.find_identity_later(turn),
            Message::CheckRecoveryRequest => self.check_recovery_request(turn),
            Message::RecoveryRequestChecked(is_accepted) => self.on_recovery_request_checked(is_accepted, turn),
            Message::CheckV2Support => self.check_v2_support(turn),
            Message::V2Support(answers) => self.on_v2_support(answers, turn),
            Message::Repair => self.repair(turn),
            Message::LeaderInspected(leader) => self.on_leader_inspected(leader, turn),
            Message::MembersChanged(result) => self.on_members_changed(result, turn),
            Message::BecomeVoter => self.become_voter(turn),
            Message::PromotionAnswered(result) => Self::on_promotion_answered(result, turn),
            Message::CheckVersion | Message::LeadershipChanged => self.check_version(turn),
            Message::Releases(ReleaseCheck::Version { term }, releases) => self.set_version(term, &releases, turn),
            Message::VersionSet(term, result) => self.end_version_check(term, result, turn),
            Message::CheckDowngrade => self.check_downgrade(turn),
            Message::Releases(ReleaseCheck::Downgrade { term, target }, releases) => {
                self.end_downgrade(term, target, &releases, turn);
            }
            Message::DowngradeEnded(result) => self.end_downgrade_check(result, turn),
        }
    }
}

impl Actor for MembershipCore {
    type Message = Message;
    type Control = Control;
    type Effect = Effect;

    fn on_start(&mut self, turn: &mut Turn<Self>) {
        let removed = self.wiring.removed.clone();
        turn.when(async move { _ = removed.wait().await }, Message::Removed);
        self.report_problems_regularly(turn);
        if self.settings.is_pod {
            self.on_pods_checked(Ok(None), turn);
        }
        Self::call_former_members_later(turn);
        self.find_identity_later(turn);
        self.check_recovery_request(turn);
        self.check_v2_support(turn);
    }

    fn on_message(&mut self, message: Message, turn: &mut Turn<Self>) {
        self.update_state();
        match (self.state, message) {
            (State::Removed { .. } | State::Recovering | State::Restarting, _) => {}
            (State::FollowingRecovery(point), Message::RaftStopped(has_stopped)) => {
                self.on_raft_stopped(point, has_stopped);
            }
            (_, message @ Message::RecoveryRequestChecked(Ok(true))) => self.run_job(message, turn),
            (State::FollowingRecovery(_), _) => {}
            (_, message) => self.run_job(message, turn),
        }
    }

    fn on_control(&mut self, control: Control, turn: &mut Turn<Self>) -> Flow {
        self.update_state();
        match control {
            Control::Stop => return Flow::Stop,
            Control::Joined if self.state == State::Joining => {
                self.state = self.role();
                self.repair(turn);
                self.become_voter(turn);
                self.check_version(turn);
                self.end_downgrade_check(Ok(()), turn);
            }
            Control::Joined => {}
            Control::FirstRequest(id) => self.on_first_request(id, turn),
        }
        Flow::Continue
    }
}
