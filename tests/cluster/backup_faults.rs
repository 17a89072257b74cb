//! The continuous backup under random faults, followed by the loss of all members. Each second must then be restored as
//! a watcher has seen it, or be refused.
//!
//! `BACKUP_FAULT_MINUTES=20` makes this a long run. A busy machine is a fault of its own, so only a long run demands
//! that all seconds without a fault are restored.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    hash::{BuildHasher, RandomState},
    path::PathBuf,
    process::Command,
    sync::{Arc, Mutex},
    time::Duration,
};

use actd_client::{Client, Event, WatchCreateRequest, pb::etcdserverpb::CompactionRequest};
use actd_control::backup::timeline::ROUND_GAP_MAX;
use actd_replica::backup::{current_second, unix_time};
use common::{calls::text, clock::Clock, eventually_async};
use rand::{RngExt, SeedableRng, rngs::StdRng, seq::SliceRandom};
use rustix::fs::{CWD, RenameFlags, renameat_with};
use serde_json::Value;
use tokio::time::sleep;

use crate::cluster::{
    members::{Member, TIMEOUT},
    relay::Link,
    run,
    site::Site,
};

/// Time that the cluster gets after a fault to choose a shipper, to compare clocks, and to write a new base.
const SETTLE_SECONDS: u64 = 8;
const QUIET_SECONDS: u64 = 6;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Fault {
    SlowLink,
    Partition,
    FrozenDisk,
    FrozenProcess,
    WrongClock,
    Twin,
    WipedMember,
    /// Objects go to the directory below a file system that is not mounted, and are lost.
    Hole,
    TargetAway,
}

/// An acknowledged write.
struct Write {
    revision: i64,
    sent_at: Duration,
    acknowledged_at: Duration,
}

struct Scene {
    site: Site,
    dir: tempfile::TempDir,
    clocks: Vec<Clock>,
    client: Client,
    rng: StdRng,
    /// All changes up to some revision.
    events: Vec<Event>,
}

