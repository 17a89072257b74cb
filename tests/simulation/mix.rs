//! What a seed draws before its run: the clients, the kinds of faults, and the limits of the server.
//!
//! Each seed uses only some kinds of requests and faults, with random frequencies. This finds more bugs than using all
//! kinds in every run.

use std::{collections::BTreeMap, time::Duration};

use actd_client::admin::limits::Kind;
use actd_kit::actor::knobs::KNOBS;
use actd_kit::actor::tuning::{Setting, Tuning};
use rand::{RngExt, rngs::StdRng, seq::IndexedRandom};

use crate::{
    delays::Delays,
    faults::Fault::{self, *},
    operator::{ACTIONS, Action},
    requests::Kind as Request,
    world::ms,
};

/// The area on which a run concentrates.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Focus {
    /// An operator works on the cluster, and begins with the action of this name.
    Operator(&'static str),
    Balanced,
    /// Late responses to read rounds.
    Reads,
    /// Slow members that need snapshots again and again.
    Snapshots,
    /// Leaders that are lost while leases expire.
    Leases,
    /// Compactions that are interrupted by crashes.
    Compaction,
    /// Slow watchers, and members that get snapshots while they have watchers.
    Watches,
    /// Users and permissions that change all the time.
    Users,
    /// Learners that are added and removed, also beside a single voter.
    Learners,
    /// Disks that fail, fill up and lose power.
    Disks,
    /// Nothing fails except one leader after another. Clients of the other members must get no errors.
    Failover,
    /// Connections that are reset, with proposals on their way.
    Resets,
    /// Standbys that replace voters.
    Standbys,
    /// The cases of `links`, which have seeds of their own.
    Links,
    /// The same for `sick_disks`.
    SickDisks,
    /// The same for `overloads`.
    Overload,
}

impl Focus {
    /// Every second seed has an operator.
    pub fn of(seed: u64) -> Self {
        use Focus::*;
        const OTHERS: [Focus; 13] = [
            Balanced, Reads, Snapshots, Leases, Learners, Compaction, Watches, Users, Disks, Balanced, Failover,
            Resets, Standbys,
        ];
        if seed >= crate::overloads::FIRST_SEED {
            return Overload;
        }
        if seed >= crate::sick_disks::FIRST_SEED {
            return SickDisks;
        }
        if seed >= crate::links::FIRST_SEED {
            return Links;
        }
        let number = seed as usize / 2;
        if seed.is_multiple_of(2) { Operator(ACTIONS[number % ACTIONS.len()].0) } else { OTHERS[number % OTHERS.len()] }
    }

    pub fn action(self) -> Option<&'static Action> {
        ACTIONS.iter().find(|(name, _)| self == Self::Operator(name))
    }
}

#[derive(Clone, Debug)]
pub struct Mix {
    pub focus: Focus,
    /// The number of voters, unless the operator chooses it.
    pub voters: usize,
    pub clients: usize,
    pub watchers: usize,
    pub lock_clients: usize,
    /// Clients that only keep a lease alive.
    pub sessions: usize,
    /// Whether a client uses the pages for operators, and v2 keys.
    pub has_admin: bool,
    pub keys: usize,
    pub value_bytes: usize,
    /// Requests and faults, with their relative frequencies.
    pub requests: Vec<(Request, u32)>,
    pub faults: Vec<(Fault, u32)>,
    /// The longest pause of a client between two calls, and of a watcher between two responses.
    pub think_time: Duration,
    pub read_interval: Duration,
    pub fault_interval_max: Duration,
    pub fault_length_max: Duration,
    pub network_delay: Duration,
    pub delays: Delays,
    /// By how much the speed of a clock may be wrong.
    pub clock_drift_permille: u64,
    pub flags: BTreeMap<&'static str, String>,
    /// For `sim::constant`.
    pub constants: BTreeMap<&'static str, u64>,
    pub tuning: Tuning,
    /// For `sim::use_small_limits`.
    pub has_small_limits: bool,
}

fn one_of<T: Copy>(rng: &mut StdRng, values: &[T]) -> T {
    *values.choose(rng).unwrap()
}

impl Mix {
    /// The settings of a server, without clients.
    pub fn plain(focus: Focus) -> Self {
        let faults = [
            Crash,
            PowerLoss,
            CrashInCall,
            Restart,
            Freeze,
            Isolation,
            CutLink,
            SlowLinks,
            SlowActor,
            SlowActor,
            StalledLog,
            Bucket,
        ];
        Self {
            focus,
            voters: 3,
            clients: 0,
            watchers: 0,
            lock_clients: 0,
            sessions: 0,
            has_admin: false,
            keys: 2,
            value_bytes: 4,
            requests: Vec::new(),
            faults: faults.map(|fault| (fault, 1)).into(),
            think_time: ms(1000),
            read_interval: Duration::ZERO,
            fault_interval_max: ms(2500),
            fault_length_max: ms(12_000),
            network_delay: Duration::ZERO,
            delays: Delays::default(),
            clock_drift_permille: 0,
            flags: BTreeMap::from([("bcrypt-cost", "4".to_owned())]),
            // Each sync and each end of a process copies files.
            constants: BTreeMap::from([("segment_bytes", 32 << 10)]),
            tuning: Tuning::new(),
            has_small_limits: false,
        }
    }

