//! The core of the actor `accounts`: decides what is saved, copied and published, and when.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    mem,
    sync::Arc,
    time::{Duration, Instant},
};

use actd_client::admin::limits::LimitChange;
use actd_kit::actor::{
    self, Actor, Owner, Permit, Turn, placement::StopSignal, shell::Flow, tuning::Tuning, turn::NO_TIMEOUT,
};
use tokio::sync::oneshot;

use super::{
    TOO_MANY_UPDATES, UPDATES_MAX,
    audit::QueuedLine,
    authors::{Author, Change},
    budgets::PublishedBudgets,
    limits::{
        Difference, Limits,
        stored::{Document, Saved},
    },
    records::{Batch, RecordReceiver},
};

/// New authors are saved at each tick. A crash loses those since the last tick.
const TICK: Duration = Duration::from_secs(1);
/// The number of ticks between two checks whether other members have newer limits.
const FETCH_TICKS: u32 = 2;
/// The number of ticks between two saves of the remaining times of trials. If the clock is set back while the member is down,
/// a trial can last this much longer.
const TRIAL_TICKS: u32 = 10;
/// The number of ticks between two copies of the owners' counters.
const SAMPLE_TICKS: u32 = 5;
/// The number of ticks between two removals of expired tokens.
const TOKENS_TICKS: u32 = 10;
/// Timeout for asking a member at one of its URLs.
pub const FETCH_TIMEOUT: Duration = Duration::from_secs(2);
/// Pause after a write to the audit log. Meanwhile, lines collect for the next batch.
const AUDIT_PAUSE: Duration = Duration::from_millis(10);
/// A prefix is reported as full for this time after a write was refused.
const REFUSAL_AGE_MAX: Duration = Duration::from_secs(60);

pub enum Message {
    UpdateLimits(Box<Update>),
    FindAuthors(Search),
    Tick,
    LimitsFetched {
        member: u64,
        result: Result<Box<Document>, String>,
    },
    LimitsSaved(Result<(), String>),
    AuthorsSaved(Result<(), String>),
    AuditWritten(Result<(), String>),
    AuditPauseEnded,
    /// The end of an effect without a result.
    Done,
    /// The files with limits were read again.
    FileRead(Tuning),
}

impl actor::Message for Message {
    const KINDS: &'static [&'static str] = &[
        "update_limits",
        "find_authors",
        "tick",
        "limits_fetched",
        "limits_saved",
        "authors_saved",
        "audit_written",
        "audit_pause_ended",
        "done",
        "file_read",
    ];

    fn kind(&self) -> usize {
        match self {
            Self::UpdateLimits(_) => 0,
            Self::FindAuthors(_) => 1,
            Self::Tick => 2,
            Self::LimitsFetched { .. } => 3,
            Self::LimitsSaved(_) => 4,
            Self::AuthorsSaved(_) => 5,
            Self::AuditWritten(_) => 6,
            Self::AuditPauseEnded => 7,
            Self::Done => 8,
            Self::FileRead(_) => 9,
        }
    }
}

pub enum Control {
    /// Writes all records, and then drops the sender.
    Stop(StopSignal),
}

pub type Reply = oneshot::Sender<Result<(), String>>;

/// A reason to save the limits.
pub enum Update {
    Change {
        change: LimitChange,
        author: String,
        reply: Reply,
    },
    /// Takes over the later changes in the stored limits of another member.
    Merge {
        member: u64,
        document: Document,
        reply: Option<Reply>,
    },
    /// A trial has less time left, or has ended.
    CountDown,
}

pub struct Search {
    pub revisions: BTreeSet<i64>,
    pub reply: oneshot::Sender<Vec<Author>>,
    pub permit: Permit,
}

/// A write that the budget of a prefix has refused.
pub struct Refusal {
    pub prefix: String,
    pub owner: Option<Owner>,
}

