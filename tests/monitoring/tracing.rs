//! Tests distributed tracing: a server sends its spans to a collector in the test process. With
//! `ACTD_UNDER_TEST=/usr/bin/etcd`, the tests of names, attributes and sampling run against a real etcd 3.7 and must
//! pass, too.

use std::{
    collections::BTreeMap,
    convert::Infallible,
    env,
    sync::{Arc, Mutex},
    time::Duration,
};

use actd_client::pb::etcdserverpb::{
    LeaseGrantRequest, LeaseKeepAliveRequest, LeaseRevokeRequest, PutRequest, RangeRequest, WatchCreateRequest,
    compare::{CompareResult, TargetUnion},
};
use common::{
    Client, Server,
    calls::{self, Op, WatchStream, block_on},
    eventually,
};
use hyper_util::rt::{TokioExecutor, TokioIo};
use opentelemetry_proto::tonic::{
    collector::trace::v1::{
        ExportTraceServiceRequest, ExportTraceServiceResponse,
        trace_service_server::{TraceService, TraceServiceServer},
    },
    common::v1::{KeyValue, any_value::Value},
    trace::v1::{Span, span::SpanKind, status::StatusCode},
};
use tokio::runtime::Runtime;
use tonic::{Request, Response, Status, codegen::Service};

/// The scopes of the spans that etcd sends: one for gRPC calls, one for the steps within a call.
const CALL_SCOPE: &str = "go.opentelemetry.io/contrib/instrumentation/google.golang.org/grpc/otelgrpc";
const STEP_SCOPE: &str = "go.etcd.io/etcd";
const TRACE_ID: &str = "0af7651916cd43dd8448eb211c80319c";
const PARENT_SPAN_ID: &str = "b7ad6b7169203331";

type Attributes = BTreeMap<String, String>;

#[derive(Clone, Debug)]
struct ReceivedSpan {
    resource: Attributes,
    scope: String,
    span: Span,
    attributes: Attributes,
}

fn to_map(attributes: &[KeyValue]) -> Attributes {
    let text = |value: Option<&Value>| match value {
        Some(Value::StringValue(text)) => text.clone(),
        Some(Value::IntValue(number)) => number.to_string(),
        Some(Value::BoolValue(flag)) => flag.to_string(),
        other => panic!("unexpected attribute: {other:?}"),
    };
    let value = |attribute: &KeyValue| text(attribute.value.as_ref().and_then(|value| value.value.as_ref()));
    attributes.iter().map(|attribute| (attribute.key.clone(), value(attribute))).collect()
}

/// An OTLP collector. Dropping it closes its connections.
struct Collector {
    spans: ReceivedSpans,
    runtime: Option<Runtime>,
}

#[derive(Clone, Default)]
struct ReceivedSpans(Arc<Mutex<Vec<ReceivedSpan>>>);

#[tonic::async_trait]
impl TraceService for ReceivedSpans {
    async fn export(
        &self,
        request: Request<ExportTraceServiceRequest>,
    ) -> Result<Response<ExportTraceServiceResponse>, Status> {
        for resource_spans in request.into_inner().resource_spans {
            let resource = to_map(&resource_spans.resource.unwrap_or_default().attributes);
            for scope_spans in resource_spans.scope_spans {
                let scope = scope_spans.scope.unwrap_or_default().name;
                self.0.lock().unwrap().extend(scope_spans.spans.into_iter().map(|span| ReceivedSpan {
                    resource: resource.clone(),
                    scope: scope.clone(),
                    attributes: to_map(&span.attributes),
                    span,
                }));
            }
        }
        Ok(Response::new(ExportTraceServiceResponse::default()))
    }
}

