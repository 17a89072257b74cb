//! The names of the objects in a backup, and what can be restored from them. The names alone tell this.
//!
//! ```text
//! SERIES/bases/OBJECT
//! SERIES/changes/TEN_MINUTES/OBJECT
//!
//! SERIES = START_SECOND-CLUSTER_ID-MEMBER_ID[-IDENTITY]
//! OBJECT = FROM_INDEX-TO_INDEX-REVISION-FROM_SECOND-TO_SECOND-MEMBER_ID[-EPOCH]
//! ```
//!
//! A **series** is one history of one cluster. A member starts a new one if it cannot continue the newest: the cluster
//! was restored or created again, the key has changed, or changes were compacted before they could be uploaded. Each
//! name contains the member that wrote it, so members never overwrite each other's objects. Their changes may overlap.
//!
//! A copy of a disk can continue a series while the original does so, too. Their epochs differ (see
//! [`super::ancestry`]), so the series is read as two **branches**, named `SERIES@EPOCH`. Both contain the objects from
//! before the copy.
//!
//! Nothing is restored from a series that has a [rival](Series::is_rival_of), unless the user chooses one.

use std::{cmp::Reverse, fmt, str::FromStr};

use super::{
    Error, IDLE_SECONDS, Position, UNCONFIRMED_SECONDS,
    ancestry::{Ancestry, Lineage},
    format_second,
};

/// Changes are grouped in directories of this number of seconds, so that the newest are found quickly.
const DIRECTORY_SECONDS: u64 = 600;
/// Times on different machines are compared with this tolerance.
const CLOCK_TOLERANCE_SECONDS: u64 = 2;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct SeriesId {
    pub start: u64,
    pub cluster_id: u64,
    /// The member that has started the series.
    pub member_id: u64,
    /// The random part of the cluster's identity (`cluster::identity`). 0 if it is unknown.
    pub identity: u64,
}

impl SeriesId {
    /// Returns whether both series are known to come from the same creation of a cluster.
    pub fn is_same_history(self, other: Self) -> bool {
        let has_same_identity = self.identity != 0 && self.identity == other.identity;
        self == other || has_same_identity && self.cluster_id == other.cluster_id
    }

    /// Returns whether both identities are known, and differ.
    fn has_other_identity(self, other: Self) -> bool {
        self.identity != 0 && other.identity != 0 && self.identity != other.identity
    }
}

impl fmt::Display for SeriesId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{:x}-{:x}", self.start, self.cluster_id, self.member_id)?;
        if self.identity == 0 { Ok(()) } else { write!(f, "-{:x}", self.identity) }
    }
}

impl FromStr for SeriesId {
    type Err = ();

    fn from_str(text: &str) -> Result<Self, ()> {
        let (start, cluster_id, member_id, identity) = match text.split('-').collect::<Vec<_>>()[..] {
            [start, cluster_id, member_id] => (start, cluster_id, member_id, "0"),
            [start, cluster_id, member_id, identity] => (start, cluster_id, member_id, identity),
            _ => return Err(()),
        };
        let hex = |text| u64::from_str_radix(text, 16).map_err(drop);
        Ok(Self {
            start: start.parse().map_err(drop)?,
            cluster_id: hex(cluster_id)?,
            member_id: hex(member_id)?,
            identity: hex(identity)?,
        })
    }
}

/// A base (a full copy of the store), or the changes of one period.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Object {
    pub series: SeriesId,
    /// A base contains the whole state at `to`. Its `from_index` is 0. `from_second` and `to_second` are the second
    /// after it was taken, but `from_second` is 0 if no quorum had confirmed the member's clock.
    pub is_base: bool,
    /// The object contains the changes after this log index.
    pub from_index: u64,
    pub to: Position,
    /// The object records the state at each second after `from_second`, up to `to_second`. This range is often empty.
    pub from_second: u64,
    pub to_second: u64,
    pub member_id: u64,
    pub bytes: u64,
    /// The second at which the target has stored the object, by its own clock.
    pub stored_at: u64,
}

impl Object {
    pub fn name(&self) -> String {
        let Self {
            series, from_index, to: Position { index, revision, epoch }, from_second, to_second, member_id, ..
        } = self;
        let dir = if self.is_base {
            "bases".to_owned()
        } else {
            format!("changes/{}", to_second - to_second % DIRECTORY_SECONDS)
        };
        let epoch = if *epoch == 0 { String::new() } else { format!("-{epoch:x}") };
        format!("{series}/{dir}/{from_index}-{index}-{revision}-{from_second}-{to_second}-{member_id:x}{epoch}")
    }

