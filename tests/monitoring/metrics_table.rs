//! Compares `/metrics` with the table of etcd's metrics, `tests/data/metrics.tsv`: types, labels and buckets must be
//! equal.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
};

use actd_client::pb::etcdserverpb::{
    AlarmRequest, AlarmType, CompactionRequest, DefragmentRequest, HashKvRequest, HashRequest, LeaseGrantRequest,
    MemberPromoteRequest, PutRequest, RangeRequest, SnapshotRequest, WatchCreateRequest, WatchRequest,
    alarm_request::AlarmAction, watch_request::RequestUnion,
};
use common::{Client, Server};
use prost::Message;

/// Metrics of etcd that actd does not have, with the reasons.
const MISSING_METRICS: &[(&str, &[&str])] = &[
    (
        "the phases of a commit in bbolt do not exist in our store",
        &[
            "etcd_debugging_disk_backend_commit_rebalance_duration_seconds",
            "etcd_debugging_disk_backend_commit_spill_duration_seconds",
            "etcd_debugging_disk_backend_commit_write_duration_seconds",
            "etcd_debugging_mvcc_index_compaction_pause_duration_milliseconds",
        ],
    ),
    (
        "there are no .snap files; syncs of the store are in actd_ metrics",
        &[
            "etcd_debugging_snap_save_marshalling_duration_seconds",
            "etcd_debugging_snap_save_total_duration_seconds",
            "etcd_snap_fsync_duration_seconds",
            "etcd_snap_db_fsync_duration_seconds",
        ],
    ),
    (
        "watch hubs have no send loops; the times of actors are in actd_ metrics",
        &[
            "etcd_debugging_mvcc_pending_events_total",
            "etcd_debugging_server_watch_send_loop_control_stream_duration_seconds",
            "etcd_debugging_server_watch_send_loop_progress_duration_seconds",
            "etcd_debugging_server_watch_send_loop_watch_stream_duration_per_event_seconds",
            "etcd_debugging_server_watch_send_loop_watch_stream_duration_seconds",
        ],
    ),
    (
        "etcd does not expose them",
        &["etcd_debugging_store_reads_failed_total", "etcd_debugging_store_writes_failed_total"],
    ),
    (
        "only the gRPC proxy has them",
        &[
            "etcd_grpc_proxy_cache_hits_total",
            "etcd_grpc_proxy_cache_keys_total",
            "etcd_grpc_proxy_cache_misses_total",
            "etcd_grpc_proxy_events_coalescing_total",
            "etcd_grpc_proxy_watchers_coalescing_total",
        ],
    ),
    ("actd is not a Go program", &["etcd_server_go_version"]),
];

#[derive(Debug, Default)]
pub(crate) struct MetricFamily {
    pub kind: String,
    pub labels: BTreeSet<String>,
    buckets: Vec<f64>,
}

/// Parses the metrics into families, with the labels and buckets of their samples.
pub(crate) fn parse_families(text: &str) -> BTreeMap<String, MetricFamily> {
    let mut families: BTreeMap<String, MetricFamily> = BTreeMap::new();
    for line in text.lines() {
        if let Some(rest) = line.strip_prefix("# TYPE ") {
            let (name, kind) = rest.split_once(' ').expect("name and type");
            families.entry(name.to_owned()).or_default().kind = kind.to_owned();
        } else if !line.starts_with('#') {
            let (name, labels) =
                line.split_once('{').map_or((line.split(' ').next().unwrap_or(""), ""), |(n, l)| (n, l));
            let base = ["_bucket", "_sum", "_count"].iter().find_map(|end| name.strip_suffix(end));
            let name = base.filter(|base| families.contains_key(*base)).unwrap_or(name);
            let family = families.get_mut(name).unwrap_or_else(|| panic!("{line} has no `# TYPE` line before it"));
            for pair in labels.split_once('}').map_or("", |(inside, _)| inside).split("\",") {
                let Some((label, value)) = pair.split_once("=\"") else { continue };
                let value = value.trim_end_matches('"');
                if label != "le" {
                    family.labels.insert(label.to_owned());
                } else if value != "+Inf" {
                    let bound: f64 = value.parse().expect("a bound");
                    if !family.buckets.contains(&bound) {
                        family.buckets.push(bound);
                    }
                }
            }
        }
    }
    families
}

