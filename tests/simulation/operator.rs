//! The operator. It sets up a cluster, does a few things to it at random, and in the end expects it to be healthy.

use std::{collections::BTreeSet, process::ExitCode, time::Duration};

use actd_client::{
    admin::problems::{BACKUP_NOT_VISIBLE, CLUSTER_SPLIT},
    pb::etcdserverpb::{MemberAddRequest, MemberRemoveRequest},
};
use actd_kit::{actor::Knob, sim::count_branch};
use actd_replica::snapshot::download;
use actd_server::node::Caller;
use actd_store::cluster::{
    identity::{STANDBY_FILE, STOPPED_FILE},
    repair::Recovery,
};
use rand::{RngExt, SeedableRng, rngs::StdRng, seq::IndexedRandom};

use crate::{
    bucket::{self, bucket},
    checks::{SHORT_KEEP_RULE, list_backup},
    clients::clients,
    delays::delays,
    disk::Disk,
    log::{LINES, Line, last_error, note},
    machine::Machine,
    network::{Link, network},
    pods,
    process::lock,
    system_calls::{START_SECOND, now},
    world::{TICK, World, identity, peer_url, secs},
};

pub const WIPE_ONE: &str = "wipes a disk";
pub const WIPE_FIRST: &str = "wipes the only initial member";
pub const WIPE_FIRST_OF_KUBEADM: &str = "wipes the only initial member, which has the flags of etcd";
pub const SET_CLOCK: &str = "sets a clock wrong";
const BACKUP_URL: &str = "file:///bucket";
/// After the last fault, the cluster must be healthy within this time.
const RECOVERY_TIME: Duration = Duration::from_secs(90);

/// How a run goes on after an action.
#[derive(PartialEq)]
pub enum Outcome {
    /// The action is not possible in this cluster, or would be one that no raft survives.
    Skipped,
    Done,
    /// The cluster now waits for a decision, so the run ends.
    Stuck,
}

