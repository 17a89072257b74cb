//! The core of the monitor: decides when to measure what, and what follows from the results.

use std::{
    sync::{Arc, atomic::Ordering::Relaxed},
    time::{Duration, Instant},
};

use actd_client::pb::etcdserverpb::AlarmType;
use actd_kit::actor::{Actor, Turn, shell::Flow, timers::QUIET_INTERVAL};
use actd_replica::raft::{self, RaftSender};
use actd_store::{
    apply::{View, ViewCell},
    mvcc::{KeyRange, growth, prefix_sizes},
};

use super::{
    Control, Effect, Found, Handle, Health, Message, Period, Timer,
    incidents::{self, Log},
    load::{SAMPLE_INTERVAL, Sample},
    main_writer::{MainWriter, Store},
    problems::{
        Detector, DiskObservation, Observation, log_changes,
        silence::Silences,
        successor::{self, HandOver},
    },
};
use crate::monitor::{history::History, periods, periods::Recorder};

/// Interval between two copies of the counters. Rates and quantiles are computed from the older one of the last two
/// copies, so they cover the last 5 to 10 seconds.
const COUNTERS_INTERVAL: Duration = Duration::from_secs(5);
/// Interval at which the largest prefixes are measured, and certificates are read again.
const MINUTE: Duration = Duration::from_secs(3600 / growth::SAMPLES_PER_HOUR as u64);
/// If raft is overloaded, it does not respond within this time.
const INSPECT_TIMEOUT: Duration = Duration::from_millis(50);
/// Timeouts of effects that read memory, and of those that need a disk or much time. Neither is longer than the interval of
/// its effects, so hanging ones do not pile up, and never use all of [`Actor::EFFECTS_MAX`].
const SHORT_TIMEOUT: Duration = Duration::from_secs(1);
const LONG_TIMEOUT: Duration = Duration::from_secs(50);
/// The proposal has a shorter timeout of its own, unless the election timeout is very long.
const ALARM_TIMEOUT: Duration = Duration::from_secs(120);

pub struct Wiring {
    pub member_id: u64,
    pub name: String,
    /// Limit on the size of the store. `None` means no limit.
    pub quota_bytes: Option<u64>,
    pub view: ViewCell,
    pub raft: RaftSender,
    pub raft_status: Arc<raft::Status>,
    pub handle: Arc<Handle>,
}

pub struct Monitor {
    wiring: Wiring,
    started_at: Instant,
    health: Health,
    detector: Detector,
    silences: Silences,
    recorder: Recorder,
    incidents: incidents::Recorder,
    incidents_file: FileState,
    main_writer: MainWriter,
    /// While the member is busy, the time of the next search for problems.
    search_at: Option<Instant>,
    /// Whether a quorum of other members has disk space, so that this member need not store log entries.
    others_have_space: bool,
    /// Whether the store waits for room for a large checkpoint. The disk then counts as full, even if its reserve is free.
    is_store_overflowing: bool,
    is_raising_alarm: bool,
    membership_problems: Found,
    /// What raft was last told in [`raft::Control::AvoidSuccessors`].
    poor_successors: Vec<u64>,
}

#[derive(PartialEq, Eq)]
enum FileState {
    Idle,
    Writing,
    /// The write is repeated in the next period of the history.
    Failed,
}

impl Actor for Monitor {
    type Message = Message;
    type Control = Control;
    type Effect = Effect;

    fn on_start(&mut self, turn: &mut Turn<Self>) {
        for timer in [Timer::Load, Timer::Disks, Timer::Counters, Timer::Minute] {
            on_timer(timer, &self.recorder, turn);
        }
        await_period_end(turn);
        self.save_incidents(turn);
    }

