//! For whom the member has worked: its load by kind of work, by client and by prefix.

use std::{collections::BTreeMap, ops::Index};

use actd_replica::peer::BusiestWriter;

use super::{Diagnosis, NOTABLE_SHARE};

/// A client suffers if its p99 is slow. Its calls of one class, such as lists, may be only a small part of all.
const SUFFERING_SHARE: f64 = 0.01;
/// A period keeps so many clients and prefixes for each measure, so that its size does not depend on their number.
const KEPT_PER_MEASURE: usize = 4;
/// The report for the other members is about so many periods.
pub(super) const REPORTED_PERIODS: usize = 2;
/// A longer name does not fit into that report.
const REPORTED_NAME_BYTES_MAX: usize = 48;

/// Times are in seconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Measure {
    ApplyTime,
    /// The time of the threads that serve clients. That of requests is estimated from their number and size.
    ServeTime,
    WrittenBytes,
    /// Responses and events, and the rows that were visited for them.
    ReadBytes,
    /// All that crosses the network: log entries, responses and snapshots.
    Traffic,
    Passwords,
    Handshakes,
    Writes,
    /// The reads and writes that have ended, the slow ones among them, and those that were slow at a gate.
    Calls,
    SlowCalls,
    HeldCalls,
}

impl Measure {
    const ALL: [Self; 11] = {
        use Measure::*;
        [
            ApplyTime,
            ServeTime,
            WrittenBytes,
            ReadBytes,
            Traffic,
            Passwords,
            Handshakes,
            Writes,
            Calls,
            SlowCalls,
            HeldCalls,
        ]
    };

    pub(super) fn is_bytes(self) -> bool {
        matches!(self, Self::WrittenBytes | Self::ReadBytes | Self::Traffic)
    }

    /// Returns the amount in each second below which a load causes no trouble, whatever its share is.
    pub(super) fn harmless_rate(self) -> f64 {
        match self {
            Self::ApplyTime | Self::ServeTime => NOTABLE_SHARE,
            _ if self.is_bytes() => f64::from(1 << 20),
            _ => 1.0,
        }
    }
}

/// A number for each [`Measure`].
#[derive(Clone, Copy, Debug, Default)]
pub struct Amounts([f64; Measure::ALL.len()]);

impl Amounts {
    pub fn from_fn(amount: impl Fn(Measure) -> f64) -> Self {
        Self(Measure::ALL.map(amount))
    }

    pub fn of(amounts: &[(Measure, f64)]) -> Self {
        Self::from_fn(|measure| amounts.iter().find(|(known, _)| *known == measure).map_or(0.0, |(_, amount)| *amount))
    }

    #[must_use]
    pub fn plus(&self, other: &Self) -> Self {
        Self::from_fn(|measure| self[measure] + other[measure])
    }

    /// A counter falls if its client was forgotten.
    fn since(&self, earlier: &Self) -> Self {
        Self::from_fn(|measure| (self[measure] - earlier[measure]).max(0.0))
    }

    pub(super) fn suffers(&self) -> bool {
        self[Measure::SlowCalls] > SUFFERING_SHARE * self[Measure::Calls]
    }

    fn waits_at_gate(&self) -> bool {
        self[Measure::HeldCalls] > NOTABLE_SHARE * self[Measure::Calls]
    }
}

impl Index<Measure> for Amounts {
    type Output = f64;

    fn index(&self, measure: Measure) -> &f64 {
        &self.0[measure as usize]
    }
}

/// The kinds of work, whoever has asked for it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Work {
    Puts,
    Transactions,
    Deletions,
    Revocations,
    Compaction,
    Snapshots,
    Entries,
    Responses,
    Events,
}

impl Work {
    pub(super) fn words(self) -> &'static str {
        match self {
            Self::Puts => "puts",
            Self::Transactions => "transactions",
            Self::Deletions => "deletions",
            Self::Revocations => "expired or revoked leases",
            Self::Compaction => "compaction",
            Self::Snapshots => "snapshots",
            Self::Entries => "writes",
            Self::Responses => "responses",
            Self::Events => "watch events",
        }
    }
}

/// The same load, divided in three ways. Only the clients of this member have a name and a prefix, so their amounts do
/// not add up to the total.
#[derive(Clone, Debug, Default)]
pub struct Breakdown {
    pub total: Amounts,
    pub kinds: BTreeMap<Work, Amounts>,
    pub clients: BTreeMap<String, Amounts>,
    pub prefixes: BTreeMap<String, Amounts>,
}

impl Breakdown {
    pub(super) fn since(&self, earlier: &Self) -> Self {
        let (total, kinds) = (self.total.since(&earlier.total), largest_increases(&self.kinds, &earlier.kinds));
        Self {
            total: Amounts::from_fn(|measure| total[measure].max(kinds.values().map(|kind| kind[measure]).sum())),
            kinds,
            clients: largest_increases(&self.clients, &earlier.clients),
            prefixes: largest_increases(&self.prefixes, &earlier.prefixes),
        }
    }

