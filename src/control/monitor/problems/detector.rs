//! Decides which problems exist, from one [`Observation`] each second. The result depends only on what happened in the
//! last minutes, and for the leader in the last hour. Counters since the start of the process are compared with their
//! earlier values.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use actd_client::admin::{
    limits::format_bytes,
    links::{Link, LinkFault},
    problems as kinds,
    problems::{About, Cause, Delay, Details, Names, PROBLEM_KINDS, Problem, ProblemKind, Scope, Severity},
};
use actd_kit::{actor::placement::NEEDED_FOR_WRITES, web::refusals};
use actd_replica::peer::{AddressFault, Obstacle, Speed, Stalls};
use actd_store::cluster::repair::Replacement;

use super::{
    IndexHistory, LeaderChanges,
    failures::{Failures, Outcomes},
    format_time,
    leaks::{Holdings, Leaks},
    links::{Broken, Links},
    old_revisions::OldRevisions,
    overload::Overload,
    settings::Settings,
    silence,
    slow_requests::{Diagnosis, SlowRequests},
};
use crate::{
    guard::{
        DiskFault,
        disks::{DiskObservation, LOG_WRITE_TIME_MAX, LogSyncs, STORE_SYNC_TIME_MAX, SYNC_TIME_MAX, SyncTimes},
    },
    monitor::{
        Found,
        bottlenecks::{Bottlenecks, Counters, Finding, Greedy, MANY_LEASES, Path},
        slow_log::SlowCall,
    },
};

/// Refusals of the last minute count.
const REFUSAL_PERIOD: Duration = Duration::from_secs(60);
/// A single wrong password is no problem, but this number of refusals in [`REFUSAL_PERIOD`] is.
const REFUSALS_MIN: u64 = 5;
/// Replaces [`STORE_SYNC_TIME_MAX`] under a CPU limit, which delays checkpoints even on a healthy disk.
const THROTTLED_STORE_SYNC_TIME_MAX: Duration = Duration::from_secs(60);
/// The disk of the store is slow if one sync takes this long.
const STORE_SYNC_TIME_SLOW: Duration = Duration::from_secs(2);
/// A member is behind if it lacks log entries that are older than this.
const LAG_MAX: Duration = Duration::from_secs(3);
/// No quorum waits for a learner, so it gets this long to catch up after it has connected.
const LEARNER_CATCH_UP_TIME: Duration = Duration::from_secs(60);
/// Percentage of the quota from which the store counts as almost full.
const QUOTA_PERCENT_MAX: u64 = 80;
/// The growth of the store is computed from sizes of at most this age.
const GROWTH_PERIOD: Duration = Duration::from_secs(600);
const GROWTH_SAMPLE_INTERVAL: Duration = Duration::from_secs(10);
/// Before this time has passed, the growth of the store is unknown.
const GROWTH_PERIOD_MIN: Duration = Duration::from_secs(60);
const CERTIFICATE_DAYS_MIN: u64 = 30;
const DAY: Duration = Duration::from_secs(24 * 3600);
/// A member should be connected to the others after this time.
const START_TIME: Duration = Duration::from_secs(5);
/// So many crashes in a row are a problem, until the member has run for [`STABLE_TIME`].
const CRASHES_MIN: usize = 3;
const STABLE_TIME: Duration = Duration::from_secs(300);
/// A problem ends if it was not observed for this time.
const END_DELAY: Duration = Duration::from_secs(2);

