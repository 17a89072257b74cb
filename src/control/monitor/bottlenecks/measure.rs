//! Measures for which share of one period work has waited long for each part. Causes come before their victims:
//!
//! | part | by | counts |
//! |---|---|---|
//! | `cpu` | `quota`, `work` | all long waits, while the cgroup is throttled or a thread waits for a core |
//! | `wal` | `disk`, its limit | what each sync takes beyond 25 ms |
//! | `store_writer`, `reader` | `disk` | the applier's wait for room in the store; slow reads |
//! | `apply`, `raft`, `rpc`, `watch_hub` | `work` | long waits for the actor, at its gates or before a call begins, while its thread is saturated |
//! | `peer-NAME` | `link`, `member`, its limit | entries that are unacknowledged for longer than its usual round trip allows |
//! | `handshakes` | `work` | long waits of TLS handshakes for their turn |
//! | gates, and `raft` for its window | their limits | long waits of callers, and shedding |
//! | `budget`, background work | `quota`, their limits | waits that are intended |
//!
//! A part that is waited for in more than half of the period explains the waits of the later ones on its path.

use std::time::Duration;

use actd_client::admin::{limits::Kind, load_report::BOTTLENECK_SHARE};
use actd_kit::actor::{placement::kind_of, stopwatch, tuning::Setting};
use actd_store::request::stages::{Class, Stage};

use super::{ActorTimes, Counters, GateTimes, Path, PeerLag, Sample, Series, Waits, links::Links};
use crate::monitor::problems::{MemberObservation, Observation};

pub(super) const LONG_WAIT: f64 = stopwatch::LONG_WAIT.as_secs_f64();
/// A thread has no time for more work if it works for this share of the time.
const SATURATED: f64 = 0.7;

/// The gates at which requests of clients wait.
const GATES: [(&str, Path); 10] = [
    ("proposals", Path::Writes),
    ("long_writes", Path::Writes),
    ("reads", Path::Writes),
    ("lists", Path::Lists),
    ("searches", Path::Lists),
    ("disk_reads", Path::Lists),
    ("answers_whole", Path::Lists),
    ("answers_unread", Path::Lists),
    ("large_revisions", Path::Other),
    ("passwords", Path::Logins),
];

/// The limits that hold back background work, and that work.
pub(super) const BACKGROUND_LIMITS: [(&str, &str, &str); 4] = [
    ("apply", "compaction_percent", "compactions"),
    ("watch_hub", "catch_up_percent", "watchers that catch up"),
    ("lease_expirer", "revocations_per_second", "revocations"),
    ("snapshotter", "bytes_per_second", "snapshots"),
];

#[derive(Clone, Debug)]
pub(super) struct Wait {
    pub series: Series,
    pub share: f64,
    pub path: Path,
    /// A number for the explanation: the time of a sync, a read or a round trip, the share of the time without a core,
    /// or the leases that have expired in a second.
    pub evidence: f64,
    /// For `cpu`: the part at which the work has waited.
    pub victim: Option<Box<Wait>>,
}

impl Wait {
    fn new(name: &str, by: &str, share: f64, path: Path) -> Self {
        let series = Series { name: name.to_owned(), by: by.to_owned(), intended: false };
        Self { series, share: share.clamp(0.0, 1.0), path, evidence: 0.0, victim: None }
    }

    fn intended(name: &str, by: &str, share: f64) -> Self {
        let mut wait = Self::new(name, by, share, Path::Other);
        wait.series.intended = true;
        wait
    }

    fn is_long(&self) -> bool {
        self.share > BOTTLENECK_SHARE
    }

    fn unless(self, is_explained: bool) -> Self {
        if is_explained { Self { share: 0.0, ..self } } else { self }
    }
}

pub(super) struct Period<'a> {
    pub old: &'a Sample,
    pub now: &'a Observation,
    pub seconds: f64,
    pub links: &'a Links,
}

