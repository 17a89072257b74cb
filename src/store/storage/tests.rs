//! Compares both kinds of stores with a model, under random writes, checkpoints, rewrites, readers, errors and crashes.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    sync::atomic::{AtomicBool, Ordering::Relaxed},
};

use rand::{Rng, RngExt, SeedableRng, rngs::StdRng, seq::IteratorRandom};

use super::*;
use crate::mvcc::Revision;

type Rows = BTreeMap<(Bucket, Vec<u8>), Bytes>;

pub(super) fn small_options() -> Options {
    Options { piece_bytes: 2 << 10, value_cache_bytes: 4 << 10, ..Options::default() }
}

pub(super) fn row_key(main: i64) -> Bytes {
    Revision::new(main, 0).to_row_key(false).into()
}

/// Commits a row of `bytes` for each revision.
pub(crate) fn put_rows(store: &dyn Storage, revisions: impl Iterator<Item = i64>, bytes: usize) {
    let mut batch = WriteBatch::default();
    revisions.for_each(|main| batch.put(Bucket::Key, row_key(main), vec![main as u8; bytes]));
    store.commit(batch).unwrap();
}

pub(crate) fn delete_rows(store: &dyn Storage, revisions: impl Iterator<Item = i64>, bytes: u32) {
    let deleted_rows = revisions.map(|main| (row_key(main), 17 + bytes)).collect();
    store.commit(WriteBatch { deleted_rows, ..WriteBatch::default() }).unwrap();
}

pub(super) fn free_all<F: Files>(store: &PieceStorage<F>, threshold: Threshold) {
    store.checkpoint().unwrap();
    assert!((0..10_000).any(|_| !store.free_space(threshold).unwrap()), "the rewrites do not end");
}

fn numbers<F: Files>(store: &PieceStorage<F>, space: Space) -> BTreeSet<u64> {
    store.files.list(space).into_keys().collect()
}

pub(super) fn read_all(snapshot: &Snapshot) -> Rows {
    let mut rows = Rows::new();
    for bucket in Bucket::ALL {
        let mut visit = |key: &[u8], value| {
            assert!(rows.last_key_value().is_none_or(|(last, _)| *last < (bucket, key.to_vec())), "wrong order");
            rows.insert((bucket, key.to_vec()), value).is_none()
        };
        snapshot.scan(bucket, &[], &[], &mut visit).unwrap();
    }
    rows
}

struct Model {
    rng: StdRng,
    rows: Rows,
    /// The rows at the last checkpoint, and at later ones that have failed.
    stored: Vec<Rows>,
    /// Keys that were deleted or never existed.
    absent: Vec<(Bucket, Vec<u8>)>,
    readers: Vec<(Snapshot, Rows)>,
    /// A rewrite between its two halves.
    rewrite: Option<Rewrite>,
    main: i64,
    has_cache: bool,
}

impl Model {
    fn new(seed: u64) -> Self {
        let (rows, absent, readers) = Default::default();
        Self {
            rng: StdRng::seed_from_u64(seed),
            rows,
            stored: vec![Rows::new()],
            absent,
            readers,
            rewrite: None,
            main: 1,
            has_cache: false,
        }
    }

    fn write(&mut self, store: &dyn Storage) {
        let (rng, mut batch) = (&mut self.rng, WriteBatch::default());
        // Some revisions differ only in their upper half.
        self.main += if rng.random_ratio(1, 100) { (1 << 32) - rng.random_range(0..5) } else { 1 };
        for sub in 0..if rng.random_ratio(1, 50) { 200 } else { rng.random_range(0..4) } {
            let mut value = vec![0; if rng.random_ratio(1, 100) { 5_000 } else { rng.random_range(0..100) }];
            rng.fill_bytes(&mut value);
            batch.put(Bucket::Key, Revision::new(self.main, sub).to_row_key(rng.random()), value);
        }
        for _ in 0..rng.random_range(0..4) {
            let bucket = [Bucket::Alarm, Bucket::Lease, Bucket::V2][rng.random_range(0..3)];
            let key = vec![[0, 1, 255][rng.random_range(0..3)]; rng.random_range(0..3)];
            batch.writes.push((
                bucket,
                key.into(),
                rng.random::<bool>().then(|| vec![7; rng.random_range(0..3)].into()),
            ));
        }
        for (bucket, key, value) in &batch.writes {
            match value {
                Some(value) => self.rows.insert((*bucket, key.to_vec()), value.clone()),
                None => self.rows.remove(&(*bucket, key.to_vec())),
            };
        }
        let share = if rng.random_ratio(1, 20) { rng.random() } else { 0.0 };
        for (key, value) in self.rows.extract_if(.., |(bucket, _), _| *bucket == Bucket::Key && rng.random_bool(share))
        {
            batch.deleted_rows.push((key.1.clone().into(), (key.1.len() + value.len()) as u32));
            self.absent.push(key);
        }
        // After a restart, the clean-up deletes some rows again.
        batch.deleted_rows.extend(self.absent.iter().choose(rng).map(|(_, key)| (key.clone().into(), 1)));
        store.commit(batch).unwrap();
    }

