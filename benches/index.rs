//! Speed and memory consumption of the key index with 1 million keys. Run it with `cargo bench --bench index`.

use std::{
    alloc::{GlobalAlloc, Layout, System},
    hint::black_box,
    sync::atomic::{AtomicUsize, Ordering},
    time::Instant,
};

use actd_store::mvcc::{KeyRange, Revision, index::Index, key_revisions::Row, prefix_sizes};

/// The system allocator. It counts the requested bytes and the bytes that glibc allocates for them.
struct CountingAllocator;

static REQUESTED_BYTES: AtomicUsize = AtomicUsize::new(0);
static ALLOCATED_BYTES: AtomicUsize = AtomicUsize::new(0);

/// Size of the block that glibc allocates for `size` bytes: the size plus a header of 8 bytes, rounded up to a multiple
/// of 16, and at least 32.
fn malloc_bytes(size: usize) -> usize {
    (size + 8).next_multiple_of(16).max(32)
}

// SAFETY: all calls are forwarded to `System` unchanged. The counters do not allocate.
unsafe impl GlobalAlloc for CountingAllocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        REQUESTED_BYTES.fetch_add(layout.size(), Ordering::Relaxed);
        ALLOCATED_BYTES.fetch_add(malloc_bytes(layout.size()), Ordering::Relaxed);
        // SAFETY: the caller guarantees that `layout` is valid.
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
        REQUESTED_BYTES.fetch_sub(layout.size(), Ordering::Relaxed);
        ALLOCATED_BYTES.fetch_sub(malloc_bytes(layout.size()), Ordering::Relaxed);
        // SAFETY: the caller guarantees that `pointer` was allocated by `alloc`, which uses `System`, with this
        // `layout`.
        unsafe { System.dealloc(pointer, layout) }
    }
}

#[global_allocator]
static ALLOCATOR: CountingAllocator = CountingAllocator;

/// A pseudo-random generator that gives the same numbers in every run.
struct Random(u64);

impl Random {
    fn next_below(&mut self, n: usize) -> usize {
        self.0 = self.0.wrapping_mul(6364136223846793005).wrapping_add(1442695040888963407);
        ((self.0 >> 33) as usize) % n
    }
}

type Key = [u8; 20];

fn key(i: usize) -> Key {
    format!("/bench/keys/{i:08}").into_bytes().try_into().expect("the key has 20 bytes")
}

/// Runs `work`, which executes `count` operations, and prints their average duration.
fn measure<T>(name: &str, count: usize, work: impl FnOnce() -> T) -> T {
    let start = Instant::now();
    let result = work();
    println!("{name:<52} {:>10.0} ns", start.elapsed().as_nanos() as f64 / count as f64);
    result
}

