//! Encodes and decodes the messages between members: the append stream, the message stream, and POST bodies.
//!
//! Decoders accept chunks of any size from the network. Invalid input leads to an error, never to a panic. Memory use
//! is limited by the number of bytes received and by the constants below. Each decoded entry is copied, so an entry in
//! the log does not keep the larger network buffer in memory.

use actd_client::pb::raftpb::{Entry, Message, MessageType};
use bytes::{Buf, BufMut, Bytes, BytesMut};
use prost::{
    Message as _,
    encoding::{DecodeContext, decode_key, skip_field},
};

/// Limit on the size of one message, both on streams and in POST requests.
pub const MESSAGE_BYTES_MAX: u64 = 512 << 20;
/// Limit on the size of the raft message that is sent before a database.
pub(crate) const SNAPSHOT_MESSAGE_BYTES_MAX: u64 = 64 << 20;
/// Limit on the number of entries in one message. Valid messages have far fewer entries, because members put only about
/// 1 MiB of entries into a message.
const ENTRIES_MAX: u64 = 1 << 18;
/// When a decoder's buffer is empty and its capacity is larger than this, the memory of the buffer is freed.
const IDLE_BUFFER_BYTES_MAX: usize = 1 << 20;

// Frame types: the first byte of each frame on the append stream. A link heartbeat has no content and keeps an idle
// stream open.
const FRAME_LINK_HEARTBEAT: u8 = 0;
/// An append that continues the previous one. It contains only the entries and the commit index.
const FRAME_SHORT_APPEND: u8 = 1;
/// A complete message with a length prefix.
const FRAME_MESSAGE: u8 = 2;

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    #[error("a message of {0} bytes exceeds the size limit")]
    TooLong(u64),
    #[error("a message with {0} entries exceeds the limit")]
    TooManyEntries(u64),
    #[error("unknown frame type {0}")]
    UnknownFrame(u8),
    #[error("invalid raft message: {0}")]
    Malformed(String),
}

/// Returns true for the heartbeats that keep an idle stream open. Unlike the heartbeats of raft, they have no sender or
/// recipient.
pub(crate) fn is_link_heartbeat(message: &Message) -> bool {
    message.r#type() == MessageType::MsgHeartbeat && message.from() == 0 && message.to() == 0
}

pub(super) fn link_heartbeat() -> Message {
    Message { r#type: Some(MessageType::MsgHeartbeat as i32), ..Message::default() }
}

/// Encodes a message with a length prefix. This is the format of the message stream, and of the message that is sent
/// before a database.
pub fn put_length_prefixed(message: &Message, out: &mut BytesMut) {
    let length = message.encoded_len();
    out.reserve(8 + length);
    out.put_u64(length as u64);
    message.encode(out).expect("the buffer grows as needed");
}

pub fn decode_message(bytes: &[u8]) -> Result<Message, Error> {
    check_entry_count(bytes)?;
    Message::decode(bytes).map_err(|e| Error::Malformed(e.to_string()))
}

/// Rejects a message with too many entries before it is decoded, because a decoded entry can need forty times as much
/// memory as its encoded form.
fn check_entry_count(mut bytes: &[u8]) -> Result<(), Error> {
    const ENTRIES_FIELD: u32 = 7;
    const RESPONSES_FIELD: u32 = 14;
    // Each entry has at least two bytes, so a message of at most `ENTRIES_MAX` bytes cannot have too many entries.
    if (bytes.len() as u64) <= ENTRIES_MAX {
        return Ok(());
    }
    let malformed = |e: prost::DecodeError| Error::Malformed(e.to_string());
    let mut entries = 0;
    while bytes.has_remaining() {
        let (tag, wire_type) = decode_key(&mut bytes).map_err(malformed)?;
        skip_field(wire_type, tag, &mut bytes, DecodeContext::default()).map_err(malformed)?;
        // Count `responses` like entries, because decoding them needs as much memory. Members never send them, but an
        // attacker could.
        entries += u64::from(tag == ENTRIES_FIELD || tag == RESPONSES_FIELD);
    }
    if entries > ENTRIES_MAX { Err(Error::TooManyEntries(entries)) } else { Ok(()) }
}

/// The two streams between members.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum StreamKind {
    /// The stream for log entries. If a message continues the previous one, it omits the fields that the receiver can
    /// derive.
    Append,
    /// The stream for all other messages.
    Message,
}

