//! The raft actor. It replicates the log to the other members with the consensus library raft-rs. No other module uses
//! that library.
//!
//! This actor owns the raft-rs node, the recent log entries in memory, and all pending proposals and reads. The WAL
//! writer (in `wal`) writes the log to disk, the applier (in `apply`) applies committed entries, and `peer` holds the
//! connections to other members.
//!
//! raft-rs does no I/O. It returns the work to do in numbered batches, which it calls `Ready`: new log entries,
//! committed entries and messages.
//!
//! Begin with `messages`, which lists this actor's messages, then `core` with the logic ([`Raft`]), then `actor` with
//! the shell ([`RaftActor`]). The other files are listed [below](#files).
//!
//! **Senders.** Requests of clients and of other actors bring proposals and reads. The peer actors bring the messages
//! of other members, and the snapshotter their snapshots. The WAL writer, the applier and the store writer report their
//! progress. The guard decides who should lead, and limits new entries while the disk is almost full.
//!
//! **Mailbox.** The mailbox has two lanes. The data lane ([`Input`]) carries proposals, reads, and log entries of other
//! members. The control lane ([`Control`]) is read first. It carries messages without log entries, connection failures,
//! and reports of other actors. Ticks are not messages: raft ticks at the end of a turn, so ticks go on while it is
//! busy or paused. A request whose deadline has passed is rejected at the next tick.
//!
//! **Limits.** Each request and each message of another member holds a permit of a gate, so the mailbox cannot
//! overflow. Callers wait at their gate, such as `proposals`. Messages of other members are dropped while their gate is
//! full. Only a snapshot has no permit: the snapshotter receives one at a time. Operators can change the knobs. Sizes
//! with a star are smaller if the process has little memory.
//!
//! | limit | default | defined in |
//! |---|---|---|
//! | knob `queue_delay`: applier time for the writes in progress | auto | `kit/actor/knobs.rs` |
//! | knob `gate_timeout`: wait at the gate before load shedding | auto | `kit/actor/knobs.rs` |
//! | knob `unsynced_bytes` of `wal`: log writes in flight | 64 MiB | `kit/actor/knobs.rs` |
//! | knob `unacknowledged_bytes` of `peer`: entries in flight to a member | unlimited | `kit/actor/knobs.rs` |
//! | mailbox | 38,192 messages, 192 MiB | `server/lifecycle/start/wiring.rs` |
//! | gate `proposals` (knob `slots`, knob `bytes`) | 4,000 writes, 8 MiB of work | `server/admission/gates.rs` |
//! | gate `urgent_proposals` | 6,000 proposals, 64 MiB\* | `server/admission/gates.rs` |
//! | gate `reads` | 20,000 reads | `server/admission/gates.rs` |
//! | gate `peer_messages` | 8,192 messages, 64 MiB\* | `server/lifecycle/actors/peers.rs` |
//! | gate `peer_control` | 8,192 messages, 8 MiB | `server/lifecycle/actors/peers.rs` |
//! | the applier's lag, above which proposals are rejected | 5,000 entries | `server/lifecycle/start/wiring.rs` |
//! | entries that wait for the WAL writer or the applier | 64 MiB\* | `server/lifecycle/start/wiring.rs` |
//! | applied entries in memory, for slow followers | 64 MiB\* | `server/lifecycle/start/wiring.rs` |
//! | appends in flight to a follower | 512 messages of 1 MiB | `windows.rs`, `core.rs` |
//!
//! **Backpressure.** Raft never waits for the WAL writer or the applier. Both wake raft when their mailbox has room
//! again.
//! - While the writes in flight exceed the knob `unsynced_bytes`, raft takes no `Ready` from raft-rs. The next `Ready`
//!   then contains more entries.
//! - While the mailbox of the applier is full, committed entries wait in `dispatch` and new proposals wait in
//!   `proposals`.
//! - When too many bytes of entries wait for the WAL writer or the applier, a follower drops further entries from the
//!   leader. The leader sends them again.
//!
//! **Failure.** A panic in this actor ends the process.
//!
//! # Files
//!
//! | subject | file | job |
//! |---|---|---|
//! | the actor | `messages`, `core`, `actor` | its messages, its logic without I/O, and its shell |
//! | | `options`, `clock` | what the core starts with, and when it ticks |
//! | requests | `proposals` | proposals that are not committed yet; repeats those that were lost |
//! | | `group_commit` | lets a busy leader collect proposals |
//! | | `reads` | linearizable reads |
//! | | `forwarded` | queues requests of other members, and finds duplicates |
//! | the log | `log` | the recent entries in memory, from which raft-rs reads |
//! | | `writes` | log writes that are not durable yet, and the messages that wait for them |
//! | | `dispatch` | the queue of committed entries for the applier |
//! | | `core::slow_disk` | serves clients while this member's disk is slow, and says why that is safe |
//! | | `lost_entries` | notices that this member or the leader has lost entries |
//! | followers | `windows`, `probes` | limit the appends in flight, and the repeats of an unanswered one |
//! | | `snapshots` | snapshots that are being sent to other members |
//! | | `silence`, `backlogs` | measure how long each follower has been silent, and how far it is behind |
//! | | `membership` | proposes and applies membership changes |
//! | elections | `election`, `silence_timeout` | notice early that the leader is gone |
//! | | `candidacy` | orders the candidates, and ends split votes |
//! | | `transfer` | transfers of the leadership |
//! | reports | `status`, `inspection` | raft's state for all threads, and its details on request |
//! | | `write_times`, `leader_changes` | how long entries have waited, and why the leader has changed |
//! | raft-rs | `convert`, `logger` | convert and check its messages, and pass its log lines to `tracing` |
//!
//! # Invariants
//!
//! 1. The applier receives only entries that are committed, in order and without gaps. A membership change is also
//!    durable here.
//! 2. After a membership change, the applier receives no further entries until raft uses the new membership.
//! 3. A message that acknowledges a log write is sent only after the WAL writer has reported the write as durable.
//!    While a new term or vote is not durable, this member sends no messages.
//! 4. No two read rounds use the same context. The context is the id by which raft-rs reports the result of a round.
//!
//! # Where we change raft-rs's state past `RawNode`
//!
//! The functions below change internal state of raft-rs, about which the library promises nothing. Check each function
//! before an upgrade of raft-rs. The test in parentheses fails if the function does not make its change. A window is
//! the limit on the appends in flight to a follower. A probe is an append that looks for the end of a follower's log.
//!
//! - `membership::insert_change_data` edits the unstable log and the outgoing appends
//!   (`a_membership_change_during_an_election_succeeds`).
//! - `membership::step_down_if_removed` makes the leader a follower
//!   (`removed_leader_steps_down_and_sends_its_commit_index`).
//! - `membership::send_commit_if_removed` adds messages with the commit index (the same test).
//! - `candidacy::forget_leader` forgets the leader, and restores the election timer
//!   (`a_follower_that_forgets_its_leader_keeps_its_vote_and_its_timer`).
//! - `candidacy::repeat_vote_requests` adds requests for votes
//!   (`a_repeated_request_for_a_vote_equals_the_first`).
//! - `election::set_random_timeout` replaces the random timeout
//!   (`the_seed_decides_the_election_timeout`).
//! - `windows::adjust` resizes a follower's window, and sends an append
//!   (`a_full_window_that_grows_sends_the_waiting_entries`).
//! - `windows::Window::send_up_to` empties a window, sends shorter appends, and takes entries back
//!   (`a_limited_window_bounds_the_bytes_and_survives_a_loss`).
//! - `probes::step` keeps the answer to a heartbeat from repeating a probe, or shortens the repeated probe
//!   (`an_unanswered_probe_is_repeated_at_most_once_per_election_timeout`).
//! - `incoming::detect_entries_lost_by_cluster` forgets a leader that has lost entries
//!   (`member_does_not_follow_a_leader_that_has_replaced_committed_entries`).
//! - `core::poll` drops outgoing messages
//!   (`messages_do_not_pile_up_while_the_wal_writer_is_full`).
//! - `proposing::send_commit` sends appends to all followers
//!   (`followers_learn_the_commit_index_with_the_next_entries`).
//! - `slow_disk::send_without_sync` takes messages ahead of their `Ready`
//!   (`heartbeats_continue_despite_stuck_disks_and_full_mailboxes`).
//! - `slow_disk::check_disk_of_leader` makes the leader a follower
//!   (`a_leader_with_a_stuck_disk_steps_down_if_its_successor_does_not_take_over`).
//!
//! Messages also go straight to `Raft::step` of raft-rs. `convert` refuses the kinds that must not come from the
//! network.
//!
//! # Failures
//!
//! - **The disk of the leader's log stands still.** The other members still form a quorum, so commits continue.
//!   `core::slow_disk` says when the leader transfers its leadership. The new leader gives all leases their full time
//!   again, or the time that was left at their last checkpoint.
//! - **Lost or old disk.** If a member's log lacks entries that the member has acknowledged, its process ends, because
//!   its vote could elect a leader without these entries. If a quorum has lost entries, a member that has committed
//!   them sees other entries in their place (`raft::lost_entries`). It then keeps its data, ignores all raft messages,
//!   and reports a critical problem.
//! - **Leader lost.** The other members elect a new leader before the election timeout (`election`). Reads and lost
//!   proposals are repeated with the new leader, and no proposal is committed twice (`proposals`).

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

pub use crate::wal::Append;
