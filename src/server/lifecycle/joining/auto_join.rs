//! The first start of a member with `--initial-cluster-state=auto`, or of a standby: asks the other members and the
//! backup, and then joins the cluster or creates it. `cluster::first_start` makes the decisions.
//!
//! **After `member remove` or `member leave`**, a restart does not join again, because a service manager would
//! otherwise undo the operator's decision. The member waits for one of these:
//! - An operator adds it, or empties its data directory.
//! - With `--discovery-kubernetes`: the StatefulSet has a place for its pod.
//! - With `--pod-uid`: it runs in another pod than the one in which it has last served. That need not be the pod that
//!   has learned of the removal.
//!
//! It never creates a cluster with that directory, because the last member of the earlier one may have lost its data.

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use actd_config::Config;
use actd_control::membership::json_file;
use actd_kit::sim;
use actd_replica::{
    discovery::kubernetes::{self, Pod},
    peer::{
        client::{Client, Error, JoinRequest, ask_member},
        identity,
        without_data::WithoutData,
    },
};
use actd_store::{
    cluster::{
        Member, Refusal,
        bootstrap::InitialCluster,
        first_start::{self, Answer, FirstStart, RunningCluster, Step, Survey, Wait},
        repair::{self, Replacement},
    },
    request,
};
use anyhow::{Context, bail};
use futures_util::future::{join, join_all};
use serde::{Deserialize, Serialize};

use super::{
    earlier_backup::EarlierBackup,
    initial_snapshot,
    join::{self, InitialLog},
    root_user::Root,
    standby::StandbyFile,
};
use crate::lifecycle::{Starting, start::waiting::Waiting};

/// Time limit per URL for asking another member whether the cluster runs.
const ASK_TIMEOUT: Duration = Duration::from_secs(1);
/// Time in which a member must reach a quorum of its cluster.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(3);
/// Time limit per URL for asking whether a member runs actd.
const FIND_TIMEOUT: Duration = Duration::from_secs(5);
/// Time limit for joining, which changes the member list up to two times.
const JOIN_TIMEOUT: Duration = Duration::from_secs(20);
const RETRY_PAUSE: Duration = Duration::from_millis(250);
const SLOW_RETRY_PAUSE: Duration = Duration::from_secs(2);
/// The reason for waiting is logged at this interval.
const LOG_INTERVAL: Duration = Duration::from_secs(5);
/// Limit on the URLs in [`FirstStartFile`]. Anybody who reaches the peer port can add one.
const KNOWN_URLS_MAX: usize = 64;

/// The state that a member without data keeps across restarts. The file is beside the directory `member`, so that it
/// stays when the data of a removed member is moved aside.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct FirstStartFile {
    /// Proves that this data directory has taken part in the creation of a cluster.
    token: u64,
    /// The peer URLs of members that had data, each with the id of its cluster.
    known: BTreeMap<String, u64>,
    /// Whether an operator removed the member that last used this directory.
    pub was_removed: bool,
}

impl FirstStartFile {
    fn path(config: &Config) -> PathBuf {
        Path::new(&config.data_dir).join("first-start.json")
    }

    /// Reads the file, or creates it with a new token.
    pub(crate) fn open(config: &Config) -> anyhow::Result<Self> {
        let new = || Self { token: identity::random(), ..Self::default() };
        let file = json_file::read(&Self::path(config))?.unwrap_or_else(new);
        // An earlier process may have been killed before it had synced the file.
        file.write(config).map(|()| file)
    }

    pub(crate) fn write(&self, config: &Config) -> anyhow::Result<()> {
        json_file::write(&Self::path(config), self)
    }

    /// Adds the URLs of other members. Returns whether one of them was new.
    pub(crate) fn remember<'a>(
        &mut self,
        config: &Config,
        urls: impl Iterator<Item = (&'a String, u64)>,
    ) -> anyhow::Result<bool> {
        let (own_urls, count_before) = (join::advertised_peer_urls(config), self.known.len());
        let before = self.known.clone();
        for (url, cluster_id) in urls.filter(|(url, _)| !own_urls.contains(url)) {
            if self.known.len() < KNOWN_URLS_MAX {
                self.known.insert(url.clone(), cluster_id);
            }
        }
        if self.known != before {
            self.write(config)?;
        }
        Ok(self.known.len() > count_before)
    }