impl Period<'_> {
    pub(super) fn measure(&self) -> Vec<Wait> {
        let gates =
            Vec::from_iter(GATES.iter().filter_map(|(name, path)| self.gate(name, *path)).chain(self.shedding()));
        let at_gates = |path| gates.iter().filter(|gate| gate.path == path).map(|gate| gate.share).fold(0.0, f64::max);
        let explains =
            |waits: &[Wait], path| waits.iter().any(|wait| [Path::All, path].contains(&wait.path) && wait.is_long());

        let mut waits = vec![self.wal()];
        let store_wait = self.rate(|counters| counters.store_wait);
        waits.push(Wait::new("store_writer", "disk", store_wait, Path::Writes).unless(explains(&waits, Path::Writes)));
        for name in ["apply", "raft"] {
            let wait = self.actor(name, Path::Writes, at_gates(Path::Writes));
            waits.push(wait.unless(explains(&waits, Path::Writes)));
        }
        let unexplained = if explains(&waits, Path::Writes) { 0.0 } else { at_gates(Path::Writes) };
        waits.push(self.actor("rpc", Path::All, unexplained.max(at_gates(Path::Lists))));
        waits.push(self.actor("watch_hub", Path::Other, 0.0));
        waits.push(self.reader());
        let (peers, waits_for_members) = self.peers();
        let is_log_late =
            waits.iter().any(|wait| ["wal", "raft"].contains(&wait.series.name.as_str()) && wait.is_long());
        waits.extend(peers.into_iter().map(|peer| peer.unless(is_log_late)));
        let is_explained = |path| explains(&waits, path) || path == Path::Writes && waits_for_members;
        let gates = Vec::from_iter(gates.iter().map(|gate| gate.clone().unless(is_explained(gate.path))));
        waits.extend(gates);

        let cpu = self.cpu(&waits);
        let mut waits = Vec::from_iter(waits.into_iter().map(|wait| wait.unless(cpu.is_long())));
        waits.push(cpu);
        // They have threads of their own, so more cores for requests would not help.
        let handshakes =
            self.beyond_in(LONG_WAIT, Class::Handshake, |stage| matches!(stage, Stage::Socket | Stage::Gate));
        waits.push(Wait::new("handshakes", "work", handshakes, Path::Handshakes));
        let budgets = self.beyond(LONG_WAIT, self.old.counters.budgets, self.now.counters.budgets);
        waits.push(Wait::intended("budget", "quota", budgets));
        waits.extend(BACKGROUND_LIMITS.map(|(name, key, _)| Wait::intended(name, key, self.limit_wait(name, key))));
        waits
    }

    /// Returns by how much a counter has grown in each second.
    fn rate(&self, of: impl Fn(&Counters) -> f64) -> f64 {
        (of(&self.now.counters) - of(&self.old.counters)) / self.seconds
    }

    /// Estimates the share of the period in which a wait was older than `allowed` seconds. This is exact for waits that
    /// follow each other, and reaches 1 soon if they overlap.
    fn beyond(&self, allowed: f64, old: Waits, new: Waits) -> f64 {
        let ended = new.time - old.time - allowed * (new.count - old.count);
        (ended.max(new.oldest - allowed) / self.seconds).clamp(0.0, 1.0)
    }

    fn beyond_in(&self, allowed: f64, class: Class, counts: fn(Stage) -> bool) -> f64 {
        self.beyond(allowed, self.old.counters.waits_in(class, counts), self.now.counters.waits_in(class, counts))
    }

    /// Returns the share of the period in which work has waited for a limit. Of the actors with one name, the worst one
    /// counts.
    fn limit_wait(&self, name: &str, key: &str) -> f64 {
        let waits = |counters: &'_ Counters| {
            let limits = counters.limits.iter().filter(|limit| limit.setting.name == name && limit.setting.key == key);
            Vec::from_iter(limits.map(|limit| limit.waited))
        };
        let pairs = waits(&self.now.counters).into_iter().zip(waits(&self.old.counters));
        pairs.map(|(new, old)| (new - old) / self.seconds).fold(0.0, f64::max)
    }

    /// Returns the old and the new times of each actor of a kind.
    fn actors(&self, kind: &str) -> impl Iterator<Item = (&ActorTimes, &ActorTimes)> {
        let of_kind = self.now.counters.actors.iter().filter(move |actor| kind_of(actor.name) == kind);
        of_kind.filter_map(|new| Some((self.old.counters.actors.iter().find(|old| old.name == new.name)?, new)))
    }

    fn pause(&self, name: &str, path: Path) -> Option<Wait> {
        let is_held = self.actors(name).any(|(_, new)| new.is_held_by_pause);
        is_held.then(|| Wait::new(name, "state", 1.0, path))
    }

    fn cpu(&self, others: &[Wait]) -> Wait {
        let cpu = match (self.old.counters.cpu, self.now.counters.cpu) {
            (Some(old), Some(new)) => new.per_second_since(&old, self.now.uptime - self.old.uptime),
            _ => Default::default(),
        };
        let is_throttled = cpu.throttled_periods > BOTTLENECK_SHARE;
        let is_of_member = |stage| !matches!(stage, Stage::Budget | Stage::Client);
        let of_requests = [Class::Write, Class::Read].map(|class| self.beyond_in(LONG_WAIT, class, is_of_member));
        // The first of equal waits is nearest to the cause. No CPU time would end a pause.
        let longest = others.iter().rev().max_by(|a, b| a.share.total_cmp(&b.share)).filter(|wait| wait.share > 0.0);
        let is_paused = longest.is_some_and(|wait| wait.series.by == "state");
        let share = of_requests.into_iter().chain(longest.map(|wait| wait.share)).fold(0.0, f64::max);
        let wait = Wait::new("cpu", if is_throttled { "quota" } else { "work" }, share, Path::All);
        let is_starved = is_throttled || cpu.for_core > BOTTLENECK_SHARE;
        Wait { evidence: cpu.for_core, victim: longest.cloned().map(Box::new), ..wait }.unless(!is_starved || is_paused)
    }

    fn wal(&self) -> Wait {
        let (old, new) = (self.old.log_syncs, self.now.log_syncs);
        // The time of the actor includes a sync that hangs.
        let writing = self.actors("wal").map(|(old, new)| new.work - old.work).sum::<f64>() / self.seconds;
        let held = self.limit_wait("wal", "syncs_per_second");
        let limit = self.now.counters.limits.iter().find(|limit| limit.setting.key == "syncs_per_second");
        let batches = match limit {
            // With `--unsafe-no-fsync` there are no syncs to count. The limit still holds the batches, so it is their
            // rate.
            Some(limit) if new.count == 0 && held > writing => limit.value as f64,
            _ => (new.count - old.count) as f64 / self.seconds,
        };
        let allowed = LONG_WAIT * batches;
        let by = if held > writing { "syncs_per_second" } else { "disk" };
        let sync_time = new.average_since(old).unwrap_or(self.now.log_write_time).as_secs_f64();
        // In the sum of all syncs, fast ones would cancel a stall.
        let in_progress = |write_time: Duration| (write_time.as_secs_f64() - LONG_WAIT).max(0.0);
        let growth_in_progress = in_progress(self.now.log_write_time) - in_progress(self.old.log_write_time);
        let of_slow_syncs = self.rate(|counters| counters.slow_syncs.time) + growth_in_progress / self.seconds;
        let frozen = self.rate(|counters| counters.frozen);
        let share = of_slow_syncs.max((writing + held).min(1.0) - allowed - frozen);
        let wait = Wait { evidence: sync_time.max(self.slow_sync_time()), ..Wait::new("wal", by, share, Path::Writes) };
        self.pause("wal", Path::Writes).unwrap_or(wait)
    }

    /// Returns the average time of the slow syncs, or 0.
    fn slow_sync_time(&self) -> f64 {
        let count = self.rate(|counters| counters.slow_syncs.count);
        if count > 0.0 { LONG_WAIT + self.rate(|counters| counters.slow_syncs.time) / count } else { 0.0 }
    }

    /// A gate keeps the mailbox behind it short. So `at_gates`, the long waits there, also count for a saturated actor.
    fn actor(&self, name: &str, path: Path, at_gates: f64) -> Wait {
        let saturated = self.actors(name).filter(|(old, new)| {
            let of_thread = new.thread_work - old.thread_work;
            of_thread >= SATURATED * self.seconds && new.work - old.work >= of_thread / 2.0
        });
        let in_stage =
            if name == "apply" { self.beyond_in(LONG_WAIT, Class::Write, |stage| stage == Stage::Apply) } else { 0.0 };
        let before_start = if name == "rpc" { self.calls_before_start() } else { 0.0 };
        let shares = saturated.map(|(old, new)| {
            let own = old.waits.iter().zip(&new.waits).map(|(old, new)| self.beyond(LONG_WAIT, *old, *new));
            own.fold(at_gates.max(in_stage).max(before_start), f64::max)
        });
        let wait = Wait::new(name, "work", shares.fold(0.0, f64::max), path);
        self.pause(name, path).unwrap_or(Wait { evidence: self.rate(|counters| counters.expired_leases), ..wait })
    }

    /// Load shedding keeps waits short. So while it rejects calls, every wait for a saturated thread counts.
    fn calls_before_start(&self) -> f64 {
        let allowed = if self.now.overload.is_some() { 0.0 } else { LONG_WAIT };
        self.beyond(allowed, self.old.counters.calls, self.now.counters.calls)
    }

    fn reader(&self) -> Wait {
        let (old, new) = (self.old.counters.disk_reads, self.now.counters.disk_reads);
        let read_time = new.oldest.max((new.time - old.time) / (new.count - old.count).max(1.0));
        Wait { evidence: read_time, ..Wait::new("reader", "disk", self.beyond(LONG_WAIT, old, new), Path::Lists) }
    }

    /// Returns the waits for each peer, and whether writes wait for other members.
    fn peers(&self) -> (Vec<Wait>, bool) {
        let Observation { members, leader, own_id, counters, .. } = self.now;
        let (mut waits, mut prompt_voters, mut is_leader_late) = (Vec::new(), 1, false);
        for peer in &counters.peers {
            let Some(member) = members.iter().find(|member| member.id == peer.member_id) else { continue };
            let (wait, is_late) =
                if member.id == *leader { self.leader(peer, member) } else { self.follower(peer, member) };
            is_leader_late |= is_late && member.id == *leader;
            prompt_voters += usize::from(!member.is_learner && peer.lag.is_some() && !is_late);
            waits.push(Wait { evidence: member.round_trip.unwrap_or_default().as_secs_f64(), ..wait });
        }
        let voters = members.iter().filter(|member| !member.is_learner).count();
        let lacks_quorum = leader == own_id && prompt_voters <= voters / 2;
        if lacks_quorum {
            waits.iter_mut().for_each(|wait| wait.path = Path::Writes);
        }
        (waits, *leader == 0 || lacks_quorum || is_leader_late)
    }

    /// Returns the time that an entry may need to a member and back. It waits for the sync in progress,
    /// and then for its own.
    fn usual_time(&self, member: &MemberObservation) -> f64 {
        let round_trip = self.links.get(member.id).map_or(0.0, |link| link.usual);
        let sync = (member.speed.log_ms.unwrap_or(0) as f64 / 1e3).min(LONG_WAIT);
        2.0 * (round_trip + sync) + LONG_WAIT
    }

    /// Returns the wait for the link to a follower, and whether that member is late for any reason.
    fn follower(&self, peer: &PeerLag, member: &MemberObservation) -> (Wait, bool) {
        let allowed = self.usual_time(member);
        let is_late = peer.lag.is_some_and(|lag| lag > allowed);
        let is_limited = self.limit_wait(&peer.name, "unacknowledged_bytes") > BOTTLENECK_SHARE;
        let link = self.links.get(member.id);
        let by = if is_limited {
            "unacknowledged_bytes"
        } else if link.is_some_and(|link| link.is_late) {
            "link"
        } else {
            "member"
        };
        let has_slow_log =
            member.is_log_late || member.speed.log_ms.is_some_and(|ms| ms as f64 / 1e3 > 2.0 * LONG_WAIT);
        let was_frozen = by == "member" && link.is_some_and(|link| link.was_frozen);
        (Wait::new(&peer.name, by, f64::from(is_late), Path::Other).unless(has_slow_log || was_frozen), is_late)
    }

    /// A follower sees only that its writes are committed late. That can have any reason, so the probes must be late,
    /// too.
    fn leader(&self, peer: &PeerLag, member: &MemberObservation) -> (Wait, bool) {
        let allowed = self.usual_time(member);
        let to_quorum = member.speed.network_ms.unwrap_or(0) as f64 / 1e3;
        let share = self.beyond_in(allowed + to_quorum, Class::Write, |stage| stage == Stage::Replicate);
        let wait = Wait::new(&peer.name, "link", share, Path::Writes);
        let is_link_slow = self.links.get(member.id).is_some_and(|link| link.is_late);
        let is_late = wait.is_long() || member.is_log_late;
        (wait.unless(!is_link_slow || member.is_log_late), is_late)
    }

    fn gate(&self, name: &str, path: Path) -> Option<Wait> {
        let find = |counters: &Counters| counters.gates.iter().find(|gate| gate.name == name).cloned();
        let (old, new): (GateTimes, GateTimes) = (find(&self.old.counters)?, find(&self.now.counters)?);
        let busy = new.busy - old.busy;
        let has_no_wait_ended = new.ended_waits == old.ended_waits;
        let long = if has_no_wait_ended { busy - LONG_WAIT } else { busy.min(new.long_waits - old.long_waits) };
        // Load shedding ends the waits early.
        let long = if self.now.overload.is_some() && long > 0.0 { busy } else { long };
        // The limit `queue_delay` of raft takes effect at the gate `proposals`.
        let is_of_gate = |setting: &&Setting| {
            setting.kind == Kind::Gate && setting.name == name || name == "proposals" && setting.key == "queue_delay"
        };
        let limits = self.now.counters.limits.iter().map(|limit| &limit.setting).filter(is_of_gate);
        let waited = |setting: &Setting| self.limit_wait(&setting.name, &setting.key);
        let tightest = limits.max_by(|a, b| waited(a).total_cmp(&waited(b)));
        let (name, by) = tightest.map_or((name, "work"), |setting| (&setting.name, &setting.key));
        Some(Wait::new(name, by, long / self.seconds, path))
    }

    /// A `gate_timeout` that somebody has set can refuse writes before they have waited long.
    fn shedding(&self) -> Option<Wait> {
        let limit = self.now.counters.limits.iter().find(|limit| limit.setting.key == "gate_timeout")?;
        let has_refused = limit.change.is_some() && self.limit_wait("raft", "gate_timeout") > 0.0;
        Some(Wait::new("raft", "gate_timeout", f64::from(has_refused), Path::Writes))
    }
}
