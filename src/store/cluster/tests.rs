//! Tests of ids, versions, membership changes, the member list, and the bootstrap of a cluster. Codes such as C-1 name
//! rules of etcd's behaviour in `tests/data/reference/semantics.md`. `limits.md 15` is section 15 of the file
//! `limits.md` in the same directory.

use std::collections::BTreeSet;

use actd_client::pb::{
    etcdserverpb,
    membershippb::{Attributes, ClusterMemberAttrSetRequest, ClusterVersionSetRequest, DowngradeInfoSetRequest},
    raftpb::{ConfChange, ConfChangeType, ConfState},
};
use bytes::Bytes;
use prost::Message;
use rand::{RngExt, SeedableRng, rngs::StdRng};

use super::{
    bootstrap::{self, InitialCluster},
    ids::{self, RequestIds},
    *,
};
use crate::storage::{Bucket, MemStorage, Storage, WriteBatch};

/// Reads and writes rows of a store as texts.
trait TestRows {
    fn text(&self, bucket: Bucket, key: &str) -> Option<String>;
    fn put(&self, bucket: Bucket, key: &'static str, value: &'static str);
}

impl TestRows for MemStorage {
    fn text(&self, bucket: Bucket, key: &str) -> Option<String> {
        let value = self.get(bucket, key.as_bytes()).unwrap()?;
        Some(String::from_utf8(value.to_vec()).unwrap())
    }

    fn put(&self, bucket: Bucket, key: &'static str, value: &'static str) {
        let mut batch = WriteBatch::default();
        batch.put(bucket, key.as_bytes(), value.as_bytes());
        self.commit(batch).unwrap();
    }
}

fn strings(texts: &[&str]) -> Vec<String> {
    texts.iter().map(|text| (*text).to_owned()).collect()
}

fn voter(id: u64, url: &str) -> Member {
    Member { id, peer_urls: strings(&[url]), ..Member::default() }
}

fn learner(id: u64, url: &str) -> Member {
    Member { is_learner: true, ..voter(id, url) }
}

fn url_update(id: u64, url: &str) -> Change {
    Change::Update { id, peer_urls: strings(&[url]) }
}

fn attributes_request(id: u64, name: &str, client_urls: &[&str]) -> ClusterMemberAttrSetRequest {
    let attributes = Attributes { name: name.to_owned(), client_urls: strings(client_urls) };
    ClusterMemberAttrSetRequest { member_id: id, member_attributes: Some(attributes) }
}

fn apply_change(members: &mut Members, change: Change) -> Result<(), Refusal> {
    members.apply(change, 1, &mut WriteBatch::default())
}

fn cluster_with(initial_members: impl IntoIterator<Item = Member>) -> Members {
    let mut members = Members::default();
    for member in initial_members {
        apply_change(&mut members, Change::Add(member)).unwrap();
    }
    members
}

// --- Tests of member, cluster and request ids

#[test]
fn ids_of_a_default_cluster_match_etcd() {
    // Reference: semantics.md C-1, C-2, limits.md 15
    let id = ids::member_id_for_bootstrap(&strings(&["http://localhost:2380"]), "etcd-cluster");
    assert_eq!((ids::hex(id).as_str(), id), ("8e9e05c52164694d", 10_276_657_743_932_975_437));
    let cluster = ids::cluster_id(&[id]);
    assert_eq!((ids::hex(cluster).as_str(), cluster), ("cdf818194e3a8c32", 14_841_639_068_965_178_418));
}

#[test]
fn ids_do_not_depend_on_the_order_of_urls_and_members() {
    // Reference: semantics.md C-1, C-2
    let id = |urls: &[&str]| ids::member_id_for_add(&strings(urls), 1_700_000_000);
    assert_eq!(id(&["http://b:1", "http://a:1"]), 0x7b97_7714_42ac_ae57);
    assert_eq!(id(&["http://b:1", "http://a:1"]), id(&["http://a:1", "http://b:1"]));
    let (a, b, c) = (0x938e_7772_cd22_77e3, 0xa854_1d93_194c_0035, 0xf0f4_3b40_119c_769e);
    assert_eq!(ids::cluster_id(&[c, a, b]), 0xb7d3_aeee_6f77_f03c);
    assert_eq!(ids::hex(0xabc), "abc");
}

