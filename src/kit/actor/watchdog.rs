//! Logs actors that hang, and writes log lines that had to wait for their reader. Runs on the main thread, which has no
//! actors.

use std::time::{Duration, Instant};

use super::{Registry, threads::ThreadStats, timers::next_tick};

/// An actor counts as hanging if one of its turns takes longer than this. Also the interval between two checks.
const TURN_MAX: Duration = Duration::from_secs(1);

/// Regularly logs all hanging actors, until the process ends.
pub async fn watch(registry: Registry) {
    let mut last_check = Instant::now();
    loop {
        next_tick(TURN_MAX).await;
        crate::logs::flush();
        for HangingActor { name: actor, message_kind, turn_time } in hanging_actors(&registry, Instant::now()) {
            tracing::warn!(
                actor,
                message_kind,
                seconds = turn_time.as_secs_f64(),
                "actor is slow: its current batch has taken longer than a second"
            );
        }
        // An effect that blocks its thread is not part of any turn.
        for thread in registry.threads().iter().filter(|thread| measures(thread)) {
            if thread.is_measuring() && last_check.elapsed() > TURN_MAX / 2 {
                tracing::warn!(thread = &*thread.name, "thread is not responding: its actors and timers are delayed");
            }
            thread.measure_delay();
        }
        last_check = Instant::now();
    }
}

/// Returns whether the watchdog measures the delays of `thread`. True only for the monitor's thread, which the monitor
/// cannot measure while it is blocked. The monitor measures all others.
pub fn measures(thread: &ThreadStats) -> bool {
    &*thread.name == "shared"
}

/// An actor whose current turn takes too long.
pub(crate) struct HangingActor {
    pub name: &'static str,
    pub message_kind: &'static str,
    /// Time since the turn began.
    pub turn_time: Duration,
}

pub(crate) fn hanging_actors(registry: &Registry, now: Instant) -> Vec<HangingActor> {
    registry
        .actors()
        .iter()
        .filter_map(|actor| {
            let (message_kind, turn_time) = actor.current_turn(now)?;
            (turn_time > TURN_MAX).then_some(HangingActor { name: actor.name, message_kind, turn_time })
        })
        .collect()
}
