//! Membership changes, leadership transfers and downgrades, mostly those that must be refused. Also calls to learners
//! and to members without a leader.

use std::time::{Duration, Instant};

use actd_client::pb::etcdserverpb::{
    AlarmRequest, DowngradeRequest, HashKvRequest, LeaseGrantRequest, LeaseKeepAliveRequest, LeaseRevokeRequest,
    LeaseTimeToLiveRequest, MemberAddRequest, MemberListRequest, MemberPromoteRequest, MemberRemoveRequest,
    MemberUpdateRequest, MoveLeaderRequest, PutRequest, RangeRequest, StatusRequest, TxnRequest, WatchCreateRequest,
    WatchRequest, downgrade_request::DowngradeAction, watch_request::RequestUnion,
};
use actd_replica::peer::client::{Client as PeerClient, Error};
use actd_store::{cluster::Refusal, request};
use common::{Client, eventually_async, repeat_while_refused};
use tokio_stream::{Stream, StreamExt};
use tonic::{Code, Request, Status};

use crate::cluster::{
    members::{Cluster, Member, TIMEOUT},
    problems::set_state,
    run,
};

fn new_add_request(urls: &[&str], is_learner: bool) -> MemberAddRequest {
    MemberAddRequest { peer_urls: urls.iter().map(|url| (*url).to_owned()).collect(), is_learner }
}

#[track_caller]
fn assert_refused<T: std::fmt::Debug>(answer: Result<T, Status>, code: Code, text: &str) {
    let status = answer.expect_err(text);
    assert_eq!((status.code(), status.message()), (code, text));
}

/// Error text of changes that would leave too few started members. The gRPC code of this error is `Unknown`.
const NOT_ENOUGH_STARTED: &str = "etcdserver: re-configuration failed due to not enough started members";

#[test]
fn invalid_membership_changes_are_refused() {
    // Reference: semantics.md C-1, C-4, C-5, C-6, C-7, C-8, C-9, C-11, C-14, C-15, C-18, C-21, M-38
    run(|| async {
        let cluster = Cluster::start(1, &[]).await;
        let Client { cluster: mut members, mut maintenance, .. } = cluster.members[0].client();
        let only_member = &cluster.members[0];
        for urls in [&[][..], &["x"], &["http://127.0.0.1"], &["http://127.0.0.1:1/path"], &["ftp://127.0.0.1:1"]] {
            let text = "etcdserver: given member URLs are invalid";
            assert_refused(members.member_add(new_add_request(urls, false)).await, Code::InvalidArgument, text);
        }
        let taken = new_add_request(&[&only_member.peer_url()], false);
        assert_refused(
            members.member_add(taken).await,
            Code::FailedPrecondition,
            "etcdserver: Peer URLs already exists",
        );
        let not_found = "etcdserver: member not found";
        assert_refused(members.member_remove(MemberRemoveRequest { id: 7 }).await, Code::NotFound, not_found);
        let only = MemberRemoveRequest { id: only_member.id };
        assert_refused(members.member_remove(only).await, Code::Unknown, NOT_ENOUGH_STARTED);
        let update = |id, url: &str| MemberUpdateRequest { id, peer_urls: vec![url.to_owned()] };
        assert_refused(members.member_update(update(7, "http://127.0.0.1:1")).await, Code::NotFound, not_found);
        assert_refused(members.member_promote(MemberPromoteRequest { id: 7 }).await, Code::NotFound, not_found);
        let voter = MemberPromoteRequest { id: only_member.id };
        let text = "etcdserver: can only promote a learner member";
        assert_refused(members.member_promote(voter).await, Code::FailedPrecondition, text);
        let added = members
            .member_add(new_add_request(&["http://127.0.0.1:7001"], true))
            .await
            .expect("add a learner")
            .into_inner();
        assert_eq!(added.header.as_ref().map(|h| h.revision), Some(0));
        let learner = added.member.expect("the member");
        assert!(learner.is_learner && learner.name.is_empty() && learner.client_urls.is_empty());
        assert_eq!(added.members.len(), 2);
        let second = new_add_request(&["http://127.0.0.1:7002"], true);
        let text = "etcdserver: too many learner members in cluster";
        assert_refused(members.member_add(second).await, Code::FailedPrecondition, text);
        let text = "etcdserver: can only promote a learner member which is in sync with leader";
        assert_refused(
            members.member_promote(MemberPromoteRequest { id: learner.id }).await,
            Code::FailedPrecondition,
            text,
        );
        // Updating a member changes only its URLs.
        let changed =
            members.member_update(update(learner.id, "http://127.0.0.1:7003")).await.expect("the update succeeds");
        let now = changed.into_inner().members.into_iter().find(|m| m.id == learner.id).expect("the updated member");
        assert_eq!((now.peer_urls, now.is_learner), (vec!["http://127.0.0.1:7003".to_owned()], true));
        let text = "etcdserver: Peer URLs already exists";
        assert_refused(
            members.member_update(update(learner.id, &only_member.peer_url())).await,
            Code::FailedPrecondition,
            text,
        );
        let bad = "etcdserver: bad leader transferee";
        for target_id in [7, learner.id] {
            let moved = maintenance.move_leader(MoveLeaderRequest { target_id }).await;
            assert_refused(moved, Code::FailedPrecondition, bad);
        }
        maintenance.move_leader(MoveLeaderRequest { target_id: only_member.id }).await.expect("the current leader");
        // A learner can always be removed, but only once.
        members.member_remove(MemberRemoveRequest { id: learner.id }).await.expect("the learner is removed");
        assert_refused(members.member_remove(MemberRemoveRequest { id: learner.id }).await, Code::NotFound, not_found);
        // A new member gets a new ID, even if it has the URL of a removed one.
        let again = members
            .member_add(new_add_request(&["http://127.0.0.1:7003"], false))
            .await
            .expect("add a voter")
            .into_inner();
        assert_ne!(again.member.expect("the member").id, learner.id);
    });
}

