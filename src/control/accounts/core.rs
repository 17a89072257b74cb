//! The core of the actor `accounts`: decides what is saved, proposed and published, and when.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    mem,
    sync::Arc,
    time::{Duration, Instant},
};

use actd_kit::actor::{
    self, Actor, Owner, Permit, Turn, placement::StopSignal, shell::Flow, tuning::Tuning, turn::NO_TIMEOUT,
};
use actd_store::{
    apply::{View, ViewCell},
    stored_limits::{self, END_OF_TRIAL, Record, Version},
};
use tokio::sync::oneshot;

use super::{
    TOO_MANY_UPDATES, UPDATES_MAX,
    audit::QueuedLine,
    authors::{Author, Change},
    budgets::{FullPrefix, PublishedBudgets},
    limits_in_force::{
        Difference, Limits,
        local::{Local, Login},
    },
    records::{Batch, RecordReceiver},
};

/// New authors are saved at each tick. A crash loses those since the last tick.
const TICK: Duration = Duration::from_secs(1);
/// The number of ticks between two checks whether other members have old limits.
const REPEAT_TICKS: u32 = 2;
/// The number of ticks between two saves of the remaining times of trials. If the clock is set back while the member is
/// down, a trial can last this much longer.
const TRIAL_TICKS: u32 = 10;
/// The number of ticks between two copies of the owners' counters.
const SAMPLE_TICKS: u32 = 5;
/// The number of ticks between two removals of expired tokens.
const TOKENS_TICKS: u32 = 10;
/// Pause after a write to the audit log. Meanwhile, lines collect for the next batch.
const AUDIT_PAUSE: Duration = Duration::from_millis(10);
/// A prefix is reported as full for this time after a write was refused.
const REFUSAL_AGE_MAX: Duration = Duration::from_secs(60);

pub enum Message {
    ChangeOwnLimits(Login, Vec<Record>, Reply),
    /// The view may have other limits. With a reply, it also means that this member has caught up.
    ClusterLimits(Option<Reply>),
    FindAuthors(Search),
    Tick,
    /// The result of [`Effect::Read`]: its number, and the view unless there was no quorum.
    Read(usize, Option<Arc<View>>),
    Proposed,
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
        "change_own_limits",
        "cluster_limits",
        "find_authors",
        "tick",
        "read",
        "proposed",
        "limits_saved",
        "authors_saved",
        "audit_written",
        "audit_pause_ended",
        "done",
        "file_read",
    ];

    fn kind(&self) -> usize {
        match self {
            Self::ChangeOwnLimits(..) => 0,
            Self::ClusterLimits(_) => 1,
            Self::FindAuthors(_) => 2,
            Self::Tick => 3,
            Self::Read(..) => 4,
            Self::Proposed => 5,
            Self::LimitsSaved(_) => 6,
            Self::AuthorsSaved(_) => 7,
            Self::AuditWritten(_) => 8,
            Self::AuditPauseEnded => 9,
            Self::Done => 10,
            Self::FileRead(_) => 11,
        }
    }
}

pub enum Control {
    /// Writes all records, and then drops the sender.
    Stop(StopSignal),
}

pub type Reply = oneshot::Sender<Result<(), String>>;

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
    Propose(stored_limits::Change),
    /// A linearizable read, to check the authors of this number of changes.
    Read(usize),
    /// Replaces the file. The time is that to which the remaining times refer.
    SaveLimits(Box<Local>, Duration),
    /// Passes the published limits to the actors, gates and owners, and reports the differences. Then answers.
    ApplyLimits(Vec<Difference>, Option<Reply>),
    /// Appends the changes to the file. Then answers the search, if there is one.
    SaveAuthors(Batch<Change>, Option<Search>),
    WriteAudit(Batch<QueuedLine>),
    SampleOwners,
    /// Sorts the samples of the metrics' histograms into buckets. The exporter keeps each sample in memory until then.
    TidyMetrics,
    /// Calls [`Prefixes::update`](crate::accounts::prefixes::Prefixes::update).
    UpdatePrefixes,
    /// Applies the limits of `peer-NAME` again if the members have changed. A new member gets its name only at its
    /// first start. Also exempts new users with the role root from the budget for all owners.
    LimitNewPeersAndUsers,
    RemoveExpiredTokens,
}

