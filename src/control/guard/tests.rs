//! Runs the guard with a simulated clock, and with effects that can hang.

use std::{
    cell::RefCell,
    rc::Rc,
    time::{Duration, Instant},
};

use actd_kit::actor::{Environment, stepped::SteppedActor};
use actd_replica::raft::{self, CurrentState, RaftMailbox};
use actd_store::apply::{View, ViewCell};

use super::*;

const RESERVE: u64 = 100 << 20;

/// What the guard finds outside, and what it has done there.
#[derive(Default)]
struct World {
    free_bytes: u64,
    /// For each other member, whether its disk is full.
    others: Vec<bool>,
    serving: Vec<u64>,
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
        Observation { own_id: 1, members: members.collect(), ..Observation::default() }
    }
}

impl Environment<Guard> for Rc<RefCell<World>> {
    async fn run(&self, effect: Effect) -> Message {
        let (name, result) = match effect {
            Effect::ReadDisks => ("disks", Message::DisksRead(Some(self.borrow().disks()))),
            Effect::UpdateQueueDelay => ("queue delay", Message::NoResult),
            Effect::Observe => ("observe", Message::Observed(Box::new(self.borrow().observe()))),
            Effect::TryRead => ("read", Message::ReadTried(true)),
            Effect::AskMembers => ("ask", Message::MembersAnswered(self.borrow().serving.clone())),
            Effect::SendClientsAway(_) => ("send away", Message::NoResult),
            Effect::RaiseSpaceAlarm => ("alarm", Message::AlarmRaised(Ok(()))),
        };
        self.borrow_mut().started.push(name);
        let hangs = self.borrow().hanging.contains(&name);
        if hangs { std::future::pending().await } else { result }
    }
}

struct Run {
    actor: SteppedActor<Guard>,
    world: Rc<RefCell<World>>,
    handle: Arc<Handle>,
    raft_mailbox: RaftMailbox,
    raft_status: Arc<raft::Status>,
    now: Instant,
}

impl Run {
    /// The guard of one of three members has not had a turn yet.
    fn new(free_bytes: u64) -> Self {
        let (raft, raft_mailbox) = Mailbox::new("raft", 10, 1 << 20);
        let (handle, mailbox) = Handle::new();
        let handle = Arc::new(handle);
        let raft_status = Arc::new(raft::Status::default());
        let wiring = Wiring {
            member_id: 1,
            quota_bytes: None,
            election_timeout: Duration::from_secs(1),
            view: ViewCell::new(View::empty()),
            raft,
            raft_status: raft_status.clone(),
            handle: handle.clone(),
        };
        let world = World { free_bytes, others: vec![false; 2], serving: vec![2, 3], ..World::default() };
        let now = Instant::now();
        let guard = Guard::new(wiring, world.disks(), now);
        let world = Rc::new(RefCell::new(world));
        let actor = SteppedActor::with_effects(mailbox, guard, world.clone());
        Self { actor, world, handle, raft_mailbox, raft_status, now }
    }

    fn pass(&mut self, millis: u64) {
        self.world.borrow_mut().started.clear();
        self.now = self.actor.run_for(self.now, Duration::from_millis(millis));
    }

    /// Returns how often an effect was started in the last [`Self::pass`].
    fn count(&self, effect: &str) -> usize {
        self.world.borrow().started.iter().filter(|name| **name == effect).count()
    }

    /// Returns the last limit for log entries that raft has got since the previous call.
    fn entry_limit(&self) -> Option<Option<usize>> {
        let limit = |control| if let raft::Control::LimitEntries(bytes) = control { Some(bytes) } else { None };
        std::iter::from_fn(|| self.raft_mailbox.try_recv_control()).filter_map(limit).last()
    }

    fn service_after(&mut self, millis: u64) -> Service {
        self.pass(millis);
        self.handle.state().service
    }
}

#[test]
fn a_full_disk_is_protected_before_the_first_turn() {
    let run = Run::new(RESERVE - 1);
    assert!(run.handle.state().is_disk_full);
    assert_eq!(run.entry_limit(), Some(Some(0)));
}

