//! The metrics of requests and of the process, and those of the other crates.
//!
//! [`Handles`] are updated while the member works. [`Readings`] are created for each scrape and filled from the
//! member's current state, so labels of objects that no longer exist disappear from `/metrics`.

use std::{ops::Deref, sync::Arc, time::Duration};

use actd_kit::actor::CALL_TIME_BUCKETS;
use actd_kit::metrics::{
    APPLY_TIME_BUCKETS, AtomicHistogram, COARSE_TIME_BUCKETS, Counter, DISK_TIME_BUCKETS, Gauge, Histogram, Labeled,
    MetricFamily, SHORT_TIME_BUCKETS, doubling,
};
use actd_store::request::durations::{RequestDurations, RequestKind};

use super::rpcs::{CallsByClientVersion, Rpcs};

/// Histogram buckets from 5 ms to 10 s.
const RPC_TIME_BUCKETS: &[f64] = &[0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0];
/// Histogram buckets from 10 ms to 163.84 s.
const HASH_TIME_BUCKETS: &[f64] = &doubling::<15>(0.01);
/// Histogram buckets from 0.1 s to 409.6 s.
const DEFRAGMENT_TIME_BUCKETS: &[f64] = &doubling::<13>(0.1);
use super::stages::StageMetrics;

actd_kit::metrics_table! {
    /// Metrics that are updated while the member works.
    Handles {
        health_ok: Counter, "etcd_server_health_success", "Number of /health requests answered with success.";
        health_failed: Counter, "etcd_server_health_failures", "Number of /health requests answered with a failure.";
        check_results: Labeled<Gauge>, "etcd_server_healthcheck",
            "Latest result of each health check: 1 if it passed, else 0.";
        checks: Labeled<Counter>, "etcd_server_healthchecks_total", "Number of runs of each health check, by result.";
        request_times: MetricFamily, "etcd_server_request_duration_seconds",
            "Time from a request's arrival to its answer, by type of request.", DISK_TIME_BUCKETS;
        range_times: MetricFamily, "etcd_server_range_duration_seconds",
            "Time to read a range of keys from the store.", APPLY_TIME_BUCKETS;
        key_request_times: MetricFamily, "actd_request_seconds",
            "Time from the arrival of a read or write of keys to its answer. Has finer buckets than etcd_server_request_duration_seconds.", SHORT_TIME_BUCKETS;
        call_wait_times: MetricFamily, "actd_call_wait_seconds",
            "Time from when a client has sent a gRPC call until the member begins it: in the client's queue, in the socket and among the tasks of the RPC thread.", COARSE_TIME_BUCKETS;
        stage_times: MetricFamily, "actd_request_stage_seconds",
            "Time in each stage, by kind: write, read, event (one of each batch) or handshake. The stages of a call add up to its time in the member. Stages that a call has not passed are not counted. Only these have buckets: gate, and wal, replicate and apply of writes.", COARSE_TIME_BUCKETS;
        stage_excess: MetricFamily, "actd_request_stage_excess_seconds_total",
            "The time beyond 25 ms in each stage, added up for each request. It shows where the time of slow requests goes. It also has the kind list.";
        reads_slow: Counter, "etcd_server_slow_read_indexes_total",
            "Number of linearizable reads that waited more than 500 ms for the leader's confirmation.";
        reads_failed: Counter, "etcd_server_read_indexes_failed_total",
            "Number of linearizable reads that failed because the leader did not confirm them.";
        promotions: Counter, "etcd_server_learner_promote_successes",
            "Number of learners promoted to voters while this member was the leader.";
        promotions_refused: Labeled<Counter>, "etcd_server_learner_promote_failures",
            "Number of learner promotions refused by this member as the leader, by reason.";
        client_requests: Labeled<Counter>, "etcd_server_client_requests_total",
            "Number of client requests, by type of call and version of the client's API.";

        hash_times: Histogram, "etcd_mvcc_hash_duration_seconds",
            "Time to compute a hash of the whole store.", HASH_TIME_BUCKETS;
        hash_at_revision_times: Histogram, "etcd_mvcc_hash_rev_duration_seconds",
            "Time to compute a hash of the keys at a revision.", HASH_TIME_BUCKETS;
        watch_streams: Gauge, "etcd_debugging_mvcc_watch_stream_total", "Number of open watch streams.";
        watchers: Gauge, "etcd_debugging_mvcc_watcher_total", "Number of watchers.";
        watchers_behind: Gauge, "etcd_debugging_mvcc_slow_watcher_total",
            "Number of watchers that are behind the current revision and read past events from the store.";
        watch_events: Counter, "etcd_debugging_mvcc_events_total", "Number of events sent to watchers.";
        hinted_notifications: Counter, "actd_watch_early_progress_notifications_total",
            "Number of progress notifications that were sent after a get of a watched prefix or a write conflict, as Kubernetes needs them.";
        watch_queued_bytes: Gauge, "actd_watch_queued_bytes", "Size of the watch responses queued for clients.";

        leases_expired: Counter, "etcd_debugging_server_lease_expired_total",
            "Number of expired leases that this member revoked as the leader.";
        lease_expiry_delays: MetricFamily, "actd_lease_expiry_delay_seconds",
            "Time from the deadline of an expired lease until its removal, on the leader.", COARSE_TIME_BUCKETS;
        leases_renewed: Counter, "etcd_debugging_lease_renewed_total",
            "Number of leases renewed by this member as the leader.";

        wal_sync_times: MetricFamily, "etcd_disk_wal_fsync_duration_seconds",
            "Time to sync the write-ahead log to disk.", DISK_TIME_BUCKETS;
        wal_sync_excess: MetricFamily, "actd_wal_fsync_excess_seconds_total",
            "The time beyond 25 ms, added up for each fsync of the WAL. Time in which the process did not run does not count.";
        wal_write_times: Histogram, "etcd_disk_wal_write_duration_seconds",
            "Time to write a batch to the write-ahead log, without the sync.", DISK_TIME_BUCKETS;
        wal_bytes: Gauge, "etcd_disk_wal_write_bytes_total",
            "Number of bytes written to the write-ahead log since the start.";
        defragment_times: Histogram, "etcd_disk_backend_defrag_duration_seconds",
            "Time to defragment the store.", DEFRAGMENT_TIME_BUCKETS;
        defragments_running: Gauge, "etcd_disk_defrag_inflight", "Number of defragmentations in progress.";

        client_received_bytes: Counter, "etcd_network_client_grpc_received_bytes_total",
            "Number of bytes received from gRPC clients.";
        client_sent_bytes: Counter, "etcd_network_client_grpc_sent_bytes_total",
            "Number of bytes sent to gRPC clients.";
        streams_broken: Labeled<Counter>, "etcd_network_server_stream_failures_total",
            "Number of client streams that failed, by API.";
        rpcs_started: Labeled<Counter>, "grpc_server_started_total", "Number of RPCs started.";
        rpcs_handled: Labeled<Counter>, "grpc_server_handled_total", "Number of RPCs completed, by status code.";
        budget_refusals: Labeled<Counter>, "actd_budget_refusals_total",
            "Number of calls that a budget (rate limit or quota) has refused. They are part of the failed calls in grpc_server_handled_total.";
        budget_delays: Counter, "actd_budget_delays_total", "Number of requests that have waited for the rate limit of an owner or a prefix.";
        budget_wait: MetricFamily, "actd_budget_wait_seconds_total", "Time for which requests have waited for the rate limit of an owner or a prefix.";
        rpc_messages_received: Labeled<Counter>, "grpc_server_msg_received_total",
            "Number of messages received from clients.";
        rpc_messages_sent: Labeled<Counter>, "grpc_server_msg_sent_total", "Number of messages sent to clients.";
        rpc_times: MetricFamily, "grpc_server_handling_seconds",
            "Time from an RPC's start to its completion.", RPC_TIME_BUCKETS;
        scrapes: Labeled<Counter>, "promhttp_metric_handler_requests_total",
            "Number of /metrics requests answered, by HTTP status code.";

    }
}

