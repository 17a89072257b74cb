//! The Watch service of the gRPC proxy. Clients that watch the same keys share one watch on the cluster.
//!
//! An actor ([`Group`]) serves all watchers with the same keys, options and user. A watcher that needs old events
//! starts with a separate watch on the cluster. Once this watch has caught up, the watcher moves to the shared watch,
//! and the separate watch is closed.
//!
//! Watchers share the bytes of long events, too. While their memory is used up, no further ones are read from the
//! cluster.

use std::{
    collections::HashMap,
    sync::{
        Arc, Mutex, PoisonError, Weak,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
};

use actd_client::{
    Client,
    pb::{
        etcdserverpb::{
            RangeRequest, ResponseHeader, WatchCreateRequest, WatchRequest, WatchResponse, watch_request::RequestUnion,
        },
        record::{Event, RawEvent},
    },
};
use actd_kit::{
    actor::Gate,
    web::clients::{self, Clients, SMALL_BYTES, attach},
};
use actd_store::watch_hub;
use bytes::Bytes;
use prost::Message as _;
use tokio::{
    sync::{Notify, mpsc, oneshot},
    task::AbortHandle,
};
use tonic::{Request, Response, Status, Streaming};

use super::grpc::Proxy;
use crate::api::{body, incoming::ResponseStream};

/// Maximum number of responses that are queued for a client. If the queue is full, the client is too slow and its
/// stream is closed.
const RESPONSES_MAX: usize = 1024;
/// Responses from this size on pass one at a time if memory is short, so that they never delay the event of a single
/// put.
const LARGE_REVISION_BYTES: usize = 4 << 20;

/// The queue of responses for one client.
#[derive(Clone, Debug)]
struct ResponseQueue {
    queue: mpsc::Sender<Result<watch_hub::Response, Status>>,
    memory: clients::Client,
    /// Notified when the queue is full, to close the stream.
    overflow_notice: Arc<Notify>,
}

impl ResponseQueue {
    /// Returns false if the client has disconnected or is too slow.
    fn send(&self, response: Result<WatchResponse, Status>) -> bool {
        self.send_shared(response.map(watch_hub::Response::from))
    }

    fn send_shared(&self, response: Result<watch_hub::Response, Status>) -> bool {
        let sent = self.queue.try_send(response);
        if let Err(mpsc::error::TrySendError::Full(_)) = sent {
            self.overflow_notice.notify_one();
        }
        sent.is_ok()
    }
}

/// The keys and options that all watchers of a group have in common.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Topic {
    key: Bytes,
    end: Bytes,
    prev_kv: bool,
    /// The token of the user. Users do not share watches, because they may have different permissions.
    token: Vec<u8>,
    /// Whether the cluster must end the watch if the member that serves it knows no leader.
    requires_leader: bool,
}

#[derive(Debug)]
struct Watcher {
    /// Identifies the watcher. The number is unique in this process.
    number: u64,
    /// The watch ID that the client uses.
    id: i64,
    /// This watcher has received all events before this revision.
    next_revision: i64,
    /// Kinds of events that are not sent to this watcher: 0 for puts, 1 for deletions. The filters in etcd's API have
    /// the same numbers.
    excluded_kinds: Vec<i32>,
    wants_progress: bool,
    responses: ResponseQueue,
    /// Dropped together with the watcher, so that the client's stream knows that the watcher has ended.
    _alive: Arc<()>,
}

/// A response of the cluster, while it is passed to its watchers.
struct Delivery {
    /// The response without its events.
    message: WatchResponse,
    raw_events: Vec<RawEvent>,
    events: Vec<Event>,
    /// The gate that counts the events. `None` if they are too short for that.
    gate: Option<Gate>,
    /// The encoded events of earlier watchers, by their number and the kinds that they exclude.
    joined: HashMap<(usize, [bool; 2]), Bytes>,
}

