//! Makes one story of the logs of several members. Records are about the same incident if:
//!
//! | kind | they have the same | and |
//! |---|---|---|
//! | problem | id and member | their times overlap |
//! | deletion | | their revisions overlap |
//! | change of the leader | term | |
//! | change of members | id and member | they come from different members |
//! | change of a setting | public text, apart from the old value | they come from different members |
//!
//! Only problems depend on clocks. So a member that learns of a change hours later does not make it happen twice.

use std::{cmp::Reverse, collections::BTreeMap};

use actd_client::admin::{
    incidents::{Incident, Kind, Story, Witness},
    problems::{MEMBER_AWAY, STORE_FILLS, STORE_FULL, Severity},
};
use actd_replica::raft::ChangeCause;
use serde::{Deserialize, Serialize};

use super::{Log, Record, log::printable};
use crate::monitor::history::HOUR_INTERVAL;

/// Members usually notice the same incident within this time of each other.
const SLACK_MS: u64 = 3_000;
/// A smaller difference between two clocks is not corrected, because the time of the call hides it.
const CLOCK_DIFFERENCE_MS_MIN: u64 = 1_000;

/// The answer of a member that is asked for its log.
#[derive(Debug, Serialize, Deserialize)]
pub struct Answer {
    pub member_id: u64,
    /// The time by its clock.
    pub now_ms: u64,
    pub log: Log,
}

pub struct Account {
    pub name: String,
    /// The time at which the answer has arrived, by the clock of the member that tells the story.
    pub received_ms: u64,
    pub answer: Result<Answer, String>,
}

/// The id of each cause for a change of the leader, and the words for it.
const CAUSES: [(&str, Severity, &str); 13] = [
    ("operator", Severity::Note, "an operator transferred leadership"),
    ("stop", Severity::Note, "the former leader was stopped"),
    ("removed", Severity::Note, "the former leader was removed from the cluster"),
    ("transfer", Severity::Note, "the former leader handed over, and only it knows why"),
    ("first", Severity::Note, "no leader was known since its start"),
    ("slow_leader", Severity::Warning, "the former leader was much slower than the others"),
    ("disk_full", Severity::Warning, "the former leader's disk was almost full"),
    ("disk_stalled", Severity::Warning, "the former leader's disk stalled"),
    ("no_quorum", Severity::Warning, "the former leader lost contact with a quorum"),
    ("crash", Severity::Warning, "the former leader's process exited without a handover"),
    ("silence", Severity::Warning, "the former leader fell silent"),
    ("frozen", Severity::Warning, "the former leader's process was paused"),
    ("unknown", Severity::Warning, "the cause is unknown"),
];

pub(super) fn cause_id(cause: ChangeCause) -> &'static str {
    match cause {
        ChangeCause::Operator => "operator",
        ChangeCause::Stop => "stop",
        ChangeCause::SlowLeader => "slow_leader",
        ChangeCause::DiskFull => "disk_full",
        ChangeCause::DiskStalled => "disk_stalled",
        ChangeCause::NoQuorum => "no_quorum",
        ChangeCause::Transfer => "transfer",
        ChangeCause::Crash => "crash",
        ChangeCause::Silence => "silence",
        ChangeCause::First => "first",
        ChangeCause::Unknown => "unknown",
    }
}

/// The records of one incident, combined into one.
struct Merged {
    record: Record,
    /// Positions in the list of members.
    seen_by: Vec<usize>,
}

/// Returns the incidents that had not ended at `since_ms`. Names keys and users only if `shows_names` is true.
pub fn tell(accounts: Vec<Account>, since_ms: u64, now_ms: u64, shows_names: bool) -> Story {
    let (mut members, mut groups) = (Vec::new(), BTreeMap::<_, Vec<_>>::new());
    for (position, Account { name, received_ms, answer }) in accounts.into_iter().enumerate() {
        let Answer { now_ms: its_now_ms, mut log, .. } = match answer {
            Ok(answer) => answer,
            Err(error) => {
                members.push(Witness { name, error: Some(error), ..Witness::default() });
                continue;
            }
        };
        let offset = (received_ms as i64).saturating_sub(its_now_ms as i64);
        let offset = if offset.unsigned_abs() < CLOCK_DIFFERENCE_MS_MIN { 0 } else { offset };
        let convert = |time: u64| time.saturating_add_signed(offset).min(now_ms);
        let (since, dropped) = (convert(log.header.since_ms), log.header.dropped_until_ms.map(convert));
        members.push(Witness { name, error: None, recorded_since_ms: Some(since), dropped_until_ms: dropped });
        if !shows_names {
            log.make_public();
        }
        for mut record in log.records {
            (record.start_ms, record.end_ms) = (convert(record.start_ms), record.end_ms.map(convert));
            groups.entry(group_of(&record)).or_default().push((record, position));
        }
    }
    let mut merged: Vec<Merged> = groups.into_values().flat_map(merge_group).collect();
    explain_by_processes(&mut merged);
    merged.extend(find_total_outages(&merged, members.len()));
    merged.retain(|merged| end_of(&merged.record) >= since_ms);
    merged.sort_by_key(|merged| merged.record.start_ms);
    let incidents = merged.into_iter().map(|merged| describe(merged, &members)).collect();
    Story { now_ms, since_ms, members, incidents }
}

