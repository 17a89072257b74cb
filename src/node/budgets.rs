//! Budgets: how many requests and bytes an owner may send in a second, its weight at full gates, and how many keys and
//! bytes a prefix may have.
//!
//! The member that receives a request checks them, and never the applier. So budgets need no log entries, and members that
//! run etcd do not enforce them. Each member keeps them in the file `member/budgets.json`. When another member reports
//! another version, this member merges that member's budgets with its own: for each owner and prefix, the later change wins.

use std::{
    collections::{BTreeMap, HashMap},
    fs, io,
    path::{Path, PathBuf},
    sync::{Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant, SystemTime},
};

use arc_swap::ArcSwap;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use super::{Caller, Error, Replica};
use crate::{
    config::{OwnerBudget, PrefixBudget, Tuning},
    disk::{RealDisk, replace_file},
    mvcc::{self, prefix_sizes::prefix_summary, txn},
    pb::etcdserverpb::{PutRequest, RequestOp, TxnRequest, request_op},
};

/// The name of the file in the directory `member`.
pub const FILE_NAME: &str = "budgets.json";
const WEIGHT_MAX: u32 = 10_000;
/// A prefix is reported as full for this time after a write was refused.
const REFUSAL_AGE_MAX: Duration = Duration::from_secs(60);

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
struct Saved {
    budgets: Budgets,
    /// The budgets that the configuration file had when it was last read. Only those that have changed since then are
    /// applied again, so that a restart does not undo later changes.
    configured_owners: BTreeMap<String, OwnerBudget>,
    configured_prefixes: BTreeMap<String, PrefixBudget>,
}

#[derive(Default)]
pub struct BudgetStore {
    current: ArcSwap<Budgets>,
    file: Mutex<(PathBuf, Saved)>,
    /// For each prefix, when a write was last refused, and the name of its owner.
    refusals: Mutex<BTreeMap<String, (Instant, String)>>,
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

fn unix_micros() -> u64 {
    #[allow(clippy::disallowed_methods)] // the applier does not use this time
    SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).map_or(0, |time| time.as_micros() as u64)
}

/// Creates the file of a restored member. `json` contains [`Budgets`].
pub fn create_file(member_dir: &Path, json: &[u8]) -> io::Result<()> {
    let saved = Saved { budgets: serde_json::from_slice(json)?, ..Saved::default() };
    replace_file(&RealDisk, &member_dir.join(FILE_NAME), &serde_json::to_vec_pretty(&saved)?)
}

impl BudgetStore {
    pub fn current(&self) -> arc_swap::Guard<std::sync::Arc<Budgets>> {
        self.current.load()
    }

    /// Reads the budgets from the file at `path`, which is created at the first change.
    pub fn open(&self, path: &Path) {
        let read = fs::read(path).and_then(|content| serde_json::from_slice(&content).map_err(io::Error::other));
        let saved: Saved = match read {
            Ok(saved) => saved,
            Err(e) => {
                if e.kind() != io::ErrorKind::NotFound {
                    tracing::warn!(path = %path.display(), "cannot read the budgets, so there are none: {e}");
                }
                Saved::default()
            }
        };
        self.current.store(saved.budgets.clone().into());
        *self.file.lock().unwrap_or_else(PoisonError::into_inner) = (path.to_owned(), saved);
    }

    /// Returns the prefixes that have refused a write in the last minute, each with the owner of the last such write.
    pub fn full_prefixes(&self, now: Instant) -> Vec<(String, String)> {
        let mut refusals = self.refusals();
        refusals.retain(|_, (time, _)| now.saturating_duration_since(*time) < REFUSAL_AGE_MAX);
        refusals.iter().map(|(prefix, (_, owner))| (prefix.clone(), owner.clone())).collect()
    }

