//! Runs the turns of a member's actors and the jobs of its disk. On a server, threads do this.

use actd_store::storage::Threshold;
use std::{
    panic::{AssertUnwindSafe, catch_unwind, resume_unwind},
    sync::atomic::Ordering,
};

use actd_kit::actor::shell::Flow;
use actd_replica::{raft, wal};
use actd_store::{apply, mvcc::view::Sizes};
use tokio::sync::oneshot::{self, error::TryRecvError};

use super::{
    member::{AppliedRecord, Job, Member, Process, rows_size},
    plan::{MS, SECOND, TICK},
    world::{Event, World, hash_bytes},
};

/// Error texts of a store whose disk fails.
const STORE_FAILURE_TEXTS: [&str; 2] = ["injected failure", "an earlier write failed"];

impl World {
    pub fn tick(&mut self, m: usize, epoch: u64) {
        self.run_standby_tasks(m);
        // Each member's clock runs at its own speed.
        let tick_percent = self.members[m].tick_percent;
        self.schedule_after(TICK * tick_percent / 100, Event::Tick(m, epoch));
    }

    /// Passes on everything that the last event of a member has produced, for example messages and results. Then
    /// schedules the next turns of its actors.
    pub fn process_effects(&mut self, m: usize) {
        if !self.is_up(m) {
            return;
        }
        self.check_applied_records(m);
        let process = self.process(m);
        process.answer_receiver.deliver_now();
        let messages: Vec<_> = process.outgoing_messages.try_iter().flatten().collect();
        let lease_proposals: Vec<_> = process.lease_proposals.try_iter().collect();
        let hash_jobs: Vec<_> = process.hash_jobs.try_iter().collect();
        let (has_published_views, is_removed) =
            (process.hub_inbox.has_published_views(), process.is_removed.load(Ordering::Relaxed));
        for message in messages {
            self.send_message(m, message);
        }
        for proposal in lease_proposals {
            self.propose_for_lease(m, proposal);
        }
        let epoch = self.members[m].epoch;
        for job in hash_jobs {
            let hash = job.run(|| ()).expect("no injected error");
            let id = self.members[m].id;
            self.checker.check_compaction(id, &hash);
            let duration = self.random_number((MS, 300 * MS));
            self.schedule_after(duration, Event::Hashed(m, epoch, Some(hash)));
        }
        if has_published_views {
            self.wake_hub(m);
        }
        if is_removed {
            self.process(m).is_removed.store(false, Ordering::Relaxed);
            self.schedule_after(SECOND, Event::Removed(m, epoch));
        }
        let is_pending = |answer: &mut oneshot::Receiver<()>| answer.try_recv() == Err(TryRecvError::Empty);
        self.process(m).pending_defragmentations.retain_mut(is_pending);
        self.continue_installation(m);
        self.follow_leadership(m);
        self.handle_results(m);
        self.start_disk_jobs(m);
        self.schedule_actor_turns(m);
    }

    /// Schedules the turns of actors that have pending work.
    fn schedule_actor_turns(&mut self, m: usize) {
        let (epoch, instant) = (self.members[m].epoch, self.instant());
        if let Some(delay) = self.process(m).raft.wants_turn_after(instant) {
            self.schedule_after(delay, Event::RaftTurn(m, epoch));
        }
        if let Some(delay) = self.process(m).apply.wants_turn_after(instant) {
            self.schedule_after(delay, Event::ApplyTurn(m, epoch));
        }
        if let Some(delay) = self.process(m).leases.wants_turn_after(instant) {
            self.schedule_after(delay, Event::LeaseTurn(m, epoch));
        }
        if self.process(m).raft.wants_turn() {
            let delay = self.random_number(self.plan.config.turn_delay);
            self.schedule_after(delay, Event::RaftTurn(m, epoch));
        }
        if self.process(m).apply.wants_turn() {
            let (extra_delay, until) = self.members[m].slow_apply;
            let extra_delay = if until > self.now { extra_delay } else { 0 };
            if extra_delay > 0 {
                self.count_branch("a batch waits for a slow applier");
            }
            let duration = self.random_number(self.plan.config.apply_time) + extra_delay;
            self.schedule_after(duration, Event::ApplyTurn(m, epoch));
        }
        if self.process(m).leases.wants_turn() {
            let delay = self.random_number(self.plan.config.turn_delay);
            self.schedule_after(delay, Event::LeaseTurn(m, epoch));
        }
    }

