//! Reads and writes the target for the actor `backup`. All functions block. The [`Uploader`] writes changes, and
//! [`Wiring::run`] does the slow work.

use actd_replica::backup::record::Mark;
use std::{
    panic::{AssertUnwindSafe, catch_unwind},
    sync::Arc,
    time::Duration,
};

use actd_client::pb::etcdserverpb::AlarmType;
use actd_kit::{actor::threads::Pacer, backup_options::KeepRule, sim};
use actd_replica::backup::{
    Error, IDLE_SECONDS, Position,
    ancestry::{Ancestry, Lineage, WrongMember, link_name},
    catalog::{Object, Series, SeriesId},
    current_second,
    object::{Reader, Writer},
    record::Record,
    target::Target,
};
use actd_store::{
    apply::{APPLIED_INDEX_KEY, Epochs, Link, View, ViewCell},
    mvcc::{
        Revision,
        hash::{EPOCH_KEY, EPOCH_LINKS_KEY},
        store::{FINISHED_COMPACT_KEY, SCHEDULED_COMPACT_KEY},
    },
    storage::{self, Bucket, CurrentStore, Snapshot, Storage},
};
use xxhash_rust::xxh3::xxh3_64;

use super::{
    core::BASE_CHECK_SECONDS,
    messages::{BaseJob, BaseStep},
    queue::{Block, Changes},
    thinning::{self, SeriesSummary},
    timeline::{ClockState, ROUND_GAP_MAX, Timeline},
};
use crate::metrics::Metrics;

/// Another cluster is reported for this number of seconds after it has written to the same target.
const RIVAL_SECONDS: u64 = 2 * BASE_CHECK_SECONDS;
/// While clients write, reading a base pauses for this time after each millisecond, up to a total.
const BASE_PAUSE: Duration = Duration::from_millis(2);
const BASE_PAUSE_TOTAL_MAX: Duration = Duration::from_secs(120);

/// The settings and handles that the uploader needs.
pub struct Wiring {
    pub target: Target,
    pub rule: KeepRule,
    pub cluster_id: u64,
    pub member_id: u64,
    /// Returns the random part of the cluster's identity, or 0 while it is unknown.
    pub identity: Box<dyn Fn() -> u64 + Send + Sync>,
    pub storage: Arc<CurrentStore>,
    pub view: ViewCell,
    pub timeline: Arc<Timeline>,
    /// Blocks until this member has applied all entries that its cluster has committed.
    pub wait_until_current: Box<dyn Fn() -> Result<(), String> + Send + Sync>,
    pub clock_state: Box<dyn Fn() -> ClockState + Send + Sync>,
    pub metrics: Metrics,
}

/// The result of an upload of changes.
#[derive(Default)]
pub struct Uploaded {
    /// The last changes that this member has uploaded.
    pub newest: Option<Object>,
    /// If a new series has begun, the state for its base.
    pub first_base: Option<Box<StoreState>>,
    /// Whether it must be checked that the earlier changes are in the target.
    pub may_have_gap: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BaseCheck {
    Good,
    /// The bases are too old, or changes after the last one are missing.
    Outdated,
    NoBase,
}

/// Returns the members that a CORRUPT alarm names.
pub fn corrupt_members(view: &View) -> Vec<u64> {
    view.alarms.list(AlarmType::Corrupt as i32).iter().map(|alarm| alarm.member_id).collect()
}

pub struct Uploader {
    member: Arc<Wiring>,
    /// The last changes that this member has uploaded.
    newest: Option<Object>,
    /// The last epoch whose links are known to be in the backup.
    linked_epoch: u64,
}

impl Uploader {
    pub fn new(member: Arc<Wiring>) -> Self {
        Self { member, newest: None, linked_epoch: 0 }
    }

    pub fn upload(&mut self, changes: Changes) -> Result<Uploaded, Error> {
        let result = self.member.clone().attempt(|| self.try_upload(changes));
        result.map(|uploaded| Uploaded { newest: self.newest, ..uploaded })
    }

