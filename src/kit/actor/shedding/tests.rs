use super::*;

const TIMEOUT: Duration = Duration::from_secs(1);
const STEP: Duration = Duration::from_millis(10);

/// A gate at which a call ends every 10 ms.
struct Scene {
    shedder: Shedder,
    now: Instant,
    progress: u64,
}

impl Scene {
    fn new() -> Self {
        Self { shedder: Shedder::new(Queue::Gate), now: Instant::now(), progress: 0 }
    }

    fn overloaded() -> Self {
        let mut scene = Self::new();
        assert!(scene.run(1_700, 1_000) > 0);
        scene
    }

    /// Lets calls end that have waited for `waited_millis`. Returns how many are rejected.
    fn run(&mut self, millis: u64, waited_millis: u64) -> usize {
        let rejections = (0..millis / 10).filter(|_| {
            self.progress += 1;
            self.is_rejected(waited_millis, TIMEOUT)
        });
        rejections.count()
    }

    /// Like [`Self::run`], but no work gets done, and each call misses its deadline.
    fn stall(&mut self, millis: u64) -> usize {
        (0..millis / 10).filter(|_| self.is_rejected(1_000, TIMEOUT)).count()
    }

    fn is_rejected(&mut self, waited_millis: u64, timeout: Duration) -> bool {
        let waited = Duration::from_millis(waited_millis);
        self.now += STEP;
        self.shedder.note_wait(self.now, timeout, self.progress);
        if waited >= timeout {
            self.shedder.note_miss(self.now, QueuedCall { waited, timeout });
        }
        self.shedder.must_reject(self.now, QueuedCall { waited, timeout })
    }
}

#[test]
fn a_load_that_only_just_fits_gets_no_rejection() {
    assert_eq!(Scene::new().run(600_000, 990), 0);
}

#[test]
fn a_few_missed_deadlines_are_no_overload() {
    let mut scene = Scene::new();
    for _ in 0..100 {
        assert_eq!(scene.run(1_000, 900) + scene.run(10, 1_000), 0);
    }
}

#[test]
fn a_stall_and_the_late_calls_after_it_get_no_rejection() {
    for millis in [600, 1_500, 30_000] {
        let mut scene = Scene::new();
        let rejections = [scene.run(5_000, 100), scene.stall(millis), scene.run(1_400, 1_000), scene.run(5_000, 900)];
        assert_eq!(rejections, [0; 4], "{millis} ms");
    }
}

#[test]
fn missed_deadlines_beside_progress_start_shedding_at_half_of_the_timeout() {
    let mut scene = Scene::overloaded();
    assert_eq!([scene.run(100, 490), scene.run(100, 500)], [0, 10]);
}

#[test]
fn a_call_with_much_more_time_is_not_shed() {
    assert!(!Scene::overloaded().is_rejected(9_000, 10 * TIMEOUT));
}

#[test]
fn shedding_ends_when_the_load_fits_and_returns_before_deadlines_are_missed() {
    let mut scene = Scene::overloaded();
    scene.run(5_000, 600);
    assert_eq!(scene.run(4_000, 600), 0);
    assert_eq!([scene.run(10, 700), scene.run(10, 500)], [1, 1]);
}

#[test]
fn calls_queued_during_a_long_stall_start_no_shedding() {
    let mut scene = Scene::new();
    scene.stall(5_000);
    let rejections = (1..400).map(|step| scene.run(10, 10 * step));
    assert_eq!(rejections.sum::<usize>(), 0);
}

#[test]
fn an_overload_is_forgotten_soon_after_the_queue_has_become_short() {
    let mut scene = Scene::overloaded();
    scene.run(10_100, 100);
    assert!(!scene.shedder.has_evidence(|| scene.now));
    assert_eq!(scene.run(1_000, 990), 0);
}

#[test]
fn a_load_that_only_just_fits_is_not_shed_for_long_after_an_overload() {
    let mut scene = Scene::overloaded();
    scene.run(20_000, 900);
    assert_eq!(scene.run(60_000, 900), 0);
}

fn source(owner: u64, prefix: u64, connection: u64) -> Source {
    Source { owner, weight: 1, prefix, connection, steps_left: 0 }
}

/// Returns whether each source is quiet, after they have sent so many calls in each of 100 steps.
fn are_quiet<const N: usize>(sources: [(Source, usize); N]) -> [bool; N] {
    let (mut shares, mut now, mut are_quiet) = (Shares::default(), Instant::now(), [false; N]);
    for _ in 0..100 {
        now += STEP;
        for ((source, calls), is_quiet) in sources.iter().zip(&mut are_quiet) {
            (0..*calls).for_each(|_| *is_quiet = shares.count(now, *source));
        }
    }
    are_quiet
}

#[test]
fn a_quiet_owner_prefix_or_connection_is_found_beside_a_flood() {
    let flood = (source(1, 1, 1), 20);
    for quiet in [source(2, 1, 2), source(1, 2, 1), source(1, 1, 2)] {
        assert_eq!(are_quiet([flood, (quiet, 1)]), [false, true], "{quiet:?}");
    }
    assert_eq!(are_quiet([flood]), [false]);
    assert_eq!(are_quiet([flood, (source(2, 1, 2), 15)]), [false, false]);
}

#[test]
fn a_new_call_is_rejected_behind_an_old_one_only_while_a_round_lasts_and_the_queue_moves() {
    let is_rejected = |scene: &Scene, waited_millis| {
        let call = QueuedCall { waited: Duration::from_millis(waited_millis), timeout: TIMEOUT };
        scene.shedder.must_reject_new(scene.now, call)
    };
    assert!(!is_rejected(&Scene::new(), 900));
    let mut scene = Scene::overloaded();
    assert_eq!([is_rejected(&scene, 240), is_rejected(&scene, 250)], [false, true]);
    scene.run(5_100, 300);
    assert!(!is_rejected(&scene, 300), "the round is over");
    let mut scene = Scene::overloaded();
    scene.stall(600);
    assert!(!is_rejected(&scene, 300));
}
