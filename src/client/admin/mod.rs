//! The types of actd's admin API. Its endpoints use JSON, and are on the same port as gRPC.
//!
//! Missing fields get their default values and unknown ones are ignored, so that a client can read a newer server.

pub mod incidents;
pub mod keys;
pub mod limits;
pub mod links;
pub mod load_report;
pub mod problems;
pub mod slow_log;

use links::Link;
use load_report::{OwnerLoad, PrefixLoad};
use problems::Problem;
use serde::{Deserialize, Serialize};

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DataFault {
    Missing,
    OfOtherCluster,
    /// A fault added in a newer release.
    #[serde(other)]
    Other,
}

/// The state of one member.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct MemberStatus {
    pub id: String,
    pub name: String,
    pub client_urls: Vec<String>,
    pub peer_urls: Vec<String>,
    /// Whether this is the responding member.
    pub is_self: bool,
    /// Whether the member responded. If not, only `role`, `error` and the fields above are set.
    pub answers: bool,
    pub error: Option<String>,
    /// Set if the member is running, but its data is missing or belongs to another cluster.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub data_fault: Option<DataFault>,
    pub role: String,
    /// The etcd version that the member implements.
    pub version: String,
    /// The member's actd release.
    pub release: String,
    /// How far this member lags behind the leader, in log entries. `None` if unknown.
    pub lag_entries: Option<u64>,
    pub revision: i64,
    pub store_bytes: u64,
    /// The limit for `store_bytes`. `None` if there is none.
    pub quota_bytes: Option<u64>,
    pub disk_free_bytes: Option<u64>,
    pub disk_sync_p99_seconds: Option<f64>,
    pub requests_per_second: Option<f64>,
    /// Requests that failed with a server error or took over 5 s. Client errors are excluded.
    pub failed_per_second: Option<f64>,
    pub read_p99_seconds: Option<f64>,
    pub write_p99_seconds: Option<f64>,
    pub connections: usize,
    pub problems: Vec<Problem>,
    /// Why the member is not ready, based on its local state.
    pub not_ready_reason: Option<String>,
    /// The member's links to the others. Empty if it runs etcd.
    pub links: Vec<Link>,
    /// `cost`, `owners` and `prefixes` match what `/actors` shows to an unauthenticated caller.
    pub cost: f64,
    pub owners: Vec<OwnerLoad>,
    pub prefixes: Vec<PrefixLoad>,
    /// As in `/actors`.
    pub parts: Vec<load_report::Part>,
    /// As in `/actors`.
    pub latencies: Vec<load_report::Latency>,
    /// Write and read latency by stage, over the last five minutes.
    pub stage_history: Vec<load_report::StagePoint>,
    /// The last log entry that this member has synced. It may have applied later ones.
    pub last_index: u64,
    /// The term of the entry at `last_index`.
    pub last_term: u64,
    pub cluster_id: String,
    /// Distinguishes clusters that have the same cluster id. Empty if unknown.
    pub identity: String,
}

impl MemberStatus {
    pub fn is_voter(&self) -> bool {
        !["learner", "standby"].contains(&self.role.as_str())
    }
}

/// The response from `/cluster`.
#[derive(Debug, Serialize, Deserialize)]
pub struct ClusterStatus {
    pub members: Vec<MemberStatus>,
}
