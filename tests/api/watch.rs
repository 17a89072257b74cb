//! Tests the Watch service. Cancel reasons and streams without a leader are tested in `errors.rs`, large numbers of
//! streams in `limits.rs`. Codes such as W-14 name rules of etcd's behaviour in `tests/data/reference/semantics.md`.

use std::time::Duration;

use actd_client::pb::etcdserverpb::{
    DeleteRangeRequest, LeaseRevokeRequest, PutRequest, WatchCreateRequest, WatchResponse,
    watch_create_request::FilterType,
};
use common::{
    Client, EventRecord, Server,
    calls::{Op, WatchStream, block_on, delete, delete_range, put, text, unconditional_txn},
};

fn start(flags: &[&str]) -> Server {
    Server::start(&common::server_under_test(), flags)
}

/// Starts a server and runs the test with a client.
fn with_client<F: Future<Output = ()>>(test: impl FnOnce(Client) -> F) {
    let server = start(&[]);
    block_on(async { test(Client::connect(&server).await).await });
}

fn watch_key(key: &str) -> WatchCreateRequest {
    WatchCreateRequest { key: key.to_owned().into(), ..Default::default() }
}

fn watch_range(key: &str, range_end: &str) -> WatchCreateRequest {
    WatchCreateRequest { range_end: range_end.to_owned().into(), ..watch_key(key) }
}

fn starting_at(start_revision: i64, create: WatchCreateRequest) -> WatchCreateRequest {
    WatchCreateRequest { start_revision, ..create }
}

fn header_revision(response: &WatchResponse) -> i64 {
    response.header.expect("the response has a header").revision
}

fn decode_events(response: &WatchResponse) -> Vec<EventRecord> {
    response.events.iter().map(EventRecord::decode_raw).collect()
}

/// Returns key and revision of each event, and whether it is a deletion.
fn summarize_events(events: &[EventRecord]) -> Vec<(String, i64, bool)> {
    let summarize = |e: &EventRecord| {
        let kv = e.kv.as_ref().expect("a record");
        (text(&kv.key), kv.mod_revision, e.is_delete())
    };
    events.iter().map(summarize).collect()
}

/// Checks that no response is pending: the response to a new progress request must be the next one.
async fn assert_no_pending_response(watching: &mut WatchStream) {
    let response = watching.progress().await;
    assert_eq!((response.watch_id, response.events.len()), (-1, 0), "{response:?}");
}

#[test]
fn watch_ids_are_assigned_from_zero_or_chosen_by_the_client() {
    // Reference: semantics.md W-1, W-2, W-3, W-4, W-5, W-30, W-36, W-37, W-38, W-39
    with_client(|mut c| async move {
        c.set("k", "v").await;
        let mut watching = WatchStream::open(&c);
        let mut other = WatchStream::open(&c);
        let id = |watch_id| WatchCreateRequest { watch_id, ..watch_key("k") };
        // The server skips IDs that are in use.
        for (requested, assigned) in [(0, 0), (1, 1), (0, 2), (-7, -7), (100, 100), (0, 3)] {
            watching.create(id(requested));
            let created = watching.next().await;
            assert!(created.created && !created.canceled && created.events.is_empty());
            assert_eq!((created.watch_id, header_revision(&created)), (assigned, 2));
        }
        // The server assigns IDs separately for each stream.
        other.create(id(0));
        assert_eq!(other.next().await.watch_id, 0);
        // Creating a watcher with an ID that is in use fails. The watcher that has this ID continues.
        watching.create(id(100));
        let refused = watching.next().await;
        assert!(refused.created && refused.canceled && refused.watch_id == -1 && refused.events.is_empty());
        assert_eq!(header_revision(&refused), 2);
        // The server does not assign the ID of a cancelled watcher again, but the client may choose it.
        watching.cancel(3);
        let cancelled = watching.next().await;
        assert!(cancelled.canceled && !cancelled.created && cancelled.watch_id == 3);
        assert_eq!((cancelled.compact_revision, header_revision(&cancelled)), (0, 2));
        watching.create(id(0));
        assert_eq!(watching.next().await.watch_id, 4);
        watching.create(id(3));
        assert_eq!(watching.next().await.watch_id, 3);
        watching.cancel(4711);
        // Only one progress request: the response to a repeated one would arrive among the events below.
        watching.request_progress();
        let progress = watching.next().await;
        assert_eq!((progress.watch_id, progress.events.len()), (-1, 0), "{progress:?}");
        // Every watcher receives the event.
        c.set("k", "w").await;
        let mut ids = Vec::new();
        while ids.len() < 7 {
            let response = watching.next().await;
            assert_eq!((response.events.len(), header_revision(&response)), (1, 3));
            ids.push(response.watch_id);
        }
        ids.sort_unstable();
        assert_eq!(ids, [-7, 0, 1, 2, 3, 4, 100]);
        assert_no_pending_response(&mut watching).await;
    });
}