    pub fn parse(name: &str, bytes: u64) -> Option<Self> {
        let (series, path) = name.split_once('/')?;
        let (_, file) = name.rsplit_once('/')?;
        let [from_index, index, revision, from, to, member_id, epoch, ..] =
            file.split('-').chain(["0"]).collect::<Vec<_>>()[..]
        else {
            return None;
        };
        let second = |text: &str| text.parse::<u32>().ok().map(u64::from);
        let hex = |text| u64::from_str_radix(text, 16).ok();
        let object = Self {
            series: series.parse().ok()?,
            is_base: path.starts_with("bases/"),
            from_index: from_index.parse().ok()?,
            to: Position { index: index.parse().ok()?, revision: revision.parse().ok()?, epoch: hex(epoch)? },
            from_second: second(from)?,
            to_second: second(to)?,
            member_id: hex(member_id)?,
            bytes,
            stored_at: 0,
        };
        (object.name() == name).then_some(object)
    }

    fn knows_second(&self, second: u64) -> bool {
        self.from_second < second && second <= self.to_second
    }

    fn has_epoch(&self) -> bool {
        self.to.epoch != 0
    }

    /// Returns whether the object contains no changes, and only confirms seconds.
    fn is_idle(&self) -> bool {
        self.from_index == self.to.index
    }

    /// Returns whether this object has changes after those of `other`, and none in common with it.
    fn follows(&self, other: &Self) -> bool {
        self.from_index >= other.to.index && self.to.index > other.to.index
    }

    /// Returns whether the time in the name of a base is known to be right.
    pub(crate) fn has_confirmed_time(&self) -> bool {
        self.from_second != 0
    }

    /// Returns the last second that the object covers. A base is taken in the second before the one in its name.
    pub fn last_second(&self) -> u64 {
        self.to_second.saturating_sub(u64::from(self.is_base))
    }

    /// Sorts objects from old to new.
    pub fn order(&self) -> (u64, u64) {
        (self.to.index, self.to_second)
    }
}

/// The state that is read from a backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Goal {
    Newest,
    /// The state at the beginning of this second.
    Second(u64),
    Revision(i64),
}

/// A period in which each second can be restored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Span {
    pub first: u64,
    pub last: u64,
}

impl Span {
    pub fn contains(self, second: u64) -> bool {
        (self.first..=self.last).contains(&second)
    }
}

/// A base, and all changes that follow it without a missing log entry.
#[derive(Clone, Debug)]
pub struct Chain<'a> {
    pub base: Object,
    /// Also contains objects that others make unnecessary, and empty ones.
    pub changes: Vec<&'a Object>,
    pub end: Position,
    /// Whether the changes before the base were deleted as too old. Only then is the base alone used to restore the
    /// second in its name, because it may lack the writes of the second before.
    is_thinned: bool,
}

impl Chain<'_> {
    /// Returns the periods that can be restored, in ascending order.
    pub fn spans(&self) -> Vec<Span> {
        let start = self.base.to_second;
        let spans =
            self.changes.iter().map(|object| Span { first: start.max(object.from_second + 1), last: object.to_second });
        let base_alone =
            (self.is_thinned && self.base.has_confirmed_time()).then_some(Span { first: start, last: start });
        merge_spans(spans.filter(|span| span.first <= span.last).chain(base_alone).collect())
    }

    fn plan(&self, goal: Goal) -> Plan {
        let changes = || self.changes.iter().copied().copied();
        let with_marks: Vec<_> =
            changes().filter(|object| matches!(goal, Goal::Second(second) if object.knows_second(second))).collect();
        let last_index = with_marks.iter().map(|object| object.to.index).max().unwrap_or(0);
        let mut objects = vec![self.base];
        for object in changes() {
            let reached = objects[objects.len() - 1].to;
            let is_needed = match goal {
                Goal::Newest => true,
                Goal::Revision(revision) => reached.revision <= revision,
                Goal::Second(_) => reached.index < last_index,
            };
            if is_needed && object.to.index > reached.index {
                objects.push(object);
            }
        }
        let second = match goal {
            Goal::Second(second) => second,
            Goal::Revision(revision) => {
                objects.iter().find(|object| object.to.revision >= revision).map_or(0, |object| object.to_second)
            }
            Goal::Newest => self.spans().last().map_or(self.base.last_second(), |span| span.last),
        };
        let warning = (matches!(goal, Goal::Second(_)) && with_marks.is_empty()).then(|| {
            "only a base backup remains for this time; it may be missing the preceding second of writes".to_owned()
        });
        Plan { objects, with_marks, goal, second, warnings: warning.into_iter().collect() }
    }
}

