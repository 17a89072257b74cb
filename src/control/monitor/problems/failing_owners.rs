//! Finds the clients that repeat a mistake, are at their stream limit, or are denied access. Everybody can read
//! problems, so they name only the owner and the kind of error, whose text could name keys. Addresses of users and the
//! names in failed logins are for root.

use actd_client::admin::problems::{About, Details};
use actd_kit::actor::CallError;

use super::failures::FAILED_PERCENT_MIN;
use crate::accounts::owners::{Report, highest};

/// Fewer recent errors of one owner are not reported.
const ERRORS_MIN: u64 = 10;
const OWNERS_MAX: usize = 3;
/// The subject of the problem of a connection that may open no further stream.
const STREAM_LIMIT: &str = "stream_limit";

fn recent_errors(owner: &Report, kind: CallError) -> u64 {
    owner.errors.iter().filter(|errors| errors.kind == kind).map(|errors| errors.recent).sum()
}

/// Returns the owner's most frequent recent mistake and its count, if it has made enough calls fail.
fn main_mistake(owner: &Report) -> Option<(CallError, u64)> {
    let kinds = owner.errors.iter().map(|errors| errors.kind).filter(|kind| kind.is_mistake());
    let most = kinds.map(|kind| (kind, recent_errors(owner, kind))).max_by_key(|(_, count)| *count);
    most.filter(|(_, count)| *count >= ERRORS_MIN && 100 * count >= FAILED_PERCENT_MIN * owner.recent_calls)
}

fn mistaken(owners: &[Report]) -> impl Iterator<Item = &Report> {
    highest(owners, |owner| main_mistake(owner).map_or(0.0, |(_, count)| count as f64), OWNERS_MAX)
}

/// Describes the owners whose calls fail, or wait for a free stream.
pub fn find(owners: &[Report]) -> impl Iterator<Item = Details> {
    let failing = mistaken(owners).filter_map(|owner| {
        let (kind, count) = main_mistake(owner)?;
        let calls = owner.recent_calls.max(count);
        let text = format!("{count} of the last {calls} calls from {} failed with \"{}\"", owner.name, kind.words());
        Some(Details::new(text).owner(Some(&owner.name)).subject(kind.id()))
    });
    let at_limit = highest(owners, |owner| owner.connections_at_stream_limit as f64, OWNERS_MAX).map(|owner| {
        let text =
            format!("a connection from {} is at its stream limit, so further calls wait in the client", owner.name);
        Details::new(text).owner(Some(&owner.name)).subject(STREAM_LIMIT)
    });
    failing.chain(at_limit)
}

/// While the member is slow, it is not the fault of clients that their deadlines pass, or that their calls pile up.
pub(super) fn without_effects_of_delays(all: &[Details], is_member_slow: bool) -> impl Iterator<Item = Details> {
    let is_effect = |about: &About| {
        about.subject.as_deref().is_some_and(|it| [CallError::Deadline.id(), STREAM_LIMIT].contains(&it))
    };
    all.iter().filter(move |details| !is_member_slow || !details.about.iter().any(is_effect)).cloned()
}

fn denied(owners: &[Report]) -> impl Iterator<Item = &Report> {
    highest(owners, |owner| recent_errors(owner, CallError::Denied) as f64, OWNERS_MAX)
}

/// Returns the owner that was recently denied access most often.
pub fn most_denied(owners: &[Report]) -> Option<String> {
    denied(owners).next().map(|owner| owner.name.clone())
}

/// Tells root where the failed calls come from.
pub fn describe_origins(owners: &[Report]) -> Vec<String> {
    let mut texts = Vec::new();
    for Report { name, last_failure, .. } in mistaken(owners).chain(denied(owners)) {
        texts.extend(
            last_failure.address.map(|address| format!("the last failed call from {name} came from {address}")),
        );
        texts.extend(
            last_failure.login_name.iter().map(|user| format!("the last failed login from {name} was as {user:?}")),
        );
    }
    texts
}

#[cfg(test)]
mod tests {
    use std::{
        sync::atomic::Ordering::Relaxed,
        time::{Duration, Instant},
    };

    use super::*;
    use crate::accounts::owners::Owners;

    #[test]
    fn only_many_recent_mistakes_in_a_tenth_of_the_calls_count() {
        let owners = Owners::default();
        for (name, calls, errors, kind) in [
            ("wrong", 200, 20, CallError::Learner),
            ("mostly right", 401, 40, CallError::Learner),
            ("rare", 9, 9, CallError::Learner),
            ("not to blame", 50, 50, CallError::NoLeader),
            ("denied", 50, 50, CallError::Denied),
        ] {
            let owner = owners.by_name(name);
            owner.usage.requests.store(calls, Relaxed);
            (0..errors).for_each(|_| owner.usage.add_error(kind, 2, None));
        }
        let start = Instant::now();
        let texts = || Vec::from_iter(find(&owners.reports(start)).map(|details| details.text));
        assert_eq!(texts(), [r#"20 of the last 200 calls from wrong failed with "rpc not supported for learner""#]);
        assert_eq!(most_denied(&owners.reports(start)).unwrap(), "denied");
        (0..=6).for_each(|n| owners.sample(start + n * Duration::from_secs(5)));
        assert_eq!(texts(), [""; 0]);
    }
}
