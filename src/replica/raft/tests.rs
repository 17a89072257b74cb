//! Tests of the core and its shell on a single member, without threads and files.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use actd_client::pb::{
    etcdserverpb::{LeaseRevokeRequest, PutRequest, RequestHeader},
    raftpb,
};
use actd_kit::actor::{Gate, Mailbox, stepped::SteppedActor};
use actd_store::{
    apply::{AnswerQueues, ApplyMailbox, ConfChanged, Error, ReplySender, Ticket},
    cluster::bootstrap::InitialCluster,
    request::{LoggedRequest, Request},
};
use bytes::Bytes;

use super::{
    Append, ClockSettings, Control, Input, MailboxRoom, Options, Output, Proposal, Raft, RaftActor, RaftSender,
    Recovered, Wiring,
};
use crate::wal;

/// A core whose log writes and committed entries are handled by the test.
struct TestMember {
    core: Raft,
    output: Output,
    applied: u64,
    gate: Gate,
    now: Instant,
    last_request_id: u64,
}

/// Returns the raft settings of a test member.
pub(super) fn options(id: u64) -> Options {
    Options {
        id,
        election_ticks: 10,
        election_timeout: Duration::from_secs(1),
        early_elections: true,
        adapts_timeout: true,
        pre_vote: true,
        apply_lag_max: 5_000,
        revoke_lag_max: 5_002,
        catch_up_entries: 5,
        catch_up_bytes: 1 << 20,
        backlog_bytes_max: 64 << 20,
        // Seeds that differ in many bits, so that members with small ids also have different election timeouts.
        seed: id.wrapping_mul(0x1234_5678_9abc_def1),
    }
}

/// Id, log and hard state of the only member of a new cluster.
fn new_cluster_state() -> (u64, Vec<raftpb::Entry>, raftpb::HardState) {
    let cluster = InitialCluster::parse("a=http://127.0.0.1:1").unwrap().new_cluster("t");
    (cluster.member_id("a").unwrap(), cluster.entries(), cluster.hard_state())
}

/// Returns the core of a restarted member. It is the only voter, besides these learners, and has applied its first
/// entry.
fn restarted_core(learners: Vec<u64>) -> Raft {
    let (id, entries, hard_state) = new_cluster_state();
    let conf_state = raftpb::ConfState { voters: vec![id], learners, ..Default::default() };
    Raft::new(options(id), Recovered { entries, hard_state, conf_state, applied: 1, ..Recovered::default() }).unwrap()
}

impl TestMember {
    fn new() -> Self {
        let (id, entries, hard_state) = new_cluster_state();
        Self::with_core(Raft::new(options(id), Recovered { entries, hard_state, ..Recovered::default() }).unwrap(), 0)
    }

    /// A restarted member that leads.
    fn restarted(learners: Vec<u64>) -> Self {
        let mut member = Self::with_core(restarted_core(learners), 1);
        member.core.campaign_if_sole_voter();
        member.run_until_idle();
        member
    }

    fn with_core(core: Raft, applied: u64) -> Self {
        Self {
            core,
            output: Output::default(),
            applied,
            gate: Gate::new("test", 100_000, 1 << 30),
            now: Instant::now(),
            last_request_id: 0,
        }
    }

    fn poll(&mut self) {
        self.core.poll(self.applied, MailboxRoom::UNLIMITED, &mut self.output);
    }

    fn propose(&mut self, data: &'static [u8]) {
        self.propose_with_deadline(data, self.now + Duration::from_secs(7));
    }

    fn propose_with_deadline(&mut self, data: &'static [u8], deadline: Instant) {
        self.propose_request(PutRequest::default().into(), data, deadline);
    }

    fn propose_request(&mut self, request: Request, data: &'static [u8], deadline: Instant) {
        self.last_request_id += 1;
        let permit = self.gate.try_enter(data.len()).unwrap();
        let (reply, _) = ReplySender::new(0, permit);
        let logged = LoggedRequest { header: RequestHeader::default(), request, mark: None };
        let ticket = Ticket { request: Some(Box::new(logged)), reply, deadline };
        self.core.propose(Proposal {
            data: Bytes::from_static(data),
            is_conf_change: false,
            id: self.last_request_id,
            required_leader_term: None,
            ticket,
        });
    }

