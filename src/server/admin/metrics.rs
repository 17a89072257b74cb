//! `/metrics`: renders metrics that the member updates all the time, and metrics that are computed for each scrape.

use std::{
    io::Write as _,
    sync::{Arc, LazyLock, PoisonError, atomic::Ordering::Relaxed},
    time::{Duration, Instant},
};

use actd_client::{admin::problems::Problem, pb::etcdserverpb::AlarmType};
use actd_config::{ACTD_BUILD, ACTD_COMMIT};
use actd_kit::{
    actor::{
        Stats, Worker,
        placement::{self, MailboxLimit},
        stats::Snapshot,
        threads,
        timers::unix_time,
        tuning::{AUTO, ActorState, UNLIMITED},
    },
    web::{self, Response, refusals},
};
use actd_store::{
    cluster::{
        Members,
        ids::hex,
        version::{ACTD_VERSION, ETCD_VERSION},
    },
    watch_hub,
};
use flate2::{Compression, write::GzEncoder};
use http::{HeaderValue, header};

use super::State;
use crate::{
    api::Handler,
    node::{Feature, Node, knobs::KnobUse},
    telemetry::{Metrics, Readings},
};

/// Renders on a thread of its own, because that takes milliseconds, in which an RPC thread would serve no request.
pub(crate) async fn respond(handler: Handler, state: Arc<State>, gzip: bool) -> Response {
    static RENDERER: LazyLock<Worker> = LazyLock::new(|| Worker::with_thread("metrics").unwrap_or_default());
    RENDERER.run(move || render(&handler, &state, gzip)).await
}

/// Renders all metrics, compressed if `gzip` is set.
fn render(handler: &Handler, state: &State, gzip: bool) -> Response {
    let readings = Readings::default();
    update_member_metrics(&readings, handler);
    update_store_metrics(&readings, handler);
    update_tls_metrics(&readings, &handler.node);
    update_actor_metrics(&readings, &handler.node);
    update_watcher_metrics(&readings, &handler.node);
    update_peer_metrics(&readings, &handler.node);
    state.load_series.lock().unwrap_or_else(PoisonError::into_inner).update(&readings, &handler.node);
    update_memory_metrics(&readings, &handler.node);
    update_process_metrics(&readings);
    let metrics = handler.node.local.metrics();
    let text = sort_metrics(&(metrics.render() + &readings.render()), &handler.node.local.view().load().members);
    metrics.scrapes.with(&[("code", "200")]).increment(1);
    let body = if gzip { compress(text.as_bytes()) } else { text.into_bytes() };
    let mut response = web::ok("text/plain; version=0.0.4; charset=utf-8; escaping=underscores", body);
    if gzip {
        response.headers_mut().insert(header::CONTENT_ENCODING, HeaderValue::from_static("gzip"));
    }
    response
}

/// Sorts metrics by name, because the exporter writes them in random order. The samples of a counter or gauge are also
/// sorted by their labels. Omits the samples about removed members, which would otherwise pile up with each
/// replacement.
fn sort_metrics(text: &str, members: &Members) -> String {
    let is_about_removed = |line: &str| {
        let id = |label| u64::from_str_radix(line.split_once(label)?.1.split('"').next()?, 16).ok();
        let mut ids = ["To=\"", "From=\"", "Remote=\""].into_iter().filter_map(id);
        line.starts_with("etcd_network_") && ids.any(|id| members.is_removed(id))
    };
    let mut families: Vec<Vec<&str>> = text.split_terminator("\n\n").map(|family| family.lines().collect()).collect();
    families.sort_unstable();
    for lines in &mut families {
        lines.retain(|line| !is_about_removed(line));
        if lines.iter().any(|line| line.starts_with("# TYPE") && (line.ends_with("counter") || line.ends_with("gauge")))
        {
            lines.sort_unstable();
        }
    }
    families.concat().join("\n") + "\n"
}

fn compress(text: &[u8]) -> Vec<u8> {
    let mut gzip = GzEncoder::new(Vec::new(), Compression::fast());
    gzip.write_all(text).and_then(|()| gzip.finish()).expect("writing to memory cannot fail")
}

