//! The permissions of one user, merged from all roles. [`Auth`](super::Auth) keeps them until users or roles change.

use std::cmp::Ordering;

use actd_client::pb::authpb::{Permission, permission::Type};
use bytes::Bytes;

/// Returns whether a permission can be granted for this range.
pub(crate) fn is_valid_range(key: &[u8], range_end: &[u8]) -> bool {
    !key.is_empty() && (matches!(range_end, [] | [0]) || key < range_end)
}

/// The permissions of a user.
#[derive(Debug)]
pub(crate) struct Permissions {
    /// Whether the user has the role `root`, and so all permissions.
    pub is_root: bool,
    read: GrantedRanges,
    write: GrantedRanges,
}

impl Permissions {
    /// `granted` contains the permissions of all roles of the user.
    pub(crate) fn new<'a>(is_root: bool, granted: impl Iterator<Item = &'a Permission> + Clone) -> Self {
        let ranges = |access: Type| {
            let kinds = [access as i32, Type::Readwrite as i32];
            GrantedRanges::new(granted.clone().filter(|permission| kinds.contains(&permission.perm_type)))
        };
        Self { is_root, read: ranges(Type::Read), write: ranges(Type::Write) }
    }

    /// Returns the ranges that the user may read or write.
    pub(crate) fn ranges(&self, access: Type) -> &GrantedRanges {
        if access == Type::Read { &self.read } else { &self.write }
    }
}

/// The end of a range of keys. `Open` compares as larger than every `BeforeKey`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum RangeEnd {
    /// The range contains only keys that are lower than this key.
    BeforeKey(Bytes),
    /// The range has no end.
    Open,
}

impl RangeEnd {
    /// An empty `range_end` means a single key; `"\0"` means all keys from `key` on.
    fn new(key: &[u8], range_end: &Bytes) -> Self {
        match &range_end[..] {
            [] => Self::BeforeKey([key, &[0]].concat().into()),
            [0] => Self::Open,
            _ => Self::BeforeKey(range_end.clone()),
        }
    }

    fn cmp_key(&self, key: &[u8]) -> Ordering {
        match self {
            Self::BeforeKey(end) => end[..].cmp(key),
            Self::Open => Ordering::Greater,
        }
    }
}

/// A set of granted ranges. Every check takes O(log n), because a small request can need a hundred thousand checks.
#[derive(Debug)]
pub(crate) struct GrantedRanges(Vec<GrantedRange>);

/// Invariant: the ranges of a set are sorted by their start, and each range ends later than the one before it.
#[derive(Debug)]
struct GrantedRange {
    start: Bytes,
    end: RangeEnd,
    /// The end of the last range that continues this one without a gap. The next gap begins here.
    gap_start: RangeEnd,
}

impl GrantedRanges {
    fn new<'a>(granted: impl Iterator<Item = &'a Permission>) -> Self {
        // Like etcd, ignore invalid ranges. Old releases could store them.
        let mut ranges: Vec<(&Bytes, RangeEnd)> = granted
            .filter(|permission| is_valid_range(&permission.key, &permission.range_end))
            .map(|permission| (&permission.key, RangeEnd::new(&permission.key, &permission.range_end)))
            .collect();
        ranges.sort();
        let mut merged: Vec<GrantedRange> = Vec::new();
        for (start, end) in ranges {
            if merged.last().is_none_or(|last| last.end < end) {
                merged.push(GrantedRange { start: start.clone(), gap_start: end.clone(), end });
            }
        }
        for i in (1..merged.len()).rev() {
            if merged[i - 1].end.cmp_key(&merged[i].start).is_ge() {
                merged[i - 1].gap_start = merged[i].gap_start.clone();
            }
        }
        Self(merged)
    }

    /// Returns whether the ranges together contain all keys from `key` to `range_end`, which have the same meaning as
    /// in requests.
    pub(crate) fn contain(&self, key: &[u8], range_end: &[u8]) -> bool {
        match range_end {
            [] => self.next_gap(key).is_some(),
            [0] => self.next_gap(key) == Some(&RangeEnd::Open),
            end if key < end => self.next_gap(key).is_some_and(|gap| gap.cmp_key(end).is_ge()),
            // This range is empty. Like etcd, allow it only if both keys are inside of the same granted range.
            end => self.last_before(|start| start < end).is_some_and(|range| range.end.cmp_key(key).is_gt()),
        }
    }

    /// Returns whether the ranges contain all keys of a sorted set. `next_key` returns the first key of the set that is
    /// not lower than its argument. It is called only once for each gap between the ranges, so the set can have many
    /// keys.
    pub(crate) fn contain_all<'k>(&self, next_key: impl Fn(&[u8]) -> Option<&'k [u8]>) -> bool {
        let mut checked_end: &[u8] = &[];
        while let Some(key) = next_key(checked_end) {
            match self.next_gap(key) {
                Some(RangeEnd::BeforeKey(end)) => checked_end = end,
                Some(RangeEnd::Open) => return true,
                None => return false,
            }
        }
        true
    }

    /// Returns where the next gap after `key` begins, or `None` if no range contains `key`.
    fn next_gap(&self, key: &[u8]) -> Option<&RangeEnd> {
        let range = self.last_before(|start| start <= key)?;
        range.end.cmp_key(key).is_gt().then_some(&range.gap_start)
    }

    /// Returns the last range whose start satisfies `is_before`. As in a binary search, `is_before` must be true up to
    /// some range, and false after it.
    fn last_before(&self, is_before: impl Fn(&[u8]) -> bool) -> Option<&GrantedRange> {
        let count = self.0.partition_point(|range| is_before(&range.start));
        self.0[..count].last()
    }
}

