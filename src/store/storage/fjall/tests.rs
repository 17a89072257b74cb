//! Tests of [`FjallStorage`]: how it opens its files, and what it keeps in a crash.

use std::{fs::OpenOptions, os::unix::fs::FileExt};

use super::*;

#[test]
fn commit_error_contains_the_first_engine_error() {
    use log::Log;
    let logger = engine::ErrorLogger;
    let full = "Worker #0 crashed: Io(Os { code: 28, kind: StorageFull })";
    let record = |target, text: std::fmt::Arguments<'_>| {
        logger.log(&log::Record::builder().level(log::Level::Error).target(target).args(text).build());
    };
    record("another", format_args!("an error of another library"));
    record("fjall::worker_pool", format_args!("{full}"));
    record("fjall::worker_pool", format_args!("a later error"));
    let text = commit_error(&::fjall::Error::Poisoned, engine::first_error()).to_string();
    assert!(text.contains("Poisoned") && text.contains(full) && text.contains("the disk is full"), "{text}");
    let text = commit_error(&::fjall::Error::Poisoned, None).to_string();
    assert!(!text.contains("full"), "{text}");
}

pub(super) fn test_options() -> Options {
    Options { value_cache_bytes: 1 << 20, ..Options::default() }
}

pub(super) fn commit(store: &FjallStorage, batches: std::ops::RangeInclusive<u8>) {
    for n in batches {
        let mut batch = WriteBatch::default();
        batch.put(Bucket::Key, vec![n], vec![n; 700]);
        batch.put(Bucket::Meta, &b"n"[..], vec![n]);
        store.commit(batch).unwrap();
    }
}

/// Returns the number of the last batch in the store. Checks that the store contains the rows of this batch and of
/// all earlier ones.
pub(super) fn last_batch(store: &FjallStorage) -> u8 {
    let last = store.get(Bucket::Meta, b"n").unwrap().unwrap()[0];
    let mut keys = Vec::new();
    let mut visit = |key: &[u8], _| {
        keys.extend_from_slice(key);
        true
    };
    store.scan(Bucket::Key, b"", b"", &mut visit).unwrap();
    assert_eq!(keys, (1..=last).collect::<Vec<_>>());
    last
}

#[test]
fn large_memtable_is_freed_while_the_store_is_idle() {
    let dir = tempfile::tempdir().unwrap();
    let store = FjallStorage::create(&dir.path().join("s"), &test_options()).unwrap();
    let mut batch = WriteBatch::default();
    batch.put(Bucket::Key, &b"k"[..], vec![1; IDLE_FLUSH_BYTES as usize]);
    store.commit(batch).unwrap();
    store.free_unused(false).unwrap();
    assert!(store.key.tree.active_memtable().size() >= IDLE_FLUSH_BYTES, "the store is not idle");
    let memtable = Arc::downgrade(&store.key.tree.active_memtable());
    let deadline = Instant::now() + Duration::from_secs(10);
    while memtable.strong_count() > 0 {
        assert!(Instant::now() < deadline, "the flushed memtable stays in memory");
        store.free_unused(true).unwrap();
        std::thread::yield_now();
    }
}

#[test]
fn deleted_journal_is_truncated() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("s");
    let store = FjallStorage::create(&path, &test_options()).unwrap();
    let first_path = path.join("rows/0.jnl");
    let first = File::open(&first_path).unwrap();
    let size = || first.metadata().unwrap().len();
    // fjall starts a new journal at the first flush after 64 MB.
    for n in 1..=70 {
        let mut batch = WriteBatch::default();
        (0..=u8::MAX).for_each(|row| batch.put(Bucket::Key, vec![n, row], vec![n; 4000]));
        store.commit(batch).unwrap();
    }
    let deadline = Instant::now() + Duration::from_secs(30);
    while first_path.exists() {
        assert!(Instant::now() < deadline, "the first journal is not deleted");
        store.commit_dummy_row().unwrap();
        [&store.key, &store.rest].iter().for_each(|keyspace| store.flush(keyspace, FLUSH_TIMEOUT).unwrap());
    }
    store.sync().unwrap();
    assert!(size() > 0);
    store.free_unused(false).unwrap();
    assert_eq!(size(), 0);
    drop(store);
    let store = FjallStorage::open(&path, &test_options()).unwrap();
    assert!([[1, 0], [70, u8::MAX]].iter().all(|key| store.get(Bucket::Key, key).unwrap().is_some()));
}

fn journal_end(journal: &Path) -> u64 {
    journal::scan(&File::open(journal).unwrap(), 0, None).unwrap().end
}

fn overwrite_with_zeros(path: &Path, offset: u64, len: usize) {
    OpenOptions::new().write(true).open(path).unwrap().write_all_at(&vec![0; len], offset).unwrap();
}

