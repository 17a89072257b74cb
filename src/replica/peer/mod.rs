//! The peer actors: one for each other member. They own the connections, in etcd's own peer protocol over HTTP/1.1.
//!
//! Each member dials two streams to every other member, and receives raft messages on them: appends on one stream, all
//! other messages on the second. A stream is an HTTP response whose body does not end. If no stream is open, messages
//! are sent as POST requests. Database snapshots are always sent as POST requests.
//!
//! ```text
//! peers        owns the list of connections; the applier and `membership` send it messages
//!   └─ peer    owns one member's URLs, streams, POST requests, snapshot transfer, report, round trip and process id
//! ```
//!
//! **Ownership.** Both actors run on raft's thread. Only the core of a peer writes its state. Received messages go to
//! raft without passing the actor. `raft` interprets the messages, and `snapshotter` reads and writes the databases.
//!
//! **Mailbox.** Raft sends messages with entries to the data lane of a peer actor. Messages without entries use the
//! control lane, and overtake the data lane. So do new URLs from `peers`, the streams that the peer port accepts, and
//! hints.
//!
//! | limit | default | defined in |
//! |---|---|---|
//! | knob `unacknowledged_bytes`: entries that a member has not synced yet | unlimited | `actd_kit::actor::knobs` |
//! | mailbox of a peer, data lane | 4,096 messages or 64 MiB | `messages.rs` |
//! | mailbox of a peer, control lane | no limit | `messages.rs` |
//! | mailbox of `peers` | 256 messages or 64 MiB | `peers.rs` |
//! | queue of each outgoing stream | 4,096 messages or 64 MiB | `stream.rs` |
//! | queue for POST requests | 64 messages or 64 MiB | `core/sending.rs` |
//! | running POST requests to one member | 4, and 1 snapshot | `core/sending.rs` |
//! | size of one message | 512 MiB; 64 MiB as a POST request | `codec.rs`, `accept.rs` |
//! | timeout of each read and write on a stream | 5 s | `wire.rs` |
//!
//! **When the mailbox or a queue is full**, further messages are dropped and counted, and raft is told that the other
//! member is unreachable. No sender waits.
//!
//! The peer actor:
//! * [`messages`] has its messages, its mailbox and its effects.
//! * [`core`] has [`Peer`](core::Peer), which makes all decisions, and publishes them as [`state`].
//! * [`actor`] has the shell. Its effects move the bytes, with [`reader`], [`post`] and [`probe`].
//!
//! Around it:
//! * [`peers`] starts and stops the peer actors.
//! * [`transport`] is the handle of both actors. It passes raft's messages on, and reads what they publish.
//! * [`listener`] serves the peer port, and [`accept`] the requests under `/raft`. [`stream`] writes accepted streams.
//! * [`without_data`] serves the peer port before the first start. [`identity`] keeps clusters with the same id apart.
//! * [`reset_on_crash`] ends the streams of a process that has crashed, so that its successor is accepted.
//! * [`resume`] continues a snapshot whose connection has broken.
//! * [`hints`] tells members when their watchers need a progress notification.
//! * [`codec`] encodes and decodes messages, [`wire`] reads and writes headers.
//! * [`client`] calls the other HTTP endpoints of members, for example for member lists, versions and leases.
//!   [`errors`] lists the errors that they return.
//!
//! **Links.** A peer actor knows whether connections work in each direction, and why not (`admin::links`). The outgoing
//! direction works while the message stream that this member has dialled is open, and large probes pass. The incoming
//! direction works while the message stream that the other member has dialled is open. Each member reports its links,
//! so a leader knows which voters reach each other.
//!
//! **Locks.** Six values have a mutex, which is never held across an `await`:
//!
//! | module | values |
//! |---|---|
//! | `client` | the URLs that were called, and the idle connections to each |
//! | `transport`, `post` | the snapshot whose reception can be resumed; the chunks of a snapshot that is being sent |
//! | `wire`, `listener` | the limits on log lines about refusals; the read half of one connection |
//!
//! **When the other member is down**, its streams are dialled again, first after 5 ms and later every 100 ms, each time
//! with the next URL of the member. Until a stream is open, messages are sent as POST requests. If a request fails, its
//! message is dropped. If the member refuses connections and its own streams have closed, raft is told, and need not
//! wait for a timeout.
//!
//! **Invariants.**
//! 1. Raft's thread never waits for the network.
//! 2. A message with entries never delays a heartbeat.
//! 3. A message that may have arrived is not sent again. Only raft knows whether it is safe to repeat a proposal.
//! 4. Received messages that wait for raft are limited in number and size. Further messages are dropped.
//! 5. While a stream from a member is open, no other actd process can send or receive messages with this member's id.
//! 6. No request of a member of another cluster is served, even if both clusters have the same id.

