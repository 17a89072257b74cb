//! What users wait for after the last fault: calls end and succeed, leases end, watchers catch up, and disk and memory
//! return.

use std::{
    cell::Cell,
    fs,
    path::{Path, PathBuf},
    rc::Rc,
    time::Duration,
};

use actd_client::pb::etcdserverpb::{
    AlarmRequest, CompactionRequest, DeleteRangeRequest, LeaseGrantRequest, LeaseRevokeRequest, PutRequest,
    RangeRequest,
};
use actd_kit::{actor::tuning::ActorState, sim::count_branch};
use actd_store::{
    mvcc::view::Sizes,
    request::Request,
    storage::{Backlog, Bucket, Storage},
};
use futures_util::FutureExt;

use crate::{
    admin::request,
    clients::{LONG_TIMEOUT, clients, sleep},
    delays::delays,
    faults::set_hub,
    leases::{TTL_MAX, renew},
    log::note,
    machine::Machine,
    mix::Focus,
    network::network,
    requests::{read, write},
    system_calls::now,
    users::User,
    world::{TICK, World, ms, secs},
};

/// The longest time to live, the extension by a new leader, the time after which a lost revocation is repeated, and a
/// reserve.
const LEASE_EXPIRY_TIME: Duration = secs(TTL_MAX as u64 + 2 + 7 + 1);
/// The longest time between two checkpoints, and the time for the rewrites.
const SPACE_RETURN_TIME: Duration = secs(45);
/// A member keeps an incomplete snapshot this long, because its sender may continue.
const RESUME_TIME: Duration = secs(120);

async fn must_write(machine: usize, sent: impl Into<Request>) {
    let sent = sent.into();
    let outcome = write(machine, &User::ROOT, LONG_TIMEOUT, sent.clone()).await;
    assert!(matches!(outcome, Some(Ok(_))), "{sent:?} fails at m{machine} although there are no faults: {outcome:?}");
}

fn put(key: &'static str) -> PutRequest {
    PutRequest { key: key.into(), ..Default::default() }
}

impl World {
    /// Must be called after the last fault.
    pub fn end_clients(&mut self) {
        note("the clients end".to_owned());
        delays().settings = Default::default();
        clients().is_ending = true;
        assert!(
            self.run_until(secs(90), |_| clients().have_ended()),
            "a call does not end, or a client waits for a lock for ever"
        );
        // The backlog of a slow link outlasts its fault, and can make a restarted member exit as a copy.
        self.run_until(secs(60), |world| {
            !world.machines.iter().any(|machine| network().delivers_data_from_before(machine.id))
        });
        self.expect_health();
        (self.tick, self.ticks_per_write) = (TICK, u32::MAX);
        let has_no_leases = |_: &Self| clients().checker.model.leases.is_empty();
        assert!(
            self.run_until(LEASE_EXPIRY_TIME, has_no_leases),
            "some leases do not end: {:?}",
            clients().checker.model.leases
        );
        if clients().had_budget {
            let has_limits = |machine: &Machine| {
                machine.node().is_some_and(|node| {
                    let is_stored =
                        node.local.accounts().budgets.limits().rows().iter().any(|row| row.record.is_some());
                    is_stored || !node.local.view().load().limits.records.is_empty()
                })
            };
            let have_ended = |world: &Self| !world.serving_voters().iter().any(|m| has_limits(&world.machines[*m]));
            assert!(self.run_until(self.mix.fault_length_max + secs(5), have_ended), "a limit outlasts its --for");
        }
        self.check_every_voter_serves();
        self.check_watchers_catch_up();
        self.check_space_returns();
        if self.mix.focus == Focus::Compaction || self.chance(20) {
            note("all machines lose power".to_owned());
            self.find(|machine| machine.is_enabled).into_iter().for_each(|machine| self.crash(machine, true, now()));
            (self.tick, self.ticks_per_write) = (TICK, 12);
            self.expect_health();
        }
        for own in self.machines.iter().filter(|machine| machine.id.site == 0) {
            if let Some(node) = own.node() {
                clients().checker.check_rows(own.id.machine, &node.local.view().load(), &**node.local.storage());
            }
        }
    }

