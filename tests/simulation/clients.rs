//! Runs the clients. Each one is an `async` function that the world polls at every tick. Its calls run in the process
//! of a member, and use the same operations as the handlers of gRPC.

use std::{
    cell::{RefCell, RefMut},
    future::poll_fn,
    rc::Rc,
    sync::{Arc, Mutex},
    task::{Context, Poll, Waker},
    time::{Duration, Instant},
};

use actd_server::node::{Caller, Node};
use bytes::Bytes;
use futures_util::{FutureExt, future::LocalBoxFuture};
use rand::{RngExt, SeedableRng, rngs::StdRng, seq::IndexedRandom};
use tokio::{io::DuplexStream, sync::oneshot};

use crate::{
    admin,
    checker::{Checker, Span},
    leases::Leases,
    locks,
    mix::{Focus, Mix},
    overloads,
    process::{self, ProcessId, lock},
    requests,
    system_calls::now,
    trace,
    users::User,
    watcher::{self, Watcher},
    world::{World, ms, secs},
};

/// Longer than the timeout of requests in the server.
pub const LONG_TIMEOUT: Duration = secs(9);
/// A lost leader serves its clients again within this time.
const RETURN_TIME: Duration = secs(4);

type Task = LocalBoxFuture<'static, ()>;
type Call = Box<dyn FnOnce(Arc<Node>) -> Task>;

/// What all clients share.
pub struct Clients {
    pub rng: StdRng,
    pub mix: Mix,
    pub checker: Checker,
    pub leases: Leases,
    /// By machine.
    pub members: Vec<Member>,
    pub watchers: Vec<Rc<RefCell<Watcher>>>,
    /// If true, clients complete their work and end.
    pub is_ending: bool,
    /// If true, the data of the cluster may have forked, which the model cannot follow.
    pub is_abandoned: bool,
    /// Until this time, some member may apply its entries late.
    pub slow_until: Duration,
    /// Whether a budget was ever set, so that members may refuse calls.
    pub had_budget: bool,
    pub socket_wait_max: Duration,
    pub answered_calls: u64,
    tasks: Vec<Task>,
    calls: Vec<(usize, Call)>,
}

/// What clients know about a machine.
#[derive(Clone, Default)]
pub struct Member {
    /// `None` while it serves no clients.
    pub process: Option<ProcessId>,
    pub is_learner: bool,
    pub client_port: Option<flume::Sender<DuplexStream>>,
    pub disturbed_until: Duration,
    /// Whether its disk has ever failed or been full.
    pub had_disk_fault: bool,
}

pub fn clients() -> RefMut<'static, Clients> {
    thread_local! {
        static CLIENTS: &'static RefCell<Clients> = Box::leak(Box::new(RefCell::new(Clients {
            rng: StdRng::seed_from_u64(0),
            mix: Mix::plain(Focus::Balanced),
            checker: Checker::default(),
            leases: Leases::default(),
            members: Vec::new(),
            watchers: Vec::new(),
            is_ending: false,
            is_abandoned: false,
            slow_until: Duration::ZERO,
            had_budget: false,
            socket_wait_max: Duration::ZERO,
            answered_calls: 0,
            tasks: Vec::new(),
            calls: Vec::new(),
        })));
    }
    CLIENTS.with(|clients| clients.borrow_mut())
}

impl Clients {
    pub fn start(&mut self, client: impl Future<Output = ()> + 'static) {
        self.tasks.push(client.boxed_local());
    }

    /// Returns whether only the watchers are left. They never end.
    pub fn have_ended(&self) -> bool {
        self.tasks.len() == self.watchers.len()
    }

    /// Prefers a voter that serves clients.
    pub fn choose_member(&mut self) -> usize {
        let is_usable =
            |machine: &usize| self.members[*machine].process.is_some() && !self.members[*machine].is_learner;
        let usable: Vec<usize> = (0..self.members.len()).filter(is_usable).collect();
        let any = self.rng.random_range(0..self.members.len());
        usable.choose(&mut self.rng).copied().filter(|_| self.is_ending || self.rng.random_bool(0.9)).unwrap_or(any)
    }

