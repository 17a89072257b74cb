//! Installs a database file as the store of this member. The file comes from the leader or from a snapshot. An
//! actd leader sends [`records`] instead, which take the same steps.
//!
//! 1. [`prepare_store`] checks the file and builds a complete, synced store beside the current one.
//! 2. The caller writes a snapshot record to the write-ahead log and syncs it. From then on the installation is
//!    committed.
//! 3. [`make_current`] makes the prepared store the current one.
//!
//! After a crash between steps 2 and 3, the next start completes the installation with [`finish_install`]. After a
//! crash before step 2, the next start deletes the prepared store ([`StoreDir::open_current`]).
//!
//! Rows are copied unchanged, so that all members compute the same hashes. Only `confState` and `storageVersion` are
//! skipped, because the store has this information in other rows (see `export.rs`). The import fails if the file is of
//! a newer version or has rows in unknown buckets.

use std::io::Read;

use actd_client::pb::{etcdserverpb::AlarmMember, leasepb, raftpb::ConfState, record::KeyValue};
use actd_kit::sim;
use actd_store::{
    auth,
    cluster::{Change, Members, Version, ids::hex},
    mvcc::{
        Revision,
        hash::LIMITS_KEY,
        store::{FINISHED_COMPACT_KEY, SCHEDULED_COMPACT_KEY},
    },
    storage::{Bucket, Options, RowWriter, Storage, StoreDir, WriteBatch},
    v2,
};
use bytes::Bytes;
use prost::Message;

use super::{
    Error,
    bbolt::{Reader, Source, Visitor},
    checksum::Checksum,
    download,
    export::{CONF_STATE, CONSISTENT_INDEX, STORAGE_VERSION, TERM},
    records,
};

/// Maximum number of rows and bytes in one batch. Each batch is kept in memory until it is committed.
const BATCH_ROWS: usize = 4 << 10;
const BATCH_BYTES: usize = 1 << 20;

/// The values in a snapshot message from the leader. The database file that belongs to the message must match them.
#[derive(Clone, Debug)]
pub struct ExpectedSnapshot {
    pub index: u64,
    pub term: u64,
    pub conf_state: ConfState,
    /// `None` if the sender is etcd, which sends no checksum. Records have checksums of their own.
    pub checksum: Option<Checksum>,
}

/// Describes a store that was built completely from a database file, but is not the current store of the member yet.
#[derive(Debug)]
pub struct PreparedStore {
    pub index: u64,
    /// Term of the entry at `index`. 0 if it is unknown, because files of etcd below 3.5 do not contain it.
    pub term: u64,
    /// The members and the cluster version that this store contains.
    pub members: Members,
}

/// Builds a store from the database `file`. This takes long, so call this function on a separate thread. Only one call
/// may run at a time. If it fails, it deletes the incomplete store.
pub fn prepare_store(
    file: Box<dyn Source>,
    stores: &StoreDir,
    expected: Option<&ExpectedSnapshot>,
) -> Result<PreparedStore, Error> {
    prepare(Input::File(file), stores, expected)
}

pub(crate) enum Input<'a> {
    File(Box<dyn Source>),
    Records(&'a mut dyn Read),
}

/// Like [`prepare_store`], for both formats.
pub(crate) fn prepare(
    input: Input<'_>,
    stores: &StoreDir,
    expected: Option<&ExpectedSnapshot>,
) -> Result<PreparedStore, Error> {
    // A store is named after its index. Without a snapshot message the index is unknown until the file has been read,
    // so the store first gets the temporary name `import`.
    let build_name = expected.map_or_else(|| "import".to_owned(), |expected| store_name(expected.index));
    if stores.current_name()?.as_deref() == Some(&build_name) {
        return Err(Error::Refused(format!("the snapshot at index {build_name} is already installed")));
    }
    stores.discard(&build_name)?;
    let built = build(input, stores, &build_name, expected);
    if built.is_err() {
        stores.discard(&build_name)?;
    }
    built
}