/// Opens a watch stream whose first message is malformed, so that the server ends the stream with an error.
async fn send_malformed_watch(server: &Server) {
    let channel = tonic::transport::Endpoint::from_shared(server.endpoint()).expect("the address is valid");
    let mut channel = channel.connect().await.expect("the server accepts connections");
    let body = tonic::body::Body::new(http_body_util::Full::from(b"\0\0\0\0\x02\xff\xff".as_slice()));
    let mut request = http::Request::post("/etcdserverpb.Watch/Watch");
    request = request.header("content-type", "application/grpc");
    std::future::poll_fn(|cx| tonic::codegen::Service::poll_ready(&mut channel, cx))
        .await
        .expect("the connection is open");
    let call = tonic::codegen::Service::call(&mut channel, request.body(body).expect("a request"));
    let answer = call.await.expect("a response");
    http_body_util::BodyExt::collect(answer.into_body()).await.expect("the end of the stream");
}

/// Returns the value of the first sample of `family` that has all these label values.
fn sample_value(text: &str, family: &str, label_values: &[&str]) -> Option<u64> {
    let mut lines = text.lines().filter(|line| line.split(['{', ' ']).next() == Some(family));
    let line = lines.find(|line| label_values.iter().all(|value| line.contains(&format!("=\"{value}\""))))?;
    line.rsplit(' ').next()?.parse().ok()
}

// The expected values are those of a real etcd after the same calls.
#[tokio::test]
async fn calls_are_counted_as_in_etcd() {
    let program = common::server_under_test();
    let server = Server::start(Path::new(&program), &[]);
    let mut client = Client::connect(&server).await;
    let put = |key: &'static str| PutRequest { key: key.into(), value: "value".into(), ..Default::default() };
    let first = put("k");
    // etcd counts health checks as ranges, so this counter does not start at 0.
    let text = common::http_get(server.client_port, "/metrics").expect("read /metrics");
    let ranges = sample_value(&text, "etcd_mvcc_range_total", &[]).expect("the value is a number");
    // The size of all requests, and the size of all responses.
    let sizes = std::cell::Cell::new((0, 0));
    let add =
        |request: usize, response: usize| sizes.set((sizes.get().0 + request as u64, sizes.get().1 + response as u64));
    let answer = client.kv.put(first.clone()).await.expect("the put succeeds").into_inner();
    add(first.encoded_len(), answer.encoded_len());
    let mut versioned = tonic::Request::new(first.clone());
    versioned.metadata_mut().insert("client-api-version", "3.9".parse().expect("a value"));
    let answer = client.kv.put(versioned).await.expect("the put succeeds").into_inner();
    add(first.encoded_len(), answer.encoded_len());
    let bad = PutRequest { ignore_value: true, value: Default::default(), ..put("absent") };
    client.kv.put(bad.clone()).await.expect_err("no such key");
    add(bad.encoded_len(), 0);
    let list = RangeRequest { key: "k".into(), ..Default::default() };
    let answer = client.kv.range(list.clone()).await.expect("the range request succeeds").into_inner();
    add(list.encoded_len(), answer.encoded_len());
    let (requests, queue) = tokio::sync::mpsc::unbounded_channel();
    let create = WatchCreateRequest { key: "k".into(), ..Default::default() };
    let create = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    add(create.encoded_len(), 0);
    requests.send(create).expect("the stream is open");
    let queue = tokio_stream::wrappers::UnboundedReceiverStream::new(queue);
    let mut watch = client.watch.watch(queue).await.expect("the stream opens").into_inner();
    let created = watch.message().await.expect("a response").expect("a response");
    add(0, created.encoded_len());
    drop((watch, requests));

    const HANDLED: &str = "grpc_server_handled_total";
    let deadline = std::time::Instant::now() + std::time::Duration::from_secs(10);
    let text = loop {
        let text = common::http_get(server.client_port, "/metrics").expect("read /metrics");
        // The two directions of the stream end one after the other.
        let received = sample_value(&text, "grpc_server_msg_received_total", &["Watch", "bidi_stream"]);
        if sample_value(&text, HANDLED, &["Watch", "Canceled"]) == Some(1) && received >= Some(2) {
            break text;
        }
        assert!(std::time::Instant::now() < deadline, "timed out waiting for the end of the stream");
        // Yields to the client's connection, which runs on the same thread.
        tokio::time::sleep(std::time::Duration::from_millis(10)).await;
    };
    let read = |family: &str, labels: &[&str]| sample_value(&text, family, labels);
    assert_eq!(read("grpc_server_started_total", &["Put"]), Some(3));
    assert_eq!(read(HANDLED, &["Put", "OK"]), Some(2));
    assert_eq!(read(HANDLED, &["Put", "InvalidArgument"]), Some(1));
    assert_eq!(read(HANDLED, &["Put", "Internal"]), Some(0));
    // Errors and the end of a client's stream are counted as messages.
    assert_eq!(read("grpc_server_msg_received_total", &["Put"]), Some(3));
    assert_eq!(read("grpc_server_msg_sent_total", &["Put"]), Some(3));
    assert_eq!(read("grpc_server_msg_received_total", &["Watch", "bidi_stream"]), Some(2));
    assert_eq!(read("grpc_server_msg_sent_total", &["Watch"]), Some(1));
    assert_eq!(read("etcd_network_client_grpc_received_bytes_total", &[]), Some(sizes.get().0));
    assert_eq!(read("etcd_network_client_grpc_sent_bytes_total", &[]), Some(sizes.get().1));
    assert_eq!(read("etcd_server_client_requests_total", &["unary", "3.9"]), Some(1));
    assert_eq!(read("etcd_server_client_requests_total", &["unary", "unknown"]), Some(3));
    assert_eq!(read("etcd_server_client_requests_total", &["stream", "unknown"]), Some(1));
    assert_eq!(read("etcd_mvcc_put_total", &[]), Some(2));
    assert!(read("actd_memory_bytes", &["key_index"]).is_some_and(|bytes| bytes > 0));
    // The failed put counts as a range, because it has read its key.
    assert_eq!(read("etcd_mvcc_range_total", &[]), Some(2 + ranges));
    assert_eq!(read("etcd_debugging_mvcc_total_put_size_in_bytes", &[]), Some(12));
}

