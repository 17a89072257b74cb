//! Measures the time in which this process did not run: it was stopped, swapped out or throttled, or got no core.
//!
//! A thread that does nothing else sleeps for [`TICK`] again and again. If it wakes up more than [`LONG_WAIT`] late,
//! that delay is a freeze. So up to a tick at the beginning of each freeze is missed. The thread ticks only while there
//! is work, so that an idle server sleeps.
//!
//! After a freeze, other threads may run before this one. So a tick that is overdue counts as a freeze, too.

use std::{
    collections::VecDeque,
    ops::Range,
    sync::{
        Arc, LazyLock, OnceLock,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    thread::{self, Thread},
    time::{Duration, Instant},
};

use arc_swap::ArcSwap;

use super::stopwatch::LONG_WAIT;

const TICK: Duration = LONG_WAIT;
/// The thread goes on for at least so many ticks after the last work.
const TICKS_AFTER_WORK: usize = 40;
/// A CPU limit freezes the process ten times a second, and a request can take several seconds.
const RECENT_MAX: usize = 128;

static THREAD: OnceLock<Thread> = OnceLock::new();
static HAS_WORK: AtomicBool = AtomicBool::new(false);
/// Only the thread writes this.
static FREEZES: LazyLock<ArcSwap<Freezes>> = LazyLock::new(ArcSwap::default);

#[derive(Clone, Default)]
struct Freezes {
    /// When the thread should wake up. `None` while it waits for work.
    due: Option<Instant>,
    /// The newest comes last.
    recent: Arc<VecDeque<Range<Instant>>>,
    total: Duration,
}

impl Freezes {
    fn overdue(&self, now: Instant) -> Option<Range<Instant>> {
        let due = self.due?;
        (now > due + LONG_WAIT).then_some(due..now)
    }

    fn on_tick(&mut self, now: Instant) {
        if let Some(freeze) = self.overdue(now) {
            self.total += freeze.end - freeze.start;
            let recent = Arc::make_mut(&mut self.recent);
            recent.push_back(freeze);
            recent.drain(..recent.len().saturating_sub(RECENT_MAX));
        }
        self.due = Some(now + TICK);
    }

    fn newest_first(&self, now: Instant) -> impl Iterator<Item = Range<Instant>> {
        self.overdue(now).into_iter().chain(self.recent.iter().rev().cloned())
    }

    fn between(&self, from: Instant, to: Instant) -> Duration {
        let overlapping = self.newest_first(to).take_while(|freeze| freeze.end > from);
        overlapping.map(|freeze| freeze.end.min(to).saturating_duration_since(freeze.start.max(from))).sum()
    }

    fn before_read(&self, previous_read: Option<Instant>, read: Instant) -> Duration {
        let Some(freeze) = self.newest_first(read).next() else { return Duration::ZERO };
        let is_first_read = previous_read.is_none_or(|previous| previous < freeze.start + TICK);
        if is_first_read && read < freeze.end + TICK { (freeze.end - freeze.start) / 2 } else { Duration::ZERO }
    }
}

/// Starts the thread. Without it, no freeze is found.
pub fn start() -> std::io::Result<()> {
    let thread = thread::Builder::new().name("freezes".to_owned()).spawn(run)?;
    let _ = THREAD.set(thread.thread().clone());
    thread.thread().unpark();
    Ok(())
}

fn run() {
    let mut freezes = Freezes::default();
    loop {
        while HAS_WORK.swap(false, Relaxed) {
            for _ in 0..TICKS_AFTER_WORK {
                freezes.on_tick(Instant::now());
                FREEZES.store(Arc::new(freezes.clone()));
                #[allow(clippy::disallowed_methods)] // this thread has no other work
                thread::sleep(TICK);
            }
        }
        freezes.on_tick(Instant::now());
        freezes.due = None;
        FREEZES.store(Arc::new(freezes.clone()));
        thread::park();
    }
}

/// Keeps the measurement running for at least a second. Cheap enough for each request.
pub fn note_work() {
    if !HAS_WORK.load(Relaxed) {
        HAS_WORK.store(true, Relaxed);
        if let Some(thread) = THREAD.get() {
            thread.unpark();
        }
    }
}

/// Returns for how long the process was frozen between two recent moments.
pub fn between(from: Instant, to: Instant) -> Duration {
    FREEZES.load().between(from, to)
}

/// Returns the sum of all freezes since the start.
pub fn total(now: Instant) -> Duration {
    let freezes = FREEZES.load();
    freezes.total + freezes.overdue(now).map_or(Duration::ZERO, |freeze| freeze.end - freeze.start)
}

/// Estimates for how long data has waited in its socket because of a freeze. If the first read after a freeze finds
/// data at once, that data arrived during the freeze. The kernel does not say when, and on average it has waited for
/// half of it.
pub fn before_read(previous_read: Option<Instant>, read: Instant) -> Duration {
    FREEZES.load().before_read(previous_read, read)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_late_ticks_are_freezes() {
        let (start, mut freezes) = (Instant::now(), Freezes::default());
        let at = |millis| start + Duration::from_millis(millis);
        [0, 26, 70, 395, 420].into_iter().for_each(|millis| freezes.on_tick(at(millis)));
        assert_eq!(freezes.total.as_millis(), 300, "from 95 to 395");
        let between = |from, to| freezes.between(at(from), at(to)).as_millis();
        assert_eq!([between(0, 90), between(80, 400), between(200, 300), between(395, 460)], [0, 300, 100, 0]);
        assert_eq!(between(430, 645), 200, "the thread has not woken up yet");
    }

    #[test]
    fn only_the_first_read_after_a_freeze_has_waited_for_it() {
        let (start, mut freezes) = (Instant::now(), Freezes::default());
        let at = |millis| start + Duration::from_millis(millis);
        [0, 325, 350, 375].into_iter().for_each(|millis| freezes.on_tick(at(millis)));
        let waited = |previous, read| freezes.before_read(Some(at(previous)), at(read)).as_millis();
        assert_eq!([waited(10, 326), waited(326, 327), waited(10, 380)], [150, 0, 0]);
    }
}
