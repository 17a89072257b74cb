//! Reads a state from a backup: a base, and then changes up to a time or revision.
//!
//! The changes of two members may overlap. Rows of keys are merged by their revision. Other rows are merged by the log
//! index of their commit: each commit contains the final value of all rows that it has changed, so a commit that
//! overlaps with the previous one leads to the right state, too.
//!
//! The plan has only objects of one history. A process that was copied with its memory keeps its epoch, though. So the
//! running hashes are checked as well ([`HashCheck`]).

use std::collections::{BTreeMap, BTreeSet};

use actd_client::pb::{leasepb, record::KeyValue};
use actd_store::{
    apply::LogState,
    mvcc::{
        Revision,
        hash::{EPOCH_KEY, LIMITS_KEY},
    },
    storage::Bucket,
};
use bytes::Bytes;
use prost::Message;

use super::{
    Error, Position,
    catalog::{Goal, Object, Plan},
    format_second,
    object::Reader,
    record::Record,
    target::Target,
};

/// TTL in seconds for a lease of which the backup contains only the keys.
const UNKNOWN_LEASE_TTL: i64 = 60;

/// Receives the rows of `Bucket::Key` in ascending order.
pub type KeyRowSink<'a> = &'a mut dyn FnMut(&Bytes, &Bytes) -> Result<(), Error>;

/// The state after a replay, except for the rows of keys.
#[derive(Debug, Default)]
pub struct Replayed {
    pub revision: i64,
    pub rows: BTreeMap<(Bucket, Bytes), Bytes>,
    /// Set if the goal lies in an interruption. Only the keys are exact then. All other rows are from before it.
    pub interruption: Option<Interruption>,
}

/// A gap in the backup that a member later filled from its store. The store keeps no history of users and leases.
#[derive(Debug)]
pub struct Interruption {
    pub revision_before: i64,
    pub revision_after: i64,
    pub has_changed_users: bool,
    /// Leases, v2 keys or limits.
    pub has_changed_leases: bool,
}

/// Reads the objects of `plan`. `on_progress` is called with the number of bytes that were read since its last call.
pub fn replay(
    target: &Target,
    plan: &Plan,
    on_progress: impl Fn(u64) + 'static,
    sink: KeyRowSink<'_>,
) -> Result<Replayed, Error> {
    let limit = match plan.goal {
        Goal::Newest => None,
        Goal::Revision(revision) => Some(Position { index: u64::MAX, revision, epoch: 0 }),
        Goal::Second(second) => Some(position_at(target, plan, second)?),
    };
    let mut download = target.download(&plan.objects, on_progress);
    let mut state = State { limit, ..State::default() };
    let mut hashes = HashCheck::default();
    for object in &plan.objects {
        let mut reader = Reader::new(target, &mut download, object)?;
        while let Some(record) = reader.next_record()? {
            hashes.check(object, &record)?;
            match record {
                Record::Put(Bucket::Key, key, value) => {
                    if state.accept_key_row(&key, &value).map_err(|reason| reader.damaged(reason))? {
                        sink(&key, &value)?;
                    }
                }
                Record::Commit(position) => {
                    if state.commit(position).map_err(|reason| reader.damaged(reason))? == Step::Done {
                        return Ok(state.finish());
                    }
                }
                Record::Mark(_) | Record::RowHash(_) | Record::Continues { .. } => {}
                other => state.uncommitted.push(other),
            }
        }
        if state.index < object.to.index {
            return Err(reader.damaged("it ends before the log index in its name"));
        }
    }
    Ok(state.finish())
}

/// Checks that objects have the same running hash wherever they name the same log index. It must get them from old to
/// new.
#[derive(Default)]
pub struct HashCheck(BTreeMap<u64, u64>);

impl HashCheck {
    /// Number of states that are remembered. Objects overlap by a few seconds.
    const STATES_MAX: usize = 1 << 16;

