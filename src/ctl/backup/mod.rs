//! The commands `backup list`, `verify` and `delete`, and what all commands need to read a continuous backup.

pub(crate) mod past;
pub(crate) mod restore;
pub(crate) mod times;

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Write,
    time::Duration,
};

use actd_cli::{
    Command, Exit, Task, connect,
    exit::write,
    http::{get, parse_json},
};
use actd_client::admin::{MemberStatus, keys::RevisionAt, limits::format_bytes};
use actd_kit::backup_options::BackupUrl;
use actd_replica::backup::{
    self,
    ancestry::{Ancestry, Lineage},
    catalog::{self, Goal, Object, Plan, Series, SeriesId, Span},
    current_second, format_second,
    object::{Key, Reader},
    replay::HashCheck,
    target::Target,
};
use clap::Args;
use indicatif::ProgressBar;
use serde_json::{Value, json};

use crate::{
    backup::past::is_confirmed,
    connect::Call,
    output::Format,
    terminal::{BYTES_BAR, progress_bar},
};

/// Time limit for listing the backup during `recover`.
const LIST_TIMEOUT: Duration = Duration::from_secs(5);

/// Names a backup, and says how to read it.
#[derive(Args)]
pub(crate) struct FromFlags {
    /// URL of the backup (default: --backup-url of the running cluster)
    from: String,
    #[command(flatten)]
    read: ReadFlags,
}

/// Says how to read a backup.
#[derive(Args)]
pub(crate) struct ReadFlags {
    /// file with the key of an encrypted backup
    backup_key_file: String,
    /// use only this series of the backup; `backup list` shows them
    series: String,
}

impl FromFlags {
    pub(crate) async fn open(&self, call: &Call) -> Result<Backup, Exit> {
        Backup::open(call, "from", &self.from, &self.read).await
    }
}

pub(crate) static BACKUP: Command =
    Command::new("backup", "Shows and checks the continuous backup").group(&[&LIST, &VERIFY, &DELETE]);

static LIST: Command = Command::new("list", "Shows the restorable time ranges, with base backups, gaps and sizes")
    .remote(|| Task::with_flags(list));

static VERIFY: Command =
    Command::new("verify", "Reads the whole backup, and checks that nothing is damaged or missing")
        .remote(|| Task::with_flags(verify));

static DELETE: Command = Command::new(
    "delete --series SERIES",
    "Deletes a series from the backup\n\nA cluster deletes only old parts of its own history. The series of earlier \
     clusters stay until you delete them.",
)
.remote(|| Task::with_flags(delete));

#[derive(Args)]
struct DeleteFlags {
    #[command(flatten)]
    backup: FromFlags,
    /// do not ask for confirmation
    yes: bool,
}

/// A backup, and the list of its objects.
pub(crate) struct Backup {
    pub url: String,
    pub target: Target,
    catalog: Vec<Series>,
    ancestry: Ancestry,
    /// The names of the objects that also belong to branches that `--series` has left out.
    shared: BTreeSet<String>,
    /// Whether the user has named a series.
    is_chosen: bool,
}

impl Backup {
    /// Opens the backup at `url`, the value of the flag `url_flag`. If `url` is empty, opens the running cluster's
    /// backup.
    async fn open(call: &Call, url_flag: &str, url: &str, flags: &ReadFlags) -> Result<Self, Exit> {
        let url = match url {
            "" => url_of_cluster(call)
                .await
                .map_err(|e| Exit::failed(format!("{}; specify a backup with --{url_flag}=URL", e.text)))?,
            url => url.to_owned(),
        };
        let parsed = url.parse().map_err(|e| Exit::bad_args(format!("--{url_flag} is invalid: {e}")))?;
        let target = Target::new(&parsed, Key::read(&flags.backup_key_file)?)?;
        let listed = blocking(|| Ok::<_, backup::Error>((target.list("")?, target.ancestry()?)));
        let (objects, ancestry) = listed.map_err(|e| Exit::failed(format!("cannot list {url}: {e}")))?;
        let wanted = flags.series.as_str();
        let is_wanted = |series: &Series| ["", &series.id.to_string(), &series.name()].contains(&wanted);
        let (catalog, others): (Vec<_>, Vec<_>) = Series::group(objects, &ancestry).into_iter().partition(is_wanted);
        let other_branches = others.iter().filter(|other| catalog.iter().any(|series| series.id == other.id));
        let shared = other_branches.flat_map(Series::objects).map(Object::name).collect();
        match (catalog.is_empty(), wanted) {
            (true, "") => Err(Exit::failed(format!("there is no backup at {url}"))),
            (true, _) => Err(Exit::failed(format!("the backup at {url} has no series {wanted}"))),
            (false, _) => Ok(Self { url, target, catalog, ancestry, shared, is_chosen: !wanted.is_empty() }),
        }
    }

