//! Handles `POST /leave`: this member leaves its cluster and stops. `actdctl member leave` sends this request.

use actd_kit::web::{self, Response, clients::Clients};
use http::{Method, Request, StatusCode};
use serde_json::json;

use super::{actors::authorized_client, json_response};
use crate::{api::Handler, connection::Connection, node::Error};

pub(crate) const PATH: &str = "/leave";

pub(crate) async fn respond(handler: &Handler, request: &Request<()>) -> Response {
    if request.method() != Method::POST {
        return web::method_not_allowed("POST");
    }
    let refused = |status, text: String| json_response(status, &json!({ "error": text }));
    let client = match authorized_client(handler, request, false).await {
        Ok(client) => client.text,
        Err(reason) => return refused(StatusCode::FORBIDDEN, reason),
    };
    let local = &handler.node.local;
    if local.raft_status().read().is_only_member {
        let text = "this is the only member of its cluster; stop it instead";
        return refused(StatusCode::CONFLICT, text.to_owned());
    }
    tracing::info!(client, "leaving the cluster, at a client's request");
    let clients = handler.client.all();
    let drain = async || clients.drain(local.settings().request_timeout, || local.limits().has_proposals()).await;
    // For HTTP/2, the HTTP library itself drops this future when the client disconnects.
    let disconnected = async {
        match request.extensions().get::<Connection>() {
            Some(connection) => connection.clone().disconnected().await,
            None => std::future::pending().await,
        }
    };
    let resume = ResumeOnDrop(clients);
    let left = tokio::select! {
        biased;
        // The others do not talk to a removed member, so the response of the leader may be lost.
        _ = handler.node.removed.wait() => Ok(()),
        () = disconnected => {
            tracing::warn!(client, "stopped leaving the cluster, because the client disconnected");
            return refused(StatusCode::BAD_REQUEST, "the client has disconnected".to_owned());
        }
        left = handler.node.members.leave(drain) => left,
    };
    match left {
        Ok(()) => {
            std::mem::forget(resume);
            web::ok("application/json", "{}\n")
        }
        Err(Error::Unhealthy) => {
            let text = "this member cannot leave its cluster: the others would have no working quorum; start the \
                        missing members, or remove them with `actdctl member remove`";
            refused(StatusCode::CONFLICT, text.to_owned())
        }
        Err(e) => refused(StatusCode::SERVICE_UNAVAILABLE, format!("this member cannot leave its cluster: {e}")),
    }
}

/// Accepts clients again if the member stays.
struct ResumeOnDrop<'a>(&'a Clients);

impl Drop for ResumeOnDrop<'_> {
    fn drop(&mut self) {
        self.0.resume();
    }
}
