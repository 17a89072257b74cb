//! With `--discovery-kubernetes`, the size of the StatefulSet decides which pods are members. The cluster removes a pod
//! beyond that size if it does not answer. The preStop hook is not enough, because Kubernetes calls it only in a
//! running pod.
//!
//! Every member does this while another one is not connected (`membership`), and before it leaves. Two members that
//! remove the same one do no harm.
//!
//! - **Kubernetes does not answer, or the size is 0.** Nothing is removed. Only this job and a request to leave wait
//!   for it.
//! - **The size grows again** between the answer and the removal. The new pod learns that it was removed, and joins as
//!   a new member.
//! - **There is no quorum.** Nothing is removed, and the member reports the size at which the voters would run again.

use actd_kit::{logs::PerCauseLogLimiter, sim};
use actd_replica::discovery::kubernetes::{Pod, pod_number};
use actd_store::cluster::{Change, Member, ids, reconfig::Voters};

use super::{Error, Membership, members::can_store};

static LOG_LIMITER: PerCauseLogLimiter = PerCauseLogLimiter::new();

impl Membership {
    /// Removes the dead pods beyond the size. If no quorum is left to do this, returns the details of that problem.
    pub(crate) async fn remove_dead_pods(&self) -> Result<Option<String>, Error> {
        let local = &self.local;
        let own_id = self.local.settings.member_id;
        let Some(own_name) = &local.settings.pod_name else { return Ok(None) };
        let number = |member: &Member| pod_number(member, own_name, &local.view.load().members.get(own_id)?.peer_urls);
        let others =
            || local.view.load().members.iter().filter(|member| member.id != own_id).cloned().collect::<Vec<_>>();
        let mut reports = self.current_reports().await;
        while others().iter().any(|member| !reports.contains_key(&member.id) && number(member).is_some()) {
            let pod = match Pod::read(own_name).await {
                Ok(pod) => pod,
                Err(e) => {
                    LOG_LIMITER.admit("size").inspect(|suppressed| tracing::warn!(suppressed, "{e}"));
                    break;
                }
            };
            // Ask the members again, because the answer of Kubernetes may have taken seconds.
            reports = self.current_reports().await;
            let is_dead = |member: &Member| !reports.contains_key(&member.id);
            let is_beyond_size = |member: &Member| number(member).is_some_and(|number| pod.is_beyond_size(number));
            let dead = others().into_iter().filter(|member| is_dead(member) && is_beyond_size(member));
            let voter_or_else_learner = dead.min_by_key(|member| member.is_learner);
            sim::plant_bug!(DeadPodStays, break);
            let Some(dead) = voter_or_else_learner else {
                break;
            };
            let members = &local.view.load_full().members;
            let voters = || members.iter().filter(|member| !member.is_learner);
            let running_voters = voters().filter(|member| member.id == own_id || !is_dead(member)).count();
            let has_quorum = 2 * running_voters > voters().count();
            if !has_quorum {
                let size = voters().filter_map(number).max().map_or(0, |last| pod.size_with(last));
                return Ok((!dead.is_learner).then(|| {
                    format!("{} is still a voter, and all voters fit within the StatefulSet size of {size}", dead.name)
                }));
            }
            // Without a quorum, the removal would wait in a log, and could take effect after the size has changed.
            local.linearizable_view(&self.short_call()).await?;
            let is_healthy = &|id| reports.get(&id).is_some_and(can_store);
            Voters { members, own_id, is_healthy, is_connected: is_healthy }
                .have_quorum_without(dead.id)
                .or(Err(Error::Unhealthy))?;
            local.change_members(&self.short_call(), Change::Remove(dead.id)).await?;
            tracing::warn!(
                id = ids::hex(dead.id),
                "removed {}, which the StatefulSet no longer has",
                dead.peer_urls.join(",")
            );
        }
        Ok(None)
    }
}
