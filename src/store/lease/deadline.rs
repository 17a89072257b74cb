//! The deadline of a lease, which API handlers can extend without a message to the expirer. Such a direct renewal is a
//! single atomic operation. The expirer decides for each lease whether direct renewals are enabled.

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering::SeqCst},
};

/// A deadline in milliseconds, on the clock of the expirer. It is 0 while direct renewals are disabled.
#[derive(Clone, Debug, Default)]
pub struct Deadline(Arc<AtomicU64>);

impl Deadline {
    /// Enables direct renewals, and sets the deadline unless a direct renewal has already set a later one. Only the
    /// expirer calls this function.
    pub(crate) fn enable_renewals(&self, deadline: u64) {
        self.0.fetch_max(deadline, SeqCst);
    }

    /// Returns the deadline in milliseconds, or 0 if direct renewals are disabled.
    pub(crate) fn get(&self) -> u64 {
        self.0.load(SeqCst)
    }

    /// Disables direct renewals. From then on, only the expirer can renew the lease.
    pub(crate) fn disable_renewals(&self) {
        self.0.store(0, SeqCst);
    }

    /// If the deadline has passed, disables direct renewals and returns true. Otherwise changes nothing and returns
    /// false.
    pub(crate) fn disable_renewals_if_expired(&self, now: u64) -> bool {
        self.0.fetch_update(SeqCst, SeqCst, |deadline| (deadline <= now).then_some(0)).is_ok()
    }

    /// Renews the lease, so that its deadline is at least `now + ttl_ms`. Returns false if direct renewals are disabled
    /// or the deadline has passed.
    pub(super) fn renew(&self, now: u64, ttl_ms: u64) -> bool {
        self.0.fetch_update(SeqCst, SeqCst, |deadline| (deadline > now).then(|| deadline.max(now + ttl_ms))).is_ok()
    }
}
