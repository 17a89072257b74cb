//! The messages of a watch hub. The data lane carries a [`PublishedView`] from the applier for each batch of writes.
//! That type is in `apply/view.rs`. The control lane carries a [`HubRequest`].

use std::sync::Arc;

use actd_client::pb::etcdserverpb::WatchRequest;
use actd_kit::{
    actor::{Mailbox, Message, Owner, Permit, Sender, Source},
    web::clients::{Claim, Client},
};
use futures_channel::mpsc;
use tokio::sync::oneshot;
use tonic::Status;

use super::{PublishedView, Response, StreamId, StreamUsage, hints::PrefixId};
use crate::{apply, mvcc::KeyRange, request::stages::Stages};

pub(super) type HubSender = Sender<PublishedView, HubRequest>;
pub(super) type HubLanes = Mailbox<PublishedView, HubRequest>;

impl Message for PublishedView {
    const KINDS: &'static [&'static str] = &["changes"];
}

/// The messages of the control lane.
pub(super) enum HubRequest {
    /// A client has begun a Watch call.
    Open { client: StreamClient, responses: ResponseSender, stream_id_tx: oneshot::Sender<StreamId> },
    /// A client creates or cancels a watcher, or asks for the progress of its stream.
    Request {
        stream: StreamId,
        request: WatchRequest,
        permission_error: Option<String>,
        /// Tells the RPC handler that it may read the client's next request.
        continue_tx: oneshot::Sender<StreamUsage>,
    },
    /// The connection has taken responses with a total size of `bytes` from the queue of the stream.
    Dequeued { stream: StreamId, bytes: usize },
    /// The connection has taken the response that paused the stream. See [`QueuedResponse::pauses_stream`].
    Resume { stream: StreamId },
    /// The call has ended, or its client has disconnected.
    Close { stream: StreamId },
    /// Ends all streams with this status, because the member stops.
    EndStreams(Box<Status>),
    /// [`HubMailbox::hints`](super::HubMailbox::hints) has a hint for this prefix.
    Hint(PrefixId),
    /// Asks the hub to publish a new [`WatcherSample`](super::WatcherSample).
    SampleWatchers,
}

/// Returns whether the client of a stream may read a key range, according to the users and roles in the given view.
pub type MayRead = Box<dyn Fn(&apply::View, KeyRange<'_>) -> bool + Send>;

/// The client of a stream.
pub struct StreamClient {
    pub owner: Option<Owner>,
    /// Identifies the client when it waits at a gate, and so determines its place in the gate's queue.
    pub source: Source,
    /// Counts the memory of the client's responses.
    pub memory: Client,
    /// The hub cancels a watcher when this returns false for the watcher's range.
    pub may_read: MayRead,
}

/// Sends the responses of one stream. Each response is in a box, which keeps the elements of the channel small: even an
/// empty channel reserves memory for one element.
pub(super) type ResponseSender = mpsc::UnboundedSender<Result<Box<QueuedResponse>, Box<Status>>>;

/// A response with its encoded size.
pub(super) struct QueuedResponse {
    pub response: Response,
    pub bytes: usize,
    /// Counts the memory of this response, and of the earlier queued responses that have no permit of their own.
    /// Dropped when the connection takes this response.
    pub _memory: Option<Box<(Permit, Claim)>>,
    /// Whether the stream is paused until the connection takes this response.
    pub pauses_stream: bool,
    /// Set if this response was chosen for latency measurement. Records the time that it spends in each stage.
    pub stages: Option<Arc<Stages>>,
}
