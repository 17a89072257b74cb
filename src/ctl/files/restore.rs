//! The command `snapshot restore`: creates the data directory of a new cluster from a snapshot. Both etcd and actd can
//! start with this directory.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use actd_cli::{Arguments, Command, Exit, Task, exit::write, names::printable, split_list};
use actd_client::pb::record::KeyValue;
use actd_kit::go::Url;
use actd_replica::snapshot::{Error, bbolt::Reader, download, restore::build_member, rewrite::Changes};
use actd_store::{
    cluster::{bootstrap::InitialCluster, ids::hex},
    mvcc::{Revision, hash::LIMITS_KEY, store::SCHEDULED_COMPACT_KEY},
    storage::{
        Bucket,
        layout::{RESTORE_DIR, has_store},
    },
    stored_limits::Table,
};
use bytes::Bytes;
use clap::Args;
use prost::Message;
use serde_json::json;

use crate::files::{self, read_status, stat_error};

pub(crate) static RESTORE: Command = Command::new(
    "restore <filename> --data-dir {output dir} [options]",
    "Creates a data directory from a snapshot\n\nRun it once for each member of the new cluster, with the same list of \
     members and the same token.",
)
.local(|| Task::with_flags(restore));

#[derive(Args)]
struct RestoreFlags {
    /// directory to create (default: NAME.etcd)
    data_dir: String,
    /// directory for the write-ahead log (WAL), if outside of the data directory
    wal_dir: String,
    /// name of this member
    #[arg(default_value = "default")]
    name: String,
    /// all members of the new cluster: name=url,…
    #[arg(default_value = "default=http://localhost:2380")]
    initial_cluster: String,
    /// token that makes the new cluster's IDs unique
    #[arg(default_value = "etcd-cluster")]
    initial_cluster_token: String,
    /// this member's peer URLs in --initial-cluster
    #[arg(default_value = "http://localhost:2380")]
    initial_advertise_peer_urls: String,
    /// accept a file without a valid digest, such as a copied database
    skip_hash_check: bool,
    /// add this to the revision, so that it is higher than any that clients have seen
    bump_revision: u64,
    /// make clients discard cached data; required with --bump-revision
    mark_compacted: bool,
    /// no effect
    #[arg(default_value = "10737418240")]
    initial_memory_map_size: u64,
}

/// The checked settings of a restore.
struct RestorePlan {
    /// Path of the snapshot file.
    snapshot: String,
    data_dir: PathBuf,
    /// Directory for the log. Empty if the log belongs in the data directory.
    wal_dir: PathBuf,
    name: String,
    cluster: InitialCluster,
    token: String,
    /// Number that is added to the revision of the snapshot.
    revision_bump: i64,
}

fn plan(given: &Arguments, flags: &RestoreFlags) -> Result<RestorePlan, Exit> {
    given.expect_args(1, "snapshot restore requires exactly one argument")?;
    let revision_bump =
        i64::try_from(flags.bump_revision).map_err(|_| Exit::bad_args("--bump-revision is too large"))?;
    if (revision_bump > 0) != flags.mark_compacted {
        let text = if revision_bump > 0 {
            "--mark-compacted required if --revision-bump > 0"
        } else {
            "--mark-compacted disallowed if --revision-bump is 0"
        };
        return Err(Exit::bad_args(text));
    }
    let name = flags.name.clone();
    let parse = |text: &str| Url::parse(text).map(|url| url.to_string());
    let cluster = InitialCluster::parse(&flags.initial_cluster).map_err(|e| Exit::failed(e.to_string()))?;
    if !cluster.has_member(&name) {
        let text = format!("couldn't find local name {name:?} in the initial cluster configuration");
        return Err(Exit::failed(text));
    }
    let advertised =
        split_list(&flags.initial_advertise_peer_urls).iter().map(|url| parse(url)).collect::<Result<Vec<_>, _>>();
    let advertised = advertised.map_err(Exit::failed)?;
    cluster.check_advertised_urls(&name, &advertised, str::to_owned).map_err(|e| Exit::failed(e.to_string()))?;
    let data_dir = match flags.data_dir.as_str() {
        "" => PathBuf::from(format!("{name}.etcd")),
        dir => PathBuf::from(dir),
    };
    check_is_free(&data_dir)?;
    let wal_dir = &flags.wal_dir;
    if !wal_dir.is_empty() && Path::new(wal_dir).exists() {
        return Err(Exit::failed(format!("wal-dir {wal_dir:?} exists")));
    }
    let (snapshot, token) = (given.arg(0), flags.initial_cluster_token.clone());
    Ok(RestorePlan { snapshot, data_dir, wal_dir: PathBuf::from(wal_dir), name, cluster, token, revision_bump })
}

