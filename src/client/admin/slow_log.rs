//! The response of `/slowlog`: the slowest requests of the last ten minutes.

use serde::{Deserialize, Serialize};

use super::{keys::MissingMember, load_report::StageTime};

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct SlowLog {
    /// The slowest first.
    pub requests: Vec<SlowRequest>,
    pub missing_members: Vec<MissingMember>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct SlowRequest {
    /// When it ended, in milliseconds since 1970.
    pub time_ms: u64,
    /// The sum of its stages.
    pub seconds: f64,
    /// The member that has served it.
    pub member: String,
    /// A gRPC method, `Event` for a watch event, or `Handshake` for a TLS handshake.
    pub method: String,
    pub owner: String,
    /// Its first key, or the start of its range. A long key is truncated, and ends with `…`. `None` if the request has
    /// no key, or the caller may not read it.
    pub key: Option<String>,
    /// Both sizes are 0 for the Auth service, because they would give away the length of a password.
    pub request_bytes: u64,
    pub response_bytes: u64,
    /// The name of its gRPC status code, such as `OK`.
    pub outcome: String,
    pub stages: Vec<StageTime>,
    /// The member that it has waited for in the `replicate` stage.
    pub waited_for: Option<String>,
    /// Whether this is only the applier's work on a request, for which all later writes have waited. The outcome is
    /// then `slow to apply`, and the owner of the member's own work, such as lease expiry, is `(member)`.
    pub is_execution: bool,
}
