//! The switches and hooks for the simulation (`tests/simulation`): the [`Machine`] around a member, known bugs that the
//! simulation must detect, and counters of rare branches.
//!
//! They work only in builds with debug assertions. In a release, [`machine`] returns `None`, and [`plant_bug`] and
//! [`count_branch`] do nothing.

use std::{
    cell::RefCell,
    collections::BTreeMap,
    io,
    sync::{
        Arc, LazyLock, OnceLock,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    task::Waker,
    time::Duration,
};

use actd_client::pb::raftpb::Message;
use futures_util::future::BoxFuture;
use object_store::ObjectStore;
use tokio::io::{AsyncRead, AsyncWrite};

use crate::disk::Space;

/// The surroundings of the member that runs at the moment: threads, the peer network, the disk and the backup's target.
pub trait Machine: Sync {
    /// Starts a thread that runs only while all others wait.
    fn start_thread(&self, job: Box<dyn FnOnce() + Send>);
    /// Lets other threads run, until the [`Self::thread_waker`] of the current one is woken.
    fn park_thread(&self);
    fn thread_waker(&self) -> Waker;
    fn sleep(&self, duration: Duration);
    /// Ends the process. Nothing that it does afterwards can be seen by others.
    fn exit(&self, code: i32);
    fn listen(&self, host_port: &str) -> flume::Receiver<Box<dyn Connection>>;
    fn connect(&self, host_port: &str) -> BoxFuture<'static, io::Result<Box<dyn Connection>>>;
    fn bucket(&self) -> Arc<dyn ObjectStore>;
    /// Asks Kubernetes for the size of the StatefulSet. Returns `None` if there is no answer.
    fn stateful_set_size(&self) -> BoxFuture<'static, Option<u64>>;
    fn disk_space(&self) -> Space;
    fn fill_random(&self, bytes: &mut [u8]);
    /// Returns the value that replaces a constant in this run.
    fn constant(&self, name: &str) -> Option<u64>;
    /// Returns how long the next turn of an actor must wait.
    fn turn_delay(&self, actor: &str) -> Option<Duration>;
    /// Passes the messages of raft to `send`. It may lose, delay or repeat them.
    fn send_messages(&self, messages: Vec<Message>, send: Arc<dyn Fn(Vec<Message>)>);
    fn on_proposal(&self, id: u64, is_conf_change: bool, data: &[u8]);
    fn on_applied(&self, index: u64, term: u64, is_conf_change: bool, data: &[u8]);
}

pub trait Connection: AsyncRead + AsyncWrite + Send + Unpin {}

static MACHINE: OnceLock<&'static dyn Machine> = OnceLock::new();

pub fn set_machine(machine: &'static dyn Machine) {
    MACHINE.get_or_init(|| machine);
}

/// Returns `None` on a real server.
pub fn machine() -> Option<&'static dyn Machine> {
    if cfg!(debug_assertions) { MACHINE.get().copied() } else { None }
}

/// Returns `real`, unless the simulation has chosen another value, so that little data reaches a limit.
pub fn constant<T: TryFrom<u64>>(name: &str, real: T) -> T {
    machine().and_then(|machine| machine.constant(name)?.try_into().ok()).unwrap_or(real)
}

