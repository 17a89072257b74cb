//! Compares the data of the members by hashes of all rows. `cluster::consistency` decides which member is corrupt.
//!
//! Three of the checks also exist in etcd, and are disabled by default. The leader compares all data every
//! `--corrupt-check-time`. With the feature gate CompactHashCheck, it also compares the hashes that compactions save.
//! Both raise the CORRUPT alarm for members that differ. With InitialCorruptCheck, a restarted member compares its data
//! before it serves clients.
//!
//! If the first two are disabled, each member compares its own data with that of the others now and then
//! ([`check_own_data`]).

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::bail;
use futures_util::future::join_all;

use crate::{
    cluster::{
        Member, Members,
        consistency::{self, Finding, HashComparison, MemberHash, OwnDataCheck},
        ids::hex,
    },
    mvcc::{
        KeyRange,
        hash::{self, HashKv},
    },
    node::{Caller, Node},
    pb::etcdserverpb::{AlarmRequest, AlarmType, alarm_request::AlarmAction},
    peer::client,
    telemetry::problems::DIFFERENT_REVISIONS,
};

/// How long one member may take to hash all its rows.
const HASH_TIMEOUT: Duration = Duration::from_secs(30);

/// Minimum time between two comparisons by [`check_own_data`].
const OWN_CHECK_INTERVAL_MIN: Duration = Duration::from_secs(10);
/// [`check_own_data`] uses at most this part of one core: one hundredth.
const OWN_CHECK_CPU_DIVISOR: u32 = 100;
/// The other members get this time to apply a revision before they are asked for its hash.
const APPLY_DELAY: Duration = Duration::from_secs(1);
/// Members that run etcd are asked for a hash only if it takes at most this time.
const ETCD_HASH_TIME_MAX: Duration = Duration::from_millis(100);
/// How long another member may take to hash all its rows slowly. It may have to do the same for all others first.
const SLOW_HASH_TIMEOUT: Duration = Duration::from_secs(600);

/// Periodically compares this member's data with that of the other voters. Ends the process if its data differs from
/// that of a quorum. If the revisions differ too, the process keeps running, because the quorum may be wrong.
pub async fn check_own_data(node: Arc<Node>) {
    let (mut check, mut last_finding) = (OwnDataCheck::default(), Finding::Unknown);
    let mut pause = OWN_CHECK_INTERVAL_MIN;
    loop {
        tokio::time::sleep(pause).await;
        pause = OWN_CHECK_INTERVAL_MIN;
        let member_count = node.replica.view.load().members.iter().count() as u32;
        if member_count == 1 {
            continue;
        }
        let began = Instant::now();
        let hashed = node.maintenance.hash_kv_slowly(0).await;
        let hash_time = began.elapsed();
        // Besides this hash, every member computes one for each of the others.
        pause = pause.max(hash_time * member_count * OWN_CHECK_CPU_DIVISOR);
        let (view, own) = match hashed {
            Ok(hashed) => hashed,
            Err(e) => {
                tracing::warn!("cannot compare this member's data with that of the others: {e}");
                continue;
            }
        };
        if view.kv.index.count(KeyRange::ALL, own.hash_revision) == 0 {
            // Without keys, the hash of an etcd member depends on which obsolete rows it has already deleted. So do not
            // compare.
            continue;
        }
        let finding = compare_with_voters(&node, &view.members, own, hash_time, &mut check).await;
        if finding != last_finding {
            log_finding(&node, own.hash_revision, &finding);
        }
        match finding {
            Finding::Wrong(_) => {
                let replica = node.replica.clone();
                let mark = move || {
                    replica.backup.mark_as_wrong(replica.peer_client.identity().random, replica.settings.member_id);
                };
                let _ = tokio::time::timeout(Duration::from_secs(3), tokio::task::spawn_blocking(mark)).await;
                std::process::exit(1)
            }
            Finding::Suspicious(_) => {
                let newer = node.replica.view.until(|view| view.kv.revision > own.hash_revision);
                if tokio::time::timeout(pause, newer).await.is_ok() {
                    pause = Duration::ZERO;
                }
            }
            _ => {}
        }
        last_finding = finding;
    }
}

