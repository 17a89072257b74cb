//! The guarantees that `history.rs` does not check.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use actd_client::{
    admin::problems::{ACTOR_PAUSED, Severity},
    pb::{raftpb::ConfChange, record::KeyValue},
};
use actd_kit::{backup_options::BackupUrl, sim::count_branch};
use actd_replica::backup::{
    Error, catalog,
    catalog::{Goal, Object, Series},
    replay::replay,
    target::Target,
};
use actd_server::node::Node;
use actd_store::cluster::Change;
use bytes::Bytes;
use prost::Message;
use rand::seq::IndexedRandom;
use tracing::Level;

use crate::{
    bucket::{Deletion, bucket},
    delays::delays,
    history::{KEY, WriteId, parse_write},
    log::{LINES, Line, note},
    mix::Focus,
    process::lock,
    system_calls::{START_SECOND, now},
    world::{TICK, World, identity, ms, secs},
};

/// Must happen in a long run.
pub const SNAPSHOT_CONTINUED: &str = "a snapshot has continued in its middle, and has arrived";
/// A member must have said what it waits for after this time.
const REPORT_TIME: Duration = Duration::from_secs(25);
/// A restored second may lack the writes of this time before it (`backup::timeline::ROUND_GAP_MAX`).
const BACKUP_LAG_MAX: Duration = Duration::from_secs(2);
/// Number of seconds that are restored of each series, besides the first and the last of each period.
const SAMPLED_SECONDS: usize = 6;
/// The shorter of the two values of `--backup-keep`.
pub const SHORT_KEEP_RULE: &str = "every 1s for 30s, every 10s for 40s";

/// Checks that no change of the members costs the quorum.
#[derive(Default)]
pub struct Quorums {
    /// By identity.
    clusters: BTreeMap<u64, Cluster>,
    /// Since when each member does not run.
    pub down_since: BTreeMap<u64, Duration>,
    /// The members that `member remove` has named. As in etcd, it judges only by the connections at that moment.
    pub removed_by_hand: BTreeSet<u64>,
}

#[derive(Default)]
struct Cluster {
    applied_index: u64,
    voters: BTreeSet<u64>,
    /// When each log index was first seen.
    appended_at: BTreeMap<u64, Duration>,
}

impl Quorums {
    pub fn on_start(&mut self, member_id: Option<u64>) {
        member_id.map(|id| self.down_since.remove(&id));
    }

    pub fn on_end(&mut self, member_id: Option<u64>) {
        member_id.map(|id| self.down_since.entry(id).or_insert(now()));
    }

    /// Returns whether some log of the cluster has an entry that no member has applied yet.
    pub fn has_unapplied_entry(&self, identity: u64) -> bool {
        let cluster = self.clusters.get(&identity);
        cluster.is_some_and(|cluster| cluster.appended_at.range(cluster.applied_index + 1..).next().is_some())
    }

    pub fn observe(&mut self, node: &Node) {
        let (cluster, view) = (self.clusters.entry(identity(node)).or_default(), node.local.view().load());
        cluster.appended_at.entry(node.local.raft_status().read().last_index).or_insert(now());
        if view.applied_index <= cluster.applied_index {
            return;
        }
        let voters = view.members.iter().filter(|member| !member.is_learner).map(|member| member.id).collect();
        // A member that fails later cannot be foreseen.
        let proposed_at = cluster.appended_at.range(cluster.applied_index + 1..).map(|(_, time)| *time).min();
        let was_down = |id: &&u64| self.down_since.get(id).is_some_and(|since| Some(*since + secs(3)) < proposed_at);
        let has_quorum = |voters: &BTreeSet<u64>| voters.iter().filter(was_down).count() * 2 < voters.len();
        let is_by_hand = cluster.voters.difference(&voters).any(|id| self.removed_by_hand.contains(id));
        assert!(
            !has_quorum(&cluster.voters) || has_quorum(&voters) || is_by_hand,
            "a change of the members has cost the quorum: {:x?} became {voters:x?}",
            cluster.voters
        );
        (cluster.applied_index, cluster.voters) = (view.applied_index, voters);
    }
}