mod accept;
mod actor;
pub mod client;
pub mod codec;
mod core;
pub mod dial;
pub mod errors;
mod hints;
pub mod identity;
pub(crate) mod listener;
mod messages;
pub mod metrics;
mod peers;
mod post;
mod probe;
mod reader;
mod reset_on_crash;
mod resume;
mod state;
mod stream;
#[cfg(test)]
mod tests;
pub(crate) mod transport;
mod wire;
pub mod without_data;

use std::time::Instant;

pub use accept::Body;
use actd_client::{admin::links::Link, pb::raftpb};
use actd_store::{
    apply::RevisionMark,
    cluster::{Member, identity::Identity, version::ACTD_VERSION},
    watch_hub::hints::{Hint, PrefixId},
};
pub use hints::ANNOUNCED_PREFIXES_MAX;
pub use listener::{BoundSockets, ListenerGuard, OtherPathHandler, TrustedCertificate};
pub use probe::PeerClock;
use serde::{Deserialize, Serialize};
pub use state::{AddressFault, Latency};
pub use transport::{Transport, Wiring};

use crate::{
    backup::settings::{BackupSettings, ShipperState},
    raft::SnapshotRequest,
};

/// Name of the HTTP header that contains the cluster ID, in requests and responses between members.
pub const CLUSTER_ID_HEADER: &str = "x-etcd-cluster-id";

/// Events that the transport reports to the rest of the member. Implementations must not block.
pub trait PeerEvents: Send + Sync + 'static {
    /// Passes a received message to raft. If too many messages already wait for raft, drops and counts this one.
    fn on_message(&self, message: raftpb::Message);
    /// A message to the member `id` may have been lost.
    fn on_unreachable(&self, id: u64);
    /// The streams of the member `id` have closed, and its port refuses new ones. So its process has probably ended.
    fn on_connection_refused(&self, _id: u64) {}
    /// The transfer of a database snapshot has ended. `delivered` is false if it has failed. Called once for each
    /// request, unless a newer one for the same member has replaced it.
    fn on_snapshot_sent(&self, request: SnapshotRequest, delivered: bool);
    /// Returns true if the member `id` is in this member's list.
    fn is_listed(&self, id: u64) -> bool;
    /// Returns true if the member `id` was removed from the cluster. Requests of removed members are refused.
    fn is_removed(&self, id: u64) -> bool;
    /// Returns true if the member must not be connected before [`MemberConnections::admit`].
    fn needs_admission(&self, _member: &Member) -> bool {
        false
    }
    /// Another member reports that this member was removed from the cluster.
    fn on_own_removal(&self);
    /// The member `reporter` is connected to another process that has this member's id.
    fn on_own_copy(&self, reporter: u64);
    /// A member of another cluster with the same cluster id has called or answered.
    fn on_other_cluster(&self, _contact: identity::Contact) {}
    /// A sender that is not in the list has shown a trusted certificate. `url` is its peer URL.
    fn on_trusted_stranger(&self, _url: String) {}
    /// A client of another member may be waiting for a progress notification from this one.
    fn on_hint(&self, _hint: Hint) {}
    /// Returns the prefixes for which this member wants hints: sorted, and at most [`ANNOUNCED_PREFIXES_MAX`].
    fn watched_prefixes(&self) -> Vec<PrefixId> {
        Vec::new()
    }
}

