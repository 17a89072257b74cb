//! Opens the data directory: checks that the log and the store match, and recovers the state that raft starts with.

use std::{collections::BTreeMap, fs, os::unix::fs::DirBuilderExt, path::Path, sync::Arc};

use actd_client::pb::{
    etcdserverpb::Metadata,
    raftpb::{ConfChange, Entry, EntryType},
};
use actd_config::Config;
use actd_control::membership::{identity_file, json_file, recovery_file};
use actd_kit::{actor::jobs, memory::buffer_bytes};
use actd_replica::{
    peer::identity::random,
    raft::{EntryId, Recovered},
    snapshot::import,
    wal::{self, ReadLog, Wal},
};
use actd_store::{
    apply,
    cluster::{Change, Member, Members, bootstrap, identity::Identity, ids::hex, version::ETCD_VERSION},
    lease,
    mvcc::saved_index::{self, SavedIndex},
    request::{CommittedEntry, LoggedRequest, Request, log_format::with_enough_stack},
    storage::{CurrentStore, FjallStorage, Options, WriteBatch, layout::StoreDir},
};
use anyhow::{Context, bail, ensure};
use prost::Message;

use super::{etcd_files, wiring::CATCH_UP_BYTES_MAX};
use crate::lifecycle::{
    Starting,
    joining::{auto_join::FirstStartFile, created_alone, initial_snapshot, join, standby},
};

#[derive(Clone, Copy, Debug)]
pub(crate) struct Ids {
    pub member: u64,
    pub cluster: u64,
}

pub(crate) struct OpenedData {
    pub ids: Ids,
    pub identity: Identity,
    pub wal: Wal,
    pub recovered: Recovered,
    pub storage: Arc<CurrentStore>,
    pub apply_core: apply::Applier,
    pub apply_settings: apply::Settings,
    /// The directory of the stores. It is locked, so that no other process can open them.
    pub stores: StoreDir,
    /// The ids and peer URLs of the members at the first start of this member. Empty once its own member list contains
    /// it.
    pub first_peers: BTreeMap<u64, Vec<String>>,
    pub has_created_alone: bool,
}

/// The log and the store, which match each other. The log is still unchanged.
struct ReadData {
    ids: Ids,
    log: ReadLog,
    storage: Arc<CurrentStore>,
    apply_settings: apply::Settings,
    apply_core: apply::Applier,
}

/// The steps that a start needs besides opening the log.
#[derive(Clone, Copy, Debug)]
struct Plan {
    /// The data may come from a restore, so the other members must be asked whether this id has served before.
    waits_for_earlier_members: bool,
    /// The identity gets the revision with which the cluster begins.
    records_first_revision: bool,
    /// This member drops uncommitted entries and all other members, unless `actdctl recover` has left a request.
    forces_new_cluster: bool,
}

