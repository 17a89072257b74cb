//! Measures where the time of one call goes. The same measurement serves for watch events and TLS handshakes.
//!
//! **There are no gaps.** A call is in exactly one [`Stage`] at any moment, from its socket until its response is
//! handed to HTTP/2. Whoever passes it on names the next stage, and the time since the last change counts for the
//! previous one. So a call that is canceled ends in the stage in which it was waiting. Time in which the process did
//! not run counts as [`Stage::Frozen`] instead.
//!
//! The handler of a call finds its [`Stages`] through the task ([`scope`]). Raft and the applier get them with the
//! channel for the reply. Only one of them works on a call at a time, so the atomic fields need no order.
//!
//! `actd_server::telemetry::stages` adds up the results, and `actd_control::monitor::diagnosis` reports them.

use std::{
    fmt,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicU8, AtomicU64, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use actd_kit::actor::{freezes, stopwatch::LONG_WAIT};

/// So many bytes of a key are kept for the slow log.
const KEY_BYTES_MAX: usize = 128;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stage {
    /// The client has sent the call, and the member has not begun it yet.
    Socket,
    /// Waiting for the client, which sends its request or reads a response.
    Client,
    /// Decoding and checking the request. Also the work of methods that neither read nor write keys.
    Handler,
    /// Waiting for a rate limit that an operator has set.
    Budget,
    /// Waiting for admission, because the work in progress is limited.
    Gate,
    /// Waiting until raft adds the request to the log.
    Raft,
    /// Writing and syncing the log entry on this member.
    Wal,
    /// Waiting for the quorum, which stores the log entry or confirms the leader.
    Replicate,
    /// Waiting for the applier.
    Apply,
    /// Reading rows from memory or the disk.
    Read,
    /// Waiting until the watch hub has queued an event for its stream.
    Hub,
    /// The computations of a TLS handshake.
    Tls,
    /// Passing the answer to the connection's thread, and encoding it.
    Respond,
    /// The process did not run.
    Frozen,
}

impl Stage {
    pub const ALL: [Self; 14] = {
        use Stage::*;
        [Socket, Client, Handler, Budget, Gate, Raft, Wal, Replicate, Apply, Read, Hub, Tls, Respond, Frozen]
    };

    pub fn name(self) -> &'static str {
        match self {
            Self::Socket => "socket",
            Self::Client => "client",
            Self::Handler => "handler",
            Self::Budget => "budget",
            Self::Gate => "gate",
            Self::Raft => "raft",
            Self::Wal => "wal",
            Self::Replicate => "replicate",
            Self::Apply => "apply",
            Self::Read => "read",
            Self::Hub => "hub",
            Self::Tls => "tls",
            Self::Respond => "respond",
            Self::Frozen => "frozen",
        }
    }
}

/// One value for each stage, in the order of [`Stage::ALL`].
pub type ByStage<T> = [T; Stage::ALL.len()];

/// The kinds of work whose stages are added up separately.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Class {
    /// Puts, deletions, transactions that write, and grants of leases.
    Write,
    /// Gets, and short ranges and transactions that only read.
    Read,
    /// Reads that are too long for the connection's thread.
    List,
    Event,
    Handshake,
    /// All other calls. They appear only in the slow log.
    Other,
}

impl Class {
    pub const ALL: [Self; 6] = [Self::Write, Self::Read, Self::List, Self::Event, Self::Handshake, Self::Other];

    pub fn name(self) -> &'static str {
        match self {
            Self::Write => "write",
            Self::Read => "read",
            Self::List => "list",
            Self::Event => "event",
            Self::Handshake => "handshake",
            Self::Other => "other",
        }
    }
}

/// One value for each class, in the order of [`Class::ALL`].
pub type ByClass<T> = [T; Class::ALL.len()];

/// The beginning of the first key of a request. It is a copy, because a slice would keep the whole request in memory.
#[derive(Debug)]
pub struct FirstKey {
    bytes: [u8; KEY_BYTES_MAX],
    whole_len: usize,
}

impl FirstKey {
    pub fn beginning(&self) -> &[u8] {
        &self.bytes[..self.whole_len.min(KEY_BYTES_MAX)]
    }

    pub fn is_truncated(&self) -> bool {
        self.whole_len > KEY_BYTES_MAX
    }
}

/// The time that one call has spent in each stage, and the facts about it that the slow log shows.
#[derive(Debug)]
pub struct Stages {
    pub start: Instant,
    /// The time up to so many nanoseconds after `start` is counted.
    counted_until: AtomicU64,
    nanos: ByStage<AtomicU64>,
    current: AtomicU8,
    class: AtomicU8,
    key: OnceLock<FirstKey>,
    /// The member whose message has ended the stage `Replicate`, or 0.
    pub waited_for: AtomicU64,
    /// The part of the stage `Apply` in which the applier has executed this call, and not earlier ones.
    pub execution_nanos: AtomicU64,
    pub request_bytes: AtomicU64,
    pub response_bytes: AtomicU64,
}

impl Stages {
    pub fn new(class: Class, first: Stage, start: Instant) -> Arc<Self> {
        Arc::new(Self {
            start,
            counted_until: 0.into(),
            nanos: Default::default(),
            current: (first as u8).into(),
            class: (class as u8).into(),
            key: OnceLock::new(),
            waited_for: 0.into(),
            execution_nanos: 0.into(),
            request_bytes: 0.into(),
            response_bytes: 0.into(),
        })
    }

