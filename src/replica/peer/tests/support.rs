//! A test node with a transport and a listener. It uses test code instead of raft and real databases.

use std::{
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};

use actd_client::pb::raftpb::{Entry, Message, MessageType, Snapshot, SnapshotMetadata};
use actd_kit::{actor::Registry, go::Url};
use actd_store::cluster::{Member, members_to_json};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use http::Response;
use http_body_util::Full;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    sync::mpsc,
};

use crate::{
    metrics::Metrics,
    peer::{
        BoundSockets, CLUSTER_ID_HEADER, ListenerGuard, MemberReport, OtherPathHandler, PeerEvents, Transport, Wiring,
    },
    raft::SnapshotRequest,
    snapshotter::{Database, DatabaseSnapshots, Format},
};

pub(crate) const TEST_CLUSTER_ID: u64 = 0xc1;

/// Runs a test in an actix system. Without a system, no arbiter (an actix thread) can start.
pub(crate) fn run_test(test: impl Future<Output = ()>) {
    actix_rt::System::new().block_on(test);
}

/// Records the events that the transport reports and the databases that it receives. Tests also use this struct to set
/// the removed members and the database to send, and to pause the receiving of databases.
#[derive(Default)]
pub(crate) struct RecordedEvents {
    pub messages: Mutex<Vec<Message>>,
    pub unreachable: Mutex<Vec<u64>>,
    /// The recipient of each database snapshot, and whether it was delivered.
    pub snapshots_sent: Mutex<Vec<(u64, bool)>>,
    /// The members that this node considers removed. Tests set this list.
    pub removed: Mutex<Vec<u64>>,
    /// The members that need admission. Tests set this list.
    pub waiting: Mutex<Vec<u64>>,
    /// The members that seem to have crashed.
    pub crashed: Mutex<Vec<u64>>,
    /// How often this node has found a member in `removed`.
    pub removed_found: Mutex<u32>,
    /// The member list that this node returns to others.
    pub listed: Mutex<Vec<Member>>,
    /// How often another member has reported that this node was removed.
    pub own_removals: Mutex<u32>,
    /// The members that have reported that this node is a copy.
    pub copy_reporters: Mutex<Vec<u64>>,
    /// Size, checksum and message of each received database.
    pub databases: Mutex<Vec<(u64, u32, Message)>>,
    /// Number and size of the chunks of the database to send. If the number is 0, the database cannot be opened.
    pub database_to_send: Mutex<(usize, usize)>,
    /// Number of database chunks sent so far.
    pub chunks_sent: std::sync::atomic::AtomicU64,
    /// While this is true, the node does not read databases that it receives.
    pub pause_receiving: std::sync::atomic::AtomicBool,
}

impl PeerEvents for RecordedEvents {
    fn on_message(&self, message: Message) {
        self.messages.lock().unwrap().push(message);
    }

    fn on_unreachable(&self, id: u64) {
        self.unreachable.lock().unwrap().push(id);
    }

    fn on_snapshot_sent(&self, request: SnapshotRequest, delivered: bool) {
        self.snapshots_sent.lock().unwrap().push((request.to, delivered));
    }

    fn is_listed(&self, id: u64) -> bool {
        self.listed.lock().unwrap().iter().any(|member| member.id == id)
    }

    fn is_removed(&self, id: u64) -> bool {
        let is_removed = self.removed.lock().unwrap().contains(&id);
        *self.removed_found.lock().unwrap() += u32::from(is_removed);
        is_removed
    }

    fn needs_admission(&self, member: &Member) -> bool {
        self.waiting.lock().unwrap().contains(&member.id)
    }

    fn on_connection_refused(&self, id: u64) {
        self.crashed.lock().unwrap().push(id);
    }

    fn on_own_removal(&self) {
        *self.own_removals.lock().unwrap() += 1;
    }

    fn on_own_copy(&self, reporter: u64) {
        self.copy_reporters.lock().unwrap().push(reporter);
    }
}

/// Returns chunk number `n` of a test database.
pub(crate) fn chunk(n: usize, size: usize) -> Bytes {
    let mut bytes = vec![n as u8; size];
    bytes[..8].copy_from_slice(&(n as u64).to_be_bytes());
    bytes.into()
}

/// Provides the databases that the transport sends, and accepts those that it receives.
pub(crate) struct TestDatabases(pub Arc<RecordedEvents>);

