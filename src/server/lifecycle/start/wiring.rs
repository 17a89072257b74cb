//! Creates the inputs of each actor from the configuration and the [`Handles`].

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use actd_config::{Config, Retention};
use actd_control::{
    accounts::Accounts,
    backup::{BackupState, recorder::Recorder},
    guard,
    monitor::{self, problems::settings::CommonFlags},
};
use actd_kit::{
    actor::{
        Mailbox, Registry, freezes,
        placement::{ActorThreads, Thread},
        stopwatch::LONG_WAIT,
        timers::unix_time,
    },
    memory::buffer_bytes,
    sim,
};
use actd_replica::{
    backup::Position,
    peer::{self, MemberReport, Stalls, Transport, client::Client},
    raft::{self, RaftMailbox, RaftSender, Recovered},
    snapshotter::{SnapshotterHandle, StoreTransfers},
    wal::{self, Wal},
};
use actd_store::{
    apply::{self, ApplySender, ViewCell},
    auth::{Logins, TokenProvider},
    cluster::ids::RequestIds,
    lease,
    lease_expirer::{self, LeaseExpirer, LeaseSender},
    request::AnswerReceiver,
    storage::StoreDir,
    watch_hub,
    writer::{self, StoreWriter},
};
use anyhow::{Context, anyhow};

use super::{
    data::{Ids, OpenedData},
    pipeline::Pipeline,
};
use crate::{
    admission::{
        Limits, deletions,
        gates::{PROPOSALS_MAX, READS_MAX, URGENT_PROPOSAL_BYTES_MAX, URGENT_PROPOSALS_MAX},
    },
    http::runtime,
    lifecycle::{
        actors::{applier::ApplierOutputs, backup::PreparedBackup, peers},
        joining::standby,
    },
    node::{self, Handles, Node},
    peer_api::MemberEndpoints,
    telemetry::{Metrics, Tracing, spans},
};

/// Limit on the total size of the entries that wait for the WAL writer or the applier. Above this limit, proposals
/// wait, and entries from the leader are dropped.
const BACKLOG_BYTES_MAX: usize = 64 << 20;
/// Maximum size of the log entries that are kept in memory for followers that are behind.
pub(super) const CATCH_UP_BYTES_MAX: usize = 64 << 20;
/// Maximum number of committed entries that wait to be applied. Above this limit, proposals are refused (G-12).
const APPLY_LAG_MAX: u64 = 5_000;
/// Like [`APPLY_LAG_MAX`], but for proposals that revoke leases, if the feature gate PriorityRequest is enabled. This
/// limit is higher, so that revocations are still accepted when other proposals are refused.
const REVOKE_LAG_MAX: u64 = 10_000;

/// The senders to actors that start later.
pub(crate) struct Senders {
    pub raft: RaftSender,
    pub leases: LeaseSender,
    pub snapshotter: SnapshotterHandle,
    pub store_writer: StoreWriter,
    pub guard: guard::Handle,
    pub monitor: monitor::Handle,
}

pub(crate) fn handles(
    config: &Config,
    opened: &OpenedData,
    senders: Senders,
    logins: Arc<Logins>,
    backup: Option<&PreparedBackup>,
) -> Handles {
    let Senders { raft, leases, snapshotter, store_writer, guard, monitor } = senders;
    Handles {
        settings: node_settings(config, opened.ids),
        view: ViewCell::new(opened.apply_core.view()),
        storage: opened.storage.clone(),
        raft,
        raft_status: Arc::default(),
        last_sync_micros: Arc::default(),
        leases,
        snapshotter,
        store_writer,
        guard: Arc::new(guard),
        monitor: Arc::new(monitor),
        backup: Arc::new(BackupState {
            url: config.backup_url.clone(),
            target: backup.map(|backup| backup.target.clone()),
            settings: backup.map(|backup| backup.settings).unwrap_or_default(),
            ..BackupState::default()
        }),
        logins,
        is_stopping: Arc::default(),
        removed: Arc::default(),
        registry: Registry::default(),
        metrics: Metrics::new(config.metrics == "extensive"),
    }
}