    fn run_client(&mut self, client: impl Future<Output = ()> + 'static) {
        let has_ended = Rc::new(Cell::new(false));
        let own = has_ended.clone();
        clients().start(client.map(move |()| own.set(true)));
        assert!(self.run_until(secs(600), |_| has_ended.get()));
    }

    fn serving_voters(&self) -> Vec<usize> {
        self.find(|machine| machine.node().is_some_and(|node| !node.local.raft_status().read().is_learner))
    }

    fn check_every_voter_serves(&mut self) {
        let voters = self.serving_voters();
        self.run_client(async move {
            for (machine, next) in voters.iter().copied().zip(voters.iter().copied().cycle().skip(1)) {
                let id = clients().leases.new_id();
                must_write(machine, put("k00")).await;
                let all = RangeRequest { key: "\0".into(), range_end: "\0".into(), ..Default::default() };
                assert!(
                    read(machine, &User::ROOT, LONG_TIMEOUT, all).await.is_some(),
                    "a read fails although there are no faults"
                );
                must_write(machine, LeaseGrantRequest { id, ttl: TTL_MAX }).await;
                assert_eq!(
                    renew(next, &User::ROOT, LONG_TIMEOUT, id).await,
                    Some(true),
                    "a renewal fails although there are no faults"
                );
                must_write(next, LeaseRevokeRequest { id }).await;
                // A slow turn of the WAL writer can outlast its fault. Only the health check notices that.
                let delayed_until = delays().log_delayed_until;
                sleep(delayed_until.saturating_sub(now())).await;
                let health = request(machine, "GET /health", "").await;
                assert_eq!(
                    health.as_ref().map(|(status, _)| *status),
                    Some(200),
                    "m{machine} is not healthy: {health:?}"
                );
            }
        });
    }

    fn check_watchers_catch_up(&mut self) {
        let watchers = clients().watchers.clone();
        let what_is_missing = || watchers.iter().find_map(|watcher| watcher.borrow().missing(&clients().checker.model));
        self.run_until(secs(40), |_| what_is_missing().is_none());
        assert_eq!(what_is_missing(), None, "a watcher does not catch up");
        if watchers.is_empty() {
            return;
        }
        // The last changes must arrive although they overflow the mailbox of a hub, and although no request follows.
        let machine = self.serving_voters()[0];
        self.machines.iter().for_each(|machine| set_hub(machine, ActorState::Paused));
        self.run_client(async move {
            for key in ["k00", "k00", "k01/a"] {
                must_write(machine, put(key)).await;
            }
        });
        self.machines.iter().for_each(|machine| set_hub(machine, ActorState::Running));
        watchers.iter().for_each(|watcher| watcher.borrow_mut().reset_progress_reports());
        self.run_for(secs(3));
        assert_eq!(what_is_missing(), None, "a watcher does not get the last events");
        if self.flags.get("watch-progress-notify-interval").is_some_and(|interval| interval != "10m") {
            watchers.iter().for_each(|watcher| watcher.borrow().check_progress_reports(&clients().checker.model));
        }
    }

