//! Sends progress notifications that the Kubernetes API server needs, before it asks for them.
//!
//! The API server answers a consistent list from its cache. It first sends a linearizable get of the resource's prefix
//! without the last slash (`/registry/pods`), and then waits until its watch of `/registry/pods/` has reached the
//! revision of the response. If only other resources change, the watch reaches that revision only through a progress
//! notification. The API server requests one only every 100 ms.
//!
//! To avoid that delay, a linearizable get of one key creates a [`Hint`]. The hub then sends a progress notification to
//! the watchers of exactly this prefix that have set `progress_notify`.
//!
//! Since Kubernetes 1.38, the API server also waits for its cache after a write has lost a conflict. So a transaction
//! whose only comparison has failed creates a hint for each prefix of the compared key ([`Hint::after_conflict`]). Each
//! member's applier sees this transaction, and offers the hints only to its own hubs. So conflicts cause no messages
//! between members.
//!
//! **How the hint of a get reaches the hub.** The watch may be in any hub of any member. Each hub and each connected
//! actd member has a [`HintQueue`] with the prefixes that are watched there. The get offers its hint to all queues. A
//! queue keeps only the newest revision for each of its prefixes. So many gets of a watched prefix cause one message,
//! and gets of other keys cause none. `replica::peer::hints` carries prefixes and hints between members.
//!
//! **Failures.** A hint only chooses the time of a notification. The hub alone decides whether one is correct, as for
//! periodic notifications. So a lost, late or wrong hint is harmless: the API server asks after 100 ms.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicI64, Ordering},
    },
};

use arc_swap::ArcSwap;

use super::watcher::{Slot, Watcher};

/// A hint notifies at most this many watchers in each hub. That is plenty, because each Kubernetes API server has one
/// watcher per prefix. Without a limit, each get could cause thousands of responses.
pub(super) const NOTIFIED_WATCHERS_MAX: usize = 64;

/// A conflict creates hints only for the shortest prefixes of its key, so that a key full of slashes cannot keep the
/// applier busy. The prefix of a Kubernetes resource has three or four slashes, plus those of `--etcd-prefix`.
const CONFLICT_PREFIXES_MAX: usize = 8;

/// The hash of a prefix without its last slash. Members exchange it, so the hash function must not change. A collision
/// only causes an unnecessary notification.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PrefixId(pub u64);

impl PrefixId {
    /// The prefix that a get of `key` refers to.
    pub fn of_get(key: &[u8]) -> Self {
        Self(xxhash_rust::xxh3::xxh3_64(key))
    }

    /// The prefix of a watcher, if hints apply to it.
    fn of_watcher(watcher: &Watcher) -> Option<Self> {
        if !watcher.options.progress_notify {
            return None;
        }
        // The range of the prefix `name/` ends at `name0`, because `0` is the byte after `/`.
        let name = watcher.range.key.strip_suffix(b"/")?;
        let name_of_end = watcher.range.end.strip_suffix(b"0")?;
        if name == name_of_end { Some(Self::of_get(name)) } else { None }
    }
}

/// Says that a client may be waiting until its watch of a prefix has reached a revision.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Hint {
    pub prefix: PrefixId,
    pub revision: i64,
}

impl Hint {
    /// Returns the hints for a failed comparison of `key`. `revision` is that of the transaction's response.
    pub(crate) fn after_conflict(key: &[u8], revision: i64) -> impl Iterator<Item = Self> {
        let slashes = (0..key.len()).filter(|position| key[*position] == b'/').take(CONFLICT_PREFIXES_MAX);
        slashes.map(move |slash| Self { prefix: PrefixId::of_get(&key[..slash]), revision })
    }
}

/// The queued hints for one recipient: a hub, or another member. Any thread may offer hints, but only one thread may
/// change the set of watched prefixes.
#[derive(Debug, Default)]
pub struct HintQueue {
    /// Lets [`Self::offer`] skip the lookup while no prefix is watched.
    has_prefixes: AtomicBool,
    /// For each watched prefix, the newest hinted revision that the recipient has not taken yet, or 0 if there is none.
    revisions: ArcSwap<imbl::OrdMap<PrefixId, Arc<AtomicI64>>>,
}

impl HintQueue {
    /// Keeps the hint if its prefix is watched. Returns true if the caller must now tell the recipient to
    /// [`Self::take`] it.
    pub fn offer(&self, hint: Hint) -> bool {
        if !self.has_prefixes.load(Ordering::Relaxed) || hint.revision <= 0 {
            return false;
        }
        let revisions = self.revisions.load();
        let Some(queued) = revisions.get(&hint.prefix) else { return false };
        let earlier_revision = queued.fetch_max(hint.revision, Ordering::AcqRel);
        // If an earlier hint is still queued, the recipient needs no second message. It is told about the earlier hint,
        // and then takes the newest revision.
        earlier_revision == 0
    }

    pub fn take(&self, prefix: PrefixId) -> Option<Hint> {
        let revisions = self.revisions.load();
        let queued = revisions.get(&prefix)?;
        let revision = queued.swap(0, Ordering::AcqRel);
        if revision > 0 { Some(Hint { prefix, revision }) } else { None }
    }

    /// Returns up to `limit` of the watched prefixes.
    pub fn prefixes(&self, limit: usize) -> Vec<PrefixId> {
        self.revisions.load().keys().take(limit).copied().collect()
    }

