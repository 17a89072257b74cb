//! The [`Files`] of a store on disk. The storage engine fjall 3.1 keeps the rows in sorted files, which it calls
//! tables.
//!
//! ```text
//! <dir>/format    name and version of this layout, and a random id of this store
//! <dir>/applied   index of an entry that was applied, and is durable in the log
//! <dir>/index     the id of the store, and its key index (`mvcc::saved_index`)
//! <dir>/rows/     files of fjall
//! ```
//!
//! Each [`Space`] is a keyspace, and each write is one ingestion, so fjall's journal and memtables stay empty. The keys
//! in the engine begin with the number of their piece or manifest. Numbers only grow, so tables never overlap, and the
//! engine never merges them.
//!
//! The engine has no thread of its own. Its worker would only move new tables to another level, and delete old lists of
//! tables. Readers do not use the levels, and each write deletes the old lists itself. So only the store writer changes
//! these files.
//!
//! # What we know of fjall's inside
//!
//! Check each line before an upgrade of fjall or lsm-tree. The tests are in `fjall/tests.rs`, unless their path is
//! given.
//!
//! | fact | needed by | test |
//! |---|---|---|
//! | `Keyspace::tree` lists and drops tables. Their files stay until a later write. | `retain` | `the_engine_never_rewrites_a_piece_and_leaves_nothing_behind` |
//! | The engine never merges tables that do not overlap. | all handles and numbers | the same |
//! | The format of the lists of tables. | [`check`] | `the_format_of_the_files_is_unchanged` |
//! | The keyspaces are the folders 0 (its own), 1 (pieces) and 2 (manifests). | [`check`] | the same |
//! | Lists are numbered, and a failed step uses its number again. | `change_list` | `a_failed_step_is_retried_only_if_the_file_current_is_unchanged` |
//! | `maintenance` deletes old lists, and closes the tables that only they name. | `write` | `the_engine_never_rewrites_a_piece_and_leaves_nothing_behind` |
//! | Without workers, it starts no thread, and no write waits for their queue of 1,000 tasks. | `open_engine` | `writes_need_no_thread_of_the_engine` |
//! | It opens only if the empty file `lock` exists. | `open` | `a_deleted_lock_file_is_created_again` |
//! | Some damage makes it panic while it opens. | `open_engine` | `no_damaged_table_makes_the_start_panic` |
//! | A `Table` handle reads without the lock of the list, which is held over syncs. | [`tables`] | `reads_go_on_while_the_engine_is_locked` |
//! | A write can create several tables, each of about 64 MiB. | [`tables`] | `a_large_piece_has_several_tables` |
//! | The last handle of a dropped table deletes its file. | `drop_unused_files` | `a_reader_never_deletes_a_file` |
//! | The iterator of a table goes on after a damaged block. | [`salvage`] | `tests/recovery/salvage.rs` |

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::{self, File},
    io::{self, Read, Write},
    os::unix::fs::FileExt,
    panic::{AssertUnwindSafe, catch_unwind},
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{
            AtomicU64,
            Ordering::{Relaxed, SeqCst},
        },
    },
};

use ::fjall::{
    AbstractTree, Database, Keyspace, KeyspaceCreateOptions,
    config::{BlockSizePolicy, CompressionPolicy, FilterPolicy, PartitioningPolicy},
};
use actd_kit::{
    actor::shell,
    disk::{Disk, RealDisk, Replacement, delete_slowly},
    random,
};
use arc_swap::ArcSwapOption;
use bytes::Bytes;
use lsm_tree::SeqNo;
use paced_writer::PacedWriter;
use tables::{Reads, Tables};

use super::{
    CacheStats, Error, Fetch, Files, IndexWriter, Options, PieceStorage, REMEDY, Space, access_error, damaged_error,
    pieces::{RowFile, Rows},
    sync_dir,
};

mod check;
mod paced_writer;
mod salvage;
mod tables;
#[cfg(test)]
mod tests;

pub type FjallStorage = PieceStorage<FjallFiles>;
/// The key of a row. A revision needs no allocation.
pub(super) type Key = ::fjall::UserKey;

