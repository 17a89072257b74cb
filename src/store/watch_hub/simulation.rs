//! Runs a hub with random clients, writes and compactions, and checks all responses against the complete history.
//!
//! `ACTD_WATCH_SEED=n` runs only this seed, `ACTD_WATCH_RUNS=n` sets the number of seeds. References such as W-14 name
//! rules of etcd's behaviour in `tests/data/reference/semantics.md`.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
};

use actd_client::pb::etcdserverpb::{WatchCreateRequest, WatchResponse};
use rand::{RngExt, SeedableRng, rngs::StdRng, seq::IndexedRandom};

use super::{
    hints::{Hint, PrefixId},
    model::*,
    *,
};
use crate::mvcc::{KeyRange, Revision};

/// A watch of a simulated client. Records which events the client has received.
#[derive(Debug)]
struct Watch {
    create: WatchCreateRequest,
    /// The first revision whose events the client wants.
    start: i64,
    /// The client has received all events below this main revision.
    received_below: i64,
    /// Events of a response whose last fragment the client has not received yet.
    fragment_events: Vec<DecodedEvent>,
    cancelled: bool,
}

#[derive(Debug, Default)]
struct Client {
    queued_response_bytes: VecDeque<usize>,
    /// Create requests that have no response yet.
    pending_creates: VecDeque<WatchCreateRequest>,
    pending_cancels: VecDeque<i64>,
    watches: BTreeMap<i64, Watch>,
    /// The revision in the newest progress report that the client has received.
    progress_revision: i64,
    progress_requests_sent: usize,
    progress_requests_answered: usize,
}

struct HubSimulation {
    rng: StdRng,
    hub: WatchHub,
    model: Model,
    clients: BTreeMap<StreamId, Client>,
    now_ms: u64,
    out: Vec<Outgoing>,
    /// The loads that have not ended, by their watchers.
    loads: BTreeMap<usize, Load>,
    largest_response_bytes: usize,
    counts: Counts,
}

/// How often each situation has occurred. The test checks that the random steps reach all of them.
#[derive(Debug, Default)]
struct Counts {
    events: usize,
    fragments: usize,
    loads: usize,
    reads: usize,
    /// Watches that the hub has cancelled because of a compaction.
    compacted_watches: usize,
    /// Progress reports that the hub has sent without a progress request.
    periodic_progress: usize,
    hinted_progress: usize,
    requested_progress: usize,
    /// The largest number of watchers that were behind at the same time.
    behind_max: usize,
    /// Events without the previous record, because it was compacted.
    missing_prev_kvs: usize,
}

const STREAM_QUEUE_BYTES_MAX: usize = 1500;
const FRAGMENT_BYTES: usize = 200;
const CATCH_UP_BYTES: usize = 400;
const LONG_EVENTS_BYTES: usize = 250;

impl HubSimulation {
    fn new(seed: u64) -> Self {
        let config = HubConfig {
            cluster_id: 1,
            member_id: 2,
            fragment_bytes: FRAGMENT_BYTES,
            progress_interval_ms: 100,
            stream_queue_bytes_max: STREAM_QUEUE_BYTES_MAX,
            catch_up_bytes: CATCH_UP_BYTES,
            long_events_bytes: LONG_EVENTS_BYTES,
        };
        Self {
            rng: StdRng::seed_from_u64(seed),
            hub: WatchHub::new(config, seed),
            model: Model::new(),
            clients: BTreeMap::new(),
            now_ms: 0,
            out: Vec::new(),
            loads: BTreeMap::new(),
            largest_response_bytes: 0,
            counts: Counts::default(),
        }
    }

    fn random_key(&mut self) -> String {
        let len = self.rng.random_range(1..=2);
        let key: String = (0..len).map(|_| self.rng.random_range('a'..='d')).collect();
        if self.rng.random_bool(0.2) { format!("{}/{key}", self.random_prefix()) } else { key }
    }

