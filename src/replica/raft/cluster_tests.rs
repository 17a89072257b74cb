//! Tests of clusters whose members all run in one thread. The simulated network loses, repeats and reorders messages,
//! and disks can be slow.

mod failover;
mod internals;
mod invalid_messages;
mod overload;
mod random_faults;
mod slow_disks;
mod snapshots;
mod transfers;

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    time::{Duration, Instant},
};

use actd_client::pb::{
    etcdserverpb::{CompactionRequest, PutRequest, RequestHeader},
    raftpb,
};
use actd_kit::actor::Gate;
use actd_store::{
    apply::{ConfChanged, Error, Outcome, ReplySender, Response, Ticket},
    cluster::{Change, Member, Version},
    request::{LoggedRequest, Request},
};
use bytes::Bytes;
use prost::Message as _;
use rand::{RngExt, SeedableRng, rngs::StdRng};
use tokio::sync::oneshot;

use super::{
    CurrentState, MailboxRoom, Options, Output, Proposal, Raft, ReadRequest, Recovered, SnapshotRequest, tests::options,
};

/// The response to each proposal in these tests.
const DONE: Response = Response::ClusterVersionSet(());

/// One member: its core, its log on disk and its applied entries.
struct Node {
    core: Raft,
    output: Output,
    /// While this is true, the disk does not complete any writes.
    is_disk_stuck: bool,
    /// Whether the mailboxes of the WAL writer and of the applier are full.
    are_mailboxes_full: bool,
    /// Whether the applier accepts entries but does not process them.
    is_applier_stuck: bool,
    /// Numbers of the log writes that the disk has not completed yet.
    pending_writes: VecDeque<u64>,
    disk: BTreeMap<u64, raftpb::Entry>,
    applied: BTreeMap<u64, Bytes>,
    applied_index: u64,
    /// Log indexes of this member's proposals whose callers have received a result.
    acknowledged: Vec<u64>,
    received_entries: usize,
}

struct Cluster {
    nodes: BTreeMap<u64, Node>,
    network: Vec<raftpb::Message>,
    /// Pairs of sender and receiver between which all messages are lost.
    blocked_links: BTreeSet<(u64, u64)>,
    /// Whether snapshots are lost without a report to their sender.
    are_snapshots_lost: bool,
    /// Members whose messages lack the announcement that `election` describes.
    etcd_members: BTreeSet<u64>,
    gate: Gate,
    now: Instant,
    last_request_id: u64,
    /// The id of each proposal, and the channel that receives its result.
    answers: Vec<(u64, oneshot::Receiver<Outcome>)>,
}

fn new_node(id: u64, voters: &[u64]) -> Node {
    new_node_with(id, raftpb::ConfState { voters: voters.to_vec(), ..Default::default() })
}

fn new_node_with(id: u64, conf_state: raftpb::ConfState) -> Node {
    let core = Raft::new(options(id), Recovered { conf_state, ..Recovered::default() }).unwrap();
    Node {
        core,
        output: Output::default(),
        is_disk_stuck: false,
        are_mailboxes_full: false,
        is_applier_stuck: false,
        pending_writes: VecDeque::new(),
        disk: BTreeMap::new(),
        applied: BTreeMap::new(),
        applied_index: 0,
        acknowledged: Vec::new(),
        received_entries: 0,
    }
}

impl Cluster {
    fn new(n: u64) -> Self {
        let voters: Vec<u64> = (1..=n).collect();
        Self {
            nodes: voters.iter().map(|id| (*id, new_node(*id, &voters))).collect(),
            network: Vec::new(),
            blocked_links: BTreeSet::new(),
            are_snapshots_lost: false,
            etcd_members: BTreeSet::new(),
            gate: Gate::new("test", 100_000, 1 << 30),
            now: Instant::now(),
            last_request_id: 0,
            answers: Vec::new(),
        }
    }

    fn with_leader(n: u64) -> (Self, u64) {
        let mut cluster = Self::new(n);
        let leader = cluster.wait_for_leader();
        (cluster, leader)
    }

    fn leader(&self) -> Option<u64> {
        let leading = self.nodes.iter().filter(|(_, n)| n.core.current_state().is_leader);
        leading.max_by_key(|(_, n)| n.core.current_state().term).map(|(id, _)| *id)
    }

    fn wait_for_leader(&mut self) -> u64 {
        for _ in 0..100 {
            self.tick();
            self.run_until_idle();
            if let Some(leader) = self.leader()
                && self.nodes[&leader].core.current_state().commit > 0
            {
                return leader;
            }
        }
        panic!("no leader within 100 ticks");
    }

    fn node(&mut self, id: u64) -> &mut Node {
        self.nodes.get_mut(&id).unwrap()
    }

