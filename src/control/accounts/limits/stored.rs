//! The values that operators have set, and how two members merge them.
//!
//! Each setting has one [`Record`] for the cluster and one for each member, and the later record wins. A removed value stays
//! as a record without a value, so that a member that was away cannot bring it back.
//!
//! **Order.** The stamp of a change is the time, but always above all stamps that its member has seen. So clocks decide only
//! between changes that did not know of each other.
//!
//! **Trials.** A value for a limited time is a second record beside the lasting one, so its end needs no message. It has a
//! remaining time and no time of day, which each member counts down with its monotonic clock. When it has ended on one member,
//! it ends on all. Only the time between a stop and the next start is taken from the clock, and never counts backwards.

use std::{collections::BTreeMap, time::Duration};

use actd_kit::actor::tuning::Setting;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

/// Members accept responses of 4 MiB from each other. The rest is for changes on several members at the same time.
const DOCUMENT_BYTES_MAX: usize = 3 << 20;

/// The last change of a setting.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    #[serde(flatten)]
    pub setting: Setting,
    /// The member that the value is for. `None` means the whole cluster.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub member: Option<String>,
    /// `None` if the value was removed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub value: Option<u64>,
    /// `None` for a lasting value, and 0 for a trial that has ended.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub remaining_ms: Option<u64>,
    pub(super) stamp: u64,
    /// The member that has received the change.
    pub(super) via: String,
    pub by: String,
    /// The time of the change, by the clock of `via`. Only for people.
    pub unix_secs: u64,
}

/// The setting, its member, and whether the record is a trial.
type Key = (Setting, Option<String>, bool);

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Stored {
    /// Invariant: a trial is later than the lasting record of its setting.
    records: BTreeMap<Key, Record>,
    /// The highest stamp that this member has seen.
    last_stamp: u64,
}

/// The stored limits as they are in the file, in the backup and in responses to other members.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Document {
    limits: Vec<Record>,
    last_stamp: u64,
}

/// The content of the file.
#[derive(Debug, Serialize, Deserialize)]
pub struct Saved {
    budgets: Document,
    /// Missing in a file that a restore has created.
    #[serde(default)]
    saved_at_unix_ms: u64,
}

impl Record {
    /// Returns whether this is a trial that has not ended.
    pub(super) fn is_trial(&self) -> bool {
        self.remaining_ms.is_some_and(|remaining| remaining > 0)
    }

    pub(super) fn is_lasting_value(&self) -> bool {
        self.remaining_ms.is_none() && self.value.is_some()
    }

    fn key(&self, is_trial: bool) -> Key {
        (self.setting.clone(), self.member.clone(), is_trial)
    }

    /// Orders the records of a setting in the same way on all members. The end of a trial is later than its start.
    fn order(&self) -> (u64, &str, Option<u64>, bool) {
        (self.stamp, &self.via, self.value, !self.is_trial())
    }
}

impl Stored {
    pub fn records(&self) -> impl Iterator<Item = &Record> {
        self.records.values()
    }

    /// Members that know the same changes have the same version. It is 0 before the first change.
    pub fn version(&self) -> u64 {
        if self.records.is_empty() {
            return 0;
        }
        let changes: Vec<_> = self.records.iter().map(|(key, record)| (key, record.order())).collect();
        // JavaScript shows only numbers below 2^53 exactly.
        xxh3_64(&serde_json::to_vec(&changes).unwrap_or_default()) >> 11
    }

    /// Returns whether the two differ in more than the remaining times of their trials.
    pub fn differs_from(&self, other: &Self) -> bool {
        self.last_stamp != other.last_stamp || self.version() != other.version()
    }

    /// Returns whether the last change of a setting for a member, or for the cluster, is the same in both.
    pub fn has_same_changes(&self, other: &Self, setting: &Setting, member: Option<&str>) -> bool {
        let keys = [false, true].map(|is_trial| (setting.clone(), member.map(str::to_owned), is_trial));
        let last = |stored: &Self| {
            keys.iter().filter_map(|key| stored.records.get(key)).map(|last| (last.stamp, last.via.clone())).max()
        };
        last(self) == last(other)
    }

    pub fn has_trials(&self) -> bool {
        self.records().any(Record::is_trial)
    }

    pub fn count_down(&mut self, elapsed: Duration) {
        for remaining in self.records.values_mut().filter_map(|record| record.remaining_ms.as_mut()) {
            *remaining = remaining.saturating_sub(elapsed.as_millis().try_into().unwrap_or(u64::MAX));
        }
    }

    /// Returns the trial that replaces a lasting record for now.
    pub(super) fn trial_over(&self, record: &Record) -> Option<&Record> {
        self.records.get(&record.key(true)).filter(|trial| trial.is_trial() && record.remaining_ms.is_none())
    }

    pub(super) fn contains(&self, record: &Record) -> bool {
        self.records.get(&record.key(record.remaining_ms.is_some())).is_some_and(|own| own.order() == record.order())
    }

    pub(super) fn next_stamp(&self, unix_time: Duration) -> u64 {
        (unix_time.as_micros() as u64).max(self.last_stamp.saturating_add(1))
    }

    /// Adds a record, unless a later one replaces it.
    pub(super) fn insert(&mut self, record: Record) {
        self.last_stamp = self.last_stamp.max(record.stamp);
        let (lasting, trial) = (record.key(false), record.key(true));
        let key = if record.remaining_ms.is_some() { &trial } else { &lasting };
        if self.records.get(key).is_none_or(|own| own.order() < record.order()) {
            self.records.insert(key.clone(), record);
        }
        let change = |key: &Key| self.records.get(key).map(|record| (record.stamp, &record.via));
        if change(&trial) <= change(&lasting) {
            self.records.remove(&trial);
        }
    }

    /// Fails if there are more records than in `old`, and too many for other members to fetch.
    pub(super) fn check_growth(&self, old: &Self) -> Result<(), String> {
        let bytes = || serde_json::to_vec(&self.document()).map_or(0, |json| json.len());
        if self.records.len() > old.records.len() && bytes() > DOCUMENT_BYTES_MAX {
            return Err(format!(
                "cannot store more than {} limits; put further ones into --limits-file",
                old.records.len()
            ));
        }
        Ok(())
    }

    pub(super) fn merge(&mut self, other: Document) {
        self.last_stamp = self.last_stamp.max(other.last_stamp);
        other.limits.into_iter().for_each(|record| self.insert(record));
    }

    pub fn document(&self) -> Document {
        Document { limits: self.records().cloned().collect(), last_stamp: self.last_stamp }
    }

    /// Returns the document for the backup. A restored cluster does not continue trials.
    pub fn document_without_trials(&self) -> Document {
        let mut lasting = self.clone();
        lasting.count_down(Duration::MAX);
        lasting.document()
    }
}

impl Saved {
    pub fn new(stored: &Stored, unix_time: Duration) -> Self {
        Self { budgets: stored.document(), saved_at_unix_ms: unix_time.as_millis() as u64 }
    }

    /// Returns the stored limits at a start.
    pub fn into_stored(self, unix_time: Duration) -> Stored {
        let mut stored = Stored::default();
        stored.merge(self.budgets);
        stored.count_down(unix_time.saturating_sub(Duration::from_millis(self.saved_at_unix_ms)));
        stored
    }
}
