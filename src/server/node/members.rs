//! Membership changes.
//!
//! The member that receives a request checks its connections to the other members, and their disks
//! (`--strict-reconfig-check`). The applier checks the rules that depend only on the member list, because their result
//! is the same on every member.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use actd_client::pb::etcdserverpb::{
    AlarmRequest, MemberAddRequest, MemberAddResponse, MemberListRequest, MemberListResponse, MemberPromoteRequest,
    MemberPromoteResponse, MemberRemoveRequest, MemberRemoveResponse, MemberUpdateRequest, MemberUpdateResponse,
    ResponseHeader, alarm_request::AlarmAction,
};
use actd_kit::{actor::timers::unix_time, go::Url};
use actd_replica::peer::{MemberReport, client};
use actd_store::{
    cluster::{
        Change, Member, Members, Refusal, ids,
        learners::LearnerLimit,
        reconfig::{UnsafeChange, Voters},
        repair::{self, Admission},
    },
    request,
};
use futures_util::future::join_all;

use super::{Caller, Error, Invalid, LocalMember, leader};
use crate::admission::budgets;

/// A member counts as healthy after it has been connected for this time.
const HEALTHY_AFTER: Duration = Duration::from_secs(5);
/// How many tenths of the leader's log a learner must have before it can be promoted.
const IN_SYNC_TENTHS: u128 = 9;

/// Timeout for asking another member about its state.
const REPORT_TIMEOUT: Duration = Duration::from_secs(1);
/// A voter counts for the quorum after a membership change only if it syncs a new entry within this time.
const SYNC_TIMEOUT: Duration = Duration::from_secs(2);
const SYNC_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Operations on the member list and the cluster version.
pub struct Membership {
    pub(super) local: Arc<LocalMember>,
    /// Lets one member join at a time. Otherwise two could both pass the check of the learner limit. If their log
    /// entries carry no limit, appliers with different settings would then disagree.
    pub(super) admissions: tokio::sync::Semaphore,
}

impl Membership {
    pub async fn member_list(&self, caller: &Caller, request: MemberListRequest) -> Result<MemberListResponse, Error> {
        self.local.reject_invalid_token(caller)?;
        budgets::wait(budgets::take_of_owner(&self.local, caller, 0)?).await;
        let view = if request.linearizable {
            self.local.linearizable_view(caller).await?
        } else {
            self.local.view.load_full()
        };
        self.local.require_user(caller).await?;
        Ok(MemberListResponse { header: self.member_header(), members: view.members.list() })
    }

    pub async fn member_add(&self, caller: &Caller, request: MemberAddRequest) -> Result<MemberAddResponse, Error> {
        let peer_urls = parse_peer_urls(&request.peer_urls).ok_or(Invalid::MemberUrls)?;
        self.local.require_root(caller).await?;
        let id = ids::member_id_for_add(&peer_urls, unix_time().as_secs());
        let member = Member { id, peer_urls, is_learner: request.is_learner, ..Member::default() };
        let members = repeat_if_lost(|| self.check_and_add(caller, member.clone())).await?;
        Ok(MemberAddResponse { header: self.member_header(), member: Some((&member).into()), members: members.list() })
    }

    async fn check_and_add(&self, caller: &Caller, member: Member) -> Result<Members, Error> {
        self.check_reconfig(|voters| voters.may_add(member.is_learner))?;
        let change = if member.is_learner {
            let members = &self.local.linearizable_view(caller).await?.members;
            // Check for duplicate URLs before the learner limit, in the same order as the applier.
            if members.with_any_url(&member.peer_urls).is_some() {
                return Err(Refusal::PeerUrlExists.into());
            }
            let limit = self.learner_limit(members, &[], false);
            limit.add(member, members).ok_or_else(|| no_place(limit))?
        } else {
            self.check_disks(|voters| voters.may_add(false)).await?;
            Change::Add(member)
        };
        self.local.change_members(caller, change).await
    }

    /// Returns the limit for the addition of a learner. A member with one of the `replaced_urls` is removed before
    /// that, so its settings do not count.
    fn learner_limit(&self, members: &Members, replaced_urls: &[String], is_automatic: bool) -> LearnerLimit {
        let replaced = members.with_any_url(replaced_urls).map(|member| member.id);
        let others = self.local.mark_support(members.iter().filter(|member| Some(member.id) != replaced));
        LearnerLimit::new(self.local.settings.max_learners, &others, is_automatic)
    }