impl Watcher {
    /// Sends the events that this watcher has not received yet. Returns false if the watcher has ended.
    fn deliver(&mut self, delivery: &mut Delivery) -> bool {
        let Delivery { message: response, raw_events, events, gate, joined } = delivery;
        let revision = response.header.as_ref().map_or(0, |header| header.revision);
        let is_new = |event: &Event| event.kv.as_ref().is_some_and(|kv| kv.mod_revision >= self.next_revision);
        let is_wanted = |event: &Event| !self.excluded_kinds.contains(&event.kind);
        let wanted = raw_events.iter().zip(&*events).filter(|(_, event)| is_new(event) && is_wanted(event));
        let wanted: Vec<_> = wanted.map(|(raw, _)| raw.clone()).collect();
        self.next_revision = next_revision_after(events, revision).max(self.next_revision);
        let is_progress = raw_events.is_empty() && self.wants_progress;
        if wanted.is_empty() && !response.canceled && !is_progress {
            return !self.responses.queue.is_closed();
        }
        let mut own = watch_hub::Response::from(WatchResponse { watch_id: self.id, ..response.clone() });
        if let Some(gate) = gate {
            let excluded = [0, 1].map(|kind| self.excluded_kinds.contains(&kind));
            let shared = joined.entry((wanted.len(), excluded)).or_insert_with(|| {
                let encoded = watch_hub::join_events(&wanted);
                let permit = gate.take(encoded.len());
                attach(encoded, permit)
            });
            own.long_events = attach(shared.clone(), self.responses.memory.claim(gate, shared.len()));
        } else {
            own.message.events = wanted;
        }
        self.responses.send_shared(Ok(own)) && !response.canceled
    }
}

/// Returns the lowest revision that events after a response can have. `events` are the events of that response, and
/// `revision` is the revision in its header.
fn next_revision_after(events: &[Event], revision: i64) -> i64 {
    match events.last().and_then(|event| event.kv.as_ref()) {
        Some(kv) => kv.mod_revision + 1,
        // A progress report means that there are no further events up to this revision.
        None => revision + 1,
    }
}

enum Message {
    /// A new watcher, and the `catch_up_revision` for its watch: the cluster's revision at the time of the request,
    /// plus 1.
    Join(Watcher, i64),
    /// The watcher with this number has ended. The sender is dropped when the watcher gets no more responses.
    Leave(u64, Option<oneshot::Sender<()>>),
    /// A response that the watch with this number has received.
    Received(u64, Result<Box<Delivery>, Status>),
}

/// A watch on the cluster, and the watchers that receive its events.
struct SharedWatch {
    number: u64,
    /// This watch has received all events before this revision.
    next_revision: i64,
    /// The watch has caught up when `next_revision` reaches this revision.
    catch_up_revision: i64,
    watchers: Vec<Watcher>,
    task: AbortHandle,
}

impl SharedWatch {
    /// Returns whether the watch has caught up. Only then can other watchers share it.
    fn has_caught_up(&self) -> bool {
        self.next_revision >= self.catch_up_revision
    }
}

impl Drop for SharedWatch {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// The groups of all topics, and metrics about shared watches.
#[derive(Debug)]
pub(crate) struct WatchGroups {
    large_revisions: Gate,
    /// The mailbox of each group.
    mailboxes: Mutex<HashMap<Topic, mpsc::UnboundedSender<Message>>>,
    next_number: AtomicU64,
    /// Number of events that the cluster did not have to send again, because several watchers share a watch.
    pub shared_events: AtomicU64,
    /// Number of watchers that share a watch on the cluster with an earlier watcher.
    pub shared_watchers: AtomicU64,
}

impl Default for WatchGroups {
    fn default() -> Self {
        Self {
            large_revisions: Gate::new("large_revisions", 1, usize::MAX),
            mailboxes: Mutex::default(),
            next_number: 0.into(),
            shared_events: 0.into(),
            shared_watchers: 0.into(),
        }
    }
}

struct Group {
    topic: Topic,
    client: Client,
    groups: Arc<WatchGroups>,
    /// The sender for this group's mailbox. The tasks that receive events from the cluster use it.
    messages: mpsc::UnboundedSender<Message>,
    watches: Vec<SharedWatch>,
}

impl Group {
    async fn run(mut self, mut mailbox: mpsc::UnboundedReceiver<Message>) {
        while let Some(message) = mailbox.recv().await {
            let old_count = self.shared_watchers();
            match message {
                Message::Join(watcher, catch_up_revision) => self.join(watcher, catch_up_revision),
                Message::Leave(number, _left) => {
                    self.watches.iter_mut().for_each(|watch| watch.watchers.retain(|watcher| watcher.number != number));
                }
                Message::Received(number, response) => self.on_response(number, response),
            }
            self.watches.retain(|watch| !watch.watchers.is_empty());
            let change = self.shared_watchers().wrapping_sub(old_count);
            self.groups.shared_watchers.fetch_add(change, Relaxed);
            if self.watches.is_empty() {
                let mut mailboxes = self.groups.mailboxes.lock().unwrap_or_else(PoisonError::into_inner);
                // New watchers are sent to the mailbox while this lock is held, so the group cannot end while a watcher
                // joins.
                if mailbox.is_empty() {
                    mailboxes.remove(&self.topic);
                    return;
                }
            }
        }
    }

