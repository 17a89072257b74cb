//! Runs the core of an actor on a thread. The actor handles its messages in batches called turns.

use std::{
    any::type_name,
    collections::VecDeque,
    panic::{self, AssertUnwindSafe},
    pin::Pin,
    rc::Rc,
    sync::atomic::Ordering,
    task,
    time::{Duration, Instant},
};

use actix::{ActorContext, ActorFutureExt, AsyncContext, Context, Handler, SpawnHandle, fut::wrap_future};
use futures_util::{FutureExt, future::LocalBoxFuture};
use tokio::{sync::Semaphore, task::JoinHandle, time::Sleep};

use super::{
    Environment, Mailbox, Message, Turn,
    mailbox::{Queued, WakeUp},
    timers,
    turn::{Event, Request},
};
use crate::sim;

/// The core of an actor.
pub trait Actor: Sized + Unpin + 'static {
    type Message: Message;
    type Control: Send + 'static;
    /// The operations that the core can request from its [`Environment`], see [`Turn::run`].
    type Effect: 'static;

    /// Number of effects that run at the same time. Further ones wait, and this time counts towards their timeout.
    const EFFECTS_MAX: usize = 16;

    /// Whether the results of timers, notices and effects are exempt from a pause, like the control lane.
    const HANDLES_RESULTS_WHILE_PAUSED: bool = false;

    /// Called at the beginning of the first turn of this core, even if the actor is paused. Sets the first timers.
    fn on_start(&mut self, _turn: &mut Turn<Self>) {}

    /// Processes one message of the data lane, or the result of a timer, notice or effect.
    fn on_message(&mut self, message: Self::Message, turn: &mut Turn<Self>);

    /// Processes one message of the control lane. Each turn processes the queued control messages first.
    fn on_control(&mut self, message: Self::Control, turn: &mut Turn<Self>) -> Flow;

    /// Called at the end of every turn, even if it had no messages. For work that is cheaper when it is done once per
    /// turn instead of once per message.
    fn on_turn_end(&mut self, _turn: &mut Turn<Self>) {}

    /// Returns false to leave messages in the mailbox. The core must then ask for a turn with [`Self::next_wake`].
    fn takes_messages(&self) -> bool {
        true
    }

    /// Returns true to request another turn even if no message arrives.
    fn has_work(&self) -> bool {
        false
    }

    /// Requests a turn at this time, even if the actor is paused. Read after each turn. [`Self::on_turn_end`] must
    /// handle all times that have passed. Unlike [`Turn::after`], this needs no message and no allocation, so it suits
    /// the hot path.
    fn next_wake(&self) -> Option<Instant> {
        None
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Flow {
    Continue,
    /// Stops the actor after this turn. [`Actor::on_turn_end`] is still called. Queued messages are dropped, and timers
    /// and effects are cancelled.
    Stop,
}

/// Starts an actor on the thread `arbiter`. A panic of the actor ends the process, so that nothing is acknowledged
/// afterwards.
pub fn spawn<A: Actor>(
    arbiter: &actix_rt::ArbiterHandle,
    mailbox: Mailbox<A::Message, A::Control>,
    environment: impl Environment<A> + Send,
    make: impl FnOnce() -> A + Send + 'static,
) {
    spawn_shell(arbiter, mailbox, environment, || (make(), None));
}

pub(super) type MakeCore<A> = Box<dyn Fn() -> A + Send>;

/// `make` returns the first core. If a panic must not end the process, it also returns a function that creates a new
/// one.
pub(super) fn spawn_shell<A: Actor>(
    arbiter: &actix_rt::ArbiterHandle,
    mailbox: Mailbox<A::Message, A::Control>,
    environment: impl Environment<A> + Send,
    make: impl FnOnce() -> (A, Option<MakeCore<A>>) + Send + 'static,
) {
    let waker = mailbox.waker.clone();
    let start = move |_: &mut Context<Running<A>>| {
        let _guard = PanicGuard(mailbox.stats.name);
        let (core, make_after_panic) = make();
        let shell = Shell::new(mailbox, core, environment);
        Running { shell, make_after_panic, restarts: 0, waits: Vec::new(), wake_timer: None, is_busy: false }
    };
    let addr = <Running<A> as actix::Actor>::start_in_arbiter(arbiter, start);
    // Messages that were queued before this point could not wake the actor, so wake it now.
    let _ = waker.target.set(addr.recipient());
    waker.scheduled.store(false, Ordering::Release);
    waker.schedule();
}

/// A shell that runs as an actor of actix.
struct Running<A: Actor> {
    shell: Shell<A>,
    /// Creates a new core after a panic. If this is `None`, a panic ends the process.
    make_after_panic: Option<MakeCore<A>>,
    restarts: u64,
    /// The timer or notice for each kind of message. Empty until the core makes its first request.
    waits: Vec<Option<SpawnHandle>>,
    /// The timer for [`Actor::next_wake`].
    wake_timer: Option<Pin<Box<Sleep>>>,
    /// Whether the next turn was already due when the last one ended. actix has then polled no timer or effect since.
    is_busy: bool,
}

impl<A: Actor> actix::Actor for Running<A> {
    type Context = Context<Self>;
}

impl<A: Actor> Handler<WakeUp> for Running<A> {
    type Result = ();

    fn handle(&mut self, _: WakeUp, ctx: &mut Context<Self>) {
        if let Some(delay) = sim::machine().and_then(|machine| machine.turn_delay(self.shell.mailbox.stats.name)) {
            ctx.run_later(delay, Self::run_turn);
        } else if self.waits.is_empty() || !self.is_busy {
            self.run_turn(ctx);
        } else {
            // actix serves its own queue first. Queue the turn behind timers and effects, so that they do not starve.
            ctx.spawn(wrap_future(async {}).map(|(), actor: &mut Self, ctx| actor.run_turn(ctx)));
        }
    }
}

impl<A: Actor> Running<A> {
    fn run_turn(&mut self, ctx: &mut Context<Self>) {
        // Clear the flag before reading the lanes. A message that arrives later then causes a new wake-up.
        let scheduled = &self.shell.mailbox.waker.clone().scheduled;
        scheduled.store(false, Ordering::Release);
        // `AssertUnwindSafe` is correct here: after a panic, the inconsistent core is never used again.
        let turn = panic::catch_unwind(AssertUnwindSafe(|| {
            self.shell.turn(Instant::now(), timers::unix_time(), timers::clock_start())
        }));
        let Ok((after, requests)) = turn else { return self.on_panic(ctx) };
        match after {
            AfterTurn::Stop => return ctx.stop(),
            AfterTurn::Again if !scheduled.swap(true, Ordering::AcqRel) => ctx.notify(WakeUp),
            AfterTurn::Again | AfterTurn::Wait => {}
        }
        requests.into_iter().for_each(|request| self.begin(request, ctx));
        self.set_wake_timer();
        self.is_busy = scheduled.load(Ordering::Acquire);
        if self.is_busy {
            // actix would start the next turn at once. So a busy actor must yield, or nothing else would run on its
            // thread.
            ctx.wait(wrap_future(tokio::task::yield_now()));
        }
    }

    fn set_wake_timer(&mut self) {
        let Some(at) = self.shell.core.next_wake().map(tokio::time::Instant::from_std) else { return };
        if self.wake_timer.as_ref().is_some_and(|timer| timer.deadline() == at) {
            return;
        }
        let timer = self.wake_timer.get_or_insert_with(|| Box::pin(tokio::time::sleep_until(at)));
        timer.as_mut().reset(at);
        // The timer wakes the actor like a sender does. It is polled only once, so tokio must not postpone this poll.
        let waker = task::Waker::from(self.shell.mailbox.waker.clone());
        if tokio::task::coop::unconstrained(timer).poll_unpin(&mut task::Context::from_waker(&waker)).is_ready() {
            waker.wake();
        }
    }

    fn begin(&mut self, request: Request<A>, ctx: &mut Context<Self>) {
        self.waits.resize(A::Message::KINDS.len(), None);
        match request {
            Request::Wait(event, message) => {
                let kind = message.kind();
                let handle = match event {
                    Event::Delay(delay) => ctx.run_later(delay, |actor, _| actor.deliver(message)),
                    Event::Tick(period) => self.spawn(timers::next_tick(period).map(|()| message), ctx),
                    Event::Notice(change) => self.spawn(change.map(|()| message), ctx),
                };
                if let Some(replaced) = self.waits[kind].replace(handle) {
                    ctx.cancel_future(replaced);
                }
            }
            Request::Effect { effect, timeout, on_timeout } => {
                let result = tokio::time::timeout(timeout, (self.shell.run_effect)(effect));
                self.spawn(result.map(|result| result.unwrap_or(on_timeout)), ctx);
            }
        }
    }

    fn spawn(&self, future: impl Future<Output = A::Message> + 'static, ctx: &mut Context<Self>) -> SpawnHandle {
        let restarts = self.restarts;
        ctx.spawn(wrap_future(AssertUnwindSafe(future).catch_unwind()).map(move |result, actor: &mut Self, ctx| {
            match result {
                _ if actor.restarts != restarts => {}
                Ok(message) => actor.deliver(message),
                Err(_) => actor.on_panic(ctx),
            }
        }))
    }

    fn deliver(&mut self, message: A::Message) {
        self.shell.add_result(message, Instant::now());
        self.shell.mailbox.waker.schedule();
    }

    /// Ends the process or, if the actor can be restarted, replaces its core.
    fn on_panic(&mut self, ctx: &mut Context<Self>) {
        let name = self.shell.mailbox.stats.name;
        let Some(make) = &self.make_after_panic else {
            exit_after_panic(name);
            return ctx.stop();
        };
        tracing::error!(actor = name, "actor panicked and was restarted; the message that it was handling is lost");
        let _guard = PanicGuard(name);
        self.shell.mailbox.stats.count_restart();
        self.restarts += 1;
        self.waits.iter_mut().filter_map(Option::take).for_each(|handle| _ = ctx.cancel_future(handle));
        (self.shell.core, self.shell.has_started) = (make(), false);
        self.shell.results.clear();
        self.shell.mailbox.waker.schedule();
        ctx.wait(wrap_future(tokio::task::yield_now()));
    }
}

/// The part of a shell that is the same on a server and in a `SteppedActor`.
pub(super) struct Shell<A: Actor> {
    /// This field comes before `core`, so it is dropped first. New messages are then rejected before the core is gone.
    pub mailbox: Mailbox<A::Message, A::Control>,
    pub core: A,
    has_started: bool,
    /// The messages of timers, notices and effects that have ended.
    results: VecDeque<Queued<A::Message>>,
    pub run_effect: EffectRunner<A>,
}

type EffectRunner<A> = Box<dyn Fn(<A as Actor>::Effect) -> LocalBoxFuture<'static, <A as Actor>::Message>>;

/// The shell's next step after a turn.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum AfterTurn {
    Stop,
    /// Starts another turn, after other tasks on the thread had a chance to run.
    Again,
    /// Waits for a wake-up.
    Wait,
}

