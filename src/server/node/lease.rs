//! Lease operations. Only the leader has the deadlines of leases. So if a client renews a lease on a follower, or asks
//! how much time a lease has left, the follower forwards the request to the leader.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use actd_client::pb::etcdserverpb::{
    LeaseCheckpoint, LeaseCheckpointRequest, LeaseGrantRequest, LeaseGrantResponse, LeaseLeasesRequest,
    LeaseLeasesResponse, LeaseRevokeRequest, LeaseRevokeResponse, LeaseStatus, LeaseTimeToLiveRequest,
    LeaseTimeToLiveResponse,
};
use actd_kit::{memory::Reservation, sim};
use actd_replica::raft;
use actd_store::{
    lease_expirer::{APPLY_TIMEOUT, Backlog, LeaseMessage, LeaseSender, RenewalAnswer, elapsed_ms_rounded_up},
    mvcc::txn::LEASE_GRANT_COST,
    request,
    request::stages,
};
use bytes::Bytes;
use opentelemetry::KeyValue;
use tokio::sync::oneshot;

use super::{Caller, Error, LocalMember, leader};
use crate::admission::{Class, budgets};

/// Replaces [`APPLY_TIMEOUT`] for renewals that can succeed without the applier, so a slow disk does not delay them.
const FAST_APPLY_TIMEOUT: Duration = Duration::from_millis(500);
/// After [`FAST_APPLY_TIMEOUT`] has expired once, renewals skip the wait for the applier for this time.
const NO_WAIT_MS: u64 = 2_000;
/// Pause before the lease expirer is asked again, if it has no deadline for a new lease yet.
const REMAINING_TIME_RETRY_INTERVAL: Duration = Duration::from_millis(5);

/// The result of one attempt to renew a lease on this member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RenewalOutcome {
    /// The lease was renewed. Its time to live is this number of seconds.
    Ttl(i64),
    /// The lease expirer has not received the lease or the change of leadership yet (H-38), or this member no longer
    /// leads. Retry.
    Retry,
    /// The lease has expired, but is not revoked yet. Retry.
    Expired,
}

pub struct Leases {
    local: Arc<LocalMember>,
    /// The lease expirer.
    pub actor: LeaseSender,
    /// Deadlines are in milliseconds since this instant.
    pub clock_start: Instant,
    /// Until this time since `clock_start`, the applier counts as late. See [`NO_WAIT_MS`].
    late_until_ms: AtomicU64,
    /// A renewal holds a clone while it waits for a linearizable read or a proposal, which both need the applier.
    blocked_renewals: Arc<()>,
}

/// Lets the monitor name a client that leaks leases.
fn count_leases(caller: &Caller, change: i64) {
    if let Some(owner) = &caller.owner {
        owner.usage.unrevoked_leases.fetch_add(change, Ordering::Relaxed);
    }
}

impl Leases {
    pub(super) fn new(local: Arc<LocalMember>, actor: LeaseSender) -> Self {
        Self {
            local,
            actor,
            clock_start: Instant::now(),
            late_until_ms: AtomicU64::new(0),
            blocked_renewals: Arc::default(),
        }
    }

    /// Returns the committed entries that are not applied yet, if renewals cannot be answered without them.
    pub(crate) fn backlog_of_renewals(&self) -> Option<Backlog> {
        let applied = self.local.view.load().applied_index;
        let commit = self.local.raft_status.read().commit;
        let needs_applier = !self.local.settings.fast_lease_keep_alive || Arc::strong_count(&self.blocked_renewals) > 1;
        (needs_applier && applied < commit).then_some(Backlog { applied, commit })
    }

    pub async fn lease_grant(
        &self,
        caller: &Caller,
        mut request: LeaseGrantRequest,
    ) -> Result<LeaseGrantResponse, Error> {
        stages::describe(stages::Class::Write, b"");
        self.local.check_quota(LEASE_GRANT_COST)?;
        while request.id == 0 {
            // Choose an unused positive id. If another request uses the same id first, the applier rejects this one.
            let id = self.local.request_ids.next_lease_id();
            if !self.local.view.load().leases.contains(id) {
                request.id = id;
            }
        }
        self.local.require_user(caller).await?;
        request.ttl = request.ttl.max(self.local.settings.min_lease_ttl);
        let response = self.local.propose(caller, request).await?;
        count_leases(caller, 1);
        Ok(response)
    }

    pub async fn lease_revoke(
        &self,
        caller: &Caller,
        request: LeaseRevokeRequest,
    ) -> Result<LeaseRevokeResponse, Error> {
        self.local.require_user(caller).await?;
        let response = self.local.propose(caller, request).await?;
        count_leases(caller, -1);
        let LocalMember { raft_status, settings, .. } = &*self.local;
        if let Some(delay) = Self::revocation_delay(raft_status, settings.election_timeout, Instant::now()) {
            tokio::time::sleep(delay).await;
        }
        Ok(response)
    }

