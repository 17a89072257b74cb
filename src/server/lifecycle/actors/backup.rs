//! Starts the actors `timeline` and `backup`, and carries out their effects. The design is in [`actd_replica::backup`].

use std::{
    cell::Cell,
    path::Path,
    sync::Arc,
    time::{Duration, Instant},
};

use actd_config::Config;
use actd_control::backup::{
    Host, Peer, core,
    core::{Backup, REPORT_TIMEOUT},
    messages::{Effect, Message, Tick},
    recorder,
    recorder::BackupSender,
    rounds,
    rounds::{ROUND_TIMEOUT, ReadRound, Rounds},
    shipper::Rank,
    spill::SpillFile,
    timeline::ClockState,
    uploader,
    uploader::Uploader,
};
use actd_kit::{
    actor::{Environment, Mailbox, Worker, jobs, placement::ActorThreads, threads, timers::unix_time},
    backup_options::KeepRule,
};
use actd_replica::{
    backup::{Error, object::Key, settings::BackupSettings, target::Target},
    peer::dial::run_on,
};
use actd_store::{apply::View, cluster::Member, storage::layout::RESTORE_DIR};
use anyhow::{Context, anyhow, bail};
use xxhash_rust::xxh3::xxh3_64;

use crate::node::{Caller, LocalMember};

/// Time limit for uploading the last changes when the member stops.
const STOP_TIMEOUT: Duration = Duration::from_secs(8);

/// A backup whose settings are checked.
pub(crate) struct PreparedBackup {
    pub target: Target,
    rule: KeepRule,
    pub settings: BackupSettings,
    pub sender: BackupSender,
    mailbox: Mailbox<Message, Tick>,
}

/// Fails if a restore into the data directory has begun and not ended. The member would start with an empty store.
pub(crate) fn check_restore_is_complete(config: &Config) -> anyhow::Result<()> {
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
    /// Returns `None` without `--backup-url`. Does not access the target, so the member starts even if it is down.
    pub(crate) fn new(config: &Config) -> anyhow::Result<Option<Self>> {
        let Some((url, rule)) = config.backup().map_err(|e| anyhow!(e))? else { return Ok(None) };
        let key = Key::read(&config.backup_key_file)?;
        let url_hash = xxh3_64(config.backup_url.trim_start_matches("file://").trim_end_matches('/').as_bytes()) as u32;
        let settings = BackupSettings { url_hash: Some(url_hash), key_hash: key.as_ref().map(Key::hash) };
        let target = Target::new(&url, key).context("cannot use --backup-url")?;
        let (sender, mailbox) = recorder::mailbox();
        Ok(Some(Self { target, rule, settings, sender, mailbox }))
    }

    fn start(self, actor_threads: &mut ActorThreads, config: &Config, local: &Arc<LocalMember>) -> anyhow::Result<()> {
        let wiring = core::Wiring {
            host: Box::new(ReplicaHost(local.clone())),
            view: local.view().clone(),
            state: local.backup().clone(),
            own: self.sender,
            base_interval: self.rule.base_interval(),
        };
        let member = Arc::new(uploader_wiring(self.target, self.rule, local));
        let effects = Effects {
            local: local.clone(),
            uploader: Cell::new(Some(Uploader::new(member.clone()))),
            member,
            upload_worker: Worker::with_thread("backup-changes").context("cannot start a thread for the backup")?,
            spill_file: Cell::new(SpillFile::new(config.member_path().join("backup-queue"))),
        };
        let core = Backup::new(wiring, Instant::now());
        actor_threads.start(self.mailbox, effects, move || core);
        Ok(())
    }
}

/// Must be called when the member has joined its cluster. Returns `None` if there is no continuous backup.
pub(crate) fn start(
    actor_threads: &mut ActorThreads,
    config: &Config,
    local: &Arc<LocalMember>,
    backup: Option<PreparedBackup>,
) -> anyhow::Result<Option<BackupSender>> {
    let sender = backup.as_ref().map(|backup| backup.sender.clone());
    let host = Box::new(ReplicaHost(local.clone()));
    let wiring =
        rounds::Wiring { host, view: local.view().clone(), state: local.backup().clone(), backup: sender.clone() };
    let rounds = Rounds::new(wiring, Instant::now(), unix_time());
    if let Some(backup) = backup {
        backup.start(actor_threads, config, local)?;
    }
    let (_sender, mailbox) = Mailbox::new("timeline", 1, usize::MAX);
    actor_threads.start(mailbox, ReplicaHost(local.clone()), move || rounds);
    Ok(sender)
}

/// Uploads what the backup lacks. Must be called after the applier has stopped.
pub(crate) async fn finish(backup: BackupSender) {
    let (signal, finished) = flume::bounded(0);
    let _ = backup.sender.send_unlimited(Message::Finish(signal));
    if tokio::time::timeout(STOP_TIMEOUT, finished.recv_async()).await.is_err() {
        tracing::warn!(
            "cannot complete the backup within {STOP_TIMEOUT:?}; another member or the next start will complete it"
        );
    }
}

