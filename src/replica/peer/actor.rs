//! The shell of a peer actor: passes its messages to the core, and carries out its effects. The effects move bytes, and
//! decide nothing about the peer.

use std::{cell::RefCell, sync::Arc, time::Instant};

use actd_kit::{
    actor::{
        Actor, Environment, Registry, Turn,
        shell::{Flow, exit_on_panic},
    },
    go::Url,
};
use bytes::Bytes;
use http_body_util::Full;
use hyper::client::conn::http1::SendRequest;
use tokio::runtime::Handle;

use super::{
    core::Peer,
    dial::run_on,
    messages::{Control, Effect, Failure, Message, Outcome, Task},
    state::PeerHandle,
    wire::TransportState,
};

impl Actor for Peer {
    type Message = Message;
    type Control = Control;
    type Effect = Effect;

    /// The core limits its effects itself. This limit is high, so that a new stream never waits behind outdated
    /// effects, which still run although the core will ignore their results.
    const EFFECTS_MAX: usize = 1024;
    const HANDLES_RESULTS_WHILE_PAUSED: bool = true;

    fn on_message(&mut self, message: Message, turn: &mut Turn<Self>) {
        match message {
            Message::Send(message) => self.send(message, turn),
            Message::Done(number, outcome) => self.on_done(number, outcome, turn),
        }
    }

    fn on_control(&mut self, control: Control, turn: &mut Turn<Self>) -> Flow {
        match control {
            Control::Send(message) => self.send(*message, turn),
            Control::SetUrls(urls) => self.set_urls(urls, turn.now),
            Control::StreamAccepted { kind, queue, is_actd } => self.on_stream_accepted(kind, queue, is_actd, turn.now),
            Control::StreamClosed(kind) => self.on_stream_closed(kind),
            Control::AddressReported(fault) => self.on_address_reported(fault, turn.now),
            Control::PrefixesAnnounced(prefixes) => self.on_prefixes_announced(prefixes),
            Control::Hint(prefix) => self.on_hint(prefix),
            Control::PrefixesChanged => self.announce_soon(turn.now),
            Control::Stop => {
                self.stop();
                return Flow::Stop;
            }
        }
        Flow::Continue
    }

    fn on_turn_end(&mut self, turn: &mut Turn<Self>) {
        self.end_turn(turn);
    }

    fn next_wake(&self) -> Option<Instant> {
        self.due_at()
    }
}

/// The member to which an effect connects.
#[derive(Clone)]
pub(super) struct Target {
    pub shared: Arc<TransportState>,
    pub peer: PeerHandle,
    pub id: u64,
}

pub(super) type Connection = SendRequest<Full<Bytes>>;

/// Carries out the effects of one peer actor.
pub(super) struct Effects {
    target: Target,
    registry: Registry,
    idle_for_posts: IdleConnections,
    idle_for_probes: IdleConnections,
}

/// A pool of idle connections, for reuse by the next request. It never has more connections than requests have run at
/// the same time.
#[derive(Default)]
pub(super) struct IdleConnections {
    connections: RefCell<Vec<(Url, Connection)>>,
}

impl IdleConnections {
    /// Takes an open connection to `url`. Closes all connections to other URLs.
    pub(super) fn take(&self, url: &Url) -> Option<Connection> {
        let mut idle = self.connections.borrow_mut();
        idle.retain(|(idle_url, connection)| idle_url == url && !connection.is_closed());
        let (_, connection) = idle.pop()?;
        Some(connection)
    }

    pub(super) fn add(&self, url: Url, connection: Connection) {
        self.connections.borrow_mut().push((url, connection));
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

impl Environment<Peer> for Effects {
    async fn run(&self, Effect { number, task }: Effect) -> Message {
        let target = &self.target;
        let outcome = match task {
            Task::Dial(kind, url) => Outcome::Dialled(target.dial(kind, &url).await.map(Box::new)),
            Task::Read(kind, bytes) => {
                // Read the stream in a task of its own. Otherwise each received chunk would make actix poll all other
                // effects.
                let read = exit_on_panic("peer stream", target.clone().read(kind, bytes));
                let ended = run_on(&Handle::current(), read).await;
                Outcome::StreamEnded(ended.unwrap_or_else(Failure::other))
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