/// What is known about the member and its cluster at one moment.
#[derive(Clone, Debug, Default)]
pub struct Observation {
    /// Time since the process started.
    pub uptime: Duration,
    /// Time since 1970.
    pub unix_time: Duration,
    pub own_id: u64,
    /// Whether this member has caught up with its cluster once since the start.
    pub has_joined: bool,
    /// Id of the leader, or 0 if no leader is known.
    pub leader: u64,
    /// Whether the current leader was chosen by the previous one, for example because that one stopped.
    pub is_leadership_transferred: bool,
    pub members: Vec<MemberObservation>,
    /// Number of voters that were removed, and whose place no standby has taken yet.
    pub missing_voters: usize,
    pub replacements: Vec<Replacement>,
    pub last_index: u64,
    pub commit: u64,
    pub applied: u64,
    /// The index of an entry that is committed here, but that a leader has replaced.
    pub lost_by_cluster: Option<u64>,
    pub has_corrupt_alarm: bool,
    pub has_space_alarm: bool,
    pub is_auth_enabled: bool,
    pub store_bytes: u64,
    /// The part of `store_bytes` that a compaction of all revisions would free.
    pub old_revision_bytes: u64,
    pub compact_revision: i64,
    pub quota_bytes: Option<u64>,
    /// The prefix below which most of the data is.
    pub largest_prefix: Option<String>,
    /// The prefix below which the data grows most.
    pub growing_prefix: Option<String>,
    /// The owner that has written most of the data.
    pub main_writer: Option<String>,
    pub counters: Counters,
    /// How the requests since the start have ended.
    pub outcomes: Outcomes,
    pub overload: Option<Overload>,
    pub holdings: Holdings,
    /// How often this member has crashed in a row, each time soon after its start.
    pub crashes: usize,
    /// The calls that have taken long since the last observation. Of a flood, only some are here.
    pub slow_calls: Vec<SlowCall>,
    /// The owner whose writes keep the applier busy.
    pub greedy_writer: Option<Greedy>,
    /// The owner that writes most of a large amount of data.
    pub bulk_writer: Option<Greedy>,
    /// The owner of most of the applier's work, if each of its writes takes long. Bursts of them delay others, however rare they are.
    pub large_writer: Option<Greedy>,
    pub greedy_reader: Option<Greedy>,
    /// The owner that sends most passwords.
    pub main_login: Option<String>,
    /// The owner that was recently denied access most often.
    pub most_denied: Option<String>,
    pub disks: Vec<DiskObservation>,
    /// Whether this member accepts no writes, because one of the disks is almost full.
    pub is_disk_full: bool,
    /// The disk space that the store waits for, if its changes exceed the memory for them.
    pub store_overflow_bytes: Option<u64>,
    /// How many keys one request may delete. `None` if the disks have room to delete all.
    pub deletable_keys: Option<u64>,
    /// Whether the space of the last deletion comes back only after another write and compaction.
    pub needs_write_to_compact: bool,
    pub log_syncs: LogSyncs,
    /// Time since the current write of the log began. Zero if there is none.
    pub log_write_time: Duration,
    /// Time since the current sync of the store began. Zero if there is none.
    pub store_sync_time: Duration,
    /// The next three are from the guard's [`State`](crate::guard::State).
    pub lacks_space_quorum: bool,
    pub aside_for: Option<DiskFault>,
    pub slow_hand_over: Option<String>,
    /// The actors that an operator has paused.
    pub paused_actors: Vec<String>,
    /// Number of refused requests and connections since the start, by kind and reason.
    pub refusals: Refusals,
    /// The files with certificates, and when they expire: time since 1970.
    pub certificates: Vec<(String, Duration)>,
    /// The problems that other parts of the member have found, and those whose rules need no memory.
    pub found: Found,
}

type Refusals = BTreeMap<(refusals::Kind, String), u64>;

#[derive(Clone, Debug, Default)]
pub struct MemberObservation {
    pub id: u64,
    /// Never empty: a member that has not started yet is described by its address.
    pub name: String,
    pub client_urls: Vec<String>,
    pub peer_urls: Vec<String>,
    pub has_started: bool,
    pub is_learner: bool,
    pub is_standby: bool,
    /// Always true for this member.
    pub is_connected: bool,
    /// The age of the connection to the member, if there is one.
    pub connected_for: Option<Duration>,
    /// See [`actd_replica::peer::MemberConnections::signs_of_life`].
    pub signs_of_life: Option<u64>,
    /// For how long that number has not changed.
    pub silent_for: Duration,
    /// The duration of the last probe of the member, unless it has failed.
    pub round_trip: Option<Duration>,
    pub answered_probes: u64,
    pub failed_probes: u64,
    /// Unknown for this member.
    pub speed: Speed,
    pub stalls: Option<Stalls>,
    pub obstacle: Obstacle,
    /// See [`actd_replica::peer::MemberReport::is_log_late`].
    pub is_log_late: bool,
    /// The member's log matches the leader's log up to this index. Only the leader knows this.
    pub matched: Option<u64>,
    /// Set if the member runs, but its peer URLs do not lead to its process.
    pub address_fault: Option<AddressFault>,
    /// The link between the observing member and this one. `None` for the observing member.
    pub link: Option<Link>,
    /// See [`actd_replica::peer::MemberReport::flags`].
    pub flags: String,
    /// The members that this one reaches, and that reach it. `None` if that is unknown.
    pub reaches: Option<Vec<u64>>,
    /// How many revisions the member had more than this one after the same log entry. `None` if that is unknown now.
    pub revision_difference: Option<i32>,
    /// The member's release of actd. `None` if it is unknown, or if the member runs etcd.
    pub release: Option<String>,
    pub is_disk_full: bool,
    /// The ids of the problems that the member reports about itself. Empty for this member.
    pub problems: Vec<String>,
    /// How the settings of its backup differ from those of this member.
    pub backup_difference: Option<&'static str>,
}

impl MemberObservation {
    pub(crate) fn reports(&self, kind: &ProblemKind) -> bool {
        self.problems.iter().any(|id| id == kind.id)
    }
}

impl DiskObservation {
    fn describe(&self) -> String {
        let Self { path, space, reserve_bytes } = self;
        let free = format_bytes(space.free_bytes);
        match space.free_inodes.filter(|_| space.usable_bytes() < space.free_bytes) {
            Some(inodes) => format!("{path} has {free} free, but only {inodes} inodes"),
            None => format!("{path} has {free} free, and the reserve is {}", format_bytes(*reserve_bytes)),
        }
    }
}

/// A problem that was observed, perhaps for too short a time to be reported.
struct Observed {
    details: Details,
    /// Uptime at the first and at the last observation.
    first: Duration,
    last: Duration,
    first_unix_time: Duration,
}

