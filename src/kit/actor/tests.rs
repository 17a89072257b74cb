//! Tests of mailboxes, of gates, and of actors on real threads.

use std::{
    sync::atomic::Ordering,
    time::{Duration, Instant},
};

use super::{gate::Usage, shell::Flow, *};
use crate::actor::tuning::ActorState;

#[derive(Debug, PartialEq)]
struct Work(usize);

impl Message for Work {
    const KINDS: &'static [&'static str] = &["even", "odd"];
    fn kind(&self) -> usize {
        self.0 % 2
    }
    fn bytes(&self) -> usize {
        10
    }
}

enum TestControl {
    Ping,
    Stop,
}

/// An actor that reports each message as a line of text.
struct Recorder(flume::Sender<String>);

impl Actor for Recorder {
    type Message = Work;
    type Control = TestControl;
    type Effect = NoEffect;

    fn on_message(&mut self, message: Work, _: &mut Turn<Self>) {
        let _ = self.0.send(message.0.to_string());
    }

    fn on_control(&mut self, message: TestControl, _: &mut Turn<Self>) -> Flow {
        let _ = self.0.send("control".into());
        if matches!(message, TestControl::Stop) { Flow::Stop } else { Flow::Continue }
    }
}

const TIMEOUT: Duration = Duration::from_secs(10);

fn with_arbiter(test: impl FnOnce(actix_rt::ArbiterHandle)) {
    let system = actix_rt::System::new();
    let arbiter = system.block_on(async { actix_rt::Arbiter::new() });
    test(arbiter.handle());
    arbiter.stop();
    arbiter.join().unwrap();
}

#[test]
fn an_actor_receives_messages_that_were_queued_before_it_started() {
    with_arbiter(|arbiter| {
        let (seen_tx, seen) = flume::unbounded();
        let (sender, mailbox) = Mailbox::new("recorder", 100, 10_000);
        for i in 0..20 {
            sender.try_send(Work(i)).unwrap();
        }
        sender.control(TestControl::Ping);
        shell::spawn(&arbiter, mailbox, (), || Recorder(seen_tx));
        let first: Vec<_> = (0..21).map(|_| seen.recv_timeout(TIMEOUT).unwrap()).collect();
        assert_eq!(first[0], "control");
        assert_eq!(first[1..], (0..20).map(|i| i.to_string()).collect::<Vec<_>>());
        sender.try_send(Work(99)).unwrap();
        assert_eq!(seen.recv_timeout(TIMEOUT).unwrap(), "99", "an idle actor wakes up");
    });
}

/// An actor that always has work. It reports its turns.
struct BusyActor(flume::Sender<()>);

impl Actor for BusyActor {
    type Message = Work;
    type Control = TestControl;
    type Effect = NoEffect;

    fn on_message(&mut self, _: Work, _: &mut Turn<Self>) {}

    fn on_control(&mut self, _: TestControl, _: &mut Turn<Self>) -> Flow {
        Flow::Continue
    }

    fn on_turn_end(&mut self, _: &mut Turn<Self>) {
        let _ = self.0.try_send(());
    }

    fn has_work(&self) -> bool {
        true
    }
}

#[test]
fn other_tasks_run_between_the_turns_of_a_busy_actor() {
    with_arbiter(|arbiter| {
        let (turn_tx, turns) = flume::bounded(1);
        let (_sender, mailbox) = Mailbox::new("busy", 1, 1);
        shell::spawn(&arbiter, mailbox, (), || BusyActor(turn_tx));
        turns.recv_timeout(TIMEOUT).expect("the actor has started");
        let (task_tx, task) = flume::bounded(1);
        arbiter.spawn(async move { task_tx.send(()).unwrap() });
        task.recv_timeout(TIMEOUT).expect("the task runs on the same thread");
    });
}

