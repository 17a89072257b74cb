//! The response of `/actors`: the load of a member.

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::{limits::ActorLimits, problems::Problem};

/// The response of `/actors`, without the fields that only the dashboard reads.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct LoadReport {
    pub member: MemberLoad,
    pub members: Vec<MemberConnection>,
    pub problems: Vec<Problem>,
    pub bottleneck: Option<Bottleneck>,
    pub actors: Vec<ActorLoad>,
    /// The owners with the highest rates.
    pub owners: Vec<OwnerLoad>,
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
}

/// A member, as the answering member sees it.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct MemberConnection {
    pub id: String,
    pub name: String,
    pub role: String,
    pub is_self: bool,
    pub connected: bool,
    /// Number of log entries that the member has not received yet. Only the leader knows it.
    pub lag_entries: Option<u64>,
}

/// The actor for which most requests wait.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Bottleneck {
    pub actor: String,
    pub waiting: f64,
    pub seconds: Option<f64>,
    pub text: String,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ActorLoad {
    pub name: String,
    pub about: String,
    /// Number of messages in the inbox.
    pub messages: usize,
    pub bytes: usize,
    pub oldest_seconds: f64,
    /// The type of the message that the actor is handling.
    pub doing: Option<String>,
    pub doing_seconds: f64,
    pub waiting: Option<f64>,
    /// The part of the time in which the actor worked.
    pub busy: f64,
    pub per_second: f64,
    pub wait_p99_seconds: Option<f64>,
    pub service_p99_seconds: Option<f64>,
    pub refused: u64,
    pub restarts: u64,
    pub blocks: Option<SenderWait>,
    pub settings: ActorLimits,
    /// A few values that help to diagnose problems. They differ between actors.
    pub state: Value,
}

/// The actor that fills an inbox, and how long it has waited for free space in it.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct SenderWait {
    pub actor: String,
    pub seconds: f64,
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
    pub bytes_per_second: f64,
    pub watchers: f64,
    pub requests: f64,
}
