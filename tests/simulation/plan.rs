//! Derives a plan from a seed: the settings of the cluster, the clients, and the faults with their times. The plan is
//! complete before the run, so faults can be removed from it to simplify a failure.
//!
//! Each seed uses only some kinds of faults, with random frequencies (swarm testing). This finds more bugs than using
//! all kinds in every run.

use std::fmt;

use rand::{Rng, RngExt, SeedableRng, rngs::StdRng, seq::IndexedRandom};

/// One millisecond. All times and durations in the simulation are in µs, unless their name contains another unit.
pub const MS: u64 = 1_000;
pub const SECOND: u64 = 1_000_000;

/// Duration of a raft tick, as in the default settings.
pub const TICK: u64 = 100 * MS;
pub const ELECTION_TICKS: usize = 10;
pub const ELECTION_TIMEOUT: u64 = ELECTION_TICKS as u64 * TICK;
/// Minimum and maximum delay of messages that arrive much later than others.
pub const LATE_MESSAGE_DELAY: (u64, u64) = (100 * MS, 1_500 * MS);
/// Timeout of requests on the server.
pub const REQUEST_TIMEOUT: u64 = 5 * SECOND + 2 * ELECTION_TIMEOUT;

#[derive(Clone, Debug)]
pub struct Plan {
    pub seed: u64,
    pub config: Config,
    /// The faults in the order of their times.
    pub faults: Vec<TimedFault>,
    /// The time after which there are no more faults.
    pub faults_end: u64,
    pub focus: Focus,
}

#[derive(Clone, Debug)]
pub struct TimedFault {
    pub at: u64,
    pub fault: Fault,
}

/// The settings of the cluster, of its environment and of the clients. If a setting has a minimum and a maximum, each
/// value is chosen randomly between them.
#[derive(Clone, Debug)]
pub struct Config {
    pub members: usize,
    pub clients: usize,
    pub watchers: usize,
    /// Number of different keys that clients use.
    pub keys: usize,
    pub pre_vote: bool,
    /// Number of log entries between two checkpoints of the store.
    pub snapshot_count: u64,
    /// Number of log entries that a member keeps after a checkpoint, for slow followers.
    pub catch_up_entries: u64,
    /// Interval at which the store is synced.
    pub sync_interval: u64,
    /// Size of a log segment.
    pub segment_bytes: u64,
    /// Minimum number of log segments that a member keeps.
    pub segments_kept: usize,
    /// Minimum and maximum latency of messages between members.
    pub latency: (u64, u64),
    /// Probability that a message between members is lost.
    pub message_loss: f64,
    /// Probability that a message between members arrives twice.
    pub message_repetition: f64,
    /// Probability that a message between members arrives much later than others.
    pub late_messages: f64,
    /// Minimum and maximum duration of a job of the disk, such as a write to the log with its sync.
    pub disk_time: (u64, u64),
    /// Minimum and maximum time that the applier needs for a batch of entries.
    pub apply_time: (u64, u64),
    /// Maximum number of entries that are applied in one batch.
    pub batch_entries_max: usize,
    /// Limits of the log writer's inbox, in messages and bytes.
    pub wal_queue: (usize, usize),
    /// Limits of the applier's inbox, in messages and bytes.
    pub apply_queue: (usize, usize),
    /// Maximum total size, in bytes, of the entries that wait in raft because the two inboxes above are full.
    pub backlog_bytes: usize,
    /// Limits of the queue for messages from other members to raft, in messages and bytes.
    pub peer_queue: (usize, usize),
    /// Number of keys that a compaction handles in one step.
    pub compaction_batch: usize,
    /// Pause between two steps of a compaction.
    pub compaction_pause: u64,
    /// Minimum and maximum duration of the transfer of a snapshot.
    pub snapshot_transfer_time: (u64, u64),
    /// Probability that the transfer of a snapshot fails.
    pub snapshot_loss: f64,
    /// Maximum size of the queued responses of a watch stream, in bytes.
    pub stream_budget: usize,
    /// Minimum and maximum time between two responses that a client reads from a watch stream.
    pub read_interval: (u64, u64),
    /// Maximum number of messages from the applier that wait for the watch hub.
    pub hub_queue: usize,
    /// Minimum and maximum delay before the watch hub handles its messages.
    pub hub_delay: (u64, u64),
    /// Interval of the periodic progress responses of watches.
    pub progress_ms: u64,
    /// Relative frequencies of the operations.
    pub mix: OperationMix,
    /// Minimum and maximum time between a response and the next call of the client.
    pub think_time: (u64, u64),
    /// Maximum size of a value.
    pub value_bytes: usize,
    /// Minimum and maximum delay before an actor handles its messages. Messages that arrive during the delay are
    /// handled in the same turn.
    pub turn_delay: (u64, u64),
    /// Number of clients that compete for locks and elections.
    pub lock_clients: usize,
    /// If true, leaders write checkpoints of the remaining time of leases.
    pub lease_checkpoints: bool,
    /// Number of standbys, in addition to `members`.
    pub standbys: usize,
    /// If true, the cluster also has a learner that is no standby.
    pub has_other_learner: bool,
    /// Time after which a standby replaces a voter that does not respond.
    pub replace_after: u64,
}

