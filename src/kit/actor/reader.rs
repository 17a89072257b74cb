//! The actor `reader`: reads all rows that the thread of a connection must not read, because they are on the disk, or
//! too many. So a slow or hanging device stops no connection.
//!
//! It is a pool of threads, and has no core. **Its mailbox** consists of the reads that wait at their gates, where
//! owners take turns. Each [`ReadKind`] has a gate of its own, and each admitted read gets a thread at once. So no kind
//! waits behind another one.
//!
//! - **When a gate is full**, reads wait. If too many wait, those of the greediest owner are refused.
//! - **A caller that gives up** leaves the mailbox. A read that has begun keeps its permit to its end, because a thread
//!   cannot be stopped.
//! - **A panic** fails only that read, and counts as a restart.

use std::{
    collections::BTreeMap,
    io,
    sync::{Arc, LazyLock, Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant},
};

use tokio::runtime::{Builder, Runtime};

use super::{Gate, Permit, QueueFull, Source, Stats, gate::WAITING_MAX, jobs, threads};
use crate::{
    metrics::{AtomicHistogram, COARSE_TIME_BUCKETS},
    sim,
};

/// Number of long lists that are read and sent at the same time, for each thread that serves clients. As many searches
/// can run beside them.
const LISTS_PER_THREAD: usize = 2;
/// Number of short reads that use the disk at the same time, for each such thread. A watch hub starts at most four.
const DISK_READS_PER_THREAD: usize = 6;

/// Only their threads for blocking work are used. These start when they are needed, and end when they are idle.
static POOL: LazyLock<Runtime> = LazyLock::new(|| start_pool(|| ()));
static LOW_PRIORITY_POOL: LazyLock<Runtime> = LazyLock::new(|| start_pool(threads::lower_priority));

fn start_pool(on_thread_start: fn()) -> Runtime {
    let mut builder = Builder::new_current_thread();
    builder.thread_name("reader").on_thread_start(on_thread_start);
    builder.build().expect("a runtime without drivers needs no resources")
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReadKind {
    /// A few rows from the disk. Waits at the gate `disk_reads`.
    Short,
    /// Many keys of the index, but no row from the disk. Waits at `searches`, and has a low priority.
    Search,
    /// A long response, or a chunk of one. Waits at `lists`, and has a low priority.
    List,
    /// The events of a large revision. They have waited for their memory.
    Events,
}

const KIND_NAMES: &[&str] = &["short", "search", "list", "events"];

pub struct Reader {
    pub stats: Arc<Stats>,
    /// The times of short reads, without their wait. They show how fast the disk is.
    pub disk_times: AtomicHistogram,
    reads: Mutex<Reads>,
    disk_reads: Gate,
    searches: Gate,
    lists: Gate,
}

#[derive(Default)]
struct Reads {
    /// Numbers the entries of both maps, so that the oldest one comes first.
    count: u64,
    queued: BTreeMap<u64, Instant>,
    running: BTreeMap<u64, (ReadKind, Instant)>,
    ended_time: Duration,
}

/// A read in the mailbox.
pub struct QueuedRead {
    reader: Arc<Reader>,
    kind: ReadKind,
    number: u64,
    since: Instant,
}

/// A read that has passed its gate.
pub struct AdmittedRead {
    pub queued: QueuedRead,
    pub permit: Permit,
}

struct RunningRead {
    reader: Arc<Reader>,
    kind: ReadKind,
    number: u64,
}

impl Reader {
    pub fn new(client_threads: usize) -> Arc<Self> {
        Arc::new(Self {
            stats: Arc::new(Stats::new("reader", KIND_NAMES, 3 * WAITING_MAX, usize::MAX)),
            disk_times: AtomicHistogram::new(COARSE_TIME_BUCKETS),
            reads: Mutex::default(),
            disk_reads: Gate::new("disk_reads", DISK_READS_PER_THREAD * client_threads, usize::MAX),
            searches: Gate::new("searches", LISTS_PER_THREAD * client_threads, usize::MAX),
            lists: Gate::new("lists", LISTS_PER_THREAD * client_threads, usize::MAX),
        })
    }

    pub fn gates(&self) -> impl Iterator<Item = &Gate> {
        [&self.lists, &self.searches, &self.disk_reads].into_iter()
    }

    pub fn gate(&self, kind: ReadKind) -> &Gate {
        match kind {
            ReadKind::Short => &self.disk_reads,
            ReadKind::Search => &self.searches,
            ReadKind::List | ReadKind::Events => &self.lists,
        }
    }

    /// Waits at the gate for this kind of read. `cost` is charged to the fair share of `source`.
    pub async fn enter(
        self: &Arc<Self>,
        kind: ReadKind,
        source: Source,
        cost: usize,
    ) -> Result<AdmittedRead, QueueFull> {
        let queued = self.queue(kind);
        let permit = self.gate(kind).enter_from(source, cost).await?;
        Ok(AdmittedRead { queued, permit })
    }

    /// Like [`Self::enter`], for work that another gate has admitted.
    pub fn queue(self: &Arc<Self>, kind: ReadKind) -> QueuedRead {
        let _ = self.stats.reserve(0, false);
        let (number, since) = self.update(|reads, now| {
            reads.count += 1;
            reads.queued.insert(reads.count, now);
            (reads.count, now)
        });
        QueuedRead { reader: self.clone(), kind, number, since }
    }

    /// Returns for how long the oldest unfinished short read has run, or zero.
    pub fn oldest_disk_read(&self, now: Instant) -> Duration {
        self.reads().oldest_disk_read(now)
    }

    /// Returns the sum of the times of all reads, including those in progress.
    pub fn total_read_time(&self, now: Instant) -> Duration {
        let reads = self.reads();
        reads.ended_time
            + reads.running.values().map(|(_, began)| now.saturating_duration_since(*began)).sum::<Duration>()
    }

    fn reads(&self) -> MutexGuard<'_, Reads> {
        self.reads.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Changes the reads, and shows the result in the actor's statistics.
    fn update<T>(&self, change: impl FnOnce(&mut Reads, Instant) -> T) -> T {
        let mut reads = self.reads();
        let now = Instant::now();
        let result = change(&mut reads, now);
        let oldest_running = reads.running.values().next().map(|(kind, began)| (*kind as usize, *began));
        self.stats.record_pool(reads.queued.values().next().copied(), oldest_running, now);
        result
    }
}

impl AdmittedRead {
    /// Runs `read` on a thread of the reader, which keeps the permit until it is done. Fails if `read` panics.
    pub async fn run<T: Send + 'static>(self, read: impl FnOnce() -> T + Send + 'static) -> io::Result<T> {
        let Self { queued, permit } = self;
        let read_with_permit = move || {
            let _permit = permit;
            read()
        };
        queued.run(read_with_permit).await
    }
}