    fn check_reads(&mut self, store: &dyn Storage) {
        let keys =
            self.rows.keys().sample(&mut self.rng, 3).into_iter().chain(self.absent.iter().choose(&mut self.rng));
        let keys: Vec<_> = keys.collect();
        for (row @ (bucket, from), (_, to)) in keys.iter().zip(keys.iter().rev()) {
            let (found, expected) = (store.get(*bucket, from).unwrap(), self.rows.get(*row));
            assert!(found.as_ref() == expected || self.has_cache && expected.is_none());
            let (limit, mut found) = (self.rng.random_range(1..100), Vec::new());
            let mut visit = |key: &[u8], value| {
                found.push(((*bucket, key.to_vec()), value));
                found.len() < limit
            };
            store.scan(*bucket, from, to, &mut visit).unwrap();
            let expected = self.rows.range((*row).clone()..).map(|(key, value)| (key.clone(), value.clone()));
            let expected = expected.take_while(|(key, _)| key.0 == *bucket && (to.is_empty() || key.1 < *to));
            assert_eq!(found, Vec::from_iter(expected.take(limit)));
        }
    }

    fn step<F: Files>(&mut self, store: &PieceStorage<F>) {
        match self.rng.random_range(0..20) {
            0 | 1 => {
                if store.checkpoint().is_ok() {
                    self.stored.clear();
                }
                self.stored.push(self.rows.clone());
            }
            2 | 3 | 8 | 9 => match self.rewrite.take() {
                Some(rewrite) => _ = store.write_rewrite(rewrite),
                None => {
                    let plan = store.plan_rewrite([Threshold::Any, Threshold::Normal][self.rng.random_range(0..2)]);
                    self.rewrite = plan.ok().flatten().and_then(|plan| plan.read(|| ()).unwrap());
                }
            },
            4 if self.readers.len() < 3 => self.readers.push((store.snapshot(), self.rows.clone())),
            4 => {
                let (snapshot, rows) = self.readers.swap_remove(self.rng.random_range(0..3));
                assert!(read_all(&snapshot) == rows, "a snapshot has changed");
            }
            5..8 => self.check_reads(store),
            _ => self.write(store),
        }
    }

    fn end_readers(&mut self) {
        self.readers.clear();
        self.rewrite = None;
    }

    fn check_restart(&mut self, store: &dyn Storage) {
        self.rows = read_all(&store.snapshot());
        assert!(self.stored.contains(&self.rows), "the rows are not those of a checkpoint");
        self.absent.retain(|key| !self.rows.contains_key(key));
    }

    fn check_space<F: Files>(mut self, store: &PieceStorage<F>) {
        self.end_readers();
        free_all(store, Threshold::Normal);
        assert!(read_all(&store.snapshot()) == self.rows);
        let rows = self.rows.iter().filter(|((bucket, _), _)| *bucket == Bucket::Key);
        let (live, stored) =
            (rows.map(|((_, key), value)| (key.len() + value.len()) as u64).sum::<u64>(), store.stored());
        assert!(stored.bytes * 7 <= live * 8, "{} bytes for {live}", stored.bytes);
        let listed = stored.pieces.iter().map(|piece| piece.file.number).collect();
        assert_eq!(numbers(store, Space::Pieces), listed);
        assert!(numbers(store, Space::Manifests).len() <= 33);
        assert_eq!((store.unwritten_bytes(), store.backlog()), (0, Backlog::None));
    }
}

#[test]
fn a_store_in_memory_matches_the_model_despite_errors_and_crashes() {
    for seed in 0..100 {
        let (mut model, store) = (Model::new(seed), MemStorage::new());
        for _ in 0..8 {
            let writes_left = model.rng.random_range(0..40);
            store.with_faults(|faults| faults.writes_left = Some(writes_left));
            store.with_faults(|faults| faults.fills_up = model.rng.random());
            (0..60).for_each(|_| model.step(&store));
            store.with_faults(|faults| faults.writes_left = None);
            if model.rng.random() {
                model.end_readers();
                store.crash(true);
                model.check_restart(&store);
            }
        }
        model.check_space(&store);
    }
}

