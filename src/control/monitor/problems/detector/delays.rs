//! Finds members that lag behind the log, slow requests, and bottlenecks. Each delay is reported only once, as the
//! problem that explains it best.

use std::time::Duration;

use actd_client::admin::{
    problems as kinds,
    problems::{Cause, Details, PROBLEM_KINDS, Severity},
};

use super::Detector;
use crate::monitor::{
    bottlenecks::{Finding, MANY_LEASES, Path},
    problems::{Found, MemberObservation, Observation, slow_requests::Diagnosis},
};

/// A member is behind if it lacks log entries that are older than this.
const LAG_MAX: Duration = Duration::from_secs(3);
/// No quorum waits for a learner, so it gets this long to catch up after it has connected.
const LEARNER_CATCH_UP_TIME: Duration = Duration::from_secs(60);
/// The bottlenecks that can explain why the applier is behind.
const APPLIER_LAG_CAUSES: [Cause; 4] = [Cause::Throttling, Cause::Store, Cause::Writer, Cause::Expiry];
/// This bit is set in the strength of slow requests with a clear cause. The lower bits are their time in milliseconds.
const CLEAR_CAUSE_BIT: u64 = 1 << 32;

impl Detector {
    /// Finds members that lack log entries of some seconds ago.
    pub(super) fn find_lagging_members(&mut self, now: &Observation, found: &mut Found) {
        if self.leader != now.leader {
            self.leader = now.leader;
            self.leader_since = now.uptime;
        }
        let mut lagging = Vec::new();
        let mut longest_seconds = 0;
        for member in &now.members {
            let Some(lag) = self.member_lag(now, member) else { continue };
            let name = &member.name;
            let seconds = lag.as_secs();
            lagging.push(Details::new(format!("{name} by {seconds} s")).member(name));
            longest_seconds = longest_seconds.max(seconds);
        }
        if !lagging.is_empty() {
            self.strengths.insert(kinds::MEMBER_BEHIND.id, longest_seconds);
            found.add_list(&kinds::MEMBER_BEHIND, lagging);
        }
    }

    /// Returns the age of the oldest entry that another member lacks, if that entry is too old.
    fn member_lag(&self, now: &Observation, member: &MemberObservation) -> Option<Duration> {
        if !member.is_connected || member.id == now.own_id {
            return None;
        }
        // A member that has just joined or returned needs a moment for the entries that it has missed.
        let connected_for = member.connected_for.unwrap_or(Duration::MAX);
        let catch_up_time = if member.is_learner { LEARNER_CATCH_UP_TIME } else { LAG_MAX };
        if connected_for < catch_up_time {
            return None;
        }
        let matched = member.matched?;
        let mut lag = self.last_indexes.age_after(now.uptime, matched)?;
        if matched == 0 {
            // A new leader knows nothing about a member that has not answered it yet. So only the time counts in which
            // the member could have answered.
            let leading_for = now.uptime - self.leader_since;
            lag = lag.min(connected_for).min(leading_for);
        }
        if lag >= LAG_MAX { Some(lag) } else { None }
    }

