//! Reads facts from the sentences of older releases, and of the incidents that they have stored. These have no fields for them.
//!
//! The texts here are those of the old releases. They must stay when the current ones are reworded.

use super::{
    DataFault, MemberStatus,
    problems::{
        About, HEAVY_READS, LEASES, MEMBER_TROUBLE, POSSIBLE_LEAK, PREFIX_FULL, PROBLEM_KINDS, Problem, STORE_FILLS,
        STORE_FULL, WATCHERS_BEHIND,
    },
};

/// Fills in the fields that an old member has not sent.
pub fn complete(members: &mut [MemberStatus]) {
    let names = Vec::from_iter(members.iter().map(|member| member.name.clone()).filter(|name| !name.is_empty()));
    for member in members {
        member.data_fault = member.data_fault.or_else(|| data_fault_in(member.error.as_ref()?));
        for fault in member.links.iter_mut().filter_map(|link| link.outgoing.as_mut()) {
            fault.is_remote |= fault.reason.contains("remote error");
        }
        for problem in member.problems.iter_mut().filter(|problem| problem.has_more_for_root.is_none()) {
            problem.has_more_for_root = Some(omits_prefix(problem));
            problem.set_about(about(problem, &names));
        }
    }
}

/// Returns whether this is the response of a member that is starting or waiting.
pub fn is_not_serving(response: &str) -> bool {
    response.contains("the member does not serve clients yet")
}

/// Returns whether a member of a release up to 0.3.0 has refused a join with this response, because it lacked a certificate.
pub fn needs_certificate(response: &str) -> bool {
    response.starts_with("authentication is enabled, but the new member has shown no certificate;")
}

/// Returns the part of an incident's text that tells the old value of a setting.
pub fn old_value_in(text: &str) -> Option<&str> {
    text[text.find(" (was ")?..].split_inclusive(')').next()
}

fn data_fault_in(error: &str) -> Option<DataFault> {
    let (_url, data) = error.split_once(": the member has ")?;
    Some(if data == "no data yet" { DataFault::Missing } else { DataFault::OfOtherCluster })
}

fn omits_prefix(problem: &Problem) -> bool {
    let about_keys = [&STORE_FULL, &STORE_FILLS, &PREFIX_FULL, &HEAVY_READS, &WATCHERS_BEHIND, &POSSIBLE_LEAK];
    about_keys.iter().any(|kind| problem.is(kind)) && !problem.text.contains(" below ")
        || problem.text.contains("a prefix has reached")
}

fn about(problem: &Problem, member_names: &[String]) -> Vec<About> {
    let of_member = |name: &str| About { member: Some(name.to_owned()), ..About::default() };
    let of_report = |text: &str| {
        let (name, title) = text.split_once(": ")?;
        let kind = PROBLEM_KINDS.iter().find(|kind| kind.title == title)?;
        Some(About { subject: Some(kind.id.to_owned()), ..of_member(name) })
    };
    let of_leak = |text: &str| About {
        subject: text.contains(" leases, ").then(|| LEASES.to_owned()),
        owner: text.split(", ").find_map(|part| part.strip_prefix("mostly of ")).map(str::to_owned),
        ..About::default()
    };
    if problem.is(&MEMBER_TROUBLE) {
        problem.details().split(", ").filter_map(of_report).collect()
    } else if problem.is(&POSSIBLE_LEAK) {
        problem.details().split("; ").map(of_leak).collect()
    } else {
        let is_named = |name: &&String| problem.details().split([' ', ',', ';']).any(|word| word == *name);
        member_names.iter().filter(is_named).map(|name| of_member(name)).collect()
    }
}
