//! Metrics of the connections to the other members.

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use actd_kit::metrics::InProgress;
use actd_store::{cluster::ids::hex, watch::hints::HintQueue};
use metrics::{Counter, Gauge, Histogram};

use super::{
    MemberReport,
    probe::{PeerClock, report_in},
    status::{ConnectionStatus, WrongAddress},
};
use crate::metrics::Metrics;

/// Round-trip times to a member, in milliseconds.
#[derive(Clone, Copy, Debug)]
pub struct Latency {
    pub count: u64,
    pub failures: u64,
    pub last: f64,
    pub sum: f64,
    pub sum_of_squares: f64,
    pub minimum: f64,
    pub maximum: f64,
    /// `None` if the last probe has failed.
    pub clock: Option<PeerClock>,
}

impl Default for Latency {
    fn default() -> Self {
        // Until there is a measurement, etcd shows this value as the minimum.
        let minimum = 2_f64.powi(63);
        Self { count: 0, failures: 0, last: 0.0, sum: 0.0, sum_of_squares: 0.0, minimum, maximum: 0.0, clock: None }
    }
}

impl Latency {
    pub fn add(&mut self, round_trip: Duration) {
        self.last = round_trip.as_secs_f64() * 1e3;
        self.count += 1;
        self.sum += self.last;
        self.sum_of_squares += self.last * self.last;
        self.minimum = self.minimum.min(self.last);
        self.maximum = self.maximum.max(self.last);
    }
}

/// Metrics of one other member.
#[derive(Debug)]
pub struct PeerMetrics {
    pub status: ConnectionStatus,
    pub sent_bytes: Counter,
    pub received_bytes: Counter,
    /// Grows whenever a stream from the member opens or delivers something.
    pub signs_of_life: AtomicU64,
    pub sent_failures: Counter,
    pub received_failures: Counter,
    pub round_trip: Histogram,
    /// The same round-trip times as in `round_trip`, for etcd's leader statistics.
    pub latency: Mutex<Latency>,
    /// The last report of the member about itself.
    pub report: Mutex<MemberReport>,
    /// The id of the process at the member's URL, while a stream from there is open. Empty if the member runs etcd.
    pub process_id: Mutex<Option<String>>,
    /// Whether the member has opened its stream for messages.
    pub has_message_stream: AtomicBool,
    /// Whether the member reports in its probes that its peer URLs do not lead to it.
    pub wrong_address: WrongAddress,
    /// Hints that wait to be sent to the member, so that its watchers get early progress notifications (`watch::hints`).
    pub hints: HintQueue,
    /// Grows while a snapshot for the member is prepared or sent.
    pub snapshot_steps: AtomicU64,
    pub snapshot_failures: AtomicU64,
    pub snapshots_sent: SnapshotMetrics,
    pub snapshots_received: SnapshotMetrics,
}

impl PeerMetrics {
    /// Stores the report in a response of the member.
    pub(super) fn update_report(&self, headers: &http::HeaderMap) {
        *self.report.lock().unwrap_or_else(PoisonError::into_inner) = report_in(headers);
    }

    /// Returns whether a stream from the process at the member's URL is open.
    pub(super) fn answers_at_url(&self) -> bool {
        self.process_id.lock().unwrap_or_else(PoisonError::into_inner).is_some()
    }

    /// See [`super::MemberConnections::snapshot_progress`].
    pub(super) fn snapshot_progress(&self) -> (u64, u64) {
        let installed = self.report.lock().unwrap_or_else(PoisonError::into_inner).snapshot_bytes;
        (self.snapshot_steps.load(Relaxed).wrapping_add(installed), self.snapshot_failures.load(Relaxed))
    }

    fn new(metrics: &Metrics, local: &str, remote: &str) -> Self {
        let (labels, to_label, from_label) =
            ([("Local", local), ("Remote", remote)], [("To", remote)], [("From", remote)]);
        Self {
            status: ConnectionStatus::new(metrics.active_peers.with(&labels), metrics.disconnected_peers.with(&labels)),
            sent_bytes: metrics.peer_sent_bytes.with(&to_label),
            received_bytes: metrics.peer_received_bytes.with(&from_label),
            signs_of_life: AtomicU64::new(0),
            sent_failures: metrics.peer_sent_failures.with(&to_label),
            received_failures: metrics.peer_received_failures.with(&from_label),
            round_trip: metrics.peer_round_trips.with(&to_label),
            latency: Mutex::default(),
            report: Mutex::default(),
            process_id: Mutex::default(),
            has_message_stream: AtomicBool::new(false),
            wrong_address: WrongAddress::default(),
            hints: HintQueue::default(),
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

/// The metrics of each member with which this member has communicated. The metrics of a member are kept when the member
/// is removed from the cluster.
#[derive(Debug)]
pub struct MetricsByPeer {
    member_id: u64,
    metrics: Metrics,
    peers: Mutex<BTreeMap<u64, Arc<PeerMetrics>>>,
}

/// Limit on members with metrics of their own. All further members share the metrics of ID 0. The limit is necessary,
/// because the metrics of removed members are kept.
const PEERS_MAX: usize = 256;

impl MetricsByPeer {
    pub fn new(member_id: u64, metrics: Metrics) -> Self {
        Self { member_id, metrics, peers: Mutex::default() }
    }

    pub(crate) fn of_peer(&self, id: u64) -> Arc<PeerMetrics> {
        let mut peers = self.peers.lock().unwrap_or_else(PoisonError::into_inner);
        let new = |label| Arc::new(PeerMetrics::new(&self.metrics, &hex(self.member_id), &hex(label)));
        if peers.len() >= PEERS_MAX && !peers.contains_key(&id) {
            // Peers beyond the limit share their counters, but each has its own connection state and report.
            return new(0);
        }
        peers.entry(id).or_insert_with(|| new(id)).clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn members_beyond_the_limit_do_not_share_their_state() {
        let peers = MetricsByPeer::new(1, Metrics::default());
        let all = Vec::from_iter((2..PEERS_MAX as u64 + 4).map(|id| peers.of_peer(id)));
        all[PEERS_MAX].has_message_stream.store(true, Relaxed);
        assert!(!all[PEERS_MAX + 1].has_message_stream.load(Relaxed));
    }
}