/// Builds a store with the temporary or final name `name` and syncs it. The final name of a store is its index.
fn build(
    input: Input<'_>,
    stores: &StoreDir,
    name: &str,
    expected: Option<&ExpectedSnapshot>,
) -> Result<PreparedStore, Error> {
    let options = Options { value_cache_bytes: 0, ..Options::default() };
    let store = stores.create_incomplete(name, &options)?;
    let prepared = store.load_key_rows(|write| fill(Importer::new(&store, Some(write)), input, expected))?;
    store.checkpoint()?;
    drop(store);
    let final_name = store_name(prepared.index);
    if final_name != name {
        if stores.current_name()?.as_ref() == Some(&final_name) {
            return Err(Error::Refused(format!("the snapshot at index {final_name} is already installed")));
        }
        stores.discard(&final_name)?;
    }
    stores.complete_as(name, &final_name)?;
    Ok(prepared)
}

/// Makes the prepared store at `index` the current one, and syncs this change.
pub fn make_current(stores: &StoreDir, index: u64) -> Result<(), Error> {
    let path = stores.path(&store_name(index));
    if !path.try_exists()? {
        return Err(Error::Refused(format!("the prepared store {} does not exist", path.display())));
    }
    Ok(stores.switch_to(&store_name(index))?)
}

/// Deletes the prepared store at `index`.
pub fn discard(stores: &StoreDir, index: u64) -> Result<(), Error> {
    Ok(stores.discard(&store_name(index))?)
}

/// Completes an installation that was committed but then interrupted by a crash. Must be called at startup before the
/// store is opened. `index` is the index of the newest snapshot record in the log.
pub fn finish_install(stores: &StoreDir, index: u64) -> Result<(), Error> {
    let name = store_name(index);
    let is_prepared = stores.path(&name).try_exists()?;
    match stores.current_name()? {
        Some(current) if is_prepared && current != name => {
            sim::plant_bug!(StartForgetsSnapshot, return Ok(()));
            tracing::info!(store = name, "completing the installation of a snapshot");
            make_current(stores, index)
        }
        _ => Ok(()),
    }
}

fn store_name(index: u64) -> String {
    index.to_string()
}

/// Checks `file` and copies its rows to an empty store. Does not sync the store.
pub fn fill_store(
    file: Box<dyn Source>,
    store: &dyn Storage,
    expected: Option<&ExpectedSnapshot>,
) -> Result<PreparedStore, Error> {
    fill(Importer::new(store, None), Input::File(file), expected)
}

fn fill(
    mut importer: Importer<'_>,
    input: Input<'_>,
    expected: Option<&ExpectedSnapshot>,
) -> Result<PreparedStore, Error> {
    let store = importer.store;
    match input {
        Input::File(file) => {
            download::verify_digest(&*file)?;
            importer.checksum = expected.and_then(|expected| expected.checksum).map(|_| Checksum::default());
            Reader::open(file)?.read(&mut importer)?;
        }
        Input::Records(stream) => records::read(stream, store, &mut importer)?,
    }
    let Importer { index, term, conf_state, mut batch, checksum, .. } = importer;
    if let Some((sent, checksum)) = expected.and_then(|expected| expected.checksum).zip(checksum)
        && sent != checksum
    {
        return Err(Error::Damaged(format!(
            "it was corrupted in transit: its checksum is {} instead of {}",
            checksum.to_context(),
            sent.to_context()
        )));
    }
    if index == 0 {
        return Err(Error::NoIndex);
    }
    if let Some(expected) = expected.filter(|expected| expected.index != index) {
        let text =
            format!("the database file is at index {index}, but the snapshot message at index {}", expected.index);
        return Err(Error::Refused(text));
    }
    let term = expected.map_or(term, |expected| expected.term);
    if term > 0 {
        batch.put(Bucket::Meta, TERM, Bytes::copy_from_slice(&term.to_be_bytes()));
    }
    store.commit(batch)?;

    let mut members = Members::load(store).map_err(|e| Error::Damaged(e.to_string()))?;
    if let Some(version) = members.cluster_version() {
        check_version("cluster", version)?;
    }
    let voters = expected.map_or(&conf_state.voters, |expected| &expected.conf_state.voters);
    promote_learners(&mut members, voters, store)?;
    if let Some(expected) = expected {
        let imported = members.conf_state();
        let same = |a: &[u64], b: &[u64]| a.len() == b.len() && a.iter().all(|id| b.contains(id));
        let has_same_voters = same(&imported.voters, &expected.conf_state.voters);
        if !has_same_voters || !same(&imported.learners, &expected.conf_state.learners) {
            return Err(Error::Refused(format!(
                "the members in the database file (voters {:x?}, learners {:x?}) differ from those in the snapshot \
                 message (voters {:x?}, learners {:x?})",
                imported.voters, imported.learners, expected.conf_state.voters, expected.conf_state.learners
            )));
        }
    }
    Ok(PreparedStore { index, term, members })
}

