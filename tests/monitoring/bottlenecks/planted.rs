//! Each test plants a bottleneck. It must be named, and none of its victims.

use std::time::Duration;

use actd_client::pb::etcdserverpb::{
    AuthenticateRequest, Compare, SnapshotRequest, WatchCreateRequest,
    auth_client::AuthClient,
    compare::{CompareResult, TargetUnion},
};
use common::{
    Client,
    calls::{Op, WatchStream, compare, conditional_txn, put},
};
use futures_util::future::BoxFuture;

use super::{FOLLOWER, LEADER, OTHER_FOLLOWER, Scene};
use crate::{
    cluster::relay::Link,
    limits::knobs,
    monitoring::exam::{
        load::{enable_logins, fill, sorted_list},
        machine::throttle,
        verdicts::{CLIENT, DISK, LINK, THROTTLING},
    },
};

const SLOW_SYNC: Duration = Duration::from_millis(120);

fn on_all_members(part: &str) -> [(usize, &str); 3] {
    [LEADER, FOLLOWER, OTHER_FOLLOWER].map(|member| (member, part))
}

/// Returns a write that compares all keys below `prefix`. It is cheap for the client, but not for the applier.
pub(super) fn compare_all(prefix: &'static str) -> impl FnOnce(Client) -> BoxFuture<'static, bool> + Clone + Send {
    let exists = compare(prefix, CompareResult::Greater, TargetUnion::Version(0));
    let all_exist = Compare { range_end: actd_client::prefix_end(prefix.as_bytes()).into(), ..exists };
    let txn = conditional_txn(vec![all_exist; 4], [put(format!("{prefix}0"), "").op()], []);
    move |mut client| Box::pin(async move { client.txn(txn).await.is_ok() })
}

fn repeat_comparisons(scene: &Scene, keys: usize, callers: usize) {
    scene.runtime.block_on(fill(scene.server(LEADER), keys));
    scene.repeat(LEADER, callers, compare_all("/data/"));
}

#[test]
#[ignore = "too long for each change"]
fn a_cpu_limit() {
    let scene = Scene::start(1);
    scene.repeat_puts(LEADER, 50, 100);
    let _quota = throttle(scene.server(LEADER), 0.05);
    scene.expect(&[(LEADER, "cpu quota")], &[THROTTLING]);
}

#[test]
#[ignore = "needs an idle machine"]
fn slow_disks() {
    let scene = Scene::start(3);
    scene.members.iter().for_each(|member| member.sync_time.set(SLOW_SYNC));
    scene.repeat_puts(FOLLOWER, 20, 100);
    scene.expect(&on_all_members("wal disk"), &[DISK]);
}

#[test]
#[ignore = "too long for each change"]
fn a_sync_that_hangs() {
    let scene = Scene::start(1);
    scene.repeat_puts(LEADER, 4, 100);
    scene.members[LEADER].sync_time.set(Duration::from_secs(600));
    scene.expect(&[(LEADER, "wal disk")], &["a WAL write has been stuck"]);
    scene.wait_until(r#"rate(actd_bottleneck_seconds_total{name="wal"}[5s]) > 0.95 < 1.05"#);
    scene.wait_until(r#"rate(actd_actor_busy_seconds_total{actor="wal"}[5s]) > 0.95 < 1.05"#);
    scene.wait_until(r#"rate(actd_thread_busy_seconds_total{thread="wal"}[5s]) > 0.95 < 1.05"#);
}

#[test]
#[ignore = "too long for each change"]
fn a_limit_on_syncs() {
    let scene = Scene::start(3);
    scene.limit("actor wal syncs_per_second=10");
    scene.repeat_puts(FOLLOWER, 20, 100);
    let reset = "reset it with `actdctl limit actor wal syncs_per_second=default`";
    scene.expect(
        &on_all_members("wal syncs_per_second"),
        &["wait for the wal actor, whose syncs_per_second limit was changed", reset],
    );
}

#[test]
#[ignore = "too long for each change"]
fn the_slow_disk_of_a_follower_does_not_hide_the_gate_of_the_leader() {
    let scene = Scene::start(3);
    scene.members[FOLLOWER].sync_time.set(SLOW_SYNC);
    scene.repeat_puts(LEADER, 20, 100);
    scene.expect(&[(FOLLOWER, "wal disk")], &[DISK]);
    scene.limit("gate proposals slots=1");
    let expected = [(FOLLOWER, "wal disk"), (LEADER, "proposals slots")];
    scene.expect(&expected, &[DISK, "wait for the proposals gate"]);
}

#[test]
#[ignore = "too long for each change"]
fn writes_that_compare_many_keys() {
    let scene = Scene::start(1);
    repeat_comparisons(&scene, 20_000, 100);
    scene.expect(&[(LEADER, "apply work")], &["The applier ran", "to the client 127.0.0.1", CLIENT]);
}

#[test]
#[ignore = "too long for each change"]
fn a_paused_applier() {
    let scene = Scene::start(1);
    scene.repeat_puts(LEADER, 4, 100);
    scene.limit("actor apply state=paused");
    scene.expect(&[(LEADER, "apply state")], &["has paused an actor"]);
}

#[test]
#[ignore = "too long for each change"]
fn a_link_that_has_become_slow() {
    let scene = Scene::start_with(3, &[], Some(Link::default()));
    scene.repeat_puts(LEADER, 4, 100);
    let (leader, far) = (&scene.members[LEADER], &scene.members[FOLLOWER]);
    scene.network.set_link(leader.id, far.id, Link { latency: Duration::from_millis(150), ..Link::default() });
    let peer = format!("peer-{}", far.name);
    scene.expect(&[(LEADER, &format!("{peer} link"))], &[&format!("wait for {}", far.name), LINK]);
}

#[test]
#[ignore = "too long for each change"]
fn a_link_that_carries_too_few_bytes() {
    let scene = Scene::start_with(3, &[], Some(Link::default()));
    let (leader, far) = (&scene.members[LEADER], &scene.members[FOLLOWER]);
    scene.network.set_link(leader.id, far.id, Link { delay: Duration::from_millis(100), ..Link::default() });
    scene.repeat_puts(LEADER, 1, 20_000);
    let peer = format!("peer-{}", far.name);
    scene.expect(&[(LEADER, &format!("{peer} link"))], &[&format!("Round trips to {} were late", far.name)]);
    scene.wait_until("actd_peer_lag_seconds > 2 and actd_peer_unacknowledged_bytes > 100000");
    scene.wait_until(&format!(r#"rate(actd_actor_busy_seconds_total{{actor="{peer}"}}[5s]) > 0.95 < 1.05"#));
}

#[test]
#[ignore = "too long for each change"]
fn a_limit_on_unacknowledged_bytes() {
    let scene = Scene::start(3);
    scene.limit("actor peer unacknowledged_bytes=16KiB");
    scene.repeat_puts(LEADER, 50, 20_000);
    let peers =
        [FOLLOWER, OTHER_FOLLOWER].map(|peer| format!("peer-{} unacknowledged_bytes", scene.members[peer].name));
    let reset = "reset it with `actdctl limit actor peer unacknowledged_bytes=default`";
    scene.expect(&[(LEADER, &peers[0]), (LEADER, &peers[1])], &[reset]);
    scene.wait_until("rate(actd_peer_window_full_seconds_total[5s]) > 0.9 and actd_peer_unacknowledged_bytes < 90000");
}

#[test]
#[ignore = "too long for each change"]
fn writes_of_which_raft_admits_few() {
    let scene = Scene::start(1);
    // Only a few of these writes fit into a millisecond, even on a fast processor. So the gate stays full, while the
    // applier mostly waits for the next sync. With plain puts, the client would be the bottleneck.
    repeat_comparisons(&scene, 500, 500);
    scene.members[LEADER].sync_time.set(Duration::from_millis(8));
    scene.limit("actor raft queue_delay=1ms");
    let reset = "reset it with `actdctl limit actor raft queue_delay=default`";
    scene.expect(&[(LEADER, "raft queue_delay")], &[reset]);
    scene.wait_until(r#"rate(actd_gate_busy_seconds_total{gate="proposals"}[5s]) > 0.9 < 1.05"#);
}

#[test]
#[ignore = "too long for each change"]
fn writes_that_are_shed_before_they_have_waited_long() {
    let scene = Scene::start(1);
    scene.limit("gate proposals slots=1");
    scene.limit("actor raft gate_timeout=1ms");
    scene.repeat_puts(LEADER, 20, 100);
    scene.expect(&[(LEADER, "raft gate_timeout")], &["actor raft gate_timeout=default"]);
}

#[test]
#[ignore = "too long for each change"]
fn few_slots_for_the_writes_through_a_follower() {
    let scene = Scene::start(3);
    scene.limit("gate proposals slots=2");
    scene.repeat_puts(FOLLOWER, 40, 100);
    scene.expect(&[(FOLLOWER, "proposals slots")], &["reset it with `actdctl limit gate proposals slots=default`"]);
}

#[test]
#[ignore = "too long for each change"]
fn few_bytes_for_writes() {
    let scene = Scene::start(1);
    scene.limit("gate proposals bytes=16KiB");
    scene.repeat_puts(LEADER, 40, 10_000);
    scene.expect(&[(LEADER, "proposals bytes")], &["reset it with `actdctl limit gate proposals bytes=default`"]);
}

#[test]
#[ignore = "too long for each change"]
fn a_slow_log_does_not_hide_the_lists() {
    let scene = Scene::start(1);
    scene.runtime.block_on(fill(scene.server(LEADER), 5_000));
    scene.limit("gate lists slots=1");
    scene.repeat(LEADER, 20, async |mut client: Client| client.range(sorted_list()).await.is_ok());
    scene.expect(&[(LEADER, "lists slots")], &["reset it with `actdctl limit gate lists slots=default`"]);
    scene.members[LEADER].sync_time.set(SLOW_SYNC);
    // The limit now lets another prefix pass.
    scene.repeat_puts(LEADER, 4, 100);
    scene.expect(&[(LEADER, "lists slots (intended)"), (LEADER, "wal disk")], &[DISK]);
}

#[test]
#[ignore = "too long for each change"]
fn many_logins() {
    let scene = Scene::start_with(1, &["--bcrypt-cost=10"], None);
    scene.limit("gate passwords slots=1");
    scene.runtime.block_on(enable_logins(scene.server(LEADER)));
    let auth = AuthClient::new(scene.runtime.block_on(common::raw::channel(scene.server(LEADER))));
    for caller in 0..10 {
        let mut auth = auth.clone();
        scene.runtime.spawn(async move {
            for attempt in 0..u64::MAX {
                let login = AuthenticateRequest { name: "root".into(), password: format!("{caller}-{attempt}") };
                _ = auth.authenticate(login).await;
            }
        });
    }
    scene.expect(&[(LEADER, "passwords slots")], &["Logins on n0 are slow", "wait for the passwords gate"]);
}

#[test]
#[ignore = "too long for each change"]
fn a_budget() {
    let scene = Scene::start(1);
    scene.limit("owner 127.0.0.1 requests_per_second=20");
    scene.repeat_puts(LEADER, 10, 100);
    scene.expect(&[(LEADER, "budget quota (intended)")], &[]);
}

#[test]
#[ignore = "too long for each change"]
fn watchers_that_replay_many_events() {
    let scene = Scene::start(1);
    knobs::fill(scene.server(LEADER), 200, 100);
    scene.limit("actor watch_hub catch_up_percent=1");
    scene.repeat(LEADER, 10, async |client: Client| {
        let (key, range_end) = ("/fill/".into(), "/fill0".into());
        let create = WatchCreateRequest { key, range_end, start_revision: 1, ..Default::default() };
        let mut stream = WatchStream::with_watcher(&client, create).await;
        let mut events = 0;
        while events < 20_000
            && let Ok(Some(response)) = stream.message().await
        {
            events += response.events.len();
        }
        true
    });
    scene.expect(&[(LEADER, "watch_hub catch_up_percent (intended)")], &[]);
}

#[test]
#[ignore = "too long for each change"]
fn leases_that_expire_faster_than_they_are_revoked() {
    let scene = Scene::start(1);
    scene.limit("actor lease_expirer revocations_per_second=10");
    let client = scene.client(LEADER);
    let grants = (0..1_000).map(async |_| client.clone().grant(2).await);
    scene.runtime.block_on(futures_util::future::join_all(grants));
    scene.expect(&[(LEADER, "lease_expirer revocations_per_second (intended)")], &[]);
}

#[test]
#[ignore = "too long for each change"]
fn a_download_at_its_limit() {
    let scene = Scene::start(1);
    knobs::fill(scene.server(LEADER), 10, 10_000);
    scene.limit("actor snapshotter bytes_per_second=1MiB");
    scene.repeat(LEADER, 1, async |mut client: Client| {
        let mut chunks = client.maintenance.snapshot(SnapshotRequest {}).await.unwrap().into_inner();
        while let Ok(Some(_)) = chunks.message().await {}
        true
    });
    scene.expect(&[(LEADER, "snapshotter bytes_per_second (intended)")], &[]);
}
