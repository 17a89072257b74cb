//! Power losses on real file systems. Each of three members has a file system in a loop device. The kernel shuts it
//! down without writing anything more, which loses what a power loss can lose. Afterwards, all members are compared
//! with the acknowledged writes at several revisions.
//!
//! Environment variables with their defaults: `POWER_LOSS_ROUNDS` (6), and `POWER_LOSS_FS` (ext4), the type of the file
//! systems.

use std::{
    collections::BTreeMap,
    env,
    fs::{self, File},
    os::fd::AsRawFd,
    panic::{AssertUnwindSafe, catch_unwind},
    process::Command,
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};

use actd_client::pb::etcdserverpb::{DefragmentRequest, RangeRequest};
use common::{
    Client, Server,
    calls::{delete, get_all, put, records},
    eventually_async,
};
use rand::{random_range, seq::IndexedRandom};
use tokio::{task::JoinSet, time::sleep};

use crate::{recovery::space::files_below, support::run_successfully};

const KEYS: u32 = 1_000;

struct LoopDisk(tempfile::TempDir);

fn run(command: &mut Command) {
    let output = command.output().expect("the program starts");
    assert!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
}

impl LoopDisk {
    fn new() -> Self {
        let disk = Self(tempfile::tempdir().expect("create a directory"));
        let image = disk.0.path().join("image");
        File::create(&image).and_then(|file| file.set_len(4 << 30)).expect("create the image");
        run(Command::new(format!("mkfs.{}", env::var("POWER_LOSS_FS").unwrap_or("ext4".into()))).arg(image));
        fs::create_dir(disk.dir()).expect("create a directory");
        disk.mount();
        disk
    }

    fn dir(&self) -> std::path::PathBuf {
        self.0.path().join("mounted")
    }

    fn mount(&self) {
        run(Command::new("mount").args(["-o", "loop"]).arg(self.0.path().join("image")).arg(self.dir()));
    }

    fn shut_down(&self) {
        const FS_IOC_SHUTDOWN: u32 = 0x8004_587d;
        const NOLOGFLUSH: u32 = 2;
        let (dir, flags) = (File::open(self.dir()).expect("open the file system"), NOLOGFLUSH);
        // SAFETY: the call reads one `u32`, and the pointer refers to one.
        assert_eq!(unsafe { libc::ioctl(dir.as_raw_fd(), FS_IOC_SHUTDOWN as _, &raw const flags) }, 0);
    }

    /// Returns the paths below the directory of the stores that contain `part`.
    fn files(&self, part: &str) -> Vec<String> {
        let paths = files_below(&self.dir().join("data/member/store")).into_iter();
        paths.map(|(path, _)| path.display().to_string()).filter(|path| path.contains(part)).collect()
    }
}

impl Drop for LoopDisk {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("--lazy").arg(self.dir()).status();
    }
}

/// A write is a number, from which its value follows, or `None` for a deletion.
#[derive(Default)]
struct Model {
    /// The acknowledged writes by key and revision.
    acknowledged: BTreeMap<(u32, i64), Option<u64>>,
    unanswered: Vec<(u32, Option<u64>)>,
    last_number: u64,
}

fn value(number: u64) -> Vec<u8> {
    number.to_le_bytes().repeat([10, 500, 4_000][number as usize % 3])
}

async fn write(mut client: Client, model: Arc<Mutex<Model>>) {
    loop {
        let key = random_range(0..KEYS);
        let number = {
            let mut model = model.lock().expect("no panic");
            model.last_number += 1;
            let number = (random_range(0..10) > 0).then_some(model.last_number);
            model.unanswered.push((key, number));
            number
        };
        let result = match number {
            Some(number) => client.put(put(key.to_string(), value(number))).await.map(|put| put.header),
            None => {
                client.delete(delete(key.to_string())).await.map(|found| found.header.filter(|_| found.deleted > 0))
            }
        };
        let Ok(header) = result else { return };
        let mut model = model.lock().expect("no panic");
        let position = model.unanswered.iter().rposition(|write| *write == (key, number)).expect("it was added");
        model.unanswered.swap_remove(position);
        model.acknowledged.extend(header.map(|header| ((key, header.revision), number)));
    }
}