impl Collector {
    fn start(port: u16) -> Self {
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        let spans = ReceivedSpans::default();
        let listener = runtime.block_on(tokio::net::TcpListener::bind(("127.0.0.1", port))).unwrap();
        let service = TraceServiceServer::new(spans.clone());
        runtime.spawn(async move {
            while let Ok((socket, _)) = listener.accept().await {
                let service = service.clone();
                let handle = hyper::service::service_fn(move |request| {
                    let answer = service.clone().call(request);
                    async { Ok::<_, Infallible>(answer.await.unwrap_or_else(|never| match never {})) }
                });
                let http = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
                tokio::spawn(http.serve_connection(TokioIo::new(socket), handle));
            }
        });
        Self { spans, runtime: Some(runtime) }
    }

    fn received(&self) -> Vec<ReceivedSpan> {
        self.spans.0.lock().unwrap().clone()
    }

    /// Waits until the collector has received a span with this name and attribute, and returns the span.
    fn wait_for_span(&self, name: &str, attribute: (&str, &str)) -> ReceivedSpan {
        let is_match = |found: &&ReceivedSpan| {
            found.span.name == name && found.attributes.get(attribute.0).is_some_and(|value| value == attribute.1)
        };
        eventually(&format!("a span {name} with {attribute:?} arrives"), || {
            let received = self.received();
            received.iter().find(is_match).cloned().ok_or_else(|| format!("{received:?}"))
        })
    }
}

impl Drop for Collector {
    fn drop(&mut self) {
        self.runtime.take().expect("the collector is running").shutdown_timeout(Duration::from_secs(5));
    }
}

/// Starts a server that sends its spans to `port`. `delay_ms` is the time between two batches of spans.
fn start_server(port: u16, samples_per_million: u32, delay_ms: &'static str) -> Server {
    let flags = [
        "--enable-distributed-tracing",
        &format!("--distributed-tracing-address=127.0.0.1:{port}"),
        "--distributed-tracing-service-name=tested",
        "--distributed-tracing-instance-id=m0",
        &format!("--distributed-tracing-sampling-rate={samples_per_million}"),
    ];
    let program = common::server_under_test();
    let mut server = Server::prepare_in(&env::temp_dir(), &program, &flags);
    server.env.push(("OTEL_BSP_SCHEDULE_DELAY", delay_ms));
    server.restart();
    server
}

fn attributes_of<const N: usize>(attributes: [(&str, &str); N]) -> Attributes {
    attributes.map(|(name, value)| (name.to_owned(), value.to_owned())).into()
}