/// The first line of the file `format` contains this text and the version of the layout on disk.
const FORMAT_MAGIC: &str = "actd store ";
pub const FORMAT_VERSION: u32 = 3;
const INDEX_FILE: &str = "index";
const LAST_APPLIED_FILE: &str = "applied";
/// The size of the number at the start of each key in the engine.
const NUMBER_BYTES: usize = 8;
/// A block ends with the row that makes it this large.
const BLOCK_BYTES: u32 = 4 << 10;

pub struct FjallFiles {
    dir: PathBuf,
    id: String,
    db: Database,
    /// By [`Space`].
    keyspaces: [Keyspace; 2],
    /// The size of the tables, by [`Space`]. Asking the engine could wait for a sync.
    disk_bytes: [AtomicU64; 2],
    reads: Arc<Reads>,
    applied_file: File,
    applied: AtomicU64,
    /// Counts the commits of entries, so that background work can pause for them.
    commits: AtomicU64,
    /// The error after which this process must not write to the store again. See [`Self::change_list`].
    final_error: ArcSwapOption<String>,
}

impl FjallStorage {
    /// Creates an empty store in a new directory and syncs it.
    pub fn create(dir: &Path, options: &Options) -> Result<Self, Error> {
        fs::create_dir_all(dir.join("rows")).map_err(|e| access_error(dir, e))?;
        drop(open_engine(&dir.join("rows"), options)?);
        let format = dir.join("format");
        let write = || {
            let id = random::bytes()?;
            let mut file = File::create_new(&format)?;
            writeln!(file, "{FORMAT_MAGIC}{FORMAT_VERSION}\n{:032x}", u128::from_le_bytes(id))?;
            file.sync_all()
        };
        write().map_err(|e| access_error(&format, e))?;
        let store = Self::open(dir, options)?;
        store.files.write_applied(0)?;
        sync_directories(dir)?;
        Ok(store)
    }

    pub fn open(dir: &Path, options: &Options) -> Result<Self, Error> {
        let id = check_format(dir)?;
        log_engine_errors();
        check::check_all_exist(&dir.join("rows"))?;
        // The engine needs this empty file, which an operator may have deleted.
        let _ = File::create_new(dir.join("rows/lock"));
        let (db, keyspaces) = open_engine(&dir.join("rows"), options)?;
        // The last process may have been killed between the last manifest and its sync.
        keyspaces.iter().try_for_each(|keyspace| sync_dir(keyspace.path()))?;
        let path = dir.join(LAST_APPLIED_FILE);
        let applied_file = File::options().read(true).write(true).create(true).truncate(false).open(&path);
        let applied_file = applied_file.map_err(|e| access_error(&path, e))?;
        let files = FjallFiles {
            dir: dir.to_owned(),
            id,
            db,
            keyspaces,
            disk_bytes: Default::default(),
            reads: Arc::new(Reads::new(options.value_cache_bytes)),
            applied_file,
            // Without this index, raft applies the entries again a little later.
            applied: read_applied(dir).into(),
            commits: AtomicU64::new(0),
            final_error: ArcSwapOption::empty(),
        };
        Self::load(Arc::new(files), options)
    }

    /// Returns the error of a read that has found damaged data, if there was one.
    pub fn damage(&self) -> Option<String> {
        self.files.reads.damage()
    }

    /// Ends the process if a write has failed that must not be retried.
    pub(crate) fn exit_after_final_error(&self) {
        let Some(error) = self.files.final_error.load_full() else { return };
        tracing::error!("{error}; exiting, because a retry could destroy the store; check the disk, and restart");
        shell::exit()
    }

    pub fn value_cache(&self) -> CacheStats {
        self.files.reads.stats()
    }

    /// Returns the memory for cached blocks of tables, and for changes that are not on disk yet.
    pub fn memory_bytes(&self) -> u64 {
        self.files.db.cache_size() + self.unwritten_bytes()
    }

    /// Holds the locks of the engine's lists of tables, as a write does during its syncs, until the result is dropped.
    pub fn lock_engine(&self) -> impl Sized + '_ {
        self.files.keyspaces.each_ref().map(|keyspace| keyspace.tree.get_version_history_lock())
    }
}

impl FjallFiles {
    fn keyspace(&self, space: Space) -> &Keyspace {
        &self.keyspaces[space as usize]
    }

