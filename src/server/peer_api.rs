//! HTTP endpoints for other members: the member list, versions, hashes, leases and promotions.
//!
//! The module `peer` has the listener and the endpoints for raft (`/raft…`).
//!
//! Anybody may reach a peer port without certificates. While authentication is enabled, actd's own endpoints tell such
//! a caller no more than `/cluster` does on the client port, and change nothing.

use std::{sync::Arc, time::Duration};

use actd_client::pb::{
    etcdserverpb::{
        LeaseKeepAliveRequest, LeaseKeepAliveResponse, LeaseTimeToLiveRequest, LeaseTimeToLiveResponse, ResponseHeader,
    },
    leasepb::{LeaseInternalRequest, LeaseInternalResponse},
};
use actd_kit::web::{self, BodyError, Response, method_not_allowed, not_found, ok, text_error};
use actd_replica::peer::{
    CLUSTER_ID_HEADER, TrustedCertificate,
    client::{
        AUTHORS_PATH, INCIDENTS_PATH, JOIN_PATH, JoinRequest, REPLACEMENTS_PATH, SLOW_LOG_PATH, STATUS_PATH,
        V2_KEYS_PATH,
    },
    errors,
    errors::{ErrorTable, JOIN_ERRORS, PROMOTION_ERRORS, RENEWAL_ERRORS, TIME_TO_LIVE_ERRORS},
};
use actd_store::{
    cluster::{Member, ids, members_to_json},
    request,
};
use bytes::Bytes;
use http::{HeaderMap, HeaderValue, Method, Request, StatusCode, header};
use prost::Message;
use serde::Serialize;
use tokio::time::Instant;

use crate::{
    admin::{cluster, incidents, slow_log, version},
    node::{Caller, Error, Invalid, Node, lease::RenewalOutcome},
    v2_api::is_zero,
};

/// Handles the requests of other members.
#[derive(Clone)]
pub(crate) struct MemberEndpoints {
    pub node: Arc<Node>,
}

/// Time limit for retrying a renewal while the lease expirer does not know the lease yet.
const RENEWAL_RETRY_TIMEOUT: Duration = Duration::from_secs(1);
/// Pause between two attempts to renew a lease that the lease expirer does not know yet.
const RENEWAL_RETRY_PAUSE: Duration = Duration::from_millis(5);
/// If another member forwards the renewal of an expired lease, this member waits at most this long for the lease's
/// revocation. Then the other member must retry. A longer wait would occupy the few connections between the members and
/// delay renewals of other leases.
const REVOCATION_WAIT: Duration = Duration::from_millis(100);
const BODY_BYTES_MAX: usize = 64 << 10;
/// Timeout for reading the body of a request.
const BODY_TIMEOUT: Duration = Duration::from_secs(5);
const PROMOTE_PATH: &str = "/members/promote/";

impl MemberEndpoints {
    pub(crate) async fn handle(&self, request: Request<impl web::AnyBody>) -> Response {
        let (head, body) = request.into_parts();
        let path = head.uri.path();
        let method = match path {
            "/members" | "/version" | "/members/hashkv" | "/downgrade/enabled" | V2_KEYS_PATH | STATUS_PATH
            | REPLACEMENTS_PATH | INCIDENTS_PATH | SLOW_LOG_PATH => Method::GET,
            "/leases" | "/leases/internal" | JOIN_PATH | AUTHORS_PATH => Method::POST,
            path if path.starts_with(PROMOTE_PATH) => Method::POST,
            _ => return not_found(),
        };
        if head.method != method {
            return method_not_allowed(if method == Method::GET { "GET" } else { "POST" });
        }
        let has_certificate = head.extensions.get::<TrustedCertificate>().is_some();
        match path {
            AUTHORS_PATH if !has_certificate && !self.may_see_names(&head.headers) => {
                text_error(StatusCode::FORBIDDEN, "only connected members may ask for this")
            }
            "/version" => version(&self.node),
            // The status tells another member that this one supports keys of the v2 API. Members that run etcd respond
            // that the path does not exist.
            V2_KEYS_PATH => ok("text/plain", "supported"),
            STATUS_PATH => json_response(&cluster::own_status(&self.node)),
            INCIDENTS_PATH => {
                json_response(&incidents::own_answer(&self.node, has_certificate || self.may_see_names(&head.headers)))
            }
            SLOW_LOG_PATH => {
                json_response(&slow_log::own_answer(&self.node, has_certificate || self.may_see_names(&head.headers)))
            }
            REPLACEMENTS_PATH => json_response(&Vec::from_iter(self.node.local.view().load().members.replacements())),
            "/members" => self.members(),
            "/downgrade/enabled" => self.downgrade_enabled().await,
            "/members/hashkv" => match read_body(body).await {
                Ok(body) => self.hash_kv(&head.headers, &body).await,
                Err(refusal) => *refusal,
            },
            path if path.starts_with(PROMOTE_PATH) => {
                let token = head.headers.get(header::AUTHORIZATION);
                let token = token.map(|token| String::from_utf8_lossy(token.as_bytes()).into_owned());
                self.promote(&path[PROMOTE_PATH.len()..], &Caller::forwarded(token)).await
            }
            path => match read_body(body).await {
                Ok(body) if path == "/leases" => self.renew_lease(body).await,
                Ok(body) if path == JOIN_PATH => self.join(&body, has_certificate).await,
                Ok(body) if path == AUTHORS_PATH => self.authors(&body).await,
                Ok(body) => self.lease_time_to_live(body).await,
                Err(refusal) => *refusal,
            },
        }
    }

