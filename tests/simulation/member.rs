//! A simulated member: its disk and its store, which survive a crash, and its process, which does not. The process
//! consists of the real actors. Instead of threads, the scheduler in `world.rs` runs them.

use std::{
    cell::RefCell,
    collections::{BTreeMap, VecDeque},
    path::Path,
    rc::Rc,
    sync::{
        Arc, Mutex, MutexGuard, OnceLock,
        atomic::{AtomicBool, AtomicU64, Ordering},
        mpsc,
    },
    time::{Duration, Instant},
};

use actd_client::pb::{
    etcdserverpb::{LeaseCheckpoint, Metadata},
    raftpb,
};
use actd_kit::{
    actor::{Actor, Environment, Gate, Inbox, NoEffect, Sender, Turn, shell::Flow, stepped::SteppedActor},
    disk::sim::SimDisk,
    sim::{self, Bug},
};
use actd_replica::{
    raft::{self, Append, CurrentState, InstallSnapshot, RaftActor, RaftSender, Recovered},
    snapshot::{
        Checkpoints, checkpoints,
        export::Export,
        import::{self, ExpectedSnapshot},
    },
    wal::{self, Wal},
};
use actd_server::{lifecycle, telemetry::Metrics};
use actd_store::{
    apply::{self, AnswerQueues, AnswerReceiver, ApplyActor, ApplySender, CommittedEntries, Outcome, ViewCell},
    auth::Auth,
    cluster::Members,
    lease::{
        Backlog, Expirer, LeaseSet,
        actor::{Control as LeaseControl, Host, LeaseActor, LeaseMessage, RenewalAnswer, Revoke},
    },
    mvcc::{
        hash::{CompactionHashJob, compute_hash_kv},
        view::Sizes,
    },
    storage::{self, Bucket, CurrentStore, MemStorage, Snapshot, Storage, WriteBatch},
    watch::{self, Hub, HubConfig, HubInbox, StoreHistory, StreamId},
};
use bytes::Bytes;
use futures_util::{FutureExt, future::LocalBoxFuture};
use tokio::sync::oneshot;

use super::{
    faults::REMOVED,
    plan::{Config, ELECTION_TICKS, ELECTION_TIMEOUT, MS, REQUEST_TIMEOUT, TICK},
    standbys::StandbyState,
    world::OpId,
};

pub const CLUSTER_ID: u64 = 0xc1;
/// Minimum time to live of leases, in seconds.
pub const MIN_TTL: i64 = 2;
const WAL_DIR: &str = "/member/wal";

/// The store directory of a member. It contains more than one store while a snapshot is installed. `current` simulates
/// the file `CURRENT`, which names the store in use and is always replaced durably.
#[derive(Default)]
pub struct Stores {
    /// The complete stores, by the index of the snapshot from which each was built. The first store has the index 0.
    complete: BTreeMap<u64, MemStorage>,
    /// The store that is being built from a received snapshot.
    building: Option<MemStorage>,
    current: Option<u64>,
}

impl Stores {
    /// Simulates a crash. Each store keeps only its checkpoints.
    pub fn crash(&mut self, power_loss: bool) {
        for store in self.complete.values().chain(&self.building) {
            if power_loss && store.unwritten_bytes() > 0 {
                sim::count_branch("a power loss removes unsynced data of a store");
            }
            store.crash(power_loss);
        }
    }

    pub fn current(&self) -> Option<&MemStorage> {
        self.complete.get(&self.current?)
    }

    /// Like `import::finish_install`, selects the store that a starting member uses, and deletes all others.
    /// `snapshot_index` is the index of the newest snapshot record in the log.
    fn select_current(&mut self, snapshot_index: u64) -> Result<MemStorage, String> {
        if snapshot_index > 0 && self.current.is_none() {
            return Err("the store is missing".to_owned());
        }
        if self.current.is_some_and(|index| index != snapshot_index) && self.complete.contains_key(&snapshot_index) {
            sim::count_branch("a start completes the installation of a snapshot");
            self.current = Some(snapshot_index);
        }
        let current = *self.current.get_or_insert(0);
        let store = self.complete.entry(current).or_default().clone();
        self.complete.retain(|index, _| *index == current);
        self.building = None;
        Ok(store)
    }

    /// Builds a store from a received database file, like the first part of `import::prepare_store`.
    /// [`Stores::finish_build`] simulates the second part.
    pub fn build(&mut self, file: Bytes, expected: &ExpectedSnapshot) -> Result<(), String> {
        let store = MemStorage::new();
        self.building = Some(store.clone());
        import::fill_store(Box::new(file), &store, Some(expected)).map(drop).map_err(|e| {
            self.building = None;
            e.to_string()
        })
    }

    pub fn finish_build(&mut self, index: u64) {
        let store = self.building.take().expect("a store was built");
        store.sync().expect("no injected error");
        assert!(self.current != Some(index), "the current store must not be replaced");
        self.complete.insert(index, store);
    }

