//! Measures the store on disk: commits, reads, scans, and opening an existing store. The CPU time includes the
//! background threads of fjall.
//!
//! `cargo bench --bench storage`

use std::{
    path::Path,
    time::{Duration, Instant},
};

use actd_store::storage::{Bucket, FjallStorage, Options, Storage, WriteBatch};
use bytes::Bytes;

const VALUE_BYTES: usize = 300;

fn main() {
    // `cargo test --benches` does not pass `--bench`, and needs only a short check.
    let usual_rows: u64 = if std::env::args().any(|arg| arg == "--bench") { 1_000_000 } else { 5_000 };
    let rows = std::env::var("BENCH_ROWS").ok().and_then(|rows| rows.parse().ok()).unwrap_or(usual_rows);
    let mut options = Options::default();
    if let Some(mib) = std::env::var("BENCH_MEMTABLE_MIB").ok().and_then(|mib| mib.parse::<u64>().ok()) {
        options.memtable_bytes = mib << 20;
    }
    if let Some(mib) = std::env::var("BENCH_CACHE_MIB").ok().and_then(|mib| mib.parse::<u64>().ok()) {
        options.value_cache_bytes = mib << 20;
    }
    println!("{VALUE_BYTES}-byte values, {options:?}");
    for batch_rows in [1, 10, 50] {
        let dir = tempfile::tempdir().expect("create a directory");
        let store = FjallStorage::create(&dir.path().join("s"), &options).expect("create a store");
        measure_commits(&store, (rows / 5).max(batch_rows), batch_rows);
        measure_last_sync(&store);
    }
    let dir = tempfile::tempdir().expect("create a directory");
    let path = dir.path().join("s");
    {
        let store = FjallStorage::create(&path, &options).expect("create a store");
        measure_commits(&store, rows, 50);
        measure_reads(&store, rows);
    }
    measure_reopen(&path, &options, rows);
}

fn row_key(revision: u64) -> Vec<u8> {
    let mut key = revision.to_be_bytes().to_vec();
    key.push(b'_');
    key.extend(0u64.to_be_bytes());
    key
}

/// Returns a value that can be compressed to about half of its size.
fn value(revision: u64) -> Bytes {
    let mut state = revision.wrapping_add(1);
    let mut value = vec![b'x'; VALUE_BYTES];
    for chunk in value[..VALUE_BYTES / 2].chunks_mut(8) {
        state = state.wrapping_mul(6364136223846793005).wrapping_add(1442695040888963407);
        chunk.copy_from_slice(&(state ^ state >> 29).to_be_bytes()[..chunk.len()]);
    }
    value.into()
}

fn measure_commits(store: &FjallStorage, rows: u64, batch_rows: u64) {
    let batches: u64 = rows / batch_rows;
    let mut slowest = Duration::ZERO;
    let mut commit_time = Duration::ZERO;
    let batch = |n: u64| {
        let mut batch = WriteBatch::default();
        for revision in n * batch_rows..(n + 1) * batch_rows {
            batch.put(Bucket::Key, row_key(revision), value(revision));
        }
        batch.put(Bucket::Meta, &b"consistent_index"[..], n.to_be_bytes().to_vec());
        batch
    };
    // Measure how much CPU time the preparation of the batches takes. This time is subtracted from the result.
    let before = cpu_time();
    (0..batches).for_each(|n| drop(std::hint::black_box(batch(n))));
    let preparation_cpu_time = cpu_time() - before;
    let (before, start) = (cpu_time(), Instant::now());
    let mut last_sync = start;
    for n in 0..batches {
        let batch = batch(n);
        let commit_start = Instant::now();
        store.commit(batch).expect("commit");
        let took = commit_start.elapsed();
        slowest = slowest.max(took);
        commit_time += took;
        if last_sync.elapsed() > Duration::from_millis(500) {
            store.free_unused(false).expect("memory is freed");
            store.sync().expect("sync");
            last_sync = Instant::now();
        }
    }
    let elapsed = start.elapsed();
    let cpu_time = (cpu_time() - before).saturating_sub(preparation_cpu_time);
    let micros = |time: Duration, count: u64| time.as_secs_f64() * 1e6 / count as f64;
    println!(
        "commit {batch_rows:2} rows: {:6.1} µs per batch, slowest {:.1} ms, blocked {:.0} ms; CPU {:.2} µs per row, {:.0} k rows/s, disk {} MiB",
        micros(commit_time, batches),
        slowest.as_secs_f64() * 1e3,
        store.blocked_time().as_secs_f64() * 1e3,
        micros(cpu_time, rows),
        rows as f64 / elapsed.as_secs_f64() / 1e3,
        store.disk_bytes() >> 20,
    );
}

fn measure_last_sync(store: &FjallStorage) {
    let start = Instant::now();
    store.sync().expect("sync");
    println!("    last sync: {:.1} ms", start.elapsed().as_secs_f64() * 1e3);
}

fn measure_reads(store: &FjallStorage, rows: u64) {
    const READS: u64 = 100_000;
    let random = |n: u64, max: u64| (n.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 20) % max;
    // Measure CPU time, because elapsed time depends more on other processes.
    let per_read = |start: Duration| (cpu_time() - start).as_secs_f64() * 1e9 / READS as f64;
    let recent_key = |n| row_key(rows - 1 - random(n, 10_000.min(rows)));
    let start = cpu_time();
    for n in 0..READS {
        assert!(store.get(Bucket::Key, &recent_key(n)).expect("read").is_some());
    }
    println!("get with value cache: {:.0} ns CPU", per_read(start));
    let start = cpu_time();
    for n in 0..READS {
        assert!(store.get(Bucket::Key, &row_key(random(n, rows / 2))).expect("read").is_some());
    }
    println!("get, mostly without value cache: {:.0} ns CPU", per_read(start));
    let start = Instant::now();
    let mut bytes = 0;
    let mut visit = |key: &[u8], value: Bytes| {
        bytes += key.len() + value.len();
        true
    };
    store.scan(Bucket::Key, b"", b"", &mut visit).expect("scan");
    let took = start.elapsed().as_secs_f64();
    println!("scan: {:.2} M rows/s, {:.0} MB/s", rows as f64 / took / 1e6, bytes as f64 / took / 1e6);
    println!("value cache {} MiB", store.value_cache_bytes() >> 20);
}

fn measure_reopen(path: &Path, options: &Options, rows: u64) {
    let start = Instant::now();
    let store = FjallStorage::open(path, options).expect("open the store");
    let took = start.elapsed();
    assert!(store.get(Bucket::Key, &row_key(rows - 1)).expect("read").is_some());
    println!("open with {rows} rows: {:.0} ms", took.as_secs_f64() * 1e3);
    let start = Instant::now();
    store.defragment(u64::MAX).expect("defragment");
    println!("defragmentation: {:.0} ms, disk {} MiB", start.elapsed().as_secs_f64() * 1e3, store.disk_bytes() >> 20);
}

/// CPU time of all threads of this process.
fn cpu_time() -> Duration {
    let tasks = std::fs::read_dir("/proc/self/task").expect("the system is Linux");
    let nanos = tasks.filter_map(|task| {
        let text = std::fs::read_to_string(task.ok()?.path().join("schedstat")).ok()?;
        text.split(' ').next()?.parse::<u64>().ok()
    });
    Duration::from_nanos(nanos.sum())
}
