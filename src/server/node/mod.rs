//! The operations of a member for clients, other members and its own actors.
//!
//! [`Node`] has a part for each service: keys, leases, members, users, maintenance, and so on. Each operation checks
//! its request, proposes it or reads from a view, and returns the same response as etcd. All parts use the
//! [`LocalMember`], which identifies callers, proposes requests and selects views. Each call has a [`Caller`]. gRPC
//! handlers, HTTP endpoints, actors and tests all call these operations, so the rules for requests exist only once.
//!
//! Dropping the future of a call cancels it. A request that is already in the log still takes effect.
//!
//! Admission control is in `admission`. The status codes and streams of gRPC are in `api`, HTTP is in `http`, and the
//! start and stop of a member are in `lifecycle`.

pub(crate) mod actors;
mod answer;
pub(crate) mod audit;
pub(crate) mod blame;
mod caller;
mod diagnosis;
mod error;
mod health;
mod key_request;
mod key_sizes;
pub(crate) mod key_use;
pub(crate) mod knobs;
mod kv;
pub(crate) mod leader;
pub(crate) mod lease;
mod leave;
mod local_member;
mod maintenance;
mod members;
pub(crate) mod other_members;
mod pending_write;
mod permissions;
mod pods;
mod propose;
pub(crate) mod read;
pub mod recipes;
mod span_attributes;
#[cfg(test)]
pub(crate) mod test_support;
mod users;
pub(crate) mod v2;
pub(crate) mod validate;
mod versions;
mod views;
mod watches;

use std::sync::{
    Arc,
    atomic::{AtomicBool, AtomicU64},
};

use actd_control::{accounts::Accounts, backup::BackupState, guard, monitor};
use actd_kit::actor::Registry;
use actd_replica::{
    peer::{MemberConnections, client::Client},
    raft::{self, RaftSender},
    snapshotter::SnapshotterHandle,
};
use actd_store::{
    apply::{ApplySender, ViewCell},
    auth::Logins,
    cluster::ids::RequestIds,
    lease_expirer::LeaseSender,
    storage::CurrentStore,
    watch_hub,
    writer::StoreWriter,
};
pub use answer::{Answer, WholeMemory};
pub use caller::Caller;
pub use error::{Error, Invalid};
pub use health::Traffic;
pub(crate) use key_request::KeyRequest;
pub(crate) use key_use::Branches;
pub use kv::Keys;
pub use lease::Leases;
pub use local_member::{Feature, LocalMember, Settings};
pub use maintenance::Maintenance;
pub use members::Membership;
pub use read::list::{Chunk, ChunkPermits, List};
pub use recipes::Recipes;
use tokio::sync::SetOnce;
pub use users::Users;
pub use v2::V2Keys;
pub use watches::Watches;

use crate::{
    admission::Limits,
    telemetry::{Metrics, Tracing},
};

/// The operations of this member, by service. There is one node per process.
pub struct Node {
    pub local: Arc<LocalMember>,
    pub keys: Keys,
    pub leases: Arc<Leases>,
    pub members: Arc<Membership>,
    pub users: Users,
    pub authors: blame::Authors,
    pub maintenance: Maintenance,
    pub watches: Arc<Watches>,
    /// Locks and elections.
    pub recipes: Arc<Recipes>,
    pub v2: V2Keys,
    pub traffic: Traffic,
    pub snapshotter: SnapshotterHandle,
    pub registry: Registry,
    /// `None` if calls are not traced.
    pub tracing: Option<Tracing>,
    /// Set when this member has been removed from its cluster, so that it stops.
    pub removed: Arc<SetOnce<()>>,
    /// Set when this member has joined its cluster. Until then, only requests about its state are answered. Others
    /// wait.
    pub has_joined: Arc<SetOnce<()>>,
}

/// The senders and published values of a member. They are created before its actors, so that these can start in any
/// order. Each actor gets only those that it needs.
#[derive(Clone)]
pub struct Handles {
    pub settings: Settings,
    pub view: ViewCell,
    pub storage: Arc<CurrentStore>,
    pub raft: RaftSender,
    pub raft_status: Arc<raft::Status>,
    /// The duration of the last WAL fsync, in microseconds.
    pub last_sync_micros: Arc<AtomicU64>,
    pub leases: LeaseSender,
    pub store_writer: StoreWriter,
    pub snapshotter: SnapshotterHandle,
    pub guard: Arc<guard::Handle>,
    pub monitor: Arc<monitor::Handle>,
    pub backup: Arc<BackupState>,
    pub logins: Arc<Logins>,
    /// Whether this member stops or leaves its cluster.
    pub is_stopping: Arc<AtomicBool>,
    /// Set when this member has been removed from its cluster.
    pub removed: Arc<SetOnce<()>>,
    pub registry: Registry,
    pub metrics: Metrics,
}

/// The inputs of a node, besides the [`Handles`].
pub struct Wiring {
    pub apply: ApplySender,
    /// The watch hub of each RPC runtime.
    pub hubs: Vec<watch_hub::HubClient>,
    pub accounts: Arc<Accounts>,
    pub member_connections: Arc<dyn MemberConnections>,
    pub peer_client: Client,
    pub limits: Limits,
    pub request_ids: RequestIds,
    pub tracing: Option<Tracing>,
}

impl Node {
    pub fn new(handles: Handles, wiring: Wiring) -> Self {
        let Handles { leases, snapshotter, store_writer, removed, registry, .. } = handles;
        let Wiring { apply, hubs, tracing, .. } = wiring;
        let has_joined = Arc::new(SetOnce::new());
        let local = Arc::new(LocalMember {
            settings: handles.settings,
            view: handles.view,
            storage: handles.storage,
            raft: handles.raft,
            raft_status: handles.raft_status,
            backup: handles.backup,
            logins: handles.logins,
            guard: handles.guard,
            monitor: handles.monitor,
            is_stopping: handles.is_stopping,
            removed: removed.clone(),
            has_joined: has_joined.clone(),
            metrics: handles.metrics,
            limits: wiring.limits,
            accounts: wiring.accounts,
            member_connections: wiring.member_connections,
            peer_client: wiring.peer_client,
            request_ids: wiring.request_ids,
            defragmentations: 0.into(),
        });
        let leases = Arc::new(Leases::new(local.clone(), leases));
        let members = Arc::new(Membership { local: local.clone(), admissions: tokio::sync::Semaphore::new(1) });
        let traffic = Traffic::new(hubs.len());
        let watches = Arc::new(Watches::new(local.clone(), hubs));
        let keys = Keys { local: local.clone(), watches: watches.clone() };
        Self {
            authors: blame::Authors { local: local.clone() },
            users: Users { local: local.clone() },
            maintenance: Maintenance { local: local.clone(), members: members.clone(), apply, store_writer },
            recipes: Arc::new(Recipes {
                keys: keys.clone(),
                leases: leases.clone(),
                watches: watches.clone(),
                stopping: SetOnce::new(),
            }),
            v2: V2Keys::new(local.clone()),
            traffic,
            local,
            keys,
            leases,
            members,
            watches,
            snapshotter,
            registry,
            tracing,
            has_joined,
            removed,
        }
    }
}