#[test]
fn watchers_receive_only_events_of_their_keys() {
    // Reference: semantics.md W-10, W-28
    with_client(|mut c| async move {
        let cases: [(WatchCreateRequest, &[&str]); 7] = [
            (watch_key("b"), &["b"]),
            (watch_range("b", "c"), &["b", "b1"]),
            (watch_range("b", "\0"), &["b", "b1", "c"]),
            (watch_range("\0", "\0"), &["a", "b", "b1", "c"]),
            (watch_range("", "\0"), &["a", "b", "b1", "c"]),
            (watch_range("", "b"), &["a"]),
            (watch_key(""), &[]),
        ];
        let mut streams = Vec::new();
        for (create, expected) in cases {
            streams.push((WatchStream::with_watcher(&c, create.clone()).await, create, expected));
        }
        for key in ["a", "b", "b1", "c"] {
            c.set(key, "v").await;
        }
        for (watching, create, expected) in &mut streams {
            let mut received = Vec::new();
            for (key, revision) in [("a", 2), ("b", 3), ("b1", 4), ("c", 5)] {
                if expected.contains(&key) {
                    // Each revision arrives in a response of its own, with this revision in the header.
                    let response = watching.next().await;
                    assert_eq!(header_revision(&response), revision, "{create:?}");
                    received.extend(summarize_events(&decode_events(&response)));
                    assert_eq!(received.last(), Some(&(key.to_owned(), revision, false)), "{create:?}");
                }
            }
            assert_no_pending_response(watching).await;
        }
    });
}

#[test]
fn watchers_start_at_the_requested_revision() {
    // Reference: semantics.md KV-81, W-13, W-14, W-15, W-16, W-17, W-18
    with_client(|mut c| async move {
        for value in ["1", "2", "3"] {
            c.set("k", value).await;
        }
        c.set("other", "v").await;
        c.delete(delete("k")).await.expect("the delete succeeds");
        c.compact(3, false).await.expect("the compaction succeeds");
        let expected = [("k".to_owned(), 3, false), ("k".to_owned(), 4, false), ("k".to_owned(), 6, true)];
        for (start, events) in [(3, &expected[..]), (4, &expected[1..]), (5, &expected[2..]), (6, &expected[2..])] {
            let mut watching = WatchStream::with_watcher(&c, starting_at(start, watch_key("k"))).await;
            assert_eq!(summarize_events(&watching.events(events.len()).await), events, "from {start}");
            assert_no_pending_response(&mut watching).await;
        }
        // Without a start revision, a watcher starts with the next revision. A future start revision excludes all
        // earlier events.
        let mut from_7 = WatchStream::with_watcher(&c, watch_key("k")).await;
        let mut from_9 = WatchStream::with_watcher(&c, starting_at(9, watch_key("k"))).await;
        for value in ["7", "8", "9", "10"] {
            c.set("k", value).await;
        }
        assert_eq!(summarize_events(&from_7.events(4).await).iter().map(|e| e.1).collect::<Vec<_>>(), [7, 8, 9, 10]);
        assert_eq!(summarize_events(&from_9.events(2).await).iter().map(|e| e.1).collect::<Vec<_>>(), [9, 10]);
        // A watcher that starts below the compact revision is cancelled. Other watchers can still be created on the
        // same stream.
        let mut stream = WatchStream::with_watcher(&c, starting_at(2, watch_key("k"))).await;
        let cancel = stream.next().await;
        assert!(cancel.canceled && !cancel.created && cancel.events.is_empty() && cancel.cancel_reason.is_empty());
        assert_eq!((cancel.watch_id, cancel.compact_revision, header_revision(&cancel)), (0, 3, 0));
        stream.create(starting_at(10, watch_key("k")));
        assert!(stream.next().await.created);
        assert_eq!(summarize_events(&stream.events(1).await)[0].1, 10);
    });
}