pub enum Effect {
    /// Asks a member for its stored limits.
    FetchLimits {
        member: u64,
        urls: Vec<String>,
    },
    /// Replaces the file.
    SaveLimits(Box<Saved>),
    /// Passes the published limits to the actors, gates and owners, and reports the differences. Then answers the change.
    ApplyLimits(Vec<Difference>, Option<Reply>),
    /// Appends the changes to the file. Then answers the search, if there is one.
    SaveAuthors(Batch<Change>, Option<Search>),
    WriteAudit(Batch<QueuedLine>),
    SampleOwners,
    RemoveExpiredTokens,
}

/// The records of requests.
pub struct Queues {
    pub(super) changes: RecordReceiver<Change>,
    pub(super) refusals: RecordReceiver<Refusal>,
    pub(super) audit_lines: Option<RecordReceiver<QueuedLine>>,
}

/// A member, with the version of the stored limits that it has reported last, and the URLs at which it can be trusted.
pub struct Peer {
    pub id: u64,
    pub urls: Vec<String>,
    pub budgets_version: u64,
}

pub type PeersReader = Box<dyn Fn() -> Vec<Peer> + Send>;

pub struct Core {
    queues: Queues,
    peers: PeersReader,
    published: Arc<PublishedBudgets>,
    ticks: u32,
    /// As published.
    limits: Limits,
    /// The update that is being saved, and its result.
    saving: Option<(Update, Limits)>,
    updates: VecDeque<Update>,
    /// For each member, the version of its limits that was merged last, or is on its way.
    copied: BTreeMap<u64, u64>,
    /// For each prefix, when a write was last refused, and the name of its owner.
    refusals: BTreeMap<String, (Instant, String)>,
    searches: VecDeque<Search>,
    authors: FileState,
    audit: FileState,
    stopped_tx: Option<StopSignal>,
}

#[derive(Default)]
struct FileState {
    is_busy: bool,
    /// Only the first failure is logged.
    has_failed: bool,
}

impl FileState {
    fn first_error(&mut self, result: Result<(), String>) -> Option<String> {
        result.err().filter(|_| !mem::replace(&mut self.has_failed, true))
    }
}

impl Core {
    /// Publishes `limits`. The caller must apply them.
    pub fn new(queues: Queues, peers: PeersReader, published: Arc<PublishedBudgets>, limits: Limits) -> Self {
        limits.errors().iter().for_each(|error| log_refusal(error));
        published.publish(limits.clone());
        Self {
            queues,
            peers,
            published,
            ticks: 0,
            limits,
            saving: None,
            updates: VecDeque::new(),
            copied: BTreeMap::new(),
            refusals: BTreeMap::new(),
            searches: VecDeque::new(),
            authors: FileState::default(),
            audit: FileState::default(),
            stopped_tx: None,
        }
    }

    fn on_tick(&mut self, turn: &mut Turn<Self>) {
        turn.at_next_tick(TICK, Message::Tick);
        self.ticks = self.ticks.wrapping_add(1);
        self.save_authors(turn);
        self.publish_full_prefixes(turn.now, |_| true);
        self.count_down_trials(turn);
        if self.ticks.is_multiple_of(FETCH_TICKS) {
            self.fetch_limits(turn);
        }
        for (ticks, effect) in [(SAMPLE_TICKS, Effect::SampleOwners), (TOKENS_TICKS, Effect::RemoveExpiredTokens)] {
            if self.ticks.is_multiple_of(ticks) {
                turn.run(effect, ticks * TICK, Message::Done);
            }
        }
    }

    /// Ends the trials whose time is over. This does not wait for the disk, because a trial may be what slows it down.
    fn count_down_trials(&mut self, turn: &mut Turn<Self>) {
        if !self.limits.stored.has_trials() {
            return;
        }
        let later = self.limits.at(turn.now);
        let has_ended = later.stored.differs_from(&self.limits.stored);
        if has_ended {
            self.put_in_force(later, None, turn);
        }
        if self.updates.is_empty() && (has_ended || self.ticks.is_multiple_of(TRIAL_TICKS)) {
            self.queue_update(Update::CountDown);
        }
    }

