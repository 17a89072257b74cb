//! What the API server of Kubernetes needs from its store.

use actd_client::pb::etcdserverpb::{
    WatchCreateRequest,
    compare::{CompareResult, TargetUnion},
};
use common::{
    calls::{Op, WatchStream, compare, conditional_txn, get, put},
    eventually_async,
};

use crate::cluster::{members::Cluster, run};

#[test]
fn a_get_of_a_prefix_brings_its_watchers_up_to_date_on_all_members() {
    run(|| async {
        let mut cluster = Cluster::start(3, &[]).await;
        cluster.wait_for_leader().await;
        let watch = async |cluster: &Cluster, member: usize, progress_notify| {
            let (key, range_end) = ("/registry/pods/".into(), "/registry/pods0".into());
            let create = WatchCreateRequest { key, range_end, progress_notify, watch_id: 7, ..Default::default() };
            WatchStream::with_watcher(&cluster.members[member].client(), create).await
        };
        let mut plain = watch(&cluster, 0, false).await;
        let mut watches = [watch(&cluster, 0, true).await, watch(&cluster, 1, true).await];
        // The second time, the reader's member must learn the prefixes on new connections.
        for reader in [0, 2] {
            if reader == 2 {
                cluster.members[reader].kill();
                cluster.restart(reader);
                cluster.wait_for_agreement().await;
            }
            let mut client = cluster.members[reader].client();
            let revision = client.set("/registry/leases/node", "").await;
            for watch in &mut watches {
                // A hint can be lost, for example before the prefix is announced.
                let notification = eventually_async(async || {
                    client.range(get("/registry/pods")).await.expect("the get succeeds");
                    tokio::time::timeout(std::time::Duration::from_millis(100), watch.next()).await.ok()
                });
                let notification = notification.await;
                assert_eq!((notification.watch_id, notification.events.len()), (7, 0));
                assert_eq!(notification.header.expect("a header").revision, revision);
            }
        }
        cluster.members[0].client().set("/registry/pods/a", "").await;
        for watch in watches.iter_mut().chain([&mut plain]) {
            assert_eq!(watch.next().await.events.len(), 1, "there was no further notification");
        }
    });
}

#[test]
fn a_write_conflict_brings_the_watchers_of_its_resource_up_to_date_on_all_members() {
    run(|| async {
        let cluster = Cluster::start(3, &[]).await;
        cluster.wait_for_leader().await;
        let watch = async |member: usize, resource: &str| {
            let (key, range_end) = (format!("/registry/{resource}/").into(), format!("/registry/{resource}0").into());
            let create = WatchCreateRequest { key, range_end, progress_notify: true, ..Default::default() };
            WatchStream::with_watcher(&cluster.members[member].client(), create).await
        };
        let pod_watches = [watch(0, "pods").await, watch(1, "pods").await];
        let mut node_watch = watch(0, "nodes").await;
        let mut client = cluster.members[0].client();
        let revision = client.set("/registry/leases/node", "").await;
        let is_unchanged = compare("/registry/pods/default/a", CompareResult::Equal, TargetUnion::ModRevision(1));
        let update = conditional_txn([is_unchanged], [put("/registry/pods/default/a", "").op()], []);
        assert!(!client.txn(update).await.expect("the transaction is applied").succeeded);
        for mut watch in pod_watches {
            let notification = watch.next().await;
            assert_eq!((notification.header.expect("a header").revision, notification.events.len()), (revision, 0));
        }
        client.set("/registry/nodes/a", "").await;
        assert_eq!(node_watch.next().await.events.len(), 1, "another resource gets no notification");
    });
}