    pub fn raft_turn(&mut self, m: usize) {
        let instant = self.instant();
        let may_fail_to_start = self.members[m].may_fail_to_start;
        let process = self.process(m);
        let result = catch_unwind(AssertUnwindSafe(|| process.raft.turn(instant)));
        if let Err(panic) = result {
            let text = panic.downcast_ref::<String>().cloned().unwrap_or_default();
            if !may_fail_to_start || !text.contains("Acknowledged entries were lost") {
                resume_unwind(panic);
            }
            // The simulated operator sees the error and replaces the member.
            self.count_branch("a member learns from the leader that its log lost data");
            self.crash_member(m, false);
            self.members[m].lost = Some(text);
            return self.schedule_after(100 * MS, Event::Replace(m));
        }
        self.count_completed_transfer(m);
        self.check_conf_state(m);
    }

    /// Counts a transfer of leadership when the member that was chosen for it has become leader.
    fn count_completed_transfer(&mut self, m: usize) {
        let state = self.process(m).raft_state();
        let transfer_term = &mut self.members[m].transfer_term;
        if state.is_leader && transfer_term.take_if(|term| state.term == *term + 1).is_some() {
            let is_requested = self.transfer_target == Some(m);
            self.count_branch(if is_requested {
                "a transfer moves leadership"
            } else {
                "a stopping leader transfers its leadership"
            });
        }
    }

    /// Checks that raft and the store have the same members, unless a change is in progress.
    pub fn check_conf_state(&mut self, m: usize) {
        let process = self.process(m);
        let is_settled =
            !process.apply.stepped.is_due() && !process.raft.stepped.is_due() && process.installation.is_none();
        if is_settled {
            let (in_raft, in_store) = (process.raft_conf_state(), process.members().conf_state());
            let sorted = |ids: &[u64]| {
                let mut ids = ids.to_vec();
                ids.sort_unstable();
                ids
            };
            assert_eq!(
                (sorted(&in_raft.voters), sorted(&in_raft.learners)),
                (sorted(&in_store.voters), sorted(&in_store.learners)),
                "m{m}: the members in raft differ from those in the store"
            );
        }
    }

    /// Checks the size counters, which are updated with each change, against the actual size of the rows.
    pub fn check_size_counters(&mut self, m: usize) {
        let process = self.process(m);
        let sum = rows_size(&*process.current_store);
        let sizes = process.view.load().kv.sizes;
        assert_eq!(
            sizes,
            Sizes { total: sum, in_use: sum },
            "m{m}: the counted sizes differ from the size of the rows"
        );
    }

    pub fn lease_turn(&mut self, m: usize) {
        let instant = self.instant();
        self.process(m).leases.turn(instant);
    }

    /// Starts to write everything that waits in the inbox of the log writer, unless the disk is still busy.
    pub fn start_disk_jobs(&mut self, m: usize) {
        let now = self.now;
        let process = self.process(m);
        if !process.current_jobs.is_empty() {
            return;
        }
        while let Some(control) = process.wal_inbox.try_recv_control() {
            match control {
                wal::Control::RecordSnapshot(record) => process.current_jobs.push(Job::Snapshot(record)),
                wal::Control::Idle => {}
                wal::Control::Stop(_) => {}
            }
        }
        while let Some(append) = process.wal_inbox.try_recv() {
            process.current_jobs.push(Job::Append(append));
        }
        if process.current_jobs.is_empty() {
            return;
        }
        let checkpoint_count = process.current_jobs.iter().filter(|job| matches!(job, Job::Snapshot(_))).count();
        let (extra_delay, until) = self.members[m].slow_disk;
        let extra_delay = if until > now { extra_delay } else { 0 };
        if extra_delay > 0 {
            self.count_branch("a write waits for a slow disk");
        }
        let duration = self.random_number(self.plan.config.disk_time) + extra_delay;
        let epoch = self.members[m].epoch;
        self.schedule_after(duration, Event::DiskDone(m, epoch));
        for _ in 0..checkpoint_count {
            self.count_branch("checkpoint");
        }
    }

