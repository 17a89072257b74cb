//! The shell of the raft actor: passes messages to the core and carries out the core's effects.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use actd_client::pb::raftpb::{self, MessageType};
use actd_kit::{
    actor::{
        Actor, Knob, NoEffect, Sender, Stats, Turn, freezes,
        placement::{ActorThreads, StopSignal},
        shell::Flow,
        timers::QUIET_INTERVAL,
    },
    logs::LogRateLimiter,
    sim,
};
use actd_store::{
    apply,
    request::{AnswerQueues, stages::Stage},
};

use super::{
    Append, ClockSettings, Control, CurrentState, Input, MailboxRoom, Output, Raft, RaftMailbox, Status,
    backlogs::Backlogs, clock::Clock, leader_changes::LeaderChanges, write_times::WriteTimes,
};
use crate::wal;

/// Raft's connections to the other members. No function blocks.
pub trait Network: Send {
    fn send(&self, messages: Vec<raftpb::Message>);

    /// Returns the number of other members that are connected to this one.
    fn count_connected(&self) -> usize;

    /// Returns the id of each other member, with the statistics of the `peer` actor for that member. The statistics
    /// include the knob `unacknowledged_bytes`.
    fn peers(&self) -> Vec<(u64, Arc<Stats>)>;
}

/// The other actors to which raft sends messages, and the state that raft shares with them.
pub struct Wiring {
    pub wal: Sender<Append, wal::Control>,
    pub apply: Sender<apply::CommittedEntries, apply::Control>,
    pub network: Box<dyn Network>,
    pub answer_queues: AnswerQueues,
    pub status: Arc<Status>,
    /// Written by the applier: the newest index whose effects are visible to readers.
    pub applied: Arc<AtomicU64>,
    pub clock: ClockSettings,
}

/// A leader sends a new commit index to its followers together with the next entries. If there are no new entries for
/// this time, it sends the commit index alone. If only one client writes, this delay halves the number of messages
/// between members. There is no delay for compactions, nor if a client of another member waits.
const COMMIT_DELAY: Duration = Duration::from_millis(1);
/// If a member asks the leader for two read rounds within this time, the rounds count as work for clients. A member
/// without clients also asks for read rounds, but at most twice a second.
const CLIENT_READ_INTERVAL_MAX: Duration = Duration::from_millis(250);

/// Starts the raft actor with an existing mailbox. The other actors need the sender of this mailbox before raft starts.
pub fn start(actor_threads: &mut ActorThreads, mailbox: RaftMailbox, core: Raft, wiring: Wiring) {
    actor_threads.start(mailbox, (), move || RaftActor::new(core, wiring));
}

/// The shell around [`Raft`].
pub struct RaftActor {
    core: Raft,
    wiring: Wiring,
    output: Output,
    write_times: WriteTimes,
    /// The member whose message has last advanced the commit index. A committed proposal records this id as the member
    /// that it waited for.
    committed_by: u64,
    /// The member that has last answered a heartbeat or a read request. An answered read records this id as the member
    /// that it waited for.
    confirmed_by: u64,
    last_read: Option<ForwardedRead>,
    /// Whether the cluster had no other members at the end of the last turn.
    is_only_member: bool,
    dropped_message_log_limiter: LogRateLimiter,
    /// Whether this member was a candidate at the end of the last turn.
    was_candidate: bool,
    /// Set from [`Input::Removed`] until the end of that turn.
    is_removed: bool,
    leader_changes: LeaderChanges,
    /// This channel closes when the actor is dropped. The sender of [`Control::Stop`] then knows that raft sends no
    /// more messages to the WAL writer and the applier, and can stop them, too.
    stopped_tx: Option<StopSignal>,
    /// The time at which this leader sends its commit index to the followers, unless it has sent the index with new
    /// entries by then.
    send_commit_at: Option<Instant>,
    /// The latest time at which this leader stops collecting proposals for a group commit.
    collect_until: Option<Instant>,
    clock: Clock,
    unsynced_bytes: Knob,
    backlogs: Backlogs,
}

