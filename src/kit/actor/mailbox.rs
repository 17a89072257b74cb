//! The mailbox of an actor: a bounded data lane and a control lane.
//!
//! A sender queues its message, then wakes the actor with a `WakeUp`. While a wake-up is pending, no second one is
//! sent, so a batch of messages needs only one wake-up. The control lane has few senders and is not bounded; the actor
//! drains it first in every turn.
//!
//! A mailbox can be created before its actor starts. So actors can be connected in any order, and tests can read a
//! mailbox without an actor.
//!
//! Most actors leave their mailbox to the [`shell`](super::shell). An RPC runtime reads its answers and the mailbox of
//! its watch hub with [`Mailbox::recv`], in a single task, so that both need only one wake-up.

use std::{
    future::poll_fn,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering},
    },
    task::Poll,
    time::{Duration, Instant},
};

use futures_util::task::AtomicWaker;

use super::{
    Message, Stats,
    channel::{ChannelReceiver, ChannelSender, channel},
    gate::drop_undeliverable,
    placement::{ACTORS, table_index},
    stats::Refusal,
};
use crate::sim;

/// [`Sender::try_send_uncounted`] fails if this number of messages is queued.
pub const UNCOUNTED_MESSAGES_MAX: usize = 32;

/// The actix message that wakes an actor.
pub(super) struct WakeUp;

impl actix::Message for WakeUp {
    type Result = ();
}

/// Wakes an actor. The actor's mailbox and all senders to it share this struct.
#[derive(Default)]
pub(super) struct Waker {
    /// True while a wake-up is pending.
    pub scheduled: AtomicBool,
    /// The running actor. Empty until it has started.
    pub target: OnceLock<actix::Recipient<WakeUp>>,
    /// The task that waits in [`Mailbox::recv`], if no shell reads the mailbox.
    task: AtomicWaker,
}

impl Waker {
    pub(crate) fn schedule(&self) {
        if self.scheduled.swap(true, Ordering::AcqRel) {
            return;
        }
        if let Some(target) = self.target.get() {
            // `do_send` ignores the capacity of actix's queue. This is safe, because at most one wake-up is pending.
            #[allow(clippy::disallowed_methods)]
            target.do_send(WakeUp);
        } else {
            self.task.wake();
        }
    }
}

impl std::task::Wake for Waker {
    fn wake(self: Arc<Self>) {
        self.schedule();
    }
}

pub(super) struct Queued<M> {
    pub message: M,
    /// `None` after [`Sender::try_send_uncounted`].
    pub queued_at: Option<Instant>,
}

/// The receiving end of both lanes. Dropping it drops all queued messages and rejects new ones, so callers that wait
/// for an answer get an error at once.
pub struct Mailbox<M, C> {
    data: ChannelReceiver<Queued<M>>,
    control: ChannelReceiver<C>,
    pub(super) waker: Arc<Waker>,
    /// Wakes the actor that fills the data lane. `None` if senders never wait for free space.
    upstream_waker: Option<Arc<Waker>>,
    pub stats: Arc<Stats>,
}

/// The sending end of both lanes.
pub struct Sender<M, C> {
    data: ChannelSender<Queued<M>>,
    control: ChannelSender<C>,
    waker: Arc<Waker>,
    pub stats: Arc<Stats>,
}

impl<M, C> Clone for Sender<M, C> {
    fn clone(&self) -> Self {
        Self {
            data: self.data.clone(),
            control: self.control.clone(),
            waker: self.waker.clone(),
            stats: self.stats.clone(),
        }
    }
}

