//! The mailbox of a watch hub:
//!
//! * In the data lane, the applier sends published views. It never waits: if the lane is full, it drops the message. The hub
//!   detects this, and its watchers read the missed changes from the store. While a hub has no streams, the applier
//!   sends no messages to it. If nobody watches the changed keys, the applier queues the message without waking the hub.
//! * In the control lane, RPC handlers send the requests of clients. They run in the same thread as the hub. This lane
//!   contains at most one client request per stream. Any thread may add hints, at most one for each watched prefix.
//!
//! **A write wakes only the hubs that watch its keys.** Otherwise each write would wake one thread for each core. A hub
//! that was woken without an event gives the applier the set of its watched keys. The applier still queues changes of
//! other keys, but does not wake the hub. At most 32 such messages wait, and they do not count towards the mailbox's
//! depth or capacity. The hub reads them before its next request or progress report. A new watcher, or a progress
//! request that must wait, removes the set. So no change is left out, and a wrong set could only delay events.

use std::sync::{
    Arc,
    atomic::{AtomicBool, AtomicU64, Ordering},
};

use actd_client::pb::etcdserverpb::WatchRequest;
use actd_kit::{
    actor::{Mailbox, Message, Owner, Permit, Sender, Source, Stats, mailbox::Refused},
    web::clients::{Claim, Client},
};
use arc_swap::{ArcSwap, ArcSwapOption};
use futures_channel::mpsc;
use tokio::sync::oneshot;
use tonic::Status;

use super::{
    PublishedView, Response, SlowWatcher, StreamUsage, WatcherSample,
    hints::{Hint, HintQueue, PrefixId},
};
use crate::{
    apply,
    mvcc::{KeyRange, KeySet},
    request::stages::Stages,
};

/// Maximum number of queued messages from the applier. It sends about one message per millisecond, so the queue covers
/// a quarter of a second.
pub const QUEUED_VIEWS_MAX: usize = 256;

/// A message with more changes or bytes always wakes the hub. To search the keys would delay the applier, and the values
/// would stay in memory while the hub sleeps.
const UNWATCHED_CHANGES_MAX: usize = 16;
const UNWATCHED_BYTES_MAX: usize = 64 << 10;

impl Message for PublishedView {
    const KINDS: &'static [&'static str] = &["changes"];
}

pub(super) type HubSender = Sender<PublishedView, HubRequest>;

#[derive(Clone)]
pub struct PublishedViewSender {
    active: Arc<AtomicBool>,
    watched_keys: Arc<ArcSwapOption<KeySet>>,
    published: HubSender,
    /// Number of messages that the applier has dropped because the queue was full.
    pub dropped_messages: Arc<AtomicU64>,
}

impl apply::Hub for PublishedViewSender {
    /// Whether the hub has streams and needs messages. When the first stream opens, the hub sets this flag and then
    /// reads the current view. The applier replaces the current view and then reads the flag. With this order the hub
    /// misses no view: it reads the new view itself, or the applier sends it.
    fn is_active(&self) -> bool {
        self.active.load(Ordering::SeqCst)
    }

    fn queue(&self, published: PublishedView, has_only_key_changes: bool) -> bool {
        let changes = published.changes.clone();
        let may_wait = has_only_key_changes
            && published.large_revision.is_none()
            && changes.len() <= UNWATCHED_CHANGES_MAX
            && changes.iter().map(|change| change.kv.0.len()).sum::<usize>() <= UNWATCHED_BYTES_MAX;
        let is_unwatched = || {
            let watched_keys = self.watched_keys.load();
            watched_keys.as_ref().is_some_and(|keys| !changes.iter().any(|change| keys.contains(&change.key)))
        };
        let published = match may_wait && is_unwatched() {
            true => match self.published.try_send_uncounted(published) {
                // Check again, because the hub may have a new watcher by now. The hub first clears `watched_keys` and then
                // reads its queue. So either the hub finds this message, or this check makes the caller wake it.
                Ok(()) => return !is_unwatched(),
                Err(published) => published,
            },
            false => published,
        };
        if let Err(Refused(rejected, _)) = self.published.try_send_later(published) {
            // The hub checks this counter when its queue is empty, and then reads the newest view.
            self.dropped_messages.fetch_add(1, Ordering::SeqCst);
            // The hub may have emptied its queue before the counter changed. In that case the queue has free space now.
            // Send the message again, so that the hub checks the counter once more.
            let _ = self.published.try_send_later(rejected);
        }
        true
    }

    fn wake(&self) {
        // The answers to the same batch of writes may have woken the runtime already, so the queue may be empty.
        if self.published.queued_count() > 0 {
            self.published.wake();
        }
    }
}

