//! Watch streams to both servers. The events of each watch are compared, but not how they are distributed over
//! responses.
//!
//! Events are compared at certain points at which no writes are running. An observer watches all keys. The expected
//! events of each watch are calculated from the observer's events.

use std::{collections::HashMap, time::Duration};

use actd_client::pb::etcdserverpb::{
    WatchCancelRequest, WatchCreateRequest, WatchProgressRequest, WatchRequest, WatchResponse,
    watch_request::RequestUnion,
};
use bytes::Bytes;
use common::{Client, EventRecord};
use tokio::{
    sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel},
    time::{Instant, timeout, timeout_at},
};
use tokio_stream::wrappers::UnboundedReceiverStream;

use crate::differential::answer::Identity;

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(15);
const PROGRESS_RETRY: Duration = Duration::from_millis(30);

/// A watch that exists on both servers.
#[derive(Debug)]
struct Watcher {
    id: i64,
    key: Bytes,
    range_end: Bytes,
    no_put: bool,
    no_delete: bool,
    prev_kv: bool,
    #[expect(dead_code, reason = "it is only printed")]
    fragment: bool,
    /// The requested start revision. 0 means that the client wants only new events.
    start_revision: i64,
    /// The first revision whose events were not compared yet.
    next_revision: i64,
    /// The start revision if it is the compacted revision, otherwise `None`. If a transaction has changed a key several
    /// times at this revision, only the last change is expected.
    compacted_start: Option<i64>,
    /// True if the watch has certainly caught up with all writes, because it began with new events or has received
    /// events. etcd calls such a watch synced.
    synced: bool,
    state: State,
}

#[derive(Clone, Copy, PartialEq, Debug)]
enum State {
    Live,
    /// The start revision was compacted. The server sends a canceled response, but the client must still cancel the
    /// watch.
    Compacted,
    Cancelled,
}

/// The responses of one server for one watch.
#[derive(Default)]
struct Received {
    events: Vec<EventRecord>,
    cancels: Vec<WatchResponse>,
    /// True if the last response was a fragment, so that more fragments must follow.
    in_fragment: bool,
    /// The revision of the last progress response. Later events must be newer.
    last_progress_revision: i64,
}

/// A watch stream to one server.
struct WatchStream {
    name: &'static str,
    requests: UnboundedSender<WatchRequest>,
    responses: UnboundedReceiver<Result<WatchResponse, tonic::Status>>,
    /// The index of each watcher in [`WatchPair::watchers`] by its watch id.
    watcher_by_id: HashMap<i64, usize>,
    /// The responses for each watcher, with the same indexes as [`WatchPair::watchers`].
    received: Vec<Received>,
    /// The response to the last create request, until [`WatchPair::create`] takes it.
    created: Option<WatchResponse>,
    /// The revision of the progress response that [`WatchPair::check_progress`] waits for. `None` until it has arrived.
    awaited_progress_revision: Option<i64>,
    /// The revision of the newest progress response so far. Later responses must not have a lower revision.
    last_progress_revision: i64,
    fragment_count: u64,
}

impl WatchStream {
    fn open(name: &'static str, client: &Client) -> Self {
        let (requests, outgoing) = unbounded_channel();
        let (incoming, responses) = unbounded_channel();
        let mut watch = client.watch.clone();
        // This task reads all the time, because unread responses would block other calls on the same connection. It
        // also opens the stream, because the server may send its headers only after the first request.
        tokio::spawn(async move {
            let mut stream = match watch.watch(UnboundedReceiverStream::new(outgoing)).await {
                Ok(stream) => stream.into_inner(),
                Err(status) => return drop(incoming.send(Err(status))),
            };
            while let Some(response) = stream.message().await.transpose() {
                if incoming.send(response).is_err() {
                    return;
                }
            }
        });
        Self {
            name,
            requests,
            responses,
            watcher_by_id: HashMap::new(),
            received: Vec::new(),
            created: None,
            awaited_progress_revision: None,
            last_progress_revision: 0,
            fragment_count: 0,
        }
    }

