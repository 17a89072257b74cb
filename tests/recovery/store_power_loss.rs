//! Simulates power losses for the store. Everything after the last sync of the newest journal may be missing or torn.
//! The store must open anyway, and contain the first batches without gaps, including all synced ones. Damage in the
//! synced part must be an error. The in-memory store of the simulation is tested in the same way.
//!
//! `ACTD_TORTURE=1` tries every position instead of a sample.

use std::{
    fs::{self, OpenOptions},
    ops::Range,
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
};

use actd_store::storage::{Bucket, FjallStorage, MemStorage, Options, Storage, WriteBatch};

fn options() -> Options {
    Options { value_cache_bytes: 0, block_cache_bytes: 1 << 20, ..Options::default() }
}

/// Creates batch number `n`. It contains its number and some rows. The number of rows differs between batches.
fn create_batch(n: u64, value_bytes: usize) -> WriteBatch {
    let mut batch = WriteBatch::default();
    for row in 0..n % 4 + 1 {
        batch.put(Bucket::Key, row_key(n, row), row_value(n, row, value_bytes));
    }
    batch.put(Bucket::Meta, &b"n"[..], n.to_be_bytes().to_vec());
    batch.put(Bucket::Lease, n.to_be_bytes().to_vec(), n.to_be_bytes().to_vec());
    if n >= 3 {
        batch.delete(Bucket::Lease, (n - 2).to_be_bytes().to_vec());
    }
    batch
}

fn row_key(n: u64, row: u64) -> Vec<u8> {
    [n.to_be_bytes(), row.to_be_bytes()].concat()
}

/// The value contains long runs of zeros, which look like a lost sector.
fn row_value(n: u64, row: u64, bytes: usize) -> Vec<u8> {
    let pattern: Vec<u8> = (0..192).map(|at: u64| if at < 64 { 0 } else { (at * 31 + n * 7 + row) as u8 }).collect();
    let mut value = pattern.repeat(bytes / pattern.len() + 1);
    value.truncate(bytes);
    value
}

fn commit_batches(store: &dyn Storage, batches: Range<u64>, value_bytes: usize) {
    for n in batches {
        store.commit(create_batch(n, value_bytes)).unwrap();
    }
}

/// Checks that the store contains the first batches completely and nothing else. Returns the number of these batches.
fn count_batches(store: &dyn Storage, value_bytes: usize) -> u64 {
    let last = store.get(Bucket::Meta, b"n").unwrap().map_or(0, |n| u64::from_be_bytes(n[..].try_into().unwrap()));
    let mut expected = (1..=last).flat_map(|n| (0..n % 4 + 1).map(move |row| (n, row)));
    let mut visit = |key: &[u8], value: bytes::Bytes| {
        let (n, row) = expected.next().expect("a row of a later batch");
        assert_eq!(key, row_key(n, row));
        assert!(value == row_value(n, row, value_bytes), "batch {n}, row {row}");
        true
    };
    store.scan(Bucket::Key, b"", b"", &mut visit).unwrap();
    assert_eq!(expected.next(), None, "a row is missing, although the store contains {last} batches");
    let mut leases = Vec::new();
    let mut visit = |key: &[u8], _| {
        leases.push(u64::from_be_bytes(key.try_into().unwrap()));
        true
    };
    store.scan(Bucket::Lease, b"", b"", &mut visit).unwrap();
    assert_eq!(leases, (last.saturating_sub(1).max(1)..=last).collect::<Vec<_>>());
    last
}

fn copy_dir(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    for entry in fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        let target = to.join(entry.file_name());
        if entry.file_type().unwrap().is_dir() {
            copy_dir(&entry.path(), &target);
        } else if entry.file_name().to_string_lossy().ends_with(".jnl") {
            copy_journal(&entry.path(), &target);
        } else {
            fs::copy(entry.path(), target).unwrap();
        }
    }
}

/// Copies a journal without most of the empty space after its data. Journals are preallocated with 64 MiB.
fn copy_journal(from: &Path, to: &Path) {
    let len = fs::metadata(from).unwrap().len();
    let end = data_end(from);
    let file = fs::File::create(to).unwrap();
    let mut data = vec![0; end as usize];
    fs::File::open(from).unwrap().read_exact_at(&mut data, 0).unwrap();
    file.write_all_at(&data, 0).unwrap();
    file.set_len(len.min(end + (1 << 16))).unwrap();
}

