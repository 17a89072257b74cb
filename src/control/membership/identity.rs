//! Finds the identity of the cluster, and deals with other clusters that have the same cluster id. `cluster::identity`
//! has the rules.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::atomic::Ordering::Relaxed,
};

use actd_client::admin::problems::{CLUSTER_SPLIT, TOO_FEW_PODS};
use actd_kit::{
    actor::{Turn, timers::QUIET_INTERVAL, turn::NO_TIMEOUT},
    sim,
};
use actd_replica::peer::{MemberReport, client::Error, identity::Contact};
use actd_store::cluster::{
    Members,
    first_start::RunningCluster,
    identity::{Identity, RecoveryPoint, belongs_to},
};

use super::{Effect, MembershipCore, Message, State, core::EFFECT_TIMEOUT};

/// The reports that the leader of `term` collects before it chooses an identity for a cluster without one.
#[derive(Default)]
pub(super) struct Survey {
    term: u64,
    reports: BTreeMap<u64, MemberReport>,
}

impl MembershipCore {
    /// Follows a recovery that has all committed entries of this member. Any other contact may be a split.
    pub(super) fn on_contact(&mut self, Contact { url, identity, is_trusted }: Contact, turn: &mut Turn<Self>) {
        let own = self.wiring.identity.load_full();
        if let Some(point) = identity.recovered_from(&own).filter(|_| is_trusted)
            && self.has_all_committed_entries(point)
        {
            // The earlier cluster may still have a quorum, so raft is stopped before the decision is final.
            (self.state, self.survivor_url) = (State::FollowingRecovery(point), url);
            return turn.run(Effect::StopRaft, EFFECT_TIMEOUT, Message::RaftStopped(false));
        }
        self.split.on_contact(url, identity, turn.now.saturating_duration_since(self.start));
        self.report_problems(turn);
    }

    /// A member that has created its cluster alone asks whether the caller's cluster is the one to which it belongs.
    pub(super) fn ask_stranger(&mut self, url: String, turn: &mut Turn<Self>) {
        let may_be_wrong = self.settings.has_created_alone && self.wiring.view.load().members.has_always_had_one();
        sim::plant_bug!(EmptyClusterServes, return);
        if may_be_wrong && !std::mem::replace(&mut self.is_asking_stranger, true) {
            self.wiring.has_asked_stranger.store(true, Relaxed);
            turn.run(Effect::AskStranger(url), EFFECT_TIMEOUT, Message::StrangerAsked(None));
        }
    }

    pub(super) fn on_stranger_asked(&mut self, cluster: Option<RunningCluster>, turn: &mut Turn<Self>) {
        match cluster.filter(|cluster| belongs_to(&self.wiring.view.load().members, cluster)) {
            Some(cluster) => turn.run(Effect::SaveStop(cluster), NO_TIMEOUT, Message::StopSaved(false)),
            None => self.is_asking_stranger = false,
        }
    }

    pub(super) fn on_raft_stopped(&mut self, point: RecoveryPoint, has_stopped: bool) {
        if has_stopped && self.has_all_committed_entries(point) {
            tracing::warn!(survivor = self.survivor_url, "the cluster was recovered without this member");
            self.end(State::Removed { by_recovery: true });
        } else {
            self.end(State::Restarting);
        }
    }

    /// Returns whether a recovery has kept all entries that this member knows to be committed.
    fn has_all_committed_entries(&self, point: RecoveryPoint) -> bool {
        let (raft, view) = (self.wiring.raft_status.read(), self.wiring.view.load());
        // The term of a committed entry is known here only when it is applied. It is at most that of the last entry.
        let term = if view.applied_index >= raft.commit { view.applied_term } else { raft.last_term };
        sim::plant_bug!(RecoveryOverridesNewerData, return true);
        point.contains(raft.commit.max(view.applied_index), term)
    }

    pub(super) fn report_problems_regularly(&mut self, turn: &mut Turn<Self>) {
        self.report_problems(turn);
        turn.at_next_tick(QUIET_INTERVAL, Message::ReportProblems);
    }

    fn report_problems(&mut self, turn: &Turn<Self>) {
        let (own, now) = (self.wiring.identity.load_full(), turn.now.saturating_duration_since(self.start));
        let found = [(&CLUSTER_SPLIT, self.split.report(&own, now)), (&TOO_FEW_PODS, self.missing_pods.clone())];
        (self.wiring.report_problems)(found.into_iter().filter_map(|(kind, details)| Some((kind, details?))).collect());
    }

    pub(super) fn call_former_members_later(turn: &mut Turn<Self>) {
        turn.at_next_tick(QUIET_INTERVAL, Message::CallFormerMembers);
    }

