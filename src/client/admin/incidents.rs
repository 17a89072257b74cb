//! The response of `/incidents`: what has happened in the cluster. All times are milliseconds since 1970, by the clock
//! of the member that has answered.

use serde::{Deserialize, Serialize};

use super::problems::Severity;

/// The incidents of all members that have answered, each one once.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Story {
    pub now_ms: u64,
    /// Incidents that have ended before this time are left out.
    pub since_ms: u64,
    pub members: Vec<Witness>,
    /// The oldest first.
    pub incidents: Vec<Incident>,
}

/// A member that was asked for its incidents.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Witness {
    pub name: String,
    /// Why its incidents are missing.
    pub error: Option<String>,
    /// The member has no records before this time, for example because its disk is new.
    pub recorded_since_ms: Option<u64>,
    /// The member has dropped some incidents up to this time, to make room for newer ones.
    pub dropped_until_ms: Option<u64>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Kind {
    /// The id is one of [`super::problems::PROBLEM_KINDS`].
    Problem,
    /// A change of the leader. The id is its cause.
    Leader,
    /// The id is `added`, `promoted`, `moved` or `removed`.
    Membership,
    /// The id is `started`, `stopped`, `crashed`, `frozen` or `clock_jumped`.
    Process,
    Setting,
    Deletion,
    /// A kind that only a newer release knows.
    #[serde(other)]
    Other,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Incident {
    pub kind: Kind,
    pub id: String,
    pub severity: Severity,
    pub start_ms: u64,
    /// `None` while the incident lasts. Equal to `start_ms` if it had no duration.
    pub end_ms: Option<u64>,
    pub text: String,
    /// How often the incident occurred between `start_ms` and `end_ms`.
    pub count: u32,
    /// The names of the members that have recorded it.
    pub seen_by: Vec<String>,
}
