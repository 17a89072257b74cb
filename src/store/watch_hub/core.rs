//! The core of a watch hub. It receives requests and published changes, and returns responses for the watch streams.

mod delivery;
mod progress;

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Instant,
};

use actd_client::pb::etcdserverpb::{
    ResponseHeader, WatchCreateRequest, WatchRequest, WatchResponse, watch_request::RequestUnion,
};
use actd_kit::{sim, web::clients::SMALL_BYTES};
use slab::Slab;

use super::{
    Found, HubStats, SlowWatcher, Step, StreamUsage, WatcherSample,
    catch_up::READ_SIZE_FACTOR,
    hints::{HintedWatchers, PrefixChange},
    long_events::{Load, Loaded, LongEvents, WaitingEvents},
    responses::Response,
    stream::{Stream, StreamId, next_in_turn},
    watcher::{NOTHING_MISSED, Options, SharedRange, Slot, State, Watcher, watched_range},
    watcher_index::WatcherIndex,
};
use crate::{
    mvcc::{KeyRange, KeySet, view::View},
    watch_hub::history::{History, HistoryError},
};

/// Watch id in responses that belong to no watcher: rejections of create requests, and responses to progress requests.
const NO_WATCHER: i64 = -1;
/// Maximum number of catch-up steps of one hub that read the disk at the same time.
const READS_MAX: usize = 4;

/// A hub gives the applier the set of its watched keys only while its streams and watchers use at most this much
/// memory, which is about 500 watchers. The set is rebuilt after each new watcher, which would take too long with more
/// watchers. Above this limit, every change wakes the hub.
const WATCHED_KEYS_BYTES_MAX: usize = 128 << 10;

/// Maximum number of slow watchers that a hub reports.
pub const SLOWEST_MAX: usize = 10;
/// Maximum number of keys in a [`WatcherSample`].
const SAMPLED_WATCHERS_MAX: usize = 1_024;

const REFUSED_COMPACTED: &str = "etcdserver: mvcc: required revision has been compacted";
const REFUSED_EMPTY_RANGE: &str = "mvcc: watcher range is empty";
pub(super) const PERMISSION_DENIED: &str = "rpc error: code = PermissionDenied desc = etcdserver: permission denied";
const REFUSED_DUPLICATE_ID: &str = "mvcc: duplicate watch ID provided on the WatchStream";

#[derive(Clone, Debug)]
pub struct HubConfig {
    pub cluster_id: u64,
    pub member_id: u64,
    /// Responses of at least this size are split if the client has requested it with `fragment`. The server uses
    /// `--max-request-bytes` plus 512 KiB.
    pub fragment_bytes: usize,
    /// Time between two progress reports of a watcher. Each stream extends this time by 0 to 10 %, so that not all
    /// streams report at the same time.
    pub progress_interval_ms: u64,
    /// Maximum size of the queued responses of a stream. While its queue is full, watchers with new events fall behind.
    pub stream_queue_bytes_max: usize,
    /// Maximum size of the events that one catch-up step reads. A step may exceed this limit to complete a revision.
    pub catch_up_bytes: usize,
    /// From this size on, a watcher's events of one revision are "long". The hub does not encode long events itself,
    /// but asks for a [`Load`], whose result all watchers of the same events share.
    pub long_events_bytes: usize,
}

impl Default for HubConfig {
    fn default() -> Self {
        Self {
            cluster_id: 0,
            member_id: 0,
            fragment_bytes: 1_572_864 + 524_288,
            progress_interval_ms: 600_000,
            // Allows a client with a round trip of 8 ms to receive 1 Gbit/s without falling behind.
            stream_queue_bytes_max: sim::constant("stream_queue_bytes", 1 << 20),
            // A step of this size takes about 0.5 ms if its rows are not cached.
            catch_up_bytes: sim::constant("watch_catch_up_bytes", 64 << 10),
            long_events_bytes: sim::constant("long_events_bytes", 64 << 10),
        }
    }
}

/// A response for a stream.
#[derive(Clone, Debug)]
pub struct Outgoing {
    pub stream: StreamId,
    pub response: Response,
    /// Encoded size of the response. Pass it to [`WatchHub::on_dequeued`] when the HTTP/2 connection has taken the
    /// response.
    pub bytes: usize,
}

