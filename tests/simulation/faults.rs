//! Executes the faults of a plan, and replaces members that have lost their data.

use std::path::Path;

use actd_kit::disk::{
    Disk, OpenMode,
    sim::{Fault as DiskFault, SimDisk},
};
use actd_replica::raft;
use actd_store::{
    apply,
    cluster::{Change, Members},
};
use rand::RngExt;
use tokio::sync::oneshot;

use super::{
    client::Operation,
    member::Member,
    plan::{Fault, MS, SECOND},
    world::{Event, TICK_PERCENT_RANGE, World, cluster_member},
};

impl World {
    pub fn run_planned_fault(&mut self, fault_number: usize) {
        if self.is_after_faults {
            return;
        }
        self.add_to_digest(&[fault_number as u64]);
        let fault = self.plan.faults[fault_number].fault.clone();
        self.add_to_timeline(|| format!("FAULT {fault:?}"));
        let has_effect = self.inject_fault(fault);
        // If the fault is impossible now, a member is paused instead, so that every run has faults.
        if has_effect || self.random_running_member().is_some_and(|m| self.pause_member(m, 300 * MS)) {
            self.stats.faults += 1;
        }
    }

    /// Executes a fault. Returns whether it has an effect.
    pub fn inject_fault(&mut self, fault: Fault) -> bool {
        let now = self.now;
        let fault = fault.with_valid_member(self.members.len());
        match fault {
            Fault::Crash { member, power_loss, downtime } => self.crash_and_restart(member, power_loss, downtime),
            Fault::CrashAll { power_loss, downtime } => {
                let crashed: Vec<bool> =
                    (0..self.members.len()).map(|m| self.crash_and_restart(m, power_loss, downtime)).collect();
                if crashed.len() > 1 && !(0..self.members.len()).any(|m| self.is_up(m)) {
                    self.count_branch("all members are down");
                }
                crashed.contains(&true)
            }
            Fault::Pause { member, duration } => self.pause_member(member, duration),
            Fault::LoseLeader { how, duration } => self.lose_leader(how, duration),
            Fault::Partition { links, duration } => {
                // A firewall drops packets, or rejects them.
                if self.rng.random_bool(0.3) {
                    links.iter().for_each(|(from, to)| self.refuse_connection(*from, *to));
                }
                self.block_links(&links, now + duration)
            }
            Fault::LossyNetwork { message_loss, duration } => {
                self.message_loss = (message_loss, now + duration);
                self.members.len() > 1
            }
            Fault::SlowDisk { member, extra_delay, duration } => {
                self.members[member].slow_disk = (extra_delay, now + duration);
                self.is_up(member)
            }
            Fault::SlowApply { member, extra_delay, duration } => {
                self.members[member].slow_apply = (extra_delay, now + duration);
                self.is_up(member)
            }
            Fault::DiskError { member, sync } => {
                let kind = if sync { DiskFault::Sync } else { DiskFault::Write };
                self.members[member].disk.plan_fault(kind, 1);
                self.is_up(member)
            }
            Fault::DiskFull { member, duration } => {
                let room = self.rng.random_range(0..3_000);
                self.members[member].disk.set_free_space(Some(room));
                self.members[member].disk_full_until = now + duration;
                self.schedule_after(duration, Event::DiskHasSpace(member));
                self.is_up(member)
            }
            Fault::FlipLogBit { member, place, downtime } => {
                let is_done = self.damage_log(member, downtime, |disk, index| flip_log_bit(disk, index, place));
                if is_done {
                    self.members[member].is_log_flipped = true;
                    self.count_branch("a bit of the log flipped");
                }
                is_done
            }
            Fault::LoseSyncedSectors { member, sectors, downtime } => {
                let is_done = self.damage_log(member, downtime, |disk, _| erase_synced_sectors(disk, sectors));
                if is_done {
                    self.count_branch("a log loses synced data");
                }
                is_done
            }
            Fault::LoseDisk { member, downtime } => self.lose_disk(member, downtime),
            Fault::Transfer { to } => {
                let id = self.members[to].id;
                let leads = |world: &World, m: usize| {
                    world.is_awake(m) && world.members[m].process.as_ref().is_some_and(|p| p.raft_state().is_leader)
                };
                let leader = (0..self.members.len()).find(|m| leads(self, *m) && *m != to);
                leader.is_some_and(|m| {
                    self.transfer_target = Some(to);
                    self.process(m)
                        .raft_tx
                        .control(raft::Control::TransferLeadership { to: id, cause: raft::ChangeCause::Operator });
                    self.process_effects(m);
                    true
                })
            }
            Fault::Stop { member } => {
                if !self.is_awake(member) {
                    return false;
                }
                // If the member is the leader, it transfers its leadership first.
                if self.process(member).raft_state().is_leader {
                    self.transfer_target = None;
                }
                self.process(member)
                    .raft_tx
                    .control(raft::Control::TransferLeadership { to: 0, cause: raft::ChangeCause::Stop });
                self.process_effects(member);
                let epoch = self.members[member].epoch;
                let transfer_time = self.random_number((MS, 500 * MS));
                self.schedule_after(transfer_time, Event::Stopped(member, epoch));
                true
            }
            Fault::StoreError { member, sync } => {
                if !self.is_up(member) {
                    return false;
                }
                self.members[member].store_fails = true;
                let stores = self.members[member].stores();
                let store = stores.current().expect("a running member has a store");
                store.with_faults(|faults| if sync { faults.writes_left = Some(0) } else { faults.commits = true });
                true
            }
            Fault::ReadError { member } => {
                self.members[member].read_fails = self.is_up(member);
                self.is_up(member)
            }
            Fault::Defragment { member } => {
                if !self.is_up(member) {
                    return false;
                }
                let is_compacting = self.process(member).is_compacting();
                self.members[member].defragments_during_compaction = !is_compacting;
                self.request_defragmentation(member);
                self.process_effects(member);
                // If no compaction is running, the defragmentation completes at once. This does not count as a fault.
                is_compacting
            }
            Fault::AddLearner => {
                let has_room =
                    |members: Members| members.iter().count() < 6 && !members.iter().any(|member| member.is_learner);
                let can_add = self.membership().is_some_and(has_room);
                if can_add {
                    self.add_member();
                }
                can_add
            }
            Fault::Promote => self.promote_learner(),
            Fault::Remove { member } => self.remove_member(member, 2),
            Fault::Shrink { remaining } => self.remove_next_voter(remaining),
            Fault::ClockChange { member, clock_change_ms, downtime } => {
                let clock = &mut self.members[member].clock_ms;
                *clock = clock.saturating_add_signed(clock_change_ms);
                self.members[member].has_changed_clock = true;
                // The member reads its clock only when it starts, so it is restarted.
                self.crash_and_restart(member, false, downtime)
            }
        }
    }