#[test]
fn invalid_downgrades_are_refused() {
    // Reference: semantics.md C-36, C-37 to C-43
    run(|| async {
        let mut cluster = Cluster::start(1, &[]).await;
        let mut client = cluster.members[0].client().maintenance;
        let request = |action: i32, version: &str| DowngradeRequest { action, version: version.to_owned() };
        let [validate, enable, cancel] =
            [DowngradeAction::Validate, DowngradeAction::Enable, DowngradeAction::Cancel].map(i32::from);
        assert_refused(client.downgrade(request(9, "3.6")).await, Code::Unknown, "etcdserver: unknown method");
        let text = "etcdserver: wrong downgrade target version format";
        for version in ["", "x", "3", "3.6.1.2"] {
            assert_refused(client.downgrade(request(validate, version)).await, Code::InvalidArgument, text);
        }
        let text = "etcdserver: invalid downgrade target version";
        for version in ["3.7.0", "3.5", "3.8", "2.6"] {
            assert_refused(client.downgrade(request(enable, version)).await, Code::InvalidArgument, text);
        }
        let valid = client.downgrade(request(validate, "3.6.9")).await.expect("a valid target").into_inner();
        assert_eq!(valid.version, "3.7");
        client.downgrade(request(cancel, "")).await.expect("the request succeeds even without a downgrade");
        assert_eq!(
            client.status(StatusRequest {}).await.expect("the status request succeeds").into_inner().storage_version,
            "3.7.0"
        );
        let before = client.hash_kv(HashKvRequest { revision: 0 }).await.expect("the hash is available").into_inner();
        client.downgrade(request(enable, "3.6")).await.expect("a valid target");
        let text = "etcdserver: cluster has a downgrade job in progress";
        // The leader may have lowered the cluster version by now, which makes the target invalid.
        let again = client.downgrade(request(enable, "3.6.0")).await.expect_err("a job is in progress");
        assert!(
            again.message() == text || again.message() == "etcdserver: invalid downgrade target version",
            "{again}"
        );
        let info =
            client.status(StatusRequest {}).await.expect("the status request succeeds").into_inner().downgrade_info;
        let info = info.expect("the status contains downgrade_info");
        assert!(info.enabled);
        assert_eq!(info.target_version, "3.6.0");
        // The storage version follows the cluster version. The hash of the data does not change.
        eventually_async(async || {
            let status = client.status(StatusRequest {}).await.expect("the status request succeeds");
            status.into_inner().storage_version == "3.6.0"
        })
        .await;
        let after = client.hash_kv(HashKvRequest { revision: 0 }).await.expect("the hash is available").into_inner();
        assert_eq!((after.hash, after.hash_revision), (before.hash, before.hash_revision));
        // The downgrade job survives a restart, and can then be cancelled.
        cluster.members[0].kill();
        cluster.restart(0);
        cluster.wait_for_leader().await;
        let info =
            client.status(StatusRequest {}).await.expect("the status request succeeds").into_inner().downgrade_info;
        assert!(info.expect("the status contains downgrade_info").enabled);
        client.downgrade(request(cancel, "")).await.expect("the job is cancelled");
        let info =
            client.status(StatusRequest {}).await.expect("the status request succeeds").into_inner().downgrade_info;
        assert!(!info.expect("the status contains downgrade_info").enabled);
    });
}

