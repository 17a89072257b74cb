//! The core of the monitor: decides when to measure what, and what follows from the results.

use std::{
    sync::{Arc, atomic::Ordering::Relaxed},
    time::{Duration, Instant},
};

use actd_client::{
    admin::problems::{ACTOR_PAUSED, Details, NEXT_START_FAILS, Problem},
    pb::etcdserverpb::AlarmType,
};
use actd_kit::actor::{Actor, Turn, shell::Flow, timers::QUIET_INTERVAL, tuning::ActorState};
use actd_replica::raft;
use actd_store::{
    apply::{View, ViewCell},
    mvcc::{KeyRange, growth, prefix_sizes},
};

use super::{
    Control, Effect, Found, Handle, Health, Message, Period, Timer, incidents,
    main_writer::{MainWriter, Store},
    problems::{Detector, Observation, format_time, log_changes, silence::Silences},
    rates::Sample,
};
use crate::{
    guard::{
        self,
        activity::{self, BUSY_INTERVAL},
    },
    monitor::{periods, periods::Recorder},
};

/// Interval between two copies of the counters. Rates and quantiles are computed from the older one of the last two
/// copies, so they cover the last 5 to 10 seconds.
const COUNTERS_INTERVAL: Duration = Duration::from_secs(5);
/// Interval at which the largest prefixes are measured, and certificates are read again.
const MINUTE: Duration = Duration::from_secs(3600 / growth::SAMPLES_PER_HOUR as u64);
/// If raft is overloaded, it does not respond within this time.
const INSPECT_TIMEOUT: Duration = Duration::from_millis(50);
/// Timeouts of effects that read memory, and of those that need a disk or much time. Neither is longer than the
/// interval of its effects, so hanging ones do not pile up, and never use all of [`Actor::EFFECTS_MAX`].
const SHORT_TIMEOUT: Duration = Duration::from_secs(1);
const LONG_TIMEOUT: Duration = Duration::from_secs(50);

#[derive(Clone)]
pub struct Wiring {
    pub member_id: u64,
    pub name: String,
    /// Limit on the size of the store. `None` means no limit.
    pub quota_bytes: Option<u64>,
    pub view: ViewCell,
    pub started_at: Instant,
    pub guard: Arc<guard::Handle>,
    pub raft_status: Arc<raft::Status>,
    pub handle: Arc<Handle>,
}

pub struct Monitor {
    wiring: Wiring,
    health: Health,
    detector: Detector,
    silences: Silences,
    recorder: Recorder,
    incidents: incidents::Recorder,
    incidents_file: FileState,
    main_writer: MainWriter,
    /// While the member is busy, the time of the next search for problems.
    search_at: Option<Instant>,
    membership_problems: Found,
    start_obstacles: Vec<Details>,
    is_paused: bool,
    /// Whether an earlier core has panicked, and no period of the history has ended since.
    is_restarted: bool,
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
        if self.is_restarted {
            self.forget_problems(Vec::new());
        }
        for timer in [Timer::Load, Timer::Counters, Timer::Minute] {
            if self.is_restarted {
                // A panic may repeat, and must not keep the thread busy.
                turn.after(QUIET_INTERVAL, Message::Timer(timer))
            } else {
                on_timer(timer, &self.recorder, turn)
            }
        }
        await_period_end(turn);
        self.incidents.has_news = !self.is_restarted;
        self.save_incidents(turn);
    }

    fn on_message(&mut self, message: Message, turn: &mut Turn<Self>) {
        match message {
            Message::Timer(timer) => on_timer(timer, &self.recorder, turn),
            Message::Event(event) => self.incidents.on_event(event, unix_ms(turn)),
            Message::MembershipProblems(found) => self.membership_problems = found,
            Message::RaftInspected(inspection) => {
                self.health.load.inspection = inspection;
                turn.run(Effect::SampleLoad, SHORT_TIMEOUT, Message::LoadSampled(None));
            }
            Message::LoadSampled(sample) => self.on_sample(sample, turn),
            Message::Observed(observation) => self.search_problems(*observation, turn),
            Message::CertificatesRead(certificates) => self.update(|health| health.certificates = certificates),
            Message::NextStartChecked(obstacles) => self.start_obstacles = obstacles,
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
            Message::DeletionLocated(_, None) | Message::NoResult => {}
        }
    }

    fn on_control(&mut self, Control::Stop(_stopped): Control, turn: &mut Turn<Self>) -> Flow {
        self.record_changes(false, turn);
        self.incidents.mark_stopped(unix_ms(turn));
        self.publish_incidents();
        Flow::Stop
    }

    fn on_turn_end(&mut self, turn: &mut Turn<Self>) {
        let is_paused = self.wiring.handle.sender.stats.controls.state() == ActorState::Paused;
        if !std::mem::replace(&mut self.is_paused, is_paused) && is_paused {
            let name = &self.wiring.name;
            let text = format!("monitor on {name}, so other problems are not being detected");
            let details = Details::new(text).member(name).subject("monitor");
            let mut problem = Problem::new(&ACTOR_PAUSED, format_time(turn.unix_time), &details.text);
            problem.set_about(details.about);
            problem.fill_in_names();
            self.forget_problems(vec![problem]);
        }
    }
}