impl<A: Actor> Shell<A> {
    pub(crate) fn new(mailbox: Mailbox<A::Message, A::Control>, core: A, environment: impl Environment<A>) -> Self {
        let shared = Rc::new((environment, Semaphore::new(A::EFFECTS_MAX)));
        let run_effect = Box::new(move |effect| {
            let shared = shared.clone();
            async move {
                let (environment, slots) = &*shared;
                let _slot = slots.acquire().await;
                environment.run(effect).await
            }
            .boxed_local()
        });
        Self { mailbox, core, has_started: false, results: VecDeque::new(), run_effect }
    }

    pub(crate) fn add_result(&mut self, message: A::Message, now: Instant) {
        self.results.push_back(Queued { message, queued_at: Some(now) });
    }

    pub(crate) fn turn(
        &mut self,
        now: Instant,
        unix_time: Duration,
        clock_start: Instant,
    ) -> (AfterTurn, Vec<Request<A>>) {
        let stats = self.mailbox.stats.clone();
        let mut turn = Turn { unix_time, clock_start, ..Turn::new(now) };
        stats.record_turn_start(now);
        if !std::mem::replace(&mut self.has_started, true) {
            sim::panic_if_asked(stats.name);
            self.core.on_start(&mut turn);
        }

        let mut flow = Flow::Continue;
        while flow == Flow::Continue
            && let Some(control) = self.mailbox.try_recv_control()
        {
            flow = self.core.on_control(control, &mut turn);
        }

        let batch_max = stats.controls.next_batch_max();
        let mut batch = BatchTimer::new(now);
        while A::HANDLES_RESULTS_WHILE_PAUSED
            && flow == Flow::Continue
            && let Some(Queued { message, queued_at }) = self.results.pop_front()
        {
            batch.begin_message(&stats, message.kind(), queued_at.unwrap_or(now));
            self.core.on_message(message, &mut turn);
        }
        let mut has_more_messages = false;
        if batch_max > 0 && flow == Flow::Continue && self.core.takes_messages() {
            let turn_max = Duration::from_micros(stats.controls.turn_micros_max.load(Ordering::Relaxed));
            loop {
                // The clock is read only every 16 messages, so a turn may take slightly longer than its limit.
                if batch.messages >= batch_max || batch.messages % 16 == 15 && now.elapsed() > turn_max {
                    has_more_messages = true;
                    break;
                }
                let Some(Queued { message, queued_at }) = self.results.pop_front().or_else(|| self.mailbox.take())
                else {
                    break;
                };
                let kind = message.kind();
                batch.begin_message(&stats, kind, queued_at.unwrap_or(now));
                self.core.on_message(message, &mut turn);
            }
        }
        self.core.on_turn_end(&mut turn);
        // Record the times after `on_turn_end`, because some actors process all messages of the turn there.
        batch.record_times(&stats);
        stats.record_batch(batch.messages);
        stats.record_turn_end(now, Instant::now());
        let after = match flow {
            Flow::Stop => AfterTurn::Stop,
            Flow::Continue if has_more_messages || self.core.has_work() => AfterTurn::Again,
            Flow::Continue => AfterTurn::Wait,
        };
        (after, turn.requests)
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

/// Starts a task of this crate or of a listener on the current runtime. A panic of the task ends the process, so that
/// the member does not keep running without the task.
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
            exit_after_panic(self.0);
        }
    }
}

/// Returns only in the simulation.
fn exit_after_panic(actor: &str) {
    tracing::error!(actor, "actor panicked; exiting so that no further writes are acknowledged");
    sim::machine().map_or_else(|| exit_process(2), |machine| machine.exit(2));
}

/// Ends the process at once, because the member cannot go on. The caller has logged the reason.
pub fn exit() -> ! {
    sim::machine().map_or_else(|| exit_process(1), |machine| machine.exit(1));
    panic::resume_unwind(Box::new("the simulated process has ended"))
}

/// Writes the last log lines, and exits. It skips the exit handlers of libraries, because they free state that the
/// other threads still use.
fn exit_process(code: i32) {
    crate::logs::finish_at_exit();
    // SAFETY: The call accesses no memory, and does not return.
    unsafe { libc::_exit(code) }
}
