//! The core of the applier. It applies committed entries to the state of the member, and returns effects such as
//! answers for callers.

use std::{fmt::Display, sync::Arc};

use actd_client::pb::{etcdserverpb as pb, etcdserverpb::alarm_request::AlarmAction, raftpb};
use actd_kit::sim;
use bytes::Bytes;
use prost::Message;

use super::{
    Alarms, CommittedEntry, ConfChanged, Epochs, Error, Outcome, ReplySender, View,
    rules::{self, Needs},
};
use crate::{
    auth::{self, Auth, TokenChange},
    cluster::{Change as MemberChange, Members, Version},
    lease::{self, Leases},
    lease_expirer::LeaseNotice,
    mvcc::{
        self,
        change::Change,
        hash::{CompactionHashJob, EPOCH_KEY, EPOCH_LINKS_KEY, HashKv, LIMITS_KEY},
        saved_index::SavedIndex,
        store::{OperationCounts, Store},
        view::PinnedView,
    },
    request::{
        LoggedRequest, NewToken, Replicated, Request, Response,
        durations::RequestKind,
        log_format::{Mark, with_enough_stack},
    },
    storage::{Backlog, Bucket, Storage, WriteBatch},
    stored_limits, v2,
    watch_hub::hints::Hint,
};

/// Key in `Bucket::Meta`. Its value is the index of the last applied entry: 8 bytes, big-endian.
pub const APPLIED_INDEX_KEY: &[u8] = b"consistent_index";
/// Key in `Bucket::Meta`. Its value is the term of the last applied entry: 8 bytes, big-endian.
pub const APPLIED_TERM_KEY: &[u8] = b"term";

/// The result of a request that cannot be refused and has no response.
const DONE: Result<(), Error> = Ok(());

/// Settings of the applier. As in etcd, some settings affect the results of entries. If all members run actd, an entry
/// that depends on settings carries a [`Mark`]: the settings of the proposing member, which override the local ones.
/// Without marks, all members must have the same settings. Members log a warning if their settings differ
/// (`peer::probe`).
#[derive(Clone, Debug)]
pub struct Settings {
    pub member_id: u64,
    /// Version of this program. If the cluster version is raised above it, the process ends.
    pub release: Version,
    /// Minimum time to live of leases, in seconds.
    pub min_lease_ttl: i64,
    pub max_learners: usize,
    /// Whether lease checkpoints are written to the store, so that the remaining time of leases survives a restart.
    /// From cluster version 3.6 on, they are always written.
    pub persist_lease_checkpoints: bool,
    /// If the store reaches this size, a NOSPACE alarm is requested. `None` means no limit. This setting does not
    /// affect the results of requests.
    pub quota_bytes: Option<u64>,
}

/// Work that must follow the commit of a batch, for example sending answers. `ApplierActor` does this work.
#[derive(Debug, Default)]
pub struct Effects {
    pub answers: Vec<(ReplySender, Outcome)>,
    pub token_changes: Vec<TokenChange>,
    /// The changes of keys in the order of their revisions, for the watch hubs. The changes of a large revision (one
    /// that deletes very many keys) are left out, to save memory.
    pub changes: Vec<Change>,
    /// Asks the watch hubs for progress notifications, after transactions that have lost a conflict.
    pub hints: Vec<Hint>,
    /// Tells the lease expirer which leases were granted or revoked.
    pub lease_notices: Vec<LeaseNotice>,
    pub conf_changed: Option<ConfChanged>,
    /// Set if the batch contains the first request in which a member of a new or restored cluster publishes its name.
    /// The value is the id of that request.
    pub first_request_id: Option<u64>,
    /// Whether the store is nearly full, so that a NOSPACE alarm must be requested.
    pub needs_space_alarm: bool,
    /// Numbers of operations in the batch, for metrics.
    pub counts: OperationCounts,
    /// The rows that were written, if [`Applier::commit_and_copy`] was asked for them.
    pub batch: Option<WriteBatch>,
}

/// Describes a request that was applied, for metrics.
#[derive(Clone, Copy, Debug)]
pub struct AppliedRequest {
    pub kind: RequestKind,
    pub succeeded: bool,
}

