//! The state of a simulation: time, network, members and clients, and the scheduler that runs them in one thread.
//!
//! The simulation does the work of the server's threads in the same order: it writes the log, applies committed
//! entries, writes the store, publishes the view, sends the responses, and then sends the watch events. The delays
//! between these steps are random, and a member can crash between any two of them.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    hash::{DefaultHasher, Hash, Hasher},
    sync::atomic::Ordering,
    time::{Duration, Instant},
};

use actd_client::pb::{raftpb, raftpb::MessageType};
use actd_kit::disk::sim::Fault as DiskFault;
use actd_replica::raft::{self, Input};
use actd_store::{
    apply::{self, Error, Outcome},
    cluster::{Change, Member as ClusterMember, Members},
    mvcc::hash::HashKv,
    watch::StreamId,
};
use bytes::Bytes;
use prost::Message as _;
use rand::{RngExt, SeedableRng, rngs::StdRng};
use tokio::sync::oneshot;

use super::{
    checker::Checker,
    client::{Client, OperationState},
    faults::REMOVED,
    lock_client::LockClient,
    member::{Installation, LOST_SYNCED_DATA, MIN_TTL, Member, Process, ReceivedSnapshot},
    plan::{Config, LATE_MESSAGE_DELAY, MS, Plan, SECOND, TICK},
    requests::QuietPeriod,
    standbys::started_member,
    turns::execute_log_jobs,
    users::choose_user,
    watcher::Watcher,
};

pub type OpId = usize;

/// Range for the duration of a member's tick, in percent of the normal duration. So the members' clocks run at
/// different speeds.
pub const TICK_PERCENT_RANGE: std::ops::RangeInclusive<u64> = 90..=110;

/// A scheduled event. Most variants contain the index of a member and its epoch (how often the member was started).
pub enum Event {
    /// A tick of raft.
    Tick(usize, u64),
    /// A checkpoint of the store is requested.
    CheckpointTick(usize, u64),
    LeaseTick(usize, u64),
    RaftTurn(usize, u64),
    ApplyTurn(usize, u64),
    LeaseTurn(usize, u64),
    CheckpointTurn(usize, u64),
    /// The disk has completed the current jobs of the log writer.
    DiskDone(usize, u64),
    /// A turn of the watch hub.
    HubTurn(usize, u64),
    /// The member has calculated the hash of its data after a compaction.
    Hashed(usize, u64, Option<HashKv>),
    /// The member notices that it cannot reach the member with this id.
    Unreachable(usize, u64, u64),
    /// The member with this id refuses a connection.
    Refused(usize, u64, u64),
    /// A raft message arrives at the member.
    Message(usize, Box<MessageInTransit>),
    /// The leader exports its database and sends it to a follower as a snapshot.
    SendSnapshot(usize, u64, Box<raftpb::Message>),
    /// A snapshot arrives at the member.
    Snapshot(usize, Box<ReceivedSnapshot>),
    /// The member has built a new store from a received snapshot.
    Built(usize, u64),
    /// The member learns whether the snapshot that it has sent to the member with this id was delivered.
    SnapshotReport(usize, u64, u64, bool),
    /// A client starts its next call.
    Client(usize),
    /// A request arrives at a member.
    Request(OpId),
    /// The leader receives a lease renewal that another member has forwarded.
    Forwarded(usize, OpId),
    /// The response arrives at the client.
    Answer(OpId, Answer),
    ClientTimeout(OpId),
    /// A client with watches connects, disconnects or sends its next request.
    Watcher(usize),
    /// A client that competes for a lock continues.
    LockClient(usize),
    /// A client that competes for a lock renews this lease.
    KeepAlive(usize, i64),
    /// The watch hub of a member reads the next client request of a watch stream.
    WatchRequest(usize, usize, u64, StreamId),
    /// The client reads the next response of a watch stream.
    WatchResponse(usize, StreamId),
    /// Executes a fault of the plan.
    Fault(usize),
    Restart(usize),
    DiskHasSpace(usize),
    /// The member exits, because it was removed from the cluster.
    Removed(usize, u64),
    /// The member has had time to transfer its leadership, and now stops.
    Stopped(usize, u64),
    /// Does the next step of replacing a member that has lost its data, or of joining the cluster.
    Replace(usize),
    /// Removes one voter. This is repeated until the member with this index is the only voter.
    Shrink(usize),
}

/// A raft message on its way to another member.
pub struct MessageInTransit {
    message: raftpb::Message,
    /// Number of the message, in the order in which all messages were sent.
    nth: u64,
    is_late: bool,
    is_copy: bool,
}

#[derive(Clone, Debug)]
pub enum Answer {
    Outcome(Outcome),
    Range(Result<actd_client::pb::etcdserverpb::RangeResponse, Error>),
    Renewed(Result<i64, actd_server::node::Error>),
    /// The client got no response, because its connection was closed or refused.
    Broken,
}

