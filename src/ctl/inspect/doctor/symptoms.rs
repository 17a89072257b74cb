//! Says whose clients are affected, and joins this with the finding that explains it. A symptom without one stays a
//! finding of its own.

use std::collections::BTreeSet;

use actd_client::admin::{
    MemberStatus,
    problems::{
        Cause, LINK_BROKEN, NO_LEADER, NO_QUORUM, OVERLOADED, Problem, ProblemKind, REQUESTS_FAIL, Severity,
        URL_UNREACHABLE, WRITES_PAUSED,
    },
};

use super::{
    findings::{Finding, Findings, list},
    is_quorum,
    kinds::NOT_READY,
    links, name_of,
};

/// A member with one of these problems serves no client. That says nothing about the other members.
static CUT_OFF: [&ProblemKind; 2] = [&NO_QUORUM, &NO_LEADER];
static LINKS: [&ProblemKind; 2] = [&LINK_BROKEN, &URL_UNREACHABLE];

pub(super) const CUT_OFF_ADVICE: &str = "The other members have a quorum, so do not run `actdctl recover`. Check the network and the \
                              peer certificate of this member. Its log says why its connections fail.";

pub(super) fn add(members: &[MemberStatus], found: &mut Findings) {
    explain_cut_off_members(members, found);
    add_rejected_calls(members, found);
    add_failed_requests(members, found);
    add_unready_voters(members, found);
    for Finding { problem, affected, .. } in &mut found.all {
        if !affected.is_empty() {
            problem.severity = Severity::Critical;
        }
    }
}

fn explain_cut_off_members(members: &[MemberStatus], found: &mut Findings) {
    if !is_quorum(members, |member| links::runs(member, members)) {
        return;
    }
    let cut_off = BTreeSet::from_iter(found.of_kinds(&CUT_OFF).flat_map(|finding| finding.members.clone()));
    let is_cut_off = |member: &MemberStatus| cut_off.contains(name_of(member));
    for name in members.iter().filter(|member| is_cut_off(member)).map(name_of) {
        let Some(link) = found.of_kinds(&LINKS).find(|link| link.members.contains(name)) else { continue };
        link.affected.insert(name.to_owned());
        found.of_kinds(&CUT_OFF).for_each(|finding| _ = finding.members.remove(name));
    }
    found.all.retain(|finding| !finding.members.is_empty());
    if is_quorum(members, |member| member.answers && !is_cut_off(member)) {
        for finding in found.of_kinds(&CUT_OFF) {
            finding.affected = finding.members.clone();
            finding.problem.advice = CUT_OFF_ADVICE.to_owned();
        }
    }
}

/// Returns the finding that explains best why requests through the member `name` fail.
fn cause_for<'a>(name: &str, found: &'a mut Findings) -> Option<&'a mut Finding> {
    let rank = |Finding { members, problem, affected, .. }: &Finding| {
        let is_here = members.contains(name);
        if problem.ended.is_some() {
            return None;
        }
        let from_best_to_worst = [
            affected.contains(name),
            problem.severity == Severity::Critical && (is_here || members.contains("all")),
            // All members apply these writes.
            problem.cause == Some(Cause::Writer),
            is_here && problem.is(&LINK_BROKEN),
            is_here && (problem.is(&WRITES_PAUSED) || problem.cause.is_some_and(|cause| cause < Cause::Client)),
        ];
        from_best_to_worst.iter().position(|fits| *fits)
    };
    found.all.iter_mut().filter(|finding| rank(finding).is_some()).min_by_key(|finding| rank(finding))
}

/// Load shedding says only that calls wait too long. The finding on the same member says what they wait for.
fn add_rejected_calls(members: &[MemberStatus], found: &mut Findings) {
    for member in members {
        let Some(shedding) = member.problems.iter().find(|problem| problem.is(&OVERLOADED)) else { continue };
        let name = name_of(member);
        let explains = |Finding { members, problem, .. }: &&mut Finding| {
            members.contains(name) && problem.ended.is_none() && problem.cause.is_some_and(|it| it != Cause::Client)
        };
        let Some(cause) = found.all.iter_mut().filter(explains).min_by_key(|it| it.problem.rank()) else { continue };
        cause.affected.insert(name.to_owned());
        cause.symptoms.push(shedding.text.clone());
        found.all.retain(|finding| !finding.problem.is(&OVERLOADED) || !finding.members.contains(name));
    }
}

fn add_failed_requests(members: &[MemberStatus], found: &mut Findings) {
    found.remove(&[&REQUESTS_FAIL]);
    let mut unexplained = Vec::new();
    for member in members {
        let Some(failure) = member.problems.iter().find(|problem| problem.is(&REQUESTS_FAIL)) else { continue };
        match cause_for(name_of(member), found) {
            Some(cause) => {
                cause.affected.insert(name_of(member).to_owned());
                cause.symptoms.push(failure.text.clone());
            }
            None => unexplained.push((name_of(member), failure)),
        }
    }
    let Some(since) = unexplained.iter().map(|(_, failure)| failure.since.clone()).min() else { return };
    let details = Vec::from_iter(unexplained.iter().map(|(_, failure)| failure.details()));
    let affected = BTreeSet::from_iter(unexplained.iter().map(|(name, _)| (*name).to_owned()));
    let problem = Problem::new(&REQUESTS_FAIL, since, &details.join("; "));
    found.all.push(Finding {
        members: affected.clone(),
        problem,
        affected,
        symptoms: Vec::new(),
        below: REQUESTS_FAIL.below,
    });
}

/// A voter is also not ready for a moment after its start, so this is critical only with a broken link, or on most
/// voters.
fn add_unready_voters(members: &[MemberStatus], found: &mut Findings) {
    let mut unexplained = Vec::new();
    for member in members.iter().filter(|member| member.is_voter()) {
        let (name, Some(reason)) = (name_of(member), &member.not_ready_reason) else { continue };
        let details = format!("{name} ({reason})");
        match cause_for(name, found) {
            Some(cause) if cause.affected.contains(name) || cause.problem.severity == Severity::Critical => {}
            Some(cause) if cause.problem.is(&LINK_BROKEN) => _ = cause.affected.insert(name.to_owned()),
            Some(cause) => cause.symptoms.push(format!("{}: {details}", NOT_READY.title)),
            None => unexplained.push((name, details)),
        }
    }
    let details = list(unexplained.iter().map(|(_, details)| details.as_str()));
    unexplained.iter().for_each(|(name, _)| found.add_own(name, &NOT_READY, &details));
    if is_quorum(members, |member| member.not_ready_reason.is_some()) {
        found.of_kinds(&[&NOT_READY]).for_each(|finding| finding.affected = finding.members.clone());
    }
}