/// The report that each member sends to the others every few seconds. Members that run etcd do not send it.
///
/// With its headers it must fit into one small packet, or a wrong MTU would look like a member that is down.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct MemberReport {
    /// The member's version of actd's peer protocol, which arrives in a separate HTTP header. 0 if the member runs
    /// etcd, or has not answered yet.
    #[serde(skip)]
    pub protocol: u32,
    /// The member's release of actd. It is only shown, and decides nothing.
    pub release: Option<String>,
    /// Whether the member is a standby: a learner that is promoted when a voter is lost. Has no meaning for a voter.
    #[serde(skip_serializing_if = "is_default")]
    pub is_standby: bool,
    /// Whether the member accepts no writes, because its disk is almost full.
    #[serde(skip_serializing_if = "is_default")]
    pub is_disk_full: bool,
    /// `None` if the member cannot read its disk, or runs etcd.
    pub disk_room: Option<DiskRoom>,
    /// The last log entry that the member has synced. `None` if it runs etcd.
    pub synced_index: Option<u64>,
    /// Whether the member stops or leaves the cluster, so that it should not become the leader.
    #[serde(skip_serializing_if = "is_default")]
    pub is_stopping: bool,
    /// The member's problems that clients of other members may notice, as ids of `admin::problems`.
    #[serde(skip_serializing_if = "is_default")]
    pub problems: Vec<String>,
    /// The member's applied index, and the version of the limits in its store at that index.
    pub limits: (u64, actd_store::stored_limits::Version),
    /// Whether the member uploads the continuous backup, or could take over that job.
    pub backup: ShipperState,
    /// The name of the last backup object that the member has uploaded.
    #[serde(skip_serializing_if = "is_default")]
    pub backup_newest: Option<String>,
    /// The identity of the member's cluster, which tells apart clusters with the same id. It arrives in a separate HTTP
    /// header. `None` if the member does not support identities.
    #[serde(skip)]
    pub identity: Option<Identity>,
    /// The member's revisions after some recent log entries.
    pub revisions: Vec<RevisionMark>,
    /// The member's `--max-learners`. `None` for etcd, which does not understand marked entries (`cluster::learners`).
    pub learners_max: Option<usize>,
    /// Grows while the member receives a snapshot and builds a store from it.
    #[serde(skip_serializing_if = "is_default")]
    pub snapshot_bytes: u64,
    /// The member's settings for the continuous backup. `None` if the member has not reported them.
    pub backup_settings: Option<BackupSettings>,
    pub speed: Speed,
    /// The member's links to the others. `None` if it runs etcd, which also answers no large probes.
    pub links: Option<Vec<Link>>,
    /// The values of the flags that should be equal on all members, with commas between them. The monitor knows their
    /// order. Empty if the member runs etcd.
    pub flags: String,
    /// Whether the member's Lock and Election services put a key again when a call adopts it (`node::recipes`). False
    /// if it runs etcd.
    pub puts_adopted_keys: bool,
    /// Whether the member serves clients, and its disk works. False if it runs etcd.
    pub serves: bool,
    /// Why the member should not become the leader. The field is sent even for `Obstacle::None`, because release 0.4.0
    /// takes a member without this field for a much older one.
    pub obstacle: Obstacle,
    /// Whether the member's own log or CPU is a bottleneck, so that late acknowledgements say nothing about its links.
    #[serde(skip_serializing_if = "is_default")]
    pub is_log_late: bool,
    /// The time that the member has lost to a frozen process or a slow disk. `None` if the member runs etcd or a
    /// release up to 0.4.0.
    pub stalls: Option<Stalls>,
    /// Set only while one of its clients writes much.
    #[serde(skip_serializing_if = "is_default")]
    pub writer: Option<BusiestWriter>,
    /// When this member asked for the report. The report describes the other member at that time or later.
    #[serde(skip)]
    pub asked_at: Option<Instant>,
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// Why a member should not become the leader, from the least serious reason to the most serious one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Obstacle {
    #[default]
    None,
    SlowDisk,
    DamagedStore,
    FullDisk,
    /// An operator has paused an actor that all writes need.
    PausedWrites,
    /// Also stands for the obstacles that later releases add.
    #[serde(other)]
    HangingDisk,
}

impl Obstacle {
    /// Returns whether a member with this obstacle stores log entries.
    pub fn can_store(self) -> bool {
        self < Self::FullDisk
    }
}

/// How many bytes of new rows the disk of a member can take.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct DiskRoom {
    pub free_bytes: u64,
    /// The size of the member's rows at the time of the report. It shows others how much was written since.
    pub used_bytes: u64,
}

/// The time that a member has lost since its start. It tells the others why the member has acknowledged late.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Stalls {
    /// The total time in which the member's process did not run, or in which a slow fsync was only a wait for a core.
    pub frozen_ms: u64,
    /// The total time by which the member's other fsyncs of the WAL have exceeded 25 ms each.
    pub disk_ms: u64,
}

