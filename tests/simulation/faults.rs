//! Faults that happen beside whatever clients and the operator do. None of them destroys synced data, and each ends by
//! itself.
//!
//! Each fault has a number, and random numbers of its own. So a run can leave out some faults and keep the others.

use std::{collections::BTreeSet, time::Duration};

use actd_client::pb::etcdserverpb::MoveLeaderRequest;
use actd_kit::{actor::tuning::ActorState, sim::count_branch};
use actd_server::node::{Caller, Node};
use rand::{RngExt, SeedableRng, rngs::StdRng, seq::IndexedRandom};

use crate::{
    admin,
    bucket::{self, bucket},
    clients::clients,
    delays::{Stall, delays},
    log::note,
    machine::Machine,
    mix::Focus,
    network::{Link, network},
    process::{Trap, lock},
    system_calls::{Call, now},
    world::{World, ms, secs},
};

#[derive(Default)]
pub struct Faults {
    /// The longest time between two faults. `None` while there are none.
    pub interval_max: Option<Duration>,
    pub seed: u64,
    /// The numbers of the faults that are left out.
    skipped: BTreeSet<usize>,
    pub count: usize,
    next_at: Duration,
    /// The faults in progress, with their ends and machines.
    active: Vec<(Duration, usize, Fault)>,
}

