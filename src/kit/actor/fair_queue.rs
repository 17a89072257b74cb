//! The queue of a [`super::Gate`]: decides whose request is admitted next.
//!
//! Each request has an owner. Owners get equal shares of the work, or shares in proportion to their weights, however
//! many requests they send: the owner that has used the smallest share is next. An owner that had no requests for a
//! while does not save up its share. Within an owner, the prefixes take turns, and so do the connections of each
//! prefix. Requests with the same prefix and connection keep their order. Prefixes matter for Kubernetes, all of whose
//! requests have one owner. The member's own requests get up to every second admission, so that it can, for example,
//! revoke leases.
//!
//! Work that enters a gate again for each of its steps says how many are left ([`Source::steps_left`]). Within a
//! prefix, the work with the fewest steps then goes first. So what has begun is finished before equal work begins, and
//! short work passes long work. Otherwise all would advance together, and time out together. Among equal work, a
//! connection with few requests goes first. Every eighth admission is a plain turn of the connections, so that long
//! work never starves.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    ops::Bound,
};

/// The weight of an owner without a configured one.
pub(crate) const DEFAULT_WEIGHT: u32 = 100;

/// One of so many admissions does not go to the shortest work.
const PLAIN_TURN_INTERVAL: u64 = 8;

/// From whom a request comes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Source {
    /// Id of the owner. 0 stands for the member itself.
    pub owner: u64,
    /// Higher weights give a larger share of the work.
    pub weight: u32,
    /// Id of the prefix of the request's key. 0 if no prefix of the key has its own share.
    pub prefix: u64,
    /// Id of the client's connection.
    pub connection: u64,
    /// The number of admissions that the work still needs, including this one. 0 for a single request.
    pub steps_left: u32,
}

impl Source {
    fn is_client(self) -> bool {
        self.owner != 0
    }
}

impl Source {
    /// The member itself.
    pub const MEMBER: Self = Self { owner: 0, weight: DEFAULT_WEIGHT, prefix: 0, connection: 0, steps_left: 0 };

    /// Returns the source of a request that must not wait behind those of greedy clients, such as the renewal of a
    /// lease. Each owner has a second queue for them, with ten times the usual weight. An owner that abuses this queue
    /// gets no more than that share, and fills no queue of others.
    pub fn ahead_of_clients(self) -> Self {
        Self { owner: self.owner | 1 << 63, weight: 10 * DEFAULT_WEIGHT, ..self }
    }
}

#[derive(Debug)]
pub(crate) struct FairQueue<T> {
    /// Requests of the member itself.
    own: VecDeque<T>,
    /// Whether a request of the member itself comes before those of clients. True after a client was admitted.
    is_own_next: bool,
    /// All owners with waiting requests, and some whose requests were all admitted.
    owners: BTreeMap<u64, Owner<T>>,
    /// Contains `(used_share, id)` for each owner with waiting requests. The first one is next.
    order: BTreeSet<(u64, u64)>,
    /// The share that the last admitted owner had used. Owners that return start with this value.
    used_share: u64,
    len: usize,
}

#[derive(Debug)]
struct Owner<T> {
    /// The cost of all admitted requests, divided by the owner's weight.
    used_share: u64,
    weight: u32,
    by_prefix: RoundRobin<Prefix<T>>,
    len: usize,
}

#[derive(Debug)]
struct Prefix<T> {
    by_connection: RoundRobin<VecDeque<Waiting<T>>>,
    /// The requests that have steps.
    shortest_first: BTreeSet<Place>,
    arrivals: u64,
    admissions: u64,
    len: usize,
}

/// Sorts the requests of a prefix.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Place {
    steps_left: u32,
    /// The number of requests of its connection that were waiting when it came.
    earlier_requests: usize,
    arrival: u64,
    connection: u64,
}

#[derive(Debug)]
struct Waiting<T> {
    place: Place,
    cost: u64,
    request: T,
}

/// Queues that take turns. None of them is empty.
#[derive(Debug)]
struct RoundRobin<Q> {
    queues: BTreeMap<u64, Q>,
    /// The queue whose request was admitted last. The one with the next greater id follows.
    last: u64,
}

impl<Q> RoundRobin<Q> {
    fn new() -> Self {
        Self { queues: BTreeMap::new(), last: 0 }
    }

