//! One fault that passes, in a healthy cluster without an operator. The seeds sweep its length, because the worst fault
//! is the one that ends while the reaction to it is under way.

use std::time::Duration;

use actd_client::pb::etcdserverpb::LeaseGrantRequest;
use actd_server::node::Caller;
use rand::seq::IndexedRandom;

use crate::{
    log::note,
    network::{Link, network},
    operator::list_members,
    system_calls::now,
    world::{World, ms, secs},
};

/// The seeds from here on belong to this file.
pub const FIRST_SEED: u64 = 1_000_000_000;
/// So many seeds have each kind of fault with each length, at a leader and at a follower, in both sizes of a cluster.
pub const SEED_COUNT: u64 = (LENGTHS_MS.len() * FAULTS.len() * 4) as u64;
pub const LEASE_BESIDE_RESETS: u64 = FIRST_SEED - 1;
pub const LEASE_BESIDE_PAUSES: u64 = FIRST_SEED - 2;

/// The steps are small where timeouts expire.
const LENGTHS_MS: [u64; 31] = [
    10, 20, 35, 50, 75, 100, 125, 150, 200, 250, 300, 320, 340, 360, 380, 400, 420, 450, 500, 600, 800, 1000, 1100,
    1200, 1400, 1600, 1800, 2000, 2200, 2500, 3000,
];

#[derive(Clone, Copy, Debug, PartialEq)]
enum Fault {
    Pause,
    /// A proxy before the peer port restarts: the connections to the port close, and it refuses new ones.
    ProxyRestart,
    /// A firewall answers packets to the peer port with resets. The member behind it notices nothing.
    Firewall,
    /// As `ProxyRestart`, but in both directions. The others cannot tell this from a crash.
    Refusals,
    /// As `Refusals`, and again after each pause of the same length.
    Flapping,
    InboundLoss,
    OutboundLoss,
    Partition,
    /// A partition at whose end the connections are reset, as by a router that has restarted.
    PartitionAndReset,
}

const FAULTS: [Fault; 9] = {
    use Fault::*;
    [Pause, ProxyRestart, Firewall, Refusals, Flapping, InboundLoss, OutboundLoss, Partition, PartitionAndReset]
};

impl World {
    /// Checks that each write succeeds, at most 300 ms and six round trips after the fault.
    pub fn run_short_fault(&mut self, seed: u64) {
        let number = (seed - FIRST_SEED) as usize;
        let (fault, length) = (FAULTS[number % FAULTS.len()], ms(LENGTHS_MS[number % LENGTHS_MS.len()]));
        let round = number / (FAULTS.len() * LENGTHS_MS.len());
        let (is_at_leader, size) = (round.is_multiple_of(2), if round % 4 < 2 { 3 } else { 5 });
        let round_trip = ms(*[0, 10, 30].choose(&mut self.rng).unwrap());
        if matches!(fault, Fault::ProxyRestart | Fault::Firewall | Fault::Refusals) && self.chance(30) {
            self.flags.insert("election-timeout", "5000".to_owned());
        }
        self.start_healthy(size, round_trip);
        (self.tick, self.ticks_per_write) = (ms(5), 4);
        self.run_between(200, 300);

        let (leader, term) = self.leader_and_term();
        let machine = if is_at_leader { leader } else { (leader + 1) % size };
        let case =
            format!("{fault:?} of {length:?} at m{machine} of {size}, leader m{leader}, round trip {round_trip:?}");
        self.begun_writes.clear();
        for _ in 0..if fault == Fault::Flapping { 2 } else { 0 } {
            self.run_with_fault(fault, machine, length);
            self.run_for(length);
        }
        self.run_with_fault(fault, machine, length);
        let (end, allowance) = (now(), ms(300) + 6 * round_trip);
        self.run_for(secs(2));
        let writes = std::mem::take(&mut self.begun_writes);
        self.run_for(allowance);

        for (write, machine, began_at) in writes {
            let done_at = self.history.writes.get(&write).and_then(|write| write.acknowledged_at);
            assert!(
                done_at.is_some_and(|at| at <= began_at.max(end) + allowance),
                "{case}, until {end:?}: a write at m{machine} began at {began_at:?}, and succeeded at {done_at:?}"
            );
        }
        let is_harmless = fault == Fault::ProxyRestart || fault == Fault::Firewall && length <= ms(200);
        assert!(is_at_leader && !is_harmless || self.leader_and_term().1 == term, "{case}: a needless election");
    }

