//! Runs one member: opens its data, starts its actors in the order of the data flow, serves requests, and stops in
//! phases. [`start`](mod@start) opens and connects its parts, [`joining`] finds its cluster, and [`actors`] carries out
//! their effects.
//!
//! - **Crash or power loss.** What was acknowledged is in the synced log. The store may lag behind; the log is applied
//!   again.
//! - **A data directory of etcd.** At the first start its database is copied into a new store, and its log is
//!   continued. Until the copy is complete and synced nothing else is written, so an interrupted import begins again.
//! - **Torn end of a file.** Truncated with a warning, and with a copy if there is enough space. The log is changed
//!   only after it was compared with the store, because lost data can look like a torn end.
//! - **Panic in an actor.** Ends the process, so that no member goes on without a part of its work. Only the compactor
//!   and the monitor are restarted.
//! - **Stop.** A leader first transfers its leadership, and clients finish their requests. Then raft, the WAL writer,
//!   the applier and the store writer end, one after the other. If the data directory was deleted, the stop saves no
//!   incidents, checkpoint or index. A deletion that runs at the same time can still meet new files.
//! - **Clients of a member that stops** get an HTTP/2 GOAWAY, and their writes in progress are answered
//!   (`web::clients`). So they change to another member without an error. Watches and long reads are cut off when no
//!   write is in progress. Clients can repeat them safely.

pub(crate) mod actors;
mod joining;
mod start;

use std::{
    path::PathBuf,
    sync::Arc,
    time::{Duration, Instant},
};

use actd_config::Config;
use actd_control::backup::recorder::BackupSender;
use actd_kit::{
    actor::{
        self, Worker,
        placement::{ActorThreads, Thread, stop_actor},
        tuning::Tuning,
    },
    go::Url,
    sim,
    web::{AnySocket, clients::Clients},
};
use actd_replica::{
    peer::{self, ListenerGuard, Transport, client::Client},
    snapshotter::{self, SnapshotterHandle},
    wal::{self, WalSender},
};
use actd_store::{
    apply::{self, AnswerQueues},
    auth::Logins,
    lease_expirer, request, storage,
    writer::StoreWriter,
};
use anyhow::{Context, bail};
use futures_util::{FutureExt, future::LocalBoxFuture};
use rustix::fs::Mode;
use tokio::{runtime::Handle, task::JoinHandle};

use self::{
    actors::{
        accounts,
        backup::{self, PreparedBackup},
        compactor, guard, lease_expiry,
        membership::{self, RunningMembership},
        monitor::{self, RunningMonitor},
        v2, verifier,
    },
    joining::{
        auto_join, created_alone, join,
        root_user::{self, Root},
        standby,
    },
    start::{
        data,
        descriptors::Descriptors,
        formats,
        pipeline::{Pipeline, StartedPipeline},
        ports,
        security::Security,
        startup,
        waiting::Waiting,
        wiring,
    },
};
pub use self::{joining::auto_join::set_data_aside, start::ready};
use crate::{
    admission::gates::whole_answers_bytes,
    api::status::to_status,
    connection::ServedEndpoints,
    http::{
        HttpState,
        runtime::{AcceptedConnection, ClientSocket, RuntimeParts, Runtimes},
    },
    node::{Handles, Node},
};

/// Number of threads that serve clients.
fn rpc_runtime_count(config: &Config) -> usize {
    /// More threads cost memory and wake-ups, and the one applier cannot keep them busy.
    const DEFAULT_MAX: usize = 8;
    match config.client_threads {
        _ if sim::machine().is_some() => 1,
        0 => std::thread::available_parallelism().map_or(1, usize::from).min(DEFAULT_MAX),
        threads => threads as usize,
    }
}

/// A reason why a member ends by itself, although nothing has failed. [`start()`] returns it as an error.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum End {
    /// An operator has removed this member: it stops and refuses to start again (C-17). The process exits with success.
    #[error("the member has been permanently removed from the cluster")]
    Removed,
    /// The program must start again with the same settings: as a standby, for `actdctl recover`, or to wait for an
    /// operator.
    #[error("the member must restart")]
    Restart,
}