/// Another member's request for a read round.
struct ForwardedRead {
    from: u64,
    received_at: Instant,
}

impl RaftActor {
    pub fn new(core: Raft, wiring: Wiring) -> Self {
        Self {
            core,
            clock: Clock::new(wiring.clock),
            unsynced_bytes: wiring.wal.stats.knob("unsynced_bytes"),
            backlogs: Backlogs::default(),
            wiring,
            output: Output::default(),
            write_times: WriteTimes::default(),
            committed_by: 0,
            confirmed_by: 0,
            last_read: None,
            is_only_member: false,
            dropped_message_log_limiter: LogRateLimiter::default(),
            was_candidate: false,
            is_removed: false,
            leader_changes: LeaderChanges::default(),
            stopped_tx: None,
            send_commit_at: None,
            collect_until: None,
        }
    }

    pub fn core(&self) -> &Raft {
        &self.core
    }

    fn step(&mut self, message: raftpb::Message, now: Instant) {
        let kind = message.r#type();
        let from = message.from();
        let is_for_clients = match kind {
            MessageType::MsgProp | MessageType::MsgApp => !message.entries.is_empty(),
            MessageType::MsgReadIndex => self.record_forwarded_read(from, now),
            _ => false,
        };
        if is_for_clients {
            freezes::note_work();
        }
        if matches!(kind, MessageType::MsgHeartbeatResp | MessageType::MsgReadIndexResp) {
            self.confirmed_by = from;
        }
        let commit_before = self.core.commit_index();
        let stepped = self.core.step(message);
        if self.core.commit_index() > commit_before {
            self.committed_by = from;
        }
        if let Err(reason) = stepped {
            self.wiring.status.messages_refused.fetch_add(1, Ordering::Relaxed);
            if let Some(suppressed) = self.dropped_message_log_limiter.admit() {
                tracing::warn!(from = format!("{from:x}"), ?kind, suppressed, "dropped a peer's message: {reason}");
            }
        }
    }

    /// Records that the member `from` has asked for a read round. Returns true if the request seems to be for a client
    /// of that member: the same member sent the previous request, more recently than an idle member would.
    fn record_forwarded_read(&mut self, from: u64, now: Instant) -> bool {
        let previous = self.last_read.replace(ForwardedRead { from, received_at: now });
        let Some(previous) = previous else { return false };
        previous.from == from && now - previous.received_at < CLIENT_READ_INTERVAL_MAX
    }

    /// Logs in plain words what has happened in elections since the last turn. `state` is the new state.
    fn log_elections(&mut self, state: &CurrentState) {
        let old_leader = self.wiring.status.read().leader;
        let term = state.term;
        let has_leader_changed = state.leader != old_leader;
        if has_leader_changed && state.leader == 0 {
            let last_leader = format!("{old_leader:x}");
            tracing::info!(last_leader, "the cluster has no leader, so writes are waiting for an election");
        }
        let is_candidate = self.core.is_candidate();
        if is_candidate && !self.was_candidate {
            tracing::info!(term, "this member is starting an election");
        }
        self.was_candidate = is_candidate;
        if has_leader_changed && state.is_leader {
            tracing::info!(term, "this member is the new leader");
        } else if has_leader_changed && state.leader != 0 {
            tracing::info!(leader = format!("{:x}", state.leader), term, "another member is the new leader");
        }
    }

    /// Empties `output`, in the order that [`Output`] requires.
    fn carry_out_effects(&mut self, now: Instant) {
        self.send_appends(now);
        if !self.output.messages.is_empty() {
            let messages = std::mem::take(&mut self.output.messages);
            self.wiring.network.send(messages);
        }
        if let Some(install) = self.output.install.take() {
            self.wiring.apply.control(apply::Control::Install(install));
        }
        self.send_committed_entries(now);
        self.send_answers();
    }