    fn try_upload(&mut self, mut changes: Changes) -> Result<Uploaded, Error> {
        let blocks: Result<Vec<_>, _> = changes.blocks.iter().map(Block::read).collect();
        if blocks.is_err() {
            changes.drop_blocks();
        }
        let Some(newest) = self.newest.filter(|newest| newest.to.index >= changes.from_index) else {
            return self.catch_up(&changes);
        };
        let is_already_uploaded =
            changes.to.index < newest.to.index || (changes.to.index, changes.second) == newest.order();
        if is_already_uploaded {
            return Ok(Uploaded::default());
        }
        let object = Object { from_index: changes.from_index, to: changes.to, to_second: changes.second, ..newest };
        let (object, mut writer) = self.begin_changes(object, &newest, u64::MAX)?;
        blocks.into_iter().flatten().try_for_each(|block| writer.add_block(block))?;
        self.finish_changes(object, writer)?;
        // While a file system is not mounted, writes succeed, but go to the directory below it.
        let may_have_gap = self.member.target.is_directory() && !self.member.target.exists(&newest).unwrap_or(false);
        Ok(Uploaded { may_have_gap, ..Uploaded::default() })
    }

    /// Uploads everything that the backup lacks from the store. Starts a new series if that is not possible.
    fn catch_up(&mut self, changes: &Changes) -> Result<Uploaded, Error> {
        let member = self.member.clone();
        member.target.create_directory()?;
        let mut same_id = member.target.series_ids()?;
        same_id.retain(|series| series.cluster_id == member.cluster_id);
        let identity = (member.identity)();
        // The identity 0 is unknown, so it matches any other.
        let is_candidate = |series: &&SeriesId| {
            sim::plant_bug!(BackupContinuesTwin, return true);
            identity == 0 || [0, identity].contains(&series.identity)
        };
        let mut ends = member.newest_changes(same_id.iter().filter(is_candidate))?;
        let ancestry = member.target.ancestry()?;
        let position = Position::of(&member.view.load());
        let may_be_ahead = |end: &Object| {
            let may_descend = || position.epoch == 0 || ancestry.lineage(end.to.epoch, end.to.index).contains(position);
            end.to.index > position.index && may_descend()
        };
        if ends.iter().any(may_be_ahead) {
            // The backup is ahead of this member, which either lags a little or has an old copy of the data.
            if changes.is_last {
                return Ok(Uploaded::default());
            }
            (member.wait_until_current)().map_err(Error::Failed)?;
        }
        let own = member.own_lineage(&ancestry);
        let has_others = !ends.is_empty();
        let has_epochs = own.is_known() && ends.iter().any(|end| end.to.epoch != 0);
        ends.retain(|end| own.contains(end.to));
        let newest = ends.into_iter().max_by_key(|end| (end.to_second, end.series));
        let reason = match newest.map(|newest| (newest, member.read_head(&newest))) {
            None if has_epochs => "the last series belongs to a different history".to_owned(),
            None if has_others => "it is not known whether the cluster's data continues the last series".to_owned(),
            None => "it contains no data from this cluster yet".to_owned(),
            Some((newest, Ok(head))) => {
                let state = StoreState::read(&member, newest.to.revision)?;
                match member.check_continues(&newest, head.row_hash, &state) {
                    Ok(()) => return self.continue_series(newest, &head, state, changes.second),
                    Err(reason) => reason.to_owned(),
                }
            }
            // A member that only stops must not replace the series of the others by one with its own key.
            Some((_, Err(e @ Error::Key { .. }))) if changes.is_last => return Err(e),
            Some((_, Err(e @ (Error::Damaged { .. } | Error::Key { .. })))) => e.to_string(),
            Some((_, Err(e))) => return Err(e),
        };
        member.check_may_write_plain_text()?;
        let state = StoreState::read(&member, 0)?;
        // The new series must sort after the old ones, even if one of them began in this second.
        let start = same_id.iter().map(|series| series.start + 1).fold(current_second(), u64::max);
        let series = SeriesId { start, cluster_id: member.cluster_id, member_id: member.member_id, identity };
        let object = Object {
            series,
            from_index: state.position.index,
            to: state.position,
            to_second: changes.second,
            ..Object::default()
        };
        let (object, writer) = self.begin_changes(object, &object, u64::MAX)?;
        self.finish_changes(object, writer)?;
        tracing::info!(%series, "started a new series in the backup, because {reason}");
        Ok(Uploaded { first_base: Some(Box::new(state)), ..Uploaded::default() })
    }

    fn continue_series(
        &mut self,
        newest: Object,
        head: &Head,
        state: StoreState,
        second: u64,
    ) -> Result<Uploaded, Error> {
        let object = Object { from_index: newest.to.index, to: state.position, to_second: second, ..newest };
        let (object, mut writer) = self.begin_changes(object, &newest, head.last_change)?;
        if object.to.index > object.from_index {
            state.write(&mut writer, false, &mut || {})?;
        }
        self.finish_changes(object, writer)?;
        Ok(Uploaded { may_have_gap: true, ..Uploaded::default() })
    }