actd_kit::metrics_table! {
    /// Metrics that are read from the member's state for one scrape.
    Readings {
        has_leader: Gauge, "etcd_server_has_leader", "1 if this member knows a leader, else 0.";
        is_leader: Gauge, "etcd_server_is_leader", "1 if this member is the leader, else 0.";
        is_learner: Gauge, "etcd_server_is_learner", "1 if this member is a learner, else 0.";
        leader_changes: Counter, "etcd_server_leader_changes_seen_total",
            "Number of leader changes seen by this member.";
        heartbeat_failures: Counter, "etcd_server_heartbeat_send_failures_total",
            "Number of heartbeats that the leader could not send in time, often because of a slow disk.";
        proposals_applied: Gauge, "etcd_server_proposals_applied_total", "Index of the latest log entry applied.";
        synced_index: Gauge, "actd_log_synced_index",
            "Index of the latest log entry that this member has synced. With a slow disk, it applies later ones.";
        proposals_committed: Gauge, "etcd_server_proposals_committed_total", "Index of the latest log entry committed.";
        proposals_pending: Gauge, "etcd_server_proposals_pending", "Number of proposals waiting to commit.";
        proposals_failed: Counter, "etcd_server_proposals_failed_total", "Number of proposals that failed.";
        quota_bytes: Gauge, "etcd_server_quota_backend_bytes",
            "Size that the store may reach before it refuses writes (--quota-backend-bytes); 0 without a limit.";
        server_id: Labeled<Gauge>, "etcd_server_id", "This member's ID, as a label; always 1.";
        server_version: Labeled<Gauge>, "etcd_server_version",
            "Version of the etcd API that this member serves, as a label; always 1.";
        cluster_version: Labeled<Gauge>, "etcd_cluster_version",
            "Version that the cluster runs at, as a label; always 1.";
        alarms: Labeled<Gauge>, "etcd_debugging_server_alarms", "1 for each active alarm.";
        features: Labeled<Gauge>, "etcd_server_feature_enabled", "1 if the feature gate is enabled, else 0.";
        known_peers: Labeled<Gauge>, "etcd_network_known_peers", "1 for each member of the cluster.";
        auth_revision: Gauge, "etcd_debugging_auth_revision", "Revision of the users and roles.";

        v2_reads: Labeled<Counter>, "etcd_debugging_store_reads_total", "Number of reads of v2 keys.";
        v2_writes: Labeled<Counter>, "etcd_debugging_store_writes_total", "Number of writes of v2 keys.";
        v2_expired: Counter, "etcd_debugging_store_expires_total", "Number of v2 keys that have expired.";
        v2_watch_requests: Counter, "etcd_debugging_store_watch_requests_total",
            "Number of requests that wait for changes of v2 keys.";
        v2_watchers: Gauge, "etcd_debugging_store_watchers", "Number of clients that wait for changes of v2 keys.";

        keys: Gauge, "etcd_debugging_mvcc_keys_total", "Number of keys.";
        revision: Gauge, "etcd_debugging_mvcc_current_revision", "Current revision of the store.";
        compact_revision: Gauge, "etcd_debugging_mvcc_compact_revision", "Revision of the latest compaction.";
        store_bytes: Gauge, "etcd_mvcc_db_total_size_in_bytes",
            "Size of the data in the store, which the quota limits.";
        store_bytes_in_use: Gauge, "etcd_mvcc_db_total_size_in_use_in_bytes",
            "Size of the data in the store without what compaction is about to remove.";

        problems: Labeled<Gauge>, "actd_problem",
            "1 for each problem that this member has found. The member's /dashboard and `actdctl doctor` explain it. slow_requests and disk_slow also have the label cause.";
        connections: Gauge, "actd_client_connections", "Number of open connections to the client and metrics ports.";
        disk_free_bytes: Labeled<Gauge>, "actd_disk_free_bytes", "Free space on the disk of the store or the WAL, whichever has less.";
        leases: Gauge, "actd_leases", "Number of leases. The same on all members.";
        certificate_expiry: Labeled<Gauge>, "actd_certificate_expiry_timestamp_seconds",
            "When the certificate in this `file` expires, in seconds since 1970. Of several CAs, the last one counts. Read once a minute.";
        refused_handshakes: Labeled<Counter>, "actd_tls_handshakes_refused_total",
            "Number of failed TLS handshakes, by `port` (client or peer) and `reason`. Only members with a certificate have it.";
        clock_offset: Labeled<Gauge>, "actd_peer_clock_offset_seconds",
            "By how much the clock of the member is ahead of this one. Missing while that member does not answer.";
        release: Labeled<Gauge>, "actd_release", "1 for the release of actd that this member runs, with its commit and kind of build.";

        actor_messages: Labeled<Gauge>, "actd_actor_mailbox_messages", "Number of messages waiting in the actor's mailbox.";
        actor_bytes: Labeled<Gauge>, "actd_actor_mailbox_bytes", "Size of the messages waiting in the actor's mailbox.";
        actor_capacity: Labeled<Gauge>, "actd_actor_mailbox_capacity_messages",
            "Number of messages that the actor's mailbox can hold.";
        actor_messages_max: Labeled<Gauge>, "actd_actor_mailbox_messages_max",
            "Largest number of messages that have waited in the actor's mailbox at once.";
        actor_oldest_message_age: Labeled<Gauge>, "actd_actor_mailbox_oldest_seconds",
            "Age of the oldest message in the actor's mailbox.";
        actor_paused: Labeled<Gauge>, "actd_actor_paused",
            "1 while the actor is paused and handles control messages only, else 0.";
        actor_turns: Labeled<Counter>, "actd_actor_turns_total",
            "Number of batches of messages that the actor has handled.";
        actor_busy: MetricFamily, "actd_actor_busy_seconds_total",
            "Time in which the actor has worked or was paused. Waits for a limit are in actd_limit_wait_seconds_total instead. Its rate is between 0 and 1. rpc and watch_hub have a series for each thread.";
        bottleneck: MetricFamily, "actd_bottleneck_seconds_total",
            "Time in which work has waited more than 25 ms for this part, or was shed by it, unless an earlier part explains the wait. Its rate is between 0 and 1; above 0.5, the part is a bottleneck. by is the key of a limit, or disk, link, work or quota. intended is true for budgets and for the limits of background work.";
        actor_handled: Labeled<Counter>, "actd_actor_messages_total", "Number of messages that the actor has handled.";
        actor_restarts: Labeled<Counter>, "actd_actor_restarts_total",
            "Number of times the actor was started again after a panic. Missing if its panic ends the process.";
        actor_blocked: MetricFamily, "actd_actor_blocked_seconds_total",
            "Time for which the actor had to wait because the mailbox of the next actor was full. The label by names the next actor.";
        actor_turn_time: Labeled<Gauge>, "actd_actor_doing_seconds",
            "Time since the actor began its current batch; 0 while it is idle.";
        actor_wait: MetricFamily, "actd_actor_wait_seconds",
            "Time that messages waited in the actor's mailbox. With --metrics=extensive, the label message has their type.", COARSE_TIME_BUCKETS;
        actor_service: MetricFamily, "actd_actor_service_seconds",
            "Time that the actor spent on messages. With --metrics=extensive, the label message has their type.", COARSE_TIME_BUCKETS;
        actor_refusals: Labeled<Counter>, "actd_actor_refusals_total",
            "Number of messages refused by the actor's mailbox or dropped by the actor, by reason.";
        peer_unacknowledged_bytes: Labeled<Gauge>, "actd_peer_unacknowledged_bytes",
            "Size of the entries that this leader has sent to the member, and that it has not acknowledged. 0 on other members.";
        peer_links: Labeled<Gauge>, "actd_peer_link_up",
            "1 while the connections with the member work in this `direction` (outgoing or incoming), else 0.";
        peer_lag_entries: Labeled<Gauge>, "actd_peer_lag_entries", "Number of this leader's entries that the member has not acknowledged.";
        peer_lag: Labeled<Gauge>, "actd_peer_lag_seconds", "Age of the oldest of these entries, at most since this member became the leader.";
        peer_window_full: MetricFamily, "actd_peer_window_full_seconds_total",
            "Time in which entries have waited because the member had too many unacknowledged ones. Checked at each heartbeat.";
        gate_busy: MetricFamily, "actd_gate_busy_seconds_total", "Time in which at least one request has waited at the gate. Its rate is between 0 and 1.";
        gate_slots_used: Labeled<Gauge>, "actd_gate_slots_used",
            "Number of requests in progress that count towards the gate's limit.";
        gate_slots: Labeled<Gauge>, "actd_gate_slots", "Maximum number of requests in progress that the gate (admission control for one kind of work) admits. Absent for no limit.";
        gate_bytes_used: Labeled<Gauge>, "actd_gate_bytes_used",
            "Size of the requests in progress that count towards the gate's limit.";
        gate_bytes: Labeled<Gauge>, "actd_gate_bytes", "Maximum size of the requests in progress that the gate admits. Absent for no limit.";
        gate_waits: Labeled<Counter>, "actd_gate_waits_total", "Number of requests that waited because the gate's limit was reached.";
        gate_waiting: Labeled<Gauge>, "actd_gate_waiting", "Number of requests that wait now because the gate's limit is reached.";

        gate_window: Labeled<Gauge>, "actd_gate_window_slots",
            "Number of requests in progress that the gate admits now. At the gate proposals, queue_delay can lower it.";
        limit: Labeled<Gauge>, "actd_limit",
            "Value of a limit of an actor or gate that operators can change. Times are in seconds. Absent for no limit and for auto.";
        limit_used: Labeled<Gauge>, "actd_limit_used", "Use of the limit, in its unit. For rates, the average of the last seconds.";
        limit_wait: MetricFamily, "actd_limit_wait_seconds_total",
            "Time in which any work has waited for the limit. Its rate is between 0 and 1.";
        connections_at_stream_limit: Gauge, "actd_client_connections_at_stream_limit",
            "Number of connections that have as many calls as --max-concurrent-streams allows, or whose calls backpressure limits. If this stays above 0, further calls wait in the client.";
        owner_requests: Labeled<Counter>, "actd_owner_requests_total",
            "Number of calls by owner: the user, else the name in the certificate, else the address. Each further watcher of a stream counts as a call. The 30 owners with the highest recent load are shown, and (other) for the rest.";
        owner_errors: Labeled<Counter>, "actd_owner_errors_total",
            "Number of the owner's calls and watchers that have failed, by status code. The 40 pairs with the most recent errors are shown, and (other) for the rest.";
        owner_call_times: MetricFamily, "actd_owner_request_seconds",
            "The latency of the owner's calls, without streams and waits for locks or elections. It includes waits for limits, so compare the owners after you have set one.", CALL_TIME_BUCKETS;
        owner_connections: Labeled<Gauge>, "actd_owner_connections", "Number of open connections. They belong to a certificate or an address, not to a user.";
        owner_refusals: Labeled<Counter>, "actd_owner_refusals_total",
            "Number of calls that load shedding has rejected, or whose owner has exceeded its share or its limits.";
        owner_apply_time: MetricFamily, "actd_owner_apply_seconds_total", "Time to apply the owner's writes on this member.";
        owner_rows: Labeled<Counter>, "actd_owner_rows_read_total", "Number of rows read for the owner.";
        owner_sent_bytes: Labeled<Counter>, "actd_owner_sent_bytes_total", "Size of the responses and events sent to the owner.";
        owner_written_bytes: Labeled<Counter>, "actd_owner_written_bytes_total", "Size of the owner's writes through this member.";
        owner_watchers: Labeled<Gauge>, "actd_owner_watchers", "Number of the owner's watchers now.";

        prefix_requests: Labeled<Counter>, "actd_prefix_requests_total",
            "Number of reads, lists, writes and deletes through this member, by the prefix of their first key. The 20 prefixes with the highest recent load are shown (128 with --metrics=extensive), all with a budget, and (other) for the rest. While authentication is enabled, the metrics of prefixes have only those with show=true.";
        prefix_refusals: Labeled<Counter>, "actd_prefix_refused_total", "Number of requests below the prefix that the budget of a prefix has refused.";
        prefix_written_bytes: Labeled<Counter>, "actd_prefix_written_bytes_total", "Size of the keys and values written below the prefix through this member.";
        prefix_sent_bytes: Labeled<Counter>, "actd_prefix_sent_bytes_total", "Size of the rows and events below the prefix that this member has sent.";
        prefix_events: Labeled<Counter>, "actd_prefix_events_total", "Number of events below the prefix that this member has sent to watchers.";
        prefix_watchers: Labeled<Gauge>, "actd_prefix_watchers", "Number of this member's watchers below the prefix. An estimate if there are thousands.";
        prefix_keys: Labeled<Gauge>, "actd_prefix_keys", "Number of keys below the prefix. The same on all members.";
        prefix_size: Labeled<Gauge>, "actd_prefix_size_bytes", "Size of the keys below the prefix, with revisions that are not compacted yet. The same on all members.";

        watch_lag: Labeled<Gauge>, "actd_watch_lag_revisions",
            "How many revisions a watcher is behind. Only the ten slowest watchers are shown, and one for each owner and prefix.";
        watch_lag_seconds: Labeled<Gauge>, "actd_watch_lag_seconds", "Time since this watcher fell behind.";

        thread_busy: MetricFamily, "actd_thread_busy_seconds_total",
            "Time for which the thread was busy. This includes waiting for the disk or for a free core.";
        thread_cpu: MetricFamily, "actd_thread_cpu_seconds_total",
            "CPU time of all running threads with this name, also of workers and of the storage engine. Falls when one of them ends. Only on Linux.";
        thread_stalls: MetricFamily, "actd_thread_stall_seconds",
            "How long a new task waits for the thread, which is how long one task delays all others. Checked one to ten times a second.", COARSE_TIME_BUCKETS;

        disk_read_times: MetricFamily, "actd_disk_read_seconds",
            "Time to read the rows of one short request, or of one step of a watcher, that were not in memory. Long lists and the applier do not count.", COARSE_TIME_BUCKETS;
        oldest_disk_read: Gauge, "actd_disk_read_oldest_seconds", "Age of the oldest of these reads that has not ended; 0 if there is none.";
        cache_hits: Counter, "actd_value_cache_hits_total", "Number of rows that were found in the value cache.";
        cache_misses: Counter, "actd_value_cache_misses_total", "Number of rows that were not in the value cache, and were read from the files.";
        memory: Labeled<Gauge>, "actd_memory_bytes",
            "Estimated memory by its use: key_index, leases (with their keys), value_cache, store (its buffers and block cache), raft_log, mailboxes of actors, and responses that clients have not read. Shared bytes count once. Short new events are only in actd_watch_queued_bytes.";
        memory_need: Gauge, "actd_memory_need_bytes",
            "Memory that the member may need to delete all keys, receive a snapshot or restart, including its buffers and clients. Above 90 % of the limit, the member warns.";
        memory_limit: Gauge, "actd_memory_limit_bytes", "Memory limit of the member's cgroup at its start, or else the memory of the machine.";
        cpu: MetricFamily, "process_cpu_seconds_total", "User and system CPU time spent by the process.";
        virtual_memory: Gauge, "process_virtual_memory_bytes", "Virtual memory size of the process.";
        virtual_memory_max: Gauge, "process_virtual_memory_max_bytes",
            "Largest virtual memory size allowed; -1 without a limit.";
        resident_memory: Gauge, "process_resident_memory_bytes", "Resident memory size of the process.";
        start_time: Gauge, "process_start_time_seconds", "Unix time at which the process started.";
        open_fds: Gauge, "process_open_fds", "Number of open file descriptors.";
        max_fds: Gauge, "process_max_fds", "Largest number of open file descriptors allowed.";
        fds_used: Gauge, "os_fd_used", "Number of open file descriptors.";
        fds_limit: Gauge, "os_fd_limit", "Largest number of open file descriptors allowed.";
        network_received: Counter, "process_network_receive_bytes_total",
            "Number of bytes received by the process over the network.";
        network_sent: Counter, "process_network_transmit_bytes_total",
            "Number of bytes sent by the process over the network.";
        disk_written: Counter, "actd_disk_written_bytes_total",
            "Number of bytes that the process has caused to be written to disks.";
        disk_read: Counter, "actd_disk_read_bytes_total",
            "Number of bytes that the process has caused to be read from disks.";
        scrapes_running: Gauge, "promhttp_metric_handler_requests_in_flight",
            "Number of /metrics requests being answered.";
    }
}