pub struct World {
    pub plan: Plan,
    /// The simulated time, in µs since the start of the run.
    pub now: u64,
    /// The real time that corresponds to the simulated time 0.
    pub start_instant: Instant,
    /// The scheduled events. The key contains the time and the number of the event.
    pub queue: BTreeMap<(u64, u64), Event>,
    /// The number of the event that was scheduled last.
    pub event_number: u64,
    pub rng: StdRng,
    pub members: Vec<Member>,
    /// The log entries with which the cluster begins. They contain its first members.
    pub initial_entries: Vec<raftpb::Entry>,
    pub clients: Vec<Client>,
    /// All calls so far, including the completed ones.
    pub ops: Vec<OperationState>,
    pub watchers: Vec<Watcher>,
    pub lock_clients: Vec<LockClient>,
    pub checker: Checker,
    /// The blocked links between members as pairs (from, to), and the time at which each link works again.
    pub blocked_links: BTreeMap<(usize, usize), u64>,
    /// Probability that a message is lost, and the end of the period with this probability.
    pub message_loss: (f64, u64),
    /// Probability that a message arrives much later than others.
    pub late_messages: f64,
    /// Number of raft messages sent so far.
    messages_sent: u64,
    /// For each link (from, to), the highest number of a message that has arrived.
    highest_arrived: BTreeMap<(usize, usize), u64>,
    /// For each lease and each term, the time until which the leader of this term has promised to keep the lease alive.
    pub promised_until: BTreeMap<i64, BTreeMap<u64, u64>>,
    /// For each revoked lease, the time at which a client learned of the successful revocation.
    pub revoked_at: BTreeMap<i64, u64>,
    /// For each expired lease, the time of its revocation and the term of the leader that revoked it.
    pub expired_leases: BTreeMap<i64, (u64, u64)>,
    /// Number of revocations in the log that were already checked.
    pub revocations_seen: usize,
    /// For each expired lease, the time at which a leader last requested its revocation.
    pub revocation_requested_at: BTreeMap<i64, u64>,
    /// Expired leases whose revocation was refused.
    pub refused_revocations: BTreeSet<i64>,
    pub quiet_period: Option<QuietPeriod>,
    /// The operation to which each request belongs, by request id.
    pub requests: BTreeMap<u64, OpId>,
    /// Ids of the requests that a member has refused. They must never appear in the log.
    pub refused_requests: Vec<u64>,
    /// Each lost leader, and the time of its loss.
    pub lost_leaders: Vec<(usize, u64)>,
    /// Number of proposals from other members that were dropped, because too many messages were waiting.
    pub proposals_dropped: u64,
    /// The new leader that was named in the last request for a transfer of leadership, if any.
    pub transfer_target: Option<usize>,
    /// Increases with each added member. The id of the new member is derived from this number.
    pub next_member: u64,
    pub has_removed_members: bool,
    /// Lease ids from this one on are unused.
    pub next_lease: i64,
    /// True after the last fault. From then on, the cluster must recover.
    pub is_after_faults: bool,
    /// True at the end of the run, when clients start no new calls.
    pub stops_new_calls: bool,
    /// True if every watcher had time to receive a periodic progress response.
    pub had_time_for_progress: bool,
    /// A hash of all events so far, in their order.
    pub digest: u64,
    pub stats: Stats,
    /// Descriptions of the last events, for the report of a failed run. `None` if events are not recorded.
    pub timeline: Option<VecDeque<String>>,
    /// Maximum number of descriptions in `timeline`.
    pub timeline_max: usize,
}

#[derive(Clone, Debug, Default)]
pub struct Stats {
    pub events: u64,
    pub calls: u64,
    pub faults: u64,
    pub branch_counts: BTreeMap<&'static str, u64>,
}

impl World {
    pub fn new(plan: Plan, records_timeline: bool) -> Self {
        let mut rng = StdRng::seed_from_u64(plan.seed ^ 0x5eed);
        let config = plan.config.clone();
        let ids: Vec<u64> = (1..=config.members as u64).map(|n| n * 0x0101_0101_0101_0101).collect();
        let member = |id| if config.standbys > 0 { started_member(id, id, false) } else { cluster_member(id, false) };
        let initial_entries = ids.iter().zip(1..).map(|(id, index)| raftpb::Entry {
            r#type: Some(raftpb::EntryType::EntryConfChange.into()),
            term: Some(1),
            index: Some(index),
            data: Some(Change::Add(member(*id)).encode(0).encode_to_vec().into()),
        });
        let initial_entries: Vec<_> = initial_entries.collect();
        let clients = (0..config.clients).map(|_| Client::new(rng.random_range(0..config.members))).collect();
        let mut watchers: Vec<_> =
            (0..config.watchers).map(|_| Watcher::new(&mut rng, |rng| random_key(rng, config.keys))).collect();
        if config.mix.users > 0 {
            watchers.iter_mut().for_each(|watcher| watcher.user = choose_user(&mut rng));
        }
        Self {
            now: 0,
            start_instant: Instant::now(),
            queue: BTreeMap::new(),
            event_number: 0,
            members: ids.iter().map(|id| Member::new(*id, false)).collect(),
            initial_entries,
            clients,
            ops: Vec::new(),
            watchers,
            lock_clients: (0..config.lock_clients).map(|_| LockClient::default()).collect(),
            checker: Checker::new(MIN_TTL),
            blocked_links: BTreeMap::new(),
            message_loss: (config.message_loss, u64::MAX),
            late_messages: config.late_messages,
            messages_sent: 0,
            highest_arrived: BTreeMap::new(),
            promised_until: BTreeMap::new(),
            revoked_at: BTreeMap::new(),
            expired_leases: BTreeMap::new(),
            revocations_seen: 0,
            revocation_requested_at: BTreeMap::new(),
            refused_revocations: BTreeSet::new(),
            quiet_period: None,
            requests: BTreeMap::new(),
            refused_requests: Vec::new(),
            lost_leaders: Vec::new(),
            proposals_dropped: 0,
            transfer_target: None,
            next_member: 0xa0,
            has_removed_members: false,
            next_lease: 1,
            is_after_faults: false,
            stops_new_calls: false,
            had_time_for_progress: false,
            digest: 0xcbf2_9ce4_8422_2325,
            stats: Stats::default(),
            timeline: records_timeline.then(VecDeque::new),
            timeline_max: crate::read_env_number("SIM_LINES").unwrap_or(300) as usize,
            rng,
            plan,
        }
    }

