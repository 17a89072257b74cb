//! Members without data never guess: they create no second cluster, take no id that may have voted, and do not mix with
//! another cluster that has the same id.

use std::{
    io::Write,
    path::{Path, PathBuf},
};

use common::eventually_async;

use crate::cluster::{members::Member, run, site::Site};

const ALL_THREE: &str = "m0 m1 m2";
const SAVED_KEYS: usize = 20;
const SPLIT: &str = "Two clusters with different data have the same ID";

/// Waits until the member `i` logs that it waits because of `reason`. Fails if it serves instead.
async fn expect_waiting(site: &mut Site, i: usize, reason: &str) {
    let has_logged = eventually_async(async || {
        if site.members[i].log().contains(reason) {
            Ok(true)
        } else {
            site.read(i).await.map(|_| false).map_err(|_| format!("m{i} does not log {reason:?}"))
        }
    });
    let has_logged = has_logged.await;
    assert!(!site.check().await.contains(&i) && has_logged, "m{i} serves, but should wait");
}

/// Waits until these members serve, and checks that they have all acknowledged writes.
async fn expect_serving(site: &mut Site, members: &[usize]) {
    for i in members {
        site.wait_until_serving(*i).await;
    }
    let serving = site.check().await;
    assert!(serving.iter().all(|i| members.contains(i)), "{serving:?} serve");
}

fn start(site: &mut Site, members: &[usize]) {
    members.iter().for_each(|i| site.members[*i].start());
}

fn wipe(site: &mut Site, members: &[usize]) {
    // The others must not notice that some are gone.
    members.iter().for_each(|i| site.members[*i].kill());
    members.iter().for_each(|i| site.wipe(*i));
}

/// Runs `actdctl recover` on the member `i`. Returns what it prints.
fn recover(site: &Site, i: usize, given_up: &str) -> String {
    let data_dir = format!("--data-dir={}", site.members[i].data_dir().display());
    site.actdctl(i, &["recover", &data_dir], &format!("{given_up}\n")).expect("the cluster is recovered")
}

/// Starts three members, writes some keys, and saves a snapshot of them.
async fn start_and_save_snapshot() -> (Site, PathBuf) {
    let mut site = Site::start(3, 3, &[]).await;
    site.write(0, SAVED_KEYS).await;
    let file = site.members[0].data_dir().with_file_name("snapshot.db");
    site.actdctl(0, &["snapshot", "save", &file.to_string_lossy()], "").expect("the snapshot is saved");
    (site, file)
}

#[test]
#[ignore = "slow"]
fn an_empty_member_gets_the_data_of_a_restored_quorum() {
    run(|| async {
        let (mut site, file) = start_and_save_snapshot().await;
        wipe(&mut site, &[0, 1, 2]);
        [0, 1].into_iter().for_each(|i| site.restore(i, &file));
        start(&mut site, &[0, 1, 2]);
        expect_serving(&mut site, &[0, 1, 2]).await;
        site.wait_for_members(2, ALL_THREE).await;
    });
}

#[test]
#[ignore = "slow"]
fn empty_members_wait_beside_a_restored_minority() {
    run(|| async {
        let (mut site, file) = start_and_save_snapshot().await;
        wipe(&mut site, &[0, 1, 2]);
        site.restore(0, &file);
        start(&mut site, &[0, 1, 2]);
        expect_waiting(&mut site, 1, "run the same `actdctl snapshot restore`").await;
        wipe(&mut site, &[1]);
        site.restore(1, &file);
        start(&mut site, &[1]);
        expect_serving(&mut site, &[0, 1, 2]).await;
    });
}