/// A bug that the simulation tests must detect. Codes such as H-1 name past bugs of etcd in
/// `tests/data/reference/semantics.md`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Bug {
    /// H-1: the applied index becomes durable before the data of the applied entries.
    AppliedIndexBeforeData,
    /// H-2: a log entry is acknowledged before it is synced.
    AckBeforeSync,
    /// H-3: a member that installs a snapshot keeps its old users and permissions.
    SnapshotKeepsOldUsers,
    /// H-4: while a compaction deletes rows, data is committed without the applied index that belongs to it.
    DataWithoutAppliedIndex,
    /// H-5: a watcher receives a progress notification before older events.
    ProgressOvertakesEvents,
    /// A hint causes a progress notification for a watcher that has not caught up.
    HintOvertakesEvents,
    /// H-6: after a member has installed a snapshot, its watchers continue at an older revision.
    WatchGoesBack,
    /// H-7: a watcher that reads old events from the store receives the events of one revision twice.
    EventTwice,
    /// H-8: events that did not fit into the buffer of a slow watcher are lost.
    SlowWatcherLosesEvents,
    /// H-9: if a compaction has deleted the newest rows, the store continues at a lower revision after a restart.
    RevisionGoesDown,
    /// H-10: a compaction removes a tombstone that was written exactly at the revision of the compaction.
    CompactionRemovesTombstone,
    /// H-11: log entries that are part of an installed snapshot are applied again.
    EntriesAppliedTwice,
    /// H-12: a transaction that reads a compacted revision is rejected only by the member that has proposed it.
    UncheckedTxnRevisions,
    /// H-13: a compaction that continues after a restart deletes too many rows.
    ResumedCompactionLosesRows,
    /// H-14: a watcher that starts at a future revision receives progress notifications before this revision.
    EarlyProgress,
    /// H-15: a watcher that starts at a future revision receives older events after the member has installed a
    /// snapshot.
    EarlyEvents,
    /// H-16: after a member has installed a snapshot, readers still use the old store.
    InstallKeepsOldStore,
    /// H-17: a read round that is retried also answers newer reads, and an outdated answer to the first try is
    /// accepted.
    ReusedReadRoundId,
    /// H-24: applied entries are deleted from the log, although the store has not synced their effects yet.
    LogDroppedTooEarly,
    /// H-27: when a lease is revoked, members delete its keys in different orders.
    DifferentDeletionOrder,
    /// H-33: the caller of a membership change gets its answer before raft uses the new members.
    MemberChangeAnsweredTooEarly,
    /// H-39: a new leader ignores the remaining times in lease checkpoints, and gives all leases their full TTL.
    IgnoredLeaseCheckpoint,
    /// The renewal of a lease does not clear the remaining time in its checkpoint. So the next leader revokes the lease
    /// too early.
    RenewalKeepsCheckpoint,
    /// H-40: a member that is no longer the leader still revokes leases that it considers expired.
    RevocationByFormerLeader,
    /// LE-16: a client gets a lock or wins an election, although its lease expired while it waited.
    LockWithoutLease,
    /// The cleanup of an abandoned lock call deletes its key, although a later call has adopted it and won.
    CleanupDeletesAdoptedKey,
    /// A lock call adopts a key without a put, so late deletions cannot see that it is in use again.
    AdoptionWithoutPut,
    /// An abandoned `Unlock` or `Resign` deletes the key with which its client has won again.
    LateUnlockDeletesNewerKey,
    /// A page of old events has the current revision in its header.
    HeaderOvertakesEvents,
    /// If a member cannot read a row while it applies a write, it treats the write as refused and goes on.
    FailedReadRefusesWrite,
    /// A member never syncs its log.
    NoSync,
    /// A leader replaces a voter although no quorum of the remaining voters responds.
    ReplacementWithoutQuorum,
    /// A member that was replaced joins like any new member, so it votes again although no voter is missing.
    ReturnedMemberVotes,
    /// A proposal is repeated in a new term before all committed entries of the old term are known.
    ProposalRepeatedTooEarly,
    /// A former leader passes a proposal on, although its sender repeats it.
    FormerLeaderPassesOn,
    /// A leader appends both copies of a proposal that was repeated after a lost connection.
    DuplicateAppended,
    /// A former leader repeats its lost revocation of a lease, which the new leader may have renewed.
    RevocationRepeated,
    /// A new leader extends leases by only one election timeout, although it may have been elected early.
    ShortLeaseExtension,
    /// A snapshot for another member does not say up to which revision the store is compacted.
    SnapshotLacksCompaction,
    /// A leader renews a lease although no quorum has confirmed recently that it still leads.
    RenewalWithoutQuorum,
    /// A follower forwards the renewal of a lease without checking the permission.
    UncheckedForwardedRenewal,
    /// A watch hub whose mailbox was full waits for the next write before it reads the changes that it has missed.
    HubIgnoresDroppedViews,
    /// A start does not complete the installation of a snapshot.
    StartForgetsSnapshot,
    /// The transfer of a snapshot goes on beside a newer one, and its failure counts as that of the newer one.
    TransfersCancelEachOther,
    /// A member without data takes its initial id in a restored cluster.
    EmptyMemberJoinsRestore,
    /// A member without data takes its initial id if a member says that it has never run.
    OutdatedAnswerGivesOldId,
    /// Each applier checks the addition of a learner against its own `--max-learners`.
    OwnLearnerLimit,
    /// A member leaves although the others have no quorum without it.
    LeaveWithoutQuorum,
    /// A member without data creates a cluster although members with data are connecting to it.
    CallersIgnored,
    /// A member gives up its data for a recovered cluster that lacks committed entries.
    RecoveryOverridesNewerData,
    /// A member continues the backup series of another cluster that has the same id.
    BackupContinuesTwin,
    /// A member confirms seconds of the backup without asking a quorum.
    BackupTrustsOwnProgress,
    /// A member confirms seconds of the backup before it has compared its clock with others.
    BackupTrustsUncomparedClock,
    /// A base backup is offered for the time in its name, although the clock of its member was not confirmed.
    BaseTrustsOwnClock,
    /// A member trusts its own clock alone when it deletes old backup objects.
    BackupThinnedByClock,
    /// Nobody checks that the changes since the last base are complete.
    BackupGapIgnored,
    /// Only its own hook removes a pod that the StatefulSet no longer has.
    DeadPodStays,
    /// A member that has created a cluster alone serves it, although its earlier cluster still runs.
    EmptyClusterServes,
    /// A restart undoes `member remove` and `member leave`.
    RemovedMemberRejoins,
    /// A partial manifest leaves out the rows that were deleted from older pieces.
    ManifestLacksDeadRows,
    /// A rewrite adds its new piece at the end of the list.
    RewrittenPieceComesLast,
    /// A start uses a saved index although a newer revision was compacted.
    OutdatedIndexIsUsed,
    /// A checkpoint does not wait until the log has its entries.
    ManifestBeforeLog,
    /// The file `applied` names an entry that is not durable in the log.
    AppliedBeforeLog,
    /// A follower sends its acknowledgements at once, like its proposals.
    AckLeavesWithProposals,
    /// An entry counts as durable if the disk has any entry at its index, even one that is being replaced.
    DurableByIndexAlone,
    /// The process id of a member is kept after its stream has ended, so its next process counts as a copy.
    ProcessIdOutlivesStream,
    /// A member whose port refuses connections counts as crashed, although its own connections are open.
    RefusalAloneIsCrash,
    /// Raft does not learn that the transfer of a snapshot has failed.
    FailedTransferIsNotReported,
    /// A leader that has lost a link believes a report from before the loss.
    HandOverOnOldReport,
    /// A member with a sick disk sends its clients away, although no quorum of others says that it serves.
    AsideWithoutEvidence,
    /// A leader with a stalled disk gives up, although no quorum of others is ahead of this disk.
    StepDownWithoutEvidence,
    /// A leader whose disk hangs counts on a voter that waits for a snapshot from this disk.
    LeaderAwaitsHangingSnapshot,
    /// Each chunk of a list is read at the revision of its own view.
    ChunkAtNewerRevision,
}

