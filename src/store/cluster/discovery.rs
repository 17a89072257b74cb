//! Bootstrap through another cluster (`--discovery-token`). First, an operator writes the size of the new cluster to a
//! key in the other cluster. Then each new member registers by writing a key of its own there. The first members that
//! register form the new cluster.
//!
//! This module defines the keys and selects the members. `lifecycle::joining::discovery` reads and writes the keys.

use super::{
    bootstrap::{self, InitialCluster},
    ids,
};

const REGISTRY_PATH: &str = "/_etcd/registry";

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    #[error("discovery: invalid peer URL")]
    InvalidUrl,
    #[error("discovery: size key is bad")]
    BadSize,
    #[error("discovery: size key not found")]
    NoSize,
    #[error("discovery: cluster is full")]
    Full,
}

/// The reason why a key in the other cluster is not a valid registration. Such a key is skipped.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SkipReason {
    #[error("invalid peer registry key")]
    Key,
    #[error("invalid peer info returned from discovery service")]
    Value,
    #[error("found duplicate peer from discovery service")]
    Duplicate,
}

/// The names of the keys that are used in the other cluster. They contain the discovery token.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DiscoveryKeys {
    /// The key that contains the number of initial members. An operator writes it.
    pub size_key: String,
    /// The prefix of all keys with which members register.
    pub members_prefix: String,
    /// The key with which this member registers.
    pub own_key: String,
}

impl DiscoveryKeys {
    pub fn new(token: &str, member_id: u64) -> Self {
        let registry = join_path(&[REGISTRY_PATH, token]);
        let members_prefix = join_path(&[&registry, "members"]);
        let own_key = join_path(&[&members_prefix, &ids::hex(member_id)]);
        Self { size_key: join_path(&[&registry, "_config/size"]), members_prefix, own_key }
    }
}

/// Joins `parts` to an absolute path. Removes empty components, and resolves `.` and `..`.
fn join_path(parts: &[&str]) -> String {
    let mut path: Vec<&str> = Vec::new();
    for name in parts.iter().flat_map(|part| part.split('/')) {
        match name {
            "" | "." => {}
            ".." => drop(path.pop()),
            name => path.push(name),
        }
    }
    format!("/{}", path.join("/"))
}

/// Parses the number of initial members. `value` is the value of [`DiscoveryKeys::size_key`], or `None` if this key
/// does not exist.
pub fn parse_size(value: Option<&[u8]>) -> Result<usize, Error> {
    let text = std::str::from_utf8(value.ok_or(Error::NoSize)?).map_err(|_| Error::BadSize)?;
    let size: i64 = text.parse().map_err(|_| Error::BadSize)?;
    usize::try_from(size).ok().filter(|size| *size > 0).ok_or(Error::BadSize)
}

/// The members that have registered so far.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Registrations {
    keys: DiscoveryKeys,
    /// Number of initial members of the new cluster.
    cluster_size: usize,
    /// The registered members in the order of their registration.
    members: Vec<Registration>,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Registration {
    create_revision: i64,
    key: String,
    /// The peer URLs of the member in the format `name=url`. If there are several, they are separated by commas.
    value: String,
}

impl Registrations {
    pub fn new(keys: DiscoveryKeys, cluster_size: usize) -> Self {
        Self { keys, cluster_size, members: Vec::new() }
    }

    /// Adds the registration of a member. Uses only the first value of a key, and ignores later writes and deletions of
    /// the key.
    pub fn add(&mut self, key: &[u8], value: &[u8], create_revision: i64) -> Result<(), SkipReason> {
        let trimmed = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim().to_owned();
        let key = trimmed(key);
        let value = trimmed(value);
        if !key.starts_with(&self.keys.members_prefix) {
            return Err(SkipReason::Key);
        }
        if !value.contains('=') {
            return Err(SkipReason::Value);
        }
        if self.members.iter().any(|member| member.key == key) {
            return Err(SkipReason::Duplicate);
        }
        let registration = Registration { create_revision, key, value };
        let position = self.members.partition_point(|member| *member < registration);
        self.members.insert(position, registration);
        Ok(())
    }

    /// Checks that this member can be part of the new cluster. Fails if members that registered earlier already fill
    /// the cluster.
    pub fn check_own_membership(&self) -> Result<(), Error> {
        let first = &self.members[..self.members.len().min(self.cluster_size)];
        let is_included = first.iter().any(|member| member.key == self.keys.own_key);
        if is_included || first.len() < self.cluster_size { Ok(()) } else { Err(Error::Full) }
    }

    pub fn cluster_size(&self) -> usize {
        self.cluster_size
    }

    pub fn count(&self) -> usize {
        self.members.len()
    }

    pub fn is_complete(&self) -> bool {
        self.members.len() >= self.cluster_size
    }

