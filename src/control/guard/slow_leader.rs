//! Decides when a leader hands over because it is slow, or has a [broken link](super::broken_link). Both share one
//! pause.
//!
//! Each member measures its [`Speed`] once a second, and the others get it with its report every 4 s. A leader hands
//! over if one of its delays has been several times that of a quorum of other voters for some seconds. This time is
//! longer than the age of their reports, so nobody moves if all become slow at once. A member that runs etcd reports
//! nothing, and never counts as fast.
//!
//! While nobody waits for a slow disk of the leader, it keeps leading: the change would stop its own clients.
//!
//! A leader may be slow because it leads. So the whole cluster hands over at most once in ten minutes, unless the
//! former leader restarts and forgets it. An applier that hangs is the exception: no lease ends under such a leader, so
//! any healthy voter is better.

use std::time::Duration;

use actd_replica::{
    peer::{Obstacle, Speed},
    raft::ChangeCause,
};

use super::{
    MemberObservation, Observation,
    broken_link::{BrokenLink, unreached_voters},
    disks::{LogSyncs, STORE_SYNC_TIME_MAX, SYNC_TIME_MAX},
    successor::{HandOver, candidates, other_voters, reaches_fewer},
};

/// A leader counts as slow if its delay is at least this many times that of the others.
const SLOWER_TIMES: u64 = 4;
/// Minimum time from one hand-over to the next, and from a failed attempt to the next.
const HAND_OVER_PAUSE: Duration = Duration::from_secs(600);
pub(super) const ATTEMPT_PAUSE: Duration = Duration::from_secs(60);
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
        name: "a WAL fsync",
        delay_ms: |speed| speed.log_ms,
        delay_ms_min: 50,
        observations: 6,
        delays_clients: |now| !now.applies_before_sync,
    },
    Cause {
        name: "a store write",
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
    log_syncs: LogSyncs,
    commit: u64,
    /// For each of [`CAUSES`], the number of observations in a row in which this leader was slow.
    slow_observations: [u32; CAUSES.len()],
    broken_link: BrokenLink,
    last_attempt: Option<Attempt>,
}

struct Attempt {
    uptime: Duration,
    to: u64,
    /// How slow this member was. `None` if the reason was a broken link.
    details: Option<String>,
    has_succeeded: bool,
}

impl SlowLeader {
    pub(crate) fn update(&mut self, now: &Observation) -> Option<HandOver> {
        let measured = self.measure(now);
        let mut must_wait = now.members.iter().any(has_handed_over);
        self.speed = Speed { log_ms: measured.log_ms.or(self.speed.log_ms), ..measured };
        if let Some(attempt) = &mut self.last_attempt {
            let age = now.uptime.saturating_sub(attempt.uptime);
            attempt.has_succeeded |= age < ATTEMPT_PAUSE && now.leader == attempt.to;
            self.speed.has_handed_over = attempt.has_succeeded && age < HAND_OVER_PAUSE;
            must_wait |= self.speed.has_handed_over || age < ATTEMPT_PAUSE;
        }
        let commit = std::mem::replace(&mut self.commit, now.commit);
        let hangs = applier_delay(now) >= STORE_SYNC_TIME_MAX;
        self.broken_link.observe(now);
        let worst = if hangs {
            Obstacle::DamagedStore
        } else if self.speed.log_ms.map(Duration::from_millis) > Some(SYNC_TIME_MAX) {
            Obstacle::SlowDisk
        } else {
            Obstacle::None
        };
        let able: Vec<_> = candidates(now, commit, worst).collect();
        if let Some(hand_over) = self.work_around_link(now, &able, must_wait) {
            return Some(hand_over);
        }
        if now.leader != now.own_id || must_wait && !hangs {
            self.slow_observations = Default::default();
            return None;
        }
        let fast_min = if hangs { 1 } else { now.quorum() };
        for (cause, count) in CAUSES.iter().zip(&mut self.slow_observations) {
            let Some(own_ms) = (cause.delay_ms)(&measured) else { continue };
            let fast_ms =
                |member: &MemberObservation| (cause.delay_ms)(&member.speed).filter(|ms| *ms <= own_ms / SLOWER_TIMES);
            let is_slow = own_ms >= cause.delay_ms_min && other_voters(now).filter_map(fast_ms).count() >= fast_min;
            *count = if is_slow { *count + 1 } else { 0 };
            let reach_enough = able.iter().filter(|member| hangs || !reaches_fewer(now, member));
            let mut faster = reach_enough.filter(|member| total_ms(&member.speed) < total_ms(&self.speed));
            if *count >= cause.observations
                && (cause.delays_clients)(now)
                && let Some((best, best_ms)) = faster.find_map(|member| Some((member, fast_ms(member)?)))
            {
                let (own, other) = (&now.own()?.name, &best.name);
                let details = format!("{own} took {own_ms} ms for {}, {other} only {best_ms} ms", cause.name);
                tracing::warn!(to = other, "transferring leadership, because this member is slow: {details}");
                let details = Some(details);
                self.last_attempt = Some(Attempt { uptime: now.uptime, to: best.id, details, has_succeeded: false });
                *count = 0;
                return Some(HandOver { to: best.id, cause: ChangeCause::SlowLeader });
            }
        }
        None
    }

