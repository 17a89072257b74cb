//! The core of the lease expirer. It manages the deadlines of all leases on the leader, and reads no clock: the caller
//! passes the current time in milliseconds.
//!
//! The deadlines are not replicated, and only the leader has them. The caller must report all grants and revocations in
//! the order of the log. It must call [`LeaseExpirer::take_expired`] at [`LeaseExpirer::next_tick_at`] and after each
//! revocation. Before it proposes a revocation, it must confirm with a quorum that this member is still the leader.
//!
//! Invariants:
//! 1. [`LeaseExpirer::take_expired`] returns a lease only at or after its deadline. The deadline is at least one TTL
//!    after the last grant or renewal.
//! 2. Each lease has exactly one entry, either in `queue` or in `revoking`. So renewals need no additional memory.
//! 3. `revoking` contains at most `revoking_max` leases.
//! 4. In a cluster, a new leader ends no lease before its remaining time and two election timeouts have passed.
//!
//! The reason for invariant 4: a partitioned leader goes on renewing leases for up to two election timeouts, and its
//! successor may be elected at once. A new leader must always assume this overlap, because a member may have voted
//! before its election timeout had passed, in this election or in the previous one. etcd extends leases by only one
//! election timeout, because another one has passed before its election begins.
//!
//! Leases are revoked in large batches, because small ones cost more CPU per lease. So [`LeaseExpirer::take_expired`]
//! returns no leases while more than half of `revoking_max` revocations are in flight.

use std::collections::{BTreeSet, HashMap};

use actd_client::pb::etcdserverpb::LeaseCheckpoint;
use actd_kit::sim;

use super::checkpoints::Checkpoints;
use crate::lease::{Deadline, LeaseSet, LeaseSummary, secs_to_ms};

/// Maximum number of revocations in flight. The server rejects proposals if 5,000 committed entries are not applied
/// yet. At most a fifth of these entries may be revocations, so that other requests still succeed when many leases
/// expire.
pub const REVOKING_MAX: usize = 1_000;
/// The `check_at` that puts an expired lease at the front of the queue. It is used when a client tries to renew the
/// lease and so waits for its revocation. The lease does not wait for the knob `revocations_per_second`.
const AT_ONCE: u64 = 0;

/// If there are at least this many leases, a new leader spreads their deadlines over time.
const SPREAD_LEASES_MIN: usize = 1_000;
/// When deadlines are spread over time, at most this many leases expire in any one second.
const SPREAD_LEASES_PER_SECOND_MAX: u64 = 750;

/// Holds the deadlines of all leases while this member is the leader. On a follower, it is empty.
#[derive(Debug)]
pub struct LeaseExpirer {
    is_leader: bool,
    timers: HashMap<i64, Timer>,
    /// Contains `(check_at, id)` for each lease that is not being revoked. At `check_at`, `take_expired` checks whether
    /// the lease has expired. If the lease was renewed since it was queued, it is queued again with its new deadline.
    queue: BTreeSet<(u64, i64)>,
    /// The leases that are being revoked, as `(proposed_at, id)`.
    revoking: BTreeSet<(u64, i64)>,
    revoking_max: usize,
    checkpoints: Checkpoints,
    election_timeout_ms: u64,
    /// Until this time, a former leader may still renew leases.
    overlap_end: u64,
    request_timeout_ms: u64,
}

#[derive(Debug)]
struct Timer {
    deadline: u64,
    /// A second deadline, which API handlers can extend directly. `None` if only the expirer can renew the lease. The
    /// later of the two deadlines is valid.
    shared_deadline: Option<Deadline>,
    ttl: i64,
    state: TimerState,
}

impl Timer {
    fn new(deadline: u64, ttl: i64) -> Self {
        Self { deadline, shared_deadline: None, ttl, state: TimerState::Queued { check_at: deadline } }
    }

    /// Returns the deadline that is valid, including renewals by API handlers.
    fn deadline(&self) -> u64 {
        match &self.shared_deadline {
            Some(shared_deadline) => shared_deadline.get().max(self.deadline),
            None => self.deadline,
        }
    }

