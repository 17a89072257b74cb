//! The shell of the applier. It runs [`Applier`], commits batches, publishes views and sends answers to callers.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use actd_kit::{
    actor::{
        Actor, Knob, Mailbox, NoEffect, Owner, Sender, Turn, freezes, gate, jobs,
        placement::{ActorThreads, StopSignal},
        shell::Flow,
        stopwatch::LONG_WAIT,
        threads,
        timers::unix_time,
    },
    memory::buffer_bytes,
};

use super::{
    AnswerBatch, AnswerQueues, Applier, ApplyNotice, ApplySender, BatchTimes, CommittedEntries, Control,
    InstallSnapshot, PublishedView, Task, View, ViewCell,
    core::{AppliedRequest, Effects},
};
use crate::{
    auth::TokenChange,
    cluster::Members,
    lease_expirer::LeaseNotice,
    metrics::Metrics,
    mvcc::{
        change::Change,
        hash::{CompactionHashJob, HashKv},
        large_revision::LargeRevision,
    },
    request::{
        CommittedEntry,
        durations::{RequestDurations, RequestKind},
        stages::FirstKey,
    },
    storage::{Backlog, WriteBatch},
    watch_hub::hints::Hint,
    writer::StoreWriter,
};

/// The calls that the applier makes to other parts of the member. Only [`Self::install`] may block.
pub trait Outputs: Send {
    fn notify_raft(&self, notice: ApplyNotice);

    fn notify_lease_expirer(&self, notices: Vec<LeaseNotice>);

    /// Proposes a NOSPACE alarm. Called when the store is nearly full.
    fn request_space_alarm(&self);

    /// Adds or removes login tokens that this member accepts.
    fn change_tokens(&self, changes: &[TokenChange]);

    /// Opens the store of a snapshot, and returns a core with the state of this store.
    fn install(&self, snapshot: InstallSnapshot) -> anyhow::Result<Applier>;

    /// Called with the new member list after each membership change, before raft is notified.
    fn on_members_changed(&self, members: &Members);

    /// Called with [`Effects::first_request_id`]. This request id becomes the identity of the cluster.
    fn on_first_request(&self, request_id: u64);

    fn on_slow_entry(&self, entry: SlowEntry<'_>);
}

/// An entry that this member has proposed, and whose execution alone was a long wait for all entries behind it.
pub struct SlowEntry<'a> {
    pub kind: RequestKind,
    /// `None` for the member's own work, such as lease expiry.
    pub owner: Option<&'a Owner>,
    pub key: Option<&'a FirstKey>,
    pub bytes: usize,
    pub took: Duration,
}

/// Connects the applier to other parts of the server.
pub struct Wiring {
    pub outputs: Box<dyn Outputs>,
    /// The applier's own mailbox, for the results of its jobs.
    pub apply: ApplySender,
    pub answer_queues: AnswerQueues,
    pub view: ViewCell,
    /// The applied index of the newest published view.
    pub applied: Arc<AtomicU64>,
    pub hubs: Vec<Box<dyn Hub>>,
    pub recorder: Box<dyn Recorder>,
    pub store_writer: StoreWriter,
    pub metrics: Metrics,
    /// If an entry takes longer than this to apply, a warning is logged. Zero disables the warning.
    pub slow_apply_threshold: Duration,
    pub clean_up: CleanUpSettings,
}

/// While the store's memory for changes is full, the applier checks at this interval whether there is room again.
const FULL_STORE_POLL: Duration = Duration::from_millis(2);

/// Maximum time that the applier spends on the entries of one batch. It then commits the batch even if more entries are
/// queued, so that the callers of the applied entries get their answers without further delay.
const BATCH_TIME_MAX: Duration = Duration::from_millis(20);

/// The thread that computes a compaction's hash works this long at a time. Between two steps, it sleeps if the knob
/// `compaction_percent` requires a pause.
const HASH_STEP: Duration = Duration::from_millis(1);
/// A compaction that has run this long ignores the knob `compaction_percent` and runs at full speed. Its hash must be
/// complete before the next compaction, which Kubernetes requests every five minutes. Also, the store cannot free the
/// disk space of old rows until the hash is complete.
const COMPACTION_DEADLINE: Duration = Duration::from_secs(180);