    /// Deletes the file. Must be called after the log is created and before the member votes. Otherwise a member that
    /// loses its log could use the token to get its old id back.
    pub(crate) fn delete(config: &Config) -> anyhow::Result<()> {
        json_file::delete(&Self::path(config))
    }
}

fn pod_path(config: &Config) -> PathBuf {
    Path::new(&config.data_dir).join("pod.json")
}

/// Records the pod in which this member serves.
pub(crate) fn record_pod(config: &Config) {
    if is_new_pod(config)
        && let Err(e) = json_file::write(&pod_path(config), &config.pod_uid)
    {
        tracing::warn!("{e:#}; after a removal, restart this member to join again");
    }
}

pub(crate) fn is_new_pod(config: &Config) -> bool {
    let recorded: Option<String> = json_file::read(&pod_path(config)).unwrap_or_default();
    !config.pod_uid.is_empty() && recorded.as_ref() != Some(&config.pod_uid)
}

/// Joins the cluster of the members in `--initial-cluster`, or creates it with them. A standby never creates a cluster.
pub(crate) async fn join_or_create(
    config: &Config,
    starting: &Starting,
    given: &InitialCluster,
) -> anyhow::Result<InitialLog> {
    let Starting { client, peer_port, waiting, .. } = starting;
    let (mut file, mut backup) = (FirstStartFile::open(config)?, EarlierBackup::read(config)?);
    let (mut first_start, port) = (FirstStart::new(file.token), peer_port.answer_without_data()?);
    // Members with data keep trying to connect, but one attempt can take a second plus an election timeout.
    let listen_time = Duration::from_secs(1) + 2 * Duration::from_millis(config.election_timeout_ms);
    let (began, mut logged_at, mut has_consented) = (Instant::now(), Instant::now(), false);
    loop {
        let initial = current_members(config, given, waiting).await?;
        let new_cluster = initial.new_cluster(&initial_snapshot::cluster_token(config));
        let standby_file = StandbyFile::read(config)?;
        if let Some(standby) = &standby_file {
            file.remember(config, standby.peer_urls.iter().map(|url| (url, standby.cluster_id)))?;
        }
        let is_standby = config.standby || standby_file.is_some();
        let may_return = is_new_pod(config) || config.discovery_kubernetes && initial.has_member(&config.name);
        let stays_out = file.was_removed && !may_return;
        sim::plant_bug!(RemovedMemberRejoins, let stays_out = false);
        let reason_to_only_join = match &standby_file {
            Some(_) => Some(NO_CLUSTER_OF_STANDBY.to_owned()),
            None if stays_out => Some(WAS_REMOVED.to_owned()),
            None if file.was_removed => Some(NO_CLUSTER_AFTER_REMOVAL.to_owned()),
            None => initial_snapshot::find(config).err().map(|e| format!("{e:#}")),
        };
        let mut survey = Survey {
            cluster_id: standby_file.as_ref().map_or(new_cluster.cluster_id, |file| file.cluster_id),
            member_id: new_cluster.member_id(&config.name).filter(|_| !is_standby && reason_to_only_join.is_none()),
            initial: Vec::new(),
            known: Vec::new(),
            has_listened: began.elapsed() >= listen_time,
            backup: backup.state(),
        };
        if !fill_survey(config, client, &initial, &port, &mut file, &mut survey).await? {
            port.set_consent(None);
            continue;
        }
        if is_standby && survey.initial.is_empty() && survey.known.is_empty() {
            bail!(
                "--standby needs a running cluster; name one of its members, as in --initial-cluster=m1=http://10.0.0.1:2380"
            );
        }
        let consent = first_start.consent(&survey);
        if consent.is_some() && !std::mem::replace(&mut has_consented, true) {
            join::check_advertised_urls(config, &initial).await?;
        }
        port.set_consent(consent);
        let reason = match first_start.next_step(&survey) {
            Step::Create(identity) => {
                let own_id = survey.member_id.context("--initial-cluster does not contain this member")?;
                return Ok(InitialLog::of_initial_member(own_id, new_cluster, identity));
            }
            Step::Join => match join_running(config, starting, &survey, standby_file.as_ref(), stays_out).await? {
                Attempt::Joined(log) => return Ok(*log),
                Attempt::Failed(reason) => reason,
            },
            Step::Wait(wait) => reason_to_only_join.filter(|_| wait == Wait::NoCluster).unwrap_or(wait.to_string()),
        };
        waiting.set(&reason);
        if logged_at.elapsed() >= LOG_INTERVAL {
            logged_at = Instant::now();
            tracing::warn!("cannot join or create the cluster yet: {reason}");
        }
        tokio::time::sleep(if stays_out { SLOW_RETRY_PAUSE } else { RETRY_PAUSE }).await;
    }
}