/// The core of the applier: the replicated state, and the writes and effects of the entries since the last commit.
pub struct Applier {
    storage: Arc<dyn Storage>,
    store: Store,
    leases: Leases,
    alarms: Alarms,
    members: Members,
    auth: Auth,
    v2: Arc<v2::Store>,
    limits: Arc<stored_limits::Table>,
    settings: Settings,
    applied_index: u64,
    applied_term: u64,
    epochs: Epochs,
    /// See [`View::last_unmarked_index`].
    last_unmarked_index: u64,
    /// The writes for the next commit, except the writes of `store`, which has a batch of its own.
    batch: WriteBatch,
    /// The applied index and term that were last committed to storage.
    stored_index: u64,
    stored_term: u64,
    effects: Effects,
    /// Callers that wait until a compaction has deleted all obsolete rows. While no client writes, they also wait for
    /// the compaction's hash. The list is bounded, because each caller holds a permit of admission control.
    compact_waiters: Vec<(ReplySender, Outcome)>,
    /// Whether the hash of a compaction was computed, but is not in a published view yet. If so, the next
    /// [`Applier::commit`] leads to a new view even if no entry was applied.
    has_new_hash: bool,
}

impl Applier {
    /// Loads the state of the member from storage. This can take long, because it may read all rows.
    pub fn open(storage: Arc<dyn Storage>, settings: Settings) -> Result<Self, mvcc::Error> {
        Self::open_with_index(storage, settings, None)
    }

    /// Like [`Self::open`]. `index` is the saved key index of `storage`, if the caller has read it already.
    pub fn open_with_index(
        storage: Arc<dyn Storage>,
        settings: Settings,
        index: Option<SavedIndex>,
    ) -> Result<Self, mvcc::Error> {
        let mut leases = Leases::load(&*storage, settings.min_lease_ttl)?;
        let store = Store::open_with_index(storage.clone(), &mut leases, index)?;
        let alarms = Alarms::load(&*storage)?;
        let members = Members::load(&*storage)?;
        let mut auth = Auth::load(&*storage)?;
        let v2 = Arc::new(v2::Store::load(&*storage)?);
        let limits = Arc::new(stored_limits::Table::load(&*storage)?);
        let mut batch = WriteBatch::default();
        auth.initialize(&mut batch);
        let applied_index = read_meta_number(&*storage, APPLIED_INDEX_KEY)?;
        let applied_term = read_meta_number(&*storage, APPLIED_TERM_KEY)?;
        let epoch = storage.get(Bucket::Meta, EPOCH_KEY)?;
        let links = storage.get(Bucket::Meta, EPOCH_LINKS_KEY)?;
        let epochs = Epochs::decode(epoch.as_deref(), links.as_deref(), applied_index);
        Ok(Self {
            storage,
            store,
            leases,
            alarms,
            members,
            auth,
            v2,
            limits,
            settings,
            applied_index,
            applied_term,
            epochs,
            last_unmarked_index: 0,
            batch,
            stored_index: applied_index,
            stored_term: applied_term,
            effects: Effects::default(),
            compact_waiters: Vec::new(),
            has_new_hash: false,
        })
    }

    /// Switches to another storage, which must have the same content.
    pub fn use_storage(&mut self, storage: Arc<dyn Storage>) {
        debug_assert_eq!(
            read_meta_number(&*storage, APPLIED_INDEX_KEY).ok(),
            Some(self.stored_index),
            "the new storage must contain the state of this core"
        );
        self.store.use_storage(storage.clone());
        self.storage = storage;
    }

    pub fn applied_index(&self) -> u64 {
        self.applied_index
    }

    /// Returns the revision after all applied entries, including entries that are not committed to the store yet.
    pub(super) fn revision(&self) -> i64 {
        self.store.revision()
    }

    /// See [`Store::is_newest_revision_large`].
    pub(super) fn is_newest_revision_large(&self) -> bool {
        self.store.is_newest_revision_large()
    }

    /// Keeps the rows of `view` readable after a compaction or a snapshot. See [`PinnedView::new`].
    pub(super) fn pin(&self, view: &View) -> PinnedView {
        PinnedView::new(view.kv.clone(), self.storage.clone())
    }

    /// Returns whether the key index could be saved now. See [`mvcc::View::cleaned_revision`].
    pub(super) fn has_saveable_index(&self) -> bool {
        self.store.cleaned_revision().is_some()
    }

    pub(super) fn backlog(&self) -> Backlog {
        self.storage.backlog()
    }

    pub fn members(&self) -> &Members {
        &self.members
    }

