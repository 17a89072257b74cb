//! A node for tests. It is the only member of its cluster, and no actors run. If a test needs answers from an actor, it
//! takes the messages from the actor's mailbox and answers them itself.

use std::{
    path::Path,
    sync::Arc,
    time::{Duration, Instant},
};

use actd_control::accounts::{Accounts, owners::Owners};
use actd_kit::actor::{Mailbox, Registry};
use actd_replica::{
    peer::{MemberConnections, client::Client},
    raft::RaftMailbox,
    snapshotter::SnapshotterHandle,
};
use actd_store::{
    apply::{self, Applier, ViewCell},
    auth::{Logins, TokenProvider},
    cluster::{Version, ids::RequestIds},
    storage::{CurrentStore, FjallStorage, Options},
    watch_hub,
    writer::StoreWriter,
};

use super::{Handles, Node, Settings, Wiring};
use crate::{admission::Limits, telemetry::Metrics};

struct NoConnections;

impl MemberConnections for NoConnections {
    fn connected_since(&self, _: u64) -> Option<Instant> {
        None
    }
}

/// Creates a node, and returns it with the mailbox that receives its messages to raft.
pub(crate) fn test_node(dir: &Path) -> (Node, RaftMailbox) {
    let storage = Arc::new(CurrentStore::new(FjallStorage::create(dir, &Options::default()).unwrap()));
    let settings = apply::Settings {
        member_id: 1,
        release: Version::new(3, 7, 1),
        min_lease_ttl: 2,
        max_learners: 1,
        persist_lease_checkpoints: false,
        quota_bytes: None,
    };
    let core = Applier::open(storage.clone(), settings).unwrap();
    let (raft, mailbox) = Mailbox::new("raft", 10, 1 << 20);
    let registry = Registry::default();
    let tokens = TokenProvider::new("simple", Duration::from_secs(300), Instant::now(), |_| unreachable!()).unwrap();
    let handles = Handles {
        settings: Settings {
            cluster_id: 1,
            member_id: 1,
            max_request_bytes: 1 << 20,
            max_txn_ops: 128,
            max_txn_keys: 10,
            quota_bytes: None,
            configured_quota_bytes: 0,
            request_timeout: Duration::from_secs(5),
            min_lease_ttl: 2,
            persist_lease_checkpoints: false,
            strict_reconfig_check: true,
            max_learners: 1,
            is_standby: false,
            pod_name: None,
            election_timeout: Duration::from_secs(1),
            slow_request_threshold: Duration::from_secs(1),
            common_flags: String::new(),
            features: Vec::new(),
            fast_lease_keep_alive: true,
            gateway: true,
            profiles: false,
            v2_api: false,
        },
        view: ViewCell::new(core.view()),
        storage,
        raft,
        raft_status: Arc::default(),
        backup: Arc::default(),
        metrics: Metrics::default(),
        guard: Arc::new(actd_control::guard::Handle::new().0),
        monitor: Arc::new(actd_control::monitor::Handle::new().0),
        last_sync_micros: Arc::default(),
        is_stopping: Arc::default(),
        logins: Arc::new(Logins::new(tokens, 4, &[0; 32])),
        leases: Mailbox::new("leases", 1, 1).0,
        snapshotter: SnapshotterHandle::new().0,
        store_writer: StoreWriter::new().0,
        removed: Arc::default(),
        registry: registry.clone(),
    };
    let wiring = Wiring {
        apply: Mailbox::new("apply", 1, 1).0,
        hubs: vec![watch_hub::create_hub_queues("watch_hub-0", 1 << 20, 1).1],
        accounts: Arc::new(Accounts::new(Owners::default(), None).0),
        member_connections: Arc::new(NoConnections),
        peer_client: Client::default(),
        limits: Limits::new(&handles, usize::MAX, 1),
        request_ids: RequestIds::new(1, 1),
        tracing: None,
    };
    (Node::new(handles, wiring), mailbox)
}
