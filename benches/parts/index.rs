//! Speed and memory consumption of the key index with 1 million keys.

use std::{
    alloc::{GlobalAlloc, Layout, System},
    hint::black_box,
    sync::atomic::{AtomicBool, AtomicIsize, Ordering},
    time::Instant,
};

use actd_store::mvcc::{KeyRange, Revision, index::Index, key_revisions::Row, prefix_sizes};

use crate::harness::{Options, Results};

/// The system allocator. It counts the requested bytes and the bytes that glibc allocates for them.
struct CountingAllocator;

/// Counting takes time, so it is off while other parts are measured.
static IS_COUNTING: AtomicBool = AtomicBool::new(false);
static REQUESTED_BYTES: AtomicIsize = AtomicIsize::new(0);
static ALLOCATED_BYTES: AtomicIsize = AtomicIsize::new(0);

/// Size of the block that glibc allocates for `size` bytes: the size plus a header of 8 bytes, rounded up to a multiple
/// of 16, and at least 32.
fn malloc_bytes(size: usize) -> usize {
    (size + 8).next_multiple_of(16).max(32)
}

/// `sign` is 1 for an allocation, and -1 for its end.
fn count(size: usize, sign: isize) {
    if IS_COUNTING.load(Ordering::Relaxed) {
        REQUESTED_BYTES.fetch_add(sign * size.cast_signed(), Ordering::Relaxed);
        ALLOCATED_BYTES.fetch_add(sign * malloc_bytes(size).cast_signed(), Ordering::Relaxed);
    }
}