/// Returns the fraction of a compaction's work that counts against the knob `compaction_percent`. `age` is how long the
/// compaction has run. The fraction is 1 for the first half of `COMPACTION_DEADLINE`, and then falls steadily to 0. So
/// a late compaction speeds up gradually, instead of suddenly taking a whole core.
fn throttled_fraction(age: Duration) -> f64 {
    let fraction_of_deadline = age.div_duration_f64(COMPACTION_DEADLINE);
    (2.0 - 2.0 * fraction_of_deadline).clamp(0.0, 1.0)
}

/// A flag that the applier shares with the hash thread. It is set while a defragmentation waits or the quota is nearly
/// used up. The compaction then ignores the knob `compaction_percent`, to free space quickly.
type IsUrgent = Arc<AtomicBool>;

/// Limits how fast obsolete rows are deleted after a compaction, so that requests are not delayed.
pub struct CleanUpSettings {
    /// Maximum number of keys that one clean-up step checks for obsolete rows. One step deletes at most twice this
    /// number of rows.
    pub keys: usize,
    /// Minimum pause between two clean-up steps.
    pub pause: Duration,
    /// The knob `compaction_percent`: the share of one core that a compaction may use. The limit applies only while new
    /// entries arrive.
    pub share: Knob,
}

/// A watch hub, which receives new views and changes. No function blocks.
pub trait Hub: Send {
    /// Returns false if the hub has no watch streams and therefore needs no views.
    fn is_active(&self) -> bool;

    /// Queues a view. Returns whether the caller must call [`Self::wake`]. No wake-up is needed if only keys have
    /// changed and the hub watches none of them.
    #[must_use]
    fn queue(&self, published: PublishedView, has_only_key_changes: bool) -> bool;

    fn wake(&self);

    /// Passes the hint on if the hub has a watcher to which it applies.
    fn offer_hint(&self, hint: Hint);

    /// Queues a view and wakes the hub.
    fn publish(&self, published: PublishedView) {
        if self.queue(published, false) {
            self.wake();
        }
    }
}

/// Records what the applier has changed and when, for backups. No function blocks.
pub trait Recorder: Send {
    /// Returns whether [`Self::record`] needs the rows of the next commit.
    fn needs_rows(&self) -> bool;

    /// Called with each view before it is published. `batch` contains the rows that were written since the last view.
    fn record(&mut self, view: &View, batch: Option<&WriteBatch>);
}

/// Limits of the applier's mailbox: the number of batches of committed entries, and their total size.
const MAILBOX_BATCHES_MAX: usize = 1024;
const MAILBOX_BYTES_MAX: usize = 64 << 20;

/// Starts the applier and returns the sender of its mailbox. When a full mailbox has room again, the applier wakes raft
/// through the sender `raft`. The function `wiring` creates the [`Wiring`]. It is called with the sender of the
/// applier's mailbox.
pub fn start<M, C>(
    actor_threads: &mut ActorThreads,
    raft: &Sender<M, C>,
    core: Applier,
    wiring: impl FnOnce(&ApplySender) -> Wiring,
) -> ApplySender {
    let (sender, mut mailbox) = Mailbox::new("apply", MAILBOX_BATCHES_MAX, buffer_bytes(MAILBOX_BYTES_MAX));
    mailbox.wake_when_free(raft);
    let wiring = wiring(&sender);
    actor_threads.start(mailbox, (), move || ApplierActor::new(core, wiring));
    sender
}

/// Computes the hash of a compaction on a new thread. Members compare these hashes to detect corrupted data. There is
/// only one such thread at a time, because the applier waits for a hash before it requests the next one.
fn start_hash_job(wiring: &Wiring, job: CompactionHashJob, is_urgent: IsUrgent) {
    /// Sends the hash to the applier when this value is dropped, even after a panic. Otherwise clients that wait for
    /// the end of a compaction could wait forever.
    struct HashReport {
        applier: ApplySender,
        hash: Option<HashKv>,
    }
    impl Drop for HashReport {
        fn drop(&mut self) {
            self.applier.control(Control::Hashed(self.hash));
        }
    }
    let report = HashReport { applier: wiring.apply.clone(), hash: None };
    let applied = wiring.applied.clone();
    let share = wiring.clean_up.share.clone();
    let run = move || {
        let mut report = report;
        threads::lower_priority();
        let began = Instant::now();
        let mut step_began = Instant::now();
        let mut last_applied = 0;
        let pause = || {
            if step_began.elapsed() < HASH_STEP {
                return;
            }
            let index = applied.load(Ordering::Relaxed);
            let is_applier_busy = index != last_applied;
            last_applied = index;
            // The knob `compaction_percent` keeps client writes fast. Without writes, or if the compaction is urgent,
            // the job runs at full speed.
            if is_applier_busy && !is_urgent.load(Ordering::Relaxed) {
                share.spend_time(step_began, Instant::now(), throttled_fraction(began.elapsed()));
                share.sleep();
            }
            step_began = Instant::now();
        };
        match job.run(pause) {
            Ok(hash) => report.hash = Some(hash),
            Err(e) => tracing::warn!("cannot compute the compaction hash: {e}; the compaction itself continues"),
        }
    };
    if let Err(e) = jobs::start_thread("compaction-hash", run) {
        tracing::warn!("cannot start a thread for the compaction hash: {e}; the compaction itself continues");
    }
}