    pub fn draw(focus: Focus, rng: &mut StdRng) -> Self {
        let mut mix = Self::plain(focus);
        if focus.action().is_none() || rng.random_bool(0.5) {
            mix.draw_clients(rng);
        }
        if focus.action().is_some() {
            mix.think_time = ms(1000);
            return mix;
        }
        mix.voters = one_of(rng, &[1, 3, 3, 3, 3, 3, 5]);
        mix.faults =
            Fault::ALL.map(|fault| (fault, if rng.random_bool(0.4) { rng.random_range(1..10) } else { 0 })).into();
        mix.faults.push((Crash, 1));
        mix.fault_length_max = ms(4000);
        mix.network_delay = ms(one_of(rng, &[0, 0, 10, 30]));
        mix.delays = Delays {
            lost_percent: one_of(rng, &[0, 0, 1, 10]),
            repeated_percent: one_of(rng, &[0, 0, 2, 10]),
            late_percent: one_of(rng, &[0, 0, 2, 15]),
            message_delay_max: ms(one_of(rng, &[0, 0, 40])),
            sync_time_max: ms(one_of(rng, &[0, 10, 40])),
            late_turn_percent: one_of(rng, &[0, 5, 30]),
        };
        mix.clock_drift_permille = one_of(rng, &[0, 0, 0, 50]);
        mix.flags.extend([
            ("pre-vote", rng.random_bool(0.8).to_string()),
            ("corrupt-check-time", "3s".to_owned()),
            ("compact-hash-check-time", "2s".to_owned()),
            ("watch-progress-notify-interval", one_of(rng, &["300ms", "1s", "10m"]).to_owned()),
        ]);
        let gates = ["CompactHashCheck", "InitialCorruptCheck", "LeaseCheckpoint", "FastLeaseKeepAlive"];
        mix.flags.insert("feature-gates", gates.map(|gate| format!("{gate}={}", rng.random_bool(0.6))).join(","));
        mix.constants.insert("lease_checkpoint_ms", rng.random_range(300..4000));
        if focus != Focus::Failover && rng.random_bool(0.7) {
            mix.draw_small_limits(rng);
        }
        mix.concentrate(rng);
        mix
    }

    fn draw_clients(&mut self, rng: &mut StdRng) {
        use Request::*;
        (self.clients, self.watchers) = (rng.random_range(3..=8), rng.random_range(1..=5));
        self.lock_clients = if rng.random_bool(0.4) { rng.random_range(2..=5) } else { 0 };
        (self.keys, self.value_bytes) = (rng.random_range(2..=30), one_of(rng, &[4, 30, 400]));
        self.requests = vec![(Put, rng.random_range(20..60)), (Get, rng.random_range(10..40))];
        for (kind, max, percent) in
            [(Delete, 20, 80), (Txn, 30, 80), (Compact, 8, 80), (Lease, 25, 80), (Users, 12, 25), (Inspect, 8, 50)]
        {
            self.requests.push((kind, if rng.random_ratio(percent, 100) { rng.random_range(1..=max) } else { 0 }));
        }
        self.has_admin = rng.random_bool(0.3);
        self.flags.insert("enable-v2", self.has_admin.to_string());
        // `World::new` writes the file `key`.
        let features = [
            ("audit-log", "audit.log"),
            ("auth-token", "jwt,sign-method=HS256,priv-key=key"),
            ("auto-compaction-retention", "4s"),
        ];
        self.flags.extend(
            features.into_iter().filter(|_| rng.random_bool(0.2)).map(|(name, value)| (name, value.to_owned())),
        );
        self.think_time = ms(one_of(rng, &[100, 200]));
        self.read_interval = ms(one_of(rng, &[0, 50, 400]));
    }

