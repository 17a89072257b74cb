//! Members as the pods of a StatefulSet, whose size the operator changes. This file plays Kubernetes.

use std::sync::Mutex;

use rand::seq::IndexedRandom;

use crate::{
    log::note,
    operator::Outcome,
    process::lock,
    world::{World, peer_url, secs},
};

pub const RESIZE: &str = "resizes a StatefulSet";

/// The answer of the API server. `None` while it is down.
pub static SIZE: Mutex<Option<u64>> = Mutex::new(None);

/// Resolves the name of a pod. Other addresses stay as they are.
pub fn resolve(address: &str) -> String {
    let number = address.strip_prefix("pod-").and_then(|rest| rest.strip_suffix(":2380")?.parse().ok());
    number.map_or_else(|| address.to_owned(), |number| peer_url(number).replace("http://", ""))
}

fn set_size(size: Option<usize>) {
    note(format!("the size of the StatefulSet is {size:?}"));
    *lock(&SIZE) = size.map(|size| size as u64);
}

impl World {
    pub fn set_up_pods(&mut self) {
        let size = *[3, 5].choose(&mut self.rng).unwrap();
        set_size(Some(size));
        self.flags.insert("initial-cluster-state", "auto".to_owned());
        self.history.allowed_clusters = 1;
        for number in 0..size {
            let machine = self.add_machine(0, number);
            self.machines[machine].flags.extend([
                ("name", format!("pod-{number}")),
                ("initial-advertise-peer-urls", format!("http://pod-{number}:2380")),
                ("discovery-kubernetes", "true".to_owned()),
            ]);
            self.start(machine);
        }
        self.expect_health();
    }

    fn member_count(&self) -> usize {
        self.newest_member().unwrap().local.view().load().members.len()
    }

    pub fn resize(&mut self) -> Outcome {
        if !self.machines[0].flags.contains_key("discovery-kubernetes") {
            return Outcome::Skipped;
        }
        let from = self.machines.len();
        let to = if from == 5 && self.chance(60) { 3 } else { 1 };
        // Some of the pods that must go do not run. The others still have a quorum.
        let surplus: Vec<usize> = (to..from).collect();
        let dead_count = *[0, 1, from / 2, from / 2].choose(&mut self.rng).unwrap();
        let dead: Vec<usize> = surplus.sample(&mut self.rng, dead_count).copied().collect();
        dead.iter().for_each(|pod| self.kill(*pod));
        for answer in [None, Some(0), Some(from)] {
            set_size(answer);
            self.run_between(0, 8000);
            assert_eq!(self.member_count(), from, "a pod was removed, although the size was {answer:?}");
        }
        // Three of five are a quorum whatever the hooks do.
        self.faults.interval_max = (to == 3 && self.chance(50)).then_some(secs(8));
        set_size(Some(to));
        for pod in surplus.iter().filter(|pod| !dead.contains(pod)) {
            let (node, own) = (self.machines[*pod].node().cloned(), &mut self.machines[*pod]);
            own.is_enabled = false;
            own.process
                .as_ref()
                .zip(node)
                .map(|(process, node)| process.spawn(async move { node.members.leave(async || {}).await }));
        }
        let is_short = self.chance(40);
        let patience = if is_short { self.time_between(0, 3000) } else { secs(35) };
        self.run_until(patience, |world| surplus.iter().all(|pod| world.machines[*pod].process.is_none()));
        surplus.iter().for_each(|pod| self.kill(*pod));
        if !is_short {
            self.end_faults();
            self.expect_health();
        }
        // The pods return with their old volumes.
        set_size(Some(from));
        surplus.iter().for_each(|pod| self.start(*pod));
        self.end_faults();
        self.expect_health();
        self.keep_member_outside_kubernetes();
        Outcome::Done
    }

    /// It has the name of a pod beyond the size, but another URL.
    fn keep_member_outside_kubernetes(&mut self) {
        let number = self.machines.len();
        let machine = self.add_machine(0, number);
        let members = format!("pod-0=http://pod-0:2380,pod-{number}={}", peer_url(number));
        self.machines[machine].flags.extend([("name", format!("pod-{number}")), ("initial-cluster", members)]);
        self.start(machine);
        self.expect_health();
        self.kill(machine);
        self.run_for(secs(10));
        assert_eq!(self.member_count(), number + 1, "a member outside Kubernetes was removed");
        self.start(machine);
    }
}
