//! The requests and responses of `/limits` and `/gates`.
//!
//! Requests refuse unknown fields. Responses accept them, so that a client can read the response of a newer server.

use std::{collections::BTreeMap, fmt};

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::problems::quote_for_shell;

/// What a limit applies to.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Kind {
    #[default]
    Actor,
    Gate,
    Owner,
    Prefix,
}

impl Kind {
    pub const ALL: [Self; 4] = [Self::Actor, Self::Gate, Self::Owner, Self::Prefix];
}

impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(["actor", "gate", "owner", "prefix"][*self as usize])
    }
}

/// Where a value comes from. Each source overrides those before it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Source {
    #[default]
    File,
    Cluster,
    Member,
}

/// The request body for `PATCH /limits`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LimitChange {
    pub kind: Kind,
    pub name: String,
    /// Maps each setting to a number, or a string such as `64MiB`, `unlimited` or `default`.
    #[serde(default)]
    pub values: BTreeMap<String, Value>,
    /// Whether to reset settings not listed in `values` to their defaults.
    #[serde(default)]
    pub reset: bool,
    /// To change only the member that receives the request, give its name. `None` means the whole cluster.
    pub member: Option<String>,
    /// A duration such as `10m`, after which the previous values apply again.
    #[serde(rename = "for")]
    pub duration: Option<String>,
}

/// A limit change that the server recommends, displayed as arguments to `actdctl limit`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Suggestion {
    pub kind: Kind,
    pub name: String,
    pub setting: String,
    pub value: String,
    /// `None` means the whole cluster.
    pub member: Option<String>,
}

impl fmt::Display for Suggestion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { kind, name, setting, value, member } = self;
        write!(f, "{kind} {} {setting}={}", quote_for_shell(name), value.replace(' ', ""))?;
        member.iter().try_for_each(|member| write!(f, " --member={}", quote_for_shell(member)))
    }
}

/// The response from `PATCH /limits`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ChangeReport {
    pub changed: BTreeMap<String, ChangedValue>,
    /// A cluster-wide change has reached a member once its [`LimitReport`] shows at least this version.
    pub version: u64,
}

/// The response from `GET /limits`: one member's view of the limits that differ from their defaults.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct LimitReport {
    /// The responding member's name.
    pub member: String,
    /// Increases with each cluster-wide change.
    pub version: u64,
    /// Whether the member runs with `--ignore-stored-limits`.
    pub ignores_stored: bool,
    pub limits: Vec<Limit>,
    /// Owners that have a budget but have not connected since this member started.
    pub unseen_owners: Vec<String>,
}

/// The value of one setting from one source.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Limit {
    pub kind: Kind,
    pub name: String,
    pub setting: String,
    /// The value with its unit, in a format that [`LimitChange`] accepts.
    pub value: String,
    pub default: String,
    pub source: Source,
    /// The member that the value applies to, if `source` is `member`.
    pub member: Option<String>,
    /// Who set the value. Empty if unknown.
    pub by: String,
    pub time: Option<String>,
    /// The time until a value set with `--for` expires.
    pub remaining_seconds: Option<u64>,
    /// Whether this value is in effect on the responding member.
    pub is_in_force: bool,
    /// Why the member rejected this value.
    pub error: Option<String>,
    /// The prefix's current usage, in keys or bytes.
    pub used: Option<String>,
}

const NO_LIMIT: &str = "no limit";

/// Formats a limit on a number.
pub fn format_count_limit(limit: Option<u64>) -> String {
    limit.filter(|limit| *limit != u64::MAX).map_or_else(|| NO_LIMIT.to_owned(), |limit| limit.to_string())
}

/// Formats a size: `1.5 GiB`.
pub fn format_bytes(bytes: u64) -> String {
    const UNITS: [&str; 5] = ["B", "KiB", "MiB", "GiB", "TiB"];
    let (mut size, mut unit) = (bytes as f64, 0);
    while size >= 1024.0 && unit + 1 < UNITS.len() {
        (size, unit) = (size / 1024.0, unit + 1);
    }
    if unit > 0 && size < 10.0 { format!("{size:.1} {}", UNITS[unit]) } else { format!("{size:.0} {}", UNITS[unit]) }
}

/// Formats a limit on a size without rounding it, in the unit that gives the smallest number.
pub fn format_size_limit(limit: Option<u64>) -> String {
    let Some(bytes) = limit.filter(|limit| *limit != u64::MAX) else { return NO_LIMIT.to_owned() };
    let unit = SIZE_UNITS.iter().rev().find(|(_, size)| bytes >= *size && bytes.is_multiple_of(*size));
    let (name, size) = unit.unwrap_or(&SIZE_UNITS[0]);
    format!("{} {name}", bytes / size)
}

/// Parses a size such as `1000`, `64MiB`, `1.5 GB` or `512Mi`.
pub fn parse_size(text: &str) -> Option<u64> {
    let (number, unit) = text.split_at(text.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(text.len()));
    let is_unit = |name: &str| [name, name.trim_end_matches('B')].iter().any(|n| n.eq_ignore_ascii_case(unit.trim()));
    let (_, size) = SIZE_UNITS.iter().find(|(name, _)| is_unit(name))?;
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    let digits: u64 = format!("{whole}{fraction}").parse().ok()?;
    let divisor = 10u128.checked_pow(fraction.len().try_into().ok()?)?;
    (u128::from(digits) * u128::from(*size) / divisor).try_into().ok()
}

const SIZE_UNITS: [(&str, u64); 9] = [
    ("B", 1),
    ("kB", 1_000),
    ("KiB", 1 << 10),
    ("MB", 1_000_000),
    ("MiB", 1 << 20),
    ("GB", 1_000_000_000),
    ("GiB", 1 << 30),
    ("TB", 1_000_000_000_000),
    ("TiB", 1 << 40),
];

/// An adjustable limit on an actor or gate, and its usage over the last few seconds.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct KnobLoad {
    pub kind: Kind,
    pub name: String,
    pub setting: String,
    /// What it limits, and the trade-offs of changing it.
    pub help: String,
    /// The value with its unit, in a format that [`LimitChange`] accepts.
    pub value: String,
    pub used: String,
    /// Seconds spent waiting on this limit per second, summed over all requests.
    pub waited: f64,
}

/// An item in the response from `/gates`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct GateLoad {
    pub name: String,
    pub slots_used: usize,
    pub bytes_used: usize,
    pub waiting: usize,
    pub waits: u64,
    /// The current concurrency limit. `queue_delay` can reduce it below `slots`.
    pub window: usize,
    /// `None` means no limit.
    pub slots: Option<usize>,
    pub bytes: Option<usize>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ChangedValue {
    pub old: String,
    pub new: String,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_are_read_as_they_are_shown() {
        for (text, bytes) in [("0 B", 0), ("1025 B", 1025), ("64 MiB", 64 << 20), ("1500 MB", 1_500_000_000)] {
            assert_eq!((parse_size(text), format_size_limit(Some(bytes))), (Some(bytes), text.to_owned()));
        }
        assert_eq!(["7", "1.5KiB", "2ki", "3k"].map(parse_size), [7, 1536, 2048, 3000].map(Some));
        for text in ["", ".", "MiB", "-1", "1.2.3", "1 iB", "1e3", "99999999 TiB", "1 MiB 2", "٣"] {
            assert_eq!(parse_size(text), None, "{text}");
        }
        assert_eq!([None, Some(u64::MAX)].map(format_size_limit), ["no limit"; 2]);
    }
}