/// The shell of the applier.
pub struct ApplierActor {
    core: Applier,
    wiring: Wiring,
    answers: AnswerBatch,
    /// The callers of `Control::Defragment`. They get a reply when no obsolete rows are left to delete.
    defragment_waiters: Vec<tokio::sync::oneshot::Sender<()>>,
    /// When the running compaction began.
    compacting_since: Option<Instant>,
    is_urgent: IsUrgent,
    /// Until this time, no obsolete rows are deleted.
    clean_up_paused_until: Option<Instant>,
    /// Whether entries were applied since the last clean-up step.
    is_busy: bool,
    /// The time of the last turn, if the store's memory for changes was full in that turn. While this field is set, the
    /// applier takes no entries from its mailbox.
    store_full_at: Option<Instant>,
    /// Whether the last turn found that the store's memory is no longer full. The actor then asks for another turn, to
    /// apply the entries that are queued in its mailbox.
    has_resumed: bool,
    entry_timer: EntryTimer,
    /// The time spent on applying the entries of the current batch.
    batch_time: Duration,
    /// When raft sent the first entry of the current batch to the applier.
    committed_at: Option<Instant>,
    apply_times: RequestDurations,
    /// Dropped together with this actor. The receiver of the channel then knows that the actor has ended.
    end_signal: Option<StopSignal>,
}

/// Measures how long each entry takes to apply.
struct EntryTimer {
    entry_start: Instant,
}

impl EntryTimer {
    /// Sets the start time of the next entry. This is the start of the actor's turn, or the end of the previous entry
    /// if that is later.
    fn begin_entry(&mut self, turn_start: Instant) {
        self.entry_start = self.entry_start.max(turn_start);
    }

    /// Returns how long the current entry took. `now` is the time at which it ended.
    fn end_entry(&mut self, now: Instant) -> Duration {
        let took = now.saturating_duration_since(self.entry_start);
        self.entry_start = now;
        took
    }
}

/// Queues `view` and its changes for all hubs that have streams. Returns the hubs that must be woken.
fn queue_for_hubs<'a>(
    hubs: &'a [Box<dyn Hub>],
    old: &View,
    view: &View,
    changes: Vec<Change>,
    large_revision: Option<Arc<LargeRevision>>,
    committed_at: Option<Instant>,
) -> Vec<&'a dyn Hub> {
    let mut active_hubs = hubs.iter().filter(|hub| hub.is_active()).peekable();
    if active_hubs.peek().is_none() {
        return Vec::new();
    }
    let times = committed_at.map(|committed_at| BatchTimes { committed_at, applied_at: Instant::now() });
    let published = PublishedView {
        view: view.kv.clone(),
        changes: changes.into(),
        large_revision,
        raft_term: view.applied_term,
        times,
    };
    // A hub may sleep through changes of keys that it does not watch. Wake it for a new term, for new permissions,
    // which it must check at once, and during a compaction, because its old view keeps compacted revisions in memory.
    let has_only_key_changes = view.auth.is_same(&old.auth)
        && view.applied_term == old.applied_term
        && view.kv.compact_revision == old.kv.compact_revision
        && !old.kv.is_cleaning;
    let mut hubs_to_wake = Vec::new();
    for hub in active_hubs {
        let needs_wake = hub.queue(published.clone(), has_only_key_changes);
        if needs_wake {
            hubs_to_wake.push(hub.as_ref());
        }
    }
    hubs_to_wake
}