    fn next(&self) -> Option<(u64, &Q)> {
        let mut later = self.queues.range((Bound::Excluded(self.last), Bound::Unbounded));
        later.next().or_else(|| self.queues.first_key_value()).map(|(id, queue)| (*id, queue))
    }

    /// Takes a request from the next queue. `take` also returns whether the queue is empty now.
    fn pop<R>(&mut self, is_admitted: bool, take: impl FnOnce(&mut Q) -> Option<(R, bool)>) -> Option<R> {
        let (id, _) = self.next()?;
        let (request, is_empty) = take(self.queues.get_mut(&id)?)?;
        if is_empty {
            self.queues.remove(&id);
        }
        if is_admitted {
            self.last = id;
        }
        Some(request)
    }
}

impl<T> Prefix<T> {
    fn new() -> Self {
        Self { by_connection: RoundRobin::new(), shortest_first: BTreeSet::new(), arrivals: 0, admissions: 0, len: 0 }
    }

    fn push(&mut self, source: Source, cost: u64, request: T) {
        let Source { steps_left, connection, .. } = source;
        let requests = self.by_connection.queues.entry(connection).or_default();
        let place = Place { steps_left, earlier_requests: requests.len(), arrival: self.arrivals, connection };
        requests.push_back(Waiting { place, cost, request });
        if steps_left > 0 {
            self.shortest_first.insert(place);
        }
        self.arrivals += 1;
        self.len += 1;
    }

    /// Returns the connection and the position of the shortest work, unless a plain turn is next.
    fn shortest(&self) -> Option<(u64, usize)> {
        let is_plain_turn = (self.admissions + 1).is_multiple_of(PLAIN_TURN_INTERVAL);
        let place = self.shortest_first.first().filter(|_| !is_plain_turn)?;
        let requests = self.by_connection.queues.get(&place.connection)?;
        Some((place.connection, requests.partition_point(|waiting| waiting.place.arrival < place.arrival)))
    }

    fn next(&self) -> Option<&Waiting<T>> {
        match self.shortest() {
            Some((connection, position)) => self.by_connection.queues.get(&connection)?.get(position),
            None => self.by_connection.next()?.1.front(),
        }
    }

    fn pop(&mut self, is_admitted: bool) -> Option<Waiting<T>> {
        let waiting = match self.shortest() {
            Some((connection, position)) => {
                let requests = self.by_connection.queues.get_mut(&connection)?;
                let waiting = requests.remove(position)?;
                if requests.is_empty() {
                    self.by_connection.queues.remove(&connection);
                }
                waiting
            }
            None => self.by_connection.pop(is_admitted, |queue| Some((queue.pop_front()?, queue.is_empty())))?,
        };
        self.shortest_first.remove(&waiting.place);
        self.admissions += u64::from(is_admitted);
        self.len -= 1;
        Some(waiting)
    }

    fn remove_cancelled(&mut self, is_cancelled: impl Fn(&T) -> bool) {
        self.by_connection.queues.retain(|_, requests| {
            requests.retain(|waiting| {
                let must_go = is_cancelled(&waiting.request);
                if must_go {
                    self.shortest_first.remove(&waiting.place);
                }
                !must_go
            });
            !requests.is_empty()
        });
        self.len = self.by_connection.queues.values().map(VecDeque::len).sum();
    }
}

impl<T> Default for FairQueue<T> {
    fn default() -> Self {
        Self {
            own: VecDeque::new(),
            is_own_next: false,
            owners: BTreeMap::new(),
            order: BTreeSet::new(),
            used_share: 0,
            len: 0,
        }
    }
}

impl<T> Owner<T> {
    /// Returns whether the owner has `share` waiting requests, and `prefix` has at least an equal part of them.
    fn has_filled(&self, share: usize, prefix: u64) -> bool {
        let waiting = self.by_prefix.queues.get(&prefix).map_or(0, |prefix| prefix.len);
        let prefixes = self.by_prefix.queues.len() + usize::from(waiting == 0);
        // An owner can invent any number of prefixes, so limit it to twice its share in total.
        self.len >= share && (waiting >= share / prefixes || self.len >= share.saturating_mul(2))
    }

    fn use_share(&mut self, cost: u64) {
        self.used_share += cost * u64::from(DEFAULT_WEIGHT) / u64::from(self.weight.max(1));
    }
}

