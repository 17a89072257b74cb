//! Schedules checkpoints of leases. A checkpoint replicates the remaining time of a lease, so that a new leader does
//! not give the lease its full time again. Only leases with a long TTL have checkpoints. By default, checkpoints are
//! disabled.

use std::collections::{BTreeSet, HashMap, HashSet};

use actd_client::pb::etcdserverpb::LeaseCheckpoint;

/// Time until the next checkpoint of a lease, counted from the latest of these events: the grant, the last renewal, and
/// the last checkpoint of the lease.
pub const CHECKPOINT_INTERVAL_MS: u64 = 300_000;
/// Maximum number of leases in one proposal.
pub(super) const BATCH_LEASES_MAX: usize = 1_000;
/// Maximum number of checkpoint proposals per second.
pub(super) const BATCHES_PER_SECOND_MAX: u32 = 1_000;

#[derive(Debug, Default)]
pub(super) struct Checkpoints {
    /// Time between two checkpoints of a lease. `None` disables checkpoints.
    interval_ms: Option<u64>,
    /// The leases that need checkpoints, because their TTL is longer than the interval.
    long_leases: HashMap<i64, CheckpointSchedule>,
    /// Contains `(check_at, id)` for each lease in `long_leases`. If a lease was renewed since it was queued, it needs
    /// no checkpoint at `check_at`, and `next_batch` only queues it again.
    queue: BTreeSet<(u64, i64)>,
    /// Ids of leases that have a replicated checkpoint. The next renewal of such a lease must clear its checkpoint.
    /// This set is used even if checkpoints are disabled, because an earlier leader may have proposed checkpoints.
    checkpointed_leases: HashSet<i64>,
    /// Time of the last call of `next_batch`, in whole seconds.
    current_second: u64,
    /// Number of checkpoint proposals made in `current_second`.
    batches_in_second: u32,
}

#[derive(Debug)]
struct CheckpointSchedule {
    /// Time of the latest of these events: the grant, the last renewal, and the last checkpoint of the lease.
    last_update: u64,
    /// The time at which `next_batch` checks whether the lease needs a checkpoint.
    check_at: u64,
}

impl Checkpoints {
    pub(crate) fn new(interval_ms: Option<u64>) -> Self {
        Self { interval_ms, ..Self::default() }
    }

    pub(crate) fn clear(&mut self) {
        *self = Self::new(self.interval_ms);
    }

    pub(crate) fn insert(&mut self, id: i64, ttl_ms: u64, has_checkpoint: bool, now: u64) {
        self.remove(id);
        if has_checkpoint {
            self.checkpointed_leases.insert(id);
        }
        if let Some(interval) = self.interval_ms
            && ttl_ms > interval
        {
            let check_at = now + interval;
            self.long_leases.insert(id, CheckpointSchedule { last_update: now, check_at });
            self.queue.insert((check_at, id));
        }
    }

    pub(crate) fn remove(&mut self, id: i64) {
        self.checkpointed_leases.remove(&id);
        if let Some(schedule) = self.long_leases.remove(&id) {
            self.queue.remove(&(schedule.check_at, id));
        }
    }

    /// Returns whether the lease `id` needs regular checkpoints.
    pub(crate) fn has_schedule(&self, id: i64) -> bool {
        self.long_leases.contains_key(&id)
    }

    /// Must be called when a lease was renewed. Returns whether the lease has a checkpoint that must be cleared.
    pub(crate) fn on_renewed(&mut self, id: i64, now: u64) -> bool {
        if let Some(schedule) = self.long_leases.get_mut(&id) {
            schedule.last_update = now;
        }
        self.checkpointed_leases.remove(&id)
    }

    /// Returns the time at which [`Self::next_batch`] must be called again.
    pub(crate) fn next_tick_at(&self) -> Option<u64> {
        let &(check_at, _) = self.queue.first()?;
        // If this second has reached its limit of checkpoint proposals, due checkpoints wait for the next second.
        let is_limit_reached = self.batches_in_second >= BATCHES_PER_SECOND_MAX;
        let next_second_at = (self.current_second + 1) * 1000;
        if is_limit_reached && check_at < next_second_at {
            return Some(next_second_at);
        }
        Some(check_at)
    }

    /// Returns the leases for the next checkpoint proposal, with their remaining seconds. The function `remaining`
    /// returns the remaining seconds of a lease. It returns `None` if the lease needs no checkpoint, because it has
    /// expired or still has its full TTL.
    pub(crate) fn next_batch(&mut self, now: u64, remaining: impl Fn(i64) -> Option<i64>) -> Vec<LeaseCheckpoint> {
        let mut batch = Vec::new();
        if self.current_second != now / 1000 {
            self.current_second = now / 1000;
            self.batches_in_second = 0;
        }
        let Some(interval) = self.interval_ms else { return batch };
        if self.batches_in_second >= BATCHES_PER_SECOND_MAX {
            return batch;
        }
        while batch.len() < BATCH_LEASES_MAX
            && let Some(&(check_at, id)) = self.queue.first()
            && check_at <= now
        {
            self.queue.pop_first();
            let schedule = self.long_leases.get_mut(&id).expect("`queue` and `long_leases` contain the same leases");
            // If the lease was renewed since it was queued, its checkpoint is not due yet.
            let is_due = schedule.last_update + interval <= now;
            if is_due {
                schedule.last_update = now;
                if let Some(remaining_ttl) = remaining(id) {
                    batch.push(LeaseCheckpoint { id, remaining_ttl });
                    self.checkpointed_leases.insert(id);
                }
            }
            schedule.check_at = schedule.last_update + interval;
            self.queue.insert((schedule.check_at, id));
        }
        if !batch.is_empty() {
            self.batches_in_second += 1;
        }
        batch
    }
}
