//! Distributed tracing: spans of calls and of their steps, for an OpenTelemetry collector.
//!
//! When a call begins, the server decides whether to trace it. If the client has already decided this, the server
//! follows the client's decision. Otherwise it traces a configured share of the calls. Calls that are not traced have
//! an empty [`Span`], which costs nothing.
//!
//! A thread of the OpenTelemetry library sends finished spans in batches, so no call waits for the collector. Up to
//! 2,048 finished spans are queued. If the queue is full because the collector is slow or unreachable, new spans are
//! dropped.

use std::{
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::{Duration, SystemTime},
};

use actd_kit::actor::timers::unix_time;
use actd_store::request::stages::{Stage, Stages};
use http::HeaderMap;
use opentelemetry::{
    Context, InstrumentationScope, KeyValue,
    propagation::{Extractor, TextMapPropagator},
    trace::{Span as _, SpanBuilder, SpanKind, Status, TraceContextExt, Tracer, TracerProvider},
};
use opentelemetry_otlp::{ExporterBuildError, WithExportConfig};
use opentelemetry_sdk::{
    Resource,
    error::OTelSdkResult,
    propagation::TraceContextPropagator,
    resource::EnvResourceDetector,
    trace::{Sampler, SdkTracer, SdkTracerProvider, SpanData, SpanExporter},
};
use tonic::Code;

/// Instrumentation scopes of the spans. They are the same as in etcd, because dashboards select spans by scope.
const CALL_SCOPE: &str = "go.opentelemetry.io/contrib/instrumentation/google.golang.org/grpc/otelgrpc";
const CALL_SCOPE_VERSION: &str = "0.68.0";
const STEP_SCOPE: &str = "go.etcd.io/etcd";
/// etcd has no spans for the stages of a write.
const STAGE_SCOPE: &str = "actd";

/// Texts in spans are truncated to this length, because a key can be as long as a request.
const TEXT_BYTES_MAX: usize = 1 << 10;

/// Time limit for sending the last spans at shutdown.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(3);

/// Where to send spans, and how many calls to trace.
#[derive(Debug)]
pub struct Settings<'a> {
    /// `host:port` of the collector.
    pub address: &'a str,
    pub service_name: &'a str,
    /// Identifies this member in traces. May be empty.
    pub instance_id: &'a str,
    /// Number of traced calls per million, among the calls for which the client has made no decision.
    pub samples_per_million: u32,
}

/// Creates the spans of calls.
#[derive(Debug)]
pub struct Tracing {
    provider: SdkTracerProvider,
    call_tracer: SdkTracer,
    tracers: Arc<ChildTracers>,
    propagator: TraceContextPropagator,
}

#[derive(Debug)]
struct ChildTracers {
    steps: SdkTracer,
    stages: SdkTracer,
}

impl Tracing {
    /// Starts tracing. The connection to the collector uses the current runtime and opens when the first spans are
    /// sent.
    pub fn start(settings: &Settings) -> Result<Self, ExporterBuildError> {
        let endpoint = format!("http://{}", settings.address);
        let exporter = opentelemetry_otlp::SpanExporter::builder().with_tonic().with_endpoint(endpoint).build()?;
        let mut resource = Resource::builder_empty()
            .with_detector(Box::new(EnvResourceDetector::new()))
            .with_service_name(settings.service_name.to_owned());
        if !settings.instance_id.is_empty() {
            resource = resource.with_attribute(KeyValue::new("service.instance.id", settings.instance_id.to_owned()));
        }
        let share = f64::from(settings.samples_per_million) / 1e6;
        let provider = SdkTracerProvider::builder()
            .with_batch_exporter(LoggedExporter { exporter, is_failing: AtomicBool::new(false) })
            .with_resource(resource.build())
            .with_sampler(Sampler::ParentBased(Box::new(Sampler::TraceIdRatioBased(share))))
            .build();
        let call_scope = InstrumentationScope::builder(CALL_SCOPE).with_version(CALL_SCOPE_VERSION).build();
        Ok(Self {
            call_tracer: provider.tracer_with_scope(call_scope),
            tracers: Arc::new(ChildTracers {
                steps: provider.tracer(STEP_SCOPE),
                stages: provider.tracer(STAGE_SCOPE),
            }),
            provider,
            propagator: TraceContextPropagator::new(),
        })
    }

    /// Begins the span of a call, or returns an empty span if the call is not traced. If `headers` identify a span of
    /// the client, the client's span becomes the parent.
    pub(crate) fn begin_call(&self, path: &str, headers: &HeaderMap, server: Option<SocketAddr>) -> Span {
        let parent = self.propagator.extract_with_context(&Context::new(), &Headers(headers));
        let method = path.trim_start_matches('/').to_owned();
        let builder = SpanBuilder::from_name(method.clone()).with_kind(SpanKind::Server);
        let mut span = self.call_tracer.build_with_context(builder, &parent);
        if !span.is_recording() {
            return Span::NONE;
        }
        span.set_attribute(KeyValue::new("rpc.method", method));
        span.set_attribute(KeyValue::new("rpc.system.name", "grpc"));
        if let Some(server) = server {
            span.set_attribute(KeyValue::new("server.address", server.ip().to_string()));
            span.set_attribute(KeyValue::new("server.port", i64::from(server.port())));
        }
        Span(Some(Arc::new(TracedSpan { context: parent.with_span(span), tracers: self.tracers.clone() })))
    }

    /// Sends the spans that have ended, and drops all later ones. Blocks for up to 3 seconds.
    pub fn stop(&self) {
        if let Err(e) = self.provider.shutdown_with_timeout(FLUSH_TIMEOUT) {
            tracing::warn!("cannot send the last spans to the collector: {e}");
        }
    }
}