    pub fn request_defragmentation(&mut self, m: usize) {
        let (done, answer) = oneshot::channel();
        let process = self.process(m);
        process.apply_tx.control(apply::Control::Defragment(done));
        process.pending_defragmentations.push(answer);
    }

    /// Pauses the process of a member. Returns false if the member is not running.
    fn pause_member(&mut self, m: usize, duration: u64) -> bool {
        if self.is_up(m) {
            let until = self.now + duration;
            self.members[m].paused_until = self.members[m].paused_until.max(until);
            self.members[m].last_pause_end = self.members[m].paused_until;
        }
        self.is_up(m)
    }

    /// Crashes a member and schedules its restart. Returns false if the member was not running.
    fn crash_and_restart(&mut self, m: usize, power_loss: bool, downtime: u64) -> bool {
        let was_up = self.is_up(m);
        if was_up {
            self.crash_member(m, power_loss);
            self.restart_after(m, downtime);
        }
        was_up
    }

    /// Causes a power loss, and then calls `damage` with the disk and the index of the newest snapshot record, to
    /// damage the log. This happens to only one member in a run, so a quorum keeps its data. Returns whether the log
    /// was damaged.
    fn damage_log(&mut self, m: usize, downtime: u64, damage: impl FnOnce(&SimDisk, u64) -> Option<()>) -> bool {
        let is_first = self.members.iter().all(|member| !member.may_fail_to_start);
        if !is_first || !self.can_lose_data(m) || !self.is_up(m) {
            return false;
        }
        self.crash_and_restart(m, true, downtime);
        let config = self.plan.config.clone();
        let member = &mut self.members[m];
        // A log that cannot be opened is not damaged further.
        let Some(log_content) = member.log_content(&config) else { return false };
        let is_done = damage(&member.disk, log_content.snapshot_index).is_some();
        if is_done {
            member.content_before_damage = Some(log_content);
            member.may_fail_to_start = true;
        }
        is_done
    }

