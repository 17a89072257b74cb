//! A client with watches. It checks that the events are complete, ordered and unique, that progress responses are
//! correct, and that a watch can continue at another member.

use std::{
    cell::RefCell,
    collections::{BTreeMap, VecDeque},
    rc::Rc,
    time::Duration,
};

use actd_client::pb::{
    etcdserverpb::{
        RangeRequest, WatchCancelRequest, WatchCreateRequest, WatchProgressRequest, WatchRequest, WatchResponse,
        watch_request::RequestUnion,
    },
    record::KeyValue,
};
use actd_kit::sim;
use bytes::Bytes;
use futures_util::{FutureExt, StreamExt};
use prost::Message;
use rand::{RngExt, rngs::StdRng};

use crate::{
    checker::Checker,
    clients::{Clients, LONG_TIMEOUT, call, chance, choose_member, clients, is_ending, sleep, time_between},
    log::detail,
    model::Model,
    requests::{random_key, read},
    system_calls::now,
    users::{RequiredPermission, User},
    world::ms,
};

/// Connects to one member after another, and resumes its watches there.
pub async fn run_client(watcher: Rc<RefCell<Watcher>>) {
    loop {
        sleep(ms(50)).await;
        let (machine, user) = (choose_member(), watcher.borrow().user.clone());
        let opened = call(machine, &user, LONG_TIMEOUT, async |node, caller| node.watches.open(caller).await).await;
        let process = clients().members[machine].process;
        let Some(Some((requests, mut responses))) = opened.value.filter(|_| process.is_some()) else { continue };
        watcher.borrow_mut().connect(*opened.applied.start());
        let send = async {
            while is_ending() || chance(95) {
                let request = {
                    let Clients { rng, checker, is_ending, .. } = &mut *clients();
                    watcher.borrow_mut().next_request(rng, checker.model.revision, *is_ending)
                };
                if let Some(request) = request {
                    detail(|| format!("a watcher sends to m{machine}: {request:?}"));
                    requests.send(request, None).await;
                }
                // The get of a watched prefix causes a progress response. It may reach any member.
                let hinted =
                    watcher.borrow().watches.iter().find_map(|watch| watch.key.strip_suffix(b"/").map(<[u8]>::to_vec));
                if let Some(key) = hinted.filter(|_| !is_ending()) {
                    let request = RangeRequest { key: key.into(), ..Default::default() };
                    let machine = choose_member();
                    clients().start(async move { _ = read(machine, &User::ROOT, LONG_TIMEOUT, request).await });
                }
                sleep(time_between(ms(20), ms(600))).await;
            }
        };
        let receive = async {
            let mut next_at = now();
            while clients().members[machine].process == process && watcher.borrow().user.name == user.name {
                while next_at <= now()
                    && watcher.borrow().user.name == user.name
                    && let Some(response) = responses.next().now_or_never()
                {
                    let Some(Ok(response)) = response else { return };
                    detail(|| format!("a watcher receives from m{machine}: {response:?}"));
                    let Clients { checker, members, mix, rng, is_ending, .. } = &mut *clients();
                    let is_read_error = response.cancel_reason.starts_with("storage");
                    assert!(
                        !is_read_error || members[machine].had_disk_fault,
                        "a watch of m{machine} fails: {response:?}"
                    );
                    if is_read_error {
                        return;
                    }
                    watcher.borrow_mut().on_response(checker, &response);
                    next_at = now() + rng.random_range(Duration::ZERO..=mix.read_interval) * u32::from(!*is_ending);
                }
                sleep(Duration::ZERO).await;
            }
        };
        tokio::select! {
            biased;
            () = receive => {}
            () = send => {}
        }
        watcher.borrow_mut().disconnect();
    }
}

#[derive(Default)]
pub struct Watcher {
    user: User,
    /// The index that the member had applied when the client connected to it.
    connected_at_index: u64,
    watches: Vec<Watch>,
    /// Position in `watches` for each watch id.
    position_by_id: BTreeMap<i64, usize>,
    /// For each create request without a response, the position of its watch in `watches`.
    pending_creates: VecDeque<usize>,
    /// For each cancel request without a response, the id of its watch.
    pending_cancels: VecDeque<i64>,
    progress_requests: usize,
    progress_responses: usize,
    /// True if the watcher has requested progress at the end of the run.
    final_request_sent: bool,
    final_request_answered: bool,
}