#[test]
fn full_lane_returns_the_message_and_counts_the_refusal() {
    let (sender, mailbox) = Mailbox::<Work, ()>::new("full", 2, 1000);
    sender.try_send(Work(1)).unwrap();
    sender.try_send(Work(2)).unwrap();
    let refused = sender.try_send(Work(3)).unwrap_err();
    assert_eq!(refused.0, Work(3));
    sender.stats.controls.capacity.store(3, Ordering::Relaxed);
    sender.try_send(Work(3)).expect("a new capacity applies at once");
    sender.stats.controls.capacity.store(100, Ordering::Relaxed);
    sender.stats.controls.capacity_bytes.store(30, Ordering::Relaxed);
    sender.try_send(Work(4)).expect_err("the limit of bytes applies as well");

    let now = sender.stats.snapshot(Instant::now());
    assert_eq!((now.depth, now.bytes, now.depth_max), (3, 30, 3));
    assert_eq!(now.refusals[..2], [("full", 1), ("full_bytes", 1)]);
    assert_eq!(mailbox.try_recv(), Some(Work(1)));
    assert_eq!(sender.stats.depth(), 2);
    drop(mailbox);
    assert!(sender.try_send(Work(5)).is_err(), "the mailbox is dropped");
}

#[test]
fn lane_below_its_limits_accepts_a_message_of_any_size() {
    let (sender, mailbox) = Mailbox::<Work, ()>::new("small", 0, 0);
    assert_eq!(sender.stats.room(), 1, "an empty lane is never full");
    sender.try_send(Work(1)).expect("the lane is empty");
    assert_eq!(sender.stats.room(), 0);
    sender.try_send(Work(2)).expect_err("the lane is full");
    sender.send_unlimited(Work(2)).expect("the limits do not apply");
    sender.stats.controls.capacity.store(3, Ordering::Relaxed);
    sender.stats.controls.capacity_bytes.store(21, Ordering::Relaxed);
    assert_eq!(sender.stats.room(), 1);
    sender.try_send(Work(3)).expect("one byte is free");
    assert_eq!((1..=3).map(|n| mailbox.try_recv() == Some(Work(n))).collect::<Vec<_>>(), [true; 3]);
}

#[test]
fn waiting_sender_is_woken_once_when_half_of_the_lane_is_free() {
    let (upstream, upstream_mailbox) = Mailbox::<Work, ()>::new("upstream", 1, 10);
    let (sender, mut mailbox) = Mailbox::<Work, ()>::new("full", 4, 1_000);
    mailbox.wake_when_free(&upstream);
    let is_woken = || upstream_mailbox.waker.scheduled.swap(false, Ordering::Relaxed);
    let fill = || while sender.try_send(Work(0)).is_ok() {};
    fill();
    while mailbox.try_recv().is_some() {}
    assert!(!is_woken(), "no sender waits yet");
    fill();
    assert_eq!(sender.stats.room(), 0);
    let woken: Vec<bool> = (0..4).map(|_| mailbox.try_recv().is_some() && is_woken()).collect();
    assert_eq!(woken, [false, true, false, false]);
}

#[test]
fn queued_messages_are_dropped_with_the_mailbox() {
    struct Question(#[allow(dead_code)] std::sync::mpsc::SyncSender<()>);
    impl Message for Question {
        const KINDS: &'static [&'static str] = &["question"];
    }
    // The mailbox of raft has the channel without a lock.
    for name in ["ended", "raft"] {
        let (sender, mailbox) = Mailbox::<Question, Question>::new(name, 1, 1);
        let (reply, answer) = std::sync::mpsc::sync_channel(1);
        sender.try_send(Question(reply.clone())).unwrap_or_else(|_| panic!("the lane is empty"));
        sender.control(Question(reply.clone()));
        drop(mailbox);
        assert!(!sender.control(Question(reply)));
        assert_eq!(
            answer.try_recv(),
            Err(std::sync::mpsc::TryRecvError::Disconnected),
            "the caller gets an error at once"
        );
    }
}

#[tokio::test]
async fn a_task_is_woken_by_both_lanes() {
    let (sender, mut mailbox) = Mailbox::<Work, ()>::new("task", 1, 1);
    let sending = std::thread::spawn(move || {
        (0..1_000).for_each(|n| sender.send_unlimited(Work(n)).unwrap());
        assert!(sender.control(()));
    });
    let received = async {
        let (mut count, mut has_control) = (0, false);
        while count < 1_000 || !has_control {
            if let Some(work) = mailbox.recv().await {
                assert_eq!(work, Work(count));
                count += 1;
            }
            has_control |= mailbox.try_recv_control().is_some();
        }
    };
    tokio::time::timeout(TIMEOUT, received).await.expect("the task is woken");
    sending.join().unwrap();
}

