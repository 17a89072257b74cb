//! Remembers which state the store had at each second. Log entries contain no times, so each member notes when it applies
//! them. The timeline is only in memory.

use std::sync::Arc;

use arc_swap::ArcSwap;

use super::Position;

/// Number of seconds with changes that are remembered. They take 2 MB.
const MARKS_MAX: usize = if cfg!(test) { 100 } else { 86_400 };

/// The state of the store at the beginning of a second.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Mark {
    /// Seconds since 1970.
    pub second: u64,
    pub position: Position,
}

#[derive(Clone, Default)]
struct Marks {
    /// Earlier times are unknown. `None` until the member has joined its cluster: before, it applies old entries.
    start: Option<Mark>,
    /// One mark for each second in which the store has changed, in ascending order.
    changes: imbl::Vector<Mark>,
}

#[derive(Default)]
pub struct Timeline(ArcSwap<Marks>);

impl Timeline {
    /// Must be called when the member has caught up with its cluster. `now` is the current second and state.
    pub fn start(&self, now: Mark) {
        self.0.store(Arc::new(Marks { start: Some(now), changes: imbl::Vector::unit(now) }));
    }

    /// Must be called at the first change in each second, before readers see the change.
    pub fn add(&self, mark: Mark) {
        self.0.rcu(|marks| {
            let mut marks = Marks::clone(marks);
            if marks.changes.back().is_none_or(|last| last.second < mark.second) {
                marks.changes.push_back(mark);
            }
            if marks.changes.len() > MARKS_MAX {
                marks.changes.pop_front();
                marks.start = marks.start.and(marks.changes.front().copied());
            }
            marks
        });
    }

    /// Returns the first known second.
    pub fn first(&self) -> Option<Mark> {
        self.0.load().start
    }

    /// Returns the state at the beginning of `second`, or `None` if that was too long ago. `current` is the newest state.
    pub fn position_at(&self, second: u64, current: Position) -> Option<Position> {
        let marks = self.0.load();
        let (Ok(next) | Err(next)) = marks.changes.binary_search_by_key(&second, |mark| mark.second);
        (second >= marks.start?.second).then(|| marks.changes.get(next).map_or(current, |mark| mark.position))
    }

    /// Returns the marks of the changes after the log index `from`, up to the index `to`.
    pub fn marks_between(&self, from: u64, to: u64) -> Vec<Mark> {
        let marks = self.0.load();
        let newer = marks.changes.iter().rev().take_while(|mark| mark.position.index >= from);
        let mut found: Vec<Mark> = newer.filter(|mark| mark.position.index < to).copied().collect();
        found.reverse();
        found
    }
}