/// The metrics of one member.
#[derive(Clone, Debug)]
pub struct Metrics(Arc<MetricsInner>);

#[derive(Debug)]
pub struct MetricsInner {
    handles: Handles,
    pub is_extensive: bool,
    pub store: actd_store::metrics::Metrics,
    pub replica: actd_replica::metrics::Metrics,
    pub control: actd_control::metrics::Metrics,
    pub rpcs: Rpcs,
    pub calls_by_client_version: CallsByClientVersion,
    pub requests: RequestDurations,
    pub stages: StageMetrics,
    /// Two histograms: the durations of failed range reads, and those of successful ones.
    pub range_times_by_success: [Arc<AtomicHistogram>; 2],
    /// Durations of reads of keys. `requests` has etcd's buckets, which are too coarse for short times.
    pub read_times: Arc<AtomicHistogram>,
    /// Durations of puts, deletions and transactions that write.
    pub write_times: Arc<AtomicHistogram>,
    pub call_waits: Arc<AtomicHistogram>,
}

impl Metrics {
    /// Creates all metrics. If `extensive` is true, the durations of RPCs are measured, too.
    pub fn new(extensive: bool) -> Self {
        let handles = Handles::default();
        let store = actd_store::metrics::Metrics::default();
        // As in etcd, this metric must be present in the first scrape.
        handles.scrapes.with(&[("code", "200")]).increment(0);
        // `rate` misses the first increase of a counter that does not exist before.
        for method in ["Range", "Put", "DeleteRange", "Txn"] {
            handles.budget_refusals.with(&[("grpc_service", "etcdserverpb.KV"), ("grpc_method", method)]).increment(0);
        }
        store.compaction_progress.set(1.0);
        Self(Arc::new(MetricsInner {
            rpcs: Rpcs::new(&handles, extensive),
            calls_by_client_version: CallsByClientVersion::new(&handles.client_requests),
            requests: RequestDurations::new(&handles.request_times, "type", None),
            stages: StageMetrics::new(&handles.stage_times, &handles.stage_excess),
            range_times_by_success: ["false", "true"].map(|success| handles.range_times.with(&[("success", success)])),
            read_times: handles.key_request_times.with(&[("kind", "read")]),
            write_times: handles.key_request_times.with(&[("kind", "write")]),
            call_waits: handles.call_wait_times.with(&[]),
            handles,
            is_extensive: extensive,
            store,
            replica: Default::default(),
            control: Default::default(),
        }))
    }