/// The span of a call or of one of its steps. Empty if the call is not traced. The span ends when its last clone is
/// dropped.
#[derive(Clone, Debug, Default)]
pub struct Span(Option<Arc<TracedSpan>>);

#[derive(Debug)]
struct TracedSpan {
    context: Context,
    tracers: Arc<ChildTracers>,
}

impl Span {
    pub const NONE: Span = Span(None);

    pub fn is_empty(&self) -> bool {
        self.0.is_none()
    }

    /// Begins a step within this span.
    pub fn step(&self, name: &'static str, attributes: impl FnOnce() -> Vec<KeyValue>) -> Span {
        let Some(TracedSpan { context, tracers }) = self.0.as_deref() else { return Span::NONE };
        let builder = SpanBuilder::from_name(name).with_kind(SpanKind::Internal).with_attributes(attributes());
        let span = tracers.steps.build_with_context(builder, context);
        Span(Some(Arc::new(TracedSpan { context: context.with_span(span), tracers: tracers.clone() })))
    }

    /// Adds a span for each stage of a write that has ended.
    pub(crate) fn add_stages(&self, stages: &Stages) {
        let Some(TracedSpan { context, tracers }) = self.0.as_deref() else { return };
        let age = stages.start.elapsed();
        let mut time = SystemTime::UNIX_EPOCH + unix_time() - age;
        for (stage, duration) in stages.passed() {
            let builder = SpanBuilder::from_name(stage.name()).with_kind(SpanKind::Internal).with_start_time(time);
            time += duration;
            // These begin before the span of the call.
            if !matches!(stage, Stage::Socket | Stage::Client | Stage::Handler) {
                tracers.stages.build_with_context(builder, context).end_with_timestamp(time);
            }
        }
    }

    /// Adds an event to the span. Does nothing if the call is not traced.
    pub fn event(&self, name: &'static str) {
        if let Some(TracedSpan { context, .. }) = self.0.as_deref() {
            context.span().add_event(name, Vec::new());
        }
    }

    /// Adds an error to the span. Does nothing if the call is not traced.
    pub fn error(&self, error: &dyn std::error::Error) {
        if let Some(TracedSpan { context, .. }) = self.0.as_deref() {
            context.span().record_error(error);
        }
    }

    /// Ends the span of a call. The spans of its steps can end later.
    pub(crate) fn end_call(&self, code: Code, message: &str) {
        let Some(TracedSpan { context, .. }) = self.0.as_deref() else { return };
        let span = context.span();
        // These codes are failures of the server. All other codes mean success or an error of the client.
        if let Code::Unknown
        | Code::DeadlineExceeded
        | Code::Unimplemented
        | Code::Internal
        | Code::Unavailable
        | Code::DataLoss = code
        {
            span.set_status(Status::error(message.to_owned()));
        }
        span.set_attribute(KeyValue::new("rpc.response.status_code", code_name(code)));
        span.end();
    }
}

/// Creates an attribute from bytes that a client has sent. They can be long, and might not be valid UTF-8.
pub(crate) fn text_attribute(name: &'static str, value: &[u8]) -> KeyValue {
    KeyValue::new(name, String::from_utf8_lossy(&value[..value.len().min(TEXT_BYTES_MAX)]).into_owned())
}

fn code_name(code: Code) -> &'static str {
    match code {
        Code::Ok => "OK",
        Code::Cancelled => "CANCELLED",
        Code::Unknown => "UNKNOWN",
        Code::InvalidArgument => "INVALID_ARGUMENT",
        Code::DeadlineExceeded => "DEADLINE_EXCEEDED",
        Code::NotFound => "NOT_FOUND",
        Code::AlreadyExists => "ALREADY_EXISTS",
        Code::PermissionDenied => "PERMISSION_DENIED",
        Code::ResourceExhausted => "RESOURCE_EXHAUSTED",
        Code::FailedPrecondition => "FAILED_PRECONDITION",
        Code::Aborted => "ABORTED",
        Code::OutOfRange => "OUT_OF_RANGE",
        Code::Unimplemented => "UNIMPLEMENTED",
        Code::Internal => "INTERNAL",
        Code::Unavailable => "UNAVAILABLE",
        Code::DataLoss => "DATA_LOSS",
        Code::Unauthenticated => "UNAUTHENTICATED",
    }
}

/// Lets the OpenTelemetry library read the metadata of a call.
struct Headers<'a>(&'a HeaderMap);

impl Extractor for Headers<'_> {
    fn get(&self, name: &str) -> Option<&str> {
        self.0.get(name)?.to_str().ok()
    }

    fn keys(&self) -> Vec<&str> {
        self.0.keys().map(|name| name.as_str()).collect()
    }
}

/// Logs when the collector stops accepting spans, and when it accepts them again.
#[derive(Debug)]
struct LoggedExporter {
    exporter: opentelemetry_otlp::SpanExporter,
    is_failing: AtomicBool,
}

impl SpanExporter for LoggedExporter {
    async fn export(&self, batch: Vec<SpanData>) -> OTelSdkResult {
        let result = self.exporter.export(batch).await;
        let was_failing = self.is_failing.swap(result.is_err(), Relaxed);
        match &result {
            Err(e) if !was_failing => {
                tracing::warn!("cannot send spans to the collector: {e}; dropping them until it responds")
            }
            Ok(()) if was_failing => tracing::info!("the collector is accepting spans again"),
            _ => {}
        }
        result
    }

    fn set_resource(&mut self, resource: &Resource) {
        self.exporter.set_resource(resource);
    }
}