    /// Starts all members, and schedules the first steps of all clients and all faults.
    pub fn start_members_and_clients(&mut self) {
        for m in 0..self.members.len() {
            self.members[m].tick_percent = self.rng.random_range(TICK_PERCENT_RANGE);
            self.start_member(m);
        }
        self.start_standbys();
        for client in 0..self.clients.len() {
            let at = self.rng.random_range(0..2 * SECOND);
            self.schedule_at(at, Event::Client(client));
        }
        for watcher in 0..self.watchers.len() {
            let at = self.rng.random_range(0..3 * SECOND);
            self.schedule_at(at, Event::Watcher(watcher));
        }
        for lock_client in 0..self.lock_clients.len() {
            let at = self.rng.random_range(0..3 * SECOND);
            self.schedule_at(at, Event::LockClient(lock_client));
        }
        for fault in 0..self.plan.faults.len() {
            let at = self.plan.faults[fault].at;
            self.schedule_at(at, Event::Fault(fault));
        }
    }

    pub fn config(&self) -> &Config {
        &self.plan.config
    }

    pub fn digest(&self) -> u64 {
        self.digest
    }

    pub fn add_to_digest(&mut self, words: &[u64]) {
        for word in words {
            self.digest = (self.digest ^ word).wrapping_mul(0x0000_0100_0000_01b3);
        }
    }

    pub fn add_to_timeline(&mut self, text: impl FnOnce() -> String) {
        let now = self.now;
        if let Some(lines) = &mut self.timeline {
            if lines.len() == self.timeline_max {
                lines.pop_front();
            }
            lines.push_back(format!("{:>10.4} s  {}", now as f64 / SECOND as f64, text()));
        }
    }

    pub fn count_branch(&mut self, branch: &'static str) {
        *self.stats.branch_counts.entry(branch).or_default() += 1;
    }

    pub fn instant(&self) -> Instant {
        self.start_instant + Duration::from_micros(self.now)
    }

    pub fn schedule_at(&mut self, at: u64, event: Event) {
        self.event_number += 1;
        self.queue.insert((at.max(self.now), self.event_number), event);
    }

    pub fn schedule_after(&mut self, delay: u64, event: Event) {
        self.schedule_at(self.now + delay, event);
    }

    pub fn random_number(&mut self, (from, to): (u64, u64)) -> u64 {
        if from >= to { from } else { self.rng.random_range(from..to) }
    }

    /// Processes events until the time `until`, or until `done` returns true. Returns the last result of `done`. To
    /// save time, `done` is called only every 20 simulated ms.
    pub fn run(&mut self, until: u64, mut done: impl FnMut(&World) -> bool) -> bool {
        let mut next_check = 0;
        while let Some((&(at, event_number), _)) = self.queue.first_key_value() {
            if at > until {
                break;
            }
            let event = self.queue.remove(&(at, event_number)).expect("the first event");
            self.now = at;
            self.stats.events += 1;
            self.handle_event(event);
            if self.now >= next_check {
                if done(self) {
                    return true;
                }
                next_check = self.now + 20 * MS;
            }
        }
        self.now = until;
        done(self)
    }

    /// Returns the member that handles an event, and its epoch if a restart of the member cancels the event.
    pub fn member_of(event: &Event) -> Option<(usize, Option<u64>)> {
        match event {
            Event::Tick(m, e)
            | Event::CheckpointTick(m, e)
            | Event::LeaseTick(m, e)
            | Event::RaftTurn(m, e)
            | Event::ApplyTurn(m, e)
            | Event::LeaseTurn(m, e)
            | Event::CheckpointTurn(m, e)
            | Event::DiskDone(m, e)
            | Event::HubTurn(m, e)
            | Event::Hashed(m, e, _)
            | Event::Unreachable(m, e, _)
            | Event::Refused(m, e, _)
            | Event::SendSnapshot(m, e, _)
            | Event::Built(m, e)
            | Event::Stopped(m, e)
            | Event::SnapshotReport(m, e, ..)
            | Event::WatchRequest(_, m, e, _)
            | Event::Removed(m, e) => Some((*m, Some(*e))),
            Event::Message(m, _) | Event::Forwarded(m, _) => Some((*m, None)),
            _ => None,
        }
    }

