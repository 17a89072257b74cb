//! Bootstraps a member without data: as one of the first members of a new cluster, or as a new member of a running one.
//! This module fetches information from the other members; `cluster::bootstrap` evaluates it.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Display,
    time::Duration,
};

use actd_client::{
    names,
    pb::raftpb::{Entry, HardState},
};
use actd_config::Config;
use actd_kit::{go::Url, logs::LogRateLimiter};
use actd_replica::{
    discovery::dns::Resolver,
    peer::client::{Client, ask_all, ask_member},
    wal::{self, Wal},
};
use actd_store::cluster::{
    Member, Members, Version, bootstrap,
    bootstrap::{InitialCluster, NewCluster},
    discovery::DiscoveryKeys,
    first_start::RunningCluster,
    identity::Identity,
    ids,
};
use anyhow::{Context, anyhow, bail};
use futures_util::{StreamExt, future::join_all, stream::FuturesUnordered};

use super::{auto_join, discovery, initial_snapshot, srv, standby};
use crate::lifecycle::{RETRY_PAUSE, Starting, start::data::Ids};

/// Time limit per URL for asking the other members of a new cluster whether this member was started before.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// Time limit per URL for requests to the members of a running cluster.
const FETCH_TIMEOUT: Duration = Duration::from_secs(10);
/// Time limit per URL for asking whether a downgrade is in progress. It is short, because there may be no answer:
/// members need a quorum to answer, and a cluster of two members has none until the second one has started.
const DOWNGRADE_QUERY_TIMEOUT: Duration = Duration::from_secs(2);
/// Time limit for resolving a host name, including retries.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(30);

/// The ids of a new member and the initial content of its log.
pub(crate) struct InitialLog {
    pub ids: Ids,
    pub identity: Identity,
    /// The first entries of the log. Empty for a member that joins a running cluster, because it receives the log from
    /// the other members.
    pub entries: Vec<Entry>,
    pub hard_state: Option<HardState>,
    /// The members of the new cluster, or of the running cluster that this member joins.
    pub initial_members: Vec<Member>,
}

impl InitialLog {
    /// The log of a new member of a running cluster.
    pub(crate) fn of_new_member(member: u64, cluster: RunningCluster) -> Self {
        let RunningCluster { cluster_id, identity, members, .. } = cluster;
        let ids = Ids { member, cluster: cluster_id };
        Self { ids, identity, entries: Vec::new(), hard_state: None, initial_members: members }
    }

    /// The log of an initial member of a new cluster.
    pub(crate) fn of_initial_member(member: u64, cluster: NewCluster, identity: Identity) -> Self {
        let ids = Ids { member, cluster: cluster.cluster_id };
        let (entries, hard_state) = (cluster.entries(), Some(cluster.hard_state()));
        Self { ids, identity, entries, hard_state, initial_members: cluster.members }
    }
}

pub(crate) async fn bootstrap_member(config: &Config, starting: &Starting) -> anyhow::Result<InitialLog> {
    let client = &starting.client;
    starting.waiting.set("it is querying the other members");
    if standby::is_standby(config) {
        let initial = initial_cluster(config)?;
        return auto_join::join_or_create(config, starting, &initial).await;
    }
    let cluster_exists = config.initial_cluster_state == "existing";
    if !config.discovery.endpoints.is_empty() {
        starting.waiting.set("it is waiting for the discovery service to list all initial members");
        let (initial, own_id) = discover_members(config, cluster_exists).await?;
        // The discovery token is also the cluster token.
        let token = config.discovery.token.clone();
        if config.joins_by_itself() {
            let config = Config { initial_cluster_token: token, ..config.clone() };
            return auto_join::join_or_create(&config, starting, &initial).await;
        }
        return Ok(InitialLog::of_initial_member(own_id, initial.new_cluster(&token), Identity::default()));
    }
    let initial = initial_cluster(config)?;
    match &config.initial_cluster_state[..] {
        "auto" => auto_join::join_or_create(config, starting, &initial).await,
        "existing" => join(config, client, &initial).await,
        _ => create_cluster(config, client, &initial).await,
    }
}

