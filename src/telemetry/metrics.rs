//! All metrics: each is defined once, in one of the two tables below, with its name, type, help text and buckets.
//!
//! [`Handles`] are updated while the member works. [`Readings`] are created for each scrape and filled from the
//! member's current state, so labels of objects that no longer exist disappear from `/metrics`.

use std::{marker::PhantomData, ops::Deref, sync::Arc, time::Duration};

use metrics::{Counter, Gauge, Histogram, Key, Label, Level, Metadata, Recorder};
use metrics_exporter_prometheus::{Matcher, PrometheusBuilder, PrometheusRecorder};

use super::{
    requests::{RequestDurations, RequestKind},
    rpcs::{CallsByClientVersion, Rpcs},
    stages::StageMetrics,
    times::{AtomicHistogram, MetricFamily},
};

/// Returns the upper bounds of `N` histogram buckets. Each bound is twice the previous one.
const fn doubling<const N: usize>(first: f64) -> [f64; N] {
    let mut bounds = [first; N];
    let mut i = 1;
    while i < N {
        bounds[i] = 2.0 * bounds[i - 1];
        i += 1;
    }
    bounds
}

/// Histogram buckets from 10 µs to 10 s.
pub const SHORT_TIME_BUCKETS: &[f64] = &[1e-5, 3e-5, 1e-4, 3e-4, 1e-3, 3e-3, 1e-2, 3e-2, 0.1, 0.3, 1.0, 3.0, 10.0];
/// Histogram buckets from 1 ms to 8.192 s.
const DISK_TIME_BUCKETS: &[f64] = &doubling::<14>(0.001);
/// Histogram buckets from 0.1 ms to 52.4288 s.
const APPLY_TIME_BUCKETS: &[f64] = &doubling::<20>(0.0001);
/// Histogram buckets from 0.1 ms to 3.2768 s.
const ROUND_TRIP_TIME_BUCKETS: &[f64] = &doubling::<16>(0.0001);
/// Histogram buckets from 10 µs to 10.48576 s.
const HISTORY_TIME_BUCKETS: &[f64] = &doubling::<21>(0.00001);
/// Histogram buckets from 5 ms to 10 s.
const RPC_TIME_BUCKETS: &[f64] = &[0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0];
/// Histogram buckets from 10 ms to 655.36 s.
const BACKUP_TIME_BUCKETS: &[f64] = &doubling::<17>(0.01);
/// Histogram buckets from 10 ms to 163.84 s.
const HASH_TIME_BUCKETS: &[f64] = &doubling::<15>(0.01);
/// Histogram buckets from 0.1 s to 409.6 s.
const DEFRAGMENT_TIME_BUCKETS: &[f64] = &doubling::<13>(0.1);
/// Histogram buckets from 0.1 s to 51.2 s.
const SNAPSHOT_TIME_BUCKETS: &[f64] = &doubling::<10>(0.1);
/// Histogram buckets from 1 s to 97 days.
const TTL_BUCKETS: &[f64] = &doubling::<24>(1.0);
/// Histogram buckets from 1 ms to 4.096 s, in milliseconds.
const PAUSE_TIME_BUCKETS_MS: &[f64] = &doubling::<13>(1.0);
/// Histogram buckets from 100 ms to 819.2 s, in milliseconds.
const COMPACTION_TIME_BUCKETS_MS: &[f64] = &doubling::<14>(100.0);