    fn shared_watchers(&self) -> u64 {
        self.watches.iter().map(|watch| watch.watchers.len().saturating_sub(1) as u64).sum()
    }

    fn join(&mut self, watcher: Watcher, catch_up_revision: i64) {
        let shared =
            self.watches.iter_mut().find(|watch| watch.has_caught_up() && watch.next_revision <= watcher.next_revision);
        if let Some(watch) = shared {
            watch.watchers.push(watcher);
            return;
        }
        let watch = self.client.watch_responses(WatchCreateRequest {
            key: self.topic.key.clone(),
            range_end: self.topic.end.clone(),
            start_revision: watcher.next_revision,
            prev_kv: self.topic.prev_kv,
            progress_notify: true,
            ..Default::default()
        });
        let mut watch = if self.topic.requires_leader { watch.ends_without_leader() } else { watch };
        let (number, messages) = (self.groups.next_number.fetch_add(1, Relaxed), self.messages.clone());
        let groups = self.groups.clone();
        let clients = watcher.responses.memory.all().clone();
        let task = tokio::spawn(async move {
            loop {
                let received = match watch.next().await {
                    Ok(response) => Ok(groups.prepare_delivery(&clients, response).await),
                    Err(e) => Err(Status::from(e)),
                };
                let is_last = received.as_ref().map_or(true, |delivery| delivery.message.canceled);
                if messages.send(Message::Received(number, received)).is_err() || is_last {
                    return;
                }
            }
        });
        let (next_revision, task) = (watcher.next_revision, task.abort_handle());
        self.watches.push(SharedWatch { number, next_revision, catch_up_revision, watchers: vec![watcher], task });
    }

    fn on_response(&mut self, number: u64, response: Result<Box<Delivery>, Status>) {
        let Some(index) = self.watches.iter().position(|watch| watch.number == number) else { return };
        let mut delivery = match response {
            Ok(delivery) => delivery,
            Err(status) => {
                let watch = self.watches.remove(index);
                watch.watchers.iter().for_each(|watcher| _ = watcher.responses.send(Err(status.clone())));
                return;
            }
        };
        let watch = &mut self.watches[index];
        let copies = (delivery.events.len() * watch.watchers.len().saturating_sub(1)) as u64;
        self.groups.shared_events.fetch_add(copies, Relaxed);
        watch.watchers.retain_mut(|watcher| watcher.deliver(&mut delivery));
        let revision =
            next_revision_after(&delivery.events, delivery.message.header.map_or(0, |header| header.revision));
        watch.next_revision = watch.next_revision.max(revision);
        // If this watch and another one have caught up, move all watchers of this watch to the other one. A watch
        // without watchers is closed. The other watch must not be ahead, because the moved watchers would miss the
        // events that it has already received.
        let (next_revision, has_caught_up) = (watch.next_revision, watch.has_caught_up());
        let other = self
            .watches
            .iter()
            .position(|other| other.number != number && other.has_caught_up() && other.next_revision <= next_revision);
        if let Some(other) = other.filter(|_| has_caught_up) {
            let watchers = std::mem::take(&mut self.watches[index].watchers);
            self.watches[other].watchers.extend(watchers);
        }
    }
}

impl WatchGroups {
    /// Waits until there is memory for the events of a response.
    async fn prepare_delivery(&self, clients: &Clients, mut message: WatchResponse) -> Box<Delivery> {
        let bytes = message.encoded_len();
        let gate = match bytes {
            ..=SMALL_BYTES => None,
            LARGE_REVISION_BYTES.. if bytes > clients.spare_response_bytes() => Some(self.large_revisions.clone()),
            _ => Some(clients.response_gate().clone()),
        };
        if let Some(gate) = &gate {
            clients.wait_at(gate, gate.enter(bytes)).await;
        }
        let raw_events = std::mem::take(&mut message.events);
        let events = raw_events.iter().filter_map(|event| Event::of(event).ok()).collect();
        Box::new(Delivery { message, raw_events, events, gate, joined: HashMap::new() })
    }

