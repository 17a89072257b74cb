//! Decides when hashes are compared, and what follows from a difference.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use actd_kit::actor::{self, Actor, Turn, shell::Flow, timers::QUIET_INTERVAL};
use actd_replica::raft;
use actd_store::{
    apply::ViewCell,
    cluster::{Member, Members, ids::hex},
    mvcc::hash::HashKv,
};

use super::consistency::{self, Finding, HashComparison, MemberHash, OwnDataCheck};
use crate::metrics::Metrics;

/// Minimum time between two checks of this member's own data.
pub(super) const OWN_CHECK_INTERVAL_MIN: Duration = Duration::from_secs(10);
/// These checks use at most this part of one core: one hundredth.
const OWN_CHECK_CPU_DIVISOR: u32 = 100;
/// The other members get this time to apply a revision before they are asked for its hash.
pub(super) const APPLY_DELAY: Duration = Duration::from_secs(1);
/// Members that run etcd are asked for a hash only if it takes at most this time.
const ETCD_HASH_TIME_MAX: Duration = Duration::from_millis(100);
/// Timeout for a disk that hangs. Calls to other members have shorter timeouts of their own.
const EFFECT_TIMEOUT: Duration = Duration::from_secs(3600);

#[derive(Clone, Copy, Debug)]
pub struct Settings {
    pub member_id: u64,
    /// The interval of [`Check::Members`]. `None` disables it.
    pub members_interval: Option<Duration>,
    /// The interval of [`Check::Compactions`]. `None` disables it.
    pub compactions_interval: Option<Duration>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Check {
    /// This member compares its data with that of the other voters.
    OwnData,
    /// The leader compares the data of all members.
    Members,
    /// The leader compares the hashes that compactions have saved on each member.
    Compactions,
}

#[derive(Debug, PartialEq, Eq)]
pub enum Effect {
    /// Hashes the data of this member so slowly that clients do not notice it. Ends with [`Message::Hashed`].
    HashSlowly,
    /// Reads what the other members have reported about their revisions. Ends with [`Message::RevisionsCompared`].
    CompareRevisions,
    /// Asks for slow hashes at the revision of `own`. Ends with [`Message::VotersAnswered`].
    AskVoters { own: SlowHash, voters: Vec<Member>, skips_etcd: bool },
    /// Collects the [`LeaderHashes`]. Ends with [`Message::MembersAnswered`].
    AskMembers(Vec<Member>),
    /// Asks for the hashes of the same compaction as `own`. Ends with [`Message::CompactionAnswered`].
    AskForCompaction { own: HashKv, members: Vec<Member> },
    /// Raises the CORRUPT alarm for each id, up to the first failure. Ends with [`Message::Ended`].
    RaiseAlarms(Check, Vec<u64>),
    /// Marks the backup of this member as wrong, and ends the process.
    Exit,
}

#[derive(Debug)]
pub enum Message {
    Due(Check),
    /// There was a write after a suspicious finding.
    Written,
    Hashed(Result<SlowHash, String>),
    /// [`APPLY_DELAY`] has passed since this hash.
    DelayEnded(SlowHash),
    RevisionsDue,
    RevisionsCompared(RevisionDifferences),
    VotersAnswered {
        own: SlowHash,
        answers: Vec<VoterAnswer>,
        differences: RevisionDifferences,
    },
    MembersAnswered(Result<LeaderHashes, String>),
    CompactionAnswered {
        own: HashKv,
        answers: Vec<(u64, Option<MemberHash>)>,
    },
    Ended(Check, Result<(), String>),
}

impl actor::Message for Message {
    const KINDS: &'static [&'static str] = &[
        "check_own_data",
        "check_members",
        "check_compactions",
        "written",
        "delay_ended",
        "compare_revisions",
        "result",
    ];

    fn kind(&self) -> usize {
        match self {
            Self::Due(check) => *check as usize,
            Self::Written => 3,
            Self::DelayEnded(_) => 4,
            Self::RevisionsDue => 5,
            _ => 6,
        }
    }
}

/// For each other member: its id, and its revision minus that of this member, after the same log entry. A member is
/// left out while this difference cannot be measured.
pub type RevisionDifferences = Vec<(u64, i32)>;

/// The hash of this member's data, with facts about the view from which it was computed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SlowHash {
    pub hash: HashKv,
    pub took: Duration,
    pub has_keys: bool,
    pub members: Members,
}

