//! Reads and writes all rows of a store at once, for snapshots and for stores from other members.

use std::{collections::BTreeMap, sync::Arc};

use ::fjall::{AbstractTree, Readable};
use bytes::Bytes;
use lsm_tree::{Guard, IterGuardImpl};

use super::{
    super::{Bucket, Error, RowWriter, SlowScan},
    FjallStorage, bucket_prefix, scan,
};
use crate::storage::fjall::{deleted_rows::DeletedRows, files::is_damage, new_tables::NewTables};

type Rows = Box<dyn DoubleEndedIterator<Item = IterGuardImpl> + Send>;

/// All rows of a store at one point in time. They can be read once.
///
/// While a [`Snapshot`](super::Snapshot) exists, the engine keeps the memory of all later writes. This type keeps only
/// the memtables and tables that existed at its start, so it may be read slowly.
pub struct AllRows {
    /// The rows of `Bucket::Meta`.
    pub meta: BTreeMap<Vec<u8>, Bytes>,
    /// The highest key in `Bucket::Key`.
    pub last_key: Option<Bytes>,
    key: SlowScan,
    rest: Rows,
    /// Keeps the files of the store, even if another store replaces it.
    _store: Arc<FjallStorage>,
}

fn read_failed(error: impl Into<::fjall::Error>) -> Error {
    let error = error.into();
    let text = format!("cannot read the store: {error}");
    if is_damage(&error) { Error::Damaged(text) } else { Error::Fatal(text) }
}

impl FjallStorage {
    /// Returns all rows, except for the rows of `Bucket::Key` whose key is below `first_key`.
    pub fn all_rows(self: Arc<Self>, first_key: &[u8]) -> Result<AllRows, Error> {
        let (deleted_rows, snapshot) = self.committed_state();
        let mut meta = BTreeMap::new();
        scan(&snapshot, &deleted_rows, &self.rest, Bucket::Meta, &[], &[], &mut |key, value| {
            meta.insert(key.to_vec(), value);
            true
        })?;
        let mut last_key = None;
        for row in snapshot.iter(&self.key).rev() {
            let key = row.key().map_err(read_failed)?;
            if !deleted_rows.contains(&key) {
                last_key = Some(Bytes::copy_from_slice(&key));
                break;
            }
        }
        let key = self.key_scan(&snapshot, deleted_rows, first_key);
        let rest = self.rest.tree.range::<&[u8], _>(.., snapshot.seqno(), None);
        Ok(AllRows { meta, last_key, key, rest, _store: self })
    }

    /// Iterates over the LSM tree directly, because fjall's own iterators would keep the snapshot open.
    pub(super) fn key_scan(&self, at: &::fjall::Snapshot, deleted_rows: Arc<DeletedRows>, from: &[u8]) -> SlowScan {
        let rows = self.key.tree.range::<&[u8], _>(from.., at.seqno(), None);
        Box::new(move |visit| {
            for row in rows {
                let (key, value) = row.into_inner().map_err(read_failed)?;
                if !deleted_rows.contains(&key) && !visit(&key, &value) {
                    break;
                }
            }
            Ok(())
        })
    }

    /// Fills `Bucket::Key` of a new store. `fill` passes the rows in ascending order to its argument. They are written
    /// directly to tables, which takes half as long as commits. A commit must follow, because a store whose tables are
    /// newer than its journal counts as damaged.
    pub fn load_key_rows<T, E: From<Error>>(&self, fill: impl FnOnce(RowWriter<'_>) -> Result<T, E>) -> Result<T, E> {
        let failed = |e| Error::Fatal(format!("cannot write a table: {e}"));
        let mut output = NewTables::new(self.key.path().join("tables"));
        let mut tables = self.key.start_ingestion().map_err(failed)?;
        let result = fill(&mut |key, value| {
            if output.add_row(key.len() + value.len()) {
                output.begin_sync();
            }
            tables.write(key, value).map_err(failed)
        })?;
        tables.finish().map_err(failed)?;
        Ok(result)
    }
}

impl AllRows {
    /// Calls `visit` for each row. The rows of each bucket are in ascending order.
    pub fn visit<E: From<Error>>(self, mut visit: impl FnMut(Bucket, &[u8], &[u8]) -> Result<(), E>) -> Result<(), E> {
        for row in self.rest {
            let (key, value) = row.into_inner().map_err(read_failed)?;
            // Some rows belong to the store itself, and not to a bucket.
            if let Some(bucket) = Bucket::ALL.into_iter().find(|bucket| bucket_prefix(*bucket) == key.first().copied())
            {
                visit(bucket, &key[1..], &value)?;
            }
        }
        let mut result = Ok(());
        (self.key)(&mut |key, value| {
            result = visit(Bucket::Key, key, value);
            result.is_ok()
        })?;
        result
    }
}