    fn send(&self, request: Option<RequestUnion>) {
        self.requests.send(WatchRequest { request_union: request }).expect("the stream is open");
    }

    fn on_response(&mut self, response: WatchResponse, identity: &Identity) {
        // Reference: semantics.md W-4, W-36, W-41, W-42, W-45
        let mut response = response;
        identity.normalise_header(&mut response.header);
        let revision = response.header.as_ref().map_or(0, |header| header.revision);
        if response.created {
            assert!(response.events.is_empty(), "the created response contains events");
            assert!(self.created.replace(response).is_none(), "more than one created response");
            return;
        }
        if response.watch_id == -1 && !response.canceled {
            assert!(response.events.is_empty(), "the progress response contains events");
            assert!(
                revision >= self.last_progress_revision,
                "progress {revision} is older than {}",
                self.last_progress_revision
            );
            self.last_progress_revision = revision;
            self.awaited_progress_revision = Some(revision);
            for received in &mut self.received {
                received.last_progress_revision = revision;
            }
            return;
        }
        let Some(&index) = self.watcher_by_id.get(&response.watch_id) else {
            panic!("response for unknown watch id {}", response.watch_id);
        };
        let received = &mut self.received[index];
        if response.canceled {
            received.cancels.push(response);
            return;
        }
        assert!(received.cancels.is_empty(), "watch {index} received events after its cancellation");
        received.in_fragment = response.fragment;
        self.fragment_count += u64::from(response.fragment);
        for raw in &response.events {
            let mut event = EventRecord::decode_raw(raw);
            event.kv.iter_mut().chain(&mut event.prev_kv).for_each(|record| identity.normalise_record(record));
            let revision = event.kv.as_ref().expect("an event contains a record").mod_revision;
            assert!(
                revision > received.last_progress_revision,
                "event of revision {revision} after progress {}",
                received.last_progress_revision
            );
            received.events.push(event);
        }
    }

    /// Receives responses until `done` returns true. After a timeout, panics with a message that contains `what`.
    async fn receive_until(&mut self, identity: &Identity, what: &str, done: impl Fn(&Self) -> bool) {
        let deadline = Instant::now() + RESPONSE_TIMEOUT;
        while !done(self) {
            let next = timeout_at(deadline, self.responses.recv()).await;
            let response =
                next.unwrap_or_else(|_| panic!("{} has not sent {what} within {RESPONSE_TIMEOUT:?}", self.name));
            let response = response.unwrap_or_else(|| panic!("the stream ended before {what}"));
            self.on_response(response.unwrap_or_else(|status| panic!("the stream failed: {status:?}")), identity);
        }
    }

    fn receive_available(&mut self, identity: &Identity) {
        while let Ok(response) = self.responses.try_recv() {
            self.on_response(response.unwrap_or_else(|status| panic!("the stream failed: {status:?}")), identity);
        }
    }
}

/// The result of creating a watch.
pub enum Created {
    Accepted,
    /// The watch was created, but the server cancels it, because its start revision was compacted.
    Compacted,
    Refused(String),
}

/// Two watch streams that get the same requests, one on each server.
pub struct WatchPair {
    sides: [WatchStream; 2],
    watchers: Vec<Watcher>,
}

impl WatchPair {
    pub fn open(clients: [&Client; 2]) -> Self {
        let [reference, subject] = clients;
        let sides = [WatchStream::open("the reference", reference), WatchStream::open("the subject", subject)];
        Self { sides, watchers: Vec::new() }
    }

