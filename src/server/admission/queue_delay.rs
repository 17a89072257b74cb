//! The knob `queue_delay` of raft. If an operator has set it, the gate `proposals` admits only as many writes as the
//! applier can do in that time. The applier's speed does not depend on this limit or on the disk, so there is no
//! feedback loop.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use actd_kit::actor::{Knob, Stats, tuning::AUTO};

use super::{Limits, gates::PROPOSALS_MAX};

/// The knob always allows at least this many writes in progress. With fewer, a member would spend most of its time on
/// fsyncs and wake-ups.
const SLOTS_MIN: usize = 16;

pub(crate) struct QueueDelay {
    knob: Knob,
    applier: Arc<Stats>,
    last: Totals,
    /// The applier's time for one entry, in the last second in which it has applied any.
    entry_time: Option<Duration>,
}

/// Sums since the start of the member.
#[derive(Clone, Copy, Default)]
struct Totals {
    applied_entries: u64,
    applier_time: Duration,
    /// The time in which writes have waited for the gate's window: the limit on writes in progress that `queue_delay`
    /// sets.
    window_wait: Duration,
    gate_waits: u64,
    gate_wait_time: Duration,
}

impl QueueDelay {
    pub(crate) fn new(raft: &Stats, applier: Arc<Stats>, applied_index: u64) -> Self {
        let last = Totals { applied_entries: applied_index, ..Totals::default() };
        Self { knob: raft.knob("queue_delay"), applier, last, entry_time: None }
    }

    /// Sets the window of the gate `proposals`, which is the number of writes that may be in progress. Also reports the
    /// use of the knobs `queue_delay` and `gate_timeout`. Must run once a second.
    pub(crate) fn update(&mut self, limits: &Limits, applied_index: u64, now: Instant) {
        let gate = &limits.proposals;
        let new = Totals {
            applied_entries: applied_index,
            applier_time: self.applier.busy_time(now),
            window_wait: gate.window_wait(now),
            gate_waits: gate.total_waits(),
            gate_wait_time: gate.total_wait_time(),
        };
        let old = std::mem::replace(&mut self.last, new);

        // An idle second says nothing about the applier's speed, so the last measurement stays.
        let entries = new.applied_entries - old.applied_entries;
        if entries > 0 {
            let applier_time = new.applier_time - old.applier_time;
            self.entry_time = Some(applier_time.div_f64(entries as f64));
        }
        let window = slots(self.knob.value(), self.entry_time);
        gate.set_window(window);

        // The use of `queue_delay` is the time that the applier needs for the writes in progress.
        let writes_in_progress = gate.slot_usage().used;
        let delay = self.entry_time.unwrap_or_default().mul_f64(writes_in_progress as f64);
        self.knob.set_used(delay.as_micros() as f64);
        let window_wait = new.window_wait - old.window_wait;
        self.knob.add_wait(now - window_wait, now);

        // The use of `gate_timeout` is the average wait at the gate.
        let gate_waits = new.gate_waits - old.gate_waits;
        let gate_wait_time = new.gate_wait_time - old.gate_wait_time;
        let average_wait_micros = gate_wait_time.as_micros() as f64 / gate_waits.max(1) as f64;
        limits.gate_timeout.set_used(average_wait_micros);
    }
}

/// Returns how many writes the applier can do in `delay_micros`. The result is at most [`PROPOSALS_MAX`], even if an
/// operator has given the gate more slots, as earlier releases allowed.
fn slots(delay_micros: u64, entry_time: Option<Duration>) -> usize {
    if delay_micros == AUTO {
        return PROPOSALS_MAX;
    }
    let Some(entry_time) = entry_time else { return SLOTS_MIN };
    let entries = Duration::from_micros(delay_micros).div_duration_f64(entry_time) as usize;
    entries.clamp(SLOTS_MIN, PROPOSALS_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_delay_that_is_set_limits_the_writes() {
        let entry_time = Some(Duration::from_micros(125));
        assert_eq!(slots(AUTO, entry_time), PROPOSALS_MAX);
        assert_eq!([slots(10_000, entry_time), slots(1_000, entry_time), slots(10_000, None)], [80, 16, 16]);
    }
}
