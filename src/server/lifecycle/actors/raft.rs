//! Passes raft's messages to the transport. [`super::peers`] is the other direction.

use std::sync::{Arc, atomic::Ordering::Relaxed};

use actd_client::pb::raftpb::{Message, MessageType};
use actd_kit::{actor::Stats, sim};
use actd_replica::{
    peer::{MemberConnections, Transport},
    raft,
};
use actd_store::apply::ViewCell;

pub(crate) struct RaftNetwork {
    pub transport: Arc<Transport>,
    pub status: Arc<raft::Status>,
    pub view: ViewCell,
}

impl raft::Network for RaftNetwork {
    fn send(&self, messages: Vec<Message>) {
        let appends = messages.iter().filter(|message| message.r#type() == MessageType::MsgApp).count();
        self.status.appends_sent.fetch_add(appends as u64, Relaxed);
        let Some(machine) = sim::machine() else { return self.transport.send(messages) };
        let transport = self.transport.clone();
        machine.send_messages(messages, Arc::new(move |messages| transport.send(messages)));
    }

    fn count_connected(&self) -> usize {
        self.view.load().members.iter().filter(|member| self.transport.connected_since(member.id).is_some()).count()
    }

    fn peers(&self) -> Vec<(u64, Arc<Stats>)> {
        self.transport.peer_stats()
    }
}
