//! Tests of single rules for watches. They call the hub in the same way as the shell does. References such as W-14 name
//! rules of etcd's behaviour in `tests/data/reference/semantics.md`.

use actd_client::pb::{
    etcdserverpb::{WatchCreateRequest, WatchRequest, WatchResponse, watch_create_request::FilterType},
    record::KeyValue,
};

use super::{model::*, *};

/// A hub with one stream and a simple store.
struct HubTest {
    hub: WatchHub,
    model: Model,
    stream: StreamId,
    out: Vec<Outgoing>,
    /// If true, the client reads each response immediately.
    reads_responses: bool,
}

const SECOND_MS: u64 = 1000;

fn config() -> HubConfig {
    HubConfig { cluster_id: 10, member_id: 20, progress_interval_ms: 60 * SECOND_MS, ..HubConfig::default() }
}

impl HubTest {
    fn new() -> Self {
        Self::with_config(config())
    }

    fn with_config(config: HubConfig) -> Self {
        let mut hub = WatchHub::new(config, 7);
        let stream = hub.open_stream(0);
        let mut test = Self { hub, model: Model::new(), stream, out: Vec::new(), reads_responses: true };
        test.publish();
        test
    }

    fn publish(&mut self) {
        let published = self.model.published_view(self.hub.revision());
        self.hub.on_published(&published, &mut self.model, &mut self.out);
    }

    fn publish_without_changes(&mut self) {
        let mut published = self.model.published_view(self.hub.revision());
        published.changes = [].into();
        self.hub.on_published(&published, &mut self.model, &mut self.out);
    }

    fn put(&mut self, key: &str, value: &str) {
        self.model.put(key, value);
        self.publish();
    }

    fn delete(&mut self, key: &str) {
        self.model.delete(key);
        self.publish();
    }

    fn send(&mut self, request: WatchRequest) {
        self.hub.on_request(self.stream, request, None, &self.model.view, &mut self.out);
    }

    /// Creates a watch of `key` and returns its id, or -1 if the hub has rejected it.
    fn create(&mut self, key: &str, options: WatchCreateRequest) -> i64 {
        self.send(create_watch_request(WatchCreateRequest { key: key.to_owned().into(), ..options }));
        let position =
            self.out.iter().position(|outgoing| outgoing.response.message.created).expect("each create has a response");
        let created = self.out.remove(position);
        assert_eq!(position, 0, "the `created` response must be the first one");
        if self.reads_responses {
            self.hub.on_dequeued(created.stream, created.bytes, &mut self.out);
        }
        if created.response.message.canceled { -1 } else { created.response.message.watch_id }
    }

    fn watch(&mut self, key: &str) -> i64 {
        self.create(key, WatchCreateRequest::default())
    }

    /// Executes all possible catch-up steps. Returns the responses since the last call.
    fn take_responses(&mut self) -> Vec<WatchResponse> {
        let mut sent = Vec::new();
        loop {
            while self.hub.catch_up(1, &mut self.model, &mut self.out) {}
            for load in self.hub.take_loads() {
                let Load::Events { watcher, events, .. } = load else {
                    panic!("these tests cancel no load, and have no disk")
                };
                self.hub.on_loaded(watcher, events.encode(&self.model).map_err(Into::into), &mut self.out);
            }
            if self.out.is_empty() {
                return sent;
            }
            for outgoing in std::mem::take(&mut self.out) {
                if self.reads_responses {
                    self.hub.on_dequeued(outgoing.stream, outgoing.bytes, &mut self.out);
                }
                sent.push(outgoing.response.into_message());
            }
        }
    }

    /// Like [`Self::take_responses`], but returns only the main revisions of the events for a watcher: one list per
    /// response.
    fn take_revisions(&mut self, id: i64) -> Vec<Vec<i64>> {
        let event_revisions = |response: &WatchResponse| {
            assert!(!response.canceled);
            events(response).iter().map(|event| event.kv.mod_revision).collect::<Vec<_>>()
        };
        self.take_responses().iter().filter(|response| response.watch_id == id).map(event_revisions).collect()
    }
}

fn starting_at(start_revision: i64) -> WatchCreateRequest {
    WatchCreateRequest { start_revision, ..Default::default() }
}

fn with_range_end(range_end: &str) -> WatchCreateRequest {
    WatchCreateRequest { range_end: range_end.to_owned().into(), ..Default::default() }
}

fn header_revision(response: &WatchResponse) -> i64 {
    let header = response.header.expect("each response has a header");
    assert_eq!((header.cluster_id, header.member_id, header.raft_term), (10, 20, 5));
    header.revision
}

// Reference: semantics.md W-2, W-3, W-39
#[test]
fn new_watch_ids_are_ascending_and_skip_ids_in_use() {
    let mut test = HubTest::new();
    let with_id = |watch_id| WatchCreateRequest { watch_id, ..Default::default() };
    assert_eq!(test.watch("a"), 0);
    assert_eq!(test.create("a", with_id(2)), 2);
    assert_eq!(test.create("a", with_id(-5)), -5);
    assert_eq!(test.watch("a"), 1);
    assert_eq!(test.watch("a"), 3);
    test.send(cancel_request(3));
    test.send(cancel_request(0));
    assert_eq!(test.take_responses().len(), 2);
    assert_eq!(test.watch("a"), 4);
    assert_eq!(test.create("a", with_id(3)), 3);
}