/// The streams and watchers of one RPC runtime. The [module](super) says in which order to call its methods.
#[derive(Debug)]
pub struct WatchHub {
    config: HubConfig,
    seed: u64,
    /// All changes up to this revision have been sent to the watchers that are not behind.
    revision: i64,
    raft_term: u64,
    opened_streams: u64,
    streams: BTreeMap<StreamId, Stream>,
    /// All watchers, by slot. With 100,000 watchers, this slab needs about 210 bytes per watcher. A custom slab with
    /// pages instead of one vector would save a tenth, which does not justify the additional code.
    watchers: Slab<Watcher>,
    /// Finds the active watchers of a key.
    watcher_index: WatcherIndex,
    /// Watchers in [`State::Waiting`], ordered by the revision at which they become live.
    waiting: BTreeSet<(i64, Slot)>,
    /// Streams that can catch up now: they have watchers that are behind, and at least half of their queue is free.
    catch_up_streams: BTreeSet<StreamId>,
    /// The stream of the last catch-up step.
    last_catch_up_stream: StreamId,
    /// Streams with a progress request that is not answered yet.
    progress_requests: BTreeSet<StreamId>,
    /// The time of the next periodic progress report of each stream, in milliseconds.
    next_progress_reports: BTreeSet<(u64, StreamId)>,
    hinted: HintedWatchers,
    hinted_notifications: u64,
    prefix_changes: u64,
    /// The watchers that are behind, queued for a disk read, or loading. The value is the time at which [`Self::lag`]
    /// first saw the watcher here, or `None` until then.
    behind: BTreeMap<Slot, Option<Instant>>,
    /// Encoded size of the queued responses of all streams.
    queued_bytes: usize,
    events_sent: u64,
    /// Number of watchers that were created or removed so far.
    watcher_changes: u64,
    /// Buffer that `deliver` reuses to avoid allocations.
    matched_watchers: Vec<delivery::Match>,
    /// The loads that the shell has not taken yet.
    loads: Vec<Load>,
    waiting_events: WaitingEvents,
    /// The watchers whose catch-up steps read the disk now.
    reading: BTreeSet<Slot>,
    /// The watchers in [`State::Queued`]: their catch-up steps need the disk, and wait for room in `reading`.
    queued: BTreeSet<Slot>,
    /// The watcher that was last taken from `queued`. Queued watchers take turns, in the order of their slots.
    last_queued: Slot,
    is_memory_used_up: bool,
}

impl WatchHub {
    /// Creates a hub without streams. `seed` determines the jitter that each stream adds to its progress interval.
    pub fn new(config: HubConfig, seed: u64) -> Self {
        Self {
            config,
            seed,
            revision: 0,
            raft_term: 0,
            opened_streams: 0,
            streams: BTreeMap::new(),
            watchers: Slab::default(),
            watcher_index: WatcherIndex::default(),
            waiting: BTreeSet::new(),
            catch_up_streams: BTreeSet::new(),
            last_catch_up_stream: StreamId(0),
            progress_requests: BTreeSet::new(),
            next_progress_reports: BTreeSet::new(),
            hinted: HintedWatchers::default(),
            hinted_notifications: 0,
            prefix_changes: 0,
            behind: BTreeMap::new(),
            queued_bytes: 0,
            events_sent: 0,
            watcher_changes: 0,
            matched_watchers: Vec::new(),
            loads: Vec::new(),
            waiting_events: WaitingEvents::default(),
            reading: BTreeSet::new(),
            queued: BTreeSet::new(),
            last_queued: 0,
            is_memory_used_up: false,
        }
    }

    pub fn stats(&self) -> HubStats {
        HubStats {
            streams: self.streams.len(),
            watchers: self.watchers.len(),
            behind: self.behind.len(),
            queued_bytes: self.queued_bytes,
            events_sent: self.events_sent,
            hinted_notifications: self.hinted_notifications,
            prefix_changes: self.prefix_changes,
        }
    }

    /// Returns the [`SLOWEST_MAX`] watchers that have been behind for the longest time. Visits all watchers that are
    /// behind, so do not call this often.
    pub(super) fn lag(&mut self, now: Instant, owner_of: impl Fn(StreamId) -> String) -> Vec<SlowWatcher> {
        let mut behind = Vec::new();
        for (&slot, since) in &mut self.behind {
            let since = *since.get_or_insert(now);
            // A watcher that loads events may be ahead of the hub.
            let missing_revisions = (self.revision + 1 - self.watchers[slot].next_revision).max(0) as u64;
            behind.push((since, Reverse(missing_revisions), slot));
        }
        // Of the watchers that fell behind at the same time, those that lack the most revisions come first.
        behind.sort_unstable();
        behind.truncate(SLOWEST_MAX);

        let mut slowest = Vec::with_capacity(behind.len());
        for (since, Reverse(revisions), slot) in behind {
            let Watcher { stream, range, state, .. } = &self.watchers[slot];
            let is_blocked = *state == State::Behind && !self.catch_up_streams.contains(stream);
            slowest.push(SlowWatcher {
                owner: owner_of(*stream),
                key: range.key.clone(),
                since,
                revisions,
                is_blocked,
            });
        }
        slowest
    }

    /// All changes up to this revision have been sent to the watchers that are not behind.
    pub fn revision(&self) -> i64 {
        self.revision
    }

    /// Returns the keys whose changes the hub must get at once. Other changes can wait until the next request or tick.
    /// Returns `None` if no change can wait.
    pub fn watched_keys(&self) -> Option<KeySet> {
        if self.waits_for_revision() {
            return None;
        }
        let mut bytes = 0;
        for stream in self.streams.values() {
            bytes += size_of::<Stream>() + stream.watcher_bytes;
            if bytes > WATCHED_KEYS_BYTES_MAX {
                return None;
            }
        }
        let mut keys = KeySet::default();
        for stream in self.streams.values() {
            for &slot in stream.watchers.values() {
                keys.add(self.watchers[slot].range.as_range());
            }
        }
        Some(keys)
    }

