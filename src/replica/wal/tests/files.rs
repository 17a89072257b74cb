//! Tests of the log's files, most of them on a real disk.

use std::{fs, os::unix::fs::PermissionsExt};

use super::*;

struct TestDir {
    _dir: tempfile::TempDir,
    wal_dir: PathBuf,
}

impl TestDir {
    fn new() -> TestDir {
        let dir = tempfile::tempdir().unwrap();
        let wal_dir = dir.path().join("member/wal");
        TestDir { _dir: dir, wal_dir }
    }

    fn options(&self) -> Options {
        Options { segment_bytes: 4096, ..Options::new(&self.wal_dir) }
    }

    fn create(&self, options: Options) -> Wal {
        Wal::create(options, &metadata(), &[], None).unwrap()
    }

    fn file_names(&self) -> Vec<String> {
        let mut file_names = RealDisk.list(&self.wal_dir).unwrap();
        file_names.sort();
        file_names
    }

    fn read(&self, name: &str) -> Vec<u8> {
        fs::read(self.wal_dir.join(name)).unwrap()
    }
}

const FIRST_SEGMENT: &str = "0000000000000000-0000000000000000.wal";

#[test]
fn log_reads_back_what_was_appended() {
    let test_dir = TestDir::new();
    assert!(!Wal::exists(&RealDisk, &test_dir.wal_dir).unwrap());
    let first = [entry(1, 1, b"conf")];
    let mut wal = Wal::create(test_dir.options(), &metadata(), &first, Some(&state(1, 0, 1))).unwrap();
    assert!(Wal::exists(&RealDisk, &test_dir.wal_dir).unwrap());
    let stats = wal.append(&[entry(2, 2, b""), entry(2, 3, b"abc")], Some(&state(2, 7, 1)), true).unwrap();
    assert!(stats.sync_time.is_some());
    let stats = wal.append(&[], Some(&state(2, 7, 3)), false).unwrap();
    assert_eq!((stats.bytes, stats.sync_time), (0, None), "without a sync, records stay in the buffer");
    wal.close().unwrap();

    let (wal, recovered) = Wal::open(test_dir.options()).unwrap();
    assert_eq!(wal.last_index(), 3);
    assert_eq!(recovered.metadata, metadata());
    assert_eq!(recovered.hard_state, state(2, 7, 3));
    assert_eq!(recovered.entries, [entry(1, 1, b"conf"), entry(2, 2, b""), entry(2, 3, b"abc")]);
    assert_eq!(recovered.snapshot.index(), 0);
    assert_eq!(recovered.repair, None);
}

#[test]
fn first_segment_has_the_same_bytes_as_in_etcd() {
    let test_dir = TestDir::new();
    let mut conf_change = entry(1, 1, b"cc");
    conf_change.r#type = Some(1);
    let mut normal = entry(2, 2, b"abc");
    normal.r#type = Some(0);
    drop(Wal::create(test_dir.options(), &metadata(), &[conf_change, normal, entry(2, 3, b"")], Some(&state(2, 0, 3))));

    let mut crc = 0;
    let mut expected = Vec::new();
    let mut record = |kind: u8, data: Option<&[u8]>| {
        let mut body = vec![0x08, kind, 0x10];
        crc = crc32c::crc32c_append(crc, data.unwrap_or_default());
        prost::encoding::encode_varint(u64::from(crc), &mut body);
        if let Some(data) = data {
            body.extend_from_slice(&[0x1a, data.len() as u8]);
            body.extend_from_slice(data);
        }
        let padding = (8 - body.len() % 8) % 8;
        let top_byte = if padding == 0 { 0 } else { 0x80 + padding as u8 };
        expected.extend_from_slice(&[body.len() as u8, 0, 0, 0, 0, 0, 0, top_byte]);
        expected.extend_from_slice(&body);
        expected.resize(expected.len() + padding, 0);
    };
    record(4, None);
    record(1, Some(&metadata().encode_to_vec()));
    record(5, Some(b"\x08\x00\x10\x00"));
    record(2, Some(b"\x08\x01\x10\x01\x18\x01\x22\x02cc"));
    record(2, Some(b"\x10\x02\x18\x02\x22\x03abc"));
    record(2, Some(b"\x10\x02\x18\x03"));
    record(3, Some(b"\x08\x02\x10\x00\x18\x03"));
    let bytes = test_dir.read(FIRST_SEGMENT);
    assert_eq!(bytes[..expected.len()], expected);
    assert_eq!(bytes.len(), 4096, "preallocated");
    assert!(bytes[expected.len()..].iter().all(|byte| *byte == 0));
}