macro_rules! table {
    ($(#[$doc:meta])* $table:ident { $($field:ident: $type:ty, $name:literal, $help:literal $(, $buckets:expr)?;)* }) => {
        $(#[$doc])*
        #[derive(Debug)]
        pub struct $table {
            $(pub $field: $type,)*
            exporter: Arc<PrometheusRecorder>,
        }

        impl $table {
            fn new() -> Self {
                let builder = PrometheusBuilder::new();
                $($(let builder = builder
                    .set_buckets_for_metric(Matcher::Full($name.to_owned()), $buckets)
                    .expect("a histogram has buckets");)?)*
                let exporter = Arc::new(builder.build_recorder());
                // The exporter stores help texts by name, so `describe_gauge` also works for metrics of other types.
                $(exporter.describe_gauge($name.into(), None, $help.into());)*
                Self {
                    $($field: <$type>::new(&Definition {
                        exporter: &exporter,
                        name: $name,
                        help: $help,
                        buckets: [$($buckets)?].first().copied().unwrap_or_default(),
                    }),)*
                    exporter,
                }
            }

            /// Returns all metrics of this table in Prometheus text format.
            pub fn render(&self) -> String {
                let mut text = self.exporter.handle().render();
                $(self.$field.write(&mut text);)*
                text
            }
        }
    };
}

table! {
    /// Metrics that are updated while the member works.
    Handles {
        health_ok: Counter, "etcd_server_health_success", "Number of /health requests answered with success.";
        health_failed: Counter, "etcd_server_health_failures", "Number of /health requests answered with a failure.";
        check_results: Labeled<Gauge>, "etcd_server_healthcheck",
            "Latest result of each health check: 1 if it passed, else 0.";
        checks: Labeled<Counter>, "etcd_server_healthchecks_total", "Number of runs of each health check, by result.";
        request_times: MetricFamily, "etcd_server_request_duration_seconds",
            "Time from a request's arrival to its answer, by type of request.", DISK_TIME_BUCKETS;
        apply_times: MetricFamily, "etcd_server_apply_duration_seconds",
            "Time to apply a committed log entry, by type of request.", APPLY_TIME_BUCKETS;
        range_times: MetricFamily, "etcd_server_range_duration_seconds",
            "Time to read a range of keys from the store.", APPLY_TIME_BUCKETS;
        stage_times: MetricFamily, "actd_request_stage_seconds",
            "Time that requests spent in each stage: gate (waiting for admission), raft, wal (this member's disk), replicate (other members), apply, respond. All linearizable reads have the method Range.", SHORT_TIME_BUCKETS;
        slow_applies: Counter, "etcd_server_slow_apply_total",
            "Number of log entries that took longer to apply than --warning-apply-duration.";
        reads_slow: Counter, "etcd_server_slow_read_indexes_total",
            "Number of linearizable reads that waited more than 500 ms for the leader's confirmation.";
        reads_failed: Counter, "etcd_server_read_indexes_failed_total",
            "Number of linearizable reads that failed because the leader did not confirm them.";
        promotions: Counter, "etcd_server_learner_promote_successes",
            "Number of learners promoted to voters while this member was the leader.";
        promotions_refused: Labeled<Counter>, "etcd_server_learner_promote_failures",
            "Number of learner promotions refused by this member as the leader, by reason.";
        snapshot_installs_running: Gauge, "etcd_server_snapshot_apply_in_progress_total",
            "1 while a snapshot from the leader is being applied, else 0.";
        audit_dropped: Counter, "actd_audit_events_dropped_total",
            "Number of events that are missing in the audit log, because its disk was too slow or full.";
        backup_bytes: Counter, "actd_backup_uploaded_bytes_total", "Number of bytes that this member has written to the continuous backup.";
        backup_failures: Counter, "actd_backup_failures_total", "Number of failed attempts to write to the continuous backup.";
        backup_newest_second: Gauge, "actd_backup_newest_timestamp_seconds",
            "The newest time that this member has written to the continuous backup, in seconds since 1970. 0 if it has written nothing.";
        client_requests: Labeled<Counter>, "etcd_server_client_requests_total",
            "Number of client requests, by type of call and version of the client's API.";

        puts: Counter, "etcd_mvcc_put_total", "Number of puts applied by this member.";
        put_bytes: Gauge, "etcd_debugging_mvcc_total_put_size_in_bytes",
            "Total size of the keys and values that puts have written since the member started.";
        deletes: Counter, "etcd_mvcc_delete_total", "Number of deletes applied by this member.";
        ranges: Counter, "etcd_mvcc_range_total",
            "Number of range reads on this member, including those inside transactions, puts and deletes.";
        txns: Counter, "etcd_mvcc_txn_total", "Number of transactions with several operations that this member has executed.";
        hash_times: Histogram, "etcd_mvcc_hash_duration_seconds",
            "Time to compute a hash of the whole store.", HASH_TIME_BUCKETS;
        hash_at_revision_times: Histogram, "etcd_mvcc_hash_rev_duration_seconds",
            "Time to compute a hash of the keys at a revision.", HASH_TIME_BUCKETS;
        cleaned_rows: Counter, "etcd_debugging_mvcc_db_compaction_keys_total",
            "Number of key revisions removed by compaction.";
        compaction_pauses: Histogram, "etcd_debugging_mvcc_db_compaction_pause_duration_milliseconds",
            "Time for which one batch of a compaction delays writes.", PAUSE_TIME_BUCKETS_MS;
        compaction_times_ms: Histogram, "etcd_debugging_mvcc_db_compaction_total_duration_milliseconds",
            "Time to remove the compacted revisions from the store.", COMPACTION_TIME_BUCKETS_MS;
        last_compaction_time: Gauge, "etcd_debugging_mvcc_db_compaction_last",
            "Unix time at which the latest compaction finished; 0 if there was none since the start.";
        compaction_progress: Gauge, "actd_compaction_progress_ratio",
            "Part of the keys that the running compaction has cleaned up, from 0 to 1; 1 if none is running.";
        differing_members: Gauge, "actd_members_with_different_data",
            "Number of other members whose data differed from this member's at the same revision when they were last compared.";
        backups_running: Gauge, "etcd_mvcc_db_open_read_transactions",
            "Number of backups in progress, each of which keeps old data on disk.";
        watch_streams: Gauge, "etcd_debugging_mvcc_watch_stream_total", "Number of open watch streams.";
        watchers: Gauge, "etcd_debugging_mvcc_watcher_total", "Number of watchers.";
        watchers_behind: Gauge, "etcd_debugging_mvcc_slow_watcher_total",
            "Number of watchers that are behind the current revision and read past events from the store.";
        watch_events: Counter, "etcd_debugging_mvcc_events_total", "Number of events sent to watchers.";
        watch_queued_bytes: Gauge, "actd_watch_queued_bytes", "Size of the watch responses queued for clients.";

        lease_ttls: Histogram, "etcd_debugging_lease_ttl_total", "Time to live of the leases granted, in seconds.", TTL_BUCKETS;
        leases_expired: Counter, "etcd_debugging_server_lease_expired_total",
            "Number of expired leases that this member revoked as the leader.";
        lease_expiry_delays: MetricFamily, "actd_lease_expiry_delay_seconds",
            "Time from the deadline of an expired lease until its removal, on the leader.", SHORT_TIME_BUCKETS;
        leases_granted: Counter, "etcd_debugging_lease_granted_total", "Number of leases granted.";
        leases_revoked: Counter, "etcd_debugging_lease_revoked_total",
            "Number of leases revoked, on request or because they expired.";
        leases_renewed: Counter, "etcd_debugging_lease_renewed_total",
            "Number of leases renewed by this member as the leader.";

        wal_sync_times: MetricFamily, "etcd_disk_wal_fsync_duration_seconds",
            "Time to sync the write-ahead log to disk.", DISK_TIME_BUCKETS;
        wal_write_times: Histogram, "etcd_disk_wal_write_duration_seconds",
            "Time to write a batch to the write-ahead log, without the sync.", DISK_TIME_BUCKETS;
        wal_bytes: Gauge, "etcd_disk_wal_write_bytes_total",
            "Number of bytes written to the write-ahead log since the start.";
        store_commit_times: Histogram, "etcd_disk_backend_commit_duration_seconds",
            "Time to commit a batch of changes to the store.", DISK_TIME_BUCKETS;
        store_sync_times: Histogram, "actd_store_sync_duration_seconds",
            "Time to sync the store to disk, which happens in the background.", DISK_TIME_BUCKETS;
        store_disk_bytes: Gauge, "actd_store_disk_bytes", "Size of the store's files on disk.";
        backup_times: Histogram, "etcd_disk_backend_snapshot_duration_seconds",
            "Time to send a backup to a client.", BACKUP_TIME_BUCKETS;
        defragment_times: Histogram, "etcd_disk_backend_defrag_duration_seconds",
            "Time to defragment the store.", DEFRAGMENT_TIME_BUCKETS;
        defragments_running: Gauge, "etcd_disk_defrag_inflight", "Number of defragmentations in progress.";
        snapshot_save_times: Histogram, "etcd_snap_db_save_total_duration_seconds",
            "Time to receive a snapshot from the leader and save it.", SNAPSHOT_TIME_BUCKETS;

        client_received_bytes: Counter, "etcd_network_client_grpc_received_bytes_total",
            "Number of bytes received from gRPC clients.";
        client_sent_bytes: Counter, "etcd_network_client_grpc_sent_bytes_total",
            "Number of bytes sent to gRPC clients.";
        streams_broken: Labeled<Counter>, "etcd_network_server_stream_failures_total",
            "Number of client streams that failed, by API.";
        rpcs_started: Labeled<Counter>, "grpc_server_started_total", "Number of RPCs started.";
        rpcs_handled: Labeled<Counter>, "grpc_server_handled_total", "Number of RPCs completed, by status code.";
        rpc_messages_received: Labeled<Counter>, "grpc_server_msg_received_total",
            "Number of messages received from clients.";
        rpc_messages_sent: Labeled<Counter>, "grpc_server_msg_sent_total", "Number of messages sent to clients.";
        rpc_times: MetricFamily, "grpc_server_handling_seconds",
            "Time from an RPC's start to its completion.", RPC_TIME_BUCKETS;
        scrapes: Labeled<Counter>, "promhttp_metric_handler_requests_total",
            "Number of /metrics requests answered, by HTTP status code.";

        active_peers: Labeled<Gauge>, "etcd_network_active_peers",
            "1 while this member is connected to the other member, else 0.";
        disconnected_peers: Labeled<Counter>, "etcd_network_disconnected_peers_total",
            "Number of times the connection to the other member was lost.";
        peer_sent_bytes: Labeled<Counter>, "etcd_network_peer_sent_bytes_total",
            "Number of bytes sent to the other member.";
        peer_received_bytes: Labeled<Counter>, "etcd_network_peer_received_bytes_total",
            "Number of bytes received from the other member.";
        peer_sent_failures: Labeled<Counter>, "etcd_network_peer_sent_failures_total",
            "Number of messages that could not be sent to the other member.";
        peer_received_failures: Labeled<Counter>, "etcd_network_peer_received_failures_total",
            "Number of failures to receive from the other member.";
        peer_round_trips: Labeled<Histogram>, "etcd_network_peer_round_trip_time_seconds",
            "Round-trip time to the other member.", ROUND_TRIP_TIME_BUCKETS;
        snapshots_sending: Labeled<Gauge>, "etcd_network_snapshot_send_inflights_total",
            "Number of snapshots being sent to the other member.";
        snapshots_sent: Labeled<Counter>, "etcd_network_snapshot_send_success",
            "Number of snapshots sent to the other member.";
        snapshot_send_failures: Labeled<Counter>, "etcd_network_snapshot_send_failures",
            "Number of snapshots that could not be sent to the other member.";
        snapshot_send_times: Labeled<Histogram>, "etcd_network_snapshot_send_total_duration_seconds",
            "Time to send a snapshot to the other member.", SNAPSHOT_TIME_BUCKETS;
        snapshots_receiving: Labeled<Gauge>, "etcd_network_snapshot_receive_inflights_total",
            "Number of snapshots being received from the other member.";
        snapshots_received: Labeled<Counter>, "etcd_network_snapshot_receive_success",
            "Number of snapshots received from the other member.";
        snapshot_receive_failures: Labeled<Counter>, "etcd_network_snapshot_receive_failures",
            "Number of snapshots from the other member that could not be received.";
        snapshot_receive_times: Labeled<Histogram>, "etcd_network_snapshot_receive_total_duration_seconds",
            "Time to receive a snapshot from the other member.", SNAPSHOT_TIME_BUCKETS;
    }
}

table! {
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
        store_blocked: MetricFamily, "actd_store_blocked_seconds_total",
            "Estimated time that commits waited because the storage engine was behind with flushing and compacting its files.";

        problems: Labeled<Gauge>, "actd_problem",
            "1 for each problem that this member has found. The member's /dashboard and `actdctl doctor` explain it.";
        release: Labeled<Gauge>, "actd_release", "1 for the release of actd that this member runs, with its commit and kind of build.";

        actor_messages: Labeled<Gauge>, "actd_actor_inbox_messages", "Number of messages waiting in the actor's inbox.";
        actor_bytes: Labeled<Gauge>, "actd_actor_inbox_bytes", "Size of the messages waiting in the actor's inbox.";
        actor_capacity: Labeled<Gauge>, "actd_actor_inbox_capacity_messages",
            "Number of messages that the actor's inbox can hold.";
        actor_messages_max: Labeled<Gauge>, "actd_actor_inbox_messages_max",
            "Largest number of messages that have waited in the actor's inbox at once.";
        actor_oldest_message_age: Labeled<Gauge>, "actd_actor_inbox_oldest_seconds",
            "Age of the oldest message in the actor's inbox.";
        actor_paused: Labeled<Gauge>, "actd_actor_paused",
            "1 while the actor is paused and handles control messages only, else 0.";
        actor_turns: Labeled<Counter>, "actd_actor_turns_total",
            "Number of batches of messages that the actor has handled.";
        actor_busy: MetricFamily, "actd_actor_busy_seconds_total", "Time the actor has spent handling messages.";
        actor_handled: Labeled<Counter>, "actd_actor_messages_total", "Number of messages that the actor has handled.";
        actor_batches: MetricFamily, "actd_actor_batch_messages", "Number of messages that the actor has handled at once.";
        actor_restarts: Labeled<Counter>, "actd_actor_restarts_total",
            "Number of times the actor was started again after a panic.";
        actor_blocked: MetricFamily, "actd_actor_blocked_seconds_total",
            "Time for which the actor had to wait because the inbox of the next actor was full. The label by names the next actor.";
        actor_turn_time: Labeled<Gauge>, "actd_actor_doing_seconds",
            "Time since the actor began its current batch; 0 while it is idle.";
        actor_wait: MetricFamily, "actd_actor_wait_seconds",
            "Time that messages waited in the actor's inbox, by type of message.";
        actor_service: MetricFamily, "actd_actor_service_seconds",
            "Time that the actor spent on messages, by type of message.";
        actor_refusals: Labeled<Counter>, "actd_actor_refusals_total",
            "Number of messages refused by the actor's inbox or dropped by the actor, by reason.";
        gate_slots_used: Labeled<Gauge>, "actd_gate_slots_used",
            "Number of requests in progress that count towards the gate's limit.";
        gate_slots: Labeled<Gauge>, "actd_gate_slots", "Maximum number of requests in progress that the gate (a limit for one kind of work) admits.";
        gate_bytes_used: Labeled<Gauge>, "actd_gate_bytes_used",
            "Size of the requests in progress that count towards the gate's limit.";
        gate_bytes: Labeled<Gauge>, "actd_gate_bytes", "Maximum size of the requests in progress that the gate admits.";
        gate_waits: Labeled<Counter>, "actd_gate_waits_total", "Number of requests that waited because the gate's limit was reached.";
        gate_waiting: Labeled<Gauge>, "actd_gate_waiting", "Number of requests that wait now because the gate's limit is reached.";

        owner_requests: Labeled<Counter>, "actd_owner_requests_total",
            "Number of calls by owner: the user, else the name in the certificate, else the address. Only the 20 owners with the highest values are shown, here and in the other metrics of owners.";
        owner_refusals: Labeled<Counter>, "actd_owner_refusals_total",
            "Number of calls refused because their owner has exceeded its share or its limits.";
        owner_apply_time: MetricFamily, "actd_owner_apply_seconds_total", "Time to apply the owner's writes on this member.";
        owner_rows: Labeled<Counter>, "actd_owner_rows_read_total", "Number of rows read for the owner.";
        owner_sent_bytes: Labeled<Counter>, "actd_owner_sent_bytes_total", "Size of the responses and events sent to the owner.";
        owner_watchers: Labeled<Gauge>, "actd_owner_watchers", "Number of the owner's watchers now.";

        waiting_for_actor: Labeled<Gauge>, "actd_actor_waiting",
            "Number of requests or log entries that wait for the actor, on average over the last seconds. For the actor clients, this is data that clients have not read yet.";
        bottleneck: Labeled<Gauge>, "actd_bottleneck",
            "1 for the actor that most requests wait for. Absent if hardly any requests wait.";
        watch_lag: Labeled<Gauge>, "actd_watch_lag_revisions",
            "How many revisions the slowest watcher is behind.";
        watch_lag_seconds: Gauge, "actd_watch_lag_seconds", "How long at least one watcher has been behind the current revision without interruption.";

        thread_busy: MetricFamily, "actd_thread_busy_seconds_total",
            "Time for which the thread was busy. This includes waiting for the disk or for a free core.";
        thread_cpu: MetricFamily, "actd_thread_cpu_seconds_total",
            "CPU time of all running threads with this name, also of workers and of the storage engine. Falls when one of them ends. Only on Linux.";
        thread_stalls: MetricFamily, "actd_thread_stall_seconds",
            "How long a new task waits for the thread, which is how long one piece of work delays all others. Checked one to ten times a second.";

        memory: Labeled<Gauge>, "actd_memory_bytes",
            "Estimated memory by its use: key_index, value_cache, store (its buffers and block cache), raft_log, inboxes of actors, and responses that clients have not read. Events for watchers are in actd_watch_queued_bytes.";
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

impl Default for Readings {
    fn default() -> Self {
        Self::new()
    }
}

/// The definition of one metric in a table.
pub(super) struct Definition<'a> {
    exporter: &'a Arc<PrometheusRecorder>,
    pub name: &'static str,
    pub help: &'static str,
    pub buckets: &'static [f64],
}

/// A type of metric that the tables can contain.
pub(super) trait Metric {
    fn new(definition: &Definition) -> Self;

    /// Appends the metric to `/metrics`. Does nothing for types that the exporter writes itself.
    fn write(&self, _: &mut String) {}
}

/// A counter, gauge or histogram of the exporter.
pub trait Handle {
    fn register(exporter: &PrometheusRecorder, key: &Key) -> Self;
}

macro_rules! handles {
    ($($handle:ident: $register:ident,)*) => {
        $(impl Handle for $handle {
            fn register(exporter: &PrometheusRecorder, key: &Key) -> Self {
                exporter.$register(key, &Metadata::new("actd", Level::INFO, None))
            }
        })*
    };
}
handles! { Counter: register_counter, Gauge: register_gauge, Histogram: register_histogram, }

impl<T: Handle> Metric for T {
    fn new(definition: &Definition) -> Self {
        T::register(definition.exporter, &Key::from_static_name(definition.name))
    }
}

/// A metric with one handle for each set of labels.
#[derive(Clone, Debug)]
pub struct Labeled<T> {
    exporter: Arc<PrometheusRecorder>,
    name: &'static str,
    handle: PhantomData<T>,
}

impl<T> Metric for Labeled<T> {
    fn new(definition: &Definition) -> Self {
        Self { exporter: definition.exporter.clone(), name: definition.name, handle: PhantomData }
    }
}

impl<T: Handle> Labeled<T> {
    /// Returns the handle for these labels. The search in the exporter is slow, so keep the handle if it is used often.
    pub fn with(&self, labels: &[(&'static str, &str)]) -> T {
        let mut labels: Vec<Label> = labels.iter().map(|(name, text)| Label::new(*name, (*text).to_owned())).collect();
        labels.sort_by(|a, b| a.key().cmp(b.key()));
        T::register(&self.exporter, &Key::from_parts(self.name, labels))
    }
}

/// Counts an operation as in progress until this value is dropped.
#[derive(Debug)]
pub struct InProgress(Gauge);

impl InProgress {
    pub fn start(count: &Gauge) -> Self {
        count.increment(1);
        Self(count.clone())
    }
}

impl Drop for InProgress {
    fn drop(&mut self) {
        self.0.decrement(1);
    }
}

/// The metrics of one member.
#[derive(Clone, Debug)]
pub struct Metrics(Arc<MetricsInner>);

#[derive(Debug)]
pub struct MetricsInner {
    handles: Handles,
    pub rpcs: Rpcs,
    pub calls_by_client_version: CallsByClientVersion,
    pub requests: RequestDurations,
    pub applies: RequestDurations,
    pub stages: StageMetrics,
    /// Two histograms: the durations of failed range reads, and those of successful ones.
    pub range_times_by_success: [Arc<AtomicHistogram>; 2],
    /// Durations of reads of keys, for the history. `requests` has too few buckets for short times.
    pub read_times: AtomicHistogram,
    /// Durations of puts, deletions and transactions that write, for the history.
    pub write_times: AtomicHistogram,
}

impl Metrics {
    /// Creates all metrics. If `extensive` is true, the durations of RPCs are measured, too.
    pub fn new(extensive: bool) -> Self {
        let handles = Handles::new();
        // As in etcd, this metric must be present in the first scrape.
        handles.scrapes.with(&[("code", "200")]).increment(0);
        handles.compaction_progress.set(1.0);
        Self(Arc::new(MetricsInner {
            rpcs: Rpcs::new(&handles, extensive),
            calls_by_client_version: CallsByClientVersion::new(&handles.client_requests),
            requests: RequestDurations::new(&handles.request_times, "type", None),
            applies: RequestDurations::new(&handles.apply_times, "op", Some(("version", "v3"))),
            stages: StageMetrics::new(&handles.stage_times),
            range_times_by_success: ["false", "true"].map(|success| handles.range_times.with(&[("success", success)])),
            read_times: AtomicHistogram::new(HISTORY_TIME_BUCKETS),
            write_times: AtomicHistogram::new(HISTORY_TIME_BUCKETS),
            handles,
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
    pub fn run_upkeep(&self) {
        self.handles.exporter.handle().run_upkeep();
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