/// Creates or imports the data at the first start. Then continues with [`read`], [`decide`] and [`write()`].
pub(crate) async fn open(config: &Config, store_options: &Options, starting: &Starting) -> anyhow::Result<OpenedData> {
    let stores = lock_directory(config)?;
    let mut options = wal::Options::new(config.wal_path());
    options.unsafe_no_fsync = config.unsafe_no_fsync;
    // The directory of the log may not exist yet.
    if let Some(space) = options.dir.ancestors().find_map(|dir| actd_kit::disk::space(&dir.join(".")).ok()) {
        options.fit_to_disk(space.total_bytes);
    }
    let log_exists = Wal::exists(&*options.disk, &options.dir)?;
    // IMPORTANT: check this before the import, which would replace the store by etcd's old database.
    stores.check_current_is_not_lost()?;
    etcd_files::import(Path::new(&config.data_dir), log_exists.then_some(&options), &stores, &starting.waiting)?;
    let had_store = stores.current_name()?.is_some();
    let (peers_path, mut has_created_alone) = (config.member_path().join("first-peers.json"), false);
    if !log_exists && had_store {
        // A member without its log must not start (D-24).
        bail!(
            "{} has a store, but there is no WAL in {}: the WAL was lost or replaced; put it back, or start with an \
             empty data directory as a new member",
            config.member_path().display(),
            config.wal_path().display()
        );
    }
    if !log_exists {
        let initial = join::bootstrap_member(config, starting).await?;
        let is_creating = !initial.entries.is_empty();
        if is_creating && let Some(snapshot) = initial_snapshot::find(config)? {
            tracing::info!(snapshot, "creating the cluster from a snapshot");
            starting.waiting.set("it is restoring --initial-snapshot");
            initial_snapshot::restore(config, snapshot, initial, stores)
                .with_context(|| format!("cannot restore {snapshot}"))?;
            return Box::pin(open(config, store_options, starting)).await;
        }
        has_created_alone = is_creating && initial.initial_members.len() == 1;
        if has_created_alone {
            created_alone::record(config)?;
        }
        // A member that restarts before it has the member list must still reach the others, to learn if they have
        // removed it.
        let peers = initial.initial_members.iter().map(|member| (member.id, &member.peer_urls));
        json_file::write(&peers_path, &peers.collect::<BTreeMap<_, _>>())?;
        identity_file::write(&config.member_path(), &initial.identity)?;
        let metadata = Metadata { node_id: Some(initial.ids.member), cluster_id: Some(initial.ids.cluster) };
        Wal::create(options.clone(), &metadata, &initial.entries, initial.hard_state.as_ref())?.close()?;
    } else if !config.force_new_cluster {
        tracing::info!("the data directory already has data; ignoring --initial-* and --discovery-*");
    }
    FirstStartFile::delete(config)?;
    starting.waiting.set("it is opening its data");

    // IMPORTANT: after an error, these values are dropped before `stores`, so the store is closed while it is still
    // locked.
    let ReadData { ids, log, storage, apply_settings, apply_core } =
        read(config, options, &stores, store_options, had_store)?;
    let members = apply_core.members();
    if members.is_removed(ids.member) {
        // A removed member must not start again with this data (C-17).
        bail!(standby::after_removal(config, &starting.client, ids, members, Vec::new(), false).await?);
    }
    members.check_release(apply_settings.release)?;
    let first_peers = match members.get(ids.member) {
        Some(_) => json_file::delete(&peers_path).map(|()| BTreeMap::new())?,
        None => json_file::read(&peers_path)?.unwrap_or_default(),
    };
    let stored_identity = identity_file::read(&config.member_path())?;

    let (_, last_term) = last_entry(log.recovered());
    let plan = decide(stored_identity.as_ref(), last_term, log_exists, config.force_new_cluster);
    if plan.waits_for_earlier_members {
        join::wait_for_earlier_members(starting, ids, members).await;
    }

    // The log is changed only after all checks have passed.
    let mut identity = stored_identity.unwrap_or_default();
    let (wal, recovered) = write(config, plan, log, &mut identity, &apply_core, ids.member)?;
    Ok(OpenedData {
        ids,
        identity,
        wal,
        recovered,
        storage,
        apply_core,
        apply_settings,
        stores,
        first_peers,
        has_created_alone,
    })
}

/// Creates the data directory if it is missing, and locks it against other processes.
fn lock_directory(config: &Config) -> anyhow::Result<StoreDir> {
    let member_dir = config.member_path();
    fs::DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(&member_dir)
        .with_context(|| format!("cannot create the data directory {}", member_dir.display()))?;
    let data_dir = Path::new(&config.data_dir);
    if data_dir.join("proxy").exists() {
        bail!("the data directory {} contains data from an etcd proxy; choose another --data-dir", config.data_dir);
    }
    Ok(StoreDir::open(data_dir)?)
}

