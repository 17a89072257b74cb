//! Compares the key index with a simple model. Random puts, deletes and compactions run on both. Codes such as KV-14
//! name rules of etcd's behaviour in `tests/data/reference/semantics.md`.

use std::collections::BTreeMap;

use rand::{RngExt, SeedableRng, rngs::StdRng};

use super::{
    node::{Node, inner_children_max, leaf_keys_max},
    *,
};

type Key = Vec<u8>;

fn obsolete(revision: Revision, tombstone: bool, bytes: u32) -> ObsoleteRow {
    ObsoleteRow { revision, tombstone, bytes }
}

fn rev(main: i64, sub: i64) -> Revision {
    Revision::new(main, sub)
}

fn index_of(puts: &[(&str, i64)]) -> Index {
    let mut index = Index::default();
    for (key, main) in puts {
        index.put(key.as_bytes(), rev(*main, 0), 10);
    }
    index
}

fn keys_at(index: &Index, range: KeyRange<'_>, revision: i64) -> Vec<String> {
    let mut keys = Vec::new();
    index.visit(range, revision, &mut |key, _| {
        keys.push(String::from_utf8_lossy(key).into_owned());
        true
    });
    keys
}

/// Removes all rows that a compaction at `compact_revision` makes obsolete, one key at a time. Returns the removed
/// rows.
fn compact(index: &mut Index, compact_revision: i64) -> Vec<ObsoleteRow> {
    let mut removed = Vec::new();
    let mut cursor = bytes::Bytes::new();
    while let Some(next) = index.remove_obsolete_rows(compact_revision, &cursor, 1, &mut removed) {
        cursor = next;
    }
    removed.sort();
    removed
}

impl Index {
    /// Checks the invariants of the tree, for example the order of keys and the totals of sub-trees.
    fn check_invariants(&self) {
        fn walk(child: &SubTree, low: Option<&[u8]>, high: Option<&[u8]>, root: bool) -> usize {
            assert_eq!(child.sum, child.node.summary());
            assert_eq!(child.buffer_bytes, child.node.buffer_bytes());
            match &*child.node {
                Node::Leaf(leaf) => {
                    assert_eq!(leaf.keys.len(), leaf.histories.len());
                    assert!(leaf.keys.len() <= leaf_keys_max() && (root || leaf.keys.len() > 0));
                    let keys: Vec<Key> = (0..leaf.keys.len()).map(|i| leaf.keys.get(i)).collect();
                    assert!(keys.is_sorted_by(|a, b| a < b));
                    assert!(keys.iter().all(|key| low.is_none_or(|low| low <= &key[..])));
                    assert!(keys.iter().all(|key| high.is_none_or(|high| &key[..] < high)));
                    for history in &leaf.histories {
                        let rows: Vec<Row> = history.rows_up_to(i64::MAX).collect();
                        assert!(rows.is_sorted_by(|a, b| a.revision > b.revision));
                        assert_eq!(rows[0], history.newest());
                        assert_eq!(history.row_bytes(), rows.iter().map(|row| u64::from(row.bytes)).sum::<u64>());
                    }
                    0
                }
                Node::Inner(inner) => {
                    assert_eq!(inner.bounds.len() + 1, inner.children.len());
                    assert!(
                        inner.children.len() <= inner_children_max()
                            && inner.children.len() >= if root { 2 } else { 1 }
                    );
                    let bounds: Vec<Key> = (0..inner.bounds.len()).map(|i| inner.bounds.get(i)).collect();
                    let mut depths = (0..inner.children.len()).map(|i| {
                        let low = if i == 0 { low } else { Some(&bounds[i - 1][..]) };
                        let high = bounds.get(i).map(Vec::as_slice).or(high);
                        walk(&inner.children[i], low, high, false)
                    });
                    let depth = depths.next().unwrap();
                    assert!(depths.all(|other| other == depth), "all leaves have the same depth");
                    depth + 1
                }
            }
        }
        walk(&self.root, None, None, true);
    }

