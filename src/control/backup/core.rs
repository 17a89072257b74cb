//! The actor `backup`. It decides whether this member ships, compresses the changes, and starts each upload, base and
//! deletion. The design is in [`super`].

use std::{
    ops::Range,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::{Duration, Instant},
};

use actd_client::admin::problems::{BACKUP_LATE, BACKUP_NOT_VISIBLE, BACKUP_SHARED};
use actd_kit::actor::{Actor, Turn, placement::StopSignal, shell::Flow, turn::NO_TIMEOUT};
use actd_replica::backup::{
    Error, Position,
    catalog::{Object, SeriesId},
    settings::ShipperState,
};
use actd_store::apply::ViewCell;

use super::{
    BackupState, Host, Status,
    messages::{BaseJob, BaseStep, Effect, Message, Tick},
    queue::{Changes, Queue},
    recorder::{BackupSender, Compressor},
    shipper::{DELAY_MAX, Observation, Shipper},
    timeline::{ClockState, ROUND_GAP_MAX},
    uploader::{BaseCheck, Uploaded},
};

/// A member that has just connected has not sent its report yet.
const FIRST_REPORT_DELAY: Duration = Duration::from_secs(6);
/// A member that does not say within this time whether it ships counts as unable.
pub const REPORT_TIMEOUT: Duration = Duration::from_secs(1);
const ASK_TIMEOUT: Duration = REPORT_TIMEOUT.saturating_mul(2);
const RETRY_PAUSE: Duration = Duration::from_millis(500);
/// After this number of seconds, the target is checked again for the newest base and the changes since. If something is
/// missing, a new base is written.
pub(super) const BASE_CHECK_SECONDS: u64 = 60;
/// A lookup that has failed is repeated after this time, and this many failures in a row are a problem. By then, a
/// shipper that cannot reach the target itself has said so.
const LOOKUP_RETRY_PAUSE: Duration = Duration::from_secs(4);
const LOOKUP_FAILURES_MAX: u32 = 4;

pub struct Wiring {
    pub host: Box<dyn Host>,
    pub view: ViewCell,
    pub state: Arc<BackupState>,
    pub own: BackupSender,
    /// Seconds between two bases.
    pub base_interval: u64,
}

pub struct Backup {
    wiring: Wiring,
    start: Instant,
    shipper: Shipper,
    /// Whether the last read round has succeeded.
    is_current: bool,
    /// The uptime at the beginning of the last read round that has succeeded.
    confirmed_at: Duration,
    asking: Option<StateRequest>,

    compressor: Compressor,
    queue: Queue,
    is_spilling: bool,
    /// The changes that are being uploaded, or wait for the next attempt.
    uploading: Option<Changes>,
    /// The last changes that this member has uploaded.
    newest: Option<Object>,
    upload_error: Option<String>,

    /// More than one only if a new series has begun during the work on the old one.
    base_jobs: usize,
    /// In these seconds, no check is due.
    seconds_without_check: Range<u64>,
    /// Since when the series has no base, so that it cannot be restored.
    without_base_since: Option<Instant>,
    /// Whether old objects were deleted after the last base.
    is_thinned: bool,
    base_error: Option<String>,
    rival: Option<SeriesId>,

    /// When to look for the newest object of the shipper. `None` while a lookup is in progress.
    next_lookup: Option<Instant>,
    /// The number of lookups that have failed in a row.
    lookup_failures: u32,
    /// Why the last lookup has failed. Empty if it has succeeded.
    lookup_error: String,

    /// Set when the member stops.
    finish: Option<StopSignal>,
    is_finished: bool,
}

/// A pending request to other members for their [`ShipperState`].
struct StateRequest {
    member_ids: Vec<u64>,
    sent_at: Instant,
}

impl Backup {
    pub fn new(wiring: Wiring, now: Instant) -> Self {
        Self {
            wiring,
            start: now,
            shipper: Shipper::default(),
            is_current: true,
            confirmed_at: Duration::ZERO,
            asking: None,
            compressor: Compressor::default(),
            queue: Queue::default(),
            is_spilling: false,
            uploading: None,
            newest: None,
            upload_error: None,
            base_jobs: 0,
            seconds_without_check: 0..0,
            without_base_since: None,
            is_thinned: false,
            base_error: None,
            rival: None,
            next_lookup: Some(now),
            lookup_failures: 0,
            lookup_error: String::new(),
            finish: None,
            is_finished: false,
        }
    }

