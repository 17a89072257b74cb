//! Writes the state of this member at one point in time as a database file with the same buckets as in etcd.
//!
//! Most rows are copied unchanged. The exceptions are two rows of the bucket `meta`, because the store has their
//! information elsewhere. `confState` is computed from the rows in `members`, and `storageVersion` from the cluster
//! version.
//!
//! If a compaction is running, the file also contains the obsolete rows that are not deleted yet, and the progress of
//! the compaction. So the member that reads the file can complete the compaction, as after a crash.

use std::collections::BTreeMap;

use actd_client::pb::raftpb::ConfState;
use actd_kit::sim;
use actd_store::{
    cluster::Members,
    storage::{self, Bucket, Snapshot, Storage},
    v2,
};
use bytes::Bytes;
use serde::Serialize;

use super::{
    Error,
    bbolt::{Layout, Writer},
};

/// Key in the bucket `meta`: index of the last applied log entry.
pub const CONSISTENT_INDEX: &[u8] = b"consistent_index";
/// Key in the bucket `meta`: term of the last applied log entry.
pub const TERM: &[u8] = b"term";
/// Key in the bucket `meta`: raft's voters and learners as JSON.
pub const CONF_STATE: &[u8] = b"confState";
/// Key in the bucket `meta`: version of the storage format.
pub const STORAGE_VERSION: &[u8] = b"storageVersion";

/// Number of rows after which the export checks again whether the receiver is still connected.
const ROWS_BETWEEN_CHECKS: u32 = 64;

/// A consistent snapshot of the state. While it exists, its rows stay on disk, even if they are deleted.
pub struct Export {
    rows: Snapshot,
    meta: BTreeMap<Vec<u8>, Bytes>,
    members: Members,
}

impl Export {
    /// Takes a snapshot of the store. The snapshot contains all batches that were committed before this call, and no
    /// later ones. Taking it is fast.
    pub fn take(storage: &dyn Storage) -> Result<Self, storage::Error> {
        let rows = storage.snapshot();
        let members = Members::load_snapshot(&rows)?;
        let mut meta = BTreeMap::new();
        rows.scan(Bucket::Meta, &[], &[], &mut |key, value| {
            meta.insert(key.to_vec(), value);
            true
        })?;
        sim::plant_bug!(SnapshotLacksCompaction, meta.retain(|key, _| !key.ends_with(b"CompactRev")));
        meta.insert(CONF_STATE.to_vec(), conf_state_json(&members.conf_state()).into());
        match members.storage_version() {
            Some(version) => meta.insert(STORAGE_VERSION.to_vec(), version.to_string().into()),
            None => meta.remove(STORAGE_VERSION),
        };
        Ok(Self { rows, meta, members })
    }

    /// Index of the last log entry whose effects are in this snapshot.
    pub fn index(&self) -> u64 {
        self.meta_number(CONSISTENT_INDEX)
    }

    /// Term of the last log entry whose effects are in this snapshot.
    pub fn term(&self) -> u64 {
        self.meta_number(TERM)
    }

    /// The members and the cluster version in this snapshot.
    pub fn members(&self) -> &Members {
        &self.members
    }

    /// Version of the storage format. Empty if the cluster version is below 3.6 or not known yet.
    pub fn storage_version(&self) -> String {
        self.members.storage_version().map_or_else(String::new, |version| version.to_string())
    }

    /// Reads all rows to compute the layout and length of the file. Fails if `is_connected` returns false.
    pub fn measure(&self, is_connected: &mut dyn FnMut() -> bool) -> Result<Layout, Error> {
        let mut rows = 0;
        self.write_rows(Writer::measure(), &mut || {
            rows += 1;
            rows % ROWS_BETWEEN_CHECKS != 0 || is_connected()
        })
    }

    /// Passes the file to `sink` in chunks of [`super::bbolt::CHUNK_BYTES`] bytes. Stops at the first error of `sink`.
    pub fn send(&self, layout: &Layout, sink: &mut dyn FnMut(Bytes) -> Result<(), Error>) -> Result<(), Error> {
        let written = self.write_rows(Writer::stream(layout, sink), &mut || true)?;
        assert_eq!(written, *layout, "the rows of a snapshot do not change");
        Ok(())
    }

    fn write_rows(&self, mut writer: Writer<'_>, is_connected: &mut dyn FnMut() -> bool) -> Result<Layout, Error> {
        for bucket in Bucket::ALL {
            // etcd's database has no bucket for v2 keys, so the file contains this bucket only if there are such keys.
            if bucket == Bucket::V2 && self.is_empty(bucket)? {
                continue;
            }
            writer.start_bucket(bucket.name().as_bytes())?;
            self.for_each_row(bucket, &mut |key, value| {
                if is_connected() { writer.add_row(key, value) } else { Err(Error::Disconnected) }
            })?;
        }
        writer.finish()
    }

    /// Stops at the first error of `visit`.
    pub(super) fn for_each_row(
        &self,
        bucket: Bucket,
        visit: &mut impl FnMut(&[u8], &[u8]) -> Result<(), Error>,
    ) -> Result<(), Error> {
        if bucket == Bucket::Meta {
            return self.meta.iter().try_for_each(|(key, value)| visit(key, value));
        }
        self.rows.try_scan(bucket, &[], &[], |key, value| visit(key, &value).map(|()| true))
    }

    fn is_empty(&self, bucket: Bucket) -> Result<bool, storage::Error> {
        let mut is_empty = true;
        self.rows.scan(bucket, &[], &[], &mut |_, _| {
            is_empty = false;
            false
        })?;
        Ok(is_empty)
    }

    /// Whether the state contains keys of the v2 API, which only actd can serve.
    pub fn has_v2_keys(&self) -> Result<bool, storage::Error> {
        let mut found = false;
        self.rows.scan(Bucket::V2, &[], &[], &mut |key, _| {
            found |= v2::Store::is_node_row(key);
            !found
        })?;
        Ok(found)
    }

    fn meta_number(&self, key: &[u8]) -> u64 {
        let row = self.meta.get(key).and_then(|row| row.as_ref().try_into().ok());
        row.map_or(0, u64::from_be_bytes)
    }
}

pub fn conf_state_json(state: &ConfState) -> Vec<u8> {
    /// The order of these fields is part of etcd's format.
    #[derive(Serialize)]
    struct Json<'a> {
        #[serde(skip_serializing_if = "<[u64]>::is_empty")]
        voters: &'a [u64],
        #[serde(skip_serializing_if = "<[u64]>::is_empty")]
        learners: &'a [u64],
        auto_leave: bool,
    }
    let json = Json { voters: &state.voters, learners: &state.learners, auto_leave: false };
    serde_json::to_vec(&json).expect("numbers always encode")
}