#[test]
fn request_ids_start_at_the_current_time() {
    // Reference: limits.md 15
    let ids = RequestIds::new(0x1234_5678_9abc_def0, 0xabcd_ef01_2345_6789);
    assert_eq!(ids.next_id(), 0xdef0_0123_4567_8901);
    assert_eq!(ids.next_id(), 0xdef0_0123_4567_8902);
    let ids = RequestIds::new(0xffff, (1 << 40) - 1);
    for _ in 0..255 {
        ids.next_id();
    }
    assert_eq!(ids.next_id(), 0xffff_0000_0000_0000, "the counter wraps within its 48 bits");
    let ids = RequestIds::new(0x8000, (1 << 40) - 1);
    for _ in 0..254 {
        ids.next_id();
    }
    assert_eq!(ids.next_lease_id(), 0xffff_ffff_ffff, "the top bit is cleared");
    assert_eq!(ids.next_lease_id(), 1, "0 is not a valid lease ID");
}

// --- Tests of versions

#[test]
fn versions_are_compared_as_numbers() {
    // Reference: semantics.md C-32, C-34
    let version = |text: &str| text.parse::<Version>().unwrap();
    assert_eq!(version("3.7.1").cluster_version().to_string(), "3.7.0");
    assert!(version("3.10.0") > version("3.9.9"));
    assert_eq!(version("3.8.0-alpha.1+git"), Version::new(3, 8, 0));
    assert!(version("3.6.5").is_one_minor_below(version("3.7.0")));
    assert!(!version("3.5.0").is_one_minor_below(version("3.7.0")));
    assert!(!version("2.6.0").is_one_minor_below(version("3.7.0")));
    for bad in ["", "3", "3.7", "3.7.1.0", "3.x.1", "3..1", "+3.7.1", "3.7.99999999999999999999", "v3.7.1"] {
        assert!(bad.parse::<Version>().is_err(), "{bad}");
    }
}

// --- Tests of membership changes in log entries