macro_rules! faults {
    ($($(#[$doc:meta])* $kind:ident,)*) => {
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Fault {
            $($(#[$doc])* $kind,)*
        }

        impl Fault {
            pub const ALL: [Fault; [$(Fault::$kind),*].len()] = [$(Fault::$kind),*];

            pub fn name(self) -> &'static str {
                [$(concat!("the fault ", stringify!($kind))),*][self as usize]
            }
        }
    };
}

faults! {
    Crash,
    PowerLoss,
    /// Often with a power loss.
    CrashOfAll,
    /// A crash or power loss at one of the next writes or syncs, also those of a start.
    CrashInCall,
    /// The same while a member that was cut off installs a snapshot.
    CrashInSnapshot,
    /// An orderly one.
    Restart,
    Freeze,
    /// Cuts all links of a machine.
    Isolation,
    /// Cuts one link, in one direction.
    CutLink,
    /// Cuts the links between two groups, or all that begin or end at a machine, or random ones.
    Partition,
    /// Resets connections, and refuses new ones.
    Resets,
    SlowLinks,
    LossyNetwork,
    /// A slow WAL writer or applier stands for a slow disk.
    SlowActor,
    /// The log stores nothing, while the store's files can still be written. Mostly, the power fails at the end.
    StalledLog,
    /// A leader is cut off until it has a successor. When it returns, its log stalls while the old end is being
    /// replaced.
    StalledLogOfOldLeader,
    /// An applier is slow. When entries wait for it, its member is cut off for long enough to need a snapshot.
    SlowAndCutOff,
    PausedHub,
    /// One of the next writes or syncs fails.
    DiskError,
    /// All reads of the store's tables fail.
    ReadError,
    /// The disk has less room than the reserve, or none at all.
    FullDisk,
    /// The bucket is slow or unreachable.
    Bucket,
    /// Of the leadership.
    Transfer,
    Defragment,
    /// Adds a learner that never starts, and removes it.
    Learner,
    /// A limit on the requests of an owner, or on the keys under a prefix.
    Budget,
    /// A crash, after which the wall clock is wrong.
    ClockChange,
    /// A voter crashes. Shortly before it is replaced, so many others freeze that no quorum is left.
    LossDuringReplacement,
}

impl Faults {
    pub fn new(seed: u64) -> Self {
        let skipped = std::env::var("SIM_SKIP").unwrap_or_default();
        Self { seed, skipped: skipped.split(',').filter_map(|number| number.parse().ok()).collect(), ..Self::default() }
    }
}

impl World {
    pub fn update_faults(&mut self) {
        if let Some(interval_max) = self.faults.interval_max.filter(|_| now() >= self.faults.next_at) {
            self.faults.count += 1;
            let rng = &mut StdRng::seed_from_u64(self.faults.seed ^ (self.faults.count as u64) << 40);
            // With a focus on failovers, each leader is back before the next one is lost.
            let interval_min = if self.mix.focus == Focus::Failover { interval_max } else { ms(200) };
            self.faults.next_at = now() + rng.random_range(interval_min..=interval_max);
            if !self.faults.skipped.contains(&self.faults.count) {
                self.begin_random_fault(rng);
            }
        }
        for (end, machine, fault) in std::mem::take(&mut self.faults.active) {
            if now() >= end { self.end_fault(machine, fault) } else { self.faults.active.push((end, machine, fault)) }
        }
    }

    /// Ends all faults, and begins no new ones. Returns the previous setting.
    pub fn end_faults(&mut self) -> Option<Duration> {
        let interval_max = self.faults.interval_max.take();
        for (_, machine, fault) in std::mem::take(&mut self.faults.active) {
            self.end_fault(machine, fault);
        }
        interval_max
    }

    /// Sets the links of a machine in both directions. `None` repairs them.
    pub fn set_links(&self, machine: usize, link: Option<Link>) {
        let mut network = network();
        for ends in (0..self.machines.len()).flat_map(|other| [(machine, other), (other, machine)]) {
            network.links.remove(&ends);
            network.links.extend(link.map(|link| (ends, link)));
        }
    }

    /// No reaction to a fault may depend on the monitor.
    pub fn pause_monitors_at_random(&mut self) {
        if self.chance(50) {
            note("the monitors are paused".to_owned());
            for node in self.machines.iter().filter_map(Machine::node) {
                node.registry.set_state("monitor", ActorState::Paused).unwrap();
            }
        }
    }

    pub fn leader(&self) -> Option<usize> {
        let leaders = self.find(|machine| machine.node().is_some_and(|node| node.local.raft_status().read().is_leader));
        leaders
            .into_iter()
            .max_by_key(|machine| self.machines[*machine].node().unwrap().local.raft_status().read().term)
    }

    fn begin_random_fault(&mut self, rng: &mut StdRng) {
        let fault = self.mix.faults.choose_weighted(rng, |(_, weight)| *weight).unwrap().0;
        let end = now() + rng.random_range(ms(50)..self.mix.fault_length_max);
        let running = self.find(|machine| machine.process.is_some() && machine.is_enabled);
        let (Some(&any), Some(&other)) = (running.choose(rng), running.choose(rng)) else { return };
        let leader_percent = match self.mix.focus {
            Focus::Failover => 100,
            Focus::Leases => 80,
            Focus::Reads | Focus::Resets | Focus::Balanced => 30,
            _ => 0,
        };
        let hits_leader =
            matches!(fault, Fault::Transfer | Fault::StalledLogOfOldLeader) || rng.random_ratio(leader_percent, 100);
        let machine = self.leader().filter(|leader| hits_leader && running.contains(leader)).unwrap_or(any);
        note(format!("FAULT {} at m{machine} until {:.2}: {fault:?}", self.faults.count, end.as_secs_f64()));
        count_branch(fault.name());
        let end = self.begin_fault(fault, (machine, other), end, rng);
        self.faults.active.push((end, machine, fault));
        let disturbed_until = &mut self.machines[machine].disturbed_until;
        if fault != Fault::Transfer {
            *disturbed_until = end.max(*disturbed_until);
        }
    }

    /// Returns when the fault ends.
    fn begin_fault(
        &mut self,
        fault: Fault,
        (machine, other): (usize, usize),
        end: Duration,
        rng: &mut StdRng,
    ) -> Duration {
        let trap = |calls: &[Call], paths: &[&'static str], skipped_max, rng: &mut StdRng| Trap {
            call: *calls.choose(rng).unwrap(),
            path: paths.choose(rng).unwrap(),
            skipped: rng.random_range(0..=skipped_max),
            is_crash: matches!(fault, Fault::CrashInCall | Fault::CrashInSnapshot),
        };
        let own = &mut self.machines[machine];
        match fault {
            Fault::Crash | Fault::PowerLoss => self.crash(machine, fault == Fault::PowerLoss, end),
            Fault::CrashOfAll => {
                let loses_power = rng.random_bool(0.7);
                for machine in self.find(|machine| machine.process.is_some() && machine.is_enabled) {
                    self.crash(machine, loses_power, now() + rng.random_range(ms(10)..secs(1)));
                }
            }
            Fault::CrashInCall | Fault::DiskError => {
                let paths = ["", "/wal", "/store", "/rows", ".new"];
                lock(&own.disk_faults).trap = Some(trap(&[Call::Sync, Call::Write], &paths, 12, rng));
                if rng.random_bool(0.3) {
                    self.crash(machine, false, now() + ms(100));
                }
                return end + secs(2);
            }
            Fault::CrashInSnapshot => {
                lock(&own.disk_faults).trap = Some(trap(&[Call::Sync, Call::Write], &["CURRENT", ".new"], 0, rng));
                self.set_links(machine, Some(Link::Cut));
                self.faults.active.push((end, machine, Fault::Isolation));
                return end + secs(3);
            }
            Fault::ReadError => lock(&own.disk_faults).trap = Some(trap(&[Call::Read], &["/tables"], 0, rng)),
            Fault::FullDisk => lock(&own.disk_faults).free_bytes = [0, 3000, 1 << 20].choose(rng).copied(),
            Fault::Restart => own.process.iter().for_each(|process| process.stop()),
            Fault::Freeze => own.frozen_until = end,
            Fault::Isolation => {
                self.set_links(machine, Some(Link::Cut));
                // A shorter one could lose proposals without a change of the leader.
                if self.mix.focus == Focus::Failover {
                    return now() + ms(2500);
                }
            }
            Fault::CutLink => _ = network().links.insert((machine, other), Link::Cut),
            Fault::Partition => {
                let (all, shape) = (0..self.machines.len(), rng.random_range(0..4));
                let sides: Vec<bool> = all.clone().map(|_| rng.random()).collect();
                for (from, to) in all.clone().flat_map(|from| all.clone().map(move |to| (from, to))) {
                    if [sides[from] != sides[to], from == machine, to == machine, rng.random_bool(0.4)][shape] {
                        network().links.insert((from, to), Link::Cut);
                    }
                }
            }
            Fault::Resets => {
                let ends = if rng.random() { (machine, other) } else { (other, machine) };
                network().refuse(ends, rng.random());
                if rng.random() {
                    network().refuse((ends.1, ends.0), true);
                }
            }
            Fault::SlowLinks => {
                let slow = [Link::Delayed(rng.random_range(ms(100)..ms(2500))), Link::BytesPerSecond(400)];
                self.set_links(machine, slow.choose(rng).copied());
            }
            Fault::LossyNetwork => delays().settings.lost_percent = rng.random_range(10..70),
            Fault::SlowActor => {
                let actor = *["wal", "wal", "apply", "apply", "raft", "lease_expirer"].choose(rng).unwrap();
                let delay_max = if matches!(actor, "wal" | "apply") { self.mix.fault_length_max } else { ms(400) };
                delays().slow_actors.insert((machine, actor), rng.random_range(ms(20)..delay_max));
                own.disturbed_until = own.disturbed_until.max(end + delay_max);
                clients().slow_until = end + delay_max;
            }
            Fault::StalledLog => return self.stall_log(machine, false, end + secs(1)),
            Fault::StalledLogOfOldLeader => {
                own.disturbed_until = own.disturbed_until.max(now() + secs(8));
                clients().slow_until = now() + secs(8);
                self.set_links(machine, Some(Link::Cut));
                return now() + rng.random_range(ms(1000)..ms(3000));
            }
            Fault::SlowAndCutOff => {
                delays().slow_actors.insert((machine, "apply"), secs(3));
                (own.disturbed_until, clients().slow_until) =
                    (own.disturbed_until.max(now() + secs(7)), now() + secs(7));
                self.faults.active.push((now() + secs(4), machine, Fault::SlowActor));
                return now() + ms(600);
            }
            Fault::PausedHub => set_hub(own, ActorState::Paused),
            Fault::Bucket => {
                let slow = bucket::Fault::Slow(rng.random_range(ms(100)..secs(4)));
                bucket().faults.insert(machine, if rng.random() { slow } else { bucket::Fault::Unreachable });
            }
            Fault::Transfer => {
                let request = MoveLeaderRequest { target_id: self.machines[other].disk.member_id.unwrap_or(0) };
                self.begin_call(machine, async move |node: &Node| {
                    _ = node.maintenance.move_leader(&Caller::MEMBER, request).await
                });
            }
            Fault::Defragment => clients().start(crate::requests::defragment(machine)),
            Fault::Learner => clients().start(crate::requests::add_and_remove_learner(machine, self.faults.count, end)),
            Fault::Budget => {
                let mut clients = clients();
                clients.had_budget = true;
                let member =
                    self.machines[machine].node().map(|node| node.local.accounts().budgets.limits().member.clone());
                let (number, member) = (rng.random_range(0..admin::BUDGETS.len()), member.filter(|_| rng.random()));
                clients.start(admin::set_budget(machine, number, member, end - now()));
            }
            Fault::ClockChange => {
                (own.clock.error_secs, self.had_wrong_clock) = (*[-10_000, -20, 20, 10_000].choose(rng).unwrap(), true);
                self.crash(machine, false, now() + ms(100));
            }
            Fault::LossDuringReplacement => {
                self.crash(machine, false, now() + secs(6));
                // Leaders look for members that are gone at each full second.
                return secs((now() + ms(3100)).as_secs() + 1) - rng.random_range(ms(400)..ms(1200));
            }
        }
        end
    }

    /// Returns `end`.
    fn stall_log(&mut self, machine: usize, waits_for_conflict: bool, end: Duration) -> Duration {
        // The stall outlasts the power loss, so that the queue is never written.
        delays().stalled_logs.insert(machine, Stall { waits_for_conflict, end: end + ms(100) });
        let own = &mut self.machines[machine];
        own.disturbed_until = own.disturbed_until.max(end + secs(1));
        clients().slow_until = end + secs(1);
        end
    }

    fn end_fault(&mut self, machine: usize, fault: Fault) {
        let own = &self.machines[machine];
        match fault {
            Fault::CrashInCall | Fault::CrashInSnapshot | Fault::DiskError | Fault::ReadError => {
                lock(&own.disk_faults).trap = None
            }
            Fault::FullDisk => lock(&own.disk_faults).free_bytes = None,
            Fault::Isolation | Fault::CutLink | Fault::SlowLinks => self.set_links(machine, None),
            Fault::Partition => network().links.clear(),
            Fault::Resets => network().refused.clear(),
            Fault::LossyNetwork => delays().settings.lost_percent = self.mix.delays.lost_percent,
            Fault::SlowActor => delays().slow_actors.retain(|(slow, _), _| *slow != machine),
            Fault::StalledLog if self.faults.interval_max.is_some() => {
                let is_running = own.process.is_some() && own.is_enabled;
                if is_running && self.rng.random_bool(0.7) {
                    self.crash(machine, true, now() + ms(200));
                }
            }
            Fault::StalledLogOfOldLeader => {
                self.set_links(machine, None);
                if self.faults.interval_max.is_some() {
                    let end = self.stall_log(machine, true, now() + secs(4));
                    self.faults.active.push((end, machine, Fault::StalledLog));
                }
            }
            Fault::SlowAndCutOff if self.faults.interval_max.is_some() => {
                self.set_links(machine, Some(Link::Cut));
                self.faults.active.push((now() + ms(1500), machine, Fault::Isolation));
            }
            Fault::PausedHub => set_hub(own, ActorState::Running),
            Fault::Bucket => _ = bucket().faults.remove(&machine),
            Fault::LossDuringReplacement if self.faults.interval_max.is_some() => {
                let followers = self.find(|other| {
                    other
                        .node()
                        .map(|node| node.local.raft_status().read())
                        .is_some_and(|raft| !raft.is_leader && !raft.is_learner)
                });
                for other in followers.into_iter().take(self.mix.voters / 2) {
                    note(format!("m{other} freezes"));
                    let other = &mut self.machines[other];
                    (other.frozen_until, other.disturbed_until) =
                        (now() + secs(2), other.disturbed_until.max(now() + secs(2)));
                }
            }
            _ => {}
        }
    }

    /// A follower gets a snapshot that takes long. Meanwhile its leader loses the quorum, and is often elected again.
    pub fn elect_during_slow_transfer(&mut self) {
        let Some(leader) = self.leader() else { return };
        let follower = (leader + 1) % self.machines.len();
        let applied = |machine: &Machine| machine.node().map(|node| node.local.view().load().applied_index);
        self.kill(follower);
        self.run_for(secs(4));
        let missed = applied(&self.machines[leader]);
        network().snapshot_time = Some(secs(10));
        self.start(follower);
        self.run_for(secs(1));

        note(format!("m{leader} loses its quorum during a transfer to m{follower}"));
        let rival = (leader + 2) % self.machines.len();
        self.machines[rival].frozen_until = now() + secs(7);
        self.set_links(leader, Some(Link::Cut));
        self.run_for(secs(4));
        self.set_links(leader, None);
        let has_caught_up = self.run_until(secs(60), |world| applied(&world.machines[follower]) >= missed);
        assert!(has_caught_up, "no slow transfer ends, so m{follower} does not catch up");
        network().snapshot_time = None;
        self.expect_health();
    }

    pub fn crash(&mut self, machine: usize, loses_power: bool, end: Duration) {
        self.kill(machine);
        let own = &mut self.machines[machine];
        if loses_power {
            own.disk.lose_power(&mut self.rng);
        }
        (own.is_enabled, own.start_at) = (true, Some(end));
    }
}

pub fn set_hub(machine: &Machine, state: ActorState) {
    machine.node().map(|node| node.registry.set_state("watch_hub-0", state).unwrap());
}