    /// Computes the same as [`Index::summary`] by visiting all keys.
    fn naive_summary(&self, range: KeyRange<'_>) -> Summary {
        let mut sum = Summary::default();
        self.for_each(&mut |key, history| {
            if range.contains(key) {
                let rows: Vec<Row> = history.rows_up_to(i64::MAX).collect();
                sum.keys += 1;
                sum.live_keys += usize::from(!rows[0].tombstone);
                sum.listed_keys += usize::from(history.is_list());
                sum.rows += rows.len();
                sum.row_bytes += rows.iter().map(|row| u64::from(row.bytes)).sum::<u64>();
                sum.live_row_bytes += if rows[0].tombstone { 0 } else { u64::from(rows[0].bytes) };
                sum.key_bytes += key.len();
                sum.newest_revision = sum.newest_revision.max(rows[0].revision.main);
            }
        });
        sum
    }

    fn leaf_count(&self) -> usize {
        fn walk(child: &SubTree) -> usize {
            match &*child.node {
                Node::Leaf(_) => 1,
                Node::Inner(inner) => inner.children.iter().map(walk).sum(),
            }
        }
        walk(&self.root)
    }
}

/// A simple model of the index: all rows of each key.
#[derive(Clone, Default)]
struct IndexModel {
    keys: BTreeMap<Key, Vec<Row>>,
    /// Revision of the newest compaction. Tests do not read older revisions.
    compact_revision: i64,
}

impl IndexModel {
    fn row_at(rows: &[Row], revision: i64) -> Option<Row> {
        rows.iter().rfind(|row| row.revision.main <= revision).copied()
    }

    fn get(&self, key: &[u8], revision: i64) -> Option<KeyMeta> {
        Self::row_at(self.keys.get(key)?, revision).filter(|row| !row.tombstone).map(meta)
    }

    fn put(&mut self, key: &[u8], rev: Revision, bytes: u32) -> KeyMeta {
        let rows = self.keys.entry(key.to_vec()).or_default();
        let row = match rows.last() {
            Some(last) if !last.tombstone => Row::put(rev, last.created, last.version + 1, bytes),
            _ => Row::put(rev, rev.main, 1, bytes),
        };
        rows.push(row);
        meta(row)
    }

    fn delete(&mut self, key: &[u8], rev: Revision, bytes: u32) -> Option<KeyMeta> {
        let rows = self.keys.get_mut(key)?;
        let last = *rows.last().filter(|row| !row.tombstone)?;
        rows.push(Row::tombstone(rev, bytes));
        Some(meta(last))
    }

    fn visit(&self, range: KeyRange<'_>, revision: i64) -> Vec<(Key, KeyMeta)> {
        let keys = self.keys.keys().filter(|key| range.contains(key));
        keys.filter_map(|key| Some((key.clone(), self.get(key, revision)?))).collect()
    }

    fn changes(&self, range: KeyRange<'_>, first_revision: i64, last_revision: i64) -> Vec<KeyChange> {
        let mut all = Vec::new();
        for (key, rows) in self.keys.iter().filter(|(key, _)| range.contains(key)) {
            let rows = rows.iter().filter(|row| (first_revision..=last_revision).contains(&row.revision.main));
            all.extend(rows.map(|row| KeyChange {
                revision: row.revision,
                is_delete: row.tombstone,
                key: bytes::Bytes::copy_from_slice(key),
            }));
        }
        all.sort();
        all
    }

    fn compact(&mut self, compact_revision: i64) -> Vec<ObsoleteRow> {
        let mut removed = Vec::new();
        for rows in self.keys.values_mut() {
            let newest = Self::row_at(rows, compact_revision).map(|row| row.revision);
            rows.retain(|row| {
                let is_kept = match row.revision.main {
                    main if main > compact_revision => true,
                    main if row.tombstone => main == compact_revision,
                    _ => Some(row.revision) == newest,
                };
                if !is_kept {
                    removed.push(obsolete(row.revision, row.tombstone, row.bytes));
                }
                is_kept
            });
        }
        self.keys.retain(|_, rows| !rows.is_empty());
        self.compact_revision = compact_revision;
        removed.sort();
        removed
    }