    fn work_around_link(
        &mut self,
        now: &Observation,
        able: &[&MemberObservation],
        must_wait: bool,
    ) -> Option<HandOver> {
        let best = self.broken_link.choose(now, able.iter().copied())?;
        let handed_over_at =
            self.last_attempt.as_ref().filter(|attempt| attempt.has_succeeded).map(|attempt| attempt.uptime);
        if must_wait && !handed_over_at.is_some_and(|time| self.broken_link.mends_lasting_fault(best, time)) {
            return None;
        }
        let unreached = Vec::from_iter(unreached_voters(now).map(|member| member.name.as_str())).join(" and ");
        tracing::warn!(to = best.name, "transferring leadership, because this member's link to {unreached} is broken");
        self.last_attempt = Some(Attempt { uptime: now.uptime, to: best.id, details: None, has_succeeded: false });
        Some(HandOver { to: best.id, cause: ChangeCause::Transfer })
    }

    /// Returns the delays since the last observation.
    fn measure(&mut self, now: &Observation) -> Speed {
        let earlier_syncs = std::mem::replace(&mut self.log_syncs, now.log_syncs);
        let sync_time = now.log_syncs.average_since(earlier_syncs);
        let unfinished = Some(now.log_write_time).filter(|time| time.as_secs() > 0);
        let mut round_trips: Vec<_> = other_voters(now).filter_map(|member| member.round_trip).collect();
        round_trips.sort_unstable();
        let to_quorum = now.quorum().checked_sub(2).and_then(|position| round_trips.get(position).copied());
        let ms = |time: Duration| time.as_millis() as u64;
        Speed {
            log_ms: sync_time.max(unfinished).map(ms),
            store_ms: Some(ms(now.store_sync_time.max(now.apply_time))),
            network_ms: to_quorum.map(ms),
            has_handed_over: false,
        }
    }

    pub(crate) fn recent_hand_over(&self, now: &Observation) -> Option<String> {
        let attempt = self.last_attempt.as_ref().filter(|attempt| attempt.has_succeeded)?;
        attempt.details.clone().filter(|_| now.uptime < attempt.uptime + SHOWN_TIME)
    }
}

/// A recent report counts even without a connection, because the link to the former leader may be the one that flaps.
fn has_handed_over(member: &MemberObservation) -> bool {
    let is_recent = member.is_connected || member.report_age.is_some_and(|age| age < HAND_OVER_PAUSE);
    member.speed.has_handed_over && is_recent
}