    pub fn finish_disk_jobs(&mut self, m: usize) {
        let process = self.process(m);
        let jobs = std::mem::take(&mut process.current_jobs);
        match execute_log_jobs(&mut process.writer, jobs) {
            Ok(completed) => {
                for number in completed.append_numbers {
                    process.raft_tx.control(raft::Control::Persisted(number));
                }
                for index in completed.snapshot_indexes {
                    process.raft_tx.control(raft::Control::CompactLog(index));
                }
            }
            Err(e) => {
                // The member can acknowledge nothing any more, so the process exits.
                self.add_to_timeline(|| format!("m{m} exits: {e}"));
                self.count_branch("the log's disk failed");
                let text = e.to_string();
                let kinds = [
                    ("injected failure: Write", "a write of the log fails"),
                    ("injected failure: Sync", "a sync of the log fails"),
                    ("no storage space", "the log's disk is full"),
                ];
                for (_, branch) in kinds.iter().filter(|(cause, _)| text.contains(cause)) {
                    self.count_branch(branch);
                }
                self.exit_and_restart(m);
            }
        }
    }

    /// Ends the process and schedules a restart.
    fn exit_and_restart(&mut self, m: usize) {
        self.crash_member(m, false);
        let downtime = self.random_number((100 * MS, SECOND));
        self.restart_after(m, downtime);
    }

    /// Runs a turn of an actor that writes to the store. If the store fails because of a planned fault, the process
    /// exits and is restarted later.
    fn run_with_store(&mut self, m: usize, turn: impl FnOnce(&mut Process)) {
        let may_fail = self.members[m].store_fails || self.members[m].read_fails;
        let process = self.process(m);
        if let Err(panic) = catch_unwind(AssertUnwindSafe(|| turn(process))) {
            let text = panic.downcast_ref::<String>().map_or("", String::as_str);
            if !may_fail || !STORE_FAILURE_TEXTS.iter().any(|reason| text.contains(reason)) {
                resume_unwind(panic);
            }
            self.add_to_timeline(|| format!("m{m} exits: its store fails"));
            // Some of the entries may already be in the store.
            self.check_applied_records(m);
            self.count_branch("the store's disk failed");
            for (cause, branch) in [
                ("commit: ", "a commit of the store fails"),
                ("sync: ", "a sync of the store fails"),
                ("read: ", "a read of the applier fails"),
            ] {
                if text.contains(cause) {
                    self.count_branch(branch);
                }
            }
            self.exit_and_restart(m);
        }
    }

    pub fn apply_turn(&mut self, m: usize) {
        let instant = self.instant();
        let old_store = self.process(m).current_store.load();
        // Only reads of the applier fail, because the simulated clients expect that their own reads succeed.
        let fail_next_read = |member: &Member, fails| {
            member
                .stores()
                .current()
                .expect("a store")
                .with_faults(|faults| std::mem::replace(&mut faults.next_read, fails))
        };
        fail_next_read(&self.members[m], self.members[m].read_fails);
        self.run_with_store(m, |process| _ = process.apply.turn(instant));
        self.members[m].read_fails = fail_next_read(&self.members[m], false);
        if self.is_up(m) && self.members[m].defragments_during_compaction && self.process(m).is_compacting() {
            self.members[m].defragments_during_compaction = false;
            self.request_defragmentation(m);
        }
        if self.is_up(m) && !std::sync::Arc::ptr_eq(&old_store, &self.process(m).current_store.load()) {
            self.add_to_timeline(|| format!("m{m} has installed a snapshot"));
            self.count_branch("snapshot installed");
            // The new store from the snapshot has no planned failure.
            self.members[m].store_fails = false;
        }
    }

