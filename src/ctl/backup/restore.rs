//! The command `restore`: creates the data directories of a new cluster from the continuous backup.

use std::{
    fs::{self, DirBuilder, File},
    os::unix::fs::DirBuilderExt,
    path::{Path, PathBuf},
    sync::Arc,
};

use actd_cli::{Arguments, Command, Exit, Task, exit::write};
use actd_replica::{
    backup::{
        self,
        catalog::{Goal, Plan},
        current_second, format_second,
        replay::{Interruption, Replayed, replay},
        target::Target,
    },
    snapshot::{
        export::{CONSISTENT_INDEX, Export, TERM},
        restore,
    },
};
use actd_store::{
    cluster::bootstrap::{InitialCluster, NewCluster},
    lease::Leases,
    mvcc::{
        self, Revision,
        hash::LIMITS_KEY,
        store::{FINISHED_COMPACT_KEY, SCHEDULED_COMPACT_KEY},
    },
    storage::{Backlog, Bucket, FjallStorage, Options, Storage, StoreDir, WriteBatch, layout::RESTORE_DIR},
};
use bytes::Bytes;
use clap::Args;

use super::times::{self, past_second};
use crate::{
    backup::{Backup, FromFlags, blocking},
    connect::Call,
    files::{
        export::write_database,
        restore::{check_is_free, keep_lasting_limits},
    },
};

pub(crate) static RESTORE: Command = Command::new(
    "restore --from URL [--at TIME]",
    "Creates a new cluster's data directories from the backup (point-in-time restore)\n\n\
     Examples:\n  \
     actdctl restore --from s3://bucket/etcd --at '2026-12-23 12:03:07'\n  \
     actdctl restore --from file:///backup --initial-cluster a=http://10.0.0.1:2380,b=http://10.0.0.2:2380,…\n\n\
     To restore on each machine separately, add --name, and use the same --at and --initial-cluster-token on all of \
     them.",
)
.remote(|| Task::with_flags(restore));

#[derive(Args)]
struct RestoreFlags {
    #[command(flatten)]
    backup: FromFlags,
    /// point in time to restore, such as '2026-12-23 12:03:07' or '10m ago' (default: the newest state)
    at: Option<String>,
    /// revision to restore
    revision: Option<i64>,
    /// all members of the new cluster: name=url,… (default: one on localhost)
    initial_cluster: String,
    /// create the directory of this member only
    name: String,
    /// directory to create for one member (default: NAME.etcd), or the parent directory for several members
    data_dir: String,
    /// token that makes the new cluster's IDs unique (default: a new one)
    initial_cluster_token: Option<String>,
    /// actd, or etcd to create directories that etcd can also use
    #[arg(default_value = "actd")]
    format: String,
    /// add this to the revision and compact all older ones, so that clients discard cached data; Kubernetes needs this
    bump_revision: u64,
}

/// Number of rows that are committed together, and of keys in one step of a compaction.
const BATCH_ROWS: usize = 10_000;

/// The checked flags.
struct Settings {
    goal: Goal,
    cluster: InitialCluster,
    token: String,
    /// The names and data directories of the members to create.
    members: Vec<(String, PathBuf)>,
    /// Whether other members are restored by other commands.
    is_one_of_several: bool,
    is_for_etcd: bool,
    revision_bump: i64,
}

fn settings(given: &Arguments, flags: &RestoreFlags) -> Result<Settings, Exit> {
    given.expect_args(0, "restore takes no arguments; use --from=URL, or `actdctl snapshot restore` for a file")?;
    let goal = match (&flags.at, flags.revision) {
        (Some(_), Some(_)) => return Err(Exit::bad_args("choose either --at or --revision")),
        (Some(at), None) => Goal::Second(past_second("at", at)?),
        (None, Some(revision)) => Goal::Revision(revision),
        (None, None) => Goal::Newest,
    };
    let is_for_etcd = match flags.format.as_str() {
        format @ ("actd" | "etcd") => format == "etcd",
        other => return Err(Exit::bad_args(format!("--format must be actd or etcd, not {other:?}"))),
    };
    let name = Some(flags.name.as_str()).filter(|name| !name.is_empty());
    let listed = match flags.initial_cluster.as_str() {
        "" => format!("{}=http://localhost:2380", name.unwrap_or("default")),
        listed => listed.to_owned(),
    };
    let cluster =
        InitialCluster::parse(&listed).map_err(|e| Exit::bad_args(format!("--initial-cluster is invalid: {e}")))?;
    if cluster.has_duplicate_url() {
        return Err(Exit::bad_args("--initial-cluster contains a URL twice"));
    }
    let names: Vec<&str> = cluster.names().filter(|listed| name.is_none_or(|name| name == *listed)).collect();
    if names.is_empty() {
        return Err(Exit::bad_args(format!("--initial-cluster has no member {}", flags.name)));
    }
    // Members that begin with different data would never notice it.
    let is_one_of_several = names.len() < cluster.names().count();
    let is_fixed = flags.revision.is_some() || flags.at.as_deref().is_some_and(times::is_same_everywhere);
    if is_one_of_several && !(is_fixed && flags.initial_cluster_token.is_some()) {
        return Err(Exit::bad_args(
            "all members must get the same data and IDs, so --name needs --initial-cluster-token, and --revision or --at \
             with a time zone, as in 2026-12-23T12:03:07Z",
        ));
    }
    let members = names.iter().map(|name| {
        let dir = match flags.data_dir.as_str() {
            dir if names.len() == 1 && !dir.is_empty() => PathBuf::from(dir),
            parent => Path::new(parent).join(format!("{name}.etcd")),
        };
        check_is_free(&dir).map(|()| ((*name).to_owned(), dir))
    });
    let members = members.collect::<Result<_, _>>()?;
    // With a new token, the restored cluster ignores members of the old one that come back.
    let token = match flags.initial_cluster_token.as_deref().unwrap_or_default() {
        "" => format!("restored-{}-{}", current_second(), std::process::id()),
        token => token.to_owned(),
    };
    let revision_bump = i64::try_from(flags.bump_revision).ok().filter(|bump| *bump <= i64::MAX / 2);
    let revision_bump = revision_bump.ok_or_else(|| Exit::bad_args("--bump-revision is too large"))?;
    Ok(Settings { goal, cluster, token, members, is_one_of_several, is_for_etcd, revision_bump })
}