const WAS_REMOVED: &str = "it was removed from its cluster; to let it join again, run `actdctl member add --learner` with its peer URL, or stop it and empty its data directory";
const NO_CLUSTER_AFTER_REMOVAL: &str = "it has left its cluster, and no member of that cluster responds with data; \
     start them. To discard their data and create a new cluster, stop this member and empty its data directory";
const NO_CLUSTER_OF_STANDBY: &str = "no member of the cluster in standby.json responds; to leave that cluster, stop this member and empty its data directory";

/// Puts the answers of the initial and the known members into `survey`. Returns false if it is incomplete, because
/// further members have called or were listed meanwhile.
async fn fill_survey(
    config: &Config,
    client: &Client,
    initial: &InitialCluster,
    port: &WithoutData,
    file: &mut FirstStartFile,
    survey: &mut Survey,
) -> anyhow::Result<bool> {
    let names = initial.names().filter(|name| *name != config.name);
    let of_initial = names.map(async |name| (name.to_owned(), ask(client, initial.urls_of(name)).await));
    let others = file.known.iter().filter(|(url, _)| !initial.urls().any(|listed| listed == *url));
    let of_known = others.map(async |(url, cluster_id)| match ask(client, std::slice::from_ref(url)).await {
        // An unrelated cluster has this address now.
        Answer::Running(cluster) if cluster.cluster_id != *cluster_id => (url.clone(), Answer::NoData(None)),
        answer => (url.clone(), answer),
    });
    (survey.initial, survey.known) = join(join_all(of_initial), join_all(of_known)).await;

    // A call of a cluster with another id counts only if it was meant for this address, and not for an outdated name.
    let is_own = |authority: &str| config.initial_advertise_peer_urls.iter().any(|url| url.authority() == authority);
    let calls = port.take_calls().filter(|call| call.cluster_id == survey.cluster_id || is_own(&call.authority));
    let calls: Vec<_> = calls.collect();
    sim::plant_bug!(CallersIgnored, let calls = Vec::new());
    let callers = calls.iter().map(|call| (&call.peer_urls, call.cluster_id));
    let listed = survey.running().flat_map(|view| view.members.iter().map(|m| (&m.peer_urls, view.cluster_id)));
    let urls = callers.chain(listed).flat_map(|(urls, cluster_id)| urls.iter().map(move |url| (url, cluster_id)));
    Ok(!file.remember(config, urls)?)
}

/// Returns `given`, or with `--discovery-kubernetes` the pods of the StatefulSet. A fixed list would miss the members
/// that `kubectl scale` has added, and a member without data could create a second cluster beside them.
async fn current_members(config: &Config, given: &InitialCluster, waiting: &Waiting) -> anyhow::Result<InitialCluster> {
    if !config.discovery_kubernetes {
        return Ok(given.clone());
    }
    loop {
        match Pod::read(&config.name).await {
            Err(e @ kubernetes::Error::NoResponse(_)) => {
                tracing::warn!("{e}; trying again");
                waiting.set(&e.to_string());
            }
            pod => return Ok(pod?.members(&join::advertised_peer_urls(config))?),
        }
        tokio::time::sleep(SLOW_RETRY_PAUSE).await;
    }
}

