//! Repairs the journal of fjall after a power loss, and syncs the journal while the store is open.
//!
//! fjall appends each batch to its newest journal (`<n>.jnl`). It syncs this journal on request, and also before it
//! starts a new journal or flushes a memtable. So a power loss can only damage the part of the newest journal after its
//! last sync. Tables never contain rows whose journal record can be lost.
//!
//! fjall fails to open some journals whose end is torn. So this module checks the journals first, and truncates the
//! newest one after its last complete batch. It keeps a copy of the removed bytes.
//!
//! After each sync by this module, the file `synced` records the length of the durable part of the journal. If the
//! complete batches of a journal end before this length, the disk has lost synced data, and the store is not opened.
//! Complete batches after this length must be kept: fjall may have flushed one of the store's two keyspaces since the
//! sync. Without these batches, one keyspace would have their rows and the other would not.
//!
//! fjall deletes a journal when the tables contain all of its rows. If a journal is missing although the tables lack
//! some of its rows, data was lost. To detect this, the file `synced` also records the oldest journal and its newest
//! rows.
//!
//! Format of a batch (fjall 3.1 without compression, numbers in little endian):
//!
//! * Start: the byte 1, item count u32, sequence number u64.
//! * Each item: the byte 2, value type u8, compression u8, keyspace u64, key length u16, value length u32, stored
//!   length u32, key, value.
//! * End: the byte 3, xxh3-64 checksum of the items, `FJL\x03`.
//!
//! Unused space at the end of a journal contains zeros.

pub(in crate::storage) mod trim;

use std::{
    collections::VecDeque,
    fs::{File, OpenOptions},
    io::{self, BufRead, BufReader, Read, Seek, SeekFrom},
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
};

use actd_kit::disk::OldFiles;
use xxhash_rust::xxh3::Xxh3;

use crate::storage::{Error, REMEDY, fjall::files};

const BATCH_START: u8 = 1;
const BATCH_ITEM: u8 = 2;
const BATCH_END: u8 = 3;
const BATCH_TRAILER: &[u8] = b"FJL\x03";

/// Maximum size of the copy of a torn end. Operators can inspect this copy.
const TORN_COPY_BYTES_MAX: u64 = 16 << 20;
/// The copy is not made if less disk space than this would stay free.
const DISK_RESERVE_BYTES: u64 = 64 << 20;

/// Describes how a torn journal was repaired when the store was opened.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JournalRepair {
    pub journal: PathBuf,
    /// New length of the journal. It ends with its last complete batch.
    pub kept_bytes: u64,
    pub removed_bytes: u64,
    /// A file with a copy of the removed bytes. A very long copy is truncated. `None` if the disk has too little space.
    pub copy: Option<PathBuf>,
}

/// The complete batches that [`scan`] has found in a journal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::storage) struct ScannedBatches {
    /// Position in the journal after the last complete batch.
    pub(in crate::storage) end: u64,
    pub(in crate::storage) batches: u64,
    pub(in crate::storage) last_seqno: Option<u64>,
    pub(in crate::storage) newest_rows: NewestRows,
}

/// The sequence numbers of the newest written rows of the keyspaces `key` and `rest`. Deletions do not count, because
/// a merge removes them from the tables.
type NewestRows = [Option<u64>; 2];

/// Reads the complete batches of a journal from position `start` on. Sequence numbers must increase, starting after
/// `last_seqno`. Stops at the first batch that is incomplete or whose sequence number does not increase.
pub(in crate::storage) fn scan(file: &File, start: u64, last_seqno: Option<u64>) -> io::Result<ScannedBatches> {
    let file_len = file.metadata()?.len();
    let mut input = BufReader::with_capacity(1 << 16, file);
    input.seek(SeekFrom::Start(start))?;
    let mut found = ScannedBatches { end: start, batches: 0, last_seqno, newest_rows: [None; 2] };
    loop {
        match read_batch(&mut input, file_len) {
            Ok(Some(batch)) if found.last_seqno.is_none_or(|last| batch.seqno > last) => {
                found = ScannedBatches {
                    end: found.end + batch.bytes,
                    batches: found.batches + 1,
                    last_seqno: Some(batch.seqno),
                    newest_rows: std::array::from_fn(|i| match batch.writes_to[i] {
                        true => Some(batch.seqno),
                        false => found.newest_rows[i],
                    }),
                };
            }
            Ok(_) => return Ok(found),
            Err(e) if e.kind() == io::ErrorKind::UnexpectedEof => return Ok(found),
            Err(e) => return Err(e),
        }
    }
}

