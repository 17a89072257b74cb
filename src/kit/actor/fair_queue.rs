//! The queue of a [`super::Gate`]: decides whose request is admitted next.
//!
//! Each request has an owner, a prefix and a connection. The owners take [turns](super::fair_turns) by the cost of
//! their requests, so they get equal shares of the work, or shares in proportion to their weights. The prefixes of an
//! owner divide its share in the same way, and so do the connections of a prefix. Requests with the same prefix and
//! connection keep their order. Prefixes matter for Kubernetes, all of whose requests have one owner: its lease
//! renewals must not wait behind its large ConfigMaps. The member's own requests get up to every second admission, so
//! that it can, for example, revoke leases.
//!
//! Work that enters a gate again for each of its steps says how many are left ([`Source::steps_left`]). Within a
//! prefix, the work with the fewest steps then goes first. So what has begun is finished before equal work begins, and
//! short work passes long work. Otherwise all would advance together, and time out together. Among equal work, a
//! connection with few requests goes first. Every eighth admission is a plain turn of the connections, so that long
//! work never starves.

use std::collections::{BTreeSet, VecDeque};

use super::fair_turns::{DEFAULT_WEIGHT, Turns};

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
    /// The member itself.
    pub const MEMBER: Self = Self { owner: 0, weight: DEFAULT_WEIGHT, prefix: 0, connection: 0, steps_left: 0 };

    /// Returns the source of a request that must not wait behind those of greedy clients, such as the renewal of a
    /// lease. Each owner has a second queue for them, with ten times the usual weight. An owner that abuses this queue
    /// gets no more than that share, and fills no queue of others.
    pub fn ahead_of_clients(self) -> Self {
        Self { owner: self.owner | 1 << 63, weight: 10 * DEFAULT_WEIGHT, ..self }
    }

    fn is_client(self) -> bool {
        self.owner != 0
    }
}

#[derive(Debug)]
pub(crate) struct FairQueue<T> {
    /// Requests of the member itself.
    own: VecDeque<T>,
    /// Whether a request of the member itself comes before those of clients. True after a client was admitted.
    is_own_next: bool,
    owners: Turns<Owner<T>>,
}

/// The requests of an owner, by their prefixes.
type Owner<T> = Turns<Prefix<T>>;

#[derive(Debug)]
struct Prefix<T> {
    connections: Turns<VecDeque<Waiting<T>>>,
    /// The requests that have steps.
    shortest_first: BTreeSet<Place>,
    arrivals: u64,
    admissions: u64,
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

impl<T> Default for FairQueue<T> {
    fn default() -> Self {
        Self { own: VecDeque::new(), is_own_next: false, owners: Turns::default() }
    }
}

impl<T> FairQueue<T> {
    fn len(&self) -> usize {
        self.own.len() + self.owners.len()
    }

    /// Returns whether this owner must not add another request to a queue that has room for `max`. A full queue still
    /// accepts requests of owners and prefixes that use less than an equal share of it.
    pub(crate) fn is_full_for(&self, source: Source, max: usize) -> bool {
        if !source.is_client() || self.len() < max {
            return false;
        }
        let Some(owner) = self.owners.get(source.owner) else { return self.owners.queue_count() >= max };
        let share = max / self.owners.queue_count();
        let of_prefix = owner.get(source.prefix).map_or(0, |prefix| prefix.connections.len());
        let prefix_count = owner.queue_count() + usize::from(of_prefix == 0);
        let has_prefix_filled_share = of_prefix >= share / prefix_count;
        // An owner can invent any number of prefixes, so limit it to twice its share in total.
        owner.len() >= share && (has_prefix_filled_share || owner.len() >= share.saturating_mul(2))
    }

    /// Adds a request. `cost` is any measure of its work, the same for all requests.
    pub(crate) fn push(&mut self, source: Source, cost: u64, request: T) {
        if !source.is_client() {
            return self.own.push_back(request);
        }
        let owner = self.owners.push_to(source.owner, source.weight);
        owner.push_to(source.prefix, DEFAULT_WEIGHT).push(source, cost, request);
    }

    /// Returns the request that is admitted next.
    pub(crate) fn next(&self) -> Option<&T> {
        if self.is_own_turn() {
            return self.own.front();
        }
        self.next_of_clients().map(|waiting| &waiting.request)
    }

