//! Commands for the files of stopped members: `snapshot status`, `hashkv`, `defrag --data-dir` and `migrate`.

pub(crate) mod export;
pub(crate) mod restore;
mod salvage;
pub(crate) mod save;

use std::{
    collections::HashSet,
    fs::{self, File},
    io::{self, Write},
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, Instant},
};

use actd_cli::{Arguments, Command, Exit, Task, exit::write, go};
use actd_client::pb::record::KeyValue;
use actd_kit::{
    disk::{RealDisk, Replacement},
    go::GoDuration,
};
use actd_replica::snapshot::{
    Error,
    bbolt::{Reader, Source, Visitor},
    export::STORAGE_VERSION,
    import,
    rewrite::{Changes, rewrite},
};
use actd_store::{
    apply,
    cluster::version::ETCD_VERSION,
    mvcc::{Revision, hash},
    storage::{Bucket, MemStorage, Storage},
};
use bytes::Bytes;
use clap::Args;
use rustix::fs::{FlockOperation, flock};

use crate::{
    output::{Format, FormatFlag},
    table,
};

/// The global flags of `etcdutl`.
#[derive(Args)]
pub(crate) struct EtcdutlFlags {
    /// how long to wait while another process uses the database (0: no limit)
    #[arg(default_value = "10s")]
    timeout: GoDuration,
    #[command(flatten)]
    format: FormatFlag,
}

/// The command `snapshot` of `etcdutl`. The command with the same name in `etcdctl` is in the module `save`.
pub(crate) static ETCDUTL_SNAPSHOT: Command =
    Command::new("snapshot", "Checks and restores snapshots").group(&[&restore::RESTORE, &STATUS]);

pub(crate) static STATUS: Command = Command::new(
    "status <filename>",
    "Checks a snapshot, and shows its hash, revision, number of keys, size and version",
)
.local(|| Task::with_flags(status));

pub(crate) static HASHKV: Command = Command::new(
    "hashkv <filename>",
    "Prints the hash of the keys in a snapshot, to compare with a member at the same revision",
)
.local(|| Task::with_flags(hash_kv));

#[derive(Args)]
struct HashKvFlags {
    /// newest revision to include (0: the last one)
    rev: i64,
    #[command(flatten)]
    format: FormatFlag,
}

pub(crate) static DEFRAG: Command =
    Command::new("defrag --data-dir {data dir}", "Rewrites the database of an etcd member without its unused pages")
        .local(|| Task::with_flags(defragment));

#[derive(Args)]
struct DefragFlags {
    /// data directory of the member, which must be stopped
    data_dir: String,
    #[command(flatten)]
    global: EtcdutlFlags,
}

pub(crate) static MIGRATE: Command = Command::new(
    "migrate --data-dir {data dir} --target-version {X.Y}",
    "Changes the format of a database for another version of etcd",
)
.local(|| Task::with_flags(migrate));

#[derive(Args)]
struct MigrateFlags {
    /// data directory of the member, which must be stopped
    data_dir: String,
    /// version of etcd that will use the data, as X.Y
    target_version: String,
    /// write the target version even if it is unknown or the member has no write-ahead log
    force: bool,
    #[command(flatten)]
    global: EtcdutlFlags,
}

/// Formats a file error like Go's `os.Stat`.
pub(crate) fn stat_error(path: &str, error: &io::Error) -> String {
    match error.kind() {
        io::ErrorKind::NotFound => format!("stat {path}: no such file or directory"),
        _ => format!("stat {path}: {error}"),
    }
}

pub(crate) fn open_database(path: &str) -> Result<Box<dyn Source>, Error> {
    Ok(Box::new(File::open(path)?))
}

/// The status of a database file, as the command `snapshot status` prints it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Status {
    pub hash: u32,
    pub revision: i64,
    /// Number of keys.
    pub keys: usize,
    /// Size of the file.
    pub bytes: u64,
    /// Version of the storage format. Empty for version 3.5.
    pub version: String,
}

/// Computes the status of a database while its rows are read.
#[derive(Default)]
struct StatusBuilder {
    status: Status,
    /// Name of the bucket that is being read.
    bucket: Vec<u8>,
    keys: HashSet<Bytes>,
}

impl StatusBuilder {
    fn add_to_hash(&mut self, bytes: &[u8]) {
        self.status.hash = crc32c::crc32c_append(self.status.hash, bytes);
    }
}

impl Visitor for StatusBuilder {
    fn on_bucket(&mut self, name: &[u8]) -> Result<(), Error> {
        self.add_to_hash(name);
        self.bucket = name.to_vec();
        Ok(())
    }

