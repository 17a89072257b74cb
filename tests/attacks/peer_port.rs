//! Raft messages and databases from strangers on the peer port, which has no TLS here.

use std::{
    io::{Read, Write},
    net::TcpStream,
    time::{Duration, Instant},
};

use actd_client::{
    Client,
    pb::{
        etcdserverpb::{StatusRequest, StatusResponse},
        raftpb::{Entry, Message, MessageType},
    },
};
use common::{Server, start_cluster};
use prost::Message as _;

use crate::attacks::scene::{Protection, Scene, wait_until_alone};

/// A member ID that no member of the cluster has.
const STRANGER: u64 = 0xbad;
/// Larger than every limit for posted messages.
const HUGE_POST_BYTES: usize = 400 << 20;
/// No write to the cluster may take longer than this. Its members share the disk and the cores with the attackers.
const WRITE_DELAY_MAX: Duration = Duration::from_millis(400);

struct Target<'a> {
    server: &'a Server,
    cluster_id: u64,
    member_id: u64,
}

impl<'a> Target<'a> {
    fn new(server: &'a Server, status: &StatusResponse) -> Self {
        let header = status.header.expect("a header");
        Self { server, cluster_id: header.cluster_id, member_id: header.member_id }
    }

    /// Posts `length` bytes in the name of the member `sender`: `start`, and then zeros. Stops when the server refuses
    /// to read them. Returns the status line of the response, which can be lost if the server closes the connection.
    fn post(&self, path: &str, sender: u64, start: &[u8], length: usize) -> String {
        let mut socket = TcpStream::connect(("127.0.0.1", self.server.peer_port)).expect("connect to the peer port");
        socket.set_read_timeout(Some(Duration::from_secs(10))).expect("set a timeout");
        let head = format!(
            "POST {path} HTTP/1.1\r\nHost: x\r\nX-Server-From: {sender:x}\r\nX-Server-Version: 3.7.1\r\n\
             X-Min-Cluster-Version: 3.0.0\r\nX-Etcd-Cluster-ID: {:x}\r\nX-PeerURLs: http://127.0.0.1:1\r\n\
             Content-Length: {length}\r\n\r\n",
            self.cluster_id
        );
        let zeros = vec![0; 1 << 20];
        let mut rest = length - start.len();
        let mut sent = socket.write_all(head.as_bytes()).and_then(|()| socket.write_all(start));
        while sent.is_ok() && rest > 0 {
            let piece = rest.min(zeros.len());
            sent = socket.write_all(&zeros[..piece]);
            rest -= piece;
        }
        let mut answer = [0; 512];
        let length = socket.read(&mut answer).unwrap_or(0);
        String::from_utf8_lossy(&answer[..length]).lines().next().unwrap_or_default().to_owned()
    }

    /// Sends messages with which a leader of a later term would replace the log, and asks for votes.
    fn send_forged_messages(&self) {
        let entry = Entry { term: Some(1 << 40), index: Some(2), data: Some("forged".into()), ..Default::default() };
        for kind in [MessageType::MsgHeartbeat, MessageType::MsgApp, MessageType::MsgVote, MessageType::MsgAppResp] {
            let message = Message {
                r#type: Some(kind as i32),
                from: Some(STRANGER),
                to: Some(self.member_id),
                term: Some(1 << 40),
                log_term: Some(1),
                index: Some(1),
                commit: Some(1 << 40),
                entries: if kind == MessageType::MsgApp { vec![entry.clone()] } else { Vec::new() },
                ..Default::default()
            };
            let body = message.encode_to_vec();
            assert!(!self.post("/raft", STRANGER, &body, body.len()).contains("204"), "{kind:?} was accepted");
        }
    }
}

#[test]
#[ignore = "needs an idle machine"]
fn strangers_cannot_reach_raft() {
    let scene = Scene::start(Protection::None, &[]);
    let status = || scene.run(scene.root.status(StatusRequest {})).expect("the status");
    let before = status();
    scene.assert_writes_go_on(|| Target::new(&scene.server, &before).send_forged_messages());
    assert_eq!(status().raft_term, before.raft_term);
}

#[test]
#[ignore = "needs an idle machine"]
fn large_posts_of_strangers_are_not_read() {
    let scene = Scene::start(Protection::None, &[]);
    let status = scene.run(scene.root.status(StatusRequest {})).expect("the status");
    let target = Target::new(&scene.server, &status);
    scene.assert_writes_go_on(|| {
        target.post("/raft", STRANGER, b"", HUGE_POST_BYTES);
        target.post("/raft/snapshot", STRANGER, b"", HUGE_POST_BYTES);
    });
    scene.assert_memory_below(200 << 20);
}

/// An entry of 60 MiB in a message that is too old for raft.
fn large_message(from: u64, to: u64) -> Vec<u8> {
    let entry = Entry { data: Some(vec![1; 60 << 20].into()), ..Default::default() };
    let kind = Some(MessageType::MsgApp as i32);
    let message = Message { r#type: kind, from: Some(from), to: Some(to), entries: vec![entry], ..Default::default() };
    message.encode_to_vec()
}

#[test]
#[ignore = "needs an idle machine"]
fn a_cluster_keeps_its_leader_during_attacks_on_the_peer_port() {
    let _alone = wait_until_alone();
    let servers = start_cluster(&common::server_under_test(), 3);
    let runtime = tokio::runtime::Runtime::new().expect("create the runtime");
    let _runtime = runtime.enter();
    let client_of = |server: &Server| Client::new([server.endpoint()]).expect("valid options");
    let clients: Vec<Client> = servers.iter().map(client_of).collect();
    let status = |client: &Client| runtime.block_on(client.status(StatusRequest {})).expect("the status");
    let leaders_and_terms =
        || -> Vec<(u64, u64)> { clients.iter().map(status).map(|now| (now.leader, now.raft_term)).collect() };
    let targets: Vec<Target> =
        servers.iter().zip(&clients).map(|(server, client)| Target::new(server, &status(client))).collect();
    let before = leaders_and_terms();
    let attack = |i: usize| {
        let (target, member) = (&targets[i], targets[(i + 1) % 3].member_id);
        target.send_forged_messages();
        target.post("/raft", member, b"", HUGE_POST_BYTES);
        let message = large_message(member, target.member_id);
        assert!(target.post("/raft", member, &message, message.len()).contains("204"), "a member's message is refused");
    };
    // A busy machine can delay a write, too.
    let mut delays = Vec::new();
    while delays.last().is_none_or(|delay| *delay > WRITE_DELAY_MAX) {
        assert!(delays.len() < 5, "writes took up to {delays:?}");
        let longest = std::thread::scope(|scope| {
            let attacks: Vec<_> = (0..3).map(|i| scope.spawn(move || attack(i))).collect();
            let mut longest = Duration::ZERO;
            while !attacks.iter().all(|attack| attack.is_finished()) {
                let start = Instant::now();
                runtime.block_on(clients[0].put("k", "v")).expect("a write during the attacks");
                longest = longest.max(start.elapsed());
            }
            longest
        });
        delays.push(longest);
    }
    println!("the longest writes during each round of attacks: {delays:?}");
    assert_eq!(leaders_and_terms(), before, "the leader or the term changed");
}
