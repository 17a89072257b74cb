//! The cache for responses to reads. A cached response is used for at most one minute. It is removed earlier if a write
//! through this proxy may have changed one of its keys, or if the full cache needs room for another response. The cache
//! does not see writes that bypass this proxy, or that are applied after their client has given up. So
//! a cached response can be outdated.

use std::collections::HashMap;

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
    /// The cached responses by their id, which is the encoded request.
    responses: HashMap<Bytes, CachedResponse>,
    /// Incremented by each use of the cache, to find the least recently used response.
    use_counter: u64,
    /// Number of writes and compactions through this proxy. If it changes during a read, the response may already be
    /// outdated.
    pub write_count: u64,
}

#[derive(Debug)]
struct CachedResponse {
    /// The first key of the range that was read.
    key: Bytes,
    /// The end of this range, as in the request.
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

    /// Returns the cached response to a read. `id` is the encoded request. `now` is the time in seconds since the proxy
    /// started.
    pub(crate) fn get(&mut self, id: &Bytes, now: u64) -> Option<RangeResponse> {
        self.use_counter += 1;
        let cached = self.responses.get_mut(id).filter(|cached| now < cached.read_at + LIFETIME_SECONDS_MAX)?;
        cached.last_use = self.use_counter;
        Some(cached.response.clone())
    }

    /// Caches a response. `read_at` and `write_count` are the time and the number of writes when the read began. If
    /// there have been writes since, the response may be outdated, and is not cached.
    pub(crate) fn insert(
        &mut self,
        id: Bytes,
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
        let (key, end) = (request.key.clone(), request.range_end.clone());
        let cached =
            CachedResponse { key, end, revision: request.revision, response, last_use: self.use_counter, read_at };
        self.responses.insert(id, cached);
    }

    /// Removes all responses. Needed when users or permissions have changed, or when the changed keys are unknown.
    pub(crate) fn clear(&mut self) {
        self.write_count += 1;
        self.responses.clear();
    }

    /// Removes the responses that are outdated after a write to this range.
    pub(crate) fn on_write(&mut self, key: &[u8], end: &[u8]) {
        self.write_count += 1;
        self.responses
            .retain(|_, cached| cached.revision > 0 || !ranges_overlap((&cached.key, &cached.end), (key, end)));
    }

    /// Like [`Self::on_write`] for each of these keys, but visits the cache only once.
    pub(crate) fn on_writes(&mut self, mut keys: Vec<&[u8]>) {
        self.write_count += 1;
        keys.sort_unstable();
        let has_written_key = |cached: &CachedResponse| {
            let next_key = keys.get(keys.partition_point(|key| **key < *cached.key));
            next_key.is_some_and(|key| ranges_overlap((&cached.key, &cached.end), (key, b"")))
        };
        self.responses.retain(|_, cached| cached.revision > 0 || !has_written_key(cached));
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
    fn cache_read(cache: &mut Cache, key: &'static str, end: &'static str, revision: i64) -> Bytes {
        let request = RangeRequest { key: key.into(), range_end: end.into(), revision, ..Default::default() };
        let id = Bytes::from(format!("{key}-{end}-{revision}"));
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
        let (late_read, write_count) = (Bytes::new(), cache.write_count);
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