#[test]
#[ignore = "slow"]
fn unsafe_membership_changes_are_refused() {
    // Reference: semantics.md C-9, C-10, C-15
    run(|| async {
        let began = Instant::now();
        let cluster = Cluster::start(2, &[]).await;
        // A leader drops a change from a follower if it has not yet applied the previous change.
        let leader = cluster.wait_for_leader().await;
        let mut members = cluster.members[leader].client().cluster;
        let mut refusal = None;
        let third = eventually_async(async || {
            let added = members.member_add(new_add_request(&["http://127.0.0.1:7001"], false)).await;
            added.inspect_err(|e| refusal = Some(e.clone()))
        })
        .await;
        let third = third.into_inner().member.expect("the member");
        // A connection to another member counts as healthy only after five seconds. On a busy machine, they may have
        // passed before the first request.
        assert!(began.elapsed() > Duration::from_secs(5), "added after {:?}", began.elapsed());
        if let Some(refusal) = refusal {
            assert_refused::<()>(Err(refusal), Code::Unavailable, "etcdserver: unhealthy cluster");
        }
        // There are three voters, but one of them has never started.
        let fourth = members.member_add(new_add_request(&["http://127.0.0.1:7002"], false)).await;
        assert_refused(fourth, Code::Unknown, NOT_ENOUGH_STARTED);
        let started = MemberRemoveRequest { id: cluster.members[1 - leader].id };
        assert_refused(members.member_remove(started).await, Code::Unknown, NOT_ENOUGH_STARTED);
        members.member_remove(MemberRemoveRequest { id: third.id }).await.expect("a member that never started");
    });
}

#[test]
#[ignore = "slow"]
fn every_member_forwards_promotions_to_the_leader() {
    // Reference: semantics.md C-22, http.md 4.3
    // Every member returns the errors of the leader.
    run(|| async {
        let cluster = Cluster::start(2, &[]).await;
        cluster.wait_for_leader().await;
        let timeout = Duration::from_secs(5);
        for member in &cluster.members {
            let url = member.peer_url();
            let client = PeerClient::default();
            let promote = |id| client.promote(&url, id, None, timeout);
            for (id, refusal) in [(5, Refusal::NotFound), (member.id, Refusal::NotLearner)] {
                let error = promote(id).await.expect_err("the promotion is refused");
                assert!(matches!(&error, Error::Refused(request::Error::Member(e)) if *e == refusal), "{error}");
            }
        }
    });
}

#[test]
#[ignore = "slow"]
fn a_voter_that_lags_cannot_be_promoted_because_it_is_no_learner() {
    // Reference: semantics.md C-21
    run(|| async {
        let mut cluster = Cluster::start(3, &[]).await;
        let leader = cluster.wait_for_leader().await;
        let lagging = (leader + 1) % 3;
        cluster.members[lagging].kill();
        let mut client = cluster.members[leader].client();
        for _ in 0..10 {
            client.kv.put(PutRequest { key: "k".into(), ..Default::default() }).await.expect("the put succeeds");
        }
        let promoted = client.cluster.member_promote(MemberPromoteRequest { id: cluster.members[lagging].id }).await;
        assert_refused(promoted, Code::FailedPrecondition, "etcdserver: can only promote a learner member");
    });
}