    pub(super) fn watcher_changes(&self) -> u64 {
        self.watcher_changes
    }

    pub(super) fn sample_watchers(&self) -> WatcherSample {
        let mut keys = Vec::new();
        if self.watchers.len() <= SAMPLED_WATCHERS_MAX {
            for stream in self.streams.values() {
                keys.extend(stream.watchers.values().map(|&slot| self.watchers[slot].range.key.clone()));
            }
        } else {
            // Pick pseudo-random slots. Many slots can be free, so try more slots than the sample needs.
            for attempt in 0..8 * SAMPLED_WATCHERS_MAX as u64 {
                let slot = splitmix64(attempt) as usize % self.watchers.capacity();
                let Some(watcher) = self.watchers.get(slot) else { continue };
                keys.push(watcher.range.key.clone());
                if keys.len() == SAMPLED_WATCHERS_MAX {
                    break;
                }
            }
        }
        let weight = self.watchers.len() as f64 / keys.len().max(1) as f64;
        WatcherSample { keys, weight, changes: self.watcher_changes }
    }

    /// Whether a progress request or a hint waits for a revision. If so, the hub needs the changes of all keys.
    pub(crate) fn waits_for_revision(&self) -> bool {
        !self.progress_requests.is_empty() || self.hinted.has_pending_hints()
    }

    /// Returns the prefixes that, since the last call, got their first watcher to which hints apply or lost their last
    /// one.
    pub fn take_prefix_changes(&mut self) -> Vec<PrefixChange> {
        self.prefix_changes += self.hinted.changes.len() as u64;
        std::mem::take(&mut self.hinted.changes)
    }

    pub fn open_stream(&mut self, now_ms: u64) -> StreamId {
        self.opened_streams += 1;
        let id = StreamId(self.opened_streams);
        let interval_ms = self.config.progress_interval_ms;
        let jitter_max_ms = interval_ms / 10;
        let jitter_permille = splitmix64(self.seed ^ id.0) % 1001;
        let jitter_ms = jitter_max_ms * jitter_permille / 1000;
        let stream = Stream::new(now_ms, interval_ms + jitter_ms);
        self.next_progress_reports.insert((stream.next_tick_ms, id));
        self.streams.insert(id, stream);
        id
    }

    /// Removes the stream and its watchers. Does nothing if the stream is already closed.
    pub fn close_stream(&mut self, id: StreamId) {
        let Some(stream) = self.streams.get(&id) else { return };
        let slots: Vec<Slot> = stream.watchers.values().copied().collect();
        for slot in slots {
            self.remove_watcher(slot);
        }
        let stream = self.streams.remove(&id).expect("the stream was just found");
        assert_eq!(stream.active_count, 0, "a closed stream must have no active watchers");
        assert!(stream.watchers_behind.is_empty(), "a closed stream must have no watchers that are behind");
        assert_eq!(stream.watcher_bytes, 0, "a closed stream must have released the memory of its watchers");
        self.queued_bytes -= stream.queued_bytes;
        self.next_progress_reports.remove(&(stream.next_tick_ms, id));
        self.progress_requests.remove(&id);
        self.catch_up_streams.remove(&id);
    }

    /// Whether the shell may read the next request of the stream. False while the client does not read its responses.
    pub fn accepts_requests(&self, id: StreamId) -> bool {
        let Some(stream) = self.streams.get(&id) else { return false };
        stream.queued_bytes < self.config.stream_queue_bytes_max
    }

    pub(crate) fn usage_of(&self, id: StreamId) -> StreamUsage {
        let Some(stream) = self.streams.get(&id) else { return StreamUsage::default() };
        StreamUsage { watchers: stream.active_count, bytes: stream.watcher_bytes }
    }

    /// Handles a request. If the client has no permission for the [`watched_range`] of a create request,
    /// `permission_error` contains the error message for the client. `view` must be the one that [`History::view`]
    /// returns.
    pub fn on_request(
        &mut self,
        id: StreamId,
        request: WatchRequest,
        permission_error: Option<String>,
        view: &View,
        out: &mut Vec<Outgoing>,
    ) {
        // The RPC handler may still send a request after the client has disconnected.
        if !self.streams.contains_key(&id) {
            return;
        }
        match request.request_union {
            Some(RequestUnion::CreateRequest(create)) => self.create_watcher(id, &create, permission_error, view, out),
            Some(RequestUnion::CancelRequest(cancel)) => self.cancel_watcher(id, cancel.watch_id, view, out),
            Some(RequestUnion::ProgressRequest(_)) => self.on_progress_request(id, view.revision, out),
            // Like etcd, ignore a request that is empty or of an unknown kind (W-11).
            None => {}
        }
    }

