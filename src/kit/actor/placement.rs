//! The table of all actors: the task of each actor, its thread, and whether a panic ends the process.
//! `src/DECISIONS.md` explains why raft, the WAL writer and the applier have separate threads.

use std::time::Instant;

use super::{Actor, Environment, Mailbox, Message, Registry, Sender, shell, threads};
use crate::sim;

/// Threads that run actors.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Thread {
    /// Raft and the connections to other members.
    Raft,
    Wal,
    Apply,
    /// Compresses changes for the continuous backup.
    Backup,
    /// Actors with little work.
    Shared,
    /// The threads that serve RPCs. [`ActorThreads`] does not start them.
    Rpc,
    /// The pool of [`Reader`](super::Reader), which starts its threads itself.
    Reader,
}

impl Thread {
    pub(super) fn name(self) -> String {
        format!("{self:?}").to_lowercase()
    }
}

/// The kind of limit on the messages in a mailbox.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MailboxLimit {
    /// The capacity of the mailbox.
    Capacity,
    /// Each message holds a permit of a gate.
    Gates,
    /// The number of requests that clients send. Such an actor cannot be paused or slowed down, because it also has to
    /// handle the requests that would undo this.
    Clients,
}

#[derive(Debug)]
pub struct ActorInfo {
    /// The part of an actor's name before the first `-`, for example `rpc` for the actor `rpc-0`.
    pub kind: &'static str,
    /// Describes to operators what the actor does. Completes the sentence "this actor …".
    pub task: &'static str,
    pub thread: Thread,
    /// Whether a panic ends the process. If false, the actor is restarted after a panic.
    pub is_vital: bool,
    pub mailbox_limit: MailboxLimit,
    /// Whether the mailbox uses the standard library's channel, which takes no lock, instead of flume.
    pub has_lock_free_mailbox: bool,
    /// Whether the actor only looks after the member. The default views leave it out.
    pub is_housekeeping: bool,
    /// The reason why the actor cannot be paused. `None` if it can.
    pub reason_against_pause: Option<&'static str>,
}

const DEFAULT_INFO: ActorInfo = ActorInfo {
    kind: "",
    task: "",
    thread: Thread::Shared,
    is_vital: true,
    mailbox_limit: MailboxLimit::Capacity,
    has_lock_free_mailbox: false,
    is_housekeeping: false,
    reason_against_pause: None,
};

const HOUSEKEEPING: ActorInfo = ActorInfo { is_housekeeping: true, ..DEFAULT_INFO };

