//! Reads the evidence in the slow seconds of an episode: where work has waited, what that part did, and for whom.
//!
//! The states of a thread are those of Brendan Gregg's thread state analysis. The kernel tells for how long it has run,
//! and has waited for a core. For the rest of its busy time it was blocked, unless the whole process was paused.

use std::collections::BTreeMap;

use actd_client::admin::load_report::{BOTTLENECK_SHARE, OTHER_KEYS};
use actd_kit::actor::{placement::kind_of, threads::KernelCounts};
use actd_replica::peer::BusiestWriter;
use actd_store::request::stages::{Class, Stage};

use super::{
    Amounts, Breakdown, LimitState, Measure, NOTABLE_SHARE, Path, Series, Waits, Work,
    links::{LateRoundTrip, Links},
    period::{PeerTimes, ThreadTimes, Window},
    shares::{REPORTED_PERIODS, largest},
    waits::{LONG_WAIT, SATURATED, Wait},
};
use crate::monitor::problems::{MemberObservation, Observation};

/// Nothing is named for a smaller share of a thread's time, of a wait or of a load. It is less than half, because a
/// busy thread also waits for a core, and a write waits for the fsync in progress before its own.
const LARGE_SHARE: f64 = 0.3;
/// A member that has so many major page faults in each second is short of memory.
pub(super) const FAULTS_PER_SECOND: f64 = 10.0;
/// A load is new if it is so many times as high as in the quiet seconds before.
const SURGE_FACTOR: f64 = 2.0;

/// The words and the measurements for a kind of part.
pub(super) struct PartInfo {
    kinds: &'static [&'static str],
    /// The work that waits for it.
    pub work: &'static str,
    /// The kind of thread that does this work, or that a gate protects. Empty if there is no single one.
    thread: &'static str,
    pub thread_words: &'static str,
    /// What its work is divided by.
    pub measure: Measure,
}

const fn part(
    kinds: &'static [&'static str],
    work: &'static str,
    (thread, thread_words): (&'static str, &'static str),
    measure: Measure,
) -> PartInfo {
    PartInfo { kinds, work, thread, thread_words, measure }
}

const NO_THREAD: (&str, &str) = ("", "");
const CLIENT_THREAD: (&str, &str) = ("rpc", "The busiest thread for clients");

/// The last row also stands for all other parts.
static PARTS: [PartInfo; 12] = [
    part(&["wal"], "WAL writes", ("wal", "The WAL writer"), Measure::WrittenBytes),
    part(&["apply", "long_writes"], "Log entries", ("apply", "The applier"), Measure::ApplyTime),
    part(&["raft"], "Log entries", ("raft", "Raft"), Measure::WrittenBytes),
    part(&["rpc"], "Requests", CLIENT_THREAD, Measure::ServeTime),
    part(&["watch_hub"], "Watch events", CLIENT_THREAD, Measure::ReadBytes),
    part(&["store_writer"], "Checkpoints", ("store-writer", "The store writer"), Measure::WrittenBytes),
    part(
        &["reader", "lists", "searches", "disk_reads", "answers_whole"],
        "Reads",
        ("reader", "The reader"),
        Measure::ReadBytes,
    ),
    part(&["handshakes"], "TLS handshakes", ("handshake", "The pool for TLS handshakes"), Measure::Handshakes),
    part(&["passwords"], "Logins", NO_THREAD, Measure::Passwords),
    part(&["answers_unread", "large_revisions"], "Large responses", NO_THREAD, Measure::ReadBytes),
    part(&["peer"], "Log entries", NO_THREAD, Measure::Traffic),
    part(&[], "Requests", NO_THREAD, Measure::WrittenBytes),
];

impl PartInfo {
    /// Returns whether all requests need its thread.
    fn is_main(&self) -> bool {
        ["wal", "apply", "raft", "rpc"].contains(&self.thread)
    }

    fn has_thread(&self, name: &str) -> bool {
        !self.thread.is_empty() && (name == self.thread || self.thread == "rpc" && kind_of(name) == "rpc")
    }
}

pub fn is_measured_thread(name: &str) -> bool {
    PARTS.iter().any(|part| part.has_thread(name))
}

pub(super) fn is_main_thread(name: &str) -> bool {
    PARTS.iter().any(|part| part.is_main() && part.has_thread(name))
}

/// What a part did, as far as the numbers prove it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum State {
    Paused,
    /// A limit that somebody has changed holds the work back.
    Limited,
    Throttled,
    /// Its thread has run for much of the time.
    Running,
    /// Its thread has run for only short times, but for a new load.
    Burst,
    /// It has passed on a large new load.
    Sending,
    Paging,
    Syncing,
    Checkpointing,
    Reading,
    WithoutCore,
    Frozen,
    PeerFrozen,
    PeerSyncing,
    SlowLink,
    /// A gate with its default limit is full.
    Full,
    SlowClient,
    Unknown,
}

