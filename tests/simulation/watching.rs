//! Simulates the watch streams between the watch hubs of the members and the clients. On a server, `watch/shell.rs`
//! handles the streams.

use actd_client::pb::etcdserverpb::watch_request::RequestUnion;
use actd_store::watch::{PublishedView, StreamId};
use prost::Message as _;
use rand::RngExt;

use super::{
    member::Process,
    plan::MS,
    users::RequiredPermission,
    world::{Event, World, hash_bytes},
};

impl World {
    pub fn wake_hub(&mut self, m: usize) {
        let delay = self.random_number(self.plan.config.hub_delay);
        self.schedule_hub(m, self.now + delay);
    }

    /// Schedules a turn of the watch hub at the time `at`, unless an earlier turn is scheduled.
    fn schedule_hub(&mut self, m: usize, at: u64) {
        let due = &mut self.process(m).next_hub_turn;
        if due.is_none_or(|due| at < due) {
            *due = Some(at);
            let epoch = self.members[m].epoch;
            self.schedule_at(at, Event::HubTurn(m, epoch));
        }
    }

    pub fn hub_turn(&mut self, m: usize) {
        let (now, now_ms) = (self.now, self.now / MS);
        let process = self.process(m);
        if process.next_hub_turn.is_none_or(|due| due > now) {
            // An earlier turn has already done the work.
            return;
        }
        process.next_hub_turn = None;
        let mut out = Vec::new();
        while let Some(message) = process.hub_inbox.try_recv_published() {
            process.history.refresh();
            process.hub.on_published(&message, &mut process.history, &mut out);
        }
        if process.hub_inbox.dropped_messages() != process.dropped_messages_seen {
            process.dropped_messages_seen = process.hub_inbox.dropped_messages();
            process.publish_current_revision(&mut out);
            self.count_branch("a watch hub saw the revision jump");
        }
        let process = self.process(m);
        if process.hub.next_tick().is_some_and(|at| at <= now_ms) {
            process.hub.on_tick(now_ms, &mut out);
        }
        let has_more = process.hub.catch_up(2, &mut process.history, &mut out);
        let next_tick = process.hub.next_tick();
        self.send_watch_responses(m, out);
        if has_more {
            self.wake_hub(m);
        }
        if let Some(next_tick) = next_tick {
            self.schedule_hub(m, next_tick * MS);
        }
    }

    /// Queues responses for the watchers, which read them one after another.
    pub fn send_watch_responses(&mut self, m: usize, out: Vec<actd_store::watch::Outgoing>) {
        for outgoing in out {
            let Some(&w) = self.process(m).streams.get(&outgoing.stream) else { continue };
            let read_interval = self.random_number(self.plan.config.read_interval);
            let last_at = self.watchers[w].queue.back().map_or(0, |(at, ..)| *at);
            let at = last_at.max(self.now) + read_interval;
            self.watchers[w].queue.push_back((at, outgoing.response, outgoing.bytes));
            self.schedule_at(at, Event::WatchResponse(w, outgoing.stream));
        }
    }

    pub fn deliver_watch_response(&mut self, w: usize, stream: StreamId) {
        let Some((m, epoch, current_stream)) = self.watchers[w].connection else { return };
        if current_stream != stream || self.members[m].epoch != epoch {
            return;
        }
        let Some((_, response, bytes)) = self.watchers[w].queue.pop_front() else { return };
        self.add_to_digest(&[w as u64, hash_bytes(&response.encode_to_vec())]);
        self.add_to_timeline(|| {
            let revision = response.header.as_ref().map_or(0, |h| h.revision);
            let (events, canceled) = (response.events.len(), response.canceled);
            format!(
                "watcher {w} receives: id {} events {events} revision {revision} canceled {canceled}",
                response.watch_id
            )
        });
        self.watchers[w].on_response(&self.checker.model, &response);
        if self.is_up(m) {
            let mut out = Vec::new();
            self.process(m).hub.on_dequeued(stream, bytes, &mut out);
            self.send_watch_responses(m, out);
            // If the process is paused, its watch hub continues after the pause.
            self.wake_hub(m);
        }
    }

