//! The gRPC services of etcd. [`services`] lists all methods. Handlers pass each request to [`Node`] and convert errors
//! to gRPC statuses. They keep no state.

pub(crate) mod body;
pub(crate) mod download;
pub(crate) mod headers;
pub(crate) mod health;
pub(crate) mod incoming;
pub(crate) mod kv;
pub(crate) mod lease;
pub(crate) mod metered;
mod outcome;
mod overload;
mod prefixes;
mod reflection;
mod routes;
mod services;
mod shedding;
pub(crate) mod status;
mod unary;
pub(crate) mod watch;

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use actd_control::accounts::owners::ConnectionOwner;
use actd_kit::{actor::Owner, web::clients::Client};
use http::HeaderMap;
pub(crate) use routes::{RECEIVE_TIMEOUT, Routes, Sent};
pub(crate) use shedding::Arrival;

use crate::{
    node::{Caller, Node},
    telemetry::Span,
};

/// Handles the calls of all services. Each RPC runtime has a handler, and each connection gets a copy of it.
#[derive(Clone)]
pub struct Handler {
    pub node: Arc<Node>,
    /// Template for the callers of this connection. It contains the properties that all calls have in common, such as
    /// the client's address. Each call uses a copy with the token, deadline and trace span from its metadata.
    pub caller: Caller,
    /// The client for which the memory of requests and responses is counted.
    pub client: Client,
    /// Finds the owner of each call on this connection.
    pub owner: Arc<ConnectionOwner>,
}

/// An extension of a request that has waited long before its start, or that has arrived during an overload.
#[derive(Clone, Copy)]
struct Waited {
    time: Duration,
    /// See [`Caller::has_arrived`].
    has_arrived: bool,
}

impl Handler {
    pub fn new(node: Arc<Node>, caller: Caller, client: Client) -> Self {
        let owner = Arc::new(node.local.accounts().owners.without_connection());
        Self { node, caller, client, owner }
    }

    /// Returns the owner of a call with these headers.
    fn owner_of(&self, headers: &HeaderMap) -> Owner {
        let local = &self.node.local;
        // A token that is not readable text is invalid, so it names no user.
        let token = || headers.get(headers::TOKEN).or_else(|| headers.get(http::header::AUTHORIZATION))?.to_str().ok();
        let token = local.view().load().auth.is_enabled().then(token).flatten();
        // Each proxy may add a line of its own. Those before the last one can be forged.
        let forwarded_for = || headers.get_all(headers::FORWARDED_FOR).iter().next_back()?.to_str().ok();
        let forwarded_for = self.owner.is_trusted_proxy.then(forwarded_for).flatten();
        local.owner(&self.owner, token, forwarded_for)
    }

    fn origin_of(&self, headers: &HeaderMap) -> outcome::Origin {
        outcome::Origin {
            local: self.node.local.clone(),
            owner: self.owner_of(headers),
            address: self.caller.address,
            runtime_number: self.caller.runtime_number(),
        }
    }

    /// Describes the caller of an HTTP request that is not a gRPC call: its token and its owner.
    pub(crate) fn http_caller(&self, headers: &HeaderMap) -> Caller {
        let mut caller = self.caller.clone();
        let token = headers.get(http::header::AUTHORIZATION);
        caller.token = token.map(|token| String::from_utf8_lossy(token.as_bytes()).into_owned());
        caller.owner = Some(self.owner_of(headers));
        caller
    }

    /// Describes the caller of `request`: its token, certificate, deadline and trace span.
    fn caller<T>(&self, request: &tonic::Request<T>) -> Caller {
        let metadata = request.metadata().as_ref();
        let token = metadata.get(headers::TOKEN).or_else(|| metadata.get(http::header::AUTHORIZATION));
        let mut caller = self.caller.clone();
        // If a gateway forwards the call, the certificate is the gateway's and does not identify the client.
        if metadata.contains_key(headers::FROM_GATEWAY) {
            caller.certificate_name = None;
        }
        // Keep a token that is not valid UTF-8: it must be rejected later, not ignored.
        caller.token = token.map(|token| String::from_utf8_lossy(token.as_bytes()).into_owned());
        caller.deadline = routes::timeout_of(metadata).ok().flatten().map(|t| Instant::now() + t);
        if let Some(Waited { time, has_arrived }) = request.extensions().get() {
            caller.set_waited(*time);
            caller.has_arrived = *has_arrived;
        }
        caller.span = request.extensions().get::<Span>().cloned().unwrap_or_default();
        caller.owner = Some(self.owner_of(metadata));
        caller.memory = Some(self.client.clone());
        caller
    }
}