#[derive(Clone, Debug)]
pub struct OperationMix {
    pub put: u32,
    pub get: u32,
    pub delete: u32,
    pub txn: u32,
    pub compact: u32,
    pub lease: u32,
    /// Changes of users and permissions. With 0, authentication is never enabled.
    pub users: u32,
}

#[derive(Clone, Debug)]
pub enum Fault {
    /// Kills the process of a member. A power loss also removes all or a part of the unsynced data from its disk.
    Crash {
        member: usize,
        power_loss: bool,
        downtime: u64,
    },
    CrashAll {
        power_loss: bool,
        downtime: u64,
    },
    Pause {
        member: usize,
        duration: u64,
    },
    /// Blocks all messages on these links (from, to).
    Partition {
        links: Vec<(usize, usize)>,
        duration: u64,
    },
    LossyNetwork {
        message_loss: f64,
        duration: u64,
    },
    SlowDisk {
        member: usize,
        extra_delay: u64,
        duration: u64,
    },
    SlowApply {
        member: usize,
        extra_delay: u64,
        duration: u64,
    },
    /// The next write to the log fails. If `sync` is true, its next sync fails instead.
    DiskError {
        member: usize,
        sync: bool,
    },
    DiskFull {
        member: usize,
        duration: u64,
    },
    /// A power loss, after which one bit of the log is flipped.
    FlipLogBit {
        member: usize,
        /// A random number that selects the bit.
        place: u64,
        downtime: u64,
    },
    /// A power loss, after which the last sectors of the log are missing although they were synced.
    LoseSyncedSectors {
        member: usize,
        sectors: usize,
        downtime: u64,
    },
    /// Destroys all data of a voter. Its machine then starts again, and joins by itself.
    LoseDisk {
        member: usize,
        downtime: u64,
    },
    /// Hits the member that leads at this moment.
    LoseLeader {
        how: LeaderLoss,
        duration: u64,
    },
    /// Transfers the leadership to this member.
    Transfer {
        to: usize,
    },
    /// Stops the process in an orderly way, including the transfer of leadership.
    Stop {
        member: usize,
    },
    /// The next commit of the store fails. If `sync` is true, its next sync fails instead.
    StoreError {
        member: usize,
        sync: bool,
    },
    /// The next time that the applier reads a row from the store, the read fails.
    ReadError {
        member: usize,
    },
    /// Requests a defragmentation. If no compaction is running, requests a second defragmentation during the next
    /// compaction.
    Defragment {
        member: usize,
    },
    AddLearner,
    /// Promotes a learner to a voter.
    Promote,
    Remove {
        member: usize,
    },
    /// Removes one voter after the other, until the member `remaining` is the only voter.
    Shrink {
        remaining: usize,
    },
    /// Restarts the process with a changed clock, which affects the request IDs.
    ClockChange {
        member: usize,
        clock_change_ms: i64,
        downtime: u64,
    },
}

#[derive(Clone, Copy, Debug)]
pub enum LeaderLoss {
    Crash,
    PowerLoss,
    Pause,
    Partition,
    Stop,
    Transfer,
}