fn uploader_wiring(target: Target, rule: KeepRule, local: &Arc<LocalMember>) -> uploader::Wiring {
    let runtime = tokio::runtime::Handle::current();
    // Each closure below owns a handle of the member.
    let reader = local.clone();
    let identified = local.clone();
    let clock = ReplicaHost(local.clone());
    uploader::Wiring {
        target,
        rule,
        cluster_id: local.settings().cluster_id,
        member_id: local.settings().member_id,
        identity: Box::new(move || identified.peer_client().identity().random),
        storage: local.storage().clone(),
        view: local.view().clone(),
        timeline: local.backup().timeline.clone(),
        wait_until_current: Box::new(move || {
            let reader = reader.clone();
            let read = async move { reader.linearizable_view(&Caller::MEMBER).await.map_err(|e| e.to_string()) };
            let view = jobs::block_on(run_on(&runtime, read)).unwrap_or_else(|e| Err(e.to_string()));
            view.map(drop).map_err(|e| format!("cannot compare the backup with the cluster: {e}"))
        }),
        clock_state: Box::new(move || clock.clock_state()),
        metrics: local.metrics().control.clone(),
    }
}

/// The uploader and the file move to a thread for each job, and come back. The actor starts only one such job at a
/// time.
struct Effects {
    local: Arc<LocalMember>,
    member: Arc<uploader::Wiring>,
    uploader: Cell<Option<Uploader>>,
    upload_worker: Worker,
    spill_file: Cell<SpillFile>,
}

impl Environment<Backup> for Effects {
    async fn run(&self, effect: Effect) -> Message {
        match effect {
            Effect::AskForStates(ids) => {
                let members = self.local.view().load().members.clone();
                let asked: Vec<_> = ids.into_iter().filter_map(|id| members.get(id)).collect();
                let reports = self.local.peer_client().reports(&asked, REPORT_TIMEOUT).await;
                Message::States(reports.into_iter().map(|(id, report)| (id, report.backup)).collect())
            }
            Effect::Spill(blocks) => {
                let mut file = self.spill_file.take();
                let (spilled, file) = Worker::default().run(move || (file.write(blocks).ok(), file)).await;
                self.spill_file.set(file);
                Message::Spilled(spilled)
            }
            Effect::Upload(changes) => {
                let mut uploader = self.uploader.take().expect("one upload runs at a time");
                let (result, uploader) = self.upload_worker.run(move || (uploader.upload(changes), uploader)).await;
                self.uploader.set(Some(uploader));
                Message::Uploaded(result)
            }
            Effect::LookUp(object) => {
                let target = self.member.target.clone();
                let look_up = move || {
                    if target.exists(&object).map_err(|e| e.to_string())? {
                        Ok(())
                    } else {
                        Err(format!("it is missing the objects from member {:x}", object.member_id))
                    }
                };
                Message::LookedUp(
                    jobs::run_on_thread("backup-lookup", look_up).await.unwrap_or_else(|e| Err(e.to_string())),
                )
            }
            Effect::Base(job) => {
                let member = self.member.clone();
                let run = move || {
                    threads::lower_priority();
                    member.run(job)
                };
                let result = jobs::run_on_thread("backup-base", run).await;
                Message::BaseStep(result.unwrap_or_else(|e| Err(Error::Failed(format!("cannot start a thread: {e}")))))
            }
        }
    }
}

struct ReplicaHost(Arc<LocalMember>);

impl Environment<Rounds> for ReplicaHost {
    async fn run(&self, ReadRound: ReadRound) -> rounds::Message {
        rounds::Message::RoundEnded(self.0.catches_up_within(ROUND_TIMEOUT).await)
    }
}

impl Host for ReplicaHost {
    fn rank(&self) -> Rank {
        rank(&self.0, self.0.settings().member_id)
    }

    fn peers(&self) -> Vec<Peer> {
        let peer = |member: &Member| {
            let connected_since = self.0.connected_since(member.id)?;
            let report = self.0.member_connections().report(member.id);
            Some(Peer {
                rank: rank(&self.0, member.id),
                connected_since,
                runs_actd: report.runs_actd(),
                state: report.backup,
                newest: report.backup_newest,
            })
        };
        let view = self.0.view().load();
        let others = view.members.iter().filter(|member| member.id != self.0.settings().member_id);
        others.filter_map(peer).collect()
    }

    fn clock_state(&self) -> ClockState {
        let difference = |id| {
            if id == self.0.settings().member_id {
                Some(Duration::ZERO)
            } else {
                Some(self.0.connected_since(id).and(self.0.member_connections().latency(id).clock)?.difference())
            }
        };
        let view = self.0.view().load();
        let voters = view.members.iter().filter(|member| !member.is_learner);
        ClockState::of(&voters.map(|member| difference(member.id)).collect::<Vec<_>>())
    }

    fn is_alone(&self, view: &View) -> bool {
        self.0.raft_status().can_skip_read_round(view.applied_term, view.applied_index)
    }

    fn is_healthy(&self) -> bool {
        let is_corrupt = uploader::corrupt_members(&self.0.view().load()).contains(&self.0.settings().member_id);
        !self.0.is_disk_full() && !self.is_store_damaged() && !is_corrupt
    }

    fn is_store_damaged(&self) -> bool {
        self.0.storage().load().damage().is_some()
    }

    fn lacks_key(&self) -> bool {
        let settings_of = |member: &Member| self.0.member_connections().report(member.id).backup_settings;
        self.0.backup().settings.key_hash.is_none()
            && self.0.view().load().members.iter().filter_map(settings_of).any(|settings| settings.key_hash.is_some())
    }
}

fn rank(local: &LocalMember, member_id: u64) -> Rank {
    let is_voter = local.view().load().members.get(member_id).is_some_and(|member| !member.is_learner);
    Rank { is_leader: member_id == local.raft_status().read().leader, is_voter, member_id }
}
