//! Looks at keys as they were at an earlier time: `get --at`, `diff` and `undo`. They read from the running store while
//! it has the revision, and otherwise from the continuous backup.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::{self, Write as _},
    io::{BufRead, IsTerminal},
    sync::Arc,
};

use actd_cli::{Command, Exit, Task, connect::Target, exit::write, go::quote, names::printable};
use actd_client::{
    Client, Compare, DeleteRangeRequest, KeyValue, PutRequest, RangeRequest, TxnRequest,
    admin::keys::RevisionAt,
    pb::etcdserverpb::{LeaseTimeToLiveRequest, MemberListRequest, RangeResponse},
};
use actd_replica::backup::{
    CLOCK_DIFFERENCE_MAX,
    catalog::{Goal, Plan},
    format_second,
    replay::replay,
    unix_time,
};
use actd_store::{
    lease::Leases,
    mvcc::{self, KeyRange, Revision},
    storage::{Bucket, MemStorage, Storage, WriteBatch},
};
use base64::{Engine, prelude::BASE64_STANDARD};
use bytes::Bytes;
use clap::Args;
use futures_util::future::join_all;
use prost::Message;
use serde_json::json;

use super::times::past_second;
use crate::{
    backup::{Backup, ReadFlags, ask_member},
    connect::Call,
    keys::kv,
    output::{Format, decoded},
};

/// Names the backup of the running cluster, and says how to read it.
#[derive(Args)]
pub(crate) struct PastFlags {
    /// backup for times that the store no longer has (default: the cluster's backup)
    backup_url: String,
    #[command(flatten)]
    read: ReadFlags,
}

pub(crate) static DIFF: Command = Command::new(
    "diff --from TIME [--to TIME] [--prefix PREFIX]",
    "Shows which keys were created (+), changed (~) and deleted (-) between two times\n\n\
     For example: diff --from '10m ago' --prefix /config/",
)
.remote(|| Task::with_flags(diff));

#[derive(Args)]
struct DiffFlags {
    /// the earlier time, such as '2026-12-23 12:03:07' or '10m ago'
    from: Option<String>,
    /// the later time (default: now)
    to: String,
    /// only keys with this prefix
    prefix: String,
    #[command(flatten)]
    backup: PastFlags,
}

pub(crate) static UNDO: Command = Command::new(
    "undo --prefix PREFIX (--since TIME | --revision REVISION)",
    "Reverts the keys with a prefix to their values at a time or revision, and deletes newer keys\n\nShows what it \
     would write, and asks first. Keys that change in the meantime are left alone. Keys whose lease has expired or was \
     revoked are not reverted.",
)
.remote(|| Task::with_flags(undo));

#[derive(Args)]
struct UndoFlags {
    /// the keys to revert; '' means all
    prefix: Option<String>,
    /// undo all changes from this time on, such as '2026-12-23 12:03:07' or '10m ago'
    since: Option<String>,
    /// revision to revert to; to undo a change that `blame` shows, use the one before it
    revision: Option<i64>,
    /// only restore deleted keys; do not change or delete existing ones
    only_deleted: bool,
    /// only show what would be written
    dry_run: bool,
    /// do not ask for confirmation
    yes: bool,
    #[command(flatten)]
    backup: PastFlags,
}

/// Keys are read in pages of this number.
const PAGE_KEYS: i64 = 500;
/// Limits of one transaction of `undo`. They are below the defaults of the server.
const TXN_KEYS_MAX: usize = 100;
const TXN_BYTES_MAX: usize = 512 << 10;
/// Longer values are shortened in the output.
const SHOWN_VALUE_BYTES: usize = 100;

/// A state in the past.
#[derive(Clone, Copy)]
enum Moment {
    Second(u64),
    Revision(i64),
}

impl fmt::Display for Moment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Second(second) => f.write_str(&format_second(*second)),
            Self::Revision(revision) => write!(f, "revision {revision}"),
        }
    }
}

