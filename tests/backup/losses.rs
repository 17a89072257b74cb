//! All members and their disks are lost while clients write.

use std::{
    collections::BTreeMap,
    sync::atomic::{AtomicBool, Ordering::Relaxed},
    thread,
    time::{Duration, Instant},
};

use common::{Server, calls::block_on, eventually};
use rand::RngExt;
use rustix::process::{Pid, Signal, kill_process};

use crate::backup::support::*;

const WRITERS: usize = 4;

/// The revision of each acknowledged key, and the time of the acknowledgement.
type Acknowledged = BTreeMap<String, (i64, Instant)>;

/// Writes new keys until `signal` has ended all members, at a random moment. Returns the time of the signal.
fn write_until_signal(place: &Place, servers: &mut [Server], prefix: &str, signal: Signal) -> (Acknowledged, Instant) {
    let revision = all_keys(&servers[0]).0;
    let (is_over, pids) = (AtomicBool::new(false), servers.iter().map(Server::pid).collect::<Vec<_>>());
    let result = thread::scope(|scope| {
        let write = |writer: usize| {
            let (server, is_over) = (&servers[writer % servers.len()..][..1], &is_over);
            let endpoint = server[0].endpoint();
            scope.spawn(move || {
                block_on(async {
                    let client = actd_client::Client::new([endpoint])
                        .expect("a client")
                        .with_timeout(Some(Duration::from_secs(1)));
                    let mut acknowledged = Acknowledged::new();
                    for key in (0..).map(|i| format!("{prefix}/{writer}/{i}")).take_while(|_| !is_over.load(Relaxed)) {
                        if let Ok(revision) = client.put(&key, &key).await {
                            acknowledged.insert(key, (revision, Instant::now()));
                        }
                    }
                    acknowledged
                })
            })
        };
        let writers: Vec<_> = (0..WRITERS).map(write).collect();
        let end = Instant::now() + Duration::from_millis(random().random_range(1500..3000));
        // On a busy machine, the first upload can take longer. A panic in this thread would leave the writers running.
        let upload = scope.spawn(move || place.wait_for_revision(revision + 2 * WRITERS as i64)).join();
        while Instant::now() < end {
            common::pause();
        }
        let ended_at = Instant::now();
        for pid in pids {
            kill_process(Pid::from_raw(pid as i32).expect("a process ID"), signal).expect("send the signal");
        }
        is_over.store(true, Relaxed);
        upload.expect("the backup gets writes of this round");
        (writers.into_iter().flat_map(|writer| writer.join().expect("the writer ends")).collect(), ended_at)
    });
    // A second SIGTERM could end a member at once.
    servers.iter_mut().for_each(|server| _ = server.stop(Signal::CONT));
    result
}

/// Deletes the data of all members, restores it with one command, and starts them again.
fn wipe_and_restore(place: &Place, servers: &mut [Server]) {
    let members = servers.iter().enumerate().map(|(i, server)| format!("n{i}=http://127.0.0.1:{}", server.peer_port));
    let (members, parent) = (members.collect::<Vec<_>>().join(","), place.dir.path().join("restored"));
    stdout(place.run(&format!("restore --initial-cluster={members} --data-dir={}", parent.display())));
    for (i, server) in servers.iter().enumerate() {
        std::fs::remove_dir_all(server.data_dir()).expect("delete the data");
        std::fs::rename(parent.join(format!("n{i}.etcd")), server.data_dir()).expect("move the restored data");
    }
    common::start_all(servers);
}

/// Loses the cluster again and again. Each time, the restored cluster continues with the same backup.
fn lose_all_members(place: &Place, signal: Signal, rounds: usize) {
    let mut servers = place.prepare_cluster();
    common::start_all(&mut servers);
    for args in ["role add reader", "user add ann:secret", "user grant-role ann reader"] {
        run_on(&servers[0], args);
    }
    let lease = run_on(&servers[0], "lease grant 3600").split(' ').nth(1).expect("an ID").to_owned();
    run_on(&servers[0], &format!("put --lease={lease} session alive"));
    let mut before = all_keys(&servers[0]).1;
    for round in 0..rounds {
        let has_base = |series: &&serde_json::Value| series["bases"][0].is_object();
        eventually("a base of this cluster", || place.series().iter().filter(has_base).count() > round);
        place.wait_for_revision(all_keys(&servers[0]).0);
        let (acknowledged, ended_at) = write_until_signal(place, &mut servers, &format!("round{round}"), signal);
        wipe_and_restore(place, &mut servers);

        let (revision, keys) = all_keys(&servers[0]);
        assert!(servers[1..].iter().all(|server| all_keys(server).1 == keys), "the members differ");
        assert!(
            before.iter().all(|(key, record)| keys.get(key) == Some(record)),
            "keys of earlier rounds have changed"
        );
        // Each revision has one new key, so the history has no holes.
        assert_eq!(keys.len() as i64, revision - 1);
        for (key, (written, _)) in &acknowledged {
            let found = keys.get(key).map(|record| (record.mod_revision, &record.value[..]));
            assert_eq!(found, (*written <= revision).then_some((*written, key.as_bytes())), "{key}");
        }
        let missing: Vec<_> = acknowledged.values().filter(|(written, _)| *written > revision).collect();
        let lost_time =
            missing.iter().map(|(_, time)| ended_at.saturating_duration_since(*time)).max().unwrap_or_default();
        println!(
            "{}: {} of {} acknowledged writes are missing: those of the last {lost_time:.0?}",
            place.url,
            missing.len(),
            acknowledged.len()
        );
        assert!(missing.len() < acknowledged.len(), "the backup contains nothing of this round");
        assert!(signal == Signal::KILL || missing.is_empty(), "writes are missing after a clean stop");
        // A busy machine can delay any upload, so only the long run checks the time.
        assert!(!is_long_run() || lost_time <= Duration::from_secs(1));
        before = keys;
    }
    assert!(run_on(&servers[1], "user get ann").contains("Roles: reader"));
    assert!(run_on(&servers[2], &format!("lease timetolive --keys {lease}")).contains("attached keys([session])"));
    assert!(stdout(place.run("backup verify")).contains("is intact"));
}

fn rounds() -> usize {
    if is_long_run() { 20 } else { 2 }
}

#[test]
fn a_directory_restores_a_lost_cluster() {
    lose_all_members(&Place::directory(), Signal::KILL, rounds());
}

#[cfg(feature = "cloud")]
#[test]
#[ignore = "needs root or other programs"]
fn a_bucket_restores_a_lost_cluster() {
    let (mut place, _minio) = s3::start();
    place.encrypt_with("k");
    lose_all_members(&place, Signal::KILL, rounds());
}

#[test]
#[ignore = "slow"]
fn nothing_is_missing_after_a_clean_stop() {
    lose_all_members(&Place::directory(), Signal::TERM, 1);
}
