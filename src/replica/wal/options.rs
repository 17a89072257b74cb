//! The directory of a log, the size of its segments, and whether it syncs.

use std::{path::PathBuf, sync::Arc};

use actd_kit::{
    disk::{Disk, RealDisk},
    sim,
};

/// When a segment reaches this size, the log starts the next segment.
pub const SEGMENT_BYTES: u64 = 64_000_000;

#[derive(Clone)]
pub struct Options {
    /// Directory that contains the segments of the log.
    pub dir: PathBuf,
    /// When a segment reaches this size, the log starts the next segment.
    pub segment_bytes: u64,
    /// If true, the log never syncs its files. This is faster, but a power loss can lose acknowledged writes.
    pub unsafe_no_fsync: bool,
    pub disk: Arc<dyn Disk>,
}

impl Options {
    pub fn new(dir: impl Into<PathBuf>) -> Options {
        Options {
            dir: dir.into(),
            segment_bytes: usual_segment_bytes(),
            unsafe_no_fsync: false,
            disk: Arc::new(RealDisk),
        }
    }

    /// Makes the segments smaller if the current and the next one would not fit beside the reserve, which is a third of
    /// a small disk. The member would then refuse writes although it has hardly any data.
    pub fn fit_to_disk(&mut self, total_bytes: u64) {
        // Some file systems report a size of 0.
        if total_bytes == 0 {
            return;
        }
        if total_bytes < 3 * self.segment_bytes {
            self.segment_bytes = total_bytes.div_ceil(16);
        }
    }
}

pub(super) fn usual_segment_bytes() -> u64 {
    sim::constant("segment_bytes", SEGMENT_BYTES)
}