    /// Handles a request that creates a watcher.
    fn create_watcher(
        &mut self,
        id: StreamId,
        create: &WatchCreateRequest,
        permission_error: Option<String>,
        view: &View,
        out: &mut Vec<Outgoing>,
    ) {
        let header = Some(self.header(view.revision));
        let created = WatchResponse { header, created: true, ..Default::default() };
        let watch_id = match self.admit_watcher(id, create, permission_error) {
            Ok(watch_id) => watch_id,
            Err(cancel_reason) => {
                // As in etcd, a refusal has both `created` and `canceled` set (W-5).
                self.send(id, WatchResponse { watch_id: NO_WATCHER, canceled: true, cancel_reason, ..created }, out);
                return;
            }
        };
        self.send(id, WatchResponse { watch_id, ..created }, out);

        let start_revision = create.start_revision;
        let next_revision = if start_revision == 0 { view.revision + 1 } else { start_revision };
        // Each progress report must have at least the start revision of the watcher, and at least the revision of the
        // `created` response.
        let min_progress_revision = start_revision.max(view.revision);
        sim::plant_bug!(EarlyProgress, let min_progress_revision = view.revision);
        let slot = self.insert_watcher(Watcher {
            stream: id,
            id: watch_id,
            range: SharedRange::new(watched_range(create)),
            next_revision,
            min_progress_revision,
            reported_revision: start_revision - 1,
            first_missed_revision: NOTHING_MISSED,
            state: State::Inactive,
            options: Options::from_request(create),
            had_no_events: true,
        });

        // As in etcd, a watcher with a compacted start revision is first created and then canceled, and its id stays in
        // use (W-17, W-19).
        if start_revision > 0 && start_revision < view.compact_revision {
            self.cancel_compacted(slot, view.compact_revision, out);
            return;
        }
        self.start_deliveries(slot);
    }

    /// Checks a create request, in the same order as etcd (W-9). Returns the watch id, or the reason for the refusal.
    fn admit_watcher(
        &mut self,
        id: StreamId,
        create: &WatchCreateRequest,
        permission_error: Option<String>,
    ) -> Result<i64, String> {
        if create.start_revision < 0 {
            return Err(REFUSED_COMPACTED.to_owned());
        }
        if let Some(reason) = permission_error {
            return Err(reason);
        }
        if watched_range(create).is_empty() {
            return Err(REFUSED_EMPTY_RANGE.to_owned());
        }
        self.stream_mut(id).claim_id(create.watch_id).ok_or_else(|| REFUSED_DUPLICATE_ID.to_owned())
    }

    /// Handles a request that cancels a watcher.
    fn cancel_watcher(&mut self, id: StreamId, watch_id: i64, view: &View, out: &mut Vec<Outgoing>) {
        // As in etcd, an unknown id gets no response (W-37).
        let Some(&slot) = self.stream_mut(id).watchers.get(&watch_id) else { return };
        self.remove_watcher(slot);
        let header = Some(self.header(view.revision));
        self.send(id, WatchResponse { header, watch_id, canceled: true, ..Default::default() }, out);
        // A pending progress request may have waited for this watcher.
        self.answer_progress_request(id, out);
    }

    /// Whether a stream may get events with a size of `bytes` now.
    fn has_room(&self, id: StreamId, bytes: usize) -> bool {
        let Stream { queued_bytes, is_paused, .. } = self.streams[&id];
        if is_paused {
            return false;
        }
        // A queue that is at least half empty accepts a response of any size. Catch-up steps follow the same rule, so
        // falling behind would only queue the same events later.
        let queued_bytes_max = self.config.stream_queue_bytes_max;
        let is_half_empty = queued_bytes <= queued_bytes_max / 2;
        is_half_empty || queued_bytes + bytes <= queued_bytes_max
    }

    /// Records that a watcher does not get the events of `missed_revision` now. It will read them from the store.
    fn fall_behind(&mut self, slot: Slot, missed_revision: i64) {
        sim::count_branch("slow watcher falls behind");
        let watcher = &mut self.watchers[slot];
        if watcher.state == State::Loading {
            // The watcher must first get the events that it is loading. So only record the missed revision: `on_loaded`
            // lets the watcher fall behind afterwards.
            watcher.on_missed(missed_revision);
        } else {
            sim::plant_bug!(SlowWatcherLosesEvents, return);
            watcher.next_revision = missed_revision;
            self.set_state(slot, State::Behind);
        }
    }

    /// Asks the shell to load `events`. The watcher gets no other events until [`Self::on_loaded`].
    fn start_load(&mut self, slot: Slot, events: Arc<LongEvents>) {
        let revision = events.revision();
        let watcher = &mut self.watchers[slot];
        let stream = watcher.stream;
        watcher.next_revision = revision;
        // If the hub is already past `revision`, it has delivered `revision + 1` without this watcher. The watcher must
        // then catch up from there after the load.
        watcher.first_missed_revision = if revision < self.revision { revision + 1 } else { NOTHING_MISSED };
        self.set_state(slot, State::Loading);
        self.loads.push(Load::Events { watcher: slot, stream, events });
    }