    /// Asks the members that report other limits.
    fn fetch_limits(&mut self, turn: &mut Turn<Self>) {
        let own_version = self.published.current().version;
        for Peer { id: member, urls, budgets_version: version } in (self.peers)() {
            if ![0, own_version].contains(&version) && self.copied.insert(member, version) != Some(version) {
                let timeout = FETCH_TIMEOUT * (urls.len() as u32 + 1);
                let timed_out = Message::LimitsFetched { member, result: Err("timeout".to_owned()) };
                turn.run(Effect::FetchLimits { member, urls }, timeout, timed_out);
            }
        }
    }

    fn queue_update(&mut self, update: Update) {
        match self.updates.len() < UPDATES_MAX {
            true => self.updates.push_back(update),
            false => self.fail_update(update, TOO_MANY_UPDATES.to_owned()),
        }
    }

    /// Begins to save the next update. Each one builds on the saved result of the previous one.
    fn save_limits(&mut self, turn: &mut Turn<Self>) {
        while self.saving.is_none()
            && let Some(mut update) = self.updates.pop_front()
        {
            let current = self.limits.at(turn.now);
            let new = match &mut update {
                Update::Change { change, author, .. } => current.changed(change, author, turn.unix_time),
                Update::Merge { document, .. } => Ok(current.merged(mem::take(document))),
                Update::CountDown => Ok(current),
            };
            match (new, update) {
                (Err(e), update) => self.fail_update(update, e),
                (Ok(new), Update::Merge { reply, .. }) if !new.stored.differs_from(&self.limits.stored) => {
                    // Answer through an effect, so that the answer cannot overtake the effect of the previous update.
                    turn.run(Effect::ApplyLimits(Vec::new(), reply), NO_TIMEOUT, Message::Done);
                }
                (Ok(new), update) => {
                    let saved = Box::new(Saved::new(&new.stored, turn.unix_time));
                    turn.run(Effect::SaveLimits(saved), NO_TIMEOUT, Message::LimitsSaved(disk_timeout()));
                    self.saving = Some((update, new));
                }
            }
        }
    }

    fn on_limits_saved(&mut self, result: Result<(), String>, turn: &mut Turn<Self>) {
        let Some((update, new)) = self.saving.take() else { return };
        let reply = match (update, result) {
            (update, Err(e)) => return self.fail_update(update, e),
            (Update::Change { reply, .. }, _) => Some(reply),
            (Update::Merge { reply, .. }, _) => reply,
            (Update::CountDown, _) => None,
        };
        // The files may have been read again meanwhile.
        self.put_in_force(Limits { file: self.limits.file.clone(), ..new.at(turn.now) }, reply, turn);
    }

    fn put_in_force(&mut self, new: Limits, reply: Option<Reply>, turn: &mut Turn<Self>) {
        new.errors().difference(&self.limits.errors()).for_each(|error| log_refusal(error));
        turn.run(Effect::ApplyLimits(new.differences(&self.limits), reply), NO_TIMEOUT, Message::Done);
        let before = self.published.current();
        self.published.publish(new.clone());
        let after = self.published.current();
        self.publish_full_prefixes(turn.now, |prefix| before.prefixes.get(prefix) == after.prefixes.get(prefix));
        self.limits = new;
    }

    fn fail_update(&mut self, update: Update, error: String) {
        match update {
            Update::Change { reply, .. } | Update::Merge { reply: Some(reply), .. } => _ = reply.send(Err(error)),
            Update::Merge { member, .. } => self.on_copy_failed(member, &error),
            Update::CountDown => tracing::warn!("cannot save the remaining time of a limit: {error}"),
        }
    }

    fn on_copy_failed(&mut self, member: u64, error: &str) {
        tracing::warn!("cannot copy the limits of another member yet: {error}");
        self.copied.remove(&member);
    }

