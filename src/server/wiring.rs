//! Creates the inputs of each actor from the configuration and the shared state.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::{Duration, Instant, SystemTime},
};

use anyhow::{Context, anyhow};
use aws_lc_rs::rand;
use tokio::sync::SetOnce;

use super::{
    backup::PreparedBackup,
    data::{self, Ids, OpenedData},
    peers, standby,
};
use crate::{
    accounts::{self, Accounts, budgets::PublishedBudgets},
    actor::{
        Inbox, Registry,
        placement::{ActorThreads, Thread},
    },
    apply::{self, AnswerQueues, ApplySender, ViewCell},
    auth::{Logins, TokenProvider},
    backup::{
        BackupState, Position,
        recorder::{BackupSender, Recorder},
    },
    cluster::ids::RequestIds,
    config::Config,
    http::{members::MemberEndpoints, runtime},
    lease::{self, Expirer, actor::LeaseSender},
    membership::{MembershipSender, V2Admission, identity_file::OwnIdentity},
    monitor,
    node::{
        self, Limits, Node, Replica,
        limits::{PROPOSAL_BYTES_MAX, PROPOSALS_MAX, READS_MAX},
    },
    peer::{self, MemberReport, Transport, client::Client},
    raft::{self, RaftInbox, RaftSender, Recovered},
    request::AnswerReceiver,
    snapshot::{Snapshotter, StoreTransfers, actor::StoreForIndex, checkpoints},
    storage::{CurrentStore, Defragmenter, Storage, StoreDir},
    telemetry::{Metrics, Tracing, spans},
    tls::Connector,
    wal::{self, Wal},
    watch,
    web::memory::client_memory_max,
};

/// Limit on the total size of the entries that wait for the log writer or the applier. Above this limit, proposals
/// wait, and entries from the leader are dropped.
const BACKLOG_BYTES_MAX: usize = 64 << 20;
/// Maximum size of the log entries that are kept in memory for followers that are behind.
const CATCH_UP_BYTES_MAX: usize = 64 << 20;
/// Maximum number of committed entries that wait to be applied. Above this limit, proposals are refused (G-12).
const APPLY_LAG_MAX: u64 = 5_000;
/// Like [`APPLY_LAG_MAX`], but for proposals that revoke leases, if the feature gate PriorityRequest is enabled. This
/// limit is higher, so that revocations are still accepted when other proposals are refused.
const REVOKE_LAG_MAX: u64 = 10_000;

/// State and senders that several actors share.
pub struct SharedState {
    pub ids: Ids,
    pub identity: OwnIdentity,
    pub registry: Registry,
    pub metrics: Metrics,
    pub storage: Arc<CurrentStore>,
    pub view: ViewCell,
    /// Index of the newest entry whose effects are visible.
    pub applied: Arc<AtomicU64>,
    /// Number of bytes written to the write-ahead log since the process started.
    pub log_bytes: Arc<AtomicU64>,
    pub raft: RaftSender,
    pub raft_status: Arc<raft::Status>,
    pub leases: LeaseSender,
    pub snapshotter: Snapshotter,
    /// Set when this member has been removed from its cluster.
    pub removed: Arc<SetOnce<()>>,
    pub monitor: Arc<monitor::Handle>,
    /// Whether this member stops or leaves its cluster.
    pub is_stopping: Arc<AtomicBool>,
    pub budgets: Arc<PublishedBudgets>,
    pub logins: Arc<Logins>,
    pub backup: Arc<BackupState>,
    /// `None` if there is no continuous backup.
    pub backup_sender: Option<BackupSender>,
}

