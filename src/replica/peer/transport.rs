//! The handle of all connections to other members. Passes each raft message to the peer actor of its recipient, and
//! reads what the peer actors publish.

use std::{
    net::IpAddr,
    sync::{Arc, Mutex, PoisonError, atomic::Ordering::Relaxed},
    time::{Duration, Instant},
};

use actd_client::{
    admin::links::Link,
    pb::raftpb::{Message, MessageType},
    tls::Connector,
};
use actd_kit::{
    actor::{Gate, Registry},
    go::Url,
};
use actd_store::{cluster::Member, watch_hub::hints::Hint};

use super::{
    AddressFault, Latency, MemberConnections, MemberReport, PeerEvents, SnapshotProgress, accept,
    client::Client,
    identity::IdentityCell,
    messages::Control,
    peers::{self, PeersEffects, PeersSender},
    resume::Reception,
    state::{PeerHandle, PeerState},
    wire::{self, TransportState},
};
use crate::{metrics::Metrics, raft::SnapshotRequest, snapshotter::DatabaseSnapshots};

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
    pub(super) peers: PeersSender,
    /// Limits the large messages that are being received by POST.
    pub(super) large_posts: Gate,
    /// The newest transfer of a snapshot to this member, if it can be resumed.
    pub(super) reception: Mutex<Option<Reception>>,
}

impl Transport {
    /// Starts the transport without connections. [`Transport::set_members`] adds them.
    pub fn start(wiring: Wiring) -> Arc<Self> {
        let arbiter = wiring.arbiter.clone();
        let registry = wiring.registry.clone();
        let metrics = wiring.metrics.clone();
        let dial_timeout = DIAL_TIMEOUT_EXTRA + wiring.election_timeout;
        let client = Client::new(wiring.tls.clone())
            .with_identity(wiring.identity.clone())
            .with_handshakes_on(wiring.background_runtime.clone());
        let large_posts = Gate::new("peer_posts", accept::LARGE_POSTS_MAX, accept::LARGE_POSTS_BYTES_MAX);
        registry.add_gate(&large_posts);
        let shared = Arc::new(TransportState::new(wiring, dial_timeout));
        let peers = peers::start(PeersEffects { shared: shared.clone(), arbiter, registry, client }, metrics);
        Arc::new(Self { shared, peers, large_posts, reception: Mutex::default() })
    }

    /// Returns the statistics of each actor `peer`, with the id of its member.
    pub fn peer_stats(&self) -> Vec<(u64, Arc<actd_kit::actor::Stats>)> {
        self.shared.peers.load().peers.iter().map(|(id, peer)| (*id, peer.actor.stats.clone())).collect()
    }

    /// Sends messages without waiting. Messages that do not fit into a mailbox are dropped, and raft is told that their
    /// recipients are unreachable.
    pub fn send(&self, messages: Vec<Message>) {
        let list = self.shared.peers.load();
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
            let is_accepted = match list.peers.get(&to) {
                Some(peer) => peer.send(message),
                None => self.peers.try_send(peers::Message::Forward(Box::new(message))).is_ok(),
            };
            if is_accepted {
                continue;
            }
            if let Some(request) = snapshot {
                self.shared.events.on_snapshot_sent(request, false);
            }
            if !unreachable.contains(&to) {
                unreachable.push(to);
            }
        }
        for id in unreachable {
            self.shared.events.on_unreachable(id);
        }
    }

    /// Connects to new members and disconnects from members that are no longer in the list. Does not wait for it.
    pub fn set_members<'a>(&self, members: impl IntoIterator<Item = &'a Member>) {
        self.peers.control(peers::Control::SetMembers(members.into_iter().cloned().collect()));
    }

    /// Connects to a member that is not in this member's list yet. [`Transport::set_members`] keeps the connection
    /// while the list does not contain the member.
    pub fn add_unlisted_peer(&self, id: u64, peer_urls: &[String]) {
        self.peers.control(peers::Control::AddUnlisted { id, urls: peer_urls.to_vec() });
    }

    /// Closes all connections. Later messages are dropped.
    pub fn stop(&self) {
        self.peers.control(peers::Control::Stop);
        *self.reception.lock().unwrap_or_else(PoisonError::into_inner) = None;
    }

    /// Returns the URLs of all peers.
    pub fn known_urls(&self) -> Vec<String> {
        self.shared.peers.load().urls()
    }

    pub(super) fn peer(&self, id: u64) -> Option<PeerHandle> {
        self.shared.peers.load().peers.get(&id).cloned()
    }

    fn state(&self, id: u64) -> Option<Arc<PeerState>> {
        Some(self.shared.peers.load().peers.get(&id)?.state.load_full())
    }
}

impl MemberConnections for Transport {
    fn connected_since(&self, id: u64) -> Option<Instant> {
        self.state(id)?.connected_since
    }

    fn signs_of_life(&self, id: u64) -> Option<u64> {
        let peer = self.peer(id)?;
        peer.state.load().answers_at_url().then(|| peer.metrics.signs_of_life.load(Relaxed))
    }

    fn report(&self, id: u64) -> MemberReport {
        self.state(id).map(|state| state.report.clone()).unwrap_or_default()
    }

    fn links(&self) -> Vec<Link> {
        let list = self.shared.peers.load();
        let listed = list.peers.iter().filter(|(_, peer)| !peer.is_unlisted);
        listed.map(|(id, peer)| peer.state.load().link(*id)).collect()
    }

    fn address_fault(&self, id: u64) -> Option<AddressFault> {
        if id == self.shared.member_id {
            return self.shared.peers.load().own_address_fault();
        }
        self.state(id)?.current_address_fault(Instant::now())
    }

    fn admit(&self, id: u64) {
        self.peers.control(peers::Control::Admit(id));
    }

    fn own_secret(&self) -> &str {
        &self.shared.secret
    }

    fn is_secret_of_member(&self, secret: &[u8]) -> bool {
        let process_id = Some(wire::process_id_of(secret));
        let list = self.shared.peers.load();
        list.peers.values().any(|peer| !peer.is_unlisted && peer.state.load().process_id == process_id)
    }

    fn snapshot_progress(&self, id: u64) -> SnapshotProgress {
        let Some(PeerHandle { metrics, state, .. }) = self.peer(id) else { return SnapshotProgress::default() };
        let steps = metrics.snapshot_steps.load(Relaxed).wrapping_add(state.load().report.snapshot_bytes);
        SnapshotProgress { steps, failures: metrics.snapshot_failures.load(Relaxed) }
    }

    fn latency(&self, id: u64) -> Latency {
        self.state(id).map(|state| state.latency).unwrap_or_default()
    }

    fn offer_hint(&self, hint: Hint) {
        for peer in self.shared.peers.load().peers.values().filter(|peer| peer.hints.offer(hint)) {
            peer.actor.control(Control::Hint(hint.prefix));
        }
    }

    fn announce_prefixes(&self) {
        self.shared.peers.load().peers.values().for_each(|peer| _ = peer.actor.control(Control::PrefixesChanged));
    }
}

fn is_append_response(message: &Message) -> bool {
    message.r#type() == MessageType::MsgAppResp
}
