//! Keeps the cluster version up to date. The leader checks it after its election and then every few seconds.

use std::time::Duration;

use actd_kit::actor::Turn;
use actd_store::{
    cluster::{Version, upgrade},
    request::Error::{NotLeader, Timeout},
};

use super::{Effect, Failure, MembershipCore, Message, ReleaseCheck, core::EFFECT_TIMEOUT};

const VERSION_CHECK_INTERVAL: Duration = Duration::from_secs(4);

impl MembershipCore {
    pub(super) fn check_version(&mut self, turn: &mut Turn<Self>) {
        // Both a timer and a change of the leader begin a check.
        if self.is_checking_version {
            return;
        }
        let raft = self.wiring.raft_status.read();
        if raft.is_leader && self.wiring.view.load().applied_term >= raft.term {
            self.is_checking_version = true;
            let ask = Effect::AskForReleases(ReleaseCheck::Version { term: raft.term });
            return turn.run(ask, EFFECT_TIMEOUT, Message::VersionSet(raft.term, Err(Timeout.into())));
        }
        let (status, view) = (self.wiring.raft_status.clone(), self.wiring.view.clone());
        let leads = async move {
            let raft = status.until(|now| now.is_leader).await;
            view.until(|view| view.applied_term >= raft.term).await;
        };
        turn.when(leads, Message::LeadershipChanged);
    }

    pub(super) fn set_version(&mut self, term: u64, releases: &[Option<Version>], turn: &mut Turn<Self>) {
        let members = self.wiring.view.load().members.clone();
        let (current, target) = (members.cluster_version(), members.downgrade().target());
        let next = upgrade::next_version(current, upgrade::lowest_release(releases), target);
        let Some(version) = next.filter(|_| self.leads_in(term)) else {
            return self.end_version_check(term, Ok(()), turn);
        };
        let oldest_release = upgrade::lowest_possible_release(releases, current);
        let timed_out = Message::VersionSet(term, Err(Timeout.into()));
        turn.run(Effect::SetVersion { term, version, oldest_release }, EFFECT_TIMEOUT, timed_out);
    }

    pub(super) fn end_version_check(&mut self, term: u64, result: Result<(), Failure>, turn: &mut Turn<Self>) {
        if let Some(e) = failure(result) {
            tracing::warn!("cannot update the cluster version: {e}");
        }
        let members = self.wiring.view.load().members.clone();
        let reported =
            upgrade::reported_release(Version::own(), members.cluster_version(), members.downgrade().enabled);
        let kept_version = Some(reported).filter(|version| *version < Version::own());
        if let Some(version) = kept_version.filter(|_| kept_version != self.logged_version) {
            tracing::info!(
                "the cluster stays at version {version}, so that you can roll back to that release; to use all new \
                 features, run `actdctl cluster finish`"
            );
        }
        (self.logged_version, self.is_checking_version) = (kept_version, false);
        let status = self.wiring.raft_status.clone();
        let leadership_ended = async move { status.until(|now| now.term != term || !now.is_leader).await };
        turn.when(leadership_ended, Message::LeadershipChanged);
        turn.after(VERSION_CHECK_INTERVAL, Message::CheckVersion);
    }

    pub(super) fn check_downgrade(&self, turn: &mut Turn<Self>) {
        let raft = self.wiring.raft_status.read();
        let Some(target) = self.downgrade_target().filter(|_| raft.is_leader) else {
            return self.end_downgrade_check(Ok(()), turn);
        };
        let ask = Effect::AskForReleases(ReleaseCheck::Downgrade { term: raft.term, target });
        turn.run(ask, EFFECT_TIMEOUT, Message::DowngradeEnded(Err(Timeout.into())));
    }

    /// Ends a downgrade when all members run the target release.
    pub(super) fn end_downgrade(
        &self,
        term: u64,
        target: Version,
        releases: &[Option<Version>],
        turn: &mut Turn<Self>,
    ) {
        if !self.leads_in(term) || self.downgrade_target() != Some(target) || !upgrade::is_downgraded(releases, target)
        {
            return self.end_downgrade_check(Ok(()), turn);
        }
        tracing::info!(version = %target, "all members run the target version; ending the downgrade");
        turn.run(Effect::EndDowngrade { term }, EFFECT_TIMEOUT, Message::DowngradeEnded(Err(Timeout.into())));
    }

    pub(super) fn end_downgrade_check(&self, result: Result<(), Failure>, turn: &mut Turn<Self>) {
        if let Some(e) = failure(result) {
            tracing::warn!("cannot end the downgrade: {e}");
        }
        if !self.settings.downgrade_check_interval.is_zero() {
            turn.after(self.settings.downgrade_check_interval, Message::CheckDowngrade);
        }
    }

    fn downgrade_target(&self) -> Option<Version> {
        self.wiring.view.load().members.downgrade().target()
    }
}

/// Returns the error, unless this member is no longer the leader. That is no problem: the new leader does the same
/// work.
fn failure(result: Result<(), Failure>) -> Option<Failure> {
    result.err().filter(|e| *e != NotLeader.into())
}
