//! Keeps the identity of the cluster in `member/identity.json`, and deals with other clusters that have the same cluster id.
//! `cluster::identity` has the rules.

use std::{
    path::PathBuf,
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::Context;
use futures_util::future::join_all;

use super::{STOP_TIMEOUT, json_file, stop_actor};
use crate::{
    actor::timers::{QUIET_INTERVAL, next_tick},
    cluster::identity::{Identity, RecoveryPoint, Split},
    config::Config,
    node::{Node, Replica},
    peer::{
        client::Error,
        identity::{Contact, IdentityCell},
    },
    raft,
};

/// Time limit for a call to a replaced member. It ends before the next call is due.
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
}

impl OwnIdentity {
    pub fn new(config: &Config, identity: Identity) -> Self {
        let (contacts_tx, contacts_rx) = flume::bounded(QUEUED_CONTACTS_MAX);
        Self { current: Arc::new(Arc::new(identity).into()), contacts_tx, contacts_rx, path: path(config) }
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
            () = self.call_replaced_members(&node.replica) => {}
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
            node.problems.set_split(split.report(&own, began.elapsed()));
            let leader = node.replica.member_connections.report(node.replica.raft_status.read().leader).identity;
            if own.adopts(&leader) {
                let identity = self.clone();
                let adopt = move || identity.learn(|own| own.adopts(&leader).then_some(leader));
                let _ = tokio::task::spawn_blocking(adopt).await;
            }
        }
    }

    /// Calls the members that the cluster has replaced and that have not returned. Otherwise they could return without data
    /// and create a second cluster, or run on as one without anybody noticing.
    async fn call_replaced_members(&self, replica: &Replica) {
        let (cluster_id, member_id) = (replica.settings.cluster_id, replica.settings.member_id);
        loop {
            next_tick(QUIET_INTERVAL).await;
            let (members, own) = (replica.view.load().members.clone(), self.current.load_full());
            let Some(caller) = members.get(member_id) else { continue };
            let calls = members.urls_of_replaced().into_iter().map(async |url| {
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
    let stop = move || stop_actor(&raft, raft::Control::Stop, Instant::now() + STOP_TIMEOUT);
    if tokio::task::spawn_blocking(stop).await.unwrap_or(false) && has_all_committed_entries(point, &node.replica) {
        tracing::warn!(survivor = url, "the cluster was recovered without this member");
        let _ = node.removed.set(());
        std::future::pending().await
    }
}
