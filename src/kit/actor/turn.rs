//! The requests of a core to its shell: timers, notices and effects. A core never waits. Each request ends in a
//! message.
//!
//! | request | on a server | in a unit test |
//! |---|---|---|
//! | timer | actix's `run_later` | [`SteppedActor`](super::stepped::SteppedActor) tells when the next one is due |
//! | notice, effect | actix's `spawn`, on the actor's thread | the same futures, polled at each turn |
//!
//! An effect is a plain value, such as "ask member 3 for its hash". The server and its tests each have their own
//! [`Environment`] that carries it out.
//!
//! These messages are handled before those of the mailbox, appear in the same statistics, and wait while the actor is
//! paused. They need no room in the mailbox, because the actor has asked for each of them. When a core is restarted
//! after a panic, the requests of the old core no longer lead to messages.

use std::time::{Duration, Instant};

use futures_util::{FutureExt, future::LocalBoxFuture};

use super::{Actor, timers::next_multiple};

/// For effects that may still be carried out after a timeout, and whose actor must not go on without their result.
pub const NO_TIMEOUT: Duration = Duration::from_secs(365 * 24 * 3600);

/// The current turn of an actor. The core receives it with each call.
pub struct Turn<A: Actor> {
    /// Time at which the turn began. Cores use this time because they must not read the clock.
    pub now: Instant,
    /// The same moment as the time since 1970. Unlike `now`, it can jump.
    pub unix_time: Duration,
    /// The start of the clock that all actors share for their ticks.
    pub clock_start: Instant,
    /// The requests that the core has made in this turn. Unit tests of a core read this.
    pub requests: Vec<Request<A>>,
}

pub enum Request<A: Actor> {
    /// Replaces the timer or notice that waits for a message of the same [kind](super::Message::kind).
    Wait(Event, A::Message),
    Effect {
        effect: A::Effect,
        timeout: Duration,
        on_timeout: A::Message,
    },
}

/// The event that a timer or notice waits for.
pub enum Event {
    Delay(Duration),
    /// The next multiple of this period.
    Tick(Duration),
    Notice(LocalBoxFuture<'static, ()>),
}

impl<A: Actor> Turn<A> {
    pub fn new(now: Instant) -> Self {
        Self { now, unix_time: Duration::ZERO, clock_start: now, requests: Vec::new() }
    }

    /// Returns the time for which [`Self::at_next_tick`] would wait, for [`Actor::next_wake`].
    pub fn next_tick(&self, period: Duration) -> Instant {
        self.clock_start + next_multiple(self.now.saturating_duration_since(self.clock_start), period)
    }

    /// Asks for `message` after `delay`. An actor has one timer or notice for each kind of message, so this replaces
    /// the previous one, unless it has already fired.
    pub fn after(&mut self, delay: Duration, message: A::Message) {
        self.requests.push(Request::Wait(Event::Delay(delay), message));
    }

    /// Like [`Self::after`], but waits for the next multiple of `period` on a clock that all actors share. Use this for
    /// regular work: a thread then wakes only once for all its actors.
    pub fn at_next_tick(&mut self, period: Duration, message: A::Message) {
        self.requests.push(Request::Wait(Event::Tick(period), message));
    }

    /// Like [`Self::after`], but waits for a published value to change, for example the leader or the view. `change`
    /// must do nothing but wait, as `raft::Status::until` does.
    pub fn when(&mut self, change: impl Future + 'static, message: A::Message) {
        self.requests.push(Request::Wait(Event::Notice(change.map(drop).boxed_local()), message));
    }

    /// Starts an effect. The core later gets exactly one message for it: its result, or `on_timeout`. After a timeout,
    /// the effect is cancelled, but may have been carried out.
    pub fn run(&mut self, effect: A::Effect, timeout: Duration, on_timeout: A::Message) {
        self.requests.push(Request::Effect { effect, timeout, on_timeout });
    }
}

/// Carries out the effects of an actor. It makes no decisions.
pub trait Environment<A: Actor>: 'static {
    /// Runs on the actor's thread, so it must leave blocking work to a [`super::Worker`]. A panic here counts as a
    /// panic of the actor.
    fn run(&self, effect: A::Effect) -> impl Future<Output = A::Message>;
}

/// The effect type of an actor without effects.
pub enum NoEffect {}

impl<A: Actor<Effect = NoEffect>> Environment<A> for () {
    async fn run(&self, effect: NoEffect) -> A::Message {
        match effect {}
    }
}

#[cfg(test)]
mod tests;
