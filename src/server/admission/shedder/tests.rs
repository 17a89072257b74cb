use actd_kit::actor::gate::REQUEST_COST;

use super::*;

const TIMEOUT: Duration = Duration::from_secs(1);
const STEP: Duration = Duration::from_millis(10);

/// A queue that gets a new call every 10 ms, and answers one.
struct Scene {
    shedder: Shedder,
    reading: Reading,
    owner: u64,
    timeout: Duration,
}

impl Scene {
    fn new() -> Self {
        let now = Instant::now();
        let reading = Reading { in_progress: 1, in_service: 1, ..Reading::of_empty_queue(now) };
        Self { shedder: Shedder::new(now), reading, owner: 1, timeout: TIMEOUT }
    }

    fn overloaded() -> Self {
        let mut scene = Self::new();
        assert!(scene.run(1_200, 1_000) > 0);
        scene
    }

    /// Lets calls wait for `wait_millis` in their socket. Returns how many are rejected.
    fn run(&mut self, millis: u64, wait_millis: u64) -> usize {
        let rejections = (0..millis / 10).filter(|_| {
            self.reading.answers += 1;
            self.reading.answered_cost += REQUEST_COST;
            self.reading.progress += 1;
            self.is_rejected(wait_millis)
        });
        rejections.count()
    }

    /// Like [`Self::run`], but no work gets done, and each call misses its deadline.
    fn stall(&mut self, millis: u64) -> usize {
        (0..millis / 10).filter(|_| self.is_rejected(1_000)).count()
    }

    fn is_rejected(&mut self, wait_millis: u64) -> bool {
        self.reading.now += STEP;
        let (now, wait) = (self.reading.now, Duration::from_millis(wait_millis));
        let source = Source { owner: self.owner, ..Source::MEMBER };
        let call = Call { source, cost: REQUEST_COST, sent_at: now - wait, timeout: self.timeout };
        if self.shedder.has_evidence() && self.shedder.must_reject(self.reading, call) {
            return true;
        }
        if call.is_slow(now) {
            self.shedder.on_slow_call(self.reading, call, wait >= self.timeout);
        }
        false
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
        let rejections = [scene.run(5_000, 100), scene.stall(millis), scene.run(900, 1_000), scene.run(5_000, 900)];
        assert_eq!(rejections, [0; 4], "{millis} ms");
    }
}

#[test]
fn a_stall_during_an_overload_gets_no_rejection() {
    let mut scene = Scene::overloaded();
    scene.stall(510);
    assert_eq!(scene.stall(3_000), 0);
}

#[test]
fn missed_deadlines_beside_progress_start_shedding_at_a_third_of_the_timeout() {
    let mut scene = Scene::overloaded();
    assert_eq!([scene.run(100, 330), scene.run(100, 340)], [0, 10]);
}

#[test]
fn calls_that_wait_count_but_not_those_that_share_an_fsync() {
    let mut scene = Scene::overloaded();
    scene.run(1_000, 0);
    // There are 100 answers a second, and most slow calls were in time.
    scene.shedder.slow_calls += 1_000;
    let mut rejections = |in_progress, in_service| {
        scene.reading = Reading { in_progress, in_service, ..scene.reading };
        scene.run(100, 0)
    };
    assert_eq!([rejections(30, 0), rejections(40, 0), rejections(90, 80)], [0, 10, 0]);
}

#[test]
fn calls_in_service_count_while_nearly_all_fail_unless_the_disk_is_slow() {
    let rejections = |sync_millis| {
        let mut scene = Scene::new();
        scene.reading.sync_time = Duration::from_millis(sync_millis);
        scene.run(3_200, 1_000);
        scene.reading = Reading { in_progress: 90, in_service: 90, ..scene.reading };
        scene.run(100, 0)
    };
    assert_eq!([rejections(300), rejections(400)], [10, 0]);
}

#[test]
fn only_the_same_owner_with_the_same_timeout_or_a_shorter_one_is_shed() {
    let rejections = |owner, timeout: Duration| {
        Scene { owner, timeout, ..Scene::overloaded() }.run(1_000, timeout.as_millis() as u64 * 9 / 10) > 0
    };
    assert!(rejections(1, TIMEOUT) && rejections(1, TIMEOUT / 2));
    assert!(!rejections(1, TIMEOUT * 5 / 4) && !rejections(2, TIMEOUT));
}

#[test]
fn shedding_ends_when_the_load_fits_and_returns_before_deadlines_are_missed() {
    let mut scene = Scene::overloaded();
    scene.run(5_000, 600);
    assert_eq!(scene.run(4_000, 600), 0);
    assert_eq!([scene.run(10, 700), scene.run(10, 500)], [1, 1]);
}

#[test]
fn a_load_that_only_just_fits_is_not_shed_for_long_after_an_overload() {
    let mut scene = Scene::overloaded();
    scene.run(20_000, 900);
    assert_eq!(scene.run(60_000, 900), 0);
    assert!(!scene.shedder.has_evidence());
}

#[test]
fn calls_that_always_miss_a_tiny_timeout_do_not_prolong_the_shedding_of_others() {
    let mut scene = Scene::overloaded();
    let mut rejections = Vec::new();
    for _ in 0..300 {
        scene.timeout = Duration::from_millis(20);
        scene.run(100, 500);
        scene.timeout = TIMEOUT;
        rejections.push(scene.run(100, 500));
    }
    assert_eq!((rejections[0], rejections[26..].iter().sum::<usize>()), (10, 0));
}

#[test]
fn the_first_small_call_beside_large_ones_that_fail_is_not_shed() {
    let mut scene = Scene::new();
    scene.run(1_000, 0);
    scene.shedder.observe(scene.reading, TIMEOUT);
    scene.run(400, 0);
    let call = |prefix, cost, wait| {
        let source = Source { owner: 1, prefix, ..Source::MEMBER };
        Call { source, cost, sent_at: scene.reading.now - wait, timeout: TIMEOUT }
    };
    scene.shedder.moving_since -= 2 * TIMEOUT;
    for _ in 0..MISSES_MIN {
        scene.shedder.on_slow_call(scene.reading, call(1, 1 << 20, TIMEOUT), true);
    }
    assert!(!scene.shedder.must_reject(scene.reading, call(2, REQUEST_COST, TIMEOUT / 2)));
    assert!(scene.shedder.must_reject(scene.reading, call(1, 1 << 20, TIMEOUT / 2)));
}
