//! Notices in the messages of a leader that entries were lost, for example because a disk was replaced by an older copy.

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
    // raft-rs returns the term 0 for entries that are no longer in the log. Their term is at most that of later entries.
    let differs = |sent: &EntryId| match log.term(sent.index).unwrap_or(0) {
        0 => log.term(log.committed).is_ok_and(|newest_term| sent.term > newest_term),
        own_term => sent.term != own_term,
    };
    let previous = EntryId { index: append.index, term: append.log_term };
    let entries = append.entries.iter().map(|entry| EntryId { index: entry.index, term: entry.term });
    let mut committed = [previous].into_iter().chain(entries).take_while(|sent| sent.index <= log.committed);
    committed.find(differs).map(|sent| sent.index)
}