#[test]
#[ignore = "slow"]
fn a_new_member_joins_although_some_members_do_not_list_it_yet() {
    run(|| async {
        let mut cluster = Cluster::start(3, &["--strict-reconfig-check=false"]).await;
        cluster.wait_until_equal().await;
        let leader = cluster.wait_for_leader().await;
        let ports = [leader + 1, leader + 2].map(|i| cluster.members[i % 3].client_port);
        let set_appliers = |state| ports.iter().for_each(|port| assert!(set_state(*port, "apply", state)));
        set_appliers("paused");
        let new = cluster.add(leader, true).await;
        let member = &mut cluster.members[new];
        eventually_async(async || {
            assert!(!member.has_ended(), "the member has not joined");
            member.log().contains("serving peers")
        })
        .await;
        set_appliers("running");
        eventually_async(async || member.status().await).await;
    });
}

#[test]
fn learners_refuse_most_requests_until_they_are_promoted() {
    // Reference: semantics.md C-20, C-22, C-25, C-26, KV-26, KV-39, W-53
    run(|| async {
        let mut cluster = Cluster::start(2, &[]).await;
        let leader = cluster.wait_for_leader().await;
        let mut voter = cluster.members[leader].client();
        voter
            .kv
            .put(PutRequest { key: "k".into(), value: "v".into(), ..Default::default() })
            .await
            .expect("the put succeeds");
        let new = cluster.add(leader, true).await;
        let Client { mut kv, mut lease, mut watch, cluster: mut members, mut maintenance, .. } =
            cluster.members[new].client();
        let range = RangeRequest { key: "k".into(), serializable: true, ..Default::default() };
        eventually_async(async || {
            let lacks_key = kv.range(range.clone()).await.is_ok_and(|answer| answer.into_inner().kvs.is_empty());
            !lacks_key && maintenance.status(StatusRequest {}).await.is_ok()
        })
        .await;
        assert!(
            maintenance.status(StatusRequest {}).await.expect("the status request succeeds").into_inner().is_learner
        );
        let text = "etcdserver: rpc not supported for learner";
        let linearizable = RangeRequest { serializable: false, ..range.clone() };
        assert_refused(kv.range(linearizable.clone()).await, Code::FailedPrecondition, text);
        assert_refused(
            kv.put(PutRequest { key: "k".into(), ..Default::default() }).await,
            Code::FailedPrecondition,
            text,
        );
        assert_refused(kv.txn(TxnRequest::default()).await, Code::FailedPrecondition, text);
        assert_refused(kv.range_stream(range.clone()).await.map(drop), Code::FailedPrecondition, text);
        let watched = watch.watch(tokio_stream::pending::<WatchRequest>()).await.map(drop);
        assert_refused(watched, Code::FailedPrecondition, text);
        assert_refused(lease.lease_grant(LeaseGrantRequest { ttl: 9, id: 0 }).await, Code::FailedPrecondition, text);
        let list = MemberListRequest { linearizable: false };
        assert_refused(members.member_list(list).await, Code::FailedPrecondition, text);
        assert_refused(maintenance.hash_kv(HashKvRequest { revision: 0 }).await, Code::FailedPrecondition, text);
        assert_refused(maintenance.alarm(AlarmRequest::default()).await, Code::FailedPrecondition, text);
        // The client library returns the error if all endpoints are learners.
        let endpoints = [cluster.members[new].endpoint(), cluster.members[new].endpoint()];
        let client = actd_client::Client::new(endpoints).expect("the endpoints are valid");
        let answer = tokio::time::timeout(TIMEOUT, client.range(linearizable.clone())).await;
        assert_refused(answer.expect("an answer in time").map_err(Status::from), Code::FailedPrecondition, text);
        // A follower forwards the promotion to the leader.
        let follower = 1 - leader;
        cluster.promote(follower, new, Some("abc.1")).await;
        kv.range(linearizable).await.expect("the linearizable read succeeds");
        assert!(
            !maintenance.status(StatusRequest {}).await.expect("the status request succeeds").into_inner().is_learner
        );
        cluster.wait_until_equal().await;
    });
}