    /// Checks that faults at the leader, which etcd sits out, do not keep a lease alive. Each election restarts its
    /// time.
    pub fn run_lease_beside_faults(&mut self, seed: u64) {
        let (fault, length, interval, ttl, time_max) = match seed {
            LEASE_BESIDE_RESETS => (Fault::Firewall, ms(200), secs(8), 10, secs(11)),
            _ => (Fault::Pause, ms(600), secs(300), 3600, secs(7200)),
        };
        self.start_healthy(3, Duration::ZERO);
        self.ticks_per_write = if fault == Fault::Pause { u32::MAX } else { 1 };
        let request = LeaseGrantRequest { id: 1, ttl };
        let grant = self.call(0, secs(1), async move |node| node.leases.lease_grant(&Caller::MEMBER, request).await);
        grant.unwrap().unwrap();
        let granted_at = now();
        let has_ended = |world: &Self| !world.newest_member().unwrap().local.view().load().leases.contains(1);
        while !has_ended(self) && now() <= granted_at + time_max {
            let leader = self.leader_and_term().0;
            if fault == Fault::Pause {
                // It may extend the lease by this time.
                self.machines[leader].disturbed_until = now() + length;
            }
            self.run_with_fault(fault, leader, length);
            self.run_until(interval, has_ended);
        }
        let lifetime = now() - granted_at;
        println!("a lease of {ttl} s has lived for {lifetime:?}");
        assert!(lifetime <= time_max, "a lease of {ttl} s is alive after {lifetime:?}");
    }

    /// Also waits until the members have measured their delays.
    pub fn start_healthy(&mut self, size: usize, round_trip: Duration) {
        self.flags.insert("initial-cluster", list_members(0..size));
        self.history.allowed_clusters = 1;
        for number in 0..size {
            let machine = self.add_machine(0, number);
            self.start(machine);
            // The members then tick at different times.
            (self.tick, self.ticks_per_write) = (ms(5), 50);
            self.run_between(0, 100);
        }
        self.tick = ms(20);
        assert!(self.run_until(secs(40), World::is_healthy), "the cluster does not start");
        self.run_for(secs(3));
        network().delay = round_trip / 2;
    }

    pub fn leader_and_term(&self) -> (usize, u64) {
        let states = self
            .machines
            .iter()
            .enumerate()
            .filter_map(|(number, machine)| Some((number, machine.node()?.local.raft_status().read())));
        let leaders = states.filter(|(_, state)| state.is_leader);
        leaders.map(|(machine, state)| (machine, state.term)).max_by_key(|(_, term)| *term).expect("a leader")
    }

    fn run_with_fault(&mut self, fault: Fault, machine: usize, length: Duration) {
        note(format!("FAULT at m{machine} for {length:?}: {fault:?}"));
        for other in (0..self.machines.len()).filter(|other| *other != machine) {
            let (inbound, outbound) = ((other, machine), (machine, other));
            match fault {
                Fault::Pause => self.machines[machine].frozen_until = now() + length,
                Fault::ProxyRestart => network().refuse(inbound, true),
                Fault::Firewall => network().refuse(inbound, false),
                Fault::Refusals | Fault::Flapping => {
                    network().refuse(inbound, true);
                    network().refuse(outbound, true);
                }
                Fault::InboundLoss => _ = network().links.insert(inbound, Link::Cut),
                Fault::OutboundLoss => _ = network().links.insert(outbound, Link::Cut),
                Fault::Partition | Fault::PartitionAndReset => self.set_links(machine, Some(Link::Cut)),
            }
        }
        self.run_for(length);
        self.set_links(machine, None);
        if fault == Fault::PartitionAndReset {
            self.run_with_fault(Fault::Refusals, machine, Duration::ZERO);
        }
        network().refused.clear();
        note("the fault has ended".to_owned());
    }
}