    /// Returns the same as [`Index::revisions_in_hash`], but in simple steps: collects the lifetimes of a key first,
    /// and then selects one.
    fn revisions_in_hash(&self, revision: i64) -> Vec<Revision> {
        let mut kept = Vec::new();
        for rows in self.keys.values() {
            let mut lifetimes: Vec<Vec<Row>> = vec![vec![]];
            for row in rows {
                lifetimes.last_mut().unwrap().push(*row);
                if row.tombstone {
                    lifetimes.push(vec![]);
                }
            }
            let current = lifetimes.len() - 1;
            let ended = lifetimes[..current].iter().position(|rows| rows.last().unwrap().revision.main >= revision);
            let lifetime = &lifetimes[ended.unwrap_or(current)];
            if let Some(i) = lifetime.iter().rposition(|row| row.revision.main <= revision)
                && !(ended.is_some() && i == lifetime.len() - 1)
            {
                kept.push(lifetime[i].revision);
            }
        }
        kept.sort();
        kept
    }

    fn rows(&self) -> Vec<(Key, Row)> {
        let mut all: Vec<(Key, Row)> =
            self.keys.iter().flat_map(|(key, rows)| rows.iter().map(|row| (key.clone(), *row))).collect();
        all.sort_by_key(|(_, row)| row.revision);
        all
    }
}

struct IndexTest {
    rng: StdRng,
    key_count: u32,
    index: Index,
    model: IndexModel,
    revision: i64,
    /// The compaction whose obsolete rows are being removed: its revision, the cursor, and the rows removed so far.
    #[allow(clippy::type_complexity)]
    running_compaction: Option<(i64, bytes::Bytes, Vec<ObsoleteRow>)>,
}

impl IndexTest {
    fn new(seed: u64, key_count: u32) -> Self {
        let (index, model) = Default::default();
        Self { rng: StdRng::seed_from_u64(seed), key_count, index, model, revision: 1, running_compaction: None }
    }

    /// Returns a random key. The keys have different lengths, some are prefixes of others, and some are very long.
    fn random_key(&mut self) -> Key {
        let n = self.rng.random_range(0..self.key_count);
        match n % 7 {
            0 => format!("a/{n}").into_bytes(),
            1 => format!("a/{n}\0").into_bytes(),
            2 => format!("{n:09}").into_bytes(),
            3 if n < 40 => [b"long".repeat(50), vec![n as u8]].concat(),
            4 => vec![0xff, n as u8, (n >> 8) as u8],
            _ => format!("key-{n}-{}", "x".repeat(n as usize % 5)).into_bytes(),
        }
    }

    fn write_random_keys(&mut self) {
        self.revision += self.rng.random_range(1..3);
        let count = if self.rng.random_ratio(1, 4) { self.rng.random_range(1..6) } else { 1 };
        for sub in 0..count {
            let (key, bytes) = (self.random_key(), self.rng.random_range(0..1000));
            let revision = rev(self.revision, sub);
            if self.rng.random_ratio(2, 5) {
                assert_eq!(self.index.delete(&key, revision, bytes), self.model.delete(&key, revision, bytes));
            } else {
                assert_eq!(self.index.put(&key, revision, bytes), self.model.put(&key, revision, bytes));
            }
        }
    }

    /// Starts a compaction. If one is already running, removes some more of its obsolete rows.
    fn start_or_continue_compaction(&mut self) {
        let Some((compact_revision, cursor, removed)) = &mut self.running_compaction else {
            if self.model.compact_revision < self.revision {
                let compact_revision = self.rng.random_range(self.model.compact_revision + 1..=self.revision);
                // From now on, the test does not read older revisions, even if their rows still exist.
                self.model.compact_revision = compact_revision;
                self.running_compaction = Some((compact_revision, bytes::Bytes::new(), Vec::new()));
            }
            return;
        };
        let keys = self.rng.random_range(0..20);
        match self.index.remove_obsolete_rows(*compact_revision, cursor, keys, removed) {
            Some(next) => {
                assert!(next > *cursor, "the cursor must advance");
                *cursor = next;
            }
            None => {
                removed.sort();
                assert_eq!(*removed, self.model.compact(*compact_revision));
                self.running_compaction = None;
                assert_eq!(self.index.len(), self.model.keys.len());
                let row_bytes: u64 = self.model.rows().iter().map(|(_, row)| u64::from(row.bytes)).sum();
                assert_eq!(self.index.summary(KeyRange::ALL).row_bytes, row_bytes);
            }
        }
    }