    /// Returns whether the deadline of the lease has passed. If so, also prevents API handlers from renewing the lease.
    fn disable_renewals_if_expired(&mut self, now: u64) -> bool {
        if self.deadline > now {
            return false;
        }
        let Some(shared_deadline) = &self.shared_deadline else { return true };
        // This is one atomic step, so a handler cannot renew the lease between the check and the revocation.
        let Some(renewed_deadline) = shared_deadline.disable_renewals_if_expired(now) else { return false };
        // The shared deadline is gone now, but the delay of the revocation is measured from it.
        self.deadline = self.deadline.max(renewed_deadline);
        true
    }
}

/// Disables direct renewals when the lease is revoked or this member loses the leadership. API handlers reach the
/// shared deadline through views, which outlive the timer. Without this step, they could go on renewing the lease.
impl Drop for Timer {
    fn drop(&mut self) {
        if let Some(shared_deadline) = &self.shared_deadline {
            shared_deadline.disable_renewals();
        }
    }
}

#[derive(Clone, Copy, Debug)]
enum TimerState {
    /// The lease waits in `queue`. At `check_at`, the expirer checks whether it has expired.
    Queued { check_at: u64 },
    /// The lease is in `revoking`. Its revocation was proposed at `proposed_at`.
    Revoking { proposed_at: u64 },
}

/// The result of an attempt to renew a lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Renewal {
    /// The lease was renewed for its full TTL. If `clear_checkpoint` is set, the caller must remove the replicated
    /// checkpoint before it answers the client. Otherwise a new leader would use the old remaining time, and the lease
    /// would expire too early.
    Renewed {
        ttl: i64,
        clear_checkpoint: bool,
    },
    /// The lease has expired and cannot be renewed. The caller must wait until the lease is revoked, and then answer
    /// with a TTL of 0.
    Expired,
    /// The expirer has no deadline for this lease. If the current view contains the lease, it was granted a moment ago,
    /// and the expirer does not know about the grant yet.
    Unknown,
    NotLeader,
}

impl LeaseExpirer {
    /// `checkpoint_interval_ms` is the time between two checkpoints of a lease. `None` disables checkpoints.
    pub fn new(election_timeout_ms: u64, request_timeout_ms: u64, checkpoint_interval_ms: Option<u64>) -> Self {
        Self {
            is_leader: false,
            timers: HashMap::default(),
            queue: BTreeSet::new(),
            revoking: BTreeSet::new(),
            revoking_max: REVOKING_MAX,
            checkpoints: Checkpoints::new(checkpoint_interval_ms),
            election_timeout_ms,
            overlap_end: 0,
            request_timeout_ms,
        }
    }

    /// Sets the maximum number of revocations in flight. The minimum is 1.
    #[cfg(test)]
    pub(crate) fn set_revoking_max(&mut self, max: usize) {
        self.revoking_max = max.max(1);
    }

    /// Must be called when this member is the leader and has applied all entries of earlier terms. Gives each lease its
    /// full TTL again. But a lease with a checkpoint gets only the remaining time that the checkpoint contains.
    pub(crate) fn on_became_leader(&mut self, now: u64, leases: &LeaseSet, has_other_voters: bool) {
        self.on_demoted();
        self.is_leader = true;

        // A partitioned former leader may still renew leases for two election timeouts. Count the leases' time only
        // from then on, so that no lease expires earlier than its client was promised (invariant 4).
        self.overlap_end = if has_other_voters { now + 2 * self.election_timeout_ms } else { 0 };
        sim::plant_bug!(ShortLeaseExtension, self.overlap_end = 0);
        // As in etcd, all leases get at least one more election timeout.
        let start = self.overlap_end.max(now + self.election_timeout_ms);

        let mut deadlines: Vec<(u64, i64)> = Vec::with_capacity(leases.len());
        self.timers.reserve(leases.len());
        for LeaseSummary { id, ttl, remaining_at_checkpoint } in leases.iter() {
            let has_checkpoint = remaining_at_checkpoint > 0;
            let seconds_left = if has_checkpoint { remaining_at_checkpoint } else { ttl };
            sim::plant_bug!(IgnoredLeaseCheckpoint, let seconds_left = ttl);
            deadlines.push((start + secs_to_ms(seconds_left), id));
            // The timer gets its deadline below, when the deadlines have been spread.
            self.timers.insert(id, Timer::new(0, ttl));
            self.checkpoints.insert(id, secs_to_ms(ttl), has_checkpoint, now);
        }

        // All leases restart at the same time, so leases with the same TTL would all expire at once. If there are many
        // leases, spread their deadlines to avoid a burst of revocations.
        if deadlines.len() >= SPREAD_LEASES_MIN {
            spread_deadlines(&mut deadlines);
        }
        for (deadline, id) in &deadlines {
            let timer = self.timers.get_mut(id).expect("inserted above");
            timer.deadline = *deadline;
            timer.state = TimerState::Queued { check_at: *deadline };
        }
        self.queue = deadlines.into_iter().collect();
        debug_assert_eq!(self.queue.len(), self.timers.len(), "a new leader queues each lease once");
    }

