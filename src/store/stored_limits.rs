//! The limits that operators have set for the whole cluster. They are one row of the bucket `meta`: no key, no
//! revision, and in no hash. The applier only stores them; `accounts::limits_in_force` decides which are valid and in
//! force.
//!
//! etcd skips a [`Change`] (`request::log_format`), but keeps the row that it has got with a snapshot. So a store that
//! comes from etcd can have an old row, or none. The [`Version`] shows this, and a member with the newest row then
//! proposes it again.

use actd_kit::actor::tuning::Setting;
use serde::{Deserialize, Serialize};

use crate::{
    mvcc::hash::LIMITS_KEY,
    storage::{self, Bucket, Storage},
};

/// The value of one setting.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    #[serde(flatten)]
    pub setting: Setting,
    /// `None` removes the lasting value. In a trial, it only lifts that value.
    pub value: Option<u64>,
    /// The length of a trial (`--for`). `None` for a lasting value.
    pub trial_ms: Option<u64>,
    pub by: String,
    /// The time of the change, by the clock of the member that has received it. It also identifies a trial.
    pub unix_micros: u64,
}

/// Of two rows, the one with the higher version is right.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Version {
    /// The log index of the last change. It also grows after a restore, which begins a new log.
    pub index: u64,
    /// The number of changes. It is too low in an old row to which later changes were applied.
    pub changes: u64,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Table {
    pub version: Version,
    /// Each setting has at most one lasting value and one trial.
    pub records: Vec<Record>,
    /// The author of the last change. A removed value has no record that could tell this.
    pub changed_by: String,
}

/// A request in the log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Change {
    Set(Vec<Record>),
    /// Removes the trials with these values of [`Record::unix_micros`].
    EndTrials(Vec<u64>),
    /// Replaces older rows.
    Repeat(Table),
}

/// The value of [`Table::changed_by`] after a trial has expired.
pub const END_OF_TRIAL: &str = "the end of --for";

impl Table {
    pub fn load(storage: &dyn Storage) -> Result<Self, storage::Error> {
        storage.get(Bucket::Meta, LIMITS_KEY)?.map_or_else(|| Ok(Self::default()), |row| Self::decode(&row))
    }

    pub fn decode(row: &[u8]) -> Result<Self, storage::Error> {
        serde_json::from_slice(row).map_err(|e| storage::Error::Fatal(format!("cannot read the stored limits: {e}")))
    }

    pub fn encode(&self) -> Vec<u8> {
        serde_json::to_vec(self).expect("texts and numbers always encode")
    }

    /// A lasting value also ends the trial of its setting.
    pub fn set(&mut self, records: &[Record]) {
        for new in records {
            let is_trial = new.trial_ms.is_some();
            // A trial replaces only an earlier trial, so that the lasting value returns when it ends.
            let is_kept = |old: &Record| old.setting != new.setting || is_trial && old.trial_ms.is_none();
            self.records.retain(is_kept);
            if is_trial || new.value.is_some() {
                self.records.push(new.clone());
            }
            self.changed_by.clone_from(&new.by);
        }
    }

    pub fn end_trials(&mut self, has_ended: impl Fn(u64) -> bool) {
        self.records.retain(|record| record.trial_ms.is_none() || !has_ended(record.unix_micros));
    }

    /// Applies the log entry `index`. The version grows even if no record changes, because old rows must grow in step.
    pub fn apply(&mut self, change: &Change, index: u64) {
        match change {
            Change::Set(records) => self.set(records),
            Change::EndTrials(ended) => {
                self.end_trials(|trial| ended.contains(&trial));
                self.changed_by = END_OF_TRIAL.to_owned();
            }
            Change::Repeat(table) if table.version > self.version => return self.clone_from(table),
            Change::Repeat(_) => return,
        }
        let Version { index: last, changes } = self.version;
        self.version = Version { index: index.max(last.saturating_add(1)), changes: changes.saturating_add(1) };
    }
}

#[cfg(test)]
mod tests {
    use actd_client::admin::limits::Kind;

    use super::*;

    fn set(owner: &str, value: Option<u64>) -> Change {
        let setting = Setting::new(Kind::Owner, owner, "weight");
        Change::Set(vec![Record { setting, value, trial_ms: None, by: "root".to_owned(), unix_micros: 0 }])
    }

    #[test]
    fn a_row_that_has_missed_a_change_is_replaced_although_it_has_later_ones() {
        let (mut complete, mut old) = (Table::default(), Table::default());
        complete.apply(&set("a", Some(1)), 10);
        let late = Change::Repeat(complete.clone());
        for (change, index) in [(set("b", Some(2)), 11), (Change::EndTrials(vec![7]), 12), (late, 13)] {
            complete.apply(&change, index);
            old.apply(&change, index);
        }
        assert_eq!((complete.records.len(), old.records.len()), (2, 1));
        complete.apply(&Change::Repeat(old.clone()), 14);
        old.apply(&Change::Repeat(complete.clone()), 15);
        assert_eq!((&old, old.records.len()), (&complete, 2));
    }

    #[test]
    fn a_change_takes_effect_whatever_the_version_is() {
        for index in [1_000, u64::MAX] {
            let mut table = Table { version: Version { index, changes: index }, ..Table::default() };
            table.apply(&set("a", Some(1)), 5);
            let before = table.clone();
            table.apply(&set("a", None), 6);
            table.apply(&Change::Repeat(before), 7);
            assert_eq!(table.records, []);
        }
    }
}
