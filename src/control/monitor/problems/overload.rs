//! Reports that this member sheds load, and whose calls it rejects. That client need not be the cause, so
//! only the diagnosis offers a rate limit.

use actd_client::admin::problems::Details;

use crate::accounts::owners::{Report, highest};

/// Fewer rejections in a second are not reported.
const SHED_PER_SECOND_MIN: f64 = 1.0;

#[derive(Clone, Debug)]
pub struct Overload {
    owner: String,
    /// The owner's calls in a second, and how many of them are shed.
    calls: f64,
    shed: f64,
}

impl Overload {
    /// Finds the owner with the most calls that were shed in the last seconds.
    pub fn find(owners: &[Report]) -> Option<Self> {
        let total: f64 = owners.iter().map(|owner| owner.per_second.shed).sum();
        let Report { name, per_second, .. } = highest(owners, |owner| owner.per_second.shed, 1).next()?;
        (total >= SHED_PER_SECOND_MIN).then(|| Self {
            owner: name.clone(),
            calls: per_second.requests,
            shed: per_second.shed,
        })
    }

    pub(super) fn describe(&self, member: &str) -> Details {
        let Self { owner, calls, shed } = self;
        let percent = (100.0 * shed / calls).clamp(1.0, 100.0);
        Details::new(format!(
            "{owner} sends {calls:.0} calls per second to {member}, which rejects {percent:.0} % of them"
        ))
        .owner(Some(owner))
    }
}
