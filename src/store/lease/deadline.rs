//! The deadline of a lease, which API handlers can extend without a message to the expirer. Such a direct renewal is a
//! single atomic operation. The expirer decides for each lease whether direct renewals are enabled.

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering::SeqCst},
};

/// The value of a deadline while direct renewals are disabled.
const DISABLED: u64 = 0;

/// A deadline in milliseconds, on the clock of the expirer. At first, direct renewals are disabled.
#[derive(Clone, Debug, Default)]
pub struct Deadline {
    at_ms: Arc<AtomicU64>,
}

impl Deadline {
    /// Enables direct renewals, and sets the deadline unless a direct renewal has already set a later one. Only the
    /// expirer calls this function.
    pub(crate) fn enable_renewals(&self, deadline: u64) {
        self.at_ms.fetch_max(deadline, SeqCst);
    }

    /// Returns the deadline in milliseconds, or 0 if direct renewals are disabled.
    pub(crate) fn get(&self) -> u64 {
        self.at_ms.load(SeqCst)
    }

    /// Disables direct renewals. From then on, only the expirer can renew the lease.
    pub(crate) fn disable_renewals(&self) {
        self.at_ms.store(DISABLED, SeqCst);
    }

    /// If the deadline has passed, disables direct renewals and returns that deadline. Otherwise changes nothing.
    pub(crate) fn disable_renewals_if_expired(&self, now: u64) -> Option<u64> {
        let disable_if_expired = |deadline: u64| if deadline <= now { Some(DISABLED) } else { None };
        self.at_ms.try_update(SeqCst, SeqCst, disable_if_expired).ok()
    }

    /// Renews the lease, so that its deadline is at least `now + ttl_ms`. Returns false if direct renewals are disabled
    /// or the deadline has passed.
    pub(super) fn renew(&self, now: u64, ttl_ms: u64) -> bool {
        let extend = |deadline: u64| {
            // This includes `DISABLED`, which is never later than `now`.
            if deadline <= now {
                return None;
            }
            // Another handler, which read the clock later, may already have set a later deadline.
            Some(deadline.max(now + ttl_ms))
        };
        self.at_ms.try_update(SeqCst, SeqCst, extend).is_ok()
    }
}