fn main() {
    let tiny = !std::env::args().any(|arg| arg == "--bench");
    let keys: usize = if tiny { 2_000 } else { 1_000_000 };
    let rounds = keys / 5;
    let mut rng = Random(7);
    let mut order: Vec<usize> = (0..keys).collect();
    for i in (1..keys).rev() {
        order.swap(i, rng.next_below(i + 1));
    }
    // Create one list of keys for each order of insertion. The measured code then reads the keys one after another from
    // memory, which is fast.
    let names: Vec<Key> = (0..keys).map(key).collect();
    let shuffled: Vec<Key> = order.iter().map(|&i| key(i)).collect();
    println!("{keys} keys of {} bytes", names[0].len());

    for (name, sorted) in [("ascending", true), ("random", false)] {
        let before = (REQUESTED_BYTES.load(Ordering::Relaxed), ALLOCATED_BYTES.load(Ordering::Relaxed));
        let mut index = Index::default();
        let mut revision = 1;
        measure(&format!("load rows/{name}"), keys, || {
            for key in if sorted { &names } else { &shuffled } {
                revision += 1;
                index.load_row(key, Row::put(Revision::new(revision, 0), revision, 1, 300));
            }
        });
        let per_key = |now: usize, before: usize| (now - before) as f64 / keys as f64 - names[0].len() as f64;
        let requested = per_key(REQUESTED_BYTES.load(Ordering::Relaxed), before.0);
        let allocated = per_key(ALLOCATED_BYTES.load(Ordering::Relaxed), before.1);
        println!(
            "{:<52} {requested:>10.1} B ({allocated:.1} B with malloc overhead)",
            format!("memory per key, without the key/{name}")
        );
        assert_eq!(index.len(), keys);
    }

    let mut index = Index::default();
    let mut revision = 1;
    measure("put/new key/no snapshots", keys, || {
        for key in &shuffled {
            revision += 1;
            index.put(key, Revision::new(revision, 0), 300);
        }
    });
    let loaded_revision = revision;

    let keys_to_read: Vec<Key> = (0..rounds).map(|_| key(rng.next_below(keys))).collect();
    measure("get/current", rounds, || {
        for key in &keys_to_read {
            assert!(index.get(key, loaded_revision).is_some());
        }
    });
    let map: std::collections::BTreeMap<&[u8], u64> = shuffled.iter().map(|key| (&key[..], 1)).collect();
    measure("get/std BTreeMap", rounds, || {
        for key in &keys_to_read {
            assert!(map.contains_key(&key[..]));
        }
    });
    drop(map);
    measure("count/random range/current", rounds, || {
        for _ in 0..rounds {
            let (a, b) = (rng.next_below(keys), rng.next_below(keys));
            let count = index.count(KeyRange::new(&names[a], &names[b]), loaded_revision);
            assert_eq!(count, b.saturating_sub(a));
        }
    });
    measure("sizes of the children of a prefix", 20, || {
        for _ in 0..20 {
            assert!(!prefix_sizes::children(&index, b"/bench/").listed.is_empty());
        }
    });
    let page = 500.min(keys);
    let pages = rounds / page + 1;
    measure("page of 500 with count/from a random key", pages, || {
        for _ in 0..pages {
            let range = KeyRange::new(&names[rng.next_below(keys - page + 1)], &[0]);
            assert!(index.count(range, loaded_revision) >= page);
            let mut remaining = page;
            index.visit(range, loaded_revision, &mut |key, meta| {
                black_box((key, meta));
                remaining -= 1;
                remaining > 0
            });
            assert_eq!(remaining, 0);
        }
    });

    // Keep the last two snapshots of the index, because readers hold such snapshots on a server.
    let mut measure_puts =
        |name: &str, index: &mut Index, interval: usize, mut next_key: Box<dyn FnMut() -> Vec<u8>>| {
            let mut snapshots = [index.clone(), index.clone()];
            let puts: Vec<Vec<u8>> = (0..rounds).map(|_| next_key()).collect();
            measure(&format!("put/{name}/snapshot every {interval} puts"), rounds, || {
                for (n, key) in puts.iter().enumerate() {
                    revision += 1;
                    index.put(key, Revision::new(revision, 0), 300);
                    if (n + 1) % interval == 0 {
                        snapshots.rotate_right(1);
                        snapshots[0] = index.clone();
                    }
                }
            });
        };
    let mut copy = index.clone();
    let mut rng = Random(11);
    measure_puts("new key", &mut copy, 50, Box::new(move || format!("{:x}", rng.next_below(1 << 31)).into_bytes()));
    let mut copy = index.clone();
    let mut rng = Random(11);
    measure_puts(
        "new key between existing keys",
        &mut copy,
        50,
        Box::new(move || format!("/bench/keys/{:08}+{:x}", rng.next_below(keys), rng.next_below(1 << 31)).into_bytes()),
    );
    drop(copy);
    let snapshot = index.clone();
    let mut rng = Random(12);
    measure_puts("10 k hot keys", &mut index, 50, Box::new(move || key(rng.next_below(keys.min(10_000))).to_vec()));
    let mut rng = Random(13);
    measure_puts("10 k hot keys", &mut index, 1, Box::new(move || key(rng.next_below(keys.min(10_000))).to_vec()));
    let mut rng = Random(14);
    measure_puts("any key", &mut index, 50, Box::new(move || key(rng.next_below(keys)).to_vec()));
    let mut rng = Random(15);
    measure_puts("any key", &mut index, 1, Box::new(move || key(rng.next_below(keys)).to_vec()));
    measure_puts("one key", &mut index, 50, Box::new(move || key(7).to_vec()));

    assert_eq!(snapshot.count(KeyRange::ALL, loaded_revision), keys);
    measure("count/all/before these puts", 1, || assert_eq!(index.count(KeyRange::ALL, loaded_revision), keys));
    measure("count/all/1,000 revisions ago", 20, || {
        for _ in 0..20 {
            assert_eq!(index.count(KeyRange::ALL, revision - 1_000), keys);
        }
    });
    measure("changes/all/last 1,000 revisions", 1, || {
        assert_eq!(index.changes(KeyRange::ALL, revision - 999, revision).len(), 1_000);
    });
    measure("revisions in hash/all", 1, || assert_eq!(index.revisions_in_hash(revision).len(), keys));

    let (mut removed_rows, mut slices, mut longest_micros) = (Vec::new(), 0, 0);
    let mut cursor = bytes::Bytes::new();
    measure("compact/all", 1, || {
        loop {
            let start = Instant::now();
            let next = index.remove_obsolete_rows(revision, &cursor, 500, &mut removed_rows);
            longest_micros = longest_micros.max(start.elapsed().as_micros());
            slices += 1;
            let Some(next) = next else { break };
            cursor = next;
        }
    });
    println!("{slices} slices of 500 keys, longest {longest_micros} µs, {} rows removed", removed_rows.len());
    assert_eq!(removed_rows.len(), 5 * rounds);
    assert_eq!((index.len(), index.count(KeyRange::ALL, revision)), (keys, keys));
}
