//! Tests the peer transport with a real etcd. The test joins the cluster as a learner and receives the whole log
//! through etcd's streams.
//!
//! The test uses the etcd on `PATH` or in `ETCD_BIN`. Instead of raft, the learner has a minimal replacement that
//! accepts appends in order and answers heartbeats.

use std::{
    sync::{Arc, Mutex, OnceLock},
    time::Duration,
};

use actd_client::pb::{
    etcdserverpb::{InternalRaftRequest, MemberAddRequest, PutRequest},
    raftpb::{Entry, Message, MessageType},
};
use actd_kit::{actor::Registry, go::Url};
use actd_replica::{
    metrics::Metrics,
    peer::{BoundSockets, MemberConnections, MemberReport, OtherPathHandler, PeerEvents, Transport, Wiring},
    snapshotter::{Database, DatabaseSnapshots},
};
use actd_store::cluster::Member;
use common::eventually_async;
use futures_util::future::BoxFuture;
use prost::Message as _;

#[derive(Default)]
struct Learner {
    transport: OnceLock<Arc<Transport>>,
    log: Mutex<Vec<Entry>>,
    heartbeats: Mutex<u32>,
}

impl PeerEvents for Learner {
    fn on_message(&self, message: Message) {
        let mut answer = Message { to: message.from, from: message.to, term: message.term, ..Message::default() };
        match message.r#type() {
            MessageType::MsgApp => {
                answer.r#type = Some(MessageType::MsgAppResp as i32);
                let mut log = self.log.lock().unwrap();
                let last = log.len() as u64;
                if message.index() > last {
                    answer.index = message.index;
                    answer.reject = Some(true);
                    answer.reject_hint = Some(last);
                } else {
                    log.truncate(message.index() as usize);
                    log.extend(message.entries);
                    answer.index = Some(log.len() as u64);
                }
            }
            MessageType::MsgHeartbeat => {
                *self.heartbeats.lock().unwrap() += 1;
                answer.r#type = Some(MessageType::MsgHeartbeatResp as i32);
                answer.context = message.context;
            }
            _ => return,
        }
        if let Some(transport) = self.transport.get() {
            transport.send(vec![answer]);
        }
    }

    fn on_unreachable(&self, _: u64) {}

    fn on_snapshot_sent(&self, _: actd_replica::raft::SnapshotRequest, _: bool) {}

    fn is_listed(&self, _: u64) -> bool {
        false
    }

    fn is_removed(&self, _: u64) -> bool {
        false
    }

    fn on_own_removal(&self) {}

    fn on_own_copy(&self, reporter: u64) {
        panic!("{reporter:x} says that this member is a copy");
    }
}

struct NoDatabases;

impl DatabaseSnapshots for NoDatabases {
    fn open(
        &self,
        _: Message,
        _: actd_replica::snapshotter::Format,
    ) -> BoxFuture<'static, std::io::Result<(Message, Database)>> {
        Box::pin(async { Err(std::io::Error::other("none")) })
    }

    fn receive(&self, _: Message, _: Database) -> BoxFuture<'static, Result<(), String>> {
        Box::pin(async { Err("none".to_owned()) })
    }
}

/// Returns the keys that the test has written, in the order of the log.
fn keys(log: &[Entry]) -> Vec<String> {
    log.iter()
        .filter_map(|entry| InternalRaftRequest::decode(entry.data()).ok()?.put)
        .map(|put| String::from_utf8_lossy(&put.key).into_owned())
        .filter(|key| key.starts_with("key"))
        .collect()
}

#[test]
#[ignore = "needs root or other programs"]
fn a_learner_receives_the_log_of_etcd() {
    let etcd = common::tool("etcd");
    let server = common::Server::start(&etcd, &[]);
    println!("etcd {}", server.version());
    actix_rt::System::new().block_on(join_and_compare(&server));
}

async fn join_and_compare(server: &common::Server) {
    let mut client = common::Client::connect(server).await;
    let mut put = async |n: usize| {
        let request =
            PutRequest { key: format!("key{n}").into(), value: vec![7; 2000].into(), ..PutRequest::default() };
        client.kv.put(request).await.unwrap();
    };
    for n in 0..20 {
        put(n).await;
    }
    let bound = BoundSockets::bind(&[Url::parse("http://127.0.0.1:0").unwrap()], false).await.unwrap();
    let own_url = format!("http://{}", bound.addresses()[0]);
    let request = MemberAddRequest { peer_urls: vec![own_url.clone()], is_learner: true };
    let added = client.cluster.member_add(request).await.unwrap().into_inner();
    let header = added.header.unwrap();
    let member_id = added.member.unwrap().id;

    let learner = Arc::new(Learner::default());
    let arbiter = actix_rt::Arbiter::new();
    let transport = Transport::start(Wiring {
        cluster_id: header.cluster_id,
        member_id,
        identity: Arc::default(),
        own_peer_urls: vec![Url::parse(&own_url).unwrap()],
        tls: None,
        local_address: None,
        election_timeout: Duration::from_secs(1),
        common_settings: String::new(),
        own_report: Box::new(MemberReport::default),
        events: learner.clone(),
        databases: Arc::new(NoDatabases),
        arbiter: arbiter.handle(),
        background_runtime: tokio::runtime::Handle::current(),
        registry: Registry::default(),
        metrics: Metrics::default(),
    });
    let _ = learner.transport.set(transport.clone());
    let other_path_handler: OtherPathHandler = Arc::new(|_| Box::pin(async { http::Response::default() }));
    let _listener = bound.serve(&arbiter.handle(), &transport, &other_path_handler, 64);
    let peer_urls = vec![format!("http://127.0.0.1:{}", server.peer_port)];
    transport.set_members(&[Member { id: header.member_id, peer_urls, ..Member::default() }]);

    let expected: Vec<String> = (0..20).map(|n| format!("key{n}")).collect();
    eventually_async(async || {
        (keys(&learner.log.lock().unwrap()) == expected).then_some(()).ok_or("receive the entries from before the join")
    })
    .await;
    for n in 20..120 {
        put(n).await;
    }
    let expected: Vec<String> = (0..120).map(|n| format!("key{n}")).collect();
    eventually_async(async || {
        (keys(&learner.log.lock().unwrap()) == expected).then_some(()).ok_or("receive the new entries")
    })
    .await;
    let log = learner.log.lock().unwrap().clone();
    assert!(log.iter().enumerate().all(|(i, entry)| entry.index() == i as u64 + 1), "entries are missing or repeated");
    let before = *learner.heartbeats.lock().unwrap();
    eventually_async(async || {
        (*learner.heartbeats.lock().unwrap() > before + 5).then_some(()).ok_or("receive more heartbeats")
    })
    .await;
    assert!(transport.connected_since(header.member_id).is_some());
    println!("{} entries, {} heartbeats", log.len(), learner.heartbeats.lock().unwrap());
    transport.stop();
    arbiter.stop();
}
