//! Encodes and parses the records of the log.
//!
//! Each record is stored as a frame: a little-endian length field of eight bytes, the encoded `walpb.Record`, and zero
//! padding to a multiple of eight bytes. Each record contains a rolling CRC-32C: the checksum of its own data and the
//! data of all earlier records in all segments.

use actd_client::pb::{raftpb, walpb};
use prost::{
    Message,
    encoding::{self, DecodeContext, WireType},
};

/// The type numbers of records in etcd's log format.
pub(super) mod kind {
    pub(crate) const METADATA: u8 = 1;
    pub(crate) const ENTRY: u8 = 2;
    pub(crate) const STATE: u8 = 3;
    pub(crate) const CRC: u8 = 4;
    pub(crate) const SNAPSHOT: u8 = 5;
}

/// Size of the length field before each record. In a segment, every length field starts at a multiple of this size.
pub(super) const LENGTH_BYTES: usize = 8;

/// Encodes records of the log into a reusable buffer.
#[derive(Default)]
pub(super) struct Encoder {
    pub buffer: Vec<u8>,
    /// The rolling CRC: the checksum of the data of all records so far, including those in earlier segments.
    pub crc: u32,
}

impl Encoder {
    pub(crate) fn with_crc(crc: u32) -> Encoder {
        Encoder { buffer: Vec::new(), crc }
    }

    /// Adds the first record of a segment. It contains only the rolling CRC.
    pub(crate) fn put_crc(&mut self) {
        self.put_frame(kind::CRC, None);
    }

    /// Adds a metadata record. `bytes` is an encoded `etcdserverpb.Metadata`.
    pub(crate) fn put_metadata(&mut self, bytes: &[u8]) {
        self.put_record(kind::METADATA, &[], bytes);
    }

    pub(crate) fn put_entry(&mut self, entry: &raftpb::Entry) {
        // The fields are encoded by hand, so that the entry's data is copied only once, into the write buffer.
        let mut head = FieldBuffer::default();
        if entry.r#type() != raftpb::EntryType::EntryNormal {
            head.push_field(0x08, entry.r#type() as u64);
        }
        head.push_field(0x10, entry.term());
        head.push_field(0x18, entry.index());
        let data = entry.data();
        if !data.is_empty() {
            head.push_field(0x22, data.len() as u64);
        }
        self.put_record(kind::ENTRY, head.bytes(), data);
    }

    pub(crate) fn put_state(&mut self, state: &raftpb::HardState) {
        let mut data = FieldBuffer::default();
        data.push_field(0x08, state.term());
        data.push_field(0x10, state.vote());
        data.push_field(0x18, state.commit());
        self.put_record(kind::STATE, data.bytes(), &[]);
    }

    pub(crate) fn put_snapshot(&mut self, snapshot: &walpb::Snapshot) {
        // Write fields with the value 0, too, as etcd does.
        let conf_state = snapshot.conf_state.clone().map(|mut state| {
            state.auto_leave = Some(state.auto_leave());
            state
        });
        let snapshot = walpb::Snapshot { index: Some(snapshot.index()), term: Some(snapshot.term()), conf_state };
        self.put_record(kind::SNAPSHOT, &snapshot.encode_to_vec(), &[]);
    }

    /// Adds a record whose data is `head` followed by `body`.
    fn put_record(&mut self, kind: u8, head: &[u8], body: &[u8]) {
        self.crc = crc32c::crc32c_append(crc32c::crc32c_append(self.crc, head), body);
        self.put_frame(kind, Some((head, body)));
    }

    /// Writes a record to the buffer, with its length field and padding.
    fn put_frame(&mut self, kind: u8, data: Option<(&[u8], &[u8])>) {
        let mut record = FieldBuffer::default();
        record.push_field(0x08, u64::from(kind));
        record.push_field(0x10, u64::from(self.crc));
        let mut data_bytes = 0;
        if let Some((head, body)) = data {
            data_bytes = head.len() + body.len();
            record.push_field(0x1a, data_bytes as u64);
        }
        let record_bytes = record.bytes().len() + data_bytes;
        let frame = FrameSize::of(record_bytes as u64);

        self.buffer.reserve(LENGTH_BYTES + record_bytes + LENGTH_BYTES);
        self.buffer.extend_from_slice(&frame.length_field().to_le_bytes());
        self.buffer.extend_from_slice(record.bytes());
        if let Some((head, body)) = data {
            self.buffer.extend_from_slice(head);
            self.buffer.extend_from_slice(body);
        }
        self.buffer.extend_from_slice(&[0; LENGTH_BYTES][..frame.padding_bytes as usize]);
    }
}

/// A small buffer on the stack for encoded protobuf fields.
struct FieldBuffer {
    /// Room for four fields. Each has a tag of one byte and a number of at most ten bytes.
    buffer: [u8; 44],
    used: usize,
}

