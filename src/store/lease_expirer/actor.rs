//! The shell of the lease expirer. It follows the leadership, passes messages and the time to [`LeaseExpirer`], and
//! proposes revocations and checkpoints.
//!
//! It checks the deadlines after each turn. It also wakes regularly, to check them and to notice stalls.

use std::{
    collections::HashMap,
    time::{Duration, Instant},
};

use actd_client::pb::etcdserverpb::LeaseCheckpoint;
use actd_kit::{
    actor::{Actor, Knob, Mailbox, Turn, shell::Flow, timers::QUIET_INTERVAL},
    logs::LogRateLimiter,
    sim,
};
use futures_util::future::LocalBoxFuture;
use tokio::sync::oneshot;

use super::{
    Backlog, Control, LeaseExpirer, LeaseMailbox, LeaseMessage, LeaseNotice, LeaseSender, REVOKING_MAX, Renewal,
    RenewalAnswer, stalls::Stalls,
};
use crate::lease::LeaseSet;

/// Maximum number of requests in the mailbox. API handlers retry if the mailbox is full.
const REQUESTS_MAX: usize = 10_000;
/// How often the actor wakes while a deadline is near, or while renewals wait for the applier.
const CHECK_INTERVAL: Duration = Duration::from_millis(50);
/// A lease deadline within this time counts as near. While no deadline is near, the actor wakes only once a second. It
/// may then miss a short stall, but no lease is close enough to its deadline to expire because of that stall.
const NEAR_DEADLINE_MS: u64 = 3_000;
/// If the knob `revocations_per_second` sets a rate, the actor spreads the revocations of each second over up to this
/// many batches.
const BATCHES_PER_SECOND: u64 = 200;
/// Timeout of a [`Revoke`] effect. It is only a safeguard: the effect's proposals have their own timeout, which is
/// shorter unless the election timeout is very long.
const REVOKE_TIMEOUT: Duration = Duration::from_secs(120);

/// Creates the mailbox of the lease expirer. The mailbox must exist before the actor: the `Node` sends requests to this
/// mailbox, and the actor needs the `Node` for its proposals.
pub fn mailbox() -> (LeaseSender, LeaseMailbox) {
    Mailbox::new("lease_expirer", REQUESTS_MAX, usize::MAX)
}

/// Returns the milliseconds from `start` to `now`. The result is rounded up. Otherwise a new lease could expire a
/// fraction of a millisecond too early.
pub fn elapsed_ms_rounded_up(start: Instant, now: Instant) -> u64 {
    now.saturating_duration_since(start).as_micros().div_ceil(1000) as u64
}

/// The effect that proposes to revoke leases. It does nothing if this member is no longer the leader of `term`.
pub struct Revoke {
    pub ids: Vec<i64>,
    pub term: u64,
}

/// The member on which the lease expirer runs. No function blocks.
pub trait Host: Unpin + 'static {
    /// Returns the leases of the current view.
    fn leases(&self) -> LeaseSet;
    /// Returns the committed entries that are not applied yet, if there are any and renewals depend on them.
    fn backlog(&self) -> Option<Backlog>;
    /// Returns the term in which this member leads, if it has applied all entries of earlier terms.
    fn leading_term(&self) -> Option<u64>;
    fn has_other_voters(&self) -> bool;
    /// Waits until [`Self::leading_term`] differs from `known`.
    fn leadership_change(&self, known: Option<u64>) -> LocalBoxFuture<'static, ()>;
    /// Proposes to replicate the remaining times of leases. Does nothing if this member is no longer the leader of
    /// `term`.
    ///
    /// This is a direct call and not an effect of the actor, because an effect would start later. A renewal could then
    /// propose to clear the checkpoint first, and the outdated checkpoint would follow it in the log and stay.
    fn checkpoint(&mut self, checkpoints: Vec<LeaseCheckpoint>, term: u64);
    /// Called when an expired lease was revoked. `delay` is the time since the lease's deadline, for metrics.
    fn record_revocation_delay(&mut self, _delay: Duration) {}
}

/// The shell of the lease expirer.
pub struct LeaseExpirerActor<H> {
    expirer: LeaseExpirer,
    /// The knob `revocations_per_second`.
    rate: Knob,
    /// Set while the knob `revocations_per_second` delays revocations: the time at which they may continue.
    revoke_at: Option<Instant>,
    /// The last result of [`Host::leading_term`].
    term: Option<u64>,
    host: H,
    /// The expirer gets all times in milliseconds since this moment.
    start: Instant,
    /// Clients that tried to renew an expired lease, by lease id. They get an answer when the lease is revoked.
    pending_renewals: HashMap<i64, Vec<oneshot::Sender<RenewalAnswer>>>,
    stalls: Stalls,
    /// The time of the next check for stalls.
    check_at: Instant,
    stall_log_limiter: LogRateLimiter,
}

