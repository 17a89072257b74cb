//! The applier executes committed log entries on the state of the member, one at a time and in order.
//!
//! It owns the key-value store, leases, users, alarms and members, and makes all writes to storage. It uses neither
//! sockets nor raft-rs.
//!
//! Raft sends [`CommittedEntries`] to the data lane of the applier's mailbox. While the mailbox is full, raft
//! dispatches no further entries, and new proposals wait. The applier takes no entries while the store's memory for
//! changes is full. Snapshots, defragmentations and the stop arrive as [`Control`] messages.
//!
//! | limit | default | defined in |
//! |---|---|---|
//! | mailbox | 1,024 messages; 64 MiB, less if memory is scarce | `MAILBOX_*_MAX` in `actor.rs` |
//! | time to apply one batch | 20 ms | `BATCH_TIME_MAX` in `actor.rs` |
//! | knob `compaction_percent` | 10 % of one core while clients write | `src/kit/actor/knobs.rs` |
//! | time for which a compaction is throttled | 180 s | `COMPACTION_DEADLINE` in `actor.rs` |
//! | keys per clean-up step of a compaction | 200 | `--compaction-batch-limit` |
//! | minimum pause between clean-up steps | none | `--compaction-sleep-interval` |
//!
//! The applier takes all queued entries at once: it applies them, commits one storage batch that includes the applied
//! index and term, publishes a new view, sends the answers to the callers, and passes the changes to the watch hubs.
//!
//! The order matters. The batch is committed before the view is published, because readers of the view need its rows in
//! the store. The view is published before the answers are sent, so that callers can read their own writes. A panic or
//! a storage error ends the process.
//!
//! Invariants:
//! * Applying is deterministic. Clocks, random numbers, the order of hash maps and failed reads do not affect the
//!   result. The only local settings that affect it are [`Settings`], and only if the entry has no `Mark`.
//! * An entry that has been applied is not applied again.
//! * An unknown entry ends the process. It must never be skipped.
//!
//! When things go wrong:
//! - **Failed read or damaged row.** If the applier cannot read a row, the process ends before the entry is answered or
//!   published. Otherwise this member would lack a write that the others have. After a restart, the entry is applied
//!   again. Without a waiting caller, the applier reads only data on which the effect of an entry depends. Reads for
//!   clients return an error instead. A wrong checksum becomes a critical problem.
//! - **Different revisions after the same entry** (`apply::revisions`), for example after a restore on only some
//!   members. This is a critical problem. No member ends its process, even if the hashes differ, because the members
//!   that lack the data can be the majority.
//!
//! Files:
//! - `messages.rs`: the messages of both lanes, and the notices for raft.
//! - `core.rs`: [`Applier`], which executes entries and collects their effects.
//! - `actor.rs`: [`ApplierActor`], the shell. It commits, publishes, answers, and paces the work of compactions.
//! - `view.rs`: the [`View`] that readers get, and the cell in which it is published.
//! - `rules.rs`: the permission and the space that each request needs. `alarms.rs`: the active alarms.
//! - `epochs.rs` and `revisions.rs`: numbers that show whether two stores have the same history.

mod actor;
mod alarms;
mod core;
mod costs;
mod epochs;
mod messages;
mod revisions;
mod rules;
#[cfg(test)]
mod tests;
mod view;

pub use core::{APPLIED_INDEX_KEY, APPLIED_TERM_KEY, AppliedRequest, Applier, Settings, read_meta_number};

pub use actor::{ApplierActor, CleanUpSettings, Hub, Outputs, Recorder, SlowEntry, Wiring, start};
pub use alarms::Alarms;
use bytes::Bytes;
pub use costs::{Costs, Task};
pub use epochs::{Epochs, Link, LogState};
pub use messages::{ApplyMailbox, ApplyNotice, ApplySender, CommittedEntries, Control};
pub use revisions::{RevisionMark, RevisionMarks};
pub use rules::check_name_length;
pub use view::{BatchTimes, NextCompaction, PublishedView, View, ViewCell};

pub use crate::request::{
    AnswerBatch, AnswerQueues, AnswerReceiver, ConfChanged, Error, InstallSnapshot, Outcome, ReplySender, Response,
    Ticket,
};
use crate::request::{CommittedEntry, LoggedRequest};

/// Returns whether this version of actd can apply a log entry with this content. A leader rejects a proposal that it
/// cannot apply, because the committed entry would end the process of every member with this version.
pub fn can_apply(data: &Bytes) -> bool {
    // Each leader starts its term with an empty entry.
    if data.is_empty() {
        return true;
    }
    let Some(logged) = LoggedRequest::decode_proposal(data) else { return false };
    rules::check_name_length(&logged.request).is_ok()
}