    pub async fn member_remove(
        &self,
        caller: &Caller,
        MemberRemoveRequest { id }: MemberRemoveRequest,
    ) -> Result<MemberRemoveResponse, Error> {
        self.local.require_root(caller).await?;
        let check_and_remove = || async {
            self.check_reconfig(|voters| voters.may_remove(id))?;
            // A voter that runs can help to commit its own removal. So the commit does not prove that the others have a
            // quorum.
            let is_voter = self.local.view.load().members.get(id).is_some_and(|member| !member.is_learner);
            let is_running = || id == self.local.settings.member_id || self.local.connected_since(id).is_some();
            if is_voter && is_running() {
                self.check_disks(|voters| voters.have_quorum_without(id)).await?;
            }
            self.local.change_members(caller, Change::Remove(id)).await
        };
        let is_own_removal = || id == self.local.settings.member_id && self.local.removed.initialized();
        let mut members = match repeat_if_lost(check_and_remove).await {
            // Another member can report the removal before this one knows that its entry is committed.
            Err(Error::Request(request::Error::Stopped)) if is_own_removal() => self.local.view.load().members.list(),
            removed => removed?.list(),
        };
        members.retain(|member| member.id != id);
        Ok(MemberRemoveResponse { header: self.member_header(), members })
    }

    pub async fn member_update(
        &self,
        caller: &Caller,
        MemberUpdateRequest { id, peer_urls }: MemberUpdateRequest,
    ) -> Result<MemberUpdateResponse, Error> {
        self.local.require_root(caller).await?;
        let update = || self.local.change_members(caller, Change::Update { id, peer_urls: peer_urls.clone() });
        let members = repeat_if_lost(update).await?;
        Ok(MemberUpdateResponse { header: self.member_header(), members: members.list() })
    }

    pub async fn member_promote(
        &self,
        caller: &Caller,
        MemberPromoteRequest { id }: MemberPromoteRequest,
    ) -> Result<MemberPromoteResponse, Error> {
        let members = self.promote(caller, id).await?;
        let members = members.iter().map(Into::into).collect();
        Ok(MemberPromoteResponse { header: self.member_header(), members })
    }

    /// Promotes a learner. If another member leads, the request is forwarded to it (C-22).
    pub async fn promote(&self, caller: &Caller, id: u64) -> Result<Vec<Member>, Error> {
        let was_learner = self.local.view.load().members.get(id).is_some_and(|member| member.is_learner);
        let has_unknown_result = &AtomicBool::new(false);
        let forward = |url: String, time_left| async move {
            // Set the flag before the call, because a change of the leader cancels the call.
            let was_unknown = has_unknown_result.swap(true, Relaxed);
            let promoted = self.local.peer_client.promote(&url, id, caller.token.as_deref(), time_left).await;
            if let Err(e @ client::Error::NoValidResponse { .. }) = &promoted {
                tracing::warn!("cannot forward a learner promotion request to the leader: {e}");
            } else {
                has_unknown_result.store(was_unknown, Relaxed);
            }
            promoted
        };
        let try_here = |_| async move { Ok(self.promote_and_count(caller, id).await?.iter().cloned().collect()) };
        match leader::call(&self.local, try_here, forward).await {
            // An earlier attempt has succeeded, but its response was lost.
            Err(Error::Request(request::Error::Member(Refusal::NotLearner)))
                if was_learner && has_unknown_result.load(Relaxed) =>
            {
                let view = self.local.linearizable_view(caller).await?;
                Ok(view.members.iter().cloned().collect())
            }
            promoted => promoted,
        }
    }

    /// Promotes a learner if this member leads, and counts the result for metrics.
    async fn promote_and_count(&self, caller: &Caller, id: u64) -> Result<Members, Error> {
        let promoted = self.promote_learner_here(caller, id).await;
        let refused = |reason: &str| self.local.metrics.promotions_refused.with(&[("Reason", reason)]).increment(1);
        match &promoted {
            Ok(_) => self.local.metrics.promotions.increment(1),
            Err(Error::Request(request::Error::NotLeader | request::Error::LeaderChanged)) => {}
            // The labels of this metric are the error texts of etcd, including their prefix.
            Err(Error::Request(request::Error::Member(Refusal::NotFound))) => refused("membership: ID not found"),
            Err(Error::Request(request::Error::Member(Refusal::NotLearner))) => {
                refused("membership: can only promote a learner member");
            }
            Err(e) => refused(&format!("etcdserver: {e}")),
        }
        promoted
    }

