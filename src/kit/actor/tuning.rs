//! The settings that operators can change while the server runs: limits of actors and gates, and budgets. A gate limits the
//! requests in progress; it is not a feature gate.
//!
//! [`Setting`] knows which settings exist, and which values they accept. This depends only on the release, so a member can
//! check a value for another one. `accounts::limits` decides which values are in force.

use std::fmt;

use actd_client::admin::limits::{Kind, format_count_limit, format_size_limit, parse_size};
use serde::{Deserialize, Serialize};

use super::{
    fair_queue::DEFAULT_WEIGHT,
    gate_table::{self, GATES},
    placement::{ACTORS, InboxLimit, table_index},
};

/// The value that lifts a limit.
pub const UNLIMITED: u64 = u64::MAX;
/// The highest values that operators can set for actors and gates. Larger values are certainly mistakes.
pub(super) const COUNT_MAX: u64 = 100_000_000;
pub(super) const BYTES_MAX: u64 = 1 << 40;
const WEIGHT_MAX: u64 = 10_000;
const NAME_BYTES_MAX: usize = 1_000;

/// One setting of one actor, gate, owner or prefix.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Setting {
    pub kind: Kind,
    pub name: String,
    pub key: String,
}

/// The settings in a file, each with the text of its value.
pub type Tuning = Vec<(Setting, String)>;

/// Returns the keys of the settings that an actor, gate, owner or prefix can have.
pub fn keys_of(kind: Kind) -> &'static [&'static str] {
    match kind {
        Kind::Actor => &["capacity", "bytes", "batch"],
        Kind::Gate => &["slots", "bytes"],
        Kind::Owner => &["requests_per_second", "bytes_per_second", "weight"],
        Kind::Prefix => &["bytes", "keys", "requests_per_second", "bytes_per_second", "show"],
    }
}

impl Setting {
    pub fn new(kind: Kind, name: &str, key: &str) -> Self {
        Self { kind, name: name.to_owned(), key: key.to_owned() }
    }

    /// Widens the setting of one actor (`peer-1f`) to all actors of its kind (`peer`). `None` for other settings.
    pub fn of_all_instances(&self) -> Option<Self> {
        let (kind, _) = self.name.split_once('-').filter(|_| self.kind == Kind::Actor)?;
        Some(Self::new(self.kind, kind, &self.key))
    }

    /// Returns whether a value of this setting also applies to `other`.
    pub fn covers(&self, other: &Self) -> bool {
        self == other || other.of_all_instances().as_ref() == Some(self)
    }

    /// Returns the lowest and the highest value, or why there is no such setting.
    pub fn range(&self) -> Result<(u64, u64), String> {
        let Self { kind, name, key } = self;
        if name.is_empty() && *kind == Kind::Prefix {
            return Err("a prefix must not be empty; --quota-backend-bytes limits the whole store".to_owned());
        }
        if name.is_empty() || name.len() > NAME_BYTES_MAX {
            return Err(format!("the name of the {kind} must have between 1 and {NAME_BYTES_MAX} bytes"));
        }
        if *kind == Kind::Actor && key == "state" {
            return Err(format!("a pause is never stored or passed on; use `actdctl limit actor {name} state=…`"));
        }
        if !keys_of(*kind).contains(&key.as_str()) {
            return Err(format!("the {kind} {name} has no setting {key:?}; there are {}", keys_of(*kind).join(", ")));
        }
        match (kind, key.as_str()) {
            (Kind::Actor, _) => self.range_of_actor(),
            (Kind::Gate, _) => self.range_of_gate(),
            (_, "weight") => Ok((1, WEIGHT_MAX)),
            (_, "show") => Ok((0, 1)),
            (_, "requests_per_second") => Ok((1, u32::MAX.into())),
            (_, "bytes_per_second") => Ok((1, UNLIMITED)),
            _ => Ok((0, UNLIMITED)),
        }
    }

    fn range_of_actor(&self) -> Result<(u64, u64), String> {
        let Self { name, key, .. } = self;
        let info = table_index(name).map(|row| &ACTORS[row]).filter(|info| info.has_instances || info.kind == name);
        let info = info.ok_or_else(|| unknown(Kind::Actor, name, ACTORS.iter().map(|info| info.kind)))?;
        let refuse = |reason| Err(format!("{key} of {name} cannot be changed: {reason}"));
        match (info.inbox_limit, key.as_str()) {
            (InboxLimit::Clients, _) => refuse("it serves clients, including this request"),
            (_, "batch") => Ok((0, COUNT_MAX)),
            (InboxLimit::Gates, _) => refuse("gates limit its messages; change the gates instead"),
            (InboxLimit::Capacity, "capacity") => Ok((info.capacity_min, COUNT_MAX)),
            (InboxLimit::Capacity, _) => Ok((info.bytes_min, BYTES_MAX)),
        }
    }

    fn range_of_gate(&self) -> Result<(u64, u64), String> {
        let Self { name, key, .. } = self;
        let info =
            gate_table::find(name).ok_or_else(|| unknown(Kind::Gate, name, GATES.iter().map(|gate| gate.name)))?;
        let (range, other) = if key == "slots" { (info.slots, "bytes") } else { (info.bytes, "slots") };
        range.ok_or_else(|| format!("the gate {name} has no limit on {key}; change {other} instead"))
    }