impl World {
    /// Checks a step of a replacement that a leader proposes, against the responses that the others have really sent.
    pub fn check_proposed_change(&self, machine: usize, data: Bytes) {
        let (own, change) = (&self.machines[machine], Change::decode(&ConfChange::decode(data).unwrap()).unwrap());
        let (Some(node), changed) = (own.node(), change.member_id()) else { return };
        let (leader, members) = (node.local.settings().member_id, node.local.view().load().members.clone());
        let is_promotion = matches!(change, Change::Promote(_)) && members.missing_voters() > 0;
        let replace_after = Duration::from_secs(
            own.flags.get("replace-after").map_or(0, |text| text.trim_end_matches('s').parse().unwrap()),
        );
        // Otherwise responses may have arrived much later than they were sent, or never.
        let is_timely = |since: Duration| self.last_link_fault.max(own.disturbed_until) + since < now();
        let silence = |id| {
            if id == leader {
                Duration::ZERO
            } else {
                now() - delays().responded_at.get(&(own.id.site, id, leader)).copied().unwrap_or_default()
            }
        };
        let mut voters = members.conf_state().voters;
        match &change {
            Change::Replace(record) => {
                let is_gone = silence(changed) + ms(400) > replace_after || !record.reason.starts_with("was gone");
                // Its first response may still be on its way.
                let has_just_returned = delays().silence.get(&(own.id.site, changed, leader)).is_some_and(|silence| {
                    silence.end - silence.start + ms(400) > replace_after && now() < silence.end + ms(300)
                });
                assert!(
                    is_gone || has_just_returned || !is_timely(replace_after),
                    "m{machine} replaces {changed:x}, which has responded {:?} ago",
                    silence(changed)
                );
                voters.retain(|id| *id != changed);
                count_branch("a leader removes a member that is gone");
            }
            Change::Promote(_) if is_promotion && self.mix.focus == Focus::Standbys => voters.push(changed),
            _ => return,
        }
        let live = voters.iter().filter(|id| silence(**id) <= ms(800)).count();
        let is_checked = is_timely(secs(1)) && self.mix.focus == Focus::Standbys;
        assert!(2 * live > voters.len() || !is_checked, "m{machine} proposes {change:?} without a live quorum");
    }

    /// Checks that members say what they wait for: in their log until they serve clients, and then as a problem.
    pub fn check_reports(&mut self) {
        for machine in &mut self.machines {
            let has_leader = machine.node().is_some_and(|node| node.local.raft_status().read().leader != 0);
            if machine.process.is_none() || has_leader || machine.frozen_until + secs(1) > now() {
                machine.last_contact = now();
            }
            if now() < machine.last_contact + REPORT_TIME {
                continue;
            }
            let tells_reason = |line: &Line| {
                line.machine == Some(machine.id.machine)
                    && (line.level <= Level::WARN || line.text.starts_with("not serving clients yet"))
            };
            let is_reported = match machine.node() {
                Some(node) => node.health().problems.iter().any(|problem| {
                    problem.severity == Severity::Critical
                        || problem.is(&ACTOR_PAUSED) && problem.details().starts_with("monitor")
                }),
                None => lock(&LINES).iter().rev().take_while(|line| line.time + REPORT_TIME > now()).any(tells_reason),
            };
            assert!(is_reported, "m{} waits without saying for what", machine.id.machine);
            count_branch("a member says what it waits for");
        }
    }

    /// The network changes no byte. So a wrong checksum means that a transfer has continued at a wrong position. Raft
    /// would hide this by sending another snapshot.
    pub fn check_snapshots(&mut self) {
        let is_damaged = lock(&LINES).iter().any(|line| line.text.contains("corrupted in transit"));
        assert!(!is_damaged, "a snapshot has arrived damaged");
        let mut has_continued = BTreeSet::new();
        for Line { machine, text, .. } in lock(&LINES).iter() {
            if text.starts_with("resuming a database snapshot") && !text.contains("position=0 ") {
                has_continued.insert(*machine);
            } else if text.contains("a database snapshot") && has_continued.remove(machine) && text.starts_with("sent")
            {
                count_branch(SNAPSHOT_CONTINUED);
            }
        }
    }

    pub fn check_deletions(&mut self) {
        let deletions = std::mem::take(&mut bucket().deletions);
        let is_thinned = self.flags.contains_key("backup-keep");
        // A step of a clock ages the backup by one interval, and so does the step back.
        let age_min = if is_thinned && self.had_wrong_clock {
            secs(8)
        } else if is_thinned {
            secs(25)
        } else {
            Duration::MAX
        };
        for Deletion { name, age, is_from_other_site } in deletions {
            // A member that stops can upload changes that are old already. So can one that has waited for its clock to
            // be set right. Its changes have a time before the start of the run if that clock was an hour behind.
            let since_start =
                |second: u64| second.checked_sub(START_SECOND).or((second + 3600).checked_sub(START_SECOND));
            let second = Object::parse(&name, 0).and_then(|object| since_start(object.to_second));
            let age = age.max(second.map_or(age, |second| now().saturating_sub(secs(second))));
            assert!(!is_from_other_site, "a cluster has deleted the backup of another one: {name}");
            assert!(age >= age_min, "an object of the backup was deleted too early, after {age:?}: {name}");
            count_branch("old objects are deleted");
        }
    }

    /// Checks that some disk still has the writes that each cluster has acknowledged.
    pub fn check_nothing_is_lost(&self) {
        for write in self.history.last_acknowledged.values() {
            let is_kept = self.machines.iter().any(|machine| self.history.contains(machine.disk.head, *write));
            assert!(is_kept, "an acknowledged write is lost: no member has write {write} any more");
        }
    }

