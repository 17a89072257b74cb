//! Predicts which branch of a transaction will run. A transaction that runs a cheap branch then need not wait at the
//! gates as if it ran its expensive one.
//!
//! The prediction evaluates the compares on the newest view. It can be wrong if another write is applied first. The
//! long branch then runs without having waited at the gates. So after a wrong prediction, predictions pause, and each
//! transaction is admitted with the cost of its longer branch.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use actd_client::pb::etcdserverpb::TxnRequest;
use actd_store::{
    mvcc::{cost::Cost, range::ReadLimits, txn},
    storage::Fetch,
};
use arc_swap::ArcSwapOption;

use super::{
    plan::{Plan, long_work_bytes},
    responses,
};
use crate::node::{KeyRequest, LocalMember};

/// The compares run on the thread of the connection, so they may visit only a few keys. If they need the disk, there is
/// no prediction.
const COMPARE_LIMITS: ReadLimits = ReadLimits { keys: 8, bytes: usize::MAX };
/// After a wrong prediction, predictions pause for the duration of the mispredicted transaction, times this factor.
const PAUSE_FACTOR: u32 = 10;

#[derive(Default)]
pub(super) struct Predictions {
    paused_until: ArcSwapOption<Instant>,
}

impl Predictions {
    /// Pauses the predictions after a wrong one, whose transaction has taken the time `took`.
    pub(super) fn note_wrong(&self, took: Duration) {
        let until = Arc::new(Instant::now() + PAUSE_FACTOR * took);
        self.paused_until.rcu(|current| match current {
            // A short transaction must not end the pause that a long one has caused.
            Some(current) if *current > until => Some(current.clone()),
            _ => Some(until.clone()),
        });
    }

    fn are_paused(&self) -> bool {
        match self.paused_until.load().as_deref() {
            Some(until) => Instant::now() < *until,
            None => false,
        }
    }
}

#[derive(Clone, Copy)]
pub(super) struct ShortBranch {
    /// The expected result of the compares.
    pub succeeded: bool,
    pub cost: Cost,
}

/// Returns the branch that a transaction will probably run, if that one is short and the other one is long.
pub(super) fn predict(local: &LocalMember, plan: &Plan<'_>) -> Option<ShortBranch> {
    let Some(KeyRequest::Txn(request)) = plan.keys else { return None };
    if !is_long(local, &plan.cost) || local.limits().predictions.are_paused() {
        return None;
    }
    let view = &local.view().load().kv;
    // A transaction without branches only evaluates the compares.
    let compares = TxnRequest { compare: request.compare.clone(), ..TxnRequest::default() };
    let evaluated = txn::txn_read_only(view, &**local.storage(), COMPARE_LIMITS, Fetch::Memory, &compares);
    let Ok((response, _)) = evaluated else { return None };
    let cost = Cost::of_branch(view, request, response.succeeded);
    if is_long(local, &cost) {
        return None;
    }
    Some(ShortBranch { succeeded: response.succeeded, cost })
}

/// Returns whether a write with this cost keeps the applier busy, or has a long response.
fn is_long(local: &LocalMember, cost: &Cost) -> bool {
    long_work_bytes(cost).is_some() || responses::is_long(local, cost.response_bytes as usize)
}