/// Sorts periods, and joins those that overlap or touch.
pub fn merge_spans(mut spans: Vec<Span>) -> Vec<Span> {
    spans.sort_by_key(|span| span.first);
    spans.dedup_by(|next, previous| {
        let is_adjacent = next.first <= previous.last + 1;
        if is_adjacent {
            previous.last = previous.last.max(next.last);
        }
        is_adjacent
    });
    spans
}

/// The objects of a series or of one of its branches, from old to new.
#[derive(Clone, Debug, Default)]
pub struct Series {
    pub id: SeriesId,
    pub bases: Vec<Object>,
    pub changes: Vec<Object>,
    /// The last epoch, if the series has several branches.
    branch: Option<u64>,
    /// The last state, and its ancestors.
    lineage: Lineage,
}

impl Series {
    /// Groups objects by their series and branches. The one that ends last comes first.
    pub fn group(mut objects: Vec<Object>, ancestry: &Ancestry) -> Vec<Self> {
        objects.sort_by_key(|object| (object.series, object.order()));
        let series = objects.chunk_by(|a, b| a.series == b.series);
        let mut all: Vec<_> = series.flat_map(|objects| Self::branches(objects, ancestry)).collect();
        all.sort_by_key(|series| Reverse((series.last_second(), series.id)));
        all
    }

    /// Splits the objects of one series into branches. `objects` must be sorted from old to new.
    fn branches(objects: &[Object], ancestry: &Ancestry) -> Vec<Self> {
        let mut branches = Vec::new();
        let mut is_assigned = vec![false; objects.len()];
        while let Some(last) = is_assigned.iter().rposition(|is_assigned| !is_assigned) {
            // The newest object that is left ends a branch. Objects without an epoch belong to each branch, so they end
            // none.
            let end = (0..=last).rev().find(|i| !is_assigned[*i] && objects[*i].has_epoch()).unwrap_or(last);
            let Position { epoch, index, .. } = objects[end].to;
            let lineage = ancestry.lineage(epoch, index);
            let positions = Self::positions_of_branch(objects, epoch, &lineage);
            positions.iter().for_each(|position| is_assigned[*position] = true);
            let own = positions.into_iter().map(|position| objects[position]);
            let (bases, changes) = own.rev().partition(|object| object.is_base);
            branches.push(Self { id: objects[0].series, bases, changes, branch: Some(epoch), lineage });
        }
        if let [only] = &mut branches[..] {
            only.branch = None;
        }
        branches
    }

    /// Returns the positions of the objects of the branch that ends in `last_epoch`, the newest first.
    ///
    /// Suppose that a copy of a disk gets writes, and so begins a new epoch, while the original stays idle. The
    /// original then goes on uploading idle objects, which fit the copy's ancestors but are not part of its history.
    /// Only their time shows this: they were written after the new epoch had begun.
    fn positions_of_branch(objects: &[Object], last_epoch: u64, lineage: &Lineage) -> Vec<usize> {
        let mut positions = Vec::new();
        let mut visited_epoch = last_epoch;
        // The time by which one of the visited objects had certainly been written.
        let mut first_written_by = u64::MAX;
        // The same for the epochs after `visited_epoch`.
        let mut next_epoch_began_by = u64::MAX;
        for (position, object) in objects.iter().enumerate().rev().filter(|(_, object)| !lineage.excludes(object.to)) {
            if object.to.epoch != visited_epoch {
                visited_epoch = object.to.epoch;
                next_epoch_began_by = first_written_by;
            }
            // The clock of the member or that of the target may be wrong, so each comparison must hold for both.
            let earlier_clock = object.to_second.min(object.stored_at);
            let later_clock = object.to_second.max(object.stored_at);
            first_written_by = first_written_by.min(later_clock + CLOCK_TOLERANCE_SECONDS);
            let is_of_older_epoch = object.has_epoch() && object.to.epoch != last_epoch;
            let is_from_idle_original = object.is_idle() && is_of_older_epoch && earlier_clock > next_epoch_began_by;
            if !is_from_idle_original {
                positions.push(position);
            }
        }
        positions
    }

