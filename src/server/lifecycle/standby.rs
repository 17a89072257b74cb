//! The way back of a member that was replaced by a standby.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use actd_control::membership::json_file;
use actd_replica::peer::client::{Client, Error};
use actd_store::cluster::{Members, repair::Replacement};
use futures_util::future::join_all;
use serde::{Deserialize, Serialize};

use super::{
    End,
    auto_join::{FirstStartFile, set_data_aside},
    data::Ids,
};
use crate::config::Config;

/// Time limit and number of attempts for asking the others why this member was removed.
const ASK_TIMEOUT: Duration = Duration::from_secs(2);
const ASK_ATTEMPTS: u32 = 3;
const ASK_PAUSE: Duration = Duration::from_secs(1);

/// The content of the file that makes a replaced member a standby, whatever its flags are. The file is beside the directory
/// `member`, so that it stays when the old data is moved aside.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct StandbyFile {
    pub cluster_id: u64,
    /// Peer URLs of the other members. They may be newer than those in `--initial-cluster`.
    pub peer_urls: Vec<String>,
    /// Whether the data of the replaced member is still in place.
    pub has_old_data: bool,
}

impl StandbyFile {
    fn path(config: &Config) -> PathBuf {
        Path::new(&config.data_dir).join("standby.json")
    }

    pub(crate) fn read(config: &Config) -> anyhow::Result<Option<Self>> {
        json_file::read(&Self::path(config))
    }

    pub(crate) fn write(&self, config: &Config) -> anyhow::Result<()> {
        json_file::write(&Self::path(config), self)
    }
}

pub(crate) fn is_standby(config: &Config) -> bool {
    config.standby || StandbyFile::path(config).exists()
}

/// Moves the data aside if it belongs to a member that was replaced. Must be called before the data is opened.
pub(crate) fn set_old_data_aside(config: &Config) -> anyhow::Result<()> {
    let Some(file) = StandbyFile::read(config)?.filter(|file| file.has_old_data) else { return Ok(()) };
    set_data_aside(config)?;
    StandbyFile { has_old_data: false, ..file }.write(config)
}

/// Decides how a removed member goes on. If an operator has removed it, it stops. If the cluster has replaced it, it starts
/// again as a standby. `members` is this member's own list, which may be older than the removal. At a first start it may
/// even be empty, so the members at `peer_urls` are asked, too.
pub(crate) async fn after_removal(
    config: &Config,
    client: &Client,
    ids: Ids,
    members: &Members,
    mut peer_urls: Vec<String>,
) -> anyhow::Result<End> {
    let others = members.iter().filter(|member| member.id != ids.member);
    peer_urls.extend(others.flat_map(|member| member.peer_urls.clone()));
    peer_urls.sort_unstable();
    peer_urls.dedup();
    let replacements = match members.is_removed(ids.member) {
        true => members.replacements().cloned().collect(),
        false => fetch_replacements(client, &peer_urls, ids.member).await,
    };
    let Some(replaced) = replacements.iter().find(|replaced| replaced.id == ids.member) else {
        if config.joins_by_itself() {
            // Otherwise a member that was the only initial one would create a second cluster at its next start.
            FirstStartFile::open(config)?.remember(config, peer_urls.iter().map(|url| (url, ids.cluster)))?;
        }
        json_file::delete(&StandbyFile::path(config))?;
        return Ok(End::Removed);
    };
    tracing::warn!("this member {}, and the cluster has replaced it; starting again as a standby", replaced.reason);
    StandbyFile { cluster_id: ids.cluster, peer_urls, has_old_data: true }.write(config)?;
    Ok(End::Restart)
}

/// Returns the records of all members that respond. Asks all, because some may run etcd or be behind. Asks again if the record
/// of `own_id` is missing and a member has not responded.
async fn fetch_replacements(client: &Client, urls: &[String], own_id: u64) -> Vec<Replacement> {
    let mut attempts = 0;
    loop {
        let responses = join_all(urls.iter().map(|url| client.replacements(url, ASK_TIMEOUT))).await;
        let have_all_responded =
            responses.iter().all(|response| matches!(response, Ok(_) | Err(Error::Unsupported { .. })));
        let records: Vec<Replacement> = responses.into_iter().flatten().flatten().collect();
        attempts += 1;
        if have_all_responded || attempts == ASK_ATTEMPTS || records.iter().any(|record| record.id == own_id) {
            return records;
        }
        tokio::time::sleep(ASK_PAUSE).await;
    }
}
