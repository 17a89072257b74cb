//! Turns what the monitor observes into records.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use actd_client::admin::{
    incidents::Kind,
    problems::{self as kinds, Names, PROBLEM_KINDS, ProblemKind, Scope, Severity},
};
use actd_kit::go::GoDuration;
use actd_replica::raft::{ChangeCause, LeaderChange};
use actd_store::{
    apply::View,
    cluster::{Member, Members, Version, ids::hex, version::ACTD_VERSION},
    mvcc::KeyRange,
};

use super::{
    Event, Log, Record,
    deletions::{Deletions, KeyCount},
    log::{Header, printable},
    story::cause_id,
};
use crate::monitor::{
    diagnosis::{MEMORY, QUIET_TIME},
    problems::{Current, Observation},
};

/// A shorter interruption of a problem is not counted.
const INTERRUPTION_MS: u64 = 3_000;
/// Observations are a second apart. After this time, the process must have stood still.
const FROZEN_TIME: Duration = Duration::from_secs(3);
/// The clock has jumped if it differs by this much from the time that has passed.
const CLOCK_JUMP_MS: u64 = 2_000;

pub(crate) struct Recorder {
    own_id: u64,
    own_name: String,
    log: Arc<Log>,
    /// Whether something has begun or ended since the last save. New numbers in a text are not worth a write.
    pub(crate) has_news: bool,
    /// The uptime and the time of the last observation.
    last: Option<(Duration, u64)>,
    /// The names of all members that this process has known.
    names: BTreeMap<u64, String>,
    /// Since when each member has been away.
    away_since: BTreeMap<u64, u64>,
    last_term: u64,
    /// `None` until this member has caught up. Before that, it applies changes that can be very old.
    replicated: Option<Replicated>,
    /// The first revision of a deletion whose prefix is not known yet.
    unlocated: Option<u64>,
}

/// The replicated state at the last observation.
struct Replicated {
    members: Members,
    is_auth_enabled: bool,
    deletions: Deletions,
}

impl Log {
    /// Records that this process has started, and how the previous one has ended.
    pub(crate) fn record_start(&mut self, own_id: u64, own_name: &str, now_ms: u64) {
        let Header { alive_ms, is_stopped, .. } = self.header;
        for record in self.records.iter_mut().filter(|record| record.end_ms.is_none()) {
            (record.end_ms, record.is_cut_short) = (Some(alive_ms.max(record.start_ms)), true);
        }
        let (id, severity, start_ms, what) = match (self.header.is_valid(), is_stopped) {
            (false, _) => ("started", Severity::Note, now_ms, "started"),
            (true, true) => ("stopped", Severity::Note, alive_ms, "was stopped, and started again"),
            (true, false) => {
                let what = "exited without a clean shutdown (crash, kill or power loss), and started again";
                ("crashed", Severity::Warning, alive_ms, what)
            }
        };
        if !self.header.is_valid() {
            self.header = Header::new(now_ms);
        }
        (self.header.alive_ms, self.header.is_stopped) = (now_ms, false);
        let text = format!("{own_name} {what} with actd {ACTD_VERSION}");
        let record = Record::new(Kind::Process, id, severity, start_ms.min(now_ms), &text);
        self.add(Record { member: own_id, end_ms: Some(now_ms), ..record });
    }
}

impl Recorder {
    /// Continues `log`, which may already have records of this process.
    pub(crate) fn new(log: Arc<Log>, own_id: u64, own_name: &str) -> Self {
        let changes = log.records.iter().filter(|record| record.is_of_this_process && record.kind == Kind::Leader);
        let last_term = changes.map(|record| record.range.0).max().unwrap_or(0);
        Self {
            own_id,
            own_name: own_name.to_owned(),
            log,
            has_news: true,
            last: None,
            names: BTreeMap::new(),
            away_since: BTreeMap::new(),
            last_term,
            replicated: None,
            unlocated: None,
        }
    }

    pub(crate) fn log(&self) -> &Arc<Log> {
        &self.log
    }

    /// Notes that the process still runs.
    pub(crate) fn mark_alive(&mut self, now_ms: u64) {
        let header = &mut Arc::make_mut(&mut self.log).header;
        header.alive_ms = now_ms;
        header.is_stopped = false;
    }

    /// Notes that the process stops now.
    pub(crate) fn mark_stopped(&mut self, now_ms: u64) {
        self.mark_alive(now_ms);
        Arc::make_mut(&mut self.log).header.is_stopped = true;
    }