    /// Returns the tables of each piece or manifest by its number, and updates the size on disk. May wait for a sync.
    fn tables(&self, space: Space) -> BTreeMap<u64, Tables> {
        let version = self.keyspace(space).tree.current_version();
        let bytes = version.iter_tables().map(|table| table.metadata.file_size).sum();
        self.disk_bytes[space as usize].store(bytes, Relaxed);
        Tables::group(version.iter_tables(), space, &self.reads)
    }

    fn write_applied(&self, index: u64) -> Result<(), Error> {
        let written = self.applied_file.write_all_at(&encode_applied(index), 0);
        written.map_err(|e| access_error(&self.dir.join(LAST_APPLIED_FILE), e))
    }

    /// Runs a step in which the engine writes a new list of tables, and then names it in the file `current`.
    ///
    /// If the step fails after that, the engine keeps the old list in memory. Its next step would use the same number
    /// again, and so truncate the list that `current` names. All further steps then fail.
    ///
    /// Returns [`Error::Refused`] if the disk is full and the step can be retried.
    fn change_list(&self, space: Space, step: impl FnOnce() -> ::fjall::Result<()>) -> Result<(), Error> {
        if let Some(error) = self.final_error.load().as_deref() {
            return Err(Error::Fatal(error.clone()));
        }
        let Err(error) = step() else { return Ok(()) };
        let keyspace = self.keyspace(space);
        let text = format!("cannot write to {}: {error}", keyspace.path().display());
        let on_disk = check::read_current(keyspace.path());
        let can_retry = on_disk.is_ok_and(|list| list.number <= keyspace.tree.current_version().id());
        if !can_retry {
            self.final_error.store(Some(Arc::new(text.clone())));
        }
        Err(if can_retry && is_disk_full(&error) { Error::Refused(text) } else { Error::Fatal(text) })
    }
}

fn is_disk_full(error: &::fjall::Error) -> bool {
    match error {
        ::fjall::Error::Io(e) | ::fjall::Error::Storage(lsm_tree::Error::Io(e)) => {
            e.kind() == io::ErrorKind::StorageFull
        }
        _ => false,
    }
}

impl Files for FjallFiles {
    fn write(&self, space: Space, number: u64, rows: Rows<'_>) -> Result<Box<dyn RowFile>, Error> {
        let keyspace = self.keyspace(space);
        self.change_list(space, || {
            let mut table = keyspace.start_ingestion()?;
            let mut engine_key = number.to_be_bytes().to_vec();
            for (key, value) in rows {
                engine_key.truncate(NUMBER_BYTES);
                engine_key.extend_from_slice(&key);
                table.write(&engine_key[..], &value[..])?;
            }
            table.finish()?;
            // IMPORTANT: delete old lists only here. After a failure, a power loss could bring one of them back. In
            // `retain`, this would delete the dropped tables at once, although the store writer must delete them
            // slowly.
            Ok(keyspace.tree.get_version_history_lock().maintenance(keyspace.path(), SeqNo::MAX)?)
        })?;
        Ok(Box::new(self.tables(space).remove(&number).expect("the engine lists what it has written")))
    }

    fn list(&self, space: Space) -> BTreeMap<u64, Box<dyn RowFile>> {
        self.tables(space).into_iter().map(|(number, tables)| (number, Box::new(tables) as _)).collect()
    }

    fn retain(&self, space: Space, numbers: &BTreeSet<u64>) -> Result<Vec<PathBuf>, Error> {
        let keyspace = self.keyspace(space);
        let existing: Vec<u64> = self.tables(space).into_keys().collect();
        let runs = existing.chunk_by(|a, b| numbers.contains(a) == numbers.contains(b));
        for run in runs.filter(|run| !numbers.contains(&run[0])) {
            let range = run[0].to_be_bytes()..(run[run.len() - 1] + 1).to_be_bytes();
            self.change_list(space, || Ok(keyspace.tree.drop_range(range)?))?;
        }
        // After a failed write, the engine's lists in memory and on disk may differ. A file stays if one of them names
        // it.
        let mut listed: BTreeSet<_> = self.tables(space).values().flat_map(Tables::paths).collect();
        listed.extend(check::list_tables(keyspace.path())?.into_iter().map(|table| table.path));
        let dir = keyspace.path().join("tables");
        let files = fs::read_dir(&dir).map_err(|e| access_error(&dir, e))?.flatten();
        let mut unused: Vec<_> = files.map(|file| file.path()).filter(|path| !listed.contains(path)).collect();
        if !unused.is_empty() {
            // A power loss must not bring back a list that names them.
            sync_dir(keyspace.path())?;
        }
        unused.sort();
        Ok(unused)
    }

