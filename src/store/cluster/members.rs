//! The replicated member list. The applier (the actor in `apply`) owns it, and writes each change to the store in the
//! same batch as the applied index.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use actd_client::pb::{etcdserverpb, membershippb, raftpb};
use actd_kit::sim;
use serde::{Deserialize, Serialize};

use super::{Change, Version, ids, json, repair::Replacement};
use crate::storage::{self, Bucket, Snapshot, Storage, WriteBatch};

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Member {
    pub id: u64,
    pub peer_urls: Vec<String>,
    pub is_learner: bool,
    /// Whether this learner has added itself as a standby. So a leader can tell a dead standby from the learner of an
    /// operator. It is not set by `member add`, even if that learner then starts with `--standby`, nor in a store that
    /// comes from etcd.
    pub is_standby: bool,
    /// The name of the member. A member that was added to a running cluster has no name until it has started and
    /// published its name. Initial members have their name from the beginning.
    pub name: String,
    pub client_urls: Vec<String>,
}

impl Member {
    /// Returns whether the member has started. Only started members have a name. Initial members count as started from
    /// the beginning.
    pub fn is_started(&self) -> bool {
        !self.name.is_empty()
    }
}

/// The reason why a membership change was refused when it was applied. The log entry counts as applied, but raft
/// continues to use the old members.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    #[error("a member with this id has been removed")]
    Removed,
    #[error("a member with this id exists")]
    Exists,
    #[error("no such member")]
    NotFound,
    #[error("a peer URL belongs to another member")]
    PeerUrlExists,
    #[error("the member is not a learner")]
    NotLearner,
    #[error("too many learners")]
    TooManyLearners,
    /// Without a voter, the cluster could never accept another change. The check in `reconfig` is not enough: two
    /// removals that are proposed at the same time can both pass it.
    #[error("the member is the only voter")]
    OnlyVoter,
}

/// Reasons why a committed entry cannot be applied. The process must then exit.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    #[error("cannot set the attributes of member {0:x}, because there is no such member")]
    UnknownMember(u64),
    #[error("invalid cluster version: {0}")]
    Version(#[from] super::version::ParseError),
    #[error(
        "invalid downgrade; server version is lower than determined cluster version: this is {own}, the cluster is at \
         {cluster}"
    )]
    TooOld { own: Version, cluster: Version },
}

/// The state of a downgrade to an older release. If there is no downgrade, `target_version` is empty and `enabled` is
/// false.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Downgrade {
    #[serde(rename = "target-version", default)]
    pub target_version: String,
    #[serde(default)]
    pub enabled: bool,
}

impl Downgrade {
    /// Returns the target version of the downgrade in progress.
    pub fn target(&self) -> Option<Version> {
        self.target_version.parse().ok().filter(|_| self.enabled)
    }
}

/// The members, the ids of removed members, the cluster version, and the state of a downgrade. Cloning copies only a
/// pointer. Later changes of the original do not affect the clone.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Members(Arc<MembersState>);

#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct MembersState {
    members: BTreeMap<u64, Member>,
    /// Ids of removed members. No new member can get one of these ids.
    removed: BTreeSet<u64>,
    /// The records of those removed members that were replaced, by id.
    replacements: BTreeMap<u64, Replacement>,
    cluster_version: Option<Version>,
    downgrade: Downgrade,
}

const FIRST_STORAGE_VERSION: Version = Version::new(3, 6, 0);
pub const CLUSTER_VERSION_KEY: &[u8] = b"clusterVersion";
const DOWNGRADE_KEY: &[u8] = b"downgrade";
const REMOVED_VALUE: &[u8] = b"removed";

impl Members {
    /// Loads the members from the store.
    pub fn load(storage: &dyn Storage) -> Result<Self, storage::Error> {
        Self::load_snapshot(&storage.snapshot())
    }

