//! Bootstrap of a new cluster. This module reads `--initial-cluster` and creates the first log entries. Each initial
//! member creates these entries itself, so their bytes must be the same on all members.

use std::{collections::BTreeMap, fmt};

use actd_client::pb::{
    membershippb::{Attributes, ClusterMemberAttrSetRequest, ClusterVersionSetRequest},
    raftpb::{Entry, EntryType, HardState},
};
use actd_kit::go::Url;
use prost::Message;

use super::{Change, Member, Members, Version, ids};

/// The term of the first log entries. The first election begins a new term.
pub const FIRST_TERM: u64 = 1;

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    #[error("{0}")]
    Url(String),
    #[error("couldn't find local name {0:?} in the initial cluster configuration")]
    UnknownName(String),
    #[error("initial cluster {0} has duplicate url")]
    DuplicateUrl(String),
    #[error("--initial-cluster has {missing} but missing from --initial-advertise-peer-urls={advertised} ({reason})")]
    NotAdvertised { missing: String, advertised: String, reason: String },
    #[error("--initial-advertise-peer-urls has {missing} but missing from --initial-cluster={advertised}")]
    NotInInitialCluster { missing: String, advertised: String },
    #[error("member count is unequal")]
    MemberCount,
    #[error("PeerURLs: no match found for existing member ({id}, [{urls}]), last resolver error ({reason})")]
    NoMatch { id: String, urls: String, reason: String },
}

/// This member cannot join the running cluster, because its version and that of the cluster are incompatible.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("incompatible with current running cluster")]
pub struct IncompatibleVersion;

/// A member with this release can join only clusters whose version is at least this one.
const OLDEST_SUPPORTED: Version = Version::new(3, 0, 0);

/// Checks that a member with the release `own_release` may join a running cluster. `cluster_versions` contains the
/// cluster version that each of the other members reports. During a downgrade, the release must be exactly one minor
/// release below the cluster version.
pub fn check_versions(
    own_release: Version,
    cluster_versions: &[Version],
    is_downgrading: bool,
) -> Result<(), IncompatibleVersion> {
    let own = own_release.cluster_version();
    let is_supported = |version: &Version| {
        let version = version.cluster_version();
        if is_downgrading { own.is_one_minor_below(version) } else { (OLDEST_SUPPORTED..=own).contains(&version) }
    };
    let can_join = !cluster_versions.is_empty() && cluster_versions.iter().all(is_supported);
    if can_join { Ok(()) } else { Err(IncompatibleVersion) }
}

/// Returns the membership changes that remove all members except `own_member` (`--force-new-cluster`). First,
/// `own_member` becomes a voter, because raft always needs at least one voter.
pub fn force_new_cluster_changes(members: &Members, own_member: Member) -> Vec<Change> {
    let mut changes = Vec::new();
    match members.get(own_member.id) {
        None => changes.push(Change::Add(own_member.clone())),
        Some(member) if member.is_learner => changes.push(Change::Promote(own_member.id)),
        Some(_) => {}
    }
    changes.extend(members.iter().filter(|member| member.id != own_member.id).map(|member| Change::Remove(member.id)));
    changes
}

/// Names and peer URLs of the initial members of a cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InitialCluster {
    /// Maps the name of each member to its peer URLs. The URLs are sorted.
    members: BTreeMap<String, Vec<String>>,
}

impl InitialCluster {
    /// Parses the value of `--initial-cluster`, for example `a=http://h:1,a=http://h:2,b=http://i:1`. URLs get their
    /// normal form.
    pub fn parse(text: &str) -> Result<Self, Error> {
        let mut members: BTreeMap<String, Vec<String>> = BTreeMap::new();
        for pair in text.split(',').filter(|pair| !pair.is_empty()) {
            let (name, url) = pair.split_once('=').unwrap_or((pair, ""));
            members.entry(name.to_owned()).or_default().push(Url::parse(url).map_err(Error::Url)?.to_string());
        }
        for urls in members.values_mut() {
            urls.sort_unstable();
        }
        Ok(Self { members })
    }

    /// Creates a cluster with one member. If `urls` is empty, the cluster has no members.
    pub fn single_member(name: &str, urls: &[String]) -> Self {
        let mut urls = urls.to_vec();
        urls.sort_unstable();
        let members = (!urls.is_empty()).then(|| (name.to_owned(), urls));
        Self { members: members.into_iter().collect() }
    }

    /// Checks that there is a member `name`, and that no URL is used twice.
    pub fn check_name_and_urls(&self, name: &str) -> Result<(), Error> {
        self.require_urls_of(name)?;
        if self.has_duplicate_url() { Err(Error::DuplicateUrl(self.to_string())) } else { Ok(()) }
    }