// Reference: semantics.md W-3, W-5, W-6, W-7, W-8, W-9, H-54, H-55
#[test]
fn response_to_a_rejected_create_request_contains_the_reason() {
    let mut test = HubTest::new();
    test.put("a", "1");
    assert_eq!(test.watch("a"), 0);
    let denied = "rpc error: code = PermissionDenied desc = etcdserver: permission denied";
    let compacted = "etcdserver: mvcc: required revision has been compacted";
    let empty = "mvcc: watcher range is empty";
    let duplicate = "mvcc: duplicate watch ID provided on the WatchStream";
    let good = WatchCreateRequest { key: "b".into(), watch_id: 4, ..Default::default() };
    test.send(create_watch_request(good.clone()));
    test.take_responses();
    let reversed_range = WatchCreateRequest { range_end: "a".into(), ..good.clone() };
    let empty_range = WatchCreateRequest { range_end: "b".into(), ..good.clone() };
    let all_wrong = WatchCreateRequest { start_revision: -1, ..reversed_range.clone() };
    let cases = [
        (all_wrong, Some(denied), compacted),
        (reversed_range.clone(), Some(denied), denied),
        (reversed_range, None, empty),
        (empty_range, None, empty),
        (good, None, duplicate),
    ];
    for (request, permission_error, expected) in cases {
        let (request, view) = (create_watch_request(request), test.model.view.clone());
        test.hub.on_request(test.stream, request, permission_error.map(str::to_owned), &view, &mut test.out);
        let sent = test.take_responses();
        assert_eq!(sent.len(), 1);
        assert!(sent[0].created && sent[0].canceled && sent[0].events.is_empty());
        assert_eq!((sent[0].watch_id, sent[0].compact_revision, header_revision(&sent[0])), (-1, 0, 2));
        assert_eq!(sent[0].cancel_reason, expected);
    }
    // The rejected requests have not affected other watchers, and have used up no watch id.
    test.put("a", "2");
    test.put("b", "2");
    let sent = test.take_responses();
    assert_eq!(sent.iter().map(|response| response.watch_id).collect::<Vec<_>>(), [0, 4]);
    assert_eq!(test.watch("a"), 1);
}

// Reference: semantics.md W-4, W-13
#[test]
fn events_start_after_the_revision_of_the_created_response() {
    let mut test = HubTest::new();
    test.put("a", "1");
    // This revision is in the current view, but not yet published to the hub.
    test.model.put("a", "2");
    test.send(create_watch_request(WatchCreateRequest { key: "a".into(), ..Default::default() }));
    test.model.put("a", "3");
    test.publish();
    let sent = test.take_responses();
    assert!(sent[0].created && !sent[0].canceled && sent[0].events.is_empty());
    assert_eq!(header_revision(&sent[0]), 3);
    assert_eq!(sent.len(), 2);
    assert_eq!(events(&sent[1])[0].kv.mod_revision, 4);
}

// Reference: semantics.md W-10
#[test]
fn empty_key_in_a_request_means_the_first_possible_key() {
    let mut test = HubTest::new();
    let all = test.create("", with_range_end("\0"));
    let first_key = test.create("", WatchCreateRequest::default());
    let below_b = test.create("", with_range_end("b"));
    test.put("a", "");
    test.put("z", "");
    test.put("\0", "");
    let sent = test.take_responses();
    let received_revisions =
        |id| sent.iter().filter(|response| response.watch_id == id).map(header_revision).collect::<Vec<_>>();
    assert_eq!(received_revisions(all), [2, 3, 4]);
    assert_eq!(received_revisions(first_key), [4]);
    assert_eq!(received_revisions(below_b), [2, 4]);
}

// Reference: semantics.md W-11
#[test]
fn empty_requests_and_requests_of_closed_streams_are_ignored() {
    let mut test = HubTest::new();
    test.send(WatchRequest { request_union: None });
    test.hub.close_stream(test.stream);
    test.send(progress_request());
    test.send(create_watch_request(WatchCreateRequest::default()));
    test.hub.on_dequeued(test.stream, 5, &mut test.out);
    test.hub.close_stream(test.stream);
    assert!(test.out.is_empty() && test.hub.is_clean());
}

// Reference: semantics.md W-14, W-16, W-29
#[test]
fn watch_from_a_past_revision_receives_old_and_new_events() {
    let mut test = HubTest::new();
    for value in ["1", "2", "3"] {
        test.put("a", value);
        test.put("b", value);
    }
    let id = test.create("a", starting_at(3));
    assert_eq!(test.hub.stats().behind, 1);
    let sent = test.take_responses();
    assert_eq!(sent.len(), 1, "old events of several revisions are in one response");
    assert_eq!(events(&sent[0]).iter().map(|event| event.kv.mod_revision).collect::<Vec<_>>(), [4, 6]);
    assert_eq!(header_revision(&sent[0]), 7);
    test.put("a", "4");
    assert_eq!(test.take_revisions(id), [[8]]);
}

