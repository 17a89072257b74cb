//! The mailbox of a watch hub, and the applier's end of it. While a hub has no streams, the applier sends it nothing.
//!
//! **A write wakes only the hubs that watch its keys.** Otherwise each write would wake one thread for each core. When
//! a hub was woken but had no event to send, it gives the applier the set of its watched keys. The applier still queues
//! changes of other keys, but does not wake the hub for them. At most 32 of these messages wait, and they do not count
//! towards the mailbox's depth or capacity. The hub reads them before it handles its next request or sends a progress
//! report. The hub withdraws the set when it gets a new watcher, or a progress request that must wait. Because all
//! changes are still queued, a wrong set could only delay events, not lose them.

use std::sync::{
    Arc,
    atomic::{AtomicBool, AtomicU64, Ordering},
};

use actd_kit::actor::{Mailbox, Stats, mailbox::Refused};
use arc_swap::{ArcSwap, ArcSwapOption};

use super::{
    HubClient, PublishedView, SlowWatcher, WatcherSample,
    hints::{Hint, HintQueue},
    messages::{HubLanes, HubSender},
};
use crate::{
    apply,
    mvcc::{KeySet, change::Change},
};

/// Maximum number of queued messages from the applier. It sends about one message per millisecond, so the queue covers
/// a quarter of a second.
pub const QUEUED_VIEWS_MAX: usize = 256;

/// Limits for a message that may be queued without waking the hub. A message with more changes or bytes always wakes
/// the hub: checking its keys would delay the applier, and its values would stay in memory while the hub sleeps.
const UNWATCHED_CHANGES_MAX: usize = 16;
const UNWATCHED_BYTES_MAX: usize = 64 << 10;

/// The applier's end of the mailbox.
#[derive(Clone)]
pub struct PublishedViewSender {
    active: Arc<AtomicBool>,
    watched_keys: Arc<ArcSwapOption<KeySet>>,
    published: HubSender,
    client: HubClient,
    /// Number of messages that the applier has dropped because the queue was full.
    pub dropped_messages: Arc<AtomicU64>,
}

impl PublishedViewSender {
    /// Whether the hub may have a watcher of one of the changed keys.
    fn may_watch(&self, changes: &[Change]) -> bool {
        let watched_keys = self.watched_keys.load();
        match watched_keys.as_ref() {
            Some(keys) => changes.iter().any(|change| keys.contains(&change.key)),
            None => true,
        }
    }
}

impl apply::Hub for PublishedViewSender {
    /// Whether the hub has streams and needs messages. When the first stream opens, the hub sets this flag and then
    /// reads the current view. The applier replaces the current view and then reads the flag. With this order the hub
    /// misses no view: it reads the new view itself, or the applier sends it.
    fn is_active(&self) -> bool {
        self.active.load(Ordering::SeqCst)
    }

    fn queue(&self, mut published: PublishedView, has_only_key_changes: bool) -> bool {
        let changes = published.changes.clone();
        let may_wait = has_only_key_changes
            && published.large_revision.is_none()
            && changes.len() <= UNWATCHED_CHANGES_MAX
            && changes.iter().map(|change| change.kv.0.len()).sum::<usize>() <= UNWATCHED_BYTES_MAX;
        if may_wait && !self.may_watch(&changes) {
            match self.published.try_send_uncounted(published) {
                // Check again, because the hub may have a new watcher by now. The hub first clears `watched_keys` and
                // then reads its queue. So either the hub finds this message, or this check makes the caller wake it.
                Ok(()) => return self.may_watch(&changes),
                // Too many messages wait already, so this one must wake the hub.
                Err(refused) => published = refused,
            }
        }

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

    fn offer_hint(&self, hint: Hint) {
        self.client.offer_hint(hint);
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
    pub(super) lanes: HubLanes,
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

    // A stream reports to the hub each time its connection has taken a quarter of the limit, because a report for each
    // response would cost too many messages. Until the hub receives the report, it counts these responses as queued.
    let report_threshold_bytes = stream_queue_bytes_max / 4;
    let client =
        HubClient { sender: sender.clone(), report_threshold_bytes, hints: hints.clone(), report: report.clone() };
    let view_sender = PublishedViewSender {
        active: active.clone(),
        watched_keys: watched_keys.clone(),
        published: sender,
        client: client.clone(),
        dropped_messages: dropped_messages.clone(),
    };
    let mailbox =
        HubMailbox { stats: lanes.stats.clone(), report, hints, active, watched_keys, dropped_messages, lanes };
    (view_sender, client, mailbox)
}
