//! Lets a member that was replaced by a standby rejoin its cluster as a standby.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use actd_config::Config;
use actd_control::membership::json_file;
use actd_replica::peer::client::{Client, Error, ask_all};
use actd_store::cluster::{
    Members,
    identity::STANDBY_FILE,
    repair::{AfterRemoval, RemovalInquiry, Replacement},
};
use serde::{Deserialize, Serialize};

use super::auto_join::{FirstStartFile, set_data_aside};
use crate::lifecycle::{End, RETRY_PAUSE, start::data::Ids};

/// Time limit for asking the others why this member was removed.
const ASK_TIMEOUT: Duration = Duration::from_secs(2);

/// The content of the file that makes a replaced member a standby, whatever its flags are. The file is beside the
/// directory `member`, so that it stays when the old data is moved aside.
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
        Path::new(&config.data_dir).join(STANDBY_FILE)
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

/// Carries out the steps that [`RemovalInquiry`] chooses for a removed member. `members` is this member's own list. At
/// a first start it may be empty, so the members at `peer_urls` are asked, too.
pub(crate) async fn after_removal(
    config: &Config,
    client: &Client,
    ids: Ids,
    members: &Members,
    mut peer_urls: Vec<String>,
    by_recovery: bool,
) -> anyhow::Result<End> {
    let others = members.iter().filter(|member| member.id != ids.member);
    peer_urls.extend(others.flat_map(|member| member.peer_urls.clone()));
    peer_urls.sort_unstable();
    peer_urls.dedup();
    let mut inquiry = RemovalInquiry::default();
    loop {
        match inquiry.next_step(ids.member, members) {
            AfterRemoval::Ask { is_retry } => {
                if is_retry {
                    tokio::time::sleep(RETRY_PAUSE).await;
                }
                let responses = ask_all(&peer_urls, |url| client.replacements(url, ASK_TIMEOUT)).await;
                inquiry.on_answers(responses.into_iter().map(records_in).collect());
            }
            AfterRemoval::ReturnAsStandby { reason } => {
                tracing::warn!("this member {reason}, and the cluster has replaced it; restarting as a standby");
                StandbyFile { cluster_id: ids.cluster, peer_urls, has_old_data: true }.write(config)?;
                return Ok(End::Restart);
            }
            AfterRemoval::Stop => {
                if config.joins_by_itself() {
                    // Remember the other members. Otherwise a sole initial member would create a second cluster at its
                    // next start.
                    let mut file = FirstStartFile::open(config)?;
                    file.was_removed = !by_recovery;
                    file.remember(config, peer_urls.iter().map(|url| (url, ids.cluster)))?;
                    file.write(config)?;
                }
                json_file::delete(&StandbyFile::path(config))?;
                return Ok(End::Removed);
            }
        }
    }
}

/// Returns `None` if the member has not responded. A member that runs etcd has no records.
fn records_in(response: Result<Vec<Replacement>, Error>) -> Option<Vec<Replacement>> {
    match response {
        Err(Error::Unsupported { .. }) => Some(Vec::new()),
        response => response.ok(),
    }
}
