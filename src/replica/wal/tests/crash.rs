//! Tests the log with random records, crashes and disk errors. All synced records must survive, and every restart must
//! succeed.

use actd_kit::disk::sim::Fault;
use rand::{RngExt, SeedableRng, rngs::StdRng};

use super::*;

#[derive(Clone, Debug)]
enum WrittenRecord {
    Entry(raftpb::Entry),
    State(raftpb::HardState),
    Snapshot(u64),
}

/// A simple model of recovery. Returns what a restart must find in a log with these records: the index of the snapshot,
/// term and index of the entries after it, and the hard state.
fn expected_recovery(records: &[WrittenRecord]) -> (u64, Vec<(u64, u64)>, raftpb::HardState) {
    let mut hard_state = state(0, 0, 0);
    for record in records {
        if let WrittenRecord::State(state) = record {
            hard_state = *state;
        }
    }
    let mut start = 0;
    let mut entries: Vec<(u64, u64)> = Vec::new();
    for record in records {
        match record {
            WrittenRecord::Snapshot(index) if *index <= hard_state.commit() => start = *index,
            WrittenRecord::Entry(entry) => {
                entries.retain(|(_, index)| *index < entry.index());
                entries.push((entry.term(), entry.index()));
            }
            _ => {}
        }
    }
    entries.retain(|(_, index)| *index > start);
    (start, entries, hard_state)
}

struct CrashTest {
    disk: SimDisk,
    segment_bytes: u64,
    random: StdRng,
    wal: Wal,
    term: u64,
    commit: u64,
    records: Vec<WrittenRecord>,
    /// Number of records that are synced.
    synced_count: usize,
}

impl CrashTest {
    fn new(seed: u64, segment_bytes: u64) -> CrashTest {
        let disk = SimDisk::default();
        let wal = Wal::create(options(&disk, segment_bytes), &metadata(), &[], None).unwrap();
        CrashTest {
            disk,
            segment_bytes,
            random: StdRng::seed_from_u64(seed),
            wal,
            term: 1,
            commit: 0,
            records: Vec::new(),
            synced_count: 0,
        }
    }

    fn step(&mut self) {
        if self.random.random_ratio(1, 40) {
            let faults = [Fault::Write, Fault::Sync, Fault::Rename, Fault::Create];
            let fault = faults[self.random.random_range(0..faults.len())];
            self.disk.plan_fault(fault, self.random.random_range(1..4));
        }
        let result = match self.random.random_range(0..20) {
            0..=11 => self.append(),
            12..=14 => self.commit(),
            15 => self.append_snapshot(),
            16 => self.wal.purge(u64::MAX, self.random.random_range(0..3)).map(|_| ()),
            17 => self.wal.sync_all().map(|_| self.synced_count = self.records.len()),
            _ => {
                self.restart();
                Ok(())
            }
        };
        if result.is_err() {
            self.restart();
        }
    }

    fn append(&mut self) -> Result<()> {
        let mut first = self.wal.last_index() + 1;
        if first > self.commit + 1 && self.random.random_ratio(1, 8) {
            // A new leader replaces entries that are not committed.
            first = self.random.random_range(self.commit + 1..first);
            self.term += 1;
        }
        let count = self.random.random_range(1..6);
        let entries: Vec<_> = (first..first + count)
            .map(|index| entry(self.term, index, &vec![self.random.random(); self.random.random_range(0..300)]))
            .collect();
        let sync = self.random.random_ratio(2, 3);
        self.records.extend(entries.iter().cloned().map(WrittenRecord::Entry));
        let stats = self.wal.append(&entries, None, sync)?;
        if sync || stats.has_started_segment {
            self.synced_count = self.records.len();
        }
        Ok(())
    }