    fn refusals(&self) -> MutexGuard<'_, BTreeMap<String, (Instant, String)>> {
        self.refusals.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Replica {
    /// Changes budgets on this member. The others follow within seconds.
    pub fn change_budgets(&self, change: BudgetChange) -> Result<(), String> {
        self.update_budgets(|saved| saved.budgets.apply(change, unix_micros()))
    }

    /// Applies the budgets of the configuration file that have changed since the file was last read.
    pub fn configure_budgets(&self, tuning: &Tuning) -> Result<(), String> {
        self.update_budgets(|saved| {
            let owners = difference(&saved.configured_owners, &tuning.owners);
            let prefixes = difference(&saved.configured_prefixes, &tuning.prefixes);
            // The file of a new member must not undo changes that were made in the cluster before it joined.
            let time = if saved.budgets.version == 0 { 0 } else { unix_micros() };
            saved.budgets.apply(BudgetChange { owners, prefixes }, time);
            (saved.configured_owners, saved.configured_prefixes) = (tuning.owners.clone(), tuning.prefixes.clone());
        })
    }

    /// Takes over the later changes in the budgets of another member.
    pub fn merge_budgets(&self, other: Budgets) -> Result<(), String> {
        self.update_budgets(|saved| saved.budgets.merge(other))
    }

    /// Changes the budgets, saves them, and passes them to the owners. This may have to wait for the disk.
    fn update_budgets(&self, update: impl FnOnce(&mut Saved)) -> Result<(), String> {
        let (path, saved) = &mut *self.budgets.file.lock().unwrap_or_else(PoisonError::into_inner);
        let mut new = saved.clone();
        update(&mut new);
        if new != *saved {
            new.budgets.check()?;
            let content = serde_json::to_vec_pretty(&new).map_err(|e| e.to_string())?;
            replace_file(&RealDisk, path, &content)
                .map_err(|e| format!("cannot save the budgets in {}: {e}", path.display()))?;
            self.budgets.current.store(new.budgets.clone().into());
            let is_unchanged = |prefix: &String| new.budgets.prefixes.get(prefix) == saved.budgets.prefixes.get(prefix);
            self.budgets.refusals().retain(|prefix, _| is_unchanged(prefix));
            tracing::info!(version = new.budgets.version, "the budgets of owners and prefixes have changed");
            *saved = new;
        }
        self.owners.set_budgets(HashMap::from_iter(saved.budgets.owners.clone()));
        Ok(())
    }

    /// Refuses a put that would exceed the budget of a prefix.
    pub(super) fn check_put_budgets(&self, caller: &Caller, put: &PutRequest) -> Result<(), Error> {
        self.check_prefix_budgets(caller, |view, prefix| Growth::of_put(view, prefix, put))
    }

    /// Refuses a transaction if the puts of one of its branches together would exceed the budget of a prefix.
    pub(super) fn check_txn_budgets(&self, caller: &Caller, txn: &TxnRequest) -> Result<(), Error> {
        self.check_prefix_budgets(caller, |view, prefix| Growth::of_txn(view, prefix, txn))
    }

    fn check_prefix_budgets(
        &self,
        caller: &Caller,
        growth: impl Fn(&mvcc::View, &[u8]) -> Growth,
    ) -> Result<(), Error> {
        for (prefix, budget) in &self.budgets.current().prefixes {
            let view = self.view.load();
            let growth = growth(&view.kv, prefix.as_bytes());
            if growth.bytes == 0 {
                continue;
            }
            let sum = prefix_summary(&view.kv.index, prefix.as_bytes());
            if budget.bytes.is_some_and(|bytes| sum.stored_bytes() + growth.bytes > bytes)
                || budget.keys.is_some_and(|keys| growth.keys > 0 && sum.live_keys as u64 + growth.keys > keys)
            {
                let owner = caller.owner.as_ref().map_or_else(String::new, |owner| owner.name.clone());
                self.budgets.refusals().insert(prefix.clone(), (Instant::now(), owner));
                return Err(Error::PrefixFull { prefix: prefix.clone() });
            }
        }
        Ok(())
    }
}

/// What a request can add to a prefix.
#[derive(Clone, Copy, Default)]
struct Growth {
    keys: u64,
    bytes: u64,
}

impl Growth {
    fn of_put(view: &mvcc::View, prefix: &[u8], put: &PutRequest) -> Self {
        if !put.key.starts_with(prefix) {
            return Self::default();
        }
        Self { keys: view.index.get(&put.key, view.revision).is_none().into(), bytes: txn::put_cost(put) }
    }

    fn of_txn(view: &mvcc::View, prefix: &[u8], txn: &TxnRequest) -> Self {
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
    use std::sync::Arc;

    use super::*;
    use crate::node::test_support::test_node;

    fn owner(weight: u32) -> OwnerBudget {
        OwnerBudget { weight: Some(weight), ..OwnerBudget::default() }
    }

    fn change(name: &str, weight: Option<u32>) -> BudgetChange {
        BudgetChange { owners: [(name.to_owned(), weight.map(owner))].into(), ..BudgetChange::default() }
    }

    /// Starts a member whose configuration file has these weights.
    fn start(dir: &Path, weights: &[(&str, u32)]) -> Arc<Replica> {
        let replica = test_node(&tempfile::tempdir_in(dir).unwrap().keep()).0.replica.clone();
        replica.budgets.open(&dir.join("budgets.json"));
        let owners = weights.iter().map(|(name, weight)| ((*name).to_owned(), owner(*weight))).collect();
        replica.configure_budgets(&Tuning { owners, ..Tuning::default() }).unwrap();
        replica
    }

    fn weights(replica: &Replica) -> [u32; 3] {
        ["a", "b", "c"].map(|name| replica.owners.by_name(name).source(0).weight)
    }

    #[test]
    fn a_restart_applies_only_what_has_changed_in_the_configuration_file() {
        let dir = tempfile::tempdir().unwrap();
        let replica = start(dir.path(), &[("a", 1), ("b", 2), ("c", 3)]);
        replica.change_budgets(change("a", Some(6))).unwrap();
        let refusal = replica.change_budgets(change("b", Some(0))).unwrap_err();
        assert_eq!(refusal, r#"the weight of "b" must be between 1 and 10000"#);
        assert_eq!(weights(&start(dir.path(), &[("a", 1), ("b", 2), ("c", 3)])), [6, 2, 3]);
        assert_eq!(weights(&start(dir.path(), &[("a", 1), ("b", 7)])), [6, 7, 100]);
    }

    #[test]
    fn changes_on_several_members_and_a_new_member_lose_no_change() {
        let dirs = [(); 3].map(|()| tempfile::tempdir().unwrap());
        let [first, second] = [0, 1].map(|member| start(dirs[member].path(), &[("a", 1), ("c", 3)]));
        first.change_budgets(change("a", Some(5))).unwrap();
        second.change_budgets(change("b", Some(6))).unwrap();
        second.change_budgets(change("c", None)).unwrap();
        let members = [first, second, start(dirs[2].path(), &[("a", 1), ("c", 3)])];
        for (to, from) in [(0, 2), (0, 1), (1, 0), (2, 1)] {
            members[to].merge_budgets(Budgets::clone(&members[from].budgets.current())).unwrap();
        }
        for member in &members {
            assert_eq!(weights(member), [5, 6, 100]);
            assert_eq!(member.budgets.current().version, members[0].budgets.current().version);
        }
    }
}
