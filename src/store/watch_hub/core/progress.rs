//! Tells clients up to which revision they have all events: periodically, after a hint, and when they request it.

use actd_client::pb::etcdserverpb::WatchResponse;
use actd_kit::sim::{self, Bug};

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
            stream.next_tick_ms = now_ms + stream.tick_interval_ms;
            self.next_progress_reports.insert((self.streams[&id].next_tick_ms, id));
            self.report_progress(id, out);
        }
    }

    /// Reports progress to those watchers of a stream that have requested reports and have had no events since the last
    /// tick.
    fn report_progress(&mut self, id: StreamId, out: &mut Vec<Outgoing>) {
        if !self.accepts_requests(id) {
            return;
        }
        for slot in self.streams[&id].watchers.values().copied().collect::<Vec<_>>() {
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

    /// Answers the due hints. Skips watchers that are not live or whose queue is full: their clients ask later.
    pub(super) fn answer_hints(&mut self, out: &mut Vec<Outgoing>) {
        for (slot, awaited_revision) in self.hinted.take_due(self.revision) {
            let watcher = &self.watchers[slot];
            let is_current = watcher.state == State::Live || sim::has(Bug::HintOvertakesEvents);
            let is_news = watcher.reported_revision < awaited_revision.min(self.revision);
            if is_current && is_news && self.accepts_requests(watcher.stream) {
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

    /// Answers the pending progress request of a stream if three conditions are true: the stream has received all
    /// changes up to the hub's revision, this revision is at least the one that was current when the request arrived,
    /// and the queue of the stream is not full.
    pub(super) fn answer_progress_request(&mut self, id: StreamId, out: &mut Vec<Outgoing>) {
        let Some(stream) = self.streams.get_mut(&id) else { return };
        let Some(request_revision) = stream.progress_request_revision else { return };
        let is_current = stream.not_current_count == 0 || sim::has(Bug::ProgressOvertakesEvents);
        let has_space = stream.queued_bytes < self.config.stream_queue_bytes_max;
        let has_watchers = stream.active_count > 0;
        let can_answer = is_current && request_revision <= self.revision && has_space;
        if has_watchers && !can_answer {
            return;
        }
        stream.progress_request_revision = None;
        self.progress_requests.remove(&id);
        // Like etcd, sends no answer if the stream has no watchers.
        if has_watchers {
            let header = Some(self.header(self.revision));
            self.send(id, WatchResponse { header, watch_id: NO_WATCHER, ..Default::default() }, out);
        }
    }

    /// A watcher whose previous rows come from a slow disk may always wait for a load, although it keeps up. It has all events up to
    /// `revision`, which can answer a progress request. Not if its stream has other watchers: these may have got later events, and
    /// their clients would resume from the older revision.
    pub(super) fn answer_progress_request_while_loading(&mut self, slot: Slot, revision: i64, out: &mut Vec<Outgoing>) {
        let Watcher { stream: id, min_progress_revision, .. } = self.watchers[slot];
        let stream = self.stream_mut(id);
        let is_due = |requested: &mut i64| revision >= min_progress_revision.max(*requested);
        if stream.active_count == 1 && stream.progress_request_revision.take_if(is_due).is_some() {
            self.progress_requests.remove(&id);
            let header = Some(self.header(revision));
            self.send(id, WatchResponse { header, watch_id: NO_WATCHER, ..Default::default() }, out);
        }
    }
}