/// Pause before a step of the start or of a removal is repeated.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// Limit for the memory that is held for clients of the metrics ports. It has room for a few responses at once.
const METRICS_MEMORY_MAX: usize = 16 << 20;

pub struct RunningMember {
    node: Arc<Node>,
    runtimes: Arc<Runtimes>,
    actor_threads: ActorThreads,
    wal: WalSender,
    monitor: RunningMonitor,
    listeners: Vec<JoinHandle<()>>,
    clients: Clients,
    transport: Arc<Transport>,
    peer_port: ListenerGuard,
    backup: Option<BackupSender>,
    membership: RunningMembership,
    member_dir: PathBuf,
}

/// Opens the data directory and starts everything. Returns when this member serves clients.
///
/// The future is boxed, so that its code is compiled with the library and not with `main.rs`, which the fast build
/// optimises without profile data.
pub fn start(config: &Config) -> LocalBoxFuture<'_, anyhow::Result<RunningMember>> {
    start_member(config).boxed_local()
}

async fn start_member(config: &Config) -> anyhow::Result<RunningMember> {
    let began = Instant::now();
    let prepared = prepare(config)?;
    let config = &join::with_members_from_dns(config).await?;

    // Bind before writing data: if a port is in use, the start must fail and leave the data directory empty.
    let peer_port = peer::BoundSockets::bind(&config.listen_peer_urls, config.socket_reuse_port).await?;
    let mut client_ports = ports::bind(config).await?;
    let security = Security::new(config)?;
    let starting = Starting {
        client: Client::new(security.peer_connector.clone()),
        peer_port: peer_port.with_tls(security.peer_acceptor.clone()),
        waiting: Waiting::start(&mut client_ports, &security, prepared.descriptors.clients)?,
        root: Root::read(config, &security.clients)?,
    };

    // From here on, the server creates files only in the data directory, where other users have no access. The storage
    // engine cannot set the mode of its files. Sockets are not affected, because they exist already.
    rustix::process::umask(Mode::RWXG | Mode::RWXO);
    let store_options = storage::Options { open_tables: prepared.descriptors.tables, ..storage::Options::default() };
    let opened = open_data(config, &store_options, &starting).await?;
    let Starting { client: peer_client, peer_port, waiting, root } = starting;
    let ids = opened.ids;
    let has_created_alone = opened.has_created_alone;
    let is_restart = opened.apply_core.applied_index() > 0;

    let mut actors = start_actors(config, &prepared, &security, peer_client, store_options, peer_port, opened)?;
    let node = &actors.node;
    let threads = &mut actors.actor_threads;

    // Open the ports for clients. Until this member has joined its cluster, only requests about its state are answered
    // (G-14), so that operators can observe a member that cannot join. gRPC connections wait in their handshake.
    let limits = wiring::http_limits(config);
    let http_state = Arc::new(HttpState::new(config));
    let runtimes = Arc::new(Runtimes::start(node, actors.runtime_parts, &limits, http_state.clone()));
    let start_metrics_runtime = || Runtimes::start_for_metrics(node, &limits, http_state);
    drop(waiting);
    let served = serve_clients(client_ports, &runtimes, start_metrics_runtime, &security, &prepared);
    let clients = prepared.clients;
    node.registry.add_gate(clients.response_gate());

    let membership = RunningMembership::start(threads, config, &actors.handles, node, actors.membership, root.clone());
    let early_end = tokio::select! {
        joined = join_cluster(config, node, root.as_ref(), has_created_alone, &membership) => {
            joined?;
            None
        }
        // If this member was removed while it was down, the other members ignore it, so it would never join.
        end = membership.end() => Some(end),
    };
    if early_end == Some(End::Restart) {
        actors.monitor.stop(node, Instant::now() + STOP_TIMEOUT).await;
        bail!(End::Restart);
    }

    let has_joined = early_end.is_none();
    let mut backup = None;
    if has_joined {
        // The check comes before the first answer to a client, who could otherwise read damaged data.
        if is_restart && config.feature_gates.enabled("InitialCorruptCheck") {
            verifier::check_at_start(node).await?;
        }
        membership.on_joined();
        verifier::start(threads, config, node);
        backup = backup::start(threads, config, &node.local, prepared.backup)?;
        if !is_restart && node.local.view().load().members.len() == 1 {
            startup::wait_for_first_files(config).await;
        }
        tracing::info!(
            member_id = format!("{:x}", ids.member),
            cluster_id = format!("{:x}", ids.cluster),
            took = ?began.elapsed(),
            "ready to serve client requests"
        );
        // Nothing else sets this value.
        let _ = node.has_joined.set(());
        ports::log_addresses(&served.client_urls);
    }

    let Actors { node, actor_threads, wal, monitor, transport, peer_port, .. } = actors;
    let member = RunningMember {
        node,
        runtimes,
        actor_threads,
        wal,
        monitor,
        listeners: served.listeners,
        clients,
        transport,
        peer_port,
        backup,
        membership,
        member_dir: config.member_path(),
    };
    if !has_joined {
        let end = stop_removed_member(config, member).await?;
        bail!(end);
    }
    Ok(member)
}

