//! Tests with full disks and disk errors.

use actd_kit::disk::sim::Fault;

use super::*;

fn new_log(disk: &SimDisk) -> Wal {
    Wal::create(small_segments(disk), &metadata(), &[entry(1, 1, b"first")], Some(&state(1, 7, 1))).unwrap()
}

fn reopen(disk: &SimDisk) -> (Wal, Recovered) {
    disk.kill_process();
    Wal::open(small_segments(disk)).unwrap()
}

#[test]
fn failed_write_or_sync_poisons_the_log() {
    for fault in [Fault::Write, Fault::Sync] {
        let disk = SimDisk::default();
        let mut wal = new_log(&disk);
        disk.plan_fault(fault, 1);
        let error = wal.append(&[entry(1, 2, b"second")], None, true).unwrap_err();
        let text = error.to_string();
        let action = if fault == Fault::Write { "write to" } else { "sync" };
        assert!(text.starts_with(&format!("write-ahead log: cannot {action} /member/wal/")), "{text}");
        // The disk works again, but the log must refuse further calls, because the content of the disk is unknown.
        let is_poisoned = |result: Result<AppendStats>| match result {
            Err(Error::Poisoned(first)) => first == text,
            _ => false,
        };
        assert!(is_poisoned(wal.append(&[entry(1, 2, b"second")], None, true)));
        assert!(is_poisoned(wal.append_snapshot(&snapshot(1, 1))));
        assert!(is_poisoned(wal.sync_all()));
        assert!(matches!(wal.purge(1, 1), Err(Error::Poisoned(_))));
        assert!(matches!(wal.close(), Err(Error::Poisoned(_))));
    }
}

#[test]
fn error_while_starting_a_segment_loses_no_synced_entry() {
    for fault in [Fault::Write, Fault::Sync, Fault::Rename, Fault::Create] {
        for nth in 1..=4 {
            let disk = SimDisk::default();
            let mut wal = new_log(&disk);
            disk.plan_fault(fault, nth);
            let mut acknowledged = 1;
            while acknowledged < 20 {
                match wal.append(&[entry(1, acknowledged + 1, &[b'x'; 300])], None, true) {
                    Ok(_) => acknowledged += 1,
                    Err(_) => break,
                }
            }
            let (mut wal, recovered) = reopen(&disk);
            assert!(recovered.entries.len() as u64 >= acknowledged, "{fault:?} {nth}");
            let next = entry(1, wal.last_index() + 1, b"next");
            wal.append(&[next], None, true).unwrap();
        }
    }
}

#[test]
fn a_power_loss_does_not_bring_back_a_purged_segment() {
    // It would lack its end, because it is truncated after its deletion.
    for seed in 0..20 {
        let disk = SimDisk::default();
        let mut wal = new_log(&disk);
        let append = |wal: &mut Wal| {
            let index = wal.last_index() + 1;
            wal.append(&[entry(1, index, &[b'x'; 100])], Some(&state(1, 7, index)), true).unwrap();
        };
        while wal.segment_count() < 2 {
            append(&mut wal);
        }
        append(&mut wal);
        wal.append_snapshot(&snapshot(wal.last_index(), 1)).unwrap();
        assert_eq!(wal.purge(u64::MAX, 1).unwrap(), 1);
        append(&mut wal);
        let kept = segment_names(&disk);
        assert_eq!(kept.len(), 1, "starting a segment would sync the directory, too");
        disk.crash(seed);
        assert_eq!(segment_names(&disk), kept, "seed {seed}");
        assert_eq!(Wal::open(small_segments(&disk)).unwrap().0.last_index(), wal.last_index());
    }
}

#[test]
fn full_disk_loses_no_acknowledged_entry() {
    for free_bytes in (0..3000).step_by(7) {
        let disk = SimDisk::default();
        let mut wal = new_log(&disk);
        disk.set_free_space(Some(free_bytes));
        let mut acknowledged = 1;
        let error = loop {
            match wal.append(&[entry(1, acknowledged + 1, &[b'x'; 90])], None, true) {
                Ok(_) => acknowledged += 1,
                Err(error) => break error,
            }
        };
        assert!(error.to_string().contains("no storage space"), "{error}");
        drop(wal);
        disk.set_free_space(None);
        let (mut wal, recovered) = reopen(&disk);
        assert!(recovered.entries.len() as u64 >= acknowledged, "{free_bytes} free bytes");
        wal.append(&[entry(1, wal.last_index() + 1, b"after restart")], None, true).unwrap();
    }
}

#[test]
fn preallocated_segment_accepts_appends_on_a_full_disk() {
    let disk = SimDisk::default();
    let mut wal = new_log(&disk);
    disk.set_free_space(Some(0));
    wal.append(&[entry(1, 2, b"fits")], None, true).unwrap();
    // After this append the segment is more than half full, so the log tries to preallocate the next one. There is no
    // space for it.
    wal.append(&[entry(1, 3, &[b'x'; 500])], None, true).unwrap();
    wal.append(&[entry(1, 4, b"fits")], None, true).unwrap();
    drop(wal);
    let (_, recovered) = reopen(&disk);
    assert_eq!(recovered.entries.len(), 4);
}

#[test]
fn interrupted_creation_leaves_no_log() {
    for fault in [Fault::Write, Fault::Sync, Fault::Rename, Fault::Create] {
        let disk = SimDisk::default();
        disk.plan_fault(fault, 1);
        Wal::create(small_segments(&disk), &metadata(), &[entry(1, 1, b"first")], None).err().expect("the call fails");
        disk.kill_process();
        assert!(!Wal::exists(&disk, dir()).unwrap());
        let wal = new_log(&disk);
        drop(wal);
        assert_eq!(reopen(&disk).1.entries.len(), 1);
    }
}

#[test]
fn log_is_created_atomically() {
    for seed in 0..200 {
        let disk = SimDisk::default();
        disk.create_dir(Path::new("/member")).unwrap();
        disk.sync_dir(Path::new("/")).unwrap();
        disk.plan_fault(Fault::Sync, 1 + seed % 4);
        let created = Wal::create(small_segments(&disk), &metadata(), &[entry(1, 1, b"first")], None).is_ok();
        disk.crash(seed);
        if Wal::exists(&disk, dir()).unwrap() {
            assert_eq!(Wal::open(small_segments(&disk)).unwrap().1.entries.len(), 1, "seed {seed}");
        } else {
            assert!(!created, "seed {seed}");
            new_log(&disk);
        }
    }
}

#[test]
fn nothing_is_synced_with_unsafe_no_fsync() {
    let disk = SimDisk::default();
    let options = Options { unsafe_no_fsync: true, ..small_segments(&disk) };
    let mut wal = Wal::create(options.clone(), &metadata(), &[], None).unwrap();
    for index in 1..=20 {
        let stats = wal.append(&[entry(1, index, &[b'x'; 100])], None, true).unwrap();
        assert!(stats.bytes > 100 && stats.sync_time.is_none());
    }
    assert!(wal.segment_count() > 1);
    wal.close().unwrap();
    let (_, recovered) = Wal::open(options).unwrap();
    assert_eq!(recovered.entries.len(), 20);
    assert_eq!(disk.sync_count(), 0);
}