/// The client that has written most through a member in the last seconds. All members apply its writes, but only this
/// one knows whose they are. The names of the fields are short, because the report must stay small.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct BusiestWriter {
    pub name: String,
    /// Its percentage of the applier's time, and of the bytes in the log.
    pub apply: u8,
    pub bytes: u8,
    /// Its writes in each second.
    pub rate: u32,
}

/// The delays that a member measures, so that a slow leader can find a faster one. `None` if a delay is unknown.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Speed {
    /// The average time of the member's last syncs of the log.
    pub log_ms: Option<u64>,
    /// How long the member's current write or sync of the store has taken so far.
    pub store_ms: Option<u64>,
    /// The round trip to the nearest quorum.
    pub network_ms: Option<u64>,
    /// Whether the member has recently handed over the leadership because its log, store or network was slow.
    pub has_handed_over: bool,
}

impl MemberReport {
    /// Creates the report of this member.
    pub fn new(is_disk_full: bool, problems: Vec<String>) -> Self {
        Self {
            protocol: wire::PROTOCOL,
            release: Some(ACTD_VERSION.to_owned()),
            is_disk_full,
            problems,
            puts_adopted_keys: true,
            ..Self::default()
        }
    }

    pub fn runs_actd(&self) -> bool {
        self.protocol > 0
    }
}

/// The progress of the snapshots that are sent to one member.
#[derive(Clone, Copy, Debug, Default)]
pub struct SnapshotProgress {
    /// Changes while a snapshot makes progress.
    pub steps: u64,
    /// Number of snapshots that have failed.
    pub failures: u64,
}

/// Tells the API which other members are connected, and how fast they respond. Also passes hints to them.
pub trait MemberConnections: Send + Sync + 'static {
    /// Returns the time at which the member `id` connected, or `None` if it is not connected.
    fn connected_since(&self, id: u64) -> Option<Instant>;

    /// Returns a number that grows at least every 1.7 s while the process of the member `id` runs, because streams
    /// carry heartbeats of their own. `None` if no stream from that member is open.
    fn signs_of_life(&self, _id: u64) -> Option<u64> {
        None
    }

    /// Returns the last report of the member `id` about itself.
    fn report(&self, _id: u64) -> MemberReport {
        MemberReport::default()
    }

    /// Returns the links between this member and each other one.
    fn links(&self) -> Vec<Link> {
        Vec::new()
    }

    /// Returns a fault if the member `id`, which can be this one, runs but is not the process at its peer URL.
    fn address_fault(&self, _id: u64) -> Option<AddressFault> {
        None
    }

    /// Connects to the member `id`, whose connection was held back because of [`PeerEvents::needs_admission`].
    fn admit(&self, _id: u64) {}

    /// Returns the secret with which this process shows other members that it is a member, if it has no certificate.
    fn own_secret(&self) -> &str {
        ""
    }

    /// Returns whether `secret` belongs to the process at the peer URL of a member.
    fn is_secret_of_member(&self, _secret: &[u8]) -> bool {
        false
    }

    /// Returns the progress of the snapshots for the member `id`.
    fn snapshot_progress(&self, _id: u64) -> SnapshotProgress {
        SnapshotProgress::default()
    }

    /// Returns the measured round-trip times to the member.
    fn latency(&self, _id: u64) -> Latency {
        Latency::default()
    }

    /// Sends the hint to the members that watch its prefix.
    fn offer_hint(&self, _hint: Hint) {}

    /// Tells the other members soon that the result of [`PeerEvents::watched_prefixes`] has changed.
    fn announce_prefixes(&self) {}
}

/// Returns true for messages without entries, such as heartbeats, votes and acknowledgements. They are small and
/// overtake messages with entries. Otherwise heartbeats could arrive too late under heavy writes, and the leader would
/// lose its leadership.
pub fn is_control(message: &raftpb::Message) -> bool {
    use raftpb::MessageType::{MsgApp, MsgProp, MsgSnap};
    !matches!(message.r#type(), MsgApp | MsgProp | MsgSnap)
}

/// Size of the message's data in memory, without the `Message` struct itself.
fn message_bytes(message: &raftpb::Message) -> usize {
    let mut bytes = message.context().len();
    for entry in &message.entries {
        bytes += std::mem::size_of::<raftpb::Entry>() + entry.data().len();
    }
    if let Some(snapshot) = &message.snapshot {
        bytes += snapshot.data().len();
    }
    bytes
}