    /// Deletes the new store of a snapshot that raft has ignored, like `import::discard`.
    pub fn discard(&mut self, index: u64) {
        assert!(self.current != Some(index), "the current store must not be deleted");
        self.complete.remove(&index);
    }
}

/// The parts of a member's log that other members rely on: the last entry, the term and the vote. `snapshot_index` is
/// the index of the newest snapshot record.
#[derive(Clone, Copy, PartialEq)]
pub struct LogContent {
    pub snapshot_index: u64,
    pub last_index: u64,
    term_and_vote: (u64, u64),
}

impl LogContent {
    fn of(found: &wal::Recovered) -> Self {
        let snapshot_index = found.snapshot.index();
        let last_index = found.entries.last().map_or(snapshot_index, raftpb::Entry::index);
        Self { snapshot_index, last_index, term_and_vote: (found.hard_state.term(), found.hard_state.vote()) }
    }
}

/// The reason why a member with a damaged log is replaced without starting it.
pub const LOST_SYNCED_DATA: &str = "the disk has lost synced data";

pub struct Member {
    pub id: u64,
    pub disk: SimDisk,
    stores: Arc<Mutex<Stores>>,
    pub process: Option<Box<Process>>,
    /// Number of times that this member has been started. Events for an earlier process are ignored.
    pub epoch: u64,
    /// The process is paused until this time.
    pub paused_until: u64,
    /// The time at which the last pause of the process ends. A crash resets `paused_until`, but not this field.
    pub last_pause_end: u64,
    /// If the disk is slow: the additional duration of each write, and the time at which the disk is fast again.
    pub slow_disk: (u64, u64),
    /// If the applier is slow: the additional duration of each of its turns, and the time at which it is fast again.
    pub slow_apply: (u64, u64),
    /// The time at which a full disk has free space again.
    pub disk_full_until: u64,
    /// The member's clock at simulated time 0, in Unix milliseconds.
    pub clock_ms: u64,
    /// True if a fault has changed the clock since the last start.
    pub has_changed_clock: bool,
    /// True if a defragmentation will be requested during the next compaction.
    pub defragments_during_compaction: bool,
    /// The term of the leader that has last asked this member to take over the leadership.
    pub transfer_term: Option<u64>,
    /// The reason why the member cannot start any more. The member must be replaced, unless the reason is [`REMOVED`].
    pub lost: Option<String>,
    /// The member that replaces this one.
    pub replaced_by: Option<usize>,
    /// True if the data was damaged on purpose, so the start may fail.
    pub may_fail_to_start: bool,
    /// True if a bit of the log was flipped since the last start.
    pub is_log_flipped: bool,
    /// True if the next write or sync of the store fails.
    pub store_fails: bool,
    /// True if the next read of the applier fails.
    pub read_fails: bool,
    /// Duration of a tick on this member's clock, in percent of the normal duration.
    pub tick_percent: u64,
    /// Content of the log before a fault damaged it.
    pub content_before_damage: Option<LogContent>,
    /// True if the member joins a running cluster.
    pub joins_cluster: bool,
    /// The time of the next start, if one is scheduled.
    pub restart_at: Option<u64>,
    pub standby: StandbyState,
}

impl Member {
    pub fn new(id: u64, joins_cluster: bool) -> Self {
        Self {
            id,
            disk: SimDisk::default(),
            stores: Arc::default(),
            process: None,
            epoch: 0,
            paused_until: 0,
            last_pause_end: 0,
            slow_disk: (0, 0),
            slow_apply: (0, 0),
            disk_full_until: 0,
            clock_ms: 1_800_000_000_000,
            has_changed_clock: false,
            defragments_during_compaction: false,
            transfer_term: None,
            lost: None,
            replaced_by: None,
            may_fail_to_start: false,
            is_log_flipped: false,
            store_fails: false,
            read_fails: false,
            tick_percent: 100,
            content_before_damage: None,
            joins_cluster,
            restart_at: None,
            standby: StandbyState::default(),
        }
    }

    fn wal_options(&self, config: &Config) -> wal::Options {
        let mut options = wal::Options::new(WAL_DIR);
        options.segment_bytes = config.segment_bytes;
        options.disk = Arc::new(self.disk.clone());
        options
    }

    /// Reads the log of a stopped member. Returns `None` if the log cannot be opened.
    pub fn log_content(&self, config: &Config) -> Option<LogContent> {
        let (log, found) = Wal::open(self.wal_options(config)).ok()?;
        log.close().ok()?;
        Some(LogContent::of(&found))
    }

