//! Hashes that detect corrupted data.
//!
//! Members compare the hashes of their key spaces. These hashes are computed after compactions and on request. Clients
//! can also request a hash of all buckets ([`hash_all_buckets`]), which members do not compare.

use std::{iter::Peekable, sync::Arc};

use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::{
    KeyRange, Revision, error::Error, index::Index, rows::key_of_record, store::newest_compaction, view::View,
};
use crate::storage::{self, Bucket, Snapshot, Storage};

/// A hash of the key space, as the API call `HashKV` reports it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HashKv {
    pub hash: u32,
    /// The revision of the newest compaction, or -1 if there was none.
    pub compact_revision: i64,
    /// The hash covers the rows up to this revision.
    pub hash_revision: i64,
}

/// Maximum number of compactions whose hashes are stored.
const HASHES_MAX: usize = 10;

/// The hashes of the newest compactions, in ascending order of their revisions. They exist only in memory, so a restart
/// deletes them.
#[derive(Clone, Debug, Default)]
pub struct CompactionHashes {
    hashes: Arc<[HashKv]>,
}

impl CompactionHashes {
    /// Returns the hash of the compaction at `revision`.
    pub fn find_by_revision(&self, revision: i64) -> Option<HashKv> {
        self.hashes.iter().find(|hash| hash.hash_revision == revision).copied()
    }

    pub fn newest_first(&self) -> impl Iterator<Item = HashKv> + '_ {
        self.hashes.iter().rev().copied()
    }

    pub fn add(&mut self, hash: HashKv) {
        let mut all = self.hashes.to_vec();
        all.push(hash);
        all.sort_unstable_by_key(|hash| hash.hash_revision);
        let excess = all.len().saturating_sub(HASHES_MAX);
        self.hashes = all[excess..].into();
    }
}

/// Computes the hash of a compaction. The store keeps this hash for later requests. The hash covers all rows written
/// since the previous compaction, even those that this compaction removes, and the older rows that this compaction
/// keeps. The job reads the rows as they were at its creation, because some of them will be deleted soon.
pub struct CompactionHashJob {
    pub(super) index: Index,
    pub(super) rows: Snapshot,
    pub(super) storage: Arc<dyn Storage>,
    /// Revisions of the rows that earlier compactions have removed from the index, but that are still in `rows`.
    pub(super) removed_earlier: Vec<Revision>,
    /// The revision of the compaction.
    pub(super) compaction_revision: i64,
    /// The revision of the previous compaction, or -1 if there was none.
    pub(super) previous_compaction_revision: i64,
}

impl CompactionHashJob {
    /// Computes the hash, and checks that the key index has the same keys and revisions as the stored rows. Calls
    /// `after_row` for each row of the index and each stored row. This function reads all rows, so do not call it from
    /// a thread that serves requests.
    ///
    /// As in etcd, the result differs from that of [`compute_hash_kv`] if no key exists at the revision of the
    /// compaction.
    pub fn run(self, mut after_row: impl FnMut()) -> Result<HashKv, Error> {
        let mut obsolete_revisions =
            self.index.obsolete_revisions(self.compaction_revision, self.previous_compaction_revision);

        // Compare the index with storage: add the digest of each row in the index to `difference`, and later subtract
        // the digest of each stored row. If index and storage have the same rows, in any order, the result is 0.
        let mut difference = 0_u64;
        self.index.for_each(&mut |key, history| {
            for row in history.rows_up_to(self.compaction_revision) {
                after_row();
                difference = difference.wrapping_add(digest(key, row.revision));
            }
        });
        // Drop the job's copy of the index early. While the copy exists, the nodes that the clean-up replaces in the
        // store's index cannot be freed.
        drop(self.index);

        if !self.removed_earlier.is_empty() {
            obsolete_revisions.extend(&self.removed_earlier);
            obsolete_revisions.sort_unstable();
        }
        let mut obsolete_revisions = obsolete_revisions.into_iter().peekable();
        let hash = hash_rows(&self.rows, self.compaction_revision, |rev, _, record| {
            after_row();
            let should_be_in_index = self.removed_earlier.binary_search(&rev).is_err();
            if should_be_in_index {
                difference = difference.wrapping_sub(digest(key_of_record(record), rev));
            }
            // Of the rows up to the previous compaction, the hash covers only those that this compaction keeps.
            let is_obsolete = advance_to(&mut obsolete_revisions, rev);
            !is_obsolete
        })?;
        if difference != 0 {
            let difference = format!("they differ up to revision {}", self.compaction_revision);
            return Err(self.storage.reject_index(&difference).into());
        }
        Ok(HashKv {
            hash,
            compact_revision: self.previous_compaction_revision,
            hash_revision: self.compaction_revision,
        })
    }
}

/// Identifies a row by its key and revision, without its value.
fn digest(key: &[u8], rev: Revision) -> u64 {
    let seed = rev.main ^ rev.sub.rotate_left(40);
    xxh3_64_with_seed(key, seed as u64)
}

/// Skips the revisions below `rev`, and returns whether the next one is `rev`. `revisions` must be in ascending order.
fn advance_to(revisions: &mut Peekable<impl Iterator<Item = Revision>>, rev: Revision) -> bool {
    while let Some(&next) = revisions.peek() {
        if next >= rev {
            return next == rev;
        }
        revisions.next();
    }
    false
}