impl ApplierActor {
    pub fn new(core: Applier, wiring: Wiring) -> Self {
        let answers = wiring.answer_queues.new_batch();
        // Creates the series, so that it is exported before the store is full for the first time.
        wiring.metrics.store_blocked.with(&[]);
        Self {
            apply_times: RequestDurations::new(&wiring.metrics.apply_times, "op", Some(("version", "v3"))),
            core,
            wiring,
            answers,
            defragment_waiters: Vec::new(),
            committed_at: None,
            compacting_since: None,
            is_urgent: IsUrgent::default(),
            clean_up_paused_until: None,
            is_busy: false,
            store_full_at: None,
            has_resumed: false,
            entry_timer: EntryTimer { entry_start: Instant::now() },
            batch_time: Duration::ZERO,
            end_signal: None,
        }
    }

    /// Applies one entry to the current batch, and records what it cost. `sent_at` is when raft sent the entry.
    fn apply(&mut self, mut entry: CommittedEntry, sent_at: Instant) {
        if self.batch_time >= BATCH_TIME_MAX {
            self.commit_between_entries();
        }
        self.committed_at.get_or_insert(sent_at);

        // `core.apply` consumes the entry, so first take the fields that are needed after that call.
        let index = entry.index;
        let bytes = entry.data.len();
        let is_own = entry.ticket.is_some();
        let mut owner = None;
        let mut stages = None;
        let mut changed_keys_flag = None;
        if let Some(ticket) = &mut entry.ticket {
            owner = ticket.reply.owner.take();
            stages = ticket.reply.stages.clone();
            changed_keys_flag = ticket.reply.has_changed_keys.take();
        }

        let revision_before = self.core.revision();
        let applied = self.core.apply(entry);
        let has_changed_keys = self.core.revision() > revision_before;
        self.wiring.view.revisions.add(self.core.applied_index(), self.core.revision());
        if let Some(flag) = changed_keys_flag {
            flag.store(has_changed_keys, Ordering::Relaxed);
        }

        let now = Instant::now();
        let took = self.entry_timer.end_entry(now);
        self.batch_time += took;
        self.wiring.view.costs.add_entry_bytes(bytes);
        if let Some(owner) = &owner {
            owner.usage.add_write(bytes, took);
        }
        if let Some(stages) = &stages {
            stages.execution_nanos.fetch_add(took.as_nanos() as u64, Ordering::Relaxed);
        }
        if let Some(AppliedRequest { kind, succeeded }) = applied {
            self.wiring.view.costs.add(kind.into(), took);
            if is_own && took > LONG_WAIT && took.saturating_sub(freezes::between(now - took, now)) > LONG_WAIT {
                let key = stages.as_ref().and_then(|stages| stages.key());
                self.wiring.outputs.on_slow_entry(SlowEntry { kind, owner: owner.as_ref(), key, bytes, took });
            }
            self.apply_times.record(kind, succeeded, took);
            let expected = self.wiring.slow_apply_threshold;
            if took > expected && !expected.is_zero() {
                self.wiring.metrics.slow_applies.increment(1);
                tracing::warn!(
                    ?took,
                    expected_duration = ?expected,
                    request = ?kind,
                    index,
                    bytes,
                    "apply request took too long"
                );
            }
        }

        // A large revision deletes too many keys to list its changes, so the hubs read them from the view of this
        // batch. End the batch now, so that a compaction in a later entry cannot become part of that view.
        if has_changed_keys && self.core.is_newest_revision_large() {
            self.commit_between_entries();
        }
    }

    /// Commits in the middle of a turn. The time of the commit does not count as part of the next entry.
    fn commit_between_entries(&mut self) {
        self.commit();
        self.entry_timer.begin_entry(Instant::now());
    }