    /// Completes the name of the object with the changes after `previous`, and writes its first records. `last_change`
    /// is the second of the last change in `previous`, or `u64::MAX` if that is unknown.
    fn begin_changes(
        &mut self,
        mut object: Object,
        previous: &Object,
        last_change: u64,
    ) -> Result<(Object, Writer), Error> {
        let member = &self.member;
        // The times of changes before the member's current period are unknown. After a restart, there may be none.
        let known_from = match member.timeline.confirmed_period(object.to_second) {
            Some(period) if self.newest.is_none() && period.start.position.revision <= previous.to.revision => {
                last_change.min(period.start.second)
            }
            Some(period) => period.start.second,
            None => object.to_second,
        };
        object.from_second = previous.to_second.max(known_from).min(object.to_second);
        object.member_id = member.member_id;
        if self.linked_epoch != object.to.epoch {
            member.upload_links()?;
            self.linked_epoch = object.to.epoch;
        }
        let mut marks = member.timeline.marks_for(object.from_second, object.to_second);
        // The object may have changes in unconfirmed seconds. The next shipper must not treat these seconds as idle.
        marks.extend(member.timeline.last_mark().filter(|mark| mark.second > object.to_second));
        marks.dedup();
        if last_change <= object.from_second {
            // This member may have applied the changes of `previous` late, but they are from before these seconds.
            let late = marks.iter_mut().filter(|mark| mark.position.index < previous.to.index);
            late.for_each(|mark| mark.position = previous.to);
        }
        let now = current_second();
        if now < object.to_second || member.timeline.may_have_early_marks(now, (member.clock_state)()) {
            // A clock that is behind notes changes too early. This mark tells the next member that they may be from any
            // time.
            marks.push(Mark { second: u64::MAX, position: object.to });
        }
        let mut writer = Writer::new(&member.target, &object)?;
        if let Some(hash) = member.row_hash(object.to.revision)? {
            writer.add(&Record::RowHash(hash))?;
        }
        marks.into_iter().try_for_each(|mark| writer.add(&Record::Mark(mark)))?;
        Ok((object, writer))
    }

    fn finish_changes(&mut self, object: Object, writer: Writer) -> Result<(), Error> {
        let metrics = &self.member.metrics;
        metrics.backup_bytes.increment(writer.finish()?);
        metrics.backup_newest_second.set(object.to_second as f64);
        self.newest = Some(object);
        Ok(())
    }
}

impl Wiring {
    pub fn run(&self, job: BaseJob) -> Result<BaseStep, Error> {
        self.attempt(|| match job {
            BaseJob::Check { newest, since } => Ok(BaseStep::Checked(newest.series, self.check_base(&newest, since)?)),
            BaseJob::WriteFirstBase(series, state) => {
                self.write_base(series, *state).map(|()| BaseStep::FirstBaseWritten)
            }
            BaseJob::WriteBase(series) => {
                self.write_base(series, StoreState::read(self, 0)?).map(|()| BaseStep::BaseWritten(series))
            }
            BaseJob::DeleteOldObjects(series) => {
                self.delete_old_objects(series).map(|()| BaseStep::OldObjectsDeleted(series))
            }
            BaseJob::FindRival(series) => self.find_rival(series).map(BaseStep::RivalFound),
        })
    }

    /// Counts failures. Turns a panic into an error, so that operators see it: the libraries for buckets panic on some
    /// invalid settings.
    fn attempt<T>(&self, work: impl FnOnce() -> Result<T, Error>) -> Result<T, Error> {
        let panicked = |_| Err(Error::Failed("internal error; see the server log for the reason".to_owned()));
        catch_unwind(AssertUnwindSafe(work))
            .unwrap_or_else(panicked)
            .inspect_err(|_| self.metrics.backup_failures.increment(1))
    }

