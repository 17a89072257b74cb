//! Tests how recovery interprets the records of a log. The tests build their logs record by record, so that they also
//! cover logs that [`Wal`] never writes.

use super::*;
use crate::wal::record::{FrameSize, kind};

/// Builds the segments of a log.
struct LogBuilder {
    segments: Vec<(String, Vec<u8>)>,
    encoder: Encoder,
}

impl LogBuilder {
    /// Creates a log with one segment, which starts with the same records as in a real log.
    fn new() -> LogBuilder {
        let mut log = LogBuilder { segments: Vec::new(), encoder: Encoder::default() };
        log.begin_segment(0, 0);
        log.encoder.put_snapshot(&walpb::Snapshot::default());
        log
    }

    fn begin_segment(&mut self, sequence: u64, index: u64) {
        self.flush_segment();
        self.segments.push((SegmentName { sequence, index }.to_string(), Vec::new()));
        self.encoder.put_crc();
        self.encoder.put_metadata(&metadata().encode_to_vec());
    }

    /// Moves the encoded records into the current segment.
    fn flush_segment(&mut self) {
        if let Some((_, bytes)) = self.segments.last_mut() {
            bytes.append(&mut self.encoder.buffer);
        }
    }

    fn entries(&mut self, term: u64, indexes: impl IntoIterator<Item = u64>) -> &mut LogBuilder {
        for index in indexes {
            self.encoder.put_entry(&entry(term, index, b"data"));
        }
        self
    }

    fn state(&mut self, term: u64, commit: u64) -> &mut LogBuilder {
        self.encoder.put_state(&state(term, 7, commit));
        self
    }

    fn snapshot(&mut self, index: u64, term: u64) -> &mut LogBuilder {
        self.encoder.put_snapshot(&snapshot(index, term));
        self
    }