impl Scene {
    async fn start() -> Option<Self> {
        let dir = tempfile::tempdir().expect("create a directory");
        let url = format!("--backup-url=file://{}/backup", dir.path().display());
        let site = Site::prepare(3, 3, &[&url, "--backup-keep=every 1s for 2h, every 30s for 2h"]);
        let program = common::server_under_test();
        let clock_of = |member: &Member| Clock::new(&program, member.data_dir().parent()?);
        let clocks = site.members.iter().map(clock_of).collect::<Option<_>>()?;
        let client = Client::new(site.members.iter().map(Member::endpoint)).expect("a client");
        let rng = StdRng::seed_from_u64(RandomState::new().hash_one(0));
        let mut scene = Self { site, dir, clocks, client: client.with_timeout(Some(TIMEOUT)), rng, events: Vec::new() };
        (0..3).for_each(|i| scene.start_member(i));
        scene.wait_until_whole().await;
        Some(scene)
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn start_member(&mut self, i: usize) {
        let env = self.clocks[i].env.map(|(name, value)| format!("{name}={value}"));
        self.site.members[i].start_with(&["env", &env[0], &env[1]]);
    }

    async fn wait_until_whole(&self) {
        for i in 0..3 {
            self.site.wait_until_serving(i).await;
        }
        self.site.wait_for_members(0, "m0 m1 m2").await;
    }

    /// Returns the shipper, or sometimes any member.
    fn victim(&mut self) -> usize {
        let ships = |log: String| log.rfind("this member now uploads") > log.rfind("another member now uploads");
        let shipper = (0..3).find(|i| ships(self.site.members[*i].log()));
        shipper.filter(|_| self.rng.random_bool(0.7)).unwrap_or_else(|| self.rng.random_range(0..3))
    }

    /// Watches all changes up to now, and then compacts them.
    async fn watch_and_compact(&mut self) {
        let revision = eventually_async(async || self.client.put("compacted", "").await).await;
        let next = self.events.last().map_or(2, |event| event.revision + 1);
        let mut watch = self.client.watch(WatchCreateRequest::prefix("").from_revision(next)).await.expect("a watch");
        while self.events.last().is_none_or(|event| event.revision < revision) {
            self.events.push(watch.try_next().await.expect("the watch goes on").expect("an event"));
        }
        if self.rng.random_bool(0.3) {
            self.client.compact(CompactionRequest { revision, physical: true }).await.expect("a compaction");
        }
    }

    fn exchange_target_with(&self, name: &str) {
        renameat_with(CWD, self.path(name), CWD, self.path("backup"), RenameFlags::EXCHANGE)
            .expect("exchange the paths");
    }

    /// Returns a twin, which runs until it is dropped.
    async fn begin(&mut self, fault: Fault, victim: usize) -> Option<Site> {
        match fault {
            Fault::SlowLink => {
                let delay = Duration::from_millis(self.rng.random_range(100..1500));
                for (from, to) in (0..3).flat_map(|other| [(other, victim as u64), (victim as u64, other)]) {
                    self.site.network.set_link(from, to, Link { delay, ..Link::default() });
                }
            }
            Fault::Partition => self.site.cut_off(&[victim]),
            Fault::FrozenDisk => self.set_wal_writer(victim, "state=paused"),
            Fault::FrozenProcess => self.site.members[victim].pause(),
            Fault::WrongClock => self.clocks[victim].shift([-3600, -10, -4, 4, 10, 3600][self.rng.random_range(0..6)]),
            Fault::Twin => {
                let url = format!("--backup-url=file://{}", self.path("backup").display());
                let mut twin = Site::start(1, 1, &[&url, "--initial-cluster-state=new"]).await;
                twin.write(0, 10).await;
                return Some(twin);
            }
            Fault::WipedMember => self.site.wipe(victim),
            Fault::Hole => {
                fs::create_dir(self.path("below")).expect("create a directory");
                self.exchange_target_with("below");
            }
            Fault::TargetAway => {
                fs::write(self.path("file"), "").expect("create a file");
                self.exchange_target_with("file");
            }
        }
        None
    }

    fn end(&mut self, fault: Fault, victim: usize) {
        match fault {
            Fault::SlowLink | Fault::Partition => self.site.network.heal(),
            Fault::FrozenDisk => self.set_wal_writer(victim, "state=running"),
            Fault::FrozenProcess => self.site.members[victim].resume(),
            Fault::WrongClock => self.clocks[victim].shift(0),
            Fault::Twin => {}
            Fault::WipedMember => self.start_member(victim),
            Fault::Hole => {
                self.exchange_target_with("below");
                let lost = self.path(&format!("lost-{}", current_second()));
                fs::rename(self.path("below"), lost).expect("move the directory");
            }
            Fault::TargetAway => self.exchange_target_with("file"),
        }
    }

    fn set_wal_writer(&self, i: usize, setting: &str) {
        self.site.actdctl(i, &["limit", "actor", "wal", setting], "").expect("the setting is changed");
    }

    /// Runs a command that reads the backup while no member runs. Returns its output, or its error.
    fn read_backup(&self, args: &str) -> Result<String, String> {
        let url_flag = if args.starts_with("get") { "backup-url" } else { "from" };
        let program = common::server_under_test().with_file_name("actdctl");
        let mut command = Command::new(program);
        command.args(args.split(' ')).arg(format!("--{url_flag}=file://{}", self.path("backup").display()));
        let output = command.args(["--endpoints=unix:///nowhere", "--command-timeout=1ms"]).output().expect("it runs");
        let [stdout, stderr] = [output.stdout, output.stderr].map(|bytes| text(&bytes));
        // After its end, a backup answers with its last second, and says so.
        if output.status.success() && !stderr.contains("The backup ends at") { Ok(stdout) } else { Err(stderr) }
    }

    /// Checks that the user must choose while there are twins, and deletes their series.
    fn delete_twins(&self, identity: &str) -> usize {
        let listed: Value =
            serde_json::from_str(&self.read_backup("backup list -w json").expect("a list")).expect("JSON");
        let mut count = 0;
        for series in listed["series"].as_array().expect("a list") {
            let name = series["name"].as_str().filter(|name| !name.ends_with(identity));
            if let Some(name) = name.filter(|_| series["bases"][0].is_object()) {
                let refusal = self.read_backup("backup verify").expect_err("the user must choose");
                assert!(refusal.contains(name), "{refusal}");
                self.read_backup(&format!("backup delete --series={name} --yes")).expect("the series is deleted");
                count += 1;
            }
        }
        count
    }

    /// Returns the revision of a second in the backup. Checks its keys, if the watcher has come so far.
    fn restore(&self, second: u64) -> Result<i64, String> {
        let lines = self.read_backup(&format!("get k --prefix --at=@{second} -w fields"))?;
        let field = |name: &'static str| lines.lines().filter_map(move |line| line.strip_prefix(name));
        let revision: i64 = field("\"Revision\" : ").next().expect("a revision").parse().expect("a number");
        if self.events.last().is_some_and(|event| event.revision >= revision) {
            let seen = self.events.iter().filter(|event| event.revision <= revision && event.key.starts_with(b"k"));
            let seen = seen.map(|event| (&event.key[..], &event.value.as_ref().expect("a put").value));
            let expected = seen.collect::<BTreeMap<_, _>>().into_iter().map(|(key, value)| (text(key), text(value)));
            let unquote = |text: &str| text.trim_matches('"').to_owned();
            let found = field("\"Key\" : ").map(unquote).zip(field("\"Value\" : ").map(unquote));
            assert_eq!(found.collect::<Vec<_>>(), expected.collect::<Vec<_>>(), "second {second}");
        }
        Ok(revision)
    }
}

/// Writes through one member until the task is aborted.
async fn keep_writing(endpoint: String, writes: Arc<Mutex<Vec<Write>>>) {
    let client = Client::new([&endpoint]).expect("a client").with_timeout(Some(Duration::from_secs(1)));
    for count in 0..u64::MAX {
        let sent_at = unix_time();
        if let Ok(revision) = client.put(format!("k{}", count % 20), format!("{endpoint}/{count}")).await {
            writes.lock().unwrap().push(Write { revision, sent_at, acknowledged_at: unix_time() });
        }
        sleep(Duration::from_millis(100)).await;
    }
}

/// Returns by how much the state at `revision` is too old or too new for `second`.
fn time_error(writes: &[Write], second: u64, revision: i64) -> Duration {
    let time = Duration::from_secs(second);
    let error = |write: &Write| {
        if write.revision > revision {
            time.saturating_sub(write.acknowledged_at)
        } else {
            write.sent_at.saturating_sub(time)
        }
    };
    writes.iter().map(error).max().unwrap_or_default()
}

#[test]
#[ignore = "slow"]
fn each_second_is_restored_or_refused() {
    use Fault::*;
    let minutes = std::env::var("BACKUP_FAULT_MINUTES").map_or(0, |minutes| minutes.parse::<u64>().expect("a number"));
    run(|| async {
        let Some(mut scene) = Scene::start().await else { return };
        let answer = common::http_get(scene.site.members[0].client_port, "/revision").expect("an answer");
        let identity = serde_json::from_str::<Value>(&answer).expect("JSON")["identity"].as_str().map(str::to_owned);
        let (writes, mut writers) = (Arc::new(Mutex::new(Vec::new())), tokio::task::JoinSet::new());
        scene.site.members.iter().for_each(|member| _ = writers.spawn(keep_writing(member.endpoint(), writes.clone())));
        eventually_async(async || scene.read_backup(&format!("get k --at=@{}", current_second() - 1))).await;

        let (first_second, mut faults, mut counts) = (current_second(), Vec::new(), BTreeMap::<String, usize>::new());
        let mut quiet_seconds = BTreeSet::new();
        let (last_fault, lost_at, was_reported) = loop {
            let quiet_from = current_second() + 1;
            sleep(Duration::from_secs(if minutes == 0 { 2 } else { QUIET_SECONDS })).await;
            scene.watch_and_compact().await;
            // A fault can cost the seconds that are not uploaded yet.
            quiet_seconds.extend(quiet_from..current_second() - 1);
            if faults.is_empty() {
                faults = vec![
                    SlowLink,
                    Partition,
                    FrozenDisk,
                    FrozenProcess,
                    WrongClock,
                    Twin,
                    WipedMember,
                    Hole,
                    TargetAway,
                ];
                faults.shuffle(&mut scene.rng);
            }
            let (fault, victim) = (faults.pop().expect("a fault"), scene.victim());
            let is_last = current_second() >= first_second + minutes * 60 && counts.len() >= 2;
            let seconds = scene.rng.random_range(if minutes == 0 {
                3..5
            } else if fault == Hole {
                3..9
            } else {
                3..15
            });
            println!("{}: {fault:?} of m{victim} for {seconds} s", current_second());
            *counts.entry(format!("{fault:?}")).or_default() += 1;
            let _twin = scene.begin(fault, victim).await;
            sleep(Duration::from_secs(seconds)).await;
            if is_last {
                let others =
                    scene.site.members.iter().enumerate().filter(|(i, _)| fault != FrozenProcess || *i != victim);
                let mut pages =
                    others.filter_map(|(_, member)| common::http_get(member.client_port, "/readyz?verbose"));
                let was_reported = pages.any(|page| page.contains("The continuous backup is behind"));
                let lost_at = current_second();
                (0..3).for_each(|i| scene.site.members[i].kill());
                if matches!(fault, Hole | TargetAway) {
                    scene.end(fault, victim);
                }
                break (fault, lost_at, was_reported);
            }
            scene.end(fault, victim);
            scene.wait_until_whole().await;
            sleep(Duration::from_secs(if minutes == 0 { 0 } else { SETTLE_SECONDS })).await;
        };
        writers.shutdown().await;

        let twins = scene.delete_twins(&identity.expect("an identity"));
        let writes = std::mem::take(&mut *writes.lock().unwrap());
        let (mut refused, mut error_max, mut last_restored) = (0, Duration::ZERO, 0);
        for second in first_second..=lost_at {
            match scene.restore(second) {
                Ok(revision) => {
                    let error = time_error(&writes, second, revision);
                    assert!(
                        error <= ROUND_GAP_MAX,
                        "second {second} has revision {revision}, which is off by {error:?}"
                    );
                    (error_max, last_restored) = (error_max.max(error), second);
                }
                Err(reason) => {
                    let is_explained =
                        ["the backup does not contain", "The backup ends at"].map(|text| reason.contains(text));
                    assert!(is_explained.contains(&true), "second {second}: {reason}");
                    assert!(minutes == 0 || !quiet_seconds.contains(&second), "second {second} had no fault: {reason}");
                    refused += 1;
                }
            }
        }
        let missing = lost_at - last_restored;
        println!("faults: {counts:?}; {twins} series of twins were named and deleted");
        println!(
            "{} seconds with {} writes, {} of them without a fault: {refused} were refused, the others are off by at most \
             {error_max:.0?}; after the loss during {last_fault:?}, the last {missing} s are missing (reported: {was_reported})",
            lost_at + 1 - first_second,
            writes.len(),
            quiet_seconds.len()
        );
        assert!(missing <= 10 || was_reported || minutes == 0 && last_restored > 0);
        let restore = format!("restore --at=@{last_restored} --data-dir={}", scene.path("restored").display());
        scene.read_backup(&restore).expect("the last second is restored");
    });
}
