//! The actor `monitor`: measures the load, finds problems, explains slow work ([`diagnosis`]), keeps the history of
//! load and key sizes and the [`slow_log`], and remembers [`incidents`]. It only reads, and the member serves without
//! it. Acting on faults is the job of the [guard](crate::guard).
//!
//! It publishes all of this as one immutable [`Health`], which others read through the [`Handle`]. Nobody asks the
//! actor. Requests and `accounts` send it events for the incidents, and `membership` sends the problems that it has
//! found. If the mailbox is full, they are dropped. The other messages are its timers and effects.
//!
//! | timer | interval | effects |
//! |---|---|---|
//! | load | 1 s, or 100 ms while busy | read raft's state and the statistics; once a second, observe the cluster for problems, save new incidents, and search for the writer of a full store if that is due |
//! | counters | 5 s | copy the counters for rates |
//! | history | 10 s | measure the period, check the files for the next start, note the time in the file of incidents; once a minute, write the file |
//! | minute | 60 s | read the certificates, measure the largest prefixes |
//!
//! The effects read from all parts of a member, so the environment that carries them out is in
//! `actd_server::lifecycle::actors::monitor`.
//!
//! - **An effect hangs.** No timer waits for the effects of another one, and certificates, incidents and the history
//!   each have a worker of their own. So the search for problems goes on, with the last known values.
//! - **During a pause**, that pause is the only problem that it reports.
//! - **The thread hangs.** `Health` stays as it is. The watchdog logs this from the main thread.
//! - **After a panic**, a new core continues the published history and incidents, and searches for problems anew.

mod core;
pub mod counters;
pub mod diagnosis;
pub mod files;
pub mod history;
pub mod incidents;
mod main_writer;
mod messages;
pub(crate) mod periods;
pub mod problems;
pub mod rates;
pub mod slow_log;
#[cfg(test)]
mod tests;

use std::{sync::Arc, time::Duration};

use actd_client::admin::{
    links::Link,
    load_report::{Latency, StageHistory},
    problems::{Problem, REQUESTS_FAIL, Scope, Severity},
};
use actd_kit::actor::{Mailbox, Sender};
use actd_replica::peer::BusiestWriter;
use actd_store::mvcc::growth::GrowthHistory;
use arc_swap::{ArcSwap, Guard};

pub use self::{
    core::{Monitor, Wiring},
    messages::{Control, Effect, Message, Timer},
    problems::Found,
};
use self::{
    diagnosis::{RankedPart, Totals},
    rates::Load,
    slow_log::{SlowCall, SlowLog},
};
use crate::monitor::history::History;
pub use crate::monitor::periods::Period;

/// What the monitor knows about this member and its cluster.
#[derive(Clone, Default)]
pub struct Health {
    pub load: Load,
    /// All problems that exist now, the worst first.
    pub problems: Vec<Problem>,
    /// How long work has waited for each part in the last seconds.
    pub parts: Arc<Vec<RankedPart>>,
    pub bottleneck_times: Arc<Totals>,
    /// The average stages of requests in the last seconds.
    pub latencies: Vec<Latency>,
    pub stage_history: Arc<StageHistory>,
    pub slow_log: Arc<SlowLog>,
    /// The usual time that a write spends on the links between members.
    pub quorum_time: Duration,
    /// The links to the other members, from the same moment as `problems`.
    pub links: Vec<Link>,
    /// The files with certificates, and when they expire: time since 1970.
    pub certificates: Vec<(String, Duration)>,
    /// Whether the next observation needs [`diagnosis::Kernel`].
    pub needs_kernel_counters: bool,
    /// For the report to the other members.
    pub busiest_writer: Option<BusiestWriter>,
    /// Likewise, as sums since the start.
    pub sync_delays: diagnosis::SyncDelays,
    /// The prefixes that the findings leave out while authentication is enabled.
    pub evidence_for_root: Vec<String>,
    /// The load in the last hour and the last day.
    pub history: Arc<History>,
    pub incidents: Arc<incidents::Log>,
    /// The sizes of the largest prefixes in the last hour.
    pub growth: Arc<GrowthHistory>,
}

impl Health {
    /// Returns the worst problem, apart from the fact that requests fail.
    pub fn worst_cause(&self) -> Option<&Problem> {
        self.problems.iter().find(|problem| !problem.is(&REQUESTS_FAIL))
    }

    /// Whether this member acknowledges entries late because of its own log or CPU.
    pub fn is_log_late(&self) -> bool {
        self.parts.iter().any(|part| {
            ["cpu", "wal", "raft"].contains(&part.name.as_str())
                && part.bottleneck.as_ref().is_some_and(|it| !it.intended)
        })
    }

    /// Returns the ids of the problems that this member tells the others.
    pub fn reported_problems(&self) -> Vec<String> {
        let kinds = self.problems.iter().filter(|problem| problem.severity != Severity::Note).filter_map(Problem::kind);
        kinds.filter(|kind| kind.scope == Scope::ToldToOthers).map(|kind| kind.id.to_owned()).collect()
    }
}

/// Connects the monitor with the other parts of a member. It can be used before the actor has started.
pub struct Handle {
    /// Only the actor writes this.
    health: ArcSwap<Health>,
    pub sender: Sender<Message, Control>,
    slow_calls_tx: flume::Sender<SlowCall>,
    slow_calls_rx: flume::Receiver<SlowCall>,
}

pub type MonitorMailbox = Mailbox<Message, Control>;

/// Events come from operators, so there are few of them.
const MAILBOX_MESSAGES_MAX: usize = 256;
/// For each second. That is enough for 100 owners whose calls are all slow.
const SLOW_CALLS_MAX: usize = 1_024;

impl Handle {
    pub fn new() -> (Self, MonitorMailbox) {
        let (sender, mailbox) = Mailbox::new("monitor", MAILBOX_MESSAGES_MAX, usize::MAX);
        let (slow_calls_tx, slow_calls_rx) = flume::bounded(SLOW_CALLS_MAX);
        (Self { health: ArcSwap::default(), sender, slow_calls_tx, slow_calls_rx }, mailbox)
    }

    /// Returns the newest state. Takes no lock.
    pub fn health(&self) -> Guard<Arc<Health>> {
        self.health.load()
    }

    /// Publishes what the files contain, for the first core of the actor. Also records how the previous process has
    /// ended.
    pub fn restore(&self, history: History, mut log: incidents::Log, own_id: u64, own_name: &str, unix_time: Duration) {
        log.record_start(own_id, own_name, unix_time.as_millis() as u64);
        self.health.store(Arc::new(Health { history: history.into(), incidents: log.into(), ..Health::default() }));
    }

    /// Adds an event to the incidents.
    pub fn report(&self, event: incidents::Event) {
        let _ = self.sender.try_send(Message::Event(event));
    }

    /// Drops the call if too many are queued.
    pub fn add_slow_call(&self, call: SlowCall) {
        let _ = self.slow_calls_tx.try_send(call);
    }

    /// Only for [`Effect::Observe`].
    pub fn take_slow_calls(&self) -> Vec<SlowCall> {
        self.slow_calls_rx.drain().collect()
    }

    pub fn set_membership_problems(&self, found: Found) {
        let _ = self.sender.try_send(Message::MembershipProblems(found));
    }
}