// Reference: semantics.md W-15, W-43, H-14, H-15
#[test]
fn watch_from_a_future_revision_receives_nothing_before_this_revision() {
    let mut test = HubTest::with_config(HubConfig { progress_interval_ms: 100, ..config() });
    let id = test.create("a", WatchCreateRequest { progress_notify: true, ..starting_at(6) });
    test.put("a", "2");
    test.put("a", "3");
    test.hub.on_tick(SECOND_MS, &mut test.out);
    test.send(progress_request());
    assert_eq!(test.take_responses(), []);
    // Let the hub skip revisions, as after a snapshot from the leader. The watch starts at one of the skipped
    // revisions.
    for value in ["4", "5", "6", "7"] {
        test.model.put("a", value);
    }
    test.publish_without_changes();
    test.hub.on_tick(2 * SECOND_MS, &mut test.out);
    assert!(test.out.is_empty(), "progress must not be reported before the skipped events");
    let sent = test.take_responses();
    assert_eq!(events(&sent[0]).iter().map(|event| event.kv.mod_revision).collect::<Vec<_>>(), [6, 7]);
    assert_eq!((sent[1].watch_id, header_revision(&sent[1])), (-1, 7));
    test.hub.on_tick(3 * SECOND_MS, &mut test.out);
    test.hub.on_tick(4 * SECOND_MS, &mut test.out);
    let sent = test.take_responses();
    assert_eq!(sent.len(), 1);
    assert_eq!((sent[0].watch_id, header_revision(&sent[0])), (id, 7));
}

// Reference: semantics.md W-15. The next revision already counts as a future one, so the response waits until the store
// reaches it.
#[test]
fn progress_request_waits_for_a_watch_that_starts_at_the_next_revision() {
    let mut test = HubTest::new();
    test.create("a", starting_at(2));
    test.send(progress_request());
    assert_eq!(test.take_responses(), []);
    test.put("b", "");
    let sent = test.take_responses();
    assert_eq!((sent.len(), sent[0].watch_id, header_revision(&sent[0])), (1, -1, 2));
}

// Reference: semantics.md W-17, W-19, W-20, H-56
#[test]
fn watch_from_a_compacted_revision_is_created_and_then_cancelled() {
    let mut test = HubTest::new();
    for value in ["2", "3", "4", "5"] {
        test.put("a", value);
    }
    test.model.compact(4);
    test.publish();
    let id = test.create("a", starting_at(3));
    assert_eq!(id, 0);
    let sent = test.take_responses();
    assert_eq!(sent.len(), 1);
    assert!(sent[0].canceled && !sent[0].created && sent[0].events.is_empty() && sent[0].cancel_reason.is_empty());
    assert_eq!((sent[0].watch_id, sent[0].compact_revision, header_revision(&sent[0])), (0, 4, 0));

    // A watch that was cancelled because of a compaction keeps its id until the client cancels it, too. Meanwhile the
    // id cannot be used again, but progress is still reported for other watchers.
    test.send(create_watch_request(WatchCreateRequest { key: "a".into(), watch_id: 9, ..starting_at(1) }));
    test.send(create_watch_request(WatchCreateRequest { key: "a".into(), watch_id: 9, ..Default::default() }));
    let sent = test.take_responses();
    assert_eq!((sent.len(), sent[2].watch_id), (3, -1));
    test.watch("z");
    test.send(progress_request());
    test.send(cancel_request(9));
    test.put("a", "6");
    let sent = test.take_responses();
    assert_eq!(sent.len(), 2);
    assert_eq!((sent[0].watch_id, header_revision(&sent[0])), (-1, 5));
    assert_eq!((sent[1].watch_id, sent[1].canceled, header_revision(&sent[1])), (9, true, 5));
    test.send(create_watch_request(WatchCreateRequest { key: "a".into(), watch_id: 9, ..Default::default() }));
    assert!(!test.take_responses()[0].canceled);
}

// Reference: semantics.md W-14, H-10, H-13
#[test]
fn watch_can_start_at_the_compact_revision() {
    let mut test = HubTest::new();
    test.put("a", "2");
    test.delete("a");
    test.put("a", "4");
    test.model.compact(3);
    test.model.delete_obsolete_rows();
    let id = test.create("a", WatchCreateRequest { prev_kv: true, ..starting_at(3) });
    let sent = test.take_responses();
    assert_eq!((sent.len(), sent[0].watch_id), (1, id));
    let seen = events(&sent[0]);
    assert_eq!((seen[0].delete, seen[0].kv.mod_revision, seen[0].prev.clone()), (true, 3, None));
    assert_eq!((seen[1].delete, seen[1].kv.mod_revision, seen[1].prev.clone()), (false, 4, None));
}

// Reference: semantics.md W-18, W-34, H-8
#[test]
fn slow_client_receives_all_events_or_a_cancellation() {
    let big = "v".repeat(1000);
    let run = |compact| {
        let mut test = HubTest::with_config(HubConfig { stream_queue_bytes_max: 5000, ..config() });
        let id = test.watch("a");
        let other = test.watch("idle");
        test.reads_responses = false;
        for _ in 0..50 {
            test.put("a", &big);
        }
        assert_eq!(test.hub.stats().behind, 1);
        assert!(test.hub.stats().queued_bytes <= 5000);
        assert!(!test.hub.catch_up(10, &mut test.model, &mut test.out), "the queue of the stream is full");
        let lag = test.hub.lag(std::time::Instant::now(), |_| String::new());
        assert!(
            matches!((lag[0].revisions, lag[0].is_blocked), (45..50, true)),
            "five events fit into the queue: {lag:?}"
        );
        if compact {
            test.model.compact(40);
            test.model.delete_obsolete_rows();
            test.publish();
        }
        test.reads_responses = true;
        test.send(progress_request());
        (id, other, test.take_responses())
    };

    let (id, _, sent) = run(false);
    let revisions: Vec<_> = sent.iter().flat_map(events).map(|event| event.kv.mod_revision).collect();
    assert_eq!(revisions, Vec::from_iter(2..=51));
    assert!(sent.iter().all(|response| response.watch_id == id || response.watch_id == -1));
    assert_eq!(header_revision(sent.last().unwrap()), 51);

    let (id, other, sent) = run(true);
    let delivered = sent.iter().flat_map(events).map(|event| event.kv.mod_revision).max().unwrap();
    assert!(delivered < 40);
    let canceled: Vec<_> = sent.iter().filter(|response| response.canceled).collect();
    assert_eq!(canceled.len(), 1);
    assert_eq!((canceled[0].watch_id, canceled[0].compact_revision, header_revision(canceled[0])), (id, 40, 0));
    // The other watcher still exists, so the progress request is answered.
    let progress = sent.last().unwrap();
    assert_eq!((progress.watch_id, header_revision(progress)), (-1, 51));
    assert_ne!(other, id);
}

