//! Finds the problems of this member and its cluster, once a second. Everything that tells an operator about problems
//! uses this list: the dashboard, `actdctl top` and `doctor`, `/readyz?verbose`, the log and the alerts.
//!
//! [`Detector`] decides which problems exist. The texts are in `actd_client::admin::problems`.
//!
//! - **The symptom comes first.** A member whose requests fail says so, whether or not it knows a cause ([`failures`]).
//! - **Short disturbances** are no problem: most kinds are reported after one or two seconds, and end two seconds after
//!   they were last seen.
//! - **Other members.** `/cluster` shows all members side by side. The member that gets the request asks the others on
//!   their peer ports, for at most a second. Members also tell each other every few seconds which release they run,
//!   whether their disk is full, and which other problems they have.

mod detector;
pub mod failing_owners;
pub mod failures;
pub mod leaks;
mod links;
mod observation;
mod old_revisions;
pub mod overload;
pub(crate) mod raft_history;
pub mod settings;
pub(crate) mod silence;
#[cfg(test)]
pub(super) mod tests;

use std::time::Duration;

use actd_client::admin::problems::{Details, Problem, ProblemKind, Severity};
use actd_kit::logs::timestamp;
pub use detector::Detector;
pub use observation::{MemberObservation, MemoryObservation, Observation};
use raft_history::{IndexHistory, LeaderChanges};

/// Orders the descriptions of one problem, so that the most telling one is kept.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Strength {
    pub has_clear_cause: bool,
    /// The length of a delay, or another number that grows as the problem gets worse.
    pub size: u64,
}

/// A problem that the last observation has found.
pub(crate) struct Current {
    pub problem: Problem,
    pub age: Duration,
    pub strength: Strength,
}

/// The problems that rules have found, each kind once.
#[derive(Clone, Debug, Default)]
pub struct Found(Vec<(&'static ProblemKind, Details)>);

impl Found {
    pub fn add(&mut self, kind: &'static ProblemKind, details: impl Into<Details>) {
        match self.details_mut(kind) {
            Some(known) => known.append(details.into(), "; "),
            None => self.0.push((kind, details.into())),
        }
    }

    pub fn add_all(&mut self, kind: &'static ProblemKind, all: impl IntoIterator<Item: Into<Details>>) {
        self.extend(all.into_iter().map(|details| (kind, details)));
    }

    pub fn iter(&self) -> impl Iterator<Item = &(&'static ProblemKind, Details)> {
        self.0.iter()
    }

    /// Adds one text that lists all details, separated by commas. Adds nothing if the list is empty.
    fn add_list(&mut self, kind: &'static ProblemKind, list: Vec<Details>) {
        if let Some(details) = Details::join(list, ", ") {
            self.add(kind, details);
        }
    }

    fn details_mut(&mut self, kind: &ProblemKind) -> Option<&mut Details> {
        self.0.iter_mut().find(|(known, _)| known.id == kind.id).map(|(_, details)| details)
    }
}

impl<D: Into<Details>> Extend<(&'static ProblemKind, D)> for Found {
    fn extend<I: IntoIterator<Item = (&'static ProblemKind, D)>>(&mut self, all: I) {
        all.into_iter().for_each(|(kind, details)| self.add(kind, details));
    }
}

impl<D: Into<Details>> FromIterator<(&'static ProblemKind, D)> for Found {
    fn from_iter<I: IntoIterator<Item = (&'static ProblemKind, D)>>(all: I) -> Self {
        let mut found = Self::default();
        found.extend(all);
        found
    }
}

/// Logs the problems that have begun, have got another cause, or have ended.
pub(super) fn log_changes(before: &[Problem], now: &[Problem]) {
    let is_in = |list: &[Problem], problem: &Problem| {
        list.iter().any(|other| other.id == problem.id && other.cause == problem.cause && other.ended.is_none())
    };
    let is_new = |problem: &&Problem| problem.ended.is_none() && !is_in(before, problem);
    for problem in now.iter().filter(is_new) {
        let Problem { id, text, evidence, advice, .. } = problem;
        let evidence = (!evidence.is_empty()).then(|| evidence.join(" "));
        match problem.severity {
            Severity::Critical => tracing::error!(problem = id, evidence, advice, "{text}"),
            Severity::Warning => tracing::warn!(problem = id, evidence, advice, "{text}"),
            Severity::Note => tracing::info!(problem = id, evidence, advice, "{text}"),
        }
    }
    let goes_on = |problem: &Problem| now.iter().any(|other| other.id == problem.id && other.ended.is_none());
    for problem in before.iter().filter(|problem| problem.ended.is_none() && !goes_on(problem)) {
        tracing::info!(problem = problem.id, since = problem.since, "problem resolved: {}", problem.text);
    }
}

/// Formats a time since 1970, in whole seconds: `2026-12-23T12:03:07Z`.
pub fn format_time(unix_time: Duration) -> String {
    format!("{}Z", timestamp(unix_time).get(..19).unwrap_or_default())
}