    fn on_row(&mut self, key: Bytes, value: Bytes) -> Result<(), Error> {
        self.add_to_hash(&key);
        self.add_to_hash(&value);
        match &self.bucket[..] {
            b"key" => {
                let (revision, is_tombstone) = Revision::from_row_key(&key)
                    .ok_or_else(|| Error::Damaged(format!("invalid row in the bucket \"key\": {key:02x?}")))?;
                self.status.revision = revision.main;
                let kv = <KeyValue as prost::Message>::decode(value).map_err(|e| Error::Damaged(e.to_string()))?;
                if is_tombstone {
                    self.keys.remove(&kv.key);
                } else {
                    // Copy the key. A reference would keep the whole page of the database in memory.
                    self.keys.insert(Bytes::copy_from_slice(&kv.key));
                }
            }
            b"meta" if key == "storageVersion" => self.status.version = String::from_utf8_lossy(&value).into_owned(),
            _ => {}
        }
        Ok(())
    }
}

/// Reads a whole database, checks its format, and returns its status.
pub(crate) fn read_status(path: &str) -> Result<Status, Error> {
    let reader = Reader::open(open_database(path)?)?;
    let (bytes, mut builder) = (reader.file_len(), StatusBuilder::default());
    reader.read(&mut builder)?;
    Ok(Status { keys: builder.keys.len(), bytes, ..builder.status })
}

async fn status(given: Arguments, format: FormatFlag) -> Result<(), Exit> {
    given.expect_args(1, "snapshot status requires exactly one argument")?;
    let (path, format) = (given.arg(0), format.parse()?);
    fs::metadata(&path).map_err(|e| Exit::failed(stat_error(&path, &e)))?;
    let Status { hash, revision, keys, bytes, version } =
        read_status(&path).map_err(|e| Exit::failed(format!("{path}: {e}")))?;
    let row =
        vec![format!("{hash:x}"), revision.to_string(), keys.to_string(), go::format_size(bytes), version.clone()];
    let text = match format {
        Format::Simple => row.join(", ") + "\n",
        Format::Table => table::render(&["hash", "revision", "total keys", "total size", "version"], &[row]),
        Format::Json => format!(
            "{{\"hash\":{hash},\"revision\":{revision},\"totalKey\":{keys},\"totalSize\":{bytes},\"version\":\"{version}\"}}\n"
        ),
        Format::Fields => format!(
            "\"Hash\" : {hash}\n\"Revision\" : {revision}\n\"Keys\" : {keys}\n\"Size\" : {bytes}\n\"Version\" : {version}\n"
        ),
        Format::Protobuf => return Err(format.unsupported()),
    };
    write(text)
}

/// Loads the state in a store, without the flags of its member.
fn open_applier(storage: Arc<dyn Storage>) -> anyhow::Result<apply::Applier> {
    let settings = apply::Settings {
        member_id: 1,
        release: ETCD_VERSION.parse()?,
        min_lease_ttl: 1,
        max_learners: usize::MAX,
        persist_lease_checkpoints: false,
        quota_bytes: None,
    };
    Ok(apply::Applier::open(storage, settings)?)
}

/// Handles `hashkv`. Imports the database into memory to compute the hash, so the file is not changed.
async fn hash_kv(given: Arguments, flags: HashKvFlags) -> Result<(), Exit> {
    if given.args.len() != 1 {
        return Err(Exit::failed(format!("accepts 1 arg(s), received {}", given.args.len())));
    }
    let (path, format) = (given.arg(0), flags.format.parse()?);
    fs::metadata(&path).map_err(|e| Exit::failed(stat_error(&path, &e)))?;
    let failed = |e: &dyn std::fmt::Display| Exit::failed(format!("{path}: {e}"));
    let storage = Arc::new(MemStorage::new());
    import::fill_store(open_database(&path).map_err(|e| failed(&e))?, &*storage, None).map_err(|e| failed(&e))?;
    let core = open_applier(storage.clone()).map_err(|e| failed(&e))?;
    let found =
        hash::compute_hash_kv(&core.view().kv, &*storage, flags.rev).map_err(|e| Exit::failed(e.to_string()))?;
    let hash::HashKv { hash, hash_revision, compact_revision } = found;
    let row = vec![hash.to_string(), hash_revision.to_string(), compact_revision.to_string()];
    let text = match format {
        Format::Simple => row.join(", ") + "\n",
        Format::Table => table::render(&["hash", "hash revision", "compact revision"], &[row]),
        Format::Json => {
            format!("{{\"hash\":{hash},\"hashRevision\":{hash_revision},\"compactRevision\":{compact_revision}}}\n")
        }
        Format::Fields => {
            format!(
                "\"Hash\" : {hash}\n\"Hash revision\" : {hash_revision}\n\"Compact revision\" : {compact_revision}\n"
            )
        }
        Format::Protobuf => return Err(format.unsupported()),
    };
    write(text)
}

