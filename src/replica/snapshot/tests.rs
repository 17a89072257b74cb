//! Exports a state to a file and imports it again. Also tests files that must be rejected.

use std::{
    io::{Seek, SeekFrom, Write},
    sync::Arc,
};

use actd_client::pb::{
    etcdserverpb::{DeleteRangeRequest, PutRequest},
    raftpb::ConfState,
    record::KeyValue,
};
use actd_store::{
    lease::Leases,
    mvcc::{Revision, hash, store::Store},
    storage::{Bucket, FjallStorage, MemStorage, Options, Storage, StoreDir, WriteBatch},
};
use bytes::Bytes;
use prost::Message;

use super::{
    Error,
    bbolt::{Reader, Source, Visitor, Writer},
    checksum::Checksum,
    download::{self, Part},
    export::Export,
    import::{self, ExpectedSnapshot},
    records,
};

struct PartCollector(Vec<Part>);

impl download::Receiver for PartCollector {
    fn is_connected(&self) -> bool {
        true
    }

    fn send_part(&mut self, part: Part) -> bool {
        self.0.push(part);
        true
    }
}

fn download_parts(storage: &dyn Storage) -> Vec<Part> {
    let mut receiver = PartCollector(Vec::new());
    download::send(storage, &mut receiver, &actd_kit::actor::Knob::all_of("snapshotter")[0]).unwrap();
    receiver.0
}

fn download_file(storage: &dyn Storage) -> Vec<u8> {
    download_parts(storage).iter().flat_map(|part| part.blob.to_vec()).collect()
}

fn temp_file(bytes: &[u8]) -> Box<dyn Source> {
    let mut file = tempfile::tempfile().unwrap();
    file.write_all(bytes).unwrap();
    file.seek(SeekFrom::Start(0)).unwrap();
    Box::new(file)
}

/// Returns the rows of all buckets.
fn rows(storage: &dyn Storage) -> Vec<(Bucket, Vec<u8>, Bytes)> {
    let mut rows = Vec::new();
    for bucket in Bucket::ALL {
        let all = storage.scan(bucket, &[], &[], &mut |key, value| {
            rows.push((bucket, key.to_vec(), value));
            true
        });
        all.unwrap();
    }
    rows
}

/// Writes these rows to the store in one batch.
fn commit(storage: &dyn Storage, rows: &[(Bucket, &[u8], &[u8])]) {
    let mut batch = WriteBatch::default();
    for (bucket, key, value) in rows {
        batch.put(*bucket, key.to_vec(), value.to_vec());
    }
    storage.commit(batch).unwrap();
}

const MEMBER: &[u8] = br#"{"id":10,"peerURLs":["http://127.0.0.1:1"],"name":"m","clientURLs":["http://127.0.0.1:2"]}"#;
const LEARNER: &[u8] = br#"{"id":11,"peerURLs":["http://127.0.0.1:3"],"isLearner":true}"#;

/// Creates a store with the rows of a member. Each bucket except `key` and `v2` has at least one row.
fn member_state() -> MemStorage {
    let storage = MemStorage::new();
    let lease = actd_client::pb::leasepb::Lease { id: 77, ttl: 60, remaining_ttl: 0 }.encode_to_vec();
    commit(
        &storage,
        &[
            (Bucket::Members, b"a", MEMBER),
            (Bucket::Members, b"b", LEARNER),
            (Bucket::MembersRemoved, b"c", b"removed"),
            (Bucket::Cluster, b"clusterVersion", b"3.7.0"),
            (Bucket::Lease, &77_i64.to_be_bytes(), &lease),
            (Bucket::Alarm, &[0x08, 10, 0x10, 1], b""),
            (Bucket::Auth, b"authEnabled", &[0]),
            (Bucket::AuthRoles, b"root", b"\x0a\x04root"),
            (Bucket::AuthUsers, b"root", b"\x0a\x04root"),
            (Bucket::Meta, b"consistent_index", &42_u64.to_be_bytes()),
            (Bucket::Meta, b"term", &5_u64.to_be_bytes()),
            (Bucket::Meta, b"of a later version", b"kept"),
        ],
    );
    storage
}

