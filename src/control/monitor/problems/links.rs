//! Tells a broken link from a member that is down. Each member judges only its own links; `actdctl doctor` puts them
//! together.
//!
//! A link is broken if it does not work although the other member runs. The evidence for that is the kind of the fault,
//! a stream on which it is heard, or the report of a third member. The guard decides whether the leader hands over.

use std::{collections::BTreeMap, time::Duration};

use actd_client::admin::links::{Link, LinkCause, LinkFault};

use super::{MemberObservation, Observation};

/// When a member has crashed or is frozen, the reports of the others can still call it reachable for almost this time.
const OLD_REPORTS_TIME: Duration = Duration::from_secs(7);

#[derive(Default)]
pub(super) struct Links {
    /// For each member, the uptime since which it seems to run although its link does not work.
    suspected_since: BTreeMap<u64, Duration>,
}

pub(super) struct Broken<'a> {
    pub member: &'a MemberObservation,
    pub fault: &'a LinkFault,
    link: &'a Link,
}

impl Links {
    pub(super) fn update<'a>(&mut self, now: &'a Observation) -> Vec<Broken<'a>> {
        let known = std::mem::take(&mut self.suspected_since);
        let mut broken = Vec::new();
        for member in &now.members {
            let Some(link) = &member.link else { continue };
            let Some(fault) = LinkFault::clearest(link.faults()) else { continue };
            let is_reached_by_others =
                now.members.iter().flat_map(|other| other.reaches.iter().flatten()).any(|id| *id == member.id);
            // Copies and other clusters have problems of their own.
            if fault.cause == LinkCause::OtherProcess || !(link.shows_running_peer() || is_reached_by_others) {
                continue;
            }
            let since = known.get(&member.id).copied().unwrap_or(now.uptime);
            self.suspected_since.insert(member.id, since);
            let is_confirmed = now.uptime - since >= OLD_REPORTS_TIME && !has_wrong_url(now, member);
            if is_confirmed || fault.cause.needs_running_peer() {
                broken.push(Broken { member, fault, link });
            }
        }
        broken
    }
}

/// Returns whether one end of the link to `member` is not at its peer URL, which is reported instead.
fn has_wrong_url(now: &Observation, member: &MemberObservation) -> bool {
    now.members.iter().any(|end| [member.id, now.own_id].contains(&end.id) && end.address_fault.is_some())
}

impl Broken<'_> {
    pub(super) fn describe(&self, own_name: &str) -> String {
        let Self { member: MemberObservation { name, .. }, fault, link } = self;
        match (&link.outgoing, &link.incoming) {
            (Some(_), None) => format!("connections from {own_name} to {name} fail ({fault})"),
            (None, Some(_)) => format!("connections from {name} to {own_name} fail ({fault})"),
            _ => format!("connections between {own_name} and {name} fail ({fault})"),
        }
    }
}

impl MemberObservation {
    /// Returns the link to this member as operators see it. A silent stream counts as timed out before it is closed.
    pub(crate) fn shown_link(&self) -> Option<Link> {
        let mut link = self.link.clone()?;
        if self.is_silent() {
            link.outgoing.get_or_insert(LinkFault::new(LinkCause::TimedOut, String::new()));
        }
        Some(link)
    }
}
