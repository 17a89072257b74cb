//! The actor that sends messages to one other member. If a stream to the member is open, messages use the stream,
//! otherwise POST requests.
//!
//! Raft's thread puts messages into the inbox. The actor never waits: if the queue of a stream or of POST requests is
//! full, the message is dropped and counted. The member is then reported as unreachable, at most once per batch of
//! messages. The tasks that dial, probe and send databases end with the actor. The tasks that post messages end later,
//! when their queue is empty.

use std::{
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use actd_client::pb::raftpb::{Message, MessageType};
use actd_kit::{
    actor::{
        Actor, NoEffect, Sender, Stats, Turn,
        shell::{Flow, exit_on_panic},
        stats::Refusal,
    },
    sim::{self, Bug},
};
use actd_store::{
    cluster::ids::hex,
    watch::hints::{Hint, PrefixId},
};
use tokio::task::{AbortHandle, JoinSet};

use super::{
    codec::StreamKind,
    hints::HintMessage,
    message_bytes,
    metrics::PeerMetrics,
    post::{self, PipelineSender, PostTarget},
    probe::Prober,
    reader::StreamReader,
    status::PeerUrls,
    stream::StreamQueue,
    wire::TransportState,
};
use crate::raft::SnapshotRequest;

/// Changes of the watched prefixes are collected for this long. An API server that starts creates many watchers in a row.
const ANNOUNCEMENT_DELAY: Duration = Duration::from_millis(50);

// Nearly all messages are the large ones, so a box would only add an allocation.
#[allow(clippy::large_enum_variant)]
pub(crate) enum PeerMessage {
    /// A raft message with entries, or a `MsgSnap`. With `MsgSnap`, raft requests that a database snapshot is sent.
    Send(Message),
    /// The timer for [`ANNOUNCEMENT_DELAY`].
    Announce,
}

impl actd_kit::actor::Message for PeerMessage {
    const KINDS: &'static [&'static str] = &["append", "snapshot", "proposal", "announce"];

    fn kind(&self) -> usize {
        let Self::Send(message) = self else { return 3 };
        match message.r#type() {
            MessageType::MsgApp => 0,
            MessageType::MsgSnap => 1,
            _ => 2,
        }
    }

    fn bytes(&self) -> usize {
        match self {
            Self::Send(message) => message_bytes(message),
            Self::Announce => 0,
        }
    }
}

pub(crate) enum Control {
    /// Sends a message without entries.
    Send(Box<Message>),
    /// The other member has opened a stream, which this member can now use to send messages.
    StreamOpened {
        kind: StreamKind,
        queue: StreamQueue,
        is_actd: bool,
    },
    /// The connection of a stream was closed.
    StreamClosed(StreamKind),
    /// This member has opened a stream, or the port of its last stream has refused a connection.
    Dialled {
        is_refused: bool,
    },
    /// [`PeerMetrics::hints`] has a hint for this prefix.
    Hint(PrefixId),
    /// The prefixes that are watched on this member have changed.
    PrefixesChanged,
    Stop,
}

/// The arguments of [`PeerActor::start`].
pub(crate) struct PeerParts {
    pub shared: Arc<TransportState>,
    pub id: u64,
    pub urls: Arc<PeerUrls>,
    pub metrics: Arc<PeerMetrics>,
    pub stats: Arc<Stats>,
    pub actor: Sender<PeerMessage, Control>,
}

pub(crate) struct PeerActor {
    shared: Arc<TransportState>,
    id: u64,
    metrics: Arc<PeerMetrics>,
    stats: Arc<Stats>,
    append_stream: Option<StreamQueue>,
    message_stream: Option<StreamQueue>,
    pipeline: PipelineSender,
    target: PostTarget,
    /// True if a message may have been lost since the member was last reported as unreachable.
    has_lost_messages: bool,
    is_refused: bool,
    /// The prefixes that were last announced on the message stream. `None` unless an actd member has opened this stream.
    announced: Option<Vec<PrefixId>>,
    is_announcement_due: bool,
    /// The hints of this turn. They are sent in one message.
    hints: Vec<Hint>,
    /// The tasks that read the member's streams, probe the member, and send databases to it. Dropping the set aborts
    /// them.
    tasks: JoinSet<()>,
    /// The task of the newest snapshot.
    transfer: Option<AbortHandle>,
}

impl PeerActor {
    /// Creates the actor and starts its tasks. Must be called on the thread that runs the actor.
    pub(crate) fn start(parts: PeerParts) -> Self {
        let PeerParts { shared, id, urls, metrics, stats, actor } = parts;
        let target = PostTarget { shared: shared.clone(), metrics: metrics.clone(), urls: urls.clone(), id };
        let (pipeline, worker) = post::new_pipeline();
        let mut tasks = JoinSet::new();
        for _ in 0..post::PIPELINE_WORKERS {
            // Do not add these tasks to `tasks`, because they must outlive the actor: they send the messages that are
            // still in the queue.
            actix_rt::spawn(exit_on_panic("peer pipeline", worker.clone().run(target.clone())));
        }
        for kind in [StreamKind::Append, StreamKind::Message] {
            let (shared, metrics, urls, actor) = (shared.clone(), metrics.clone(), urls.clone(), actor.clone());
            tasks.spawn(exit_on_panic("peer stream", StreamReader { shared, metrics, urls, actor, id, kind }.run()));
        }
        let prober = Prober { shared: shared.clone(), metrics: metrics.clone(), urls, id };
        tasks.spawn(exit_on_panic("peer prober", prober.run()));
        Self {
            shared,
            id,
            metrics,
            stats,
            append_stream: None,
            message_stream: None,
            pipeline,
            target,
            has_lost_messages: false,
            is_refused: false,
            announced: None,
            is_announcement_due: false,
            hints: Vec::new(),
            tasks,
            transfer: None,
        }
    }

