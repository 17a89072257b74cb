//! The format in which an actd member sends its store to another one: the compressed records of the backup, and the key
//! index.
//!
//! A database file must be measured before it is sent, and stored before it is read. Records need one pass on each
//! side, and the receiver builds its store while they arrive. With the index, it need not read all rows again to open
//! this store.
//!
//! ```text
//! frame   kind: u8 | length: u32 | checksum: u64 | content
//! stream  frames with the saved index (optional) | frames with blocks of records | an empty last frame
//! ```
//!
//! Numbers are little-endian. The checksum (XXH3) covers the content, the kind and the number of the frame. The index
//! may be a little older than the rows. The receiver treats it like any saved index: it adds the newer rows, or ignores
//! the index.

use std::io::{self, BufWriter, Read, Write};

use actd_store::{
    apply::View,
    mvcc::saved_index,
    storage::{Bucket, Storage},
};
use bytes::{Buf, BufMut, Bytes};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::{Error, bbolt::Visitor, export::Export};
use crate::backup::record::{self, BLOCK_BYTES, Record};

/// In the field `context` of the snapshot message, this text is followed by the approximate size of the store.
const CONTEXT_PREFIX: &str = "records-1-bytes=";

const INDEX_FRAME: u8 = 1;
const RECORDS_FRAME: u8 = 2;
const LAST_FRAME: u8 = 3;
const HEAD_BYTES: usize = 13;

/// Returns the `context` of a snapshot message that is followed by records.
pub(crate) fn to_context(store_bytes: u64) -> String {
    format!("{CONTEXT_PREFIX}{store_bytes}")
}

/// Returns the size of the store, or `None` if the message is followed by a database file.
pub(crate) fn from_context(context: &[u8]) -> Option<u64> {
    std::str::from_utf8(context).ok()?.strip_prefix(CONTEXT_PREFIX)?.parse().ok()
}

fn checksum(kind: u8, number: u64, content: &[u8]) -> u64 {
    xxh3_64_with_seed(content, number << 8 | u64::from(kind))
}

pub(crate) struct Writer<'a> {
    sink: &'a mut dyn FnMut(Bytes) -> Result<(), Error>,
    frames: u64,
}

impl<'a> Writer<'a> {
    pub(crate) fn new(sink: &'a mut dyn FnMut(Bytes) -> Result<(), Error>) -> Self {
        Self { sink, frames: 0 }
    }

    /// `view` must not be newer than the rows.
    pub(crate) fn write_index(&mut self, view: &View) -> Result<(), Error> {
        let mut frames = BufWriter::with_capacity(BLOCK_BYTES, self);
        saved_index::write(&view.kv, &mut view.lease_keys(), &mut frames)?;
        Ok(frames.flush()?)
    }

    pub(crate) fn write_rows(mut self, export: &Export) -> Result<(), Error> {
        let mut records = Vec::new();
        for bucket in Bucket::ALL {
            export.for_each_row(bucket, &mut |key, value| {
                Record::Put(bucket, key, value).encode(&mut records);
                if records.len() < BLOCK_BYTES {
                    return Ok(());
                }
                self.write_frame(RECORDS_FRAME, &record::compress(&mut records))
            })?;
        }
        self.write_frame(RECORDS_FRAME, &record::compress(&mut records))?;
        self.write_frame(LAST_FRAME, &[])
    }

    fn write_frame(&mut self, kind: u8, content: &[u8]) -> Result<(), Error> {
        let mut frame = Vec::with_capacity(HEAD_BYTES + content.len());
        frame.put_u8(kind);
        frame.put_u32_le(u32::try_from(content.len()).expect("a block has less than 4 GiB, like a row"));
        frame.put_u64_le(checksum(kind, self.frames, content));
        frame.extend_from_slice(content);
        self.frames += 1;
        (self.sink)(frame.into())
    }
}

/// Each write is a frame of the index.
impl Write for Writer<'_> {
    fn write(&mut self, content: &[u8]) -> io::Result<usize> {
        self.write_frame(INDEX_FRAME, content).map(|()| content.len()).map_err(io::Error::other)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Passes the rows to `visitor`, and saves the index in `store`. Succeeds only if the stream is complete and undamaged.
pub(super) fn read(input: &mut dyn Read, store: &dyn Storage, visitor: &mut dyn Visitor) -> Result<(), Error> {
    let mut frames = Frames { input, number: 0, kind: 0, content: Vec::new() };
    frames.advance()?;
    if frames.kind == INDEX_FRAME {
        let mut read = Ok(());
        store.save_index(&mut |file| {
            while read.is_ok() && frames.kind == INDEX_FRAME {
                file.write_all(&frames.content)?;
                read = frames.advance();
            }
            Ok(())
        })?;
        read?;
    }
    let damaged = |what: &str| Error::Damaged(format!("it has an invalid {what}"));
    let mut last_bucket = None;
    while frames.kind != LAST_FRAME {
        let block = (frames.kind == RECORDS_FRAME).then(|| record::decompress(&frames.content));
        let mut records = block.flatten().ok_or_else(|| damaged("frame"))?;
        while !records.is_empty() {
            let Some(Record::Put(bucket, key, value)) = Record::decode(&mut records) else {
                return Err(damaged("record"));
            };
            if last_bucket.replace(bucket) != Some(bucket) {
                visitor.on_bucket(bucket.name().as_bytes())?;
            }
            visitor.on_row(key, value)?;
        }
        frames.advance()?;
    }
    Ok(())
}

/// The current frame of a stream.
struct Frames<'a> {
    input: &'a mut dyn Read,
    number: u64,
    kind: u8,
    content: Vec<u8>,
}

impl Frames<'_> {
    fn advance(&mut self) -> Result<(), Error> {
        let mut head = [0; HEAD_BYTES];
        self.input.read_exact(&mut head)?;
        let mut head = &head[..];
        let kind = head.get_u8();
        let len = head.get_u32_le();
        let expected = head.get_u64_le();
        self.content.clear();
        // The buffer grows only as bytes arrive, so a wrong length cannot allocate gigabytes.
        self.input.take(len.into()).read_to_end(&mut self.content)?;
        if self.content.len() != len as usize || checksum(kind, self.number, &self.content) != expected {
            return Err(Error::Damaged(format!("frame {} was corrupted in transit", self.number)));
        }
        self.kind = kind;
        self.number += 1;
        Ok(())
    }
}
