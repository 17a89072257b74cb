//! Replaces `sampler.rs` on systems that `sampler.rs` does not support. All attempts to record a profile fail.

use std::io;

pub const SAMPLES_PER_SECOND: u32 = 100;

pub struct Sampler;

pub struct Sample {
    pub thread: usize,
    pub stack: Vec<usize>,
}

impl Sampler {
    pub fn start(_samples_max: usize) -> io::Result<Sampler> {
        Err(io::Error::other("CPU profiles need Linux on x86-64 or arm64"))
    }

    pub fn finish(self) -> (Vec<Sample>, usize) {
        (Vec::new(), 0)
    }
}