    fn on_message(&mut self, message: Message, turn: &mut Turn<Self>) {
        match message {
            Message::Timer(timer) => on_timer(timer, &self.recorder, turn),
            Message::QuotaExceeded => self.on_exceeded_quota(turn),
            Message::Event(event) => self.incidents.on_event(event, unix_ms(turn)),
            Message::MembershipProblems(found) => self.membership_problems = found,
            Message::RaftInspected(inspection) => {
                self.health.load.inspection = inspection;
                turn.run(Effect::SampleLoad, SHORT_TIMEOUT, Message::LoadSampled(None));
            }
            Message::LoadSampled(sample) => self.on_sample(sample, turn),
            Message::Observed(observation) => self.search_problems(*observation, turn),
            Message::DisksRead(disks) => {
                if let Some(disks) = disks {
                    self.protect_disks(disks);
                }
                let interval = if self.health.is_space_short() { SAMPLE_INTERVAL } else { QUIET_INTERVAL };
                turn.at_next_tick(interval, Message::Timer(Timer::Disks));
            }
            Message::CertificatesRead(certificates) => self.update(|health| health.certificates = certificates),
            Message::CountersCopied(counters) => self.update(|health| health.load.add_counters(counters)),
            Message::PeriodMeasured(period) => self.add_period(period, turn),
            Message::HistorySaved(records) => {
                self.update(|health| Arc::make_mut(&mut health.history).mark_saved(&records));
            }
            Message::IncidentsSaved(is_saved) => {
                self.incidents_file = if is_saved { FileState::Idle } else { FileState::Failed };
                self.incidents.has_news |= !is_saved;
                self.save_incidents(turn);
            }
            Message::DeletionLocated(revision, Some(prefix)) => self.incidents.on_deletion_located(revision, &prefix),
            Message::PrefixesMeasured(sizes) => {
                self.update(|health| Arc::make_mut(&mut health.growth).add_sample(sizes));
            }
            Message::WritersFound(writers) => self.main_writer.end_search(writers),
            Message::AlarmRaised(result) => {
                if let Err(e) = result {
                    tracing::warn!("cannot raise the NOSPACE alarm: {e}; retrying when the next write is refused");
                }
                self.is_raising_alarm = false;
            }
            Message::DeletionLocated(_, None) | Message::NoResult => {}
        }
    }

    fn on_control(&mut self, Control::Stop(_stopped): Control, turn: &mut Turn<Self>) -> Flow {
        self.record_changes(false, turn);
        self.incidents.mark_stopped(unix_ms(turn));
        self.publish_incidents();
        Flow::Stop
    }
}

/// Starts the effects of a timer. The timers for load and disks are set again when the result has arrived, because their
/// intervals depend on it.
fn on_timer(timer: Timer, recorder: &Recorder, turn: &mut Turn<Monitor>) {
    match timer {
        Timer::Load => turn.run(Effect::InspectRaft, INSPECT_TIMEOUT, Message::RaftInspected(None)),
        Timer::Disks => turn.run(Effect::ReadDisks, LONG_TIMEOUT, Message::DisksRead(None)),
        Timer::Counters => {
            turn.at_next_tick(COUNTERS_INTERVAL, Message::Timer(timer));
            turn.run(Effect::CopyCounters, SHORT_TIMEOUT, Message::NoResult);
            turn.run(Effect::TidyMetrics, SHORT_TIMEOUT, Message::NoResult);
        }
        Timer::History => {
            await_period_end(turn);
            turn.run(Effect::MeasurePeriod(recorder.last_period.clone()), SHORT_TIMEOUT, Message::NoResult);
        }
        Timer::Minute => {
            turn.after(MINUTE, Message::Timer(timer));
            turn.run(Effect::ReadCertificates, LONG_TIMEOUT, Message::NoResult);
            turn.run(Effect::MeasurePrefixes, LONG_TIMEOUT, Message::NoResult);
        }
    }
}

fn unix_ms(turn: &Turn<Monitor>) -> u64 {
    turn.unix_time.as_millis() as u64
}

fn store_of(view: &View) -> Store {
    Store { bytes: view.store_bytes(), v2_bytes: view.v2.bytes(), compact_revision: view.kv.compact_revision }
}

fn await_period_end(turn: &mut Turn<Monitor>) {
    turn.after(periods::time_until_period_end(unix_ms(turn)), Message::Timer(Timer::History));
}

