//! Starts the continuous backup, decides twice a second whether this member ships it, and completes it at the stop.

use std::{
    path::Path,
    sync::{
        Arc,
        atomic::Ordering::Relaxed,
        mpsc::{Receiver, RecvTimeoutError},
    },
    time::Duration,
};

use anyhow::{Context, anyhow, bail};
use futures_util::{
    StreamExt,
    future::{join, join_all},
    stream::FuturesUnordered,
};
use xxhash_rust::xxh3::xxh3_64;

use super::timeline::{TimelineChecker, clock_state};
use crate::{
    actor::{Inbox, placement::ActorThreads, spawn_task},
    backup::{
        Position,
        object::Key,
        recorder::{self, BackupSender, Input},
        shipper::{BackupSettings, DELAY_MAX, Observation, Rank, Shipper, ShipperState},
        target::Target,
        timeline::ClockState,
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
/// A member that does not say within this time whether it ships counts as unable.
const REPORT_TIMEOUT: Duration = Duration::from_secs(1);
/// Time limit for uploading the last changes when the member stops.
const STOP_TIMEOUT: Duration = Duration::from_secs(8);

/// A backup whose settings are checked.
pub struct PreparedBackup {
    pub target: Target,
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
        let (budgets, clock_reader) = (replica.accounts.budgets.clone(), replica.clone());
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
            is_clock_agreed: Box::new(move || clock_state(&clock_reader) == ClockState::Agreed),
            queue_file: config.member_path().join("backup-queue"),
            status: status.clone(),
            metrics: replica.metrics.clone(),
        };
        let (compressor, uploader_end) = uploader::start(wiring).context("cannot start a thread for the backup")?;
        actor_threads.start(self.inbox, (), move || compressor);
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

fn ticks(period: Duration) -> tokio::time::Interval {
    let mut ticks = tokio::time::interval(period);
    ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    ticks
}

async fn tick(replica: Arc<Replica>, backup: BackupSender, status: Arc<SharedStatus>, mut checker: TimelineChecker) {
    let (mut ticks, began, mut shipper) = (ticks(TICK_INTERVAL), checker.began, Shipper::default());
    loop {
        ticks.tick().await;
        let others = other_members(&replica, began.elapsed(), shipper.needs_fresh_reports(began.elapsed()));
        let (is_current, others) = join(checker.confirm(), others).await;
        let status = status.lock().clone();
        let now = Observation {
            uptime: began.elapsed(),
            rank: rank(&replica, replica.settings.member_id),
            others,
            is_current,
            confirmed_at: checker.check.confirmed_at(),
            is_healthy: !replica.monitor.health().is_disk_full
                && replica.storage.damage().is_none()
                && !uploader::corrupt_members(&replica.view.load()).contains(&replica.settings.member_id),
            lacks_key: lacks_key(&replica),
            applied_index: replica.view.load().applied_index,
            uploaded_index: status.uploaded_index,
            has_failed: status.changes_error.is_some(),
        };
        replica.backup.lacks_key.store(now.lacks_key, Relaxed);
        replica.backup.shipper_state.store(Arc::new(shipper.update(&now)));
        if backup.is_recording.swap(shipper.is_shipping, Relaxed) != shipper.is_shipping {
            match shipper.is_shipping {
                true => tracing::info!(url = replica.backup.url, "this member ships the backup"),
                false => tracing::info!("another member ships the backup from now on"),
            }
        }
        replica.backup.rival.store(status.rival.filter(|_| shipper.is_shipping).map(Arc::new));
        let problem = shipper.is_shipping.then(|| problem(&replica, &shipper, is_current, status));
        replica.backup.problem.store(problem.flatten().map(Arc::new));
        if shipper.is_shipping {
            let (second, position) = (replica.backup.timeline.last_second(), Position::of(&replica.view.load()));
            let _ = backup.sender.try_send_later(Input::Tick { position, second, is_last: false });
            backup.sender.wake();
        }
    }
}

/// Returns what is wrong with the backup of a member that ships it.
fn problem(replica: &Replica, shipper: &Shipper, is_current: bool, status: uploader::Status) -> Option<String> {
    if let Some(seconds) = shipper.delay.map(|delay| delay.as_secs()) {
        return Some(match status.changes_error.as_deref() {
            None if clock_state(replica) == ClockState::Wrong => {
                format!("it has no times for {seconds} s, because the clock of this member differs from the others")
            }
            None if !is_current => format!("for {seconds} s, no quorum has confirmed that this member has all writes"),
            error => format!("nothing was written for {seconds} s: {}", error.unwrap_or("the target is slow")),
        });
    }
    if let Some(error) = status.base_error {
        return Some(format!("cannot write a base or delete old objects: {error}"));
    }
    let time = status.without_base_since.map(|since| since.elapsed()).filter(|time| *time >= DELAY_MAX)?;
    Some(format!("its first base is not complete after {} s", time.as_secs()))
}

fn rank(replica: &Replica, member_id: u64) -> Rank {
    let is_voter = replica.view.load().members.get(member_id).is_some_and(|member| !member.is_learner);
    Rank { is_leader: member_id == replica.raft_status.read().leader, is_voter, member_id }
}

/// Returns the connected members and their states. With `asks_better`, asks those with a better rank now.
async fn other_members(replica: &Replica, uptime: Duration, asks_better: bool) -> Vec<(Rank, ShipperState)> {
    let (view, own) = (replica.view.load_full(), rank(replica, replica.settings.member_id));
    let states = view.members.iter().filter(|member| member.id != own.member_id).map(|member| async move {
        let (rank, report) = (rank(replica, member.id), replica.member_connections.report(member.id));
        let state = match replica.connected_since(member.id)?.elapsed() < FIRST_REPORT_DELAY {
            // Otherwise all members of a new cluster would write a base.
            true if uptime < FIRST_REPORT_DELAY => ShipperState::Ready,
            true => ShipperState::Unable,
            false if asks_better && rank < own && report.release.is_some() => ask_for_state(replica, member).await,
            false => report.backup,
        };
        Some((rank, state))
    });
    join_all(states.collect::<Vec<_>>()).await.into_iter().flatten().collect()
}

async fn ask_for_state(replica: &Replica, member: &Member) -> ShipperState {
    let mut calls = FuturesUnordered::new();
    for url in &member.peer_urls {
        calls.push(replica.peer_client.report(url, REPORT_TIMEOUT));
    }
    while let Some(answer) = calls.next().await {
        if let Ok(report) = answer {
            return report.backup;
        }
    }
    ShipperState::Unable
}

fn lacks_key(replica: &Replica) -> bool {
    let settings_of = |member: &Member| replica.member_connections.report(member.id).backup_settings;
    replica.backup.settings.key_hash.is_none()
        && replica.view.load().members.iter().filter_map(settings_of).any(|settings| settings.key_hash.is_some())
}