    /// Records the duration of a request from its arrival to its answer.
    pub fn record_request(&self, kind: RequestKind, success: bool, duration: Duration) {
        self.requests.record(kind, success, duration);
        match kind {
            RequestKind::Range | RequestKind::ReadonlyTxn => self.read_times.record(duration),
            RequestKind::Put | RequestKind::DeleteRange | RequestKind::Txn => self.write_times.record(duration),
            _ => {}
        }
    }

    /// Sorts the samples of the exporter's histograms into buckets. Call this every few seconds, because the exporter
    /// keeps all samples in memory until then.
    pub(crate) fn run_upkeep(&self) {
        self.handles.run_upkeep();
        self.store.run_upkeep();
        self.replica.run_upkeep();
        self.control.run_upkeep();
    }

    /// Returns the metrics of all crates in Prometheus text format.
    pub fn render(&self) -> String {
        [self.handles.render(), self.store.render(), self.replica.render(), self.control.render()].concat()
    }
}

impl Default for Metrics {
    fn default() -> Self {
        Self::new(false)
    }
}

impl Deref for Metrics {
    type Target = MetricsInner;

    fn deref(&self) -> &MetricsInner {
        &self.0
    }
}

impl Deref for MetricsInner {
    type Target = Handles;

    fn deref(&self) -> &Handles {
        &self.handles
    }
}