    pub fn stores(&self) -> MutexGuard<'_, Stores> {
        self.stores.lock().expect("no panic while locked")
    }

    /// Starts the member like the server does: creates a missing log, and checks log and store. If
    /// `others_have_entries` is true, the other members have all entries that a damaged log may have lost, so the
    /// member may start without them.
    pub fn start(
        &mut self,
        config: &Config,
        initial_entries: &[raftpb::Entry],
        now: u64,
        instant: Instant,
        others_have_entries: bool,
        seed: u64,
    ) -> Result<Box<Process>, String> {
        let options = self.wal_options(config);
        if !Wal::exists(&self.disk, Path::new(WAL_DIR)).map_err(|e| e.to_string())? {
            let metadata = Metadata { node_id: Some(self.id), cluster_id: Some(CLUSTER_ID) };
            let commit = Some(initial_entries.len() as u64);
            let state = (!self.joins_cluster).then_some(raftpb::HardState { term: Some(1), vote: Some(0), commit });
            let entries = if self.joins_cluster { &[] } else { initial_entries };
            let log = Wal::create(options.clone(), &metadata, entries, state.as_ref());
            log.and_then(Wal::close).map_err(|e| e.to_string())?;
        }
        let (log, found) = Wal::open(options).map_err(|e| e.to_string())?;
        let snapshot_index = found.snapshot.index();
        let store = self.stores().select_current(snapshot_index)?;

        let last_applied = store.last_applied();
        let current_store = Arc::new(CurrentStore::new(Rows::new(store.clone(), store)));
        let settings = apply::Settings {
            member_id: self.id,
            min_lease_ttl: MIN_TTL,
            max_learners: 2,
            persist_lease_checkpoints: config.lease_checkpoints,
            quota_bytes: None,
            release: "3.7.0".parse().expect("read the version"),
        };
        let mut core = apply::Core::open(current_store.clone(), settings.clone()).map_err(|e| e.to_string())?;
        lifecycle::replay_log(&found, &mut core, last_applied).map_err(|e| e.to_string())?;
        // A starting member cannot detect that its disk has lost synced data. The simulation lets such a member start
        // only if the other members have the lost entries, and the member's term and vote are not lost. Then the leader
        // detects the loss. In all other cases, acknowledged writes could be lost, and no server can prevent this.
        let content = LogContent::of(&found);
        if let Some(before) = self.content_before_damage.take() {
            let has_lost = content.last_index < before.last_index;
            if content.term_and_vote != before.term_and_vote || has_lost && !others_have_entries {
                return Err(LOST_SYNCED_DATA.to_owned());
            }
            if has_lost {
                sim::count_branch("a member starts with a log that lost data");
            }
        }
        if core.members().is_removed(self.id) {
            return Err(REMOVED.to_owned());
        }
        let applied_index = core.applied_index();
        let recovered_entries = found.entries.clone();
        let recovered = Recovered {
            last_compacted: (snapshot_index, found.snapshot.term()),
            entries: found.entries,
            hard_state: found.hard_state,
            conf_state: core.members().conf_state(),
            applied: applied_index,
        };
        let options = raft::Options {
            id: self.id,
            election_ticks: ELECTION_TICKS,
            election_timeout: Duration::from_micros(ELECTION_TIMEOUT),
            early_elections: true,
            adapts_timeout: true,
            pre_vote: config.pre_vote,
            apply_lag_max: 5_000,
            revoke_lag_max: 5_000,
            catch_up_entries: config.catch_up_entries,
            catch_up_bytes: 64 << 10,
            backlog_bytes_max: config.backlog_bytes,
            seed: (self.clock_ms + now / MS) << 8 ^ self.id << 48 ^ seed,
        };
        let raft = raft::Core::new(options, recovered)?;
        let view = ViewCell::new(core.view());
        let hub_config = HubConfig {
            cluster_id: CLUSTER_ID,
            member_id: self.id,
            progress_interval_ms: config.progress_ms,
            stream_queue_bytes_max: config.stream_budget,
            catch_up_bytes: 500,
            ..HubConfig::default()
        };

        // Connects the actors in the same way as `src/server/lifecycle/wiring.rs`.
        let applied = Arc::new(AtomicU64::new(applied_index));
        let status = Arc::new(raft::Status::default());
        let is_removed = Arc::new(AtomicBool::new(false));
        let (answer_queues, mut answer_receivers) = AnswerQueues::new(1);
        let (raft_tx, raft_rx) = Inbox::new("raft", 100_000, 1 << 30);
        let (wal_tx, mut wal_inbox) = Inbox::new("wal", config.wal_queue.0, config.wal_queue.1);
        let (apply_tx, mut apply_rx) = Inbox::new("apply", config.apply_queue.0, config.apply_queue.1);
        wal_inbox.wake_when_free(&raft_tx);
        apply_rx.wake_when_free(&raft_tx);
        let (lease_tx, lease_rx) = Inbox::new("leases", 10_000, usize::MAX);
        let (outgoing_tx, outgoing_messages) = mpsc::channel();
        let (hash_jobs_tx, hash_jobs) = mpsc::channel();
        let (lease_proposals_tx, lease_proposals) = mpsc::channel();
        let (port, _, hub_inbox) = watch::create_hub_queues("watch_hub", config.stream_budget, config.hub_queue);
        let raft_wiring = raft::Wiring {
            wal: wal_tx,
            apply: apply_tx.clone(),
            send_to_members: Box::new(move |messages| drop(outgoing_tx.send(messages))),
            answer_queues: answer_queues.clone(),
            status: status.clone(),
            applied: applied.clone(),
            clock: raft::ClockSettings {
                // Each member's clock runs at its own speed.
                heartbeat: Duration::from_micros(TICK * self.tick_percent / 100),
                election_timeout: Duration::from_micros(ELECTION_TIMEOUT),
                first_election_advance: 0,
            },
            count_connected: Box::new(|| 0),
        };
        let applier_wiring = apply::Wiring {
            change_tokens: Box::new(|_| {}),
            notify_raft: raft::notifier(&raft_tx),
            answer_queues,
            view: view.clone(),
            applied: applied.clone(),
            hubs: vec![Box::new(port)],
            recorder: Box::new(actd_control::backup::recorder::Recorder::new(Arc::default(), None, Default::default())),
            send_lease_notices: Box::new({
                let leases = lease_tx.clone();
                move |notices| {
                    leases.control(LeaseControl::Notices(notices));
                }
            }),
            request_space_alarm: Box::new(|| {}),
            request_checkpoint: Box::new(|| {}),
            metrics: shared_metrics().store.clone(),
            install: Box::new({
                let (stores, current_store, settings) = (self.stores.clone(), current_store.clone(), settings.clone());
                move |install| install_snapshot(install, &stores, &current_store, &settings)
            }),
            start_hash_job: Box::new(move |job| drop(hash_jobs_tx.send(job))),
            slow_apply_threshold: Duration::ZERO,
            clean_up: apply::CleanUpSettings {
                keys: config.compaction_batch,
                pause: Duration::from_micros(config.compaction_pause),
            },
            on_first_request: Box::new(|_| ()),
            on_members_changed: Box::new({
                let (id, is_removed) = (self.id, is_removed.clone());
                move |members| is_removed.store(members.is_removed(id), Ordering::Relaxed)
            }),
        };
        let checkpoints = Checkpoints::new(checkpoints::Wiring {
            storage: current_store.clone(),
            raft: raft_tx.clone(),
            progress: Box::new({
                let view = view.clone();
                move || lifecycle::progress(&view.load())
            }),
            record_progress: Box::new(|_| ()),
            entries_per_checkpoint: config.snapshot_count,
            log_bytes: Arc::default(),
            metrics: shared_metrics().replica.clone(),
        });
        // Leaders write checkpoints of leases much more often than on a server, because the leases in the simulation
        // expire after seconds.
        let checkpoint_interval = config.lease_checkpoints.then_some(300 + seed % 8 * 500);
        let expirer = Expirer::new(ELECTION_TIMEOUT / MS, REQUEST_TIMEOUT / MS, checkpoint_interval);
        let lease_host = LeaseHost {
            view: view.clone(),
            status: status.clone(),
            proposals: lease_proposals_tx,
            extends_leases: seed.is_multiple_of(3),
        };
        let lease_actor = LeaseActor::new(expirer, lease_host.clone(), instant);
        let applied_records = Rc::new(RefCell::new(Vec::new()));
        let applier = RecordingApplier {
            actor: ApplyActor::new(core, applier_wiring),
            batch_entries_max: config.batch_entries_max,
            entries_in_batch: 0,
            view: view.clone(),
            current_store: current_store.clone(),
            applied_records: applied_records.clone(),
            pending_defragmentations: Vec::new(),
        };
        raft_tx.wake();
        lease_tx.wake();
        self.epoch += 1;
        Ok(Box::new(Process {
            id: self.id,
            raft: ScheduledActor::new(SteppedActor::new(raft_rx, RaftActor::new(raft, raft_wiring))),
            apply: ScheduledActor::new(SteppedActor::new(apply_rx, applier)),
            leases: ScheduledActor::new(SteppedActor::with_effects(lease_rx, lease_actor, lease_host)),
            checkpoints,
            is_checkpoint_scheduled: false,
            raft_tx,
            apply_tx,
            lease_tx,
            answer_receiver: answer_receivers.remove(0),
            outgoing_messages,
            hash_jobs,
            lease_proposals,
            applied_records,
            status,
            view: view.clone(),
            applied,
            is_removed,
            writer: wal::Writer::new(log, config.segments_kept, Arc::new(|_| {})),
            wal_inbox,
            current_jobs: Vec::new(),
            recovered: recovered_entries,
            history: StoreHistory::new(view, current_store.clone()),
            hub: Hub::new(hub_config, seed),
            hub_inbox,
            dropped_messages_seen: 0,
            current_store,
            proposal_gate: Gate::new("proposals", 10_000, 64 << 20),
            read_gate: Gate::new("reads", 20_000, 64 << 20),
            message_gate: Gate::new("messages", config.peer_queue.0, config.peer_queue.1),
            // The checker tells requests apart by their ids, so a clock that was set back must not repeat them.
            request_counter: ((self.clock_ms + now / MS) << 8) + (self.epoch << 40),
            leadership: None,
            led_since: 0,
            inherited_leases: BTreeMap::new(),
            started: instant,
            revocations: Vec::new(),
            waiters: Vec::new(),
            index_waiters: Vec::new(),
            readers: Vec::new(),
            renewals: Vec::new(),
            next_hub_turn: None,
            streams: BTreeMap::new(),
            received_snapshots: VecDeque::new(),
            installation: None,
            pending_defragmentations: Vec::new(),
        }))
    }

    /// Exports the current store as a database file for another member.
    pub fn export(&self) -> (Bytes, ExpectedSnapshot) {
        let stores = self.stores();
        let store = stores.current().expect("a running member has a store");
        let export = Export::take(store).expect("no injected error");
        let layout = export.measure(&mut || true).expect("no injected error");
        let mut file = Vec::new();
        let sent = export.send(&layout, &mut |chunk| {
            file.extend_from_slice(&chunk);
            Ok(())
        });
        sent.expect("no injected error");
        let expected = ExpectedSnapshot {
            index: export.index(),
            term: export.term(),
            conf_state: export.members().conf_state(),
            checksum: Some(layout.checksum),
        };
        (file.into(), expected)
    }
}

