//! Measures for which share of one period work has waited more than 25 ms for each part. Being busy does not make a
//! bottleneck; being waited for does. Waits that have not ended count, too. Causes come before their victims:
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
//! A part that is waited for in more than half of the period explains the waits of the later ones on its path. A wait
//! at a gate is intended if somebody has changed its limit, and other clients or prefixes pass.

use std::time::Duration;

use actd_client::admin::{limits::Kind, load_report::BOTTLENECK_SHARE, problems::Severity};
use actd_kit::actor::{placement::kind_of, stopwatch};
use actd_store::request::stages::{Class, Stage};

use super::{
    ActorTimes, Counters, GateTimes, LimitState, Path, PeerLag, Period, Sample, Series, VERY_LONG_WAIT, Waits,
    evidence::is_main_thread, links::Links,
};
use crate::monitor::problems::{MemberObservation, Observation};

pub(super) const LONG_WAIT: f64 = stopwatch::LONG_WAIT.as_secs_f64();
/// A thread has no time for more work if it works for this share of the time.
pub(super) const SATURATED: f64 = 0.7;
/// A checkpoint of the store is slow if it takes this long, even if no write waits for it yet.
const SLOW_CHECKPOINT: Duration = Duration::from_secs(2);

/// The gates at which requests of clients wait.
pub(super) const GATES: [(&str, Path); 10] = [
    ("proposals", Path::Writes),
    ("long_writes", Path::Writes),
    ("reads", Path::Writes),
    ("lists", Path::Lists),
    ("searches", Path::Lists),
    ("disk_reads", Path::Lists),
    ("answers_whole", Path::Lists),
    ("answers_unread", Path::Lists),
    ("large_revisions", Path::Events),
    ("passwords", Path::Logins),
];

/// The limits that hold back background work.
const BACKGROUND_LIMITS: [(&str, &str); 4] = [
    ("apply", "compaction_percent"),
    ("watch_hub", "catch_up_percent"),
    ("lease_expirer", "revocations_per_second"),
    ("snapshotter", "bytes_per_second"),
];

#[derive(Clone, Debug)]
pub(super) struct Wait {
    pub series: Series,
    pub share: f64,
    /// The length of a single wait, or 0 if that is unknown.
    pub seconds: f64,
    /// `None` for background work and rate limits.
    pub path: Option<Path>,
    /// `None` if the wait is too short to make its period count as slow.
    pub severity: Option<Severity>,
    /// The metric counts such a wait for `cpu` instead.
    lacks_cpu: bool,
}

/// A share of the period, and the length of a single wait.
#[derive(Clone, Copy, Default)]
struct Delay {
    share: f64,
    seconds: f64,
}

impl Delay {
    fn of_share(share: f64) -> Self {
        Self { share, seconds: 0.0 }
    }

    fn max(self, other: Self) -> Self {
        if other.share > self.share { other } else { self }
    }
}

impl Wait {
    fn new(name: &str, by: &str, Delay { share, seconds }: Delay, path: Path) -> Self {
        let series = Series { name: name.to_owned(), by: by.to_owned(), intended: false };
        let is_very_long = seconds >= VERY_LONG_WAIT.as_secs_f64() && [Path::Writes, Path::Lists].contains(&path);
        let severity = if is_very_long { Severity::Warning } else { Severity::Note };
        let severity = (share > BOTTLENECK_SHARE).then_some(severity);
        Self { series, share: share.clamp(0.0, 1.0), seconds, path: Some(path), severity, lacks_cpu: false }
    }

    fn of_limit(name: &str, by: &str, share: f64) -> Self {
        Self { path: None, ..Self::new(name, by, Delay::of_share(share), Path::Writes).intended(true) }
    }

    fn intended(self, intended: bool) -> Self {
        Self { series: Series { intended, ..self.series }, severity: self.severity.filter(|_| !intended), ..self }
    }

    fn is_long(&self) -> bool {
        self.share > BOTTLENECK_SHARE
    }

    fn unless(self, is_explained: bool) -> Self {
        if is_explained { Self { share: 0.0, severity: None, ..self } } else { self }
    }