    fn cache(&self, rows: Vec<(Key, Bytes)>) {
        rows.into_iter().for_each(|(key, value)| self.reads.cache(key, value));
    }

    fn on_scanned(&self, key: &[u8], value: &Bytes, fetch: Fetch) {
        self.reads.on_miss(key.into(), value, fetch);
    }

    fn resize_cache(&self, bytes: u64) -> u64 {
        self.reads.resize_cache(bytes);
        self.reads.stats().bytes
    }

    fn disk_bytes(&self) -> u64 {
        self.disk_bytes.iter().map(|bytes| bytes.load(Relaxed)).sum()
    }

    fn free_bytes(&self) -> u64 {
        RealDisk.free_bytes(&self.dir)
    }

    fn last_applied(&self) -> u64 {
        self.applied.load(Relaxed)
    }

    fn record_applied(&self, index: u64) -> Result<(), Error> {
        let mut written = self.applied.fetch_max(index, SeqCst);
        // If another thread records a higher index meanwhile, this write may come after its write.
        let mut wanted = written.max(index);
        while written < wanted {
            self.write_applied(wanted)?;
            written = wanted;
            wanted = self.applied.load(SeqCst);
        }
        Ok(())
    }

    fn on_commit(&self) -> Result<(), Error> {
        self.commits.fetch_add(1, Relaxed);
        Ok(())
    }

    fn sync_applied(&self) -> Result<(), Error> {
        self.applied_file.sync_data().map_err(|e| access_error(&self.dir.join(LAST_APPLIED_FILE), e))
    }

    fn save_index(&self, write: IndexWriter<'_>) -> io::Result<()> {
        let path = self.dir.join(INDEX_FILE);
        let new = path.with_extension("new");
        let mut replacement = Replacement::begin(&RealDisk, &path, &new)?;
        replacement.write_all(self.id.as_bytes())?;
        write(&mut PacedWriter::new(&mut replacement, &self.commits))?;
        delete_slowly(&path, || replacement.finish_without_sync())
    }

    fn open_saved_index(&self) -> Option<Box<dyn Read>> {
        Some(Box::new(open_saved_index(&self.dir)?))
    }

    fn delete_saved_index(&self) {
        let path = self.dir.join(INDEX_FILE);
        // This also makes a running `save_index` fail.
        let _ = fs::remove_file(path.with_extension("new"));
        let _ = fs::remove_file(path);
    }
}

/// Opens the saved key index of the store in `dir`, unless another store has written it.
pub(super) fn open_saved_index(dir: &Path) -> Option<File> {
    let id = check_format(dir).ok()?;
    let mut file = File::open(dir.join(INDEX_FILE)).ok()?;
    let mut found = vec![0; id.len()];
    if file.read_exact(&mut found).is_err() || found != id.as_bytes() {
        tracing::warn!("ignoring {}: it does not belong to this store", dir.join(INDEX_FILE).display());
        return None;
    }
    Some(file)
}

/// Returns the index of the last entry that a member has applied to the store in `dir`. 0 if there is none, or it is
/// unknown.
pub(super) fn read_applied(dir: &Path) -> u64 {
    let record = fs::read(dir.join(LAST_APPLIED_FILE)).unwrap_or_default();
    let applied = record.first_chunk().map(|index| u64::from_le_bytes(*index));
    applied.filter(|index| record == encode_applied(*index)).unwrap_or(0)
}

fn encode_applied(index: u64) -> [u8; 16] {
    let checksum = crc32c::crc32c(&index.to_le_bytes());
    (u128::from(checksum) << 64 | u128::from(index)).to_le_bytes()
}

