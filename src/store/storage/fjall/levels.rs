//! Keeps old and new rows of `Bucket::Key` apart, so that freeing space rewrites only the rows of the last minutes.
//!
//! Most rows are deleted soon after they were written, or never. The engine can merge only whole levels. So each of its
//! levels 1 to 6 holds the rows of one range of revisions, the oldest ones in level 6:
//!
//! ```text
//! level      6                                     5      4      3      0
//! revisions  |-------------------------------------|------|------|----- |- ──▶
//!                                                     ▲ the last compaction
//! ```
//!
//! * The engine flushes new tables to level 0, and moves them to the next level that is in use: the *top* level.
//! * When the top level is full, a new one is started above it ([`make_room`]). Moving a level copies no data.
//! * A merge rewrites only the levels in which many rows are deleted ([`plan_merges`]).
//!
//! Levels overlap only if the engine's tombstones were needed, and the next merge joins them. A tombstone must stay above
//! its row, so no level ever moves past another one.

use std::ops::RangeInclusive;

use ::fjall::{AbstractTree, Keyspace};
use lsm_tree::{TableId, compaction::Leveled};

pub(super) const LAST_LEVEL: u8 = 6;

/// Returns the rules by which the engine moves and merges tables. It moves tables out of a level that is several times as
/// large as a table, so tables must be allowed to be large.
pub(super) fn engine_strategy() -> Leveled {
    Leveled::default().with_table_target_size(1 << 30)
}

/// A level that has tables.
#[derive(Clone, Debug)]
pub(super) struct Level {
    pub(super) number: u8,
    pub(super) revisions: RangeInclusive<u64>,
    pub(super) rows: u64,
    pub(super) bytes: u64,
    /// The lowest id of its tables. Newer tables have higher ids.
    pub(super) oldest_table: TableId,
    /// Whether its tables do not overlap. IMPORTANT: only such a level may be moved. The engine does not check this,
    /// and reads would then miss rows.
    pub(super) is_disjoint: bool,
}

impl Level {
    fn overlaps(&self, other: &Self) -> bool {
        self.revisions.start() <= other.revisions.end() && other.revisions.start() <= self.revisions.end()
    }
}

/// Returns the levels that have tables, the newest first.
pub(super) fn read(keyspace: &Keyspace) -> Vec<Level> {
    let version = keyspace.tree.current_version();
    let levels = (0..).zip(version.iter_levels()).filter_map(|(number, level)| {
        let tables = || level.iter().flat_map(|run| run.iter());
        let oldest_table = tables().map(|table| table.id()).min()?;
        let keys = level.aggregate_key_range();
        Some(Level {
            number,
            revisions: revision_of(keys.min())..=revision_of(keys.max()),
            rows: tables().map(|table| table.metadata.item_count).sum(),
            bytes: level.size(),
            oldest_table,
            is_disjoint: level.is_disjoint(),
        })
    });
    levels.collect()
}

/// Returns the main revision in the key of a row. A greater key never gives a lower number, even if it is no revision.
pub(super) fn revision_of(key: &[u8]) -> u64 {
    u64::from_be_bytes(std::array::from_fn(|i| key.get(i).copied().unwrap_or(0)))
}

/// All tables of level `from` are merged with level `to`, or moved there. The levels between them are empty.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Step {
    pub(super) from: u8,
    pub(super) to: u8,
}

impl Step {
    /// Returns the size of the tables that a merge reads.
    pub(super) fn bytes(self, levels: &[Level]) -> u64 {
        levels.iter().filter(|level| [self.from, self.to].contains(&level.number)).map(|level| level.bytes).sum()
    }
}

/// Returns a move that joins two levels which [`plan_merges`] would join anyway. Each merge that is saved in this way
/// would rewrite the result of the one before. `levels` must not contain level 0.
pub(super) fn join_before_merges(levels: &[Level]) -> Option<Step> {
    let is_joined = |i: usize| levels[..i].iter().any(|a| levels[i + 1..].iter().any(|b| a.overlaps(b)));
    (1..levels.len().saturating_sub(1)).filter(|i| is_joined(*i)).find_map(|i| join(&levels[i..=i + 1]))
}

/// Returns the move that joins two neighbouring levels, if they need no merge. IMPORTANT: the first one must not be the
/// top level, because the engine may add a table to that at any time, which can overlap with older ones.
fn join(pair: &[Level]) -> Option<Step> {
    let [newer, older] = pair else { return None };
    (newer.is_disjoint && !newer.overlaps(older)).then_some(Step { from: newer.number, to: older.number })
}