    fn tick(&mut self) {
        self.now += Duration::from_millis(100);
        for node in self.nodes.values_mut() {
            node.core.tick(self.now);
        }
    }

    fn run_ticks(&mut self, n: usize) {
        for _ in 0..n {
            self.tick();
            self.run_until_idle();
        }
    }

    /// Returns the id and the ticket for a new proposal.
    fn new_ticket(&mut self) -> (u64, Ticket) {
        self.last_request_id += 1;
        let permit = self.gate.try_enter(1).unwrap();
        let (reply, answer) = ReplySender::new(0, permit);
        self.answers.push((self.last_request_id, answer));
        let deadline = self.now + Duration::from_secs(7);
        (self.last_request_id, Ticket { request: None, reply, deadline })
    }

    fn propose(&mut self, member: u64, key: &str) -> u64 {
        self.propose_request(member, PutRequest { key: key.to_owned().into(), ..Default::default() }.into())
    }

    fn propose_request(&mut self, member: u64, request: Request) -> u64 {
        let (id, ticket) = self.new_ticket();
        let header = RequestHeader { id, ..Default::default() };
        let data = LoggedRequest { header, request, mark: None }.encode(Version::own()).into();
        let proposal = Proposal { data, is_conf_change: false, id, required_leader_term: None, ticket };
        self.node(member).core.propose(proposal);
        id
    }

    fn propose_change(&mut self, member: u64, change: &Change) -> u64 {
        let (id, ticket) = self.new_ticket();
        let data = change.encode(id).encode_to_vec().into();
        let proposal = Proposal { data, is_conf_change: true, id, required_leader_term: None, ticket };
        self.node(member).core.propose(proposal);
        id
    }

    fn read(&mut self, member: u64) -> oneshot::Receiver<Result<u64, Error>> {
        let permit = self.gate.try_enter(1).unwrap();
        let (reply, answer) = ReplySender::new(0, permit);
        let deadline = self.now + Duration::from_secs(7);
        self.node(member).core.read(ReadRequest { reply, deadline });
        answer
    }