    /// Checks that a call may fail. It must not if only the leader was lost, unless the call went to the leader.
    pub fn check_failure<T>(&self, answer: &Answer<T>, describe: impl FnOnce() -> String) {
        // A member that starts again serves only when it has caught up, and so not while the next leader is lost.
        let Member { process, disturbed_until, .. } = self.members[answer.machine];
        let was_lost = process.is_none() || answer.began_at < disturbed_until + RETURN_TIME;
        assert!(
            self.mix.focus != Focus::Failover || was_lost,
            "a call at m{} that began at {:?} fails although only the leader was lost: {}",
            answer.machine,
            answer.began_at,
            describe()
        );
    }
}

pub fn chance(percent: u32) -> bool {
    clients().rng.random_ratio(percent, 100)
}

pub fn time_between(min: Duration, max: Duration) -> Duration {
    clients().rng.random_range(min..=max)
}

/// Returns a time after which a client gives up in the middle of a call.
pub fn short_timeout() -> Duration {
    time_between(Duration::ZERO, ms(if chance(50) { 20 } else { 200 }))
}

/// Returns a random timeout, sometimes a short one. It is long if calls must not fail.
pub fn timeout(min: Duration, max: Duration) -> Duration {
    let focus = clients().mix.focus;
    match focus {
        Focus::Failover => LONG_TIMEOUT,
        _ if chance(5) => short_timeout(),
        Focus::Overload if !is_ending() && chance(80) => time_between(min / 2, min),
        _ => time_between(min, max),
    }
}

pub fn choose_member() -> usize {
    clients().choose_member()
}

pub fn is_ending() -> bool {
    clients().is_ending
}

/// Waits at least until the next tick.
pub async fn sleep(time: Duration) {
    let end = now() + time;
    poll_fn(|_| if now() > end { Poll::Ready(()) } else { Poll::Pending }).await
}

/// The end of a call.
pub struct Answer<T> {
    /// `None` after a timeout of the client, and if the process has ended.
    pub value: Option<T>,
    pub machine: usize,
    pub began_at: Duration,
    /// The ids under which the member has proposed requests for this call.
    pub proposed: Vec<u64>,
    /// The highest index that any client had seen when the call began.
    pub completed_before: u64,
    /// The applied indexes that the member had during the call.
    pub applied: Span,
}

tokio::task_local! {
    static PROPOSED: Rc<RefCell<Vec<u64>>>;
}

/// Returns false if the proposal with this id does not belong to the call of a client.
pub fn add_to_call(id: u64) -> bool {
    PROPOSED.try_with(|ids| ids.borrow_mut().push(id)).is_ok()
}

/// Runs `work` in the process of a member. Cancels it after `timeout`, or when the future is dropped.
pub async fn call<T: 'static>(
    machine: usize,
    user: &User,
    timeout: Duration,
    work: impl AsyncFnOnce(&Node, &Caller) -> T + 'static,
) -> Answer<T> {
    let ((mut result_tx, mut result), proposed) = (oneshot::channel(), Rc::<RefCell<Vec<u64>>>::default());
    let (began_at, user, own_ids) = (now(), user.clone(), proposed.clone());
    let waited = overloads::socket_wait();
    let run = async move |node: Arc<Node>| {
        let mut caller = user.caller(&node);
        caller.set_waited(waited);
        caller.deadline = Some(Instant::now() + timeout);
        let first = node.local.view().load().applied_index;
        tokio::select! {
            biased;
            () = result_tx.closed() => {}
            value = PROPOSED.scope(own_ids, work(&node, &caller)) => {
                _ = result_tx.send((value, first..=node.local.view().load().applied_index));
            }
        }
    };
    let completed_before = clients().checker.last_completed;
    clients().calls.push((machine, Box::new(|node| run(node).boxed_local())));
    let ended = tokio::select! {
        biased;
        ended = &mut result => ended.ok(),
        () = sleep(timeout) => None,
    };
    clients().answered_calls += u64::from(ended.is_some());
    let (value, applied) = ended.unzip();
    trace::record("answer", (machine, began_at, &applied), &[]);
    Answer { value, machine, began_at, proposed: proposed.take(), completed_before, applied: applied.unwrap_or(0..=0) }
}

