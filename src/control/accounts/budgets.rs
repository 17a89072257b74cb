//! Budgets: how many requests and bytes an owner may send in a second, its weight at full gates, and how many keys and
//! bytes a prefix may have.
//!
//! The member that receives a request checks them, and never the applier. So members that run etcd do not enforce them.
//! [`super::limits`] decides which values are in force.

use std::{collections::BTreeMap, sync::Arc};

use actd_client::{
    admin::limits::Kind,
    pb::etcdserverpb::{PutRequest, RequestOp, TxnRequest, request_op},
};
use actd_kit::actor::tuning::{OwnerBudget, PrefixBudget, Setting, UNLIMITED};
use actd_store::mvcc::{self, prefix_sizes::prefix_summary, txn};
use arc_swap::ArcSwap;

use super::limits::Limits;

/// The budgets that are in force on this member.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Budgets {
    pub owners: BTreeMap<String, OwnerBudget>,
    pub prefixes: BTreeMap<String, PrefixBudget>,
}

/// What the actor publishes about limits and budgets.
#[derive(Default)]
pub struct PublishedBudgets {
    current: ArcSwap<Budgets>,
    limits: ArcSwap<Limits>,
    pub(super) full_prefixes: ArcSwap<Vec<(String, String)>>,
}

impl Budgets {
    fn of(limits: &Limits) -> Self {
        let mut budgets = Self::default();
        for (Setting { kind, name, key }, value) in limits.values() {
            match (kind, key.as_str(), value) {
                (Kind::Actor | Kind::Gate, ..) | (_, _, UNLIMITED) | (_, "show", 0) => {}
                (Kind::Owner, key, _) => {
                    let budget = budgets.owners.entry(name).or_default();
                    match key {
                        "weight" => budget.weight = value.try_into().ok(),
                        "requests_per_second" => budget.requests_per_second = value.try_into().ok(),
                        _ => budget.bytes_per_second = Some(value),
                    }
                }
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
        budgets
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
}

impl PublishedBudgets {
    pub fn current(&self) -> arc_swap::Guard<Arc<Budgets>> {
        self.current.load()
    }

    pub fn limits(&self) -> Arc<Limits> {
        self.limits.load_full()
    }

    pub(super) fn publish(&self, limits: Limits) {
        self.current.store(Budgets::of(&limits).into());
        self.limits.store(limits.into());
    }

    /// Returns the prefixes that have refused a write in the last minute, each with the owner of the last such write.
    pub fn full_prefixes(&self) -> Vec<(String, String)> {
        self.full_prefixes.load().to_vec()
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

    /// Adds up the puts of each branch, and returns the larger sums.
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
