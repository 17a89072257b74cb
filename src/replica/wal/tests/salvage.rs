//! Tests which entries are saved from a damaged log.

use super::*;

/// Returns the name and the bytes of each segment.
fn write_log(entries: &[raftpb::Entry]) -> Vec<(String, Vec<u8>)> {
    let disk = SimDisk::default();
    let mut wal = Wal::create(small_segments(&disk), &metadata(), &[], None).unwrap();
    for entry in entries {
        wal.append(std::slice::from_ref(entry), Some(&state(entry.term(), 7, entry.index())), true).unwrap();
    }
    segment_names(&disk).into_iter().map(|name| (name.clone(), read_segment(&disk, &name))).collect()
}

fn salvage(segments: &[(String, Vec<u8>)]) -> SalvagedLog {
    SalvagedLog::read(&small_segments(&disk_with(segments)), 0).unwrap()
}

#[test]
fn a_flipped_bit_loses_at_most_one_entry_and_invents_none() {
    // The values contain valid records, at every alignment.
    let mut inner = Encoder::default();
    inner.put_crc();
    inner.put_entry(&entry(9, 1, b"forged"));
    let value = |index| [&vec![1; index as usize][..], &inner.buffer].concat();
    let written: Vec<_> = (1..=12).map(|index| entry(2, index, &value(index))).collect();
    let segments = write_log(&written);
    assert_eq!(segments.len(), 2);
    for (position, (_, bytes)) in segments.iter().enumerate() {
        for bit in 0..bytes.len() * 8 {
            let mut damaged = segments.clone();
            damaged[position].1[bit / 8] ^= 1 << (bit % 8);
            let log = salvage(&damaged);
            assert!(log.entries.len() >= 11, "segment {position}, bit {bit}: {log:?}");
            assert!(log.entries.iter().all(|entry| written.contains(entry)), "segment {position}, bit {bit}: {log:?}");
            assert_eq!(log.member_id, metadata().node_id);
        }
    }
}

#[test]
fn entries_after_zeros_are_found_and_a_lost_end_is_bounded() {
    let written: Vec<_> = (1..=100).map(|index| entry(2, index, b"")).collect();
    let mut segments = write_log(&written);
    segments[0].1[100..612].fill(0);
    let log = salvage(&segments);
    assert!(log.entries.len() < 100 && log.entries.ends_with(&written[13..]), "{log:?}");
    segments[1..].iter_mut().for_each(|(_, bytes)| bytes.fill(0));
    let log = salvage(&segments);
    assert!(log.entries.last().unwrap().index() + log.later_entries_max >= 100, "{log:?}");
}

#[test]
fn replaced_entries_are_dropped() {
    let written = [entry(2, 1, b"a"), entry(2, 2, b"b"), entry(2, 3, b"c"), entry(3, 2, b"d")];
    assert_eq!(salvage(&write_log(&written)).entries, [entry(2, 1, b"a"), entry(3, 2, b"d")]);
}