    fn uptime(&self, turn: &Turn<Self>) -> Duration {
        turn.now.saturating_duration_since(self.start)
    }

    fn on_tick(&mut self, turn: &mut Turn<Self>) {
        match &self.asking {
            Some(request) if turn.now < request.sent_at + ASK_TIMEOUT => return self.flush_if_shipping(),
            // Decide without the answers: they stay in the mailbox while the actor is paused.
            Some(_) => return self.decide(&[], &[], turn),
            None => {}
        }
        let own = self.wiring.host.rank();
        let needs_reports = self.shipper.needs_fresh_reports(self.uptime(turn));
        let better = self.wiring.host.peers().into_iter().filter(|peer| peer.rank < own && peer.runs_actd);
        let better = better.filter(|peer| needs_reports && turn.now >= peer.connected_since + FIRST_REPORT_DELAY);
        let ids: Vec<u64> = better.map(|peer| peer.rank.member_id).collect();
        if ids.is_empty() {
            return self.decide(&[], &[], turn);
        }
        self.asking = Some(StateRequest { member_ids: ids.clone(), sent_at: turn.now });
        turn.run(Effect::AskForStates(ids), ASK_TIMEOUT, Message::States(Vec::new()));
    }

    /// Decides whether this member ships, and publishes the result.
    fn decide(&mut self, asked: &[u64], answers: &[(u64, ShipperState)], turn: &mut Turn<Self>) {
        let uptime = self.uptime(turn);
        let host = &self.wiring.host;
        let others = host.peers().into_iter().map(|peer| {
            let answer = answers.iter().find(|(id, _)| *id == peer.rank.member_id).map(|(_, state)| *state);
            let is_newly_connected = turn.now < peer.connected_since + FIRST_REPORT_DELAY;
            let state = if is_newly_connected && uptime < FIRST_REPORT_DELAY {
                // Otherwise all members of a new cluster would write a base.
                ShipperState::Ready
            } else if is_newly_connected {
                ShipperState::Unable
            } else if asked.contains(&peer.rank.member_id) {
                answer.unwrap_or(ShipperState::Unable)
            } else {
                peer.state
            };
            (peer.rank, state)
        });
        let state = self.shipper.update(&Observation {
            uptime,
            rank: host.rank(),
            others: others.collect(),
            is_current: self.is_current,
            confirmed_at: self.confirmed_at,
            is_healthy: host.is_healthy(),
            lacks_key: host.lacks_key(),
            applied_index: self.wiring.view.load().applied_index,
            uploaded_index: self.newest.map_or(0, |newest| newest.to.index),
            has_failed: self.upload_error.is_some(),
        });
        let is_shipping = self.shipper.is_shipping;
        if self.wiring.own.is_recording.swap(is_shipping, Relaxed) != is_shipping {
            if is_shipping {
                tracing::info!(url = self.wiring.state.url, "this member now uploads the backup")
            } else {
                tracing::info!("another member now uploads the backup")
            }
        }
        let found = if is_shipping {
            vec![
                (&BACKUP_LATE, self.problem(turn.now)),
                (&BACKUP_SHARED, self.rival.map(|series| format!("it writes to the series {series}"))),
            ]
        } else {
            vec![(&BACKUP_NOT_VISIBLE, self.look_for_newest(turn))]
        };
        let problems = found.into_iter().filter_map(|(kind, details)| Some((kind, details?))).collect();
        let newest = self.newest.map(|object| object.name());
        self.wiring.state.status.store(Arc::new(Status { state, newest, problems }));
        self.flush_if_shipping();
    }

    /// Looks for the newest object of the shipper if that is due. Returns the reason if this member cannot see it.
    fn look_for_newest(&mut self, turn: &mut Turn<Self>) -> Option<String> {
        let shipper = self.wiring.host.peers().into_iter().find(|peer| peer.state == ShipperState::Shipping)?;
        if let Some(object) = Object::parse(&shipper.newest?, 0)
            && self.next_lookup.take_if(|time| *time <= turn.now).is_some()
        {
            turn.run(Effect::LookUp(object), NO_TIMEOUT, Message::LookedUp(Ok(())));
        }
        (self.lookup_failures >= LOOKUP_FAILURES_MAX).then(|| self.lookup_error.clone())
    }

