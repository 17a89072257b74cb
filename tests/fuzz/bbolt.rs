//! Imports database files whose rows or pages were changed. A file that is accepted must also be usable as a store.

use std::{collections::BTreeMap, sync::Arc};

use actd_client::pb::{
    authpb::{Permission, Role, User},
    etcdserverpb::AlarmMember,
    leasepb::Lease,
    raftpb::ConfState,
    record::KeyValue,
};
use actd_replica::snapshot::{
    Error,
    bbolt::{PAGE_SIZE, Writer},
    import::{ExpectedSnapshot, fill_store},
};
use actd_store::{
    apply::{Applier, Settings},
    cluster::Version,
    storage::{Bucket, MemStorage},
};
use bytes::Bytes;
use prost::Message;

use crate::{input::Input, memory};

const APPLIED_INDEX: u64 = 42;
const TERM: u64 = 5;

/// The rows of each bucket by the bucket's name.
type Database = BTreeMap<Vec<u8>, BTreeMap<Vec<u8>, Vec<u8>>>;

fn encode_revision(main: i64) -> Vec<u8> {
    [&main.to_be_bytes()[..], b"_", &0_i64.to_be_bytes()].concat()
}

fn valid_database(input: &mut Input) -> Database {
    let mut database = Database::new();
    let mut put = |bucket: Bucket, key: &[u8], value: Vec<u8>| {
        database.entry(bucket.name().as_bytes().to_vec()).or_default().insert(key.to_vec(), value);
    };
    let member = br#"{"id":10,"peerURLs":["http://127.0.0.1:1"],"name":"m","clientURLs":["http://127.0.0.1:2"]}"#;
    put(Bucket::Members, b"a", member.to_vec());
    put(Bucket::MembersRemoved, b"c", b"removed".to_vec());
    put(Bucket::Cluster, b"clusterVersion", b"3.7.0".to_vec());
    put(Bucket::Cluster, b"downgrade", br#"{"target-version":"","enabled":false}"#.to_vec());
    put(Bucket::Lease, &7_i64.to_be_bytes(), Lease { id: 7, ttl: 60, remaining_ttl: 0 }.encode_to_vec());
    put(Bucket::Alarm, &AlarmMember { member_id: 10, alarm: 1 }.encode_to_vec(), Vec::new());
    put(Bucket::Auth, b"authEnabled", vec![1]);
    put(Bucket::Auth, b"authRevision", 3_u64.to_be_bytes().to_vec());
    let permission = Permission { perm_type: 2, key: "a".into(), range_end: "b".into() };
    let role = Role { name: "r".into(), key_permission: vec![permission] };
    put(Bucket::AuthRoles, b"r", role.encode_to_vec());
    let user = User { name: "root".into(), roles: vec!["r".into(), "root".into()], ..Default::default() };
    put(Bucket::AuthUsers, b"root", user.encode_to_vec());
    put(Bucket::Meta, b"consistent_index", APPLIED_INDEX.to_be_bytes().to_vec());
    put(Bucket::Meta, b"term", TERM.to_be_bytes().to_vec());
    put(Bucket::Meta, b"scheduledCompactRev", encode_revision(4));
    put(Bucket::Meta, b"finishedCompactRev", encode_revision(3));
    // A bucket with few rows is stored inside its parent. A bucket with more rows has its own page, and one with many
    // rows also has a branch page. These numbers lead to all three layouts.
    let (row_count, value_bytes) = (input.choose(&[1, 8, 50]), input.choose(&[0, 100, 3000]));
    let mut keys = BTreeMap::new();
    for main in 2..2 + row_count {
        let key = format!("k{}", input.below(5));
        let (create_revision, version) = keys.entry(key.clone()).or_insert((main, 0));
        *version += 1;
        let row = KeyValue {
            key: key.into(),
            create_revision: *create_revision,
            mod_revision: main,
            version: *version,
            value: vec![b'v'; value_bytes].into(),
            lease: input.choose(&[0, 7]),
        };
        put(Bucket::Key, &encode_revision(main), row.encode_to_vec());
    }
    database
}

/// Removes a row, or changes its key, its value, or a number in its value.
fn change_row(input: &mut Input, database: &mut Database) {
    let buckets: Vec<Vec<u8>> = database.keys().cloned().collect();
    let rows = database.get_mut(&input.choose(&buckets)).expect("a known name");
    let keys: Vec<Vec<u8>> = rows.keys().cloned().collect();
    let mut key = input.choose(&keys);
    let mut value = rows.remove(&key).expect("a known key");
    match input.below(5) {
        0 => return,
        1 => input.damage(&mut key),
        2 => value = input.number().to_be_bytes().to_vec(),
        3 => {
            if let Ok(mut row) = KeyValue::decode(&value[..]) {
                let number = input.number() as i64;
                match input.below(4) {
                    0 => row.create_revision = number,
                    1 => row.mod_revision = number,
                    2 => row.version = number,
                    _ => row.lease = number,
                }
                value = row.encode_to_vec();
            }
        }
        _ => input.damage(&mut value),
    }
    if !key.is_empty() {
        rows.insert(key, value);
    }
}

fn write_database(database: &Database, mut writer: Writer) -> Result<actd_replica::snapshot::bbolt::Layout, Error> {
    for (name, rows) in database {
        writer.start_bucket(name)?;
        rows.iter().try_for_each(|(key, value)| writer.add_row(key, value))?;
    }
    writer.finish()
}

/// Offset of the content in a meta page. The first two pages of a file are meta pages.
const META_OFFSET: usize = 16;
/// Offset of the checksum in the content of a meta page.
const META_CHECKSUM_OFFSET: usize = 56;

/// Changes a number in a meta page, in the header of another page, or in the header of a page element. Then updates the
/// checksums of the meta pages, because the import checks them first.
fn change_page(input: &mut Input, file: &mut [u8]) {
    let page = input.below(file.len() / PAGE_SIZE);
    let is_meta = page < 2;
    // A page begins with a header of 16 bytes. Each of its elements also has a header of 16 bytes.
    let field_count = if is_meta { (META_OFFSET + META_CHECKSUM_OFFSET) / 4 } else { 4 * (1 + input.below(6)) };
    let offset = page * PAGE_SIZE + 4 * input.below(field_count);
    let length = input.choose(&[1, 2, 4, 8]);
    let old = u64::from_le_bytes(file[offset..offset + 8].try_into().expect("eight bytes"));
    let new = match input.below(4) {
        0 => old.wrapping_add(1),
        1 => old.wrapping_sub(1),
        2 => old ^ 1 << input.below(64),
        _ => input.number(),
    };
    file[offset..offset + length].copy_from_slice(&new.to_le_bytes()[..length]);
    for meta in [META_OFFSET, PAGE_SIZE + META_OFFSET].into_iter().filter(|_| is_meta) {
        let (content, checksum) = file[meta..].split_at_mut(META_CHECKSUM_OFFSET);
        let hash = content
            .iter()
            .fold(0xcbf2_9ce4_8422_2325_u64, |hash, byte| (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3));
        checksum[..8].copy_from_slice(&hash.to_le_bytes());
    }
}

pub fn import_database(input: &mut Input) -> &'static str {
    let mut database = valid_database(input);
    if input.one_in(2) {
        change_row(input, &mut database);
    }
    let layout = write_database(&database, Writer::measure()).expect("the rows are short enough");
    let mut file = Vec::new();
    let mut sink = |chunk: Bytes| {
        file.extend_from_slice(&chunk);
        Ok(())
    };
    write_database(&database, Writer::stream(&layout, &mut sink)).expect("the rows are the same");
    if input.one_in(3) {
        change_page(input, &mut file);
    } else if input.one_in(8) {
        input.damage(&mut file);
    }

    let conf_state = ConfState { voters: vec![10], ..Default::default() };
    let expected = ExpectedSnapshot { index: APPLIED_INDEX, term: TERM, conf_state, checksum: None };
    let expected = input.one_in(2).then_some(expected);
    let storage = MemStorage::new();
    let file = Bytes::from(file);
    let memory_max = (1 << 20) + 10 * file.len();
    match memory::with_limit(memory_max, || fill_store(Box::new(file), &storage, expected.as_ref())) {
        Ok(_) => {
            load_store(storage);
            "imported"
        }
        Err(Error::Damaged(_) | Error::NoIndex) => "damaged",
        Err(Error::Refused(_)) => "refused",
        Err(e) => panic!("{e}"),
    }
}

/// Loads the store like a starting server, then finishes its compaction.
fn load_store(storage: MemStorage) {
    let settings = Settings {
        member_id: 10,
        release: Version::new(3, 7, 1),
        min_lease_ttl: 1,
        max_learners: 1,
        persist_lease_checkpoints: false,
        quota_bytes: None,
    };
    let mut core = Applier::open(Arc::new(storage), settings).expect("an imported store can be opened");
    while core.is_cleaning() {
        core.delete_obsolete_rows(10);
        core.commit().expect("the store accepts writes");
    }
}
