//! Tests of [`journal::trim`].

use std::{
    ops::RangeInclusive,
    os::unix::fs::{MetadataExt, PermissionsExt, chown},
};

use super::{
    tests::{commit, last_batch, test_options},
    *,
};

/// Opens a store, and trims its journals if they get shorter by 4 KiB.
fn open_and_trim(path: &Path) -> Result<FjallStorage, Error> {
    FjallStorage::open(path, &Options { memtable_bytes: 16 << 10, ..test_options() })
}

/// Commits `batches`, and writes the rows of the selected keyspaces to tables.
fn commit_and_flush(store: &FjallStorage, batches: RangeInclusive<u8>, flushes_key: bool, flushes_rest: bool) {
    commit(store, batches);
    for (keyspace, _) in [(&store.key, flushes_key), (&store.rest, flushes_rest)].iter().filter(|(_, flush)| *flush) {
        store.flush(keyspace, FLUSH_TIMEOUT).unwrap();
    }
    store.sync().unwrap();
}

fn scan_journal(store: &Path) -> journal::ScannedBatches {
    journal::scan(&File::open(store.join("rows/0.jnl")).unwrap(), 0, None).unwrap()
}

#[test]
fn only_rows_in_tables_are_removed() {
    for (flushes_rest, batches_left) in [(true, 10), (false, 210)] {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("s");
        let store = FjallStorage::create(&path, &test_options()).unwrap();
        commit_and_flush(&store, 1..=200, true, flushes_rest);
        commit_and_flush(&store, 201..=210, false, false);
        drop(store);
        let before = scan_journal(&path);

        let store = open_and_trim(&path).unwrap();
        let after = scan_journal(&path);
        assert_eq!((after.batches, after.last_seqno), (batches_left, before.last_seqno));
        // A batch has 772 bytes, or 50 bytes without its row in `key`.
        assert_eq!((before.end, after.end), (210 * 772, 10 * 772 + (batches_left - 10) * 50));
        assert_eq!(last_batch(&store), 210);
        commit_and_flush(&store, 211..=220, false, false);
        drop(store);
        assert_eq!(last_batch(&open_and_trim(&path).unwrap()), 220);
    }
}

#[test]
fn deletions_that_are_not_in_tables_are_kept() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("s");
    let store = FjallStorage::create(&path, &test_options()).unwrap();
    let (mut put, mut delete) = (WriteBatch::default(), WriteBatch::default());
    put.put(Bucket::Lease, &b"l"[..], &b"v"[..]);
    delete.delete(Bucket::Lease, &b"l"[..]);
    store.commit(put).unwrap();
    commit_and_flush(&store, 1..=20, true, true);
    store.commit(delete).unwrap();
    commit_and_flush(&store, 21..=30, true, false);
    drop(store);
    let store = open_and_trim(&path).unwrap();
    assert_eq!(scan_journal(&path).batches, 11);
    assert_eq!((last_batch(&store), store.get(Bucket::Lease, b"l").unwrap()), (30, None));
}

/// Creates a store whose journal was trimmed to its last batch. Returns the journal as it was before.
fn create_trimmed_store(path: &Path) -> Vec<u8> {
    let store = FjallStorage::create(path, &test_options()).unwrap();
    commit_and_flush(&store, 1..=20, true, true);
    drop(store);
    let mut old_journal = Vec::new();
    File::open(path.join("rows/0.jnl")).unwrap().take(scan_journal(path).end).read_to_end(&mut old_journal).unwrap();
    drop(open_and_trim(path).unwrap());
    assert_eq!(scan_journal(path).batches, 1);
    old_journal
}

#[test]
fn store_opens_after_a_crash_before_or_after_the_rename() {
    for is_renamed in [false, true] {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("s");
        let old_journal = create_trimmed_store(&path);
        if !is_renamed {
            fs::rename(path.join("rows/0.jnl"), path.join("rows/trimmed.tmp")).unwrap();
            fs::write(path.join("rows/0.jnl"), old_journal).unwrap();
        }
        assert_eq!(last_batch(&FjallStorage::open(&path, &test_options()).unwrap()), 20);
        assert!(!path.join("rows/trimmed.tmp").exists());
    }
}

#[test]
fn loss_of_a_trimmed_journal_is_noticed() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("s");
    create_trimmed_store(&path);
    fs::write(path.join("rows/0.jnl"), b"").unwrap();
    let text = open_and_trim(&path).map(drop).unwrap_err().to_string();
    assert!(text.contains("although it was synced"), "{text}");
}

#[test]
fn trimmed_journal_keeps_its_owner_and_mode() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("s");
    let journal = path.join("rows/0.jnl");
    commit_and_flush(&FjallStorage::create(&path, &test_options()).unwrap(), 1..=20, true, true);
    fs::set_permissions(&journal, fs::Permissions::from_mode(0o640)).unwrap();
    // Only root can do this. For other users, the test checks only the mode.
    let _ = chown(&journal, Some(1234), Some(5678));
    let owner_and_mode = || fs::metadata(&journal).map(|file| (file.uid(), file.gid(), file.mode())).unwrap();
    let before = owner_and_mode();
    drop(open_and_trim(&path).unwrap());
    assert_eq!((scan_journal(&path).batches, owner_and_mode()), (1, before));
}

#[test]
fn completed_journal_can_become_empty() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("s");
    let store = FjallStorage::create(&path, &test_options()).unwrap();
    commit_and_flush(&store, 1..=20, true, true);
    let first_end = scan_journal(&path).end as usize;
    commit_and_flush(&store, 21..=22, false, false);
    drop(store);
    // fjall starts a second journal only after 64 MB, so split the journal here.
    let journal = fs::read(path.join("rows/0.jnl")).unwrap();
    fs::write(path.join("rows/1.jnl"), &journal[first_end..scan_journal(&path).end as usize]).unwrap();
    fs::write(path.join("rows/0.jnl"), &journal[..first_end]).unwrap();
    fs::remove_file(path.join("synced")).unwrap();
    SyncPointFile::create(&path.join("synced")).unwrap();

    let store = open_and_trim(&path).unwrap();
    assert_eq!((scan_journal(&path).end, last_batch(&store)), (0, 22));
    commit_and_flush(&store, 23..=30, true, true);
    drop(store);
    assert_eq!(last_batch(&open_and_trim(&path).unwrap()), 30);
}