    pub fn handle_event(&mut self, event: Event) {
        if let Some((m, epoch)) = Self::member_of(&event) {
            let member = &self.members[m];
            if member.process.is_none() || epoch.is_some_and(|epoch| epoch != member.epoch) {
                return;
            }
            if member.paused_until > self.now {
                let until = member.paused_until;
                self.count_branch("an event waits for a paused member");
                return self.schedule_at(until, event);
            }
            self.add_to_digest(&[self.now, m as u64]);
        }
        let mut hasher = DefaultHasher::new();
        std::mem::discriminant(&event).hash(&mut hasher);
        self.add_to_digest(&[hasher.finish()]);
        let handled_by = Self::member_of(&event).map(|(m, _)| m);
        match event {
            Event::Tick(m, epoch) => self.tick(m, epoch),
            Event::CheckpointTick(m, epoch) => self.request_checkpoint(m, epoch),
            Event::LeaseTick(m, epoch) => self.lease_tick(m, epoch),
            Event::RaftTurn(m, _) => self.raft_turn(m),
            Event::ApplyTurn(m, _) => self.apply_turn(m),
            Event::LeaseTurn(m, _) => self.lease_turn(m),
            Event::CheckpointTurn(m, _) => self.checkpoint_turn(m),
            Event::DiskDone(m, _) => self.finish_disk_jobs(m),
            Event::HubTurn(m, _) => self.hub_turn(m),
            Event::Hashed(m, _, hash) => drop(self.process(m).apply_tx.control(apply::Control::Hashed(hash))),
            Event::Unreachable(m, _, id) => drop(self.process(m).raft_tx.control(raft::Control::Unreachable(id))),
            Event::Refused(m, _, id) => drop(self.process(m).raft_tx.send_unlimited(Input::ConnectionRefused(id))),
            Event::Message(m, message) => self.receive_message(m, *message),
            Event::SendSnapshot(m, epoch, message) => self.send_snapshot(m, epoch, message),
            Event::Snapshot(m, snapshot) => self.receive_snapshot(m, *snapshot),
            Event::Built(m, _) => self.pass_snapshot_to_raft(m),
            Event::SnapshotReport(m, _, to, delivered) => {
                self.process(m).raft_tx.control(raft::Control::SnapshotSent { to, delivered });
            }
            Event::Stopped(m, _) => self.stop_in_order(m),
            Event::Client(client) => self.client_turn(client),
            Event::Request(op) => self.receive_request(op),
            Event::Forwarded(m, op) => self.start_renewal(m, op),
            Event::Answer(op, answer) => self.on_answer(op, answer),
            Event::ClientTimeout(op) => self.close_connection(op),
            Event::Watcher(watcher) => self.watcher_turn(watcher),
            Event::LockClient(lock_client) => self.lock_client_turn(lock_client),
            Event::KeepAlive(lock_client, lease) => self.renew_lock_client_lease(lock_client, lease),
            Event::WatchRequest(watcher, m, _, stream) => self.receive_watch_request(watcher, m, stream),
            Event::WatchResponse(watcher, stream) => self.deliver_watch_response(watcher, stream),
            Event::Fault(fault) => self.run_planned_fault(fault),
            Event::Restart(m) => self.start_member(m),
            Event::DiskHasSpace(m) => self.members[m].disk.set_free_space(None),
            Event::Removed(m, _) => {
                self.add_to_timeline(|| format!("m{m} exits: it was removed"));
                self.count_branch("a removed member exits");
                self.crash_member(m, false);
                self.members[m].lost = Some(REMOVED.to_owned());
                self.replace_lost_member(m);
            }
            Event::Replace(m) => self.replace_lost_member(m),
            Event::Shrink(remaining) => {
                if !self.is_after_faults {
                    self.remove_next_voter(remaining);
                }
            }
        }
        if let Some(m) = handled_by {
            self.process_effects(m);
        }
    }

    pub fn process(&mut self, m: usize) -> &mut Process {
        self.members[m].process.as_mut().expect("the member is running")
    }

    pub fn is_up(&self, m: usize) -> bool {
        self.members[m].process.is_some()
    }

    /// Returns whether the member is running and not paused.
    pub fn is_awake(&self, m: usize) -> bool {
        self.is_up(m) && self.members[m].paused_until <= self.now
    }

    pub fn member_index(&self, id: u64) -> Option<usize> {
        self.members.iter().position(|member| member.id == id)
    }

    pub fn start_member(&mut self, m: usize) {
        if self.is_up(m) || self.members[m].lost.is_some() {
            return;
        }
        let seed = self.plan.seed;
        let (config, now, instant) = (self.plan.config.clone(), self.now, self.instant());
        let initial_entries = std::mem::take(&mut self.initial_entries);
        if std::mem::take(&mut self.members[m].has_changed_clock) {
            self.count_branch("a member starts with a changed clock");
        }
        let others_have_entries = self.members[m]
            .content_before_damage
            .is_some_and(|log_content| self.others_have_entries(m, log_content.last_index));
        let started = self.members[m].start(&config, &initial_entries, now, instant, others_have_entries, seed);
        self.initial_entries = initial_entries;
        let member = &mut self.members[m];
        member.restart_at = None;
        let (id, was_flipped) = (member.id, std::mem::take(&mut member.is_log_flipped));
        match started {
            Ok(process) => {
                member.process = Some(process);
                let epoch = member.epoch;
                let applied = self.process(m).applied_index();
                self.add_to_timeline(|| format!("m{m} starts, applied {applied}"));
                // Even a damaged log must not return entries that were never written.
                let recovered = std::mem::take(&mut self.process(m).recovered);
                self.checker.check_recovered_log(id, &recovered);
                let revision = self.process(m).view.load().kv.revision;
                self.checker.check_start_revision(id, applied, revision);
                let auth = self.process(m).view.load().auth.clone();
                self.checker.check_users(id, applied, &auth);
                if was_flipped {
                    self.count_branch("a flipped bit has no effect");
                }
                let offset = self.random_number((0, TICK));
                self.schedule_after(offset, Event::Tick(m, epoch));
                self.schedule_after(config.sync_interval, Event::CheckpointTick(m, epoch));
                self.schedule_after(50 * MS, Event::LeaseTick(m, epoch));
                self.process_effects(m);
            }
            Err(reason) => {
                if member.disk_full_until > now || reason.contains("injected failure") {
                    // The disk was full or failed. The simulated operator repairs it and starts the member again.
                    self.count_branch("a start fails because of the disk");
                    let at = self.members[m].disk_full_until.max(now + 100 * MS);
                    return self.restart_after(m, at - now + MS);
                }
                assert!(member.may_fail_to_start || reason == REMOVED, "m{m} cannot start: {reason}");
                match reason.as_str() {
                    REMOVED => {}
                    LOST_SYNCED_DATA => self.count_branch("a member whose log lost unique data is not started"),
                    _ => self.count_branch("damaged data is refused at start"),
                }
                self.add_to_timeline(|| format!("m{m} refuses to start: {reason}"));
                self.members[m].lost = Some(reason);
                self.schedule_after(100 * MS, Event::Replace(m));
            }
        }
    }

