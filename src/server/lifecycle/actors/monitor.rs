//! Starts the actor `monitor`, and carries out its effects. The design is in [`actd_control::monitor`].

use std::{
    cell::Cell,
    path::PathBuf,
    sync::Arc,
    time::{Duration, Instant},
};

use actd_client::admin::problems as kinds;
use actd_config::Config;
use actd_control::{
    accounts::owners,
    monitor::{
        Control, Effect, Found, Message, Monitor, MonitorMailbox, Period, Wiring,
        counters::{EarlierCounters, Work},
        files::{HistoryFile, IncidentsFile, WatchedFiles},
        incidents,
        problems::{
            MemberObservation, MemoryObservation, Observation, failing_owners, leaks::Holdings, overload::Overload,
        },
        rates::Sample,
    },
};
use actd_kit::{
    actor::{
        Environment, Sender, Worker, freezes,
        placement::{ActorThreads, stop_actor},
        threads::ThreadStats,
        timers::unix_time,
        tuning::ActorState,
        watchdog,
    },
    web::refusals,
};
use actd_replica::peer::MemberReport;
use actd_store::{
    cluster::ids::hex,
    memory_need::MemoryNeed,
    mvcc::growth,
    storage::{Backlog, Storage, layout::has_store},
};

use crate::{
    admission::deletions,
    lifecycle::start::{next_start, security::self_signed_dir},
    node::{Caller, Handles, Node, other_members},
};

/// The running monitor, and the files to save when it stops.
pub(crate) struct RunningMonitor {
    member_dir: PathBuf,
    actor: Sender<Message, Control>,
    history_file: Arc<HistoryFile>,
    incidents_file: Arc<IncidentsFile>,
    /// The actor's worker for `incidents_file`. The final write uses it too, so that writes stay in order.
    incidents_worker: Worker,
}

impl RunningMonitor {
    /// Stops the monitor, and saves what it knows. Must be called before the connections to other members are closed,
    /// or the monitor would record their loss.
    pub(crate) async fn stop(self, node: &Node, deadline: Instant) {
        let Self { member_dir, actor, history_file, incidents_file, incidents_worker } = self;
        stop_actor(&actor, Control::Stop, deadline).await;
        let health = node.health();
        let save = move || {
            // A deleted data directory must not get a new file.
            if has_store(&member_dir).unwrap_or(false) {
                incidents_file.save(&health.incidents);
            }
            history_file.save(&health.history);
        };
        // The store must be synced even if these files hang.
        let _ = tokio::time::timeout_at(deadline.into(), incidents_worker.run(save)).await;
    }
}

/// Starts the monitor.
pub(crate) fn start(
    actor_threads: &mut ActorThreads,
    config: &Config,
    handles: &Handles,
    node: &Arc<Node>,
    mailbox: MonitorMailbox,
) -> RunningMonitor {
    let local = &node.local;
    let wiring = Wiring {
        member_id: local.settings().member_id,
        name: config.name.clone(),
        quota_bytes: local.settings().quota_bytes,
        view: local.view().clone(),
        started_at: Instant::now(),
        guard: handles.guard.clone(),
        raft_status: local.raft_status().clone(),
        handle: handles.monitor.clone(),
    };
    let (history_file, history) =
        HistoryFile::open(&config.member_path().join("history"), unix_time().as_secs() as i64);
    let (files, history_file) = (Arc::new(watched_files(config)), Arc::new(history_file));
    let (incidents_file, log) = IncidentsFile::open(config.member_path().join("incidents"));
    handles.monitor.restore(history, log, wiring.member_id, &wiring.name, unix_time());
    let (incidents_file, workers) = (Arc::new(incidents_file), Workers::new());
    let running = RunningMonitor {
        member_dir: config.member_path(),
        actor: handles.monitor.sender.clone(),
        history_file: history_file.clone(),
        incidents_file: incidents_file.clone(),
        incidents_worker: workers.incidents.clone(),
    };
    let effects =
        Effects { node: node.clone(), config: Arc::new(config.clone()), files, history_file, incidents_file, workers };
    let has_started = Cell::new(false);
    actor_threads.start_restartable(mailbox, effects, move || Monitor::new(wiring.clone(), has_started.replace(true)));
    running
}