impl StreamKind {
    /// The stream's name in the request path.
    pub fn path(self) -> &'static str {
        match self {
            StreamKind::Append => "msgapp",
            StreamKind::Message => "message",
        }
    }
}

/// Term and index after the last append on a stream. The sender and the receiver both keep these two values, so that
/// the next append can omit them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct StreamPosition {
    term: u64,
    index: u64,
}

impl StreamPosition {
    fn after(message: &Message) -> Self {
        let index = message.entries.last().map_or(message.index(), Entry::index);
        Self { term: message.term(), index }
    }
}

#[derive(Debug)]
pub struct Encoder {
    kind: StreamKind,
    position: StreamPosition,
}

impl Encoder {
    pub fn new(kind: StreamKind) -> Self {
        Self { kind, position: StreamPosition::default() }
    }

    /// Appends the encoded message to `out`.
    pub fn put_message(&mut self, message: &Message, out: &mut BytesMut) {
        if self.kind == StreamKind::Message {
            return put_length_prefixed(message, out);
        }
        let continues_previous = message.index() == self.position.index
            && message.log_term() == self.position.term
            && message.term() == self.position.term
            && message.r#type() == MessageType::MsgApp;
        if continues_previous {
            out.put_u8(FRAME_SHORT_APPEND);
            out.put_u64(message.entries.len() as u64);
            for entry in &message.entries {
                let length = entry.encoded_len();
                out.reserve(8 + length);
                out.put_u64(length as u64);
                entry.encode(out).expect("the buffer grows as needed");
            }
            out.put_u64(message.commit());
            self.position.index = self.position.index.wrapping_add(message.entries.len() as u64);
        } else {
            out.put_u8(FRAME_MESSAGE);
            put_length_prefixed(message, out);
            self.position = StreamPosition::after(message);
        }
    }

    /// Appends an encoded link heartbeat to `out`. Link heartbeats keep an idle stream open.
    pub fn put_link_heartbeat(&self, out: &mut BytesMut) {
        match self.kind {
            StreamKind::Append => out.put_u8(FRAME_LINK_HEARTBEAT),
            StreamKind::Message => put_length_prefixed(&link_heartbeat(), out),
        }
    }
}

/// The part of the stream that the decoder reads next.
#[derive(Debug)]
enum NextPart {
    /// The start of a frame. On the append stream, this is the type of the frame. On the message stream, each frame is
    /// a message and begins with [`Self::Length`].
    Frame,
    /// The length of the message that follows.
    Length,
    /// A message with this length.
    Message(usize),
    EntryCount,
    /// The entries of an append. When `remaining` is 0, the next part is the commit index. `bytes` is the total size of
    /// the entries that were read.
    Entries {
        remaining: u64,
        bytes: u64,
        entries: Vec<Entry>,
    },
}

#[derive(Debug)]
pub struct Decoder {
    kind: StreamKind,
    position: StreamPosition,
    /// Sender and recipient of appends that omit these fields.
    from: u64,
    to: u64,
    buffer: BytesMut,
    next_part: NextPart,
}

impl Decoder {
    /// Creates the decoder of the stream from the member `from` to the member `to`.
    pub fn new(kind: StreamKind, from: u64, to: u64) -> Self {
        Self {
            kind,
            position: StreamPosition::default(),
            from,
            to,
            buffer: BytesMut::new(),
            next_part: NextPart::Frame,
        }
    }

    pub fn push(&mut self, chunk: &[u8]) {
        self.buffer.extend_from_slice(chunk);
    }