    /// Creates the watch on both servers. Returns the result, or both responses if they differ.
    pub async fn create(
        &mut self,
        identities: &[Identity; 2],
        request: WatchCreateRequest,
        compact_revision: i64,
    ) -> Result<Created, Box<[WatchResponse; 2]>> {
        // Reference: semantics.md W-4
        for (side, identity) in self.sides.iter_mut().zip(identities) {
            side.send(Some(RequestUnion::CreateRequest(request.clone())));
            side.receive_until(identity, "a created response", |side| side.created.is_some()).await;
        }
        let [a, b] = &mut self.sides;
        let (created, other) = (a.created.take().expect("received above"), b.created.take().expect("received above"));
        if created != other {
            return Err(Box::new([created, other]));
        }
        if created.canceled {
            return Ok(Created::Refused(created.cancel_reason));
        }
        let revision = created.header.as_ref().map_or(0, |header| header.revision);
        let start_revision = request.start_revision;
        let is_compacted = start_revision > 0 && start_revision < compact_revision;
        let index = self.watchers.len();
        self.watchers.push(Watcher {
            id: created.watch_id,
            key: if request.key.is_empty() { Bytes::from_static(b"\0") } else { request.key },
            range_end: request.range_end,
            no_put: request.filters.contains(&0),
            no_delete: request.filters.contains(&1),
            prev_kv: request.prev_kv,
            fragment: request.fragment,
            start_revision,
            next_revision: if start_revision == 0 { revision + 1 } else { start_revision },
            synced: start_revision == 0 || start_revision > revision,
            compacted_start: (start_revision > 0 && start_revision == compact_revision).then_some(start_revision),
            state: if is_compacted { State::Compacted } else { State::Live },
        });
        for side in &mut self.sides {
            side.watcher_by_id.insert(created.watch_id, index);
            side.received.push(Received::default());
        }
        Ok(if is_compacted { Created::Compacted } else { Created::Accepted })
    }

    /// Cancels a watch on both servers. Returns whether it existed.
    pub async fn cancel(&mut self, identities: &[Identity; 2], id: i64) -> bool {
        // Reference: semantics.md W-17, W-19, W-36
        let target = self.watchers.iter().rposition(|w| w.id == id && w.state != State::Cancelled);
        // If the start revision was compacted, the server sends a canceled response before the client asks for one.
        if let Some(index) = target.filter(|index| self.watchers[*index].state == State::Compacted) {
            self.wait_for_cancels(identities, index, 1).await;
        }
        for side in &self.sides {
            side.send(Some(RequestUnion::CancelRequest(WatchCancelRequest { watch_id: id })));
        }
        let Some(index) = target else { return false };
        let earlier_cancels = usize::from(self.watchers[index].state == State::Compacted);
        self.watchers[index].state = State::Cancelled;
        self.wait_for_cancels(identities, index, earlier_cancels + 1).await;
        let [a, b] = &self.sides;
        assert_eq!(a.received[index].cancels, b.received[index].cancels, "canceled responses for id {id}");
        true
    }

    async fn wait_for_cancels(&mut self, identities: &[Identity; 2], index: usize, count: usize) {
        // Reference: semantics.md W-17, W-36
        for (side, identity) in self.sides.iter_mut().zip(identities) {
            side.receive_until(identity, "a canceled response", |s| s.received[index].cancels.len() >= count).await;
        }
    }

    /// Cancels all watches that might not be synced yet. Otherwise, timing decides whether the following compaction
    /// cancels them.
    pub async fn cancel_unsynced(&mut self, identities: &[Identity; 2]) {
        // Reference: semantics.md W-18, W-55
        let is_unsynced = |watcher: &&Watcher| watcher.state == State::Live && !watcher.synced;
        let ids: Vec<i64> = self.watchers.iter().filter(is_unsynced).map(|watcher| watcher.id).collect();
        for id in ids {
            self.cancel(identities, id).await;
        }
    }

    pub fn send_empty_request(&self) {
        self.sides.iter().for_each(|side| side.send(None));
    }