    /// Returns the first events that wait behind the current load of a watcher, so that their previous rows can be read
    /// ahead.
    pub(super) fn next_events(&self, slot: Slot) -> Vec<Arc<LongEvents>> {
        self.waiting_events.next(slot)
    }

    /// Returns the loads that the shell must start or cancel, in this order.
    pub fn take_loads(&mut self) -> Vec<Load> {
        std::mem::take(&mut self.loads)
    }

    /// Handles the result of a load that was not canceled.
    pub fn on_loaded(&mut self, slot: Slot, loaded: Loaded, out: &mut Vec<Outgoing>) {
        let watcher = &mut self.watchers[slot];
        assert_eq!(watcher.state, State::Loading, "only a watcher that waits for a load gets its result");
        let Watcher { stream, next_revision: revision, .. } = *watcher;
        let long_events = match loaded {
            Ok(long_events) => long_events,
            Err(error) => {
                self.cancel_after_error(slot, &error, out);
                self.answer_progress_request(stream, out);
                return;
            }
        };

        // Skip the revisions that have changed only other keys during the load. Otherwise the watcher would fall
        // behind, and a compaction could cancel it.
        let first_needed_revision = watcher.first_missed_revision.min(self.revision + 1);
        // The loaded revision can be ahead of the hub, and must not be sent again.
        watcher.next_revision = first_needed_revision.max(revision + 1);

        // The result can be empty for two reasons. A large revision may have no event for this watcher. Or a compaction
        // at exactly this revision has removed the change, because the revision changed the same key again.
        if !long_events.is_empty() {
            watcher.reported_revision = revision;
            self.send_events(slot, revision, Response { long_events, ..Default::default() }, out);
        }

        if let Some(events) = self.waiting_events.pop(slot) {
            self.watchers[slot].next_revision = events.revision();
            if self.has_room(stream, events.bytes) {
                self.answer_progress_request_while_loading(slot, events.revision() - 1, out);
                self.loads.push(Load::Events { watcher: slot, stream, events });
                return;
            }
            // The watcher falls behind, and later reads all its waiting events from the store.
            self.waiting_events.clear(slot);
        }
        self.update_state(slot);
        self.answer_progress_request(stream, out);
    }

    /// Advances the hub to `revision` and leaves out the changes in between. Watchers that may need these changes fall
    /// behind.
    fn skip_to(&mut self, revision: i64) {
        if revision <= self.revision {
            return;
        }
        let first_skipped = self.revision + 1;
        for slot in self.all_slots() {
            let watcher = &mut self.watchers[slot];
            match watcher.state {
                State::Live | State::Waiting => {
                    // The watcher's next revision is already higher if the watcher starts in the future, or has read
                    // ahead of the hub.
                    watcher.next_revision = watcher.next_revision.max(first_skipped);
                    sim::plant_bug!(WatchGoesBack, watcher.next_revision = (first_skipped - 2).max(1));
                    sim::plant_bug!(EarlyEvents if watcher.state == State::Waiting, watcher.next_revision = first_skipped);
                    if watcher.next_revision <= revision {
                        self.set_state(slot, State::Behind);
                    }
                }
                State::Loading => watcher.on_missed(first_skipped),
                // These watchers get no published changes, so they miss nothing.
                State::Behind | State::Queued | State::Inactive => {}
            }
        }
        self.advance_to(revision);
    }

    /// Sets the revision of the hub. Each watcher must either have received all changes up to `revision`, or be marked
    /// as behind. Watchers that wait for `revision` or an earlier one become live.
    fn advance_to(&mut self, revision: i64) {
        assert!(revision >= self.revision, "the revision of a hub must not decrease");
        self.revision = revision;
        while let Some(&(min_progress_revision, slot)) = self.waiting.first()
            && min_progress_revision <= self.revision
        {
            // This also removes the watcher from `waiting`.
            self.set_state(slot, State::Live);
        }
    }

    /// Call this when the HTTP/2 connection has taken responses with a total size of `bytes` from the queue of the
    /// stream.
    pub fn on_dequeued(&mut self, id: StreamId, bytes: usize, out: &mut Vec<Outgoing>) {
        let Some(stream) = self.streams.get_mut(&id) else { return };
        stream.queued_bytes =
            stream.queued_bytes.checked_sub(bytes).expect("a stream cannot report more bytes than were queued");
        self.queued_bytes -= bytes;
        self.update_catch_up_streams(id);
        self.answer_progress_request(id, out);
    }

    /// Executes up to `steps` catch-up steps. Each step is for one watcher, and streams take turns. Returns whether
    /// more steps are possible now.
    pub fn catch_up(&mut self, steps: usize, history: &mut dyn History, out: &mut Vec<Outgoing>) -> bool {
        for _ in 0..steps {
            let Some(slot) = self.next_watcher_to_catch_up() else { break };
            self.run_step(slot, history, out);
        }
        self.can_catch_up()
    }

