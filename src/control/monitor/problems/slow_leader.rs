//! Decides when a slow leader hands over to another voter.
//!
//! Each member measures its [`Speed`] once a second, and the others get it with its report every 4 s. A leader hands over if
//! one of its delays has been several times that of a quorum of other voters for some seconds. This time is longer than the age
//! of their reports, so nobody moves if all become slow at once. A member that runs etcd reports nothing, and never counts as fast.
//!
//! While nobody waits for a slow disk of the leader, it hands over only after a minute: the change would stop its own clients.
//!
//! A leader may be slow because it leads. So the whole cluster hands over at most once in ten minutes, unless the former leader
//! restarts and forgets it. An applier that hangs is the exception: no lease ends under such a leader, so any healthy voter is better.

use std::time::Duration;

use actd_client::admin::problems::{LEADER_WAS_SLOW, ProblemKind, STORE_DAMAGED, WRITES_PAUSED};
use actd_replica::peer::Speed;

use super::{MemberObservation, Observation, detector::STORE_SYNC_TIME_MAX};

/// A leader counts as slow if its delay is at least this many times that of the others.
const SLOWER_TIMES: u64 = 4;
/// Minimum time from one hand-over to the next, and from a failed attempt to the next.
const HAND_OVER_PAUSE: Duration = Duration::from_secs(600);
pub(super) const ATTEMPT_PAUSE: Duration = Duration::from_secs(60);
/// A leader that is slow, but delays nobody, hands over after so many observations in a row.
const UNNOTICED_OBSERVATIONS: u32 = 60;
/// How long a hand-over is shown as a problem.
const SHOWN_TIME: Duration = Duration::from_secs(3600);

/// One way in which a leader can be slow.
struct Cause {
    name: &'static str,
    delay_ms: fn(&Speed) -> Option<u64>,
    /// Shorter delays are not worth a change of the leader.
    delay_ms_min: u64,
    /// The leader must be slow in so many observations in a row.
    observations: u32,
    delays_clients: fn(&Observation) -> bool,
}

const CAUSES: [Cause; 3] = [
    Cause {
        name: "a sync of its log",
        delay_ms: |speed| speed.log_ms,
        delay_ms_min: 50,
        observations: 6,
        delays_clients: |now| !now.applies_before_sync,
    },
    Cause {
        name: "a write to its store",
        delay_ms: |speed| speed.store_ms,
        delay_ms_min: 1000,
        observations: 6,
        delays_clients: |now| applier_delay(now).as_secs() > 0,
    },
    Cause {
        name: "a round trip to a quorum",
        delay_ms: |speed| speed.network_ms,
        delay_ms_min: 50,
        // Round trips are measured only every 4 s, so their reports can be twice as old as those of the other delays.
        observations: 10,
        delays_clients: |_| true,
    },
];

/// Returns for how long the applier has been busy with one batch. A slow write of the store counts only if the applier
/// waits for it, or if the operator has turned off `unsynced_bytes`.
fn applier_delay(now: &Observation) -> Duration {
    let waits_for_store = now.is_store_full || !now.applies_before_sync;
    if waits_for_store { now.apply_time.max(now.store_sync_time) } else { now.apply_time }
}

#[derive(Default)]
pub(crate) struct SlowLeader {
    /// The speed of this member.
    pub speed: Speed,
    /// The values of the last observation.
    log_syncs: (u64, Duration),
    commit: u64,
    /// For each of [`CAUSES`], the number of observations in a row in which this leader was slow.
    slow_observations: [u32; CAUSES.len()],
    last_attempt: Option<Attempt>,
}

struct Attempt {
    uptime: Duration,
    to: u64,
    details: String,
    has_succeeded: bool,
}

