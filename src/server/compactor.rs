//! The compactor actor: starts compactions according to the auto-compaction schedule, one at a time.

use std::sync::{
    Arc,
    mpsc::{Receiver, TryRecvError, sync_channel},
};
use std::time::{Duration, Instant};

use anyhow::anyhow;

use crate::{
    actor::{self, Actor, Inbox, Turn, placement::ActorThreads, shell::Flow, shell::exit_on_panic, spawn_task},
    config::{Config, Retention},
    mvcc::auto_compaction::Schedule,
    node::{Caller, Error, Node},
    pb::etcdserverpb::CompactionRequest,
    request,
};

/// A message that makes the compactor check its schedule.
pub struct Tick;

impl actor::Message for Tick {
    const KINDS: &'static [&'static str] = &["tick"];
}

/// Starts the compactor and its ticks if the configuration asks for auto-compaction.
pub fn start(actor_threads: &mut ActorThreads, config: &Config, node: &Arc<Node>) -> anyhow::Result<()> {
    let schedule = match config.retention().map_err(|e| anyhow!(e))? {
        Retention::Off => return Ok(()),
        Retention::Period(period) => {
            Schedule::periodic(period.to_std(), Duration::ZERO, node.replica.view.load().kv.revision)
        }
        Retention::Revisions(count) => Schedule::by_revision(count),
    };
    let tick_interval = schedule.tick_interval();
    let (sender, inbox) = Inbox::new("compactor", 1, usize::MAX);
    let (node, runtime) = (node.clone(), tokio::runtime::Handle::current());
    let start = Instant::now();
    actor_threads.start_restartable(inbox, move || Compactor {
        schedule: schedule.clone(),
        node: node.clone(),
        runtime: runtime.clone(),
        start,
        running: None,
    });
    spawn_task(async move {
        let mut ticks = super::ticks(tick_interval);
        ticks.tick().await;
        loop {
            ticks.tick().await;
            let _ = sender.try_send(Tick);
        }
    });
    Ok(())
}

struct Compactor {
    schedule: Schedule,
    node: Arc<Node>,
    /// The runtime in which compaction requests run.
    runtime: tokio::runtime::Handle,
    start: Instant,
    /// The compaction in progress: its revision, and a channel that receives whether it has succeeded.
    running: Option<(i64, Receiver<bool>)>,
}

impl Compactor {
    fn compact(&mut self, revision: i64) {
        let (result_tx, result_rx) = sync_channel(1);
        let node = self.node.clone();
        tracing::info!(revision, "starting auto-compaction");
        self.runtime.spawn(exit_on_panic("auto-compaction", async move {
            let outcome = node.keys.compact(&Caller::MEMBER, CompactionRequest { revision, physical: false }).await;
            // A client may have compacted this revision already, which counts as success.
            let is_compacted = matches!(outcome, Ok(_) | Err(Error::Request(request::Error::Compacted)));
            match outcome {
                Err(e) if !is_compacted => tracing::warn!(revision, "auto-compaction failed: {e}; it will be retried"),
                _ => tracing::info!(revision, "finished auto-compaction"),
            }
            let _ = result_tx.send(is_compacted);
        }));
        self.running = Some((revision, result_rx));
    }
}

impl Actor for Compactor {
    type Message = Tick;
    type Control = ();

    fn on_message(&mut self, _: Tick, turn: &Turn) {
        let now = turn.now.saturating_duration_since(self.start);
        if let Some((revision, result_rx)) = &self.running {
            match result_rx.try_recv() {
                Ok(true) => self.schedule.on_compacted(now, *revision),
                Ok(false) | Err(TryRecvError::Disconnected) => {}
                Err(TryRecvError::Empty) => return,
            }
            self.running = None;
        }
        let current_revision = self.node.replica.view.load().kv.revision;
        let is_leader = self.node.replica.raft_status.read().is_leader;
        if let Some(revision) = self.schedule.tick(now, current_revision, is_leader) {
            self.compact(revision);
        }
    }

    fn on_control(&mut self, (): (), _: &Turn) -> Flow {
        Flow::Continue
    }

    fn on_turn_end(&mut self, _: &Turn) {}
}