// Reference: semantics.md W-34
#[test]
fn other_clients_receive_events_while_one_client_is_stalled() {
    let mut test = HubTest::with_config(HubConfig { stream_queue_bytes_max: 200, ..config() });
    test.reads_responses = false;
    test.watch("a");
    let stalled = test.stream;
    test.stream = test.hub.open_stream(0);
    test.reads_responses = true;
    test.watch("a");
    let mut received = 0;
    for n in 2..40 {
        test.put("a", "value");
        for outgoing in std::mem::take(&mut test.out) {
            if outgoing.stream == test.stream {
                assert_eq!(header_revision(&outgoing.response.clone().into_message()), n);
                test.hub.on_dequeued(outgoing.stream, outgoing.bytes, &mut Vec::new());
                received += 1;
            }
        }
    }
    assert_eq!(received, 38);
    assert!(!test.hub.accepts_requests(stalled) || test.hub.stats().behind == 1);
}

// Reference: semantics.md W-21, W-22, W-23, W-24, K-25
#[test]
fn prev_kv_is_the_previous_record() {
    // Live watches are created before the writes. The others are created afterwards and read earlier changes.
    for live in [true, false] {
        let mut test = HubTest::new();
        let with_prev = |start| WatchCreateRequest { prev_kv: true, ..starting_at(start) };
        let ids = live.then(|| (test.create("a", with_prev(0)), test.watch("a")));
        test.put("a", "one");
        test.put("a", "two");
        test.delete("a");
        test.put("a", "again");
        let (id_with_prev, id_without_prev) =
            ids.unwrap_or_else(|| (test.create("a", with_prev(2)), test.create("a", starting_at(2))));
        let sent = test.take_responses();
        let events_for = |id| sent.iter().filter(|r| r.watch_id == id).flat_map(events).collect::<Vec<_>>();
        let seen = events_for(id_with_prev);
        let prev: Vec<_> = seen.iter().map(|event| event.prev.as_ref().map(|kv| kv.value.clone())).collect();
        assert_eq!(prev, [None, Some("one".into()), Some("two".into()), None], "live {live}");
        assert_eq!(seen[1].prev.as_ref().unwrap(), &seen[0].kv);
        assert_eq!((seen[1].kv.create_revision, seen[1].kv.version), (2, 2));
        assert_eq!((seen[3].kv.create_revision, seen[3].kv.version), (5, 1));
        let tombstone = KeyValue { key: "a".into(), mod_revision: 4, ..Default::default() };
        assert_eq!((seen[2].delete, &seen[2].kv), (true, &tombstone));
        assert!(events_for(id_without_prev).iter().all(|event| event.prev.is_none()));
    }
}

// Reference: semantics.md W-23. The previous record of `a` is older than the compaction, which keeps the newest record
// of each key.
#[test]
fn prev_kv_is_sent_if_the_revision_before_the_change_is_readable() {
    let mut test = HubTest::new();
    test.put("a", "old");
    test.put("b", "");
    test.put("b", "");
    let id = test.create("a", WatchCreateRequest { prev_kv: true, ..Default::default() });
    test.model.compact(4);
    test.model.delete_obsolete_rows();
    test.put("a", "new");
    test.model.put("a", "newer");
    test.model.compact(6);
    test.publish();
    let sent = test.take_responses();
    assert!(sent.iter().all(|response| response.watch_id == id));
    let prev: Vec<_> = sent.iter().flat_map(events).map(|event| event.prev.map(|kv| kv.value)).collect();
    assert_eq!(prev, [Some("old".into()), None]);
}

// Reference: semantics.md W-25
#[test]
fn filters_affect_only_events() {
    let mut test = HubTest::new();
    let filters = |kinds: &[FilterType]| WatchCreateRequest {
        filters: kinds.iter().map(|kind| *kind as i32).collect(),
        ..Default::default()
    };
    let no_put = test.create("a", filters(&[FilterType::Noput]));
    let no_delete = test.create("a", filters(&[FilterType::Nodelete]));
    let no_events = test.create("a", filters(&[FilterType::Nodelete, FilterType::Noput]));
    test.put("a", "");
    test.delete("a");
    let sent = test.take_responses();
    assert_eq!(sent.len(), 2);
    assert_eq!((sent[0].watch_id, header_revision(&sent[0])), (no_delete, 2));
    assert_eq!((sent[1].watch_id, header_revision(&sent[1])), (no_put, 3));
    test.send(cancel_request(no_events));
    test.send(progress_request());
    assert_eq!(test.take_responses().len(), 2);
}