    /// Calls the addresses of replaced members, and of initial members that were removed. Otherwise they could return
    /// without data and create a second cluster, or run on as one without anybody noticing.
    pub(super) fn call_former_members(&self, turn: &mut Turn<Self>) {
        let members = self.wiring.view.load().members.clone();
        let replaced = members.replacements().flat_map(|replaced| &replaced.peer_urls);
        let mut urls: BTreeSet<&String> = replaced.chain(&self.settings.initial_urls).collect();
        urls.retain(|url| members.iter().all(|member| !member.peer_urls.contains(url)));
        let Some(caller) = members.get(self.settings.member_id).filter(|_| !urls.is_empty()) else {
            return Self::call_former_members_later(turn);
        };
        let call = Effect::CallFormerMembers { urls: urls.into_iter().cloned().collect(), caller: caller.clone() };
        turn.run(call, EFFECT_TIMEOUT, Message::FormerMembersCalled(Vec::new()));
    }

    pub(super) fn on_former_members_called(
        &mut self,
        answers: Vec<(String, Result<RunningCluster, Error>)>,
        turn: &mut Turn<Self>,
    ) {
        let (own, cluster_id) = (self.wiring.identity.load_full(), self.settings.cluster_id);
        for (url, answer) in answers {
            let identity = match answer {
                Err(Error::OtherCluster { identity, .. }) => identity,
                // A member from before the recovery may have no identity.
                Ok(other) if other.cluster_id == cluster_id && !own.obeys_removal_by(&other.identity) => other.identity,
                _ => continue,
            };
            self.on_contact(Contact { url, identity, is_trusted: false }, turn);
        }
        Self::call_former_members_later(turn);
    }

    pub(super) fn find_identity_later(&self, turn: &mut Turn<Self>) {
        if self.wiring.identity.load().random == 0 {
            turn.at_next_tick(QUIET_INTERVAL, Message::FindIdentity);
        }
    }

    /// Adopts the leader's identity. If this member leads and has none, it adopts another member's identity, or begins
    /// a survey.
    pub(super) fn find_identity(&mut self, turn: &mut Turn<Self>) {
        let own = self.wiring.identity.load_full();
        let (raft, members) = (self.wiring.raft_status.read(), self.wiring.view.load().members.clone());
        let last_reported = |id| self.wiring.connections.report(id).identity;
        if !raft.is_leader || *own != Identity::default() {
            return self.save_identity(&own, last_reported(raft.leader).filter(|leader| own.adopts(leader)), turn);
        }
        let others = || members.iter().filter(|member| member.id != self.settings.member_id).map(|member| member.id);
        let known = others().filter_map(last_reported).find(|other| own.adopts(other));
        // While a member runs etcd, asking again would be of no use.
        if known.is_some() || !others().all(|id| last_reported(id).is_some()) {
            return self.save_identity(&own, known, turn);
        }
        self.survey = Survey { term: raft.term, reports: BTreeMap::new() };
        turn.run(Effect::AskForReports, EFFECT_TIMEOUT, Message::MembersRead(None));
    }

    pub(super) fn on_reports(&mut self, reports: BTreeMap<u64, MemberReport>, turn: &mut Turn<Self>) {
        self.survey.reports = reports;
        // The read shows that no other leader can have chosen an identity, and that no member is missing.
        turn.run(Effect::ReadMembers, EFFECT_TIMEOUT, Message::MembersRead(None));
    }

    pub(super) fn on_members_read(&mut self, members: Option<&Members>, turn: &mut Turn<Self>) {
        let (Survey { term, reports }, unknown) = (std::mem::take(&mut self.survey), Identity::default());
        let chosen = members.filter(|_| self.wiring.raft_status.read().term == term).and_then(|members| {
            let reported = members.iter().map(|member| {
                if member.id == self.settings.member_id {
                    Some(unknown.clone())
                } else {
                    reports.get(&member.id)?.identity.clone()
                }
            });
            Identity::of_older_cluster(self.settings.spare_identity, &reported.collect::<Vec<_>>())
        });
        self.save_identity(&unknown, chosen, turn);
    }

    pub(super) fn on_first_request(&self, request_id: u64, turn: &mut Turn<Self>) {
        let own = self.wiring.identity.load_full();
        self.save_identity(&own, own.after_first_request(request_id), turn);
    }

    /// Replaces the identity, unless it is no longer `old`. This happens once in a member's life.
    fn save_identity(&self, old: &Identity, found: Option<Identity>, turn: &mut Turn<Self>) {
        let Some(new) = found.filter(|_| **self.wiring.identity.load() == *old) else {
            return self.find_identity_later(turn);
        };
        self.wiring.identity.store(new.clone().into());
        turn.run(Effect::SaveIdentity(new), NO_TIMEOUT, Message::IdentitySaved);
    }
}
