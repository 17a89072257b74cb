//! Queues that take turns by cost, which is known as start-time fair queueing. [`super::fair_queue`] uses this for
//! owners, for prefixes and for connections.
//!
//! Each queue is charged the cost of its admitted requests, divided by its weight, and the queue that has used the
//! smallest share is next. So a queue with small requests gets many admissions for each large request of another queue.
//! A queue that had no requests for a while does not save up its share: it returns level with the last admitted one.

use std::collections::{BTreeMap, BTreeSet};

/// The weight of a queue without a configured one.
pub(crate) const DEFAULT_WEIGHT: u32 = 100;

/// The shares of empty queues are forgotten when there are this many, plus two for each queue with requests.
const IDLE_QUEUES_MAX: usize = 64;

#[derive(Debug)]
pub(super) struct Turns<Q> {
    /// The queues that have requests.
    busy: BTreeMap<u64, Busy<Q>>,
    /// Contains `(used_share, id)` for each busy queue. The first one is next.
    order: BTreeSet<(u64, u64)>,
    /// The used shares of queues that have become empty lately. Without them, a client that sends one large request at
    /// a time would never pay for it.
    idle: BTreeMap<u64, u64>,
    /// The used share with which a new queue starts.
    level: u64,
    len: usize,
}

#[derive(Debug)]
struct Busy<Q> {
    queue: Q,
    len: usize,
    used_share: u64,
    weight: u32,
    /// Whether this queue was unknown when it came, and has had no admission since.
    is_newcomer: bool,
}

impl<Q> Default for Turns<Q> {
    fn default() -> Self {
        Self { busy: BTreeMap::new(), order: BTreeSet::new(), idle: BTreeMap::new(), level: 0, len: 0 }
    }
}

impl<Q: Default> Turns<Q> {
    /// Returns the number of requests in all queues.
    pub(super) fn len(&self) -> usize {
        self.len
    }

    /// Returns the number of queues that have requests.
    pub(super) fn queue_count(&self) -> usize {
        self.busy.len()
    }

    pub(super) fn get(&self, id: u64) -> Option<&Q> {
        self.busy.get(&id).map(|busy| &busy.queue)
    }

    /// Returns the id of the queue whose turn it is.
    pub(super) fn next_id(&self) -> Option<u64> {
        self.order.first().map(|(_, id)| *id)
    }

    /// Returns a queue to which the caller must add one request.
    pub(super) fn push_to(&mut self, id: u64, weight: u32) -> &mut Q {
        let busy = self.busy.entry(id).or_insert_with(|| {
            let earlier_share = self.idle.remove(&id);
            let used_share = self.level.max(earlier_share.unwrap_or(0));
            self.order.insert((used_share, id));
            Busy { queue: Q::default(), len: 0, used_share, weight, is_newcomer: earlier_share.is_none() }
        });
        busy.weight = weight;
        busy.len += 1;
        self.len += 1;
        &mut busy.queue
    }

    /// Charges a queue for a request that is admitted in its turn. Call this before [`Self::pop_from`].
    pub(super) fn charge(&mut self, id: u64, cost: u64) {
        let queue_count = self.busy.len() as u64;
        let busy = self.busy.get_mut(&id).expect("only a queue with requests has a turn");
        let share = cost * u64::from(DEFAULT_WEIGHT) / u64::from(busy.weight.max(1));
        self.level = self.level.max(busy.used_share);
        // A client may open a new connection for each request. If all new queues started at the same level, they would
        // always go before the queues that have already had a turn, and starve them. So the first turn of a new queue
        // raises the level at which the next one starts.
        if std::mem::take(&mut busy.is_newcomer) {
            self.level += share / (queue_count + 1);
        }
        self.order.remove(&(busy.used_share, id));
        busy.used_share += share;
        self.order.insert((busy.used_share, id));
    }

    /// Lets `pop` remove one request from a queue that has requests.
    pub(super) fn pop_from<R>(&mut self, id: u64, pop: impl FnOnce(&mut Q) -> R) -> R {
        let busy = self.busy.get_mut(&id).expect("the queue has requests");
        let request = pop(&mut busy.queue);
        busy.len -= 1;
        self.len -= 1;
        if busy.len == 0 {
            self.make_idle(id);
        }
        request
    }

    /// Lets `remove` remove requests from each queue. It must return the number of requests that are left there.
    pub(super) fn remove_from_all(&mut self, mut remove: impl FnMut(&mut Q) -> usize) {
        let mut empty_queues = Vec::new();
        self.len = 0;
        for (id, busy) in &mut self.busy {
            busy.len = remove(&mut busy.queue);
            self.len += busy.len;
            if busy.len == 0 {
                empty_queues.push(*id);
            }
        }
        for id in empty_queues {
            self.make_idle(id);
        }
    }

    fn make_idle(&mut self, id: u64) {
        let busy = self.busy.remove(&id).expect("the queue was busy");
        self.order.remove(&(busy.used_share, id));
        if self.idle.len() >= IDLE_QUEUES_MAX + 2 * self.busy.len() {
            self.idle.clear();
        }
        self.idle.insert(id, busy.used_share);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Admits the next request, and returns the id of its queue.
    fn admit(turns: &mut Turns<()>, cost_of: impl Fn(u64) -> u64) -> u64 {
        let id = turns.next_id().unwrap();
        turns.charge(id, cost_of(id));
        turns.pop_from(id, |()| ());
        id
    }

    #[test]
    fn a_queue_with_one_large_request_at_a_time_pays_for_each() {
        let mut turns = Turns::default();
        turns.push_to(1, DEFAULT_WEIGHT);
        turns.push_to(2, DEFAULT_WEIGHT);
        let mut large_admissions = 0;
        for _ in 0..1_010 {
            let id = admit(&mut turns, |id| if id == 1 { 100 } else { 1 });
            turns.push_to(id, DEFAULT_WEIGHT);
            large_admissions += usize::from(id == 1);
        }
        assert!((10..=11).contains(&large_admissions), "{large_admissions}");
    }

    #[test]
    fn a_new_queue_for_each_request_starves_no_old_queue_and_is_forgotten() {
        let mut turns = Turns::default();
        let mut new_ids = 0..;
        for id in new_ids.by_ref().take(10) {
            turns.push_to(id, DEFAULT_WEIGHT);
        }
        let mut old_admissions = 0;
        for _ in 0..10_000 {
            let is_old = admit(&mut turns, |_| 1_000) == 0;
            turns.push_to(if is_old { 0 } else { new_ids.next().unwrap() }, DEFAULT_WEIGHT);
            old_admissions += usize::from(is_old);
        }
        assert!((700..1_300).contains(&old_admissions), "{old_admissions}");
        assert!(turns.idle.len() < 100, "{}", turns.idle.len());
    }
}
