//! Tests damaged logs: truncates a short log with several segments at every offset, and flips every bit.

use super::*;

/// The segments of a log, and for each record the content that recovery must find if the log ends after this record.
struct WrittenLog {
    /// Name and bytes of each segment.
    segments: Vec<(String, Vec<u8>)>,
    /// For each record: the position of its segment, the offset at which the record ends, and the content of the log up
    /// to this record.
    record_ends: Vec<(usize, u64, LogContent)>,
}

#[derive(Clone, Debug, PartialEq)]
struct LogContent {
    entries: Vec<raftpb::Entry>,
    hard_state: raftpb::HardState,
    /// Index of the snapshot from which raft starts.
    snapshot_index: u64,
}

impl LogContent {
    fn of(recovered: &Recovered) -> LogContent {
        LogContent {
            entries: recovered.entries.clone(),
            hard_state: recovered.hard_state,
            snapshot_index: recovered.snapshot.index(),
        }
    }
}

/// Writes a log one record at a time, and notes where each record ends.
fn write_log(record_count: u64, segment_bytes: u64) -> WrittenLog {
    let disk = SimDisk::default();
    let options = Options { segment_bytes, ..small_segments(&disk) };
    let mut wal = Wal::create(options, &metadata(), &[], None).unwrap();
    let mut written_content = LogContent { entries: Vec::new(), hard_state: state(0, 0, 0), snapshot_index: 0 };
    let mut record_ends = vec![(0, wal.offset, written_content.clone())];
    for step in 0..record_count {
        let last = wal.last_index();
        let segment_before = wal.segments.len() - 1;
        let offset = wal.offset;
        let mut snapshot_bytes = 0;
        match step % 5 {
            3 => {
                written_content.hard_state = state(2, 7, last);
                wal.append(&[], Some(&written_content.hard_state), true).unwrap();
            }
            4 if step % 10 == 4 => {
                snapshot_bytes = wal.append_snapshot(&snapshot(last - 2, 2)).unwrap().bytes;
                written_content.entries.drain(..(last - 2 - written_content.snapshot_index) as usize);
                written_content.snapshot_index = last - 2;
            }
            _ => {
                // The lengths vary, so that every number of padding bytes occurs. The data contains no zeros, because
                // these would look like a lost sector.
                let new = entry(2, last + 1, &vec![b'a' + (step % 26) as u8; 20 + (step * 3 % 11) as usize]);
                wal.append(std::slice::from_ref(&new), None, true).unwrap();
                written_content.entries.push(new);
            }
        }
        let segment_after = wal.segments.len() - 1;
        if segment_after == segment_before {
            record_ends.push((segment_before, wal.offset, written_content.clone()));
        } else {
            assert_eq!(snapshot_bytes, 0, "a snapshot record does not start a new segment");
            let old = read_segment(&disk, &segment_names(&disk)[segment_before]);
            assert!(old.len() as u64 > offset);
            record_ends.push((segment_before, old.len() as u64, written_content.clone()));
            record_ends.push((segment_after, wal.offset, written_content.clone()));
        }
    }
    let mut segments: Vec<_> =
        segment_names(&disk).into_iter().map(|name| (name.clone(), read_segment(&disk, &name))).collect();
    // Removes most of the preallocated space at the end, because the tests try every offset.
    let end = record_ends.last().unwrap().1 as usize;
    segments.last_mut().unwrap().1.truncate(end + 24);
    assert!(segments.len() >= 2);
    WrittenLog { segments, record_ends }
}

/// Opens the log on a new disk that contains only these segments.
fn open(segments: &[(String, Vec<u8>)], segment_bytes: u64) -> (SimDisk, Result<(Wal, Recovered)>) {
    let disk = disk_with(segments);
    let opened = Wal::open(Options { segment_bytes, ..small_segments(&disk) });
    (disk, opened)
}

/// Checks that the recovered log accepts an append and can be read again.
fn check_append(disk: &SimDisk, mut wal: Wal, recovered: &Recovered, segment_bytes: u64) {
    let next = entry(9, wal.last_index() + 1, b"after");
    wal.append(std::slice::from_ref(&next), None, true).unwrap();
    disk.kill_process();
    drop(wal);
    let mut expected = LogContent::of(recovered);
    expected.entries.push(next);
    let (_, again) = Wal::open(Options { segment_bytes, ..small_segments(disk) }).unwrap();
    assert_eq!(LogContent::of(&again), expected);
    assert_eq!(again.repair, None);
}

#[test]
fn truncated_last_segment_keeps_all_complete_records() {
    // Reference: semantics.md D-23, H-25
    let written = write_log(27, 400);
    let last = written.segments.len() - 1;
    for length in 0..written.segments[last].1.len() {
        let mut segments = written.segments.clone();
        segments[last].1.truncate(length);
        let (disk, opened) = open(&segments, 400);
        let (wal, recovered) = opened.unwrap_or_else(|error| panic!("truncated at {length}: {error}"));
        let is_complete = |record: &&(usize, u64, LogContent)| record.0 < last || record.1 <= length as u64;
        let expected = &written.record_ends.iter().rev().find(is_complete).unwrap().2;
        assert_eq!(&LogContent::of(&recovered), expected, "truncated at {length}");
        check_append(&disk, wal, &recovered, 400);
    }
}