    /// Returns whether all other voters are running, and have stored and applied all entries up to `index`.
    fn others_have_entries(&self, m: usize, index: u64) -> bool {
        let Some(members) = self.membership() else { return false };
        let mut others = members.iter().filter(|member| !member.is_learner && member.id != self.members[m].id);
        others.all(|member| {
            let process = self.member_index(member.id).and_then(|m| self.members[m].process.as_ref());
            process.is_some_and(|process| process.applied_index() >= index)
        })
    }

    /// Ends the process of a member. With `power_loss`, its disk also loses a random part of the unsynced data.
    pub fn crash_member(&mut self, m: usize, power_loss: bool) {
        let Some(mut process) = self.members[m].process.take() else { return };
        self.add_to_timeline(|| format!("m{m} crashes{}", if power_loss { " by a power loss" } else { "" }));
        let member = &mut self.members[m];
        member.paused_until = 0;
        (member.store_fails, member.read_fails) = (false, false);
        let jobs = std::mem::take(&mut process.current_jobs);
        if !jobs.is_empty() {
            // The process crashes during a write. Nothing, a part, or everything of this write has reached the disk.
            let faults = [Some(DiskFault::Write), Some(DiskFault::Sync), Some(DiskFault::Sync), None, None];
            let choice = self.rng.random_range(0..=faults.len());
            if let Some(fault) = faults.get(choice) {
                if let Some(fault) = fault {
                    self.members[m].disk.plan_fault(*fault, 1);
                } else {
                    self.count_branch("a crash hits a completed write before it is reported");
                }
                let _ = execute_log_jobs(&mut process.writer, jobs);
            }
        }
        // The members that are sending a snapshot to this member notice that the connection is closed.
        let senders = process.received_snapshots.iter().map(|received| received.from);
        let senders = senders.chain(process.installation.iter().map(|installation| installation.from));
        let senders: Vec<_> = senders.flatten().collect();
        let id = self.members[m].id;
        for (from, epoch) in senders {
            self.schedule_after(MS, Event::SnapshotReport(from, epoch, id, false));
        }
        drop(process);
        let seed = self.rng.random_range(0..u64::MAX);
        let member = &mut self.members[m];
        if power_loss {
            member.disk.crash(seed)
        } else {
            member.disk.kill_process()
        }
        member.stores().crash(power_loss);
        (0..self.members.len()).filter(|_| !power_loss).for_each(|other| self.refuse_connection(m, other));
        self.close_connections(m);
    }

    pub fn close_connections(&mut self, m: usize) {
        for op in 0..self.ops.len() {
            if !self.ops[op].done && self.ops[op].member == m && self.ops[op].arrived {
                self.schedule_after(MS, Event::Answer(op, Answer::Broken));
            }
        }
        for w in 0..self.watchers.len() {
            if self.watchers[w].connection.is_some_and(|(member, ..)| member == m) {
                self.watchers[w].disconnect();
                let pause = self.random_number((5 * MS, 300 * MS));
                self.schedule_after(pause, Event::Watcher(w));
            }
        }
    }

    pub fn restart_after(&mut self, m: usize, delay: u64) {
        let at = self.now + delay;
        self.members[m].restart_at = Some(at);
        self.schedule_at(at, Event::Restart(m));
    }

    pub fn is_link_blocked(&self, from: usize, to: usize) -> bool {
        self.blocked_links.get(&(from, to)).is_some_and(|until| *until > self.now)
    }

    /// Blocks these links until the given time. Returns whether any of them is between existing members.
    pub fn block_links(&mut self, links: &[(usize, usize)], until: u64) -> bool {
        for link in links {
            self.blocked_links.insert(*link, until);
        }
        let count = self.members.len();
        links.iter().any(|(from, to)| *from < count && *to < count)
    }

    pub fn end_faults(&mut self) {
        self.blocked_links.clear();
        self.message_loss = (0.0, u64::MAX);
        for member in &mut self.members {
            member.slow_disk = (0, 0);
            member.slow_apply = (0, 0);
            member.read_fails = false;
        }
        self.plan.config.message_repetition = 0.0;
        self.late_messages = 0.0;
        // From now on, watchers read their responses quickly, so that the final checks can be done in time.
        self.plan.config.read_interval = (100, MS);
        for w in 0..self.watchers.len() {
            if let Some((.., stream)) = self.watchers[w].connection {
                for nth in 0..self.watchers[w].queue.len() as u64 {
                    self.schedule_after(nth * MS, Event::WatchResponse(w, stream));
                }
                self.watchers[w].queue.iter_mut().for_each(|(at, ..)| *at = 0);
            }
        }
        self.plan.config.snapshot_loss = 0.0;
    }

