//! A simulated process: a whole server with a runtime of its own. Only one process, or one of its threads, runs at a
//! time.

use std::{
    cell::{Cell, OnceCell, RefCell},
    collections::{BTreeMap, BTreeSet},
    fs,
    future::poll_fn,
    io,
    panic::resume_unwind,
    path::{Path, PathBuf},
    rc::Rc,
    sync::{
        Arc, Mutex, MutexGuard, OnceLock, PoisonError,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    task::{Poll, Wake, Waker},
    thread,
    time::Duration,
};

use actd_client::pb::raftpb::Message;
use actd_config::Config;
use actd_kit::{
    disk::Space,
    sim::{self, Machine, count_branch},
};
use actd_server::{
    lifecycle::{self, End},
    node::Node,
};
use actix_rt::{System, SystemRunner};
use bytes::Bytes;
use futures_util::{FutureExt, future::BoxFuture, task::AtomicWaker};
use libc::c_int;
use object_store::ObjectStore;
use tokio::{io::DuplexStream, sync::Notify};

use crate::{
    bucket,
    clients::{self, Event},
    delays::{self, delays},
    disk,
    log::note,
    network::{self, network},
    system_calls::{Call, Clock, fill_random, now, set_clock},
};

const DISK_BYTES: u64 = 100 << 30;
const KILLED: i32 = 9;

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
    /// By a [`Trap`].
    Killed,
}

/// The faults of a machine's disk. They outlast its processes.
#[derive(Default)]
pub struct DiskFaults {
    pub trap: Option<Trap>,
    /// `None` if the disk has plenty of room.
    pub free_bytes: Option<u64>,
}

/// Lets one write or sync fail, or all reads.
#[derive(Debug)]
pub struct Trap {
    pub call: Call,
    /// The path of the file must contain this text.
    pub path: &'static str,
    /// So many matching calls succeed before.
    pub skipped: u32,
    /// Whether the process is killed just before the call.
    pub is_crash: bool,
}

/// What the server's code reaches through [`sim::Machine`].
#[derive(Default)]
struct Shared {
    id: ProcessId,
    dir: PathBuf,
    constants: BTreeMap<&'static str, u64>,
    disk_faults: Arc<Mutex<DiskFaults>>,
    had_disk_error: AtomicBool,
    /// The exit code, and a copy of the directory at that moment.
    end: OnceLock<(i32, PathBuf)>,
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
    lock(&CURRENT).as_ref().is_some_and(|shared| shared.end.get().is_some())
}

fn shared() -> Arc<Shared> {
    lock(&CURRENT).clone().expect("a process runs")
}

pub fn is_member() -> bool {
    IS_MEMBER.get()
}

/// Runs the work of the simulation itself, whose system calls never fail.
pub fn outside<T>(work: impl FnOnce() -> T) -> T {
    let is_member = IS_MEMBER.replace(false);
    let result = work();
    IS_MEMBER.set(is_member);
    result
}

/// Returns the error of a system call, if it must fail. `written` has the offset and the length of a write.
pub fn disk_error(call: Call, fd: c_int, file: &Path, written: Option<(Option<u64>, usize)>) -> Option<c_int> {
    let shared = shared();
    if shared.end.get().is_some() {
        // The rest of the step must not believe that anything is durable.
        return (call == Call::Sync).then_some(libc::EIO);
    }
    let link = format!("/proc/self/fd/{fd}");
    let path = || Some(file.strip_prefix(&shared.dir).ok()?.display().to_string());
    if let Some(delay) = OWN_THREAD.with(|own| own.get().and_then(|_| delays().job_delay(call, path))) {
        sleep_thread(delay);
        return shared.end.get().map(|_| libc::EIO);
    }
    let mut faults = lock(&shared.disk_faults);
    let DiskFaults { trap, free_bytes } = &mut *faults;
    if trap.as_ref().is_none_or(|trap| trap.call != call) && (free_bytes.is_none() || call != Call::Write) {
        return None;
    }
    let path = path()?;
    if let Some((free, (offset, len))) = free_bytes.as_mut().zip(written) {
        let size = fs::metadata(&link).ok()?.len();
        let Some(left) = free.checked_sub((offset.unwrap_or(size) + len as u64).saturating_sub(size)) else {
            count_branch("a write fails on a full disk");
            shared.had_disk_error.store(true, Relaxed);
            return Some(libc::ENOSPC);
        };
        *free = left;
    }
    let is_due = |trap: &mut Trap| {
        trap.call == call
            && path.contains(trap.path)
            && trap.skipped.checked_sub(1).map(|left| trap.skipped = left).is_none()
    };
    let is_crash = call != Call::Read && trap.take_if(is_due)?.is_crash;
    drop(faults);
    note(format!("{} in {call:?} of {path}", if is_crash { "a crash" } else { "an error" }));
    shared.had_disk_error.store(true, Relaxed);
    is_crash.then(|| CurrentMachine.exit(KILLED));
    Some(libc::EIO)
}

