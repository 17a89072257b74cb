//! Finds requests and connections that this member has refused lately.

use std::{collections::VecDeque, time::Duration};

use actd_client::admin::{problems as kinds, problems::Details};
use actd_kit::web::refusals::Kind;

use crate::monitor::problems::{Found, Observation, observation::Refusals};

/// Refusals of the last minute count.
const REFUSAL_PERIOD: Duration = Duration::from_secs(60);
/// A single wrong password is no problem, but this number of refusals in [`REFUSAL_PERIOD`] is.
const REFUSALS_MIN: u64 = 5;

#[derive(Default)]
pub(super) struct RecentRefusals {
    /// One for each observation in the last [`REFUSAL_PERIOD`], the oldest first.
    samples: VecDeque<Sample>,
    /// The last known [`Observation::most_denied`], until the denials end.
    most_denied: Option<String>,
}

struct Sample {
    uptime: Duration,
    /// The refusals since the start of the process.
    totals: Refusals,
}

impl RecentRefusals {
    pub(super) fn update(&mut self, now: &Observation, found: &mut Found) {
        while let Some(oldest) = self.samples.front()
            && now.uptime - oldest.uptime > REFUSAL_PERIOD
        {
            self.samples.pop_front();
        }
        found.add_all(&kinds::REQUESTS_REFUSED, self.describe_frequent(now, Kind::Overload));
        found.add_all(&kinds::ACCESS_DENIED, self.describe_frequent(now, Kind::Denial));
        // Anybody can call the peer port, so refusals there matter only while a member does not get in.
        if has_incoming_link_fault(now) {
            found.add_all(&kinds::PEERS_REFUSED, self.describe_frequent(now, Kind::PeerCertificate));
        }
        self.name_most_denied_owner(now, found);
        self.find_accept_errors(now, found);
        // This comes last, because the rules above compare with earlier observations.
        self.add_sample(now);
    }

    pub(super) fn add_sample(&mut self, now: &Observation) {
        self.samples.push_back(Sample { uptime: now.uptime, totals: now.refusals.clone() });
    }

    /// Lists the reasons of one kind that have caused at least [`REFUSALS_MIN`] refusals. `None` if there are none.
    fn describe_frequent(&self, now: &Observation, wanted_kind: Kind) -> Option<String> {
        let mut texts = Vec::new();
        for (key, total) in &now.refusals {
            let (kind, reason) = key;
            if *kind != wanted_kind {
                continue;
            }
            let earlier_total = total_in(self.samples.front(), key).unwrap_or(0);
            let count = total - earlier_total;
            if count >= REFUSALS_MIN {
                texts.push(format!("{reason} ({count} in the last minute)"));
            }
        }
        if texts.is_empty() { None } else { Some(texts.join(", ")) }
    }

    fn name_most_denied_owner(&mut self, now: &Observation, found: &mut Found) {
        let Some(details) = found.details_mut(&kinds::ACCESS_DENIED) else {
            self.most_denied = None;
            return;
        };
        if let Some(owner) = &now.most_denied {
            self.most_denied = Some(owner.clone());
        }
        if let Some(owner) = &self.most_denied {
            let text = format!("{}; most denied calls are from {owner}", details.text);
            *details = Details::new(text).owner(Some(owner));
        }
    }

    /// Finds listeners that cannot accept connections.
    fn find_accept_errors(&self, now: &Observation, found: &mut Found) {
        for (key, total) in &now.refusals {
            let (kind, error) = key;
            if *kind != Kind::Accept {
                continue;
            }
            // A listener tries again several times a second, so only errors since the last observation count.
            let previous_total = total_in(self.samples.back(), key);
            if previous_total != Some(*total) {
                found.add(&kinds::CANNOT_ACCEPT, format!("on {}, {error}", now.own_name()));
            }
        }
    }
}

/// Returns the total of one kind and reason. `None` if there is no sample, or if it has no such refusal.
fn total_in(sample: Option<&Sample>, key: &(Kind, String)) -> Option<u64> {
    sample?.totals.get(key).copied()
}

/// Returns whether the connections from any member to this one fail.
fn has_incoming_link_fault(now: &Observation) -> bool {
    let mut links = now.members.iter().filter_map(|member| member.link.as_ref());
    links.any(|link| link.incoming.is_some())
}
