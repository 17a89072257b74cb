//! Reads the intact entries of a damaged log, for `actdctl export --skip-damaged`. Changes no file.
//!
//! The checksum of a record continues that of the previous record. So the record after a damaged one can be verified if
//! either the checksum or the data of the damaged one is intact. Otherwise it is dropped, too, and its checksum
//! verifies the next one.
//!
//! A value can contain bytes that look like records. So the reader skips a damaged record by its length field, and
//! searches for the next record only if that field leads to none.

use actd_client::pb::{etcdserverpb::Metadata, raftpb::Entry};
use actd_kit::disk::File;
use crc32c::crc32c_append;
use prost::Message;

use super::{
    Error, Options, Result,
    record::{FrameSize, LENGTH_BYTES, Record, kind},
    recovery::{decode_entry, decode_state, open_segments},
};

/// The size of an empty entry in a segment: the length field, and a record of at least 10 bytes with its padding.
const ENTRY_BYTES_MIN: u64 = 24;

#[derive(Debug, Default)]
pub struct SalvagedLog {
    /// `None` if no metadata record is intact.
    pub member_id: Option<u64>,
    /// In ascending order, with gaps. If a lost entry has replaced an uncommitted one, the replaced one may be here.
    pub entries: Vec<Entry>,
    /// The highest commit index of the intact hard states.
    pub commit: u64,
    /// An upper bound for the number of lost entries after the last intact one.
    pub later_entries_max: u64,
}

impl SalvagedLog {
    /// Reads all segments, and keeps the entries above `stored_index`.
    pub fn read(options: &Options, stored_index: u64) -> Result<Self> {
        let mut log = Self::default();
        let mut verifier = Verifier::default();
        let mut bytes_after_last_entry = 0;
        for segment in &open_segments(options.disk.as_ref(), &options.dir)? {
            let path = options.dir.join(segment.name.to_string());
            let bytes = read_all(segment.file.as_ref()).map_err(Error::io("read", &path))?;
            bytes_after_last_entry += bytes.len();
            let mut rest = &bytes[..];
            while let Some(record) = verifier.next_intact_record(&mut rest) {
                // The checksum does not cover the kind. With a wrong kind, the record does not decode.
                match u8::try_from(record.kind) {
                    Ok(kind::ENTRY) => {
                        let Ok(entry) = decode_entry(&record) else { continue };
                        log.entries.truncate(log.entries.partition_point(|older| older.index() < entry.index()));
                        log.entries.extend((entry.index() > stored_index).then_some(entry));
                        bytes_after_last_entry = rest.len();
                    }
                    Ok(kind::STATE) => log.commit = log.commit.max(decode_state(&record).unwrap_or_default().commit()),
                    Ok(kind::METADATA) if log.member_id.is_none() => {
                        log.member_id = Metadata::decode(record.data).ok().and_then(|metadata| metadata.node_id);
                    }
                    _ => {}
                }
            }
        }
        // Zeros at the end may be lost entries, too, and the last segment may have been truncated.
        log.later_entries_max = (bytes_after_last_entry as u64).max(options.segment_bytes) / ENTRY_BYTES_MIN;
        Ok(log)
    }
}

/// The rolling CRC after the previous record. The two values differ if that record is damaged.
#[derive(Default)]
struct Verifier {
    stored_crc: u32,
    computed_crc: u32,
}

impl Verifier {
    /// Returns the first record of `rest` whose checksum matches, and advances `rest` to the end of that record.
    fn next_intact_record<'a>(&mut self, rest: &mut &'a [u8]) -> Option<Record<'a>> {
        loop {
            // An intact record shows its own length, so its length field may be damaged.
            if let Some((record, length)) = Record::parse_prefix(rest.get(LENGTH_BYTES..)?)
                && self.verify(&record)
            {
                *rest = skip_frame(rest, FrameSize::of(length as u64)).unwrap_or_default();
                return Some(record);
            }
            *rest = skip_damage(rest)?;
        }
    }

    fn verify(&mut self, record: &Record) -> bool {
        let computed_crc = crc32c_append(self.stored_crc, record.data);
        let is_intact = computed_crc == record.crc || crc32c_append(self.computed_crc, record.data) == record.crc;
        *self = Self { stored_crc: record.crc, computed_crc: if is_intact { record.crc } else { computed_crc } };
        is_intact
    }
}

/// Skips the damaged frame at the start of `bytes`. Returns `None` if no frame follows.
fn skip_damage(bytes: &[u8]) -> Option<&[u8]> {
    let after_frame = skip_frame(bytes, declared_size(bytes)?);
    let is_next = |rest: &&[u8]| starts_with_frame(bytes) || starts_with_frame(rest);
    after_frame.filter(is_next).or_else(|| {
        let offsets = (LENGTH_BYTES..bytes.len()).step_by(LENGTH_BYTES);
        offsets.map(|offset| &bytes[offset..]).find(|rest| starts_with_frame(rest))
    })
}

/// Returns whether `bytes` starts with a length field and a record of that length.
fn starts_with_frame(bytes: &[u8]) -> bool {
    let record = bytes.get(LENGTH_BYTES..).and_then(Record::parse_prefix);
    record.is_some_and(|(_, length)| declared_size(bytes) == Some(FrameSize::of(length as u64)))
}

fn declared_size(bytes: &[u8]) -> Option<FrameSize> {
    Some(FrameSize::parse(u64::from_le_bytes(*bytes.first_chunk()?)))
}

fn skip_frame(bytes: &[u8], size: FrameSize) -> Option<&[u8]> {
    bytes.get(usize::try_from(LENGTH_BYTES as u64 + size.body_bytes()).ok()?..)
}

fn read_all(file: &dyn File) -> std::io::Result<Vec<u8>> {
    let mut bytes = vec![0; file.size()? as usize];
    let count = file.read_at(0, &mut bytes)?;
    bytes.truncate(count);
    Ok(bytes)
}
