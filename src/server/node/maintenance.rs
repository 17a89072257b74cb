//! Status, alarms, hashes, defragmentation, transfer of leadership, and downgrades. Downloads are in `api::download`,
//! because their response is a stream.

use std::{
    sync::{Arc, atomic::Ordering::Relaxed},
    time::{Duration, Instant},
};

use actd_client::pb::{
    etcdserverpb::{
        AlarmRequest, AlarmResponse, AlarmType, DefragmentRequest, DefragmentResponse, DowngradeInfo, DowngradeRequest,
        DowngradeResponse, HashKvRequest, HashKvResponse, HashRequest, HashResponse, MoveLeaderRequest,
        MoveLeaderResponse, StatusRequest, StatusResponse, alarm_request::AlarmAction,
        downgrade_request::DowngradeAction,
    },
    membershippb::DowngradeInfoSetRequest,
};
use actd_kit::{
    actor::{
        Gate,
        threads::{self, Pacer},
    },
    metrics::InProgress,
};
use actd_replica::raft;
use actd_store::{
    apply::{self, ApplySender, View},
    cluster::{Version, version::ETCD_VERSION},
    mvcc::hash::{self, HashKv},
    request,
    writer::StoreWriter,
};
use tokio::sync::oneshot;

use super::{Caller, Error, Invalid, LocalMember, Membership, audit};

/// The quota that `Status` returns if none is configured.
const DEFAULT_QUOTA: i64 = 2 << 30;

/// While clients write, [`Maintenance::hash_kv_slowly`] pauses for this time after each millisecond of work.
const SLOW_HASH_PAUSE: Duration = Duration::from_millis(9);
/// Maximum sum of these pauses. A new compaction makes the hash useless, so it must not take too long.
const SLOW_HASH_PAUSES_MAX: Duration = Duration::from_secs(60);

pub struct Maintenance {
    pub(super) local: Arc<LocalMember>,
    pub(super) members: Arc<Membership>,
    pub apply: ApplySender,
    pub store_writer: StoreWriter,
}

impl Maintenance {
    pub async fn alarm(&self, caller: &Caller, request: AlarmRequest) -> Result<AlarmResponse, Error> {
        if request.action == AlarmAction::Get as i32 {
            self.local.require_user(caller).await?
        } else {
            self.local.require_root(caller).await?
        }
        if AlarmAction::try_from(request.action).is_err() {
            return Err(request::Error::UnknownAlarmAction(request.action).into());
        }
        self.local.propose(caller, request).await
    }

    pub async fn status(&self, caller: &Caller, _: StatusRequest) -> Result<StatusResponse, Error> {
        self.local.require_user(caller).await?;
        let view = self.local.view.load_full();
        let raft = self.local.raft_status.read();
        let mut errors = Vec::new();
        if raft.leader == 0 {
            errors.push("etcdserver: no leader".to_owned());
        }
        for alarm in view.alarms.list(AlarmType::None as i32) {
            let kind = AlarmType::try_from(alarm.alarm).map_or("UNKNOWN", |kind| kind.as_str_name());
            errors.push(format!("memberID:{} alarm:{kind}", alarm.member_id));
        }
        let downgrade = view.members.downgrade();
        let quota = self.local.settings.configured_quota_bytes;
        Ok(StatusResponse {
            header: Some(self.local.header_of(&view)),
            version: ETCD_VERSION.to_owned(),
            db_size: view.store_bytes().cast_signed(),
            db_size_in_use: (view.kv.sizes.in_use + view.v2.bytes()).cast_signed(),
            leader: raft.leader,
            raft_index: raft.commit.max(view.applied_index),
            raft_term: raft.term,
            raft_applied_index: view.applied_index,
            errors,
            is_learner: raft.is_learner,
            storage_version: view.members.storage_version().map_or_else(String::new, |v| v.to_string()),
            db_size_quota: if quota == 0 { DEFAULT_QUOTA } else { quota },
            downgrade_info: Some(DowngradeInfo {
                enabled: downgrade.enabled,
                target_version: downgrade.target_version.clone(),
            }),
        })
    }

    pub async fn defragment(&self, caller: &Caller, _: DefragmentRequest) -> Result<DefragmentResponse, Error> {
        self.local.require_root(caller).await?;
        audit::record_administration(self.local.accounts(), caller, "Defragment");
        let began = Instant::now();
        let _running = InProgress::start(&self.local.metrics.defragments_running);
        // Wait until the applier has deleted all rows that compactions have made obsolete.
        let (done, rows_deleted) = oneshot::channel();
        if !self.apply.control(apply::Control::Defragment(done)) || rows_deleted.await.is_err() {
            return Err(request::Error::Stopped.into());
        }
        self.local.metrics.defragment_times.record(began.elapsed());
        // The space of these rows on disk is freed in the background, which blocks no request.
        self.local.defragmentations.fetch_add(1, Relaxed);
        self.store_writer.defragment();
        Ok(DefragmentResponse { header: None })
    }

