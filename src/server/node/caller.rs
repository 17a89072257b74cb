//! The caller of an operation.

use std::{
    borrow::Cow,
    net::SocketAddr,
    sync::{Arc, LazyLock, atomic::Ordering::Relaxed},
    time::{Duration, Instant},
};

use actd_kit::{
    actor::{Owner, Permit, QueueFull, Source},
    web::clients::Client,
};
use actd_store::{
    auth::ROOT,
    request::{Error, ReplySender, Request, stages},
};
use opentelemetry::KeyValue;
use tokio::sync::oneshot;

use super::span_attributes;
use crate::{admission::Class, telemetry::Span};

/// The origin of a call: the client, its credentials, and the runtime that waits for the response.
///
/// `LocalMember::user` determines the user from the credentials.
#[derive(Clone, Debug)]
pub struct Caller {
    /// The number of the runtime in which the call waits. Responses are delivered to each runtime in batches.
    runtime_number: u16,
    /// For how long the call has waited before its start. 0 if that was short.
    waited_millis: u16,
    /// True if a member of the cluster makes the call. Such a call needs no permission.
    pub(super) is_member: bool,
    /// The owner of the call. When calls wait at a full gate, the owners take turns, and so do the connections of an
    /// owner. `None` if the call comes from this member itself.
    pub owner: Option<Owner>,
    /// Says which parts of admission control apply.
    pub(crate) class: Class,
    /// Whether load shedding has already let the call pass, when it was read from its socket.
    pub(crate) has_arrived: bool,
    /// Id of the client's connection, or 0 if there is no connection.
    pub connection: u64,
    /// Counts the memory of the responses. `None` if there is no connection.
    pub memory: Option<Client>,
    /// The calls of an owner take turns by this id: see `Prefixes::queue_id`.
    pub prefix: u64,
    /// The client's address. `None` for a Unix socket.
    pub address: Option<SocketAddr>,
    /// The time at which the client stops waiting.
    pub deadline: Option<Instant>,
    /// The token of the client's login. Forwarded calls contain it, so that the leader can check it.
    pub token: Option<String>,
    /// The user name in the client's certificate. It is used if the call has no token.
    pub certificate_name: Option<Arc<str>>,
    /// The tracing span of the call, or of its current step. Empty if the call is not traced.
    pub span: Span,
}

impl Caller {
    /// This member itself. Used for its actors, and for forwarded calls that another member has already
    /// checked. Responses are delivered to the main runtime.
    pub const MEMBER: Caller = Caller {
        runtime_number: 0,
        waited_millis: 0,
        is_member: true,
        owner: None,
        class: Class::Maintenance,
        has_arrived: false,
        connection: 0,
        memory: None,
        prefix: 0,
        address: None,
        deadline: None,
        token: None,
        certificate_name: None,
        span: Span::NONE,
    };

    /// Creates the caller for a client. `runtime_number` is the number of the RPC runtime that serves its connection,
    /// beginning with 1.
    pub fn client(runtime_number: usize) -> Self {
        assert!(runtime_number > 0, "runtime 0 is the member's own");
        let runtime_number = u16::try_from(runtime_number).expect("there are only a few runtimes");
        Self { runtime_number, ..Self::outside_rpc_runtimes() }
    }

    /// Creates the caller for a client of a metrics port. Responses are delivered to the main runtime.
    pub(crate) fn outside_rpc_runtimes() -> Self {
        Self { is_member: false, class: Class::Ordinary, ..Self::MEMBER }
    }

    /// Creates the caller for a call that another member has forwarded with the token of its client.
    pub fn forwarded(token: Option<String>) -> Self {
        Self { token, ..Self::outside_rpc_runtimes() }
    }

    /// Returns a caller with the permissions of a member, for requests that need no permission check. The
    /// result keeps the runtime, owner, connection, address and tracing span of `self`, but has no deadline.
    pub(crate) fn as_member(&self) -> Self {
        Self {
            runtime_number: self.runtime_number,
            owner: self.owner.clone(),
            connection: self.connection,
            memory: self.memory.clone(),
            address: self.address,
            span: self.span.clone(),
            ..Self::MEMBER
        }
    }

