//! Runs the monitor with a simulated clock, and with effects that can hang.

use std::{
    cell::RefCell,
    rc::Rc,
    time::{Duration, Instant},
};

use actd_kit::actor::{Environment, stepped::SteppedActor};
use actd_replica::raft::Inspection;
use actd_store::apply::{View, ViewCell};

use super::{rates::Sample, *};

/// What the monitor finds outside, and what it has done there.
#[derive(Default)]
struct World {
    is_disk_full: bool,
    sample: Sample,
    /// The effects that never end.
    hanging: Vec<&'static str>,
    started: Vec<&'static str>,
}

impl World {
    /// Returns `None` if the effect hangs.
    fn start(&mut self, effect: Effect) -> Option<Message> {
        let (name, result) = match effect {
            Effect::InspectRaft => ("inspect", Message::RaftInspected(Some(Inspection::default()))),
            Effect::SampleLoad => ("sample", Message::LoadSampled(Some(self.sample.clone()))),
            Effect::Observe => ("observe", Message::Observed(Box::default())),
            Effect::MeasurePeriod(_) => {
                ("period", Message::PeriodMeasured(Period { calls: self.sample.calls, ..Period::default() }))
            }
            Effect::SaveHistory(history) => ("save", Message::HistorySaved(history.unsaved())),
            Effect::SaveIncidents(_) => ("incidents", Message::IncidentsSaved(!self.is_disk_full)),
            _ => ("other", Message::NoResult),
        };
        self.started.push(name);
        (!self.hanging.contains(&name)).then_some(result)
    }
}

impl Environment<Monitor> for Rc<RefCell<World>> {
    async fn run(&self, effect: Effect) -> Message {
        let result = self.borrow_mut().start(effect);
        let Some(result) = result else { return std::future::pending().await };
        result
    }
}

struct Run {
    actor: SteppedActor<Monitor>,
    world: Rc<RefCell<World>>,
    handle: Arc<Handle>,
    wiring: Wiring,
    now: Instant,
}

impl Run {
    /// The monitor has not had a turn yet.
    fn new() -> Self {
        let (handle, mailbox) = Handle::new();
        let (handle, now) = (Arc::new(handle), Instant::now());
        let wiring = Wiring {
            member_id: 1,
            name: "a".to_owned(),
            quota_bytes: None,
            view: ViewCell::new(View::empty()),
            started_at: now,
            guard: Arc::new(crate::guard::Handle::new().0),
            raft_status: Arc::default(),
            handle: handle.clone(),
        };
        let world = Rc::new(RefCell::new(World::default()));
        handle.restore(History::default(), incidents::Log::default(), 1, "a", Duration::ZERO);
        let monitor = Monitor::new(wiring.clone(), false);
        let actor = SteppedActor::with_effects(mailbox, monitor, world.clone());
        Self { actor, world, handle, wiring, now }
    }

    fn pass(&mut self, millis: u64) {
        self.world.borrow_mut().started.clear();
        self.now = self.actor.run_for(self.now, Duration::from_millis(millis));
    }

    /// Returns how often an effect was started in the last [`Self::pass`].
    fn count(&self, effect: &str) -> usize {
        self.world.borrow().started.iter().filter(|name| **name == effect).count()
    }

    fn has_problem(&self, id: &str) -> bool {
        self.handle.health().problems.iter().any(|problem| problem.id == id)
    }
}

#[test]
fn problems_are_found_while_raft_and_the_disk_do_not_respond() {
    let mut run = Run::new();
    run.world.borrow_mut().hanging = vec!["inspect", "save", "other"];
    run.pass(100_000);
    run.world.borrow_mut().sample.paused_actors.insert("wal".to_owned());
    run.handle.set_membership_problems(Found::from_iter([(
        &actd_client::admin::problems::CLUSTER_SPLIT,
        "another cluster".to_owned(),
    )]));
    run.pass(1_100);
    assert!(["writes_paused", "cluster_split"].iter().all(|id| run.has_problem(id)));
    assert_eq!(run.handle.health().reported_problems(), ["writes_paused"]);
}

#[test]
fn only_a_busy_member_is_sampled_ten_times_a_second() {
    let mut run = Run::new();
    for (waiting, samples) in [(0, 10), (5, 100), (0, 10)] {
        run.world.borrow_mut().sample.actors = vec![("wal", waiting)];
        run.pass(3_000);
        run.pass(10_000);
        assert_eq!(["sample", "observe"].map(|effect| run.count(effect)), [samples, 10]);
    }
}

#[test]
fn the_history_grows_while_its_file_hangs_and_is_saved_later() {
    let mut run = Run::new();
    run.world.borrow_mut().hanging = vec!["save"];
    run.world.borrow_mut().sample.calls = 50;
    run.pass(30_000);
    let history = run.handle.health().history.clone();
    let rates: Vec<_> = history.hour.points().iter().flatten().map(|point| point.requests_per_second).collect();
    assert_eq!((rates, run.count("save"), history.unsaved().len()), (vec![5.0, 0.0, 0.0], 1, 4));
    run.world.borrow_mut().hanging.clear();
    run.pass(40_000);
    assert!(run.handle.health().history.unsaved().is_empty());
}

fn setting_event(text: &str) -> incidents::Event {
    incidents::Event::Setting { text: text.to_owned(), public_text: String::new(), old_value: String::new() }
}

#[test]
fn incidents_are_known_while_their_file_hangs_and_are_saved_later() {
    let mut run = Run::new();
    run.pass(10_000);
    run.pass(60_000);
    assert_eq!(run.count("incidents"), 0, "a quiet member syncs nothing");
    run.world.borrow_mut().hanging = vec!["incidents"];
    for text in ["first", "second"] {
        run.handle.report(setting_event(text));
        run.pass(2_000);
        assert!(run.handle.health().incidents.encode().contains(text));
        assert_eq!(run.count("incidents"), usize::from(text == "first"), "one write at a time");
    }
    run.world.borrow_mut().hanging.clear();
    run.pass(120_000);
    assert_eq!(run.count("incidents"), 1);
    // Writes to a full disk fail.
    run.world.borrow_mut().is_disk_full = true;
    run.handle.report(setting_event("third"));
    run.pass(60_000);
    assert!((5..=7).contains(&run.count("incidents")), "{}", run.count("incidents"));
}

#[test]
fn a_new_core_continues_the_incidents_and_the_history() {
    let mut run = Run::new();
    run.world.borrow_mut().sample.calls = 50;
    run.handle.report(setting_event("earlier"));
    run.pass(10_000);
    let restarted = Monitor::new(run.wiring.clone(), true);
    run.actor = SteppedActor::with_effects(Handle::new().1, restarted, run.world.clone());
    run.actor.unix_time_at_start = Duration::from_secs(10);
    run.pass(900);
    assert_eq!(run.count("observe"), 0, "a rule that panics runs only once a second");
    run.pass(20_000);
    let health = run.handle.health();
    let incidents = health.incidents.encode();
    assert!(incidents.contains("earlier") && !incidents.contains("crashed"), "{incidents}");
    let points = health.history.hour.points();
    let rates = points.iter().flatten().map(|point| point.requests_per_second);
    assert_eq!(Vec::from_iter(rates), [5.0, 0.0]);
}