pub type Action = (&'static str, fn(&mut World) -> Outcome);

pub const ACTIONS: &[Action] = &[
    (WIPE_ONE, World::wipe_one),
    (WIPE_FIRST, World::wipe_first),
    ("wipes all disks", World::wipe_all),
    ("rolls back a disk", World::roll_back),
    ("starts a copy of a disk", World::start_copy),
    ("starts a twin", World::start_twin),
    ("restores the backup", World::restore),
    ("raises --max-learners", World::raise_max_learners),
    ("lets a member leave", World::leave),
    ("removes and adds a member", World::remove_and_add),
    ("switches a machine off", World::switch_off),
    ("recovers a cluster that is lost", World::recover_lost),
    ("recovers a member that is only cut off", World::recover_cut_off),
    (SET_CLOCK, World::set_clock_wrong),
    ("unmounts the backup", World::unmount_backup),
    (WIPE_FIRST_OF_KUBEADM, World::wipe_first_of_kubeadm),
    (pods::RESIZE, World::resize),
    ("begins again with a snapshot", World::begin_with_snapshot),
    ("hides the backup from members", World::hide_backup),
];

impl World {
    pub fn run_with_operator(&mut self, first_action: &Action) {
        network().snapshot_resets = Some(StdRng::seed_from_u64(self.faults.seed));
        // The other actions expect members with a list in their flags.
        let has_pods = first_action.0 == pods::RESIZE;
        if has_pods {
            self.set_up_pods()
        } else {
            self.set_up(first_action.0)
        }
        self.start_clients();
        self.run_between(1000, 6000);
        let (mut actions_left, mut outcome) = (if has_pods { 1 } else { self.rng.random_range(1..=3) }, Outcome::Done);
        for attempt in 0..20 {
            let (name, action) = if attempt == 0 { first_action } else { ACTIONS.choose(&mut self.rng).unwrap() };
            note(format!("OPERATOR {name}"));
            outcome = action(self);
            if outcome == Outcome::Skipped {
                continue;
            }
            count_branch(name);
            actions_left -= 1;
            if outcome == Outcome::Stuck || actions_left == 0 {
                break;
            }
            self.run_between(0, 8000);
        }
        note("OPERATOR waits for the end".to_owned());
        self.end_faults();
        if outcome != Outcome::Stuck {
            self.expect_health();
            if self.has_backup() {
                self.check_backup_follows();
            }
            if self.mix.clients > 0 && !clients().is_abandoned {
                self.end_clients();
            }
        }
        self.check_nothing_is_lost();
        self.check_snapshots();
        self.check_backup();
    }

    fn set_up(&mut self, first_action: &str) {
        // One initial member, to which two others may come, or three or five.
        let (initial, all) = *[(1, 1), (1, 1), (1, 3), (1, 3), (3, 3), (3, 3), (3, 3), (3, 3), (3, 3), (5, 5)]
            .choose(&mut self.rng)
            .unwrap();
        let (initial, all) = match first_action {
            WIPE_FIRST | WIPE_FIRST_OF_KUBEADM => (1, 3),
            // Only a single member deletes old objects while its clock is wrong.
            SET_CLOCK if self.chance(25) => (1, 1),
            _ => (initial, all),
        };
        self.flags.insert("initial-cluster", list_members(0..initial));
        self.flags.insert("initial-cluster-state", "auto".to_owned());
        // Fewer heartbeats make a run faster, but switch off early elections after a silence.
        if self.chance(75) {
            self.flags.insert("heartbeat-interval", "200".to_owned());
        }
        self.flags.insert("replace-after", "10s".to_owned());
        if self.chance(70) {
            self.flags.insert("backup-url", BACKUP_URL.to_owned());
            if self.chance(50) {
                self.flags.insert("backup-keep", SHORT_KEEP_RULE.to_owned());
            }
        }
        if self.chance(30) {
            // New members then get a snapshot.
            self.flags.extend([("snapshot-count", "10".to_owned()), ("snapshot-catchup-entries", "5".to_owned())]);
        }
        network().delay = if self.chance(50) { TICK } else { Duration::ZERO };
        note(format!("{initial} of {all} members are initial ones; {:?}", self.flags));
        self.history.allowed_clusters = 1;
        let interval_max = [None, Some(secs(8)), Some(secs(20))][self.rng.random_range(0..3)];
        self.faults.interval_max = interval_max.filter(|_| self.chance(30));
        for number in 0..all {
            let machine = self.add_machine(0, number);
            if number >= initial {
                let members = list_members((0..initial).chain([number]));
                self.machines[machine].flags.insert("initial-cluster", members);
                self.run_until(secs(30), |world| world.machines[0].node().is_some());
            }
            self.start(machine);
            self.run_between(0, 500);
        }
        if initial == 3 && first_action == WIPE_ONE && self.chance(60) {
            self.wipe_beside_outdated_member();
        }
        if all > 1 && self.chance(35) {
            self.run_until(secs(40), World::is_healthy);
            self.add_standby();
        }
        self.run_until(secs(40), World::is_healthy);
        self.faults.interval_max = interval_max;
    }

    fn has_backup(&self) -> bool {
        self.flags.contains_key("backup-url")
    }

    pub fn add_standby(&mut self) -> usize {
        let machine = self.add_machine(0, self.machines.len());
        self.machines[machine].flags.insert("standby", "true".to_owned());
        self.start(machine);
        machine
    }

    /// Returns the machines of the voters, if each of them has its data.
    fn voters(&self) -> Option<Vec<usize>> {
        let view = self.newest_member()?.local.view().load_full();
        let machine_of = |id| self.find(|machine| machine.disk.member_id == Some(id)).first().copied();
        view.members.iter().filter(|member| !member.is_learner).map(|member| machine_of(member.id)).collect()
    }

    /// Ends the faults for an action that is safe only in a healthy cluster.
    fn without_faults(&mut self, action: impl FnOnce(&mut Self) -> Outcome) -> Outcome {
        let interval_max = self.end_faults();
        // A member serves its clients while its log stalls, so it looks healthy.
        let delayed_until = delays().log_delayed_until;
        self.run_for(delayed_until.saturating_sub(now()));
        self.expect_health();
        let outcome = action(self);
        self.faults.interval_max = interval_max;
        outcome
    }

    pub fn expect_health(&mut self) {
        let (since, end) = (self.history.acknowledged.len(), now() + RECOVERY_TIME);
        let has_written = |world: &Self| {
            let own = world.newest_member().map(|node| identity(node));
            world.history.acknowledged[since..].iter().any(|(_, identity)| Some(*identity) == own)
        };
        while !self.run_until(secs(10), |world| world.is_healthy() && has_written(world)) {
            assert!(now() < end, "the cluster does not become healthy: {}", last_error());
            self.make_room_for_learners();
            self.add_removed_members();
        }
    }

    /// Follows the advice of members that wait because they were removed.
    fn add_removed_members(&mut self) {
        let advises = |line: &&Line| line.time + secs(8) > now() && line.text.contains("to let it join again");
        let waiting: BTreeSet<usize> = lock(&LINES).iter().filter(advises).filter_map(|line| line.machine).collect();
        for machine in waiting {
            let Some(via) = self.choose(|machine| machine.node().is_some()) else { return };
            if self.machines[machine].disk.has_log() {
                continue;
            }
            let request =
                MemberAddRequest { peer_urls: vec![self.machines[machine].url().to_owned()], is_learner: true };
            let added =
                self.call(via, secs(8), async |node| node.members.member_add(&Caller::MEMBER, request).await.map(drop));
            note(format!("member add of m{machine} at m{via}: {added:?}"));
            if format!("{added:?}").contains("TooManyLearners") {
                self.set_max_learners(5, |_| {});
            }
        }
    }

    /// Follows the advice of members that find no place as a learner.
    fn make_room_for_learners(&mut self) {
        let advises = |line: &Line| line.time + secs(6) > now() && line.text.contains("as --max-learners allows");
        if lock(&LINES).iter().any(advises) {
            self.set_max_learners(5, |_| {});
        }
    }

    /// Restarts one member after another with the new value, and calls `after_each`.
    fn set_max_learners(&mut self, value: usize, mut after_each: impl FnMut(&mut Self)) {
        self.flags.insert("max-learners", value.to_string());
        for machine in self.find(|_| true) {
            self.machines[machine].flags.insert("max-learners", value.to_string());
            if self.machines[machine].is_enabled {
                self.restart(machine);
            }
            after_each(self);
        }
    }

    fn wipe(&mut self, machine: usize) {
        self.kill(machine);
        note(format!("m{machine} loses its disk"));
        self.machines[machine].disk = Disk::empty();
    }

    /// Chooses a member whose loss the cluster survives.
    fn choose_dispensable(&mut self) -> Option<usize> {
        // A change of the members may be on its way that counts on the votes of all.
        let is_settled = self.find(|machine| machine.is_enabled && machine.disk.member_id.is_none()).is_empty();
        // With a standby, an entry that is on its way may remove another voter.
        let newest = self.newest_member()?;
        let has_standby = newest.local.view().load().members.iter().any(|member| member.is_learner);
        let is_settled = is_settled && !(has_standby && self.quorums.has_unapplied_entry(identity(newest)));
        self.voters().filter(|voters| voters.len() >= 3 && is_settled)?.choose(&mut self.rng).copied()
    }

    /// Kills another voter now and then, which is the wrong moment for most actions. Returns it.
    fn kill_another(&mut self, machine: usize) -> Option<usize> {
        let others: Vec<_> = self.voters()?.into_iter().filter(|other| *other != machine).collect();
        let other = others.choose(&mut self.rng).copied().filter(|_| self.chance(40))?;
        self.kill(other);
        self.run_between(0, 7000);
        Some(other)
    }

    /// The machine returns without a file that tells it of its replacement.
    pub fn lose_voter_until_it_is_replaced(&mut self) {
        self.expect_health();
        let Some(machine) = self.choose_dispensable() else { return };
        let id = self.machines[machine].disk.member_id.unwrap();
        self.wipe(machine);
        let is_replaced = |world: &Self| {
            clients().checker.members().voters().iter().filter(|other| **other != id).count() == world.mix.voters
        };
        assert!(self.run_until(secs(20), is_replaced), "no standby replaces a lost voter");
        count_branch("a standby replaces a voter that has lost its disk");
        self.start(machine);
    }

    fn wipe_one(&mut self) -> Outcome {
        // Unless the flags of a member name others, it needs the care of `wipe_first`.
        let chosen = self.choose_dispensable();
        let chosen = chosen.filter(|machine| self.machines[*machine].flags["initial-cluster"].contains(','));
        chosen.map_or(Outcome::Skipped, |machine| self.wipe_and_start(machine))
    }

    /// Its flags do not name the members that have the data now.
    fn wipe_first(&mut self) -> Outcome {
        if self.machines[0].flags["initial-cluster"].contains(',') {
            return Outcome::Skipped;
        }
        // It can only learn of members that can reach it.
        self.without_faults(|world| {
            if world.choose_dispensable().is_none() {
                return Outcome::Skipped;
            }
            world.wipe_and_start(0);
            world.expect_health();
            Outcome::Done
        })
    }

    /// With `--initial-cluster-state=new`, it creates an empty cluster. It must stop, until the operator lets it join.
    fn wipe_first_of_kubeadm(&mut self) -> Outcome {
        if self.machines[0].flags["initial-cluster"].contains(',')
            || self.machines[0].flags.contains_key("initial-snapshot")
        {
            return Outcome::Skipped;
        }
        self.without_faults(|world| {
            if world.choose_dispensable().is_none() || !world.voters().unwrap().contains(&0) {
                return Outcome::Skipped;
            }
            let earlier: BTreeSet<_> = world.history.last_acknowledged.keys().copied().collect();
            world.history.allowed_clusters += 1;
            world.abandon_clients();
            world.wipe(0);
            world.machines[0].flags.insert("initial-cluster-state", "new".to_owned());
            world.start(0);
            let is_stopped = |world: &Self| world.machines[0].disk.dir.join(STOPPED_FILE).exists();
            assert!(world.run_until(secs(8), is_stopped), "a member serves an empty cluster beside its earlier one");
            world.run_between(0, 3000);
            world.kill(0);
            world.start(0);
            world.run_between(1000, 3000);
            assert!(world.machines[0].node().is_none(), "a member serves an empty cluster after a restart");
            run_tool(format!("actdctl member rejoin --data-dir={}", world.machines[0].disk.dir.display()));
            // The operator has given up the writes of the empty cluster.
            world.history.last_acknowledged.retain(|cluster, _| earlier.contains(cluster));
            (world.machines[0].disk.member_id, world.machines[0].disk.head) = (None, None);
            world.expect_health();
            world.machines[0].flags.insert("initial-cluster-state", "auto".to_owned());
            Outcome::Done
        })
    }

    /// After the loss of all disks, with `--initial-snapshot`. One member is late. The flag stays for the later
    /// actions.
    fn begin_with_snapshot(&mut self) -> Outcome {
        struct File(Vec<u8>);
        impl download::Receiver for File {
            fn is_connected(&self) -> bool {
                true
            }

            fn send_part(&mut self, part: download::Part) -> bool {
                self.0.extend_from_slice(&part.blob);
                true
            }
        }
        if self.has_backup() || self.machines.iter().any(|machine| machine.flags.contains_key("standby")) {
            return Outcome::Skipped;
        }
        self.without_faults(|world| {
            let (mut file, path) = (File(Vec::new()), std::path::PathBuf::from("snapshot.db"));
            download::send(
                &**world.newest_member().unwrap().local.storage(),
                &mut file,
                &Knob::all_of("snapshotter")[0],
            )
            .unwrap();
            std::fs::write(&path, file.0).unwrap();
            let revision = world.newest_member().unwrap().local.view().load().kv.revision;
            let machines = world.lose_everything();
            world.history.allowed_clusters += 1;
            let members = list_members(machines.iter().copied());
            for machine in machines {
                let flags = [("initial-cluster", members.clone()), ("initial-snapshot", path.display().to_string())];
                world.machines[machine].flags.extend(flags);
                world.start(machine);
                world.run_between(0, 10_000);
            }
            world.expect_health();
            let first_revision = world.newest_member().unwrap().local.peer_client().identity().first_revision;
            assert!(first_revision >= revision, "the new cluster lacks the data of the snapshot");
            Outcome::Done
        })
    }

    fn hide_backup(&mut self) -> Outcome {
        if !self.has_backup() || self.machines.len() == 1 || self.machines.iter().any(|machine| machine.id.site != 0) {
            return Outcome::Skipped;
        }
        self.without_faults(|world| {
            bucket()
                .faults
                .extend(world.find(|_| true).into_iter().map(|machine| (machine, bucket::Fault::FindsNothing)));
            let is_reported = |world: &Self| {
                let mut nodes = world.machines.iter().filter_map(Machine::node);
                nodes.any(|node| node.health().problems.iter().any(|problem| problem.id == BACKUP_NOT_VISIBLE.id))
            };
            assert!(world.run_until(secs(100), is_reported), "no member reports that it does not see the backup");
            bucket().faults.clear();
            Outcome::Done
        })
    }

    fn wipe_and_start(&mut self, machine: usize) -> Outcome {
        self.wipe(machine);
        let other = self.find(|other| other.is_enabled).choose(&mut self.rng).copied().filter(|_| self.chance(40));
        other.into_iter().for_each(|other| self.kill(other));
        self.run_between(0, 3000);
        self.start(machine);
        self.run_between(3000, 12_000);
        other.into_iter().for_each(|other| self.start(other));
        Outcome::Done
    }

    /// One member is cut off before it learns that the others have started. Later it is the only one that answers.
    fn wipe_beside_outdated_member(&mut self) {
        let interval_max = self.end_faults();
        count_branch("wipes a disk beside an outdated member");
        self.run_until(secs(30), |world| world.machines.iter().any(|machine| machine.disk.has_log()));
        self.run_until(secs(30), |world| world.machines.iter().all(|machine| machine.disk.has_log()));
        self.set_links(2, Some(Link::Cut));
        self.run_between(5000, 8000);
        self.kill(1);
        self.wipe(0);
        self.set_links(2, None);
        self.start(0);
        self.run_between(8000, 12_000);
        self.start(1);
        self.faults.interval_max = interval_max;
    }

    /// With a backup, the members must not begin again without its data.
    fn wipe_all(&mut self) -> Outcome {
        if !list_backup().iter().any(|series| !series.bases.is_empty()) {
            return Outcome::Skipped;
        }
        self.end_faults();
        let enabled = self.lose_everything();
        enabled.into_iter().for_each(|machine| self.start(machine));
        self.run_for(secs(28));
        Outcome::Stuck
    }

    /// Returns the machines that were enabled.
    fn lose_everything(&mut self) -> Vec<usize> {
        self.abandon_clients();
        let enabled = self.find(|machine| machine.is_enabled);
        self.find(|_| true).into_iter().for_each(|machine| self.wipe(machine));
        self.history.confirm_loss();
        // A restored cluster has the same ids.
        self.quorums.down_since.clear();
        enabled
    }

    fn roll_back(&mut self) -> Outcome {
        self.without_faults(|world| {
            let Some(machine) = world.choose_dispensable() else { return Outcome::Skipped };
            let old = world.machines[machine].disk.copy();
            world.run_between(1000, 6000);
            world.kill(machine);
            world.machines[machine].disk = Disk { has_lost_entries: true, ..old };
            world.start(machine);
            // It either catches up, or says that it has lost entries.
            if !world.run_until(secs(15), World::is_healthy) {
                world.wipe(machine);
                world.start(machine);
            }
            world.expect_health();
            Outcome::Done
        })
    }

    /// The copy has the flags of the original. It runs beside it, or at another site.
    fn start_copy(&mut self) -> Outcome {
        self.without_faults(|world| {
            let voters = world.voters().unwrap();
            let original = *voters.choose(&mut world.rng).unwrap();
            // The copy of the only voter is a cluster of its own.
            let site = if voters.len() == 1 { world.machines.len() } else { 0 };
            let copy = world.add_machine(site, world.machines.len());
            let mut flags = world.machines[original].flags.clone();
            flags.insert("listen-peer-urls", peer_url(copy));
            (world.machines[copy].flags, world.machines[copy].disk) = (flags, world.machines[original].disk.copy());
            world.machines[copy].disk.has_lost_entries = true;
            world.run_between(0, 2000);
            world.start(copy);
            world.run_between(3000, 12_000);
            if site == 0 {
                world.wipe(copy);
                world.quorums.on_start(world.machines[original].disk.member_id);
            }
            Outcome::Done
        })
    }

    /// A second cluster at another site, with the same ids and the same backup.
    fn start_twin(&mut self) -> Outcome {
        let (site, initial) = (self.machines.len(), self.flags["initial-cluster"].split(',').count());
        // If the first cluster does not exist yet, the twin's backup rightly prevents its creation.
        if !self.has_backup() || initial > 3 || self.history.acknowledged.is_empty() {
            return Outcome::Skipped;
        }
        for number in 0..initial {
            let machine = self.add_machine(site, number);
            self.machines[machine].flags.insert("initial-cluster-state", "new".to_owned());
            self.start(machine);
        }
        self.run_between(3000, 8000);
        // Another member then looks for the series to continue.
        self.find(|machine| machine.is_enabled).into_iter().for_each(|machine| self.restart(machine));
        Outcome::Done
    }

    fn restart(&mut self, machine: usize) {
        self.stop(machine);
        self.start(machine);
        self.run_until(secs(5), |world| world.machines[machine].node().is_some());
    }

    /// After the loss of all disks, restores some members. The others start empty.
    fn restore(&mut self) -> Outcome {
        let own = self.newest_member().map(|node| identity(node));
        let series = list_backup().into_iter().filter(|series| Some(series.id.identity) == own);
        let Some((span, series)) = series.filter_map(|series| Some((series.spans().pop()?, series))).next() else {
            return Outcome::Skipped;
        };
        // A restore rightly refuses a second that occurred twice.
        let seconds = Vec::from_iter((span.first..=span.last).filter(|second| !series.has_repeated(*second)));
        let series = series.name();
        if seconds.is_empty() || span.last > START_SECOND + now().as_secs() {
            return Outcome::Skipped;
        }
        let interval_max = self.end_faults();
        let mut machines = self.lose_everything();
        machines.retain(|machine| !self.machines[*machine].flags.contains_key("standby"));
        let members = list_members(machines.iter().copied());
        let at = actd_replica::backup::format_second(seconds[self.rng.random_range(0..seconds.len())]);
        let restore = |world: &mut Self, machine: usize| {
            world.wipe(machine);
            let dir = world.machines[machine].disk.dir.display();
            let command = format!(
                "actdctl restore --from={BACKUP_URL} --series={series} --at={at} --name=m{machine} --data-dir={dir} \
                 --initial-cluster={members} --initial-cluster-token=etcd-cluster"
            );
            run_tool(command);
        };
        let restored = self.rng.random_range(1..=machines.len());
        self.history.allowed_clusters += 1;
        for (i, machine) in machines.iter().enumerate() {
            let flags = &mut self.machines[*machine].flags;
            flags.extend([("initial-cluster", members.clone()), ("initial-cluster-state", "auto".to_owned())]);
            if i < restored {
                restore(self, *machine);
            }
        }
        machines.iter().for_each(|machine| self.start(*machine));
        self.run_between(6000, 12_000);
        // Without a quorum, the others cannot join, and advise this.
        for machine in machines[restored..].iter().filter(|_| restored * 2 <= machines.len()) {
            restore(self, *machine);
            self.start(*machine);
        }
        self.faults.interval_max = interval_max;
        Outcome::Done
    }

    /// Standbys join while the members have different values.
    fn raise_max_learners(&mut self) -> Outcome {
        if self.flags.contains_key("max-learners") {
            return Outcome::Skipped;
        }
        let mut restarts_left = self.rng.random_range(1..=self.machines.len()) as isize;
        self.set_max_learners(3, |world| {
            restarts_left -= 1;
            if restarts_left == 0 {
                world.add_standby();
                world.add_standby();
                world.run_between(2000, 10_000);
            }
        });
        Outcome::Done
    }

    /// The service manager starts the member again. It must wait until the operator adds it.
    fn leave(&mut self) -> Outcome {
        let Some(machine) = self.choose_dispensable() else { return Outcome::Skipped };
        let (other, patience) = (self.kill_another(machine), self.time_between(100, 15_000));
        let id = self.machines[machine].disk.member_id;
        let result = self.call(machine, patience, async |node| node.members.leave(async || {}).await);
        note(format!("leave at m{machine}: {result:?}"));
        self.run_between(0, 5000);
        other.into_iter().for_each(|other| self.start(other));
        // The process ends before the call does.
        if self.newest_member().zip(id).is_some_and(|(node, id)| node.local.view().load().members.is_removed(id)) {
            self.run_for(secs(10));
            let disk = &self.machines[machine].disk;
            // A standby may have replaced it at the same time.
            let has_joined = disk.member_id.is_some() && disk.member_id != id && !disk.dir.join(STANDBY_FILE).exists();
            assert!(!has_joined, "a restart has undone `member leave`");
            self.add_removed_members();
        }
        Outcome::Done
    }

    /// As with etcd: `member remove`, an empty disk, `member add`, and `--initial-cluster-state=existing`.
    fn remove_and_add(&mut self) -> Outcome {
        let Some(machine) = self.choose_dispensable() else { return Outcome::Skipped };
        let Some(via) = self.choose(|machine| machine.node().is_some()) else { return Outcome::Skipped };
        // Nobody calls a removed member. If its flags name no other one, it would create a cluster.
        if !self.machines[machine].flags["initial-cluster"].contains(',') {
            return Outcome::Skipped;
        }
        let (id, url) = (self.machines[machine].disk.member_id.unwrap(), self.machines[machine].url().to_owned());
        let other = self.kill_another(machine).filter(|_| self.machines[machine].is_enabled);
        let remove = async move |node: std::sync::Arc<actd_server::node::Node>| {
            node.members.member_remove(&Caller::MEMBER, MemberRemoveRequest { id }).await.map(drop)
        };
        self.quorums.removed_by_hand.insert(id);
        let removed = self.call(via, secs(8), remove);
        note(format!("member remove of m{machine} at m{via}: {removed:?}"));
        if let Some(Ok(())) = removed {
            self.wipe(machine);
            let via = self.choose(|machine| machine.node().is_some()).unwrap_or(via);
            let request = MemberAddRequest { peer_urls: vec![url], is_learner: true };
            let added = self.call(via, secs(8), async |node| node.members.member_add(&Caller::MEMBER, request).await);
            note(format!("member add at m{via}: {:?}", added.map(|added| added.map(drop))));
            self.start(machine);
        }
        self.run_between(0, 5000);
        other.into_iter().for_each(|other| self.start(other));
        Outcome::Done
    }

    /// For so long that a standby takes its place.
    fn switch_off(&mut self) -> Outcome {
        let Some(machine) = self.choose(|machine| machine.is_enabled) else { return Outcome::Skipped };
        self.kill(machine);
        self.run_between(8000, 20_000);
        self.start(machine);
        Outcome::Done
    }

    /// Does what `actdctl recover` does after the operator has confirmed it.
    fn recover(&mut self, survivor: usize) {
        self.abandon_clients();
        // The log of a leader still grows, which would make the request void.
        let leads = |node: &std::sync::Arc<actd_server::node::Node>| {
            node.local.raft_status().read().leader == node.local.settings().member_id
        };
        self.run_until(secs(15), |world| !world.machines[survivor].node().is_some_and(leads));
        let node = self.machines[survivor].node().unwrap().clone();
        let (local, view) = (&node.local, node.local.view().load_full());
        let request = Recovery {
            format: Recovery::FORMAT,
            member_id: local.settings().member_id,
            last_index: local.raft_status().read().last_index,
            standbys: view.members.iter().filter(|member| local.is_standby(member)).map(|member| member.id).collect(),
            unix_secs: (START_SECOND + now().as_secs()).saturating_add_signed(self.machines[survivor].clock.error_secs),
        };
        note(format!("recover at m{survivor}: {request:?}"));
        let path = self.machines[survivor].disk.dir.join("member").join(Recovery::FILE);
        std::fs::write(path, serde_json::to_vec(&request).unwrap()).unwrap();
        self.history.allowed_clusters += 1;
        let earlier = identity(&node);
        self.history.recovered.push(earlier);
        drop(node);
        let is_recovered = |world: &Self| world.machines[survivor].node().is_some_and(|node| identity(node) != earlier);
        assert!(self.run_until(secs(20), is_recovered), "the survivor does not recover the cluster");
    }

    /// The other members return later, without their data.
    fn recover_lost(&mut self) -> Outcome {
        self.without_faults(|world| {
            let mut lost = world.find(|machine| machine.is_enabled);
            let survivor = lost.swap_remove(world.rng.random_range(0..lost.len()));
            if world.voters().unwrap().len() < 3 {
                return Outcome::Skipped;
            }
            lost.iter().for_each(|machine| world.wipe(*machine));
            world.history.confirm_loss();
            world.run_for(secs(4));
            world.history.confirm_loss();
            world.recover(survivor);
            for machine in lost {
                world.start(machine);
                world.run_between(0, 3000);
            }
            Outcome::Done
        })
    }

    /// The others go on meanwhile, so there are two clusters when the network heals.
    fn recover_cut_off(&mut self) -> Outcome {
        self.without_faults(|world| {
            let Some(survivor) = world.choose_dispensable() else { return Outcome::Skipped };
            world.set_links(survivor, Some(Link::Cut));
            world.run_between(6000, 9000);
            world.recover(survivor);
            world.set_links(survivor, None);
            world.run_for(secs(15));
            let nodes = || world.machines.iter().filter(|machine| machine.id.site == 0).filter_map(Machine::node);
            let is_split = nodes().map(|node| identity(node)).collect::<BTreeSet<_>>().len() > 1;
            let is_reported = nodes().any(|node| node.health().problems.iter().any(|p| p.id == CLUSTER_SPLIT.id));
            assert!(is_reported || !is_split, "two clusters run, and no member reports it");
            Outcome::Stuck
        })
    }

    fn set_clock_wrong(&mut self) -> Outcome {
        let Some(machine) = self.choose(|machine| machine.is_enabled) else { return Outcome::Skipped };
        if self.machines.len() == 1 {
            self.run_between(0, 25_000);
        }
        let error = *[-3600, -10, 10, 3600, 40 * 86_400].choose(&mut self.rng).unwrap();
        note(format!("the clock of m{machine} is wrong by {error} s"));
        (self.machines[machine].clock.error_secs, self.had_wrong_clock) = (error, true);
        if self.chance(30) {
            self.restart(machine);
        }
        self.run_between(3000, 20_000);
        note(format!("the clock of m{machine} is right again"));
        self.machines[machine].clock.error_secs = 0;
        Outcome::Done
    }

    fn unmount_backup(&mut self) -> Outcome {
        if !self.has_backup() {
            return Outcome::Skipped;
        }
        bucket().faults.extend(self.find(|_| true).into_iter().map(|machine| (machine, bucket::Fault::LosesUploads)));
        self.run_between(1000, 4000);
        bucket().faults.clear();
        Outcome::Done
    }
}

fn run_tool(command: String) {
    note(command.clone());
    let args: Vec<_> = command.split(' ').map(Into::into).collect();
    assert_eq!(std::thread::spawn(move || actd_ctl::run(&args)).join().unwrap(), ExitCode::SUCCESS);
}

/// Returns a value for `--initial-cluster`.
pub fn list_members(numbers: impl Iterator<Item = usize>) -> String {
    numbers.map(|number| format!("m{number}={}", peer_url(number))).collect::<Vec<_>>().join(",")
}
