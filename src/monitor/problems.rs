//! Finds the problems of this member and its cluster, once a second. Everything that tells an operator about problems
//! uses this list: the dashboard, `actdctl top` and `doctor`, `/readyz?verbose`, the log and the alerts.
//!
//! [`Detector`] decides which problems exist. The texts are in `telemetry::problems`.

mod detector;
mod history;
#[cfg(test)]
mod tests;

use std::time::Duration;

pub use detector::{Bottleneck, Detector, DiskObservation, MemberObservation, Observation};
use history::{IndexHistory, LeaderChanges};

use crate::telemetry::{
    logs::timestamp,
    problems::{
        DISK_HANGS, DISK_SLOW, ENTRIES_LOST, Problem, ProblemKind, SLOW_REQUESTS, STORE_DAMAGED, Severity,
        WRITES_PAUSED,
    },
};

/// The problems that a member tells the others, because clients of all members may notice them.
pub(super) static REPORTED_TO_OTHERS: [&ProblemKind; 6] =
    [&ENTRIES_LOST, &DISK_HANGS, &STORE_DAMAGED, &WRITES_PAUSED, &DISK_SLOW, &SLOW_REQUESTS];

/// Logs the problems that have begun or ended.
pub(super) fn log_changes(before: &[Problem], now: &[Problem]) {
    let is_in = |list: &[Problem], problem: &Problem| list.iter().any(|other| other.id == problem.id);
    for problem in now.iter().filter(|problem| !is_in(before, problem)) {
        let Problem { id, text, effect, advice, .. } = problem;
        match problem.severity {
            Severity::Critical => tracing::error!(problem = id, effect, advice, "{text}"),
            Severity::Warning => tracing::warn!(problem = id, effect, advice, "{text}"),
            Severity::Note => tracing::info!(problem = id, effect, advice, "{text}"),
        }
    }
    for problem in before.iter().filter(|problem| !is_in(now, problem)) {
        tracing::info!(problem = problem.id, since = problem.since, "this problem has ended: {}", problem.text);
    }
}

/// Formats a time since 1970, in whole seconds: `2026-12-23T12:03:07Z`.
pub fn format_time(unix_time: Duration) -> String {
    format!("{}Z", timestamp(unix_time).get(..19).unwrap_or_default())
}

/// Formats a size with one unit: `1.5 GiB`.
fn format_bytes(bytes: u64) -> String {
    const UNITS: [&str; 5] = ["B", "KiB", "MiB", "GiB", "TiB"];
    let (mut size, mut unit) = (bytes as f64, 0);
    while size >= 1024.0 && unit + 1 < UNITS.len() {
        (size, unit) = (size / 1024.0, unit + 1);
    }
    if unit > 0 && size < 10.0 { format!("{size:.1} {}", UNITS[unit]) } else { format!("{size:.0} {}", UNITS[unit]) }
}
