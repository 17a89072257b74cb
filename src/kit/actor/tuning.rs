//! The settings that operators can change while the server runs: limits of actors and gates, and budgets. A gate limits
//! the requests in progress; it is not a feature gate.
//!
//! [`Setting`] knows which settings exist, and which values they accept. This depends only on the release, so a member
//! can check a value for another one. `accounts::limits_in_force` decides which values are in force.
//!
//! Besides the [`knobs`], tests can lower the bounds of all mailboxes and gates. The keys of these settings begin with
//! `test_`, and no list or help text shows them.

use std::{fmt, time::Duration};

use actd_client::admin::limits::{Kind, format_count_limit, format_size_limit, parse_size};
use serde::{Deserialize, Serialize};

use super::{
    fair_turns::DEFAULT_WEIGHT,
    knobs::{self, KNOBS},
    placement::{ACTORS, MailboxLimit, kind_of, table_index},
};
use crate::go::GoDuration;

/// The value that lifts a limit.
pub const UNLIMITED: u64 = u64::MAX;
/// The value of `queue_delay` and `gate_timeout` that lets the member choose.
pub const AUTO: u64 = 0;
/// The highest values that operators can set for actors and gates. Larger values are certainly mistakes.
pub(super) const COUNT_MAX: u64 = 100_000_000;
pub(super) const BYTES_MAX: u64 = 1 << 40;
const WEIGHT_MAX: u64 = 10_000;
const NAME_BYTES_MAX: usize = 1_000;

/// One setting of a kind of actor, or of one peer, gate, owner or prefix.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Setting {
    pub kind: Kind,
    pub name: String,
    pub key: String,
}

/// The settings in a file, each with the text of its value.
pub type Tuning = Vec<(Setting, String)>;

/// Returns the keys of the settings that an actor, gate, owner or prefix has.
pub fn keys_of(kind: Kind, name: &str) -> Vec<&'static str> {
    match kind {
        Kind::Actor | Kind::Gate => knobs::of(kind, name).map(|info| info.key).collect(),
        Kind::Owner => vec!["requests_per_second", "bytes_per_second", "weight"],
        Kind::Prefix => vec!["bytes", "keys", "requests_per_second", "bytes_per_second", "show"],
    }
}

impl Setting {
    pub fn new(kind: Kind, name: &str, key: &str) -> Self {
        Self { kind, name: name.to_owned(), key: key.to_owned() }
    }

    /// For a setting of one actor, returns that of all actors of its kind.
    #[must_use]
    pub fn for_all_of_kind(&self) -> Self {
        let name = if self.kind == Kind::Actor { kind_of(&self.name) } else { &self.name };
        Self::new(self.kind, name, &self.key)
    }

    /// Links differ, so each peer can have its own value. Other actors of one kind share theirs.
    pub fn is_of_one_peer(&self) -> bool {
        self.kind == Kind::Actor && self.name.starts_with("peer-")
    }

    /// Returns the lowest and the highest value, or why there is no such setting.
    pub fn range(&self) -> Result<(u64, u64), String> {
        let Self { kind, name, key } = self;
        if name.is_empty() && *kind == Kind::Prefix {
            return Err("a prefix must not be empty; --quota-backend-bytes limits the whole store".to_owned());
        }
        if name.is_empty() || name.len() > NAME_BYTES_MAX {
            return Err(format!("the name of the {kind} must be between 1 and {NAME_BYTES_MAX} bytes long"));
        }
        let keys = keys_of(*kind, name);
        if matches!(kind, Kind::Actor | Kind::Gate) {
            return self.range_of_knob();
        }
        match key.as_str() {
            key if !keys.contains(&key) => {
                Err(format!("{kind} {name} has no setting {key:?}; valid settings are {}", keys.join(", ")))
            }
            "weight" => Ok((1, WEIGHT_MAX)),
            "show" => Ok((0, 1)),
            "requests_per_second" => Ok((1, u32::MAX.into())),
            "bytes_per_second" => Ok((1, UNLIMITED)),
            _ => Ok((0, UNLIMITED)),
        }
    }

    fn range_of_knob(&self) -> Result<(u64, u64), String> {
        let Self { kind, name, key } = self;
        let actor = table_index(name).map(|row| &ACTORS[row]).filter(|info| info.kind == name || self.is_of_one_peer());
        let is_adjustable =
            *kind == Kind::Gate || actor.is_some_and(|info| info.mailbox_limit != MailboxLimit::Clients);
        let knob_range = knobs::of(*kind, name).find(|info| info.key == key).map(|info| info.range);
        let is_test_bound = ["test_capacity", "test_bytes", "test_batch", "test_slots"].contains(&key.as_str());
        let range = knob_range.or(is_test_bound.then_some((1, BYTES_MAX)));
        range.filter(|_| is_adjustable).ok_or_else(|| {
            let all =
                KNOBS.iter().filter(|info| info.kind() == *kind).map(|info| format!("{} {}", info.name, info.key));
            format!("there is no setting {key:?} for {kind} {name}; {kind}s have: {}", Vec::from_iter(all).join(", "))
        })
    }

