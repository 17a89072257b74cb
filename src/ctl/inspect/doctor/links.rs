//! Puts the links that the members report together, so that one fault of the network is one finding.
//!
//! Only links between members that run count. The member with most broken links is the likely place of a fault, so all
//! of them become one finding. This repeats with the links that are left.

use actd_client::admin::{
    MemberStatus,
    links::{Link, LinkCause, LinkFault},
    problems::{LINK_BROKEN, MEMBER_AWAY, NO_QUORUM, PEERS_REFUSED, Problem, ProblemKind, URL_UNREACHABLE},
};

use super::{
    findings::{Findings, is_one_of, list},
    name_of,
};
use crate::table;

/// With these problems, a member says that a link has been broken for some time although its peer runs.
static CONFIRMED: [&ProblemKind; 3] = [&LINK_BROKEN, &URL_UNREACHABLE, &PEERS_REFUSED];

/// The connections of one member to the peer URL of another one fail.
struct Broken<'a> {
    from: &'a MemberStatus,
    to: &'a MemberStatus,
    fault: LinkFault,
}

impl<'a> Broken<'a> {
    fn find(from: &'a MemberStatus, to: &'a MemberStatus) -> Option<Self> {
        Some(Self { from, to, fault: direction(from, to)?.err()? })
    }

    fn other_end(&self, end: &MemberStatus) -> Option<&'a MemberStatus> {
        [(self.from, self.to), (self.to, self.from)]
            .into_iter()
            .find(|(one, _)| one.id == end.id)
            .map(|(_, other)| other)
    }

    /// Links are also down for a moment while a member starts, and a report can be a second old. So one of the two ends
    /// must have noticed a problem.
    fn is_certain(&self) -> bool {
        let is_reported = |kinds| [self.from, self.to].iter().any(|end| reports(end, kinds));
        match self.fault.cause {
            // Copies and other clusters have problems of their own.
            LinkCause::OtherProcess => false,
            LinkCause::TimedOut => is_reported(&CONFIRMED[..]) || is_reported(&[&MEMBER_AWAY, &NO_QUORUM]),
            _ => is_reported(&CONFIRMED[..]),
        }
    }
}

fn reports(member: &MemberStatus, kinds: &[&ProblemKind]) -> bool {
    member.problems.iter().any(|problem| is_one_of(problem, kinds))
}

fn link<'a>(member: &'a MemberStatus, peer: &MemberStatus) -> Option<&'a Link> {
    member.links.iter().find(|link| link.peer == peer.id)
}

/// Returns whether the connections from one member to another work. `None` if neither has reported that.
fn direction(from: &MemberStatus, to: &MemberStatus) -> Option<Result<(), LinkFault>> {
    let fault = match link(from, to) {
        Some(dialled) => &dialled.outgoing,
        None => &link(to, from)?.incoming,
    };
    let Some(fault) = fault else { return Some(Ok(())) };
    // A port that refuses a certificate may just close the connection. Then only that side knows why.
    let is_unclear = [LinkCause::Other, LinkCause::NotConnected].contains(&fault.cause);
    Some(Err(match to.problems.iter().find(|problem| problem.is(&PEERS_REFUSED)) {
        Some(refusal) if is_unclear => {
            LinkFault::new(LinkCause::Certificate, format!("{} says: {}", name_of(to), refusal.details()))
        }
        _ => fault.clone(),
    }))
}

/// Returns whether a member has answered, or is known to run behind a broken link.
pub(super) fn runs(member: &MemberStatus, members: &[MemberStatus]) -> bool {
    let has_broken_link =
        |other: &MemberStatus| reports(other, &CONFIRMED) && link(other, member).is_some_and(|link| !link.works());
    let sees_it_run = |other: &MemberStatus| link(other, member).is_some_and(Link::shows_running_peer);
    member.answers || members.iter().any(has_broken_link) && members.iter().any(sees_it_run)
}

