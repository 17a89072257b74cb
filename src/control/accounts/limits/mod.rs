//! Decides which values the limits of actors and gates and the budgets have on this member.
//!
//! A value comes from one of four sources. Each overrides those before it:
//!
//! | source | set by | kept in |
//! |---|---|---|
//! | default | the release | |
//! | file | `--limits-file`, `--config-file` | only that file |
//! | cluster | `actdctl limit` | [`stored`], on all members and in the backup |
//! | member | `actdctl limit --member` | the same, under the member's name |
//!
//! **Spreading.** Changes are not in the log, because they must work without a quorum and while the log is the problem. The
//! member that receives a change saves it, and then asks the others to fetch its stored limits. Members also report the version
//! of their stored limits every few seconds, and fetch those with another version. So a member that was away catches up.
//! Nobody can send limits to a member: it only fetches them from the peer URLs of its members, and with authentication only if
//! certificates prove who answers there.
//!
//! **Failures.** A value that this release refuses is never in force, wherever it comes from. It stays stored and is passed
//! on, because it may be meant for a newer release. A value for a limited time ends even if the disk hangs.
//!
//! Pausing an actor does not count as a limit: it is neither stored nor passed on.

pub mod stored;
#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, Instant},
};

use actd_client::admin::limits::{LimitChange, Source};
use actd_kit::{
    actor::{
        control::Values,
        tuning::{Setting, Tuning, keys_of},
    },
    go::GoDuration,
};

use self::stored::{Document, Record, Stored};

/// The range of `--for`.
const TRIAL_MIN: Duration = Duration::from_secs(1);
const TRIAL_MAX: Duration = Duration::from_secs(30 * 24 * 3600);

/// All values that a member knows.
#[derive(Clone, Debug, Default)]
pub struct Limits {
    /// The name of this member.
    pub member: String,
    /// Whether stored values are only kept and passed on, but not used.
    pub ignores_stored: bool,
    /// Whether this member has a certificate, and verifies those of other members.
    pub verifies_members: bool,
    pub file: Tuning,
    pub stored: Stored,
    /// The moment to which the remaining times in `stored` refer.
    pub counted_at: Option<Instant>,
}

/// A value from one source.
#[derive(Debug)]
pub struct Row<'a> {
    pub setting: &'a Setting,
    pub source: Source,
    /// `None` if a file has an invalid value, or if a stored value is lifted for a limited time.
    pub value: Option<u64>,
    /// `None` for a value from a file.
    pub record: Option<&'a Record>,
    /// Why the value is refused.
    pub error: Option<String>,
    pub is_in_force: bool,
}

/// A change of the value that is in force. `None` stands for the default.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Difference {
    pub setting: Setting,
    pub old: Option<u64>,
    pub new: Option<u64>,
    pub author: String,
    /// The name of this member, unless the change is one of the whole cluster.
    pub member: Option<String>,
}

impl Limits {
    /// Returns these limits at a later moment, at which values for a limited time may have ended.
    pub fn at(&self, now: Instant) -> Self {
        let mut later = Self { counted_at: Some(now), ..self.clone() };
        later.stored.count_down(self.counted_at.map_or(Duration::ZERO, |then| now.saturating_duration_since(then)));
        later
    }

    /// Returns the limits after the change of an operator. If one value is invalid, nothing is changed.
    pub fn changed(&self, change: &LimitChange, author: &str, unix_time: Duration) -> Result<Self, String> {
        let mut new = self.clone();
        let stamp = self.stored.next_stamp(unix_time);
        let remaining_ms = change.duration.as_deref().map(parse_trial_time).transpose()?;
        for (setting, value) in self.values_in(change)? {
            new.stored.insert(Record {
                setting,
                member: change.member.clone(),
                value,
                remaining_ms,
                stamp,
                via: self.member.clone(),
                by: author.to_owned(),
                unix_secs: unix_time.as_secs(),
            });
        }
        new.stored.check_growth(&self.stored).map(|()| new)
    }

    /// Returns the limits with the later changes that another member knows.
    pub fn merged(&self, other: Document) -> Self {
        let mut new = self.clone();
        new.stored.merge(other);
        new
    }

    /// Returns the checked values of a change. `None` removes a value.
    pub fn values_in(&self, change: &LimitChange) -> Result<BTreeMap<Setting, Option<u64>>, String> {
        let setting = |key: &str| Setting::new(change.kind, &change.name, key);
        // An operator must also be able to remove a stored value that this release does not know.
        let stored = || self.stored.records().map(|record| &record.setting);
        let mut values = BTreeMap::new();
        if change.reset {
            let all = keys_of(change.kind).iter().map(|key| setting(key)).filter(|setting| setting.range().is_ok());
            let known = stored().filter(|known| known.kind == change.kind && known.name == change.name);
            values.extend(all.chain(known.cloned()).map(|setting| (setting, None)));
            if values.is_empty() {
                setting(keys_of(change.kind)[0]).range()?;
            }
        }
        for (key, value) in &change.values {
            let (setting, text) = (setting(key), value.as_str().map_or_else(|| value.to_string(), str::to_owned));
            let value = match text.as_str() {
                "default" if stored().any(|known| *known == setting) => None,
                "default" => setting.range().map(|_| None)?,
                text => Some(setting.parse(text)?),
            };
            values.insert(setting, value);
        }
        match values.is_empty() {
            true => Err(format!("nothing to change: set at least one of {}", keys_of(change.kind).join(", "))),
            false => Ok(values),
        }
    }

