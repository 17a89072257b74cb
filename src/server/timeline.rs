//! Confirms regularly that the member's notes about the times of changes are right. See `backup::timeline`.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use crate::{
    actor::timers::next_tick,
    backup::{
        Position, current_second,
        timeline::{ClockCheck, Mark, Reading},
    },
    node::{Caller, Replica},
};

/// Time limit for catching up. The next check tries again.
const CATCH_UP_TIMEOUT: Duration = Duration::from_millis(400);

pub struct TimelineChecker {
    replica: Arc<Replica>,
    began: Instant,
    check: ClockCheck,
    /// The commit index at the last reading.
    commit: u64,
}

impl TimelineChecker {
    /// Must be called when the member has joined its cluster.
    pub fn new(replica: Arc<Replica>) -> Self {
        let (second, position) = (current_second(), Position::of(&replica.view.load()));
        replica.backup.timeline.start_period(Mark { second, position });
        let now = Reading { uptime: Duration::ZERO, second, revision: position.revision, is_current: true };
        let check = ClockCheck::new(now, 2 * replica.settings.election_timeout + Duration::from_secs(2));
        Self { replica, began: Instant::now(), check, commit: 0 }
    }

    /// Checks once a second. A member with a continuous backup calls [`Self::check`] instead, before each tick.
    pub async fn run(mut self) {
        loop {
            self.check().await;
            next_tick(Duration::from_secs(1)).await;
        }
    }

    pub async fn check(&mut self) {
        let (replica, (now, _)) = (self.replica.clone(), self.read());
        if self.check.check(now, &replica.backup.timeline) || !now.is_current {
            return;
        }
        if let Ok(Ok(_)) = tokio::time::timeout(CATCH_UP_TIMEOUT, replica.linearizable_view(&Caller::MEMBER)).await {
            let (now, index) = self.read();
            self.check.on_caught_up(now, index, &replica.backup.timeline);
        }
    }

    /// Returns a reading, and the applied index.
    fn read(&mut self) -> (Reading, u64) {
        let (raft, Position { index, revision }) =
            (self.replica.raft_status.read(), Position::of(&self.replica.view.load()));
        let is_current = index >= std::mem::replace(&mut self.commit, raft.commit) && raft.leader != 0;
        (Reading { uptime: self.began.elapsed(), second: current_second(), revision, is_current }, index)
    }
}
