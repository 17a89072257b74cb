//! Tests of timers, notices and effects, on a real thread and with a simulated clock.

use std::sync::atomic::Ordering;

use tokio::sync::oneshot;

use super::*;
use crate::actor::{Mailbox, Message, Sender, shell, shell::Flow, stepped::SteppedActor, tuning::ActorState};

const MS: Duration = Duration::from_millis(1);
const LONG: Duration = Duration::from_secs(20);

/// The actor reports the text of each message. The number is its kind.
struct Text(usize, &'static str);

impl Message for Text {
    const KINDS: &'static [&'static str] = &["first", "second", "busy"];

    fn kind(&self) -> usize {
        self.0
    }
}

type Script = Box<dyn FnOnce(&mut Turn<Scripted>) + Send>;
/// An effect ends with the text that the test sends, and panics if the test drops the sender.
type Effect = oneshot::Receiver<&'static str>;

struct Scripted {
    seen: flume::Sender<&'static str>,
    own_mailbox: Sender<Text, Script>,
}

impl Actor for Scripted {
    type Message = Text;
    type Control = Script;
    type Effect = Effect;
    const EFFECTS_MAX: usize = 1;

    fn on_start(&mut self, _: &mut Turn<Self>) {
        let _ = self.seen.send("start");
    }

    fn on_message(&mut self, message: Text, _: &mut Turn<Self>) {
        match message {
            Text(2, _) => drop(self.own_mailbox.send_unlimited(message)),
            Text(_, text) => drop(self.seen.send(text)),
        }
    }

    fn on_control(&mut self, script: Script, turn: &mut Turn<Self>) -> Flow {
        script(turn);
        Flow::Continue
    }
}

struct Effects;

impl Environment<Scripted> for Effects {
    async fn run(&self, effect: Effect) -> Text {
        Text(0, effect.await.unwrap())
    }
}

/// Runs a restartable actor on a thread. `test` gets its sender, and a function that waits for its next report.
fn on_thread(test: impl FnOnce(&Sender<Text, Script>, &dyn Fn() -> &'static str)) {
    let system = actix_rt::System::new();
    let arbiter = system.block_on(async { actix_rt::Arbiter::new() });
    let ((seen, reports), (sender, mailbox)) = (flume::unbounded(), Mailbox::new("scripted", 10, 10));
    let own_mailbox = sender.clone();
    let make = move || Scripted { seen: seen.clone(), own_mailbox: own_mailbox.clone() };
    shell::spawn_shell(&arbiter.handle(), mailbox, Effects, || (make(), Some(Box::new(make))));
    let next = || reports.recv_timeout(LONG).unwrap();
    assert_eq!(next(), "start");
    test(&sender, &next);
    arbiter.stop();
    arbiter.join().unwrap();
}

#[test]
fn each_request_ends_in_one_message_even_while_the_actor_is_busy() {
    on_thread(|sender, next| {
        sender.stats.controls.batch_max.store(1, Ordering::Relaxed);
        assert!(sender.try_send(Text(2, "")).is_ok());
        sender.control(Box::new(|turn| {
            turn.after(MS, Text(0, "replaced"));
            turn.after(5 * MS, Text(0, "timer"));
        }));
        assert_eq!(next(), "timer");
        sender.control(Box::new(|turn| turn.at_next_tick(MS, Text(0, "tick"))));
        assert_eq!(next(), "tick");

        let (change, changed) = oneshot::channel();
        sender.control(Box::new(|turn| turn.when(changed, Text(1, "notice"))));
        change.send(()).unwrap();
        assert_eq!(next(), "notice");

        let ((first, slow), (second, fast)) = (oneshot::channel(), oneshot::channel());
        second.send("above the limit").unwrap();
        sender.control(Box::new(|turn| {
            turn.run(slow, LONG, Text(0, "first timeout"));
            turn.run(fast, 5 * MS, Text(0, "second timeout"));
        }));
        assert_eq!(next(), "second timeout");
        first.send("result").unwrap();
        assert_eq!(next(), "result");
    });
}

#[test]
fn a_restarted_core_gets_no_results_of_the_old_one() {
    on_thread(|sender, next| {
        let (result, effect) = oneshot::channel();
        let (begun, has_begun) = flume::bounded(1);
        sender.control(Box::new(move |turn| {
            turn.run(effect, LONG, Text(0, "timeout"));
            turn.when(async move { begun.send(()) }.then(|_| std::future::pending::<()>()), Text(1, "notice"));
        }));
        has_begun.recv_timeout(LONG).unwrap();
        sender.control(Box::new(|_| panic!("a defect in the core")));
        assert_eq!(next(), "start");
        result.send("old result").unwrap();

        // This effect waits for the old one, and then panics.
        sender.control(Box::new(|turn| turn.run(oneshot::channel().1, LONG, Text(0, "timeout"))));
        assert_eq!(next(), "start");
        assert_eq!(sender.stats.snapshot(Instant::now()).restarts, 2);
    });
}

#[test]
fn a_stepped_actor_follows_the_clock_of_its_caller() {
    let ((seen, reports), (sender, mailbox)) = (flume::unbounded(), Mailbox::new("scripted", 10, 10));
    let mut actor = SteppedActor::with_effects(mailbox, Scripted { seen, own_mailbox: sender.clone() }, Effects);
    let start = Instant::now();
    let mut run_at = |ms: u32| {
        actor.turn(start + ms * MS);
        while actor.is_due() {
            actor.turn(start + ms * MS);
        }
        (reports.drain().collect::<Vec<_>>(), actor.next_deadline().map(|deadline| (deadline - start).as_millis()))
    };
    assert_eq!(run_at(0), (vec!["start"], None));

    let ((_never, hanging), (result, waiting)) = (oneshot::channel(), oneshot::channel());
    sender.control(Box::new(|turn| {
        turn.after(MS, Text(0, "replaced"));
        turn.at_next_tick(10 * MS, Text(0, "tick"));
        turn.run(hanging, 20 * MS, Text(0, "timeout"));
        turn.run(waiting, 50 * MS, Text(0, "second timeout"));
    }));
    result.send("result").unwrap();
    assert_eq!(run_at(3), (vec![], Some(10)));
    sender.stats.set_state(ActorState::Paused);
    assert_eq!(run_at(10), (vec![], Some(23)));
    sender.stats.set_state(ActorState::Running);
    assert_eq!(run_at(23), (vec!["tick", "timeout", "result"], None));
}

#[tokio::test]
async fn a_job_does_not_overtake_one_that_has_timed_out() {
    let (worker, (release, released)) = (crate::actor::Worker::default(), flume::bounded::<()>(0));
    assert!(tokio::time::timeout(MS, worker.run(move || released.recv())).await.is_err());
    assert!(tokio::time::timeout(10 * MS, worker.run(|| ())).await.is_err());
    drop(release);
    assert_eq!(worker.run(|| 7).await, 7);
}
