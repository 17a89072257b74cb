//! Infrastructure that all actors share: mailboxes, limits, statistics and threads.
//!
//! An actor consists of a core, which is a plain deterministic struct, and a shell that runs it. This module provides
//! * the mailbox: a bounded **data lane** and a small **control lane** that is served first ([`mailbox`]),
//! * **gates** that limit how much work is admitted ([`gate`]), and divide it between the [owners](owner) of requests
//!   ([`fair_queue`]),
//! * **statistics and settings** of each actor ([`stats`]). A [`registry::Registry`] lists all actors, and [`control`]
//!   changes their settings at runtime,
//! * the **knobs** that operators turn ([`knobs`]),
//! * the time in which actors, limits and gates are busy ([`stopwatch`]), and statistics of threads ([`threads`]),
//! * the shell and its thread ([`shell`], [`placement`]), and a shell for tests ([`stepped`]),
//! * **timers, notices and effects**, by which a core waits for time, other members and files ([`turn`], [`timers`]),
//! * threads for blocking work ([`jobs`]),
//! * a [`watchdog`] that logs actors that hang.
//!
//! This module does not know what messages mean. Only [`mailbox`] may call `do_send` of actix, because this method
//! ignores the capacity of actix's own queue. Our mailbox sends at most one wake-up at a time, so that queue cannot
//! grow.

mod call_error;
mod channel;
pub mod control;
pub(crate) mod fair_queue;
mod fair_turns;
pub mod freezes;
pub mod gate;
pub mod jobs;
pub mod knobs;
pub mod mailbox;
pub(crate) mod owner;
pub mod placement;
mod rate_limits;
mod reader;
pub(crate) mod registry;
pub mod shell;
pub mod stats;
pub mod stepped;
pub mod stopwatch;
#[cfg(test)]
mod tests;
pub mod threads;
pub mod timers;
pub mod tuning;
pub mod turn;
pub mod watchdog;

pub use call_error::CallError;
pub use fair_queue::Source;
pub use gate::{Gate, Permit, QueueFull};
pub use jobs::Worker;
pub use knobs::Knob;
pub use mailbox::{Mailbox, Sender};
pub use owner::{CALL_TIME_BUCKETS, Failures, LastFailure, Owner, Usage};
pub use rate_limits::{BUDGET_WAIT_MAX, LARGE_BYTES, RateLimits, ReachedLimit};
pub use reader::{AdmittedRead, QueuedRead, ReadKind, Reader};
pub use registry::Registry;
pub use shell::{Actor, spawn_task};
pub use stats::{Controls, Stats};
pub use turn::{Environment, NoEffect, Turn};

/// A message of the data lane.
pub trait Message: Send + Unpin + 'static {
    /// Names of the kinds of messages. Statistics are separate for each kind.
    const KINDS: &'static [&'static str];

    /// Index into [`Message::KINDS`].
    fn kind(&self) -> usize {
        0
    }

    /// Approximate memory use of the message, which counts towards the size limit of the mailbox.
    fn bytes(&self) -> usize {
        0
    }
}