fn update_member_metrics(readings: &Readings, handler: &Handler) {
    let node = &handler.node;
    let (raft, status) = (node.local.raft_status().read(), node.local.raft_status());
    let view = node.local.view().load();
    readings.has_leader.set(u8::from(raft.leader != 0));
    readings.is_leader.set(u8::from(raft.is_leader));
    readings.is_learner.set(u8::from(raft.is_learner));
    readings.leader_changes.absolute(status.leader_changes.load(Relaxed));
    readings.heartbeat_failures.absolute(status.heartbeat_send_failures.load(Relaxed));
    readings.proposals_applied.set(view.applied_index as f64);
    readings.synced_index.set(raft.durable_index as f64);
    readings.proposals_committed.set(raft.commit as f64);
    readings.proposals_pending.set(status.proposals_pending.load(Relaxed) as f64);
    readings.proposals_failed.absolute(status.proposals_failed.load(Relaxed));
    readings.quota_bytes.set(node.local.settings().quota_bytes.unwrap_or(0) as f64);
    let id = hex(node.local.settings().member_id);
    readings.server_id.with(&[("server_id", &id)]).set(1);
    readings.server_version.with(&[("server_version", ETCD_VERSION)]).set(1);
    readings.release.with(&[("release", ACTD_VERSION), ("commit", ACTD_COMMIT), ("build", ACTD_BUILD)]).set(1);
    for Problem { id, severity, cause, .. } in node.health().problems.iter().filter(|problem| problem.ended.is_none()) {
        let cause = cause.map(|cause| format!("{cause:?}").to_lowercase());
        let labels = [("problem", id.as_str()), ("severity", severity.name())].into_iter();
        readings.problems.with(&Vec::from_iter(labels.chain(cause.as_deref().map(|cause| ("cause", cause))))).set(1);
    }
    if let Some(version) = view.members.cluster_version() {
        let text = version.to_string();
        let minor = text.rsplit_once('.').map_or(text.as_str(), |(minor, _)| minor);
        readings.cluster_version.with(&[("cluster_version", minor)]).set(1);
    }
    for alarm in view.alarms.list(AlarmType::None as i32) {
        let kind = AlarmType::try_from(alarm.alarm).map_or("UNKNOWN", |kind| kind.as_str_name());
        readings.alarms.with(&[("server_id", &hex(alarm.member_id)), ("alarm_type", kind)]).set(1);
    }
    for Feature { name, stage, is_enabled } in &node.local.settings().features {
        readings.features.with(&[("name", name), ("stage", stage)]).set(u8::from(*is_enabled));
    }
    for member in view.members.iter() {
        readings.known_peers.with(&[("Local", &id), ("Remote", &hex(member.id))]).set(1);
    }
    readings.connections.set(node.traffic.connections() as f64);
    if let Some(bytes) = node.local.guard_state().disk_free_bytes() {
        readings.disk_free_bytes.with(&[]).set(bytes as f64);
    }
    readings.auth_revision.set(view.auth.revision() as f64);
    update_v2_metrics(readings, node);
    readings.scrapes_running.set(1);
}

fn update_tls_metrics(readings: &Readings, node: &Node) {
    let certificates = &node.health().certificates;
    for (file, end) in certificates {
        readings.certificate_expiry.with(&[("file", &label(file))]).set(end.as_secs_f64());
    }
    if certificates.is_empty() {
        return;
    }
    // All series exist from the start, because `rate` misses the first increase of a new one.
    let counts = refusals::counts().handshakes;
    for port in refusals::PORTS {
        for reason in refusals::handshake_reasons() {
            let count = counts.get(&(port, reason)).copied().unwrap_or(0);
            readings.refused_handshakes.with(&[("port", port), ("reason", reason)]).absolute(count);
        }
    }
}