#[test]
fn rolling_crc_is_the_same_as_in_etcd() {
    // The encoder starts with the CRC of the metadata record in a log of etcd 3.7.1. The snapshot record must then get
    // the same CRC as in that log.
    let varint = |mut bytes: &[u8]| prost::encoding::decode_varint(&mut bytes).unwrap() as u32;
    let mut encoder = Encoder::with_crc(varint(&[0xde, 0xc2, 0xc7, 0xb1, 0x07]));
    encoder.put_snapshot(&walpb::Snapshot::default());
    assert_eq!(
        encoder.buffer,
        [
            0x0e, 0, 0, 0, 0, 0, 0, 0x82, 0x08, 0x05, 0x10, 0x8f, 0xc2, 0xdf, 0xed, 0x0f, 0x1a, 0x04, 0x08, 0, 0x10, 0,
            0, 0
        ]
    );
    let mut encoder = Encoder::default();
    encoder.put_crc();
    assert_eq!(encoder.buffer, [0x04, 0, 0, 0, 0, 0, 0, 0x84, 0x08, 0x04, 0x10, 0, 0, 0, 0, 0]);
}

#[test]
fn segment_has_64_million_bytes_and_mode_0600() {
    let test_dir = TestDir::new();
    let wal = test_dir.create(Options::new(&test_dir.wal_dir));
    let file = fs::metadata(test_dir.wal_dir.join(FIRST_SEGMENT)).unwrap();
    assert_eq!(file.len(), 64_000_000);
    assert_eq!(file.permissions().mode() & 0o777, 0o600);
    for dir in [test_dir.wal_dir.as_path(), test_dir.wal_dir.parent().unwrap()] {
        assert_eq!(fs::metadata(dir).unwrap().permissions().mode() & 0o777, 0o700);
    }
    drop(wal);
    Wal::open(Options::new(&test_dir.wal_dir)).unwrap();
    assert_eq!(fs::metadata(test_dir.wal_dir.join(FIRST_SEGMENT)).unwrap().len(), 64_000_000);
}

#[test]
fn full_segment_is_followed_by_the_next_one() {
    let test_dir = TestDir::new();
    let mut wal = test_dir.create(test_dir.options());
    let mut segment_ends = Vec::new();
    for index in 1..=20 {
        let offset = wal.offset;
        if wal
            .append(&[entry(1, index, &[index as u8; 700])], Some(&state(1, 7, index)), true)
            .unwrap()
            .has_started_segment
        {
            segment_ends.push((index, offset));
        }
    }
    assert_eq!(segment_ends.iter().map(|(index, _)| *index).collect::<Vec<_>>(), [6, 12, 18]);
    assert_eq!(
        test_dir.file_names(),
        [
            FIRST_SEGMENT,
            "0000000000000001-0000000000000007.wal",
            "0000000000000002-000000000000000d.wal",
            "0000000000000003-0000000000000013.wal"
        ]
    );
    let first = test_dir.read(FIRST_SEGMENT);
    assert!(first.len() >= 4096 && !first.ends_with(&[0; 8]), "a finished segment ends with its last record");
    // The second segment starts with a CRC record, the metadata and the hard state.
    let second = test_dir.read("0000000000000001-0000000000000007.wal");
    assert_eq!(second[8..11], [0x08, 4, 0x10]);
    assert_eq!(second[24..26], [0x08, 1]);
    let metadata_end = 16 + 8 + 32;
    assert_eq!(second[metadata_end + 8..metadata_end + 10], [0x08, 3]);
    wal.close().unwrap();
    let (wal, recovered) = Wal::open(test_dir.options()).unwrap();
    assert_eq!(recovered.entries.len(), 20);
    assert_eq!((wal.segment_count(), wal.last_index()), (4, 20));
}

#[test]
fn next_segment_is_preallocated_and_removed_by_close() {
    let test_dir = TestDir::new();
    let mut wal = test_dir.create(test_dir.options());
    wal.append(&[entry(1, 1, &[b'x'; 2500])], None, true).unwrap();
    assert_eq!(test_dir.file_names(), [FIRST_SEGMENT, "1.tmp"]);
    assert_eq!(test_dir.read("1.tmp").len(), 4096);
    drop(wal);
    let (mut wal, _) = Wal::open(test_dir.options()).unwrap();
    assert_eq!(test_dir.file_names(), [FIRST_SEGMENT], "the leftover of a crash is removed");
    wal.append(&[entry(1, 2, b"x")], None, true).unwrap();
    assert_eq!(test_dir.file_names(), [FIRST_SEGMENT, "1.tmp"]);
    wal.close().unwrap();
    assert_eq!(test_dir.file_names(), [FIRST_SEGMENT]);
}

