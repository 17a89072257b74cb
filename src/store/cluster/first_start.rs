//! Decides how a member without data begins with `--initial-cluster-state=auto`: it creates a cluster, joins one, or
//! waits. `server::auto_join` asks the others and passes their answers to [`FirstStart`], several times a second.
//!
//! **Creating** needs the [`Consent`] of all initial members. A member consents only if it finds no sign of an existing
//! cluster:
//! - No member with data answers.
//! - All known members answer: those that have contacted this one, and those that a member with data has listed.
//! - This member has waited so long that all members with data would have called it.
//! - `--backup-url` contains no backup.
//!
//! **An initial id** belongs only to the data directory that has given its consent. Each directory has a random token,
//! which is synced before it is sent, and deleted before the member first votes. The cluster remembers the tokens in
//! [`Identity::founders`]. So a member that was slow or killed can still take its id, and one that lost its disk
//! cannot.
//!
//! **Joining** needs a quorum of exactly one cluster. The member then gets a new id (`repair::admit`).

use actd_kit::sim;
use serde::{Deserialize, Serialize};

use super::{Member, identity::Identity};

/// The agreement of a member without data to create the cluster with this id.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Consent {
    pub cluster_id: u64,
    pub token: u64,
}

/// A cluster as its member at `url` sees it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RunningCluster {
    pub url: String,
    pub cluster_id: u64,
    pub identity: Identity,
    pub members: Vec<Member>,
}

impl RunningCluster {
    /// Returns true if the member `id` has run in this cluster. False proves nothing, because a member votes before it
    /// publishes its client URLs.
    pub fn has_served(&self, id: u64) -> bool {
        self.members.iter().any(|member| member.id == id && !member.client_urls.is_empty())
    }
}

/// The response of another member to the question whether the cluster runs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Answer {
    NoData(Option<Consent>),
    Running(RunningCluster),
    None,
}

impl Answer {
    fn running(&self) -> Option<&RunningCluster> {
        if let Answer::Running(cluster) = self { Some(cluster) } else { None }
    }
}

/// The result of looking for a backup at `--backup-url`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Backup {
    NotReadYet,
    /// There is no backup, reading it has timed out, or the operator has abandoned its newest series.
    Nothing,
    NewestSeries(String),
}

/// Everything that a member without data has found out in one round of questions.
#[derive(Clone, Debug)]
pub struct Survey {
    /// The id of the cluster to create. If a cluster has replaced this member, the id of that cluster.
    pub cluster_id: u64,
    /// The initial id of this member. `None` if it may only join.
    pub member_id: Option<u64>,
    /// The names and answers of the other members in `--initial-cluster`.
    pub initial: Vec<(String, Answer)>,
    /// The URLs and answers of members that have called this one, or that a member with data has listed.
    pub known: Vec<(String, Answer)>,
    /// Whether this member has listened for so long that all members with data would have called it.
    pub has_listened: bool,
    pub backup: Backup,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// The member takes its initial id, and writes the first log entries.
    Create(Identity),
    /// Members with data have answered. [`choose_cluster`] decides which of them to ask to add this member.
    Join,
    Wait(Wait),
}

/// Why a member can neither create nor join a cluster yet.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Wait {
    #[error("it is checking that no earlier cluster exists")]
    Checking,
    #[error("cannot reach any member of an existing cluster; start one of its members, or check --initial-cluster")]
    NoCluster,
    #[error(
        "no answer from {0}, which may have data; start all initial members. To create a new cluster without their \
         answer, start this member and the others with --initial-cluster-state=new"
    )]
    InitialMembers(String),
    #[error(
        "{0} did not agree to create a new cluster; the log there explains why. All initial members need the same \
         release, --initial-cluster, --initial-cluster-token and --initial-snapshot"
    )]
    Consent(String),
    #[error(
        "a member with data used to run at {0}, but is not responding now; start it. To discard its data and create \
         a new cluster, stop this member and empty its data directory"
    )]
    KnownMembers(String),
    #[error(
        "a cluster with a different ID has or had a member at this address, and runs at {0}. To join it, list this URL \
         in --initial-cluster. To create a separate cluster, start with --initial-cluster-state=new"
    )]
    OtherCluster(String),
    #[error(
        "--backup-url has a backup of an earlier cluster; restore it with `actdctl restore`. To start without its \
         data, start all members with --backup-abandoned={0} (in the Helm chart: abandonedBackup)"
    )]
    Backup(String),
    #[error(
        "the cluster at {0} has no quorum, so it cannot add this member; start its other members. If they are lost, run \
         `actdctl recover`. If it was just restored, you can also empty this data directory and run the same `actdctl \
         snapshot restore` or `actdctl restore` for this member"
    )]
    NoQuorum(String),
    #[error(
        "two different clusters run at {0} and at {1}; stop the members of the one that you do not want to keep, as \
         config/manual/disasters.md describes"
    )]
    TwoClusters(String, String),
}

