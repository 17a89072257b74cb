//! Replaces the module `profile` in builds without the CPU profiler.

use std::{io, time::Duration};

/// No recording can start, so this type has no values.
pub enum Recording {}

impl Recording {
    pub fn start(_planned_duration: Duration) -> io::Result<Self> {
        Err(io::Error::other(
            "this build has no profiler; install a package, or run `cargo build --release --features profiler` on Linux",
        ))
    }

    pub fn finish(self) -> io::Result<Vec<u8>> {
        match self {}
    }
}

pub fn function_names(addresses: &[usize]) -> Vec<Option<String>> {
    vec![None; addresses.len()]
}
