//! The lease actor renews leases without a log entry, and proposes to revoke expired leases.
//!
//! The actor owns the [`Expirer`]. The inbox of the actor has two lanes. The control lane receives notices from the
//! applier, changes of leadership, and ticks of a timer. The data lane receives requests from API handlers, which retry
//! if the lane is full. After a renewal, the handler must check that the current view still contains the lease, because
//! the lease may have been revoked during the renewal.

use std::collections::VecDeque;
use std::sync::{
    Arc, Mutex, MutexGuard, PoisonError,
    atomic::{AtomicU64, Ordering::Relaxed},
};
use std::time::{Duration, Instant};

use tokio::sync::{Notify, oneshot};

use super::{Expirer, LeaseNotice, LeaseSet, Renewal};
use crate::{
    actor::{
        Actor, Inbox, Message, NoEffect, Sender, Turn,
        placement::ActorThreads,
        shell::Flow,
        spawn_task,
        timers::{QUIET_INTERVAL, next_tick},
    },
    pb::etcdserverpb::LeaseCheckpoint,
    sim::{self, Bug, HashMap},
    telemetry::logs::LogRateLimiter,
};

#[derive(Debug)]
pub enum LeaseRequest {
    /// Renews a lease. If the lease has already expired, the answer is sent after the lease was revoked.
    Renew { id: i64, answer: oneshot::Sender<RenewalAnswer> },
    /// Returns the remaining time in milliseconds, or `None` if this actor has no deadline for the lease.
    Remaining { id: i64, answer: oneshot::Sender<Option<i64>> },
    /// Returns the ids of all leases, ordered by remaining time. The list is empty if this member is not the leader.
    List { answer: oneshot::Sender<Vec<i64>> },
}

/// The answer to a request to renew a lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RenewalAnswer {
    /// The lease was renewed for `ttl` seconds. If `clear_checkpoint` is set, the replicated checkpoint of the lease is
    /// outdated. The handler must then remove this checkpoint before it answers the client.
    Ttl {
        ttl: i64,
        clear_checkpoint: bool,
    },
    /// The lease had already expired, and is now revoked.
    Revoked,
    /// The actor has no deadline for the lease. If the current view contains the lease, it was granted a moment ago,
    /// and the handler must retry.
    Unknown,
    NotLeader,
}

impl Message for LeaseRequest {
    const KINDS: &'static [&'static str] = &["renew", "remaining", "list"];

    fn kind(&self) -> usize {
        match self {
            LeaseRequest::Renew { .. } => 0,
            LeaseRequest::Remaining { .. } => 1,
            LeaseRequest::List { .. } => 2,
        }
    }
}

pub enum Control {
    /// Leases that the applier has granted or revoked.
    Notices(Vec<LeaseNotice>),
    /// This member has become the leader, and has applied all entries of earlier terms.
    BecameLeader {
        term: u64,
    },
    Demoted,
    /// Sent by a timer to wake the actor. After each batch of messages, the actor checks whether deadlines have passed.
    Tick,
    Stop,
}

pub type LeaseSender = Sender<LeaseRequest, Control>;
pub type LeaseInbox = Inbox<LeaseRequest, Control>;

/// Maximum number of requests in the inbox. API handlers retry if the inbox is full.
const REQUESTS_MAX: usize = 10_000;
/// If the process stood still for at least this time, leases are extended by it. Shorter pauses are normal.
const STALL_MS_MIN: u64 = 500;
/// How long a call about a lease waits for the leader to apply committed entries.
pub const APPLY_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum time by which one stall extends leases.
const STALL_MS_MAX: u64 = 60_000;
/// How often the timer checks whether the actor needs a tick.
const TICK_CHECK_INTERVAL: Duration = Duration::from_millis(50);
/// While the next tick is further away than this, a short stall costs no lease. The timer then checks only once a second.
const NEAR_TICK_MS: u64 = 3_000;

/// Creates the inbox of the lease actor. The inbox must exist before the actor: the `Node` sends requests to this
/// inbox, and the actor needs the `Node` for its proposals.
pub fn inbox() -> (LeaseSender, LeaseInbox) {
    Inbox::new("lease_expirer", REQUESTS_MAX, usize::MAX)
}