// SAFETY: all calls are forwarded to `System` unchanged. The counters do not allocate.
unsafe impl GlobalAlloc for CountingAllocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        count(layout.size(), 1);
        // SAFETY: the caller guarantees that `layout` is valid.
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
        count(layout.size(), -1);
        // SAFETY: the caller guarantees that `pointer` was allocated by `alloc`, which uses `System`, with this
        // `layout`.
        unsafe { System.dealloc(pointer, layout) }
    }

    unsafe fn realloc(&self, pointer: *mut u8, layout: Layout, new_size: usize) -> *mut u8 {
        count(layout.size(), -1);
        count(new_size, 1);
        // SAFETY: the caller gives the same guarantees that `System` needs.
        unsafe { System.realloc(pointer, layout, new_size) }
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
type NextKey = dyn Fn(&mut Random) -> Vec<u8>;

fn key(i: usize) -> Key {
    format!("/bench/keys/{i:08}").into_bytes().try_into().expect("the key has 20 bytes")
}

/// Runs `operation` with each number below `count`, and adds the average duration to the results.
fn measure(results: &mut Results, name: &str, count: usize, operation: impl FnMut(usize)) {
    let start = Instant::now();
    (0..count).for_each(operation);
    results.add(name, start.elapsed().as_nanos() as f64 / count as f64, "ns");
}

pub fn run(options: &Options) {
    IS_COUNTING.store(true, Ordering::Relaxed);
    let keys: usize = options.pick(2_000, 1_000_000);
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
    let title = format!("{keys} keys of {} bytes", names[0].len());
    let results = &mut Results::begin(&title);

    for (name, list) in [("ascending", &names), ("random", &shuffled)] {
        let before = (REQUESTED_BYTES.load(Ordering::Relaxed), ALLOCATED_BYTES.load(Ordering::Relaxed));
        let (mut index, mut revision) = (Index::default(), 1);
        measure(results, &format!("load rows/{name}"), keys, |n| {
            revision += 1;
            index.load_row(&list[n], Row::put(Revision::new(revision, 0), revision, 1, 300), 0);
        });
        let per_key = |now: isize, before: isize| (now - before) as f64 / keys as f64 - names[0].len() as f64;
        let requested = per_key(REQUESTED_BYTES.load(Ordering::Relaxed), before.0);
        let allocated = per_key(ALLOCATED_BYTES.load(Ordering::Relaxed), before.1);
        results.add(&format!("memory per key, without the key/{name}"), requested, "B");
        results.add("the same, with the overhead of malloc", allocated, "B");
        assert_eq!(index.len(), keys);
    }

    let mut index = Index::default();
    let mut revision = 1;
    measure(results, "put/new key/no snapshots", keys, |n| {
        revision += 1;
        index.put(&shuffled[n], Revision::new(revision, 0), 300);
    });
    let loaded_revision = revision;

    let keys_to_read: Vec<Key> = (0..rounds).map(|_| key(rng.next_below(keys))).collect();
    measure(results, "get/current", rounds, |n| assert!(index.get(&keys_to_read[n], loaded_revision).is_some()));
    let map: std::collections::BTreeMap<&[u8], u64> = shuffled.iter().map(|key| (&key[..], 1)).collect();
    measure(results, "get/std BTreeMap", rounds, |n| assert!(map.contains_key(&keys_to_read[n][..])));
    drop(map);
    measure(results, "count/random range/current", rounds, |_| {
        let (a, b) = (rng.next_below(keys), rng.next_below(keys));
        assert_eq!(index.count(KeyRange::new(&names[a], &names[b]), loaded_revision), b.saturating_sub(a));
    });
    measure(results, "sizes of the children of a prefix", 20, |_| {
        assert!(!prefix_sizes::children(&index, b"/bench/").listed.is_empty());
    });
    let page = 500.min(keys);
    measure(results, "page of 500 with count/from a random key", rounds / page + 1, |_| {
        let range = KeyRange::new(&names[rng.next_below(keys - page + 1)], &[0]);
        assert!(index.count(range, loaded_revision) >= page);
        let mut remaining = page;
        index.visit(range, loaded_revision, &mut |key, meta| {
            black_box((key, meta));
            remaining -= 1;
            remaining > 0
        });
        assert_eq!(remaining, 0);
    });

    // Keep the last two snapshots of the index, because readers hold such snapshots on a server.
    let mut measure_puts = |name: &str, index: &mut Index, interval: usize, seed, next_key: &NextKey| {
        let (mut snapshots, mut rng) = ([index.clone(), index.clone()], Random(seed));
        let puts: Vec<Vec<u8>> = (0..rounds).map(|_| next_key(&mut rng)).collect();
        measure(results, &format!("put/{name}/snapshot every {interval} puts"), rounds, |n| {
            revision += 1;
            index.put(&puts[n], Revision::new(revision, 0), 300);
            if (n + 1) % interval == 0 {
                snapshots.rotate_right(1);
                snapshots[0] = index.clone();
            }
        });
    };
    let new_key = |rng: &mut Random| format!("{:x}", rng.next_below(1 << 31)).into_bytes();
    let key_between = move |rng: &mut Random| [&key(rng.next_below(keys))[..], b"+", &new_key(rng)].concat();
    let hot_key = move |rng: &mut Random| key(rng.next_below(keys.min(10_000))).to_vec();
    let any_key = move |rng: &mut Random| key(rng.next_below(keys)).to_vec();
    measure_puts("new key", &mut index.clone(), 50, 11, &new_key);
    measure_puts("new key between existing keys", &mut index.clone(), 50, 11, &key_between);
    let snapshot = index.clone();
    measure_puts("10 k hot keys", &mut index, 50, 12, &hot_key);
    measure_puts("10 k hot keys", &mut index, 1, 13, &hot_key);
    measure_puts("any key", &mut index, 50, 14, &any_key);
    measure_puts("any key", &mut index, 1, 15, &any_key);
    measure_puts("one key", &mut index, 50, 0, &|_| key(7).to_vec());

    assert_eq!(snapshot.count(KeyRange::ALL, loaded_revision), keys);
    let count_at = |revision| assert_eq!(index.count(KeyRange::ALL, revision), keys);
    measure(results, "count/all/before these puts", 1, |_| count_at(loaded_revision));
    measure(results, "count/all/1,000 revisions ago", 20, |_| count_at(revision - 1_000));
    measure(results, "changes/all/last 1,000 revisions", 1, |_| {
        assert_eq!(index.changes(KeyRange::ALL, revision - 999, revision).len(), 1_000);
    });
    measure(results, "revisions in hash/all", 1, |_| assert_eq!(index.revisions_in_hash(revision).len(), keys));

    let (mut removed_rows, mut slices, mut longest_micros) = (Vec::new(), 0, 0);
    let mut cursor = bytes::Bytes::new();
    measure(results, "compact/all", 1, |_| {
        loop {
            let start = Instant::now();
            let next = index.remove_obsolete_rows(revision, &cursor, 500, &mut removed_rows);
            longest_micros = longest_micros.max(start.elapsed().as_micros());
            slices += 1;
            let Some(next) = next else { break };
            cursor = next;
        }
    });
    results.add("compact/slices of 500 keys", f64::from(slices), "");
    results.add("compact/longest slice", longest_micros as f64, "µs");
    results.add("compact/removed rows", removed_rows.len() as f64, "");
    assert_eq!(removed_rows.len(), 5 * rounds);
    assert_eq!((index.len(), index.count(KeyRange::ALL, revision)), (keys, keys));
    IS_COUNTING.store(false, Ordering::Relaxed);
}