    /// Must be called when this member is no longer the leader. Removes all deadlines.
    pub(crate) fn on_demoted(&mut self) {
        self.is_leader = false;
        self.timers = HashMap::default();
        self.queue.clear();
        self.revoking.clear();
        self.checkpoints.clear();
    }

    /// Must be called when the applier has granted a lease.
    pub(crate) fn on_granted(&mut self, id: i64, ttl: i64, now: u64) {
        // A follower needs no deadlines. If it becomes the leader, it finds the lease in the view.
        if !self.is_leader {
            return;
        }
        // `on_became_leader` has already set a deadline for each lease that was in the view at that time. Keep that
        // deadline: it includes the election timeout, so a new one could be earlier.
        if self.timers.contains_key(&id) {
            return;
        }
        let deadline = now + secs_to_ms(ttl);
        self.timers.insert(id, Timer::new(deadline, ttl));
        self.queue.insert((deadline, id));
        self.checkpoints.insert(id, secs_to_ms(ttl), false, now);
    }

    /// Must be called when a lease was revoked, or when its revocation has failed because the lease does not exist.
    pub(crate) fn on_revoked(&mut self, id: i64) {
        // The timer may be missing: a follower has no timers, and the leader can learn of one revocation twice.
        let Some(timer) = self.timers.remove(&id) else { return };
        let was_listed = match timer.state {
            TimerState::Queued { check_at } => self.queue.remove(&(check_at, id)),
            TimerState::Revoking { proposed_at } => self.revoking.remove(&(proposed_at, id)),
        };
        debug_assert!(was_listed, "the state of a timer names its entry in `queue` or `revoking`");
        self.checkpoints.remove(id);
    }

    /// Renews a lease for a client.
    pub(crate) fn on_renew(&mut self, id: i64, now: u64) -> Renewal {
        if !self.is_leader {
            return Renewal::NotLeader;
        }
        let Some(timer) = self.timers.get_mut(&id) else { return Renewal::Unknown };
        // A revocation that was proposed cannot be withdrawn.
        let TimerState::Queued { check_at } = timer.state else { return Renewal::Expired };
        if timer.deadline() <= now {
            // Move the lease to the front of the queue. The client gets its answer only after the revocation, and the
            // other renewals on the same stream wait behind that answer.
            self.queue.remove(&(check_at, id));
            self.queue_lease(id, AT_ONCE);
            return Renewal::Expired;
        }

        // A former leader may renew the lease until `overlap_end`, and so promise it until `overlap_end` plus one TTL.
        // This renewal must not move the deadline back before that time.
        let ttl_ms = secs_to_ms(timer.ttl);
        let overlap_deadline = timer.deadline.min(self.overlap_end + ttl_ms);
        timer.deadline = overlap_deadline.max(now + ttl_ms);
        // The old deadline can include the election timeout, which `on_became_leader` adds. So the new deadline can be
        // earlier than the old one. Then the lease must get an earlier place in the queue.
        if timer.deadline < check_at {
            self.queue.remove(&(check_at, id));
            self.queue.insert((timer.deadline, id));
            timer.state = TimerState::Queued { check_at: timer.deadline };
        }
        let clear_checkpoint = self.checkpoints.on_renewed(id, now);
        Renewal::Renewed { ttl: timer.ttl, clear_checkpoint }
    }

