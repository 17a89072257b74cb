//! Drives the core by hand. The tests play its environment.

use std::{
    pin::pin,
    time::{Duration, Instant},
};

use actd_client::admin::limits::Kind as LimitKind;
use actd_kit::actor::{Actor, Gate, Turn, tuning::Setting, turn::Request};
use actd_store::{
    apply::{View, ViewCell},
    stored_limits::{Change as LimitChange, Table, Version},
};
use futures_util::FutureExt;

use super::{
    audit::Kind,
    budgets::FullPrefix,
    core::{AccountsCore, Effect},
    limits_in_force::{Limits, local::Local},
    *,
};

const NOW: Duration = Duration::from_secs(1_800_000_000);

struct Member {
    accounts: Arc<Accounts>,
    mailbox: Mailbox<Message, Control>,
    core: AccountsCore,
    view: ViewCell,
    now: Instant,
}

impl Member {
    fn new() -> Self {
        Self::with(Local::default(), Default::default())
    }

    /// Another member reports `other`: an applied index, and the version of its limits.
    fn with(local: Local, other: (u64, Version)) -> Self {
        let audit = Some((Filter::default(), Counter::noop()));
        let (accounts, mailbox, queues) = Accounts::new(Owners::default(), audit);
        let (view, limits) = (ViewCell::new(View::empty()), Limits { local, ..Limits::default() });
        let core =
            AccountsCore::new(queues, view.clone(), Box::new(move || vec![other]), accounts.budgets.clone(), limits);
        Self { accounts: Arc::new(accounts), mailbox, core, view, now: Instant::now() }
    }

    /// Applies the next log entry, or a snapshot, which makes this change of the limits.
    fn apply(&mut self, change: impl FnOnce(&mut Table, u64)) -> Vec<Effect> {
        let mut view = View::clone(&self.view.load());
        view.applied_index += 1;
        change(Arc::make_mut(&mut view.limits), view.applied_index);
        self.view.publish(view.into());
        self.turn([Message::ClusterLimits(None)])
    }

    fn set(&mut self, record: Record) -> Vec<Effect> {
        self.apply(|table, index| table.apply(&LimitChange::Set(vec![record]), index))
    }

    fn catch_up(&mut self) {
        self.turn([Message::ClusterLimits(Some(oneshot::channel().0))]);
    }

    /// Returns what it proposes at its next two ticks.
    fn proposals(&mut self) -> Vec<LimitChange> {
        let effects = self.turn([Message::Tick, Message::Proposed, Message::Tick, Message::Proposed]).into_iter();
        effects.filter_map(|effect| if let Effect::Propose(change) = effect { Some(change) } else { None }).collect()
    }

    /// Runs a turn with `messages` and the mailbox. Returns the effects for files and members.
    fn turn(&mut self, messages: impl IntoIterator<Item = Message>) -> Vec<Effect> {
        let mut turn = Turn { unix_time: NOW, ..Turn::new(self.now) };
        if let Some(control) = self.mailbox.try_recv_control() {
            self.core.on_control(control, &mut turn);
        }
        for message in messages.into_iter().chain(std::iter::from_fn(|| self.mailbox.try_recv())) {
            self.core.on_message(message, &mut turn);
        }
        self.core.on_turn_end(&mut turn);
        let effect = |request: Request<AccountsCore>| match request {
            Request::Effect {
                effect:
                    Effect::SampleOwners
                    | Effect::UpdatePrefixes
                    | Effect::LimitNewPeersAndUsers
                    | Effect::TidyMetrics
                    | Effect::RemoveExpiredTokens
                    | Effect::Read(_),
                ..
            }
            | Request::Wait(..) => None,
            Request::Effect { effect: Effect::ApplyLimits(_, reply), .. } => {
                let _ = reply.map(|reply| reply.send(Ok(())));
                None
            }
            Request::Effect { effect, .. } => Some(effect),
        };
        turn.requests.into_iter().filter_map(effect).collect()
    }

    fn owners_with_budgets(&self) -> Vec<String> {
        self.accounts.budgets.current().owners.0.keys().cloned().collect()
    }