/// Checks all members at three revisions from `oldest` on. Returns the newest revision.
async fn check(servers: &[Server], model: &Mutex<Model>, oldest: i64) -> i64 {
    let mut clients = Vec::new();
    for server in servers {
        let mut client = Client::connect(server).await;
        eventually_async(async || client.range(RangeRequest { count_only: true, ..get_all() }).await).await;
        clients.push(client);
    }
    let newest = clients[0].revision().await;
    for revision in [oldest, random_range(oldest..=newest), newest] {
        let mut answers = Vec::new();
        for client in &mut clients {
            answers.push(client.range(RangeRequest { revision, ..get_all() }).await.expect("the read succeeds").kvs);
        }
        assert!(answers.iter().all(|answer| *answer == answers[0]), "the members differ at revision {revision}");
        let found: BTreeMap<_, _> = records(&answers[0]).into_iter().map(|kv| (kv.key.to_vec(), kv)).collect();
        let model = model.lock().expect("no panic");
        assert!(model.acknowledged.keys().all(|(_, at)| *at <= newest), "the revision has gone back to {newest}");
        for key in 0..KEYS {
            let last = model.acknowledged.range((key, 0)..=(key, revision)).next_back();
            let (last_revision, last) = last.map_or((0, None), |((_, revision), number)| (*revision, *number));
            let mut unanswered = model.unanswered.iter().filter(|write| write.0 == key).map(|write| write.1);
            let is_right = match found.get(key.to_string().as_bytes()) {
                None => last.is_none() || unanswered.any(|number| number.is_none()),
                Some(kv) if kv.mod_revision == last_revision => last.is_some_and(|number| kv.value == value(number)),
                Some(kv) => kv.mod_revision > last_revision && unanswered.flatten().any(|n| kv.value == value(n)),
            };
            assert!(is_right, "key {key} at revision {revision} lacks the write {last:?} of revision {last_revision}");
        }
    }
    newest
}