impl DatabaseSnapshots for TestDatabases {
    fn open(&self, mut request: Message, _: Format) -> BoxFuture<'static, std::io::Result<(Message, Database)>> {
        let (count, size) = *self.0.database_to_send.lock().unwrap();
        let events = self.0.clone();
        Box::pin(async move {
            if count == 0 {
                return Err(std::io::Error::other("no database"));
            }
            let metadata = SnapshotMetadata { index: Some(7), term: Some(1), ..SnapshotMetadata::default() };
            request.snapshot = Some(Snapshot { metadata: Some(metadata), data: None });
            let (sender, chunks) = mpsc::channel(2);
            tokio::spawn(async move {
                for n in 0..count {
                    if sender.send(Ok(chunk(n, size))).await.is_err() {
                        return;
                    }
                    events.chunks_sent.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
                }
            });
            Ok((request, Database { length: Some((count * size) as u64), chunks }))
        })
    }

    fn receive(&self, message: Message, mut database: Database) -> BoxFuture<'static, Result<(), String>> {
        let events = self.0.clone();
        Box::pin(async move {
            while events.pause_receiving.load(std::sync::atomic::Ordering::Relaxed) {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
            let (mut bytes, mut sum) = (0, 0);
            while let Some(chunk) = database.chunks.recv().await {
                let chunk = chunk.map_err(|e| e.to_string())?;
                bytes += chunk.len() as u64;
                sum = crc32c::crc32c_append(sum, &chunk);
            }
            assert_eq!(database.length, Some(bytes));
            events.databases.lock().unwrap().push((bytes, sum, message));
            Ok(())
        })
    }
}

pub(crate) struct TestNode {
    pub id: u64,
    pub url: String,
    pub events: Arc<RecordedEvents>,
    pub transport: Arc<Transport>,
    pub registry: Registry,
    metrics: Metrics,
    arbiter: actix_rt::Arbiter,
    listener_guard: Option<ListenerGuard>,
    other_paths: OtherPathHandler,
}

/// Returns the handler for paths outside `/raft`. It returns the member list, and for other paths only the path.
fn other_paths(cluster_id: u64, events: &Arc<RecordedEvents>) -> OtherPathHandler {
    let events = events.clone();
    Arc::new(move |request| {
        let body = match request.uri().path() {
            "/members" => members_to_json(&*events.listed.lock().unwrap()),
            path => format!("other: {path}\n").into_bytes(),
        };
        let response = Response::builder().header(CLUSTER_ID_HEADER, format!("{cluster_id:x}")).body(Full::from(body));
        Box::pin(async move { response.unwrap() })
    })
}

impl TestNode {
    pub(crate) async fn start(id: u64) -> Self {
        Self::start_at(id, "http://127.0.0.1:0").await
    }

    pub(crate) async fn start_at(id: u64, url: &str) -> Self {
        Self::start_in_cluster(id, url, TEST_CLUSTER_ID).await
    }

    pub(crate) async fn start_in_cluster(id: u64, url: &str, cluster_id: u64) -> Self {
        let bound = BoundSockets::bind(&[Url::parse(url).unwrap()], false).await.unwrap();
        let url = bound.addresses().first().map_or(url.to_owned(), |address| format!("http://{address}"));
        let events = Arc::new(RecordedEvents::default());
        let arbiter = actix_rt::Arbiter::new();
        let (registry, metrics) = (Registry::default(), Metrics::default());
        let transport = Transport::start(Wiring {
            cluster_id,
            member_id: id,
            identity: Arc::default(),
            own_peer_urls: vec![Url::parse(&url).unwrap()],
            local_address: None,
            tls: None,
            election_timeout: Duration::from_secs(1),
            common_settings: String::new(),
            own_report: Box::new(move || MemberReport {
                release: Some(format!("release of {id}")),
                ..Default::default()
            }),
            events: events.clone(),
            databases: Arc::new(TestDatabases(events.clone())),
            arbiter: arbiter.handle(),
            background_runtime: tokio::runtime::Handle::current(),
            registry: registry.clone(),
            metrics: metrics.clone(),
        });
        let other_paths = other_paths(cluster_id, &events);
        let listener_guard = Some(bound.serve(&arbiter.handle(), &transport, &other_paths, 64));
        Self { id, url, events, transport, registry, metrics, arbiter, listener_guard, other_paths }
    }

    pub(crate) fn member(&self) -> Member {
        Member { id: self.id, peer_urls: vec![self.url.clone()], ..Member::default() }
    }

    /// Waits until the transport has the list.
    pub(crate) async fn set_members(&self, members: &[Member]) {
        self.transport.set_members(members);
        let has_urls = |member: &Member| {
            self.transport.peer(member.id).is_some_and(|peer| {
                peer.state.load().urls.iter().all(|url| member.peer_urls.contains(&url.to_string()))
            })
        };
        wait_until("the peers exist", || members.iter().all(|member| member.id == self.id || has_urls(member))).await;
    }

