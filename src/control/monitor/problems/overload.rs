//! Reports that this member sheds load, whose calls it rejects, and which budget would end that.

use actd_client::admin::problems::{Details, OVERLOADED};

use crate::accounts::owners::{Report, budget_arguments, highest};

/// Fewer rejections in a second are not reported.
const SHED_PER_SECOND_MIN: f64 = 1.0;
/// The advised budget is this part of the owner's calls that were served, so that the queues get empty.
const BUDGET_SHARE: f64 = 0.8;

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
            "{owner} sends {calls:.0} calls a second to {member}, which rejects {percent:.0} % of them"
        ))
        .owner(Some(owner))
    }

    pub(super) fn advice(&self) -> String {
        let limit = format!("requests_per_second={:.0}", (BUDGET_SHARE * (self.calls - self.shed)).max(1.0));
        match budget_arguments(&self.owner, &limit) {
            Some(budget) => format!("Set a rate limit: `actdctl limit {budget} --for=10m`. {}", OVERLOADED.advice),
            None => OVERLOADED.advice.to_owned(),
        }
    }
}
