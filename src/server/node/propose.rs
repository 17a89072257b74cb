//! Proposes requests to raft, and returns their results.

use std::{sync::Arc, time::Instant};

use actd_client::pb::etcdserverpb::RequestHeader;
use actd_kit::{actor::Permit, sim};
use actd_replica::{
    peer::identity,
    raft::{Input, NOT_LEADER, Proposal},
};
use actd_store::{
    apply,
    auth::{ROOT, User},
    cluster::{Change, Members, Version, learners},
    request::{
        self, LoggedRequest, Replicated, Request, Response, Ticket,
        log_format::Mark,
        stages::{self, Stage},
    },
    stored_limits,
};
use bytes::Bytes;
use prost::Message;

use super::{
    Caller, Error, LocalMember, audit,
    pending_write::{OnLateResponse, PendingWrite},
};
use crate::admission::{
    Class, deletions,
    write::{self, Admitted},
};

/// The details in which a few proposals differ from the rest.
pub(super) struct ProposalOptions {
    /// The entry gets a format that this release can read.
    pub oldest_release: Version,
    /// If it is set, raft rejects the proposal unless this member leads in that term.
    pub required_leader_term: Option<u64>,
    pub on_late_response: Option<OnLateResponse>,
}

impl Default for ProposalOptions {
    fn default() -> Self {
        Self { oldest_release: Version::RELEASE_3_5, required_leader_term: None, on_late_response: None }
    }
}

/// The result of a request that was applied.
pub(super) struct Written {
    pub response: Response,
    /// The memory for a large response. Keep it until the response counts for its connection.
    pub memory: Option<Permit>,
}

impl LocalMember {
    /// Appends a request to the log, and returns its response when this member has applied it.
    pub async fn propose<R: Replicated + Into<Request>>(
        self: &Arc<Self>,
        caller: &Caller,
        request: R,
    ) -> Result<R::Response, Error> {
        self.propose_request(caller, request.into(), ProposalOptions::default())
            .await
            .map(|written| R::response(written.response))
    }

    /// Proposes a request that this member has created as the leader of `term`. Raft rejects the proposal if this
    /// member no longer leads in that term (H-40).
    pub(crate) async fn propose_as_leader<R: Replicated + Into<Request>>(
        self: &Arc<Self>,
        term: u64,
        request: R,
    ) -> Result<R::Response, Error> {
        let options = ProposalOptions { required_leader_term: Some(term), ..Default::default() };
        self.propose_request(&Caller::MEMBER, request.into(), options)
            .await
            .map(|written| R::response(written.response))
    }

    /// Proposes a request in a format that all members can read. `oldest_release` is the oldest release that any member
    /// could be running now. If `required_leader_term` is set, raft rejects the proposal unless this member leads in
    /// that term.
    pub(crate) async fn propose_readable_by<R: Replicated + Into<Request>>(
        self: &Arc<Self>,
        oldest_release: Version,
        required_leader_term: Option<u64>,
        request: R,
    ) -> Result<R::Response, Error> {
        let options = ProposalOptions { oldest_release, required_leader_term, ..Default::default() };
        self.propose_request(&Caller::MEMBER, request.into(), options)
            .await
            .map(|written| R::response(written.response))
    }

    /// Passes a proposal to raft and returns without waiting for the result. All later proposals follow this one in the
    /// log. Fails if too many proposals are in progress. If `required_leader_term` is set, raft rejects the proposal
    /// unless this member leads in that term.
    pub(crate) fn propose_without_waiting(
        &self,
        required_leader_term: Option<u64>,
        request: impl Into<Request>,
    ) -> Result<(), Error> {
        let logged = self.logged_request(&root_user(), request.into());
        let id = logged.header.id;
        let data = Bytes::from(logged.encode(Version::RELEASE_3_5));
        let permit = self.limits.urgent_proposals.try_enter(data.len());
        let permit = permit.ok_or(request::Error::TooManyRequests)?;
        let (mut reply, _) = Caller::MEMBER.reply_channel(permit);
        // The current call does not wait for this.
        reply.stages = None;
        let deadline = Instant::now() + self.settings.request_timeout;
        let ticket = Ticket { request: Some(Box::new(logged)), reply, deadline };
        let proposal = Proposal { data, is_conf_change: false, id, required_leader_term, ticket };
        self.raft.send_unlimited(Input::Propose(proposal)).map_err(|_| request::Error::Stopped)?;
        Ok(())
    }