#[test]
fn a_paused_task_is_woken_but_gets_no_data() {
    use futures_util::FutureExt;
    let (sender, mut mailbox) = Mailbox::<Work, ()>::new("task", 1, 1);
    sender.stats.set_state(ActorState::Paused);
    sender.try_send(Work(1)).unwrap();
    assert_eq!(mailbox.recv().now_or_never(), Some(None));
    assert_eq!(mailbox.recv().now_or_never(), None);
    sender.stats.set_state(ActorState::Running);
    assert_eq!(mailbox.recv().now_or_never(), Some(Some(Work(1))));
}

#[test]
fn paused_actor_serves_only_its_control_lane() {
    with_arbiter(|arbiter| {
        let (seen_tx, seen) = flume::unbounded();
        let (sender, mailbox) = Mailbox::new("paused", 100, 10_000);
        sender.stats.set_state(ActorState::Paused);
        shell::spawn(&arbiter, mailbox, (), || Recorder(seen_tx));
        sender.try_send(Work(1)).unwrap();
        sender.control(TestControl::Ping);
        assert_eq!(seen.recv_timeout(TIMEOUT).unwrap(), "control");
        assert_eq!(sender.stats.depth(), 1);
        let age_after = |secs| sender.stats.snapshot(Instant::now() + Duration::from_secs(secs)).oldest_age_seconds;
        assert!((60.0..90.0).contains(&age_after(60)), "{}", age_after(60));
        sender.stats.set_state(ActorState::Running);
        sender.wake();
        assert_eq!(seen.recv_timeout(TIMEOUT).unwrap(), "1");
    });
}

#[test]
fn times_are_recorded_for_each_kind_of_message() {
    with_arbiter(|arbiter| {
        let (seen_tx, seen) = flume::unbounded();
        let (sender, mailbox) = Mailbox::new("counted", 1000, 100_000);
        shell::spawn(&arbiter, mailbox, (), || Recorder(seen_tx));
        for i in 0..100 {
            sender.try_send(Work(i)).unwrap();
        }
        for _ in 0..100 {
            seen.recv_timeout(TIMEOUT).unwrap();
        }
        let deadline = Instant::now() + TIMEOUT;
        let snapshot = loop {
            let s = sender.stats.snapshot(Instant::now());
            if s.current_message_kind.is_none() && s.messages == 100 {
                break s;
            }
            assert!(Instant::now() < deadline, "the turn never ended: {s:?}");
            std::thread::yield_now();
        };
        assert_eq!(snapshot.kinds[0].service_times.counts().total(), 50);
        assert_eq!(snapshot.kinds[1].wait_times.counts().total(), 50);
        assert!(snapshot.batches > 0);
    });
}

#[test]
fn stopped_actor_rejects_messages() {
    with_arbiter(|arbiter| {
        let (seen_tx, seen) = flume::unbounded();
        let (sender, mailbox) = Mailbox::new("stopped", 100, 10_000);
        shell::spawn(&arbiter, mailbox, (), || Recorder(seen_tx));
        sender.control(TestControl::Stop);
        sender.control(TestControl::Ping);
        assert_eq!(seen.recv_timeout(TIMEOUT).unwrap(), "control");
        assert!(seen.recv_timeout(TIMEOUT).is_err(), "the core is dropped when the actor stops");
        assert!(sender.try_send(Work(1)).is_err());
    });
}

#[test]
fn permits_are_released_on_drop_and_granted_in_arrival_order() {
    let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
    runtime.block_on(async {
        let gate = Gate::new("gate", 2, 100);
        let a = gate.enter(60).await;
        assert!(gate.try_enter(60).is_none(), "only 40 bytes are free");
        assert_eq!(gate.slot_usage(), Usage { used: 1, max: 2 }, "a failed attempt must not take a slot");
        let waiter = tokio::spawn({
            let gate = gate.clone();
            async move { gate.enter(1_000).await }
        });
        tokio::task::yield_now().await;
        assert!(gate.try_enter(1).is_none(), "a new caller does not overtake one that waits");
        assert_eq!(gate.waiting(), 1);
        drop(a);
        let mut b = waiter.await.unwrap();
        assert_eq!(gate.waiting(), 0);
        assert_eq!(
            gate.byte_usage(),
            Usage { used: 1_000, max: 100 },
            "a request larger than the gate is admitted alone"
        );
        assert!(gate.try_enter(1).is_none());
        b.shrink_to(2_000);
        b.shrink_to(30);
        assert_eq!(gate.byte_usage(), Usage { used: 30, max: 100 });
        drop(b);
        assert_eq!(
            (gate.slot_usage(), gate.byte_usage(), gate.total_waits()),
            (Usage { used: 0, max: 2 }, Usage { used: 0, max: 100 }, 1)
        );
    });
}

