//! Finds the problems of this member and its cluster, once a second. Everything that tells an operator about problems
//! uses this list: the dashboard, `actdctl top` and `doctor`, `/readyz?verbose`, the log and the alerts.
//!
//! [`Detector`] decides which problems exist. This file collects what it needs to know, logs when a problem begins and
//! ends, and protects the member when its disk is almost full. The texts are in `telemetry::problems`.

mod detector;
mod history;
#[cfg(test)]
mod tests;

use std::{
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::{Duration, Instant, SystemTime, UNIX_EPOCH},
};

use arc_swap::{ArcSwap, ArcSwapOption};
use detector::{Bottleneck, Detector, DiskObservation, MemberObservation, Observation};
use history::{IndexHistory, LeaderChanges};

use super::{KeySizes, Load, Replica, load::CLIENTS};
use crate::{
    accounts::owners,
    actor::{Registry, shell::exit_on_thread_panic},
    cluster::ids::hex,
    config::ActorState,
    mvcc::prefix_sizes,
    pb::etcdserverpb::AlarmType,
    peer::MemberReport,
    raft,
    snapshot::Snapshotter,
    telemetry::{
        logs::timestamp,
        problems::{
            DISK_HANGS, DISK_SLOW, ENTRIES_LOST, Problem, ProblemKind, SLOW_REQUESTS, STORE_DAMAGED, STORE_FILLS,
            STORE_FULL, Severity, WRITES_PAUSED,
        },
        refusals,
    },
    tls::certificate_ends,
};

/// While less than this multiple of the reserve is free, the disks are checked at each update. Much can be written in a
/// second.
const FREQUENT_CHECKS_BELOW: u64 = 8;
/// The problems that a member tells the others, because clients of all members may notice them.
static REPORTED_TO_OTHERS: [&ProblemKind; 6] =
    [&ENTRIES_LOST, &DISK_HANGS, &STORE_DAMAGED, &WRITES_PAUSED, &DISK_SLOW, &SLOW_REQUESTS];
/// Certificates are read again after this time.
const CERTIFICATE_INTERVAL: Duration = Duration::from_secs(60);

/// What is watched outside of this process.
#[derive(Clone, Debug, Default)]
pub struct WatchedFiles {
    /// The directories of the data and of the log.
    pub dirs: Vec<String>,
    /// The free disk space below which the member accepts no writes. `None`: 256 MiB, at most a tenth of the disk.
    pub reserve_bytes: Option<u64>,
    pub certificate_files: Vec<String>,
    /// Files with the certificates of trusted authorities.
    pub ca_files: Vec<String>,
}

/// The problems that exist now.
pub struct Problems {
    current: ArcSwap<Vec<Problem>>,
    detector: Mutex<Detector>,
    split: ArcSwapOption<String>,
    started_at: Instant,
    replica: Arc<Replica>,
    registry: Registry,
    snapshotter: Snapshotter,
    files: WatchedFiles,
    /// The newest state of the files. It is read on another thread, because a disk may not respond.
    file_state: Mutex<FileState>,
    is_reading_files: AtomicBool,
    /// Whether a quorum of other members has disk space, so that this member need not store log entries.
    others_have_space: AtomicBool,
}

#[derive(Clone, Default)]
struct FileState {
    disks: Vec<DiskObservation>,
    certificates: Vec<(String, Duration)>,
    certificates_read_at: Option<Instant>,
}

impl Problems {
    pub(super) fn new(
        replica: Arc<Replica>,
        registry: Registry,
        snapshotter: Snapshotter,
        files: WatchedFiles,
    ) -> Self {
        let problems = Self {
            current: ArcSwap::default(),
            detector: Mutex::default(),
            split: ArcSwapOption::default(),
            started_at: Instant::now(),
            replica,
            registry,
            snapshotter,
            files,
            file_state: Mutex::default(),
            is_reading_files: AtomicBool::new(false),
            others_have_space: AtomicBool::new(true),
        };
        // A member that starts with a full disk must not accept all entries that it has missed.
        problems.protect_disks(&problems.files.read_disks());
        problems
    }

    /// Returns all problems that exist now, the worst first.
    pub fn current(&self) -> Arc<Vec<Problem>> {
        self.current.load_full()
    }

