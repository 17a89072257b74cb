//! A simulated process: a whole server with a runtime of its own. Only one process, or one of its threads, runs at a time.

use std::{
    cell::{Cell, OnceCell, RefCell},
    future::poll_fn,
    io,
    panic::resume_unwind,
    rc::Rc,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicI32, AtomicU64, Ordering::Relaxed},
    },
    task::{Poll, Wake, Waker},
    thread,
    time::Duration,
};

use actd_config::Config;
use actd_kit::sim::{self, Bug};
use actd_server::{
    lifecycle::{self, End},
    node::Node,
};
use actix_rt::{System, SystemRunner};
use futures_util::{FutureExt, future::BoxFuture, task::AtomicWaker};
use object_store::ObjectStore;
use tokio::sync::Notify;

use crate::{
    bucket,
    network::{self, network},
    system_calls::{now, set_clock_error},
};

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ProcessId {
    pub site: usize,
    pub machine: usize,
    /// Counts the starts on this machine.
    pub number: usize,
}

/// How a process has ended.
#[derive(Clone, Debug, PartialEq)]
pub enum Exit {
    Stopped,
    Member(End),
    /// It has refused to start or to go on, and has said why.
    Failed,
    Panicked,
}

/// What the server's code reaches through [`sim::Machine`].
#[derive(Default)]
struct Shared {
    id: ProcessId,
    exit_code: AtomicI32,
    new_threads: Mutex<Vec<Box<dyn FnOnce() + Send>>>,
}

static CURRENT: Mutex<Option<Arc<Shared>>> = Mutex::new(None);

pub fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Returns the process that runs now. `None` while the operator acts.
pub fn current() -> Option<ProcessId> {
    lock(&CURRENT).as_ref().map(|shared| shared.id)
}

/// Returns whether the process that runs now has ended, and only its remains are being dropped.
pub fn has_ended() -> bool {
    lock(&CURRENT).as_ref().is_some_and(|shared| shared.exit_code.load(Relaxed) != 0)
}

pub struct CurrentMachine;

impl sim::Machine for CurrentMachine {
    fn start_thread(&self, job: Box<dyn FnOnce() + Send>) {
        // The storage engine frees memory from its own threads, also while no process runs.
        let current = lock(&CURRENT).clone();
        if let Some(shared) = current {
            lock(&shared.new_threads).push(job);
        }
    }

    fn park_thread(&self) {
        let is_resumed = OWN_THREAD.with(|own| own.get().expect("only jobs block").park());
        if !is_resumed {
            resume_unwind(Box::new("the process has ended"));
        }
    }

    fn thread_waker(&self) -> Waker {
        OWN_THREAD.with(|own| own.get().expect("only jobs block").alarm.clone().into())
    }

    fn sleep(&self, duration: Duration) {
        let Some(alarm) = OWN_THREAD.with(|own| Some(own.get()?.alarm.clone())) else { return };
        let end = now() + duration;
        while now() < end {
            alarm.0.store(end.as_millis() as u64, Relaxed);
            self.park_thread();
        }
    }

    fn exit(&self, code: i32) {
        let shared = lock(&CURRENT).clone().expect("a process runs");
        let _ = shared.exit_code.compare_exchange(0, code, Relaxed, Relaxed);
        let backlogs = network().disconnect(shared.id);
        drop(backlogs);
    }

    fn listen(&self, host_port: &str) -> flume::Receiver<Box<dyn sim::Connection>> {
        network().listen(current().expect("a process runs"), host_port)
    }

    fn connect(&self, host_port: &str) -> BoxFuture<'static, io::Result<Box<dyn sim::Connection>>> {
        match has_ended() {
            true => std::future::pending().boxed(),
            false => network::connect(current().expect("a process runs"), crate::pods::resolve(host_port)).boxed(),
        }
    }

    fn stateful_set_size(&self) -> BoxFuture<'static, Option<u64>> {
        let size = *lock(&crate::pods::SIZE);
        // The answer is old when it arrives.
        let delay = Duration::from_millis(if size.is_some() { 300 } else { 10_000 });
        tokio::time::sleep(delay).map(move |()| size).boxed()
    }

    fn bucket(&self) -> Arc<dyn ObjectStore> {
        Arc::new(bucket::Access(current()))
    }
}

/// The time in milliseconds at which a thread goes on.
#[derive(Default)]
struct Alarm(AtomicU64);

impl Wake for Alarm {
    fn wake(self: Arc<Self>) {
        self.0.store(0, Relaxed);
    }
}

/// One side of the handover between the scheduler and a thread.
struct Handover {
    alarm: Arc<Alarm>,
    to_other: flume::Sender<()>,
    from_other: flume::Receiver<()>,
}

impl Handover {
    /// Lets the other side run, and waits. Returns false if it has ended.
    fn park(&self) -> bool {
        self.to_other.send(()).is_ok() && self.from_other.recv().is_ok()
    }
}

thread_local! {
    static OWN_THREAD: OnceCell<Handover> = const { OnceCell::new() };
}

struct Thread(Handover, thread::JoinHandle<()>);

impl Thread {
    fn new(job: Box<dyn FnOnce() + Send>, bug: Option<Bug>) -> Self {
        let ((resume, resumed), (park, parked), alarm) =
            (flume::bounded(1), flume::bounded(1), Arc::<Alarm>::default());
        let own = Handover { alarm: alarm.clone(), to_other: park, from_other: resumed };
        let run = move || {
            sim::start_run(bug);
            if OWN_THREAD.with(|cell| cell.get_or_init(|| own).from_other.recv().is_ok()) {
                job();
            }
        };
        Self(Handover { alarm, to_other: resume, from_other: parked }, thread::spawn(run))
    }
}