    fn check_base(&self, newest: &Object, since: u64) -> Result<BaseCheck, Error> {
        let mut bases = self.target.list(&format!("{}/bases", newest.series))?;
        // This also replaces links that were lost while the target was not mounted.
        let mut ancestry = self.upload_links()?;
        self.mark_corrupt_members(newest.series, &mut ancestry)?;
        let own = self.own_lineage(&ancestry);
        let is_usable = |object: &Object| !own.excludes(object.to) && !ancestry.is_suspect(object);
        bases.retain(is_usable);
        // The second of a base is the one after it was taken.
        let recent = since + 1..=current_second() + self.rule.base_interval();
        let has_recent_base = bases.iter().any(|base| recent.contains(&base.to_second));
        sim::plant_bug!(BackupGapIgnored if has_recent_base, return Ok(BaseCheck::Good));
        Ok(if has_recent_base && self.is_restorable(newest, &bases, is_usable)? {
            BaseCheck::Good
        } else if bases.is_empty() {
            BaseCheck::NoBase
        } else {
            BaseCheck::Outdated
        })
    }

    /// Returns the newest changes of each of these series.
    fn newest_changes<'a>(&self, all: impl IntoIterator<Item = &'a SeriesId>) -> Result<Vec<Object>, Error> {
        all.into_iter().filter_map(|series| self.target.newest_changes(*series).transpose()).collect()
    }

    /// Returns the states of this member's history, including the rest of its current epoch.
    fn own_lineage(&self, ancestry: &Ancestry) -> Lineage {
        let epochs = self.view.load().epochs.clone();
        let mut ancestry = ancestry.clone();
        ancestry.links.extend(epochs.links.iter());
        ancestry.lineage(epochs.current().epoch, u64::MAX)
    }

    /// Writes the links of this member's epochs that the backup lacks. Returns the ancestry afterwards.
    fn upload_links(&self) -> Result<Ancestry, Error> {
        // The view can be older than the changes that are uploaded, but the store cannot.
        let links = Epochs::decode(None, self.storage.get(Bucket::Meta, EPOCH_LINKS_KEY)?.as_deref(), 0).links;
        let mut ancestry = self.target.ancestry()?;
        let is_new = |link: &&Link| ancestry.links.insert(**link);
        links.iter().filter(is_new).try_for_each(|link| self.target.add_to_ancestry(&link_name(link)))?;
        Ok(ancestry)
    }

    /// Records the members that an alarm calls corrupt, unless all that they have written is suspect already.
    fn mark_corrupt_members(&self, series: SeriesId, ancestry: &mut Ancestry) -> Result<(), Error> {
        for member_id in corrupt_members(&self.view.load()) {
            let is_trusted = |object: &Object| object.member_id == member_id && !ancestry.is_suspect(object);
            if self.target.list(&series.to_string())?.iter().any(is_trusted) {
                let wrong = WrongMember::new(series.identity, member_id, current_second());
                self.target.add_to_ancestry(&wrong.name())?;
                ancestry.wrong_members.push(wrong);
            }
        }
        Ok(())
    }

    /// Returns a series to which another cluster has written within [`RIVAL_SECONDS`].
    fn find_rival(&self, own_series: SeriesId) -> Result<Option<SeriesId>, Error> {
        let since = current_second() - RIVAL_SECONDS;
        let mut recent = self.newest_changes(self.target.series_ids()?.iter().filter(|id| **id != own_series))?;
        // A history that has ended before this one began is no rival.
        recent.retain(|object| object.to_second > own_series.start + IDLE_SECONDS);
        recent.extend(self.target.changes_since(own_series, since)?);
        recent.retain(|object| object.to_second > since);
        let is_in_own_epoch = |object: &Object| object.to.epoch == self.view.load().epochs.current().epoch;
        // Without a read round, an epoch that this member has not reached yet would count as another history.
        if recent.iter().all(is_in_own_epoch) || (self.wait_until_current)().is_err() {
            return Ok(None);
        }
        let own = self.own_lineage(&self.target.ancestry()?);
        Ok(recent.iter().find(|object| own.is_known() && own.excludes(object.to)).map(|object| object.series))
    }

    /// Fails if this member has no key, and the backup has an encrypted series.
    fn check_may_write_plain_text(&self) -> Result<(), Error> {
        if self.target.key.is_some() {
            return Ok(());
        }
        for series in self.target.series_ids()? {
            if let Some(Err(e @ Error::Key { .. })) = self.target.newest_changes(series)?.map(|o| self.read_head(&o)) {
                return Err(e);
            }
        }
        Ok(())
    }

