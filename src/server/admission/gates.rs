//! Limits on the concurrent work of a member. Each limit applies to all callers together.

use std::{sync::Arc, thread};

use actd_kit::{
    actor::{Gate, Knob, Reader, gate::Reservations},
    memory::{FreeMemory, buffer_bytes},
};

use super::{branches::Predictions, shedding::Shedding};
use crate::node::Handles;

/// Limit on the writes in progress. It stays below the 5,000 entries that may wait for the applier (G-12), at which
/// raft would refuse the proposals of all owners.
pub(crate) const PROPOSALS_MAX: usize = 4_000;
/// Limit on the estimated work of the writes in progress, in bytes: the size of their entries, plus the applier's work
/// for them (see `plan`). A quiet client waits behind this much: 25 to 100 ms of the applier's time, or 1.3 s on a link
/// of 100 Mbit/s with two followers. With less, a slow disk would carry far fewer large values than with etcd.
const PROPOSAL_WORK_BYTES_MAX: usize = 8 << 20;
/// A small memory limit lowers that limit, but leaves room for two of the largest writes.
const PROPOSAL_WORK_BYTES_MIN: usize = 3 << 20;
/// Limits on urgent proposals, which must not wait behind the writes of clients: checkpoints of leases, and changes of
/// limits.
pub(crate) const URGENT_PROPOSALS_MAX: usize = 6_000;
pub(crate) const URGENT_PROPOSAL_BYTES_MAX: usize = 64 << 20;
/// Limit on the estimated work, in bytes, of the long writes in progress. A write is long if it visits many keys or
/// reads many bytes (see `plan`). The limit equals about 100,000 small rows, or 0.1 s of the applier's time.
const LONG_WRITE_BYTES_MAX: usize = 64 << 20;
/// Limit on linearizable reads that wait for a read round, in which the leader asks a quorum whether it still leads.
/// The limit is high, because each read needs little memory.
pub(crate) const READS_MAX: usize = 20_000;
/// Limit on the memory for long responses that are sent as a whole. A response that is larger than the limit is sent
/// when no other long response is in memory.
const WHOLE_ANSWERS_BYTES_MAX: usize = 64 << 20;
/// Limit on the threads that compute hashes of all data. Clients and other members each get this many threads, so that
/// a hash for a client never delays a hash for a member, or the reverse.
const HASH_THREADS_MAX: usize = 2;
/// For gates that limit only the number or only the size of requests.
const UNLIMITED: usize = usize::MAX;

/// Returns the number of threads that hash passwords: half of the cores, so that passwords cannot occupy all cores.
fn password_threads() -> usize {
    match thread::available_parallelism() {
        Ok(cores) => cores.get().div_ceil(2),
        Err(_) => 1,
    }
}

pub struct Limits {
    /// Limits the writes in progress.
    pub proposals: Gate,
    pub(crate) urgent_proposals: Gate,
    pub(super) gate_timeout: Knob,
    pub(crate) shedding: Arc<Shedding>,
    /// Limits the work of long writes that is queued for the applier.
    pub(super) long_writes: Gate,
    pub(super) predictions: Predictions,
    /// The disk space for large deletions in progress.
    pub(super) tombstones: Reservations,
    /// Refuses the large requests and events that do not fit into the memory of the process.
    pub free_memory: FreeMemory,
    /// Limits reads that wait for a read round.
    pub reads: Gate,
    /// Limits the memory for long responses that are sent as a whole.
    pub whole_answers: Gate,
    /// Admits one revision at a time whose events do not fit into the memory for clients.
    pub large_revisions: Gate,
    pub reader: Arc<Reader>,
    /// Limits the threads that search for the authors of changes, that is, for the clients that have written them.
    pub authors: Gate,
    /// Limits the threads that compute hashes of all data for clients.
    pub client_hashes: Gate,
    /// Limits the threads that compute hashes to compare the data of members.
    pub member_hashes: Gate,
    /// Limits the threads that compute hashes for the regular comparison of all members. There is only one, because
    /// this comparison must not slow down clients.
    pub slow_hashes: Gate,
    /// Limits the threads that hash passwords.
    pub passwords: Gate,
}

/// Returns the part of the memory for clients that long responses can use while they are read as a whole.
pub(crate) fn whole_answers_bytes(client_memory_max: usize) -> usize {
    WHOLE_ANSWERS_BYTES_MAX.min(client_memory_max / 4)
}

impl Limits {
    pub fn new(handles: &Handles, client_memory_max: usize, client_threads: usize) -> Self {
        let registry = &handles.registry;
        let whole_answers_bytes = whole_answers_bytes(client_memory_max);
        let gate = |name, slots, bytes| {
            let gate = Gate::new(name, slots, bytes);
            registry.add_gate(&gate);
            gate
        };
        let proposal_work_bytes = buffer_bytes(PROPOSAL_WORK_BYTES_MAX).max(PROPOSAL_WORK_BYTES_MIN);
        let proposals = gate("proposals", PROPOSALS_MAX, proposal_work_bytes);
        let long_writes = gate("long_writes", UNLIMITED, buffer_bytes(LONG_WRITE_BYTES_MAX));
        let reader = Reader::new(client_threads);
        registry.add_actor(&reader.stats, || {});
        for reader_gate in reader.gates() {
            registry.add_gate(reader_gate);
        }
        Self {
            proposals,
            urgent_proposals: Gate::new(
                "urgent_proposals",
                URGENT_PROPOSALS_MAX,
                buffer_bytes(URGENT_PROPOSAL_BYTES_MAX),
            ),
            gate_timeout: handles.raft.stats.knob("gate_timeout"),
            shedding: Arc::new(Shedding::new(handles, long_writes.clone(), reader.clone())),
            long_writes,
            predictions: Predictions::default(),
            tombstones: Reservations::default(),
            free_memory: FreeMemory::of_process(),
            reads: gate("reads", READS_MAX, UNLIMITED),
            whole_answers: gate("answers_whole", UNLIMITED, whole_answers_bytes),
            large_revisions: gate("large_revisions", 1, UNLIMITED),
            reader,
            authors: gate("authors", 1, UNLIMITED),
            client_hashes: gate("client_hashes", HASH_THREADS_MAX, UNLIMITED),
            member_hashes: gate("member_hashes", HASH_THREADS_MAX, UNLIMITED),
            slow_hashes: gate("slow_hashes", 1, UNLIMITED),
            passwords: gate("passwords", password_threads(), UNLIMITED),
        }
    }

    /// Returns whether writes of this member's clients are in progress.
    pub(crate) fn has_proposals(&self) -> bool {
        self.proposals.slot_usage().used + self.urgent_proposals.slot_usage().used > 0
    }
}