pub(crate) fn initial_cluster(config: &Config) -> anyhow::Result<InitialCluster> {
    InitialCluster::parse(&config.initial_cluster).map_err(initial_cluster_error)
}

fn initial_cluster_error(reason: impl Display) -> anyhow::Error {
    anyhow!("error setting up initial cluster: {reason}")
}

/// On the first start with `--discovery-srv`, returns the settings with the initial members from DNS records. Otherwise
/// returns them unchanged.
pub(crate) async fn with_members_from_dns(config: &Config) -> anyhow::Result<Config> {
    if config.discovery_srv.is_empty() || has_log(config)? {
        return Ok(config.clone());
    }
    srv::with_members(config, &Resolver::system()).await.map_err(initial_cluster_error)
}

pub(crate) fn has_log(config: &Config) -> anyhow::Result<bool> {
    let log = wal::Options::new(config.wal_path());
    Ok(Wal::exists(&*log.disk, &log.dir)?)
}

pub(crate) fn advertised_peer_urls(config: &Config) -> Vec<String> {
    config.initial_advertise_peer_urls.iter().map(ToString::to_string).collect()
}

/// Finds the initial members through the discovery service. Also returns the initial id of this member.
async fn discover_members(config: &Config, cluster_exists: bool) -> anyhow::Result<(InitialCluster, u64)> {
    let registration = InitialCluster::single_member(&config.name, &advertised_peer_urls(config));
    registration.check_name_and_urls(&config.name)?;
    if cluster_exists {
        bail!("discovery URL should not be set when joining existing initial cluster");
    }
    let settings = &config.discovery;
    let own_id =
        registration.new_cluster(&settings.token).member_id(&config.name).context("cannot compute the member ID")?;
    let keys = DiscoveryKeys::new(&settings.token, own_id);
    let initial = discovery::join(settings, keys, &registration.to_string())
        .await
        .map_err(|reason| anyhow!("failed to join discovery cluster ({reason})"))?;
    if initial.has_duplicate_url() {
        bail!("discovery cluster {initial} has duplicate url");
    }
    let cluster = initial.new_cluster(&settings.token);
    // If two members have the same name, the list contains only one member, with the URLs of both. Its id is computed
    // from the URLs, so it differs from the id of this member.
    if !cluster.members.iter().any(|other| other.id == own_id) {
        bail!(
            "another member of the discovery cluster {initial} has the same name as this one; give each member its own --name"
        );
    }
    Ok((initial, own_id))
}

/// Checks that `initial` lists this member with the URLs that it advertises.
pub(crate) async fn check_advertised_urls(config: &Config, initial: &InitialCluster) -> anyhow::Result<()> {
    let advertised_peer_urls = advertised_peer_urls(config);
    match initial.check_advertised_urls(&config.name, &advertised_peer_urls, str::to_owned) {
        Err(bootstrap::Error::NotAdvertised { .. } | bootstrap::Error::NotInInitialCluster { .. }) => {
            let resolved = resolve_all(initial.urls().chain(advertised_peer_urls.iter().map(String::as_str))).await;
            initial.check_advertised_urls(&config.name, &advertised_peer_urls, |url| resolved_form(&resolved, url))?;
        }
        result => result?,
    }
    Ok(())
}

/// Creates a new cluster. Each member computes the same ids and entries from the same member list.
async fn create_cluster(config: &Config, client: &Client, initial: &InitialCluster) -> anyhow::Result<InitialLog> {
    check_advertised_urls(config, initial).await?;
    let cluster = initial.new_cluster(&initial_snapshot::cluster_token(config));
    let own_id = cluster.member_id(&config.name).context("--initial-cluster does not contain this member")?;
    let running = fetch_members(client, &initial.other_urls(&config.name), PROBE_TIMEOUT, |_| true).await;
    if running.is_some_and(|running| running.has_served(own_id)) {
        bail!("member {} has already been bootstrapped", ids::hex(own_id));
    }
    Ok(InitialLog::of_initial_member(own_id, cluster, Identity::default()))
}

