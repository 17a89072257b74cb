//! The machines, the clients, and the passing of time.

use std::{cell::RefCell, collections::BTreeMap, rc::Rc, sync::Arc, time::Duration};

use actd_client::pb::etcdserverpb::PutRequest;
use actd_kit::sim::{self, count_branch};
use actd_server::{lifecycle::End, node::Node};
use rand::{RngExt, SeedableRng, rngs::StdRng, seq::IndexedRandom};

use crate::{
    checks::Quorums,
    clients::clients,
    delays::delays,
    disk::Disk,
    faults::Faults,
    history::{self, History, WriteId},
    log::{last_error, note},
    machine::Machine,
    mix::{Focus, Mix},
    network::{self, network},
    operator::list_members,
    process::{Exit, ProcessId},
    system_calls::{Clock, advance, now},
    users::User,
};

/// The usual value of [`World::tick`].
pub const TICK: Duration = Duration::from_millis(20);

pub const fn secs(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

pub const fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

pub struct World {
    pub rng: StdRng,
    pub mix: Mix,
    /// The flags that all members have.
    pub flags: BTreeMap<&'static str, String>,
    pub machines: Vec<Machine>,
    pub history: History,
    pub quorums: Quorums,
    pub faults: Faults,
    /// Timers fire up to this time late.
    pub tick: Duration,
    /// On average, clients write at every this many ticks.
    pub ticks_per_write: u32,
    next_write: WriteId,
    /// With their machines and times.
    pub begun_writes: Vec<(WriteId, usize, Duration)>,
    /// Writes that were acknowledged in this tick, with the site and identity of the cluster.
    responses: Rc<RefCell<Vec<(WriteId, usize, u64)>>>,
    /// Whether any clock was ever wrong.
    pub had_wrong_clock: bool,
    /// Whether a member was alone with its wrong clock, so that nobody could know.
    pub had_only_wrong_clock: bool,
    /// The last time at which a link had a fault.
    pub last_link_fault: Duration,
}

impl World {
    pub fn new(seed: u64, mix: Mix) -> Self {
        let mut rng = StdRng::seed_from_u64(seed);
        (delays().rng, clients().rng) = (StdRng::from_rng(&mut rng), StdRng::from_rng(&mut rng));
        clients().leases.clock_drift_permille = mix.clock_drift_permille as u32;
        let rate = mix.tuning.iter().find(|(setting, _)| setting.key == "revocations_per_second");
        let rate = rate.and_then(|(_, value)| value.parse::<u32>().ok());
        clients().leases.revocation_interval = rate.map_or(Duration::ZERO, |rate| Duration::from_secs(1) / rate);
        clients().mix = mix.clone();
        mix.has_small_limits.then(|| sim::use_small_limits());
        std::fs::write("key", "secret").unwrap();
        Self {
            rng,
            flags: mix.flags.clone(),
            mix,
            machines: Vec::new(),
            history: History::default(),
            quorums: Quorums::default(),
            faults: Faults::new(seed),
            tick: TICK,
            ticks_per_write: 12,
            next_write: 0,
            begun_writes: Vec::new(),
            responses: Rc::default(),
            had_wrong_clock: false,
            had_only_wrong_clock: false,
            last_link_fault: Duration::ZERO,
        }
    }

    /// A run with clients and faults, but without an operator.
    pub fn run_without_operator(&mut self) {
        let (voters, focus, seed) = (self.mix.voters, self.mix.focus, self.faults.seed);
        note(format!("{:?}", self.mix));
        self.flags.extend([("initial-cluster", list_members(0..voters)), ("initial-cluster-state", "auto".to_owned())]);
        self.history.allowed_clusters = 1;
        for number in 0..voters {
            let machine = self.add_machine(0, number);
            self.start(machine);
            self.run_between(0, 100);
        }
        self.expect_health();
        if focus == Focus::Standbys {
            (0..self.rng.random_range(1..=2)).for_each(|_| _ = self.add_standby());
            self.expect_health();
        }
        if focus == Focus::Snapshots && self.chance(50) {
            self.elect_during_slow_transfer();
        }
        (network().delay, network().snapshot_resets) = (self.mix.network_delay, Some(StdRng::seed_from_u64(seed)));
        (delays().settings, self.tick) = (self.mix.delays, TICK / 2);
        self.start_clients();
        self.run_for(secs(if focus == Focus::Failover { 5 } else { 1 }));
        self.faults.interval_max = Some(self.mix.fault_interval_max);
        self.run_between(14_000, 22_000);
        self.end_faults();
        self.run_for(secs(4));
        if focus == Focus::Standbys && self.chance(50) {
            self.lose_voter_until_it_is_replaced();
        }
        self.end_clients();
        let voter_count = self.newest_member().unwrap().local.view().load().members.voter_count();
        assert!(voter_count <= voters, "a member votes although no voter was missing");
        assert!(voter_count == voters, "a voter is missing");
        self.check_nothing_is_lost();
        self.check_snapshots();
    }

    pub fn chance(&mut self, percent: u32) -> bool {
        self.rng.random_ratio(percent, 100)
    }

    pub fn time_between(&mut self, min_millis: u64, max_millis: u64) -> Duration {
        Duration::from_millis(self.rng.random_range(min_millis..=max_millis))
    }

    /// Returns the machines at the first site that fulfil a condition.
    pub fn find(&self, condition: impl Fn(&Machine) -> bool) -> Vec<usize> {
        self.machines.iter().filter(|m| m.id.site == 0 && condition(m)).map(|m| m.id.machine).collect()
    }

    pub fn choose(&mut self, condition: impl Fn(&Machine) -> bool) -> Option<usize> {
        self.find(condition).choose(&mut self.rng).copied()
    }

    /// Adds a machine with an empty disk. Its name and address contain `number`.
    pub fn add_machine(&mut self, site: usize, number: usize) -> usize {
        let (machine, mut flags) = (self.machines.len(), self.flags.clone());
        flags.insert("name", format!("m{number}"));
        flags.extend(["listen-peer-urls", "initial-advertise-peer-urls"].map(|name| (name, peer_url(number))));
        flags.insert("advertise-client-urls", format!("http://10.0.0.{}:2379", number + 1));
        let drift = self.mix.clock_drift_permille as i64;
        self.machines.push(Machine {
            id: ProcessId { site, machine, number: 0 },
            flags,
            disk: Disk::empty(),
            disk_faults: Arc::default(),
            process: None,
            start_at: None,
            is_enabled: false,
            frozen_until: now(),
            disturbed_until: Duration::ZERO,
            clock: Clock { error_secs: 0, drift_permille: self.rng.random_range(-drift..=drift) },
            last_contact: now(),
        });
        machine
    }

    /// Starts a member now, and again whenever it fails.
    pub fn start(&mut self, machine: usize) {
        let own = &mut self.machines[machine];
        own.is_enabled = true;
        if own.process.is_none() {
            note(format!("m{machine} starts"));
            own.start(&self.mix);
            self.quorums.on_start(own.disk.member_id);
        }
    }

    /// Kills a member. It stays down until [`Self::start`].
    pub fn kill(&mut self, machine: usize) {
        note(format!("m{machine} is killed"));
        let own = &mut self.machines[machine];
        own.kill();
        (own.is_enabled, own.start_at) = (false, None);
        self.quorums.on_end(own.disk.member_id);
    }

    /// Stops a member in the orderly way, and waits for this.
    pub fn stop(&mut self, machine: usize) {
        note(format!("m{machine} is stopped"));
        self.machines[machine].is_enabled = false;
        self.machines[machine].process.iter().for_each(|process| process.stop());
        self.run_until(secs(30), |world| world.machines[machine].process.is_none());
        self.kill(machine);
    }

    /// Runs a call on a member, if it serves clients.
    pub fn begin_call(&self, machine: usize, call: impl AsyncFnOnce(&Node) + 'static) {
        if let Some((process, node)) =
            self.machines[machine].process.as_ref().zip(self.machines[machine].node().cloned())
        {
            process.spawn(async move { call(&node).await });
        }
    }

    /// Runs a call on a member, and waits for its result. Like a client that gives up, cancels it after `timeout`.
    pub fn call<T: 'static>(
        &mut self,
        machine: usize,
        timeout: Duration,
        call: impl AsyncFnOnce(Arc<Node>) -> T + 'static,
    ) -> Option<T> {
        let (own, (result_tx, result)) = (&self.machines[machine], flume::bounded(1));
        let node = own.node()?.clone();
        let task = own.process.as_ref()?.spawn(async move { result_tx.send(call(node).await) });
        self.run_until(timeout, |_| result.is_disconnected());
        task.abort();
        result.try_recv().ok()
    }

    pub fn run_for(&mut self, time: Duration) {
        self.run_until(time, |_| false);
    }

    pub fn run_between(&mut self, min_millis: u64, max_millis: u64) {
        let time = self.time_between(min_millis, max_millis);
        self.run_for(time);
    }

    /// Returns false if the condition is not fulfilled in time.
    pub fn run_until(&mut self, timeout: Duration, mut condition: impl FnMut(&Self) -> bool) -> bool {
        let end = now() + timeout;
        while !condition(self) {
            if now() >= end {
                return false;
            }
            self.tick();
        }
        true
    }

    fn tick(&mut self) {
        advance(self.tick);
        self.update_faults();
        if self.rng.random_ratio(1, self.ticks_per_write) {
            self.begin_write();
        }
        self.poll_clients();
        if !network().links.is_empty() || !network().refused.is_empty() {
            self.last_link_fault = now();
        }
        let mut due: Vec<usize> = (0..self.machines.len()).collect();
        while !due.is_empty() {
            let first = self.rng.random_range(0..due.len());
            due.rotate_left(first);
            due.into_iter().for_each(|machine| self.step(machine));
            due = network::deliver();
        }
        for (write, site, identity) in self.responses.take() {
            self.history.on_acknowledged(write, (site, identity));
        }
        if now().as_secs() != (now() - self.tick).as_secs() {
            self.check_reports();
            self.check_deletions();
        }
    }

    fn step(&mut self, machine: usize) {
        if self.machines[machine].start_at.is_some_and(|time| time <= now()) {
            self.start(machine);
        }
        let own = &mut self.machines[machine];
        let Some(process) = own.process.as_mut().filter(|_| own.frozen_until <= now()) else { return };
        let (exit, had_disk_error) = (process.step(own.clock), process.had_disk_error());
        if let Some(Exit::Panicked | Exit::Failed) = exit {
            let error = last_error();
            let is_disk_error =
                had_disk_error && ["os error", "Input/output", "No space"].iter().any(|text| error.contains(text));
            // Raft ends a member in this way if it has lost entries.
            let has_lost_entries = own.disk.has_lost_entries && error.contains("Acknowledged entries were lost");
            // An operator causes many refusals to start. Those that are wrong keep the cluster from becoming healthy.
            let is_refusal = exit == Some(Exit::Failed) && self.mix.focus.action().is_some();
            // The others cannot tell a restart from a copy while the stream of the previous process is open.
            let looks_like_copy = error.contains("is a copy") && network().delivers_data_from_before(own.id);
            let is_expected = is_disk_error || has_lost_entries || is_refusal || looks_like_copy;
            assert!(is_expected, "m{machine} has ended: {error}");
        }
        self.check_step(machine);
        let own = &mut self.machines[machine];
        if let Some(node) = own.node().cloned() {
            let node = &node;
            own.disk.member_id = Some(node.local.settings().member_id);
            own.disk.head = self.history.observe(node, own.disk.head);
            if own.id.site == 0 {
                self.quorums.observe(node);
            }
            self.had_only_wrong_clock |=
                own.clock.error_secs != 0 && node.local.view().load().members.voter_count() == 1;
        }
        let Some(exit) = exit else { return };
        note(format!("m{machine} has ended: {exit:?}"));
        own.kill();
        if had_disk_error && self.rng.random() {
            note(format!("m{machine} loses power"));
            own.disk.lose_power(&mut self.rng);
        }
        (exit == Exit::Killed).then(|| count_branch("a process is killed in a system call"));
        self.quorums.on_end(own.disk.member_id);
        let is_replaced = std::fs::read_to_string(own.disk.dir.join("standby.json"))
            .is_ok_and(|json| json.contains("\"has_old_data\":true"));
        if is_replaced || !own.disk.has_log() {
            (own.disk.member_id, own.disk.head) = (None, None);
        }
        let pause = match exit {
            Exit::Member(End::Restart) => TICK,
            _ => Duration::from_millis(self.rng.random_range(200..4000)),
        };
        own.start_at = own.is_enabled.then_some(now() + pause);
    }

    fn begin_write(&mut self) {
        let serving: Vec<_> = self.machines.iter().filter(|machine| machine.node().is_some()).collect();
        let Some(Machine { process: Some(process), id, .. }) = serving.choose(&mut self.rng) else { return };
        let (node, site, responses) = (process.node().unwrap().clone(), id.site, self.responses.clone());
        self.next_write += 1;
        let write = self.next_write;
        self.begun_writes.push((write, id.machine, now()));
        process.spawn(async move {
            let request =
                PutRequest { key: history::KEY.into(), value: write.to_string().into(), ..PutRequest::default() };
            if node.keys.put(&User::ROOT.caller(&node), request).await.is_ok() && identity(&node) != 0 {
                responses.borrow_mut().push((write, site, identity(&node)));
            }
        });
    }

    /// Returns the member at the first site that has applied the most.
    pub fn newest_member(&self) -> Option<&Arc<Node>> {
        let nodes = self.machines.iter().filter(|machine| machine.id.site == 0).filter_map(Machine::node);
        nodes.max_by_key(|node| node.local.view().load().applied_index)
    }

    /// Returns whether all enabled members at the first site serve as one cluster, and it lacks no voter.
    pub fn is_healthy(&self) -> bool {
        let Some(newest) = self.newest_member() else { return false };
        let (view, leader) = (newest.local.view().load(), newest.local.raft_status().read().leader);
        let enabled = self.find(|machine| machine.is_enabled);
        let serves = |node: &Arc<Node>| {
            let (own, local) = (view.members.get(node.local.settings().member_id), &node.local);
            own.is_some_and(|own| !own.is_learner || local.settings().is_standby)
                && (identity(node), local.raft_status().read().leader) == (identity(newest), leader)
                && local.view().load().applied_index == view.applied_index
        };
        leader != 0
            && !self.machines.iter().filter_map(|machine| machine.process.as_ref()).any(|process| process.is_stopping())
            && enabled.len() == view.members.iter().count()
            && enabled.iter().all(|machine| self.machines[*machine].node().is_some_and(serves))
    }
}

pub fn peer_url(number: usize) -> String {
    format!("http://10.0.0.{}:2380", number + 1)
}

pub fn identity(node: &Node) -> u64 {
    node.local.peer_client().identity().random
}