    pub async fn hash(&self, caller: &Caller, _: HashRequest) -> Result<HashResponse, Error> {
        self.local.require_root(caller).await?;
        let local = self.local.clone();
        let began = Instant::now();
        let hashed =
            self.local.limits.client_hashes.run_blocking(move || hash::hash_all_buckets(&*local.storage)).await;
        let hash = hashed.map_err(|e| Error::Storage(e.to_string()))??;
        self.local.metrics.hash_times.record(began.elapsed());
        Ok(HashResponse { header: Some(self.local.header_of(&self.local.view.load())), hash })
    }

    pub async fn hash_kv(&self, caller: &Caller, request: HashKvRequest) -> Result<HashKvResponse, Error> {
        self.local.require_root(caller).await?;
        let (view, hash_kv) = self.hash_kv_at(&self.local.limits.client_hashes, request.revision).await?;
        Ok(HashKvResponse {
            header: Some(self.local.header_of(&view)),
            hash: hash_kv.hash,
            compact_revision: hash_kv.compact_revision,
            hash_revision: hash_kv.hash_revision,
        })
    }

    pub async fn move_leader(
        &self,
        caller: &Caller,
        MoveLeaderRequest { target_id: target }: MoveLeaderRequest,
    ) -> Result<MoveLeaderResponse, Error> {
        self.local.require_root(caller).await?;
        if !self.local.raft_status.read().is_leader {
            return Err(request::Error::NotLeader.into());
        }
        if self.local.view.load().members.get(target).is_none_or(|member| member.is_learner) {
            return Err(Error::BadTransferee);
        }
        audit::record_administration(self.local.accounts(), caller, "MoveLeader");
        if target != self.local.settings.member_id {
            let cause = raft::ChangeCause::Operator;
            self.local.raft.control(raft::Control::TransferLeadership { to: target, cause });
            // This wait has no timeout. It ends early only if the client cancels the call (M-39).
            self.local.raft_status.until(|now| now.leader == target).await;
        }
        Ok(MoveLeaderResponse { header: None })
    }

    pub async fn downgrade(&self, caller: &Caller, request: DowngradeRequest) -> Result<DowngradeResponse, Error> {
        self.local.require_root(caller).await?;
        match DowngradeAction::try_from(request.action).map_err(|_| Invalid::DowngradeAction)? {
            // Clients may send this request even if no downgrade is in progress (C-40). The same request completes an
            // upgrade: `actdctl cluster finish` sends it.
            DowngradeAction::Cancel => {
                if !self.local.may_have_members_older_than(Version::RELEASE_3_5) {
                    self.set_downgrade(caller, None).await?;
                }
                self.members.finish_upgrade().await?;
            }
            DowngradeAction::Validate => _ = self.downgrade_target(caller, &request.version).await?,
            DowngradeAction::Enable => {
                let target = self.downgrade_target(caller, &request.version).await?;
                self.set_downgrade(caller, Some(target)).await?;
            }
        }
        let view = self.local.view.load_full();
        let version = view.members.cluster_version().map_or_else(String::new, |v| format!("{}.{}", v.major, v.minor));
        Ok(DowngradeResponse { header: Some(self.local.header_of(&view)), version })
    }

    /// Parses and checks the target version of a downgrade (C-38, C-39).
    async fn downgrade_target(&self, caller: &Caller, text: &str) -> Result<Version, Error> {
        let full = if text.split('.').count() == 2 { format!("{text}.0") } else { text.to_owned() };
        let target: Version = full.parse().map_err(|_| Invalid::DowngradeFormat)?;
        let target = target.cluster_version();
        let view = self.local.linearizable_view(caller).await?;
        let current = view.members.cluster_version().ok_or(Error::NoClusterVersion)?;
        // Members of releases before 3.5 cannot read the request that starts a downgrade.
        if !target.is_one_minor_below(current) || self.local.may_have_members_older_than(Version::RELEASE_3_5) {
            return Err(Invalid::DowngradeTarget.into());
        }
        if view.members.downgrade().enabled {
            return Err(Error::DowngradeInProgress);
        }
        Ok(target)
    }

    /// Starts a downgrade to the version `target`. If `target` is `None`, cancels the current downgrade.
    async fn set_downgrade(&self, caller: &Caller, target: Option<Version>) -> Result<(), Error> {
        let ver = target.map_or_else(String::new, |version| version.to_string());
        let job = DowngradeInfoSetRequest { enabled: target.is_some(), ver };
        self.local.propose(caller, job).await
    }