    /// Checks that no changes are missing between the last base and `newest`.
    fn is_restorable(
        &self,
        newest: &Object,
        bases: &[Object],
        is_usable: impl Fn(&Object) -> bool,
    ) -> Result<bool, Error> {
        let Some(base) = bases.iter().max_by_key(|base| base.order()) else { return Ok(false) };
        let mut objects = self.target.changes_since(base.series, base.last_second().min(newest.to_second))?;
        objects.retain(is_usable);
        let reached = Series::of_changes(objects).chain(base).end;
        if reached.index < newest.to.index {
            tracing::warn!(
                after_revision = reached.revision,
                "changes are missing from the backup; writing a new base backup"
            );
        }
        Ok(reached.index >= newest.to.index)
    }

    fn read_head(&self, object: &Object) -> Result<Head, Error> {
        let mut head = Head::default();
        let mut download = self.target.download(&[*object], drop);
        let mut reader = Reader::new(&self.target, &mut download, object)?;
        loop {
            match reader.next_record()? {
                Some(Record::RowHash(hash)) => head.row_hash = Some(hash),
                Some(Record::Mark(mark)) => head.last_change = mark.second,
                _ => return Ok(head),
            }
        }
    }

    /// Returns the hash of the first row of a revision, or `None` if a compaction has deleted the row.
    fn row_hash(&self, revision: i64) -> Result<Option<u64>, Error> {
        let read = |is_tombstone| self.storage.get(Bucket::Key, &Revision::new(revision, 0).to_row_key(is_tombstone));
        let row = match read(false)? {
            Some(row) => Some(row),
            None => read(true)?,
        };
        Ok(row.map(|row| xxh3_64(&row)))
    }

    /// Checks that the store still has all rows since `newest`, which the epochs show to be an ancestor of `state`.
    /// Comparing a row's hash detects a process that was rolled back together with its memory.
    fn check_continues(&self, newest: &Object, hash: Option<u64>, state: &StoreState) -> Result<(), &'static str> {
        let own_hash = self.row_hash(newest.to.revision).ok().flatten();
        let is_ahead = newest.to.index > state.position.index || newest.to.revision > state.position.revision;
        sim::plant_bug!(BackupContinuesTwin if !is_ahead, return Ok(()));
        if is_ahead || hash.zip(own_hash).is_some_and(|(hash, own)| hash != own) {
            Err("the cluster's data does not continue the last series; it was restored or recreated")
        } else if state.compact_revision > newest.to.revision {
            Err("the changes since the last series have been compacted")
        } else {
            Ok(())
        }
    }

    fn write_base(&self, series: SeriesId, state: StoreState) -> Result<(), Error> {
        let to = state.position;
        let second = state.second + 1;
        let base = Object {
            series,
            is_base: true,
            to,
            from_second: if state.is_second_confirmed { second } else { 0 },
            to_second: second,
            member_id: self.member_id,
            ..Object::default()
        };
        self.upload_links()?;
        let mut writer = Writer::new(&self.target, &base)?;
        let mut pacer = Pacer::new(BASE_PAUSE, BASE_PAUSE_TOTAL_MAX);
        state.write(&mut writer, true, &mut || pacer.step(|| self.view.load().applied_index))?;
        let bytes = writer.finish()?;
        self.metrics.backup_bytes.increment(bytes);
        tracing::info!(revision = to.revision, bytes, "wrote a base backup");
        Ok(())
    }

    fn delete_old_objects(&self, current: SeriesId) -> Result<(), Error> {
        let target = &self.target;
        let mut listed = Vec::new();
        for id in target.series_ids()?.into_iter().filter(|id| id.is_same_history(current)) {
            let bases = target.list(&format!("{id}/bases"))?;
            listed.push(ListedSeries { id, bases, newest_changes: target.newest_changes(id)? });
        }
        // Without epochs, it is unknown whose history a series is.
        let has_epoch = |object: &Object| object.to.epoch != 0;
        listed.retain(|series| series.id == current || series.objects().any(has_epoch));
        let ancestry = target.ancestry()?;
        let own = self.own_lineage(&ancestry);
        let summaries: Vec<_> = listed.iter().map(|series| series.summary(&own)).collect();
        let all_obsolete = thinning::find_obsolete(&summaries, &self.rule, current_second());
        for (series, mut obsolete) in listed.iter().zip(all_obsolete) {
            let mut changes = Vec::new();
            for dir in target.change_dirs(series.id)?.iter().filter(|dir| dir.first_second < obsolete.changes_before) {
                changes.extend(target.list(&dir.path)?);
            }
            let ends = listed.iter().flat_map(ListedSeries::objects);
            let is_only_own = thinning::only_own(ends.chain(&changes), &own, &ancestry);
            obsolete.bases.retain(&is_only_own);
            changes.retain(|object| {
                object.to_second < obsolete.changes_before
                    && object.to.index <= obsolete.changes_up_to_index
                    && is_only_own(object)
            });
            // From old to new, so that an interruption leaves no hole.
            changes.sort_by_key(Object::order);
            let deletes_objects = !changes.is_empty() || !obsolete.bases.is_empty();
            if deletes_objects && let Some(base) = obsolete.replacement {
                match Reader::new(target, &mut target.download(&[base], drop), &base).and_then(Reader::verify) {
                    // A series with an older key stays until a later one replaces all of it.
                    Err(Error::Key { .. }) if base.series != current => continue,
                    result => result?,
                }
            }
            target.delete(&changes)?;
            target.delete(&obsolete.bases)?;
            target.delete_leftovers(series.id);
        }
        Ok(())
    }
}