/// Updates the metrics of the v2 API. The counters of reads and watches count only the requests that this member has
/// served.
fn update_v2_metrics(readings: &Readings, node: &Node) {
    let (view, local_counts) = (node.local.view().load(), &node.v2.counts);
    let recursive_reads = local_counts.recursive_gets.load(Relaxed);
    let all_reads = local_counts.gets.load(Relaxed) + local_counts.gets_failed.load(Relaxed);
    readings.v2_reads.with(&[("action", "get")]).absolute(all_reads.saturating_sub(recursive_reads));
    readings.v2_reads.with(&[("action", "getRecursive")]).absolute(recursive_reads);
    for (action, count) in view.v2.counts().writes() {
        readings.v2_writes.with(&[("action", action.name())]).absolute(count);
    }
    readings.v2_expired.absolute(view.v2.counts().expired);
    readings.v2_watch_requests.absolute(local_counts.watch_requests.load(Relaxed));
    readings.v2_watchers.set(local_counts.watchers.load(Relaxed) as f64);
}

fn update_store_metrics(readings: &Readings, handler: &Handler) {
    let node = &handler.node;
    let view = node.local.view().load();
    let kv = &view.kv;
    readings.keys.set(kv.index.count(actd_store::mvcc::KeyRange::ALL, kv.revision) as f64);
    readings.leases.set(view.leases.len() as f64);
    readings.revision.set(kv.revision as f64);
    readings.compact_revision.set(kv.compact_revision as f64);
    readings.store_bytes.set(view.store_bytes() as f64);
    readings.store_bytes_in_use.set((kv.sizes.in_use + view.v2.bytes()) as f64);
}

/// Adds the difference between two reports of a watch hub to the metrics of watches.
pub(crate) fn update_watch_metrics(
    metrics: &Metrics,
    old_stats: &watch_hub::HubStats,
    new_stats: &watch_hub::HubStats,
) {
    for (gauge, old, new) in [
        (&metrics.watch_streams, old_stats.streams, new_stats.streams),
        (&metrics.watchers, old_stats.watchers, new_stats.watchers),
        (&metrics.watchers_behind, old_stats.behind, new_stats.behind),
        (&metrics.watch_queued_bytes, old_stats.queued_bytes, new_stats.queued_bytes),
    ] {
        if old != new {
            gauge.increment(new as f64 - old as f64);
        }
    }
    metrics.watch_events.increment(new_stats.events_sent - old_stats.events_sent);
    metrics.hinted_notifications.increment(new_stats.hinted_notifications - old_stats.hinted_notifications);
}

/// Adds the label `thread`, for an actor that exists once for each RPC thread. A sum or an average would hide the
/// busiest one.
fn with_thread<'a>(labels: &[(&'static str, &'a str)], thread: &'a Option<String>) -> Vec<(&'static str, &'a str)> {
    labels.iter().copied().chain(thread.as_deref().map(|thread| ("thread", thread))).collect()
}