#[test]
fn events_contain_the_new_and_the_previous_record() {
    // Reference: semantics.md W-21, W-22, W-23, W-24
    with_client(|mut c| async move {
        let with_prev = WatchCreateRequest { prev_kv: true, ..watch_key("k") };
        let mut plain = WatchStream::with_watcher(&c, watch_key("k")).await;
        let mut watching_prev = WatchStream::with_watcher(&c, with_prev.clone()).await;
        let lease = c.grant(60).await;
        c.put(PutRequest { lease, ..put("k", "1") }).await.expect("the put succeeds");
        c.set("k", "2").await;
        c.delete(delete("k")).await.expect("the delete succeeds");
        c.set("k", "3").await;
        let events = plain.events(4).await;
        assert!(events.iter().all(|e| e.prev_kv.is_none()));
        let kv = |n: usize| events[n].kv.clone().expect("a record");
        let fields = |n| (kv(n).create_revision, kv(n).mod_revision, kv(n).version, text(&kv(n).value), kv(n).lease);
        assert_eq!(fields(0), (2, 2, 1, "1".into(), lease));
        assert_eq!(fields(1), (2, 3, 2, "2".into(), 0));
        assert_eq!(fields(2), (0, 4, 0, String::new(), 0));
        assert_eq!(fields(3), (5, 5, 1, "3".into(), 0));
        assert_eq!(events.iter().map(EventRecord::is_delete).collect::<Vec<_>>(), [false, false, true, false]);
        let prev: Vec<_> = watching_prev.events(4).await.into_iter().map(|e| e.prev_kv).collect();
        assert_eq!(prev, [None, Some(kv(0)), Some(kv(1)), None]);
        // If the previous record is compacted, the event is sent without it.
        c.compact(3, true).await.expect("the compaction succeeds");
        let mut late = WatchStream::with_watcher(&c, starting_at(3, with_prev)).await;
        let events = late.events(3).await;
        assert_eq!(events.iter().map(|e| e.prev_kv.clone()).collect::<Vec<_>>(), [None, Some(kv(1)), None]);
    });
}

#[test]
fn filters_exclude_puts_or_deletions() {
    // Reference: semantics.md W-25
    with_client(|mut c| async move {
        let (no_put, no_delete) = (FilterType::Noput as i32, FilterType::Nodelete as i32);
        let filtered = |filters: &[i32]| WatchCreateRequest { filters: filters.to_vec(), ..watch_range("k", "l") };
        let mut deletions = WatchStream::with_watcher(&c, filtered(&[no_put])).await;
        let mut puts = WatchStream::with_watcher(&c, filtered(&[no_delete])).await;
        let mut nothing = WatchStream::with_watcher(&c, filtered(&[no_put, no_delete])).await;
        c.set("k1", "v").await;
        c.txn(unconditional_txn([put("k2", "v").op(), delete("k1").op()])).await.expect("the transaction succeeds");
        c.delete(delete("k2")).await.expect("the delete succeeds");
        let expected = [("k1".to_owned(), 3, true), ("k2".to_owned(), 4, true)];
        assert_eq!(summarize_events(&deletions.events(2).await), expected);
        assert_eq!(summarize_events(&puts.events(2).await), [("k1".to_owned(), 2, false), ("k2".to_owned(), 3, false)]);
        for watching in [&mut deletions, &mut puts, &mut nothing] {
            assert_no_pending_response(watching).await;
        }
    });
}

#[test]
fn all_events_of_a_revision_are_in_one_response() {
    // Reference: semantics.md W-26, W-27, W-32
    with_client(|mut c| async move {
        let mut live = WatchStream::with_watcher(&c, watch_range("k", "l")).await;
        let ops: Vec<_> = (0..100).map(|n| put(format!("k{n:03}"), vec![b'x'; 10_000]).op()).collect();
        c.txn(unconditional_txn(ops)).await.expect("the transaction succeeds");
        c.delete(delete_range("k", "l")).await.expect("the delete succeeds");
        let id = c.grant(60).await;
        for n in 0..10 {
            c.put(PutRequest { lease: id, ..put(format!("k{n}"), "v") }).await.expect("the put succeeds");
        }
        c.lease.lease_revoke(LeaseRevokeRequest { id }).await.expect("the revocation succeeds");
        let mut catching_up = WatchStream::with_watcher(&c, starting_at(2, watch_range("k", "l"))).await;
        for watching in [&mut live, &mut catching_up] {
            // Events are in order, and all events of a revision are in the same response.
            let (mut received, mut last) = (Vec::new(), 0);
            while received.len() < 220 {
                let response = watching.next().await;
                let events = summarize_events(&decode_events(&response));
                assert!(!response.fragment && events.first().expect("the response contains events").1 > last, "{last}");
                last = events.last().expect("the response contains events").1;
                assert!(header_revision(&response) >= last);
                received.extend(events);
            }
            let mut sorted = received.clone();
            sorted.sort_by_key(|e| (e.1, e.0.clone()));
            assert_eq!(received, sorted);
            assert_eq!((received[99].1, received[100].1, received[219].1), (2, 3, 14));
        }
    });
}

