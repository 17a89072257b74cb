//! What this member knows about the others, from their reports and from its connections to them.

use std::time::{Duration, Instant};

use actd_client::admin::links::Link;
use actd_control::guard;
use actd_store::cluster::Member;

use super::LocalMember;

/// If raft is overloaded, it does not respond within this time.
const INSPECT_TIMEOUT: Duration = Duration::from_millis(500);

/// Returns what is needed to choose a successor. The fields about this member's disk are left out.
pub(crate) async fn observe(local: &LocalMember) -> guard::Observation {
    let raft = local.raft_status.read();
    let mut progress = Vec::new();
    if raft.is_leader
        && !raft.is_only_member
        && let Ok(Ok(inspection)) = tokio::time::timeout(INSPECT_TIMEOUT, local.inspect_raft()).await
    {
        progress = inspection.progress;
    }
    let own_id = local.settings.member_id;
    let now = Instant::now();
    let observe = |&Member { id, ref name, is_learner, .. }: &Member| {
        let report = local.member_connections.report(id);
        let connected_since = local.connected_since(id);
        guard::MemberObservation {
            id,
            name: name.clone(),
            is_learner,
            is_connected: id == own_id || connected_since.is_some(),
            connected_for: connected_since.map_or(Duration::ZERO, |since| now - since),
            round_trip: local.member_connections.latency(id).last_round_trip(),
            matched: progress.iter().find(|progress| progress.id == id).map(|progress| progress.matched),
            is_unheard: id != own_id && progress.iter().any(|progress| progress.id == id && progress.is_unheard),
            needs_snapshot: progress.iter().any(|progress| progress.id == id && progress.needs_snapshot),
            reaches: reached_by(local, id),
            report_age: report.asked_at.map(|at| now - at),
            speed: report.speed,
            obstacle: report.obstacle,
            is_disk_full: report.is_disk_full,
            is_stopping: report.is_stopping,
        }
    };
    let members = local.view.load().members.iter().map(observe).collect();
    guard::Observation {
        own_id,
        leader: raft.leader,
        commit: raft.commit,
        last_index: raft.last_index,
        is_disk_stalled: raft.is_disk_stalled,
        members,
        ..Default::default()
    }
}

/// Returns how many revisions the member `id` had more than this one after the same log entry, if that is known now.
pub(crate) fn revision_difference(local: &LocalMember, id: u64) -> Option<i32> {
    // Any process at the URL answers probes. Only an open stream shows that it belongs to this cluster.
    local.member_connections.signs_of_life(id)?;
    local.view.revisions.difference(&local.member_connections.report(id).revisions)
}

/// Returns the links of a member, which can be this one. `None` if it reports none, or has not answered its last probe.
pub(crate) fn links_of(local: &LocalMember, id: u64) -> Option<Vec<Link>> {
    let connections = &local.member_connections;
    if id == local.settings.member_id {
        return Some(connections.links());
    }
    let has_answered_probe = connections.latency(id).clock.is_some();
    if has_answered_probe { connections.report(id).links } else { None }
}

/// Returns the members to which the member `id` has a link that works in both directions.
pub(crate) fn reached_by(local: &LocalMember, id: u64) -> Option<Vec<u64>> {
    let working = links_of(local, id)?.into_iter().filter(Link::works);
    Some(working.filter_map(|link| u64::from_str_radix(&link.peer, 16).ok()).collect())
}