fn flush(store: &mut Store, storage: &dyn Storage) {
    storage.commit(store.take_batch().0).unwrap();
    store.on_batches_committed();
}

/// Creates a store with the rows of `member_state` and many revisions of 40 keys. Then starts a compaction, and runs
/// `deletion_steps` steps that delete its obsolete rows.
fn store_with_history(deletion_steps: usize) -> (MemStorage, Store) {
    let storage = member_state();
    let mut leases = Leases::new(1);
    let mut store = Store::open(Arc::new(storage.clone()), &mut leases).unwrap();
    for round in 0..20 {
        for n in 0..40 {
            let key = Bytes::from(format!("k{n}"));
            if (n + round) % 7 == 0 {
                store.delete_range(&DeleteRangeRequest { key, ..Default::default() }, &mut leases, true).unwrap();
            } else {
                let value = Bytes::from(vec![round; 50]);
                store.put(&PutRequest { key, value, ..Default::default() }, &mut leases, true).unwrap();
            }
        }
    }
    store.compact(300).unwrap();
    for _ in 0..deletion_steps {
        store.delete_obsolete_rows(5);
    }
    flush(&mut store, &storage);
    (storage, store)
}

fn open(storage: &MemStorage) -> Store {
    let mut leases = Leases::load(storage, 1).unwrap();
    Store::open(Arc::new(storage.clone()), &mut leases).unwrap()
}

fn import_file(bytes: &[u8]) -> MemStorage {
    let storage = MemStorage::new();
    import::fill_store(temp_file(bytes), &storage, None).unwrap();
    storage
}

#[test]
fn state_survives_export_and_import_during_a_compaction() {
    // Reference: semantics.md M-28, M-35
    for deletion_steps in [0, 1, 10, 1000] {
        let (storage, store) = store_with_history(deletion_steps);
        assert_eq!(store.is_cleaning(), deletion_steps < 1000);
        let copy = import_file(&download_file(&storage));
        assert_eq!(rows(&copy), rows(&storage));
        assert_eq!(download_file(&copy), download_file(&storage));
        let mut imported = open(&copy);
        assert_eq!(imported.revision(), store.revision());
        assert_eq!(imported.compact_revision(), 300);
        assert_eq!(imported.is_cleaning(), store.is_cleaning());
        for revision in [0, 300, 400] {
            let expected = hash::hash_kv(&store.view(), &storage, revision).unwrap();
            assert_eq!(hash::hash_kv(&imported.view(), &copy, revision).unwrap(), expected);
        }
        while !imported.delete_obsolete_rows(1000) {}
        flush(&mut imported, &copy);
        assert_eq!(
            hash::hash_kv(&imported.view(), &copy, 0).unwrap(),
            hash::hash_kv(&store.view(), &storage, 0).unwrap()
        );
    }
}

/// The exported file contains the rows as they were when `take` was called, even if rows change before the file is
/// written.
#[test]
fn export_is_a_consistent_snapshot() {
    let (storage, mut store) = store_with_history(0);
    let before = rows(&storage);
    let export = Export::take(&storage).unwrap();
    while !store.delete_obsolete_rows(1000) {}
    flush(&mut store, &storage);
    commit(&storage, &[(Bucket::Meta, b"consistent_index", &99_u64.to_be_bytes())]);
    assert_eq!((export.index(), export.term()), (42, 5));
    let layout = export.measure(&mut || true).unwrap();
    let mut bytes = Vec::new();
    let mut sink = |chunk: Bytes| {
        bytes.extend_from_slice(&chunk);
        Ok(())
    };
    export.send(&layout, &mut sink).unwrap();
    assert_eq!(rows(&import_file(&bytes)), before);
}

/// Collects the rows of the bucket `meta`. The first field is true while the reader is in this bucket.
struct MetaCollector(bool, Vec<(Bytes, Bytes)>);

impl Visitor for MetaCollector {
    fn on_bucket(&mut self, name: &[u8]) -> Result<(), Error> {
        self.0 = name == b"meta";
        Ok(())
    }