impl Monitor {
    /// Protects `disks` at once: a member that starts with a full disk must not accept all entries that it has missed.
    pub fn new(
        wiring: Wiring,
        (history, log): (History, Log),
        disks: Vec<DiskObservation>,
        now: Instant,
        unix_time: Duration,
    ) -> Self {
        let incidents = incidents::Recorder::new(log, wiring.member_id, &wiring.name, unix_time.as_millis() as u64);
        let mut monitor = Self {
            recorder: Recorder::new(now, wiring.raft_status.leader_changes.load(Relaxed)),
            wiring,
            started_at: now,
            health: Health { history: Arc::new(history), incidents: incidents.log().clone(), ..Health::default() },
            detector: Detector::default(),
            silences: Silences::default(),
            incidents,
            incidents_file: FileState::Idle,
            main_writer: MainWriter::default(),
            search_at: None,
            others_have_space: true,
            is_store_overflowing: false,
            is_raising_alarm: false,
            membership_problems: Found::new(),
            poor_successors: Vec::new(),
        };
        monitor.protect_disks(disks);
        monitor
    }

    /// Changes the health, and publishes it.
    fn update<T>(&mut self, change: impl FnOnce(&mut Health) -> T) -> T {
        let result = change(&mut self.health);
        self.wiring.handle.health.store(Arc::new(self.health.clone()));
        result
    }

    /// The load is sampled ten times a second while the member is busy, otherwise once. Problems are searched once a second.
    fn on_sample(&mut self, sample: Option<Sample>, turn: &mut Turn<Self>) {
        let (raft, view) = (self.wiring.raft_status.read(), self.wiring.view.load());
        let is_busy =
            sample.is_some_and(|sample| self.update(|health| health.load.add(&sample, &raft, &view, turn.now)));
        // Go by the time, because a member that gets little CPU time takes fewer samples.
        if self.search_at.is_none_or(|time| turn.now >= time) {
            self.search_at = Some(turn.now + QUIET_INTERVAL - SAMPLE_INTERVAL / 2);
            turn.run(Effect::Observe, SHORT_TIMEOUT, Message::NoResult);
            turn.run(Effect::UpdatePrefixes, SHORT_TIMEOUT, Message::NoResult);
            if self.main_writer.begin_search(store_of(&view), self.wiring.quota_bytes, turn.now) {
                turn.run(Effect::FindWriters, LONG_TIMEOUT, Message::WritersFound(Vec::new()));
            }
        }
        self.search_at = self.search_at.filter(|_| is_busy);
        turn.at_next_tick(if is_busy { SAMPLE_INTERVAL } else { QUIET_INTERVAL }, Message::Timer(Timer::Load));
    }

    fn search_problems(&mut self, observed: Observation, turn: &mut Turn<Self>) {
        let mut now = self.complete(observed, turn);
        self.silences.measure(&mut now);
        self.hand_over_if_due(&now);
        let (problems, speed) = (self.detector.update(&now), self.detector.slow_leader.speed);
        let is_slow = self.detector.is_slow(&now);
        let before = self.update(|health| {
            (health.speed, health.is_slow) = (speed, is_slow);
            health.links = now.members.iter().filter_map(|member| member.shown_link()).collect();
            // If no quorum has space, all members refuse new data, but clients can still delete and compact keys.
            health.lacks_space_quorum = now.lacks_space_quorum();
            std::mem::replace(&mut health.problems, problems)
        });
        self.others_have_space = now.others_have_space();
        self.is_store_overflowing = now.store_overflow_bytes.is_some();
        log_changes(&before, &self.health.problems);
        self.record_incidents(&now, turn);
    }

    fn hand_over_if_due(&mut self, now: &Observation) {
        let needed = self.detector.unfit_leader.update(now);
        let wanted = self.detector.slow_leader.update(now);
        if let Some(HandOver { to, cause }) = needed.or(wanted) {
            self.wiring.raft.control(raft::Control::TransferLeadership { to, cause });
        }
        let poor_successors = successor::poor_successors(now);
        if poor_successors != self.poor_successors {
            self.wiring.raft.control(raft::Control::AvoidSuccessors(poor_successors.clone()));
            self.poor_successors = poor_successors;
        }
    }