    pub(super) fn sum<'a>(all: impl Iterator<Item = &'a Self>) -> Self {
        let mut sum = Self::default();
        for next in all {
            sum.total = sum.total.plus(&next.total);
            next.kinds.iter().for_each(|(kind, amounts)| add(&mut sum.kinds, kind, amounts));
            next.clients.iter().for_each(|(name, amounts)| add(&mut sum.clients, name, amounts));
            next.prefixes.iter().for_each(|(name, amounts)| add(&mut sum.prefixes, name, amounts));
        }
        sum
    }

    /// Adds what another member has reported about its busiest client. `seconds` is the time that this load covers.
    pub(super) fn add_writer(&mut self, writer: &BusiestWriter, seconds: f64) {
        let bytes = self.total[Measure::WrittenBytes] * f64::from(writer.bytes) / 100.0;
        let amounts = Amounts::of(&[
            (Measure::ApplyTime, self.total[Measure::ApplyTime] * f64::from(writer.apply) / 100.0),
            (Measure::WrittenBytes, bytes),
            (Measure::Traffic, bytes),
            (Measure::Writes, f64::from(writer.rate) * seconds),
        ]);
        add(&mut self.clients, &writer.name, &amounts);
    }

    pub(super) fn share(&self, amounts: &Amounts, measure: Measure) -> f64 {
        if amounts[measure] > 0.0 { (amounts[measure] / self.total[measure]).min(1.0) } else { 0.0 }
    }

    /// Returns whether the gates hold back one client or one of its prefixes, while others pass.
    pub(super) fn does_only_one_sender_wait(&self) -> bool {
        let [clients, prefixes] = [&self.clients, &self.prefixes].map(|senders| {
            let active = senders.values().filter(|amounts| amounts[Measure::Calls] > 0.0);
            active.partition::<Vec<&Amounts>, _>(|amounts| amounts.waits_at_gate())
        });
        let is_one_of_several = |(waiting, passing): &(Vec<_>, Vec<_>)| waiting.len() == 1 && !passing.is_empty();
        is_one_of_several(&clients) || clients.0.len() <= 1 && is_one_of_several(&prefixes)
    }
}

fn add<K: Ord + Clone>(sums: &mut BTreeMap<K, Amounts>, key: &K, amounts: &Amounts) {
    let sum = sums.entry(key.clone()).or_default();
    *sum = sum.plus(amounts);
}

fn largest_increases<K: Ord + Clone>(new: &BTreeMap<K, Amounts>, old: &BTreeMap<K, Amounts>) -> BTreeMap<K, Amounts> {
    let increase = |(key, new): (_, &Amounts)| (key, old.get(key).map_or(*new, |old| new.since(old)));
    let has_grown = |(_, amounts): &(&K, Amounts)| amounts.0.iter().any(|amount| *amount > 0.0);
    let mut increases = Vec::from_iter(new.iter().map(increase).filter(has_grown));
    let mut kept = BTreeMap::new();
    for measure in Measure::ALL {
        increases.sort_by(|a, b| b.1[measure].total_cmp(&a.1[measure]));
        kept.extend(increases.iter().take(KEPT_PER_MEASURE).map(|(key, amounts)| (K::clone(key), *amounts)));
    }
    kept
}

pub(super) fn largest<K>(all: &BTreeMap<K, Amounts>, measure: Measure) -> Option<(&K, &Amounts)> {
    all.iter().max_by(|a, b| a.1[measure].total_cmp(&b.1[measure]))
}

impl Diagnosis {
    /// Returns the client of this member that the other members should know of.
    pub(crate) fn busiest_writer(&self) -> Option<BusiestWriter> {
        let recent = self.last_periods(REPORTED_PERIODS);
        let (load, seconds) = (recent.breakdown(), recent.seconds());
        let is_heavy = |measure: &Measure| load.total[*measure] > measure.harmless_rate() * seconds;
        let measure = [Measure::WrittenBytes, Measure::ApplyTime].into_iter().find(is_heavy)?;
        let (name, amounts) = largest(&load.clients, measure)?;
        let percent = |measure| (100.0 * load.share(amounts, measure)).round() as u8;
        (load.share(amounts, measure) > NOTABLE_SHARE && name.len() <= REPORTED_NAME_BYTES_MAX).then(|| BusiestWriter {
            name: name.clone(),
            apply: percent(Measure::ApplyTime),
            bytes: percent(Measure::WrittenBytes),
            rate: (amounts[Measure::Writes] / seconds).round() as u32,
        })
    }
}