/// The steps of the start that need a quorum.
async fn join_cluster(
    config: &Config,
    node: &Arc<Node>,
    root: Option<&Root>,
    has_created_alone: bool,
    membership: &RunningMembership,
) -> anyhow::Result<()> {
    startup::publish_name_and_urls(node, config).await?;
    node.local.accounts().use_cluster_limits().await;
    root_user::enable_authentication(node, root).await;
    created_alone::listen(config, has_created_alone, membership).await;
    auto_join::record_pod(config);
    Ok(())
}

/// Stops a member that has learned of its removal during its start. Returns what the process must do next.
async fn stop_removed_member(config: &Config, member: RunningMember) -> anyhow::Result<End> {
    let end = member.end(config).await?;
    // IMPORTANT: stop before the data is moved aside. A checkpoint that misses its files would end the process.
    member.stop().await;

    // A pod that may join again does not wait for the kubelet, which delays the restart of a container.
    let may_join_again = end == End::Removed && config.joins_by_itself();
    if may_join_again && (config.discovery_kubernetes || auto_join::is_new_pod(config)) {
        set_data_aside(config)?;
        return Ok(End::Restart);
    }
    Ok(end)
}

/// What a member needs until its data is open.
struct Starting {
    client: Client,
    peer_port: peer::BoundSockets,
    waiting: Waiting,
    root: Option<Root>,
}

/// The parts of a member that need neither its ports nor its data.
struct Prepared {
    descriptors: Descriptors,
    clients: Clients,
    metrics_clients: Clients,
    logins: Arc<Logins>,
    file_limits: Tuning,
    backup: Option<PreparedBackup>,
}

fn prepare(config: &Config) -> anyhow::Result<Prepared> {
    let descriptors = Descriptors::of_this_process(rpc_runtime_count(config))?;
    let logins = Arc::new(wiring::logins(config)?);
    let file_limits = [config.tuning.clone(), accounts::read_limits_file(config)?].concat();
    backup::check_restore_is_complete(config)?;
    let backup = PreparedBackup::new(config)?;
    let (client_connections_max, metrics_connections_max) =
        descriptors.connection_limits(!config.listen_metrics_urls.is_empty());
    let metrics_clients = Clients::for_short_requests(metrics_connections_max, METRICS_MEMORY_MAX);
    let memory_max = config.client_memory_max();
    let clients = Clients::new(client_connections_max, memory_max - whole_answers_bytes(memory_max));
    Ok(Prepared { descriptors, clients, metrics_clients, logins, file_limits, backup })
}

/// The result of [`start_actors`]. If the start fails later, the fields are dropped in this order, the reverse of their
/// start.
struct Actors {
    peer_port: ListenerGuard,
    monitor: RunningMonitor,
    node: Arc<Node>,
    transport: Arc<Transport>,
    wal: WalSender,
    actor_threads: ActorThreads,
    handles: Handles,
    runtime_parts: Vec<RuntimeParts>,
    membership: membership::Unstarted,
}