/// Promotes learners that are among the `voters` of raft. Database files of etcd 3.5.1 to 3.5.20 still list promoted
/// members as learners. If this member did not count them as voters, it could elect itself without their votes.
fn promote_learners(members: &mut Members, voters: &[u64], store: &dyn Storage) -> Result<(), Error> {
    let mut batch = WriteBatch::default();
    for id in members.conf_state().learners.into_iter().filter(|id| voters.contains(id)) {
        tracing::warn!(member = %hex(id), "the database file lists a voter as a learner; treating it as a voter");
        members.apply(Change::Promote(id), usize::MAX, &mut batch).expect("the ID is from the list of learners");
    }
    Ok(store.commit(batch)?)
}

/// Fails if a database is from a newer release of etcd. `what` names the kind of `version`.
pub(super) fn check_version(what: &str, version: Version) -> Result<(), Error> {
    let supported = Version::own().cluster_version();
    if version <= supported {
        return Ok(());
    }
    let Version { major, minor, .. } = supported;
    Err(Error::Refused(format!(
        "the {what} version of the database file is {version}, but this server supports at most {supported}; downgrade \
         the etcd cluster with `etcdctl downgrade enable {major}.{minor}`, and then copy its data again"
    )))
}

/// The voters in the row `confState`. In the member list of some versions of etcd, a promoted member is still a
/// learner. This row shows that it is a voter. Do not use the row for anything else, because it may be older than the
/// member list, for example in a restored snapshot.
#[derive(Default, serde::Deserialize)]
struct StoredConfState {
    #[serde(default)]
    voters: Vec<u64>,
}

/// Checks rows and writes them to a store in batches.
struct Importer<'a> {
    store: &'a dyn Storage,
    /// If this is set, it takes the rows of the bucket `key`.
    write_key_row: Option<RowWriter<'a>>,
    /// The bucket of the next rows, or its name if this server does not know the bucket.
    bucket: Result<Bucket, String>,
    /// Revision of the previous row of the bucket `key`.
    last_revision: Option<Revision>,
    /// Index of the last log entry whose effects are in the file.
    index: u64,
    /// Term of the entry at `index`. 0 if the file does not contain the term.
    term: u64,
    conf_state: StoredConfState,
    batch: WriteBatch,
    batch_bytes: usize,
    /// `None` if there is no checksum to compare it with.
    checksum: Option<Checksum>,
}

impl<'a> Importer<'a> {
    fn new(store: &'a dyn Storage, write_key_row: Option<RowWriter<'a>>) -> Self {
        Self {
            store,
            write_key_row,
            bucket: Err("no bucket".to_owned()),
            last_revision: None,
            index: 0,
            term: 0,
            conf_state: StoredConfState::default(),
            batch: WriteBatch::default(),
            batch_bytes: 0,
            checksum: None,
        }
    }