    /// Proposes a change of the cluster's limits as `user`, whom the caller has authenticated. It waits for no budget,
    /// and for no other write.
    pub(crate) async fn change_limits(
        self: &Arc<Self>,
        caller: &Caller,
        user: &str,
        change: stored_limits::Change,
    ) -> Result<(), Error> {
        let caller = &caller.with_class(Class::Priority);
        let user = User::Named { name: user.into(), revision: None };
        let logged = self.logged_request(&user, change.into());
        let id = logged.header.id;
        let data = Bytes::from(logged.encode(Version::RELEASE_3_5));
        let mut write = PendingWrite::new(self, caller, &logged.request);
        self.propose_entry(caller, &mut write, id, data, Some(Box::new(logged)), None).await.map(drop)
    }

    /// Proposes a membership change. Returns the new member list after this member has applied the change (C-28). The
    /// applier checks the change, because only the applier knows the result of all earlier changes.
    pub(super) async fn change_members(self: &Arc<Self>, caller: &Caller, change: Change) -> Result<Members, Error> {
        self.propose_change(caller, change, None).await
    }

    /// Proposes a membership change that this member has decided as the leader of `term`. Raft rejects the proposal if
    /// this member no longer leads in that term.
    pub(super) async fn change_members_as_leader(
        self: &Arc<Self>,
        term: u64,
        change: Change,
    ) -> Result<Members, Error> {
        self.propose_change(&Caller::MEMBER, change, Some(term)).await
    }

    /// Proposes the removal of this member. Raft rejects the proposal if this member leads, because a leader that
    /// removes itself loses the writes that etcd members have forwarded to it.
    pub(super) async fn remove_self_as_follower(self: &Arc<Self>, caller: &Caller) -> Result<Members, Error> {
        self.propose_change(caller, Change::Remove(self.settings.member_id), Some(NOT_LEADER)).await
    }

    async fn propose_change(
        self: &Arc<Self>,
        caller: &Caller,
        change: Change,
        required_leader_term: Option<u64>,
    ) -> Result<Members, Error> {
        let id = self.request_ids.next_id();
        let data = Bytes::from(change.encode(id).encode_to_vec());
        let mut write = PendingWrite::with_event(self, caller, || Some(audit::describe_change(&change)));
        let mut outcome = self.propose_entry(caller, &mut write, id, data, None, required_leader_term).await;
        write.finish(&mut outcome);
        outcome.map(Change::response)
    }

    pub(super) async fn propose_request(
        self: &Arc<Self>,
        caller: &Caller,
        request: Request,
        options: ProposalOptions,
    ) -> Result<Written, Error> {
        let ProposalOptions { oldest_release, required_leader_term, on_late_response } = options;
        // An etcd member that applies such a request would crash.
        apply::check_name_length(&request)?;
        let caller = &caller.with_request_span(&request);
        // Requests that this member creates as the leader have all permissions, for example to revoke an expired lease.
        let user = if required_leader_term.is_some() { root_user() } else { self.user(caller).await? };
        let kind = request.kind();
        let began = Instant::now();
        let mut write = PendingWrite::new(self, caller, &request);
        write.on_late_response = on_late_response;
        let logged = self.logged_request(&user, request);
        let id = logged.header.id;
        let data = Bytes::from(logged.encode(oldest_release));
        let mut outcome = if data.len() > self.settings.max_request_bytes {
            Err(Error::RequestTooLarge)
        } else {
            caller.span.event("Send raft proposal");
            self.propose_entry(caller, &mut write, id, data, Some(Box::new(logged)), required_leader_term).await
        };
        match &outcome {
            Ok(_) => caller.span.event("Receive raft result"),
            Err(e) => caller.span.error(e),
        }
        self.metrics.record_request(kind, outcome.is_ok(), began.elapsed());
        let memory = write.held.response.take();
        write.finish(&mut outcome);
        let mut response = outcome?;
        if let Some(header) = response.header_mut() {
            self.complete_header(header);
        }
        Ok(Written { response, memory })
    }

    /// Adds the header of a log entry to a request. While authentication is enabled, the header contains the user, and
    /// the applier checks the permissions of this user.
    fn logged_request(&self, user: &User, request: Request) -> LoggedRequest {
        let view = self.view.load();
        let (username, auth_revision) = user.header_fields(&view.auth);
        let id = match request {
            // The id of the first such request becomes the identity of the cluster.
            Request::ClusterMemberAttrSet(_) => identity::random(),
            _ => self.request_ids.next_id(),
        };
        let is_marked =
            request.depends_on_settings() && learners::all_use_marks(&self.mark_support(view.members.iter()));
        let mark = is_marked.then_some(Mark {
            min_lease_ttl: self.settings.min_lease_ttl,
            persist_lease_checkpoints: self.settings.persist_lease_checkpoints,
        });
        LoggedRequest { header: RequestHeader { id, username: username.to_owned(), auth_revision }, request, mark }
    }

