//! Simulates power losses: truncates the log to its last sync, drops unsynced batches of the store, and restarts the
//! member. No acknowledged write may be lost, and the history must contain every revision once and in order.
//!
//! The test runs the real cores of raft and the applier, and the real log, on a disk that records what was synced.
//! Killing a process cannot test syncs, because the operating system keeps all data that the process has written.
//!
//! Reference: D-1, D-5, D-6, H-2, KV-9
//!
//! Environment variables with their defaults: `POWER_LOSS_ROUNDS` (60), `POWER_LOSS_SEED` (1).

use std::{
    collections::{BTreeMap, VecDeque},
    env,
    path::Path,
    sync::Arc,
    time::{Duration, Instant},
};

use actd_client::pb::etcdserverpb::{Metadata, PutRequest, RangeRequest, RequestHeader};
use actd_kit::{
    actor::Gate,
    disk::{Disk, RealDisk, sim::SyncTrackingDisk},
};
use actd_replica::{
    raft::{self, Append, CommittedEntry, Output, Proposal},
    wal::{Options, Wal},
};
use actd_store::{
    apply::{self, ReplySender, Response, Ticket},
    cluster::{Version, bootstrap::InitialCluster},
    mvcc::{range, replay},
    request::LoggedRequest,
    storage::{MemStorage, Storage},
};
use rand::{RngExt, SeedableRng, rngs::StdRng};

const MEMBER_LIST: &str = "m=http://127.0.0.1:1";

struct Member {
    wal: Wal,
    raft: raft::Core,
    apply: apply::Core,
    output: Output,
    /// Each [`Append`] that raft has requested, but that is not written to the log yet.
    appends: VecDeque<Append>,
    /// The number of the last [`Append`] in the log. `report_persisted` passes this number to raft.
    last_append_number: u64,
    committed: VecDeque<CommittedEntry>,
    /// Proposed puts without a response, in order.
    pending_puts: VecDeque<(String, String)>,
}

/// Everything that survives a power loss: the disk, the store, and what the test expects to find there.
struct World {
    rng: StdRng,
    disk: Arc<SyncTrackingDisk>,
    storage: Arc<MemStorage>,
    acknowledged_values: BTreeMap<String, String>,
    /// Every acknowledged put: revision, key and value.
    history: BTreeMap<i64, (String, String)>,
    /// The values of puts that had no response before a crash, by key. Each put may or may not have been applied.
    unanswered_puts: BTreeMap<String, Vec<String>>,
    last_request_id: u64,
    acknowledged_puts: u64,
}

fn env_number(name: &str, default: u64) -> u64 {
    env::var(name).map_or(default, |text| text.parse().unwrap_or_else(|_| panic!("{name} is not a number")))
}

fn log_options(world: &World, dir: &Path) -> Options {
    let mut options = Options::new(dir.join("wal"));
    options.disk = world.disk.clone();
    // Small segments, so that segments are deleted between the crashes.
    options.segment_bytes = 16 << 10;
    options
}

fn start_member(world: &World, dir: &Path) -> Member {
    let new_cluster =
        InitialCluster::parse(MEMBER_LIST, |url| Ok(url.to_owned())).expect("a cluster").new_cluster("token");
    let id = new_cluster.member_id("m").expect("the member");
    let disk: Arc<dyn Disk> = world.disk.clone();
    if !Wal::exists(&*disk, &dir.join("wal")).expect("the directory can be read") {
        let metadata = Metadata { node_id: Some(id), cluster_id: Some(new_cluster.cluster_id) };
        let wal =
            Wal::create(log_options(world, dir), &metadata, &new_cluster.entries(), Some(&new_cluster.hard_state()));
        wal.expect("a new log").close().expect("the log closes");
    }
    let (wal, found) = Wal::open(log_options(world, dir)).expect("the log opens after power loss");
    let storage: Arc<dyn Storage> = world.storage.clone();
    let settings = apply::Settings {
        member_id: id,
        release: actd_store::cluster::Version::new(3, 7, 1),
        min_lease_ttl: 2,
        max_learners: 1,
        persist_lease_checkpoints: false,
        quota_bytes: None,
    };
    let apply = apply::Core::open(storage, settings).expect("the store opens");
    let last = found.entries.last().and_then(|e| e.index).unwrap_or(0).max(found.snapshot.index.unwrap_or(0));
    assert!(apply.applied_index() <= last, "the store contains an entry that is not in the log");
    let recovered = raft::Recovered {
        last_compacted: (found.snapshot.index.unwrap_or(0), found.snapshot.term.unwrap_or(0)),
        entries: found.entries,
        hard_state: found.hard_state,
        conf_state: apply.members().conf_state(),
        applied: apply.applied_index(),
    };
    let options = raft::Options {
        id,
        election_ticks: 10,
        election_timeout: std::time::Duration::from_secs(1),
        early_elections: true,
        adapts_timeout: true,
        pre_vote: true,
        apply_lag_max: 5_000,
        revoke_lag_max: 5_000,
        catch_up_entries: 10,
        seed: 1,
        catch_up_bytes: 1 << 20,
        backlog_bytes_max: 64 << 20,
    };
    let mut raft = raft::Core::new(options, recovered).expect("raft accepts the log");
    raft.campaign_if_sole_voter();
    Member {
        wal,
        raft,
        apply,
        output: Output::default(),
        appends: VecDeque::new(),
        last_append_number: 0,
        committed: VecDeque::new(),
        pending_puts: VecDeque::new(),
    }
}