/// Lets the thread of a job wait. Returns false if the process has ended meanwhile.
fn sleep_thread(duration: Duration) -> bool {
    let end = now() + duration;
    OWN_THREAD.with(|own| {
        let own = own.get().expect("only jobs block");
        while now() < end {
            own.alarm.0.store(end.as_nanos().div_ceil(1_000_000) as u64, Relaxed);
            if !own.park() {
                return false;
            }
        }
        true
    })
}

pub struct CurrentMachine;

impl Machine for CurrentMachine {
    fn start_thread(&self, job: Box<dyn FnOnce() + Send>) {
        // The checker can drop the last view of a store while no process runs.
        let current = lock(&CURRENT).clone();
        if let Some(shared) = current {
            lock(&shared.new_threads).push(Box::new(|| {
                job();
                collect_branches();
            }));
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
        if OWN_THREAD.with(|own| own.get().is_some()) && !sleep_thread(duration) {
            resume_unwind(Box::new("the process has ended"));
        }
    }

    fn exit(&self, code: i32) {
        let shared = shared();
        shared.end.get_or_init(|| (code, outside(|| disk::save(&shared.dir))));
        let backlogs = network().disconnect(shared.id);
        drop(backlogs);
    }

    fn listen(&self, host_port: &str) -> flume::Receiver<Box<dyn sim::Connection>> {
        network().listen(current().expect("a process runs"), host_port)
    }

    fn connect(&self, host_port: &str) -> BoxFuture<'static, io::Result<Box<dyn sim::Connection>>> {
        if has_ended() {
            std::future::pending().boxed()
        } else {
            network::connect(current().expect("a process runs"), crate::pods::resolve(host_port)).boxed()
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

    fn disk_space(&self) -> Space {
        let current = lock(&CURRENT).clone();
        let free_bytes = current.and_then(|shared| {
            lock(&shared.disk_faults).free_bytes.inspect(|_| shared.had_disk_error.store(true, Relaxed))
        });
        Space { total_bytes: DISK_BYTES, free_bytes: free_bytes.unwrap_or(DISK_BYTES / 2), free_inodes: None }
    }

    fn fill_random(&self, bytes: &mut [u8]) {
        fill_random(bytes);
    }

    fn constant(&self, name: &str) -> Option<u64> {
        match lock(&CURRENT).as_ref() {
            Some(shared) => shared.constants.get(name).copied(),
            // The operator restores a member.
            None => (name == "segment_bytes").then_some(32 << 10),
        }
    }

    fn turn_delay(&self, actor: &str) -> Option<Duration> {
        delays().turn_delay(current()?.machine, actor)
    }

    fn send_messages(&self, messages: Vec<Message>, send: Arc<dyn Fn(Vec<Message>)>) {
        if !has_ended() {
            delays::send_messages(messages, send);
        }
    }

    fn on_proposal(&self, id: u64, is_conf_change: bool, data: &[u8]) {
        let (data, is_from_client) = (Bytes::copy_from_slice(data), clients::add_to_call(id));
        clients::report(Event::Proposal { id, is_conf_change, data, is_from_client });
    }

    fn on_applied(&self, index: u64, term: u64, is_conf_change: bool, data: &[u8]) {
        clients::report(Event::Entry { index, term, is_conf_change, data: Bytes::copy_from_slice(data) });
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
    /// Whether this thread runs the code of a member now.
    static IS_MEMBER: Cell<bool> = const { Cell::new(false) };
}

struct Thread(Handover, thread::JoinHandle<()>);

impl Thread {
    fn new(job: Box<dyn FnOnce() + Send>) -> Self {
        let ((resume, resumed), (park, parked), alarm) =
            (flume::bounded(1), flume::bounded(1), Arc::<Alarm>::default());
        let own = Handover { alarm: alarm.clone(), to_other: park, from_other: resumed };
        let run = move || {
            if OWN_THREAD.with(|cell| cell.get_or_init(|| own).from_other.recv().is_ok()) {
                IS_MEMBER.set(true);
                job();
                IS_MEMBER.set(false);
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
    /// Takes connections of clients, while the member serves them.
    client_port: OnceCell<flume::Sender<DuplexStream>>,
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
}

impl Process {
    pub fn start(
        id: ProcessId,
        config: Config,
        constants: BTreeMap<&'static str, u64>,
        disk_faults: Arc<Mutex<DiskFaults>>,
    ) -> Self {
        let shared =
            Arc::new(Shared { id, dir: config.data_dir.clone().into(), constants, disk_faults, ..Shared::default() });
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
        Self { shared, runner, system: System::current(), idle, threads: Vec::new(), life }
    }

    /// Returns `None` until the member serves clients.
    pub fn node(&self) -> Option<&Arc<Node>> {
        self.life.node.get()
    }

    pub fn client_port(&self) -> Option<flume::Sender<DuplexStream>> {
        self.life.client_port.get().cloned()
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

    /// False as soon as the process has ended or stops.
    pub fn has_store(&self) -> bool {
        self.shared.end.get().is_none() && !self.is_stopping()
    }

    pub fn had_disk_error(&self) -> bool {
        self.shared.had_disk_error.load(Relaxed)
    }

    /// Runs until everything waits. Returns how the process has ended, if it has.
    pub fn step(&mut self, clock: Clock) -> Option<Exit> {
        *lock(&CURRENT) = Some(self.shared.clone());
        set_clock(clock);
        IS_MEMBER.set(true);
        System::set_current(self.system.clone());
        // Timers fire when the runtime first runs out of work.
        self.run_until_idle(2);
        while self.run_threads() {
            self.run_until_idle(1);
        }
        IS_MEMBER.set(false);
        set_clock(Clock::default());
        *lock(&CURRENT) = None;
        match self.shared.end.get() {
            None => self.life.exit.take(),
            Some((1, _)) => Some(Exit::Failed),
            Some((KILLED, _)) => Some(Exit::Killed),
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
        self.threads.extend(jobs.into_iter().map(Thread::new));
        let mut has_run = false;
        let ended = self.threads.extract_if(.., |Thread(handover, _)| {
            if handover.alarm.0.load(Relaxed) > now().as_millis() as u64 {
                return false;
            }
            handover.alarm.0.store(u64::MAX, Relaxed);
            has_run = true;
            !handover.park()
        });
        // The destructors of a thread's local values must not run beside the next thread.
        ended.for_each(|Thread(_, thread)| drop(thread.join()));
        has_run
    }

    /// Like the signal `SIGKILL`. Returns the directory that has the files from now on.
    pub fn kill(self) -> PathBuf {
        let Self { shared, runner, threads, life, .. } = self;
        *lock(&CURRENT) = Some(shared.clone());
        CurrentMachine.exit(KILLED);
        IS_MEMBER.set(true);
        for Thread(handover, thread) in threads {
            drop(handover);
            let _ = thread.join();
        }
        drop((runner, life));
        let jobs = std::mem::take(&mut *lock(&shared.new_threads));
        drop(jobs);
        IS_MEMBER.set(false);
        *lock(&CURRENT) = None;
        shared.end.get().expect("the process has ended").1.clone()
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
            let (client_port, connections) = flume::unbounded();
            life.client_port.get_or_init(|| client_port);
            let accept = async {
                while let Ok(socket) = connections.recv_async().await {
                    member.serve(Box::new(socket)).await;
                }
            };
            let end = tokio::select! {
                () = accept => unreachable!("the port stays open"),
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

/// The rare branches that have run in any thread.
pub static SEEN_BRANCHES: Mutex<BTreeSet<&str>> = Mutex::new(BTreeSet::new());

/// Each thread counts its own branches, and must call this at its end.
pub fn collect_branches() {
    lock(&SEEN_BRANCHES).extend(actd_kit::sim::take_branch_counts().into_keys());
}
