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
    let store = FjallStorage::create(dir, &Options { value_cache_bytes: 0, ..small_options() }).unwrap();
    put_rows(&store, 0..100, 83);
    store.checkpoint().unwrap();
    (store, dir.join("rows/keyspaces/1/tables"))
}

/// Fails after an upgrade of fjall if this folder has to be adapted.
#[test]
fn the_format_of_the_files_is_unchanged() {
    let dir = tempfile::tempdir().unwrap();
    let (store, tables) = filled_store(dir.path());
    let in_memory: BTreeSet<_> = store.files.tables(Space::Pieces).into_iter().map(|(_, path)| path).collect();
    drop(store);
    let listed = check::list_tables(tables.parent().unwrap()).unwrap();
    assert_eq!(BTreeSet::from_iter(listed.into_iter().map(|(path, _)| path)), in_memory);
    assert_eq!(BTreeSet::from_iter(list(&tables).into_iter().map(|(path, _)| path)), in_memory);
    assert_eq!((in_memory.len(), check::find_damaged_table(&dir.path().join("rows"))), (4, None));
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
        assert!(list(&dir.path().join(keyspace)).len() < 20, "{:?}", list(&dir.path().join(keyspace)));
    }
    assert!(list(&dir.path().join("rows/keyspaces/2/tables")).len() <= 33);
}

#[test]
fn a_damaged_piece_is_reported_and_does_not_stop_other_rewrites() {
    let dir = tempfile::tempdir().unwrap();
    let (store, tables) = filled_store(dir.path());
    let (_, damaged) = store.files.tables(Space::Pieces).into_iter().min().unwrap();
    File::options().write(true).open(&damaged).unwrap().write_all_at(b"damage", 500).unwrap();
    delete_rows(&store, 0..99, 83);
    store.checkpoint().unwrap();
    let errors: Vec<_> = (0..10).filter_map(|_| store.free_space(Threshold::Normal, || ()).err()).collect();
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
        store.commit(WriteBatch { applied_index, ..WriteBatch::default() }).unwrap();
    }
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
fn only_the_own_index_is_read_and_only_once() {
    let dirs = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let [(store, _), (other, _)] = dirs.each_ref().map(|dir| filled_store(dir.path()));
    store.save_index(&mut |output| output.write_all(b"index")).unwrap();
    fs::copy(dirs[0].path().join(INDEX_FILE), dirs[1].path().join(INDEX_FILE)).unwrap();
    assert!(other.take_saved_index().is_none());
    assert_eq!(io::read_to_string(store.take_saved_index().unwrap()).unwrap(), "index");
    assert!(store.take_saved_index().is_none());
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
    assert_eq!(io::read_to_string(store.take_saved_index().unwrap()).unwrap(), "new");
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
    assert!(store.take_saved_index().is_none());
    assert!(!path.join("index.new").exists());
}