    /// Reports all log writes up to `number` as durable.
    fn persist(&mut self, number: u64) {
        self.core.on_persisted(number, &mut self.output);
        self.poll();
    }

    /// Returns the indexes and data of the entries dispatched since the last call.
    fn take_committed(&mut self) -> Vec<(u64, Bytes)> {
        self.output.committed.drain(..).map(|c| (c.index, c.data)).collect()
    }

    fn take_errors(&mut self) -> Vec<Error> {
        self.output.answers.drain(..).map(|(_, outcome)| outcome.unwrap_err()).collect()
    }

    /// Reports that the applier has recorded the membership change at `index`. The change adds this member.
    fn report_conf_change(&mut self, index: u64) {
        let (id, ..) = new_cluster_state();
        let change = Some((raftpb::ConfChangeType::ConfChangeAddNode, id));
        self.core.on_conf_changed(ConfChanged { index, change, answer: None }, &mut self.output);
        self.applied = index;
        self.poll();
    }

    /// Completes log writes and applies entries until nothing is left to do.
    fn run_until_idle(&mut self) {
        self.poll();
        loop {
            let numbers: Vec<u64> = self.output.appends.drain(..).map(|a: Append| a.number).collect();
            let Some(last) = numbers.last() else { break };
            self.persist(*last);
        }
        if let Some(last) = self.output.committed.drain(..).last() {
            self.applied = last.index;
        }
    }

    fn new_leader() -> Self {
        let mut member = Self::new();
        member.poll();
        member.take_committed();
        member.report_conf_change(1);
        member.run_until_idle();
        assert!(member.core.current_state().is_leader);
        member
    }
}

#[test]
fn only_voter_does_not_collect_proposals() {
    let mut member = TestMember::restarted(Vec::new());
    (0..100).for_each(|_| member.propose(b"a"));
    member.poll();
    member.propose(b"b");
    assert_eq!(member.core.collect_proposals(member.now), None);
    assert!(member.core.can_propose());
}

#[test]
fn single_member_leads_after_its_membership_takes_effect() {
    let mut member = TestMember::new();
    member.poll();
    assert_eq!(member.output.committed.len(), 1);
    assert!(member.output.committed[0].is_conf_change);
    assert!(!member.core.current_state().is_leader, "the membership change has not taken effect yet");
    member.take_committed();
    member.report_conf_change(1);
    member.run_until_idle();
    let now = member.core.current_state();
    assert!(now.is_leader && now.is_only_member);
    assert_eq!((now.term, now.commit), (2, 2), "the new leader has committed the first entry of its term");
}

#[test]
fn entries_are_dispatched_only_when_durable() {
    // Reference: semantics.md H-2
    let mut member = TestMember::new_leader();
    member.propose(b"a");
    member.poll();
    let append = member.output.appends.pop().unwrap();
    assert!(append.must_sync && append.entries.len() == 1);
    member.poll();
    assert!(member.take_committed().is_empty());
    member.persist(append.number);
    assert_eq!(member.take_committed(), [(3, Bytes::from_static(b"a"))]);
}

#[test]
fn next_append_starts_before_the_previous_one_is_durable() {
    let mut member = TestMember::new_leader();
    let mut numbers = Vec::new();
    for data in [b"a", b"b", b"c"] {
        member.propose(data);
        member.poll();
        numbers.push(member.output.appends.pop().unwrap().number);
    }
    member.persist(numbers[1]);
    assert_eq!(
        member.take_committed().iter().map(|c| c.0).collect::<Vec<_>>(),
        [3, 4],
        "when the second write is durable, the first one is, too"
    );
    member.persist(numbers[2]);
    assert_eq!(member.take_committed(), [(5, Bytes::from_static(b"c"))]);
}

#[test]
fn proposals_of_one_turn_share_one_append() {
    let mut member = TestMember::new_leader();
    for _ in 0..100 {
        member.propose(b"x");
    }
    member.poll();
    assert_eq!(member.output.appends.len(), 1);
    assert_eq!(member.output.appends[0].entries.len(), 100);
}