impl Fault {
    /// If a fault is for a member that does not exist, chooses an existing one instead. Plans contain such faults,
    /// because members that are added during the run must have faults, too.
    pub fn with_valid_member(mut self, member_count: usize) -> Self {
        match &mut self {
            Fault::Crash { member, .. }
            | Fault::Pause { member, .. }
            | Fault::SlowDisk { member, .. }
            | Fault::SlowApply { member, .. }
            | Fault::DiskError { member, .. }
            | Fault::DiskFull { member, .. }
            | Fault::FlipLogBit { member, .. }
            | Fault::LoseSyncedSectors { member, .. }
            | Fault::LoseDisk { member, .. }
            | Fault::Transfer { to: member }
            | Fault::Shrink { remaining: member }
            | Fault::Stop { member, .. }
            | Fault::StoreError { member, .. }
            | Fault::ReadError { member }
            | Fault::Defragment { member }
            | Fault::Remove { member }
            | Fault::ClockChange { member, .. } => *member %= member_count,
            Fault::CrashAll { .. }
            | Fault::Partition { .. }
            | Fault::LoseLeader { .. }
            | Fault::LossyNetwork { .. }
            | Fault::AddLearner
            | Fault::Promote => {}
        }
        self
    }
}

impl fmt::Display for TimedFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:>9.3} s  {:?}", self.at as f64 / SECOND as f64, self.fault)
    }
}

fn choose_range(rng: &mut StdRng, choices: &[(u64, u64)]) -> (u64, u64) {
    *choices.choose(rng).expect("the list is not empty")
}

impl Plan {
    pub fn new(seed: u64) -> Self {
        Self::with_focus(seed, None)
    }