/// Starts the lease actor, and a timer that sends ticks to the actor. The function `leases` returns the leases of the
/// current view. The function `backlog` returns `None` unless renewals depend on committed entries that are not applied
/// yet. All deadlines are in milliseconds since `start`.
pub fn start<P: Proposer + Send>(
    actor_threads: &mut ActorThreads,
    (sender, inbox): (LeaseSender, LeaseInbox),
    expirer: Expirer,
    proposer: P,
    leases: impl Fn() -> LeaseSet + Send + 'static,
    backlog: impl Fn() -> Option<Backlog> + Send + 'static,
    start: Instant,
) {
    let timer = Arc::new(Timer::default());
    let actor_timer = timer.clone();
    actor_threads.start(inbox, (), move || LeaseActor::new(expirer, proposer, Box::new(leases), actor_timer, start));
    spawn_task(async move {
        loop {
            let now = start.elapsed().as_millis() as u64;
            let backlog = backlog();
            if timer.on_check(now, backlog) || timer.next_tick_at() <= now {
                sender.control(Control::Tick);
            }
            if backlog.is_some() || timer.next_tick_at() < now + NEAR_TICK_MS {
                tokio::time::sleep(TICK_CHECK_INTERVAL).await;
            } else {
                timer.expect_pause(QUIET_INTERVAL);
                tokio::select! {
                    () = next_tick(QUIET_INTERVAL) => {}
                    () = timer.tick_is_near.notified() => {}
                }
            }
        }
    });
}

/// The committed entries that the applier has not applied yet: those after `applied`, up to `commit`.
#[derive(Clone, Copy, Debug)]
pub struct Backlog {
    pub applied: u64,
    pub commit: u64,
}

/// The timer that sends ticks to the actor. It also notices stalls, in which renewals are not answered: when the whole
/// process stands still, for example because its machine was suspended, and when renewals time out because the applier is
/// late. A slow applier alone is no stall. All times are in milliseconds since the start.
pub struct Timer {
    /// When the actor needs the next tick. `u64::MAX` means never.
    next_tick_at: AtomicU64,
    /// Notified when `next_tick_at` becomes earlier, and is less than [`NEAR_TICK_MS`] away.
    tick_is_near: Notify,
    stalls: Mutex<Stalls>,
}

#[derive(Default)]
struct Stalls {
    /// The time up to which stalls are counted. 0 if the timer does not run.
    checked_at: u64,
    /// The length of a stall that the actor does not know yet.
    unreported_ms: u64,
    /// The counted part of the current stall.
    counted_ms: u64,
    /// How long the timer sleeps after its last check, if that is longer than usual.
    expected_pause_ms: u64,
    /// The times at which the timer has first seen commit indexes that are not applied yet, and these indexes.
    commits: VecDeque<(u64, u64)>,
}

impl Stalls {
    /// Counts the time since the last check as a stall.
    fn count_until(&mut self, now: u64) {
        let counted = now.saturating_sub(self.checked_at).min(STALL_MS_MAX - self.counted_ms);
        self.counted_ms += counted;
        self.unreported_ms += counted;
        self.checked_at = now;
    }

    /// Returns whether a renewal that has waited for the applier would time out now.
    fn is_applier_late(&mut self, now: u64, backlog: Option<Backlog>) -> bool {
        let Some(Backlog { applied, commit }) = backlog else {
            self.commits.clear();
            return false;
        };
        self.commits.retain(|(_, index)| *index > applied);
        if self.commits.back().is_none_or(|(_, index)| *index < commit) {
            self.commits.push_back((now, commit));
        }
        let is_overdue = |(seen_at, _): &(u64, u64)| now - seen_at > APPLY_TIMEOUT.as_millis() as u64;
        // The newest overdue index is applied last, so the older ones are not needed.
        while self.commits.get(1).is_some_and(is_overdue) {
            self.commits.pop_front();
        }
        self.commits.front().is_some_and(is_overdue)
    }
}

impl Default for Timer {
    fn default() -> Self {
        Self { next_tick_at: u64::MAX.into(), tick_is_near: Notify::new(), stalls: Mutex::default() }
    }
}

impl Timer {
    /// When the actor needs the next tick, in milliseconds. `u64::MAX` means never.
    pub fn next_tick_at(&self) -> u64 {
        self.next_tick_at.load(Relaxed)
    }