#[tokio::test]
#[ignore = "slow"]
async fn compaction_respects_its_batch_limit_and_sleep_interval() {
    // A compaction works in slices, first on the index and then on the storage. In the index, this compaction checks
    // 100 keys and removes 100 rows. Both count towards the limit, so a limit of 10 results in 20 slices. In the
    // storage, it deletes the 100 rows. There, a slice may have twice as many rows as the limit, so a limit of 10
    // results in 5 slices. With the default limit, the index and the storage take one slice each.
    const SLICES: &str = "etcd_debugging_mvcc_db_compaction_pause_duration_milliseconds_count";
    for (flags, slices, min_ms) in
        [(&[][..], 2..=2, 0), (&["--compaction-batch-limit=10", "--compaction-sleep-interval=20ms"], 25..=27, 480)]
    {
        let program = common::server_under_test();
        let server = Server::start(Path::new(&program), flags);
        let mut client = Client::connect(&server).await;
        for n in 0..200 {
            let key = format!("{:02}", n % 100);
            client.kv.put(PutRequest { key: key.into(), ..Default::default() }).await.expect("the put succeeds");
        }
        let began = std::time::Instant::now();
        client.kv.compact(CompactionRequest { revision: 201, physical: true }).await.expect("the compaction succeeds");
        let took = began.elapsed().as_millis();
        // The last slice is counted after the response.
        let (slice_count, text) = common::eventually("the last slice", || {
            let text = common::http_get(server.client_port, "/metrics").expect("read /metrics");
            let count = sample_value(&text, SLICES, &[]).expect("the value is a number");
            if count >= *slices.start() { Ok((count, text)) } else { Err(count) }
        });
        assert!(slices.contains(&slice_count) && took >= min_ms, "{slice_count} slices in {took} ms");
        assert_eq!(sample_value(&text, "etcd_debugging_mvcc_db_compaction_keys_total", &[]), Some(100));
    }
}

#[tokio::test]
async fn long_physical_compaction_is_answered_before_the_deadline() {
    let program = common::server_under_test();
    // Deleting 100 revisions takes at least five seconds.
    let slow = ["--compaction-batch-limit=1", "--compaction-sleep-interval=100ms"];
    let server = Server::start(Path::new(&program), &slow);
    let mut client = Client::connect(&server).await;
    for _ in 0..=100 {
        client.kv.put(PutRequest { key: "k".into(), ..Default::default() }).await.expect("the put succeeds");
    }
    let mut request = tonic::Request::new(CompactionRequest { revision: 102, physical: true });
    request.set_timeout(std::time::Duration::from_secs(3));
    client.kv.compact(request).await.expect("an answer before the deadline");
    let old = RangeRequest { key: "k".into(), revision: 101, ..Default::default() };
    client.kv.range(old).await.expect_err("the revision is compacted");
    let text = common::http_get(server.client_port, "/metrics").expect("read /metrics");
    let deleted = sample_value(&text, "etcd_debugging_mvcc_db_compaction_keys_total", &[]).expect("a number");
    assert!(deleted < 100, "the compaction ended before the deadline, so this test shows nothing");
}