    /// Builds a series from changes that are known to belong to one history.
    pub fn of_changes(mut changes: Vec<Object>) -> Self {
        changes.sort_by_key(Object::order);
        Self { changes, ..Self::default() }
    }

    /// Returns the value for `--series`.
    pub fn name(&self) -> String {
        self.branch.map_or_else(|| self.id.to_string(), |epoch| format!("{}@{epoch:x}", self.id))
    }

    /// Returns whether both can be restored, but belong to different histories, and no operator has replaced one by the
    /// other.
    pub(crate) fn is_rival_of(&self, other: &Self) -> bool {
        let is_comparable = |series: &Self| series.lineage.is_known() && !series.bases.is_empty();
        if !is_comparable(self) || !is_comparable(other) {
            return false;
        }
        if self.id == other.id {
            return self.branch != other.branch;
        }
        let (earlier, later) = if self.id < other.id { (self, other) } else { (other, self) };
        if self.id.cluster_id == other.id.cluster_id && !self.id.has_other_identity(other.id) {
            return !later.lineage.contains(earlier.end()) && !earlier.lineage.contains(later.end());
        }
        // Only a restore or recovery gives the same data a new identity. The old cluster must have stopped by then.
        !later.lineage.has_common_ancestor(&earlier.lineage)
            || earlier.last_second() > later.id.start + CLOCK_TOLERANCE_SECONDS
    }

    /// Returns whether this series ends with a later state of the history of `other`.
    fn continues(&self, other: &Self) -> bool {
        self.lineage.contains(other.end()) && !other.lineage.contains(self.end())
    }

    fn end(&self) -> Position {
        self.newest().map_or_else(Position::default, |object| object.to)
    }

    /// Returns whether this series has `revision`, and `other` may have different data in it.
    fn has_other_state(&self, revision: i64, other: &Self) -> bool {
        let is_common = |a: &Self, b: &Self| {
            a.objects().any(|object| object.to.revision >= revision && b.lineage.contains(object.to))
        };
        self.plan(Goal::Revision(revision)).is_some() && !is_common(self, other) && !is_common(other, self)
    }

    pub fn objects(&self) -> impl Iterator<Item = &Object> {
        self.bases.iter().chain(&self.changes)
    }

    pub fn last_second(&self) -> u64 {
        self.newest().map_or(0, Object::last_second)
    }

    pub fn last_revision(&self) -> i64 {
        self.end().revision
    }

    /// Returns the object with the newest state. Its time may not be the latest, because clocks can be wrong.
    fn newest(&self) -> Option<&Object> {
        self.bases.last().into_iter().chain(self.changes.last()).max_by_key(|object| object.order())
    }

