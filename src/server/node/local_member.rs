//! This member, as its operations see it: its settings, its view, and its access to the cluster's log.
//!
//! All services of [`super::Node`] share one [`LocalMember`]. It has the three steps that they have in common:
//! `permissions.rs` identifies the caller and checks its permissions, `propose.rs` writes a request into the log, and
//! `views.rs` selects the view for a read.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64},
    },
    time::{Duration, Instant},
};

use actd_client::pb::etcdserverpb::ResponseHeader;
use actd_control::{accounts::Accounts, backup::BackupState, guard, monitor};
use actd_kit::actor::{LARGE_BYTES, placement::stop_actor};
use actd_replica::{
    peer::{MemberConnections, client::Client},
    raft::{self, RaftSender},
};
use actd_store::{
    apply::{View, ViewCell},
    auth::Logins,
    cluster::{
        Member, Version,
        ids::RequestIds,
        learners::{self, MarkSupport},
        upgrade,
    },
    memory_need::MemoryNeed,
    request,
    storage::CurrentStore,
};

use super::Error;
use crate::{
    admission::Limits,
    telemetry::{Metrics, stages::Ended},
};

/// The settings that the operations of a member need.
#[derive(Clone, Debug)]
pub struct Settings {
    pub cluster_id: u64,
    pub member_id: u64,
    pub max_request_bytes: usize,
    pub max_txn_ops: usize,
    /// Limit on the keys that one transaction visits.
    pub max_txn_keys: u64,
    /// Limit on the size of the store. `None` means no limit.
    pub quota_bytes: Option<u64>,
    /// The configured quota, which `Status` returns. 0 means the default.
    pub configured_quota_bytes: i64,
    /// Timeout of proposals and linearizable reads: 5 s plus two election timeouts.
    pub request_timeout: Duration,
    /// Minimum time to live of a lease in seconds.
    pub min_lease_ttl: i64,
    pub persist_lease_checkpoints: bool,
    pub strict_reconfig_check: bool,
    pub max_learners: usize,
    /// Whether this member is a standby, ready to replace a lost voter. Has no meaning while it is a voter itself.
    pub is_standby: bool,
    /// The name of this member's pod. `None` without `--discovery-kubernetes`.
    pub pod_name: Option<String>,
    pub election_timeout: Duration,
    /// Calls with a single response are logged if they take longer than this. Zero disables this log.
    pub slow_request_threshold: Duration,
    /// Whether a known lease is renewed although this member is still applying committed entries after half a second.
    pub fast_lease_keep_alive: bool,
    /// Whether the JSON gateway is enabled.
    pub gateway: bool,
    /// Whether `/debug/pprof/` is enabled.
    pub profiles: bool,
    /// Whether the v2 API is enabled.
    pub v2_api: bool,
    /// The flags that should be equal on all members, as this member reports them.
    pub common_flags: String,
    pub features: Vec<Feature>,
}

impl Settings {
    /// No row is larger than this.
    pub(crate) fn row_bytes_max(&self) -> usize {
        self.max_request_bytes.saturating_add(LARGE_BYTES)
    }
}

/// The state of a feature gate.
#[derive(Clone, Debug)]
pub struct Feature {
    pub name: &'static str,
    /// For example `BETA`.
    pub stage: &'static str,
    pub is_enabled: bool,
}

/// Only `node` can send to raft. Other modules propose, read and authorize through the methods.
pub struct LocalMember {
    pub(super) settings: Settings,
    /// The newest applied state.
    pub(super) view: ViewCell,
    pub(super) storage: Arc<CurrentStore>,
    pub(super) raft: RaftSender,
    pub(super) raft_status: Arc<raft::Status>,
    pub(super) limits: Limits,
    pub(super) accounts: Arc<Accounts>,
    pub(super) backup: Arc<BackupState>,
    /// The connections to other members.
    pub(super) member_connections: Arc<dyn MemberConnections>,
    /// Sends requests to other members.
    pub(super) peer_client: Client,
    /// Checks passwords and tokens, and remembers the results.
    pub(super) logins: Arc<Logins>,
    pub(super) request_ids: RequestIds,
    pub(super) guard: Arc<guard::Handle>,
    pub(super) monitor: Arc<monitor::Handle>,
    /// Whether this member stops or leaves its cluster. It tells the others, so that they choose another leader.
    pub(super) is_stopping: Arc<AtomicBool>,
    pub(super) removed: Arc<tokio::sync::SetOnce<()>>,
    pub(super) has_joined: Arc<tokio::sync::SetOnce<()>>,
    pub(super) metrics: Metrics,
    /// Counts the requests to defragment, so that lists can give up their old rows.
    pub(super) defragmentations: AtomicU64,
}

impl LocalMember {
    pub(crate) fn record_stages(&self, ended: &Ended<'_>) {
        self.metrics.stages.record(ended, &self.monitor, &self.accounts.prefixes);
    }

    pub(crate) fn monitor(&self) -> &monitor::Handle {
        &self.monitor
    }