#[test]
fn a_store_on_disk_matches_the_model() {
    for seed in 0..3 {
        let (mut model, dir) = (Model { has_cache: true, ..Model::new(seed) }, tempfile::tempdir().unwrap());
        let mut store = FjallStorage::create(dir.path(), &small_options()).unwrap();
        for _ in 0..4 {
            (0..150).for_each(|_| model.step(&store));
            model.end_readers();
            drop(store);
            store = FjallStorage::open(dir.path(), &small_options()).unwrap();
            model.check_restart(&store);
        }
        model.check_space(&store);
    }
}

#[test]
fn commits_checkpoints_rewrites_and_readers_run_at_the_same_time() {
    const KEPT: i64 = 50;
    let dir = tempfile::tempdir().unwrap();
    let (store, is_done) = (FjallStorage::create(dir.path(), &small_options()).unwrap(), AtomicBool::new(false));
    put_rows(&store, 0..KEPT, 50);
    let until_done = |work: &dyn Fn()| {
        while !is_done.load(Relaxed) {
            work();
        }
    };
    std::thread::scope(|threads| {
        let rewriter = threads.spawn(|| {
            let mut rewrites = 0;
            while rewrites < 50 {
                let rewrite = store.plan_rewrite(Threshold::Any).unwrap().and_then(|plan| plan.read(|| ()).unwrap());
                store.checkpoint().unwrap();
                rewrites += rewrite.map(|rewrite| store.write_rewrite(rewrite).unwrap()).into_iter().count();
            }
        });
        threads.spawn(|| until_done(&|| assert_eq!(read_all(&store.snapshot()).len(), KEPT as usize)));
        for main in (KEPT..).take_while(|_| !rewriter.is_finished()) {
            let mut batch = WriteBatch { deleted_rows: vec![(row_key(main - KEPT), 67)], ..WriteBatch::default() };
            batch.put(Bucket::Key, row_key(main), vec![0; 50]);
            store.commit(batch).unwrap();
        }
        is_done.store(true, Relaxed);
    });
    let rows = read_all(&store.snapshot());
    free_all(&store, Threshold::Any);
    drop(store);
    assert_eq!(read_all(&FjallStorage::open(dir.path(), &small_options()).unwrap().snapshot()), rows);
}

#[test]
fn a_reader_keeps_only_what_existed_at_its_start() {
    let store = MemStorage::new();
    put_rows(&store, 0..100, 83);
    store.checkpoint().unwrap();
    let reader = store.snapshot();
    for round in 1..50 {
        put_rows(&store, round * 100..(round + 1) * 100, 83);
        delete_rows(&store, (round - 1) * 100..round * 100, 83);
        free_all(&store, Threshold::Normal);
    }
    assert_eq!(numbers(&store, Space::Pieces).len(), 2 * store.stored().pieces.len());
    assert_eq!(read_all(&reader).into_keys().next_back().unwrap().1, row_key(99));
    drop(reader);
    free_all(&store, Threshold::Normal);
    assert_eq!(numbers(&store, Space::Pieces).len(), store.stored().pieces.len());
}

#[test]
fn small_pieces_are_joined_and_full_ones_stay() {
    let store = MemStorage::new();
    put_rows(&store, 0..100, 83);
    store.checkpoint().unwrap();
    let full = numbers(&store, Space::Pieces);
    for main in 100..1_100 {
        put_rows(&store, main..=main, 3);
        free_all(&store, Threshold::Normal);
    }
    let all = numbers(&store, Space::Pieces);
    assert!(all.is_superset(&full) && all.len() <= full.len() + 20 + 8, "{all:?}");
}

#[test]
fn a_rewrite_needs_room_for_one_piece_and_a_checkpoint_waits_for_room() {
    const BYTES: usize = 100_000;
    let store = MemStorage::new();
    put_rows(&store, 0..100, BYTES);
    store.with_faults(|faults| faults.free_bytes = Some(1 << 20));
    assert!(matches!(store.checkpoint(), Err(Error::Refused(_))));
    assert_eq!((read_all(&store.snapshot()).len(), store.disk_bytes()), (100, 0));
    store.with_faults(|faults| faults.free_bytes = None);
    store.checkpoint().unwrap();
    store.with_faults(|faults| faults.free_bytes = Some(1 << 20));
    delete_rows(&store, (0..100).step_by(2), BYTES as u32);
    free_all(&store, Threshold::Normal);
    assert!(store.disk_bytes() < 51 * BYTES as u64);
}