    fn compare_reads(&mut self, index: &Index, model: &IndexModel, newest: i64) {
        let revision = self.rng.random_range(model.compact_revision.max(0)..=newest + 1);
        let (key, end) = (self.random_key(), self.random_key());
        let ends = [vec![], vec![0], end];
        let range = KeyRange::new(&key, &ends[self.rng.random_range(0..3)]);
        let range = if self.rng.random_ratio(1, 4) { KeyRange::ALL } else { range };
        assert_eq!(index.get(&key, revision), model.get(&key, revision), "KV-14: get at {revision}");
        let expected = model.visit(range, revision);
        assert_eq!(index.count(range, revision), expected.len(), "KV-17: count of {range:?} at {revision}");
        assert_eq!(index.summary(range), index.naive_summary(range), "{range:?}");
        let limit = self.rng.random_range(1..=expected.len() + 1);
        let mut visited = Vec::new();
        index.visit(range, revision, &mut |key, meta| {
            visited.push((key.to_vec(), meta));
            visited.len() < limit
        });
        assert_eq!(visited, expected[..limit.min(expected.len())], "KV-14: visit of {range:?} at {revision}");
        // Up to the compact revision, the index may still contain obsolete changes, so the test compares only newer
        // changes.
        let first = self.rng.random_range(model.compact_revision + 1..=newest + 2);
        let last = self.rng.random_range(first..=newest + 2);
        assert_eq!(index.changes(range, first, last), model.changes(range, first, last), "changes {first}..={last}");
        assert_eq!(index.revisions_in_hash(revision), model.revisions_in_hash(revision), "hash at {revision}");
    }

    fn run_random_steps(&mut self, steps: usize) {
        let mut clones: Vec<(Index, IndexModel, i64)> = Vec::new();
        for step in 0..steps {
            match self.rng.random_range(0..20) {
                0..12 => self.write_random_keys(),
                12..15 => self.start_or_continue_compaction(),
                15 => {
                    let clone = (self.index.clone(), self.model.clone(), self.revision);
                    let slot = self.rng.random_range(0..4);
                    if slot < clones.len() { clones[slot] = clone } else { clones.push(clone) }
                }
                16 if step % 4 == 0 && self.running_compaction.is_none() => self.rebuild_index(),
                _ => {
                    let (index, model, newest) = (self.index.clone(), self.model.clone(), self.revision);
                    self.compare_reads(&index, &model, newest);
                    for (index, model, newest) in &clones {
                        self.compare_reads(index, model, *newest);
                    }
                    if step % 5 == 0 {
                        index.check_invariants();
                        clones.iter().for_each(|(index, ..)| index.check_invariants());
                    }
                }
            }
        }
    }

    /// Rebuilds the index from the rows of the model, as after a restart.
    fn rebuild_index(&mut self) {
        let mut index = Index::default();
        let mut rows = self.model.rows();
        if self.rng.random() {
            // `IndexLoader` sorts rows by key before it adds them to the index. The index must accept both orders.
            rows.sort_by(|(a, _), (b, _)| a.cmp(b));
        }
        for (key, row) in rows {
            index.load_row(&key, row, 0);
        }
        index.check_invariants();
        assert_eq!(index.len(), self.model.keys.len());
        self.index = index;
    }
}

/// Returns the seeds for a random test. The environment variable `INDEX_SEED` selects a single seed.
fn seeds(count: u64) -> impl Iterator<Item = u64> {
    let selected = std::env::var("INDEX_SEED").ok().and_then(|seed| seed.parse().ok());
    let (first, count) = selected.map_or((0, count), |seed| (seed, 1));
    (first..first + count).inspect(|seed| println!("seed {seed}"))
}

// Reference: semantics.md KV-14, KV-17, KV-79, KV-80, KV-87
#[test]
fn index_with_few_keys_agrees_with_the_model() {
    for seed in seeds(30) {
        IndexTest::new(seed, 6).run_random_steps(1_500);
    }
}

// Reference: semantics.md KV-14, KV-17, KV-79, KV-80, KV-87
#[test]
fn index_with_many_keys_agrees_with_the_model() {
    for seed in seeds(5) {
        IndexTest::new(seed, 400).run_random_steps(1_500);
    }
}