    /// Allows API handlers to renew a lease without calling the expirer. They change `shared_deadline`, which is part
    /// of the lease in the view.
    pub(crate) fn let_handlers_renew(&mut self, id: i64, shared_deadline: Deadline) {
        // Leases with a checkpoint schedule are excluded. Each renewal delays their next checkpoint, so the expirer
        // must handle their renewals.
        if self.checkpoints.has_schedule(id) {
            return;
        }
        let Some(timer) = self.timers.get_mut(&id) else { return };
        shared_deadline.enable_renewals(timer.deadline);
        timer.shared_deadline = Some(shared_deadline);
    }

    /// Extends all leases that have not been revoked yet. Must be called when this leader could not answer renewals for
    /// `stalled_ms`, so that clients do not lose leases that they could not renew. No lease is extended beyond its TTL.
    pub(crate) fn on_stalled(&mut self, stalled_ms: u64, now: u64) {
        for timer in self.timers.values_mut() {
            // A revocation that was proposed cannot be withdrawn.
            if matches!(timer.state, TimerState::Revoking { .. }) {
                continue;
            }
            let old_deadline = timer.deadline();
            let full_ttl_deadline = now + secs_to_ms(timer.ttl);
            let extended = (old_deadline + stalled_ms).min(full_ttl_deadline);
            // After an election, the old deadline can be more than one TTL away. It must not become earlier. The entry
            // in `queue` may stay, because `take_expired` checks the deadline again.
            timer.deadline = extended.max(old_deadline);
            if let Some(shared_deadline) = &timer.shared_deadline {
                shared_deadline.enable_renewals(timer.deadline);
            }
        }
    }

    /// Returns the remaining time of a lease in milliseconds. It is 0 or negative if the lease has expired. Returns
    /// `None` if the lease is unknown or this member is not the leader.
    pub(crate) fn remaining_ms(&self, id: i64, now: u64) -> Option<i64> {
        let timer = self.timers.get(&id)?;
        Some(timer.deadline() as i64 - now as i64)
    }

    /// Returns the ids of all leases, sorted by remaining time. The list is empty if this member is not the leader.
    pub(crate) fn ids_by_remaining_time(&self) -> Vec<i64> {
        let mut leases: Vec<(u64, i64)> = self.timers.iter().map(|(id, timer)| (timer.deadline(), *id)).collect();
        leases.sort_unstable();
        leases.into_iter().map(|(_, id)| id).collect()
    }

    #[cfg(test)]
    pub(crate) fn tick(&mut self, now: u64) -> Vec<i64> {
        self.take_expired(now, usize::MAX)
    }

    /// Returns up to `count_max` leases that must be revoked now. Those with the earliest deadlines come first. If a
    /// revocation is not applied within the request timeout, the lease is returned again, after the other expired ones.
    pub(crate) fn take_expired(&mut self, now: u64, count_max: usize) -> Vec<i64> {
        self.requeue_timed_out_revocations(now);
        let mut to_revoke = Vec::new();
        if !self.can_revoke() {
            return to_revoke;
        }
        while to_revoke.len() < count_max && self.revoking.len() < self.revoking_max {
            let Some(&(check_at, id)) = self.queue.first() else { break };
            if check_at > now {
                break;
            }
            self.queue.pop_first();
            let timer = self.timers.get_mut(&id).expect("every lease in `queue` has a timer");
            let has_expired = timer.disable_renewals_if_expired(now);
            if has_expired {
                timer.state = TimerState::Revoking { proposed_at: now };
                self.revoking.insert((now, id));
                to_revoke.push(id);
            } else {
                // The lease was renewed or extended since it was queued.
                let deadline = timer.deadline();
                self.queue_lease(id, deadline);
            }
        }
        debug_assert_eq!(
            self.queue.len() + self.revoking.len(),
            self.timers.len(),
            "each lease is either queued or being revoked"
        );
        to_revoke
    }

