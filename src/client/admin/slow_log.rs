//! The response of `/slowlog`: the slowest requests of the last ten minutes.

use serde::{Deserialize, Serialize};

use super::{keys::MissingMember, load_report::StageTime};

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct SlowLog {
    /// Slowest first.
    pub requests: Vec<SlowRequest>,
    pub missing_members: Vec<MissingMember>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct SlowRequest {
    /// When the request finished, in Unix milliseconds.
    pub time_ms: u64,
    /// The sum of its stages.
    pub seconds: f64,
    /// The member that served it.
    pub member: String,
    /// A gRPC method, `Event` for a watch event, or `Handshake` for a TLS handshake.
    pub method: String,
    pub owner: String,
    /// The request's first key, or the start of its range. Long keys are truncated with `…`. `None` if there is no key,
    /// or the caller lacks read permission.
    pub key: Option<String>,
    /// Both sizes are 0 for the Auth service, because they would give away the length of a password.
    pub request_bytes: u64,
    pub response_bytes: u64,
    /// The name of its gRPC status code, such as `OK`.
    pub outcome: String,
    pub stages: Vec<StageTime>,
    /// The member that it waited for in the `replicate` stage.
    pub waited_for: Option<String>,
    /// Whether this entry covers only a request's apply time, which delayed all later writes. If so, `outcome` is `slow
    /// to apply`. For internal work such as lease expiry, `owner` is `(member)`.
    pub is_execution: bool,
}
