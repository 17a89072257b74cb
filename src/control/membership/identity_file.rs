//! Keeps the identity of the cluster in `member/identity.json`.
//!
//! The start of a member writes the file before there are actors (`lifecycle::data`). Afterwards it has two writers, which both
//! call [`OwnIdentity::learn`]: the applier, with the id of the cluster's first request, and `membership`, usually with the
//! identity of the leader.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
};

use actd_replica::peer::identity::IdentityCell;
use actd_store::cluster::identity::Identity;
use anyhow::Context;

use super::json_file;

fn path(member_dir: &Path) -> PathBuf {
    member_dir.join(Identity::FILE)
}

/// Returns `None` if the data comes from etcd or from a restore.
pub fn read(member_dir: &Path) -> anyhow::Result<Option<Identity>> {
    json_file::read(&path(member_dir))
        .context("the identity of the cluster is damaged; delete its file, and this member copies it from the leader")
}

pub fn write(member_dir: &Path, identity: &Identity) -> anyhow::Result<()> {
    json_file::write(&path(member_dir), identity)
}

/// The identity of a running member.
#[derive(Clone)]
pub struct OwnIdentity {
    pub current: IdentityCell,
    path: PathBuf,
}

impl OwnIdentity {
    pub fn new(member_dir: &Path, identity: Identity) -> Self {
        Self { current: Arc::new(Arc::new(identity).into()), path: path(member_dir) }
    }

    /// Replaces the identity if `learn` returns a new one. Blocks while it is saved, which happens once in a member's life.
    pub fn learn(&self, learn: impl FnOnce(&Identity) -> Option<Identity>) {
        let old = self.current.load_full();
        let Some(new) = learn(&old).map(Arc::new) else { return };
        // The applier and the actor `membership` can learn it at the same moment. Only one of them writes the file.
        if Arc::ptr_eq(&self.current.compare_and_swap(&old, new.clone()), &old)
            && let Err(e) = json_file::write(&self.path, &*new)
        {
            tracing::warn!("{e:#}; after a restart, this member copies the identity of the cluster from the leader");
        }
    }
}
