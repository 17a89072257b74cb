use std::{sync::mpsc, thread, time::Duration};

use super::*;
use crate::storage::{
    Bucket, Storage, Threshold, WriteBatch,
    tests::{delete_rows, free_all, put_rows, read_all, row_key, small_options},
};

fn open_error(dir: &Path) -> String {
    FjallStorage::open(dir, &small_options()).map(drop).unwrap_err().to_string()
}

/// Returns the names and sizes of the files in a directory.
fn list(dir: &Path) -> BTreeSet<(PathBuf, u64)> {
    fs::read_dir(dir).unwrap().flatten().filter_map(|file| Some((file.path(), file.metadata().ok()?.len()))).collect()
}

/// A store with 100 rows in four pieces, and the directory of their tables.
fn filled_store(dir: &Path) -> (FjallStorage, PathBuf) {
    let store =
        FjallStorage::create(dir, &Options { value_cache_bytes: 0, piece_bytes: 512, ..small_options() }).unwrap();
    put_rows(&store, 0..100, 83);
    store.checkpoint().unwrap();
    (store, dir.join("rows/keyspaces/1/tables"))
}

fn first_table(store: &FjallStorage) -> PathBuf {
    store.files.tables(Space::Pieces).values().flat_map(Tables::paths).next().unwrap()
}

/// Fails after an upgrade of fjall if this folder has to be adapted.
#[test]
fn the_format_of_the_files_is_unchanged() {
    let dir = tempfile::tempdir().unwrap();
    let (store, tables) = filled_store(dir.path());
    let in_memory: BTreeSet<_> = store.files.tables(Space::Pieces).values().flat_map(Tables::paths).collect();
    drop(store);
    let listed = check::list_tables(tables.parent().unwrap()).unwrap();
    assert_eq!(BTreeSet::from_iter(listed.into_iter().map(|table| table.path)), in_memory);
    assert_eq!(BTreeSet::from_iter(list(&tables).into_iter().map(|(path, _)| path)), in_memory);
    assert_eq!((in_memory.len(), check::find_damaged_table(&dir.path().join("rows"))), (4, None));
    let keyspaces = list(&dir.path().join("rows/keyspaces")).into_iter().map(|(path, _)| path);
    assert!(keyspaces.eq(["0", "1", "2"].map(|name| dir.path().join("rows/keyspaces").join(name))));
    assert_eq!(list(&dir.path().join("rows/keyspaces/2/tables")).len(), 1, "the manifest");
    assert_eq!(fs::read(dir.path().join("rows/version")).unwrap(), b"FJL\x03");
}

#[test]
fn the_engine_never_rewrites_a_piece_and_leaves_nothing_behind() {
    let dir = tempfile::tempdir().unwrap();
    let (store, tables) = filled_store(dir.path());
    let first = list(&tables);
    for round in 1..80 {
        put_rows(&store, round * 100..round * 100 + 30, 83);
        store.checkpoint().unwrap();
        delete_rows(&store, round * 100..round * 100 + 30, 83);
        free_all(&store, Threshold::Normal);
        assert_eq!(list(&tables), first, "round {round}");
    }
    for keyspace in ["rows/keyspaces/1", "rows/keyspaces/2"] {
        // The tables, the file `current`, and the lists of the last write and of a later deletion.
        assert!(list(&dir.path().join(keyspace)).len() <= 4, "{:?}", list(&dir.path().join(keyspace)));
    }
    assert!(list(&dir.path().join("rows/keyspaces/2/tables")).len() <= 33);
}

#[test]
fn a_damaged_piece_is_reported_and_does_not_stop_other_rewrites() {
    let dir = tempfile::tempdir().unwrap();
    let (store, tables) = filled_store(dir.path());
    let damaged = first_table(&store);
    File::options().write(true).open(&damaged).unwrap().write_all_at(b"damage", 500).unwrap();
    delete_rows(&store, 0..99, 83);
    store.checkpoint().unwrap();
    let errors: Vec<_> = (0..10).filter_map(|_| store.free_space(Threshold::Normal).err()).collect();
    assert!(
        errors.len() >= 7 && matches!(&errors[0], Error::Damaged(text) if text.contains(damaged.to_str().unwrap()))
    );
    assert_eq!((list(&tables).len(), store.damage().is_some()), (2, true));
    assert!(store.get(Bucket::Key, &row_key(99)).unwrap().is_some());
}

#[test]
fn unlisted_files_stay_until_the_first_rewrite() {
    let dir = tempfile::tempdir().unwrap();
    let (store, tables) = filled_store(dir.path());
    let listed = list(&tables);
    store
        .files
        .write(Space::Pieces, 1_000, &mut [(row_key(100)[..].into(), "no manifest".into())].into_iter())
        .unwrap();
    drop(store);
    let store = FjallStorage::open(dir.path(), &small_options()).unwrap();
    fs::write(tables.join("999"), "the rest of a failed write").unwrap();
    assert_eq!((read_all(&store.snapshot()).len(), list(&tables).len()), (100, listed.len() + 2));
    free_all(&store, Threshold::Normal);
    assert_eq!(list(&tables), listed);
}