async fn restore(call: Call, flags: RestoreFlags) -> Result<(), Exit> {
    let settings = settings(&call.given, &flags)?;
    let mut backup = flags.backup.open(&call).await?;
    let result = create_members(&settings, &mut backup);
    for (_, dir) in &settings.members {
        let _ = fs::remove_dir_all(dir.join(RESTORE_DIR));
        // This removes the data directory only if it is empty.
        let _ = fs::remove_dir(dir);
    }
    let Restored { plan, revision, limits } = result?;
    let time = format_second(plan.second);
    let mut text = match settings.goal {
        Goal::Revision(_) => format!("Restored revision {revision} (written at about {time}) from {}.\n", backup.url),
        _ => format!("Restored {time} (revision {revision}) from {}.\n", backup.url),
    };
    if plan.goal != settings.goal {
        text += "The backup ends at this time.\n";
    }
    text += "Start each member with its usual --listen-* and --advertise-* flags, and:\n\n";
    for (name, dir) in &settings.members {
        text += &format!("  --name={name} --data-dir={}\n", dir.display());
    }
    write(text + &limits)
}

struct Restored {
    /// The plan that was read.
    plan: Plan,
    /// The revision in the backup.
    revision: i64,
    /// A text with the restored limits.
    limits: String,
}

/// The store of the first member, when it has only the rows of keys.
struct LoadedKeys {
    stores: StoreDir,
    store: Arc<FjallStorage>,
    replayed: Replayed,
}