/// Waits at the first start after a restore while members from before the restore run. They have the same ids, and
/// their leader would write its log over the restored data.
pub(crate) async fn wait_for_earlier_members(Starting { client, waiting, .. }: &Starting, ids: Ids, members: &Members) {
    let others = || members.iter().filter(|member| member.id != ids.member).flat_map(|member| &member.peer_urls);
    let mut log_limiter = LogRateLimiter::default();
    loop {
        let views = ask_all(others(), |url| client.members(url, PROBE_TIMEOUT)).await.into_iter().flatten();
        let mut earlier = views.filter(|view| view.cluster_id == ids.cluster && view.has_served(ids.member));
        let Some(RunningCluster { url, .. }) = earlier.next() else { return };
        let reason = format!(
            "the member at {url} is still running with the data from before the restore; stop it, and restore it, too. \
             To replace only this member, empty its data directory and add it as a new one"
        );
        log_limiter.admit().inspect(|_| tracing::warn!("cannot start with the restored data yet: {reason}"));
        waiting.set(&reason);
        tokio::time::sleep(PROBE_TIMEOUT).await;
    }
}

/// Joins a running cluster to which this member was added. The running cluster provides the ids now, and later the log.
async fn join(config: &Config, client: &Client, initial: &InitialCluster) -> anyhow::Result<InitialLog> {
    initial.check_name_and_urls(&config.name)?;
    let other_urls = initial.other_urls(&config.name);
    // Right after this member was added, some of the others may not list it yet.
    let is_complete = |members: &[Member]| members.len() == initial.names().count();
    let running = fetch_members(client, &other_urls, FETCH_TIMEOUT, is_complete).await.context(
        "cannot fetch cluster info from peer urls: could not retrieve cluster information from the given URLs",
    )?;
    let (cluster_id, members) = (running.cluster_id, &running.members);
    let own_id = match initial.id_in_running_cluster(&config.name, members, str::to_owned) {
        Err(bootstrap::Error::NoMatch { .. }) => {
            let listed = members.iter().flat_map(|member| &member.peer_urls).map(String::as_str);
            let resolved = resolve_all(initial.urls().chain(listed)).await;
            initial.id_in_running_cluster(&config.name, members, |url| resolved_form(&resolved, url))
        }
        result => result,
    };
    let own_id =
        own_id.map_err(|e| anyhow!("error validating peerURLs {}: {e}", format_members(cluster_id, members)))?;
    // If the cluster knows client URLs of this member, the member was started before and has lost its log. It must not
    // start again: it may lack acknowledged writes, and could help to elect a leader that lacks them, too.
    if running.has_served(own_id) {
        bail!(
            "member {} has been started before, but its WAL is empty: its data was lost. Its vote could help to elect \
             a leader that lacks acknowledged writes. Remove the member from the cluster and add it as a new one",
            ids::hex(own_id)
        );
    }
    check_versions(client, own_id, members).await?;
    let learners = members.iter().filter(|member| member.is_learner).count();
    if learners > config.learners_max() {
        bail!("membership: too many learner members in cluster");
    }
    Ok(InitialLog::of_new_member(own_id, running))
}