#[test]
#[ignore = "slow"]
fn a_member_from_before_a_restore_does_not_mix_with_the_restored_ones() {
    run(|| async {
        let (mut site, file) = start_and_save_snapshot().await;
        wipe(&mut site, &[0, 1]);
        [0, 1].into_iter().for_each(|i| site.restore(i, &file));
        start(&mut site, &[0, 1]);
        site.wait_for_log(0, "is still running with the data from before the restore").await;
        site.members[2].kill();
        site.write(0, 5).await;
        site.wait_until_serving(1).await;
        start(&mut site, &[2]);
        site.wait_for_doctor(0, SPLIT).await;
        site.wait_for_doctor(2, SPLIT).await;
        expect_serving(&mut site, &[0, 1]).await;
    });
}

#[test]
fn an_identity_that_no_member_has_saved_is_found_again() {
    let path = |server: &common::Server| server.data_dir().join("member/identity.json");
    let read = |path: PathBuf| serde_json::from_slice::<serde_json::Value>(&std::fs::read(path).unwrap()).unwrap();
    for member_count in [1, 3] {
        let mut servers = common::start_cluster(&common::server_under_test(), member_count);
        let saved = |server: &common::Server| {
            let random = || read(path(server))["content"]["random"].as_u64().filter(|random| *random != 0);
            common::eventually("the identity is saved", random)
        };
        let identity = saved(&servers[0]);
        // The files after a crash between the first checkpoint and the write of the identity.
        for server in &mut servers {
            server.terminate();
            let mut file = read(path(server));
            file["content"]["random"] = 0.into();
            std::fs::write(path(server), file.to_string()).unwrap();
        }
        common::start_all(&mut servers);
        servers.iter().for_each(|server| assert_eq!(saved(server), identity));
    }
}

#[test]
#[ignore = "slow"]
fn a_cluster_from_an_older_release_gets_an_identity_that_a_restore_does_not_share() {
    run(|| async {
        let (mut site, file) = start_and_save_snapshot().await;
        let files: Vec<PathBuf> = site.members.iter().map(|m| m.data_dir().join("member/identity.json")).collect();
        for (member, identity) in site.members.iter_mut().zip(&files) {
            member.kill();
            let _ = std::fs::remove_file(identity);
        }
        start(&mut site, &[0, 1, 2]);
        eventually_async(async || files.iter().all(|file| file.exists()).then_some(()).ok_or("no identity yet")).await;
        expect_serving(&mut site, &[0, 1, 2]).await;
        site.acknowledged.retain(|key| key["key/".len()..].parse().is_ok_and(|number: usize| number < SAVED_KEYS));
        site.members[2].kill();
        wipe(&mut site, &[0, 1]);
        [0, 1].into_iter().for_each(|i| site.restore(i, &file));
        // Without a quorum, this member has no random identity yet.
        start(&mut site, &[0]);
        eventually_async(async || common::http_get(site.members[0].peer_port, "/members").ok_or("it has not started"))
            .await;
        start(&mut site, &[2]);
        site.wait_for_doctor(2, SPLIT).await;
        site.members[2].kill();
        start(&mut site, &[1]);
        expect_serving(&mut site, &[0, 1]).await;
    });
}

#[test]
#[ignore = "slow"]
fn an_unrelated_cluster_at_the_address_of_a_lost_member_does_not_join() {
    run(|| async {
        let mut site = Site::start(3, 3, &[]).await;
        site.write(0, 5).await;
        wipe(&mut site, &[2]);
        let own_cluster = format!("--initial-cluster={}", site.members[2].name_and_url());
        site.members[2].add_flag(&own_cluster);
        start(&mut site, &[2]);
        expect_waiting(&mut site, 2, "a cluster with a different ID has or had a member at this address").await;
        site.members[2].kill();
        site.members[2].remove_flag(&own_cluster);
        start(&mut site, &[2]);
        expect_serving(&mut site, &[0, 1, 2]).await;
    });
}

