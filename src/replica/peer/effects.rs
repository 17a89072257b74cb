//! Carries out the effects of a peer actor. They move bytes, and decide nothing about the peer.

use std::{cell::RefCell, sync::Arc};

use actd_kit::{
    actor::{Environment, Registry, shell::exit_on_panic},
    go::Url,
};
use bytes::Bytes;
use http_body_util::Full;
use hyper::client::conn::http1::SendRequest;
use tokio::runtime::Handle;

use super::{
    core::Core,
    dial::run_on,
    messages::{Effect, Failure, Message, Outcome, Task},
    state::PeerHandle,
    wire::TransportState,
};

/// The member to which an effect connects.
#[derive(Clone)]
pub(super) struct Target {
    pub shared: Arc<TransportState>,
    pub peer: PeerHandle,
    pub id: u64,
}

pub(super) type Connection = SendRequest<Full<Bytes>>;

pub(super) struct Effects {
    target: Target,
    registry: Registry,
    idle_for_posts: IdleConnections,
    idle_for_probes: IdleConnections,
}

/// The connections that are open between two requests. There are at most as many as requests have run at the same time.
#[derive(Default)]
pub(super) struct IdleConnections(RefCell<Vec<(Url, Connection)>>);

impl IdleConnections {
    pub(super) fn take(&self, url: &Url) -> Option<Connection> {
        let mut idle = self.0.borrow_mut();
        idle.retain(|(idle_url, connection)| idle_url == url && !connection.is_closed());
        idle.pop().map(|(_, connection)| connection)
    }

    pub(super) fn add(&self, url: Url, connection: Connection) {
        self.0.borrow_mut().push((url, connection));
    }
}

impl Effects {
    /// The actor is removed from `registry` when it has stopped.
    pub(super) fn new(target: Target, registry: Registry) -> Self {
        Self { target, registry, idle_for_posts: Default::default(), idle_for_probes: Default::default() }
    }
}

impl Drop for Effects {
    fn drop(&mut self) {
        self.registry.remove_actor(&self.target.peer.actor.stats);
    }
}

impl Environment<Core> for Effects {
    async fn run(&self, Effect { number, task }: Effect) -> Message {
        let target = &self.target;
        let outcome = match task {
            Task::Dial(kind, url) => Outcome::Dialled(target.dial(kind, &url).await.map(Box::new)),
            Task::Read(kind, bytes) => {
                // In a task of its own, a received chunk does not make actix poll all other effects.
                let read = exit_on_panic("peer stream", target.clone().read(kind, bytes));
                Outcome::StreamEnded(run_on(&Handle::current(), read).await.unwrap_or_else(Failure::other))
            }
            Task::Probe(url) => Outcome::Probed(target.probe(url, &self.idle_for_probes).await.map(Box::new)),
            Task::ProbeLarge(url) => Outcome::ProbedLarge(target.probe_large(&url).await),
            Task::Post(url, message) => Outcome::Posted(target.post(url, message, &self.idle_for_posts).await),
            Task::SendSnapshot { request, message, format, cancelled } => {
                let send = exit_on_panic("peer snapshot", target.clone().send_snapshot(message, format));
                let result = tokio::select! {
                    biased;
                    _ = cancelled => Err(Failure::other("a newer snapshot has replaced it")),
                    sent = run_on(&target.shared.background_runtime, send) => {
                        sent.unwrap_or_else(|e| Err(Failure::other(e)))
                    }
                };
                Outcome::SnapshotSent(request, result)
            }
        };
        Message::Done(number, outcome)
    }
}
