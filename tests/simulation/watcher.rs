//! A client with watches. It checks that the events are complete, ordered and unique, that progress responses are
//! correct, and that a watch can continue at another member.

use std::collections::{BTreeMap, VecDeque};

use actd_client::pb::{
    etcdserverpb::{
        WatchCancelRequest, WatchCreateRequest, WatchProgressRequest, WatchRequest, WatchResponse,
        watch_request::RequestUnion,
    },
    record::KeyValue,
};
use actd_kit::sim;
use actd_store::{
    auth::User,
    watch::{
        StreamId,
        hints::{Hint, PrefixId},
    },
};
use bytes::Bytes;
use prost::Message;
use rand::{RngExt, rngs::StdRng};

use super::{model::Model, users::root};

pub struct Watcher {
    /// The member to which the client is connected, the epoch of this member, and the id of the watch stream.
    pub connection: Option<(usize, u64, StreamId)>,
    watches: Vec<Watch>,
    /// Position in `watches` for each watch id.
    position_by_id: BTreeMap<i64, usize>,
    /// For each create request without a response, the position of its watch in `watches`.
    pending_creates: VecDeque<usize>,
    /// For each create request that a member has received but not answered: true if the member must refuse the request
    /// because the user has no permission.
    pub expected_denials: VecDeque<bool>,
    pub user: User,
    /// For each cancel request without a response, the id of its watch.
    pending_cancels: VecDeque<i64>,
    /// Responses in transit: time of arrival, response, and encoded size.
    pub queue: VecDeque<(u64, WatchResponse, usize)>,
    /// Requests that have not arrived at the member yet.
    pub requests: VecDeque<WatchRequest>,
    progress_requests: usize,
    progress_responses: usize,
    /// True if the watcher has requested progress at the end of the run.
    final_request_sent: bool,
    final_request_answered: bool,
    /// Number of received events.
    pub events: u64,
}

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
    pub fn new(rng: &mut StdRng, random_key: impl Fn(&mut StdRng) -> Bytes) -> Self {
        let watches = (0..rng.random_range(1..=3)).map(|_| {
            let (a, b) = (random_key(rng), random_key(rng));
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
            Watch {
                key,
                end,
                prev_kv: rng.random_bool(0.4),
                next_revision: 0,
                start_revision: 0,
                id: None,
                wants_progress: false,
                progress_reports: 0,
                was_cancelled_by_compaction: false,
            }
        });
        Self {
            connection: None,
            watches: watches.collect(),
            position_by_id: BTreeMap::new(),
            pending_creates: VecDeque::new(),
            expected_denials: VecDeque::new(),
            user: User::Anonymous,
            pending_cancels: VecDeque::new(),
            queue: VecDeque::new(),
            requests: VecDeque::new(),
            progress_requests: 0,
            progress_responses: 0,
            final_request_sent: false,
            final_request_answered: false,
            events: 0,
        }
    }

    /// Returns the hints that gets of the watched prefixes would cause.
    pub fn hints(&self, revision: i64) -> Vec<Hint> {
        let names = self.watches.iter().filter_map(|watch| watch.key.strip_suffix(b"/"));
        names.map(|name| Hint { prefix: PrefixId::of_get(name), revision }).collect()
    }

    /// Handles the end of the connection: forgets the stream and everything that is in transit.
    pub fn disconnect(&mut self) {
        self.connection = None;
        self.position_by_id.clear();
        self.pending_creates.clear();
        self.expected_denials.clear();
        self.pending_cancels.clear();
        self.queue.clear();
        self.requests.clear();
        self.watches.iter_mut().for_each(|watch| watch.id = None);
        (self.progress_requests, self.progress_responses) = (0, 0);
        (self.final_request_sent, self.final_request_answered) = (false, false);
    }

    /// Returns the next request of this client, if any. `newest_revision` is that of the cluster. If `stops_new_calls`
    /// is true, the client only creates missing watches, and then requests progress until it gets a response.
    pub fn next_request(
        &mut self,
        rng: &mut StdRng,
        newest_revision: i64,
        stops_new_calls: bool,
    ) -> Option<WatchRequest> {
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
                    1 if !stops_new_calls => newest_revision + rng.random_range(1..40),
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
        let is_final_request = stops_new_calls && !self.final_request_answered && self.pending_creates.is_empty();
        if stops_new_calls && !is_final_request {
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

    pub fn on_response(&mut self, model: &Model, response: &WatchResponse) {
        let header = response.header.as_ref().expect("every response has a header");
        assert!(header.revision <= model.revision, "revision {} does not exist yet", header.revision);
        let id = response.watch_id;
        if response.created {
            let at = self.pending_creates.pop_front().expect("each create request gets one response");
            let is_denied = self.expected_denials.pop_front().expect("a member has received the request");
            assert_eq!(response.canceled, is_denied, "wrong response to a watch request: {response:?}");
            if is_denied {
                sim::count_branch("a watch without permission is refused");
                // From now on, the client is the administrator, who has all permissions.
                self.user = root();
                return;
            }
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
            let watch = &mut self.watches[self.position_by_id[&id]];
            self.events += response.events.len() as u64;
            watch.on_events(model, response, header.revision);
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

    /// Returns whether all watches exist and have received all events, and whether all requests were answered.
    pub fn is_done(&self, model: &Model) -> bool {
        let has_missing_events = |watch: &Watch| {
            model.changes_in_range(&watch.key, &watch.end, watch.next_revision, model.revision).next().is_some()
        };
        let has_no_requests =
            self.pending_creates.is_empty() && self.pending_cancels.is_empty() && self.requests.is_empty();
        has_no_requests
            && self.is_progress_answered(model)
            && self.watches.iter().all(|watch| watch.id.is_some() && !has_missing_events(watch))
    }

    /// Returns whether the progress request at the end of the run was answered. Also returns true if a watch starts at
    /// a future revision, because the server then delays the response.
    fn is_progress_answered(&self, model: &Model) -> bool {
        self.final_request_answered || self.watches.iter().any(|watch| watch.start_revision > model.revision)
    }

    /// Restarts the counting of periodic progress responses.
    pub fn reset_progress_reports(&mut self) {
        self.watches.iter_mut().for_each(|watch| watch.progress_reports = 0);
    }

    /// Checks the watches after all responses were delivered. `had_time_for_progress` is true if every watch without
    /// events had time to receive a periodic progress response.
    pub fn check_final_state(&self, model: &Model, had_time_for_progress: bool) {
        assert!(self.is_progress_answered(model), "a progress request was not answered");
        assert!(self.pending_creates.is_empty(), "a create request was not answered");
        assert!(self.pending_cancels.is_empty(), "cancel requests were not answered: {:?}", self.pending_cancels);
        for watch in &self.watches {
            assert!(watch.id.is_some(), "a watch does not exist at the end of the run");
            let missing = model.changes_in_range(&watch.key, &watch.end, watch.next_revision, model.revision).next();
            assert!(
                missing.is_none(),
                "a watch of {:?} from revision {} did not receive {missing:?}",
                watch.key,
                watch.next_revision
            );
            let is_due = had_time_for_progress && watch.wants_progress && watch.start_revision <= model.revision;
            assert!(
                !is_due || watch.progress_reports > 0,
                "the watch of {:?} received no periodic progress response",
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
        self.next_revision = newest_revision + 1;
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
    use actd_store::request::LoggedRequest;
    use rand::SeedableRng;

    use super::*;

    /// Returns a model with three writes: revision 2 changes `a`, revision 3 changes `a` and `b`, revision 4 changes
    /// `b`.
    fn model_with_writes() -> Model {
        let put = |key: &str, value: &str| PutRequest {
            key: key.to_owned().into(),
            value: value.to_owned().into(),
            ..Default::default()
        };
        let put_ops = ["a", "b"].map(|key| RequestOp { request: Some(Request::RequestPut(put(key, "2"))) });
        let txn = TxnRequest { success: put_ops.to_vec(), ..Default::default() };
        let mut model = Model::new(2);
        for (index, request) in (1..).zip([put("a", "1").into(), txn.into(), put("b", "3").into()]) {
            let logged = LoggedRequest { header: RequestHeader::default(), request, mark: None };
            model.execute(&logged, index).expect("the request is valid");
        }
        model
    }

    /// Returns a client that watches all keys from revision 2 on, with previous values.
    fn watcher_of_all_keys() -> Watcher {
        let mut watcher = Watcher::new(&mut StdRng::seed_from_u64(1), |_| Bytes::from_static(b"a"));
        let all = Bytes::from_static(b"\0");
        watcher.watches.truncate(1);
        let watch = &mut watcher.watches[0];
        (watch.key, watch.end, watch.prev_kv, watch.start_revision) = (all.clone(), all, true, 2);
        watcher.pending_creates.push_back(0);
        watcher.expected_denials.push_back(false);
        let created = WatchResponse { created: true, ..empty_response(4) };
        watcher.on_response(&model_with_writes(), &created);
        watcher
    }

    fn empty_response(revision: i64) -> WatchResponse {
        WatchResponse { header: Some(ResponseHeader { revision, ..Default::default() }), ..Default::default() }
    }

    /// Returns a response with the events of these revisions. If `complete_revisions` is false, the response contains
    /// only the first event of each revision.
    fn event_response(revisions: &[i64], complete_revisions: bool, with_previous_values: bool) -> WatchResponse {
        let model = model_with_writes();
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
        WatchResponse { events, ..empty_response(4) }
    }

    /// Returns whether the checks of a watcher accept these responses.
    fn checks_accept(responses: &[WatchResponse]) -> bool {
        let (mut watcher, model) = (watcher_of_all_keys(), model_with_writes());
        let all = || responses.iter().for_each(|response| watcher.on_response(&model, response));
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
        let cancelled = WatchResponse { canceled: true, compact_revision: 3, ..empty_response(4) };
        assert!(!checks_accept(&[cancelled]), "the revision was not compacted");
    }
}
