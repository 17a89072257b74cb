//! The metrics that the actors of this crate update.

use actd_kit::metrics::{Counter, Gauge};

actd_kit::metrics_table! {
    Metrics {
        audit_dropped: Counter, "actd_audit_events_dropped_total",
            "Number of events that are missing in the audit log, because its disk was too slow or full.";
        backup_bytes: Counter, "actd_backup_uploaded_bytes_total", "Number of bytes that this member has written to the continuous backup.";
        backup_failures: Counter, "actd_backup_failures_total", "Number of failed attempts to write to the continuous backup.";
        backup_newest_second: Gauge, "actd_backup_newest_timestamp_seconds",
            "The newest time that this member has written to the continuous backup, in seconds since 1970. 0 if it has written nothing.";
        differing_members: Gauge, "actd_members_with_different_data",
            "Number of other members whose data differed from this member's at the same revision when they were last compared.";
    }
}
