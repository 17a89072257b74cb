//! The core of the guard.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use actd_client::pb::etcdserverpb::AlarmType;
use actd_kit::actor::{Actor, Knob, Turn, shell::Flow, timers::QUIET_INTERVAL};
use actd_replica::{
    peer::Obstacle,
    raft::{self, RaftSender},
};
use actd_store::apply::ViewCell;

use super::{
    DiskFault, Effect, Handle, Message, Observation, Service, State, Timer,
    activity::{self, BUSY_INTERVAL},
    disks::{DiskObservation, LOG_WRITE_TIME_MAX, STORE_SYNC_TIME_MAX, SyncTimes},
    slow_leader::SlowLeader,
    step_aside::StepAside,
    successor::{self, HandOver},
    unfit_leader::UnfitLeader,
};

/// Timeouts of effects that read memory, and of those that need the disk.
const SHORT_TIMEOUT: Duration = Duration::from_secs(1);
const LONG_TIMEOUT: Duration = Duration::from_secs(50);
/// The proposal has a shorter timeout of its own, unless the election timeout is very long.
const ALARM_TIMEOUT: Duration = Duration::from_secs(120);

pub struct Wiring {
    pub member_id: u64,
    /// Limit on the size of the store. `None` means no limit.
    pub quota_bytes: Option<u64>,
    pub election_timeout: Duration,
    pub view: ViewCell,
    pub raft: RaftSender,
    pub raft_status: Arc<raft::Status>,
    pub handle: Arc<Handle>,
}

pub struct Guard {
    wiring: Wiring,
    started_at: Instant,
    state: State,
    observed: Observation,
    sync_times: SyncTimes,
    is_log_slow: bool,
    /// Whether a quorum of other members has disk space, so that this member need not store log entries.
    others_have_space: bool,
    is_raising_alarm: bool,
    unfit_leader: UnfitLeader,
    slow_leader: SlowLeader,
    /// What raft was last told in [`raft::Control::RankSuccessors`].
    successors: Vec<u64>,
    step_aside: StepAside,
    may_step_aside: Knob,
}

impl Actor for Guard {
    type Message = Message;
    type Control = ();
    type Effect = Effect;

    fn on_start(&mut self, turn: &mut Turn<Self>) {
        for timer in [Timer::Disks, Timer::Cluster] {
            on_timer(timer, turn);
        }
    }

    fn on_message(&mut self, message: Message, turn: &mut Turn<Self>) {
        match message {
            Message::Timer(timer) => on_timer(timer, turn),
            Message::QuotaExceeded => self.on_exceeded_quota(turn),
            Message::DisksRead(disks) => {
                if let Some(disks) = disks {
                    self.protect_disks(disks);
                }
                turn.at_next_tick(activity::interval(self.state.is_space_short()), Message::Timer(Timer::Disks));
            }
            Message::Observed(observed) => self.on_observed(*observed, turn.now),
            Message::ReadTried(has_succeeded) => self.step_aside.on_read(has_succeeded, self.disk_fault()),
            Message::MembersAnswered(serving) => {
                let voters = self.observed.voters().filter(|voter| serving.contains(&voter.id));
                self.step_aside.on_answers(voters.count() >= self.observed.quorum());
            }
            Message::AlarmRaised(result) => {
                if let Err(e) = result {
                    tracing::warn!("cannot raise the NOSPACE alarm: {e}; retrying when the next write is refused");
                }
                self.is_raising_alarm = false;
            }
            Message::NoResult => {}
        }
    }

    fn on_control(&mut self, (): (), _: &mut Turn<Self>) -> Flow {
        Flow::Continue
    }

    fn on_turn_end(&mut self, turn: &mut Turn<Self>) {
        self.update_service(turn);
        self.publish();
    }
}

/// The timer for the disks is set again when the result has arrived, because its interval depends on it.
fn on_timer(timer: Timer, turn: &mut Turn<Guard>) {
    match timer {
        Timer::Disks => turn.run(Effect::ReadDisks, LONG_TIMEOUT, Message::DisksRead(None)),
        Timer::Cluster => {
            turn.at_next_tick(QUIET_INTERVAL, Message::Timer(timer));
            turn.run(Effect::UpdateQueueDelay, SHORT_TIMEOUT, Message::NoResult);
            turn.run(Effect::Observe, SHORT_TIMEOUT, Message::NoResult);
        }
        // The end of each turn does its work.
        Timer::Service => {}
    }
}

impl Guard {
    /// Protects `disks` at once: a member that starts with a full disk must not accept all entries that it has missed.
    pub fn new(wiring: Wiring, disks: Vec<DiskObservation>, now: Instant) -> Self {
        let mut guard = Self {
            started_at: now,
            state: State::default(),
            observed: Observation::default(),
            sync_times: SyncTimes::default(),
            is_log_slow: false,
            others_have_space: true,
            is_raising_alarm: false,
            unfit_leader: UnfitLeader::default(),
            slow_leader: SlowLeader::default(),
            successors: Vec::new(),
            step_aside: StepAside::new(wiring.election_timeout),
            may_step_aside: wiring.handle.sender.stats.knob("step_aside"),
            wiring,
        };
        guard.protect_disks(disks);
        guard.publish();
        guard
    }