fn watched_files(config: &Config) -> WatchedFiles {
    let tls = [(&config.client_tls, "client"), (&config.peer_tls, "peer")];
    let is_set = |file: &String| !file.is_empty();
    let certificate_files = tls.iter().flat_map(|(tls, dir)| {
        if tls.has_certificate() || !tls.auto_tls {
            vec![tls.cert_file.clone(), tls.client_cert_file.clone()]
        } else {
            vec![self_signed_dir(config, dir).join("cert.pem").display().to_string()]
        }
    });
    WatchedFiles {
        certificate_files: certificate_files.filter(is_set).collect(),
        ca_files: tls.iter().map(|(tls, _)| tls.trusted_ca_file.clone()).filter(is_set).collect(),
    }
}

struct Effects {
    node: Arc<Node>,
    config: Arc<Config>,
    files: Arc<WatchedFiles>,
    history_file: Arc<HistoryFile>,
    incidents_file: Arc<IncidentsFile>,
    workers: Workers,
}

/// One worker for each kind of job that can hang, so that a hung job delays no other kind.
struct Workers {
    certificates: Worker,
    history: Worker,
    incidents: Worker,
    /// For computations that can take milliseconds.
    computing: Worker,
}

impl Workers {
    fn new() -> Self {
        // The stop of the member must not wait for a file system that hangs.
        let with_thread = |name| Worker::with_thread(name).unwrap_or_default();
        Self {
            certificates: with_thread("read-certs"),
            history: Worker::default(),
            incidents: with_thread("incidents"),
            computing: Worker::default(),
        }
    }
}

impl Environment<Monitor> for Effects {
    async fn run(&self, effect: Effect) -> Message {
        let Self { node, config, files, history_file, incidents_file, workers } = self;
        let local = &node.local;
        match effect {
            Effect::InspectRaft => {
                // Measure the delays first, because inspecting raft wakes its thread.
                node.registry
                    .threads()
                    .iter()
                    .filter(|thread| !watchdog::measures(thread))
                    .for_each(ThreadStats::measure_delay);
                Message::RaftInspected(local.inspect_raft().await.ok())
            }
            Effect::SampleLoad => Message::LoadSampled(Some(sample_load(node))),
            Effect::Observe => Message::Observed(Box::new(observe(node))),
            Effect::ReadCertificates => {
                let files = files.clone();
                Message::CertificatesRead(workers.certificates.run(move || files.read_certificates()).await)
            }
            Effect::CheckNextStart => {
                let (config, local) = (config.clone(), node.local.clone());
                let find = move || next_start::find_obstacles(&config, local.peer_client().requested_certificate());
                Message::NextStartChecked(workers.certificates.run(find).await)
            }
            Effect::CopyCounters => Message::CountersCopied(Arc::new(copy_counters(node))),
            Effect::MeasurePeriod(last) => Message::PeriodMeasured(measure_period(node, &last)),
            Effect::SaveHistory(history) => {
                let file = history_file.clone();
                Message::HistorySaved(workers.history.run(move || file.save(&history)).await)
            }
            Effect::SaveIncidents(log) => {
                let file = incidents_file.clone();
                Message::IncidentsSaved(workers.incidents.run(move || file.save(&log)).await)
            }
            Effect::MarkAlive(log) => {
                let file = incidents_file.clone();
                workers.incidents.run(move || file.mark_alive(&log)).await;
                Message::NoResult
            }
            Effect::LocateDeletion(revision) => {
                let view = local.view().clone();
                let locate = move || incidents::deleted_prefix(&view.load_full().kv, revision);
                Message::DeletionLocated(revision, workers.computing.run(locate).await)
            }
            Effect::MeasurePrefixes => {
                let view = local.view().clone();
                Message::PrefixesMeasured(workers.computing.run(move || growth::measure(&view.load().kv.index)).await)
            }
            Effect::FindWriters => {
                let found = node.authors.writers(&Caller::MEMBER, &local.view().load_full(), Vec::new()).await;
                Message::WritersFound(found.map(|(writers, _)| writers).unwrap_or_default())
            }
        }
    }
}