#[test]
fn a_compaction_frees_a_disk_that_has_no_room_for_a_checkpoint() {
    let store = MemStorage::new();
    put_rows(&store, 0..50, 100_000);
    store.checkpoint().unwrap();
    put_rows(&store, 50..100, 100_000);
    store.with_faults(|faults| faults.free_bytes = Some(1 << 20));
    assert!(matches!(store.checkpoint(), Err(Error::Refused(_))));
    delete_rows(&store, 0..99, 100_000);
    free_all(&store, Threshold::Normal);
    assert!(store.disk_bytes() < 200_000);
}

#[test]
fn a_checkpoint_on_a_disk_that_fills_up_keeps_all_changes_for_the_next_one() {
    for seed in 0..20 {
        let (mut model, store) = (Model::new(seed), MemStorage::new());
        for _ in 0..5 {
            (0..10).for_each(|_| model.write(&store));
            store.begin_checkpoint().unwrap();
            (0..10).for_each(|_| model.write(&store));
            store.with_faults(|faults| faults.writes_left = Some(0));
            store.with_faults(|faults| faults.fills_up = true);
            assert!(matches!(store.finish_checkpoint(), Err(Error::Refused(_))));
            assert!(read_all(&store.snapshot()) == model.rows);

            store.with_faults(|faults| faults.writes_left = None);
            store.begin_checkpoint().unwrap();
            store.finish_checkpoint().unwrap();
            store.crash(true);
            assert!(read_all(&store.snapshot()) == model.rows);
        }
        model.check_space(&store);
    }
}

#[test]
fn the_space_of_other_buckets_comes_back_and_their_copy_needs_room() {
    let store = MemStorage::new();
    let set = |key: u8, value: Option<Bytes>| {
        store
            .commit(WriteBatch { writes: vec![(Bucket::V2, vec![key].into(), value)], ..WriteBatch::default() })
            .unwrap();
        store.checkpoint().unwrap();
    };
    store.with_faults(|faults| faults.free_bytes = Some(2 << 20));
    (0..50).for_each(|key| set(key, Some(vec![0; 200_000].into())));
    assert!(store.disk_bytes() < 51 * 200_000, "there is no room for a complete manifest");
    store.with_faults(|faults| faults.free_bytes = None);
    (0..50).for_each(|key| set(key, None));
    free_all(&store, Threshold::Normal);
    assert!(store.disk_bytes() < 5 << 20);
}

#[test]
fn the_backlog_grows_with_the_changes() {
    let store = MemStorage::new();
    let backlogs = [(1, 3_000), (2, 64 << 20)].map(|(main, bytes)| {
        put_rows(&store, main..=main, bytes);
        store.backlog()
    });
    assert_eq!(backlogs, [Backlog::Due, Backlog::Full]);
    store.checkpoint().unwrap();
    assert_eq!(store.backlog(), Backlog::None);
    delete_rows(&store, 2..=2, 64 << 20);
    assert_eq!(store.backlog(), Backlog::Due, "the space of a large row is freed soon");
}

#[test]
fn a_writer_that_is_behind_writes_large_pieces_unless_the_disk_is_small() {
    let piece_count = |free_bytes| {
        let store = MemStorage::with_piece_bytes(100_000);
        store.with_faults(|faults| faults.free_bytes = Some(free_bytes));
        put_rows(&store, 1..=80, 10_000);
        store.checkpoint().unwrap();
        let after_checkpoint = store.stored().pieces.len();
        delete_rows(&store, (1..=80).step_by(5), 10_000);
        free_all(&store, Threshold::Normal);
        assert_eq!(store.dead_bytes(), 0);
        (after_checkpoint, store.stored().pieces.len())
    };
    assert_eq!([piece_count(100 << 20), piece_count(5 << 20)], [(2, 2), (8, 8)]);
}

#[test]
fn a_row_on_disk_cannot_be_overwritten() {
    let store = MemStorage::new();
    put_rows(&store, 5..=5, 1);
    store.checkpoint().unwrap();
    let mut batch = WriteBatch::default();
    batch.put(Bucket::Key, row_key(5), "other");
    assert!(matches!(store.commit(batch), Err(Error::Fatal(_))));
}

