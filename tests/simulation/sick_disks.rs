//! Disks that are full or stall for long, in a healthy cluster: who steps aside, and who leads.

use std::time::Duration;

use crate::{
    delays::{Stall, delays},
    log::note,
    machine::Machine,
    network::network,
    process::lock,
    system_calls::now,
    world::{World, ms, secs},
};

/// The seeds from here on belong to this file.
pub const FIRST_SEED: u64 = 3_000_000_000;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Case {
    FollowerIsFull,
    /// For so many seconds. They return 300 ms apart.
    AllStall(u64),
    LeaderIsFull,
    /// One after the other.
    MajorityIsFull,
    /// Its connections also break once, so that it gets no more entries.
    FollowerStalls,
    LeaderStalls,
    /// A follower that needs a snapshot returns while the leader's log stalls. The quorum needs this follower.
    Snapshot(SnapshotFault),
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum SnapshotFault {
    LeaderHangs,
    AllHang,
    SlowLink,
}

const CASES: [Case; 11] = {
    use Case::*;
    [
        FollowerIsFull,
        AllStall(3),
        Snapshot(SnapshotFault::LeaderHangs),
        Snapshot(SnapshotFault::AllHang),
        Snapshot(SnapshotFault::SlowLink),
        AllStall(6),
        AllStall(14),
        LeaderIsFull,
        MajorityIsFull,
        FollowerStalls,
        LeaderStalls,
    ]
};
/// So many seeds have each case in both sizes of a cluster.
pub const SEED_COUNT: u64 = 2 * CASES.len() as u64;

fn stall(machine: usize, end: Duration) {
    delays().stalled_logs.insert(machine, Stall { waits_for_conflict: false, end });
}

impl World {
    pub fn run_sick_disk(&mut self, seed: u64) {
        let number = (seed - FIRST_SEED) as usize;
        let case = CASES[number % CASES.len()];
        let size = [3, 5][number / CASES.len() % 2];
        if let Case::Snapshot(_) = case {
            self.flags.extend([("snapshot-count", "10".to_owned()), ("snapshot-catchup-entries", "5".to_owned())]);
        }
        self.start_healthy(size, Duration::ZERO);
        self.ticks_per_write = 4;
        self.pause_monitors_at_random();
        self.run_between(0, 4000);
        let (leader, term) = self.leader_and_term();
        let follower = (leader + 1) % size;
        note(format!("FAULT {case:?}, leader m{leader} of {size}"));
        match case {
            Case::FollowerIsFull | Case::LeaderIsFull => {
                let full = if case == Case::LeaderIsFull { leader } else { follower };
                self.fill_disk(full);
                self.run_for(secs(5));
                self.expect_service(secs(5), Some(full));
            }
            Case::MajorityIsFull => {
                for machine in (1..=size / 2 + 1).map(|n| (leader + n) % size) {
                    self.fill_disk(machine);
                    self.run_between(0, 7000);
                }
                self.run_for(secs(2));
                self.expect_aside(secs(8), None);
            }
            Case::FollowerStalls => {
                stall(follower, now() + secs(20));
                self.expect_service(secs(6), None);
                network().refuse((follower, leader), true);
                network().refused.clear();
                self.run_for(secs(6));
                self.expect_service(secs(6), Some(follower));
            }
            Case::LeaderStalls => {
                stall(leader, now() + secs(180));
                self.expect_service(secs(190), None);
            }
            Case::AllStall(seconds) => self.stall_all(secs(seconds)),
            Case::Snapshot(fault) => self.stall_before_snapshot(leader, fault),
        }
        self.machines.iter().for_each(|machine| lock(&machine.disk_faults).free_bytes = None);
        self.run_for(secs(7));
        self.expect_service(secs(2), None);
        assert_eq!(
            self.leader_and_term().1 - term,
            u64::from(matches!(case, Case::LeaderIsFull | Case::Snapshot(SnapshotFault::LeaderHangs))),
            "a needless election, or none"
        );
    }

    fn fill_disk(&self, machine: usize) {
        lock(&self.machines[machine].disk_faults).free_bytes = Some(8 << 20);
    }

    fn stall_all(&mut self, length: Duration) {
        let size = self.machines.len();
        let first = self.choose(|_| true).unwrap();
        let end = now() + length;
        self.begun_writes.clear();
        for n in 0..size {
            stall((first + n) % size, end + n as u32 * ms(300));
            self.run_between(0, 100);
        }
        let quorum_at = end + size as u32 / 2 * ms(300);
        while now() < quorum_at {
            self.expect_aside(ms(100), None);
            let has_leader = |machine: &Machine| machine.node().unwrap().local.raft_status().read().leader != 0;
            assert!(self.machines.iter().all(has_leader), "a needless election");
        }
        // Earlier ones have timed out.
        self.begun_writes.retain(|(.., began_at)| *began_at + secs(6) > quorum_at);
        self.expect_begun_writes(quorum_at);
    }

    fn stall_before_snapshot(&mut self, leader: usize, fault: SnapshotFault) {
        let size = self.machines.len();
        let away = Vec::from_iter((1..=size / 2).map(|n| (leader + n) % size));
        away.iter().for_each(|machine| self.kill(*machine));
        self.run_for(secs(8));
        let end = now() + secs(16);
        for machine in (0..size).map(|n| (leader + n) % size) {
            if machine == leader || fault == SnapshotFault::AllHang {
                stall(machine, end);
                self.run_between(0, 100);
            }
        }
        match fault {
            SnapshotFault::SlowLink => network().snapshot_time = Some(secs(10)),
            _ => _ = delays().hanging_reads.insert(leader, end),
        }
        self.run_for(secs(1));
        self.start(away[0]);
        self.run_for(secs(10));
        if fault == SnapshotFault::LeaderHangs {
            self.begun_writes.clear();
            self.run_for(secs(2));
            self.begun_writes.retain(|(_, machine, _)| *machine != leader);
            self.expect_begun_writes(Duration::ZERO);
        }
        self.run_for(end - now());
        network().snapshot_time = None;
        away[1..].iter().for_each(|machine| self.start(*machine));
        assert!(self.run_until(secs(20), World::is_healthy), "the cluster does not become healthy");
    }

    /// Checks that exactly this member is aside for the whole time.
    fn expect_aside(&mut self, time: Duration, expected: Option<usize>) {
        let aside = |world: &Self| world.find(|machine| machine.node().unwrap().local.refusal().is_some());
        self.run_until(time, |world| aside(world) != expected.as_slice());
        assert_eq!(aside(self), expected.as_slice(), "the wrong members are aside");
    }

    /// Like [`Self::expect_aside`], and checks that all other members serve.
    fn expect_service(&mut self, time: Duration, aside: Option<usize>) {
        self.begun_writes.clear();
        self.expect_aside(time, aside);
        self.begun_writes.retain(|(_, machine, _)| Some(*machine) != aside);
        self.expect_begun_writes(Duration::ZERO);
    }

    /// Checks that each write succeeds within 200 ms of its start, or of `possible_at`.
    fn expect_begun_writes(&mut self, possible_at: Duration) {
        let writes = std::mem::take(&mut self.begun_writes);
        self.run_for(ms(200));
        for (write, machine, began_at) in writes {
            let done_at = self.history.writes.get(&write).and_then(|write| write.acknowledged_at);
            let is_in_time = done_at.is_some_and(|at| at <= began_at.max(possible_at) + ms(200));
            assert!(is_in_time, "a write at m{machine} began at {began_at:?}, and succeeded at {done_at:?}");
        }
    }
}