    /// Applies a committed entry. Returns `None` if it is empty, is a membership change, or was applied before.
    pub fn apply(&mut self, entry: CommittedEntry) -> Option<AppliedRequest> {
        // Decoding a deeply nested request needs a large stack. Skip that precaution for this member's own requests:
        // they are already decoded, and never nested deeply.
        if let Some(ticket) = &entry.ticket
            && ticket.request.is_some()
        {
            return self.apply_entry(entry);
        }
        let data = entry.data.clone();
        with_enough_stack(&data, || self.apply_entry(entry))
    }

    fn apply_entry(&mut self, entry: CommittedEntry) -> Option<AppliedRequest> {
        if entry.index <= self.applied_index {
            self.skip_applied_entry(entry);
            return None;
        }
        assert_eq!(entry.index, self.applied_index + 1, "gap in the committed log");
        assert!(entry.term >= self.applied_term, "the terms of committed entries must not decrease");
        let is_new_term = entry.term > self.applied_term;
        self.applied_index = entry.index;
        self.applied_term = entry.term;
        if let Some(machine) = sim::machine() {
            machine.on_applied(entry.index, entry.term, entry.is_conf_change, &entry.data);
        }

        if entry.is_conf_change {
            self.epochs.add(&entry, is_new_term, &mut self.batch);
            self.apply_conf_change(entry);
            return None;
        }
        // Each leader starts its term with an empty entry.
        if entry.data.is_empty() && entry.ticket.is_none() {
            self.epochs.add(&entry, is_new_term, &mut self.batch);
            return None;
        }
        Some(self.apply_request(entry, is_new_term))
    }

    /// Handles an entry whose effect is already in the store. This happens when raft dispatches entries again after a
    /// restart, or when a snapshot is installed while older entries are still queued. The store does not have the
    /// result of the request, so a waiting caller gets a timeout.
    fn skip_applied_entry(&mut self, entry: CommittedEntry) {
        let answer = entry.ticket.map(|ticket| (ticket.reply, Err(Error::Timeout)));
        if entry.is_conf_change {
            // Raft waits for a notice after each membership change, even if nothing has changed.
            self.set_conf_changed(ConfChanged { index: entry.index, change: None, answer });
        } else if let Some(answer) = answer {
            self.effects.answers.push(answer);
        }
    }

    /// Executes the request in `entry`, and queues the answer if its caller is on this member.
    fn apply_request(&mut self, mut entry: CommittedEntry, is_new_term: bool) -> AppliedRequest {
        let mut own_request = None;
        let mut caller = None;
        if let Some(ticket) = entry.ticket.take() {
            own_request = ticket.request;
            caller = Some(ticket.reply);
        }
        let logged = match own_request {
            Some(logged) => *logged,
            None => decode_request(&entry),
        };
        match logged.request {
            Request::ClusterMemberAttrSet(_) => self.epochs.add_published_name(&entry, &mut self.batch),
            _ => self.epochs.add(&entry, is_new_term, &mut self.batch),
        }

        let kind = logged.request.kind();
        let is_physical = is_physical_compaction(&logged.request);
        // Without a waiting caller, the store skips the reads that only the response needs. This is safe, because a
        // caller that has stopped waiting never waits again.
        let has_caller = caller.as_ref().is_some_and(ReplySender::is_awaited);
        let outcome = self.execute(logged, entry.index, has_caller);
        let succeeded = outcome.is_ok();

        if let Some(reply) = caller {
            if is_physical && matches!(outcome, Ok(_) | Err(Error::Compacted)) {
                // The error `Compacted` means that the revision was already compacted. The caller then waits, too,
                // because the earlier compaction may still have to delete obsolete rows. etcd does the same.
                self.compact_waiters.push((reply, outcome));
            } else {
                self.effects.answers.push((reply, outcome));
            }
        }
        AppliedRequest { kind, succeeded }
    }