struct BatchSummary {
    seqno: u64,
    /// Length in the journal.
    bytes: u64,
    /// Whether the batch writes rows of the keyspaces `key` and `rest`.
    writes_to: [bool; 2],
}

/// The header of an item in a batch. The key and the value follow it.
struct ItemHead {
    /// 0 for `key`, 1 for `rest`.
    keyspace: usize,
    /// False for a deletion.
    has_value: bool,
    /// Length of the key and the value.
    body_len: u64,
}

impl ItemHead {
    fn parse(bytes: &[u8; 21]) -> Option<Self> {
        let [BATCH_ITEM, value_type, 0, id, _, _, _, _, _, _, _, k0, k1, v0, v1, v2, v3, s0, s1, s2, s3] = *bytes
        else {
            return None;
        };
        let (value_len, stored_len) = (u32::from_le_bytes([v0, v1, v2, v3]), u32::from_le_bytes([s0, s1, s2, s3]));
        (value_type <= 2 && value_len == stored_len).then(|| Self {
            keyspace: usize::from(id.wrapping_sub(1)),
            has_value: value_type == 0,
            body_len: u64::from(u16::from_le_bytes([k0, k1])) + u64::from(stored_len),
        })
    }
}

/// Reads a batch. Returns `None` if the bytes are not a valid batch.
fn read_batch(input: &mut impl BufRead, file_len: u64) -> io::Result<Option<BatchSummary>> {
    let [BATCH_START] = read_array(input)? else { return Ok(None) };
    let item_count = u32::from_le_bytes(read_array(input)?);
    let seqno = u64::from_le_bytes(read_array(input)?);
    let mut bytes = 13;
    let mut checksum = Xxh3::new();
    let mut writes_to = [false; 2];
    if item_count == 0 {
        return Ok(None);
    }
    for _ in 0..item_count {
        let encoded_head = read_array(input)?;
        let Some(head) = ItemHead::parse(&encoded_head).filter(|head| head.body_len <= file_len) else {
            return Ok(None);
        };
        if let Some(writes_to) = writes_to.get_mut(head.keyspace) {
            *writes_to |= head.has_value;
        }
        checksum.update(&encoded_head);
        add_to_checksum(input, head.body_len, &mut checksum)?;
        bytes += encoded_head.len() as u64 + head.body_len;
    }
    let [BATCH_END] = read_array(input)? else { return Ok(None) };
    let expected = u64::from_le_bytes(read_array(input)?);
    let trailer: [u8; BATCH_TRAILER.len()] = read_array(input)?;
    bytes += 13;
    Ok((trailer == BATCH_TRAILER && expected == checksum.digest()).then_some(BatchSummary { seqno, bytes, writes_to }))
}

fn read_array<const N: usize>(input: &mut impl Read) -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    input.read_exact(&mut bytes)?;
    Ok(bytes)
}

fn add_to_checksum(input: &mut impl BufRead, mut len: u64, checksum: &mut Xxh3) -> io::Result<()> {
    while len > 0 {
        let buffered = input.fill_buf()?;
        if buffered.is_empty() {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        let n = len.min(buffered.len() as u64) as usize;
        checksum.update(&buffered[..n]);
        input.consume(n);
        len -= n as u64;
    }
    Ok(())
}

/// The state of the journals after [`check`] has removed a torn end. Later, `fjall.rs` checks that fjall has read the
/// same data.
#[derive(Debug)]
pub(in crate::storage) struct CheckedJournals {
    /// The number in the file name of the newest journal.
    pub(in crate::storage) newest: u64,
    /// Length of the newest journal without unused space. fjall must accept all of this data.
    pub(in crate::storage) newest_end: u64,
    /// Sequence number of the newest batch in all journals.
    pub(in crate::storage) last_seqno: Option<u64>,
    pub(in crate::storage) journal_repair: Option<JournalRepair>,
    /// All journals except the newest one, from the oldest on.
    completed: VecDeque<NeededJournal>,
    newest_rows: NewestRows,
}

/// A journal with rows that are not in tables yet.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(in crate::storage) struct NeededJournal {
    id: u64,
    /// The newest rows in this and all earlier journals.
    newest_rows: NewestRows,
}

pub(in crate::storage) fn path(rows_dir: &Path, id: u64) -> PathBuf {
    rows_dir.join(format!("{id}.jnl"))
}

