//! The messages and effects of the actor `membership`.

use std::collections::BTreeMap;

use actd_kit::actor;
use actd_replica::peer::{MemberReport, client, client::JoinRequest, identity::Contact};
use actd_store::cluster::{
    Change, Member, Members, Version, first_start::RunningCluster, identity::Identity, repair::Leader,
};

#[derive(Debug)]
pub enum Control {
    /// This member has published its name and client URLs.
    Joined,
    /// The applier has applied the first request of the cluster, which has this id.
    FirstRequest(u64),
    Stop,
}

/// Only `Contact` and `TrustedStranger` come from outside the actor. The rest are grouped by job: its timer and the
/// results of its effects.
#[derive(Debug)]
pub enum Message {
    Contact(Contact),
    /// Whether raft has stopped in time.
    RaftStopped(bool),
    /// [`super::Wiring::removed`] is set.
    Removed,

    /// The peer URL of a caller that is not in the member list.
    TrustedStranger(String),
    /// `None` unless it has reached a quorum.
    StrangerAsked(Option<RunningCluster>),
    /// Whether the member must stop.
    StopSaved(bool),

    ReportProblems,

    CheckPods,
    /// As `node::Membership::remove_dead_pods` returns it.
    PodsChecked(Result<Option<String>, Failure>),

    CallFormerMembers,
    FormerMembersCalled(Vec<(String, Result<RunningCluster, client::Error>)>),

    FindIdentity,
    Reports(BTreeMap<u64, MemberReport>),
    MembersRead(Option<Members>),
    IdentitySaved,

    CheckRecoveryRequest,
    RecoveryRequestChecked(Result<bool, String>),

    CheckV2Support,
    /// The ids of the members that have responded, with their answers.
    V2Support(Vec<(u64, bool)>),

    Repair,
    LeaderInspected(Result<Option<Leader>, Failure>),
    MembersChanged(Result<(), Failure>),

    BecomeVoter,
    PromotionAnswered(Result<(), String>),

    CheckVersion,
    LeadershipChanged,
    /// As `node::Membership::reported_releases` returns them.
    Releases(ReleaseCheck, Vec<Option<Version>>),
    VersionSet(u64, Result<(), Failure>),

    CheckDowngrade,
    DowngradeEnded(Result<(), Failure>),
}

/// Why the leader of `term` asks for the releases of all members.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReleaseCheck {
    Version { term: u64 },
    Downgrade { term: u64, target: Version },
}

impl actor::Message for Message {
    const KINDS: &'static [&'static str] = &[
        "contact",
        "removal",
        "problems",
        "former_members",
        "identity",
        "recovery",
        "v2_support",
        "repair",
        "promotion",
        "version",
        "leadership",
        "downgrade",
        "pods",
    ];

    fn kind(&self) -> usize {
        match self {
            Self::Contact(_) | Self::TrustedStranger(_) | Self::StrangerAsked(_) | Self::StopSaved(_) => 0,
            Self::RaftStopped(_) | Self::Removed => 1,
            Self::ReportProblems => 2,
            Self::CallFormerMembers | Self::FormerMembersCalled(_) => 3,
            Self::FindIdentity | Self::Reports(_) | Self::MembersRead(_) | Self::IdentitySaved => 4,
            Self::CheckRecoveryRequest | Self::RecoveryRequestChecked(_) => 5,
            Self::CheckV2Support | Self::V2Support(_) => 6,
            Self::Repair | Self::LeaderInspected(_) | Self::MembersChanged(_) => 7,
            Self::BecomeVoter | Self::PromotionAnswered(_) => 8,
            Self::CheckVersion | Self::Releases(ReleaseCheck::Version { .. }, _) | Self::VersionSet(..) => 9,
            Self::LeadershipChanged => 10,
            Self::CheckDowngrade | Self::Releases(ReleaseCheck::Downgrade { .. }, _) | Self::DowngradeEnded(_) => 11,
            Self::CheckPods | Self::PodsChecked(_) => 12,
        }
    }
}

/// Raft rejects the proposal of an effect with a `term` unless this member still leads in that term.
#[derive(Debug)]
pub enum Effect {
    StopRaft,
    /// Asks the member at this peer URL for its member list, after a linearizable read.
    AskStranger(String),
    /// Writes the file that stops this member, unless an operator has run `member stay-alone` meanwhile.
    SaveStop(RunningCluster),
    RemoveDeadPods,
    /// Tells the processes at `urls` that `caller` runs, and asks for their cluster.
    CallFormerMembers {
        urls: Vec<String>,
        caller: Member,
    },
    /// Asks the connected members how they are now.
    AskForReports,
    /// Reads the member list linearizably.
    ReadMembers,
    SaveIdentity(Identity),
    /// Accepts the request of `actdctl recover`, if there is one for a log that ends here.
    AcceptRecoveryRequest {
        last_index: u64,
    },
    AskForV2Support(Vec<Member>),
    /// Asks raft for [`actd_replica::raft::Inspection::idle_leader`].
    InspectLeader,
    ChangeMembers {
        term: u64,
        change: Change,
    },
    AskForPromotion {
        url: String,
        request: JoinRequest,
    },
    AskForReleases(ReleaseCheck),
    SetVersion {
        term: u64,
        version: Version,
        oldest_release: Version,
    },
    EndDowngrade {
        term: u64,
    },
}

/// Why a call to raft has failed.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
pub enum Failure {
    #[error(transparent)]
    Request(#[from] actd_store::request::Error),
    #[error("{0}")]
    Other(String),
}