#[test]
fn large_responses_are_split_only_on_request() {
    // Reference: semantics.md W-31
    with_client(|mut c| async move {
        // Responses of at least 2 MiB are split. The response with the deletions is larger, because it includes the
        // previous records.
        for n in 0..30 {
            c.set(format!("k{n:02}"), vec![b'x'; 100_000]).await;
        }
        let with_prev = WatchCreateRequest { prev_kv: true, ..watch_range("k", "l") };
        let mut whole = WatchStream::with_watcher(&c, with_prev.clone()).await;
        let mut split = WatchStream::with_watcher(&c, WatchCreateRequest { fragment: true, ..with_prev }).await;
        c.delete(delete_range("k", "l")).await.expect("the delete succeeds");
        let response = whole.next().await;
        assert_eq!((response.events.len(), response.fragment), (30, false));
        let mut events = Vec::new();
        let mut parts = 0;
        loop {
            let response = split.next().await;
            assert!(!response.events.is_empty() && response.watch_id == 0);
            assert_eq!(header_revision(&response), 32);
            events.extend(decode_events(&response));
            parts += 1;
            if !response.fragment {
                break;
            }
        }
        assert!(parts > 1);
        assert_eq!(events, decode_events(&response));
        // Small responses are not split.
        c.set("k", "v").await;
        let small = split.next().await;
        assert_eq!((small.events.len(), small.fragment), (1, false));
    });
}

#[test]
fn progress_responses_never_overtake_events() {
    // Reference: semantics.md W-15, W-41, W-43
    with_client(|mut c| async move {
        // On a stream without watchers, a progress request gets no response.
        let mut watching = WatchStream::open(&c);
        watching.request_progress();
        watching.create(watch_key("k"));
        assert!(watching.next().await.created);
        let mut last = 0;
        for round in 0..50 {
            let written = c.set("k", format!("{round}")).await;
            watching.request_progress();
            // All events up to the reported revision arrive before the progress response, and the revision never
            // decreases.
            let mut received = false;
            loop {
                let response = watching.next().await;
                if response.events.is_empty() {
                    assert_eq!(response.watch_id, -1);
                    let reported = header_revision(&response);
                    assert!(reported >= last, "{reported} after {last}");
                    last = reported;
                    assert!(
                        received || reported < written,
                        "progress at {reported} arrived before the event at {written}"
                    );
                    if received {
                        break;
                    }
                    watching.request_progress();
                } else {
                    assert_eq!(summarize_events(&decode_events(&response)), [("k".to_owned(), written, false)]);
                    received = true;
                }
            }
        }
        // A progress request also gets no response while a watcher waits for a future revision.
        watching.create(starting_at(1_000, watch_key("k")));
        assert!(watching.next().await.created);
        watching.request_progress();
        let none = tokio::time::timeout(Duration::from_millis(500), watching.message()).await;
        assert!(none.is_err(), "{none:?}");
    });
}

#[test]
fn periodic_progress_is_sent_only_to_idle_watchers_that_requested_it() {
    // Reference: semantics.md W-40
    let server = start(&["--watch-progress-notify-interval=300ms"]);
    block_on(async {
        let mut c = Client::connect(&server).await;
        let mut watching =
            WatchStream::with_watcher(&c, WatchCreateRequest { progress_notify: true, watch_id: 5, ..watch_key("k") })
                .await;
        let mut without_progress = WatchStream::with_watcher(&c, watch_key("k")).await;
        let revision = c.set("other", "v").await;
        for _ in 0..3 {
            let progress = watching.next().await;
            assert!(progress.events.is_empty() && !progress.created && !progress.canceled);
            assert_eq!(progress.watch_id, 5);
            assert!(header_revision(&progress) <= revision);
        }
        assert_eq!(header_revision(&watching.next().await), revision);
        let none = tokio::time::timeout(Duration::from_millis(50), without_progress.message()).await;
        assert!(none.is_err(), "{none:?}");
    });
}

