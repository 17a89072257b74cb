//! Starts the continuous backup, decides twice a second whether this member ships it, and completes it at the stop.

use std::{
    path::Path,
    sync::{
        Arc,
        atomic::Ordering::Relaxed,
        mpsc::{Receiver, RecvTimeoutError},
    },
    time::{Duration, Instant},
};

use anyhow::{Context, anyhow, bail};
use xxhash_rust::xxh3::xxh3_64;

use super::{ticks, timeline::TimelineChecker};
use crate::{
    actor::{Inbox, placement::ActorThreads, spawn_task},
    backup::{
        Position,
        object::Key,
        recorder::{self, BackupSender, Input},
        shipper::{BackupSettings, DELAY_MAX, Observation, Rank, Shipper, ShipperState},
        target::Target,
        uploader::{self, SharedStatus},
    },
    cluster::Member,
    config::{Config, KeepRule},
    node::{Caller, Node, Replica},
    storage::layout::RESTORE_DIR,
};

/// If all members are lost, the backup lacks the changes of this time, and of the time that their upload takes.
const TICK_INTERVAL: Duration = Duration::from_millis(500);
/// A member that has just connected has not sent its report yet.
const FIRST_REPORT_DELAY: Duration = Duration::from_secs(6);
/// A member that has not applied this many committed entries leaves the backup to others.
const APPLY_LAG_MAX: u64 = 20_000;
/// Time limit for uploading the last changes when the member stops.
const STOP_TIMEOUT: Duration = Duration::from_secs(8);

/// A backup whose settings are checked.
pub struct PreparedBackup {
    target: Target,
    rule: KeepRule,
    pub settings: BackupSettings,
    pub sender: BackupSender,
    inbox: Inbox<Input, ()>,
}

pub struct RunningBackup {
    sender: BackupSender,
    ticker: tokio::task::JoinHandle<()>,
    uploader_end: Receiver<()>,
}

/// Fails if a restore into the data directory has begun and not ended. The member would start with an empty store.
pub fn check_restore_is_complete(config: &Config) -> anyhow::Result<()> {
    let temp_dir = Path::new(&config.data_dir).join(RESTORE_DIR);
    if temp_dir.exists() && !config.member_path().exists() {
        bail!(
            "cannot use the data directory {}: a restore into it was interrupted or is still running; run the restore \
             again, or delete {} to start without data",
            config.data_dir,
            temp_dir.display()
        );
    }
    Ok(())
}

impl PreparedBackup {
    /// Returns `None` without `--backup-url`. Does not access the target: a member must start while it is away.
    pub fn new(config: &Config) -> anyhow::Result<Option<Self>> {
        let Some((url, rule)) = config.backup().map_err(|e| anyhow!(e))? else { return Ok(None) };
        let key = Key::read(&config.backup_key_file)?;
        let url_hash = xxh3_64(config.backup_url.trim_start_matches("file://").trim_end_matches('/').as_bytes()) as u32;
        let settings = BackupSettings { url_hash: Some(url_hash), key_hash: key.as_ref().map(Key::hash) };
        let target = Target::new(&url, key).context("cannot use --backup-url")?;
        let (sender, inbox) = recorder::inbox();
        Ok(Some(Self { target, rule, settings, sender, inbox }))
    }

    /// Must be called when the member has joined its cluster.
    pub fn start(
        self,
        actor_threads: &mut ActorThreads,
        config: &Config,
        node: &Node,
        checker: TimelineChecker,
    ) -> anyhow::Result<RunningBackup> {
        let (replica, status) = (&node.replica, Arc::<SharedStatus>::default());
        let (reader, runtime) = (replica.clone(), tokio::runtime::Handle::current());
        let budgets = replica.budgets.clone();
        let wiring = uploader::Wiring {
            target: self.target,
            rule: self.rule,
            cluster_id: replica.settings.cluster_id,
            member_id: replica.settings.member_id,
            identity: Box::new({
                let replica = replica.clone();
                move || replica.peer_client.identity().random
            }),
            storage: replica.storage.clone(),
            view: replica.view.clone(),
            timeline: replica.backup.timeline.clone(),
            wait_until_current: Box::new(move || {
                let view = runtime.block_on(reader.linearizable_view(&Caller::MEMBER));
                view.map(drop).map_err(|e| format!("cannot compare the backup with the cluster: {e}"))
            }),
            budgets_unless: Box::new(move |version| {
                let current = budgets.current();
                let to_json = || serde_json::to_vec(&**current).expect("budgets are valid JSON");
                (current.version != version).then(|| (current.version, to_json()))
            }),
            queue_file: config.member_path().join("backup-queue"),
            status: status.clone(),
            metrics: replica.metrics.clone(),
        };
        let (compressor, uploader_end) = uploader::start(wiring).context("cannot start a thread for the backup")?;
        actor_threads.start(self.inbox, move || compressor);
        let ticker = spawn_task(tick(replica.clone(), self.sender.clone(), status, checker));
        Ok(RunningBackup { sender: self.sender, ticker, uploader_end })
    }
}