#[test]
fn spans_have_the_names_and_attributes_of_etcd() {
    let [port] = common::free_ports();
    let collector = Collector::start(port);
    let server = start_server(port, 1_000_000, "50");
    block_on(async {
        let mut client = Client::connect(&server).await;
        client.set("put", "v").await;
        client.range(RangeRequest { count_only: true, limit: 3, ..calls::get_range("from", "to") }).await.unwrap();
        let compare = calls::compare("compared", CompareResult::Equal, TargetUnion::ModRevision(0));
        let put = PutRequest { lease: 0, ..calls::put("written", "v") };
        client.txn(calls::conditional_txn([compare], [put.op(), calls::get("x").op()], [])).await.unwrap();
        client.delete(calls::delete("deleted")).await.unwrap();
        client.lease.lease_grant(LeaseGrantRequest { id: 77, ttl: 600 }).await.unwrap();
        let renewals = tokio_stream::iter([LeaseKeepAliveRequest { id: 77 }]);
        let mut renewed = client.lease.lease_keep_alive(renewals).await.unwrap().into_inner();
        assert_eq!(renewed.message().await.unwrap().unwrap().ttl, 600);
        assert_eq!(renewed.message().await.unwrap(), None);
        client.lease.lease_revoke(LeaseRevokeRequest { id: 77 }).await.unwrap();
        client.compact(2, false).await.unwrap();
        let create =
            WatchCreateRequest { key: "watched".into(), start_revision: 3, prev_kv: true, ..Default::default() };
        let mut watch = WatchStream::with_watcher(&client, create).await;
        watch.cancel(0);
        assert!(watch.next().await.canceled);
        client.put(calls::put("", "v")).await.unwrap_err();
    });

    let steps = [
        ("Put", attributes_of([("key", "put")]), "put"),
        (
            "Range",
            attributes_of([
                ("range_begin", "from"),
                ("range_end", "to"),
                ("rev", "0"),
                ("limit", "3"),
                ("count_only", "true"),
                ("keys_only", "false"),
            ]),
            "range",
        ),
        (
            "Txn",
            attributes_of([
                ("compare_first_key", "compared"),
                ("success_first_key", "written"),
                ("success_first_type", "put"),
                ("success_first_lease", "0"),
                ("compare_len", "1"),
                ("success_len", "2"),
                ("failure_len", "0"),
                ("read_only", "false"),
            ]),
            "txn",
        ),
        ("DeleteRange", attributes_of([("range_begin", "deleted"), ("range_end", "")]), "delete_range"),
        ("Compact", attributes_of([("is_physical", "false"), ("rev", "2")]), "compact"),
        ("LeaseGrant", attributes_of([("id", "77"), ("ttl", "600")]), "lease_grant"),
        ("LeaseKeepAlive", attributes_of([("id", "77")]), "lease_renew"),
        ("LeaseRevoke", attributes_of([("id", "77")]), "lease_revoke"),
        (
            "Watch",
            attributes_of([
                ("key", "watched"),
                ("range_end", ""),
                ("start_rev", "3"),
                ("progress_notify", "false"),
                ("prev_kv", "true"),
                ("fragment", "false"),
            ]),
            "watch",
        ),
    ];
    for (method, attributes, name) in steps {
        let (key, value) = attributes.first_key_value().expect("a step has attributes");
        let step = collector.wait_for_span(name, (key, value));
        assert_eq!((&step.attributes, &*step.scope), (&attributes, STEP_SCOPE), "{name}");
        assert_eq!(step.span.kind, SpanKind::Internal as i32);
        assert_eq!(step.resource, attributes_of([("service.name", "tested"), ("service.instance.id", "m0")]));

        let service = match method {
            "Watch" => "Watch",
            _ if method.starts_with("Lease") => "Lease",
            _ => "KV",
        };
        let method = format!("etcdserverpb.{service}/{method}");
        // The watch call has the status `CANCELLED`, because it ends when its client disconnects.
        let code = if name == "watch" { "CANCELLED" } else { "OK" };
        let call = collector.wait_for_span(&method, ("rpc.response.status_code", code));
        assert_eq!((&call.span.span_id, &call.span.trace_id), (&step.span.parent_span_id, &step.span.trace_id));
        let expected = attributes_of([
            ("rpc.method", &method),
            ("rpc.response.status_code", code),
            ("rpc.system.name", "grpc"),
            ("server.address", "127.0.0.1"),
            ("server.port", &server.client_port.to_string()),
        ]);
        assert_eq!((call.attributes, &*call.scope), (expected, CALL_SCOPE));
        assert_eq!((call.span.kind, &*call.span.parent_span_id), (SpanKind::Server as i32, &[][..]));
    }
    let put = collector.wait_for_span("put", ("key", "put"));
    let events: Vec<&str> = put.span.events.iter().map(|event| &*event.name).collect();
    assert_eq!(events, ["Send raft proposal", "Receive raft result"]);
    // A rejected request has no child span, and its own span does not report an error of the server.
    let rejected = collector.wait_for_span("etcdserverpb.KV/Put", ("rpc.response.status_code", "INVALID_ARGUMENT"));
    assert_eq!(rejected.span.status.unwrap_or_default().code, StatusCode::Unset as i32);
    assert!(collector.received().iter().all(|found| found.span.parent_span_id != rejected.span.span_id));
}