    /// Ignores the objects of other clusters from now on, unless the user has named a series. `answers` are the
    /// responses of the members to `/revision`.
    pub(crate) fn retain_own(&mut self, answers: &[&RevisionAt]) -> Result<(), Exit> {
        if self.is_chosen {
            return Ok(());
        }
        answers.iter().flat_map(|answer| &answer.epoch_links).for_each(|name| _ = self.ancestry.add(name));
        let lineage = |[_, _, epoch]: [u64; 3]| self.ancestry.lineage(epoch, u64::MAX);
        let lineages: Vec<_> = answers.iter().map(|answer| lineage(answer.ids())).collect();
        // The identity and the epoch are unknown for a while after the data has come from etcd or from a restore.
        let has_same_ids = |answer: &RevisionAt, series: SeriesId| {
            let [cluster_id, identity, _] = answer.ids();
            cluster_id == series.cluster_id && (series.identity == 0 || [0, series.identity].contains(&identity))
        };
        let has_epochs = lineages.iter().any(Lineage::is_known);
        let is_own = |branch: &Series, object: &Object| {
            let is_ancestor = |object: &Object| lineages.iter().any(|lineage| lineage.contains(object.to));
            match (has_epochs, object.to.epoch) {
                (false, _) => answers.iter().any(|answer| has_same_ids(answer, object.series)),
                // A series without any epoch may be a history that this cluster has left.
                (true, 0) => branch.changes.last().into_iter().chain(&branch.bases).any(is_ancestor),
                (true, _) => is_ancestor(object),
            }
        };
        // If a series has several branches, keep the one with the newest ancestor of this cluster.
        let mut own = BTreeMap::<SeriesId, Vec<Object>>::new();
        let end = |objects: &[Object]| objects.iter().map(Object::order).max();
        for branch in &self.catalog {
            let objects: Vec<_> = branch.objects().copied().filter(|object| is_own(branch, object)).collect();
            if end(&objects) > own.get(&branch.id).and_then(|best| end(best)) {
                own.insert(branch.id, objects);
            }
        }
        self.catalog = Series::group(own.into_values().flatten().collect(), &self.ancestry);
        if self.catalog.is_empty() {
            Err(Exit::failed(format!(
                "the backup at {} has no series for this cluster; select another one with --series",
                self.url
            )))
        } else {
            Ok(())
        }
    }

