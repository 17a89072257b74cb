//! A put or delete of one key, as watchers receive it.

use std::sync::OnceLock;

use actd_client::pb::record::{RawEvent, RawKeyValue};
use bytes::Bytes;

use super::{Revision, index::KeyMeta};

#[derive(Clone, Debug)]
pub struct Change {
    pub revision: Revision,
    pub key: Bytes,
    pub is_delete: bool,
    /// The stored record of a put. For a delete, a record that contains only the key and the mod revision.
    pub kv: RawKeyValue,
    /// The record that the key had before this write. `None` if the key is new, or if a compaction may have
    /// deleted that record.
    pub prev: Option<PrevRow>,
    event: OnceLock<RawEvent>,
    event_with_prev: OnceLock<RawEvent>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PrevRow {
    pub revision: Revision,
    pub bytes: u32,
}

impl From<KeyMeta> for PrevRow {
    fn from(meta: KeyMeta) -> Self {
        Self { revision: meta.modified, bytes: meta.row_bytes }
    }
}

impl Change {
    pub fn new(revision: Revision, key: Bytes, is_delete: bool, kv: RawKeyValue, prev: Option<PrevRow>) -> Self {
        Self { revision, key, is_delete, kv, prev, event: OnceLock::new(), event_with_prev: OnceLock::new() }
    }

    /// Returns the watch event without the previous record of the key. The event is encoded once and shared by all
    /// watchers.
    pub fn event(&self) -> &RawEvent {
        self.event.get_or_init(|| RawEvent::new(self.is_delete, &self.kv, None))
    }

    /// Returns the watch event with the previous record of the key, which the function `load` reads. If `load` returns
    /// `None`, the event has no previous record.
    pub(crate) fn event_with_prev<E>(
        &self,
        load: impl FnOnce() -> Result<Option<RawKeyValue>, E>,
    ) -> Result<&RawEvent, E> {
        if self.prev.is_none() {
            return Ok(self.event());
        }
        if let Some(event) = self.event_with_prev.get() {
            return Ok(event);
        }
        // A failed read stores no event, so a later call tries again.
        let prev_kv = load()?;
        let event = RawEvent::new(self.is_delete, &self.kv, prev_kv.as_ref());
        Ok(self.event_with_prev.get_or_init(|| event))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_event_is_complete_although_an_earlier_read_failed() {
        let record = |value: &'static str| RawKeyValue(Bytes::from_static(value.as_bytes()));
        let revision = |main| Revision { main, sub: 0 };
        let change = Change::new(
            revision(3),
            "k".into(),
            false,
            record("new"),
            Some(PrevRow { revision: revision(2), bytes: 9 }),
        );
        assert_eq!(change.event_with_prev(|| Err("the disk has failed")), Err("the disk has failed"));
        let event = change.event_with_prev(|| Ok::<_, &str>(Some(record("old"))));
        assert_eq!(event, Ok(&RawEvent::new(false, &record("new"), Some(&record("old")))));
    }
}