    fn add(&mut self, record: Record) {
        Arc::make_mut(&mut self.log).add(record);
        self.has_news = true;
    }

    fn name_of(&self, id: u64) -> String {
        self.names.get(&id).cloned().unwrap_or_else(|| hex(id))
    }

    /// Forgets the last observation, so that the gap until the next one is not reported as a frozen process.
    pub(crate) fn on_interruption(&mut self) {
        self.last = None;
    }

    /// Must be called first for each observation. Finds out whether the process has stood still, or its clock has
    /// jumped.
    pub(crate) fn on_time(&mut self, uptime: Duration, now_ms: u64) {
        let Some((last_uptime, last_ms)) = self.last.replace((uptime, now_ms)) else { return };
        let (passed, name) = (uptime.saturating_sub(last_uptime), self.own_name.clone());
        let passed_ms = passed.as_millis() as u64;
        let jump_ms = now_ms as i64 - (last_ms + passed_ms) as i64;
        if jump_ms.unsigned_abs() >= CLOCK_JUMP_MS {
            let log = Arc::make_mut(&mut self.log);
            // If the log began with this process, its first time is wrong, too.
            if log.records.iter().all(|record| record.is_of_this_process) {
                log.header.since_ms = log.header.since_ms.saturating_add_signed(jump_ms);
            }
            log.records.iter_mut().filter(|record| record.is_of_this_process).for_each(|record| record.shift(jump_ms));
            self.away_since.values_mut().for_each(|since| *since = since.saturating_add_signed(jump_ms));
            let direction = if jump_ms > 0 { "forward" } else { "back" };
            let size = GoDuration::from_secs((jump_ms.abs() / 1000).min(i32::MAX.into()));
            let text = format!("The clock of {name} jumped {direction} by {size}");
            let record = Record::new(Kind::Process, "clock_jumped", Severity::Note, now_ms, &text);
            self.add(Record { member: self.own_id, ..record });
        }
        if passed >= FROZEN_TIME {
            let text = format!("{name} was paused: its process was frozen, or got no CPU time");
            let record = Record::new(Kind::Process, "frozen", Severity::Warning, now_ms, &text);
            self.add(Record { member: self.own_id, start_ms: now_ms.saturating_sub(passed_ms), ..record });
        }
    }

    pub(crate) fn on_problems(&mut self, problems: &[Current], now: &Observation) {
        let now_ms = now.unix_time.as_millis() as u64;
        let mut current = self.problems_of_others(problems, now);
        for Current { problem, age, strength } in problems {
            let Some(kind) = problem.kind().filter(|kind| kind.scope != Scope::Summary) else { continue };
            let (member, owner) = if kind.scope == Scope::Cluster {
                (0, String::new())
            } else {
                (self.own_id, format!("{}: ", self.own_name))
            };
            let public_text = (kind.names != Names::Nothing).then(|| format!("{owner}{}", kind.title));
            let start_ms = now_ms.saturating_sub(age.as_millis() as u64);
            let is_named = problem.text.split([' ', ',']).any(|word| word == self.own_name);
            let text = if is_named { problem.with_evidence() } else { format!("{owner}{}", problem.with_evidence()) };
            let record = Record::new(Kind::Problem, &problem.id, problem.severity, start_ms, &text);
            current.push(Record { member, public_text, rank: 1, strength: *strength, ..record });
        }
        let has_ended = |old: &Record| old.end_ms.is_none() && !current.iter().any(|new| is_same_problem(old, new));
        if self.log.records.iter().any(has_ended) {
            for record in Arc::make_mut(&mut self.log).records.iter_mut().filter(|record| has_ended(record)) {
                // A finding is known to have ended only after some quiet seconds.
                let is_finding = [kinds::SLOW_REQUESTS.id, kinds::DISK_SLOW.id].contains(&record.id.as_str());
                let quiet_ms = if is_finding { QUIET_TIME.as_millis() as u64 } else { 0 };
                record.end_ms = Some(now_ms.saturating_sub(quiet_ms).max(record.start_ms));
            }
            self.has_news = true;
        }
        current.into_iter().for_each(|record| self.continue_problem(record));
    }

