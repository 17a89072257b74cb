//! `export --skip-damaged`: makes a new cluster of one member from what is left of a damaged store or log.
//!
//! The intact rows go into a temporary store, and the intact entries after the last checkpoint are applied to it. The
//! result is then restored like a snapshot. Its data differs from that of the old cluster, so it gets new ids, a higher
//! revision, and no history.

use std::{collections::BTreeSet, fmt::Display, fs, ops::RangeInclusive, path::Path, sync::Arc};

use actd_client::pb::{
    raftpb::{Entry, EntryType},
    record::KeyValue,
};
use actd_replica::{
    peer::identity::random,
    snapshot::{export::Export, restore::build_member, rewrite::Changes},
    wal::SalvagedLog,
};
use actd_store::{
    cluster::{Members, bootstrap::InitialCluster},
    lease::Leases,
    mvcc::Revision,
    request::{CommittedEntry, LoggedRequest, Request, log_format::with_enough_stack},
    storage::{Backlog, Bucket, FjallStorage, Options, Storage, WriteBatch},
};
use anyhow::{Context, ensure};
use prost::Message;

use super::{
    export::{StoppedMember, write_any_database},
    open_applier,
    restore::{end_trials, raise_revision},
};

/// Creates the data directory `target_dir`. Returns a text that says what is lost.
pub(super) fn build_data_dir(source: &StoppedMember, target_dir: &Path) -> anyhow::Result<String> {
    let copy_dir = target_dir.join("intact-rows");
    let copy = Arc::new(FjallStorage::create(&copy_dir, &Options { value_cache_bytes: 0, ..Options::default() })?);
    let lost_revisions = copy_intact_rows(&source.store, &copy)?;
    ensure!(
        !lost_revisions.is_empty() || source.log.is_err(),
        "no row is damaged, and the WAL is intact; start this member, or export it without --skip-damaged"
    );
    let expired_keys = drop_keys_of_ended_leases(&copy)?;
    let log = read_log(source)?;
    let Replay { lost_entries, revision_max } = apply_log(&copy, &log, source.last_applied)?;
    let revision = revision_max + 1;

    let export = Export::take(&*copy)?;
    let members = export.members();
    let only_id = members.iter().next().filter(|_| members.len() == 1).map(|member| member.id);
    let id = log.member_id.or(only_id).context("its WAL no longer contains the member ID; export another member")?;
    let member = members.get(id).context("it is not a member of its cluster")?.clone();
    let database = target_dir.join("intact.db").display().to_string();
    write_any_database(&export, Path::new(&database))?;
    drop((export, copy));
    fs::remove_dir_all(copy_dir)?;

    let mut changes = Changes::new();
    let limits = end_trials(&database, &mut changes)?;
    raise_revision(revision, &mut changes);
    // The alarms belong to the old members.
    changes.entry(Bucket::Alarm.name()).or_default().drops_old_rows = true;
    let token = format!("salvaged-{:x}", random());
    let cluster = InitialCluster::single_member(&member.name, &member.peer_urls).new_cluster(&token);
    build_member(&database, changes, (&cluster, &member.name), target_dir, Path::new(""))?;
    fs::remove_file(database)?;

    let mut losses = String::new();
    if !lost_revisions.is_empty() {
        let lost = list_ranges(&lost_revisions);
        losses += &format!("Lost revisions: {lost}. The first and last revision of each range may be intact.\n");
    }
    if source.log.is_err() {
        losses += &format!(
            "Lost log entries: {}. If the end of the log is damaged, newer ones may be lost, too.\n\
             Warning: requests after a lost entry may now have a different result than their clients received. Check \
             users and permissions, too.\n",
            list_ranges(&lost_entries)
        );
    }
    Ok(format!(
        "{losses}Keys left out because their lease no longer exists: {expired_keys}.\n\
         Warning: keys may have an old value, be missing, or reappear although they were deleted.\n\
         This is a new cluster with only member {}, at revision {revision} and without older ones. It cannot join the \
         old cluster: stop all old members, and add them again with empty data directories.\n\
         {limits}",
        member.name
    ))
}

fn list_ranges(ranges: &[RangeInclusive<impl Display>]) -> String {
    let texts: Vec<_> = ranges.iter().map(|range| format!("{} to {}", range.start(), range.end())).collect();
    if texts.is_empty() { "none".to_owned() } else { texts.join(", ") }
}

fn read_log(source: &StoppedMember) -> anyhow::Result<SalvagedLog> {
    let Ok(log) = &source.log else {
        return Ok(SalvagedLog::read(&source.log_options, Export::take(&source.store)?.index())?);
    };
    let log = log.recovered();
    Ok(SalvagedLog {
        member_id: log.metadata.node_id,
        entries: log.entries.clone(),
        commit: log.hard_state.commit(),
        later_entries_max: 0,
    })
}

