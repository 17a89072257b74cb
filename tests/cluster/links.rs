//! What clients notice when the link between the leader and one follower is broken.

use std::time::Duration;

use actd_client::pb::etcdserverpb::{WatchCreateRequest, WatchRequest, WatchResponse, watch_request::RequestUnion};
use common::{calls::put, eventually_async};
use rustix::process::{Pid, Signal, kill_process};
use tokio::time::{sleep, timeout};
use tokio_stream::StreamExt;
use tonic::{Request, Streaming};

use crate::cluster::{
    members::{Cluster, Member, TIMEOUT},
    relay::Link,
    run,
};

/// Returns the links that `member` shows for the member `of`.
fn links(member: &Member, of: &Member) -> serde_json::Value {
    let page = common::http_get(member.client_port, "/actors").expect("the page");
    let page: serde_json::Value = serde_json::from_str(&page).expect("the page is JSON");
    let members = page["members"].as_array().expect("a list of members");
    members.iter().find(|listed| listed["name"] == of.name).expect("the member is listed")["links"].clone()
}

#[test]
#[ignore = "slow"]
fn a_follower_without_a_link_to_its_leader_serves_again_under_another_leader() {
    run(|| async {
        let cluster = Cluster::start(3, &[]).await;
        let (leader, _) = cluster.wait_for_agreement().await;
        let term = cluster.term().await;
        let [leader, follower, other] = [0, 1, 2].map(|n| &cluster.members[(leader + n) % 3]);
        cluster.network.split(&[leader.id], &[follower.id]);
        let write_elsewhere = async {
            loop {
                for member in [leader, other] {
                    member.client().put(put("other", "")).await.expect("the other members serve");
                }
                sleep(Duration::from_millis(20)).await;
            }
        };
        let write = async || timeout(Duration::from_secs(1), follower.client().put(put("cut off", ""))).await;
        tokio::select! {
            () = write_elsewhere => {}
            _ = eventually_async(async || write().await.map_err(|e| e.to_string())?.map_err(|e| e.to_string())) => {}
        }
        assert_eq!(cluster.term().await, term + 1);
        assert!(leader.log().contains(&format!("this member's link to {} is broken", follower.name)));
        let shown = links(other, leader);
        let link_to = |member: &Member| {
            let all = shown.as_array().expect("the links are known");
            all.iter().find(|link| link["peer"] == format!("{:x}", member.id)).expect("a link").clone()
        };
        assert_eq!(link_to(follower)["outgoing"]["cause"], "timed_out", "{shown}");
        assert!(link_to(other)["outgoing"].is_null(), "{shown}");
    });
}

async fn watch_with_leader(member: &Member) -> Streaming<WatchResponse> {
    let create = RequestUnion::CreateRequest(WatchCreateRequest { key: "key".into(), ..Default::default() });
    let requests = tokio_stream::once(WatchRequest { request_union: Some(create) }).chain(tokio_stream::pending());
    let mut request = Request::new(requests);
    request.metadata_mut().insert("hasleader", "true".parse().expect("a value"));
    let mut responses = member.client().watch.watch(request).await.expect("the stream opens").into_inner();
    assert!(responses.message().await.expect("a response").is_some_and(|response| response.created));
    responses
}

#[test]
#[ignore = "slow"]
fn a_freeze_of_a_follower_ends_no_stream_but_the_loss_of_its_leader_does() {
    run(|| async {
        let cluster = Cluster::start(3, &[]).await;
        let (leader, _) = cluster.wait_for_agreement().await;
        let [leader, follower, other] = [0, 1, 2].map(|n| &cluster.members[(leader + n) % 3]);
        let mut watch = watch_with_leader(follower).await;
        let pid = Pid::from_raw(i32::try_from(follower.pid()).expect("a process id")).expect("a process id");
        kill_process(pid, Signal::STOP).expect("suspend the follower");
        sleep(Duration::from_secs(5)).await;
        kill_process(pid, Signal::CONT).expect("continue the follower");
        leader.client().put(put("key", "")).await.expect("a write");
        let response = timeout(TIMEOUT, watch.message()).await.expect("in time").expect("the stream goes on");
        assert_eq!(response.expect("a response").events.len(), 1);

        cluster.network.split(&[follower.id], &[leader.id, other.id]);
        let end = timeout(TIMEOUT, watch.message()).await.expect("in time").expect_err("the stream ends");
        assert_eq!(end.message(), "etcdserver: no leader");
    });
}

#[test]
#[ignore = "slow"]
fn a_second_process_at_the_url_of_a_member_exits_while_the_stream_of_the_first_is_open() {
    run(|| async {
        let mut cluster = Cluster::start(3, &[]).await;
        let (leader, _) = cluster.wait_for_agreement().await;
        let follower = (leader + 1) % 3;
        let write_to_all = async || {
            cluster.members[leader].client().put(put("key", "")).await.expect("a write");
            cluster.wait_until_equal().await;
        };
        write_to_all().await;
        let slow = Link { pause_per_byte: Duration::from_millis(200), ..Link::default() };
        cluster.network.set_link(cluster.members[follower].id, cluster.members[leader].id, slow);
        // The acknowledgements of these writes keep the stream open for minutes after the follower has stopped. A
        // crash would reset it.
        for _ in 0..20 {
            write_to_all().await;
        }
        let follower = &mut cluster.members[follower];
        follower.terminate().await;
        cluster.network.heal();

        // To the leader, this restart looks like a copy that has taken over the URL. So the process must exit.
        follower.start();
        follower.wait_until_ended().await;
        let log = follower.log();
        assert!(log.contains("this data directory is a copy") && log.contains("start it again"), "{log}");
    });
}