    fn requeue_timed_out_revocations(&mut self, now: u64) {
        while let Some(&(proposed_at, id)) = self.revoking.first()
            && proposed_at + self.request_timeout_ms <= now
        {
            self.revoking.pop_first();
            // Queue the lease at `now`, behind the other expired leases. At its old deadline, a lease whose revocation
            // always fails would stay first and hold up the others.
            self.queue_lease(id, now);
        }
    }

    /// Returns the checkpoints for the next proposal. Their remaining times are in seconds and rounded up. The list is
    /// empty if no checkpoints are due.
    pub(crate) fn next_checkpoints(&mut self, now: u64) -> Vec<LeaseCheckpoint> {
        let timers = &self.timers;
        let remaining_seconds = |id: i64| {
            let timer = timers.get(&id)?;
            let seconds = timer.deadline().saturating_sub(now).div_ceil(1000) as i64;
            // An expired lease gets no checkpoint, because a remaining time of 0 would mean the full TTL. A lease that
            // still has its full TTL needs no checkpoint.
            if seconds == 0 || seconds >= timer.ttl {
                return None;
            }
            Some(seconds)
        };
        self.checkpoints.next_batch(now, remaining_seconds)
    }

    /// Returns the time at which [`Self::take_expired`] and [`Self::next_checkpoints`] must be called again.
    pub(crate) fn next_tick_at(&self) -> Option<u64> {
        let retry_at = self.revoking.first().map(|(proposed_at, _)| proposed_at + self.request_timeout_ms);
        let checkpoint_at = self.checkpoints.next_tick_at();
        [retry_at, self.next_check_at(), checkpoint_at].into_iter().flatten().min()
    }

    /// Returns whether the first queued lease may have expired, and could be revoked now if the knob
    /// `revocations_per_second` allows it. A lease that is queued with [`AT_ONCE`] does not count, because it does not
    /// wait for that knob.
    pub(crate) fn has_due_lease(&self, now: u64) -> bool {
        let Some(check_at) = self.next_check_at() else { return false };
        check_at != AT_ONCE && check_at <= now
    }

    /// Returns the `check_at` of the first queued lease, or `None` if there is no room for revocations.
    fn next_check_at(&self) -> Option<u64> {
        if !self.can_revoke() {
            return None;
        }
        let &(check_at, _) = self.queue.first()?;
        Some(check_at)
    }

    /// Returns whether a new batch of revocations may start. At least half of `revoking_max` must be free, because
    /// small batches cost more CPU per lease.
    fn can_revoke(&self) -> bool {
        self.revoking.len() <= self.revoking_max / 2
    }

    /// Returns the number of revocations in flight.
    #[cfg(test)]
    pub(crate) fn revoking_count(&self) -> usize {
        self.revoking.len()
    }

    pub fn len(&self) -> usize {
        self.timers.len()
    }

    pub fn is_empty(&self) -> bool {
        self.timers.is_empty()
    }

    #[cfg(test)]
    pub(super) fn timer_and_queue_len(&self) -> (usize, usize) {
        (self.timers.len(), self.queue.len() + self.revoking.len())
    }

    /// Queues a lease that the caller has removed from `queue` or `revoking`.
    fn queue_lease(&mut self, id: i64, check_at: u64) {
        let timer = self.timers.get_mut(&id).expect("the caller has removed this lease from a queue");
        timer.state = TimerState::Queued { check_at };
        self.queue.insert((check_at, id));
    }
}

/// Delays some deadlines so that at most [`SPREAD_LEASES_PER_SECOND_MAX`] leases expire in the same second. No deadline
/// becomes earlier.
fn spread_deadlines(deadlines: &mut [(u64, i64)]) {
    deadlines.sort_unstable();
    // The gap is not a whole number of milliseconds, so this function counts in microseconds.
    let gap_us = 1_000_000_u64.div_ceil(SPREAD_LEASES_PER_SECOND_MAX);
    let mut earliest_us = 0;
    for (deadline, _id) in deadlines {
        let deadline_us = earliest_us.max(*deadline * 1000);
        *deadline = deadline_us.div_ceil(1000);
        earliest_us = deadline_us + gap_us;
    }
}
