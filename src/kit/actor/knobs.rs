//! Knobs: the limits of actors and gates that operators can change. A limit is a knob only if some ordinary load is
//! better with another value. `benches/scenarios/knobs` shows this load for each knob of an actor.
//!
//! [`KNOBS`] describes them. A [`Knob`] is the state of one: the registry sets its value, and the actor reports its use
//! and asks how long it must wait. A share of time is a rate, too: 10 % are 100 ms of work per second.
//!
//! Each rate has a minimum at which a wait is much shorter than any timeout. Work that must not wait at all, such as a
//! vote, does not ask.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use actd_client::admin::limits::Kind;

use super::{
    jobs,
    placement::kind_of,
    stopwatch::{Reason, Stopwatch},
    tuning::{AUTO, BYTES_MAX, COUNT_MAX, Setting, UNLIMITED},
};

#[derive(Debug)]
pub struct KnobInfo {
    /// The kind of actor, or the name of the gate.
    pub name: &'static str,
    pub key: &'static str,
    /// The lowest and the highest value. Times are in microseconds.
    pub range: (u64, u64),
    /// `None` for gates, whose defaults depend on the machine.
    pub default: Option<u64>,
    /// What it limits, and what a lower value gains and costs.
    pub help: &'static str,
}

pub const KNOBS: &[KnobInfo] = &[
    KnobInfo {
        name: "raft",
        key: "queue_delay",
        range: (1_000, 1_000_000),
        default: Some(AUTO),
        help: "The maximum estimated apply time of all writes in flight. With auto, only the `proposals` gate limits \
               them. Lower: quiet clients wait less behind busy ones, but fewer writes share a batch.",
    },
    KnobInfo {
        name: "raft",
        key: "gate_timeout",
        range: (1_000, UNLIMITED),
        default: Some(AUTO),
        help: "Load shedding. With auto, calls with a deadline are rejected early while overload causes other calls to \
               miss theirs. With a duration, any write that has waited that long at the `proposals` gate is also \
               rejected. With unlimited, no load is shed, and no connection is throttled.",
    },
    KnobInfo {
        name: "wal",
        key: "syncs_per_second",
        range: (10, UNLIMITED),
        default: Some(UNLIMITED),
        help: "The rate of WAL fsyncs. Lower: more writes share an fsync, which frees the disk for other programs, but \
               each write waits longer, up to a fifth of the election timeout.",
    },
    KnobInfo {
        name: "wal",
        key: "unsynced_bytes",
        range: (0, 1 << 30),
        default: Some(64 << 20),
        help: "Entries that this member has received, but not synced yet. Up to this size, its clients do not notice a slow \
               disk. Lower: a stall needs less memory. With 0, the member applies only what it has synced.",
    },
    KnobInfo {
        name: "peer",
        key: "unacknowledged_bytes",
        range: (16 << 10, UNLIMITED),
        default: Some(UNLIMITED),
        help: "Entries that the leader has sent to one member, but that the member has not synced yet. Lower: a slow \
               link has room for other traffic, but the member catches up more slowly, and stops applying sooner when \
               its disk stalls.",
    },
    KnobInfo {
        name: "apply",
        key: "compaction_percent",
        range: (1, UNLIMITED),
        default: Some(10),
        help: "The share of one core for a compaction and its hash while clients write. Higher: compactions finish \
               sooner, but writes are slower while they run.",
    },
    KnobInfo {
        name: "watch_hub",
        key: "catch_up_percent",
        range: (1, 100),
        default: Some(100),
        help: "The share of the watch hub's time for watchers that read old revisions. Lower: new events and other \
               requests are faster, but these watchers take longer to catch up.",
    },
    KnobInfo {
        name: "lease_expirer",
        key: "revocations_per_second",
        range: (10, UNLIMITED),
        default: Some(UNLIMITED),
        help: "The rate at which expired leases are revoked. Lower: writes stay fast while many leases expire, but the \
               keys of these leases are deleted later.",
    },
    KnobInfo {
        name: "snapshotter",
        key: "bytes_per_second",
        range: (1 << 20, UNLIMITED),
        default: Some(UNLIMITED),
        help: "The total bandwidth of the snapshots that this member sends to members and clients. Lower: a slow link \
               has room for other traffic, but each snapshot takes longer.",
    },
    KnobInfo {
        name: "store_writer",
        key: "cache_bytes",
        range: (16 << 20, BYTES_MAX),
        default: Some(32 << 20),
        help: "The cache for values. The default is a sixteenth of the memory: up to 256 MiB, or up to 1 GiB in a cgroup with a \
               limit. Higher: fewer reads need the disk, but the member needs more memory.",
    },
    KnobInfo {
        name: "guard",
        key: "step_aside",
        range: (0, 1),
        default: Some(1),
        help: "Whether a member that cannot serve because of its disk sends its clients to the others. With false, \
               their requests fail, but clients that know only this member recover as soon as it does.",
    },
    gate("proposals", "slots", (1, COUNT_MAX), "Writes in progress. A value above the default has no effect."),
    gate(
        "proposals",
        "bytes",
        (1 << 10, BYTES_MAX),
        "The total cost of the writes in progress: their size plus 160 bytes per row. Higher: a slow disk or link \
         achieves more throughput, but quiet clients wait longer behind busy ones.",
    ),
    gate(
        "long_writes",
        "bytes",
        (1 << 10, BYTES_MAX),
        "The number of rows that long transactions and deletions in progress may visit.",
    ),
    gate("lists", "slots", (1, COUNT_MAX), "Long lists in progress. Lower: short requests get more CPU time."),
    gate("answers_whole", "bytes", (1 << 10, BYTES_MAX), "The memory for large responses that are sent in one piece."),
    gate("passwords", "slots", (1, 256), "Threads that check passwords. Lower: other requests get more CPU time."),
];

