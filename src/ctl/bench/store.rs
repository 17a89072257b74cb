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

use actd_client::pb::etcdserverpb::PutRequest;
use actd_kit::profile::Recording;
use actd_store::{
    lease::Leases,
    mvcc::Store,
    storage::{FjallStorage, Options, Storage},
};
use bytes::Bytes;

use super::report::Report;
use crate::{
    bench::{print_report, random_bytes},
    command::{Call, Command, Exit, Flag},
};

pub static MVCC: Command = Command::new("mvcc", "Measures the store alone, without a server")
    .shared_flags(&[
        Flag::uint("batch-interval", "100", "maximum time between two commits to the disk, in milliseconds"),
        Flag::uint("batch-limit", "10000", "maximum number of writes between two commits"),
    ])
    .group(&[&PUT]);

static PUT: Command = Command::new("put", "Writes keys to a new store in the directory for temporary files")
    .flags(&[
        Flag::uint("total", "100", "number of writes"),
        Flag::uint("key-size", "64", "size of the keys in bytes"),
        Flag::uint("value-size", "64", "size of the values in bytes"),
        Flag::switch("txn", "write several keys at once"),
        Flag::uint("txn-ops", "1", "with --txn: number of keys that are written at once"),
        Flag::text("cpuprofile", "", "file for a CPU profile, which `go tool pprof` reads"),
    ])
    .local(|call| Box::pin(async move { put(&call) }));

/// Maximum duration of a CPU profile.
const PROFILE_DURATION_MAX: Duration = Duration::from_secs(600);

/// A temporary directory, which is deleted when this value is dropped.
struct TempDirectory(PathBuf);

impl Drop for TempDirectory {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.0);
    }
}

fn put(call: &Call) -> Result<(), Exit> {
    let directory = TempDirectory(env::temp_dir().join(format!("actdctl-bench-{}", process::id())));
    let failed = |what: &str, e: &dyn std::fmt::Display| Exit::failed(format!("cannot {what}: {e}"));
    let profile = match call.given.text("cpuprofile") {
        "" => None,
        path => {
            let file = File::create(path).map_err(|e| failed(&format!("create {path}"), &e))?;
            Some((file, Recording::start(PROFILE_DURATION_MAX).map_err(|e| failed("record a CPU profile", &e))?))
        }
    };
    let storage = FjallStorage::create(&directory.0, &Options::default());
    let storage = storage.map_err(|e| failed(&format!("create a store in {}", directory.0.display()), &e))?;
    let report = measure_writes(call, Arc::new(storage)).map_err(|e| failed("write to the store", &e))?;
    if let Some((mut file, recording)) = profile {
        let profile = recording.finish().and_then(|profile| file.write_all(&profile));
        profile.map_err(|e| failed("save the CPU profile", &e))?;
    }
    print_report(call, "mvcc-put", &report)
}

fn measure_writes(call: &Call, storage: Arc<dyn Storage>) -> anyhow::Result<Report> {
    let given = &call.given;
    let keys_at_once = if given.is_on("txn") { given.uint("txn-ops").max(1) } else { 1 };
    let total = given.uint("total");
    let keys: Vec<Bytes> = (0..total * keys_at_once).map(|_| random_bytes(given.uint("key-size"))).collect();
    let value = random_bytes(given.uint("value-size"));
    let (interval, limit) = (Duration::from_millis(given.uint("batch-interval")), given.uint("batch-limit"));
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