    fn random_prefix(&mut self) -> &'static str {
        ["a", "b"].choose(&mut self.rng).unwrap()
    }

    /// Hints of other members may be old, or ahead of this member.
    fn send_hint(&mut self) {
        let revision = self.model.view.revision + self.rng.random_range(-3..3);
        let (prefix, before) = (PrefixId::of_get(self.random_prefix().as_bytes()), self.hub.stats());
        self.hub.on_hint(Hint { prefix, revision }, &mut self.out);
        self.counts.hinted_progress += (self.hub.stats().hinted_notifications - before.hinted_notifications) as usize;
    }

    fn random_write(&mut self) {
        let count = if self.rng.random_bool(0.6) { 1 } else { self.rng.random_range(2..8) };
        let mut keys: Vec<_> = (0..count).map(|_| self.random_key()).collect();
        keys.sort();
        keys.dedup();
        let value = "v".repeat(self.rng.random_range(0..60));
        let ops: Vec<_> = keys
            .iter()
            .map(|key| if self.rng.random_bool(0.3) { Op::Delete(key) } else { Op::Put(key, &value) })
            .collect();
        self.model.txn(&ops);
    }

    /// Compacts at a random revision.
    fn compact(&mut self) {
        let view = &self.model.view;
        let min_revision = view.compact_revision.max(0) + 1;
        if min_revision <= view.revision {
            let revision = self.rng.random_range(min_revision..=view.revision);
            self.model.compact(revision);
        }
    }

    /// Publishes the newest view, or a random older one. `omit_changes` makes the hub skip revisions.
    fn publish(&mut self, omit_changes: bool) {
        let (hub_revision, mut revision) = (self.hub.revision(), self.model.view.revision);
        if hub_revision < revision && self.rng.random_bool(0.3) {
            // Publish an older view, so that the current view is newer than the published one.
            revision = self.rng.random_range(hub_revision + 1..=revision);
        }
        let mut published = self.model.published_view_up_to(hub_revision, revision);
        if omit_changes {
            published.changes = [].into();
        }
        self.hub.on_published(&published, &mut self.model, &mut self.out);
    }

    /// Sends a random request of a client to the hub.
    fn send_random_request(&mut self, id: StreamId) {
        if !self.hub.accepts_requests(id) {
            return;
        }
        let request = match self.rng.random_range(0..10) {
            0..5 => {
                let key = if self.rng.random_bool(0.1) { String::new() } else { self.random_key() };
                let end = match self.rng.random_range(0..4) {
                    0 | 1 => String::new(),
                    2 => "\0".to_owned(),
                    _ => self.random_key(),
                };
                let (key, end) = match (self.rng.random_bool(0.3), self.random_prefix()) {
                    (true, prefix) => (format!("{prefix}/"), format!("{prefix}0")),
                    (false, _) => (key, end),
                };
                let current = self.model.view.revision;
                let start_revision = match self.rng.random_range(0..6) {
                    0 | 1 => 0,
                    2 => self.rng.random_range(current..current + 8),
                    3 if self.rng.random_bool(0.1) => -1,
                    _ => self.rng.random_range(1..=current),
                };
                let mut filters = Vec::new();
                if self.rng.random_bool(0.15) {
                    filters.push(self.rng.random_range(0..2));
                }
                let create_request = WatchCreateRequest {
                    key: key.into(),
                    range_end: end.into(),
                    start_revision,
                    progress_notify: self.rng.random_bool(0.5),
                    filters,
                    prev_kv: self.rng.random_bool(0.5),
                    watch_id: if self.rng.random_bool(0.7) {
                        0
                    } else {
                        *[-7, 1, 2, 3, 5].choose(&mut self.rng).unwrap()
                    },
                    fragment: self.rng.random_bool(0.3),
                };
                self.clients.get_mut(&id).unwrap().pending_creates.push_back(create_request.clone());
                create_watch_request(create_request)
            }
            5..8 => {
                let watch_id = self.rng.random_range(-7..8);
                let client = self.clients.get_mut(&id).unwrap();
                if client.watches.contains_key(&watch_id) {
                    client.pending_cancels.push_back(watch_id);
                }
                cancel_request(watch_id)
            }
            _ => {
                self.clients.get_mut(&id).unwrap().progress_requests_sent += 1;
                progress_request()
            }
        };
        self.hub.on_request(id, request, None, &self.model.view, &mut self.out);
    }

    fn random_step(&mut self) {
        self.model.is_cold = self.rng.random_bool(0.2);
        let some_client = (!self.clients.is_empty())
            .then(|| *self.clients.keys().nth(self.rng.random_range(0..self.clients.len())).unwrap());
        match (self.rng.random_range(0..116), some_client) {
            (0..30, _) => self.random_write(),
            (30..32, _) if self.rng.random_bool(0.5) => self.compact(),
            (32..34, _) => self.model.delete_obsolete_rows(),
            (34..55, _) => self.publish(false),
            (55..56, _) => self.publish(true),
            (56..58, _) if self.clients.len() < 4 => {
                let id = self.hub.open_stream(self.now_ms);
                self.clients.insert(id, Client::default());
            }
            (58..59, Some(id)) if self.rng.random_bool(0.3) => {
                self.hub.close_stream(id);
                self.clients.remove(&id);
            }
            (59..72, Some(id)) => self.send_random_request(id),
            (72..80, _) => {
                self.now_ms += self.rng.random_range(0..60);
                self.hub.on_tick(self.now_ms, &mut self.out);
            }
            (80..90, Some(id)) => self.read_responses(id),
            (90..100, _) => self.catch_up(),
            (100..108, _) => self.send_hint(),
            (108.., _) => self.end_a_load(),
            _ => {}
        }
        self.check_responses();
    }

    /// Lets a client read some of its queued responses.
    fn read_responses(&mut self, id: StreamId) {
        for _ in 0..self.rng.random_range(1..12) {
            let Some(bytes) = self.clients.get_mut(&id).unwrap().queued_response_bytes.pop_front() else { break };
            self.hub.on_dequeued(id, bytes, &mut self.out);
            self.check_responses();
        }
    }

    fn catch_up(&mut self) {
        self.model.page_revisions_max = self.rng.random_range(1..20);
        let steps = self.rng.random_range(1..6);
        self.hub.catch_up(steps, &mut self.model, &mut self.out);
    }

    /// Ends a random load, with its changes from memory or from the store.
    fn end_a_load(&mut self) {
        let Some(&watcher) = Vec::from_iter(self.loads.keys().copied()).choose(&mut self.rng) else { return };
        self.model.is_cold = false;
        let events = match self.loads.remove(&watcher).unwrap() {
            Load::Events { events, .. } => events,
            Load::Read { step, .. } => {
                self.counts.reads += 1;
                let found = step.run(&mut self.model);
                return self.hub.on_read(watcher, found, &self.model.view, &mut self.out);
            }
            Load::Cancel { .. } => unreachable!(),
        };
        let loaded =
            if self.rng.random() { events.encode(&self.model) } else { events.selection.read(&mut self.model) };
        self.counts.loads += 1;
        self.hub.on_loaded(watcher, loaded.map_err(Arc::new), &mut self.out);
    }

    fn check_responses(&mut self) {
        for load in self.hub.take_loads() {
            match load {
                Load::Events { watcher, .. } | Load::Read { watcher, .. } => {
                    assert!(self.loads.insert(watcher, load).is_none())
                }
                Load::Cancel { watcher } => _ = self.loads.remove(&watcher),
            }
        }
        self.counts.behind_max = self.counts.behind_max.max(self.hub.stats().behind);
        for outgoing in std::mem::take(&mut self.out) {
            let response = outgoing.response.into_message();
            assert_eq!(outgoing.bytes, prost::Message::encoded_len(&response));
            self.largest_response_bytes = self.largest_response_bytes.max(outgoing.bytes);
            let client = self.clients.get_mut(&outgoing.stream).expect("nothing is sent to a closed stream");
            client.queued_response_bytes.push_back(outgoing.bytes);
            client.check(&self.model, self.hub.revision(), &response, &mut self.counts);
        }
    }

    /// Publishes all changes, lets all clients read all responses, and checks that no event is missing.
    fn finish(&mut self) {
        while self.hub.revision() < self.model.view.revision {
            self.publish(false);
        }
        self.check_responses();
        for id in self.clients.keys().copied().collect::<Vec<_>>() {
            self.clients.get_mut(&id).unwrap().progress_requests_sent += 1;
            self.hub.on_request(id, progress_request(), None, &self.model.view, &mut self.out);
        }
        loop {
            self.check_responses();
            let ids: Vec<_> = self.clients.keys().copied().collect();
            let mut is_idle = true;
            for id in ids {
                while let Some(bytes) = self.clients.get_mut(&id).unwrap().queued_response_bytes.pop_front() {
                    is_idle = false;
                    self.hub.on_dequeued(id, bytes, &mut self.out);
                    self.check_responses();
                }
            }
            self.end_a_load();
            self.hub.catch_up(3, &mut self.model, &mut self.out);
            if is_idle && self.hub.stats().behind == 0 && self.out.is_empty() {
                break;
            }
        }
        let current = self.model.view.revision;
        for client in self.clients.values() {
            assert!(client.pending_creates.is_empty() && client.pending_cancels.is_empty());
            let mut has_started_watch = false;
            for (id, watch) in client.watches.iter().filter(|(_, watch)| !watch.cancelled) {
                let missing = watch.remaining_changes(&self.model).next();
                assert!(missing.is_none(), "watch {id} has not received {missing:?}: {watch:?}");
                has_started_watch |= watch.start <= current;
            }
            // The hub does not answer a progress request if the stream has no watches, or if one of its watches starts
            // at a future revision.
            if has_started_watch && client.watches.values().all(|watch| watch.cancelled || watch.start <= current) {
                assert_eq!(client.progress_revision, current, "the last progress request must have a response");
            }
        }
        assert_eq!(self.hub.stats().behind, 0);
        assert_eq!(self.hub.stats().queued_bytes, 0);
        for id in self.clients.keys() {
            self.hub.close_stream(*id);
        }
        assert!(self.hub.is_clean());
    }
}