    /// Calls `read` with the plan for `goal`, and with a function that shows the progress. If an object is damaged,
    /// tries again without it: an older base or the changes of another member can replace it.
    pub(crate) fn read<T>(
        &mut self,
        goal: Goal,
        mut read: impl FnMut(&Target, &Plan, Box<dyn Fn(u64)>) -> Result<T, backup::Error>,
    ) -> Result<(Plan, T), Exit> {
        let mut plan = catalog::plan(&self.catalog, goal)?;
        plan.warnings.iter().for_each(|warning| eprintln!("Warning: {warning}"));
        let end = plan.objects.last().map(|object| object.to);
        let has_same_end = |other: &Plan| goal != Goal::Newest || other.objects.last().map(|object| object.to) == end;
        if let Some(suspect) = plan.objects.iter().find(|object| self.ancestry.is_suspect(object)) {
            let (member_id, series) = (suspect.member_id, suspect.series);
            let text = format!("member {member_id:x} wrote this state and was later found to have wrong data");
            let mut trusted = self.catalog.clone();
            trusted.iter_mut().for_each(|series| remove_objects(series, |object| self.ancestry.is_suspect(object)));
            // Without the suspect objects, the backup may end earlier, or have only a base for this second.
            let is_equal =
                |other: &Plan| other.goal == plan.goal && other.warnings == plan.warnings && has_same_end(other);
            match catalog::plan(&trusted, goal).ok().filter(is_equal) {
                Some(other) => {
                    self.catalog = trusted;
                    plan = other;
                }
                None if self.is_chosen => eprintln!("Warning: {text}"),
                None => return Err(Exit::failed(format!("{text}; to use it anyway, add --series={series}"))),
            }
        }
        loop {
            let bar = progress_bar(total_bytes(&plan.objects), BYTES_BAR);
            let shown = bar.clone();
            let result = blocking(|| read(&self.target, &plan, Box::new(move |bytes| shown.inc(bytes))));
            bar.finish_and_clear();
            let Err(error @ backup::Error::Damaged { object: name, .. }) = &result else { return Ok((plan, result?)) };
            let mut read_objects = plan.objects.iter().chain(&plan.with_marks);
            let damaged = *read_objects.find(|object| object.name() == *name).expect("the object was read");
            // The objects that replace it must not be suspect.
            let is_removed =
                |object: &Object| *object == damaged || !self.is_chosen && self.ancestry.is_suspect(object);
            self.catalog.iter_mut().for_each(|series| remove_objects(series, is_removed));
            let Some(other) = catalog::plan(&self.catalog, goal).ok().filter(has_same_end) else {
                let advice = if damaged.is_base {
                    "`actdctl backup list` shows other bases".to_owned()
                } else {
                    format!("to restore the state before it, use --at={}", format_second(damaged.from_second))
                };
                return Err(Exit::failed(format!("{error}, and no other object replaces it; {advice}")));
            };
            eprintln!("Warning: {error}; using other objects instead");
            let new_warnings = other.warnings.iter().filter(|warning| !plan.warnings.contains(warning));
            new_warnings.for_each(|warning| eprintln!("Warning: {warning}"));
            plan = other;
        }
    }
}

fn remove_objects(series: &mut Series, is_removed: impl Fn(&Object) -> bool) {
    series.bases.retain(|object| !is_removed(object));
    series.changes.retain(|object| !is_removed(object));
}

/// Runs a function that blocks, from an async function.
pub(crate) fn blocking<T>(run: impl FnOnce() -> T) -> T {
    tokio::task::block_in_place(run)
}

/// Asks a member for the revision at `second`, and for the URL of its backup.
pub(crate) async fn ask_member(call: &Call, target: &connect::Target, second: u64) -> Result<RevisionAt, Exit> {
    // If `second` is very recent, the member waits up to 1.5 s to confirm it.
    let wait = Duration::from_millis(if second == 0 { 0 } else { 1500 });
    let timeout = call.flags.dial_timeout.if_positive().map(|dial| dial + wait);
    parse_json(&get(timeout, target, None, &format!("/revision?at={second}")).await?)
}

async fn url_of_cluster(call: &Call) -> Result<String, Exit> {
    let mut anonymous = call.clone();
    anonymous.flags.user.clear();
    let target = anonymous.target().await?;
    let mut error = Exit::failed("the cluster has no --backup-url");
    for endpoint in &target.endpoints {
        match ask_member(call, &target.at(endpoint), 0).await {
            Ok(answer) if answer.backup_url.is_empty() => {}
            Ok(answer) => return Ok(answer.backup_url),
            Err(e) => error = Exit::failed(format!("cannot get the backup location from the cluster: {}", e.text)),
        }
    }
    Err(error)
}

/// Returns a warning if the backup that `answer` names may have newer data than `member`. Otherwise returns an empty
/// text.
pub(crate) async fn describe_newer_data(answer: RevisionAt, member: &MemberStatus) -> String {
    let url = answer.backup_url.clone();
    if url.is_empty() {
        return String::new();
    }
    let (result_tx, result) = tokio::sync::oneshot::channel();
    let parsed = url.parse::<BackupUrl>().map_err(|e| backup::Error::Failed(e.to_string()));
    let list = move || {
        let target = Target::new(&parsed?, None)?;
        let is_own = |id: &SeriesId| {
            answer.cluster_id == format!("{:x}", id.cluster_id) && answer.identity == format!("{:x}", id.identity)
        };
        let own = target.series_ids()?.into_iter().filter(is_own);
        own.filter_map(|id| target.newest_changes(id).transpose()).collect::<Result<Vec<_>, _>>()
    };
    // A thread of its own, because the command must be able to end while the target hangs.
    std::thread::spawn(move || result_tx.send(list()));
    let reason = match tokio::time::timeout(LIST_TIMEOUT, result).await {
        Ok(Ok(Ok(ends))) => {
            let newest = ends.iter().map(|end| end.to).max_by_key(|end| end.revision);
            let Some(newest) = newest.filter(|newest| newest.revision > member.revision) else { return String::new() };
            // The end of the member's log may have these writes, but it may as well have others that were never
            // committed.
            let has = if newest.index <= member.last_index { "MAY HAVE" } else { "HAS" };
            return format!(
                "THE BACKUP {has} NEWER DATA: revision {}. To keep these writes, do not recover; run `actdctl restore \
                 --from={url}`.\n",
                newest.revision
            );
        }
        Ok(Ok(Err(e))) => e.to_string(),
        _ => "no response".to_owned(),
    };
    format!("The backup at {url} may have newer data, but cannot be read: {reason}.\n")
}