#[tokio::test]
async fn metrics_match_the_table() {
    let program = common::server_under_test();
    let server = Server::start(Path::new(&program), &["--metrics=extensive"]);
    let mut client = Client::connect(&server).await;
    // Calls of all kinds, so that metrics with labels have samples.
    client.kv.put(PutRequest { key: "k".into(), ..Default::default() }).await.expect("the put succeeds");
    client.kv.range(RangeRequest { key: "k".into(), ..Default::default() }).await.expect("the range request succeeds");
    client.lease.lease_grant(LeaseGrantRequest { ttl: 60, id: 0 }).await.expect("the lease is granted");
    let unknown = MemberPromoteRequest { id: 1 };
    client.cluster.member_promote(unknown).await.expect_err("no such member");
    send_malformed_watch(&server).await;
    client.maintenance.hash(HashRequest {}).await.expect("the hash is available");
    client.maintenance.hash_kv(HashKvRequest { revision: 0 }).await.expect("the hash is available");
    client.kv.compact(CompactionRequest { revision: 2, physical: true }).await.expect("the compaction succeeds");
    client.maintenance.defragment(DefragmentRequest {}).await.expect("the defragmentation succeeds");
    let mut backup = client.maintenance.snapshot(SnapshotRequest {}).await.expect("a backup").into_inner();
    while backup.message().await.expect("a part").is_some() {}
    for check in ["/livez", "/readyz", "/health"] {
        common::http_get(server.client_port, check).expect("a healthy member");
    }
    let alarm = AlarmRequest { action: AlarmAction::Activate.into(), member_id: 1, alarm: AlarmType::Corrupt.into() };
    client.maintenance.alarm(alarm).await.expect("the alarm is set");
    let text = common::http_get(server.client_port, "/metrics").expect("read /metrics");
    for name in ["etcd_cluster_version{", "etcd_server_id{", "etcd_server_version{"] {
        let values = text.lines().filter(|line| line.starts_with(name)).filter_map(|line| line.rsplit(' ').next());
        assert_eq!(Vec::from_iter(values), ["1"], "{name}");
    }
    let ours = parse_families(&text);

    let absent: BTreeSet<&str> = MISSING_METRICS.iter().flat_map(|(_, names)| names.iter().copied()).collect();
    let mut wrong = Vec::new();
    for row in include_str!("../data/metrics.tsv").lines().skip(1) {
        let fields: Vec<&str> = row.split('\t').collect();
        let (name, kind, labels, buckets) = (fields[0], fields[1], fields[2], fields[3]);
        if name.starts_with("go_") || fields[7] == "no" {
            continue; // metrics of the Go runtime, and those that etcd does not show
        }
        // Metrics with a label for another member have no samples here, because there is only one member.
        let is_peer_metric = labels.contains("To") || labels.contains("From") || labels.contains("Local");
        let is_peer_metric = is_peer_metric && name != "etcd_network_known_peers";
        let Some(family) = ours.get(name) else {
            if !absent.contains(name) && !is_peer_metric {
                wrong.push(format!("{name} is missing"));
            }
            continue;
        };
        if absent.contains(name) {
            wrong.push(format!("{name} exists, but is in the list of missing metrics"));
        }
        if family.kind != kind {
            wrong.push(format!("{name} is a {}, not a {kind}", family.kind));
        }
        let labels: BTreeSet<String> = labels.split(',').filter(|l| !l.is_empty()).map(str::to_owned).collect();
        if !family.labels.is_empty() && family.labels != labels {
            wrong.push(format!("{name} has the labels {:?}, not {labels:?}", family.labels));
        }
        let buckets: Vec<f64> = buckets.split(',').filter_map(|b| b.parse().ok()).collect();
        if kind == "histogram" && !family.buckets.is_empty() && family.buckets != buckets {
            wrong.push(format!("{name} has the buckets {:?}, not {buckets:?}", family.buckets));
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}