    /// Loads the members from a snapshot of the store.
    pub fn load_snapshot(snapshot: &Snapshot) -> Result<Self, storage::Error> {
        let mut state = MembersState::default();
        decode_rows(snapshot, Bucket::Members, |key, value| {
            let member = Member::from(serde_json::from_slice::<MemberJson>(value).map_err(|e| e.to_string())?);
            if parse_id(key)? != member.id {
                return Err(format!("the key is not the id of the stored member {:x}", member.id));
            }
            state.members.insert(member.id, member);
            Ok(())
        })?;
        decode_rows(snapshot, Bucket::MembersRemoved, |key, value| {
            let id = parse_id(key)?;
            state.removed.insert(id);
            // etcd reads only the key of such a row.
            if let Ok(replacement) = serde_json::from_slice(value) {
                state.replacements.insert(id, replacement);
            }
            Ok(())
        })?;
        decode_rows(snapshot, Bucket::Cluster, |key, value| {
            match key {
                CLUSTER_VERSION_KEY => {
                    let text = std::str::from_utf8(value).map_err(|e| e.to_string())?;
                    state.cluster_version = Some(text.parse().map_err(|e: super::version::ParseError| e.to_string())?);
                }
                DOWNGRADE_KEY => state.downgrade = serde_json::from_slice(value).map_err(|e| e.to_string())?,
                _ => {}
            }
            Ok(())
        })?;
        Ok(Self(Arc::new(state)))
    }

    pub fn get(&self, id: u64) -> Option<&Member> {
        self.0.members.get(&id)
    }

    /// Iterates over all members in ascending order of their ids.
    pub fn iter(&self) -> impl Iterator<Item = &Member> {
        self.0.members.values()
    }

    pub fn len(&self) -> usize {
        self.0.members.len()
    }

    /// Returns whether the cluster has one member, and has never had another.
    pub fn has_always_had_one(&self) -> bool {
        self.len() == 1 && self.removed_ids().next().is_none()
    }

    pub fn is_empty(&self) -> bool {
        self.0.members.is_empty()
    }

    /// Iterates over the ids of removed members in ascending order.
    pub fn removed_ids(&self) -> impl Iterator<Item = u64> {
        self.0.removed.iter().copied()
    }

    /// Returns true if `self` and `other` are clones of the same member list. If the result is false, they may still be
    /// equal.
    pub fn is_same(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }

    pub fn is_removed(&self, id: u64) -> bool {
        self.0.removed.contains(&id)
    }

    /// Iterates over the records of all members that were replaced.
    pub fn replacements(&self) -> impl Iterator<Item = &Replacement> {
        self.0.replacements.values()
    }

    /// Returns true if no member has published its name since the cluster was created or restored.
    pub fn is_new(&self) -> bool {
        self.0.removed.is_empty() && self.iter().all(|member| member.client_urls.is_empty())
    }

    /// Returns how many voters were removed for a replacement that is not complete yet.
    pub fn missing_voters(&self) -> usize {
        let wanted = self.replacements().map(|replacement| replacement.voters_wanted).max();
        wanted.unwrap_or(0).saturating_sub(self.voter_count())
    }

    pub fn voter_count(&self) -> usize {
        self.len() - self.learner_count()
    }

    /// Returns the member that has one of these peer URLs.
    pub fn with_any_url(&self, peer_urls: &[String]) -> Option<&Member> {
        self.iter().find(|member| member.peer_urls.iter().any(|url| peer_urls.contains(url)))
    }

    /// Returns the members in the format of the response to `MemberList`.
    pub fn list(&self) -> Vec<etcdserverpb::Member> {
        self.iter().map(etcdserverpb::Member::from).collect()
    }

    /// Returns the configuration that raft uses: the ids of all voters and learners, in ascending order.
    pub fn conf_state(&self) -> raftpb::ConfState {
        let ids = |learner: bool| self.iter().filter(|m| m.is_learner == learner).map(|m| m.id).collect();
        raftpb::ConfState { voters: ids(false), learners: ids(true), auto_leave: Some(false), ..Default::default() }
    }