    fn send_appends(&mut self, now: Instant) {
        if let Some(number) = self.output.urgent_append.take() {
            self.wiring.wal.control(wal::Control::Hurry(number));
        }
        for append in self.output.appends.drain(..) {
            if let Some(first) = append.entries.first()
                && let Some(last) = append.entries.last()
            {
                self.write_times.on_appended(append.number, first.index(), last.index(), now);
            }
            let sent = self.wiring.wal.send_unlimited(append);
            // The WAL writer stops only after raft has stopped. So a closed mailbox means that it has failed.
            assert!(sent.is_ok(), "the WAL writer has failed");
        }
    }

    fn send_committed_entries(&mut self, now: Instant) {
        let Some(last) = self.output.committed.last() else { return };
        let last_index = last.index;
        let entries = std::mem::take(&mut self.output.committed);
        let is_leader = self.core.is_leader();
        for entry in &entries {
            // A ticket connects an entry to the caller that waits for it. Only entries that this member has proposed
            // have a ticket.
            if let Some(ticket) = &entry.ticket {
                ticket.reply.set_waited_for(self.committed_by);
                self.write_times.on_committed(entry.index, &ticket.reply, is_leader, now);
            }
        }
        self.write_times.forget_below(last_index);
        self.wiring.status.proposals_committed.fetch_add(entries.len() as u64, Ordering::Relaxed);
        let sent = self.wiring.apply.send_unlimited(apply::CommittedEntries { entries, sent_at: now });
        // The applier stops only after raft has stopped. So a closed mailbox means that it has failed.
        assert!(sent.is_ok(), "the applier has failed");
    }

    fn send_answers(&mut self) {
        if self.output.answers.is_empty() && self.output.read_answers.is_empty() {
            return;
        }
        let mut batch = self.wiring.answer_queues.new_batch();
        for (reply, outcome) in self.output.answers.drain(..) {
            if outcome.is_err() {
                self.wiring.status.proposals_failed.fetch_add(1, Ordering::Relaxed);
            }
            batch.add(reply, outcome);
        }
        for (reply, index) in self.output.read_answers.drain(..) {
            reply.set_waited_for(self.confirmed_by);
            batch.add_read_index(reply, index);
        }
        batch.send();
    }

    /// Returns whether a regular tick was due.
    fn tick_if_due(&mut self, now: Instant) -> bool {
        let is_stopping = self.stopped_tx.is_some();
        if is_stopping {
            return false;
        }
        let is_due = self.clock.take_tick(now);
        if is_due {
            self.core.tick(now);
        }
        // Additional ticks shorten the first election after a start.
        let count_connected = || self.wiring.network.count_connected();
        let extra_ticks = self.clock.take_extra_ticks(now, self.core.has_leader(), count_connected);
        for _ in 0..extra_ticks {
            self.core.tick(now);
        }
        is_due
    }

    /// Sends the commit index to the followers in separate messages, if no new entries have carried the index within
    /// [`COMMIT_DELAY`].
    fn send_commit_if_due(&mut self, now: Instant) {
        let Some(send_at) = self.send_commit_at else { return };
        if now < send_at {
            return;
        }
        self.send_commit_at = None;
        if self.core.has_unsent_commit() {
            sim::count_branch("a leader sends its commit index without entries");
            self.core.send_commit();
        }
    }

    /// Lets the core decide whether proposals wait for a group commit, and sets the timer that ends the wait.
    fn collect_proposals(&mut self, now: Instant) {
        if let Some(until) = self.collect_until
            && now >= until
        {
            self.collect_until = None;
        }
        if let Some(delay) = self.core.collect_proposals(now) {
            sim::count_branch("a leader collects proposals");
            self.collect_until = Some(now + delay);
        }
    }

