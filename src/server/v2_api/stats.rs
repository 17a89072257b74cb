//! `/v2/stats`: counters of the v2 keys, of this member, and of the leader's connections to its followers.

use std::{sync::atomic::Ordering::Relaxed, time::Instant};

use actd_kit::{
    go::GoDuration,
    web::{self, Response},
};
use actd_replica::peer::Latency;
use actd_store::cluster::ids::hex;
use http::{Method, Request, StatusCode};
use serde::Serialize;
use time::{OffsetDateTime, format_description::well_known::Rfc3339};

use super::members::error;
use crate::{api::Handler, node::Node};

pub(crate) fn respond(handler: &Handler, request: &Request<()>, path: &str) -> Response {
    if request.method() != Method::GET {
        return web::method_not_allowed("GET");
    }
    let node = &*handler.node;
    let text = match path {
        "/v2/stats/store" => store_stats(node),
        "/v2/stats/self" => own_stats(node),
        _ if node.local.raft_status().read().is_leader => follower_stats(node),
        _ => return error(StatusCode::FORBIDDEN, "not current leader"),
    };
    web::ok("application/json", text)
}

/// Returns the counters of requests to `/v2/keys`. The fields have the same order as in etcd.
fn store_stats(node: &Node) -> String {
    let (view, local_counts) = (node.local.view().load(), &node.v2.counts);
    let write_counts = view.v2.counts();
    let fields = [
        ("getsSuccess", local_counts.gets.load(Relaxed)),
        ("getsFail", local_counts.gets_failed.load(Relaxed)),
        ("setsSuccess", write_counts.sets),
        ("setsFail", write_counts.sets_failed),
        ("deleteSuccess", write_counts.deletes),
        ("deleteFail", write_counts.deletes_failed),
        ("updateSuccess", write_counts.updates),
        ("updateFail", write_counts.updates_failed),
        ("createSuccess", write_counts.creates),
        ("createFail", write_counts.creates_failed),
        ("compareAndSwapSuccess", write_counts.swaps),
        ("compareAndSwapFail", write_counts.swaps_failed),
        ("compareAndDeleteSuccess", write_counts.compared_deletes),
        ("compareAndDeleteFail", write_counts.compared_deletes_failed),
        ("expireCount", write_counts.expired),
        ("watchers", local_counts.watchers.load(Relaxed)),
    ];
    let fields: Vec<String> = fields.iter().map(|(name, count)| format!("{name:?}:{count}")).collect();
    format!("{{{}}}", fields.join(","))
}

#[allow(clippy::disallowed_methods)] // the response contains the time of day
fn own_stats(node: &Node) -> String {
    #[derive(Serialize)]
    #[serde(rename_all = "camelCase")]
    struct OwnStats<'a> {
        name: &'a str,
        id: String,
        state: &'static str,
        start_time: String,
        leader_info: Leader,
        recv_append_request_cnt: u64,
        send_append_request_cnt: u64,
    }
    #[derive(Serialize)]
    #[serde(rename_all = "camelCase")]
    struct Leader {
        leader: String,
        uptime: String,
        start_time: String,
    }
    let (raft, view, now) = (node.local.raft_status().read(), node.local.view().load(), Instant::now());
    let time = |instant: Instant| {
        let time = OffsetDateTime::now_utc() - now.saturating_duration_since(instant);
        time.format(&Rfc3339).unwrap_or_default()
    };
    let leader_since = node.local.raft_status().leader_since().unwrap_or(now);
    let uptime = i64::try_from(now.saturating_duration_since(leader_since).as_nanos()).unwrap_or(i64::MAX);
    let own_stats = OwnStats {
        name: view.members.get(node.local.settings().member_id).map_or("", |member| &member.name),
        id: hex(node.local.settings().member_id),
        state: if raft.is_leader { "StateLeader" } else { "StateFollower" },
        // The time of leases is measured from the start of this member.
        start_time: time(node.leases.clock_start),
        leader_info: Leader {
            leader: if raft.leader == 0 { String::new() } else { hex(raft.leader) },
            uptime: GoDuration::from_nanos(uptime).to_string(),
            start_time: time(leader_since),
        },
        recv_append_request_cnt: node.local.raft_status().appends_received.load(Relaxed),
        send_append_request_cnt: node.local.raft_status().appends_sent.load(Relaxed),
    };
    serde_json::to_string(&own_stats).expect("strings and numbers always encode")
}

fn follower_stats(node: &Node) -> String {
    let members = node.local.view().load().members.clone();
    let others = members.iter().filter(|member| member.id != node.local.settings().member_id);
    let follower = |id| {
        let Latency { count, failures, last, sum, sum_of_squares, minimum, maximum, .. } =
            node.local.member_connections().latency(id);
        let average = sum / count.max(1) as f64;
        let deviation = (sum_of_squares / count.max(1) as f64 - average * average).max(0.0).sqrt();
        // The order of the fields is etcd's.
        format!(
            r#""{}":{{"latency":{{"current":{last},"average":{average},"standardDeviation":{deviation},"minimum":{minimum},"maximum":{maximum}}},"counts":{{"fail":{failures},"success":{count}}}}}"#,
            hex(id)
        )
    };
    let followers: Vec<String> = others.map(|member| follower(member.id)).collect();
    format!(r#"{{"leader":"{}","followers":{{{}}}}}"#, hex(node.local.settings().member_id), followers.join(","))
}