#[test]
fn membership_changes_are_encoded_as_in_etcd() {
    // Reference: files.md 6.3
    let started = Member { name: "a".to_owned(), ..voter(u64::MAX, "http://h:1") };
    let cases = [
        (
            Change::Add(started),
            ConfChangeType::ConfChangeAddNode,
            Some(r#"{"id":18446744073709551615,"peerURLs":["http://h:1"],"name":"a"}"#),
        ),
        (
            Change::Add(voter(7, "http://h:1")),
            ConfChangeType::ConfChangeAddNode,
            Some(r#"{"id":7,"peerURLs":["http://h:1"]}"#),
        ),
        (
            Change::Add(learner(7, "http://h:1")),
            ConfChangeType::ConfChangeAddLearnerNode,
            Some(r#"{"id":7,"peerURLs":["http://h:1"],"isLearner":true}"#),
        ),
        (Change::Promote(7), ConfChangeType::ConfChangeAddNode, Some(r#"{"id":7,"peerURLs":null,"isPromote":true}"#)),
        (
            url_update(7, "http://h:2"),
            ConfChangeType::ConfChangeUpdateNode,
            Some(r#"{"id":7,"peerURLs":["http://h:2"]}"#),
        ),
        (Change::Remove(7), ConfChangeType::ConfChangeRemoveNode, None),
    ];
    for (change, change_type, context) in cases {
        let encoded = change.encode(5);
        assert_eq!((encoded.id, encoded.node_id), (Some(5), Some(change.member_id())));
        assert_eq!(encoded.r#type, Some(i32::from(change_type)));
        assert_eq!(encoded.context.as_deref(), context.map(str::as_bytes), "{change:?}");
        assert_eq!(Change::decode(&encoded).unwrap(), change);
    }
    assert_eq!(Change::Remove(7).encode(0).encode_to_vec(), b"\x10\x01\x18\x07", "request ID 0 is omitted");
}

#[test]
fn json_is_escaped_as_in_etcd() {
    let name = "<a&b>\u{2028}\u{2029}\"\\\u{1}\u{8}\u{c}\u{7f}ü";
    let change = Change::Add(Member { name: name.to_owned(), ..voter(1, "http://h:1") });
    let encoded = change.encode(1);
    let expected = r#"{"id":1,"peerURLs":["http://h:1"],"name":"\u003ca\u0026b\u003e\u2028\u2029\"\\\u0001\b\f"#;
    let expected = format!("{expected}\u{7f}ü\"}}");
    assert_eq!(encoded.context.as_deref(), Some(expected.as_bytes()));
    assert_eq!(Change::decode(&encoded).unwrap(), change);
}

#[test]
fn malformed_membership_changes_cannot_be_decoded() {
    let change = |change_type, node_id, context: Option<&'static str>| ConfChange {
        id: None,
        r#type: change_type,
        node_id: Some(node_id),
        context: context.map(Bytes::from),
    };
    for bad in [
        change(None, 1, None),
        change(Some(0), 1, Some("{")),
        change(Some(0), 1, Some(r#"{"id":-1}"#)),
        change(Some(0), 1, Some(r#"{"id":2,"peerURLs":["http://h:1"]}"#)),
        change(Some(0), 1, Some(r#"{"id":1,"peerURLs":["http://h:1"],"isLearner":true}"#)),
        change(Some(3), 1, Some(r#"{"id":1,"peerURLs":["http://h:1"]}"#)),
        change(Some(4), 1, Some(r#"{"id":1}"#)),
    ] {
        assert!(Change::decode(&bad).is_err(), "{bad:?}");
    }
    // A change may omit fields with the value 0, and may contain fields of later releases.
    let sparse = change(None, 1, Some(r#"{"id":1,"peerURLs":["http://h:1"],"clientURLs":null,"later":{}}"#));
    assert_eq!(Change::decode(&sparse).unwrap(), Change::Add(voter(1, "http://h:1")));
}

// --- Tests of the replicated member list

#[test]
fn invalid_changes_are_refused_without_effect() {
    // Reference: semantics.md C-8, C-11, C-14, C-18, C-21, files.md 6.3
    let mut members = cluster_with([voter(1, "http://a:1"), voter(2, "http://b:1"), learner(3, "http://c:1")]);
    apply_change(&mut members, Change::Remove(2)).unwrap();
    let before = members.list();
    let cases = [
        (Change::Add(voter(1, "http://z:1")), Refusal::Exists),
        (Change::Add(voter(1, "http://a:1")), Refusal::Exists),
        (Change::Add(voter(2, "http://b:1")), Refusal::Removed),
        (Change::Add(voter(4, "http://c:1")), Refusal::PeerUrlExists),
        (Change::Add(learner(4, "http://d:1")), Refusal::TooManyLearners),
        (Change::Add(learner(4, "http://a:1")), Refusal::PeerUrlExists),
        (Change::Promote(9), Refusal::NotFound),
        (Change::Promote(2), Refusal::Removed),
        (Change::Promote(1), Refusal::NotLearner),
        (url_update(9, "http://z:1"), Refusal::NotFound),
        (url_update(2, "http://z:1"), Refusal::Removed),
        (url_update(1, "http://c:1"), Refusal::PeerUrlExists),
        (Change::Remove(9), Refusal::NotFound),
        (Change::Remove(2), Refusal::Removed),
    ];
    for (change, refusal) in cases {
        let mut batch = WriteBatch::default();
        assert_eq!(members.apply(change.clone(), 1, &mut batch), Err(refusal), "{change:?}");
        assert!(batch.is_empty() && members.list() == before, "a refused change must have no effect");
    }
    assert_eq!(
        members.check(&Change::Add(learner(4, "http://d:1")), 2),
        Ok(()),
        "a second learner is allowed if the limit is 2"
    );
    assert_eq!(members.check(&url_update(1, "http://a:1"), 1), Ok(()), "a member may keep its own URL");
    assert_eq!(members.check(&Change::Add(voter(4, "http://b:1")), 1), Ok(()), "URLs of removed members may be reused");
}

#[test]
fn stored_rows_match_etcd() {
    // Reference: semantics.md C-5, C-6, C-23, H-34, files.md 5
    let rows = MemStorage::default();
    let mut members = Members::default();
    // Changes the member list, writes the changed rows, and returns the row of the member `abc`.
    let mut step = |change: &dyn Fn(&mut Members, &mut WriteBatch)| {
        let mut batch = WriteBatch::default();
        change(&mut members, &mut batch);
        rows.commit(batch).unwrap();
        rows.text(Bucket::Members, "abc")
    };
    let row = step(&|m, b| m.apply(Change::Add(learner(0xabc, "http://h:1")), 1, b).unwrap());
    assert_eq!(row.as_deref(), Some(r#"{"id":2748,"peerURLs":["http://h:1"],"isLearner":true}"#));
    let row = step(&|m, b| m.apply(url_update(0xabc, "http://h:2"), 1, b).unwrap());
    assert_eq!(row.as_deref(), Some(r#"{"id":2748,"peerURLs":["http://h:2"],"isLearner":true}"#));
    let row = step(&|m, b| m.set_attributes(&attributes_request(0xabc, "n", &["http://h:9"]), b).unwrap());
    let published = r#"{"id":2748,"peerURLs":["http://h:2"],"isLearner":true,"name":"n","clientURLs":["http://h:9"]}"#;
    assert_eq!(row.as_deref(), Some(published));
    let row = step(&|m, b| m.apply(Change::Promote(0xabc), 1, b).unwrap());
    let promoted = r#"{"id":2748,"peerURLs":["http://h:2"],"name":"n","clientURLs":["http://h:9"]}"#;
    assert_eq!(row.as_deref(), Some(promoted));
    let row = step(&|m, b| {
        m.apply(Change::Add(voter(0xdef, "http://i:1")), 1, b).unwrap();
        m.apply(Change::Remove(0xabc), 1, b).unwrap();
        let version = ClusterVersionSetRequest { ver: "3.7.0".to_owned() };
        m.set_cluster_version(&version, Version::new(3, 7, 1), b).unwrap();
        m.set_downgrade(&DowngradeInfoSetRequest { enabled: true, ver: "3.6.0".to_owned() }, b);
    });
    assert_eq!(row, None);
    assert_eq!(rows.text(Bucket::MembersRemoved, "abc").as_deref(), Some("removed"));
    assert_eq!(rows.text(Bucket::Cluster, "clusterVersion").as_deref(), Some("3.7.0"));
    let downgrade = r#"{"target-version":"3.6.0","enabled":true}"#;
    assert_eq!(rows.text(Bucket::Cluster, "downgrade").as_deref(), Some(downgrade));
    let loaded = Members::load(&rows).unwrap();
    assert!(loaded.is_removed(0xabc) && loaded.downgrade().enabled);
    assert_eq!(loaded.cluster_version(), Some(Version::new(3, 7, 0)));
    step(&|m, b| m.set_downgrade(&DowngradeInfoSetRequest::default(), b));
    let ended = r#"{"target-version":"","enabled":false}"#;
    assert_eq!(rows.text(Bucket::Cluster, "downgrade").as_deref(), Some(ended));
}

#[test]
fn loading_fails_on_invalid_rows() {
    for (bucket, key, value) in [
        (Bucket::Members, "abc", "{"),
        (Bucket::Members, "abd", r#"{"id":2748,"peerURLs":["http://h:1"]}"#),
        (Bucket::Members, "xyz", r#"{"id":2748,"peerURLs":["http://h:1"]}"#),
        (Bucket::Members, "0abc", r#"{"id":2748,"peerURLs":["http://h:1"]}"#),
        (Bucket::MembersRemoved, "", "removed"),
        (Bucket::Cluster, "clusterVersion", "3"),
        (Bucket::Cluster, "downgrade", "{"),
    ] {
        let rows = MemStorage::default();
        rows.put(bucket, key, value);
        assert!(Members::load(&rows).is_err(), "{bucket:?} {key} {value}");
    }
}

#[test]
fn set_attributes_ignores_removed_members_and_rejects_unknown_members() {
    let mut members = cluster_with([voter(1, "http://a:1"), voter(2, "http://b:1")]);
    apply_change(&mut members, Change::Remove(2)).unwrap();
    let mut batch = WriteBatch::default();
    assert_eq!(members.set_attributes(&attributes_request(2, "b", &[]), &mut batch), Ok(()));
    assert_eq!(members.set_attributes(&attributes_request(3, "c", &[]), &mut batch), Err(Error::UnknownMember(3)));
    let version = ClusterVersionSetRequest { ver: "latest".to_owned() };
    assert!(matches!(members.set_cluster_version(&version, Version::new(3, 7, 1), &mut batch), Err(Error::Version(_))));
    assert!(batch.is_empty());
}

#[test]
fn the_storage_version_exists_since_release_3_6() {
    // Reference: semantics.md C-36
    let (mut members, mut batch) = (Members::default(), WriteBatch::default());
    assert_eq!(members.storage_version(), None);
    for (version, expected) in
        [("3.0.0", None), ("3.5.0", None), ("3.6.0", Some(6)), ("3.7.0", Some(7)), ("3.6.0", Some(6))]
    {
        let set = ClusterVersionSetRequest { ver: version.to_owned() };
        members.set_cluster_version(&set, Version::new(3, 7, 1), &mut batch).unwrap();
        assert_eq!(members.storage_version(), expected.map(|minor| Version::new(3, minor, 0)), "{version}");
    }
}

#[test]
fn members_older_than_their_cluster_are_refused() {
    // Reference: semantics.md C-34
    let (mut members, mut batch) = (Members::default(), WriteBatch::default());
    let set = |version: &str| ClusterVersionSetRequest { ver: version.to_owned() };
    let own = Version::new(3, 7, 1);
    assert_eq!(members.check_release(own), Ok(()), "no cluster version yet");
    members.set_cluster_version(&set("3.7.0"), own, &mut batch).unwrap();
    assert_eq!(members.check_release(own), Ok(()));
    let older = Version::new(3, 6, 9);
    let refusal = Error::TooOld { own: Version::new(3, 6, 0), cluster: Version::new(3, 7, 0) };
    assert_eq!(members.check_release(older), Err(refusal));
    let before = members.clone();
    assert!(matches!(members.set_cluster_version(&set("3.8.0"), own, &mut batch), Err(Error::TooOld { .. })));
    assert_eq!(members, before);
    // Even during a downgrade, a member with an older release does not start until the cluster version is lowered.
    members.set_downgrade(&DowngradeInfoSetRequest { enabled: true, ver: "3.6.0".to_owned() }, &mut batch);
    assert!(members.check_release(older).is_err());
}

#[test]
fn members_and_voters_are_sorted_by_id() {
    // Reference: semantics.md C-3, C-6, files.md 9.6
    let members = cluster_with([voter(1 << 63, "http://a:1"), voter(5, "http://b:1"), learner(7, "http://c:1")]);
    assert_eq!(members.list().iter().map(|m| m.id).collect::<Vec<_>>(), [5, 7, 1 << 63]);
    let learner =
        etcdserverpb::Member { id: 7, peer_urls: strings(&["http://c:1"]), is_learner: true, ..Default::default() };
    assert_eq!(members.list()[1], learner);
    let expected =
        ConfState { voters: vec![5, 1 << 63], learners: vec![7], auto_leave: Some(false), ..Default::default() };
    assert_eq!(members.conf_state(), expected);
    assert!(!members.get(5).unwrap().is_started());
}

#[test]
fn a_clone_is_unaffected_by_later_changes() {
    let mut members = cluster_with([voter(1, "http://a:1"), voter(2, "http://b:1")]);
    let view = members.clone();
    apply_change(&mut members, Change::Remove(1)).unwrap();
    assert!(view.get(1).is_some() && members.get(1).is_none());
}

#[test]
fn last_voter_is_not_removed() {
    let mut members = cluster_with([voter(1, "http://a:1"), voter(2, "http://b:1"), learner(3, "http://c:1")]);
    apply_change(&mut members, Change::Remove(1)).unwrap();
    assert_eq!(apply_change(&mut members, Change::Remove(2)), Err(Refusal::OnlyVoter));
    apply_change(&mut members, Change::Remove(3)).unwrap();
    assert_eq!(members.len(), 1);
}

/// Applies random changes, and compares their results with a simple model. After each change, the member list in memory
/// must match the stored rows.
#[test]
fn memory_and_stored_rows_always_match() {
    // Reference: semantics.md C-14, C-29, H-30, H-31
    for seed in 0..20 {
        let mut rng = StdRng::seed_from_u64(seed);
        let rows = MemStorage::default();
        let mut members = Members::default();
        let mut removed = BTreeSet::new();
        for step in 0..300 {
            let id = rng.random_range(1..12);
            let url = format!("http://h{}:1", rng.random_range(0..8));
            let mut batch = WriteBatch::default();
            let known = members.get(id).cloned();
            match rng.random_range(0..6) {
                0 | 1 => {
                    let member = if rng.random() { voter(id, &url) } else { learner(id, &url) };
                    let is_url_free = members.iter().all(|m| m.peer_urls[0] != url);
                    let has_room = !member.is_learner || members.iter().filter(|m| m.is_learner).count() < 2;
                    let is_accepted = members.apply(Change::Add(member), 2, &mut batch).is_ok();
                    assert_eq!(is_accepted, known.is_none() && !removed.contains(&id) && is_url_free && has_room);
                }
                2 => {
                    let is_accepted = members.apply(Change::Promote(id), 2, &mut batch).is_ok();
                    assert_eq!(is_accepted, known.is_some_and(|m| m.is_learner));
                }
                3 => {
                    let is_url_free = members.iter().all(|m| m.id == id || m.peer_urls[0] != url);
                    let is_accepted = members.apply(url_update(id, &url), 2, &mut batch).is_ok();
                    assert_eq!(is_accepted, known.is_some() && is_url_free);
                }
                4 if rng.random_range(0..4) == 0 => {
                    let is_only_voter = members.iter().filter(|m| !m.is_learner).map(|m| m.id).eq([id]);
                    let is_accepted = members.apply(Change::Remove(id), 2, &mut batch).is_ok();
                    assert_eq!(is_accepted, known.is_some() && !is_only_voter);
                    if is_accepted {
                        removed.insert(id);
                    }
                }
                _ => {
                    let is_accepted =
                        members.set_attributes(&attributes_request(id, "n", &["http://c:1"]), &mut batch).is_ok();
                    assert_eq!(is_accepted, known.is_some() || removed.contains(&id));
                }
            }
            rows.commit(batch).unwrap();
            let loaded = Members::load(&rows).unwrap();
            assert!(loaded.iter().eq(members.iter()), "seed {seed} step {step}");
            assert!((0..12).all(|id| loaded.is_removed(id) == removed.contains(&id)), "seed {seed} step {step}");
        }
    }
}

// --- Tests of the bootstrap of a new cluster

fn initial_cluster(text: &str) -> InitialCluster {
    InitialCluster::parse(text).unwrap()
}

#[test]
fn the_first_entries_of_a_default_cluster_match_etcd() {
    // Reference: files.md 2.3, 2.5, 6.3
    let new_cluster = initial_cluster("default=http://localhost:2380").new_cluster("etcd-cluster");
    assert_eq!(new_cluster.cluster_id, 0xcdf8_1819_4e3a_8c32);
    assert_eq!(new_cluster.member_id("default"), Some(0x8e9e_05c5_2164_694d));
    assert_eq!(new_cluster.member_id("other"), None);
    let context = r#"{"id":10276657743932975437,"peerURLs":["http://localhost:2380"],"name":"default"}"#;
    let id = b"\xcd\xd2\x91\x8b\xd2\xb8\x81\xcf\x8e\x01";
    let change = [b"\x10\x00\x18", &id[..], b"\x22", &[context.len() as u8], context.as_bytes()].concat();
    let entry = [b"\x08\x01\x10\x01\x18\x01\x22", &[change.len() as u8][..], &change].concat();
    let entries: Vec<Vec<u8>> = new_cluster.entries().iter().map(Message::encode_to_vec).collect();
    assert_eq!(entries, [entry]);
    assert_eq!(new_cluster.hard_state().encode_to_vec(), b"\x08\x01\x10\x00\x18\x01");
}

#[test]
fn the_first_entries_add_all_initial_members_ordered_by_id() {
    // Reference: semantics.md C-1, C-2, limits.md 17
    let text = "c=http://10.0.0.3:2380,a=http://10.0.0.1:2380,b=http://10.0.0.2:2380";
    let new_cluster = initial_cluster(text).new_cluster("tkn");
    assert_eq!(new_cluster.cluster_id, 0xb7d3_aeee_6f77_f03c);
    let names: Vec<&str> = new_cluster.members.iter().map(|m| m.name.as_str()).collect();
    assert_eq!(names, ["a", "b", "c"]);
    let entries = new_cluster.entries();
    assert!(entries.iter().zip(1..).all(|(entry, index)| entry.index == Some(index) && entry.term == Some(1)));
    assert_eq!(new_cluster.hard_state().commit, Some(3));
    let mut members = Members::default();
    for entry in entries {
        let change = ConfChange::decode(entry.data.unwrap()).unwrap();
        apply_change(&mut members, Change::decode(&change).unwrap()).unwrap();
    }
    assert!(members.iter().eq(&new_cluster.members));
    assert_eq!(members.conf_state().voters.len(), 3);
}

#[test]
fn an_initial_member_may_have_several_urls() {
    let cluster = initial_cluster("b=http://h:3,a=http://h:2,a=http://h:1");
    assert_eq!(cluster.to_string(), "a=http://h:1,a=http://h:2,b=http://h:3");
    assert_eq!(cluster.check_advertised_urls("a", &strings(&["http://h:2", "http://h:1"]), str::to_owned), Ok(()));
    assert_eq!(cluster.new_cluster("t").members.iter().map(|m| m.peer_urls.len()).sum::<usize>(), 3);
}

#[test]
fn errors_in_the_initial_cluster_are_explained() {
    // Reference: limits.md 17
    let refuse = |text: &str, name: &str, advertised: &[&str]| {
        initial_cluster(text).check_advertised_urls(name, &strings(advertised), str::to_owned).unwrap_err().to_string()
    };
    assert_eq!(
        refuse("default=http://h:1", "zz", &["http://h:1"]),
        r#"couldn't find local name "zz" in the initial cluster configuration"#
    );
    assert_eq!(
        refuse("a=http://h:1,b=http://h:1", "a", &["http://h:1"]),
        "initial cluster a=http://h:1,b=http://h:1 has duplicate url"
    );
    assert_eq!(
        refuse("a=http://h:1", "a", &["http://i:1"]),
        "--initial-cluster has a=http://h:1 but missing from --initial-advertise-peer-urls=http://i:1 \
         (resolved urls: \"http://i:1\" != \"http://h:1\")"
    );
    assert_eq!(
        refuse("a=http://h:1", "a", &["http://h:1", "http://i:1"]),
        "--initial-advertise-peer-urls has http://i:1 but missing from --initial-cluster=a=http://h:1,a=http://i:1"
    );
    assert_eq!(
        refuse("a=http://h:1,a=http://j:1", "a", &["http://h:1"]),
        "--initial-cluster has a=http://j:1 but missing from --initial-advertise-peer-urls=http://h:1 \
         (len([\"http://h:1\"]) != len([\"http://h:1\" \"http://j:1\"]))"
    );
    assert!(InitialCluster::parse("a").unwrap_err().to_string().starts_with("URL scheme must be"));
    assert_eq!(
        initial_cluster("").check_advertised_urls("a", &[], str::to_owned),
        Err(bootstrap::Error::UnknownName("a".to_owned()))
    );
}

#[test]
fn attribute_and_version_requests_match_etcd() {
    // Reference: semantics.md C-5, C-32, files.md 6.2
    let publish = bootstrap::publish_request(1, "n", &strings(&["http://c:1"]));
    assert_eq!(publish.encode_to_vec(), b"\x08\x01\x12\x0f\x0a\x01n\x12\x0ahttp://c:1");
    let version = bootstrap::cluster_version_request(Version::new(3, 7, 1));
    assert_eq!(version.encode_to_vec(), b"\x0a\x053.7.0");
}

#[test]
fn a_member_joins_only_clusters_with_a_compatible_version() {
    // Reference: semantics.md C-34, limits.md 17
    let own = Version::new(3, 7, 1);
    let check = |reported: &[Version], downgrading| bootstrap::check_versions(own, reported, downgrading).is_ok();
    assert!(check(&[Version::new(3, 7, 0), Version::new(3, 4, 0)], false));
    assert!(!check(&[], false));
    assert!(!check(&[Version::new(3, 8, 0)], false));
    assert!(!check(&[Version::new(2, 3, 0)], false));
    assert!(check(&[Version::new(3, 8, 0)], true));
    assert!(!check(&[Version::new(3, 7, 0)], true));
}

#[test]
fn the_remaining_member_becomes_a_voter_before_the_others_are_removed() {
    // Reference: limits.md 17 (--force-new-cluster)
    let members = cluster_with([voter(1, "http://a:1"), voter(2, "http://b:1"), learner(3, "http://c:1")]);
    let changes_for = |id| bootstrap::force_new_cluster_changes(&members, Member { id, ..Member::default() });
    assert_eq!(changes_for(1), [Change::Remove(2), Change::Remove(3)]);
    assert_eq!(changes_for(3), [Change::Promote(3), Change::Remove(1), Change::Remove(2)]);
    assert!(matches!(&changes_for(4)[..], [Change::Add(_), Change::Remove(1), Change::Remove(2), Change::Remove(3)]));
}

#[test]
fn a_joining_member_is_found_by_its_resolved_urls() {
    // Reference: files.md 9.1
    let running = [voter(7, "http://10.0.0.1:1"), voter(9, "http://10.0.0.2:1")];
    let list = initial_cluster("a=http://one:1,b=http://10.0.0.2:1");
    let resolve = |url: &str| url.replace("one", "10.0.0.1");
    assert_eq!(list.id_in_running_cluster("a", &running, resolve), Ok(7));
    assert_eq!(list.id_in_running_cluster("b", &running, resolve), Ok(9));
    assert!(matches!(list.id_in_running_cluster("a", &running, str::to_owned), Err(bootstrap::Error::NoMatch { .. })));
    assert_eq!(list.id_in_running_cluster("a", &running[..1], resolve), Err(bootstrap::Error::MemberCount));
}
