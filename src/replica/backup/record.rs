//! The content of the objects in a backup: a list of records.
//!
//! A record is one byte for its type, followed by its fields. Numbers are varints, and byte strings begin with their
//! length. The rows of one batch of the applier are followed by a [`Record::Commit`].

use actd_store::storage::Bucket;
use bytes::{Buf, Bytes};
use prost::encoding::{decode_varint, encode_varint};

use super::Position;

/// The state of the store before its first change in a second.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Mark {
    /// Seconds since 1970.
    pub second: u64,
    pub position: Position,
}

/// The number of a bucket in a record is its position here. New buckets must be added at the end.
const BUCKETS: [Bucket; Bucket::ALL.len()] = [
    Bucket::Key,
    Bucket::Lease,
    Bucket::Meta,
    Bucket::Auth,
    Bucket::AuthRoles,
    Bucket::AuthUsers,
    Bucket::Alarm,
    Bucket::Cluster,
    Bucket::Members,
    Bucket::MembersRemoved,
    Bucket::V2,
];

/// `B` is the type of byte strings: slices for writing, and [`Bytes`] for reading.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Record<B = Bytes> {
    Put(Bucket, B, B),
    Delete(Bucket, B),
    /// Deletes the rows of all buckets except `Bucket::Key`. All their current rows follow.
    Reset,
    /// The records since the last commit lead to this state.
    Commit(Position),
    /// Tells the state at the seconds of an object. Marks come before all rows.
    Mark(Mark),
    /// Hash of the first row of the object's newest revision. A member compares it with its own row before it continues
    /// a backup. This is the first record of an object, unless the row was already compacted.
    RowHash(u64),
    /// The next commit continues the state that has this log index and running hash (`apply::epochs`).
    Continues {
        index: u64,
        hash: u64,
    },
}

impl Record<&[u8]> {
    pub fn encode(&self, out: &mut Vec<u8>) {
        let number = |bucket: &Bucket| BUCKETS.iter().position(|known| known == bucket).expect("all are listed") as u64;
        let mut write = |kind: u8, numbers: &[u64], strings: &[&[u8]]| {
            out.push(kind);
            numbers.iter().for_each(|number| encode_varint(*number, out));
            for string in strings {
                encode_varint(string.len() as u64, out);
                out.extend_from_slice(string);
            }
        };
        match self {
            Self::Put(bucket, key, value) => write(1, &[number(bucket)], &[key, value]),
            Self::Delete(bucket, key) => write(2, &[number(bucket)], &[key]),
            Self::Reset => write(3, &[], &[]),
            Self::Commit(position) => write(4, &[position.index, position.revision as u64], &[]),
            Self::Mark(Mark { second, position }) => {
                write(5, &[*second, position.index, position.revision as u64], &[])
            }
            Self::RowHash(hash) => write(6, &[*hash], &[]),
            Self::Continues { index, hash } => write(8, &[*index, *hash], &[]),
        }
    }
}

impl Record {
    /// Removes the first record from `input`. Returns `None` if it is invalid.
    pub fn decode(input: &mut Bytes) -> Option<Self> {
        let number = |input: &mut Bytes| decode_varint(input).ok();
        let bucket = |input: &mut Bytes| BUCKETS.get(usize::try_from(number(input)?).ok()?).copied();
        let position = |input: &mut Bytes| {
            Some(Position { index: number(input)?, revision: number(input)?.try_into().ok()?, epoch: 0 })
        };
        let string = |input: &mut Bytes| {
            let len = usize::try_from(number(input)?).ok().filter(|len| *len <= input.len())?;
            Some(input.split_to(len))
        };
        Some(match input.try_get_u8().ok()? {
            1 => Self::Put(bucket(input)?, string(input)?, string(input)?),
            2 => Self::Delete(bucket(input)?, string(input)?),
            3 => Self::Reset,
            4 => Self::Commit(position(input)?),
            5 => Self::Mark(Mark { second: number(input)?, position: position(input)? }),
            6 => Self::RowHash(number(input)?),
            8 => Self::Continues { index: number(input)?, hash: number(input)? },
            _ => return None,
        })
    }
}

/// Records are compressed in blocks of about this size. A record is never divided between two blocks.
pub const BLOCK_BYTES: usize = 1 << 20;

/// Compresses encoded records into a block, and clears `records`.
pub fn compress(records: &mut Vec<u8>) -> Vec<u8> {
    let mut block = lz4_flex::block::compress_prepend_size(records);
    block.shrink_to_fit();
    records.clear();
    records.shrink_to(2 * BLOCK_BYTES);
    block
}

/// Returns the encoded records of a block, or `None` if the block is invalid.
pub fn decompress(block: &[u8]) -> Option<Bytes> {
    /// LZ4's highest compression ratio. The check keeps a wrong length from allocating gigabytes.
    const RATIO_MAX: usize = 256;
    let (len, compressed) = lz4_flex::block::uncompressed_size(block).ok()?;
    if len / RATIO_MAX > compressed.len() {
        return None;
    }
    let mut records = vec![0; len];
    (lz4_flex::block::decompress_into(compressed, &mut records).ok()? == len).then(|| records.into())
}