    /// Tries the next catch-up step of a watcher with the rows in memory. If the step needs the disk or a long search,
    /// it becomes a load, which runs on another thread.
    fn run_step(&mut self, slot: Slot, history: &mut dyn History, out: &mut Vec<Outgoing>) {
        let Watcher { stream, state, options, next_revision: first_revision, ref range, .. } = self.watchers[slot];
        debug_assert_eq!(state, State::Behind, "only a watcher that is behind catches up");
        let HubConfig { catch_up_bytes, long_events_bytes, .. } = self.config;
        let bytes_max = if self.is_memory_used_up { SMALL_BYTES / READ_SIZE_FACTOR } else { catch_up_bytes };
        let step = Step { range: range.clone(), options, first_revision, bytes_max, long_events_bytes };
        match step.run(history) {
            Err(error) if error.needs_thread() => {}
            found => return self.on_read(slot, found, history.view(), out),
        }

        if self.reading.len() >= READS_MAX {
            self.set_state(slot, State::Queued);
            return;
        }
        self.set_state(slot, State::Loading);
        // Mark the watcher as having missed changes, so that the hub queues no published changes behind this load. The
        // step may end at a much older revision, and those changes would then overtake the ones in between.
        self.watchers[slot].on_missed(first_revision);
        self.reading.insert(slot);
        let step = Step { bytes_max: READ_SIZE_FACTOR * bytes_max, ..step };
        self.loads.push(Load::Read { watcher: slot, stream, step });
    }

    fn next_watcher_to_catch_up(&mut self) -> Option<Slot> {
        // Watchers that wait for a disk read go first, because the read that has just ended may have cached their rows,
        // too.
        while self.reading.len() < READS_MAX
            && let Some(slot) = next_in_turn(&self.queued, self.last_queued)
        {
            self.last_queued = slot;
            self.set_state(slot, State::Behind);
            // The response queue of the watcher's stream may have filled meanwhile. In that case the watcher stays
            // behind until its client reads.
            if self.catch_up_streams.contains(&self.watchers[slot].stream) {
                return Some(slot);
            }
        }

        let id = next_in_turn(&self.catch_up_streams, self.last_catch_up_stream)?;
        self.last_catch_up_stream = id;
        self.stream_mut(id).next_catch_up_watcher()
    }

    /// While the memory for responses is used up, watchers catch up in very small steps.
    pub(super) fn set_memory_used_up(&mut self, is_used_up: bool) {
        self.is_memory_used_up = is_used_up;
    }

    /// Pauses or resumes a stream. A paused stream gets no events, so its watchers fall behind. The shell pauses a
    /// stream while the memory for responses is scarce.
    pub(super) fn set_paused(&mut self, id: StreamId, is_paused: bool) {
        if let Some(stream) = self.streams.get_mut(&id) {
            stream.is_paused = is_paused;
            self.update_catch_up_streams(id);
        }
    }

    /// Whether a catch-up step is possible: a watcher is behind, and at least half of its stream's queue is free.
    pub(crate) fn can_catch_up(&self) -> bool {
        let can_start_queued_read = !self.queued.is_empty() && self.reading.len() < READS_MAX;
        !self.catch_up_streams.is_empty() || can_start_queued_read
    }

    /// Whether a catch-up step is possible now, or is running on another thread.
    pub(crate) fn is_catching_up(&self) -> bool {
        self.can_catch_up() || !self.reading.is_empty()
    }

    /// Handles the result of a catch-up step. `view` must not be older than the view that the step has read.
    pub fn on_read(&mut self, slot: Slot, found: Result<Found, HistoryError>, view: &View, out: &mut Vec<Outgoing>) {
        assert!(view.revision >= self.revision, "the current view must not be older than the published changes");
        self.reading.remove(&slot);
        let watcher = &mut self.watchers[slot];
        let Watcher { stream, next_revision: first_revision, .. } = *watcher;
        // The step may have found events up to the revision of `view`, which can be ahead of the hub. Hold back
        // progress reports until the hub is there, so that no report is older than an event already sent.
        watcher.min_progress_revision = view.revision;
        match found {
            Ok(Found::Events { events, last_revision, next_revision }) => {
                watcher.next_revision = next_revision;
                sim::plant_bug!(EventTwice if next_revision > first_revision + 1, watcher.next_revision -= 1);
                if !events.is_empty() {
                    watcher.reported_revision = last_revision;
                    // Some clients resume after the header's revision. So the header names the last revision that this
                    // step has covered, not the revision of the store.
                    let complete_revision = next_revision - 1;
                    sim::plant_bug!(HeaderOvertakesEvents, let complete_revision = view.revision);
                    let response = Response::from(WatchResponse { events, ..Default::default() });
                    self.send_events(slot, complete_revision, response, out);
                }
                self.update_state(slot);
            }
            Ok(Found::Long(events)) => self.start_load(slot, events),
            Err(error) => self.cancel_after_error(slot, &error, out),
        }
        self.answer_progress_request(stream, out);
    }