fn sample_load(node: &Node) -> Sample {
    let actors = node.registry.actors();
    let paused = actors.iter().filter(|actor| actor.controls.state() == ActorState::Paused);
    Sample {
        is_gate_full: node.registry.gates().iter().any(|gate| gate.waiting() > 0),
        actors: actors.iter().map(|actor| (actor.name, actor.depth() as u64)).collect(),
        paused_actors: paused.map(|actor| node.public_name(actor.name)).collect(),
        calls: node.traffic.calls(),
    }
}

fn copy_counters(node: &Node) -> EarlierCounters {
    let (now, local, registry) = (Instant::now(), &node.local, &node.registry);
    EarlierCounters {
        copied_at: now,
        actors: registry.actors().iter().map(|actor| (actor.name, Work::of(actor, registry, now))).collect(),
        knobs: registry.knobs(),
        threads: registry
            .threads()
            .iter()
            .map(|thread| (thread.name.clone(), registry.thread_busy_time(thread, now)))
            .collect(),
        gate_waits: registry.gates().iter().map(|gate| (gate.name(), gate.wait_times().counts())).collect(),
        call_waits: local.metrics().call_waits.counts(),
        calls: node.traffic.calls(),
        failed_calls: local.metrics().rpcs.failures(),
        read_times: local.metrics().read_times.counts(),
        write_times: local.metrics().write_times.counts(),
        log_syncs: local.metrics().wal_sync_times.with(&[]).counts(),
        applied_index: local.view().load().applied_index,
    }
}

fn measure_period(node: &Node, last: &Period) -> Period {
    let metrics = node.local.metrics();
    let (reads, writes) = (metrics.read_times.counts(), metrics.write_times.counts());
    Period {
        calls: node.traffic.calls(),
        failed_calls: metrics.rpcs.failures(),
        read_p99_seconds: metrics.read_times.quantile(0.99, &reads.since(&last.reads)),
        write_p99_seconds: metrics.write_times.quantile(0.99, &writes.since(&last.writes)),
        reads,
        writes,
        memory_bytes: crate::admin::resident_bytes(),
    }
}

