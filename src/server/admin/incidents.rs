//! The endpoint `/incidents?since=1h`: what has happened in the cluster. This member fetches the logs of the others
//! through their peer ports. It needs neither a quorum nor a login.
//!
//! The texts name keys and users only for callers that may see them: on a client port, and as root if authentication is
//! enabled. `public=true` leaves them out for any caller.

use std::time::Duration;

use actd_control::monitor::incidents::{Account, Answer, Log, tell};
use actd_kit::{actor::timers::unix_time, backup_options::parse_seconds, go::GoDuration, logs::secrets, web::Response};
use actd_replica::peer::client;
use actd_store::cluster::{Member, ids::hex};
use futures_util::future::join_all;
use http::{Request, StatusCode};

use super::{State, json_response};
use crate::{admin::query_values, api::Handler, node::Node};

/// Limit for requests that ask other members at the same time. Lease renewals need the same connections.
pub(super) const REQUESTS_MAX: usize = 4;
pub(super) const MEMBER_TIMEOUT: Duration = Duration::from_secs(1);
/// To check a new token, this member may have to ask the leader. Without a quorum, it then shows the public texts.
pub(super) const LOGIN_TIMEOUT: Duration = Duration::from_millis(300);

pub(crate) async fn respond(handler: &Handler, state: &State, request: &Request<()>, is_client_port: bool) -> Response {
    let (node, query) = (&handler.node, request.uri().query().unwrap_or(""));
    let since = query_values(query, "since").pop().unwrap_or_else(|| "1h".to_owned());
    let period = since.parse().ok().and_then(GoDuration::if_positive);
    let Some(period) = period.or_else(|| parse_seconds(&since).map(Duration::from_secs)) else {
        let error = format!("cannot parse since={since:?}; use a duration such as 10m, 1h30m or 7d");
        return json_response(StatusCode::BAD_REQUEST, &serde_json::json!({ "error": error }));
    };
    let caller = handler.http_caller(request.headers());
    // Before this member has caught up, it may not know that authentication is enabled.
    let shows_names = is_client_port
        && node.has_joined.initialized()
        && query_values(query, "public").iter().all(|value| value == "false")
        && matches!(tokio::time::timeout(LOGIN_TIMEOUT, node.local.require_root(&caller)).await, Ok(Ok(())));
    let accounts = ask_all_members(node, state).await;
    let now = unix_time();
    let since_ms = now.saturating_sub(period).as_millis() as u64;
    json_response(StatusCode::OK, &tell(accounts, since_ms, now.as_millis() as u64, shows_names))
}

/// Returns the log of this member.
pub(crate) fn own_answer(node: &Node, shows_names: bool) -> Answer {
    let mut log = Log::clone(&node.health().incidents);
    if !shows_names {
        log.make_public();
    }
    Answer { member_id: node.local.settings().member_id, now_ms: unix_time().as_millis() as u64, log }
}

async fn ask_all_members(node: &Node, state: &State) -> Vec<Account> {
    let _permit = state.incident_requests.acquire().await;
    let (own_id, view) = (node.local.settings().member_id, node.local.view().load_full());
    let unlisted = view.members.get(own_id).is_none().then(|| Member { id: own_id, ..Member::default() });
    let accounts = view.members.iter().chain(&unlisted).map(|member| async move {
        let answer = if member.id == own_id { Ok(own_answer(node, true)) } else { ask_member(node, member).await };
        let name = if member.is_started() { member.name.clone() } else { hex(member.id) };
        Account { name, received_ms: unix_time().as_millis() as u64, answer }
    });
    let mut accounts = join_all(accounts).await;
    accounts.sort_by(|a, b| a.name.cmp(&b.name));
    accounts
}

async fn ask_member(node: &Node, member: &Member) -> Result<Answer, String> {
    let secret = node.local.member_connections().own_secret();
    let ask =
        |url| node.local.peer_client().get_as_member::<Answer>(url, client::INCIDENTS_PATH, secret, MEMBER_TIMEOUT);
    match client::ask_member(&member.peer_urls, ask).await {
        Ok(answer) if answer.member_id == member.id => Ok(answer),
        Ok(_) => Err("another member has its peer URL".to_owned()),
        Err(client::Error::Unsupported { .. }) => Err("it keeps no incidents, because it runs etcd".to_owned()),
        Err(e) => Err(secrets::hide_in_urls(&e.to_string())),
    }
}