    /// Waits until both servers have sent all events up to `revision`, and compares the events. Returns their number.
    pub async fn sync(&mut self, identities: &[Identity; 2], history: &[EventRecord], revision: i64) -> u64 {
        // Reference: semantics.md W-17, W-26
        let mut compared = 0;
        for index in 0..self.watchers.len() {
            match self.watchers[index].state {
                State::Compacted => {
                    self.wait_for_cancels(identities, index, 1).await;
                    let [a, b] = &self.sides;
                    assert_eq!(
                        a.received[index].cancels, b.received[index].cancels,
                        "canceled responses of watch {index}"
                    );
                }
                State::Cancelled => self.sides.iter_mut().for_each(|side| side.received[index].events.clear()),
                State::Live => {
                    let expected = self.watchers[index].expected_events(history, revision);
                    let watcher = &self.watchers[index];
                    let what = format!("{} events up to {revision} of {watcher:?}", expected.len());
                    for (side, identity) in self.sides.iter_mut().zip(identities) {
                        let has_all_events = |side: &WatchStream| {
                            let received = &side.received[index];
                            received.events.len() >= expected.len() && !received.in_fragment
                        };
                        side.receive_until(identity, &what, has_all_events).await;
                        side.receive_available(identity);
                    }
                    compared += self.compare_events(index, &expected) as u64;
                    let watcher = &mut self.watchers[index];
                    watcher.synced |= !expected.is_empty();
                    watcher.next_revision = watcher.next_revision.max(revision + 1);
                }
            }
        }
        compared
    }

    fn compare_events(&mut self, index: usize, expected: &[EventRecord]) -> usize {
        // Reference: semantics.md W-23, W-24, W-26
        let [reference, subject] = self.sides.each_mut().map(|side| std::mem::take(&mut side.received[index].events));
        let watcher = &self.watchers[index];
        for (got, name) in [(&reference, "the reference"), (&subject, "the subject")] {
            let without_prev_kv: Vec<_> = got.iter().map(|e| EventRecord { prev_kv: None, ..e.clone() }).collect();
            assert_eq!(without_prev_kv, expected, "events of watch {index} from {name}");
            let is_valid = watcher.prev_kv || got.iter().all(|event| event.prev_kv.is_none());
            assert!(is_valid, "{name} sent unrequested previous values to watch {index}");
        }
        assert_eq!(reference, subject, "previous values of watch {index}");
        reference.len()
    }

    /// Returns whether the servers must respond to a progress request: the stream has watches, all of them are live,
    /// and none starts in the future.
    pub fn expects_progress_response(&self, revision: i64) -> bool {
        // Reference: semantics.md W-43
        let mut active = self.watchers.iter().filter(|watcher| watcher.state != State::Cancelled).peekable();
        active.peek().is_some() && active.all(|w| w.state == State::Live && w.start_revision <= revision)
    }

    /// Requests progress from both servers. The request is repeated, because etcd ignores it while a watch is not
    /// synced.
    pub async fn check_progress(&mut self, identities: &[Identity; 2], revision: i64) {
        // Reference: semantics.md W-42, W-43
        for (side, identity) in self.sides.iter_mut().zip(identities) {
            side.receive_available(identity);
            side.awaited_progress_revision = None;
            let deadline = Instant::now() + RESPONSE_TIMEOUT;
            while side.awaited_progress_revision.is_none() {
                let (name, watchers) = (side.name, &self.watchers);
                assert!(Instant::now() < deadline, "no progress response from {name}: {watchers:#?}");
                side.send(Some(RequestUnion::ProgressRequest(WatchProgressRequest {})));
                if let Ok(Some(Ok(response))) = timeout(PROGRESS_RETRY, side.responses.recv()).await {
                    side.on_response(response, identity);
                }
            }
            assert_eq!(side.awaited_progress_revision, Some(revision), "wrong revision in the progress response");
        }
    }

    pub fn request_progress(&self) {
        self.sides.iter().for_each(|side| side.send(Some(RequestUnion::ProgressRequest(WatchProgressRequest {}))));
    }

    pub fn fragment_count(&self) -> [u64; 2] {
        self.sides.each_ref().map(|side| side.fragment_count)
    }
}