const fn gate(name: &'static str, key: &'static str, range: (u64, u64), help: &'static str) -> KnobInfo {
    KnobInfo { name, key, range, default: None, help }
}

/// For each actor or gate, the knobs of other parts that limit its work, by their name and key.
const PROTECTIONS: [(&str, &[(&str, &str)]); 8] = [
    ("proposals", &[("raft", "queue_delay"), ("raft", "gate_timeout")]),
    ("rpc", &[("raft", "gate_timeout"), ("watch_hub", "catch_up_percent"), ("lists", "slots"), ("passwords", "slots")]),
    ("raft", &[("proposals", "slots"), ("proposals", "bytes")]),
    ("wal", &[("proposals", "slots"), ("proposals", "bytes")]),
    ("peer", &[("proposals", "bytes"), ("snapshotter", "bytes_per_second")]),
    (
        "apply",
        &[
            ("raft", "queue_delay"),
            ("proposals", "slots"),
            ("proposals", "bytes"),
            ("long_writes", "bytes"),
            ("lease_expirer", "revocations_per_second"),
        ],
    ),
    ("reader", &[("lists", "slots"), ("answers_whole", "bytes"), ("store_writer", "cache_bytes")]),
    ("store_writer", &[("proposals", "bytes"), ("apply", "compaction_percent")]),
];

/// Returns whether the knob `key` of `name` limits the work of another actor or gate, `part`.
pub fn protects(name: &str, key: &str, part: &str) -> bool {
    PROTECTIONS.iter().any(|(protected, knobs)| *protected == kind_of(part) && knobs.contains(&(kind_of(name), key)))
}

/// Returns the knobs of an actor, such as `watch_hub-0`, or of a gate.
pub fn of(kind: Kind, name: &str) -> impl Iterator<Item = &'static KnobInfo> {
    let name = if kind == Kind::Actor { kind_of(name) } else { name };
    KNOBS.iter().filter(move |info| info.name == name && info.kind() == kind)
}

impl KnobInfo {
    pub fn kind(&self) -> Kind {
        if self.default.is_some() { Kind::Actor } else { Kind::Gate }
    }
}