    /// Puts a message into the queue of a stream, or into the queue for POST requests if no suitable stream is open.
    /// Returns false if the message was dropped.
    fn try_send(&mut self, message: Message) -> bool {
        let stream = match message.r#type() {
            MessageType::MsgApp => self.append_stream.as_ref().or(self.message_stream.as_ref()),
            _ => self.message_stream.as_ref(),
        };
        match stream {
            Some(queue) => queue.try_push(message),
            None => self.pipeline.try_push(message),
        }
    }

    /// Ends an older transfer, because a member receives only one snapshot at a time.
    fn send_snapshot(&mut self, request: SnapshotRequest, message: Message) {
        if let Some(older) = self.transfer.take().filter(|older| !older.is_finished())
            && !sim::has(Bug::TransfersCancelEachOther)
        {
            tracing::info!(peer = hex(self.id), "replacing a database snapshot by a newer one");
            older.abort();
        }
        // Remove finished tasks from the set.
        while self.tasks.try_join_next().is_some() {}
        let transfer = exit_on_panic("peer snapshot", self.target.clone().send_snapshot(request, message));
        self.transfer = Some(self.tasks.spawn_on(transfer, &self.shared.background_runtime));
    }

    fn announce_soon(&mut self, turn: &mut Turn<Self>) {
        if self.announced.is_some() && !std::mem::replace(&mut self.is_announcement_due, true) {
            turn.after(ANNOUNCEMENT_DELAY, PeerMessage::Announce);
        }
    }

    fn announce(&mut self, turn: &mut Turn<Self>) {
        let (Some(announced), Some(stream)) = (&mut self.announced, &self.message_stream) else { return };
        let prefixes = self.shared.events.watched_prefixes();
        if prefixes == *announced {
            return;
        }
        match stream.push_if_idle(HintMessage::Prefixes(prefixes.clone()).encode()) {
            true => *announced = prefixes,
            false => self.announce_soon(turn),
        }
    }

    fn send_hints(&mut self) {
        let hints = std::mem::take(&mut self.hints);
        if let (Some(_), Some(stream)) = (&self.announced, &self.message_stream) {
            stream.push_if_idle(HintMessage::Hints(hints).encode());
        }
    }

    fn record_dropped_message(&mut self) {
        self.has_lost_messages = true;
        self.metrics.sent_failures.increment(1);
        self.stats.count_refusal(Refusal::Dropped);
    }

    /// A refusal alone is no crash: while the member's own connections are open, a proxy or a firewall is more likely.
    fn report_if_crashed(&self) {
        if self.is_refused && self.append_stream.is_none() && self.message_stream.is_none() {
            self.shared.events.on_connection_refused(self.id);
        }
    }

    fn stream_mut(&mut self, kind: StreamKind) -> &mut Option<StreamQueue> {
        match kind {
            StreamKind::Append => &mut self.append_stream,
            StreamKind::Message => &mut self.message_stream,
        }
    }
}

impl Actor for PeerActor {
    type Message = PeerMessage;
    type Control = Control;
    type Effect = NoEffect;

    fn on_message(&mut self, message: PeerMessage, turn: &mut Turn<Self>) {
        let PeerMessage::Send(message) = message else {
            self.is_announcement_due = false;
            return self.announce(turn);
        };
        if let Some(request) = SnapshotRequest::of(&message) {
            self.send_snapshot(request, message);
        } else if !self.try_send(message) {
            self.record_dropped_message();
        }
    }

    fn on_control(&mut self, control: Control, turn: &mut Turn<Self>) -> Flow {
        match control {
            Control::Send(message) => {
                if !self.try_send(*message) {
                    self.record_dropped_message();
                }
            }
            Control::StreamOpened { kind, queue, is_actd } => {
                self.metrics.status.mark_connected();
                // This drops the queue of the previous stream, and thereby closes that stream.
                self.has_lost_messages |= self.stream_mut(kind).replace(queue).is_some();
                if kind == StreamKind::Message {
                    self.metrics.has_message_stream.store(true, Relaxed);
                    self.announced = is_actd.then(Vec::new);
                    self.announce(turn);
                }
            }
            Control::StreamClosed(kind) => {
                let stream = self.stream_mut(kind);
                // If the queue is still connected, it belongs to a newer stream that has replaced the closed one.
                if stream.as_ref().is_some_and(StreamQueue::is_disconnected) {
                    *stream = None;
                    self.metrics.has_message_stream.store(self.message_stream.is_some(), Relaxed);
                    self.metrics.status.mark_disconnected();
                    self.has_lost_messages = true;
                    self.report_if_crashed();
                }
            }
            Control::Dialled { is_refused } => {
                self.is_refused = is_refused;
                self.report_if_crashed();
            }
            Control::Hint(prefix) => self.hints.extend(self.metrics.hints.take(prefix)),
            Control::PrefixesChanged => self.announce_soon(turn),
            Control::Stop => return Flow::Stop,
        }
        Flow::Continue
    }

    fn on_turn_end(&mut self, _: &mut Turn<Self>) {
        if !self.hints.is_empty() {
            self.send_hints();
        }
        if std::mem::take(&mut self.has_lost_messages) {
            self.shared.events.on_unreachable(self.id);
        }
    }
}

impl Drop for PeerActor {
    fn drop(&mut self) {
        self.metrics.status.mark_disconnected();
        self.metrics.hints.set_prefixes([]);
    }
}