    pub fn chain(&self, base: &Object) -> Chain<'_> {
        let is_thinned = self.changes.iter().all(|object| object.to_second >= base.to_second);
        let mut chain = Chain { base: *base, changes: Vec::new(), end: base.to, is_thinned };
        for object in &self.changes[self.changes.partition_point(|object| object.to.index < base.to.index)..] {
            if object.from_index <= chain.end.index {
                chain.end = object.to;
                chain.changes.push(object);
            }
        }
        chain
    }

    /// Returns the periods that can be restored, in ascending order.
    pub fn spans(&self) -> Vec<Span> {
        merge_spans(self.bases.iter().flat_map(|base| self.chain(base).spans()).collect())
    }

    /// Returns the first changes after each missing object.
    pub fn unreachable_changes(&self) -> Vec<&Object> {
        let mut reached = self.changes.first().map_or(0, |first| first.from_index);
        let follows_gap = |object: &&Object| {
            let is_bridged =
                || self.bases.iter().any(|base| (object.from_index..=object.to.index).contains(&base.to.index));
            // Of two members, one may have uploaded these changes in a larger object.
            let is_covered = |reached| {
                self.changes.iter().any(|other| other.from_index <= reached && other.to.index >= object.from_index)
            };
            let before = std::mem::replace(&mut reached, object.to.index);
            object.from_index > before && !is_covered(before) && !is_bridged()
        };
        let mut found: Vec<_> = self.changes.iter().filter(follows_gap).collect();
        // The changes must also begin at a base.
        let begins_at_base =
            |first: &&Object| self.bases.is_empty() || self.bases.iter().any(|base| base.to.index >= first.from_index);
        found.extend(self.changes.first().filter(|first| !begins_at_base(first)));
        found
    }

    /// Returns whether a clock has stepped back over `second`: after the cluster had reached it, a later state was
    /// confirmed for an earlier time.
    pub fn has_repeated(&self, second: u64) -> bool {
        let confirmed = || self.changes.iter().filter(|object| object.from_second < object.to_second);
        // The last seconds before the step may not have been confirmed.
        let has_reached_second =
            |object: &&Object| object.from_second < second && second <= object.to_second + UNCONFIRMED_SECONDS;
        confirmed().filter(has_reached_second).any(|earlier| {
            confirmed()
                .filter(|later| later.follows(earlier) && later.from_second < second)
                .any(|later| self.clock_went_back(earlier, later))
        })
    }

    /// Returns whether the times of two objects show a step back of the clock. `later` must follow `earlier`.
    ///
    /// One process confirms each second only once, so any overlap of its own times is a step. Two processes may confirm
    /// the same seconds, so `later` must then end before `earlier`, by more than their clocks may differ.
    fn clock_went_back(&self, earlier: &Object, later: &Object) -> bool {
        let ends_much_earlier = later.to_second + CLOCK_TOLERANCE_SECONDS < earlier.to_second;
        if later.member_id != earlier.member_id {
            // A member that missed the changes reports idle seconds, so those are no evidence.
            return !earlier.is_idle() && ends_much_earlier;
        }
        // The original may have confirmed idle seconds just after a copy of its disk had begun a new epoch.
        let may_be_copy = earlier.is_idle() && later.to.epoch != earlier.to.epoch;
        if may_be_copy {
            return ends_much_earlier;
        }
        let first_own_time = if self.begins_at_late_upload(later) { later.to_second } else { later.from_second };
        first_own_time < earlier.to_second
    }

    /// An object begins at the time of the one before it. Returns whether that is an old time from another member,
    /// whose upload was late and confirmed no second.
    fn begins_at_late_upload(&self, object: &Object) -> bool {
        self.changes.iter().any(|upload| {
            let is_predecessor = upload.to.index == object.from_index && upload.to_second == object.from_second;
            is_predecessor && upload.member_id != object.member_id && upload.from_second == upload.to_second
        })
    }

    fn plan(&self, goal: Goal) -> Option<Plan> {
        let contains_goal = |chain: &Chain<'_>| match goal {
            Goal::Newest => self.objects().all(|object| object.to.index <= chain.end.index),
            Goal::Revision(revision) => (chain.base.to.revision..=chain.end.revision).contains(&revision),
            Goal::Second(second) => chain.spans().iter().any(|span| span.contains(second)),
        };
        self.bases.iter().rev().map(|base| self.chain(base)).find(contains_goal).map(|chain| chain.plan(goal))
    }
}

/// The objects that must be read to restore a state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Plan {
    /// A base, and the changes after it.
    pub objects: Vec<Object>,
    /// The objects whose marks tell the state at the second of `goal`.
    pub with_marks: Vec<Object>,
    pub goal: Goal,
    /// The second of the state. For a revision, the last second of its object.
    pub second: u64,
    /// Reasons why this may not be the state that the user wants.
    pub warnings: Vec<String>,
}

