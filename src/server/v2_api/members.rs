//! The endpoints `/v2/members` and `/v2/machines`: list, add, update and remove members.

use actd_client::pb::etcdserverpb::{MemberAddRequest, MemberRemoveRequest, MemberUpdateRequest};
use actd_kit::{
    go::Url,
    web::{self, Response},
};
use actd_store::{
    cluster::{Member, Refusal, ids::hex, json},
    request,
};
use http::{Method, Request, StatusCode};
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::{authorize, keys::json_line, read_body};
use crate::{
    api::Handler,
    node::{self, Node},
};

#[derive(Serialize)]
struct MemberJson {
    id: String,
    name: String,
    #[serde(rename = "peerURLs")]
    peer_urls: Vec<String>,
    #[serde(rename = "clientURLs")]
    client_urls: Vec<String>,
}

impl From<&Member> for MemberJson {
    fn from(member: &Member) -> Self {
        Self {
            id: hex(member.id),
            name: member.name.clone(),
            peer_urls: member.peer_urls.clone(),
            client_urls: member.client_urls.clone(),
        }
    }
}

#[derive(Deserialize)]
struct PeerUrlsRequest {
    #[serde(rename = "peerURLs", default)]
    peer_urls: Vec<String>,
}

fn json_response(status: StatusCode, value: &impl Serialize) -> Response {
    web::json(status, json_line(value))
}

pub(crate) fn error(status: StatusCode, text: &str) -> Response {
    web::json(status, json::to_vec(&json!({ "message": text })))
}

/// Handles `/v2/machines`, which lists the client URLs of all members.
pub(crate) fn machines(handler: &Handler, request: &Request<()>) -> Response {
    if ![Method::GET, Method::HEAD].contains(request.method()) {
        return web::method_not_allowed("GET,HEAD");
    }
    let members = handler.node.local.view().load().members.clone();
    let mut urls: Vec<&str> = members.iter().flat_map(|member| &member.client_urls).map(String::as_str).collect();
    urls.sort_unstable();
    web::ok(web::PLAIN_TEXT, urls.join(", "))
}

/// Handles `/v2/members`. `id` is the part of the path after `/v2/members/`.
pub(crate) async fn respond(handler: &Handler, request: &Request<()>, id: &str, body: impl web::AnyBody) -> Response {
    let method = request.method();
    if ![Method::GET, Method::POST, Method::DELETE, Method::PUT].contains(method) {
        return web::method_not_allowed("GET,POST,DELETE,PUT");
    }
    if *method == Method::GET {
        return read(&handler.node, id);
    }
    if authorize(handler, request.headers()).await.is_err() {
        return error(StatusCode::UNAUTHORIZED, "Insufficient credentials");
    }
    let result = match *method {
        Method::POST => add(handler, request, body).await,
        _ if id.is_empty() => Ok(web::text_error(StatusCode::METHOD_NOT_ALLOWED, "Method Not Allowed")),
        // An id has no sign, but `from_str_radix` accepts a plus sign.
        _ => match u64::from_str_radix(id, 16).ok().filter(|_| !id.starts_with('+')) {
            None => Ok(no_member(id)),
            Some(id) if *method == Method::DELETE => remove(handler, id).await,
            Some(id) => update(handler, request, id, body).await,
        },
    };
    result.unwrap_or_else(|refusal| *refusal)
}

fn read(node: &Node, id: &str) -> Response {
    let members = node.local.view().load().members.clone();
    match id {
        "" => {
            #[derive(Serialize)]
            struct List {
                members: Vec<MemberJson>,
            }
            json_response(StatusCode::OK, &List { members: members.iter().map(MemberJson::from).collect() })
        }
        "leader" => match members.get(node.local.raft_status().read().leader) {
            Some(leader) => json_response(StatusCode::OK, &MemberJson::from(leader)),
            None => error(StatusCode::SERVICE_UNAVAILABLE, "During election"),
        },
        _ => error(StatusCode::NOT_FOUND, "Not found"),
    }
}

