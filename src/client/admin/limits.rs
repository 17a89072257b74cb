//! The requests and responses of `/limits` and `/gates`.
//!
//! Requests refuse unknown fields. Responses accept them, so that a client can read the response of a newer server.

use std::{collections::BTreeMap, fmt};

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::problems::quote_for_shell;

/// What a limit belongs to.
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

/// The request of `PATCH /limits`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LimitChange {
    pub kind: Kind,
    pub name: String,
    /// For each setting a number, or a text such as `64MiB`, `unlimited` or `default`.
    #[serde(default)]
    pub values: BTreeMap<String, Value>,
    /// Whether all settings that are not in `values` go back to their defaults.
    #[serde(default)]
    pub reset: bool,
    /// The name of the member that receives the request, if the change is only for it. `None` means the whole cluster.
    pub member: Option<String>,
    /// A duration such as `10m`, after which the previous values apply again.
    #[serde(rename = "for")]
    pub duration: Option<String>,
}

/// A new value for one limit, which the server recommends. It is displayed as the arguments of `actdctl limit`.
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

/// The response of `PATCH /limits`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ChangeReport {
    pub changed: BTreeMap<String, ChangedValue>,
    /// A member has a change of the whole cluster if its [`LimitReport`] has at least this version.
    pub version: u64,
}

/// The response of `GET /limits`: what differs from the defaults, as far as one member knows.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct LimitReport {
    /// The name of the member that has answered.
    pub member: String,
    /// Grows with each change of the whole cluster.
    pub version: u64,
    /// Whether the member runs with `--ignore-stored-limits`.
    pub ignores_stored: bool,
    pub limits: Vec<Limit>,
    /// Owners with a budget that have not connected to this member since its start.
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
    /// The member that the value is for, if the source is [`Source::Member`].
    pub member: Option<String>,
    /// Who has set the value. Empty if this is unknown.
    pub by: String,
    pub time: Option<String>,
    /// The time until a value that was set with `--for` ends.
    pub remaining_seconds: Option<u64>,
    /// Whether the member that has answered uses this value.
    pub is_in_force: bool,
    /// Why the member refuses this value.
    pub error: Option<String>,
    /// How many keys or bytes a prefix has.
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

/// A limit of an actor or a gate that operators can change, with its use in the last seconds.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct KnobLoad {
    pub kind: Kind,
    pub name: String,
    pub setting: String,
    /// What it limits, and what another value gains and costs.
    pub help: String,
    /// The value with its unit, in a format that [`LimitChange`] accepts.
    pub value: String,
    pub used: String,
    /// For how many seconds work has waited for this limit in each second. Requests that wait together all count.
    pub waited: f64,
}

/// An item in the response of `/gates`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct GateLoad {
    pub name: String,
    pub slots_used: usize,
    pub bytes_used: usize,
    pub waiting: usize,
    pub waits: u64,
    /// How many requests are admitted at the moment. `queue_delay` can make this less than `slots`.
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