/// Checks that a data directory is empty or does not exist.
pub(crate) fn check_is_free(data_dir: &Path) -> Result<(), Exit> {
    let is_free = match fs::read_dir(data_dir) {
        // Files of an interrupted restore are ignored and overwritten.
        Ok(mut entries) => entries.all(|entry| entry.is_ok_and(|entry| entry.file_name() == RESTORE_DIR)),
        Err(e) => e.kind() == io::ErrorKind::NotFound,
    };
    if is_free {
        Ok(())
    } else {
        Err(Exit::failed(format!("data-dir {:?} not empty or could not be read", data_dir.display().to_string())))
    }
}

/// Refuses the file `member/snap/db` of a member that has imported it, because actd never updates this file.
fn check_is_not_outdated(path: &str) -> Result<(), Exit> {
    let is_imported = |file: PathBuf| {
        file.ends_with("snap/db") && file.ancestors().nth(2).is_some_and(|dir| has_store(dir).unwrap_or(false))
    };
    // A symbolic link may lead into the data directory, or out of it.
    if [fs::canonicalize(path), std::path::absolute(path)].into_iter().flatten().any(is_imported) {
        return Err(Exit::failed(format!(
            "cannot restore {path}: it is missing all writes since actd first started on this data directory; they are \
             in member/store. Get the current data with `actdctl snapshot save`, or with `actdctl export` if the \
             member is stopped. If you want the old data, copy the file elsewhere: such a copy is accepted"
        )));
    }
    Ok(())
}

async fn restore(given: Arguments, flags: RestoreFlags) -> Result<(), Exit> {
    let plan = plan(&given, &flags)?;
    let path = &plan.snapshot;
    fs::metadata(path).map_err(|e| Exit::failed(stat_error(path, &e)))?;
    check_is_not_outdated(path)?;
    let file = files::open_database(path).map_err(|e| Exit::failed(format!("{path}: {e}")))?;
    if !flags.skip_hash_check {
        match download::verify_digest(&*file) {
            Ok(true) => {}
            Ok(false) => return Err(Exit::failed("snapshot missing hash but --skip-hash-check=false")),
            Err(e @ Error::Digest { .. }) => return Err(Exit::failed(e.to_string())),
            Err(e) => return Err(Exit::failed(format!("{path}: {e}"))),
        }
    }
    let result = build(&plan);
    if result.is_err() {
        let _ = fs::remove_dir_all(plan.data_dir.join(RESTORE_DIR));
        // This call removes the data directory only if it is empty.
        let _ = fs::remove_dir(&plan.data_dir);
        if !plan.wal_dir.as_os_str().is_empty() {
            let _ = fs::remove_dir_all(&plan.wal_dir);
        }
    }
    let limits = result.map_err(|e| Exit::failed(format!("cannot restore {path}: {e:#}")))?;
    if given.tool == "etcdutl" {
        print_log_lines(&plan);
        return Ok(());
    }
    write(summary(&plan) + &limits)
}