/// Reads the log and the store, and checks that they match. Opening the store completes an interrupted installation of
/// a snapshot, and creates an empty store at the first start.
fn read(
    config: &Config,
    options: wal::Options,
    stores: &StoreDir,
    store_options: &Options,
    had_store: bool,
) -> anyhow::Result<ReadData> {
    let (mut log, store, saved_index) = read_in_parallel(options, stores, store_options)?;
    let recovered_log = log.recovered();
    let ids = Ids {
        member: recovered_log.metadata.node_id.unwrap_or(0),
        cluster: recovered_log.metadata.cluster_id.unwrap_or(0),
    };
    let last_compacted = recovered_log.snapshot.index();
    if last_compacted > 0 && !had_store {
        // A member without its store must not start (D-24).
        bail!(
            "the WAL in {} begins after entry {}, so there was a store, but {} has none; restore the store or start \
             with an empty data directory as a new member",
            config.wal_path().display(),
            last_compacted,
            config.member_path().display()
        );
    }
    let store = match store {
        Some(store) => store,
        None => {
            import::finish_install(stores, last_compacted)?;
            stores.open_current(store_options)?
        }
    };
    let storage = Arc::new(CurrentStore::new(store));
    let apply_settings = apply::Settings {
        member_id: ids.member,
        release: ETCD_VERSION.parse().context("invalid ETCD_VERSION")?,
        min_lease_ttl: lease::min_ttl(config.election_ticks(), config.heartbeat_interval_ms),
        max_learners: config.learners_max(),
        persist_lease_checkpoints: config.feature_gates.enabled("LeaseCheckpointPersist"),
        quota_bytes: config.quota(),
    };
    let mut apply_core = apply::Applier::open_with_index(storage.clone(), apply_settings.clone(), saved_index)
        .context("cannot read the store")?;
    let applied = apply_core.applied_index().max(storage.load().last_applied());
    stores.check_progress(apply_core.view().progress())?;
    log.check_contains(applied)?;
    // The log may come from a process with more memory, and the entries that are applied next may need all that there
    // is.
    log.release_entries(apply_core.applied_index(), buffer_bytes(CATCH_UP_BYTES_MAX));
    replay_log(log.recovered(), &mut apply_core, applied).with_context(|| {
        let hint = if Path::new(&config.data_dir).join("member/snap/db").exists() {
            "; if etcd has used this data directory meanwhile, move member/store away to import etcd's data again"
        } else {
            ""
        };
        format!("{} does not match the store{hint}", config.wal_path().display())
    })?;
    Ok(ReadData { ids, log, storage, apply_settings, apply_core })
}

/// `last_term` is the term of the log's last entry. `had_log` is false if this start has created the log.
fn decide(identity: Option<&Identity>, last_term: u64, had_log: bool, force_new_cluster: bool) -> Plan {
    // If no leader has written to this log yet, the store has the data with which the cluster begins.
    let is_initial_log = last_term == bootstrap::FIRST_TERM;
    Plan {
        waits_for_earlier_members: is_initial_log && identity.is_none() && !force_new_cluster,
        records_first_revision: is_initial_log && identity.is_none_or(|identity| identity.first_revision == 0),
        forces_new_cluster: force_new_cluster && had_log,
    }
}