fn total_bytes<'a>(objects: impl IntoIterator<Item = &'a Object>) -> u64 {
    objects.into_iter().map(|object| object.bytes).sum()
}

async fn open_without_arguments(call: &Call, flags: &FromFlags) -> Result<Backup, Exit> {
    call.given.expect_args(0, "this command takes no arguments; specify the backup with --from=URL")?;
    flags.open(call).await
}

async fn list(call: Call, flags: FromFlags) -> Result<(), Exit> {
    let format = Format::of(&call)?;
    let backup = open_without_arguments(&call, &flags).await?;
    let text = match format {
        Format::Json => format!("{}\n", to_json(&backup.catalog)),
        _ => timeline(&backup.catalog, current_second()),
    };
    write(text)?;
    if let Err(e) = check_no_rivals(&backup.catalog) {
        eprintln!("Warning: {e}");
    }
    Ok(())
}

fn check_no_rivals(catalog: &[Series]) -> Result<(), backup::Error> {
    catalog.iter().try_for_each(|series| catalog::check_no_rival(catalog, series))
}

fn to_json(catalog: &[Series]) -> Value {
    let base = |base: &Object| json!({ "time": format_second(base.to_second), "revision": base.to.revision, "bytes": base.bytes });
    let series = catalog.iter().rev().map(|series| {
        let spans = series
            .spans()
            .into_iter()
            .map(|span| json!({ "first": format_second(span.first), "last": format_second(span.last) }));
        json!({
            "name": series.name(),
            "bases": series.bases.iter().map(base).collect::<Vec<_>>(),
            "spans": spans.collect::<Vec<_>>(),
            "newest_revision": series.last_revision(),
            "bytes": total_bytes(series.objects()),
        })
    });
    json!({ "series": series.collect::<Vec<_>>() })
}

/// Shows from old to new what can be restored.
fn timeline(catalog: &[Series], now: u64) -> String {
    let mut text = String::new();
    let mut previous_end = None;
    let covered = catalog::merge_spans(catalog.iter().flat_map(Series::spans).collect());
    let count_missing = |first: u64, last: u64| {
        let overlap = |span: &Span| (span.last.min(last) + 1).saturating_sub(span.first.max(first));
        last + 1 - first - covered.iter().map(overlap).sum::<u64>()
    };
    for series in catalog.iter().rev() {
        let _ = writeln!(text, "Series {} (cluster {:x})", series.name(), series.id.cluster_id);
        if series.bases.is_empty() {
            text += "  no complete base backup, so nothing can be restored\n";
        }
        // Show every base, even if its time is in none of the spans.
        let seconds_of_bases = series.bases.iter().map(|base| Span { first: base.to_second, last: base.to_second });
        let mut spans = series.spans();
        let outside: Vec<_> =
            seconds_of_bases.filter(|base| !spans.iter().any(|span| span.contains(base.first))).collect();
        spans.extend(outside);
        spans.sort_by_key(|span| span.first);
        spans.dedup();
        for span in spans {
            let is_inside = |object: &&Object| span.contains(object.to_second);
            let changes: Vec<_> = series.changes.iter().filter(is_inside).collect();
            // Between old bases, everything else was deleted on purpose.
            if let Some(end) = previous_end.filter(|end| end + 1 < span.first)
                && let missing @ 1.. = count_missing(end + 1, span.first - 1)
            {
                let _ = writeln!(text, "  {:<20}  gap of {}", "", format_age(missing));
            }
            for base in series.bases.iter().filter(is_inside) {
                let time = format_second(base.to_second);
                let size = format_bytes(base.bytes);
                let _ = writeln!(text, "  {time}  base at revision {}, {size}", base.to.revision);
            }
            if let Some(newest) = changes.last().filter(|_| span.last > span.first) {
                let (first, last) = (format_second(span.first), format_second(span.last));
                let size = format_bytes(total_bytes(changes.clone()));
                let _ = writeln!(text, "  {last}  revision {}; every second since {first}, {size}", newest.to.revision);
            }
            previous_end = (span.last > span.first || !changes.is_empty()).then_some(span.last);
        }
    }
    let total = format_bytes(total_bytes(catalog.iter().flat_map(Series::objects)));
    let newest_second = |series: &Series| {
        series.spans().last().map(|span| span.last).or_else(|| series.bases.last().map(Object::last_second))
    };
    match catalog.iter().filter_map(newest_second).max() {
        Some(last) => {
            text + &format!(
                "Newest second: {} ({} ago). Size: {total}.\n",
                format_second(last),
                format_age(now.saturating_sub(last))
            )
        }
        None => text,
    }
}