#[derive(Clone, Copy, Debug)]
pub struct VoterAnswer {
    pub id: u64,
    pub hash: Option<MemberHash>,
    pub runs_etcd: bool,
}

/// The inputs of [`consistency::find_corrupt_member`], which explains the order in which they must be collected.
#[derive(Debug)]
pub struct LeaderHashes {
    pub before: MemberHash,
    pub others: Vec<(u64, MemberHash)>,
    pub after: MemberHash,
}

pub struct Verifier {
    settings: Settings,
    view: ViewCell,
    raft_status: Arc<raft::Status>,
    metrics: Metrics,
    own_data: OwnDataCheck,
    /// The members whose revision differed when it was last measured.
    with_other_revision: BTreeSet<u64>,
    last_finding: Finding,
    is_checking_own_data: bool,
    /// The time between two checks of this member's data.
    own_check_interval: Duration,
    /// The revision of this member when it asked the voters.
    asked_at_revision: i64,
    /// The newest compaction whose hash was equal on all members. Older ones are not compared again.
    equal_compaction: i64,
    /// The number of compactions that the current check has compared.
    compared_compactions: usize,
}

impl Verifier {
    pub fn new(settings: Settings, view: ViewCell, raft_status: Arc<raft::Status>, metrics: Metrics) -> Self {
        Self {
            settings,
            view,
            raft_status,
            metrics,
            own_data: OwnDataCheck::default(),
            with_other_revision: BTreeSet::new(),
            last_finding: Finding::Unknown,
            is_checking_own_data: false,
            own_check_interval: OWN_CHECK_INTERVAL_MIN,
            asked_at_revision: 0,
            equal_compaction: i64::MIN,
            compared_compactions: 0,
        }
    }

    /// Sets the timer of `check`, if it is enabled.
    fn schedule(&mut self, check: Check, turn: &mut Turn<Self>) {
        let Settings { members_interval, compactions_interval, .. } = self.settings;
        let interval = match check {
            Check::Members => members_interval,
            Check::Compactions => compactions_interval,
            Check::OwnData => {
                self.is_checking_own_data = false;
                // If one of etcd's checks is enabled, operators expect the CORRUPT alarm, and not that a member ends.
                members_interval.or(compactions_interval).is_none().then_some(self.own_check_interval)
            }
        };
        if let Some(interval) = interval {
            turn.after(interval, Message::Due(check));
        }
    }

    fn others(&self, members: &Members) -> Vec<Member> {
        members.iter().filter(|member| member.id != self.settings.member_id).cloned().collect()
    }

    /// Revisions can be compared only while the other member is connected and at a recent entry. So this is tried far
    /// more often than hashes are compared.
    fn compare_revisions(&self, turn: &mut Turn<Self>) {
        turn.at_next_tick(QUIET_INTERVAL, Message::RevisionsDue);
        if self.view.load().members.len() > 1 {
            turn.run(Effect::CompareRevisions, QUIET_INTERVAL, Message::RevisionsCompared(Vec::new()));
        }
    }

    fn remember_differences(&mut self, differences: RevisionDifferences) {
        for (id, difference) in differences {
            match difference {
                0 => self.with_other_revision.remove(&id),
                _ => self.with_other_revision.insert(id),
            };
        }
        let view = self.view.load();
        self.with_other_revision.retain(|id| view.members.get(*id).is_some());
    }

    fn begin_own_check(&mut self, turn: &mut Turn<Self>) {
        self.own_check_interval = OWN_CHECK_INTERVAL_MIN;
        if self.view.load().members.len() == 1 {
            return self.schedule(Check::OwnData, turn);
        }
        self.is_checking_own_data = true;
        turn.run(Effect::HashSlowly, EFFECT_TIMEOUT, Message::Hashed(timed_out()));
    }

    fn on_hashed(&mut self, own: SlowHash, turn: &mut Turn<Self>) {
        // Besides this hash, every member computes one for each of the others.
        let interval = own.took * own.members.len() as u32 * OWN_CHECK_CPU_DIVISOR;
        self.own_check_interval = interval.max(OWN_CHECK_INTERVAL_MIN);
        if own.has_keys {
            turn.after(APPLY_DELAY, Message::DelayEnded(own));
        } else {
            // Without keys, the hash of an etcd member depends on which obsolete rows it has already deleted.
            self.schedule(Check::OwnData, turn);
        }
    }