fn newest_journal(dir: &Path) -> PathBuf {
    let journals = fs::read_dir(dir.join("rows")).unwrap().filter_map(|entry| {
        let path = entry.unwrap().path();
        let id = path.file_name()?.to_str()?.strip_suffix(".jnl")?.parse::<u64>().ok()?;
        Some((id, path))
    });
    journals.max().unwrap().1
}

/// Returns the position after the last byte that is not zero.
fn data_end(journal: &Path) -> u64 {
    let mut data = fs::read(journal).unwrap();
    while data.last_chunk::<4096>().is_some_and(|chunk| *chunk == [0; 4096]) {
        data.truncate(data.len() - 4096);
    }
    data.iter().rposition(|byte| *byte != 0).map_or(0, |last| last as u64 + 1)
}

fn overwrite_with_zeros(file: &Path, at: u64, len: u64) {
    OpenOptions::new().write(true).open(file).unwrap().write_all_at(&vec![0; len as usize], at).unwrap();
}

fn is_exhaustive() -> bool {
    std::env::var_os("ACTD_TORTURE").is_some()
}

struct CrashedStore {
    _dir: tempfile::TempDir,
    /// A copy of the store directory at the time of the crash. It contains everything that the process has written.
    original_dir: PathBuf,
    /// Another copy, which the current trial damages and opens.
    trial_dir: PathBuf,
    synced_batches: u64,
    value_bytes: usize,
    /// The part of the newest journal that was not synced.
    unsynced_part: Range<u64>,
}

impl CrashedStore {
    fn new(value_bytes: usize, synced_batches: u64, batches: u64, reopened: bool) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let store_dir = dir.path().join("store");
        let mut store = FjallStorage::create(&store_dir, &options()).unwrap();
        let half = synced_batches / 2;
        commit_batches(&store, 1..half, value_bytes);
        if reopened {
            drop(store);
            store = FjallStorage::open(&store_dir, &options()).unwrap();
        }
        commit_batches(&store, half..synced_batches + 1, value_bytes);
        store.sync().unwrap();
        let journal = newest_journal(&store_dir);
        let start = data_end(&journal);
        commit_batches(&store, synced_batches + 1..batches + 1, value_bytes);
        let unsynced_part = start..data_end(&journal);
        let (original_dir, trial_dir) = (dir.path().join("image"), dir.path().join("trial"));
        copy_dir(&store_dir, &original_dir);
        drop(store);
        Self { _dir: dir, original_dir, trial_dir, synced_batches, value_bytes, unsynced_part }
    }

    fn prepare_trial(&self, damage: impl FnOnce(&Path)) {
        let _ = fs::remove_dir_all(&self.trial_dir);
        copy_dir(&self.original_dir, &self.trial_dir);
        damage(&newest_journal(&self.trial_dir));
    }

    /// Copies the crashed store, damages the newest journal of the copy, and opens the copy. Returns the number of
    /// batches in the copy. `trial` describes the damage in failure messages.
    fn open_after_damage(&self, trial: &str, damage: impl FnOnce(&Path)) -> u64 {
        self.prepare_trial(damage);
        let open = || FjallStorage::open(&self.trial_dir, &options()).unwrap_or_else(|e| panic!("{trial}: {e}"));
        let store = open();
        let found = count_batches(&store, self.value_bytes);
        assert!(found >= self.synced_batches, "{trial}: {found} batches");
        // The repaired store accepts new batches.
        commit_batches(&store, found + 1..found + 3, self.value_bytes);
        drop(store);
        let store = open();
        assert_eq!(store.journal_repair(), None, "{trial}");
        assert_eq!(count_batches(&store, self.value_bytes), found + 2, "{trial}");
        found
    }

    fn open_error_after_damage(&self, damage: impl FnOnce(&Path)) -> String {
        self.prepare_trial(damage);
        match FjallStorage::open(&self.trial_dir, &options()) {
            Ok(store) => panic!("opened with {} batches", count_batches(&store, self.value_bytes)),
            Err(e) => e.to_string(),
        }
    }

    /// Returns about `trials` pieces of the unsynced part of the journal. Each piece is `len` bytes long and aligned to
    /// `len`.
    fn unsynced_pieces(&self, len: u64, trials: u64) -> impl Iterator<Item = Range<u64>> + use<> {
        let first = self.unsynced_part.start.div_ceil(len);
        let count = self.unsynced_part.end.div_ceil(len).saturating_sub(first);
        let step = if is_exhaustive() { 1 } else { count.div_ceil(trials).max(1) };
        (0..count).step_by(step as usize).map(move |n| (first + n) * len..(first + n + 1) * len)
    }
}