/// Returns the merges that rewrite the `wanted` levels, and join the levels that overlap.
pub(super) fn plan_merges(levels: &[Level], wanted: impl Fn(&Level) -> bool) -> Vec<Step> {
    let mut steps = Vec::<Step>::new();
    for (i, level) in levels.iter().enumerate() {
        let (newer, older) = levels.split_at(i + 1);
        let from = level.number;
        if newer.iter().any(|a| older.iter().any(|b| a.overlaps(b))) || (from == 0 && wanted(level)) {
            steps.push(Step { from, to: older.first().map_or(LAST_LEVEL, |next| next.number) });
        } else if wanted(level) && steps.last().is_none_or(|last| last.to != from) {
            steps.push(Step { from, to: from });
        }
    }
    steps
}

/// Returns the next move that is needed to get an empty level above the top level. Returns `None` if there is such a
/// level already, or if only a merge can make room. `levels` must not contain level 0.
///
/// If all levels are in use, two of them are joined. Compactions have passed the revisions below `compacted`, so the rows
/// that are left there will probably stay, and belong in the last level.
pub(super) fn make_room(levels: &[Level], compacted: u64) -> Option<Step> {
    if levels.first()?.number > 1 || !levels.iter().all(|level| level.is_disjoint) {
        return None;
    }
    let is_used = |number| levels.iter().any(|level| level.number == number);
    if let Some(to) = (2..=LAST_LEVEL).find(|number| !is_used(*number)) {
        return Some(Step { from: to - 1, to });
    }
    let stays = |pair: &[Level]| pair[1].number == LAST_LEVEL && *pair[0].revisions.end() < compacted;
    let joins = levels[1..].windows(2).filter_map(|pair| Some((pair, join(pair)?)));
    joins.min_by_key(|(pair, step)| (!stays(pair), step.bytes(pair))).map(|(_, step)| step)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each level is given as its number and its revisions. Each revision has one byte.
    fn levels<const N: usize>(levels: [(u8, RangeInclusive<u64>); N]) -> Vec<Level> {
        let level = |(number, revisions): (u8, RangeInclusive<u64>)| {
            let rows = revisions.end() - revisions.start() + 1;
            Level { number, revisions, rows, bytes: rows, oldest_table: 0, is_disjoint: true }
        };
        levels.map(level).into()
    }

    #[test]
    fn merges_rewrite_the_wanted_levels_and_join_those_that_overlap() {
        let plan = |levels: &[Level], wanted: &[u8]| {
            let steps = plan_merges(levels, |level| wanted.contains(&level.number));
            steps.into_iter().map(|step| (step.from, step.to)).collect::<Vec<_>>()
        };
        let ordered = levels([(0, 90..=99), (3, 80..=89), (5, 70..=79), (6, 1..=69)]);
        assert_eq!(plan(&ordered, &[]), []);
        assert_eq!(plan(&ordered, &[3, 5]), [(3, 3), (5, 5)]);
        assert_eq!(plan(&ordered, &[0, 3, 5, 6]), [(0, 3), (5, 5), (6, 6)]);
        assert_eq!(plan(&ordered[..1], &[0]), [(0, 6)]);
        let with_tombstones = levels([(0, 90..=99), (2, 75..=76), (3, 80..=89), (5, 70..=79), (6, 1..=69)]);
        assert_eq!(plan(&with_tombstones, &[]), [(2, 3), (3, 5)]);
        assert_eq!(join_before_merges(&with_tombstones[1..]), Some(Step { from: 3, to: 5 }));
        assert_eq!(join_before_merges(&ordered[1..]), None);
    }

    #[test]
    fn room_is_made_by_joining_old_or_small_levels() {
        let step = |levels: &[Level], compacted| make_room(levels, compacted).map(|step| (step.from, step.to));
        let mut full = levels([(1, 99..=99), (2, 98..=98), (3, 90..=97), (4, 87..=89), (5, 84..=86), (6, 1..=83)]);
        assert_eq!(step(&full[1..], 0), None, "level 1 is empty");
        assert_eq!(step(&full, 86), Some((4, 5)));
        assert_eq!(step(&full, 87), Some((5, 6)));
        full[4].revisions = 83..=87;
        assert_eq!(step(&full, 88), Some((2, 3)), "levels that overlap need a merge");
        full.remove(2);
        assert_eq!(step(&full, 0), Some((2, 3)));
        full[1].is_disjoint = false;
        assert_eq!(step(&full, 0), None);
    }
}