    /// Removes the request that [`Self::next`] returns. If the request is not admitted, for example because its caller
    /// was cancelled, nobody is charged for it.
    pub(crate) fn pop(&mut self, is_admitted: bool) -> Option<T> {
        if self.is_own_turn() {
            self.is_own_next &= !is_admitted;
            return self.own.pop_front();
        }
        let cost = self.next_of_clients()?.cost;
        let owner_id = self.owners.next_id()?;
        if is_admitted {
            self.is_own_next = true;
            self.owners.charge(owner_id, cost);
        }
        self.owners.pop_from(owner_id, |owner| {
            let prefix_id = owner.next_id()?;
            if is_admitted {
                owner.charge(prefix_id, cost);
            }
            owner.pop_from(prefix_id, |prefix| prefix.pop(is_admitted, cost))
        })
    }

    /// Removes all requests for which `is_cancelled` returns true. Returns their number.
    pub(crate) fn remove_cancelled(&mut self, is_cancelled: impl Fn(&T) -> bool) -> usize {
        let before = self.len();
        self.own.retain(|request| !is_cancelled(request));
        self.owners.remove_from_all(|owner| {
            owner.remove_from_all(|prefix| {
                prefix.remove_cancelled(&is_cancelled);
                prefix.connections.len()
            });
            owner.len()
        });
        before - self.len()
    }

    fn is_own_turn(&self) -> bool {
        !self.own.is_empty() && (self.is_own_next || self.owners.len() == 0)
    }

    fn next_of_clients(&self) -> Option<&Waiting<T>> {
        let owner = self.owners.get(self.owners.next_id()?)?;
        owner.get(owner.next_id()?)?.next()
    }
}

impl<T> Default for Prefix<T> {
    fn default() -> Self {
        Self { connections: Turns::default(), shortest_first: BTreeSet::new(), arrivals: 0, admissions: 0 }
    }
}

impl<T> Prefix<T> {
    fn push(&mut self, source: Source, cost: u64, request: T) {
        let Source { steps_left, connection, .. } = source;
        let requests = self.connections.push_to(connection, DEFAULT_WEIGHT);
        let place = Place { steps_left, earlier_requests: requests.len(), arrival: self.arrivals, connection };
        requests.push_back(Waiting { place, cost, request });
        if steps_left > 0 {
            self.shortest_first.insert(place);
        }
        self.arrivals += 1;
    }

    /// Returns the connection and the position of the shortest work, unless a plain turn is next.
    fn shortest(&self) -> Option<(u64, usize)> {
        let is_plain_turn = (self.admissions + 1).is_multiple_of(PLAIN_TURN_INTERVAL);
        let place = self.shortest_first.first().filter(|_| !is_plain_turn)?;
        let requests = self.connections.get(place.connection)?;
        Some((place.connection, requests.partition_point(|waiting| waiting.place.arrival < place.arrival)))
    }

    fn next(&self) -> Option<&Waiting<T>> {
        match self.shortest() {
            Some((connection, position)) => self.connections.get(connection)?.get(position),
            None => self.connections.get(self.connections.next_id()?)?.front(),
        }
    }

    /// Removes the request that [`Self::next`] returns. `cost` is the cost of this request.
    fn pop(&mut self, is_admitted: bool, cost: u64) -> Option<T> {
        let waiting = match self.shortest() {
            Some((connection, position)) => self.connections.pop_from(connection, |requests| requests.remove(position)),
            None => {
                let connection = self.connections.next_id()?;
                if is_admitted {
                    self.connections.charge(connection, cost);
                }
                self.connections.pop_from(connection, VecDeque::pop_front)
            }
        }?;
        self.shortest_first.remove(&waiting.place);
        self.admissions += u64::from(is_admitted);
        Some(waiting.request)
    }

    fn remove_cancelled(&mut self, is_cancelled: impl Fn(&T) -> bool) {
        self.connections.remove_from_all(|requests| {
            requests.retain(|waiting| {
                let must_go = is_cancelled(&waiting.request);
                if must_go {
                    self.shortest_first.remove(&waiting.place);
                }
                !must_go
            });
            requests.len()
        });
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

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
    fn small_requests_pass_the_large_ones_of_another_prefix_or_connection() {
        for small in [Source { prefix: 1, ..source(1, 0) }, source(1, 1)] {
            let mut queue = FairQueue::default();
            (0..3).for_each(|_| queue.push(source(1, 0), 10, 'L'));
            (0..20).for_each(|_| queue.push(small, 1, 's'));
            assert_eq!(admit_all(&mut queue).iter().collect::<String>(), "LssssssssssLssssssssssL", "{small:?}");
        }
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
    }
}