/// A member's answer to the question which revision was current at a given second.
struct Answer {
    endpoint: String,
    body: RevisionAt,
    /// By how much its clock is ahead of the local one, at least and at most.
    clock_ahead_ms_min: i64,
    clock_ahead_ms_max: i64,
}

/// The running cluster and its backup.
struct History<'a> {
    call: &'a Call,
    flags: &'a PastFlags,
    target: Target,
    /// Opened when it is needed.
    backup: Option<Backup>,
    /// Whether the result is written to the cluster. Then it must be known to come from this cluster, and from exactly
    /// the given time.
    is_for_undo: bool,
}

impl<'a> History<'a> {
    async fn new(call: &'a Call, flags: &'a PastFlags) -> Result<Self, Exit> {
        Ok(Self { call, flags, target: call.target().await?, backup: None, is_for_undo: false })
    }

    async fn client(&self) -> Result<Client, Exit> {
        Ok(self.call.client_of(self.target.clone()).await?.with_timeout(self.call.timeout()))
    }

    /// Asks all members what they know about `second`. Returns the answers of those that respond.
    async fn ask_members(&self, client: &Client, second: u64) -> Result<Vec<Answer>, actd_client::Error> {
        let list = match client.member_list(MemberListRequest::default()).await {
            Err(actd_client::Error::PermissionDenied(_)) => Default::default(),
            response => response?,
        };
        let listed = list.members.into_iter().filter_map(|member| member.client_urls.into_iter().next());
        let endpoints: BTreeSet<String> = listed.chain(self.target.endpoints.iter().cloned()).collect();
        let ask = |endpoint: String| async move {
            let sent = unix_time().as_millis() as i64;
            let body = ask_member(self.call, &self.target.at(&endpoint), second).await.ok()?;
            let clock_ahead_ms_min = body.answered_ms - unix_time().as_millis() as i64;
            let clock_ahead_ms_max = body.received_ms - sent;
            Some(Answer { endpoint, body, clock_ahead_ms_min, clock_ahead_ms_max })
        };
        let answers = join_all(endpoints.into_iter().map(ask)).await.into_iter().flatten();
        let (mut given, mut others): (Vec<Answer>, Vec<Answer>) =
            answers.partition(|answer| self.target.endpoints.contains(&answer.endpoint));
        // Another cluster may answer at a listed URL, for example at the default one on localhost.
        let cluster_id = format!("{:x}", list.header.map_or(0, |header| header.cluster_id));
        let listing = RevisionAt { cluster_id, ..RevisionAt::default() };
        others.retain(|other| {
            if given.is_empty() {
                is_same_cluster(&listing, &other.body)
            } else {
                given.iter().any(|given| is_same_cluster(&given.body, &other.body))
            }
        });
        given.append(&mut others);
        Ok(given)
    }

    /// Reads with `from_store` at the revision of `moment`. If the store does not have it, reads `request` from the
    /// backup.
    async fn read(
        &mut self,
        moment: Moment,
        request: RangeRequest,
        from_store: impl AsyncFn(&Client, RangeRequest) -> Result<RangeResponse, actd_client::Error>,
    ) -> Result<RangeResponse, Exit> {
        let mut answers = Vec::new();
        let found = async {
            let client = self.call.lazy_client(self.target.clone())?.with_timeout(self.call.timeout());
            let read = async {
                client.log_in().await?;
                // Check the user's permission with the cluster before reading these keys from the backup.
                let RangeRequest { key, range_end, .. } = request.clone();
                let count = RangeRequest { key, range_end, count_only: true, serializable: true, ..Default::default() };
                client.range(count).await?;
                let second = if let Moment::Second(second) = moment { second } else { 0 };
                answers = self.ask_members(&client, second).await?;
                let revision = match moment {
                    // A member that was behind reports a lower revision, so the highest counts.
                    Moment::Second(_) => answers.iter().filter_map(|answer| answer.body.revision).max(),
                    Moment::Revision(revision) => Some(revision),
                };
                let Some(revision) = revision else { return Ok(None) };
                from_store(&client, request.clone().at_revision(revision)).await.map(Some)
            };
            Ok::<_, Exit>(read.await)
        };
        let found = found.await?;
        if let Moment::Second(_) = moment {
            check_clocks(&answers)?;
        }
        let reason = match found {
            Ok(Some(response)) => return Ok(response),
            Ok(None) => {
                "no member knows the revision at this time (they were not running, were behind, or run etcd)".to_owned()
            }
            Err(actd_client::Error::Compacted(_)) => "the store has compacted it".to_owned(),
            Err(
                e @ (actd_client::Error::NoLeader(_)
                | actd_client::Error::Timeout(_)
                | actd_client::Error::Unavailable(_)),
            ) => Exit::from(e).text,
            Err(e) => return Err(e.into()),
        };
        self.read_backup(moment, &request, &answers).await.map_err(|e| {
            Exit::failed(format!("cannot read {moment}: {reason}, and {}{}", e.text, oldest_in_store(&answers)))
        })
    }