    /// Creates a plan with this focus. If `wanted_focus` is `None`, the seed determines the focus.
    pub fn with_focus(seed: u64, wanted_focus: Option<Focus>) -> Self {
        let mut rng = StdRng::seed_from_u64(seed);
        let rng = &mut rng;
        let members = *[1, 3, 3, 3, 3, 3, 5].choose(rng).expect("the list is not empty");
        // Returns a random weight. With a probability of 20 %, it is 0, and the plan does not use this kind of
        // operation.
        let weight = |rng: &mut StdRng, max: u32| if rng.random_bool(0.8) { rng.random_range(1..=max) } else { 0 };
        let mix = OperationMix {
            put: rng.random_range(20..60),
            get: rng.random_range(10..40),
            delete: weight(rng, 20),
            txn: weight(rng, 30),
            compact: weight(rng, 8),
            lease: weight(rng, 25),
            users: 0,
        };
        // The capacities of the inboxes range from a single message to the limits of the server. Most of them use a
        // separate random generator, so that the rest of the plan does not depend on them.
        let mut size_rng = StdRng::seed_from_u64(!seed);
        let mut bytes = || *[1, 300, 3_000, 64 << 20, 64 << 20].choose(&mut size_rng).expect("the list is not empty");
        let (wal_bytes, apply_bytes, backlog_bytes, peer_bytes) = (bytes(), bytes(), bytes(), bytes().max(3_000));
        let config = Config {
            members,
            clients: rng.random_range(3..=8),
            watchers: rng.random_range(1..=5),
            keys: rng.random_range(2..=30),
            pre_vote: rng.random_bool(0.8),
            snapshot_count: *[1, 5, 20, 100, 10_000].choose(rng).expect("the list is not empty"),
            catch_up_entries: *[0, 1, 10, 50].choose(rng).expect("the list is not empty"),
            sync_interval: rng.random_range(100..1_000) * MS,
            segment_bytes: *[2_000, 8_000, 64_000].choose(rng).expect("the list is not empty"),
            segments_kept: rng.random_range(1..=5),
            latency: choose_range(rng, &[(100, MS), (MS, 10 * MS), (100, 60 * MS)]),
            message_loss: *[0.0, 0.0, 0.01, 0.1].choose(rng).expect("the list is not empty"),
            message_repetition: *[0.0, 0.0, 0.02, 0.1].choose(rng).expect("the list is not empty"),
            late_messages: *[0.0, 0.0, 0.02, 0.15].choose(rng).expect("the list is not empty"),
            disk_time: choose_range(rng, &[(50, 500), (500, 5 * MS), (100, 40 * MS)]),
            apply_time: choose_range(rng, &[(10, 100), (100, 3 * MS), (10, 30 * MS)]),
            batch_entries_max: *[1, 3, 1_000].choose(rng).expect("the list is not empty"),
            wal_queue: (*[1, 3, 64].choose(&mut size_rng).expect("the list is not empty"), wal_bytes),
            apply_queue: (*[1, 20, 10_000].choose(rng).expect("the list is not empty"), apply_bytes),
            backlog_bytes,
            peer_queue: (*[10, 8_192].choose(&mut size_rng).expect("the list is not empty"), peer_bytes),
            compaction_batch: *[1, 5, 200].choose(rng).expect("the list is not empty"),
            compaction_pause: *[0, 0, MS, 20 * MS].choose(rng).expect("the list is not empty"),
            snapshot_transfer_time: choose_range(rng, &[(MS, 20 * MS), (50 * MS, 800 * MS)]),
            snapshot_loss: *[0.0, 0.0, 0.3].choose(rng).expect("the list is not empty"),
            stream_budget: *[300, 2_000, 1 << 20].choose(rng).expect("the list is not empty"),
            read_interval: choose_range(rng, &[(100, MS), (MS, 50 * MS), (20 * MS, 400 * MS)]),
            hub_queue: *[1, 8, 256].choose(rng).expect("the list is not empty"),
            hub_delay: choose_range(rng, &[(10, 100), (10, 20 * MS)]),
            progress_ms: *[300, 1_000, 600_000].choose(rng).expect("the list is not empty"),
            mix,
            think_time: choose_range(rng, &[(MS, 60 * MS), (10 * MS, 150 * MS)]),
            value_bytes: *[4, 30, 400].choose(rng).expect("the list is not empty"),
            turn_delay: choose_range(rng, &[(0, 2), (5, 50), (10, 3 * MS)]),
            lock_clients: 0,
            lease_checkpoints: rng.random_bool(0.3),
            standbys: 0,
            has_other_learner: false,
            replace_after: 0,
        };
        let faults_end = rng.random_range(14..18) * SECOND;
        let drawn = rng.random_range(0..9);
        let focus = wanted_focus.unwrap_or(match drawn {
            0 => Focus::Reads,
            1 => Focus::Snapshots,
            2 => Focus::Leases,
            3 => Focus::Compaction,
            4 => Focus::Failover,
            _ => Focus::Balanced,
        });
        let mut plan = Self { seed, config, faults: Vec::new(), faults_end, focus };
        focus.adjust_config(&mut plan.config);
        // The settings for users and locks use a separate random generator, so that the rest of the plan does not
        // depend on them.
        let mut extras_rng = StdRng::seed_from_u64(seed.rotate_left(32) ^ seed);
        if matches!(focus, Focus::Balanced | Focus::Snapshots) && extras_rng.random_bool(0.3) {
            plan.config.mix.users = extras_rng.random_range(3..=12);
        }
        if focus == Focus::Leases || matches!(focus, Focus::Balanced | Focus::Failover) && extras_rng.random_bool(0.4) {
            plan.config.lock_clients = extras_rng.random_range(2..=5);
        }
        if focus == Focus::Leases {
            plan.config.lease_checkpoints = extras_rng.random_bool(0.6);
        }
        if focus == Focus::Standbys {
            plan.add_standbys(&mut extras_rng);
        }
        plan.faults.extend(random_faults(rng, plan.config.members, faults_end, focus));
        if focus == Focus::Failover {
            return plan;
        }
        // Some reads fail in all other runs.
        for _ in 0..extras_rng.random_range(1..=4) {
            let member = extras_rng.random_range(0..members + 2);
            let at = extras_rng.random_range(SECOND..faults_end);
            plan.faults.push(TimedFault { at, fault: Fault::ReadError { member } });
        }
        plan.faults.sort_by_key(|fault| fault.at);
        plan
    }

    /// Adds standbys, and faults that keep voters away for about as long as the cluster waits for them.
    fn add_standbys(&mut self, rng: &mut StdRng) {
        let config = &mut self.config;
        config.members = if rng.random_bool(0.7) { 3 } else { 5 };
        config.standbys = rng.random_range(1..=2);
        config.has_other_learner = config.standbys == 1 && rng.random_bool(0.5);
        config.replace_after = rng.random_range(1_500..3_000) * MS;
        for _ in 0..rng.random_range(2..=4) {
            let member = rng.random_range(0..config.members + 2);
            let downtime = rng.random_range(config.replace_after..3 * config.replace_after);
            let others = (0..config.members + 6).filter(|other| *other != member);
            let fault = match rng.random_range(0..5) {
                0 => Fault::LoseDisk { member, downtime: downtime / 2 },
                1 => Fault::Pause { member, duration: downtime },
                2 => Fault::Partition {
                    links: others.flat_map(|m| [(m, member), (member, m)]).collect(),
                    duration: downtime,
                },
                _ => Fault::Crash { member, power_loss: rng.random_bool(0.7), downtime },
            };
            self.faults.push(TimedFault { at: rng.random_range(2 * SECOND..self.faults_end - 2 * SECOND), fault });
        }
    }
}