    /// Returns whether a caller without a certificate may see the names of users and prefixes.
    fn may_see_names(&self, headers: &HeaderMap) -> bool {
        let local = &self.node.local;
        let is_member = |secret: &HeaderValue| local.member_connections().is_secret_of_member(secret.as_bytes());
        // Before this member has caught up, it may not know that authentication is enabled.
        let needs_no_login = self.node.has_joined.initialized() && !local.view().load().auth.is_enabled();
        needs_no_login || headers.get(header::AUTHORIZATION).is_some_and(is_member)
    }

    /// Fails if clients must log in, because a new member gets all data. This member may lag, so it asks a quorum.
    async fn check_join_without_certificate(&self) -> Result<(), Error> {
        if self.node.local.linearizable_view(&Caller::MEMBER).await?.auth.is_enabled() {
            Err(Invalid::MemberWithoutCertificate.into())
        } else {
            Ok(())
        }
    }

    fn members(&self) -> Response {
        self.with_cluster_id(ok("application/json", members_json_line(self.node.local.view().load().members.iter())))
    }

    async fn downgrade_enabled(&self) -> Response {
        let response = match self.node.local.linearizable_view(&Caller::MEMBER).await {
            Ok(view) => ok("text/plain", view.members.downgrade().enabled.to_string()),
            Err(e) => {
                text_error(StatusCode::INTERNAL_SERVER_ERROR, &format!("failed linearized read: etcdserver: {e}"))
            }
        };
        self.with_cluster_id(response)
    }

    async fn hash_kv(&self, headers: &HeaderMap, body: &[u8]) -> Response {
        let own_cluster_id = ids::hex(self.node.local.settings().cluster_id);
        let requested_cluster_id = headers.get(CLUSTER_ID_HEADER).map(HeaderValue::as_bytes).unwrap_or_default();
        if !requested_cluster_id.is_empty() && requested_cluster_id != own_cluster_id.as_bytes() {
            return text_error(StatusCode::PRECONDITION_FAILED, "cluster ID mismatch");
        }
        let Some((revision, slowly)) = parse_hash_request(body) else {
            return text_error(StatusCode::BAD_REQUEST, "error unmarshalling request");
        };
        let hashed = if slowly {
            self.node.maintenance.hash_kv_slowly(revision).await
        } else {
            self.node.maintenance.hash_kv_at(&self.node.local.limits().member_hashes, revision).await
        };
        match hashed {
            Ok((view, hash_kv)) => {
                let response = HashKvResponse {
                    header: RevisionHeader { revision: view.kv.revision },
                    hash: hash_kv.hash,
                    compact_revision: hash_kv.compact_revision,
                    hash_revision: hash_kv.hash_revision,
                };
                self.with_cluster_id(json_response(&response))
            }
            Err(e) => text_error(StatusCode::BAD_REQUEST, &e.to_string()),
        }
    }

