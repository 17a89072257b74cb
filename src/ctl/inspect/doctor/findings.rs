//! The list of findings, and its text.

use std::collections::BTreeSet;

use actd_client::admin::problems::{
    Below, Cause, HEADLINE_CHARS_MAX, LINK_BROKEN, NO_QUORUM, Problem, ProblemKind, Severity, URL_UNREACHABLE,
};
use serde::Serialize;

/// Exit code if clients are affected now.
pub(super) const CLIENTS_AFFECTED: u8 = 2;
/// Exit code if there are only warnings.
pub(super) const WARNINGS: u8 = 1;

/// A problem, and the members or endpoints that have it.
#[derive(Clone, Debug, Serialize)]
pub(super) struct Finding {
    pub members: BTreeSet<String>,
    #[serde(flatten)]
    pub problem: Problem,
    /// The members whose clients fail because of this problem.
    pub affected: BTreeSet<String>,
    /// What the clients of these members get.
    pub symptoms: Vec<String>,
    #[serde(skip)]
    pub below: &'static [Below],
}

/// The problems that were found so far.
#[derive(Default)]
pub(super) struct Findings {
    pub all: Vec<Finding>,
}

impl Findings {
    /// Adds a problem. If several members report it with the same words, it is shown once.
    pub(super) fn add(&mut self, member: &str, problem: Problem) {
        self.insert(member, problem.kind().map_or(&[], |kind| kind.below), problem);
    }

    fn insert(&mut self, member: &str, below: &'static [Below], problem: Problem) {
        match self.all.iter_mut().find(|known| known.problem.text == problem.text) {
            Some(known) => _ = known.members.insert(member.to_owned()),
            None => {
                let members = BTreeSet::from([member.to_owned()]);
                self.all.push(Finding { members, problem, affected: BTreeSet::new(), symptoms: Vec::new(), below });
            }
        }
    }

    pub(super) fn add_own(&mut self, member: &str, kind: &ProblemKind, details: &str) {
        self.insert(member, kind.below, Problem::new(kind, String::new(), details));
    }

    pub(super) fn has(&self, kinds: &[&ProblemKind]) -> bool {
        self.all.iter().any(|finding| is_one_of(&finding.problem, kinds))
    }

    pub(super) fn of_kinds(&mut self, kinds: &[&ProblemKind]) -> impl Iterator<Item = &mut Finding> {
        self.all.iter_mut().filter(move |finding| is_one_of(&finding.problem, kinds))
    }

    pub(super) fn remove(&mut self, kinds: &[&ProblemKind]) {
        self.all.retain(|finding| !is_one_of(&finding.problem, kinds));
    }

    /// Returns the problems as text, the worst first. A problem that usually comes with an earlier one gets one line
    /// below it.
    pub(super) fn text(&self) -> String {
        let mut sorted: Vec<_> = self.all.iter().collect();
        sorted.sort_by_key(|finding| finding.problem.rank());
        let mut blocks: Vec<(&Finding, Vec<&Finding>)> = Vec::new();
        for finding @ Finding { members, problem, .. } in sorted {
            // Of several causes, prefer the one on the member that this problem is about.
            let is_about = |seen_by: &BTreeSet<String>| {
                let named = problem.all_about().filter_map(|about| about.member.as_ref());
                members.iter().chain(named).any(|name| seen_by.contains(name))
            };
            let is_related = |first: &Problem| {
                first.ended.is_some() == problem.ended.is_some()
                    && (comes_with(finding, first) || has_same_cause(problem, first))
            };
            let related = blocks.iter_mut().filter(|(first, _)| is_related(&first.problem));
            match related.min_by_key(|(first, _)| !is_about(&first.members)) {
                Some((_, below)) => below.push(finding),
                None => blocks.push((finding, Vec::new())),
            }
        }
        blocks.iter().map(|(first, below)| describe(first, below)).collect()
    }

    /// Returns whether anything is wrong now.
    pub(super) fn has_current(&self) -> bool {
        self.all.iter().any(|finding| finding.problem.ended.is_none())
    }

    pub(super) fn exit_code(&self) -> u8 {
        match self.all.iter().map(|finding| finding.problem.severity).min() {
            Some(Severity::Critical) => CLIENTS_AFFECTED,
            Some(Severity::Warning) => WARNINGS,
            Some(Severity::Note) | None => 0,
        }
    }
}

pub(super) fn is_one_of(problem: &Problem, kinds: &[&ProblemKind]) -> bool {
    kinds.iter().any(|kind| problem.is(kind))
}

/// Returns `a`, `a and b`, or `a, b and c`.
pub(super) fn list<'a>(names: impl IntoIterator<Item = &'a str>) -> String {
    let mut names = Vec::from_iter(names);
    names.sort_unstable();
    match names.split_last() {
        Some((last, others)) if !others.is_empty() => format!("{} and {last}", others.join(", ")),
        _ => names.concat(),
    }
}

/// Returns a headline, and the other lines indented below it.
fn describe(first: &Finding, below: &[&Finding]) -> String {
    let Problem { severity, since, text, evidence, advice, .. } = &first.problem;
    let (headline, mut lines) = match text.split_once(": ") {
        Some((title, details)) if text.chars().count() > HEADLINE_CHARS_MAX => {
            (format!("{title}:"), vec![details.to_owned()])
        }
        _ => (text.clone(), Vec::new()),
    };
    lines.extend(evidence.iter().cloned());
    if !first.affected.is_empty() {
        let members = list(first.affected.iter().map(String::as_str));
        lines.push(format!("Clients of {members} get errors, or wait for seconds."));
    }
    lines.extend(Some(advice.clone()).filter(|advice| !advice.is_empty()));
    let others = below.iter().flat_map(|other| std::iter::once(&other.problem.text).chain(&other.symptoms));
    lines.extend(first.symptoms.iter().chain(others).map(|text| format!("Also: {text}")));
    let members = list(first.members.iter().map(String::as_str));
    lines.push(if since.is_empty() {
        format!("Seen by {members}.")
    } else {
        format!("Seen by {members} since {since}.")
    });
    format!("{:<8} {headline}\n", severity.name())
        + &String::from_iter(lines.iter().map(|line| format!("{:9}{line}\n", "")))
}

/// One cause on several members is one finding.
fn has_same_cause(a: &Problem, b: &Problem) -> bool {
    match a.cause {
        // Each limit and each client needs a command of its own.
        Some(Cause::Limit | Cause::Client) => a.advice == b.advice && a.about.owner == b.about.owner,
        Some(_) => a.cause == b.cause && a.about.owner == b.about.owner,
        None => a.advice == b.advice && a.id == b.id,
    }
}

/// Returns whether a finding usually comes with `first`, and ends with it.
fn comes_with(Finding { problem, below, .. }: &Finding, first: &Problem) -> bool {
    let is_broken_link = is_one_of(first, &[&LINK_BROKEN, &URL_UNREACHABLE]);
    let causes_delays = first.cause.is_some() || first.is(&NO_QUORUM) || is_broken_link;
    match problem.cause {
        Some(Cause::Client) => false,
        Some(Cause::Cores) => causes_delays && !is_broken_link,
        Some(cause) => causes_delays && cause >= Cause::Member,
        None => below.iter().any(|below| match below {
            Below::Itself => first.id == problem.id,
            Below::Kind(kind) => first.is(kind),
            Below::Slowness => first.cause.is_some(),
            Below::Delays => causes_delays,
        }),
    }
}