    /// Fails if there is no such setting, or if the value could stop a member.
    pub fn check(&self, value: u64) -> Result<(), String> {
        let (min, max) = self.range()?;
        if (min..=max).contains(&value) || value == UNLIMITED && self.key == "requests_per_second" {
            return Ok(());
        }
        let range = match max {
            UNLIMITED => format!("at least {}", self.format(min)),
            _ if self.key == "batch" => format!("at most {max}"),
            _ => format!("between {} and {}", self.format(min), self.format(max)),
        };
        let value = if value == UNLIMITED { "unlimited".to_owned() } else { self.format(value) };
        Err(format!("{} {}: {} must be {range}, not {value}", self.kind, self.name, self.key))
    }

    /// Parses and checks a value.
    pub fn parse(&self, text: &str) -> Result<u64, String> {
        self.range()?;
        let (value, expected) = match (self.key.as_str(), text) {
            ("show", _) => (text.parse::<bool>().ok().map(u64::from), "true or false"),
            ("batch", "unlimited" | "no limit") => (Some(0), ""),
            (_, "unlimited" | "no limit") => (Some(UNLIMITED), ""),
            _ if self.is_size() => (parse_size(text), "a size, such as 64MiB"),
            _ => (text.parse().ok(), "a whole number"),
        };
        let value = value
            .ok_or_else(|| format!("{} {}: {} must be {expected}, not {text:?}", self.kind, self.name, self.key))?;
        self.check(value).map(|()| value)
    }

    /// Returns a text that [`Self::parse`] reads as the same value.
    pub fn format(&self, value: u64) -> String {
        match self.key.as_str() {
            "show" => (value != 0).to_string(),
            "batch" if value == 0 => format_count_limit(None),
            _ if self.is_size() => format_size_limit(Some(value)),
            _ => format_count_limit(Some(value)),
        }
    }

    /// Returns the default of a budget. Actors and gates get theirs when they are created.
    pub(super) fn default_of_budget(&self) -> Option<u64> {
        match (self.kind, self.key.as_str()) {
            (Kind::Actor | Kind::Gate, _) => None,
            (_, "weight") => Some(DEFAULT_WEIGHT.into()),
            (_, "show") => Some(0),
            _ => Some(UNLIMITED),
        }
    }

    fn is_size(&self) -> bool {
        self.key.starts_with("bytes")
    }
}

impl fmt::Display for Setting {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} of the {} {}", self.key, self.kind, self.name)
    }
}

/// Returns the error text for a name that does not exist.
pub fn unknown<'a>(kind: Kind, name: &str, known: impl Iterator<Item = &'a str>) -> String {
    format!("there is no {kind} {name:?}; there are {}", known.collect::<Vec<_>>().join(", "))
}

/// Whether an actor handles the messages in its inbox.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ActorState {
    Running,
    /// The actor handles no messages, so they wait in the inbox. It still handles control messages, such as raft's
    /// ticks.
    Paused,
    /// The actor handles the messages that are in the inbox now, and then pauses.
    Draining,
}

/// The budget of a user, of the name in a certificate, or of an address. `None` means no limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct OwnerBudget {
    /// The share of the work that the owner gets when a gate is full. The usual weight is 100.
    pub weight: Option<u32>,
    pub requests_per_second: Option<u32>,
    /// Limits the size of requests and responses together.
    pub bytes_per_second: Option<u64>,
}

/// The budget of all keys that begin with a prefix. `None` means no limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PrefixBudget {
    /// Size of the keys, with all revisions that are not compacted.
    pub bytes: Option<u64>,
    pub keys: Option<u64>,
    pub requests_per_second: Option<u32>,
    /// Limits the size of writes and of the responses to reads together.
    pub bytes_per_second: Option<u64>,
    /// Whether callers without a login see the name and the load of the prefix while authentication is enabled.
    pub show: Option<bool>,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Result<String, String> {
        let words: Vec<&str> = text.splitn(4, ' ').collect();
        let kind = Kind::ALL.into_iter().find(|kind| kind.to_string() == words[0]).unwrap();
        let setting = Setting::new(kind, words[1], words[2]);
        setting.parse(words[3]).map(|value| setting.format(value))
    }

    #[test]
    fn values_have_units() {
        for (text, shown) in [
            ("gate proposals bytes 64MiB", "64 MiB"),
            ("actor apply batch unlimited", "no limit"),
            ("actor watch_hub-3 capacity 5", "5"),
            ("owner alice requests_per_second no limit", "no limit"),
            ("prefix /a/ bytes_per_second 1.5MB", "1500 kB"),
            ("prefix /a/ show true", "true"),
        ] {
            assert_eq!(parse(text).as_deref(), Ok(shown), "{text}");
        }
    }

    #[test]
    fn errors_say_what_is_accepted() {
        for (text, error) in [
            ("gate proposals slots 0", "slots must be between 1 and 100000000, not 0"),
            ("gate proposals slots 2k", "must be a whole number"),
            ("gate proposals bytes 64", "must be between 1 KiB and 1 TiB, not 64 B"),
            ("gate proposals bytes unlimited", "not unlimited"),
            ("gate peer_control slots 1", "between 256 and"),
            ("gate passwords slots 100000", "between 1 and 256"),
            ("gate reads bytes 1MiB", "change slots instead"),
            ("gate proposal slots 1", "there are proposals, reads"),
            ("actor wal-1 batch 1", "there is no actor"),
            ("actor peer bytes 1KiB", "between 4 MiB and"),
            ("actor raft capacity 5", "change the gates instead"),
            ("actor rpc-0 batch 1", "it serves clients"),
            ("actor apply state paused", "never stored"),
            ("owner alice speed 1", "there are requests_per_second,"),
            ("owner alice bytes_per_second 0", "at least 1 B"),
            ("prefix  keys 1", "must not be empty"),
        ] {
            let found = parse(text).unwrap_err();
            assert!(found.contains(error), "{text}: {found}");
        }
    }
}
