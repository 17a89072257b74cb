//! The messages and effects of the monitor.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use actd_client::admin::keys::Writer;
use actd_kit::actor::{self, placement::StopSignal};
use actd_replica::raft::Inspection;

use super::{
    Found, Period,
    counters::EarlierCounters,
    incidents::{Event, Log},
    load::Sample,
    problems::{DiskObservation, Observation},
};
use crate::monitor::history::{History, Record};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Timer {
    Load,
    Disks,
    Counters,
    History,
    Minute,
}

/// In results, `None` stands for a timeout.
pub enum Message {
    Timer(Timer),
    QuotaExceeded,
    Event(Event),
    MembershipProblems(Found),
    RaftInspected(Option<Inspection>),
    LoadSampled(Option<Sample>),
    Observed(Box<Observation>),
    DisksRead(Option<Vec<DiskObservation>>),
    /// The files with certificates, and when they expire: time since 1970.
    CertificatesRead(Vec<(String, Duration)>),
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
    AlarmRaised(Result<(), String>),
    /// An effect has ended without a result. Its timer repeats it.
    NoResult,
}

impl actor::Message for Message {
    /// Begins with the timers, in their order.
    const KINDS: &'static [&'static str] =
        &["load", "disks", "counters", "history", "minute", "quota", "report", "result"];

    fn kind(&self) -> usize {
        match self {
            Self::Timer(timer) => *timer as usize,
            Self::QuotaExceeded => 5,
            Self::Event(_) | Self::MembershipProblems(_) => 6,
            _ => 7,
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
    /// Reads how much work waits. Also lets the window of proposals follow the load.
    SampleLoad,
    /// Reads the fields of an [`Observation`] that belong to other parts of the member. Must not wait for anything, because
    /// the disk guard learns from it which members have space.
    Observe,
    ReadDisks,
    ReadCertificates,
    CopyCounters,
    /// Sorts the samples of the metrics' histograms into buckets. The exporter keeps each sample in memory until then.
    TidyMetrics,
    /// Measures the period that has just ended. The argument is the period before it.
    MeasurePeriod(Period),
    SaveHistory(Arc<History>),
    SaveIncidents(Arc<Log>),
    /// Writes only the header of the file of incidents, without a sync.
    MarkAlive(Arc<Log>),
    /// Finds the prefix of the keys that were deleted after this revision.
    LocateDeletion(i64),
    MeasurePrefixes,
    /// Calls [`Prefixes::update`](crate::accounts::prefixes::Prefixes::update).
    UpdatePrefixes,
    /// Asks all members who has written the stored bytes.
    FindWriters,
    /// Proposes the NOSPACE alarm of this member.
    RaiseSpaceAlarm,
}