/// Waits for a short event. Returns false if it has not happened, or was missed.
async fn wait_for(has_happened: impl Fn() -> bool) -> bool {
    let began = Instant::now();
    while began.elapsed() < Duration::from_secs(5) {
        if has_happened() {
            return true;
        }
        sleep(Duration::from_millis(1)).await;
    }
    false
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Moment {
    Checkpoint,
    Rewrite,
    Transfer,
    /// The member has applied many entries that its log does not have.
    AheadOfLog,
    /// The store writer was behind, and writes a piece of at least twice the usual size.
    LargePiece,
    Any,
}

async fn lose_power(flags: &[&str], rounds: usize) {
    let disks = [(); 3].map(|()| LoopDisk::new());
    let mut servers = common::prepare_cluster_in(&env::temp_dir(), &common::server_under_test(), 3);
    for (server, disk) in servers.iter_mut().zip(&disks) {
        server.add_flags(&[format!("--data-dir={}/data", disk.dir().display())]);
        server.add_flags(&["--snapshot-count=500", "--snapshot-catchup-entries=50", "--max-wals=2"]);
        server.add_flags(flags);
    }
    common::start_all(&mut servers);
    let (model, mut hits, mut compacted, mut checked) = (Arc::<Mutex<Model>>::default(), BTreeMap::new(), 1, 1);
    let moments =
        [Moment::AheadOfLog, Moment::Checkpoint, Moment::Rewrite, Moment::Transfer, Moment::LargePiece, Moment::Any];
    for (round, moment) in moments.into_iter().cycle().take(rounds).enumerate() {
        let target = random_range(0..3);
        if moment == Moment::Transfer {
            servers[target].kill();
        }
        let (mut client, mut writers) = (Client::connect(&servers[(target + 1) % 3]).await, JoinSet::new());
        eventually_async(async || client.range(RangeRequest { count_only: true, ..get_all() }).await).await;
        (0..8).for_each(|_| _ = writers.spawn(write(client.clone(), model.clone())));
        let count = || model.lock().expect("no panic").last_number;
        let end = count() + random_range(1_200..2_400);
        wait_for(|| count() >= end).await;
        if moment == Moment::Rewrite {
            writers.shutdown().await;
            checked = client.revision().await;
        }
        if checked > compacted {
            compacted = checked;
            client.compact(compacted, true).await.expect("the compaction succeeds");
        }
        let (disk, pieces) = (&disks[target], "keyspaces/1/tables/");
        let has_new_piece = |old: Vec<String>| move || disk.files(pieces).iter().any(|piece| !old.contains(piece));
        let is_hit = match moment {
            Moment::Checkpoint => wait_for(has_new_piece(disk.files(pieces))).await,
            Moment::Rewrite => {
                let (old, mut client) = (disk.files(pieces), Client::connect(&servers[target]).await);
                client.maintenance.defragment(DefragmentRequest {}).await.expect("the defragmentation begins");
                // The first new piece may be that of a checkpoint.
                wait_for(|| {
                    disk.files(pieces).iter().filter(|piece| !old.contains(piece)).count() > round / moments.len() % 2
                })
                .await
            }
            Moment::Transfer => {
                // The leader truncates its log only after a checkpoint.
                sleep(Duration::from_secs(1)).await;
                servers[target].spawn();
                wait_for(|| !disk.files(".new/").is_empty()).await
            }
            Moment::AheadOfLog => {
                let server = &servers[target];
                run_successfully(server, "limit actor wal state=paused");
                let mut client = Client::connect(server).await;
                writers.spawn(write(client.clone(), model.clone()));
                let index = |name| server.metric(name).expect("a metric");
                let lead = || index("etcd_server_proposals_applied_total") - index("actd_log_synced_index");
                let is_ahead = wait_for(|| lead() >= 500.0).await;
                client.maintenance.defragment(DefragmentRequest {}).await.expect("a checkpoint is requested");
                is_ahead && wait_for(|| lead() >= 1_000.0).await
            }
            Moment::LargePiece => {
                let server = &servers[target];
                // Checkpoints wait for the log, so the new rows pile up in memory. These writes have about 36 MB.
                run_successfully(server, "limit actor wal state=paused");
                for _ in 0..3 {
                    let end = count() + 1_100;
                    wait_for(|| count() >= end).await;
                }
                let old = disk.files(pieces);
                run_successfully(server, "limit actor wal state=running");
                let is_large = |piece: &String| fs::metadata(piece).is_ok_and(|file| file.len() > 20 << 20);
                wait_for(|| disk.files(pieces).iter().any(|piece| !old.contains(piece) && is_large(piece))).await
            }
            Moment::Any => true,
        };
        *hits.entry(moment).or_insert(0) += usize::from(is_hit);
        sleep(Duration::from_millis(*[0, 2, 5, 10, 20, 40, 80, 160].choose(&mut rand::rng()).expect("a delay"))).await;
        // Only the loss of all members shows whether a single one has lost acknowledged writes.
        let lost = if round % 5 == 2 { vec![target] } else { vec![target, (target + 1) % 3, (target + 2) % 3] };
        lost.iter().for_each(|member| disks[*member].shut_down());
        lost.iter().for_each(|member| servers[*member].kill());
        writers.shutdown().await;
        for member in lost {
            // A process that another test is starting may hold a file of this disk for a moment.
            let unmount = || Command::new("umount").arg(disks[member].dir()).status().is_ok_and(|end| end.success());
            common::eventually("the disk is unmounted", unmount);
            disks[member].mount();
            servers[member].spawn();
        }
        for server in &mut servers {
            server.wait_until_healthy();
        }
        checked = check(&servers, &model, compacted).await;
    }
    println!("{rounds} power losses, during {hits:?}; {} writes", model.lock().expect("no panic").acknowledged.len());
    assert!(hits.values().sum::<usize>() * 2 > rounds, "most power losses have missed their moment: {hits:?}");
}

fn run_rounds(flags: &[&str], rounds: usize) {
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build();
    runtime.expect("create the runtime").block_on(lose_power(flags, rounds));
}

#[test]
#[ignore = "keeps the disk busy"]
fn no_acknowledged_write_is_lost() {
    run_rounds(&[], env::var("POWER_LOSS_ROUNDS").map_or(6, |rounds| rounds.parse().expect("a number")));
}

/// Shows that the test can fail.
#[test]
#[ignore = "keeps the disk busy"]
fn without_syncs_data_is_lost() {
    let failure =
        catch_unwind(AssertUnwindSafe(|| run_rounds(&["--unsafe-no-fsync"], 12))).expect_err("nothing is lost");
    let text = failure.downcast_ref::<String>().expect("a text");
    let signs = ["lacks the write", "has gone back", "the WAL was lost", "the write-ahead log is", "future revision"];
    assert!(signs.iter().any(|sign| text.contains(sign)), "{text}");
}