/// Compares the hash of this member with those of the other voters. `hash_time` is how long this member has needed for
/// it.
async fn compare_with_voters(
    node: &Arc<Node>,
    members: &Members,
    own: HashKv,
    hash_time: Duration,
    check: &mut OwnDataCheck,
) -> Finding {
    let own_id = node.replica.settings.member_id;
    let HashKv { hash, compact_revision, hash_revision: revision } = own;
    tokio::time::sleep(APPLY_DELAY).await;
    let others = members.iter().filter(|member| !member.is_learner && member.id != own_id);
    let request = |other: &Member| {
        let (node, other) = (node.clone(), other.clone());
        async move {
            // A member that runs etcd cannot write while it computes a hash. It is known by its lack of v2 keys.
            if hash_time > ETCD_HASH_TIME_MAX && node.v2.is_supported_by(&other).await != Some(true) {
                return (other.id, None);
            }
            let own_revision = node.replica.view.load().kv.revision;
            let hash = request_hash(&node, &other, revision, true, SLOW_HASH_TIMEOUT).await;
            // etcd does not tell at which entry it has a revision. If it is behind, it may lack data instead of entries.
            let runs_etcd = node.replica.member_connections.report(other.id).release.is_none();
            (other.id, hash.filter(|hash| !runs_etcd || hash.revision >= own_revision))
        }
    };
    let requests: Vec<_> = others.map(request).collect();
    let is_voter = members.get(own_id).is_some_and(|member| !member.is_learner);
    let hashes = join_all(requests).await;
    if node.problems.current().iter().any(|problem| problem.id == DIFFERENT_REVISIONS.id) {
        check.on_different_revisions();
    }
    check.judge(MemberHash { revision, compact_revision, hash }, is_voter, &hashes)
}

fn log_finding(node: &Node, revision: i64, finding: &Finding) {
    let differing = match finding {
        Finding::Unknown | Finding::Equal => &[][..],
        Finding::OthersDiffer(ids) | Finding::Suspicious(ids) | Finding::Wrong(ids) => ids,
    };
    node.replica.metrics.differing_members.set(differing.len() as f64);
    let members = differing.iter().copied().map(hex).collect::<Vec<_>>().join(", ");
    match finding {
        Finding::Unknown | Finding::Equal => {}
        Finding::OthersDiffer(_) => tracing::warn!(
            revision,
            members,
            "other members have different data; find out which members are wrong with `etcdctl endpoint hashkv \
             --cluster`, and replace them"
        ),
        Finding::Suspicious(_) => tracing::warn!(
            revision,
            members,
            "the data of this member differs from that of a quorum; comparing again after the next write"
        ),
        Finding::Wrong(_) => tracing::error!(
            revision,
            members,
            "this member has wrong data: a quorum of members agrees on other data. The process exits, so that no client \
             reads wrong data. Remove this member with `etcdctl member remove {}`, add it again, and start it \
             with an empty data directory and --initial-cluster-state=existing",
            hex(node.replica.settings.member_id)
        ),
    }
}

/// Regularly compares the data of all members while this member leads.
pub async fn check_members(node: Arc<Node>, interval: Duration) {
    let mut ticks = super::ticks(interval);
    ticks.tick().await;
    loop {
        ticks.tick().await;
        if node.replica.raft_status.read().is_leader
            && let Err(e) = compare_members(&node).await
        {
            tracing::warn!("cannot compare the members' data: {e:#}");
        }
    }
}

/// Compares the data of this member, which is the leader, with the data of the others. Raises at most one alarm.
async fn compare_members(node: &Arc<Node>) -> anyhow::Result<()> {
    let own_id = node.replica.settings.member_id;
    let hash_before = own_hash(node).await?;
    let mut others = Vec::new();
    let members = node.replica.view.load().members.clone();
    for member in members.iter().filter(|member| member.id != own_id) {
        match request_hash(node, member, hash_before.revision, false, HASH_TIMEOUT).await {
            Some(hashed) => others.push((member.id, hashed)),
            None => tracing::info!(member = hex(member.id), "cannot compare the data of a member: it sent no hash"),
        }
    }
    // After this read, this member has applied all revisions that the others have reported.
    node.replica.linearizable_view(&Caller::MEMBER).await?;
    let hash_after = own_hash(node).await?;
    if let Some(member_id) = consistency::find_corrupt_member(own_id, hash_before, hash_after, &others) {
        raise_alarm(node, member_id).await?;
    }
    Ok(())
}