    /// Sets the description of another cluster that has the id of this one.
    pub fn set_split(&self, split: Option<String>) {
        self.split.store(split.map(Arc::new));
    }

    /// Returns the free space of the fullest disk. `None` if no disk could be read.
    pub fn disk_free_bytes(&self) -> Option<u64> {
        self.lock_file_state().disks.iter().map(|disk| disk.free_bytes).min()
    }

    fn lock_file_state(&self) -> MutexGuard<'_, FileState> {
        self.file_state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns whether a disk could fill up within a second. [`Self::update`] must then be called ten times a second.
    pub fn is_space_short(&self) -> bool {
        self.lock_file_state().disks.iter().any(|disk| disk.free_bytes / FREQUENT_CHECKS_BELOW < disk.reserve_bytes)
    }

    /// Watches the disks, and searches for problems if `is_search_due` is true, which it must be once a second.
    pub fn update(self: &Arc<Self>, load: &Load, key_sizes: &KeySizes, is_search_due: bool) {
        if is_search_due || self.is_space_short() {
            self.read_files();
        }
        if !is_search_due {
            return;
        }
        let observation = self.observe(load, key_sizes);
        self.adapt_to_disk_space(&observation);
        let problems = self.detector.lock().unwrap_or_else(PoisonError::into_inner).update(&observation);
        let ids = problems.iter().map(|problem| &problem.id);
        let own = ids.filter(|id| REPORTED_TO_OTHERS.iter().any(|kind| kind.id == id.as_str()));
        self.replica.own_problems.store(Arc::new(own.cloned().collect()));
        let before = self.current.swap(Arc::new(problems.clone()));
        log_changes(&before, &problems);
    }

    fn observe(&self, load: &Load, key_sizes: &KeySizes) -> Observation {
        let (now, replica) = (Instant::now(), &self.replica);
        let (raft, view) = (replica.raft_status.read(), replica.view.load());
        let own_id = replica.settings.member_id;
        let progress = load.raft_inspection().map(|raft| raft.progress).unwrap_or_default();
        let members = view.members.iter().map(|member| {
            let is_self = member.id == own_id;
            let report = match is_self {
                true => MemberReport::new(replica.is_disk_full.load(Relaxed), Vec::new(), 0),
                false => replica.member_connections.report(member.id),
            };
            MemberObservation {
                id: member.id,
                name: match member.name.is_empty() {
                    true => format!("the new member at {}, which has not started yet,", member.peer_urls.join(" and ")),
                    false => member.name.clone(),
                },
                is_learner: member.is_learner,
                is_standby: replica.is_standby(member),
                is_connected: is_self || replica.connected_since(member.id).is_some(),
                matched: progress.iter().find(|progress| progress.id == member.id).map(|progress| progress.matched),
                wrong_urls: replica
                    .member_connections
                    .has_wrong_address(member.id)
                    .then(|| member.peer_urls.join(" and ")),
                revision_difference: replica.view.revisions.difference(&report.revisions),
                release: report.release,
                is_disk_full: report.is_disk_full,
                problems: report.problems,
                backup_difference: report
                    .backup_settings
                    .filter(|_| !replica.backup.url.is_empty())
                    .and_then(|other| replica.backup.settings.difference(other)),
            }
        });
        let actors = self.registry.actors();
        let paused = actors.iter().filter(|actor| actor.controls.state() != ActorState::Running);
        let log_turn = actors.iter().find(|actor| actor.name == "wal").and_then(|actor| actor.current_turn(now));
        let syncs = &replica.metrics.wal_sync_times.with(&[]);
        let files = self.lock_file_state().clone();
        let (store_bytes, quota_bytes) = (view.store_bytes(), replica.settings.quota_bytes);
        let is_half_full = quota_bytes.is_some_and(|quota| store_bytes > quota / 2);
        let [largest_prefix, growing_prefix] = if is_half_full { key_sizes.public_prefixes() } else { [None, None] };
        let owners = replica.accounts.owners.reports(now);
        let shows_keys = !view.auth.is_enabled();
        Observation {
            uptime: now - self.started_at,
            unix_time: unix_time(),
            own_id,
            leader: raft.leader,
            is_leadership_transferred: raft.is_leadership_transferred,
            members: members.collect(),
            missing_voters: view.members.missing_voters(),
            replacements: view.members.replacements().cloned().collect(),
            last_index: raft.last_index,
            commit: raft.commit,
            lost_by_cluster: raft.lost_by_cluster,
            applied: view.applied_index,
            has_corrupt_alarm: view.alarms.is_active(AlarmType::Corrupt),
            has_space_alarm: view.alarms.is_active(AlarmType::Nospace),
            store_damage: replica.storage.damage().as_deref().cloned(),
            store_bytes,
            quota_bytes,
            largest_prefix,
            growing_prefix,
            main_writer: owners::main_writer(&owners),
            heavy_writes: owners::heavy_writes(&owners),
            heavy_reads: owners::heavy_reads(&owners, shows_keys),
            full_prefixes: self.full_prefixes(shows_keys),
            disks: files.disks,
            is_disk_full: replica.is_disk_full.load(Relaxed),
            log_syncs: (syncs.counts().total(), syncs.sum()),
            log_write_time: log_turn.map_or(Duration::ZERO, |(_, time)| time),
            store_sync_time: self.snapshotter.checkpoint_time(now),
            paused_actors: paused.map(|actor| actor.name.to_owned()).collect(),
            bottleneck: load.bottleneck().filter(|(actor, _)| *actor != CLIENTS).map(|(actor, _)| Bottleneck {
                actor: match view.members.iter().find(|member| actor == format!("peer-{}", hex(member.id))) {
                    Some(member) => format!("the member {}", member.name),
                    None => format!("the actor {actor}"),
                },
                wait_time: load.wait_time(actor),
                reason: load.explain_wait(actor),
            }),
            refusals: refusals::counts(),
            certificates: files.certificates,
            split: self.split.load().as_deref().cloned(),
            backup_rival: replica.backup.rival.load().as_deref().map(ToString::to_string),
            backup_problem: replica.backup.problem.load().as_deref().cloned(),
        }
    }

