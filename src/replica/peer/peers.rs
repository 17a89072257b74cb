//! The actor `peers`: owns the list of connections, and starts and stops one peer actor for each other member.
//!
//! The applier sends it each new member list, and `membership` admits members that had to wait. It runs on raft's
//! thread, and cannot be paused. Raft may learn of a new member first. Its messages for an unknown member therefore
//! pass through this mailbox, behind the list.
//!
//! **Members that are missing from the list.** A member's list can be old: the member was down while others joined, or
//! it has just joined and has no log yet. So it may not know the leader that sends messages to it. etcd accepts raft
//! messages from every sender. But a wrong message can change the term or replace log entries, so this actor first
//! looks for the sender in the lists of the other members. Until it is found there, its requests are refused. Raft
//! sends its messages again.
//!
//! **This member's own address.** If this member reaches others, but none reaches it, the actor probes its own peer
//! URLs.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::{Duration, Instant},
};

use actd_client::pb::raftpb;
use actd_kit::{
    actor::{self, Actor, Environment, Mailbox, Registry, Sender, Turn, shell, shell::Flow, turn::NO_TIMEOUT},
    go::Url,
    memory::buffer_bytes,
};
use actd_store::cluster::{Member, ids::hex};
use arc_swap::ArcSwap;

use super::{
    AddressFault,
    actor::{Effects, Target},
    client::{Client, ask_all},
    core::{self, Peer},
    message_bytes, messages,
    metrics::PeerMetrics,
    state::{PeerHandle, PeerState},
    wire::TransportState,
};
use crate::{metrics::Metrics, raft::SnapshotRequest};

/// Limits of the mailbox of this actor. Raft and refused senders both try again.
const MAILBOX_MESSAGES_MAX: usize = 256;
const MAILBOX_BYTES_MAX: usize = 64 << 20;
/// Limit on peers that are not in this member's list.
const UNLISTED_PEERS_MAX: usize = 64;
/// Limit on members with metrics of their own, because those of removed members are kept. Further ones share the label
/// 0.
const LABELS_MAX: usize = 256;
/// Minimum time between two requests for the lists. Otherwise each refused request would cause several others.
const FETCH_INTERVAL: Duration = Duration::from_secs(1);
const FETCH_TIMEOUT: Duration = Duration::from_secs(1);
/// If no known member has answered this many fetches in a row, the sender's own list is trusted. This takes at least a
/// minute, so a stranger cannot take advantage of a short network failure.
const UNANSWERED_FETCHES_MAX: u32 = 60;
const ADDRESS_CHECK_INTERVAL: Duration = Duration::from_secs(4);

/// The state that the actor publishes.
#[derive(Clone, Default)]
pub(super) struct PeerList {
    pub peers: BTreeMap<u64, PeerHandle>,
    /// The result of the last probe of this member's own URLs.
    address_fault: Option<AddressFault>,
}

impl PeerList {
    pub(super) fn own_address_fault(&self) -> Option<AddressFault> {
        // A stream that another member has dialled shows that the URLs work, whatever the last probe has found.
        if self.is_dialled() { None } else { self.address_fault }
    }

    fn is_dialled(&self) -> bool {
        self.peers.values().any(|peer| peer.state.load().has_accepted_stream)
    }

    pub(super) fn urls(&self) -> Vec<String> {
        let mut urls = Vec::new();
        for peer in self.peers.values() {
            let state = peer.state.load();
            urls.extend(state.urls.iter().map(Url::to_string));
        }
        urls
    }
}

pub(super) enum Message {
    /// A message of raft for a member that had no peer actor.
    Forward(Box<raftpb::Message>),
    /// The request of an unknown sender was refused. These are the peer URLs that it has named.
    UnknownSender {
        id: u64,
        urls: Vec<String>,
    },
    /// The members in the lists of known members, and the URLs of the unknown sender.
    ListsFetched {
        members: Vec<Member>,
        sender_urls: Vec<String>,
    },
    SendersListFetched(Vec<Member>),
    CheckAddress,
    AddressProbed(Option<AddressFault>),
    PeerStarted,
}