    /// Returns a record for each member that is away, and for each problem that another member reports, because that
    /// member's own records may get lost.
    fn problems_of_others(&mut self, problems: &[Current], now: &Observation) -> Vec<Record> {
        let now_ms = now.unix_time.as_millis() as u64;
        let is_away_reported = problems.iter().any(|current| current.problem.id == kinds::MEMBER_AWAY.id);
        let (known_since, mut found) = (std::mem::take(&mut self.away_since), Vec::new());
        for member in now.members.iter().filter(|member| member.id != self.own_id) {
            let record = |kind: &ProblemKind, start_ms, text: String| Record {
                member: member.id,
                ..Record::new(Kind::Problem, kind.id, kind.severity, start_ms, &text)
            };
            if member.is_away() {
                let silent_since = now_ms.saturating_sub(member.silent_for.as_millis() as u64);
                let since = known_since.get(&member.id).copied().unwrap_or(silent_since);
                self.away_since.insert(member.id, since);
                let away = record(&kinds::MEMBER_AWAY, since, format!("{} did not answer the others", member.name));
                // A member without a quorum may be the one that is cut off, so it blames nobody.
                let is_open = |old: &Record| old.end_ms.is_none() && is_same_problem(old, &away);
                if is_away_reported || self.log.records.iter().any(is_open) {
                    found.push(away);
                }
                continue;
            }
            let is_reported = |kind: &&&ProblemKind| {
                member.problems.iter().any(|id| id == kind.id) || member.is_disk_full && kind.id == kinds::DISK_FULL.id
            };
            let reported = PROBLEM_KINDS.iter().filter(is_reported);
            found.extend(reported.map(|kind| record(kind, now_ms, format!("{}: {}", member.name, kind.title))));
        }
        found
    }

    fn continue_problem(&mut self, new: Record) {
        let is_recent = |old: &Record| old.end_ms.is_none_or(|end| new.start_ms < end + MEMORY.as_millis() as u64);
        let is_continued = |old: &Record| old.is_of_this_process && is_same_problem(old, &new) && is_recent(old);
        let Some(position) = self.log.records.iter().rposition(is_continued) else {
            return self.add(Record { end_ms: None, ..new });
        };
        let old = &self.log.records[position];
        if old.end_ms.is_none() && old.text == new.text && old.severity <= new.severity {
            return;
        }
        let old = &mut Arc::make_mut(&mut self.log).records[position];
        if let Some(end_ms) = old.end_ms.take() {
            old.count = old.count.saturating_add(u32::from(new.start_ms >= end_ms + INTERRUPTION_MS));
            self.has_news = true;
        }
        old.severity = old.severity.min(new.severity);
        if new.strength >= old.strength {
            (old.text, old.strength) = (new.text, new.strength);
        }
    }

    pub(crate) fn on_event(&mut self, event: Event, now_ms: u64) {
        let Event::Setting { text, public_text, old_value } = event;
        let record = Record::new(Kind::Setting, "limit", Severity::Note, now_ms, &text);
        self.add(Record { public_text: Some(printable(&public_text)), old_value: Some(old_value), ..record });
    }

    /// Records a change of the leader, unless it is known.
    pub(crate) fn on_leader_change(&mut self, change: &LeaderChange, time_ms: u64, members: &Members) {
        let LeaderChange { term, from, to, is_next_term, cause, .. } = *change;
        if term <= self.last_term {
            return;
        }
        self.last_term = term;
        self.learn_names(members);
        let is_requested = matches!(cause, ChangeCause::Operator | ChangeCause::Stop | ChangeCause::Transfer);
        let is_removed = members.is_removed(from) && !is_requested;
        let rank = match cause {
            ChangeCause::First => 0,
            ChangeCause::Unknown if !is_removed => 1,
            // This member may have missed a leader, whose end had another cause.
            _ if !is_next_term && to != self.own_id => 2,
            ChangeCause::Transfer | ChangeCause::Silence => 3,
            _ if from != self.own_id => 4,
            _ => 5,
        };
        let text = match from {
            0 => format!("{} became the leader", self.name_of(to)),
            _ if from == to => format!("{} was elected again", self.name_of(to)),
            _ => format!("The leader changed from {} to {}", self.name_of(from), self.name_of(to)),
        };
        // The story adds the severity and the cause in words, because other records can change them.
        let id = if is_removed { "removed" } else { cause_id(cause) };
        let record = Record::new(Kind::Leader, id, Severity::Note, time_ms, &text);
        self.add(Record { member: from, range: (term, term), rank, ..record });
    }

    fn learn_names(&mut self, members: &Members) {
        let started = members.iter().filter(|member| member.is_started());
        self.names.extend(started.map(|member| (member.id, member.name.clone())));
    }