    /// Returns whether the cluster survives if this member loses its data. This is the case if the member is one of at
    /// least three voters, no voter has lost its data yet, and no member was removed.
    fn can_lose_data(&self, m: usize) -> bool {
        let Some(members) = self.membership() else { return false };
        let healthy = |id| self.member_index(id).is_some_and(|m| self.members[m].lost.is_none());
        let voters: Vec<u64> = members.iter().filter(|member| !member.is_learner).map(|member| member.id).collect();
        !self.has_removed_members
            && voters.len() >= 3
            && voters.iter().all(|id| healthy(*id))
            && voters.contains(&self.members[m].id)
    }

    /// Returns a random running member, or `None` if no member is running.
    fn random_running_member(&mut self) -> Option<usize> {
        let up: Vec<usize> = (0..self.members.len()).filter(|m| self.is_up(*m)).collect();
        (!up.is_empty()).then(|| up[self.rng.random_range(0..up.len())])
    }

    pub fn request_membership_change(&mut self, change: Change) {
        if let Some(m) = self.random_running_member() {
            self.start_operation(None, m, Operation::MembershipChange(change));
        }
    }

    /// Adds a new member as a learner. It may start before the other members know it.
    fn add_member(&mut self) -> usize {
        self.next_member += 1;
        let id = self.next_member << 32 | self.next_member;
        self.members.push(Member::new(id, true));
        let m = self.members.len() - 1;
        self.members[m].tick_percent = self.rng.random_range(TICK_PERCENT_RANGE);
        self.request_membership_change(Change::Add(cluster_member(id, true)));
        let delay = self.random_number((10 * MS, 2 * SECOND));
        self.restart_after(m, delay);
        self.count_branch("learner added");
        m
    }

    /// Promotes a learner that has almost caught up. Returns false if there is none.
    fn promote_learner(&mut self) -> bool {
        let Some(members) = self.membership() else { return false };
        let last_executed_index = self.checker.last_executed_index;
        for member in members.iter().filter(|member| member.is_learner) {
            let Some(m) = self.member_index(member.id) else { continue };
            if self.is_up(m) && self.process(m).applied_index() * 10 >= last_executed_index * 9 {
                self.request_membership_change(Change::Promote(member.id));
                return true;
            }
        }
        false
    }

    /// Removes a voter other than `remaining`, and schedules the removal of the next one. The leader is removed last.
    /// Returns whether a removal was requested.
    pub fn remove_next_voter(&mut self, remaining: usize) -> bool {
        let Some(members) = self.membership() else { return false };
        let voters =
            members.iter().filter(|member| !member.is_learner).filter_map(|member| self.member_index(member.id));
        let mut others: Vec<usize> = voters.collect();
        if !others.contains(&remaining) || !self.is_up(remaining) {
            return false;
        }
        others.retain(|m| *m != remaining);
        others.sort_by_key(|m| self.is_up(*m) && self.process(*m).raft_state().is_leader);
        let Some(next) = others.first() else {
            self.count_branch("one voter is left");
            return false;
        };
        let is_removed = self.remove_member(*next, 1);
        if is_removed {
            let pause = self.random_number((10 * MS, 500 * MS));
            self.schedule_after(pause, Event::Shrink(remaining));
        }
        is_removed
    }

    /// Requests the removal of a member, if the cluster can continue without it. As with `--strict-reconfig-check`, a
    /// quorum of the remaining voters must be running. At least `voters_min` voters must remain. Returns whether the
    /// removal was requested.
    fn remove_member(&mut self, m: usize, voters_min: usize) -> bool {
        let Some(members) = self.membership() else { return false };
        let id = self.members[m].id;
        let voters = members.iter().filter(|member| !member.is_learner);
        let others: Vec<u64> = voters.map(|member| member.id).filter(|other| *other != id).collect();
        let running_count = others.iter().filter(|id| self.member_index(**id).is_some_and(|m| self.is_up(m))).count();
        // After a fault has damaged the log of a member, no healthy member is removed.
        let is_data_safe = self.members.iter().all(|member| !member.may_fail_to_start);
        let can_remove =
            is_data_safe && members.get(id).is_some() && others.len() >= voters_min && running_count > others.len() / 2;
        if can_remove {
            self.has_removed_members = true;
            self.request_membership_change(Change::Remove(id));
            self.count_branch("member removed");
        }
        can_remove
    }