impl Survey {
    /// Iterates over the answers of the members with data. Skips a cluster unless it has the expected id or an initial
    /// member runs in it, because this member's address may have been reused.
    pub fn running(&self) -> impl Iterator<Item = &RunningCluster> {
        let initial = || self.initial.iter().filter_map(|(_, answer)| answer.running());
        let is_named = move |id| id == self.cluster_id || initial().any(|cluster| cluster.cluster_id == id);
        let known = self.known.iter().filter_map(|(_, answer)| answer.running());
        initial().chain(known.filter(move |cluster| is_named(cluster.cluster_id)))
    }

    /// Returns this member's own reason not to create a cluster, if it has one.
    fn objection(&self) -> Option<Wait> {
        if let Some(urls) = list(&self.known, |answer| answer.running().is_some()) {
            return Some(Wait::OtherCluster(urls));
        }
        if self.member_id.is_none() {
            return Some(Wait::NoCluster);
        }
        if let Some(urls) = list(&self.known, |answer| *answer == Answer::None) {
            return Some(Wait::KnownMembers(urls));
        }
        match &self.backup {
            Backup::NewestSeries(series) => Some(Wait::Backup(series.clone())),
            Backup::Nothing if self.has_listened => None,
            Backup::Nothing | Backup::NotReadYet => Some(Wait::Checking),
        }
    }
}

/// Lists the members whose answer fulfils a condition. Returns `None` if there are none.
fn list(answers: &[(String, Answer)], condition: impl Fn(&Answer) -> bool) -> Option<String> {
    let names: Vec<&str> = answers.iter().filter(|(_, answer)| condition(answer)).map(|(name, _)| &name[..]).collect();
    (!names.is_empty()).then(|| names.join(", "))
}

#[derive(Debug)]
pub struct FirstStart {
    token: u64,
    /// The consents of all initial members in the previous round, if all have given one.
    previous: Option<Vec<Consent>>,
}

impl FirstStart {
    /// `token` is the data directory's token, and must be durable.
    pub fn new(token: u64) -> Self {
        Self { token, previous: None }
    }

    /// Returns what this member answers to the others until the next round.
    pub fn consent(&self, survey: &Survey) -> Option<Consent> {
        let agrees = survey.running().next().is_none() && survey.objection().is_none();
        agrees.then_some(Consent { cluster_id: survey.cluster_id, token: self.token })
    }

    pub fn next_step(&mut self, survey: &Survey) -> Step {
        let previous = self.previous.take();
        if survey.running().next().is_some() {
            return self.cluster_created_with_this_directory(survey).map_or(Step::Join, Step::Create);
        }
        if let Some(objection) = survey.objection() {
            return Step::Wait(objection);
        }
        if let Some(names) = list(&survey.initial, |answer| *answer == Answer::None) {
            return Step::Wait(Wait::InitialMembers(names));
        }
        let consent_in = |answer: &Answer| match answer {
            Answer::NoData(consent) => consent.filter(|consent| consent.cluster_id == survey.cluster_id),
            _ => None,
        };
        if let Some(names) = list(&survey.initial, |answer| consent_in(answer).is_none()) {
            return Step::Wait(Wait::Consent(names));
        }
        let others = survey.initial.iter().filter_map(|(_, answer)| consent_in(answer));
        let consents: Vec<Consent> = others.chain(self.consent(survey)).collect();
        // The answers of one round are from different moments. If two rounds in a row return the same consents, there
        // was a moment between them at which no member had data.
        if previous.as_ref() != Some(&consents) {
            self.previous = Some(consents);
            return Step::Wait(Wait::Checking);
        }
        let founders = consents.iter().map(|consent| consent.token).collect();
        Step::Create(Identity { founders, ..Identity::default() })
    }

