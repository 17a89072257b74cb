//! The slow log: the slowest calls of the last ten minutes, with their stages. It is only in memory.
//!
//! A call that has taken more than 25 ms is added to a queue beside the monitor's mailbox, which the monitor reads once
//! a second. So a flood of them neither wakes the monitor nor displaces its messages. Of one owner, only some calls of
//! each second are queued (`Usage::is_among_slowest`). If the queue is full, the call is dropped.
//!
//! If the log is full, the owner with the most entries loses its fastest one. So a flood of one owner does not push out
//! the others.
//!
//! The log has the beginning of each call's first key. Whoever shows it must check the permission for that key.

use std::{cmp::Reverse, collections::BTreeMap, sync::Arc, time::Duration};

use actd_store::request::stages::{ByStage, Class, Stage};

const PERIOD: Duration = Duration::from_secs(600);
pub const ENTRIES_MAX: usize = 128;

#[derive(Clone, Debug)]
pub struct SlowCall {
    /// Time since 1970.
    pub ended_at: Duration,
    pub class: Class,
    pub method: String,
    pub owner: String,
    pub key: Vec<u8>,
    pub is_key_truncated: bool,
    pub request_bytes: u64,
    pub response_bytes: u64,
    pub outcome: String,
    pub times: ByStage<Duration>,
    /// The stage that has made the call slow. `None` if it was merely long, or has waited for a budget.
    pub slow_stage: Option<Stage>,
    /// The member that has ended the stage `Replicate`, or 0.
    pub waited_for: u64,
}

impl SlowCall {
    pub fn total(&self) -> Duration {
        self.times.iter().sum()
    }
}

/// The slowest call comes first. Its wait for the client does not count for that, because the client can make it as
/// long as it likes.
#[derive(Clone, Default)]
pub struct SlowLog(pub Vec<Arc<SlowCall>>);

impl SlowLog {
    /// Also removes the calls that are too old.
    pub(super) fn add(&mut self, calls: Vec<SlowCall>, unix_time: Duration) {
        self.0.extend(calls.into_iter().map(Arc::new));
        self.0.retain(|call| call.ended_at.abs_diff(unix_time) < PERIOD);
        self.0.sort_by_key(|call| Reverse(call.total() - call.times[Stage::Client as usize]));
        truncate_fairly(&mut self.0, ENTRIES_MAX, |call| &call.owner);
    }
}

/// Keeps `count` items of a sorted list: the first one of each owner, then the second one of each, and so on. Keeps
/// their order.
pub fn truncate_fairly<T>(items: &mut Vec<T>, count: usize, owner_of: impl Fn(&T) -> &str) {
    let mut counts = BTreeMap::<&str, usize>::new();
    let mut ranks = Vec::new();
    for (position, item) in items.iter().enumerate() {
        let of_owner = counts.entry(owner_of(item)).or_default();
        ranks.push((*of_owner, position));
        *of_owner += 1;
    }
    let mut sorted = ranks.clone();
    sorted.sort_unstable();
    let Some(first_dropped) = sorted.get(count) else { return };
    let mut ranks = ranks.iter();
    items.retain(|_| ranks.next() < Some(first_dropped));
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    pub(crate) fn call(owner: &str, stage: Stage, millis: u64) -> SlowCall {
        SlowCall {
            ended_at: Duration::ZERO,
            class: Class::Write,
            method: "Put".to_owned(),
            owner: owner.to_owned(),
            key: Vec::new(),
            is_key_truncated: false,
            request_bytes: 0,
            response_bytes: 0,
            outcome: "OK".to_owned(),
            times: Stage::ALL.map(|other| Duration::from_millis(if other == stage { millis } else { 0 })),
            slow_stage: Some(stage),
            waited_for: 0,
        }
    }

    #[test]
    fn a_flood_of_one_owner_does_not_push_out_the_others() {
        let mut log = SlowLog::default();
        log.add(vec![call("quiet", Stage::Wal, 30), call("quiet", Stage::Wal, 40)], Duration::ZERO);
        log.add((1_000..2_000).map(|millis| call("flood", Stage::Gate, millis)).collect(), Duration::ZERO);
        let millis = Vec::from_iter(log.0.iter().map(|call| call.total().as_millis()));
        assert_eq!((millis.len(), millis[0], &millis[125..]), (ENTRIES_MAX, 1_999, &[1_874, 40, 30][..]));
        log.add(Vec::new(), PERIOD);
        assert!(log.0.is_empty());
    }
}
