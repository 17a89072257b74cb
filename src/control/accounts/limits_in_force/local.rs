//! What a member saves in its own file: the values that are only for it, and the remaining time of each trial.
//!
//! **Trials.** Each member counts a trial down with its monotonic clock, so the end needs no quorum. The time of day
//! matters only for the time in which the member was not running, and then never prolongs a trial.
//!
//! **Authors.** A member accepts its own values without a quorum, when it may not know that their author was deleted.
//! So it keeps each change apart until it has checked the author again, after a linearizable read.

use std::{collections::BTreeMap, time::Duration};

use actd_store::{
    auth::Auth,
    stored_limits::{Record, Table},
};
use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Local {
    checked: Table,
    /// From old to new.
    pub unchecked: Vec<(Login, Vec<Record>)>,
    /// By [`Record::unix_micros`].
    remaining_ms: BTreeMap<u64, u64>,
}

/// The user who has made a change. The name is empty if authentication was disabled.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Login {
    pub user: String,
    /// A checksum of the password's hash, which shows that the password has changed.
    password: u32,
}

impl Login {
    pub fn new(user: &str, auth: &Auth) -> Self {
        Self { user: user.to_owned(), password: auth.user(user).map_or(0, |user| crc32c::crc32c(&user.password)) }
    }

    pub fn is_root(&self, auth: &Auth) -> bool {
        let has_role = auth.user(&self.user).is_some_and(|user| user.roles.iter().any(|role| role == "root"));
        !auth.is_enabled() || (has_role && *self == Self::new(&self.user, auth))
    }
}

impl Local {
    /// Returns the values for this member.
    pub(super) fn table(&self) -> Table {
        let mut table = self.checked.clone();
        self.unchecked.iter().for_each(|(_, records)| table.set(records));
        table
    }

    pub(super) fn without_values(&self) -> Self {
        Self { remaining_ms: self.remaining_ms.clone(), ..Self::default() }
    }

    /// Checks the authors of the first `count` changes. Returns those whose changes are dropped.
    pub fn check_authors(&mut self, count: usize, auth: &Auth) -> Vec<Login> {
        let (valid, dropped): (Vec<_>, _) = self.unchecked.drain(..count).partition(|(login, _)| login.is_root(auth));
        valid.iter().for_each(|(_, records)| self.checked.set(records));
        dropped.into_iter().map(|(login, _)| login).collect()
    }

    /// Returns `None` for a lasting value.
    pub fn remaining_ms(&self, record: &Record) -> Option<u64> {
        record.trial_ms.map(|length| self.remaining_ms.get(&record.unix_micros).copied().unwrap_or(length))
    }

    /// Begins to count the trials that are new. `unix_time` is `None` if they have just begun.
    pub fn begin_trials(&mut self, records: &[Record], unix_time: Option<Duration>) {
        for (began, length) in records.iter().filter_map(|record| Some((record.unix_micros, record.trial_ms?))) {
            let age = unix_time.unwrap_or_default().saturating_sub(Duration::from_micros(began));
            self.remaining_ms.entry(began).or_insert(length.saturating_sub(age.as_millis() as u64));
        }
    }

    pub fn count_down(&mut self, elapsed: Duration) {
        for remaining in self.remaining_ms.values_mut() {
            *remaining = remaining.saturating_sub(elapsed.as_millis().try_into().unwrap_or(u64::MAX));
        }
    }

    pub fn running_trials(&self) -> usize {
        self.remaining_ms.values().filter(|remaining| **remaining > 0).count()
    }

    /// Forgets the trials that are gone. The member must have caught up, or the log could bring one back.
    pub fn forget_trials(&mut self, cluster: &Table) {
        self.checked.end_trials(|trial| self.remaining_ms.get(&trial) == Some(&0));
        let own = self.unchecked.iter().flat_map(|(_, records)| records).chain(&self.checked.records);
        let known: Vec<u64> = own.chain(&cluster.records).map(|record| record.unix_micros).collect();
        self.remaining_ms.retain(|trial, _| known.contains(trial));
    }
}