/// Locks the database of an etcd member with the same lock as etcd. Waits up to `timeout` (0: without limit) while
/// another process uses the database.
async fn lock_database(path: &Path, timeout: Duration) -> Result<File, String> {
    let file = File::open(path).map_err(|e| stat_error(&path.to_string_lossy(), &e))?;
    let began = Instant::now();
    while flock(&file, FlockOperation::NonBlockingLockExclusive).is_err() {
        if !timeout.is_zero() && began.elapsed() > timeout {
            return Err(format!("{} is in use by another process; stop the member first", path.display()));
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    Ok(file)
}

async fn defragment(_: Arguments, flags: DefragFlags) -> Result<(), Exit> {
    let dir = &flags.data_dir;
    if dir.is_empty() {
        return Err(Exit::failed("required flag(s) \"data-dir\" not set"));
    }
    let failed = |e: &dyn std::fmt::Display| Exit::failed(format!("Failed to defragment etcd data[{dir}] ({e})"));
    let path = PathBuf::from(dir).join("member/snap/db");
    let lock = lock_database(&path, flags.global.timeout.to_std()).await.map_err(|e| failed(&e))?;
    let result = replace_database(&path, &Changes::new());
    drop(lock);
    result.map_err(|e| failed(&e))
}

/// Replaces a database with a copy that has the given changes.
fn replace_database(path: &Path, changes: &Changes) -> Result<(), Error> {
    let copy = path.with_extension("new");
    let mut replacement = Replacement::begin(&RealDisk, path, &copy)?;
    let source = path.to_string_lossy();
    rewrite(&|| open_database(&source), changes, &mut |chunk| Ok(replacement.write_all(&chunk)?))?;
    Ok(replacement.finish()?)
}

/// The versions of etcd whose database formats are known, oldest first. The formats differ only in the row with the
/// version number, which databases of version 3.5 do not have.
const FORMAT_VERSIONS: [&str; 3] = ["3.5.0", "3.6.0", "3.7.0"];

async fn migrate(_: Arguments, flags: MigrateFlags) -> Result<(), Exit> {
    let (dir, target) = (&flags.data_dir, &flags.target_version);
    let missing: Vec<_> = [("data-dir", dir), ("target-version", target)]
        .into_iter()
        .filter(|(_, value)| value.is_empty())
        .map(|(name, _)| format!("{name:?}"))
        .collect();
    if !missing.is_empty() {
        return Err(Exit::failed(format!("required flag(s) {} not set", missing.join(", "))));
    }
    let numbers: Vec<Option<u32>> = target.split('.').map(|number| number.parse().ok()).collect();
    let [Some(major), Some(minor)] = numbers[..] else {
        return Err(Exit::bad_args(format!("wrong target version format, expected \"X.Y\", got {target:?}")));
    };
    if (major, minor) < (3, 5) {
        return Err(Exit::bad_args(format!("target version {target:?} not supported. Minimal \"3.5\"")));
    }
    let (version, is_forced) = (format!("{major}.{minor}.0"), flags.force);
    if !FORMAT_VERSIONS.contains(&&*version) && !is_forced {
        return Err(Exit::failed(format!("cannot create migration plan: version {version:?} is not supported")));
    }
    let path = PathBuf::from(dir).join("member/snap/db");
    let lock = lock_database(&path, flags.global.timeout.to_std()).await.map_err(Exit::failed)?;
    let has_log = fs::read_dir(PathBuf::from(dir).join("member/wal")).is_ok_and(|mut log| log.next().is_some());
    if !has_log && !is_forced {
        return Err(Exit::failed(format!("{dir} has no write-ahead log")));
    }
    let stored_version = (version != FORMAT_VERSIONS[0]).then(|| Bytes::from(version));
    let mut changes = Changes::new();
    changes.entry(Bucket::Meta.name()).or_default().rows.insert(Bytes::from_static(STORAGE_VERSION), stored_version);
    let result = replace_database(&path, &changes);
    drop(lock);
    result.map_err(|e| Exit::failed(format!("{}: {e}", path.display())))
}