    /// Describes the prefixes that refuse writes. Contains their names if `shows_keys` is true.
    fn full_prefixes(&self, shows_keys: bool) -> Vec<String> {
        let describe = |(prefix, owner): (String, String)| match shows_keys {
            true => format!("writes of {owner} below {prefix} are refused"),
            false => format!("writes of {owner} are refused"),
        };
        self.replica.accounts.budgets.full_prefixes().into_iter().map(describe).collect()
    }

    /// Names the keys behind the current problems. While authentication is enabled, the texts of problems do not contain
    /// them, because everyone can read these texts.
    pub fn keys_behind_problems(&self) -> Vec<String> {
        let now = Instant::now();
        let mut found = owners::heavy_reads(&self.replica.accounts.owners.reports(now), true);
        found.extend(self.full_prefixes(true));
        if self.current().iter().any(|problem| [STORE_FULL.id, STORE_FILLS.id].contains(&problem.id.as_str()))
            && let Some((prefix, _)) = prefix_sizes::largest_prefix(&self.replica.view.load().kv.index)
        {
            found.push(format!("most of the data is below {}", String::from_utf8_lossy(&prefix)));
        }
        found
    }

    /// Reads the free disk space and the certificates on a thread that may block.
    fn read_files(self: &Arc<Self>) {
        if self.is_reading_files.swap(true, Relaxed) {
            return;
        }
        let problems = self.clone();
        tokio::task::spawn_blocking(exit_on_thread_panic("disk check", move || {
            let mut state = problems.lock_file_state().clone();
            state.disks = problems.files.read_disks();
            problems.protect_disks(&state.disks);
            if state.certificates_read_at.is_none_or(|at| at.elapsed() >= CERTIFICATE_INTERVAL) {
                state.certificates_read_at = Some(Instant::now());
                state.certificates = problems.files.read_certificates();
            }
            *problems.lock_file_state() = state;
            problems.is_reading_files.store(false, Relaxed);
        }));
    }

    /// While a disk is almost full, this member accepts no writes of its clients. It accepts log entries only if the quorum
    /// needs it, and only as many as fit. It still votes.
    fn protect_disks(&self, disks: &[DiskObservation]) {
        let replica = &self.replica;
        let was_full = replica.is_disk_full.load(Relaxed);
        let is_full = disks.iter().any(|disk| disk.is_full(was_full));
        replica.is_disk_full.store(is_full, Relaxed);
        // Entries that are not applied yet will need more of the space that is free now.
        let is_applying = replica.view.load().applied_index < replica.raft_status.read().commit;
        let bytes = match (was_full, is_full) {
            (false, false) => return,
            (true, false) => None,
            (_, true) if is_applying || self.others_have_space.load(Relaxed) => Some(0),
            (_, true) => disks.iter().map(DiskObservation::room_for_entries).min(),
        };
        replica.raft.control(raft::Control::LimitEntries(bytes));
    }