fn shared_metrics() -> Metrics {
    static METRICS: OnceLock<Metrics> = OnceLock::new();
    METRICS.get_or_init(|| Metrics::new(false)).clone()
}

/// Installs a received snapshot like the server: first makes the store of the snapshot the current one, then loads the
/// member's state from it.
fn install_snapshot(
    install: InstallSnapshot,
    stores: &Mutex<Stores>,
    current_store: &Arc<CurrentStore<Rows>>,
    settings: &apply::Settings,
) -> anyhow::Result<apply::Core> {
    let mut stores = stores.lock().expect("no panic while locked");
    let old = stores.current().expect("the member has a store").clone();
    stores.current = Some(install.index);
    let new = stores.current().expect("a prepared store").clone();
    let write = if sim::has(Bug::InstallKeepsOldStore) { old } else { new.clone() };
    let rows = Arc::new(Rows::new(new, write));
    let mut core = apply::Core::open(rows.clone(), settings.clone())?;
    anyhow::ensure!(core.applied_index() == install.index, "the store has a different index");
    current_store.replace(rows);
    core.use_storage(current_store.clone());
    stores.complete.retain(|index, _| *index == install.index);
    Ok(core)
}

/// A log entry requested by the lease expirer.
pub enum LeaseProposal {
    Revoke { id: i64, term: u64 },
    Checkpoint { checkpoints: Vec<LeaseCheckpoint>, term: u64 },
}