#[test]
fn log_cannot_be_opened_twice() {
    // Reference: semantics.md D-28
    let test_dir = TestDir::new();
    let wal = test_dir.create(test_dir.options());
    let error = Wal::open(test_dir.options()).err().expect("the log is refused");
    assert!(matches!(error, Error::Locked { .. }));
    assert!(error.to_string().contains("is locked by another process"), "{error}");
    assert!(error.to_string().contains(FIRST_SEGMENT), "{error}");
    drop(wal);
    let (wal, _) = Wal::open(test_dir.options()).unwrap();
    assert!(matches!(Wal::open(test_dir.options()), Err(Error::Locked { .. })));
    drop(wal);
}

#[test]
fn existing_log_is_not_overwritten() {
    let test_dir = TestDir::new();
    drop(test_dir.create(test_dir.options()));
    let before = test_dir.read(FIRST_SEGMENT);
    let error = Wal::create(test_dir.options(), &metadata(), &[entry(1, 1, b"x")], None).err().unwrap();
    assert!(matches!(error, Error::Exists { .. }));
    assert_eq!(test_dir.read(FIRST_SEGMENT), before);
}

#[test]
fn opening_a_missing_log_fails() {
    let test_dir = TestDir::new();
    assert!(Wal::open(test_dir.options()).is_err());
    fs::create_dir_all(&test_dir.wal_dir).unwrap();
    assert!(matches!(Wal::open(test_dir.options()), Err(Error::NoLog { .. })));
}

#[test]
fn leftover_of_an_interrupted_creation_is_replaced() {
    let test_dir = TestDir::new();
    let left_over = test_dir.wal_dir.with_file_name("wal.tmp");
    fs::create_dir_all(&left_over).unwrap();
    fs::write(left_over.join("junk"), b"junk").unwrap();
    drop(test_dir.create(test_dir.options()));
    assert_eq!(test_dir.file_names(), [FIRST_SEGMENT]);
    assert!(!left_over.exists());
}

#[test]
fn torn_end_is_truncated_and_copied() {
    // Reference: semantics.md D-23, H-25
    let test_dir = TestDir::new();
    let mut wal = test_dir.create(test_dir.options());
    wal.append(&[entry(1, 1, b"whole")], None, true).unwrap();
    let end = wal.offset;
    wal.append(&[entry(1, 2, &[b'x'; 100])], None, true).unwrap();
    drop(wal);
    let path = test_dir.wal_dir.join(FIRST_SEGMENT);
    fs::OpenOptions::new().write(true).open(&path).unwrap().set_len(end + 50).unwrap();
    let torn = test_dir.read(FIRST_SEGMENT);

    let (wal, recovered) = Wal::open(test_dir.options()).unwrap();
    let copy = test_dir.wal_dir.join(format!("{FIRST_SEGMENT}.broken"));
    let repair = recovered.repair.expect("the end was torn");
    assert_eq!((repair.segment, repair.offset, repair.copy), (path, end, Some(copy.clone())));
    assert_eq!(recovered.entries, [entry(1, 1, b"whole")]);
    assert_eq!(fs::read(&copy).unwrap(), torn);
    drop(wal);
    let (_, recovered) = Wal::open(test_dir.options()).unwrap();
    assert_eq!(recovered.repair, None);
    assert!(copy.exists());
}

#[test]
fn purge_keeps_segments_needed_for_a_restart() {
    // Reference: semantics.md D-25
    let test_dir = TestDir::new();
    let mut wal = test_dir.create(test_dir.options());
    for index in 1..=60 {
        wal.append(&[entry(1, index, &[1; 700])], Some(&state(1, 7, index)), true).unwrap();
    }
    let all = wal.segment_count();
    assert_eq!(wal.purge(u64::MAX, 1).unwrap(), 0, "without a snapshot record all segments are needed");
    wal.append_snapshot(&snapshot(40, 1)).unwrap();
    assert_eq!(wal.purge(u64::MAX, 0).unwrap(), 0, "0 keeps all segments");
    assert_eq!(wal.purge(u64::MAX, all).unwrap(), 0);
    assert_eq!(wal.purge(u64::MAX, all - 1).unwrap(), 1);
    assert_eq!(wal.purge(6, 1).unwrap(), 0, "all remaining segments start above index 6");
    // A restart uses the snapshot at index 40 and needs the entries after it. Entry 41 is in the segment that starts
    // with entry 37 (hexadecimal 25), so all earlier segments are deleted.
    assert!(wal.purge(u64::MAX, 1).unwrap() > 0);
    assert_eq!(test_dir.file_names()[0], "0000000000000006-0000000000000025.wal");
    wal.close().unwrap();
    let (_, recovered) = Wal::open(test_dir.options()).unwrap();
    assert_eq!(recovered.snapshot, snapshot(40, 1));
    assert_eq!(recovered.entries.iter().map(raftpb::Entry::index).collect::<Vec<_>>(), (41..=60).collect::<Vec<_>>());
}