    fn on_row(&mut self, key: Bytes, value: Bytes) -> Result<(), Error> {
        if self.0 {
            self.1.push((key, value));
        }
        Ok(())
    }
}

fn exported_meta(storage: &dyn Storage, key: &str) -> Option<Bytes> {
    let mut meta = MetaCollector(false, Vec::new());
    Reader::open(temp_file(&download_file(storage))).unwrap().read(&mut meta).unwrap();
    meta.1.into_iter().find(|(k, _)| k == key.as_bytes()).map(|(_, value)| value)
}

#[test]
fn conf_state_and_storage_version_are_written_as_etcd_does() {
    let storage = member_state();
    assert_eq!(exported_meta(&storage, "confState").unwrap(), r#"{"voters":[10],"learners":[11],"auto_leave":false}"#);
    assert_eq!(exported_meta(&storage, "storageVersion").unwrap(), "3.7.0");
    // An import skips the rows `confState` and `storageVersion`. If the store has them nevertheless, the export ignores
    // them.
    commit(
        &storage,
        &[
            (Bucket::Meta, b"confState", b"{}"),
            (Bucket::Meta, b"storageVersion", b"3.7.0"),
            (Bucket::Cluster, b"clusterVersion", b"3.5.0"),
        ],
    );
    let mut batch = WriteBatch::default();
    batch.delete(Bucket::Members, "b");
    storage.commit(batch).unwrap();
    assert_eq!(exported_meta(&storage, "confState").unwrap(), r#"{"voters":[10],"auto_leave":false}"#);
    assert_eq!(exported_meta(&storage, "storageVersion"), None, "the row does not exist below 3.6");
    assert!(download_parts(&storage).iter().all(|part| part.version.is_empty()));
}

#[test]
fn snapshot_reports_remaining_bytes_and_ends_with_its_digest() {
    let (storage, _) = store_with_history(0);
    let download_parts = download_parts(&storage);
    let total: u64 = download_parts[..download_parts.len() - 1].iter().map(|part| part.blob.len() as u64).sum();
    assert_eq!(total % 4096, 0);
    let mut left = total;
    for part in &download_parts[..download_parts.len() - 1] {
        assert!(part.blob.len() <= 32 << 10);
        left -= part.blob.len() as u64;
        assert_eq!(part.remaining_bytes, left);
        assert_eq!(part.version, "3.7.0");
    }
    let last = download_parts.last().unwrap();
    assert_eq!((last.blob.len(), last.remaining_bytes), (32, 0));
    let bytes = download_file(&storage);
    assert!(download::verify_digest(&*temp_file(&bytes)).unwrap());
    assert!(!download::verify_digest(&*temp_file(&bytes[..total as usize])).unwrap(), "no digest");
}

#[test]
fn damaged_or_truncated_snapshot_is_refused() {
    let bytes = download_file(&member_state());
    for at in 0..bytes.len() {
        let mut damaged = bytes.clone();
        damaged[at] ^= 1 << (at % 8);
        let result = import::fill_store(temp_file(&damaged), &MemStorage::new(), None);
        assert!(matches!(result, Err(Error::Damaged(_) | Error::Digest { .. })), "byte {at}");
    }
    for len in (0..bytes.len() - 32).step_by(7) {
        import::fill_store(temp_file(&bytes[..len]), &MemStorage::new(), None).unwrap_err();
    }
    // If the digest at the end is missing completely, the rest is a valid database file.
    import_file(&bytes[..bytes.len() - 32]);
}

/// A file without a digest may be accepted although it is damaged. Opening the store that was built from it must not
/// panic.
#[test]
fn damaged_database_never_causes_a_panic() {
    let (storage, _) = store_with_history(3);
    let mut bytes = download_file(&storage);
    bytes.truncate(bytes.len() - 32);
    let mut accepted = 0;
    for at in (0..bytes.len()).step_by(151) {
        let mut damaged = bytes.clone();
        damaged[at] ^= 1 << (at % 8);
        let copy = MemStorage::new();
        if import::fill_store(temp_file(&damaged), &copy, None).is_ok() {
            accepted += 1;
            let mut leases = Leases::load(&copy, 1).unwrap();
            let _ = Store::open(Arc::new(copy.clone()), &mut leases);
        }
    }
    assert!(accepted > 0);
}

/// Returns a file with the rows of `member_state` and the rows in `extra`. A row with an empty key only creates its
/// bucket.
fn file_with(extra: &[(&str, &[u8], &[u8])]) -> Vec<u8> {
    let storage = member_state();
    let mut all: std::collections::BTreeMap<(String, Vec<u8>), Vec<u8>> = rows(&storage)
        .into_iter()
        .map(|(bucket, key, value)| ((bucket.name().to_owned(), key), value.to_vec()))
        .collect();
    for (bucket, key, value) in extra {
        all.insert(((*bucket).to_owned(), key.to_vec()), value.to_vec());
    }
    let fill = |mut writer: Writer<'_>| {
        let mut last = String::new();
        for ((bucket, key), value) in &all {
            if *bucket != last {
                writer.start_bucket(bucket.as_bytes()).unwrap();
                last = bucket.clone();
            }
            if !key.is_empty() {
                writer.add_row(key, value).unwrap();
            }
        }
        writer.finish().unwrap()
    };
    let layout = fill(Writer::measure());
    let mut out = Vec::new();
    let mut sink = |chunk: Bytes| {
        out.extend_from_slice(&chunk);
        Ok(())
    };
    fill(Writer::stream(&layout, &mut sink));
    out
}

#[test]
fn incompatible_and_invalid_files_are_rejected() {
    let refusal = |extra: &[(&str, &[u8], &[u8])]| {
        import::fill_store(temp_file(&file_with(extra)), &MemStorage::new(), None).unwrap_err().to_string()
    };
    let newer = refusal(&[("meta", b"storageVersion", b"3.8.0")]);
    assert!(
        newer.contains("storage version of the database file is 3.8.0, but this server supports at most 3.7.0"),
        "{newer}"
    );
    assert!(refusal(&[("cluster", b"clusterVersion", b"3.8.0")]).contains("cluster version"));
    assert!(refusal(&[("future", b"k", b"v")]).contains("unknown bucket \"future\""));
    let row = Revision::new(2, 0).to_row_key(false);
    let tombstone = Revision::new(2, 0).to_row_key(true);
    let record = KeyValue { key: "k".into(), ..Default::default() }.encode_to_vec();
    for extra in [
        &[("key", &b"short"[..], &record[..])][..],
        &[("key", &row, b"\xff")],
        &[("key", &row, &record), ("key", &tombstone, &record)], // the same revision twice
        &[("key", &Revision::new(-1, 0).to_row_key(false), &record)],
        &[("lease", &[1; 8], b"")],
        &[("alarm", b"\xff", b"")],
        &[("members", b"a", b"{")],
        &[("meta", b"consistent_index", b"short")],
        &[("meta", b"scheduledCompactRev", b"short")],
        &[("meta", b"storageVersion", b"old")],
    ] {
        let result = import::fill_store(temp_file(&file_with(extra)), &MemStorage::new(), None);
        assert!(matches!(result, Err(Error::Damaged(_))), "{extra:?}: {result:?}");
    }
    let without_index = refusal(&[("meta", b"consistent_index", &[0; 8])]);
    assert!(without_index.contains("index of its last log entry"), "{without_index}");
    // An unknown bucket is accepted if it has no rows. An older storage version is accepted, too.
    import_file(&file_with(&[("future", b"", b""), ("meta", b"storageVersion", b"3.6.0")]));
}

fn expected_snapshot() -> ExpectedSnapshot {
    let conf_state = ConfState { voters: vec![10], learners: vec![11], ..Default::default() };
    ExpectedSnapshot { index: 42, term: 6, conf_state, checksum: None }
}

#[test]
fn file_must_match_its_snapshot_message() {
    let bytes = file_with(&[]);
    let fill = |expected: &ExpectedSnapshot| import::fill_store(temp_file(&bytes), &MemStorage::new(), Some(expected));
    assert_eq!(fill(&expected_snapshot()).unwrap().term, 6);
    let other_index = fill(&ExpectedSnapshot { index: 43, ..expected_snapshot() }).unwrap_err().to_string();
    assert!(other_index.contains("at index 42, but the snapshot message at index 43"), "{other_index}");
    for (voters, learners) in [(vec![10], vec![]), (vec![10, 11, 12], vec![]), (vec![], vec![10, 11])] {
        let conf_state = ConfState { voters, learners, ..Default::default() };
        let other_members = fill(&ExpectedSnapshot { conf_state, ..expected_snapshot() }).unwrap_err().to_string();
        assert!(other_members.contains("differ from those in the snapshot message"), "{other_members}");
    }
}

#[test]
fn checksum_detects_flipped_bits() {
    let export = Export::take(&member_state()).unwrap();
    let layout = export.measure(&mut || true).unwrap();
    let mut file = Vec::new();
    let sent = export.send(&layout, &mut |chunk| {
        file.extend_from_slice(&chunk);
        Ok(())
    });
    sent.unwrap();
    let context = layout.checksum.to_context();
    let checksum = Checksum::from_context(context.as_bytes());
    assert_eq!(checksum, Some(layout.checksum));
    assert_eq!(Checksum::from_context(b"of a later version"), None);
    let expected = ExpectedSnapshot { term: 5, checksum, ..expected_snapshot() };
    let fill = |file: Vec<u8>| {
        let store = MemStorage::new();
        import::fill_store(Box::new(Bytes::from(file)), &store, Some(&expected)).map(|_| rows(&store))
    };
    let whole = fill(file.clone()).unwrap();
    let mut detected = 0;
    for at in (0..file.len()).step_by(3) {
        let mut flipped = file.clone();
        flipped[at] ^= 1 << (at % 8);
        match fill(flipped) {
            Ok(rows) => assert_eq!(rows, whole, "byte {at}"),
            Err(_) => detected += 1,
        }
    }
    assert!(detected > 100, "{detected} of {}", file.len() / 3);
}

/// Files of etcd 3.5.1 to 3.5.20 list promoted members as learners.
#[test]
fn promoted_learner_is_imported_as_a_voter() {
    // Reference: semantics.md H-31
    let conf_state = ConfState { voters: vec![10, 11], ..Default::default() };
    let expected = ExpectedSnapshot { conf_state, ..expected_snapshot() };
    // The voters come from the snapshot message. Without a message, they come from the row `confState` of the file.
    let stored_conf_state = file_with(&[("meta", b"confState", br#"{"voters":[10,11],"auto_leave":false}"#)]);
    for (file, expected) in [(file_with(&[]), Some(&expected)), (stored_conf_state, None)] {
        let store = MemStorage::new();
        let prepared = import::fill_store(temp_file(&file), &store, expected).unwrap();
        for members in [prepared.members, actd_store::cluster::Members::load(&store).unwrap()] {
            assert_eq!((members.conf_state().voters, members.conf_state().learners), (vec![10, 11], vec![]));
        }
    }
}

/// An installation does not change the current store until the last step, the switch to the new store. After a crash
/// between the steps, the next start completes the installation or deletes the new store.
#[test]
fn installation_is_atomic() {
    // Reference: semantics.md D-24 to D-27
    let dir = tempfile::tempdir().unwrap();
    let stores = StoreDir::open(dir.path()).unwrap();
    let options = Options::default();
    drop(stores.open_current(&options).unwrap());
    let bytes = download_file(&member_state());

    // When a file is rejected, its incomplete store is deleted.
    let mut damaged = bytes.clone();
    damaged[9000] ^= 1;
    import::prepare_store(temp_file(&damaged), &stores, Some(&expected_snapshot())).unwrap_err();
    assert!(!stores.path("42").exists() && !stores.path("42.new").exists());

    // The store is prepared twice. Then the member restarts before the installation is committed.
    for _ in 0..2 {
        let prepared = import::prepare_store(temp_file(&bytes), &stores, Some(&expected_snapshot())).unwrap();
        assert_eq!((prepared.index, prepared.term), (42, 6));
        assert_eq!(prepared.members.conf_state().voters, [10]);
    }
    import::finish_install(&stores, 7).unwrap();
    assert_eq!(stores.current_name().unwrap().unwrap(), "0");
    drop(stores.open_current(&options).unwrap());
    assert!(!stores.path("42").exists(), "deleted as a leftover");

    // The member restarts after the installation is committed, but before the switch to the new store.
    import::prepare_store(temp_file(&bytes), &stores, None).unwrap();
    import::finish_install(&stores, 42).unwrap();
    let store = stores.open_current(&options).unwrap();
    assert_eq!(rows(&store), rows(&member_state()));
    assert!(!stores.path("0").exists());
    drop(store);
    let again = import::prepare_store(temp_file(&bytes), &stores, Some(&expected_snapshot())).unwrap_err().to_string();
    assert!(again.contains("already installed"), "{again}");
    import::prepare_store(temp_file(&bytes), &stores, None).unwrap_err();
    assert!(stores.path("42").exists());

    // An installation completes without a restart.
    let newer = file_with(&[("meta", b"consistent_index", &50_u64.to_be_bytes())]);
    import::prepare_store(temp_file(&newer), &stores, Some(&ExpectedSnapshot { index: 50, ..expected_snapshot() }))
        .unwrap();
    assert_eq!(stores.current_name().unwrap().unwrap(), "42");
    import::make_current(&stores, 50).unwrap();
    assert_eq!(stores.current_name().unwrap().unwrap(), "50");
}

#[test]
fn records_give_the_same_store_as_a_file_and_any_damage_is_found() {
    let dir = tempfile::tempdir().unwrap();
    let (stores, options, state) = (StoreDir::open(dir.path()).unwrap(), Options::default(), member_state());
    drop(stores.open_current(&options).unwrap());
    let mut stream = Vec::new();
    let sink = &mut |frame: Bytes| {
        stream.extend_from_slice(&frame);
        Ok(())
    };
    let mut writer = records::Writer::new(sink);
    ["saved ", "index"].into_iter().for_each(|part| writer.write_all(part.as_bytes()).unwrap());
    writer.write_rows(&Export::take(&state).unwrap()).unwrap();

    let read = |mut stream: &[u8]| records::read(&mut stream, &MemStorage::default(), &mut IgnoredRows);
    read(&stream).unwrap();
    for i in 0..stream.len() {
        assert!(read(&stream[..i]).is_err(), "only {i} bytes");
        stream[i] ^= 1;
        assert!(read(&stream).is_err(), "byte {i} has changed");
        stream[i] ^= 1;
    }
    assert!(read(&stream[13 + "saved ".len()..]).is_err(), "a whole frame is missing");

    let expected = ExpectedSnapshot { checksum: None, ..expected_snapshot() };
    let prepare = |mut stream: &[u8]| import::prepare(import::Input::Records(&mut stream), &stores, Some(&expected));
    prepare(&stream[..stream.len() - 1]).unwrap_err();
    assert!(!stores.path("42").exists() && !stores.path("42.new").exists());
    prepare(&stream).unwrap();
    let (store, from_file) = (FjallStorage::open(&stores.path("42"), &options).unwrap(), MemStorage::default());
    import::fill_store(temp_file(&download_file(&state)), &from_file, Some(&expected)).unwrap();
    assert_eq!(rows(&store), rows(&from_file));
    assert_eq!(std::io::read_to_string(store.open_saved_index().unwrap()).unwrap(), "saved index");

    let fixture = concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/data/formats/0.1.0/records");
    if !std::path::Path::new(fixture).exists() && std::env::var_os("WRITE_FIXTURE").is_some() {
        std::fs::write(fixture, &stream).unwrap();
    }
    drop(store);
    std::fs::remove_dir_all(stores.path("42")).unwrap();
    prepare(&std::fs::read(fixture).unwrap()).expect("the records of release 0.1.0");
    assert_eq!(rows(&FjallStorage::open(&stores.path("42"), &options).unwrap()), rows(&from_file));
}

struct IgnoredRows;

impl Visitor for IgnoredRows {
    fn on_bucket(&mut self, _: &[u8]) -> Result<(), Error> {
        Ok(())
    }

    fn on_row(&mut self, _: Bytes, _: Bytes) -> Result<(), Error> {
        Ok(())
    }
}
