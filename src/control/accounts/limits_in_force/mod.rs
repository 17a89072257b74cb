//! Decides which values the limits of actors and gates and the budgets have on this member.
//!
//! A value comes from one of four sources. Each overrides those before it:
//!
//! | source | set by | kept in |
//! |---|---|---|
//! | default | the release | |
//! | file | `--limits-file`, `--config-file` | only that file |
//! | cluster | `actdctl limit` | the store (`actd_store::stored_limits`), through the log |
//! | member | `actdctl limit --member` | a file of that member ([`local`]), so it needs no quorum |
//!
//! **Failures.** A value that this release refuses is never in force, wherever it comes from. It stays stored,
//! because it may be meant for a newer release. A value for a limited time ends even if the disk hangs.
//!
//! Pausing an actor does not count as a limit: it is neither stored nor passed on.

pub mod local;
#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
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
use actd_store::stored_limits::{Record, Table};

use self::local::Local;

/// All values of the cluster must fit into one log entry.
const TABLE_BYTES_MAX: usize = 1 << 20;
/// The range of `--for`.
const TRIAL_MIN: Duration = Duration::from_secs(1);
const TRIAL_MAX: Duration = Duration::from_secs(30 * 24 * 3600);

/// All values that a member knows.
#[derive(Clone, Debug, Default)]
pub struct Limits {
    /// The name of this member.
    pub member: String,
    /// Whether stored values are only kept, but not used.
    pub ignores_stored: bool,
    pub file: Tuning,
    /// The newest row that this member has seen since its start.
    pub cluster: Arc<Table>,
    pub local: Local,
    /// The moment to which the remaining times in `local` refer.
    pub counted_at: Option<Instant>,
}

/// A value from one source.
#[derive(Debug)]
pub struct Row {
    pub setting: Setting,
    pub source: Source,
    /// `None` if a file has an invalid value, or if a stored value is lifted for a limited time.
    pub value: Option<u64>,
    /// `None` for a value from a file.
    pub record: Option<Record>,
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
        later.local.count_down(self.counted_at.map_or(Duration::ZERO, |then| now.saturating_duration_since(then)));
        later
    }

    /// Returns these limits as a member without values of its own would use them.
    pub fn of_cluster(&self) -> Self {
        Self { local: self.local.without_values(), ignores_stored: false, ..self.clone() }
    }

    /// Returns the records for the change of an operator. Fails if one value is invalid.
    pub fn records_for(&self, change: &LimitChange, author: &str, unix_time: Duration) -> Result<Vec<Record>, String> {
        let mut table = if change.member.is_some() { self.local.table() } else { Table::clone(&self.cluster) };
        let trial_ms = change.duration.as_deref().map(parse_trial_time).transpose()?;
        let unix_micros = unix_time.as_micros() as u64;
        let record = |(setting, value)| Record { setting, value, trial_ms, by: author.to_owned(), unix_micros };
        let records: Vec<Record> = values_in(change, &table)?.into_iter().map(record).collect();
        let count = table.records.len();
        table.set(&records);
        if table.records.len() > count && table.encode().len() > TABLE_BYTES_MAX {
            return Err(format!("cannot store more than {count} limits; put the rest in --limits-file"));
        }
        Ok(records)
    }

    /// Returns the values that are in force on this member.
    pub fn values(&self) -> Values {
        let in_force = self.rows().into_iter().filter(|row| row.is_in_force);
        in_force.filter_map(|row| Some((row.setting, row.value?))).collect()
    }

    pub fn value(&self, setting: &Setting) -> Option<u64> {
        self.values().get(setting).copied()
    }

    /// Returns all values. Later ones override earlier ones.
    pub fn rows(&self) -> Vec<Row> {
        let mut rows = Vec::new();
        for (setting, text) in self.file.iter().cloned() {
            let parsed = setting.parse(&text);
            let value = parsed.as_ref().ok().copied();
            let is_in_force = parsed.is_ok();
            rows.push(Row { setting, source: Source::File, value, record: None, error: parsed.err(), is_in_force });
        }
        let refusal = |record: &Record| record.value.and_then(|value| record.setting.check(value).err());
        for (source, table) in [(Source::Cluster, &*self.cluster), (Source::Member, &self.local.table())] {
            let records = || table.records.iter().filter(|record| self.local.remaining_ms(record) != Some(0));
            let trials = records().filter(|record| record.trial_ms.is_some() && refusal(record).is_none());
            let suspended: BTreeSet<&Setting> = trials.map(|trial| &trial.setting).collect();
            for record in records() {
                let setting = record.setting.clone();
                let value = record.value;
                let error = refusal(record);
                let is_suspended = record.trial_ms.is_none() && suspended.contains(&setting);
                let is_in_force = !self.ignores_stored && !is_suspended && error.is_none();
                rows.push(Row { setting, source, value, record: Some(record.clone()), error, is_in_force });
            }
        }
        rows.sort_by(|a, b| (a.source, &a.setting).cmp(&(b.source, &b.setting)));
        let mut decided = BTreeSet::new();
        for row in rows.iter_mut().rev().filter(|row| row.is_in_force && row.value.is_some()) {
            row.is_in_force = decided.insert(row.setting.clone());
        }
        rows
    }

    /// Returns how the values in force differ from those in `old`. `cause` is the author of those without a new record.
    pub fn differences(&self, old: &Self, cause: &str) -> Vec<Difference> {
        let before = old.values();
        let after = self.values();
        let settings: BTreeSet<&Setting> = before.keys().chain(after.keys()).collect();
        let rows = self.rows();
        let old_rows = old.rows();
        let difference = |setting: &Setting| {
            let old = before.get(setting).copied();
            let new = after.get(setting).copied();
            if old == new {
                return None;
            }
            // Finds the source and the author of this setting's last record that is in `rows`, but not in `others`.
            let only_in = |rows: &[Row], others: &[Row]| {
                let is_known = |row: &Row| others.iter().any(|other| other.record == row.record);
                let row = rows.iter().rfind(|row| row.setting == *setting && !is_known(row))?;
                Some((row.source, row.record.as_ref()?.by.clone()))
            };
            let added = only_in(&rows, &old_rows);
            let source = added.clone().or_else(|| only_in(&old_rows, &rows)).map(|(source, _)| source);
            let member = (source != Some(Source::Cluster)).then(|| self.member.clone());
            let author = added.map_or_else(|| cause.to_owned(), |(_, by)| by);
            Some(Difference { setting: setting.clone(), old, new, author, member })
        };
        settings.into_iter().filter_map(difference).collect()
    }

    /// Returns why values are refused.
    pub fn errors(&self) -> BTreeSet<String> {
        self.rows().into_iter().filter_map(|row| row.error).collect()
    }
}