#[test]
#[ignore = "slow"]
fn a_member_of_an_earlier_cluster_does_not_mix_with_a_new_one() {
    run(|| async {
        let mut site = Site::start(3, 3, &["--initial-cluster-state=new"]).await;
        site.write(0, 20).await;
        site.members[2].kill();
        wipe(&mut site, &[0, 1]);
        site.acknowledged.clear();
        start(&mut site, &[0, 1]);
        site.write(0, 1).await;
        site.wait_until_serving(1).await;
        start(&mut site, &[2]);
        site.wait_for_doctor(2, SPLIT).await;
        expect_serving(&mut site, &[0, 1]).await;
    });
}

#[test]
#[ignore = "slow"]
fn an_old_view_gives_no_wiped_member_its_id() {
    run(|| async {
        let mut site = Site::prepare(3, 3, &[]);
        start(&mut site, &[0, 1, 2]);
        let has_log = |i: usize| site.members[i].data_dir().join("member/wal").exists();
        eventually_async(async || (has_log(2) && (has_log(0) || has_log(1))).then_some(()).ok_or("no cluster yet"))
            .await;
        // This member never learns that the others have started.
        site.cut_off(&[2]);
        site.write(0, 20).await;
        let old_id = site.id_of(0).await;
        site.members[1].kill();
        wipe(&mut site, &[0]);
        site.network.heal();
        start(&mut site, &[0]);
        expect_waiting(&mut site, 0, "has no quorum, so it cannot add this member").await;
        start(&mut site, &[1]);
        expect_serving(&mut site, &[0, 1, 2]).await;
        assert_ne!(site.id_of(0).await, old_id);
    });
}

#[test]
#[ignore = "needs root or other programs"]
fn a_first_start_completes_although_members_are_killed_at_each_sync() {
    let strace = common::tool("strace");
    /// After the log is created, a start needs this many syncs until the token is deleted and the store exists.
    const SYNCS_WITH_LOG: usize = 4;
    run(|| async {
        // A short election timeout also shortens the time for which members listen at each start.
        let mut site = Site::prepare(3, 3, &["--election-timeout=500"]);
        // For each member, whether it had a log at its last start, and at which sync of that start it is killed.
        let mut steps = [(false, 0); 3];
        while steps.iter().any(|step| *step <= (true, SYNCS_WITH_LOG)) {
            let is_due = |member: &mut Member| !member.is_running() || member.has_ended();
            let i =
                eventually_async(async || site.members.iter_mut().position(is_due).ok_or("no member is killed")).await;
            let member = &mut site.members[i];
            let has_log = member.data_dir().join("member/wal").exists();
            steps[i] = (has_log, if steps[i].0 == has_log { steps[i].1 + 1 } else { 1 });
            let inject = format!("inject=fsync:signal=KILL:when={}", steps[i].1);
            let wrapper =
                [&strace.to_string_lossy(), "-D", "-qq", "-o", "/dev/null", "-e", "trace=fsync", "-e", &inject];
            member.kill();
            member.start_with(if steps[i] <= (true, SYNCS_WITH_LOG) { &wrapper } else { &[] });
        }
        expect_serving(&mut site, &[0, 1, 2]).await;
        let doctor = site.actdctl(0, &["doctor"], "").unwrap_or_else(|printed| printed);
        assert!(!doctor.contains("was replaced"), "all members keep their initial ids: {doctor}");
    });
}

#[test]
#[ignore = "slow"]
fn the_only_initial_member_creates_no_second_cluster() {
    run(|| async {
        let mut site = Site::start(3, 1, &[]).await;
        start(&mut site, &[1, 2]);
        site.wait_for_members(0, ALL_THREE).await;
        site.write(0, 10).await;
        wipe(&mut site, &[0]);
        start(&mut site, &[0]);
        expect_serving(&mut site, &[0, 1, 2]).await;

        // An operator removes the lost member before it returns.
        let id = format!("{:x}", site.id_of(0).await);
        wipe(&mut site, &[0]);
        eventually_async(async || site.actdctl(1, &["member", "remove", &id], "")).await;
        start(&mut site, &[0]);
        expect_serving(&mut site, &[0, 1, 2]).await;

        site.actdctl(0, &["member", "leave", "m2"], "").expect_err("m0 would leave, and not m2");
        site.actdctl(0, &["member", "leave"], "").expect("the member leaves");
        site.members[0].wait_until_ended().await;
        start(&mut site, &[0]);
        expect_waiting(&mut site, 0, "it was removed from its cluster").await;
        wipe(&mut site, &[0]);
        start(&mut site, &[0]);
        expect_serving(&mut site, &[0, 1, 2]).await;
    });
}