/// Returns the id of the first request in which a member has published its name. Returns `None` if the store does not
/// contain that request yet, or if the log was truncated.
fn first_request_id(log: &wal::Recovered, applied: u64) -> Option<u64> {
    if log.snapshot.term() > bootstrap::FIRST_TERM || log.last_released.is_some() {
        return None;
    }
    let requests =
        log.entries.iter().filter(|entry| entry.index() <= applied && entry.r#type() == EntryType::EntryNormal);
    requests.filter_map(|entry| entry.data.as_ref()).find_map(|data| {
        with_enough_stack(data, || {
            let LoggedRequest { header, request, .. } = LoggedRequest::decode(data).ok()?;
            matches!(request, Request::ClusterMemberAttrSet(_)).then_some(header.id)
        })
    })
}

/// Opens the log for writing, which truncates a torn end, and carries out `plan`. A request of `actdctl recover` is
/// read only now, because it must match the end of the opened log.
fn write(
    config: &Config,
    plan: Plan,
    log: ReadLog,
    identity: &mut Identity,
    apply_core: &apply::Applier,
    member_id: u64,
) -> anyhow::Result<(Wal, Recovered)> {
    let (members, applied, learners_max) = (apply_core.members(), apply_core.applied_index(), config.learners_max());
    let wal::Recovered { snapshot, last_released, .. } = log.recovered();
    let last_compacted = last_released.unwrap_or(EntryId { index: snapshot.index(), term: snapshot.term() });
    let (mut log, mut recovered_log) = Wal::open_read(log)?;
    if plan.records_first_revision {
        identity.first_revision = apply_core.view().kv.revision;
        identity_file::write(&config.member_path(), identity)?;
    }
    // After a crash, a checkpoint may contain the first request although its identity was not saved. The applier does
    // not report that request again.
    if identity.random == 0
        && let Some(found) = first_request_id(&recovered_log, applied).and_then(|id| identity.after_first_request(id))
    {
        *identity = found;
        identity_file::write(&config.member_path(), identity)?;
    }
    // IMPORTANT: save the identity before changing the log. Otherwise a crash could leave two clusters with one
    // identity.
    let renew_identity = |index, term| {
        *identity = identity.recovered(random(), index, term);
        identity_file::write(&config.member_path(), identity)
    };
    recovery_file::delete_unaccepted(&config.member_path())?;
    if let Some(request) = recovery_file::accepted(&config.member_path(), member_id, log.last_index())? {
        // The whole log is kept: this member may have stored an acknowledged write without learning that it is
        // committed.
        recovered_log.hard_state.commit = Some(log.last_index());
        let changes = |members: &Members| match members.get(member_id) {
            Some(_) => Ok(request.changes(members)),
            None => {
                recovery_file::delete_accepted(&config.member_path())?;
                bail!(
                    "cannot recover the cluster, because the end of the WAL removes this member; nothing was changed; \
                 start it once with --force-new-cluster, which drops uncommitted entries"
                )
            }
        };
        force_new_cluster(&mut log, &mut recovered_log, apply_core, changes, renew_identity, learners_max)?;
        tracing::warn!("recovered the cluster with this member as its only member");
    } else if plan.forces_new_cluster {
        let own_member = Member {
            id: member_id,
            peer_urls: config.initial_advertise_peer_urls.iter().map(ToString::to_string).collect(),
            ..Member::default()
        };
        let changes = |members: &Members| Ok(bootstrap::force_new_cluster_changes(members, own_member));
        let (dropped_count, members_before) =
            force_new_cluster(&mut log, &mut recovered_log, apply_core, changes, renew_identity, learners_max)?;
        tracing::warn!(
            uncommitted_entries_dropped = dropped_count,
            members_before = members_before.join(","),
            "created a new cluster with this member only (--force-new-cluster); remove the flag before the next start"
        );
    }
    // Delete the request last, so that the next start completes an interrupted recovery. Other members may already
    // follow the new identity.
    recovery_file::delete_accepted(&config.member_path())?;
    let recovered = Recovered {
        last_compacted,
        entries: recovered_log.entries,
        hard_state: recovered_log.hard_state,
        conf_state: members.conf_state(),
        applied,
    };
    Ok((log, recovered))
}

/// Reads the log, opens the store and reads its saved key index, all at the same time, because each of them can take
/// long. Reads only the log if there is no store yet, or if the log decides which of two stores is used.
fn read_in_parallel(
    options: wal::Options,
    stores: &StoreDir,
    store_options: &Options,
) -> anyhow::Result<(ReadLog, Option<FjallStorage>, Option<SavedIndex>)> {
    if !stores.has_only_current()? {
        return Ok((ReadLog::new(options)?, None, None));
    }
    let read_index = || saved_index::load(&mut stores.open_saved_index()?).ok();
    let (log, (index, store)) =
        jobs::join(|| ReadLog::new(options), || jobs::join(read_index, || stores.open_current(store_options)));
    Ok((log?, Some(store?), index))
}

/// Returns the index and the term of the last entry.
pub(super) fn last_entry(log: &wal::Recovered) -> (u64, u64) {
    log.entries.last().map_or((log.snapshot.index(), log.snapshot.term()), |entry| (entry.index(), entry.term()))
}

/// Why a log and a store do not match.
#[derive(Debug, thiserror::Error)]
enum StoreMismatch {
    #[error(
        "the store has applied entry {applied}, but the WAL ends at {last}: the WAL was lost or replaced; put it back, \
         or start with an empty data directory as a new member"
    )]
    LogLost { applied: u64, last: u64 },
    #[error(
        "the store has applied only entry {applied}, but the WAL begins after {begin}: the store is older than its \
         WAL; put the newer store back, or start with an empty data directory as a new member"
    )]
    StoreOlder { applied: u64, begin: u64 },
}

