//! Revisions, row keys and key ranges.

/// The revision of one change of a key. All changes of one write have the same `main` revision. Within the write, `sub`
/// numbers them from 0.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Revision {
    pub main: i64,
    pub sub: i64,
}

/// Length of a row key. The row key of a tombstone is one byte longer.
pub(crate) const ROW_KEY_LEN: usize = 17;
/// Last byte of the row key of a tombstone.
pub(crate) const TOMBSTONE_MARK: u8 = b't';

impl Revision {
    pub fn new(main: i64, sub: i64) -> Self {
        Self { main, sub }
    }

    /// Returns the key under which the row is stored: main (8 bytes, big-endian), `_`, sub (8 bytes, big-endian), and
    /// `t` for a tombstone.
    pub fn to_row_key(self, tombstone: bool) -> Vec<u8> {
        let mut key = Vec::with_capacity(ROW_KEY_LEN + 1);
        key.extend_from_slice(&self.main.to_be_bytes());
        key.push(b'_');
        key.extend_from_slice(&self.sub.to_be_bytes());
        if tombstone {
            key.push(TOMBSTONE_MARK);
        }
        key
    }

    /// Returns the revision of a row, and whether the row is a tombstone. Returns `None` if `key` is not a row key.
    pub fn from_row_key(key: &[u8]) -> Option<(Self, bool)> {
        let tombstone = match key.len() {
            ROW_KEY_LEN => false,
            n if n == ROW_KEY_LEN + 1 && key[ROW_KEY_LEN] == TOMBSTONE_MARK => true,
            _ => return None,
        };
        if key[8] != b'_' {
            return None;
        }
        let main = i64::from_be_bytes(key[..8].try_into().ok()?);
        let sub = i64::from_be_bytes(key[9..ROW_KEY_LEN].try_into().ok()?);
        Some((Self { main, sub }, tombstone))
    }
}

/// A range of keys as in API requests. If `end` is empty, the range contains only `key`. If `end` is `"\0"`, the range
/// contains all keys from `key` on. Otherwise it contains the keys from `key` up to, but not including, `end`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeyRange<'a> {
    pub key: &'a [u8],
    pub end: &'a [u8],
}

impl<'a> KeyRange<'a> {
    pub fn new(key: &'a [u8], end: &'a [u8]) -> Self {
        Self { key, end }
    }

    /// The range of all keys. It begins at `"\0"`, the smallest possible key, and has no upper bound.
    pub const ALL: KeyRange<'static> = KeyRange { key: &[0], end: &[0] };

    /// Returns whether the range consists of the one key `key`.
    pub fn is_single(&self) -> bool {
        self.end.is_empty()
    }

    /// Returns whether the range contains all keys from `key` on, without an upper bound.
    pub fn is_open_ended(&self) -> bool {
        self.end == [0]
    }

    /// Returns true if the range cannot contain any key, because its end is not after its start.
    pub fn is_empty(&self) -> bool {
        !self.is_single() && !self.is_open_ended() && self.end <= self.key
    }

    pub fn contains(&self, key: &[u8]) -> bool {
        if self.is_single() {
            return key == self.key;
        }
        key >= self.key && (self.is_open_ended() || key < self.end)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn row_keys_can_be_decoded_and_are_sorted_by_revision() {
        let rev = Revision::new(5, 2);
        assert_eq!(Revision::from_row_key(&rev.to_row_key(false)), Some((rev, false)));
        assert_eq!(Revision::from_row_key(&rev.to_row_key(true)), Some((rev, true)));
        assert!(rev.to_row_key(true) > rev.to_row_key(false));
        assert!(Revision::new(5, 3).to_row_key(false) > rev.to_row_key(true));
        assert_eq!(Revision::from_row_key(b"short"), None);
    }

    #[test]
    fn range_end_determines_which_keys_a_range_contains() {
        assert!(KeyRange::new(b"a", b"").contains(b"a"));
        assert!(!KeyRange::new(b"a", b"").contains(b"aa"));
        assert!(KeyRange::new(b"b", &[0]).contains(b"z"));
        assert!(!KeyRange::new(b"b", b"d").contains(b"d"));
        assert!(KeyRange::new(b"d", b"b").is_empty());
        assert!(KeyRange::ALL.contains(&[0]));
    }
}