#[test]
#[ignore = "slow"]
fn voters_that_return_empty_join_the_standby_that_has_recovered_the_cluster() {
    run(|| async {
        let mut site = Site::start(4, 3, &[]).await;
        site.members[3].add_flag("--standby");
        start(&mut site, &[3]);
        site.write(0, 10).await;
        site.wait_for_members(0, "m0 m1 m2 m3?").await;
        let get = ["get", "key/9", "--consistency=s"];
        eventually_async(async || site.actdctl(3, &get, "").ok().filter(|found| !found.is_empty()).ok_or("too old"))
            .await;
        wipe(&mut site, &[0, 1, 2]);
        recover(&site, 3, ALL_THREE);
        start(&mut site, &[0, 1, 2]);
        // Two of them become voters again. Learners do not serve.
        eventually_async(async || {
            let serving = site.check().await;
            (serving.len() >= 3).then_some(()).ok_or(serving)
        })
        .await;
    });
}

#[test]
#[ignore = "slow"]
fn wiped_initial_members_wait_for_the_later_ones() {
    run(|| async {
        let mut site = Site::start(3, 2, &[]).await;
        start(&mut site, &[2]);
        site.wait_for_members(2, ALL_THREE).await;
        site.write(2, 10).await;
        wipe(&mut site, &[0, 1]);
        start(&mut site, &[0, 1]);
        expect_waiting(&mut site, 0, "run `actdctl recover`").await;

        // They remember the member with data, even if it is down and they start again.
        site.members.iter_mut().for_each(Member::kill);
        start(&mut site, &[0, 1]);
        expect_waiting(&mut site, 0, "but is not responding now").await;

        start(&mut site, &[2]);
        site.wait_for_doctor(2, "No quorum").await;
        let printed = recover(&site, 2, "m0 m1");
        assert!(printed.contains("m0  voter    has no data"), "{printed}");
        expect_serving(&mut site, &[0, 1, 2]).await;
    });
}

/// Waits until the backup has this number of series with a base. Returns their names, oldest first.
async fn wait_for_series(backup: &Path, count: usize) -> Vec<String> {
    eventually_async(async || {
        let dirs = std::fs::read_dir(backup).expect("the directory exists").flatten();
        // The name of an incomplete upload contains `#`.
        let is_complete = |base: std::fs::DirEntry| !base.file_name().to_string_lossy().contains('#');
        let has_base =
            |dir: &Path| std::fs::read_dir(dir.join("bases")).into_iter().flatten().flatten().any(is_complete);
        let with_base = dirs.filter(|dir| has_base(&dir.path()));
        let mut names: Vec<String> = with_base.map(|dir| dir.file_name().to_string_lossy().into_owned()).collect();
        names.sort_unstable();
        if names.len() == count { Ok(names) } else { Err(names) }
    })
    .await
}