/// Starts the effects of a timer. The timer for the load is set again when the result has arrived, because its interval
/// depends on it.
fn on_timer(timer: Timer, recorder: &Recorder, turn: &mut Turn<Monitor>) {
    match timer {
        Timer::Load => turn.run(Effect::InspectRaft, INSPECT_TIMEOUT, Message::RaftInspected(None)),
        Timer::Counters => {
            turn.at_next_tick(COUNTERS_INTERVAL, Message::Timer(timer));
            turn.run(Effect::CopyCounters, SHORT_TIMEOUT, Message::NoResult);
        }
        Timer::History => {
            await_period_end(turn);
            turn.run(Effect::MeasurePeriod(recorder.last_period.clone()), SHORT_TIMEOUT, Message::NoResult);
            turn.run(Effect::CheckNextStart, 5 * SHORT_TIMEOUT, Message::NoResult);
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
    /// Continues what [`Handle::restore`] or an earlier core has published.
    pub fn new(wiring: Wiring, is_restarted: bool) -> Self {
        let health = Health::clone(&wiring.handle.health());
        Self {
            detector: Detector::default(),
            silences: Silences::default(),
            recorder: Recorder::new(wiring.started_at, wiring.raft_status.leader_changes.load(Relaxed)),
            incidents: incidents::Recorder::new(health.incidents.clone(), wiring.member_id, &wiring.name),
            incidents_file: FileState::Idle,
            main_writer: MainWriter::default(),
            search_at: None,
            membership_problems: Found::default(),
            start_obstacles: Vec::new(),
            is_paused: false,
            is_restarted,
            health,
            wiring,
        }
    }

    /// Called when the observations are interrupted. Until they go on, only `problems` are reported.
    fn forget_problems(&mut self, problems: Vec<Problem>) {
        self.detector = Detector::after_interruption();
        self.incidents.on_interruption();
        self.update(|health| {
            health.problems = problems;
            health.links.clear();
            health.parts = Arc::default();
            health.latencies.clear();
            health.busiest_writer = None;
        });
    }

    /// Changes the health, and publishes it.
    fn update<T>(&mut self, change: impl FnOnce(&mut Health) -> T) -> T {
        let result = change(&mut self.health);
        self.wiring.handle.health.store(Arc::new(self.health.clone()));
        result
    }

    /// The load is sampled ten times a second while the member is busy, otherwise once. Problems are searched once a
    /// second.
    fn on_sample(&mut self, sample: Option<Sample>, turn: &mut Turn<Self>) {
        let (raft, view) = (self.wiring.raft_status.read(), self.wiring.view.load());
        let is_busy =
            sample.is_some_and(|sample| self.update(|health| health.load.add(&sample, &raft, &view, turn.now)));
        // Go by the time, because a member that gets little CPU time takes fewer samples.
        if self.search_at.is_none_or(|time| turn.now >= time) {
            self.search_at = Some(turn.now + QUIET_INTERVAL - BUSY_INTERVAL / 2);
            turn.run(Effect::Observe, SHORT_TIMEOUT, Message::NoResult);
            if self.main_writer.begin_search(store_of(&view), self.wiring.quota_bytes, turn.now) {
                turn.run(Effect::FindWriters, LONG_TIMEOUT, Message::WritersFound(Vec::new()));
            }
        }
        self.search_at = self.search_at.filter(|_| is_busy);
        turn.at_next_tick(activity::interval(is_busy), Message::Timer(Timer::Load));
    }

    fn search_problems(&mut self, observed: Observation, turn: &mut Turn<Self>) {
        let mut now = self.complete(observed, turn);
        self.silences.measure(&mut now);
        let problems = self.detector.update(&now);
        let diagnosis = &self.detector.diagnosis;
        let health = &mut self.health;
        diagnosis.add_last_period(Arc::make_mut(&mut health.bottleneck_times), turn.now);
        health.parts = diagnosis.ranked_parts().into();
        health.latencies = diagnosis.latencies();
        Arc::make_mut(&mut health.stage_history).add(&health.latencies, now.unix_time);
        health.quorum_time = diagnosis.quorum_time(&now);
        health.needs_kernel_counters = diagnosis.needs_kernel_counters();
        health.busiest_writer = diagnosis.busiest_writer();
        let delays = diagnosis.sync_delays();
        health.sync_delays.for_disk += delays.for_disk;
        health.sync_delays.for_core += delays.for_core;
        health.evidence_for_root = diagnosis.current().filter_map(|(finding, _)| finding.for_root.clone()).collect();
        let before = self.update(|health| {
            Arc::make_mut(&mut health.slow_log).add(std::mem::take(&mut now.slow_calls), now.unix_time);
            health.links = now.members.iter().filter_map(|member| member.shown_link()).collect();
            std::mem::replace(&mut health.problems, problems)
        });
        log_changes(&before, &self.health.problems);
        self.record_incidents(&now, turn);
    }

    fn record_incidents(&mut self, now: &Observation, turn: &mut Turn<Self>) {
        self.incidents.on_time(now.uptime, unix_ms(turn));
        self.incidents.on_problems(&self.detector.current_problems(now), now);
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
        }
        observed.found.extend(self.membership_problems.iter().cloned());
        observed.found.add_all(&NEXT_START_FAILS, self.start_obstacles.iter().cloned());
        let guard = self.wiring.guard.state();
        let store_bytes = view.store_bytes();
        let is_half_full = quota_bytes.is_some_and(|quota| store_bytes > quota / 2);
        let [largest_prefix, growing_prefix] = if is_half_full { self.public_prefixes(&view) } else { [None, None] };
        Observation {
            uptime: turn.now.saturating_duration_since(self.wiring.started_at),
            unix_time: turn.unix_time,
            own_id: member_id,
            leader: raft.leader,
            is_leadership_transferred: raft.is_leadership_transferred,
            missing_voters: view.members.missing_voters(),
            replacements: view.members.replacements().cloned().collect(),
            last_index: raft.last_index,
            commit: raft.commit,
            lost_by_cluster: raft.lost_by_cluster,
            is_auth_enabled: view.auth.is_enabled(),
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
            disks: guard.disks.clone(),
            is_disk_full: guard.is_disk_full,
            lacks_space_quorum: guard.lacks_space_quorum,
            aside_for: guard.service.aside_for(),
            slow_hand_over: guard.slow_hand_over.clone(),
            paused_actors: load.paused_actors.clone(),
            certificates: self.health.certificates.clone(),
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

    /// Adds a point to the history. The next point does not wait for the file: while the disk hangs, the history is
    /// most interesting.
    fn add_period(&mut self, period: Period, turn: &mut Turn<Self>) {
        let (status, store_bytes) = (&self.wiring.raft_status, self.wiring.view.load().store_bytes());
        let point = self.recorder.end_period(period, status, store_bytes, turn.now);
        // The start of this period is unknown.
        if std::mem::take(&mut self.is_restarted) {
            return;
        }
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
}