/// The records of requests.
pub struct Queues {
    pub(super) changes: RecordReceiver<Change>,
    pub(super) refusals: RecordReceiver<Refusal>,
    pub(super) audit_lines: Option<RecordReceiver<QueuedLine>>,
}

/// Returns for each member an applied index, and the version of the limits in its store at that index.
pub type PeersReader = Box<dyn Fn() -> Vec<(u64, Version)> + Send>;

pub struct AccountsCore {
    queues: Queues,
    view: ViewCell,
    peers: PeersReader,
    published: Arc<PublishedBudgets>,
    ticks: u32,
    /// As published.
    limits: Limits,
    /// Before this member has caught up, changes of the cluster's limits may be old ones.
    has_caught_up: bool,
    last_check: RowCheck,
    is_proposing: bool,
    is_reading: bool,
    /// The callers that wait for the next save of the limits, if one is needed, and for the current one.
    unsaved: Option<Vec<Reply>>,
    saving: Option<Vec<Reply>>,
    /// By prefix.
    refusals: BTreeMap<String, LastRefusal>,
    searches: VecDeque<Search>,
    authors: FileState,
    audit: FileState,
    stopped_tx: Option<StopSignal>,
}

/// The state of this member's store at a check for old rows of limits.
#[derive(Default)]
struct RowCheck {
    applied_index: u64,
    version: Version,
}

