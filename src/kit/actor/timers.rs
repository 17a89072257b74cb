//! Timers for background work. An idle server spends most of its CPU time on waking up, so these timers fire together.
//!
//! Timers fire once a second, unless there is a reason for more:
//!
//! | timer | faster | while |
//! |---|---|---|
//! | raft's tick, on raft's thread | each heartbeat interval | the cluster has other members, or requests wait |
//! | samples of the load (`guard::activity`) | each 100 ms | work waits, or 100 calls or entries arrive in a second |
//! | checks of the free disk space | each 100 ms | a disk is nearly full |
//! | the lease timer | each 50 ms | a lease may expire within 3 s, or renewals depend on entries that wait for the applier |
//! | checkpoints | each 500 ms | much is written |
//! | the measurement of `freezes`, which otherwise has no timer | each 25 ms | keys are read or written |
//!
//! So a sudden load is measured up to a second late. Threads for RPCs, the log and the applier have no regular timer. A
//! put of a single client causes eight switches between threads: two for the RPC thread (request, response), two for
//! raft (proposal, persisted), three for the WAL writer (the append, and two waits for the disk within one sync), and
//! one for the applier. The last two threads have no sockets, so they wait on a futex, which is cheaper to wake than
//! `epoll`.

use std::{
    sync::LazyLock,
    time::{Duration, Instant, SystemTime, UNIX_EPOCH},
};

/// The interval of background work while the member has little to do.
pub const QUIET_INTERVAL: Duration = Duration::from_secs(1);

static START: LazyLock<Instant> = LazyLock::new(Instant::now);

/// Waits for at most `period`: until the next multiple of it on a clock that all tasks share. So a thread wakes only
/// once for all its tasks that are due.
pub async fn next_tick(period: Duration) {
    let start = *START;
    tokio::time::sleep_until((start + next_multiple(start.elapsed(), period)).into()).await;
}

pub(super) fn clock_start() -> Instant {
    *START
}

/// Returns the time since 1970.
#[allow(clippy::disallowed_methods)] // the applier does not use it for the results of requests
pub fn unix_time() -> Duration {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()
}

pub(super) fn next_multiple(time: Duration, period: Duration) -> Duration {
    let period = period.as_nanos().max(1);
    Duration::from_nanos(((time.as_nanos() / period + 1) * period) as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ticks_of_different_periods_coincide() {
        let ms = Duration::from_millis;
        for period in [50, 100, 500, 1000, 2000] {
            assert_eq!(next_multiple(ms(1977), ms(period)), ms(2000));
            assert_eq!(next_multiple(ms(2000), ms(period)), ms(2000 + period));
        }
    }
}