impl Watcher {
    /// Returns the events that the watch must have received from `next_revision` up to `revision`, without previous
    /// values.
    fn expected_events(&self, history: &[EventRecord], revision: i64) -> Vec<EventRecord> {
        let first = history.partition_point(|event| event_revision(event) < self.next_revision);
        let mut events: Vec<EventRecord> = history[first..]
            .iter()
            .take_while(|event| event_revision(event) <= revision)
            .filter(|event| self.includes(&event.kv.as_ref().expect("an event contains a record").key))
            .cloned()
            .map(|event| EventRecord { prev_kv: None, ..event })
            .collect();
        if let Some(compact_revision) = self.compacted_start.filter(|start| *start >= self.next_revision) {
            // Of the events at the compacted revision, keeps only the newest one of each key.
            let key = |event: &EventRecord| event.kv.as_ref().expect("an event contains a record").key.clone();
            let newest: HashMap<Bytes, usize> = events
                .iter()
                .enumerate()
                .filter(|(_, event)| event_revision(event) == compact_revision)
                .map(|(i, event)| (key(event), i))
                .collect();
            let mut i = 0;
            events.retain(|event| {
                i += 1;
                event_revision(event) != compact_revision || newest[&key(event)] == i - 1
            });
        }
        events.retain(|event| if event.is_delete() { !self.no_delete } else { !self.no_put });
        events
    }

    fn includes(&self, key: &Bytes) -> bool {
        match self.range_end.as_ref() {
            b"" => self.key == key,
            b"\0" => *self.key <= **key,
            end => *self.key <= **key && **key < *end,
        }
    }
}

pub fn event_revision(event: &EventRecord) -> i64 {
    event.kv.as_ref().expect("an event contains a record").mod_revision
}

/// Watches all keys from revision 1 on. The expected events of all other watches are calculated from `history`.
pub struct Observer {
    pair: WatchPair,
    pub history: Vec<EventRecord>,
}

impl Observer {
    pub async fn open(clients: [&Client; 2], identities: &[Identity; 2]) -> Self {
        let mut pair = WatchPair::open(clients);
        let everything = Bytes::from_static(b"\0");
        let request = WatchCreateRequest {
            key: everything.clone(),
            range_end: everything,
            prev_kv: true,
            start_revision: 1,
            ..Default::default()
        };
        let created = pair.create(identities, request, 0).await;
        assert!(matches!(created, Ok(Created::Accepted)), "the watch of all keys was refused");
        Self { pair, history: Vec::new() }
    }

    /// Waits until both servers have sent all events up to `revision`, and compares the events. Returns their number.
    pub async fn sync(&mut self, identities: &[Identity; 2], revision: i64) -> u64 {
        // Reference: semantics.md W-26, W-35
        let has_all_events = |side: &WatchStream| {
            side.received[0].events.last().is_some_and(|e| event_revision(e) >= revision)
                && !side.received[0].in_fragment
        };
        if self.history.last().map_or(1, event_revision) >= revision {
            return 0;
        }
        let what = format!("all events up to revision {revision}");
        for (side, identity) in self.pair.sides.iter_mut().zip(identities) {
            side.receive_until(identity, &what, has_all_events).await;
        }
        let [reference, subject] = self.pair.sides.each_mut().map(|side| std::mem::take(&mut side.received[0].events));
        for (i, (a, b)) in reference.iter().zip(&subject).enumerate() {
            assert_eq!(a, b, "event {i} since the last comparison");
        }
        assert_eq!(reference.len(), subject.len(), "number of events up to {revision}");
        let count = reference.len() as u64;
        self.history.extend(reference);
        count
    }

    /// Deletes the events of revisions below `compact_revision`. They are not needed any more, because no watch can
    /// start at these revisions.
    pub fn discard_history_before(&mut self, compact_revision: i64) {
        self.history.retain(|event| event_revision(event) >= compact_revision);
    }
}