    /// Returns the next message, or `None` if it is not complete yet. Skips link heartbeats. After an error, the stream
    /// must be closed.
    #[allow(clippy::should_implement_trait)]
    pub fn next(&mut self) -> Result<Option<Message>, Error> {
        loop {
            match &mut self.next_part {
                NextPart::Frame if self.kind == StreamKind::Message => self.next_part = NextPart::Length,
                NextPart::Frame => {
                    if self.buffer.is_empty() {
                        self.release_idle_buffer();
                        return Ok(None);
                    }
                    self.next_part = match self.buffer.get_u8() {
                        FRAME_LINK_HEARTBEAT => NextPart::Frame,
                        FRAME_SHORT_APPEND => NextPart::EntryCount,
                        FRAME_MESSAGE => NextPart::Length,
                        other => return Err(Error::UnknownFrame(other)),
                    };
                }
                NextPart::Length => {
                    let Some(length) = self.take_u64() else { return Ok(None) };
                    if length > MESSAGE_BYTES_MAX {
                        return Err(Error::TooLong(length));
                    }
                    self.next_part = NextPart::Message(length as usize);
                }
                NextPart::Message(length) => {
                    let length = *length;
                    if self.buffer.len() < length {
                        return Ok(None);
                    }
                    let message = decode_message(&self.buffer[..length])?;
                    self.buffer.advance(length);
                    self.next_part = NextPart::Frame;
                    if self.kind == StreamKind::Append {
                        self.position = StreamPosition::after(&message);
                    }
                    // A link heartbeat with a context is a message of `hints`.
                    if !is_link_heartbeat(&message) || !message.context().is_empty() {
                        return Ok(Some(message));
                    }
                }
                NextPart::EntryCount => {
                    let Some(remaining) = self.take_u64() else { return Ok(None) };
                    if remaining > ENTRIES_MAX {
                        return Err(Error::TooManyEntries(remaining));
                    }
                    self.next_part = NextPart::Entries { remaining, bytes: 0, entries: Vec::new() };
                }
                NextPart::Entries { remaining: 0, entries, .. } => {
                    if self.buffer.len() < 8 {
                        return Ok(None);
                    }
                    let entries = std::mem::take(entries);
                    let commit = self.buffer.get_u64();
                    self.next_part = NextPart::Frame;
                    return Ok(Some(self.build_append(entries, commit)));
                }
                NextPart::Entries { remaining, bytes, entries } => {
                    let Some(mut head) = self.buffer.get(..8) else { return Ok(None) };
                    let length = head.get_u64();
                    let total = bytes.saturating_add(length);
                    if total > MESSAGE_BYTES_MAX {
                        return Err(Error::TooLong(total));
                    }
                    let Some(body) = self.buffer[8..].get(..length as usize) else { return Ok(None) };
                    entries.push(Entry::decode(body).map_err(|e| Error::Malformed(e.to_string()))?);
                    self.buffer.advance(8 + length as usize);
                    *bytes = total;
                    *remaining -= 1;
                }
            }
        }
    }

    /// Builds the message for a [`FRAME_SHORT_APPEND`]. Derives the omitted fields from the previous append.
    fn build_append(&mut self, entries: Vec<Entry>, commit: u64) -> Message {
        let StreamPosition { term, index } = self.position;
        self.position.index = index.wrapping_add(entries.len() as u64);
        Message {
            r#type: Some(MessageType::MsgApp as i32),
            to: Some(self.to),
            from: Some(self.from),
            term: Some(term),
            log_term: Some(term),
            index: Some(index),
            entries,
            commit: Some(commit),
            ..Message::default()
        }
    }

    fn take_u64(&mut self) -> Option<u64> {
        if self.buffer.is_empty() {
            self.release_idle_buffer();
        }
        (self.buffer.len() >= 8).then(|| self.buffer.get_u64())
    }

    fn release_idle_buffer(&mut self) {
        if self.buffer.capacity() > IDLE_BUFFER_BYTES_MAX {
            self.buffer = BytesMut::new();
        }
    }
}

/// Decodes the raft message that another member sends before a database. The database follows in the same request body.
#[derive(Debug, Default)]
pub struct SnapshotMessageDecoder(BytesMut);

impl SnapshotMessageDecoder {
    /// Returns `None` until the message is complete. Then returns the message and the first bytes of the database.
    pub fn push(&mut self, chunk: &[u8]) -> Result<Option<(Message, Bytes)>, Error> {
        self.0.extend_from_slice(chunk);
        let Some(mut head) = self.0.get(..8) else { return Ok(None) };
        let length = head.get_u64();
        if length > SNAPSHOT_MESSAGE_BYTES_MAX {
            return Err(Error::TooLong(length));
        }
        let Some(body) = self.0[8..].get(..length as usize) else { return Ok(None) };
        let message = decode_message(body)?;
        self.0.advance(8 + length as usize);
        Ok(Some((message, std::mem::take(&mut self.0).freeze())))
    }

    /// Returns etcd's error text for a body that ends too early. A body consists of a length, a message and a database.
    /// The text is `EOF` if the body ends directly before the length or the message, and `unexpected EOF` if it ends
    /// inside one of them.
    pub(crate) fn eof_error(&self) -> &'static str {
        if matches!(self.0.len(), 0 | 8) { "EOF" } else { "unexpected EOF" }
    }
}
