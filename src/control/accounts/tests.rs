//! Drives the core by hand. The tests play its environment.

use std::{
    pin::pin,
    time::{Duration, Instant},
};

use actd_client::admin::limits::Kind as LimitKind;
use actd_kit::actor::{Actor, Gate, Turn, tuning::Setting, turn::Request};
use futures_util::FutureExt;

use super::{
    audit::Kind,
    core::{Core, Effect, Peer},
    limits::Limits,
    *,
};

struct Member {
    accounts: Arc<Accounts>,
    inbox: Inbox<Message, Control>,
    core: Core,
    now: Instant,
}

impl Member {
    /// The member 2 reports budgets with this version.
    fn new(other_version: u64) -> Self {
        let audit = Some((Filter::default(), Counter::noop()));
        let (accounts, inbox, queues) = Accounts::new(Owners::default(), Arc::default(), audit);
        let peers = move || vec![Peer { id: 2, urls: Vec::new(), budgets_version: other_version }];
        let core = Core::new(queues, Box::new(peers), accounts.budgets.clone(), Limits::default());
        Self { accounts: Arc::new(accounts), inbox, core, now: Instant::now() }
    }

    /// Runs a turn with `messages` and the inbox. Returns the effects for files and members.
    fn turn(&mut self, messages: impl IntoIterator<Item = Message>) -> Vec<Effect> {
        let mut turn = Turn::new(self.now);
        if let Some(control) = self.inbox.try_recv_control() {
            self.core.on_control(control, &mut turn);
        }
        for message in messages.into_iter().chain(std::iter::from_fn(|| self.inbox.try_recv())) {
            self.core.on_message(message, &mut turn);
        }
        self.core.on_turn_end(&mut turn);
        let effect = |request: Request<Core>| match request {
            Request::Effect { effect: Effect::SampleOwners | Effect::RemoveExpiredTokens, .. } | Request::Wait(..) => {
                None
            }
            Request::Effect { effect: Effect::ApplyLimits(_, reply), .. } => {
                let _ = reply.map(|reply| reply.send(Ok(())));
                None
            }
            Request::Effect { effect, .. } => Some(effect),
        };
        turn.requests.into_iter().filter_map(effect).collect()
    }

    fn owners_with_budgets(&self) -> Vec<String> {
        self.accounts.budgets.current().owners.keys().cloned().collect()
    }

    fn audit(&self) {
        self.accounts.audit(&Event::new(Kind::Write, "Put".to_owned()), None);
    }
}

fn weight(name: &str, weight: u32) -> LimitChange {
    let values = [("weight".to_owned(), weight.into())].into();
    LimitChange { kind: LimitKind::Owner, name: name.to_owned(), values, ..LimitChange::default() }
}

fn change(change: LimitChange) -> (Message, oneshot::Receiver<Result<(), String>>) {
    let (reply, answer) = oneshot::channel();
    (Message::UpdateLimits(Box::new(Update::Change { change, author: String::new(), reply })), answer)
}

#[test]
fn a_trial_ends_while_the_disk_hangs() {
    let mut member = Member::new(0);
    let mut trial = weight("a", 1);
    trial.duration = Some("1m".to_owned());
    member.turn([change(trial).0]);
    member.turn([Message::LimitsSaved(Ok(())), change(weight("b", 1)).0]);
    for (seconds, owners) in [(59, 1), (1, 0)] {
        member.now += Duration::from_secs(seconds);
        member.turn([Message::Tick]);
        assert_eq!(member.owners_with_budgets().len(), owners);
    }
    assert!(matches!(member.turn([Message::LimitsSaved(Ok(()))])[..], [Effect::SaveLimits(_)]), "the end is saved");
    assert_eq!(member.owners_with_budgets(), ["b"]);
}

#[test]
fn budgets_are_published_and_answered_only_when_saved() {
    let mut member = Member::new(0);
    let accounts = member.accounts.clone();
    let mut calls = [("a", 1), ("b", 0), ("c", 3)]
        .map(|(name, n)| Box::pin(accounts.change_limits(weight(name, n), String::new())));
    assert!(calls.iter_mut().all(|call| call.now_or_never().is_none()));
    assert!(matches!(member.turn([])[..], [Effect::SaveLimits(_)]));
    assert!(member.turn([]).is_empty() && member.owners_with_budgets().is_empty());
    assert!(matches!(member.turn([Message::LimitsSaved(Err("full".to_owned()))])[..], [Effect::SaveLimits(_)]));
    assert!(member.owners_with_budgets().is_empty() && (&mut calls[2]).now_or_never().is_none());
    assert!(member.turn([Message::LimitsSaved(Ok(()))]).is_empty());
    assert_eq!(member.owners_with_budgets(), ["c"]);
    let invalid = "owner b: weight must be between 1 and 10000, not 0";
    assert_eq!(
        calls.map(|call| call.now_or_never().unwrap()),
        [Err("full".to_owned()), Err(invalid.to_owned()), Ok(())]
    );
}

#[test]
fn a_hanging_disk_limits_the_waiting_changes() {
    let mut member = Member::new(0);
    let mut change = || {
        let (message, mut answer) = change(weight("a", 1));
        member.turn([message]);
        answer.try_recv().ok()
    };
    assert!((0..=UPDATES_MAX).all(|_| change().is_none()));
    assert_eq!(change(), Some(Err(TOO_MANY_UPDATES.to_owned())));
}

#[test]
fn other_budgets_are_fetched_until_they_are_saved() {
    let budgets = Limits::default().changed(&weight("a", 1), "", Duration::ZERO).unwrap().stored;
    // The versions stay different, as if this member knew more changes.
    let mut member = Member::new(budgets.version() + 1);
    let fetches = |member: &mut Member| member.turn([Message::Tick, Message::Tick]).len();
    let fetched = |result| [Message::LimitsFetched { member: 2, result }];
    assert_eq!([fetches(&mut member), fetches(&mut member)], [1, 0]);
    member.turn(fetched(Err("timeout".to_owned())));
    for result in [Err("full".to_owned()), Ok(())] {
        assert_eq!(fetches(&mut member), 1);
        assert!(matches!(member.turn(fetched(Ok(budgets.document().into())))[..], [Effect::SaveLimits(_)]));
        member.turn([Message::LimitsSaved(result)]);
    }
    assert_eq!((fetches(&mut member), member.owners_with_budgets()), (0, vec!["a".to_owned()]));
    assert_eq!(fetches(&mut Member::new(0)), 0);
}

#[test]
fn a_prefix_is_full_for_a_minute_or_until_its_budget_changes() {
    let mut member = Member::new(0);
    member.accounts.add_refusal("/a/", Some(&Owner::new(1, "alice")));
    member.accounts.add_refusal("/b/", None);
    member.accounts.configure_limits(vec![(Setting::new(LimitKind::Prefix, "/b/", "keys"), "9".to_owned())]);
    member.turn([]);
    assert_eq!(member.accounts.budgets.full_prefixes(), [("/a/".to_owned(), "alice".to_owned())]);
    member.now += Duration::from_secs(60);
    member.turn([Message::Tick]);
    assert!(member.accounts.budgets.full_prefixes().is_empty());
}

#[test]
fn a_search_waits_for_all_earlier_authors() {
    let mut member = Member::new(0);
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
    let mut member = Member::new(0);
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
    let mut member = Member::new(0);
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
