//! The actor `verifier` compares the data of the members by hashes of all rows. [`consistency`] decides which member is
//! corrupt.
//!
//! | check | when | if data differs |
//! |---|---|---|
//! | [`Check::Members`] | on the leader, every `--corrupt-check-time` | raises the CORRUPT alarm |
//! | [`Check::Compactions`] | on the leader, with the feature gate CompactHashCheck | raises the CORRUPT alarm |
//! | [`Check::OwnData`] | on each member now and then, if the first two are disabled | ends the process if a quorum disagrees twice |
//! | `check_at_start` | after a restart, with the feature gate InitialCorruptCheck | the start fails |
//!
//! All but the third also exist in etcd, and are disabled by default.
//!
//! The actor owns the schedule of the checks, their earlier findings, and the list of members whose revisions differ.
//! It has no senders: each [`Message`] is a timer or the result of an [`Effect`]. A check sets its next timer when it
//! ends, so it never overlaps with itself.
//!
//! **Failures.** A member that sends no hash counts neither as equal nor as different. If an effect fails or times out,
//! the check ends without a finding. A panic ends the process: a new core would have forgotten that revisions have
//! differed, and could end the only member that has all data.

pub mod consistency;
mod core;
#[cfg(test)]
mod tests;

pub use self::core::{
    Check, Effect, LeaderHashes, Message, RevisionDifferences, Settings, SlowHash, Verifier, VoterAnswer,
};
