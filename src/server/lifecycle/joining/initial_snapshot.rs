//! `--initial-snapshot`: a new cluster begins with the data of a snapshot. A member restores it only when it would
//! otherwise create an empty cluster. So with `--initial-cluster-state=auto`, a member that has lost its data joins the
//! others instead.

use std::{
    fs::{self, File},
    os::unix::fs::FileExt,
    path::Path,
};

use actd_config::Config;
use actd_control::membership::identity_file;
use actd_replica::snapshot::{download::verify_digest, restore::build_member, rewrite::Changes};
use actd_store::{cluster::bootstrap::NewCluster, storage::StoreDir};
use anyhow::{Context, bail, ensure};

use super::join::InitialLog;

/// Returns the file with which a new cluster begins, if there is one. Fails if no cluster may be created.
pub(crate) fn find(config: &Config) -> anyhow::Result<Option<&str>> {
    let path = config.initial_snapshot.as_str();
    if path.is_empty() || Path::new(path).is_file() {
        return Ok(Some(path).filter(|path| !path.is_empty()));
    }
    let mut files = fs::read_dir(path).with_context(|| format!("cannot read {path} (--initial-snapshot)"))?;
    if files.any(|file| file.is_ok_and(|file| file.path().is_file())) {
        bail!(
            "no cluster responds, and there are snapshots in {path}; specify one of them in --initial-snapshot (in \
             Bitnami's chart: startFromSnapshot) and restart all members; or move them away to start without data"
        );
    }
    Ok(None)
}

/// Returns the token of a new cluster. It contains the end of the snapshot's digest, so that members with another
/// snapshot, with none, or with the data of the earlier cluster have another cluster id.
pub(crate) fn cluster_token(config: &Config) -> String {
    let (token, mut digest) = (&config.initial_cluster_token, [0; 8]);
    let read = |file: File| file.read_exact_at(&mut digest, file.metadata()?.len().saturating_sub(8));
    match File::open(&config.initial_snapshot).and_then(read) {
        Ok(()) => format!("{token}-{:x}", u64::from_be_bytes(digest)),
        Err(_) => token.clone(),
    }
}

/// Replaces the empty directory `member` by one with the data of `snapshot`. If this is interrupted, the next start
/// repeats it.
pub(crate) fn restore(config: &Config, snapshot: &str, initial: InitialLog, stores: StoreDir) -> anyhow::Result<()> {
    ensure!(config.wal_dir.is_empty(), "--wal-dir is not supported; use `actdctl snapshot restore`");
    ensure!(verify_digest(&File::open(snapshot)?)?, "it has no digest, so it is incomplete or a copied database");
    let (built, cluster) = (
        Path::new(&config.data_dir).join("initial-snapshot"),
        NewCluster { cluster_id: initial.ids.cluster, members: initial.initial_members },
    );
    let _ = fs::remove_dir_all(&built);
    build_member(snapshot, Changes::new(), (&cluster, &config.name), &built, Path::new(""))?;
    identity_file::write(&built.join("member"), &initial.identity)?;
    drop(stores);
    fs::remove_dir_all(config.member_path())?;
    fs::rename(built.join("member"), config.member_path())?;
    Ok(fs::remove_dir(built)?)
}
