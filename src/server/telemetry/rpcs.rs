//! Metrics of RPCs, by method and by API version of the client. The list of methods comes from the compiled `.proto`
//! files.

use std::{
    collections::HashMap,
    sync::{Arc, OnceLock},
    time::Duration,
};

use actd_control::monitor::problems::failures::OutcomeCounters;
use actd_kit::metrics::{AtomicHistogram, Labeled, MetricFamily};
use metrics::Counter;
use prost::Message;
use prost_types::FileDescriptorSet;
use tonic::Code;

use super::metrics::Handles;

const CODES: usize = 17;
/// `rate` misses the first increase of a new series, so these services have all status codes from the start. For the
/// others, that would be over 600 series that are almost always 0.
const MAIN_SERVICES: [&str; 3] = ["etcdserverpb.KV", "etcdserverpb.Watch", "etcdserverpb.Lease"];

#[derive(Debug)]
pub struct Rpcs {
    methods: Vec<Method>,
    /// Positions in `methods`, by path.
    by_path: HashMap<String, usize>,
    started: Labeled<Counter>,
    handled: Labeled<Counter>,
    received: TrafficCounters,
    sent: TrafficCounters,
    /// Durations of calls. `None` without `--metrics=extensive`.
    times: Option<MetricFamily>,
    pub(crate) outcomes: OutcomeCounters,
}

#[derive(Debug)]
struct Method {
    service: String,
    name: String,
    kind: &'static str,
    metrics: OnceLock<MethodMetrics>,
}

/// The counters of all methods for one direction, either received or sent.
#[derive(Debug)]
struct TrafficCounters {
    messages_by_method: Labeled<Counter>,
    bytes: Counter,
}

#[derive(Debug)]
pub struct MethodMetrics {
    pub service: String,
    pub name: String,
    /// Type of the method in metrics: `unary`, `server_stream`, `client_stream` or `bidi_stream`.
    pub kind: &'static str,
    /// Whether a call may take any time: a stream, or one that waits for another client.
    pub may_wait: bool,
    /// Whether the stages of its calls are measured.
    pub has_stages: bool,
    pub started: Counter,
    /// Number of completed calls for each gRPC status code.
    handled: [OnceLock<Counter>; CODES],
    pub received: Traffic,
    pub sent: Traffic,
    times: Option<Arc<AtomicHistogram>>,
}

/// Numbers of messages and bytes in one direction, either received or sent.
#[derive(Debug)]
pub struct Traffic {
    messages: Counter,
    /// This counter is shared by all methods.
    bytes: Counter,
}

impl Rpcs {
    pub(super) fn new(handles: &Handles, extensive: bool) -> Self {
        let files =
            FileDescriptorSet::decode(actd_client::pb::DESCRIPTORS).expect("the build creates valid descriptors");
        let mut methods = Vec::new();
        let mut by_path = HashMap::new();
        for (file, service) in files.file.iter().flat_map(|file| file.service.iter().map(move |s| (file, s))) {
            let name = format!("{}.{}", file.package(), service.name());
            for method in &service.method {
                by_path.insert(format!("/{name}/{}", method.name()), methods.len());
                let kind = match (method.client_streaming(), method.server_streaming()) {
                    (false, false) => "unary",
                    (false, true) => "server_stream",
                    (true, false) => "client_stream",
                    (true, true) => "bidi_stream",
                };
                methods.push(Method {
                    service: name.clone(),
                    name: method.name().to_owned(),
                    kind,
                    metrics: OnceLock::new(),
                });
            }
        }
        let rpcs = Self {
            methods,
            by_path,
            started: handles.rpcs_started.clone(),
            handled: handles.rpcs_handled.clone(),
            received: TrafficCounters {
                messages_by_method: handles.rpc_messages_received.clone(),
                bytes: handles.client_received_bytes.clone(),
            },
            sent: TrafficCounters {
                messages_by_method: handles.rpc_messages_sent.clone(),
                bytes: handles.client_sent_bytes.clone(),
            },
            times: extensive.then(|| handles.rpc_times.clone()),
            outcomes: OutcomeCounters::default(),
        };
        // Create the metrics of all methods now, so that `/metrics` shows them before the first call. As in etcd, the
        // methods of locks and elections appear only after their first call.
        for (index, method) in rpcs.methods.iter().enumerate() {
            let is_lock_or_election = method.service.starts_with("v3");
            if !is_lock_or_election {
                let codes = if MAIN_SERVICES.contains(&method.service.as_str()) { CODES } else { 1 };
                (0..codes).for_each(|code| _ = rpcs.handled(rpcs.method_metrics(index), Code::from(code as i32)));
            }
        }
        rpcs
    }

