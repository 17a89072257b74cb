//! Lets a quorum confirm regularly that the member's notes about the times of changes are right. See `backup::timeline`.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use crate::{
    actor::timers::next_tick,
    backup::{
        Position, current_second,
        timeline::{ClockState, Reading, TimelineCheck},
    },
    node::Replica,
};

/// A member that needs longer for a read round is behind its cluster.
const ROUND_TIMEOUT: Duration = Duration::from_secs(1);
/// The load is sampled at the same tick. If it found the messages of a round, an idle member would count as busy.
const ROUND_DELAY: Duration = Duration::from_millis(50);

pub struct TimelineChecker {
    replica: Arc<Replica>,
    pub began: Instant,
    pub check: TimelineCheck,
}

impl TimelineChecker {
    /// Must be called when the member has joined its cluster.
    pub fn new(replica: Arc<Replica>) -> Self {
        let began = Instant::now();
        let check = TimelineCheck::new(read(&replica, began), &replica.backup.timeline);
        Self { replica, began, check }
    }

    /// Checks once a second. A member with a continuous backup calls [`Self::confirm`] instead, before each tick.
    pub async fn run(mut self) {
        loop {
            next_tick(Duration::from_secs(1)).await;
            if !read(&self.replica, self.began).is_alone {
                tokio::time::sleep(ROUND_DELAY).await;
            }
            self.run_round().await;
        }
    }

    /// Returns whether this member is current.
    pub async fn confirm(&mut self) -> bool {
        !self.check.needs_round(read(&self.replica, self.began)) || self.run_round().await
    }

    async fn run_round(&mut self) -> bool {
        let (replica, began) = (&self.replica, read(&self.replica, self.began));
        if self.check.has_clock_jumped(began) {
            return false;
        }
        if clock_state(replica) == ClockState::Wrong {
            self.check.on_wrong_clock(&replica.backup.timeline);
            return false;
        }
        let is_current = replica.catches_up_within(ROUND_TIMEOUT).await;
        if is_current {
            self.check.on_round(began, read(replica, self.began), &replica.backup.timeline);
        }
        is_current
    }
}

pub fn clock_state(replica: &Replica) -> ClockState {
    let difference = |id| match id == replica.settings.member_id {
        true => Some(Duration::ZERO),
        false => replica.connected_since(id).and(replica.member_connections.latency(id).clock_difference),
    };
    let view = replica.view.load();
    let voters = view.members.iter().filter(|member| !member.is_learner);
    ClockState::of(&voters.map(|member| difference(member.id)).collect::<Vec<_>>())
}

fn read(replica: &Replica, began: Instant) -> Reading {
    let view = replica.view.load();
    Reading {
        uptime: began.elapsed(),
        second: current_second(),
        position: Position::of(&view),
        term: view.applied_term,
        is_alone: replica.raft_status.can_skip_read_round(view.applied_term, view.applied_index),
    }
}