impl RunningBackup {
    /// Uploads what the backup lacks. Every member does this, because it may have acknowledged writes that the shipping
    /// member has not received. Must be called after the applier has stopped. Blocks.
    pub fn finish(self, replica: &Replica) {
        self.ticker.abort();
        if replica.backup.lacks_key.load(Relaxed) {
            return;
        }
        let (position, second) = (Position::of(&replica.view.load()), replica.backup.timeline.last_second());
        let _ = self.sender.sender.send_unlimited(Input::Tick { position, second, is_last: true });
        if self.uploader_end.recv_timeout(STOP_TIMEOUT) == Err(RecvTimeoutError::Timeout) {
            tracing::warn!(
                "cannot complete the backup within {STOP_TIMEOUT:?}; another member or the next start does it"
            );
        }
    }
}

async fn tick(replica: Arc<Replica>, backup: BackupSender, status: Arc<SharedStatus>, mut checker: TimelineChecker) {
    let (mut ticks, began, mut shipper) = (ticks(TICK_INTERVAL), Instant::now(), Shipper::default());
    loop {
        ticks.tick().await;
        checker.check().await;
        let status = status.lock().clone();
        let now = observe(&replica, began.elapsed(), &status);
        replica.backup.lacks_key.store(now.lacks_key, Relaxed);
        replica.backup.shipper_state.store(Arc::new(shipper.update(&now)));
        if backup.is_recording.swap(shipper.is_shipping, Relaxed) != shipper.is_shipping {
            match shipper.is_shipping {
                true => tracing::info!(url = replica.backup.url, "this member ships the backup"),
                false => tracing::info!("another member ships the backup from now on"),
            }
        }
        replica.backup.problem.store(shipper.is_shipping.then(|| problem(&shipper, status)).flatten().map(Arc::new));
        if shipper.is_shipping {
            let (second, position) = (replica.backup.timeline.last_second(), Position::of(&replica.view.load()));
            let _ = backup.sender.try_send_later(Input::Tick { position, second, is_last: false });
            backup.sender.wake();
        }
    }
}

/// Returns what is wrong with the backup of a member that ships it.
fn problem(shipper: &Shipper, status: uploader::Status) -> Option<String> {
    if let Some(delay) = shipper.delay {
        let reason = status.changes_error.as_deref().unwrap_or("the target is slow");
        return Some(format!("nothing was written for {} s: {reason}", delay.as_secs()));
    }
    if let Some(error) = status.base_error {
        return Some(format!("cannot write a base or delete old objects: {error}"));
    }
    let time = status.without_base_since.map(|since| since.elapsed()).filter(|time| *time >= DELAY_MAX)?;
    Some(format!("its first base is not complete after {} s", time.as_secs()))
}

fn observe(replica: &Replica, uptime: Duration, status: &uploader::Status) -> Observation {
    let (raft, view) = (replica.raft_status.read(), replica.view.load());
    let rank = |member_id| {
        let is_voter = view.members.get(member_id).is_some_and(|member| !member.is_learner);
        Rank { is_leader: member_id == raft.leader, is_voter, member_id }
    };
    let others = view.members.iter().filter(|member| member.id != replica.settings.member_id).filter_map(|member| {
        let state = match replica.connected_since(member.id)?.elapsed() < FIRST_REPORT_DELAY {
            // Otherwise all members of a new cluster would write a base.
            true if uptime < FIRST_REPORT_DELAY => ShipperState::Ready,
            true => ShipperState::Unable,
            false => replica.member_connections.report(member.id).backup,
        };
        Some((rank(member.id), state))
    });
    let settings_of = |member: &Member| replica.member_connections.report(member.id).backup_settings;
    let is_encrypted = || view.members.iter().filter_map(settings_of).any(|settings| settings.key_hash.is_some());
    Observation {
        uptime,
        rank: rank(replica.settings.member_id),
        others: others.collect(),
        is_current: raft.leader != 0
            && raft.commit <= view.applied_index + APPLY_LAG_MAX
            && !replica.is_disk_full.load(Relaxed)
            && replica.storage.damage().is_none(),
        lacks_key: replica.backup.settings.key_hash.is_none() && is_encrypted(),
        applied_index: view.applied_index,
        uploaded_index: status.uploaded_index,
        has_failed: status.changes_error.is_some(),
    }
}
