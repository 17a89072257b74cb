//! Finds out which release each member runs, and sets the cluster version by the rules in `cluster::upgrade`.

use std::time::Duration;

use actd_replica::peer::client::{Versions, ask_member};
use actd_store::cluster::{Version, bootstrap, upgrade};
use futures_util::future::join_all;

use super::{Error, Membership};

/// Timeout of a request to one member.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);

impl Membership {
    /// Returns the release that this member reports to others. Until an upgrade of the cluster is finished, this is the
    /// cluster version, although the member already runs a newer release.
    pub fn reported_release(&self) -> Version {
        let members = &self.local.view.load().members;
        upgrade::reported_release(Version::own(), members.cluster_version(), members.downgrade().enabled)
    }

    /// Returns the release that each member reports, without its patch number. The list begins with this member. It
    /// contains `None` for a member that does not respond.
    pub(crate) async fn reported_releases(&self) -> Vec<Option<Version>> {
        self.request_releases(self.reported_release(), |versions| &versions.reported_release).await
    }

    /// Requests the versions of each other member. `select` chooses one of the releases in the response: the reported
    /// one or the one that the member runs. The returned list begins with `own_release`, the release of this member.
    async fn request_releases(&self, own_release: Version, select: fn(&Versions) -> &str) -> Vec<Option<Version>> {
        let members = self.local.view.load().members.clone();
        let others = members.iter().filter(|member| member.id != self.local.settings.member_id);
        let releases = others.map(async |member| {
            let ask = |url| self.local.peer_client.versions(url, REQUEST_TIMEOUT);
            let versions = ask_member(&member.peer_urls, ask).await.ok()?;
            select(&versions).parse().ok().map(Version::cluster_version)
        });
        let mut releases = join_all(releases).await;
        releases.insert(0, Some(own_release.cluster_version()));
        releases
    }

    /// Returns the oldest release that any member could be running now. Requests are written into the log in a format
    /// that this release can read. From cluster version 3.5 on, returns the cluster version without asking the members,
    /// because all of them can read the current format.
    pub(crate) async fn oldest_release(&self) -> Version {
        match self.local.view.load().members.cluster_version() {
            Some(version) if version >= Version::RELEASE_3_5 => version,
            version => upgrade::lowest_possible_release(&self.reported_releases().await, version),
        }
    }

    /// Sets the cluster version if it must change. Raft rejects the proposal if this member no longer leads in `term`
    /// (H-40).
    pub(crate) async fn update_cluster_version(&self, term: u64) -> Result<(), Error> {
        let releases = self.reported_releases().await;
        let target = self.local.view.load().members.downgrade().target();
        self.set_cluster_version(&releases, target, Some(term)).await
    }

    /// Completes an upgrade: raises the cluster version to the lowest release that a member runs. Older releases cannot
    /// be used after this.
    pub(super) async fn finish_upgrade(&self) -> Result<(), Error> {
        let releases = self.request_releases(Version::own(), Versions::release).await;
        self.set_cluster_version(&releases, None, None).await
    }

    async fn set_cluster_version(
        &self,
        releases: &[Option<Version>],
        downgrade_target: Option<Version>,
        required_leader_term: Option<u64>,
    ) -> Result<(), Error> {
        let current = self.local.view.load().members.cluster_version();
        if let Some(version) = upgrade::next_version(current, upgrade::lowest_release(releases), downgrade_target) {
            let oldest_release = upgrade::lowest_possible_release(releases, current);
            self.propose_cluster_version(version, oldest_release, required_leader_term).await?;
        }
        Ok(())
    }

    /// Proposes `version` in a format that `oldest_release` can read.
    pub(crate) async fn propose_cluster_version(
        &self,
        version: Version,
        oldest_release: Version,
        required_leader_term: Option<u64>,
    ) -> Result<(), Error> {
        // There is no current version, and so no field `from`, when the cluster is new.
        let current = self.local.view.load().members.cluster_version();
        tracing::info!(from = current.map(tracing::field::display), to = %version, "setting the cluster version");
        let request = bootstrap::cluster_version_request(version);
        self.local.propose_readable_by(oldest_release, required_leader_term, request).await.map(drop)
    }
}

#[cfg(test)]
mod tests {
    use actd_client::pb::membershippb::ClusterVersionSetRequest;
    use actd_replica::raft::{Input, Proposal};

    use crate::node::test_support::test_node;

    #[tokio::test]
    async fn cluster_version_is_set_only_by_the_leader_of_the_given_term() {
        // Reference: semantics.md H-40
        let dir = tempfile::tempdir().unwrap();
        let (node, mailbox) = test_node(dir.path());
        let raft = async {
            loop {
                if let Some(Input::Propose(Proposal { required_leader_term, ticket, .. })) = mailbox.try_recv() {
                    return (required_leader_term, ticket);
                }
                tokio::task::yield_now().await;
            }
        };
        let update = node.members.update_cluster_version(7);
        tokio::pin!(update);
        let (required_leader_term, ticket) = tokio::select! {
            proposal = raft => proposal,
            result = &mut update => panic!("nothing was proposed: {result:?}"),
        };
        assert_eq!(required_leader_term, Some(7));
        let request = ClusterVersionSetRequest { ver: "3.7.0".into() };
        assert_eq!(ticket.request.unwrap().request, request.into());
    }
}