    /// Ends the current stage, and returns it.
    pub fn enter(&self, next: Stage, now: Instant) -> Stage {
        let current = Stage::ALL[usize::from(self.current.load(Relaxed))];
        self.count_as(current, now);
        self.current.store(next as u8, Relaxed);
        current
    }

    /// Counts the time until `end` as `stage`, as far as it is not counted yet. For stages that are known only
    /// afterwards.
    pub fn count_as(&self, stage: Stage, end: Instant) {
        let end_nanos = end.saturating_duration_since(self.start).as_nanos() as u64;
        let Some(nanos) = end_nanos.checked_sub(self.counted_until.load(Relaxed)) else { return };
        self.counted_until.store(end_nanos, Relaxed);
        let mut time = Duration::from_nanos(nanos);
        // No freeze is shorter.
        if time > LONG_WAIT {
            let frozen = freezes::between(end - time, end);
            self.add(Stage::Frozen, frozen);
            time = time.saturating_sub(frozen);
        }
        self.add(stage, time);
    }

    /// Adds a time from before `start`.
    pub fn add(&self, stage: Stage, time: Duration) {
        let nanos = &self.nanos[stage as usize];
        nanos.store(nanos.load(Relaxed) + time.as_nanos() as u64, Relaxed);
    }

    pub fn times(&self) -> ByStage<Duration> {
        self.nanos.each_ref().map(|nanos| Duration::from_nanos(nanos.load(Relaxed)))
    }

    /// Returns the stages that have taken any time.
    pub fn passed(&self) -> impl Iterator<Item = (Stage, Duration)> + use<> {
        Stage::ALL.into_iter().zip(self.times()).filter(|(_, time)| !time.is_zero())
    }

    pub fn class(&self) -> Class {
        Class::ALL[usize::from(self.class.load(Relaxed))]
    }

    pub fn key(&self) -> Option<&FirstKey> {
        self.key.get()
    }

    /// Only the first key of a call is kept.
    pub fn set_key(&self, key: &[u8]) {
        self.key.get_or_init(|| {
            let mut bytes = [0; KEY_BYTES_MAX];
            let len = key.len().min(KEY_BYTES_MAX);
            bytes[..len].copy_from_slice(&key[..len]);
            FirstKey { bytes, whole_len: key.len() }
        });
    }
}

/// The stages for a log line: `gate 1.2ms, raft 80µs, …`.
impl fmt::Display for Stages {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, (stage, time)) in self.passed().enumerate() {
            write!(f, "{}{} {time:.1?}", if index == 0 { "" } else { ", " }, stage.name())?;
        }
        Ok(())
    }
}

tokio::task_local! {
    static CALL: Option<Arc<Stages>>;
}

/// Runs the handler of a call. The functions below refer to `stages`, and do nothing if no call is measured.
pub fn scope<F: Future>(stages: Option<Arc<Stages>>, handler: F) -> impl Future<Output = F::Output> {
    CALL.scope(stages, handler)
}

fn with_call<T>(action: impl FnOnce(&Arc<Stages>) -> T) -> Option<T> {
    CALL.try_with(|call| call.as_ref().map(action)).ok().flatten()
}

pub fn current() -> Option<Arc<Stages>> {
    with_call(Arc::clone)
}

/// Returns the stage that has ended.
pub fn enter(next: Stage, now: Instant) -> Stage {
    with_call(|call| call.enter(next, now)).unwrap_or(Stage::Handler)
}

/// See [`Stages::count_as`].
pub fn count_as(stage: Stage, end: Instant) {
    with_call(|call| call.count_as(stage, end));
}

/// Counts `wait` as `stage`, and then returns to the previous stage.
pub async fn during<F: Future>(stage: Stage, wait: F) -> F::Output {
    let previous = enter(stage, Instant::now());
    let output = wait.await;
    enter(previous, Instant::now());
    output
}

/// Says what the call is. `key` is empty if it has none.
pub fn describe(class: Class, key: &[u8]) {
    freezes::note_work();
    with_call(|call| {
        call.class.store(class as u8, Relaxed);
        if !key.is_empty() {
            call.set_key(key);
        }
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_moment_counts_for_one_stage() {
        let start = Instant::now();
        let at = |millis| start + Duration::from_millis(millis);
        let stages = Stages::new(Class::Write, Stage::Gate, start);
        assert_eq!(stages.enter(Stage::Replicate, at(2)), Stage::Gate);
        stages.count_as(Stage::Wal, at(5));
        // This time is counted already.
        stages.count_as(Stage::Raft, at(4));
        stages.enter(Stage::Apply, at(9));
        assert_eq!(stages.to_string(), "gate 2.0ms, wal 3.0ms, replicate 4.0ms");
    }

    #[tokio::test]
    async fn a_canceled_call_ends_in_the_stage_of_its_wait() {
        let stages = Stages::new(Class::Other, Stage::Handler, Instant::now());
        let handler = async {
            describe(Class::Read, &[b'k'; 200]);
            during(Stage::Budget, async {}).await;
            assert_eq!(enter(Stage::Read, Instant::now()), Stage::Handler);
            during(Stage::Gate, std::future::pending::<()>()).await;
        };
        assert!(futures_util::FutureExt::now_or_never(scope(Some(stages.clone()), handler)).is_none());
        assert_eq!((stages.enter(Stage::Client, Instant::now()), stages.class()), (Stage::Gate, Class::Read));
        let key = stages.key().unwrap();
        assert!(key.is_truncated() && key.beginning() == [b'k'; KEY_BYTES_MAX]);
        assert!(current().is_none());
    }
}
