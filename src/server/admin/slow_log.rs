//! The endpoint `/slowlog?limit=20`: the slowest requests of all members. This member fetches the
//! [logs](actd_control::monitor::slow_log) of the others through their peer ports. It needs neither a quorum nor a
//! login.
//!
//! A key is shown only on a client port, and only to a caller who may read it. The rest is as public as `/actors`.

use std::time::{Duration, Instant};

use actd_client::{
    admin::{
        keys::MissingMember,
        load_report::StageTime,
        slow_log::{SlowLog, SlowRequest},
    },
    prefix_end,
};
use actd_control::monitor::slow_log::{SlowCall, truncate_fairly};
use actd_kit::{logs::secrets, web::Response};
use actd_replica::peer::client;
use actd_store::{
    cluster::{Member, Members, ids::hex},
    mvcc::KeyRange,
    request::stages::Stage,
};
use futures_util::future::join_all;
use http::{Request, StatusCode};
use serde::{Deserialize, Serialize};

use super::{
    State,
    incidents::{LOGIN_TIMEOUT, MEMBER_TIMEOUT},
    json_response, query_values,
};
use crate::{api::Handler, node::Node};

const REQUESTS_USUAL: usize = 20;
/// The logs of the other members are cached for this time, so that more clients do not cause more requests between
/// members.
const CACHE_TIME: Duration = Duration::from_secs(1);

/// A request as members send it to each other. It has the exact key, for the check of the permission.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Entry {
    request: SlowRequest,
    /// Empty if there is none, or if it is hidden.
    key: Vec<u8>,
    is_key_truncated: bool,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct Answer {
    member_id: u64,
    entries: Vec<Entry>,
}

#[derive(Clone)]
pub(crate) struct OtherLogs {
    fetched_at: Instant,
    entries: Vec<Entry>,
    missing_members: Vec<MissingMember>,
}

pub(crate) async fn respond(handler: &Handler, state: &State, request: &Request<()>, is_client_port: bool) -> Response {
    let node = &handler.node;
    let limit = query_values(request.uri().query().unwrap_or(""), "limit").pop();
    let Ok(limit) = limit.map_or(Ok(REQUESTS_USUAL), |limit| limit.parse()) else {
        let error = "limit must be a number, as in /slowlog?limit=50";
        return json_response(StatusCode::BAD_REQUEST, &serde_json::json!({ "error": error }));
    };
    let OtherLogs { mut entries, missing_members, .. } = other_logs(node, state).await;
    entries.extend(own_answer(node, true).entries);
    entries.sort_by(|a, b| b.request.seconds.total_cmp(&a.request.seconds));
    truncate_fairly(&mut entries, limit, |entry| (&entry.request.owner, entry.request.is_execution));

    // Before this member has caught up, it may not know that authentication is enabled.
    if is_client_port && node.has_joined.initialized() {
        let caller = handler.http_caller(request.headers());
        if let Ok(may_read) = tokio::time::timeout(LOGIN_TIMEOUT, node.local.read_permission(&caller)).await {
            let view = node.local.view().load();
            for entry in &mut entries {
                entry.show_key(|range| may_read(&view, range));
            }
        }
    }
    let requests = entries.into_iter().map(|entry| entry.request).collect();
    json_response(StatusCode::OK, &SlowLog { requests, missing_members })
}

impl Entry {
    fn new(call: &SlowCall, own_id: u64, members: &Members, with_key: bool) -> Self {
        let name_of = |id| members.get(id).map_or_else(|| hex(id), name_of);
        let passed = Stage::ALL.into_iter().zip(call.times).filter(|(_, time)| !time.is_zero());
        let has_waited = call.waited_for != 0 && call.times[Stage::Replicate as usize] > Duration::ZERO;
        let request = SlowRequest {
            time_ms: call.ended_at.as_millis() as u64,
            seconds: call.total().as_secs_f64(),
            member: name_of(own_id),
            method: call.method.clone(),
            owner: call.owner.clone(),
            key: None,
            request_bytes: call.request_bytes,
            response_bytes: call.response_bytes,
            outcome: call.outcome.clone(),
            stages: passed.map(|(stage, time)| StageTime::new(stage.name(), time.as_secs_f64())).collect(),
            waited_for: has_waited.then(|| name_of(call.waited_for)),
            is_execution: call.is_execution,
        };
        let key = if with_key { call.key.clone() } else { Vec::new() };
        Self { request, key, is_key_truncated: with_key && call.is_key_truncated }
    }

    fn show_key(&mut self, may_read: impl Fn(KeyRange<'_>) -> bool) {
        // The rest of a truncated key is unknown, so the caller must be allowed to read all keys with this beginning.
        let (end, ellipsis) = if self.is_key_truncated { (prefix_end(&self.key), "…") } else { (Vec::new(), "") };
        if !self.key.is_empty() && may_read(KeyRange::new(&self.key, &end)) {
            self.request.key = Some(format!("{}{ellipsis}", String::from_utf8_lossy(&self.key)));
        }
    }
}

fn name_of(member: &Member) -> String {
    if member.is_started() { member.name.clone() } else { hex(member.id) }
}

/// Returns the log of this member.
pub(crate) fn own_answer(node: &Node, with_keys: bool) -> Answer {
    let (member_id, view) = (node.local.settings().member_id, node.local.view().load());
    let log = node.health().slow_log.clone();
    Answer {
        member_id,
        entries: log.0.iter().map(|call| Entry::new(call, member_id, &view.members, with_keys)).collect(),
    }
}

async fn other_logs(node: &Node, state: &State) -> OtherLogs {
    let mut cached = state.other_slow_logs.lock().await;
    match &*cached {
        Some(logs) if logs.fetched_at.elapsed() < CACHE_TIME => logs.clone(),
        _ => cached.insert(ask_other_members(node).await).clone(),
    }
}

async fn ask_other_members(node: &Node) -> OtherLogs {
    let own_id = node.local.settings().member_id;
    let others = Vec::from_iter(node.local.view().load().members.iter().filter(|other| other.id != own_id).cloned());
    let answers = join_all(others.iter().map(|member| ask_member(node, member))).await;
    let mut logs = OtherLogs { fetched_at: Instant::now(), entries: Vec::new(), missing_members: Vec::new() };
    for (member, answer) in others.iter().zip(answers) {
        match answer {
            Ok(entries) => logs.entries.extend(entries),
            Err(reason) => logs.missing_members.push(MissingMember { name: name_of(member), reason }),
        }
    }
    logs
}

async fn ask_member(node: &Node, member: &Member) -> Result<Vec<Entry>, String> {
    let secret = node.local.member_connections().own_secret();
    let ask =
        |url| node.local.peer_client().get_as_member::<Answer>(url, client::SLOW_LOG_PATH, secret, MEMBER_TIMEOUT);
    match client::ask_member(&member.peer_urls, ask).await {
        Ok(answer) if answer.member_id == member.id => Ok(answer.entries),
        Ok(_) => Err("another member has its peer URL".to_owned()),
        Err(client::Error::Unsupported { .. }) => {
            Err("it has no slow log, because it runs etcd or an older release".to_owned())
        }
        Err(e) => Err(secrets::hide_in_urls(&e.to_string())),
    }
}
