//! Opens logs whose records were changed. Most changes keep the checksums valid, because the log checks them before it
//! decodes a record.

use std::{path::Path, sync::Arc};

use actd_client::pb::{
    etcdserverpb::Metadata,
    raftpb::{ConfState, Entry, HardState},
    walpb::{Record, Snapshot},
};
use actd_kit::disk::{Disk, sim::SimDisk};
use actd_replica::wal::{Error, Options, Wal};
use prost::Message;

use crate::{input::Input, memory};

const METADATA_TYPE: i64 = 1;
const ENTRY_TYPE: i64 = 2;
const STATE_TYPE: i64 = 3;
const CRC_TYPE: i64 = 4;
const SNAPSHOT_TYPE: i64 = 5;

const SEGMENT_BYTES: u64 = 4 << 10;

/// Type and data of a record.
type RecordContent = (i64, Vec<u8>);

fn entry(index: u64, term: u64, data: Vec<u8>) -> RecordContent {
    let entry = Entry { term: Some(term), index: Some(index), data: Some(data.into()), ..Default::default() };
    (ENTRY_TYPE, entry.encode_to_vec())
}

fn state(term: u64, commit: u64) -> RecordContent {
    (STATE_TYPE, HardState { term: Some(term), vote: Some(1), commit: Some(commit) }.encode_to_vec())
}

fn snapshot(index: u64, term: u64) -> RecordContent {
    let conf_state = ConfState { voters: vec![1, 2, 3], auto_leave: Some(false), ..Default::default() };
    (SNAPSHOT_TYPE, Snapshot { index: Some(index), term: Some(term), conf_state: Some(conf_state) }.encode_to_vec())
}

fn metadata() -> RecordContent {
    (METADATA_TYPE, Metadata { node_id: Some(1), cluster_id: Some(2) }.encode_to_vec())
}

/// The records of a valid log.
fn valid_log(input: &mut Input) -> Vec<RecordContent> {
    let mut log = vec![
        metadata(),
        (SNAPSHOT_TYPE, Snapshot { index: Some(0), term: Some(0), ..Default::default() }.encode_to_vec()),
    ];
    let (mut last_index, mut committed_index, mut term) = (0, 0, 1);
    for _ in 0..input.below(12) {
        match input.below(6) {
            0..3 => {
                last_index += 1;
                log.push(entry(last_index, term, input.bytes(40)));
            }
            3 => {
                committed_index = last_index;
                log.push(state(term, committed_index));
            }
            4 if committed_index > 0 => log.push(snapshot(committed_index, term)),
            _ => {
                // A new leader replaces the entries that are not committed.
                term += 1;
                last_index = committed_index;
                log.push(state(term, committed_index));
            }
        }
    }
    log
}

/// Changes the type, the numbers or the bytes of a record.
fn change_record(input: &mut Input, (kind, data): &mut RecordContent) {
    match input.below(4) {
        0 => {
            *kind =
                input.choose(&[0, METADATA_TYPE, ENTRY_TYPE, STATE_TYPE, CRC_TYPE, SNAPSHOT_TYPE, 6, 258, -1, i64::MIN])
        }
        1 => input.damage(data),
        _ => {
            let (a, b) = (input.number(), input.number());
            (*kind, *data) = match *kind {
                STATE_TYPE => state(a, b),
                SNAPSHOT_TYPE => snapshot(a, b),
                _ => entry(a, b, input.bytes(20)),
            };
        }
    }
}

/// A segment of the log. Its records have valid checksums and lengths.
struct Segment {
    bytes: Vec<u8>,
    crc: u32,
}