    /// Returns the share for `actd_bottleneck_seconds_total`.
    pub(super) fn counted_share(&self) -> f64 {
        if self.lacks_cpu { 0.0 } else { self.share }
    }
}

pub(super) struct Meter<'a> {
    pub old: &'a Sample,
    pub now: &'a Observation,
    pub period: &'a Period,
    pub links: &'a Links,
    /// Whether the gates hold back only one client or prefix.
    pub do_limits_protect: bool,
}

impl Meter<'_> {
    pub(super) fn measure(&self) -> Vec<Wait> {
        let gates =
            Vec::from_iter(GATES.iter().filter_map(|(name, path)| self.gate(name, *path)).chain(self.shedding()));
        let at_gates = |path| {
            let unintended = gates.iter().filter(|gate| gate.path == Some(path) && !gate.series.intended);
            unintended.map(|gate| gate.share).fold(0.0, f64::max)
        };
        let explains = |waits: &[Wait], path| {
            waits.iter().any(|wait| (wait.path == path || wait.series.name == "rpc") && wait.is_long())
        };
        let writes = Some(Path::Writes);

        let mut waits = vec![self.wal()];
        waits.push(self.store_writer().unless(explains(&waits, writes)));
        for name in ["apply", "raft"] {
            let wait = self.actor(name, Path::Writes, at_gates(Path::Writes));
            waits.push(wait.unless(explains(&waits, writes)));
        }
        let unexplained = if explains(&waits, writes) { 0.0 } else { at_gates(Path::Writes) };
        waits.push(self.actor("rpc", Path::Writes, unexplained.max(at_gates(Path::Lists))));
        waits.push(self.actor("watch_hub", Path::Events, 0.0));
        let disk_reads = self.now.counters.disk_reads.since(self.old.counters.disk_reads);
        waits.push(Wait::new("reader", "disk", self.beyond(LONG_WAIT, disk_reads), Path::Lists));
        let (peers, waits_for_members) = self.peers();
        let is_log_late =
            waits.iter().any(|wait| ["wal", "raft"].contains(&wait.series.name.as_str()) && wait.is_long());
        waits.extend(peers.into_iter().map(|peer| peer.unless(is_log_late)));
        let is_explained = |gate: &Wait| {
            !gate.series.intended && (explains(&waits, gate.path) || gate.path == writes && waits_for_members)
        };
        let gates = Vec::from_iter(gates.iter().map(|gate| gate.clone().unless(is_explained(gate))));
        waits.extend(gates);

        let cpu = self.cpu(&waits);
        waits.iter_mut().for_each(|wait| wait.lacks_cpu = cpu.is_long() && !wait.series.intended);
        waits.push(cpu);
        // They have threads of their own, so more cores for requests would not help.
        let handshakes =
            self.beyond_in(LONG_WAIT, Class::Handshake, |stage| matches!(stage, Stage::Socket | Stage::Gate));
        waits.push(Wait::new("handshakes", "work", handshakes, Path::Handshakes));
        let budgets = self.beyond(LONG_WAIT, self.now.counters.budgets.since(self.old.counters.budgets));
        waits.push(Wait::of_limit("budget", "quota", budgets.share));
        waits.extend(BACKGROUND_LIMITS.map(|(name, key)| Wait::of_limit(name, key, self.limit_wait(name, key))));
        waits
    }

    /// Estimates the share of the period in which a wait was older than `allowed` seconds. This is exact for waits that
    /// follow each other, and reaches 1 soon if they overlap.
    fn beyond(&self, allowed: f64, waits: Waits) -> Delay {
        let excess = (waits.time - allowed * waits.count).max(waits.oldest - allowed);
        Delay { share: (excess / self.period.seconds).clamp(0.0, 1.0), seconds: waits.average().max(waits.oldest) }
    }

    fn beyond_in(&self, allowed: f64, class: Class, counts: impl Fn(Stage) -> bool) -> Delay {
        self.beyond(allowed, self.period.requests[class as usize].waits_in(counts))
    }

    /// Returns the share of the period in which work has waited for a limit. Of the actors with one name, the worst one
    /// counts.
    fn limit_wait(&self, name: &str, key: &str) -> f64 {
        let waits = |counters: &'_ Counters| {
            let limits = counters.limits.iter().filter(|limit| limit.setting.name == name && limit.setting.key == key);
            Vec::from_iter(limits.map(|limit| limit.waited))
        };
        let pairs = waits(&self.now.counters).into_iter().zip(waits(&self.old.counters));
        pairs.map(|(new, old)| (new - old) / self.period.seconds).fold(0.0, f64::max)
    }

    /// Returns the old and the new times of each actor of a kind.
    fn actors(&self, kind: &str) -> impl Iterator<Item = (&ActorTimes, &ActorTimes)> {
        let of_kind = self.now.counters.actors.iter().filter(move |actor| kind_of(actor.name) == kind);
        of_kind.filter_map(|new| Some((self.old.counters.actors.iter().find(|old| old.name == new.name)?, new)))
    }

    fn pause(&self, name: &str, path: Path) -> Option<Wait> {
        let is_held = self.actors(name).any(|(_, new)| new.is_held_by_pause);
        is_held.then(|| Wait::new(name, "state", Delay::of_share(1.0), path))
    }

    fn cpu(&self, others: &[Wait]) -> Wait {
        let Period { threads, throttled, seconds, .. } = self.period;
        let is_throttled = throttled / seconds > BOTTLENECK_SHARE;
        let mut main_threads = threads.iter().filter(|(name, _)| is_main_thread(name));
        let lacks_cores = main_threads.any(|(_, thread)| thread.counts.for_core / seconds > BOTTLENECK_SHARE);
        // The waits at gates are among the others, unless they are intended.
        let is_of_member = |stage| !matches!(stage, Stage::Budget | Stage::Client | Stage::Gate);
        let [writes, reads] = [Class::Write, Class::Read].map(|class| self.beyond_in(LONG_WAIT, class, is_of_member));
        let by = if is_throttled { "quota" } else { "work" };
        let mut wait = Wait::new("cpu", by, writes.max(reads), Path::Writes);
        let unintended = others.iter().filter(|other| !other.series.intended);
        wait.share = unintended.map(|other| other.share).fold(wait.share, f64::max);
        // No CPU time would end a pause, or a wait for the WAL's rate limit.
        let is_held =
            |other: &Wait| other.is_long() && ["state", "syncs_per_second"].contains(&other.series.by.as_str());
        wait.unless(!is_throttled && !lacks_cores || others.iter().any(is_held))
    }

    fn wal(&self) -> Wait {
        let Period { seconds, syncs, slow_syncs, frozen, .. } = *self.period;
        // The time of the actor includes a sync that hangs.
        let writing = self.actors("wal").map(|(old, new)| new.work - old.work).sum::<f64>() / seconds;
        let held = self.limit_wait("wal", "syncs_per_second");
        let limit = self.now.counters.limits.iter().find(|limit| limit.setting.key == "syncs_per_second");
        let batches = match limit {
            // With `--unsafe-no-fsync` there are no syncs to count. The limit still holds the batches, so it is their
            // rate.
            Some(limit) if self.now.log_syncs.count == 0 && held > writing => limit.value as f64,
            _ => syncs.count / seconds,
        };
        let by = if held > writing { "syncs_per_second" } else { "disk" };
        // In the sum of all syncs, fast ones would cancel a stall.
        let in_progress = |write_time: Duration| (write_time.as_secs_f64() - LONG_WAIT).max(0.0);
        let growth_in_progress = in_progress(self.now.log_write_time) - in_progress(self.old.log_write_time);
        let of_slow_syncs = (slow_syncs.time + growth_in_progress) / seconds;
        let share = of_slow_syncs.max((writing + held).min(1.0) - LONG_WAIT * batches - frozen / seconds);
        let mut wait = Wait::new("wal", by, Delay { share, seconds: syncs.average().max(syncs.oldest) }, Path::Writes);
        // With few writes, even a slow disk is idle for most of the time. Its fsyncs take twice the long wait.
        if slow_syncs.time > LONG_WAIT * syncs.count {
            wait.severity = Some(Severity::Warning);
        }
        self.pause("wal", Path::Writes).unwrap_or(wait)
    }

    fn store_writer(&self) -> Wait {
        let share = (self.now.counters.store_wait - self.old.counters.store_wait) / self.period.seconds;
        let path = if share > 0.0 { Path::Writes } else { Path::Checkpoints };
        let delay = Delay { share, seconds: self.now.store_sync_time.as_secs_f64() };
        let mut wait = Wait::new("store_writer", "disk", delay, path);
        wait.severity = wait.severity.or((self.now.store_sync_time >= SLOW_CHECKPOINT).then_some(Severity::Note));
        wait
    }

    /// A gate keeps the mailbox behind it short. So `at_gates`, the long waits there, also count for a saturated actor.
    fn actor(&self, name: &str, path: Path, at_gates: f64) -> Wait {
        let saturated = self.actors(name).filter(|(old, new)| {
            let of_thread = new.thread_work - old.thread_work;
            of_thread >= SATURATED * self.period.seconds && new.work - old.work >= of_thread / 2.0
        });
        let of_requests = match name {
            "apply" => self.beyond_in(LONG_WAIT, Class::Write, |stage| stage == Stage::Apply),
            // Load shedding keeps waits short. So while it rejects calls, every wait for a saturated thread counts.
            "rpc" => {
                let allowed = if self.now.overload.is_some() { 0.0 } else { LONG_WAIT };
                self.beyond(allowed, self.now.counters.calls.since(self.old.counters.calls))
            }
            _ => Delay::default(),
        };
        let delays = saturated.map(|(old, new)| {
            let own = old.waits.iter().zip(&new.waits).map(|(old, new)| self.beyond(LONG_WAIT, new.since(*old)));
            own.fold(of_requests, Delay::max).max(Delay::of_share(at_gates))
        });
        let wait = Wait::new(name, "work", delays.fold(Delay::default(), Delay::max), path);
        self.pause(name, path).unwrap_or(wait)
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
            waits.push(wait);
        }
        let voters = members.iter().filter(|member| !member.is_learner).count();
        let lacks_quorum = leader == own_id && prompt_voters <= voters / 2;
        if lacks_quorum {
            for wait in &mut waits {
                let Wait { series, share, seconds, .. } = wait.clone();
                *wait = Wait::new(&series.name, &series.by, Delay { share, seconds }, Path::Writes);
            }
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
        let delay = Delay { share: f64::from(is_late), seconds: peer.lag.unwrap_or(0.0) };
        (Wait::new(&peer.name, by, delay, Path::Replication).unless(has_slow_log || was_frozen), is_late)
    }

    /// A follower sees only that its writes are committed late. That can have any reason, so the probes must be late,
    /// too.
    fn leader(&self, peer: &PeerLag, member: &MemberObservation) -> (Wait, bool) {
        let allowed = self.usual_time(member);
        let to_quorum = member.speed.network_ms.unwrap_or(0) as f64 / 1e3;
        let delay = self.beyond_in(allowed + to_quorum, Class::Write, |stage| stage == Stage::Replicate);
        let wait = Wait::new(&peer.name, "link", delay, Path::Writes);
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
        let is_of_gate = |LimitState { setting, .. }: &&LimitState| {
            setting.kind == Kind::Gate && setting.name == name || name == "proposals" && setting.key == "queue_delay"
        };
        let waited = |limit: &LimitState| self.limit_wait(&limit.setting.name, &limit.setting.key);
        let tightest =
            self.now.counters.limits.iter().filter(is_of_gate).max_by(|a, b| waited(a).total_cmp(&waited(b)));
        let (name, by) = tightest.map_or((name, "work"), |limit| (&limit.setting.name, &limit.setting.key));
        let is_intended = long > 0.0 && self.do_limits_protect && tightest.is_some_and(|limit| limit.change.is_some());
        Some(Wait::new(name, by, Delay::of_share(long / self.period.seconds), path).intended(is_intended))
    }

    /// A `gate_timeout` that somebody has set can refuse writes before they have waited long.
    fn shedding(&self) -> Option<Wait> {
        let limit = self.now.counters.limits.iter().find(|limit| limit.setting.key == "gate_timeout")?;
        let has_refused = limit.change.is_some() && self.limit_wait("raft", "gate_timeout") > 0.0;
        Some(Wait::new("raft", "gate_timeout", Delay::of_share(f64::from(has_refused)), Path::Writes))
    }
}
