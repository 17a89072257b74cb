//! Names of segments, and a reader for the records of a segment. The reader distinguishes incomplete (torn) writes from
//! other damage.

use std::{fmt, io, path::Path};

use actd_kit::disk::File;

use super::record::{FrameSize, LENGTH_BYTES, Record};

/// Size of a disk sector. A sector is written completely or not at all.
const SECTOR_BYTES: u64 = 512;

/// Each read from the file fetches at least this many bytes, because most records are much smaller.
const READ_BYTES_MIN: usize = 1 << 20;

/// File name of a segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct SegmentName {
    pub sequence: u64,
    /// The highest entry index in all earlier segments, plus one. The segment may also contain entries with lower
    /// indexes, which replace earlier ones.
    pub index: u64,
}

impl SegmentName {
    pub(crate) fn parse(text: &str) -> Option<SegmentName> {
        let (sequence, index) = text.strip_suffix(".wal")?.split_once('-')?;
        let hex = |digits: &str| {
            let is_lower_hex_digit = |byte: u8| byte.is_ascii_digit() || (b'a'..=b'f').contains(&byte);
            if digits.len() != 16 || !digits.bytes().all(is_lower_hex_digit) {
                return None;
            }
            u64::from_str_radix(digits, 16).ok()
        };
        Some(SegmentName { sequence: hex(sequence)?, index: hex(index)? })
    }
}

impl fmt::Display for SegmentName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}-{:016x}.wal", self.sequence, self.index)
    }
}

/// An open and locked segment.
pub(super) struct Segment {
    pub name: SegmentName,
    pub file: Box<dyn File>,
}

pub(super) fn lock(file: &mut dyn File, path: &Path) -> super::Result<()> {
    match file.try_lock() {
        Ok(true) => Ok(()),
        Ok(false) => Err(super::Error::Locked { path: path.to_owned() }),
        Err(source) => Err(super::Error::Io { action: "lock", path: path.to_owned(), source }),
    }
}