    /// Replaces a member whose data is lost: removes it, adds a new learner, and promotes the learner. This function is
    /// called repeatedly, because each step may fail.
    pub fn replace_lost_member(&mut self, m: usize) {
        if self.has_standbys() {
            return self.continue_joining(m);
        }
        if self.members[m].lost.as_deref() == Some(REMOVED) {
            return;
        }
        self.schedule_after(SECOND, Event::Replace(m));
        let id = self.members[m].id;
        let Some(members) = self.membership() else { return };
        if members.get(id).is_some() {
            return self.request_membership_change(Change::Remove(id));
        }
        let learners = members.iter().filter(|member| member.is_learner).count();
        let Some(new) = self.members[m].replaced_by else {
            if learners == 0 {
                self.members[m].replaced_by = Some(self.add_member());
            } else {
                self.promote_learner();
            }
            return;
        };
        let new = self.members[new].id;
        match members.get(new) {
            // If there are already learners, the new one may exceed their maximum number. So an existing learner is
            // promoted first.
            None if learners > 0 && self.promote_learner() => {}
            None => self.request_membership_change(Change::Add(cluster_member(new, true))),
            Some(member) if member.is_learner => drop(self.promote_learner()),
            Some(_) => {
                self.members[m].lost = Some(REMOVED.to_owned());
                self.count_branch("a lost member is replaced");
            }
        }
    }

    /// Returns whether all lost members are replaced, and no restart is pending.
    pub fn has_replaced_lost_members(&self) -> bool {
        let is_done = |member: &Member| match &member.lost {
            Some(reason) => reason == REMOVED,
            None => member.restart_at.is_none(),
        };
        self.members.iter().all(is_done) && self.has_repaired_itself()
    }
}

/// The value of `Member::lost` for members that were removed or replaced.
pub const REMOVED: &str = "removed";

const LOG_DIR: &str = "/member/wal";

/// Flips a bit in the part of the log that a starting member reads. `snapshot_index` is the index of the newest
/// snapshot record. `place` is a random number that selects the bit.
fn flip_log_bit(disk: &SimDisk, snapshot_index: u64, place: u64) -> Option<()> {
    let mut paths = list_segments(disk)?;
    let first = paths.iter().rposition(|(_, index)| *index <= snapshot_index)?;
    let written = paths.drain(first..).map(|(path, _)| {
        let bytes = disk.read(Path::new(&path)).ok()?;
        Some((path, written_bytes(&bytes), bytes))
    });
    let written: Vec<_> = written.collect::<Option<_>>()?;
    let total_bytes: usize = written.iter().map(|(_, end, _)| end).sum();
    let mut offset = place as usize % total_bytes.max(1);
    for (path, end, mut bytes) in written {
        if offset < end {
            bytes[offset] ^= 1 << (place >> 61);
            return overwrite_file(disk, &path, &bytes);
        }
        offset -= end;
    }
    None
}

/// Clears the last sectors of the log, as if they had never been written. The store may already contain the entries of
/// these sectors.
fn erase_synced_sectors(disk: &SimDisk, sectors: usize) -> Option<()> {
    let (path, _) = list_segments(disk)?.pop()?;
    let mut bytes = disk.read(Path::new(&path)).ok()?;
    let end = written_bytes(&bytes);
    let from = (end.div_ceil(SECTOR_BYTES)).saturating_sub(sectors) * SECTOR_BYTES;
    bytes[from..end].fill(0);
    overwrite_file(disk, &path, &bytes)
}

const SECTOR_BYTES: usize = 512;

/// Returns the length of the data in a file, without the zeros at the end, which are preallocated space.
fn written_bytes(bytes: &[u8]) -> usize {
    bytes.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1)
}

/// Returns the path and the first index of each log segment, oldest first.
fn list_segments(disk: &SimDisk) -> Option<Vec<(String, u64)>> {
    let mut names = disk.list(Path::new(LOG_DIR)).ok()?;
    names.retain(|name| name.ends_with(".wal"));
    names.sort();
    let index = |name: &str| u64::from_str_radix(name.strip_suffix(".wal")?.split_once('-')?.1, 16).ok();
    names.into_iter().map(|name| Some((format!("{LOG_DIR}/{name}"), index(&name)?))).collect()
}

/// Overwrites a file in place, which also works on a full disk.
fn overwrite_file(disk: &SimDisk, path: &str, bytes: &[u8]) -> Option<()> {
    let mut file = disk.open(Path::new(path), OpenMode::Existing).ok()?;
    file.write_at(0, bytes).ok()?;
    file.sync().ok().map(drop)
}