#[derive(Clone)]
pub struct LeaseHost {
    view: ViewCell,
    status: Arc<raft::Status>,
    proposals: mpsc::Sender<LeaseProposal>,
    extends_leases: bool,
}

impl Host for LeaseHost {
    fn leases(&self) -> LeaseSet {
        self.view.load().leases.clone()
    }

    fn backlog(&self) -> Option<Backlog> {
        None
    }

    fn leading_term(&self) -> Option<u64> {
        self.status.leading_term(&self.view)
    }

    fn has_other_voters(&self) -> bool {
        self.view.load().members.conf_state().voters.len() > 1
    }

    fn leadership_change(&self, known: Option<u64>) -> LocalBoxFuture<'static, ()> {
        self.status.clone().leadership_change(self.view.clone(), known).boxed_local()
    }

    fn checkpoint(&mut self, checkpoints: Vec<LeaseCheckpoint>, term: u64) {
        let _ = self.proposals.send(LeaseProposal::Checkpoint { checkpoints, term });
    }

    fn extends_leases_after_stalls(&self) -> bool {
        self.extends_leases
    }
}

impl Environment<LeaseActor<Self>> for LeaseHost {
    async fn run(&self, Revoke { ids, term }: Revoke) -> LeaseMessage {
        for id in ids {
            let _ = self.proposals.send(LeaseProposal::Revoke { id, term });
        }
        LeaseMessage::RevokeEnded
    }
}

/// An entry that a member has applied, or the member's state at a certain index.
pub enum AppliedRecord {
    Entry { index: u64, term: u64, data: Bytes, is_conf_change: bool },
    State { index: u64, hash: u64, members: Members, auth: Auth },
}

/// Wraps the applier, and records all entries that it applies.
pub struct RecordingApplier {
    actor: ApplyActor,
    /// Maximum number of entries that are applied in one batch.
    batch_entries_max: usize,
    entries_in_batch: usize,
    view: ViewCell,
    current_store: Arc<CurrentStore<Rows>>,
    applied_records: Rc<RefCell<Vec<AppliedRecord>>>,
    pending_defragmentations: Vec<PendingDefragmentation>,
}

/// A pending request for a defragmentation. If a compaction is running, the defragmentation must wait until the
/// compaction has deleted all obsolete rows.
struct PendingDefragmentation {
    /// Receives a message when the applier has completed the defragmentation.
    done: oneshot::Receiver<()>,
    /// Tells the caller that the defragmentation is complete.
    answer: oneshot::Sender<()>,
    /// True if a compaction was running when the request arrived.
    has_to_wait: bool,
}