/// The state of a knob at one moment.
#[derive(Clone, Debug)]
pub struct Reading {
    pub setting: Setting,
    pub help: &'static str,
    pub value: u64,
    /// The current use. For a rate, it is the sum since the start, which grows by the rate in each second.
    pub used: f64,
    /// The total time in which any work has waited for this knob.
    pub waited: Duration,
}

/// Timers fire a little late. Without this credit, a rate would never be reached.
const CREDIT: Duration = Duration::from_millis(2);

/// The longest pause for a share. A step can seem long because its thread had no core, or because the process stood
/// still.
const PAUSE_MAX: Duration = Duration::from_millis(250);

/// One knob of one actor. Clones share it.
#[derive(Clone, Debug)]
pub struct Knob(Arc<State>);

/// Times are in nanoseconds since `start`.
#[derive(Debug)]
struct State {
    info: &'static KnobInfo,
    start: Instant,
    value: AtomicU64,
    /// The bits of an `f64`.
    used: AtomicU64,
    /// The time at which the rate has covered all work so far.
    paid_at: AtomicU64,
    waited: Stopwatch,
}

impl Knob {
    /// Creates the knobs of an actor, with their defaults.
    pub fn all_of(actor: &str) -> Vec<Self> {
        let knob = |info: &'static KnobInfo| {
            Self(Arc::new(State {
                info,
                start: Instant::now(),
                value: info.default.unwrap_or(0).into(),
                used: 0.into(),
                paid_at: 0.into(),
                waited: Stopwatch::default(),
            }))
        };
        of(Kind::Actor, actor).map(knob).collect()
    }

    pub fn key(&self) -> &'static str {
        self.0.info.key
    }

    pub fn value(&self) -> u64 {
        self.0.value.load(Relaxed)
    }

    /// Returns whether the value has changed. After a change, the next work starts without a wait.
    pub fn set(&self, value: u64) -> bool {
        let has_changed = self.0.value.swap(value, Relaxed) != value;
        if has_changed {
            self.0.paid_at.store(0, Relaxed);
        }
        has_changed
    }

    fn nanos(&self, time: Instant) -> u64 {
        time.saturating_duration_since(self.0.start).as_nanos() as u64
    }

    /// Counts work against a rate. `began` is the time at which the work began.
    pub fn spend(&self, amount: f64, began: Instant) {
        self.spend_part(amount, 1.0, began);
    }

    /// Like [`Self::spend`], for work that may have started early, such as a vote. Later work does not wait longer
    /// because of it.
    pub fn spend_without_debt(&self, amount: f64, began: Instant) {
        self.0.paid_at.fetch_min(self.nanos(began), Relaxed);
        self.spend(amount, began);
    }

    /// Counts the time from `began` to `now` against a share. Only `part` of it, between 0 and 1, delays later work.
    pub fn spend_time(&self, began: Instant, now: Instant, part: f64) {
        self.spend_part(100.0 * now.saturating_duration_since(began).as_secs_f64(), part, began);
        self.0.paid_at.fetch_min(self.nanos(now + PAUSE_MAX), Relaxed);
    }

    fn spend_part(&self, amount: f64, part: f64, began: Instant) {
        self.0.used.update(Relaxed, Relaxed, |used| (f64::from_bits(used) + amount).to_bits());
        let earliest = self.nanos(began).saturating_sub(CREDIT.as_nanos() as u64);
        let cost = (part * amount * 1e9 / self.value() as f64) as u64;
        self.0.paid_at.update(Relaxed, Relaxed, |paid_at| paid_at.max(earliest) + cost);
    }

    /// Returns the time until which the next work must wait for the rate, if it must. Call this only if there is such
    /// work, because the time counts as a wait.
    pub fn wait(&self, now: Instant) -> Option<Instant> {
        let until = self.0.start + Duration::from_nanos(self.0.paid_at.load(Relaxed));
        (until > now && self.value() != UNLIMITED).then(|| {
            self.add_wait(now, until);
            until
        })
    }

    /// Lets a job sleep until the rate allows more work.
    pub fn sleep(&self) {
        let now = Instant::now();
        self.wait(now).inspect(|until| jobs::sleep(*until - now));
    }

    /// Lets a job sleep until the rate allows `bytes` more bytes.
    pub fn sleep_for(&self, bytes: usize) {
        self.spend(bytes as f64, Instant::now());
        self.sleep();
    }

    /// Sets the current use of a knob that is no rate. Times are in microseconds.
    pub fn set_used(&self, used: f64) {
        self.0.used.store(used.to_bits(), Relaxed);
    }

    pub fn add_wait(&self, from: Instant, to: Instant) {
        self.0.waited.add(from, to);
    }

    /// Notes whether work waits for a knob that is no rate.
    pub fn set_waiting(&self, is_waiting: bool, now: Instant) {
        self.0.waited.set(Reason::Limit, is_waiting, || now);
    }

    pub fn read(&self, actor: &str, now: Instant) -> Reading {
        Reading {
            setting: Setting::new(Kind::Actor, actor, self.key()),
            help: self.0.info.help,
            value: self.value(),
            used: f64::from_bits(self.0.used.load(Relaxed)),
            waited: self.0.waited.total(now),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Does as many steps of 100 µs as the knob allows in 10 s, with timers that are up to a millisecond late.
    fn run(actor: &str, value: u64, spend: impl Fn(&Knob, Instant, Instant)) -> Reading {
        let knob = Knob::all_of(actor).remove(0);
        knob.set(value);
        let (mut now, step) = (knob.0.start, Duration::from_micros(100));
        while now < knob.0.start + Duration::from_secs(10) {
            // A second question must not count as a second wait.
            knob.wait(now);
            now = knob.wait(now).map_or(now, |until| until + Duration::from_micros(900));
            spend(&knob, now, now + step);
            now += step;
        }
        knob.read(actor, now)
    }

    #[test]
    fn rates_and_shares_are_reached_but_not_exceeded() {
        let syncs = run("wal", 50, |knob, began, _| knob.spend(1.0, began));
        assert!((499.0..=502.0).contains(&syncs.used) && (9..11).contains(&syncs.waited.as_secs()), "{syncs:?}");
        let share = run("watch_hub-0", 10, |knob, began, now| knob.spend_time(began, now, 1.0));
        assert_eq!((share.used / 10.0).round(), 10.0);
    }

    #[test]
    fn nothing_waits_without_a_limit_or_for_work_that_is_free() {
        assert!(run("wal", UNLIMITED, |knob, began, _| knob.spend(1.0, began)).waited.is_zero());
        assert!(run("watch_hub-0", 100, |knob, began, now| knob.spend_time(began, now, 1.0)).waited.is_zero());
        assert!(run("apply", 1, |knob, began, now| knob.spend_time(began, now, 0.0)).waited.is_zero());
    }

    #[test]
    fn each_protection_is_a_knob() {
        for (name, key) in PROTECTIONS.iter().flat_map(|(_, knobs)| *knobs) {
            assert!(KNOBS.iter().any(|info| (info.name, info.key) == (name, key)), "{name} {key}");
        }
    }

    #[test]
    fn a_stall_causes_only_a_short_pause() {
        let (knob, began) = (Knob::all_of("apply").remove(0), Instant::now());
        let now = began + Duration::from_secs(3);
        knob.spend_time(began, now, 1.0);
        assert_eq!(knob.wait(now), Some(now + PAUSE_MAX));
    }

    #[test]
    fn a_new_value_applies_at_once() {
        let (knob, now) = (Knob::all_of("snapshotter").remove(0), Instant::now());
        knob.set(1 << 20);
        knob.spend(1e9, now);
        assert!(!knob.set(1 << 20) && knob.wait(now).is_some());
        assert!(knob.set(2 << 20) && knob.wait(now).is_none());
    }
}