impl actor::Message for Message {
    const KINDS: &'static [&'static str] = &["forward", "unknown_sender", "address", "start"];

    fn kind(&self) -> usize {
        match self {
            Self::Forward(_) => 0,
            Self::UnknownSender { .. } | Self::ListsFetched { .. } | Self::SendersListFetched(_) => 1,
            Self::CheckAddress | Self::AddressProbed(_) => 2,
            Self::PeerStarted => 3,
        }
    }

    fn bytes(&self) -> usize {
        if let Self::Forward(message) = self { message_bytes(message) } else { 0 }
    }
}

pub(super) enum Control {
    SetMembers(Vec<Member>),
    /// Connects to a member although [`super::PeerEvents::needs_admission`] is true for it.
    Admit(u64),
    AddUnlisted {
        id: u64,
        urls: Vec<String>,
    },
    Stop,
}

pub(super) enum Effect {
    StartPeer { id: u64, peer: PeerHandle, mailbox: messages::PeerMailbox },
    FetchLists { urls: Vec<String>, sender_urls: Vec<String> },
    FetchSendersList(Vec<String>),
    ProbeOwnUrls,
}

pub(super) type PeersSender = Sender<Message, Control>;

pub(super) struct PeersEffects {
    pub shared: Arc<TransportState>,
    pub arbiter: actix_rt::ArbiterHandle,
    pub registry: Registry,
    pub client: Client,
}

/// Starts the actor, without connections.
pub(super) fn start(effects: PeersEffects, metrics: Metrics) -> PeersSender {
    let (sender, mailbox) = Mailbox::new("peers", MAILBOX_MESSAGES_MAX, buffer_bytes(MAILBOX_BYTES_MAX));
    effects.registry.add_actor(&mailbox.stats, mailbox.wake_callback());
    let peers = Peers {
        shared: effects.shared.clone(),
        metrics,
        list: PeerList::default(),
        members: Vec::new(),
        admitted: BTreeSet::new(),
        labels: BTreeSet::new(),
        fetched_at: None,
        unanswered_fetches: 0,
        is_checking_address: false,
    };
    shell::spawn(&effects.arbiter.clone(), mailbox, effects, || peers);
    sender
}

struct Peers {
    shared: Arc<TransportState>,
    metrics: Metrics,
    list: PeerList,
    /// The newest list of the applier.
    members: Vec<Member>,
    admitted: BTreeSet<u64>,
    /// The members that have metrics of their own.
    labels: BTreeSet<u64>,
    fetched_at: Option<Instant>,
    /// Number of times that the member lists were fetched since a known member last answered.
    unanswered_fetches: u32,
    is_checking_address: bool,
}

impl Peers {
    /// Connects to new members, and disconnects from members that are no longer in the list.
    fn follow_members(&mut self, turn: &mut Turn<Self>) {
        let mut old_peers = std::mem::take(&mut self.list.peers);
        for member in self.members.clone() {
            if member.id == self.shared.member_id {
                self.shared.set_own_urls(&member.peer_urls);
                continue;
            }
            if self.shared.events.needs_admission(&member) && !self.admitted.contains(&member.id) {
                continue;
            }
            let urls = parse_urls(&member.peer_urls);
            let peer = match old_peers.remove(&member.id) {
                Some(peer) => {
                    peer.actor.control(messages::Control::SetUrls(urls));
                    peer
                }
                None => {
                    tracing::info!(peer = hex(member.id), urls = ?member.peer_urls, "added a peer");
                    self.start_peer(member.id, urls, turn)
                }
            };
            self.list.peers.insert(member.id, PeerHandle { is_unlisted: false, ..peer });
        }
        for (id, peer) in old_peers {
            if peer.is_unlisted {
                // This peer did not come from the list, so its absence does not mean that it was removed.
                self.list.peers.insert(id, peer);
            } else {
                peer.actor.control(messages::Control::Stop);
                tracing::info!(peer = hex(id), "removed a peer");
            }
        }
        self.publish();
    }