/// Checks that the journals in the directory `rows_dir` contain all data up to the last sync, which `synced` describes.
/// Removes a torn end from the newest journal, and saves the removed bytes in the directory `copies_dir`.
pub(in crate::storage) fn check(
    rows_dir: &Path,
    recorded: SyncRecord,
    copies_dir: &Path,
) -> Result<CheckedJournals, Error> {
    let SyncRecord { synced, oldest } = recorded;
    let ids = journal_ids(rows_dir)?;
    let newest = *ids.last().ok_or_else(|| damaged_error(&path(rows_dir, synced.journal), "the journal is missing"))?;
    if newest < synced.journal {
        return Err(damaged_error(&path(rows_dir, synced.journal), "the newest journal is missing"));
    }
    if let Some(gap) = ids.windows(2).find(|pair| pair[1] != pair[0] + 1) {
        return Err(damaged_error(&path(rows_dir, gap[0] + 1), "the journal is missing"));
    }
    if oldest.id < ids[0] {
        for (i, newest_row) in oldest.newest_rows.iter().enumerate() {
            if files::newest_row(rows_dir, i)? < *newest_row {
                return Err(damaged_error(&path(rows_dir, oldest.id), "the journal is missing"));
            }
        }
    }
    let mut last_seqno = None;
    let mut newest_end = 0;
    let mut journal_repair = None;
    let mut completed = VecDeque::new();
    let mut newest_rows = [None; 2];
    for id in ids {
        let path = path(rows_dir, id);
        let file = File::open(&path).map_err(|e| access_error(&path, e))?;
        let found = scan(&file, 0, last_seqno).map_err(|e| access_error(&path, e))?;
        if id == synced.journal && found.end < synced.length {
            let problem = format!("damaged at byte {}, although it was synced up to byte {}", found.end, synced.length);
            return Err(damaged_error(&path, &problem));
        }
        let data_end = data_end(&file, found.end).map_err(|e| access_error(&path, e))?;
        if data_end > found.end {
            if id != newest {
                return Err(damaged_error(&path, &format!("byte {} of a completed journal is damaged", found.end)));
            }
            for (i, keyspace) in ["key", "rest"].into_iter().enumerate() {
                check_covers_tables(&path, found.last_seqno, keyspace, files::newest_row(rows_dir, i)?)?;
            }
            journal_repair = Some(truncate_torn_end(&path, found.end, data_end, copies_dir)?);
        }
        newest_rows = newer_rows(newest_rows, found.newest_rows);
        if id != newest {
            completed.push_back(NeededJournal { id, newest_rows });
        }
        last_seqno = found.last_seqno;
        newest_end = found.end;
    }
    Ok(CheckedJournals { newest, newest_end, last_seqno, journal_repair, completed, newest_rows })
}

fn newer_rows(a: NewestRows, b: NewestRows) -> NewestRows {
    std::array::from_fn(|i| a[i].max(b[i]))
}

/// Returns an error if the tables of a keyspace contain newer rows than the newest journal, whose last sequence number
/// is `last_seqno`.
pub(in crate::storage) fn check_covers_tables(
    journal: &Path,
    last_seqno: Option<u64>,
    keyspace: &str,
    newest_row: Option<u64>,
) -> Result<(), Error> {
    if last_seqno.is_some() && newest_row > last_seqno {
        let problem = format!("the end of the journal is lost, tables of {keyspace} contain newer rows");
        return Err(damaged_error(journal, &problem));
    }
    Ok(())
}

pub(in crate::storage) fn damaged_error(path: &Path, problem: &str) -> Error {
    let path = path.display();
    Error::Refused(format!("{path}: {problem}; the disk has lost or changed data that was synced. {REMEDY}"))
}

pub(in crate::storage) fn access_error(path: &Path, error: io::Error) -> Error {
    Error::Fatal(format!("cannot access {}: {error}", path.display()))
}

/// Returns the numbers in the file names of all journals, in ascending order.
pub(in crate::storage) fn journal_ids(rows_dir: &Path) -> Result<Vec<u64>, Error> {
    let mut ids = Vec::new();
    for entry in std::fs::read_dir(rows_dir).map_err(|e| access_error(rows_dir, e))? {
        let name = entry.map_err(|e| access_error(rows_dir, e))?.file_name();
        let Some(id) = name.to_str().and_then(|name| name.strip_suffix(".jnl")) else { continue };
        let id = id.parse().map_err(|_| {
            let path = rows_dir.join(&name);
            Error::Refused(format!("{} is not a journal of this store; remove it", path.display()))
        })?;
        ids.push(id);
    }
    ids.sort_unstable();
    Ok(ids)
}