#[test]
fn a_write_has_a_span_for_each_stage() {
    let [port] = common::free_ports();
    let collector = Collector::start(port);
    let server = start_server(port, 1_000_000, "50");
    block_on(async { Client::connect(&server).await.set("key", "").await });
    let call = collector.wait_for_span("etcdserverpb.KV/Put", ("rpc.response.status_code", "OK")).span;
    let stages = eventually("five stages", || {
        let stages = collector.received().into_iter().filter(|found| found.scope == "actd").map(|found| found.span);
        Some(Vec::from_iter(stages)).filter(|stages| stages.len() == 5)
    });
    assert!(stages.iter().map(|stage| &stage.name).eq(["gate", "raft", "wal", "apply", "respond"]));
    assert!(stages.iter().all(|stage| stage.parent_span_id == call.span_id));
    assert!(stages.windows(2).all(|pair| pair[0].end_time_unix_nano == pair[1].start_time_unix_nano));
    assert!(call.start_time_unix_nano <= stages[0].start_time_unix_nano);
    assert!(
        stages[0].start_time_unix_nano < stages[4].end_time_unix_nano
            && stages[4].end_time_unix_nano <= call.end_time_unix_nano
    );
}

/// Also tests that the server sends its last spans when it stops. The time between two batches is so long that the
/// server sends no spans before it stops.
#[test]
fn a_client_decides_whether_its_calls_are_traced() {
    for (samples_per_million, traced) in [(0, &["sampled"][..]), (1_000_000, &["plain", "sampled"])] {
        let [port] = common::free_ports();
        let collector = Collector::start(port);
        let mut server = start_server(port, samples_per_million, "3600000");
        block_on(async {
            let mut client = Client::connect(&server).await;
            for (key, flags) in [("plain", None), ("unsampled", Some("00")), ("sampled", Some("01"))] {
                let mut request = Request::new(calls::put(key, "v"));
                if let Some(flags) = flags {
                    let parent = format!("00-{TRACE_ID}-{PARENT_SPAN_ID}-{flags}").parse().unwrap();
                    request.metadata_mut().insert("traceparent", parent);
                }
                client.kv.put(request).await.unwrap();
            }
        });
        assert!(collector.received().is_empty());
        server.terminate();
        let mut received = collector.received();
        // Ignores reads, because etcd also traces the reads of its health checks. Only actd has spans for stages.
        received.retain(|found| found.span.name != "range" && found.scope != "actd");
        let keys: Vec<&str> = received.iter().filter_map(|found| Some(found.attributes.get("key")?.as_str())).collect();
        assert_eq!(keys, traced);
        assert_eq!(received.len(), 2 * traced.len(), "{received:#?}");
        let hex = |id: &[u8]| id.iter().map(|byte| format!("{byte:02x}")).collect::<String>();
        let call = received.iter().find(|found| hex(&found.span.trace_id) == TRACE_ID && found.scope == CALL_SCOPE);
        assert_eq!(hex(&call.expect("the call continues the client's trace").span.parent_span_id), PARENT_SPAN_ID);
    }
}

#[test]
#[ignore = "slow"]
fn calls_do_not_depend_on_the_collector() {
    let [port] = common::free_ports();
    let server = start_server(port, 1_000_000, "50");
    let traced_range = |key: &str| {
        block_on(async { Client::connect(&server).await.range(calls::get(key.to_owned())).await.unwrap() });
    };
    // There is no collector yet. Creates more spans than the server keeps in memory.
    block_on(async {
        let mut client = Client::connect(&server).await;
        for _ in 0..1_500 {
            client.range(calls::get("nobody listens")).await.unwrap();
        }
    });
    eventually("the log reports the missing collector", || {
        traced_range("nobody listens");
        server.log().contains("cannot send spans to the collector")
    });
    for start in ["first", "second"] {
        let collector = Collector::start(port);
        eventually(&format!("the {start} collector receives a span"), || {
            traced_range(start);
            collector.received().iter().any(|found| found.attributes.get("range_begin").is_some_and(|k| k == start))
        });
    }
}