#[test]
fn the_disk_guard_is_fast_while_all_other_effects_hang() {
    let mut run = Run::new(2 * RESERVE);
    run.world.borrow_mut().hanging = vec!["queue delay", "observe", "read", "ask", "alarm"];
    run.handle.report_exceeded_quota();
    run.pass(0);
    run.pass(600_000);
    assert_eq!((run.count("disks"), run.entry_limit()), (6_000, None));
    // Writes go on only when there is some more space than the reserve.
    for (free_bytes, limit) in [(RESERVE - 1, Some(0)), (RESERVE + 1, Some(0)), (2 * RESERVE, None)] {
        run.world.borrow_mut().free_bytes = free_bytes;
        run.pass(100);
        assert_eq!((run.handle.state().is_disk_full, run.entry_limit()), (limit.is_some(), Some(limit)));
    }
}

#[test]
fn entries_are_accepted_only_if_the_quorum_needs_this_member() {
    let mut run = Run::new(RESERVE - 1);
    for (others, is_needed) in [([false, false], false), ([false, true], true), ([false, false], false)] {
        run.world.borrow_mut().others = others.to_vec();
        run.pass(1_500);
        assert_eq!(run.entry_limit().flatten().map(|bytes| bytes > 0), Some(is_needed));
        assert_eq!(run.handle.state().lacks_space_quorum, is_needed);
    }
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

#[test]
fn a_disk_is_read_again_after_a_timeout() {
    let mut run = Run::new(RESERVE - 1);
    run.world.borrow_mut().hanging = vec!["disks"];
    run.pass(1_000);
    *run.world.borrow_mut() = World { free_bytes: 100 * RESERVE, ..World::default() };
    run.pass(60_000);
    assert!(!run.handle.state().is_disk_full);
}

#[test]
fn a_full_member_steps_aside_and_returns_when_it_has_caught_up() {
    let mut run = Run::new(0);
    run.pass(900);
    assert_eq!(run.count("ask"), 0, "the others may not know of their own trouble yet");
    assert_eq!(run.service_after(2_500), Service::Failing(DiskFault::Full));
    assert_eq!(run.service_after(100), Service::Aside(DiskFault::Full));
    assert_eq!(run.count("send away"), 1);
    run.world.borrow_mut().free_bytes = 100 * RESERVE;
    run.world.borrow_mut().hanging = vec!["read"];
    assert_eq!(run.service_after(60_000), Service::Aside(DiskFault::Full));
    run.world.borrow_mut().hanging.clear();
    assert_eq!(run.service_after(1_100), Service::Serving);
}

#[test]
fn a_member_is_aside_only_while_a_quorum_of_voters_serves_and_the_knob_allows_it() {
    type Change = fn(&Run);
    let changes: [(u64, Change); 5] = [
        (500, |run| run.world.borrow_mut().serving = vec![2, 9]),
        (2_500, |run| run.world.borrow_mut().hanging = vec!["ask"]),
        (1_500, |run| run.world.borrow_mut().others = vec![false; 3]),
        (1_500, |run| run.world.borrow_mut().others.clear()),
        (0, |run| _ = run.handle.sender.stats.knob("step_aside").set(0)),
    ];
    for (number, (millis, change)) in changes.into_iter().enumerate() {
        let mut run = Run::new(0);
        assert_eq!(run.service_after(5_000), Service::Aside(DiskFault::Full));
        change(&run);
        assert_eq!(run.service_after(millis), Service::Failing(DiskFault::Full), "change {number}");
    }
}

#[test]
fn a_disk_whose_syncs_take_two_seconds_sends_clients_away_if_reads_fail() {
    let mut run = Run::new(100 * RESERVE);
    run.world.borrow_mut().hanging = vec!["read"];
    let services = [true, false, true, false, true, false].map(|is_disk_stalled| {
        run.raft_status.update(&CurrentState { is_disk_stalled, ..run.raft_status.read() }, run.now);
        run.service_after(1_000)
    });
    assert_eq!(services[4..], [Service::Aside(DiskFault::Stalled); 2]);
}

#[test]
fn only_a_stalled_disk_together_with_failing_reads_sends_clients_away() {
    let aside = Service::Aside(DiskFault::Stalled);
    for (is_disk_stalled, hanging, service) in
        [(true, "", Service::Serving), (false, "read", Service::Serving), (true, "read", aside)]
    {
        let mut run = Run::new(100 * RESERVE);
        run.raft_status.update(&CurrentState { is_disk_stalled, ..run.raft_status.read() }, run.now);
        run.world.borrow_mut().hanging = vec![hanging];
        assert_ne!(run.service_after(3_400), aside);
        assert_eq!(run.service_after(100), service);
        assert_eq!(run.service_after(600_000), service);
    }
}