    /// Returns how long to delay the answer to a revocation. No renewal may succeed after that answer (H-41), but a
    /// former leader that is cut off still renews leases for an election timeout and a few ticks.
    fn revocation_delay(status: &raft::Status, election_timeout: Duration, now: Instant) -> Option<Duration> {
        /// The leader of this term has no predecessor.
        const FIRST_TERM: u64 = 2;
        let raft = status.read();
        // No former leader is active in the first term, in a cluster of one, or after a transfer of the leadership.
        if raft.term <= FIRST_TERM || raft.is_only_member || raft.is_leadership_transferred {
            return None;
        }
        (status.leader_since()? + 3 * election_timeout / 2).checked_duration_since(now)
    }

    /// Lists all leases. On the leader, the lease that expires next is the first. The caller needs permission to read
    /// the keys of all leases.
    pub async fn lease_leases(&self, caller: &Caller, _: LeaseLeasesRequest) -> Result<LeaseLeasesResponse, Error> {
        self.local.reject_invalid_token(caller)?;
        budgets::wait(budgets::take_of_owner(&self.local, caller, 0)?).await;
        let (answer, ids_by_expiry) = oneshot::channel();
        let ids_by_expiry = match self.actor.try_send(LeaseMessage::List { answer }) {
            Ok(()) => ids_by_expiry.await.unwrap_or_default(),
            Err(_) => Vec::new(),
        };
        // Identify the user only now, because authentication may have been enabled meanwhile.
        // Before that, every caller was anonymous.
        let user = self.local.user(caller).await?;
        let view = self.local.view.load_full();
        view.auth.access(&user, &view.leases).check_lease_list()?;
        let ids = if ids_by_expiry.is_empty() { view.leases.ids().collect() } else { ids_by_expiry };
        let leases = ids.into_iter().filter(|id| view.leases.contains(*id)).map(|id| LeaseStatus { id }).collect();
        Ok(LeaseLeasesResponse { header: Some(self.local.header_of(&view)), leases })
    }

    /// Renews a lease on the leader. Returns the new time to live in seconds, or 0 if the lease does not exist.
    pub async fn renew_lease(&self, caller: &Caller, id: i64) -> Result<i64, Error> {
        let caller = &caller.with_span("lease_renew", || vec![KeyValue::new("id", id)]);
        let try_here = |time_left| async move {
            let renewal = tokio::time::timeout(time_left, self.renew_lease_here(caller, id, Duration::MAX)).await;
            match renewal.map_err(|_| leader::timeout_error(&self.local))?? {
                RenewalOutcome::Ttl(ttl) => Ok(ttl),
                RenewalOutcome::Retry | RenewalOutcome::Expired => Err(request::Error::NotLeader.into()),
            }
        };
        let forward =
            |url: String, time_left| async move { self.local.peer_client.renew_lease(&url, id, time_left).await };
        match leader::call(&self.local, try_here, forward).await {
            Err(Error::Request(request::Error::LeaseNotFound)) => Ok(0),
            renewed => renewed,
        }
    }

