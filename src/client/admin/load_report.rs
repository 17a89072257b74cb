//! The response of `/actors`: the load of a member.

use std::{collections::BTreeMap, time::Duration};

use serde::{Deserialize, Serialize};

use super::{
    limits::{Kind, KnobLoad},
    problems::Problem,
};

/// A part is a bottleneck if it causes long waits for more than this fraction of the time.
pub const BOTTLENECK_SHARE: f64 = 0.5;

/// The response from `/actors`, excluding dashboard-only fields.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct LoadReport {
    pub member: MemberLoad,
    pub members: Vec<MemberConnection>,
    pub problems: Vec<Problem>,
    pub actors: Vec<ActorLoad>,
    pub knobs: Vec<KnobLoad>,
    /// Worst first.
    pub parts: Vec<Part>,
    /// One entry per kind of request served in the last five seconds. Empty in release 0.4.0 and earlier.
    pub latencies: Vec<Latency>,
    /// The owners with the highest rates, in descending order of cost.
    pub owners: Vec<OwnerLoad>,
    /// The load by prefix, highest cost first. If authentication is enabled, only root sees all prefixes.
    pub prefixes: Vec<PrefixLoad>,
}

impl LoadReport {
    /// Converts the name `peer-ID`, which operators may use, too, to `peer-NAME`.
    pub fn actor_title(&self, actor: &str) -> String {
        let member = self.members.iter().find(|member| actor.strip_prefix("peer-") == Some(&member.id));
        let named = member.filter(|member| !member.name.is_empty());
        named.map_or_else(|| actor.to_owned(), |member| format!("peer-{}", member.name))
    }
}

/// The responding member.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct MemberLoad {
    pub id: String,
    pub name: Option<String>,
    pub version: String,
    pub leader: String,
    pub term: u64,
    pub revision: i64,
    pub keys: usize,
    pub store_bytes: u64,
    pub requests_per_second: Option<f64>,
    /// Writes from this member's clients. Included in `requests_per_second`.
    pub writes_per_second: Option<f64>,
    /// Applied log entries, including writes made through other members.
    pub entries_per_second: f64,
    /// The sum of [`OwnerLoad::cost`] over all owners.
    pub cost: f64,
}

/// A member, as seen by the responding member.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct MemberConnection {
    pub id: String,
    pub name: String,
    pub client_urls: Vec<String>,
    pub role: String,
    pub is_self: bool,
    pub connected: bool,
    /// Number of log entries that the member has not received yet. Only the leader reports this.
    pub lag_entries: Option<u64>,
    /// The member's links to its peers, as last reported. `None` if the member is unreachable or runs etcd.
    pub links: Option<Vec<super::links::Link>>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ActorLoad {
    pub name: String,
    pub about: String,
    /// Number of messages in the mailbox.
    pub messages: usize,
    pub bytes: usize,
    pub oldest_seconds: f64,
    /// The type of the message that the actor is handling.
    pub doing: Option<String>,
    pub doing_seconds: f64,
    /// The fraction of time that the actor spent working or paused.
    pub busy: f64,
    pub per_second: f64,
    pub wait_p99_seconds: Option<f64>,
    pub service_p99_seconds: Option<f64>,
    pub refused: u64,
    pub restarts: u64,
    /// Whether the actor only does background maintenance, and handles no client requests.
    pub is_housekeeping: bool,
    pub is_paused: bool,
}

/// Anything that can delay work: an actor, a gate, `cpu`, `budget` or `handshakes`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Part {
    pub name: String,
    /// `None` if the part is neither an actor nor a gate.
    pub kind: Option<Kind>,
    /// The number of messages in an actor's mailbox, or callers waiting at a gate.
    pub queued: usize,
    /// The number of gate slots in use.
    pub admitted: Option<usize>,
    /// The limit on `queued` for an actor, or on `admitted` for a gate.
    pub capacity: Option<usize>,
    pub per_second: Option<f64>,
    pub busy: Option<f64>,
    /// Time spent queued. For a gate, this excludes callers that were admitted immediately.
    pub wait_p99_seconds: Option<f64>,
    /// The time an actor takes to handle a message. For `wal`, the fsync latency.
    pub work_p99_seconds: Option<f64>,
    pub is_paused: bool,
    /// The `help` field is empty here.
    pub limits: Vec<KnobLoad>,
    /// The rate of `actd_bottleneck_seconds_total` in the last five seconds.
    pub waited: f64,
    /// The same rate as a percentage, for each second of the last minute. Leading zeros are omitted.
    pub history: Vec<u8>,
    /// Set if `waited` is above 0.5.
    pub bottleneck: Option<Bottleneck>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Bottleneck {
    /// The cause: a limit's setting name, or `disk`, `link`, `member`, `work` or `quota`.
    pub by: String,
    /// Whether this is deliberate throttling: by a budget, a limit on background work, or a custom gate limit that
    /// delays only one client or prefix. `problems` explains all other waits.
    pub intended: bool,
}

impl Part {
    /// Sorts bottlenecks first, then intended ones, and each group by its waits.
    pub fn rank(&self) -> impl Ord + use<> {
        let group = self.bottleneck.as_ref().map_or(2, |bottleneck| u8::from(bottleneck.intended));
        (group, std::cmp::Reverse((self.waited * 100.0).round() as u64))
    }
}