/// Only records of the same group can be about the same incident.
fn group_of(record: &Record) -> (Kind, u64, String) {
    match record.kind {
        Kind::Leader => (record.kind, record.range.0, String::new()),
        Kind::Setting => {
            (record.kind, 0, without_old_value(record, record.public_text.as_ref().unwrap_or(&record.text)))
        }
        _ => (record.kind, record.member, record.id.clone()),
    }
}

/// A member that has missed a change of a setting knows another old value than the others.
fn without_old_value(record: &Record, text: &str) -> String {
    let old_value = record.old_value.as_deref().or_else(|| old_value_in(text));
    text.replacen(old_value.unwrap_or_default(), "", 1)
}

/// Finds the old value in the text of a record that an early release has stored without the field `old_value`.
///
/// The wording here is that of the stored records. It must stay when the current one changes.
fn old_value_in(text: &str) -> Option<&str> {
    let start = text.find(" (was ")?;
    text[start..].split_inclusive(')').next()
}

fn end_of(record: &Record) -> u64 {
    record.end_ms.unwrap_or(u64::MAX)
}

fn merge_group(mut records: Vec<(Record, usize)>) -> Vec<Merged> {
    records.sort_by_key(|(record, _)| record.start_ms);
    let mut incidents: Vec<Vec<(Record, usize)>> = Vec::new();
    for (record, witness) in records {
        let is_same = |known: &[(Record, usize)]| match record.kind {
            Kind::Problem => known.iter().any(|(known, _)| is_same_occurrence(known, &record)),
            // A member that catches up can see several deletions as one. Its record must not join them.
            Kind::Deletion => record.range.0 <= known[0].0.range.1 && known[0].0.range.0 <= record.range.1,
            Kind::Leader => true,
            _ => known.iter().all(|(_, other)| *other != witness) && has_same_names(&known[0].0, &record),
        };
        match incidents.iter().rposition(|known| is_same(known)) {
            Some(position) => incidents[position].push((record, witness)),
            None => incidents.push(vec![(record, witness)]),
        }
    }
    incidents.iter().filter_map(|records| combine(records)).collect()
}

/// Returns whether two records of a problem overlap, or nearly so.
fn is_same_occurrence(earlier: &Record, later: &Record) -> bool {
    /// Other members learn of a problem from the next report.
    const REPORT_DELAY_MS: u64 = 6_000;
    // A record that was cut short ends with the last write of its file. On a disk that hangs, this is its beginning.
    let is_late_report = earlier.is_cut_short && later.rank < earlier.rank;
    later.start_ms <= end_of(earlier).saturating_add(if is_late_report { REPORT_DELAY_MS } else { SLACK_MS })
}

/// Compares the full texts, if both members have sent them. Settings of different prefixes have the same public text.
fn has_same_names(a: &Record, b: &Record) -> bool {
    a.kind != Kind::Setting
        || without_old_value(a, &a.text) == without_old_value(b, &b.text)
        || a.public_text.is_none()
        || b.public_text.is_none()
}

/// Takes the record with the highest rank, and of these the earliest one.
fn combine(records: &[(Record, usize)]) -> Option<Merged> {
    let all = || records.iter().map(|(record, _)| record);
    let mut record = all().max_by_key(|record| (record.rank, Reverse(record.start_ms)))?.clone();
    match record.kind {
        Kind::Problem => {
            // Second-hand records end late. Use their end only if the affected member has not seen the end.
            let best = || all().filter(|other| other.rank == record.rank);
            let last = best().max_by_key(|other| end_of(other)).filter(|last| !last.is_cut_short);
            let last = last.or_else(|| all().max_by_key(|other| end_of(other)))?;
            let count = best().map(|other| other.count).max()?;
            (record.end_ms, record.is_cut_short, record.count) = (last.end_ms, last.is_cut_short, count);
            record.start_ms = all().map(|other| other.start_ms).min()?;
            // Not every member has found out who has filled the store.
            if [STORE_FULL.id, STORE_FILLS.id].contains(&record.id.as_str()) {
                record.text.clone_from(&best().max_by_key(|other| other.text.len())?.text);
            }
        }
        Kind::Leader => {
            record.start_ms = all().map(|other| other.start_ms).min()?;
            record.end_ms = Some(record.start_ms);
        }
        _ => {}
    }
    Some(Merged { record, seen_by: records.iter().map(|(_, witness)| *witness).collect() })
}

