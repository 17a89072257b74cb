//! Runs the core with a store in memory. Each effect takes as long as the test wants.

use std::sync::mpsc;

use actd_kit::actor::{
    Actor, Turn,
    turn::{Event, Request},
};

use super::{core::Effect, *};
use crate::{
    cluster, mvcc,
    storage::{
        Error, MemStorage, WriteBatch,
        tests::{delete_rows, put_rows},
    },
};

const SECOND: Duration = Duration::from_secs(1);
const MIB: u64 = 1 << 20;

struct Member {
    core: StoreWriterCore,
    store: Arc<CurrentStore<MemStorage>>,
    view: ViewCell,
    log_bytes: Arc<AtomicU64>,
    durable_commit: Arc<AtomicU64>,
    status: Arc<Status>,
    notices: mpsc::Receiver<StoreNotice>,
    now: Instant,
    next_tick: Instant,
    running: Vec<Effect>,
    /// The effects that have begun, except searches for work that have found none.
    log: Vec<String>,
    last_row: i64,
}

impl Member {
    /// Starts a member, and lets it write its first checkpoint.
    fn new() -> Self {
        Self::with_log_up_to(0)
    }

    fn with_log_up_to(replay_end: u64) -> Self {
        let store = Arc::new(CurrentStore::new(MemStorage::new()));
        let view = ViewCell::new(View::empty());
        let (log_bytes, status) = (Arc::<AtomicU64>::default(), Arc::<Status>::default());
        let (notice_tx, notices) = mpsc::channel();
        let durable_commit = Arc::new(AtomicU64::new(u64::MAX));
        let durable = durable_commit.clone();
        let wiring = Wiring {
            durable_commit: Box::new(move || durable.load(Relaxed)),
            view: view.clone(),
            notify_raft: Box::new(move |notice| notice_tx.send(notice).unwrap()),
            snapshot_count: 10_000,
            snapshot_index: 0,
            replay_end,
            truncation_bytes: None,
            log_bytes: log_bytes.clone(),
            is_space_short: Box::new(|| false),
        };
        let current = store.clone();
        let core = StoreWriterCore::new(
            wiring,
            Box::new(move || current.load() as Arc<dyn Storage>),
            status.clone(),
            actd_kit::actor::Knob::all_of("store_writer").remove(0),
        );
        let (now, running, log) = (Instant::now(), Vec::new(), Vec::new());
        let mut member = Self {
            core,
            store,
            view,
            log_bytes,
            durable_commit,
            status,
            notices,
            now,
            next_tick: now,
            running,
            log,
            last_row: 0,
        };
        member.turn(StoreWriterCore::on_start);
        assert_eq!(member.run_for(5), ["checkpoint"]);
        member.take_notices();
        member
    }

    fn turn(&mut self, handle: impl FnOnce(&mut StoreWriterCore, &mut Turn<StoreWriterCore>)) {
        let mut turn = Turn::new(self.now);
        handle(&mut self.core, &mut turn);
        self.core.on_turn_end(&mut turn);
        for request in turn.requests {
            match request {
                Request::Wait(Event::Tick(period), _) => self.next_tick = self.now + period,
                Request::Wait(..) => panic!("only ticks are expected"),
                Request::Effect { effect, .. } => {
                    self.log.extend(describe(&effect));
                    self.running.push(effect);
                }
            }
        }
        let writes = |effect: &&Effect| !matches!(effect, Effect::ReadRewrite { .. } | Effect::SaveIndex(_));
        assert!(self.running.iter().filter(writes).count() <= 1, "two steps write at the same time");
    }

    fn send(&mut self, message: Message) {
        self.turn(|core, turn| core.on_message(message, turn));
    }

    fn control(&mut self, message: Control) {
        self.turn(|core, turn| _ = core.on_control(message, turn));
    }

    /// Carries out the oldest effect.
    fn finish_effect(&mut self) {
        let store = self.store.load();
        let result = match self.running.remove(0) {
            Effect::BeginCheckpoint => Message::CheckpointFixed(store.begin_checkpoint()),
            Effect::FinishCheckpoint(_) => Message::CheckpointEnded(store.finish_checkpoint()),
            Effect::SyncApplied(index) => Message::SyncEnded(store.sync_applied(index)),
            Effect::ReadRewrite { plan, .. } => Message::RewriteRead(plan.read(|| ())),
            Effect::WriteRewrite(step) => Message::RewritePlanned(step.run(&store)),
            Effect::SaveIndex(_) => Message::IndexSaved(Ok(100 * MIB)),
        };
        self.send(result);
    }

    fn tick(&mut self) {
        self.now = self.next_tick;
        self.send(Message::Tick);
    }