/// Checks that this member may join the cluster with the release that it runs. Other members that do not know the
/// cluster version yet are ignored.
pub(crate) async fn check_versions(client: &Client, own_id: u64, members: &[Member]) -> anyhow::Result<()> {
    let mut cluster_versions = Vec::new();
    let mut downgrading = None;
    for member in members.iter().filter(|member| member.id != own_id) {
        match ask_member(&member.peer_urls, |url| client.versions(url, FETCH_TIMEOUT)).await {
            Ok(versions) => cluster_versions.extend(versions.cluster.parse::<Version>()),
            Err(e) => tracing::warn!("cannot get a member's version: {e}"),
        }
        if downgrading.is_none() {
            let ask = |url| client.downgrade_enabled(url, DOWNGRADE_QUERY_TIMEOUT);
            downgrading = ask_member(&member.peer_urls, ask).await.ok();
        }
    }
    let own_release = Version::own();
    Ok(bootstrap::check_versions(own_release, &cluster_versions, downgrading.unwrap_or(false))?)
}

/// Returns the cluster as one of `urls` describes it. Prefers a list that `is_expected` accepts. If there is
/// none, returns the first response.
async fn fetch_members(
    client: &Client,
    urls: &[&str],
    timeout: Duration,
    is_expected: impl Fn(&[Member]) -> bool,
) -> Option<RunningCluster> {
    // Ask all members at once. Some of them may still be starting and do not respond yet. If they were asked one after
    // the other, their timeouts would add up.
    let mut responses: FuturesUnordered<_> = urls.iter().map(|url| client.members(url, timeout)).collect();
    let mut first = None;
    while let Some(response) = responses.next().await {
        match response {
            Ok(answer) if is_expected(&answer.members) => return Some(answer),
            Ok(answer) => first = first.or(Some(answer)),
            Err(e) => tracing::info!("cannot get the member list: {e}"),
        }
    }
    first
}

/// Maps each URL with a host name to the same URL with an IP address. Names that do not resolve in time are left out.
async fn resolve_all<'a>(urls: impl Iterator<Item = &'a str>) -> BTreeMap<String, String> {
    let urls: BTreeSet<&str> = urls.collect();
    // Resolve all names at once, so that an unknown name does not delay the others.
    let resolved = join_all(urls.into_iter().map(|url| tokio::time::timeout(RESOLVE_TIMEOUT, resolve(url)))).await;
    resolved.into_iter().flatten().flatten().collect()
}

/// Resolves the host name in a URL. Returns the URL, and the same URL with the IP address. Retries until the name
/// resolves. Returns `None` if the URL contains no host name.
async fn resolve(text: &str) -> Option<(String, String)> {
    let url = Url::parse(text).ok()?;
    if url.is_unix_socket() || url.host() == "localhost" || url.host().parse::<std::net::IpAddr>().is_ok() {
        return None;
    }
    loop {
        match names::resolve(&format!("{}:{}", url.host(), url.port())).await {
            Ok(found) => {
                let address = found.first().map_or_else(|| url.host().to_owned(), |address| address.ip().to_string());
                return Some((text.to_owned(), url.with_host(&address).to_string()));
            }
            Err(e) => {
                tracing::warn!(host = url.host(), "cannot resolve a peer URL: {e}; retrying");
                tokio::time::sleep(RETRY_PAUSE).await;
            }
        }
    }
}

fn resolved_form(resolved: &BTreeMap<String, String>, url: &str) -> String {
    resolved.get(url).cloned().unwrap_or_else(|| url.to_owned())
}

/// Formats a running cluster like etcd does in its error messages.
fn format_members(cluster_id: u64, members: &[Member]) -> String {
    let member = |m: &Member| {
        format!(
            "&{{ID:{} RaftAttributes:{{PeerURLs:[{}] IsLearner:{}}} Attributes:{{Name:{} ClientURLs:[{}]}}}}",
            ids::hex(m.id),
            m.peer_urls.join(" "),
            m.is_learner,
            m.name,
            m.client_urls.join(" ")
        )
    };
    let members: Vec<String> = members.iter().map(member).collect();
    format!("{{ClusterID:{} Members:[{}] RemovedMemberIDs:[]}}", ids::hex(cluster_id), members.join(" "))
}
