//! A bounded queue for authors, refusals and audit lines. Adding a record takes no lock and wakes nobody.
//!
//! Records bypass the actor's mailbox, for two reasons. They wait until the actor collects a batch, which would look
//! like load there. And an operator can lower the limit of a mailbox, which must not drop audit lines.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering::Relaxed},
    mpsc,
};

pub(crate) struct RecordSender<T> {
    queue: mpsc::Sender<T>,
    /// The size of all records in the queue and in batches.
    used: Arc<AtomicUsize>,
    used_max: usize,
    size_of: fn(&T) -> usize,
}

pub(crate) struct RecordReceiver<T> {
    queue: mpsc::Receiver<T>,
    used: Arc<AtomicUsize>,
    size_of: fn(&T) -> usize,
}

/// Records that count towards the limit of their queue until the batch is dropped.
pub struct Batch<T> {
    pub records: Vec<T>,
    size: usize,
    used: Arc<AtomicUsize>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Added {
    /// No other record is in the queue or in a batch.
    First,
    Further,
    /// The queue is full.
    Dropped,
}

/// Creates a queue that drops further records when the sum of `size_of` has reached `used_max`.
pub(crate) fn queue<T>(used_max: usize, size_of: fn(&T) -> usize) -> (RecordSender<T>, RecordReceiver<T>) {
    let (queue_tx, queue_rx) = mpsc::channel();
    let used = Arc::<AtomicUsize>::default();
    let sender = RecordSender { queue: queue_tx, used: used.clone(), used_max, size_of };
    (sender, RecordReceiver { queue: queue_rx, used, size_of })
}

impl<T> RecordSender<T> {
    /// Calls `make` only if the queue has room.
    pub(crate) fn add(&self, make: impl FnOnce() -> T) -> Added {
        if self.used.load(Relaxed) >= self.used_max {
            return Added::Dropped;
        }
        let record = make();
        let used_before = self.used.fetch_add((self.size_of)(&record), Relaxed);
        match self.queue.send(record) {
            Ok(()) if used_before == 0 => Added::First,
            Ok(()) => Added::Further,
            Err(_) => Added::Dropped,
        }
    }
}

impl<T> RecordReceiver<T> {
    pub(crate) fn take(&self) -> Batch<T> {
        let records: Vec<T> = self.queue.try_iter().collect();
        Batch { size: records.iter().map(self.size_of).sum(), records, used: self.used.clone() }
    }
}

impl<T> Drop for Batch<T> {
    fn drop(&mut self) {
        self.used.fetch_sub(self.size, Relaxed);
    }
}