/// Returns whether the client of a stream may read a key range, according to the users and roles in the given view.
pub type MayRead = Box<dyn Fn(&apply::View, KeyRange<'_>) -> bool + Send>;

/// The client of a stream.
pub struct StreamClient {
    pub owner: Option<Owner>,
    /// Its place in the queue of a gate.
    pub source: Source,
    /// Counts the memory of its responses.
    pub memory: Client,
    /// The hub cancels a watcher when this returns false for the watcher's range.
    pub may_read: MayRead,
}

/// Sends the responses of one stream. Each response is in a box, which keeps the elements of the channel small: even an
/// empty channel reserves memory for one element.
pub(super) type ResponseSender = mpsc::UnboundedSender<Result<Box<QueuedResponse>, Box<Status>>>;

/// Messages from RPC handlers to the hub.
pub(super) enum HubRequest {
    Open {
        client: StreamClient,
        responses: ResponseSender,
        stream_id_tx: oneshot::Sender<super::StreamId>,
    },
    Request {
        stream: super::StreamId,
        request: WatchRequest,
        permission_error: Option<String>,
        /// Tells the RPC handler that it may read the client's next request.
        continue_tx: oneshot::Sender<StreamUsage>,
    },
    /// The connection has taken responses with a total size of `bytes` from the queue of the stream.
    Dequeued {
        stream: super::StreamId,
        bytes: usize,
    },
    /// See [`QueuedResponse::resumes`].
    Resume {
        stream: super::StreamId,
    },
    Close {
        stream: super::StreamId,
    },
    EndStreams(Box<tonic::Status>),
    /// [`HubMailbox::hints`] has a hint for this prefix.
    Hint(PrefixId),
    SampleWatchers,
}

/// A response with its encoded size.
pub(super) struct QueuedResponse {
    pub response: Response,
    pub bytes: usize,
    /// Counts this response and some earlier ones.
    pub _memory: Option<Box<(Permit, Claim)>>,
    /// Whether the stream is paused until the connection takes this response.
    pub resumes: bool,
    pub stages: Option<Arc<Stages>>,
}

/// Sends messages of RPC handlers to the hub.
#[derive(Clone)]
pub struct HubClient {
    pub(super) sender: HubSender,
    /// Each time the connection of a stream has taken responses of this total size, the stream reports them to the hub.
    pub(super) report_threshold_bytes: usize,
    hints: Arc<HintQueue>,
    report: Arc<Report>,
}

impl HubClient {
    /// Passes the hint to the hub if it has a watcher to which the hint applies.
    pub fn offer_hint(&self, hint: Hint) {
        if self.hints.offer(hint) {
            self.sender.control(HubRequest::Hint(hint.prefix));
        }
    }

    /// Returns up to `limit` of the prefixes for which the hub accepts hints.
    pub fn watched_prefixes(&self, limit: usize) -> Vec<PrefixId> {
        self.hints.prefixes(limit)
    }

    /// Computed at most twice per second.
    pub fn lag(&self) -> Arc<Vec<SlowWatcher>> {
        self.report.lag.load_full()
    }

    /// Returns the hub's last sample of its watchers. If they have changed since, also asks the hub for a new one.
    pub fn watcher_sample(&self) -> Arc<WatcherSample> {
        let sample = self.report.watcher_sample.load_full();
        if sample.changes != self.report.watcher_changes.load(Ordering::Relaxed) {
            self.sender.control(HubRequest::SampleWatchers);
        }
        sample
    }

    /// Returns a function that wakes the hub. The registry of actors calls it after a change of the hub's settings.
    pub fn wake_callback(&self) -> impl Fn() + Send + Sync + 'static {
        let sender = self.sender.clone();
        move || sender.wake()
    }
}

/// How far watchers are behind, and what they watch, for metrics.
#[derive(Debug, Default)]
pub(super) struct Report {
    pub lag: ArcSwap<Vec<SlowWatcher>>,
    pub watcher_changes: AtomicU64,
    pub watcher_sample: ArcSwap<WatcherSample>,
}

/// Receives the messages for a hub.
pub struct HubMailbox {
    pub stats: Arc<Stats>,
    pub(super) report: Arc<Report>,
    pub(super) hints: Arc<HintQueue>,
    pub(super) active: Arc<AtomicBool>,
    /// Only changes of these keys wake the hub. `None` if all changes do.
    pub(super) watched_keys: Arc<ArcSwapOption<KeySet>>,
    pub(super) dropped_messages: Arc<AtomicU64>,
    pub(super) lanes: Mailbox<PublishedView, HubRequest>,
}

impl HubMailbox {
    pub(super) fn has_published_views(&self) -> bool {
        self.lanes.queued_count() > 0
    }

    pub(super) fn try_recv_published(&self) -> Option<PublishedView> {
        self.lanes.try_recv()
    }

    /// Number of messages that the applier has dropped because the queue was full.
    pub(super) fn dropped_messages(&self) -> u64 {
        self.dropped_messages.load(Ordering::SeqCst)
    }

    /// Sets whether the applier sends messages to this hub. IMPORTANT: when the first stream opens, call this before
    /// reading the view. `PublishedViewSender::is_active` explains why.
    pub(super) fn set_active(&self, active: bool) {
        self.active.store(active, Ordering::SeqCst);
    }
}

/// Creates the queues of the hub `name`. `stream_queue_bytes_max` must have the same value as in its
/// [`HubConfig`](super::HubConfig). `queued_views_max` is the maximum number of queued messages from the applier.
pub fn create_hub_queues(
    name: &'static str,
    stream_queue_bytes_max: usize,
    queued_views_max: usize,
) -> (PublishedViewSender, HubClient, HubMailbox) {
    let active = Arc::new(AtomicBool::new(false));
    let watched_keys = Arc::<ArcSwapOption<KeySet>>::default();
    let dropped_messages = Arc::new(AtomicU64::new(0));
    let (sender, lanes) = Mailbox::new(name, queued_views_max, usize::MAX);
    let report = Arc::<Report>::default();
    let hints = Arc::<HintQueue>::default();
    (
        PublishedViewSender {
            active: active.clone(),
            watched_keys: watched_keys.clone(),
            published: sender.clone(),
            dropped_messages: dropped_messages.clone(),
        },
        // A stream reports to the hub each time its connection has taken a quarter of the limit, because a report for
        // each response would cost too many messages. Until the hub receives the report, it counts these responses as
        // queued.
        HubClient {
            sender,
            report_threshold_bytes: stream_queue_bytes_max / 4,
            hints: hints.clone(),
            report: report.clone(),
        },
        HubMailbox { stats: lanes.stats.clone(), report, hints, active, watched_keys, dropped_messages, lanes },
    )
}