    fn join(
        self: &Arc<Self>,
        client: &Client,
        topic: Topic,
        watcher: Watcher,
        catch_up_revision: i64,
    ) -> mpsc::UnboundedSender<Message> {
        let mut mailboxes = self.mailboxes.lock().unwrap_or_else(PoisonError::into_inner);
        let messages = mailboxes.entry(topic.clone()).or_insert_with(|| {
            let (messages, mailbox) = mpsc::unbounded_channel();
            let (client, groups, group_messages) = (client.clone(), self.clone(), messages.clone());
            tokio::spawn(Group { topic, client, groups, messages: group_messages, watches: Vec::new() }.run(mailbox));
            messages
        });
        let _ = messages.send(Message::Join(watcher, catch_up_revision));
        messages.clone()
    }
}

/// The stream of a client, with its watchers.
struct ClientStream {
    client: Client,
    token: Vec<u8>,
    requires_leader: bool,
    groups: Arc<WatchGroups>,
    responses: ResponseQueue,
    /// The client's watchers by their watch ID.
    watchers: HashMap<i64, WatcherHandle>,
    /// The next watch ID to assign if the client does not choose one. The proxy assigns each ID only once.
    next_id: i64,
}

/// A reference to a watcher in its group.
struct WatcherHandle {
    number: u64,
    group: mpsc::UnboundedSender<Message>,
    alive: Weak<()>,
}

impl Drop for ClientStream {
    fn drop(&mut self) {
        for watcher in self.watchers.values() {
            let _ = watcher.group.send(Message::Leave(watcher.number, None));
        }
    }
}

impl ClientStream {
    async fn create(&mut self, create: WatchCreateRequest) {
        self.watchers.retain(|_, watcher| watcher.alive.strong_count() > 0);
        let is_id_taken = create.watch_id != 0 && self.watchers.contains_key(&create.watch_id);
        let refusal = |header, reason: String| WatchResponse {
            header,
            watch_id: -1,
            created: true,
            canceled: true,
            cancel_reason: reason,
            ..Default::default()
        };
        // A linearizable read returns the current revision, and fails if the user has no permission for the keys.
        let probe = RangeRequest {
            key: if create.key.is_empty() { Bytes::from_static(b"\0") } else { create.key.clone() },
            range_end: create.range_end.clone(),
            count_only: true,
            ..Default::default()
        };
        let header: Option<ResponseHeader> = match self.client.range(probe).await {
            Ok(found) => found.header,
            Err(status) => {
                self.responses.send(Ok(refusal(None, status.message().to_owned())));
                return;
            }
        };
        if is_id_taken {
            let reason = "mvcc: duplicate watch ID provided on the WatchStream".to_owned();
            self.responses.send(Ok(refusal(header, reason)));
            return;
        }
        let id = match create.watch_id {
            0 => {
                while self.watchers.contains_key(&self.next_id) {
                    self.next_id += 1;
                }
                self.next_id += 1;
                self.next_id - 1
            }
            chosen => chosen,
        };
        let catch_up_revision = header.as_ref().map_or(0, |header| header.revision) + 1;
        self.responses.send(Ok(WatchResponse { header, watch_id: id, created: true, ..Default::default() }));
        let alive = Arc::new(());
        let watcher = Watcher {
            number: self.groups.next_number.fetch_add(1, Relaxed),
            id,
            next_revision: if create.start_revision > 0 { create.start_revision } else { catch_up_revision },
            excluded_kinds: create.filters,
            wants_progress: create.progress_notify,
            responses: self.responses.clone(),
            _alive: alive.clone(),
        };
        let topic = Topic {
            key: create.key,
            end: create.range_end,
            prev_kv: create.prev_kv,
            token: self.token.clone(),
            requires_leader: self.requires_leader,
        };
        let (number, alive) = (watcher.number, Arc::downgrade(&alive));
        let group = self.groups.join(&self.client, topic, watcher, catch_up_revision);
        self.watchers.insert(id, WatcherHandle { number, group, alive });
    }