/// Starts the actors that a member needs before it serves clients, in the order of the data flow, and serves the peer
/// port.
fn start_actors(
    config: &Config,
    prepared: &Prepared,
    security: &Security,
    peer_client: Client,
    store_options: storage::Options,
    peer_port: peer::BoundSockets,
    opened: data::OpenedData,
) -> anyhow::Result<Actors> {
    // The mailboxes come first, because the actors send to each other in cycles.
    let (membership, membership_mailbox) = actd_control::membership::mailbox();
    let (raft, raft_mailbox) = wiring::raft_mailbox();
    let (leases, lease_mailbox) = lease_expirer::mailbox();
    let (snapshotter, snapshotter_mailbox) = SnapshotterHandle::new();
    let (store_writer, store_writer_mailbox) = StoreWriter::new();
    let (monitor, monitor_mailbox) = actd_control::monitor::Handle::new();
    let (guard, guard_mailbox) = actd_control::guard::Handle::new();
    let senders = wiring::Senders { raft, leases, snapshotter, store_writer, guard, monitor };
    let backup = prepared.backup.as_ref();
    let handles = wiring::handles(config, &opened, senders, prepared.logins.clone(), backup);
    actor::threads::measure_thread(&handles.registry, "main");
    let mut threads = ActorThreads::new(handles.registry.clone());

    // Answers are delivered in the runtime in which the caller waits. The first receiver is for the main runtime, in
    // which this function runs. The others are for the runtimes that serve clients.
    let (answer_queues, mut answer_receivers) = AnswerQueues::new(1 + rpc_runtime_count(config));
    let main_receiver = answer_receivers.remove(0);
    actor::spawn_task(main_receiver.deliver());
    let hubs = wiring::hub_queues(config, opened.ids, answer_receivers);

    // The path of a write: raft, the WAL writer, the applier and the peers.
    let identity = Arc::new(opened.identity.clone());
    let pipeline = Pipeline {
        answer_queues,
        identity: Arc::new(identity.into()),
        backup: backup.map(|backup| backup.sender.clone()),
        applied: Arc::new(opened.apply_core.applied_index().into()),
        store_options,
        tls: security.peer_connector.clone(),
        membership: membership.clone(),
        hubs: hubs.clients.clone(),
    };
    let StartedPipeline { wal, apply, transport, writer_wiring, store_files } =
        pipeline.start(config, &mut threads, &handles, opened, raft_mailbox, hubs.for_applier)?;

    // The node, and the actors that must run before other members can connect.
    let identity = pipeline.identity;
    let peer_client = peer_client.with_identity(identity.clone()).with_handshakes_on(Handle::current());
    let (accounts, unstarted_accounts) = accounts::open(config, &handles)?;
    let node = wiring::node(config, &handles, apply.clone(), hubs.clients, transport.clone(), peer_client, accounts)?;
    accounts::start(&mut threads, config, &handles, &node, unstarted_accounts, prepared.file_limits.clone(), apply)?;
    // IMPORTANT: the guard must protect a full disk before other members can send log entries.
    guard::start(&mut threads, config, &handles, &node, prepared.clients.clone(), guard_mailbox);
    let monitor = monitor::start(&mut threads, config, &handles, &node, monitor_mailbox);
    let started = handles.store_writer.start(&mut threads, store_writer_mailbox, writer_wiring, store_files);
    started.context("cannot start a thread for checkpoints")?;
    let snapshot_metrics = handles.metrics.replica.clone();
    snapshotter::start(
        &mut threads,
        handles.snapshotter.clone(),
        snapshotter_mailbox,
        handles.storage.clone(),
        snapshot_metrics,
    );
    v2::start(&mut threads, &node);

    let raft_thread = threads.thread_handle(Thread::Raft);
    let peer_port = peer_port.serve(&raft_thread, &transport, &wiring::peer_handler(&node), prepared.descriptors.peers);
    for url in &config.listen_peer_urls {
        tracing::info!(address = %url, "serving peers");
    }

    lease_expiry::start(&mut threads, lease_mailbox, wiring::expirer(config), &node);
    compactor::start(&mut threads, config, &node)?;
    actor::spawn_task(actor::watchdog::watch(node.registry.clone()));
    // A real thread would make the simulation nondeterministic.
    if sim::machine().is_none()
        && let Err(e) = actor::freezes::start()
    {
        tracing::warn!(
            "cannot start the thread that measures process pauses: {e}; pauses will be attributed to other stages"
        );
    }
    startup::defragment_at_start(&node, config);

    Ok(Actors {
        peer_port,
        monitor,
        node,
        transport,
        wal,
        actor_threads: threads,
        handles,
        runtime_parts: hubs.runtime_parts,
        membership: membership::Unstarted { sender: membership, mailbox: membership_mailbox, identity },
    })
}