#[test]
#[ignore = "slow"]
fn a_member_that_restarts_before_it_has_the_member_list_learns_of_its_removal() {
    run(|| async {
        let mut cluster = Cluster::start(2, &["--strict-reconfig-check=false"]).await;
        let leader = cluster.wait_for_leader().await;
        let new = cluster.add_without_start(leader, true).await;
        // Without a leader, the new member gets no log.
        cluster.members[1 - leader].kill();
        eventually_async(async || cluster.members[leader].status().await.is_some_and(|status| status.leader == 0))
            .await;
        cluster.members[new].start();
        eventually_async(async || cluster.members[new].log().contains("serving peers")).await;
        cluster.members[new].kill();
        cluster.members[1 - leader].start();
        let mut removed = cluster.remove(cluster.wait_for_leader().await, new).await;
        removed.start();
        assert_eq!(removed.wait_until_ended().await, Some(0));
    });
}

#[test]
fn removed_members_exit_and_cannot_be_restarted() {
    // Reference: semantics.md C-16, C-17
    run(|| async {
        let mut cluster = Cluster::start(4, &[]).await;
        for case in ["a follower", "a follower that is down", "the leader"] {
            println!("{case} is removed");
            let leader = cluster.wait_for_leader().await;
            let follower = (leader + 1) % cluster.members.len();
            let (via, target) = if case == "the leader" { (follower, leader) } else { (leader, follower) };
            if case == "a follower that is down" {
                cluster.members[target].kill();
            }
            let was_running = cluster.members[target].is_running();
            let mut removed = cluster.remove(via, target).await;
            let removal_lines = |member: &Member| {
                let log = member.log();
                [
                    r#""msg":"server error","error":"the member has been permanently removed from the cluster""#,
                    r#""msg":"data-dir used by this member must be removed""#,
                ]
                .map(|words| log.lines().filter(|line| line.contains(words)).count())
            };
            let [reason_count, remedy_count] = removal_lines(&removed);
            assert_eq!(
                (reason_count, remedy_count),
                (usize::from(was_running), usize::from(was_running)),
                "{}",
                removed.log()
            );
            // A member that was down when it was removed learns about the removal from the other members.
            removed.start();
            assert_eq!(
                removed.wait_until_ended().await,
                Some(0),
                "exit code of a removed member; a failure would make a supervisor restart it"
            );
            let [reason_count, remedy_count] = removal_lines(&removed);
            assert_eq!(
                (reason_count, remedy_count),
                (usize::from(was_running) + 1, usize::from(was_running) + 1),
                "{}",
                removed.log()
            );
            assert!(!removed.log().contains(r#""level":"fatal""#), "{}", removed.log());
            cluster.wait_for_leader().await;
            let term = cluster.term().await;
            let put = PutRequest { key: "k".into(), ..Default::default() };
            cluster.members[0].client().kv.put(put).await.expect("the put succeeds without the removed member");
            cluster.wait_until_equal().await;
            assert_eq!(cluster.term().await, term, "the removed member caused an election");
        }
    });
}

#[test]
#[ignore = "slow"]
fn members_without_a_quorum_return_errors() {
    // Reference: semantics.md C-3, D-12, D-16, G-8, KV-26, KV-31, W-54
    run(|| async {
        let mut cluster = Cluster::start(3, &[]).await;
        let leader = cluster.wait_for_leader().await;
        for i in (0..3).filter(|i| *i != leader) {
            cluster.members[i].kill();
        }
        let Client { mut kv, cluster: mut members, mut watch, .. } = cluster.members[leader].client();
        eventually_async(async || cluster.members[leader].status().await.is_some_and(|status| status.leader == 0))
            .await;
        let mut requires_leader = Request::new(RangeRequest { key: "k".into(), ..Default::default() });
        requires_leader.metadata_mut().insert("hasleader", "true".parse().expect("a value"));
        assert_refused(kv.range(requires_leader).await, Code::Unavailable, "etcdserver: no leader");
        let range = RangeRequest { key: "k".into(), ..Default::default() };
        let put = PutRequest { key: "k".into(), ..Default::default() };
        // Without a quorum, it is unknown whether the member with the ID 7 exists. So the call times out.
        let update = MemberUpdateRequest { id: 7, peer_urls: vec!["http://127.0.0.1:1".to_owned()] };
        let [mut reader, mut writer, mut streamer] = [(); 3].map(|()| kv.clone());
        let (read, written, updated, stream) = tokio::join!(
            reader.range(range.clone()),
            writer.put(put),
            members.member_update(update),
            streamer.range_stream(range.clone()),
        );
        assert_refused(read, Code::Unavailable, "etcdserver: request timed out");
        assert_refused(written, Code::DeadlineExceeded, "context deadline exceeded");
        assert_refused(updated, Code::DeadlineExceeded, "context deadline exceeded");
        assert_refused(stream.map(drop), Code::Unavailable, "etcdserver: request timed out");
        let serializable = RangeRequest { serializable: true, ..range };
        kv.range(serializable.clone()).await.expect("the serializable read succeeds");
        let mut parts = kv.range_stream(serializable).await.expect("a serializable stream").into_inner();
        assert!(parts.message().await.expect("a part").is_some());
        // A watch needs only the data of this member, so it can start without a quorum.
        let create = WatchCreateRequest { key: "k".into(), ..Default::default() };
        let create = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        let requests = tokio_stream::once(create).chain(tokio_stream::pending());
        let mut watching = watch.watch(requests).await.expect("the stream opens").into_inner();
        assert!(watching.message().await.expect("a response").expect("the stream is open").created);
        let local = MemberListRequest { linearizable: false };
        assert_eq!(members.member_list(local).await.expect("list the members").into_inner().members.len(), 3);
        // With a second running member, there is a quorum again.
        let other = (leader + 1) % 3;
        cluster.restart(other);
        let range = RangeRequest { key: "k".into(), ..Default::default() };
        eventually_async(async || kv.range(range.clone()).await).await;
    });
}

#[test]
#[ignore = "slow"]
fn streams_that_require_a_leader_fail_without_a_leader() {
    // Reference: semantics.md W-47, W-48, W-49
    run(|| async {
        let mut cluster = Cluster::start(3, &[]).await;
        let leader = cluster.wait_for_leader().await;
        let Client { mut watch, mut lease, .. } = cluster.members[leader].client();
        // A stream of requests that stays open, optionally with the metadata that requires a leader.
        fn endless_requests<T: Send + 'static>(
            first: T,
            requires_leader: bool,
        ) -> Request<impl Stream<Item = T> + Send + 'static> {
            let mut request = Request::new(tokio_stream::once(first).chain(tokio_stream::pending()));
            if requires_leader {
                request.metadata_mut().insert("hasleader", "true".parse().expect("a value"));
            }
            request
        }
        let create = || WatchRequest {
            request_union: Some(RequestUnion::CreateRequest(WatchCreateRequest {
                key: "k".into(),
                ..Default::default()
            })),
        };
        let grant =
            lease.lease_grant(LeaseGrantRequest { ttl: 600, id: 7 }).await.expect("the lease is granted").into_inner();
        let renew = LeaseKeepAliveRequest { id: grant.id };
        let mut leader_required =
            watch.watch(endless_requests(create(), true)).await.expect("the stream opens").into_inner();
        let mut leader_optional =
            watch.watch(endless_requests(create(), false)).await.expect("the stream opens").into_inner();
        let mut renewals =
            lease.lease_keep_alive(endless_requests(renew, true)).await.expect("the stream opens").into_inner();
        leader_required.message().await.expect("a response").expect("the stream is open");
        leader_optional.message().await.expect("a response").expect("the stream is open");
        renewals.message().await.expect("a response").expect("the renewal succeeds");

        let others: Vec<usize> = (0..3).filter(|i| *i != leader).collect();
        others.iter().for_each(|i| cluster.members[*i].kill());
        let ends = async { [leader_required.message().await.map(|_| ()), renewals.message().await.map(|_| ())] };
        for end in tokio::time::timeout(TIMEOUT, ends).await.expect("the streams end") {
            assert_refused(end, Code::Unavailable, "etcdserver: no leader");
        }
        assert_refused(watch.watch(endless_requests(create(), true)).await, Code::Unavailable, "etcdserver: no leader");
        // The stream that does not require a leader continues when there is a leader again.
        cluster.restart(others[0]);
        let put = PutRequest { key: "k".into(), ..Default::default() };
        let mut kv = cluster.members[leader].client().kv;
        eventually_async(async || kv.put(put.clone()).await).await;
        let event = tokio::time::timeout(TIMEOUT, leader_optional.message())
            .await
            .expect("timed out")
            .expect("the stream is open");
        assert_eq!(event.expect("a response").events.len(), 1);
    });
}

