//! Connects the transport with raft: passes the messages of other members on, and limits how many wait. Hints go to the
//! watch hubs instead.

use std::{
    collections::BTreeSet,
    sync::{Arc, atomic::Ordering},
};

use actd_client::pb::raftpb::{Message, MessageType};
use actd_control::membership::{self, MembershipSender};
use actd_kit::{
    actor::{Gate, Registry},
    memory::buffer_bytes,
};
use actd_replica::{
    peer::{self, ANNOUNCED_PREFIXES_MAX, PeerEvents, identity::Contact},
    raft::{self, Input, RaftSender, message_bytes},
};
use actd_store::{
    apply::ViewCell,
    cluster::Member,
    watch_hub::{
        HubClient,
        hints::{Hint, PrefixId},
    },
};
use tokio::sync::SetOnce;

/// Limits on the number and total size of the messages from other members that wait for raft. Further messages are
/// dropped, and the sender retries.
pub(crate) const QUEUED_MESSAGES_MAX: usize = 8_192;
pub(crate) const QUEUED_BYTES_MAX: usize = 64 << 20;
/// Limit on the total size of waiting messages without log entries. Such messages are small.
const QUEUED_CONTROL_BYTES_MAX: usize = 8 << 20;

/// Passes messages of other members to raft. Drops them if the queue is full.
pub(crate) struct RaftForwarder {
    pub raft: RaftSender,
    pub status: Arc<raft::Status>,
    pub view: ViewCell,
    /// Notified when another member reports that this one was removed.
    pub removed: Arc<SetOnce<()>>,
    /// Receives the contacts with other clusters.
    contacts: MembershipSender,
    hubs: Vec<HubClient>,
    /// Limits the queued messages that contain log entries.
    message_gate: Gate,
    /// Limits all other queued messages, for example heartbeats and votes.
    control_gate: Gate,
}

impl RaftForwarder {
    pub(crate) fn new(
        raft: RaftSender,
        status: Arc<raft::Status>,
        view: ViewCell,
        removed: Arc<SetOnce<()>>,
        contacts: MembershipSender,
        hubs: Vec<HubClient>,
        registry: &Registry,
    ) -> Self {
        let message_gate = Gate::new("peer_messages", QUEUED_MESSAGES_MAX, buffer_bytes(QUEUED_BYTES_MAX));
        let control_gate = Gate::new("peer_control", QUEUED_MESSAGES_MAX, QUEUED_CONTROL_BYTES_MAX);
        registry.add_gate(&message_gate);
        registry.add_gate(&control_gate);
        Self { raft, status, view, removed, contacts, hubs, message_gate, control_gate }
    }
}