    fn audit(&self) {
        self.accounts.audit(&Event::new(Kind::Write, "Put".to_owned()), None);
    }
}

fn weight(name: &str) -> Record {
    let setting = Setting::new(LimitKind::Owner, name, "weight");
    Record { setting, value: Some(1), trial_ms: None, by: String::new(), unix_micros: 0 }
}

/// A trial of one minute.
fn trial(name: &str, began: Duration) -> Record {
    Record { trial_ms: Some(60_000), unix_micros: began.as_micros() as u64, ..weight(name) }
}

fn change(record: Record) -> (Message, oneshot::Receiver<Result<(), String>>) {
    let (reply, answer) = oneshot::channel();
    (Message::ChangeOwnLimits(Login::default(), vec![record], reply), answer)
}

#[test]
fn trials_end_while_the_disk_hangs_and_whatever_the_clocks_say() {
    let mut member = Member::new();
    member.catch_up();
    member.turn([change(trial("own", NOW)).0]);
    member.set(trial("ahead", 2 * NOW));
    member.set(trial("behind", NOW / 2));
    for (seconds, owners) in [(59, 3), (1, 0)] {
        member.now += Duration::from_secs(seconds);
        let proposals = member.proposals();
        assert_eq!(member.owners_with_budgets().len(), owners);
        assert_eq!(matches!(&proposals[..], [LimitChange::EndTrials(ended), ..] if ended.len() == 2), owners == 0);
    }
    assert!(matches!(member.turn([Message::LimitsSaved(Ok(()))])[..], [Effect::SaveLimits(..)]), "the end is saved");
}

#[test]
fn a_replay_does_not_renew_a_trial() {
    let mut member = Member::new();
    member.set(trial("old", NOW - Duration::from_secs(60)));
    member.set(trial("ahead", 2 * NOW));
    assert_eq!(member.owners_with_budgets(), ["ahead"]);
    member.now += Duration::from_secs(60);
    let Some(Effect::SaveLimits(saved, _)) = member.turn([Message::Tick, Message::LimitsSaved(Ok(()))]).pop() else {
        panic!("the end is not saved");
    };
    let mut restarted = Member::with(*saved, Default::default());
    restarted.turn([Message::ClusterLimits(None), Message::Tick]);
    restarted.set(trial("ahead", 2 * NOW));
    assert!(restarted.owners_with_budgets().is_empty());
}

#[test]
fn a_change_takes_effect_at_once_and_is_answered_when_saved() {
    let mut member = Member::new();
    let [(first, mut first_answer), (second, mut second_answer)] = ["a", "b"].map(weight).map(change);
    assert!(matches!(member.turn([first])[..], [Effect::SaveLimits(..)]) && member.turn([second]).is_empty());
    assert!(member.owners_with_budgets() == ["a", "b"] && first_answer.try_recv().is_err());
    assert!(matches!(member.turn([Message::LimitsSaved(Err("full".to_owned()))])[..], [Effect::SaveLimits(..)]));
    assert!(first_answer.try_recv() == Ok(Err("full".to_owned())) && second_answer.try_recv().is_err());
    assert!(member.turn([Message::LimitsSaved(Ok(()))]).is_empty() && second_answer.try_recv() == Ok(Ok(())));
}

#[test]
fn a_hanging_disk_limits_the_waiting_changes() {
    let mut member = Member::new();
    let mut change = || {
        let (message, mut answer) = change(weight("a"));
        member.turn([message]);
        answer.try_recv().ok()
    };
    assert!((0..UPDATES_MAX).all(|_| change().is_none()));
    assert_eq!(change(), Some(Err(TOO_MANY_UPDATES.to_owned())));
}

#[test]
fn limits_are_repeated_for_a_member_that_has_applied_as_much_with_an_older_result() {
    let current = Version { index: 1, changes: 1 };
    for (other, repeats) in [((0, Version::default()), 0), ((1, current), 0), ((1, Version::default()), 1)] {
        let mut member = Member::with(Local::default(), other);
        member.catch_up();
        member.set(weight("a"));
        assert_eq!([(); 2].map(|()| member.proposals().len()), [0, repeats], "{other:?}");
    }
}