/// Selects the objects for `goal`. `catalog` is the result of [`Series::group`].
pub fn plan(catalog: &[Series], mut goal: Goal) -> Result<Plan, Error> {
    let with_base = || catalog.iter().filter(|series| !series.bases.is_empty());
    // The series with the latest time is not always the newest, because a clock may have been ahead.
    let newest = with_base().find(|series| !with_base().any(|other| other.continues(series)));
    let newest = newest.ok_or_else(|| Error::Failed("there is no complete backup at this URL".to_owned()))?;
    // An idle cluster confirms only now and then that nothing has changed.
    let end = newest.last_second();
    let is_after_end = matches!(goal, Goal::Second(second) if (end + 1..=end + IDLE_SECONDS + 1).contains(&second));
    // Changes are uploaded even while their time is unconfirmed, so they can be much later than `end`.
    let has_later_changes = |object: &Object| {
        let is_later = matches!(goal, Goal::Second(second) if object.stored_at > second + CLOCK_TOLERANCE_SECONDS);
        is_later && object.from_index < object.to.index && object.to_second >= end
    };
    if is_after_end && newest.plan(goal).is_none() && !newest.changes.iter().any(has_later_changes) {
        goal = Goal::Newest;
    }
    let found = match goal {
        Goal::Newest => newest.plan(goal).map(|plan| (newest, plan)),
        _ => with_base().find_map(|series| Some((series, series.plan(goal)?))),
    };
    check_no_rival(catalog, found.as_ref().map_or(newest, |(series, _)| series))?;
    let (series, mut plan) = found.ok_or_else(|| Error::Failed(explain_missing(catalog, newest, goal)))?;
    if let Goal::Second(second) = goal
        && series.has_repeated(second)
    {
        let time = format_second(second);
        return Err(Error::Failed(format!(
            "{time} occurred twice, because a clock stepped back; use --revision, or another time"
        )));
    }
    for other in catalog.iter().filter(|other| other.name() != series.name()) {
        plan.warnings.extend(compare_series(series, &plan, other).map_err(|reason| {
            Error::Failed(format!("{reason}; choose with --series={} or --series={}", other.name(), series.name()))
        })?);
    }
    Ok(plan)
}

/// Fails if the user must choose between `series` and others. The error names all of them.
pub fn check_no_rival(catalog: &[Series], series: &Series) -> Result<(), Error> {
    let rivals: Vec<_> = catalog.iter().filter(|other| other.is_rival_of(series)).collect();
    if rivals.is_empty() {
        return Ok(());
    }
    let origin = if rivals.iter().all(|other| other.lineage.has_common_ancestor(&series.lineage)) {
        "they share a history, as after a disk was copied or replaced with an old one"
    } else {
        "several clusters use this URL, or a cluster was recreated"
    };
    let line = |series: &Series| {
        let end = format_second(series.last_second());
        format!("\n  --series={}  (revision {} at {end})", series.name(), series.last_revision())
    };
    Err(Error::Failed(format!(
        "the backup contains different histories: {origin}. Choose one, or delete the others with `actdctl backup delete`:{}",
        [series].into_iter().chain(rivals).map(line).collect::<String>()
    )))
}

/// Checks whether the user might want `other` instead of `series`. Returns a warning, or an error if that is likely.
fn compare_series(series: &Series, plan: &Plan, other: &Series) -> Result<Option<String>, String> {
    let id = other.id;
    let name = other.name();
    let end = format_second(other.last_second());
    let revision = other.last_revision();
    if other.bases.is_empty() {
        let is_newer =
            plan.goal == Goal::Newest && (other.last_second() > series.last_second() || other.continues(series));
        return Ok(
            is_newer.then(|| format!("the newer series {id} continues until {end}, but has no complete base backup"))
        );
    }
    if series.lineage.is_known() && other.lineage.is_known() {
        // They are no rivals. So they have one history, or an operator has gone back to an earlier state.
        let is_abandoned = !series.lineage.contains(other.end()) && !other.lineage.contains(series.end());
        return match plan.goal {
            Goal::Newest if is_abandoned => Ok(Some(format!(
                "this cluster was restored or recovered, and is missing writes from series {name}, which had revision \
                 {revision} at {end}"
            ))),
            Goal::Revision(wanted) if is_abandoned && other.has_other_state(wanted, series) => {
                Err(format!("revision {wanted} was written before a restore or recovery, and again after it"))
            }
            _ => Ok(None),
        };
    }
    // The epoch of one of them is unknown, so only ids, times and revisions can be compared.
    let is_same_cluster = id.cluster_id == series.id.cluster_id;
    let overlaps_in_time = id.start < plan.second && other.last_second() > series.id.start + 1;
    let is_other_history = id.has_other_identity(series.id);
    let has_run_until_goal = other.last_second() + IDLE_SECONDS >= plan.second;
    if (!is_same_cluster || is_other_history) && overlaps_in_time && has_run_until_goal {
        return Err("two clusters have written to this backup at the same time".to_owned());
    }
    match plan.goal {
        // Members that have lost their disks may be restarted automatically, and then back up an empty store.
        Goal::Newest if revision > series.last_revision() => {
            let text = format!(
                "the newest series has only reached revision {}, but the series {id} had revision {revision} at {end}",
                series.last_revision()
            );
            if is_same_cluster { Err(text) } else { Ok(Some(text)) }
        }
        // A recreated cluster may already have passed the revision of the old one.
        Goal::Newest if is_same_cluster && is_other_history => Err(format!(
            "the cluster was recreated or recovered, so the newest series may be missing data from series {id}, which \
             had revision {revision} at {end}"
        )),
        Goal::Revision(_) if other.plan(plan.goal).is_some() => {
            Ok(Some(format!("the older series {id} also has this revision, possibly with different data")))
        }
        _ => Ok(None),
    }
}