#[derive(Default)]
pub struct Detector {
    /// The keys are positions in [`PROBLEM_KINDS`].
    observed: BTreeMap<usize, Observed>,
    leader_changes: LeaderChanges,
    failures: Failures,
    links: Links,
    settings: Settings,
    leaks: Leaks,
    old_revisions: OldRevisions,
    /// By the id of a problem, advice that fits its details better than that of its kind.
    advice: BTreeMap<&'static str, String>,
    pub(crate) slow_requests: SlowRequests,
    /// By the id of a problem, its last severity, if that can be lower than that of its kind.
    severities: BTreeMap<&'static str, Severity>,
    pub(crate) bottlenecks: Bottlenecks,
    /// By the id of a problem, its last known cause.
    causes: BTreeMap<&'static str, Cause>,
    /// By the id of a problem, a number that says how bad it is now. Only problems that are about a delay have one.
    strengths: BTreeMap<&'static str, u64>,
    leader: u64,
    /// The uptime at which that leader was first observed.
    leader_since: Duration,
    last_indexes: IndexHistory,
    commits: IndexHistory,
    /// Uptime and refusals of each observation in the last [`REFUSAL_PERIOD`].
    refusals: VecDeque<(Duration, Refusals)>,
    /// The last known [`Observation::most_denied`], until the denials end.
    most_denied: Option<String>,
    /// Uptime and size of the store in the last [`GROWTH_PERIOD`].
    store_sizes: VecDeque<(Duration, u64)>,
    sync_times: SyncTimes,
    /// Whether the counters have grown while nothing was observed.
    has_missed_observations: bool,
    /// The last known [`MemberObservation::revision_difference`] of each member.
    revision_differences: BTreeMap<u64, i32>,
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
        let Details { text, about } = &self.details;
        let mut problem = Problem::new(kind, format_time(self.first_unix_time), text);
        let own = matches!(kind.scope, Scope::Member | Scope::ToldToOthers).then(|| now.name_of(now.own_id).to_owned());
        problem.set_about(about.iter().cloned().map(|about| About { member: about.member.or(own.clone()), ..about }));
        if now.members.iter().any(|member| member.id == now.own_id) {
            problem.fill_in_names();
        }
        let lacks_prefix = about.iter().any(|about| about.prefix.is_none());
        problem.has_more_for_root = Some(now.is_auth_enabled && kind.names == Names::MoreForRoot && lacks_prefix);
        problem
    }
}

impl Detector {
    /// For a monitor that was paused or restarted.
    pub(crate) fn after_interruption() -> Self {
        Self { has_missed_observations: true, ..Self::default() }
    }