impl<H: Host> LeaseExpirerActor<H> {
    /// All deadlines are in milliseconds since `start`.
    pub fn new(expirer: LeaseExpirer, rate: Knob, host: H, start: Instant) -> Self {
        Self {
            expirer,
            rate,
            revoke_at: None,
            term: None,
            host,
            start,
            pending_renewals: HashMap::default(),
            stalls: Stalls::default(),
            check_at: start,
            stall_log_limiter: LogRateLimiter::default(),
        }
    }

    /// Acts on a change of the leadership, if there was one, and asks for a message after the next change.
    fn follow_leadership(&mut self, turn: &mut Turn<Self>) {
        let term = self.host.leading_term();
        if term != self.term {
            self.term = term;
            // Drop all deadlines, even if this member leads again. Another leader may have renewed leases in between.
            self.expirer.on_demoted();
            for (_, answers) in self.pending_renewals.drain() {
                for answer in answers {
                    let _ = answer.send(RenewalAnswer::NotLeader);
                }
            }
            if term.is_some() {
                let now = self.elapsed_ms_rounded_up(turn.now);
                // IMPORTANT: read the leases here and not earlier. If a lease is granted at the same time, either this
                // set contains it, or the actor receives the notice about it after this message.
                let leases = self.host.leases();
                self.expirer.on_became_leader(now, &leases, self.host.has_other_voters());
            }
        }
        turn.when(self.host.leadership_change(term), LeaseMessage::LeadershipChanged);
    }

    /// Extends all leases after a stall. Must run before each message, so that no lease expires before it is extended.
    fn extend_after_stall(&mut self, now: Instant) {
        let now = self.elapsed_ms(now);
        let stalled_ms = self.stalls.take(now);
        if stalled_ms == 0 || self.expirer.is_empty() {
            return;
        }
        if let Some(suppressed) = self.stall_log_limiter.admit() {
            tracing::warn!(
                stalled_ms,
                suppressed,
                "this member could not process lease renewals, so it is extending all leases by the length of the \
                 outage"
            );
        }
        self.expirer.on_stalled(stalled_ms, now);
    }

    /// Returns the time on the expirer's clock. It is rounded down, so that no deadline counts as reached too early.
    fn elapsed_ms(&self, now: Instant) -> u64 {
        now.saturating_duration_since(self.start).as_millis() as u64
    }

    fn elapsed_ms_rounded_up(&self, now: Instant) -> u64 {
        elapsed_ms_rounded_up(self.start, now)
    }

    fn on_renew(&mut self, id: i64, answer: oneshot::Sender<RenewalAnswer>, now: u64) {
        let result = match self.expirer.on_renew(id, now) {
            Renewal::Renewed { ttl, clear_checkpoint } => self.finish_renewal(id, ttl, clear_checkpoint),
            Renewal::Expired => {
                // The client learns of the expiry only when the lease and its keys are gone.
                self.pending_renewals.entry(id).or_default().push(answer);
                return;
            }
            Renewal::Unknown => RenewalAnswer::Unknown,
            Renewal::NotLeader => RenewalAnswer::NotLeader,
        };
        let _ = answer.send(result);
    }

    /// Builds the answer to a successful renewal, which tells the API handler whether it must clear the lease's
    /// checkpoint. If there is no checkpoint to clear, API handlers may renew the lease directly from now on, without a
    /// message to this actor. `had_checkpoint` is whether the core knew of a checkpoint.
    fn finish_renewal(&mut self, id: i64, ttl: i64, had_checkpoint: bool) -> RenewalAnswer {
        // The core reports a checkpoint only once. If the view still contains one, clear it again, because an earlier
        // request to clear it may have failed.
        let leases = self.host.leases();
        let view_has_checkpoint = leases.remaining_at_checkpoint(id).unwrap_or(0) > 0;
        let clear_checkpoint = had_checkpoint || view_has_checkpoint;
        sim::plant_bug!(RenewalKeepsCheckpoint, let clear_checkpoint = false);
        // A direct renewal clears no checkpoint, so it is allowed only when there is none.
        if !clear_checkpoint && let Some(deadline) = leases.deadline(id) {
            self.expirer.let_handlers_renew(id, deadline);
        }
        RenewalAnswer::Ttl { ttl, clear_checkpoint }
    }