/// The slow requests on a path.
pub(super) struct Symptom {
    /// Each class with its share of slow requests.
    pub classes: Vec<(Class, f64)>,
    /// The stage in which they have spent most of their time, and their average time there.
    pub stage: Stage,
    pub seconds: f64,
}

/// A thread in an average second.
pub(super) struct Thread {
    pub info: &'static PartInfo,
    pub counts: KernelCounts,
    pub blocked: f64,
}

/// A kind of work, a client or a prefix, with its part of the load.
pub(super) struct Share<K> {
    pub of: K,
    pub share: f64,
    pub amounts: Amounts,
}

/// All that is known about the slow seconds on one path.
pub(super) struct Scene<'a> {
    pub path: Path,
    pub now: &'a Observation,
    pub slow: Window<'a>,
    /// Also has the quiet seconds, in which the reports of other members may have arrived.
    pub episode: Window<'a>,
    usual: Amounts,
    links: &'a Links,
    pub symptom: Option<Symptom>,
    /// The part for which work has waited. Its `by` is empty if only the stage of requests is known.
    pub part: Series,
    /// The share of the time in which work has waited long for the part, and the length of such a wait.
    pub waited_share: f64,
    pub waited_seconds: f64,
    pub info: &'static PartInfo,
    /// The thread of the part. If it has none, it is the main thread that has needed most CPU time.
    pub thread: Option<Thread>,
    pub load: Breakdown,
}

impl<'a> Scene<'a> {
    pub(super) fn new(
        path: Path,
        slow: Window<'a>,
        episode: Window<'a>,
        usual: Amounts,
        links: &'a Links,
        now: &'a Observation,
    ) -> Self {
        let symptom = find_symptom(path, &slow);
        let part = find_part(path, &slow, symptom.as_ref(), now);
        let waits = || slow.0.iter().flat_map(|period| &period.waits).filter(|wait| wait.series == part);
        let waited_seconds = waits().map(|wait| wait.seconds).sum::<f64>() / waits().count().max(1) as f64;

        // The limits of raft take effect at a gate, and say nothing about its thread.
        let kind = if ["queue_delay", "gate_timeout"].contains(&part.by.as_str()) { "" } else { kind_of(&part.name) };
        let mut info = PARTS.iter().find(|info| info.kinds.contains(&kind)).unwrap_or(&PARTS[PARTS.len() - 1]);
        let thread = find_thread(info, &slow);
        if part.name == "cpu" {
            info = thread.as_ref().map_or(info, |thread| thread.info);
        }
        let mut load = slow.breakdown();
        reported_writers(&episode, now).for_each(|writer| load.add_writer(writer, slow.seconds()));
        let waited_share = share_of(&part, &slow);
        Self { path, now, slow, episode, usual, links, symptom, part, waited_share, waited_seconds, info, thread, load }
    }

    /// The first rule that fits decides.
    pub(super) fn state(&self) -> State {
        let throttled = self.slow.throttled_share();
        if self.path == Path::Transfers {
            State::SlowClient
        } else if self.part.by == "state" {
            State::Paused
        } else if self.limit().is_some_and(|limit| limit.change.is_some()) {
            State::Limited
        } else if throttled > BOTTLENECK_SHARE {
            State::Throttled
        } else if let Some(state) = self.state_at_work().or_else(|| self.state_of_peer()) {
            state
        } else {
            match self.state_of_process() {
                Some(_) if throttled > NOTABLE_SHARE => State::Throttled,
                Some(state) => state,
                None if self.limit().is_some() => State::Full,
                None => State::Unknown,
            }
        }
    }

