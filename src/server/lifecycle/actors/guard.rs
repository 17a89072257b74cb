//! Starts the actor `guard`, and carries out its effects. The design is in [`actd_control::guard`].

use std::{cell::RefCell, path::Path, sync::Arc, time::Instant};

use actd_client::pb::etcdserverpb::{AlarmRequest, AlarmType, alarm_request::AlarmAction};
use actd_config::Config;
use actd_control::guard::{Effect, Guard, GuardMailbox, Message, Observation, Wiring, disks::DiskObservation};
use actd_kit::{
    actor::{
        Environment, Worker,
        placement::{ActorThreads, NEEDED_FOR_WRITES},
        tuning::ActorState,
    },
    disk::space,
    web::clients::Clients,
};
use actd_store::storage::{Backlog, Storage};

use crate::{
    admission::queue_delay::QueueDelay,
    node::{Caller, Handles, Node, other_members},
};

/// Starts the guard. When this returns, a full disk is protected.
pub(crate) fn start(
    actor_threads: &mut ActorThreads,
    config: &Config,
    handles: &Handles,
    node: &Arc<Node>,
    clients: Clients,
    mailbox: GuardMailbox,
) {
    let wiring = Wiring {
        member_id: handles.settings.member_id,
        quota_bytes: handles.settings.quota_bytes,
        election_timeout: handles.settings.election_timeout,
        view: handles.view.clone(),
        raft: handles.raft.clone(),
        raft_status: handles.raft_status.clone(),
        handle: handles.guard.clone(),
    };
    let dirs = [&config.data_dir, &config.wal_dir].into_iter().filter(|dir| !dir.is_empty()).cloned().collect();
    let disks = Disks { dirs, reserve_bytes: config.disk_reserve() };
    let guard = Guard::new(wiring, disks.read(), Instant::now());
    // The stop of the member must not wait for a file system that hangs.
    let worker = Worker::with_thread("read-disks").unwrap_or_default();
    let applier = node.maintenance.apply.stats.clone();
    let queue_delay = QueueDelay::new(&handles.raft.stats, applier, handles.view.load().applied_index).into();
    actor_threads.start(mailbox, Effects { node: node.clone(), clients, disks, worker, queue_delay }, move || guard);
}

#[derive(Clone)]
struct Disks {
    dirs: Vec<String>,
    reserve_bytes: Option<u64>,
}

impl Disks {
    fn read(&self) -> Vec<DiskObservation> {
        let read =
            |dir: &String| Some(DiskObservation::new(dir.clone(), space(Path::new(dir)).ok()?, self.reserve_bytes));
        self.dirs.iter().filter_map(read).collect()
    }
}

struct Effects {
    node: Arc<Node>,
    clients: Clients,
    disks: Disks,
    worker: Worker,
    queue_delay: RefCell<QueueDelay>,
}

impl Environment<Guard> for Effects {
    async fn run(&self, effect: Effect) -> Message {
        let node = &self.node;
        let local = &node.local;
        match effect {
            Effect::ReadDisks => {
                let disks = self.disks.clone();
                Message::DisksRead(Some(self.worker.run(move || disks.read()).await))
            }
            Effect::UpdateQueueDelay => {
                let applied_index = local.view().load().applied_index;
                self.queue_delay.borrow_mut().update(local.limits(), applied_index, Instant::now());
                Message::NoResult
            }
            Effect::Observe => Message::Observed(Box::new(observe(node).await)),
            Effect::TryRead => Message::ReadTried(local.catches_up_within(local.settings().election_timeout).await),
            Effect::AskMembers => {
                let reports = node.members.current_reports().await;
                Message::MembersAnswered(
                    reports.into_iter().filter_map(|(id, report)| report.serves.then_some(id)).collect(),
                )
            }
            Effect::SendClientsAway(fault) => {
                self.clients.send_away(fault.refusal()).await;
                Message::NoResult
            }
            Effect::RaiseSpaceAlarm => {
                let (action, member_id) = (AlarmAction::Activate as i32, local.settings().member_id);
                let alarm = AlarmRequest { action, member_id, alarm: AlarmType::Nospace as i32 };
                Message::AlarmRaised(local.propose(&Caller::MEMBER, alarm).await.map(drop).map_err(|e| e.to_string()))
            }
        }
    }
}

async fn observe(node: &Node) -> Observation {
    let cluster = other_members::observe(&node.local).await;
    let now = Instant::now();
    let actors = node.registry.actors();
    let mut needed_actors = actors.iter().filter(|actor| NEEDED_FOR_WRITES.contains(&actor.name));
    let store = node.local.storage().load();
    Observation {
        has_joined: node.has_joined.initialized(),
        has_paused_writes: needed_actors.any(|actor| actor.controls.state() == ActorState::Paused),
        log_syncs: node.log_syncs(),
        log_write_time: node.turn_time("wal", now),
        store_sync_time: node.maintenance.store_writer.write_time(now),
        apply_time: node.turn_time("apply", now),
        snapshot_read_step: node.snapshotter.store_reads.current_step(),
        is_store_full: store.backlog() == Backlog::Full,
        is_store_overflowing: store.backlog() == Backlog::Overflow,
        is_store_damaged: store.damage().is_some(),
        applies_before_sync: actors.iter().any(|actor| actor.name == "wal" && actor.knob("unsynced_bytes").value() > 0),
        ..cluster
    }
}