fn node_settings(config: &Config, ids: Ids) -> node::Settings {
    node::Settings {
        cluster_id: ids.cluster,
        member_id: ids.member,
        max_request_bytes: config.max_request_bytes as usize,
        max_txn_ops: config.max_txn_ops as usize,
        max_txn_keys: config.max_txn_keys,
        common_flags: common_flags(config).for_report(),
        quota_bytes: config.quota(),
        configured_quota_bytes: config.quota_backend_bytes,
        request_timeout: request_timeout(config),
        min_lease_ttl: lease::min_ttl(config.election_ticks(), config.heartbeat_interval_ms),
        persist_lease_checkpoints: config.feature_gates.enabled("LeaseCheckpointPersist"),
        strict_reconfig_check: config.strict_reconfig_check,
        max_learners: config.learners_max(),
        is_standby: standby::is_standby(config),
        pod_name: config.discovery_kubernetes.then(|| config.name.clone()),
        election_timeout: Duration::from_millis(config.election_timeout_ms),
        slow_request_threshold: config.slow_request_threshold(),
        gateway: config.enable_grpc_gateway,
        v2_api: config.enable_v2,
        profiles: config.enable_pprof || config.log_level == "debug",
        fast_lease_keep_alive: config.feature_gates.enabled("FastLeaseKeepAlive"),
        features: config
            .feature_gates
            .states()
            .map(|(gate, open)| node::Feature { name: gate.name, stage: gate.stage.name(), is_enabled: open })
            .collect(),
    }
}

/// Creates raft's mailbox. It has room for everything that may wait for raft at the same time: proposals, reads, and
/// messages from other members.
pub(crate) fn raft_mailbox() -> (RaftSender, RaftMailbox) {
    let slots = PROPOSALS_MAX + URGENT_PROPOSALS_MAX + READS_MAX + peers::QUEUED_MESSAGES_MAX;
    Mailbox::new("raft", slots, URGENT_PROPOSAL_BYTES_MAX + 2 * peers::QUEUED_BYTES_MAX)
}

/// Creates the state for checking passwords and tokens. Fails if `--auth-token` is invalid.
pub(crate) fn logins(config: &Config) -> anyhow::Result<Logins> {
    let ttl = Duration::from_secs(if config.auth_token_ttl_secs == 0 { 300 } else { config.auth_token_ttl_secs });
    let tokens = TokenProvider::new(&config.auth_token, ttl, Instant::now(), |path| std::fs::read(path));
    let tokens = tokens.map_err(|e| anyhow!("--auth-token is invalid: {e}"))?;
    let digest_key: [u8; 32] = actd_kit::random::bytes()?;
    Ok(Logins::new(tokens, config.bcrypt_cost(), &digest_key))
}

pub(crate) fn raft_core(config: &Config, ids: Ids, recovered: Recovered) -> anyhow::Result<raft::Raft> {
    let options = raft::Options {
        id: ids.member,
        election_ticks: config.election_ticks() as usize,
        election_timeout: Duration::from_millis(config.election_timeout_ms),
        early_elections: config.early_elections,
        adapts_timeout: !config.timing_is_set,
        pre_vote: config.pre_vote,
        apply_lag_max: APPLY_LAG_MAX,
        revoke_lag_max: if config.feature_gates.enabled("PriorityRequest") { REVOKE_LAG_MAX } else { APPLY_LAG_MAX },
        catch_up_entries: config.snapshot_catchup_entries,
        catch_up_bytes: buffer_bytes(CATCH_UP_BYTES_MAX),
        backlog_bytes_max: sim::constant("backlog_bytes", buffer_bytes(BACKLOG_BYTES_MAX)),
        // Read rounds count up from here.
        seed: actd_replica::peer::identity::random() / 2,
    };
    raft::Raft::new(options, recovered).map_err(|e| anyhow!(e))
}

pub(crate) fn raft_clock(config: &Config) -> raft::ClockSettings {
    raft::ClockSettings {
        heartbeat: Duration::from_millis(config.heartbeat_interval_ms),
        first_election_advance: if config.initial_election_tick_advance {
            config.election_ticks().saturating_sub(2)
        } else {
            0
        },
    }
}

pub(crate) fn wal_writer(config: &Config, log: Wal, handles: &Handles, log_bytes: Arc<AtomicU64>) -> wal::WalWriter {
    let metrics = handles.metrics.clone();
    let last_sync_micros = handles.last_sync_micros.clone();
    let sync_times = metrics.wal_sync_times.with(&[]);
    let sync_excess = metrics.wal_sync_excess.with(&[]);
    let on_write: wal::WriteCallback = Arc::new(move |appended| {
        log_bytes.fetch_add(appended.bytes, Ordering::Relaxed);
        metrics.wal_bytes.increment(appended.bytes as f64);
        if let Some(duration) = appended.write_time {
            metrics.wal_write_times.record(duration);
        }
        if let Some(duration) = appended.sync_time {
            sync_times.record(duration);
            last_sync_micros.store(duration.as_micros() as u64, Ordering::Relaxed);
            if duration > LONG_WAIT {
                let now = Instant::now();
                if let Some(excess) = duration.checked_sub(LONG_WAIT + freezes::between(now - duration, now)) {
                    sync_excess.record(excess);
                }
            }
        }
    });
    wal::WalWriter::new(log, config.max_wals as usize, on_write)
}