#[cfg(test)]
mod tests {
    use rand::{RngExt, SeedableRng, rngs::StdRng};

    use super::*;

    /// The same check as in etcd, which visits all granted ranges in ascending order.
    fn contain_as_in_etcd(granted: &[Permission], key: &[u8], range_end: &Bytes) -> bool {
        let mut granted: Vec<_> = granted.iter().map(|p| (&p.key[..], RangeEnd::new(&p.key, &p.range_end))).collect();
        granted.sort();
        let requested_end = RangeEnd::new(key, range_end);
        let mut covered_end: Option<RangeEnd> = None;
        for (start, end) in granted {
            if requested_end.cmp_key(start).is_le() || end.cmp_key(key).is_le() && start < key {
                continue;
            }
            let has_gap = covered_end.as_ref().map_or(start > key, |covered| covered.cmp_key(start).is_lt());
            if has_gap {
                return false;
            }
            covered_end = covered_end.max(Some(end));
        }
        covered_end.is_some_and(|end| end >= requested_end)
    }

    #[test]
    fn merged_ranges_allow_the_same_requests() {
        let mut rng = StdRng::seed_from_u64(1);
        let names: Vec<Bytes> = (1..12u8).flat_map(|n| [vec![n], vec![n, 0], vec![n, 7]]).map(Bytes::from).collect();
        let mut allowed = 0;
        for _ in 0..3_000 {
            let any_range = |rng: &mut StdRng| {
                let range_end = match rng.random_range(0..10) {
                    0 => Bytes::from_static(&[0]),
                    1..4 => Bytes::new(),
                    _ => names[rng.random_range(0..names.len())].clone(),
                };
                (names[rng.random_range(0..names.len())].clone(), range_end)
            };
            let granted: Vec<Permission> = (0..rng.random_range(0..8))
                .map(|_| any_range(&mut rng))
                .filter(|(key, range_end)| is_valid_range(key, range_end))
                .map(|(key, range_end)| Permission { perm_type: 0, key, range_end })
                .collect();
            let ranges = GrantedRanges::new(granted.iter());
            for _ in 0..40 {
                let (key, range_end) = any_range(&mut rng);
                let expected = contain_as_in_etcd(&granted, &key, &range_end);
                assert_eq!(ranges.contain(&key, &range_end), expected, "{key:?} to {range_end:?} in {granted:?}");
                allowed += u32::from(expected);
            }
            let keys: Vec<&Bytes> = names.iter().filter(|_| rng.random_bool(0.1)).collect();
            let next_key = |from: &[u8]| keys.iter().find(|key| key[..] >= *from).map(|key| &key[..]);
            let expected = keys.iter().all(|key| contain_as_in_etcd(&granted, key, &Bytes::new()));
            assert_eq!(ranges.contain_all(next_key), expected, "{keys:?} in {granted:?}");
        }
        assert!((20_000..100_000).contains(&allowed), "{allowed} of 120,000 requests were allowed");
    }

    #[test]
    fn invalid_ranges_of_old_releases_grant_nothing() {
        let permission = |key: &'static str, range_end: &'static str| Permission {
            perm_type: Type::Readwrite as i32,
            key: key.into(),
            range_end: range_end.into(),
        };
        let stored = [permission("", "\0"), permission("", "z"), permission("b", "a"), permission("b", "")];
        let ranges = GrantedRanges::new(stored.iter());
        assert!(ranges.contain(b"b", b"") && !ranges.contain(b"a", b"") && !ranges.contain(b"b", b"\0"));
    }
}