    /// Records the changes of the replicated state. After a mass deletion, returns the last revision before it, for
    /// which [`Self::on_deletion_located`] should be called.
    pub(crate) fn on_view(&mut self, view: &View, has_joined: bool, now_ms: u64) -> Option<i64> {
        let keys = view.kv.index.summary(KeyRange::ALL).live_keys as u64;
        let count = KeyCount { time_ms: now_ms, revision: view.kv.revision as u64, keys };
        let (members, is_auth_enabled) = (&view.members, view.auth.is_enabled());
        let Some(Replicated { members: old, is_auth_enabled: was_enabled, mut deletions }) = self.replicated.take()
        else {
            self.learn_names(members);
            let deletions = Deletions::new(count);
            self.replicated = has_joined.then(|| Replicated { members: members.clone(), is_auth_enabled, deletions });
            return None;
        };
        if !old.is_same(members) {
            self.learn_names(members);
            self.record_members(&old, members, now_ms);
        }
        if let Some(version) = changed_version(old.cluster_version(), members.cluster_version()) {
            let text = format!("The cluster version changed to {version}");
            self.add(Record::new(Kind::Setting, "version", Severity::Note, now_ms, &text));
        }
        if is_auth_enabled != was_enabled {
            let text = format!("Authentication was {}", if is_auth_enabled { "enabled" } else { "disabled" });
            self.add(Record::new(Kind::Setting, "authentication", Severity::Note, now_ms, &text));
        }
        let deletion = deletions.update(count);
        self.replicated = Some(Replicated { members: members.clone(), is_auth_enabled, deletions });
        let Some(deletion) = deletion else { return self.unlocated.take().map(|first| first as i64 - 1) };
        self.unlocated = Some(deletion.range.0);
        match self.deletion_mut(deletion.range.0) {
            Some(known) => *known = deletion,
            None => self.add(deletion),
        }
        self.has_news = true;
        None
    }

    fn deletion_mut(&mut self, first_revision: u64) -> Option<&mut Record> {
        let is_it = |record: &&mut Record| record.kind == Kind::Deletion && record.range.0 == first_revision;
        Arc::make_mut(&mut self.log).records.iter_mut().rfind(is_it)
    }

    pub(crate) fn on_deletion_located(&mut self, revision: i64, prefix: &str) {
        if let Some(record) = self.deletion_mut(revision as u64 + 1).filter(|record| record.public_text.is_none()) {
            let text = printable(&format!("{}, mostly below {prefix}", record.text));
            record.public_text = Some(std::mem::replace(&mut record.text, text));
            self.has_news = true;
        }
    }

    fn record_members(&mut self, old: &Members, new: &Members, now_ms: u64) {
        let urls = |member: &Member| actd_kit::logs::secrets::hide_in_urls(&member.peer_urls.join(" and "));
        let mut changes = Vec::new();
        for member in old.iter().filter(|member| new.get(member.id).is_none()) {
            let name = self.name_of(member.id);
            changes.push(match new.replacements().find(|replaced| replaced.id == member.id) {
                Some(replaced) => {
                    let text = format!("The cluster removed {name}, which {}", replaced.reason);
                    ("removed", member.id, Severity::Warning, text)
                }
                None => ("removed", member.id, Severity::Note, format!("{name} was removed from the cluster")),
            });
        }
        for member in new.iter() {
            let name = self.name_of(member.id);
            let (id, text) = match old.get(member.id) {
                None if member.is_learner => ("added", format!("The learner {name} at {} was added", urls(member))),
                None => ("added", format!("The voter {name} at {} was added", urls(member))),
                Some(old) if old.is_learner && !member.is_learner => ("promoted", format!("{name} became a voter")),
                Some(old) if old.peer_urls != member.peer_urls => {
                    ("moved", format!("{name} moved to {}", urls(member)))
                }
                Some(_) => continue,
            };
            changes.push((id, member.id, Severity::Note, text));
        }
        for (id, member, severity, text) in changes {
            self.add(Record { member, ..Record::new(Kind::Membership, id, severity, now_ms, &text) });
        }
    }
}

fn is_same_problem(a: &Record, b: &Record) -> bool {
    (a.kind, &a.id, a.member) == (b.kind, &b.id, b.member)
}

/// Returns the new version, unless it is the first one that a new cluster has decided.
fn changed_version(old: Option<Version>, new: Option<Version>) -> Option<Version> {
    new.filter(|_| old != new && old > Some(actd_store::cluster::upgrade::UNDECIDED_VERSION))
}