// Reference: semantics.md W-26, W-27, W-28, W-30, W-32, K-27
#[test]
fn events_of_a_revision_are_in_one_response_and_in_order() {
    let mut test = HubTest::new();
    let range = test.create("a", with_range_end("d"));
    let wide = test.create("a", with_range_end("\0"));
    test.model.txn(&[Op::Put("c", ""), Op::Put("a", ""), Op::Put("x", "")]);
    test.model.txn(&[Op::Delete("a"), Op::Delete("c")]);
    test.model.txn(&[Op::Put("x", "")]);
    // Publish the three revisions in one message.
    test.publish();
    let sent = test.take_responses();
    let keys_by_revision = |id| {
        let responses = sent.iter().filter(|response| response.watch_id == id);
        let keys = responses.map(|r| (header_revision(r), events(r).into_iter().map(|event| event.kv.key).collect()));
        keys.collect::<Vec<(i64, Vec<bytes::Bytes>)>>()
    };
    assert_eq!(keys_by_revision(range), [(2, vec!["c".into(), "a".into()]), (3, vec!["a".into(), "c".into()])]);
    let expected =
        [(2, vec!["c".into(), "a".into(), "x".into()]), (3, vec!["a".into(), "c".into()]), (4, vec!["x".into()])];
    assert_eq!(keys_by_revision(wide), expected);
}

// Reference: semantics.md W-29
#[test]
fn response_contains_at_most_a_thousand_revisions() {
    let mut test = HubTest::with_config(HubConfig { catch_up_bytes: usize::MAX, ..config() });
    for _ in 0..2500 {
        test.model.put("a", "");
    }
    test.publish();
    let id = test.create("a", starting_at(2));
    let sizes: Vec<_> = test.take_revisions(id).iter().map(Vec::len).collect();
    assert_eq!(sizes, [1000, 1000, 500]);
}

// Reference: semantics.md W-27, W-31
#[test]
fn events_of_a_revision_are_split_only_if_the_client_has_requested_fragments() {
    // Live watches are created before the writes. The others are created afterwards and read earlier changes.
    for live in [true, false] {
        let mut test = HubTest::with_config(HubConfig { fragment_bytes: 1000, ..config() });
        let with_fragments = |start| WatchCreateRequest { fragment: true, ..with_range_end("\0") }.starting(start);
        let ids = live.then(|| (test.create("a", with_fragments(0)), test.create("a", with_range_end("\0"))));
        let big = "v".repeat(300);
        let huge = "v".repeat(3000);
        let keys: Vec<_> = (0..9).map(|n| format!("a{n}")).collect();
        let mut ops: Vec<_> = keys.iter().map(|key| Op::Put(key, &big)).collect();
        ops.insert(4, Op::Put("huge", &huge));
        test.model.txn(&ops);
        test.model.txn(&[Op::Put("one", &huge)]);
        test.publish();
        let (split, unsplit) = ids.unwrap_or_else(|| {
            (test.create("a", with_fragments(2)), test.create("a", with_range_end("\0").starting(2)))
        });
        let sent = test.take_responses();
        let responses_for = |id| sent.iter().filter(|response| response.watch_id == id).collect::<Vec<_>>();
        let unsplit = responses_for(unsplit);
        assert!(unsplit.iter().all(|response| !response.fragment));
        assert_eq!(unsplit.len(), if live { 2 } else { 1 });
        let split = responses_for(split);
        assert!(split.len() > 4);
        for part in &split {
            assert_eq!(part.header, unsplit[if live && events(part)[0].kv.mod_revision == 3 { 1 } else { 0 }].header);
            assert!(part.events.len() == 1 || prost::Message::encoded_len(*part) < 1000);
        }
        let is_last = |part: &&&WatchResponse| !part.fragment;
        assert_eq!(split.iter().filter(is_last).count(), unsplit.len());
        assert!(!split.last().unwrap().fragment);
        let all = |list: &[&WatchResponse]| list.iter().flat_map(|response| events(response)).collect::<Vec<_>>();
        assert_eq!(all(&split), all(&unsplit));
    }
}

// Reference: semantics.md W-31
#[test]
fn response_is_split_if_it_reaches_the_fragment_size() {
    let count_and_size = |fragment_bytes| {
        let mut test = HubTest::with_config(HubConfig { fragment_bytes, ..config() });
        test.create("a", WatchCreateRequest { fragment: true, ..with_range_end("\0") });
        test.model.txn(&[Op::Put("a", "value"), Op::Put("b", "value")]);
        test.publish();
        let sent = test.take_responses();
        (sent.len(), prost::Message::encoded_len(&sent[0]))
    };
    let (_, full_size) = count_and_size(usize::MAX);
    assert_eq!(count_and_size(full_size).0, 2);
    assert_eq!(count_and_size(full_size + 1).0, 1);
}

// Reference: semantics.md W-35, H-7
#[test]
fn no_event_is_lost_or_repeated_after_catching_up() {
    // While the watcher catches up, it reads changes that were not published to the hub yet.
    let mut test = HubTest::new();
    for n in 0..10 {
        test.put("a", &n.to_string());
    }
    test.model.page_revisions_max = 4;
    let id = test.create("a", starting_at(2));
    test.hub.catch_up(1, &mut test.model, &mut test.out);
    test.put("a", "live");
    test.model.put("a", "ahead");
    assert!(!test.hub.catch_up(9, &mut test.model, &mut test.out));
    test.model.put("a", "later");
    test.publish();
    test.put("a", "last");
    let received_revisions: Vec<_> = test.take_revisions(id).concat();
    assert_eq!(received_revisions, Vec::from_iter(2..=15));
}