#[test]
fn proposals_are_not_appended_while_the_mailbox_of_the_wal_writer_is_full() {
    let mut member = TestMember::new_leader();
    member.propose(b"x");
    member.core.poll(member.applied, MailboxRoom { log: false, apply: 1 }, &mut member.output);
    assert!(member.output.appends.is_empty());
    member.poll();
    assert_eq!(member.output.appends.len(), 1);
}

#[test]
fn expired_proposals_report_whether_they_may_take_effect() {
    // Reference: semantics.md D-16. The proposal was not passed to raft-rs, so it has no effect.
    let mut member = TestMember::new();
    member.propose_with_deadline(b"queued", member.now + Duration::from_secs(1));
    member.core.tick(member.now + Duration::from_secs(2));
    member.poll();
    assert_eq!(member.take_errors(), [Error::DeadlineExceeded]);
    // Reference: semantics.md D-17. The proposal is already in the log, so it may still take effect.
    let mut member = TestMember::new_leader();
    member.propose_with_deadline(b"in the log", member.now + Duration::from_secs(1));
    member.poll();
    member.core.tick(member.now + Duration::from_secs(2));
    member.poll();
    assert_eq!(member.take_errors(), [Error::Timeout]);
    member.run_until_idle();
    assert_eq!(member.applied, 3, "it took effect");
}

#[test]
fn proposals_are_rejected_when_the_applier_is_too_far_behind() {
    // Reference: semantics.md G-12
    let mut member = TestMember::new_leader();
    for _ in 0..5_001 {
        member.propose(b"x");
    }
    member.run_until_idle();
    member.applied = 2;
    member.propose(b"one too many");
    member.poll();
    assert_eq!(member.take_errors(), [Error::TooManyRequests]);
    // Lease revocations are rejected only if the applier is more than 5,002 entries behind. The commit index is 5,003.
    for (applied, is_rejected) in [(1, false), (0, true)] {
        member.applied = applied;
        member.propose_request(LeaseRevokeRequest::default().into(), b"revoke", member.now + Duration::from_secs(7));
        member.poll();
        assert_eq!(!member.take_errors().is_empty(), is_rejected, "applied index {applied}");
    }
    member.applied = 3;
    member.propose(b"again");
    member.poll();
    assert!(member.take_errors().is_empty());
}

#[test]
fn stopped_core_rejects_pending_and_new_requests() {
    let mut member = TestMember::new_leader();
    member.propose(b"in the log");
    member.poll();
    member.core.stop();
    member.propose(b"too late");
    member.poll();
    assert_eq!(member.take_errors(), [Error::Stopped, Error::Stopped]);
}

#[test]
fn a_sole_voter_writes_the_commit_index_with_its_entries_or_for_a_checkpoint() {
    let mut member = TestMember::new_leader();
    // Returns the number of the last log write, and for each write the count of its entries and its commit index.
    let take_writes = |member: &mut TestMember| {
        let appends: Vec<Append> = std::mem::take(&mut member.output.appends);
        let commit = |append: &Append| append.hard_state.as_ref().map(raftpb::HardState::commit);
        let numbers: Vec<u64> = appends.iter().map(|append| append.number).collect();
        (
            numbers.last().copied(),
            appends.iter().map(|append| (append.entries.len(), commit(append))).collect::<Vec<_>>(),
        )
    };
    member.run_until_idle();
    let last = member.applied;
    member.propose(b"a");
    member.poll();
    let (number, writes) = take_writes(&mut member);
    assert_eq!(writes, [(1, Some(last + 1))], "the write marks its own entry as committed");
    assert_eq!(member.take_committed(), [], "the entry is not durable yet");
    member.propose(b"b");
    member.poll();
    let (second_number, writes) = take_writes(&mut member);
    assert_eq!(writes, [(1, Some(last + 2))], "although raft's commit index has not changed");
    member.persist(number.unwrap());
    assert_eq!(member.take_committed().len(), 1);
    member.persist(second_number.unwrap());
    assert_eq!(member.take_committed().len(), 1);
    assert_eq!(take_writes(&mut member), (None, vec![]), "a new commit index alone causes no write");

    member.core.on_store_synced(0);
    member.poll();
    assert_eq!(take_writes(&mut member).1, [], "the log cannot be truncated, so nothing is written");
    for _ in 0..20 {
        member.propose(b"x");
        member.run_until_idle();
    }
    assert!(member.core.on_store_synced(member.applied).is_some());
    member.poll();
    assert_eq!(take_writes(&mut member).1, [(0, Some(member.applied))]);
}

