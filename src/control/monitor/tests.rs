//! Runs the monitor with a simulated clock, and with effects that can hang.

use std::{
    cell::RefCell,
    rc::Rc,
    time::{Duration, Instant},
};

use actd_kit::actor::{Environment, Inbox, stepped::SteppedActor, tuning::ActorState};
use actd_replica::raft::{self, Inspection, RaftInbox};
use actd_store::apply::{View, ViewCell};

use super::{
    load::Sample,
    problems::{MemberObservation, Observation},
    *,
};

const RESERVE: u64 = 100 << 20;

/// What the monitor finds outside, and what it has done there.
#[derive(Default)]
struct World {
    free_bytes: u64,
    sample: Sample,
    /// For each other member, whether its disk is full.
    others: Vec<bool>,
    /// The effects that never end.
    hanging: Vec<&'static str>,
    started: Vec<&'static str>,
}

impl World {
    fn disks(&self) -> Vec<DiskObservation> {
        let space = actd_kit::disk::Space { free_bytes: self.free_bytes, ..Default::default() };
        vec![DiskObservation { path: "data".to_owned(), space, reserve_bytes: RESERVE }]
    }

    fn observe(&self) -> Observation {
        let member =
            |(id, is_disk_full)| MemberObservation { id, is_connected: true, is_disk_full, ..Default::default() };
        let members = (1..).zip([false].into_iter().chain(self.others.clone())).map(member);
        Observation { members: members.collect(), ..Observation::default() }
    }

