//! Keeps the identity of the cluster in `member/identity.json`.
//!
//! The start of a member writes the file before there are actors (`lifecycle::start::data`). Afterwards only
//! `membership` writes it.

use std::path::{Path, PathBuf};

use actd_store::cluster::identity::Identity;
use anyhow::Context;

use super::json_file;

fn path(member_dir: &Path) -> PathBuf {
    member_dir.join(Identity::FILE)
}

/// Returns `None` if the data comes from etcd or from a restore.
pub fn read(member_dir: &Path) -> anyhow::Result<Option<Identity>> {
    json_file::read(&path(member_dir))
        .context("the cluster identity file is damaged; delete it, and this member will copy it from the leader")
}

pub fn write(member_dir: &Path, identity: &Identity) -> anyhow::Result<()> {
    json_file::write(&path(member_dir), identity)
}
