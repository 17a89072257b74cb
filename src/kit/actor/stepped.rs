//! An actor without a thread and without a clock, for tests.

use std::{
    sync::atomic::Ordering,
    task::{Context, Poll},
    time::{Duration, Instant},
};

use futures_util::{FutureExt, future::LocalBoxFuture};

use super::{
    Actor, Environment, Mailbox, Message, NoEffect,
    shell::{AfterTurn, Flow, Shell},
    timers::next_multiple,
    turn::{Event, Request},
};

/// The caller starts each turn and passes the current time. The futures of effects and notices must work without a
/// runtime.
pub struct SteppedActor<A: Actor> {
    shell: Shell<A>,
    pending: Vec<Pending<A>>,
    /// The time of the first turn. Ticks count from it.
    start: Option<Instant>,
    /// The time since 1970 at the first turn. Change it to simulate a clock jump.
    pub unix_time_at_start: Duration,
}

/// A timer, notice or effect. It ends with its future or at its deadline.
struct Pending<A: Actor> {
    /// The kind of message, unless this is an effect.
    kind: Option<usize>,
    future: Option<LocalBoxFuture<'static, A::Message>>,
    deadline: Option<Deadline<A>>,
}

struct Deadline<A: Actor> {
    at: Instant,
    message: A::Message,
}

impl<A: Actor<Effect = NoEffect>> SteppedActor<A> {
    pub fn new(mailbox: Mailbox<A::Message, A::Control>, core: A) -> Self {
        Self::with_effects(mailbox, core, ())
    }
}

impl<A: Actor> SteppedActor<A> {
    /// Creates the actor. Its turns have no time limit, so that the number of messages per turn does not depend on the
    /// real clock.
    pub fn with_effects(mailbox: Mailbox<A::Message, A::Control>, core: A, environment: impl Environment<A>) -> Self {
        mailbox.stats.controls.turn_micros_max.store(u64::MAX, Ordering::Relaxed);
        let shell = Shell::new(mailbox, core, environment);
        Self { shell, pending: Vec::new(), start: None, unix_time_at_start: Duration::ZERO }
    }

    pub fn core(&self) -> &A {
        &self.shell.core
    }

    /// Whether [`Self::turn`] should be called now. It must also be called once at the start, and at
    /// [`Self::next_deadline`].
    pub fn is_due(&self) -> bool {
        self.shell.mailbox.waker.scheduled.load(Ordering::Acquire) || self.shell.core.has_work()
    }

    /// Returns the time of the next timer or timeout.
    pub fn next_deadline(&self) -> Option<Instant> {
        let deadlines = self.pending.iter().filter_map(|pending| Some(pending.deadline.as_ref()?.at));
        deadlines.chain(self.shell.core.next_wake()).min()
    }

    /// Runs all turns that are due in the `time` after `now`. Returns the end of this time.
    pub fn run_for(&mut self, mut now: Instant, time: Duration) -> Instant {
        let end = now + time;
        loop {
            self.turn(now);
            if !self.is_due() {
                let Some(next) = self.next_deadline().filter(|next| *next <= end) else { return end };
                now = next;
            }
        }
    }

    pub fn turn(&mut self, now: Instant) -> Flow {
        let waker = self.shell.mailbox.waker.clone();
        waker.scheduled.store(false, Ordering::Release);
        let uptime = now - *self.start.get_or_insert(now);
        self.deliver_results(now);
        let (after, requests) = self.shell.turn(now, self.unix_time_at_start + uptime, now - uptime);
        // New futures are first polled in the next turn.
        let mut is_due = after == AfterTurn::Again;
        for request in requests {
            let new = self.begin(request, now, uptime);
            is_due |= new.future.is_some();
            self.pending.retain(|old| old.kind.is_none() || old.kind != new.kind);
            self.pending.push(new);
        }
        waker.scheduled.fetch_or(is_due, Ordering::AcqRel);
        if after == AfterTurn::Stop { Flow::Stop } else { Flow::Continue }
    }

    fn begin(&self, request: Request<A>, now: Instant, uptime: Duration) -> Pending<A> {
        match request {
            Request::Wait(event, message) => {
                let kind = Some(message.kind());
                let delay = match event {
                    Event::Delay(delay) => delay,
                    Event::Tick(period) => next_multiple(uptime, period) - uptime,
                    Event::Notice(change) => {
                        return Pending { kind, future: Some(change.map(|()| message).boxed_local()), deadline: None };
                    }
                };
                Pending { kind, future: None, deadline: Some(Deadline { at: now + delay, message }) }
            }
            Request::Effect { effect, timeout, on_timeout } => Pending {
                kind: None,
                future: Some((self.shell.run_effect)(effect)),
                deadline: Some(Deadline { at: now + timeout, message: on_timeout }),
            },
        }
    }

    fn deliver_results(&mut self, now: Instant) {
        let waker = self.shell.mailbox.waker.clone().into();
        self.pending.retain_mut(|pending| {
            let message = match pending.future.as_mut().map(|f| f.poll_unpin(&mut Context::from_waker(&waker))) {
                Some(Poll::Ready(message)) => Some(message),
                _ => pending.deadline.take_if(|deadline| deadline.at <= now).map(|deadline| deadline.message),
            };
            let Some(message) = message else { return true };
            self.shell.add_result(message, now);
            false
        });
    }
}
