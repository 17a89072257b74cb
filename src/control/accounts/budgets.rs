//! Budgets: how many requests and bytes an owner may send in a second, its weight at full gates, and how many keys and
//! bytes a prefix may have.
//!
//! The member that receives a request checks them, and never the applier. So budgets need no log entries, and members that
//! run etcd do not enforce them. Each member keeps them in the file `member/budgets.json`. When another member reports
//! another version, this member merges that member's budgets with its own: for each owner and prefix, the later change wins.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use actd_client::pb::etcdserverpb::{PutRequest, RequestOp, TxnRequest, request_op};
use actd_kit::actor::tuning::{OwnerBudget, PrefixBudget, Tuning};
use actd_store::mvcc::{self, prefix_sizes::prefix_summary, txn};
use arc_swap::ArcSwap;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

const WEIGHT_MAX: u32 = 10_000;

/// The budgets of the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Budgets {
    /// Members that know the same changes have the same version. It is 0 before the first change.
    pub version: u64,
    pub owners: BTreeMap<String, OwnerBudget>,
    pub prefixes: BTreeMap<String, PrefixBudget>,
    owners_changed_at: ChangeTimes,
    prefixes_changed_at: ChangeTimes,
}

/// When each budget was last set or removed, in microseconds since 1970.
type ChangeTimes = BTreeMap<String, u64>;

/// A change of budgets. `None` removes a budget.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct BudgetChange {
    pub owners: BTreeMap<String, Option<OwnerBudget>>,
    pub prefixes: BTreeMap<String, Option<PrefixBudget>>,
}

/// The content of the file.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Saved {
    pub budgets: Budgets,
    /// The budgets that the configuration file had when it was last read. Only those that have changed since then are
    /// applied again, so that a restart does not undo later changes.
    pub configured_owners: BTreeMap<String, OwnerBudget>,
    pub configured_prefixes: BTreeMap<String, PrefixBudget>,
}

/// What the actor publishes about budgets.
#[derive(Default)]
pub struct PublishedBudgets {
    pub(super) current: ArcSwap<Budgets>,
    pub(super) full_prefixes: ArcSwap<Vec<(String, String)>>,
}

impl Budgets {
    fn apply(&mut self, change: BudgetChange, now: u64) {
        fn apply<T>(own: (&mut BTreeMap<String, T>, &mut ChangeTimes), changes: BTreeMap<String, Option<T>>, now: u64) {
            for (name, budget) in changes {
                let time = own.1.entry(name.clone()).or_default();
                *time = now.max(time.saturating_add(1));
                set(own.0, name, budget);
            }
        }
        apply((&mut self.owners, &mut self.owners_changed_at), change.owners, now);
        apply((&mut self.prefixes, &mut self.prefixes_changed_at), change.prefixes, now);
        self.update_version();
    }

    /// Takes each budget that `other` has set or removed later.
    fn merge(&mut self, other: Budgets) {
        fn merge<T>(own: (&mut BTreeMap<String, T>, &mut ChangeTimes), mut other: (BTreeMap<String, T>, ChangeTimes)) {
            for (name, time) in other.1 {
                if own.1.get(&name).is_none_or(|own_time| time > *own_time) {
                    own.1.insert(name.clone(), time);
                    let budget = other.0.remove(&name);
                    set(own.0, name, budget);
                }
            }
        }
        merge((&mut self.owners, &mut self.owners_changed_at), (other.owners, other.owners_changed_at));
        merge((&mut self.prefixes, &mut self.prefixes_changed_at), (other.prefixes, other.prefixes_changed_at));
        self.update_version();
    }

    fn update_version(&mut self) {
        let times = [&self.owners_changed_at, &self.prefixes_changed_at];
        if times.iter().any(|times| !times.is_empty()) {
            // JavaScript shows only numbers below 2^53 exactly.
            self.version = xxh3_64(format!("{times:?}").as_bytes()) >> 11;
        }
    }

