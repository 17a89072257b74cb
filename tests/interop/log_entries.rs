//! etcd writes the parts of a request that it does not understand into its log and its rows. actd must skip them, too.
//!
//! The program in `entries` has written the fixture, with the decoder of etcd 3.7. `UNUSUAL_ENTRIES` names a larger
//! file.

use std::{env, fs::File, io};

use actd_client::pb::{etcdserverpb::InternalRaftRequest, raftpb};
use actd_replica::wal::{Options, Wal};
use actd_store::{auth, cluster::Version, request::LoggedRequest, storage::Bucket};
use base64::{Engine, prelude::BASE64_STANDARD};
use bytes::Bytes;
use flate2::read::GzDecoder;
use prost::Message;

use crate::support::{run_successfully, start};

fn field(number: u32, content: &[u8]) -> Vec<u8> {
    let mut encoded = Vec::new();
    prost::encoding::bytes::encode(number, &content.to_vec(), &mut encoded);
    encoded
}

#[test]
fn unusual_entries_are_decoded_as_by_etcd() {
    let fixture = common::repository().join("tests/data/unusual-entries.gz");
    let file = File::open(env::var_os("UNUSUAL_ENTRIES").map_or(fixture, Into::into)).unwrap();
    let lines = io::read_to_string(GzDecoder::new(file)).unwrap();
    let bytes = |text: &str| Bytes::from(BASE64_STANDARD.decode(text).unwrap());
    assert!(lines.lines().count() >= 2_000);
    for line in lines.lines() {
        let (entry, regular) = line.split_once(' ').unwrap();
        let logged = LoggedRequest::decode(&bytes(entry)).expect(entry);
        let ours = InternalRaftRequest::decode(&*logged.encode(Version::own())).unwrap();
        assert_eq!(ours, InternalRaftRequest::decode(bytes(regular)).unwrap(), "{entry}");
    }
}

#[test]
fn a_member_applies_unusual_entries_and_keeps_their_bytes() {
    let put = |key: &str, rest: &[u8]| [&field(1, key.as_bytes()), rest].concat();
    let groups = [[0x7b; 10_000], [0x7c; 10_000]].concat();
    let innermost_txn = field(2, &field(2, &put("/deep", b"\x10\x01")));
    let requests = [
        field(4, &put("/ann/x", b"\x10\x01")),
        // etcd accepts this with a high `--max-txn-ops`.
        field(6, &(1..4_999).fold(innermost_txn, |txn, _| field(2, &field(4, &txn)))),
        field(4, &put("/groups", &groups)),
        // Up to etcd 3.6, a group may contain the field 0, and end with another number.
        field(4, &put("/old", b"\x7b\x00\x00\x0c")),
    ];
    let mut server = start(&[]);
    server.terminate();
    let dir = server.data_dir().join("member/wal");
    let (mut wal, recovered) = Wal::open(Options::new(&dir)).unwrap();
    let entries = Vec::from_iter(requests.into_iter().zip(wal.last_index() + 1..).map(|(request, index)| {
        let data = [request, field(100, b"\x08\x01")].concat();
        raftpb::Entry { r#type: None, term: recovered.hard_state.term, index: Some(index), data: Some(data.into()) }
    }));
    wal.append(&entries, None, true).unwrap();
    wal.close().unwrap();

    server.restart();
    assert_eq!(run_successfully(&server, "get / --prefix"), "/ann/x\n\n/deep\n\n/groups\n\n/old\n\n");
    server.kill();
    let (_, recovered) = Wal::open(Options::new(&dir)).unwrap();
    assert!(entries.iter().all(|entry| recovered.entries.contains(entry)));
}

#[test]
fn users_and_roles_may_have_fields_with_the_wrong_wire_type() {
    let user = [field(1, b"ann"), field(4, b"\x0a\x00")].concat();
    assert!(auth::is_valid_row(Bucket::AuthUsers, b"ann", &user.into()));
    let role = [field(1, b"all"), field(2, b"\x12\x01k\x18\x01")].concat();
    assert!(auth::is_valid_row(Bucket::AuthRoles, b"all", &role.into()));
}