impl SharedState {
    pub fn new(
        config: &Config,
        opened: &OpenedData,
        raft: RaftSender,
        leases: LeaseSender,
        snapshotter: Snapshotter,
        logins: Arc<Logins>,
        backup: Option<&PreparedBackup>,
    ) -> Self {
        Self {
            ids: opened.ids,
            identity: OwnIdentity::new(config, opened.identity.clone()),
            registry: Registry::default(),
            metrics: Metrics::new(config.metrics == "extensive"),
            storage: opened.storage.clone(),
            view: ViewCell::new(opened.apply_core.view()),
            applied: Arc::new(AtomicU64::new(opened.apply_core.applied_index())),
            log_bytes: Arc::default(),
            raft,
            raft_status: Arc::new(raft::Status::new(Duration::from_millis(config.heartbeat_interval_ms))),
            leases,
            snapshotter,
            removed: Arc::default(),
            monitor: Arc::default(),
            is_stopping: Arc::default(),
            budgets: Arc::default(),
            logins,
            backup: Arc::new(BackupState {
                url: config.backup_url.clone(),
                target: backup.map(|backup| backup.target.clone()),
                settings: backup.map(|backup| backup.settings).unwrap_or_default(),
                ..BackupState::default()
            }),
            backup_sender: backup.map(|backup| backup.sender.clone()),
        }
    }
}

/// Current Unix time in milliseconds. Used as a seed for ids that must differ after a restart.
#[allow(clippy::disallowed_methods)] // the applier does not use this time
pub fn unix_ms() -> u64 {
    SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).map_or(0, |d| d.as_millis() as u64)
}

/// Creates raft's inbox. It has room for everything that may wait for raft at the same time: proposals, reads, and
/// messages from other members.
pub fn raft_inbox() -> (RaftSender, RaftInbox) {
    let slots = PROPOSALS_MAX + READS_MAX + peers::QUEUED_MESSAGES_MAX;
    Inbox::new("raft", slots, PROPOSAL_BYTES_MAX + 2 * peers::QUEUED_BYTES_MAX)
}

/// Creates the state for checking passwords and tokens. Fails if `--auth-token` is invalid.
pub fn logins(config: &Config) -> anyhow::Result<Logins> {
    let ttl = Duration::from_secs(if config.auth_token_ttl_secs == 0 { 300 } else { config.auth_token_ttl_secs });
    let tokens = TokenProvider::new(&config.auth_token, ttl, Instant::now(), |path| std::fs::read(path));
    let tokens = tokens.map_err(|e| anyhow!("--auth-token is invalid: {e}"))?;
    let mut digest_key = [0; 32];
    rand::fill(&mut digest_key).map_err(|_| anyhow!("cannot get random numbers from the system"))?;
    Ok(Logins::new(tokens, config.bcrypt_cost(), &digest_key))
}

pub fn raft_core(config: &Config, ids: Ids, recovered: Recovered) -> anyhow::Result<raft::Core> {
    let options = raft::Options {
        id: ids.member,
        election_ticks: config.election_ticks() as usize,
        heartbeat_ticks: 1,
        pre_vote: config.pre_vote,
        apply_lag_max: APPLY_LAG_MAX,
        revoke_lag_max: match config.feature_gates.enabled("PriorityRequest") {
            true => REVOKE_LAG_MAX,
            false => APPLY_LAG_MAX,
        },
        catch_up_entries: config.snapshot_catchup_entries,
        catch_up_bytes: CATCH_UP_BYTES_MAX,
        backlog_bytes_max: BACKLOG_BYTES_MAX,
        seed: ids.member.rotate_left(48) ^ (unix_ms() << 8),
    };
    raft::Core::new(options, recovered).map_err(|e| anyhow!(e))
}

pub fn raft_clock(config: &Config) -> raft::ClockSettings {
    raft::ClockSettings {
        heartbeat: Duration::from_millis(config.heartbeat_interval_ms),
        election_timeout: Duration::from_millis(config.election_timeout_ms),
        first_election_advance: match config.initial_election_tick_advance {
            true => config.election_ticks().saturating_sub(2),
            false => 0,
        },
    }
}

pub fn log_writer(config: &Config, log: Wal, shared: &SharedState) -> wal::Writer {
    let (metrics, log_bytes) = (shared.metrics.clone(), shared.log_bytes.clone());
    let sync_times = metrics.wal_sync_times.with(&[]);
    let on_write: wal::writer::WriteCallback = Arc::new(move |appended| {
        log_bytes.fetch_add(appended.bytes, Ordering::Relaxed);
        metrics.wal_bytes.increment(appended.bytes as f64);
        if let Some(duration) = appended.write_time {
            metrics.wal_write_times.record(duration);
        }
        if let Some(duration) = appended.sync_time {
            sync_times.record(duration);
        }
    });
    wal::Writer::new(log, config.max_wals as usize, on_write)
}

