//! The code that the benchmark programs share. See `benches/RUNNING.md`.
//!
//! Most benchmarks read their [`options`], start a [`cluster`], put a [`load`] or a [`storm`] on it, and run a
//! [`probe`] beside it. They print the [`latencies`], and what the server's [`process`] has used, as a [`table`].
//!
//! The harness knows servers only by their command line and their API, so it works with `actd` and with etcd.
#![allow(dead_code, reason = "each program uses only a part")]

pub mod client;
pub mod cluster;
pub mod disk;
pub mod go;
pub mod kubernetes;
pub mod latencies;
pub mod load;
pub mod network;
pub mod options;
pub mod probe;
pub mod process;
pub mod proxy;
pub mod requests;
pub mod storm;
pub mod svg;
pub mod syncs;
pub mod table;
pub mod watchers;

use std::time::Duration;

#[allow(unused_imports)]
pub use self::{client::*, cluster::*, latencies::*, load::*, options::*, probe::*, process::*, table::*, watchers::*};

pub const MIB: f64 = 1_048_576.0;

/// Maximum time for one step, so that a benchmark ends if a server hangs. Long steps are to write a million keys, or to
/// start a server with very much data.
pub const TIMEOUT: Duration = Duration::from_secs(600);

/// Blocks the current thread. The clients continue, because they run on other threads.
#[allow(clippy::disallowed_methods)]
pub fn sleep(duration: Duration) {
    std::thread::sleep(duration);
}