    /// Checks that the backup gets the writes from now on, and that it can be restored with them.
    pub fn check_backup_follows(&mut self) {
        let own = self.newest_member().map(|node| identity(node));
        let write = self.history.last_acknowledged[&(0, own.unwrap())];
        // A missing object is noticed within a minute.
        for _ in 0..45 {
            self.run_for(secs(2));
            let has_write = |series: &Series| {
                self.restore_from(series, Goal::Newest).is_ok_and(|head| self.history.contains(head, write))
            };
            if list_backup().iter().any(has_write) {
                return;
            }
        }
        panic!("the backup cannot restore the newest writes");
    }

    /// Checks that the seconds which the backup offers equal the model.
    pub fn check_backup(&mut self) {
        for series in list_backup() {
            let spans = series.spans();
            let all: Vec<u64> = spans.iter().flat_map(|span| (span.first..=span.last).take(1000)).collect();
            let sampled: Vec<u64> = all.sample(&mut self.rng, SAMPLED_SECONDS).copied().collect();
            let heads: BTreeMap<u64, _> = (spans.iter().flat_map(|span| [span.first, span.last]).chain(sampled))
                .filter_map(|second| match self.restore_from(&series, Goal::Second(second)) {
                    Ok(head) => Some((second, head)),
                    // The names of the objects cannot tell this.
                    Err(e) if e.to_string().contains("whose clock was not confirmed") => None,
                    Err(e) if self.had_wrong_clock && e.to_string().contains("occurred twice") => None,
                    Err(e) => {
                        series.changes.iter().for_each(|object| crate::log::detail(|| format!("{object:x?}")));
                        panic!("the backup offers second {second} of {}, but fails: {e}", series.name())
                    }
                })
                .collect();
            // The cluster may have gone on after the end of its series.
            let end = heads.values().copied().max_by_key(|head| self.history.line(*head).count()).flatten();
            let mut later = self.history.acknowledged.iter().rev().filter(|(write, identity)| {
                *identity == series.id.identity && end.is_none_or(|end| self.history.contains(Some(*write), end))
            });
            let newest = later.next().map(|(write, _)| *write).or(end);
            for (second, head) in heads.into_iter().filter(|_| !self.had_only_wrong_clock) {
                self.check_second(&series, second, head, newest);
                count_branch("a second of the backup is compared");
            }
        }
    }

    /// `head` is the restored state, and `newest` the last state of the same cluster.
    fn check_second(&self, series: &Series, second: u64, head: Option<WriteId>, newest: Option<WriteId>) {
        let (name, time) = (series.name(), secs(second.saturating_sub(START_SECOND)));
        let wrong = |text: String| panic!("the backup has wrong data: at {time:?}, {name} {text}");
        if let Some((id, write)) = self.history.line(head).next().filter(|(_, write)| write.applied_at > time + TICK) {
            wrong(format!("has the later write {id}: {write:?}"));
        }
        let is_due =
            |time_of: Option<Duration>| time_of.is_some_and(|acknowledged| acknowledged + BACKUP_LAG_MAX < time);
        let last_due = self.history.line(newest).find(|(_, write)| is_due(write.acknowledged_at));
        if let Some((id, write)) = last_due.filter(|(id, _)| !self.history.contains(head, *id)) {
            wrong(format!("lacks write {id}: {write:?}"));
        }
    }

    /// Returns the last write of a restored state. Checks that all earlier ones are its ancestors.
    fn restore_from(&self, series: &Series, goal: Goal) -> Result<Option<WriteId>, Error> {
        let (plan, mut head) = (catalog::plan(std::slice::from_ref(series), goal)?, None);
        replay(&target(), &plan, drop, &mut |_, row| {
            let record = KeyValue::decode(row.clone()).unwrap();
            if record.key != KEY {
                return Ok(());
            }
            let write = self.history.id_after(head, parse_write(&record.value));
            // A member that had not finished its start may be the only one that has applied it.
            let Some(known) = self.history.writes.get(&write) else { return Ok(()) };
            // A base lacks the rows that a compaction has deleted.
            let follows_gap = known.revision <= self.history.compacted
                && head.is_none_or(|head| self.history.contains(Some(write), head));
            assert!(
                known.parent == head || follows_gap,
                "the backup has wrong data: {} mixes histories at write {write}",
                series.name()
            );
            head = Some(write);
            Ok(())
        })?;
        Ok(head)
    }
}

fn target() -> Target {
    Target::new(&BackupUrl::Directory("/".into()), None).unwrap()
}

pub fn list_backup() -> Vec<Series> {
    let target = target();
    let all = Series::group(target.list("").unwrap(), &target.ancestry().unwrap());
    let describe = |series: &Series| format!("{} {:?}", series.name(), series.spans());
    note(format!("the backup has {:?}", all.iter().map(describe).collect::<Vec<_>>()));
    all
}