/// Crashes a store, and loses one piece of the unsynced part of the journal in each trial. The store must always open.
fn check_lost_pieces(value_bytes: usize, batches: u64, trials: u64, reopened: bool) {
    let crashed = CrashedStore::new(value_bytes, 10, batches, reopened);
    assert_eq!(crashed.open_after_damage("nothing lost", |_| {}), batches);
    let mut fewest_batches = batches;
    for len in [512, 4096] {
        for piece in crashed.unsynced_pieces(len, trials) {
            let trial = format!("{value_bytes}-byte values, zeros at {piece:?}");
            let found = crashed.open_after_damage(&trial, |journal| overwrite_with_zeros(journal, piece.start, len));
            fewest_batches = fewest_batches.min(found);
        }
    }
    assert!(fewest_batches < batches, "no trial lost a batch");
    // In these trials, the journal ends within a piece.
    for piece in crashed.unsynced_pieces(512, trials) {
        let trial = format!("{value_bytes}-byte values, journal ends within {piece:?}");
        crashed.open_after_damage(&trial, |journal| {
            OpenOptions::new().write(true).open(journal).unwrap().set_len(piece.start + 77).unwrap();
        });
    }
}

#[test]
fn the_in_memory_store_keeps_all_synced_batches() {
    for synced in 0..6 {
        for keep in 0..6 {
            let store = MemStorage::new();
            commit_batches(&store, 1..synced + 1, 40);
            store.sync().unwrap();
            commit_batches(&store, synced + 1..10, 40);
            store.crash(keep);
            assert_eq!(count_batches(&store, 40), (synced + keep as u64).min(9));
            // The store accepts new batches afterwards.
            let left = count_batches(&store, 40);
            commit_batches(&store, left + 1..12, 40);
            assert_eq!(count_batches(&store, 40), 11);
        }
    }
}

#[test]
fn the_store_opens_after_losing_pieces_of_small_batches() {
    check_lost_pieces(64, 80, 10, false);
}

#[test]
fn the_store_opens_after_losing_pieces_of_medium_batches() {
    check_lost_pieces(1500, 40, 10, true);
}

#[test]
fn the_store_opens_after_losing_pieces_of_large_batches() {
    check_lost_pieces(64 << 10, 14, 3, false);
}

/// A complete batch after a missing piece must not appear in the store.
#[test]
fn batches_after_a_lost_piece_are_moved_to_another_file() {
    let crashed = CrashedStore::new(1500, 10, 40, false);
    let middle = (crashed.unsynced_part.start + crashed.unsynced_part.end) / 2 / 512 * 512;
    let found = crashed.open_after_damage("zeros in the middle", |journal| overwrite_with_zeros(journal, middle, 512));
    assert!((11..39).contains(&found));
    crashed.prepare_trial(|journal| overwrite_with_zeros(journal, middle, 512));
    let store = FjallStorage::open(&crashed.trial_dir, &options()).unwrap();
    let journal_repair = store.journal_repair().unwrap();
    assert!(journal_repair.kept_bytes < middle + 512 && journal_repair.kept_bytes >= crashed.unsynced_part.start);
    assert_eq!(journal_repair.kept_bytes + journal_repair.removed_bytes, crashed.unsynced_part.end);
    assert_eq!(fs::metadata(journal_repair.copy.as_ref().unwrap()).unwrap().len(), journal_repair.removed_bytes);
}

