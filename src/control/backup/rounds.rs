//! The actor `timeline`. It lets a quorum confirm regularly that the member's notes about the times of changes are
//! right ([`super::timeline`]), and tells the actor `backup` the result. It also runs without a backup.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use actd_kit::{
    actor::{self, Actor, Turn, shell::Flow, timers::QUIET_INTERVAL},
    sim,
};
use actd_replica::backup::Position;
use actd_store::apply::ViewCell;

use super::{
    BackupState, Host, messages,
    recorder::BackupSender,
    timeline::{ClockState, Reading, TimelineCheck},
};

/// If all members are lost, the backup lacks the changes of this interval plus the time of an upload.
const BACKUP_INTERVAL: Duration = Duration::from_millis(500);
/// A member that needs longer for a read round is behind its cluster.
pub const ROUND_TIMEOUT: Duration = Duration::from_secs(1);
/// Delays a round past the load sample of the same tick. Otherwise its messages would make an idle member look busy.
const ROUND_DELAY: Duration = Duration::from_millis(50);

pub enum Message {
    Tick,
    /// Whether this member has applied all that was committed when the round began.
    RoundEnded(bool),
}

impl actor::Message for Message {
    const KINDS: &'static [&'static str] = &["round"];
}

/// The only effect.
pub struct ReadRound;

pub struct Wiring {
    pub host: Box<dyn Host>,
    pub view: ViewCell,
    pub state: Arc<BackupState>,
    /// `None` if there is no continuous backup.
    pub backup: Option<BackupSender>,
}

pub struct Rounds {
    wiring: Wiring,
    start: Instant,
    check: TimelineCheck,
    /// The reading at the last tick.
    began: Reading,
    next_tick: Instant,
}

impl Rounds {
    /// Must be called when the member has joined its cluster.
    pub fn new(wiring: Wiring, now: Instant, unix_time: Duration) -> Self {
        let began = wiring.read(Duration::ZERO, unix_time);
        Self { check: TimelineCheck::new(began, &wiring.state.timeline), wiring, start: now, began, next_tick: now }
    }

    fn interval(&self) -> Duration {
        if self.wiring.backup.is_some() { BACKUP_INTERVAL } else { QUIET_INTERVAL }
    }

    fn read(&self, turn: &Turn<Self>) -> Reading {
        self.wiring.read(turn.now.saturating_duration_since(self.start), turn.unix_time)
    }

    fn on_tick(&mut self, turn: &mut Turn<Self>) {
        self.began = self.read(turn);
        self.next_tick = turn.next_tick(self.interval());
        let clock = self.wiring.host.clock_state();
        sim::plant_bug!(BackupTrustsUncomparedClock if clock == ClockState::Unknown, let clock = ClockState::Agreed);
        if !self.check.needs_round(self.began) {
            self.end_tick(true, turn);
        } else if self.check.has_clock_jumped(self.began) {
            self.end_tick(false, turn);
        } else if clock == ClockState::Wrong {
            self.check.on_wrong_clock(&self.wiring.state.timeline);
            self.end_tick(false, turn);
        } else if clock == ClockState::Unknown {
            self.end_tick(false, turn);
        } else if self.began.is_alone {
            self.on_message(Message::RoundEnded(true), turn);
        } else {
            sim::plant_bug!(BackupTrustsOwnProgress, return self.on_message(Message::RoundEnded(true), turn));
            turn.run(ReadRound, ROUND_TIMEOUT, Message::RoundEnded(false));
        }
    }

    fn end_tick(&self, is_current: bool, turn: &mut Turn<Self>) {
        if let Some(backup) = &self.wiring.backup {
            let confirmed_age = turn.now.saturating_duration_since(self.start + self.check.confirmed_at());
            backup.sender.control(messages::Tick { is_current, confirmed_age });
        }
        if self.began.is_alone {
            turn.at_next_tick(self.interval(), Message::Tick)
        } else {
            turn.after((self.next_tick + ROUND_DELAY).saturating_duration_since(turn.now), Message::Tick)
        }
    }
}

impl Wiring {
    fn read(&self, uptime: Duration, unix_time: Duration) -> Reading {
        let view = self.view.load();
        Reading {
            uptime,
            second: unix_time.as_secs(),
            position: Position::of(&view),
            term: view.applied_term,
            is_alone: self.host.is_alone(&view),
        }
    }
}

impl Actor for Rounds {
    type Message = Message;
    type Control = ();
    type Effect = ReadRound;

    fn on_start(&mut self, turn: &mut Turn<Self>) {
        self.on_tick(turn);
    }

    fn on_message(&mut self, message: Message, turn: &mut Turn<Self>) {
        match message {
            Message::Tick => self.on_tick(turn),
            Message::RoundEnded(is_current) => {
                if is_current {
                    self.check.on_round(self.began, self.read(turn), &self.wiring.state.timeline);
                }
                self.end_tick(is_current, turn);
            }
        }
    }

    fn on_control(&mut self, (): (), _: &mut Turn<Self>) -> Flow {
        Flow::Continue
    }
}