impl Member {
    fn poll(&mut self) {
        self.raft.poll(self.apply.applied_index(), actd_replica::raft::InboxRoom::UNLIMITED, &mut self.output);
        self.appends.extend(self.output.appends.drain(..));
        self.committed.extend(self.output.committed.drain(..));
        self.output.messages.clear();
        assert!(self.output.answers.is_empty(), "raft refused a proposal: {:?}", self.output.answers);
    }

    fn propose(&mut self, world: &mut World, gate: &Gate) {
        world.last_request_id += 1;
        let key = format!("k{}", world.rng.random_range(0..8));
        let value = format!("{}-{}", world.last_request_id, "x".repeat(world.rng.random_range(0..600)));
        let put = PutRequest { key: key.clone().into(), value: value.clone().into(), ..Default::default() };
        let header = RequestHeader { id: world.last_request_id, ..Default::default() };
        let logged = LoggedRequest { header, request: put.into(), mark: None };
        let data = logged.encode(Version::own()).into();
        let permit = gate.try_enter(1).expect("the receiver exists");
        let (reply, _) = ReplySender::new(0, permit);
        let deadline = Instant::now() + Duration::from_secs(600);
        self.raft.propose(Proposal {
            data,
            is_conf_change: false,
            id: world.last_request_id,
            required_leader_term: None,
            ticket: Ticket { request: Some(Box::new(logged)), reply, deadline },
        });
        self.pending_puts.push_back((key, value));
        self.poll();
    }

    /// Writes up to `count_max` of the waiting `appends` to the log, with one sync.
    fn write(&mut self, count_max: usize) {
        let mut entries = Vec::new();
        let (mut hard_state, mut sync) = (None, false);
        for append in self.appends.drain(..count_max.min(self.appends.len())) {
            entries.extend(append.entries);
            hard_state = append.hard_state.or(hard_state);
            sync |= append.must_sync;
            self.last_append_number = append.number;
        }
        self.wal.append(&entries, hard_state.as_ref(), sync).expect("the log can be written");
    }

    fn report_persisted(&mut self) {
        self.raft.on_persisted(self.last_append_number, &mut self.output);
        self.poll();
    }

    /// Applies up to `count_max` committed entries as one batch and processes the responses.
    fn apply(&mut self, world: &mut World, count_max: usize) {
        for entry in self.committed.drain(..count_max.min(self.committed.len())) {
            self.apply.apply(entry);
        }
        let Some(effects) = self.apply.commit().expect("the store can be written") else { return };
        for (_, outcome) in &effects.answers {
            let Ok(Response::Put(put)) = outcome else { panic!("a put failed: {outcome:?}") };
            let (key, value) = self.pending_puts.pop_front().expect("a response for each put, in order");
            world.unanswered_puts.remove(&key);
            let revision = put.header.as_ref().expect("the response has a header").revision;
            world.acknowledged_values.insert(key.clone(), value.clone());
            world.history.insert(revision, (key, value));
            world.acknowledged_puts += 1;
        }
        if let Some(changed) = effects.conf_changed {
            self.raft.on_conf_changed(changed, &mut self.output);
            self.poll();
        }
    }