/// The objects of a series that thinning lists first.
struct ListedSeries {
    id: SeriesId,
    bases: Vec<Object>,
    newest_changes: Option<Object>,
}

impl ListedSeries {
    fn objects(&self) -> impl Iterator<Item = &Object> {
        self.bases.iter().chain(&self.newest_changes)
    }

    /// Leaves out the bases of other histories than `own`.
    fn summary(&self, own: &Lineage) -> SeriesSummary {
        let mut bases: Vec<_> = self.bases.iter().copied().filter(|base| !own.excludes(base.to)).collect();
        bases.sort_by_key(Object::order);
        let ends = self.newest_changes.iter().chain(bases.last());
        let newest = ends.copied().max_by_key(Object::order).unwrap_or_default();
        SeriesSummary { bases, last_second: newest.to_second, last_revision: newest.to.revision }
    }
}

/// The values from the first records of an object. A member needs them to continue the series.
#[derive(Default)]
struct Head {
    row_hash: Option<u64>,
    /// The second of the last change, if that is later than the second in the name.
    last_change: u64,
}

/// The rows of the store at one moment.
pub struct StoreState {
    rows: Snapshot,
    /// Only the rows of keys after this revision are written.
    after: i64,
    position: Position,
    compact_revision: i64,
    /// The second in which the rows were taken.
    second: u64,
    is_second_confirmed: bool,
}

impl StoreState {
    /// Takes the rows of keys after the revision `after`, and all rows of the other buckets.
    fn read(member: &Wiring, after: i64) -> Result<Self, Error> {
        let rows = member.storage.snapshot();
        let revision_of =
            |key: Option<&[u8]>| key.and_then(Revision::from_row_key).map_or(0, |(revision, _)| revision.main);
        let meta = |key| rows.get(Bucket::Meta, key);
        let compact_revision = revision_of(meta(SCHEDULED_COMPACT_KEY)?.max(meta(FINISHED_COMPACT_KEY)?).as_deref());
        let index = meta(APPLIED_INDEX_KEY)?.and_then(|value| value[..].try_into().ok()).map(u64::from_be_bytes);
        let index = index.ok_or_else(|| storage::Error::Fatal("the store has no applied index".to_owned()))?;
        let revision = revision_of(rows.last_key()).max(compact_revision).max(1);
        let epoch = Epochs::decode(meta(EPOCH_KEY)?.as_deref(), None, index).current().epoch;
        let position = Position { index, revision, epoch };
        let second = current_second();
        // The others may not have noticed a step of the clock yet, but the timeline has.
        let has_jumped = member.timeline.last_second().abs_diff(second) > ROUND_GAP_MAX.as_secs();
        let is_second_confirmed = !has_jumped && (member.clock_state)() == ClockState::Agreed;
        sim::plant_bug!(BaseTrustsOwnClock, let is_second_confirmed = true);
        Ok(Self { rows, after, position, compact_revision, second, is_second_confirmed })
    }

