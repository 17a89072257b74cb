//! The raft actor. It replicates the log to the other members with the consensus library raft-rs. No other module uses
//! that library.
//!
//! This actor owns the raft-rs node, the recent log entries in memory, and all pending proposals and reads. The log
//! writer (in `wal`) writes the log to disk, the applier (in `apply`) applies committed entries, and `peer` holds the
//! connections to other members.
//!
//! raft-rs does no I/O. It returns the work to do in numbered batches, which it calls `Ready`: new log entries,
//! committed entries and messages.
//!
//! | file | job |
//! |---|---|
//! | `actor` | the shell: passes messages to the core and carries out the core's effects |
//! | `core` | the logic without I/O: drives the raft-rs node and the parts below |
//! | `core::slow_disk` | serves clients while this member's disk is slow, and says why that is safe |
//! | `windows` | limits the appends in flight to each follower |
//! | `backlogs` | measures how far each follower is behind |
//! | `probes` | limits how often an unanswered append is repeated |
//! | `options` | what the core starts with |
//! | `proposals` | proposals that are not committed yet; repeats those that were lost with a leader or a connection |
//! | `group_commit` | lets a busy leader collect proposals |
//! | `reads` | linearizable reads |
//! | `forwarded` | queues requests of other members until this member can process them, and finds duplicates |
//! | `writes` | log writes that are not durable yet, and the messages that wait for them |
//! | `write_times` | measures how long entries wait for the disk and for other members |
//! | `dispatch` | the queue of committed entries for the applier, and the reasons why it is blocked |
//! | `membership` | proposes and applies membership changes, and makes a removed leader step down |
//! | `silence` | counts how long the other members have not responded to this leader, or have stored nothing |
//! | `election`, `silence_timeout` | notices early that the leader is gone |
//! | `candidacy` | orders the candidates, and ends split votes |
//! | `transfer` | transfers of the leadership |
//! | `leader_changes` | finds out why the leader has changed |
//! | `snapshots` | snapshots that are being sent to other members |
//! | `log` | the recent log entries in memory, from which raft-rs reads |
//! | `lost_entries` | notices that this member or the leader has lost entries |
//! | `logger` | passes raft-rs's log messages to `tracing` |
//! | `convert` | converts messages between raft-rs's and etcd's types, and checks them |
//! | `clock` | decides when raft ticks |
//! | `inspection` | details of raft's state, on request |
//! | `status` | raft's current state, readable from all threads |
//!
//! **Mailbox.** The mailbox has two lanes. The data lane carries proposals and reads of clients, and log entries of other
//! members. Each of them holds a permit of a gate, so the lane cannot overflow. The control lane is read first. It
//! carries messages without log entries, connection failures, and reports of the log writer, the applier and the
//! store writer. Ticks are no messages: raft ticks at the end of a turn, so ticks go on while it is busy or paused. A request
//! whose deadline has passed is rejected at the next tick.
//!
//! **Backpressure.** Raft never waits for the log writer or the applier. Both wake raft when their mailbox has room
//! again.
//! - While the writes in flight exceed the knob `unsynced_bytes`, raft takes no `Ready` from raft-rs. The next `Ready` then contains more
//!   entries.
//! - While the mailbox of the applier is full, committed entries wait in `dispatch` and new proposals wait in
//!   `proposals`.
//! - When too many bytes of entries wait for the log writer or the applier, a follower drops further entries from the
//!   leader. The leader sends them again.
//!
//! **Failure.** A panic in this actor ends the process.
//!
//! # Invariants
//!
//! 1. The applier receives only entries that are committed, in order and without gaps. A membership change is also durable here.
//! 2. After a membership change, the applier receives no further entries until raft uses the new membership.
//! 3. A message that acknowledges a log write is sent only after the log writer has reported the write as durable.
//!    While a new term or vote is not durable, this member sends no messages.
//! 4. No two read rounds use the same context. The context is the id by which raft-rs reports the result of a round.
//!
//! # Where we change raft-rs's state past `RawNode`
//!
//! The library promises nothing about these uses. Check each line before an upgrade. Each test fails without its line.
//!
//! | place | change | test |
//! |---|---|---|
//! | `membership::insert_change_data` | edits the unstable log and the outgoing appends | `a_membership_change_during_an_election_succeeds` |
//! | `membership::step_down_if_removed` | makes the leader a follower | `removed_leader_steps_down_and_sends_its_commit_index` |
//! | `membership::send_commit_if_removed` | adds messages with the commit index | the same |
//! | `candidacy::forget_leader` | forgets the leader, and restores the election timer | `a_follower_that_forgets_its_leader_keeps_its_vote_and_its_timer` |
//! | `candidacy::repeat_vote_requests` | adds requests for votes | `a_repeated_request_for_a_vote_equals_the_first` |
//! | `election::set_random_timeout` | replaces the random timeout | `the_seed_decides_the_election_timeout` |
//! | `windows::adjust` | resizes a follower's window, and sends an append | `a_full_window_that_grows_sends_the_waiting_entries` |
//! | `windows::Window::limit` | empties a window, sends shorter appends, and takes entries back | `a_limited_window_bounds_the_bytes_and_survives_a_loss` |
//! | `probes::step` | keeps a probe paused over the answer to a heartbeat, or shortens it | `an_unanswered_probe_is_repeated_at_most_once_per_election_timeout` |
//! | `incoming::step` | forgets a leader that has lost entries | `member_does_not_follow_a_leader_that_has_replaced_committed_entries` |
//! | `core::poll` | drops outgoing messages | `messages_do_not_pile_up_while_the_log_writer_is_full` |
//! | `proposing::send_commit` | sends appends to all followers | `followers_learn_the_commit_index_with_the_next_entries` |
//! | `slow_disk::send_without_sync` | takes messages ahead of their `Ready` | `heartbeats_continue_despite_stuck_disks_and_full_mailboxes` |
//! | `slow_disk::check_disk_of_leader` | makes the leader a follower | `a_leader_with_a_stuck_disk_steps_down_if_its_successor_does_not_take_over` |
//!
//! Messages also go straight to `Raft::step` of raft-rs. `convert` refuses the kinds that must not come from the network.
//!
//! # Failures
//!
//! - **The disk of the leader's log stands still.** The leader commits with the others. `core::slow_disk` says when it gives up.
//!   The new leader gives all leases their full time again, or the time that was left at
//!   their last checkpoint.
//! - **Lost or old disk.** If a member's log lacks entries that the member has acknowledged, its process ends, because
//!   its vote could elect a leader without these entries. If a quorum has lost entries, a member that has committed
//!   them sees other entries in their place (`raft::lost_entries`). It then keeps its data, ignores all raft messages,
//!   and reports a critical problem.
//! - **Leader lost.** The others elect a new one early (`election`). Reads and lost proposals are repeated with it, and no
//!   proposal is committed twice (`proposals`).