    pub fn has_duplicate_url(&self) -> bool {
        let mut all: Vec<&String> = self.members.values().flatten().collect();
        all.sort_unstable();
        all.windows(2).any(|pair| pair[0] == pair[1])
    }

    /// Checks that `--initial-cluster` lists the same peer URLs for the member `name` as this member advertises. If the
    /// texts of the URLs differ, the function `resolve` replaces host names by addresses, and the URLs are compared
    /// again. Also does the checks of [`Self::check_name_and_urls`].
    pub fn check_advertised_urls(
        &self,
        name: &str,
        advertised: &[String],
        resolve: impl Fn(&str) -> String,
    ) -> Result<(), Error> {
        let initial = self.require_urls_of(name)?;
        if same_urls(initial, advertised, &resolve) {
            return self.check_name_and_urls(name);
        }
        let mut advertised = advertised.to_vec();
        advertised.sort_unstable();
        let difference = |urls: &[String], other: &[String]| {
            urls.iter().filter(|url| !other.contains(url)).cloned().collect::<Vec<_>>()
        };
        let to_pairs = |urls: &[String]| urls.iter().map(|url| format!("{name}={url}")).collect::<Vec<_>>().join(",");
        let missing = difference(initial, &advertised);
        if !missing.is_empty() {
            let reason = describe_difference(&advertised, initial, &resolve);
            return Err(Error::NotAdvertised { missing: to_pairs(&missing), advertised: advertised.join(","), reason });
        }
        let missing = difference(&advertised, initial).join(",");
        // As in etcd, the message shows the advertised URLs after `--initial-cluster=`, although this is not the value
        // of that flag.
        Err(Error::NotInInitialCluster { missing, advertised: to_pairs(&advertised) })
    }

    /// Returns the id that the member `name` has in a running cluster, whose members are `running`. Returns an error if
    /// the peer URLs of these members differ from those in `--initial-cluster`.
    pub fn id_in_running_cluster(
        &self,
        name: &str,
        running: &[Member],
        resolve: impl Fn(&str) -> String,
    ) -> Result<u64, Error> {
        self.require_urls_of(name)?;
        if running.len() != self.members.len() {
            return Err(Error::MemberCount);
        }
        let mut running: Vec<&Member> = running.iter().collect();
        running.sort_by(|a, b| a.peer_urls.cmp(&b.peer_urls));
        let mut unmatched: Vec<(&String, &Vec<String>)> = self.members.iter().collect();
        unmatched.sort_by_key(|(_, urls)| *urls);
        // If a running member matches no initial member, the error message compares it only with the last initial
        // member, as in etcd.
        let last_urls = unmatched.last().map(|(_, urls)| *urls);
        let mut found_id = None;
        for member in running {
            let Some(position) = unmatched.iter().position(|(_, urls)| same_urls(urls, &member.peer_urls, &resolve))
            else {
                let reason = last_urls.map(|urls| describe_difference(&member.peer_urls, urls, &resolve));
                let reason = reason.unwrap_or_default();
                return Err(Error::NoMatch { id: ids::hex(member.id), urls: member.peer_urls.join(" "), reason });
            };
            let (matched_name, _) = unmatched.remove(position);
            if matched_name == name {
                found_id = Some(member.id);
            }
        }
        found_id.ok_or(Error::MemberCount)
    }

    /// Returns the peer URLs of all members except `name`, sorted.
    pub fn other_urls(&self, name: &str) -> Vec<&str> {
        let others = self.members.iter().filter(|(other, _)| *other != name);
        let mut urls: Vec<&str> = others.flat_map(|(_, urls)| urls).map(String::as_str).collect();
        urls.sort_unstable();
        urls
    }

    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.members.keys().map(String::as_str)
    }

    /// Returns the name of the member that has at least one of the URLs in `urls`.
    pub fn name_of(&self, urls: &[String]) -> Option<&str> {
        let has_any_url = |(_, known): &(&String, &Vec<String>)| known.iter().any(|url| urls.contains(url));
        self.members.iter().find(has_any_url).map(|(name, _)| &name[..])
    }

    pub fn urls_of(&self, name: &str) -> &[String] {
        self.members.get(name).map_or(&[], Vec::as_slice)
    }

    /// Returns the peer URLs of all members.
    pub fn urls(&self) -> impl Iterator<Item = &str> {
        self.members.values().flatten().map(String::as_str)
    }

    pub fn has_member(&self, name: &str) -> bool {
        self.members.contains_key(name)
    }

    /// Like [`Self::urls_of`], but fails if there is no member `name`.
    fn require_urls_of(&self, name: &str) -> Result<&Vec<String>, Error> {
        self.members.get(name).ok_or_else(|| Error::UnknownName(name.to_owned()))
    }

    /// Computes the ids of the new cluster and its members. `token` is the value of `--initial-cluster-token`.
    pub fn new_cluster(&self, token: &str) -> NewCluster {
        let mut members: Vec<Member> = self
            .members
            .iter()
            .map(|(name, peer_urls)| Member {
                id: ids::member_id_for_bootstrap(peer_urls, token),
                peer_urls: peer_urls.clone(),
                name: name.clone(),
                ..Member::default()
            })
            .collect();
        members.sort_unstable_by_key(|member| member.id);
        let ids: Vec<u64> = members.iter().map(|member| member.id).collect();
        NewCluster { cluster_id: ids::cluster_id(&ids), members }
    }
}