    fn set_next_tick(&self, at: u64, now: u64) {
        if at < self.next_tick_at.swap(at, Relaxed) && at < now + NEAR_TICK_MS {
            self.tick_is_near.notify_one();
        }
    }

    fn expect_pause(&self, pause: Duration) {
        self.stalls.lock().unwrap_or_else(PoisonError::into_inner).expected_pause_ms = pause.as_millis() as u64;
    }

    /// Adds the time since the timer ran last, if that is too long. After a stall, either the timer or the actor notices
    /// it first.
    fn update(&self, now: u64) -> MutexGuard<'_, Stalls> {
        let mut stalls = self.stalls.lock().unwrap_or_else(PoisonError::into_inner);
        let pause = now.saturating_sub(stalls.checked_at);
        if stalls.checked_at > 0 && pause >= stalls.expected_pause_ms + STALL_MS_MIN {
            stalls.count_until(now);
        }
        stalls
    }

    /// Returns whether the actor must learn of a stall. It must do so at once, or it would also extend leases that were
    /// renewed after the stall.
    fn on_check(&self, now: u64, backlog: Option<Backlog>) -> bool {
        let mut stalls = self.update(now);
        stalls.expected_pause_ms = 0;
        if stalls.is_applier_late(now, backlog) {
            stalls.count_until(now);
        } else {
            (stalls.checked_at, stalls.counted_ms) = (now.max(1), 0);
        }
        stalls.unreported_ms > 0
    }

    /// Returns how long this member has stood still, or 0 if there was no stall since the last call.
    fn take_stall(&self, now: u64) -> u64 {
        std::mem::take(&mut self.update(now).unreported_ms)
    }
}

/// Returns the milliseconds from `start` to `now`. The result is rounded up. Otherwise a new lease could expire a
/// fraction of a millisecond too early.
pub fn elapsed_ms_rounded_up(start: Instant, now: Instant) -> u64 {
    now.saturating_duration_since(start).as_micros().div_ceil(1000) as u64
}

/// Proposes log entries for the lease actor.
pub trait Proposer: Unpin + 'static {
    /// Proposes to revoke leases. Does nothing if this member is no longer the leader of `term`.
    fn revoke(&mut self, ids: Vec<i64>, term: u64);
    /// Proposes to replicate the remaining times of leases. Does nothing if this member is no longer the leader of
    /// `term`.
    fn checkpoint(&mut self, checkpoints: Vec<LeaseCheckpoint>, term: u64);
    /// Called when an expired lease was revoked. `delay` is the time since the lease's deadline, for metrics.
    fn record_revocation_delay(&mut self, _delay: Duration) {}
}

pub struct LeaseActor<P> {
    expirer: Expirer,
    /// The term in which this member has become the leader.
    term: u64,
    proposer: P,
    /// Returns the leases of the current view.
    leases: Box<dyn Fn() -> LeaseSet>,
    /// The expirer gets all times in milliseconds since this moment.
    start: Instant,
    /// Clients that tried to renew an expired lease, by lease id. They get an answer when the lease is revoked.
    pending_renewals: HashMap<i64, Vec<oneshot::Sender<RenewalAnswer>>>,
    timer: Arc<Timer>,
    stall_log_limiter: LogRateLimiter,
}

impl<P: Proposer> LeaseActor<P> {
    /// Creates the actor. After each turn, the actor tells `timer` when it needs the next tick.
    pub fn new(
        expirer: Expirer,
        proposer: P,
        leases: Box<dyn Fn() -> LeaseSet>,
        timer: Arc<Timer>,
        start: Instant,
    ) -> Self {
        let (pending_renewals, stall_log_limiter) = (HashMap::default(), LogRateLimiter::default());
        Self { expirer, term: 0, proposer, leases, start, pending_renewals, timer, stall_log_limiter }
    }

    /// Extends all leases after a stall. Must run before each message, so that no lease expires before that.
    fn extend_after_stall(&mut self, now: Instant) {
        let now = self.elapsed_ms(now);
        let stalled_ms = self.timer.take_stall(now);
        if stalled_ms > 0 && !self.expirer.is_empty() {
            if let Some(suppressed) = self.stall_log_limiter.admit() {
                tracing::warn!(
                    stalled_ms,
                    suppressed,
                    "this member could not answer renewals, so it extends all leases by this time"
                );
            }
            self.expirer.on_stalled(stalled_ms, now);
        }
    }