    /// Updates the state of a watcher after its `next_revision` or `min_progress_revision` has changed.
    fn update_state(&mut self, slot: Slot) {
        let watcher = &self.watchers[slot];
        let state = if watcher.next_revision <= self.revision {
            State::Behind
        } else if watcher.min_progress_revision > self.revision {
            State::Waiting
        } else {
            State::Live
        };
        self.set_state(slot, state);
    }

    /// Changes the state of a watcher, and updates all sets and counters that depend on it.
    fn set_state(&mut self, slot: Slot, new_state: State) {
        let watcher = &mut self.watchers[slot];
        let Watcher { stream: id, state: old_state, min_progress_revision, .. } = *watcher;
        if old_state == new_state {
            return;
        }
        watcher.state = new_state;
        let stream = self.streams.get_mut(&id).expect("the stream of a watcher is open");

        match old_state {
            State::Waiting => {
                let was_listed = self.waiting.remove(&(min_progress_revision, slot));
                debug_assert!(was_listed, "the revision for which a watcher waits must not change");
            }
            State::Behind => _ = stream.watchers_behind.remove(&slot),
            State::Queued => _ = self.queued.remove(&slot),
            State::Inactive => stream.active_count += 1,
            State::Live | State::Loading => {}
        }
        match new_state {
            State::Waiting => _ = self.waiting.insert((min_progress_revision, slot)),
            State::Behind => _ = stream.watchers_behind.insert(slot),
            State::Queued => _ = self.queued.insert(slot),
            State::Inactive => stream.active_count -= 1,
            State::Live | State::Loading => {}
        }

        if old_state.delays_progress() {
            stream.not_current_count -= 1;
        }
        if new_state.delays_progress() {
            stream.not_current_count += 1;
        }
        debug_assert!(stream.not_current_count <= stream.active_count, "only active watchers delay progress reports");

        if new_state.lacks_changes() {
            // A watcher that already lacked changes keeps the time at which it fell behind.
            self.behind.entry(slot).or_default();
        } else {
            self.behind.remove(&slot);
        }
        self.update_catch_up_streams(id);
    }

    /// Lets a stream catch up only while at least half of its queue is free. If less free space were enough, a slow
    /// client would cause many steps with few events each.
    fn update_catch_up_streams(&mut self, id: StreamId) {
        let stream = &self.streams[&id];
        let is_half_empty = stream.queued_bytes <= self.config.stream_queue_bytes_max / 2;
        if !stream.watchers_behind.is_empty() && is_half_empty && !stream.is_paused {
            self.catch_up_streams.insert(id);
        } else {
            self.catch_up_streams.remove(&id);
        }
    }

    /// Adds an inactive watcher to its stream.
    fn insert_watcher(&mut self, watcher: Watcher) -> Slot {
        let Watcher { stream: id, id: watch_id, .. } = watcher;
        let memory = watcher.memory();
        let slot = self.watchers.insert(watcher);
        self.watcher_changes += 1;
        let stream = self.stream_mut(id);
        let replaced = stream.watchers.insert(watch_id, slot);
        debug_assert_eq!(replaced, None, "the watch ids of a stream must be unique");
        stream.watcher_bytes += memory;
        slot
    }

    fn remove_watcher(&mut self, slot: Slot) {
        self.stop_deliveries(slot);
        let watcher = self.watchers.remove(slot);
        self.watcher_changes += 1;
        let stream = self.stream_mut(watcher.stream);
        stream.watchers.remove(&watcher.id);
        stream.watcher_bytes -= watcher.memory();
    }

    /// Makes a new watcher active.
    fn start_deliveries(&mut self, slot: Slot) {
        let watcher = &mut self.watchers[slot];
        // The index returns its own copy of the range, so that all watchers of a range share the bytes.
        watcher.range = self.watcher_index.insert(watcher.range.clone(), slot);
        self.hinted.insert(watcher, slot);
        self.update_state(slot);
    }

    /// Stops sending events to a watcher. Its watch id remains in use.
    fn stop_deliveries(&mut self, slot: Slot) {
        let state = self.watchers[slot].state;
        if state == State::Inactive {
            return;
        }
        if state == State::Loading {
            self.reading.remove(&slot);
            self.waiting_events.clear(slot);
            // A new watcher may reuse the slot, and must not get the result of this load.
            self.loads.push(Load::Cancel { watcher: slot });
        }
        self.set_state(slot, State::Inactive);
        let watcher = &self.watchers[slot];
        self.watcher_index.remove(&watcher.range, slot);
        self.hinted.remove(watcher, slot);
    }

    /// Cancels a watcher because a compaction has deleted changes that it needs. As in etcd, the header has no
    /// revision.
    fn cancel_compacted(&mut self, slot: Slot, compact_revision: i64, out: &mut Vec<Outgoing>) {
        self.stop_deliveries(slot);
        let Watcher { stream: id, id: watch_id, .. } = self.watchers[slot];
        let header = Some(self.header(0));
        let canceled = WatchResponse { header, watch_id, canceled: true, compact_revision, ..Default::default() };
        self.send(id, canceled, out);
    }