impl Segment {
    fn new(crc: u32) -> Self {
        let mut segment = Self { bytes: Vec::new(), crc };
        segment.append_frame(Record { r#type: Some(CRC_TYPE), crc: Some(crc), data: None });
        segment
    }

    fn append_record(&mut self, (kind, data): RecordContent) {
        self.crc = crc32c::crc32c_append(self.crc, &data);
        self.append_frame(Record { r#type: Some(kind), crc: Some(self.crc), data: Some(data.into()) });
    }

    fn append_frame(&mut self, record: Record) {
        let record = record.encode_to_vec();
        let padding = record.len().next_multiple_of(8) - record.len();
        let flag = if padding == 0 { 0 } else { 0x80 | padding as u64 };
        self.bytes.extend((record.len() as u64 | flag << 56).to_le_bytes());
        self.bytes.extend(record);
        self.bytes.resize(self.bytes.len() + padding, 0);
    }
}

pub fn open_log(input: &mut Input) -> &'static str {
    let mut records = valid_log(input);
    if input.one_in(2) {
        input.shuffle(&mut records);
    }
    if input.one_in(2) {
        let position = input.below(records.len());
        if let Some(record) = records.get_mut(position) {
            change_record(input, record);
        }
    }
    let mut segments = vec![Segment::new(0)];
    // The name of a segment's file consists of its sequence number and the index of its first entry.
    let mut names = vec![(0, 0)];
    let mut next_index = 1;
    for (position, record) in records.into_iter().enumerate() {
        let last = segments.last_mut().expect("the log has a segment");
        if position > 2 && input.one_in(6) {
            let mut next = Segment::new(last.crc);
            next.append_record(metadata());
            segments.push(next);
            names.push((names.len() as u64, if input.one_in(8) { input.number() } else { next_index }));
        }
        if let (ENTRY_TYPE, Ok(entry)) = (record.0, Entry::decode(&record.1[..])) {
            next_index = entry.index().wrapping_add(1);
        }
        segments.last_mut().expect("the log has a segment").append_record(record);
    }

    let disk = SimDisk::default();
    let dir = Path::new("/wal");
    disk.create_dir(dir).expect("a new directory");
    let mut log_bytes = 0;
    let segment_count = segments.len();
    for (position, (mut segment, (sequence, index))) in segments.into_iter().zip(names).enumerate() {
        if position + 1 == segment_count {
            // The end of the last segment is preallocated.
            segment.bytes.resize(segment.bytes.len() + input.choose(&[0, 8, 1000]), 0);
        }
        if input.one_in(4) {
            input.damage(&mut segment.bytes);
        }
        log_bytes += segment.bytes.len();
        disk.write(&dir.join(format!("{sequence:016x}-{index:016x}.wal")), &segment.bytes).expect("a new file");
    }

    // The memory limit includes buffers, because the log reads its files in pieces of 1 MiB.
    let result = memory::with_limit((4 << 20) + 100 * log_bytes, || Wal::open(options(&disk)));
    match result {
        Ok((wal, recovered)) => {
            let is_torn = recovered.repair.is_some();
            check_appending(wal, &disk);
            if is_torn { "torn" } else { "complete" }
        }
        Err(Error::Damaged { .. }) => "damaged",
        Err(Error::Incomplete { .. }) => "incomplete",
        Err(e) => panic!("{e}"),
    }
}

fn options(disk: &SimDisk) -> Options {
    Options { segment_bytes: SEGMENT_BYTES, disk: Arc::new(disk.clone()), ..Options::new("/wal") }
}

/// Checks that the log accepts another entry, and that the entry is still there when the log is opened again.
fn check_appending(mut wal: Wal, disk: &SimDisk) {
    let Some(index) = wal.last_index().checked_add(1) else { return };
    let entry = Entry { term: Some(u64::MAX), index: Some(index), data: Some("new".into()), ..Default::default() };
    wal.append(std::slice::from_ref(&entry), None, true).expect("the disk works");
    drop(wal);
    let (_, recovered) = Wal::open(options(disk)).expect("a log that was repaired is valid");
    assert_eq!((recovered.entries.last(), recovered.repair), (Some(&entry), None));
}