    /// Returns all values. Later ones override earlier ones.
    pub fn rows(&self) -> Vec<Row<'_>> {
        self.rows_for(Some(&self.member), !self.ignores_stored)
    }

    /// Returns the values that are in force on this member.
    pub fn values(&self) -> Values {
        let in_force = self.rows().into_iter().filter(|row| row.is_in_force);
        in_force.filter_map(|row| Some((row.setting.clone(), row.value?))).collect()
    }

    /// Returns a setting's value for `member` (`None`: for the cluster). Assumes that all members have the same file.
    pub fn value_for(&self, member: Option<&str>, setting: &Setting) -> Option<u64> {
        let rows = self.rows_for(member, true);
        rows.iter().rev().filter(|row| row.is_in_force && row.setting.covers(setting)).find_map(|row| row.value)
    }

    fn rows_for(&self, member: Option<&str>, uses_stored: bool) -> Vec<Row<'_>> {
        let mut rows = Vec::new();
        for (setting, text) in &self.file {
            let parsed = setting.parse(text);
            let (value, is_in_force) = (parsed.as_ref().ok().copied(), parsed.is_ok());
            rows.push(Row { setting, source: Source::File, value, record: None, error: parsed.err(), is_in_force });
        }
        let refusal = |record: &Record| record.value.and_then(|value| record.setting.check(value).err());
        for record in self.stored.records().filter(|record| record.is_trial() || record.is_lasting_value()) {
            let is_suspended = self.stored.trial_over(record).is_some_and(|trial| refusal(trial).is_none());
            let is_meant = record.member.is_none() || record.member.as_deref() == member;
            let error = refusal(record);
            rows.push(Row {
                setting: &record.setting,
                source: if record.member.is_some() { Source::Member } else { Source::Cluster },
                value: record.value,
                record: Some(record),
                is_in_force: uses_stored && is_meant && !is_suspended && error.is_none(),
                error,
            });
        }
        // The name of one actor is sorted behind the name of its kind, so it overrides that.
        rows.sort_by_key(|row| (row.source, row.setting));
        let mut decided = BTreeSet::new();
        for row in rows.iter_mut().rev().filter(|row| row.is_in_force && row.value.is_some()) {
            let is_decided_for_all = row.setting.of_all_instances().is_some_and(|all| decided.contains(&all));
            row.is_in_force = decided.insert(row.setting.clone()) && !is_decided_for_all;
        }
        rows
    }

    /// Returns how the values in force differ from those in `old`.
    pub fn differences(&self, old: &Self) -> Vec<Difference> {
        let [before, after] = [old, self].map(|limits| limits.values().into_iter().collect::<BTreeMap<_, _>>());
        let settings: BTreeSet<&Setting> = before.keys().chain(after.keys()).collect();
        let author_and_member = |setting: &Setting| {
            let is_meant = |record: &&Record| record.member.as_ref().is_none_or(|member| *member == self.member);
            let is_cause = |record: &&Record| record.setting.covers(setting) && !old.stored.contains(record);
            match self.stored.records().filter(is_meant).filter(is_cause).max_by_key(|record| record.stamp) {
                Some(record) if record.remaining_ms == Some(0) => {
                    ("the end of --for".to_owned(), record.member.clone())
                }
                Some(record) => (record.by.clone(), record.member.clone()),
                None => ("the file with limits".to_owned(), Some(self.member.clone())),
            }
        };
        let difference = |setting: &Setting| {
            let (old, new) = (before.get(setting).copied(), after.get(setting).copied());
            let (author, member) = (old != new).then(|| author_and_member(setting))?;
            Some(Difference { setting: setting.clone(), old, new, author, member })
        };
        settings.into_iter().filter_map(difference).collect()
    }

    /// Returns why values are refused.
    pub fn errors(&self) -> BTreeSet<String> {
        self.rows().into_iter().filter_map(|row| row.error).collect()
    }
}

/// Returns the milliseconds of `--for`.
fn parse_trial_time(text: &str) -> Result<u64, String> {
    let time = text.parse::<GoDuration>().ok().map(GoDuration::to_std);
    let time = time.filter(|time| (TRIAL_MIN..=TRIAL_MAX).contains(time));
    time.map(|time| time.as_millis() as u64)
        .ok_or_else(|| format!("--for must be a duration between 1s and 720h, such as 10m, not {text:?}"))
}
