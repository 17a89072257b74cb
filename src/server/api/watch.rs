//! The Watch service: passes the requests of a client to a watch hub, and the responses of the hub to the client. Each
//! RPC runtime has its own hub.

use std::{
    collections::HashMap,
    future::poll_fn,
    sync::{Arc, atomic::Ordering::Relaxed},
    task::Poll,
    time::{Duration, Instant},
};

use actd_client::pb::etcdserverpb::{WatchCreateRequest, WatchRequest, WatchResponse, watch_request::RequestUnion};
use actd_kit::{actor::Owner, web::clients::HeldMemory};
use actd_store::{
    auth,
    request::{self, stages::Stage},
    watch_hub::{self, watched_range},
};
use futures_util::{StreamExt, stream};
use opentelemetry::KeyValue;
use tokio::sync::mpsc;
use tonic::{Code, Request, Response, Status, Streaming};

use super::{
    Handler, body,
    incoming::ResponseStream,
    outcome::Origin,
    prefixes,
    status::{self, to_status},
};
use crate::admission::budgets;
use crate::{
    node::{self, Caller, Node},
    telemetry::{Span, spans::text_attribute, stages::Ended},
};

impl Handler {
    pub(super) async fn watch(
        &self,
        request: Request<Streaming<WatchRequest>>,
    ) -> Result<Response<ResponseStream<WatchResponse>>, Status> {
        let node = self.node.clone();
        let caller = self.caller(&request);
        let (to_hub, mut responses) =
            node.watches.open(&caller).await.ok_or(request::Error::Stopped).map_err(to_status)?;
        let origin = Arc::new(self.origin_of(request.metadata().as_ref()));
        let runtime_number = caller.runtime_number();
        let compress = body::is_compressed(&request);
        let mut requests = request.into_inner();
        let (create_requests, mut spans) = WatcherSpans::for_stream(&caller.span).unzip();
        let memory = self.client.hold(0);
        let watchers = WatcherCount::default();
        let mut reader = RequestReader {
            node,
            caller,
            origin: origin.clone(),
            has_created: false,
            to_hub,
            create_requests,
            memory,
            watchers,
        };
        tokio::spawn(async move {
            loop {
                let next = poll_fn(|cx| match reader.to_hub.poll_closed(cx) {
                    Poll::Ready(()) => Poll::Ready(None),
                    Poll::Pending => requests.poll_next_unpin(cx).map(|received| Some(Box::new(received))),
                });
                let Some(received) = next.await else { return };
                // The future of this task stays in memory while the stream is idle. To keep it small, each request is
                // handled in a separate, boxed future.
                if !Box::pin(reader.handle(*received)).await {
                    return;
                }
            }
        });
        let responses = stream::poll_fn(move |cx| responses.poll_response(cx));
        Ok(body::stream_response(responses, self.client.clone(), move |(response, stages), out| {
            if let Some(stages) = &stages {
                let now = Instant::now();
                if !out.was_awaited {
                    stages.count_as(Stage::Client, now);
                }
                origin.local.record_stages(&Ended {
                    stages,
                    at: now,
                    method: "Event",
                    shows_sizes: true,
                    owner: &origin.owner,
                    thread: runtime_number,
                    code: Code::Ok,
                });
            }
            prefixes::count_events(origin.local.accounts(), runtime_number, &response);
            if response.message.compact_revision > 0 {
                count_failed_watcher(&origin, &to_status(request::Error::Compacted));
            }
            spans.iter_mut().for_each(|spans| spans.on_response(&response.message));
            out.push_watch_response(response, compress)
        }))
    }
}

/// The trace spans of a stream's watchers, one per watcher. A span lasts as long as its watcher.
struct WatcherSpans {
    stream: Span,
    /// The create requests that the hub has not answered yet. The hub answers them in order.
    unanswered_requests: mpsc::UnboundedReceiver<WatchCreateRequest>,
    watchers: HashMap<i64, Span>,
}

impl WatcherSpans {
    /// Creates the spans for a stream. Each create request must also be passed to the returned sender. Returns `None`
    /// if the stream is not traced.
    fn for_stream(stream: &Span) -> Option<(mpsc::UnboundedSender<WatchCreateRequest>, Self)> {
        if stream.is_empty() {
            return None;
        }
        let (create_requests, unanswered_requests) = mpsc::unbounded_channel();
        Some((create_requests, Self { stream: stream.clone(), unanswered_requests, watchers: HashMap::new() }))
    }

    fn on_response(&mut self, response: &WatchResponse) {
        let request = if response.created { self.unanswered_requests.try_recv().ok() } else { None };
        if response.canceled {
            self.watchers.remove(&response.watch_id);
        } else if let Some(request) = request {
            let attributes = || {
                vec![
                    text_attribute("key", &request.key),
                    // In a watch request, a single zero byte means that the range has no end.
                    text_attribute("range_end", if request.range_end == "\0" { b"" } else { &request.range_end }),
                    KeyValue::new("start_rev", request.start_revision),
                    KeyValue::new("progress_notify", request.progress_notify),
                    KeyValue::new("prev_kv", request.prev_kv),
                    KeyValue::new("fragment", request.fragment),
                ]
            };
            self.watchers.insert(response.watch_id, self.stream.step("watch", attributes));
        }
    }
}

