//! The [`Files`] of a store on disk. The storage engine fjall 3.1 keeps the rows in sorted files, which it calls tables.
//!
//! ```text
//! <dir>/format    name and version of this layout, and a random id of this store
//! <dir>/applied   index of the last applied entry
//! <dir>/index     the id of the store, and its key index (`mvcc::saved_index`)
//! <dir>/rows/     files of fjall
//! ```
//!
//! Each [`Space`] is a keyspace, and each write is one ingestion, so fjall's journal and memtables stay empty. The keys in
//! the engine begin with the number of their piece or manifest. Numbers only grow, so tables never overlap, and the engine
//! never merges them.
//!
//! Only this much depends on the inside of fjall: `Keyspace::tree` lists and drops tables, [`check`] reads the lists of
//! tables, `change_list` knows how they are numbered, and `retain` deletes the files of dropped tables, which the engine
//! would keep until its next write. [`salvage`] reads single tables.

use std::{
    collections::BTreeSet,
    fs::{self, File},
    io::{self, Read, Write},
    os::unix::fs::FileExt,
    panic::{AssertUnwindSafe, catch_unwind},
    path::{Path, PathBuf},
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
};

use ::fjall::{
    AbstractTree, Database, Keyspace, KeyspaceCreateOptions, LsmError, PersistMode, UserValue,
    config::{BlockSizePolicy, CompressionPolicy, FilterPolicy, PartitioningPolicy},
};
use actd_kit::{
    actor::shell,
    disk::{Disk, RealDisk, Replacement, delete_slowly},
    sim,
};
use arc_swap::ArcSwapOption;
use bytes::Bytes;
use paced_writer::PacedWriter;
use quick_cache::{OptionsBuilder, Weighter, sync::Cache};

use super::{
    Error, Files, IndexWriter, Options, PieceStorage, REMEDY, RowVisitor, Space, access_error, damaged_error,
    pieces::Rows, sync_dir,
};

mod check;
mod paced_writer;
mod salvage;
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

pub struct FjallFiles {
    dir: PathBuf,
    id: String,
    db: Database,
    /// By [`Space`].
    keyspaces: [Keyspace; 2],
    /// Values of `Bucket::Key`. They never change, so entries need no invalidation.
    values: Option<Cache<Key, Bytes, ValueWeighter>>,
    applied_file: File,
    applied: AtomicU64,
    /// Keeps two threads from writing the saved index at the same time.
    index_lock: Mutex<()>,
    /// The error of the last read that has found damaged data.
    damage: ArcSwapOption<String>,
    /// The error after which this process must not write to the store again. See [`Self::change_list`].
    final_error: ArcSwapOption<String>,
}

impl FjallStorage {
    /// Creates an empty store in a new directory and syncs it.
    pub fn create(dir: &Path, options: &Options) -> Result<Self, Error> {
        fs::create_dir_all(dir.join("rows")).map_err(|e| access_error(dir, e))?;
        drop(open_engine(&dir.join("rows"), options)?);
        let (format, mut id) = (dir.join("format"), [0; 16]);
        let mut write = || {
            aws_lc_rs::rand::fill(&mut id).map_err(|_| io::Error::other("no random numbers"))?;
            let mut file = File::create_new(&format)?;
            writeln!(file, "{FORMAT_MAGIC}{FORMAT_VERSION}\n{:032x}", u128::from_le_bytes(id))?;
            file.sync_all()
        };
        write().map_err(|e| access_error(&format, e))?;
        let store = Self::open(dir, options)?;
        store.files.record_applied(0)?;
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
            values: value_cache(options.value_cache_bytes),
            applied_file,
            // Without this index, raft applies the entries again a little later.
            applied: read_applied(dir).into(),
            index_lock: Mutex::default(),
            damage: ArcSwapOption::empty(),
            final_error: ArcSwapOption::empty(),
        };
        Self::load(Arc::new(files), options)
    }

    /// Returns the error of a read that has found damaged data, if there was one.
    pub fn damage(&self) -> Option<String> {
        self.files.damage.load().as_deref().cloned()
    }

    /// Ends the process if a write has failed that must not be retried.
    pub(super) fn exit_after_final_error(&self) {
        let Some(error) = self.files.final_error.load_full() else { return };
        // The exit must not interrupt the engine's worker while it writes a list. A simulated exit would poison the locks.
        let lock_lists = || self.files.keyspaces.each_ref().map(|keyspace| keyspace.tree.get_version_history_lock());
        let _locks = sim::machine().is_none().then(lock_lists);
        tracing::error!(
            "{error}; the process exits, because a retry could destroy the store; check the disk, and restart"
        );
        shell::exit()
    }

    pub fn value_cache_bytes(&self) -> u64 {
        self.files.values.as_ref().map_or(0, Cache::weight)
    }

    /// Returns the memory for cached blocks of tables, and for changes that are not on disk yet.
    pub fn memory_bytes(&self) -> u64 {
        self.files.db.cache_size() + self.unwritten_bytes()
    }

    /// Blocks reads of pieces and queries for the disk usage until the returned guard is dropped.
    #[cfg(any(test, feature = "test-support"))]
    pub fn lock_engine(&self) -> impl Sized + '_ {
        self.files.keyspace(Space::Pieces).tree.get_version_history_lock()
    }
}