    /// Returns a prefix whose budget a request would exceed. `growth` returns what the request adds to a prefix.
    pub fn exceeded_prefix(&self, view: &mvcc::View, growth: impl Fn(&mvcc::View, &[u8]) -> Growth) -> Option<&str> {
        let is_exceeded = |prefix: &[u8], budget: &PrefixBudget| {
            let growth = growth(view, prefix);
            if growth.bytes == 0 {
                return false;
            }
            let sum = prefix_summary(&view.index, prefix);
            budget.bytes.is_some_and(|bytes| sum.stored_bytes() + growth.bytes > bytes)
                || budget.keys.is_some_and(|keys| growth.keys > 0 && sum.live_keys as u64 + growth.keys > keys)
        };
        let found = self.prefixes.iter().find(|(prefix, budget)| is_exceeded(prefix.as_bytes(), budget));
        found.map(|(prefix, _)| prefix.as_str())
    }

    /// Returns an error text if a value makes no sense.
    fn check(&self) -> Result<(), String> {
        for (name, budget) in &self.owners {
            if budget.weight.is_some_and(|weight| !(1..=WEIGHT_MAX).contains(&weight)) {
                return Err(format!("the weight of {name:?} must be between 1 and {WEIGHT_MAX}"));
            }
            if budget.requests_per_second == Some(0) || budget.bytes_per_second == Some(0) {
                return Err(format!("the rates of {name:?} must be at least 1; omit a rate to remove its limit"));
            }
        }
        if self.prefixes.contains_key("") {
            return Err("a prefix must not be empty; --quota-backend-bytes limits the whole store".to_owned());
        }
        Ok(())
    }
}

fn set<T>(budgets: &mut BTreeMap<String, T>, name: String, budget: Option<T>) {
    match budget {
        Some(budget) => budgets.insert(name, budget),
        None => budgets.remove(&name),
    };
}

/// Returns the changes from `old` to `new`.
fn difference<T: Copy + PartialEq>(
    old: &BTreeMap<String, T>,
    new: &BTreeMap<String, T>,
) -> BTreeMap<String, Option<T>> {
    let changed = old.keys().chain(new.keys()).filter(|name| old.get(*name) != new.get(*name));
    changed.map(|name| (name.clone(), new.get(name).copied())).collect()
}

impl PublishedBudgets {
    pub fn current(&self) -> arc_swap::Guard<Arc<Budgets>> {
        self.current.load()
    }

    /// Returns the prefixes that have refused a write in the last minute, each with the owner of the last such write.
    pub fn full_prefixes(&self) -> Vec<(String, String)> {
        self.full_prefixes.load().to_vec()
    }
}

/// Each of these methods returns the new content of the file, or `None` if it stays the same. `now` is the time since 1970.
impl Saved {
    pub fn changed(&self, change: BudgetChange, now: Duration) -> Result<Option<Self>, String> {
        self.updated(|saved| saved.budgets.apply(change, now.as_micros() as u64))
    }

    /// Applies the budgets of the configuration file that have changed since the file was last read.
    pub fn configured(&self, tuning: &Tuning, now: Duration) -> Result<Option<Self>, String> {
        self.updated(|saved| {
            let owners = difference(&saved.configured_owners, &tuning.owners);
            let prefixes = difference(&saved.configured_prefixes, &tuning.prefixes);
            // The file of a new member must not undo changes that were made in the cluster before it joined.
            let time = if saved.budgets.version == 0 { 0 } else { now.as_micros() as u64 };
            saved.budgets.apply(BudgetChange { owners, prefixes }, time);
            (saved.configured_owners, saved.configured_prefixes) = (tuning.owners.clone(), tuning.prefixes.clone());
        })
    }

    /// Takes over the later changes in the budgets of another member.
    pub(crate) fn merged(&self, other: Budgets) -> Result<Option<Self>, String> {
        self.updated(|saved| saved.budgets.merge(other))
    }