/// Replaces what single members say about their links by one finding for each fault.
pub(super) fn merge<'a>(members: &'a [MemberStatus], found: &mut Findings) {
    let running = Vec::from_iter(members.iter().filter(|member| runs(member, members)));
    let pairs = running.iter().flat_map(|from| running.iter().map(move |to| (*from, *to)));
    let broken = pairs.filter_map(|(from, to)| Broken::find(from, to));
    // If one direction is certainly broken, a fault of the other one is no accident either.
    let reverse = |link: &Broken<'a>| Broken::find(link.to, link.from);
    let mut broken =
        Vec::from_iter(broken.filter(|link| link.is_certain() || reverse(link).is_some_and(|link| link.is_certain())));
    if broken.is_empty() {
        return;
    }
    found.remove(&CONFIRMED);
    found.remove(&[&MEMBER_AWAY]);
    loop {
        let links_of = |member: &MemberStatus| broken.iter().filter(|link| link.other_end(member).is_some()).count();
        let Some(center) = running.iter().max_by_key(|member| links_of(member)) else { return };
        let group = Vec::from_iter(broken.extract_if(.., |link| link.other_end(center).is_some()));
        let Some(problem) = describe(center, &group, running.len()) else { return };
        for end in group.iter().flat_map(|link| [link.from, link.to]) {
            found.add(name_of(end), problem.clone());
        }
    }
}

/// Describes the broken links of `center`, if there are any.
fn describe(center: &MemberStatus, group: &[Broken<'_>], running_members: usize) -> Option<Problem> {
    let fault = LinkFault::clearest(group.iter().map(|link| &link.fault))?;
    let mut others = Vec::from_iter(group.iter().filter_map(|link| link.other_end(center)).map(name_of));
    others.sort_unstable();
    others.dedup();
    let problems = group.iter().flat_map(|link| link.from.problems.iter().chain(&link.to.problems));
    let since = problems.filter(|problem| is_one_of(problem, &CONFIRMED)).map(|problem| problem.since.clone()).min();
    let since = since.unwrap_or_default();

    let name = name_of(center);
    let only_incoming = group.iter().all(|link| link.to.id == center.id);
    let only_outgoing = group.iter().all(|link| link.from.id == center.id);
    if only_incoming && others.len() + 1 == running_members && !fault.cause.needs_running_peer() {
        let details = format!("no member can reach {name} at {} ({fault})", center.peer_urls.join(" and "));
        return Some(Problem::new(&URL_UNREACHABLE, since, &details));
    }
    let which = match others[..] {
        _ if only_incoming => format!("from {} to {name}", list(others)),
        _ if only_outgoing => format!("from {name} to {}", list(others)),
        [other] => format!("between {}", list([name, other])),
        _ => format!("between {name} and each of {}", list(others)),
    };
    let problem = Problem::new(&LINK_BROKEN, since, &format!("connections {which} fail ({fault})"));
    Some(Problem { advice: fault.cause.advice().to_owned(), ..problem })
}

/// Returns the table of who reaches whom.
pub(super) fn table(members: &[MemberStatus]) -> String {
    let mut members = Vec::from_iter(members);
    members.sort_by_key(|member| name_of(member));
    let cell = |from: &MemberStatus, to: &MemberStatus| match direction(from, to) {
        _ if from.id == to.id => "",
        Some(Ok(())) => "ok",
        Some(Err(fault)) => fault.cause.name(),
        None => "unknown",
    };
    let row = |from: &&MemberStatus| {
        let cells = members.iter().map(|to| cell(from, to));
        [name_of(from)].into_iter().chain(cells).map(str::to_owned).collect()
    };
    let columns = members.iter().map(|to| format!("to {}", name_of(to)));
    let headings = Vec::from_iter(["from".to_owned()].into_iter().chain(columns));
    table::render_with_exact_headings(&headings, &Vec::from_iter(members.iter().map(row)))
}