    /// Returns the cluster version, or `None` if the leader has not set it yet.
    pub fn cluster_version(&self) -> Option<Version> {
        self.0.cluster_version
    }

    /// Returns the storage version, which is reported to clients and written to snapshots. It equals the cluster
    /// version, so that every member can read the data. Returns `None` if the cluster version is not set or is below
    /// 3.6, because older releases have no storage version.
    pub fn storage_version(&self) -> Option<Version> {
        self.0.cluster_version.filter(|version| *version >= FIRST_STORAGE_VERSION)
    }

    pub fn downgrade(&self) -> &Downgrade {
        &self.0.downgrade
    }

    /// Returns an error if [`Members::apply`] would refuse `change`. `learners_max` is the setting of this member.
    pub fn check(&self, change: &Change, learners_max: usize) -> Result<(), Refusal> {
        let id = change.member_id();
        if self.is_removed(id) {
            return Err(Refusal::Removed);
        }
        match change {
            Change::AddWithLimit { learner, learners_max: limit_in_entry } => {
                sim::plant_bug!(OwnLearnerLimit, let limit_in_entry = &learners_max);
                self.check(&Change::Add(learner.clone()), *limit_in_entry)
            }
            Change::Add(_) if self.get(id).is_some() => Err(Refusal::Exists),
            Change::Add(member) if self.is_any_url_used(&member.peer_urls, None) => Err(Refusal::PeerUrlExists),
            Change::Add(member) if member.is_learner && self.learner_count() >= learners_max => {
                Err(Refusal::TooManyLearners)
            }
            Change::Add(_) => Ok(()),
            Change::Promote(_) => match self.get(id) {
                None => Err(Refusal::NotFound),
                Some(member) if !member.is_learner => Err(Refusal::NotLearner),
                Some(_) => Ok(()),
            },
            Change::Update { .. } | Change::Remove(_) | Change::Replace(_) if self.get(id).is_none() => {
                Err(Refusal::NotFound)
            }
            Change::Update { peer_urls, .. } if self.is_any_url_used(peer_urls, Some(id)) => {
                Err(Refusal::PeerUrlExists)
            }
            Change::Remove(_) | Change::Replace(_) if self.is_only_voter(id) => Err(Refusal::OnlyVoter),
            Change::Update { .. } | Change::Remove(_) | Change::Replace(_) => Ok(()),
        }
    }

    pub fn apply(&mut self, change: Change, learners_max: usize, batch: &mut WriteBatch) -> Result<(), Refusal> {
        self.check(&change, learners_max)?;
        let id = change.member_id();
        let state = Arc::make_mut(&mut self.0);
        match change {
            Change::Add(member) | Change::AddWithLimit { learner: member, .. } => {
                state.members.insert(id, member);
            }
            Change::Promote(_) => {
                let member = state.member_mut(id);
                member.is_learner = false;
                member.is_standby = false;
            }
            Change::Update { peer_urls, .. } => state.member_mut(id).peer_urls = peer_urls,
            Change::Remove(_) => {
                let removed = state.remove(id, batch);
                batch.put(Bucket::MembersRemoved, ids::hex(id), REMOVED_VALUE);
                state.update_replacements(Some(&removed), batch);
                return Ok(());
            }
            Change::Replace(mut replacement) => {
                state.remove(id, batch);
                // The removal of a standby leaves no voter missing.
                if replacement.voters_wanted <= state.voters().count() {
                    replacement.voters_wanted = 0;
                }
                batch.put(Bucket::MembersRemoved, ids::hex(id), json::to_vec(&replacement));
                state.replacements.insert(id, replacement);
                return Ok(());
            }
        }
        put_member_row(&state.members[&id], batch);
        state.update_replacements(None, batch);
        Ok(())
    }