fn format_age(seconds: u64) -> String {
    match seconds {
        0..120 => format!("{seconds} s"),
        120..7200 => format!("{} minutes", seconds / 60),
        7200..172_800 => format!("{} hours", seconds / 3600),
        _ => format!("{} days", seconds / 86_400),
    }
}

async fn delete(call: Call, flags: DeleteFlags) -> Result<(), Exit> {
    if flags.backup.read.series.is_empty() {
        return Err(Exit::bad_args("expected: backup delete --series SERIES; `actdctl backup list` shows the series"));
    }
    let Backup { target, mut catalog, shared, .. } = open_without_arguments(&call, &flags.backup).await?;
    if catalog.len() > 1 {
        let names: Vec<_> = catalog.iter().map(|branch| format!("--series={}", branch.name())).collect();
        return Err(Exit::failed(format!("this series has several histories; choose {}", names.join(" or "))));
    }
    write(format!("{}This permanently deletes the series.\n", timeline(&catalog, current_second())))?;
    if !flags.yes && !is_confirmed()? {
        return Err(Exit::failed("nothing was deleted; answer y, or use --yes"));
    }
    let series = &mut catalog[0];
    remove_objects(series, |object| shared.contains(&object.name()));
    blocking(|| target.delete(&series.changes).and_then(|()| target.delete(&series.bases)))?;
    target.delete_leftovers(series.id);
    write(format!("Deleted {} objects.\n", series.objects().count()))
}

async fn verify(call: Call, flags: FromFlags) -> Result<(), Exit> {
    let Backup { url, target, catalog, ancestry, .. } = open_without_arguments(&call, &flags).await?;
    check_no_rivals(&catalog)?;
    let mut objects: Vec<Object> = catalog.iter().flat_map(Series::objects).copied().collect();
    objects.sort_by_key(|object| (object.series, object.order()));
    let bar = progress_bar(total_bytes(&objects), BYTES_BAR);
    let mut unreadable = blocking(|| find_unreadable(&target, &objects, &bar))?;
    bar.finish_and_clear();
    let mut problems = Vec::new();
    let mut checked = Vec::<&Object>::new();
    for (i, series) in catalog.iter().enumerate() {
        let errors = unreadable.remove(&series.id).unwrap_or_default();
        let needs_other_key = errors.len() == series.objects().count()
            && errors.iter().all(|error| matches!(error, backup::Error::Key { .. }));
        match errors.first().filter(|_| needs_other_key) {
            // A restore would read the first series.
            Some(error) if i == 0 => return Err(error.clone().into()),
            Some(_) => {
                let id = series.id;
                write(format!("Series {id} was not checked: it needs its own key, and --series={id}.\n"))?;
            }
            None => {
                problems.extend(errors.iter().map(ToString::to_string));
                checked.extend(series.objects());
            }
        }
    }
    if catalog.iter().all(|series| series.bases.is_empty()) {
        problems.push("there is no complete base backup".to_owned());
    }
    for series in catalog.iter().filter(|series| series.bases.is_empty()) {
        eprintln!("Warning: series {} has no complete base backup, so it cannot be restored", series.id);
    }
    let unreachable = catalog.iter().flat_map(Series::unreachable_changes);
    problems.extend(unreachable.map(|object| format!("changes are missing before the object {}", object.name())));
    let suspects = || objects.iter().filter(|object| ancestry.is_suspect(object));
    for member_id in suspects().map(|object| object.member_id).collect::<BTreeSet<_>>() {
        let last = suspects().filter(|object| object.member_id == member_id).map(|object| object.to_second).max();
        let until = format_second(last.unwrap_or(0));
        problems.push(format!("member {member_id:x} had wrong data and wrote objects until {until}"));
    }
    if problems.is_empty() {
        let result = if checked.len() == objects.len() {
            format!("The backup at {url} is intact")
        } else {
            format!("The other series at {url} are intact")
        };
        let count = checked.len();
        let size = format_bytes(total_bytes(checked));
        return write(format!("{result}: {count} objects, {size}.\n"));
    }
    write(problems.iter().map(|problem| format!("{problem}\n")).collect::<String>())?;
    Err(Exit::failed(format!(
        "the backup at {url} is damaged; `actdctl backup list` shows the time ranges that are complete"
    )))
}