    async fn cancel(&mut self, id: i64) {
        if let Some(watcher) = self.watchers.remove(&id) {
            let (left_tx, left) = oneshot::channel();
            let _ = watcher.group.send(Message::Leave(watcher.number, Some(left_tx)));
            // No event may follow the response.
            let _ = left.await;
            self.responses.send(Ok(WatchResponse { watch_id: id, canceled: true, ..Default::default() }));
        }
    }
}

impl Proxy {
    pub(super) async fn watch(
        &self,
        memory: &clients::Client,
        request: Request<Streaming<WatchRequest>>,
    ) -> Result<Response<ResponseStream<WatchResponse>>, Status> {
        let (client, token) = self.client_for(&request);
        let requires_leader = request.metadata().get("hasleader").is_some_and(|value| value == "true");
        let (queue, receiver) = mpsc::channel(RESPONSES_MAX);
        let overflow_notice = Arc::new(Notify::new());
        let responses = ResponseQueue { queue, memory: memory.clone(), overflow_notice: overflow_notice.clone() };
        let (groups, watchers) = (self.watch_groups.clone(), HashMap::new());
        let mut stream = ClientStream { client, token, requires_leader, groups, responses, watchers, next_id: 0 };
        let mut requests = request.into_inner();
        tokio::spawn(async move {
            loop {
                let request = tokio::select! {
                    request = requests.message() => request,
                    () = stream.responses.queue.closed() => return,
                };
                match request.map(|request| request.and_then(|request| request.request_union)) {
                    Ok(Some(RequestUnion::CreateRequest(create))) => stream.create(create).await,
                    Ok(Some(RequestUnion::CancelRequest(cancel))) => stream.cancel(cancel.watch_id).await,
                    Ok(Some(RequestUnion::ProgressRequest(_))) => {
                        // Like etcd, ignore the request. The watchers of this stream use several watches with different
                        // progress, so there is no common answer.
                        tracing::warn!(
                            "ignoring a progress request: the gRPC proxy does not know the progress of watches"
                        );
                    }
                    // The client will send no more requests. It receives events until it disconnects.
                    Ok(None) => return stream.responses.queue.closed().await,
                    Err(status) => {
                        stream.responses.send(Err(status));
                        return;
                    }
                }
            }
        });
        let responses = futures_util::stream::unfold(Some(receiver), move |receiver| {
            let overflow_notice = overflow_notice.clone();
            async move {
                let mut receiver = receiver?;
                tokio::select! {
                    biased;
                    () = overflow_notice.notified() => {
                        Some((Err(Status::resource_exhausted("the client is reading its events too slowly")), None))
                    }
                    response = receiver.recv() => {
                        let response = response?;
                        let continues = response.is_ok();
                        Some((response, continues.then_some(receiver)))
                    }
                }
            }
        });
        Ok(body::stream_response(Box::pin(responses), memory.clone(), |response, out| {
            out.push_watch_response(response, false)
        }))
    }
}