/// All actors, in the order in which a request passes through them.
pub const ACTORS: &[ActorInfo] = &[
    ActorInfo {
        kind: "rpc",
        task: "serves client connections",
        thread: Thread::Rpc,
        mailbox_limit: MailboxLimit::Clients,
        ..DEFAULT_INFO
    },
    ActorInfo {
        kind: "raft",
        task: "replicates log entries to the other members and decides which are committed",
        thread: Thread::Raft,
        mailbox_limit: MailboxLimit::Gates,
        has_lock_free_mailbox: true,
        ..DEFAULT_INFO
    },
    ActorInfo {
        kind: "wal",
        task: "writes log entries to disk and syncs them",
        thread: Thread::Wal,
        has_lock_free_mailbox: true,
        ..DEFAULT_INFO
    },
    ActorInfo {
        kind: "peer",
        task: "keeps the connections to one other member, and sends it log entries and messages",
        thread: Thread::Raft,
        ..DEFAULT_INFO
    },
    ActorInfo {
        kind: "apply",
        task: "executes committed requests on the key space",
        thread: Thread::Apply,
        has_lock_free_mailbox: true,
        ..DEFAULT_INFO
    },
    ActorInfo { kind: "watch_hub", task: "sends changes to watchers", thread: Thread::Rpc, ..DEFAULT_INFO },
    ActorInfo {
        kind: "reader",
        task: "reads long lists, and the rows of requests and watchers that are not in memory",
        thread: Thread::Reader,
        is_vital: false,
        mailbox_limit: MailboxLimit::Gates,
        reason_against_pause: Some(
            "reads would hold on to their memory while it is paused; lower the slots of the `lists` gate instead",
        ),
        ..DEFAULT_INFO
    },
    ActorInfo {
        kind: "lease_expirer",
        task: "renews leases and revokes those that have expired, on the leader",
        reason_against_pause: Some("leases would expire although their clients renew them"),
        ..DEFAULT_INFO
    },
    ActorInfo {
        kind: "membership",
        task: "replaces lost voters, sets the cluster version, and notices a removal, recovery or split",
        reason_against_pause: Some("it would later change the cluster based on stale information"),
        ..HOUSEKEEPING
    },
    ActorInfo {
        kind: "peers",
        task: "starts and stops a peer actor for each other member, and checks this member's own peer URLs",
        thread: Thread::Raft,
        reason_against_pause: Some("a member that missed a membership change could not find its leader"),
        ..HOUSEKEEPING
    },
    ActorInfo {
        kind: "store_writer",
        task: "writes checkpoints of the store, frees the disk space of deleted rows, and saves the key index",
        reason_against_pause: Some("writes would fill the store's memory, and then stop"),
        ..HOUSEKEEPING
    },
    ActorInfo {
        kind: "snapshotter",
        task: "sends the store to clients and to members that are too far behind",
        reason_against_pause: Some("a member that is far behind could not catch up"),
        ..DEFAULT_INFO
    },
    ActorInfo {
        kind: "accounts",
        task: "keeps the limits and budgets, ranks the owners, records who made each change, and writes the audit log",
        reason_against_pause: Some("budgets could not be lifted, and writes would be missing from the audit log"),
        ..HOUSEKEEPING
    },
    ActorInfo { kind: "compactor", task: "starts automatic compactions", is_vital: false, ..HOUSEKEEPING },
    ActorInfo { kind: "v2", task: "deletes expired v2 keys", ..HOUSEKEEPING },
    ActorInfo { kind: "verifier", task: "compares the members' data by hash", ..HOUSEKEEPING },
    ActorInfo {
        kind: "timeline",
        task: "confirms with a quorum which revision corresponds to each second",
        reason_against_pause: Some("the backup would stop, and no other member would take it over"),
        ..HOUSEKEEPING
    },
    ActorInfo {
        kind: "backup",
        task: "decides which member uploads the continuous backup, and uploads all changes twice a second",
        thread: Thread::Backup,
        ..HOUSEKEEPING
    },
    ActorInfo {
        kind: "guard",
        task: "stops writes before the disk is full, and makes an unhealthy member transfer leadership or step aside",
        reason_against_pause: Some("nothing would stop writes before the disk is full"),
        ..HOUSEKEEPING
    },
    ActorInfo {
        kind: "monitor",
        task: "measures the load, finds problems, and records incidents",
        is_vital: false,
        ..HOUSEKEEPING
    },
];

/// While one of these actors is paused, the member stores or applies no writes.
pub const NEEDED_FOR_WRITES: [&str; 3] = ["raft", "wal", "apply"];

/// See [`ActorInfo::kind`].
pub fn kind_of(actor: &str) -> &str {
    actor.split_once('-').map_or(actor, |(kind, _)| kind)
}

/// Returns the name of the thread of an actor that exists once for each RPC thread.
pub fn rpc_thread_of(actor: &str) -> Option<String> {
    let (_, number) = actor.split_once('-')?;
    (ACTORS[table_index(actor)?].thread == Thread::Rpc).then(|| format!("rpc-{number}"))
}

/// Index of the actor's row in [`ACTORS`].
pub fn table_index(actor: &str) -> Option<usize> {
    ACTORS.iter().position(|row| row.kind == kind_of(actor))
}

/// The row of [`ACTORS`] for an actor. Panics if the table does not contain the actor.
pub fn actor_info(actor: &str) -> &'static ActorInfo {
    &ACTORS[table_index(actor).expect("every actor is in the placement table")]
}

