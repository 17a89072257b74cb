//! Measures how much work waits for each part of the member, and how much each part has done in the last seconds. These
//! numbers are no diagnosis: work also waits for a part that waits for another one. See `problems::slowness`.
//!
//! - **The bottleneck** is the part where most work waits, averaged over a few seconds. Log entries
//!   are counted by what they wait for: this member's disk, the member that completes a quorum, or the applier. Data
//!   that clients do not read counts as waiting for `clients`.

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, Instant},
};

use actd_kit::actor::tuning::ActorState;
use actd_replica::raft::{CurrentState, Inspection};
use actd_store::{apply::View, cluster::ids::hex};

use super::counters::EarlierCounters;

/// Interval between two measurements of the waiting work while the member is busy.
pub(crate) const SAMPLE_INTERVAL: Duration = Duration::from_millis(100);
pub(crate) const SAMPLES_PER_SECOND: usize = 10;
/// A member is busy if work waits, or if it has this many calls or log entries per second. It then counts as busy for
/// [`BUSY_TIME`].
const BUSY_RATE_MIN: f64 = 100.0;
const BUSY_TIME: Duration = Duration::from_secs(1);
/// Weight of a new sample in the moving average of waiting work. With ten samples per second, the average covers about
/// three seconds.
const SAMPLE_WEIGHT: f64 = 0.03;
/// An actor counts as the bottleneck only if at least this many requests, entries or messages wait for it on average.
/// Smaller numbers are normal on every member.
pub(crate) const BOTTLENECK_WAITING_MIN: f64 = 0.5;

/// The name of the clients in lists of actors. Responses and events that the clients have not read yet count as work
/// that waits for them.
pub const CLIENTS: &str = "clients";

/// The statistics at one moment.
#[derive(Clone, Debug, Default)]
pub struct Sample {
    /// Name, number of queued messages and state of each actor.
    pub actors: Vec<(&'static str, u64, ActorState)>,
    /// Number of responses and watchers that wait until their clients read.
    pub unread: u64,
    /// By how many revisions the slowest watcher is behind.
    pub watch_lag: u64,
    /// Number of gRPC calls since the process started.
    pub calls: u64,
    /// Whether requests wait at a gate.
    pub is_gate_full: bool,
}

/// The load of the last seconds.
#[derive(Clone, Debug, Default)]
pub struct Load {
    /// The average amount of work that waits for each actor. The entry [`CLIENTS`] is for data that clients have not
    /// read yet.
    pub waiting: BTreeMap<&'static str, f64>,
    /// The sum of all samples since the last call of [`Load::take_longest_wait`], and their number.
    sample_sums: (BTreeMap<&'static str, u64>, u64),
    /// The last two copies of the counters, the older one first.
    earlier_copies: [Option<Arc<EarlierCounters>>; 2],
    /// Since this time, at least one watcher has always been behind the newest revision. `None` if no watcher is
    /// behind.
    lagging_since: Option<Instant>,
    /// The state of raft at the last sample. `None` if raft did not respond in time.
    pub inspection: Option<Inspection>,
    /// The actors that were paused at the last sample.
    pub(super) paused_actors: Vec<String>,
    /// The time of the last sample, and the sum of calls and applied log entries until then.
    last_activity: Option<(Instant, u64)>,
    /// When the member was last seen to be busy.
    busy_at: Option<Instant>,
}

impl Load {
    /// Adds a sample, and returns whether the member is busy. The next sample is then due after [`SAMPLE_INTERVAL`], and
    /// otherwise after a second.
    pub(super) fn add(&mut self, measured: &Sample, raft: &CurrentState, view: &View, now: Instant) -> bool {
        let mut sample: BTreeMap<_, _> = measured.actors.iter().map(|(name, depth, _)| (*name, *depth)).collect();
        // Changes wait for the backup's next tick, but no request waits for them.
        sample.remove("backup");
        // For the applier and the log writer, count entries instead of messages, because a message contains many
        // entries.
        sample.insert("apply", raft.commit.saturating_sub(view.applied_index));
        if let Some(inspection) = &self.inspection {
            let is_voter = |id| view.members.get(id).is_some_and(|member| !member.is_learner);
            let waits = count_waiting_entries(inspection, raft.last_index, is_voter);
            if let Some(waiting) = waits.disk {
                sample.insert("wal", waiting);
            }
            if let Some((id, waiting)) = waits.member
                && let Some(peer) = sample.get_mut(format!("peer-{}", hex(id)).as_str())
            {
                *peer = waiting;
            }
        }
        sample.insert(CLIENTS, measured.unread);
        let is_busy = self.add_measurement(sample, view.applied_index + measured.calls, now);
        let is_lagging = measured.watch_lag > 0;
        self.lagging_since = self.lagging_since.or(Some(now)).filter(|_| is_lagging);
        let paused = measured.actors.iter().filter(|(.., state)| *state == ActorState::Paused);
        self.paused_actors = paused.map(|(name, ..)| (*name).to_owned()).collect();
        is_busy || self.inspection.is_none() || is_lagging || measured.is_gate_full
    }