    /// If another problem in `found` explains slow requests, they are not reported separately.
    pub(super) fn find_delays(&mut self, now: &Observation, found: &mut Found) {
        let is_outage = found.iter().any(|(kind, _)| kind.severity == Severity::Critical);
        self.bottlenecks.update(now);
        let mut slow = self.slow_requests.update(now, is_outage, &self.bottlenecks);

        let is_member_slow = matches!(&slow, Some(slow) if slow.cause != Cause::Client);
        if is_outage || is_member_slow || found.contains(&kinds::DISK_SLOW) {
            // Deadlines that are usually long enough are exceeded now.
            found.remove(&kinds::CALLS_FAIL);
        }

        // This needs no times of requests: they are known only when requests end, and few do while the applier lags.
        if let Some(lag) = self.applier_lag(now) {
            let seconds = lag.as_secs();
            if !is_outage
                && let Some(finding) = self.bottlenecks.worst_on(Path::Writes)
                && APPLIER_LAG_CAUSES.contains(&finding.cause)
            {
                let symptom = format!("writes wait {seconds} s for the applier");
                slow = Some(Diagnosis::of_bottleneck(finding, Severity::Warning, symptom, lag.as_millis() as u64));
            } else {
                self.strengths.insert(kinds::APPLIER_BEHIND.id, seconds);
                found.add(&kinds::APPLIER_BEHIND, format!("{} by {seconds} s", now.own_name()));
            }
        }

        // Without CPU time, syncs and checkpoints take long on any disk. So the disk is not blamed then.
        if self.bottlenecks.cpu.may_be_throttled() {
            found.remove(&kinds::DISK_SLOW);
            found.remove(&kinds::STORE_SLOW);
        } else if self.bottlenecks.cpu.lacks_cores() {
            found.remove(&kinds::STORE_SLOW);
        }

        let expired_leases = self.bottlenecks.expired_leases;
        let is_expiry_reported = matches!(&slow, Some(slow) if slow.cause == Cause::Expiry);
        if expired_leases > MANY_LEASES && !is_expiry_reported {
            self.strengths.insert(kinds::MASS_EXPIRY.id, expired_leases as u64);
            found.add(&kinds::MASS_EXPIRY, format!("{expired_leases:.0} in a second"));
        }

        if let Some(slow) = &slow {
            self.report_slow_requests(slow, found);
        }
        if !is_outage && let Some(finding) = self.unreported_bottleneck(slow.as_ref(), found) {
            found.add(&kinds::BOTTLENECK, Details { text: finding.shown.text, about: vec![finding.about] });
            self.advice.insert(kinds::BOTTLENECK.id, finding.shown.advice);
            self.causes.insert(kinds::BOTTLENECK.id, finding.cause);
        } else {
            // The signal is an average of some seconds, so the note needs no delay at its end.
            self.observed.retain(|position, _| PROBLEM_KINDS[*position].id != kinds::BOTTLENECK.id);
        }
    }

    /// Returns for how long the oldest committed entry has waited for the applier, if that is too long.
    fn applier_lag(&self, now: &Observation) -> Option<Duration> {
        let is_joining = !now.has_joined && now.uptime < LEARNER_CATCH_UP_TIME;
        if is_joining {
            return None;
        }
        let lag = self.commits.age_after(now.uptime, now.applied)?;
        if lag >= LAG_MAX { Some(lag) } else { None }
    }

    fn report_slow_requests(&mut self, slow: &Diagnosis, found: &mut Found) {
        // The slow disk is the cause and is reported already, so its text gets the symptom.
        if slow.cause == Cause::Log
            && let Some(slow_disk) = found.details_mut(&kinds::DISK_SLOW)
        {
            slow_disk.text = format!("{}, and {}", slow_disk.text, slow.symptom);
            return;
        }
        // A clear cause says more than a longer time.
        let is_cause_clear = slow.cause < Cause::Cores;
        let strength = if is_cause_clear { CLEAR_CAUSE_BIT | slow.millis } else { slow.millis };

        let kind = &kinds::SLOW_REQUESTS;
        found.add(kind, slow.details.clone());
        self.strengths.insert(kind.id, strength);
        self.advice.insert(kind.id, slow.advice.clone());
        self.causes.insert(kind.id, slow.cause);
        self.severities.insert(kind.id, slow.severity);
    }

    /// Returns the worst bottleneck that is not reported as slow requests or as a slow disk.
    fn unreported_bottleneck(&self, slow: Option<&Diagnosis>, found: &Found) -> Option<Finding> {
        for finding in self.bottlenecks.unintended() {
            let is_in_slow_requests = matches!(slow, Some(slow) if slow.finding.as_ref() == Some(finding));
            let is_in_slow_disk = finding.cause == Cause::Log && found.contains(&kinds::DISK_SLOW);
            if !is_in_slow_requests && !is_in_slow_disk {
                return Some(finding.clone());
            }
        }
        None
    }
}
