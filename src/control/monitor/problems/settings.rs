//! Finds flags that should be equal on all members but are not, and client URLs that should differ but do not.
//!
//! Flags differ during each rolling change, so that is a note at first. A value that a member does not report is
//! unknown.

use std::{collections::BTreeMap, time::Duration};

use actd_client::admin::problems::{CLIENT_URL_SHARED, Details, SETTINGS_DIFFER, SETTINGS_STAY_DIFFERENT};

use super::{MemberObservation, Observation};
use crate::monitor::Found;

const ROLLING_CHANGE_TIME: Duration = Duration::from_secs(600);
/// Only the leader's value counts, so a difference fails no request, and stays a note.
const COMPACTION: &str = "--auto-compaction-retention";

/// The flags in the order of a report. A later release may only add some at the end.
const FLAGS: [&str; 7] = [
    "--quota-backend-bytes",
    "--heartbeat-interval",
    "--election-timeout",
    "--max-request-bytes",
    "--max-txn-ops",
    "--max-txn-keys",
    COMPACTION,
];

/// The values that are in effect on this member. So a default is equal to the same value in a flag.
#[derive(Clone, Debug, Default)]
pub struct CommonFlags {
    pub quota_bytes: Option<u64>,
    pub heartbeat_interval_ms: u64,
    pub election_timeout_ms: u64,
    pub max_request_bytes: u64,
    pub max_txn_ops: u64,
    pub max_txn_keys: u64,
    /// For example `3600s` or `1000 revisions`. `None` without automatic compaction.
    pub retention: Option<String>,
}

impl CommonFlags {
    /// Returns the value of [`actd_replica::peer::MemberReport::flags`].
    pub fn for_report(&self) -> String {
        let values: [String; FLAGS.len()] = [
            self.quota_bytes.map_or("off".to_owned(), |bytes| bytes.to_string()),
            self.heartbeat_interval_ms.to_string(),
            self.election_timeout_ms.to_string(),
            self.max_request_bytes.to_string(),
            self.max_txn_ops.to_string(),
            self.max_txn_keys.to_string(),
            self.retention.clone().unwrap_or("off".to_owned()),
        ];
        values.join(",")
    }
}

impl MemberObservation {
    fn flag(&self, name: &str) -> Option<&str> {
        let position = FLAGS.iter().position(|flag| *flag == name)?;
        self.flags.split(',').nth(position).filter(|value| !value.is_empty())
    }

    /// `None` if that is unknown.
    pub(super) fn compacts_automatically(&self) -> Option<bool> {
        self.flag(COMPACTION).map(|retention| retention != "off")
    }
}

#[derive(Default)]
pub(super) struct Settings {
    /// For each flag that differs, the uptime since which it has done so.
    different_since: BTreeMap<&'static str, Duration>,
}

impl Settings {
    pub(super) fn update(&mut self, now: &Observation, found: &mut Found) {
        let known = std::mem::take(&mut self.different_since);
        for flag in FLAGS {
            let values = names_by_value(now.members.iter().filter_map(|member| Some((member.flag(flag)?, member))));
            if values.len() < 2 {
                continue;
            }
            let since = known.get(flag).copied().unwrap_or(now.uptime);
            self.different_since.insert(flag, since);
            let values =
                Vec::from_iter(values.iter().map(|(value, names)| format!("{value} on {}", names.join(" and "))));
            let is_warning = flag != COMPACTION && now.uptime - since >= ROLLING_CHANGE_TIME;
            let kind = if is_warning { &SETTINGS_STAY_DIFFERENT } else { &SETTINGS_DIFFER };
            found.add(kind, Details::new(format!("{flag} is {}", values.join(", "))).subject(flag));
        }
        found.add_all(&CLIENT_URL_SHARED, shared_urls(now));
    }
}

/// Members may share the URL of a load balancer, if each also has one of its own.
fn shared_urls(now: &Observation) -> Vec<String> {
    let urls = now.members.iter().flat_map(|member| member.client_urls.iter().map(move |url| (url.as_str(), member)));
    let users = names_by_value(urls);
    let has_own_url = |name: &&str| users.values().any(|names| names == &[*name]);
    let shared = users.iter().filter(|(_, names)| !names.iter().all(has_own_url));
    shared.map(|(url, names)| format!("{} have {url}", names.join(" and "))).collect()
}

fn names_by_value<'a>(
    values: impl Iterator<Item = (&'a str, &'a MemberObservation)>,
) -> BTreeMap<&'a str, Vec<&'a str>> {
    let mut names = BTreeMap::<_, Vec<_>>::new();
    values.for_each(|(value, member)| names.entry(value).or_default().push(member.name.as_str()));
    names.values_mut().for_each(|names| names.sort_unstable());
    names
}
