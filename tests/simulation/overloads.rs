//! Random overloads, beside the usual faults. A crowd of clients overloads the gate `proposals`. From time to time,
//! calls have also waited in their sockets, for which the simulation only tells the member a time. `requests.rs` checks
//! that no call that was shed has an effect.

use std::time::Duration;

use crate::{
    clients::{clients, is_ending, sleep, time_between},
    world::{ms, secs},
};

/// The seeds from here on belong to this file.
pub const FIRST_SEED: u64 = 4_000_000_000;
/// Both must happen in a run of several seeds.
pub const SHED_AT_GATE: &str = "a write is shed at a gate";
pub const SHED_AT_START: &str = "a call is shed at its start";

/// Lets the backlog of the sockets come and go.
pub async fn vary_backlog() {
    while !is_ending() {
        let wait_max = time_between(ms(100), secs(3));
        for wait_max in [wait_max, Duration::ZERO] {
            clients().socket_wait_max = wait_max;
            sleep(time_between(ms(200), secs(5))).await;
        }
    }
}

/// Returns for how long the next call has waited before its start.
pub fn socket_wait() -> Duration {
    let wait_max = clients().socket_wait_max;
    if wait_max.is_zero() || is_ending() { Duration::ZERO } else { time_between(Duration::ZERO, wait_max) }
}