/// Updates the metrics of the actors that have the public name `name`.
fn update_actors(readings: &Readings, node: &Node, name: &str, actors: &[Arc<Stats>]) {
    let now = Instant::now();
    for actor in actors {
        let thread = placement::rpc_thread_of(actor.name);
        readings.actor_busy.with(&with_thread(&[("actor", name)], &thread)).add(0, node.registry.busy_time(actor, now));
    }
    let actors = Vec::from_iter(actors.iter().map(|actor| actor.snapshot(now)));
    let (info, is_extensive) = (placement::actor_info(actors[0].name), node.local.metrics().is_extensive);
    let sum = |value: fn(&Snapshot) -> u64| actors.iter().map(value).sum::<u64>();
    let max = |value: fn(&Snapshot) -> f64| actors.iter().map(value).fold(0.0, f64::max);
    let labels = [("actor", &*label(name))];
    readings.actor_paused.with(&labels).set(max(|actor| f64::from(actor.state == ActorState::Paused)));
    readings.actor_handled.with(&labels).absolute(sum(|actor| actor.messages));
    if !info.is_vital {
        readings.actor_restarts.with(&labels).absolute(sum(|actor| actor.restarts));
    }
    // The store writer waits for the disk on a thread of its own.
    let write_time = (name == "store_writer").then(|| node.maintenance.store_writer.write_time(now));
    let sync_time = write_time.unwrap_or_default().as_secs_f64();
    readings.actor_turn_time.with(&labels).set(max(|actor| actor.current_turn_time.as_secs_f64()).max(sync_time));
    if (info.is_housekeeping || name == "snapshotter") && !is_extensive {
        return;
    }
    readings.actor_messages.with(&labels).set(max(|actor| actor.depth as f64));
    readings.actor_bytes.with(&labels).set(max(|actor| actor.bytes as f64));
    // Omit the capacity of mailboxes that are limited only by the number of client requests.
    if info.mailbox_limit != MailboxLimit::Clients {
        readings.actor_capacity.with(&labels).set(max(|actor| actor.capacity as f64));
    }
    readings.actor_messages_max.with(&labels).set(max(|actor| actor.depth_max as f64));
    readings.actor_oldest_message_age.with(&labels).set(max(|actor| actor.oldest_age_seconds));
    readings.actor_turns.with(&labels).absolute(sum(|actor| actor.batches));
    for (sender, wait_time) in actors.iter().filter_map(|actor| actor.total_sender_wait) {
        readings.actor_blocked.with(&[("actor", sender), ("by", name)]).add(0, wait_time);
    }
    // Many kinds of messages never occur.
    let kinds = actors.iter().flat_map(|actor| &actor.kinds);
    for kind in kinds.filter(|kind| !is_extensive || kind.service_times.counts().total() > 0) {
        let labels = &[("actor", name), ("message", kind.name)][..1 + usize::from(is_extensive)];
        readings.actor_wait.with(labels).add_all(&kind.wait_times);
        readings.actor_service.with(labels).add_all(&kind.service_times);
    }
    for (reason, count) in actors.iter().flat_map(|actor| &actor.refusals) {
        readings.actor_refusals.with(&[labels[0], ("reason", reason)]).increment(*count);
    }
}

/// Updates the metrics of all actors, gates and threads.
fn update_actor_metrics(readings: &Readings, node: &Node) {
    let registry = &node.registry;
    node.actors_by_name().iter().for_each(|(name, actors)| update_actors(readings, node, name, actors));
    for (series, total) in node.health().bottleneck_times.iter() {
        let intended = if series.intended { "true" } else { "false" };
        let labels = [("name", series.name.as_str()), ("by", &series.by), ("intended", intended)];
        readings.bottleneck.with(&labels).add(0, total.total(Instant::now()));
    }
    for gate in registry.gates() {
        let slots = gate.slot_usage();
        let bytes = gate.byte_usage();
        let labels = [("gate", gate.name())];
        readings.gate_busy.with(&labels).add(0, gate.busy_time(Instant::now()));
        readings.gate_slots_used.with(&labels).set(slots.used as f64);
        readings.gate_bytes_used.with(&labels).set(bytes.used as f64);
        readings.gate_waits.with(&labels).absolute(gate.total_waits());
        readings.gate_waiting.with(&labels).set(gate.waiting() as f64);
        let limits = [
            (&readings.gate_slots, slots.max),
            (&readings.gate_bytes, bytes.max),
            (&readings.gate_window, gate.window()),
        ];
        for (gauge, limit) in limits.into_iter().filter(|(_, limit)| *limit != usize::MAX) {
            gauge.with(&labels).set(limit as f64);
        }
    }
    for KnobUse { reading, used, .. } in node.knob_uses() {
        let name = node.public_name(&reading.setting.name);
        let thread = placement::rpc_thread_of(&reading.setting.name);
        let labels = with_thread(&[("name", &name), ("limit", &reading.setting.key)], &thread);
        // Times are in microseconds. Only a division gives exactly 0.05 for 50 ms, which a query may compare with.
        let divisor = if reading.setting.is_time() { 1e6 } else { 1.0 };
        if ![UNLIMITED, AUTO].contains(&reading.value) {
            readings.limit.with(&labels).set(reading.value as f64 / divisor);
        }
        readings.limit_used.with(&labels).set(used / divisor);
        readings.limit_wait.with(&labels).add(0, reading.waited);
    }
    for thread in registry.threads() {
        readings
            .thread_busy
            .with(&[("thread", &thread.name)])
            .add(0, registry.thread_busy_time(&thread, Instant::now()));
        // A histogram has many series, so by default the RPC threads share one.
        let name = if node.local.metrics().is_extensive { &thread.name } else { placement::kind_of(&thread.name) };
        readings.thread_stalls.with(&[("thread", name)]).add_all(&thread.delays);
    }
    for (name, time) in threads::cpu_times() {
        readings.thread_cpu.with(&[("thread", &name)]).add(0, time);
    }
}