/// The core adds the fields that are left out here.
fn observe(node: &Node) -> Observation {
    let (now, local) = (Instant::now(), &node.local);
    let view = local.view().load();
    let links = local.member_connections().links();
    let members = view.members.iter().map(|member| {
        let is_self = member.id == local.settings().member_id;
        let report = if is_self {
            MemberReport { flags: local.settings().common_flags.clone(), ..MemberReport::new(false, Vec::new()) }
        } else {
            local.member_connections().report(member.id)
        };
        let latency = local.member_connections().latency(member.id);
        let signs_of_life = local.member_connections().signs_of_life(member.id);
        MemberObservation {
            id: member.id,
            client_urls: member.client_urls.clone(),
            peer_urls: member.peer_urls.clone(),
            has_started: member.is_started(),
            name: if member.name.is_empty() {
                format!("the new member at {}", member.peer_urls.join(" and "))
            } else {
                member.name.clone()
            },
            is_learner: member.is_learner,
            is_standby: local.is_standby(member),
            is_connected: is_self || local.connected_since(member.id).is_some(),
            connected_for: local.connected_since(member.id).map(|since| now.saturating_duration_since(since)),
            signs_of_life,
            silent_for: Duration::ZERO,
            round_trip: latency.last_round_trip(),
            answered_probes: latency.count,
            failed_probes: latency.failures,
            speed: report.speed,
            stalls: report.stalls,
            writer: report.writer,
            report_age: report.asked_at.map_or(Duration::MAX, |time| now.saturating_duration_since(time)),
            obstacle: report.obstacle,
            is_log_late: report.is_log_late,
            matched: None,
            address_fault: local.member_connections().address_fault(member.id),
            link: links.iter().find(|link| link.peer == hex(member.id)).cloned(),
            flags: report.flags,
            reaches: other_members::reached_by(local, member.id),
            revision_difference: other_members::revision_difference(local, member.id),
            release: report.release,
            is_disk_full: report.is_disk_full,
            problems: report.problems,
            backup_difference: report
                .backup_settings
                .filter(|_| !local.backup().url.is_empty())
                .and_then(|other| local.backup().settings.difference(other)),
        }
    });
    let (owners, all_owners) = local.accounts().owners.reports_and_total(now);
    let store = local.storage().load();
    let shows_keys = !view.auth.is_enabled();
    // A pause of the whole process says nothing about its disk.
    let without_freezes = |age: Duration| age.saturating_sub(freezes::between(now - age, now));
    Observation {
        members: members.collect(),
        has_joined: node.has_joined.initialized(),
        store_overflow_bytes: (store.backlog() == Backlog::Overflow).then(|| store.checkpoint_bytes()),
        memory: MemoryObservation {
            limit: actd_kit::memory::limit(),
            need: local.memory_need(),
            need_after_compaction: MemoryNeed::after_compaction(&view, local.has_backup()),
        },
        needs_write_to_compact: deletions::needs_write_to_compact(local),
        deletable_keys: deletions::deletable_keys(local),
        counters: node.diagnosis_counters(&owners, &all_owners, now),
        public_prefixes: local.accounts().prefixes.public_names(),
        outcomes: local.metrics().rpcs.outcomes.read(),
        overload: Overload::find(&owners),
        holdings: Holdings::new(&owners, view.leases.len(), node.traffic.connections(), shows_keys),
        slow_calls: local.monitor().take_slow_calls(),
        failing_owners: failing_owners::find(&owners).collect(),
        most_denied: failing_owners::most_denied(&owners),
        log_syncs: node.log_syncs(),
        log_write_time: without_freezes(node.turn_time("wal", now)),
        store_sync_time: without_freezes(node.maintenance.store_writer.write_time(now)),
        refusals: refusals::counts().refusals,
        found: find_problems(node, &owners, shows_keys, now),
        ..Observation::default()
    }
}

/// Runs the rules that need no memory of earlier observations.
fn find_problems(node: &Node, owners: &[owners::Report], shows_keys: bool, now: Instant) -> Found {
    let local = &node.local;
    let mut found = local.backup().status.load().problems.clone();
    found.add_all(&kinds::STORE_DAMAGED, local.storage().load().damage());
    found.add_all(&kinds::SPACE_NOT_FREED, node.maintenance.store_writer.rewrite_failure());
    found.add_all(&kinds::NO_ROOM_FOR_SNAPSHOT, node.snapshotter.refusal(now));
    found.add_all(&kinds::WATCHERS_BEHIND, node.watches.describe_slowest(shows_keys));
    found.add_all(&kinds::HEAVY_READS, owners::heavy_reads(owners, shows_keys));
    found.add_all(&kinds::PREFIX_FULL, node.full_prefixes(shows_keys));
    found.add_all(&kinds::BUDGET_REACHED, owners::reached_limits(owners));
    found.add_all(&kinds::BUDGET_REACHED, local.accounts().prefixes.reached_limits(now, shows_keys));
    found.add_all(&kinds::LIMIT_TOO_LOW, node.exhausted_knobs());
    found
}