impl SlowLeader {
    /// Returns the member to which this one should hand over now.
    pub(crate) fn update(&mut self, now: &Observation) -> Option<u64> {
        let measured = self.measure(now);
        let mut must_wait = now.members.iter().any(|member| member.is_connected && member.speed.has_handed_over);
        self.speed = Speed { log_ms: measured.log_ms.or(self.speed.log_ms), ..measured };
        if let Some(attempt) = &mut self.last_attempt {
            let age = now.uptime.saturating_sub(attempt.uptime);
            attempt.has_succeeded |= age < ATTEMPT_PAUSE && now.leader == attempt.to;
            self.speed.has_handed_over = attempt.has_succeeded && age < HAND_OVER_PAUSE;
            must_wait |= self.speed.has_handed_over || age < ATTEMPT_PAUSE;
        }
        let commit = std::mem::replace(&mut self.commit, now.commit);
        let hangs = applier_delay(now) >= STORE_SYNC_TIME_MAX;
        let fast_min = if hangs { 1 } else { quorum(now) };
        if now.leader != now.own_id || must_wait && !hangs {
            self.slow_observations = Default::default();
            return None;
        }
        for (cause, count) in CAUSES.iter().zip(&mut self.slow_observations) {
            let Some(own_ms) = (cause.delay_ms)(&measured) else { continue };
            let delays = other_voters(now).filter_map(|member| Some((member, (cause.delay_ms)(&member.speed)?)));
            let fast: Vec<_> = delays.filter(|(_, ms)| *ms <= own_ms / SLOWER_TIMES).collect();
            *count = if own_ms >= cause.delay_ms_min && fast.len() >= fast_min { *count + 1 } else { 0 };
            let able =
                fast.into_iter().filter(|(member, _)| can_lead(member, commit) && (hangs || !is_damaged(member)));
            let observations = if (cause.delays_clients)(now) { cause.observations } else { UNNOTICED_OBSERVATIONS };
            if *count >= observations
                && let Some((best, best_ms)) = able.min_by_key(|(member, _)| total_ms(&member.speed))
                && total_ms(&best.speed) < total_ms(&self.speed)
            {
                let (own, other) = (now.name_of(now.own_id), &best.name);
                let details = format!("{own} needed {own_ms} ms for {}, {other} only {best_ms} ms", cause.name);
                tracing::warn!(to = other, "transferring leadership, because this member is slow: {details}");
                self.last_attempt = Some(Attempt { uptime: now.uptime, to: best.id, details, has_succeeded: false });
                *count = 0;
                return Some(best.id);
            }
        }
        None
    }

    /// Returns the delays since the last observation.
    fn measure(&mut self, now: &Observation) -> Speed {
        let (count, time) = std::mem::replace(&mut self.log_syncs, now.log_syncs);
        let sync_time = now.log_syncs.1.saturating_sub(time).checked_div((now.log_syncs.0 - count) as u32);
        let unfinished = Some(now.log_write_time).filter(|time| time.as_secs() > 0);
        let mut round_trips: Vec<_> = other_voters(now).filter_map(|member| member.round_trip).collect();
        round_trips.sort_unstable();
        let to_quorum = quorum(now).checked_sub(2).and_then(|position| round_trips.get(position).copied());
        let ms = |time: Duration| time.as_millis() as u64;
        Speed {
            log_ms: sync_time.max(unfinished).map(ms),
            store_ms: Some(ms(now.store_sync_time.max(now.apply_time))),
            network_ms: to_quorum.map(ms),
            has_handed_over: false,
        }
    }

    pub(crate) fn problem(&self, now: &Observation) -> Option<(&'static ProblemKind, String)> {
        let attempt = self.last_attempt.as_ref().filter(|attempt| attempt.has_succeeded)?;
        (now.uptime < attempt.uptime + SHOWN_TIME).then(|| (&LEADER_WAS_SLOW, attempt.details.clone()))
    }
}

/// Returns the other voters that have answered their last probe.
pub(super) fn other_voters(now: &Observation) -> impl Iterator<Item = &MemberObservation> {
    let others = now.members.iter().filter(|member| member.id != now.own_id && !member.is_learner);
    others.filter(|member| member.is_connected && member.round_trip.is_some())
}

fn quorum(now: &Observation) -> usize {
    now.members.iter().filter(|member| !member.is_learner).count() / 2 + 1
}

/// Whether the member has the log up to `commit`, and accepts writes.
pub(super) fn can_lead(member: &MemberObservation, commit: u64) -> bool {
    member.matched >= Some(commit) && !member.is_disk_full && !member.problems.iter().any(|id| id == WRITES_PAUSED.id)
}

pub(super) fn is_damaged(member: &MemberObservation) -> bool {
    member.problems.iter().any(|id| id == STORE_DAMAGED.id)
}

