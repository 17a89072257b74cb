//! Metrics of the connections to the other members.

use std::{sync::atomic::AtomicU64, time::Instant};

use actd_kit::metrics::InProgress;
use metrics::{Counter, Gauge, Histogram};

use crate::metrics::Metrics;

/// The metrics and counters of one other member.
#[derive(Debug)]
pub struct PeerMetrics {
    pub active: Gauge,
    pub disconnects: Counter,
    pub sent_bytes: Counter,
    pub received_bytes: Counter,
    /// Grows whenever a stream from the member opens or delivers something.
    pub signs_of_life: AtomicU64,
    pub sent_failures: Counter,
    pub received_failures: Counter,
    pub round_trip: Histogram,
    /// Grows while a snapshot for the member is prepared or sent.
    pub snapshot_steps: AtomicU64,
    pub snapshot_failures: AtomicU64,
    pub snapshots_sent: SnapshotMetrics,
    pub snapshots_received: SnapshotMetrics,
}

impl PeerMetrics {
    pub(super) fn new(metrics: &Metrics, local: &str, remote: &str) -> Self {
        let labels = [("Local", local), ("Remote", remote)];
        let to_label = [("To", remote)];
        let from_label = [("From", remote)];
        Self {
            active: metrics.active_peers.with(&labels),
            disconnects: metrics.disconnected_peers.with(&labels),
            sent_bytes: metrics.peer_sent_bytes.with(&to_label),
            received_bytes: metrics.peer_received_bytes.with(&from_label),
            signs_of_life: AtomicU64::new(0),
            sent_failures: metrics.peer_sent_failures.with(&to_label),
            received_failures: metrics.peer_received_failures.with(&from_label),
            round_trip: metrics.peer_round_trips.with(&to_label),
            snapshot_steps: AtomicU64::new(0),
            snapshot_failures: AtomicU64::new(0),
            snapshots_sent: SnapshotMetrics {
                in_progress: metrics.snapshots_sending.with(&to_label),
                succeeded: metrics.snapshots_sent.with(&to_label),
                failed: metrics.snapshot_send_failures.with(&to_label),
                duration: metrics.snapshot_send_times.with(&to_label),
            },
            snapshots_received: SnapshotMetrics {
                in_progress: metrics.snapshots_receiving.with(&from_label),
                succeeded: metrics.snapshots_received.with(&from_label),
                failed: metrics.snapshot_receive_failures.with(&from_label),
                duration: metrics.snapshot_receive_times.with(&from_label),
            },
        }
    }
}

/// Metrics of the database snapshots that are sent to a member, or of those that are received from it.
#[derive(Clone, Debug)]
pub struct SnapshotMetrics {
    in_progress: Gauge,
    succeeded: Counter,
    failed: Counter,
    duration: Histogram,
}

impl SnapshotMetrics {
    /// Counts a transfer as in progress until the returned value is dropped. The transfer then counts as failed unless
    /// `mark_succeeded` was called.
    pub fn start(&self) -> SnapshotTransfer {
        let in_progress = InProgress::start(&self.in_progress);
        SnapshotTransfer { metrics: self.clone(), _in_progress: in_progress, started: Instant::now(), succeeded: false }
    }
}

pub struct SnapshotTransfer {
    metrics: SnapshotMetrics,
    _in_progress: InProgress,
    started: Instant,
    succeeded: bool,
}

impl SnapshotTransfer {
    /// Ends the transfer and counts it as successful.
    pub(crate) fn mark_succeeded(mut self) {
        self.succeeded = true;
    }
}

impl Drop for SnapshotTransfer {
    fn drop(&mut self) {
        if self.succeeded {
            self.metrics.succeeded.increment(1);
            self.metrics.duration.record(self.started.elapsed());
        } else {
            self.metrics.failed.increment(1);
        }
    }
}
