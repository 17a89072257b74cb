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

#[derive(Debug)]
pub struct Rpcs {
    methods: Vec<(Method, OnceLock<MethodMetrics>)>,
    /// Positions in `methods`, by path.
    by_path: HashMap<String, usize>,
    started: Labeled<Counter>,
    handled: Labeled<Counter>,
    /// Received messages by method, and received bytes of all methods.
    received: (Labeled<Counter>, Counter),
    /// Sent messages by method, and sent bytes of all methods.
    sent: (Labeled<Counter>, Counter),
    /// Durations of calls. `None` without `--metrics=extensive`.
    times: Option<MetricFamily>,
    pub(crate) outcomes: OutcomeCounters,
}

#[derive(Debug)]
struct Method {
    service: String,
    name: String,
    kind: &'static str,
}

#[derive(Debug)]
pub struct MethodMetrics {
    /// Type of the method in metrics: `unary`, `server_stream`, `client_stream` or `bidi_stream`.
    pub kind: &'static str,
    /// Whether a call may take any time: a stream, or one that waits for another client.
    pub may_wait: bool,
    pub started: Counter,
    /// Number of completed calls for each gRPC status code.
    handled: [Counter; 17],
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
                let method = Method { service: name.clone(), name: method.name().to_owned(), kind };
                methods.push((method, OnceLock::new()));
            }
        }
        let rpcs = Self {
            methods,
            by_path,
            started: handles.rpcs_started.clone(),
            handled: handles.rpcs_handled.clone(),
            received: (handles.rpc_messages_received.clone(), handles.client_received_bytes.clone()),
            sent: (handles.rpc_messages_sent.clone(), handles.client_sent_bytes.clone()),
            times: extensive.then(|| handles.rpc_times.clone()),
            outcomes: OutcomeCounters::default(),
        };
        // Create the metrics of all methods now, so that `/metrics` shows them before the first call. As in etcd, the
        // methods of locks and elections appear only after their first call.
        for index in (0..rpcs.methods.len()).filter(|index| !rpcs.methods[*index].0.service.starts_with("v3")) {
            rpcs.method_metrics(index);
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
        method.handled[code as usize].increment(1);
        if let Some(times) = &method.times {
            times.record(duration);
        }
    }

    pub(crate) fn method_metrics(&self, index: usize) -> &MethodMetrics {
        let (method, metrics) = &self.methods[index];
        metrics.get_or_init(|| {
            let labels =
                [("grpc_type", method.kind), ("grpc_service", &*method.service), ("grpc_method", &*method.name)];
            let traffic = |(messages, bytes): &(Labeled<Counter>, Counter)| Traffic {
                messages: messages.with(&labels),
                bytes: bytes.clone(),
            };
            MethodMetrics {
                kind: method.kind,
                may_wait: method.kind != "unary" || ["Lock", "Campaign"].contains(&&*method.name),
                started: self.started.with(&labels),
                handled: std::array::from_fn(|code| {
                    let code = match Code::from(code as i32) {
                        // Go spells these two names differently than Rust.
                        Code::Cancelled => "Canceled".to_owned(),
                        Code::Ok => "OK".to_owned(),
                        other => format!("{other:?}"),
                    };
                    self.handled.with(&[&labels[..], &[("grpc_code", &code)]].concat())
                }),
                received: traffic(&self.received),
                sent: traffic(&self.sent),
                times: self.times.as_ref().map(|times| times.with(&labels)),
            }
        })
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
    /// Each element contains a client version, whether the calls are streams, and the number of these calls.
    counters: [OnceLock<(String, bool, Counter)>; LABEL_SETS_MAX],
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
            let (name, counts_streams, count) = slot.get_or_init(|| {
                let kind = if is_stream { "stream" } else { "unary" };
                let labels = [("type", kind), ("client_api_version", version)];
                (version.to_owned(), is_stream, self.requests.with(&labels))
            });
            if (name == version && *counts_streams == is_stream) || n + 1 == LABEL_SETS_MAX {
                return count.increment(1);
            }
        }
    }
}