    pub fn send_message(&mut self, from: usize, message: raftpb::Message) {
        let (kind, to) = (message.r#type(), message.to());
        let Some(to) = self.member_index(to) else { return };
        let epoch = self.members[from].epoch;
        if kind == MessageType::MsgSnap {
            return self.schedule_after(MS, Event::SendSnapshot(from, epoch, Box::new(message)));
        }
        if self.is_link_blocked(from, to) {
            self.count_branch("a partition blocks a message");
            if !self.is_link_blocked(to, from) {
                self.count_branch("a partition in one direction blocks a message");
            }
            if self.rng.random_bool(0.3) {
                self.schedule_after(MS, Event::Unreachable(from, epoch, self.members[to].id));
            }
            return;
        }
        let (message_loss, until) = self.message_loss;
        let is_lossy = until > self.now && until != u64::MAX;
        let message_loss = if until > self.now { message_loss } else { self.plan.config.message_loss };
        if message_loss > 0.0 && self.rng.random_bool(message_loss) {
            return self.count_branch(if is_lossy { "a message is lost in a lossy time" } else { "a message is lost" });
        }
        self.messages_sent += 1;
        let nth = self.messages_sent;
        // The transport never sends a forwarded proposal twice.
        let message_repetition = self.plan.config.message_repetition;
        if message_repetition > 0.0 && kind != MessageType::MsgProp && self.rng.random_bool(message_repetition) {
            let latency = self.random_number(self.plan.config.latency) * 3;
            let copy = MessageInTransit { message: message.clone(), nth, is_late: false, is_copy: true };
            self.schedule_after(latency, Event::Message(to, Box::new(copy)));
        }
        let late_messages = self.late_messages;
        let is_late = late_messages > 0.0 && self.rng.random_bool(late_messages);
        let latency = self.random_number(if is_late { LATE_MESSAGE_DELAY } else { self.plan.config.latency });
        let original = MessageInTransit { message, nth, is_late, is_copy: false };
        self.schedule_after(latency, Event::Message(to, Box::new(original)));
    }

    /// Records whether a message is late, repeated or out of order, and delivers it.
    fn receive_message(&mut self, m: usize, in_transit: MessageInTransit) {
        let MessageInTransit { message, nth, is_late, is_copy } = in_transit;
        if let Some(from) = self.member_index(message.from()) {
            let highest = self.highest_arrived.entry((from, m)).or_default();
            let is_overtaken = nth < *highest;
            *highest = nth.max(*highest);
            if is_overtaken && !is_copy {
                self.count_branch("a message arrives after a later one");
            }
        }
        if is_late {
            self.count_branch("a message is delayed");
        }
        if is_copy {
            self.count_branch("a message arrives twice");
        }
        self.deliver(m, message);
    }

    /// Passes a message to raft. Drops the message if its sender was removed from the cluster, or if too many messages
    /// wait.
    pub fn deliver(&mut self, m: usize, message: raftpb::Message) {
        let from = message.from();
        if self.process(m).members().is_removed(from) {
            // The sender was removed from the cluster. It learns of its removal now, and stops.
            if let Some(removed) = self.member_index(from)
                && self.is_up(removed)
            {
                self.process(removed).is_removed.store(true, Ordering::Relaxed);
                self.process_effects(removed);
            }
            return;
        }
        let (commit, reject, hint) = (message.commit(), u64::from(message.reject()), message.reject_hint());
        self.add_to_digest(&[from, message.r#type() as u64, message.term(), message.index(), commit, reject, hint]);
        for entry in &message.entries {
            self.add_to_digest(&[entry.index(), entry.term(), hash_bytes(entry.data())]);
        }
        if self.timeline.is_some() && message.r#type() != MessageType::MsgHeartbeat {
            let (kind, term, index) = (message.r#type(), message.term(), message.index());
            let from = self.member_index(from).unwrap_or(99);
            let (entries, commit, reject) = (message.entries.len(), message.commit(), message.reject());
            let skip = matches!(kind, MessageType::MsgHeartbeatResp);
            if !skip {
                self.add_to_timeline(|| {
                    format!("m{from} → m{m} {kind:?} term {term} index {index} entries {entries} commit {commit} reject {reject}")
                });
            }
        }
        if message.r#type() == MessageType::MsgAppResp && message.reject() {
            self.count_branch("a rejected append is repeated");
        }
        if message.r#type() == MessageType::MsgTimeoutNow {
            self.count_branch("leadership is transferred");
            self.members[m].transfer_term = Some(message.term());
        }
        if let Some(permit) = self.process(m).message_gate.try_enter(raft::message_bytes(&message)) {
            self.note_response(m, &message);
            let _ = self.process(m).raft_tx.send_unlimited(Input::Step(Box::new(message), permit));
            return;
        }
        self.proposals_dropped += u64::from(message.r#type() == MessageType::MsgProp);
        self.count_branch("a message is dropped because too many wait for raft");
    }

    pub fn send_snapshot(&mut self, m: usize, epoch: u64, message: Box<raftpb::Message>) {
        // The follower needs a snapshot that contains at least the entries up to this index.
        let index_min = message.snapshot.as_ref().and_then(|s| s.metadata.as_ref()).map_or(0, |meta| meta.index());
        if self.process(m).applied_index() < index_min {
            return self.schedule_after(10 * MS, Event::SendSnapshot(m, epoch, message));
        }
        let (file, expected) = self.members[m].export();
        let mut message = message;
        let metadata = raftpb::SnapshotMetadata {
            conf_state: Some(expected.conf_state.clone()),
            index: Some(expected.index),
            term: Some(expected.term),
        };
        message.snapshot = Some(raftpb::Snapshot { data: Some(Bytes::new()), metadata: Some(metadata) });
        let to = message.to();
        let delay = self.random_number(self.plan.config.snapshot_transfer_time);
        let has_fault = self.rng.random_bool(self.plan.config.snapshot_loss);
        let is_cut = has_fault && self.rng.random_bool(0.4);
        let is_flipped = has_fault && !is_cut && self.rng.random_bool(0.5);
        match self.member_index(to) {
            Some(to) if (!has_fault || is_cut || is_flipped) && !self.is_link_blocked(m, to) => {
                self.add_to_timeline(|| format!("m{m} sends m{to} a snapshot of {}", expected.index));
                let snapshot =
                    ReceivedSnapshot { from: Some((m, epoch)), message: *message, file, expected, is_cut, is_flipped };
                self.schedule_after(delay, Event::Snapshot(to, Box::new(snapshot)));
            }
            receiver => {
                if receiver.is_some_and(|to| self.is_link_blocked(m, to)) {
                    self.count_branch("a partition blocks a snapshot");
                }
                self.count_branch("snapshot send interrupted");
                self.schedule_after(delay, Event::SnapshotReport(m, epoch, to, false));
            }
        }
    }

    pub fn receive_snapshot(&mut self, m: usize, mut received: ReceivedSnapshot) {
        let (from, epoch) = received.from.expect("the snapshot has a sender");
        let id = self.members[m].id;
        if !self.is_up(m) || self.is_link_blocked(from, m) {
            return self.schedule_after(MS, Event::SnapshotReport(from, epoch, id, false));
        }
        if received.is_cut {
            let kept = self.rng.random_range(0..received.file.len());
            received.file.truncate(kept);
        }
        if received.is_flipped {
            let mut file = received.file.to_vec();
            let at = self.rng.random_range(0..file.len());
            file[at] ^= 1 << self.rng.random_range(0..8);
            received.file = file.into();
        }
        if !received.is_cut && !received.is_flipped && self.rng.random_bool(0.3) {
            // The snapshot has arrived, but the connection closes before the sender gets the response.
            self.schedule_after(MS, Event::SnapshotReport(from, epoch, id, false));
            received.from = None;
        }
        if self.process(m).installation.is_some() {
            self.count_branch("a second snapshot arrives during the first");
        }
        if self.process(m).raft_state().leader == 0 {
            self.count_branch("snapshot during an election");
        }
        self.process(m).received_snapshots.push_back(received);
        self.install_next_snapshot(m);
        self.process_effects(m);
    }

    /// Tells the sender of a snapshot whether the snapshot was delivered. Does nothing if the connection was closed.
    fn report_snapshot(&mut self, m: usize, from: Option<(usize, u64)>, delivered: bool) {
        let id = self.members[m].id;
        if let Some((from, epoch)) = from {
            self.schedule_after(MS, Event::SnapshotReport(from, epoch, id, delivered));
        }
    }

    /// Starts to install the next received snapshot, unless another installation is in progress.
    pub fn install_next_snapshot(&mut self, m: usize) {
        while self.process(m).installation.is_none()
            && let Some(received) = self.process(m).received_snapshots.pop_front()
        {
            let ReceivedSnapshot { from, message, file, expected, is_cut, is_flipped } = received;
            let index = expected.index;
            let is_newer = index > self.process(m).applied_index();
            if is_newer || is_cut {
                let built = self.members[m].stores().build(file, &expected);
                if is_cut {
                    assert!(built.is_err(), "an incomplete database was accepted");
                    self.count_branch("a part of a snapshot is refused");
                    self.report_snapshot(m, from, false);
                    continue;
                }
                if is_flipped && built.is_err() {
                    self.count_branch("a snapshot with a flipped bit is refused");
                    self.report_snapshot(m, from, false);
                    continue;
                }
                // The import may accept a file with a flipped bit. If this bit changes the data, the comparison of the
                // members' states detects it later.
                built.expect("a valid snapshot");
            }
            let installation =
                Installation { from, index, is_newer, decision: None, is_accepted: false, message: Some(message) };
            self.process(m).installation = Some(installation);
            let (duration, epoch) = (self.random_number(self.plan.config.disk_time), self.members[m].epoch);
            self.schedule_after(duration, Event::Built(m, epoch));
        }
    }

    pub fn pass_snapshot_to_raft(&mut self, m: usize) {
        let process = self.members[m].process.as_mut().expect("the member is running");
        let installation = process.installation.as_mut().expect("an installation in progress");
        let (index, is_newer) = (installation.index, installation.is_newer);
        let (answer, decision) = oneshot::channel();
        installation.decision = Some(decision);
        let message = installation.message.take().expect("the message is sent once");
        process.raft_tx.control(raft::Control::StepSnapshot(Box::new(message), answer));
        if is_newer {
            self.members[m].stores().finish_build(index);
        }
    }

    /// Ends the installation in progress if raft has ignored the snapshot, or if the member has applied it.
    pub fn continue_installation(&mut self, m: usize) {
        let process = self.members[m].process.as_mut().expect("the member is running");
        let applied = process.applied_index();
        let Some(installation) = &mut process.installation else { return };
        let Installation { from, index, is_newer, .. } = *installation;
        if let Some(decision) = &mut installation.decision {
            match decision.try_recv() {
                Ok(is_accepted) => {
                    installation.decision = None;
                    installation.is_accepted = is_accepted;
                    if !is_accepted && is_newer {
                        self.members[m].stores().discard(index);
                        self.count_branch("raft ignores a snapshot");
                    }
                }
                Err(_) => return,
            }
        }
        let process = self.process(m);
        let installation = process.installation.as_ref().expect("checked above");
        let has_decision = installation.message.is_none() && installation.decision.is_none();
        // The next installation can start when the member has applied this snapshot, or if raft has ignored it.
        if has_decision && (!installation.is_accepted || applied >= index) {
            process.installation = None;
            self.report_snapshot(m, from, true);
            self.install_next_snapshot(m);
        }
    }

    /// Returns the member list of the running member that has applied the most entries.
    pub fn membership(&self) -> Option<Members> {
        // A member that has just joined does not know the member list yet. It is ignored here.
        let knows_members = |process: &&Process| process.members().get(process.id).is_some();
        let up = self.members.iter().filter_map(|member| member.process.as_deref()).filter(knows_members);
        up.max_by_key(|process| process.applied_index()).map(Process::members)
    }

    /// Returns whether all members are running, have applied everything and agree on the leader.
    pub fn has_recovered(&self) -> bool {
        let Some(members) = self.membership() else { return false };
        let mut leader = 0;
        members.iter().all(|member| {
            let Some(process) = self.member_index(member.id).and_then(|m| self.members[m].process.as_ref()) else {
                return false;
            };
            let state = process.raft_state();
            leader = if leader == 0 { state.leader } else { leader };
            let has_applied_all = process.applied_index() == self.checker.last_executed_index
                && state.commit == self.checker.last_executed_index;
            has_applied_all && state.leader != 0 && state.leader == leader && !process.apply.stepped.is_due()
        })
    }

    /// Returns whether the running members have no quorum, because they still count removed members that have exited.
    /// This can also happen with etcd if a leader removes itself.
    pub fn waits_for_removed_members(&self) -> bool {
        let has_ended = |id: u64| self.member_index(id).is_some_and(|m| !self.is_up(m)) && self.checker.is_removed(id);
        let up = self.members.iter().filter_map(|member| member.process.as_deref());
        let mut voters = up.filter(|process| !self.checker.is_removed(process.id)).filter_map(|process| {
            let members = process.members();
            let voters: Vec<u64> = members.iter().filter(|member| !member.is_learner).map(|member| member.id).collect();
            voters.contains(&process.id).then_some(voters)
        });
        let waits_for_ever = |known: &[u64]| 2 * known.iter().filter(|id| has_ended(**id)).count() >= known.len();
        voters.next().is_some_and(|known| waits_for_ever(&known) && voters.all(|known| waits_for_ever(&known)))
    }

    /// Describes the state of all members, for failure messages.
    pub fn describe_members(&self) -> String {
        let describe = |(m, member): (usize, &Member)| match &member.process {
            None => format!("m{m} ({:x}) down, lost {:?}", member.id, member.lost),
            Some(process) => {
                let state = process.raft_state();
                let (leader, applied, due) = (state.leader, process.applied_index(), process.apply.stepped.is_due());
                format!("m{m} ({:x}) leader {leader:x} commit {} applied {applied} due {due}", member.id, state.commit)
            }
        };
        let members: Vec<String> = self.members.iter().enumerate().map(describe).collect();
        let list = |members: &Members| members.iter().map(|m| format!("{:x} learner {}", m.id, m.is_learner)).collect();
        let known: Vec<String> = self.membership().as_ref().map(list).unwrap_or_default();
        format!("executed {}; cluster {known:?}; {}", self.checker.last_executed_index, members.join("; "))
    }

    /// Returns whether no member has pending calls.
    pub fn has_no_pending_calls(&self) -> bool {
        let has_pending = |process: &Process| {
            !process.waiters.is_empty()
                || !process.index_waiters.is_empty()
                || !process.readers.is_empty()
                || !process.renewals.is_empty()
                || !process.pending_defragmentations.is_empty()
        };
        !self.members.iter().filter_map(|member| member.process.as_deref()).any(has_pending)
    }

    /// Returns whether all calls of clients have ended.
    pub fn have_calls_ended(&self) -> bool {
        self.ops.iter().all(|op| op.done)
    }
}

/// Hashes bytes for the digest of a run.
pub fn hash_bytes(bytes: &[u8]) -> u64 {
    let mut hasher = DefaultHasher::new();
    hasher.write(bytes);
    hasher.finish()
}

pub fn cluster_member(id: u64, is_learner: bool) -> ClusterMember {
    ClusterMember { id, peer_urls: vec![format!("http://m{id:x}:2380")], is_learner, ..ClusterMember::default() }
}

pub fn random_key(rng: &mut StdRng, keys: usize) -> Bytes {
    let number = rng.random_range(0..keys);
    // Hints apply only to watches of a prefix that ends with a slash.
    Bytes::from(format!("k{number:02}{}", ["", "/a"][number % 2]))
}
