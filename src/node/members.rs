//! Membership changes.
//!
//! The member that receives a request checks its connections to the other members (`--strict-reconfig-check`). The
//! applier checks the rules that depend only on the member list, because their result is the same on every member.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::{Duration, Instant, SystemTime},
};

use futures_util::future::join_all;

use super::{Caller, Error, Invalid, Replica};
use crate::{
    cluster::{
        Change, Member, Members, Refusal, ids,
        reconfig::{UnsafeChange, Voters},
        repair::{self, Admission, Repair},
    },
    config::Url,
    pb::etcdserverpb::{
        MemberAddRequest, MemberAddResponse, MemberListRequest, MemberListResponse, MemberPromoteRequest,
        MemberPromoteResponse, MemberRemoveRequest, MemberRemoveResponse, MemberUpdateRequest, MemberUpdateResponse,
        ResponseHeader,
    },
    peer::client,
    raft, request,
};

/// A member counts as healthy after it has been connected for this time.
const HEALTHY_AFTER: Duration = Duration::from_secs(5);
/// How many tenths of the leader's log a learner must have before it can be promoted.
const IN_SYNC_TENTHS: u128 = 9;

/// How long a member tries to leave its cluster.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(30);
const LEAVE_RETRY_PAUSE: Duration = Duration::from_millis(100);
/// How long a leader that stops waits for the others to say whether they stop, too.
const REPORT_TIMEOUT: Duration = Duration::from_millis(500);

/// Whether another member goes on running. The first variant is the best for a new leader.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Plan {
    Stays,
    Unknown,
    Stops,
}

/// The members of the cluster, and their releases.
pub struct Membership {
    pub(super) replica: Arc<Replica>,
}

impl Membership {
    pub async fn member_list(&self, caller: &Caller, request: MemberListRequest) -> Result<MemberListResponse, Error> {
        self.replica.reject_invalid_token(caller)?;
        let view = match request.linearizable {
            true => self.replica.linearizable_view(caller).await?,
            false => self.replica.view.load_full(),
        };
        self.replica.require_user(caller).await?;
        Ok(MemberListResponse { header: self.member_header(), members: view.members.list() })
    }

    pub async fn member_add(&self, caller: &Caller, request: MemberAddRequest) -> Result<MemberAddResponse, Error> {
        let peer_urls = parse_peer_urls(&request.peer_urls).ok_or(Invalid::MemberUrls)?;
        self.replica.require_root(caller).await?;
        self.check_reconfig(|voters| voters.may_add(request.is_learner))?;
        let id = ids::member_id_for_add(&peer_urls, unix_secs());
        let member = Member { id, peer_urls, is_learner: request.is_learner, ..Member::default() };
        let added = (&member).into();
        let members = self.replica.change_members(caller, Change::Add(member)).await?;
        Ok(MemberAddResponse { header: self.member_header(), member: Some(added), members: members.list() })
    }

    pub async fn member_remove(
        &self,
        caller: &Caller,
        MemberRemoveRequest { id }: MemberRemoveRequest,
    ) -> Result<MemberRemoveResponse, Error> {
        self.replica.require_root(caller).await?;
        self.check_reconfig(|voters| voters.may_remove(id))?;
        let members = self.replica.change_members(caller, Change::Remove(id)).await?;
        Ok(MemberRemoveResponse { header: self.member_header(), members: members.list() })
    }

