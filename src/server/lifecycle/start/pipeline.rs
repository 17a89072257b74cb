//! Starts the actors that process a write: raft, the WAL writer, the applier, and the connections to other members.

use std::sync::{Arc, atomic::AtomicU64};

use actd_client::tls::Connector;
use actd_config::Config;
use actd_control::{backup::recorder::BackupSender, membership::MembershipSender};
use actd_kit::actor::placement::ActorThreads;
use actd_replica::{
    peer::{Transport, identity::IdentityCell},
    raft::{self, RaftMailbox},
    wal::{self, WalSender},
};
use actd_store::{
    apply::{self, AnswerQueues, ApplySender},
    storage, watch_hub, writer,
};

use super::{data::OpenedData, wiring};
use crate::{
    lifecycle::actors::{applier::ApplierOutputs, raft::RaftNetwork},
    node::Handles,
};

/// The inputs of the actors, besides the configuration, the handles and the opened data.
pub(crate) struct Pipeline {
    pub answer_queues: AnswerQueues,
    pub identity: IdentityCell,
    /// `None` if there is no continuous backup.
    pub backup: Option<BackupSender>,
    /// Index of the newest entry whose effects are visible.
    pub applied: Arc<AtomicU64>,
    /// Options for opening the store that the leader sends if this member is far behind.
    pub store_options: storage::Options,
    /// TLS for connections to other members.
    pub tls: Option<Connector>,
    /// Receives the contacts with other clusters, and the first request of the cluster.
    pub membership: MembershipSender,
    /// Receive the hints of other members.
    pub hubs: Vec<watch_hub::HubClient>,
}

pub(crate) struct StartedPipeline {
    pub wal: WalSender,
    pub apply: ApplySender,
    pub transport: Arc<Transport>,
    /// For the store writer, which starts later.
    pub writer_wiring: writer::Wiring,
    pub store_files: writer::Files,
}

impl Pipeline {
    /// The applier reports changes to the watch `hubs`.
    pub(crate) fn start(
        &self,
        config: &Config,
        actor_threads: &mut ActorThreads,
        handles: &Handles,
        opened: OpenedData,
        raft_mailbox: RaftMailbox,
        hubs: Vec<watch_hub::PublishedViewSender>,
    ) -> anyhow::Result<StartedPipeline> {
        let OpenedData { ids, wal: log, recovered, apply_core, apply_settings, stores, first_peers, .. } = opened;
        let stores = Arc::new(stores);
        let members = apply_core.members().clone();
        let transport = wiring::transport(config, actor_threads, handles, &stores, self);
        let snapshot_index = recovered.last_compacted.index;
        // The entries with which a cluster is created have the term 1.
        let replay_end = recovered.entries.last().filter(|entry| entry.term() > 1).map_or(0, |entry| entry.index());
        let recovered_bytes = recovered.entries.iter().map(|entry| entry.data().len() as u64).sum();
        let log_bytes = Arc::new(AtomicU64::new(recovered_bytes));
        let truncation_bytes = log.reduced_segment_bytes();
        if truncation_bytes.is_some() {
            tracing::warn!(
                "the disk is very small, so a burst of large writes can fill its reserve; use one of at least 1 GB"
            );
        }
        let wal_writer = wiring::wal_writer(config, log, handles, log_bytes.clone());
        // After a whole election timeout, raft would take the disk for stalled.
        let wait_max = std::time::Duration::from_millis(config.election_timeout_ms) / 5;
        let wal = wal::start(actor_threads, &handles.raft, wal_writer, wait_max, raft::notifier(&handles.raft));
        let outputs = ApplierOutputs {
            handles: handles.clone(),
            transport: transport.clone(),
            membership: self.membership.clone(),
            stores: stores.clone(),
            store_options: self.store_options.clone(),
            settings: apply_settings,
        };
        let apply = apply::start(actor_threads, &handles.raft, apply_core, |apply| {
            wiring::applier_wiring(config, handles, apply, self, hubs, outputs)
        });
        transport.set_members(members.iter());
        // A new member needs these addresses until it has applied the member list from the log.
        // Otherwise it would refuse members that have started a moment earlier.
        for (id, peer_urls) in &first_peers {
            transport.add_unlisted_peer(*id, peer_urls);
        }
        let network = RaftNetwork {
            transport: transport.clone(),
            status: handles.raft_status.clone(),
            view: handles.view.clone(),
        };
        let raft_wiring = raft::Wiring {
            wal: wal.clone(),
            apply: apply.clone(),
            network: Box::new(network),
            answer_queues: self.answer_queues.clone(),
            status: handles.raft_status.clone(),
            applied: self.applied.clone(),
            clock: wiring::raft_clock(config),
        };
        raft::start(actor_threads, raft_mailbox, wiring::raft_core(config, ids, recovered)?, raft_wiring);
        let writer_wiring =
            wiring::store_writer(config, handles, snapshot_index, replay_end, log_bytes, truncation_bytes);
        let store_files =
            writer::Files { store: handles.storage.clone(), dir: stores, metrics: handles.metrics.store.clone() };
        Ok(StartedPipeline { wal, apply, transport, writer_wiring, store_files })
    }
}
