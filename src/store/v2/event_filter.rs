//! Selects the changes of v2 keys that a watch reports.

use std::sync::Arc;

use super::{Action, Error, ErrorCode, Event, Path, Store, path};

/// A client's watch on a v2 key or directory.
#[derive(Clone, Debug)]
pub struct Watch {
    pub path: Path,
    pub recursive: bool,
    /// The next reported event has this index or a higher one.
    pub next_index: u64,
    /// Index of the newest change when the watch began. As in etcd, different rules select the events before and after
    /// this index.
    pub index_at_start: u64,
}

/// An event in the history.
#[derive(Clone, Debug)]
pub(super) struct RecordedEvent {
    pub event: Arc<Event>,
    /// The paths that the change has removed. `None` if this is not known, because the event was loaded from storage,
    /// for example after a restart.
    pub removed: Option<Arc<[Path]>>,
}

impl RecordedEvent {
    pub(super) fn index(&self) -> u64 {
        self.event.node.modified
    }
}

impl Watch {
    /// Creates a watch that reports changes from the index `since` on. If `since` is 0, it reports only new changes.
    pub fn new(store: &Store, path: Path, recursive: bool, since: u64) -> Result<Self, Error> {
        let index_at_start = store.index();
        let next_index = if since == 0 { index_at_start + 1 } else { since };
        check_history(store, store.first_index_for_new_watches(), next_index)?;
        Ok(Self { path, recursive, next_index, index_at_start })
    }

    /// Returns the next event that this watch must report. Returns `None` if there is no such event yet.
    pub fn next(&mut self, store: &Store) -> Result<Option<Arc<Event>>, Error> {
        check_history(store, store.history_start(), self.next_index)?;
        for recorded in store.events_from(self.next_index) {
            self.next_index = recorded.index() + 1;
            if self.must_report(recorded) {
                return Ok(Some(recorded.event.clone()));
            }
        }
        Ok(None)
    }

    fn must_report(&self, recorded: &RecordedEvent) -> bool {
        let event = &*recorded.event;
        if event.refresh {
            return false;
        }
        if event.path == self.path.as_str() {
            return true;
        }
        let is_inside = self.recursive && path::is_below(&event.path, self.path.as_str());
        // Changes since the watch began are reported if they are inside the watched directory and not hidden, or if
        // they have removed the watched node.
        if let Some(removed) = recorded.removed.as_ref().filter(|_| recorded.index() > self.index_at_start) {
            let is_hidden = || event.path[self.path.as_str().len()..].contains("/_");
            return (is_inside && !is_hidden()) || removed.contains(&self.path);
        }
        let removes_dir = [Action::Delete, Action::Expire].contains(&event.action())
            && event.prev_node.as_ref().is_some_and(|node| node.dir);
        // The paths are compared as texts. So a watch on `/ab` also reports that the directory `/a` was deleted, as in
        // etcd.
        is_inside || (removes_dir && self.path.as_str().starts_with(&event.path))
    }
}

/// Fails if the event with the index `requested` is no longer available. `oldest` is the index of the oldest available
/// event.
fn check_history(store: &Store, oldest: u64, requested: u64) -> Result<(), Error> {
    if requested >= oldest {
        return Ok(());
    }
    let cause = format!("the requested history has been cleared [{oldest}/{requested}]");
    Err(Error { index: store.index(), ..Error::new(ErrorCode::EventIndexCleared, cause) })
}
