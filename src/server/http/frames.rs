//! Parses the frames of HTTP/2, for all filters between a client's socket and the HTTP library.

pub(crate) const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
pub(crate) const HEAD_BYTES: usize = 9;
/// A head begins with the length of the payload, in so many bytes. The type of the frame follows.
pub(super) const LENGTH_BYTES: usize = 3;
/// The largest payload that the HTTP/2 library accepts. This is the default of SETTINGS_MAX_FRAME_SIZE, which the
/// server does not change.
pub(super) const PAYLOAD_BYTES_MAX: usize = 16 << 10;

// Types of frames.
pub(super) const DATA: u8 = 0;
pub(super) const HEADERS: u8 = 1;
pub(super) const RST_STREAM: u8 = 3;
pub(super) const SETTINGS: u8 = 4;
pub(super) const PING: u8 = 6;
pub(super) const GOAWAY: u8 = 7;
pub(super) const CONTINUATION: u8 = 9;

// Flags.
pub(super) const END_STREAM: u8 = 1;
pub(super) const ACK: u8 = 1;
pub(super) const END_HEADERS: u8 = 4;
pub(super) const PADDED: u8 = 0x8;
pub(super) const PRIORITY: u8 = 0x20;

#[derive(Clone, Copy)]
pub(super) struct Head {
    pub payload_bytes: usize,
    pub kind: u8,
    pub flags: u8,
    pub stream: u32,
}

impl Head {
    /// Parses the head at the start of `bytes`. Returns `None` if it is incomplete.
    pub(super) fn parse(bytes: &[u8]) -> Option<Self> {
        let [a, b, c, kind, flags, stream @ ..] = *bytes.first_chunk::<HEAD_BYTES>()?;
        // The highest bit of the stream is reserved, and receivers ignore it.
        let stream = u32::from_be_bytes(stream) & 0x7fff_ffff;
        Some(Self { payload_bytes: u32::from_be_bytes([0, a, b, c]) as usize, kind, flags, stream })
    }

    pub(super) fn has(self, flag: u8) -> bool {
        self.flags & flag != 0
    }
}

/// A complete frame.
#[derive(Clone, Copy)]
pub(super) struct Frame<'a> {
    pub head: Head,
    /// Includes the head.
    pub bytes: &'a [u8],
}

impl<'a> Frame<'a> {
    /// Parses the frame at the start of `bytes`. Returns `None` if it is incomplete.
    pub(super) fn parse(bytes: &'a [u8]) -> Option<Self> {
        let head = Head::parse(bytes)?;
        Some(Self { head, bytes: bytes.get(..HEAD_BYTES + head.payload_bytes)? })
    }
}

/// Finds the heads of the frames in a byte stream, which may arrive in chunks of any size.
#[derive(Clone, Default)]
pub(super) struct StreamParser {
    pub head: [u8; HEAD_BYTES],
    /// How much of an incomplete head has arrived.
    pub received_head_bytes: usize,
    pub payload_left: usize,
}

impl StreamParser {
    /// Returns the next complete head, and removes everything up to its end from `bytes`.
    pub(super) fn next(&mut self, bytes: &mut &[u8]) -> Option<Head> {
        let skipped = self.payload_left.min(bytes.len());
        self.payload_left -= skipped;
        *bytes = &bytes[skipped..];
        let taken = (HEAD_BYTES - self.received_head_bytes).min(bytes.len());
        self.head[self.received_head_bytes..self.received_head_bytes + taken].copy_from_slice(&bytes[..taken]);
        *bytes = &bytes[taken..];
        self.received_head_bytes += taken;
        let head = Head::parse(&self.head[..self.received_head_bytes])?;
        self.received_head_bytes = 0;
        self.payload_left = head.payload_bytes;
        Some(head)
    }

    pub(super) fn is_at_frame_end(&self) -> bool {
        self.received_head_bytes == 0 && self.payload_left == 0
    }
}
