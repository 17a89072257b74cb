//! Loads under which nothing must be named, although the log is busy all the time.

use std::time::Duration;

use actd_client::pb::etcdserverpb::WatchCreateRequest;
use common::{
    Client,
    calls::{WatchStream, get},
};

use super::{FOLLOWER, LEADER, Scene};
use crate::{
    cluster::relay::Link,
    monitoring::exam::load::{fill, light_load},
};

#[test]
#[ignore = "too long for each change"]
fn an_idle_cluster() {
    Scene::start(3).expect_none();
}

#[test]
#[ignore = "too long for each change"]
fn puts_gets_and_lists_at_a_fixed_rate() {
    let scene = Scene::start(3);
    scene.runtime.block_on(fill(scene.server(LEADER), 200));
    scene.members.iter().for_each(|member| _ = light_load(&scene.runtime, &member.server, None, 100, 100));
    scene.expect_none();
}

#[test]
#[ignore = "needs an idle machine"]
fn a_closed_loop_that_keeps_the_log_busy() {
    let scene = Scene::start(1);
    scene.repeat_puts(LEADER, 8, 100);
    scene.expect_none();
    scene.wait_until(r#"rate(actd_actor_busy_seconds_total{actor="wal"}[5s]) > 0.7"#);
}

#[test]
#[ignore = "too long for each change"]
fn a_closed_loop_through_a_follower_with_a_watcher() {
    let scene = Scene::start(3);
    let create = WatchCreateRequest { key: "key".into(), ..Default::default() };
    let mut watch = scene.runtime.block_on(WatchStream::with_watcher(&scene.client(FOLLOWER), create));
    scene.runtime.spawn(async move { while let Ok(Some(_)) = watch.message().await {} });
    scene.repeat_puts(FOLLOWER, 4, 100);
    scene.expect_none();
}

#[test]
#[ignore = "too long for each change"]
fn limits_that_are_set_but_not_reached() {
    let scene = Scene::start(3);
    scene.limit("actor wal syncs_per_second=1000");
    scene.limit("actor peer unacknowledged_bytes=1MiB");
    scene.limit("gate proposals slots=100");
    scene.limit("owner 127.0.0.1 requests_per_second=10000");
    scene.repeat_puts(LEADER, 4, 100);
    scene.expect_none();
}

#[test]
#[ignore = "too long for each change"]
fn a_limit_that_is_reached_with_short_waits() {
    let scene = Scene::start(1);
    scene.limit("gate proposals slots=1");
    scene.repeat_puts(LEADER, 2, 100);
    scene.expect_none();
}

#[test]
#[ignore = "too long for each change"]
fn members_that_are_40_ms_apart() {
    let scene = Scene::start_with(3, &[], Some(Link { latency: Duration::from_millis(20), ..Link::default() }));
    for member in [LEADER, FOLLOWER] {
        scene.repeat_puts(member, 4, 100);
        scene.repeat(member, 1, async |mut client: Client| client.range(get("key")).await.is_ok());
    }
    scene.expect_none();
}

#[test]
#[ignore = "too long for each change"]
fn one_busy_thread_among_eight() {
    let scene = Scene::start_with(1, &["--client-threads=8"], None);
    scene.repeat(LEADER, 4, async |mut client: Client| client.range(get("key")).await.is_ok());
    scene.expect_none();
    let rates = r#"(rate(actd_actor_busy_seconds_total{actor="rpc"}[5s]))"#;
    scene.wait_until(&format!("max{rates} > 5 * avg{rates}"));
}
