//! The channel that carries one lane of a mailbox. The mailbox, not the channel, enforces limits and wakes the actor.
//!
//! flume could wake the receiver, too, but would hold the lock of its queue meanwhile. The receiver, which runs on
//! another thread, would then often wait for this lock.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering::SeqCst},
    mpsc,
};

use super::gate::drop_undeliverable;

pub(super) enum ChannelSender<T> {
    Flume(Arc<Flume<T>>),
    LockFree(mpsc::Sender<T>),
}

/// Dropping it drops all queued messages and rejects new ones.
pub(super) enum ChannelReceiver<T> {
    Flume(Arc<Flume<T>>),
    LockFree(mpsc::Receiver<T>),
}

/// Both ends of a flume channel. flume itself keeps queued messages until the last sender is dropped, so their callers
/// would wait forever for an actor that has stopped.
pub(super) struct Flume<T> {
    tx: flume::Sender<T>,
    rx: flume::Receiver<T>,
    is_closed: AtomicBool,
}

pub(super) fn channel<T>(is_lock_free: bool) -> (ChannelSender<T>, ChannelReceiver<T>) {
    if is_lock_free {
        let (tx, rx) = mpsc::channel();
        return (ChannelSender::LockFree(tx), ChannelReceiver::LockFree(rx));
    }
    let (tx, rx) = flume::unbounded();
    let shared = Arc::new(Flume { tx, rx, is_closed: false.into() });
    (ChannelSender::Flume(shared.clone()), ChannelReceiver::Flume(shared))
}

impl<T> ChannelSender<T> {
    /// Returns the message if the receiver was dropped.
    pub(crate) fn send(&self, message: T) -> Result<(), T> {
        match self {
            Self::Flume(shared) if shared.is_closed.load(SeqCst) => Err(message),
            Self::Flume(shared) => {
                shared.tx.send(message).map_err(flume::SendError::into_inner)?;
                // The receiver may have emptied the queue for the last time since the first check.
                if shared.is_closed.load(SeqCst) {
                    drop_undeliverable(shared.rx.drain());
                }
                Ok(())
            }
            Self::LockFree(tx) => tx.send(message).map_err(|unsent| unsent.0),
        }
    }

    /// Number of queued messages. `None` for the lock-free channel, which does not count them.
    pub(crate) fn queued_count(&self) -> Option<usize> {
        match self {
            Self::Flume(shared) => Some(shared.tx.len()),
            Self::LockFree(_) => None,
        }
    }
}

impl<T> ChannelReceiver<T> {
    pub(crate) fn try_recv(&self) -> Option<T> {
        match self {
            Self::Flume(shared) => shared.rx.try_recv().ok(),
            Self::LockFree(rx) => rx.try_recv().ok(),
        }
    }

    /// See [`ChannelSender::queued_count`].
    pub(crate) fn queued_count(&self) -> Option<usize> {
        match self {
            Self::Flume(shared) => Some(shared.rx.len()),
            Self::LockFree(_) => None,
        }
    }
}

impl<T> Clone for ChannelSender<T> {
    fn clone(&self) -> Self {
        match self {
            Self::Flume(shared) => Self::Flume(shared.clone()),
            Self::LockFree(tx) => Self::LockFree(tx.clone()),
        }
    }
}

impl<T> Drop for ChannelReceiver<T> {
    fn drop(&mut self) {
        if let Self::Flume(shared) = self {
            shared.is_closed.store(true, SeqCst);
            drop(shared.rx.drain());
        }
    }
}