    pub fn settings(&self) -> &Settings {
        &self.settings
    }

    pub fn view(&self) -> &ViewCell {
        &self.view
    }

    pub fn storage(&self) -> &Arc<CurrentStore> {
        &self.storage
    }

    pub fn raft_status(&self) -> &Arc<raft::Status> {
        &self.raft_status
    }

    pub fn limits(&self) -> &Limits {
        &self.limits
    }

    pub fn accounts(&self) -> &Arc<Accounts> {
        &self.accounts
    }

    pub fn backup(&self) -> &Arc<BackupState> {
        &self.backup
    }

    pub(crate) fn has_backup(&self) -> bool {
        self.backup.target.is_some()
    }

    pub(crate) fn memory_need(&self) -> MemoryNeed {
        MemoryNeed::of(&self.view.load(), self.has_backup())
    }

    pub(crate) fn member_connections(&self) -> &Arc<dyn MemberConnections> {
        &self.member_connections
    }

    pub fn peer_client(&self) -> &Client {
        &self.peer_client
    }

    pub fn metrics(&self) -> &Metrics {
        &self.metrics
    }

    #[cfg(test)]
    pub fn raft(&self) -> &RaftSender {
        &self.raft
    }

    /// Returns what the guard has published last.
    pub fn guard_state(&self) -> arc_swap::Guard<Arc<guard::State>> {
        self.guard.state()
    }

    /// Returns the reason if this member has stepped aside.
    pub fn refusal(&self) -> Option<&'static str> {
        self.guard.state().service.aside_for().map(guard::DiskFault::refusal)
    }

    pub(crate) fn is_disk_full(&self) -> bool {
        self.guard.state().is_disk_full
    }

    pub(crate) fn is_stopping(&self) -> bool {
        self.is_stopping.load(std::sync::atomic::Ordering::Relaxed)
    }

    /// Returns a copy of raft's state. Fails if raft has stopped.
    pub(crate) async fn inspect_raft(&self) -> Result<raft::Inspection, Error> {
        let (answer, inspected) = tokio::sync::oneshot::channel();
        self.raft.control(raft::Control::Inspect(answer));
        Ok(inspected.await.map_err(|_| request::Error::Stopped)?)
    }

    /// Returns false if raft still runs at `deadline`.
    pub(crate) async fn stop_raft(&self, deadline: Instant) -> bool {
        stop_actor(&self.raft, raft::Control::Stop, deadline).await
    }

    /// Creates a response header with the ids of this member and its cluster. If `revision` is 0, the header has no
    /// revision.
    pub fn header(&self, revision: i64, term: u64) -> ResponseHeader {
        ResponseHeader {
            cluster_id: self.settings.cluster_id,
            member_id: self.settings.member_id,
            revision,
            raft_term: term,
        }
    }

    pub(crate) fn header_of(&self, view: &View) -> ResponseHeader {
        self.header(view.kv.revision, self.raft_status.read().term)
    }

    /// Completes the header of a response. The applier has set only the revision.
    pub(super) fn complete_header(&self, header: &mut Option<ResponseHeader>) {
        let revision = header.as_ref().map_or(0, |header| header.revision);
        *header = Some(self.header(revision, self.raft_status.read().term));
    }

    /// Returns the time at which the current connection to the member `id` began, or `None` if there is no connection.
    pub fn connected_since(&self, id: u64) -> Option<Instant> {
        self.member_connections.connected_since(id)
    }

    /// Returns whether `member` is a learner that takes the place of a lost voter, as far as this member knows.
    pub fn is_standby(&self, member: &Member) -> bool {
        member.is_learner
            && if member.id == self.settings.member_id {
                self.settings.is_standby
            } else {
                self.member_connections.report(member.id).is_standby
            }
    }

    /// Returns whether each of `members` understands marks. Skips this member.
    pub(super) fn mark_support<'a>(&self, members: impl Iterator<Item = &'a Member>) -> Vec<MarkSupport> {
        let others = members.filter(|member| member.id != self.settings.member_id);
        learners::mark_support(others, |id| match self.member_connections.report(id).learners_max {
            Some(learners_max) => MarkSupport::UsesMarks { learners_max },
            None if self.connected_since(id).is_some() => MarkSupport::IgnoresMarks,
            None => MarkSupport::Unknown,
        })
    }

    /// Fails all pending and later writes and linearizable reads, because this member was removed.
    pub(crate) fn fail_requests(&self) {
        let _ = self.raft.send_unlimited(raft::Input::Removed);
    }

    /// Returns true if a member could be running a release older than `release`. In this case, do not propose entries
    /// that only `release` or newer releases can read: the process of the older member would end when it applies such
    /// an entry. Returns false if the cluster version is undecided.
    pub(super) fn may_have_members_older_than(&self, release: Version) -> bool {
        let version = self.view.load().members.cluster_version();
        version.is_some_and(|version| version > upgrade::UNDECIDED_VERSION && version < release)
    }
}
