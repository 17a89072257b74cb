//! Decides how many proposals are in flight at a time.
//!
//! At the gate `proposals`, owners take turns. After the gate, raft, the log and the applier work in arrival order, so
//! each admitted proposal delays all later ones. The window is therefore small, and grows only while that adds little
//! latency, for example if proposals wait for a slow disk or for distant members. While only one owner sends requests,
//! the window starts larger, because large batches need less CPU time. It is also larger while cheap writes fill it. With only 16 of
//! them in flight, a member would spend most of its time on fsyncs and wake-ups.
//!
//! The knob `queue_delay` of raft says how much latency the window may add. The knob `gate_timeout` limits the wait at the gate.
//!
//! The prefixes of one owner also take turns at the gate, but do not make the window small. Kubernetes always uses several
//! of them, so it would never get large batches.

use std::{
    sync::{
        Mutex, PoisonError,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use actd_kit::actor::{Gate, Knob, Permit, Stats, tuning::AUTO};
use actd_store::request;

use super::{Caller, Error, limits::PROPOSALS_MAX};

/// The smallest window while only one owner sends requests, and while several do or `queue_delay` is set.
const ALONE_SLOTS_MIN: usize = 256;
const SHARED_SLOTS_MIN: usize = 16;
/// While several owners send requests, a full window has room for at least this much work, or for [`ALONE_SLOTS_MIN`] writes.
const SHARED_WORK_BYTES: u64 = 512 << 10;
/// Size of the admitted proposals for each slot of the window, while only one owner sends requests.
const ALONE_BYTES_PER_SLOT: usize = 8 << 10;
/// Size of the admitted proposals while several owners send requests. Beside a value of 1 MiB there is room for small
/// ones, but not for a second large one.
const SHARED_BYTES: usize = 2 << 20;
/// The member counts as shared for this number of samples after it has seen several owners.
const SHARED_SAMPLES: u32 = 50;
/// After this number of samples without an answer, uncommitted proposals may be lost, for example with their leader.
/// They keep their permits until their timeout, so they get additional room for [`OVERDUE_SAMPLES`] samples.
const STALLED_SAMPLES: u32 = 3;
const OVERDUE_SAMPLES: u32 = 100;
/// Limit on the additional room for overdue proposals, unless the window itself is larger. If 5,000 entries waited for
/// a stalled applier, raft would refuse the proposals of all owners.
const OVERDUE_SLOTS_MAX: usize = 2_000;

pub struct ProposalWindow {
    gate: Gate,
    queue_delay: Knob,
    gate_timeout: Knob,
    /// The longest wait at the gate since the last sample.
    longest_wait_nanos: AtomicU64,
    /// [`Gate::window_wait`] at the last sample.
    window_wait_nanos: AtomicU64,
    /// The owner of the last request, and how often it has changed since the last sample.
    last_owner: AtomicU64,
    owner_changes: AtomicU64,
    /// Whether a request has waited before its start since the last sample.
    has_backlog: AtomicBool,
    /// Number of proposals that were answered since the last sample, and the sums of their times since admission and of their work.
    answered: AtomicU64,
    answered_nanos: AtomicU64,
    answered_work_bytes: AtomicU64,
    window: Mutex<Window>,
}

impl ProposalWindow {
    pub fn new(gate: Gate, raft: &Stats) -> Self {
        let window = Window::default();
        window.apply_to(&gate);
        Self {
            gate,
            queue_delay: raft.knob("queue_delay"),
            gate_timeout: raft.knob("gate_timeout"),
            longest_wait_nanos: 0.into(),
            window_wait_nanos: 0.into(),
            last_owner: 0.into(),
            owner_changes: 0.into(),
            has_backlog: false.into(),
            answered: 0.into(),
            answered_nanos: 0.into(),
            answered_work_bytes: 0.into(),
            window: window.into(),
        }
    }

    /// Ends the wait at a gate at `deadline`. If `may_refuse` is true, a time in `gate_timeout` ends it, too.
    pub(super) async fn wait(
        &self,
        entering: impl Future<Output = Result<Permit, Error>>,
        may_refuse: bool,
        deadline: Instant,
    ) -> Result<Permit, Error> {
        let began = Instant::now();
        let timeout = Duration::from_micros(self.gate_timeout.value());
        let is_set = self.gate_timeout.value() != AUTO;
        let is_limited = may_refuse && is_set && timeout < deadline.saturating_duration_since(began);
        let end = if is_limited { began + timeout } else { deadline };
        let entered = tokio::time::timeout_at(end.into(), entering).await;
        self.longest_wait_nanos.fetch_max(began.elapsed().as_nanos() as u64, Relaxed);
        match entered {
            Ok(entered) => entered,
            Err(_) if is_limited => {
                self.gate_timeout.add_wait(began, end);
                Err(request::Error::TooManyRequests.into())
            }
            Err(_) => Err(request::Error::DeadlineExceeded.into()),
        }
    }

    /// Notes a read or a write. Reads count, because linearizable ones wait for earlier writes.
    pub(crate) fn note_request(&self, caller: &Caller) {
        self.note_wait(caller);
        if let Some(owner) = caller.limited_owner().map(|owner| owner.id())
            && self.last_owner.load(Relaxed) != owner
        {
            self.last_owner.store(owner, Relaxed);
            self.owner_changes.fetch_add(1, Relaxed);
        }
    }

    /// Notes whether a request has waited long before its start.
    pub(super) fn note_wait(&self, caller: &Caller) {
        if !caller.waited().is_zero() {
            self.has_backlog.store(true, Relaxed);
        }
    }

    /// Notes that a proposal was answered this long after its admission.
    pub(crate) fn note_answer(&self, time: Duration, work_bytes: u64) {
        self.answered.fetch_add(1, Relaxed);
        self.answered_nanos.fetch_add(time.as_nanos() as u64, Relaxed);
        self.answered_work_bytes.fetch_add(work_bytes, Relaxed);
    }

    /// Adapts the window to the load. Must run about ten times a second while the member is busy. `uncommitted` is the number
    /// of proposals that raft has not seen committed.
    pub(crate) fn adapt(&self, uncommitted: usize) {
        let (answered, nanos) = (self.answered.swap(0, Relaxed), self.answered_nanos.swap(0, Relaxed));
        let used_slots = self.gate.slot_usage().used;
        let used_bytes = self.gate.byte_usage().used;
        let sample = Sample {
            is_full: self.gate.waiting() > 0,
            // One change of the owner is not enough, because the previous owner may have stopped sending.
            has_several_owners: self.owner_changes.swap(0, Relaxed) > 1,
            has_backlog: self.has_backlog.swap(false, Relaxed),
            used: Room { slots: used_slots, bytes: used_bytes },
            uncommitted,
            delay_max: Some(self.queue_delay.value()).filter(|value| *value != AUTO).map(Duration::from_micros),
            average_time: nanos.checked_div(answered).map(Duration::from_nanos),
            average_work_bytes: self.answered_work_bytes.swap(0, Relaxed).checked_div(answered),
        };
        let mut window = self.window.lock().unwrap_or_else(PoisonError::into_inner);
        window.update(sample);
        window.apply_to(&self.gate);
        let delay = sample.average_time.unwrap_or_default().saturating_sub(window.usual_time);
        self.queue_delay.set_used(delay.as_micros() as f64);
        self.report_wait(&sample);
        self.gate_timeout.set_used((self.longest_wait_nanos.swap(0, Relaxed) / 1000) as f64);
    }

    fn report_wait(&self, sample: &Sample) {
        let now = Instant::now();
        let total = self.gate.window_wait(now);
        let waited =
            total.saturating_sub(Duration::from_nanos(self.window_wait_nanos.swap(total.as_nanos() as u64, Relaxed)));
        self.queue_delay.add_wait(now - waited, now);
        // With `auto`, a full window only shows that a later actor is slow.
        self.queue_delay.set_actor_held(sample.delay_max.is_some() && sample.is_full && !waited.is_zero(), now);
    }
}

/// The part of the gate that some proposals take.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Room {
    slots: usize,
    bytes: usize,
}

/// The measurements since the previous sample.
#[derive(Clone, Copy, Default)]
struct Sample {
    /// Whether proposals wait for admission.
    is_full: bool,
    has_several_owners: bool,
    /// Whether the RPC threads are behind. The CPU then limits, and a larger window would only make all writes wait longer.
    has_backlog: bool,
    /// Number and size of the proposals in flight.
    used: Room,
    /// How many of them are not committed. The others wait for the applier, and cannot be lost.
    uncommitted: usize,
    /// The average time from admission to answer. `None` if no proposal was answered.
    average_time: Option<Duration>,
    /// The average work of the answered proposals, as `admission.rs` counts it.
    average_work_bytes: Option<u64>,
    /// The value of `queue_delay`, unless it is `auto`.
    delay_max: Option<Duration>,
}

impl Sample {
    /// Returns the smallest shared window for writes with this much work. `None` if the writes in flight would not fill it:
    /// a window that grew without need would be too large for a sudden burst of expensive writes.
    fn slots_for_work(&self) -> Option<usize> {
        let slots = (SHARED_WORK_BYTES / self.average_work_bytes?.max(1)) as usize;
        let slots = slots.clamp(SHARED_SLOTS_MIN, ALONE_SLOTS_MIN);
        (self.is_full || self.used.slots > slots).then_some(slots)
    }
}

struct Window {
    slots: usize,
    /// The smallest window that was allowed when the writes last needed that much.
    last_slots_min: usize,
    /// How long proposals take with the smallest window.
    usual_time: Duration,
    /// How much longer they may take. `None` stands for half of `usual_time`.
    delay_max: Option<Duration>,
    /// Number of further samples for which the member counts as shared.
    shared_samples: u32,
    /// Number of samples in a row in which the gate was full and no proposal was answered.
    stalled_samples: u32,
    /// Number and size of the proposals that may be lost, and for how many further samples they get room.
    overdue: Room,
    overdue_samples: u32,
}

impl Default for Window {
    fn default() -> Self {
        Self {
            slots: ALONE_SLOTS_MIN,
            last_slots_min: 0,
            usual_time: Duration::MAX,
            delay_max: None,
            shared_samples: 0,
            stalled_samples: 0,
            overdue: Room::default(),
            overdue_samples: 0,
        }
    }
}

impl Window {
    /// Whether several owners have sent requests recently.
    fn is_shared(&self) -> bool {
        self.shared_samples > 0
    }

    fn bytes(&self) -> usize {
        let is_fixed = self.is_shared() && self.delay_max.is_none();
        if is_fixed { SHARED_BYTES } else { SHARED_BYTES.max(self.slots * ALONE_BYTES_PER_SLOT) }
    }

    fn apply_to(&self, gate: &Gate) {
        gate.set_window(self.slots + self.overdue.slots, self.bytes() + self.overdue.bytes);
    }

    fn update_overdue(&mut self, sample: Sample) {
        let is_stalled = sample.is_full && sample.average_time.is_none();
        self.stalled_samples = if is_stalled { self.stalled_samples + 1 } else { 0 };
        self.overdue_samples = self.overdue_samples.saturating_sub(1);
        if self.stalled_samples == STALLED_SAMPLES {
            // Only uncommitted proposals can be lost. Their size is estimated from the average of all.
            let slots = sample.uncommitted.min(sample.used.slots);
            let bytes = sample.used.bytes * slots / sample.used.slots.max(1);
            let slots_max = OVERDUE_SLOTS_MAX.max(self.slots);
            self.overdue = Room { slots: slots.min(slots_max), bytes };
            self.overdue_samples = OVERDUE_SAMPLES;
            self.stalled_samples = 0;
        } else if self.overdue_samples == 0 {
            self.overdue = Room::default();
        }
    }

    fn slots_min(&self, sample: Sample) -> usize {
        if self.delay_max.is_some() {
            return SHARED_SLOTS_MIN;
        }
        if !self.is_shared() {
            return ALONE_SLOTS_MIN;
        }
        sample.slots_for_work().unwrap_or(SHARED_SLOTS_MIN)
    }

    /// Records the new minimum. Returns true if the window must shrink at once: it was sized for cheap writes, and the
    /// current ones need more than twice as much work.
    fn note_slots_min(&mut self, sample: Sample, slots_min: usize) -> bool {
        if sample.slots_for_work().is_none() {
            return false;
        }
        let last = std::mem::replace(&mut self.last_slots_min, slots_min);
        2 * slots_min < last && self.slots <= 2 * last
    }

    fn update(&mut self, sample: Sample) {
        self.update_overdue(sample);
        let was_shared = self.is_shared();
        let old_delay_max = std::mem::replace(&mut self.delay_max, sample.delay_max);
        self.shared_samples =
            if sample.has_several_owners { SHARED_SAMPLES } else { self.shared_samples.saturating_sub(1) };
        let slots_min = self.slots_min(sample);
        let has_become_shared = self.is_shared() && !was_shared;
        let is_oversized = self.note_slots_min(sample, slots_min);
        if has_become_shared || is_oversized || self.delay_max != old_delay_max {
            // The proposals in flight were admitted by the old window, so their times say nothing about the new one.
            self.slots = slots_min;
            return;
        }
        if let Some(time) = sample.average_time {
            // The usual time rises only with the smallest window. Otherwise it would follow the queue that it must limit.
            let may_rise = self.slots <= slots_min && !sample.has_backlog;
            self.usual_time = if may_rise { time } else { self.usual_time.min(time) };
            if sample.is_full {
                let is_slow = time > self.usual_time + self.delay_max.unwrap_or(self.usual_time / 2);
                self.slots = if is_slow { self.slots * 2 / 3 } else { self.slots * 5 / 4 };
            }
        }
        self.slots = self.slots.clamp(slots_min, PROPOSALS_MAX);
    }
}

#[cfg(test)]
mod tests {
    use actd_control::accounts::owners::Owners;
    use futures_util::FutureExt;

    use super::*;

    /// Keeps the gate full for a minute. Each proposal takes `fixed_micros`, and `micros_each` for each one in flight.
    /// Returns the smallest and the largest window in the second half of this time.
    fn storm(window: &mut Window, has_several_owners: bool, fixed_micros: usize, micros_each: usize) -> (usize, usize) {
        let delay_max = window.delay_max;
        let sample = |_| {
            let time = Duration::from_micros((fixed_micros + micros_each * window.slots) as u64);
            window.update(Sample {
                is_full: true,
                has_several_owners,
                has_backlog: false,
                used: Room::default(),
                uncommitted: 0,
                average_time: Some(time),
                average_work_bytes: Some(500 * micros_each as u64),
                delay_max,
            });
            window.slots
        };
        let slots: Vec<usize> = (0..600).map(sample).skip(300).collect();
        (*slots.iter().min().unwrap(), *slots.iter().max().unwrap())
    }

    #[test]
    fn a_backlog_in_the_sockets_does_not_make_slow_answers_usual() {
        let slots_after_slow_answers = |has_backlog| {
            let mut window = Window::default();
            for millis in [10, 300, 300, 300] {
                let average_time = Some(Duration::from_millis(millis));
                window.update(Sample { is_full: millis > 10, has_backlog, average_time, ..Sample::default() });
            }
            window.slots
        };
        assert_eq!(slots_after_slow_answers(true), ALONE_SLOTS_MIN);
        assert!(slots_after_slow_answers(false) > ALONE_SLOTS_MIN);
    }

    #[test]
    fn a_busy_member_keeps_its_queue_short_while_it_is_shared() {
        let mut window = Window::default();
        let (min, max) = storm(&mut window, false, 500, 100);
        assert!(min >= ALONE_SLOTS_MIN && max <= 2 * ALONE_SLOTS_MIN, "{min} to {max}");
        let (_, max) = storm(&mut window, true, 500, 100);
        assert!(max <= 40 && window.bytes() == SHARED_BYTES, "{max}");
        assert!(storm(&mut window, false, 500, 100).0 >= ALONE_SLOTS_MIN, "the other owners are gone");
    }

    #[test]
    fn cheap_writes_of_several_owners_share_large_batches_until_expensive_ones_come() {
        let mut window = Window::default();
        assert!(storm(&mut window, true, 100, 2).0 >= ALONE_SLOTS_MIN);
        assert!(storm(&mut window, true, 100, 100).1 <= 40);
    }

    #[test]
    fn expensive_writes_shrink_the_window_of_cheap_ones_without_filling_it() {
        let mut window = Window::default();
        storm(&mut window, true, 100, 2);
        let expensive = |slots| Sample {
            has_several_owners: true,
            used: Room { slots, bytes: 0 },
            average_time: Some(Duration::from_millis(500)),
            average_work_bytes: Some(64 << 10),
            ..Sample::default()
        };
        window.update(expensive(1));
        assert!(window.slots >= ALONE_SLOTS_MIN, "a single write delays nobody much");
        window.update(expensive(200));
        assert_eq!(window.slots, SHARED_SLOTS_MIN);
    }

    #[test]
    fn the_time_of_many_cheap_writes_is_not_usual_for_expensive_ones() {
        let mut window = Window::default();
        for _ in 0..10 {
            window.update(Sample {
                is_full: true,
                has_several_owners: true,
                average_time: Some(Duration::from_micros(400 * window.slots as u64)),
                average_work_bytes: Some(1_000),
                ..Sample::default()
            });
        }
        let (_, max) = storm(&mut window, true, 500, 1_000);
        assert!(max <= 40, "{max}");
    }

    #[test]
    fn the_window_follows_the_delay_that_an_operator_allows() {
        let mut window = Window::default();
        storm(&mut window, false, 500, 100);
        for (has_several_owners, millis, expected) in [(false, 2, 16..50), (true, 100, 600..1_400)] {
            let delay_max = Some(Duration::from_millis(millis));
            window.update(Sample { is_full: true, has_several_owners, delay_max, ..Sample::default() });
            let (min, max) = storm(&mut window, has_several_owners, 500, 100);
            assert!(expected.contains(&min) && expected.contains(&max), "{min} to {max}");
        }
    }

    #[test]
    fn several_owners_make_the_window_small_but_several_prefixes_do_not() {
        let owners = Owners::new(Vec::new());
        let slots_after = |requests: [(&str, u64); 2]| {
            let gate = Gate::new("test", PROPOSALS_MAX, usize::MAX);
            let window = ProposalWindow::new(gate.clone(), &Stats::new("raft", &[], 1, 1));
            for (owner, prefix) in requests.repeat(2) {
                let mut caller = Caller::client(1);
                (caller.owner, caller.prefix) = (Some(owners.by_name(owner)), prefix);
                window.note_request(&caller);
            }
            window.adapt(0);
            gate.window().slots
        };
        assert_eq!(slots_after([("a", 1), ("a", 2)]), ALONE_SLOTS_MIN);
        assert_eq!(slots_after([("a", 1), ("b", 1)]), SHARED_SLOTS_MIN);
    }

    #[test]
    fn the_window_grows_if_other_members_are_far_away() {
        let mut window = Window::default();
        storm(&mut window, true, 500, 10);
        // The leader is now 50 ms away.
        let (min, max) = storm(&mut window, true, 50_000, 10);
        assert!(min > 1_000 && max < 4_000, "{min} to {max}");
    }

    #[tokio::test]
    async fn proposals_that_were_lost_with_a_leader_do_not_block_new_ones() {
        let gate = Gate::new("test", PROPOSALS_MAX, usize::MAX);
        let window = ProposalWindow::new(gate.clone(), &Stats::new("raft", &[], 1, 1));
        let usual = gate.window();
        let lost: Vec<_> = std::iter::from_fn(|| gate.try_enter(ALONE_BYTES_PER_SLOT)).collect();
        let mut next = std::pin::pin!(gate.enter(1 << 20));
        for _ in 0..STALLED_SAMPLES {
            assert!(next.as_mut().now_or_never().is_none());
            window.adapt(lost.len());
        }
        assert!(next.now_or_never().is_some());
        drop(lost);
        (0..OVERDUE_SAMPLES).for_each(|_| window.adapt(0));
        assert_eq!(gate.window(), usual);
    }

    #[test]
    fn proposals_that_wait_for_a_busy_applier_get_no_additional_room() {
        let mut window = Window::default();
        for uncommitted in [0, 4] {
            for _ in 0..600 {
                window.update(Sample {
                    is_full: true,
                    used: Room { slots: 256, bytes: 25_600 },
                    uncommitted,
                    ..Sample::default()
                });
            }
            assert_eq!(window.overdue, Room { slots: uncommitted, bytes: uncommitted * 100 });
        }
    }

    #[test]
    fn a_long_stall_admits_a_limited_number_of_proposals() {
        let mut window = Window::default();
        for _ in 0..600 {
            let used = Room { slots: window.slots + window.overdue.slots, bytes: 0 };
            window.update(Sample {
                is_full: true,
                has_several_owners: false,
                has_backlog: false,
                used,
                uncommitted: used.slots,
                average_time: None,
                average_work_bytes: None,
                delay_max: None,
            });
        }
        assert_eq!((window.slots, window.overdue.slots), (ALONE_SLOTS_MIN, OVERDUE_SLOTS_MAX));
    }
}