    /// Replaces the current state by the state of a snapshot. The old core needs no commit before it is dropped: this
    /// function runs at the beginning of a turn, and the previous turn ended with a commit.
    fn install(&mut self, snapshot: InstallSnapshot) {
        let began = Instant::now();
        self.wiring.metrics.snapshot_installs_running.set(1);
        // Pin the rows of the old store. A range response that is still being sent may need rows that the new store
        // lacks.
        let old_rows = self.core.pin(&self.wiring.view.load());
        let mut core = match self.wiring.outputs.install(snapshot) {
            Ok(core) => core,
            // After a restart, the member tries again to install the snapshot, because the log already contains a
            // record of it.
            Err(e) => panic!("cannot install the snapshot at index {}: {e:#}", snapshot.index),
        };
        assert_eq!(
            core.applied_index(),
            snapshot.index,
            "the store must contain the state at the index of the snapshot"
        );
        core.inherit_hashes(&self.core);
        self.compacting_since = None;
        self.is_urgent.store(false, Ordering::Relaxed);
        // The snapshot replaces log entries that may have revoked tokens. So this member forgets all tokens, and
        // clients must log in again.
        self.wiring.outputs.change_tokens(&[TokenChange::Cleared]);
        self.wiring.outputs.on_members_changed(core.members());
        let old_core = std::mem::replace(&mut self.core, core);
        for (reply, outcome) in old_core.into_answers() {
            self.answers.add(reply, outcome);
        }

        let view = Arc::new(self.core.view());
        self.wiring.recorder.record(&view, None);
        self.wiring.view.revisions.clear();
        self.wiring.view.revisions.add(view.applied_index, view.kv.revision);
        self.wiring.view.publish_compaction(view.clone(), old_rows);
        self.wiring.applied.store(view.applied_index, Ordering::Release);
        self.answers.send();

        // The hubs get the new view without changes, because a snapshot does not contain single changes. Their watchers
        // then read the missed revisions from the new store.
        let published = PublishedView::without_changes(view.kv.clone(), view.applied_term);
        for hub in self.wiring.hubs.iter().filter(|hub| hub.is_active()) {
            hub.publish(published.clone());
        }
        self.wiring.metrics.snapshot_installs_running.set(0);
        self.wiring.view.costs.add(Task::Snapshot, began.elapsed());
        self.wiring.outputs.notify_raft(ApplyNotice::Installed(snapshot.index));
    }

    /// Commits the current batch. Then publishes the new view, answers the callers and notifies other actors.
    fn commit(&mut self) {
        let committed_at = self.committed_at.take();
        self.batch_time = Duration::ZERO;
        let began = Instant::now();
        let needs_rows = self.wiring.recorder.needs_rows();
        let effects = match self.core.commit_and_copy(needs_rows) {
            Ok(Some(effects)) => effects,
            Ok(None) => return,
            // This panic loses no acknowledged write, because the write-ahead log contains all of them. After a
            // restart, the writes that are missing from the store are applied again.
            Err(e) => panic!("cannot write to the store: {e}"),
        };
        // The tokens are updated before the view is published. A caller with a new token waits until the view has
        // reached the log index of its login, and must then find the token.
        self.wiring.outputs.change_tokens(&effects.token_changes);
        self.wiring.metrics.store_commit_times.record(began.elapsed());
        self.update_metrics(&effects);
        if let Some(id) = effects.first_request_id {
            self.wiring.outputs.on_first_request(id);
        }

        let view = Arc::new(self.core.view());
        self.wiring.recorder.record(&view, effects.batch.as_ref());
        if let Some(time) = committed_at {
            self.wiring.view.last_commit.set(time);
        }
        let old_view = self.wiring.view.load_full();
        if view.kv.compact_revision > old_view.kv.compact_revision {
            // Pin the old view for readers that still use it. All its rows still exist, because the compaction starts
            // to delete rows only after this commit.
            let old_rows = self.core.pin(&old_view);
            self.wiring.view.publish_compaction(view.clone(), old_rows);
        } else {
            self.wiring.view.publish(view.clone());
        }
        self.wiring.applied.store(view.applied_index, Ordering::Release);

        if !effects.lease_notices.is_empty() {
            // These notices must be sent after the view is published: when a lease expirer starts, it reads the leases
            // in the view first, and then needs all later notices. They must be sent before the answers: when a client
            // learns that its lease was granted, the lease must already have a timer.
            self.wiring.outputs.notify_lease_expirer(effects.lease_notices);
        }
        for (reply, outcome) in effects.answers {
            self.answers.add(reply, outcome);
        }
        let mut large_revision = None;
        if view.kv.revision > old_view.kv.revision && self.core.is_newest_revision_large() {
            // A large revision is left out of `effects.changes`, so the hubs read it from the rows of this view.
            let rows = self.core.pin(&view);
            large_revision = Some(Arc::new(LargeRevision::new(view.kv.revision, rows)));
        }
        // Queue the changes for the hubs before sending the answers. A hub can share its runtime with callers, and one
        // wake-up of that runtime then serves both.
        let hubs_to_wake =
            queue_for_hubs(&self.wiring.hubs, &old_view, &view, effects.changes, large_revision, committed_at);
        self.answers.send();
        for hub in hubs_to_wake {
            hub.wake();
        }
        for hint in effects.hints {
            self.wiring.hubs.iter().for_each(|hub| hub.offer_hint(hint));
        }

        if effects.needs_space_alarm {
            self.wiring.outputs.request_space_alarm();
        }
        if !view.members.is_same(&old_view.members) {
            self.wiring.outputs.on_members_changed(&view.members);
        }
        if let Some(changed) = effects.conf_changed {
            self.wiring.outputs.notify_raft(ApplyNotice::ConfChanged(changed));
        }
        self.wiring.view.costs.add(Task::Commit, began.elapsed());
    }

