//! Tests of the log, with shared helpers.

mod crash;
mod damage;
mod faults;
mod files;
mod recovery;
mod salvage;

use std::{
    path::{Path, PathBuf},
    sync::Arc,
};

use actd_client::pb::{etcdserverpb::Metadata, raftpb, walpb};
use actd_kit::disk::{Disk, RealDisk, sim::SimDisk};
use bytes::Bytes;
use prost::Message;

use super::{
    record::Encoder,
    segment::SegmentName,
    segmented_log::{BUFFERED_BYTES_MAX, PAGE_BYTES, ZEROS_STEP_BYTES},
    *,
};

pub(super) fn entry(term: u64, index: u64, data: &[u8]) -> raftpb::Entry {
    raftpb::Entry {
        r#type: None,
        term: Some(term),
        index: Some(index),
        data: (!data.is_empty()).then(|| Bytes::copy_from_slice(data)),
    }
}

/// Creates a message to the WAL writer that appends entries with these indexes.
pub(super) fn append(number: u64, term: u64, indexes: std::ops::RangeInclusive<u64>) -> Append {
    let entry = |index| raftpb::Entry { term: Some(term), index: Some(index), ..Default::default() };
    Append { number, snapshot: None, entries: indexes.map(entry).collect(), hard_state: None, must_sync: true }
}

pub(super) fn state(term: u64, vote: u64, commit: u64) -> raftpb::HardState {
    raftpb::HardState { term: Some(term), vote: Some(vote), commit: Some(commit) }
}

pub(super) fn snapshot(index: u64, term: u64) -> walpb::Snapshot {
    let conf_state = raftpb::ConfState { voters: vec![7], auto_leave: Some(false), ..Default::default() };
    walpb::Snapshot { index: Some(index), term: Some(term), conf_state: Some(conf_state) }
}

pub(super) fn metadata() -> Metadata {
    Metadata { node_id: Some(0x8e9e_05c5_2164_694d), cluster_id: Some(0xcdf8_18b4_3912_7c2e) }
}

pub(super) fn dir() -> &'static Path {
    Path::new("/member/wal")
}

/// Options for a log with segments of only 1000 bytes.
pub(super) fn small_segments(disk: &SimDisk) -> Options {
    Options { segment_bytes: 1000, disk: Arc::new(disk.clone()), ..Options::new(dir()) }
}

/// Returns the names of all segments on the disk, in order.
pub(super) fn segment_names(disk: &SimDisk) -> Vec<String> {
    let mut names = disk.list(dir()).unwrap();
    names.retain(|name| name.ends_with(".wal"));
    names.sort();
    names
}

pub(super) fn read_segment(disk: &SimDisk, name: &str) -> Vec<u8> {
    disk.read(&dir().join(name)).unwrap()
}

/// Creates a disk that contains only these segments.
pub(super) fn disk_with(segments: &[(String, Vec<u8>)]) -> SimDisk {
    let disk = SimDisk::default();
    disk.create_dir(dir()).unwrap();
    for (name, bytes) in segments {
        disk.write(&dir().join(name), bytes).unwrap();
    }
    disk
}