    /// Returns the initial members of the new cluster.
    pub fn initial_cluster(&self) -> Result<InitialCluster, Error> {
        let first: Vec<&str> =
            self.members.iter().take(self.cluster_size).map(|member| member.value.as_str()).collect();
        InitialCluster::parse(&first.join(",")).map_err(|_: bootstrap::Error| Error::InvalidUrl)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TOKEN: &str = "t";

    fn discovery_keys(id: u64) -> DiscoveryKeys {
        DiscoveryKeys::new(TOKEN, id)
    }

    fn registration_key(id: u64) -> String {
        discovery_keys(id).own_key
    }

    /// Returns the registrations as the member `own_id` sees them. `members` contains the id of each registered member,
    /// and the create revision of its key.
    fn registered(own_id: u64, cluster_size: usize, members: &[(u64, i64)]) -> Registrations {
        let mut registrations = Registrations::new(discovery_keys(own_id), cluster_size);
        for (id, revision) in members {
            let value = format!("m{id}=http://h:{id}");
            registrations.add(registration_key(*id).as_bytes(), value.as_bytes(), *revision).unwrap();
        }
        registrations
    }

    fn initial_cluster_text(registrations: &Registrations) -> String {
        registrations.initial_cluster().unwrap().to_string()
    }

    #[test]
    fn key_names_match_etcd() {
        // Reference: `tests/data/reference/limits.md`, section 17
        assert_eq!(
            discovery_keys(0x00ab_cdef),
            DiscoveryKeys {
                size_key: "/_etcd/registry/t/_config/size".into(),
                members_prefix: "/_etcd/registry/t/members".into(),
                own_key: "/_etcd/registry/t/members/abcdef".into(),
            }
        );
        assert_eq!(DiscoveryKeys::new("/a//b/./c/../", 1).own_key, "/_etcd/registry/a/b/members/1");
        assert_eq!(DiscoveryKeys::new("../../../..", 1).size_key, "/_config/size");
    }

    #[test]
    fn the_size_must_be_a_positive_number() {
        assert_eq!(parse_size(None), Err(Error::NoSize));
        for good in ["3", "+3", "03"] {
            assert_eq!(parse_size(Some(good.as_bytes())), Ok(3), "{good}");
        }
        for bad in ["", "0", "-1", "x", " 3", "3\n", "1_0", "9223372036854775808", "\u{663}"] {
            assert_eq!(parse_size(Some(bad.as_bytes())), Err(Error::BadSize), "{bad}");
        }
        assert_eq!(parse_size(Some(b"\xff")), Err(Error::BadSize));
    }

    #[test]
    fn members_that_registered_first_form_the_cluster() {
        // Reference: `tests/data/reference/limits.md`, section 17
        let four = [(1, 9), (2, 5), (3, 7), (4, 3)];
        for own in [2, 3, 4] {
            let registrations = registered(own, 3, &four);
            assert_eq!(registrations.check_own_membership(), Ok(()), "{own}");
            assert!(registrations.is_complete());
            assert_eq!(initial_cluster_text(&registrations), "m2=http://h:2,m3=http://h:3,m4=http://h:4");
        }
        assert_eq!(registered(1, 3, &four).check_own_membership(), Err(Error::Full));
        assert_eq!(registered(5, 3, &four).check_own_membership(), Err(Error::Full));
        // Registrations with the same create revision are sorted by key.
        assert_eq!(initial_cluster_text(&registered(1, 2, &[(3, 5), (1, 5), (2, 5)])), "m1=http://h:1,m2=http://h:2");
    }

    #[test]
    fn members_are_accepted_until_the_cluster_is_full() {
        assert_eq!(registered(3, 3, &[]).check_own_membership(), Ok(()));
        assert_eq!(registered(3, 3, &[(1, 1), (2, 2)]).check_own_membership(), Ok(()));
        assert!(!registered(3, 3, &[(1, 1), (2, 2)]).is_complete());
        assert_eq!(registered(4, 3, &[(1, 1), (2, 2), (3, 3)]).check_own_membership(), Err(Error::Full));
        assert_eq!(registered(1, 1, &[(1, 1)]).check_own_membership(), Ok(()));
    }

    #[test]
    fn repeated_and_invalid_registrations_are_skipped() {
        let mut registrations = registered(1, 2, &[(1, 4)]);
        let mut add = |key: &str, value: &str| registrations.add(key.as_bytes(), value.as_bytes(), 5);
        assert_eq!(add(&registration_key(1), "m1=http://other:1"), Err(SkipReason::Duplicate));
        assert_eq!(add(&registration_key(1), ""), Err(SkipReason::Value));
        assert_eq!(add(&registration_key(2), "http://h:2"), Err(SkipReason::Value));
        assert_eq!(add("/_etcd/registry/other/members/2", "m2=http://h:2"), Err(SkipReason::Key));
        assert_eq!(add(&format!(" {} ", registration_key(2)), "\tm2=http://h:2\n"), Ok(()));
        assert_eq!(initial_cluster_text(&registrations), "m1=http://h:1,m2=http://h:2");
    }

    #[test]
    fn a_registration_may_contain_several_urls() {
        let mut registrations = Registrations::new(discovery_keys(1), 1);
        registrations.add(registration_key(1).as_bytes(), b"a=http://h:1,a=http://h:2", 1).unwrap();
        assert_eq!(initial_cluster_text(&registrations), "a=http://h:1,a=http://h:2");
        let mut invalid = Registrations::new(discovery_keys(1), 1);
        invalid.add(registration_key(1).as_bytes(), b"a=http://h:1,a=ftp://h:2", 1).unwrap();
        assert_eq!(invalid.initial_cluster(), Err(Error::InvalidUrl));
    }
}