/// The average latency of one kind of request.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Latency {
    /// `write`, `read`, `list`, `event` or `handshake`.
    pub kind: String,
    /// The sum of the stages.
    pub seconds: f64,
    pub stages: Vec<StageTime>,
}

impl Latency {
    pub fn largest_stage(&self) -> Option<&StageTime> {
        self.stages.iter().max_by(|a, b| a.seconds.total_cmp(&b.seconds))
    }
}

/// Recent samples of the average time per request stage, oldest first.
#[derive(Clone, Debug, Default)]
pub struct StageHistory(pub Vec<StagePoint>);

/// A sample of the average time per request stage.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct StagePoint {
    /// Unix time in seconds.
    pub time: u64,
    /// Microseconds spent in each stage, for `write` and `read`.
    pub micros: BTreeMap<String, BTreeMap<String, u64>>,
}

impl StageHistory {
    /// Each point averages the last five seconds, so a longer interval would leave gaps that hide short slowdowns.
    const INTERVAL_SECONDS: u64 = 5;
    const POINTS_MAX: usize = 60;

    /// Adds a point if one is due.
    pub fn add(&mut self, latencies: &[Latency], unix_time: Duration) {
        let time = unix_time.as_secs();
        if self.0.last().is_some_and(|last| last.time.abs_diff(time) < Self::INTERVAL_SECONDS) {
            return;
        }
        let in_micros = |stage: &StageTime| (stage.stage.clone(), (stage.seconds * 1e6) as u64);
        let shown = latencies.iter().filter(|latency| ["write", "read"].contains(&latency.kind.as_str()));
        let micros = shown.map(|latency| (latency.kind.clone(), latency.stages.iter().map(in_micros).collect()));
        self.0.push(StagePoint { time, micros: micros.collect() });
        self.0.drain(..self.0.len().saturating_sub(Self::POINTS_MAX));
    }
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct StageTime {
    /// Matches the `stage` label of `actd_request_stage_seconds`.
    pub stage: String,
    pub seconds: f64,
}

impl StageTime {
    pub fn new(stage: &str, seconds: f64) -> Self {
        Self { stage: stage.to_owned(), seconds }
    }
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct OwnerLoad {
    pub name: String,
    pub requests_per_second: f64,
    pub refused_per_second: f64,
    /// The fraction of time that the applier spent on this owner's requests.
    pub apply: f64,
    pub rows_per_second: f64,
    /// Size of responses and events.
    pub bytes_per_second: f64,
    pub written_bytes_per_second: f64,
    /// The estimated CPU usage of the owner's requests, in cores. Use it to compare owners.
    pub cost: f64,
    pub watchers: f64,
    pub requests: f64,
}

impl OwnerLoad {
    /// Adds the load of the same owner on another member.
    pub fn add(&mut self, other: &Self) {
        self.requests_per_second += other.requests_per_second;
        self.refused_per_second += other.refused_per_second;
        self.apply += other.apply;
        self.rows_per_second += other.rows_per_second;
        self.bytes_per_second += other.bytes_per_second;
        self.written_bytes_per_second += other.written_bytes_per_second;
        self.cost += other.cost;
        self.watchers += other.watchers;
        self.requests += other.requests;
    }
}

/// The name for all keys whose prefix has no counters of its own.
pub const OTHER_KEYS: &str = "(other)";

/// The load on a prefix from one member's clients. Each operation in a transaction counts as a request.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct PrefixLoad {
    pub prefix: String,
    /// Reads of a single key.
    pub reads_per_second: f64,
    /// Reads of a range.
    pub lists_per_second: f64,
    pub writes_per_second: f64,
    pub deletes_per_second: f64,
    /// Requests rejected by a prefix budget.
    pub refused_per_second: f64,
    pub written_bytes_per_second: f64,
    /// Size of returned key-value pairs and watch events.
    pub sent_bytes_per_second: f64,
    pub events_per_second: f64,
    pub watchers: u64,
    /// Number of live keys. This and `bytes` are the same on all members.
    pub keys: u64,
    /// Includes old revisions that have not been compacted.
    pub bytes: u64,
    /// Like [`OwnerLoad::cost`].
    pub cost: f64,
}

impl PrefixLoad {
    pub fn requests_per_second(&self) -> f64 {
        self.reads_per_second + self.lists_per_second + self.writes_per_second + self.deletes_per_second
    }

    /// Adds the load of the same prefix on another member.
    pub fn add(&mut self, other: &Self) {
        self.reads_per_second += other.reads_per_second;
        self.lists_per_second += other.lists_per_second;
        self.writes_per_second += other.writes_per_second;
        self.deletes_per_second += other.deletes_per_second;
        self.refused_per_second += other.refused_per_second;
        self.written_bytes_per_second += other.written_bytes_per_second;
        self.sent_bytes_per_second += other.sent_bytes_per_second;
        self.events_per_second += other.events_per_second;
        self.watchers += other.watchers;
        self.cost += other.cost;
        // Members can have counters for different prefixes. Then the size of the other keys differs.
        (self.keys, self.bytes) = (self.keys.min(other.keys), self.bytes.min(other.bytes));
    }
}