    /// Returns what is wrong with the backup of a member that ships it.
    fn problem(&self, now: Instant) -> Option<String> {
        if let Some(seconds) = self.shipper.delay.map(|delay| delay.as_secs()) {
            return Some(match self.upload_error.as_deref() {
                None if self.wiring.host.clock_state() == ClockState::Wrong => {
                    format!(
                        "it has had no timestamps for {seconds} s, because this member's clock differs from the \
                         other members' clocks"
                    )
                }
                None if !self.is_current => {
                    format!(
                        "for {seconds} s, no quorum has confirmed that this member has all writes and the right time"
                    )
                }
                error => format!("nothing was written for {seconds} s: {}", error.unwrap_or("the target is slow")),
            });
        }
        if let Some(error) = &self.base_error {
            return Some(format!("cannot write a base backup or delete old objects: {error}"));
        }
        let time = self.without_base_since.map(|since| now - since).filter(|time| *time >= DELAY_MAX)?;
        Some(format!("its first base backup is not complete after {} s", time.as_secs()))
    }

    fn is_stopping(&self) -> bool {
        self.finish.is_some() || self.is_finished
    }

    fn flush_if_shipping(&self) {
        if self.shipper.is_shipping {
            self.flush(false);
        }
    }

    fn flush(&self, is_last: bool) {
        // The second is read first, so that the position contains all changes before it.
        let second = self.wiring.state.timeline.last_second();
        let position = Position::of(&self.wiring.view.load());
        let flush = Message::Flush { position, second, is_last };
        let mailbox = &self.wiring.own.sender;
        let _ = if is_last { mailbox.send_unlimited(flush) } else { mailbox.try_send(flush) };
    }

    fn upload_next(&mut self, turn: &mut Turn<Self>) {
        if self.uploading.is_none() {
            self.uploading = self.queue.take();
            self.upload(turn);
        }
        if !self.is_spilling
            && let Some(blocks) = self.queue.blocks_to_spill()
        {
            self.is_spilling = true;
            turn.run(Effect::Spill(blocks), NO_TIMEOUT, Message::Spilled(None));
        }
    }

    fn upload(&self, turn: &mut Turn<Self>) {
        // An upload cannot be cancelled. If it hangs, the shipper notices that the backup is late.
        if let Some(changes) = &self.uploading {
            turn.run(Effect::Upload(changes.clone()), NO_TIMEOUT, Message::RetryUpload);
        }
    }

    fn on_uploaded(&mut self, result: Result<Uploaded, Error>, turn: &mut Turn<Self>) {
        let is_last = self.uploading.as_ref().is_some_and(|changes| changes.is_last);
        let Uploaded { newest, first_base, may_have_gap } = match result {
            Ok(uploaded) => uploaded,
            Err(e @ (Error::Key { .. } | Error::Storage(_))) if is_last => {
                tracing::warn!("cannot complete the backup: {e}");
                self.finish = None;
                return;
            }
            Err(e) => {
                self.upload_error = Some(e.to_string());
                return turn.after(RETRY_PAUSE, Message::RetryUpload);
            }
        };
        self.newest = newest;
        self.uploading = None;
        self.upload_error = None;
        self.is_finished = is_last;
        if may_have_gap {
            self.seconds_without_check = 0..0;
        }
        if let Some((state, newest)) = first_base.zip(newest) {
            self.without_base_since.get_or_insert(turn.now);
            self.start_base_job(BaseJob::WriteFirstBase(newest.series, state), turn);
        }
        if !is_last {
            self.check_base_if_due(turn);
            self.upload_next(turn);
        }
    }

    /// Begins the regular work at the beginning of each interval, and every [`BASE_CHECK_SECONDS`].
    fn check_base_if_due(&mut self, turn: &mut Turn<Self>) {
        let now = turn.unix_time.as_secs();
        let interval = self.wiring.base_interval;
        // A base is named after the time at which it is taken, so the member must not be behind.
        let is_current = self.wiring.state.timeline.last_second().abs_diff(now) <= ROUND_GAP_MAX.as_secs();
        let is_due = is_current
            && !self.seconds_without_check.contains(&now)
            && self.base_jobs == 0
            && !self.wiring.host.is_store_damaged();
        let Some(newest) = self.newest.filter(|_| is_due) else { return };
        let since = now - now % interval;
        self.seconds_without_check = now..(now + BASE_CHECK_SECONDS).min(since + interval);
        self.start_base_job(BaseJob::Check { newest, since }, turn);
    }

