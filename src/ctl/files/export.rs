//! The command `export`: converts the data directory of an actd member to a data directory for etcd.

use std::{
    fs::{self, DirBuilder, OpenOptions},
    io::Write,
    os::unix::fs::{DirBuilderExt, OpenOptionsExt},
    path::{Path, PathBuf},
};

use actd_cli::{Arguments, Command, Exit, Task, exit::write};
use actd_client::pb::raftpb;
use actd_replica::{
    snapshot::{export::Export, import, restore::write_snap, v2_member_tree},
    wal::{self, ReadLog, Wal},
};
use actd_store::{
    request::{LoggedRequest, Request},
    storage::{FjallStorage, Options, StoreDir, layout::has_store},
};
use clap::Args;

use super::salvage;

const HAS_V2_KEYS: &str = "it contains v2 keys, which newer versions of etcd cannot store. Copy them to the v3 API \
     with `actdctl migrate-v2`. Then copy all v3 keys to a new cluster with `actdctl make-mirror`, and export a member \
     of that cluster";

pub(crate) static EXPORT: Command = Command::new(
    "export <directory> --data-dir {data dir}",
    "Creates an etcd data directory from an actd data directory\n\nStop the member first. Then start etcd on the new \
     directory, with the same flags except --wal-dir.",
)
.local(|| Task::with_flags(export));

#[derive(Args)]
struct ExportFlags {
    /// data directory of the member
    data_dir: String,
    /// directory of the member's WAL, if it is outside of the data directory
    wal_dir: String,
    /// only if no member is intact: leave out damaged rows and log entries, and make a new cluster for actd or etcd
    skip_damaged: bool,
}

/// Suffix of the new directory's name until the directory is complete.
const INCOMPLETE_SUFFIX: &str = ".exporting";

async fn export(given: Arguments, flags: ExportFlags) -> Result<(), Exit> {
    let source_dir = &flags.data_dir;
    if given.args.len() != 1 || source_dir.is_empty() {
        return Err(Exit::bad_args("export needs the directory to create, and --data-dir"));
    }
    let target_dir = given.arg(0);
    let target_dir = target_dir.trim_end_matches('/');
    if Path::new(target_dir).exists() {
        return Err(Exit::bad_args(format!("{target_dir} already exists")));
    }
    let incomplete_dir = format!("{target_dir}{INCOMPLETE_SUFFIX}");
    let log_dir = match flags.wal_dir.as_str() {
        "" => Path::new(source_dir).join("member/wal"),
        dir => PathBuf::from(dir),
    };
    let result = StoppedMember::open(Path::new(source_dir), &log_dir).and_then(|source| {
        let _ = fs::remove_dir_all(&incomplete_dir);
        DirBuilder::new().recursive(true).mode(0o700).create(&incomplete_dir)?;
        let text = if flags.skip_damaged {
            let losses = salvage::build_data_dir(&source, Path::new(&incomplete_dir))?;
            format!("Exported the intact data of {source_dir} to {target_dir}\n{losses}")
        } else {
            build_data_dir(&source, Path::new(&incomplete_dir))?;
            format!("Exported {source_dir} to {target_dir}\n")
        };
        fs::rename(&incomplete_dir, target_dir)?;
        Ok(text)
    });
    match result {
        Ok(text) => write(text),
        Err(e) => {
            let _ = fs::remove_dir_all(&incomplete_dir);
            Err(Exit::failed(format!("cannot export {source_dir}: {e:#}")))
        }
    }
}

/// The store and the log of a member.
pub(super) struct StoppedMember {
    pub store: FjallStorage,
    /// A log that matches the store, or the description of its damage.
    pub log: Result<ReadLog, String>,
    pub log_options: wal::Options,
    /// After a crash, the member may have applied entries that neither its last checkpoint nor its commit index covers.
    pub last_applied: u64,
    /// Holds the lock of the data directory.
    _stores: StoreDir,
}

