//! Loses, delays and repeats single messages of raft, and delays the turns of actors. So things happen in other orders.

use std::{
    collections::BTreeMap,
    sync::{Arc, LazyLock, Mutex, MutexGuard},
    time::Duration,
};

use actd_client::pb::raftpb::{Message, MessageType};
use actd_kit::sim::count_branch;
use rand::{RngExt, SeedableRng, rngs::StdRng};

use crate::{
    process::lock,
    system_calls::{Call, now},
    world::ms,
};

/// The longest delay of a message that is much later than others.
pub const LATE_MAX: Duration = ms(1500);
pub const LATE_READ: &str = "a read finishes late";

#[derive(Clone, Copy, Debug, Default)]
pub struct Delays {
    pub lost_percent: u32,
    pub repeated_percent: u32,
    pub late_percent: u32,
    /// Each message is delayed by up to this time.
    pub message_delay_max: Duration,
    /// Each turn of the WAL writer is delayed by up to this time.
    pub sync_time_max: Duration,
    /// So many turns of all actors wait for others, or for the next tick.
    pub late_turn_percent: u32,
}

pub struct State {
    pub rng: StdRng,
    pub settings: Delays,
    /// The longest delay of a turn, by machine and actor.
    pub slow_actors: BTreeMap<(usize, &'static str), Duration>,
    pub stalled_logs: BTreeMap<usize, Stall>,
    /// Until when the reads for snapshots hang, by machine.
    pub hanging_reads: BTreeMap<usize, Duration>,
    /// When the last delayed turn of a WAL writer is due. That can be long after its fault has ended.
    pub log_delayed_until: Duration,
    /// When each follower has last responded to each leader, by their site and ids. A twin has the same ids.
    pub responded_at: BTreeMap<(usize, u64, u64), Duration>,
    /// The last pause of more than a second between these responses.
    pub silence: BTreeMap<(usize, u64, u64), std::ops::Range<Duration>>,
}

/// The WAL writer of a machine does nothing until the end.
pub struct Stall {
    /// Whether the stall begins only when a new leader replaces the end of this log.
    pub waits_for_conflict: bool,
    pub end: Duration,
}

pub fn delays() -> MutexGuard<'static, State> {
    static STATE: LazyLock<Mutex<State>> = LazyLock::new(|| {
        let (settings, slow_actors, stalled_logs, log_delayed_until, responded_at, silence) = Default::default();
        Mutex::new(State {
            rng: StdRng::seed_from_u64(0),
            settings,
            slow_actors,
            stalled_logs,
            hanging_reads: BTreeMap::new(),
            log_delayed_until,
            responded_at,
            silence,
        })
    });
    lock(&STATE)
}

impl State {
    fn chance(&mut self, percent: u32, effect: &'static str) -> bool {
        let happens = self.rng.random_ratio(percent, 100);
        happens.then(|| count_branch(effect)).is_some()
    }

    fn up_to(&mut self, max: Duration) -> Duration {
        self.rng.random_range(Duration::ZERO..=max)
    }

    pub fn turn_delay(&mut self, machine: usize, actor: &str) -> Option<Duration> {
        let delay = self.draw_turn_delay(machine, actor)?;
        if actor == "wal" {
            self.log_delayed_until = self.log_delayed_until.max(now() + delay);
        }
        Some(delay)
    }

    fn draw_turn_delay(&mut self, machine: usize, actor: &str) -> Option<Duration> {
        let stall = self.stalled_logs.get(&machine).filter(|stall| !stall.waits_for_conflict && now() < stall.end);
        if let Some(stall) = stall.filter(|_| actor == "wal") {
            return Some(stall.end - now());
        }
        if actor == "snapshot_reads" {
            return self.hanging_reads.get(&machine)?.checked_sub(now());
        }
        if actor == "reader" {
            return self.chance(10, LATE_READ).then(|| self.up_to(ms(200)));
        }
        let slow = self.slow_actors.iter().find(|(key, _)| **key == (machine, actor)).map(|(_, max)| *max);
        match slow.or((actor == "wal").then_some(self.settings.sync_time_max)).filter(|max| !max.is_zero()) {
            Some(max) => Some(self.up_to(max)),
            None => {
                self.chance(self.settings.late_turn_percent, "a turn is late").then(|| ms(self.rng.random_range(0..2)))
            }
        }
    }

    /// Returns how long a call of a job takes. Only the files of a store are slow. A job may hold the engine's lock
    /// meanwhile, so a read that takes this lock would hang the run.
    pub fn job_delay(&mut self, call: Call, path: impl Fn() -> Option<String>) -> Option<Duration> {
        let slow_percent = |path: String| match call {
            _ if path.ends_with("APPLIED") => 50,
            Call::Sync if path.contains(".new/") => 50,
            Call::Sync if path.contains("/store/") => 15,
            _ => 0,
        };
        let max = Some(self.settings.sync_time_max).filter(|max| !max.is_zero() && call != Call::Read)?;
        let percent = Some(slow_percent(path()?)).filter(|percent| *percent > 0)?;
        self.rng.random_ratio(percent, 100).then(|| self.up_to(if call == Call::Sync { max } else { 20 * max }))
    }

    /// Returns the delay of each copy of a message.
    fn delays_of(&mut self, message: &Message) -> Vec<Duration> {
        use MessageType::{MsgAppResp, MsgHeartbeatResp, MsgProp, MsgSnap};
        let (Delays { lost_percent, repeated_percent, late_percent, message_delay_max, .. }, kind) =
            (self.settings, message.r#type());
        // Raft is told whether a snapshot has arrived. `network.rs` breaks their connections.
        if kind == MsgSnap {
            return vec![Duration::ZERO];
        }
        if self.chance(lost_percent, "a message is lost") {
            return Vec::new();
        }
        // Only raft may repeat a proposal.
        let copies = if kind != MsgProp && self.chance(repeated_percent, "a message arrives twice") { 2 } else { 1 };
        let delays = (0..copies).map(|_| {
            let is_late = self.chance(late_percent, "a message is late");
            self.up_to(if is_late { LATE_MAX } else { message_delay_max })
        });
        let delays: Vec<_> = delays.collect();
        if matches!(kind, MsgAppResp | MsgHeartbeatResp) {
            let link = (crate::process::current().map_or(0, |own| own.site), message.from(), message.to());
            let last = self.responded_at.insert(link, now()).unwrap_or_default();
            if now() - last > Duration::from_secs(1) {
                self.silence.insert(link, last..now());
            }
        }
        delays
    }
}

/// Must be called in the process that sends.
pub fn send_messages(messages: Vec<Message>, send: Arc<dyn Fn(Vec<Message>)>) {
    let mut undelayed = Vec::new();
    for message in messages {
        let copies = delays().delays_of(&message);
        for delay in copies {
            let (message, send) = (message.clone(), send.clone());
            if delay.is_zero() {
                undelayed.push(message);
            } else {
                tokio::task::spawn_local(async move {
                    tokio::time::sleep(delay).await;
                    send(vec![message]);
                });
            }
        }
    }
    send(undelayed);
}