fn update_watcher_metrics(readings: &Readings, node: &Node) {
    for (watcher, prefix) in node.watches.slowest(!node.local.view().load().auth.is_enabled()) {
        let labels = [("owner", &*label(&watcher.owner)), ("prefix", &*label(&prefix))];
        readings.watch_lag.with(&labels).set(watcher.revisions as f64);
        readings.watch_lag_seconds.with(&labels).set(watcher.since.elapsed());
    }
}

fn update_peer_metrics(readings: &Readings, node: &Node) {
    let connections = node.local.member_connections();
    for (id, backlog) in node.local.raft_status().backlogs.load().iter() {
        let name = node.public_name(&format!("peer-{}", hex(*id)));
        let labels = [("actor", &*label(&name))];
        readings.peer_unacknowledged_bytes.with(&labels).set(backlog.unacknowledged_bytes as f64);
        readings.peer_lag_entries.with(&labels).set(backlog.lag_entries as f64);
        readings.peer_lag.with(&labels).set(backlog.lag);
        readings.peer_window_full.with(&[("actor", &name)]).add(0, backlog.window_full_time);
        if let Some(clock) = connections.latency(*id).clock {
            readings.clock_offset.with(&labels).set(clock.seconds_ahead(Instant::now(), unix_time()));
        }
    }
    for link in connections.links() {
        let name = label(&node.public_name(&format!("peer-{}", link.peer)));
        for (direction, fault) in [("outgoing", link.outgoing), ("incoming", link.incoming)] {
            readings.peer_links.with(&[("actor", &name), ("direction", direction)]).set(u8::from(fault.is_none()));
        }
    }
}

/// Doubles the backslashes in a label value that a client has chosen. The exporter treats some backslashes as escapes,
/// so two different values could otherwise become the same series.
pub(super) fn label(text: &str) -> String {
    text.replace('\\', r"\\")
}

fn update_memory_metrics(readings: &Readings, node: &Node) {
    let storage = node.local.storage().load();
    let cache = storage.value_cache();
    readings.cache_hits.absolute(cache.hits);
    readings.cache_misses.absolute(cache.misses);
    let reader = &node.local.limits().reader;
    readings.disk_read_times.with(&[]).add_all(&reader.disk_times);
    readings.oldest_disk_read.set(reader.oldest_disk_read(std::time::Instant::now()));
    let mailboxes: usize = node.registry.actors().iter().map(|actor| actor.depth_bytes()).sum();
    let gates = node.registry.gates();
    // The gate `answers_unread` also counts the chunks of lists.
    let response_gates =
        gates.iter().filter(|gate| ["answers_unread", "answers_whole", "large_revisions"].contains(&gate.name()));
    let responses: usize = response_gates.map(|gate| gate.byte_usage().used).sum();
    let view = node.local.view().load();
    for (part, bytes) in [
        ("key_index", view.kv.index.memory_bytes() as f64),
        ("leases", view.leases.memory_bytes() as f64),
        ("value_cache", cache.bytes as f64),
        ("store", storage.memory_bytes() as f64),
        ("raft_log", node.health().load.inspection.as_ref().map_or(0, |raft| raft.log_bytes) as f64),
        ("mailboxes", mailboxes as f64),
        ("responses", responses as f64),
    ] {
        readings.memory.with(&[("part", part)]).set(bytes);
    }
    let limit = actd_kit::memory::limit();
    readings.memory_limit.set(limit as f64);
    readings.memory_need.set(node.local.memory_need().bytes(limit) as f64);
}