/// Returns the position after the last non-zero byte of `file`, or `start` if there are only zeros from there on.
fn data_end(file: &File, start: u64) -> io::Result<u64> {
    static ZEROS: [u8; 1 << 16] = [0; 1 << 16];
    let mut chunk = ZEROS.to_vec();
    let (mut position, mut end) = (start, start);
    loop {
        // Most of a new journal is a hole of 64 MiB. Not every system can skip holes, so other errors are ignored.
        match rustix::fs::seek(file, rustix::fs::SeekFrom::Data(position)) {
            Err(rustix::io::Errno::NXIO) => return Ok(end),
            next_data => position = next_data.unwrap_or(position),
        }
        let n = file.read_at(&mut chunk, position)?;
        if n == 0 {
            return Ok(end);
        }
        // Most chunks contain only zeros. Comparing whole slices is fast, even in a build without optimisation.
        if chunk[..n] != ZEROS[..n] {
            let last = chunk[..n].iter().rposition(|byte| *byte != 0).expect("the chunk has a non-zero byte");
            end = position + last as u64 + 1;
        }
        position += n as u64;
    }
}

/// Truncates the journal `path` to `valid_end` bytes. Saves the removed bytes, which end at `data_end`.
fn truncate_torn_end(path: &Path, valid_end: u64, data_end: u64, copies_dir: &Path) -> Result<JournalRepair, Error> {
    let name = path.file_name().and_then(|name| name.to_str()).unwrap_or("journal");
    let copy = copies_dir.join(format!("torn-{name}-{valid_end}"));
    // The copy is optional, because the write-ahead log contains the removed rows. So a full disk must not prevent the
    // start.
    let copied = save_copy(path, valid_end, data_end, &copy);
    if let Err(e) = &copied {
        tracing::warn!("cannot save the torn end of the journal in {}: {e}", copy.display());
        let _ = std::fs::remove_file(&copy);
    }
    let copy = copied.is_ok().then_some(copy);
    let file = OpenOptions::new().write(true).open(path).map_err(|e| access_error(path, e))?;
    file.set_len(valid_end).and_then(|()| file.sync_all()).map_err(|e| access_error(path, e))?;
    Ok(JournalRepair { journal: path.to_owned(), kept_bytes: valid_end, removed_bytes: data_end - valid_end, copy })
}

/// Copies the bytes from position `start` to `end` of the file `path` into the new file `copy`. Deletes the copy that
/// an earlier repair has left. Fails if little space would be left for the store.
fn save_copy(path: &Path, start: u64, end: u64, copy: &Path) -> io::Result<()> {
    let dir = copy.parent().expect("the path of a copy has a parent");
    for entry in std::fs::read_dir(dir)? {
        let entry = entry?;
        if entry.file_name().to_string_lossy().starts_with("torn-") {
            std::fs::remove_file(entry.path())?;
        }
    }
    let bytes = (end - start).min(TORN_COPY_BYTES_MAX);
    let disk = rustix::fs::statvfs(dir)?;
    if disk.f_bavail * disk.f_frsize < bytes + DISK_RESERVE_BYTES {
        return Err(io::ErrorKind::StorageFull.into());
    }
    let mut source = File::open(path)?;
    source.seek(SeekFrom::Start(start))?;
    let mut target = File::create(copy)?;
    io::copy(&mut source.take(bytes), &mut target)?;
    target.sync_all()
}

/// Describes the last sync: the journal that was the newest one, and the length of its durable part. Older journals are
/// completely durable.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::storage) struct SyncPoint {
    /// The number in the file name of the journal.
    pub(in crate::storage) journal: u64,
    pub(in crate::storage) length: u64,
}

/// The content of the file `synced`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(in crate::storage) struct SyncRecord {
    pub(in crate::storage) synced: SyncPoint,
    oldest: NeededJournal,
}

const SYNC_POINT_MAGIC: &[u8; 8] = b"actdsync";
/// The magic bytes, six numbers and a checksum.
const SYNC_RECORD_BYTES: usize = 8 + 6 * 8 + 4;
/// Distance between the two slots of the file `synced`. Each sync overwrites the older slot. The slots are in different
/// sectors, so that a torn write damages only one of them.
const SLOT_DISTANCE: u64 = 4096;