/// Result of reading the next record of a segment.
#[derive(Debug)]
pub(super) enum ReadOutcome<'a> {
    Record(Record<'a>),
    /// The segment has no more records: the file ends here, or the next length field is zero.
    End,
    /// The record is incomplete, because a crash or a full disk interrupted its write.
    Torn(&'static str),
    /// The record is damaged in a way that an interrupted write cannot cause.
    Damaged(&'static str),
}

/// Reads the records of one segment, in order.
pub(super) struct Reader<'a> {
    file: &'a dyn File,
    size: u64,
    /// Offset in the file at which the next record starts.
    offset: u64,
    /// A part of the file, starting at the offset `buffer_start`.
    buffer: Vec<u8>,
    buffer_start: u64,
}

impl<'a> Reader<'a> {
    pub(crate) fn new(file: &'a dyn File) -> io::Result<Reader<'a>> {
        Ok(Reader { file, size: file.size()?, offset: 0, buffer: Vec::new(), buffer_start: 0 })
    }

    /// Offset in the file at which the next record starts.
    pub(crate) fn offset(&self) -> u64 {
        self.offset
    }

    /// Reads the next record and updates `crc`, the rolling CRC of all records so far. If the record is not valid, the
    /// reader stays at its offset.
    pub(crate) fn next(&mut self, crc: &mut u32) -> io::Result<ReadOutcome<'_>> {
        let start = self.offset;
        let remaining = self.size - start;
        if remaining == 0 {
            return Ok(ReadOutcome::End);
        }
        if remaining < LENGTH_BYTES as u64 {
            return Ok(ReadOutcome::Torn("the file ends inside a length field"));
        }
        let length_field =
            u64::from_le_bytes(self.read(start, LENGTH_BYTES)?.try_into().expect("read returns eight bytes"));
        if length_field == 0 {
            if self.is_length_damaged(start, length_field, *crc)? {
                return Ok(ReadOutcome::Damaged(
                    "the length field of a record is zero, but there are valid records after it",
                ));
            }
            return Ok(ReadOutcome::End);
        }
        let frame = FrameSize::parse(length_field);
        let body_start = start + LENGTH_BYTES as u64;
        let next_crc = if frame.body_bytes() > remaining - LENGTH_BYTES as u64 {
            Err("the file ends inside a record")
        } else {
            let body = self.read(body_start, frame.body_bytes() as usize)?;
            let record = Record::parse(&body[..frame.record_bytes as usize]);
            match record.and_then(|record| record.next_crc_if_valid(*crc)) {
                // The record is valid, but its length field has the wrong padding. So the next record would be read
                // from the wrong offset.
                Some(_) if frame != FrameSize::of(frame.record_bytes) => {
                    return Ok(ReadOutcome::Damaged("the padding in a record's length field is wrong"));
                }
                Some(next) => Ok(next),
                None if has_zero_sector(body_start, body) => Err("a part of the record was never written"),
                None if record.is_none() => return Ok(ReadOutcome::Damaged("the record does not parse")),
                None => return Ok(ReadOutcome::Damaged("the record's checksum does not match")),
            }
        };
        match next_crc {
            Ok(next) => *crc = next,
            Err(_) if self.is_length_damaged(start, length_field, *crc)? => {
                return Ok(ReadOutcome::Damaged(
                    "the length field of a record is wrong, but there are valid records after it",
                ));
            }
            Err(torn) => return Ok(ReadOutcome::Torn(torn)),
        }
        self.offset = body_start + frame.body_bytes();
        let body = self.read(body_start, frame.body_bytes() as usize)?;
        Ok(ReadOutcome::Record(Record::parse(&body[..frame.record_bytes as usize]).expect("it was parsed above")))
    }

    /// Returns whether the length field at `start` is damaged. This function is called if the field looks like the end
    /// of the log or like a torn write. The field is damaged if two records with valid CRCs follow it.
    ///
    /// There is one exception: a zero length field at the end of a sector never counts as damaged. Its record begins in
    /// the next sector, so an interrupted write can store the record without the length field.
    fn is_length_damaged(&mut self, start: u64, length_field: u64, crc: u32) -> io::Result<bool> {
        let body_start = start + LENGTH_BYTES as u64;
        if length_field == 0 && body_start.is_multiple_of(SECTOR_BYTES) {
            return Ok(false);
        }
        let Some((first_bytes, crc)) = self.parse_record_at(body_start, crc)? else { return Ok(false) };
        let next = body_start + FrameSize::of(first_bytes).body_bytes();
        if self.size.saturating_sub(next) < LENGTH_BYTES as u64 {
            return Ok(false);
        }
        Ok(self.parse_record_at(next + LENGTH_BYTES as u64, crc)?.is_some())
    }

    /// Parses a record without its length field. `start` is the offset after that field. Returns the record's length
    /// and the rolling CRC after it, or `None` if the record is not valid.
    fn parse_record_at(&mut self, start: u64, crc: u32) -> io::Result<Option<(u64, u32)>> {
        let remaining = usize::try_from(self.size.saturating_sub(start)).unwrap_or(usize::MAX);
        // No record begins with a zero byte. This check avoids reading the unused end of a segment, which contains only
        // zeros.
        if remaining == 0 || self.read(start, 1)? == [0] {
            return Ok(None);
        }
        // The first attempt reads only a part of the file, because most records are small. The second attempt reads the
        // whole rest.
        for bytes in [remaining.min(READ_BYTES_MIN), remaining] {
            if let Some((record, length)) = Record::parse_prefix(self.read(start, bytes)?) {
                return Ok(record.next_crc_if_valid(crc).map(|crc| (length as u64, crc)));
            }
        }
        Ok(None)
    }

    /// Returns `count` bytes from offset `start`. The file must be long enough.
    fn read(&mut self, start: u64, count: usize) -> io::Result<&[u8]> {
        let buffered =
            start >= self.buffer_start && start + count as u64 <= self.buffer_start + self.buffer.len() as u64;
        if !buffered {
            let wanted = (self.size - start).min(count.max(READ_BYTES_MIN) as u64) as usize;
            self.buffer.resize(wanted, 0);
            self.buffer_start = start;
            if self.file.read_at(start, &mut self.buffer)? < wanted {
                self.buffer.clear();
                return Err(io::Error::new(
                    io::ErrorKind::UnexpectedEof,
                    "the file was truncated while it was being read",
                ));
            }
        }
        let buffer_offset = (start - self.buffer_start) as usize;
        Ok(&self.buffer[buffer_offset..buffer_offset + count])
    }
}

/// Whether the file contains anything but zeros from `offset` on.
pub(super) fn has_data_after(file: &dyn File, mut offset: u64) -> io::Result<bool> {
    let mut buffer = vec![0; READ_BYTES_MIN];
    loop {
        let count = file.read_at(offset, &mut buffer)?;
        if buffer[..count].iter().any(|byte| *byte != 0) {
            return Ok(true);
        }
        if count < buffer.len() {
            return Ok(false);
        }
        offset += count as u64;
    }
}

/// Whether a sector of `body` contains only zeros, which means that this sector was never written. `body` starts at
/// offset `start` of the file, so its first and last sectors may be incomplete.
fn has_zero_sector(start: u64, body: &[u8]) -> bool {
    let first_bytes = ((SECTOR_BYTES - start % SECTOR_BYTES) as usize).min(body.len());
    let (first, rest) = body.split_at(first_bytes);
    let is_zero = |sector: &[u8]| sector.iter().all(|byte| *byte == 0);
    (!first.is_empty() && is_zero(first)) || rest.chunks(SECTOR_BYTES as usize).any(is_zero)
}