impl Watch {
    fn range(&self) -> KeyRange<'_> {
        watched_range(&self.create)
    }

    /// Changes that the client has not received yet, oldest first.
    fn remaining_changes<'a>(&'a self, model: &'a Model) -> impl Iterator<Item = (Revision, &'a Row)> {
        let from = Revision::new(self.start.max(self.received_below), 0);
        model.log.range(from..).map(|(rev, row)| (*rev, row)).filter(|(_, row)| {
            // Filter 0 drops puts, filter 1 drops deletions.
            let filtered = self.create.filters.contains(&i32::from(row.delete));
            self.range().contains(&row.key) && !filtered
        })
    }

    fn check_events(&mut self, model: &Model, response: &WatchResponse, counts: &mut Counts) {
        let new_events = events(response);
        counts.events += new_events.len();
        self.fragment_events.extend(new_events);
        let newest = self.fragment_events.last().unwrap().kv.mod_revision;
        let position = response.header.unwrap().revision;
        assert!((newest..=model.view.revision).contains(&position));
        if response.fragment {
            assert!(self.create.fragment);
            assert!(response.events.len() == 1 || prost::Message::encoded_len(response) < FRAGMENT_BYTES);
            counts.fragments += 1;
            return;
        }
        // The response must contain exactly the next changes, up to the revision in its header. This check covers all
        // guarantees: events are in order, complete, filtered and sent once, and a revision is not split.
        let next_changes: Vec<_> = self.remaining_changes(model).take_while(|(rev, _)| rev.main <= position).collect();
        let expected: Vec<_> = next_changes.iter().map(|(rev, row)| (rev.main, row.delete, row.kv.clone())).collect();
        let received: Vec<_> =
            self.fragment_events.iter().map(|event| (event.kv.mod_revision, event.delete, event.kv.clone())).collect();
        assert_eq!(received, expected, "{self:?}");
        for (event, (rev, row)) in self.fragment_events.iter().zip(&next_changes) {
            let previous = model.newest_row_before(&row.key, rev.main).map(|(_, row)| row.kv.clone());
            let is_readable = rev.main > model.view.compact_revision;
            counts.missing_prev_kvs += usize::from(self.create.prev_kv && previous.is_some() && !is_readable);
            // A load may have pinned the row before the compaction.
            let is_readable = is_readable || event.prev.is_some();
            assert_eq!(event.prev, previous.filter(|_| self.create.prev_kv && is_readable), "{rev:?} {self:?}");
        }
        self.fragment_events.clear();
        self.received_below = position + 1;
    }

    /// Checks that the client has received all events up to `revision`.
    fn check_progress(&self, model: &Model, revision: i64) {
        assert!(self.fragment_events.is_empty());
        assert!(self.start <= revision + 1, "progress before the start: {self:?}");
        assert!(self.received_below <= revision + 1, "progress {revision} is older than events: {self:?}");
        assert!(self.create.start_revision <= revision, "progress before the start: {self:?}");
        if let Some((rev, _)) = self.remaining_changes(model).next() {
            assert!(rev.main > revision, "progress {revision} is reported before event {rev:?}: {self:?}");
        }
    }
}