    fn cluster_created_with_this_directory(&self, survey: &Survey) -> Option<Identity> {
        let same_id = || survey.running().filter(|cluster| cluster.cluster_id == survey.cluster_id);
        // This directory may be a copy that was made before the member first started.
        let member_id = survey.member_id?;
        if same_id().any(|cluster| cluster.has_served(member_id)) {
            return None;
        }
        let has_own_token = |Identity { founders, .. }: &Identity| {
            sim::plant_bug!(EmptyMemberJoinsRestore if founders.is_empty(), return true);
            sim::plant_bug!(OutdatedAnswerGivesOldId, return !founders.is_empty());
            founders.contains(&self.token)
        };
        same_id().map(|cluster| cluster.identity.clone()).find(has_own_token)
    }
}

/// Chooses the cluster to join. `confirmed` has the answers of the members in `survey` that have reached a quorum.
pub fn choose_cluster<'a>(survey: &Survey, confirmed: &'a [RunningCluster]) -> Result<&'a RunningCluster, Wait> {
    // The first member that knows its identity, or else the first one.
    let Some(chosen) = confirmed.iter().min_by_key(|cluster| cluster.identity.random == 0) else {
        return Err(Wait::NoQuorum(survey.running().map(|cluster| &cluster.url[..]).collect::<Vec<_>>().join(", ")));
    };
    let ids = |cluster: &RunningCluster| cluster.members.iter().map(|member| member.id).collect::<Vec<_>>();
    let is_other = |other: &&RunningCluster| {
        // After a recovery, a member without an identity runs etcd, or (if its members differ) is in the old cluster.
        let is_earlier = !chosen.identity.obeys_removal_by(&other.identity) && ids(other) != ids(chosen);
        other.cluster_id != chosen.cluster_id || other.identity.differs_from(&chosen.identity) || is_earlier
    };
    match confirmed.iter().find(is_other) {
        Some(other) => Err(Wait::TwoClusters(chosen.url.clone(), other.url.clone())),
        None => Ok(chosen),
    }
}

/// Returns whether a quorum of `cluster` lists the member `id` as a learner that has never started. One answer is not
/// enough, because etcd 3.4 cannot confirm that its member list is current.
pub fn is_unused_learner(id: u64, cluster: &RunningCluster, confirmed: &[RunningCluster]) -> bool {
    let is_unused = |member: &Member| member.id == id && member.is_learner && !member.is_started();
    let agrees = |voter: &&Member| {
        confirmed.iter().any(|view| voter.peer_urls.contains(&view.url) && view.members.iter().any(is_unused))
    };
    let voters = || cluster.members.iter().filter(|member| !member.is_learner);
    voters().filter(agrees).count() > voters().count() / 2
}

#[cfg(test)]
mod tests {
    use super::*;

    const CLUSTER: u64 = 0xc1;
    const TOKEN: u64 = 10;

    fn consent(token: u64) -> Answer {
        Answer::NoData(Some(Consent { cluster_id: CLUSTER, token }))
    }

    /// The survey of the member with the id 1, which has listened and has no backup.
    fn survey(b: Answer, c: Answer) -> Survey {
        let initial = vec![("b".to_owned(), b), ("c".to_owned(), c)];
        let (known, backup) = (Vec::new(), Backup::Nothing);
        Survey { cluster_id: CLUSTER, member_id: Some(1), initial, known, has_listened: true, backup }
    }

    fn cluster(url: &str, random: u64, founders: &[u64]) -> RunningCluster {
        let identity = Identity { random, founders: founders.to_vec(), ..Identity::default() };
        let members = vec![Member { id: 1, ..Member::default() }];
        RunningCluster { url: url.to_owned(), cluster_id: CLUSTER, identity, members }
    }

    /// Returns the step and the consent after the same survey was made twice.
    fn decide(survey: &Survey) -> (Step, bool) {
        let mut first_start = FirstStart::new(TOKEN);
        first_start.next_step(survey);
        (first_start.next_step(survey), first_start.consent(survey).is_some())
    }

    #[test]
    fn creation_needs_the_same_consents_twice() {
        let mut first_start = FirstStart::new(TOKEN);
        for token_of_c in [30, 31] {
            assert_eq!(first_start.next_step(&survey(consent(20), consent(token_of_c))), Step::Wait(Wait::Checking));
        }
        let identity = Identity { founders: vec![20, 31, TOKEN], ..Identity::default() };
        assert_eq!(first_start.next_step(&survey(consent(20), consent(31))), Step::Create(identity));
    }