    /// Checks whether a request is allowed, and executes it. `has_caller` means that a caller waits for the response.
    fn execute(&mut self, logged: LoggedRequest, index: u64, has_caller: bool) -> Outcome {
        let LoggedRequest { header, request, mark } = logged;
        if let Request::V2(request) = &request
            && self.v2.index() == 0
            && request.supported_by.is_empty()
        {
            // The first write to actd's v2 keys contains the list `supported_by`: the members that support these keys.
            // If the list is missing, an older release of etcd has written the request into the log. It has no effect,
            // because actd ignores etcd's v2 keys.
            return request.outcome(Ok::<_, Error>(None));
        }

        let access = self.auth.access_for_entry(&header, self.leases.current_set());
        let needs = rules::needs(&request, &access);
        needs.permission?;
        self.check_alarms(&needs)?;
        self.request_alarm_if_full(needs.bytes);
        if mark.is_none() && request.depends_on_settings() {
            self.last_unmarked_index = index;
        }

        let auth = &mut self.auth;
        let batch = &mut self.batch;
        match request {
            Request::Put(put) => {
                let result = self.store.put(&put, &mut self.leases, has_caller);
                put.outcome(result.map_err(|e| refusal(e, index)))
            }
            Request::Txn(txn) => {
                let result = self.store.txn(&txn, &mut self.leases, has_caller);
                if let Ok(response) = &result
                    && !response.succeeded
                    && let [compare] = &txn.compare[..]
                    && compare.range_end.is_empty()
                {
                    self.effects.hints.extend(Hint::after_conflict(&compare.key, self.store.revision()));
                }
                txn.outcome(result.map_err(|e| refusal(e, index)))
            }
            Request::DeleteRange(delete) => {
                let result = self.store.delete_range(&delete, &mut self.leases, has_caller);
                delete.outcome(result.map_err(|e| refusal(e, index)))
            }
            Request::Compaction(compaction) => {
                let compacted = self.store.compact(compaction.revision).map_err(|e| refusal(e, index));
                let header = self.response_header();
                compaction.outcome(compacted.map(|()| pb::CompactionResponse { header }))
            }
            Request::LeaseGrant(grant) => grant.outcome(self.grant_lease(&grant, mark)),
            Request::LeaseRevoke(revoke) => revoke.outcome(self.revoke_lease(revoke.id)),
            Request::LeaseCheckpoint(checkpoint) => {
                self.set_lease_checkpoints(&checkpoint, mark);
                checkpoint.outcome(DONE)
            }
            Request::Alarm(alarm) => alarm.outcome(self.apply_alarm_request(&alarm)),
            Request::ClusterVersionSet(set) => {
                if let Err(e) = self.members.set_cluster_version(&set, self.settings.release, batch) {
                    cannot_apply(index, &e);
                }
                set.outcome(DONE)
            }
            Request::ClusterMemberAttrSet(set) => {
                // Check this first: after `set_attributes`, the cluster no longer counts as new.
                if self.members.is_new() {
                    self.effects.first_request_id.get_or_insert(header.id);
                }
                if let Err(e) = self.members.set_attributes(&set, batch) {
                    cannot_apply(index, &e);
                }
                set.outcome(DONE)
            }
            Request::DowngradeInfoSet(set) => {
                self.members.set_downgrade(&set, batch);
                set.outcome(DONE)
            }
            Request::LimitChange(change) => {
                // Refuse the change if users or roles have changed since the proposal. The proposing member may have
                // checked a password that is no longer valid.
                auth.check_unchanged(header.auth_revision)?;
                Arc::make_mut(&mut self.limits).apply(&change, index);
                batch.put(Bucket::Meta, LIMITS_KEY, self.limits.encode());
                change.outcome(DONE)
            }
            Request::Authenticate(login) => login.outcome(self.log_in(&login, index)),
            Request::AuthEnable(enable) => enable.outcome(auth.enable(batch)),
            Request::AuthDisable(disable) => {
                auth.disable(batch);
                self.effects.token_changes.push(TokenChange::Cleared);
                disable.outcome(DONE)
            }
            Request::AuthUserAdd(add) => add.outcome(auth.add_user(&add, header.id, batch)),
            Request::AuthUserDelete(delete) => {
                let deleted = auth.delete_user(&delete.name, batch);
                if deleted.is_ok() {
                    self.revoke_tokens(delete.name.clone());
                }
                delete.outcome(deleted)
            }
            Request::AuthUserChangePassword(change) => {
                let changed = auth.change_password(&change, header.id, batch);
                if changed.is_ok() {
                    self.revoke_tokens(change.name.clone());
                }
                change.outcome(changed)
            }
            Request::AuthUserGrantRole(grant) => grant.outcome(auth.grant_role(&grant, batch)),
            Request::AuthUserRevokeRole(revoke) => revoke.outcome(auth.revoke_role(&revoke, batch)),
            Request::AuthRoleAdd(add) => add.outcome(auth.add_role(&add.name, batch)),
            Request::AuthRoleDelete(delete) => delete.outcome(auth.delete_role(&delete.role, batch)),
            Request::AuthRoleGrantPermission(grant) => grant.outcome(auth.grant_permission(&grant, batch)),
            Request::AuthRoleRevokePermission(revoke) => revoke.outcome(auth.revoke_permission(&revoke, batch)),
            Request::V2(request) => request.outcome(self.apply_v2(&request)),
            // These requests only read, so they have no effect.
            Request::Range(request) => request.outcome(DONE),
            Request::AuthStatus(request) => request.outcome(DONE),
            Request::AuthUserGet(request) => request.outcome(DONE),
            Request::AuthUserList(request) => request.outcome(DONE),
            Request::AuthRoleGet(request) => request.outcome(DONE),
            Request::AuthRoleList(request) => request.outcome(DONE),
            Request::DowngradeVersionTest(request) => request.outcome(DONE),
        }
    }