    /// Lets the core do the work that is due. Its effects are then in `output`.
    fn poll_core(&mut self, now: Instant) {
        let room = MailboxRoom { log: self.wiring.wal.stats.room() > 0, apply: self.wiring.apply.stats.room() };
        let applied = self.wiring.applied.load(Ordering::Relaxed);
        self.send_commit_if_due(now);
        self.collect_proposals(now);
        self.core.poll(applied, room, &mut self.output);
        // A removed member stops only after the poll, because the last messages may have committed proposals, such as
        // the removal itself. The second poll returns the rejections of all other requests.
        if self.is_removed {
            self.is_removed = false;
            self.core.stop();
            self.core.poll(applied, room, &mut self.output);
        }
        if self.send_commit_at.is_none() && self.core.has_unsent_commit() {
            self.send_commit_at = Some(now + COMMIT_DELAY);
        }
    }

    /// Makes the new `state` visible to other threads.
    fn publish_state(&mut self, state: &CurrentState, now: Instant) {
        // `log_elections` reads the old leader from the status, so it must run before the status is updated.
        self.log_elections(state);
        let leader_change = self.leader_changes.update(state, || self.core.is_disk_stalled(), now);
        if let Some(change) = leader_change {
            self.wiring.status.add_leader_change(change);
        }
        self.wiring.status.update(state, now);
        self.wiring.status.set_leads_until(self.core.leads_until());
    }

    fn report_unsynced_bytes(&mut self, now: Instant) {
        self.unsynced_bytes.set_used(self.core.unsynced_bytes() as f64);
        self.unsynced_bytes.set_waiting(!self.core.has_log_room(), now);
    }

    /// Limits the bytes in flight to each member by that member's knob `unacknowledged_bytes`, and publishes how far
    /// each member is behind.
    fn update_peers(&mut self, last_index: u64, now: Instant) {
        let peers = self.wiring.network.peers();
        let window_limits = peers.iter().map(|(id, stats)| (*id, stats.knob("unacknowledged_bytes").value()));
        self.core.windows.set_limits(window_limits);
        self.backlogs.update(&peers, |id| self.core.flow_of(id), last_index, now);
        self.wiring.status.backlogs.store(Arc::new(self.backlogs.by_member.clone()));
    }

    /// Begins to remove the entries up to `synced` from the log, unless other members may need them.
    fn truncate_log(&mut self, synced: u64) {
        if let Some(record) = self.core.on_store_synced(synced) {
            self.wiring.wal.control(wal::Control::RecordSnapshot(record));
        }
    }
}

impl Actor for RaftActor {
    type Message = Input;
    type Control = Control;
    type Effect = NoEffect;

    fn on_message(&mut self, input: Input, turn: &mut Turn<Self>) {
        match input {
            Input::Propose(proposal) => {
                // Start timing the request's wait for its commit. After the commit, `write_times` splits this time into
                // the stages `Raft`, `Wal` and `Replicate`. If the request ends earlier, the whole time counts as
                // waiting for the quorum. In a cluster of one member, that means waiting for the WAL.
                let until_commit = if self.is_only_member { Stage::Wal } else { Stage::Replicate };
                proposal.ticket.reply.enter_stage(until_commit, turn.now);
                self.core.propose(proposal);
            }
            Input::Read(request) => self.core.read(request),
            Input::Step(message, _) => self.step(*message, turn.now),
            Input::ConnectionRefused(id) => {
                self.leader_changes.on_connection_refused(id, turn.now);
                self.core.on_connection_refused(id);
            }
            Input::Removed => self.is_removed = true,
        }
    }