impl FjallFiles {
    fn keyspace(&self, space: Space) -> &Keyspace {
        &self.keyspaces[space as usize]
    }

    /// Returns the path of each table, and the number of its piece or manifest.
    fn tables(&self, space: Space) -> Vec<(u64, PathBuf)> {
        let version = self.keyspace(space).tree.current_version();
        let number = |key: &[u8]| key.first_chunk().map_or(0, |number| u64::from_be_bytes(*number));
        version.iter_tables().map(|table| (number(table.metadata.key_range.min()), table.path.to_path_buf())).collect()
    }

    fn read_error(&self, space: Space, number: u64, error: &::fjall::Error) -> Error {
        let tables = self.tables(space).into_iter().filter(|table| table.0 == number);
        let paths: Vec<_> = tables.map(|(_, path)| path.display().to_string()).collect();
        let text = format!("cannot read {}: {error}. If the disk works: {REMEDY}", paths.join(" or "));
        match error {
            ::fjall::Error::Storage(LsmError::Io(e)) if e.raw_os_error().is_some() => Error::Fatal(text),
            _ => {
                let way_out = ". Without an intact member or a backup, see `actdctl export --skip-damaged`";
                let text = if space == Space::Pieces { text + way_out } else { text };
                self.damage.store(Some(Arc::new(text.clone())));
                Error::Damaged(text)
            }
        }
    }

    /// Runs a step in which the engine writes a new list of tables, and then names it in the file `current`.
    ///
    /// If the step fails after that, the engine keeps the old list in memory. Its next step would use the same number
    /// again, and so truncate the list that `current` names. All further steps are then refused.
    fn change_list(&self, space: Space, step: impl FnOnce() -> ::fjall::Result<()>) -> Result<(), Error> {
        if let Some(error) = self.final_error.load().as_deref() {
            return Err(Error::Fatal(error.clone()));
        }
        // The engine's worker writes lists, too, and ends after an error. Only `persist` reports that.
        let Err(error) = self.db.persist(PersistMode::Buffer).and_then(|()| step()) else { return Ok(()) };
        let keyspace = self.keyspace(space);
        let text = format!("cannot write to {}: {error}", keyspace.path().display());
        // Read the disk first, so that a list that the worker writes meanwhile is known in memory.
        let on_disk = check::read_current(keyspace.path());
        if !on_disk.is_ok_and(|(number, _)| number <= keyspace.tree.current_version().id()) {
            self.final_error.store(Some(Arc::new(text.clone())));
        }
        Err(Error::Fatal(text))
    }
}

impl Files for FjallFiles {
    fn write(&self, space: Space, number: u64, rows: Rows<'_>) -> Result<(), Error> {
        self.change_list(space, || {
            let mut table = self.keyspace(space).start_ingestion()?;
            let mut engine_key = number.to_be_bytes().to_vec();
            for (key, value) in rows {
                engine_key.truncate(NUMBER_BYTES);
                engine_key.extend_from_slice(&key);
                table.write(&engine_key[..], &value[..])?;
            }
            table.finish()
        })
    }

