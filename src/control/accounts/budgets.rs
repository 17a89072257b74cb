//! Budgets: how many requests and bytes an owner may send in a second, its weight at full gates, and how many keys and
//! bytes a prefix may have.
//!
//! The member that receives a request checks them, and never the applier. So members that run etcd do not enforce them.
//! [`super::limits_in_force`] decides which values are in force.

use std::{collections::BTreeMap, sync::Arc};

use actd_client::{
    admin::limits::Kind,
    pb::etcdserverpb::{PutRequest, RequestOp, TxnRequest, request_op},
};
use actd_kit::actor::{
    Gate, Permit,
    gate::Reservations,
    tuning::{OwnerBudget, PrefixBudget, Setting, UNLIMITED},
};
use actd_store::{
    apply::ViewCell,
    mvcc::{self, cost, prefix_sizes::prefix_summary, txn},
};
use arc_swap::ArcSwap;

use super::limits_in_force::Limits;

/// The budgets that are in force on this member.
#[derive(Debug, Default)]
pub struct Budgets {
    pub owners: OwnerBudgets,
    pub prefixes: BTreeMap<String, PrefixBudget>,
    /// For each prefix with a budget of keys or bytes.
    in_progress: BTreeMap<String, WritesInProgress>,
}

/// The name under which the budget for all owners is set. Each of them gets that much for itself.
pub const ALL_OWNERS: &str = "*";

/// The values that are set for owners, by name and key.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct OwnerBudgets(pub BTreeMap<String, BTreeMap<String, u64>>);

impl OwnerBudgets {
    /// Returns the budget of an owner. With `uses_default`, the keys that it has not set come from [`ALL_OWNERS`].
    pub fn of(&self, owner: &str, uses_default: bool) -> OwnerBudget {
        let value = |key: &str| {
            let own = self.0.get(owner).and_then(|values| values.get(key));
            let default = self.0.get(ALL_OWNERS).filter(|_| uses_default).and_then(|values| values.get(key));
            own.or(default).copied().filter(|value| *value != UNLIMITED)
        };
        OwnerBudget {
            weight: value("weight").and_then(|weight| weight.try_into().ok()),
            requests_per_second: value("requests_per_second").and_then(|rate| rate.try_into().ok()),
            bytes_per_second: value("bytes_per_second"),
        }
    }
}

/// The writes below a prefix that this member has admitted, but not applied yet.
#[derive(Clone, Debug)]
struct WritesInProgress {
    keys: Reservations,
    bytes: Reservations,
    /// Limits the puts with `ignore_value`. Their value can grow before they are applied, so their reservation can be
    /// too low. Each of them counts as the largest possible value here, and the gate has half of the budget.
    copies: Gate,
    /// See [`Shortage::Reserved`].
    queue: Gate,
}

/// Why a write does not fit into the budget of a prefix.
pub enum Shortage<'a> {
    Full {
        prefix: &'a str,
    },
    /// Writes in progress have reserved the rest. They may not need it, for example if they create the same key. So the
    /// write tries again. `queue` lets only one write at a time do this.
    Reserved {
        queue: &'a Gate,
    },
}

impl Default for WritesInProgress {
    fn default() -> Self {
        let copies = Gate::new("copies", usize::MAX, usize::MAX);
        let queue = Gate::new("reserved_budget", 1, usize::MAX);
        Self { keys: Reservations::default(), bytes: Reservations::default(), copies, queue }
    }
}

/// What the actor publishes about limits and budgets.
#[derive(Default)]
pub struct PublishedBudgets {
    current: ArcSwap<Budgets>,
    limits: ArcSwap<Limits>,
    pub(super) full_prefixes: ArcSwap<Vec<FullPrefix>>,
}

/// A prefix that has refused a write in the last minute.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FullPrefix {
    pub prefix: String,
    /// The owner of the last such write.
    pub owner: String,
}

impl Budgets {
    /// The writes in progress carry over from `previous`.
    fn of(limits: &Limits, previous: &Self) -> Self {
        let mut budgets = Self::default();
        for (Setting { kind, name, key }, value) in limits.values() {
            match (kind, key.as_str(), value) {
                // An owner's own `unlimited` overrides the budget for all owners.
                (Kind::Owner, ..) => _ = budgets.owners.0.entry(name).or_default().insert(key, value),
                (Kind::Actor | Kind::Gate, ..) | (_, _, UNLIMITED) | (_, "show", 0) => {}
                (Kind::Prefix, key, _) => {
                    let budget = budgets.prefixes.entry(name).or_default();
                    match key {
                        "bytes" => budget.bytes = Some(value),
                        "keys" => budget.keys = Some(value),
                        "requests_per_second" => budget.requests_per_second = value.try_into().ok(),
                        "bytes_per_second" => budget.bytes_per_second = Some(value),
                        _ => budget.show = Some(true),
                    }
                }
            }
        }
        for (prefix, budget) in budgets.prefixes.iter().filter(|(_, budget)| budget.bytes.or(budget.keys).is_some()) {
            let writes = previous.in_progress.get(prefix).cloned().unwrap_or_default();
            writes.copies.resize(usize::MAX, budget.bytes.map_or(usize::MAX, |bytes| (bytes / 2) as usize));
            budgets.in_progress.insert(prefix.clone(), writes);
        }
        budgets
    }