/// Starts the transport to other members. The members are added to it later.
pub fn transport(
    config: &Config,
    actor_threads: &mut ActorThreads,
    shared: &SharedState,
    stores: &Arc<StoreDir>,
    tls: Option<Connector>,
    contacts: MembershipSender,
) -> Arc<Transport> {
    let SharedState { raft, raft_status, view, removed, registry, .. } = shared;
    let raft_forwarder =
        peers::RaftForwarder::new(raft.clone(), raft_status.clone(), view.clone(), removed.clone(), contacts, registry);
    let imported_bytes = Arc::new(AtomicU64::new(0));
    let monitor = shared.monitor.clone();
    let databases = StoreTransfers {
        imported_bytes: imported_bytes.clone(),
        snapshotter: shared.snapshotter.clone(),
        raft: raft.clone(),
        view: view.clone(),
        metrics: shared.metrics.clone(),
        is_disk_full: Arc::new(move || monitor.health().is_disk_full),
        dir: stores.clone(),
        incoming_file: config.member_path().join("incoming.db"),
        runtime: tokio::runtime::Handle::current(),
    };
    let monitor = shared.monitor.clone();
    let (budgets, backup, view) = (shared.budgets.clone(), shared.backup.clone(), view.clone());
    let (is_standby, is_stopping) = (standby::is_standby(config), shared.is_stopping.clone());
    let learners_max = Some(config.learners_max());
    Transport::start(peer::Wiring {
        own_report: Box::new(move || {
            let health = monitor.health();
            let report = MemberReport::new(health.is_disk_full, health.reported_problems(), budgets.current().version);
            let report =
                MemberReport { learners_max, snapshot_bytes: imported_bytes.load(Ordering::Relaxed), ..report };
            let is_stopping = is_stopping.load(Ordering::Relaxed);
            let revisions = view.revisions.newest(view.load().applied_index);
            let (backup, backup_settings) = (**backup.shipper_state.load(), Some(backup.settings));
            MemberReport { is_standby, is_stopping, revisions, backup, backup_settings, ..report }
        }),
        cluster_id: shared.ids.cluster,
        member_id: shared.ids.member,
        identity: shared.identity.current.clone(),
        own_peer_urls: config.initial_advertise_peer_urls.clone(),
        local_address: config.local_address(),
        tls,
        election_timeout: Duration::from_millis(config.election_timeout_ms),
        // As in etcd, each member uses its own values for entries without a mark. See `apply::Settings`.
        common_settings: format!(
            "--max-learners={}, minimum TTL of leases {} s (from --election-timeout and --heartbeat-interval)",
            config.max_learners,
            lease::min_ttl(config.election_ticks(), config.heartbeat_interval_ms)
        ),
        events: Arc::new(raft_forwarder),
        databases: Arc::new(databases),
        arbiter: actor_threads.thread_handle(Thread::Raft),
        background_runtime: tokio::runtime::Handle::current(),
        registry: registry.clone(),
        metrics: shared.metrics.clone(),
    })
}

/// Creates the inputs of the applier. `install` switches to a store that the leader has sent.
pub fn applier_wiring(
    config: &Config,
    shared: &SharedState,
    apply: &ApplySender,
    admission: Arc<V2Admission>,
    answer_queues: AnswerQueues,
    hubs: Vec<watch::PublishedViewSender>,
    install: Box<dyn FnMut(apply::InstallSnapshot) -> anyhow::Result<apply::Core> + Send>,
) -> apply::Wiring {
    let (leases, monitor) = (shared.leases.clone(), shared.monitor.clone());
    let (logins, identity) = (shared.logins.clone(), shared.identity.clone());
    let (removed, member_id) = (shared.removed.clone(), shared.ids.member);
    apply::Wiring {
        notify_raft: raft::notifier(&shared.raft),
        answer_queues,
        view: shared.view.clone(),
        applied: shared.applied.clone(),
        hubs: hubs.into_iter().map(|hub| Box::new(hub) as Box<dyn apply::Hub>).collect(),
        recorder: Box::new(Recorder::new(
            shared.backup.timeline.clone(),
            shared.backup_sender.clone(),
            Position::of(&shared.view.load()),
        )),
        send_lease_notices: Box::new(move |notices| _ = leases.control(lease::actor::Control::Notices(notices))),
        request_space_alarm: Box::new(move || monitor.report_exceeded_quota()),
        change_tokens: Box::new(move |changes| logins.tokens.update(&changes, Instant::now())),
        metrics: shared.metrics.clone(),
        install,
        start_hash_job: apply::hash_job_starter(apply, shared.applied.clone()),
        slow_apply_threshold: config.warning_apply_duration.to_std(),
        clean_up: apply::CleanUpSettings { keys: config.compaction_batch(), pause: config.compaction_pause() },
        on_first_request: Box::new(move |id| identity.learn(|own| own.after_first_request(id))),
        on_members_changed: Box::new(move |members| {
            admission.set_members(members);
            if members.is_removed(member_id) {
                let _ = removed.set(());
            }
        }),
    }
}