impl RecordingApplier {
    /// Checks that no defragmentation was completed while a compaction still had obsolete rows to delete. This must be
    /// checked directly after each batch, because later entries of the same turn may start another compaction.
    fn check_defragmentations(&mut self) {
        let mut at = 0;
        while at < self.pending_defragmentations.len() {
            if self.pending_defragmentations[at].done.try_recv().is_err() {
                at += 1;
                continue;
            }
            let PendingDefragmentation { answer, has_to_wait, .. } = self.pending_defragmentations.swap_remove(at);
            let view = self.view.load();
            let is_done = !is_compacting(&view) && view.kv.sizes.total == rows_size(&*self.current_store);
            assert!(is_done, "a defragmentation has completed, but obsolete rows are left");
            if has_to_wait {
                sim::count_branch("a defragmentation waits for a compaction");
            }
            let _ = answer.send(());
        }
    }
}

/// Returns whether a compaction still has rows to delete.
fn is_compacting(view: &apply::View) -> bool {
    let revision = view.kv.compact_revision;
    revision > 0 && !view.kv.index.obsolete_revisions(revision, revision).is_empty()
}

/// Returns the total size of all rows that store keys.
pub fn rows_size(rows: &dyn Storage) -> u64 {
    let mut sum = Sizes::EMPTY.total;
    let mut visit = |key: &[u8], value: Bytes| {
        sum += (key.len() + value.len()) as u64 + Sizes::ROW_OVERHEAD;
        true
    };
    rows.scan(Bucket::Key, &[], &[], &mut visit).expect("no injected error");
    sum
}

impl Actor for RecordingApplier {
    type Message = CommittedEntries;
    type Control = apply::Control;
    type Effect = NoEffect;

    fn on_message(&mut self, work: CommittedEntries, turn: &mut Turn<Self>) {
        for entry in work.entries {
            let (index, term, is_conf_change) = (entry.index, entry.term, entry.is_conf_change);
            self.applied_records.borrow_mut().push(AppliedRecord::Entry {
                index,
                term,
                data: entry.data.clone(),
                is_conf_change,
            });
            self.actor.on_message(CommittedEntries { entries: vec![entry] }, &mut Turn::new(turn.now));
            self.entries_in_batch += 1;
            // At these indexes, the states of all members are compared. So the batch must end here on every member.
            let is_compared_index = index % 16 == 0 || is_conf_change;
            if is_compared_index || self.entries_in_batch >= self.batch_entries_max {
                self.on_turn_end(turn);
            }
            let view = self.view.load_full();
            if is_compared_index && view.applied_index == index {
                let hash = state_hash(&view, &*self.current_store);
                let (members, auth) = (view.members.clone(), view.auth.clone());
                self.applied_records.borrow_mut().push(AppliedRecord::State { index, hash, members, auth });
            }
        }
    }

    fn on_control(&mut self, mut message: apply::Control, turn: &mut Turn<Self>) -> Flow {
        if let apply::Control::Defragment(answer) = message {
            let (ask, done) = oneshot::channel();
            let has_to_wait = is_compacting(&self.view.load());
            self.pending_defragmentations.push(PendingDefragmentation { done, answer, has_to_wait });
            message = apply::Control::Defragment(ask);
        }
        self.actor.on_control(message, &mut Turn::new(turn.now))
    }

    fn on_turn_end(&mut self, turn: &mut Turn<Self>) {
        self.entries_in_batch = 0;
        self.actor.on_turn_end(&mut Turn::new(turn.now));
        self.check_defragmentations();
    }

    fn has_work(&self) -> bool {
        self.actor.has_work()
    }

    fn next_wake(&self) -> Option<Instant> {
        self.actor.next_wake()
    }
}

/// Returns a hash of the keys, leases and members, which must be equal on all members at the same log index. Users are
/// compared separately.
pub fn state_hash(view: &apply::View, rows: &dyn Storage) -> u64 {
    let hash = compute_hash_kv(&view.kv, rows, 0).expect("a hash of the newest view");
    let mut hash_all = u64::from(hash.hash) ^ (hash.compact_revision as u64) << 40 ^ (hash.hash_revision as u64) << 20;
    let mut add = |word: u64| hash_all = (hash_all ^ word).wrapping_mul(0x0000_0100_0000_01b3);
    for (id, ttl, remaining) in view.leases.iter() {
        [id as u64, ttl as u64, remaining as u64].into_iter().for_each(&mut add);
    }
    for member in view.members.iter() {
        [member.id, u64::from(member.is_learner)].into_iter().for_each(&mut add);
    }
    view.members.removed_ids().for_each(&mut add);
    hash_all
}

/// An actor, and whether its next turn is scheduled.
pub struct ScheduledActor<A: Actor> {
    pub stepped: SteppedActor<A>,
    pub is_scheduled: bool,
    /// The timers of the actor for which a turn is scheduled.
    scheduled_timers: Vec<Instant>,
}

impl<A: Actor> ScheduledActor<A> {
    fn new(stepped: SteppedActor<A>) -> Self {
        Self { stepped, is_scheduled: false, scheduled_timers: Vec::new() }
    }

