//! The first start of a member with `--initial-cluster-state=auto`: finds out whether its cluster runs, and then joins or
//! creates it. `cluster::bootstrap` decides which.
//!
//! A member creates a cluster only when all members in `--initial-cluster` respond and have no data. So members that have
//! lost their data, or have left their cluster, never create a second one.

use std::{
    fs,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use anyhow::{Context, bail};
use futures_util::future::join_all;

use super::{
    join::{self, InitialLog},
    kubernetes::{self, Pod},
};
use crate::{
    cluster::bootstrap::{Answer, FirstStart, InitialCluster},
    config::Config,
    node::Node,
    peer::client::{Client, Error, JoinRequest},
};

/// Time limit per URL for asking another member whether the cluster runs.
const ASK_TIMEOUT: Duration = Duration::from_secs(1);
/// Time limit for joining, which changes the member list up to two times.
const JOIN_TIMEOUT: Duration = Duration::from_secs(20);
const RETRY_PAUSE: Duration = Duration::from_millis(250);
const KUBERNETES_RETRY_PAUSE: Duration = Duration::from_secs(2);
/// The reason is logged after each series of this many failed attempts.
const ATTEMPTS_PER_LOG: u32 = 20;

/// Joins the cluster of the members in `--initial-cluster`, or creates it with them.
pub async fn join_or_create(config: &Config, client: &Client, initial: &InitialCluster) -> anyhow::Result<InitialLog> {
    let mut failed_attempts = 0;
    loop {
        let initial = &current_members(config, initial).await?;
        let others: Vec<_> =
            initial.names().filter(|name| *name != config.name).map(|name| initial.urls_of(name)).collect();
        let answers = join_all(others.iter().map(|urls| ask(client, urls))).await;
        let reason = match initial.first_start(&config.name, &config.initial_cluster_token, &answers) {
            FirstStart::Create => return join::create_cluster(config, client, initial).await,
            FirstStart::Join { url } => match join(config, client, &url).await {
                Ok(joined) => return Ok(joined),
                Err(Error::Unsupported { url }) => bail!(
                    "{url} runs etcd, which does not add members by itself; run `actdctl member add`, and start this \
                     member with --initial-cluster-state=existing"
                ),
                Err(e) => e.to_string(),
            },
            FirstStart::Wait => "no cluster runs, and some of the initial members do not respond".to_owned(),
        };
        failed_attempts += 1;
        if failed_attempts % ATTEMPTS_PER_LOG == 0 {
            tracing::warn!("cannot join or create the cluster yet: {reason}; trying again");
        }
        tokio::time::sleep(RETRY_PAUSE).await;
    }
}

/// Returns `given`, or with `--discovery-kubernetes` the pods of the StatefulSet. A fixed list would miss the members that
/// `kubectl scale` has added, and a member without data could create a second cluster beside them.
async fn current_members(config: &Config, given: &InitialCluster) -> anyhow::Result<InitialCluster> {
    if !config.discovery_kubernetes {
        return Ok(given.clone());
    }
    loop {
        match Pod::read(&config.name).await {
            Err(e @ kubernetes::Error::NoResponse(_)) => tracing::warn!("{e}; trying again"),
            pod => return Ok(pod?.members(&join::advertised_peer_urls(config))?),
        }
        tokio::time::sleep(KUBERNETES_RETRY_PAUSE).await;
    }
}

/// Asks the member with these URLs whether the cluster runs.
async fn ask(client: &Client, urls: &[String]) -> Answer {
    for url in urls {
        match client.members(url, ASK_TIMEOUT).await {
            Ok((cluster_id, members)) => return Answer::Running { url: url.clone(), cluster_id, members },
            Err(Error::NoData { .. }) => return Answer::NoData,
            Err(e) => tracing::debug!("cannot ask another member: {e}"),
        }
    }
    Answer::None
}

/// Asks the member at `url` to add this one to the cluster as a learner.
async fn join(config: &Config, client: &Client, url: &str) -> Result<InitialLog, Error> {
    let peer_urls = join::advertised_peer_urls(config);
    let request = JoinRequest { peer_urls: peer_urls.clone(), promote: None };
    let (cluster_id, members) = client.join(url, &request, JOIN_TIMEOUT).await?;
    let own = members.iter().find(|member| member.peer_urls.iter().any(|url| peer_urls.contains(url)));
    let refused = |reason: String| Error::NoValidResponse { url: url.to_owned(), reason };
    let own_id = own.ok_or_else(|| refused("the new member list does not contain this member".to_owned()))?.id;
    join::check_versions(client, own_id, &members).await.map_err(|e| refused(e.to_string()))?;
    tracing::info!("joining the running cluster as a new member");
    Ok(InitialLog::of_new_member(own_id, cluster_id, members))
}

/// Asks the leader to make this member a voter, until it is one. The leader refuses while this member lacks log entries.
pub async fn become_voter(node: Arc<Node>) {
    let replica = &node.replica;
    loop {
        let (own_id, view) = (replica.settings.member_id, replica.view.load_full());
        let Some(own) = view.members.get(own_id).filter(|member| member.is_learner) else { return };
        let leader = view.members.get(replica.raft_status.read().leader);
        let request = JoinRequest { peer_urls: own.peer_urls.clone(), promote: Some(own_id) };
        if let Some(url) = leader.and_then(|leader| leader.peer_urls.first()) {
            match replica.peer_client.join(url, &request, JOIN_TIMEOUT).await {
                Ok(_) => tracing::info!("this member has caught up and votes from now on"),
                Err(e) => tracing::debug!("cannot become a voter yet: {e}"),
            }
        }
        tokio::time::sleep(RETRY_PAUSE).await;
    }
}

/// Moves the data of a removed member aside, so that it can join again as a new one. Nothing is deleted.
pub fn set_data_aside(config: &Config) -> anyhow::Result<()> {
    let move_away = |from: &Path, to: &str| {
        let free_name = (1..).map(|n| PathBuf::from(format!("{to}-{n}"))).find(|path| !path.exists());
        let to = free_name.context("all names are in use")?;
        fs::rename(from, &to).with_context(|| {
            format!("cannot move the data of the removed member from {} to {}", from.display(), to.display())
        })?;
        tracing::warn!(
            "this member was removed from its cluster; moved its data to {}, which can be deleted",
            to.display()
        );
        anyhow::Ok(())
    };
    if !config.wal_dir.is_empty() {
        move_away(&config.wal_path(), &format!("{}.removed", config.wal_dir.trim_end_matches('/')))?;
    }
    move_away(&config.member_path(), &format!("{}/removed", config.data_dir))
}