#[test]
fn a_lost_piece_is_noticed_although_the_engine_does_not_miss_it() {
    let dir = tempfile::tempdir().unwrap();
    let (store, _) = filled_store(dir.path());
    store.files.retain(Space::Pieces, &[1, 2, 4].into()).unwrap();
    drop(store);
    assert!(open_error(dir.path()).contains("piece 3 of the store is missing"));
}

#[test]
fn the_applied_index_survives_without_a_checkpoint_and_never_goes_back() {
    let dir = tempfile::tempdir().unwrap();
    let (store, _) = filled_store(dir.path());
    for applied_index in [7, 5] {
        store.record_applied(applied_index).unwrap();
    }
    store.commit(WriteBatch { applied_index: 9, ..WriteBatch::default() }).unwrap();
    drop(store);
    assert_eq!(FjallStorage::open(dir.path(), &small_options()).unwrap().last_applied(), 7);
    File::options().write(true).open(dir.path().join(LAST_APPLIED_FILE)).unwrap().write_all(&[9]).unwrap();
    assert_eq!(FjallStorage::open(dir.path(), &small_options()).unwrap().last_applied(), 0);
}

#[test]
fn a_failed_step_is_retried_only_if_the_file_current_is_unchanged() {
    for (new_content, is_retried) in [(None, true), (Some(&[0xff; 25][..]), false), (Some(&[][..]), false)] {
        let dir = tempfile::tempdir().unwrap();
        let store = FjallStorage::create(dir.path(), &small_options()).unwrap();
        let failing_step = || {
            if let Some(content) = new_content {
                fs::write(dir.path().join("rows/keyspaces/1/current"), content).unwrap();
            }
            Err(io::Error::other("the sync has failed").into())
        };
        store.files.change_list(Space::Pieces, failing_step).unwrap_err();
        put_rows(&store, 0..10, 83);
        assert_eq!(store.checkpoint().is_ok(), is_retried, "{new_content:?}");
    }
}

#[test]
fn store_cannot_be_opened_twice() {
    let dir = tempfile::tempdir().unwrap();
    let _store = filled_store(dir.path());
    assert!(open_error(dir.path()).contains("is locked"));
}

#[test]
fn only_the_own_index_is_read() {
    let dirs = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let [(store, _), (other, _)] = dirs.each_ref().map(|dir| filled_store(dir.path()));
    store.save_index(&mut |output| output.write_all(b"index")).unwrap();
    fs::copy(dirs[0].path().join(INDEX_FILE), dirs[1].path().join(INDEX_FILE)).unwrap();
    assert!(other.open_saved_index().is_none());
    assert_eq!(io::read_to_string(store.open_saved_index().unwrap()).unwrap(), "index");
    store.delete_saved_index();
    assert!(store.open_saved_index().is_none());
}

#[test]
fn unknown_format_is_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("s");
    drop(FjallStorage::create(&path, &small_options()).unwrap());
    for (format, expected_text) in [
        ("actd store 1\n", "format 1 is too old"),
        ("actd store 4\n", "format 4 is not supported"),
        ("bolt\n", "not the format file"),
    ] {
        fs::write(path.join("format"), format).unwrap();
        let text = open_error(&path);
        assert!(text.contains(expected_text) && text.contains("/format:"), "{text}");
    }
    fs::remove_file(path.join("format")).unwrap();
    let text = open_error(&path);
    assert!(text.contains("/format: the file is missing"), "{text}");
}

#[test]
fn replaced_index_is_truncated() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("s");
    let store = FjallStorage::create(&path, &small_options()).unwrap();
    store.save_index(&mut |output| output.write_all(b"old")).unwrap();
    let old = File::open(path.join(INDEX_FILE)).unwrap();
    store.save_index(&mut |_| Err(io::ErrorKind::StorageFull.into())).unwrap_err();
    assert_ne!(old.metadata().unwrap().len(), 0, "it was not replaced");
    store.save_index(&mut |output| output.write_all(b"new")).unwrap();
    assert_eq!(old.metadata().unwrap().len(), 0);
    assert_eq!(io::read_to_string(store.open_saved_index().unwrap()).unwrap(), "new");
}

#[test]
fn partly_written_index_is_deleted() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("s");
    let store = FjallStorage::create(&path, &small_options()).unwrap();
    let result = store.save_index(&mut |output| {
        output.write_all(b"a part")?;
        Err(io::ErrorKind::StorageFull.into())
    });
    assert_eq!(result.unwrap_err().kind(), io::ErrorKind::StorageFull);
    assert!(store.open_saved_index().is_none());
    assert!(!path.join("index.new").exists());
}