    fn ask_voters(&mut self, own: SlowHash, turn: &mut Turn<Self>) {
        self.asked_at_revision = self.view.load().kv.revision;
        let mut voters = self.others(&own.members);
        voters.retain(|member| !member.is_learner);
        // A member that runs etcd cannot write while it computes a hash.
        let skips_etcd = own.took > ETCD_HASH_TIME_MAX;
        let on_timeout = Message::Ended(Check::OwnData, timed_out());
        turn.run(Effect::AskVoters { own, voters, skips_etcd }, EFFECT_TIMEOUT, on_timeout);
    }

    fn judge_own_data(&mut self, own: &SlowHash, answers: &[VoterAnswer], turn: &mut Turn<Self>) {
        // etcd reports no log index with its hash, so lost data looks like lag. Ignore an etcd member that is behind.
        let usable_hash = |answer: &VoterAnswer| {
            answer.hash.filter(|hash| !answer.runs_etcd || hash.revision >= self.asked_at_revision)
        };
        let hashes: Vec<_> = answers.iter().map(|answer| (answer.id, usable_hash(answer))).collect();
        let HashKv { hash, compact_revision, hash_revision: revision } = own.hash;
        let is_voter = own.members.get(self.settings.member_id).is_some_and(|member| !member.is_learner);
        let finding = self.own_data.judge(MemberHash { revision, compact_revision, hash }, is_voter, &hashes);
        if finding != self.last_finding {
            self.log_finding(revision, &finding);
        }
        match finding {
            Finding::Wrong(_) => turn.run(Effect::Exit, EFFECT_TIMEOUT, Message::Ended(Check::OwnData, timed_out())),
            Finding::Suspicious(_) => {
                // Only a comparison at a newer revision can confirm the finding.
                let view = self.view.clone();
                turn.when(async move { view.until(|view| view.kv.revision > revision).await }, Message::Written);
                self.own_check_interval *= 2;
                self.schedule(Check::OwnData, turn);
            }
            _ => self.schedule(Check::OwnData, turn),
        }
        self.last_finding = finding;
    }

    fn log_finding(&self, revision: i64, finding: &Finding) {
        let differing = match finding {
            Finding::Unknown | Finding::Equal => &[][..],
            Finding::OthersDiffer(ids) | Finding::Suspicious(ids) | Finding::Wrong(ids) => ids,
        };
        self.metrics.differing_members.set(differing.len() as f64);
        let members = differing.iter().copied().map(hex).collect::<Vec<_>>().join(", ");
        match finding {
            Finding::Unknown | Finding::Equal => {}
            Finding::OthersDiffer(_) => tracing::warn!(
                revision,
                members,
                "other members have different data; find out which members are corrupt with `etcdctl endpoint hashkv \
                 --cluster`, and replace them"
            ),
            Finding::Suspicious(_) => tracing::warn!(
                revision,
                members,
                "this member's data differs from that of a quorum; comparing again after the next write"
            ),
            Finding::Wrong(_) => tracing::error!(
                revision,
                members,
                "this member has wrong data: a quorum of members agrees on different data. Exiting so that no client \
                 reads it. Remove this member with `etcdctl member remove {}`, add it again, and start it with an \
                 empty data directory and --initial-cluster-state=existing",
                hex(self.settings.member_id)
            ),
        }
    }

    /// Asks for the hashes of the newest compaction below `revision`. Ends the check if there is none to compare.
    fn ask_for_compaction_below(&mut self, revision: i64, turn: &mut Turn<Self>) {
        let view = self.view.load_full();
        let next = view.kv.hashes.newest_first().find(|own| own.hash_revision < revision);
        let Some(own) = next.filter(|own| own.hash_revision > self.equal_compaction) else {
            return self.on_ended(Check::Compactions, Ok(()), turn);
        };
        self.compared_compactions += 1;
        let effect = Effect::AskForCompaction { own, members: self.others(&view.members) };
        turn.run(effect, EFFECT_TIMEOUT, Message::CompactionAnswered { own, answers: Vec::new() });
    }