enum Attempt {
    Joined(Box<InitialLog>),
    /// A later attempt may succeed.
    Failed(String),
}

/// Asks the member with these URLs whether the cluster runs.
async fn ask(client: &Client, urls: &[String]) -> Answer {
    match ask_member(urls, |url| client.members(url, ASK_TIMEOUT)).await {
        Ok(cluster) => Answer::Running(cluster),
        Err(Error::NoData { consent, .. }) => Answer::NoData(consent),
        Err(e) => {
            tracing::debug!("cannot query another member: {e}");
            Answer::None
        }
    }
}

/// Returns the view of the member at `url` after it has reached a quorum.
async fn confirmed_view(client: &Client, url: &str) -> Option<RunningCluster> {
    // This is the only linearizable read on etcd's peer port. etcd 3.4 lacks it.
    match client.downgrade_enabled(url, QUORUM_TIMEOUT).await {
        Ok(_) | Err(Error::Unsupported { .. }) => client.members(url, ASK_TIMEOUT).await.ok(),
        Err(_) => None,
    }
}

/// Asks the cluster that has a quorum to add this member as a learner. A member with a `standby_file` already knows
/// that it was replaced. It retries after errors, because no operator watches its start. One that `stays_out` joins
/// only if an operator has added it.
async fn join_running(
    config: &Config,
    Starting { client, root, .. }: &Starting,
    survey: &Survey,
    standby_file: Option<&StandbyFile>,
    stays_out: bool,
) -> anyhow::Result<Attempt> {
    let candidates = survey.running().filter(|view| standby_file.is_none_or(|file| file.cluster_id == view.cluster_id));
    let views = join_all(candidates.map(|view| confirmed_view(client, &view.url))).await;
    if views.is_empty() {
        return Ok(Attempt::Failed(NO_CLUSTER_OF_STANDBY.to_owned()));
    }
    let confirmed: Vec<RunningCluster> = views.into_iter().flatten().collect();
    let cluster = match first_start::choose_cluster(survey, &confirmed) {
        Ok(cluster) => cluster,
        Err(wait) => return Ok(Attempt::Failed(wait.to_string())),
    };
    let peer_urls = join::advertised_peer_urls(config);
    let is_own = |member: &&Member| member.peer_urls.iter().any(|url| peer_urls.contains(url));
    let (own, others): (Vec<&Member>, Vec<&Member>) = cluster.members.iter().partition(is_own);
    let actd = find_actd(client, &cluster.url, &confirmed).await;
    let mut was_replaced = standby_file.is_some();
    if !was_replaced && actd.as_ref().is_ok_and(|(_, replacements)| repair::was_replaced(replacements, &peer_urls)) {
        let other_urls = others.iter().flat_map(|member| member.peer_urls.clone()).collect();
        StandbyFile { cluster_id: cluster.cluster_id, peer_urls: other_urls, has_old_data: false }.write(config)?;
        was_replaced = true;
    }
    if stays_out && own.is_empty() && !was_replaced {
        return Ok(Attempt::Failed(WAS_REMOVED.to_owned()));
    }
    let as_standby = config.standby || was_replaced;
    // The cluster's limit decides. But if the log entry carries no limit, this member applies it with its own, which
    // must allow one learner.
    let has_room = config.learners_max() > 0;
    let request = JoinRequest { peer_urls: peer_urls.clone(), promote: None, as_standby };
    let joined = match actd {
        _ if !has_room => Err(Error::Refused(Refusal::TooManyLearners.into())),
        Ok((url, _)) => client.join(&url, &request, JOIN_TIMEOUT).await,
        Err(e) => Err(e),
    };
    let is_added = own.first().is_some_and(|own| first_start::is_unused_learner(own.id, cluster, &confirmed));
    if let (Err(e), Some(root)) = (&joined, root)
        && Root::can_help(e)
        && !is_added
        // After `member remove` of a voter, no standby is promoted.
        && (!as_standby || own.iter().all(|own| own.is_learner))
    {
        let added = add_as_root(client, root, &cluster.members, own.first().copied()).await;
        return Ok(Attempt::Failed(added.map_or_else(
            |e| format!("cannot join as root: {e:#}"),
            |()| "it is waiting for a quorum to list it as a member".to_owned(),
        )));
    }
    let joined = match joined {
        Ok(joined) => joined,
        // The failure does not matter: `member add` has already made this member a learner.
        Err(_) if is_added => cluster.clone(),
        Err(Error::Refused(request::Error::Member(Refusal::TooManyLearners))) => {
            let reason = "the cluster has as many learners and standbys as --max-learners allows; raise it on all members, or remove a lost learner with `actdctl member remove`";
            // A new standby exits. Other members retry: a standby may soon replace a removed voter, which makes room.
            if config.standby && !was_replaced && own.is_empty() {
                bail!(reason);
            }
            return Ok(Attempt::Failed(reason.to_owned()));
        }
        Err(Error::Unsupported { url }) => {
            let remedy = if as_standby {
                "run `actdctl member add --learner` for this member first. If it replaces a voter, run `member remove` before \
                 that, and `member promote` afterwards"
            } else {
                "run `actdctl member add`, and start this member with --initial-cluster-state=existing; an initial \
                 member that has never run needs --initial-cluster-state=new instead. If the cluster was \
                 restored, restore this member from the same snapshot"
            };
            let reason = format!("{url} runs etcd, which does not add members automatically; {remedy}");
            if !was_replaced {
                bail!(reason);
            }
            return Ok(Attempt::Failed(reason));
        }
        Err(e) => return Ok(Attempt::Failed(e.to_string())),
    };
    let Some(own_id) = joined.members.iter().find(is_own).map(|own| own.id) else {
        return Ok(Attempt::Failed("the new member list does not contain this member".to_owned()));
    };
    if let Err(e) = join::check_versions(client, own_id, &joined.members).await {
        return Ok(Attempt::Failed(e.to_string()));
    }
    tracing::info!("joining the running cluster as {}", if as_standby { "a standby" } else { "a new member" });
    Ok(Attempt::Joined(Box::new(InitialLog::of_new_member(own_id, joined))))
}

