//! The connections to all other members. Passes each raft message to the peer actor of its recipient.

use std::{
    collections::HashMap,
    net::IpAddr,
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicU32, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use actd_client::{
    pb::raftpb::{Message, MessageType},
    tls::Connector,
};
use actd_kit::{
    actor::{Gate, Inbox, Registry, Sender, shell},
    go::Url,
};
use actd_store::{
    cluster::{Member, ids::hex},
    watch::hints::Hint,
};
use arc_swap::ArcSwap;

use super::{
    MemberConnections, MemberReport, PeerEvents, accept,
    actor::{Control, PeerActor, PeerMessage, PeerParts},
    client::Client,
    identity::IdentityCell,
    is_control,
    metrics::{Latency, PeerMetrics},
    resume::Reception,
    status::PeerUrls,
    wire::{self, TransportState},
};
use crate::{metrics::Metrics, raft::SnapshotRequest, snapshot::DatabaseSnapshots};

/// Limits for the inbox of one peer actor. The actor forwards messages at once, so its inbox is usually almost empty.
const INBOX_MESSAGES_MAX: usize = 4096;
const INBOX_BYTES_MAX: usize = 64 << 20;
/// Limit on peers that are not in this member's list.
const UNLISTED_PEERS_MAX: usize = 64;
/// The timeout for connecting is the election timeout plus this time.
const DIAL_TIMEOUT_EXTRA: Duration = Duration::from_secs(1);

/// The settings of a [`Transport`], and the parts of the member that it uses.
pub struct Wiring {
    pub cluster_id: u64,
    pub member_id: u64,
    pub identity: IdentityCell,
    /// The peer URLs that this member advertises to the others.
    pub own_peer_urls: Vec<Url>,
    /// Source address of outgoing connections. With `None`, the system chooses one.
    pub local_address: Option<IpAddr>,
    /// Opens the connections to members whose URLs use TLS.
    pub tls: Option<Connector>,
    pub election_timeout: Duration,
    /// Describes the settings that must be equal on all members. A warning is logged if another member has others.
    pub common_settings: String,
    /// Returns what this member tells the others about itself.
    pub own_report: Box<dyn Fn() -> MemberReport + Send + Sync>,
    pub events: Arc<dyn PeerEvents>,
    pub databases: Arc<dyn DatabaseSnapshots>,
    /// Runs the peer actors and their connections, on the same thread as raft.
    pub arbiter: actix_rt::ArbiterHandle,
    /// Runs work that would take too much time of raft's thread: TLS handshakes, requests that are not for raft, and
    /// sending databases.
    pub background_runtime: tokio::runtime::Handle,
    pub registry: Registry,
    pub metrics: Metrics,
}

pub struct Transport {
    pub(super) shared: Arc<TransportState>,
    arbiter: actix_rt::ArbiterHandle,
    registry: Registry,
    peers: ArcSwap<HashMap<u64, PeerHandle>>,
    /// True after [`Transport::stop`]. The lock is held while `peers` is replaced.
    stopped: Mutex<bool>,
    /// Fetches the member lists of other members.
    pub(super) client: Client,
    pub(super) last_list_fetch: Mutex<Option<Instant>>,
    /// Number of times that the member lists were fetched since a known member last answered.
    pub(super) unanswered_list_fetches: AtomicU32,
    /// Limits the large messages that are being received by POST.
    pub(super) large_posts: Gate,
    /// The newest transfer of a snapshot to this member, if it can be resumed.
    pub(super) reception: Mutex<Option<Reception>>,
}

#[derive(Clone)]
pub(super) struct PeerHandle {
    /// Sends to the inbox of the peer actor.
    pub actor: Sender<PeerMessage, Control>,
    pub metrics: Arc<PeerMetrics>,
    urls: Arc<PeerUrls>,
    pub is_unlisted: bool,
}

impl Transport {
    /// Starts the transport without connections. [`Transport::set_members`] adds them.
    pub fn start(wiring: Wiring) -> Arc<Self> {
        let (arbiter, registry) = (wiring.arbiter.clone(), wiring.registry.clone());
        let dial_timeout = DIAL_TIMEOUT_EXTRA + wiring.election_timeout;
        let client = Client::new(wiring.tls.clone()).with_identity(wiring.identity.clone());
        let large_posts = Gate::new("peer_posts", accept::LARGE_POSTS_MAX, accept::LARGE_POSTS_BYTES_MAX);
        registry.add_gate(&large_posts);
        let shared = TransportState::new(wiring, dial_timeout);
        Arc::new(Self {
            shared: Arc::new(shared),
            arbiter,
            registry,
            peers: ArcSwap::default(),
            stopped: Mutex::new(false),
            client,
            last_list_fetch: Mutex::default(),
            unanswered_list_fetches: AtomicU32::new(0),
            large_posts,
            reception: Mutex::default(),
        })
    }

    /// Sends messages without waiting. Messages that do not fit into an inbox are dropped, and raft is told that their
    /// recipients are unreachable.
    pub fn send(&self, messages: Vec<Message>) {
        let peers = self.peers.load();
        // A new append response makes earlier ones to the same member obsolete, so only the last one is sent.
        let last_response_to = |to: u64| messages.iter().rposition(|m| is_append_response(m) && m.to() == to);
        let superseded: Vec<bool> = messages
            .iter()
            .enumerate()
            .map(|(i, m)| is_append_response(m) && last_response_to(m.to()) != Some(i))
            .collect();
        let mut unreachable = Vec::new();
        for (message, superseded) in messages.into_iter().zip(superseded) {
            let to = message.to();
            if superseded || to == 0 {
                continue;
            }
            let snapshot = SnapshotRequest::of(&message);
            let fail_snapshot = || {
                if let Some(request) = snapshot {
                    self.shared.events.on_snapshot_sent(request, false);
                }
            };
            let Some(peer) = peers.get(&to) else {
                fail_snapshot();
                continue;
            };
            let is_accepted = match is_control(&message) {
                true => peer.actor.control(Control::Send(Box::new(message))),
                false => peer.actor.try_send(PeerMessage::Send(message)).is_ok(),
            };
            if !is_accepted {
                peer.metrics.sent_failures.increment(1);
                fail_snapshot();
                if !unreachable.contains(&to) {
                    unreachable.push(to);
                }
            }
        }
        for id in unreachable {
            self.shared.events.on_unreachable(id);
        }
    }

    /// Connects to new members and disconnects from members that are no longer in the list.
    pub fn set_members<'a>(&self, members: impl IntoIterator<Item = &'a Member>) {
        self.update_peers(|peers| {
            let mut old_peers: HashMap<u64, PeerHandle> = peers.iter().map(|(id, peer)| (*id, peer.clone())).collect();
            for member in members {
                if member.id == self.shared.member_id {
                    self.shared.set_own_urls(&member.peer_urls);
                    continue;
                }
                let urls = parse_urls(&member.peer_urls);
                let peer = match old_peers.remove(&member.id) {
                    Some(peer) => {
                        peer.urls.set(urls);
                        PeerHandle { is_unlisted: false, ..peer }
                    }
                    None => {
                        tracing::info!(peer = hex(member.id), urls = ?member.peer_urls, "added a peer");
                        self.start_peer(member.id, urls, false)
                    }
                };
                peers.insert(member.id, peer);
            }
            for (id, peer) in old_peers.into_iter().filter(|(_, peer)| !peer.is_unlisted) {
                peers.remove(&id);
                self.stop_peer(&peer);
                tracing::info!(peer = hex(id), "removed a peer");
            }
        });
    }

    /// Connects to a member that is not in this member's list yet. [`Transport::set_members`] keeps the connection
    /// while the list does not contain the member.
    pub fn add_unlisted_peer(&self, id: u64, peer_urls: &[String]) {
        let known = self.peers.load().contains_key(&id);
        if known || id == self.shared.member_id || id == 0 || self.shared.events.is_removed(id) {
            return;
        }
        let urls = parse_urls(peer_urls);
        if urls.is_empty() {
            return;
        }
        self.update_peers(|peers| {
            let unlisted_peers = peers.values().filter(|peer| peer.is_unlisted).count();
            if unlisted_peers < UNLISTED_PEERS_MAX && !peers.contains_key(&id) {
                peers.insert(id, self.start_peer(id, urls, true));
                tracing::info!(peer = hex(id), urls = ?peer_urls, "connecting to a member that is not in the member list yet");
            }
        });
    }

    /// Closes all connections. Later messages are dropped.
    pub fn stop(&self) {
        // Hold the lock until all peers are stopped, so that no other thread adds a peer meanwhile.
        let mut stopped = self.stopped.lock().unwrap_or_else(PoisonError::into_inner);
        *stopped = true;
        *self.reception.lock().unwrap_or_else(PoisonError::into_inner) = None;
        for peer in self.peers.swap(Arc::default()).values() {
            self.stop_peer(peer);
        }
    }

    /// Returns the URLs of all peers.
    pub fn known_urls(&self) -> Vec<String> {
        self.peers.load().values().flat_map(|peer| peer.urls.all()).map(|url| url.to_string()).collect()
    }

    pub(super) fn peer(&self, id: u64) -> Option<PeerHandle> {
        self.peers.load().get(&id).cloned()
    }

    fn update_peers(&self, update: impl FnOnce(&mut HashMap<u64, PeerHandle>)) {
        let stopped = self.stopped.lock().unwrap_or_else(PoisonError::into_inner);
        if *stopped {
            return;
        }
        let mut peers = HashMap::clone(&self.peers.load());
        update(&mut peers);
        self.peers.store(Arc::new(peers));
    }

    fn start_peer(&self, id: u64, urls: Vec<Url>, is_unlisted: bool) -> PeerHandle {
        // The registry needs static names, so the memory of the name is never freed. The leak is small, because
        // clusters are small and the number of senders outside the member list is limited.
        let name: &'static str = Box::leak(format!("peer-{}", hex(id)).into_boxed_str());
        let (actor, inbox) = Inbox::new(name, INBOX_MESSAGES_MAX, INBOX_BYTES_MAX);
        self.registry.add_actor(&inbox.stats, inbox.wake_callback());
        let urls = Arc::new(PeerUrls::new(urls));
        let metrics = self.shared.metrics.of_peer(id);
        let parts = PeerParts {
            shared: self.shared.clone(),
            id,
            urls: urls.clone(),
            metrics: metrics.clone(),
            stats: inbox.stats.clone(),
            actor: actor.clone(),
        };
        shell::spawn(&self.arbiter, inbox, move || PeerActor::start(parts));
        PeerHandle { actor, metrics, urls, is_unlisted }
    }

    fn stop_peer(&self, peer: &PeerHandle) {
        peer.actor.control(Control::Stop);
        self.registry.remove_actor(&peer.actor.stats);
    }
}