#[test]
fn purge_ignores_snapshots_above_the_durable_commit_index() {
    let test_dir = TestDir::new();
    let mut wal = test_dir.create(test_dir.options());
    for index in 1..=20 {
        wal.append(&[entry(1, index, &[1; 700])], Some(&state(1, 7, 1)), true).unwrap();
    }
    wal.append_snapshot(&snapshot(15, 1)).unwrap();
    assert_eq!(wal.restart_snapshot_index(), 0);
    assert_eq!(wal.purge(u64::MAX, 1).unwrap(), 0);
    wal.append(&[], Some(&state(1, 7, 20)), true).unwrap();
    assert_eq!(wal.restart_snapshot_index(), 15);
    assert!(wal.purge(u64::MAX, 1).unwrap() > 0);
}

#[test]
fn restart_uses_an_installed_snapshot() {
    let test_dir = TestDir::new();
    let mut wal = test_dir.create(test_dir.options());
    wal.append(&[entry(1, 1, b"old")], Some(&state(1, 7, 1)), true).unwrap();
    let stats = wal.install_snapshot(&snapshot(100, 3), &state(3, 0, 100)).unwrap();
    assert!(stats.bytes > 0 && stats.sync_time.is_some());
    wal.append(&[entry(3, 101, b"new")], None, true).unwrap();
    drop(wal);
    let (_, recovered) = Wal::open(test_dir.options()).unwrap();
    assert_eq!(recovered.snapshot, snapshot(100, 3));
    assert_eq!(recovered.entries, [entry(3, 101, b"new")]);
}

#[test]
#[should_panic(expected = "leaves a gap")]
fn gap_in_the_entries_panics() {
    let test_dir = TestDir::new();
    let _ = test_dir.create(test_dir.options()).append(&[entry(1, 2, b"")], None, true);
}

#[test]
fn batch_is_one_write_and_one_sync() {
    let disk = SimDisk::default();
    let mut wal =
        Wal::create(Options { segment_bytes: 1 << 20, ..small_segments(&disk) }, &metadata(), &[], None).unwrap();
    wal.append(&[entry(1, 1, b"writes zeros")], None, true).unwrap();
    wal.append(&[entry(1, 2, b"waits")], None, false).unwrap();
    let before = (disk.sync_count(), disk.write_count());
    let batch: Vec<_> = (3..100).map(|index| entry(1, index, b"data")).collect();
    wal.append(&batch, Some(&state(1, 7, 0)), true).unwrap();
    assert_eq!((disk.sync_count(), disk.write_count()), (before.0 + 1, before.1 + 1));
    let stats = wal.append(&[], Some(&state(1, 7, 0)), true).unwrap();
    assert_eq!((stats.bytes, stats.sync_time), (0, None), "without new data there is no sync");
}

#[test]
fn large_unsynced_batch_is_written() {
    let disk = SimDisk::default();
    let mut wal =
        Wal::create(Options { segment_bytes: 1 << 20, ..small_segments(&disk) }, &metadata(), &[], None).unwrap();
    let stats = wal.append(&[entry(1, 1, &vec![1; BUFFERED_BYTES_MAX])], None, false).unwrap();
    assert!(stats.bytes > BUFFERED_BYTES_MAX as u64 && stats.sync_time.is_none());
    disk.kill_process();
    assert_eq!(Wal::open(small_segments(&disk)).unwrap().1.entries.len(), 1);
}

#[test]
fn a_deleted_segment_is_freed_while_the_log_grows() {
    for has_hard_link in [false, true] {
        let test_dir = TestDir::new();
        let mut wal = test_dir.create(test_dir.options());
        let append = |wal: &mut Wal| {
            let index = wal.last_index() + 1;
            wal.append(&[entry(1, index, &[1; 100])], Some(&state(1, 7, index)), true).unwrap();
        };
        while wal.segment_count() < 2 {
            append(&mut wal);
        }
        let path = test_dir.wal_dir.join(&test_dir.file_names()[0]);
        if has_hard_link {
            fs::hard_link(&path, test_dir.wal_dir.with_file_name("copy")).unwrap();
        }
        let oldest = fs::File::open(path).unwrap();
        let size = || oldest.metadata().unwrap().len();
        let full_size = size();
        append(&mut wal);
        wal.append_snapshot(&snapshot(wal.last_index(), 1)).unwrap();
        assert_eq!(wal.purge(u64::MAX, 1).unwrap(), 1);
        append(&mut wal);
        assert!(size() > full_size / 2 && (size() == full_size) == has_hard_link, "{} of {full_size}", size());
        while wal.segment_count() < 2 {
            append(&mut wal);
        }
        assert_eq!(size(), if has_hard_link { full_size } else { 0 });
        assert!(wal.deleted_segment.is_none());
    }
}