impl PeerEvents for RaftForwarder {
    fn on_message(&self, message: Message) {
        if message.r#type() == MessageType::MsgApp {
            self.status.appends_received.fetch_add(1, Ordering::Relaxed);
        }
        // A snapshot message is valid only together with its database. The transport passes both to
        // `snapshotter::StoreTransfers`, and not to this function.
        if message.r#type() == MessageType::MsgSnap {
            self.status.messages_refused.fetch_add(1, Ordering::Relaxed);
            tracing::warn!(
                from = format!("{:x}", message.from()),
                "rejected a snapshot message that came without its database file"
            );
            return;
        }
        let (raft, bytes) = (&self.raft, message_bytes(&message));
        let accepted = if peer::is_control(&message) {
            let permit = self.control_gate.try_enter(bytes);
            permit.is_some_and(|permit| raft.control(raft::Control::Step(Box::new(message), permit)))
        } else {
            let permit = self.message_gate.try_enter(bytes);
            permit.is_some_and(|permit| raft.send_unlimited(Input::Step(Box::new(message), permit)).is_ok())
        };
        if !accepted {
            self.status.messages_dropped.fetch_add(1, Ordering::Relaxed);
        }
    }

    fn on_unreachable(&self, id: u64) {
        self.raft.control(raft::Control::Unreachable(id));
    }

    fn on_connection_refused(&self, id: u64) {
        let _ = self.raft.send_unlimited(Input::ConnectionRefused(id));
    }

    fn on_snapshot_sent(&self, request: raft::SnapshotRequest, delivered: bool) {
        self.raft.control(raft::Control::SnapshotSent { request, delivered });
    }

    fn is_listed(&self, id: u64) -> bool {
        self.view.load().members.get(id).is_some()
    }

    fn is_removed(&self, id: u64) -> bool {
        self.view.load().members.is_removed(id)
    }

    fn needs_admission(&self, member: &Member) -> bool {
        membership::must_show_v2_support(&self.view.load(), member)
    }

    fn on_own_removal(&self) {
        let _ = self.removed.set(());
    }

    fn on_other_cluster(&self, contact: Contact) {
        let _ = self.contacts.try_send(membership::Message::Contact(contact));
    }

    fn on_trusted_stranger(&self, url: String) {
        let _ = self.contacts.try_send(membership::Message::TrustedStranger(url));
    }

    fn on_hint(&self, hint: Hint) {
        self.hubs.iter().for_each(|hub| hub.offer_hint(hint));
    }

    fn watched_prefixes(&self) -> Vec<PrefixId> {
        let all: BTreeSet<_> = self.hubs.iter().flat_map(|hub| hub.watched_prefixes(ANNOUNCED_PREFIXES_MAX)).collect();
        all.into_iter().take(ANNOUNCED_PREFIXES_MAX).collect()
    }

    fn on_own_copy(&self, reporter: u64) {
        let view = self.view.load();
        // As with a removal, trust the report only if it comes from a member in the list.
        if let Some(reporter) = view.members.get(reporter) {
            tracing::error!(
                reported_by = reporter.name,
                "cannot continue: this data directory is a copy, and the original member is connected to the cluster; \
                 to add a member, start it with an empty data directory. If this is the original after a restart, \
                 messages from its previous process were still arriving: start it again"
            );
            actd_kit::actor::shell::exit();
        }
    }
}

#[cfg(test)]
mod tests {
    use actd_client::pb::raftpb::Entry;

    use super::*;
    use crate::node::{Node, test_support::test_node};

    fn message(kind: MessageType) -> Message {
        Message { r#type: Some(kind as i32), from: Some(2), ..Message::default() }
    }

    fn raft_forwarder(node: &Node) -> RaftForwarder {
        let Node { local, removed, registry, .. } = node;
        let (raft, raft_status, view) = (local.raft(), local.raft_status(), local.view());
        let raft_forwarder = RaftForwarder::new(
            raft.clone(),
            raft_status.clone(),
            view.clone(),
            removed.clone(),
            membership::mailbox().0,
            Vec::new(),
            registry,
        );
        RaftForwarder { message_gate: Gate::new("messages", 10, 1 << 20), ..raft_forwarder }
    }

    #[test]
    fn a_snapshot_without_its_database_is_rejected() {
        // This snapshot message comes without the database. If raft accepted it, raft would continue after the
        // snapshot's index, but the store would lack the data.
        let dir = tempfile::tempdir().unwrap();
        let (node, mailbox) = test_node(dir.path());
        let raft_forwarder = raft_forwarder(&node);
        raft_forwarder.on_message(message(MessageType::MsgSnap));
        assert!(mailbox.try_recv().is_none());
        assert_eq!(raft_forwarder.status.messages_refused.load(Ordering::Relaxed), 1);
        raft_forwarder.on_message(message(MessageType::MsgApp));
        assert!(matches!(mailbox.try_recv(), Some(Input::Step(..))));
    }

    #[test]
    fn heartbeats_reach_raft_although_too_many_appends_wait() {
        let dir = tempfile::tempdir().unwrap();
        let (node, mailbox) = test_node(dir.path());
        let raft_forwarder = raft_forwarder(&node);
        let entry = Entry { data: Some(vec![0; 600 << 10].into()), ..Entry::default() };
        for _ in 0..2 {
            raft_forwarder.on_message(Message { entries: vec![entry.clone()], ..message(MessageType::MsgApp) });
        }
        assert_eq!(raft_forwarder.status.messages_dropped.load(Ordering::Relaxed), 1, "only one append fits");
        raft_forwarder.on_message(message(MessageType::MsgHeartbeat));
        let Some(raft::Control::Step(first, _)) = mailbox.try_recv_control() else {
            panic!("the heartbeat was dropped")
        };
        assert_eq!(first.r#type(), MessageType::MsgHeartbeat);
    }
}