    fn elapsed_ms(&self, now: Instant) -> u64 {
        now.saturating_duration_since(self.start).as_millis() as u64
    }

    fn elapsed_ms_rounded_up(&self, now: Instant) -> u64 {
        elapsed_ms_rounded_up(self.start, now)
    }

    fn on_revoked(&mut self, id: i64, now: u64) {
        if let Some(late) = self.expirer.remaining_ms(id, now).filter(|left| *left < 0) {
            self.proposer.record_revocation_delay(Duration::from_millis(late.unsigned_abs()));
        }
        self.expirer.on_revoked(id);
        for answer in self.pending_renewals.remove(&id).unwrap_or_default() {
            let _ = answer.send(RenewalAnswer::Revoked);
        }
    }

    /// Removes the pending renewals of clients that have disconnected. The renewal of an expired lease waits until the
    /// lease is revoked. While revocations fail, clients time out and retry, so their old renewals would use more and
    /// more memory.
    fn remove_renewals_of_disconnected_clients(&mut self) {
        self.pending_renewals.retain(|_, answers| {
            answers.retain(|answer| !answer.is_closed());
            !answers.is_empty()
        });
    }

    fn propose_revocations_and_checkpoints(&mut self, now: Instant) {
        let now = self.elapsed_ms(now);
        let expired = self.expirer.tick(now);
        if !expired.is_empty() {
            self.proposer.revoke(expired, self.term);
        }
        loop {
            let checkpoints = self.expirer.next_checkpoints(now);
            if checkpoints.is_empty() {
                break;
            }
            self.proposer.checkpoint(checkpoints, self.term);
        }
        self.timer.set_next_tick(self.expirer.next_tick_at().unwrap_or(u64::MAX), now);
    }
}

impl<P: Proposer> Actor for LeaseActor<P> {
    type Message = LeaseRequest;
    type Control = Control;
    type Effect = NoEffect;

    fn on_message(&mut self, request: LeaseRequest, turn: &mut Turn<Self>) {
        self.extend_after_stall(turn.now);
        match request {
            LeaseRequest::Renew { id, answer } => {
                let renewed = match self.expirer.on_renew(id, self.elapsed_ms_rounded_up(turn.now)) {
                    Renewal::Renewed { ttl, clear_checkpoint } => {
                        // If the view still contains a checkpoint, clear it again, because an earlier request to clear
                        // it may have failed.
                        let leases = (self.leases)();
                        let has_checkpoint = leases.remaining_at_checkpoint(id).is_some_and(|remaining| remaining > 0);
                        let clear_checkpoint =
                            (clear_checkpoint || has_checkpoint) && !sim::has(Bug::RenewalKeepsCheckpoint);
                        if let Some(deadline) = leases.deadline(id).filter(|_| !clear_checkpoint) {
                            self.expirer.let_handlers_renew(id, deadline);
                        }
                        RenewalAnswer::Ttl { ttl, clear_checkpoint }
                    }
                    Renewal::Expired => {
                        self.pending_renewals.entry(id).or_default().push(answer);
                        return;
                    }
                    Renewal::Unknown => RenewalAnswer::Unknown,
                    Renewal::NotLeader => RenewalAnswer::NotLeader,
                };
                let _ = answer.send(renewed);
            }
            LeaseRequest::Remaining { id, answer } => {
                // Adds 1 ms to the current time, so that the remaining time is always less than the full TTL, as in
                // etcd.
                let _ = answer.send(self.expirer.remaining_ms(id, self.elapsed_ms_rounded_up(turn.now) + 1));
            }
            LeaseRequest::List { answer } => {
                let _ = answer.send(self.expirer.ids_by_remaining_time());
            }
        }
    }

