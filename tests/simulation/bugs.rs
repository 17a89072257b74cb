//! The bugs that the simulation must find. `src/kit/sim.rs` describes them.

use actd_kit::sim::Bug::{self, *};

use crate::{
    mix::Focus::{self, *},
    operator::{SET_CLOCK, WIPE_FIRST, WIPE_FIRST_OF_KUBEADM, WIPE_ONE},
    pods::RESIZE,
};

const WRONG_STATE: &[&str] = &[
    "has wrong revisions",
    "has wrong keys",
    "has wrong leases",
    "differ in their hash",
    "members have different data",
];
const LOST_ENTRIES: &[&str] = &[
    "differs from the applied entry",
    "entries were lost",
    "the log ends at",
    "the WAL ends at",
    "log is damaged",
    "write is lost",
];
const AHEAD_OF_LOG: &[&str] = &["but the log ends at", "but the WAL ends at", "which this member has applied, is lost"];
const SECOND_CLUSTER: &[&str] = &["a second cluster", "differs from the applied entry"];
const WRONG_EVENTS: &[&str] = &["a watch of"];
const WRONG_BACKUP: &[&str] = &["the backup has wrong data"];
const EARLY_EXPIRY: &[&str] = &["ran out at", "but it must live until"];
const LOST_LOCK: &[&str] = &["has lost its key although its lease lives"];
const TWICE: &[&str] = &["is in the log twice"];