    /// Cancels each watcher of a stream if `may_read` returns false for the watcher's range.
    pub(crate) fn cancel_unauthorized(
        &mut self,
        id: StreamId,
        may_read: impl Fn(KeyRange<'_>) -> bool,
        out: &mut Vec<Outgoing>,
    ) {
        let slots: Vec<Slot> = self.stream_mut(id).watchers.values().copied().collect();
        for slot in slots {
            let watcher = &self.watchers[slot];
            if watcher.state != State::Inactive && !may_read(watcher.range.as_range()) {
                self.cancel_with_reason(slot, PERMISSION_DENIED.to_owned(), out);
            }
        }
    }

    /// Cancels a watcher because its events cannot be read.
    fn cancel_after_error(&mut self, slot: Slot, error: &HistoryError, out: &mut Vec<Outgoing>) {
        match *error {
            HistoryError::Compacted { compact_revision } => self.cancel_compacted(slot, compact_revision, out),
            // Report a compaction, so that Go's client lists the keys again. After any other error, it would watch the
            // same revision again, for ever.
            HistoryError::OutOfMemory { revision } => self.cancel_compacted(slot, revision + 1, out),
            HistoryError::Store(_) | HistoryError::Thread(_) => {
                let from_revision = self.watchers[slot].next_revision;
                tracing::error!(from_revision, "a watch was canceled because its events cannot be read: {error}");
                self.cancel_with_reason(slot, error.to_string(), out);
            }
        }
    }

    fn cancel_with_reason(&mut self, slot: Slot, cancel_reason: String, out: &mut Vec<Outgoing>) {
        let Watcher { stream, id: watch_id, .. } = self.watchers[slot];
        self.stop_deliveries(slot);
        let header = Some(self.header(self.revision));
        self.send(stream, WatchResponse { header, watch_id, canceled: true, cancel_reason, ..Default::default() }, out);
    }

    /// Sends events with `revision` in their header. With these events, the watcher must have everything up to that
    /// revision, because some clients resume after it.
    fn send_events(&mut self, slot: Slot, revision: i64, mut response: Response, out: &mut Vec<Outgoing>) {
        let event_count = response.events().count();
        assert!(event_count > 0, "a response with events must not be empty");
        self.events_sent += event_count as u64;

        let watcher = &mut self.watchers[slot];
        debug_assert_ne!(watcher.state, State::Inactive, "a canceled watcher must get no events");
        watcher.had_no_events = false;
        let Watcher { stream, id: watch_id, options, .. } = *watcher;
        response.message.header = Some(self.header(revision));
        response.message.watch_id = watch_id;

        // As in etcd, a single event is never split, however large it is (W-31).
        let may_split = options.fragment && event_count > 1;
        if may_split && response.encoded_len() >= self.config.fragment_bytes {
            for fragment in response.into_fragments(self.config.fragment_bytes) {
                self.send(stream, fragment, out);
            }
        } else {
            self.send(stream, response, out);
        }
    }

    /// Counts a response as queued for its stream, and appends it to `out`. The queue may already be full.
    fn send(&mut self, id: StreamId, response: impl Into<Response>, out: &mut Vec<Outgoing>) {
        let response = response.into();
        let bytes = response.encoded_len();
        self.queued_bytes += bytes;
        let stream = self.stream_mut(id);
        stream.queued_bytes += bytes;
        // The queue may now be too full for further catch-up steps.
        if !stream.watchers_behind.is_empty() {
            self.update_catch_up_streams(id);
        }
        out.push(Outgoing { stream: id, response, bytes });
    }

    /// Returns a copy of the slots of all watchers, so that the caller can change the hub while it visits them.
    fn all_slots(&self) -> Vec<Slot> {
        self.watchers.iter().map(|(slot, _)| slot).collect()
    }

    fn stream_mut(&mut self, id: StreamId) -> &mut Stream {
        self.streams.get_mut(&id).expect("the hub uses only ids of open streams")
    }

    fn header(&self, revision: i64) -> ResponseHeader {
        let HubConfig { cluster_id, member_id, .. } = self.config;
        ResponseHeader { cluster_id, member_id, revision, raft_term: self.raft_term }
    }

    /// Whether the hub contains no data of streams, watchers and queued responses. This must be true when all streams
    /// are closed.
    #[cfg(test)]
    pub(super) fn is_clean(&self) -> bool {
        let streams = [&self.catch_up_streams, &self.progress_requests].iter().all(|streams| streams.is_empty());
        let watchers = self.waiting.is_empty() && self.watchers.is_empty() && self.watcher_index.is_empty();
        let counts =
            self.behind.is_empty() && self.reading.is_empty() && self.queued.is_empty() && self.queued_bytes == 0;
        streams
            && watchers
            && self.hinted.is_empty()
            && counts
            && self.streams.is_empty()
            && self.next_progress_reports.is_empty()
    }
}

/// Maps a number to a pseudo-random one. This is one step of the generator splitmix64.
pub(super) fn splitmix64(n: u64) -> u64 {
    let n = n.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let n = (n ^ (n >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let n = (n ^ (n >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    n ^ (n >> 31)
}