    /// Updates the metrics with the operations of a committed batch.
    fn update_metrics(&self, effects: &Effects) {
        let metrics = &self.wiring.metrics;
        let counts = &effects.counts;
        metrics.ranges.increment(counts.ranges);
        metrics.puts.increment(counts.puts);
        metrics.put_bytes.increment(counts.put_bytes as f64);
        metrics.deletes.increment(counts.deletes);
        metrics.txns.increment(counts.txns);
        metrics.cleaned_rows.increment(counts.cleaned_rows);
        for notice in &effects.lease_notices {
            match notice {
                LeaseNotice::Granted { ttl, .. } => {
                    metrics.lease_ttls.record(Duration::from_secs(ttl.unsigned_abs()));
                    metrics.leases_granted.increment(1);
                }
                LeaseNotice::Revoked { .. } => metrics.leases_revoked.increment(1),
            }
        }
    }

    /// Executes one clean-up step: deletes some obsolete rows, and starts the pause before the next step.
    fn clean_up(&mut self, now: Instant) {
        // Deletions occupy the store's memory until the next checkpoint, which a slow disk delays. Pause the deletions
        // when that memory is half full, to leave room for client writes.
        if self.core.backlog() == Backlog::HalfFull {
            self.clean_up_paused_until = Some(now + FULL_STORE_POLL);
            return;
        }
        // The store writer saves the key index, but cannot use a view from the middle of a clean-up for that. So give
        // it the last view from before the clean-up.
        if self.core.has_saveable_index() {
            self.wiring.store_writer.before_clean_up(self.wiring.view.load_full());
        }

        let began = Instant::now();
        self.core.delete_obsolete_rows(self.wiring.clean_up.keys);
        self.wiring.view.costs.add(Task::Compaction, began.elapsed());
        let is_busy = std::mem::take(&mut self.is_busy);
        // While entries arrive, do not commit here: the commit at the end of the next turn also writes these deletions.
        // After the last step, always commit at once.
        if !is_busy || !self.core.is_cleaning() {
            self.commit();
        }
        self.wiring.metrics.compaction_pauses.record(began.elapsed().as_secs_f64() * 1e3);
        self.wiring.metrics.compaction_progress.set(self.core.clean_up_progress());

        let CleanUpSettings { pause, share, .. } = &self.wiring.clean_up;
        let mut paused_until = if pause.is_zero() { None } else { Some(now + *pause) };
        // The knob `compaction_percent` keeps client writes fast. Without writes, or if the compaction is urgent, only
        // the configured minimum pause applies.
        if is_busy && !self.is_urgent.load(Ordering::Relaxed) {
            let age = match self.compacting_since {
                Some(since) => since.elapsed(),
                None => Duration::ZERO,
            };
            share.spend_time(began, Instant::now(), throttled_fraction(age));
            let throttled_until = share.wait(Instant::now());
            paused_until = paused_until.max(throttled_until);
        }
        self.clean_up_paused_until = if self.core.is_cleaning() { paused_until } else { None };
    }

    fn can_clean_up(&self) -> bool {
        self.core.is_cleaning() && self.clean_up_paused_until.is_none() && self.store_full_at.is_none()
    }

    /// Wakes the store writer if a checkpoint is due, and stops taking entries while the store's memory is full.
    fn check_backlog(&mut self, now: Instant) {
        let backlog = self.core.backlog();
        if backlog >= Backlog::Due {
            self.wiring.store_writer.wake();
        }
        // `Overflow` does not stop the applier: the disk is full then, and only a later compaction can free space.
        let is_full = backlog == Backlog::Full;
        let was_full_at = self.store_full_at;
        self.store_full_at = if is_full { Some(now) } else { None };
        self.has_resumed = was_full_at.is_some() && !is_full;
        if let Some(last_turn) = was_full_at {
            self.wiring.metrics.store_blocked.with(&[]).add(0, now - last_turn);
        }
    }