    async fn promote_learner_here(&self, caller: &Caller, id: u64) -> Result<Members, Error> {
        self.local.require_root(caller).await?;
        let actd_replica::raft::Inspection { progress, commit, .. } = self.local.inspect_raft().await?;
        let matched = |id| progress.iter().find(|p| p.id == id).map(|p| u128::from(p.matched));
        let own_index = matched(self.local.settings.member_id).ok_or(request::Error::NotLeader)?;
        // The leader's own disk may be behind the commit index.
        let own_index = own_index.max(commit.into());
        let learner_index = matched(id).ok_or(Refusal::NotFound)?;
        // A voter must get the error `NotLearner` from the applier, even if it lags.
        let is_voter = self.local.view.load().members.get(id).is_some_and(|member| !member.is_learner);
        let is_behind = learner_index * 10 < own_index * IN_SYNC_TENTHS;
        if !is_voter && is_behind {
            // A new leader does not know the learner's log until the learner responds. `NotLeader` lets the caller
            // retry.
            let timeout = self.local.settings.election_timeout;
            let is_new = self.local.raft_status.leader_since().is_some_and(|since| since.elapsed() < timeout);
            let is_unknown = is_new && learner_index == 0 && self.local.connected_since(id).is_some();
            return Err(if is_unknown { request::Error::NotLeader } else { request::Error::LearnerNotReady }.into());
        }
        self.check_reconfig(|voters| voters.may_promote())?;
        self.local.change_members(caller, Change::Promote(id)).await
    }

    /// Adds a member without data as a learner, at its own request. If a member with the same URL is listed and was
    /// started before, its data is lost. It is then removed first.
    pub async fn admit(&self, peer_urls: Vec<String>, as_standby: bool) -> Result<Members, Error> {
        let caller = &Caller::MEMBER;
        let peer_urls = parse_peer_urls(&peer_urls).ok_or(Invalid::MemberUrls)?;
        let _turn = self.admissions.acquire().await.map_err(|_| request::Error::Stopped)?;
        let mut members = self.local.linearizable_view(caller).await?.members.clone();
        loop {
            let limit = self.learner_limit(&members, &peer_urls, true);
            match repair::admit(&members, &peer_urls, as_standby, limit.max, unix_time().as_secs()) {
                Admission::Listed => return Ok(members),
                Admission::Remove(change) => {
                    let id = change.member_id();
                    self.check_replacement(&members, id, limit).await?;
                    tracing::warn!(id = ids::hex(id), "a member has lost its data; replacing it with a new one");
                    members = self.local.change_members(caller, change).await?;
                }
                Admission::OnlyAsStandby => return Err(Invalid::MemberWasReplaced.into()),
                Admission::Refuse(Refusal::TooManyLearners) => return Err(no_place(limit)),
                Admission::Refuse(refusal) => return Err(refusal.into()),
                Admission::AddLearner => {
                    // A standby is needed most while a voter is down. Its promotion has checks of its own.
                    if !as_standby {
                        self.check_reconfig(|voters| voters.may_add(true))?;
                    }
                    let id = ids::member_id_for_add(&peer_urls, unix_time().as_secs());
                    let member =
                        Member { id, peer_urls, is_learner: true, is_standby: as_standby, ..Member::default() };
                    let change = limit.add(member, &members).ok_or_else(|| no_place(limit))?;
                    return self.local.change_members(caller, change).await;
                }
            }
        }
    }

    /// Fails unless the member `id` has lost its data, the others work without it, and its successor can join.
    async fn check_replacement(&self, members: &Members, id: u64, limit: LearnerLimit) -> Result<(), Error> {
        // Anybody can name a URL, and the member may only be cut off. So the process at its URL must confirm the loss.
        let urls = members.get(id).map_or(&[][..], |member| &member.peer_urls);
        let answers = join_all(urls.iter().map(|url| self.local.peer_client.members(url, REPORT_TIMEOUT))).await;
        if self.local.connected_since(id).is_some() || answers.iter().any(Result::is_ok) {
            return Err(Invalid::MemberRuns.into());
        }
        if !answers.iter().any(|answer| matches!(answer, Err(client::Error::NoData { .. }))) {
            return Err(Invalid::MemberUnreachable.into());
        }
        let reports = self.current_reports().await;
        self.check_removal(id, &reports)?;
        let raft = self.local.raft_status.read();
        let leader_runs_actd = raft.is_leader || reports.get(&raft.leader).is_some_and(|leader| leader.runs_actd());
        let will_promote = |id| {
            let is_ready = if id == self.local.settings.member_id {
                self.local.settings.is_standby && !self.local.is_disk_full()
            } else {
                reports.get(&id).is_some_and(|report| report.is_standby && can_store(report))
            };
            is_ready && leader_runs_actd
        };
        if repair::has_place_for_successor(members, id, limit.max, will_promote) {
            Ok(())
        } else {
            Err(no_place(limit))
        }
    }

