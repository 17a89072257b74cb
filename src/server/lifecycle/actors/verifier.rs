//! Carries out the effects of the verifier on a server, and runs the check at the start.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use actd_client::pb::etcdserverpb::{AlarmRequest, AlarmType, alarm_request::AlarmAction};
use actd_config::Config;
use actd_control::verifier::{
    Effect, LeaderHashes, Message, RevisionDifferences, Settings, SlowHash, Verifier, VoterAnswer,
    consistency::MemberHash,
};
use actd_kit::{
    actor::{Environment, Mailbox, Worker, jobs, placement::ActorThreads},
    go::GoDuration,
};
use actd_replica::peer::client;
use actd_store::{
    cluster::{Member, ids::hex},
    mvcc::{KeyRange, hash},
};
use anyhow::bail;
use futures_util::future::join_all;

use crate::node::{Caller, Node, other_members};

/// How long one member may take to hash all its rows.
const HASH_TIMEOUT: Duration = Duration::from_secs(30);
/// How long another member may take to hash all its rows slowly. It may have to do the same for all others first.
const SLOW_HASH_TIMEOUT: Duration = Duration::from_secs(600);

/// Starts the verifier. The member must have joined its cluster.
pub(crate) fn start(actor_threads: &mut ActorThreads, config: &Config, node: &Arc<Node>) {
    let (local, checks_compactions) = (&node.local, config.feature_gates.enabled("CompactHashCheck"));
    let settings = Settings {
        member_id: local.settings().member_id,
        members_interval: (config.corrupt_check_time > GoDuration::ZERO).then(|| config.corrupt_check_time.to_std()),
        compactions_interval: checks_compactions.then(|| config.compact_hash_check_time.to_std()),
    };
    let verifier =
        Verifier::new(settings, local.view().clone(), local.raft_status().clone(), local.metrics().control.clone());
    let (_, mailbox) = Mailbox::new("verifier", 1, usize::MAX);
    actor_threads.start(mailbox, Effects(node.clone()), move || verifier);
}

struct Effects(Arc<Node>);

impl Environment<Verifier> for Effects {
    async fn run(&self, effect: Effect) -> Message {
        let node = &self.0;
        match effect {
            Effect::HashSlowly => Message::Hashed(hash_slowly(node).await),
            Effect::CompareRevisions => Message::RevisionsCompared(revision_differences(node)),
            Effect::AskVoters { own, voters, skips_etcd } => {
                let revision = own.hash.hash_revision;
                let answers = join_all(voters.iter().map(|voter| ask_voter(node, voter, revision, skips_etcd))).await;
                Message::VotersAnswered { own, answers, differences: revision_differences(node) }
            }
            Effect::AskMembers(members) => {
                Message::MembersAnswered(ask_members(node, &members).await.map_err(|e| format!("{e:#}")))
            }
            Effect::AskForCompaction { own, members } => {
                let (mut answers, timeout) = (Vec::new(), node.local.settings().request_timeout);
                for member in &members {
                    answers.push((member.id, request_hash(node, member, own.hash_revision, false, timeout).await));
                }
                Message::CompactionAnswered { own, answers }
            }
            Effect::RaiseAlarms(check, ids) => Message::Ended(check, raise_alarms(node, ids).await),
            Effect::Exit => {
                let local = node.local.clone();
                let mark = move || {
                    local.backup().mark_as_wrong(local.peer_client().identity().random, local.settings().member_id);
                };
                let _ = tokio::time::timeout(Duration::from_secs(3), jobs::run_on_thread("backup-mark", mark)).await;
                actd_kit::actor::shell::exit()
            }
        }
    }
}

fn revision_differences(node: &Node) -> RevisionDifferences {
    let difference = |member: &Member| Some((member.id, other_members::revision_difference(&node.local, member.id)?));
    node.local.view().load().members.iter().filter_map(difference).collect()
}