// Reference: semantics.md W-36, W-37, H-55
#[test]
fn only_existing_watch_ids_can_be_cancelled() {
    let mut test = HubTest::new();
    test.put("a", "");
    test.watch("a");
    let id = test.watch("a");
    test.send(cancel_request(id));
    test.send(cancel_request(id));
    test.send(cancel_request(-1));
    test.send(cancel_request(77));
    let sent = test.take_responses();
    assert_eq!(sent.len(), 1);
    assert!(sent[0].canceled && !sent[0].created && sent[0].events.is_empty() && sent[0].cancel_reason.is_empty());
    assert_eq!((sent[0].watch_id, sent[0].compact_revision, header_revision(&sent[0])), (id, 0, 2));
    test.put("a", "");
    assert_eq!(test.take_revisions(0), [[3]]);
}

// Reference: semantics.md W-38
#[test]
fn reused_watch_id_receives_no_events_of_the_old_watcher() {
    let mut test = HubTest::with_config(HubConfig { stream_queue_bytes_max: 300, ..config() });
    let with_id = |start| WatchCreateRequest { watch_id: 5, ..starting_at(start) };
    test.create("a", with_id(0));
    test.reads_responses = false;
    for _ in 0..30 {
        test.put("a", "old");
    }
    test.reads_responses = true;
    for outgoing in std::mem::take(&mut test.out) {
        test.hub.on_dequeued(outgoing.stream, outgoing.bytes, &mut test.out);
    }
    assert_eq!(test.hub.stats().behind, 1);
    test.send(cancel_request(5));
    test.send(create_watch_request(WatchCreateRequest { key: "b".into(), ..with_id(0) }));
    test.put("a", "old");
    test.put("b", "new");
    let sent = test.take_responses();
    assert!(sent[0].canceled && sent[1].created);
    assert_eq!(sent.len(), 3);
    assert_eq!(events(&sent[2])[0].kv.key, "b");
}

// Reference: semantics.md W-40
#[test]
fn progress_is_reported_only_to_watchers_without_events() {
    let mut test = HubTest::with_config(HubConfig { progress_interval_ms: 1000, ..config() });
    let notify = WatchCreateRequest { progress_notify: true, ..Default::default() };
    let busy = test.create("a", notify.clone());
    let quiet = test.create("b", notify);
    test.watch("c");
    let first = test.hub.next_tick().unwrap();
    assert!((1000..=1100).contains(&first));
    test.put("a", "");
    test.take_responses();
    test.hub.on_tick(first - 1, &mut test.out);
    assert!(test.out.is_empty());
    test.hub.on_tick(first, &mut test.out);
    let sent = test.take_responses();
    assert_eq!(sent.len(), 1);
    assert_eq!((sent[0].watch_id, header_revision(&sent[0])), (quiet, 2));
    assert!(sent[0].events.is_empty() && !sent[0].created && !sent[0].canceled);
    assert_eq!(test.hub.next_tick().unwrap(), 2 * first, "the interval of a stream does not change");
    test.hub.on_tick(2 * first, &mut test.out);
    let ids: Vec<_> = test.take_responses().iter().map(|response| response.watch_id).collect();
    assert_eq!(ids, [busy, quiet]);
}

// Reference: semantics.md W-40
#[test]
fn progress_intervals_differ_by_up_to_a_tenth() {
    let mut hub = WatchHub::new(HubConfig { progress_interval_ms: 1000, ..config() }, 3);
    let mut intervals = std::collections::BTreeSet::new();
    for _ in 0..200 {
        let id = hub.open_stream(0);
        intervals.insert(hub.next_tick().unwrap());
        hub.close_stream(id);
    }
    assert!(intervals.len() > 50);
    assert!(*intervals.first().unwrap() >= 1000 && *intervals.last().unwrap() <= 1100);
}

// Reference: semantics.md W-41, W-42, W-43, W-45, H-5, K-28
#[test]
fn progress_request_waits_for_watchers_that_are_behind() {
    let mut test = HubTest::new();
    test.put("a", "");
    test.put("a", "");
    test.create("a", starting_at(2));
    test.send(progress_request());
    test.send(progress_request());
    assert!(test.out.is_empty());
    let sent = test.take_responses();
    assert_eq!(sent.len(), 2, "the events, and one response for both progress requests");
    assert_eq!(sent[0].events.len(), 2);
    assert_eq!((sent[1].watch_id, header_revision(&sent[1]), sent[1].events.len()), (-1, 3, 0));
    // No watcher is behind, so each request is answered immediately.
    test.send(progress_request());
    test.send(progress_request());
    assert_eq!(test.take_responses().len(), 2);
}

// Reference: semantics.md W-42
#[test]
fn progress_response_is_not_older_than_the_request() {
    let mut test = HubTest::new();
    test.watch("a");
    test.model.put("a", "");
    test.send(progress_request());
    assert_eq!(test.take_responses(), []);
    test.publish();
    let sent = test.take_responses();
    assert_eq!(sent.iter().map(|response| response.watch_id).collect::<Vec<_>>(), [0, -1]);
    assert_eq!(header_revision(&sent[1]), 2);
}