/// The area on which a plan concentrates. About half of the seeds concentrate on an area in which bugs were frequent, the
/// others are balanced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Focus {
    Balanced,
    /// Delayed responses to read rounds.
    Reads,
    /// Slow members that need snapshots again and again.
    Snapshots,
    /// Leaders that are paused while leases expire.
    Leases,
    /// Compactions that are interrupted by crashes.
    Compaction,
    /// Nothing fails except one leader after another. Clients of the other members must get no errors.
    Failover,
    /// Standbys that replace voters. No seed chooses this focus by itself.
    Standbys,
}

impl Focus {
    fn adjust_config(self, config: &mut Config) {
        match self {
            Focus::Reads => {
                config.members = 3;
                config.mix = OperationMix { put: 30, get: 60, delete: 0, txn: 0, compact: 0, lease: 0, users: 0 };
                (config.late_messages, config.message_loss, config.latency) = (0.2, 0.02, (MS, 60 * MS));
                config.think_time = (MS, 20 * MS);
            }
            Focus::Snapshots => {
                config.members = 3;
                (config.snapshot_count, config.catch_up_entries, config.sync_interval) = (1, 0, 100 * MS);
                (config.snapshot_transfer_time, config.apply_queue.0, config.batch_entries_max) = ((MS, 20 * MS), 1, 1);
                config.think_time = (MS, 30 * MS);
            }
            Focus::Leases => {
                config.members = 3;
                config.mix = OperationMix { put: 20, get: 5, delete: 0, txn: 0, compact: 0, lease: 75, users: 0 };
                config.late_messages = 0.0;
            }
            Focus::Compaction => {
                config.mix = OperationMix { put: 40, get: 20, delete: 20, txn: 10, compact: 20, lease: 0, users: 0 };
                (config.compaction_batch, config.apply_time, config.keys) = (1, (MS, 20 * MS), 30);
            }
            Focus::Failover => {
                (config.members, config.pre_vote) = (config.members.max(3), true);
                // A lost message or a snapshot would cause errors even without a change of the leader.
                (config.message_loss, config.late_messages, config.peer_queue) = (0.0, 0.0, (8_192, 64 << 20));
                (config.catch_up_entries, config.value_bytes, config.backlog_bytes) = (10_000, 4, 64 << 20);
                (config.apply_queue, config.batch_entries_max) = ((10_000, 64 << 20), 1_000);
            }
            Focus::Balanced | Focus::Standbys => {}
        }
    }
}

fn random_faults(rng: &mut StdRng, members: usize, faults_end: u64, focus: Focus) -> Vec<TimedFault> {
    // The weight of each kind of fault. A kind with the weight 0 does not occur.
    let mut weights: Vec<u32> =
        (0..FAULT_KINDS).map(|_| if rng.random_bool(0.45) { rng.random_range(1..10) } else { 0 }).collect();
    let kinds: &[usize] = match focus {
        Focus::Balanced => &[],
        Focus::Failover => return random_leader_losses(rng, faults_end),
        Focus::Reads => &[PAUSE, PARTITION, SLOW_DISK, SLOW_APPLY],
        Focus::Snapshots => &[PARTITION, SLOW_APPLY, CRASH],
        Focus::Leases => &[PAUSE, PARTITION, TRANSFER],
        Focus::Compaction => &[CRASH, CRASH_ALL],
        Focus::Standbys => &[CRASH, PAUSE, PARTITION, SLOW_DISK, TRANSFER, SLOW_APPLY, STOP],
    };
    if focus != Focus::Balanced {
        weights = (0..FAULT_KINDS).map(|kind| u32::from(kinds.contains(&kind))).collect();
    }
    let total_weight: u32 = weights.iter().sum();
    let count = rng.random_range(match focus {
        Focus::Balanced => 8..=14,
        // A replacement needs a leader that stays for a while.
        Focus::Standbys => 2..=8,
        _ => 8..=20,
    });
    let mut times: Vec<u64> = (0..count).map(|_| rng.random_range(SECOND..faults_end)).collect();
    times.sort_unstable();
    let faults = times.into_iter().map(|at| {
        let mut draw = rng.random_range(0..total_weight.max(1));
        let kind = weights.iter().position(|weight| {
            let hit = draw < *weight;
            draw = draw.saturating_sub(*weight);
            hit
        });
        let fault = random_fault(rng, kind.unwrap_or(0), members);
        TimedFault { at, fault }
    });
    faults.collect()
}