    fn on_control(&mut self, message: Control, turn: &mut Turn<Self>) -> Flow {
        self.extend_after_stall(turn.now);
        match message {
            Control::Notices(notices) => {
                let now = self.elapsed_ms_rounded_up(turn.now);
                for notice in notices {
                    match notice {
                        LeaseNotice::Granted { id, ttl } => self.expirer.on_granted(id, ttl, now),
                        LeaseNotice::Revoked { id } => self.on_revoked(id, now),
                    }
                }
            }
            Control::BecameLeader { term } => {
                self.term = term;
                // IMPORTANT: read the leases here and not earlier. If a lease is granted at the same time, either this
                // set contains it, or the actor receives the notice about it after this message.
                self.expirer.on_became_leader(self.elapsed_ms_rounded_up(turn.now), &(self.leases)());
            }
            Control::Demoted => {
                self.expirer.on_demoted();
                for (_, answers) in self.pending_renewals.drain() {
                    for answer in answers {
                        let _ = answer.send(RenewalAnswer::NotLeader);
                    }
                }
            }
            Control::Tick => self.remove_renewals_of_disconnected_clients(),
            Control::Stop => return Flow::Stop,
        }
        Flow::Continue
    }

    fn on_turn_end(&mut self, turn: &mut Turn<Self>) {
        self.propose_revocations_and_checkpoints(turn.now);
    }
}

#[cfg(test)]
mod tests {
    use std::{cell::RefCell, rc::Rc, time::Duration};

    use super::*;
    use crate::{lease::Leases, storage::WriteBatch};

    /// A proposer that ignores all proposals, as if no revocation succeeded.
    struct IgnoringProposer;

    impl Proposer for IgnoringProposer {
        fn revoke(&mut self, _: Vec<i64>, _: u64) {}
        fn checkpoint(&mut self, _: Vec<LeaseCheckpoint>, _: u64) {}
    }

    #[test]
    fn renewals_of_disconnected_clients_are_removed_while_revocations_fail() {
        let actor_start = Instant::now();
        let mut leases = Leases::new(1);
        leases.grant(7, 1, &mut WriteBatch::default()).expect("the lease is granted");
        let view = Box::new(move || leases.current_set().clone());
        let mut actor =
            LeaseActor::new(Expirer::new(100, 7_000, None), IgnoringProposer, view, Arc::default(), actor_start);
        let turn = |elapsed_ms| Turn::new(actor_start + Duration::from_millis(elapsed_ms));
        actor.on_control(Control::BecameLeader { term: 2 }, &mut turn(0));
        actor.on_turn_end(&mut turn(60_000));
        let renew = |actor: &mut LeaseActor<IgnoringProposer>| {
            let (answer, renewed) = oneshot::channel();
            actor.on_message(LeaseRequest::Renew { id: 7, answer }, &mut turn(60_000));
            renewed
        };
        let mut connected = renew(&mut actor);
        for _ in 0..1_000 {
            drop(renew(&mut actor));
        }
        actor.on_control(Control::Tick, &mut turn(67_000));
        assert_eq!(actor.pending_renewals[&7].len(), 1);
        actor.on_control(Control::Notices(vec![LeaseNotice::Revoked { id: 7 }]), &mut turn(67_000));
        assert_eq!(connected.try_recv(), Ok(RenewalAnswer::Revoked));
        drop(renew(&mut actor));
        actor.on_control(Control::Tick, &mut turn(67_000));
        assert!(actor.pending_renewals.is_empty());
    }

    #[test]
    fn a_client_keeps_its_lease_if_the_process_stood_still() {
        let (start, timer) = (Instant::now(), Arc::new(Timer::default()));
        let mut leases = Leases::new(1);
        leases.grant(7, 5, &mut WriteBatch::default()).expect("the lease is granted");
        let view = Box::new(move || leases.current_set().clone());
        let expirer = Expirer::new(100, 7_000, None);
        let mut actor = LeaseActor::new(expirer, IgnoringProposer, view, timer.clone(), start);
        let turn = |ms| Turn::new(start + Duration::from_millis(ms));
        timer.on_check(1, None);
        actor.on_control(Control::BecameLeader { term: 2 }, &mut turn(1));
        let mut remaining = |ms, timer_runs_first| {
            if timer_runs_first {
                assert_eq!(timer.on_check(ms, None), ![101, 20_201].contains(&ms), "the actor needs a tick");
            }
            actor.on_control(Control::Tick, &mut turn(ms));
            actor.on_turn_end(&mut turn(ms));
            timer.on_check(ms, None);
            actor.expirer.remaining_ms(7, ms)
        };
        assert_eq!(remaining(101, true), Some(5_000));
        assert_eq!(remaining(10_101, true), Some(5_000));
        assert_eq!(remaining(20_101, false), Some(5_000), "the actor noticed the stall before the timer");
        assert_eq!(remaining(20_201, true), Some(4_900), "a stall counts once");
        assert_eq!(remaining(3_620_201, true), Some(4_900 + 60_000 - 3_600_000), "only a minute counts");
    }

