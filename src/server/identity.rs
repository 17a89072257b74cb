//! Keeps the identity of the cluster in `member/identity.json`, and deals with other clusters that have the same cluster id.
//! `cluster::identity` has the rules.

use std::{
    collections::BTreeSet,
    path::PathBuf,
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::Context;
use futures_util::future::join_all;

use super::{STOP_TIMEOUT, join, json_file, stop_actor};
use crate::{
    actor::{
        shell::exit_on_thread_panic,
        timers::{QUIET_INTERVAL, next_tick},
    },
    cluster::{
        bootstrap::InitialCluster,
        identity::{Identity, RecoveryPoint, Split},
    },
    config::Config,
    node::{Caller, Node, Replica},
    peer::{
        client::Error,
        identity::{Contact, IdentityCell, random},
    },
    raft,
};

/// Time limit for a call to a former member. It ends before the next call is due.
const CALL_TIMEOUT: Duration = Duration::from_millis(900);
/// Further contacts are dropped. A refused member tries again ten times a second.
const QUEUED_CONTACTS_MAX: usize = 64;

fn path(config: &Config) -> PathBuf {
    config.member_path().join(Identity::FILE)
}

/// Returns `None` if the data comes from etcd, from a restore, or from a release without identities.
pub fn read(config: &Config) -> anyhow::Result<Option<Identity>> {
    json_file::read(&path(config))
        .context("the identity of the cluster is damaged; delete its file, and this member copies it from the leader")
}

pub fn write(config: &Config, identity: &Identity) -> anyhow::Result<()> {
    json_file::write(&path(config), identity)
}

/// The identity of a running member.
#[derive(Clone)]
pub struct OwnIdentity {
    pub current: IdentityCell,
    /// Receives the contacts with other clusters.
    pub contacts_tx: flume::Sender<Contact>,
    contacts_rx: flume::Receiver<Contact>,
    path: PathBuf,
    /// The peer URLs through which this member has joined.
    initial_urls: Vec<String>,
}

impl OwnIdentity {
    pub fn new(config: &Config, identity: Identity) -> Self {
        let (contacts_tx, contacts_rx) = flume::bounded(QUEUED_CONTACTS_MAX);
        let has_joined = config.standby || config.initial_cluster_state != "new";
        let initial = join::initial_cluster(config).ok().filter(|_| has_joined);
        let initial_urls = initial.iter().flat_map(InitialCluster::urls).map(str::to_owned).collect();
        Self {
            current: Arc::new(Arc::new(identity).into()),
            contacts_tx,
            contacts_rx,
            path: path(config),
            initial_urls,
        }
    }

    /// Replaces the identity if `learn` returns a new one. Blocks while it is saved, which happens once in a member's life.
    pub fn learn(&self, learn: impl FnOnce(&Identity) -> Option<Identity>) {
        let old = self.current.load_full();
        let Some(new) = learn(&old).map(Arc::new) else { return };
        // The applier and `watch` can learn it at the same moment. Only one of them writes the file.
        if Arc::ptr_eq(&self.current.compare_and_swap(&old, new.clone()), &old)
            && let Err(e) = json_file::write(&self.path, &*new)
        {
            tracing::warn!("{e:#}; after a restart, this member copies the identity of the cluster from the leader");
        }
    }

    /// Reports a split, and follows a recovery that has all committed entries of this member, by setting [`Node::removed`].
    /// Returns only if the member must start again.
    pub async fn watch(&self, node: &Node) {
        tokio::select! {
            () = self.handle_contacts(node) => {}
            () = self.complete(node) => {}
            () = self.call_former_members(&node.replica) => {}
        }
    }

    async fn handle_contacts(&self, node: &Node) {
        let (mut split, began) = (Split::default(), Instant::now());
        loop {
            let contact = tokio::select! {
                contact = self.contacts_rx.recv_async() => contact.ok(),
                () = next_tick(QUIET_INTERVAL) => None,
            };
            let own = self.current.load_full();
            if let Some(Contact { url, identity, is_trusted }) = contact {
                if let Some(point) = identity.recovered_from(&own).filter(|_| is_trusted)
                    && has_all_committed_entries(point, &node.replica)
                {
                    return follow_recovery(point, node, &url).await;
                }
                split.on_contact(url, identity, began.elapsed());
            }
            node.replica.monitor.set_split(split.report(&own, began.elapsed()));
        }
    }

    /// Finds the identity while it is unknown.
    async fn complete(&self, node: &Node) {
        while self.current.load().random == 0 {
            next_tick(QUIET_INTERVAL).await;
            let own = self.current.load_full();
            if let Some(found) = find_identity(&own, node).await {
                let identity = self.clone();
                let learn = move || identity.learn(|now| (*now == *own).then_some(found));
                let _ = tokio::task::spawn_blocking(exit_on_thread_panic("identity", learn)).await;
            }
        }
        std::future::pending().await
    }

    /// Calls the addresses of replaced members, and of initial members that were removed. Otherwise they could return without
    /// data and create a second cluster, or run on as one without anybody noticing.
    async fn call_former_members(&self, replica: &Replica) {
        let (cluster_id, member_id) = (replica.settings.cluster_id, replica.settings.member_id);
        loop {
            next_tick(QUIET_INTERVAL).await;
            let (members, own) = (replica.view.load().members.clone(), self.current.load_full());
            let Some(caller) = members.get(member_id) else { continue };
            let replaced = members.replacements().flat_map(|replaced| &replaced.peer_urls);
            let mut urls: BTreeSet<&String> = replaced.chain(&self.initial_urls).collect();
            urls.retain(|url| members.iter().all(|member| !member.peer_urls.contains(url)));
            let calls = urls.into_iter().map(async |url| {
                let identity = match replica.peer_client.announce(url, cluster_id, caller, CALL_TIMEOUT).await {
                    Err(Error::OtherCluster { identity, .. }) => identity,
                    // A member from before the recovery may have no identity.
                    Ok(other) if other.cluster_id == cluster_id && !own.obeys_removal_by(&other.identity) => {
                        other.identity
                    }
                    _ => return,
                };
                let _ = self.contacts_tx.try_send(Contact { url: url.clone(), identity, is_trusted: false });
            });
            join_all(calls).await;
        }
    }
}

/// Returns the identity of the leader. If this member leads and knows nothing, returns that of another member, or a new one.
async fn find_identity(own: &Identity, node: &Node) -> Option<Identity> {
    let replica = &node.replica;
    let (raft, members) = (replica.raft_status.read(), replica.view.load().members.clone());
    let last_reported = |id| replica.member_connections.report(id).identity;
    if !raft.is_leader || *own != Identity::default() {
        return last_reported(raft.leader).filter(|leader| own.adopts(leader));
    }
    let others = || members.iter().filter(|member| member.id != replica.settings.member_id).map(|member| member.id);
    let known = others().filter_map(last_reported).find(|other| own.adopts(other));
    // While a member runs etcd, asking again would be of no use.
    if known.is_some() || !others().all(|id| last_reported(id).is_some()) {
        return known;
    }
    let reports = node.members.current_reports().await;
    // The read shows that no other leader can have chosen an identity, and that no member is missing.
    let members = replica.linearizable_view(&Caller::MEMBER).await.ok()?.members.clone();
    let reported = members.iter().map(|member| match member.id == replica.settings.member_id {
        true => Some(own.clone()),
        false => reports.get(&member.id)?.identity.clone(),
    });
    let is_same_term = replica.raft_status.read().term == raft.term;
    Identity::of_older_cluster(random(), &reported.collect::<Vec<_>>()).filter(|_| is_same_term)
}

/// Returns whether a recovery has kept all entries that this member knows to be committed.
fn has_all_committed_entries(point: RecoveryPoint, replica: &Replica) -> bool {
    let (raft, view) = (replica.raft_status.read(), replica.view.load());
    // The term of a committed entry is known here only when it is applied. It is at most that of the last entry.
    let term = if view.applied_index >= raft.commit { view.applied_term } else { raft.last_term };
    point.contains(raft.commit.max(view.applied_index), term)
}

/// Leaves the earlier cluster. It may still have a quorum, so raft is stopped before the decision is final. Returns if an
/// entry was committed meanwhile.
async fn follow_recovery(point: RecoveryPoint, node: &Node, url: &str) {
    let raft = node.replica.raft.clone();
    let stop =
        exit_on_thread_panic("stop", move || stop_actor(&raft, raft::Control::Stop, Instant::now() + STOP_TIMEOUT));
    if tokio::task::spawn_blocking(stop).await.unwrap_or(false) && has_all_committed_entries(point, &node.replica) {
        tracing::warn!(survivor = url, "the cluster was recovered without this member");
        let _ = node.removed.set(());
        std::future::pending().await
    }
}