/// Uses each member's own record of a stop, crash or freeze. Such a record replaces the others' record that the member
/// was away, and can explain a change of the leader.
fn explain_by_processes(merged: &mut Vec<Merged>) {
    let is_outage = |record: &Record| ["stopped", "crashed", "frozen"].contains(&record.id.as_str());
    let (mut outages, others): (Vec<_>, Vec<_>) = std::mem::take(merged)
        .into_iter()
        .partition(|merged| merged.record.kind == Kind::Process && is_outage(&merged.record));
    let covers = |outage: &Merged, other: &Record| {
        let Record { member, start_ms, .. } = outage.record;
        member == other.member
            && start_ms <= other.start_ms.saturating_add(SLACK_MS)
            && end_of(other) <= end_of(&outage.record).saturating_add(SLACK_MS)
    };
    for Merged { mut record, seen_by } in others {
        // A crash does not explain a silent leader: its time is not exact, so the member may have been cut off before.
        if record.kind == Kind::Leader {
            let cause = outages.iter().filter(|outage| covers(outage, &record)).find_map(|outage| {
                match (outage.record.id.as_str(), record.id.as_str()) {
                    ("frozen", "silence" | "no_quorum" | "unknown") if outage.record.start_ms <= record.start_ms => {
                        Some("frozen")
                    }
                    ("stopped", "crash" | "silence" | "unknown") => Some("stop"),
                    _ => None,
                }
            });
            record.id = cause.map_or(record.id, str::to_owned);
            if record.id == "crash" {
                let crashed = outages.iter_mut().find(|outage| covers(outage, &record));
                crashed.into_iter().for_each(|outage| correct_crash_time(&mut outage.record, record.start_ms));
            }
        }
        let is_away = record.kind == Kind::Problem && record.id == MEMBER_AWAY.id && record.count == 1;
        match outages.iter_mut().find(|outage| is_away && covers(outage, &record)) {
            Some(outage) => {
                correct_crash_time(&mut outage.record, record.start_ms);
                outage.seen_by.extend(seen_by);
            }
            None => merged.push(Merged { record, seen_by }),
        }
    }
    merged.append(&mut outages);
}

/// Finds the times at which all members were down, from the downtime that each one records after its restart.
fn find_total_outages(merged: &[Merged], members: usize) -> Vec<Merged> {
    let is_down = |record: &&Record| record.kind == Kind::Process && ["stopped", "crashed"].contains(&&*record.id);
    let outages = || merged.iter().map(|merged| &merged.record).filter(is_down);
    let mut found = BTreeMap::new();
    for start_ms in outages().map(|outage| outage.start_ms) {
        let ends = || outages().filter(|other| other.start_ms <= start_ms).map(end_of).filter(|end| *end > start_ms);
        if ends().count() >= members.max(2) {
            let record = Record::new(Kind::Process, "all_down", Severity::Critical, start_ms, "All members were down");
            found.insert(
                start_ms,
                Merged { record: Record { end_ms: ends().min(), ..record }, seen_by: (0..members).collect() },
            );
        }
    }
    found.into_values().collect()
}

/// A member notes only every ten seconds that it is alive, so the others know better when it has crashed. But if they
/// notice it much later, they were down or had no quorum.
fn correct_crash_time(outage: &mut Record, noticed_ms: u64) {
    if outage.id == "crashed" && noticed_ms <= outage.start_ms.saturating_add(HOUR_INTERVAL as u64 * 1000 + SLACK_MS) {
        outage.start_ms = noticed_ms.min(end_of(outage));
    }
}

fn describe(Merged { record, mut seen_by }: Merged, members: &[Witness]) -> Incident {
    let Record { kind, id, mut severity, start_ms, end_ms, count, text, is_cut_short, .. } = record;
    let mut text = printable(&text);
    if let Some((_, cause_severity, cause)) = CAUSES.iter().find(|cause| kind == Kind::Leader && cause.0 == id) {
        (severity, text) = (*cause_severity, format!("{text}: {cause}"));
    }
    if is_cut_short {
        text += "; its end is unknown, because the members that saw it stopped";
    }
    seen_by.sort_unstable();
    seen_by.dedup();
    let seen_by = seen_by.into_iter().map(|position| members[position].name.clone()).collect();
    Incident { kind, id, severity, start_ms, end_ms, text, count, seen_by }
}