    fn updated(&self, update: impl FnOnce(&mut Self)) -> Result<Option<Self>, String> {
        let mut new = self.clone();
        update(&mut new);
        if new == *self {
            return Ok(None);
        }
        new.budgets.check().map(|()| Some(new))
    }
}

/// What a request can add to a prefix.
#[derive(Clone, Copy, Default)]
pub struct Growth {
    keys: u64,
    bytes: u64,
}

impl Growth {
    pub fn of_put(view: &mvcc::View, prefix: &[u8], put: &PutRequest) -> Self {
        if !put.key.starts_with(prefix) {
            return Self::default();
        }
        Self { keys: view.index.get(&put.key, view.revision).is_none().into(), bytes: txn::put_cost(put) }
    }

    /// The puts of each branch count together.
    pub fn of_txn(view: &mvcc::View, prefix: &[u8], txn: &TxnRequest) -> Self {
        let of_op = |op: &RequestOp| match &op.request {
            Some(request_op::Request::RequestPut(put)) => Self::of_put(view, prefix, put),
            Some(request_op::Request::RequestTxn(txn)) => Self::of_txn(view, prefix, txn),
            _ => Self::default(),
        };
        let add = |a: Self, b: Self| Self { keys: a.keys + b.keys, bytes: a.bytes + b.bytes };
        let [a, b] = [&txn.success, &txn.failure].map(|ops| ops.iter().map(of_op).fold(Self::default(), add));
        Self { keys: a.keys.max(b.keys), bytes: a.bytes.max(b.bytes) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: Duration = Duration::from_secs(1);

    fn owner(weight: u32) -> OwnerBudget {
        OwnerBudget { weight: Some(weight), ..OwnerBudget::default() }
    }

    fn change(saved: &Saved, name: &str, weight: Option<u32>) -> Saved {
        let change = BudgetChange { owners: [(name.to_owned(), weight.map(owner))].into(), ..BudgetChange::default() };
        saved.changed(change, NOW).unwrap().unwrap()
    }

    /// Starts a member whose configuration file has these weights.
    fn start(file: &Saved, weights: &[(&str, u32)]) -> Saved {
        let saved: Saved = serde_json::from_slice(&serde_json::to_vec(file).unwrap()).unwrap();
        let owners = weights.iter().map(|(name, weight)| ((*name).to_owned(), owner(*weight))).collect();
        saved.configured(&Tuning { owners, ..Tuning::default() }, NOW).unwrap().unwrap_or(saved)
    }

    fn weights(saved: &Saved) -> [Option<u32>; 3] {
        ["a", "b", "c"].map(|name| saved.budgets.owners.get(name)?.weight)
    }

    #[test]
    fn a_restart_applies_only_what_has_changed_in_the_configuration_file() {
        let saved = change(&start(&Saved::default(), &[("a", 1), ("b", 2), ("c", 3)]), "a", Some(6));
        assert_eq!(weights(&start(&saved, &[("a", 1), ("b", 2), ("c", 3)])), [Some(6), Some(2), Some(3)]);
        assert_eq!(weights(&start(&saved, &[("a", 1), ("b", 7)])), [Some(6), Some(7), None]);
    }

    #[test]
    fn changes_on_several_members_and_a_new_member_lose_no_change() {
        let new = start(&Saved::default(), &[("a", 1), ("c", 3)]);
        let mut members = [change(&new, "a", Some(5)), change(&change(&new, "b", Some(6)), "c", None), new];
        for (to, from) in [(0, 2), (0, 1), (1, 0), (2, 1)] {
            if let Some(merged) = members[to].merged(members[from].budgets.clone()).unwrap() {
                members[to] = merged;
            }
        }
        for member in &members {
            assert_eq!(weights(member), [Some(5), Some(6), None]);
            assert_eq!(member.budgets.version, members[0].budgets.version);
        }
    }
}