    /// Returns the index of the method with this path, for example `/etcdserverpb.KV/Put`.
    pub(crate) fn method_index(&self, path: &str) -> Option<usize> {
        self.by_path.get(path).copied()
    }

    /// Returns the number of failed calls since the process started.
    pub(crate) fn failures(&self) -> u64 {
        self.outcomes.read().failed()
    }

    /// Counts a call of the method with this index as completed.
    pub(crate) fn record_completion(&self, index: usize, code: Code, duration: Duration) {
        let method = self.method_metrics(index);
        self.handled(method, code).increment(1);
        if let Some(times) = &method.times {
            times.record(duration);
        }
    }

    fn handled<'a>(&self, method: &'a MethodMetrics, code: Code) -> &'a Counter {
        method.handled[code as usize].get_or_init(|| {
            let MethodMetrics { kind, service, name, .. } = method;
            self.handled.with(&[
                ("grpc_type", kind),
                ("grpc_service", service),
                ("grpc_method", name),
                ("grpc_code", &code_label(code)),
            ])
        })
    }

    pub(crate) fn method_metrics(&self, index: usize) -> &MethodMetrics {
        let method = &self.methods[index];
        method.metrics.get_or_init(|| {
            let labels =
                [("grpc_type", method.kind), ("grpc_service", &*method.service), ("grpc_method", &*method.name)];
            let traffic = |all: &TrafficCounters| Traffic {
                messages: all.messages_by_method.with(&labels),
                bytes: all.bytes.clone(),
            };
            let may_wait = method.kind != "unary" || ["Lock", "Campaign"].contains(&&*method.name);
            MethodMetrics {
                service: method.service.clone(),
                name: method.name.clone(),
                kind: method.kind,
                may_wait,
                has_stages: !may_wait || method.name == "RangeStream",
                started: self.started.with(&labels),
                handled: Default::default(),
                received: traffic(&self.received),
                sent: traffic(&self.sent),
                times: self.times.as_ref().map(|times| times.with(&labels)),
            }
        })
    }
}

/// Returns the value of the label `grpc_code`.
pub(crate) fn code_label(code: Code) -> String {
    match code {
        // Go spells these two names differently than Rust.
        Code::Cancelled => "Canceled".to_owned(),
        Code::Ok => "OK".to_owned(),
        other => format!("{other:?}"),
    }
}

impl MethodMetrics {
    pub(crate) fn is_stream(&self) -> bool {
        self.kind != "unary"
    }
}

impl Traffic {
    pub fn add(&self, messages: u64, bytes: u64) {
        if messages + bytes > 0 {
            self.messages.increment(messages);
            self.bytes.increment(bytes);
        }
    }
}

/// Counts calls. Each API version that clients send has two counts: one for unary calls and one for streams.
#[derive(Debug)]
pub struct CallsByClientVersion {
    requests: Labeled<Counter>,
    counters: [OnceLock<LabelSet>; LABEL_SETS_MAX],
}

#[derive(Debug)]
struct LabelSet {
    version: String,
    is_stream: bool,
    calls: Counter,
}

/// Maximum number of label sets. A label set consists of a client version and a type of call. The limit is necessary
/// because a client can send any text as its version. Once the limit is reached, calls with new versions are counted in
/// the last label set.
const LABEL_SETS_MAX: usize = 64;

impl CallsByClientVersion {
    pub(super) fn new(requests: &Labeled<Counter>) -> Self {
        Self { requests: requests.clone(), counters: [const { OnceLock::new() }; LABEL_SETS_MAX] }
    }

    pub(crate) fn count_call(&self, version: &str, is_stream: bool) {
        for (n, slot) in self.counters.iter().enumerate() {
            let set = slot.get_or_init(|| {
                let kind = if is_stream { "stream" } else { "unary" };
                let labels = [("type", kind), ("client_api_version", version)];
                LabelSet { version: version.to_owned(), is_stream, calls: self.requests.with(&labels) }
            });
            let is_match = set.version == version && set.is_stream == is_stream;
            let is_last = n + 1 == LABEL_SETS_MAX;
            if is_match || is_last {
                return set.calls.increment(1);
            }
        }
    }
}
