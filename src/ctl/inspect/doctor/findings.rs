//! The list of findings, and its text.

use std::collections::BTreeSet;

use actd_client::admin::problems::{
    Below, Cause, LINK_BROKEN, NO_QUORUM, Problem, ProblemKind, Severity, URL_UNREACHABLE,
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
        let mut blocks: Vec<(&Finding, String)> = Vec::new();
        for finding @ Finding { members, problem, symptoms, .. } in sorted {
            let Problem { severity, since, text, effect, advice, .. } = problem;
            let symptoms = String::from_iter(symptoms.iter().map(|text| format!("  also:    {text}\n")));
            // Of several causes, prefer the one on the member that this problem is about.
            let is_about = |seen_by: &BTreeSet<String>| {
                let named = problem.all_about().filter_map(|about| about.member.as_ref());
                members.iter().chain(named).any(|name| seen_by.contains(name))
            };
            let related = blocks
                .iter_mut()
                .filter(|(first, _)| comes_with(finding, &first.problem) || has_same_advice(problem, &first.problem));
            if let Some((_, block)) = related.min_by_key(|(first, _)| !is_about(&first.members)) {
                *block += &format!("  also:    {text}\n{symptoms}");
                continue;
            }
            let since = if since.is_empty() { String::new() } else { format!(" (since {since})") };
            let members = members.iter().map(String::as_str).collect::<Vec<_>>().join(", ");
            let details = format!("  seen by: {members}\n  effect:  {effect}\n  to do:   {advice}\n");
            blocks.push((finding, format!("{}: {text}{since}\n{details}{symptoms}", severity.name())));
        }
        blocks.into_iter().map(|(_, block)| block).collect()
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

fn has_same_advice(a: &Problem, b: &Problem) -> bool {
    a.advice == b.advice && (a.id == b.id || a.cause.is_some() && a.cause == b.cause)
}

/// Returns whether a finding usually comes with `first`, and ends with it.
fn comes_with(Finding { problem, below, .. }: &Finding, first: &Problem) -> bool {
    let is_broken_link = is_one_of(first, &[&LINK_BROKEN, &URL_UNREACHABLE]);
    let causes_delays = first.cause.is_some() || first.is(&NO_QUORUM) || is_broken_link;
    match problem.cause {
        // A client can spread its writes over all members.
        Some(Cause::Writer) => first.cause == problem.cause,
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