impl Client {
    fn check(&mut self, model: &Model, hub_revision: i64, response: &WatchResponse, counts: &mut Counts) {
        let header = response.header.unwrap();
        assert_eq!((header.cluster_id, header.member_id), (1, 2));
        let current = model.view.revision;
        let id = response.watch_id;
        if response.created {
            assert_eq!(header.revision, current);
            let create = self.pending_creates.pop_front().expect("each create has one response");
            if response.canceled {
                let is_invalid = create.start_revision < 0
                    || watched_range(&create).is_empty()
                    || self.watches.contains_key(&create.watch_id);
                assert!(is_invalid && id == -1 && !response.cancel_reason.is_empty(), "{create:?}");
                return;
            }
            assert!(create.watch_id == 0 || create.watch_id == id);
            let start = if create.start_revision == 0 { current + 1 } else { create.start_revision };
            let watch = Watch { create, start, received_below: 0, fragment_events: Vec::new(), cancelled: false };
            assert!(self.watches.insert(id, watch).is_none());
        } else if response.canceled && header.revision == 0 {
            // Only a cancellation because of a compaction has no revision in its header.
            counts.compacted_watches += 1;
            let watch = self.watches.get_mut(&id).unwrap();
            assert!(!watch.cancelled && watch.fragment_events.is_empty());
            assert_eq!(response.compact_revision, model.view.compact_revision);
            assert!(watch.start.max(watch.received_below) < response.compact_revision);
            watch.cancelled = true;
        } else if response.canceled {
            assert_eq!(self.pending_cancels.pop_front(), Some(id));
            assert_eq!((header.revision, response.compact_revision), (current, 0));
            self.watches.remove(&id).unwrap();
        } else if !response.events.is_empty() {
            let watch = self.watches.get_mut(&id).unwrap();
            assert!(!watch.cancelled);
            watch.check_events(model, response, counts);
        } else {
            assert!(header.revision >= self.progress_revision && header.revision <= hub_revision);
            self.progress_revision = header.revision;
            if id == -1 {
                counts.requested_progress += 1;
                self.progress_requests_answered += 1;
                assert!(self.progress_requests_answered <= self.progress_requests_sent);
                assert!(self.watches.values().any(|watch| !watch.cancelled));
                self.watches
                    .values()
                    .filter(|watch| !watch.cancelled)
                    .for_each(|watch| watch.check_progress(model, header.revision));
            } else {
                counts.periodic_progress += 1;
                assert!(self.watches[&id].create.progress_notify && !self.watches[&id].cancelled);
                self.watches[&id].check_progress(model, header.revision);
            }
        }
    }
}