/// Adds this member as a learner through the client port. `own` is the member that has its peer URL now.
async fn add_as_root(client: &Client, root: &Root, members: &[Member], own: Option<&Member>) -> anyhow::Result<()> {
    match own {
        Some(own) if own.is_learner && !own.is_started() => Ok(()),
        // This process may be a second one with the flags of a member that still has its data.
        Some(own) if !matches!(ask(client, &own.peer_urls).await, Answer::NoData(_)) => {
            bail!("this member's peer URL does not point to this process")
        }
        _ => root.add(members, own.map(|own| own.id)).await,
    }
}

/// Returns the first URL at which actd responds, and its records of replaced members. Otherwise returns the error of
/// `first_url`.
async fn find_actd(
    client: &Client,
    first_url: &str,
    others: &[RunningCluster],
) -> Result<(String, Vec<Replacement>), Error> {
    let error = match client.replacements(first_url, FIND_TIMEOUT).await {
        Ok(replacements) => return Ok((first_url.to_owned(), replacements)),
        Err(e) => e,
    };
    for RunningCluster { url, .. } in others {
        if let Ok(replacements) = client.replacements(url, FIND_TIMEOUT).await {
            return Ok((url.clone(), replacements));
        }
    }
    Err(error)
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
            format!("cannot move the removed member's data from {} to {}", from.display(), to.display())
        })?;
        tracing::warn!(
            "this member was removed from its cluster; moved its data to {}, which it no longer uses",
            to.display()
        );
        anyhow::Ok(())
    };
    if !config.wal_dir.is_empty() {
        move_away(&config.wal_path(), &format!("{}.removed", config.wal_dir.trim_end_matches('/')))?;
    }
    move_away(&config.member_path(), &format!("{}/removed", config.data_dir))
}
