//! The watch hub: sends changes of keys to the clients that have subscribed to them.
//!
//! Each runtime that serves RPCs has one hub, which runs as a task of this runtime. The hub owns the watch streams of
//! the runtime, their watchers, and a cache of earlier changes. The hub's *core*, [`WatchHub`], contains only logic: no
//! clock, no locks, and no I/O except reads through [`History`]. The hub's *shell*, `WatchHubActor`, calls the core,
//! and manages connections, permissions and the final status of streams.
//!
//! # Mailbox
//!
//! * The applier sends each [`PublishedView`] to the data lane. The applier never waits: if the lane is full, it drops
//!   the message, and the watchers catch up from the store.
//! * RPC handlers send the requests of clients to the control lane, at most one per stream at a time. Any thread may
//!   add hints, at most one for each watched prefix.
//!
//! # Limits
//!
//! | limit | default | defined in |
//! |---|---|---|
//! | knob `catch_up_percent`: share of the hub's time for catching up | 100 % | `kit/actor/knobs.rs` |
//! | mailbox, data lane | 256 views | [`QUEUED_VIEWS_MAX`] in `queues.rs` |
//! | queued responses of one stream | 1 MiB | [`HubConfig`] in `core.rs` |
//! | events that one catch-up step reads | 64 KiB, or 4 times that from disk | `HubConfig`, `catch_up.rs` |
//! | catch-up steps that read the disk at a time | 4 | `READS_MAX` in `core.rs` |
//! | events that wait in memory for earlier events | 16 MiB | `WAITING_BYTES_MAX` in `long_events.rs` |
//! | streams that get responses in one burst | 512 | `STREAMS_PER_BURST_MAX` in `actor.rs` |
//!
//! # Files
//!
//! * `messages.rs`: all messages. `queues.rs` creates the mailbox, and `client.rs` is the side of the RPC handlers.
//! * `core.rs`: the core, with `core/delivery.rs` for new changes and `core/progress.rs` for progress reports.
//! * `actor.rs`: the shell, `WatchHubActor`, and its loop [`run`].
//! * `stream.rs`, `watcher.rs`, `watcher_index.rs`, `hints.rs`, `stats.rs`: the data of the core.
//! * `catch_up.rs`, `history.rs`: read earlier changes for watchers that are behind.
//! * `responses.rs`, `long_events.rs`, `loader.rs`: encode events, on another thread if necessary.
//!
//! # Revisions
//!
//! The hub has a revision *H*. All changes up to *H* have been sent to the watchers, except to watchers that are
//! *behind*. Each watcher has a next revision: the first revision that it still needs. If the next revision is greater
//! than *H*, the watcher receives the changes that are published from now on. If not, the watcher is behind: it catches
//! up by reading earlier changes from the store, until its next revision is greater than *H*. The next revision is
//! compared with *H* when the watcher is created, after each step of catching up, and when the hub skips revisions.
//!
//! A watcher that catches up may get ahead of the hub. It then ignores published changes below its next revision, so no
//! event is sent twice.
//!
//! The header of a response with events names a revision up to which the watcher has received all events, because some
//! clients and etcd's proxy resume after that revision. While a watcher catches up, the revision in the header is
//! therefore lower than the revision of the store.
//!
//! # How the shell uses the hub
//!
//! * Call [`WatchHub::on_published`] for each published view, in order. The first call sets the revision of a new hub.
//!   The applier (the actor in `apply`) updates the current view before it sends a published view to the hub, so
//!   [`History::view`] is never older than the hub. While the queue to the hub is full, the applier drops messages. The
//!   hub then skips their revisions, and watchers that may need them fall behind. To process a large message in small
//!   steps, call [`WatchHub::on_revision`] for each of its revisions, and then [`WatchHub::on_published`]. Views
//!   without changes of [`WatchHub::watched_keys`] may be passed later, but before the next request or tick.
//! * Call [`WatchHub::open_stream`], [`WatchHub::on_request`] and [`WatchHub::close_stream`] for clients. While
//!   [`WatchHub::accepts_requests`] returns false, do not read further requests of the stream: its client does not read
//!   the responses.
//! * Call [`WatchHub::on_dequeued`] when the HTTP/2 connection has taken responses from the queue of a stream.
//! * Call [`WatchHub::on_tick`] at the time that [`WatchHub::next_tick`] returns.
//! * Call [`WatchHub::on_hint`] for each hint, see [`hints`].
//! * Call [`WatchHub::cancel_unauthorized`] when users or roles have changed, before the hub receives any later change
//!   of keys.
//! * Call [`WatchHub::take_loads`] after each call. A *load* is work for one watcher that may wait for memory or for
//!   the disk, so the shell runs it (see `long_events.rs`). Call [`WatchHub::on_loaded`] or [`WatchHub::on_read`] for
//!   each load that has ended.
//! * Call [`WatchHub::catch_up`] after each of these calls, and repeat it as long as it returns true. A step reads a
//!   limited number of changes for one watcher, so the shell can do other work between two steps.
//!
//! The hub appends responses to `out`. The shell must send them in this order. The queues of the shell need no limit,
//! because the hub limits the queued bytes of each stream. If the events of a watcher cannot be read, the hub cancels
//! the watcher and states the reason.
//!
//! # Catching up
//!
//! The key index finds the rows of a watcher's range. So the cost per event depends neither on the rows of other keys
//! nor on how far the watcher is behind (`mvcc::replay`). Recently read changes are cached for other watchers of the
//! same range.
//!
//! The hub never reads the disk itself. A catch-up step that needs the disk becomes a load, which runs on another
//! thread. New events also become a load if their previous rows (for `prev_kv`) are on disk. Watchers that need no disk
//! go on meanwhile.
//!
//! # Memory
//!
//! The queue of a stream is limited by [`HubConfig::stream_queue_bytes_max`]. The queue can exceed this limit by one
//! response with events, which may be large because revisions are not split. It can also exceed the limit by small
//! responses: one per request, and one progress report per watcher and tick. Loads that end later may add one response
//! per watcher.
//!
//! Queued responses also count towards the member's memory for responses. Long events (see `long_events.rs`) count only
//! once, because their watchers share one buffer. Short events count for each stream, as soon as its queue reaches 16
//! KiB. When half of the memory for responses is used, a stream with that much in its queue is paused: it gets no
//! further events until its connection has taken the queued responses.

mod actor;
mod catch_up;
mod client;
mod core;
pub mod hints;
mod history;
mod loader;
mod long_events;
mod messages;
mod queues;
mod responses;
mod stats;
mod stream;
mod watcher;
mod watcher_index;

#[cfg(test)]
mod model;
#[cfg(test)]
mod simulation;
#[cfg(test)]
mod tests;

pub use self::core::{HubConfig, Outgoing, SLOWEST_MAX, WatchHub};
pub use actor::run;
pub use catch_up::{Found, Step};
pub use client::{HubClient, Requests, Responses};
pub use history::{History, HistoryError, HistoryLimit, HistoryPage, StoreHistory};
pub use loader::Loader;
pub use long_events::{Load, Loaded, LongEvents};
pub use messages::{MayRead, StreamClient};
pub use queues::{HubMailbox, PublishedViewSender, QUEUED_VIEWS_MAX, create_hub_queues};
pub use responses::{Response, join_events};
pub use stats::{HubStats, SlowWatcher, StreamUsage, WatcherSample};
pub use stream::StreamId;
pub use watcher::watched_range;

pub use crate::apply::PublishedView;