async fn hash_slowly(node: &Node) -> Result<SlowHash, String> {
    let began = Instant::now();
    let (view, hash) = node.maintenance.hash_kv_slowly(0).await.map_err(|e| e.to_string())?;
    let took = began.elapsed();
    // The view is old by now, so dropping it may have to free much of the key index.
    let describe = move || {
        let has_keys = view.kv.index.count(KeyRange::ALL, hash.hash_revision) > 0;
        SlowHash { hash, took, has_keys, members: view.members.clone() }
    };
    Ok(Worker::default().run(describe).await)
}

async fn ask_voter(node: &Node, voter: &Member, revision: i64, skips_etcd: bool) -> VoterAnswer {
    // Only actd supports v2 keys. A member that does not confirm this support is assumed to run etcd.
    let is_skipped = skips_etcd && node.v2.is_supported_by(voter).await != Some(true);
    let hash = if is_skipped { None } else { request_hash(node, voter, revision, true, SLOW_HASH_TIMEOUT).await };
    VoterAnswer { id: voter.id, hash, runs_etcd: !node.local.member_connections().report(voter.id).runs_actd() }
}

async fn ask_members(node: &Arc<Node>, members: &[Member]) -> anyhow::Result<LeaderHashes> {
    let before = own_hash(node).await?;
    let mut others = Vec::new();
    for member in members {
        match request_hash(node, member, before.revision, false, HASH_TIMEOUT).await {
            Some(hashed) => others.push((member.id, hashed)),
            None => tracing::info!(member = hex(member.id), "cannot compare a member's data: it sent no hash"),
        }
    }
    // After this read, this member has applied all revisions that the others have reported.
    node.local.linearizable_view(&Caller::MEMBER).await?;
    Ok(LeaderHashes { before, others, after: own_hash(node).await? })
}

async fn raise_alarms(node: &Node, ids: Vec<u64>) -> Result<(), String> {
    for member_id in ids {
        let request =
            AlarmRequest { action: AlarmAction::Activate as i32, member_id, alarm: AlarmType::Corrupt as i32 };
        node.maintenance.alarm(&Caller::MEMBER, request).await.map_err(|e| e.to_string())?;
    }
    Ok(())
}

/// Fails if another member has different data at the same revision.
pub(crate) async fn check_at_start(node: &Arc<Node>) -> anyhow::Result<()> {
    let own_id = node.local.settings().member_id;
    let own = own_hash(node).await?;
    let members = node.local.view().load().members.clone();
    for member in members.iter().filter(|member| member.id != own_id) {
        // Skip members that do not respond, are behind, or have compacted to another revision.
        let Some(other) = request_hash(node, member, own.revision, false, HASH_TIMEOUT).await else { continue };
        if other.compact_revision == own.compact_revision && other.hash != own.hash {
            bail!(
                "{} found data inconsistency with peers: {} has different data at revision {}",
                hex(own_id),
                hex(member.id),
                own.revision
            );
        }
    }
    Ok(())
}

/// Hashes the current data of this member.
async fn own_hash(node: &Arc<Node>) -> anyhow::Result<MemberHash> {
    let reader = node.local.clone();
    let scan = move || {
        let view = reader.view().load_full();
        reader.read(view, |view| hash::compute_hash_kv(&view.kv, &**reader.storage(), 0))
    };
    let (view, hash_kv) = node.local.limits().member_hashes.run_blocking(scan).await??;
    Ok(MemberHash { revision: view.kv.revision, compact_revision: hash_kv.compact_revision, hash: hash_kv.hash })
}

/// Asks another member for the hash of its data up to `revision`. Returns `None` if the member sends no hash. If
/// `slowly` is true, the member pauses while its clients write.
async fn request_hash(
    node: &Node,
    member: &Member,
    revision: i64,
    slowly: bool,
    timeout: Duration,
) -> Option<MemberHash> {
    let ask = |url| node.local.peer_client().hash_kv(url, node.local.settings().cluster_id, revision, slowly, timeout);
    let answer = client::ask_member(&member.peer_urls, ask).await;
    let client::HashKv { revision, compact_revision, hash, .. } =
        answer.inspect_err(|e| tracing::debug!("cannot get a member's hash: {e}")).ok()?;
    Some(MemberHash { revision, compact_revision, hash })
}
