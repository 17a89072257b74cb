//! The actor `compactor`: starts compactions according to the auto-compaction schedule, one at a time.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use actd_client::pb::etcdserverpb::CompactionRequest;
use actd_config::{Config, Retention};
use actd_kit::actor::{self, Actor, Environment, Mailbox, Turn, placement::ActorThreads, shell::Flow};
use actd_replica::raft;
use actd_store::{apply::ViewCell, mvcc::auto_compaction::Schedule, request};
use anyhow::anyhow;

use crate::node::{Caller, Error, Node};

/// Time limit for a compaction. The request's own timeout is shorter, unless the election timeout is very long.
const COMPACT_TIMEOUT: Duration = Duration::from_secs(120);

/// Starts the compactor if the configuration asks for auto-compaction.
pub(crate) fn start(actor_threads: &mut ActorThreads, config: &Config, node: &Arc<Node>) -> anyhow::Result<()> {
    let (view, raft_status) = (node.local.view().clone(), node.local.raft_status().clone());
    let schedule = match config.retention().map_err(|e| anyhow!(e))? {
        Retention::Off => return Ok(()),
        Retention::Period(period) => Schedule::periodic(period.to_std(), Duration::ZERO, view.load().kv.revision),
        Retention::Revisions(count) => Schedule::by_revision(count),
    };
    let compactor = Compactor { schedule, view, raft_status, start: Instant::now(), is_compacting: false };
    let (_, mailbox) = Mailbox::new("compactor", 1, usize::MAX);
    actor_threads.start_restartable(mailbox, node.clone(), move || compactor.clone());
    Ok(())
}

enum Message {
    Tick,
    Compacted { revision: i64, result: Result<(), String> },
}

impl actor::Message for Message {
    const KINDS: &'static [&'static str] = &["tick", "compacted"];

    fn kind(&self) -> usize {
        usize::from(matches!(self, Self::Compacted { .. }))
    }
}

struct Compact {
    revision: i64,
}

#[derive(Clone)]
struct Compactor {
    schedule: Schedule,
    view: ViewCell,
    raft_status: Arc<raft::Status>,
    start: Instant,
    is_compacting: bool,
}

impl Actor for Compactor {
    type Message = Message;
    type Control = ();
    type Effect = Compact;

    fn on_start(&mut self, turn: &mut Turn<Self>) {
        turn.after(self.schedule.tick_interval(), Message::Tick);
    }

    fn on_message(&mut self, message: Message, turn: &mut Turn<Self>) {
        let now = turn.now.saturating_duration_since(self.start);
        match message {
            Message::Tick => {
                turn.after(self.schedule.tick_interval(), Message::Tick);
                let (current, is_leader) = (self.view.load().kv.revision, self.raft_status.read().is_leader);
                if !self.is_compacting
                    && let Some(revision) = self.schedule.tick(now, current, is_leader)
                {
                    tracing::info!(revision, "starting auto-compaction");
                    self.is_compacting = true;
                    let timed_out = Message::Compacted { revision, result: Err("timeout".to_owned()) };
                    turn.run(Compact { revision }, COMPACT_TIMEOUT, timed_out);
                }
            }
            Message::Compacted { revision, result } => {
                self.is_compacting = false;
                match result {
                    Ok(()) => {
                        tracing::info!(revision, "finished auto-compaction");
                        self.schedule.on_compacted(now, revision);
                    }
                    Err(e) => tracing::warn!(revision, "auto-compaction failed: {e}; it will be retried"),
                }
            }
        }
    }

    fn on_control(&mut self, (): (), _: &mut Turn<Self>) -> Flow {
        Flow::Continue
    }
}

impl Environment<Compactor> for Arc<Node> {
    async fn run(&self, Compact { revision }: Compact) -> Message {
        let result = match self.keys.compact(&Caller::MEMBER, CompactionRequest { revision, physical: false }).await {
            // A client may have compacted this revision already.
            Ok(_) | Err(Error::Request(request::Error::Compacted)) => Ok(()),
            Err(e) => Err(e.to_string()),
        };
        Message::Compacted { revision, result }
    }
}