impl MemberConnections for Transport {
    fn connected_since(&self, id: u64) -> Option<Instant> {
        self.peers.load().get(&id)?.metrics.status.connected_since()
    }

    fn signs_of_life(&self, id: u64) -> Option<u64> {
        let peers = self.peers.load();
        let metrics = &peers.get(&id)?.metrics;
        metrics.answers_at_url().then(|| metrics.signs_of_life.load(Relaxed))
    }

    fn report(&self, id: u64) -> MemberReport {
        let peers = self.peers.load();
        let report =
            peers.get(&id).map(|peer| peer.metrics.report.lock().unwrap_or_else(PoisonError::into_inner).clone());
        report.unwrap_or_default()
    }

    fn has_wrong_address(&self, id: u64) -> bool {
        if id == self.shared.member_id {
            return self.shared.wrong_address.is_recent() && self.shared.accepted_streams.load(Relaxed) == 0;
        }
        self.peer(id).is_some_and(|peer| peer.metrics.wrong_address.is_recent() && !peer.metrics.answers_at_url())
    }

    fn own_secret(&self) -> &str {
        &self.shared.secret
    }

    fn is_secret_of_member(&self, secret: &[u8]) -> bool {
        let process_id = Some(wire::process_id_of(secret));
        let has_id =
            |peer: &PeerHandle| *peer.metrics.process_id.lock().unwrap_or_else(PoisonError::into_inner) == process_id;
        self.peers.load().values().any(|peer| !peer.is_unlisted && has_id(peer))
    }

    fn snapshot_progress(&self, id: u64) -> (u64, u64) {
        self.peers.load().get(&id).map_or((0, 0), |peer| peer.metrics.snapshot_progress())
    }

    fn latency(&self, id: u64) -> Latency {
        let peers = self.peers.load();
        let latency = peers.get(&id).map(|peer| *peer.metrics.latency.lock().unwrap_or_else(PoisonError::into_inner));
        latency.unwrap_or_default()
    }

    fn offer_hint(&self, hint: Hint) {
        for peer in self.peers.load().values().filter(|peer| peer.metrics.hints.offer(hint)) {
            peer.actor.control(Control::Hint(hint.prefix));
        }
    }

    fn announce_prefixes(&self) {
        self.peers.load().values().for_each(|peer| _ = peer.actor.control(Control::PrefixesChanged));
    }
}

fn is_append_response(message: &Message) -> bool {
    message.r#type() == MessageType::MsgAppResp
}

/// Parses URLs and skips invalid ones. Invalid URLs are possible, because the URLs in member updates and in request
/// headers are not checked.
fn parse_urls(urls: &[String]) -> Vec<Url> {
    urls.iter().filter_map(|url| Url::parse(url).ok()).collect()
}