    fn apply_v2(&mut self, request: &v2::Request) -> Result<Option<Arc<v2::Event>>, v2::Error> {
        // The first write of a v2 key is allowed only if all members support v2 keys. Check the members again here,
        // because a member may have been added since the proposal.
        let is_first = self.v2.index() == 0;
        if is_first && self.members.iter().any(|member| !request.supported_by.contains(&member.id)) {
            return Err(v2::Error::new(v2::ErrorCode::Raft, "the members have changed; try again"));
        }
        Arc::make_mut(&mut self.v2).apply(request, &mut self.batch)
    }

    fn revoke_tokens(&mut self, user: String) {
        self.effects.token_changes.push(TokenChange::Revoked { user });
    }

    fn set_lease_checkpoints(&mut self, request: &pb::LeaseCheckpointRequest, mark: Option<Mark>) {
        let is_requested = match mark {
            Some(mark) => mark.persist_lease_checkpoints,
            None => self.settings.persist_lease_checkpoints,
        };
        // A cluster has a storage version from 3.6 on, and then always stores checkpoints.
        let persist = is_requested || self.members.storage_version().is_some();
        for checkpoint in &request.checkpoints {
            // This fails only if the lease does not exist anymore, and then it needs no checkpoint.
            let _ = self.leases.checkpoint(checkpoint.id, checkpoint.remaining_ttl, persist, &mut self.batch);
        }
    }

    /// Checks whether an active alarm forbids a request.
    fn check_alarms(&self, needs: &Needs) -> Result<(), Error> {
        if self.alarms.is_empty() {
            return Ok(());
        }
        if self.alarms.is_active(pb::AlarmType::Corrupt) && needs.intact_data {
            return Err(Error::Corrupt);
        }
        if self.alarms.is_active(pb::AlarmType::Nospace) && needs.bytes > 0 {
            return Err(Error::NoSpace);
        }
        Ok(())
    }

    /// Requests a NOSPACE alarm if the store would get too large with `cost` more bytes. The current request is
    /// executed in any case.
    fn request_alarm_if_full(&mut self, cost: u64) {
        if let Some(quota) = self.settings.quota_bytes
            && cost > 0
            && self.store.sizes().total + self.v2.bytes() + cost >= quota
        {
            self.effects.needs_space_alarm = true;
        }
    }

    /// Returns whether four fifths of the quota are used. A compaction must then free its space quickly.
    pub(crate) fn is_nearly_full(&self) -> bool {
        let Some(quota) = self.settings.quota_bytes else { return false };
        self.store.sizes().total >= quota / 5 * 4
    }

    fn response_header(&self) -> Option<pb::ResponseHeader> {
        Some(pb::ResponseHeader { revision: self.store.revision(), ..Default::default() })
    }

    /// Creates a login token for a user. The member that proposed the login has already checked the password.
    fn log_in(&mut self, login: &pb::InternalAuthenticateRequest, index: u64) -> Result<NewToken, auth::Error> {
        if !self.auth.is_enabled() {
            return Err(auth::Error::NotEnabled);
        }
        let user = self.auth.user(&login.name).ok_or(auth::Error::LoginFailed)?;
        if let Some(options) = user.options
            && options.no_password
        {
            return Err(auth::Error::LoginFailed);
        }
        // All members must create the same token, including those that run etcd. The token ends with a log index: up to
        // etcd 3.4 the index of the login entry, since etcd 3.5 the index of the previous entry.
        let token_index = match self.members.cluster_version() {
            Some(version) if version < Version::new(3, 5, 0) => index,
            _ => index - 1,
        };
        let token = format!("{}.{token_index}", login.simple_token);
        self.effects.token_changes.push(TokenChange::Issued { token: token.clone(), user: login.name.clone() });
        Ok(NewToken { token, auth_revision: self.auth.revision() })
    }