#[test]
fn keys_are_found_by_position() {
    let mut index = Index::default();
    for i in 0..500 {
        index.put(format!("{i:03}").as_bytes(), rev(2 + i, 0), i as u32);
    }
    index.delete(b"007", rev(600, 0), 18);
    let mut position = 0;
    for i in 0..500 {
        let key = format!("{i:03}");
        assert_eq!(index.key_at_byte(position), Some(key.as_bytes().to_vec()), "the first byte of {key}");
        position += index.summary(KeyRange::new(key.as_bytes(), b"")).stored_bytes();
        assert_eq!(index.key_at_byte(position - 1), Some(key.as_bytes().to_vec()), "the last byte of {key}");
        let end = format!("{:03}", i + 1);
        let from = KeyRange::new(key.as_bytes(), &[0]);
        let before = KeyRange::new(b"0", end.as_bytes());
        assert_eq!(
            (index.first_key(from), index.last_key(before)),
            (Some(key.as_bytes().to_vec()), Some(key.as_bytes().to_vec()))
        );
    }
    assert_eq!(index.key_at_byte(position), None);
    assert_eq!(index.first_key(KeyRange::new(b"5", &[0])), None);
    assert_eq!(index.last_key(KeyRange::new(b"0", b"000")), None);
}

#[test]
fn clones_may_be_read_on_other_threads() {
    fn assert_thread_safe<T: Send + Sync + Clone>() {}
    assert_thread_safe::<Index>();
}

// Reference: semantics.md KV-14
#[test]
fn read_at_a_revision_includes_all_changes_of_this_revision() {
    let mut index = index_of(&[("k", 2), ("k", 3)]);
    index.delete(b"k", rev(4, 0), 18);
    let created_again = index.put(b"k", rev(4, 1), 20);
    assert_eq!(index.get(b"k", 1), None);
    assert_eq!(
        index.get(b"k", 3),
        Some(KeyMeta { modified: rev(3, 0), created: 2, version: 2, row_bytes: 10, lease_bytes: 0, lease: 0 })
    );
    assert_eq!(
        index.get(b"k", 4),
        Some(KeyMeta { modified: rev(4, 1), created: 4, version: 1, row_bytes: 20, lease_bytes: 0, lease: 0 })
    );
    assert_eq!(index.get(b"k", i64::MAX), Some(created_again));
    assert_eq!(index.delete(b"k", rev(5, 0), 18), Some(created_again));
    assert_eq!(index.delete(b"k", rev(6, 0), 18), None);
    assert_eq!(index.get(b"k", 6), None);
    assert_eq!(index.changes(KeyRange::ALL, 5, 9).len(), 1, "deleting a missing key adds no change");
}

// Reference: semantics.md KV-17
#[test]
fn index_counts_keys_at_old_revisions_and_a_visit_can_stop_early() {
    let index = index_of(&[("a", 2), ("b", 3), ("c", 4), ("d", 5), ("e", 6)]);
    assert_eq!(index.count(KeyRange::ALL, 6), 5);
    assert_eq!(index.count(KeyRange::ALL, 4), 3);
    let mut seen = 0;
    index.visit(KeyRange::ALL, 6, &mut |_, _| {
        seen += 1;
        seen < 2
    });
    assert_eq!(seen, 2);
}

#[test]
fn ranges_select_keys_as_in_the_api() {
    let index = index_of(&[("a", 2), ("ab", 3), ("b", 4), ("c", 5)]);
    for (key, end, expected) in [
        ("a", "", &["a"][..]),
        ("aa", "", &[]),
        ("a", "b", &["a", "ab"]),
        ("a\0", "c", &["ab", "b"]),
        ("b", "\0", &["b", "c"]),
        ("\0", "\0", &["a", "ab", "b", "c"]),
        ("b", "b", &[]),
        ("c", "a", &[]),
        ("d", "\0", &[]),
    ] {
        let range = KeyRange::new(key.as_bytes(), end.as_bytes());
        assert_eq!(keys_at(&index, range, 5), expected, "{range:?}");
        assert_eq!(index.count(range, 5), expected.len(), "{range:?}");
        assert_eq!(index.changes(range, 0, 5).len(), expected.len(), "{range:?}");
    }
    assert_eq!(Index::default().count(KeyRange::ALL, 5), 0);
    assert!(Index::default().is_empty());
}