#[test]
fn limits_that_a_snapshot_lacks_stay_in_force_and_are_repeated() {
    let mut member = Member::new();
    member.catch_up();
    member.set(weight("a"));
    member.apply(|table, _| *table = Table::default());
    assert_eq!(member.owners_with_budgets(), ["a"]);
    assert!(matches!(&member.proposals()[..], [LimitChange::Repeat(table)] if table.records == [weight("a")]));
}

#[test]
fn a_prefix_is_full_for_a_minute_or_until_its_budget_changes() {
    let mut member = Member::new();
    member.accounts.add_refusal("/a/", Some(&Owner::new(1, "alice")));
    member.accounts.add_refusal("/b/", None);
    member.accounts.configure_limits(vec![(Setting::new(LimitKind::Prefix, "/b/", "keys"), "9".to_owned())]);
    member.turn([]);
    assert_eq!(
        member.accounts.budgets.full_prefixes(),
        [FullPrefix { prefix: "/a/".to_owned(), owner: "alice".to_owned() }]
    );
    member.now += Duration::from_secs(60);
    member.turn([Message::Tick]);
    assert!(member.accounts.budgets.full_prefixes().is_empty());
}

#[test]
fn a_search_waits_for_all_earlier_authors() {
    let mut member = Member::new();
    let accounts = member.accounts.clone();
    accounts.add_author(1, None, None);
    assert!(member.turn([]).is_empty(), "authors wait for the tick");
    assert!(matches!(member.turn([Message::Tick])[..], [Effect::SaveAuthors(_, None)]));
    accounts.add_author(2, None, None);
    let search = pin!(accounts.find_authors([1, 2].into(), Gate::new("authors", 1, 1).try_enter(1).unwrap()));
    assert!(search.now_or_never().is_none());
    assert!(member.turn([Message::Tick]).is_empty(), "the file is busy");
    let effects = member.turn([Message::AuthorsSaved(Ok(()))]);
    assert!(matches!(&effects[..], [Effect::SaveAuthors(changes, Some(_))] if changes.records[0].revision == 2));
}

#[test]
fn the_first_audit_line_is_written_at_once_and_later_ones_together() {
    let mut member = Member::new();
    let sizes = |effects: Vec<Effect>| -> Vec<usize> {
        effects
            .iter()
            .map(|effect| if let Effect::WriteAudit(lines) = effect { lines.records.len() } else { 0 })
            .collect()
    };
    member.audit();
    assert_eq!(sizes(member.turn([])), [1]);
    (0..3).for_each(|_| member.audit());
    assert!(member.turn([]).is_empty() && member.turn([Message::AuditWritten(Ok(()))]).is_empty());
    assert_eq!(sizes(member.turn([Message::AuditPauseEnded])), [3]);
}

#[test]
fn a_stop_waits_until_all_records_are_written() {
    let mut member = Member::new();
    member.accounts.add_author(1, None, None);
    member.turn([Message::Tick]);
    member.accounts.add_author(2, None, None);
    member.audit();
    let (stopped_tx, stopped_rx) = flume::bounded(0);
    member.accounts.actor.control(Control::Stop(stopped_tx));
    assert!(matches!(member.turn([])[..], [Effect::WriteAudit(_)]));
    assert!(matches!(member.turn([Message::AuthorsSaved(Ok(()))])[..], [Effect::SaveAuthors(..)]));
    member.turn([Message::AuthorsSaved(Ok(()))]);
    assert_eq!(stopped_rx.try_recv(), Err(flume::TryRecvError::Empty));
    member.turn([Message::AuditWritten(Ok(())), Message::AuditPauseEnded]);
    assert_eq!(stopped_rx.try_recv(), Err(flume::TryRecvError::Disconnected));
}

#[test]
fn records_count_towards_the_limit_until_they_are_written() {
    let (sender, receiver) = records::queue(2, |_: &()| 1);
    assert_eq!([(); 3].map(|()| sender.add(|| ())), [Added::First, Added::Further, Added::Dropped]);
    let batch = receiver.take();
    assert_eq!((batch.records.len(), sender.add(|| ())), (2, Added::Dropped));
    drop(batch);
    assert_eq!(sender.add(|| ()), Added::First);
}
