//! How a member stops or leaves its cluster without errors for clients.

use std::{
    sync::atomic::{AtomicBool, Ordering::Relaxed},
    time::{Duration, Instant},
};

use actd_control::guard::successor;
use actd_kit::{logs::LogRateLimiter, sim};
use actd_replica::raft;
use actd_store::{
    cluster::{Refusal, ids},
    request,
};
use futures_util::TryFutureExt;

use super::{Caller, Error, Invalid, Membership, other_members};

/// How long a member tries to leave its cluster.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// Clears a flag when it is dropped.
struct ClearOnDrop<'a>(&'a AtomicBool);

impl Drop for ClearOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(false, Relaxed);
    }
}

impl Membership {
    /// Tells the others that this member stops. If it leads, transfers the leadership, so that writes continue at once
    /// (C-44).
    pub(crate) async fn hand_over_leadership(&self) {
        self.local.is_stopping.store(true, Relaxed);
        self.hand_over_within(self.local.settings.request_timeout).await;
    }

    async fn hand_over_within(&self, timeout: Duration) {
        let status = &self.local.raft_status;
        let now = status.read();
        if !now.is_leader || now.is_only_member {
            return;
        }
        let Some(to) = self.choose_successor().await else { return };
        tracing::info!(to = ids::hex(to), "transferring leadership");
        self.local.raft.control(raft::Control::TransferLeadership { to, cause: raft::ChangeCause::Stop });
        let transferred = status.until(|now| !now.is_leader && now.leader != 0);
        if tokio::time::timeout(timeout, transferred).await.is_err() {
            tracing::warn!("leadership was not transferred in time");
        }
    }

    async fn choose_successor(&self) -> Option<u64> {
        let earlier_commit = self.local.guard_state().commit;
        // The last reports are too old, because members often stop at the same time.
        let reports = self.current_reports().await;
        let mut now = other_members::observe(&self.local).await;
        for member in &mut now.members {
            let report = reports.get(&member.id);
            member.round_trip = report.map(|_| member.round_trip.unwrap_or_default());
            if let Some(report) = report {
                member.is_stopping = report.is_stopping;
                member.obstacle = report.obstacle;
            }
        }
        successor::ranking(&now, earlier_commit).first().map(|member| member.id)
    }

    /// Removes this member from its cluster. Before that, `drain_clients` sends its clients to other members, so that
    /// they get no errors. The process ends after the removal. Nothing more is proposed after this future was dropped.
    pub async fn leave(&self, drain_clients: impl AsyncFnOnce()) -> Result<(), Error> {
        self.local.is_stopping.store(true, Relaxed);
        let is_stopping = ClearOnDrop(&self.local.is_stopping);
        let deadline = Instant::now() + LEAVE_TIMEOUT;
        // Remove dead pods first. Otherwise several members that leave at once could each count on the others.
        retry_until(deadline, || self.remove_dead_pods().and_then(|_| self.prepare_to_leave())).await?;
        drain_clients().await;
        retry_until(deadline, || self.remove_self()).await?;
        std::mem::forget(is_stopping);
        Ok(())
    }

    async fn check_quorum_of_others(&self) -> Result<(), Error> {
        sim::plant_bug!(LeaveWithoutQuorum, return Ok(()));
        let own_id = self.local.settings.member_id;
        self.check_removal(own_id, &self.current_reports().await)?;
        self.check_disks(|voters| voters.have_quorum_without(own_id)).await
    }

    /// Checks that the others keep a quorum without this member, and makes one of them the leader.
    async fn prepare_to_leave(&self) -> Result<(), Error> {
        let settings = &self.local.settings;
        loop {
            // Without a quorum, the removal would wait in a log, and take effect when nobody expects it anymore.
            self.local.linearizable_view(&self.short_call()).await?;
            self.check_quorum_of_others().await?;
            if !self.local.raft_status.read().is_leader {
                return Ok(());
            }
            // A transfer fails after one election timeout. Wait for two: raft accepts writes again during the second.
            self.hand_over_within(2 * settings.election_timeout).await;
            // Wait for writes that etcd members have already sent here. They do not retry them, and this member cannot
            // forward them after its removal.
            tokio::time::sleep(settings.election_timeout / 2).await;
            if self.local.raft_status.read().is_leader {
                return Err(Invalid::MemberLeads.into());
            }
        }
    }

    async fn remove_self(&self) -> Result<(), Error> {
        // The members and the leader may have changed since the last check.
        self.prepare_to_leave().await?;
        match self.local.remove_self_as_follower(&self.short_call()).await {
            Ok(_) | Err(Error::Request(request::Error::Member(Refusal::NotFound | Refusal::Removed))) => Ok(()),
            Err(Error::Request(request::Error::NotLeader)) => Err(Invalid::MemberLeads.into()),
            Err(e) => Err(e),
        }
    }

    /// Returns a caller that does not wait long, because the leader drops a removal without a response while another
    /// one is in progress. Raft drops a request at its deadline, so it cannot be proposed much later.
    pub(super) fn short_call(&self) -> Caller {
        let mut caller = Caller::MEMBER;
        caller.deadline = Some(Instant::now() + 2 * self.local.settings.election_timeout);
        caller
    }
}

/// Repeats a step of leaving. The cluster can be unhealthy for a moment, for example because another member has just
/// left.
async fn retry_until<F>(deadline: Instant, step: impl Fn() -> F) -> Result<(), Error>
where
    F: Future<Output = Result<(), Error>>,
{
    let mut log_limiter = LogRateLimiter::default();
    loop {
        match step().await {
            Err(e) if Instant::now() < deadline => {
                if let Some(suppressed) = log_limiter.admit() {
                    tracing::info!(suppressed, "cannot leave the cluster yet: {e}");
                }
            }
            result => return result,
        }
        tokio::time::sleep(RETRY_PAUSE).await;
    }
}