#[test]
fn reads_go_on_while_the_engine_is_locked() {
    let dir = tempfile::tempdir().unwrap();
    let (store, _) = filled_store(dir.path());
    File::options().write(true).open(first_table(&store)).unwrap().write_all_at(b"damage", 500).unwrap();
    let read = || {
        assert!(store.get(Bucket::Key, &row_key(99)).unwrap().is_some());
        let mut rows = 0;
        let mut count = |_: &[u8], _| {
            rows += 1;
            true
        };
        store.snapshot().scan(Bucket::Key, &row_key(50), &[], &mut count).unwrap();
        assert_eq!(rows, 50);
        assert!(matches!(store.get(Bucket::Key, &row_key(0)), Err(Error::Damaged(_))));
        assert!(store.disk_bytes() > 8_300 && store.memory_bytes() > 0);
        put_rows(&store, 100..101, 83);
    };
    thread::scope(|threads| {
        let locked = store.lock_engine();
        let (done_tx, done_rx) = mpsc::channel();
        threads.spawn(move || {
            read();
            done_tx.send(())
        });
        let result = done_rx.recv_timeout(Duration::from_secs(10));
        drop(locked);
        assert_eq!(result, Ok(()), "a read has waited for the engine");
    });
}

#[test]
fn a_large_piece_has_several_tables() {
    const ROWS: i64 = 70;
    let dir = tempfile::tempdir().unwrap();
    let options = Options { piece_bytes: 100 << 20, value_cache_bytes: 0, ..small_options() };
    let store = FjallStorage::create(dir.path(), &options).unwrap();
    put_rows(&store, (0..ROWS).map(|row| 2 * row), 1 << 20);
    store.checkpoint().unwrap();
    let check = |store: &FjallStorage| {
        assert_eq!((store.stored().pieces.len(), store.files.tables(Space::Pieces)[&1].paths().count()), (1, 2));
        for main in 0..2 * ROWS {
            let found = store.get(Bucket::Key, &row_key(main)).unwrap();
            assert_eq!(found.map(|value| value[0]), (main % 2 == 0).then_some(main as u8));
        }
        for first in [0, 60, 68] {
            let mut found = Vec::new();
            let mut collect = |_: &[u8], value: Bytes| {
                found.push(i64::from(value[0]) / 2);
                true
            };
            store.scan(Bucket::Key, &row_key(2 * first), &[], &mut collect).unwrap();
            assert_eq!(found, Vec::from_iter(first..ROWS));
        }
    };
    check(&store);
    drop(store);
    check(&FjallStorage::open(dir.path(), &options).unwrap());
}

#[test]
fn a_reader_never_deletes_a_file() {
    let dir = tempfile::tempdir().unwrap();
    let (store, _) = filled_store(dir.path());
    let (reader, path) = (store.snapshot(), first_table(&store));
    let table = store.files.keyspace(Space::Pieces).tree.current_version().iter_tables().next().unwrap().clone();
    delete_rows(&store, 0..100, 83);
    free_all(&store, Threshold::Normal);
    assert_eq!(read_all(&reader).len(), 100);
    drop(reader);
    assert!(path.exists() && !table.is_deleted.load(Relaxed));
    free_all(&store, Threshold::Normal);
    assert!(!path.exists() && table.is_deleted.load(Relaxed));
}

#[test]
fn a_deleted_lock_file_is_created_again() {
    let dir = tempfile::tempdir().unwrap();
    drop(filled_store(dir.path()));
    fs::remove_file(dir.path().join("rows/lock")).unwrap();
    assert!(open_engine(&dir.path().join("rows"), &small_options()).is_err());
    assert_eq!(read_all(&FjallStorage::open(dir.path(), &small_options()).unwrap().snapshot()).len(), 100);
}

#[test]
fn no_damaged_table_makes_the_start_panic() {
    let dir = tempfile::tempdir().unwrap();
    let path = first_table(&filled_store(dir.path()).0);
    let intact = fs::read(&path).unwrap();
    let mut refusals = 0;
    // The engine reads only the end of a table when it opens.
    for offset in (intact.len() - 1_000..intact.len()).step_by(23) {
        let mut damaged = intact.clone();
        damaged[offset] ^= 0xff;
        fs::write(&path, damaged).unwrap();
        if let Err(error) = FjallStorage::open(dir.path(), &small_options()) {
            assert!(error.to_string().contains(path.to_str().unwrap()), "{error}");
            refusals += 1;
        }
    }
    assert!(refusals > 10, "{refusals}");
}

#[test]
#[cfg(target_os = "linux")]
fn writes_need_no_thread_of_the_engine() {
    let dir = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir()).unwrap();
    let store = FjallStorage::create(dir.path(), &small_options()).unwrap();
    for number in 1..1_100 {
        store.files.write(Space::Pieces, number, &mut [(row_key(1)[..].into(), "row".into())].into_iter()).unwrap();
        store.files.retain(Space::Pieces, &[number].into()).unwrap();
    }
    assert_eq!(store.files.keyspace(Space::Pieces).tree.get_version_history_lock().len(), 2, "the lists in memory");
    let is_engine =
        |task: fs::DirEntry| fs::read(task.path().join("comm")).is_ok_and(|name| name.starts_with(b"fjall"));
    assert!(!fs::read_dir("/proc/self/task").unwrap().flatten().any(is_engine));
}