    async fn read_backup(
        &mut self,
        moment: Moment,
        request: &RangeRequest,
        answers: &[Answer],
    ) -> Result<RangeResponse, Exit> {
        let backup = match &mut self.backup {
            Some(backup) => backup,
            None => self
                .backup
                .insert(Backup::open(self.call, "backup-url", &self.flags.backup_url, &self.flags.read).await?),
        };
        if self.is_for_undo || !answers.is_empty() {
            backup.retain_own(&answers.iter().map(|answer| &answer.body).collect::<Vec<_>>())?;
        }
        let goal = match moment {
            Moment::Second(second) => Goal::Second(second),
            Moment::Revision(revision) => Goal::Revision(revision),
        };
        let (plan, response) = read_range(backup, goal, request)?;
        if plan.goal != goal {
            let end = format_second(plan.second);
            // An earlier state would also undo good writes.
            if self.is_for_undo {
                return Err(Exit::failed(format!(
                    "the backup ends at {end}, so it may be missing the writes in between"
                )));
            }
            eprintln!("The backup ends at {end}.");
        }
        Ok(response)
    }

    /// Returns the keys with `prefix` at `moment`, or now.
    async fn keys(&mut self, prefix: &str, moment: Option<Moment>) -> Result<BTreeMap<Bytes, KeyValue>, Exit> {
        let request = RangeRequest::prefix(prefix);
        let response = match moment {
            Some(moment) => self.read(moment, request, read_pages).await?,
            None => read_pages(&self.client().await?, request).await?,
        };
        Ok(response.kvs.iter().map(decoded).map(|kv| (kv.key.clone(), kv)).collect())
    }
}

/// Fails if the clocks of two members differ so much that a time means different states to them.
fn check_clocks(answers: &[Answer]) -> Result<(), Exit> {
    let latest = answers.iter().map(|answer| (answer.clock_ahead_ms_min, &answer.endpoint)).max();
    let earliest = answers.iter().map(|answer| (answer.clock_ahead_ms_max, &answer.endpoint)).min();
    let Some((latest_ms, ahead)) = latest else { return Ok(()) };
    let Some((earliest_ms, behind)) = earliest else { return Ok(()) };
    let difference_ms = latest_ms - earliest_ms;
    if difference_ms > CLOCK_DIFFERENCE_MAX.as_millis() as i64 {
        return Err(Exit::failed(format!(
            "cannot tell which revision corresponds to this time: the clock of {behind} is {:.1} s behind that of \
                 {ahead}; correct the clocks, or specify a revision (`get --rev`, `undo --revision`)",
            difference_ms as f64 / 1e3
        )));
    }
    Ok(())
}

/// Compares two answers to `/revision`. An identity or epoch of 0 is unknown.
fn is_same_cluster(a: &RevisionAt, b: &RevisionAt) -> bool {
    a.ids().into_iter().zip(b.ids()).all(|(a, b)| a == b || a == 0 || b == 0)
}