    /// Proposes a step of a replacement. Raft rejects the proposal if this member no longer leads in `term`.
    pub(crate) async fn change_as_leader(&self, term: u64, change: Change) -> Result<(), Error> {
        let is_promotion = matches!(change, Change::Promote(_));
        self.local.change_members_as_leader(term, change).await?;
        self.local.metrics.promotions.increment(u64::from(is_promotion));
        Ok(())
    }

    /// Promotes the learner `id`, at its own request. Fails if this member does not lead.
    pub(crate) async fn promote_caller(&self, id: u64) -> Result<Members, Error> {
        self.promote_and_count(&Caller::MEMBER, id).await
    }

    /// Asks the other members for their current state, and omits those that do not respond. An open connection is not
    /// enough: it stays open for seconds after a machine has failed.
    pub(crate) async fn current_reports(&self) -> BTreeMap<u64, MemberReport> {
        let members = self.local.view.load().members.clone();
        let others = members.iter().filter(|member| self.local.connected_since(member.id).is_some());
        let others: Vec<_> = others.collect();
        self.local.peer_client.reports(&others, REPORT_TIMEOUT).await
    }

    /// Fails unless a quorum of the voters without the member `id` has just reported that it can store entries. Does
    /// nothing without `--strict-reconfig-check`.
    pub(super) fn check_removal(&self, id: u64, reports: &BTreeMap<u64, MemberReport>) -> Result<(), Error> {
        let is_healthy = |id| reports.get(&id).is_some_and(can_store);
        self.check_reconfig(|voters| Voters { is_healthy: &is_healthy, ..*voters }.have_quorum_without(id))
    }

    /// Fails unless the voters that sync a new entry pass `check`. A member whose disk stalls still answers and
    /// applies, and in a quiet cluster it does not even know of the stall. Does nothing without
    /// `--strict-reconfig-check`.
    pub(super) async fn check_disks(&self, check: impl Fn(&Voters) -> Result<(), UnsafeChange>) -> Result<(), Error> {
        let local = &self.local;
        if !local.settings.strict_reconfig_check || local.view.load().members.voter_count() == 1 {
            return Ok(());
        }
        // This request changes nothing, and all versions of etcd know it.
        let list_alarms = AlarmRequest { action: AlarmAction::Get.into(), ..AlarmRequest::default() };
        local.propose(&Caller::MEMBER, list_alarms).await?;
        let index = local.view.load().applied_index;
        let deadline = Instant::now() + SYNC_TIMEOUT;
        loop {
            let reports = self.current_reports().await;
            let has_synced = |id| match reports.get(&id) {
                _ if id == local.settings.member_id => local.raft_status.read().durable_index >= index,
                Some(report) => report.synced_index.is_none_or(|synced| synced >= index),
                None => false,
            };
            // With the id 0, this member does not count as healthy by default.
            let checked =
                self.check_reconfig(|voters| check(&Voters { own_id: 0, is_healthy: &has_synced, ..*voters }));
            if checked.is_ok() || Instant::now() >= deadline {
                return checked;
            }
            tokio::time::sleep(SYNC_POLL_INTERVAL).await;
        }
    }

    /// Fails if the cluster could lose its quorum after a membership change. Does nothing without
    /// `--strict-reconfig-check`.
    fn check_reconfig(&self, check: impl FnOnce(&Voters) -> Result<(), UnsafeChange>) -> Result<(), Error> {
        if !self.local.settings.strict_reconfig_check {
            return Ok(());
        }
        let view = self.local.view.load();
        let is_connected = |id| self.local.connected_since(id).is_some();
        let is_healthy = |id| self.local.connected_since(id).is_some_and(|since| since.elapsed() >= HEALTHY_AFTER);
        let voters = Voters {
            members: &view.members,
            own_id: self.local.settings.member_id,
            is_healthy: &is_healthy,
            is_connected: &is_connected,
        };
        check(&voters).map_err(|e| match e {
            UnsafeChange::NotEnoughStarted => Error::NotEnoughStarted,
            UnsafeChange::Unhealthy => Error::Unhealthy,
        })
    }