    fn on_revoked(&mut self, id: i64, now: u64) {
        // Record the delay only for an expired lease. A client can also revoke its lease before the deadline.
        if let Some(remaining_ms) = self.expirer.remaining_ms(id, now)
            && remaining_ms < 0
        {
            let delay = Duration::from_millis(remaining_ms.unsigned_abs());
            self.host.record_revocation_delay(delay);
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

    /// Proposes to revoke expired leases in batches, until none is left or a limit is reached.
    fn propose_revocations(&mut self, term: u64, turn: &mut Turn<Self>) {
        let now = self.elapsed_ms(turn.now);
        loop {
            // `rate.wait` does not block: it returns the time until which the rate limit delays revocations. Call it
            // only if a lease is due, because the knob reports that delay in its statistics.
            self.revoke_at = if self.expirer.has_due_lease(now) { self.rate.wait(turn.now) } else { None };
            let is_throttled = self.revoke_at.is_some();
            // Call `take_expired` even with a count of 0, because it also requeues revocations that have timed out.
            let count_max = if is_throttled { 0 } else { self.rate.value().div_ceil(BATCHES_PER_SECOND) };
            let ids = self.expirer.take_expired(now, count_max as usize);
            if ids.is_empty() {
                return;
            }
            self.rate.spend(ids.len() as f64, turn.now);
            turn.run(Revoke { ids, term }, REVOKE_TIMEOUT, LeaseMessage::RevokeEnded);
        }
    }

    fn propose_checkpoints(&mut self, term: u64, now: u64) {
        loop {
            let checkpoints = self.expirer.next_checkpoints(now);
            if checkpoints.is_empty() {
                return;
            }
            self.host.checkpoint(checkpoints, term);
        }
    }

    /// Returns whether a lease deadline, a retry of a revocation or a checkpoint is due within [`NEAR_DEADLINE_MS`].
    fn is_deadline_near(&self, now: u64) -> bool {
        let Some(next_tick_at) = self.expirer.next_tick_at() else { return false };
        next_tick_at < now + NEAR_DEADLINE_MS
    }
}

impl<H: Host> Actor for LeaseExpirerActor<H> {
    type Message = LeaseMessage;
    type Control = Control;
    type Effect = Revoke;

    /// In the worst case, each revocation in flight has its own effect.
    const EFFECTS_MAX: usize = REVOKING_MAX;

    fn on_start(&mut self, turn: &mut Turn<Self>) {
        self.follow_leadership(turn);
    }

    fn on_message(&mut self, request: LeaseMessage, turn: &mut Turn<Self>) {
        self.extend_after_stall(turn.now);
        match request {
            LeaseMessage::Renew { id, answer } => {
                let now = self.elapsed_ms_rounded_up(turn.now);
                self.on_renew(id, answer, now);
            }
            LeaseMessage::Remaining { id, answer } => {
                // With one more millisecond, the remaining time is always less than the full TTL, as in etcd.
                let now = self.elapsed_ms_rounded_up(turn.now) + 1;
                let _ = answer.send(self.expirer.remaining_ms(id, now));
            }
            LeaseMessage::List { answer } => {
                let _ = answer.send(self.expirer.ids_by_remaining_time());
            }
            LeaseMessage::LeadershipChanged => self.follow_leadership(turn),
            // The results arrive as notices. The core retries failed revocations after the request timeout.
            LeaseMessage::RevokeEnded => {}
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
            Control::Stop => return Flow::Stop,
        }
        Flow::Continue
    }

    fn on_turn_end(&mut self, turn: &mut Turn<Self>) {
        let now = self.elapsed_ms(turn.now);
        let is_check_due = turn.now >= self.check_at;
        let mut is_applier_behind = false;
        if is_check_due {
            let backlog = self.host.backlog();
            is_applier_behind = backlog.is_some();
            self.stalls.check(now, backlog);
            self.remove_renewals_of_disconnected_clients();
        }

        // Extend the leases before revoking any. Otherwise leases that clients could not renew during a stall would be
        // revoked.
        self.extend_after_stall(turn.now);
        self.revoke_at = None;
        if let Some(term) = self.term {
            self.propose_revocations(term, turn);
            self.propose_checkpoints(term, now);
        }

        let is_deadline_near = self.is_deadline_near(now);
        if !is_check_due {
            // If a deadline has come near during the long pause between two stall checks, check again at once.
            let is_in_long_pause = self.stalls.expected_pause_ms > 0;
            if is_deadline_near && is_in_long_pause {
                self.check_at = turn.now;
            }
        } else if is_deadline_near || is_applier_behind {
            self.check_at = turn.now + CHECK_INTERVAL;
        } else {
            // Tell the stall detector about the long pause. Otherwise its next check would count the pause as a stall.
            self.stalls.expected_pause_ms = QUIET_INTERVAL.as_millis() as u64;
            self.check_at = turn.next_tick(QUIET_INTERVAL);
        }
    }

    fn next_wake(&self) -> Option<Instant> {
        match self.revoke_at {
            Some(revoke_at) => Some(revoke_at.min(self.check_at)),
            None => Some(self.check_at),
        }
    }
}

#[cfg(test)]
mod tests {
    use actd_kit::actor::turn::Request;
    use futures_util::FutureExt;

    use super::*;
    use crate::{lease::Leases, storage::WriteBatch};

    struct TestHost {
        leases: Leases,
        term: Option<u64>,
    }

    impl Host for TestHost {
        fn has_other_voters(&self) -> bool {
            false
        }

        fn leases(&self) -> LeaseSet {
            self.leases.current_set().clone()
        }
        fn backlog(&self) -> Option<Backlog> {
            None
        }
        fn leading_term(&self) -> Option<u64> {
            self.term
        }
        fn leadership_change(&self, _: Option<u64>) -> LocalBoxFuture<'static, ()> {
            std::future::pending().boxed_local()
        }
        fn checkpoint(&mut self, _: Vec<LeaseCheckpoint>, _: u64) {}
    }

    type TestActor = LeaseExpirerActor<TestHost>;

    /// Returns the actor of a follower whose view has the lease 7.
    fn actor_with_lease(ttl: i64) -> TestActor {
        let mut leases = Leases::new(1);
        leases.grant(7, ttl, &mut WriteBatch::default()).expect("the lease is granted");
        LeaseExpirerActor::new(
            LeaseExpirer::new(100, 7_000, None),
            mailbox().0.stats.knob("revocations_per_second"),
            TestHost { leases, term: None },
            Instant::now(),
        )
    }

    /// Runs a turn at the time `ms` since the start.
    fn run_turn(actor: &mut TestActor, ms: u64, message: Option<LeaseMessage>) -> Vec<Request<TestActor>> {
        let mut turn = Turn::new(actor.start + Duration::from_millis(ms));
        if let Some(message) = message {
            actor.on_message(message, &mut turn);
        }
        actor.on_turn_end(&mut turn);
        turn.requests
    }

    fn set_term(actor: &mut TestActor, ms: u64, term: Option<u64>) {
        actor.host.term = term;
        run_turn(actor, ms, Some(LeaseMessage::LeadershipChanged));
    }

    fn renew(actor: &mut TestActor, ms: u64) -> oneshot::Receiver<RenewalAnswer> {
        let (answer, renewed) = oneshot::channel();
        run_turn(actor, ms, Some(LeaseMessage::Renew { id: 7, answer }));
        renewed
    }

    /// Wakes the actor whenever it asks for this, until it revokes the lease. Returns the times of these turns.
    fn wake_until_revocation(actor: &mut TestActor) -> Vec<u64> {
        let mut times = Vec::new();
        loop {
            let ms = actor.elapsed_ms(actor.check_at);
            times.push(ms);
            if let [Request::Effect { effect: Revoke { ids, term }, .. }] = &run_turn(actor, ms, None)[..] {
                assert_eq!((&ids[..], *term), (&[7][..], 2));
                return times;
            }
        }
    }

    #[test]
    fn the_actor_wakes_often_only_near_a_deadline() {
        let mut actor = actor_with_lease(5);
        set_term(&mut actor, 0, Some(2));
        let times = wake_until_revocation(&mut actor);
        assert_eq!((&times[..4], times.last()), (&[1_000, 2_000, 3_000, 3_050][..], Some(&5_100)));
        let mut renewed = renew(&mut actor, 5_100);
        set_term(&mut actor, 5_100, None);
        assert_eq!(renewed.try_recv(), Ok(RenewalAnswer::NotLeader));
    }

    #[test]
    fn expired_leases_are_revoked_at_the_rate_of_the_knob() {
        let mut actor = actor_with_lease(1);
        (8..507).for_each(|id| _ = actor.host.leases.grant(id, 1, &mut WriteBatch::default()));
        actor.rate.set(1_000);
        set_term(&mut actor, 0, Some(2));
        let (mut revoked, mut ms) = (0, 0);
        while revoked < 500 {
            ms = actor.elapsed_ms_rounded_up(actor.next_wake().unwrap());
            for request in run_turn(&mut actor, ms, None) {
                let Request::Effect { effect: Revoke { ids, .. }, .. } = request else { continue };
                revoked += ids.len();
            }
            assert!(revoked as u64 <= ms.saturating_sub(1_090), "{revoked} after {ms} ms");
        }
        assert!(ms <= 1_600, "{ms}");
    }

    #[test]
    fn a_lease_whose_client_waits_is_revoked_before_the_others() {
        let mut actor = actor_with_lease(2);
        (8..100).for_each(|id| _ = actor.host.leases.grant(id, 1, &mut WriteBatch::default()));
        actor.rate.set(10);
        set_term(&mut actor, 0, Some(2));
        (1..=50).for_each(|step| _ = run_turn(&mut actor, 50 * step, None));
        let requests = run_turn(&mut actor, 2_501, Some(LeaseMessage::Renew { id: 7, answer: oneshot::channel().0 }));
        assert!(matches!(&requests[..], [Request::Effect { effect: Revoke { ids, .. }, .. }] if ids == &[7]));
    }

    #[test]
    fn renewals_of_disconnected_clients_are_removed_while_revocations_fail() {
        let mut actor = actor_with_lease(1);
        set_term(&mut actor, 0, Some(2));
        wake_until_revocation(&mut actor);
        let mut connected = renew(&mut actor, 1_100);
        for _ in 0..1_000 {
            drop(renew(&mut actor, 1_100));
        }
        run_turn(&mut actor, 2_100, None);
        assert_eq!(actor.pending_renewals[&7].len(), 1);
        actor.on_control(Control::Notices(vec![LeaseNotice::Revoked { id: 7 }]), &mut Turn::new(actor.check_at));
        assert_eq!(connected.try_recv(), Ok(RenewalAnswer::Revoked));
        drop(renew(&mut actor, 3_100));
        assert!(actor.pending_renewals.is_empty());
    }

    #[test]
    fn a_client_keeps_its_lease_if_the_process_stood_still() {
        let mut actor = actor_with_lease(5);
        set_term(&mut actor, 1, Some(2));
        let mut remaining = |ms, message| {
            run_turn(&mut actor, ms, message);
            actor.expirer.remaining_ms(7, ms)
        };
        assert_eq!(remaining(101, None), Some(5_000));
        assert_eq!(remaining(10_101, None), Some(5_000));
        assert_eq!(remaining(20_101, Some(LeaseMessage::RevokeEnded)), Some(5_000), "a message came before the timer");
        assert_eq!(remaining(20_201, None), Some(4_900), "a stall counts once");
        assert_eq!(remaining(3_620_201, None), Some(4_900 + 60_000 - 3_600_000), "only a minute counts");
    }

    #[test]
    fn each_renewal_asks_to_clear_the_checkpoint_until_it_is_gone() {
        // Reference: semantics.md L-31 in `tests/data/reference/semantics.md`
        let mut actor = actor_with_lease(60);
        let checkpoint = |actor: &mut TestActor, remaining| {
            actor
                .host
                .leases
                .checkpoint(7, remaining, false, &mut WriteBatch::default())
                .expect("the lease is granted");
        };
        let renewal_clears_checkpoint = |actor: &mut TestActor| {
            renew(actor, 0).try_recv() == Ok(RenewalAnswer::Ttl { ttl: 60, clear_checkpoint: true })
        };
        checkpoint(&mut actor, 20);
        set_term(&mut actor, 0, Some(2));
        assert!(renewal_clears_checkpoint(&mut actor));
        assert!(renewal_clears_checkpoint(&mut actor), "the first request may have failed");
        checkpoint(&mut actor, 0);
        assert!(!renewal_clears_checkpoint(&mut actor));
    }

    #[test]
    fn new_leader_sets_a_deadline_for_a_lease_that_was_just_granted() {
        // Reference: semantics.md H-38. The notice about the lease arrives before the actor knows that this member is
        // the leader.
        let mut actor = actor_with_lease(60);
        actor.on_control(Control::Notices(vec![LeaseNotice::Granted { id: 7, ttl: 60 }]), &mut Turn::new(actor.start));
        set_term(&mut actor, 0, Some(2));
        assert_eq!(renew(&mut actor, 0).try_recv(), Ok(RenewalAnswer::Ttl { ttl: 60, clear_checkpoint: false }));
    }
}