    fn record_incidents(&mut self, now: &Observation, turn: &mut Turn<Self>) {
        self.incidents.on_time(now.uptime, unix_ms(turn));
        let with_age = |problem| Some((problem, self.detector.age_and_strength(problem, now.uptime)?));
        let problems: Vec<_> = self.health.problems.iter().filter_map(with_age).collect();
        self.incidents.on_problems(&problems, now);
        self.record_changes(now.has_joined, turn);
        self.save_incidents(turn);
    }

    /// Records the changes of the leader and of the replicated state.
    fn record_changes(&mut self, has_joined: bool, turn: &mut Turn<Self>) {
        let (view, now_ms) = (self.wiring.view.load_full(), unix_ms(turn));
        if let Some(revision) = self.incidents.on_view(&view, has_joined, now_ms) {
            turn.run(Effect::LocateDeletion(revision), 3 * SHORT_TIMEOUT, Message::NoResult);
        }
        for change in self.wiring.raft_status.recent_leader_changes().iter() {
            let age_ms = turn.now.saturating_duration_since(change.at).as_millis() as u64;
            self.incidents.on_leader_change(change, now_ms.saturating_sub(age_ms), &view.members);
        }
    }

    fn publish_incidents(&mut self) {
        if !Arc::ptr_eq(&self.health.incidents, self.incidents.log()) {
            let log = self.incidents.log().clone();
            self.update(|health| health.incidents = log);
        }
    }

    /// Publishes the incidents, and writes them if there are news. There is one write at a time.
    fn save_incidents(&mut self, turn: &mut Turn<Self>) {
        if self.incidents.has_news && self.incidents_file == FileState::Idle {
            (self.incidents.has_news, self.incidents_file) = (false, FileState::Writing);
            self.incidents.mark_alive(unix_ms(turn));
            turn.run(Effect::SaveIncidents(self.incidents.log().clone()), LONG_TIMEOUT, Message::IncidentsSaved(false));
        }
        self.publish_incidents();
    }

    /// Adds what the monitor knows itself to the result of [`Effect::Observe`].
    fn complete(&self, mut observed: Observation, turn: &Turn<Self>) -> Observation {
        let Wiring { member_id, quota_bytes, .. } = self.wiring;
        let (raft, view, load) = (self.wiring.raft_status.read(), self.wiring.view.load(), &self.health.load);
        for member in &mut observed.members {
            member.matched = load.matched_index(member.id);
            if member.id == member_id {
                member.is_disk_full = self.health.is_disk_full;
            }
        }
        let store_bytes = view.store_bytes();
        let is_half_full = quota_bytes.is_some_and(|quota| store_bytes > quota / 2);
        let [largest_prefix, growing_prefix] = if is_half_full { self.public_prefixes(&view) } else { [None, None] };
        Observation {
            uptime: turn.now.saturating_duration_since(self.started_at),
            unix_time: turn.unix_time,
            own_id: member_id,
            leader: raft.leader,
            is_leadership_transferred: raft.is_leadership_transferred,
            missing_voters: view.members.missing_voters(),
            replacements: view.members.replacements().cloned().collect(),
            last_index: raft.last_index,
            commit: raft.commit,
            lost_by_cluster: raft.lost_by_cluster,
            applied: view.applied_index,
            has_corrupt_alarm: view.alarms.is_active(AlarmType::Corrupt),
            has_space_alarm: view.alarms.is_active(AlarmType::Nospace),
            store_bytes,
            old_revision_bytes: view.kv.index.summary(KeyRange::ALL).old_revision_bytes(),
            compact_revision: view.kv.compact_revision,
            crashes: self.incidents.log().crashes_in_a_row(),
            quota_bytes,
            largest_prefix,
            growing_prefix,
            main_writer: self.main_writer.name(store_of(&view)).map(str::to_owned),
            disks: self.health.disks.clone(),
            is_disk_full: self.health.is_disk_full,
            paused_actors: load.paused_actors.clone(),
            certificates: self.health.certificates.clone(),
            membership_problems: self.membership_problems.clone(),
            ..observed
        }
    }