    /// Returns all problems that exist now, the worst first.
    pub fn update(&mut self, now: &Observation) -> Vec<Problem> {
        if std::mem::take(&mut self.has_missed_observations) {
            self.failures.ignore_earlier(now);
            self.refusals.push_back((now.uptime, now.refusals.clone()));
        }
        self.last_indexes.add(now.uptime, now.last_index);
        self.commits.add(now.uptime, now.commit);
        self.leader_changes.update(now);
        let mut found = now.found.clone();
        let broken_links = self.links.update(now);
        self.describe_links(now, &broken_links, &mut found);
        find_member_problems(now, &broken_links, &mut found);
        self.settings.update(now, &mut found);
        found.add_all(&kinds::POSSIBLE_LEAK, self.leaks.update(now));
        find_replacement_problems(now, &mut found);
        self.find_different_revisions(now, &mut found);
        self.find_lag(now, &mut found);
        self.find_disk_problems(now, &mut found);
        self.find_store_problems(now, &mut found);
        self.find_refusals(now, &mut found);
        find_other_problems(now, &mut found);
        self.severities.insert(kinds::WRITES_PAUSED.id, severity_of_pause(now));
        found.extend(self.leader_changes.problem());
        let hand_over = now.slow_hand_over.clone().map(|text| Details::new(text).member(now.name_of(now.own_id)));
        found.add_all(&kinds::LEADER_WAS_SLOW, hand_over);
        self.find_delays(now, &mut found);
        // These come after the search for delays, because they do not say what is slow.
        let failures = self.failures.update(now);
        match &now.overload {
            Some(overload) => {
                self.advice.insert(kinds::OVERLOADED.id, overload.advice());
                found.add(&kinds::OVERLOADED, overload.describe(now.name_of(now.own_id)));
            }
            None => found.add_all(&kinds::REQUESTS_FAIL, failures),
        }
        for (kind, details) in found.0 {
            let position = PROBLEM_KINDS.iter().position(|known| known.id == kind.id).expect("all kinds are listed");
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
        let reported = self.observed.iter().map(|(position, observed)| (PROBLEM_KINDS[*position], observed));
        let reported = reported.filter(|(kind, observed)| observed.has_lasted(kind));
        let problem = |(kind, observed): (&ProblemKind, &Observed)| {
            let mut problem = observed.to_problem(kind, now);
            if let Some(advice) = self.advice.get(kind.id) {
                problem.advice.clone_from(advice);
            }
            problem.severity = self.severities.get(kind.id).copied().unwrap_or(kind.severity);
            let cause = self.causes.get(kind.id).copied();
            Problem { cause: cause.or((kind.id == kinds::DISK_SLOW.id).then_some(Cause::Log)), ..problem }
        };
        let mut problems: Vec<_> = reported.map(problem).collect();
        problems.sort_by_key(Problem::rank);
        problems
    }

    /// Whether requests or syncs were slow in the last second, or work has waited long.
    pub(crate) fn is_slow(&self, now: &Observation) -> bool {
        self.slow_requests.was_any_slow()
            || self.bottlenecks.cpu.was_observation_late()
            || self.bottlenecks.has_long_waits()
            || now.store_sync_time >= STORE_SYNC_TIME_SLOW / 2
            || self.sync_times.average > SYNC_TIME_MAX
    }

    fn describe_links(&mut self, now: &Observation, broken: &[Broken<'_>], found: &mut Found) {
        let Some(clearest) = LinkFault::clearest(broken.iter().map(|link| link.fault)) else { return };
        self.advice.insert(kinds::LINK_BROKEN.id, clearest.cause.advice().to_owned());
        let describe =
            |link: &Broken<'_>| Details::new(link.describe(now.name_of(now.own_id))).member(&link.member.name);
        found.add_all(&kinds::LINK_BROKEN, broken.iter().map(describe));
    }

    /// Returns for how long the oldest committed entry has waited for the applier, if that is too long.
    fn applier_lag(&self, now: &Observation) -> Option<Duration> {
        let is_joining = !now.has_joined && now.uptime < LEARNER_CATCH_UP_TIME;
        self.commits.age_after(now.uptime, now.applied).filter(|age| *age >= LAG_MAX && !is_joining)
    }

    /// If another problem in `found` explains slow requests, they are not reported separately.
    fn find_delays(&mut self, now: &Observation, found: &mut Found) {
        let is_outage = found.iter().any(|(kind, _)| kind.severity == Severity::Critical);
        self.bottlenecks.update(now);
        let mut slow = self.slow_requests.update(now, is_outage, &self.bottlenecks);
        let is_member_slow = slow.as_ref().is_some_and(|slow| slow.cause != Cause::Client);
        if is_outage || is_member_slow || found.details_mut(&kinds::DISK_SLOW).is_some() {
            // Deadlines that are usually long enough are exceeded now.
            found.remove(&kinds::CALLS_FAIL);
        }
        if let Some(lag) = self.applier_lag(now) {
            // This needs no times of requests: they are known only when requests end, and few do then.
            let causes = [Cause::Throttling, Cause::Store, Cause::Writer, Cause::Expiry];
            match self
                .bottlenecks
                .worst_on(Path::Writes)
                .filter(|finding| causes.contains(&finding.cause) && !is_outage)
            {
                Some(finding) => {
                    let symptom = format!("writes wait {} s for the applier", lag.as_secs());
                    slow = Some(Diagnosis::of_bottleneck(finding, Severity::Warning, symptom, lag.as_millis() as u64));
                }
                None => {
                    self.strengths.insert(kinds::APPLIER_BEHIND.id, lag.as_secs());
                    found.add(&kinds::APPLIER_BEHIND, format!("{} by {} s", now.name_of(now.own_id), lag.as_secs()));
                }
            }
        }
        // Without CPU time, syncs and checkpoints take long on any disk. So the disk is not blamed then.
        if self.bottlenecks.cpu.may_be_throttled() {
            found.remove(&kinds::DISK_SLOW);
            found.remove(&kinds::STORE_SLOW);
        } else if self.bottlenecks.cpu.lacks_cores() {
            found.remove(&kinds::STORE_SLOW);
        }
        let expired = self.bottlenecks.expired_leases;
        if expired > MANY_LEASES && slow.as_ref().is_none_or(|slow| slow.cause != Cause::Expiry) {
            self.strengths.insert(kinds::MASS_EXPIRY.id, expired as u64);
            found.add(&kinds::MASS_EXPIRY, format!("{expired:.0} in a second"));
        }
        if let Some(slow) = &slow {
            self.report_slow_requests(slow, found);
        }
        let is_disk_slow = found.details_mut(&kinds::DISK_SLOW).is_some();
        let is_reported = |finding: &Finding| {
            slow.as_ref().is_some_and(|slow| slow.finding.as_ref() == Some(finding))
                || is_disk_slow && finding.cause == Cause::Log
        };
        let further = self.bottlenecks.unintended().find(|finding| !is_reported(finding));
        match further.filter(|_| !is_outage).cloned() {
            Some(finding) => {
                found.add(&kinds::BOTTLENECK, Details { text: finding.shown.text, about: vec![finding.about] });
                self.advice.insert(kinds::BOTTLENECK.id, finding.shown.advice);
                self.causes.insert(kinds::BOTTLENECK.id, finding.cause);
            }
            // The signal is an average of some seconds, so the note needs no delay at its end.
            None => self.observed.retain(|position, _| PROBLEM_KINDS[*position].id != kinds::BOTTLENECK.id),
        }
    }

    fn report_slow_requests(&mut self, slow: &Diagnosis, found: &mut Found) {
        if let Some(details) = found.details_mut(&kinds::DISK_SLOW).filter(|_| slow.cause == Cause::Log) {
            details.text += &format!(", and {}", slow.symptom);
            return;
        }
        let kind = &kinds::SLOW_REQUESTS;
        found.add(kind, slow.details.clone());
        // A clear cause says more than a longer time.
        self.strengths.insert(kind.id, u64::from(slow.cause < Cause::Cores) << 32 | slow.millis);
        self.advice.insert(kind.id, slow.advice.clone());
        self.causes.insert(kind.id, slow.cause);
        self.severities.insert(kind.id, slow.severity);
    }

    /// Returns for how long a problem has existed, and how bad it is. `None` if the last observation, at `uptime`, has not found it.
    pub(crate) fn age_and_strength(&self, problem: &Problem, uptime: Duration) -> Option<(Duration, u64)> {
        let observed = self.observed.get(&PROBLEM_KINDS.iter().position(|kind| kind.id == problem.id)?)?;
        let strength = self.strengths.get(problem.id.as_str()).copied().unwrap_or(0);
        (observed.last == uptime).then(|| (uptime - observed.first, strength))
    }

    /// Finds members that have come to another revision with the same log entries. It is unknown which side is right.
    fn find_different_revisions(&mut self, now: &Observation, found: &mut Found) {
        let known = std::mem::take(&mut self.revision_differences);
        let mut different = Vec::new();
        for member in &now.members {
            let Some(difference) = member.revision_difference.or(known.get(&member.id).copied()) else { continue };
            self.revision_differences.insert(member.id, difference);
            if difference != 0 {
                let direction = if difference > 0 { "ahead of" } else { "behind" };
                let own = now.name_of(now.own_id);
                let text = format!("{} is {} {direction} {own}", member.name, difference.unsigned_abs());
                different.push(Details::new(text).member(&member.name));
            }
        }
        found.add_all(&kinds::DIFFERENT_REVISIONS, Details::join(different, ", "));
    }

    /// Finds members that lack log entries of some seconds ago.
    fn find_lag(&mut self, now: &Observation, found: &mut Found) {
        let lag = |history: &IndexHistory, index| history.age_after(now.uptime, index).filter(|age| *age >= LAG_MAX);
        let mut late = Vec::new();
        if self.leader != now.leader {
            self.leader = now.leader;
            self.leader_since = now.uptime;
        }
        for member in now.members.iter().filter(|member| member.is_connected && member.id != now.own_id) {
            // A member that has just joined or returned needs a moment for the entries that it has missed.
            let connected_for = member.connected_for.unwrap_or(Duration::MAX);
            let is_new = connected_for < if member.is_learner { LEARNER_CATCH_UP_TIME } else { LAG_MAX };
            if let Some((matched, age)) = member.matched.and_then(|m| Some((m, lag(&self.last_indexes, m)?)))
                && !is_new
            {
                // A new leader knows nothing about a member that has not answered it yet.
                let known_for = connected_for.min(now.uptime - self.leader_since);
                let age = if matched == 0 { age.min(known_for) } else { age };
                late.extend((age >= LAG_MAX).then_some((&*member.name, age.as_secs())));
            }
        }
        if let Some(longest) = late.iter().map(|(.., seconds)| *seconds).max() {
            self.strengths.insert(kinds::MEMBER_BEHIND.id, longest);
            let describe = |(name, seconds)| Details::new(format!("{name} by {seconds} s")).member(name);
            found.add_all(&kinds::MEMBER_BEHIND, Details::join(late.into_iter().map(describe), ", "));
        }
    }

    fn find_disk_problems(&mut self, now: &Observation, found: &mut Found) {
        let store_sync_time_max =
            if self.bottlenecks.cpu.may_be_throttled() { THROTTLED_STORE_SYNC_TIME_MAX } else { STORE_SYNC_TIME_MAX };
        let is_log_slow = self.sync_times.update(now.log_syncs, now.uptime);
        let name = now.name_of(now.own_id);
        if now.log_write_time > LOG_WRITE_TIME_MAX {
            let seconds = now.log_write_time.as_secs();
            found.add(&kinds::DISK_HANGS, format!("a write of the log has not ended for {seconds} s"));
        } else if now.store_sync_time > store_sync_time_max {
            let seconds = now.store_sync_time.as_secs();
            found.add(&kinds::DISK_HANGS, format!("a sync of the store has not ended for {seconds} s"));
        } else if is_log_slow {
            self.strengths.insert(kinds::DISK_SLOW.id, self.sync_times.average.as_millis() as u64);
            let details = format!("on {name}, a sync of the log takes {} ms", self.sync_times.average.as_millis());
            found.add(&kinds::DISK_SLOW, details);
        } else if now.store_sync_time >= STORE_SYNC_TIME_SLOW {
            let seconds = now.store_sync_time.as_secs();
            self.strengths.insert(kinds::STORE_SLOW.id, seconds);
            found.add(&kinds::STORE_SLOW, format!("on {name}, a sync of the store takes over {seconds} s"));
        }
        if let Some(fault) = now.aside_for {
            let state = if fault == DiskFault::Full { "full" } else { "stalled" };
            found.add(&kinds::STEPPED_ASIDE, format!("{name}, because of a {state} disk"));
        }
        // Nothing is known about the disks if they do not respond.
        let above_reserve = |disk: &&DiskObservation| disk.space.usable_bytes().saturating_sub(disk.reserve_bytes);
        let Some(fullest) = now.disks.iter().min_by_key(above_reserve) else { return };
        let mut details = fullest.describe();
        if let Some(bytes) = now.store_overflow_bytes {
            details += &format!("; changes wait in memory until {} are free for a checkpoint", format_bytes(bytes));
        }
        if let Some(keys) = now.deletable_keys {
            details += &format!("; there is room to delete about {keys} keys before the next compaction");
        }
        if now.needs_write_to_compact {
            details += "; to free the space of the last deletion, put one small key and compact again";
        }
        if now.is_disk_full {
            found.add(&kinds::DISK_FULL, details);
        } else if above_reserve(&fullest) < fullest.reserve_bytes {
            found.add(&kinds::DISK_FILLS, details);
        }
    }

    fn find_store_problems(&mut self, now: &Observation, found: &mut Found) {
        if now.has_corrupt_alarm {
            found.add(&kinds::CORRUPT, String::new());
        }
        if self.store_sizes.back().is_none_or(|(time, _)| now.uptime - *time >= GROWTH_SAMPLE_INTERVAL) {
            self.store_sizes.push_back((now.uptime, now.store_bytes));
        }
        while self.store_sizes.front().is_some_and(|(time, _)| now.uptime - *time > GROWTH_PERIOD) {
            self.store_sizes.pop_front();
        }
        let old_revisions = self.old_revisions.update(now);
        for kind in [&kinds::STORE_FULL, &kinds::STORE_FILLS] {
            self.advice.insert(kind.id, old_revisions.as_ref().map_or(kind.advice, |old| &old.advice).to_owned());
        }
        let Some(quota) = now.quota_bytes else {
            // Another member has a quota.
            if now.has_space_alarm {
                found.add(&kinds::STORE_FULL, String::new());
            }
            return;
        };
        let is_almost_full = now.store_bytes >= quota / 100 * QUOTA_PERCENT_MAX;
        let details = || {
            let mut details = format!("{} of {}", format_bytes(now.store_bytes), format_bytes(quota));
            if let Some(bytes_per_minute) = self.growth_per_minute(now).filter(|growth| *growth > 0) {
                details += &format!(", grows by {} a minute", format_bytes(bytes_per_minute));
                if let Some(prefix) = &now.growing_prefix {
                    details += &format!(" (mostly below {prefix})");
                }
                let minutes_left = quota.saturating_sub(now.store_bytes) / bytes_per_minute;
                if (1..600).contains(&minutes_left) {
                    details += &format!(" and is full in {minutes_left} minutes");
                }
            }
            if let Some(writer) = &now.main_writer {
                details += &format!(", mostly written by {writer}");
            }
            if let Some(prefix) = &now.largest_prefix {
                details += &format!(", most of it below {prefix}");
            }
            if let Some(old) = &old_revisions {
                details += &format!("; {}", old.details);
            }
            let mut details = Details::new(details).owner(now.main_writer.as_ref()).prefix(now.largest_prefix.as_ref());
            if now.growing_prefix.is_some() && now.growing_prefix != now.largest_prefix {
                details.about.push(About { prefix: now.growing_prefix.clone(), ..About::default() });
            }
            details
        };
        match now.has_space_alarm {
            true if is_almost_full => found.add(&kinds::STORE_FULL, details()),
            true => found.add(&kinds::SPACE_ALARM_LEFT, details()),
            false if is_almost_full => found.add(&kinds::STORE_FILLS, details()),
            false => {}
        }
    }

    /// Returns by how many bytes the store grows per minute. `None` if the process has not run long enough.
    fn growth_per_minute(&self, now: &Observation) -> Option<u64> {
        let (time, bytes) = self.store_sizes.front()?;
        let period = (now.uptime - *time).max(Duration::from_secs(1));
        (period >= GROWTH_PERIOD_MIN).then(|| now.store_bytes.saturating_sub(*bytes) * 60 / period.as_secs())
    }

    fn find_refusals(&mut self, now: &Observation, found: &mut Found) {
        while self.refusals.front().is_some_and(|(time, _)| now.uptime - *time > REFUSAL_PERIOD) {
            self.refusals.pop_front();
        }
        let earlier = self.refusals.front().map(|(_, counts)| counts);
        let recent = now.refusals.iter().map(|(reason, count)| {
            (reason, count - earlier.and_then(|earlier| earlier.get(reason)).copied().unwrap_or(0))
        });
        let recent = Vec::from_iter(recent.filter(|(_, count)| *count >= REFUSALS_MIN));
        // Anybody can call the peer port, so refusals there matter only while a member does not get in.
        let is_peer_missing =
            now.members.iter().filter_map(|member| member.link.as_ref()).any(|link| link.incoming.is_some());
        for (refusal_kind, kind, matters) in [
            (refusals::Kind::Overload, &kinds::REQUESTS_REFUSED, true),
            (refusals::Kind::Denial, &kinds::ACCESS_DENIED, true),
            (refusals::Kind::PeerCertificate, &kinds::PEERS_REFUSED, is_peer_missing),
        ] {
            let of_kind = recent.iter().filter(|((found_kind, _), _)| *found_kind == refusal_kind);
            let texts =
                Vec::from_iter(of_kind.map(|((_, reason), count)| format!("{reason} ({count} in the last minute)")));
            if matters && !texts.is_empty() {
                found.add(kind, texts.join(", "));
            }
        }
        self.most_denied = now.most_denied.clone().or(self.most_denied.take());
        match (found.details_mut(&kinds::ACCESS_DENIED), &self.most_denied) {
            (Some(details), Some(owner)) => {
                *details =
                    Details::new(format!("{}; most denied calls are of {owner}", details.text)).owner(Some(owner));
            }
            _ => self.most_denied = None,
        }
        // A listener tries again several times a second, so only the last observation counts.
        let previous = self.refusals.back().map(|(_, counts)| counts);
        for (key @ (kind, error), count) in &now.refusals {
            if *kind == refusals::Kind::Accept && previous.and_then(|counts| counts.get(key)) != Some(count) {
                found.add(&kinds::CANNOT_ACCEPT, format!("on {}, {error}", now.name_of(now.own_id)));
            }
        }
        self.refusals.push_back((now.uptime, now.refusals.clone()));
    }
}

impl Observation {
    /// Returns whether this member is connected to a quorum, which includes itself.
    pub fn has_quorum(&self) -> bool {
        let voters = || self.members.iter().filter(|member| !member.is_learner);
        voters().filter(|member| member.is_connected).count() > voters().count() / 2
    }

    pub(crate) fn name_of(&self, id: u64) -> &str {
        let member = self.members.iter().find(|member| member.id == id);
        member.map_or("a new or removed member", |member| &member.name)
    }
}

/// Finds members that are not connected or report problems.
fn find_member_problems(now: &Observation, broken_links: &[Broken<'_>], found: &mut Found) {
    // The text begins with the names of the members.
    let about = |members: Vec<&MemberObservation>, rest: &str| {
        let mut names = Vec::from_iter(members.iter().map(|member| &*member.name));
        names.sort_unstable();
        Details::of_members(names.join(" and ") + rest, names)
    };
    let has_broken_link = |member: &MemberObservation| broken_links.iter().any(|link| link.member.id == member.id);
    let voters = now.members.iter().filter(|member| !member.is_learner);
    let (connected, missing): (Vec<_>, Vec<_>) = voters.partition(|member| !member.is_away());
    let quorum = (connected.len() + missing.len()) / 2 + 1;
    let is_voter = connected.iter().any(|member| member.id == now.own_id);
    if connected.len() < quorum && is_voter {
        let needed = quorum - connected.len();
        let who = if missing.len() == 1 { String::new() } else { format!("{needed} of them ") };
        found.add(&kinds::NO_QUORUM, about(missing, &format!(" cannot be reached, and {who}must come back")));
    } else {
        if now.leader == 0 && !now.members.is_empty() && now.lost_by_cluster.is_none() {
            found.add(&kinds::NO_LEADER, String::new());
        }
        let is_known_to_run = |member: &MemberObservation| has_broken_link(member) || member.address_fault.is_some();
        let away = now.members.iter().filter(|member| member.is_away() && !is_known_to_run(member));
        let (joining, away): (Vec<_>, Vec<_>) = away.partition(|member| member.is_learner && !member.has_started);
        if !joining.is_empty() {
            found.add(&kinds::MEMBER_JOINS, about(joining, ""));
        }
        if !away.is_empty() {
            let details = match connected.len() - quorum.min(connected.len()) {
                0 => "if another voter fails, all writes fail".to_owned(),
                spare => format!("{spare} more may fail"),
            };
            found.add(&kinds::MEMBER_AWAY, about(away, &format!(" cannot be reached; {details}")));
        }
    }
    if let Some(index) = now.lost_by_cluster {
        let details = format!("{} has entries {index} to {}", now.name_of(now.own_id), now.commit);
        found.add(&kinds::ENTRIES_LOST, details);
    }
    for (kind, fault) in
        [(&kinds::WRONG_ADDRESS, AddressFault::OtherProcess), (&kinds::URL_UNREACHABLE, AddressFault::NoAnswer)]
    {
        let describe = |member: &MemberObservation| {
            let urls = member.peer_urls.join(" and ");
            let text = match fault {
                AddressFault::OtherProcess => format!("{} is not at {urls}", member.name),
                // A member also gets no answer from itself if its certificate is wrong.
                AddressFault::NoAnswer if has_broken_link(member) => return None,
                AddressFault::NoAnswer => format!("nobody reaches {} at {urls}", member.name),
            };
            Some(Details::new(text).member(&member.name))
        };
        let elsewhere = now.members.iter().filter(|member| member.address_fault == Some(fault));
        found.add_all(kind, Details::join(elsewhere.filter_map(describe), ", "));
    }
    let with_full_disk: Vec<_> =
        now.members.iter().filter(|member| member.is_disk_full && member.id != now.own_id).collect();
    if !with_full_disk.is_empty() {
        let kind = if now.lacks_space_quorum { &kinds::DISKS_FULL } else { &kinds::MEMBER_DISK_FULL };
        found.add(kind, about(with_full_disk, ""));
    }
    let reported = now.members.iter().filter(|member| member.is_connected).filter_map(|member| {
        let worst = PROBLEM_KINDS.iter().find(|kind| member.reports(kind))?;
        Some(Details::new(format!("{}: {}", member.name, worst.title)).member(&member.name).subject(worst.id))
    });
    found.add_all(&kinds::MEMBER_TROUBLE, Details::join(reported, ", "));
    let differences = now.members.iter().filter(|member| member.is_connected).filter_map(|member| {
        Some(Details::new(format!("{} {}", member.name, member.backup_difference?)).member(&member.name))
    });
    found.add_all(&kinds::BACKUP_SETTINGS_DIFFER, Details::join(differences, ", "));
    let releases: Vec<_> = now.members.iter().filter_map(|member| Some((member, member.release.as_ref()?))).collect();
    if releases.iter().any(|(_, release)| *release != releases[0].1) {
        let texts: Vec<_> =
            releases.iter().map(|(m, release)| format!("{} runs {release}", now.name_of(m.id))).collect();
        found.add(&kinds::DIFFERENT_RELEASES, texts.join(", "));
    }
}

/// Finds replacements that are recent, incomplete or impossible.
fn find_replacement_problems(now: &Observation, found: &mut Found) {
    if now.missing_voters > 0 {
        let voters = now.members.iter().filter(|member| !member.is_learner).count();
        found.add(&kinds::VOTER_MISSING, format!("{voters} of {} are left", voters + now.missing_voters));
    }
    let is_recent =
        |replaced: &&Replacement| now.unix_time.as_secs().saturating_sub(replaced.unix_secs) < DAY.as_secs();
    let mut recent: Vec<_> = now.replacements.iter().filter(is_recent).collect();
    recent.sort_by_key(|replaced| (replaced.unix_secs, &replaced.name));
    let describe = |Replacement { name, reason, .. }: &Replacement| {
        let is_back = now.members.iter().any(|member| member.name == *name && !member.is_away());
        Details::new(format!("{name} {reason}{}", if is_back { " and is back" } else { "" })).member(name)
    };
    found.add_all(&kinds::MEMBER_REPLACED, Details::join(recent.into_iter().map(describe), ", "));
    let leader = now.members.iter().find(|member| member.id == now.leader && member.is_connected);
    if let Some(leader) = leader.filter(|leader| leader.release.is_none())
        && now.members.iter().any(|member| member.is_standby)
    {
        found.add(&kinds::LEADER_RUNS_ETCD, Details::new(leader.name.clone()).member(&leader.name));
    }
}

/// No client feels a paused WAL while a quorum of other members stores the entries.
fn severity_of_pause(now: &Observation) -> Severity {
    let is_only_wal =
        now.paused_actors.iter().all(|actor| actor == "wal" || !NEEDED_FOR_WRITES.contains(&actor.as_str()));
    let voters = || now.members.iter().filter(|member| !member.is_learner);
    let storing = voters().filter(|voter| voter.id != now.own_id && voter.is_connected && voter.obstacle.can_store());
    if is_only_wal && storing.count() > voters().count() / 2 { Severity::Warning } else { Severity::Critical }
}

/// Finds crashes, paused actors, and certificates that expire soon.
fn find_other_problems(now: &Observation, found: &mut Found) {
    if now.crashes >= CRASHES_MIN && now.uptime < STABLE_TIME {
        let details =
            format!("{} has ended {} times in a row without a clean stop", now.name_of(now.own_id), now.crashes);
        found.add(&kinds::MEMBER_CRASHES, Details::new(details).member(now.name_of(now.own_id)));
    }
    let is_needed = |actor: &&String| NEEDED_FOR_WRITES.contains(&actor.as_str());
    let (needed, other): (Vec<&String>, Vec<_>) = now.paused_actors.iter().partition(is_needed);
    for (kind, actors) in [(&kinds::WRITES_PAUSED, needed), (&kinds::ACTOR_PAUSED, other)] {
        // `doctor` merges equal texts, but each member has its own advice.
        let describe = |actor: &String| Details::new(format!("{actor} on {}", now.name_of(now.own_id))).subject(actor);
        found.add_all(kind, Details::join(actors.into_iter().map(describe), ", "));
    }
    // While reads are slow, do not report slow watchers: they probably wait for the disk.
    if found.details_mut(&kinds::READS_SLOW).is_some() {
        found.remove(&kinds::WATCHERS_BEHIND);
    }
    let with_day = |(file, end): &(String, Duration)| {
        Details::new(format!("{file} is valid until {}", &format_time(*end)[..10])).subject(file)
    };
    let (expired, valid): (Vec<_>, Vec<_>) = now.certificates.iter().partition(|(_, end)| *end <= now.unix_time);
    let expires_soon = |(_, end): &&(String, Duration)| *end - now.unix_time < CERTIFICATE_DAYS_MIN as u32 * DAY;
    let soon: Vec<_> = valid.into_iter().filter(expires_soon).collect();
    for (kind, files) in [(&kinds::CERTIFICATE_EXPIRED, expired), (&kinds::CERTIFICATE_EXPIRES, soon)] {
        found.add_all(kind, Details::join(files.into_iter().map(with_day), ", "));
    }
}