    /// Returns the time until the next timer in µs, if the caller must schedule a turn for it.
    pub fn wants_turn_after(&mut self, now: Instant) -> Option<u64> {
        let at = self.stepped.next_deadline().filter(|at| !self.scheduled_timers.contains(at))?;
        self.scheduled_timers.push(at);
        Some(at.saturating_duration_since(now).as_nanos().div_ceil(1000) as u64)
    }

    /// Returns whether the caller must schedule a turn of this actor. Afterwards, the turn counts as scheduled.
    pub fn wants_turn(&mut self) -> bool {
        !self.is_scheduled && self.stepped.is_due() && {
            self.is_scheduled = true;
            true
        }
    }

    pub fn turn(&mut self, now: Instant) -> Flow {
        self.is_scheduled = false;
        self.scheduled_timers.retain(|at| *at > now);
        self.stepped.turn(now)
    }
}

/// A job of the log writer: appends entries or a snapshot record.
pub enum Job {
    Append(Append),
    Snapshot(actd_client::pb::walpb::Snapshot),
}

/// A client's call that waits for a result from this process.
pub struct Waiter {
    pub answer: oneshot::Receiver<Outcome>,
    pub op: OpId,
}

/// A lease renewal in progress. The steps are those of `node/lease.rs`.
pub struct Renewal {
    pub op: OpId,
    pub deadline: u64,
    pub step: RenewalStep,
}

/// The next step of a lease renewal. The leader waits for a limited time until it has applied all committed entries. If
/// this time is too short, the leader renews the lease anyway, and `is_applied` is false. `renewed` is the response of
/// the lease expirer.
pub enum RenewalStep {
    /// The renewal starts, or is retried, at this time.
    StartAt(u64),
    /// The leader waits until it has applied all committed entries, or until a timeout.
    WaitForApply { commit: u64, until: u64 },
    /// The leader waits for the response of its lease expirer.
    WaitForExpirer { answer: oneshot::Receiver<RenewalAnswer>, is_applied: bool },
    /// The leader confirms with a quorum that it still leads.
    ConfirmLeadership {
        answer: oneshot::Receiver<Result<u64, apply::Error>>,
        term: u64,
        renewed: RenewalAnswer,
        is_applied: bool,
    },
    /// The leader waits until it has applied this index, which the read round has returned.
    WaitForReadIndex { index: u64, term: u64, renewed: RenewalAnswer, is_applied: bool },
    /// The leader deletes the checkpoint of the lease's remaining time, so that the renewed lease has its full time
    /// again.
    ClearCheckpoint { answer: oneshot::Receiver<Outcome>, ttl: i64 },
}

/// A received snapshot that is being installed.
pub struct Installation {
    /// The member that has sent the snapshot (its position in `World::members`), and how often it had been started.
    /// `None` if the connection to it is lost.
    pub from: Option<(usize, u64)>,
    pub index: u64,
    /// True if the snapshot is newer than this member's data, so that a new store is created from it.
    pub is_newer: bool,
    /// Receives the decision of raft whether to accept the snapshot. `None` if no decision is pending.
    pub decision: Option<oneshot::Receiver<bool>>,
    /// True if raft has accepted the snapshot.
    pub is_accepted: bool,
    /// The message that passes the snapshot to raft. It is sent when the new store is complete.
    pub message: Option<raftpb::Message>,
}

/// A snapshot that has arrived at a member. `from` is the same as in [`Installation`].
pub struct ReceivedSnapshot {
    pub from: Option<(usize, u64)>,
    pub message: raftpb::Message,
    pub file: Bytes,
    pub expected: ExpectedSnapshot,
    /// True if the transfer was interrupted, so that the end of the file is missing.
    pub is_cut: bool,
    /// True if a bit of the file was flipped during the transfer.
    pub is_flipped: bool,
}

