//! The messages and effects of the monitor.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use actd_client::admin::{keys::Writer, problems::Details};
use actd_kit::actor::{self, placement::StopSignal};
use actd_replica::raft::Inspection;

use super::{
    Found, Period,
    counters::EarlierCounters,
    incidents::{Event, Log},
    problems::Observation,
    rates::Sample,
};
use crate::monitor::history::{History, Record};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Timer {
    Load,
    Counters,
    History,
    Minute,
}

/// In results, `None` stands for a timeout.
pub enum Message {
    Timer(Timer),
    Event(Event),
    MembershipProblems(Found),
    RaftInspected(Option<Inspection>),
    LoadSampled(Option<Sample>),
    Observed(Box<Observation>),
    /// The files with certificates, and when they expire: time since 1970.
    CertificatesRead(Vec<(String, Duration)>),
    /// What would stop the next start.
    NextStartChecked(Vec<Details>),
    CountersCopied(Arc<EarlierCounters>),
    PeriodMeasured(Period),
    /// The records that are in the file now.
    HistorySaved(Vec<Record>),
    /// Whether the incidents are in the file now.
    IncidentsSaved(bool),
    /// The revision before a mass deletion, and the prefix of most of the deleted keys.
    DeletionLocated(i64, Option<String>),
    PrefixesMeasured(BTreeMap<Vec<u8>, u64>),
    WritersFound(Vec<Writer>),
    /// An effect has ended without a result. Its timer repeats it.
    NoResult,
}

impl actor::Message for Message {
    /// Begins with the timers, in their order.
    const KINDS: &'static [&'static str] = &["load", "counters", "history", "minute", "report", "result"];

    fn kind(&self) -> usize {
        match self {
            Self::Timer(timer) => *timer as usize,
            Self::Event(_) | Self::MembershipProblems(_) => 4,
            _ => 5,
        }
    }
}

pub enum Control {
    /// Records the last incidents and the clean stop, and publishes them. The sender must save them.
    Stop(StopSignal),
}

pub enum Effect {
    /// Asks raft for its state. Also measures the delays of the threads.
    InspectRaft,
    /// Reads how much work waits.
    SampleLoad,
    /// Reads the fields of an [`Observation`] that belong to other parts of the member.
    Observe,
    ReadCertificates,
    CheckNextStart,
    CopyCounters,
    /// Measures the period that has just ended. The argument is the period before it.
    MeasurePeriod(Period),
    SaveHistory(Arc<History>),
    SaveIncidents(Arc<Log>),
    /// Writes only the header of the file of incidents, without a sync.
    MarkAlive(Arc<Log>),
    /// Finds the prefix of the keys that were deleted after this revision.
    LocateDeletion(i64),
    MeasurePrefixes,
    /// Asks all members who has written the stored bytes.
    FindWriters,
}