#[test]
#[ignore = "slow"]
fn a_backup_blocks_a_new_cluster_until_it_is_abandoned() {
    run(|| async {
        let backup = tempfile::tempdir().expect("a directory");
        let mut site = Site::start(1, 1, &[&format!("--backup-url={}", backup.path().display())]).await;
        for count in 1..=2 {
            site.write(0, 1).await;
            let newest = wait_for_series(backup.path(), count).await.pop().expect("a series");
            wipe(&mut site, &[0]);
            // In the second round, the flag of the first one is still set. The cluster id is another one, as after a
            // restore.
            if count == 2 {
                site.members[0].add_flag("--initial-cluster-token=other");
            }
            start(&mut site, &[0]);
            let flag = format!("--backup-abandoned={newest}");
            expect_waiting(&mut site, 0, &flag).await;
            site.members[0].kill();
            site.members[0].add_flag(&flag);
            site.acknowledged.clear();
            start(&mut site, &[0]);
        }
        expect_serving(&mut site, &[0]).await;
    });
}

#[test]
#[ignore = "slow"]
fn an_unreachable_backup_only_delays_a_new_cluster() {
    run(|| async {
        let mut site = Site::start(1, 1, &["--backup-url=/dev/null/backup"]).await;
        site.wait_for_log(0, "cannot check whether --backup-url has a backup").await;
        expect_serving(&mut site, &[0]).await;
    });
}

#[test]
#[ignore = "slow"]
fn a_new_cluster_does_not_continue_the_backup_of_an_equal_one() {
    run(|| async {
        let backup = tempfile::tempdir().expect("a directory");
        let url = format!("--backup-url={}", backup.path().display());
        let mut site = Site::start(1, 1, &["--initial-cluster-state=new", &url]).await;
        wait_for_series(backup.path(), 1).await;
        wipe(&mut site, &[0]);
        start(&mut site, &[0]);
        expect_serving(&mut site, &[0]).await;
        wait_for_series(backup.path(), 2).await;
    });
}

#[test]
#[ignore = "slow"]
fn a_majority_that_was_only_cut_off_keeps_its_data_after_a_recovery() {
    run(|| async {
        let mut site = Site::start(3, 3, &[]).await;
        site.write(0, 5).await;
        site.cut_off(&[0]);
        site.write(1, 20).await;
        // The operator does not reach the other members either.
        [1, 2].into_iter().for_each(|i| site.members[i].pause());
        recover(&site, 0, "m1 m2");
        [1, 2].into_iter().for_each(|i| site.members[i].resume());
        site.write(1, 1).await;
        site.network.heal();
        site.wait_for_doctor(1, "it was recovered from this one, and lacks entries").await;
        site.wait_for_doctor(0, "this one was recovered from it, and lacks entries").await;

        // The majority removes the recovered member, which goes on and still reports the split.
        let remove = ["member", "remove", &format!("{:x}", site.id_of(0).await)].map(str::to_owned);
        eventually_async(async || site.actdctl(1, &remove.each_ref().map(String::as_str), "")).await;
        site.members[0].kill();
        start(&mut site, &[0]);
        site.wait_for_doctor(0, SPLIT).await;
        site.wait_until_serving(0).await;

        // The operator keeps the majority.
        wipe(&mut site, &[0]);
        start(&mut site, &[0]);
        expect_serving(&mut site, &[0, 1, 2]).await;
    });
}

#[test]
#[ignore = "needs root or other programs"]
fn a_recovery_completes_although_the_survivor_is_killed() {
    let strace = common::tool("strace");
    run(|| async {
        let mut site = Site::start(3, 3, &[]).await;
        site.write(0, 5).await;
        site.members.iter_mut().for_each(Member::kill);
        // Only a recovery replaces the identity. The member then stands still, before it changes its log.
        let file = site.members[0].data_dir().join("member/identity.json");
        let identity = || std::fs::read(&file).expect("the file exists");
        let (before, new_file) = (identity(), file.with_extension("new").display().to_string());
        let pause = ["-P", &new_file, "-e", "trace=/^rename", "-e", "inject=/^rename:delay_exit=2s"];
        site.members[0]
            .start_with(&[&[&strace.to_string_lossy(), "-D", "-qq", "-o", "/dev/null"][..], &pause].concat());
        site.wait_for_doctor(0, "No quorum").await;
        let data_dir = format!("--data-dir={}", site.members[0].data_dir().display());
        let mut command = site.actdctl_command(0, &["recover", &data_dir]).spawn().expect("actdctl starts");
        command.stdin.take().expect("a pipe").write_all(b"m1 m2\n").expect("it reads the names");
        eventually_async(async || (identity() != before).then_some(()).ok_or("the recovery has not begun")).await;
        site.members[0].kill();
        start(&mut site, &[0]);
        site.wait_until_serving(0).await;
        assert!(command.wait().expect("actdctl ends").success());
        expect_serving(&mut site, &[0]).await;
    });
}