    fn report_finished_compaction(&self, took: Duration) {
        let view = self.wiring.view.load();
        let metrics = &self.wiring.metrics;
        metrics.compaction_times_ms.record(took.as_secs_f64() * 1e3);
        metrics.last_compaction_time.set(unix_time().as_secs() as f64);
        let compact_revision = view.kv.compact_revision;
        let hash = view.kv.hashes.find_by_revision(compact_revision).map(|found| found.hash);
        tracing::info!(compact_revision, hash, ?took, "finished scheduled compaction");
    }
}

impl Actor for ApplierActor {
    type Message = CommittedEntries;
    type Control = Control;
    type Effect = NoEffect;

    fn on_message(&mut self, committed: CommittedEntries, turn: &mut Turn<Self>) {
        let _rule = gate::forbid_locks();
        self.entry_timer.begin_entry(turn.now);
        self.is_busy = true;
        for entry in committed.entries {
            self.apply(entry, committed.sent_at);
        }
    }

    fn on_control(&mut self, message: Control, _: &mut Turn<Self>) -> Flow {
        let _rule = gate::forbid_locks();
        match message {
            Control::Defragment(waiter) => self.defragment_waiters.push(waiter),
            Control::Install(snapshot) => self.install(snapshot),
            Control::RemoveTokens(expired) => self.wiring.outputs.change_tokens(&[TokenChange::Expired(expired)]),
            Control::Hashed(hash) => self.core.finish_hash_job(hash),
            Control::Stop(end_signal) => {
                self.end_signal = Some(end_signal);
                return Flow::Stop;
            }
        }
        Flow::Continue
    }

    fn on_turn_end(&mut self, turn: &mut Turn<Self>) {
        let _rule = gate::forbid_locks();
        self.commit();

        // The hash needs obsolete rows, so its computation must start before `clean_up` deletes them.
        if let Some(job) = self.core.take_hash_job() {
            start_hash_job(&self.wiring, job, self.is_urgent.clone());
        }
        if self.core.is_compacting() {
            self.compacting_since.get_or_insert_with(Instant::now);
            let needs_space_soon = !self.defragment_waiters.is_empty() || self.core.is_nearly_full();
            // An urgent compaction stays urgent until it ends.
            if needs_space_soon {
                self.is_urgent.store(true, Ordering::Relaxed);
            }
        }

        if let Some(until) = self.clean_up_paused_until
            && turn.now >= until
        {
            self.clean_up_paused_until = None;
        }
        // At most one clean-up step is executed per turn, and only after all received entries were applied. So a write
        // waits for at most one step.
        if self.can_clean_up() {
            self.clean_up(turn.now);
        }

        if !self.core.is_compacting()
            && let Some(began) = self.compacting_since.take()
        {
            self.is_urgent.store(false, Ordering::Relaxed);
            self.report_finished_compaction(began.elapsed());
        }
        if !self.core.is_cleaning() {
            for waiter in self.defragment_waiters.drain(..) {
                let _ = waiter.send(());
            }
        }
        self.check_backlog(turn.now);
    }

    fn takes_messages(&self) -> bool {
        self.store_full_at.is_none()
    }

    fn has_work(&self) -> bool {
        self.has_resumed || self.can_clean_up()
    }

    fn next_wake(&self) -> Option<Instant> {
        // While the store's memory is full, wake only to check for room. No clean-up step can run then, so the end of
        // the clean-up's pause does not matter.
        if let Some(last_turn) = self.store_full_at {
            return Some(last_turn + FULL_STORE_POLL);
        }
        self.clean_up_paused_until
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entry_timer_measures_only_the_current_entry() {
        let (start, ms) = (Instant::now(), Duration::from_millis);
        let mut timer = EntryTimer { entry_start: start };
        let turn = start + ms(10);
        // The actor handles two messages in one turn. The first message has two entries.
        timer.begin_entry(turn);
        assert_eq!(timer.end_entry(turn + ms(90)), ms(90));
        assert_eq!(timer.end_entry(turn + ms(91)), ms(1));
        timer.begin_entry(turn);
        assert_eq!(timer.end_entry(turn + ms(93)), ms(2));
        // The time of the commit between two turns must not count.
        let turn = turn + ms(500);
        timer.begin_entry(turn);
        assert_eq!(timer.end_entry(turn + ms(3)), ms(3));
    }
}