    /// Returns the state if the part was running, blocked or sending.
    fn state_at_work(&self) -> Option<State> {
        // The slots of this gate are the threads that check passwords.
        if self.info.measure == Measure::Passwords {
            return Some(State::Running);
        }
        let KernelCounts { running, for_core, reads, .. } = self.own_thread().map(|it| it.counts).unwrap_or_default();
        let blocked = self.own_thread().map_or(0.0, |thread| thread.blocked);
        if running >= LARGE_SHARE && running >= blocked {
            return Some(State::Running);
        }
        // RPC threads leave disk reads to the reader, so their read calls are no evidence against paging.
        let reads = if self.info.thread == "rpc" { 0.0 } else { reads };
        let faults = self.major_faults();
        if faults >= FAULTS_PER_SECOND && faults > reads {
            return Some(State::Paging);
        }
        // Without a core, even little work takes long, so neither its load nor its disk is to blame.
        if for_core > running.max(blocked).max(LONG_WAIT) && running < LARGE_SHARE / 2.0 {
            return None;
        }
        // The time of an fsync proves a slow disk even without the kernel's counters.
        let may_be_blocked = self.own_thread().is_none() || blocked > running.max(for_core);
        let waited = self.symptom.as_ref().map_or(self.waited_seconds, |symptom| symptom.seconds);
        match self.info.thread {
            "wal" if may_be_blocked && self.sync_time() >= LARGE_SHARE * waited.min(1.0) => Some(State::Syncing),
            "store-writer" if may_be_blocked => Some(State::Checkpointing),
            "apply" if may_be_blocked && blocked > LONG_WAIT && reads > 0.0 => Some(State::Reading),
            "reader" if may_be_blocked && (self.part.by == "disk" || blocked > LONG_WAIT) => Some(State::Reading),
            _ if !self.has_new_culprit() => None,
            _ if self.info.measure.is_bytes() => Some(State::Sending),
            _ if running <= blocked => None,
            _ => Some(if running + for_core >= SATURATED { State::Running } else { State::Burst }),
        }
    }

    fn state_of_peer(&self) -> Option<State> {
        let (peer, stalls) = (self.peer()?, self.peer_stalls());
        // A stall of a quorum's member delays all writes that arrive meanwhile, so a small share is enough.
        let share_min = NOTABLE_SHARE / 2.0;
        if stalls.frozen >= share_min && stalls.frozen >= stalls.slow_syncs {
            Some(State::PeerFrozen)
        } else if stalls.slow_syncs < share_min && self.late_round_trip().is_some() {
            Some(State::SlowLink)
        } else {
            let has_slow_syncs = peer.speed.log_ms.is_some_and(|ms| 2.0 * ms as f64 / 1e3 > LONG_WAIT);
            (stalls.slow_syncs >= share_min || has_slow_syncs).then_some(State::PeerSyncing)
        }
    }

    /// Returns the state if the member could not run.
    fn state_of_process(&self) -> Option<State> {
        let (frozen, thread) = (self.frozen_share(), self.thread.as_ref());
        let for_core = thread.map_or(0.0, |thread| thread.counts.for_core);
        let lacks_core = match self.own_thread() {
            // A process without a core is also late for its timers, which looks like a pause.
            _ if self.part.name == "cpu" => for_core > frozen / 2.0,
            Some(thread) => for_core > thread.counts.running.max(thread.blocked).max(LONG_WAIT),
            None => for_core >= LARGE_SHARE,
        };
        if lacks_core { Some(State::WithoutCore) } else { (self.part.name == "cpu").then_some(State::Frozen) }
    }

    pub(super) fn own_thread(&self) -> Option<&Thread> {
        self.thread.as_ref().filter(|_| !self.info.thread.is_empty())
    }

    pub(super) fn frozen_share(&self) -> f64 {
        self.slow.rate(|period| period.frozen)
    }

    /// Returns those of all threads in a second, because a thread also waits for the page faults of others.
    pub(super) fn major_faults(&self) -> f64 {
        self.slow.threads().values().map(|thread| thread.counts.major_faults).sum()
    }

    /// Returns the time of a WAL fsync. If half of the slow seconds had a slow one, it is the time of those.
    pub(super) fn sync_time(&self) -> f64 {
        let (all, slow) = (self.slow.waits(|period| period.syncs), self.slow.waits(|period| period.slow_syncs));
        let stalled = self.slow.filter(|period| period.slow_syncs.count > 0.0 || period.syncs.oldest > LONG_WAIT);
        let has_stalls = slow.count > 0.0 && 2 * stalled.0.len() >= self.slow.0.len();
        let ended = if has_stalls { LONG_WAIT + slow.average() } else { all.average() };
        if all.count > 0.0 { ended } else { all.oldest }
    }

