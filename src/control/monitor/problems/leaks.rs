//! Finds numbers of leases, watchers or connections that are large, and have grown for minutes.
//!
//! An owner is named if its own number has grown about as much as the total. Leases have no owner, so for them this is
//! the number of grants minus revocations. A client whose leases expire as they should has a much higher one, and is
//! not named.

use std::{collections::BTreeMap, time::Duration};

use actd_client::admin::problems::{Details, LEASES, WATCHERS};

use super::Observation;
use crate::accounts::owners::{Report, highest};

const GROWTH_TIME_MIN: Duration = Duration::from_secs(120);
/// Members notice the growth of the leases at slightly different times. The leader waits so much longer before it
/// reports them without an owner, so that the member that knows the owner is first.
const UNKNOWN_OWNER_DELAY: Duration = Duration::from_secs(5);
/// The growth has ended if the number reaches no new peak for this time.
const PAUSE_MAX: Duration = Duration::from_secs(45);
/// At least this part of the number must be new.
const NEW_SHARE_MIN: f64 = 0.2;
/// The growth of an owner may differ from that of the total by this part.
const OWNER_TOLERANCE: f64 = 0.25;
const OWNERS_MAX: usize = 20;

const MANY_LEASES: u64 = 2_000;
const MANY_WATCHERS: u64 = 2_000;
const MANY_CONNECTIONS: u64 = 500;

/// What clients keep open. The leases are those of the cluster; all else is on this member.
#[derive(Clone, Debug, Default)]
pub struct Holdings {
    pub leases: Holding,
    pub watchers: Holding,
    pub connections: Holding,
    /// By owner, the prefix of most of its new watchers. Empty while authentication is enabled.
    pub watched_prefixes: BTreeMap<String, String>,
}

#[derive(Clone, Debug, Default)]
pub struct Holding {
    pub total: u64,
    /// Only the owners with the highest numbers.
    pub by_owner: BTreeMap<String, f64>,
}

impl Holdings {
    pub fn new(owners: &[Report], leases: usize, connections: usize, shows_keys: bool) -> Self {
        let holding = |total, count: fn(&Report) -> f64| {
            let by_owner = highest(owners, count, OWNERS_MAX).map(|owner| (owner.name.clone(), count(owner)));
            Holding { total, by_owner: by_owner.collect() }
        };
        let watchers = |owner: &Report| owner.totals.watchers;
        let prefix = |owner: &Report| Some((owner.name.clone(), owner.watched_prefix.clone().filter(|_| shows_keys)?));
        Self {
            leases: holding(leases as u64, |owner| owner.unrevoked_leases as f64),
            watchers: holding(owners.iter().map(watchers).sum::<f64>() as u64, watchers),
            connections: holding(connections as u64, |owner| owner.connections as f64),
            watched_prefixes: highest(owners, watchers, OWNERS_MAX).filter_map(prefix).collect(),
        }
    }
}

#[derive(Default)]
pub(super) struct Leaks {
    leases: Growth,
    watchers: Growth,
    connections: Growth,
}

impl Leaks {
    /// Returns the possible leaks.
    pub(super) fn update(&mut self, now: &Observation) -> Vec<Details> {
        let Holdings { leases, watchers, connections, watched_prefixes } = &now.holdings;
        let name = now.name_of(now.own_id);
        let mostly =
            |words, value: Option<&String>| value.map(|value| format!(", mostly {words} {value}")).unwrap_or_default();
        let mut found = Vec::new();
        if !now.has_joined {
            // The leases that a member gets while it catches up are not new.
            self.leases = Growth::default();
        } else if let Some(growth) = self.leases.update(leases, MANY_LEASES, now.uptime) {
            // A client uses one member, or all voters in turn.
            let voters = now.members.iter().filter(|member| !member.is_learner).count();
            let owner = self.leases.owner(leases, 1).or_else(|| self.leases.owner(leases, voters));
            let has_waited = now.uptime - self.leases.began_at >= GROWTH_TIME_MIN + UNKNOWN_OWNER_DELAY;
            if owner.is_some() || (now.leader == now.own_id && has_waited) {
                let text = format!("the cluster has {} leases, {growth}{}", leases.total, mostly("of", owner));
                found.push(Details::new(text).owner(owner).subject(LEASES));
            }
        }
        if let Some(growth) = self.watchers.update(watchers, MANY_WATCHERS, now.uptime) {
            let owner = self.watchers.owner(watchers, 1);
            let prefix = owner.and_then(|owner| watched_prefixes.get(owner));
            let below = mostly("below", prefix);
            let text = format!("{name} has {} watchers, {growth}{}{below}", watchers.total, mostly("of", owner));
            found.push(Details::new(text).owner(owner).prefix(prefix).subject(WATCHERS));
        }
        if let Some(growth) = self.connections.update(connections, MANY_CONNECTIONS, now.uptime) {
            let owner = self.connections.owner(connections, 1);
            let text = format!("{name} has {} connections, {growth}{}", connections.total, mostly("of", owner));
            found.push(Details::new(text).owner(owner).subject("connections"));
        }
        found
    }
}