fn no_member(id: &str) -> Response {
    error(StatusCode::NOT_FOUND, &format!("No such member: {id}"))
}

/// An error response. Boxed, because it is large.
type ErrorResponse = Box<Response>;

async fn read_urls(request: &Request<()>, body: impl web::AnyBody) -> Result<Vec<String>, ErrorResponse> {
    let content_type = request.headers().get(http::header::CONTENT_TYPE).and_then(|value| value.to_str().ok());
    let content_type = content_type.unwrap_or_default();
    let media_type = content_type
        .split_once(';')
        .map_or(content_type.to_owned(), |(media_type, _)| media_type.trim().to_lowercase());
    if media_type != "application/json" {
        let text = format!("Bad Content-Type {media_type}, accept application/json");
        return Err(Box::new(error(StatusCode::UNSUPPORTED_MEDIA_TYPE, &text)));
    }
    let invalid = |text: String| Box::new(error(StatusCode::BAD_REQUEST, &text));
    let body = read_body(body).await.map_err(|e| invalid(e.cause))?;
    let change: PeerUrlsRequest = serde_json::from_slice(&body).map_err(|e| invalid(e.to_string()))?;
    if change.peer_urls.is_empty() {
        return Err(invalid("no valid URLs given".to_owned()));
    }
    let urls = change.peer_urls.iter().map(|url| Url::parse(url).map(|url| url.to_string()));
    urls.collect::<Result<_, _>>().map_err(invalid)
}

/// Returns the error response for a failed change of the member list. `id` is the member that the client wanted to
/// change.
fn failed_change_response(e: &node::Error, id: u64) -> ErrorResponse {
    use node::Error::Request;
    use request::Error::Member;
    Box::new(match e {
        Request(Member(Refusal::Exists)) => error(StatusCode::CONFLICT, "membership: ID exists"),
        Request(Member(Refusal::PeerUrlExists)) => error(StatusCode::CONFLICT, "membership: peerURL exists"),
        Request(Member(Refusal::Removed)) => {
            error(StatusCode::GONE, &format!("Member permanently removed: {}", hex(id)))
        }
        Request(Member(Refusal::NotFound)) => no_member(&hex(id)),
        e => {
            tracing::warn!("cannot change the members as requested by a v2 API client: {e}");
            error(StatusCode::INTERNAL_SERVER_ERROR, "Internal Server Error")
        }
    })
}

async fn add(handler: &Handler, request: &Request<()>, body: impl web::AnyBody) -> Result<Response, ErrorResponse> {
    let peer_urls = read_urls(request, body).await?;
    let request = MemberAddRequest { peer_urls, is_learner: false };
    let added = handler
        .node
        .members
        .member_add(&handler.caller.as_member(), request)
        .await
        .map_err(|e| failed_change_response(&e, 0))?;
    let member = added.member.unwrap_or_default();
    let added = Member { id: member.id, peer_urls: member.peer_urls, ..Member::default() };
    Ok(json_response(StatusCode::CREATED, &MemberJson::from(&added)))
}

fn no_content() -> Response {
    let mut response = Response::default();
    *response.status_mut() = StatusCode::NO_CONTENT;
    response
}

async fn remove(handler: &Handler, id: u64) -> Result<Response, ErrorResponse> {
    if handler.node.local.view().load().members.is_removed(id) {
        return Err(failed_change_response(&Refusal::Removed.into(), id));
    }
    let removed = handler.node.members.member_remove(&handler.caller.as_member(), MemberRemoveRequest { id }).await;
    removed.map(|_| no_content()).map_err(|e| failed_change_response(&e, id))
}

async fn update(
    handler: &Handler,
    request: &Request<()>,
    id: u64,
    body: impl web::AnyBody,
) -> Result<Response, ErrorResponse> {
    let request = MemberUpdateRequest { id, peer_urls: read_urls(request, body).await? };
    let updated = handler.node.members.member_update(&handler.caller.as_member(), request).await;
    updated.map(|_| no_content()).map_err(|e| failed_change_response(&e, id))
}