    /// Returns whether any prefix has a budget of keys or bytes.
    pub fn limits_sizes(&self) -> bool {
        !self.in_progress.is_empty()
    }

    /// Returns each prefix with its gate for puts with `ignore_value`. Callers must enter the gates in this order.
    pub fn copy_gates(&self) -> Vec<(&str, &Gate)> {
        self.in_progress.iter().map(|(prefix, writes)| (prefix.as_str(), &writes.copies)).collect()
    }

    /// Returns a prefix whose budget a request would exceed. `growth` returns what the request adds to a prefix.
    pub fn exceeded_prefix(&self, view: &mvcc::View, growth: impl Fn(&mvcc::View, &[u8]) -> Growth) -> Option<&str> {
        let is_exceeded = |(prefix, budget): &(&String, &PrefixBudget)| {
            growth(view, prefix.as_bytes()).exceeds(Growth::default(), view, prefix, budget)
        };
        self.prefixes.iter().find(is_exceeded).map(|(prefix, _)| prefix.as_str())
    }

    /// Reserves the growth of a request until the permits are dropped.
    pub fn reserve(
        &self,
        view: &ViewCell,
        growth: impl Fn(&mvcc::View, &[u8]) -> Growth,
    ) -> Result<Vec<Permit>, Shortage<'_>> {
        let mut permits = Vec::new();
        for (prefix, writes) in &self.in_progress {
            let budget = &self.prefixes[prefix];
            let current = view.load();
            let growth = growth(&current.kv, prefix.as_bytes());
            if growth.bytes == 0 {
                continue;
            }
            if growth.exceeds(Growth::default(), &current.kv, prefix, budget) {
                return Err(Shortage::Full { prefix });
            }
            let (keys_permit, keys) = writes.keys.reserve(growth.keys);
            let (bytes_permit, bytes) = writes.bytes.reserve(growth.bytes);
            permits.extend([keys_permit, bytes_permit]);
            let others = Growth { keys, bytes, ..Growth::default() };
            if growth.exceeds(others, &view.load().kv, prefix, budget) {
                return Err(Shortage::Reserved { queue: &writes.queue });
            }
        }
        Ok(permits)
    }
}

impl PublishedBudgets {
    pub fn current(&self) -> arc_swap::Guard<Arc<Budgets>> {
        self.current.load()
    }

    pub fn limits(&self) -> Arc<Limits> {
        self.limits.load_full()
    }

    pub(super) fn publish(&self, limits: Limits) {
        self.current.store(Budgets::of(&limits, &self.current()).into());
        self.limits.store(limits.into());
    }

    pub fn full_prefixes(&self) -> Vec<FullPrefix> {
        self.full_prefixes.load().to_vec()
    }
}

/// What a request can add to a prefix.
#[derive(Clone, Copy, Default)]
pub struct Growth {
    keys: u64,
    bytes: u64,
    /// The number of puts with `ignore_value`.
    pub copied_values: u64,
}

impl Growth {
    /// Returns whether the prefix would exceed its budget with this growth and that of `others`.
    fn exceeds(self, others: Self, view: &mvcc::View, prefix: &str, budget: &PrefixBudget) -> bool {
        if self.bytes == 0 {
            return false;
        }
        let stored = prefix_summary(&view.index, prefix.as_bytes());
        let total = self.combine(others, u64::saturating_add);
        budget.bytes.is_some_and(|bytes| stored.stored_bytes() + total.bytes > bytes)
            || budget.keys.is_some_and(|keys| self.keys > 0 && stored.live_keys as u64 + total.keys > keys)
    }

    fn combine(self, other: Self, combine: fn(u64, u64) -> u64) -> Self {
        Self {
            keys: combine(self.keys, other.keys),
            bytes: combine(self.bytes, other.bytes),
            copied_values: combine(self.copied_values, other.copied_values),
        }
    }

    pub fn of_put(view: &mvcc::View, prefix: &[u8], put: &PutRequest) -> Self {
        if !put.key.starts_with(prefix) {
            return Self::default();
        }
        let stored_bytes = cost::row_bytes(view, &put.key);
        Self {
            keys: (stored_bytes == 0).into(),
            bytes: txn::put_cost(put) + if put.ignore_value { stored_bytes } else { 0 },
            copied_values: put.ignore_value.into(),
        }
    }

    /// Adds up the puts of each branch, and returns the larger sums.
    pub fn of_txn(view: &mvcc::View, prefix: &[u8], txn: &TxnRequest) -> Self {
        let of_op = |op: &RequestOp| match &op.request {
            Some(request_op::Request::RequestPut(put)) => Self::of_put(view, prefix, put),
            Some(request_op::Request::RequestTxn(txn)) => Self::of_txn(view, prefix, txn),
            _ => Self::default(),
        };
        let add = |a: Self, b: Self| a.combine(b, u64::saturating_add);
        let of_branch = |ops: &[RequestOp]| ops.iter().map(of_op).fold(Self::default(), add);
        of_branch(&txn.success).combine(of_branch(&txn.failure), u64::max)
    }
}