/// Starts actors on their threads. Each of these threads is an arbiter, which is actix's name for a thread with an
/// event loop. A thread starts when it is needed for the first time.
pub struct ActorThreads {
    registry: Registry,
    running: Vec<(Thread, actix_rt::Arbiter)>,
}

impl ActorThreads {
    /// Starts no thread yet. Each actor that is started later is added to `registry`.
    pub fn new(registry: Registry) -> Self {
        Self { registry, running: Vec::new() }
    }

    /// Starts an actor on the thread that [`ACTORS`] lists for it. `environment` carries out its effects, and is `()`
    /// if it has none. A panic of the actor ends the process.
    pub fn start<A: Actor>(
        &mut self,
        mailbox: Mailbox<A::Message, A::Control>,
        environment: impl Environment<A> + Send,
        make: impl FnOnce() -> A + Send + 'static,
    ) {
        let thread = self.register(&mailbox, true);
        shell::spawn(&thread, mailbox, environment, make);
    }

    /// Starts an actor that survives a panic: it keeps its mailbox, and `make` creates a new core.
    pub fn start_restartable<A: Actor>(
        &mut self,
        mailbox: Mailbox<A::Message, A::Control>,
        environment: impl Environment<A> + Send,
        make: impl Fn() -> A + Send + 'static,
    ) {
        let thread = self.register(&mailbox, false);
        shell::spawn_shell(&thread, mailbox, environment, || (make(), Some(Box::new(make))));
    }

    /// Adds an actor to the registry, and returns its thread.
    fn register<M: Message, C: Send + 'static>(
        &mut self,
        mailbox: &Mailbox<M, C>,
        is_vital: bool,
    ) -> actix_rt::ArbiterHandle {
        let info = actor_info(mailbox.stats.name);
        assert_eq!(info.is_vital, is_vital, "{} must be started as its row in `ACTORS` says", info.kind);
        self.registry.add_actor(&mailbox.stats, mailbox.wake_callback());
        self.thread_handle(info.thread)
    }

    /// Returns the handle of `thread`. Starts the thread if necessary.
    pub fn thread_handle(&mut self, thread: Thread) -> actix_rt::ArbiterHandle {
        if sim::machine().is_some() {
            return actix_rt::System::current().arbiter().clone();
        }
        if let Some((_, arbiter)) = self.running.iter().find(|(t, _)| *t == thread) {
            return arbiter.handle();
        }
        let arbiter = actix_rt::Arbiter::with_tokio_rt(move || {
            let mut runtime = tokio::runtime::Builder::new_current_thread();
            // A thread without sockets waits on a futex, which is cheaper to wake than `epoll`.
            if !matches!(thread, Thread::Wal | Thread::Apply) {
                runtime.enable_io();
            }
            runtime.enable_time().build().expect("cannot start a runtime")
        });
        let handle = arbiter.handle();
        let registry = self.registry.clone();
        arbiter.spawn(async move { threads::observe_thread(&registry, &thread.name()) });
        self.running.push((thread, arbiter));
        handle
    }

    /// Stops all threads and waits until they have ended.
    pub fn stop(self) {
        for (_, arbiter) in self.running {
            arbiter.stop();
            let _ = arbiter.join();
        }
    }
}

/// An actor drops this when it has stopped.
pub type StopSignal = flume::Sender<()>;

/// Sends `stop_message` to an actor and waits until it has stopped. Returns false if it is still running at `deadline`.
pub async fn stop_actor<M, C>(actor: &Sender<M, C>, stop_message: fn(StopSignal) -> C, deadline: Instant) -> bool
where
    M: Message,
    C: Send + 'static,
{
    let (signal, stopped) = flume::bounded(0);
    actor.control(stop_message(signal));
    let has_stopped = tokio::time::timeout_at(deadline.into(), stopped.recv_async()).await.is_ok();
    if !has_stopped {
        tracing::warn!(
            actor = actor.stats.name,
            "actor did not stop in time; exiting anyway: all acknowledged writes are in the WALs of a quorum"
        );
    }
    has_stopped
}