    /// Waits for a permit, proposes a log entry with the content `data`, and waits for the result. `request` is the
    /// decoded content. It is `None` for a membership change.
    async fn propose_entry(
        self: &Arc<Self>,
        caller: &Caller,
        write: &mut PendingWrite<'_>,
        id: u64,
        data: Bytes,
        request: Option<Box<LoggedRequest>>,
        required_leader_term: Option<u64>,
    ) -> Result<Response, Error> {
        let is_conf_change = request.is_none();
        sim::machine().inspect(|machine| machine.on_proposal(id, is_conf_change, &data));
        let began = Instant::now();
        stages::enter(Stage::Gate, began);
        let Admitted { permit, deadline } =
            write::admit(self, caller, request.as_deref(), data.len(), &mut write.held).await?;
        let admitted_at = Instant::now();
        stages::enter(Stage::Raft, admitted_at);
        let (mut reply, answer) = write.reply_channel(permit);
        let waiting = reply.cancel_on_drop();
        let ticket = Ticket { request, reply, deadline };
        let proposal = Proposal { data, is_conf_change, id, required_leader_term, ticket };
        if self.raft.send_unlimited(Input::Propose(proposal)).is_err() {
            return Err(request::Error::Stopped.into());
        }
        let outcome = write.wait(answer).await;
        write.held.check_prediction(self, &outcome, admitted_at);
        drop(waiting);
        match outcome {
            Err(request::Error::Timeout) => Err(self.explain_timeout(began)),
            outcome => Ok(outcome?),
        }
    }

    /// Returns an error with the likely reason for the timeout of a proposal (D-17).
    fn explain_timeout(&self, began: Instant) -> Error {
        let is_soon_after_proposal = |time| began < time && time < began + 2 * self.settings.election_timeout;
        if self.raft_status.leader_since().is_some_and(is_soon_after_proposal) {
            return Error::TimeoutLeaderFailed;
        }
        let leader = self.raft_status.read().leader;
        let is_connected = |id| self.connected_since(id).is_some_and(|since| since <= began);
        let is_connection_lost = if leader == self.settings.member_id {
            let view = self.view.load();
            let voters = || view.members.iter().filter(|member| !member.is_learner);
            let connected = voters().filter(|member| member.id == leader || is_connected(member.id)).count();
            let quorum = voters().count() / 2 + 1;
            connected < quorum
        } else {
            leader != 0 && !is_connected(leader)
        };
        if is_connection_lost { Error::TimeoutConnectionLost } else { request::Error::Timeout.into() }
    }

    /// Rejects a request if the store would reach its quota with `cost` more bytes (M-16, G-15), or if there is too
    /// little disk space. A request that needs no space always passes. Only the budgets of prefixes are checked before
    /// this, so that a write to a full prefix cannot raise the alarm for all clients.
    pub(super) fn check_quota(&self, cost: u64) -> Result<(), Error> {
        if cost > 0 && self.guard.state().lacks_space() && !deletions::may_write_to_compact(self, cost) {
            return Err(request::Error::NoSpace.into());
        }
        let Some(quota) = self.settings.quota_bytes else { return Ok(()) };
        if cost == 0 || self.view.load().store_bytes() + cost < quota {
            return Ok(());
        }
        self.guard.report_exceeded_quota();
        Err(request::Error::NoSpace.into())
    }
}

fn root_user() -> User {
    User::Named { name: ROOT.into(), revision: None }
}

#[cfg(test)]
mod tests {
    use actd_client::pb::etcdserverpb::LeaseCheckpointRequest;

    use crate::node::test_support::test_node;

    #[tokio::test]
    async fn proposals_with_a_permit_are_accepted_by_a_full_mailbox() {
        let dir = tempfile::tempdir().unwrap();
        let (node, mailbox) = test_node(dir.path());
        // The mailbox of the test node has 10 slots.
        for _ in 0..20 {
            node.local.propose_without_waiting(Some(1), LeaseCheckpointRequest::default()).unwrap();
        }
        assert_eq!(std::iter::from_fn(|| mailbox.try_recv()).count(), 20);
    }
}