/// Tells when a runtime has nothing more to do.
#[derive(Default)]
struct Idle {
    count: AtomicU64,
    waker: AtomicWaker,
}

/// What the task that runs the member and the scheduler tell each other.
#[derive(Default)]
struct Life {
    node: OnceCell<Arc<Node>>,
    stop: Notify,
    is_stopping: Cell<bool>,
    exit: RefCell<Option<Exit>>,
}

pub struct Process {
    shared: Arc<Shared>,
    runner: SystemRunner,
    system: System,
    idle: Arc<Idle>,
    threads: Vec<Thread>,
    life: Rc<Life>,
    bug: Option<Bug>,
}

impl Process {
    pub fn start(id: ProcessId, config: Config, bug: Option<Bug>) -> Self {
        let (idle, life) = (Arc::<Idle>::default(), Rc::<Life>::default());
        let runner = System::with_tokio_rt(|| {
            let idle = idle.clone();
            let on_park = move || {
                idle.count.fetch_add(1, Relaxed);
                idle.waker.wake();
            };
            tokio::runtime::Builder::new_current_thread().enable_time().on_thread_park(on_park).build().unwrap()
        });
        let own = life.clone();
        runner.runtime().spawn(async move {
            let exit = run_member(&config, &own).await.unwrap_or_else(|e| {
                tracing::error!("the process ends: {e:#}");
                Exit::Failed
            });
            own.exit.replace(Some(exit));
        });
        let shared = Arc::new(Shared { id, ..Shared::default() });
        Self { shared, runner, system: System::current(), idle, threads: Vec::new(), life, bug }
    }

    /// Returns `None` until the member serves clients.
    pub fn node(&self) -> Option<&Arc<Node>> {
        self.life.node.get()
    }

    /// The task begins at the next step.
    pub fn spawn(&self, task: impl Future + 'static) -> tokio::task::AbortHandle {
        self.runner.runtime().spawn(task.map(drop)).abort_handle()
    }

    /// Like the signal `SIGTERM`.
    pub fn stop(&self) {
        self.life.is_stopping.set(true);
        self.life.stop.notify_one();
    }

    pub fn is_stopping(&self) -> bool {
        self.life.is_stopping.get()
    }

    /// Runs until everything waits. Returns how the process has ended, if it has.
    pub fn step(&mut self, clock_error: i64) -> Option<Exit> {
        *lock(&CURRENT) = Some(self.shared.clone());
        set_clock_error(clock_error);
        System::set_current(self.system.clone());
        // Timers fire when the runtime first runs out of work.
        self.run_until_idle(2);
        while self.run_threads() {
            self.run_until_idle(1);
        }
        set_clock_error(0);
        *lock(&CURRENT) = None;
        match self.shared.exit_code.load(Relaxed) {
            0 => self.life.exit.take(),
            1 => Some(Exit::Failed),
            _ => Some(Exit::Panicked),
        }
    }

    fn run_until_idle(&self, times: u64) {
        let goal = self.idle.count.load(Relaxed) + times;
        self.runner.block_on(poll_fn(|cx| {
            self.idle.waker.register(cx.waker());
            if self.idle.count.load(Relaxed) >= goal { Poll::Ready(()) } else { Poll::Pending }
        }));
    }

    /// Returns false if no thread was due.
    fn run_threads(&mut self) -> bool {
        let jobs = std::mem::take(&mut *lock(&self.shared.new_threads));
        self.threads.extend(jobs.into_iter().map(|job| Thread::new(job, self.bug)));
        let mut has_run = false;
        self.threads.retain(|Thread(handover, _)| {
            if handover.alarm.0.load(Relaxed) > now().as_millis() as u64 {
                return true;
            }
            handover.alarm.0.store(u64::MAX, Relaxed);
            has_run = true;
            handover.park()
        });
        has_run
    }

    /// Like the signal `SIGKILL`, except that destructors run.
    pub fn kill(self) {
        let Self { shared, runner, threads, life, .. } = self;
        *lock(&CURRENT) = Some(shared.clone());
        sim::Machine::exit(&CurrentMachine, 9);
        for Thread(handover, thread) in threads {
            drop(handover);
            let _ = thread.join();
        }
        drop((runner, life));
        let jobs = std::mem::take(&mut *lock(&shared.new_threads));
        drop(jobs);
        *lock(&CURRENT) = None;
    }
}

/// Does what `src/main.rs` does.
async fn run_member(config: &Config, life: &Life) -> anyhow::Result<Exit> {
    let started = tokio::select! {
        started = lifecycle::start(config) => started,
        () = life.stop.notified() => return Ok(Exit::Stopped),
    };
    let end = match started {
        Ok(member) => {
            life.node.get_or_init(|| member.node().clone());
            let end = tokio::select! {
                end = member.end(config) => end.map(Some),
                () = life.stop.notified() => Ok(None),
            };
            member.stop().await;
            end?
        }
        Err(e) => Some(e.downcast()?),
    };
    if end == Some(End::Removed) && config.joins_by_itself() {
        lifecycle::set_data_aside(config)?;
    }
    Ok(end.map_or(Exit::Stopped, Exit::Member))
}
