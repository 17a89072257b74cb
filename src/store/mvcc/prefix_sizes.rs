//! Finds out which keys fill the store, by prefix, like a tool for disk usage. The time hardly depends on the number of
//! keys, because the [`Index`] knows the size of each range.
//!
//! The size of a key includes all its revisions that are not compacted yet, and also those of deleted keys. The sizes
//! of all keys add up to the [size of the key space](super::view::Sizes), except for its constant part and for rows
//! that a compaction has not deleted yet.

use std::collections::BTreeMap;

use actd_client::prefix_end;

use super::{
    KeyRange,
    index::{Index, Summary},
};

/// Maximum number of children that [`children`] lists.
const LISTED_MAX: usize = 100;
/// Maximum number of children of a prefix that are measured one by one. More children would take too long, so they are
/// grouped by their first letters instead.
fn children_max() -> usize {
    actd_kit::limit!(1_000, in_tests: 200)
}

/// When the children of a prefix are grouped by their first letters, a group is split further if it has more than
/// `1 / GROUP_PARTS` of the bytes of the prefix.
const GROUP_PARTS: u64 = 10;
/// Maximum length of a child's name, which is the part of a key after the parent prefix. Longer names that agree in
/// this many bytes count as one child.
const NAME_BYTES_MAX: usize = 1_024;
/// Maximum number of slashes in a prefix that [`large_prefixes`] returns.
const LEVELS_MAX: usize = 16;

/// The size of all keys that begin with a prefix, or of a single key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PrefixSize {
    pub prefix: Vec<u8>,
    /// True if `prefix` is a key, and the size does not include other keys that begin with it.
    pub is_key: bool,
    /// Number of keys that are not deleted.
    pub keys: u64,
    pub bytes: u64,
}

/// The children of a prefix.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Children {
    /// The largest children, in descending order of their size.
    pub listed: Vec<PrefixSize>,
    /// How many other children there are, and their total size.
    pub other_count: u64,
    pub other_keys: u64,
    pub other_bytes: u64,
}

/// A set of keys whose size is reported as one item.
enum Part {
    /// A single key, without the longer keys that begin with it.
    Key,
    /// All keys that begin with the same bytes. The value is the length of this common prefix.
    Prefix(usize),
}

/// Returns the totals of all keys that begin with `prefix`.
pub fn prefix_summary(index: &Index, prefix: &[u8]) -> Summary {
    index.summary(KeyRange::new(prefix, &prefix_end(prefix)))
}

/// Returns the revisions of a sample of `count` rows whose keys begin with `prefix`. The sample picks byte positions
/// that are evenly spread over these rows, so a larger row is more likely to be picked.
pub fn sample_revisions(index: &Index, prefix: &[u8], count: u64) -> Vec<i64> {
    let first = index.bytes_before(prefix);
    let bytes = prefix_summary(index, prefix).stored_bytes();
    if bytes == 0 {
        return Vec::new();
    }
    let positions = (0..count).map(|slice| first + position_in_slice(slice, count, bytes));
    index.revisions_at_bytes(positions)
}

/// Splits `bytes` into `count` equal slices, and returns a pseudo-random position in one of them. If the positions were
/// equally far apart and the keys of two clients alternated, a sample could hit only one client's keys.
fn position_in_slice(slice: u64, count: u64, bytes: u64) -> u64 {
    let hash = (slice * slice).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    let random_below_bytes = ((u128::from(hash) * u128::from(bytes)) >> 64) as u64;
    (slice * bytes + random_below_bytes) / count
}

/// Returns the children of `prefix` and their sizes. A child ends at the next slash after the prefix, or it is a key
/// without such a slash. If there would be only one child, returns the children of this child instead.
///
/// A prefix with more than [`children_max`] children is split into groups: a group consists of all keys that begin with
/// the same letters.
pub fn children(index: &Index, prefix: &[u8]) -> Children {
    let end = prefix_end(prefix);
    let all = KeyRange::new(prefix, &end);
    let Some(first) = index.first_key(all) else { return Children::default() };
    let Some(last) = index.last_key(all) else { return Children::default() };
    // Skip the levels that have only one child. Keys are sorted, so the common prefix of the first and the last key is
    // common to all keys. Its last slash ends the deepest level that can be skipped.
    let common_len = common_prefix_len(&first, &last, prefix.len());
    let last_slash = first[prefix.len()..common_len].iter().rposition(|byte| *byte == b'/');
    let parent = match last_slash {
        Some(slash) => &first[..prefix.len() + slash + 1],
        None => prefix,
    };

    let children = split(index, parent, children_max(), |key| {
        let name_end = key.len().min(parent.len() + NAME_BYTES_MAX);
        match key[parent.len()..name_end].iter().position(|byte| *byte == b'/') {
            Some(slash) => Part::Prefix(parent.len() + slash + 1),
            None if name_end < key.len() => Part::Prefix(name_end),
            None => Part::Key,
        }
    });
    let mut listed = children.unwrap_or_else(|| groups(index, parent));
    listed.sort_by(|a, b| b.bytes.cmp(&a.bytes).then_with(|| a.prefix.cmp(&b.prefix)));
    let others = listed.split_off(listed.len().min(LISTED_MAX));
    Children {
        listed,
        other_count: others.len() as u64,
        other_keys: others.iter().map(|child| child.keys).sum(),
        other_bytes: others.iter().map(|child| child.bytes).sum(),
    }
}