    pub(super) fn add_counters(&mut self, counters: Arc<EarlierCounters>) {
        self.earlier_copies = [self.earlier_copies[1].take(), Some(counters)];
    }

    /// Adds a measurement, and returns whether the member is busy. `activity` is the sum of all calls and applied entries.
    fn add_measurement(&mut self, sample: BTreeMap<&'static str, u64>, activity: u64, now: Instant) -> bool {
        let (last_at, last_activity) = self.last_activity.replace((now, activity)).unwrap_or((now, activity));
        let elapsed = (now - last_at).max(SAMPLE_INTERVAL);
        if !self.is_busy(last_at) {
            // A quiet member takes only one sample a second. Count the skipped samples as empty.
            let left_out = (elapsed.div_duration_f64(SAMPLE_INTERVAL).round() as usize).min(SAMPLES_PER_SECOND) - 1;
            (0..left_out).for_each(|_| self.add_sample(&BTreeMap::new()));
        }
        let rate = activity.saturating_sub(last_activity) as f64 / elapsed.as_secs_f64();
        if rate >= BUSY_RATE_MIN || sample.values().any(|waiting| *waiting > 0) {
            self.busy_at = Some(now);
        }
        self.add_sample(&sample);
        self.is_busy(now)
    }

    fn is_busy(&self, now: Instant) -> bool {
        self.busy_at.is_some_and(|at| now < at + BUSY_TIME)
    }

    fn add_sample(&mut self, sample: &BTreeMap<&'static str, u64>) {
        for (part, waiting) in sample {
            self.waiting.entry(part).or_default();
            *self.sample_sums.0.entry(part).or_default() += waiting;
        }
        self.sample_sums.1 += 1;
        for (part, average) in &mut self.waiting {
            *average += SAMPLE_WEIGHT * (sample.get(part).copied().unwrap_or(0) as f64 - *average);
        }
        // Remove actors that no longer exist, for example those for removed members.
        self.waiting.retain(|part, average| sample.contains_key(part) || *average > 0.01);
    }

    /// Returns the name of the actor for which most work waits, and the amount of this work. The name is [`CLIENTS`] if
    /// most work waits for clients. Returns `None` if hardly any work waits.
    pub fn bottleneck(&self) -> Option<(&'static str, f64)> {
        let largest = self.waiting.iter().max_by(|a, b| a.1.total_cmp(b.1));
        largest.map(|(part, average)| (*part, *average)).filter(|(_, average)| *average >= BOTTLENECK_WAITING_MIN)
    }

    /// Returns the name of the actor for which most work has waited since the last call, and the average amount of this
    /// work. The name can be [`CLIENTS`].
    pub(super) fn take_longest_wait(&mut self) -> Option<(&'static str, f64)> {
        let (sums, count) = std::mem::take(&mut self.sample_sums);
        let (part, sum) = sums.into_iter().max_by_key(|(_, sum)| *sum)?;
        Some((part, sum as f64 / count as f64))
    }

    /// Returns for how long at least one watcher has been behind the newest revision.
    pub fn watch_lag(&self, now: Instant) -> Duration {
        self.lagging_since.map_or(Duration::ZERO, |since| now.saturating_duration_since(since))
    }

    /// Returns the counters of a few seconds ago.
    pub fn earlier_counters(&self) -> Option<&EarlierCounters> {
        self.earlier_copies.iter().find_map(Option::as_deref)
    }