fn run_simulation(seed: u64, steps: usize) -> Counts {
    let mut simulation = HubSimulation::new(seed);
    simulation.publish(false);
    for _ in 0..steps {
        simulation.random_step();
        for (id, client) in &simulation.clients {
            // The queue may exceed the limit by small responses, and by one response with events, which may be split
            // into several fragments. This limit is a generous estimate of both.
            let queued: usize = client.queued_response_bytes.iter().sum();
            assert!(
                queued <= STREAM_QUEUE_BYTES_MAX + simulation.largest_response_bytes * 3 + 2000,
                "{queued} bytes are queued for stream {id:?}"
            );
        }
    }
    simulation.finish();
    simulation.counts
}

// Reference: semantics.md W-13..18, W-23, W-25..29, W-31, W-34..38, W-40..45, W-51, W-56, H-5..8, H-14, H-15, H-57
#[test]
fn responses_are_correct_on_random_histories() {
    let var = |name| std::env::var(name).ok().and_then(|value| value.parse::<u64>().ok());
    let seeds = match (var("ACTD_WATCH_SEED"), var("ACTD_WATCH_RUNS")) {
        (Some(seed), _) => seed..seed + 1,
        (None, runs) => 0..runs.unwrap_or(60),
    };
    let mut total = Counts::default();
    for seed in seeds.clone() {
        let counts = std::panic::catch_unwind(|| run_simulation(seed, 1200));
        let counts = counts.unwrap_or_else(|_| panic!("failed; run again with ACTD_WATCH_SEED={seed}"));
        total.events += counts.events;
        total.fragments += counts.fragments;
        total.loads += counts.loads;
        total.reads += counts.reads;
        total.compacted_watches += counts.compacted_watches;
        total.periodic_progress += counts.periodic_progress;
        total.hinted_progress += counts.hinted_progress;
        total.requested_progress += counts.requested_progress;
        total.behind_max = total.behind_max.max(counts.behind_max);
        total.missing_prev_kvs += counts.missing_prev_kvs;
    }
    println!("seeds {seeds:?}: {total:?}");
    if seeds.end - seeds.start > 20 {
        let occurrences = [
            total.events,
            total.fragments,
            total.loads,
            total.reads,
            total.compacted_watches,
            total.periodic_progress,
            total.hinted_progress,
            total.requested_progress,
            total.missing_prev_kvs,
        ];
        assert!(
            occurrences.iter().all(|n| *n > 20) && total.behind_max > 3,
            "some situations did not occur: {total:?}"
        );
    }
}
