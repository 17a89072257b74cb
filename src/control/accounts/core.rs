//! The core of the actor `accounts`: decides what is saved, copied and published, and when.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    mem,
    sync::Arc,
    time::{Duration, Instant},
};

use actd_kit::actor::{
    self, Actor, Owner, Permit, Turn, placement::StopSignal, shell::Flow, tuning::Tuning, turn::NO_TIMEOUT,
};
use tokio::sync::oneshot;

use super::{
    TOO_MANY_UPDATES, UPDATES_MAX,
    audit::QueuedLine,
    authors::{Author, Change},
    budgets::{BudgetChange, Budgets, PublishedBudgets, Saved},
    records::{Batch, RecordReceiver},
};

/// New authors are saved at each tick. After a crash, those of this time are missing.
const TICK: Duration = Duration::from_secs(1);
/// The number of ticks between two checks whether other members have newer budgets.
const BUDGETS_TICKS: u32 = 2;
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
    UpdateBudgets(Update),
    FindAuthors(Search),
    Tick,
    BudgetsFetched {
        member: u64,
        result: Result<Budgets, String>,
    },
    BudgetsSaved(Result<(), String>),
    AuthorsSaved(Result<(), String>),
    AuditWritten(Result<(), String>),
    AuditPauseEnded,
    /// The end of an effect without a result.
    Done,
}

impl actor::Message for Message {
    const KINDS: &'static [&'static str] = &[
        "update_budgets",
        "find_authors",
        "tick",
        "budgets_fetched",
        "budgets_saved",
        "authors_saved",
        "audit_written",
        "audit_pause_ended",
        "done",
    ];

    fn kind(&self) -> usize {
        match self {
            Self::UpdateBudgets(_) => 0,
            Self::FindAuthors(_) => 1,
            Self::Tick => 2,
            Self::BudgetsFetched { .. } => 3,
            Self::BudgetsSaved(_) => 4,
            Self::AuthorsSaved(_) => 5,
            Self::AuditWritten(_) => 6,
            Self::AuditPauseEnded => 7,
            Self::Done => 8,
        }
    }
}

pub enum Control {
    /// Writes all records, and then drops the sender.
    Stop(StopSignal),
}

/// A reason to change the budgets.
pub enum Update {
    Change(BudgetChange, oneshot::Sender<Result<(), String>>),
    /// The configuration file was read again.
    Configure(Tuning),
    /// Takes over the later changes in the budgets of another member.
    Merge {
        member: u64,
        budgets: Budgets,
    },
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
    /// Asks a member for its budgets.
    FetchBudgets {
        member: u64,
        urls: Vec<String>,
    },
    /// Replaces the file. If this succeeds, passes the budgets to the owners.
    SaveBudgets(Saved),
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

/// A member, with the version of the budgets that it has reported last.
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
    /// The content of the file with the budgets.
    saved: Saved,
    /// The update that is being saved, and its result.
    saving: Option<(Update, Saved)>,
    updates: VecDeque<Update>,
    /// For each member, the version of its budgets that was merged last, or is on its way.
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
    /// Publishes the budgets of `saved`.
    pub fn new(queues: Queues, peers: PeersReader, published: Arc<PublishedBudgets>, saved: Saved) -> Self {
        published.current.store(saved.budgets.clone().into());
        Self {
            queues,
            peers,
            published,
            ticks: 0,
            saved,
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
        if self.ticks.is_multiple_of(BUDGETS_TICKS) {
            self.fetch_budgets(turn);
        }
        for (ticks, effect) in [(SAMPLE_TICKS, Effect::SampleOwners), (TOKENS_TICKS, Effect::RemoveExpiredTokens)] {
            if self.ticks.is_multiple_of(ticks) {
                turn.run(effect, ticks * TICK, Message::Done);
            }
        }
    }

    /// Asks the members that report other budgets.
    fn fetch_budgets(&mut self, turn: &mut Turn<Self>) {
        for Peer { id: member, urls, budgets_version: version } in (self.peers)() {
            if ![0, self.saved.budgets.version].contains(&version)
                && self.copied.insert(member, version) != Some(version)
            {
                let timeout = FETCH_TIMEOUT * (urls.len() as u32 + 1);
                let timed_out = Message::BudgetsFetched { member, result: Err("timeout".to_owned()) };
                turn.run(Effect::FetchBudgets { member, urls }, timeout, timed_out);
            }
        }
    }

    fn queue_update(&mut self, update: Update) {
        match self.updates.len() < UPDATES_MAX {
            true => self.updates.push_back(update),
            false => self.finish_update(update, Err(TOO_MANY_UPDATES.to_owned())),
        }
    }

    /// Begins to save the next update. Each one builds on the saved result of the previous one.
    fn save_budgets(&mut self, turn: &mut Turn<Self>) {
        while self.saving.is_none()
            && let Some(update) = self.updates.pop_front()
        {
            let new = match &update {
                Update::Change(change, _) => self.saved.changed(change.clone(), turn.unix_time),
                Update::Configure(tuning) => self.saved.configured(tuning, turn.unix_time),
                Update::Merge { budgets, .. } => self.saved.merged(budgets.clone()),
            };
            match new {
                Ok(Some(new)) => {
                    turn.run(Effect::SaveBudgets(new.clone()), NO_TIMEOUT, Message::BudgetsSaved(disk_timeout()));
                    self.saving = Some((update, new));
                }
                unchanged => self.finish_update(update, unchanged.map(drop)),
            }
        }
    }

    fn on_budgets_saved(&mut self, result: Result<(), String>, now: Instant) {
        let Some((update, new)) = self.saving.take() else { return };
        if result.is_ok() {
            self.published.current.store(new.budgets.clone().into());
            let old = self.saved.budgets.prefixes.clone();
            self.publish_full_prefixes(now, |prefix| new.budgets.prefixes.get(prefix) == old.get(prefix));
            self.saved = new;
        }
        self.finish_update(update, result);
    }

    fn finish_update(&mut self, update: Update, result: Result<(), String>) {
        match (update, result) {
            (Update::Change(_, reply), result) => _ = reply.send(result),
            (Update::Configure(_), Err(e)) => tracing::warn!("ignored the budgets in the configuration file: {e}"),
            (Update::Merge { member, .. }, Err(e)) => self.on_copy_failed(member, &e),
            (_, Ok(())) => {}
        }
    }

    fn on_copy_failed(&mut self, member: u64, error: &str) {
        tracing::warn!("cannot copy the budgets of another member yet: {error}");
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
            Message::UpdateBudgets(update) => self.queue_update(update),
            Message::FindAuthors(search) => self.searches.push_back(search),
            Message::Tick => self.on_tick(turn),
            Message::BudgetsFetched { member, result } => match result {
                Ok(budgets) => self.queue_update(Update::Merge { member, budgets }),
                Err(e) => self.on_copy_failed(member, &e),
            },
            Message::BudgetsSaved(result) => self.on_budgets_saved(result, turn.now),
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
        self.save_budgets(turn);
        self.write_audit(turn);
        if !self.searches.is_empty() || self.stopped_tx.is_some() {
            self.save_authors(turn);
        }
        if self.saving.is_none() && !self.authors.is_busy && !self.audit.is_busy {
            self.stopped_tx = None;
        }
    }
}
