//! Finds the problems of the cluster's members: those that are away, that differ from this one, or that were replaced.

use std::time::Duration;

use actd_client::admin::{
    links::LinkFault,
    problems as kinds,
    problems::{Details, PROBLEM_KINDS},
};
use actd_replica::peer::AddressFault;

use super::Detector;
use crate::monitor::problems::{Found, MemberObservation, Observation, links::Broken};

/// A replacement is reported for this time.
const REPLACEMENT_AGE_MAX: Duration = Duration::from_secs(24 * 3600);

impl Detector {
    pub(super) fn report_broken_links(&mut self, now: &Observation, broken_links: &[Broken<'_>], found: &mut Found) {
        let faults = broken_links.iter().map(|link| link.fault);
        let Some(clearest) = LinkFault::clearest(faults) else { return };
        self.advice.insert(kinds::LINK_BROKEN.id, clearest.cause.advice().to_owned());
        for link in broken_links {
            let text = link.describe(now.own_name());
            found.add(&kinds::LINK_BROKEN, Details::new(text).member(&link.member.name));
        }
    }

    /// Finds members that have come to another revision with the same log entries. It is unknown which side is right.
    pub(super) fn find_different_revisions(&mut self, now: &Observation, found: &mut Found) {
        // The map is built again, so that it forgets removed members.
        let last_differences = std::mem::take(&mut self.revision_differences);
        let own_name = now.own_name();
        let mut different = Vec::new();
        for member in &now.members {
            // The difference is not known at each observation. The problem must not end in between.
            let last_difference = last_differences.get(&member.id).copied();
            let Some(difference) = member.revision_difference.or(last_difference) else { continue };
            self.revision_differences.insert(member.id, difference);
            if difference == 0 {
                continue;
            }
            let name = &member.name;
            let revisions = difference.unsigned_abs();
            let text = if difference > 0 {
                format!("{name} is {revisions} ahead of {own_name}")
            } else {
                format!("{name} is {revisions} behind {own_name}")
            };
            different.push(Details::new(text).member(name));
        }
        found.add_list(&kinds::DIFFERENT_REVISIONS, different);
    }
}

/// Finds members that are not connected or report problems.
pub(super) fn find_member_problems(now: &Observation, broken_links: &[Broken<'_>], found: &mut Found) {
    let reached_voters = now.voters().filter(|voter| !voter.is_away()).count();
    let is_voter = now.voters().any(|voter| voter.id == now.own_id && !voter.is_away());
    if is_voter && reached_voters < now.quorum() {
        // This explains the missing leader and names the missing voters, so they are not reported again.
        found.add(&kinds::NO_QUORUM, describe_lost_quorum(now, now.quorum() - reached_voters));
    } else {
        if now.leader == 0 && !now.members.is_empty() && now.lost_by_cluster.is_none() {
            found.add(&kinds::NO_LEADER, String::new());
        }
        let spare_voters = reached_voters.saturating_sub(now.quorum());
        find_away_members(now, broken_links, spare_voters, found);
    }
    if let Some(first_lost) = now.lost_by_cluster {
        found.add(&kinds::ENTRIES_LOST, format!("{} has entries {first_lost} to {}", now.own_name(), now.commit));
    }
    find_wrong_addresses(now, broken_links, found);
    find_full_disks(now, found);
    find_reported_problems(now, found);
    find_different_backup_settings(now, found);
    find_different_releases(now, found);
}

/// `needed` is the number of voters that the quorum lacks.
fn describe_lost_quorum(now: &Observation, needed: usize) -> Details {
    let away_voters = now.voters().filter(|voter| voter.is_away());
    let names = sorted_names(away_voters);
    let listed_names = names.join(" and ");
    let text = if names.len() == 1 {
        format!("{listed_names} cannot be reached, and must come back")
    } else {
        format!("{listed_names} cannot be reached, and {needed} of them must come back")
    };
    Details::of_members(text, names)
}

/// `spare_voters` is the number of reachable voters that the quorum does not need.
fn find_away_members(now: &Observation, broken_links: &[Broken<'_>], spare_voters: usize, found: &mut Found) {
    let mut joining = Vec::new();
    let mut away = Vec::new();
    for member in &now.members {
        // A member that runs is not reported as away. Its link or its address is the problem.
        let is_known_to_run = has_broken_link(member, broken_links) || member.address_fault.is_some();
        if !member.is_away() || is_known_to_run {
            continue;
        }
        if member.is_learner && !member.has_started {
            joining.push(member);
        } else {
            away.push(member);
        }
    }
    if !joining.is_empty() {
        found.add(&kinds::MEMBER_JOINS, list_members(joining));
    }
    if !away.is_empty() {
        let names = sorted_names(away);
        let listed_names = names.join(" and ");
        let text = if spare_voters == 0 {
            format!("{listed_names} cannot be reached; if another voter fails, all writes fail")
        } else {
            format!("{listed_names} cannot be reached; {spare_voters} more can fail safely")
        };
        found.add(&kinds::MEMBER_AWAY, Details::of_members(text, names));
    }
}

/// Finds members that run, but whose peer URLs do not lead to their process.
fn find_wrong_addresses(now: &Observation, broken_links: &[Broken<'_>], found: &mut Found) {
    let mut elsewhere = Vec::new();
    let mut unreachable = Vec::new();
    for member in &now.members {
        let Some(fault) = member.address_fault else { continue };
        let name = &member.name;
        let urls = member.peer_urls.join(" and ");
        match fault {
            AddressFault::OtherProcess => {
                elsewhere.push(Details::new(format!("{name} is not at {urls}")).member(name));
            }
            // A member also gets no answer from itself if its certificate is wrong.
            AddressFault::NoAnswer if has_broken_link(member, broken_links) => {}
            AddressFault::NoAnswer => {
                unreachable.push(Details::new(format!("no member can reach {name} at {urls}")).member(name));
            }
        }
    }
    found.add_list(&kinds::WRONG_ADDRESS, elsewhere);
    found.add_list(&kinds::URL_UNREACHABLE, unreachable);
}

/// Finds other members whose disk is full.
fn find_full_disks(now: &Observation, found: &mut Found) {
    let full: Vec<_> = now.members.iter().filter(|member| member.is_disk_full && member.id != now.own_id).collect();
    if full.is_empty() {
        return;
    }
    let kind = if now.lacks_space_quorum { &kinds::DISKS_FULL } else { &kinds::MEMBER_DISK_FULL };
    found.add(kind, list_members(full));
}

/// Finds the worst problem that each other member reports about itself.
fn find_reported_problems(now: &Observation, found: &mut Found) {
    let mut reported = Vec::new();
    for member in now.members.iter().filter(|member| member.is_connected) {
        let Some(worst) = PROBLEM_KINDS.iter().find(|kind| member.reports(kind)) else { continue };
        let name = &member.name;
        reported.push(Details::new(format!("{name}: {}", worst.title)).member(name).subject(worst.id));
    }
    found.add_list(&kinds::MEMBER_TROUBLE, reported);
}

fn find_different_backup_settings(now: &Observation, found: &mut Found) {
    let mut different = Vec::new();
    for member in now.members.iter().filter(|member| member.is_connected) {
        let Some(difference) = member.backup_difference else { continue };
        let name = &member.name;
        // For example: "b has no --backup-url".
        different.push(Details::new(format!("{name} {difference}")).member(name));
    }
    found.add_list(&kinds::BACKUP_SETTINGS_DIFFER, different);
}

fn find_different_releases(now: &Observation, found: &mut Found) {
    let mut releases = now.members.iter().filter_map(|member| member.release.as_ref());
    let Some(first_release) = releases.next() else { return };
    if releases.all(|release| release == first_release) {
        return;
    }
    let mut texts = Vec::new();
    for member in &now.members {
        if let Some(release) = &member.release {
            texts.push(format!("{} runs {release}", member.name));
        }
    }
    found.add(&kinds::DIFFERENT_RELEASES, texts.join(", "));
}

/// Finds replacements that are recent, incomplete or impossible.
pub(super) fn find_replacement_problems(now: &Observation, found: &mut Found) {
    if now.missing_voters > 0 {
        let voters = now.voters().count();
        let wanted_voters = voters + now.missing_voters;
        found.add(&kinds::VOTER_MISSING, format!("{voters} of {wanted_voters} are left"));
    }

    find_recent_replacements(now, found);

    let Some(leader) = now.member(now.leader) else { return };
    let leader_runs_etcd = leader.is_connected && leader.release.is_none();
    let has_standby = now.members.iter().any(|member| member.is_standby);
    if leader_runs_etcd && has_standby {
        found.add(&kinds::LEADER_RUNS_ETCD, Details::new(leader.name.clone()).member(&leader.name));
    }
}

fn find_recent_replacements(now: &Observation, found: &mut Found) {
    let mut recent = Vec::new();
    for replacement in &now.replacements {
        let age_seconds = now.unix_time.as_secs().saturating_sub(replacement.unix_secs);
        if age_seconds < REPLACEMENT_AGE_MAX.as_secs() {
            recent.push(replacement);
        }
    }
    recent.sort_by_key(|replacement| (replacement.unix_secs, &replacement.name));

    let mut replaced = Vec::new();
    for replacement in recent {
        let name = &replacement.name;
        let reason = &replacement.reason;
        let is_back = now.members.iter().any(|member| member.name == *name && !member.is_away());
        // For example: "b was gone for 600 s and is back".
        let text = if is_back { format!("{name} {reason} and is back") } else { format!("{name} {reason}") };
        replaced.push(Details::new(text).member(name));
    }
    found.add_list(&kinds::MEMBER_REPLACED, replaced);
}

fn has_broken_link(member: &MemberObservation, broken_links: &[Broken<'_>]) -> bool {
    broken_links.iter().any(|link| link.member.id == member.id)
}

/// Returns details that only name the members: `a and b`.
fn list_members(members: Vec<&MemberObservation>) -> Details {
    let names = sorted_names(members);
    Details::of_members(names.join(" and "), names)
}

fn sorted_names<'a>(members: impl IntoIterator<Item = &'a MemberObservation>) -> Vec<&'a str> {
    let mut names: Vec<_> = members.into_iter().map(|member| member.name.as_str()).collect();
    names.sort_unstable();
    names
}