    /// Stores the name and the client URLs that a member has published. Ignores them if the member was removed.
    pub(crate) fn set_attributes(
        &mut self,
        request: &membershippb::ClusterMemberAttrSetRequest,
        batch: &mut WriteBatch,
    ) -> Result<(), Error> {
        let id = request.member_id;
        if self.is_removed(id) {
            return Ok(());
        }
        if self.get(id).is_none() {
            return Err(Error::UnknownMember(id));
        }
        let attributes = request.member_attributes.clone().unwrap_or_default();
        let member = Arc::make_mut(&mut self.0).member_mut(id);
        member.name = attributes.name;
        member.client_urls = attributes.client_urls;
        put_member_row(member, batch);
        Ok(())
    }

    /// Sets the cluster version. `own_release` is the release of this member. If it is older than the new cluster
    /// version, this function fails, and the process must exit.
    pub fn set_cluster_version(
        &mut self,
        request: &membershippb::ClusterVersionSetRequest,
        own_release: Version,
        batch: &mut WriteBatch,
    ) -> Result<(), Error> {
        let version: Version = request.ver.parse()?;
        check_not_too_old(own_release, version)?;
        Arc::make_mut(&mut self.0).cluster_version = Some(version);
        batch.put(Bucket::Cluster, CLUSTER_VERSION_KEY, version.to_string());
        Ok(())
    }

    /// Checks that a member with this release is not too old for the cluster.
    pub fn check_release(&self, release: Version) -> Result<(), Error> {
        self.cluster_version().map_or(Ok(()), |version| check_not_too_old(release, version))
    }

    pub fn set_downgrade(&mut self, request: &membershippb::DowngradeInfoSetRequest, batch: &mut WriteBatch) {
        let downgrade = Downgrade { target_version: request.ver.clone(), enabled: request.enabled };
        batch.put(Bucket::Cluster, DOWNGRADE_KEY, json::to_vec(&downgrade));
        Arc::make_mut(&mut self.0).downgrade = downgrade;
    }

    pub fn learner_count(&self) -> usize {
        self.iter().filter(|member| member.is_learner).count()
    }

    fn is_only_voter(&self, id: u64) -> bool {
        self.0.voters().map(|voter| voter.id).eq([id])
    }

    /// Returns whether a member has one of these peer URLs. Skips the member `ignored_id`.
    fn is_any_url_used(&self, peer_urls: &[String], ignored_id: Option<u64>) -> bool {
        self.iter()
            .filter(|member| Some(member.id) != ignored_id)
            .any(|member| member.peer_urls.iter().any(|url| peer_urls.contains(url)))
    }
}

fn check_not_too_old(release: Version, cluster: Version) -> Result<(), Error> {
    let own = release.cluster_version();
    if own < cluster { Err(Error::TooOld { own, cluster }) } else { Ok(()) }
}

impl MembersState {
    fn member_mut(&mut self, id: u64) -> &mut Member {
        self.members.get_mut(&id).expect("the change was checked")
    }

    fn voters(&self) -> impl Iterator<Item = &Member> {
        self.members.values().filter(|member| !member.is_learner)
    }

    fn remove(&mut self, id: u64, batch: &mut WriteBatch) -> Member {
        self.removed.insert(id);
        batch.delete(Bucket::Members, ids::hex(id));
        self.members.remove(&id).expect("the change was checked")
    }

    /// Clears the fields of the [`Replacement`] records that a change has made obsolete. `removed` is the member that
    /// an operator has removed with this change.
    fn update_replacements(&mut self, removed: Option<&Member>, batch: &mut WriteBatch) {
        let voter_count = self.voters().count();
        let has_removed_voter = removed.is_some_and(|member| !member.is_learner);
        let settled_urls: Vec<String> = self.voters().chain(removed).flat_map(|m| m.peer_urls.clone()).collect();
        for (id, replacement) in &mut self.replacements {
            let before = replacement.clone();
            if voter_count >= replacement.voters_wanted || has_removed_voter {
                replacement.voters_wanted = 0;
            }
            if replacement.peer_urls.iter().any(|url| settled_urls.contains(url)) {
                replacement.peer_urls.clear();
            }
            if *replacement != before {
                batch.put(Bucket::MembersRemoved, ids::hex(*id), json::to_vec(replacement));
            }
        }
    }
}