/// Splits the children of `parent` into groups, so that hardly any group has more than a tenth of the bytes.
fn groups(index: &Index, parent: &[u8]) -> Vec<PrefixSize> {
    let total = prefix_summary(index, parent).stored_bytes();
    let mut groups = vec![PrefixSize { prefix: parent.to_vec(), is_key: false, keys: 0, bytes: total }];
    let is_divisible = |group: &PrefixSize| {
        let name = &group.prefix[parent.len()..];
        !group.is_key && !name.ends_with(b"/") && name.len() < NAME_BYTES_MAX
    };
    while groups.len() < LISTED_MAX {
        let divisible = groups.iter().enumerate().filter(|(_, group)| is_divisible(group));
        let Some((position, largest)) = divisible.max_by_key(|(_, group)| group.bytes) else { break };
        if largest.bytes <= total / GROUP_PARTS {
            break;
        }
        let group = groups.swap_remove(position).prefix;
        let parts = split(index, &group, usize::MAX, |first| part_of_group(index, parent.len(), group.len(), first));
        groups.extend(parts.unwrap_or_default());
    }
    groups
}

/// Helps to split a group of keys by the next letter after the group's prefix. Returns the part whose first key is
/// `first`. The group's prefix has `group_len` bytes, and the parent prefix has `parent_len` bytes.
fn part_of_group(index: &Index, parent_len: usize, group_len: usize, first: &[u8]) -> Part {
    if first.len() == group_len {
        return Part::Key;
    }
    // All keys of this part have the next letter in common, and possibly more.
    let part = &first[..=group_len];
    let part_end = prefix_end(part);
    let last = index.last_key(KeyRange::new(part, &part_end)).unwrap_or_else(|| first.to_vec());
    let common_len = common_prefix_len(first, &last, parent_len);
    match first[parent_len..common_len].iter().position(|byte| *byte == b'/') {
        // All keys belong to one child, which ends at this slash.
        Some(slash) => Part::Prefix(parent_len + slash + 1),
        // The first and the last key are the same.
        None if last.len() == common_len => Part::Key,
        None => Part::Prefix(common_len),
    }
}

/// Returns the length of the common prefix of two keys, but at most `parent_len` + [`NAME_BYTES_MAX`].
fn common_prefix_len(a: &[u8], b: &[u8], parent_len: usize) -> usize {
    a.iter().zip(b).take(parent_len + NAME_BYTES_MAX).take_while(|(a, b)| a == b).count()
}

/// Splits the keys that begin with `parent` into parts. `part_of` returns the part that begins with the given key.
/// Returns `None` if there are more than `parts_max` parts.
fn split(index: &Index, parent: &[u8], parts_max: usize, part_of: impl Fn(&[u8]) -> Part) -> Option<Vec<PrefixSize>> {
    let end = prefix_end(parent);
    let mut parts = Vec::new();
    let mut next_start = parent.to_vec();
    while let Some(key) = index.first_key(KeyRange::new(&next_start, &end)) {
        if parts.len() == parts_max {
            return None;
        }
        let (prefix, is_key) = match part_of(&key) {
            Part::Key => (key, true),
            Part::Prefix(len) => (key[..len].to_vec(), false),
        };
        let part_end = if is_key { [&prefix[..], &[0]].concat() } else { prefix_end(&prefix) };
        let sum = index.summary(KeyRange::new(&prefix, &part_end));
        parts.push(PrefixSize { prefix, is_key, keys: sum.live_keys as u64, bytes: sum.stored_bytes() });
        next_start = part_end;
        if next_start == [0] {
            // The part had no upper bound.
            break;
        }
    }
    Some(parts)
}

/// Returns the longest prefix that has most of the bytes, and its size. The prefix ends with a slash. Returns `None` if
/// there is no such prefix.
pub fn largest_prefix(index: &Index) -> Option<(Vec<u8>, u64)> {
    let total = index.summary(KeyRange::ALL).stored_bytes();
    // At most one prefix of each length has more than half of the bytes, so the last one in the map is the longest.
    let (prefix, bytes) = large_prefixes(index, 2).into_iter().rfind(|(_, bytes)| *bytes > total / 2)?;
    if prefix.is_empty() { None } else { Some((prefix, bytes)) }
}

