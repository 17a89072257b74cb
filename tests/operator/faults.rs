//! Faults that happen beside whatever the operator does. None of them destroys data, and each ends by itself.

use std::time::Duration;

use actd_kit::actor::tuning::ActorState;
use rand::RngExt;

use crate::{
    bucket::{self, bucket},
    log::note,
    network::{Link, network},
    system_calls::now,
    world::World,
};

#[derive(Default)]
pub struct Faults {
    /// The longest time between two faults. `None` while there are none.
    pub interval_max: Option<Duration>,
    next_at: Duration,
    /// The faults in progress, with their ends and machines.
    active: Vec<(Duration, usize, Fault)>,
}

#[derive(Clone, Copy, Debug)]
enum Fault {
    Links,
    Bucket,
    /// The log writer or the applier works only at every so many ticks.
    SlowDisk(&'static str, u32),
}

impl World {
    pub fn update_faults(&mut self) {
        if let Some(interval_max) = self.faults.interval_max.filter(|_| now() >= self.faults.next_at) {
            self.faults.next_at = now() + self.time_between(200, interval_max.as_millis() as u64);
            if let Some(machine) = self.choose(|machine| machine.process.is_some() && machine.is_enabled) {
                self.begin_fault(machine);
            }
        }
        for (end, machine, fault) in std::mem::take(&mut self.faults.active) {
            if now() >= end {
                self.end_fault(machine, fault);
                continue;
            }
            if let Fault::SlowDisk(actor, ticks) = fault {
                let works = self.rng.random_ratio(1, ticks);
                self.set_actor(machine, actor, works);
            }
            self.faults.active.push((end, machine, fault));
        }
    }

    /// Ends all faults, and begins no new ones. Returns the previous setting.
    pub fn end_faults(&mut self) -> Option<Duration> {
        for (_, machine, fault) in std::mem::take(&mut self.faults.active) {
            self.end_fault(machine, fault);
        }
        self.faults.interval_max.take()
    }

    /// Sets the links of a machine in both directions. `None` repairs them.
    pub fn set_links(&self, machine: usize, link: Option<Link>) {
        let mut network = network();
        for ends in (0..self.machines.len()).flat_map(|other| [(machine, other), (other, machine)]) {
            network.links.remove(&ends);
            network.links.extend(link.map(|link| (ends, link)));
        }
    }

    fn begin_fault(&mut self, machine: usize) {
        let (end, other) = (now() + self.time_between(200, 12_000), self.rng.random_range(0..self.machines.len()));
        let (name, fault) = match self.rng.random_range(0..10) {
            0 | 1 => {
                self.kill(machine);
                (self.machines[machine].is_enabled, self.machines[machine].start_at) = (true, Some(end));
                ("a crash", None)
            }
            2 => {
                self.machines[machine].process.iter().for_each(|process| process.stop());
                ("an orderly restart", None)
            }
            3 => {
                self.machines[machine].frozen_until = end;
                ("a frozen process", None)
            }
            4 => {
                self.set_links(machine, Some(Link::Cut));
                ("a partition", Some(Fault::Links))
            }
            5 => {
                network().links.insert((machine, other), Link::Cut);
                ("a link that is cut in one direction", Some(Fault::Links))
            }
            6 => {
                let slow = [Link::Delayed(self.time_between(100, 2500)), Link::BytesPerSecond(400)];
                let link = slow[self.rng.random_range(0..slow.len())];
                self.set_links(machine, Some(link));
                ("slow links", Some(Fault::Links))
            }
            7 | 8 => {
                let actor = if self.chance(50) { "wal" } else { "apply" };
                ("a slow disk", Some(Fault::SlowDisk(actor, self.rng.random_range(10..300))))
            }
            _ => {
                let slow = bucket::Fault::Slow(self.time_between(100, 4000));
                bucket().faults.insert(machine, if self.chance(50) { slow } else { bucket::Fault::Unreachable });
                ("a slow or unreachable bucket", Some(Fault::Bucket))
            }
        };
        note(format!("FAULT at m{machine} until {:.2}: {name}", end.as_secs_f64()));
        self.seen.insert(name);
        self.faults.active.extend(fault.map(|fault| (end, machine, fault)));
    }

    fn end_fault(&self, machine: usize, fault: Fault) {
        match fault {
            Fault::Links => self.set_links(machine, None),
            Fault::Bucket => _ = bucket().faults.remove(&machine),
            Fault::SlowDisk(actor, _) => self.set_actor(machine, actor, true),
        }
    }

    fn set_actor(&self, machine: usize, name: &str, works: bool) {
        let state = if works { ActorState::Running } else { ActorState::Paused };
        let actors = self.machines[machine].node().map(|node| node.registry.actors()).unwrap_or_default();
        if let Some(node) = self.machines[machine].node()
            && actors.iter().any(|actor| actor.name == name && actor.controls.state() != state)
        {
            node.registry.set_state(name, state).unwrap();
        }
    }
}