#[test]
fn a_second_thread_cannot_write_files() {
    let store = MemStorage::new();
    let _first = store.manifests().unwrap();
    assert!(store.checkpoint().unwrap_err().to_string().contains("two threads"));
}

#[test]
fn an_error_of_the_visitor_ends_a_scan() {
    let store = MemStorage::new();
    put_rows(&store, 0..10, 83);
    let mut visited = 0;
    let result = store.snapshot().try_scan(Bucket::Key, &[], &[], |_, _| {
        visited += 1;
        anyhow::ensure!(visited < 3, "the third row");
        Ok(true)
    });
    assert_eq!((result.unwrap_err().to_string().as_str(), visited), ("the third row", 3));
}

/// Returns a store with the pieces 1 to 4, and a copy of these.
fn store_with_pieces() -> (MemStorage, Vec<state::Piece>) {
    let store = MemStorage::with_piece_bytes(512);
    put_rows(&store, 0..100, 83);
    store.checkpoint().unwrap();
    let pieces = store.stored().pieces.iter().map(|piece| state::Piece::clone(piece)).collect();
    (store, pieces)
}

#[test]
fn invalid_pieces_are_named_and_never_reach_a_manifest() {
    type Damage = fn(&mut Vec<state::Piece>);
    let cases: [(Damage, &str); 6] = [
        (|pieces| pieces.swap(1, 2), "piece 2 of the store is invalid: it does not begin after"),
        (|pieces| pieces[2] = pieces[1].clone(), "piece 2 of the store is invalid: it does not begin after"),
        (|pieces| pieces[2].last_key = pieces[2].first_key.clone(), "piece 3 of the store is invalid: its file"),
        (|pieces| pieces[0].bytes = 0, "piece 1 of the store is invalid: its size"),
        (|pieces| pieces[3].dead_bytes = 100, "piece 4 of the store is invalid: the size of its deleted rows"),
        (|pieces| _ = pieces[3].dead_rows.insert(99), "piece 4 of the store is invalid: the size of its deleted rows"),
    ];
    for (damage, expected) in cases {
        let (store, mut pieces) = store_with_pieces();
        damage(&mut pieces);
        let pieces = pieces.into_iter().map(Arc::new).collect();
        let write = || store.replace_pieces(&mut store.manifests().unwrap(), pieces);
        let panic = std::panic::catch_unwind(std::panic::AssertUnwindSafe(write)).unwrap_err();
        let text = panic.downcast_ref::<String>().unwrap();
        assert!(text.contains(expected), "{text}");
        assert_eq!(numbers(&store, Space::Manifests).len(), 1);
    }
    let (store, _) = store_with_pieces();
    let wrong_sum = state::Stored { bytes: 1, ..state::Stored::clone(&store.stored()) };
    assert_eq!(wrong_sum.check_pieces().unwrap_err(), "the pieces of the store have 10000 bytes instead of 1");
}

#[test]
fn a_start_names_the_piece_that_does_not_match_its_manifest() {
    let (store, _) = store_with_pieces();
    store.files.write(Space::Pieces, 2, &mut [(row_key(30)[..].into(), "row".into())].into_iter()).unwrap();
    let text = MemStorage::load(store.files.clone(), &small_options()).map(drop).unwrap_err().to_string();
    assert!(text.contains("piece 2 of the store is invalid") && text.ends_with(REMEDY), "{text}");
}

#[test]
fn a_rewrite_refuses_a_piece_whose_size_is_wrong() {
    let (store, mut pieces) = store_with_pieces();
    pieces[0].bytes += 1;
    store.replace_pieces(&mut store.manifests().unwrap(), pieces.into_iter().map(Arc::new).collect()).unwrap();
    delete_rows(&store, 0..10, 83);
    store.checkpoint().unwrap();
    let text = store.free_space(Threshold::Any).unwrap_err().to_string();
    assert!(text.contains("piece 1 of the store has 2500 bytes instead of 2501"), "{text}");
}

#[test]
fn a_rewrite_of_a_replaced_store_changes_nothing() {
    let [(old, _), (new, _)] = [(); 2].map(|()| store_with_pieces());
    delete_rows(&old, 0..10, 83);
    old.checkpoint().unwrap();
    let rewrite = old.plan_rewrite(Threshold::Any).unwrap().unwrap().read(|| ()).unwrap().unwrap();
    new.write_rewrite(rewrite).unwrap();
    assert_eq!(read_all(&new.snapshot()).len(), 100);
}