    /// Lets time pass, on a fast disk. Returns the effects since the last call.
    fn run_for(&mut self, seconds: u32) -> Vec<String> {
        let end = self.now + seconds * SECOND;
        loop {
            while !self.running.is_empty() {
                self.finish_effect();
            }
            if self.next_tick > end {
                return std::mem::take(&mut self.log);
            }
            self.tick();
        }
    }

    fn change_view(&self, change: impl FnOnce(&mut View)) {
        let mut view = View::clone(&self.view.load());
        change(&mut view);
        self.view.publish(Arc::new(view));
    }

    fn change_keys(&self, change: impl FnOnce(&mut mvcc::View)) {
        self.change_view(|view| change(Arc::make_mut(&mut view.kv)));
    }

    /// Applies one entry with `count` rows. A piece has 2 KiB, so an empty row is a small change, and 30 fill a piece.
    fn write(&mut self, count: i64, value_bytes: usize) {
        put_rows(&*self.store, self.last_row + 1..=self.last_row + count, value_bytes);
        self.last_row += count;
        self.change_view(|view| view.applied_index += 1);
        self.change_keys(|kv| kv.revision += 1);
    }

    /// Applies a compaction at the newest revision, and begins its clean-up.
    fn compact(&mut self) {
        self.change_keys(|kv| {
            kv.revision += 1;
            kv.compact_revision = kv.revision;
            kv.is_cleaning = true;
        });
        self.control(Control::BeforeCleanUp(self.view.load_full()));
        self.change_keys(|kv| kv.cleaned_revision = None);
    }

    fn finish_clean_up(&self) {
        self.change_keys(|kv| {
            kv.is_cleaning = false;
            kv.cleaned_revision = Some(kv.compact_revision);
        });
    }

    fn take_notices(&self) -> Vec<StoreNotice> {
        self.notices.try_iter().collect()
    }
}

fn describe(effect: &Effect) -> Option<String> {
    match effect {
        Effect::BeginCheckpoint => Some("checkpoint".into()),
        Effect::FinishCheckpoint(_) => None,
        Effect::SyncApplied(_) => Some("sync".into()),
        Effect::ReadRewrite { .. } => Some("read".into()),
        Effect::WriteRewrite(step) => step.rewrite.is_some().then(|| "rewrite".into()),
        Effect::SaveIndex(view) => Some(format!("index {}", view.kv.revision)),
    }
}

fn count(log: &[String], prefix: &str) -> usize {
    log.iter().filter(|effect| effect.starts_with(prefix)).count()
}

/// A member whose pieces are large, so that a row is a small change.
fn member_with_large_pieces() -> Member {
    let mut member = Member::new();
    member.store.replace(Arc::new(MemStorage::with_piece_bytes(8 * MIB)));
    member.run_for(1);
    member
}

#[test]
fn entries_that_a_start_replays_do_not_wait_although_the_first_checkpoint_lacks_them() {
    let mut member = Member::with_log_up_to(2);
    member.store.replace(Arc::new(MemStorage::with_piece_bytes(8 * MIB)));
    member.run_for(1);
    for checkpoints in [0, 1, 0] {
        member.write(1, 0);
        assert_eq!(count(&member.run_for(5), "checkpoint"), checkpoints);
    }
}

#[test]
fn few_changes_wait_for_an_hour() {
    let mut member = member_with_large_pieces();
    let mut log = Vec::new();
    for _ in 0..700 {
        member.write(1, 100);
        member.log_bytes.fetch_add(200, Relaxed);
        log.extend(member.run_for(5));
    }
    assert_eq!((count(&log, "checkpoint"), count(&log, "sync")), (0, 700));
    assert_eq!(member.run_for(100), ["checkpoint"]);
    assert_eq!(member.run_for(4_000), [""; 0]);
}

#[test]
fn a_sole_member_writes_few_changes_within_five_minutes() {
    for (member_count, checkpoints) in [(1, 1), (2, 0)] {
        let mut member = member_with_large_pieces();
        let mut view = View::clone(&member.view.load());
        for id in 1..=member_count {
            let added = cluster::Member { id, peer_urls: vec![format!("http://m{id}")], ..Default::default() };
            view.members.apply(cluster::Change::Add(added), 1, &mut WriteBatch::default()).unwrap();
        }
        member.view.publish(Arc::new(view));
        member.write(1, 100);
        assert_eq!(count(&member.run_for(200), "checkpoint"), 0);
        assert_eq!(count(&member.run_for(90), "checkpoint"), checkpoints);
    }
}