    /// Closes the peer port and its connections.
    pub(crate) fn stop_listening(&mut self) {
        self.listener_guard = None;
    }

    pub(crate) async fn listen_again(&mut self) {
        let url = Url::parse(&self.url).unwrap();
        let deadline = Instant::now() + Duration::from_secs(10);
        let bound = loop {
            match BoundSockets::bind(std::slice::from_ref(&url), false).await {
                Ok(bound) => break bound,
                Err(e) if Instant::now() > deadline => panic!("{e}"),
                Err(_) => tokio::task::yield_now().await,
            }
        };
        self.listener_guard = Some(bound.serve(&self.arbiter.handle(), &self.transport, &self.other_paths, 64));
    }

    /// Returns the mailbox statistics of the peer actor that sends to the member `id`.
    pub(crate) fn stats_of(&self, id: u64) -> actd_kit::actor::stats::Snapshot {
        let name = format!("peer-{id:x}");
        let found = self.registry.actors().into_iter().find(|a| a.name == name).unwrap();
        found.snapshot(Instant::now())
    }

    /// Returns the value of a metric. `sample` is its name with labels, for example `name{To="2"}`.
    pub(crate) fn metric(&self, sample: &str) -> f64 {
        let text = self.metrics.render();
        let line = text.lines().find(|line| line.starts_with(sample)).unwrap_or_else(|| panic!("{sample} in {text}"));
        line.rsplit_once(' ').unwrap().1.parse().unwrap()
    }
}

impl Drop for TestNode {
    fn drop(&mut self) {
        self.transport.stop();
        self.listener_guard = None;
        self.arbiter.stop();
    }
}

/// Starts two nodes and connects them.
pub(crate) async fn connected_pair() -> (TestNode, TestNode) {
    let (a, b) = (TestNode::start(1).await, TestNode::start(2).await);
    connect(&a, &b).await;
    (a, b)
}

pub(crate) async fn connect(a: &TestNode, b: &TestNode) {
    let members = [a.member(), b.member()];
    a.set_members(&members).await;
    b.set_members(&members).await;
    wait_connected(a, b).await;
}

/// Waits until both streams deliver messages in both directions.
pub(crate) async fn wait_connected(a: &TestNode, b: &TestNode) {
    for (from, to) in [(a, b), (b, a)] {
        for kind in [MessageType::MsgApp, MessageType::MsgTimeoutNow] {
            let test_message = Message { commit: Some(u64::MAX), ..message(kind, from.id, to.id) };
            wait_until("a test message arrived", || {
                from.transport.send(vec![test_message.clone()]);
                to.events.messages.lock().unwrap().iter().any(|m| m.commit() == u64::MAX && m.r#type() == kind)
            })
            .await;
        }
    }
    for node in [a, b] {
        // Wait until no more test messages arrive, so that they are not mixed with the messages that the test sends
        // later.
        let mut received_count = usize::MAX;
        while received_count > 0 {
            received_count = std::mem::take(&mut *node.events.messages.lock().unwrap()).len();
            tokio::time::sleep(Duration::from_millis(30)).await;
        }
        node.events.unreachable.lock().unwrap().clear();
    }
}

pub(crate) fn message(kind: MessageType, from: u64, to: u64) -> Message {
    Message { r#type: Some(kind as i32), from: Some(from), to: Some(to), term: Some(1), ..Message::default() }
}

pub(crate) fn append(from: u64, to: u64, previous_index: u64, data: Bytes) -> Message {
    let entry = Entry { term: Some(1), index: Some(previous_index + 1), data: Some(data), ..Entry::default() };
    Message {
        log_term: Some(1),
        index: Some(previous_index),
        commit: Some(previous_index),
        entries: vec![entry],
        ..message(MessageType::MsgApp, from, to)
    }
}

/// Waits up to 20 s for a condition.
pub(crate) async fn wait_until(what: &str, mut condition: impl FnMut() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(20);
    while !condition() {
        assert!(Instant::now() < deadline, "timed out waiting until {what}");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

/// Sends `request` and `body` without changes. Returns everything received until the connection closes or no data
/// arrives for `idle_timeout`.
pub(crate) async fn send_raw(url: &str, request: &str, body: &[u8], idle_timeout: Duration) -> String {
    let mut socket = TcpStream::connect(url.trim_start_matches("http://")).await.unwrap();
    socket.write_all(request.as_bytes()).await.unwrap();
    socket.write_all(body).await.unwrap();
    let mut answer = Vec::new();
    loop {
        match tokio::time::timeout(idle_timeout, socket.read_buf(&mut answer)).await {
            Ok(Ok(n)) if n > 0 => {}
            _ => return String::from_utf8_lossy(&answer).into_owned(),
        }
    }
}
