//! Runs the cluster with random requests and faults.

use super::*;

/// Sends reads and writes to all members while random faults occur: lost, repeated and reordered messages, partitions,
/// stuck disks and leadership transfers. Then ends the faults and checks that the cluster recovers.
fn run_random_faults(seed: u64) {
    let mut rng = StdRng::seed_from_u64(seed);
    let n = rng.random_range(3..=5);
    let mut cluster = Cluster::new(n);
    let mut acknowledged_index = 0;
    // The newest index that was acknowledged before each read began, and the channel that receives the read's result.
    let mut reads: Vec<(u64, oneshot::Receiver<Result<u64, Error>>)> = Vec::new();
    for step in 0..1500 {
        let member = rng.random_range(1..=n);
        match rng.random_range(0..100) {
            0..20 => {
                cluster.propose(member, &format!("k{step}"));
            }
            20..30 => {
                let answer = cluster.read(member);
                reads.push((acknowledged_index, answer));
            }
            30..32 => cluster.isolate(member),
            32..34 => cluster.blocked_links.clear(),
            34 => cluster.node(member).is_disk_stuck = true,
            35..38 => cluster.node(member).is_disk_stuck = false,
            38 => {
                let to = rng.random_range(1..=n);
                cluster.node(member).core.transfer_leadership(to);
            }
            39 => {
                let node = cluster.node(member);
                if let Some(record) = node.core.on_store_synced(node.applied_index) {
                    node.core.compact_log(record.index.unwrap());
                }
            }
            40..50 => cluster.tick(),
            50..75 => {
                cluster.run_member(member);
            }
            _ => {
                for _ in 0..rng.random_range(1..10) {
                    if cluster.network.is_empty() {
                        break;
                    }
                    let position = rng.random_range(0..cluster.network.len());
                    let message = cluster.network.swap_remove(position);
                    // A snapshot is sent as an HTTP request. So it is either delivered once or reported as failed, but
                    // never repeated.
                    let is_repeated = message.r#type() != raftpb::MessageType::MsgSnap && rng.random_bool(0.05);
                    if is_repeated {
                        cluster.network.push(message.clone());
                    }
                    if rng.random_bool(0.9) {
                        cluster.deliver(message);
                    } else if let Some(request) = SnapshotRequest::of(&message) {
                        cluster.node(message.from()).core.on_snapshot_sent(request, false);
                    }
                }
            }
        }
        let newest = cluster.nodes.values().flat_map(|n| n.acknowledged.last()).max();
        acknowledged_index = acknowledged_index.max(newest.copied().unwrap_or(0));
        reads.retain_mut(|(newest_acknowledged, answer)| match answer.try_recv() {
            Ok(Ok(index)) => {
                assert!(
                    index >= *newest_acknowledged,
                    "seed {seed}: a read returned {index}, but began after {newest_acknowledged} was acknowledged"
                );
                false
            }
            Ok(_) => false,
            Err(_) => true,
        });
    }
    cluster.assert_agreement();
    // All faults end here. The cluster must recover from them.
    cluster.blocked_links.clear();
    for node in cluster.nodes.values_mut() {
        node.is_disk_stuck = false;
    }
    cluster.run_until_idle();
    cluster.run_ticks(60);
    let leader = cluster.wait_for_leader();
    let id = cluster.propose(leader, "after the faults");
    cluster.run_ticks(20);
    assert_eq!(cluster.outcome(id), Some(Ok(DONE)), "seed {seed}");
    let indexes: BTreeSet<u64> = cluster.nodes.values().map(|n| n.applied_index).collect();
    assert_eq!(indexes.len(), 1, "seed {seed}: all members must catch up: {indexes:?}");
    cluster.assert_agreement();
}

#[test]
fn cluster_recovers_from_random_faults() {
    let (first, count) = match std::env::var("RAFT_SEED") {
        Ok(seed) => (seed.parse().unwrap(), 1),
        Err(_) => (0, 60),
    };
    for seed in first..first + count {
        run_random_faults(seed);
    }
}