/// The file `synced`, which records how much of the journal is durable.
pub(in crate::storage) struct SyncPointFile {
    file: File,
    path: PathBuf,
    /// Number of the last write to the file. When the file is read, the slot with the higher number is used.
    generation: u64,
}

impl SyncPointFile {
    /// Creates the file for a store whose journal is empty. The caller must sync the directory.
    pub(in crate::storage) fn create(path: &Path) -> Result<(), Error> {
        let file = File::create_new(path).map_err(|e| access_error(path, e))?;
        let mut created = Self { file, path: path.to_owned(), generation: 0 };
        created.write(SyncRecord::default())
    }

    pub(in crate::storage) fn open(path: &Path) -> Result<(Self, SyncRecord), Error> {
        let file = OpenOptions::new().read(true).write(true).open(path).map_err(|e| match e.kind() {
            io::ErrorKind::NotFound => damaged_error(path, "the file is missing"),
            _ => access_error(path, e),
        })?;
        let mut newest: Option<(u64, SyncRecord)> = None;
        for slot in 0..2 {
            let mut bytes = [0; SYNC_RECORD_BYTES];
            file.read_at(&mut bytes, slot * SLOT_DISTANCE).map_err(|e| access_error(path, e))?;
            if let Some(found) = decode_sync_record(&bytes)
                && newest.is_none_or(|(generation, _)| found.0 > generation)
            {
                newest = Some(found);
            }
        }
        let (generation, recorded) =
            newest.ok_or_else(|| damaged_error(path, "both copies of the sync point are damaged"))?;
        Ok((Self { file, path: path.to_owned(), generation }, recorded))
    }

    /// Writes and syncs the file.
    fn write(&mut self, record: SyncRecord) -> Result<(), Error> {
        self.generation += 1;
        let bytes = encode_sync_record(self.generation, record);
        let offset = self.generation % 2 * SLOT_DISTANCE;
        self.file
            .write_all_at(&bytes, offset)
            .and_then(|()| self.file.sync_data())
            .map_err(|e| access_error(&self.path, e))
    }
}

fn encode_sync_record(generation: u64, SyncRecord { synced, oldest }: SyncRecord) -> Vec<u8> {
    // 0 means that there is no row.
    let [key, rest] = oldest.newest_rows.map(|row| row.map_or(0, |seqno| seqno + 1));
    let numbers = [generation, synced.journal, synced.length, oldest.id, key, rest].map(u64::to_le_bytes);
    let mut bytes = [&SYNC_POINT_MAGIC[..], numbers.as_flattened()].concat();
    bytes.extend(crc32c::crc32c(&bytes).to_le_bytes());
    bytes
}

fn decode_sync_record(bytes: &[u8; SYNC_RECORD_BYTES]) -> Option<(u64, SyncRecord)> {
    let (content, checksum) = bytes.split_at(SYNC_RECORD_BYTES - 4);
    if !content.starts_with(SYNC_POINT_MAGIC) || checksum != crc32c::crc32c(content).to_le_bytes() {
        return None;
    }
    let read_u64 = |offset: usize| u64::from_le_bytes(bytes[offset..offset + 8].try_into().expect("eight bytes"));
    let synced = SyncPoint { journal: read_u64(16), length: read_u64(24) };
    let newest_rows = [read_u64(40).checked_sub(1), read_u64(48).checked_sub(1)];
    Some((read_u64(8), SyncRecord { synced, oldest: NeededJournal { id: read_u64(32), newest_rows } }))
}

/// Syncs the newest journal and records the sync in the file `synced`. Does not use the sync function of fjall, which
/// would lock the journal during the sync and delay all commits.
pub(in crate::storage) struct JournalSyncer {
    rows_dir: PathBuf,
    /// The number in the file name of the current journal.
    journal: u64,
    file: File,
    /// `scanned.end` is a position in the current journal. `scanned.batches` counts all batches since the store was
    /// opened.
    scanned: ScannedBatches,
    sync_point_file: SyncPointFile,
    recorded: SyncRecord,
    /// The journals before the current one that still exist, from the oldest on.
    completed: VecDeque<NeededJournal>,
    /// False if fjall has created and deleted a journal between two syncs. Its batches are then missing in `scanned`.
    has_scanned_all_journals: bool,
    /// Completed journals that were scanned to their end.
    pub(in crate::storage) old_journals: OldFiles,
}