/// Passes the requests of one stream to the hub.
struct RequestReader {
    node: Arc<Node>,
    caller: Caller,
    origin: Arc<Origin>,
    /// The stream counts as one request of its owner, and so does each watcher after the first.
    has_created: bool,
    to_hub: watch_hub::Requests,
    /// Passes a copy of each create request to [`WatcherSpans`]. `None` if the stream is not traced.
    create_requests: Option<mpsc::UnboundedSender<WatchCreateRequest>>,
    /// The memory of all watchers of the stream.
    memory: HeldMemory,
    watchers: WatcherCount,
}

/// The watchers of one stream, which count for their owner until the stream ends.
#[derive(Default)]
struct WatcherCount {
    owner: Option<Owner>,
    count: u64,
}

impl WatcherCount {
    fn set(&mut self, owner: Option<&Owner>, count: usize) {
        let new = count as u64;
        let old = std::mem::replace(&mut self.count, new);
        if let Some(owner) = owner.filter(|_| new != old) {
            self.owner.get_or_insert_with(|| owner.clone());
            owner.usage.watchers.fetch_add(new.wrapping_sub(old), Relaxed);
        }
    }
}

impl Drop for WatcherCount {
    fn drop(&mut self) {
        if let Some(owner) = &self.owner {
            owner.usage.watchers.fetch_sub(self.count, Relaxed);
        }
    }
}

impl RequestReader {
    /// Passes a request to the hub. If the caller lacks the permission, also passes the error text for the client.
    /// Returns false if the stream has ended.
    async fn handle(&mut self, received: Option<Result<WatchRequest, Status>>) -> bool {
        let request = match received {
            Some(Ok(request)) => request,
            // The client will send no more requests. It receives events until it disconnects (W-11).
            None => {
                poll_fn(|cx| self.to_hub.poll_closed(cx)).await;
                return false;
            }
            Some(Err(e)) if e.code() == tonic::Code::Cancelled => {
                self.to_hub.end(status::watch_canceled());
                return false;
            }
            Some(Err(e)) => {
                // If the client has disconnected, the stream does not count as broken. In this case, `e` has a source:
                // the error of the connection.
                if std::error::Error::source(&e).is_none() {
                    let labels = [("API", "watch"), ("Type", "receive")];
                    self.node.local.metrics().streams_broken.with(&labels).increment(1);
                }
                self.to_hub.end(status::from_stream_error(e, self.node.local.settings().max_request_bytes));
                return false;
            }
        };
        let permission_error = match &request.request_union {
            Some(RequestUnion::CreateRequest(create)) => self.on_create(create).await,
            _ => None,
        };
        let watchers = self.to_hub.send(request, permission_error).await;
        let watch_hub::StreamUsage { watchers: count, bytes } = watchers.unwrap_or_default();
        self.memory.resize(bytes);
        self.watchers.set(self.caller.owner.as_ref(), count);
        watchers.is_some()
    }

    /// Returns etcd's error text if the watcher is refused.
    async fn on_create(&mut self, create: &WatchCreateRequest) -> Option<String> {
        if let Some(create_requests) = &self.create_requests {
            let _ = create_requests.send(create.clone());
        }
        if std::mem::replace(&mut self.has_created, true) {
            self.origin.owner.usage.requests.fetch_add(1, Relaxed);
        }
        let refusal = admit(&self.node, &self.caller, create).await.err()?;
        count_failed_watcher(&self.origin, &refusal);
        Some(status::to_text(&refusal))
    }
}

/// The stream of such a watcher goes on, so it has no status that would be counted.
fn count_failed_watcher(origin: &Origin, status: &Status) {
    let rpcs = &origin.local.metrics().rpcs;
    let method = rpcs.method_index("/etcdserverpb.Watch/Watch").expect("the method exists");
    origin.count_error(rpcs.method_metrics(method), status, Duration::ZERO);
}

/// Fails if the caller has no permission or no budget to create this watcher.
async fn admit(node: &Node, caller: &Caller, create: &WatchCreateRequest) -> Result<(), Status> {
    let range = watched_range(create);
    budgets::wait(budgets::take_of_owner(&node.local, caller, 0).map_err(to_status)?).await;
    budgets::wait(budgets::check_large_response(&node.local, caller, None).map_err(to_status)?).await;
    node.local.check_watch(caller, range.key, range.end).await.map_err(|error| match error {
        node::Error::Request(request::Error::Auth(
            auth::Error::InvalidToken | auth::Error::OldRevision | auth::Error::UserEmpty,
        )) => Status::from(error),
        _ => to_status(auth::Error::PermissionDenied),
    })?;
    caller.owner.iter().for_each(|owner| owner.usage.watched_prefix.add(range.key, range.end));
    Ok(())
}