    /// Adapts this member to the disk space of all members. If its own disk is almost full, it hands over the leadership. If
    /// no quorum has space, all members refuse new data, but clients can still delete and compact keys.
    fn adapt_to_disk_space(&self, now: &Observation) {
        self.replica.lacks_space_quorum.store(now.lacks_space_quorum(), Relaxed);
        self.others_have_space.store(now.others_have_space(), Relaxed);
        if now.is_disk_full
            && self.replica.raft_status.read().is_leader
            && let Some((to, false)) = self.replica.successor(|_| ())
        {
            tracing::info!(to = format!("{to:x}"), "transferring leadership, because the disk is almost full");
            self.replica.raft.control(raft::Control::TransferLeadership { to });
        }
    }
}

impl WatchedFiles {
    /// Returns the files with certificates, and when they expire.
    fn read_certificates(&self) -> Vec<(String, Duration)> {
        // The first certificate in a file is the one that this member presents. The others belong to its issuers.
        let own = self.certificate_files.iter().filter_map(|file| Some((file, *certificate_ends(file).first()?)));
        // Old authorities often stay in the file, so the last one to expire counts.
        let authorities =
            self.ca_files.iter().filter_map(|file| Some((file, certificate_ends(file).into_iter().max()?)));
        own.chain(authorities).map(|(file, end)| (file.clone(), end)).collect()
    }

    fn read_disks(&self) -> Vec<DiskObservation> {
        self.dirs.iter().filter_map(|dir| self.read_disk(dir)).collect()
    }

    fn read_disk(&self, dir: &str) -> Option<DiskObservation> {
        const DEFAULT_RESERVE_BYTES: u64 = 256 << 20;
        let disk = rustix::fs::statvfs(dir).ok()?;
        let default = || DEFAULT_RESERVE_BYTES.min(disk.f_blocks * disk.f_frsize / 10);
        Some(DiskObservation {
            path: dir.to_owned(),
            free_bytes: disk.f_bavail * disk.f_frsize,
            reserve_bytes: self.reserve_bytes.unwrap_or_else(default),
        })
    }
}

/// Logs the problems that have begun or ended.
fn log_changes(before: &[Problem], now: &[Problem]) {
    let is_in = |list: &[Problem], problem: &Problem| list.iter().any(|other| other.id == problem.id);
    for problem in now.iter().filter(|problem| !is_in(before, problem)) {
        let Problem { id, text, effect, advice, .. } = problem;
        match problem.severity {
            Severity::Critical => tracing::error!(problem = id, effect, advice, "{text}"),
            Severity::Warning => tracing::warn!(problem = id, effect, advice, "{text}"),
            Severity::Note => tracing::info!(problem = id, effect, advice, "{text}"),
        }
    }
    for problem in before.iter().filter(|problem| !is_in(now, problem)) {
        tracing::info!(problem = problem.id, since = problem.since, "this problem has ended: {}", problem.text);
    }
}

#[allow(clippy::disallowed_methods)] // problems are shown with the time at which they began
fn unix_time() -> Duration {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()
}

/// Formats a time since 1970, in whole seconds: `2026-12-23T12:03:07Z`.
pub fn format_time(unix_time: Duration) -> String {
    format!("{}Z", timestamp(unix_time).get(..19).unwrap_or_default())
}

/// Formats a size with one unit: `1.5 GiB`.
fn format_bytes(bytes: u64) -> String {
    const UNITS: [&str; 5] = ["B", "KiB", "MiB", "GiB", "TiB"];
    let (mut size, mut unit) = (bytes as f64, 0);
    while size >= 1024.0 && unit + 1 < UNITS.len() {
        (size, unit) = (size / 1024.0, unit + 1);
    }
    if unit > 0 && size < 10.0 { format!("{size:.1} {}", UNITS[unit]) } else { format!("{size:.0} {}", UNITS[unit]) }
}