    fn commit(&mut self) -> Result<()> {
        self.commit = self.random.random_range(self.commit..=self.wal.last_index());
        let new = state(self.term, 7, self.commit);
        self.records.push(WrittenRecord::State(new));
        let stats = self.wal.append(&[], Some(&new), false)?;
        if stats.has_started_segment {
            self.synced_count = self.records.len();
        }
        Ok(())
    }

    fn append_snapshot(&mut self) -> Result<()> {
        let index = self.random.random_range(self.wal.restart_snapshot_index().min(self.commit)..=self.commit);
        let Some(term) = self.records.iter().rev().find_map(|record| match record {
            WrittenRecord::Entry(entry) if entry.index() == index => Some(entry.term()),
            _ => None,
        }) else {
            return Ok(());
        };
        self.records.push(WrittenRecord::Snapshot(index));
        self.wal.append_snapshot(&snapshot(index, term))?;
        self.synced_count = self.records.len();
        Ok(())
    }

    fn restart(&mut self) {
        match self.random.random_range(0..3) {
            0 => self.disk.kill_process(),
            _ => self.disk.crash(self.random.random()),
        }
        let (wal, recovered) =
            Wal::open(options(&self.disk, self.segment_bytes)).expect("the log can be opened after a crash");
        let entries = recovered.entries.iter().map(|entry| (entry.term(), entry.index())).collect();
        let found = (recovered.snapshot.index(), entries, recovered.hard_state);
        // The log must contain all synced records. It may also contain some of the later ones.
        let kept_count = (self.synced_count..=self.records.len())
            .rev()
            .find(|count| expected_recovery(&self.records[..*count]) == found);
        let kept_count = kept_count.unwrap_or_else(|| {
            panic!("synced {:?}, recovered {found:?}", expected_recovery(&self.records[..self.synced_count]));
        });
        for entry in &recovered.entries {
            let is_written =
                |record: &WrittenRecord| matches!(record, WrittenRecord::Entry(written) if written == entry);
            assert!(self.records[..kept_count].iter().any(is_written), "an entry was changed");
        }
        self.records.truncate(kept_count);
        self.synced_count = kept_count;
        self.commit = recovered.hard_state.commit();
        self.term = recovered.hard_state.term().max(recovered.entries.last().map_or(1, raftpb::Entry::term));
        self.wal = wal;
    }
}

fn options(disk: &SimDisk, segment_bytes: u64) -> Options {
    Options { segment_bytes, ..small_segments(disk) }
}

fn run_random_steps(seeds: u64, segment_bytes: u64) {
    for seed in 0..seeds {
        println!("seed {seed}");
        let mut test = CrashTest::new(seed, segment_bytes);
        (0..150).for_each(|_| test.step());
    }
}

#[test]
fn synced_records_survive_every_crash() {
    // Reference: semantics.md D-23, D-25, H-24, H-25
    run_random_steps(60, 3000);
}

#[test]
fn synced_records_survive_in_segments_that_have_room_for_zeros() {
    run_random_steps(20, 5 * PAGE_BYTES);
}

#[test]
fn zeros_are_written_only_ahead_of_small_writes_and_need_no_sync() {
    let disk = SimDisk::default();
    let mut wal = Wal::create(options(&disk, 4 << 20), &metadata(), &[], None).unwrap();
    let mut writes_of = |bytes| {
        let (writes, syncs) = (disk.write_count(), disk.sync_count());
        wal.append(&[entry(1, wal.last_index() + 1, &vec![1; bytes])], None, true).unwrap();
        assert_eq!(disk.sync_count(), syncs + 1);
        disk.write_count() - writes
    };
    let step = 1 + ZEROS_STEP_BYTES / PAGE_BYTES;
    // The last large write passes the end of the zeros.
    assert_eq!([100_000, 4_000, 4_000, 100_000, 200_000, 4_000].map(&mut writes_of), [1, step, 1, 1, 1, step]);
    disk.crash(0);
    assert_eq!(Wal::open(options(&disk, 4 << 20)).unwrap().1.entries.len(), 6);
}