/// Formats the members as in `--initial-cluster`, sorted by name.
impl fmt::Display for InitialCluster {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let pairs = self.members.iter().flat_map(|(name, urls)| urls.iter().map(move |url| format!("{name}={url}")));
        f.write_str(&pairs.collect::<Vec<_>>().join(","))
    }
}

/// The ids and members of a new cluster. Every initial member computes the same values by itself.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NewCluster {
    pub cluster_id: u64,
    /// The initial members, sorted by id.
    pub members: Vec<Member>,
}

impl NewCluster {
    pub fn member_id(&self, name: &str) -> Option<u64> {
        self.members.iter().find(|member| member.name == name).map(|member| member.id)
    }

    /// Returns the first log entries of the cluster. Each entry adds one member. They are sorted by member id.
    pub fn entries(&self) -> Vec<Entry> {
        let change = |member: &Member| Change::Add(member.clone()).encode(0).encode_to_vec();
        let entry = |(index, member)| Entry {
            r#type: Some(EntryType::EntryConfChange.into()),
            term: Some(FIRST_TERM),
            index: Some(index),
            data: Some(change(member).into()),
        };
        (1..).zip(&self.members).map(entry).collect()
    }

    /// Returns the initial state of raft. The first log entries count as committed, because every member creates the
    /// same entries.
    pub fn hard_state(&self) -> HardState {
        HardState { term: Some(FIRST_TERM), vote: Some(0), commit: Some(self.members.len() as u64) }
    }
}

/// Creates the request that publishes the name and the client URLs of this member. After each start, the member
/// proposes this request until it is applied.
pub fn publish_request(member_id: u64, name: &str, client_urls: &[String]) -> ClusterMemberAttrSetRequest {
    let attributes = Attributes { name: name.to_owned(), client_urls: client_urls.to_vec() };
    ClusterMemberAttrSetRequest { member_id, member_attributes: Some(attributes) }
}

/// Creates the request with which the leader sets the cluster version.
pub fn cluster_version_request(version: Version) -> ClusterVersionSetRequest {
    ClusterVersionSetRequest { ver: version.cluster_version().to_string() }
}

/// Returns whether both lists contain the same URLs. If the texts of the URLs differ, the function `resolve` replaces
/// host names by addresses, and the URLs are compared again.
fn same_urls(a: &[String], b: &[String], resolve: impl Fn(&str) -> String) -> bool {
    let sorted = |urls: &[String], form: &dyn Fn(&str) -> String| {
        let mut urls: Vec<String> = urls.iter().map(|url| form(url)).collect();
        urls.sort_unstable();
        urls
    };
    let same = |form: &dyn Fn(&str) -> String| sorted(a, form) == sorted(b, form);
    same(&str::to_owned) || same(&resolve)
}

/// Describes the difference between the advertised peer URLs and those in `--initial-cluster`.
fn describe_difference(advertised: &[String], initial: &[String], resolve: impl Fn(&str) -> String) -> String {
    if advertised.len() != initial.len() {
        return format!("len({}) != len({})", quote_urls(advertised), quote_urls(initial));
    }
    let resolved = |urls: &[String]| {
        let mut urls: Vec<String> = urls.iter().map(|url| resolve(url)).collect();
        urls.sort_unstable();
        urls
    };
    let pair = resolved(advertised).into_iter().zip(resolved(initial)).find(|(a, b)| a != b);
    pair.map(|(a, b)| format!("resolved urls: {a:?} != {b:?}")).unwrap_or_default()
}

fn quote_urls(urls: &[String]) -> String {
    let urls: Vec<String> = urls.iter().map(|url| format!("{url:?}")).collect();
    format!("[{}]", urls.join(" "))
}
