//! Reads a write-ahead log that a real etcd has written, and appends to it.

use std::{
    path::Path,
    process::{Child, Command, Stdio},
};

use actd_client::pb::{
    etcdserverpb::{InternalRaftRequest, PutRequest, RequestHeader},
    raftpb,
};
use actd_replica::wal::{Error, Options, Wal};
use common::{eventually, free_ports};
use prost::Message;

const PUT_COUNT: usize = 5;

/// A running etcd. Dropping it kills the process.
struct Etcd(Child);

impl Drop for Etcd {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Runs etcdctl. Returns its output if it succeeds.
fn etcdctl(endpoint: &str, arguments: &[&str]) -> Option<String> {
    let output = Command::new(common::tool("etcdctl"))
        .env("ETCDCTL_API", "3")
        .args(["--endpoints", endpoint, "--dial-timeout", "1s", "--command-timeout", "2s"])
        .args(arguments)
        .output()
        .unwrap();
    output.status.success().then(|| String::from_utf8(output.stdout).unwrap())
}

/// Starts etcd and waits until it accepts writes. Returns its client URL, too.
fn start_etcd(data_dir: &Path) -> (Etcd, String) {
    let [client_url, peer_url] = free_ports().map(|port| format!("http://127.0.0.1:{port}"));
    let child = Command::new(common::tool("etcd"))
        .args(["--name", "m", "--data-dir"])
        .arg(data_dir)
        .args(["--listen-client-urls", &client_url, "--advertise-client-urls", &client_url])
        .args(["--listen-peer-urls", &peer_url, "--initial-advertise-peer-urls", &peer_url])
        .args(["--initial-cluster", &format!("m={peer_url}")])
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
        .unwrap();
    let etcd = Etcd(child);
    eventually("etcd accepts a put", || etcdctl(&client_url, &["put", "up", "1"]));
    (etcd, client_url)
}

#[test]
#[ignore = "needs root or other programs"]
fn the_log_of_a_real_etcd_can_be_read_and_extended() {
    // Reference: semantics.md D-28
    let home = tempfile::tempdir().unwrap();
    let data_dir = home.path().join("data");
    let (etcd, endpoint) = start_etcd(&data_dir);
    for number in 0..PUT_COUNT {
        assert!(etcdctl(&endpoint, &["put", &format!("key{number}"), &format!("value{number}")]).is_some());
    }

    // etcd and actd lock the log in the same way, so actd cannot open it while etcd runs.
    let dir = data_dir.join("member/wal");
    assert!(matches!(Wal::open(Options::new(&dir)), Err(Error::Locked { .. })));
    drop(etcd);

    let (mut wal, recovered) = Wal::open(Options::new(&dir)).unwrap();
    let mut puts = Vec::new();
    for entry in &recovered.entries {
        // Skips entries without a put, such as membership changes and the v2 request by which etcd 3.4 publishes the
        // name of a member.
        let Ok(request) = InternalRaftRequest::decode(entry.data()) else { continue };
        let Some(put) = request.put else { continue };
        if put.key.starts_with(b"key") {
            puts.push((put.key.to_vec(), put.value.to_vec()));
        }
    }
    let expected: Vec<_> = (0..PUT_COUNT)
        .map(|number| (format!("key{number}").into_bytes(), format!("value{number}").into_bytes()))
        .collect();
    assert_eq!(puts, expected);
    assert!(recovered.metadata.node_id() != 0 && recovered.metadata.cluster_id() != 0);
    assert_eq!(recovered.snapshot.index(), 0);
    assert!(recovered.hard_state.term() >= 2 && recovered.hard_state.vote() == recovered.metadata.node_id());
    assert_eq!(recovered.repair, None);

    // Appends an entry. The log must return it, and etcd must commit it after a restart.
    let last = recovered.entries.last().unwrap();
    let request = InternalRaftRequest {
        header: Some(RequestHeader { id: 1, ..Default::default() }),
        put: Some(PutRequest { key: "ours".into(), value: "appended".into(), ..Default::default() }),
        ..Default::default()
    };
    let next = raftpb::Entry {
        r#type: None,
        term: last.term,
        index: Some(last.index() + 1),
        data: Some(request.encode_to_vec().into()),
    };
    wal.append(std::slice::from_ref(&next), None, true).unwrap();
    wal.close().unwrap();
    let (reopened, entries) = Wal::open(Options::new(&dir)).map(|(wal, recovered)| (wal, recovered.entries)).unwrap();
    assert_eq!(entries[..entries.len() - 1], recovered.entries);
    assert_eq!(entries[entries.len() - 1], next);
    reopened.close().unwrap();
    let (_etcd, endpoint) = start_etcd(&data_dir);
    assert_eq!(etcdctl(&endpoint, &["get", "--print-value-only", "ours"]).as_deref(), Some("appended\n"));
}