    /// Reads the rest of an object, and checks its frames and hashes.
    pub fn verify(&mut self, object: &Object, mut reader: Reader<'_>) -> Result<(), Error> {
        let mut result = Ok(());
        while let Some(record) = reader.next_record()? {
            result = result.and(self.check(object, &record));
        }
        result
    }

    fn check(&mut self, object: &Object, record: &Record) -> Result<(), Error> {
        let (index, hash) = match record {
            Record::Continues { index, hash } => (*index, *hash),
            // Without an epoch, the row is left from an earlier cluster.
            Record::Put(Bucket::Meta, key, row) if key == EPOCH_KEY && object.to.epoch != 0 => {
                LogState::decode(row).map_or((0, 0), |state| (state.index, state.hash))
            }
            _ => return Ok(()),
        };
        if self.0.len() >= Self::STATES_MAX {
            self.0.pop_first();
        }
        match self.0.insert(index, hash) {
            Some(other) if other != hash => Err(Error::Diverged { object: object.name(), index }),
            _ => Ok(()),
        }
    }
}

/// Returns the state at the beginning of `second`. If objects disagree, the newest state wins, because a member may
/// have lagged.
fn position_at(target: &Target, plan: &Plan, second: u64) -> Result<Position, Error> {
    let base = plan.objects[0];
    let mut newest = Position::default();
    for object in &plan.with_marks {
        let mut download = target.download(&[*object], drop);
        let mut reader = Reader::new(target, &mut download, object)?;
        let mut position = None;
        loop {
            match reader.next_record()? {
                Some(Record::Mark(mark)) if mark.second >= second && mark.position.index < object.to.index => {
                    position.get_or_insert(mark.position);
                }
                Some(Record::Mark(_) | Record::RowHash(_)) => {}
                _ => break,
            }
        }
        newest = std::cmp::max_by_key(newest, position.unwrap_or(object.to), |position| position.index);
    }
    if newest.revision < base.to.revision && !base.has_confirmed_time() {
        return Err(Error::Failed(format!(
            "the backup does not contain {}: its base backup was taken later, by a member whose clock was not \
             confirmed",
            format_second(second)
        )));
    }
    Ok(std::cmp::max_by_key(base.to, newest, |position| position.index))
}

#[derive(Debug, PartialEq, Eq)]
enum Step {
    Continue,
    Done,
}

#[derive(Default)]
struct State {
    /// The log index and revision of the last commit. Both are 0 while the base is read.
    index: u64,
    revision: i64,
    /// The last row that was accepted.
    last_row: Revision,
    /// The replay does not go beyond this state.
    limit: Option<Position>,
    rows: BTreeMap<(Bucket, Bytes), Bytes>,
    /// Changes of `rows` since the last commit.
    uncommitted: Vec<Record>,
    /// The leases of the keys that were accepted since the last commit. Only collected if there is a limit.
    uncommitted_leases: BTreeSet<i64>,
    interruption: Option<Interruption>,
}

impl State {
    fn is_after_base(&self) -> bool {
        self.index > 0
    }