/// The time in which a number has reached one peak after another. Times are uptimes.
#[derive(Default)]
struct Growth {
    /// `None` before the first observation.
    start: Option<Holding>,
    began_at: Duration,
    peak: u64,
    peak_at: Duration,
}

impl Growth {
    /// Describes the growth, if it has lasted for minutes and the total is at least `many`.
    fn update(&mut self, now: &Holding, many: u64, uptime: Duration) -> Option<String> {
        // A number that only varies also reaches a slightly higher peak now and then.
        if now.total > self.peak + self.peak / 1_000 {
            self.peak = now.total;
            self.peak_at = uptime;
        }
        let added = self.added(now);
        if added == 0 || uptime - self.peak_at > PAUSE_MAX {
            *self = Self { start: Some(now.clone()), began_at: uptime, peak: now.total, peak_at: uptime };
        }
        let has_lasted = self.peak_at - self.began_at >= GROWTH_TIME_MIN;
        let is_large = now.total >= many && added as f64 >= NEW_SHARE_MIN * now.total as f64;
        (has_lasted && is_large)
            .then(|| format!("{added} more than {} minutes ago", (uptime - self.began_at).as_secs() / 60))
    }

    fn added(&self, now: &Holding) -> u64 {
        self.start.as_ref().map_or(0, |start| now.total.saturating_sub(start.total))
    }

    /// Returns the only owner that explains the growth, if it has the same growth on so many `members`.
    fn owner<'a>(&self, now: &'a Holding, members: usize) -> Option<&'a String> {
        let start = self.start.as_ref()?;
        let expected = self.added(now) as f64 / members as f64;
        let explains = |owner: &&String| {
            let added = now.by_owner[*owner] - start.by_owner.get(*owner).unwrap_or(&0.0);
            (added - expected).abs() <= OWNER_TOLERANCE * expected
        };
        let mut owners = now.by_owner.keys().filter(explains);
        owners.next().filter(|_| owners.next().is_none())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::monitor::problems::tests::healthy;

    /// Returns the first text within ten minutes. Each owner grants so many leases in a second.
    fn first_text(leases: impl Fn(u64) -> u64, grants: &[(&str, u64)]) -> Option<String> {
        let (mut leaks, mut now) = (Leaks::default(), healthy());
        (0..600).find_map(|second| {
            now.uptime = Duration::from_secs(second);
            let by_owner = grants.iter().map(|(owner, rate)| (owner.to_string(), (rate * second) as f64)).collect();
            now.holdings.leases = Holding { total: leases(second), by_owner };
            leaks.update(&now).pop().map(|found| found.text)
        })
    }

    #[test]
    fn a_number_must_be_large_and_have_grown_for_minutes() {
        let text = first_text(|second| 30 * second, &[]).unwrap();
        assert_eq!(text, "the cluster has 3750 leases, 3750 more than 2 minutes ago");
        assert_eq!(first_text(|second| second, &[]), None, "small");
        assert_eq!(first_text(|second| 1_000 * second.min(90), &[]), None, "clients start");
        assert_eq!(first_text(|second| 50_000 + 5 * second, &[]), None, "hardly grows");
        assert_eq!(first_text(|second| 5_000 + 100 * (second % 100), &[]), None, "goes up and down");
    }

    #[test]
    fn only_an_owner_that_explains_the_growth_is_named() {
        let owner = |grants| Some(first_text(|second| 30 * second, grants)?.split_once("mostly of ")?.1.to_owned());
        assert_eq!(owner(&[("short leases", 500), ("leaks", 30), ("quiet", 1)]).unwrap(), "leaks");
        assert_eq!(owner(&[("uses all members", 10)]).unwrap(), "uses all members");
        assert_eq!(owner(&[("short leases", 500)]), None);
        assert_eq!(owner(&[("one", 30), ("another", 31)]), None);
    }
}
