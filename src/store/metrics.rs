//! The metrics of the applier and the store writer.

use actd_kit::metrics::{APPLY_TIME_BUCKETS, Counter, DISK_TIME_BUCKETS, Gauge, Histogram, MetricFamily, doubling};

/// Histogram buckets from 1 s to 97 days.
const TTL_BUCKETS: &[f64] = &doubling::<24>(1.0);
/// Histogram buckets from 1 ms to 4.096 s, in milliseconds.
const PAUSE_TIME_BUCKETS_MS: &[f64] = &doubling::<13>(1.0);
/// Histogram buckets from 100 ms to 819.2 s, in milliseconds.
const COMPACTION_TIME_BUCKETS_MS: &[f64] = &doubling::<14>(100.0);

actd_kit::metrics_table! {
    Metrics {
        apply_times: MetricFamily, "etcd_server_apply_duration_seconds",
            "Time to apply a committed log entry, by type of request.", APPLY_TIME_BUCKETS;
        slow_applies: Counter, "etcd_server_slow_apply_total",
            "Number of log entries that took longer to apply than --warning-apply-duration.";
        snapshot_installs_running: Gauge, "etcd_server_snapshot_apply_in_progress_total",
            "1 while a snapshot from the leader is being applied, else 0.";
        puts: Counter, "etcd_mvcc_put_total", "Number of puts applied by this member.";
        put_bytes: Gauge, "etcd_debugging_mvcc_total_put_size_in_bytes",
            "Total size of the keys and values that puts have written since the member started.";
        deletes: Counter, "etcd_mvcc_delete_total", "Number of deletes applied by this member.";
        ranges: Counter, "etcd_mvcc_range_total",
            "Number of range reads on this member, including those inside transactions, puts and deletes.";
        txns: Counter, "etcd_mvcc_txn_total", "Number of transactions with several operations that this member has executed.";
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
        lease_ttls: Histogram, "etcd_debugging_lease_ttl_total", "Time to live of the leases granted, in seconds.", TTL_BUCKETS;
        leases_granted: Counter, "etcd_debugging_lease_granted_total", "Number of leases granted.";
        leases_revoked: Counter, "etcd_debugging_lease_revoked_total",
            "Number of leases revoked, on request or because they expired.";
        store_blocked: MetricFamily, "actd_store_blocked_seconds_total",
            "Time that writes waited for a checkpoint, because the store's memory for changes was full.";
        store_sync_times: Histogram, "actd_store_sync_duration_seconds",
            "Time to write a checkpoint of the store, which happens in the background.", DISK_TIME_BUCKETS;
        store_disk_bytes: Gauge, "actd_store_disk_bytes", "Size of the store's files on disk.";
        store_commit_times: Histogram, "etcd_disk_backend_commit_duration_seconds",
            "Time to commit a batch of changes to the store.", DISK_TIME_BUCKETS;
    }
}