/// Returns all prefixes with at least `1 / parts` of the total size, and their sizes. With 2 parts, these are the
/// prefixes with at least half of the data. The result always contains the empty prefix. All others end with a slash.
/// Skips prefixes that are longer than [`NAME_BYTES_MAX`] or have more than [`LEVELS_MAX`] slashes.
pub(super) fn large_prefixes(index: &Index, parts: u64) -> BTreeMap<Vec<u8>, u64> {
    let total = index.summary(KeyRange::ALL).stored_bytes();
    let part_bytes = total.div_ceil(parts);
    let mut found = BTreeMap::from([(Vec::new(), total)]);
    // The samples are `part_bytes` apart, so each prefix of at least that size contains a sampled key.
    for part in 0..parts {
        let Some(key) = index.key_at_byte(part * part_bytes) else { continue };
        let name = &key[..key.len().min(NAME_BYTES_MAX)];
        let slashes = name.iter().enumerate().filter(|(_, byte)| **byte == b'/').take(LEVELS_MAX);
        for (slash, _) in slashes {
            let prefix = &name[..=slash];
            if found.contains_key(prefix) {
                continue;
            }
            let bytes = prefix_summary(index, prefix).stored_bytes();
            // This prefix is too small. Stop, because a longer prefix of the same key cannot have more bytes.
            if bytes < part_bytes {
                break;
            }
            found.insert(prefix.to_vec(), bytes);
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use rand::{RngExt, SeedableRng, rngs::StdRng};

    use super::*;
    use crate::mvcc::{Revision, view::Sizes};

    /// Creates an index in which each key has one row. The size of a key includes the overhead of this row.
    fn index_of(keys: &[(&str, u64)]) -> Index {
        let mut index = Index::default();
        for ((key, bytes), main) in keys.iter().zip(2..) {
            index.put(key.as_bytes(), Revision::new(main, 0), (bytes - Sizes::ROW_OVERHEAD) as u32);
        }
        index
    }

    /// Returns the name, number of keys and size of each listed child.
    fn listed(children: &Children) -> Vec<(String, u64, u64)> {
        let text = |child: &PrefixSize| {
            let mark = if child.is_key { " (key)" } else { "" };
            (format!("{}{mark}", String::from_utf8_lossy(&child.prefix)), child.keys, child.bytes)
        };
        children.listed.iter().map(text).collect()
    }

    #[test]
    fn children_end_at_the_next_slash() {
        let mut index = index_of(&[
            ("/r/a/1", 100),
            ("/r/a/2", 50),
            ("/r/a", 30),
            ("/r/b/c/d", 400),
            ("/r/b/c/e", 20),
            ("/r/x", 99),
        ]);
        let all = [("/r/b/", 2, 420), ("/r/a/", 2, 150), ("/r/x (key)", 1, 99), ("/r/a (key)", 1, 30)];
        let all = all.map(|(name, keys, bytes)| (name.to_owned(), keys, bytes));
        assert_eq!(listed(&children(&index, b"/r/")), all);
        assert_eq!(listed(&children(&index, b"")), all, "levels with a single child are skipped");
        assert_eq!(listed(&children(&index, b"/r/b/c/e")), [("/r/b/c/e (key)".to_owned(), 1, 20)]);
        assert_eq!(children(&index, b"/s"), Children::default());
        index.delete(b"/r/x", Revision::new(20, 0), 84);
        let deleted = &children(&index, b"/r/").listed[1];
        assert_eq!((deleted.keys, deleted.bytes), (0, 199), "old revisions of deleted keys occupy space, too");
    }

    #[test]
    fn small_children_are_summed_up() {
        let names: Vec<String> = (0..150).map(|i| format!("{i}/k")).collect();
        let keys: Vec<(&str, u64)> = names.iter().map(|name| &name[..]).zip(100..).collect();
        let children = children(&index_of(&keys), b"");
        assert_eq!((children.listed.len(), &children.listed[0].prefix[..]), (100, &b"149/"[..]));
        assert_eq!((children.other_count, children.other_keys, children.other_bytes), (50, 50, (100..150).sum()));
    }

    #[test]
    fn many_children_are_grouped_by_their_first_letters() {
        let mut names: Vec<(String, u64)> = (0..300).map(|i| (format!("/e/web-{i:03}"), 20)).collect();
        names.extend((0..300).map(|i| (format!("/e/db-{i}/x"), 20)));
        names.extend([("/e/db-1".to_owned(), 3_000), ("/e/queue".to_owned(), 40)]);
        let keys: Vec<(&str, u64)> = names.iter().map(|(name, bytes)| (&name[..], *bytes)).collect();
        let index = index_of(&keys);
        let children = children(&index, b"/e/");
        let expected = [("/e/db-1 (key)", 1, 3_000), ("/e/db-10", 11, 220), ("/e/db-11", 11, 220)];
        let expected = expected.map(|(name, keys, bytes)| (name.to_owned(), keys, bytes));
        assert_eq!(listed(&children)[..3], expected);
        assert!(listed(&children).contains(&("/e/queue (key)".to_owned(), 1, 40)));
        assert_eq!(children.listed.iter().map(|child| child.bytes).sum::<u64>(), 15_040);
    }

    #[test]
    fn children_contain_each_key_once() {
        let mut rng = StdRng::seed_from_u64(3);
        for round in 0..60 {
            let letters: &[u8] = [&b"/a"[..], b"/ab\xff", b"/\0abcdefgh"][round % 3];
            let (mut index, mut keys) = (Index::default(), BTreeMap::new());
            for main in 0..rng.random_range(1..1_500) {
                let key: Vec<u8> =
                    (0..rng.random_range(1..9)).map(|_| letters[rng.random_range(0..letters.len())]).collect();
                let bytes = rng.random_range(1..1_000);
                index.put(&key, Revision::new(main, 0), bytes);
                *keys.entry(key).or_insert(0) += u64::from(bytes) + Sizes::ROW_OVERHEAD;
            }
            for prefix in [&b""[..], b"/", b"a", b"a/", b"\xff", b"\xff\xff"] {
                let children = children(&index, prefix);
                let is_in = |child: &PrefixSize, key: &[u8]| {
                    if child.is_key { key == child.prefix } else { key.starts_with(&child.prefix) }
                };
                for child in &children.listed {
                    let found: Vec<u64> =
                        keys.iter().filter(|(key, _)| is_in(child, key)).map(|(_, bytes)| *bytes).collect();
                    assert_eq!((child.keys, child.bytes), (found.len() as u64, found.iter().sum()), "{child:?}");
                }
                let all: Vec<(&Vec<u8>, &u64)> = keys.iter().filter(|(key, _)| key.starts_with(prefix)).collect();
                for (key, _) in &all {
                    assert!(children.listed.iter().filter(|child| is_in(child, key)).count() <= 1, "{key:?}");
                }
                let listed_bytes: u64 = children.listed.iter().map(|child| child.bytes).sum();
                assert_eq!(listed_bytes + children.other_bytes, all.iter().map(|(_, bytes)| **bytes).sum::<u64>());
                let listed_keys: u64 = children.listed.iter().map(|child| child.keys).sum();
                assert_eq!(listed_keys + children.other_keys, all.len() as u64);
            }
        }
    }

    #[test]
    fn revisions_are_sampled_by_their_size() {
        let index = index_of(&[("\0", 500), ("/a/1", 700), ("/a/1", 100), ("/a/2", 200), ("/b", 900)]);
        assert_eq!(sample_revisions(&index, b"/a/", 10), [4, 3, 3, 3, 3, 3, 3, 3, 5, 5]);
        assert_eq!(sample_revisions(&index, b"", 24).iter().filter(|revision| **revision == 2).count(), 5);
        assert!(sample_revisions(&index, b"/c", 10).is_empty());

        let names: Vec<String> = (0..2_000).map(|i| format!("{i:04}")).collect();
        let index = index_of(&names.iter().map(|name| (&name[..], 128)).collect::<Vec<_>>());
        let even = sample_revisions(&index, b"", 200).iter().filter(|revision| *revision % 2 == 0).count();
        assert!((80..120).contains(&even), "{even} of 200");
    }

    #[test]
    fn very_long_names_are_shortened() {
        let (long, other) = ("x".repeat(5_000), "x".repeat(4_000));
        let children = children(&index_of(&[(&long, 100), (&other, 100), ("y", 20)]), b"");
        assert_eq!((children.listed.len(), children.listed[0].prefix.len()), (2, NAME_BYTES_MAX));
    }

    #[test]
    fn largest_prefix_is_the_longest_one_with_most_of_the_bytes() {
        let keys = [("/r/a/1", 100), ("/r/b/1/x", 300), ("/r/b/2/x", 290), ("/r/c", 100), ("/s", 100)];
        assert_eq!(largest_prefix(&index_of(&keys)), Some((b"/r/b/".to_vec(), 590)));
        assert_eq!(largest_prefix(&index_of(&keys[2..])), Some((b"/r/b/2/".to_vec(), 290)));
        assert_eq!(largest_prefix(&index_of(&[("a/b", 50), ("c", 60)])), None);
        assert_eq!(largest_prefix(&Index::default()), None);
    }
}
