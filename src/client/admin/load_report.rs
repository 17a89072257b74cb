//! The response of `/actors`: the load of a member.

use std::{collections::BTreeMap, time::Duration};

use serde::{Deserialize, Serialize};

use super::{
    limits::{Kind, KnobLoad},
    problems::Problem,
};

/// A part is a bottleneck if work waits long for it for more than this share of the time.
pub const BOTTLENECK_SHARE: f64 = 0.5;

/// The response of `/actors`, without the fields that only the dashboard reads.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct LoadReport {
    pub member: MemberLoad,
    pub members: Vec<MemberConnection>,
    pub problems: Vec<Problem>,
    pub actors: Vec<ActorLoad>,
    pub knobs: Vec<KnobLoad>,
    /// The worst first.
    pub parts: Vec<Part>,
    /// For each kind of request that the member has served in the last five seconds. Empty up to release 0.4.0.
    pub latencies: Vec<Latency>,
    /// The owners with the highest rates, in descending order of cost.
    pub owners: Vec<OwnerLoad>,
    /// The load by prefix, the highest cost first. While authentication is enabled, only root gets all prefixes.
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

/// The member that has answered the request.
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
    /// Writes of this member's clients. They are part of the requests.
    pub writes_per_second: Option<f64>,
    /// Applied log entries. They contain the writes of all members' clients.
    pub entries_per_second: f64,
    /// The sum of [`OwnerLoad::cost`] over all owners.
    pub cost: f64,
}

/// A member, as the answering member sees it.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct MemberConnection {
    pub id: String,
    pub name: String,
    pub client_urls: Vec<String>,
    pub role: String,
    pub is_self: bool,
    pub connected: bool,
    /// Number of log entries that the member has not received yet. Only the leader knows it.
    pub lag_entries: Option<u64>,
    /// The member's links to the others, from its last report. `None` if they are unknown: the member does not answer,
    /// or runs etcd.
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
    /// The share of the time in which the actor worked or was paused.
    pub busy: f64,
    pub per_second: f64,
    pub wait_p99_seconds: Option<f64>,
    pub service_p99_seconds: Option<f64>,
    pub refused: u64,
    pub restarts: u64,
    /// Whether the actor only looks after the member, so that no request passes through it.
    pub is_housekeeping: bool,
    pub is_paused: bool,
}

/// An actor, a gate, `cpu`, `budget` or `handshakes`: something for which work can wait.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Part {
    pub name: String,
    /// `None` if the part is neither an actor nor a gate.
    pub kind: Option<Kind>,
    /// The messages in an actor's mailbox, or the callers that wait at a gate.
    pub queued: usize,
    /// The permits of a gate that are in use.
    pub admitted: Option<usize>,
    /// The limit for `queued` of an actor, or for `admitted` of a gate.
    pub capacity: Option<usize>,
    pub per_second: Option<f64>,
    pub busy: Option<f64>,
    /// The wait for an actor. Of a gate, only the callers that have had to wait count.
    pub wait_p99_seconds: Option<f64>,
    /// The time in which an actor handles a message. For `wal`, that of a sync.
    pub work_p99_seconds: Option<f64>,
    pub is_paused: bool,
    /// Their `help` is empty.
    pub limits: Vec<KnobLoad>,
    /// The rate of `actd_bottleneck_seconds_total` in the last five seconds.
    pub waited: f64,
    /// That rate in percent, for each second of the last minute. Zeros at the beginning are left out.
    pub history: Vec<u8>,
    /// Set if `waited` is above 0.5.
    pub bottleneck: Option<Bottleneck>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Bottleneck {
    /// The key of a limit, or `disk`, `link`, `member`, `work` or `quota`.
    pub by: String,
    /// Whether the wait is the purpose of a limit: a budget, the limit of background work, or a changed limit of a gate
    /// that holds back only one client or prefix. `problems` explains the other waits.
    pub intended: bool,
}

impl Part {
    /// Sorts bottlenecks first, then intended ones, and each group by its waits.
    pub fn rank(&self) -> impl Ord + use<> {
        let group = self.bottleneck.as_ref().map_or(2, |bottleneck| u8::from(bottleneck.intended));
        (group, std::cmp::Reverse((self.waited * 100.0).round() as u64))
    }
}

/// The average time of one kind of request.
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

/// The average stages of requests at some recent moments, the oldest first.
#[derive(Clone, Debug, Default)]
pub struct StageHistory(pub Vec<StagePoint>);

/// The average stages of requests at one moment.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct StagePoint {
    /// Seconds since 1970.
    pub time: u64,
    /// The microseconds in each stage, for `write` and for `read`.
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
    /// As in the label `stage` of `actd_request_stage_seconds`.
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
    /// The part of the time in which the applier worked for this owner.
    pub apply: f64,
    pub rows_per_second: f64,
    /// Size of responses and events.
    pub bytes_per_second: f64,
    pub written_bytes_per_second: f64,
    /// The estimated number of cores that the owner's requests keep busy. It serves to compare owners.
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

/// The load that the clients of one member cause below a prefix. Each operation of a transaction counts as a request.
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
    /// Requests that the budget of a prefix has refused.
    pub refused_per_second: f64,
    pub written_bytes_per_second: f64,
    /// Size of the rows in responses, and of events.
    pub sent_bytes_per_second: f64,
    pub events_per_second: f64,
    pub watchers: u64,
    /// Number of keys that are not deleted. It is the same on all members, and so is `bytes`.
    pub keys: u64,
    /// Includes old revisions that are not compacted yet.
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