// Reference: semantics.md KV-79, KV-87
#[test]
fn compaction_keeps_rows_that_are_readable_at_its_revision() {
    let mut index = index_of(&[("a", 2), ("a", 3), ("b", 4)]);
    index.delete(b"b", rev(5, 0), 18);
    index.put(b"a", rev(6, 0), 30);
    index.put(b"c", rev(7, 0), 40);
    let before = index.clone();
    assert_eq!(
        compact(&mut index, 6),
        [
            obsolete(rev(2, 0), false, 10),
            obsolete(rev(3, 0), false, 10),
            obsolete(rev(4, 0), false, 10),
            obsolete(rev(5, 0), true, 18)
        ]
    );
    assert_eq!(
        index.get(b"a", 6),
        Some(KeyMeta { modified: rev(6, 0), created: 2, version: 3, row_bytes: 30, lease_bytes: 0, lease: 0 })
    );
    assert_eq!(keys_at(&index, KeyRange::ALL, 6), ["a"]);
    assert_eq!(index.len(), 2, "b is removed from the tree");
    assert_eq!(before.get(b"a", 3).unwrap().version, 2, "clones do not change");
    assert_eq!(compact(&mut index, 6), []);
    index.check_invariants();
}

// Reference: semantics.md KV-80, H-10
#[test]
fn tombstone_at_the_compact_revision_is_kept_for_watchers() {
    let mut index = index_of(&[("k", 2), ("k", 3), ("k", 4)]);
    index.delete(b"k", rev(5, 0), 18);
    index.put(b"k", rev(6, 0), 10);
    let removed = compact(&mut index, 5);
    assert!(removed.iter().map(|row| row.revision.main).eq(2..5));
    let changes = index.changes(KeyRange::ALL, 5, 6);
    let change = |revision, is_delete| KeyChange { revision, is_delete, key: "k".into() };
    assert_eq!(changes, [change(rev(5, 0), true), change(rev(6, 0), false)]);
    assert_eq!(index.get(b"k", 5), None);
    // The next compaction removes the tombstone.
    assert_eq!(compact(&mut index, 6), [obsolete(rev(5, 0), true, 18)]);
}

// Reference: semantics.md KV-80
#[test]
fn deleted_key_is_removed_by_a_compaction_above_its_tombstone() {
    let mut index = index_of(&[("k", 2)]);
    index.delete(b"k", rev(3, 0), 18);
    index.put(b"other", rev(4, 0), 10);
    compact(&mut index, 3);
    assert_eq!((index.len(), index.count(KeyRange::ALL, 4)), (2, 1));
    compact(&mut index, 4);
    assert_eq!(index.len(), 1);
}

#[test]
fn hash_skips_deleted_keys_and_does_not_depend_on_clean_up() {
    let mut index = index_of(&[("a", 2), ("b", 3), ("a", 4)]);
    index.delete(b"a", rev(5, 0), 18);
    index.put(b"a", rev(6, 0), 10);
    index.put(b"c", rev(7, 0), 10);
    index.delete(b"c", rev(7, 1), 18);
    index.put(b"c", rev(7, 2), 10);
    assert_eq!(index.revisions_in_hash(1), []);
    assert_eq!(index.revisions_in_hash(3), [rev(2, 0), rev(3, 0)]);
    assert_eq!(index.revisions_in_hash(4), [rev(3, 0), rev(4, 0)]);
    assert_eq!(index.revisions_in_hash(5), [rev(3, 0)], "the tombstone of a is not included");
    assert_eq!(index.revisions_in_hash(6), [rev(3, 0), rev(6, 0)]);
    assert_eq!(index.revisions_in_hash(7), [rev(3, 0), rev(6, 0)], "the first lifetime of c ended at 7");
    assert_eq!(index.revisions_in_hash(8), [rev(3, 0), rev(6, 0), rev(7, 2)]);
    // A clean-up at an earlier revision does not change the result.
    for compact_revision in 2..8 {
        let mut compacted_index = index.clone();
        compact(&mut compacted_index, compact_revision);
        for revision in compact_revision..=8 {
            assert_eq!(
                compacted_index.revisions_in_hash(revision),
                index.revisions_in_hash(revision),
                "compacted at {compact_revision}, hash at {revision}"
            );
        }
    }
}