    /// Checks the entries and states that the member has applied, before clients get the responses.
    fn check_applied_records(&mut self, m: usize) {
        let id = self.members[m].id;
        let applied_records = std::mem::take(&mut *self.process(m).applied_records.borrow_mut());
        for record in applied_records {
            match record {
                AppliedRecord::Entry { index, term, data, is_conf_change } => {
                    self.add_to_digest(&[index, term, hash_bytes(&data)]);
                    self.checker.check_entry(id, index, term, &data, is_conf_change);
                }
                AppliedRecord::State { index, hash, members, auth } => {
                    self.add_to_digest(&[index, hash]);
                    self.checker.check_users(id, index, &auth);
                    self.checker.check_state(id, index, hash);
                    self.checker.check_members(id, index, &members);
                }
            }
        }
        self.check_revocations();
    }

    pub fn checkpoint_turn(&mut self, m: usize) {
        self.process(m).is_checkpoint_scheduled = false;
        // As the defragmenter does. A failed rewrite does not end the process.
        let store = self.members[m].stores().current().cloned().expect("a store");
        if store.free_space(Threshold::Normal, || ()).is_ok_and(|has_rewritten| has_rewritten) {
            self.count_branch("pieces are rewritten");
        }
        let now = self.instant();
        self.run_with_store(m, |process| process.checkpoints.update(now));
    }

    pub fn request_checkpoint(&mut self, m: usize, epoch: u64) {
        // If the disk is slow, the previous request may still be pending. Then this one is not needed.
        if !std::mem::replace(&mut self.process(m).is_checkpoint_scheduled, true) {
            let duration = self.random_number(self.plan.config.disk_time);
            self.schedule_after(duration, Event::CheckpointTurn(m, epoch));
        }
        self.compare_data(m);
        self.schedule_after(self.plan.config.sync_interval, Event::CheckpointTick(m, epoch));
    }

    /// Stops the actors in the same order as the server: first raft, then the log writer, then the applier. The process
    /// is restarted later.
    pub fn stop_in_order(&mut self, m: usize) {
        let instant = self.instant();
        let process = self.process(m);
        let (stopped_tx, _stopped_rx) = flume::bounded(0);
        process.raft_tx.control(raft::Control::Stop(stopped_tx));
        assert_eq!(process.raft.turn(instant), Flow::Stop);
        // Appends that are still in the log writer's inbox are dropped. They were never reported as durable.
        let jobs = std::mem::take(&mut process.current_jobs);
        let _ = execute_log_jobs(&mut process.writer, jobs).and_then(|_| process.writer.finish());
        let (stopped_tx, _stopped_rx) = flume::bounded(0);
        process.apply_tx.control(apply::Control::Stop(stopped_tx));
        self.run_with_store(m, |process| _ = process.apply.turn(instant));
        if self.is_up(m) {
            self.process_effects(m);
            self.count_branch("stopped in order");
            self.exit_and_restart(m);
        }
    }
}

/// The numbers of the appends that are now durable, and the indexes of the snapshot records that were written.
#[derive(Default)]
pub struct CompletedJobs {
    append_numbers: Vec<u64>,
    snapshot_indexes: Vec<u64>,
}

/// Executes jobs like the log writer: first snapshot records, then all appends in as few writes as possible.
pub fn execute_log_jobs(
    writer: &mut actd_replica::wal::Writer,
    jobs: Vec<Job>,
) -> Result<CompletedJobs, actd_replica::wal::Error> {
    let mut completed = CompletedJobs::default();
    let (records, appends): (Vec<_>, Vec<_>) = jobs.into_iter().partition(|job| matches!(job, Job::Snapshot(_)));
    for job in records.into_iter().chain(appends) {
        match job {
            Job::Snapshot(record) => {
                writer.write_snapshot_record(&record)?;
                completed.snapshot_indexes.push(record.index());
            }
            Job::Append(append) => completed.append_numbers.extend(writer.add(append)?),
        }
    }
    completed.append_numbers.extend(writer.write()?);
    Ok(completed)
}