    fn checkpoint(&mut self, world: &World) {
        let synced = self.apply.applied_index();
        world.storage.sync().expect("the store can be synced");
        if let Some(record) = self.raft.on_store_synced(synced) {
            let index = record.index.expect("the record has an index");
            self.wal.append_snapshot(&record).expect("the record can be written");
            self.wal.purge(index, 1).expect("old segments can be deleted");
            self.raft.compact_log(index);
        }
    }

    /// Writes and applies everything that is pending.
    fn finish_pending(&mut self, world: &mut World) {
        self.poll();
        while !self.appends.is_empty() || !self.committed.is_empty() {
            self.write(usize::MAX);
            self.report_persisted();
            self.apply(world, usize::MAX);
        }
    }
}

fn check_store(world: &World, member: &Member) {
    // Reference: semantics.md KV-9
    let view = member.apply.view();
    for (key, value) in &world.acknowledged_values {
        let request = RangeRequest { key: key.clone().into(), ..Default::default() };
        let found = range::range(&view.kv, &*world.storage, &request).expect("the read succeeds").kvs;
        let now = found.first().map(|kv| kv.decode_record().expect("a record").value);
        let now = now.map(|v| String::from_utf8(v.to_vec()).expect("the text is UTF-8")).unwrap_or_default();
        let is_unanswered = world.unanswered_puts.get(key).is_some_and(|values| values.contains(&now));
        assert!(now == *value || is_unanswered, "{key}: {value:.12} was acknowledged, but found {now:.12}");
    }
    // Reads the whole history in the same way as for a watcher.
    let no_limit = replay::ReplayLimit { changes: usize::MAX, bytes: usize::MAX };
    let found = replay::scan(&view.kv, &*world.storage, 1, no_limit).expect("read the history");
    let revisions: Vec<i64> = found.changes.iter().map(|change| change.revision.main).collect();
    assert_eq!(revisions, (2..=view.kv.revision).collect::<Vec<_>>(), "a revision is missing or repeated");
    for (revision, (key, value)) in &world.history {
        let change = usize::try_from(revision - 2).ok().and_then(|index| found.changes.get(index));
        let change =
            change.unwrap_or_else(|| panic!("{key} was acknowledged at {revision}, but is not in the history"));
        let record = change.kv.decode_record().expect("a record");
        let is_same = (&record.key[..], &record.value[..]) == (key.as_bytes(), value.as_bytes());
        assert!(is_same, "{key} = {value:.12} was acknowledged at {revision}, but found {record:?}");
    }
}

#[test]
fn acknowledged_writes_survive_power_losses() {
    let rounds = env_number("POWER_LOSS_ROUNDS", 60);
    let seed = env_number("POWER_LOSS_SEED", 1);
    println!("seed {seed}");
    let dir = tempfile::tempdir().expect("create a directory");
    let gate = Gate::new("proposals", 100_000, 1 << 30);
    let mut world = World {
        rng: StdRng::seed_from_u64(seed),
        disk: Arc::new(SyncTrackingDisk::new(Arc::new(RealDisk))),
        storage: Arc::new(MemStorage::new()),
        acknowledged_values: BTreeMap::new(),
        history: BTreeMap::new(),
        unanswered_puts: BTreeMap::new(),
        last_request_id: 0,
        acknowledged_puts: 0,
    };
    let mut lost_bytes = 0;
    for _ in 0..rounds {
        let mut member = start_member(&world, dir.path());
        member.finish_pending(&mut world);
        check_store(&world, &member);
        // Runs the steps of a write separately and in random order, so that a crash can happen between any two steps.
        for _ in 0..world.rng.random_range(20..200) {
            let batch_size = world.rng.random_range(1..6);
            match world.rng.random_range(0..12) {
                0..6 => member.propose(&mut world, &gate),
                6 | 7 => member.write(batch_size),
                8 => member.report_persisted(),
                9 | 10 => member.apply(&mut world, batch_size),
                _ if world.rng.random_bool(0.3) => member.checkpoint(&world),
                _ => {}
            }
        }
        for (key, value) in member.pending_puts.drain(..) {
            world.unanswered_puts.entry(key).or_default().push(value);
        }
        drop(member);
        world.disk.truncate_to_synced().expect("the files are truncated");
        lost_bytes += world.storage.unwritten_bytes();
        world.storage.crash(true);
    }
    println!("{rounds} power losses, {} acknowledged, {lost_bytes} bytes of the store lost", world.acknowledged_puts);
    assert!(world.acknowledged_puts > rounds * 5 && lost_bytes > 0, "the test did too little");
}