impl StoppedMember {
    fn open(data_dir: &Path, log_dir: &Path) -> anyhow::Result<Self> {
        anyhow::ensure!(has_store(&data_dir.join("member"))?, "it contains no actd store");
        let stores = StoreDir::open(data_dir)?;
        stores.check_current_is_not_lost()?;
        let log_options = wal::Options::new(log_dir);
        anyhow::ensure!(
            Wal::exists(log_options.disk.as_ref(), log_dir)?,
            "there is no write-ahead log in {}; specify the WAL directory with --wal-dir",
            log_dir.display()
        );
        let mut log = match ReadLog::new(log_options.clone()) {
            Err(e @ (wal::Error::Damaged { .. } | wal::Error::Incomplete { .. })) => Err(e.to_string()),
            log => Ok(log?),
        };
        // Opening the current store deletes all others, also one that the log already refers to.
        match &log {
            Ok(log) => import::finish_install(&stores, log.recovered().snapshot.index())?,
            Err(_) => anyhow::ensure!(
                stores.has_only_current()?,
                "its WAL is damaged, and does not show which store in member/store is valid; write the highest number \
                 among their names into the CURRENT file there, and move the other stores away"
            ),
        }
        let store = stores.open_current(&Options { value_cache_bytes: 0, ..Options::default() })?;
        let stored_index = Export::take(&store)?.index();
        let last_applied = store.last_applied().max(stored_index);
        if let Ok(wal::Recovered { snapshot, entries, .. }) = log.as_ref().map(ReadLog::recovered) {
            anyhow::ensure!(stored_index >= snapshot.index(), "its store is older than its WAL");
            if entries.last().map_or(snapshot.index(), raftpb::Entry::index) < last_applied {
                log = Err(format!(
                    "its WAL ends before entry {last_applied}, which it has applied. Without an intact member or a \
                     backup, see `actdctl export --skip-damaged`"
                ));
            }
        }
        Ok(Self { store, log, log_options, last_applied, _stores: stores })
    }
}

/// Converts `source` to the new directory `target_dir`.
fn build_data_dir(source: &StoppedMember, target_dir: &Path) -> anyhow::Result<()> {
    if let Err(damage) = &source.log {
        anyhow::bail!("{damage}");
    }
    let (snap_dir, log_dir) = (target_dir.join("member/snap"), target_dir.join("member/wal"));
    for dir in [&snap_dir, &log_dir] {
        DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
    }
    let export = Export::take(&source.store)?;
    write_database(&export, &snap_dir.join("db"))?;

    for segment in fs::read_dir(&source.log_options.dir)? {
        let segment = segment?;
        if segment.path().extension().is_some_and(|extension| extension == "wal") {
            fs::copy(segment.path(), log_dir.join(segment.file_name()))?;
        }
    }
    let (mut log, recovered) = Wal::open(wal::Options::new(&log_dir))?;
    let last_applied = source.last_applied;
    let mut newer = recovered.entries.iter().filter(|entry| entry.index() > export.index());
    let writes_v2_key = |entry: &raftpb::Entry| {
        let data = entry.data.clone().unwrap_or_default();
        actd_store::request::log_format::with_enough_stack(&data, || match LoggedRequest::decode(&data) {
            Ok(LoggedRequest { request: Request::V2(request), .. }) => !request.supported_by.is_empty(),
            _ => false,
        })
    };
    anyhow::ensure!(
        !newer.any(|entry| entry.r#type() == raftpb::EntryType::EntryNormal && writes_v2_key(entry)),
        HAS_V2_KEYS
    );
    if last_applied > recovered.hard_state.commit() {
        log.append(&[], Some(&raftpb::HardState { commit: Some(last_applied), ..recovered.hard_state }), true)?;
    }
    log.close()?;
    // Write a `.snap` file for the newest snapshot record in the log. etcd up to version 3.6 requires this file.
    let (index, term) = (recovered.snapshot.index(), recovered.snapshot.term());
    if index > 0 {
        let conf_state = Some(export.members().conf_state());
        let metadata = raftpb::SnapshotMetadata { conf_state, index: Some(index), term: Some(term) };
        let data = Some(v2_member_tree::encode(export.members()).into());
        write_snap(&snap_dir, &raftpb::Snapshot { data, metadata: Some(metadata) })?;
    }
    Ok(())
}

/// Writes and syncs a database file for etcd.
pub(crate) fn write_database(export: &Export, path: &Path) -> anyhow::Result<()> {
    anyhow::ensure!(!export.has_v2_keys()?, HAS_V2_KEYS);
    write_any_database(export, path)
}

/// Like [`write_database`], but also with keys of the v2 API, which only actd reads.
pub(super) fn write_any_database(export: &Export, path: &Path) -> anyhow::Result<()> {
    let mut database = OpenOptions::new().write(true).create_new(true).mode(0o600).open(path)?;
    // `measure` asks the callback whether the client is still connected. An export has no client, so the callback
    // always returns true.
    let layout = export.measure(&mut || true)?;
    export.send(&layout, &mut |chunk| Ok(database.write_all(&chunk)?))?;
    Ok(database.sync_all()?)
}