    /// Takes the new refusals. Forgets old ones, and those of prefixes that `keep` rejects.
    fn publish_full_prefixes(&mut self, now: Instant, keep: impl Fn(&str) -> bool) {
        for Refusal { prefix, owner } in self.queues.refusals.take().records.drain(..) {
            self.refusals.insert(prefix, (now, owner.map_or_else(String::new, |owner| owner.name.clone())));
        }
        self.refusals.retain(|prefix, (time, _)| now - *time < REFUSAL_AGE_MAX && keep(prefix));
        let full = self.refusals.iter().map(|(prefix, (_, owner))| (prefix.clone(), owner.clone()));
        self.published.full_prefixes.store(Arc::new(full.collect()));
    }

    /// Saves the new authors, and begins the next search. The search then finds all changes in the file.
    fn save_authors(&mut self, turn: &mut Turn<Self>) {
        if self.authors.is_busy {
            return;
        }
        let (changes, search) = (self.queues.changes.take(), self.searches.pop_front());
        if !changes.records.is_empty() || search.is_some() {
            self.authors.is_busy = true;
            turn.run(Effect::SaveAuthors(changes, search), NO_TIMEOUT, Message::AuthorsSaved(disk_timeout()));
        }
    }

    fn write_audit(&mut self, turn: &mut Turn<Self>) {
        let Some(queue) = self.queues.audit_lines.as_ref().filter(|_| !self.audit.is_busy) else { return };
        let lines = queue.take();
        if !lines.records.is_empty() {
            self.audit.is_busy = true;
            turn.run(Effect::WriteAudit(lines), NO_TIMEOUT, Message::AuditWritten(disk_timeout()));
        }
    }
}

fn log_refusal(error: &str) {
    tracing::warn!("ignored a limit from a file or from another member: {error}");
}

fn disk_timeout() -> Result<(), String> {
    Err("the disk does not respond".to_owned())
}

impl Actor for Core {
    type Message = Message;
    type Control = Control;
    type Effect = Effect;

    fn on_start(&mut self, turn: &mut Turn<Self>) {
        turn.run(Effect::SampleOwners, TICK, Message::Done);
        turn.at_next_tick(TICK, Message::Tick);
    }

    fn on_message(&mut self, message: Message, turn: &mut Turn<Self>) {
        match message {
            Message::UpdateLimits(update) => self.queue_update(*update),
            Message::FileRead(file) => self.put_in_force(Limits { file, ..self.limits.clone() }, None, turn),
            Message::FindAuthors(search) => self.searches.push_back(search),
            Message::Tick => self.on_tick(turn),
            Message::LimitsFetched { member, result } => match result {
                Ok(document) => self.queue_update(Update::Merge { member, document: *document, reply: None }),
                Err(e) => self.on_copy_failed(member, &e),
            },
            Message::LimitsSaved(result) => self.on_limits_saved(result, turn),
            Message::AuthorsSaved(result) => {
                self.authors.is_busy = false;
                if let Some(e) = self.authors.first_error(result) {
                    tracing::warn!("cannot save who has changed keys, so `actdctl blame` will not know it: {e}");
                }
            }
            Message::AuditWritten(result) => {
                turn.after(AUDIT_PAUSE, Message::AuditPauseEnded);
                if let Some(e) = self.audit.first_error(result) {
                    tracing::error!("cannot write the audit log, so events are missing: {e}");
                }
            }
            Message::AuditPauseEnded => self.audit.is_busy = false,
            Message::Done => {}
        }
    }

    fn on_control(&mut self, Control::Stop(stopped_tx): Control, _: &mut Turn<Self>) -> Flow {
        // `Flow::Stop` would cancel the last writes. The actor ends with its thread.
        self.stopped_tx = Some(stopped_tx);
        Flow::Continue
    }

    fn on_turn_end(&mut self, turn: &mut Turn<Self>) {
        self.save_limits(turn);
        self.write_audit(turn);
        if !self.searches.is_empty() || self.stopped_tx.is_some() {
            self.save_authors(turn);
        }
        if self.saving.is_none() && !self.authors.is_busy && !self.audit.is_busy {
            self.stopped_tx = None;
        }
    }
}
