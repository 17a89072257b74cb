//! The actor `membership`: this member's place in its cluster.
//!
//! **It owns** the member's [`State`], and these jobs. The rules for their decisions are in `cluster`.
//!
//! | job | runs | file |
//! |---|---|---|
//! | finds the cluster's identity, reports a split, follows a recovery | from the start | `identity.rs` |
//! | stops a member that has created a cluster by mistake | from the start, while it has never had another member | `identity.rs` |
//! | removes dead pods beyond the size of the StatefulSet | from the start, with `--discovery-kubernetes` | `voters.rs` |
//! | accepts the request of `actdctl recover` | from the start, without a leader | `core.rs` |
//! | connects new members that support v2 keys | from the start, if there are such keys | `v2.rs` |
//! | replaces voters by standbys | after joining, on the leader | `voters.rs` |
//! | asks to become a voter | after joining, on a learner that has joined by itself | `voters.rs` |
//! | sets the cluster version, ends a downgrade | after joining, on the leader | `versions.rs` |
//!
//! It does not own what ends with a request, such as `member add` or `member leave` (`node`). A member without data has
//! no actors yet (`lifecycle::joining::auto_join`). In a final state, `server` ends the process or starts it again.
//!
//! **Messages.** The mailbox gets the contacts with other clusters from the transport. If it is full, they are dropped,
//! and the other side calls again. The applier sends the first request of the cluster. All other messages come from the
//! actor's own timers and [effects](Effect).
//!
//! **Failures.** A job repeats a step that has failed. A panic ends the process.
//!
//! **Invariants.**
//! 1. A job has at most one effect in progress, so its results arrive in order.
//! 2. A result is compared with the current term and view before it is used. Raft checks the term of each proposal
//!    again.
//! 3. The actor cannot be paused, so no result grows old in its mailbox.
//! 4. A final state never changes, and no job runs in it.
//!
//! Joining and leaving:
//! - **Who may join.** Whoever reaches the peer port, as long as clients need no login. With authentication, the
//!   connection must have a trusted certificate. Limits then go only to such connections, and authors also to the
//!   process at a member's peer URL. As in etcd, only certificates protect raft's own messages. Without a
//!   certificate, a member that knows the password of root adds and promotes itself on the client port
//!   (`lifecycle::joining::root_user`).
//! - **A removed member** moves its data to `removed-…` in the data directory. After a restart it waits, until an
//!   operator adds it or empties its directory, or until it runs in another pod (`lifecycle::joining::auto_join`).
//!   After a recovery it joins at once.
//! - **`actdctl member leave`** (`POST /leave`). The member hands over its leadership, lets its clients finish, removes
//!   itself, and stops. A leader that stops or leaves first asks the others whether they do so, too, and prefers one
//!   that stays. A leader that removed itself would lose the writes that others have forwarded to it. So a leader never
//!   proposes its own removal, and a successor takes over only when the membership changes in its log have taken effect
//!   (`raft::transfer`).
//! - **Different settings.** If all members run actd, the addition of a learner and entries about leases are marked
//!   with the settings of the proposing member, which all appliers use. Otherwise each uses its own, as in etcd, and
//!   only one learner joins by itself (`cluster::learners`).

mod core;
mod identity;
pub mod identity_file;
pub mod json_file;
mod messages;
pub mod recovery_file;
#[cfg(test)]
mod tests;
mod v2;
mod versions;
mod voters;

use actd_kit::actor::{Mailbox, Sender};
pub use messages::{Control, Effect, Failure, Message, ReleaseCheck};
pub use v2::must_show_v2_support;

pub use self::core::{MembershipCore, Settings, State, Wiring};

pub type MembershipSender = Sender<Message, Control>;
pub type MembershipMailbox = Mailbox<Message, Control>;

/// A refused member tries again ten times a second.
const QUEUED_CONTACTS_MAX: usize = 64;

pub fn mailbox() -> (MembershipSender, MembershipMailbox) {
    Mailbox::new("membership", QUEUED_CONTACTS_MAX, usize::MAX)
}