    /// Like [`Self::as_member`], for a write. Its log entry must name a user, whose permissions the applier checks.
    pub(super) fn as_root(&self) -> Self {
        Self { is_member: false, certificate_name: Some(ROOT.into()), ..self.as_member() }
    }

    /// Returns the same caller with at least the exemptions of `class`.
    pub(crate) fn with_class(&self, class: Class) -> Self {
        Self { class: self.class.max(class), ..self.clone() }
    }

    pub(crate) fn memory(&self) -> &Client {
        static UNLIMITED: LazyLock<Client> = LazyLock::new(Client::unlimited);
        self.memory.as_ref().unwrap_or_else(|| &UNLIMITED)
    }

    /// Waits until unread responses leave room for `bytes` more.
    pub(crate) async fn reserve_unread(&self, bytes: usize) -> Result<Permit, QueueFull> {
        self.memory().reserve_response(self.source(), bytes).await
    }

    /// Returns the same caller without its deadline, for work that continues after the call.
    pub(super) fn without_deadline(&self) -> Self {
        Self { deadline: None, ..self.clone() }
    }

    /// Returns the same caller with a new tracing span for one step of the call.
    pub(crate) fn with_span(&self, name: &'static str, attributes: impl FnOnce() -> Vec<KeyValue>) -> Cow<'_, Self> {
        if self.span.is_empty() {
            return Cow::Borrowed(self);
        }
        Cow::Owned(Self { span: self.span.step(name, attributes), ..self.clone() })
    }

    /// Returns the same caller with a new tracing span for a request that goes into the log.
    pub(super) fn with_request_span(&self, request: &Request) -> Cow<'_, Self> {
        if self.span.is_empty() {
            return Cow::Borrowed(self);
        }
        match span_attributes::logged(request) {
            Some((name, attributes)) => self.with_span(name, || attributes),
            None => Cow::Borrowed(self),
        }
    }

    /// Returns the deadline for a step that begins now: after `limit`, or earlier if the client stops waiting before
    /// that.
    pub(crate) fn deadline_within(&self, limit: Duration) -> Instant {
        let latest = Instant::now() + limit;
        self.deadline.map_or(latest, |deadline| deadline.min(latest))
    }

    pub(crate) fn runtime_number(&self) -> usize {
        self.runtime_number.into()
    }

    pub fn set_waited(&mut self, waited: Duration) {
        self.waited_millis = waited.as_millis().try_into().unwrap_or(u16::MAX);
    }

    pub(crate) fn waited(&self) -> Duration {
        Duration::from_millis(self.waited_millis.into())
    }

    /// Counts rows that were visited for this caller.
    pub(crate) fn count_rows(&self, rows: usize) {
        if let Some(owner) = &self.owner {
            owner.usage.rows_read.fetch_add(rows as u64, Relaxed);
        }
    }

    /// Notes that this caller reads many rows of this range, so that operators learn which keys it lists.
    pub(crate) fn note_list(&self, key: &[u8], range_end: &[u8]) {
        if let Some(owner) = &self.owner {
            owner.usage.listed_prefix.add(key, range_end);
        }
    }

    /// Returns the caller's place in the queue of a full gate.
    pub fn source(&self) -> Source {
        match &self.owner {
            None => Source::MEMBER,
            Some(owner) if self.class == Class::Priority => owner.source(self.connection).ahead_of_clients(),
            Some(owner) => Source { prefix: self.prefix, ..owner.source(self.connection) },
        }
    }

    /// Creates a channel for one response. `permit` is released when the response arrives.
    pub(super) fn reply_channel<T>(&self, permit: Permit) -> (ReplySender<T>, oneshot::Receiver<Result<T, Error>>) {
        let (mut reply, answer) = ReplySender::new(self.runtime_number(), permit);
        reply.owner.clone_from(&self.owner);
        reply.stages = stages::current();
        (reply, answer)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The task of each watch stream contains a caller, and tasks grow in steps of 128 bytes. If the caller must grow,
    /// measure the row `idle watch stream` of the benchmark `versus_etcd`.
    #[test]
    fn a_caller_stays_small() {
        assert!(size_of::<Caller>() <= 136, "{} bytes", size_of::<Caller>());
    }
}