/// Polls each future once. All of them are calls to a full gate, so they queue in this order.
fn queue_callers<F: Future>(futures: &mut [std::pin::Pin<Box<F>>]) {
    let mut context = std::task::Context::from_waker(std::task::Waker::noop());
    for future in futures {
        assert!(future.as_mut().poll(&mut context).is_pending(), "the gate is full");
    }
}

/// A client with one connection, which has the id `connection`.
fn client(connection: u64) -> Source {
    Source { owner: connection, connection, ..Source::MEMBER }
}

#[tokio::test]
async fn owners_take_turns_at_a_full_gate() {
    let gate = Gate::new("gate", 1, 100);
    let held = gate.enter(1).await;
    let order = std::sync::Mutex::new(Vec::new());
    let mut callers: Vec<_> = [7, 7, 7, 7, 3, 3, 9]
        .map(|connection| {
            let (gate, order) = (&gate, &order);
            Box::pin(async move {
                let _permit = gate.enter_from(client(connection), 1).await;
                order.lock().unwrap().push(connection);
            })
        })
        .into();
    queue_callers(&mut callers);
    drop(held);
    futures_util::future::join_all(callers).await;
    assert_eq!(*order.lock().unwrap(), [3, 7, 9, 3, 7, 7, 7]);
}

#[tokio::test]
async fn a_cancelled_caller_lets_smaller_requests_pass() {
    let gate = Gate::new("gate", 10, 10);
    let _held = gate.enter(5).await;
    let mut callers: Vec<_> = [8, 2].map(|bytes| Box::pin(gate.enter(bytes))).into();
    queue_callers(&mut callers);
    drop(callers.remove(0));
    callers.remove(0).await;
}

#[tokio::test]
async fn clients_and_the_member_itself_take_turns_at_a_full_gate() {
    let gate = Gate::new("gate", 1, 100);
    let held = gate.enter(1).await;
    let order = std::sync::Mutex::new(String::new());
    // The letters are connections of clients, and `0` is the member itself.
    let mut callers: Vec<_> = "aaabbb0000"
        .chars()
        .map(|name| {
            let (gate, order) = (&gate, &order);
            Box::pin(async move {
                let _permit = gate.enter_from(if name == '0' { Source::MEMBER } else { client(name.into()) }, 1).await;
                order.lock().unwrap().push(name);
            })
        })
        .collect();
    queue_callers(&mut callers);
    drop(held);
    futures_util::future::join_all(callers).await;
    assert_eq!(*order.lock().unwrap(), "a0b0a0b0ab");
}

#[test]
#[cfg(debug_assertions)]
#[should_panic(expected = "this thread must not lock the gate test")]
fn releasing_a_permit_can_be_forbidden() {
    let gate = Gate::new("test", 2, 2);
    let _rule = gate::forbid_locks();
    let _released_by_the_panic = gate.try_enter(1);
    drop(gate.try_enter(1));
}

#[tokio::test]
async fn cancelled_callers_leave_the_queue() {
    let gate = Gate::new("gate", 1, 100);
    let held = gate.enter(1).await;
    let mut callers: Vec<_> = (0..10).map(|connection| Box::pin(gate.enter_from(client(connection), 1))).collect();
    queue_callers(&mut callers);
    assert_eq!(gate.waiting(), 10);
    callers.truncate(1);
    assert!(gate.waiting() <= 2, "{} callers still count as waiting", gate.waiting());
    drop(held);
    // The gate has admitted the remaining caller, but this caller is dropped before it is polled again.
    drop(callers);
    assert_eq!(
        (gate.slot_usage(), gate.byte_usage(), gate.waiting()),
        (Usage { used: 0, max: 1 }, Usage { used: 0, max: 100 }, 0)
    );
}