    fn start_base_job(&mut self, job: BaseJob, turn: &mut Turn<Self>) {
        self.base_jobs += 1;
        turn.run(Effect::Base(job), NO_TIMEOUT, Message::BaseStep(Err(Error::Failed("timeout".to_owned()))));
    }

    fn on_base_step(&mut self, result: Result<BaseStep, Error>, turn: &mut Turn<Self>) {
        self.base_jobs -= 1;
        let step = match result {
            Ok(step) => step,
            // A damaged store is a problem of its own, and says nothing about the target.
            Err(e) => {
                self.base_error = (!self.wiring.host.is_store_damaged()).then(|| e.to_string());
                return;
            }
        };
        match step {
            BaseStep::Checked(_, BaseCheck::NoBase) => _ = self.without_base_since.get_or_insert(turn.now),
            BaseStep::Checked(..) => self.without_base_since = None,
            BaseStep::FirstBaseWritten | BaseStep::BaseWritten(_) => {
                self.without_base_since = None;
                self.is_thinned = false;
            }
            BaseStep::OldObjectsDeleted(_) => self.is_thinned = true,
            BaseStep::RivalFound(rival) => self.rival = rival,
        }
        let may_delete = !self.is_thinned && self.wiring.host.clock_state() == ClockState::Agreed;
        let next = match step {
            BaseStep::FirstBaseWritten | BaseStep::RivalFound(_) => {
                self.base_error = None;
                return;
            }
            BaseStep::Checked(series, BaseCheck::NoBase | BaseCheck::Outdated) => BaseJob::WriteBase(series),
            BaseStep::Checked(series, _) | BaseStep::BaseWritten(series) if may_delete => {
                BaseJob::DeleteOldObjects(series)
            }
            BaseStep::Checked(series, _) | BaseStep::BaseWritten(series) | BaseStep::OldObjectsDeleted(series) => {
                BaseJob::FindRival(series)
            }
        };
        self.start_base_job(next, turn);
    }
}

impl Actor for Backup {
    type Message = Message;
    type Control = Tick;
    type Effect = Effect;

    fn on_message(&mut self, message: Message, turn: &mut Turn<Self>) {
        match message {
            Message::Batch { from_index, to, records } => {
                if self.compressor.add(from_index, to, &records, &mut self.queue) {
                    self.upload_next(turn);
                }
            }
            Message::States(answers) => {
                if let Some(request) = self.asking.take()
                    && !self.is_stopping()
                {
                    self.decide(&request.member_ids, &answers, turn);
                }
            }
            Message::Flush { position, second, is_last } => {
                self.compressor.on_tick(position, second, is_last, &mut self.queue);
                self.upload_next(turn);
            }
            Message::Finish(_) if self.wiring.host.lacks_key() => {}
            // Every member does this, because it may have acknowledged writes that the shipping member has not
            // received.
            Message::Finish(signal) => {
                self.finish = Some(signal);
                self.flush(true);
            }
            Message::Spilled(blocks) => {
                self.is_spilling = false;
                if let Some(blocks) = blocks {
                    self.queue.on_spilled(blocks);
                    self.upload_next(turn);
                }
            }
            Message::Uploaded(result) => self.on_uploaded(result, turn),
            Message::RetryUpload => self.upload(turn),
            Message::BaseStep(result) => self.on_base_step(result, turn),
            Message::LookedUp(result) => {
                let pause = if result.is_ok() { Duration::from_secs(BASE_CHECK_SECONDS) } else { LOOKUP_RETRY_PAUSE };
                self.next_lookup = Some(turn.now + pause);
                self.lookup_failures = if result.is_ok() { 0 } else { self.lookup_failures + 1 };
                self.lookup_error = result.err().unwrap_or_default();
            }
        }
        // Changes are useless without a base, so the stop waits for the first one.
        let awaits_first_base = self.without_base_since.is_some() && self.base_jobs > 0;
        if self.is_finished && !awaits_first_base {
            self.finish = None;
        }
    }

    fn on_control(&mut self, tick: Tick, turn: &mut Turn<Self>) -> Flow {
        if !self.is_stopping() {
            self.is_current = tick.is_current;
            self.confirmed_at = self.uptime(turn).saturating_sub(tick.confirmed_age);
            self.on_tick(turn);
        }
        Flow::Continue
    }
}
