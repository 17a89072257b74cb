//! Remembers what has happened: problems, changes of the leader, of members and of settings, mass deletions, and the
//! times in which this member did not run.
//!
//! Each member writes down only what it sees itself, as [`Record`]s in its [`Log`]. Nothing goes through raft, so this
//! works without a quorum. For `/incidents`, one member fetches the logs of all others, and [`tell`] makes one story of
//! them.
//!
//! | part | task |
//! |---|---|
//! | [`Recorder`] | part of the monitor's core; compares each observation with the one before |
//! | [`Log`] | the records, their limit, and the format of the file `member/incidents` |
//! | [`tell`] | finds the records of the same incident, and takes the best account of it |
//!
//! - **A crash.** The file is replaced and synced after each observation in which something began or ended. Every ten
//!   seconds, its header gets the time. So the next start knows that there was no clean stop, and about when the
//!   process ended.
//! - **A disk that hangs or is full.** The writes are effects with a thread of their own. The records stay in memory,
//!   others can ask for them, and they are written later.
//! - **A damaged file.** Each line has a checksum. The other lines are used, and a copy of the file is kept.
//! - **A problem that comes and goes** is one record with a count. If the log is full, the most frequent kind of record
//!   loses its oldest one, so it cannot push out rare ones.
//! - **Wrong clocks.** Times are converted to the clock of the member that tells the story. If a clock jumps, the
//!   records of the running process move with it.
//! - **An empty disk, or etcd.** The story says for each member since when it has records, or why it has none.
//! - **Names of keys and users.** A record that may contain them has a second text without them. This also holds while
//!   authentication is disabled, because it can be enabled later.

mod deletions;
mod log;
mod recorder;
mod story;
#[cfg(test)]
mod tests;

pub use deletions::deleted_prefix;
pub use log::{Log, Record};
pub(crate) use recorder::Recorder;
pub use story::{Account, Answer, tell};

/// What other parts of a member report through [`super::Handle::report`].
pub enum Event {
    /// A setting has changed. All members must use the same `text` for the same change, so that it is told once.
    /// `public_text` contains no names of keys or users. `old_value` is the part of both texts that may differ between
    /// members.
    Setting { text: String, public_text: String, old_value: String },
}