    fn add_unlisted(&mut self, id: u64, peer_urls: &[String], turn: &mut Turn<Self>) {
        let is_other_member = id != 0 && id != self.shared.member_id;
        if !is_other_member || self.list.peers.contains_key(&id) {
            return;
        }
        let unlisted_count = self.list.peers.values().filter(|peer| peer.is_unlisted).count();
        if unlisted_count >= UNLISTED_PEERS_MAX {
            return;
        }
        let urls = parse_urls(peer_urls);
        // The list of another member can be old, too, and still contain a removed member.
        if urls.is_empty() || self.shared.events.is_removed(id) {
            return;
        }
        tracing::info!(peer = hex(id), urls = ?peer_urls, "connecting to a member that is not in the member list yet");
        let peer = self.start_peer(id, urls, turn);
        self.list.peers.insert(id, peer);
        self.publish();
    }

    /// Messages can be sent to the result at once. They wait in the mailbox until the actor runs.
    fn start_peer(&mut self, id: u64, urls: Vec<Url>, turn: &mut Turn<Self>) -> PeerHandle {
        // The registry needs static names, so the memory of the name is never freed. The leak is small, because
        // clusters are small and the number of senders outside the member list is limited.
        let name: &'static str = Box::leak(format!("peer-{}", hex(id)).into_boxed_str());
        let (actor, mailbox) = messages::mailbox(name);
        if self.labels.len() < LABELS_MAX {
            self.labels.insert(id);
        }
        let label = if self.labels.contains(&id) { hex(id) } else { hex(0) };
        let peer = PeerHandle {
            actor,
            state: Arc::new(ArcSwap::from_pointee(PeerState::new(urls))),
            metrics: Arc::new(PeerMetrics::new(&self.metrics, &hex(self.shared.member_id), &label)),
            hints: Arc::default(),
            is_unlisted: true,
        };
        turn.run(Effect::StartPeer { id, peer: peer.clone(), mailbox }, NO_TIMEOUT, Message::PeerStarted);
        if !self.is_checking_address {
            self.is_checking_address = true;
            turn.after(ADDRESS_CHECK_INTERVAL, Message::CheckAddress);
        }
        peer
    }

    fn publish(&self) {
        self.shared.peers.store(Arc::new(self.list.clone()));
    }

    fn forward(&self, message: raftpb::Message) {
        let snapshot = SnapshotRequest::of(&message);
        let is_sent = match self.list.peers.get(&message.to()) {
            Some(peer) => peer.send(message),
            None => false,
        };
        // Raft must learn of a dropped snapshot, because it waits for the result.
        if !is_sent && let Some(request) = snapshot {
            self.shared.events.on_snapshot_sent(request, false);
        }
    }

    fn on_unknown_sender(&mut self, id: u64, sender_urls: Vec<String>, turn: &mut Turn<Self>) {
        let urls = self.list.urls();
        // If this is the only member of its cluster, its own list is the newest.
        let is_alone = urls.is_empty() && self.shared.events.is_listed(self.shared.member_id);
        if is_alone {
            return;
        }
        // The sender got its peer actor after its request was refused.
        if self.list.peers.contains_key(&id) {
            return;
        }
        if let Some(fetched_at) = self.fetched_at
            && turn.now < fetched_at + FETCH_INTERVAL
        {
            return;
        }
        self.fetched_at = Some(turn.now);
        // A member that has just joined knows no other member, so it can only ask the sender.
        let effect = if urls.is_empty() {
            Effect::FetchSendersList(sender_urls)
        } else {
            Effect::FetchLists { urls, sender_urls }
        };
        turn.run(effect, NO_TIMEOUT, Message::SendersListFetched(Vec::new()));
    }

    fn on_lists_fetched(&mut self, members: &[Member], sender_urls: Vec<String>, turn: &mut Turn<Self>) {
        if members.is_empty() {
            self.unanswered_fetches = self.unanswered_fetches.saturating_add(1);
        } else {
            self.unanswered_fetches = 0;
        }
        // All members can have been replaced while this member was down.
        if self.unanswered_fetches > UNANSWERED_FETCHES_MAX {
            turn.run(Effect::FetchSendersList(sender_urls), NO_TIMEOUT, Message::SendersListFetched(Vec::new()));
        }
        self.add_missing(members, turn);
    }

    fn add_missing(&mut self, members: &[Member], turn: &mut Turn<Self>) {
        for member in members {
            if !self.shared.events.is_listed(member.id) {
                self.add_unlisted(member.id, &member.peer_urls, turn);
            }
        }
    }