/// Reads all objects. Returns the errors of those that are damaged or need another key, for each series.
fn find_unreadable(
    target: &Target,
    objects: &[Object],
    bar: &ProgressBar,
) -> Result<BTreeMap<SeriesId, Vec<backup::Error>>, backup::Error> {
    let download_from = |first: usize| {
        let bar = bar.clone();
        bar.set_position(total_bytes(&objects[..first]));
        target.download(&objects[first..], move |bytes| bar.inc(bytes))
    };
    let mut errors = BTreeMap::<_, Vec<_>>::new();
    let mut download = download_from(0);
    let mut hashes = HashCheck::default();
    for (i, object) in objects.iter().enumerate() {
        if i > 0 && objects[i - 1].series != object.series {
            hashes = HashCheck::default();
        }
        match Reader::new(target, &mut download, object).and_then(|reader| hashes.verify(object, reader)) {
            Ok(()) => continue,
            Err(e @ (backup::Error::Damaged { .. } | backup::Error::Key { .. } | backup::Error::Diverged { .. })) => {
                errors.entry(object.series).or_default().push(e);
            }
            // A member has deleted the object meanwhile, because it is too old.
            Err(_) if !target.exists(object)? => {}
            Err(e) => return Err(e),
        }
        download = download_from(i + 1);
    }
    Ok(errors)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_timeline_shows_bases_changes_and_gaps() {
        let names = [
            "bases/0-5-4-100-100-1",
            "bases/0-9-8-7300-7300-1",
            "changes/7200/9-20-19-7299-7400-1",
            "changes/7200/20-30-25-7410-7500-2",
        ];
        let objects = names.map(|name| Object::parse(&format!("99-c1-1/{name}"), 2_000).unwrap());
        let expected = "\
Series 99-c1-1 (cluster c1)
  1970-01-01T00:01:40Z  base at revision 4, 2.0 KiB
  1970-01-01T02:01:40Z  base at revision 8, 2.0 KiB
  1970-01-01T02:03:20Z  revision 19; every second since 1970-01-01T02:01:40Z, 2.0 KiB
                        gap of 10 s
  1970-01-01T02:05:00Z  revision 25; every second since 1970-01-01T02:03:31Z, 2.0 KiB
Newest second: 1970-01-01T02:05:00Z (3 s ago). Size: 7.8 KiB.
";
        assert_eq!(timeline(&Series::group(objects.into(), &Ancestry::default()), 7503), expected);
    }

    #[test]
    fn the_timeline_shows_a_base_before_its_second_is_uploaded() {
        let names = ["changes/0/5-5-4-99-99-1", "bases/0-5-4-100-100-1"];
        let objects = names.map(|name| Object::parse(&format!("99-c1-1/{name}"), 2_000).unwrap());
        let expected = "\
Series 99-c1-1 (cluster c1)
  1970-01-01T00:01:40Z  base at revision 4, 2.0 KiB
Newest second: 1970-01-01T00:01:39Z (1 s ago). Size: 3.9 KiB.
";
        assert_eq!(timeline(&Series::group(objects.into(), &Ancestry::default()), 100), expected);
    }
}
