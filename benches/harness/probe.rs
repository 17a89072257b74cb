//! The probe: a client that repeats a request and measures its latency, usually beside a load.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    thread,
    time::{Duration, Instant},
};

use common::calls::{block_on, get, put};

use super::{Call, Cluster, Latencies, RawClient, sleep};

/// Decides when a client sends its requests, and records their latencies. The caller provides the request:
///
/// ```ignore
/// while probe.next_turn().await {
///     probe.time(client.send(&call)).await.expect("the request succeeds");
/// }
/// ```
pub struct Probe {
    pace: Pace,
    stop: Stop,
    turn_start: Option<Instant>,
    pub latencies: Latencies,
}

#[derive(Clone, Copy)]
pub enum Pace {
    /// Each turn follows the last one at once.
    Continuous,
    /// The time from the end of a turn to the start of the next one.
    Pause(Duration),
    /// The time between the starts of two turns. If a turn takes longer, the next one follows at once.
    Interval(Duration),
}

impl Probe {
    pub fn new(pace: Pace, stop: Stop) -> Self {
        Self { pace, stop, turn_start: None, latencies: Latencies::default() }
    }

    /// Waits for the next turn. Returns false if the probe should stop. There is always a first turn.
    pub async fn next_turn(&mut self) -> bool {
        let wait = self.time_to_next_turn();
        // Even an empty sleep would last until the next tick of the runtime's timer.
        if !wait.is_zero() {
            tokio::time::sleep(wait).await;
        }
        self.begin_turn()
    }

    /// Sends a request and records its latency.
    pub async fn time<T>(&mut self, request: impl Future<Output = T>) -> T {
        let start = Instant::now();
        let response = request.await;
        self.latencies.push(start.elapsed());
        response
    }

    /// Runs all turns of a request that blocks the thread.
    pub fn repeat_blocking(mut self, mut request: impl FnMut()) -> Latencies {
        while self.begin_turn() {
            let start = Instant::now();
            request();
            self.latencies.push(start.elapsed());
            sleep(self.time_to_next_turn());
        }
        self.latencies
    }

    fn time_to_next_turn(&self) -> Duration {
        match (self.pace, self.turn_start) {
            (Pace::Continuous, _) | (_, None) => Duration::ZERO,
            (Pace::Pause(pause), Some(_)) => pause,
            (Pace::Interval(interval), Some(start)) => interval.saturating_sub(start.elapsed()),
        }
    }

    fn begin_turn(&mut self) -> bool {
        let is_first = self.turn_start.replace(Instant::now()).is_none();
        is_first || !self.stop.is_due()
    }
}

/// Tells clients to stop, on request or after some time.
#[derive(Clone, Default)]
pub struct Stop {
    is_requested: Arc<AtomicBool>,
    deadline: Option<Instant>,
}

impl Stop {
    pub fn after(period: Duration) -> Self {
        Self { is_requested: Arc::default(), deadline: Some(Instant::now() + period) }
    }

    pub fn request(&self) {
        self.is_requested.store(true, Relaxed);
    }

    pub fn is_due(&self) -> bool {
        self.is_requested.load(Relaxed) || self.deadline.is_some_and(|deadline| Instant::now() >= deadline)
    }
}

/// Runs `work` while threads run `background`, which receives the number of its thread. Returns the results of both.
pub fn beside<T, B: Send>(
    threads: usize,
    background: impl Fn(usize, Stop) -> B + Sync,
    work: impl FnOnce() -> T,
) -> (T, Vec<B>) {
    let (stop, background) = (&Stop::default(), &background);
    thread::scope(|scope| {
        let threads: Vec<_> =
            (0..threads).map(|number| scope.spawn(move || background(number, stop.clone()))).collect();
        // The threads must also stop after a panic, because the scope waits for them.
        let result = std::panic::catch_unwind(std::panic::AssertUnwindSafe(work));
        stop.request();
        let results = threads.into_iter().map(|thread| thread.join().expect("the client does not panic")).collect();
        (result.unwrap_or_else(|panic| std::panic::resume_unwind(panic)), results)
    })
}

/// Returns the latencies of small puts while `work` runs.
pub fn puts_during(cluster: &Cluster, work: impl FnOnce()) -> Latencies {
    calls_during(cluster, &[Call::put(&put("/probe", "small"))], work).remove(0)
}

/// Returns the latencies of small puts, and those of gets, while `work` runs.
pub fn puts_and_gets_during(cluster: &Cluster, work: impl FnOnce()) -> Vec<Latencies> {
    calls_during(cluster, &[Call::put(&put("/probe", "small")), Call::range(&get("/probe"))], work)
}

/// Sends each call to the leader every 5 ms, on a connection and a thread of its own.
fn calls_during(cluster: &Cluster, calls: &[Call], work: impl FnOnce()) -> Vec<Latencies> {
    let send = |number: usize, stop| {
        block_on(async {
            let mut client = RawClient::new(cluster.connect(0).await);
            let mut probe = Probe::new(Pace::Interval(Duration::from_millis(5)), stop);
            while probe.next_turn().await {
                probe.time(client.send(&calls[number])).await.expect("the request succeeds");
            }
            probe.latencies
        })
    };
    beside(calls.len(), send, work).1
}