impl<M: Message, C: Send + 'static> Mailbox<M, C> {
    /// The row of `name` in [`ACTORS`] decides which channel carries the lanes.
    pub fn new(name: &'static str, capacity: usize, capacity_bytes: usize) -> (Sender<M, C>, Mailbox<M, C>) {
        let is_lock_free = table_index(name).is_some_and(|row| ACTORS[row].has_lock_free_mailbox);
        // Not a bounded channel: `Stats::reserve` enforces the limits, which can change at runtime.
        let (data_tx, data_rx) = channel(is_lock_free);
        let (control_tx, control_rx) = channel(is_lock_free);
        let waker = Arc::new(Waker::default());
        let stats = Arc::new(Stats::new(name, M::KINDS, capacity, capacity_bytes));
        (
            Sender { data: data_tx, control: control_tx, waker: waker.clone(), stats: stats.clone() },
            Mailbox { data: data_rx, control: control_rx, waker, upstream_waker: None, stats },
        )
    }

    /// Registers the actor that fills this data lane. When that actor finds the lane full ([`Stats::room`] returns 0),
    /// it stops sending, and is woken as soon as half of the lane is free. It is woken through `upstream`, a sender to
    /// its own mailbox.
    pub fn wake_when_free<N, D>(&mut self, upstream: &Sender<N, D>) {
        self.upstream_waker = Some(upstream.waker.clone());
        self.stats.set_sender_name(upstream.stats.name);
    }

    /// Returns a function that wakes the actor. The registry calls this function after a change of the actor's
    /// settings.
    pub fn wake_callback(&self) -> impl Fn() + Send + Sync + 'static {
        let waker = self.waker.clone();
        move || waker.schedule()
    }

    /// Takes the next message from the data lane.
    pub(super) fn take(&self) -> Option<Queued<M>> {
        let queued = self.data.try_recv()?;
        if queued.queued_at.is_none() {
            return Some(queued);
        }
        if self.stats.release(queued.message.bytes())
            && let Some(upstream_waker) = &self.upstream_waker
        {
            upstream_waker.schedule();
        }
        Some(queued)
    }

    /// Waits for a message of the data lane, which stays unread while the actor is paused. Returns `None` after any
    /// other wake-up, for example a change of the settings. In both cases, the caller must then read the control lane.
    ///
    /// A message sent without a wake-up is returned when the task next runs. Cancelling this call loses no message.
    pub async fn recv(&mut self) -> Option<M> {
        sim::panic_if_asked(self.stats.name);
        poll_fn(move |cx| {
            self.waker.task.register(cx.waker());
            // Clear the flag before reading the lanes. A message that arrives later then causes a new wake-up.
            let was_woken = self.waker.scheduled.swap(false, Ordering::AcqRel);
            let message = if self.stats.controls.next_batch_max() > 0 { self.try_recv() } else { None };
            if message.is_some() || was_woken { Poll::Ready(message) } else { Poll::Pending }
        })
        .await
    }

    /// Takes one message from the data lane. For tests, and for code that reads its mailbox without a shell.
    pub fn try_recv(&self) -> Option<M> {
        let Queued { message, queued_at } = self.take()?;
        if let Some(queued_at) = queued_at {
            self.stats.record_message_start(message.kind(), queued_at);
            self.stats.record_wait_time(message.kind(), queued_at.elapsed());
        }
        Some(message)
    }

    /// Records that `messages` messages of `kind` were handled without a shell, and how long this took in total.
    pub fn record_handled(&self, kind: usize, messages: usize, total_time: Duration) {
        self.stats.record_service_time(kind, messages as u64, total_time);
        self.stats.record_batch(messages);
    }

    /// See [`Sender::queued_count`].
    pub fn queued_count(&self) -> usize {
        self.data.queued_count().unwrap_or_else(|| self.stats.depth())
    }

    pub fn try_recv_control(&self) -> Option<C> {
        self.control.try_recv()
    }
}

/// A message that was not queued, with the reason.
#[derive(Debug)]
pub struct Refused<M>(pub M, pub Refusal);

impl<M: Message, C: Send + 'static> Sender<M, C> {
    /// Queues `message`. Returns the message if the lane is full or the actor has stopped.
    pub fn try_send(&self, message: M) -> Result<(), Refused<M>> {
        self.queue(message, true).inspect(|()| self.wake())
    }

    /// Like [`Self::try_send`], but does not wake the actor. The message waits until something else does.
    pub fn try_send_later(&self, message: M) -> Result<(), Refused<M>> {
        self.queue(message, true)
    }

    /// Like [`Self::try_send_later`], for a message that may wait for a long time. It counts neither as waiting work
    /// nor towards the capacity. Returns the message if many others are queued, or if the actor has stopped.
    pub fn try_send_uncounted(&self, message: M) -> Result<(), M> {
        debug_assert!(self.data.queued_count().is_some(), "{}: only flume can limit such messages", self.stats.name);
        if self.queued_count() >= UNCOUNTED_MESSAGES_MAX {
            return Err(message);
        }
        self.data.send(Queued { message, queued_at: None }).map_err(|queued| queued.message)
    }

    /// Number of messages in the data lane, including uncounted ones.
    pub fn queued_count(&self) -> usize {
        self.data.queued_count().unwrap_or_else(|| self.stats.depth())
    }

    /// Queues `message` even if the lane is full. Fails only if the actor has stopped. For messages that are limited in
    /// another way: by the permit they carry, or because the sender has checked [`Stats::room`] before.
    pub fn send_unlimited(&self, message: M) -> Result<(), Refused<M>> {
        self.queue(message, false).inspect(|()| self.wake())
    }

    fn queue(&self, message: M, enforce_limits: bool) -> Result<(), Refused<M>> {
        let bytes = message.bytes();
        if let Err(reason) = self.stats.reserve(bytes, enforce_limits) {
            return Err(Refused(message, reason));
        }
        let queued_at = Instant::now();
        self.stats.record_queued_message(queued_at);
        match self.data.send(Queued { message, queued_at: Some(queued_at) }) {
            Ok(()) => Ok(()),
            Err(queued) => {
                self.stats.release(bytes);
                self.stats.count_refusal(Refusal::Stopped);
                Err(Refused(queued.message, Refusal::Stopped))
            }
        }
    }

    /// Sends a control message. Returns false if the actor has stopped.
    pub fn control(&self, message: C) -> bool {
        let sent = self.control.send(message).map_err(drop_undeliverable).is_ok();
        self.waker.schedule();
        sent
    }

    /// Starts a turn of the actor, for example after a pause has ended.
    pub fn wake(&self) {
        self.waker.schedule();
    }
}
