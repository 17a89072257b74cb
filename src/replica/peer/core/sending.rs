//! Sends raft's messages: on a stream if the other member has opened one, otherwise as HTTP POST requests (`Posts`). A
//! snapshot is always sent as a POST request.
//!
//! The core never waits. If a queue is full, the message is dropped and counted, and raft is told.

use std::{
    collections::VecDeque,
    time::{Duration, Instant},
};

use actd_client::pb::raftpb::{Message, MessageType};
use actd_kit::{
    actor::{Turn, stats::Refusal},
    go::Url,
    memory::buffer_bytes,
    sim,
};
use actd_store::cluster::ids::hex;
use tokio::sync::oneshot;

use super::Peer;
use crate::{
    peer::{
        codec::StreamKind,
        message_bytes,
        messages::{Failure, Task},
        stream::StreamQueue,
    },
    raft::SnapshotRequest,
    snapshotter::Format,
};

/// Time between a snapshot that has failed and the next one.
pub(crate) const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Time between two snapshots for a member that has no room for them.
const NO_ROOM_RETRY_DELAY: Duration = Duration::from_secs(5);
/// Limits on the messages that wait to be sent as POST requests. An empty queue accepts a message of any size.
const QUEUE_MAX: usize = 64;
const QUEUE_BYTES_MAX: usize = 64 << 20;
const RUNNING_POSTS_MAX: usize = 4;

#[derive(Default)]
pub(super) struct Posts {
    queue: VecDeque<Message>,
    queued_bytes: usize,
    running: Vec<Post>,
}

struct Post {
    number: u64,
    url: Url,
    /// Whether a stream has opened since the message was queued.
    is_outdated: bool,
}

impl Posts {
    /// Queues the message. Returns false if the queue is full.
    fn try_push(&mut self, message: Message) -> bool {
        let queued_bytes = self.queued_bytes + message_bytes(&message);
        let is_within_limits = self.queue.len() < QUEUE_MAX && queued_bytes <= buffer_bytes(QUEUE_BYTES_MAX);
        // An empty queue accepts any message. Otherwise a message above the limit could never be sent.
        if !is_within_limits && !self.queue.is_empty() {
            return false;
        }
        self.queue.push_back(message);
        self.queued_bytes = queued_bytes;
        true
    }

    fn pop(&mut self) -> Option<Message> {
        let message = self.queue.pop_front()?;
        self.queued_bytes -= message_bytes(&message);
        debug_assert!(!self.queue.is_empty() || self.queued_bytes == 0, "an empty queue has no bytes");
        Some(message)
    }

    pub(super) fn on_new_stream(&mut self) {
        for post in &mut self.running {
            post.is_outdated = true;
        }
    }
}

pub(super) enum Transfer {
    /// Waits for a probe or a new stream to tell whether the member runs actd or etcd. If the probe fails, etcd's
    /// format is used. actd can read that format, too, but the transfer takes more than twice as long and cannot be
    /// resumed.
    Waiting { request: SnapshotRequest, message: Box<Message> },
    /// The snapshot is being sent. Dropping `cancel` cancels the effect that sends it.
    Running { number: u64, cancel: oneshot::Sender<()> },
    /// The transfer has failed. Raft starts the next transfer as soon as it learns of a failure, so the report is
    /// delayed until `report_at`.
    Failed { request: SnapshotRequest, report_at: Instant },
}

impl Transfer {
    pub(super) fn due_at(&self) -> Option<Instant> {
        if let Self::Failed { report_at, .. } = self { Some(*report_at) } else { None }
    }
}

impl Peer {
    pub(in crate::peer) fn send(&mut self, message: Message, turn: &mut Turn<Self>) {
        if let Some(request) = SnapshotRequest::of(&message) {
            return self.send_snapshot(request, message, turn);
        }
        let is_queued = match self.stream_for(&message) {
            Some(stream) => stream.try_push(message),
            None if self.state.urls.is_empty() => false,
            None => self.posts.try_push(message),
        };
        if !is_queued {
            self.has_lost_messages = true;
            self.wiring.handle.metrics.sent_failures.increment(1);
            self.wiring.handle.actor.stats.count_refusal(Refusal::Dropped);
        }
        self.start_posts(turn);
    }

    /// Appends have a stream of their own. While it is closed, they share the stream of all other messages.
    fn stream_for(&self, message: &Message) -> Option<&StreamQueue> {
        if message.r#type() == MessageType::MsgApp
            && let Some(stream) = self.accepted(StreamKind::Append)
        {
            return Some(stream);
        }
        self.accepted(StreamKind::Message)
    }