impl QueuedRead {
    /// Runs `read` on a thread of the reader. `read` must own its permit. Fails if it panics.
    pub async fn run<T: Send + 'static>(self, read: impl FnOnce() -> T + Send + 'static) -> io::Result<T> {
        let kind = self.kind;
        let job = move || {
            let reader = self.reader.clone();
            reader.stats.record_wait_time(kind as usize, self.since.elapsed());
            drop(self);
            let number = reader.update(|reads, now| reads.begin(kind, now));
            let _running = RunningRead { reader, kind, number };
            sim::panic_if_asked("reader");
            simulate_delay();
            let result = read();
            simulate_delay();
            result
        };
        match kind {
            _ if sim::machine().is_some() => jobs::run_on_thread("reader", job).await,
            ReadKind::Short | ReadKind::Events => Ok(POOL.spawn_blocking(job).await?),
            ReadKind::Search | ReadKind::List => Ok(LOW_PRIORITY_POOL.spawn_blocking(job).await?),
        }
    }
}

impl Drop for QueuedRead {
    fn drop(&mut self) {
        self.reader.stats.release(0);
        self.reader.update(|reads, _| reads.queued.remove(&self.number));
    }
}

fn simulate_delay() {
    if let Some(delay) = sim::machine().and_then(|machine| machine.turn_delay("reader")) {
        jobs::sleep(delay);
    }
}

impl Reads {
    fn begin(&mut self, kind: ReadKind, now: Instant) -> u64 {
        self.count += 1;
        self.running.insert(self.count, (kind, now));
        self.count
    }

    /// Returns how long the read has taken.
    fn end(&mut self, number: u64, now: Instant) -> Duration {
        let (_, began) = self.running.remove(&number).expect("a read ends once");
        let took = now - began;
        self.ended_time += took;
        took
    }

    /// Looks only at short reads. Lists and searches can be slow on a healthy disk, because they are large and have a
    /// low priority.
    fn oldest_disk_read(&self, now: Instant) -> Duration {
        let oldest = self.running.values().find(|(kind, _)| *kind == ReadKind::Short);
        oldest.map_or(Duration::ZERO, |(_, began)| now - *began)
    }
}

impl Drop for RunningRead {
    fn drop(&mut self) {
        let took = self.reader.update(|reads, now| {
            self.reader.stats.record_batch(1);
            reads.end(self.number, now)
        });
        if std::thread::panicking() {
            self.reader.stats.count_restart();
        }
        self.reader.stats.record_service_time(self.kind as usize, 1, took);
        if self.kind == ReadKind::Short {
            self.reader.disk_times.record(took);
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::oneshot;

    use super::*;

    #[tokio::test]
    async fn a_cancelled_read_keeps_its_permit_and_is_timed_until_it_ends() {
        let reader = Reader::new(1);
        let gate = reader.gate(ReadKind::List);
        let (unblock, blocked) = std::sync::mpsc::channel::<()>();
        let (started_tx, started) = oneshot::channel();
        let admitted = reader.enter(ReadKind::List, Source::MEMBER, 10).await.unwrap();
        assert_eq!(reader.stats.depth(), 1);
        let read = admitted.run(move || {
            started_tx.send(()).unwrap();
            let _ = blocked.recv();
        });
        tokio::select! {
            _ = read => panic!("the read has ended, although it is blocked"),
            started = started => started.unwrap(),
        }
        let later = Instant::now() + Duration::from_secs(9);
        let (kind, time) = reader.stats.current_turn(later).unwrap();
        assert_eq!((kind, time.as_secs(), reader.stats.depth(), gate.slot_usage().used), ("list", 9, 0, 1));
        assert!(reader.stats.busy_time(later) >= Duration::from_secs(9));
        assert_eq!(reader.total_read_time(later).as_secs(), 9);
        assert!(reader.oldest_disk_read(later).is_zero(), "a list says nothing about the disk");
        drop(unblock);
        tokio::time::timeout(Duration::from_secs(30), gate.enter(10)).await.expect("the permit is released");
    }
}