pub struct Process {
    pub id: u64,
    pub raft: ScheduledActor<RaftActor>,
    pub apply: ScheduledActor<RecordingApplier>,
    pub leases: ScheduledActor<LeaseActor<LeaseHost>>,
    pub checkpoints: Checkpoints,
    pub is_checkpoint_scheduled: bool,
    pub raft_tx: RaftSender,
    pub apply_tx: ApplySender,
    pub lease_tx: Sender<LeaseMessage, LeaseControl>,
    pub answer_receiver: AnswerReceiver,
    pub outgoing_messages: mpsc::Receiver<Vec<raftpb::Message>>,
    pub hash_jobs: mpsc::Receiver<CompactionHashJob>,
    pub lease_proposals: mpsc::Receiver<LeaseProposal>,
    /// The entries and states that the applier has recorded since the last check.
    pub applied_records: Rc<RefCell<Vec<AppliedRecord>>>,
    pub status: Arc<raft::Status>,
    pub view: ViewCell,
    pub applied: Arc<AtomicU64>,
    pub is_removed: Arc<AtomicBool>,
    pub writer: wal::Writer,
    /// The inbox of the log writer.
    pub wal_inbox: Inbox<Append, wal::Control>,
    /// The jobs of the log writer that its disk is working on.
    pub current_jobs: Vec<Job>,
    /// The entries that the log contained at the start.
    pub recovered: Vec<raftpb::Entry>,
    pub current_store: Arc<CurrentStore<Rows>>,
    pub proposal_gate: Gate,
    pub read_gate: Gate,
    pub message_gate: Gate,
    pub request_counter: u64,
    /// The term in which this member leads, and whether it has applied all entries of earlier terms.
    pub leadership: Option<(u64, bool)>,
    /// The time since which this member leads and has applied these entries.
    pub led_since: u64,
    /// The leases that existed when this member became leader and were not renewed after that, with their expected
    /// ends.
    pub inherited_leases: BTreeMap<i64, u64>,
    pub started: Instant,
    /// The leases whose revocation the lease expirer has requested, with the pending results.
    pub revocations: Vec<(i64, oneshot::Receiver<Outcome>)>,
    pub waiters: Vec<Waiter>,
    /// Linearizable reads that wait for their read index from raft.
    pub index_waiters: Vec<(oneshot::Receiver<Result<u64, apply::Error>>, OpId)>,
    /// Linearizable reads that wait until an index is applied.
    pub readers: Vec<(u64, OpId)>,
    pub renewals: Vec<Renewal>,
    pub hub: Hub,
    pub history: StoreHistory,
    pub hub_inbox: HubInbox,
    /// Value of [`HubInbox::dropped_messages`] at the last check.
    pub dropped_messages_seen: u64,
    /// Time of the next turn of the watch hub.
    pub next_hub_turn: Option<u64>,
    /// The watcher to which each watch stream belongs.
    pub streams: BTreeMap<StreamId, usize>,
    /// Received snapshots that wait for their installation.
    pub received_snapshots: VecDeque<ReceivedSnapshot>,
    pub installation: Option<Installation>,
    pub pending_defragmentations: Vec<oneshot::Receiver<()>>,
}

impl Process {
    /// Returns whether a compaction still has rows to delete.
    pub fn is_compacting(&self) -> bool {
        is_compacting(&self.view.load())
    }

    /// Unlike [`Self::is_compacting`], includes rows that are no longer in the index, but still in the store.
    pub fn has_obsolete_rows(&self) -> bool {
        let read = |key: &[u8]| self.current_store.get(Bucket::Meta, key).expect("no injected error");
        read(actd_store::mvcc::store::SCHEDULED_COMPACT_KEY) != read(actd_store::mvcc::store::FINISHED_COMPACT_KEY)
    }

    pub fn next_request_id(&mut self) -> u64 {
        self.request_counter += 1;
        self.id << 48 | self.request_counter & ((1 << 48) - 1)
    }

    pub fn raft_state(&self) -> CurrentState {
        self.status.read()
    }

    pub fn applied_index(&self) -> u64 {
        self.applied.load(Ordering::Relaxed)
    }

    /// Returns the voters and learners that raft uses now.
    pub fn raft_conf_state(&self) -> raftpb::ConfState {
        self.raft.stepped.core().core().conf_state()
    }

    pub fn members(&self) -> Members {
        self.view.load().members.clone()
    }
}

/// The rows of the current store. Reads and writes use the same store, except with a simulated bug.
pub struct Rows {
    read: MemStorage,
    write: MemStorage,
    missing_rows: AtomicU64,
}

impl Rows {
    fn new(read: MemStorage, write: MemStorage) -> Self {
        Self { read, write, missing_rows: AtomicU64::new(0) }
    }
}

impl Storage for Rows {
    fn get(&self, bucket: Bucket, key: &[u8]) -> Result<Option<Bytes>, storage::Error> {
        let row = self.read.get(bucket, key)?;
        if row.is_none() && bucket == Bucket::Key {
            // If a compaction has deleted the row, the caller retries with a newer view. This assertion detects endless
            // retries.
            let missing_rows = self.missing_rows.fetch_add(1, Ordering::Relaxed);
            assert!(missing_rows < 100_000, "a reader retries forever because of a deleted row");
        }
        Ok(row)
    }

    fn scan(
        &self,
        bucket: Bucket,
        from: &[u8],
        to: &[u8],
        visit: storage::RowVisitor<'_>,
    ) -> Result<(), storage::Error> {
        self.read.scan(bucket, from, to, visit)
    }

    fn commit(&self, batch: WriteBatch) -> Result<(), storage::Error> {
        self.write.commit(batch)
    }

    fn sync(&self) -> Result<(), storage::Error> {
        self.write.sync()
    }

    fn snapshot(&self) -> Snapshot {
        self.read.snapshot()
    }

    fn backlog(&self) -> storage::Backlog {
        self.write.backlog()
    }

    fn sync_applied(&self) -> Result<(), storage::Error> {
        self.write.sync_applied()
    }

    fn disk_bytes(&self) -> u64 {
        self.read.disk_bytes()
    }
}