/// Raises the CORRUPT alarm. `member_id` is the id of the corrupt member, or 0 if it is unknown which member is
/// corrupt.
async fn raise_alarm(node: &Node, member_id: u64) -> anyhow::Result<()> {
    let member = if member_id == 0 { "unknown".to_owned() } else { hex(member_id) };
    tracing::error!(member, "data differs between members; raising the CORRUPT alarm");
    let kind = AlarmType::Corrupt as i32;
    node.maintenance
        .alarm(&Caller::MEMBER, AlarmRequest { action: AlarmAction::Activate as i32, member_id, alarm: kind })
        .await?;
    Ok(())
}

/// Fails if another member has different data at the same revision.
pub async fn check_at_start(node: &Arc<Node>) -> anyhow::Result<()> {
    let own_id = node.replica.settings.member_id;
    let own = own_hash(node).await?;
    let members = node.replica.view.load().members.clone();
    for member in members.iter().filter(|member| member.id != own_id) {
        // Skip members that do not respond, are behind, or have compacted to another revision.
        let Some(other) = request_hash(node, member, own.revision, false, HASH_TIMEOUT).await else { continue };
        if other.compact_revision == own.compact_revision && other.hash != own.hash {
            bail!(
                "{} found data inconsistency with peers: {} has other data at revision {}",
                hex(own_id),
                hex(member.id),
                own.revision
            );
        }
    }
    Ok(())
}

/// Regularly compares the hashes that compactions have saved on each member, while this member leads.
pub async fn check_compactions(node: Arc<Node>, interval: Duration) {
    let mut compared_revision = i64::MIN;
    loop {
        tokio::time::sleep(interval).await;
        if node.replica.raft_status.read().is_leader
            && let Err(e) = compare_compactions(&node, &mut compared_revision).await
        {
            tracing::warn!("cannot raise the CORRUPT alarm: {e:#}");
        }
    }
}

/// Compares the hashes of compactions, newest first, until one comparison shows that the members are equal or that some
/// are corrupt. If they are equal, stores the revision in `compared_revision`, so that the next call does not compare
/// older hashes again.
async fn compare_compactions(node: &Arc<Node>, compared_revision: &mut i64) -> anyhow::Result<()> {
    let own_id = node.replica.settings.member_id;
    let hashes = node.replica.view.load().kv.hashes.clone();
    let mut checked = 0;
    for own in hashes.newest_first().take_while(|own| own.hash_revision > *compared_revision) {
        checked += 1;
        let mut others = Vec::new();
        let members = node.replica.view.load().members.clone();
        for member in members.iter().filter(|member| member.id != own_id) {
            let hashed =
                request_hash(node, member, own.hash_revision, false, node.replica.settings.request_timeout).await;
            let hash =
                hashed.filter(|hashed| hashed.compact_revision == own.compact_revision).map(|hashed| hashed.hash);
            if hash.is_none() {
                tracing::info!(
                    member = hex(member.id),
                    revision = own.hash_revision,
                    "cannot compare the data of a member: it sent no hash of this compaction"
                );
            }
            others.push((member.id, hash));
        }
        match consistency::compare_compaction_hashes((own_id, own.hash), &others) {
            HashComparison::Equal => {
                *compared_revision = own.hash_revision;
                break;
            }
            HashComparison::Unknown => {}
            HashComparison::Corrupt(members) => {
                for member_id in members {
                    raise_alarm(node, member_id).await?;
                }
                break;
            }
        }
    }
    tracing::info!(hashes = checked, "finished compaction hash check");
    Ok(())
}

/// Hashes the current data of this member.
async fn own_hash(node: &Arc<Node>) -> anyhow::Result<MemberHash> {
    let reader = node.replica.clone();
    let scan = move || {
        let view = reader.view.load_full();
        reader.read(view, |view| hash::compute_hash_kv(&view.kv, &*reader.storage, 0))
    };
    let (view, hash_kv) = node.replica.limits.member_hashes.run_blocking(scan).await??;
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
    for url in &member.peer_urls {
        match node.replica.peer_client.hash_kv(url, node.replica.settings.cluster_id, revision, slowly, timeout).await {
            Ok(client::HashKv { revision, compact_revision, hash, .. }) => {
                return Some(MemberHash { revision, compact_revision, hash });
            }
            Err(e) => tracing::debug!("cannot get a member's hash: {e}"),
        }
    }
    None
}