/// Returns a line that tells how far back the store reaches, according to the answers of the members.
fn oldest_in_store(answers: &[Answer]) -> String {
    let second = answers.iter().filter_map(|answer| answer.body.next_readable_second).min();
    match (second, answers.iter().filter_map(|answer| answer.body.oldest_revision).max()) {
        (Some(second), Some(revision)) => format!(
            "\nThe next available time in the store is {}. Its oldest revision is {revision}.",
            format_second(second)
        ),
        (None, Some(revision)) => format!("\nThe oldest revision in the store is {revision}."),
        (_, None) => String::new(),
    }
}

/// Reads a range in pages, all at the same revision.
async fn read_pages(client: &Client, request: RangeRequest) -> Result<RangeResponse, actd_client::Error> {
    let mut all = RangeResponse::default();
    kv::read_pages(client, request.with_limit(PAGE_KEYS), |page| all.kvs.extend(page)).await?;
    Ok(all)
}

fn read_range(backup: &mut Backup, goal: Goal, request: &RangeRequest) -> Result<(Plan, RangeResponse), Exit> {
    let range = KeyRange::new(&request.key, &request.range_end);
    let mut revision = 0;
    let (plan, rows) = backup.read(goal, |target, plan, on_progress| {
        let mut rows = BTreeMap::new();
        let replayed = replay(target, plan, on_progress, &mut |row_key, row| {
            let Some(record) = KeyValue::decode(row.clone()).ok().filter(|record| range.contains(&record.key)) else {
                return Ok(());
            };
            match Revision::from_row_key(row_key) {
                // Copies, because slices would keep whole blocks in memory.
                Some((_, false)) => _ = rows.insert(record.key.to_vec(), (row_key.to_vec(), row.to_vec())),
                _ => _ = rows.remove(&record.key[..]),
            }
            Ok(())
        })?;
        revision = replayed.revision;
        Ok(rows)
    })?;
    // A store with these rows applies the options of the request, such as its order and limit.
    let storage = Arc::new(MemStorage::new());
    let mut batch = WriteBatch::default();
    rows.into_values().for_each(|(key, row)| batch.put(Bucket::Key, key, row));
    let read = || {
        storage.commit(batch)?;
        let view = mvcc::Store::open(storage.clone(), &mut Leases::default())?.view();
        mvcc::range::range(&mvcc::View { revision, ..view }, &*storage, request)
    };
    Ok((plan, read().map_err(|e| Exit::failed(e.to_string()))?))
}

/// Executes `get --at`.
pub(crate) async fn get(
    call: &Call,
    at: &str,
    flags: &PastFlags,
    request: RangeRequest,
) -> Result<RangeResponse, Exit> {
    if request.revision != 0 {
        return Err(Exit::bad_args("choose either --at or --rev"));
    }
    let moment = Moment::Second(past_second("at", at)?);
    History::new(call, flags).await?.read(moment, request, async |client, request| client.range(request).await).await
}

/// A key whose value or lease differs between two times.
struct Difference {
    key: Bytes,
    old: Option<KeyValue>,
    new: Option<KeyValue>,
}

fn differences(mut old: BTreeMap<Bytes, KeyValue>, mut new: BTreeMap<Bytes, KeyValue>) -> Vec<Difference> {
    let keys: BTreeSet<Bytes> = old.keys().chain(new.keys()).cloned().collect();
    let content = |kv: &Option<KeyValue>| kv.as_ref().map(|kv| (kv.value.clone(), kv.lease));
    let all = keys.into_iter().map(|key| Difference { old: old.remove(&key), new: new.remove(&key), key });
    all.filter(|difference| content(&difference.old) != content(&difference.new)).collect()
}

/// Formats differences as lines that begin with `+`, `~` or `-`.
fn format_differences(differences: &[Difference]) -> String {
    let value = |kv: &KeyValue| {
        let mut text = quote(&kv.value[..kv.value.len().min(SHOWN_VALUE_BYTES)]);
        if kv.value.len() > SHOWN_VALUE_BYTES {
            let _ = write!(text, "… ({} bytes)", kv.value.len());
        }
        if kv.lease != 0 {
            let _ = write!(text, " (lease {:x})", kv.lease);
        }
        text
    };
    let line = |Difference { key, old, new }: &Difference| match (old.as_ref().map(value), new.as_ref().map(value)) {
        (Some(old), Some(new)) => format!("~ {} {old} -> {new}\n", format_key(key)),
        (None, new) => format!("+ {} {}\n", format_key(key), new.unwrap_or_default()),
        (Some(old), None) => format!("- {} {old}\n", format_key(key)),
    };
    differences.iter().map(line).collect()
}