    /// Creates the header for responses about members, which has no revision (C-4, G-6).
    fn member_header(&self) -> Option<ResponseHeader> {
        Some(self.local.header(0, self.local.raft_status.read().term))
    }
}

/// Repeats a membership change with its checks, if its proposal was lost with a leader and has had no effect.
async fn repeat_if_lost<F>(check_and_propose: impl Fn() -> F) -> Result<Members, Error>
where
    F: Future<Output = Result<Members, Error>>,
{
    loop {
        match check_and_propose().await {
            Err(Error::Request(request::Error::LeaderChanged)) => {}
            result => return result,
        }
    }
}

/// Returns whether a member with this report can store log entries.
pub(super) fn can_store(report: &MemberReport) -> bool {
    report.obstacle.can_store()
}

/// Returns the error for a learner that would exceed `limit`.
fn no_place(limit: LearnerLimit) -> Error {
    if limit.is_provisional { Invalid::LearnerLimitUnknown.into() } else { Refusal::TooManyLearners.into() }
}

/// Parses and sorts the peer URLs of a new member (C-7). Returns `None` if a URL is invalid or the list is empty.
fn parse_peer_urls(texts: &[String]) -> Option<Vec<String>> {
    let parse = |text: &String| Url::parse(text).ok().map(|url| url.to_string());
    let mut urls = texts.iter().map(parse).collect::<Option<Vec<_>>>()?;
    urls.sort_unstable();
    (!urls.is_empty()).then_some(urls)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use actd_replica::raft::{Control, Input, Inspection, RaftMailbox};
    use actd_store::{apply::View, storage::WriteBatch};
    use tokio::{
        io::{AsyncReadExt, AsyncWriteExt},
        net::TcpListener,
    };

    use super::*;
    use crate::node::test_support::test_node;

    /// Answers the messages in raft's mailbox as raft does on a follower.
    async fn run_follower(mailbox: &RaftMailbox) {
        loop {
            if let Some(Control::Inspect(answer)) = mailbox.try_recv_control() {
                answer.send(Inspection { id: 1, term: 1, role: "StateFollower", ..Inspection::default() }).unwrap();
            }
            if let Some(Input::Read(read)) = mailbox.try_recv() {
                read.reply.answer(Ok(0));
            }
            tokio::task::yield_now().await;
        }
    }

    #[tokio::test]
    async fn a_promotion_succeeds_if_only_its_response_is_lost() {
        let dir = tempfile::tempdir().unwrap();
        let (node, mailbox) = test_node(dir.path());
        let change_members = |change| {
            let view = View::clone(&node.local.view.load());
            let mut members = view.members.clone();
            members.apply(change, 1, &mut WriteBatch::default()).unwrap();
            node.local.view.publish(Arc::new(View { members, ..view }));
        };
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        // In the raft status of the test node, the id of the leader is 0.
        change_members(Change::Add(Member { id: 0, peer_urls: vec![url], ..Member::default() }));
        change_members(Change::Add(Member { id: 7, is_learner: true, ..Member::default() }));
        let leader = async {
            let (mut socket, _) = listener.accept().await.unwrap();
            assert!(socket.read(&mut [0; 1024]).await.unwrap() > 0);
            change_members(Change::Promote(7));
            drop(socket);
            let (mut socket, _) = listener.accept().await.unwrap();
            assert!(socket.read(&mut [0; 1024]).await.unwrap() > 0);
            let text = "membership: can only promote a learner member";
            let head = format!("HTTP/1.1 412 Precondition Failed\r\nContent-Length: {}\r\n\r\n", text.len());
            socket.write_all((head + text).as_bytes()).await.unwrap();
        };
        let caller = &Caller::MEMBER;
        let (promoted, ()) = tokio::select! {
            () = run_follower(&mailbox) => unreachable!(),
            finished = async { tokio::join!(node.members.promote(caller, 7), leader) } => finished,
        };
        assert!(promoted.unwrap().iter().all(|member| !member.is_learner));
    }
}
