//! Finds the quiet clients: those that use at most half of their fair share. Load shedding spares them, because they do
//! not cause the overload, and gates let them go first. Shares are measured in cost, as at the gates, so a write of a
//! megabyte counts like 250 small ones.

use std::collections::BTreeMap;

use actd_kit::actor::{Source, gate::REQUEST_COST};

/// Counts the cost of recent calls in a tree. The root has all calls, and its parts are the owners. The parts of an
/// owner are its prefixes, and the parts of a prefix are its connections.
#[derive(Debug, Default)]
pub(super) struct Shares {
    cost: u64,
    weight: u64,
    parts: BTreeMap<u64, Shares>,
    /// The sum of the weights of `parts`.
    parts_weight: u64,
}

impl Shares {
    /// Counts a call, and returns whether its owner, its prefix or its connection is quiet: it has used at most half of
    /// its fair share. `capacity` is the cost of the calls that the member has answered in about the same time.
    pub(super) fn count(&mut self, source: Source, cost: u64, capacity: u64) -> bool {
        let levels = [(source.owner, u64::from(source.weight)), (source.prefix, 1), (source.connection, 1)];
        let mut is_quiet = false;
        let mut whole = self;
        whole.cost += cost;
        for (id, weight) in levels {
            let part = whole.parts.entry(id).or_default();
            // Update the part's weight at each call: a new part starts with 0, and an operator can change an owner's
            // weight.
            debug_assert!(part.weight <= whole.parts_weight, "the sum of the weights includes each part");
            whole.parts_weight -= part.weight;
            whole.parts_weight += weight;
            part.weight = weight;
            part.cost += cost;

            // Compute fair shares from the calls that the member can answer. In an overload, a share of all arriving
            // calls could alone exceed that capacity. But use at least a quarter of the arriving calls, so that the
            // quietest clients are still spared while the member answers nothing.
            let shared_cost = capacity.clamp(whole.cost / 4, whole.cost);
            let fair_share = shared_cost * weight / whole.parts_weight.max(1);
            if 2 * part.cost <= fair_share {
                is_quiet = true;
            }
            whole = part;
        }
        is_quiet
    }

    /// Halves all counts `times` times, and forgets the parts that have less than one call left.
    pub(super) fn halve(&mut self, times: u32) {
        self.cost = self.cost.unbounded_shr(times);
        for part in self.parts.values_mut() {
            part.halve(times);
        }
        self.parts.retain(|_, part| part.cost >= REQUEST_COST);
        self.parts_weight = self.parts.values().map(|part| part.weight).sum();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn source(owner: u64, prefix: u64, connection: u64) -> Source {
        Source { owner, weight: 1, prefix, connection, steps_left: 0 }
    }

    /// Returns whether each source is quiet, after they have sent so many calls in each of 100 steps.
    fn are_quiet<const N: usize>(capacity: u64, sources: [(Source, usize); N]) -> [bool; N] {
        let (mut shares, mut are_quiet) = (Shares::default(), [false; N]);
        for _ in 0..100 {
            for ((source, calls), is_quiet) in sources.iter().zip(&mut are_quiet) {
                (0..*calls).for_each(|_| *is_quiet = shares.count(*source, REQUEST_COST, capacity * REQUEST_COST));
            }
        }
        are_quiet
    }

    #[test]
    fn a_quiet_owner_prefix_or_connection_is_found_beside_a_flood() {
        let flood = (source(1, 1, 1), 20);
        for quiet in [source(2, 1, 2), source(1, 2, 1), source(1, 1, 2)] {
            assert_eq!(are_quiet(1_000, [flood, (quiet, 1)]), [false, true], "{quiet:?}");
        }
        assert_eq!(are_quiet(1_000, [flood]), [false]);
        assert_eq!(are_quiet(0, [flood, (source(2, 1, 2), 1)]), [false, true]);
        assert_eq!(are_quiet(1_000, [flood, (source(2, 1, 2), 15)]), [false, false]);
    }

    #[test]
    fn many_small_calls_are_quiet_beside_a_few_large_ones() {
        let (mut shares, large, small) = (Shares::default(), source(1, 1, 1), source(1, 2, 1));
        let capacity = 6 << 20;
        shares.count(large, 1 << 20, capacity);
        for _ in 0..9 {
            assert!(!shares.count(large, 1 << 20, capacity));
            assert!((0..20).all(|_| shares.count(small, REQUEST_COST, capacity)));
        }
    }

    #[test]
    fn a_client_that_alone_is_too_much_is_not_quiet_beside_a_larger_flood() {
        assert_eq!(are_quiet(500, [(source(1, 1, 1), 100), (source(2, 1, 2), 20)]), [false, false]);
    }
}
