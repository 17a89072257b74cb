//! Watches that continue after a disconnect. No event is lost or repeated.

use std::{
    collections::VecDeque,
    fmt,
    future::poll_fn,
    pin::Pin,
    task::{Context, Poll, ready},
    time::Duration,
};

use bytes::Bytes;
use tokio::{sync::mpsc, time::sleep};
use tokio_stream::{Stream, wrappers::UnboundedReceiverStream};
use tonic::{Status, Streaming};

use super::{Client, Error, LOGIN_ERRORS, is_temporary, namespace::HasKeys, pool::PickedMember, requests::events_of};
use crate::pb::{
    etcdserverpb::{
        WatchCreateRequest, WatchProgressRequest, WatchRequest, WatchResponse, watch_client::WatchClient,
        watch_request::RequestUnion,
    },
    record::{self, KeyValue},
};

/// Pause before the client opens a new stream after an error.
const RETRY_PAUSE: Duration = Duration::from_millis(100);

const NO_LEADER: &str = "etcdserver: no leader";

/// A change of a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Event {
    pub key: Bytes,
    /// The new value. `None` if the key was deleted.
    pub value: Option<KeyValue>,
    /// The value before this change, if [`WatchCreateRequest::with_prev_kv`] has requested it. `None` if the key did
    /// not exist.
    pub previous: Option<KeyValue>,
    pub revision: i64,
}

impl From<record::Event> for Event {
    fn from(event: record::Event) -> Self {
        let is_delete = event.is_delete();
        let kv = event.kv.unwrap_or_default();
        let (key, revision) = (kv.key.clone(), kv.mod_revision);
        let value = if is_delete { None } else { Some(kv) };
        Self { key, value, previous: event.prev_kv, revision }
    }
}

type NextResponse = Pin<Box<dyn Future<Output = (WatchResponses, Result<WatchResponse, Error>)> + Send>>;

/// The changes of the watched keys, as a stream that continues after a disconnect. It ends after an error.
pub struct Watch {
    /// Events that were received but not returned yet.
    events: VecDeque<Event>,
    /// `None` after an error.
    next_response: Option<NextResponse>,
}

impl Watch {
    fn new(mut responses: WatchResponses) -> Self {
        let next_response = async move {
            let response = responses.next().await;
            (responses, response)
        };
        Self { events: VecDeque::new(), next_response: Some(Box::pin(next_response)) }
    }

    /// Waits for the next change. Returns `None` only if an earlier call has returned an error. No events are lost if a
    /// call of this method is canceled.
    pub async fn try_next(&mut self) -> Result<Option<Event>, Error> {
        poll_fn(|cx| Pin::new(&mut *self).poll_next(cx)).await.transpose()
    }
}

impl Stream for Watch {
    type Item = Result<Event, Error>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        loop {
            if let Some(event) = self.events.pop_front() {
                return Poll::Ready(Some(Ok(event)));
            }
            let Some(next_response) = &mut self.next_response else { return Poll::Ready(None) };
            let (responses, response) = ready!(next_response.as_mut().poll(cx));
            self.next_response = None;
            let response = response?;
            check_not_canceled(&response)?;
            let events = events_of(&response)?;
            *self = Self { events: events.into(), ..Self::new(responses) };
        }
    }
}

impl fmt::Debug for Watch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Watch").field("events", &self.events).finish_non_exhaustive()
    }
}

/// Returns an error if the response says that the server has ended the watch.
fn check_not_canceled(response: &WatchResponse) -> Result<(), Error> {
    match response {
        response if !response.canceled => Ok(()),
        // etcd sends no reason when it cancels a watch because of a compaction.
        response if response.compact_revision > 0 => {
            Err(Status::out_of_range("etcdserver: mvcc: required revision has been compacted").into())
        }
        response => Err(Status::unknown(&response.cancel_reason).into()),
    }
}

/// A watch that returns the responses of the server as they are, also progress reports. Each watch has its own stream.
#[derive(Debug)]
pub struct WatchResponses {
    client: Client,
    create_request: WatchCreateRequest,
    stream: Option<Connection>,
    /// Whether the caller has requested a progress report that has not arrived yet.
    wants_progress: bool,
    ends_without_leader: bool,
}

#[derive(Debug)]
struct Connection {
    picked_member: PickedMember,
    requests: mpsc::UnboundedSender<WatchRequest>,
    responses: Streaming<WatchResponse>,
    /// Whether the server has answered the request that creates the watch.
    has_started: bool,
}

impl Client {
    /// Watches a key, or several with [`WatchCreateRequest::prefix`]. The watch has begun when this method returns, so
    /// it reports all later changes.
    ///
    /// ```no_run
    /// # async fn example(client: actd_client::Client) -> Result<(), actd_client::Error> {
    /// use actd_client::WatchCreateRequest;
    ///
    /// let mut changes = client.watch(WatchCreateRequest::prefix("users/")).await?;
    /// while let Some(change) = changes.try_next().await? {
    ///     match change.value {
    ///         Some(value) => println!("{:?} is now {}", change.key, value.as_str()?),
    ///         None => println!("{:?} was deleted", change.key),
    ///     }
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub async fn watch(&self, keys: impl Into<WatchCreateRequest>) -> Result<Watch, Error> {
        let mut responses = self.watch_responses(keys.into());
        responses.opened().await?;
        Ok(Watch::new(responses))
    }

    /// Returns the responses to a watch. The watch begins with the first call of [`WatchResponses::next`].
    pub fn watch_responses(&self, create_request: WatchCreateRequest) -> WatchResponses {
        // Do not allow the server to split a revision into fragments. Otherwise a disconnect could follow the first
        // fragments, and the client would not know that the others are missing.
        let mut create_request = WatchCreateRequest { fragment: false, ..create_request };
        if !self.prefix.is_empty() {
            create_request.add_prefix(&self.prefix);
        }
        WatchResponses {
            client: self.clone(),
            create_request,
            stream: None,
            wants_progress: false,
            ends_without_leader: false,
        }
    }
}