    pub async fn member_update(
        &self,
        caller: &Caller,
        MemberUpdateRequest { id, peer_urls }: MemberUpdateRequest,
    ) -> Result<MemberUpdateResponse, Error> {
        self.replica.require_root(caller).await?;
        let members = self.replica.change_members(caller, Change::Update { id, peer_urls }).await?;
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
        let was_learner = self.replica.view.load().members.get(id).is_some_and(|member| member.is_learner);
        let has_unknown_result = &AtomicBool::new(false);
        let forward = |url: String, time_left| async move {
            let promoted = self.replica.peer_client.promote(&url, id, caller.token.as_deref(), time_left).await;
            if let Err(e @ client::Error::NoValidResponse { .. }) = &promoted {
                tracing::warn!("cannot forward the promotion of a learner to the leader: {e}");
                has_unknown_result.store(true, Relaxed);
            }
            promoted
        };
        let try_here = |_| async move { Ok(self.promote_and_count(caller, id).await?.iter().cloned().collect()) };
        match self.replica.call_leader(try_here, forward).await {
            // An earlier attempt has succeeded, but its response was lost.
            Err(Error::Request(request::Error::Member(Refusal::NotLearner)))
                if was_learner && has_unknown_result.load(Relaxed) =>
            {
                let view = self.replica.linearizable_view(caller).await?;
                Ok(view.members.iter().cloned().collect())
            }
            promoted => promoted,
        }
    }