#[test]
fn the_store_opens_after_losing_any_combination_of_sectors() {
    let crashed = CrashedStore::new(64, 10, 24, false);
    let sectors: Vec<_> = crashed.unsynced_pieces(512, u64::MAX).collect();
    let patterns = if is_exhaustive() { 1024 } else { 12 };
    for n in 0..patterns {
        let lost = (n as u64 + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        crashed.open_after_damage(&format!("pattern {n}"), |journal| {
            for (at, sector) in sectors.iter().enumerate() {
                if lost >> (at % 64) & 1 == 1 {
                    overwrite_with_zeros(journal, sector.start, 512);
                }
            }
        });
    }
}

#[test]
fn damage_before_the_last_sync_is_an_error() {
    let crashed = CrashedStore::new(300, 40, 60, false);
    for at in [0, 512, crashed.unsynced_part.start / 2, crashed.unsynced_part.start - 512] {
        let text = crashed.open_error_after_damage(|journal| overwrite_with_zeros(journal, at, 512));
        assert!(text.contains("rows/0.jnl") && text.contains("restore a backup"), "{text}");
    }
    let text = crashed.open_error_after_damage(|journal| {
        OpenOptions::new().write(true).open(journal).unwrap().set_len(crashed.unsynced_part.start - 1).unwrap();
    });
    assert!(text.contains("although it was synced"), "{text}");
    let text = crashed.open_error_after_damage(|journal| fs::remove_file(journal).unwrap_or(()));
    assert!(text.contains("0.jnl"), "{text}");
}

#[test]
fn one_intact_copy_of_the_sync_point_is_sufficient() {
    let crashed = CrashedStore::new(300, 40, 60, false);
    for slot in [0, 4096] {
        // The file `synced` has two slots, each with a copy of the sync point. Each sync overwrites the older slot.
        let tear = |journal: &Path| overwrite_with_zeros(&journal.ancestors().nth(2).unwrap().join("synced"), slot, 36);
        assert_eq!(crashed.open_after_damage("torn sync position", tear), 60);
    }
}

/// A store that has started a second journal and flushed its memtables after the last sync.
struct StoreWithTwoJournals {
    _dir: tempfile::TempDir,
    original_dir: PathBuf,
    trial_dir: PathBuf,
    options: Options,
    /// Number of batches that are certainly in the first journal.
    first_journal_batches: u64,
    /// Number of all batches.
    batches: u64,
}

const LARGE_VALUE_BYTES: usize = 64 << 10;

impl StoreWithTwoJournals {
    fn new(memtable_bytes: u64, second_journal_batches: u64) -> Self {
        // With the default limit, the engine would soon flush all rows of the first journal, and delete it.
        let options = Options { memtable_bytes, journal_bytes: 1 << 30, ..options() };
        let dir = tempfile::tempdir().unwrap();
        let (original_dir, trial_dir) = (dir.path().join("store"), dir.path().join("trial"));
        let store = FjallStorage::create(&original_dir, &options).unwrap();
        commit_batches(&store, 1..11, LARGE_VALUE_BYTES);
        store.sync().unwrap();
        let mut n = 10;
        while !original_dir.join("rows/1.jnl").exists() {
            n += 1;
            commit_batches(&store, n..n + 1, LARGE_VALUE_BYTES);
            assert!(n < 5_000, "the second journal was not started");
        }
        let batches = n + second_journal_batches;
        commit_batches(&store, n + 1..batches + 1, LARGE_VALUE_BYTES);
        drop(store);
        Self { _dir: dir, original_dir, trial_dir, options, first_journal_batches: n - 2, batches }
    }

    fn open_after_damage(&self, damage: impl FnOnce(&Path)) -> Result<u64, String> {
        let _ = fs::remove_dir_all(&self.trial_dir);
        copy_dir(&self.original_dir, &self.trial_dir);
        damage(&self.trial_dir.join("rows"));
        let store = FjallStorage::open(&self.trial_dir, &self.options).map_err(|e| e.to_string())?;
        Ok(count_batches(&store, LARGE_VALUE_BYTES))
    }
}

#[test]
#[ignore = "slow"]
fn the_store_opens_after_a_crash_with_two_journals() {
    let store = StoreWithTwoJournals::new(16 << 20, 20);
    let end = data_end(&store.original_dir.join("rows/1.jnl"));
    assert!(end > 1 << 20);
    // Tries only one position by default, because each trial takes seconds in a debug build.
    let holes = if is_exhaustive() { 64 } else { 1 };
    for hole in 0..holes {
        let at = end * (2 * hole + 1) / (2 * holes) / 512 * 512;
        let found = store.open_after_damage(|rows| overwrite_with_zeros(&rows.join("1.jnl"), at, 4096)).unwrap();
        assert!(
            found >= store.first_journal_batches && found < store.batches,
            "hole at {at}: {found} of {}",
            store.batches
        );
    }
    // A completed journal is synced to its end, so damage is an error.
    let text = store.open_after_damage(|rows| overwrite_with_zeros(&rows.join("0.jnl"), 32 << 20, 512)).unwrap_err();
    assert!(text.contains("0.jnl") && text.contains("completed journal is damaged"), "{text}");
    // The tables do not contain all rows of this journal yet.
    let text = store.open_after_damage(|rows| fs::remove_file(rows.join("0.jnl")).unwrap()).unwrap_err();
    assert!(text.contains("0.jnl: the journal is missing"), "{text}");
}