/// Nothing is written to the file, but [`OldFiles`] truncates it after fjall has deleted it.
fn open_for_syncs(path: &Path) -> io::Result<File> {
    File::options().read(true).write(true).open(path)
}

impl JournalSyncer {
    pub(in crate::storage) fn new(
        rows_dir: &Path,
        checked: &CheckedJournals,
        sync_point_file: SyncPointFile,
        recorded: SyncRecord,
    ) -> Result<Self, Error> {
        const OLD_JOURNALS_MAX: usize = 2;
        let path = path(rows_dir, checked.newest);
        Ok(Self {
            rows_dir: rows_dir.to_owned(),
            journal: checked.newest,
            file: open_for_syncs(&path).map_err(|e| access_error(&path, e))?,
            scanned: ScannedBatches {
                end: checked.newest_end,
                batches: 0,
                last_seqno: checked.last_seqno,
                newest_rows: checked.newest_rows,
            },
            sync_point_file,
            recorded,
            completed: checked.completed.clone(),
            has_scanned_all_journals: true,
            old_journals: OldFiles::new(OLD_JOURNALS_MAX),
        })
    }

    /// Makes all committed batches durable. `committed` is the number of batches that were committed since the store
    /// was opened. Returns an error if the journals contain fewer batches.
    pub(in crate::storage) fn sync(&mut self, committed: u64) -> Result<(), Error> {
        self.scan_new_batches()?;
        // If the next journal exists, fjall has already completed and synced the current one.
        while path(&self.rows_dir, self.journal + 1).exists() || self.is_journal_deleted() {
            self.switch_to_next_journal()?;
            self.scan_new_batches()?;
        }
        if self.has_scanned_all_journals && self.scanned.batches < committed {
            let path = path(&self.rows_dir, self.journal);
            let text =
                format!("{} contains only {} of {committed} committed batches", path.display(), self.scanned.batches);
            return Err(Error::Fatal(text));
        }
        while self.completed.front().is_some_and(|oldest| !path(&self.rows_dir, oldest.id).exists()) {
            self.completed.pop_front();
        }
        let current = NeededJournal { id: self.journal, newest_rows: self.scanned.newest_rows };
        let oldest = *self.completed.front().unwrap_or(&current);
        let synced = SyncPoint { journal: self.journal, length: self.scanned.end };
        let record = SyncRecord { synced, oldest };
        if record == self.recorded {
            return Ok(());
        }
        assert!(record.synced >= self.recorded.synced, "the durable part of the journal must not shrink");
        self.file.sync_data().map_err(|e| access_error(&path(&self.rows_dir, self.journal), e))?;
        self.sync_point_file.write(record)?;
        self.recorded = record;
        Ok(())
    }

    fn is_journal_deleted(&self) -> bool {
        !path(&self.rows_dir, self.journal).exists()
    }

    fn scan_new_batches(&mut self) -> Result<(), Error> {
        let found = scan(&self.file, self.scanned.end, self.scanned.last_seqno)
            .map_err(|e| access_error(&path(&self.rows_dir, self.journal), e))?;
        self.scanned = ScannedBatches {
            batches: self.scanned.batches + found.batches,
            newest_rows: newer_rows(self.scanned.newest_rows, found.newest_rows),
            ..found
        };
        Ok(())
    }

    fn switch_to_next_journal(&mut self) -> Result<(), Error> {
        // fjall may have written more batches to this journal after the last scan, before it completed the journal.
        self.scan_new_batches()?;
        self.completed.push_back(NeededJournal { id: self.journal, newest_rows: self.scanned.newest_rows });
        let mut next = self.journal + 1;
        let mut opened = open_for_syncs(&path(&self.rows_dir, next));
        if opened.as_ref().is_err_and(|e| e.kind() == io::ErrorKind::NotFound) {
            self.has_scanned_all_journals = false;
            next = *journal_ids(&self.rows_dir)?
                .last()
                .ok_or_else(|| damaged_error(&self.rows_dir, "there is no journal"))?;
            opened = open_for_syncs(&path(&self.rows_dir, next));
        }
        let file = opened.map_err(|e| access_error(&path(&self.rows_dir, next), e))?;
        self.old_journals.add(&path(&self.rows_dir, self.journal), std::mem::replace(&mut self.file, file));
        self.journal = next;
        self.scanned.end = 0;
        Ok(())
    }
}
