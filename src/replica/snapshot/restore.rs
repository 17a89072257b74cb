//! Creates the data directory of a member of a new cluster from a snapshot. Both etcd and actd can start with it.

use std::{
    collections::BTreeMap,
    fs::{self, DirBuilder, File, OpenOptions},
    io::Write,
    os::unix::fs::{DirBuilderExt, OpenOptionsExt},
    path::{Path, PathBuf},
};

use actd_client::pb::{etcdserverpb::Metadata, raftpb, snappb, walpb};
use actd_store::{
    cluster::{CLUSTER_VERSION_KEY, Change, Members, bootstrap::NewCluster},
    storage::{Bucket, WriteBatch, layout::RESTORE_DIR},
};
use bytes::Bytes;
use prost::Message;

use super::{
    bbolt::Reader,
    export::{CONF_STATE, CONSISTENT_INDEX, STORAGE_VERSION, TERM, conf_state_json},
    import,
    rewrite::{BucketChanges, Changes, rewrite},
    v2_member_tree,
};
use crate::wal::{self, Wal};

/// Creates the directory `member` in `data_dir`, for the member `name`. The database gets `changes`, and the members of
/// `new_cluster`. `wal_dir` is empty if the log belongs in the data directory.
pub fn build_member(
    snapshot: &str,
    mut changes: Changes,
    (new_cluster, name): (&NewCluster, &str),
    data_dir: &Path,
    wal_dir: &Path,
) -> anyhow::Result<()> {
    check_versions(snapshot)?;
    let temp_dir = data_dir.join(RESTORE_DIR);
    let _ = fs::remove_dir_all(&temp_dir);
    let snap = temp_dir.join("member/snap");
    DirBuilder::new().recursive(true).mode(0o700).create(&snap)?;

    let index = new_cluster.entries().len() as u64;
    let (members, member_rows) = members(new_cluster)?;
    changes.insert(Bucket::Members.name(), BucketChanges { drops_old_rows: true, rows: member_rows });
    changes.insert(Bucket::MembersRemoved.name(), BucketChanges { drops_old_rows: true, rows: BTreeMap::new() });
    let meta = changes.entry(Bucket::Meta.name()).or_default();
    meta.rows.insert(Bytes::from_static(CONSISTENT_INDEX), Some(Bytes::copy_from_slice(&index.to_be_bytes())));
    meta.rows.insert(Bytes::from_static(TERM), Some(Bytes::copy_from_slice(&1u64.to_be_bytes())));
    meta.rows.insert(Bytes::from_static(CONF_STATE), Some(conf_state_json(&members.conf_state()).into()));
    let mut file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(snap.join("db"))?;
    rewrite(&|| Ok(Box::new(File::open(snapshot)?)), &changes, &mut |chunk| Ok(file.write_all(&chunk)?))?;
    file.sync_all()?;

    let wal_dir = if wal_dir.as_os_str().is_empty() { temp_dir.join("member/wal") } else { wal_dir.to_owned() };
    write_log(new_cluster, name, &wal_dir, Some(snap))?;

    fs::rename(temp_dir.join("member"), data_dir.join("member"))?;
    fs::remove_dir(&temp_dir)?;
    Ok(File::open(data_dir)?.sync_all()?)
}

/// Fails if `snapshot` is from a newer release of etcd, because the restored member could not start.
fn check_versions(snapshot: &str) -> anyhow::Result<()> {
    let rows = [("storage", Bucket::Meta, STORAGE_VERSION), ("cluster", Bucket::Cluster, CLUSTER_VERSION_KEY)];
    for (what, bucket, key) in rows {
        let reader = Reader::open(Box::new(File::open(snapshot)?))?;
        // Old releases of etcd do not write these rows.
        let Some(row) = reader.get(bucket.name().as_bytes(), key)? else { continue };
        import::check_version(what, String::from_utf8_lossy(&row).parse()?)?;
    }
    Ok(())
}

/// Writes the log of a member whose data contains the first entries of `new_cluster`. With `snap_dir`, also writes a
/// `.snap` file, from which etcd up to version 3.6 reads the member list.
pub fn write_log(
    new_cluster: &NewCluster,
    name: &str,
    wal_dir: &Path,
    snap_dir: Option<PathBuf>,
) -> anyhow::Result<()> {
    let entries = new_cluster.entries();
    let (members, _) = members(new_cluster)?;
    let index = Some(entries.len() as u64);
    let term = Some(1);
    let conf_state = Some(members.conf_state());
    if let Some(snap_dir) = snap_dir {
        let metadata = Some(raftpb::SnapshotMetadata { conf_state: conf_state.clone(), index, term });
        write_snap(&snap_dir, &raftpb::Snapshot { data: Some(v2_member_tree::encode(&members).into()), metadata })?;
    }
    let metadata = Metadata { node_id: new_cluster.member_id(name), cluster_id: Some(new_cluster.cluster_id) };
    let mut log = Wal::create(wal::Options::new(wal_dir), &metadata, &entries, Some(&new_cluster.hard_state()))?;
    log.append_snapshot(&walpb::Snapshot { index, term, conf_state })?;
    Ok(log.close()?)
}

/// Returns the members of the new cluster, and their rows for the database.
pub fn members(new_cluster: &NewCluster) -> anyhow::Result<(Members, BTreeMap<Bytes, Option<Bytes>>)> {
    let (mut members, mut batch) = (Members::default(), WriteBatch::default());
    for member in &new_cluster.members {
        members.apply(Change::Add(member.clone()), usize::MAX, &mut batch).map_err(|e| anyhow::anyhow!("{e:?}"))?;
    }
    let rows = batch.writes.into_iter().filter(|(bucket, ..)| *bucket == Bucket::Members);
    Ok((members, rows.map(|(_, key, value)| (key, value)).collect()))
}

/// Writes and syncs a `.snap` file.
pub fn write_snap(dir: &Path, snapshot: &raftpb::Snapshot) -> anyhow::Result<()> {
    let metadata = snapshot.metadata.clone().unwrap_or_default();
    let data = snapshot.encode_to_vec();
    let framed = snappb::Snapshot { crc: Some(crc32c::crc32c(&data)), data: Some(data.into()) };
    let mut file = File::create(dir.join(format!("{:016x}-{:016x}.snap", metadata.term(), metadata.index())))?;
    file.write_all(&framed.encode_to_vec())?;
    file.sync_all()?;
    Ok(File::open(dir)?.sync_all()?)
}