/// A named pipe stands for a file system that hangs.
#[test]
#[ignore = "slow"]
fn a_request_of_an_interrupted_recovery_is_not_carried_out_at_the_next_start() {
    run(|| async {
        let mut site = Site::start(3, 3, &[]).await;
        site.write(0, 1).await;
        let member_id = site.id_of(0).await;
        site.cut_off(&[0]);
        site.write(1, 1).await;
        let last_index = common::http_get(site.members[0].client_port, "/cluster").map(|page| {
            let status: actd_client::admin::ClusterStatus = serde_json::from_str(&page).expect("JSON");
            status.members.iter().find(|member| member.is_self).expect("the member lists itself").last_index
        });
        site.members[0].kill();
        let unix_secs = std::time::UNIX_EPOCH.elapsed().expect("the clock is set").as_secs();
        let request = serde_json::json!({
            "format": 1, "member_id": member_id, "last_index": last_index, "standbys": [], "unix_secs": unix_secs
        });
        let file = site.members[0].data_dir().join("member/recover.json");
        std::fs::write(&file, request.to_string()).expect("write the request");

        site.members[0].start();
        eventually_async(async || (!file.exists()).then_some(()).ok_or("the request is still there")).await;
        assert!(!site.members[0].log().contains("restarting as the only member"));
        site.network.heal();
        site.wait_for_members(0, "m0 m1 m2").await;
        assert_eq!(site.check().await, [0, 1, 2]);
    });
}

#[test]
#[ignore = "slow"]
fn a_read_of_the_recovery_request_that_hangs_does_not_hold_up_the_stop() {
    use rustix::fs::{CWD, Mode, OFlags};
    run(|| async {
        let mut site = Site::start(2, 2, &["--unsafe-no-fsync"]).await;
        let file = site.members[0].data_dir().join("member/recover.json");
        rustix::fs::mkfifoat(CWD, &file, Mode::RWXU).expect("create a pipe");
        site.members[1].kill();
        let open_for_writing = async || rustix::fs::open(&file, OFlags::WRONLY | OFlags::NONBLOCK, Mode::empty());
        let _silent_writer = eventually_async(open_for_writing).await;
        site.members[0].terminate().await;
        let log = site.members[0].log();
        assert!(log.contains("\"stopped\"") && !log.contains("shutdown timed out"), "{log}");
    });
}

#[test]
#[ignore = "slow"]
fn a_member_with_newer_writes_keeps_them_after_a_recovery() {
    run(|| async {
        let mut site = Site::start(3, 3, &[]).await;
        site.write(0, 5).await;
        site.members[0].kill();
        let before = site.acknowledged.clone();
        site.write(1, 5).await;
        site.members[1].kill();
        wipe(&mut site, &[2]);
        start(&mut site, &[0]);
        site.wait_for_doctor(0, "No quorum").await;
        recover(&site, 0, "m1 m2");
        site.acknowledged = before;
        start(&mut site, &[1, 2]);
        site.wait_for_doctor(1, SPLIT).await;
        assert!(!site.members[1].data_dir().join("removed-1").exists());
        expect_serving(&mut site, &[0, 2]).await;

        // The operator keeps the recovered side.
        wipe(&mut site, &[1]);
        start(&mut site, &[1]);
        expect_serving(&mut site, &[0, 1, 2]).await;
    });
}