#[test]
fn some_small_changes_wait_only_for_half_a_minute() {
    let causes: [fn(&mut Member); 4] = [
        |member| member.change_view(|view| view.last_unmarked_index = view.applied_index),
        |member| member.change_keys(|kv| kv.cleaned_revision = Some(1)),
        |member| member.change_view(|view| view.applied_index += 10_000),
        |member| _ = member.log_bytes.fetch_add(2 * MIB, Relaxed),
    ];
    for (number, cause) in causes.into_iter().enumerate() {
        let mut member = member_with_large_pieces();
        member.write(1, 100);
        cause(&mut member);
        assert_eq!(member.run_for(20), ["sync"], "cause {number}");
        assert_eq!(member.run_for(10), ["checkpoint"], "cause {number}");
        member.write(1, 100);
        assert_eq!(member.run_for(100), ["sync"], "cause {number}");
    }
}

#[test]
fn many_changes_wait_until_writes_pause() {
    let mut member = member_with_large_pieces();
    for _ in 0..10 {
        member.write(1, 500_000);
        assert_eq!(count(&member.run_for(1), "checkpoint"), 0);
    }
    assert_eq!(count(&member.run_for(3), "checkpoint"), 1);
    assert_eq!(member.take_notices(), [StoreNotice::Idle(10)]);
}

#[test]
fn a_long_log_is_truncated_at_the_index_from_before_the_checkpoint() {
    let mut member = member_with_large_pieces();
    member.write(1, 100);
    member.log_bytes.fetch_add(65 * MIB, Relaxed);
    member.tick();
    member.write(1, 100);
    assert_eq!(member.run_for(0), ["checkpoint"]);
    assert_eq!(member.take_notices(), [StoreNotice::Synced(1)]);
}

#[test]
fn checkpoints_and_rewrites_take_turns() {
    let mut member = Member::new();
    member.write(1_000, 83);
    member.run_for(5);
    delete_rows(&*member.store, (1..=1_000).step_by(2), 83);
    member.send(Message::Defragment);
    for _ in 0..60 {
        // A checkpoint is always due.
        member.write(30, 83);
        member.finish_effect();
    }
    member.log.retain(|effect| effect != "read");
    assert!(count(&member.log, "rewrite") >= 8, "{:?}", member.log);
    assert!(!member.log.windows(2).any(|pair| pair == ["rewrite", "rewrite"]), "{:?}", member.log);
}

#[test]
fn a_defragmentation_begins_after_a_checkpoint_and_frees_a_single_row() {
    let mut member = Member::new();
    member.write(100, 83);
    member.run_for(5);
    delete_rows(&*member.store, 1..=1, 83);
    assert_eq!(member.run_for(5), ["checkpoint"]);
    delete_rows(&*member.store, 2..=2, 83);
    member.send(Message::Defragment);
    assert_eq!(member.run_for(0), ["checkpoint", "read", "rewrite"]);
    assert_eq!(member.store.load().dead_bytes(), 0);
}

#[test]
fn endless_compactions_delay_rewrites_only_until_a_deadline() {
    let mut member = Member::new();
    member.write(100, 83);
    member.run_for(5);
    member.compact();
    delete_rows(&*member.store, (1..=100).step_by(2), 83);
    assert_eq!(count(&member.run_for(rewrites::CLEAN_UP_WAIT_MAX.as_secs() as u32 - 5), "rewrite"), 0);
    assert_ne!(count(&member.run_for(10), "rewrite"), 0);
}

#[test]
fn failed_rewrites_back_off_and_are_reported_until_all_are_done() {
    let mut member = Member::new();
    member.write(100, 83);
    member.run_for(5);
    delete_rows(&*member.store, (1..=100).step_by(2), 83);
    member.store.checkpoint().unwrap();
    member.store.load().with_faults(|faults| faults.free_bytes = Some(0));
    // After 2, 4, 8, 16 and 16 s.
    assert_eq!(count(&member.run_for(50), "rewrite"), 6);
    assert!(member.status.rewrite_failure.load().is_some());
    member.store.load().with_faults(|faults| faults.free_bytes = None);
    member.run_for(16);
    assert_eq!((member.store.load().dead_bytes(), member.status.rewrite_failure.load_full()), (0, None));
}

#[test]
fn a_checkpoint_without_room_is_tried_once_for_each_tick() {
    let mut member = Member::new();
    member.store.load().with_faults(|faults| faults.free_bytes = Some(0));
    member.write(100, 83);
    assert_eq!(count(&member.run_for(5), "checkpoint"), 5);
    member.store.load().with_faults(|faults| faults.free_bytes = None);
    assert_eq!(member.run_for(5), ["checkpoint"]);
}

#[test]
#[should_panic(expected = "cannot sync the store")]
fn a_failed_checkpoint_ends_the_process() {
    let mut member = Member::new();
    member.store.load().with_faults(|faults| faults.writes_left = Some(0));
    member.write(100, 83);
    member.run_for(1);
}