fn open_engine(rows_dir: &Path, options: &Options) -> Result<(Database, [Keyspace; 2]), Error> {
    let keyspace_options = || {
        KeyspaceCreateOptions::default()
            // Tables do not overlap, so their key ranges already show which one can contain a key.
            .filter_policy(FilterPolicy::disabled())
            .expect_point_read_hits(true)
            .data_block_size_policy(BlockSizePolicy::all(BLOCK_BYTES))
            .data_block_compression_policy(CompressionPolicy::disabled())
            .index_block_partitioning_policy(PartitioningPolicy::all(true))
    };
    let open = || -> ::fjall::Result<_> {
        let builder = Database::builder(rows_dir).cache_size(options.block_cache_bytes);
        let db = builder.max_cached_files(Some(options.open_tables)).worker_threads_unchecked(0).open()?;
        let keyspaces = [db.keyspace("pieces", keyspace_options)?, db.keyspace("manifests", keyspace_options)?];
        Ok((db, keyspaces))
    };
    let dir = rows_dir.display();
    match catch_unwind(AssertUnwindSafe(open)) {
        Ok(Ok(opened)) => Ok(opened),
        Ok(Err(::fjall::Error::Locked)) => Err(Error::Refused(format!(
            "{dir} is locked: another process is using this store; stop that process first"
        ))),
        // The engine's errors do not name the damaged file, and some damage makes it panic.
        failed => Err(match (check::find_damaged_table(rows_dir), failed) {
            (Some(table), _) => damaged_error(&table, "the table is damaged"),
            (None, Ok(Err(e))) => Error::Refused(format!("cannot open {dir}: {e}. If the disk is healthy: {REMEDY}")),
            (None, _) => damaged_error(rows_dir, "the files are damaged"),
        }),
    }
}

/// Checks the version of a store, and returns its id.
pub(super) fn check_format(dir: &Path) -> Result<String, Error> {
    let path = dir.join("format");
    let text = fs::read_to_string(&path).map_err(|e| match e.kind() {
        io::ErrorKind::NotFound => damaged_error(&path, "the file is missing"),
        io::ErrorKind::InvalidData => damaged_error(&path, "the file is damaged"),
        _ => access_error(&path, e),
    })?;
    let (version, id) = text.strip_prefix(FORMAT_MAGIC).and_then(|rest| rest.split_once('\n')).unwrap_or_default();
    let reason = match version.parse() {
        Ok(FORMAT_VERSION) => return Ok(id.to_owned()),
        Ok(version @ ..FORMAT_VERSION) => format!(
            "format {version} is too old for this version of actd; start the program that wrote it, save a snapshot \
             (`actdctl snapshot save`), and restore the snapshot with this version; it does not contain the limits \
             that `actdctl limit` shows, so set them again"
        ),
        Ok(version) => format!("format {version} is not supported by this version of actd; use a newer version"),
        Err(_) => "this is not the format file of an actd store".into(),
    };
    Err(Error::Refused(format!("{}: {reason}", path.display())))
}

/// Syncs all directories of a new store, because fjall syncs only its files and some directories.
fn sync_directories(dir: &Path) -> Result<(), Error> {
    let entries = fs::read_dir(dir).map_err(|e| access_error(dir, e))?.flatten();
    entries.filter(|entry| entry.path().is_dir()).try_for_each(|entry| sync_directories(&entry.path()))?;
    sync_dir(dir)
}

/// Forwards the errors that the engine reports only through the crate `log` to the log of this program.
fn log_engine_errors() {
    struct ErrorLogger;

    impl log::Log for ErrorLogger {
        fn enabled(&self, metadata: &log::Metadata) -> bool {
            let is_from = |name| metadata.target().starts_with(name);
            metadata.level() == log::Level::Error && (is_from("fjall") || is_from("lsm_tree"))
        }

        fn log(&self, record: &log::Record) {
            if self.enabled(record.metadata()) {
                let caller = actd_kit::logs::caller(record.file().unwrap_or("unknown"), record.line().unwrap_or(0));
                tracing::error!(caller, "storage engine: {}", record.args());
            }
        }

        fn flush(&self) {}
    }

    // This fails if a logger is already installed, for example by a store that was opened earlier.
    if log::set_logger(&ErrorLogger).is_ok() {
        log::set_max_level(log::LevelFilter::Error);
    }
}