    fn publish(&mut self) {
        self.state.obstacle = self.obstacle();
        self.wiring.handle.state.store(Arc::new(self.state.clone()));
    }

    fn obstacle(&self) -> Obstacle {
        let now = &self.observed;
        if now.log_write_time > LOG_WRITE_TIME_MAX || now.store_sync_time > STORE_SYNC_TIME_MAX {
            Obstacle::HangingDisk
        } else if now.has_paused_writes {
            Obstacle::PausedWrites
        } else if self.state.is_disk_full {
            Obstacle::FullDisk
        } else if now.is_store_damaged {
            Obstacle::DamagedStore
        } else if self.is_log_slow {
            Obstacle::SlowDisk
        } else {
            Obstacle::None
        }
    }

    fn disk_fault(&self) -> Option<DiskFault> {
        if self.state.is_disk_full {
            return Some(DiskFault::Full);
        }
        let is_store_stalled = self.observed.store_sync_time > STORE_SYNC_TIME_MAX;
        (self.wiring.raft_status.read().is_disk_stalled || is_store_stalled).then_some(DiskFault::Stalled)
    }

    fn update_service(&mut self, turn: &mut Turn<Self>) {
        let fault = self.disk_fault();
        let service = self.step_aside.update(fault, self.may_step_aside.value() != 0, turn);
        let before = std::mem::replace(&mut self.state.service, service);
        match (before.aside_for(), service.aside_for()) {
            (None, Some(fault)) => {
                tracing::warn!(
                    disk = ?fault,
                    "stepping aside: this member cannot serve, so it is sending its clients to the others"
                );
                turn.run(Effect::SendClientsAway(fault), LONG_TIMEOUT, Message::NoResult);
            }
            (Some(_), None) => tracing::info!(can_serve = service == Service::Serving, "accepting clients again"),
            _ => {}
        }
        self.may_step_aside.set_used(service.aside_for().is_some().into());
        if fault.is_some() || service != Service::Serving {
            turn.at_next_tick(BUSY_INTERVAL, Message::Timer(Timer::Service));
        }
    }

    fn on_observed(&mut self, observed: Observation, time: Instant) {
        let now = Observation { uptime: time - self.started_at, is_disk_full: self.state.is_disk_full, ..observed };
        self.hand_over_if_due(&now);
        self.is_log_slow = self.sync_times.update(now.log_syncs, now.uptime);
        self.others_have_space = now.others_have_space();
        self.state.lacks_space_quorum = now.lacks_space_quorum();
        self.state.has_joined = now.has_joined;
        self.state.commit = now.commit;
        self.state.speed = self.slow_leader.speed;
        self.state.slow_hand_over = self.slow_leader.recent_hand_over(&now);
        self.observed = now;
    }

    fn hand_over_if_due(&mut self, now: &Observation) {
        let needed = self.unfit_leader.update(now);
        let wanted = self.slow_leader.update(now);
        if let Some(HandOver { to, cause }) = needed.or(wanted) {
            self.wiring.raft.control(raft::Control::TransferLeadership { to, cause });
        }
        let successors = Vec::from_iter(successor::ranking(now, self.state.commit).iter().map(|member| member.id));
        if successors != self.successors {
            self.wiring.raft.control(raft::Control::RankSuccessors(successors.clone()));
            self.successors = successors;
        }
    }

    /// While a disk is almost full, this member accepts no writes of its clients. It accepts log entries only if the
    /// quorum needs it, and only as many as fit. It still votes.
    fn protect_disks(&mut self, disks: Vec<DiskObservation>) {
        let was_full = self.state.is_disk_full;
        let is_full = self.observed.is_store_overflowing || disks.iter().any(|disk| disk.is_full(was_full));
        self.state.disks = disks;
        self.state.is_disk_full = is_full;
        // Entries that are not applied yet will need more of the space that is free now.
        let is_applying = self.wiring.view.load().applied_index < self.wiring.raft_status.read().commit;
        // `None` lifts the limit.
        let entry_bytes_max = match (was_full, is_full) {
            (false, false) => return,
            (true, false) => None,
            (_, true) if is_applying || self.others_have_space => Some(0),
            (_, true) => self.state.disks.iter().map(DiskObservation::room_for_entries).min(),
        };
        self.wiring.raft.control(raft::Control::LimitEntries(entry_bytes_max));
    }

    /// Raises this member's NOSPACE alarm, unless it is already active.
    fn on_exceeded_quota(&mut self, turn: &mut Turn<Self>) {
        let alarms = self.wiring.view.load().alarms.list(AlarmType::Nospace as i32);
        if self.is_raising_alarm || alarms.iter().any(|alarm| alarm.member_id == self.wiring.member_id) {
            return;
        }
        self.is_raising_alarm = true;
        tracing::warn!(
            quota = self.wiring.quota_bytes,
            "the store has reached its quota; raising the NOSPACE alarm: writes are refused until space is freed and the alarm is disarmed"
        );
        turn.run(Effect::RaiseSpaceAlarm, ALARM_TIMEOUT, Message::AlarmRaised(Err("timeout".to_owned())));
    }
}