    /// Renews a lease if this member leads. If the lease has expired, waits up to `revocation_wait` until it is
    /// revoked. Fails with [`request::Error::LeaseNotFound`] if the lease does not exist or was revoked.
    pub(crate) async fn renew_lease_here(
        &self,
        caller: &Caller,
        id: i64,
        revocation_wait: Duration,
    ) -> Result<RenewalOutcome, Error> {
        if !self.local.raft_status.read().is_leader {
            sim::plant_bug!(UncheckedForwardedRenewal, return Err(request::Error::NotLeader.into()));
            // Check the permission here, because the leader does not check it for forwarded renewals.
            self.local.check_renewal(caller, id).await?;
            return Err(request::Error::NotLeader.into());
        }
        // First wait until this member has applied all committed entries, because another member may already have told
        // its client that a lease was granted or revoked (H-38, H-41). If this wait times out, the renewal fails. With
        // `fast_lease_keep_alive`, it fails only if the lease is unknown.
        let is_fast = self.local.settings.fast_lease_keep_alive;
        let applied = if is_fast && self.local.view.load().leases.contains(id) {
            self.wait_briefly_until_applied().await;
            Ok(())
        } else {
            self.wait_until_applied().await
        };
        if !is_fast {
            applied.clone()?;
        }
        self.local.check_renewal(caller, id).await?;
        let term = self.local.raft_status.read().term;
        let renewed_ttl =
            self.local.view.load().leases.renew(id, elapsed_ms_rounded_up(self.clock_start, Instant::now()));
        let renewed = match renewed_ttl {
            Some(ttl) => Some(RenewalAnswer::Ttl { ttl, clear_checkpoint: false }),
            None => {
                let (answer, renewed) = oneshot::channel();
                match self.actor.try_send(LeaseMessage::Renew { id, answer }) {
                    Ok(()) => match tokio::time::timeout(revocation_wait, renewed).await {
                        Ok(renewed) => renewed.ok(),
                        Err(_) => return Ok(RenewalOutcome::Expired),
                    },
                    Err(_) => None,
                }
            }
        };
        // Confirm the leadership only now, so that a pause of the process during the renewal is noticed. If the lease
        // is unknown, always ask a quorum. Otherwise a client could stop renewing a lease that a newer leader knows.
        let is_unknown = matches!(renewed, Some(RenewalAnswer::Unknown)) && !self.local.view.load().leases.contains(id);
        let is_answer_of_leader = !matches!(renewed, Some(RenewalAnswer::NotLeader) | None);
        if is_answer_of_leader && !self.confirm_leadership(caller, is_unknown).await? {
            return Ok(RenewalOutcome::Retry);
        }
        let not_found = Err(request::Error::LeaseNotFound.into());
        match renewed {
            Some(RenewalAnswer::Ttl { ttl, clear_checkpoint }) => {
                if clear_checkpoint {
                    let _blocked = self.blocked_renewals.clone();
                    let checkpoints = vec![LeaseCheckpoint { id, remaining_ttl: 0 }];
                    // If another member leads by now, it may have loaded the old checkpoint, so the lease must be
                    // renewed there.
                    match Box::pin(self.local.propose_as_leader(term, LeaseCheckpointRequest { checkpoints })).await {
                        Err(Error::Request(request::Error::NotLeader)) => return Ok(RenewalOutcome::Retry),
                        cleared => cleared?,
                    };
                }
                self.local.metrics.leases_renewed.increment(1);
                // The lease may have been revoked during the renewal, so check now whether it still exists (H-41).
                if self.local.view.load().leases.contains(id) { Ok(RenewalOutcome::Ttl(ttl)) } else { not_found }
            }
            Some(RenewalAnswer::Revoked) => not_found,
            Some(RenewalAnswer::Unknown) if !self.local.view.load().leases.contains(id) => applied.and(not_found),
            Some(RenewalAnswer::Unknown | RenewalAnswer::NotLeader) | None => Ok(RenewalOutcome::Retry),
        }
    }

    /// Returns whether this member leads, and asks a quorum unless one has confirmed it recently (L-11). If `must_read`
    /// is true, always asks, and also waits until all earlier writes are applied.
    async fn confirm_leadership(&self, caller: &Caller, must_read: bool) -> Result<bool, Error> {
        let status = &self.local.raft_status;
        let raft = self.local.raft_status.read();
        let is_recent = || {
            sim::plant_bug!(RenewalWithoutQuorum, return true);
            status.is_leadership_confirmed(Instant::now())
        };
        let must_ask_quorum = raft.is_leader && !raft.is_only_member && (must_read || !is_recent());
        if !must_ask_quorum {
            return Ok(raft.is_leader);
        }
        let caller = &caller.with_class(Class::Priority);
        let is_confirmed = if must_read {
            let _blocked = self.blocked_renewals.clone();
            self.local.linearizable_view(caller).await.is_ok()
        } else {
            let deadline = caller.deadline_within(self.local.settings.request_timeout);
            self.local.read_index(caller, deadline, || ()).await.is_ok()
        };
        // The round also succeeds if another member has become leader, so check again whether this member leads.
        let now = status.read();
        let still_leads = now.is_leader && now.term == raft.term;
        is_confirmed.then_some(still_leads).ok_or(Error::NotPrimaryLessor)
    }

    /// Waits until this member has applied every entry that it knows to be committed.
    async fn wait_until_applied(&self) -> Result<(), Error> {
        self.wait_for_applier(APPLY_TIMEOUT).await
    }

    /// Like [`Self::wait_until_applied`], but returns at once while the applier is known to be late. A stream handles
    /// one renewal at a time, so its leases would expire if each of them waited for a slow disk.
    async fn wait_briefly_until_applied(&self) {
        let now_ms = || elapsed_ms_rounded_up(self.clock_start, Instant::now());
        let is_late = now_ms() < self.late_until_ms.load(Ordering::Relaxed);
        if !is_late && self.wait_for_applier(FAST_APPLY_TIMEOUT).await.is_err() {
            self.late_until_ms.store(now_ms() + NO_WAIT_MS, Ordering::Relaxed);
        }
    }

