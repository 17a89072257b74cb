//! The files of a member that has created an empty cluster alone, perhaps only because it has lost its data. The rule
//! for when it stops is in `cluster::identity`. The decision of the operator is a file, too, so it needs neither a
//! login nor a quorum.

use std::{path::Path, sync::atomic::Ordering::Relaxed, time::Duration};

use actd_config::Config;
use actd_control::membership::json_file;
use actd_kit::logs::LogRateLimiter;
use actd_store::cluster::{
    first_start::RunningCluster,
    identity::{CREATED_ALONE_FILE, STOPPED_FILE},
};

use super::standby::StandbyFile;
use crate::lifecycle::{RETRY_PAUSE, actors::membership::RunningMembership, start::waiting::Waiting};

/// The members of an earlier cluster call ten times a second.
const LISTEN_TIME: Duration = Duration::from_millis(500);
/// Time in which members that have called can elect a leader, and so show their quorum.
const ELECTION_TIMEOUTS: u32 = 6;

/// Gives an earlier cluster time to call before this member serves clients. `is_new` is true at the member's first
/// start.
pub(crate) async fn listen(config: &Config, is_new: bool, membership: &RunningMembership) {
    if is_new && config.peer_tls.verifies_clients() {
        tokio::time::sleep(LISTEN_TIME).await;
    }
    if membership.has_asked_stranger.load(Relaxed) {
        tokio::time::sleep(ELECTION_TIMEOUTS * Duration::from_millis(config.election_timeout_ms)).await;
    }
}

pub(crate) fn record(config: &Config) -> anyhow::Result<()> {
    json_file::write(&Path::new(&config.data_dir).join(CREATED_ALONE_FILE), &true)
}

pub(crate) fn is_recorded(config: &Config) -> bool {
    Path::new(&config.data_dir).join(CREATED_ALONE_FILE).exists()
}

/// Writes the file that stops this member. Returns false after `member stay-alone`, or if the write fails.
pub(crate) fn save_stop(config: &Config, other: RunningCluster) -> bool {
    let own_urls = super::join::advertised_peer_urls(config);
    let urls = other.members.into_iter().flat_map(|member| member.peer_urls).filter(|url| !own_urls.contains(url));
    let file = StandbyFile { cluster_id: other.cluster_id, peer_urls: urls.collect(), has_old_data: true };
    is_recorded(config)
        && json_file::write(&Path::new(&config.data_dir).join(STOPPED_FILE), &file)
            .inspect(|()| {
                tracing::error!(
                    at = other.url,
                    "stopping: this member belongs to another cluster, which is still running"
                )
            })
            .inspect_err(|e| tracing::error!("this member belongs to another cluster, but cannot stop: {e:#}"))
            .is_ok()
}

/// Waits while this member is stopped.
pub(crate) async fn wait_for_decision(config: &Config, waiting: &Waiting) -> anyhow::Result<()> {
    let (dir, mut log_limiter) = (&config.data_dir, LogRateLimiter::default());
    // With --force-new-cluster, the operator has chosen this member's data.
    for file in [CREATED_ALONE_FILE, STOPPED_FILE].iter().filter(|_| config.force_new_cluster) {
        json_file::delete(&Path::new(dir).join(file))?;
    }
    while let Some(other) = json_file::read::<StandbyFile>(&Path::new(dir).join(STOPPED_FILE))? {
        let reason = format!(
            "it created an empty cluster, but is a member of the cluster at {}, which has a quorum. To rejoin that \
             cluster, run `actdctl member rejoin --data-dir={dir}`. To keep serving its own data, run `actdctl member \
             stay-alone --data-dir={dir}`",
            other.peer_urls.join(", ")
        );
        log_limiter.admit().inspect(|_| tracing::error!("not serving clients: {reason}"));
        waiting.set(&reason);
        tokio::time::sleep(RETRY_PAUSE).await;
    }
    Ok(())
}