    /// Checks a row. Returns whether the row must be copied to the store. Returns an error if the row shows that the
    /// file has a newer format, and `None` if the row is damaged.
    fn check_row(&mut self, bucket: Bucket, key: &[u8], value: &Bytes) -> Option<Result<bool, Error>> {
        match bucket {
            Bucket::Key => {
                let (revision, _) = Revision::from_row_key(key)?;
                let is_in_range = revision.main >= 0 && (0..1 << 31).contains(&revision.sub);
                // Rows are sorted by revision, so a comparison with the previous revision also detects duplicates.
                if !is_in_range || self.last_revision >= Some(revision) {
                    return None;
                }
                self.last_revision = Some(revision);
                KeyValue::decode(value.clone()).ok()?;
            }
            Bucket::Lease => {
                let lease = leasepb::Lease::decode(value.clone()).ok()?;
                if key != lease.id.to_be_bytes() {
                    return None;
                }
            }
            Bucket::Alarm => {
                AlarmMember::decode(key).ok()?;
            }
            Bucket::Meta => match key {
                CONF_STATE => {
                    self.conf_state = serde_json::from_slice(value).ok()?;
                    return Some(Ok(false));
                }
                STORAGE_VERSION => {
                    let version: Version = std::str::from_utf8(value).ok()?.parse().ok()?;
                    return Some(check_version("storage", version).map(|()| false));
                }
                LIMITS_KEY => _ = actd_store::stored_limits::Table::decode(value).ok()?,
                CONSISTENT_INDEX => self.index = u64::from_be_bytes(value.as_ref().try_into().ok()?),
                TERM => self.term = u64::from_be_bytes(value.as_ref().try_into().ok()?),
                SCHEDULED_COMPACT_KEY | FINISHED_COMPACT_KEY => {
                    Revision::from_row_key(value).filter(|(_, tombstone)| !tombstone)?;
                }
                _ => {}
            },
            Bucket::Auth | Bucket::AuthRoles | Bucket::AuthUsers => {
                if !auth::is_valid_row(bucket, key, value) {
                    return None;
                }
            }
            Bucket::V2 => {
                if !v2::Store::is_valid_row(key, value) {
                    return None;
                }
            }
            // The rows of these buckets depend on each other, so they are checked together at the end of the import.
            Bucket::Cluster | Bucket::Members | Bucket::MembersRemoved => {}
        }
        Some(Ok(true))
    }
}

impl Visitor for Importer<'_> {
    fn on_bucket(&mut self, name: &[u8]) -> Result<(), Error> {
        self.checksum.iter_mut().for_each(|checksum| checksum.add_bucket(name));
        let known = Bucket::ALL.into_iter().find(|bucket| bucket.name().as_bytes() == name);
        // An unknown bucket is an error only if it has rows.
        self.bucket = known.ok_or_else(|| String::from_utf8_lossy(name).into_owned());
        Ok(())
    }

    fn on_row(&mut self, key: Bytes, value: Bytes) -> Result<(), Error> {
        self.checksum.iter_mut().for_each(|checksum| checksum.add_row(&key, &value));
        let bucket = match &self.bucket {
            Ok(bucket) => *bucket,
            Err(name) => {
                let text = format!(
                    "the database file has rows in the unknown bucket {name:?}; it may come from a newer version"
                );
                return Err(Error::Refused(text));
            }
        };
        let must_copy = match self.check_row(bucket, &key, &value) {
            Some(must_copy) => must_copy?,
            None => {
                let text = format!("invalid row in the bucket {:?}: {key:02x?}", bucket.name());
                return Err(Error::Damaged(text));
            }
        };
        if let (Bucket::Key, Some(write)) = (bucket, &mut self.write_key_row) {
            return Ok(write(&key, &value)?);
        }
        if must_copy {
            self.batch_bytes += key.len() + value.len();
            self.batch.put(bucket, key, value);
        }
        if self.batch_bytes >= BATCH_BYTES || self.batch.writes.len() >= BATCH_ROWS {
            self.batch_bytes = 0;
            self.store.commit(std::mem::take(&mut self.batch))?;
        }
        Ok(())
    }
}