struct ServedPorts {
    client_urls: Vec<Url>,
    /// The tasks that accept connections, also at the metrics ports.
    listeners: Vec<JoinHandle<()>>,
}

/// Accepts connections at the ports for clients and for metrics.
fn serve_clients(
    ports: Vec<ports::Port>,
    runtimes: &Arc<Runtimes>,
    start_metrics_runtime: impl FnOnce() -> Runtimes,
    security: &Security,
    prepared: &Prepared,
) -> ServedPorts {
    let (metrics_ports, client_ports): (Vec<_>, Vec<_>) =
        ports.into_iter().partition(|port| port.endpoints == ServedEndpoints::Metrics);
    let metrics_urls: Vec<Url> = metrics_ports.iter().map(|port| port.url.clone()).collect();
    let client_urls = client_ports.iter().map(|port| port.url.clone()).collect();

    let mut listeners = Vec::new();
    if !metrics_ports.is_empty() {
        let metrics_runtime = Arc::new(start_metrics_runtime());
        listeners = ports::serve(metrics_ports, &metrics_runtime, security, &prepared.metrics_clients);
    }
    ports::log_addresses(&metrics_urls);
    listeners.extend(ports::serve(client_ports, runtimes, security, &prepared.clients));
    ServedPorts { client_urls, listeners }
}

/// Opens the data directory. If the member was removed and can join automatically, moves its old data aside first.
async fn open_data(
    config: &Config,
    store_options: &storage::Options,
    starting: &Starting,
) -> anyhow::Result<data::OpenedData> {
    formats::check(config.data_dir.as_ref())?;
    created_alone::wait_for_decision(config, &starting.waiting).await?;
    standby::set_old_data_aside(config)?;
    if config.joins_by_itself() && join::has_log(config)? {
        match data::open(config, store_options, starting).await {
            Err(e) if e.downcast_ref() == Some(&End::Removed) => auto_join::set_data_aside(config)?,
            opened => return opened,
        }
    }
    data::open(config, store_options, starting).await
}

/// Time limit for syncing the store at shutdown. Before that, the actors get twice this time to stop.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);
/// A stop creates no file for this time. Test frameworks send the signal and delete the data directory at once, which
/// fails if a new file appears meanwhile. After this time the store is gone, and the stop writes nothing.
const TIME_FOR_DELETION: Duration = Duration::from_millis(50);

impl RunningMember {
    pub fn node(&self) -> &Arc<Node> {
        &self.node
    }

    /// Serves a connection that has not come through a port. For the simulation.
    pub async fn serve(&self, socket: AnySocket) {
        if let Some(open) = self.clients.open(None, true).await {
            let socket = ClientSocket::InMemory(socket);
            let endpoints = ServedEndpoints::GrpcAndHttp;
            self.runtimes.assign(AcceptedConnection { socket, address: None, endpoints, tls: None, open });
        }
    }

    /// Reads the limits in the configuration file and in `--limits-file` again. Other settings need a restart.
    pub fn reload_limits(&self, config: &Config) {
        match accounts::read_files_again(config) {
            Ok(limits) => self.node.local.accounts().configure_limits(limits),
            Err(e) => tracing::warn!("cannot reload the limits, so they are unchanged: {e:#}"),
        }
    }