    pub fn watcher_turn(&mut self, w: usize) {
        let newest_revision = self.checker.model.revision;
        let pause = self.random_number((50 * MS, 900 * MS));
        match self.watchers[w].connection {
            None => {
                let m = self.rng.random_range(0..self.members.len());
                let now_ms = self.now / MS;
                if self.is_awake(m) {
                    let epoch = self.members[m].epoch;
                    let process = self.process(m);
                    let mut out = Vec::new();
                    process.hub_inbox.set_active(true);
                    process.history.refresh();
                    if process.streams.is_empty() {
                        process.publish_current_revision(&mut out);
                    }
                    let stream = process.hub.open_stream(now_ms);
                    process.streams.insert(stream, w);
                    self.watchers[w].connection = Some((m, epoch, stream));
                    self.send_watch_responses(m, out);
                    self.wake_hub(m);
                }
                return self.schedule_after(10 * MS, Event::Watcher(w));
            }
            Some((m, epoch, stream)) => {
                let is_connected = self.is_up(m) && self.members[m].epoch == epoch;
                // At the end of the run, a watcher leaves its member only if the member does not belong to the cluster.
                let id = self.members[m].id;
                let is_outside_cluster = self.membership().is_none_or(|members| members.get(id).is_none());
                let wants_to_leave = if self.stops_new_calls { is_outside_cluster } else { self.rng.random_bool(0.05) };
                if is_connected && wants_to_leave && self.is_awake(m) {
                    // The client closes this stream. Later, it connects to a random member.
                    let process = self.process(m);
                    process.hub.close_stream(stream);
                    process.streams.remove(&stream);
                    process.hub_inbox.set_active(!process.streams.is_empty());
                    self.watchers[w].disconnect();
                } else if is_connected {
                    let rng = &mut self.rng;
                    if let Some(request) = self.watchers[w].next_request(rng, newest_revision, self.stops_new_calls) {
                        self.add_to_timeline(|| format!("watcher {w} sends to m{m}: {request:?}"));
                        let latency = self.random_number((50, 2 * MS));
                        self.watchers[w].requests.push_back(request);
                        self.schedule_after(latency, Event::WatchRequest(w, m, epoch, stream));
                    }
                }
            }
        }
        self.schedule_after(pause, Event::Watcher(w));
    }

    pub fn receive_watch_request(&mut self, w: usize, m: usize, stream: StreamId) {
        let process = self.process(m);
        if process.streams.get(&stream) != Some(&w) {
            return;
        }
        if !process.hub.accepts_requests(stream) {
            // The client has too many unread responses, so the hub reads the request later.
            let epoch = self.members[m].epoch;
            return self.schedule_after(20 * MS, Event::WatchRequest(w, m, epoch, stream));
        }
        let Some(request) = self.watchers[w].requests.pop_front() else { return };
        let mut denial = None;
        if let Some(RequestUnion::CreateRequest(create)) = &request.request_union {
            let (user, need) =
                (self.watchers[w].user.clone(), RequiredPermission::Read(create.key.clone(), create.range_end.clone()));
            denial = self.check_permission(m, &user, &need).err().map(|e| e.to_string());
            self.watchers[w].expected_denials.push_back(denial.is_some());
        }
        let process = self.process(m);
        let mut out = Vec::new();
        process.history.refresh();
        let view = process.view.load().kv.clone();
        process.hub.on_request(stream, request, denial, &view, &mut out);
        // A get may have reached any member, so its revision can be ahead of this one.
        let hints = [view.revision, self.checker.model.revision].map(|revision| self.watchers[w].hints(revision));
        for hint in hints.concat() {
            self.process(m).hub.on_hint(hint, &mut out);
        }
        self.send_watch_responses(m, out);
        self.wake_hub(m);
    }
}

impl Process {
    /// Tells the watch hub the current revision if the hub has missed earlier ones.
    fn publish_current_revision(&mut self, out: &mut Vec<actd_store::watch::Outgoing>) {
        self.history.refresh();
        let view = self.view.load_full();
        if view.kv.revision > self.hub.revision() {
            let published =
                PublishedView { view: view.kv.clone(), changes: Vec::new().into(), raft_term: view.applied_term };
            self.hub.on_published(&published, &mut self.history, out);
        }
    }
}