    #[test]
    fn one_member_without_consent_prevents_the_creation() {
        let other_cluster = Answer::NoData(Some(Consent { cluster_id: 0xc2, token: 30 }));
        for (c, wait) in [
            (Answer::None, Wait::InitialMembers("c".to_owned())),
            (Answer::NoData(None), Wait::Consent("c".to_owned())),
            (other_cluster, Wait::Consent("c".to_owned())),
        ] {
            assert_eq!(decide(&survey(consent(20), c)), (Step::Wait(wait), true));
        }
    }

    #[test]
    fn signs_of_an_earlier_cluster_prevent_the_consent() {
        let all = survey(consent(20), consent(30));
        let known = |answer| Survey { known: vec![("http://d".to_owned(), answer)], ..all.clone() };
        for (survey, wait) in [
            (Survey { member_id: None, ..all.clone() }, Wait::NoCluster),
            (Survey { has_listened: false, ..all.clone() }, Wait::Checking),
            (Survey { backup: Backup::NotReadYet, ..all.clone() }, Wait::Checking),
            (Survey { backup: Backup::NewestSeries("s".to_owned()), ..all.clone() }, Wait::Backup("s".to_owned())),
            (known(Answer::None), Wait::KnownMembers("http://d".to_owned())),
        ] {
            assert_eq!(decide(&survey), (Step::Wait(wait), false));
        }
        assert_eq!(decide(&known(Answer::Running(cluster("http://d", 7, &[])))), (Step::Join, false));
        let unrelated = known(Answer::Running(RunningCluster { cluster_id: 0xc2, ..cluster("http://d", 7, &[]) }));
        assert_eq!(decide(&unrelated), (Step::Wait(Wait::OtherCluster("http://d".to_owned())), false));
        assert!(matches!(decide(&known(Answer::NoData(None))), (Step::Create(_), true)), "it has lost its data, too");
    }

    #[test]
    fn an_initial_id_needs_the_token() {
        let step = |cluster: RunningCluster| decide(&survey(Answer::None, Answer::Running(cluster))).0;
        let created = cluster("http://c", 7, &[TOKEN, 20, 30]);
        assert_eq!(step(created.clone()), Step::Create(created.identity.clone()));
        assert_eq!(step(cluster("http://c", 7, &[11, 20, 30])), Step::Join, "the disk was lost");
        assert_eq!(step(cluster("http://c", 7, &[])), Step::Join, "the cluster was restored");
        let served = vec![Member { id: 1, client_urls: vec!["http://a".to_owned()], ..Member::default() }];
        assert_eq!(step(RunningCluster { members: served, ..created }), Step::Join, "the directory is an old copy");
    }

    #[test]
    fn joining_needs_exactly_one_cluster_with_a_quorum() {
        let [b, c, unknown] = [cluster("http://b", 7, &[]), cluster("http://c", 8, &[]), cluster("http://d", 0, &[])];
        let survey = survey(Answer::Running(b.clone()), Answer::Running(c.clone()));
        assert_eq!(choose_cluster(&survey, &[]), Err(Wait::NoQuorum("http://b, http://c".to_owned())));
        assert_eq!(choose_cluster(&survey, &[b.clone(), unknown.clone()]), Ok(&b));
        let recovered = RunningCluster { identity: unknown.identity.recovered(9, 1, 1), ..b.clone() };
        assert!(choose_cluster(&survey, &[recovered.clone(), unknown.clone()]).is_ok());
        let earlier = RunningCluster { members: Vec::new(), ..unknown.clone() };
        assert!(choose_cluster(&survey, &[recovered, earlier]).is_err());
        assert!(matches!(choose_cluster(&survey, &[unknown, b, c]), Err(Wait::TwoClusters(..))));
    }

    #[test]
    fn a_quorum_must_list_the_learner_of_an_operator() {
        let voter = |url: &str| Member { peer_urls: vec![url.to_owned()], ..Member::default() };
        let view = |url: &str, is_learner| {
            let members = vec![Member { id: 9, is_learner, ..Member::default() }, voter("a"), voter("b"), voter("c")];
            RunningCluster { url: url.to_owned(), members, ..RunningCluster::default() }
        };
        assert!(is_unused_learner(9, &view("a", true), &[view("a", true), view("b", true)]));
        assert!(!is_unused_learner(9, &view("a", true), &[view("a", true), view("b", false)]));
    }
}