    async fn promote(&self, id: &str, caller: &Caller) -> Response {
        let Ok(id) = id.parse() else {
            let text = format!("member {id} not found in cluster");
            return self.with_cluster_id(text_error(StatusCode::NOT_FOUND, &text));
        };
        // Another member has forwarded this call, because it believed that this member leads. If this member does not
        // lead, `Membership::promote` forwards the call again, as in etcd.
        self.with_cluster_id(match self.node.members.promote(caller, id).await {
            Ok(members) => ok("application/json", members_json_line(&members)),
            Err(e) => refusal(PROMOTION_ERRORS, &e).unwrap_or_else(|| {
                tracing::warn!(id, "cannot promote a learner at another member's request: {e}");
                web::json(StatusCode::INTERNAL_SERVER_ERROR, r#"{"message":"Internal Server Error"}"#)
            }),
        })
    }

    async fn join(&self, body: &[u8], has_certificate: bool) -> Response {
        let Ok(JoinRequest { peer_urls, promote, as_standby }) = serde_json::from_slice(body) else {
            return invalid_request();
        };
        if !has_certificate && let Err(e) = self.check_join_without_certificate().await {
            let mut response = text_error(StatusCode::SERVICE_UNAVAILABLE, &e.to_string());
            if matches!(e, Error::Invalid(Invalid::MemberWithoutCertificate)) {
                response.headers_mut().insert(errors::NEEDS_CERTIFICATE_HEADER, HeaderValue::from_static("true"));
            }
            return self.with_cluster_id(response);
        }
        let joined = match promote {
            Some(id) => self.node.members.promote_caller(id).await,
            None => self.node.members.admit(peer_urls, as_standby).await,
        };
        self.with_cluster_id(match joined {
            Ok(members) => ok("application/json", members_json_line(members.iter())),
            Err(e) => {
                refusal(JOIN_ERRORS, &e).unwrap_or_else(|| text_error(StatusCode::SERVICE_UNAVAILABLE, &e.to_string()))
            }
        })
    }

    /// Returns the authors of the requested revisions, for the writes that this member has received.
    async fn authors(&self, body: &[u8]) -> Response {
        let Ok(revisions) = serde_json::from_slice(body) else { return invalid_request() };
        match self.node.authors.of_revisions(&Caller::MEMBER, revisions).await {
            Ok(authors) => json_response(&authors),
            Err(e) => text_error(StatusCode::INTERNAL_SERVER_ERROR, &e.to_string()),
        }
    }

    async fn renew_lease(&self, body: Bytes) -> Response {
        let Ok(LeaseKeepAliveRequest { id }) = LeaseKeepAliveRequest::decode(body) else { return invalid_request() };
        let deadline = Instant::now() + RENEWAL_RETRY_TIMEOUT;
        loop {
            match self.node.leases.renew_lease_here(&Caller::MEMBER, id, REVOCATION_WAIT).await {
                Ok(RenewalOutcome::Ttl(ttl)) => {
                    return protobuf_response(&LeaseKeepAliveResponse { header: None, id, ttl });
                }
                Ok(RenewalOutcome::Retry) => {}
                Ok(RenewalOutcome::Expired) | Err(Error::TimeoutAppliedIndex) => return apply_timeout(),
                Err(Error::NotPrimaryLessor | Error::Request(request::Error::NotLeader)) => {
                    return text_error(StatusCode::BAD_REQUEST, "not a primary lessor");
                }
                Err(e) => {
                    return refusal(RENEWAL_ERRORS, &e)
                        .unwrap_or_else(|| text_error(StatusCode::BAD_REQUEST, &format!("etcdserver: {e}")));
                }
            }
            if Instant::now() >= deadline {
                return apply_timeout();
            }
            tokio::time::sleep(RENEWAL_RETRY_PAUSE).await;
        }
    }

    async fn lease_time_to_live(&self, body: Bytes) -> Response {
        let Ok(request) = LeaseInternalRequest::decode(body) else { return invalid_request() };
        let LeaseTimeToLiveRequest { id, keys } = request.lease_time_to_live_request.unwrap_or_default();
        match self.node.leases.time_to_live_here(id, keys).await {
            Ok(response) => {
                let response = LeaseTimeToLiveResponse { header: Some(ResponseHeader::default()), ..response };
                protobuf_response(&LeaseInternalResponse { lease_time_to_live_response: Some(response) })
            }
            Err(Error::TimeoutAppliedIndex) => apply_timeout(),
            Err(e) => refusal(TIME_TO_LIVE_ERRORS, &e)
                .unwrap_or_else(|| text_error(StatusCode::INTERNAL_SERVER_ERROR, &e.to_string())),
        }
    }

    /// Adds the cluster id as a header. As in etcd, most responses have it, but not all.
    fn with_cluster_id(&self, mut response: Response) -> Response {
        let id = ids::hex(self.node.local.settings().cluster_id);
        response.headers_mut().insert(CLUSTER_ID_HEADER, HeaderValue::try_from(id).expect("hexadecimal digits"));
        response
    }
}

/// Reads the revision from a hash request, and whether the hash should be computed slowly, which only actd requests.
/// Like Go's JSON decoder, ignores the case of field names and treats `null` as absent.
fn parse_hash_request(body: &[u8]) -> Option<(i64, bool)> {
    let request: Option<serde_json::Map<String, serde_json::Value>> = serde_json::from_slice(body).ok()?;
    let (mut revision, mut slowly) = (0, false);
    for (name, value) in request.unwrap_or_default() {
        if name.eq_ignore_ascii_case("revision") && !value.is_null() {
            revision = value.as_i64()?;
        }
        slowly |= name == "slowly" && value == true;
    }
    Some((revision, slowly))
}

#[derive(Serialize)]
struct HashKvResponse {
    header: RevisionHeader,
    #[serde(skip_serializing_if = "is_zero")]
    hash: u32,
    #[serde(skip_serializing_if = "is_zero")]
    compact_revision: i64,
    #[serde(skip_serializing_if = "is_zero")]
    hash_revision: i64,
}

#[derive(Serialize)]
struct RevisionHeader {
    #[serde(skip_serializing_if = "is_zero")]
    revision: i64,
}

async fn read_body(body: impl web::AnyBody) -> Result<Bytes, Box<Response>> {
    web::read_body(body, BODY_BYTES_MAX, BODY_TIMEOUT).await.map_err(|e| {
        Box::new(match e {
            BodyError::TooLarge => text_error(StatusCode::PAYLOAD_TOO_LARGE, "request body too large"),
            BodyError::Timeout | BodyError::Broken(_) => text_error(StatusCode::BAD_REQUEST, "error reading body"),
        })
    })
}

fn members_json_line<'a>(members: impl IntoIterator<Item = &'a Member>) -> Vec<u8> {
    let mut text = members_to_json(members);
    text.push(b'\n');
    text
}