mod actor;
mod backlogs;
mod candidacy;
mod clock;
#[cfg(test)]
mod cluster_tests;
mod convert;
mod core;
mod dispatch;
mod election;
mod forwarded;
mod group_commit;
mod inspection;
mod leader_changes;
mod log;
mod logger;
mod lost_entries;
mod membership;
mod messages;
mod options;
mod probes;
mod proposals;
mod reads;
mod silence;
mod silence_timeout;
mod snapshots;
mod status;
#[cfg(test)]
mod tests;
mod transfer;
mod windows;
mod write_times;
mod writes;

pub use core::{MailboxRoom, Output, Raft};
pub use leader_changes::{ChangeCause, LeaderChange};
pub use log::EntryId;
pub use messages::{Control, Input, NOT_LEADER, Proposal, RaftMailbox, RaftSender, message_bytes, notifier};
pub use options::{Options, Recovered};

pub use actd_store::request::{Answer, CommittedEntry, ConfChanged, InstallSnapshot};
pub use actor::{Network, RaftActor, Wiring, start};
pub use backlogs::Backlog;
pub use clock::ClockSettings;
pub use convert::{ENTRY_TYPE_CONF_CHANGE, ENTRY_TYPE_NORMAL};
pub use inspection::{Inspection, Progress};
pub use reads::ReadRequest;
pub use snapshots::SnapshotRequest;
pub use status::{CurrentState, Status};

pub use crate::wal::writer::Append;
