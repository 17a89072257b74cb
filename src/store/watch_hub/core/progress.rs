//! Tells clients up to which revision they have all events: periodically, after a hint, and when they request it.

use actd_client::pb::etcdserverpb::WatchResponse;
use actd_kit::sim;

use super::{NO_WATCHER, Outgoing, WatchHub};
use crate::watch_hub::{
    StreamId,
    hints::Hint,
    watcher::{Slot, State, Watcher},
};

impl WatchHub {
    /// The time of the next tick in milliseconds, or `None` if there is no stream.
    pub fn next_tick(&self) -> Option<u64> {
        self.next_progress_reports.first().map(|&(due_ms, _)| due_ms)
    }

    /// Sends the periodic progress reports.
    pub fn on_tick(&mut self, now_ms: u64, out: &mut Vec<Outgoing>) {
        while let Some(&(due_ms, id)) = self.next_progress_reports.first()
            && due_ms <= now_ms
        {
            self.next_progress_reports.remove(&(due_ms, id));
            let stream = self.stream_mut(id);
            // The next interval starts now, so missed ticks are not repeated.
            let next_tick_ms = now_ms + stream.tick_interval_ms;
            stream.next_tick_ms = next_tick_ms;
            self.next_progress_reports.insert((next_tick_ms, id));
            self.report_progress(id, out);
        }
    }

    /// Reports progress to those watchers of a stream that have requested reports and have had no events since the last
    /// tick.
    fn report_progress(&mut self, id: StreamId, out: &mut Vec<Outgoing>) {
        // Send no reports while the client does not read its responses. Otherwise the stream's queue would grow with
        // each tick.
        if !self.accepts_requests(id) {
            return;
        }
        let slots: Vec<Slot> = self.streams[&id].watchers.values().copied().collect();
        for slot in slots {
            let watcher = &mut self.watchers[slot];
            let is_due = watcher.options.progress_notify && watcher.state == State::Live && watcher.had_no_events;
            watcher.had_no_events = true;
            if is_due {
                self.send_progress(slot, out);
            }
        }
    }

    /// Notifies the watchers of the hint's prefix as soon as the hub has reached the hint's revision.
    pub fn on_hint(&mut self, hint: Hint, out: &mut Vec<Outgoing>) {
        self.hinted.add_hint(hint);
        self.answer_hints(out);
    }

    /// Sends progress notifications for the hints whose revision the hub has reached. Skips watchers that are not live
    /// or whose queue is full. That is harmless, because their clients send a progress request later.
    pub(super) fn answer_hints(&mut self, out: &mut Vec<Outgoing>) {
        for (slot, awaited_revision) in self.hinted.take_due(self.revision) {
            let watcher = &self.watchers[slot];
            let is_current = watcher.state == State::Live;
            sim::plant_bug!(HintOvertakesEvents, let is_current = true);
            // The notification is unnecessary if an event or an earlier report has already told the client this
            // revision.
            let is_needed = watcher.reported_revision < awaited_revision.min(self.revision);
            if is_current && is_needed && self.accepts_requests(watcher.stream) {
                self.hinted_notifications += 1;
                self.send_progress(slot, out);
            }
        }
    }

    fn send_progress(&mut self, slot: Slot, out: &mut Vec<Outgoing>) {
        let header = Some(self.header(self.revision));
        let watcher = &mut self.watchers[slot];
        watcher.reported_revision = self.revision;
        let Watcher { stream, id: watch_id, .. } = *watcher;
        self.send(stream, WatchResponse { header, watch_id, ..Default::default() }, out);
    }

    /// Handles a progress request that has arrived while the store was at `store_revision`.
    pub(super) fn on_progress_request(&mut self, id: StreamId, store_revision: i64, out: &mut Vec<Outgoing>) {
        // One response answers all pending requests. Its revision must be recent enough for the newest of them.
        let stream = self.stream_mut(id);
        let pending_revision = stream.progress_request_revision.unwrap_or(0);
        stream.progress_request_revision = Some(pending_revision.max(store_revision));
        self.progress_requests.insert(id);
        self.answer_progress_request(id, out);
    }

    /// Answers the pending progress request of a stream if three conditions are true: the stream has received all
    /// changes up to the hub's revision, this revision is at least the one that was current when the request arrived,
    /// and the queue of the stream is not full.
    pub(super) fn answer_progress_request(&mut self, id: StreamId, out: &mut Vec<Outgoing>) {
        let Some(stream) = self.streams.get(&id) else { return };
        let Some(request_revision) = stream.progress_request_revision else { return };
        // Like etcd, send no answer if the stream has no watchers (W-43).
        if stream.active_count == 0 {
            self.remove_progress_request(id);
            return;
        }
        let is_current = stream.not_current_count == 0;
        sim::plant_bug!(ProgressOvertakesEvents, let is_current = true);
        let has_room = stream.queued_bytes < self.config.stream_queue_bytes_max;
        if is_current && request_revision <= self.revision && has_room {
            self.send_progress_answer(id, self.revision, out);
        }
    }

    /// Answers the pending progress request between two loads of a watcher, which has all events up to `revision`.
    ///
    /// If previous rows come from a slow disk, a watcher may go from one load straight to the next although it keeps
    /// up. [`Self::answer_progress_request`] answers only while no watcher is loading, so the client would never get an
    /// answer.
    pub(super) fn answer_progress_request_while_loading(&mut self, slot: Slot, revision: i64, out: &mut Vec<Outgoing>) {
        let Watcher { stream: id, min_progress_revision, .. } = self.watchers[slot];
        let stream = &self.streams[&id];
        let Some(request_revision) = stream.progress_request_revision else { return };
        // Answer only if this is the stream's only watcher, because the answer applies to the whole stream. Other
        // watchers may already have later events, and would get them twice if the client resumed from `revision`.
        if stream.active_count != 1 {
            return;
        }
        if revision >= request_revision && revision >= min_progress_revision {
            self.send_progress_answer(id, revision, out);
        }
    }

    fn send_progress_answer(&mut self, id: StreamId, revision: i64, out: &mut Vec<Outgoing>) {
        self.remove_progress_request(id);
        let header = Some(self.header(revision));
        self.send(id, WatchResponse { header, watch_id: NO_WATCHER, ..Default::default() }, out);
    }

    fn remove_progress_request(&mut self, id: StreamId) {
        self.stream_mut(id).progress_request_revision = None;
        let was_listed = self.progress_requests.remove(&id);
        debug_assert!(was_listed, "each stream with a pending progress request must be listed");
    }
}