#[derive(Default)]
struct Watch {
    key: Bytes,
    end: Bytes,
    prev_kv: bool,
    /// The revision from which the next events are expected. 0 if the watch was never created.
    next_revision: i64,
    /// The requested start revision, which may be in the future. 0 means that the client wants only new events.
    start_revision: i64,
    id: Option<i64>,
    /// True if the watch requests periodic progress responses.
    wants_progress: bool,
    /// Number of periodic progress responses since the last reset.
    progress_reports: u64,
    /// True if a compaction cancelled the watch.
    was_cancelled_by_compaction: bool,
}

impl Watcher {
    pub fn new(rng: &mut StdRng, keys: usize) -> Self {
        let watches = (0..rng.random_range(1..=3)).map(|_| {
            let (a, b) = (random_key(rng, keys), random_key(rng, keys));
            let (key, end) = match rng.random_range(0..4) {
                0 => match a.strip_suffix(b"/a") {
                    Some(name) => ([name, b"/"].concat().into(), [name, b"0"].concat().into()),
                    None => (a, Bytes::new()),
                },
                1 => (Bytes::from_static(b"\0"), Bytes::from_static(b"\0")),
                2 => (a, Bytes::from_static(b"\0")),
                _ if a < b => (a, b),
                _ => (b, Bytes::from_static(b"\0")),
            };
            Watch { key, end, prev_kv: rng.random_bool(0.4), ..Watch::default() }
        });
        Self { watches: watches.collect(), user: User::choose(rng), ..Self::default() }
    }

    fn connect(&mut self, applied_index: u64) {
        self.connected_at_index = applied_index;
    }

    /// Forgets the stream and everything that is in transit.
    fn disconnect(&mut self) {
        self.watches.iter_mut().for_each(|watch| watch.id = None);
        *self = Self { user: self.user.clone(), watches: std::mem::take(&mut self.watches), ..Self::default() };
    }