fn total_ms(speed: &Speed) -> u64 {
    CAUSES.iter().filter_map(|cause| (cause.delay_ms)(speed)).fold(0, u64::saturating_add)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    /// Observes member 1, which leads two fast ones, once a second. `change` also gets the second. Returns the second and the
    /// target of each hand-over, and the problem at the end.
    fn run(seconds: u32, change: impl Fn(&mut Observation, u32)) -> (Vec<(u32, u64)>, Option<String>) {
        let member = |id| MemberObservation {
            id,
            name: format!("m{id}"),
            is_connected: true,
            matched: Some(9),
            round_trip: Some(MS),
            speed: Speed { log_ms: Some(5 - id), store_ms: Some(0), network_ms: Some(1), has_handed_over: false },
            ..Default::default()
        };
        let (mut core, mut hand_overs, mut problem) = (SlowLeader::default(), Vec::new(), None);
        for second in 1..=seconds {
            let (uptime, members) = (1000 * second * MS, (1..=3).map(member).collect());
            let mut now = Observation { uptime, own_id: 1, leader: 1, commit: 9, members, ..Default::default() };
            change(&mut now, second);
            hand_overs.extend(core.update(&now).map(|to| (second, to)));
            problem = core.problem(&now).map(|(_, details)| details);
        }
        (hand_overs, problem)
    }

    /// Like [`run`] for 30 s, in which each sync of the leader takes 300 ms.
    fn with_slow_log(change: impl Fn(&mut Observation, u32)) -> Vec<(u32, u64)> {
        let slow = |now: &mut Observation, second: u32| {
            now.log_syncs = (second.into(), 300 * second * MS);
            change(now, second);
        };
        run(30, slow).0
    }

    #[test]
    fn each_cause_moves_the_leadership_to_the_best_voter() {
        assert_eq!(with_slow_log(|_, _| ()), [(6, 3)]);
        assert_eq!(with_slow_log(|now, _| now.members[2].matched = Some(8)), [(6, 2)]);
        assert_eq!(with_slow_log(|now, _| now.members[2].is_disk_full = true), [(6, 2)]);
        assert_eq!(with_slow_log(|now, _| now.members[2].problems = vec![STORE_DAMAGED.id.to_owned()]), [(6, 2)]);
        assert_eq!(run(9, |now, second| now.apply_time = 1000 * second * MS).0, [(6, 3)]);
        assert_eq!(run(30, |now, _| now.members.iter_mut().for_each(|m| m.round_trip = Some(200 * MS))).0, [(10, 3)]);
    }

    #[test]
    fn a_slow_disk_that_nobody_waits_for_moves_the_leadership_after_a_minute() {
        let hand_overs = |change: fn(&mut Observation, u32)| {
            let slow = |now: &mut Observation, second| {
                now.applies_before_sync = true;
                change(now, second);
            };
            run(61, slow).0.first().map(|(second, _)| *second)
        };
        assert_eq!(hand_overs(|now, second| now.log_syncs = (second.into(), 300 * second * MS)), Some(60));
        assert_eq!(hand_overs(|now, second| now.store_sync_time = 1000 * second * MS), Some(60));
        assert_eq!(hand_overs(|now, second| now.apply_time = 1000 * second * MS), Some(6));
        let fills_the_memory = |now: &mut Observation, second| {
            now.store_sync_time = 1000 * second * MS;
            now.is_store_full = second >= 20;
        };
        assert_eq!(hand_overs(fills_the_memory), Some(20));
    }

    #[test]
    fn nobody_moves_without_a_fast_quorum() {
        let reported_late =
            |now: &mut Observation, second| now.members[1].speed.log_ms = Some(if second > 5 { 90 } else { 1 });
        assert_eq!(with_slow_log(reported_late), []);
        assert_eq!(with_slow_log(|now, _| now.members[1].speed = Speed::default()), [], "etcd reports nothing");
        assert_eq!(with_slow_log(|now, _| now.members[1].round_trip = None), [], "its report is old");
        assert_eq!(with_slow_log(|now, _| now.members.iter_mut().for_each(|m| m.speed.store_ms = Some(5000))), []);
        assert_eq!(run(30, |now, _| now.members[1].round_trip = Some(200 * MS)).0, [], "only one link is slow");
        assert_eq!(run(30, |now, _| now.log_syncs = (1, 900 * MS)).0, [], "only one sync was slow");
    }

    #[test]
    fn a_leader_whose_store_hangs_needs_only_one_healthy_voter_and_no_pause() {
        let hangs = |now: &mut Observation, _| {
            now.apply_time = STORE_SYNC_TIME_MAX;
            (now.members[1].speed.has_handed_over, now.members[2].is_connected) = (true, false);
        };
        assert_eq!(run(12, hangs).0, [(6, 2), (12, 2)]);
    }

    #[test]
    fn the_cluster_hands_over_once_in_ten_minutes_and_says_why() {
        assert_eq!(with_slow_log(|now, _| now.members[1].speed.has_handed_over = true), []);
        let leads_again = |now: &mut Observation, second| {
            (now.store_sync_time, now.leader) = (2000 * MS, if second == 7 { 3 } else { 1 });
        };
        assert_eq!(run(600, leads_again).1.unwrap(), "m1 needed 2000 ms for a write to its store, m3 only 0 ms");
        // The second attempt fails, so the third comes sooner.
        assert_eq!(run(700, leads_again), (vec![(6, 3), (611, 3), (676, 3)], None));
    }
}