pub(super) fn total_ms(speed: &Speed) -> u64 {
    CAUSES.iter().filter_map(|cause| (cause.delay_ms)(speed)).fold(0, u64::saturating_add)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    /// Observes member 1, which leads two fast ones, once a second. `change` also gets the second. Returns the second
    /// and the target of each hand-over, and the problem at the end.
    fn run(seconds: u32, change: impl Fn(&mut Observation, u32)) -> (Vec<(u32, u64)>, Option<String>) {
        let member = |id| MemberObservation {
            id,
            name: format!("m{id}"),
            is_connected: true,
            matched: Some(9),
            round_trip: Some(MS),
            reaches: Some((1..=3).filter(|other| *other != id).collect()),
            speed: Speed { log_ms: Some(32 - 10 * id), store_ms: Some(0), network_ms: Some(1), has_handed_over: false },
            ..Default::default()
        };
        let (mut core, mut hand_overs, mut problem) = (SlowLeader::default(), Vec::new(), None);
        for second in 1..=seconds {
            let (uptime, members) = (1000 * second * MS, (1..=3).map(member).collect());
            let mut now = Observation { uptime, own_id: 1, leader: 1, commit: 9, members, ..Default::default() };
            now.members.iter_mut().for_each(|member| member.report_age = Some(second % 4 * 1000 * MS));
            change(&mut now, second);
            hand_overs.extend(core.update(&now).map(|hand_over| (second, hand_over.to)));
            problem = core.recent_hand_over(&now);
        }
        (hand_overs, problem)
    }

    /// Like [`run`] for 30 s, in which each sync of the leader takes 300 ms.
    fn with_slow_log(change: impl Fn(&mut Observation, u32)) -> Vec<(u32, u64)> {
        let slow = |now: &mut Observation, second: u32| {
            now.log_syncs = LogSyncs { count: second.into(), total_time: 300 * second * MS };
            change(now, second);
        };
        run(30, slow).0
    }

    #[test]
    fn each_cause_moves_the_leadership_to_the_best_voter() {
        assert_eq!(with_slow_log(|_, _| ()), [(6, 3)]);
        assert_eq!(with_slow_log(|now, _| now.members[2].matched = Some(8)), [(6, 2)]);
        assert_eq!(with_slow_log(|now, _| now.members[2].obstacle = Obstacle::FullDisk), [(6, 2)]);
        assert_eq!(with_slow_log(|now, _| now.members[2].obstacle = Obstacle::DamagedStore), [(6, 2)]);
        assert_eq!(run(9, |now, second| now.apply_time = 1000 * second * MS).0, [(6, 3)]);
        assert_eq!(run(30, |now, _| now.members.iter_mut().for_each(|m| m.round_trip = Some(200 * MS))).0, [(10, 3)]);
    }

    #[test]
    fn a_slow_disk_moves_the_leadership_only_if_somebody_waits_for_it() {
        let hand_overs = |change: fn(&mut Observation, u32)| {
            let slow = |now: &mut Observation, second| {
                now.applies_before_sync = true;
                change(now, second);
            };
            run(600, slow).0.first().map(|(second, _)| *second)
        };
        assert_eq!(
            hand_overs(|now, second| now.log_syncs = LogSyncs { count: second.into(), total_time: 300 * second * MS }),
            None
        );
        assert_eq!(hand_overs(|now, second| now.store_sync_time = 1000 * second * MS), None);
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
        assert_eq!(
            run(30, |now, _| now.log_syncs = LogSyncs { count: 1, total_time: 900 * MS }).0,
            [],
            "only one sync was slow"
        );
    }

    #[test]
    fn a_leader_whose_store_hangs_needs_only_one_healthy_voter_and_no_pause() {
        let hangs = |now: &mut Observation, _| {
            now.apply_time = STORE_SYNC_TIME_MAX;
            (now.members[1].speed.has_handed_over, now.members[2].is_connected) = (true, false);
        };
        assert_eq!(run(12, hangs).0, [(6, 2), (12, 2)]);
    }

    /// Cuts the link between two members, as far as member 1 can know it.
    fn cut(now: &mut Observation, one: u64, other: u64) {
        for (id, lost) in [(one, other), (other, one)] {
            let member = &mut now.members[id as usize - 1];
            member.reaches.iter_mut().for_each(|reaches| reaches.retain(|id| *id != lost));
            member.is_connected &= lost != 1;
        }
    }

    #[test]
    fn a_leader_with_a_broken_link_hands_over_to_a_voter_that_reaches_more() {
        let hand_overs = |change: fn(&mut Observation, u32)| {
            let with_cut = |now: &mut Observation, second| {
                cut(now, 1, 2);
                change(now, second);
            };
            run(30, with_cut)
        };
        assert_eq!(hand_overs(|_, _| ()), (vec![(4, 3)], None));
        type Change = fn(&mut Observation, u32);
        let reasons_to_stay: [(&str, Change); 8] = [
            ("a crash is reported later", |now, second| (4..=second).for_each(|_| cut(now, 3, 2))),
            ("the report is old", |now, second| now.members[2].report_age = Some(second * 1000 * MS)),
            ("it reports no links", |now, _| now.members[2].reaches = None),
            ("it is behind", |now, _| now.members[2].matched = Some(8)),
            ("its disk is full", |now, _| now.members[2].obstacle = Obstacle::FullDisk),
            ("its disk is slow", |now, _| now.members[2].obstacle = Obstacle::SlowDisk),
            ("a learner is cut off", |now, _| now.members[1].is_learner = true),
            ("the former leader is cut off", |now, _| now.members[1].speed.has_handed_over = true),
        ];
        for (reason, change) in reasons_to_stay {
            assert_eq!(hand_overs(change).0, [], "{reason}");
        }
        assert_eq!(run(30, |now, _| cut(now, 2, 3)).0, [], "the link is between two followers");
    }

    #[test]
    fn a_leader_that_returns_hands_over_again_only_if_its_link_has_stayed_broken() {
        for (has_flapped, hand_overs) in [(false, vec![(4, 3), (24, 3)]), (true, vec![(4, 3)])] {
            let returns = |now: &mut Observation, second| {
                now.leader = if (5..20).contains(&second) { 3 } else { 1 };
                if !has_flapped || second != 10 {
                    cut(now, 1, 2);
                }
            };
            assert_eq!(run(60, returns).0, hand_overs);
        }
    }

    #[test]
    fn a_slow_leader_does_not_hand_over_to_a_voter_that_reaches_fewer() {
        assert_eq!(with_slow_log(|now, _| now.members[2].reaches = Some(vec![1])), [(6, 2)]);
        assert_eq!(with_slow_log(|now, _| cut(now, 2, 3)), []);
        assert_eq!(with_slow_log(|now, _| now.members[2].reaches = None), [(6, 3)], "unknown is not broken");
    }

    #[test]
    fn the_cluster_hands_over_once_in_ten_minutes_and_says_why() {
        assert_eq!(with_slow_log(|now, _| now.members[1].speed.has_handed_over = true), []);
        let leads_again = |now: &mut Observation, second| {
            (now.store_sync_time, now.leader) = (2000 * MS, if second == 7 { 3 } else { 1 });
        };
        assert_eq!(run(600, leads_again).1.unwrap(), "m1 took 2000 ms for a store write, m3 only 0 ms");
        // The second attempt fails, so the third comes sooner.
        assert_eq!(run(700, leads_again), (vec![(6, 3), (611, 3), (676, 3)], None));
    }
}