#[tokio::test]
async fn gate_can_be_resized_while_callers_wait() {
    let gate = Gate::new("gate", 1, 10);
    let held = gate.enter(5).await;
    let mut callers: Vec<_> = (0..3).map(|_| Box::pin(gate.enter(5))).collect();
    queue_callers(&mut callers);
    gate.resize(3, 15);
    let permits = futures_util::future::join_all(callers.drain(..2)).await;
    assert_eq!(
        (gate.slot_usage(), gate.byte_usage(), gate.waiting()),
        (Usage { used: 3, max: 3 }, Usage { used: 15, max: 15 }, 1)
    );
    gate.resize(1, 10);
    drop((held, permits));
    callers.remove(0).await;
    assert_eq!(gate.slot_usage(), Usage { used: 0, max: 1 });
}

#[tokio::test]
async fn blocking_work_keeps_its_slot_if_the_caller_is_dropped() {
    let gate = Gate::new("test", 1, 1);
    let (started_tx, started) = tokio::sync::oneshot::channel();
    let (unblock, blocked) = std::sync::mpsc::channel::<()>();
    let work = gate.run_blocking(move || {
        started_tx.send(()).unwrap();
        let _ = blocked.recv();
    });
    tokio::select! {
        _ = work => panic!("the work is blocked"),
        started = started => started.unwrap(),
    }
    assert_eq!(gate.slot_usage(), Usage { used: 1, max: 1 });
    drop(unblock);
    assert_eq!(gate.run_blocking(|| 7).await.unwrap(), 7, "the next call runs after the first has ended");
}

#[test]
fn watchdog_finds_a_hanging_actor() {
    let registry = Registry::default();
    let (sender, _mailbox) = Mailbox::<Work, ()>::new("slow", 1, 100);
    registry.add_actor(&sender.stats, || {});
    let now = Instant::now();
    assert!(watchdog::hanging_actors(&registry, now).is_empty());
    sender.stats.record_turn_start(now);
    sender.stats.record_message_start(1, now);
    let hanging = watchdog::hanging_actors(&registry, now + Duration::from_secs(5));
    assert_eq!((hanging[0].name, hanging[0].message_kind), ("slow", "odd"));
}

/// Runs `task` in a new process and returns the exit code. `test` is the name of the calling test. The new process
/// executes only this test, which then calls this function again.
fn exit_code_of(test: &str, task: impl Future<Output = ()>) -> Option<i32> {
    const CHILD: &str = "ACTOR_TEST_CHILD";
    if std::env::var_os(CHILD).is_some() {
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        runtime.block_on(task);
        std::process::exit(0);
    }
    let mut child = std::process::Command::new(std::env::current_exe().unwrap());
    let name = format!("actor::tests::{test}");
    let output = child.args(["--exact", &name]).env(CHILD, "1").output().unwrap();
    output.status.code()
}

#[test]
fn panic_in_a_guarded_task_ends_the_process() {
    let code = exit_code_of("panic_in_a_guarded_task_ends_the_process", async {
        let task = super::spawn_task(async {
            tokio::task::yield_now().await;
            panic!("on purpose");
        });
        let _: Result<(), _> = task.await;
    });
    assert_eq!(code, Some(2));
}

#[test]
fn panic_in_a_guarded_thread_ends_the_process() {
    let code = exit_code_of("panic_in_a_guarded_thread_ends_the_process", async {
        let work = super::shell::exit_on_thread_panic("test", || panic!("on purpose"));
        let _: Result<(), _> = tokio::task::spawn_blocking(work).await;
    });
    assert_eq!(code, Some(2));
}

/// An actor that needs 1 ms for each message, which is the time limit of a whole turn. Counts its messages.
struct SlowActor(usize);

impl Actor for SlowActor {
    type Message = Work;
    type Control = TestControl;
    type Effect = NoEffect;

    fn on_message(&mut self, _: Work, _: &mut Turn<Self>) {
        let began = Instant::now();
        while began.elapsed() < Duration::from_millis(1) {
            std::hint::spin_loop();
        }
        self.0 += 1;
    }

    fn on_control(&mut self, _: TestControl, _: &mut Turn<Self>) -> Flow {
        Flow::Continue
    }
}

#[test]
fn stepped_turn_has_no_time_limit() {
    let (sender, mailbox) = Mailbox::new("slow", 100, 10_000);
    (0..50).for_each(|n| sender.try_send(Work(n)).unwrap());
    let mut stepped = stepped::SteppedActor::new(mailbox, SlowActor(0));
    stepped.turn(Instant::now());
    assert_eq!(stepped.core().0, 50, "a stepped turn must handle all messages");
}
