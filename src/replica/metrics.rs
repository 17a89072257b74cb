//! The metrics of snapshots, and of connections to other members.

use actd_kit::metrics::{Counter, Gauge, Histogram, Labeled, doubling};

/// Histogram buckets from 0.1 ms to 3.2768 s.
const ROUND_TRIP_TIME_BUCKETS: &[f64] = &doubling::<16>(0.0001);
/// Histogram buckets from 10 ms to 655.36 s.
const DOWNLOAD_TIME_BUCKETS: &[f64] = &doubling::<17>(0.01);
/// Histogram buckets from 0.1 s to 51.2 s.
const SNAPSHOT_TIME_BUCKETS: &[f64] = &doubling::<10>(0.1);

actd_kit::metrics_table! {
    Metrics {
        downloads_running: Gauge, "etcd_mvcc_db_open_read_transactions",
            "Number of snapshot downloads in progress, each of which keeps old data on disk.";
        download_times: Histogram, "etcd_disk_backend_snapshot_duration_seconds",
            "Time to send a snapshot to a client.", DOWNLOAD_TIME_BUCKETS;
        snapshot_save_times: Histogram, "etcd_snap_db_save_total_duration_seconds",
            "Time to receive a snapshot from the leader and save it.", SNAPSHOT_TIME_BUCKETS;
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