/// Each bug, with the focus that makes it most likely, and its symptoms. The failure must contain one of these texts.
pub const BUGS: &[(Bug, Focus, &[&str])] = &[
    (AppliedIndexBeforeData, Disks, WRONG_STATE),
    (AckBeforeSync, Disks, LOST_ENTRIES),
    (AckLeavesWithProposals, Disks, LOST_ENTRIES),
    (ManifestBeforeLog, Disks, AHEAD_OF_LOG),
    (AppliedBeforeLog, Disks, AHEAD_OF_LOG),
    (
        DurableByIndexAlone,
        Reads,
        &[
            "differs from the applied entry",
            "has wrong",
            "the log ends at",
            "the WAL ends at",
            "found data inconsistency",
        ],
    ),
    (NoSync, Disks, LOST_ENTRIES),
    (FailedReadRefusesWrite, Disks, WRONG_STATE),
    (LogDroppedTooEarly, Compaction, &["the WAL begins after"]),
    (DataWithoutAppliedIndex, Compaction, WRONG_STATE),
    (RevisionGoesDown, Compaction, &["has wrong revisions"]),
    (ResumedCompactionLosesRows, Compaction, &["has wrong keys", "was not compacted", "cannot read its keys"]),
    (CompactionRemovesTombstone, Compaction, WRONG_EVENTS),
    (UncheckedTxnRevisions, Compaction, WRONG_STATE),
    (ManifestLacksDeadRows, Compaction, &["the key index does not match", "found data inconsistency"]),
    (RewrittenPieceComesLast, Compaction, &["refusing to write a manifest"]),
    (OutdatedIndexIsUsed, Compaction, &["has wrong keys", "cannot read its keys", "found data inconsistency"]),
    (ChunkAtNewerRevision, Compaction, &["wrong response to"]),
    (SnapshotKeepsOldUsers, Snapshots, &["has wrong users"]),
    (EntriesAppliedTwice, Snapshots, &["out of range", "gap in the committed log"]),
    (InstallKeepsOldStore, Snapshots, &["cannot read its keys"]),
    (SnapshotLacksCompaction, Snapshots, &["has wrong revisions", "goes back"]),
    (StartForgetsSnapshot, Snapshots, &["the store is older than its WAL"]),
    (TransfersCancelEachOther, Snapshots, &["no slow transfer ends"]),
    (FailedTransferIsNotReported, Snapshots, &["does not become healthy", "no slow transfer ends"]),
    (ProcessIdOutlivesStream, Links, &["does not serve again"]),
    (RefusalAloneIsCrash, Links, &["a needless election"]),
    (HandOverOnOldReport, Links, &["a needless election"]),
    (AsideWithoutEvidence, SickDisks, &["the wrong members are aside"]),
    (StepDownWithoutEvidence, SickDisks, &["a needless election"]),
    (LeaderAwaitsHangingSnapshot, SickDisks, &["a write at m"]),
    (ProgressOvertakesEvents, Watches, &["reported before event"]),
    (HintOvertakesEvents, Watches, &["reported before event", "before the start", "reported after events"]),
    (HeaderOvertakesEvents, Watches, &["resumes from the header"]),
    (EarlyProgress, Watches, &["before the start"]),
    (WatchGoesBack, Watches, WRONG_EVENTS),
    (EventTwice, Watches, WRONG_EVENTS),
    (SlowWatcherLosesEvents, Watches, WRONG_EVENTS),
    (EarlyEvents, Watches, WRONG_EVENTS),
    (HubIgnoresDroppedViews, Watches, &["does not get the last events", "does not catch up"]),
    (ReusedReadRoundId, Reads, &["when the read began"]),
    (DifferentDeletionOrder, Leases, &["differ in their hash", "a watch of", "the order of deletions"]),
    (IgnoredLeaseCheckpoint, Leases, &["but its time was over"]),
    (RenewalKeepsCheckpoint, Leases, EARLY_EXPIRY),
    (RevocationByFormerLeader, Leases, EARLY_EXPIRY),
    (RevocationRepeated, Leases, EARLY_EXPIRY),
    (RenewalWithoutQuorum, Leases, &["ran out at", "has renewed it"]),
    (ShortLeaseExtension, Leases, EARLY_EXPIRY),
    (LockWithoutLease, Leases, &["but has no key"]),
    (CleanupDeletesAdoptedKey, Leases, LOST_LOCK),
    (AdoptionWithoutPut, Leases, LOST_LOCK),
    (LateUnlockDeletesNewerKey, Leases, LOST_LOCK),
    (UncheckedForwardedRenewal, Users, &["decides wrongly"]),
    (MemberChangeAnsweredTooEarly, Learners, &["before it is in force"]),
    (ProposalRepeatedTooEarly, Resets, TWICE),
    (FormerLeaderPassesOn, Resets, TWICE),
    (DuplicateAppended, Resets, TWICE),
    (ReplacementWithoutQuorum, Standbys, &["without a live quorum"]),
    (ReturnedMemberVotes, Standbys, &["votes although no voter was missing"]),
    (EmptyMemberJoinsRestore, Operator("restores the backup"), &["members have different data"]),
    (OutdatedAnswerGivesOldId, Operator(WIPE_ONE), SECOND_CLUSTER),
    (OwnLearnerLimit, Operator("raises --max-learners"), &["PANIC", "wrong member list"]),
    (LeaveWithoutQuorum, Operator("lets a member leave"), &["has cost the quorum"]),
    (RemovedMemberRejoins, Operator("lets a member leave"), &["a restart has undone"]),
    (CallersIgnored, Operator(WIPE_FIRST), SECOND_CLUSTER),
    (EmptyClusterServes, Operator(WIPE_FIRST_OF_KUBEADM), &["serves an empty cluster"]),
    (RecoveryOverridesNewerData, Operator("recovers a member that is only cut off"), &["write is lost"]),
    (DeadPodStays, Operator(RESIZE), &["does not become healthy"]),
    (BackupContinuesTwin, Operator("starts a twin"), &["the backup"]),
    (BackupTrustsOwnProgress, Operator("switches a machine off"), WRONG_BACKUP),
    (BackupTrustsUncomparedClock, Operator(SET_CLOCK), WRONG_BACKUP),
    (BaseTrustsOwnClock, Operator(SET_CLOCK), WRONG_BACKUP),
    (BackupThinnedByClock, Operator(SET_CLOCK), &["deleted too early"]),
    (BackupGapIgnored, Operator("unmounts the backup"), &["cannot restore the newest writes"]),
];