    /// Fails if there is no such setting, or if the value could stop a member.
    pub fn check(&self, value: u64) -> Result<(), String> {
        let (min, max) = self.range()?;
        let is_special = self.key == "requests_per_second" && value == UNLIMITED || self.is_time() && value == AUTO;
        if (min..=max).contains(&value) || is_special {
            return Ok(());
        }
        let range = match max {
            UNLIMITED => format!("at least {}", self.format(min)),
            _ => format!("between {} and {}", self.format(min), self.format(max)),
        };
        let value = if value == UNLIMITED { "unlimited".to_owned() } else { self.format(value) };
        Err(format!("{} {}: {} must be {range}, not {value}", self.kind, self.name, self.key))
    }

    /// Parses and checks a value.
    pub fn parse(&self, text: &str) -> Result<u64, String> {
        self.range()?;
        let (value, expected) = match (self.key.as_str(), text) {
            ("show" | "step_aside", _) => (text.parse::<bool>().ok().map(u64::from), "true or false"),
            (_, "auto") if self.is_time() => (Some(AUTO), ""),
            (_, "unlimited" | "no limit") => (Some(UNLIMITED), ""),
            _ if self.is_size() => (parse_size(text), "a size, such as 64MiB"),
            _ if self.is_time() => {
                let time = text.parse().ok().and_then(GoDuration::if_positive);
                (time.map(|time| time.as_micros().max(1) as u64), "a duration, such as 20ms")
            }
            _ => (text.parse().ok(), "a whole number"),
        };
        let value = value
            .ok_or_else(|| format!("{} {}: {} must be {expected}, not {text:?}", self.kind, self.name, self.key))?;
        self.check(value).map(|()| value)
    }

    /// Returns a text that [`Self::parse`] reads as the same value.
    pub fn format(&self, value: u64) -> String {
        match self.key.as_str() {
            "show" | "step_aside" => (value != 0).to_string(),
            _ if self.is_time() && value == AUTO => "auto".to_owned(),
            _ if self.is_time() && value != UNLIMITED => format!("{:?}", Duration::from_micros(value)),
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

    pub fn is_size(&self) -> bool {
        self.key.contains("bytes")
    }

    /// Whether the value is a time in microseconds.
    pub fn is_time(&self) -> bool {
        self.key.ends_with("_delay") || self.key.ends_with("_timeout")
    }

    pub fn is_rate(&self) -> bool {
        self.key.ends_with("_per_second") || self.key.ends_with("_percent")
    }
}

impl fmt::Display for Setting {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} of {} {}", self.key, self.kind, self.name)
    }
}

/// Returns the error text for a name that does not exist.
pub fn unknown<'a>(kind: Kind, name: &str, known: impl Iterator<Item = &'a str>) -> String {
    format!("there is no {kind} {name:?}; valid names are {}", known.collect::<Vec<_>>().join(", "))
}

/// Whether an actor handles the messages in its mailbox.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ActorState {
    Running,
    /// The actor handles no messages, so they wait in the mailbox. It still handles control messages, such as raft's
    /// ticks.
    Paused,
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
            ("actor apply compaction_percent unlimited", "no limit"),
            ("actor watch_hub catch_up_percent 5", "5"),
            ("actor raft gate_timeout 1m0.5s", "60.5s"),
            ("actor raft queue_delay 2500us", "2.5ms"),
            ("actor raft queue_delay auto", "auto"),
            ("gate reads test_slots 1", "1"),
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
            ("gate passwords slots 100000", "between 1 and 256"),
            ("gate reads slots 1", "gates have: proposals slots, proposals bytes, long_writes bytes, lists slots,"),
            ("actor wal-1 syncs_per_second 10", "there is no setting"),
            ("actor wal syncs_per_second 9", "at least 10, not 9"),
            ("actor raft queue_delay 5", "a duration, such as 20ms"),
            ("actor raft queue_delay 1ns", "between 1ms and 1s"),
            ("actor snapshotter capacity 5", "actors have: raft queue_delay, raft gate_timeout, wal"),
            ("actor rpc test_batch 1", "there is no setting"),
            ("actor apply state paused", "there is no setting"),
            ("owner alice speed 1", "valid settings are requests_per_second,"),
            ("owner alice bytes_per_second 0", "at least 1 B"),
            ("prefix  keys 1", "must not be empty"),
        ] {
            let found = parse(text).unwrap_err();
            assert!(found.contains(error), "{text}: {found}");
        }
    }
}