    fn get(&self, number: u64, key: &[u8]) -> Result<Option<Bytes>, Error> {
        let key = Key::from(key);
        if let Some(value) = self.values.as_ref().and_then(|values| values.get(&key)) {
            return Ok(Some(value));
        }
        let found = self.keyspace(Space::Pieces).get([&number.to_be_bytes(), &key[..]].concat());
        let found = found.map_err(|e| self.read_error(Space::Pieces, number, &e))?.map(to_bytes);
        if let Some((values, value)) = self.values.as_ref().zip(found.as_ref()) {
            values.insert(key, value.clone());
        }
        Ok(found)
    }

    fn scan(&self, space: Space, number: u64, from: &[u8], visit: RowVisitor<'_>) -> Result<(), Error> {
        let range = [&number.to_be_bytes(), from].concat()..(number + 1).to_be_bytes().to_vec();
        for row in self.keyspace(space).range(range) {
            let (key, value) = row.into_inner().map_err(|e| self.read_error(space, number, &e))?;
            if !visit(&key[NUMBER_BYTES..], to_bytes(value)) {
                break;
            }
        }
        Ok(())
    }

    fn numbers(&self, space: Space) -> BTreeSet<u64> {
        self.tables(space).into_iter().map(|(number, _)| number).collect()
    }

    fn retain(&self, space: Space, numbers: &BTreeSet<u64>) -> Result<(), Error> {
        let (keyspace, existing) = (self.keyspace(space), Vec::from_iter(self.numbers(space)));
        let runs = existing.chunk_by(|a, b| numbers.contains(a) == numbers.contains(b));
        for run in runs.filter(|run| !numbers.contains(&run[0])) {
            let range = run[0].to_be_bytes()..(run[run.len() - 1] + 1).to_be_bytes();
            self.change_list(space, || Ok(keyspace.tree.drop_range(range)?))?;
        }
        // After a failed write, the engine's lists in memory and on disk may differ. A file stays if one of them names it.
        let mut listed: BTreeSet<_> = self.tables(space).into_iter().map(|(_, path)| path).collect();
        listed.extend(check::list_tables(keyspace.path())?.into_iter().map(|(path, _)| path));
        sync_dir(keyspace.path())?;
        let dir = keyspace.path().join("tables");
        for file in fs::read_dir(&dir).map_err(|e| access_error(&dir, e))?.flatten() {
            // The engine may delete the file at the same time.
            if !listed.contains(&file.path())
                && let Err(e) = delete_slowly(&file.path(), || fs::remove_file(file.path()))
                && e.kind() != io::ErrorKind::NotFound
            {
                return Err(access_error(&file.path(), e));
            }
        }
        Ok(())
    }

    fn cache(&self, rows: Vec<(Key, Bytes)>) {
        let Some(values) = &self.values else { return };
        rows.into_iter().for_each(|(key, value)| values.insert(key, value));
    }

    fn disk_bytes(&self) -> u64 {
        self.keyspaces.iter().map(Keyspace::disk_space).sum()
    }

    fn free_bytes(&self) -> u64 {
        RealDisk.free_bytes(&self.dir)
    }

    fn last_applied(&self) -> u64 {
        self.applied.load(Relaxed)
    }

    fn record_applied(&self, index: u64) -> Result<(), Error> {
        self.applied.store(index, Relaxed);
        let written = self.applied_file.write_all_at(&encode_applied(index), 0);
        written.map_err(|e| access_error(&self.dir.join(LAST_APPLIED_FILE), e))
    }

    fn sync_applied(&self) -> Result<(), Error> {
        self.applied_file.sync_data().map_err(|e| access_error(&self.dir.join(LAST_APPLIED_FILE), e))
    }

    fn save_index(&self, write: IndexWriter<'_>) -> io::Result<()> {
        let _lock = self.index_lock.lock().unwrap_or_else(PoisonError::into_inner);
        let path = self.dir.join(INDEX_FILE);
        let new = path.with_extension("new");
        let mut replacement = Replacement::begin(&RealDisk, &path, &new)?;
        replacement.write_all(self.id.as_bytes())?;
        write(&mut PacedWriter::new(&mut replacement, &self.applied))?;
        delete_slowly(&path, || replacement.finish_without_sync())
    }

    fn take_saved_index(&self) -> Option<Box<dyn Read>> {
        let (path, file) = (self.dir.join(INDEX_FILE), open_saved_index(&self.dir));
        // This also makes a running `save_index` fail.
        let _ = fs::remove_file(path.with_extension("new"));
        // The file can still be read after it was deleted.
        fs::remove_file(path).ok()?;
        Some(Box::new(file?))
    }
}