impl From<&Member> for etcdserverpb::Member {
    fn from(member: &Member) -> Self {
        Self {
            id: member.id,
            name: member.name.clone(),
            peer_urls: member.peer_urls.clone(),
            client_urls: member.client_urls.clone(),
            is_learner: member.is_learner,
        }
    }
}

/// The JSON format of a member in stored rows and log entries. The order of the fields is part of the format.
#[derive(Serialize, Deserialize)]
pub(super) struct MemberJson {
    id: u64,
    #[serde(
        rename = "peerURLs",
        default,
        serialize_with = "json::null_if_empty",
        deserialize_with = "json::empty_if_null"
    )]
    peer_urls: Vec<String>,
    #[serde(rename = "isLearner", default, skip_serializing_if = "std::ops::Not::not")]
    is_learner: bool,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    name: String,
    #[serde(
        rename = "clientURLs",
        default,
        skip_serializing_if = "Vec::is_empty",
        deserialize_with = "json::empty_if_null"
    )]
    client_urls: Vec<String>,
    /// etcd ignores this field.
    #[serde(rename = "isStandby", default, skip_serializing_if = "std::ops::Not::not")]
    is_standby: bool,
}

impl From<Member> for MemberJson {
    fn from(member: Member) -> Self {
        let Member { id, peer_urls, is_learner, is_standby, name, client_urls } = member;
        Self { id, peer_urls, is_learner, is_standby, name, client_urls }
    }
}

impl From<MemberJson> for Member {
    fn from(member: MemberJson) -> Self {
        let MemberJson { id, peer_urls, is_learner, is_standby, name, client_urls } = member;
        Self { id, peer_urls, is_learner, is_standby, name, client_urls }
    }
}

/// Encodes the member list as JSON. Other members request it with the path `/members` on the peer port.
pub fn members_to_json<'a>(members: impl IntoIterator<Item = &'a Member>) -> Vec<u8> {
    let members: Vec<MemberJson> = members.into_iter().cloned().map(MemberJson::from).collect();
    json::to_vec(&members)
}

pub fn members_from_json(text: &[u8]) -> Result<Vec<Member>, serde_json::Error> {
    let members: Vec<MemberJson> = serde_json::from_slice(text)?;
    Ok(members.into_iter().map(Member::from).collect())
}

fn put_member_row(member: &Member, batch: &mut WriteBatch) {
    batch.put(Bucket::Members, ids::hex(member.id), json::to_vec(&MemberJson::from(member.clone())));
}

fn parse_id(key: &[u8]) -> Result<u64, String> {
    let text = std::str::from_utf8(key).map_err(|e| e.to_string())?;
    let id = u64::from_str_radix(text, 16).map_err(|e| e.to_string())?;
    // Reject other forms of the same number, for example with leading zeros. Otherwise two rows could have the same id.
    if ids::hex(id) == text { Ok(id) } else { Err("the key is not a member id".to_owned()) }
}

/// Calls the function `decode` for each row of a bucket. Stops at the first row that cannot be decoded, and returns an
/// error.
fn decode_rows(
    snapshot: &Snapshot,
    bucket: Bucket,
    mut decode: impl FnMut(&[u8], &[u8]) -> Result<(), String>,
) -> Result<(), storage::Error> {
    snapshot.try_scan(bucket, &[], &[], |key, value| {
        decode(key, &value).map(|()| true).map_err(|reason| {
            let key = String::from_utf8_lossy(key);
            storage::Error::Fatal(format!("row {key:?} of {}: {reason}", bucket.name()))
        })
    })
}