// Reference: semantics.md W-41, W-45. A watcher may have received events that are newer than the revision of the hub.
#[test]
fn progress_is_not_older_than_events() {
    let mut test = HubTest::with_config(HubConfig { progress_interval_ms: 100, ..config() });
    test.put("a", "2");
    let id = test.create("a", WatchCreateRequest { progress_notify: true, ..starting_at(2) });
    test.model.put("a", "3");
    assert_eq!(test.take_responses()[0].events.len(), 2);
    for tick in 1..4 {
        test.hub.on_tick(tick * SECOND_MS, &mut test.out);
    }
    test.send(progress_request());
    test.model.put("b", "4");
    assert_eq!(test.take_responses(), []);
    test.publish();
    test.hub.on_tick(4 * SECOND_MS, &mut test.out);
    let sent = test.take_responses();
    assert_eq!(sent.iter().map(|r| (r.watch_id, header_revision(r))).collect::<Vec<_>>(), [(-1, 4), (id, 4)]);
    test.put("a", "5");
    assert_eq!(test.take_responses().len(), 1);
}

// Reference: semantics.md W-43
#[test]
fn progress_request_without_watchers_is_not_answered() {
    let mut test = HubTest::new();
    test.send(progress_request());
    let id = test.watch("a");
    assert_eq!(test.take_responses(), [], "the request is not answered later either");
    test.send(progress_request());
    assert_eq!(test.take_responses().len(), 1);
    test.send(cancel_request(id));
    test.send(progress_request());
    assert_eq!(test.take_responses().len(), 1);
}

// Reference: semantics.md W-43
#[test]
fn progress_request_is_answered_when_the_last_waiting_watcher_is_cancelled() {
    let mut test = HubTest::new();
    test.watch("a");
    let future = test.create("a", starting_at(100));
    test.send(progress_request());
    assert_eq!(test.take_responses(), []);
    test.send(cancel_request(future));
    let sent = test.take_responses();
    assert_eq!(sent.iter().map(|response| response.watch_id).collect::<Vec<_>>(), [future, -1]);
}

// Reference: semantics.md W-51, H-6
#[test]
fn no_event_is_lost_or_repeated_when_revisions_are_skipped() {
    let mut test = HubTest::new();
    let id = test.watch("a");
    test.put("a", "2");
    for value in ["3", "4", "5"] {
        test.model.put("a", value);
    }
    test.publish_without_changes();
    test.put("a", "6");
    assert_eq!(test.take_revisions(id).concat(), [2, 3, 4, 5, 6]);

    test.model.put("a", "7");
    test.model.put("a", "8");
    test.model.compact(8);
    test.model.delete_obsolete_rows();
    test.publish_without_changes();
    let sent = test.take_responses();
    assert_eq!(sent.len(), 1);
    assert_eq!((sent[0].watch_id, sent[0].canceled, sent[0].compact_revision), (id, true, 8));
}

// Reference: semantics.md H-57
#[test]
fn no_state_is_left_after_streams_and_watchers_are_closed() {
    let mut test = HubTest::new();
    test.put("a", "");
    for n in 0..100_000i64 {
        let options = match n % 4 {
            0 => starting_at(0),
            1 => starting_at(1),
            2 => starting_at(50),
            _ => with_range_end("\0"),
        };
        let id = test.create("a", options);
        if n % 3 == 0 {
            test.hub.close_stream(test.stream);
            test.stream = test.hub.open_stream(0);
        } else {
            test.send(cancel_request(id));
        }
        test.out.clear();
        if n % 1000 == 0 {
            // This test never reads the responses to its cancel requests. Replace the stream before its queue is full.
            test.hub.close_stream(test.stream);
            test.stream = test.hub.open_stream(0);
        }
    }
    assert_eq!(test.hub.stats().watchers, 0);
    test.hub.close_stream(test.stream);
    assert!(test.hub.is_clean());
}

// Reference: semantics.md W-55, K-32
#[test]
fn watchers_take_turns_to_catch_up() {
    let mut test = HubTest::with_config(HubConfig { catch_up_bytes: 1, ..config() });
    for n in 0..20 {
        test.put("a", &n.to_string());
    }
    let mut expected = Vec::new();
    for _ in 0..3 {
        test.stream = test.hub.open_stream(0);
        for _ in 0..2 {
            let id = test.create("a", starting_at(2));
            expected.push((test.stream, id));
        }
    }
    test.hub.catch_up(6, &mut test.model, &mut test.out);
    let mut served: Vec<_> =
        test.out.iter().map(|outgoing| (outgoing.stream, outgoing.response.message.watch_id)).collect();
    served.sort_unstable();
    assert_eq!(served, expected, "each of the six watchers had one step");
    assert!(
        test.out.iter().all(|outgoing| outgoing.response.message.events.len() == 1),
        "the size of a step is limited"
    );
}

#[test]
fn previous_values_count_towards_the_size_of_a_catch_up_step() {
    let mut test = HubTest::with_config(HubConfig { catch_up_bytes: 2_000, ..config() });
    for n in 0..10 {
        test.put(&n.to_string(), &"x".repeat(1_000));
    }
    for n in 0..10 {
        test.delete(&n.to_string());
    }
    let id = test.create("0", WatchCreateRequest { prev_kv: true, range_end: "a".into(), ..starting_at(12) });
    let steps: Vec<usize> = test.take_revisions(id).iter().map(Vec::len).collect();
    assert_eq!(steps, [2; 5]);
}

#[test]
fn no_requests_are_accepted_while_the_client_does_not_read() {
    let mut test = HubTest::with_config(HubConfig { stream_queue_bytes_max: 200, ..config() });
    test.reads_responses = false;
    let mut accepted = 0;
    while test.hub.accepts_requests(test.stream) {
        test.watch("a");
        accepted += 1;
    }
    assert!((3..100).contains(&accepted));
    assert!(test.hub.stats().queued_bytes < 300);
}

