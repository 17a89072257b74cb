//! Starts the actors that process a write: raft, the log writer, the applier, and the connections to other members.

use std::sync::{Arc, atomic::Ordering};

use super::{
    data::OpenedData,
    wiring::{self, SharedState},
};
use crate::{
    actor::placement::ActorThreads,
    apply::{self, AnswerQueues, ApplySender},
    config::Config,
    membership::{MembershipSender, V2Admission},
    pb::raftpb::MessageType,
    peer::{MemberConnections, Transport},
    raft::{self, RaftInbox},
    snapshot::{checkpoints, transfer},
    storage::fjall,
    tls::Connector,
    wal::{self, writer::WalSender},
    watch,
};

/// What the actors need in addition to the configuration, the shared state and the opened data.
pub struct Pipeline {
    pub raft_inbox: RaftInbox,
    pub answer_queues: AnswerQueues,
    /// The applier reports changes to these watch hubs.
    pub hubs: Vec<watch::PublishedViewSender>,
    /// Options for opening the store that the leader sends if this member is far behind.
    pub store_options: fjall::Options,
    /// TLS for connections to other members.
    pub tls: Option<Connector>,
    /// Receives the contacts with other clusters.
    pub membership: MembershipSender,
}

pub struct StartedPipeline {
    pub wal: WalSender,
    pub apply: ApplySender,
    pub transport: Arc<Transport>,
    pub admission: Arc<V2Admission>,
    /// For the snapshotter, which starts later.
    pub checkpoints: checkpoints::Wiring,
}

impl Pipeline {
    pub fn start(
        self,
        config: &Config,
        actor_threads: &mut ActorThreads,
        shared: &SharedState,
        opened: OpenedData,
    ) -> anyhow::Result<StartedPipeline> {
        let Self { raft_inbox, answer_queues, hubs, store_options, tls, membership } = self;
        let OpenedData { ids, wal: log, recovered, apply_core, apply_settings, stores, initial_members, .. } = opened;
        let (stores, members) = (Arc::new(stores), apply_core.members().clone());
        let transport = wiring::transport(config, actor_threads, shared, &stores, tls, membership);
        let peers = transport.clone();
        let admission =
            Arc::new(V2Admission::new(shared.view.clone(), ids.member, move |members| peers.set_members(members)));
        let log_writer = wiring::log_writer(config, log, shared);
        let wal = wal::writer::start(actor_threads, &shared.raft, log_writer, raft::notifier(&shared.raft));
        let install = transfer::installer(shared.storage.clone(), stores.clone(), store_options, apply_settings);
        let apply = apply::start(actor_threads, &shared.raft, apply_core, |apply| {
            wiring::applier_wiring(config, shared, apply, admission.clone(), answer_queues.clone(), hubs, install)
        });
        admission.set_members(&members);
        // At its first start, this member needs these addresses until it has applied the member list from the log.
        // Otherwise it would refuse members that are a moment faster.
        for member in &initial_members {
            transport.add_unlisted_peer(member.id, &member.peer_urls);
        }
        let (outgoing, status) = (transport.clone(), shared.raft_status.clone());
        let (connections, view) = (transport.clone(), shared.view.clone());
        let raft_wiring = raft::Wiring {
            wal: wal.clone(),
            apply: apply.clone(),
            send_to_members: Box::new(move |messages| {
                let appends = messages.iter().filter(|message| message.r#type() == MessageType::MsgApp).count();
                status.appends_sent.fetch_add(appends as u64, Ordering::Relaxed);
                outgoing.send(messages);
            }),
            answer_queues,
            status: shared.raft_status.clone(),
            applied: shared.applied.clone(),
            clock: wiring::raft_clock(config),
            count_connected: Box::new(move || {
                view.load().members.iter().filter(|member| connections.connected_since(member.id).is_some()).count()
            }),
        };
        raft::start(actor_threads, raft_inbox, wiring::raft_core(config, ids, recovered)?, raft_wiring);
        let checkpoints = wiring::checkpoints(config, shared, stores);
        Ok(StartedPipeline { wal, apply, transport, admission, checkpoints })
    }
}