#[test]
fn zeroed_end_of_last_segment_loses_no_earlier_record() {
    let written = write_log(27, 400);
    let last = written.segments.len() - 1;
    let length = written.segments[last].1.len();
    let first_record_end = written.record_ends.iter().find(|record| record.0 == last).unwrap().1 as usize;
    for start in first_record_end..length {
        let mut segments = written.segments.clone();
        segments[last].1[start..].fill(0);
        let (_, opened) = open(&segments, 400);
        // As in etcd, an invalid record counts as torn only if it has a sector that contains only zeros. Otherwise the
        // log cannot be opened.
        let Ok((_, recovered)) = opened else { continue };
        check_prefix(&written, &recovered, last, start as u64, &format!("zeroed from {start}"));
    }
}

#[test]
fn truncated_earlier_segment_is_detected() {
    let written = write_log(27, 400);
    for length in 0..written.segments[0].1.len() {
        let mut segments = written.segments.clone();
        segments[0].1.truncate(length);
        // A segment that is empty, or contains only its initial CRC record, is treated like a missing one. This is
        // harmless if raft starts from a later snapshot, because it then needs no entry of that segment.
        if let Ok((_, recovered)) = open(&segments, 400).1 {
            assert_eq!(LogContent::of(&recovered), written.record_ends.last().unwrap().2, "truncated at {length}");
            assert!(length <= 16 && recovered.snapshot.index() > 0, "truncated at {length}");
        }
    }
}

/// Checks that the recovered content is a prefix of the written records, and that it includes all records before the
/// damage.
fn check_prefix(written: &WrittenLog, recovered: &Recovered, segment: usize, offset: u64, context: &str) {
    let found = LogContent::of(recovered);
    let is_before = |record: &(usize, u64, LogContent)| (record.0, record.1) <= (segment, offset);
    let last_before_damage = written.record_ends.iter().rposition(is_before).unwrap_or(0);
    assert!(
        written.record_ends[last_before_damage..].iter().any(|record| record.2 == found),
        "{context}: recovered wrong records, or lost some before the damage"
    );
}

#[test]
fn flipped_bit_loses_at_most_the_last_record() {
    // Reference: semantics.md D-23
    let written = write_log(27, 400);
    let last = written.segments.len() - 1;
    let mut repaired_count = 0;
    for segment in 0..written.segments.len() {
        for offset in 0..written.segments[segment].1.len() {
            let original = written.segments[segment].1[offset];
            let flips = (0..8).map(|bit| original ^ (1 << bit)).chain([0, 0xff]);
            for value in flips.filter(|value| *value != original) {
                let mut segments = written.segments.clone();
                segments[segment].1[offset] = value;
                let context = format!("segment {segment}, offset {offset}: {original:#04x} to {value:#04x}");
                let (disk, opened) = open(&segments, 400);
                let Ok((wal, recovered)) = opened else { continue };
                check_prefix(&written, &recovered, segment, offset as u64, &context);
                // Only the last record can look like a torn write, because a valid record follows each of the others.
                // Some damage does not change the recovered state, for example damage in the padding.
                let found = LogContent::of(&recovered);
                let without_last = &written.record_ends[written.record_ends.len() - 2].2;
                let complete = &written.record_ends[written.record_ends.len() - 1].2;
                assert!(found == *complete || (segment == last && found == *without_last), "{context}");
                if recovered.repair.is_some() {
                    repaired_count += 1;
                    let copy = format!("{}.broken", written.segments[segment].0);
                    assert_eq!(read_segment(&disk, &copy), segments[segment].1, "{context}: the copy differs");
                }
                if value == original ^ 1 {
                    check_append(&disk, wal, &recovered, 400);
                }
            }
        }
    }
    assert!(repaired_count > 0, "no flipped bit looked like a torn end");
}

#[test]
fn damaged_log_is_not_modified() {
    let written = write_log(27, 400);
    let mut segments = written.segments.clone();
    segments[0].1[300] ^= 0x10;
    let (disk, opened) = open(&segments, 400);
    let Err(error @ Error::Damaged { .. }) = opened else { panic!("damage was not detected") };
    assert!(error.to_string().contains(&segments[0].0), "{error}");
    assert_eq!(segment_names(&disk), segments.iter().map(|(name, _)| name.clone()).collect::<Vec<_>>());
    for (name, bytes) in &segments {
        assert_eq!(&read_segment(&disk, name), bytes);
    }
}

#[test]
fn log_is_truncated_at_a_lost_sector_of_the_last_write() {
    // The entries are written with a single write of many sectors. The test loses one of these sectors at a time.
    let disk = SimDisk::default();
    let options = Options { segment_bytes: 20_000, ..small_segments(&disk) };
    let mut wal = Wal::create(options.clone(), &metadata(), &[entry(1, 1, b"first")], None).unwrap();
    let start = wal.offset as usize;
    let batch: Vec<_> = (2..=30).map(|index| entry(1, index, &[b'z'; 173])).collect();
    wal.append(&batch, None, true).unwrap();
    let end = wal.offset as usize;
    let name = segment_names(&disk)[0].clone();
    let bytes = read_segment(&disk, &name);
    for sector in start.div_ceil(512)..end / 512 {
        let mut torn = bytes.clone();
        torn[sector * 512..(sector + 1) * 512].fill(0);
        let (_, opened) = open(&[(name.clone(), torn)], 20_000);
        let (_, recovered) = opened.unwrap_or_else(|error| panic!("sector {sector}: {error}"));
        assert!(!recovered.entries.is_empty() && recovered.entries.len() < 30);
        assert_eq!(recovered.entries[1..], batch[..recovered.entries.len() - 1]);
    }
}
