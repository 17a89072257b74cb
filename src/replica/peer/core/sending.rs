//! Sends raft's messages: on a stream if the other member has opened one, otherwise as posts. A snapshot is always a post.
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
    sim::{self, Bug},
};
use actd_store::cluster::ids::hex;
use tokio::sync::oneshot;

use super::Peer;
use crate::{
    peer::{
        codec::StreamKind,
        message_bytes,
        messages::{Failure, Task},
    },
    raft::SnapshotRequest,
    snapshotter::Format,
};

/// Time between a snapshot that has failed and the next one.
pub(crate) const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Time between two snapshots for a member that has no room for them.
const NO_ROOM_RETRY_DELAY: Duration = Duration::from_secs(5);
/// Limits on the messages that wait to be posted. An empty queue accepts a message of any size.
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
    fn try_push(&mut self, message: Message) -> bool {
        let bytes = self.queued_bytes + message_bytes(&message);
        let is_within_limits = self.queue.len() < QUEUE_MAX && bytes <= buffer_bytes(QUEUE_BYTES_MAX);
        let has_room = self.queue.is_empty() || is_within_limits;
        if has_room {
            self.queue.push_back(message);
            self.queued_bytes = bytes;
        }
        has_room
    }

    pub(super) fn on_new_stream(&mut self) {
        self.running.iter_mut().for_each(|post| post.is_outdated = true);
    }
}

pub(super) enum Transfer {
    /// Waits for a probe or a new stream to tell whether the member runs actd or etcd. If the probe fails, etcd's format is
    /// used. actd can read that format, too, but the transfer takes more than twice as long and cannot be resumed.
    Waiting { request: SnapshotRequest, message: Box<Message> },
    /// Dropping this cancels the effect.
    Running { number: u64, cancel: oneshot::Sender<()> },
    /// Raft is told of the failure only at `report_at`, because it then starts the next transfer at once.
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
        let append_stream = self.accepted(StreamKind::Append).filter(|_| message.r#type() == MessageType::MsgApp);
        let is_queued = match append_stream.or(self.accepted(StreamKind::Message)) {
            Some(stream) => stream.try_push(message),
            None => !self.state.urls.is_empty() && self.posts.try_push(message),
        };
        if !is_queued {
            self.has_lost_messages = true;
            self.wiring.handle.metrics.sent_failures.increment(1);
            self.wiring.handle.actor.stats.count_refusal(Refusal::Dropped);
        }
        self.start_posts(turn);
    }

    fn start_posts(&mut self, turn: &mut Turn<Self>) {
        while self.posts.running.len() < RUNNING_POSTS_MAX
            && !self.state.urls.is_empty()
            && let Some(message) = self.posts.queue.pop_front()
        {
            self.posts.queued_bytes -= message_bytes(&message);
            let url = self.state.urls[0].clone();
            let number = self.start(Task::Post(url.clone(), message), turn);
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
                // A post to an old address can fail after the member has connected again. Nothing would correct the state.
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
        if matches!(failure, Failure::OwnRemoval) {
            self.on_own_removal();
        }
    }

    /// Ends an older transfer, because a member receives only one snapshot at a time.
    fn send_snapshot(&mut self, request: SnapshotRequest, message: Message, turn: &mut Turn<Self>) {
        if let Some(Transfer::Running { cancel, .. }) = self.transfer.take() {
            tracing::info!(peer = hex(self.wiring.id), "replacing a database snapshot by a newer one");
            if sim::has(Bug::TransfersCancelEachOther) {
                std::mem::forget(cancel);
            }
        }
        self.transfer = Some(Transfer::Waiting { request, message: Box::new(message) });
        match self.state.report.asked_at {
            Some(_) => self.start_waiting_transfer(turn),
            None => self.probes.make_due(turn.now),
        }
    }

    pub(super) fn start_waiting_transfer(&mut self, turn: &mut Turn<Self>) {
        let is_waiting = |transfer: &mut Transfer| matches!(transfer, Transfer::Waiting { .. });
        let Some(Transfer::Waiting { request, message }) = self.transfer.take_if(is_waiting) else { return };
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
        let is_awaited = |transfer: &mut Transfer| matches!(transfer, Transfer::Running { number: awaited, .. } if *awaited == number);
        if self.transfer.take_if(is_awaited).is_none() {
            if sim::has(Bug::TransfersCancelEachOther) {
                self.wiring.events.on_snapshot_sent(request, result.is_ok());
            }
            return;
        }
        let Err(failure) = result else {
            self.mark_connected(now);
            return self.wiring.events.on_snapshot_sent(request, true);
        };
        // The streams show whether the member is connected. It may have refused only this snapshot.
        tracing::warn!(peer = hex(self.wiring.id), "cannot send a database snapshot: {failure}");
        self.wiring.handle.metrics.snapshot_failures.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
        self.on_send_failed(&failure);
        let delay = if matches!(failure, Failure::NoRoom(_)) { NO_ROOM_RETRY_DELAY } else { RETRY_DELAY };
        self.transfer = Some(Transfer::Failed { request, report_at: now + delay });
    }

    pub(super) fn end_retry_delay_if_due(&mut self, now: Instant) {
        let is_due = |transfer: &mut Transfer| transfer.due_at().is_some_and(|at| now >= at);
        if let Some(Transfer::Failed { request, .. }) = self.transfer.take_if(is_due)
            && !sim::has(Bug::FailedTransferIsNotReported)
        {
            self.wiring.events.on_snapshot_sent(request, false);
        }
    }
}
