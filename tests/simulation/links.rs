//! One broken link in a healthy cluster, and faults that look like one.

use std::time::Duration;

use actd_client::pb::etcdserverpb::MoveLeaderRequest;
use actd_server::node::Caller;
use rand::{RngExt, seq::IndexedRandom};

use crate::{
    log::note,
    network::{Link, network},
    system_calls::now,
    world::{World, ms, secs},
};

/// The seeds from here on belong to this file.
pub const FIRST_SEED: u64 = 2_000_000_000;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Case {
    Cut,
    CutTowardsFollower,
    CutTowardsLeader,
    /// After the hand-over, the leadership returns, as it can when the new leader restarts.
    CutAndReturn,
    BetweenFollowers,
    /// Each voter has lost at least one link.
    NoBetterLeader,
    FollowerCrashes,
    /// Nobody can connect to the follower, so the others learn nothing about its new process.
    FollowerRestartsBehindFirewall,
    FollowerFreezes,
    /// The port of the leader refuses connections for two seconds, and its own connections stay open.
    LeaderRefuses,
    /// A follower is cut off again and again, for a few seconds.
    ShortIsolations,
    /// A link of whoever leads comes and goes for nine minutes.
    Flapping,
}

const CASES: [Case; 12] = {
    use Case::*;
    [
        Cut,
        CutTowardsFollower,
        CutTowardsLeader,
        CutAndReturn,
        BetweenFollowers,
        NoBetterLeader,
        FollowerCrashes,
        FollowerRestartsBehindFirewall,
        FollowerFreezes,
        LeaderRefuses,
        ShortIsolations,
        Flapping,
    ]
};
/// So many seeds have each case in both sizes of a cluster.
pub const SEED_COUNT: u64 = 2 * CASES.len() as u64;

fn cut(one: usize, other: usize) {
    network().links.extend([((one, other), Link::Cut), ((other, one), Link::Cut)]);
}

impl World {
    pub fn run_broken_link(&mut self, seed: u64) {
        let number = (seed - FIRST_SEED) as usize;
        let (case, size) = (CASES[number % CASES.len()], [3, 5][number / CASES.len() % 2]);
        let round_trip = ms(*[0, 10, 30].choose(&mut self.rng).unwrap());
        self.start_healthy(size, round_trip);
        self.ticks_per_write = if case == Case::Flapping { 200 } else { 4 };
        self.pause_monitors_at_random();
        self.run_between(2000, 6000);
        let (leader, mut term) = self.leader_and_term();
        let follower = |n: usize| (leader + n) % size;
        note(format!("FAULT {case:?} at m{}, leader m{leader} of {size}, round trip {round_trip:?}", follower(1)));
        if case == Case::CutAndReturn {
            cut(leader, follower(1));
            self.run_for(secs(20));
            self.move_leader_to(leader);
            term = self.leader_and_term().1;
        }
        self.begun_writes.clear();
        match case {
            Case::Cut | Case::CutAndReturn => cut(leader, follower(1)),
            Case::CutTowardsFollower => _ = network().links.insert((leader, follower(1)), Link::Cut),
            Case::CutTowardsLeader => _ = network().links.insert((follower(1), leader), Link::Cut),
            Case::BetweenFollowers => cut(follower(1), follower(2)),
            Case::NoBetterLeader => {
                cut(leader, follower(1));
                cut(follower(1), follower(size - 1));
                cut(follower(2), follower(size - 2));
            }
            Case::FollowerCrashes => {
                let restart_at = now() + self.rng.random_range(ms(100)..secs(20));
                self.crash(follower(1), false, restart_at);
            }
            Case::FollowerRestartsBehindFirewall => {
                (2..=size).for_each(|n| network().refuse((follower(n), follower(1)), true));
                self.crash(follower(1), false, now() + secs(1));
                let serves = |world: &Self| world.machines[follower(1)].node().is_some();
                assert!(self.run_until(secs(10), serves), "a member behind a firewall does not serve again");
            }
            Case::FollowerFreezes => {
                self.machines[follower(1)].frozen_until = now() + self.rng.random_range(secs(4)..secs(20));
            }
            Case::LeaderRefuses => {
                (1..size).for_each(|n| network().refuse((follower(n), leader), true));
                self.run_for(secs(2));
                network().refused.clear();
            }
            Case::ShortIsolations => (0..8).for_each(|_| self.isolate_for_a_moment(follower(1))),
            Case::Flapping => self.flap_for(secs(540)),
        }
        let broken_at = now();
        self.run_for(secs(25));
        let writes = std::mem::take(&mut self.begun_writes);
        self.run_for(secs(1));

        let elections = self.leader_and_term().1 - term;
        let moves = matches!(
            case,
            Case::Cut | Case::CutAndReturn | Case::CutTowardsFollower | Case::CutTowardsLeader | Case::Flapping
        );
        assert!(elections <= u64::from(moves), "{case:?} among {size}: a needless election, of {elections}");
        assert_eq!(elections, u64::from(moves), "{case:?} among {size}: the leader does not hand over");
        let always_serves = |machine| case != Case::Flapping && machine != follower(1);
        let serves_again = |began_at| moves && began_at >= broken_at + secs(15);
        for (write, machine, began_at) in writes {
            let done_at = self.history.writes.get(&write).and_then(|write| write.acknowledged_at);
            assert!(
                done_at.is_some_and(|at| at <= began_at + secs(1))
                    || !always_serves(machine) && !serves_again(began_at),
                "{case:?} among {size}: a write at m{machine} began at {began_at:?}, and succeeded at {done_at:?}"
            );
        }
        network().links.clear();
        network().refused.clear();
        self.expect_connections();
    }

    fn move_leader_to(&mut self, machine: usize) {
        let request =
            MoveLeaderRequest { target_id: self.machines[machine].node().unwrap().local.settings().member_id };
        let leader = self.leader_and_term().0;
        assert_ne!(leader, machine, "the leader does not hand over");
        let moved =
            self.call(leader, secs(1), async move |node| node.maintenance.move_leader(&Caller::MEMBER, request).await);
        moved.unwrap().unwrap();
    }

    fn isolate_for_a_moment(&mut self, machine: usize) {
        self.set_links(machine, Some(Link::Cut));
        self.run_between(4000, 9000);
        self.set_links(machine, None);
        self.expect_connections();
    }

    fn flap_for(&mut self, length: Duration) {
        let end = now() + length;
        while now() < end {
            let (leader, size) = (self.leader_and_term().0, self.machines.len());
            cut(leader, (leader + self.rng.random_range(1..size)) % size);
            self.run_between(3000, 30_000);
            network().links.clear();
            self.run_between(100, 15_000);
        }
    }

    /// Waits longer than the timeouts of all connections from the time of a fault.
    fn expect_connections(&mut self) {
        self.run_for(secs(8));
        for (machine, own) in self.machines.iter().enumerate() {
            let local = &own.node().expect("the member runs").local;
            for member in local.view().load().members.iter().filter(|member| member.id != local.settings().member_id) {
                let is_connected = local.connected_since(member.id).is_some();
                assert!(is_connected, "m{machine} takes {} for disconnected although there are no faults", member.name);
            }
        }
    }
}