#[test]
fn restart_takes_the_commit_index_from_the_store() {
    let (id, mut entries, _) = new_cluster_state();
    for index in 2..=6 {
        let data = Some(Bytes::from_static(b"x"));
        entries.push(raftpb::Entry { term: Some(2), index: Some(index), data, ..Default::default() });
    }
    // The commit index in the log is old, because a change of the commit index alone is not synced.
    let hard_state = raftpb::HardState { term: Some(2), vote: Some(id), commit: Some(3) };
    let conf_state = raftpb::ConfState { voters: vec![id], ..Default::default() };
    let recovered = Recovered { entries, hard_state, conf_state, applied: 5, ..Recovered::default() };
    let mut member = TestMember::with_core(Raft::new(options(id), recovered).unwrap(), 5);
    member.core.campaign_if_sole_voter();
    member.poll();
    let numbers: Vec<u64> = member.output.appends.drain(..).map(|a| a.number).collect();
    member.persist(*numbers.last().unwrap());
    let committed: Vec<u64> = member.take_committed().iter().map(|c| c.0).collect();
    assert_eq!(committed, [6, 7], "the entry that is not applied yet, and the first of the new term");
}

#[test]
fn idle_member_truncates_its_log_only_if_it_is_the_only_member() {
    for (learners, is_only_member) in [(vec![], true), (vec![9], false)] {
        let mut member = TestMember::restarted(learners);
        assert!(!member.core.should_truncate_log_while_idle(), "the log is small");
        member.propose(&[0; 2 << 20]);
        member.run_until_idle();
        assert_eq!(member.core.should_truncate_log_while_idle(), is_only_member);
    }
}

#[test]
fn checkpoint_keeps_entries_only_for_other_members() {
    for (learners, kept) in [(vec![], 0), (vec![9], 5)] {
        let mut member = TestMember::restarted(learners);
        for _ in 0..20 {
            member.propose(b"x");
            member.run_until_idle();
        }
        let record = member.core.on_store_synced(member.applied).unwrap();
        assert_eq!(record.index, Some(member.applied - kept));
        assert_eq!(record.conf_state.unwrap().voters, [new_cluster_state().0]);
        let before = member.core.log_bytes();
        member.core.compact_log(member.applied - kept);
        assert!(member.core.log_bytes() < before);
        assert!(member.core.on_store_synced(member.applied).is_none(), "the log cannot be truncated further");
    }
}

/// The raft actor of a cluster with one member. The test handles the mailboxes of the WAL writer and the applier.
struct SingleMember {
    raft: SteppedActor<RaftActor>,
    raft_tx: RaftSender,
    wal: Mailbox<Append, wal::Control>,
    apply: ApplyMailbox,
}

struct NoOtherMembers;

impl super::Network for NoOtherMembers {
    fn send(&self, _: Vec<actd_client::pb::raftpb::Message>) {}

    fn count_connected(&self) -> usize {
        0
    }

    fn peers(&self) -> Vec<(u64, std::sync::Arc<actd_kit::actor::Stats>)> {
        Vec::new()
    }
}

/// Creates the raft actor of a cluster with one member. `messages_max` and `bytes_max` are the limits of the mailboxes
/// of the WAL writer and the applier.
fn single_member(messages_max: usize, bytes_max: usize) -> SingleMember {
    let (raft_tx, mailbox) = Mailbox::new("raft", 1_000, 1 << 20);
    let (wal_tx, mut wal) = Mailbox::new("wal", messages_max, bytes_max);
    let (apply_tx, mut apply) = Mailbox::new("apply", messages_max, bytes_max);
    wal.wake_when_free(&raft_tx);
    apply.wake_when_free(&raft_tx);
    let wiring = Wiring {
        wal: wal_tx,
        apply: apply_tx,
        network: Box::new(NoOtherMembers),
        answer_queues: AnswerQueues::new(1).0,
        status: Arc::default(),
        applied: Arc::new(AtomicU64::new(1)),
        clock: ClockSettings { heartbeat: Duration::from_millis(100), first_election_advance: 0 },
    };
    let raft = SteppedActor::new(mailbox, RaftActor::new(restarted_core(Vec::new()), wiring));
    SingleMember { raft, raft_tx, wal, apply }
}