/// Each leader is back before the next one is lost.
fn random_leader_losses(rng: &mut StdRng, faults_end: u64) -> Vec<TimedFault> {
    use LeaderLoss::*;
    let fault = |at| {
        let how = *[Crash, PowerLoss, Pause, Partition, Stop, Transfer].choose(rng).expect("the list is not empty");
        TimedFault { at, fault: Fault::LoseLeader { how, duration: rng.random_range(100..2_500) * MS } }
    };
    (5 * SECOND..faults_end).step_by(4 * SECOND as usize).map(fault).collect()
}

/// Number of kinds of faults. The constants below are the kinds that a [`Focus`] uses.
const FAULT_KINDS: usize = 18;
const CRASH: usize = 0;
const CRASH_ALL: usize = 1;
const PAUSE: usize = 2;
const PARTITION: usize = 3;
const SLOW_DISK: usize = 5;
const TRANSFER: usize = 10;
const SLOW_APPLY: usize = 15;
const STOP: usize = 16;

fn random_fault(rng: &mut StdRng, kind: usize, members: usize) -> Fault {
    // The fault may be for one of two members that are added later.
    let member = rng.random_range(0..members + 2);
    let downtime = rng.random_range(10..3_000) * MS;
    let duration = rng.random_range(50..4_000) * MS;
    match kind {
        CRASH_ALL => Fault::CrashAll { power_loss: rng.random_bool(0.7), downtime: downtime / 3 },
        PAUSE => Fault::Pause { member, duration },
        // A partition sometimes includes members that are added later.
        PARTITION => {
            let count = if rng.random_bool(0.8) { members } else { members + 2 };
            Fault::Partition { links: random_partition(rng, count), duration }
        }
        4 => Fault::LossyNetwork { message_loss: rng.random_range(0.1..0.7), duration },
        SLOW_DISK => Fault::SlowDisk { member, extra_delay: rng.random_range(20..2_500) * MS, duration },
        6 => Fault::DiskError { member, sync: rng.random_bool(0.5) },
        7 => Fault::DiskFull { member, duration },
        8 if members >= 3 => Fault::FlipLogBit { member, place: rng.next_u64(), downtime },
        9 if members >= 3 => Fault::LoseSyncedSectors { member, sectors: rng.random_range(1..=3), downtime },
        TRANSFER => Fault::Transfer { to: member },
        11 => Fault::Defragment { member },
        12 if rng.random_bool(0.6) => Fault::AddLearner,
        12 => Fault::Promote,
        13 if rng.random_bool(0.7) => Fault::Remove { member },
        13 => Fault::Shrink { remaining: member },
        SLOW_APPLY => Fault::SlowApply { member, extra_delay: rng.random_range(10..600) * MS, duration },
        STOP => Fault::Stop { member },
        17 => Fault::StoreError { member, sync: rng.random_bool(0.3) },
        14 => {
            let max = if rng.random_bool(0.5) { 10_000_000 } else { 20_000 };
            Fault::ClockChange { member, clock_change_ms: rng.random_range(-max..max), downtime: downtime / 10 }
        }
        _ => Fault::Crash { member, power_loss: rng.random_bool(0.7), downtime },
    }
}

/// Returns the blocked links of a random partition: all links of one member, all links between two groups, the links of
/// one member in one direction, or any links.
fn random_partition(rng: &mut StdRng, members: usize) -> Vec<(usize, usize)> {
    let pairs = || (0..members).flat_map(move |a| (0..members).map(move |b| (a, b))).filter(|(a, b)| a != b);
    let side: Vec<bool> = (0..members).map(|_| rng.random_bool(0.5)).collect();
    let member = rng.random_range(0..members);
    match rng.random_range(0..5) {
        0 => pairs().filter(|(a, b)| *a == member || *b == member).collect(),
        1 => pairs().filter(|(a, b)| side[*a] != side[*b]).collect(),
        2 => pairs().filter(|(a, _)| *a == member).collect(),
        3 => pairs().filter(|(_, b)| *b == member).collect(),
        _ => {
            let kept: Vec<bool> = pairs().map(|_| rng.random_bool(0.6)).collect();
            pairs().zip(kept).filter(|(_, kept)| !kept).map(|(pair, _)| pair).collect()
        }
    }
}