    fn draw_small_limits(&mut self, rng: &mut StdRng) {
        self.has_small_limits = rng.random_bool(0.5);
        let flags: [(_, &[_]); 5] = [
            ("snapshot-count", &["1", "5", "20", "100", "10000"]),
            ("snapshot-catchup-entries", &["1", "10", "50"]),
            ("max-wals", &["1", "2", "5"]),
            ("compaction-batch-limit", &["1", "5", "200"]),
            ("compaction-sleep-interval", &["0s", "0s", "1ms", "20ms"]),
        ];
        self.flags.extend(flags.map(|(name, values)| (name, one_of(rng, values).to_owned())));
        let constants: [(_, &[_]); 11] = [
            ("short_read_keys", &[0, 3, 1000]),
            ("chunk_bytes", &[1, 300, 1 << 20]),
            ("segment_bytes", &[2000, 8000, 32_000]),
            ("piece_bytes", &[2000, 8000, 8 << 20]),
            ("store_memory_bytes", &[1, 64 << 20]),
            ("checkpoint_wait_secs", &[2, 3600]),
            ("index_missing_bytes", &[500, 16 << 20]),
            ("cache_bytes", &[0, 32 << 20]),
            ("backlog_bytes", &[1, 300, 3000, 64 << 20, 64 << 20]),
            ("stream_queue_bytes", &[300, 2000, 1 << 20]),
            ("watch_catch_up_bytes", &[500, 64 << 10]),
        ];
        self.constants.extend(constants.map(|(name, values)| (name, one_of(rng, values))));
        let limits: [(_, _, _, &[_]); 8] = [
            (Kind::Actor, "wal", "test_capacity", &[1, 3, 64]),
            (Kind::Actor, "wal", "test_bytes", &[1024, 64 << 20]),
            (Kind::Actor, "apply", "test_capacity", &[1, 20, 1024]),
            (Kind::Actor, "apply", "test_bytes", &[1024, 64 << 20]),
            (Kind::Actor, "apply", "test_batch", &[1, 3, 1000]),
            (Kind::Actor, "watch_hub", "test_capacity", &[1, 8, 256]),
            (Kind::Gate, "proposals", "slots", &[2, 10_000, 10_000]),
            (Kind::Gate, "reads", "test_slots", &[2, 10_000, 10_000]),
        ];
        for (kind, name, key, values) in limits {
            self.limit(kind, name, key, one_of(rng, values));
        }
    }

    /// In a quarter of the runs, sets some knobs of actors to their lowest or highest value.
    pub fn with_extreme_knobs(mut self, rng: &mut StdRng) -> Self {
        let is_tuned = rng.random_bool(0.25) && self.focus != Focus::Failover;
        for info in KNOBS.iter().filter(|info| is_tuned && info.kind() == Kind::Actor) {
            if rng.random() {
                let setting = Setting::new(Kind::Actor, info.name, info.key);
                let value = setting.format(one_of(rng, &[info.range.0, info.range.0, info.range.1]));
                self.tuning.push((setting, value));
            }
        }
        self
    }

    fn limit(&mut self, kind: Kind, name: &str, key: &str, value: u64) {
        let setting = Setting::new(kind, name, key);
        self.tuning.retain(|(other, _)| *other != setting);
        self.tuning.push((setting, value.to_string()));
    }