    /// Promotes a learner if this member leads, and counts the result for metrics.
    async fn promote_and_count(&self, caller: &Caller, id: u64) -> Result<Members, Error> {
        let promoted = self.promote_learner_here(caller, id).await;
        let refused = |reason: &str| self.replica.metrics.promotions_refused.with(&[("Reason", reason)]).increment(1);
        match &promoted {
            Ok(_) => self.replica.metrics.promotions.increment(1),
            Err(Error::Request(request::Error::NotLeader)) => {}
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
        self.replica.require_root(caller).await?;
        let progress = self.inspect_raft().await?.progress;
        let matched = |id| progress.iter().find(|p| p.id == id).map(|p| u128::from(p.matched));
        let own_index = matched(self.replica.settings.member_id).ok_or(request::Error::NotLeader)?;
        let learner_index = matched(id).ok_or(Refusal::NotFound)?;
        // A voter must get the error `NotLearner` from the applier, even if it lags.
        let is_voter = self.replica.view.load().members.get(id).is_some_and(|member| !member.is_learner);
        if !is_voter && learner_index * 10 < own_index * IN_SYNC_TENTHS {
            return Err(request::Error::LearnerNotReady.into());
        }
        self.check_reconfig(|voters| voters.may_promote())?;
        self.replica.change_members(caller, Change::Promote(id)).await
    }

    async fn inspect_raft(&self) -> Result<raft::Inspection, Error> {
        let (answer, inspected) = tokio::sync::oneshot::channel();
        self.replica.raft.control(raft::Control::Inspect(answer));
        Ok(inspected.await.map_err(|_| request::Error::Stopped)?)
    }

    /// Adds a member without data as a learner, at its own request. If a member with the same URL is listed and was started
    /// before, its data is lost. It is then removed first.
    pub async fn admit(&self, peer_urls: Vec<String>, as_standby: bool) -> Result<Members, Error> {
        let caller = &Caller::MEMBER;
        let peer_urls = parse_peer_urls(&peer_urls).ok_or(Invalid::MemberUrls)?;
        let mut members = self.replica.linearizable_view(caller).await?.members.clone();
        loop {
            match repair::admit(&members, &peer_urls, as_standby, self.replica.settings.max_learners, unix_secs()) {
                Admission::Listed => return Ok(members),
                Admission::Remove(change) => {
                    let id = change.member_id();
                    if self.replica.connected_since(id).is_some() {
                        return Err(Invalid::MemberRuns.into());
                    }
                    self.check_reconfig(|voters| voters.may_remove(id))?;
                    tracing::warn!(id = ids::hex(id), "a member has lost its data; replacing it by a new one");
                    members = self.replica.change_members(caller, change).await?;
                }
                Admission::OnlyAsStandby => return Err(Invalid::MemberWasReplaced.into()),
                Admission::Refuse(refusal) => return Err(refusal.into()),
                Admission::AddLearner => {
                    // A standby is needed most while a voter is down. Its promotion has checks of its own.
                    if !as_standby {
                        self.check_reconfig(|voters| voters.may_add(true))?;
                    }
                    let id = ids::member_id_for_add(&peer_urls, unix_secs());
                    let member = Member { id, peer_urls, is_learner: true, ..Member::default() };
                    return self.replica.change_members(caller, Change::Add(member)).await;
                }
            }
        }
    }

    /// Does the next step of replacing a voter, if this member leads and a step is due. Returns whether it has changed the
    /// members.
    pub async fn repair(&self, repair: &mut Repair) -> Result<bool, Error> {
        let Some(leader) = self.inspect_raft().await?.idle_leader() else { return Ok(false) };
        let members = self.replica.view.load().members.clone();
        let is_usable_standby = |id| {
            let report = self.replica.member_connections.report(id);
            report.is_standby && !report.is_disk_full
        };
        let Some(change) = repair.next_change(&leader, &members, is_usable_standby, unix_secs()) else {
            return Ok(false);
        };
        self.replica.change_members_as_leader(leader.term, change.clone()).await?;
        let id = ids::hex(change.member_id());
        let name = members.get(change.member_id()).map_or("", |member| &member.name);
        if let Change::Replace(replaced) = change {
            tracing::warn!(id, "removed the voter {name}, which {} (--replace-after)", replaced.reason);
        } else {
            self.replica.metrics.promotions.increment(1);
            tracing::warn!(id, "promoted the standby {name}, because a voter was missing");
        }
        Ok(true)
    }

    /// Promotes the learner `id`, at its own request. Fails if this member does not lead.
    pub async fn promote_caller(&self, id: u64) -> Result<Members, Error> {
        self.promote_and_count(&Caller::MEMBER, id).await
    }

    /// Tells the others that this member stops. If it leads, makes another one the leader, so that writes go on at once (C-44).
    pub async fn hand_over_leadership(&self) {
        self.replica.is_stopping.store(true, Relaxed);
        let status = &self.replica.raft_status;
        let now = status.read();
        if !now.is_leader || now.is_only_member {
            return;
        }
        let plans = self.plans_of_others().await;
        let Some((to, _)) = self.replica.successor(|id| plans.get(&id).unwrap_or(&Plan::Unknown)) else { return };
        tracing::info!(to = ids::hex(to), "transferring leadership");
        self.replica.raft.control(raft::Control::TransferLeadership { to });
        let transferred = status.until(|now| !now.is_leader && now.leader != 0);
        if tokio::time::timeout(self.replica.settings.request_timeout, transferred).await.is_err() {
            tracing::warn!("leadership was not transferred in time");
        }
    }

    /// Asks the other members whether they stop. Their last reports are too old, because members often stop at the same time.
    async fn plans_of_others(&self) -> BTreeMap<u64, Plan> {
        let members = self.replica.view.load().members.clone();
        let others = members.iter().filter(|member| self.replica.connected_since(member.id).is_some());
        let asked = others.map(|member| async move {
            let reports = member.peer_urls.iter().map(|url| self.replica.peer_client.report(url, REPORT_TIMEOUT));
            let report = join_all(reports).await.into_iter().flatten().next()?;
            Some((member.id, if report.is_stopping { Plan::Stops } else { Plan::Stays }))
        });
        join_all(asked).await.into_iter().flatten().collect()
    }

    /// Removes this member from its cluster. Before that, `drain_clients` sends its clients to other members, so that they
    /// get no errors. The process ends after the removal.
    pub async fn leave(&self, drain_clients: impl AsyncFnOnce()) -> Result<(), Error> {
        self.replica.is_stopping.store(true, Relaxed);
        let left = self.try_to_leave(drain_clients).await;
        self.replica.is_stopping.store(left.is_ok(), Relaxed);
        left
    }

    async fn try_to_leave(&self, drain_clients: impl AsyncFnOnce()) -> Result<(), Error> {
        let id = self.replica.settings.member_id;
        let deadline = Instant::now() + LEAVE_TIMEOUT;
        // The cluster can be unhealthy for a moment, for example because another member has just left.
        while let Err(e) = self.check_reconfig(|voters| voters.may_remove(id)) {
            if Instant::now() > deadline {
                return Err(e);
            }
            tokio::time::sleep(LEAVE_RETRY_PAUSE).await;
        }
        self.hand_over_leadership().await;
        drain_clients().await;
        loop {
            // Another member may have handed over to this one meanwhile. A leader that removes itself loses the writes that
            // others have forwarded to it.
            self.hand_over_leadership().await;
            // While another member is being removed, the leader drops the request without a response.
            let removal = self.member_remove(&Caller::MEMBER, MemberRemoveRequest { id });
            let removed = tokio::time::timeout(2 * self.replica.settings.election_timeout, removal).await;
            match removed.unwrap_or_else(|_| Err(request::Error::Timeout.into())) {
                Ok(_) | Err(Error::Request(request::Error::Member(Refusal::NotFound | Refusal::Removed))) => {
                    return Ok(());
                }
                Err(e) if Instant::now() > deadline => return Err(e),
                Err(e) => tracing::info!("cannot leave the cluster yet: {e}"),
            }
            tokio::time::sleep(LEAVE_RETRY_PAUSE).await;
        }
    }

    /// Fails if the cluster could lose its quorum after a membership change. Does nothing without
    /// `--strict-reconfig-check`.
    fn check_reconfig(&self, check: impl FnOnce(&Voters) -> Result<(), UnsafeChange>) -> Result<(), Error> {
        if !self.replica.settings.strict_reconfig_check {
            return Ok(());
        }
        let view = self.replica.view.load();
        let is_connected = |id| self.replica.connected_since(id).is_some();
        let is_healthy = |id| self.replica.connected_since(id).is_some_and(|since| since.elapsed() >= HEALTHY_AFTER);
        let voters = Voters {
            members: &view.members,
            own_id: self.replica.settings.member_id,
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
        Some(self.replica.header(0, self.replica.raft_status.read().term))
    }
}

/// Returns the current Unix time in seconds. It is used for the ids of new members and for the expiry of JSON web
/// tokens.
#[allow(clippy::disallowed_methods)] // the applier does not use this time
pub(super) fn unix_secs() -> u64 {
    SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).map_or(0, |d| d.as_secs())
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

    use tokio::{
        io::{AsyncReadExt, AsyncWriteExt},
        net::TcpListener,
    };

    use super::*;
    use crate::{
        apply::View,
        node::test_support::test_node,
        raft::{Control, Input, Inspection, RaftInbox},
        storage::WriteBatch,
    };

    /// Answers the messages in raft's inbox as raft does on a follower.
    async fn run_follower(inbox: &RaftInbox) {
        loop {
            if let Some(Control::Inspect(answer)) = inbox.try_recv_control() {
                answer.send(Inspection { id: 1, term: 1, role: "StateFollower", ..Inspection::default() }).unwrap();
            }
            if let Some(Input::Read(read)) = inbox.try_recv() {
                read.reply.answer(Ok(0));
            }
            tokio::task::yield_now().await;
        }
    }

    #[tokio::test]
    async fn a_promotion_succeeds_if_only_its_response_is_lost() {
        let dir = tempfile::tempdir().unwrap();
        let (node, inbox) = test_node(dir.path());
        let change_members = |change| {
            let view = View::clone(&node.replica.view.load());
            let mut members = view.members.clone();
            members.apply(change, 1, &mut WriteBatch::default()).unwrap();
            node.replica.view.publish(Arc::new(View { members, ..view }));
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
            () = run_follower(&inbox) => unreachable!(),
            finished = async { tokio::join!(node.members.promote(caller, 7), leader) } => finished,
        };
        assert!(promoted.unwrap().iter().all(|member| !member.is_learner));
    }
}
