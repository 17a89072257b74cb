//! Large values from many clients at once. They must not delay heartbeats.
//!
//! The members write about 1 GB within seconds. On a shared disk, one write of the leader can then take longer than the
//! election timeout, and it hands over, as it should. So the data is in memory, and `.ci/run` runs this test alone.

use actd_client::pb::etcdserverpb::PutRequest;
use tokio::task::JoinSet;

use crate::cluster::{members::Cluster, rounds, run};

const CLIENTS: usize = 64;
const VALUE_BYTES: usize = 1_000_000;

#[test]
#[ignore = "needs an idle machine"]
fn large_values_cause_no_election() {
    run(|| async {
        let cluster = Cluster::start_in(common::memory_dir_for(2 << 30), 3, &[]).await;
        let leader_and_term = cluster.wait_for_agreement().await;
        let mut clients = JoinSet::new();
        for i in 0..CLIENTS {
            // Uses all members. So followers forward large puts to the leader, while the leader sends large entries to
            // the followers.
            let mut kv = cluster.members[i % 3].client().kv;
            clients.spawn(async move {
                for _ in 0..2 * rounds() {
                    let key = format!("k{i}").into();
                    let put = PutRequest { key, value: vec![b'v'; VALUE_BYTES].into(), ..Default::default() };
                    kv.put(put).await.expect("the put succeeds");
                }
            });
        }
        while let Some(result) = clients.join_next().await {
            result.expect("the task does not panic");
        }
        assert_eq!(cluster.wait_for_agreement().await, leader_and_term, "the leader or the term changed under load");
    });
}