/// Opens the saved key index of the store in `dir`, unless another store has written it.
pub(super) fn open_saved_index(dir: &Path) -> Option<File> {
    let (id, mut file) = (check_format(dir).ok()?, File::open(dir.join(INDEX_FILE)).ok()?);
    let mut found = vec![0; id.len()];
    if file.read_exact(&mut found).is_err() || found != id.as_bytes() {
        tracing::warn!("ignoring {}: it does not belong to this store", dir.join(INDEX_FILE).display());
        return None;
    }
    Some(file)
}

/// Returns the index of the last entry that a member has applied to the store in `dir`. 0 if there is none, or it is unknown.
pub(super) fn read_applied(dir: &Path) -> u64 {
    let record = fs::read(dir.join(LAST_APPLIED_FILE)).unwrap_or_default();
    let applied = record.first_chunk().map(|index| u64::from_le_bytes(*index));
    applied.filter(|index| record == encode_applied(*index)).unwrap_or(0)
}

fn encode_applied(index: u64) -> [u8; 16] {
    (u128::from(crc32c::crc32c(&index.to_le_bytes())) << 64 | u128::from(index)).to_le_bytes()
}

/// Converts a value of the engine. Small values are copied, because a slice would keep its whole block in memory.
fn to_bytes(value: UserValue) -> Bytes {
    const LARGE_VALUE_BYTES: usize = 16 << 10;
    if value.len() < LARGE_VALUE_BYTES { Bytes::copy_from_slice(&value) } else { Bytes::from_owner(value) }
}

#[derive(Clone)]
struct ValueWeighter;

impl Weighter<Key, Bytes> for ValueWeighter {
    fn weight(&self, _: &Key, value: &Bytes) -> u64 {
        /// Estimated memory of the key, the slot in the hash table and allocation headers.
        const ENTRY_OVERHEAD_BYTES: u64 = 128;
        value.len() as u64 + ENTRY_OVERHEAD_BYTES
    }
}

fn value_cache(bytes: u64) -> Option<Cache<Key, Bytes, ValueWeighter>> {
    let mut options = OptionsBuilder::new();
    // A value that is larger than its shard is never cached, and a value can have up to 2 MiB. Half of the cache is for new
    // entries, because most rows are read soon after they were written.
    options.shards((bytes >> 22).clamp(1, 32) as usize).hot_allocation(0.5);
    let options = options.estimated_items_capacity(bytes as usize / 512).weight_capacity(bytes).build().ok()?;
    (bytes > 0).then(|| Cache::with_options(options, ValueWeighter, Default::default(), Default::default()))
}

fn open_engine(rows_dir: &Path, options: &Options) -> Result<(Database, [Keyspace; 2]), Error> {
    let keyspace_options = || {
        KeyspaceCreateOptions::default()
            // Tables do not overlap, so their key ranges already show which one can contain a key.
            .filter_policy(FilterPolicy::disabled())
            .expect_point_read_hits(true)
            .data_block_size_policy(BlockSizePolicy::all(4 << 10))
            .data_block_compression_policy(CompressionPolicy::disabled())
            .index_block_partitioning_policy(PartitioningPolicy::all(true))
    };
    let open = || -> ::fjall::Result<_> {
        let builder = Database::builder(rows_dir).cache_size(options.block_cache_bytes);
        let db = builder.max_cached_files(Some(options.open_tables)).worker_threads(1).open()?;
        let keyspaces = [db.keyspace("pieces", keyspace_options)?, db.keyspace("manifests", keyspace_options)?];
        Ok((db, keyspaces))
    };
    let dir = rows_dir.display();
    match catch_unwind(AssertUnwindSafe(open)) {
        Ok(Ok(opened)) => Ok(opened),
        Ok(Err(::fjall::Error::Locked)) => {
            Err(Error::Refused(format!("{dir} is locked: another process uses this store; stop that process first")))
        }
        // The engine's errors do not name the damaged file, and some damage makes it panic.
        failed => Err(match (check::find_damaged_table(rows_dir), failed) {
            (Some(table), _) => damaged_error(&table, "the table is damaged"),
            (None, Ok(Err(e))) => Error::Refused(format!("cannot open {dir}: {e}. If the disk works: {REMEDY}")),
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
        Err(_) => "this is not the format file of a store of actd".into(),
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