/// What a member tells the simulation.
pub enum Event {
    /// It is about to apply an entry.
    Entry {
        index: u64,
        term: u64,
        is_conf_change: bool,
        data: Bytes,
    },
    Proposal {
        id: u64,
        is_conf_change: bool,
        data: Bytes,
        is_from_client: bool,
    },
}

/// The checks run after the step, because the server would take their panics for its own.
static EVENTS: Mutex<Vec<Event>> = Mutex::new(Vec::new());

pub fn report(event: Event) {
    if process::current().is_some_and(|process| process.site == 0) {
        lock(&EVENTS).push(event);
    }
}

impl World {
    pub fn start_clients(&mut self) {
        let mut clients = clients();
        (0..self.mix.clients).for_each(|number| clients.start(requests::run_client(number)));
        (0..self.mix.lock_clients).for_each(|_| clients.start(locks::run_client()));
        if self.mix.focus == Focus::Overload {
            clients.start(overloads::vary_backlog());
        }
        if self.mix.has_admin {
            clients.start(admin::read_pages());
            clients.start(admin::use_v2_keys());
        }
        (0..self.mix.sessions).for_each(|_| clients.start(locks::run_session()));
        for _ in 0..self.mix.watchers {
            let watcher = Rc::new(RefCell::new(Watcher::new(&mut clients.rng, self.mix.keys)));
            clients.watchers.push(watcher.clone());
            clients.start(watcher::run_client(watcher));
        }
    }

    /// Must be called before the operator does something that can fork the data. Then only `history.rs` checks it.
    pub fn abandon_clients(&mut self) {
        let mut clients = clients();
        clients.is_abandoned = true;
        let remains = (std::mem::take(&mut clients.tasks), std::mem::take(&mut clients.watchers));
        drop((clients, remains));
    }

    pub fn poll_clients(&mut self) {
        clients().members.resize(self.machines.len(), Member::default());
        for (machine, member) in self.machines.iter().zip(&mut clients().members) {
            let node = machine.node().filter(|_| machine.id.site == 0);
            (member.process, member.disturbed_until) = (node.map(|_| machine.id), machine.disturbed_until);
            member.is_learner = node.is_some_and(|node| node.local.raft_status().read().is_learner);
            member.client_port = node.and(machine.process.as_ref()).and_then(|process| process.client_port());
            let disk_faults = lock(&machine.disk_faults);
            member.had_disk_fault |= disk_faults.free_bytes.is_some() || disk_faults.trap.is_some();
        }
        let mut tasks = std::mem::take(&mut clients().tasks);
        tasks.retain_mut(|task| task.poll_unpin(&mut Context::from_waker(Waker::noop())).is_pending());
        clients().tasks.splice(..0, tasks);
        let calls = std::mem::take(&mut clients().calls);
        for (machine, call) in calls {
            let own = &self.machines[machine];
            if let (Some(process), Some(node), 0) = (&own.process, own.node(), own.id.site) {
                process.spawn(call(node.clone()));
            }
        }
    }

    /// Checks what a member has done in its last step.
    pub fn check_step(&mut self, machine: usize) {
        let (events, own) = (std::mem::take(&mut *lock(&EVENTS)), &self.machines[machine]);
        if clients().is_abandoned || own.id.site != 0 {
            return;
        }
        for event in events {
            match event {
                Event::Entry { index, term, is_conf_change, data } => {
                    let Clients { checker, leases, .. } = &mut *clients();
                    if !is_conf_change {
                        leases.on_applied(machine, term, &data);
                    }
                    let learners_max = own.flags.get("max-learners").map_or(1, |text| text.parse().unwrap());
                    if let Some(logged) =
                        checker.check_entry(machine, (index, term), is_conf_change, data, learners_max)
                    {
                        leases.on_executed(&logged, term);
                    }
                }
                Event::Proposal { id, is_from_client: true, .. } => clients().leases.on_client_proposal(id),
                Event::Proposal { is_conf_change: true, data, .. } => self.check_proposed_change(machine, data),
                Event::Proposal { data, .. } => clients().leases.on_own_proposal(own, &data),
            }
        }
        if let Some((process, node)) = own.process.as_ref().zip(own.node()) {
            let Clients { checker, leases, .. } = &mut *clients();
            checker.check_member(own.id, node, process.has_store());
            leases.follow_leadership(own, node, checker);
        }
    }
}