    /// Goes on with older compactions until one shows that the members are equal or that some are corrupt.
    fn judge_compaction(&mut self, own: HashKv, answers: &[(u64, Option<MemberHash>)], turn: &mut Turn<Self>) {
        let mut hashes = Vec::new();
        for (id, answer) in answers {
            let hash = answer.filter(|other| other.compact_revision == own.compact_revision).map(|other| other.hash);
            if hash.is_none() {
                tracing::info!(
                    member = hex(*id),
                    revision = own.hash_revision,
                    "cannot compare a member's data: it sent no hash for this compaction"
                );
            }
            hashes.push((*id, hash));
        }
        match consistency::compare_compaction_hashes((self.settings.member_id, own.hash), &hashes) {
            HashComparison::Equal => {
                self.equal_compaction = own.hash_revision;
                self.on_ended(Check::Compactions, Ok(()), turn);
            }
            HashComparison::Unknown => self.ask_for_compaction_below(own.hash_revision, turn),
            HashComparison::Corrupt(ids) => raise_alarms(Check::Compactions, ids, turn),
        }
    }

    fn on_ended(&mut self, check: Check, result: Result<(), String>, turn: &mut Turn<Self>) {
        match (check, result) {
            (Check::OwnData, Err(e)) => {
                tracing::warn!("cannot compare this member's data with that of the others: {e}");
            }
            (Check::Members, Err(e)) => tracing::warn!("cannot compare the members' data: {e}"),
            (Check::Compactions, Err(e)) => tracing::warn!("cannot raise the CORRUPT alarm: {e}"),
            (Check::Compactions, Ok(())) => {
                tracing::info!(hashes = self.compared_compactions, "finished compaction hash check");
            }
            (_, Ok(())) => {}
        }
        self.schedule(check, turn);
    }
}

/// `ids` lists the corrupt members, or contains 0 if it is unknown which member is corrupt.
fn raise_alarms(check: Check, ids: Vec<u64>, turn: &mut Turn<Verifier>) {
    for id in &ids {
        let member = if *id == 0 { "unknown".to_owned() } else { hex(*id) };
        tracing::error!(member, "data differs between members; raising the CORRUPT alarm");
    }
    turn.run(Effect::RaiseAlarms(check, ids), EFFECT_TIMEOUT, Message::Ended(check, timed_out()));
}

fn timed_out<T>() -> Result<T, String> {
    Err("timeout".to_owned())
}

impl Actor for Verifier {
    type Message = Message;
    type Control = ();
    type Effect = Effect;

    fn on_start(&mut self, turn: &mut Turn<Self>) {
        for check in [Check::OwnData, Check::Members, Check::Compactions] {
            self.schedule(check, turn);
        }
        self.compare_revisions(turn);
    }

    fn on_message(&mut self, message: Message, turn: &mut Turn<Self>) {
        match message {
            // After a suspicious finding, both messages arrive.
            Message::Due(Check::OwnData) | Message::Written if self.is_checking_own_data => {}
            Message::Due(Check::OwnData) | Message::Written => self.begin_own_check(turn),
            Message::Hashed(Ok(own)) => self.on_hashed(own, turn),
            Message::Hashed(Err(e)) => self.on_ended(Check::OwnData, Err(e), turn),
            Message::DelayEnded(own) => self.ask_voters(own, turn),
            Message::RevisionsDue => self.compare_revisions(turn),
            Message::RevisionsCompared(differences) => self.remember_differences(differences),
            Message::VotersAnswered { own, answers, differences } => {
                self.remember_differences(differences);
                if !self.with_other_revision.is_empty() {
                    self.own_data.on_different_revisions();
                }
                self.judge_own_data(&own, &answers, turn);
            }
            Message::Due(check) if !self.raft_status.read().is_leader => self.schedule(check, turn),
            Message::Due(Check::Members) => {
                let effect = Effect::AskMembers(self.others(&self.view.load().members));
                turn.run(effect, EFFECT_TIMEOUT, Message::MembersAnswered(timed_out()));
            }
            Message::MembersAnswered(Ok(LeaderHashes { before, others, after })) => {
                match consistency::find_corrupt_member(self.settings.member_id, before, after, &others) {
                    Some(id) => raise_alarms(Check::Members, vec![id], turn),
                    None => self.schedule(Check::Members, turn),
                }
            }
            Message::MembersAnswered(Err(e)) => self.on_ended(Check::Members, Err(e), turn),
            Message::Due(Check::Compactions) => {
                self.compared_compactions = 0;
                self.ask_for_compaction_below(i64::MAX, turn);
            }
            Message::CompactionAnswered { own, answers } => self.judge_compaction(own, &answers, turn),
            Message::Ended(check, result) => self.on_ended(check, result, turn),
        }
    }

    fn on_control(&mut self, (): (), _: &mut Turn<Self>) -> Flow {
        Flow::Continue
    }
}
