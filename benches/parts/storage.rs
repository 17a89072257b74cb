//! Measures the store on disk: commits, reads, scans, opening an existing store, and many checkpoints.

use std::{
    path::Path,
    time::{Duration, Instant},
};

use actd_store::storage::{self, Backlog, Bucket, FjallStorage, Storage, Threshold, WriteBatch};
use bytes::Bytes;

use crate::harness::{MIB, Options, Results, process};

const VALUE_BYTES: usize = 300;

pub fn run(options: &Options) {
    let variable = |name| std::env::var(name).ok().and_then(|text| text.parse::<u64>().ok());
    let rows = variable("BENCH_ROWS").unwrap_or(options.pick(5_000, 1_000_000));
    let mut settings = storage::Options::default();
    if let Some(mib) = variable("BENCH_PIECE_MIB") {
        settings.piece_bytes = mib << 20;
    }
    if let Some(mib) = variable("BENCH_CACHE_MIB") {
        settings.value_cache_bytes = mib << 20;
    }
    println!("{VALUE_BYTES}-byte values, {settings:?}");
    for batch_rows in [1, 10, 50] {
        let dir = tempfile::tempdir().expect("create a directory");
        let store = FjallStorage::create(&dir.path().join("s"), &settings).expect("create a store");
        let title = format!("commits of {batch_rows} rows");
        let mut results = Results::begin(&title);
        measure_commits(&mut results, &store, (rows / 5).max(batch_rows), batch_rows);
        let start = Instant::now();
        store.checkpoint().expect("sync");
        results.add("last sync", millis(start.elapsed()), "ms");
    }
    let dir = tempfile::tempdir().expect("create a directory");
    let path = dir.path().join("s");
    let title = format!("{rows} rows, in commits of 50");
    let mut results = Results::begin(&title);
    {
        let store = FjallStorage::create(&path, &settings).expect("create a store");
        measure_commits(&mut results, &store, rows, 50);
        store.checkpoint().expect("sync");
        measure_reads(&mut results, &store, rows);
    }
    measure_reopen(&mut results, &path, &settings, rows);
    measure_checkpoints(options.pick(20, 10_000));
}

/// Each checkpoint replaces the only row, so nothing should grow.
fn measure_checkpoints(count: u64) {
    let dir = tempfile::tempdir_in(common::memory_dir()).expect("create a directory");
    // Without caches, because a cache that fills slowly looks like a leak.
    let settings = storage::Options { value_cache_bytes: 0, block_cache_bytes: 0, ..Default::default() };
    let store = FjallStorage::create(dir.path(), &settings).expect("create a store");
    let title = format!("{count} checkpoints");
    let mut results = Results::begin(&title);
    for n in 1..=count {
        let mut batch = WriteBatch::default();
        batch.put(Bucket::Key, row_key(n), value(n));
        batch.deleted_rows.extend((n > 1).then(|| (row_key(n - 1).into(), VALUE_BYTES as u32 + 17)));
        store.commit(batch).expect("commit");
        store.checkpoint().expect("sync");
        while store.free_space(Threshold::Normal).expect("rewrite") {}
        if n.is_multiple_of(count / 5) {
            results.add(&format!("files after {n}"), count_files(dir.path()) as f64, "files");
            results.add(&format!("memory after {n}"), process::own_memory_bytes() / MIB, "MiB");
        }
    }
}

