//! The response from `/incidents`: the cluster's incident timeline. All times are Unix milliseconds, on the responding
//! member's clock.

use serde::{Deserialize, Serialize};

use super::problems::Severity;

/// The deduplicated incidents from all members that responded.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Story {
    pub now_ms: u64,
    /// Incidents that ended before this time are omitted.
    pub since_ms: u64,
    pub members: Vec<Witness>,
    /// Oldest first.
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
    /// Some incidents before this time were dropped to make room for newer ones.
    pub dropped_until_ms: Option<u64>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Kind {
    /// The id is the problem's `id`.
    Problem,
    /// A leader change. The id is its cause.
    Leader,
    /// The id is `added`, `promoted`, `moved` or `removed`.
    Membership,
    /// The id is `started`, `stopped`, `crashed`, `frozen` or `clock_jumped`.
    Process,
    Setting,
    Deletion,
    /// A kind added in a newer release.
    #[serde(other)]
    Other,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Incident {
    pub kind: Kind,
    pub id: String,
    pub severity: Severity,
    pub start_ms: u64,
    /// `None` while the incident is ongoing. Equal to `start_ms` for instantaneous events.
    pub end_ms: Option<u64>,
    pub text: String,
    /// The number of occurrences between `start_ms` and `end_ms`.
    pub count: u32,
    /// The names of the members that recorded it.
    pub seen_by: Vec<String>,
}