    fn check_address(&mut self, turn: &mut Turn<Self>) {
        let reaches_others = self.list.peers.values().any(|peer| peer.state.load().answers_at_url());
        if reaches_others && !self.list.is_dialled() {
            turn.run(Effect::ProbeOwnUrls, NO_TIMEOUT, Message::AddressProbed(None));
        } else {
            self.set_address_fault(None, turn);
        }
    }

    fn set_address_fault(&mut self, fault: Option<AddressFault>, turn: &mut Turn<Self>) {
        if self.list.address_fault != fault {
            self.list.address_fault = fault;
            self.publish();
        }
        self.is_checking_address = !self.list.peers.is_empty();
        if self.is_checking_address {
            turn.at_next_tick(ADDRESS_CHECK_INTERVAL, Message::CheckAddress);
        }
    }
}

impl Actor for Peers {
    type Message = Message;
    type Control = Control;
    type Effect = Effect;

    fn on_message(&mut self, message: Message, turn: &mut Turn<Self>) {
        match message {
            Message::Forward(message) => self.forward(*message),
            Message::UnknownSender { id, urls } => self.on_unknown_sender(id, urls, turn),
            Message::ListsFetched { members, sender_urls } => self.on_lists_fetched(&members, sender_urls, turn),
            Message::SendersListFetched(members) => self.add_missing(&members, turn),
            Message::CheckAddress => self.check_address(turn),
            Message::AddressProbed(fault) => self.set_address_fault(fault, turn),
            Message::PeerStarted => {}
        }
    }

    fn on_control(&mut self, control: Control, turn: &mut Turn<Self>) -> Flow {
        match control {
            Control::SetMembers(members) => {
                self.members = members;
                self.follow_members(turn);
            }
            Control::Admit(id) => {
                self.admitted.insert(id);
                self.follow_members(turn);
            }
            Control::AddUnlisted { id, urls } => self.add_unlisted(id, &urls, turn),
            Control::Stop => {
                for peer in self.list.peers.values() {
                    peer.actor.control(messages::Control::Stop);
                }
                self.list.peers.clear();
                self.publish();
                return Flow::Stop;
            }
        }
        Flow::Continue
    }
}

impl Environment<Peers> for PeersEffects {
    async fn run(&self, effect: Effect) -> Message {
        match effect {
            Effect::StartPeer { id, peer, mailbox } => {
                let shared = self.shared.clone();
                let wiring = core::Wiring {
                    id,
                    own_id: shared.member_id,
                    common_settings: shared.common_settings.to_str().unwrap_or_default().to_owned(),
                    events: shared.events.clone(),
                    handle: peer.clone(),
                };
                self.registry.add_actor(&mailbox.stats, mailbox.wake_callback());
                let effects = Effects::new(Target { shared, peer, id }, self.registry.clone());
                shell::spawn(&self.arbiter, mailbox, effects, || Peer::new(wiring, Instant::now()));
                Message::PeerStarted
            }
            Effect::FetchLists { urls, sender_urls } => {
                Message::ListsFetched { members: self.fetch_members(&urls).await, sender_urls }
            }
            Effect::FetchSendersList(urls) => Message::SendersListFetched(self.fetch_members(&urls).await),
            Effect::ProbeOwnUrls => Message::AddressProbed(self.shared.probe_own_urls().await),
        }
    }
}

impl PeersEffects {
    /// Returns the members in the lists that are available at `urls`.
    async fn fetch_members(&self, urls: &[String]) -> Vec<Member> {
        let lists = ask_all(urls, |url| self.client.members(url, FETCH_TIMEOUT)).await;
        let mut members = Vec::new();
        for list in lists.into_iter().flatten() {
            if list.cluster_id == self.shared.cluster_id {
                members.extend(list.members);
            }
        }
        members
    }
}

/// Parses URLs and skips invalid ones. Invalid URLs are possible, because the URLs in member updates and in request
/// headers are not checked.
fn parse_urls(urls: &[String]) -> Vec<Url> {
    urls.iter().filter_map(|url| Url::parse(url).ok()).collect()
}
