//! Decides which problems exist, from one [`Observation`] each second. The result depends only on what happened in the
//! last minutes, and for the leader in the last hour. Counters since the start of the process are compared with their
//! earlier values.
//!
//! This file runs the rules in order, and reports the problems that last. The rules are grouped by subject:
//!
//! - [`members`]: the quorum, members that are away or differ from this one, and replacements.
//! - [`lag`]: members that lag behind the log.
//! - [`storage`]: disks that hang or are full, the quota of the store, and the memory for its data.
//! - [`refusals`]: refused requests and connections.
//! - [`process`]: crashes, paused actors, and certificates.
//!
//! Slow work is the subject of the [diagnosis](crate::monitor::diagnosis), whose findings are added to the result.
//!
//! A rule writes the details of a problem. Operators read them after the title of its kind and a colon, as in
//! `A member is behind the others: b by 5 s`.

mod lag;
mod members;
mod process;
mod refusals;
mod storage;

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use actd_client::admin::{
    problems as kinds,
    problems::{Delay, Details, Names, PROBLEM_KINDS, Problem, ProblemKind, Scope, Severity},
};

use self::{refusals::RecentRefusals, storage::StoreSize};
use super::{
    Current, Found, IndexHistory, LeaderChanges, Observation, Strength, failing_owners, failures::Failures,
    format_time, leaks::Leaks, links::Links, old_revisions::OldRevisions, settings::Settings, silence,
};
use crate::monitor::diagnosis::{Diagnosis, MANY_LEASES};

/// A member should be connected to the others after this time.
const START_TIME: Duration = Duration::from_secs(5);
/// A problem ends if it was not observed for this time.
const END_DELAY: Duration = Duration::from_secs(2);

#[derive(Default)]
pub struct Detector {
    /// The keys are positions in [`PROBLEM_KINDS`].
    observed: BTreeMap<usize, Observed>,
    leader_changes: LeaderChanges,
    failures: Failures,
    pub(crate) diagnosis: Diagnosis,
    links: Links,
    settings: Settings,
    leaks: Leaks,
    old_revisions: OldRevisions,
    /// By the id of a problem, advice that fits its details better than that of its kind.
    advice: BTreeMap<&'static str, String>,
    /// By the id of a problem, its last severity, if that can be lower than that of its kind.
    severities: BTreeMap<&'static str, Severity>,
    /// By the id of a problem, its [`Strength::size`], if it has one.
    sizes: BTreeMap<&'static str, u64>,
    leader: u64,
    /// The uptime at which that leader was first observed.
    leader_since: Duration,
    last_indexes: IndexHistory,
    refusals: RecentRefusals,
    /// Recent sizes of the store, the oldest first.
    store_sizes: VecDeque<StoreSize>,
    is_memory_short: bool,
    /// Whether the counters have grown while nothing was observed.
    has_missed_observations: bool,
    /// The last known [`revision_difference`](super::MemberObservation::revision_difference) of each member.
    revision_differences: BTreeMap<u64, i32>,
}

/// A problem that was observed, perhaps for too short a time to be reported.
struct Observed {
    details: Details,
    /// Uptime at the first and at the last observation.
    first: Duration,
    last: Duration,
    first_unix_time: Duration,
}

impl Detector {
    /// For a monitor that was paused or restarted.
    pub(crate) fn after_interruption() -> Self {
        Self { has_missed_observations: true, ..Self::default() }
    }

    /// Returns all problems that exist now, the worst first.
    pub fn update(&mut self, now: &Observation) -> Vec<Problem> {
        if self.has_missed_observations {
            // It is unknown when the counters have grown, so their growth must not count as recent.
            self.failures.ignore_earlier(now);
            self.refusals.add_sample(now);
            self.has_missed_observations = false;
        }
        self.last_indexes.add(now.uptime, now.last_index);
        self.leader_changes.update(now);

        let found = self.run_rules(now);
        self.remember(now, found);
        let of_rules = self.lasting(now).map(|(problem, _)| problem);
        let mut problems = Vec::from_iter(of_rules.chain(self.diagnosis.problems(now)));
        problems.sort_by_key(Problem::rank);
        problems
    }

    pub(crate) fn current_problems(&self, now: &Observation) -> Vec<Current> {
        let of_rules = self.lasting(now).filter(|(_, observed)| observed.last == now.uptime);
        let of_rules = of_rules.map(|(problem, observed)| {
            let size = self.sizes.get(problem.id.as_str()).copied().unwrap_or(0);
            Current { problem, age: now.uptime - observed.first, strength: Strength { has_clear_cause: true, size } }
        });
        let findings = self.diagnosis.current().map(|(finding, began)| Current {
            problem: finding.to_problem(now.unix_time, None),
            age: now.uptime - began,
            strength: finding.strength,
        });
        of_rules.chain(findings).collect()
    }