/// Starts the transport to other members. The members are added to it later.
pub(crate) fn transport(
    config: &Config,
    actor_threads: &mut ActorThreads,
    handles: &Handles,
    stores: &Arc<StoreDir>,
    pipeline: &Pipeline,
) -> Arc<Transport> {
    let Handles { raft, raft_status, view, removed, registry, .. } = handles;
    let raft_forwarder = peers::RaftForwarder::new(
        raft.clone(),
        raft_status.clone(),
        view.clone(),
        removed.clone(),
        pipeline.membership.clone(),
        pipeline.hubs.clone(),
        registry,
    );
    let imported_bytes = Arc::new(AtomicU64::new(0));
    let guard = handles.guard.clone();
    let databases = StoreTransfers {
        imported_bytes: imported_bytes.clone(),
        snapshotter: handles.snapshotter.clone(),
        raft: raft.clone(),
        view: view.clone(),
        metrics: handles.metrics.replica.clone(),
        is_disk_full: Arc::new(move || guard.state().is_disk_full),
        dir: stores.clone(),
        incoming_file: config.member_path().join("incoming.db"),
    };
    let own = handles.clone();
    Transport::start(peer::Wiring {
        own_report: Box::new(move || own_report(&own, imported_bytes.load(Ordering::Relaxed))),
        cluster_id: handles.settings.cluster_id,
        member_id: handles.settings.member_id,
        identity: pipeline.identity.clone(),
        own_peer_urls: config.initial_advertise_peer_urls.clone(),
        local_address: config.local_address(),
        tls: pipeline.tls.clone(),
        election_timeout: Duration::from_millis(config.election_timeout_ms),
        // As in etcd, each member uses its own values unless the log entry carries them. See `apply::Settings`.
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
        metrics: handles.metrics.replica.clone(),
    })
}

fn own_report(handles: &Handles, snapshot_bytes: u64) -> MemberReport {
    let guard = handles.guard.state();
    let raft = handles.raft_status.read();
    let view = handles.view.load();
    let backup = handles.backup.status.load();
    let is_stopping = handles.is_stopping.load(Ordering::Relaxed);
    let health = handles.monitor.health();
    MemberReport {
        is_standby: handles.settings.is_standby,
        disk_room: deletions::own_room(&guard, &handles.storage, &view.kv),
        synced_index: Some(raft.durable_index),
        is_stopping,
        limits: (view.applied_index, view.limits.version),
        backup: backup.state,
        backup_newest: backup.newest.clone(),
        revisions: handles.view.revisions.newest(view.applied_index),
        learners_max: Some(handles.settings.max_learners),
        snapshot_bytes,
        backup_settings: Some(handles.backup.settings),
        speed: guard.speed,
        flags: handles.settings.common_flags.clone(),
        // A short election must not bring clients back to a member that is aside.
        serves: guard.can_take_clients()
            && (raft.leader != 0 || raft.is_electing)
            && !raft.is_disk_stalled
            && !is_stopping,
        obstacle: guard.obstacle,
        is_log_late: health.is_log_late(),
        writer: health.busiest_writer.clone(),
        stalls: Some(Stalls {
            frozen_ms: ((freezes::total(Instant::now()).as_secs_f64() + health.sync_delays.for_core) * 1e3) as u64,
            disk_ms: (health.sync_delays.for_disk * 1e3) as u64,
        }),
        ..MemberReport::new(guard.is_disk_full, health.reported_problems())
    }
}

fn common_flags(config: &Config) -> CommonFlags {
    CommonFlags {
        quota_bytes: config.quota(),
        heartbeat_interval_ms: config.heartbeat_interval_ms,
        election_timeout_ms: config.election_timeout_ms,
        max_request_bytes: config.max_request_bytes,
        max_txn_ops: config.max_txn_ops,
        max_txn_keys: config.max_txn_keys,
        retention: match config.retention() {
            Ok(Retention::Period(period)) => Some(format!("{}s", period.to_std().as_secs_f64())),
            Ok(Retention::Revisions(count)) => Some(format!("{count} revisions")),
            Ok(Retention::Off) | Err(_) => None,
        },
    }
}

/// Creates the inputs of the applier.
pub(crate) fn applier_wiring(
    config: &Config,
    handles: &Handles,
    apply: &ApplySender,
    pipeline: &Pipeline,
    hubs: Vec<watch_hub::PublishedViewSender>,
    outputs: ApplierOutputs,
) -> apply::Wiring {
    apply::Wiring {
        outputs: Box::new(outputs),
        apply: apply.clone(),
        answer_queues: pipeline.answer_queues.clone(),
        view: handles.view.clone(),
        applied: pipeline.applied.clone(),
        hubs: hubs.into_iter().map(|hub| Box::new(hub) as Box<dyn apply::Hub>).collect(),
        recorder: Box::new(Recorder::new(
            handles.backup.timeline.clone(),
            pipeline.backup.clone(),
            Position::of(&handles.view.load()),
        )),
        store_writer: handles.store_writer.clone(),
        metrics: handles.metrics.store.clone(),
        slow_apply_threshold: config.warning_apply_duration.to_std(),
        clean_up: apply::CleanUpSettings {
            keys: config.compaction_batch(),
            pause: config.compaction_pause(),
            share: apply.stats.knob("compaction_percent"),
        },
    }
}