static ENABLED_BUG: OnceLock<Bug> = OnceLock::new();

thread_local! {
    static BRANCH_COUNTS: RefCell<BTreeMap<&'static str, u64>> = const { RefCell::new(BTreeMap::new()) };
}

pub fn enable(bug: Bug) {
    ENABLED_BUG.get_or_init(|| bug);
}

#[doc(hidden)]
pub fn has(bug: Bug) -> bool {
    cfg!(debug_assertions) && ENABLED_BUG.get() == Some(&bug)
}

/// Runs a statement only if the simulation has enabled this [`Bug`]. A release never does, so skip these lines when you
/// read the real rule.
///
/// `if` after the name adds a condition. With `let`, the statement replaces the value of an existing variable.
#[macro_export]
macro_rules! plant_bug {
    ($bug:ident $(if $condition:expr)?, let $name:ident = $value:expr) => {
        let $name = if $crate::sim::has($crate::sim::Bug::$bug) $(&& $condition)? { $value } else { $name };
    };
    ($bug:ident $(if $condition:expr)?, $statement:expr) => {
        if $crate::sim::has($crate::sim::Bug::$bug) $(&& $condition)? {
            $statement;
        }
    };
}
pub use plant_bug;

/// Panics once if the environment variable `SIM_PANIC_IN_ACTOR` names the kind of `actor`.
pub(crate) fn panic_if_asked(actor: &str) {
    static KIND: LazyLock<Option<String>> = LazyLock::new(|| std::env::var("SIM_PANIC_IN_ACTOR").ok());
    static HAS_PANICKED: AtomicBool = AtomicBool::new(false);
    if cfg!(debug_assertions) && KIND.is_some() && KIND.as_deref() == actor.split('-').next() {
        assert!(HAS_PANICKED.swap(true, Relaxed), "a simulated panic in the actor {actor}");
    }
}

/// Counts one execution of a rare branch. `branch` is the name under which the simulation reports it.
pub fn count_branch(branch: &'static str) {
    if cfg!(debug_assertions) {
        BRANCH_COUNTS.with_borrow_mut(|branch_counts| *branch_counts.entry(branch).or_default() += 1);
    }
}

/// Returns how often each rare branch has run in this thread since the last call of this function.
pub fn take_branch_counts() -> BTreeMap<&'static str, u64> {
    BRANCH_COUNTS.take()
}

static HAS_SMALL_LIMITS: AtomicBool = AtomicBool::new(false);

/// Returns whether this process runs unit tests, or a simulation with small limits. See [`limit`](crate::limit).
pub fn has_small_limits() -> bool {
    HAS_SMALL_LIMITS.load(Relaxed)
}

#[doc(hidden)]
pub extern "C" fn use_small_limits() {
    HAS_SMALL_LIMITS.store(true, Relaxed);
}

/// A limit that is small in the unit tests of all crates, so that little data reaches it. It is constant in a release.
///
/// A feature could not do this: `cargo test` would also turn it on in the server that other tests start.
#[macro_export]
macro_rules! limit {
    ($real:expr, in_tests: $small:expr) => {
        if cfg!(any(test, debug_assertions)) && $crate::sim::has_small_limits() { $small } else { $real }
    };
}

/// Turns on the small values of each [`limit`](crate::limit) before the unit tests of this crate begin.
#[macro_export]
macro_rules! use_small_limits_in_tests {
    () => {
        // SAFETY: the loader calls the functions in this section before `main`. This one only sets an atomic flag.
        #[cfg(test)]
        #[used]
        #[cfg_attr(target_vendor = "apple", unsafe(link_section = "__DATA,__mod_init_func"))]
        #[cfg_attr(not(target_vendor = "apple"), unsafe(link_section = ".init_array"))]
        static USE_SMALL_LIMITS: extern "C" fn() = $crate::sim::use_small_limits;
    };
}