    fn grant_lease(
        &mut self,
        grant: &pb::LeaseGrantRequest,
        mark: Option<Mark>,
    ) -> Result<pb::LeaseGrantResponse, Error> {
        // A mark carries the minimum TTL of the proposing member. All members use that minimum instead of their own
        // setting, so they all grant the same TTL.
        let granted = match mark {
            Some(mark) => self.leases.grant_exactly(grant.id, grant.ttl.max(mark.min_lease_ttl), &mut self.batch),
            None => self.leases.grant(grant.id, grant.ttl, &mut self.batch),
        };
        let ttl = granted.map_err(|e| match e {
            lease::Error::TtlTooLarge => Error::LeaseTtlTooLarge,
            lease::Error::Exists => Error::LeaseExists,
            lease::Error::NotFound => Error::LeaseNotFound,
        })?;
        self.effects.lease_notices.push(LeaseNotice::Granted { id: grant.id, ttl });
        Ok(pb::LeaseGrantResponse { header: self.response_header(), id: grant.id, ttl, error: String::new() })
    }

    fn revoke_lease(&mut self, id: i64) -> Result<pb::LeaseRevokeResponse, Error> {
        let mut keys = self.leases.revoke(id, &mut self.batch).map_err(|_| Error::LeaseNotFound)?;
        sim::plant_bug!(DifferentDeletionOrder if self.settings.member_id.is_multiple_of(2), keys.reverse());
        self.store.delete_keys(&keys, &mut self.leases);
        self.effects.lease_notices.push(LeaseNotice::Revoked { id });
        Ok(pb::LeaseRevokeResponse { header: self.response_header() })
    }

    fn apply_alarm_request(&mut self, request: &pb::AlarmRequest) -> Result<pb::AlarmResponse, Error> {
        let alarms = match AlarmAction::try_from(request.action) {
            Ok(AlarmAction::Get) => self.alarms.list(request.alarm),
            Ok(AlarmAction::Activate) => self.alarms.activate(request.member_id, request.alarm, &mut self.batch),
            Ok(AlarmAction::Deactivate) => self.alarms.deactivate(request.member_id, request.alarm, &mut self.batch),
            Err(_) => return Err(Error::UnknownAlarmAction(request.action)),
        };
        Ok(pb::AlarmResponse { header: self.response_header(), alarms })
    }