fn create_members(settings: &Settings, backup: &mut Backup) -> Result<Restored, Exit> {
    let new_cluster = settings.cluster.new_cluster(&settings.token);
    let temp_dirs: Vec<_> = settings.members.iter().map(|(_, dir)| dir.join(RESTORE_DIR)).collect();
    // This directory blocks a start, so that unfinished members cannot form an empty cluster after an interruption.
    for temp_dir in &temp_dirs {
        let created = DirBuilder::new().recursive(true).mode(0o700).create(temp_dir);
        created.map_err(|e| Exit::failed(format!("cannot create {}: {e}", temp_dir.display())))?;
    }
    let store_name = new_cluster.entries().len().to_string();
    let (plan, loaded) = backup.read(settings.goal, |target, plan, on_progress| {
        if settings.is_one_of_several && plan.goal != settings.goal {
            let end = format_second(plan.second);
            let revision = plan.objects.last().map_or(0, |last| last.to.revision);
            let text = format!("the backup ends at {end}; use --revision={revision} for all members");
            return Err(backup::Error::Failed(text));
        }
        let _ = fs::remove_dir_all(temp_dirs[0].join("member"));
        let stores = StoreDir::open(&temp_dirs[0])?;
        let store = stores.create_incomplete(&store_name, &Options { value_cache_bytes: 0, ..Options::default() })?;
        let replayed = load_keys(&store, target, plan, on_progress)?;
        Ok(LoadedKeys { stores, store: Arc::new(store), replayed })
    })?;
    let LoadedKeys { stores, store, mut replayed } = loaded;
    match replayed.interruption {
        // A deleted user or permission must not come back.
        Some(Interruption { has_changed_users: true, revision_before: before, revision_after: after, .. }) => {
            let earlier =
                if before < after { format!(", or --revision={before} from before it") } else { String::new() };
            return Err(Exit::failed(format!(
                "cannot restore this state: the backup was interrupted then, and users or roles changed at an unknown \
                 time during the interruption; restore --revision={after} from after it{earlier}"
            )));
        }
        Some(Interruption { has_changed_leases: true, .. }) => {
            eprintln!(
                "Warning: the backup was interrupted at this time, so leases, v2 keys and limits are from before the interruption"
            );
        }
        _ => {}
    }
    let revision = replayed.revision;
    let finish = || {
        let limits = replayed.rows.get_mut(&(Bucket::Meta, Bytes::from_static(LIMITS_KEY)));
        let limits = limits.map(keep_lasting_limits).transpose()?.unwrap_or_default();
        add_other_rows(&store, replayed, &new_cluster, settings.revision_bump)?;
        store.checkpoint()?;
        let first_member = temp_dirs[0].join("member");
        if settings.is_for_etcd {
            DirBuilder::new().mode(0o700).create(first_member.join("snap"))?;
            write_database(&Export::take(&*store)?, &first_member.join("snap/db"))?;
            drop((store, stores));
            fs::remove_dir_all(first_member.join("store"))?;
        } else {
            drop(store);
            stores.complete(&store_name)?;
            stores.switch_to(&store_name)?;
        }
        for temp_dir in &temp_dirs[1..] {
            let _ = fs::remove_dir_all(temp_dir.join("member"));
            copy_dir(&first_member, &temp_dir.join("member"))?;
        }
        for ((name, dir), temp_dir) in settings.members.iter().zip(&temp_dirs) {
            let member_dir = temp_dir.join("member");
            restore::write_log(
                &new_cluster,
                name,
                &member_dir.join("wal"),
                settings.is_for_etcd.then(|| member_dir.join("snap")),
            )?;
            fs::rename(member_dir, dir.join("member"))?;
            File::open(dir)?.sync_all()?;
        }
        anyhow::Ok(limits)
    };
    let limits = blocking(finish).map_err(|e| Exit::failed(format!("cannot create the data directories: {e:#}")))?;
    Ok(Restored { plan, revision, limits })
}

fn load_keys(
    store: &FjallStorage,
    target: &Target,
    plan: &Plan,
    on_progress: Box<dyn Fn(u64)>,
) -> Result<Replayed, backup::Error> {
    store.load_key_rows(|write| replay(target, plan, on_progress, &mut |key, value| Ok(write(key, value)?)))
}

/// Writes users, leases and the like, with the members of the new cluster instead of the old ones.
fn add_other_rows(
    store: &Arc<FjallStorage>,
    replayed: Replayed,
    cluster: &NewCluster,
    revision_bump: i64,
) -> anyhow::Result<()> {
    let Replayed { revision, mut rows, .. } = replayed;
    rows.retain(|(bucket, _), _| !matches!(bucket, Bucket::Members | Bucket::MembersRemoved | Bucket::Alarm));
    let (_, member_rows) = restore::members(cluster)?;
    rows.extend(member_rows.into_iter().filter_map(|(key, value)| Some(((Bucket::Members, key), value?))));
    let meta = |key: &'static [u8]| (Bucket::Meta, Bytes::from_static(key));
    for (key, number) in [(CONSISTENT_INDEX, cluster.entries().len() as u64), (TERM, 1)] {
        rows.insert(meta(key), number.to_be_bytes().to_vec().into());
    }
    if revision_bump > 0 {
        rows.insert(meta(SCHEDULED_COMPACT_KEY), Revision::new(revision + revision_bump, 0).to_row_key(false).into());
    }
    let has_compacted_rows = rows.get(&meta(SCHEDULED_COMPACT_KEY)) > rows.get(&meta(FINISHED_COMPACT_KEY));
    let writes: Vec<_> = rows.into_iter().map(|((bucket, key), value)| (bucket, key, Some(value))).collect();
    for chunk in writes.chunks(BATCH_ROWS) {
        store.commit(WriteBatch { writes: chunk.to_vec(), ..WriteBatch::default() })?;
    }
    // The backup also has the rows that were compacted after its base. With them, the store could exceed its quota.
    if has_compacted_rows {
        let mut keys = mvcc::Store::open(store.clone(), &mut Leases::default())?;
        while keys.is_cleaning() {
            keys.delete_obsolete_rows(BATCH_ROWS);
            let (batch, _) = keys.take_batch();
            store.commit(batch)?;
            if store.backlog() >= Backlog::Due {
                store.checkpoint()?;
            }
        }
    }
    Ok(())
}

/// Copies a directory, and syncs the copy.
fn copy_dir(from: &Path, to: &Path) -> std::io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(to)?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let copy = to.join(entry.file_name());
        if entry.file_type()?.is_dir() {
            copy_dir(&entry.path(), &copy)?;
        } else {
            fs::copy(entry.path(), &copy)?;
            File::open(copy)?.sync_all()?;
        }
    }
    File::open(to)?.sync_all()
}
