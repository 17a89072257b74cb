//! Runs the core of an actor on a thread. The actor handles its messages in batches called turns.

use std::{
    any::type_name,
    panic::{self, AssertUnwindSafe},
    sync::atomic::Ordering,
    time::{Duration, Instant},
};

use actix::{ActorContext, AsyncContext, Context, Handler};
use tokio::task::JoinHandle;

use super::{
    Inbox, Message,
    inbox::{Queued, WakeUp},
};

/// The core of an actor.
pub trait Actor: Unpin + 'static {
    type Message: Message;
    type Control: Send + 'static;

    /// Processes one message of the data lane.
    fn on_message(&mut self, message: Self::Message, turn: &Turn);

    /// Processes one message of the control lane. Each turn processes the queued control messages first.
    fn on_control(&mut self, message: Self::Control, turn: &Turn) -> Flow;

    /// Called at the end of every turn, even if it had no messages. For work that is cheaper when it is done once per
    /// turn instead of once per message.
    fn on_turn_end(&mut self, turn: &Turn);

    /// Returns true to request another turn even if no message arrives.
    fn has_work(&self) -> bool {
        false
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Flow {
    Continue,
    /// Stops the actor after this turn. [`Actor::on_turn_end`] is still called. Queued messages are dropped.
    Stop,
}

/// Information about the current turn, which the core receives with each call.
#[derive(Clone, Copy, Debug)]
pub struct Turn {
    /// Time at which the turn began. Cores use this time because they must not read the clock.
    pub now: Instant,
}

/// Starts an actor on the thread `arbiter`. A panic of the actor ends the process, so that nothing is acknowledged
/// afterwards.
pub fn spawn<A, F>(arbiter: &actix_rt::ArbiterHandle, inbox: Inbox<A::Message, A::Control>, make: F)
where
    A: Actor,
    F: FnOnce() -> A + Send + 'static,
{
    spawn_shell(arbiter, inbox, || (make(), None));
}

/// Like [`spawn`], but a panic does not end the process. Instead, `make` creates a new core, which continues with the
/// next message.
pub fn spawn_restartable<A, F>(arbiter: &actix_rt::ArbiterHandle, inbox: Inbox<A::Message, A::Control>, make: F)
where
    A: Actor,
    F: Fn() -> A + Send + 'static,
{
    spawn_shell(arbiter, inbox, || (make(), Some(Box::new(make))));
}

type MakeCore<A> = Box<dyn Fn() -> A + Send>;

fn spawn_shell<A: Actor>(
    arbiter: &actix_rt::ArbiterHandle,
    inbox: Inbox<A::Message, A::Control>,
    make: impl FnOnce() -> (A, Option<MakeCore<A>>) + Send + 'static,
) {
    let waker = inbox.waker.clone();
    let shell = move |_: &mut Context<Shell<A>>| {
        let (core, make_after_panic) = make();
        Shell { inbox, core, make_after_panic }
    };
    let addr = <Shell<A> as actix::Actor>::start_in_arbiter(arbiter, shell);
    // Messages that were queued before this point could not wake the actor, so wake it now.
    let _ = waker.target.set(addr.recipient());
    waker.scheduled.store(false, Ordering::Release);
    waker.wake();
}

struct Shell<A: Actor> {
    /// This field comes before `core`, so it is dropped first. New messages are then rejected before the core is gone.
    inbox: Inbox<A::Message, A::Control>,
    core: A,
    /// Creates a new core after a panic. If this is `None`, a panic ends the process.
    make_after_panic: Option<MakeCore<A>>,
}

impl<A: Actor> actix::Actor for Shell<A> {
    type Context = Context<Self>;
}

impl<A: Actor> Handler<WakeUp> for Shell<A> {
    type Result = ();

    fn handle(&mut self, _: WakeUp, ctx: &mut Context<Self>) {
        // Clear the flag before reading the lanes. A message that arrives later then causes a new wake-up.
        let scheduled = &self.inbox.waker.clone().scheduled;
        scheduled.store(false, Ordering::Release);
        match self.guarded_turn() {
            AfterTurn::Stop => return ctx.stop(),
            AfterTurn::Again if !scheduled.swap(true, Ordering::AcqRel) => ctx.notify(WakeUp),
            AfterTurn::Again | AfterTurn::Wait => {}
        }
        if scheduled.load(Ordering::Acquire) {
            // actix would start the next turn at once. So a busy actor must yield, or nothing else would run on its
            // thread.
            ctx.wait(actix::fut::wrap_future(tokio::task::yield_now()));
        }
    }
}

/// What the shell does after a turn.
enum AfterTurn {
    Stop,
    /// Starts another turn, after other tasks on the thread had a chance to run.
    Again,
    /// Waits for a wake-up.
    Wait,
}

impl<A: Actor> Shell<A> {
    /// Runs a turn. A panic ends the process or, if the actor can be restarted, replaces its core.
    fn guarded_turn(&mut self) -> AfterTurn {
        let name = self.inbox.stats.name;
        if self.make_after_panic.is_none() {
            let _guard = PanicGuard(name);
            return self.turn(Instant::now());
        }
        // `AssertUnwindSafe` is correct here: after a panic the core is replaced, so its inconsistent state is never
        // used.
        let turn = panic::catch_unwind(AssertUnwindSafe(|| self.turn(Instant::now())));
        turn.unwrap_or_else(|_| {
            tracing::error!(actor = name, "actor panicked and was restarted; the message that it was handling is lost");
            self.inbox.stats.count_restart();
            if let Some(make) = &self.make_after_panic {
                self.core = make();
            }
            AfterTurn::Again
        })
    }

    fn turn(&mut self, now: Instant) -> AfterTurn {
        let stats = self.inbox.stats.clone();
        let turn = Turn { now };
        stats.record_turn_start(now);

        let mut flow = Flow::Continue;
        while flow == Flow::Continue
            && let Ok(control) = self.inbox.control.try_recv()
        {
            flow = self.core.on_control(control, &turn);
        }

        let batch_max = stats.controls.next_batch_max();
        let mut batch = BatchTimer::new(now);
        let mut has_more_messages = false;
        if batch_max > 0 && flow == Flow::Continue {
            let turn_max = Duration::from_micros(stats.controls.turn_micros_max.load(Ordering::Relaxed));
            loop {
                // The clock is read only every 16 messages, so a turn may take slightly longer than its limit.
                if batch.messages >= batch_max || batch.messages % 16 == 15 && now.elapsed() > turn_max {
                    has_more_messages = true;
                    break;
                }
                let Some(Queued { message, queued_at }) = self.inbox.take() else { break };
                let kind = message.kind();
                batch.begin_message(&stats, kind, queued_at);
                self.core.on_message(message, &turn);
            }
        }
        self.core.on_turn_end(&turn);
        // Record the times after `on_turn_end`, because some actors process all messages of the turn there.
        batch.record_times(&stats);
        stats.record_turn_end(batch.messages, now.elapsed());
        match flow {
            Flow::Stop => AfterTurn::Stop,
            Flow::Continue if has_more_messages || self.core.has_work() => AfterTurn::Again,
            Flow::Continue => AfterTurn::Wait,
        }
    }
}

/// An actor without a thread, for simulations and tests. The caller starts each turn and passes the current time.
pub struct SteppedActor<A: Actor>(Shell<A>);

impl<A: Actor> SteppedActor<A> {
    /// Creates the actor. Its turns have no time limit, so that the number of messages per turn does not depend on the
    /// real clock.
    pub fn new(inbox: Inbox<A::Message, A::Control>, core: A) -> Self {
        inbox.stats.controls.turn_micros_max.store(u64::MAX, Ordering::Relaxed);
        Self(Shell { inbox, core, make_after_panic: None })
    }

    pub fn core(&self) -> &A {
        &self.0.core
    }

    /// Whether the actor has something to do, so that [`Self::turn`] should be called.
    pub fn is_due(&self) -> bool {
        self.0.inbox.waker.scheduled.load(Ordering::Acquire) || self.0.core.has_work()
    }

    pub fn turn(&mut self, now: Instant) -> Flow {
        self.0.inbox.waker.scheduled.store(false, Ordering::Release);
        match self.0.turn(now) {
            AfterTurn::Stop => return Flow::Stop,
            AfterTurn::Again => self.0.inbox.waker.scheduled.store(true, Ordering::Release),
            AfterTurn::Wait => {}
        }
        Flow::Continue
    }
}

/// Measures how long the messages of a turn waited and how long their processing took. To save time it reads the clock
/// only when the kind of message changes.
struct BatchTimer {
    start: Instant,
    /// Time at which the actor began to process the current kind of message.
    kind_began: Instant,
    kind: Option<usize>,
    /// Number of messages of the current kind since `kind_began`.
    kind_messages: u64,
    /// Number of messages in this turn, of all kinds.
    messages: usize,
}

impl BatchTimer {
    fn new(start: Instant) -> Self {
        Self { start, kind_began: start, kind: None, kind_messages: 0, messages: 0 }
    }

    fn begin_message(&mut self, stats: &super::Stats, kind: usize, queued_at: Instant) {
        if self.kind != Some(kind) {
            self.record_times(stats);
            self.kind = Some(kind);
            stats.record_message_start(kind, queued_at);
        }
        self.kind_messages += 1;
        self.messages += 1;
        stats.record_wait_time(kind, self.start.saturating_duration_since(queued_at));
    }

    fn record_times(&mut self, stats: &super::Stats) {
        if let Some(kind) = self.kind.take() {
            let now = Instant::now();
            stats.record_service_time(kind, self.kind_messages, now - self.kind_began);
            self.kind_began = now;
            self.kind_messages = 0;
        }
    }
}

/// Runs an async task that is not an actor, but that the member needs for its work. If the task panics, the process
/// ends.
pub async fn exit_on_panic<F: Future>(name: &'static str, task: F) -> F::Output {
    let _guard = PanicGuard(name);
    task.await
}

/// Starts a background task on the current runtime. If the task panics, the process ends. Otherwise the member would go
/// on without the work of this task.
pub fn spawn_task<F: Future<Output: Send> + Send + 'static>(task: F) -> JoinHandle<F::Output> {
    tokio::spawn(exit_on_panic(type_name::<F>(), task))
}

/// Like [`exit_on_panic`], for the work of a thread.
pub fn exit_on_thread_panic<T>(name: &'static str, work: impl FnOnce() -> T) -> impl FnOnce() -> T {
    move || {
        let _guard = PanicGuard(name);
        work()
    }
}

/// Ends the process if a panic drops this guard. The field is the name of the actor or task, for the log.
struct PanicGuard(&'static str);

impl Drop for PanicGuard {
    fn drop(&mut self) {
        if std::thread::panicking() {
            tracing::error!(
                actor = self.0,
                "actor panicked; the process exits, so that it acknowledges no further writes"
            );
            std::process::exit(2);
        }
    }
}