    /// Returns whether a row of a key belongs to the result.
    fn accept_key_row(&mut self, key: &[u8], value: &Bytes) -> Result<bool, &'static str> {
        let (row, _) = Revision::from_row_key(key).ok_or("a row key is invalid")?;
        let is_beyond_limit = self.is_after_base() && self.limit.is_some_and(|limit| row.main > limit.revision);
        if row.main <= self.revision || is_beyond_limit {
            return Ok(false);
        }
        let Revision { main, sub } = self.last_row;
        let is_next = row == Revision::new(main.max(self.revision) + 1, 0) || row == Revision::new(main, sub + 1);
        // Only a base lacks the rows that compactions have deleted.
        let has_gap = self.is_after_base() && !is_next;
        if row <= self.last_row || has_gap {
            return Err("rows are missing or in the wrong order");
        }
        self.last_row = row;
        if self.is_after_base() && self.limit.is_some() {
            self.uncommitted_leases.insert(KeyValue::decode(value.clone()).map_err(|_| "a row is invalid")?.lease);
        }
        Ok(true)
    }

    fn commit(&mut self, to: Position) -> Result<Step, &'static str> {
        let records = std::mem::take(&mut self.uncommitted);
        let leases = std::mem::take(&mut self.uncommitted_leases);
        if to.index <= self.index {
            return Ok(Step::Continue);
        }
        let is_beyond_limit = self.limit.is_some_and(|limit| to.index > limit.index || to.revision > limit.revision);
        if self.is_after_base() && is_beyond_limit {
            let is_limit_inside_commit = self.last_row.main > self.revision
                || self.limit.is_some_and(|limit| (self.index + 1..to.index).contains(&limit.index));
            // A commit with a reset comes from a member that has filled a gap from its store.
            let is_interrupted = is_limit_inside_commit && records.contains(&Record::Reset);
            self.interruption = is_interrupted.then(|| Interruption {
                revision_before: self.revision,
                revision_after: to.revision,
                has_changed_users: self.differs(&records, &[Bucket::Auth, Bucket::AuthRoles, Bucket::AuthUsers]),
                has_changed_leases: self.differs(&records, &[Bucket::Lease, Bucket::V2, Bucket::Meta]),
            });
            self.keep_leases(records, leases);
            return Ok(Step::Done);
        }
        if self.is_after_base() && to.revision != self.revision.max(self.last_row.main) {
            return Err("the rows of a revision are missing");
        }
        for record in records {
            match record {
                // Copies, because slices would keep whole blocks in memory.
                Record::Put(bucket, key, value) => _ = self.rows.insert((bucket, copy(&key)), copy(&value)),
                Record::Delete(bucket, key) => _ = self.rows.remove(&(bucket, key)),
                _ => self.rows.clear(),
            }
        }
        self.index = to.index;
        self.revision = to.revision;
        let is_done = self.limit.is_some_and(|limit| to.index >= limit.index);
        Ok(if is_done { Step::Done } else { Step::Continue })
    }

    /// Returns whether `all_rows` and the replayed state differ in these buckets. Of `Bucket::Meta`, only the limits
    /// count.
    fn differs(&self, all_rows: &[Record], buckets: &[Bucket]) -> bool {
        let counts =
            |bucket: &Bucket, key: &Bytes| buckets.contains(bucket) && (*bucket != Bucket::Meta || key == LIMITS_KEY);
        let new = all_rows.iter().filter_map(|record| match record {
            Record::Put(bucket, key, value) if counts(bucket, key) => Some(((*bucket, key.clone()), value.clone())),
            _ => None,
        });
        let new: BTreeMap<_, _> = new.collect();
        let old = self.rows.iter().filter(|((bucket, key), _)| counts(bucket, key));
        !new.iter().eq(old)
    }

    /// Adds the leases of restored keys, which would otherwise never expire. Needed if the replay stops inside a
    /// commit, because users and leases then stay as they were before that commit.
    fn keep_leases(&mut self, records: Vec<Record>, leases: BTreeSet<i64>) {
        let granted: BTreeMap<_, _> = records
            .into_iter()
            .filter_map(|record| match record {
                Record::Put(Bucket::Lease, key, value) => Some((key, value)),
                _ => None,
            })
            .collect();
        for id in leases.into_iter().filter(|id| *id != 0) {
            let key = copy(&id.to_be_bytes());
            let unknown = || leasepb::Lease { id, ttl: UNKNOWN_LEASE_TTL, remaining_ttl: 0 }.encode_to_vec().into();
            let row = granted.get(&key).cloned().unwrap_or_else(unknown);
            self.rows.entry((Bucket::Lease, key)).or_insert(row);
        }
    }

    fn finish(self) -> Replayed {
        Replayed { revision: self.revision.max(self.last_row.main), rows: self.rows, interruption: self.interruption }
    }
}

fn copy(bytes: &[u8]) -> Bytes {
    Bytes::copy_from_slice(bytes)
}