impl Default for FieldBuffer {
    fn default() -> FieldBuffer {
        FieldBuffer { buffer: [0; 44], used: 0 }
    }
}

impl FieldBuffer {
    /// Adds an integer field, or the tag and length of a bytes field. `tag` contains the field number and the wire
    /// type.
    fn push_field(&mut self, tag: u8, mut value: u64) {
        self.push(tag);
        while value >= 0x80 {
            self.push(value as u8 | 0x80);
            value >>= 7;
        }
        self.push(value as u8);
    }

    fn push(&mut self, byte: u8) {
        self.buffer[self.used] = byte;
        self.used += 1;
    }

    fn bytes(&self) -> &[u8] {
        &self.buffer[..self.used]
    }
}

/// The size of a record and of its padding. The length field before the record contains both.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct FrameSize {
    pub record_bytes: u64,
    pub padding_bytes: u64,
}

impl FrameSize {
    pub(crate) fn of(record_bytes: u64) -> FrameSize {
        FrameSize {
            record_bytes,
            padding_bytes: (LENGTH_BYTES as u64 - record_bytes % LENGTH_BYTES as u64) % LENGTH_BYTES as u64,
        }
    }

    pub(crate) fn parse(length_field: u64) -> FrameSize {
        // If bit 63 is set, bits 56 to 58 contain the number of padding bytes. Bits 59 to 62 are unused.
        let padding_bytes = if length_field >> 63 == 1 { (length_field >> 56) & 7 } else { 0 };
        FrameSize { record_bytes: length_field & ((1 << 56) - 1), padding_bytes }
    }

    /// Encodes the length field.
    pub(crate) fn length_field(self) -> u64 {
        match self.padding_bytes {
            0 => self.record_bytes,
            padding => self.record_bytes | (0x80 | padding) << 56,
        }
    }

    /// Size of the record and its padding.
    pub(crate) fn body_bytes(self) -> u64 {
        self.record_bytes + self.padding_bytes
    }
}

/// A parsed record. Its data is a slice of the read buffer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Record<'a> {
    pub kind: i64,
    pub crc: u32,
    pub data: &'a [u8],
}

impl<'a> Record<'a> {
    /// Parses a `walpb.Record`. Accepts fields in any order and skips unknown ones.
    pub(crate) fn parse(mut bytes: &'a [u8]) -> Option<Record<'a>> {
        let mut record = Record { kind: 0, crc: 0, data: &[] };
        while !bytes.is_empty() {
            let (tag, wire_type) = encoding::decode_key(&mut bytes).ok()?;
            match (tag, wire_type) {
                (1, WireType::Varint) => record.kind = encoding::decode_varint(&mut bytes).ok()? as i64,
                (2, WireType::Varint) => record.crc = encoding::decode_varint(&mut bytes).ok()? as u32,
                (3, WireType::LengthDelimited) => {
                    let length = usize::try_from(encoding::decode_varint(&mut bytes).ok()?).ok()?;
                    (record.data, bytes) = bytes.split_at_checked(length)?;
                }
                (1..=3, _) => return None,
                _ => encoding::skip_field(wire_type, tag, &mut bytes, DecodeContext::default()).ok()?,
            }
        }
        Some(record)
    }

    /// Parses the record at the start of `bytes` and also returns its length. Unlike [`Record::parse`], this function
    /// accepts the fields only in the order in which etcd and this server write them.
    pub(crate) fn parse_prefix(bytes: &'a [u8]) -> Option<(Record<'a>, usize)> {
        let mut rest = bytes.strip_prefix(&[0x08])?;
        let kind = encoding::decode_varint(&mut rest).ok()? as i64;
        rest = rest.strip_prefix(&[0x10])?;
        let crc = encoding::decode_varint(&mut rest).ok()? as u32;
        let mut data: &[u8] = &[];
        if kind != i64::from(kind::CRC) {
            rest = rest.strip_prefix(&[0x1a])?;
            let length = usize::try_from(encoding::decode_varint(&mut rest).ok()?).ok()?;
            (data, rest) = rest.split_at_checked(length)?;
        }
        Some((Record { kind, crc, data }, bytes.len() - rest.len()))
    }

    /// Checks the CRC of this record. `previous_crc` is the rolling CRC of all earlier records. Returns the rolling CRC
    /// after this record, or `None` if the record's CRC is wrong. If `previous_crc` is 0, any CRC record is accepted,
    /// because reading may start at a later segment.
    pub(crate) fn next_crc_if_valid(&self, previous_crc: u32) -> Option<u32> {
        let (next, is_valid) = if self.kind == i64::from(kind::CRC) {
            (self.crc, previous_crc == 0 || previous_crc == self.crc)
        } else {
            let next = crc32c::crc32c_append(previous_crc, self.data);
            (next, next == self.crc)
        };
        is_valid.then_some(next)
    }
}
