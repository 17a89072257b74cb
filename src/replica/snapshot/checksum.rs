//! A CRC-32C of all rows in a database that one member sends to another. It detects transmission errors before the
//! database is installed. This is necessary because the file format has no checksum for rows, and the protocol between
//! members has none either.
//!
//! The checksum is sent in the field `context` of the snapshot message. etcd ignores this field and does not set it, so
//! a database from etcd is accepted without a checksum.

const CONTEXT_PREFIX: &str = "rows-crc32c=";

/// The checksum covers the names and rows of all buckets, in the order of the file.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Checksum(u32);

impl Checksum {
    /// Adds the name of a bucket to the checksum.
    pub(crate) fn add_bucket(&mut self, name: &[u8]) {
        self.add_bytes(name);
    }

    /// Adds a row of the current bucket to the checksum.
    pub fn add_row(&mut self, key: &[u8], value: &[u8]) {
        self.add_bytes(key);
        self.add_bytes(value);
    }

    /// Adds the length of `bytes` and the bytes themselves. Because of the length, the checksum changes if the same
    /// bytes are divided differently into keys and values.
    fn add_bytes(&mut self, bytes: &[u8]) {
        let length = (bytes.len() as u64).to_le_bytes();
        self.0 = crc32c::crc32c_append(crc32c::crc32c_append(self.0, &length), bytes);
    }

    /// Formats the checksum for the field `context` of a snapshot message.
    pub(crate) fn to_context(self) -> String {
        format!("{CONTEXT_PREFIX}{:08x}", self.0)
    }

    /// Parses the field `context` of a snapshot message. Returns `None` if the field contains no checksum.
    pub(crate) fn from_context(context: &[u8]) -> Option<Self> {
        let digits = std::str::from_utf8(context).ok()?.strip_prefix(CONTEXT_PREFIX)?;
        u32::from_str_radix(digits, 16).ok().map(Self)
    }
}
