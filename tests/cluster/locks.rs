//! A call of the Lock service that waits while the cluster changes its leader.

use actd_client::pb::{
    etcdserverpb::{LeaseGrantRequest, LeaseRevokeRequest, RangeRequest},
    v3lockpb::{LockRequest, lock_client::LockClient},
};

use crate::cluster::{
    members::{Cluster, TIMEOUT},
    run,
};

#[test]
fn a_lock_call_survives_a_change_of_leader() {
    run(|| async {
        let mut cluster = Cluster::start(3, &[]).await;
        let (leader, _) = cluster.wait_for_agreement().await;
        let member = &cluster.members[(leader + 1) % 3];
        let (mut client, mut locks) = (member.client(), LockClient::new(member.channel()));
        let mut leases = Vec::new();
        for _ in 0..2 {
            let grant = LeaseGrantRequest { ttl: 60, id: 0 };
            leases.push(client.lease.lease_grant(grant).await.expect("a lease").into_inner().id);
        }
        let [holder, waiter] = leases[..] else { unreachable!("two were granted") };
        locks.lock(LockRequest { name: "l".into(), lease: holder }).await.expect("a free lock");
        let waiting = tokio::spawn(async move { locks.lock(LockRequest { name: "l".into(), lease: waiter }).await });
        let lock_keys = RangeRequest { key: "l/".into(), range_end: "l0".into(), ..Default::default() };
        while client.kv.range(lock_keys.clone()).await.expect("a read").into_inner().kvs.len() < 2 {
            tokio::task::yield_now().await;
        }
        cluster.members[leader].kill();
        cluster.wait_for_leader().await;
        assert!(!waiting.is_finished(), "{waiting:?}");
        client.lease.lease_revoke(LeaseRevokeRequest { id: holder }).await.expect("revoked");
        let locked = tokio::time::timeout(TIMEOUT, waiting).await.expect("in time").expect("no panic");
        assert_eq!(locked.expect("the lock").into_inner().key, format!("l/{waiter:x}"));
    });
}