pub(crate) fn store_writer(
    config: &Config,
    handles: &Handles,
    snapshot_index: u64,
    replay_end: u64,
    log_bytes: Arc<AtomicU64>,
    truncation_bytes: Option<u64>,
) -> writer::Wiring {
    let (guard, raft_status) = (handles.guard.clone(), handles.raft_status.clone());
    writer::Wiring {
        durable_commit: Box::new(move || raft_status.read().durable_commit),
        view: handles.view.clone(),
        notify_raft: raft::notifier(&handles.raft),
        snapshot_count: config.snapshot_count,
        truncation_bytes,
        snapshot_index,
        replay_end,
        log_bytes,
        is_space_short: Box::new(move || guard.state().is_space_short()),
    }
}

pub(crate) fn expirer(config: &Config) -> LeaseExpirer {
    let interval_ms = sim::constant("lease_checkpoint_ms", lease_expirer::CHECKPOINT_INTERVAL_MS);
    let checkpoint_interval_ms = config.feature_gates.enabled("LeaseCheckpoint").then_some(interval_ms);
    LeaseExpirer::new(config.election_timeout_ms, request_timeout(config).as_millis() as u64, checkpoint_interval_ms)
}

/// Time limit for a proposal, and for a read round, in which the leader asks a quorum whether it still leads.
fn request_timeout(config: &Config) -> Duration {
    Duration::from_secs(5) + 2 * Duration::from_millis(config.election_timeout_ms)
}

pub(crate) fn node(
    config: &Config,
    handles: &Handles,
    apply: ApplySender,
    hubs: Vec<watch_hub::HubClient>,
    member_connections: Arc<Transport>,
    peer_client: Client,
    accounts: Arc<Accounts>,
) -> anyhow::Result<Arc<Node>> {
    let memory_max = config.client_memory_max();
    let limits = Limits::new(handles, memory_max, hubs.len());
    let wiring = node::Wiring {
        apply,
        hubs,
        accounts,
        member_connections,
        peer_client,
        limits,
        request_ids: RequestIds::new(handles.settings.member_id, unix_time().as_millis() as u64),
        tracing: tracing(config)?,
    };
    Ok(Arc::new(Node::new(handles.clone(), wiring)))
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

/// The ends of the queues of the watch hubs. Each list has one element for each runtime that serves clients.
#[derive(Default)]
pub(crate) struct HubQueues {
    pub for_applier: Vec<watch_hub::PublishedViewSender>,
    pub clients: Vec<watch_hub::HubClient>,
    pub runtime_parts: Vec<runtime::RuntimeParts>,
}

pub(crate) fn hub_queues(config: &Config, ids: Ids, answer_receivers: Vec<AnswerReceiver>) -> HubQueues {
    let hub_config = hub_config(config, ids);
    let mut queues = HubQueues::default();
    for (index, answer_receiver) in answer_receivers.into_iter().enumerate() {
        // Names of actors must be `'static`. Leaking them is acceptable, because there is only one hub per runtime.
        let name = Box::leak(format!("watch_hub-{index}").into_boxed_str());
        let (sender, client, hub) =
            watch_hub::create_hub_queues(name, hub_config.stream_queue_bytes_max, watch_hub::QUEUED_VIEWS_MAX);
        queues.for_applier.push(sender);
        queues.clients.push(client);
        queues.runtime_parts.push(runtime::RuntimeParts { answer_receiver, hub, hub_config: hub_config.clone() });
    }
    queues
}

fn hub_config(config: &Config, ids: Ids) -> watch_hub::HubConfig {
    watch_hub::HubConfig {
        cluster_id: ids.cluster,
        member_id: ids.member,
        fragment_bytes: config.max_request_bytes as usize + (512 << 10),
        progress_interval_ms: config.watch_progress_interval().as_millis() as u64,
        ..watch_hub::HubConfig::default()
    }
}

/// Returns the handler for requests that other members send to this one.
pub(crate) fn peer_handler(node: &Arc<Node>) -> peer::OtherPathHandler {
    let endpoints = MemberEndpoints { node: node.clone() };
    Arc::new(move |request| {
        let endpoints = endpoints.clone();
        Box::pin(async move { endpoints.handle(request).await })
    })
}

pub(crate) fn http_limits(config: &Config) -> runtime::Http2Limits {
    runtime::Http2Limits {
        max_concurrent_streams: config.max_concurrent_streams,
        pings: config.server_pings(),
        min_ping_interval: config.min_ping_interval(),
    }
}