    /// Returns the next request of this client, if any. `newest_revision` is that of the cluster. If `is_ending`
    /// is true, the client only creates missing watches, and then requests progress until it gets a response.
    fn next_request(&mut self, rng: &mut StdRng, newest_revision: i64, is_ending: bool) -> Option<WatchRequest> {
        if let Some(at) =
            (0..self.watches.len()).find(|at| self.watches[*at].id.is_none() && !self.pending_creates.contains(at))
        {
            let watch = &mut self.watches[at];
            let start_revision = if watch.next_revision > 0 {
                sim::count_branch("a watch is resumed");
                if std::mem::take(&mut watch.was_cancelled_by_compaction) {
                    sim::count_branch("a watch is resumed after a compaction");
                }
                watch.next_revision
            } else {
                match rng.random_range(0..4) {
                    0 => rng.random_range(1..=newest_revision),
                    1 if !is_ending => newest_revision + rng.random_range(1..40),
                    _ => 0,
                }
            };
            watch.start_revision = start_revision;
            watch.wants_progress = rng.random_bool(0.5);
            self.pending_creates.push_back(at);
            let create = WatchCreateRequest {
                key: watch.key.clone(),
                range_end: watch.end.clone(),
                start_revision,
                progress_notify: watch.wants_progress,
                prev_kv: watch.prev_kv,
                ..Default::default()
            };
            return Some(WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) });
        }
        let is_final_request = is_ending && !self.final_request_answered && self.pending_creates.is_empty();
        if is_ending && !is_final_request {
            return None;
        }
        self.final_request_sent |= is_final_request;
        if is_final_request || rng.random_bool(0.6) {
            self.progress_requests += 1;
            let progress = WatchProgressRequest {};
            return Some(WatchRequest { request_union: Some(RequestUnion::ProgressRequest(progress)) });
        }
        let ids: Vec<i64> =
            self.position_by_id.keys().copied().filter(|id| !self.pending_cancels.contains(id)).collect();
        if ids.is_empty() || rng.random_bool(0.7) {
            return None;
        }
        let watch_id = ids[rng.random_range(0..ids.len())];
        self.pending_cancels.push_back(watch_id);
        let cancel = WatchCancelRequest { watch_id };
        Some(WatchRequest { request_union: Some(RequestUnion::CancelRequest(cancel)) })
    }

    /// Checks that the user has had, or has lacked, the permission for a watch at some index from `first_index` on.
    fn check_permission(&self, checker: &Checker, at: usize, first_index: u64, is_allowed: bool) {
        let need = RequiredPermission::Read(self.watches[at].key.clone(), self.watches[at].end.clone());
        let is_right =
            checker.may_decide(&self.user, &need, first_index.max(self.connected_at_index)..=u64::MAX, is_allowed);
        assert!(is_right, "a hub decides wrongly whether {:?} has the permission {need:?}: {is_allowed}", self.user);
    }

    fn on_response(&mut self, checker: &Checker, response: &WatchResponse) {
        let (model, header) = (&checker.model, response.header.as_ref().expect("every response has a header"));
        assert!(header.revision <= model.revision, "revision {} does not exist yet", header.revision);
        let id = response.watch_id;
        if !response.cancel_reason.is_empty() {
            assert!(response.cancel_reason.contains("permission denied"), "a watch fails: {response:?}");
            let at = if response.created { self.pending_creates[0] } else { self.position_by_id[&id] };
            self.check_permission(checker, at, 0, false);
            sim::count_branch(if response.created {
                "a watch without permission is refused"
            } else {
                "a watch loses its permission"
            });
            // The client connects again, with all permissions.
            self.user = User::ROOT;
        } else if response.created {
            let at = self.pending_creates.pop_front().expect("each create request gets one response");
            self.check_permission(checker, at, 0, true);
            let watch = &mut self.watches[at];
            watch.id = Some(id);
            watch.next_revision = if watch.start_revision == 0 { header.revision + 1 } else { watch.start_revision };
            assert!(self.position_by_id.insert(id, at).is_none(), "watch id {id} is already used");
        } else if response.canceled && response.compact_revision != 0 {
            let at = self.position_by_id.remove(&id).expect("the watch exists");
            let watch = &mut self.watches[at];
            assert!(
                watch.next_revision < response.compact_revision,
                "watch {id} was cancelled because of compaction {}, but its next revision {} is available",
                response.compact_revision,
                watch.next_revision
            );
            assert!(
                response.compact_revision <= model.compacted,
                "revision {} was not compacted",
                response.compact_revision
            );
            // The client resumes the watch at the compacted revision, so it does not receive earlier events.
            watch.next_revision = response.compact_revision;
            watch.id = None;
            watch.was_cancelled_by_compaction = true;
            sim::count_branch("a watch is cancelled by a compaction");
        } else if response.canceled {
            assert_eq!(self.pending_cancels.pop_front(), Some(id), "a watch was cancelled without a request");
            if let Some(at) = self.position_by_id.remove(&id) {
                self.watches[at].id = None;
            }
        } else if !response.events.is_empty() {
            let at = self.position_by_id[&id];
            self.watches[at].on_events(model, response, header.revision);
            self.check_permission(checker, at, checker.index_of(self.watches[at].next_revision - 1), true);
        } else {
            sim::count_branch("progress reported");
            // The response to a progress request has the watch id -1, and is valid for all watches of the stream.
            if id == -1 {
                self.progress_responses += 1;
                self.final_request_answered |= self.final_request_sent;
                assert!(self.progress_responses <= self.progress_requests, "a progress response without a request");
                for at in self.position_by_id.values() {
                    self.watches[*at].on_progress(model, header.revision);
                }
            } else {
                let watch = &mut self.watches[self.position_by_id[&id]];
                watch.progress_reports += 1;
                watch.on_progress(model, header.revision);
            }
        }
    }

    /// Returns what the client still waits for.
    pub fn missing(&self, model: &Model) -> Option<String> {
        // The server delays the response to a progress request while a watch starts at a future revision.
        let has_progress =
            self.final_request_answered || self.watches.iter().any(|watch| watch.start_revision > model.revision);
        let has_requests = !self.pending_creates.is_empty() || !self.pending_cancels.is_empty() || !has_progress;
        let missing = self.watches.iter().find_map(|watch| {
            let event = model.changes_in_range(&watch.key, &watch.end, watch.next_revision, model.revision).next();
            (watch.id.is_none() || event.is_some())
                .then(|| format!("a watch of {:?} with id {:?} lacks {event:?}", watch.key, watch.id))
        });
        missing.or_else(|| has_requests.then(|| "a request was not answered".to_owned()))
    }

    pub fn reset_progress_reports(&mut self) {
        self.watches.iter_mut().for_each(|watch| watch.progress_reports = 0);
    }

    /// Must be called when every watch has had time for a periodic progress response.
    pub fn check_progress_reports(&self, model: &Model) {
        for watch in self.watches.iter().filter(|watch| watch.wants_progress && watch.start_revision <= model.revision)
        {
            assert!(
                watch.progress_reports > 0,
                "the watch of {:?} has received no periodic progress response",
                watch.key
            );
        }
    }
}