impl<T> FairQueue<T> {
    #[cfg(test)]
    fn len(&self) -> usize {
        self.len
    }

    /// Returns whether this owner must not add another request to a queue that has room for `max`. A full queue still
    /// accepts requests of owners and prefixes that use less than an equal share of it.
    pub(crate) fn is_full_for(&self, source: Source, max: usize) -> bool {
        let owner = self.owners.get(&source.owner).filter(|owner| owner.len > 0);
        let share = max / (self.order.len() + usize::from(owner.is_none()));
        let has_filled_share = || owner.map_or(share == 0, |owner| owner.has_filled(share, source.prefix));
        source.is_client() && self.len >= max && has_filled_share()
    }

    /// Adds a request. `cost` is any measure of its work, the same for all requests.
    pub(crate) fn push(&mut self, source: Source, cost: u64, request: T) {
        self.len += 1;
        if !source.is_client() {
            return self.own.push_back(request);
        }
        let start = self.used_share;
        let owner = self.owners.entry(source.owner).or_insert_with(|| Owner {
            used_share: start,
            weight: source.weight,
            by_prefix: RoundRobin::new(),
            len: 0,
        });
        owner.weight = source.weight;
        if owner.len == 0 {
            owner.used_share = owner.used_share.max(start);
            self.order.insert((owner.used_share, source.owner));
        }
        owner.len += 1;
        owner.by_prefix.queues.entry(source.prefix).or_insert_with(Prefix::new).push(source, cost, request);
    }

    fn is_own_turn(&self) -> bool {
        !self.own.is_empty() && (self.is_own_next || self.order.is_empty())
    }

    /// Returns the request that is admitted next.
    pub(crate) fn next(&self) -> Option<&T> {
        if self.is_own_turn() {
            return self.own.front();
        }
        let (_, owner_id) = self.order.first()?;
        let (_, prefix) = self.owners.get(owner_id)?.by_prefix.next()?;
        prefix.next().map(|waiting| &waiting.request)
    }

    /// Removes the request that [`Self::next`] returns. If the request is not admitted, for example because its caller
    /// was cancelled, its owner keeps its turn.
    pub(crate) fn pop(&mut self, is_admitted: bool) -> Option<T> {
        if self.is_own_turn() {
            self.is_own_next &= !is_admitted;
            self.len -= 1;
            return self.own.pop_front();
        }
        let (used_share, id) = *self.order.first()?;
        let owner = self.owners.get_mut(&id)?;
        let Waiting { cost, request, .. } =
            owner.by_prefix.pop(is_admitted, |prefix| Some((prefix.pop(is_admitted)?, prefix.len == 0)))?;
        owner.len -= 1;
        self.len -= 1;
        self.order.pop_first();
        if is_admitted {
            self.is_own_next = true;
            self.used_share = used_share;
            owner.use_share(cost);
        }
        if owner.len > 0 {
            self.order.insert((owner.used_share, id));
        }
        self.forget_idle_owners();
        Some(request)
    }

    /// Removes all requests for which `is_cancelled` returns true. Returns their number.
    pub(crate) fn remove_cancelled(&mut self, is_cancelled: impl Fn(&T) -> bool) -> usize {
        let before = self.len;
        self.own.retain(|request| !is_cancelled(request));
        self.len = self.own.len();
        for (id, owner) in &mut self.owners {
            owner.by_prefix.queues.retain(|_, prefix| {
                prefix.remove_cancelled(&is_cancelled);
                prefix.len > 0
            });
            let len = owner.by_prefix.queues.values().map(|prefix| prefix.len).sum();
            if owner.len > 0 && len == 0 {
                self.order.remove(&(owner.used_share, *id));
            }
            owner.len = len;
            self.len += len;
        }
        before - self.len
    }