struct LastRefusal {
    time: Instant,
    owner: String,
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

impl AccountsCore {
    /// Publishes `limits`. The caller must apply them.
    pub fn new(
        queues: Queues,
        view: ViewCell,
        peers: PeersReader,
        published: Arc<PublishedBudgets>,
        limits: Limits,
    ) -> Self {
        limits.errors().iter().for_each(|error| log_refusal(error));
        published.publish(limits.clone());
        Self {
            queues,
            view,
            peers,
            published,
            ticks: 0,
            limits,
            has_caught_up: false,
            last_check: RowCheck::default(),
            is_proposing: false,
            is_reading: false,
            unsaved: None,
            saving: None,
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
        if self.ticks.is_multiple_of(REPEAT_TICKS) {
            self.repeat_limits(turn);
        }
        self.check_authors(turn);
        for (ticks, effect) in [
            (1, Effect::UpdatePrefixes),
            (1, Effect::LimitNewPeersAndUsers),
            (SAMPLE_TICKS, Effect::SampleOwners),
            (SAMPLE_TICKS, Effect::TidyMetrics),
            (TOKENS_TICKS, Effect::RemoveExpiredTokens),
        ] {
            if self.ticks.is_multiple_of(ticks) {
                turn.run(effect, ticks * TICK, Message::Done);
            }
        }
    }

    /// Ends the trials whose time is over. This waits neither for the disk nor for the log, because a trial may be what
    /// slows them down.
    fn count_down_trials(&mut self, turn: &mut Turn<Self>) {
        if self.limits.local.running_trials() > 0 {
            self.update_limits(END_OF_TRIAL, None, turn, |_| {});
            if self.ticks.is_multiple_of(TRIAL_TICKS) {
                self.unsaved.get_or_insert_default();
            }
        }
        let Limits { cluster, local, .. } = &self.limits;
        let ended = cluster.records.iter().filter(|record| local.remaining_ms(record) == Some(0));
        let ended: Vec<u64> = ended.map(|trial| trial.unix_micros).collect();
        if !ended.is_empty() {
            self.propose(stored_limits::Change::EndTrials(ended), turn);
        }
    }

    /// Proposes the limits again if the store of this member has lost them, or if another member has applied the same
    /// entries with an older result.
    fn repeat_limits(&mut self, turn: &mut Turn<Self>) {
        let view = self.view.load();
        let current = RowCheck { applied_index: view.applied_index, version: view.limits.version };
        let earlier = mem::replace(&mut self.last_check, current);
        let is_old = |(index, version): (u64, Version)| index >= earlier.applied_index && version < earlier.version;
        let is_own_row_old = view.limits.version < self.limits.cluster.version;
        let has_peer_with_old_row = || earlier.version.index > 0 && (self.peers)().into_iter().any(is_old);
        if is_own_row_old || has_peer_with_old_row() {
            self.propose(stored_limits::Change::Repeat(stored_limits::Table::clone(&self.limits.cluster)), turn);
        }
    }

    /// A failed proposal is repeated at a later tick.
    fn propose(&mut self, change: stored_limits::Change, turn: &mut Turn<Self>) {
        if self.has_caught_up && !mem::replace(&mut self.is_proposing, true) {
            turn.run(Effect::Propose(change), NO_TIMEOUT, Message::Proposed);
        }
    }

    fn use_cluster_limits(&mut self, reply: Option<Reply>, turn: &mut Turn<Self>) {
        let table = self.view.load().limits.clone();
        turn.when(self.view.clone().until_limits_differ(table.version), Message::ClusterLimits(None));
        // Until this member has caught up, a trial that is new to it may have begun long ago.
        let unix_time = (!self.has_caught_up).then_some(turn.unix_time);
        let confirms_catch_up = reply.is_some();
        self.update_limits(&table.changed_by, reply, turn, |limits| {
            if table.version > limits.cluster.version {
                limits.local.begin_trials(&table.records, unix_time);
                limits.cluster = table.clone();
            }
        });
        self.has_caught_up |= confirms_catch_up;
    }

    fn change_own_limits(&mut self, login: Login, records: Vec<Record>, reply: Reply, turn: &mut Turn<Self>) {
        let waiting_for_quorum = self.limits.local.unchecked.len();
        let waiting_for_disk = self.unsaved.as_ref().map_or(0, Vec::len);
        if waiting_for_quorum.max(waiting_for_disk) >= UPDATES_MAX {
            return drop(reply.send(Err(TOO_MANY_UPDATES.to_owned())));
        }
        let author = records.first().map(|record| record.by.clone()).unwrap_or_default();
        self.update_limits(&author, None, turn, |limits| {
            limits.local.begin_trials(&records, None);
            limits.local.unchecked.push((login, records));
        });
        self.unsaved.get_or_insert_default().push(reply);
        self.check_authors(turn);
    }

    fn check_authors(&mut self, turn: &mut Turn<Self>) {
        let count = self.limits.local.unchecked.len();
        if count > 0 && !mem::replace(&mut self.is_reading, true) {
            turn.run(Effect::Read(count), NO_TIMEOUT, Message::Read(count, None));
        }
    }

    fn on_read(&mut self, count: usize, view: &View, turn: &mut Turn<Self>) {
        self.update_limits("the check of its author", None, turn, |limits| {
            for Login { user, .. } in limits.local.check_authors(count, &view.auth) {
                tracing::warn!(user, "reverted a limit change: the user's token is no longer valid");
            }
        });
        self.unsaved.get_or_insert_default();
        self.check_authors(turn);
    }

    /// Counts the trials down, makes a change, and puts the result in force.
    fn update_limits(
        &mut self,
        cause: &str,
        reply: Option<Reply>,
        turn: &mut Turn<Self>,
        change: impl FnOnce(&mut Limits),
    ) {
        let later = self.limits.at(turn.now);
        let mut new = later.clone();
        change(&mut new);
        if self.has_caught_up {
            new.local.forget_trials(&new.cluster);
        }
        let has_ended = later.local.running_trials() < self.limits.local.running_trials();
        if has_ended || new.local != later.local {
            self.unsaved.get_or_insert_default();
        }
        let is_new_cluster = new.cluster.version != later.cluster.version;
        let old = mem::replace(&mut self.limits, new.clone());
        let is_unchanged = !has_ended && !is_new_cluster && new.local == later.local && new.file == old.file;
        if is_unchanged {
            // Answer through an effect, so that the answer cannot overtake the effect of an earlier change.
            return reply.into_iter().for_each(|reply| apply_limits(Vec::new(), Some(reply), turn));
        }
        new.errors().difference(&old.errors()).for_each(|error| log_refusal(error));
        let mut differences = later.differences(&old, END_OF_TRIAL);
        // After a start, old changes are applied again. Do not report them as new.
        if self.has_caught_up || !is_new_cluster {
            differences.extend(new.differences(&later, cause));
        }
        apply_limits(differences, reply, turn);
        let before = self.published.current();
        self.published.publish(new);
        let after = self.published.current();
        self.publish_full_prefixes(turn.now, |prefix| before.prefixes.get(prefix) == after.prefixes.get(prefix));
    }

    fn save_limits(&mut self, turn: &mut Turn<Self>) {
        if self.saving.is_none() && self.unsaved.is_some() {
            self.saving = self.unsaved.take();
            let effect = Effect::SaveLimits(self.limits.at(turn.now).local.into(), turn.unix_time);
            turn.run(effect, NO_TIMEOUT, Message::LimitsSaved(disk_timeout()));
        }
    }

    fn on_limits_saved(&mut self, result: Result<(), String>) {
        if let Err(e) = &result {
            tracing::warn!("{e}");
        }
        self.saving.take().into_iter().flatten().for_each(|reply| _ = reply.send(result.clone()));
    }

    /// Takes the new refusals. Forgets old ones, and those of prefixes that `keep` rejects.
    fn publish_full_prefixes(&mut self, now: Instant, keep: impl Fn(&str) -> bool) {
        for Refusal { prefix, owner } in self.queues.refusals.take().records.drain(..) {
            let owner = owner.map_or_else(String::new, |owner| owner.name.clone());
            self.refusals.insert(prefix, LastRefusal { time: now, owner });
        }
        self.refusals.retain(|prefix, last| now - last.time < REFUSAL_AGE_MAX && keep(prefix));
        let full =
            self.refusals.iter().map(|(prefix, last)| FullPrefix { prefix: prefix.clone(), owner: last.owner.clone() });
        self.published.full_prefixes.store(Arc::new(full.collect()));
    }

    /// Saves the new authors, and begins the next search. The search then finds all changes in the file.
    fn save_authors(&mut self, turn: &mut Turn<Self>) {
        if self.authors.is_busy {
            return;
        }
        let changes = self.queues.changes.take();
        let search = self.searches.pop_front();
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

fn apply_limits(differences: Vec<Difference>, reply: Option<Reply>, turn: &mut Turn<AccountsCore>) {
    turn.run(Effect::ApplyLimits(differences, reply), NO_TIMEOUT, Message::Done);
}

fn log_refusal(error: &str) {
    tracing::warn!("ignored a limit: {error}");
}

fn disk_timeout() -> Result<(), String> {
    Err("the disk is not responding".to_owned())
}

impl Actor for AccountsCore {
    type Message = Message;
    type Control = Control;
    type Effect = Effect;

    fn on_start(&mut self, turn: &mut Turn<Self>) {
        turn.run(Effect::SampleOwners, TICK, Message::Done);
        turn.at_next_tick(TICK, Message::Tick);
        self.use_cluster_limits(None, turn);
    }

    fn on_message(&mut self, message: Message, turn: &mut Turn<Self>) {
        match message {
            Message::ChangeOwnLimits(login, records, reply) => self.change_own_limits(login, records, reply, turn),
            Message::ClusterLimits(reply) => self.use_cluster_limits(reply, turn),
            Message::FileRead(file) => self.update_limits("the limits file", None, turn, |limits| limits.file = file),
            Message::FindAuthors(search) => self.searches.push_back(search),
            Message::Tick => self.on_tick(turn),
            Message::Read(count, view) => {
                self.is_reading = false;
                view.inspect(|view| self.on_read(count, view, turn));
            }
            Message::Proposed => self.is_proposing = false,
            Message::LimitsSaved(result) => self.on_limits_saved(result),
            Message::AuthorsSaved(result) => {
                self.authors.is_busy = false;
                if let Some(e) = self.authors.first_error(result) {
                    tracing::warn!("cannot record who changed keys, so `actdctl blame` will not show it: {e}");
                }
            }
            Message::AuditWritten(result) => {
                turn.after(AUDIT_PAUSE, Message::AuditPauseEnded);
                if let Some(e) = self.audit.first_error(result) {
                    tracing::error!("cannot write the audit log, so events will be missing: {e}");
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
        let is_all_written = self.saving.is_none() && !self.authors.is_busy && !self.audit.is_busy;
        if is_all_written {
            self.stopped_tx = None;
        }
    }
}
