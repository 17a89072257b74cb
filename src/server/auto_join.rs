//! The first start of a member with `--initial-cluster-state=auto`, or of a standby: finds out whether its cluster runs, and
//! then joins or creates it. `cluster::bootstrap` decides which.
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
    standby::StandbyFile,
};
use crate::{
    cluster::{
        Member, Refusal,
        bootstrap::{Answer, FirstStart, InitialCluster},
        repair::{self, Replacement},
    },
    config::Config,
    node::Node,
    peer::client::{Client, Error, JoinRequest},
    request,
};

/// Time limit per URL for asking another member whether the cluster runs.
const ASK_TIMEOUT: Duration = Duration::from_secs(1);
/// Time limit per URL for asking whether a member runs actd.
const FIND_TIMEOUT: Duration = Duration::from_secs(5);
/// Time limit for joining, which changes the member list up to two times.
const JOIN_TIMEOUT: Duration = Duration::from_secs(20);
const RETRY_PAUSE: Duration = Duration::from_millis(250);
const KUBERNETES_RETRY_PAUSE: Duration = Duration::from_secs(2);
/// The reason is logged after each series of this many failed attempts.
const ATTEMPTS_PER_LOG: u32 = 20;

/// Joins the cluster of the members in `--initial-cluster`, or creates it with them. A standby never creates a cluster.
pub async fn join_or_create(config: &Config, client: &Client, initial: &InitialCluster) -> anyhow::Result<InitialLog> {
    let mut failed_attempts = 0;
    loop {
        let initial = &current_members(config, initial).await?;
        let file = StandbyFile::read(config)?;
        let named = initial.names().filter(|name| *name != config.name).map(|name| initial.urls_of(name));
        let remembered = file.iter().flat_map(|file| file.peer_urls.chunks(1));
        let answers = join_all(named.chain(remembered).map(|urls| ask(client, urls))).await;
        let is_standby = config.standby || file.is_some();
        if is_standby && answers.is_empty() {
            bail!(
                "--standby needs a running cluster; name one of its members, as in --initial-cluster=m1=http://10.0.0.1:2380"
            );
        }
        if !is_standby
            && initial.first_start(&config.name, &config.initial_cluster_token, &answers) == FirstStart::Create
        {
            return join::create_cluster(config, client, initial).await;
        }
        let running = answers.into_iter().find_map(|answer| match answer {
            Answer::Running { url, cluster_id, members }
                if file.as_ref().is_none_or(|f| f.cluster_id == cluster_id) =>
            {
                Some(RunningCluster { url, cluster_id, members })
            }
            _ => None,
        });
        let reason = match running {
            Some(cluster) => match join(config, client, cluster, file.is_some()).await? {
                Attempt::Joined(log) => return Ok(log),
                Attempt::Failed(reason) => reason,
            },
            None if file.is_some() => {
                "no member of the cluster in standby.json responds; to leave that cluster, delete this file".to_owned()
            }
            None if is_standby => "no member of the cluster responds".to_owned(),
            None => "no cluster runs, and some of the initial members do not respond".to_owned(),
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

/// A cluster as its member at `url` has described it.
struct RunningCluster {
    url: String,
    cluster_id: u64,
    members: Vec<Member>,
}

enum Attempt {
    Joined(InitialLog),
    /// A later attempt may succeed.
    Failed(String),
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

/// Asks a member of `cluster` to add this one as a learner. `was_replaced` is true if this member knows already that the
/// cluster has replaced it. Such a member waits for errors to end, because no operator watches its start.
async fn join(
    config: &Config,
    client: &Client,
    cluster: RunningCluster,
    mut was_replaced: bool,
) -> anyhow::Result<Attempt> {
    let peer_urls = join::advertised_peer_urls(config);
    let is_own = |member: &&Member| member.peer_urls.iter().any(|url| peer_urls.contains(url));
    let (own, others): (Vec<&Member>, Vec<&Member>) = cluster.members.iter().partition(is_own);
    let other_urls: Vec<String> = others.iter().flat_map(|member| member.peer_urls.clone()).collect();
    let actd = find_actd(client, &cluster.url, &other_urls).await;
    if !was_replaced && actd.as_ref().is_ok_and(|(_, replacements)| repair::was_replaced(replacements, &peer_urls)) {
        let file = StandbyFile { cluster_id: cluster.cluster_id, peer_urls: other_urls.clone(), has_old_data: false };
        file.write(config)?;
        was_replaced = true;
    }
    let as_standby = config.standby || was_replaced;
    // The applier of this member would refuse its own addition if there were too many learners for its setting.
    let has_room = !own.is_empty() || others.iter().filter(|member| member.is_learner).count() < config.learners_max();
    let request = JoinRequest { peer_urls: peer_urls.clone(), promote: None, as_standby };
    let joined = match actd {
        _ if !has_room => Err(Error::Refused(Refusal::TooManyLearners.into())),
        Ok((url, _)) => client.join(&url, &request, JOIN_TIMEOUT).await,
        Err(e) => Err(e),
    };
    let is_added = own.first().is_some_and(|own| own.is_learner && !own.is_started());
    let (cluster_id, members) = match joined {
        Ok(joined) => joined,
        // An operator has added this standby, because the cluster cannot do it.
        Err(_) if as_standby && is_added => (cluster.cluster_id, cluster.members.clone()),
        Err(Error::Refused(request::Error::Member(Refusal::TooManyLearners))) => {
            let reason = "the cluster has as many learners and standbys as --max-learners allows; raise it on all members, or remove a lost learner with `actdctl member remove`";
            // A member with this URL has just been removed. A standby takes its place, which makes room.
            if config.standby && !was_replaced && own.is_empty() {
                bail!(reason);
            }
            return Ok(Attempt::Failed(reason.to_owned()));
        }
        Err(Error::Unsupported { url }) => {
            let remedy = match as_standby {
                true => "run `actdctl member add --learner` for this member first",
                false => "run `actdctl member add`, and start this member with --initial-cluster-state=existing",
            };
            let reason = format!("{url} runs etcd, which does not add members by itself; {remedy}");
            if !was_replaced {
                bail!(reason);
            }
            return Ok(Attempt::Failed(reason));
        }
        Err(e) => return Ok(Attempt::Failed(e.to_string())),
    };
    let Some(own_id) = members.iter().find(is_own).map(|own| own.id) else {
        return Ok(Attempt::Failed("the new member list does not contain this member".to_owned()));
    };
    if let Err(e) = join::check_versions(client, own_id, &members).await {
        return Ok(Attempt::Failed(e.to_string()));
    }
    tracing::info!("joining the running cluster as {}", if as_standby { "a standby" } else { "a new member" });
    Ok(Attempt::Joined(InitialLog::of_new_member(own_id, cluster_id, members)))
}

/// Returns the first URL at which actd responds, and its records of replaced members. Otherwise returns the error of
/// `first_url`.
async fn find_actd(
    client: &Client,
    first_url: &str,
    other_urls: &[String],
) -> Result<(String, Vec<Replacement>), Error> {
    let error = match client.replacements(first_url, FIND_TIMEOUT).await {
        Ok(replacements) => return Ok((first_url.to_owned(), replacements)),
        Err(e) => e,
    };
    for url in other_urls {
        if let Ok(replacements) = client.replacements(url, FIND_TIMEOUT).await {
            return Ok((url.clone(), replacements));
        }
    }
    Err(error)
}

/// Asks the leader to make this member a voter, until it is one. The leader refuses while this member lacks log entries.
pub async fn become_voter(node: Arc<Node>) {
    let replica = &node.replica;
    loop {
        let (own_id, view) = (replica.settings.member_id, replica.view.load_full());
        let Some(own) = view.members.get(own_id).filter(|member| member.is_learner) else { return };
        let leader = view.members.get(replica.raft_status.read().leader);
        let request = JoinRequest { peer_urls: own.peer_urls.clone(), promote: Some(own_id), as_standby: false };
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
        // An earlier call may have been interrupted.
        if !from.exists() {
            return Ok(());
        }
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
