//! `export --skip-damaged`: makes a new cluster of one member from what is left of a damaged store.
//!
//! The intact rows go into a temporary store, and the rest of the log is applied to it. The result is then restored like a
//! snapshot. Its data differs from that of the old cluster, so it gets new ids, a higher revision, and no history.

use std::{collections::BTreeSet, fs, ops::RangeInclusive, path::Path, sync::Arc};

use actd_client::pb::{
    raftpb::{Entry, EntryType},
    record::KeyValue,
};
use actd_replica::{
    peer::identity::random,
    snapshot::{export::Export, restore::build_member, rewrite::Changes},
};
use actd_store::{
    cluster::bootstrap::InitialCluster,
    lease::Leases,
    mvcc::Revision,
    request::CommittedEntry,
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
    ensure!(!lost_revisions.is_empty(), "no row is damaged; start this member, or export it without --skip-damaged");
    let expired_keys = drop_keys_of_ended_leases(&copy)?;
    let log = source.log.recovered();
    let revision = apply_log(&copy, &log.entries)? + 1;

    let export = Export::take(&*copy)?;
    let member = export.members().get(log.metadata.node_id()).context("it is not a member of its cluster")?.clone();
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

    let lost: Vec<_> = lost_revisions.iter().map(|range| format!("{} to {}", range.start(), range.end())).collect();
    Ok(format!(
        "Lost revisions: {}. The first and the last one of a range may be intact.\n\
         Keys left out because their lease has ended: {expired_keys}.\n\
         Warning: keys may have an old value, be missing, or be back although they were deleted.\n\
         This is a new cluster with the member {} only, at revision {revision} and without older ones. It cannot join the \
         old cluster: stop all old members, and add them again with empty data directories.\n{limits}",
        lost.join(", "),
        member.name
    ))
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

/// Applies all entries after the last checkpoint, because the log may not say of an acknowledged write that it is committed.
/// Keeps only the newest row of each key. Returns the highest revision that the entries can have reached without the damage.
fn apply_log(store: &Arc<FjallStorage>, entries: &[Entry]) -> anyhow::Result<i64> {
    let mut core = open_applier(store.clone())?;
    let newer = &entries[entries.partition_point(|entry| entry.index() <= core.applied_index())..];
    let revision_max = core.view().kv.revision + newer.len() as i64;
    for entry in newer {
        let is_conf_change = entry.r#type() != EntryType::EntryNormal;
        let data = entry.data.clone().unwrap_or_default();
        core.apply(CommittedEntry { index: entry.index(), term: entry.term(), is_conf_change, data, ticket: None });
        core.commit()?;
        if store.backlog() >= Backlog::Due {
            store.checkpoint()?;
        }
    }
    // etcd counts the versions of a key from its rows, so it would read a history with gaps differently.
    let index = &core.view().kv.index;
    drop_rows(store, |revision, key| {
        key.is_empty() || index.get(key, i64::MAX).is_none_or(|live| live.modified != revision)
    })?;
    Ok(revision_max)
}

/// Drops the keys that are back although their lease has ended, and returns their number. They would never expire, and a put
/// that keeps their lease would end the member.
fn drop_keys_of_ended_leases(store: &FjallStorage) -> anyhow::Result<usize> {
    let leases = Leases::load(store, 0)?;
    let mut keys = BTreeSet::new();
    for_each_record(store, |_, record| match record.lease != 0 && !leases.exists(record.lease) {
        true => _ = keys.insert(record.key.to_vec()),
        false => _ = keys.remove(&record.key[..]),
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
