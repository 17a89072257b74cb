//! The cache for responses to reads. A cached response is used for at most one minute. It is removed earlier if a write
//! through this proxy may have changed one of its keys, or if the full cache needs room for another response. The cache
//! does not see writes that bypass this proxy, or that are applied after their client has given up. So
//! a cached response can be outdated.

use std::collections::BTreeMap;

use actd_client::pb::etcdserverpb::{RangeRequest, RangeResponse};
use bytes::Bytes;
use prost::Message;

const RESPONSES_MAX: usize = 2048;
/// Maximum size of a cached response. With this limit, the whole cache takes at most 128 MiB.
const RESPONSE_BYTES_MAX: usize = 64 << 10;
/// A cached response expires after this time, because writes that bypass this proxy may have changed keys or
/// permissions.
const LIFETIME_SECONDS_MAX: u64 = 60;

#[derive(Debug, Default)]
pub(crate) struct Cache {
    responses: BTreeMap<ReadId, CachedResponse>,
    /// Incremented by each use of the cache, to find the least recently used response.
    use_counter: u64,
    /// Number of writes and compactions through this proxy. If it changes during a read, the response may already be
    /// outdated.
    pub write_count: u64,
}

/// Identifies a read. Ranges come first, and then single keys in their order, so that a put need not visit other keys.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ReadId {
    is_single_key: bool,
    key: Bytes,
    encoded_request: Bytes,
}

impl ReadId {
    /// A linearizable read has the same id as a serializable one, so that later serializable reads can use its
    /// response.
    pub(crate) fn of(request: &RangeRequest) -> Self {
        let encoded_request = RangeRequest { serializable: true, ..request.clone() }.encode_to_vec().into();
        Self { is_single_key: request.range_end.is_empty(), key: request.key.clone(), encoded_request }
    }

    fn first_of_key(key: &[u8]) -> Self {
        Self { is_single_key: true, key: Bytes::copy_from_slice(key), encoded_request: Bytes::new() }
    }
}

#[derive(Debug)]
struct CachedResponse {
    /// The end of the range, as in the request.
    end: Bytes,
    /// The requested revision; 0 for the newest.
    revision: i64,
    response: RangeResponse,
    /// The value of `use_counter` when this response was last used.
    last_use: u64,
    /// The time at which the read began, in seconds since the proxy started.
    read_at: u64,
}

/// Returns whether the ranges have a common key. A range with an empty end is a single key. A range with the end `"\0"`
/// has no upper limit.
fn ranges_overlap(a: (&[u8], &[u8]), b: (&[u8], &[u8])) -> bool {
    let is_before_end = |key: &[u8], (begin, end): (&[u8], &[u8])| match end {
        [] => key <= begin,
        [0] => true,
        _ => key < end,
    };
    is_before_end(a.0, b) && is_before_end(b.0, a)
}

impl Cache {
    pub(crate) fn len(&self) -> usize {
        self.responses.len()
    }

    /// Returns the cached response to a read. `now` is the time in seconds since the proxy started.
    pub(crate) fn get(&mut self, id: &ReadId, now: u64) -> Option<RangeResponse> {
        self.use_counter += 1;
        let cached = self.responses.get_mut(id).filter(|cached| now < cached.read_at + LIFETIME_SECONDS_MAX)?;
        cached.last_use = self.use_counter;
        Some(cached.response.clone())
    }

    /// Caches a response. `read_at` and `write_count` are the time and the number of writes when the read began. If
    /// there have been writes since, the response may be outdated, and is not cached.
    pub(crate) fn insert(
        &mut self,
        id: ReadId,
        (read_at, write_count): (u64, u64),
        request: &RangeRequest,
        response: RangeResponse,
    ) {
        if write_count != self.write_count || response.encoded_len() > RESPONSE_BYTES_MAX {
            return;
        }
        if self.responses.len() >= RESPONSES_MAX && !self.responses.contains_key(&id) {
            let least_recently_used =
                self.responses.iter().min_by_key(|(_, cached)| cached.last_use).map(|(id, _)| id.clone());
            least_recently_used.and_then(|id| self.responses.remove(&id));
        }
        self.use_counter += 1;
        let end = request.range_end.clone();
        let cached = CachedResponse { end, revision: request.revision, response, last_use: self.use_counter, read_at };
        self.responses.insert(id, cached);
    }

    /// Removes all responses. Needed when users or permissions have changed, or when the changed keys are unknown.
    pub(crate) fn clear(&mut self) {
        self.write_count += 1;
        self.responses.clear();
    }