/// Checks that the log matches the store, and applies the entries after the store's last checkpoint up to
/// `last_applied`. The member is then where it was before a crash, although the log may not say that all these entries
/// are committed.
fn replay_log(log: &wal::Recovered, core: &mut apply::Applier, last_applied: u64) -> anyhow::Result<()> {
    let (begin, (last, _), stored) = (log.snapshot.index(), last_entry(log), core.applied_index());
    let applied = last_applied.max(stored);
    ensure!(applied <= last, StoreMismatch::LogLost { applied, last });
    ensure!(stored >= begin, StoreMismatch::StoreOlder { applied: stored, begin });
    for entry in log.entries.iter().filter(|entry| (stored + 1..=applied).contains(&entry.index())) {
        let (index, is_conf_change) = (entry.index(), entry.r#type() != EntryType::EntryNormal);
        let data = entry.data.clone().unwrap_or_default();
        core.apply(CommittedEntry { index, term: entry.term(), is_conf_change, data, ticket: None });
        // Nobody waits for the effects, and the actors read their first state from the view.
        if is_conf_change || index == applied || index.is_multiple_of(256) {
            core.commit()?;
        }
    }
    Ok(())
}

/// Turns this member's data into a cluster of one: drops uncommitted entries, then appends `changes`, which remove all
/// other members, and marks them as committed. They are durable when this function returns. Returns the number of
/// dropped entries, and the ids of the members before the changes.
fn force_new_cluster(
    log: &mut Wal,
    recovered_log: &mut wal::Recovered,
    apply_core: &apply::Applier,
    changes: impl FnOnce(&Members) -> anyhow::Result<Vec<Change>>,
    renew_identity: impl FnOnce(u64, u64) -> anyhow::Result<()>,
    learners_max: usize,
) -> anyhow::Result<(usize, Vec<String>)> {
    let (mut members, applied) = (apply_core.members().clone(), apply_core.applied_index());
    let member_id = recovered_log.metadata.node_id();
    let mut commit = recovered_log.hard_state.commit.unwrap_or(0).max(applied);
    for entry in recovered_log.entries.iter().filter(|entry| entry.index() > applied) {
        // A sole voter has committed each entry that it has synced, although its files may not say so yet.
        if members.conf_state().voters == [member_id] {
            commit = commit.max(entry.index());
        }
        // Committed entries that are not applied yet may change the members, too.
        if entry.index() <= commit && entry.r#type() == EntryType::EntryConfChange {
            let change = Change::decode(&ConfChange::decode(entry.data.clone().unwrap_or_default())?)?;
            // Ignore errors, because a rejected change has no effect. The batch is not written, because the applier
            // will handle this entry and update the store.
            let _ = members.apply(change, learners_max, &mut WriteBatch::default());
        }
    }
    let count_before = recovered_log.entries.len();
    recovered_log.entries.retain(|entry| entry.index() <= commit);
    let dropped_count = count_before - recovered_log.entries.len();
    let changes = changes(&members)?;
    // Some installations always start their only member with `--force-new-cluster`. It stays the same cluster.
    if !changes.is_empty() {
        let (index, term) = last_entry(recovered_log);
        renew_identity(index, term)?;
    }
    let members_before: Vec<String> = members.iter().map(|member| hex(member.id)).collect();
    let term = recovered_log.hard_state.term.unwrap_or(0).max(1);
    let entries: Vec<Entry> = (commit + 1..)
        .zip(&changes)
        .map(|(index, change)| Entry {
            r#type: Some(EntryType::EntryConfChange.into()),
            term: Some(term),
            index: Some(index),
            data: Some(change.encode(0).encode_to_vec().into()),
        })
        .collect();
    recovered_log.hard_state.term = Some(term);
    recovered_log.hard_state.commit = Some(commit + entries.len() as u64);
    log.append(&entries, Some(&recovered_log.hard_state), true)?;
    recovered_log.entries.extend(entries);
    Ok((dropped_count, members_before))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_plan_follows_from_the_data_and_the_flag() {
        let (initial, later) = (bootstrap::FIRST_TERM, bootstrap::FIRST_TERM + 1);
        let (new, complete) = (Identity::default(), Identity { first_revision: 7, ..Identity::default() });
        // The identity, the last term, whether there was a log, and `--force-new-cluster`. Then the expected steps.
        let cases = [
            ("first start", Some(&new), initial, false, false, "record"),
            ("first start with the flag", Some(&new), initial, false, true, "record"),
            ("crash before the revision was recorded", Some(&new), initial, true, false, "record"),
            ("restart before the first election", Some(&complete), initial, true, false, ""),
            ("restart", Some(&complete), later, true, false, ""),
            ("restart with the flag", Some(&complete), later, true, true, "force"),
            ("restart of a member that has joined later", Some(&new), later, true, false, ""),
            ("restored data", None, initial, true, false, "wait record"),
            ("restored data with the flag", None, initial, true, true, "record force"),
            ("data of etcd", None, later, true, false, ""),
        ];
        for (case, identity, last_term, had_log, force_new_cluster, expected) in cases {
            let plan = decide(identity, last_term, had_log, force_new_cluster);
            assert_eq!(plan.waits_for_earlier_members, expected.contains("wait"), "{case}: {plan:?}");
            assert_eq!(plan.records_first_revision, expected.contains("record"), "{case}: {plan:?}");
            assert_eq!(plan.forces_new_cluster, expected.contains("force"), "{case}: {plan:?}");
        }
    }
}