    #[test]
    fn a_late_applier_counts_while_renewals_time_out_for_up_to_a_minute() {
        let (timer, mut now) = (Timer::default(), 0);
        // An entry is committed each millisecond. `applied` returns the applied index at a given time.
        let mut extension = |ms: u64, applied: fn(u64) -> u64| {
            for _ in 0..ms / 50 {
                now += 50;
                timer.on_check(now, (applied(now) < now).then(|| Backlog { applied: applied(now), commit: now }));
            }
            timer.take_stall(now)
        };
        assert_eq!(extension(1_000, |now| now), 0);
        assert_eq!(extension(9_000, |now| now / 900 * 900), 0, "slow syncs, but renewals are answered");
        assert_eq!(extension(10_000, |_| 10_000), 8_950, "the applier stands still");
        assert_eq!(extension(10_000, |now| now - 3_000), 10_000, "it works, but is always late");
        assert_eq!([extension(100_000, |_| 27_000), extension(50, |now| now)], [41_050, 0]);
        assert_eq!(extension(3_000, |_| 130_050), 1_950);
    }

    #[test]
    fn each_renewal_asks_to_clear_the_checkpoint_until_it_is_gone() {
        // Reference: semantics.md L-31 in `tests/data/reference/semantics.md`
        let leases = Rc::new(RefCell::new(Leases::new(1)));
        let leases_of_view = leases.clone();
        let view = Box::new(move || leases_of_view.borrow().current_set().clone());
        let start = Instant::now();
        let batch = &mut WriteBatch::default();
        let checkpoint = |remaining| leases.borrow_mut().checkpoint(7, remaining, false, &mut WriteBatch::default());
        leases.borrow_mut().grant(7, 60, batch).expect("the lease is granted");
        checkpoint(20).expect("the lease is granted");
        let mut actor = LeaseActor::new(Expirer::new(100, 7_000, None), IgnoringProposer, view, Arc::default(), start);
        actor.on_control(Control::BecameLeader { term: 2 }, &mut Turn::new(start));
        let mut renewal_clears_checkpoint = || {
            let (answer, mut renewed) = oneshot::channel();
            actor.on_message(LeaseRequest::Renew { id: 7, answer }, &mut Turn::new(start));
            matches!(renewed.try_recv(), Ok(RenewalAnswer::Ttl { ttl: 60, clear_checkpoint: true }))
        };
        assert!(renewal_clears_checkpoint());
        assert!(renewal_clears_checkpoint(), "the first request may have failed");
        checkpoint(0).expect("the lease is granted");
        assert!(!renewal_clears_checkpoint());
    }

    #[test]
    fn new_leader_sets_a_deadline_for_a_lease_that_was_just_granted() {
        // Reference: semantics.md H-38. The notice about the lease arrives before the actor knows that this member is
        // the leader.
        let leases = Rc::new(RefCell::new(Leases::new(1)));
        let leases_of_view = leases.clone();
        let view = Box::new(move || leases_of_view.borrow().current_set().clone());
        let start = Instant::now();
        let mut actor = LeaseActor::new(Expirer::new(100, 7_000, None), IgnoringProposer, view, Arc::default(), start);
        leases.borrow_mut().grant(7, 60, &mut WriteBatch::default()).expect("the lease is granted");
        let mut turn = Turn::new(start + Duration::from_secs(1));
        actor.on_control(Control::Notices(vec![LeaseNotice::Granted { id: 7, ttl: 60 }]), &mut turn);
        actor.on_control(Control::BecameLeader { term: 2 }, &mut turn);
        let (answer, mut renewed) = oneshot::channel();
        actor.on_message(LeaseRequest::Renew { id: 7, answer }, &mut turn);
        assert_eq!(renewed.try_recv(), Ok(RenewalAnswer::Ttl { ttl: 60, clear_checkpoint: false }));
    }
}