/// Also quotes a key with a space, because its value follows in the same line.
fn format_key(key: &[u8]) -> String {
    if key.contains(&b' ') { quote(key) } else { printable(key) }
}

fn count_keys(count: usize) -> String {
    if count == 1 { "1 key".to_owned() } else { format!("{count} keys") }
}

async fn diff(call: Call, flags: DiffFlags) -> Result<(), Exit> {
    let ([], Some(from)) = (&call.given.args[..], &flags.from) else {
        return Err(Exit::bad_args("expected: diff --from TIME [--to TIME] [--prefix PREFIX]"));
    };
    let from = past_second("from", from)?;
    let format = Format::of(&call)?;
    let to = match flags.to.as_str() {
        "" | "now" => None,
        to => Some(past_second("to", to)?),
    };
    if to.is_some_and(|to| to < from) {
        return Err(Exit::bad_args("--to is earlier than --from"));
    }
    let mut history = History::new(&call, &flags.backup).await?;
    let old = history.keys(&flags.prefix, Some(Moment::Second(from))).await?;
    let new = history.keys(&flags.prefix, to.map(Moment::Second)).await?;
    let found = differences(old, new);
    if format != Format::Json {
        return write(format_differences(&found));
    }
    let record = |kv: &KeyValue| json!({ "value": BASE64_STANDARD.encode(&kv.value), "mod_revision": kv.mod_revision, "lease": kv.lease });
    let to_json = |Difference { key, old, new }: &Difference| json!({ "key": BASE64_STANDARD.encode(key), "old": old.as_ref().map(record), "new": new.as_ref().map(record) });
    write(format!("{}\n", json!({ "differences": found.iter().map(to_json).collect::<Vec<_>>() })))
}

async fn undo(call: Call, flags: UndoFlags) -> Result<(), Exit> {
    let usage = || Exit::bad_args("expected: undo --prefix PREFIX, and either --since TIME or --revision REVISION");
    let ([], Some(prefix)) = (&call.given.args[..], &flags.prefix) else { return Err(usage()) };
    let moment = match (&flags.since, flags.revision) {
        (Some(since), None) => Moment::Second(past_second("since", since)?),
        (None, Some(revision @ 1..)) => Moment::Revision(revision),
        (None, Some(_)) => return Err(Exit::bad_args("--revision must be at least 1")),
        _ => return Err(usage()),
    };
    let mut history = History { is_for_undo: true, ..History::new(&call, &flags.backup).await? };
    let then = history.keys(prefix, Some(moment)).await?;
    let client = history.client().await?;
    let mut all = differences(history.keys(prefix, None).await?, then);
    all.retain(|difference| difference.old.is_none() || !flags.only_deleted);
    let (writes, expired) = split_by_lease(&client, all).await?;
    let mut text = format_differences(&writes);
    for Difference { key, .. } in &expired {
        let _ = writeln!(text, "{} was not reverted, because its lease no longer exists", format_key(key));
    }
    if writes.is_empty() {
        let word = if flags.since.is_some() { "since" } else { "after" };
        return write(format!("{text}Nothing to undo {word} {moment}.\n"));
    }
    text += &summary(&writes, moment);
    write(text)?;
    if flags.dry_run {
        return Ok(());
    }
    if !flags.yes && !is_confirmed()? {
        return Err(Exit::failed("nothing was written; answer y, or use --yes"));
    }
    let mut written = 0;
    let mut conflicts = Vec::new();
    let result = write_all(&client, &writes, &mut written, &mut conflicts).await;
    let conflict = |key: &Bytes| format!("{} was not reverted, because it changed in the meantime\n", format_key(key));
    write(format!("{}Reverted {}.\n", conflicts.iter().map(conflict).collect::<String>(), count_keys(written)))?;
    result
        .map_err(|e| Exit::failed(format!("{}; run the command again for the remaining keys", Exit::from(e).text)))?;
    match conflicts.len() {
        0 => Ok(()),
        count => Err(Exit::failed(format!("{} changed meanwhile", count_keys(count)))),
    }
}