#[test]
fn put_after_restart_continues_the_version_of_the_loaded_row() {
    let mut index = Index::default();
    index.load_row(b"dead", Row::tombstone(rev(8, 0), 18), 0);
    index.load_row(b"k", Row::put(rev(9, 2), 4, 1 << 33, 50), 0);
    let meta = KeyMeta { modified: rev(9, 2), created: 4, version: 1 << 33, row_bytes: 50, lease_bytes: 0, lease: 0 };
    assert_eq!(index.get(b"k", 9), Some(meta));
    assert_eq!(index.get(b"k", 8), None);
    assert_eq!(index.get(b"dead", 9), None);
    assert_eq!(index.put(b"k", rev(10, 0), 51).version, (1 << 33) + 1);
    assert_eq!(
        index.put(b"dead", rev(11, 0), 51),
        KeyMeta { modified: rev(11, 0), created: 11, version: 1, row_bytes: 51, lease_bytes: 0, lease: 0 }
    );
}

// Deletes 98 % of the keys, so that the remaining nodes are nearly empty and must be merged.
#[test]
fn nodes_are_merged_when_keys_are_removed() {
    let mut index = Index::default();
    for i in 0..5_000 {
        index.put(format!("{:05}", i * 7 % 5_000).as_bytes(), rev(2 + i, 0), 10);
    }
    let full = index.clone();
    for i in (0..5_000).filter(|i| i % 50 != 0) {
        index.delete(format!("{i:05}").as_bytes(), rev(6_000 + i, 0), 10);
    }
    compact(&mut index, 20_000);
    index.check_invariants();
    assert_eq!(index.len(), 100);
    // Two neighbouring leaves are merged if together they fill at most 3/4 of a leaf. So the average leaf is at least
    // 3/8 full.
    assert!(index.leaf_count() <= 100 / leaf_keys_max() * 8 / 3 + 1, "{} leaves", index.leaf_count());
    assert_eq!(full.count(KeyRange::ALL, 5_001), 5_000);
    for i in (0..5_000).filter(|i| i % 50 == 0) {
        index.delete(format!("{i:05}").as_bytes(), rev(30_000 + i, 0), 10);
    }
    compact(&mut index, 40_000);
    assert!(index.is_empty() && index.leaf_count() == 1);
}

#[test]
fn index_builder_creates_the_same_index_as_puts() {
    for len in (0..40).chain([500]) {
        // Some keys are long, so that a leaf is full before it has the maximum number of keys.
        let keys: Vec<String> = (0..len).map(|i| format!("{i:03}{}", "x".repeat(i % 7 * 10))).collect();
        let (mut builder, mut expected) = (IndexBuilder::default(), Index::default());
        for (key, main) in keys.iter().zip(1..) {
            builder.add_key(key.as_bytes(), History::new(Row::put(rev(main, 0), main, 1, 10)));
            expected.put(key.as_bytes(), rev(main, 0), 10);
        }
        let built = builder.finish();
        built.check_invariants();
        assert_eq!(built.root.sum, expected.root.sum);
        for (key, main) in keys.iter().zip(1..) {
            assert_eq!(built.get(key.as_bytes(), main), expected.get(key.as_bytes(), main));
        }
    }
}

#[test]
fn the_memory_includes_a_few_long_keys_and_the_bounds_between_them() {
    const LONG: usize = 100_000;
    let mut index = Index::default();
    for n in 1..=5_000 {
        index.put(format!("{n:05}").as_bytes(), rev(n, 0), 10);
    }
    let short_keys_bytes = index.memory_bytes();
    for (first, last) in ["a", "b", "c"].into_iter().flat_map(|first| [(first, "1"), (first, "2")]) {
        index.put(format!("{first}{}{last}", "x".repeat(LONG)).as_bytes(), rev(6_000, 0), 10);
    }
    // The bound between the two keys of a pair is as long as they are.
    assert!(index.memory_bytes() >= short_keys_bytes + (6 + 3) * LONG);
}

#[test]
fn keys_added_in_ascending_order_fill_their_leaves() {
    let mut index = Index::default();
    for i in 0..5_000 {
        index.put(format!("{i:05}").as_bytes(), rev(2 + i, 0), 10);
    }
    index.check_invariants();
    assert!(index.leaf_count() <= 5_000 / (leaf_keys_max() - 2), "{} leaves", index.leaf_count());
}

#[test]
#[should_panic(expected = "changes must be in ascending order")]
fn decreasing_revision_panics() {
    let mut index = index_of(&[("a", 5)]);
    index.put(b"b", rev(4, 0), 10);
}