    fn set_flags<const N: usize>(&mut self, flags: [(&'static str, &str); N]) {
        self.flags.extend(flags.map(|(name, value)| (name, value.to_owned())));
    }

    fn concentrate(&mut self, rng: &mut StdRng) {
        use Request::*;
        let many_snapshots = [("snapshot-count", "1"), ("snapshot-catchup-entries", "1")];
        let faults: &[Fault] = match self.focus {
            Focus::Operator(_) | Focus::Balanced => return,
            Focus::Reads => {
                (self.requests, self.think_time) = (vec![(Put, 30), (Get, 60)], ms(30));
                (self.delays.late_percent, self.delays.lost_percent, self.lock_clients, self.watchers) = (20, 2, 0, 0);
                &[Freeze, Isolation, Partition, SlowActor, StalledLogOfOldLeader]
            }
            Focus::Snapshots => {
                self.set_flags(many_snapshots);
                self.limit(Kind::Actor, "apply", "test_capacity", 1);
                // Otherwise a leader keeps its log for the rest of the run after its first snapshot.
                self.constants.insert("keep_entries_ticks", 5);
                self.requests.extend([(Compact, 3), (Users, one_of(rng, &[0, 8]))]);
                &[Isolation, Isolation, SlowActor, SlowAndCutOff, StalledLog, Crash, CrashInCall, CrashInSnapshot]
            }
            Focus::Leases => {
                (self.requests, self.think_time) = (vec![(Put, 20), (Get, 5), (Lease, 75)], ms(400));
                (self.lock_clients, self.sessions, self.clock_drift_permille) = (rng.random_range(2..=5), 40, 0);
                self.set_flags([("feature-gates", "LeaseCheckpoint=true")]);
                // Each election extends all leases, so frequent ones hide a lease that ends too early.
                if rng.random() {
                    (self.fault_interval_max, self.fault_length_max) = (ms(16_000), ms(8000));
                    &[Freeze, Freeze, Freeze, Isolation]
                } else {
                    &[Freeze, Isolation, Transfer, SlowActor, Crash]
                }
            }
            Focus::Compaction => {
                self.constants.extend([("short_read_keys", 1), ("chunk_bytes", one_of(rng, &[1, 300]))]);
                self.requests = vec![(Put, 40), (Get, 20), (Delete, one_of(rng, &[20, 80])), (Txn, 10), (Compact, 20)];
                self.set_flags([("compaction-batch-limit", "1"), ("compaction-sleep-interval", "20ms")]);
                self.set_flags([("snapshot-count", "1"), ("snapshot-catchup-entries", one_of(rng, &["1", "5000"]))]);
                (self.keys, self.lock_clients, self.watchers) = (one_of(rng, &[4, 30]), 0, one_of(rng, &[0, 4]));
                self.delays.sync_time_max = ms(40);
                &[Crash, PowerLoss, CrashOfAll, CrashInCall, Restart, Defragment, StalledLog]
            }
            Focus::Watches => {
                self.set_flags(many_snapshots);
                self.set_flags([("watch-progress-notify-interval", one_of(rng, &["300ms", "10m"]))]);
                self.limit(Kind::Actor, "watch_hub", "test_capacity", one_of(rng, &[1, 256]));
                self.constants.extend([("stream_queue_bytes", 300), ("watch_catch_up_bytes", 500)]);
                self.constants.extend([
                    ("long_events_bytes", 70),
                    ("large_revision_bytes", 110),
                    // Two changes make a large revision.
                    ("changes_bytes", 400),
                    ("spare_response_bytes", 130),
                ]);
                self.watchers = 8;
                &[Isolation, Isolation, PausedHub, SlowActor]
            }
            Focus::Users => {
                self.requests.extend([(Users, 25), (Lease, 15), (Inspect, 10)]);
                &[Isolation, SlowActor, Crash]
            }
            Focus::Learners => {
                (self.voters, self.delays.late_turn_percent) = (one_of(rng, &[1, 1, 3]), 30);
                &[Learner, Learner, SlowActor, StalledLog, Crash]
            }
            Focus::Disks => {
                self.constants.extend([("cache_bytes", 0), ("piece_bytes", 2000)]);
                self.requests.push((Delete, 10));
                &[
                    PowerLoss,
                    CrashOfAll,
                    CrashInCall,
                    DiskError,
                    ReadError,
                    FullDisk,
                    SlowActor,
                    StalledLog,
                    StalledLog,
                    StalledLogOfOldLeader,
                ]
            }
            Focus::Failover => {
                // A lost message would cause errors even without a change of the leader.
                (self.delays.lost_percent, self.delays.late_percent, self.fault_length_max) = (0, 0, ms(2500));
                self.fault_interval_max = ms(4000);
                self.set_flags([("pre-vote", "true")]);
                self.requests.retain(|(kind, _)| *kind != Users);
                &[Crash, PowerLoss, Freeze, Isolation, Restart, Transfer]
            }
            Focus::Resets => {
                (self.requests, self.think_time) = (vec![(Put, 1)], ms(30));
                (self.network_delay, self.fault_length_max, self.watchers) = (ms(30), ms(600), 0);
                self.fault_interval_max = ms(1000);
                &[Resets, Resets, Transfer, Freeze, CutLink]
            }
            Focus::Overload => {
                (self.clients, self.think_time) = (rng.random_range(30..=60), ms(one_of(rng, &[50, 200])));
                self.limit(Kind::Gate, "proposals", "slots", one_of(rng, &[1, 2]));
                self.limit(Kind::Actor, "wal", "syncs_per_second", 10);
                // Each fsync takes a random time up to this one.
                self.delays.sync_time_max = ms(one_of(rng, &[10, 100, 300]));
                self.fault_interval_max = ms(8000);
                &[Crash, Isolation, Transfer, SlowActor, StalledLog]
            }
            Focus::Links | Focus::SickDisks => unreachable!("these seeds have no random faults"),
            Focus::Standbys => {
                (self.voters, self.fault_length_max, self.think_time) = (one_of(rng, &[3, 3, 5]), ms(7000), ms(500));
                (self.delays, self.clock_drift_permille) = (Delays::default(), 0);
                // A replacement needs a leader that stays for a while.
                self.fault_interval_max = ms(9000);
                self.set_flags([("replace-after", "3s"), ("max-learners", "2")]);
                &[
                    Crash,
                    PowerLoss,
                    Freeze,
                    Isolation,
                    SlowActor,
                    Transfer,
                    LossDuringReplacement,
                    LossDuringReplacement,
                ]
            }
        };
        self.faults = faults.iter().map(|fault| (*fault, 1)).collect();
        if !matches!(self.focus, Focus::Compaction | Focus::Disks | Focus::Users | Focus::Learners) {
            self.voters = self.voters.max(3);
        }
    }
}