    /// Adds a record with any type and data.
    fn raw_record(&mut self, kind: i64, data: &[u8]) -> &mut LogBuilder {
        self.encoder.crc = crc32c::crc32c_append(self.encoder.crc, data);
        let record =
            walpb::Record { r#type: Some(kind), crc: Some(self.encoder.crc), data: Some(Bytes::copy_from_slice(data)) };
        let bytes = record.encode_to_vec();
        let frame = FrameSize::of(bytes.len() as u64);
        self.encoder.buffer.extend_from_slice(&frame.length_field().to_le_bytes());
        self.encoder.buffer.extend_from_slice(&bytes);
        self.encoder.buffer.resize(self.encoder.buffer.len() + frame.padding_bytes as usize, 0);
        self
    }

    fn disk(&mut self) -> SimDisk {
        self.flush_segment();
        disk_with(&self.segments)
    }

    fn open(&mut self) -> Result<Recovered> {
        Wal::open(small_segments(&self.disk())).map(|(_, recovered)| recovered)
    }

    fn open_error(&mut self) -> String {
        self.open().expect_err("the log must be refused").to_string()
    }
}

fn terms_and_indexes(recovered: &Recovered) -> Vec<(u64, u64)> {
    recovered.entries.iter().map(|entry| (entry.term(), entry.index())).collect()
}

#[test]
fn new_entry_at_an_old_index_replaces_all_later_entries() {
    let recovered = LogBuilder::new().entries(1, 1..=4).state(1, 1).entries(2, 2..=3).open().unwrap();
    assert_eq!(terms_and_indexes(&recovered), [(1, 1), (2, 2), (2, 3)]);
}

#[test]
fn missing_entry_is_rejected() {
    let text = LogBuilder::new().entries(1, [1, 2, 4]).open_error();
    assert!(text.contains("entry 3 is missing before entry 4"), "{text}");
    assert!(text.contains("/member/wal/0000000000000000-0000000000000000.wal, offset 144"), "{text}");
    assert!(text.contains("Restore"), "{text}");
}

#[test]
fn different_metadata_is_rejected() {
    let other = Metadata { node_id: Some(1), ..metadata() };
    let text = LogBuilder::new().entries(1, 1..=2).raw_record(1, &other.encode_to_vec()).open_error();
    assert!(text.contains("metadata"), "{text}");
}

#[test]
fn repeated_metadata_is_accepted() {
    LogBuilder::new().entries(1, 1..=2).raw_record(1, &metadata().encode_to_vec()).open().unwrap();
}

#[test]
fn log_without_metadata_is_rejected() {
    let mut log = LogBuilder {
        segments: vec![(SegmentName { sequence: 0, index: 0 }.to_string(), Vec::new())],
        encoder: Encoder::default(),
    };
    log.encoder.put_crc();
    assert!(log.entries(1, 1..=2).open_error().contains("no metadata"));
}

#[test]
fn unknown_record_type_is_rejected() {
    for kind in [0, 6, 7, 256 + 2, -1] {
        let text = LogBuilder::new().entries(1, 1..=2).raw_record(kind, b"x").entries(1, 3..=3).open_error();
        assert!(text.contains(&format!("unexpected block type {kind}")), "{text}");
    }
}

#[test]
fn invalid_record_is_rejected() {
    for kind in [kind::METADATA, kind::ENTRY, kind::STATE, kind::SNAPSHOT] {
        let text = LogBuilder::new().entries(1, 1..=2).raw_record(i64::from(kind), b"\xff\xff\xff").open_error();
        assert!(text.contains("metadata") || text.contains("does not decode"), "{text}");
    }
}

#[test]
fn missing_fields_are_zero() {
    // The log contains an entry with an explicit type 0, and two hard states in which the fields with the value 0 are
    // missing.
    let mut log = LogBuilder::new();
    log.raw_record(2, b"\x08\x00\x10\x01\x18\x01\x22\x01a").raw_record(3, b"").raw_record(3, b"\x08\x01\x18\x01");
    let recovered = log.open().unwrap();
    assert_eq!(recovered.entries[0].data(), b"a");
    assert_eq!(recovered.entries[0].r#type(), raftpb::EntryType::EntryNormal);
    assert_eq!(recovered.hard_state, state(1, 0, 1));
}

#[test]
fn raft_starts_from_the_last_committed_snapshot() {
    let mut log = LogBuilder::new();
    log.entries(1, 1..=10).state(1, 8).snapshot(3, 1).snapshot(8, 1).snapshot(9, 1);
    let disk = log.disk();
    let (wal, recovered) = Wal::open(small_segments(&disk)).unwrap();
    assert_eq!(recovered.snapshot, snapshot(8, 1));
    assert_eq!(recovered.snapshots.iter().map(walpb::Snapshot::index).collect::<Vec<_>>(), [0, 3, 8]);
    assert_eq!(terms_and_indexes(&recovered), [(1, 9), (1, 10)]);
    assert_eq!(wal.restart_snapshot_index(), 8);
}

#[test]
fn snapshot_that_was_not_installed_is_never_used() {
    // Reference: semantics.md H-24
    // The process ended after it had written the record of a snapshot from the leader, but not the hard state that
    // commits it.
    let disk = LogBuilder::new().entries(1, 1..=5).state(1, 5).snapshot(8, 1).disk();
    let (mut wal, recovered) = Wal::open(small_segments(&disk)).unwrap();
    assert_eq!(recovered.snapshot.index(), 0);
    let entries: Vec<_> = (6..=10).map(|index| entry(1, index, b"x")).collect();
    wal.append(&entries, Some(&state(1, 7, 10)), true).unwrap();
    drop(wal);
    let (_, recovered) = Wal::open(small_segments(&disk)).unwrap();
    assert_eq!(recovered.snapshot.index(), 0);
    assert_eq!(recovered.entries.len(), 10);
}

#[test]
fn snapshot_records_with_the_same_index_but_different_terms_are_rejected() {
    let text = LogBuilder::new().entries(1, 1..=5).state(1, 5).snapshot(4, 2).snapshot(4, 1).open_error();
    assert!(text.contains("term"), "{text}");
}

#[test]
fn entries_replaced_by_a_snapshot_are_ignored() {
    let recovered = LogBuilder::new().entries(2, 1..=20).state(2, 5).snapshot(10, 4).state(4, 10).open().unwrap();
    assert_eq!(terms_and_indexes(&recovered), []);
    let recovered = LogBuilder::new()
        .entries(2, 1..=20)
        .state(2, 5)
        .snapshot(10, 4)
        .state(4, 10)
        .entries(4, 11..=12)
        .open()
        .unwrap();
    assert_eq!(terms_and_indexes(&recovered), [(4, 11), (4, 12)]);
}

#[test]
fn commit_index_above_the_last_entry_is_rejected() {
    let text = LogBuilder::new().entries(1, 1..=5).state(1, 6).open_error();
    assert!(text.contains("index 6 is committed, but the log ends at 5"), "{text}");
}

#[test]
fn segments_before_the_snapshot_may_be_missing() {
    let mut log = LogBuilder::new();
    log.entries(1, 1..=5).state(1, 5).begin_segment(1, 6);
    log.entries(1, 6..=9).state(1, 9).snapshot(7, 1).flush_segment();
    log.segments.remove(0);
    let recovered = log.open().unwrap();
    assert_eq!(recovered.snapshot.index(), 7);
    assert_eq!(terms_and_indexes(&recovered), [(1, 8), (1, 9)]);
}

#[test]
fn missing_first_segment_is_rejected() {
    let mut log = LogBuilder::new();
    log.entries(1, 1..=5).state(1, 5).begin_segment(1, 6);
    log.entries(1, 6..=9).flush_segment();
    log.segments.remove(0);
    let text = log.open_error();
    assert!(text.contains("oldest segment is /member/wal/0000000000000001-0000000000000006.wal"), "{text}");
}

#[test]
fn missing_middle_segment_is_rejected() {
    let mut log = LogBuilder::new();
    for sequence in 1..=2 {
        log.entries(1, [sequence]).begin_segment(sequence, sequence + 1);
    }
    log.flush_segment();
    log.segments.remove(1);
    let text = log.open_error();
    assert!(text.contains("between 0000000000000000-0000000000000000.wal and 0000000000000002"), "{text}");
}

#[test]
fn segment_of_another_log_is_rejected() {
    let mut log = LogBuilder::new();
    log.entries(1, 1..=2).flush_segment();
    log.encoder.crc ^= 1;
    log.begin_segment(1, 3);
    assert!(log.open_error().contains("checksum"));
}

#[test]
fn unknown_files_are_ignored() {
    let disk = LogBuilder::new().entries(1, 1..=2).disk();
    for name in ["0-0.wal", "0000000000000000-000000000000000G.wal", "x.wal.broken", "0.tmp", "readme"] {
        disk.write(&dir().join(name), b"something").unwrap();
    }
    let (_, recovered) = Wal::open(small_segments(&disk)).unwrap();
    assert_eq!(recovered.entries.len(), 2);
    assert!(!disk.list(dir()).unwrap().contains(&"0.tmp".to_owned()), "leftover preallocated files are removed");
}

#[test]
fn data_after_the_end_is_ignored_and_zeroed() {
    let mut log = LogBuilder::new();
    log.entries(1, 1..=2).flush_segment();
    let end = log.segments[0].1.len();
    log.segments[0].1.extend_from_slice(&[0; 8]);
    log.segments[0].1.extend_from_slice(&[0xaa; 600]);
    let disk = log.disk();
    let (_, recovered) = Wal::open(small_segments(&disk)).unwrap();
    assert_eq!((recovered.entries.len(), recovered.repair), (2, None));
    assert!(read_segment(&disk, &log.segments[0].0)[end..].iter().all(|byte| *byte == 0));
}

#[test]
fn terms_may_have_gaps() {
    let recovered = LogBuilder::new().entries(1, 1..=2).entries(5, 3..=4).state(5, 4).open().unwrap();
    assert_eq!(terms_and_indexes(&recovered), [(1, 1), (1, 2), (5, 3), (5, 4)]);
}