    /// Returns the hash of all data up to `revision`, and the view from which the hash was computed. Clients and other
    /// members compare these hashes. `threads` limits how many hashes are computed at once.
    pub(crate) async fn hash_kv_at(&self, threads: &Gate, revision: i64) -> Result<(Arc<View>, HashKv), Error> {
        let view = self.local.view.load_full();
        if let Some(saved) = view.kv.hashes.find_by_revision(revision) {
            return Ok((view, saved));
        }
        let local = self.local.clone();
        let scan = move || {
            let began = Instant::now();
            let view = local.view.load_full();
            let result = local.read(view, |view| hash::hash_kv(&view.kv, &*local.storage, revision));
            if result.is_ok() {
                local.metrics.hash_at_revision_times.record(began.elapsed());
            }
            result
        };
        Ok(threads.run_blocking(scan).await.map_err(|e| Error::Storage(e.to_string()))??)
    }

    /// Like [`Self::hash_kv_at`], but slowly, so that clients do not notice it. Never returns the saved hash of a
    /// compaction, because not all members have it, and a new hash of the same data can differ from it.
    pub(crate) async fn hash_kv_slowly(&self, revision: i64) -> Result<(Arc<View>, HashKv), Error> {
        let local = self.local.clone();
        let scan = move || {
            threads::lower_priority();
            let view = local.view.load_full();
            let mut pacer = Pacer::new(SLOW_HASH_PAUSE, SLOW_HASH_PAUSES_MAX);
            let mut pause = || pacer.step(|| local.view.load().applied_index);
            hash::compute_hash_kv_in_steps(&view.kv, &*local.storage, revision, &mut pause).map(|hash| (view, hash))
        };
        let hashed = self.local.limits.slow_hashes.run_blocking(scan).await;
        Ok(hashed.map_err(|e| Error::Storage(e.to_string()))??)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use actd_kit::actor::Mailbox;
    use actd_store::storage::{Bucket, Storage, WriteBatch};
    use futures_util::future::join_all;

    use super::*;
    use crate::node::test_support::test_node;

    #[test]
    fn long_reads_go_on_while_maintenance_is_blocked() {
        // The runtime of this test has fewer threads for blocking work than there are calls of each kind.
        const CALLS: usize = 4;
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        runtime.enable_all().max_blocking_threads(CALLS - 1).build().unwrap().block_on(async {
            let dir = tempfile::tempdir().unwrap();
            let (mut node, _mailbox) = test_node(dir.path());
            let (apply, mailbox) = Mailbox::new("apply", 1, 1);
            node.maintenance.apply = apply;
            let node = Arc::new(node);
            let storage = node.local.storage.load();
            // Hashes read this row from its file.
            let mut batch = WriteBatch::default();
            batch.put(Bucket::Key, actd_store::mvcc::Revision::new(1, 0).to_row_key(false), "");
            storage.commit(batch).and_then(|()| storage.checkpoint()).unwrap();
            // Opening a pipe waits until somebody opens it for writing.
            let table = std::fs::read_dir(dir.path().join("rows/keyspaces/1/tables")).unwrap().next().unwrap().unwrap();
            std::fs::remove_file(table.path()).unwrap();
            assert!(std::process::Command::new("mkfifo").arg(table.path()).status().unwrap().success());

            let applier = async {
                let mut replies = 0;
                while replies < CALLS {
                    if let Some(apply::Control::Defragment(done)) = mailbox.try_recv_control() {
                        done.send(()).unwrap();
                        replies += 1;
                    }
                    tokio::task::yield_now().await;
                }
            };
            let caller = &Caller::MEMBER;
            let calls = (0..CALLS).map(|_| node.maintenance.defragment(caller, DefragmentRequest {}));
            let (defragmented, ()) = tokio::join!(join_all(calls), applier);
            assert!(defragmented.iter().all(Result::is_ok));

            let hashes = join_all((0..CALLS).map(|_| node.maintenance.hash(caller, HashRequest {})));
            let revision_hashes =
                join_all((0..CALLS).map(|_| node.maintenance.hash_kv(caller, HashKvRequest { revision: 0 })));
            let rows = storage.clone();
            // Long reads also need a thread for blocking work.
            let read = tokio::task::spawn_blocking(move || rows.get(Bucket::Key, b"row"));
            let read = tokio::select! {
                biased;
                _ = async { tokio::join!(hashes, revision_hashes) } => panic!("hashes must wait for the file"),
                read = tokio::time::timeout(Duration::from_secs(10), read) => read,
            };
            let _pipe = std::fs::File::options().read(true).write(true).open(table.path()).unwrap();
            assert_eq!(read.expect("a read while maintenance is blocked").unwrap().unwrap(), None);
            drop(node);
            while Arc::strong_count(&storage) > 1 {
                // Threads of the cancelled calls still compute hashes. Wait until they end, before the directory is
                // deleted.
                tokio::task::yield_now().await;
            }
        });
    }
}