    /// Forgets how much owners without waiting requests have used, if there are many of them. Does so only now and
    /// then, because it visits all owners.
    fn forget_idle_owners(&mut self) {
        const IDLE_OWNERS_MAX: usize = 64;
        if self.owners.len() > 2 * self.order.len() + IDLE_OWNERS_MAX {
            self.owners.retain(|_, owner| owner.len > 0);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn source(owner: u64, connection: u64) -> Source {
        Source { owner, connection, ..Source::MEMBER }
    }

    fn admit_all<T>(queue: &mut FairQueue<T>) -> Vec<T> {
        std::iter::from_fn(|| queue.pop(true)).collect()
    }

    #[test]
    fn owners_take_turns_however_many_requests_they_have() {
        let mut queue = FairQueue::default();
        for n in 0..100 {
            // The first owner uses many connections, which must not help.
            queue.push(source(1, n), 1, 'a');
        }
        (0..3).for_each(|_| queue.push(source(2, 500), 1, 'b'));
        queue.push(source(3, 600), 1, 'c');
        assert_eq!(queue.len(), 104);
        assert_eq!(admit_all(&mut queue)[..9].iter().collect::<String>(), "abcababaa");
        assert_eq!((queue.len(), queue.next()), (0, None));
    }

    /// Admits one step at a time. Each work is a name, its owner and its steps. Returns the number of admissions until
    /// each has ended.
    fn run_steps(works: &[(char, u64, u32)]) -> BTreeMap<char, usize> {
        let mut queue = FairQueue::default();
        let mut ends = BTreeMap::new();
        let push = |queue: &mut FairQueue<_>, work @ (name, owner, steps_left): (char, u64, u32)| {
            queue.push(Source { steps_left, ..source(owner, name as u64) }, 1, work);
        };
        works.iter().for_each(|work| push(&mut queue, *work));
        for admissions in 1.. {
            match queue.pop(true) {
                None => break,
                Some((name, _, 1)) => _ = ends.insert(name, admissions),
                Some((name, owner, steps)) => push(&mut queue, (name, owner, steps - 1)),
            }
        }
        ends
    }

    #[test]
    fn work_that_has_begun_is_finished_first_but_owners_keep_their_shares() {
        let ends = run_steps(&Vec::from_iter(('a'..='z').map(|name| (name, 1, 5))));
        assert_eq!([ends[&'a'], ends[&'b'], ends[&'z']], [5, 10, 130]);
        let ends = run_steps(&[('l', 1, 1_000), ('s', 1, 5)]);
        assert_eq!(ends[&'s'], 5, "a long list stops no short one");
        let mut works = Vec::from_iter(('a'..='z').map(|name| (name, 1, 5)));
        works.push(('L', 2, 20));
        assert_eq!(run_steps(&works)[&'L'], 40);
    }

    #[test]
    fn neither_long_work_nor_another_connection_waits_for_a_flood() {
        let position_behind_flood = |connection, steps_left| {
            let mut queue = FairQueue::default();
            (0..100).for_each(|_| queue.push(Source { steps_left: 1, ..source(1, 1) }, 1, 'f'));
            queue.push(Source { steps_left: 1, ..source(1, 3) }, 1, 'c');
            queue.push(Source { steps_left, ..source(1, connection) }, 1, 'x');
            assert_eq!(queue.remove_cancelled(|name| *name == 'c'), 1);
            admit_all(&mut queue).iter().position(|name| *name == 'x')
        };
        assert_eq!(position_behind_flood(2, 1), Some(1));
        assert_eq!(position_behind_flood(2, 1_000), Some(15));
    }

    #[test]
    fn long_work_does_not_starve_behind_later_work_of_its_connection() {
        let mut queue = FairQueue::default();
        let with_steps = |steps_left| Source { steps_left, ..source(1, 0) };
        queue.push(with_steps(1_000), 1, 'l');
        (0..100).for_each(|_| queue.push(with_steps(1), 1, 's'));
        assert_eq!(admit_all(&mut queue).iter().position(|name| *name == 'l'), Some(7));
    }

    #[test]
    fn prefixes_share_the_turns_of_their_owner() {
        let mut queue = FairQueue::default();
        (0..100).for_each(|n| queue.push(Source { prefix: 1, ..source(1, n) }, 1, 'e'));
        (0..2).for_each(|_| queue.push(Source { prefix: u64::MAX, ..source(1, 0) }, 1, 'l'));
        (0..100).for_each(|_| queue.push(source(2, 0), 1, '-'));
        assert_eq!(admit_all(&mut queue)[..12].iter().collect::<String>(), "e-l-e-l-e-e-");
    }

    #[test]
    fn a_prefix_that_fills_the_queue_leaves_room_for_others_up_to_a_limit() {
        let mut queue = FairQueue::default();
        let mut fill = |prefix| {
            let (source, before) = (Source { prefix, ..source(1, 0) }, queue.len());
            while !queue.is_full_for(source, 100) {
                queue.push(source, 1, ());
            }
            queue.len() - before
        };
        assert_eq!([1, 2, 3, 4, 5].map(&mut fill), [100, 50, 33, 17, 0]);
    }

    #[test]
    fn expensive_requests_and_weights_count() {
        let mut queue = FairQueue::default();
        let heavy = Source { weight: 2 * DEFAULT_WEIGHT, ..source(3, 0) };
        for _ in 0..100 {
            queue.push(source(1, 0), 10, 'a');
            queue.push(source(2, 0), 30, 'b');
            queue.push(heavy, 10, 'c');
        }
        let admitted = &admit_all(&mut queue)[..100];
        let count = |name| admitted.iter().filter(|admitted| **admitted == name).count();
        assert!([(29..=31), (9..=11), (59..=61)].iter().zip(['a', 'b', 'c']).all(|(n, name)| n.contains(&count(name))));
    }

    #[test]
    fn an_idle_owner_saves_nothing_up_and_a_greedy_one_waits_after_a_pause() {
        let mut queue = FairQueue::default();
        (0..10).for_each(|_| queue.push(source(1, 0), 1, 'a'));
        queue.push(source(2, 0), 4, 'b');
        for expected in ['a', 'b', 'a', 'a'] {
            assert_eq!(queue.pop(true), Some(expected));
        }
        // `b` has already used as much as four requests of `a`. An owner that comes for the first time gets one turn
        // and not ten.
        queue.push(source(2, 0), 4, 'b');
        (0..10).for_each(|_| queue.push(source(3, 0), 1, 'c'));
        assert_eq!(admit_all(&mut queue)[..7].iter().collect::<String>(), "cacabca");
    }

    #[test]
    fn only_the_owner_that_fills_the_queue_is_refused() {
        let mut queue = FairQueue::default();
        while !queue.is_full_for(source(1, 0), 10) {
            queue.push(source(1, 0), 1, 'a');
        }
        assert_eq!(queue.len(), 10);
        for _ in 0..5 {
            assert!(!queue.is_full_for(source(2, 0), 10) && queue.is_full_for(source(1, 7), 10));
            queue.push(source(2, 0), 1, 'b');
        }
        assert!(queue.is_full_for(source(2, 0), 10) && !queue.is_full_for(source(3, 0), 10));
        assert!(!queue.is_full_for(Source::MEMBER, 10));
    }

    #[test]
    fn abuse_of_the_queue_for_renewals_neither_stops_nor_refuses_others() {
        let mut queue = FairQueue::default();
        while !queue.is_full_for(source(1, 0).ahead_of_clients(), 1_000) {
            queue.push(source(1, 0).ahead_of_clients(), 10, 'a');
        }
        assert!(!queue.is_full_for(source(2, 1).ahead_of_clients(), 1_000));
        for _ in 0..100 {
            queue.push(source(2, 1).ahead_of_clients(), 10, 'r');
            queue.push(source(3, 2), 10, 'c');
        }
        let admitted = &admit_all(&mut queue)[..105];
        let count = |name| admitted.iter().filter(|admitted| **admitted == name).count();
        assert_eq!(['a', 'r', 'c'].map(count), [50, 50, 5]);
    }

    #[test]
    fn cancelled_requests_leave_the_queue_and_use_no_turn() {
        let mut queue = FairQueue::default();
        for (owner, name) in [(1, 'a'), (1, 'b'), (2, 'c'), (3, 'd'), (0, 'm')] {
            queue.push(source(owner, 0), 1, name);
        }
        assert_eq!(queue.remove_cancelled(|name| ['c', 'm'].contains(name)), 2);
        assert_eq!(queue.pop(false), Some('a'));
        assert_eq!((queue.next(), queue.len()), (Some(&'b'), 2));
        assert_eq!(admit_all(&mut queue), ['b', 'd']);
        // Owners without requests are forgotten sooner or later.
        for owner in 1..1_000 {
            queue.push(source(owner, 0), 1, 'x');
            queue.pop(true);
        }
        assert!(queue.owners.len() < 100, "{}", queue.owners.len());
    }
}
