//! Carries out the effects of the actor `membership` on a server.

use std::{
    io,
    sync::Arc,
    time::{Duration, Instant},
};

use actd_client::pb::membershippb::DowngradeInfoSetRequest;
use actd_config::Config;
use actd_control::membership::{Effect, Failure, MembershipCore, Message, identity_file, recovery_file};
use actd_kit::{
    actor::{Environment, Worker, jobs, timers::unix_time},
    logs::PerCauseLogLimiter,
};
use actd_replica::peer::client::ask_all;
use futures_util::{TryFutureExt, future::join_all};

use crate::{
    lifecycle::joining::{created_alone, root_user::Root},
    node::{Caller, Error, Node},
};

/// Time limit for a call to a former member. It ends before the next call is due.
const CALL_TIMEOUT: Duration = Duration::from_millis(900);
/// Time in which a member of another cluster must reach a quorum.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(3);
const PROMOTION_TIMEOUT: Duration = Duration::from_secs(20);
const STOP_TIMEOUT: Duration = Duration::from_secs(5);

static LOG_LIMITER: PerCauseLogLimiter = PerCauseLogLimiter::new();

pub(crate) struct Effects {
    pub node: Arc<Node>,
    pub config: Config,
    pub root: Option<Root>,
}

impl Environment<MembershipCore> for Effects {
    async fn run(&self, effect: Effect) -> Message {
        let Node { local, members, v2, .. } = &*self.node;
        match effect {
            Effect::StopRaft => Message::RaftStopped(local.stop_raft(Instant::now() + STOP_TIMEOUT).await),
            Effect::AskStranger(url) => {
                let client = local.peer_client().without_identity();
                // This is the only linearizable read on etcd's peer port.
                let read =
                    client.downgrade_enabled(&url, QUORUM_TIMEOUT).and_then(|_| client.members(&url, QUORUM_TIMEOUT));
                Message::StrangerAsked(read.await.ok())
            }
            Effect::SaveStop(other) => {
                let config = self.config.clone();
                Message::StopSaved(Worker::default().run(move || created_alone::save_stop(&config, other)).await)
            }
            Effect::RemoveDeadPods => Message::PodsChecked(members.remove_dead_pods().await.map_err(failure)),
            Effect::CallFormerMembers { urls, caller } => {
                let cluster_id = local.settings().cluster_id;
                let answers =
                    ask_all(&urls, |url| local.peer_client().announce(url, cluster_id, &caller, CALL_TIMEOUT)).await;
                Message::FormerMembersCalled(urls.into_iter().zip(answers).collect())
            }
            Effect::AskForReports => Message::Reports(members.current_reports().await),
            Effect::ReadMembers => {
                let view = local.linearizable_view(&Caller::MEMBER).await;
                Message::MembersRead(view.ok().map(|view| view.members.clone()))
            }
            Effect::SaveIdentity(identity) => {
                let member_dir = self.config.member_path();
                if let Err(e) = Worker::default().run(move || identity_file::write(&member_dir, &identity)).await {
                    tracing::warn!(
                        "{e:#}; after a restart, this member will copy the cluster identity from the leader"
                    );
                }
                Message::IdentitySaved
            }
            Effect::AcceptRecoveryRequest { last_index } => {
                let is_accepted = self.accept_recovery_request(last_index).await;
                Message::RecoveryRequestChecked(is_accepted.map_err(|e| e.to_string()))
            }
            Effect::AskForV2Support(waiting) => {
                let asked = waiting.iter().map(async |member| Some((member.id, v2.is_supported_by(member).await?)));
                Message::V2Support(join_all(asked).await.into_iter().flatten().collect())
            }
            Effect::InspectLeader => {
                Message::LeaderInspected(local.inspect_raft().await.map(|raft| raft.idle_leader()).map_err(failure))
            }
            Effect::ChangeMembers { term, change } => {
                Message::MembersChanged(members.change_as_leader(term, change).await.map_err(failure))
            }
            Effect::AskForPromotion { url, request } => {
                let answer = local.peer_client().join(&url, &request, PROMOTION_TIMEOUT).await;
                let all: Vec<_> = local.view().load().members.iter().cloned().collect();
                let answer = match (answer, self.root.as_ref().zip(request.promote)) {
                    (Err(e), Some((root, id))) if Root::can_help(&e) => {
                        let log = |e: &_| {
                            _ = LOG_LIMITER
                                .admit("root")
                                .inspect(|_| tracing::info!("root cannot promote this member yet: {e}"))
                        };
                        root.promote(&all, id).await.inspect_err(log)
                    }
                    (answer, _) => answer.map(drop).map_err(Into::into),
                };
                Message::PromotionAnswered(answer.map_err(|e| e.to_string()))
            }
            Effect::AskForReleases(check) => Message::Releases(check, members.reported_releases().await),
            Effect::SetVersion { term, version, oldest_release } => Message::VersionSet(
                term,
                members.propose_cluster_version(version, oldest_release, Some(term)).await.map_err(failure),
            ),
            Effect::EndDowngrade { term } => {
                let request = DowngradeInfoSetRequest { enabled: false, ver: String::new() };
                Message::DowngradeEnded(local.propose_as_leader(term, request).await.map(drop).map_err(failure))
            }
        }
    }
}

impl Effects {
    /// Returns false if there is no valid request.
    async fn accept_recovery_request(&self, last_index: u64) -> io::Result<bool> {
        let (dir, member_id) = (self.config.member_path(), self.node.local.settings().member_id);
        // This thread must only read, because a stopping member does not wait for it.
        let read = move || recovery_file::is_requested(&dir, member_id, last_index, unix_time().as_secs());
        if !jobs::run_on_thread("recovery-check", read).await? {
            return Ok(false);
        }
        let dir = self.config.member_path();
        Worker::default().run(move || recovery_file::accept(&dir)).await.map(|()| true)
    }
}

fn failure(error: Error) -> Failure {
    match error {
        Error::Request(error) => Failure::Request(error),
        other => Failure::Other(other.to_string()),
    }
}