pub fn checkpoints(config: &Config, shared: &SharedState, stores: Arc<StoreDir>) -> checkpoints::Wiring {
    let view = shared.view.clone();
    checkpoints::Wiring {
        storage: shared.storage.clone(),
        raft: shared.raft.clone(),
        progress: Box::new(move || data::progress(&view.load())),
        record_progress: Box::new(move |progress| {
            if let Err(e) = stores.record_progress(progress) {
                tracing::warn!("cannot record how far the store is synced: {e}");
            }
        }),
        entries_per_checkpoint: config.snapshot_count,
        log_bytes: shared.log_bytes.clone(),
        metrics: shared.metrics.clone(),
    }
}

/// The key index is saved only after the member has joined its cluster, and only while there is enough space.
pub fn store_for_index(node: Arc<Node>) -> StoreForIndex {
    Box::new(move || {
        let may_save = node.has_joined.initialized() && !node.health().is_space_short();
        may_save.then(|| node.replica.storage.load() as Arc<dyn Storage>)
    })
}

pub fn expirer(config: &Config) -> Expirer {
    let checkpoint_interval_ms =
        config.feature_gates.enabled("LeaseCheckpoint").then_some(lease::CHECKPOINT_INTERVAL_MS);
    Expirer::new(config.election_timeout_ms, request_timeout(config).as_millis() as u64, checkpoint_interval_ms)
}

/// Time limit for a proposal, and for a read round, in which the leader asks a quorum whether it still leads.
fn request_timeout(config: &Config) -> Duration {
    Duration::from_secs(5) + 2 * Duration::from_millis(config.election_timeout_ms)
}

pub fn node(
    config: &Config,
    shared: &SharedState,
    apply: ApplySender,
    hubs: Vec<watch::HubClient>,
    member_connections: Arc<Transport>,
    peer_client: Client,
    accounts: Arc<Accounts>,
) -> anyhow::Result<Arc<Node>> {
    let settings = node::Settings {
        cluster_id: shared.ids.cluster,
        member_id: shared.ids.member,
        max_request_bytes: config.max_request_bytes as usize,
        max_txn_ops: config.max_txn_ops as usize,
        max_txn_keys: config.max_txn_keys,
        quota_bytes: config.quota(),
        configured_quota_bytes: config.quota_backend_bytes,
        request_timeout: request_timeout(config),
        min_lease_ttl: lease::min_ttl(config.election_ticks(), config.heartbeat_interval_ms),
        persist_lease_checkpoints: config.feature_gates.enabled("LeaseCheckpointPersist"),
        strict_reconfig_check: config.strict_reconfig_check,
        max_learners: config.learners_max(),
        is_standby: standby::is_standby(config),
        election_timeout: Duration::from_millis(config.election_timeout_ms),
        slow_request_threshold: config.slow_request_threshold(),
        gateway: config.enable_grpc_gateway,
        v2_api: config.enable_v2,
        profiles: config.enable_pprof || config.log_level == "debug",
        fast_lease_keep_alive: config.feature_gates.enabled("FastLeaseKeepAlive"),
        features: config.feature_gates.states().map(|(gate, open)| (gate.name, gate.stage.name(), open)).collect(),
    };
    let storage = shared.storage.clone();
    let defragmenter = Defragmenter::start(storage.clone()).context("cannot start a thread for defragmentation")?;
    let replica = Replica {
        request_ids: RequestIds::new(settings.member_id, unix_ms()),
        settings,
        view: shared.view.clone(),
        storage,
        raft: shared.raft.clone(),
        raft_status: shared.raft_status.clone(),
        limits: Limits::new(&shared.registry, client_memory_max(config.max_client_memory_bytes)),
        accounts,
        backup: shared.backup.clone(),
        member_connections,
        peer_client: peer_client.with_identity(shared.identity.current.clone()),
        logins: shared.logins.clone(),
        monitor: shared.monitor.clone(),
        is_stopping: shared.is_stopping.clone(),
        metrics: shared.metrics.clone(),
    };
    let wiring = node::Wiring {
        apply,
        leases: shared.leases.clone(),
        hubs,
        snapshotter: shared.snapshotter.clone(),
        defragmenter,
        registry: shared.registry.clone(),
        tracing: tracing(config)?,
        removed: shared.removed.clone(),
    };
    Ok(Arc::new(Node::new(replica, wiring)))
}