fn watch_request(union: RequestUnion) -> WatchRequest {
    WatchRequest { request_union: Some(union) }
}

impl WatchResponses {
    /// Makes the watch fail if the member that serves it has no leader. By default, the watch continues with another
    /// member.
    #[must_use]
    pub fn ends_without_leader(self) -> Self {
        Self { ends_without_leader: true, ..self }
    }

    /// Requests a progress report: a response with the revision up to which all events have been sent.
    pub fn request_progress(&mut self) {
        self.wants_progress = true;
        if let Some(stream) = &self.stream {
            let _ = stream.requests.send(watch_request(RequestUnion::ProgressRequest(WatchProgressRequest {})));
        }
    }

    /// Returns the next response. It contains events, a progress report, or the reason why the server has ended the
    /// watch. If the watch has ended, the next call starts it again. No events are lost if a call of this method is
    /// canceled.
    pub async fn next(&mut self) -> Result<WatchResponse, Error> {
        loop {
            let mut response = self.receive().await?;
            if !response.created || response.canceled {
                if !self.client.prefix.is_empty() {
                    response.remove_prefix(&self.client.prefix);
                }
                return Ok(response);
            }
        }
    }

    /// Waits until the server has started the watch. Calling this is optional.
    pub async fn opened(&mut self) -> Result<(), Error> {
        if self.stream.as_ref().is_some_and(|stream| stream.has_started) {
            return Ok(());
        }
        check_not_canceled(&self.receive().await?)
    }

    /// Returns the next response. Logs in and starts the watch again if the token is missing or invalid.
    async fn receive(&mut self) -> Result<WatchResponse, Status> {
        let mut has_logged_in = false;
        loop {
            let response = self.receive_with_retries().await?;
            if !response.canceled {
                self.advance(&response)?;
                return Ok(response);
            }
            // The server sends nothing more on this stream.
            self.stream = None;
            // If the token is invalid, the server cancels the watch, and the reason ends with one of these errors.
            let needs_login = LOGIN_ERRORS.iter().any(|error| response.cancel_reason.ends_with(error));
            if !needs_login || has_logged_in || !self.client.can_log_in() {
                return Ok(response);
            }
            has_logged_in = true;
            self.client.log_in().await?;
        }
    }

    /// Returns the next response. Opens a new stream after a disconnect.
    async fn receive_with_retries(&mut self) -> Result<WatchResponse, Status> {
        loop {
            match self.receive_once().await {
                Ok(response) => return Ok(response),
                Err(status) if self.is_permanent(&status) => return Err(status),
                Err(_) => {
                    if let Some(stream) = self.stream.take() {
                        stream.picked_member.report_failure();
                    }
                    sleep(RETRY_PAUSE).await;
                }
            }
        }
    }

    async fn receive_once(&mut self) -> Result<WatchResponse, Status> {
        if self.stream.is_none() {
            self.stream = Some(self.open().await?);
        }
        let stream = self.stream.as_mut().expect("the stream was opened above");
        let response = stream.responses.message().await?;
        let response = response.ok_or_else(|| Status::unavailable("the server closed the stream"))?;
        stream.picked_member.report_success();
        stream.has_started = true;
        Ok(response)
    }

    async fn open(&self) -> Result<Connection, Status> {
        let (requests, queue) = mpsc::unbounded_channel();
        let _ = requests.send(watch_request(RequestUnion::CreateRequest(self.create_request.clone())));
        if self.wants_progress {
            let _ = requests.send(watch_request(RequestUnion::ProgressRequest(WatchProgressRequest {})));
        }
        let (channel, picked_member) = self.client.pick_member();
        let mut request = self.client.request_with_token(UnboundedReceiverStream::new(queue));
        request.metadata_mut().insert("hasleader", "true".parse().expect("it is plain text"));
        let mut client =
            WatchClient::new(channel).max_decoding_message_size(self.client.shared.options.max_response_bytes);
        match client.watch(request).await {
            Ok(response) => {
                Ok(Connection { picked_member, requests, responses: response.into_inner(), has_started: false })
            }
            Err(status) => {
                picked_member.report_failure();
                Err(status)
            }
        }
    }

    /// Updates the revision from which the watch continues after a disconnect.
    fn advance(&mut self, response: &WatchResponse) -> Result<(), Status> {
        // The first response confirms that the watch was created. If older events were requested, ignore the current
        // revision in its header, because these events have not been sent yet.
        if response.created && self.create_request.start_revision > 0 {
            return Ok(());
        }
        let received_revision = match response.events.last() {
            Some(event) => {
                let event = record::Event::of(event).map_err(|e| Status::internal(format!("invalid event: {e}")))?;
                event.kv.map_or(0, |kv| kv.mod_revision)
            }
            // This is a progress report for the whole stream. Ignore its revision, because etcd 3.4 may send the report
            // before older events.
            None if response.watch_id < 0 => {
                self.wants_progress = false;
                return Ok(());
            }
            // The response is a progress report, or it confirms a watch that receives only new events. In both cases,
            // all later events are newer than the revision in the header.
            None => {
                self.wants_progress &= response.created;
                response.header.as_ref().map_or(0, |header| header.revision)
            }
        };
        self.create_request.start_revision = self.create_request.start_revision.max(received_revision + 1);
        Ok(())
    }

    /// Returns whether the error is permanent, so that a new stream would fail, too.
    fn is_permanent(&self, status: &Status) -> bool {
        !is_temporary(status) || self.ends_without_leader && status.message() == NO_LEADER
    }
}