    /// Returns the prefix that has most of the data, and the one that causes most of the growth. Returns neither while
    /// authentication is enabled, because the names of keys are then not for everyone.
    fn public_prefixes(&self, view: &View) -> [Option<String>; 2] {
        // Keys of the v2 API are not in the index.
        if view.auth.is_enabled() || view.v2.bytes() > view.kv.sizes.total {
            return [None, None];
        }
        let text = |prefix: &[u8]| String::from_utf8_lossy(prefix).into_owned();
        let growing = self.health.growth.fastest_growing().map(|(prefix, _)| text(prefix));
        let largest = prefix_sizes::largest_prefix(&view.kv.index).map(|(prefix, _)| text(&prefix));
        [largest, growing.filter(|prefix| !prefix.is_empty())]
    }

    /// While a disk is almost full, this member accepts no writes of its clients. It accepts log entries only if the quorum
    /// needs it, and only as many as fit. It still votes.
    fn protect_disks(&mut self, disks: Vec<DiskObservation>) {
        let was_full = self.health.is_disk_full;
        let is_full = self.is_store_overflowing || disks.iter().any(|disk| disk.is_full(was_full));
        self.update(|health| {
            health.disks = disks;
            health.is_disk_full = is_full;
        });
        // Entries that are not applied yet will need more of the space that is free now.
        let is_applying = self.wiring.view.load().applied_index < self.wiring.raft_status.read().commit;
        // `None` lifts the limit.
        let entry_bytes_max = match (was_full, is_full) {
            (false, false) => return,
            (true, false) => None,
            (_, true) if is_applying || self.others_have_space => Some(0),
            (_, true) => self.health.disks.iter().map(DiskObservation::room_for_entries).min(),
        };
        self.wiring.raft.control(raft::Control::LimitEntries(entry_bytes_max));
    }

    /// Adds a point to the history. The next point does not wait for the file: while the disk hangs, the history is most
    /// interesting.
    fn add_period(&mut self, period: Period, turn: &mut Turn<Self>) {
        let (status, store_bytes) = (&self.wiring.raft_status, self.wiring.view.load().store_bytes());
        let point = self.recorder.end_period(period, status, store_bytes, turn.now);
        let start = periods::ended_period(unix_ms(turn));
        self.update(|health| Arc::make_mut(&mut health.history).add(start, point));
        if self.recorder.begin_save(turn.now) {
            turn.run(Effect::SaveHistory(self.health.history.clone()), LONG_TIMEOUT, Message::NoResult);
        }
        match self.incidents_file {
            FileState::Idle => {
                self.incidents.mark_alive(unix_ms(turn));
                turn.run(Effect::MarkAlive(self.incidents.log().clone()), SHORT_TIMEOUT, Message::NoResult);
            }
            FileState::Failed => self.incidents_file = FileState::Idle,
            FileState::Writing => {}
        }
    }

    /// Raises this member's NOSPACE alarm, unless it is already active.
    fn on_exceeded_quota(&mut self, turn: &mut Turn<Self>) {
        let alarms = self.wiring.view.load().alarms.list(AlarmType::Nospace as i32);
        if self.is_raising_alarm || alarms.iter().any(|alarm| alarm.member_id == self.wiring.member_id) {
            return;
        }
        self.is_raising_alarm = true;
        tracing::warn!(
            quota = self.wiring.quota_bytes,
            "the store has reached its quota; raising the NOSPACE alarm: writes are refused until space is freed and the alarm is disarmed"
        );
        turn.run(Effect::RaiseSpaceAlarm, ALARM_TIMEOUT, Message::AlarmRaised(Err("timeout".to_owned())));
    }
}