/// Returns the checked values of a change. `None` removes a value.
fn values_in(change: &LimitChange, table: &Table) -> Result<BTreeMap<Setting, Option<u64>>, String> {
    let setting = |key: &str| Setting::new(change.kind, &change.name, key);
    // An operator must also be able to remove a stored value that this release does not know.
    let stored = || table.records.iter().map(|record| &record.setting);
    let keys = keys_of(change.kind, &change.name);
    let mut values = BTreeMap::new();
    if change.reset {
        let all = keys.iter().map(|key| setting(key)).filter(|setting| setting.range().is_ok());
        let known = stored().filter(|known| known.kind == change.kind && known.name == change.name);
        values.extend(all.chain(known.cloned()).map(|setting| (setting, None)));
    }
    for (key, value) in &change.values {
        let setting = setting(key);
        let text = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
        let value = match text.as_str() {
            "default" if stored().any(|known| *known == setting) => None,
            "default" => setting.range().map(|_| None)?,
            text => Some(setting.parse(text)?),
        };
        values.insert(setting, value);
    }
    if values.is_empty() {
        setting(keys.first().unwrap_or(&"default")).range()?;
        return Err(format!("nothing to change: set at least one of {}", keys.join(", ")));
    }
    Ok(values)
}

/// Returns the milliseconds of `--for`.
fn parse_trial_time(text: &str) -> Result<u64, String> {
    let time = text.parse::<GoDuration>().ok().map(GoDuration::to_std);
    let time = time.filter(|time| (TRIAL_MIN..=TRIAL_MAX).contains(time));
    time.map(|time| time.as_millis() as u64)
        .ok_or_else(|| format!("--for must be a duration between 1s and 720h, such as 10m, not {text:?}"))
}