#[test]
fn watchers_catching_up_see_every_event_once() {
    // Reference: semantics.md W-14, W-35
    with_client(|mut c| async move {
        // The watchers are created at different times during the writes, and all start at revision 1.
        let mut writer = c.clone();
        let writes = async {
            for n in 0..400 {
                if n % 7 == 6 {
                    let request = DeleteRangeRequest { ..delete_range("k0", "k3") };
                    writer.delete(request).await.expect("the delete succeeds");
                } else {
                    writer.set(format!("k{}", n % 5), format!("{n}")).await;
                }
            }
            writer.set("k-end", "").await
        };
        let watches = async {
            let mut streams = Vec::new();
            for _ in 0..10 {
                streams.push(WatchStream::with_watcher(&c, starting_at(1, watch_range("k", "l"))).await);
                c.revision().await;
            }
            streams
        };
        let (end, streams) = tokio::join!(writes, watches);
        let mut histories = Vec::new();
        for mut watching in streams {
            let mut history = Vec::new();
            while history.last().is_none_or(|e: &(String, i64, bool)| e.1 < end) {
                history.extend(summarize_events(&decode_events(&watching.next().await)));
            }
            assert!(history.windows(2).all(|w| (w[0].1, &w[0].0) < (w[1].1, &w[1].0)), "out of order or repeated");
            histories.push(history);
        }
        assert!(histories.windows(2).all(|w| w[0] == w[1]));
        let mut revisions: Vec<_> = histories[0].iter().map(|e| e.1).collect();
        revisions.dedup();
        assert_eq!(revisions, (2..=end).collect::<Vec<_>>(), "a revision is missing");
    });
}

#[test]
fn a_watch_can_be_resumed_after_a_restart() {
    // Reference: semantics.md W-50, W-56
    let mut server = start(&[]);
    let mut received = block_on(async {
        let mut c = Client::connect(&server).await;
        let mut watching = WatchStream::with_watcher(&c, watch_key("k")).await;
        for value in ["1", "2", "3"] {
            c.set("k", value).await;
        }
        summarize_events(&watching.events(2).await)
    });
    server.restart();
    block_on(async {
        let mut c = Client::connect(&server).await;
        c.set("k", "4").await;
        let mut watching = WatchStream::with_watcher(
            &c,
            starting_at(received.last().expect("an event was received").1 + 1, watch_key("k")),
        )
        .await;
        received.extend(summarize_events(&watching.events(2).await));
    });
    assert_eq!(received.iter().map(|e| e.1).collect::<Vec<_>>(), [2, 3, 4, 5]);
}

/// Writes the revisions 2 to `count` + 1, with values of 2 KB.
async fn write_history(client: &Client, count: usize) {
    let write = |n| {
        let mut client = client.clone();
        async move { client.set(format!("k{n}"), vec![b'v'; 2000]).await }
    };
    futures_util::future::join_all((0..count).map(write)).await;
}

#[test]
fn a_client_that_resumes_from_the_header_gets_all_old_events() {
    with_client(|c| async move {
        write_history(&c, 300).await;
        let mut position = 1;
        let mut event_count = 0;
        while position < 301 {
            let create = starting_at(position + 1, watch_range("k", "l"));
            let response = WatchStream::with_watcher(&c, create).await.next().await;
            position = header_revision(&response);
            event_count += response.events.len();
        }
        assert_eq!(event_count, 300);
    });
}

#[test]
#[ignore = "needs root or other programs"]
fn the_proxy_of_etcd_delivers_all_old_events() {
    let server = start(&[]);
    let [port] = common::free_ports();
    let mut proxy = tokio::process::Command::new(common::tool("etcd"));
    proxy.args(["grpc-proxy", "start", "--endpoints", &server.endpoint(), &format!("--listen-addr=127.0.0.1:{port}")]);
    proxy.current_dir(server.dir()).stderr(std::process::Stdio::null()).kill_on_drop(true);
    block_on(async {
        let _proxy = proxy.spawn().expect("the proxy starts");
        let mut direct = Client::connect(&server).await;
        let client = actd_client::Client::new([format!("127.0.0.1:{port}")]).expect("a client");
        write_history(&direct, 1499).await;
        // The proxy merges a watch into this one as soon as its header says that it has caught up.
        let mut current = client.watch_responses(starting_at(1501, watch_range("k", "l")));
        direct.set("k", "").await;
        current.next().await.expect("the newest event");
        let mut watch = client.watch_responses(starting_at(2, watch_range("k", "l")));
        let mut revisions = Vec::new();
        while revisions.len() < 1500 {
            let response = tokio::time::timeout(common::calls::TIMEOUT, watch.next()).await;
            let response = response.unwrap_or_else(|_| panic!("only {} events arrive", revisions.len()));
            let events = summarize_events(&decode_events(&response.expect("a response")));
            revisions.extend(events.into_iter().map(|(_, revision, _)| revision));
        }
        assert_eq!(revisions, Vec::from_iter(2..=direct.revision().await));
    });
}