    /// Removes the responses that are outdated after a write to this range.
    pub(crate) fn on_write(&mut self, key: &[u8], end: &[u8]) {
        if end.is_empty() {
            return self.on_writes(vec![key]);
        }
        self.write_count += 1;
        self.responses.retain(|id, cached| cached.revision > 0 || !ranges_overlap((&id.key, &cached.end), (key, end)));
    }

    /// Removes the responses that are outdated after writes to single keys. Visits each cached range once.
    pub(crate) fn on_writes(&mut self, mut keys: Vec<&[u8]>) {
        self.write_count += 1;
        keys.sort_unstable();
        let of_ranges = self.responses.iter().take_while(|(id, _)| !id.is_single_key).filter(|(id, cached)| {
            let next_key = keys.get(keys.partition_point(|key| **key < *id.key));
            next_key.is_some_and(|key| ranges_overlap((&id.key, &cached.end), (key, b"")))
        });
        let of_keys = keys
            .iter()
            .flat_map(|key| self.responses.range(ReadId::first_of_key(key)..).take_while(|(id, _)| id.key == *key));
        let outdated = of_ranges.chain(of_keys).filter(|(_, cached)| cached.revision <= 0);
        for id in Vec::from_iter(outdated.map(|(id, _)| id.clone())) {
            self.responses.remove(&id);
        }
    }

    /// Removes the responses to reads of revisions that no longer exist after a compaction.
    pub(crate) fn on_compaction(&mut self, revision: i64) {
        self.write_count += 1;
        self.responses.retain(|_, cached| cached.revision == 0 || cached.revision >= revision);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Caches a response to a read of this range at this revision. Returns the id of the response in the cache.
    fn cache_read(cache: &mut Cache, key: &'static str, end: &'static str, revision: i64) -> ReadId {
        let request = RangeRequest { key: key.into(), range_end: end.into(), revision, ..Default::default() };
        let id = ReadId::of(&request);
        cache.insert(id.clone(), (0, cache.write_count), &request, RangeResponse { count: 1, ..Default::default() });
        id
    }

    #[test]
    fn the_cache_drops_only_outdated_reads() {
        for (key, end, is_removed) in [
            ("b", "", true),
            ("a", "", false),
            ("a", "b", false),
            ("a", "c", true),
            ("b", "\0", true),
            ("bb", "", false),
            ("\0", "\0", true),
        ] {
            let mut cache = Cache::default();
            let newest_read = cache_read(&mut cache, key, end, 0);
            let read_at_revision_5 = cache_read(&mut cache, key, end, 5);
            cache.on_write(b"b", b"");
            assert_eq!(cache.get(&newest_read, 1).is_none(), is_removed, "{key:?} {end:?}");
            cache_read(&mut cache, key, end, 0);
            cache.on_writes(vec![b"z", b"b", b"A"]);
            assert_eq!(cache.get(&newest_read, 1).is_none(), is_removed, "{key:?} {end:?}");
            assert!(cache.get(&read_at_revision_5, 1).is_some(), "old revisions do not change");
            assert!(cache.get(&read_at_revision_5, LIFETIME_SECONDS_MAX).is_none(), "it has expired");
            cache.on_compaction(6);
            assert!(cache.get(&read_at_revision_5, 1).is_none());
        }
        let mut cache = Cache::default();
        let range = cache_read(&mut cache, "b", "d", 0);
        cache.on_write(b"d", b"e");
        assert!(cache.get(&range, 1).is_some());
        cache.on_write(b"a", b"\0");
        assert!(cache.get(&range, 1).is_none());
        let (late_read, write_count) = (ReadId::of(&RangeRequest::default()), cache.write_count);
        cache.on_write(b"x", b"");
        cache.insert(late_read.clone(), (0, write_count), &RangeRequest::default(), RangeResponse::default());
        assert!(cache.get(&late_read, 1).is_none(), "there was a write during the read");
        let write_count = cache.write_count;
        cache.on_compaction(6);
        let request = RangeRequest { revision: 5, ..Default::default() };
        cache.insert(late_read.clone(), (0, write_count), &request, RangeResponse::default());
        assert!(cache.get(&late_read, 1).is_none(), "there was a compaction during the read");
    }

    #[test]
    fn a_full_cache_removes_the_least_recently_used_response() {
        let mut cache = Cache::default();
        let (first, second) = (cache_read(&mut cache, "a", "", 0), cache_read(&mut cache, "b", "", 0));
        for revision in 1..RESPONSES_MAX as i64 {
            cache.get(&first, 1);
            cache_read(&mut cache, "c", "", revision);
        }
        assert_eq!(cache.len(), RESPONSES_MAX);
        assert!(cache.get(&first, 1).is_some() && cache.get(&second, 1).is_none());
    }
}
