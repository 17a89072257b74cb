//! Removes rows that are in tables already from the journals, before fjall reads them at startup.
//!
//! fjall skips these rows, too, but needs a system call and a lookup for each of them. The journals can have 150 MB of
//! such rows, which would take half of the time of a restart.
//!
//! The journals are replaced by renames, from the oldest on. So after a crash, only the oldest rows of each keyspace are
//! missing in them, as if fjall had deleted a journal. The newest batch is kept complete, so that the journals still
//! contain the newest sequence number.

use std::{
    fs::{self, File},
    io::{self, BufReader, Read, Write},
    os::unix::fs::{MetadataExt, fchown},
    path::Path,
};

use actd_kit::{
    actor::jobs,
    disk::{RealDisk, Replacement},
};
use xxhash_rust::xxh3::xxh3_64;

use super::{
    BATCH_END, BATCH_START, BATCH_TRAILER, CheckedJournals, Error, ItemHead, NewestRows, SyncPointFile, SyncRecord,
    access_error, journal_ids, path, read_array,
};
use crate::storage::fjall::files;

/// Name of a new journal until it is complete.
const NEW_JOURNAL: &str = "trimmed.tmp";

/// Trims the journals if this removes at least half of their bytes, and at least `removed_bytes_min`. Updates `recorded`.
/// Returns true if the journals may have changed. The caller must then check them again.
pub(crate) fn trim_all(
    rows_dir: &Path,
    checked: &CheckedJournals,
    removed_bytes_min: u64,
    sync_point_file: &mut SyncPointFile,
    recorded: &mut SyncRecord,
) -> Result<bool, Error> {
    let new_path = rows_dir.join(NEW_JOURNAL);
    // A crash may have left this file.
    let _ = fs::remove_file(&new_path);
    if checked.completed.is_empty() && checked.newest_end < removed_bytes_min {
        return Ok(false);
    }
    // If a table is damaged, opening the engine fails with a better message.
    let [Ok(key), Ok(rest)] = [0, 1].map(|keyspace| files::newest_row(rows_dir, keyspace)) else {
        return Ok(false);
    };
    let mut journals = Vec::new();
    for id in journal_ids(rows_dir)? {
        let path = path(rows_dir, id);
        let trimmed = read_trimmed(&path, [key, rest], checked.last_seqno).map_err(|e| access_error(&path, e))?;
        journals.push((id, path, trimmed));
    }
    let removed_bytes: u64 = journals.iter().map(|(.., trimmed)| trimmed.removed_bytes).sum();
    let kept_bytes: u64 = journals.iter().map(|(.., trimmed)| trimmed.content.len() as u64).sum();
    if removed_bytes < removed_bytes_min.max(kept_bytes) {
        return Ok(false);
    }
    // A killed process may not have synced the directories with the newest tables.
    files::sync_directories(rows_dir).map_err(|e| access_error(rows_dir, e))?;
    for (id, path, trimmed) in journals.into_iter().filter(|(.., trimmed)| trimmed.removed_bytes > 0) {
        let replacement = match write_replacement(&new_path, &path, &trimmed.content) {
            Ok(replacement) => replacement,
            Err(e) => {
                // A full disk must not prevent the start.
                tracing::info!("cannot write {}: {e}; the start takes longer", new_path.display());
                break;
            }
        };
        if recorded.synced.journal == id {
            // Both the old and the new journal are at least this long, so the record is correct before and after the rename.
            recorded.synced.length = recorded.synced.length.min(trimmed.content.len() as u64);
            // The file has two slots, and neither may keep the old length.
            sync_point_file.write(*recorded)?;
            sync_point_file.write(*recorded)?;
        }
        let old = File::open(&path);
        replacement.finish().map_err(|e| access_error(&path, e))?;
        // Closing the old journal frees its disk space, which takes up to 50 ms. So another thread does it, if possible.
        let _ = jobs::start_thread("old-journal", move || drop(old));
    }
    Ok(true)
}