    /// Returns `None` if the effect hangs.
    fn start(&mut self, effect: Effect) -> Option<Message> {
        let (name, result) = match effect {
            Effect::InspectRaft => ("inspect", Message::RaftInspected(Some(Inspection::default()))),
            Effect::SampleLoad => ("sample", Message::LoadSampled(Some(self.sample.clone()))),
            Effect::Observe => ("observe", Message::Observed(Box::new(self.observe()))),
            Effect::ReadDisks => ("disks", Message::DisksRead(Some(self.disks()))),
            Effect::MeasurePeriod(_) => {
                ("period", Message::PeriodMeasured(Period { calls: self.sample.calls, ..Period::default() }))
            }
            Effect::SaveHistory(history) => ("save", Message::HistorySaved(history.unsaved())),
            Effect::SaveIncidents(_) => ("incidents", Message::IncidentsSaved(self.free_bytes > 0)),
            Effect::RaiseSpaceAlarm => ("alarm", Message::AlarmRaised(Ok(()))),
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
    raft_inbox: RaftInbox,
    now: Instant,
}

impl Run {
    /// The monitor has not had a turn yet.
    fn new(free_bytes: u64) -> Self {
        let (raft, raft_inbox) = Inbox::new("raft", 10, 1 << 20);
        let (handle, inbox) = Handle::new();
        let (handle, now) = (Arc::new(handle), Instant::now());
        let wiring = Wiring {
            member_id: 1,
            name: "a".to_owned(),
            quota_bytes: None,
            view: ViewCell::new(View::empty()),
            raft,
            raft_status: Arc::default(),
            handle: handle.clone(),
        };
        let world = Rc::new(RefCell::new(World { free_bytes, ..World::default() }));
        let monitor = Monitor::new(wiring, Default::default(), world.borrow().disks(), now, Duration::ZERO);
        let actor = SteppedActor::with_effects(inbox, monitor, world.clone());
        Self { actor, world, handle, raft_inbox, now }
    }

    fn pass(&mut self, millis: u64) {
        let end = self.now + Duration::from_millis(millis);
        self.world.borrow_mut().started.clear();
        loop {
            self.actor.turn(self.now);
            if !self.actor.is_due() {
                let Some(next) = self.actor.next_deadline().filter(|next| *next <= end) else { break };
                self.now = next;
            }
        }
        self.now = end;
    }

    /// Returns how often an effect was started in the last [`Self::pass`].
    fn count(&self, effect: &str) -> usize {
        self.world.borrow().started.iter().filter(|name| **name == effect).count()
    }

    /// Returns the last limit for log entries that raft has got since the previous call.
    fn entry_limit(&self) -> Option<Option<usize>> {
        let limit = |control| if let raft::Control::LimitEntries(bytes) = control { Some(bytes) } else { None };
        std::iter::from_fn(|| self.raft_inbox.try_recv_control()).filter_map(limit).last()
    }

    fn has_problem(&self, id: &str) -> bool {
        self.handle.health().problems.iter().any(|problem| problem.id == id)
    }
}

#[test]
fn a_full_disk_is_protected_before_the_first_turn() {
    let run = Run::new(RESERVE - 1);
    assert!(run.handle.health().is_disk_full);
    assert_eq!(run.entry_limit(), Some(Some(0)));
}

#[test]
fn the_disk_guard_is_fast_while_all_other_effects_hang() {
    let mut run = Run::new(2 * RESERVE);
    run.world.borrow_mut().hanging =
        vec!["inspect", "sample", "observe", "period", "save", "incidents", "alarm", "other"];
    run.handle.report_exceeded_quota();
    run.pass(0);
    run.pass(600_000);
    assert_eq!((run.count("disks"), run.entry_limit()), (6_000, None));
    // Writes go on only when there is some more space than the reserve.
    for (free_bytes, limit) in [(RESERVE - 1, Some(0)), (RESERVE + 1, Some(0)), (2 * RESERVE, None)] {
        run.world.borrow_mut().free_bytes = free_bytes;
        run.pass(100);
        assert_eq!((run.handle.health().is_disk_full, run.entry_limit()), (limit.is_some(), Some(limit)));
    }
}

#[test]
fn entries_are_accepted_only_if_the_quorum_needs_this_member() {
    let mut run = Run::new(RESERVE - 1);
    for (others, is_needed) in [([false, false], false), ([false, true], true), ([false, false], false)] {
        run.world.borrow_mut().others = others.to_vec();
        run.pass(1_500);
        assert_eq!(run.entry_limit().flatten().map(|bytes| bytes > 0), Some(is_needed));
        assert_eq!(run.handle.health().lacks_space_quorum, is_needed);
    }
}

#[test]
fn problems_are_found_while_raft_and_the_disk_do_not_respond() {
    let mut run = Run::new(RESERVE - 1);
    run.world.borrow_mut().hanging = vec!["inspect", "disks", "save", "other"];
    run.pass(100_000);
    run.world.borrow_mut().sample.actors = vec![("wal", 0, ActorState::Paused)];
    run.handle
        .set_membership_problems(vec![(&actd_client::admin::problems::CLUSTER_SPLIT, "another cluster".to_owned())]);
    run.pass(1_100);
    assert!(["disk_full", "writes_paused", "cluster_split"].iter().all(|id| run.has_problem(id)));
    assert_eq!(run.handle.health().reported_problems(), ["writes_paused"]);

    run.world.borrow_mut().hanging.clear();
    run.world.borrow_mut().free_bytes = 100 * RESERVE;
    run.pass(60_000);
    assert!(!run.has_problem("disk_full"), "the disk is read again after the timeout");
}

#[test]
fn only_a_busy_member_is_sampled_ten_times_a_second() {
    let mut run = Run::new(100 * RESERVE);
    for (waiting, samples) in [(0, 10), (5, 100), (0, 10)] {
        run.world.borrow_mut().sample.actors = vec![("wal", waiting, ActorState::Running)];
        run.pass(3_000);
        run.pass(10_000);
        assert_eq!(["sample", "observe", "disks"].map(|effect| run.count(effect)), [samples, 10, 10]);
    }
}

#[test]
fn the_history_grows_while_its_file_hangs_and_is_saved_later() {
    let mut run = Run::new(100 * RESERVE);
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

#[test]
fn incidents_are_known_while_their_file_hangs_and_are_saved_later() {
    let mut run = Run::new(100 * RESERVE);
    run.pass(10_000);
    run.pass(60_000);
    assert_eq!(run.count("incidents"), 0, "a quiet member syncs nothing");
    run.world.borrow_mut().hanging = vec!["incidents"];
    for text in ["first", "second"] {
        run.handle.report(incidents::Event::Setting { text: text.to_owned(), public_text: String::new() });
        run.pass(2_000);
        assert!(run.handle.health().incidents.encode().contains(text));
        assert_eq!(run.count("incidents"), usize::from(text == "first"), "one write at a time");
    }
    run.world.borrow_mut().hanging.clear();
    run.pass(120_000);
    assert_eq!(run.count("incidents"), 1);
    // Writes to a full disk fail.
    run.world.borrow_mut().free_bytes = 0;
    run.pass(60_000);
    assert!((5..=7).contains(&run.count("incidents")), "{}", run.count("incidents"));
}

#[test]
fn one_space_alarm_is_proposed_at_a_time() {
    let mut run = Run::new(100 * RESERVE);
    run.world.borrow_mut().hanging = vec!["alarm"];
    for (millis, alarms) in [(0, 1), (1_000, 0), (120_000, 0), (0, 1)] {
        (0..3).for_each(|_| run.handle.report_exceeded_quota());
        run.pass(millis);
        assert_eq!(run.count("alarm"), alarms);
    }
}