    /// Waits until this member must end, because it was removed from its cluster or must recover it.
    pub async fn end(&self, config: &Config) -> anyhow::Result<End> {
        if self.membership.end().await == End::Restart {
            return Ok(End::Restart);
        }
        // No further entry arrives here, so requests would wait in vain, and watchers would miss events.
        let local = &self.node.local;
        local.fail_requests();
        let ids = data::Ids { member: local.settings().member_id, cluster: local.settings().cluster_id };
        let members = local.view().load().members.clone();
        let peer_urls = self.transport.known_urls();
        let by_recovery = self.membership.has_followed_recovery();
        let end_watches = async {
            for hub in &self.node.watches.hubs {
                hub.end_streams(to_status(request::Error::Stopped));
            }
        };
        let (end, ..) = tokio::join!(
            standby::after_removal(config, local.peer_client(), ids, &members, peer_urls, by_recovery),
            self.clients.drain(STOP_TIMEOUT, || false),
            end_watches,
            // Wait, so that the last raft messages and the response to the client that removed this member can be sent.
            tokio::time::sleep(Duration::from_secs(1))
        );
        end
    }

    /// Stops in phases: closes the listeners, transfers leadership, sends the clients to other members, and syncs the
    /// log and the store.
    pub async fn stop(self) {
        let may_create_files = tokio::time::sleep(TIME_FOR_DELETION);
        self.membership.stop();
        for listener in &self.listeners {
            listener.abort();
        }
        tracing::info!(connections = self.runtimes.connection_count(), "stopping");
        self.node.members.hand_over_leadership().await;
        self.node.recipes.stop();
        self.clients.drain(STOP_TIMEOUT, || self.node.local.limits().has_proposals()).await;
        let RunningMember { node, actor_threads, wal, monitor, transport, peer_port, backup, member_dir, .. } = self;
        let finish = async move {
            let deadline = Instant::now() + 2 * STOP_TIMEOUT;
            // Stop the actors in the order of the data flow and wait for each one, because raft panics if the WAL
            // writer or the applier stops first. If one does not stop in time, the next ones keep running until the
            // process exits. The store may then be ahead of the log, so it gets no checkpoint.
            let stopped = node.local.stop_raft(deadline).await
                && stop_actor(&wal, wal::Control::Stop, deadline).await
                && stop_actor(&node.maintenance.apply, apply::Control::Stop, deadline).await;
            if !stopped {
                return;
            }
            may_create_files.await;
            monitor.stop(&node, Instant::now() + STOP_TIMEOUT / 2).await;
            let stop_store = async {
                // A missing log does not count as a deletion: the checkpoint is then the only copy of the newest
                // writes.
                match Worker::default().run(move || storage::layout::has_store(&member_dir)).await {
                    Ok(true) => node.maintenance.store_writer.stop(deadline + STOP_TIMEOUT).await,
                    Ok(false) => tracing::warn!("the data directory was deleted; stopping without a final checkpoint"),
                    Err(e) => {
                        tracing::warn!("cannot read the data directory: {e}; stopping without a final checkpoint")
                    }
                }
            };
            let stop_others = async {
                transport.stop();
                drop(peer_port);
                if let Some(backup) = backup {
                    backup::finish(backup).await;
                }
                let deadline = Instant::now() + STOP_TIMEOUT;
                stop_actor(&node.local.accounts().actor, actd_control::accounts::core::Control::Stop, deadline).await;
            };
            tokio::join!(stop_store, stop_others);
            let close = move || {
                actor_threads.stop();
                // All calls have ended now, so their spans are complete.
                if let Some(tracing) = &node.tracing {
                    tracing.stop();
                }
            };
            Worker::default().run(close).await;
        };
        if tokio::time::timeout(3 * STOP_TIMEOUT, finish).await.is_err() {
            tracing::warn!("shutdown timed out; exiting anyway: all acknowledged writes are in the WALs of a quorum");
        }
        tracing::info!("stopped");
    }
}