    fn check_space_returns(&mut self) {
        let machine = self.serving_voters()[0];
        self.run_client(async move {
            // The newest revision is then a deletion, of which a compaction leaves the least.
            must_write(machine, put("k00")).await;
            must_write(machine, DeleteRangeRequest { key: "k00".into(), ..Default::default() }).await;
            let revision = clients().checker.model.revision;
            must_write(machine, CompactionRequest { revision, physical: false }).await;
        });
        self.tick = 5 * TICK;
        let kept =
            |world: &Self| world.machines.iter().filter(|machine| machine.id.site == 0).find_map(space_that_is_kept);
        let is_cleaning =
            |machine: &Machine| machine.node().is_some_and(|node| node.local.view().load().kv.is_cleaning);
        // With the smallest batches and pauses between them, this takes minutes.
        assert!(
            self.run_until(secs(600), |world| !world.machines.iter().any(is_cleaning)),
            "a compaction does not end"
        );
        let is_incomplete = |store: &PathBuf| store.extension().is_some_and(|extension| extension == "new");
        let receives = |machine: &Machine| list(&machine.disk.dir.join("member/store")).iter().any(is_incomplete);
        self.run_until(RESUME_TIME, |world| !world.machines.iter().any(|own| own.node().is_some() && receives(own)));
        let end = now() + SPACE_RETURN_TIME;
        while let Some(kept) = kept(self) {
            assert!(now() < end, "disk or memory do not return after a compaction: {kept}");
            self.run_for(ms(700));
        }
        // A member holds a permit for its own read once a second, and that of a lost proposal until 3 s after its
        // timeout.
        for machine in self.find(|machine| machine.node().is_some()) {
            let timeout = self.machines[machine].node().map_or(secs(0), |node| node.local.settings().request_timeout);
            self.run_until(timeout + secs(4), |world| busy_gate(&world.machines[machine]).is_none());
            assert_eq!(busy_gate(&self.machines[machine]), None, "m{machine} keeps permits of a gate");
        }
        // Only a checkpoint truncates the log, and not for 30 s after a snapshot was sent.
        let is_one = |flag: &&str| self.flags.get(flag).is_some_and(|count| count == "1");
        let (truncates_log, end) =
            (["snapshot-count", "snapshot-catchup-entries"].iter().all(is_one), now() + SPACE_RETURN_TIME);
        while truncates_log && self.machines.iter().any(|machine| list(&machine.disk.dir.join("member/wal")).len() > 8)
        {
            assert!(now() < end, "the log is not truncated");
            self.run_client(must_write(machine, AlarmRequest::default()));
            self.run_for(ms(700));
        }
        count_branch("disk and memory return");
    }
}

/// Returns what a member keeps although an idle, compacted store does not need it.
fn space_that_is_kept(machine: &Machine) -> Option<String> {
    let node = machine.node()?;
    let (view, store, dir) = (node.local.view().load(), node.local.storage().load(), machine.disk.dir.join("member"));
    // A few changes may wait for an hour.
    let is_idle = !view.kv.is_cleaning && store.backlog() <= Backlog::Small;
    if !is_idle {
        return Some(format!(
            "m{}: {} bytes of changes in memory, or obsolete rows",
            machine.id.machine,
            store.unwritten_bytes()
        ));
    }
    let (model, mut rows, mut row_bytes) = (&clients().checker.model, 0, Sizes::EMPTY.total);
    let mut count = |key: &[u8], value: bytes::Bytes| {
        (rows, row_bytes) = (rows + 1, row_bytes + (key.len() + value.len()) as u64 + Sizes::ROW_OVERHEAD);
        true
    };
    store.scan(Bucket::Key, &[], &[], &mut count).unwrap();
    let (live_rows, stores) = (model.rows_after_compaction(), list(&dir.join("store")));
    let table_bytes = table_bytes(&dir.join("store"));
    let kept = [
        (rows > live_rows).then(|| format!("{rows} rows instead of {live_rows}")),
        (row_bytes != view.kv.sizes.total).then(|| format!("a size of {} for {row_bytes} bytes", view.kv.sizes.total)),
        (table_bytes > 2 * row_bytes + (64 << 10))
            .then(|| format!("{table_bytes} bytes of tables for {row_bytes} bytes")),
        (store.dead_bytes() * 8 > store.disk_bytes()).then(|| format!("{} dead bytes", store.dead_bytes())),
        (stores.iter().filter(|path| path.is_dir()).count() > 1).then(|| format!("the stores {stores:?}")),
    ];
    kept.into_iter().flatten().next().map(|text| format!("m{}: {text}", machine.id.machine))
}

fn busy_gate(machine: &Machine) -> Option<String> {
    let busy = machine.node()?.registry.gates().into_iter().filter(|gate| gate.slot_usage().used > 0);
    busy.map(|gate| gate.name().to_string()).find(|name| !name.starts_with("peer"))
}

fn list(dir: &Path) -> Vec<PathBuf> {
    fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path()).collect()
}

fn table_bytes(dir: &Path) -> u64 {
    let bytes = |path: &PathBuf| {
        if path.is_dir() {
            table_bytes(path)
        } else {
            fs::metadata(path).ok().filter(|_| dir.ends_with("tables")).map_or(0, |file| file.len())
        }
    };
    list(dir).iter().map(bytes).sum()
}