/// CPU times in `/proc` are in ticks. Every Linux system has the same number of ticks per second.
const TICKS_PER_SECOND: f64 = 100.0;

/// Updates the process metrics that every Prometheus client library provides.
fn update_process_metrics(readings: &Readings) {
    let stat = std::fs::read_to_string("/proc/self/stat").unwrap_or_default();
    // The second field is the process name in parentheses. It may contain spaces and parentheses itself. `field` counts
    // the fields after the name, beginning with 0: 11 and 12 are the CPU times in user and kernel mode, 19 is the start
    // time, and 20 is the size of the virtual memory.
    let fields: Vec<&str> = stat.rsplit_once(") ").map_or("", |(_, fields)| fields).split(' ').collect();
    let field = |n: usize| fields.get(n).and_then(|text| text.parse::<f64>().ok()).unwrap_or(0.0);
    readings.cpu.with(&[]).add(0, Duration::from_secs_f64((field(11) + field(12)) / TICKS_PER_SECOND));
    readings.virtual_memory.set(field(20));
    readings.resident_memory.set(super::debug::resident_bytes() as f64);
    let limit = |resource| rustix::process::getrlimit(resource).current;
    readings.virtual_memory_max.set(limit(rustix::process::Resource::As).map_or(-1.0, |n| n as f64));
    let boot_time = std::fs::read_to_string("/proc/stat")
        .ok()
        .and_then(|text| text.lines().find_map(|line| line.strip_prefix("btime ")?.parse::<f64>().ok()));
    readings.start_time.set(boot_time.unwrap_or(0.0) + field(19) / TICKS_PER_SECOND);
    let open_files = std::fs::read_dir("/proc/self/fd").map_or(0, Iterator::count) as f64;
    let open_files_max = limit(rustix::process::Resource::Nofile).unwrap_or(0) as f64;
    readings.open_fds.set(open_files);
    readings.fds_used.set(open_files);
    readings.max_fds.set(open_files_max);
    readings.fds_limit.set(open_files_max);
    let io = std::fs::read_to_string("/proc/self/io").unwrap_or_default();
    let io = |name| io.lines().find_map(|line| line.strip_prefix(name)?.parse().ok()).unwrap_or(0);
    readings.disk_written.absolute(io("write_bytes: "));
    readings.disk_read.absolute(io("read_bytes: "));
    // Add up the bytes of all network interfaces in the network namespace of the process.
    let devices = std::fs::read_to_string("/proc/self/net/dev").unwrap_or_default();
    for (_, numbers) in devices.lines().filter_map(|line| line.split_once(':')) {
        let number = |n: usize| numbers.split_whitespace().nth(n).and_then(|text| text.parse().ok()).unwrap_or(0);
        readings.network_received.increment(number(0));
        readings.network_sent.increment(number(8));
    }
}

#[cfg(test)]
mod tests {
    use std::{
        sync::{Arc, mpsc},
        thread,
        time::Duration,
    };

    use actd_kit::web::clients::Client;

    use super::*;
    use crate::node::{Caller, test_support::test_node};

    #[test]
    fn a_scrape_does_not_wait_for_the_storage_engine() {
        let dir = tempfile::tempdir().unwrap();
        let (node, _mailbox) = test_node(dir.path());
        let handler = Handler::new(Arc::new(node), Caller::client(1), Client::unlimited());
        let storage = handler.node.local.storage().load();
        let locked = storage.lock_engine();
        let (status_tx, status_rx) = mpsc::channel();
        let scrape = thread::spawn(move || status_tx.send(render(&handler, &State::default(), false).status()));
        let status = status_rx.recv_timeout(Duration::from_secs(10));
        drop(locked);
        scrape.join().unwrap().unwrap();
        assert_eq!(status.expect("an answer while the engine is locked"), 200);
    }
}