    fn on_control(&mut self, message: Control, turn: &mut Turn<Self>) -> Flow {
        match message {
            Control::Step(message, _) => self.step(*message, turn.now),
            Control::Persisted(number) => {
                self.write_times.on_persisted(number, turn.now);
                self.core.on_persisted(number, &mut self.output);
            }
            Control::ConfChanged(report) => self.core.on_conf_changed(report, &mut self.output),
            Control::Installed(index) => self.core.on_installed(index),
            Control::StepSnapshot(message, accepted) => {
                self.step(*message, turn.now);
                let _ = accepted.send(self.core.has_accepted_snapshot());
            }
            Control::Unreachable(id) => self.core.on_unreachable(id),
            Control::SnapshotSent { request, delivered } => self.core.on_snapshot_sent(request, delivered),
            Control::StoreSynced(synced) => self.truncate_log(synced),
            Control::StoreIdle(synced) => {
                if self.core.should_truncate_log_while_idle() {
                    self.truncate_log(synced);
                }
                self.wiring.wal.control(wal::Control::Idle);
            }
            Control::CompactLog(index) => self.core.compact_log(index),
            Control::TransferLeadership { to, cause } => {
                self.leader_changes.on_transfer_requested(cause);
                self.core.transfer_leadership(to);
            }
            Control::RankSuccessors(ids) => self.core.rank_successors(ids),
            Control::LimitEntries(bytes) => self.core.entry_bytes_left = bytes,
            Control::Inspect(answer) => {
                let _ = answer.send(self.core.inspect());
            }
            Control::LogFailed => panic!("the WAL writer has failed"),
            Control::Stop(stopped_tx) => {
                self.core.stop();
                self.stopped_tx = Some(stopped_tx);
                return Flow::Stop;
            }
        }
        Flow::Continue
    }

    fn on_turn_end(&mut self, turn: &mut Turn<Self>) {
        self.core.unsynced_bytes_max = self.unsynced_bytes.value() as usize;
        let has_ticked = self.tick_if_due(turn.now);
        self.core.check_leader(turn.now);
        self.poll_core(turn.now);

        let state = self.core.current_state();
        self.is_only_member = state.is_only_member;
        // IMPORTANT: publish the state before any message or answer is sent. Otherwise a client could learn of a new
        // leader or term from another member, and then get an older status from this member (H-41).
        self.publish_state(&state, turn.now);
        self.carry_out_effects(turn.now);

        self.report_unsynced_bytes(turn.now);
        if has_ticked {
            self.update_peers(state.last_index, turn.now);
        }
        self.wiring.status.proposals_pending.store(self.core.proposals_pending() as u64, Ordering::Relaxed);
        self.wiring.status.reads_pending.store(self.core.reads_pending() as u64, Ordering::Relaxed);

        // Tick less often while the only member of a cluster is idle. It sends no heartbeats, so it needs ticks only
        // for the timeouts of requests, which are several seconds long.
        let leads_alone = state.is_leader && state.is_only_member;
        if has_ticked && leads_alone && !self.wiring.status.has_pending_requests() {
            self.clock.be_quiet_until(turn.next_tick(QUIET_INTERVAL));
        }
        self.clock.update(&state, turn.now);
        if has_ticked && self.core.has_lost_leader_for_long() {
            self.wiring.status.no_leader.notify_waiters();
        }
    }

    fn next_wake(&self) -> Option<Instant> {
        let times = [self.clock.next_wake(), self.send_commit_at, self.collect_until, self.core.check_leader_at()];
        times.into_iter().flatten().min()
    }

    /// Whether raft needs another turn although no message is waiting: entries or proposals are left, and the mailboxes
    /// of the WAL writer and the applier have room for them. If a mailbox is full, its actor wakes raft later.
    fn has_work(&self) -> bool {
        let can_append = || self.core.can_propose() && self.wiring.wal.stats.room() > 0;
        if !self.core.can_dispatch() && !can_append() {
            return false;
        }
        // Committed entries and new proposals both need room in the applier's mailbox. Check the room last: if the
        // mailbox is full, `room` records that raft waits for it, which is true only if raft has work.
        self.wiring.apply.stats.room() > 0
    }
}