    fn start_posts(&mut self, turn: &mut Turn<Self>) {
        if self.state.urls.is_empty() {
            return;
        }
        while self.posts.running.len() < RUNNING_POSTS_MAX {
            let Some(message) = self.posts.pop() else { return };
            let url = self.state.urls[0].clone();
            let number = self.start(Task::Post(url.clone(), message), turn);
            // A message is queued for a POST request only while the message stream is closed. So if that stream is open
            // now, it has opened since the message was queued.
            let is_outdated = self.accepted(StreamKind::Message).is_some();
            self.posts.running.push(Post { number, url, is_outdated });
        }
    }

    pub(super) fn on_posted(&mut self, number: u64, result: Result<(), Failure>, turn: &mut Turn<Self>) {
        let Some(index) = self.posts.running.iter().position(|post| post.number == number) else { return };
        let post = self.posts.running.swap_remove(index);
        match result {
            Ok(()) => self.mark_connected(turn.now),
            Err(failure) => {
                tracing::debug!(peer = hex(self.wiring.id), "cannot post a message: {failure}");
                self.on_send_failed(&failure);
                // Ignore the failure of a request that is older than the newest stream: it may have gone to an old
                // address. Otherwise a connected member would be marked as disconnected, and nothing would correct
                // that.
                if !post.is_outdated {
                    self.on_url_failed(&post.url);
                    self.mark_disconnected();
                }
            }
        }
        self.start_posts(turn);
    }

    fn on_send_failed(&mut self, failure: &Failure) {
        self.has_lost_messages = true;
        self.wiring.handle.metrics.sent_failures.increment(1);
        if self.proves_own_removal(failure) {
            self.wiring.events.on_own_removal();
        }
    }

    /// Begins the transfer of a snapshot. Cancels an older transfer, because a member receives only one snapshot at a
    /// time.
    fn send_snapshot(&mut self, request: SnapshotRequest, message: Message, turn: &mut Turn<Self>) {
        let older_transfer = self.transfer.take();
        if let Some(Transfer::Running { cancel, .. }) = older_transfer {
            tracing::info!(peer = hex(self.wiring.id), "replacing a database snapshot with a newer one");
            sim::plant_bug!(TransfersCancelEachOther, std::mem::forget(cancel));
        }
        self.transfer = Some(Transfer::Waiting { request, message: Box::new(message) });
        // The format depends on whether the member runs actd, which only its report tells.
        let has_report = self.state.report.asked_at.is_some();
        if has_report {
            self.start_waiting_transfer(turn);
        } else {
            self.probes.make_due(turn.now);
        }
    }

    pub(super) fn start_waiting_transfer(&mut self, turn: &mut Turn<Self>) {
        let waiting = self.transfer.take_if(|transfer| matches!(transfer, Transfer::Waiting { .. }));
        let Some(Transfer::Waiting { request, message }) = waiting else { return };
        let format = if self.state.report.runs_actd() { Format::Records } else { Format::File };
        let (cancel, cancelled) = oneshot::channel();
        let number = self.start(Task::SendSnapshot { request, message: *message, format, cancelled }, turn);
        self.transfer = Some(Transfer::Running { number, cancel });
    }

    pub(super) fn on_snapshot_sent(
        &mut self,
        number: u64,
        request: SnapshotRequest,
        result: Result<(), Failure>,
        now: Instant,
    ) {
        let is_awaited = matches!(self.transfer, Some(Transfer::Running { number: awaited, .. }) if awaited == number);
        // A newer transfer has replaced this one. Raft waits only for the result of the newer one.
        if !is_awaited {
            sim::plant_bug!(TransfersCancelEachOther, self.wiring.events.on_snapshot_sent(request, result.is_ok()));
            return;
        }
        self.transfer = None;
        let Err(failure) = result else {
            self.mark_connected(now);
            self.wiring.events.on_snapshot_sent(request, true);
            return;
        };
        // The member stays connected: it may have refused only this snapshot. Its streams show whether it is down.
        tracing::warn!(peer = hex(self.wiring.id), "cannot send a database snapshot: {failure}");
        self.wiring.handle.metrics.snapshot_failures.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
        self.on_send_failed(&failure);
        let delay = if matches!(failure, Failure::NoRoom(_)) { NO_ROOM_RETRY_DELAY } else { RETRY_DELAY };
        self.transfer = Some(Transfer::Failed { request, report_at: now + delay });
    }

    /// Tells raft of a failed transfer when the delay has passed. Raft then starts the next one.
    pub(super) fn end_retry_delay_if_due(&mut self, now: Instant) {
        let Some(Transfer::Failed { request, report_at }) = self.transfer else { return };
        if now < report_at {
            return;
        }
        self.transfer = None;
        sim::plant_bug!(FailedTransferIsNotReported, return);
        self.wiring.events.on_snapshot_sent(request, false);
    }
}