    fn write(self, writer: &mut Writer, is_base: bool, on_row: &mut dyn FnMut()) -> Result<(), Error> {
        writer.add(&Record::Reset)?;
        let others = Bucket::ALL.into_iter().filter(|bucket| *bucket != Bucket::Key).map(|bucket| (bucket, Vec::new()));
        let first_key_row = Revision::new(self.after + 1, 0).to_row_key(false);
        for (bucket, from) in others.chain([(Bucket::Key, first_key_row)]) {
            self.rows.try_scan::<Error>(bucket, &from, &[], |key, value| {
                on_row();
                // Earlier objects still contain the rows that this member's compactions have deleted.
                if is_base || bucket != Bucket::Meta || key != FINISHED_COMPACT_KEY {
                    writer.add(&Record::Put(bucket, key, &value))?;
                }
                Ok(true)
            })?;
        }
        writer.add(&Record::Commit(self.position))
    }
}

#[cfg(test)]
mod tests {
    use actd_kit::backup_options::BackupUrl;
    use actd_store::storage::{FjallStorage, Options};

    use super::*;
    use crate::backup::timeline::{Reading, TimelineCheck};

    fn at(index: u64) -> Position {
        Position { index, revision: index as i64, epoch: 0 }
    }

    /// A member takes over a backup that has the entries up to 8 and ends at second 20. It has applied the entries from
    /// 7 on only in second 21. Returns the marks that it uploads.
    fn marks_after_takeover(last_change: u64, clock: ClockState) -> Vec<Mark> {
        let (dir, timeline) = (tempfile::tempdir().unwrap(), Arc::new(Timeline::default()));
        let reading = |second, index| Reading {
            uptime: Duration::from_secs(second),
            second,
            position: at(index),
            term: 1,
            is_alone: true,
        };
        let mut check = TimelineCheck::new(reading(19, 6), &timeline);
        timeline.add(Mark { second: 21, position: at(6) });
        check.on_round(reading(22, 9), reading(22, 9), &timeline);
        let member = Arc::new(Wiring {
            target: Target::new(&BackupUrl::Directory(dir.path().join("backup")), None).unwrap(),
            rule: KeepRule::DEFAULT.parse().unwrap(),
            cluster_id: 1,
            member_id: 1,
            identity: Box::new(|| 0),
            storage: Arc::new(CurrentStore::new(
                FjallStorage::create(&dir.path().join("store"), &Options::default()).unwrap(),
            )),
            view: ViewCell::new(View::empty()),
            timeline,
            wait_until_current: Box::new(|| Ok(())),
            clock_state: Box::new(move || clock),
            metrics: Metrics::default(),
        });
        member.target.create_directory().unwrap();
        let previous = Object { to: at(8), to_second: 20, ..Object::default() };
        let object = Object { from_index: 8, to: at(9), to_second: 22, ..previous };
        let mut uploader = Uploader::new(member.clone());
        let (object, writer) = uploader.begin_changes(object, &previous, last_change).unwrap();
        let object = Object { bytes: writer.finish().unwrap(), ..object };

        let mut download = member.target.download(&[object], drop);
        let mut reader = Reader::new(&member.target, &mut download, &object).unwrap();
        let next_mark = || match reader.next_record().unwrap() {
            Some(Record::Mark(mark)) => Some(mark),
            _ => None,
        };
        std::iter::from_fn(next_mark).collect()
    }

    #[test]
    fn changes_that_were_applied_late_keep_their_earlier_time() {
        assert_eq!(marks_after_takeover(15, ClockState::Agreed), [Mark { second: 21, position: at(8) }]);
        // If the previous object has changes from after its last second, only this member's own note is known.
        assert_eq!(marks_after_takeover(21, ClockState::Agreed), [Mark { second: 21, position: at(6) }]);
    }

    #[test]
    fn a_member_with_a_wrong_clock_says_that_the_time_of_its_changes_is_unknown() {
        let last_mark = marks_after_takeover(15, ClockState::Wrong).pop();
        assert_eq!(last_mark, Some(Mark { second: u64::MAX, position: at(9) }));
    }

    #[test]
    fn the_time_of_unconfirmed_changes_is_trusted_only_while_the_clock_is_compared() {
        let timeline = Timeline::default();
        timeline.start_period(Mark { second: 20, position: at(6) });
        timeline.extend_period(28);
        let cases = [(29, ClockState::Agreed), (29, ClockState::Unknown), (43, ClockState::Agreed)];
        let doubts = || cases.map(|(now, clock)| timeline.may_have_early_marks(now, clock));
        assert_eq!(doubts(), [false; 3], "a quiet cluster that stops keeps the seconds until its next start");
        timeline.add(Mark { second: 19, position: at(6) });
        assert_eq!(doubts(), [false, true, true]);
    }
}