fn count_files(path: &Path) -> usize {
    std::fs::read_dir(path).map_or(1, |entries| entries.flatten().map(|entry| count_files(&entry.path())).sum())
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

fn measure_commits(results: &mut Results, store: &FjallStorage, rows: u64, batch_rows: u64) {
    let batches: u64 = rows / batch_rows;
    let (mut slowest, mut slowest_checkpoint) = (Duration::ZERO, Duration::ZERO);
    let mut commit_time = Duration::ZERO;
    let batch = |n: u64| {
        let mut batch = WriteBatch::default();
        for revision in n * batch_rows..(n + 1) * batch_rows {
            batch.put(Bucket::Key, row_key(revision), value(revision));
        }
        batch.put(Bucket::Meta, &b"consistent_index"[..], n.to_be_bytes().to_vec());
        batch.applied_index = n;
        batch
    };
    // Measure how much CPU time the preparation of the batches takes. This time is subtracted from the result.
    let before = cpu_time();
    (0..batches).for_each(|n| drop(std::hint::black_box(batch(n))));
    let preparation_cpu_time = cpu_time() - before;
    let (before, start) = (cpu_time(), Instant::now());
    for n in 0..batches {
        let batch = batch(n);
        let commit_start = Instant::now();
        store.commit(batch).expect("commit");
        let took = commit_start.elapsed();
        slowest = slowest.max(took);
        commit_time += took;
        if store.backlog() >= Backlog::Due {
            let sync_start = Instant::now();
            store.checkpoint().expect("sync");
            slowest_checkpoint = slowest_checkpoint.max(sync_start.elapsed());
        }
    }
    let elapsed = start.elapsed();
    let cpu_time = (cpu_time() - before).saturating_sub(preparation_cpu_time);
    let micros = |time: Duration, count: u64| time.as_secs_f64() * 1e6 / count as f64;
    results.add("time per commit", micros(commit_time, batches), "µs");
    results.add("slowest commit", millis(slowest), "ms");
    results.add("slowest checkpoint", millis(slowest_checkpoint), "ms");
    results.add("CPU per row", micros(cpu_time, rows), "µs");
    results.add("write rate", rows as f64 / elapsed.as_secs_f64() / 1e3, "k rows/s");
    results.add("disk", store.disk_bytes() as f64 / MIB, "MiB");
}

fn measure_reads(results: &mut Results, store: &FjallStorage, rows: u64) {
    const READS: u64 = 100_000;
    let random = |n: u64, max: u64| (n.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 20) % max;
    // Measure CPU time, because elapsed time depends more on other processes.
    let per_read = |start: Duration| (cpu_time() - start).as_secs_f64() * 1e9 / READS as f64;
    let recent_key = |n| row_key(rows - 1 - random(n, 10_000.min(rows)));
    let start = cpu_time();
    for n in 0..READS {
        assert!(store.get(Bucket::Key, &recent_key(n)).expect("read").is_some());
    }
    results.add("get with value cache", per_read(start), "CPU ns");
    let start = cpu_time();
    for n in 0..READS {
        assert!(store.get(Bucket::Key, &row_key(random(n, rows / 2))).expect("read").is_some());
    }
    results.add("get, mostly without value cache", per_read(start), "CPU ns");
    let start = Instant::now();
    let mut bytes = 0;
    let mut visit = |key: &[u8], value: Bytes| {
        bytes += key.len() + value.len();
        true
    };
    store.scan(Bucket::Key, b"", b"", &mut visit).expect("scan");
    let took = start.elapsed().as_secs_f64();
    results.add("scan", rows as f64 / took / 1e6, "M rows/s");
    results.add("scan", bytes as f64 / took / 1e6, "MB/s");
    results.add("value cache", store.value_cache().bytes as f64 / MIB, "MiB");
}

fn measure_reopen(results: &mut Results, path: &Path, settings: &storage::Options, rows: u64) {
    let start = Instant::now();
    let store = FjallStorage::open(path, settings).expect("open the store");
    let took = start.elapsed();
    assert!(store.get(Bucket::Key, &row_key(rows - 1)).expect("read").is_some());
    results.add("open", millis(took), "ms");
    let deleted_rows = (0..rows).step_by(2).map(|row| (row_key(row).into(), VALUE_BYTES as u32 + 17)).collect();
    store.commit(WriteBatch { deleted_rows, ..WriteBatch::default() }).expect("commit");
    store.checkpoint().expect("sync");
    let start = Instant::now();
    while store.free_space(Threshold::Normal).expect("rewrite") {}
    results.add("freeing half of the rows", millis(start.elapsed()), "ms");
    results.add("disk afterwards", store.disk_bytes() as f64 / MIB, "MiB");
}

fn millis(time: Duration) -> f64 {
    time.as_secs_f64() * 1e3
}

/// CPU time of all threads of this process.
fn cpu_time() -> Duration {
    process::cpu_time(std::process::id())
}