    /// Returns the limit as it was in the slow seconds, because somebody may have reset it since.
    pub(super) fn limit(&self) -> Option<&'a LimitState> {
        let Series { name, by, .. } = &self.part;
        let changed = self.slow.0.iter().rev().flat_map(|period| &period.changed_limits);
        changed.chain(&self.now.counters.limits).find(|limit| limit.setting.name == *name && limit.setting.key == *by)
    }

    pub(super) fn peer(&self) -> Option<&'a MemberObservation> {
        let peer = self.now.counters.peers.iter().find(|peer| peer.name == self.part.name)?;
        self.now.members.iter().find(|member| member.id == peer.member_id)
    }

    /// Returns the shares of the episode that the peer has lost.
    pub(super) fn peer_stalls(&self) -> PeerTimes {
        let id = self.peer().map_or(0, |peer| peer.id);
        let share = |time: fn(&PeerTimes) -> f64| self.episode.rate(|it| it.peers.get(&id).map_or(0.0, time)).min(1.0);
        PeerTimes { frozen: share(|it| it.frozen), slow_syncs: share(|it| it.slow_syncs), waited_for: 0.0 }
    }

    pub(super) fn late_round_trip(&self) -> Option<LateRoundTrip> {
        self.links.get(self.peer()?.id)?.late_round_trip(self.episode.0.first()?.began_at())
    }

    pub(super) fn slow_client(&self) -> Option<(String, Waits)> {
        self.slow.slowest_client().filter(|_| self.path == Path::Transfers)
    }

    fn largest<K: Clone>(&self, all: &BTreeMap<K, Amounts>) -> Option<Share<K>> {
        let (key, amounts) = largest(all, self.info.measure)?;
        let share = self.load.share(amounts, self.info.measure);
        // A name beside a small share would look like a blame.
        (share >= LARGE_SHARE).then(|| Share { of: key.clone(), share, amounts: *amounts })
    }

    pub(super) fn main_work(&self) -> Option<Share<Work>> {
        self.largest(&self.load.kinds)
    }

    pub(super) fn main_client(&self) -> Option<Share<String>> {
        self.largest(&self.load.clients)
    }

    /// If no other client suffers, only the prefix can tell the culprit from its victims.
    pub(super) fn main_prefix(&self) -> Option<Share<String>> {
        let client = self.main_client().filter(|client| !do_others_suffer(&self.load.clients, &client.of));
        client.and(self.largest(&self.load.prefixes)).filter(|prefix| prefix.of != OTHER_KEYS)
    }

    /// Returns whether this is over half of the part's work, and enough to matter.
    pub(super) fn is_culprit<K>(&self, share: &Share<K>) -> bool {
        let measure = self.info.measure;
        share.share > BOTTLENECK_SHARE && share.amounts[measure] >= measure.harmless_rate() * self.slow.seconds()
    }

    fn has_new_culprit(&self) -> bool {
        let measure = self.info.measure;
        let work = self.main_work().filter(|work| self.is_culprit(work)).map(|work| work.of);
        // A snapshot is never the usual load of a link.
        if measure == Measure::Traffic && work == Some(Work::Snapshots) {
            return true;
        }
        let is_own_work = matches!(work, Some(Work::Revocations | Work::Compaction | Work::Snapshots));
        let has_culprit = is_own_work || self.main_client().is_some_and(|client| self.is_culprit(&client));
        let mut rate = self.load.total[measure] / self.slow.seconds();
        // The same entries take longer without a core, and that is no new load.
        if let Some(Thread { counts, blocked, .. }) = self.own_thread().filter(|_| measure == Measure::ApplyTime) {
            rate *= counts.running / (counts.running + counts.for_core + blocked);
        }
        has_culprit && rate >= measure.harmless_rate().max(SURGE_FACTOR * self.usual[measure])
    }
}

/// Returns the busiest writers of the other members, as far as their reports are about seconds of this episode.
pub(super) fn reported_writers<'a>(
    episode: &Window<'_>,
    now: &'a Observation,
) -> impl Iterator<Item = &'a BusiestWriter> + use<'a> {
    let age_max = episode.seconds() - REPORTED_PERIODS as f64;
    let recent =
        now.members.iter().filter(move |member| !member.is_away() && member.report_age.as_secs_f64() <= age_max);
    recent.filter_map(|member| member.writer.as_ref())
}

pub(super) fn do_others_suffer(all: &BTreeMap<String, Amounts>, culprit: &str) -> bool {
    all.iter().any(|(name, amounts)| name != culprit && amounts.suffers())
}

fn find_symptom(path: Path, slow: &Window<'_>) -> Option<Symptom> {
    let (mut classes, mut by_stage) = (Vec::new(), Stage::ALL.map(|stage| (stage, Waits::default())));
    for class in Class::ALL {
        let requests = slow.requests(class);
        let share = requests.slow_on(class, path) / requests.count.max(1.0);
        if share > NOTABLE_SHARE {
            classes.push((class, share.min(1.0)));
            for (stage, sum) in by_stage.iter_mut().filter(|(stage, _)| Path::of(class, *stage) == path) {
                let (count, time) = (requests.slow_counts[*stage as usize], requests.slow_times[*stage as usize]);
                *sum += Waits { count, time, oldest: 0.0 };
            }
        }
    }
    let (stage, waits) = by_stage.into_iter().max_by(|a, b| a.1.time.total_cmp(&b.1.time))?;
    (!classes.is_empty()).then(|| Symptom { classes, stage, seconds: waits.average() })
}