impl Watch {
    fn on_events(&mut self, model: &Model, response: &WatchResponse, header_revision: i64) {
        let events: Vec<mvccpb_event::Event> = response.events.iter().map(|raw| mvccpb_event::decode(&raw.0)).collect();
        let newest_revision = events.last().map_or(0, |event| event.kv.mod_revision);
        assert!(header_revision >= newest_revision, "the header has an older revision than the events");
        // The response must contain exactly the next events, and all events of each revision.
        let due: Vec<_> = model.changes_in_range(&self.key, &self.end, self.next_revision, newest_revision).collect();
        let expected: Vec<_> = due.iter().map(|c| (c.revision, &c.key, c.kv.as_ref())).collect();
        let got: Vec<_> = events
            .iter()
            .map(|event| (event.kv.mod_revision, &event.kv.key, (!event.delete).then_some(&event.kv)))
            .collect();
        assert_eq!(
            got, expected,
            "a watch of {:?} to {:?} from revision {} received wrong events",
            self.key, self.end, self.next_revision
        );
        for (event, change) in events.iter().zip(&due) {
            let previous = model.record_at(&change.key, change.revision - 1);
            match &event.prev {
                Some(prev) => assert!(self.prev_kv && Some(prev) == previous, "wrong previous value for {change:?}"),
                // The previous value may have been compacted.
                None => assert!(
                    !self.prev_kv || previous.is_none() || change.revision <= model.compacted,
                    "previous value missing for {change:?}"
                ),
            }
        }
        // Like etcd's proxy and some clients, this one takes the header for its position.
        let skipped = model.changes_in_range(&self.key, &self.end, newest_revision + 1, header_revision).next();
        assert!(skipped.is_none(), "a client that resumes from the header {header_revision} loses {skipped:?}");
        self.next_revision = header_revision + 1;
    }

    fn on_progress(&mut self, model: &Model, revision: i64) {
        assert!(
            self.start_revision <= revision,
            "progress {revision} was reported before the start revision {}",
            self.start_revision
        );
        assert!(revision <= model.revision, "progress {revision} does not exist yet");
        assert!(
            self.next_revision <= revision + 1,
            "progress {revision} was reported after events up to {}",
            self.next_revision - 1
        );
        let missing = model.changes_in_range(&self.key, &self.end, self.next_revision, revision).next();
        assert!(missing.is_none(), "progress {revision} was reported before event {missing:?}");
        self.next_revision = revision + 1;
    }
}

/// Decodes watch events, like a client.
mod mvccpb_event {
    use super::{Bytes, KeyValue, Message};

    #[derive(Clone, PartialEq, Message)]
    pub struct EncodedEvent {
        #[prost(int32, tag = "1")]
        pub kind: i32,
        #[prost(message, optional, tag = "2")]
        pub kv: Option<KeyValue>,
        #[prost(message, optional, tag = "3")]
        pub prev_kv: Option<KeyValue>,
    }

    #[derive(Debug)]
    pub struct Event {
        pub delete: bool,
        pub kv: KeyValue,
        pub prev: Option<KeyValue>,
    }

    pub fn decode(raw: &Bytes) -> Event {
        let wire = EncodedEvent::decode(raw.clone()).expect("the event can be decoded");
        Event { delete: wire.kind == 1, kv: wire.kv.expect("an event contains a key"), prev: wire.prev_kv }
    }
}

#[cfg(test)]
mod tests {
    use std::panic::{AssertUnwindSafe, catch_unwind};

    use actd_client::pb::{
        etcdserverpb::{PutRequest, RequestHeader, RequestOp, ResponseHeader, TxnRequest, request_op::Request},
        record::RawEvent,
    };
    use actd_store::{cluster::Version, request::LoggedRequest};

    use super::*;

