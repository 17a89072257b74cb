//! Changes who votes: the leader replaces voters by standbys, a learner asks for its own promotion, and pods remove the
//! dead ones beyond the size of their StatefulSet. `cluster::repair` decides about replacements, and `node::pods` about
//! pods.

use std::time::Duration;

use actd_kit::actor::{Turn, turn::NO_TIMEOUT};
use actd_replica::peer::{MemberReport, client::JoinRequest};
use actd_store::{
    cluster::{
        Change, Member, ids,
        repair::{Connection, Leader},
    },
    request::Error::Timeout,
};

use super::{Effect, Failure, MembershipCore, Message, State, core::EFFECT_TIMEOUT};

const REPAIR_INTERVAL: Duration = Duration::from_secs(1);
/// Time from one step of a replacement to the next. In this time, the others store the first step.
const STEP_PAUSE: Duration = Duration::from_millis(100);
const PROMOTION_RETRY_PAUSE: Duration = Duration::from_millis(250);
const POD_CHECK_INTERVAL: Duration = Duration::from_secs(2);

impl MembershipCore {
    /// Kubernetes is asked only while a member is not connected.
    pub(super) fn check_pods(&mut self, turn: &mut Turn<Self>) {
        let is_away = |id| id != self.settings.member_id && self.wiring.connections.connected_since(id).is_none();
        let has_absent_member = self.wiring.view.load().members.iter().any(|member| is_away(member.id));
        if has_absent_member {
            turn.run(Effect::RemoveDeadPods, EFFECT_TIMEOUT, Message::PodsChecked(Err(Timeout.into())))
        } else {
            self.on_pods_checked(Ok(None), turn)
        }
    }

    pub(super) fn on_pods_checked(&mut self, result: Result<Option<String>, Failure>, turn: &mut Turn<Self>) {
        let result = result.inspect_err(|e| tracing::info!("cannot remove a deleted pod's member yet: {e}"));
        self.missing_pods = result.unwrap_or_default();
        turn.at_next_tick(POD_CHECK_INTERVAL, Message::CheckPods);
    }

    /// Replaces voters that are gone and removes dead standbys, while this member leads.
    pub(super) fn repair(&self, turn: &mut Turn<Self>) {
        if !self.wiring.raft_status.read().is_leader {
            let status = self.wiring.raft_status.clone();
            turn.when(async move { status.until(|now| now.is_leader).await }, Message::Repair);
        } else if self.wiring.view.load().members.learner_count() == 0 {
            turn.at_next_tick(REPAIR_INTERVAL, Message::Repair);
        } else {
            turn.run(Effect::InspectLeader, EFFECT_TIMEOUT, Message::LeaderInspected(Err(Timeout.into())));
        }
    }

    pub(super) fn on_leader_inspected(&mut self, leader: Result<Option<Leader>, Failure>, turn: &mut Turn<Self>) {
        let leader = match leader {
            Ok(Some(leader)) if self.leads_in(leader.term) => leader,
            other => return self.on_members_changed(other.map(drop), turn),
        };
        // Read after the inspection, so that the list contains all earlier changes.
        let members = self.wiring.view.load().members.clone();
        let connections = &self.wiring.connections;
        let connection = |id| {
            let MemberReport { is_standby, is_disk_full, .. } = connections.report(id);
            let snapshots = connections.snapshot_progress(id);
            Connection {
                is_standby,
                is_disk_full,
                snapshot_progress: snapshots.steps,
                snapshot_failures: snapshots.failures,
            }
        };
        let Some(change) = self.repair.next_change(&leader, &members, connection, turn.unix_time.as_secs()) else {
            return turn.after(REPAIR_INTERVAL, Message::Repair);
        };
        self.pending_change = Some((change.clone(), members.get(change.member_id()).cloned().unwrap_or_default()));
        // No timeout: the next step must wait for raft's answer, and the proposal has its own deadline.
        let timed_out = Message::MembersChanged(Err(Timeout.into()));
        turn.run(Effect::ChangeMembers { term: leader.term, change }, NO_TIMEOUT, timed_out);
    }

    pub(super) fn on_members_changed(&mut self, result: Result<(), Failure>, turn: &mut Turn<Self>) {
        if let Err(e) = &result {
            tracing::warn!("cannot replace a voter yet: {e}; retrying");
        }
        let Some((change, Member { name, is_learner, .. })) = self.pending_change.take().filter(|_| result.is_ok())
        else {
            return turn.after(REPAIR_INTERVAL, Message::Repair);
        };
        let id = ids::hex(change.member_id());
        // A member has no name until it has started.
        let name = if name.is_empty() { &id } else { &name };
        if let Change::Replace(replaced) = change {
            let role = if is_learner { "standby" } else { "voter" };
            tracing::warn!(id, "removed the {role} {name}, which {} (--replace-after)", replaced.reason);
        } else {
            tracing::warn!(id, "promoted the standby {name}, because a voter was missing");
        }
        turn.after(STEP_PAUSE, Message::Repair);
    }

    /// Asks the leader to make this member a voter, until it is one. The leader refuses while this member lacks log
    /// entries.
    pub(super) fn become_voter(&self, turn: &mut Turn<Self>) {
        if !self.settings.joins_by_itself || matches!(self.state, State::Voter | State::Standby) {
            return;
        }
        let members = self.wiring.view.load().members.clone();
        let leader = members.get(self.wiring.raft_status.read().leader);
        match (self.state, members.get(self.settings.member_id), leader.and_then(|leader| leader.peer_urls.first())) {
            (State::Learner, Some(own), Some(url)) => {
                let request =
                    JoinRequest { peer_urls: own.peer_urls.clone(), promote: Some(own.id), as_standby: false };
                let timed_out = Message::PromotionAnswered(Err("timeout".to_owned()));
                turn.run(Effect::AskForPromotion { url: url.clone(), request }, EFFECT_TIMEOUT, timed_out);
            }
            _ => turn.after(PROMOTION_RETRY_PAUSE, Message::BecomeVoter),
        }
    }

    pub(super) fn on_promotion_answered(result: Result<(), String>, turn: &mut Turn<Self>) {
        match result {
            Ok(()) => tracing::info!("this member has caught up and is now a voter"),
            Err(e) => tracing::debug!("cannot become a voter yet: {e}"),
        }
        turn.after(PROMOTION_RETRY_PAUSE, Message::BecomeVoter);
    }
}
