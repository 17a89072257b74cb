//! Measures at each tick how far the followers are behind, and records the result in the statistics of each follower's
//! `peer` actor.
//!
//! A `peer` actor passes its messages to the kernel at once, so the actor looks idle even if its link is far too slow.
//! Only raft sees what has not been acknowledged. So raft marks the actor as busy while its follower answers but is
//! late, or has a full window (the limit on unacknowledged appends). Raft cannot tell whether the link or the disk of
//! that member is slow. The statistics of that member's `wal` actor show whether it is the disk.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
    time::{Duration, Instant},
};

use actd_kit::actor::{Stats, stopwatch::Reason};

/// A follower is late if an entry has been unacknowledged for this long. This is longer than a network round trip
/// around the world plus a disk sync.
const LATE: Duration = Duration::from_millis(500);
/// Limit on the stored samples of the log's last index. At the limit, every second sample is dropped. Samples pile up
/// only while a follower acknowledges nothing or is far behind.
const SAMPLES_MAX: usize = 1024;

/// How far a follower is behind the leader. Only the leader knows this; other members report zeros.
#[derive(Clone, Copy, Debug, Default)]
pub struct Backlog {
    pub unacknowledged_bytes: usize,
    pub lag_entries: u64,
    /// The age of the oldest entry that the follower has not acknowledged.
    pub lag: Duration,
    /// Whether the follower answers, and does not wait for a snapshot.
    pub takes_entries: bool,
    /// The total time in which entries could not be sent, because the follower had too many unacknowledged appends.
    pub window_full_time: Duration,
}

/// The leader's view of one follower.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Flow {
    pub matched: u64,
    pub unacknowledged_bytes: usize,
    /// Whether the follower answers, and does not wait for a snapshot.
    pub takes_entries: bool,
    /// Whether entries cannot be sent, because the follower has too many unacknowledged appends.
    pub is_window_full: bool,
    /// Whether entries cannot be sent, because the follower has reached the knob `unacknowledged_bytes`.
    pub is_at_limit: bool,
}

#[derive(Default)]
pub(super) struct Backlogs {
    pub by_member: BTreeMap<u64, Backlog>,
    /// The log's last index at earlier ticks, the oldest first. The samples give the age of an unacknowledged entry. A
    /// sample is kept until all followers have acknowledged its index.
    samples: VecDeque<Sample>,
    updated_at: Option<Instant>,
}

/// The end of the log at an earlier tick.
#[derive(Clone, Copy)]
struct Sample {
    time: Instant,
    last_index: u64,
}

impl Backlogs {
    /// Updates the backlog and the statistics of each peer. `flow_of` returns the state of the replication to the peer
    /// with the given id, or `None` unless this member is the leader of that peer.
    pub(super) fn update(
        &mut self,
        peers: &[(u64, Arc<Stats>)],
        flow_of: impl Fn(u64) -> Option<Flow>,
        last_index: u64,
        now: Instant,
    ) {
        let last_update = self.updated_at.unwrap_or(now);
        self.updated_at = Some(now);
        self.add_sample(last_index, now);
        self.by_member.retain(|id, _| peers.iter().any(|(peer, _)| peer == id));

        let mut matched_by_all = last_index;
        for (id, stats) in peers {
            // Only the leader knows what a peer lacks. On other members, each peer counts as up to date.
            let flow = flow_of(*id).unwrap_or(Flow { matched: last_index, ..Flow::default() });
            matched_by_all = matched_by_all.min(flow.matched);
            let lag = self.age_of_entry_after(flow.matched, now);

            let backlog = self.by_member.entry(*id).or_default();
            backlog.unacknowledged_bytes = flow.unacknowledged_bytes;
            backlog.takes_entries = flow.takes_entries;
            backlog.lag_entries = last_index.saturating_sub(flow.matched);
            backlog.lag = lag;
            if flow.is_window_full {
                backlog.window_full_time += now - last_update;
            }

            // Mark the peer as busy only if it takes entries. A member that is down is late, too, but is no bottleneck.
            let is_late = flow.is_window_full || lag >= LATE;
            stats.set_busy(Reason::Job, flow.takes_entries && is_late, || now);
            let knob = stats.knob("unacknowledged_bytes");
            knob.set_used(flow.unacknowledged_bytes as f64);
            knob.set_waiting(flow.takes_entries && flow.is_at_limit, now);
        }
        self.samples.retain(|sample| sample.last_index > matched_by_all);
    }

    /// Returns the time since the log was first seen to extend beyond `index`, or zero if it does not.
    fn age_of_entry_after(&self, index: u64, now: Instant) -> Duration {
        match self.samples.iter().find(|sample| sample.last_index > index) {
            Some(sample) => now - sample.time,
            None => Duration::ZERO,
        }
    }

    fn add_sample(&mut self, last_index: u64, now: Instant) {
        if self.samples.len() >= SAMPLES_MAX {
            self.samples = self.samples.iter().copied().step_by(2).collect();
        }
        let has_log_grown = self.samples.back().is_none_or(|newest| newest.last_index < last_index);
        if has_log_grown {
            self.samples.push_back(Sample { time: now, last_index });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_peer_is_busy_while_its_member_answers_but_is_late() {
        let peers =
            [(2, "peer-2"), (3, "peer-3"), (4, "peer-4")].map(|(id, name)| (id, Arc::new(Stats::new(name, &[], 1, 1))));
        let mut backlogs = Backlogs::default();
        let start = Instant::now();
        let at = |tick: u64| start + Duration::from_millis(100 * tick);
        for tick in 1..=240 {
            // Member 2 keeps up, 3 gets half of the entries, and 4 is down.
            let matched = |id: u64| [tick, tick / 2, 0][id as usize - 2];
            let flow_of = |id| Some(Flow { matched: matched(id), takes_entries: id != 4, ..Flow::default() });
            backlogs.update(&peers, flow_of, tick, at(tick));
        }
        assert_eq!([2, 3, 4].map(|id| backlogs.by_member[&id].lag.as_millis()), [0, 11_900, 23_900]);
        backlogs.update(&peers, |_| None, 240, at(241));
        assert_eq!(peers.map(|(_, stats)| stats.busy_time(at(1000)).as_secs()), [0, 23, 0]);
        assert!(backlogs.by_member.values().all(|backlog| backlog.lag.is_zero()));
    }
}
