//! The slow log: the slowest calls of the last ten minutes, with their stages. It is only in memory.
//!
//! A call that has taken more than 25 ms is added to a queue beside the monitor's mailbox, which the monitor reads once
//! a second. So a flood of them neither wakes the monitor nor displaces its messages. Of one owner, only some calls of
//! each second are queued (`Usage::is_among_slowest`). If the queue is full, the call is dropped.
//!
//! The slowest calls are mostly victims, which have waited behind others. So the log also has each log entry whose
//! execution alone took more than 25 ms, if this member has proposed it.
//!
//! If the log is full, the owner with the most calls loses its fastest one, and likewise for executions. So a flood of
//! one owner does not push out the others, and victims do not push out culprits.
//!
//! The log has the beginning of each call's first key. Whoever shows it must check the permission for that key.

use std::{cmp::Reverse, collections::BTreeMap, sync::Arc, time::Duration};

use actd_store::{
    apply::SlowEntry,
    request::{
        durations::RequestKind,
        stages::{ByStage, Class, Stage},
    },
};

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
    /// Whether this is only the execution of a request by the applier, and not a whole call.
    pub is_execution: bool,
}

impl SlowCall {
    pub fn of_entry(entry: &SlowEntry<'_>, unix_time: Duration) -> Self {
        // The sizes of other requests could give away the length of a password.
        let shows_size = matches!(entry.kind, RequestKind::Put | RequestKind::Txn | RequestKind::DeleteRange);
        Self {
            ended_at: unix_time,
            class: Class::Write,
            method: format!("{:?}", entry.kind),
            owner: entry.owner.map_or("(member)", |owner| &owner.name).to_owned(),
            key: entry.key.map(|key| key.beginning().to_vec()).unwrap_or_default(),
            is_key_truncated: entry.key.is_some_and(|key| key.is_truncated()),
            request_bytes: if shows_size { entry.bytes as u64 } else { 0 },
            response_bytes: 0,
            outcome: "slow to apply".to_owned(),
            times: Stage::ALL.map(|stage| if stage == Stage::Apply { entry.took } else { Duration::ZERO }),
            slow_stage: None,
            waited_for: 0,
            is_execution: true,
        }
    }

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
        truncate_fairly(&mut self.0, ENTRIES_MAX, |call| (&call.owner, call.is_execution));
    }
}

/// Keeps `count` items of a sorted list: the first one of each group, then the second one of each, and so on. Keeps
/// their order. `group_of` returns the owner of an item, and whether it is an execution.
pub fn truncate_fairly<T>(items: &mut Vec<T>, count: usize, group_of: impl Fn(&T) -> (&str, bool)) {
    let mut counts = BTreeMap::<_, usize>::new();
    let mut ranks = Vec::new();
    for (position, item) in items.iter().enumerate() {
        let in_group = counts.entry(group_of(item)).or_default();
        ranks.push((*in_group, position));
        *in_group += 1;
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
            is_execution: false,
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