/// Counts each kind of write by itself, because a single deletion is easily missed in a long list.
fn summary(writes: &[Difference], moment: Moment) -> String {
    let put_back = writes.iter().filter(|write| write.old.is_none()).count();
    let deleted = writes.iter().filter(|write| write.new.is_none()).count();
    let changed = writes.len() - put_back - deleted;
    let all = count_keys(writes.len());
    let text = format!("This reverts {all} to {moment}: it restores {put_back}, changes {changed}");
    match deleted {
        0 => format!("{text}, and deletes none.\n"),
        _ => format!("{text}, and DELETES {deleted}.\nWith --only-deleted, all existing keys are left alone.\n"),
    }
}

/// Separates the keys whose lease has ended. Restored without a lease, a lock or a service address would stay forever.
async fn split_by_lease(client: &Client, all: Vec<Difference>) -> Result<(Vec<Difference>, Vec<Difference>), Exit> {
    let lease = |difference: &Difference| difference.new.as_ref().map_or(0, |kv| kv.lease);
    let mut ended = BTreeSet::new();
    for id in all.iter().map(lease).filter(|id| *id != 0).collect::<BTreeSet<_>>() {
        if client.lease_time_to_live(LeaseTimeToLiveRequest { id, keys: false }).await?.ttl < 0 {
            ended.insert(id);
        }
    }
    Ok(all.into_iter().partition(|difference| !ended.contains(&lease(difference))))
}

pub(crate) fn is_confirmed() -> Result<bool, Exit> {
    write(if std::io::stdin().is_terminal() { b"Continue? [y/N] " } else { b"Continue? [y/N]\n" })?;
    let answer = std::io::stdin().lock().lines().next().and_then(Result::ok).unwrap_or_default();
    Ok(["y", "yes"].contains(&&*answer.trim().to_lowercase()))
}

/// Writes each key unless it has changed since the preview. Counts the written keys, and collects the skipped ones.
async fn write_all(
    client: &Client,
    mut rest: &[Difference],
    written: &mut usize,
    conflicts: &mut Vec<Bytes>,
) -> Result<(), actd_client::Error> {
    while !rest.is_empty() {
        let mut bytes = 0;
        let fits = |difference: &&Difference| {
            bytes += 2 * difference.key.len() + difference.new.as_ref().map_or(0, |kv| kv.value.len());
            bytes <= TXN_BYTES_MAX
        };
        let fitting_count = rest.iter().take(TXN_KEYS_MAX).take_while(fits).count();
        let (batch, later) = rest.split_at(fitting_count.max(1));
        rest = later;
        match write_together(client, batch).await {
            Ok(true) => *written += batch.len(),
            // Find out which keys were changed. The server may also have lower limits for transactions.
            Ok(false) | Err(actd_client::Error::Other(_)) => {
                for single in batch.chunks(1) {
                    if write_together(client, single).await? {
                        *written += 1
                    } else {
                        conflicts.push(single[0].key.clone())
                    }
                }
            }
            Err(e) => return Err(e),
        }
    }
    Ok(())
}

async fn write_together(client: &Client, batch: &[Difference]) -> Result<bool, actd_client::Error> {
    let unchanged = |Difference { key, old, .. }: &Difference| {
        Compare::changed_at(key, old.as_ref().map_or(0, |kv| kv.mod_revision))
    };
    let mut txn = TxnRequest::when(batch.iter().map(unchanged));
    for Difference { key, new, .. } in batch {
        txn = match new {
            Some(kv) => txn.then(PutRequest::new(key, &kv.value).with_lease(kv.lease)),
            None => txn.then(DeleteRangeRequest { key: key.clone(), ..Default::default() }),
        };
    }
    Ok(client.txn(txn).await?.succeeded)
}