/// Batches that were committed after the last sync become durable when one keyspace is flushed. Their rows of this
/// keyspace are then in a table, but their rows of the other keyspace are only in the journal. If the next start
/// truncated the journal to its length at the last sync, only the other keyspace would lose rows.
#[test]
fn crash_after_a_flush_keeps_both_keyspaces_consistent() {
    for flushed in ["key", "rest"] {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("s");
        let journal = path.join("rows/0.jnl");
        let store = FjallStorage::create(&path, &test_options()).unwrap();
        commit(&store, 1..=10);
        store.sync().unwrap();
        let synced_end = journal_end(&journal);
        commit(&store, 11..=20);
        let keyspace = if flushed == "key" { &store.key } else { &store.rest };
        assert!(keyspace.rotate_memtable().unwrap());
        while keyspace.tree.get_highest_persisted_seqno().is_none() {
            std::thread::yield_now();
        }
        let flushed_end = journal_end(&journal);
        commit(&store, 21..=30);
        drop(store);

        // Damages batch 23, which was committed after the last sync.
        overwrite_with_zeros(&journal, flushed_end + 2000, 512);
        let store = FjallStorage::open(&path, &test_options()).unwrap();
        assert_eq!(last_batch(&store), 22, "{flushed} flushed");
        assert!(store.journal_repair().is_some());
        drop(store);

        // The flush has synced this part of the journal, so a crash cannot cause this damage. Opening the store
        // must fail.
        overwrite_with_zeros(&journal, synced_end + 2000, 512);
        let text = FjallStorage::open(&path, &test_options()).map(|_| ()).unwrap_err().to_string();
        assert!(text.contains(&format!("tables of {flushed} contain newer rows")), "{text}");
    }
}

#[test]
fn unknown_format_is_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("s");
    drop(FjallStorage::create(&path, &test_options()).unwrap());
    for (format, expected_text) in [
        ("actd store 1\n", "format 1 is too old"),
        ("actd store 3\n", "format 3 is not supported"),
        ("bolt\n", "not the format file"),
    ] {
        fs::write(path.join("format"), format).unwrap();
        let text = FjallStorage::open(&path, &test_options()).map(|_| ()).unwrap_err().to_string();
        assert!(text.contains(expected_text) && text.contains("/format:"), "{text}");
    }
    fs::remove_file(path.join("format")).unwrap();
    let text = FjallStorage::open(&path, &test_options()).map(|_| ()).unwrap_err().to_string();
    assert!(text.contains("/format: the file is missing"), "{text}");
}

#[test]
fn store_cannot_be_opened_twice() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("s");
    let store = FjallStorage::create(&path, &test_options()).unwrap();
    commit(&store, 1..=5);
    let text = FjallStorage::open(&path, &test_options()).map(|_| ()).unwrap_err().to_string();
    assert!(text.contains("is locked"), "{text}");
    drop(store);
    assert_eq!(last_batch(&FjallStorage::open(&path, &test_options()).unwrap()), 5);
}

/// This test also checks that `journal.rs` can read the format that fjall writes.
#[test]
fn sync_point_covers_every_committed_batch() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("s");
    let store = FjallStorage::create(&path, &test_options()).unwrap();
    for n in 1..=20 {
        commit(&store, n..=n);
        store.sync().unwrap();
        let synced = SyncPointFile::open(&path.join("synced")).unwrap().1.synced;
        assert_eq!(synced.length, journal_end(&path.join("rows/0.jnl")));
    }
    let found = journal::scan(&File::open(path.join("rows/0.jnl")).unwrap(), 0, None).unwrap();
    assert_eq!(found.batches, 20);
}

/// Tables must not contain rows that the journal can lose. See [`FjallStorage::begin_flush`].
#[test]
fn flush_syncs_the_journal() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("s");
    let store = FjallStorage::create(&path, &test_options()).unwrap();
    commit(&store, 1..=20);
    store.flush(&store.key, FLUSH_TIMEOUT).unwrap();
    assert!(store.key.tree.get_highest_persisted_seqno().is_some());
    let synced = SyncPointFile::open(&path.join("synced")).unwrap().1.synced;
    assert_eq!(synced.length, journal_end(&path.join("rows/0.jnl")));
}

#[test]
fn index_is_saved_and_can_be_read_once() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("s");
    let store = FjallStorage::create(&path, &test_options()).unwrap();
    commit(&store, 1..=20);
    store.flush_at_stop().unwrap();
    store.save_index(&mut |output| output.write_all(b"index")).unwrap();
    for keyspace in [&store.key, &store.rest] {
        let sizes = (keyspace.tree.active_memtable().size(), keyspace.tree.sealed_memtable_count());
        assert_eq!(sizes, (0, 0), "{} is not flushed", keyspace.name());
    }
    drop(store);
    let store = FjallStorage::open(&path, &test_options()).unwrap();
    assert_eq!(io::read_to_string(store.take_saved_index().unwrap()).unwrap(), "index");
    assert!(store.take_saved_index().is_none());
}

#[test]
fn replaced_index_is_truncated() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("s");
    let store = FjallStorage::create(&path, &test_options()).unwrap();
    store.save_index(&mut |output| output.write_all(b"old")).unwrap();
    let old = File::open(path.join(INDEX_FILE)).unwrap();
    store.save_index(&mut |_| Err(io::ErrorKind::StorageFull.into())).unwrap_err();
    assert_eq!(old.metadata().unwrap().len(), 3, "it was not replaced");
    store.save_index(&mut |output| output.write_all(b"new")).unwrap();
    assert_eq!(old.metadata().unwrap().len(), 0);
    assert_eq!(io::read_to_string(store.take_saved_index().unwrap()).unwrap(), "new");
}

#[test]
fn partly_written_index_is_deleted() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("s");
    let store = FjallStorage::create(&path, &test_options()).unwrap();
    let result = store.save_index(&mut |output| {
        output.write_all(b"a part")?;
        Err(io::ErrorKind::StorageFull.into())
    });
    assert_eq!(result.unwrap_err().kind(), io::ErrorKind::StorageFull);
    assert!(store.take_saved_index().is_none());
    assert!(!path.join("index.new").exists());
}