fn explain_missing(catalog: &[Series], newest: &Series, goal: Goal) -> String {
    match goal {
        Goal::Newest => {
            let advice = match newest.spans().last() {
                Some(span) => format!("the last good time is {}", format_second(span.last)),
                None => "`actdctl backup list` shows the revisions of the bases".to_owned(),
            };
            format!(
                "the newest changes cannot be restored, because an object before them is missing or damaged; {advice}"
            )
        }
        Goal::Revision(revision) => {
            format!("the backup does not contain revision {revision}; `actdctl backup list` shows what it contains")
        }
        Goal::Second(second) => {
            let spans: Vec<_> = catalog.iter().flat_map(Series::spans).collect();
            let before = spans.iter().map(|span| span.last).filter(|last| *last < second).max();
            let after = spans.iter().map(|span| span.first).filter(|first| *first > second).min();
            let nearest: Vec<_> = before.into_iter().chain(after).map(format_second).collect();
            let advice = if nearest.is_empty() {
                format!("it has no complete second yet, but you can restore --revision={}", newest.last_revision())
            } else {
                format!("the nearest available time is {}", nearest.join(" or "))
            };
            format!("the backup does not contain {}; {advice}", format_second(second))
        }
    }
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use super::*;

    fn changes(indexes: Range<u64>, seconds: Range<u64>) -> Object {
        Object {
            from_index: indexes.start,
            to: Position { index: indexes.end, revision: indexes.end as i64, epoch: 1 },
            from_second: seconds.start,
            to_second: seconds.end,
            member_id: 1,
            ..Object::default()
        }
    }

    #[test]
    fn a_step_of_the_clock_is_told_from_late_members_and_copied_disks() {
        // Each case begins with one of these two objects, which end at index 8 and at second 20.
        let busy = changes(5..8, 10..20);
        let idle = changes(8..8, 10..20);
        let own = |seconds| changes(9..12, seconds);
        let other = |seconds| Object { member_id: 2, ..own(seconds) };
        let new_epoch = |seconds| Object { to: Position { epoch: 2, ..own(0..0).to }, ..own(seconds) };
        let late_upload = Object { member_id: 2, ..changes(8..9, 14..14) };
        let own_without_time = changes(8..9, 14..14);

        // Lists the seconds that count as repeated.
        let cases = [
            ("the member goes on", vec![busy, own(20..25)], 0..0),
            ("the member confirms one second again", vec![busy, own(19..25)], 20..23),
            ("the member confirms several seconds again", vec![busy, own(14..25)], 15..23),
            ("the member confirms idle seconds again", vec![idle, own(14..25)], 15..23),
            ("the member repeats seconds without a change", vec![busy, changes(8..8, 14..25)], 0..0),
            ("the member confirms no second", vec![busy, own(14..14)], 0..0),
            ("another member is two seconds late", vec![busy, other(14..18)], 0..0),
            ("another member is three seconds late", vec![busy, other(14..17)], 15..23),
            ("another member has changes for idle seconds", vec![idle, other(14..17)], 0..0),
            ("a copy of the disk is two seconds late", vec![idle, new_epoch(14..18)], 0..0),
            ("a copy of the disk is three seconds late", vec![idle, new_epoch(14..17)], 15..23),
            ("a new epoch repeats seconds with changes", vec![busy, new_epoch(14..25)], 15..23),
            ("the member continues a late upload", vec![busy, late_upload, own(14..20)], 0..0),
            ("it does so, and ends too early", vec![busy, late_upload, own(14..19)], 15..23),
            ("it does not begin at the time of that upload", vec![busy, late_upload, own(13..20)], 14..23),
            ("the old time is its own", vec![busy, own_without_time, own(14..20)], 15..23),
        ];
        for (case, objects, expected) in cases {
            let series = Series::of_changes(objects);
            let repeated = Vec::from_iter((0..40).filter(|second| series.has_repeated(*second)));
            assert_eq!(repeated, Vec::from_iter(expected), "{case}");
        }
    }
}