/// A member whose index of 100 MiB is saved.
fn large_member() -> Member {
    let mut member = Member::new();
    member.change_keys(|kv| kv.sizes.in_use = 1_000 * MIB);
    assert_eq!(member.run_for(5), ["checkpoint", "index 1"]);
    member
}

#[test]
fn after_a_start_the_index_is_saved_when_the_replay_ends_or_pauses() {
    for replay_end in [3, 100] {
        let mut member = Member::with_log_up_to(replay_end);
        member.change_keys(|kv| kv.sizes.in_use = 1_000 * MIB);
        for _ in 0..3 {
            member.write(1, 0);
            member.tick();
        }
        let mut saves = member.run_for(5);
        saves.retain(|effect| effect.starts_with("index"));
        assert_eq!(saves, ["index 4"], "the log ends at {replay_end}");
    }
}

#[test]
fn the_index_is_saved_again_when_it_lacks_many_rows() {
    let mut member = large_member();
    let mut saves_after = |seconds, mib_per_second| {
        let saves = (0..seconds).map(|_| {
            member.change_keys(|kv| kv.sizes.in_use += mib_per_second * MIB);
            count(&member.run_for(1), "index")
        });
        saves.sum::<usize>()
    };
    assert_eq!([saves_after(5, 10), saves_after(5, 0)], [0, 0], "a twentieth");
    assert_eq!([saves_after(5, 10), saves_after(5, 0)], [0, 1], "a tenth, and then a pause");
    assert_eq!([saves_after(25, 10), saves_after(1, 10)], [0, 1], "256 MiB without a pause");
}

#[test]
fn after_a_compaction_the_index_is_saved_before_the_clean_up_ends() {
    let mut member = large_member();
    member.compact();
    assert_eq!(member.run_for(60), ["checkpoint", "index 2"]);
    member.finish_clean_up();
    assert_eq!(member.run_for(60), [""; 0], "it is still usable");
    member.change_keys(|kv| kv.sizes.in_use = 400 * MIB);
    assert_eq!(member.run_for(60), ["checkpoint", "index 2"], "most of its rows are obsolete");
}

#[test]
fn frequent_compactions_save_the_index_in_proportion_to_the_load() {
    for (log_mib_per_second, expected) in [(0, 3..=5), (1, 6..=8), (10, 33..=35)] {
        let mut member = large_member();
        let mut saves = 0;
        for _ in 0..600 {
            member.log_bytes.fetch_add(log_mib_per_second * MIB, Relaxed);
            member.compact();
            member.finish_clean_up();
            saves += count(&member.run_for(1), "index");
        }
        assert!(expected.contains(&saves), "{saves} saves with {log_mib_per_second} MiB/s");
    }
}

#[test]
fn a_store_from_the_leader_gets_an_index_but_not_that_of_the_old_store() {
    let mut member = large_member();
    member.compact();
    member.store.replace(Arc::new(MemStorage::new()));
    member.finish_clean_up();
    member.change_keys(|kv| kv.revision = 50);
    assert_eq!(member.run_for(5), ["checkpoint", "checkpoint", "index 50"]);
}

#[test]
fn a_stop_waits_for_its_checkpoint_and_index() {
    for fails in [false, true] {
        let mut member = member_with_large_pieces();
        member.write(1, 100);
        let (signal, stopped) = flume::bounded(0);
        member.control(Control::Stop(signal));
        assert!(!stopped.is_disconnected());
        if fails {
            member.running.clear();
            member.send(Message::CheckpointEnded(Err(Error::Fatal("the disk is broken".into()))));
            assert_eq!(member.log, ["checkpoint"]);
        } else {
            member.finish_effect();
            member.finish_effect();
            assert!(!stopped.is_disconnected());
            member.finish_effect();
            assert_eq!(member.log, ["checkpoint", "index 2"]);
        }
        assert!(stopped.is_disconnected() && member.running.is_empty());
    }
}

#[test]
fn no_file_is_ahead_of_the_log() {
    let mut member = member_with_large_pieces();
    let store = member.store.load();
    member.durable_commit.store(1, Relaxed);
    (0..3).for_each(|_| member.write(1, 100));
    assert_eq!((member.run_for(5), store.last_applied()), (vec!["sync".to_owned()], 1));

    // The applier commits another entry after the core has read the view.
    member.send(Message::Defragment);
    store.commit(WriteBatch { applied_index: 4, ..WriteBatch::default() }).unwrap();
    member.durable_commit.store(3, Relaxed);
    assert_eq!((member.run_for(5), store.disk_bytes()), (vec!["checkpoint".to_owned()], 0));

    // Later entries are not part of the checkpoint, so it does not wait for them.
    store.commit(WriteBatch { applied_index: 5, ..WriteBatch::default() }).unwrap();
    member.durable_commit.store(4, Relaxed);
    member.run_for(1);
    assert_ne!(store.disk_bytes(), 0);
}