    fn run_rules(&mut self, now: &Observation) -> Found {
        let mut found = now.found.clone();
        let broken_links = self.links.update(now);
        self.report_broken_links(now, &broken_links, &mut found);
        members::find_member_problems(now, &broken_links, &mut found);
        self.settings.update(now, &mut found);
        found.add_all(&kinds::POSSIBLE_LEAK, self.leaks.update(now));
        members::find_replacement_problems(now, &mut found);
        self.find_different_revisions(now, &mut found);
        self.find_lagging_members(now, &mut found);
        self.find_disk_problems(now, &mut found);
        self.find_store_problems(now, &mut found);
        self.find_memory_shortage(now, &mut found);
        self.refusals.update(now, &mut found);
        process::find_crashes(now, &mut found);
        process::find_paused_actors(now, &mut found);
        process::find_expiring_certificates(now, &mut found);
        self.severities.insert(kinds::WRITES_PAUSED.id, process::severity_of_pause(now));
        found.extend(self.leader_changes.problem());
        if let Some(text) = &now.slow_hand_over {
            found.add(&kinds::LEADER_WAS_SLOW, Details::new(text.clone()).member(now.own_name()));
        }

        // The problems below are symptoms, so they do not count as an outage.
        let is_outage = found.iter().any(|(kind, _)| kind.severity == Severity::Critical);
        self.diagnosis.update(now, is_outage);
        let expired_leases = self.diagnosis.expired_leases_per_second();
        if expired_leases > MANY_LEASES {
            self.sizes.insert(kinds::MASS_EXPIRY.id, expired_leases as u64);
            found.add(&kinds::MASS_EXPIRY, format!("{expired_leases:.0} in a second"));
        }
        let is_member_slow = is_outage || self.diagnosis.are_requests_slow();
        found.add_all(
            &kinds::CALLS_FAIL,
            failing_owners::without_effects_of_delays(&now.failing_owners, is_member_slow),
        );
        let failures = self.failures.update(now);
        match &now.overload {
            Some(overload) => found.add(&kinds::OVERLOADED, overload.describe(now.own_name())),
            None => found.add_all(&kinds::REQUESTS_FAIL, failures),
        }
        found
    }

    /// Notes the problems that were found now, and forgets those that have ended.
    fn remember(&mut self, now: &Observation, found: Found) {
        let Found(problems) = found;
        for (kind, details) in problems {
            let position = position_of(kind.id).expect("all kinds are listed");
            // A silent member is noticed only after some seconds. Its problem has begun with the silence.
            let age = silence::age_of(kind, now);
            let new = Observed {
                details: Details::default(),
                first: now.uptime.saturating_sub(age),
                last: now.uptime,
                first_unix_time: now.unix_time.saturating_sub(age),
            };
            let observed = self.observed.entry(position).or_insert(new);
            observed.details = details;
            observed.last = now.uptime;
        }
        self.observed.retain(|_, observed| now.uptime - observed.last <= END_DELAY);
    }

    /// Returns the problems that have lasted long enough to be reported.
    fn lasting(&self, now: &Observation) -> impl Iterator<Item = (Problem, &Observed)> {
        self.observed.iter().filter_map(|(position, observed)| {
            let kind = PROBLEM_KINDS[*position];
            let mut problem = observed.has_lasted(kind).then(|| observed.to_problem(kind, now))?;
            if let Some(advice) = self.advice.get(kind.id) {
                problem.advice.clone_from(advice);
            }
            if let Some(severity) = self.severities.get(kind.id) {
                problem.severity = *severity;
            }
            Some((problem, observed))
        })
    }
}

impl Observed {
    fn has_lasted(&self, kind: &ProblemKind) -> bool {
        let delay = match kind.delay {
            Delay::AfterStart(_) if self.first < START_TIME => START_TIME,
            Delay::AfterStart(seconds) | Delay::Seconds(seconds) => Duration::from_secs(seconds),
        };
        self.last - self.first >= delay
    }

    fn to_problem(&self, kind: &ProblemKind, now: &Observation) -> Problem {
        let mut problem = Problem::new(kind, format_time(self.first_unix_time), &self.details.text);

        // A problem of a single member is about this one, unless its rule has named another.
        let mut all_about = self.details.about.clone();
        if matches!(kind.scope, Scope::Member | Scope::ToldToOthers) {
            for about in &mut all_about {
                if about.member.is_none() {
                    about.member = Some(now.own_name().to_owned());
                }
            }
        }
        problem.set_about(all_about);

        // A new or removed member has no name that would work in the commands of the advice.
        if now.member(now.own_id).is_some() {
            problem.fill_in_names();
        }

        let may_hide_names = now.is_auth_enabled && kind.names == Names::MoreForRoot;
        let lacks_prefix = self.details.about.iter().any(|about| about.prefix.is_none());
        problem.has_more_for_root = Some(may_hide_names && lacks_prefix);
        problem
    }
}

/// Returns the position of a kind in [`PROBLEM_KINDS`].
fn position_of(id: &str) -> Option<usize> {
    PROBLEM_KINDS.iter().position(|kind| kind.id == id)
}