/// Sets the start revision of a request that another function has built.
trait Starting {
    fn starting(self, start_revision: i64) -> Self;
}

impl Starting for WatchCreateRequest {
    fn starting(self, start_revision: i64) -> Self {
        Self { start_revision, ..self }
    }
}

impl HubTest {
    /// Creates a watch like those of an API server's cache.
    fn watch_prefix(&mut self, prefix: &str, options: WatchCreateRequest) -> i64 {
        let range_end = format!("{prefix}0").into();
        self.create(&format!("{prefix}/"), WatchCreateRequest { range_end, progress_notify: true, ..options })
    }

    fn hint(&mut self, prefix: &str, revision: i64) {
        self.hub.on_hint(hints::Hint { prefix: hints::PrefixId::of_get(prefix.as_bytes()), revision }, &mut self.out);
    }

    /// Returns the watch id and the revision of each new progress notification.
    fn take_notifications(&mut self) -> Vec<(i64, i64)> {
        let notifications = self.take_responses().into_iter().filter(|response| response.events.is_empty());
        notifications.map(|response| (response.watch_id, response.header.unwrap().revision)).collect()
    }
}

#[test]
fn a_hint_notifies_only_the_watchers_of_its_prefix_that_want_progress() {
    let mut test = HubTest::new();
    let with_end = |end: &'static str, progress_notify| WatchCreateRequest {
        range_end: end.into(),
        progress_notify,
        ..Default::default()
    };
    test.create("/pods/", with_end("/pods0", false));
    test.create("/pods/", with_end("/q", true));
    test.create("/pods/", with_end("", true));
    test.watch_prefix("/nodes", WatchCreateRequest::default());
    let pods = test.watch_prefix("/pods", WatchCreateRequest::default());
    test.put("other", "");
    test.hint("/pods", 2);
    assert_eq!(test.take_notifications(), [(pods, 2)]);
    test.hint("/pods", 2);
    assert_eq!(test.take_notifications(), [], "a revision is reported only once");
    test.put("/pods/a", "");
    test.put("other", "");
    test.hint("/pods", 3);
    assert_eq!(test.take_notifications(), [], "the event has told the client enough");
}

#[test]
fn hints_wait_for_their_revision_and_newer_ones_do_not_delay_them() {
    let mut test = HubTest::new();
    let pods = test.watch_prefix("/pods", WatchCreateRequest::default());
    test.hint("/pods", 3);
    test.hint("/pods", 5);
    assert!(test.hub.watched_keys().is_none(), "each change must wake the hub");
    (0..6).for_each(|_| test.put("other", ""));
    assert_eq!(test.take_notifications(), [(pods, 3), (pods, 5)]);
    assert!(test.hub.watched_keys().is_some());
}

#[test]
fn a_hint_does_not_overtake_events() {
    let mut test = HubTest::new();
    test.put("/pods/a", "");
    test.put("other", "");
    let pods = test.watch_prefix("/pods", WatchCreateRequest { start_revision: 2, ..Default::default() });
    test.hint("/pods", 3);
    assert_eq!(test.take_revisions(pods), [[2]]);
    test.hint("/pods", 3);
    assert_eq!(test.take_notifications(), [(pods, 3)]);
}

#[test]
fn a_hint_notifies_a_limited_number_of_watchers() {
    let mut test = HubTest::new();
    (0..100).for_each(|_| _ = test.watch_prefix("/pods", WatchCreateRequest::default()));
    test.hint("/pods", 1);
    assert_eq!(test.take_notifications().len(), hints::NOTIFIED_WATCHERS_MAX);
}

#[test]
fn a_compaction_of_other_keys_does_not_cancel_a_watcher_that_waits_for_a_load() {
    let mut test = HubTest::new();
    let id = test.watch("a");
    test.put("a", &"x".repeat(100_000));
    test.put("b", "");
    test.put("b", "");
    test.model.compact(4);
    assert_eq!(test.take_revisions(id), [[2]]);
    test.put("a", "");
    assert_eq!(test.take_revisions(id), [[5]]);
}

#[test]
fn a_current_watcher_gets_its_previous_rows_from_a_slow_disk_in_spite_of_a_compaction() {
    let mut test = HubTest::new();
    test.put("a", "1");
    test.create("a", WatchCreateRequest { prev_kv: true, ..Default::default() });
    test.model.is_cold = true;
    ["2", "3", "4"].into_iter().for_each(|value| test.put("a", value));
    test.model.compact(5);
    test.model.delete_obsolete_rows();
    let events = test.take_responses().iter().flat_map(events).collect::<Vec<_>>();
    assert_eq!(Vec::from_iter(events.into_iter().map(|event| event.prev.unwrap().value)), ["1", "2", "3"]);
}

#[test]
fn progress_is_answered_between_two_loads_unless_the_stream_has_other_watchers() {
    for has_other_watcher in [false, true] {
        let mut test = HubTest::new();
        test.put("a", "1");
        test.create("a", WatchCreateRequest { prev_kv: true, ..Default::default() });
        has_other_watcher.then(|| test.watch("b"));
        test.model.is_cold = true;
        test.put("a", "2");
        test.send(progress_request());
        test.put("a", "3");
        let sent = Vec::from_iter(test.take_responses().iter().map(|sent| (sent.watch_id, header_revision(sent))));
        let expected = if has_other_watcher { [(0, 3), (0, 4), (-1, 4)] } else { [(0, 3), (-1, 3), (0, 4)] };
        assert_eq!(sent, expected);
    }
}