    /// Returns up to which index the log of the member `id` matches the leader's log. Only the leader knows this.
    pub fn matched_index(&self, id: u64) -> Option<u64> {
        self.inspection.as_ref()?.progress.iter().find(|progress| progress.id == id).map(|progress| progress.matched)
    }
}

/// On the leader: how many log entries wait for its own disk, and how many for another member.
#[derive(Debug, Default, PartialEq, Eq)]
struct WaitingEntries {
    /// Entries that wait for the disk of this member. `None` if this member does not lead.
    disk: Option<u64>,
    /// The id of the slowest member that is needed for a quorum, and the number of entries that wait for that member.
    member: Option<(u64, u64)>,
}

fn count_waiting_entries(raft: &Inspection, last_index: u64, is_voter: impl Fn(u64) -> bool) -> WaitingEntries {
    let Some(own_progress) = raft.progress.iter().find(|progress| progress.id == raft.id) else {
        return WaitingEntries::default();
    };
    let others = raft.progress.iter().filter(|progress| progress.id != raft.id && is_voter(progress.id));
    let mut others: Vec<(u64, u64)> = others.map(|progress| (progress.matched, progress.id)).collect();
    others.sort_unstable_by(|a, b| b.cmp(a));
    // A quorum consists of this member and `needed_count` others.
    let needed_count = others.len().div_ceil(2);
    let last_needed = needed_count.checked_sub(1).map(|index| others[index]);
    WaitingEntries {
        disk: Some(last_index.saturating_sub(own_progress.matched)),
        member: last_needed.map(|(matched, id)| (id, own_progress.matched.saturating_sub(matched))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_member_is_busy_while_work_waits_or_calls_are_frequent() {
        let (mut state, start) = (Load::default(), Instant::now());
        let mut measure = |ms, waiting, activity| {
            state.add_measurement(BTreeMap::from([("wal", waiting)]), activity, start + Duration::from_millis(ms))
        };
        assert!(!measure(0, 0, 5000) && !measure(1000, 0, 5099));
        assert!(measure(2000, 0, 5199), "100 calls in a second");
        assert!(measure(2900, 0, 5199) && !measure(3000, 0, 5199));
        assert!(measure(4000, 10, 5199), "work waits");
        assert!(state.waiting["wal"] < 10.0 * 2.0 * SAMPLE_WEIGHT, "one sample does not stand for a whole second");
    }
    use actd_replica::raft::Progress;

    #[test]
    fn the_part_where_most_work_waits_is_the_bottleneck() {
        let mut state = Load::default();
        let sample = |wal, apply| BTreeMap::from([("wal", wal), ("apply", apply)]);
        (0..100).for_each(|_| state.add_sample(&sample(0, 0)));
        assert_eq!(state.bottleneck(), None);
        (0..10).for_each(|_| state.add_sample(&sample(3, 50)));
        assert_eq!(state.bottleneck().map(|(part, _)| part), Some("apply"), "the bottleneck is found within a second");
        (0..100).for_each(|_| state.add_sample(&sample(30, 1)));
        let (part, waiting) = state.bottleneck().unwrap();
        assert!(part == "wal" && (28.0..30.0).contains(&waiting), "{part} {waiting}");
        // An actor that no longer exists is removed.
        (0..400).for_each(|_| state.add_sample(&BTreeMap::from([("apply", 0)])));
        assert_eq!(state.waiting.keys().collect::<Vec<_>>(), [&"apply"]);
    }

    #[test]
    fn entries_wait_for_the_member_that_completes_a_quorum() {
        let progress = |id, matched| Progress { id, matched, next: 0, state: "", silent_ticks: 0, stalled_ticks: 0 };
        let waits = |progress: Vec<Progress>| {
            let raft = Inspection { id: 1, term: 1, vote: 1, commit: 1, leader: 1, progress, ..Inspection::default() };
            count_waiting_entries(&raft, 100, |id| id < 9)
        };
        let waiting = |disk, member| WaitingEntries { disk: Some(disk), member };
        assert_eq!(waits(vec![progress(1, 90)]), waiting(10, None));
        assert_eq!(waits(vec![progress(1, 100), progress(2, 40)]), waiting(0, Some((2, 60))));
        let three = vec![progress(1, 95), progress(2, 10), progress(3, 80), progress(9, 0)];
        assert_eq!(waits(three), waiting(5, Some((3, 15))), "the slower member is not needed, nor is the learner");
        let five = vec![progress(1, 9), progress(2, 8), progress(3, 7), progress(4, 6), progress(5, 5)];
        assert_eq!(waits(five).member, Some((3, 2)));
        assert_eq!(waits(Vec::new()), WaitingEntries::default(), "this member does not lead");
    }
}