fn share_of(series: &Series, window: &Window<'_>) -> f64 {
    window.rate(|it| it.seconds * it.waits.iter().find(|wait| wait.series == *series).map_or(0.0, |wait| wait.share))
}

/// A long wait names its part. Otherwise the stage does, but a gate fills up whenever any part behind it is slow.
fn find_part(path: Path, slow: &Window<'_>, symptom: Option<&Symptom>, now: &Observation) -> Series {
    let of_stage = |name: &str| Series { name: name.to_owned(), by: String::new(), intended: false };
    let stage = symptom.map(|symptom| symptom.stage);
    if stage == Some(Stage::Frozen) {
        return of_stage("cpu");
    }
    let long = slow.filter(|period| period.worst_wait(path).is_some());
    let has_long_waits = symptom.is_none() || 2 * long.0.len() > slow.0.len();
    if (has_long_waits || stage == Some(Stage::Gate))
        && let Some(series) = first_long_wait(path, slow)
    {
        return series;
    }
    // Each period knows whether the WAL writer has mostly waited for the disk, or for its rate limit.
    let of_wal = Vec::from_iter(slow.0.iter().flat_map(|it| &it.waits).filter(|wait| wait.series.name == "wal"));
    let frequency = |wait: &&&Wait| of_wal.iter().filter(|other| other.series == wait.series).count();
    if stage == Some(Stage::Wal)
        && let Some(wait) = of_wal.iter().max_by_key(frequency)
    {
        return wait.series.clone();
    }
    let peer = || {
        let waited_for = |id: &u64| slow.sum(|period| period.peers.get(id).map_or(0.0, |peer| peer.waited_for));
        let rank = |id: &u64| ((waited_for(id) * 1e3) as u64, *id == now.leader);
        let peer = now.counters.peers.iter().max_by_key(|peer| rank(&peer.member_id))?;
        (rank(&peer.member_id) > (0, false)).then_some(peer.name.as_str())
    };
    of_stage(match (path, stage) {
        (Path::Handshakes, _) => "handshakes",
        (Path::Lists, _) => "reader",
        (Path::Events, _) => "watch_hub",
        (_, Some(Stage::Apply)) => "apply",
        (_, Some(Stage::Raft)) => "raft",
        (_, Some(Stage::Gate | Stage::Replicate)) => peer().unwrap_or("proposals"),
        _ => "rpc",
    })
}

/// Causes come before their victims, so the first part with a comparable wait is taken.
fn first_long_wait(path: Path, slow: &Window<'_>) -> Option<Series> {
    // Lists and events need the same threads for clients as writes do.
    let is_on_path = |wait: &&Wait| !wait.series.intended && (wait.path == Some(path) || wait.series.name == "rpc");
    let waits = slow.0.iter().flat_map(|period| period.waits.iter().enumerate().filter(|(_, wait)| is_on_path(wait)));
    let weight =
        |wait: &Wait| share_of(&wait.series, slow).max(if wait.severity.is_some() { f64::EPSILON } else { 0.0 });
    let weights = Vec::from_iter(waits.map(|(position, wait)| (position, wait, weight(wait))));
    let largest = weights.iter().map(|(.., weight)| *weight).fold(0.0, f64::max);
    let comparable = weights.iter().filter(|(.., weight)| *weight > largest / 2.0);
    comparable.min_by_key(|(position, ..)| *position).map(|(_, wait, _)| wait.series.clone())
}

fn find_thread(part: &'static PartInfo, slow: &Window<'_>) -> Option<Thread> {
    let rows = if part.thread.is_empty() { Vec::from_iter(PARTS.iter().filter(|it| it.is_main())) } else { vec![part] };
    let demand = |times: &ThreadTimes| {
        let for_cpu = times.counts.running + times.counts.for_core;
        if part.thread.is_empty() { for_cpu } else { for_cpu.max(times.busy) }
    };
    let with_info = |(name, times): (String, _)| Some((*rows.iter().find(|row| row.has_thread(&name))?, times));
    let threads = slow.threads().into_iter().filter_map(with_info);
    let (info, ThreadTimes { busy, counts }) = threads.max_by(|a, b| demand(&a.1).total_cmp(&demand(&b.1)))?;
    let frozen = slow.measured().rate(|period| period.frozen);
    Some(Thread { info, counts, blocked: (busy - counts.running - counts.for_core - frozen).max(0.0) })
}