fn tracing(config: &Config) -> anyhow::Result<Option<Tracing>> {
    let settings = &config.tracing;
    if !settings.enabled {
        return Ok(None);
    }
    let tracing = Tracing::start(&spans::Settings {
        address: &settings.address,
        service_name: &settings.service_name,
        instance_id: &settings.instance_id,
        samples_per_million: settings.sampling_rate as u32,
    })
    .context("cannot start distributed tracing; check --distributed-tracing-address")?;
    tracing::info!("distributed tracing setup enabled");
    Ok(Some(tracing))
}

/// Creates the queues of the watch hubs, one hub for each runtime that serves clients. Returns the senders for the
/// applier, the senders for the node, and the parts with which the runtimes start.
pub fn hubs(
    config: &Config,
    ids: Ids,
    answer_receivers: Vec<AnswerReceiver>,
) -> (Vec<watch::PublishedViewSender>, Vec<watch::HubClient>, Vec<runtime::RuntimeParts>) {
    let hub_config = hub_config(config, ids);
    let (mut senders, mut clients, mut parts) = (Vec::new(), Vec::new(), Vec::new());
    for (index, answer_receiver) in answer_receivers.into_iter().enumerate() {
        // Names of actors must be `'static`. Leaking them is acceptable, because there is only one hub per runtime.
        let name = Box::leak(format!("watch_hub-{index}").into_boxed_str());
        let (sender, client, hub) =
            watch::create_hub_queues(name, hub_config.stream_budget_bytes, watch::QUEUED_VIEWS_MAX);
        senders.push(sender);
        clients.push(client);
        parts.push(runtime::RuntimeParts { answer_receiver, hub, hub_config: hub_config.clone() });
    }
    (senders, clients, parts)
}

fn hub_config(config: &Config, ids: Ids) -> watch::HubConfig {
    watch::HubConfig {
        cluster_id: ids.cluster,
        member_id: ids.member,
        fragment_bytes: config.max_request_bytes as usize + (512 << 10),
        progress_interval_ms: config.watch_progress_interval().as_millis() as u64,
        ..watch::HubConfig::default()
    }
}

pub fn accounts(shared: &SharedState, transport: Arc<Transport>, peer_client: Client) -> accounts::environment::Wiring {
    accounts::environment::Wiring {
        budgets: shared.budgets.clone(),
        view: shared.view.clone(),
        member_connections: transport,
        peer_client: peer_client.with_identity(shared.identity.current.clone()),
        logins: shared.logins.clone(),
        audit_dropped: shared.metrics.audit_dropped.clone(),
    }
}

/// Returns the handler for requests that other members send to this one.
pub fn peer_handler(node: &Arc<Node>) -> peer::OtherPathHandler {
    let endpoints = MemberEndpoints { node: node.clone() };
    Arc::new(move |request| {
        let endpoints = endpoints.clone();
        Box::pin(async move { endpoints.handle(request).await })
    })
}

pub fn http_limits(config: &Config) -> runtime::Http2Limits {
    runtime::Http2Limits {
        max_concurrent_streams: config.max_concurrent_streams,
        pings: config.server_pings(),
        min_ping_interval: config.min_ping_interval(),
    }
}
