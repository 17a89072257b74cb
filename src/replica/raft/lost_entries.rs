//! Detects from a leader's messages that this member or the cluster has lost log entries, for example because a disk
//! was replaced by an older copy.

use raft::{RaftLog, eraftpb as rs};

use super::log::{EntryId, MemLog};

/// Panics if the commit index of a leader's heartbeat is above the end of this member's log. In that case the log
/// has lost entries, because the commit index in a heartbeat is never above the last entry that its receiver has
/// acknowledged.
pub(crate) fn assert_none_here(log: &RaftLog<MemLog>, heartbeat: &rs::Message) {
    let last = log.last_index();
    assert!(
        heartbeat.commit <= last,
        "cannot continue: the leader {:x} says that entry {} is committed and acknowledged by this member, but \
         the log here ends at {last}. Acknowledged entries were lost, so this member could help to elect a leader \
         without them. Remove it from the cluster, empty its data directory and add it as a new member",
        heartbeat.from,
        heartbeat.commit
    );
}

/// Returns the index of an entry that is committed here, but that the sender of `append` has replaced by another one. A
/// leader has all committed entries unless a quorum has lost them.
pub(crate) fn replaced_by_leader(log: &RaftLog<MemLog>, append: &rs::Message) -> Option<u64> {
    // An append also names the entry before its first one.
    let previous = EntryId { index: append.index, term: append.log_term };
    let entries = append.entries.iter().map(|entry| EntryId { index: entry.index, term: entry.term });
    for sent in std::iter::once(previous).chain(entries) {
        // A leader may replace entries that are not committed.
        if sent.index > log.committed {
            break;
        }
        if differs_from_committed(log, sent) {
            return Some(sent.index);
        }
    }
    None
}

/// Whether `sent` is certainly not the entry that is committed here at the same index.
fn differs_from_committed(log: &RaftLog<MemLog>, sent: EntryId) -> bool {
    // raft-rs returns the term 0 for entries that are no longer in the log.
    let own_term = log.term(sent.index).unwrap_or(0);
    if own_term != 0 {
        return sent.term != own_term;
    }
    // The entry was dropped from memory, so its term is unknown. But terms in the log never decrease, so its term is at
    // most the term of the last committed entry. A higher term in `sent` proves a difference.
    let Ok(commit_term) = log.term(log.committed) else { return false };
    sent.term > commit_term
}