/// Returns the revisions in which rows are lost.
fn copy_intact_rows(source: &FjallStorage, copy: &FjallStorage) -> anyhow::Result<Vec<RangeInclusive<i64>>> {
    let revision =
        |key: &[u8]| Revision::from_row_key(key).map(|(revision, _)| revision).context("a row key is invalid");
    let gaps = copy.load_key_rows(|write| source.read_intact_rows(write))?;
    let mut batch = WriteBatch::default();
    // If the newest row is lost, an empty one keeps the revision. Transactions in the log compare revisions.
    if let Some(last_key) = source.snapshot().last_key().filter(|key| Some(*key) > copy.snapshot().last_key()) {
        batch.put(Bucket::Key, revision(last_key)?.to_row_key(false), KeyValue::default().encode_to_vec());
    }
    for bucket in Bucket::ALL.into_iter().filter(|bucket| *bucket != Bucket::Key) {
        source.scan(bucket, &[], &[], &mut |key, value| {
            batch.put(bucket, key.to_vec(), value);
            true
        })?;
    }
    copy.commit(batch)?;
    gaps.iter().map(|gap| Ok(revision(&gap.from)?.main..=revision(&gap.to)?.main)).collect()
}

struct Replay {
    /// The indexes of the entries that are known to have existed, but were not applied.
    lost_entries: Vec<RangeInclusive<u64>>,
    /// The highest revision that the member can have reached without the damage. An entry adds at most one revision.
    revision_max: i64,
}

/// Applies all entries after the last checkpoint, because the log may not say of an acknowledged write that it is
/// committed. Keeps only the newest row of each key.
fn apply_log(store: &Arc<FjallStorage>, log: &SalvagedLog, last_applied: u64) -> anyhow::Result<Replay> {
    let mut core = open_applier(store.clone())?;
    let last_index = log.entries.last().map_or(0, Entry::index).max(log.commit).max(last_applied);
    let entries_max = (last_index - core.applied_index()).saturating_add(log.later_entries_max);
    let revision_max = core.view().kv.revision.checked_add_unsigned(entries_max).context("a log index is invalid")?;
    let mut lost_entries = Vec::new();
    let mut next_index = core.applied_index() + 1;
    let mut term = core.view().applied_term;
    for entry in &log.entries {
        // An entry with an older term was replaced by a snapshot or by a lost entry.
        if entry.index() < next_index || entry.term() < term || names_unknown_member(entry, core.members()) {
            continue;
        }
        if next_index < entry.index() {
            lost_entries.push(next_index..=entry.index() - 1);
        }
        next_index = entry.index() + 1;
        term = entry.term();
        let is_conf_change = entry.r#type() != EntryType::EntryNormal;
        let data = entry.data.clone().unwrap_or_default();
        // The applier accepts no gaps. The indexes may change, because the new cluster begins a new log.
        core.apply(CommittedEntry { index: core.applied_index() + 1, term, is_conf_change, data, ticket: None });
        core.commit()?;
        if store.backlog() >= Backlog::Due {
            store.checkpoint()?;
        }
    }
    if next_index <= last_index {
        lost_entries.push(next_index..=last_index);
    }
    // etcd counts the versions of a key from its rows, so it would read a history with gaps differently.
    let index = &core.view().kv.index;
    drop_rows(store, |revision, key| {
        key.is_empty() || index.get(key, i64::MAX).is_none_or(|live| live.modified != revision)
    })?;
    Ok(Replay { lost_entries, revision_max })
}

/// Returns whether `entry` publishes the name of a member that a lost entry has added. The applier would panic.
fn names_unknown_member(entry: &Entry, members: &Members) -> bool {
    let Some(data) = entry.data.as_ref().filter(|_| entry.r#type() == EntryType::EntryNormal) else { return false };
    with_enough_stack(data, || match LoggedRequest::decode(data) {
        Ok(LoggedRequest { request: Request::ClusterMemberAttrSet(set), .. }) => {
            members.get(set.member_id).is_none() && !members.is_removed(set.member_id)
        }
        _ => false,
    })
}

/// Drops the keys that are back although their lease has ended, and returns their number. They would never expire, and
/// a put that keeps their lease would end the member.
fn drop_keys_of_ended_leases(store: &FjallStorage) -> anyhow::Result<usize> {
    let leases = Leases::load(store, 0)?;
    let mut keys = BTreeSet::new();
    for_each_record(store, |_, record| {
        if record.lease != 0 && !leases.current_set().contains(record.lease) {
            keys.insert(record.key.to_vec());
        } else {
            keys.remove(&record.key[..]);
        }
    })?;
    drop_rows(store, |_, key| keys.contains(key))?;
    Ok(keys.len())
}

/// `is_dropped` gets the revision of a row, and the key that it changes.
fn drop_rows(store: &FjallStorage, is_dropped: impl Fn(Revision, &[u8]) -> bool) -> anyhow::Result<()> {
    let mut batch = WriteBatch::default();
    for_each_record(store, |row_key, record| {
        if Revision::from_row_key(row_key).is_some_and(|(revision, _)| is_dropped(revision, &record.key)) {
            batch.deleted_rows.push((row_key.to_vec().into(), (row_key.len() + record.encoded_len()) as u32));
        }
    })?;
    Ok(store.commit(batch)?)
}

/// Visits the key and the record of each row, the oldest first.
fn for_each_record(store: &FjallStorage, mut visit: impl FnMut(&[u8], KeyValue)) -> anyhow::Result<()> {
    store.snapshot().try_scan(Bucket::Key, &[], &[], |row_key, value| {
        visit(row_key, KeyValue::decode(value).context("a row is invalid")?);
        Ok(true)
    })
}