#[test]
#[ignore = "slow"]
fn a_removed_leader_exits_and_cannot_be_restarted() {
    // Reference: semantics.md C-16, C-17
    run(|| async {
        let mut cluster = Cluster::start(3, &[]).await;
        let leader = cluster.wait_for_leader().await;
        let id = cluster.members[leader].id;
        let follower = (leader + 1) % 3;
        let remove =
            async || cluster.members[follower].client().cluster.member_remove(MemberRemoveRequest { id }).await;
        repeat_while_refused("unhealthy", remove).await;
        cluster.members[leader].wait_until_ended().await;
        cluster.restart(leader);
        // The removed member does not start with its old data.
        cluster.members[leader].wait_until_ended().await;
        cluster.members.remove(leader);
        cluster.wait_for_leader().await;
        let term = cluster.term().await;
        let mut kv = cluster.members[0].client().kv;
        kv.put(PutRequest { key: "k".into(), ..Default::default() })
            .await
            .expect("the put succeeds without the removed member");
        cluster.wait_until_equal().await;
        assert_eq!(cluster.term().await, term);
    });
}

#[test]
fn writes_to_one_member_are_visible_on_all_members() {
    // Reference: semantics.md KV-73, L-6, W-33
    run(|| async {
        let cluster = Cluster::start(3, &[]).await;
        cluster.wait_for_leader().await;
        let mut clients: Vec<Client> = cluster.members.iter().map(|member| member.client()).collect();
        let mut watching = Vec::new();
        for client in &mut clients {
            let create = WatchCreateRequest { key: "k".into(), range_end: "l".into(), ..Default::default() };
            let create = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
            let requests = tokio_stream::once(create).chain(tokio_stream::pending());
            let mut stream = client.watch.watch(requests).await.expect("the stream opens").into_inner();
            assert!(stream.message().await.expect("a response").expect("the stream is open").created);
            watching.push(stream);
        }
        const ROUNDS: usize = 30;
        for round in 0..ROUNDS {
            // The first member grants a lease, the second uses it for a put, and the third renews it.
            let [first, second, third] = [0, 1, 2].map(|n| (round + n) % 3);
            let grant = LeaseGrantRequest { ttl: 600, id: 0 };
            let id = clients[first].lease.lease_grant(grant).await.expect("the lease is granted").into_inner().id;
            let put = PutRequest { key: format!("k{}", round % 4).into(), lease: id, ..Default::default() };
            clients[second].kv.put(put).await.expect("a put with a lease just granted");
            let renew = tokio_stream::once(LeaseKeepAliveRequest { id });
            let mut renewed =
                clients[third].lease.lease_keep_alive(renew).await.expect("the stream opens").into_inner();
            assert_eq!(renewed.message().await.expect("no error").expect("a response").ttl, 600);
            let ask = LeaseTimeToLiveRequest { id, keys: true };
            let time = clients[second].lease.lease_time_to_live(ask).await.expect("a response").into_inner();
            assert_eq!((time.granted_ttl, time.keys.len()), (600, 1));
            if round % 5 == 4 {
                clients[third].lease.lease_revoke(LeaseRevokeRequest { id }).await.expect("the revocation succeeds");
            }
        }
        let mut seen = Vec::new();
        for stream in &mut watching {
            let mut events = Vec::new();
            while events.len() < ROUNDS + ROUNDS / 5 {
                let next = tokio::time::timeout(TIMEOUT, stream.message()).await.expect("timed out");
                events.extend(next.expect("the stream has failed").expect("the stream has ended").events);
            }
            seen.push(events);
        }
        assert!(seen[1] == seen[0] && seen[2] == seen[0]);
        cluster.wait_until_equal().await;
    });
}

#[test]
#[ignore = "slow"]
fn members_warn_if_they_apply_entries_with_different_settings() {
    run(|| async {
        let mut cluster = Cluster::start(2, &[]).await;
        cluster.members[1].terminate().await;
        cluster.members[1].add_flag("--max-learners=2");
        cluster.restart(1);
        let warns = || cluster.members.iter().all(|member| member.log().contains("a peer has different settings"));
        eventually_async(async || warns()).await;
    });
}
