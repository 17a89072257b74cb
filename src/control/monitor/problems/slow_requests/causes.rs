//! Explains a slow stage for which there is no bottleneck. A cause is named only with evidence of its own, such as slow
//! syncs or late probes. Otherwise the text says what the stage is, and where to look next.

use actd_client::admin::problems::{Cause, DISK_SLOW};
use actd_kit::actor::stopwatch;
use actd_store::request::stages::{Class, Stage};

use super::{SlowClass, Window};
use crate::monitor::{
    bottlenecks::{Bottlenecks, Reason, advice, millis},
    problems::Observation,
};

const LONG_WAIT: f64 = stopwatch::LONG_WAIT.as_secs_f64();
/// Another member's freezes or slow syncs explain late acknowledgements if they take this share of the time.
const STALL_SHARE_MIN: f64 = 0.02;
/// Syncs explain the stage `wal` if one takes this share of it. A write waits for the sync in progress, and then for
/// its own.
const SYNC_SHARE_MIN: f64 = 0.3;
/// An owner with this share of the slow handshakes is named.
const MAIN_SHARE: f64 = 0.6;

const SLOW_LOG: &str = "`actdctl slowlog` shows the slowest requests, and `actdctl top` who causes the load.";

pub(super) fn explain(slow: &SlowClass<'_>, now: &Observation, bottlenecks: &Bottlenecks) -> Reason {
    let unknown = |text| Reason::new(Cause::Unknown, text, SLOW_LOG);
    let writer = || advice::blame_writer(now);
    let large_writes =
        || writer().or_else(|| now.large_writer.as_ref().map(|owner| advice::blame(Cause::Writer, owner)));
    let reader = || now.greedy_reader.as_ref().map(|owner| advice::blame(Cause::Reader, owner));
    let cores = || bottlenecks.cpu.lacks_cores().then(|| advice::no_free_core(bottlenecks.cpu.waits().for_core));
    match (slow.class, slow.stage) {
        (_, Stage::Frozen) if bottlenecks.cpu.is_throttled() => advice::throttled(),
        (_, Stage::Frozen) => match cores() {
            Some(cores) => writer().unwrap_or(cores),
            None => {
                let advice = "Find out what pauses it: a CPU limit, swapping, or a pause of its virtual machine.";
                Reason::new(Cause::Frozen, "the process often does not run", advice)
            }
        },
        (Class::Handshake, _) => {
            let main = slow.window.largest(|sample| &sample.handshakes).filter(|(_, share)| *share > MAIN_SHARE);
            advice::many_handshakes(main.map(|(owner, _)| owner.clone()))
        }
        (_, Stage::Wal) => match slow_syncs(slow) {
            Some(syncs) => advice::after_bulk_writer(syncs, now),
            None => large_writes()
                .or_else(cores)
                .unwrap_or_else(|| unknown("writes to the WAL are late, but its syncs are fast")),
        },
        (_, Stage::Replicate) => match slow.window.largest(|sample| &sample.waited_for) {
            Some((member, _)) => match late_member(*member, slow.window, now, bottlenecks) {
                Some(reason) => advice::after_bulk_writer(reason, now),
                None => large_writes().unwrap_or_else(|| advice::acknowledges_late(now.name_of(*member))),
            },
            None => Reason::new(
                Cause::Member,
                "no quorum answers in time",
                "Check the other members, and the network between them.",
            ),
        },
        (_, Stage::Apply) => {
            large_writes().or_else(cores).unwrap_or_else(|| unknown("the applier is busy with earlier work"))
        }
        (Class::Write, Stage::Gate | Stage::Raft) => {
            // A gate fills up while the disk stalls.
            let syncs = || slow_syncs(slow).map(|syncs| advice::after_bulk_writer(syncs, now));
            syncs().or_else(large_writes).or_else(cores).unwrap_or_else(|| unknown("writes queue behind earlier ones"))
        }
        (_, Stage::Gate | Stage::Raft) => reader().unwrap_or_else(|| unknown("reads queue behind earlier ones")),
        (_, Stage::Read) => {
            let advice =
                "Check the device of the data directory, and `actdctl actors store_writer` for the size of the cache.";
            cores()
                .unwrap_or_else(|| Reason::new(Cause::Unknown, "rows are read slowly", format!("{advice} {SLOW_LOG}")))
        }
        (_, Stage::Hub) => {
            let advice =
                "`actdctl actors watch_hub` shows its load and limits, and `actdctl top` who has the watchers.";
            Reason::new(Cause::Unknown, "the watch hub passes events on late", advice)
        }
        _ => writer().or_else(cores).unwrap_or_else(|| unknown("the threads for clients are busy with other work")),
    }
}

/// Returns `None` unless this member's syncs are slow enough for the time in the stage.
fn slow_syncs(slow: &SlowClass<'_>) -> Option<Reason> {
    let (first, last) = (slow.window.first(), slow.window.last());
    let average = last.syncs.average_since(first.syncs)?.as_secs_f64();
    let slow_count = last.slow_syncs.count - first.slow_syncs.count;
    let excess = last.slow_syncs.time - first.slow_syncs.time;
    let is_enough = |sync_time: f64| sync_time >= SYNC_SHARE_MIN * slow.seconds;
    let text = if is_enough(average) {
        format!("a sync of the log takes {}", millis(average))
    } else if excess >= STALL_SHARE_MIN * slow.window.seconds() && is_enough(LONG_WAIT + excess / slow_count) {
        format!("a sync of the log took {} in {slow_count:.0} cases", millis(LONG_WAIT + excess / slow_count))
    } else {
        return None;
    };
    Some(Reason::new(Cause::Log, text, DISK_SLOW.advice))
}

/// Returns why a member has acknowledged late, if its report or its probes show this.
fn late_member(id: u64, window: Window<'_>, now: &Observation, bottlenecks: &Bottlenecks) -> Option<Reason> {
    let (mut frozen, mut disk) = (0.0, 0.0);
    for period in window.0.windows(2) {
        // The sums begin again when the member restarts.
        if let (Some(old), Some(new)) = (period[0].stalls.get(&id), period[1].stalls.get(&id)) {
            frozen += new.frozen_ms.saturating_sub(old.frozen_ms) as f64 / 1e3;
            disk += new.disk_ms.saturating_sub(old.disk_ms) as f64 / 1e3;
        }
    }
    let name = now.name_of(id);
    let sync_ms = now.members.iter().find(|member| member.id == id).and_then(|member| member.speed.log_ms);
    let has_slow_syncs = sync_ms.is_some_and(|ms| 2.0 * ms as f64 / 1e3 > LONG_WAIT);
    let of_member = |text, advice: &str| Reason::new(Cause::Member, text, advice).about_member(name);
    let stall_min = STALL_SHARE_MIN * window.seconds();
    if frozen >= stall_min && frozen >= disk {
        let advice = format!(
            "Find out what pauses {name}: a CPU limit, busy cores, swapping, or a pause of its virtual machine."
        );
        Some(of_member(format!("the quorum needs {name}, whose process often does not run"), &advice))
    } else if let Some(round_trip) = bottlenecks.links.late_round_trip(id).filter(|_| disk < stall_min) {
        Some(advice::slow_link(name, round_trip, now))
    } else if disk >= stall_min || has_slow_syncs {
        Some(of_member(format!("the quorum needs {name}, whose disk is slow"), DISK_SLOW.advice))
    } else {
        None
    }
}