/// Returns a text that says what was restored, and what to do next.
fn summary(plan: &RestorePlan) -> String {
    let RestorePlan { snapshot, data_dir, wal_dir, name, cluster, .. } = plan;
    let mut text = format!("Restored {snapshot} to the data directory {} of member {name}.\n", data_dir.display());
    let others: Vec<&str> = cluster.names().filter(|other| other != name).collect();
    if !others.is_empty() {
        text += &format!(
            "Restore the same file for the other members, too, with the same --initial-cluster and \
             --initial-cluster-token: {}.\n",
            others.join(", ")
        );
    }
    text +=
        &format!("Then start the member, with its usual --listen-… and --advertise-… flags:\n\n  actd --name={name}");
    text += &format!(" --data-dir={}", data_dir.display());
    if !wal_dir.as_os_str().is_empty() {
        text += &format!(" --wal-dir={}", wal_dir.display());
    }
    text + "\n"
}

/// Prints the log lines that etcdutl writes and that scripts may search for.
fn print_log_lines(plan: &RestorePlan) {
    let now = time::OffsetDateTime::now_utc().replace_nanosecond(0).unwrap_or(time::OffsetDateTime::UNIX_EPOCH);
    let now = now.format(&time::format_description::well_known::Rfc3339).unwrap_or_default();
    let line = |message: &str, fields: serde_json::Value| eprintln!("{now}\tinfo\t{message}\t{fields}");
    let new_cluster = plan.cluster.new_cluster(&plan.token);
    for member in &new_cluster.members {
        let (cluster, id) = (hex(new_cluster.cluster_id), hex(member.id));
        line(
            "added member",
            json!({ "cluster-id": cluster, "added-peer-id": id, "added-peer-peer-urls": member.peer_urls }),
        );
    }
    line("restored snapshot", json!({ "path": plan.snapshot, "data-dir": plan.data_dir }));
}

/// Removes the trials from the row with the limits, because a restored cluster does not continue them. Returns a text
/// with the other limits.
pub(crate) fn keep_lasting_limits(row: &mut Bytes) -> anyhow::Result<String> {
    let mut table = Table::decode(row)?;
    table.end_trials(|_| true);
    *row = table.encode().into();
    let mut text = String::new();
    for (setting, value) in table.records.iter().filter_map(|record| Some((&record.setting, record.value?))) {
        text += &format!("  {} {} {}={}\n", setting.kind, printable(&setting.name), setting.key, setting.format(value));
    }
    Ok(if text.is_empty() {
        text
    } else {
        format!("\nThe cluster has these limits; `actdctl limit` changes them:\n\n{text}")
    })
}

/// Returns a text with the restored limits.
fn build(plan: &RestorePlan) -> anyhow::Result<String> {
    let mut changes = Changes::new();
    let limits = end_trials(&plan.snapshot, &mut changes)?;
    if plan.revision_bump > 0 {
        raise_revision(read_status(&plan.snapshot)?.revision + plan.revision_bump, &mut changes);
    }
    let member = (&plan.cluster.new_cluster(&plan.token), plan.name.as_str());
    build_member(&plan.snapshot, changes, member, &plan.data_dir, &plan.wal_dir).map(|()| limits)
}

/// Applies [`keep_lasting_limits`] to the database file `snapshot`, and returns its text.
pub(super) fn end_trials(snapshot: &str, changes: &mut Changes) -> anyhow::Result<String> {
    let meta = Bucket::Meta.name();
    let Some(mut row) = Reader::open(files::open_database(snapshot)?)?.get(meta.as_bytes(), LIMITS_KEY)? else {
        return Ok(String::new());
    };
    let limits = keep_lasting_limits(&mut row)?;
    changes.entry(meta).or_default().rows.insert(Bytes::from_static(LIMITS_KEY), Some(row));
    Ok(limits)
}

/// Raises the current revision by adding an empty row with the higher one. Marks all older revisions as compacted, so
/// that clients must discard their cached data.
pub(super) fn raise_revision(revision: i64, changes: &mut Changes) {
    let newest = Bytes::from(Revision::new(revision, 0).to_row_key(false));
    let meta = changes.entry(Bucket::Meta.name()).or_default();
    meta.rows.insert(Bytes::from_static(SCHEDULED_COMPACT_KEY), Some(newest.clone()));
    let placeholder = Bytes::from(KeyValue::default().encode_to_vec());
    changes.entry(Bucket::Key.name()).or_default().rows.insert(newest, Some(placeholder));
}