    fn apply_conf_change(&mut self, entry: CommittedEntry) {
        let logged = raftpb::ConfChange::decode(entry.data.clone()).unwrap_or_else(|e| cannot_apply(entry.index, &e));
        let member_change = MemberChange::decode(&logged).unwrap_or_else(|e| cannot_apply(entry.index, &e));
        let is_marked = matches!(member_change, MemberChange::AddWithLimit { .. });
        if !is_marked {
            self.last_unmarked_index = entry.index;
        }

        let result = self.members.apply(member_change, self.settings.max_learners, &mut self.batch);
        // Raft gets a notice in any case. If the membership change was refused, `change` stays `None`, so that raft
        // keeps its configuration.
        let mut change = None;
        if result.is_ok() {
            let node_id = logged.node_id.unwrap_or(0);
            change = Some((logged.r#type(), node_id));
        }
        let outcome = match result {
            Ok(()) => Ok(Response::Members(self.members.clone())),
            Err(refusal) => Err(Error::Member(refusal)),
        };
        // The answer goes through raft, so that the caller gets it only when raft knows the change.
        let mut answer = entry.ticket.map(|ticket| (ticket.reply, outcome));
        sim::plant_bug!(MemberChangeAnsweredTooEarly, self.effects.answers.extend(answer.take()));
        self.set_conf_changed(ConfChanged { index: entry.index, change, answer });
    }

    fn set_conf_changed(&mut self, changed: ConfChanged) {
        let previous = self.effects.conf_changed.replace(changed);
        assert!(previous.is_none(), "raft must not dispatch further entries before a membership change is applied");
    }

    /// Copies the hashes of compactions from `old_core`. Must be called when this core replaces `old_core`.
    pub(crate) fn inherit_hashes(&mut self, old_core: &Self) {
        self.store.inherit_hashes(&old_core.store);
        sim::plant_bug!(SnapshotKeepsOldUsers, self.auth = old_core.auth.clone());
    }

    /// Returns the answers for all callers that still wait for a compaction. Must be called when the core of a snapshot
    /// replaces this core, or these callers would get no answer.
    pub(crate) fn into_answers(self) -> impl Iterator<Item = (ReplySender, Outcome)> {
        self.compact_waiters.into_iter()
    }

    /// Returns how much of the clean-up after a compaction is done, see [`mvcc::Store::clean_up_progress`].
    pub(crate) fn clean_up_progress(&self) -> f64 {
        self.store.clean_up_progress()
    }

    /// Returns whether a compaction still has to delete obsolete rows.
    pub fn is_cleaning(&self) -> bool {
        self.store.is_cleaning()
    }

    /// Returns whether a compaction still has to delete obsolete rows or to compute its hash.
    pub fn is_compacting(&self) -> bool {
        self.store.is_compacting()
    }

    /// Returns the job that computes the hash of a new compaction. Call this function after [`Self::commit`] has stored
    /// the compaction, and before [`Self::delete_obsolete_rows`].
    pub(crate) fn take_hash_job(&mut self) -> Option<CompactionHashJob> {
        self.store.take_hash_job()
    }

    /// Stores the hash of a compaction. `hash` is `None` if the job that computes it has failed.
    pub(crate) fn finish_hash_job(&mut self, hash: Option<HashKv>) {
        self.store.finish_hash_job(hash);
        self.has_new_hash = true;
    }

    /// Checks up to `keys` keys for obsolete rows, or deletes rows that earlier calls have found. Call this function
    /// only after a view that includes the compaction was published: if a reader with an older view does not find a
    /// deleted row, it reads again from the newest view, which must include the compaction.
    pub fn delete_obsolete_rows(&mut self, keys: usize) {
        self.store.delete_obsolete_rows(keys);
    }

    /// Commits the current batch and returns its effects. Returns `None` if there is nothing to commit. If the commit
    /// fails, no request of the batch may be acknowledged.
    pub fn commit(&mut self) -> Result<Option<Effects>, crate::storage::Error> {
        self.commit_and_copy(false)
    }

    /// Like [`Self::commit`]. If `copies_batch` is set, the effects contain the written rows.
    pub(crate) fn commit_and_copy(&mut self, copies_batch: bool) -> Result<Option<Effects>, crate::storage::Error> {
        let (mut batch, changes) = self.store.take_batch();
        // Check that the changes end at the store's revision. Skip the check after a large revision (one that deletes
        // very many keys), because `changes` leaves it out.
        if let Some(newest) = changes.last()
            && !self.store.is_newest_revision_large()
        {
            assert_eq!(
                newest.revision.main,
                self.store.revision(),
                "the newest change must have the revision of the store"
            );
        }
        batch.writes.append(&mut self.batch.writes);
        let has_applied = self.applied_index != self.stored_index;
        let has_answers = self.effects.conf_changed.is_some() || !self.effects.answers.is_empty();
        let needs_commit = has_applied || !batch.is_empty() || has_answers || self.has_new_hash;
        if !needs_commit {
            return Ok(None);
        }

        sim::plant_bug!(AppliedIndexBeforeData if has_applied, {
            let mut meta = WriteBatch::default();
            meta.put(Bucket::Meta, APPLIED_INDEX_KEY, Bytes::copy_from_slice(&self.applied_index.to_be_bytes()));
            self.storage.commit(meta)?;
            // This fails while another checkpoint runs.
            let _ = self.storage.checkpoint();
        });
        sim::plant_bug!(DataWithoutAppliedIndex if self.store.is_cleaning(), let has_applied = false);
        // The applied index is in the same batch as the data. Otherwise a restart could skip or repeat entries.
        if has_applied {
            self.write_applied_position(&mut batch);
        }
        self.effects.batch = if copies_batch { Some(batch.clone()) } else { None };
        if !batch.is_empty() {
            self.storage.commit(batch)?;
        }
        // Record the applied index now, so that a restart does not forget the membership change. This is safe because
        // the log is durable up to this index: raft dispatches a membership change only when it is durable, and
        // dispatches no later entries with it.
        if self.effects.conf_changed.is_some() && has_applied {
            self.storage.record_applied(self.applied_index)?;
        }

        self.stored_index = self.applied_index;
        self.has_new_hash = false;
        self.store.on_batches_committed();
        let mut effects = std::mem::take(&mut self.effects);
        effects.changes = changes;
        effects.counts = self.store.take_counts();
        // While clients write, the computation of a compaction's hash is throttled and can take long. So answer the
        // callers of the compaction as soon as its obsolete rows are deleted, without waiting for the hash.
        let can_answer_without_hash = has_applied && !self.store.is_cleaning();
        if !self.store.is_compacting() || can_answer_without_hash {
            effects.answers.append(&mut self.compact_waiters);
        }
        Ok(Some(effects))
    }

    /// Adds the applied index to `batch`, with the epoch and the term that belong to it.
    fn write_applied_position(&mut self, batch: &mut WriteBatch) {
        batch.put(Bucket::Meta, APPLIED_INDEX_KEY, Bytes::copy_from_slice(&self.applied_index.to_be_bytes()));
        batch.applied_index = self.applied_index;
        self.epochs.write_state(batch);
        if self.stored_term != self.applied_term {
            self.stored_term = self.applied_term;
            batch.put(Bucket::Meta, APPLIED_TERM_KEY, Bytes::copy_from_slice(&self.applied_term.to_be_bytes()));
        }
    }

    /// Returns a view of the current state. All applied entries must already be in the store, so call [`Self::commit`]
    /// first.
    pub fn view(&self) -> View {
        assert_eq!(
            self.stored_index, self.applied_index,
            "a view must not contain entries that are not in the store yet"
        );
        View {
            kv: Arc::new(self.store.view()),
            leases: self.leases.current_set().clone(),
            alarms: self.alarms.clone(),
            members: self.members.clone(),
            auth: self.auth.clone(),
            v2: self.v2.clone(),
            limits: self.limits.clone(),
            applied_index: self.applied_index,
            applied_term: self.applied_term,
            epochs: self.epochs.clone(),
            last_unmarked_index: self.last_unmarked_index,
        }
    }
}

/// Returns the error for the caller of a refused request. All members refuse the request with the same error.
///
/// If the store of this member cannot be read, this is no refusal: the other members have executed the request. So the
/// process ends, before the entry counts as applied. After a restart, the entry is applied again.
fn refusal(error: mvcc::Error, index: u64) -> Error {
    match Error::try_from(error) {
        Ok(refusal) => refusal,
        Err(e) => {
            sim::plant_bug!(FailedReadRefusesWrite, return Error::Timeout);
            cannot_apply(index, &e)
        }
    }
}

/// Decodes the request in an entry. Ends the process if this fails, because an entry must never be skipped.
fn decode_request(entry: &CommittedEntry) -> LoggedRequest {
    let logged = LoggedRequest::decode(&entry.data).unwrap_or_else(|e| cannot_apply(entry.index, &e));
    sim::plant_bug!(UncheckedTxnRevisions, return without_ranges(logged));
    logged
}

/// Ends the process, because this member cannot apply an entry that the other members apply.
fn cannot_apply(index: u64, reason: &dyn Display) -> ! {
    panic!("cannot apply log entry {index}: {reason}")
}

/// Returns whether the caller of a request waits until all obsolete rows are deleted.
fn is_physical_compaction(request: &Request) -> bool {
    matches!(request, Request::Compaction(compaction) if compaction.physical)
}

/// Removes all ranges from a transaction, so that their revisions are not checked. This simulates
/// [`sim::Bug::UncheckedTxnRevisions`].
fn without_ranges(mut logged: LoggedRequest) -> LoggedRequest {
    use pb::request_op::Request::RequestRange;
    if let Request::Txn(txn) = &mut logged.request {
        for ops in [&mut txn.success, &mut txn.failure] {
            ops.retain(|op| !matches!(op.request, Some(RequestRange(_))));
        }
    }
    logged
}

/// Reads a number from `Bucket::Meta`. Returns 0 if the row does not exist.
pub fn read_meta_number(storage: &dyn Storage, key: &[u8]) -> Result<u64, crate::storage::Error> {
    let Some(row) = storage.get(Bucket::Meta, key)? else { return Ok(0) };
    let Ok(bytes) = <[u8; 8]>::try_from(&row[..]) else {
        let name = String::from_utf8_lossy(key);
        let reason = format!("row {name} of the meta bucket has {} bytes instead of 8", row.len());
        return Err(crate::storage::Error::Fatal(reason));
    };
    Ok(u64::from_be_bytes(bytes))
}
