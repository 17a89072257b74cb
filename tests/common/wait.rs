//! Waits for conditions that depend on other processes.

use std::{
    fmt::{Debug, Display},
    panic::Location,
    time::{Duration, Instant},
};

/// Only a failing test waits this long, so it is far more than a busy machine needs.
const TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// The pause between attempts grows up to this, so that a long wait does not keep the servers busy.
const POLL_INTERVAL_MAX: Duration = Duration::from_millis(50);

/// The result of one attempt: a `bool`, an `Option` or a `Result`.
pub trait Outcome {
    type Value;

    fn into_result(self) -> Result<Self::Value, String>;
}

impl Outcome for bool {
    type Value = ();

    fn into_result(self) -> Result<(), String> {
        self.then_some(()).into_result()
    }
}

impl<T> Outcome for Option<T> {
    type Value = T;

    fn into_result(self) -> Result<T, String> {
        self.ok_or_else(String::new)
    }
}

impl<T, E: Debug> Outcome for Result<T, E> {
    type Value = T;

    fn into_result(self) -> Result<T, String> {
        self.map_err(|e| format!("; the last attempt returned {e:?}"))
    }
}

/// Repeats `attempt` until it succeeds, and returns its value. `what` describes the success.
#[track_caller]
pub fn eventually<O: Outcome>(what: &str, mut attempt: impl FnMut() -> O) -> O::Value {
    let began = Instant::now();
    loop {
        match attempt().into_result() {
            Ok(value) => return value,
            Err(error) => sleep(next_pause(began, what, &error)),
        }
    }
}

/// Like [`eventually`], but lets other tasks run. A timeout names the caller's line, and the last error of `attempt`.
#[track_caller]
pub fn eventually_async<O: Outcome>(mut attempt: impl AsyncFnMut() -> O) -> impl Future<Output = O::Value> {
    let caller = Location::caller().to_string();
    async move {
        let began = Instant::now();
        loop {
            let pause = match attempt().await.into_result() {
                Ok(value) => return value,
                Err(error) => next_pause(began, &caller, &error),
            };
            tokio::time::sleep(pause).await;
        }
    }
}

/// Repeats `call` while it fails with an error that contains `reason`. Any other error fails the test.
#[track_caller]
pub fn repeat_while_refused<T, E: Debug + Display>(
    reason: &str,
    mut call: impl AsyncFnMut() -> Result<T, E>,
) -> impl Future<Output = T> {
    eventually_async(async move || call().await.inspect_err(|e| assert!(e.to_string().contains(reason), "{e}")))
}

#[track_caller]
fn next_pause(began: Instant, what: &str, error: &str) -> Duration {
    assert!(began.elapsed() < TIMEOUT, "timeout: {what}{error}");
    (began.elapsed() / 4).clamp(POLL_INTERVAL, POLL_INTERVAL_MAX)
}

/// Waits before the next check, in a loop that [`eventually`] cannot express.
pub fn pause() {
    sleep(POLL_INTERVAL);
}

#[allow(clippy::disallowed_methods, reason = "tests run no actors")]
fn sleep(time: Duration) {
    std::thread::sleep(time);
}

/// Waits between two attempts that are expensive.
pub fn long_pause() {
    sleep(Duration::from_millis(300));
}