fn json_response(value: &impl Serialize) -> Response {
    ok("application/json", serde_json::to_vec(value).expect("texts and numbers always encode"))
}

fn protobuf_response(message: &impl Message) -> Response {
    ok("application/protobuf", message.encode_to_vec())
}

/// Returns the response for an error that the calling member distinguishes from others.
fn refusal(table: ErrorTable, error: &Error) -> Option<Response> {
    match error {
        Error::Request(error) => errors::to_response(table, error),
        _ => None,
    }
}

fn invalid_request() -> Response {
    text_error(StatusCode::BAD_REQUEST, "error unmarshalling request")
}

fn apply_timeout() -> Response {
    text_error(StatusCode::REQUEST_TIMEOUT, "waiting for node to catch up its applied index has timed out")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hash_requests_are_decoded_like_in_go() {
        let cases: [(&str, Option<i64>); 14] = [
            ("{}", Some(0)),
            ("null", Some(0)),
            (r#"{"revision":1}"#, Some(1)),
            (r#"{"Revision":2,"x":[]}"#, Some(2)),
            (r#"{"revision":null}"#, Some(0)),
            (r#"{"revision":-1}"#, Some(-1)),
            ("", None),
            ("[]", None),
            ("\"a\"", None),
            ("{", None),
            (r#"{"revision":"1"}"#, None),
            (r#"{"revision":1.5}"#, None),
            (r#"{"revision":1}x"#, None),
            (r#"{"revision":99999999999999999999}"#, None),
        ];
        for (body, revision) in cases {
            assert_eq!(parse_hash_request(body.as_bytes()), revision.map(|revision| (revision, false)), "{body}");
        }
        assert_eq!(parse_hash_request(br#"{"revision":3,"slowly":true}"#), Some((3, true)));
    }
}