/// Writes and syncs the file `new`. It gets the owner and the mode of `old`, because root may run a tool on the store of
/// another user.
fn write_replacement<'a>(new: &'a Path, old: &'a Path, content: &[u8]) -> io::Result<Replacement<'a>> {
    let mut replacement = Replacement::begin(&RealDisk, old, new)?;
    let (file, old) = (File::open(new)?, fs::metadata(old)?);
    if file.metadata()?.uid() != old.uid() {
        fchown(&file, Some(old.uid()), Some(old.gid()))?;
    }
    file.set_permissions(old.permissions())?;
    replacement.write_all(content)?;
    // This sync includes the owner and the mode, and reports a full disk while the caller can still go on.
    file.sync_all().map(|()| replacement)
}

struct TrimmedJournal {
    content: Vec<u8>,
    removed_bytes: u64,
}

/// Reads a checked journal without the rows up to `flushed`. Keeps the whole batch `last_seqno`.
fn read_trimmed(path: &Path, flushed: NewestRows, last_seqno: Option<u64>) -> io::Result<TrimmedJournal> {
    let mut input = BufReader::with_capacity(1 << 16, File::open(path)?);
    let (mut content, mut read_bytes, mut batch) = (Vec::new(), 0, Batch::default());
    while batch.read(&mut input)? {
        read_bytes += batch.bytes();
        batch.write(if Some(batch.seqno) == last_seqno { [None; 2] } else { flushed }, &mut content);
    }
    Ok(TrimmedJournal { removed_bytes: read_bytes - content.len() as u64, content })
}

#[derive(Default)]
struct Batch {
    seqno: u64,
    /// The bytes of all items, as read from the journal.
    encoded_items: Vec<u8>,
    /// The keyspace and the length of each item.
    items: Vec<(usize, usize)>,
}

impl Batch {
    /// Bytes of a batch besides its items: its header and its trailer.
    const FRAME_BYTES: u64 = 26;

    /// Reads the next batch. Returns false at the end of the journal.
    fn read(&mut self, input: &mut impl Read) -> io::Result<bool> {
        let mut start = [0];
        if input.read(&mut start)? == 0 || start != [BATCH_START] {
            return Ok(false);
        }
        let item_count = u32::from_le_bytes(read_array(input)?);
        self.seqno = u64::from_le_bytes(read_array(input)?);
        self.encoded_items.clear();
        self.items.clear();
        for _ in 0..item_count {
            let encoded_head = read_array(input)?;
            let head = ItemHead::parse(&encoded_head).ok_or(io::ErrorKind::InvalidData)?;
            self.encoded_items.extend_from_slice(&encoded_head);
            let body_start = self.encoded_items.len();
            self.encoded_items.resize(body_start + head.body_len as usize, 0);
            input.read_exact(&mut self.encoded_items[body_start..])?;
            self.items.push((head.keyspace, encoded_head.len() + head.body_len as usize));
        }
        let [_, checksum @ .., _, _, _, _]: [u8; 13] = read_array(input)?;
        // Verify the old checksum. Otherwise damaged bytes would get a valid new one.
        match u64::from_le_bytes(checksum) == xxh3_64(&self.encoded_items) {
            true => Ok(true),
            false => Err(io::ErrorKind::InvalidData.into()),
        }
    }

    fn bytes(&self) -> u64 {
        self.encoded_items.len() as u64 + Self::FRAME_BYTES
    }

    /// Appends the batch to `output`, without the items that are in tables. Appends nothing if no item is left.
    fn write(&self, flushed: NewestRows, output: &mut Vec<u8>) {
        let is_needed = |keyspace: usize| flushed.get(keyspace).is_none_or(|newest| *newest < Some(self.seqno));
        let count = self.items.iter().filter(|(keyspace, _)| is_needed(*keyspace)).count() as u32;
        if count == 0 {
            return;
        }
        output.push(BATCH_START);
        output.extend(count.to_le_bytes());
        output.extend(self.seqno.to_le_bytes());
        let (items_start, mut rest) = (output.len(), &self.encoded_items[..]);
        for (keyspace, len) in &self.items {
            if is_needed(*keyspace) {
                output.extend_from_slice(&rest[..*len]);
            }
            rest = &rest[*len..];
        }
        let checksum = xxh3_64(&output[items_start..]);
        output.push(BATCH_END);
        output.extend(checksum.to_le_bytes());
        output.extend(BATCH_TRAILER);
    }
}
