//! Lanes: queues to async tasks that do not run as actors of [`shell`](super::shell), for example watch hubs. A lane
//! reports the same statistics as an inbox.

use std::{
    future::poll_fn,
    sync::Arc,
    task::Poll,
    time::{Duration, Instant},
};

use futures_util::task::AtomicWaker;

use super::{Stats, gate::drop_undeliverable};

/// A message, and the time since which it waits. There is no time after [`LaneSender::try_queue_for_later`].
type Queued<T> = (Option<Instant>, T);

/// A message is queued without a wake-up only while fewer than this number of messages are in the lane.
pub const LATER_MESSAGES_MAX: usize = 32;

/// The sending end of a lane. A task can have several lanes, one for each kind of message in its [`Stats`].
#[derive(Debug)]
pub struct LaneSender<T> {
    queue: flume::Sender<Queued<T>>,
    /// IMPORTANT: must be declared after `queue`, because fields are dropped in the order of their declaration.
    /// Dropping this field wakes the receiver, which must then find the queue closed.
    wakeup: ReceiverWaker,
    kind: usize,
    stats: Arc<Stats>,
}

#[derive(Debug)]
pub struct LaneReceiver<T> {
    queue: flume::Receiver<Queued<T>>,
    wakeup: Arc<AtomicWaker>,
    kind: usize,
    stats: Arc<Stats>,
}

/// Wakes the receiver after a message was queued. Also wakes it when a sender is dropped. Each time, only one waiting
/// task is woken. So only one clone of the receiver may wait: others would not notice that the queue is closed.
///
/// flume could wake the receiver, too, but would hold the lock of the queue meanwhile. The receiver, which runs on
/// another thread, would then often wait for this lock.
#[derive(Clone, Debug)]
struct ReceiverWaker(Arc<AtomicWaker>);

impl Drop for ReceiverWaker {
    fn drop(&mut self) {
        self.0.wake();
    }
}

impl<T> Clone for LaneSender<T> {
    fn clone(&self) -> Self {
        Self { queue: self.queue.clone(), wakeup: self.wakeup.clone(), kind: self.kind, stats: self.stats.clone() }
    }
}

impl<T> Clone for LaneReceiver<T> {
    fn clone(&self) -> Self {
        Self { queue: self.queue.clone(), wakeup: self.wakeup.clone(), kind: self.kind, stats: self.stats.clone() }
    }
}

/// Creates a lane for the messages of `kind`, an index into the kinds of `stats`.
pub fn lane<T>(stats: &Arc<Stats>, kind: usize) -> (LaneSender<T>, LaneReceiver<T>) {
    assert!(kind < stats.kinds.len(), "{}: a lane has an unknown kind", stats.name);
    // Not a bounded channel: `Stats::reserve` enforces the limits, which can change at runtime.
    let (sender, receiver) = flume::unbounded();
    let wakeup = Arc::new(AtomicWaker::new());
    (
        LaneSender { queue: sender, wakeup: ReceiverWaker(wakeup.clone()), kind, stats: stats.clone() },
        LaneReceiver { queue: receiver, wakeup, kind, stats: stats.clone() },
    )
}

impl<T> LaneSender<T> {
    /// Queues a message even if the lane is full, and wakes the receiver. Returns false if the receiver was dropped.
    pub fn send_unlimited(&self, message: T) -> bool {
        self.queue(message, false).inspect(|()| self.wake()).map_err(drop_undeliverable).is_ok()
    }

    /// Queues a message. The caller must then call [`Self::wake`]. Returns the message if the lane is full or the receiver
    /// was dropped.
    pub fn try_queue(&self, message: T) -> Result<(), T> {
        self.queue(message, true)
    }

    /// Queues a message that may wait until something else wakes the receiver. It does not count as waiting work. Returns the
    /// message if many others are queued, or if the receiver was dropped.
    pub fn try_queue_for_later(&self, message: T) -> Result<(), T> {
        if self.queue.len() >= LATER_MESSAGES_MAX {
            return Err(message);
        }
        self.queue.send((None, message)).map_err(|unsent| unsent.into_inner().1)
    }

    /// Wakes the receiver, unless it has already taken all messages.
    pub fn wake(&self) {
        if !self.queue.is_empty() {
            self.wakeup.0.wake();
        }
    }

    fn queue(&self, message: T, enforce_limits: bool) -> Result<(), T> {
        if self.stats.reserve(0, enforce_limits).is_err() {
            return Err(message);
        }
        let now = Instant::now();
        self.stats.record_queued_message(now);
        self.queue.send((Some(now), message)).map_err(|unsent| {
            self.stats.release(0);
            unsent.into_inner().1
        })
    }
}

impl<T> LaneReceiver<T> {
    /// Waits for a message. Returns `None` if all senders were dropped. Also finds the message if the task was woken for
    /// another reason.
    pub async fn recv(&self) -> Option<T> {
        poll_fn(|cx| {
            self.wakeup.register(cx.waker());
            match self.queue.try_recv() {
                Ok(queued) => Poll::Ready(Some(self.take(queued))),
                Err(flume::TryRecvError::Disconnected) => Poll::Ready(None),
                Err(flume::TryRecvError::Empty) => Poll::Pending,
            }
        })
        .await
    }

    pub fn try_recv(&self) -> Option<T> {
        self.queue.try_recv().ok().map(|queued| self.take(queued))
    }

    /// Counts a message that was taken from the queue, and returns the message.
    fn take(&self, (queued_at, message): Queued<T>) -> T {
        let Some(queued_at) = queued_at else { return message };
        self.stats.count_taken_message();
        self.stats.release(0);
        self.stats.record_message_start(self.kind, queued_at);
        self.stats.record_wait_time(self.kind, queued_at.elapsed());
        message
    }

    pub fn len(&self) -> usize {
        self.queue.len()
    }

    pub fn is_empty(&self) -> bool {
        self.queue.is_empty()
    }

    /// Records that the task has handled `messages` messages of this lane, and how long this took in total.
    pub fn record_handled(&self, messages: usize, total_time: Duration) {
        self.stats.record_service_time(self.kind, messages as u64, total_time);
        self.stats.record_turn_end(messages, total_time);
    }
}

#[cfg(test)]
mod tests {
    use std::{thread, time::Duration};

    use super::*;

    #[tokio::test]
    async fn receiver_is_woken_by_messages_and_when_the_last_sender_is_dropped() {
        let stats = Arc::new(Stats::new("lane", &["number"], usize::MAX, usize::MAX));
        let (sender, receiver) = lane(&stats, 0);
        let sending = thread::spawn(move || (0..1_000).for_each(|i| assert!(sender.clone().send_unlimited(i))));
        let received = async {
            for i in 0..1_000 {
                assert_eq!(receiver.recv().await, Some(i));
            }
            assert_eq!(receiver.recv().await, None);
        };
        tokio::time::timeout(Duration::from_secs(10), received).await.expect("the receiver is woken");
        sending.join().unwrap();
    }
}
