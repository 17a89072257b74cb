//! What a hub reports about its streams and watchers.

use std::{sync::Arc, time::Instant};

/// Statistics of a hub, for metrics.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HubStats {
    pub streams: usize,
    /// Number of watch ids in use.
    pub watchers: usize,
    /// Number of watchers that have fallen behind, or wait for a load.
    pub behind: usize,
    /// Encoded size of the responses that wait for their HTTP/2 connections.
    pub queued_bytes: usize,
    /// Number of events that the hub has sent so far.
    pub events_sent: u64,
    /// Number of progress notifications that hints have caused so far.
    pub hinted_notifications: u64,
    /// Number of times that a prefix got its first watcher to which hints apply, or lost its last one.
    pub prefix_changes: u64,
}

/// The number of watchers of a stream, and the memory that they need.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StreamUsage {
    pub watchers: usize,
    pub bytes: usize,
}

/// A sample of the watchers of a hub, for statistics by prefix. If the hub has few watchers, the sample has them all.
#[derive(Debug, Default)]
pub struct WatcherSample {
    /// The first key of each watcher's range.
    pub keys: Vec<Arc<[u8]>>,
    /// Number of watchers that each key stands for.
    pub weight: f64,
    /// The result of `WatchHub::watcher_changes` when the sample was taken.
    pub(super) changes: u64,
}

/// A watcher that is behind.
#[derive(Clone, Debug)]
pub struct SlowWatcher {
    pub owner: String,
    /// The first key of the watcher's range.
    pub key: Arc<[u8]>,
    pub since: Instant,
    pub revisions: u64,
    /// Whether the watcher cannot catch up until its client reads the queued responses.
    pub is_blocked: bool,
}