#[test]
fn raft_continues_when_full_mailboxes_have_room_again() {
    const ENTRIES: u64 = 50;
    let SingleMember { mut raft, raft_tx, wal, apply } = single_member(3, 300);
    let (gate, now) = (Gate::new("test", 1_000, 1 << 20), Instant::now());
    // The time stands still, so raft ticks only once. Later turns of the raft actor must be caused by other messages
    // or by free space in a mailbox.
    raft_tx.wake();
    let (mut proposed, mut applied) = (0, Vec::new());
    while applied.last() != Some(&(ENTRIES + 2)) {
        if proposed < ENTRIES {
            proposed += 1;
            let data = Bytes::from(vec![b'x'; if proposed % 7 == 0 { 1_000 } else { 10 }]);
            let deadline = now + Duration::from_secs(7);
            let permit = gate.try_enter(1).unwrap();
            let ticket = Ticket { request: None, reply: ReplySender::new(0, permit).0, deadline };
            let proposal = Proposal { data, is_conf_change: false, id: proposed, required_leader_term: None, ticket };
            raft_tx.try_send(Input::Propose(proposal)).unwrap();
        }
        if proposed == ENTRIES / 2 {
            // Lower the limits of both mailboxes, as an operator can do at run time.
            for stats in [&wal.stats, &apply.stats] {
                stats.controls.capacity.store(0, Relaxed);
                stats.controls.capacity_bytes.store(0, Relaxed);
            }
        }
        let was_due = raft.is_due();
        while raft.is_due() {
            raft.turn(now);
        }
        // The WAL writer and the applier are slow: while the test proposes entries, the WAL writer takes a message only
        // in every fifth iteration, and the applier in every tenth.
        let append = if proposed.is_multiple_of(5) { wal.try_recv() } else { None };
        if let Some(append) = &append {
            raft_tx.control(Control::Persisted(append.number));
        }
        let committed = if proposed.is_multiple_of(10) { apply.try_recv() } else { None };
        assert!(was_due || append.is_some() || committed.is_some(), "no progress: applied up to {:?}", applied.last());
        applied.extend(committed.iter().flat_map(|committed| &committed.entries).map(|entry| entry.index));
    }
    assert_eq!(applied, (2..=ENTRIES + 2).collect::<Vec<_>>());
}

#[test]
fn raft_ticks_while_it_is_paused() {
    let SingleMember { mut raft, raft_tx, wal: _wal, apply: _apply } = single_member(100, 1 << 20);
    raft_tx.stats.set_state(actd_kit::actor::tuning::ActorState::Paused);
    let mut now = Instant::now();
    let mut ticks = Vec::new();
    for _ in 0..4 {
        raft.turn(now);
        ticks.push(now);
        now = raft.next_deadline().unwrap();
    }
    assert!(raft.core().core().is_leader());
    assert_eq!(ticks[3] - ticks[2], Duration::from_secs(1), "an idle single member ticks rarely");
}

#[test]
fn stop_channel_closes_when_the_actor_is_dropped() {
    let SingleMember { mut raft, raft_tx, wal: _wal, apply: _apply } = single_member(3, 300);
    let (stopped_tx, stopped_rx) = flume::bounded(1);
    raft_tx.control(Control::Stop(stopped_tx));
    raft.turn(Instant::now());
    assert_eq!(stopped_rx.try_recv(), Err(flume::TryRecvError::Empty), "the other actors would stop too early");
    drop(raft);
    assert_eq!(stopped_rx.try_recv(), Err(flume::TryRecvError::Disconnected));
}

#[test]
fn only_the_append_of_a_vote_is_urgent() {
    let mut member = TestMember::new_leader();
    assert!(member.output.urgent_append.take().is_some());
    member.propose(b"a");
    member.run_until_idle();
    assert_eq!(member.output.urgent_append, None);
}
