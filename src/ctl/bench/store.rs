//! The command `bench mvcc`: measures writes to a store in a temporary directory, without a server.

use std::{
    env,
    fs::{self, File},
    io::Write,
    path::PathBuf,
    process,
    sync::Arc,
    time::{Duration, Instant},
};

use actd_cli::{Arguments, Command, Exit, Task};
use actd_client::pb::etcdserverpb::PutRequest;
use actd_kit::profile::Recording;
use actd_store::{
    lease::Leases,
    mvcc::Store,
    storage::{FjallStorage, Options, Storage},
};
use bytes::Bytes;
use clap::Args;

use super::report::Report;
use crate::bench::{BenchFlags, print_report, random_bytes};

pub(crate) static MVCC: Command =
    Command::new("mvcc", "Measures the store alone, without a server").shared_flags::<BatchFlags>().group(&[&PUT]);

#[derive(Args)]
struct BatchFlags {
    /// maximum time between two commits to the disk, in milliseconds
    #[arg(default_value = "100")]
    batch_interval: u64,
    /// maximum number of writes between two commits
    #[arg(default_value = "10000")]
    batch_limit: u64,
}

static PUT: Command = Command::new("put", "Writes keys to a new store in the directory for temporary files")
    .local(|| Task::with_flags(put));

#[derive(Args)]
struct PutFlags {
    /// number of writes
    #[arg(default_value = "100")]
    total: u64,
    /// size of the keys in bytes
    #[arg(default_value = "64")]
    key_size: u64,
    /// size of the values in bytes
    #[arg(default_value = "64")]
    value_size: u64,
    /// write several keys at once
    txn: bool,
    /// with --txn: number of keys that are written at once
    #[arg(default_value = "1")]
    txn_ops: u64,
    /// file for a CPU profile, which `go tool pprof` reads
    cpuprofile: String,
    #[command(flatten)]
    batch: BatchFlags,
    #[command(flatten)]
    bench: BenchFlags,
}

/// Maximum duration of a CPU profile.
const PROFILE_DURATION_MAX: Duration = Duration::from_secs(600);

/// A temporary directory, which is deleted when this value is dropped.
struct TempDirectory(PathBuf);

impl Drop for TempDirectory {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.0);
    }
}

async fn put(_: Arguments, flags: PutFlags) -> Result<(), Exit> {
    let directory = TempDirectory(env::temp_dir().join(format!("actdctl-bench-{}", process::id())));
    let failed = |what: &str, e: &dyn std::fmt::Display| Exit::failed(format!("cannot {what}: {e}"));
    let profile = match flags.cpuprofile.as_str() {
        "" => None,
        path => {
            let file = File::create(path).map_err(|e| failed(&format!("create {path}"), &e))?;
            Some((file, Recording::start(PROFILE_DURATION_MAX).map_err(|e| failed("record a CPU profile", &e))?))
        }
    };
    let storage = FjallStorage::create(&directory.0, &Options::default());
    let storage = storage.map_err(|e| failed(&format!("create a store in {}", directory.0.display()), &e))?;
    let report = measure_writes(&flags, Arc::new(storage)).map_err(|e| failed("write to the store", &e))?;
    if let Some((mut file, recording)) = profile {
        let profile = recording.finish().and_then(|profile| file.write_all(&profile));
        profile.map_err(|e| failed("save the CPU profile", &e))?;
    }
    print_report(&flags.bench, "mvcc-put", &report)
}

fn measure_writes(flags: &PutFlags, storage: Arc<dyn Storage>) -> anyhow::Result<Report> {
    let keys_at_once = if flags.txn { flags.txn_ops.max(1) } else { 1 };
    let total = flags.total;
    let keys: Vec<Bytes> = (0..total * keys_at_once).map(|_| random_bytes(flags.key_size)).collect();
    let value = random_bytes(flags.value_size);
    let (interval, limit) = (Duration::from_millis(flags.batch.batch_interval), flags.batch.batch_limit);
    let mut leases = Leases::load(&*storage, 0)?;
    let mut store = Store::open(storage.clone(), &mut leases)?;
    let (mut report, mut last_commit, mut uncommitted_writes) = (Report::new(), Instant::now(), 0);
    for keys in keys.chunks(keys_at_once as usize) {
        let began = Instant::now();
        for key in keys {
            store.put(
                &PutRequest { key: key.clone(), value: value.clone(), ..Default::default() },
                &mut leases,
                true,
            )?;
        }
        uncommitted_writes += keys_at_once;
        if uncommitted_writes >= limit || last_commit.elapsed() >= interval {
            commit(&mut store, &*storage)?;
            (last_commit, uncommitted_writes) = (Instant::now(), 0);
        }
        report.add(Ok(began.elapsed()));
    }
    commit(&mut store, &*storage)?;
    Ok(report.finish().with_operations_per_request(keys_at_once))
}

fn commit(store: &mut Store, storage: &dyn Storage) -> anyhow::Result<()> {
    let (batch, _) = store.take_batch();
    storage.commit(batch)?;
    store.on_batches_committed();
    Ok(storage.sync()?)
}