    /// Polls a member once: completes its log writes, applies its entries and sends its messages. Returns whether there
    /// was anything to do.
    fn run_member(&mut self, id: u64) -> bool {
        let Some(node) = self.nodes.get_mut(&id) else { return false };
        let room = MailboxRoom { log: !node.are_mailboxes_full, apply: usize::from(!node.are_mailboxes_full) };
        node.core.check_leader(self.now);
        node.core.poll(node.applied_index, room, &mut node.output);
        let mut made_progress = false;
        for append in node.output.appends.drain(..) {
            if let Some(snapshot) = append.snapshot {
                node.disk.clear();
                assert!(append.hard_state.unwrap().commit >= snapshot.index);
            }
            for entry in append.entries {
                node.disk.split_off(&entry.index.unwrap());
                node.disk.insert(entry.index.unwrap(), entry);
            }
            node.pending_writes.push_back(append.number);
        }
        if !node.is_disk_stuck {
            while let Some(number) = node.pending_writes.pop_front() {
                node.core.on_persisted(number, &mut node.output);
                made_progress = true;
            }
        }
        if let Some(install) = node.output.install.take() {
            node.applied_index = install.index;
            node.core.on_installed(install.index);
        }
        let committed = &mut node.output.committed;
        for entry in if node.is_applier_stuck { Vec::new() } else { std::mem::take(committed) } {
            made_progress = true;
            assert_eq!(entry.index, node.applied_index + 1, "gap between applied entries");
            node.applied_index = entry.index;
            node.applied.insert(entry.index, entry.data.clone());
            let answer = entry.ticket.map(|t| t.reply);
            if entry.is_conf_change {
                let change = raftpb::ConfChange::decode(entry.data).unwrap();
                let change = Some((change.r#type(), change.node_id.unwrap()));
                let answer = answer.map(|reply| (reply, Ok(DONE)));
                node.core.on_conf_changed(ConfChanged { index: entry.index, change, answer }, &mut node.output);
            } else if let Some(reply) = answer {
                reply.answer(Ok(DONE));
                node.acknowledged.push(entry.index);
            }
        }
        for (reply, outcome) in node.output.answers.drain(..) {
            reply.answer(outcome);
        }
        for (reply, index) in node.output.read_answers.drain(..) {
            reply.answer(index);
        }
        made_progress |= !node.output.messages.is_empty();
        self.network.append(&mut node.output.messages);
        made_progress
    }

    fn deliver(&mut self, mut message: raftpb::Message) {
        let (from, to) = (message.from.unwrap(), message.to.unwrap());
        if self.blocked_links.contains(&(from, to)) || !self.nodes.contains_key(&to) {
            // A snapshot is sent as an HTTP request, so its sender learns that the transfer has failed.
            if let Some(request) = SnapshotRequest::of(&message)
                && let Some(sender) = self.nodes.get_mut(&from)
            {
                sender.core.on_snapshot_sent(request, false);
            }
            return;
        }
        if let Some(request) = SnapshotRequest::of(&message) {
            if self.are_snapshots_lost {
                return;
            }
            // The sender reads the snapshot's data late, so the data may be newer than the index that raft requested.
            let leader = &self.nodes[&from];
            let newest = leader.applied_index;
            let term = leader.disk.get(&newest).and_then(|e| e.term);
            let metadata = message.snapshot.as_mut().unwrap().metadata.as_mut().unwrap();
            assert!(metadata.index.unwrap() <= newest);
            if let Some(term) = term {
                (metadata.index, metadata.term) = (Some(newest), Some(term));
            }
            let state = leader.applied.clone();
            let node = self.node(to);
            if metadata.index > Some(node.applied_index) {
                node.applied = state;
            }
            self.node(from).core.on_snapshot_sent(request, true);
        }
        message.reject_hint.take_if(|_| self.etcd_members.contains(&from) && message.reject.is_none());
        self.node(to).received_entries += message.entries.len();
        self.node(to).core.step(message).unwrap();
    }

    /// Runs all members and delivers their messages until there is nothing to do. The followers then know the newest
    /// commit index.
    fn run_until_idle(&mut self) {
        loop {
            self.deliver_messages();
            if !self.send_commits() {
                return;
            }
        }
    }

    /// Like [`Self::run_until_idle`], but does not call [`Self::send_commits`]. So the followers might not know the
    /// newest commit index.
    fn deliver_messages(&mut self) {
        loop {
            let ids: Vec<u64> = self.nodes.keys().copied().collect();
            let made_progress = ids.into_iter().fold(false, |made_progress, id| self.run_member(id) | made_progress);
            let messages = std::mem::take(&mut self.network);
            if !made_progress && messages.is_empty() {
                return;
            }
            for message in messages {
                self.deliver(message);
            }
        }
    }

    /// Sends the commit indexes that followers do not know yet, as the raft actor does after a short time without new
    /// entries. Returns false if there are none.
    fn send_commits(&mut self) -> bool {
        let mut nodes = self.nodes.values_mut().filter(|node| node.core.has_unsent_commit()).peekable();
        let has_unsent_commits = nodes.peek().is_some();
        nodes.for_each(|node| node.core.send_commit());
        has_unsent_commits
    }

    fn isolate(&mut self, id: u64) {
        for other in self.nodes.keys().filter(|other| **other != id) {
            self.blocked_links.extend([(id, *other), (*other, id)]);
        }
    }

    /// Returns the result of the proposal `id`, or `None` if it has no result yet.
    fn outcome(&mut self, id: u64) -> Option<Outcome> {
        self.answers.iter_mut().find(|(i, _)| *i == id).and_then(|(_, answer)| answer.try_recv().ok())
    }

    /// Checks that all members have applied the same entries at the same indexes.
    fn assert_agreement(&self) {
        for (id_a, node_a) in &self.nodes {
            for (id_b, node_b) in &self.nodes {
                for (index, data) in &node_a.applied {
                    if let Some(other_data) = node_b.applied.get(index) {
                        assert_eq!(data, other_data, "entry {index} of {id_a} and {id_b}");
                    }
                }
            }
        }
    }
}

fn find_other_member(cluster: &Cluster, id: u64) -> u64 {
    *cluster.nodes.keys().find(|other| **other != id).unwrap()
}

#[test]
fn followers_learn_the_commit_index_with_the_next_entries() {
    let (mut cluster, leader) = Cluster::with_leader(3);
    let follower = find_other_member(&cluster, leader);
    let commit_of = |cluster: &Cluster, id: u64| cluster.nodes[&id].core.current_state().commit;
    let old_commit = commit_of(&cluster, leader);
    cluster.propose(leader, "a");
    cluster.deliver_messages();
    assert_eq!((commit_of(&cluster, leader), commit_of(&cluster, follower)), (old_commit + 1, old_commit));
    cluster.propose(leader, "b");
    cluster.deliver_messages();
    assert_eq!((commit_of(&cluster, leader), commit_of(&cluster, follower)), (old_commit + 2, old_commit + 1));
    // A client waits for this entry at the follower, so the leader sends the commit index at once.
    cluster.propose(follower, "c");
    cluster.deliver_messages();
    assert_eq!((commit_of(&cluster, leader), commit_of(&cluster, follower)), (old_commit + 3, old_commit + 3));
}

#[test]
fn followers_learn_the_commit_index_of_a_compaction_at_once() {
    let (mut cluster, leader) = Cluster::with_leader(3);
    let old_commit = cluster.node(leader).core.current_state().commit;
    cluster.propose_request(leader, CompactionRequest { revision: 1, physical: false }.into());
    cluster.deliver_messages();
    let commits = Vec::from_iter(cluster.nodes.values().map(|node| node.core.current_state().commit));
    assert_eq!(commits, [old_commit + 1; 3]);
}

#[test]
fn busy_leader_collects_proposals_until_its_entries_are_committed_and_enough_have_arrived() {
    let (mut cluster, leader) = Cluster::with_leader(3);
    (0..20).for_each(|_| _ = cluster.propose(leader, "a"));
    cluster.run_member(leader);
    let (now, last_index) = (cluster.now, cluster.node(leader).core.current_state().last_index);
    let id = cluster.propose(leader, "b");
    assert!(cluster.node(leader).core.collect_proposals(now).is_some());
    cluster.run_until_idle();
    assert_eq!(cluster.node(leader).core.current_state().last_index, last_index);
    assert!(!cluster.node(leader).core.can_propose(), "otherwise the actor would spin");
    let core = &mut cluster.node(leader).core;
    assert!(core.collect_proposals(now).is_none() && !core.can_propose(), "more proposals are expected");

    // Proposals of other members count, too.
    let follower = find_other_member(&cluster, leader);
    (0..10).for_each(|_| _ = cluster.propose(follower, "c"));
    cluster.run_until_idle();
    cluster.node(leader).core.collect_proposals(now);
    cluster.run_until_idle();
    assert!(cluster.outcome(id).is_some_and(|outcome| outcome.is_ok()));
}

#[test]
fn three_members_elect_a_leader_and_replicate() {
    let (mut cluster, leader) = Cluster::with_leader(3);
    let id = cluster.propose(leader, "a");
    cluster.run_until_idle();
    assert_eq!(cluster.outcome(id), Some(Ok(DONE)));
    cluster.run_ticks(2);
    assert!(cluster.nodes.values().all(|n| n.applied_index == 2 && n.core.current_state().leader == leader));
    cluster.assert_agreement();
}

#[test]
fn forwarded_proposals_are_answered_by_the_follower() {
    // Reference: semantics.md D-15
    let (mut cluster, leader) = Cluster::with_leader(3);
    let follower = find_other_member(&cluster, leader);
    let ids: Vec<u64> = (0..50).map(|i| cluster.propose(follower, &format!("k{i}"))).collect();
    cluster.run_ticks(2);
    for id in ids {
        assert_eq!(cluster.outcome(id), Some(Ok(DONE)));
    }
    assert_eq!(cluster.nodes[&follower].acknowledged.len(), 50);
    assert!(cluster.nodes[&leader].acknowledged.is_empty());
}

#[test]
fn proposals_wait_for_a_leader() {
    // Reference: semantics.md D-16
    let mut cluster = Cluster::new(3);
    let id = cluster.propose(2, "a");
    cluster.run_ticks(3);
    assert_eq!(cluster.outcome(id), None);
    cluster.wait_for_leader();
    cluster.run_ticks(2);
    assert_eq!(cluster.outcome(id), Some(Ok(DONE)));
}

#[test]
fn proposals_wait_while_the_leader_is_unreachable() {
    // The follower has noticed that its leader is unreachable, but there is no new leader yet. A proposal to the old
    // leader would be lost, so the follower keeps it.
    let (mut cluster, leader) = Cluster::with_leader(3);
    cluster.isolate(leader);
    let follower = find_other_member(&cluster, leader);
    cluster.node(follower).core.on_unreachable(leader);
    let id = cluster.propose(follower, "a");
    cluster.run_until_idle();
    assert_eq!(cluster.nodes[&follower].core.current_state().leader, leader);
    cluster.run_ticks(40);
    assert_ne!(cluster.leader(), Some(leader));
    assert_eq!(cluster.outcome(id), Some(Ok(DONE)));

    // If the leader was unreachable only for a moment, the follower forwards the proposals as soon as it receives a
    // message from the leader.
    let leader = cluster.leader().unwrap();
    cluster.blocked_links.clear();
    cluster.run_ticks(5);
    let follower = find_other_member(&cluster, leader);
    cluster.node(follower).core.on_unreachable(leader);
    let id = cluster.propose(follower, "b");
    cluster.run_until_idle();
    assert_eq!(cluster.outcome(id), None);
    cluster.run_ticks(2);
    assert_eq!(cluster.outcome(id), Some(Ok(DONE)));
    cluster.assert_agreement();
}

#[test]
fn reads_on_any_member_include_acknowledged_writes() {
    // Reference: semantics.md D-8
    let (mut cluster, leader) = Cluster::with_leader(3);
    let follower = find_other_member(&cluster, leader);
    cluster.propose(leader, "a");
    cluster.run_until_idle();
    let commit = cluster.nodes[&leader].core.current_state().commit;
    for member in [leader, follower] {
        let mut answer = cluster.read(member);
        cluster.run_until_idle();
        assert_eq!(answer.try_recv().unwrap(), Ok(commit));
    }
}

#[test]
fn isolated_leader_answers_no_read() {
    // Reference: semantics.md D-9, D-18
    let (mut cluster, leader) = Cluster::with_leader(3);
    cluster.isolate(leader);
    let mut answer = cluster.read(leader);
    cluster.run_ticks(60);
    assert!(answer.try_recv().is_err(), "neither an index nor an error yet");
    assert!(!cluster.nodes[&leader].core.current_state().is_leader, "it has stepped down");
    cluster.run_ticks(20);
    assert_eq!(answer.try_recv().unwrap(), Err(Error::Timeout));
}

#[test]
fn late_heartbeat_responses_do_not_confirm_newer_reads() {
    // Reference: semantics.md D-11, H-17. The leader receives the same read request twice: now, and again after the
    // other members have elected a new leader.
    let (mut cluster, leader) = Cluster::with_leader(3);
    let follower = find_other_member(&cluster, leader);
    let third = *cluster.nodes.keys().find(|id| ![leader, follower].contains(id)).unwrap();
    let request = |context: u8| raftpb::Message {
        r#type: Some(raftpb::MessageType::MsgReadIndex.into()),
        to: Some(leader),
        from: Some(follower),
        entries: vec![raftpb::Entry { data: Some(vec![context; 8].into()), ..Default::default() }],
        ..Default::default()
    };
    cluster.deliver(request(7));
    cluster.run_member(leader);
    // One follower confirms the read round. The response of the other follower is late.
    let mut late_responses = Vec::new();
    for message in std::mem::take(&mut cluster.network) {
        let to = message.to.unwrap();
        cluster.deliver(message);
        cluster.run_member(to);
        let answers = std::mem::take(&mut cluster.network);
        if to == third { late_responses.extend(answers) } else { answers.into_iter().for_each(|m| cluster.deliver(m)) }
    }
    cluster.run_member(leader);
    let answered_reads = |cluster: &Cluster| {
        cluster.network.iter().filter(|m| m.r#type() == raftpb::MessageType::MsgReadIndexResp).count()
    };
    assert_eq!(answered_reads(&cluster), 1);
    // A new leader commits an entry that the old leader does not have.
    cluster.isolate(leader);
    while cluster.nodes[&third].core.current_state().leader == leader || cluster.leader() == Some(leader) {
        cluster.now += Duration::from_millis(100);
        let now = cluster.now;
        for id in [follower, third] {
            cluster.node(id).core.tick(now);
        }
        cluster.run_until_idle();
    }
    assert!(cluster.nodes[&leader].core.current_state().is_leader, "the old leader's clock does not advance");
    cluster.propose(follower, "unknown to the old leader");
    cluster.run_until_idle();
    // The old leader receives the new read request 8, and then the request 7 from before the election again. The late
    // responses belong to the read round before the election, so they must confirm neither request.
    cluster.blocked_links.clear();
    for context in [8, 7] {
        cluster.node(leader).core.step(request(context)).unwrap();
        cluster.run_member(leader);
    }
    cluster.network.clear();
    for message in late_responses {
        cluster.deliver(message);
    }
    cluster.run_member(leader);
    assert_eq!(answered_reads(&cluster), 0, "the old leader must not answer reads with its old commit index");
}

#[test]
fn membership_changes_keep_their_data_in_every_log() {
    // The changes include two special cases: raft-rs and etcd use different numbers for adding a learner, and raft
    // ignores an update of URLs.
    let (mut cluster, leader) = Cluster::with_leader(3);
    let follower = find_other_member(&cluster, leader);
    let learner = Member { id: 4, peer_urls: vec!["http://h:4".to_owned()], is_learner: true, ..Member::default() };
    // The new member already knows the first three members. In a real cluster, it learns them from the log.
    cluster.nodes.insert(4, new_node(4, &[1, 2, 3]));
    let changes = [
        (follower, Change::Add(learner)),
        (leader, Change::Update { id: 4, peer_urls: vec!["http://h:5".to_owned()] }),
        (leader, Change::Promote(4)),
        (follower, Change::Remove(4)),
    ];
    for (member, change) in changes {
        let id = cluster.propose_change(member, &change);
        let bytes = Bytes::from(change.encode(id).encode_to_vec());
        cluster.run_ticks(3);
        assert_eq!(cluster.outcome(id), Some(Ok(DONE)));
        for voter in 1..=3 {
            let node = &cluster.nodes[&voter];
            assert_eq!(node.disk.values().last().unwrap().data.as_ref(), Some(&bytes), "{change:?} at {voter}");
            assert_eq!(node.disk.values().last().unwrap().r#type, Some(1));
        }
        match change {
            Change::Add(_) => assert!(cluster.nodes[&4].core.current_state().is_learner),
            Change::Promote(_) => assert!(!cluster.nodes[&4].core.current_state().is_learner),
            _ => {}
        }
    }
    cluster.assert_agreement();
}

#[test]
fn second_membership_change_is_rejected_at_once() {
    // Reference: semantics.md C-27
    let (mut cluster, leader) = Cluster::with_leader(3);
    let add = |id| Change::Add(Member { id, peer_urls: vec![format!("http://h:{id}")], ..Member::default() });
    let (first, second) = (cluster.propose_change(leader, &add(8)), cluster.propose_change(leader, &add(9)));
    cluster.run_until_idle();
    assert_eq!(cluster.outcome(second), Some(Err(Error::ProposalDropped)));
    cluster.run_ticks(2);
    assert_eq!(cluster.outcome(first), Some(Ok(DONE)));
}

#[test]
fn second_membership_change_through_a_follower_times_out() {
    // Reference: semantics.md C-27. Instead of the second change, the leader adds an empty entry to the log. The entry
    // does not contain the id of the rejected change, so the follower cannot answer the caller, and the call times out.
    let (mut cluster, leader) = Cluster::with_leader(3);
    let follower = find_other_member(&cluster, leader);
    let add = |id| Change::Add(Member { id, peer_urls: vec![format!("http://h:{id}")], ..Member::default() });
    let (first, second) = (cluster.propose_change(leader, &add(8)), cluster.propose_change(follower, &add(9)));
    cluster.run_ticks(60);
    assert_eq!(cluster.outcome(first), Some(Ok(DONE)));
    assert_eq!(cluster.outcome(second), None, "neither success nor timeout yet");
    cluster.run_ticks(15);
    assert_eq!(cluster.outcome(second), Some(Err(Error::Timeout)));
    let changes = |node: &Node| node.disk.values().filter(|e| e.r#type() == raftpb::EntryType::EntryConfChange).count();
    assert!(cluster.nodes.values().all(|node| changes(node) == 1), "no log contains the second change");
    // After the first change has taken effect, another change succeeds.
    let third = cluster.propose_change(follower, &add(9));
    cluster.run_ticks(3);
    assert_eq!(cluster.outcome(third), Some(Ok(DONE)));
}

#[test]
fn leader_that_removes_itself_steps_down() {
    // Reference: semantics.md C-16
    let (mut cluster, leader) = Cluster::with_leader(3);
    let id = cluster.propose_change(leader, &Change::Remove(leader));
    cluster.run_until_idle();
    assert_eq!(cluster.outcome(id), Some(Ok(DONE)));
    assert!(!cluster.nodes[&leader].core.current_state().is_leader);
    cluster.nodes.remove(&leader);
    let next = cluster.wait_for_leader();
    let id = cluster.propose(next, "a");
    cluster.run_ticks(2);
    assert_eq!(cluster.outcome(id), Some(Ok(DONE)));
}

#[test]
fn removed_leader_sends_its_commit_index_until_it_stops() {
    for (members, is_first_message_lost) in [(2, false), (2, true), (3, false), (3, true)] {
        let (mut cluster, leader) = Cluster::with_leader(members);
        cluster.propose_change(leader, &Change::Remove(leader));
        // Runs the cluster until all logs contain the removal, but the other members do not know yet that the removal
        // is committed.
        while cluster.node(leader).core.current_state().is_leader {
            let all: Vec<u64> = cluster.nodes.keys().copied().filter(|id| *id != leader).chain([leader]).collect();
            for id in all {
                std::mem::take(&mut cluster.network).into_iter().for_each(|message| cluster.deliver(message));
                cluster.run_member(id);
            }
        }
        cluster.network.clear();
        if is_first_message_lost {
            cluster.run_member(leader);
            cluster.network.clear();
            cluster.tick();
        }
        cluster.run_until_idle();
        cluster.nodes.remove(&leader);
        let others = cluster.nodes.values().map(|node| node.core.conf_state().voters.len());
        assert!(others.into_iter().all(|voters| voters + 1 == members as usize), "all members know of the removal");
        let next = cluster.wait_for_leader();
        let id = cluster.propose(next, "a");
        cluster.run_ticks(2);
        assert_eq!(cluster.outcome(id), Some(Ok(DONE)), "{members} members");
    }
}

#[test]
fn last_remaining_member_leads_after_its_log_is_durable() {
    let (mut cluster, leader) = Cluster::with_leader(2);
    let last_member = find_other_member(&cluster, leader);
    // `last_member` will be alone after the leader has removed itself. It gets the removal into its log, but does not
    // learn yet that the removal is committed. Then its disk gets stuck, so the next entry does not become durable
    // there.
    cluster.node(leader).is_disk_stuck = true;
    cluster.propose_change(leader, &Change::Remove(leader));
    cluster.run_until_idle();
    cluster.node(last_member).is_disk_stuck = true;
    cluster.propose(leader, "next");
    cluster.run_until_idle();
    cluster.node(leader).is_disk_stuck = false;
    cluster.run_until_idle();
    assert!(!cluster.node(leader).core.current_state().is_leader, "the old leader is removed");
    cluster.run_ticks(40);
    assert!(!cluster.node(last_member).core.current_state().is_leader, "its disk is stuck");

    cluster.node(last_member).is_disk_stuck = false;
    cluster.run_until_idle();
    cluster.run_ticks(2);
    assert!(cluster.node(last_member).core.current_state().is_leader);
    let id = cluster.propose(last_member, "alone");
    cluster.run_until_idle();
    assert!(matches!(cluster.outcome(id), Some(Ok(_))));
    assert!(cluster.nodes[&last_member].applied.values().any(|data| data.windows(4).any(|part| part == b"next")));
}

#[test]
fn follower_far_behind_gets_a_snapshot() {
    // Reference: semantics.md D-26
    let (mut cluster, leader) = Cluster::with_leader(3);
    let follower = find_other_member(&cluster, leader);
    cluster.isolate(follower);
    for i in 0..50 {
        cluster.propose(leader, &format!("k{i}"));
        cluster.run_until_idle();
    }
    let applied = cluster.nodes[&leader].applied_index;
    let record = cluster.node(leader).core.on_store_synced(applied).unwrap();
    cluster.node(leader).core.compact_log(record.index.unwrap());
    cluster.blocked_links.clear();
    cluster.run_ticks(5);
    assert_eq!(cluster.nodes[&follower].applied_index, applied);
    assert!(!cluster.nodes[&follower].disk.contains_key(&10), "the snapshot contains this entry");
    let id = cluster.propose(follower, "after");
    cluster.run_ticks(2);
    assert_eq!(cluster.outcome(id), Some(Ok(DONE)));
    cluster.assert_agreement();
}

#[test]
fn log_is_not_kept_for_removed_members() {
    let (mut cluster, leader) = Cluster::with_leader(3);
    let follower = find_other_member(&cluster, leader);
    cluster.isolate(follower);
    for i in 0..20 {
        cluster.propose(leader, &format!("k{i}"));
        cluster.run_until_idle();
    }
    let applied = cluster.nodes[&leader].applied_index;
    let record = cluster.node(leader).core.on_store_synced(applied).unwrap();
    cluster.node(leader).core.compact_log(record.index());
    cluster.blocked_links.clear();
    cluster.are_snapshots_lost = true;
    cluster.run_ticks(3);
    for i in 0..20 {
        cluster.propose(leader, &format!("l{i}"));
        cluster.run_until_idle();
    }
    let newest = cluster.nodes[&leader].applied_index;
    let truncatable_index = cluster.node(leader).core.on_store_synced(newest).map_or(0, |record| record.index());
    assert!(truncatable_index <= applied, "the log must keep the entries after the snapshot");
    cluster.propose_change(leader, &Change::Remove(follower));
    cluster.run_ticks(3);
    let newest = cluster.nodes[&leader].applied_index;
    let truncatable_index = cluster.node(leader).core.on_store_synced(newest).map_or(0, |record| record.index());
    assert!(truncatable_index > applied, "the log can be truncated only up to {truncatable_index} of {newest}");
}

#[test]
fn leadership_transfer_loses_no_proposal() {
    // Reference: semantics.md M-40, C-44
    let (mut cluster, leader) = Cluster::with_leader(3);
    let follower = find_other_member(&cluster, leader);
    cluster.node(leader).core.transfer_leadership(follower);
    let ids = [cluster.propose(leader, "a"), cluster.propose(follower, "b")];
    cluster.run_until_idle();
    cluster.run_ticks(1);
    assert_eq!(cluster.leader(), Some(follower));
    cluster.run_ticks(2);
    for id in ids {
        assert_eq!(cluster.outcome(id), Some(Ok(DONE)));
    }
}

#[test]
fn heartbeats_continue_despite_stuck_disks_and_full_mailboxes() {
    let (mut cluster, leader) = Cluster::with_leader(3);
    let before = cluster.nodes[&leader].core.current_state();
    for (id, node) in &mut cluster.nodes {
        node.is_disk_stuck = *id != leader;
    }
    cluster.propose(leader, "a");
    cluster.run_ticks(50);
    assert_eq!(cluster.nodes[&leader].core.current_state().term, before.term);
    assert_eq!(cluster.leader(), Some(leader), "the followers' disks are stuck");
    for node in cluster.nodes.values_mut() {
        (node.is_disk_stuck, node.are_mailboxes_full) = (false, true);
    }
    cluster.run_ticks(50);
    assert_eq!(cluster.leader(), Some(leader), "all mailboxes are full");
    for (id, node) in &mut cluster.nodes {
        (node.are_mailboxes_full, node.is_applier_stuck) = (false, *id != leader);
    }
    cluster.propose_change(leader, &Change::Update { id: leader, peer_urls: Vec::new() });
    cluster.run_ticks(50);
    assert_eq!(cluster.leader(), Some(leader), "the followers have not applied a membership change");
    assert!(cluster.nodes.values().all(|node| node.core.current_state().term == before.term));
}

#[test]
fn sole_voter_sends_nothing_before_its_vote_is_durable() {
    // If a sole voter sent messages before its vote is durable, it could crash, lead the same term again, and send
    // different entries to its learner.
    let mut cluster = Cluster::new(1);
    let members = raftpb::ConfState { voters: vec![1], learners: vec![2], ..Default::default() };
    cluster.nodes = [1, 2].map(|id| (id, new_node_with(id, members.clone()))).into();
    cluster.node(1).is_disk_stuck = true;
    cluster.run_ticks(50);
    assert!(cluster.nodes[&1].core.current_state().is_leader);
    assert_eq!(cluster.nodes[&2].core.current_state().term, 0, "the learner must not know the term yet");
    cluster.node(1).is_disk_stuck = false;
    cluster.run_ticks(5);
    assert_eq!(cluster.nodes[&2].applied_index, 1);
    cluster.assert_agreement();
}

#[test]
fn returning_member_causes_no_election() {
    // Reference: semantics.md D-19
    let (mut cluster, leader) = Cluster::with_leader(3);
    let follower = find_other_member(&cluster, leader);
    let term = cluster.nodes[&leader].core.current_state().term;
    cluster.isolate(follower);
    cluster.run_ticks(100);
    cluster.blocked_links.clear();
    cluster.run_ticks(20);
    assert_eq!(cluster.leader(), Some(leader));
    assert_eq!(cluster.nodes[&leader].core.current_state().term, term);
}

#[test]
fn entry_with_the_same_request_id_does_not_answer_a_proposal() {
    let (mut cluster, leader) = Cluster::with_leader(3);
    let follower = find_other_member(&cluster, leader);
    // A clock was set back, so two requests have the same id. The follower's request never reaches the leader.
    cluster.blocked_links.insert((follower, leader));
    let id = cluster.propose(follower, "own");
    cluster.run_until_idle();
    cluster.last_request_id -= 1;
    assert_eq!(cluster.propose(leader, "other"), id);
    cluster.blocked_links.clear();
    cluster.run_ticks(3);
    let node = &cluster.nodes[&follower];
    assert!(node.applied.values().any(|data| data.windows(5).any(|part| part == b"other")));
    assert!(node.acknowledged.is_empty(), "the follower must not take the entry for its own");
}

#[test]
fn entry_of_a_membership_change_is_kept_until_it_takes_effect() {
    let mut cluster = Cluster::new(3);
    for (id, node) in &mut cluster.nodes {
        let mut options = options(*id);
        options.catch_up_entries = 0;
        let conf_state = raftpb::ConfState { voters: vec![1, 2, 3], ..Default::default() };
        node.core = Raft::new(options, Recovered { conf_state, ..Recovered::default() }).unwrap();
    }
    let leader = cluster.wait_for_leader();
    let learner = Member { id: 4, peer_urls: vec!["http://h:4".to_owned()], is_learner: true, ..Member::default() };
    cluster.propose_change(leader, &Change::Add(learner));
    // Runs the cluster like `run_until_idle`, but the leader's applier does not report that it has recorded the
    // membership change.
    let mut dispatched_index = None;
    for _ in 0..10 {
        for id in cluster.nodes.keys().copied().collect::<Vec<_>>() {
            if id != leader {
                cluster.run_member(id);
                continue;
            }
            let node = cluster.node(leader);
            node.core.poll(node.applied_index, MailboxRoom::UNLIMITED, &mut node.output);
            let written: Vec<u64> = node.output.appends.drain(..).map(|append| append.number).collect();
            written.into_iter().for_each(|number| node.core.on_persisted(number, &mut node.output));
            dispatched_index = dispatched_index.or(node.output.committed.drain(..).map(|entry| entry.index).last());
            let messages = std::mem::take(&mut node.output.messages);
            cluster.network.extend(messages);
        }
        let messages = std::mem::take(&mut cluster.network);
        messages.into_iter().for_each(|message| cluster.deliver(message));
    }
    let change_index = dispatched_index.expect("the change was dispatched");
    let node = cluster.node(leader);
    let record = node.core.on_store_synced(change_index);
    assert!(
        record.is_none_or(|record| record.index() < change_index),
        "the checkpoint must not drop the entry of the change"
    );
}