    /// Returns a model with three writes: revision 2 changes `a`, revision 3 changes `a` and `b`, revision 4 changes
    /// `b`.
    fn checker_with_writes() -> Checker {
        let put = |key: &str, value: &str| PutRequest {
            key: key.to_owned().into(),
            value: value.to_owned().into(),
            ..Default::default()
        };
        let put_ops = ["a", "b"].map(|key| RequestOp { request: Some(Request::RequestPut(put(key, "2"))) });
        let txn = TxnRequest { success: put_ops.to_vec(), ..Default::default() };
        let mut checker = Checker::default();
        for (index, request) in (1..).zip([put("a", "1").into(), txn.into(), put("b", "3").into()]) {
            let logged = LoggedRequest { header: RequestHeader::default(), request, mark: None };
            checker.check_entry(0, (index, 1), false, logged.encode(Version::own()).into(), 1).unwrap();
        }
        checker
    }

    /// Returns a client that watches all keys from revision 2 on, with previous values.
    fn watcher_of_all_keys() -> Watcher {
        let all = Watch { key: "\0".into(), end: "\0".into(), prev_kv: true, start_revision: 2, ..Watch::default() };
        let mut watcher = Watcher { watches: vec![all], pending_creates: [0].into(), ..Watcher::default() };
        let created = WatchResponse { created: true, ..empty_response(4) };
        watcher.on_response(&checker_with_writes(), &created);
        watcher
    }

    fn empty_response(revision: i64) -> WatchResponse {
        WatchResponse { header: Some(ResponseHeader { revision, ..Default::default() }), ..Default::default() }
    }

    /// Returns a response with the events of these revisions. If `complete_revisions` is false, the response contains
    /// only the first event of each revision.
    fn event_response(revisions: &[i64], complete_revisions: bool, with_previous_values: bool) -> WatchResponse {
        let model = checker_with_writes().model;
        let mut events = Vec::new();
        for revision in revisions {
            let changes = &model.revisions[revision];
            for change in &changes[..if complete_revisions { changes.len() } else { 1 }] {
                let previous = model.record_at(&change.key, revision - 1).filter(|_| with_previous_values);
                let kv = change.kv.clone();
                let wire = mvccpb_event::EncodedEvent { kind: 0, kv, prev_kv: previous.cloned() };
                events.push(RawEvent(wire.encode_to_vec().into()));
            }
        }
        WatchResponse { events, ..empty_response(revisions[revisions.len() - 1]) }
    }

    /// Returns whether the checks of a watcher accept these responses.
    fn checks_accept(responses: &[WatchResponse]) -> bool {
        let (mut watcher, checker) = (watcher_of_all_keys(), checker_with_writes());
        let all = || responses.iter().for_each(|response| watcher.on_response(&checker, response));
        catch_unwind(AssertUnwindSafe(all)).is_ok()
    }

    #[test]
    fn wrong_watch_responses_are_detected() {
        assert!(checks_accept(&[
            event_response(&[2], true, true),
            event_response(&[3, 4], true, true),
            empty_response(4)
        ]));
        assert!(checks_accept(&[event_response(&[2, 3, 4], true, true)]));
        assert!(checks_accept(&[event_response(&[2], true, true), empty_response(2)]));
        assert!(!checks_accept(&[event_response(&[3], true, true)]), "revision 2 is missing");
        assert!(
            !checks_accept(&[event_response(&[2], true, true), event_response(&[4], true, true)]),
            "revision 3 is missing"
        );
        assert!(
            !checks_accept(&[event_response(&[2], true, true), event_response(&[2], true, true)]),
            "revision 2 is repeated"
        );
        assert!(
            !checks_accept(&[event_response(&[2, 4], true, true), event_response(&[3], true, true)]),
            "wrong order"
        );
        assert!(!checks_accept(&[event_response(&[2, 3], false, true)]), "revision 3 is incomplete");
        assert!(!checks_accept(&[event_response(&[2, 3, 4], true, false)]), "previous values are missing");
        assert!(!checks_accept(&[empty_response(4)]), "progress is reported before the events");
        assert!(!checks_accept(&[empty_response(9)]), "the revision does not exist yet");
        assert!(
            !checks_accept(&[event_response(&[2, 3, 4], true, true), empty_response(2)]),
            "progress is older than the events"
        );
        let early_header = WatchResponse { header: empty_response(4).header, ..event_response(&[2], true, true) };
        assert!(!checks_accept(&[early_header]), "the header is ahead of the events");
        let cancelled = WatchResponse { canceled: true, compact_revision: 3, ..empty_response(4) };
        assert!(!checks_accept(&[cancelled]), "the revision was not compacted");
    }
}
