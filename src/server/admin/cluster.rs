//! The endpoint `/cluster`: the state and the problems of all members side by side. This member asks the others through
//! their peer ports. Like `/metrics`, it contains operational data only, so it needs no login.

use std::time::{Duration, Instant};

use actd_client::admin::{ClusterStatus, DataFault, MemberStatus};
use actd_control::accounts::owners;
use actd_kit::{
    logs::secrets::hide_in_urls,
    web::{self, Response},
};
use actd_replica::peer::client;
use actd_store::cluster::{
    Member,
    ids::hex,
    version::{ACTD_VERSION, ETCD_VERSION},
};
use futures_util::future::join_all;

use super::State;
use crate::node::{Node, other_members};

/// The response is cached for this time, so that more clients do not cause more requests between members.
const RESPONSE_AGE_MAX: Duration = Duration::from_secs(1);
/// Timeout of the request to another member. The tools promise an answer within two seconds.
const MEMBER_TIMEOUT: Duration = Duration::from_secs(1);
/// The status of a member has this number of prefixes, those with the highest cost.
const PREFIXES_MAX: usize = 30;

/// A response of `/cluster`.
pub(super) struct CachedClusterStatus {
    time: Instant,
    /// The members to which this one had a link when it asked them.
    reached: Vec<u64>,
    members: Vec<MemberStatus>,
}

/// Returns the state of this member.
pub(crate) fn own_status(node: &Node) -> MemberStatus {
    let (settings, view) = (node.local.settings(), node.local.view().load());
    let (own, raft) = (view.members.get(settings.member_id), node.local.raft_status().read());
    let (health, metrics) = (node.health(), node.local.metrics());
    let unlisted = Member { id: settings.member_id, ..Member::default() };
    let (cost, owners) = owners::load(&node.local.accounts().owners.reports(Instant::now()));
    MemberStatus {
        answers: true,
        version: ETCD_VERSION.to_owned(),
        release: ACTD_VERSION.to_owned(),
        revision: view.kv.revision,
        store_bytes: view.store_bytes(),
        quota_bytes: settings.quota_bytes,
        disk_free_bytes: node.local.guard_state().disk_free_bytes(),
        disk_sync_p99_seconds: node.recent_p99(&metrics.wal_sync_times.with(&[]), |earlier| &earlier.log_syncs),
        requests_per_second: node.calls_per_second(),
        failed_per_second: node.failed_calls_per_second(),
        read_p99_seconds: node.recent_p99(&metrics.read_times, |earlier| &earlier.read_times),
        write_p99_seconds: node.recent_p99(&metrics.write_times, |earlier| &earlier.write_times),
        connections: node.traffic.connections(),
        problems: health.problems.clone(),
        not_ready_reason: super::health::not_ready_reason(node).map(str::to_owned),
        links: health.links.clone(),
        cost,
        owners,
        prefixes: node.prefix_reports(false).into_iter().take(PREFIXES_MAX).map(|report| report.load).collect(),
        parts: super::actors::ranked_parts(node),
        latencies: health.latencies.clone(),
        stage_history: health.stage_history.0.clone(),
        last_index: raft.durable_index,
        last_term: raft.durable_term,
        cluster_id: hex(settings.cluster_id),
        identity: Some(node.local.peer_client().identity().random).filter(|id| *id != 0).map(hex).unwrap_or_default(),
        ..listed_status(node, own.unwrap_or(&unlisted))
    }
}

/// Returns what this member knows about `member` without asking it.
fn listed_status(node: &Node, member: &Member) -> MemberStatus {
    MemberStatus {
        id: hex(member.id),
        name: member.name.clone(),
        client_urls: member.client_urls.clone(),
        peer_urls: member.peer_urls.iter().map(|url| hide_in_urls(url)).collect(),
        role: role(node, member, node.local.raft_status().read().leader),
        ..MemberStatus::default()
    }
}

pub(super) fn role(node: &Node, member: &Member, leader: u64) -> String {
    let role = if member.id == leader {
        "leader"
    } else if node.local.is_standby(member) {
        "standby"
    } else if member.is_learner {
        "learner"
    } else {
        "follower"
    };
    role.to_owned()
}

/// Handles `/cluster`.
pub(crate) async fn respond(node: &Node, state: &State) -> Response {
    let mut last = state.cluster_status.lock().await;
    // A member that has just stopped must not seem healthy.
    let reached = other_members::reached_by(&node.local, node.local.settings().member_id).unwrap_or_default();
    let mut members = match &*last {
        Some(cached) if cached.time.elapsed() < RESPONSE_AGE_MAX && cached.reached == reached => cached.members.clone(),
        _ => {
            let members = ask_all_members(node).await;
            *last = Some(CachedClusterStatus { time: Instant::now(), reached, members: members.clone() });
            members
        }
    };
    // An answer can be older than the start of authentication, or come from a member that has not learned of it yet.
    for member in &mut members {
        member.prefixes.retain(|load| node.is_public_prefix(&load.prefix));
        member.problems.iter_mut().for_each(|problem| problem.hide_prefixes(|prefix| node.is_public_prefix(prefix)));
    }
    web::ok(
        "application/json",
        serde_json::to_string(&ClusterStatus { members }).expect("the status is valid JSON") + "\n",
    )
}

async fn ask_all_members(node: &Node) -> Vec<MemberStatus> {
    let view = node.local.view().load_full();
    let members = view.members.iter().map(|member| async {
        if member.id == node.local.settings().member_id {
            MemberStatus { is_self: true, ..own_status(node) }
        } else {
            ask_member(node, member).await
        }
    });
    let mut members = join_all(members).await;
    let last_index =
        members.iter().filter(|member| member.role == "leader" && member.answers).map(|m| m.last_index).max();
    for member in members.iter_mut().filter(|member| member.answers && !member.release.is_empty()) {
        member.lag_entries = last_index.map(|last| last.saturating_sub(member.last_index));
    }
    members
}

async fn ask_member(node: &Node, member: &Member) -> MemberStatus {
    let listed = listed_status(node, member);
    let id = &listed.id;
    let ask = |url| async move {
        let status: MemberStatus = node.local.peer_client().status(url, MEMBER_TIMEOUT).await?;
        let reason = "another member has this URL".to_owned();
        if status.id == *id { Ok(status) } else { Err(client::Error::NoValidResponse { url: url.to_owned(), reason }) }
    };
    match client::ask_member(&member.peer_urls, ask).await {
        // A new member knows its role only when it has received the member list.
        Ok(status) if !member.is_started() => MemberStatus { role: listed.role, ..status },
        // The other member may see another leader, for example if it is cut off.
        Ok(status) => status,
        Err(client::Error::Unsupported { .. }) => MemberStatus { answers: true, version: "etcd".to_owned(), ..listed },
        Err(e) => {
            let data_fault = match e {
                client::Error::NoData { .. } => Some(DataFault::Missing),
                client::Error::OtherCluster { .. } => Some(DataFault::OfOtherCluster),
                _ => None,
            };
            MemberStatus { error: Some(e.to_string()), data_fault, ..listed }
        }
    }
}