    async fn wait_for_applier(&self, timeout: Duration) -> Result<(), Error> {
        let commit = self.local.raft_status.read().commit;
        if self.local.view.load().applied_index >= commit {
            return Ok(());
        }
        let applied = self.local.view.until(|view| view.applied_index >= commit);
        tokio::time::timeout(timeout, applied).await.map(drop).map_err(|_| Error::TimeoutAppliedIndex)
    }

    /// Returns the remaining and the granted time of a lease in seconds. If the request asks for them, also returns its
    /// keys.
    pub async fn lease_time_to_live(
        &self,
        caller: &Caller,
        LeaseTimeToLiveRequest { id, keys }: LeaseTimeToLiveRequest,
    ) -> Result<LeaseTimeToLiveResponse, Error> {
        self.local.require_user(caller).await?;
        budgets::wait(budgets::take_of_owner(&self.local, caller, 0)?).await;
        let _memory = if keys { self.reserve_for_keys(id).await? } else { Reservation::default() };
        let response = self.time_to_live_unchecked(id, keys).await?;
        if !response.keys.is_empty() {
            // Check the permission for the keys in the response, not for those in this member's view: the leader may
            // have applied newer entries.
            self.local
                .check_permission(caller, |access| access.check_key_names(response.keys.iter().map(|key| &key[..])))
                .await?;
        }
        Ok(response)
    }

    /// Reserves the memory for a response with all keys of a lease.
    async fn reserve_for_keys(&self, id: i64) -> Result<Reservation, Error> {
        // Each key is in a list, and then in the encoded response.
        let memory_of = |key: &[u8]| (2 * (size_of::<Bytes>() + key.len())) as u64;
        let bytes = self.local.view.load().leases.keys(id).map(memory_of).sum();
        self.local.limits.free_memory.reserve(bytes).await.map_err(Error::NoMemoryForLeaseKeys)
    }

    /// Like [`Self::lease_time_to_live`], but checks no permissions.
    async fn time_to_live_unchecked(&self, id: i64, with_keys: bool) -> Result<LeaseTimeToLiveResponse, Error> {
        let try_here = |_| async move {
            if self.local.raft_status.read().is_leader {
                self.time_to_live_here(id, with_keys).await
            } else {
                Err(request::Error::NotLeader.into())
            }
        };
        let forward = |url: String, time_left| async move {
            let response = self.local.peer_client.lease_time_to_live(&url, id, with_keys, time_left).await?;
            Ok(LeaseTimeToLiveResponse { header: Some(self.local.header_of(&self.local.view.load())), ..response })
        };
        match leader::call(&self.local, try_here, forward).await {
            Err(Error::Request(request::Error::LeaseNotFound)) => {
                let header = Some(self.local.header_of(&self.local.view.load()));
                Ok(LeaseTimeToLiveResponse { header, id, ttl: -1, ..Default::default() })
            }
            response => response,
        }
    }

    /// Like [`Self::lease_time_to_live`], but only for the leader, and checks no permissions. Fails with
    /// [`request::Error::LeaseNotFound`] if the lease does not exist, and with [`request::Error::LeaderChanged`] if
    /// this member does not lead (L-23).
    pub(crate) async fn time_to_live_here(&self, id: i64, with_keys: bool) -> Result<LeaseTimeToLiveResponse, Error> {
        self.wait_until_applied().await?;
        let deadline = Instant::now() + APPLY_TIMEOUT;
        loop {
            let raft = self.local.raft_status.read();
            if !raft.is_leader {
                return Err(request::Error::LeaderChanged.into());
            }
            let (answer, remaining) = oneshot::channel();
            let remaining = match self.actor.try_send(LeaseMessage::Remaining { id, answer }) {
                Ok(()) => remaining.await.ok().flatten(),
                Err(_) => None,
            };
            let view = self.local.view.load_full();
            match (view.leases.ttl(id), remaining) {
                (Some(granted_ttl), Some(ms)) => {
                    let keys =
                        if with_keys { view.leases.keys(id).map(Bytes::copy_from_slice).collect() } else { vec![] };
                    let header = Some(self.local.header_of(&view));
                    let ttl = ms.div_euclid(1000);
                    return Ok(LeaseTimeToLiveResponse { header, id, ttl, granted_ttl, keys });
                }
                // A new leader might not know all leases until it has applied an entry of its own term.
                (None, _) if view.applied_term >= raft.term => return Err(request::Error::LeaseNotFound.into()),
                _ => {}
            }
            // The lease has no deadline yet, because it was just granted or this member has just become leader.
            if Instant::now() >= deadline {
                return Err(Error::TimeoutAppliedIndex);
            }
            tokio::time::sleep(REMAINING_TIME_RETRY_INTERVAL).await;
        }
    }
}