    pub fn set_prefixes(&self, prefixes: impl IntoIterator<Item = PrefixId>) {
        self.update(|revisions| {
            let mut new_revisions = imbl::OrdMap::new();
            for prefix in prefixes {
                // A prefix that stays watched keeps its queued hint.
                let queued = revisions.get(&prefix).cloned().unwrap_or_default();
                new_revisions.insert(prefix, queued);
            }
            *revisions = new_revisions;
        });
    }

    pub(super) fn set_watched(&self, prefix: PrefixId, is_watched: bool) {
        self.update(|revisions| {
            if is_watched {
                revisions.entry(prefix).or_default();
            } else {
                revisions.remove(&prefix);
            }
        });
    }

    fn update(&self, change: impl FnOnce(&mut imbl::OrdMap<PrefixId, Arc<AtomicI64>>)) {
        let mut revisions = imbl::OrdMap::clone(&self.revisions.load());
        change(&mut revisions);
        self.has_prefixes.store(!revisions.is_empty(), Ordering::Relaxed);
        self.revisions.store(Arc::new(revisions));
    }
}

/// The watchers of a hub to which hints apply, and the hints whose revision the hub has not reached yet.
#[derive(Debug, Default)]
pub(super) struct HintedWatchers {
    watchers: BTreeSet<(PrefixId, Slot)>,
    pending: BTreeMap<PrefixId, AwaitedRevisions>,
    /// The changes to the set of watched prefixes that the shell has not taken yet.
    pub changes: Vec<PrefixChange>,
}

/// The oldest and the newest hinted revision of a prefix that are still pending. The oldest is needed, too: a hub that
/// always lags a little behind other members might never reach the newest, and would never send a notification.
#[derive(Debug)]
struct AwaitedRevisions {
    oldest: i64,
    newest: i64,
}

/// A prefix got its first watcher, or lost its last one.
#[derive(Debug)]
pub struct PrefixChange {
    pub prefix: PrefixId,
    pub is_watched: bool,
}

impl HintedWatchers {
    pub(super) fn insert(&mut self, watcher: &Watcher, slot: Slot) {
        let Some(prefix) = PrefixId::of_watcher(watcher) else { return };
        if !self.is_watched(prefix) {
            self.changes.push(PrefixChange { prefix, is_watched: true });
        }
        self.watchers.insert((prefix, slot));
    }

    pub(super) fn remove(&mut self, watcher: &Watcher, slot: Slot) {
        let Some(prefix) = PrefixId::of_watcher(watcher) else { return };
        self.watchers.remove(&(prefix, slot));
        if !self.is_watched(prefix) {
            self.pending.remove(&prefix);
            self.changes.push(PrefixChange { prefix, is_watched: false });
        }
    }

    pub(super) fn add_hint(&mut self, Hint { prefix, revision }: Hint) {
        if !self.is_watched(prefix) {
            return;
        }
        let awaited = self.pending.entry(prefix).or_insert(AwaitedRevisions { oldest: revision, newest: revision });
        awaited.oldest = awaited.oldest.min(revision);
        awaited.newest = awaited.newest.max(revision);
    }

    pub(super) fn has_pending_hints(&self) -> bool {
        !self.pending.is_empty()
    }

    /// Removes the hints up to `revision`. Returns the watchers to notify, each with the newest hinted revision of its
    /// prefix.
    pub(super) fn take_due(&mut self, revision: i64) -> Vec<(Slot, i64)> {
        let mut due = Vec::new();
        self.pending.retain(|prefix, awaited| {
            if awaited.oldest > revision {
                return true;
            }
            for slot in watchers_of(&self.watchers, *prefix).take(NOTIFIED_WATCHERS_MAX) {
                due.push((slot, awaited.newest));
            }
            // If the hub has not reached the newest hint yet, that one stays and causes another notification.
            awaited.oldest = awaited.newest;
            awaited.newest > revision
        });
        due
    }

    fn is_watched(&self, prefix: PrefixId) -> bool {
        watchers_of(&self.watchers, prefix).next().is_some()
    }

    #[cfg(test)]
    pub(super) fn is_empty(&self) -> bool {
        self.watchers.is_empty() && self.pending.is_empty()
    }
}

fn watchers_of(watchers: &BTreeSet<(PrefixId, Slot)>, prefix: PrefixId) -> impl Iterator<Item = Slot> {
    watchers.range((prefix, 0)..=(prefix, Slot::MAX)).map(|(_, slot)| *slot)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_queue_combines_hints_and_keeps_only_those_of_watched_prefixes() {
        let (queue, pods, nodes) = (HintQueue::default(), PrefixId(1), PrefixId(2));
        let offer = |prefix, revision| queue.offer(Hint { prefix, revision });
        assert!(!offer(pods, 5));
        queue.set_prefixes([pods]);
        assert_eq!([offer(pods, 5), offer(pods, 7), offer(pods, 6), offer(nodes, 8)], [true, false, false, false]);
        queue.set_prefixes([pods, nodes]);
        assert_eq!([queue.take(pods), queue.take(pods)], [Some(Hint { prefix: pods, revision: 7 }), None]);
        assert!(offer(pods, 7), "the recipient needs a new message");
        queue.set_watched(pods, false);
        assert_eq!((queue.take(pods), queue.prefixes(10)), (None, vec![nodes]));
    }

    #[test]
    fn the_hash_of_a_prefix_is_the_same_in_all_releases() {
        assert_eq!(PrefixId::of_get(b""), PrefixId(0x2d06_8005_38d3_94c2));
    }
}