/// Returns the hash that the API call `HashKV` reports for `revision`. If the hash of a compaction at this revision is
/// stored, returns the stored hash. Otherwise [`compute_hash_kv`] computes a hash. Revision 0 means the current
/// revision, unless the hash of a compaction at revision 0 is stored.
pub fn hash_kv(view: &View, storage: &dyn Storage, revision: i64) -> Result<HashKv, Error> {
    match view.hashes.find_by_revision(revision) {
        Some(stored) => Ok(stored),
        None => compute_hash_kv(view, storage, revision),
    }
}

/// Computes the hash of all rows up to `revision`, except those that the newest compaction has made obsolete. The
/// result does not depend on whether these rows are already deleted. A `revision` of 0 means the current revision.
///
/// This function reads all rows, so do not call it from a thread that serves requests.
pub fn compute_hash_kv(view: &View, storage: &dyn Storage, revision: i64) -> Result<HashKv, Error> {
    compute_hash_kv_in_steps(view, storage, revision, &mut || ())
}

/// Like [`compute_hash_kv`], but calls `after_step` after each step of about `step_bytes()`.
pub fn compute_hash_kv_in_steps(
    view: &View,
    storage: &dyn Storage,
    revision: i64,
    after_step: &mut dyn FnMut(),
) -> Result<HashKv, Error> {
    if revision > 0 && revision < view.compact_revision {
        return Err(Error::Compacted);
    }
    if revision > view.revision {
        return Err(Error::FutureRev);
    }
    let hash_revision = if revision == 0 { view.revision } else { revision };
    let compact_revision = view.compact_revision;

    let mut revisions_in_hash = view.index.revisions_in_hash(hash_revision);
    if revisions_in_hash.is_empty() {
        // As in etcd, if the index selects no rows, the hash covers all rows that the newest compaction keeps.
        view.index.visit(KeyRange::ALL, compact_revision, &mut |_, meta| {
            revisions_in_hash.push(meta.modified);
            true
        });
        revisions_in_hash.sort_unstable();
    }
    let mut revisions_in_hash = revisions_in_hash.into_iter().peekable();
    let rows = storage.snapshot();
    // A compaction newer than the view may have deleted rows. A compaction stores its revision before it deletes any
    // row, so comparing the revisions detects this case.
    if newest_compaction(storage)? > compact_revision {
        return Err(Error::ViewOutdated);
    }
    let mut bytes = 0;
    let hash = hash_rows(&rows, hash_revision, |rev, tombstone, record| {
        if bytes >= step_bytes() {
            bytes = 0;
            after_step();
        }
        bytes += record.len() + 1024;
        // Hash every row above the compact revision. No clean-up deletes these rows, so all members have them.
        if rev.main > compact_revision {
            return true;
        }
        let is_selected = advance_to(&mut revisions_in_hash, rev);
        let is_tombstone_at_compaction = tombstone && rev.main == compact_revision;
        is_selected && !is_tombstone_at_compaction
    })?;
    Ok(HashKv { hash, compact_revision, hash_revision })
}

/// Size at which a step of [`compute_hash_kv_in_steps`] ends: the total size of its values, plus 1 KiB for each row.
fn step_bytes() -> usize {
    actd_kit::limit!(1 << 20, in_tests: 3 << 10)
}

/// Hashes all rows up to `hash_revision`. Skips a row if `is_included(revision, is_tombstone, record)` returns false.
fn hash_rows(
    rows: &Snapshot,
    hash_revision: i64,
    mut is_included: impl FnMut(Revision, bool, &[u8]) -> bool,
) -> Result<u32, Error> {
    let mut hash = crc32c::crc32c(Bucket::Key.name().as_bytes());
    rows.try_scan::<Error>(Bucket::Key, &[], &[], |key, value| {
        let (rev, tombstone) = Revision::from_row_key(key).ok_or_else(|| Error::damaged("a row key is invalid"))?;
        if rev.main > hash_revision {
            return Ok(false);
        }
        if is_included(rev, tombstone, &value) {
            hash = crc32c::crc32c_append(hash, key);
            hash = crc32c::crc32c_append(hash, &value);
        }
        Ok(true)
    })?;
    Ok(hash)
}

/// Keys of `Bucket::Meta` that etcd does not know. `apply::epochs` and `limits` describe them.
pub const EPOCH_KEY: &[u8] = b"epoch";
pub const EPOCH_LINKS_KEY: &[u8] = b"epoch_links";
pub const LIMITS_KEY: &[u8] = b"limits";
/// Keys of `Bucket::Meta` that `hash_all_buckets` skips, because their values may differ between members with the same
/// state.
const LOCAL_META_KEYS: [&[u8]; 6] =
    [b"term", b"consistent_index", b"storageVersion", EPOCH_KEY, EPOCH_LINKS_KEY, LIMITS_KEY];

/// Computes a hash of all rows in storage. Members with the same data may have different hashes, because they delete
/// obsolete rows at different times.
pub fn hash_all_buckets(storage: &dyn Storage) -> Result<u32, storage::Error> {
    let mut hash = 0;
    for bucket in Bucket::ALL {
        let mut is_empty = true;
        storage.scan(bucket, &[], &[], &mut |_, _| {
            is_empty = false;
            false
        })?;
        // An empty v2 bucket is skipped. The hash then covers the same buckets as the hash of etcd.
        if bucket == Bucket::V2 && is_empty {
            continue;
        }
        hash = crc32c::crc32c_append(hash, bucket.name().as_bytes());
        storage.scan(bucket, &[], &[], &mut |key, value| {
            let is_local = bucket == Bucket::Meta && LOCAL_META_KEYS.contains(&key);
            if !is_local {
                hash = crc32c::crc32c_append(hash, key);
                hash = crc32c::crc32c_append(hash, &value);
            }
            true
        })?;
    }
    Ok(hash)
}
