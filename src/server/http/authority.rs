//! Accepts requests with any `:authority`, as etcd does.
//!
//! gRPC clients send invalid authorities, which they take from the configured target: a URL (`http://10.0.0.1:2379`),
//! an address with a trailing slash, a list of endpoints, or the path of a Unix socket. gRPC does not use the
//! value, but the HTTP/2 library resets streams with an invalid authority, and has no option to accept them
//! (hyperium/h2#487). [`AuthorityFilter`] therefore checks the first request of each connection. If its authority is
//! valid, later requests are not checked. Otherwise every invalid authority on this connection is replaced before
//! the library reads it.
//!
//! The new value has one character, so it is never longer than the old one. This is important, because the client and
//! the library each keep recent headers in a dynamic table, and remove the oldest ones when it is full. With shorter
//! headers, the library's table still has all headers that the client refers to. It may also have older ones, but these
//! do no harm, because HPACK counts indices from the newest header.

use std::{
    borrow::Cow,
    io, mem,
    ops::Range,
    pin::Pin,
    task::{Context, Poll, ready},
};

use bytes::{Buf, BytesMut};
use http::uri::Authority;
use tokio::io::{AsyncRead, AsyncReadExt, ReadBuf};

use super::frames::{
    CONTINUATION, END_HEADERS, Frame, HEAD_BYTES, HEADERS, Head, PADDED, PAYLOAD_BYTES_MAX, PREFACE, PRIORITY,
};

/// The frames with the headers of a request are collected until they have this size. `:authority` is among the first
/// headers.
const COLLECTED_BYTES_MAX: usize = 2 * PAYLOAD_BYTES_MAX;
/// Index of `:authority` in HPACK's static table.
const AUTHORITY_INDEX: usize = 1;
/// Index of the newest header in HPACK's dynamic table.
const FIRST_DYNAMIC_INDEX: usize = 62;
/// A valid authority as an encoded string.
const REPLACEMENT: &[u8] = b"\x01x";
/// Maximum size of one read from the socket. The HTTP/1.1 library doubles its buffer when a read fills it, and keeps
/// the buffer as long as the connection is open.
const READ_BYTES_MAX: u64 = 16 << 10;
/// Flag in the first byte of an encoded string: the value is in HPACK's Huffman code.
const IS_HUFFMAN: u8 = 0x80;

/// Progress of the checks on one connection.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum State {
    /// Waits for the HTTP/2 preface.
    #[default]
    Preface,
    /// Waits for the headers of the first request.
    FirstRequest,
    /// The first request had an invalid authority, so all requests are checked.
    Replacing,
    /// Nothing is checked any more.
    PassThrough,
}

/// Checks the bytes that a client sends on one connection, and replaces invalid authorities in them.
#[derive(Default)]
pub(crate) struct AuthorityFilter {
    state: State,
    /// Received bytes: an incomplete frame, or the incomplete headers of a request.
    unchecked: BytesMut,
    /// Bytes that the HTTP/2 library may read.
    checked: BytesMut,
    /// Bit `n` is set if the header at position `n` of the dynamic table is an `:authority`. The table has 4,096 bytes,
    /// and so at most 128 headers.
    authorities_in_table: u128,
}

impl AuthorityFilter {
    /// Reads from the client's socket into `buf`. Each read of the socket has at most `bytes_max` bytes.
    pub(crate) fn poll_read<S: AsyncRead + Unpin>(
        &mut self,
        socket: &mut S,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
        bytes_max: usize,
    ) -> Poll<io::Result<()>> {
        let bytes_max = READ_BYTES_MAX.min(bytes_max as u64);
        while !self.read(buf) {
            // Use `buf` as temporary space for the bytes that must be checked.
            let old_length = buf.filled().len();
            let has_room = buf.remaining() > 0;
            ready!(Pin::new(&mut AsyncReadExt::take(&mut *socket, bytes_max)).poll_read(cx, buf))?;
            if self.state == State::PassThrough || !has_room {
                break;
            }
            match &buf.filled()[old_length..] {
                [] => self.stop_checking(),
                bytes => self.receive(bytes),
            }
            buf.set_filled(old_length);
        }
        Poll::Ready(Ok(()))
    }

    fn receive(&mut self, bytes: &[u8]) {
        self.unchecked.extend_from_slice(bytes);
        while self.state != State::PassThrough && self.check_next().is_some() {}
    }

    /// Checks the preface, the next frame, or the frames with the headers of a request. Returns `None` if they are
    /// incomplete.
    fn check_next(&mut self) -> Option<()> {
        if self.state == State::Preface {
            if self.unchecked.starts_with(PREFACE) {
                self.state = State::FirstRequest;
                self.pass_on(PREFACE.len());
            } else if PREFACE.starts_with(&self.unchecked) {
                return None;
            } else {
                self.stop_checking();
            }
            return Some(());
        }
        if is_too_long(&self.unchecked) {
            self.stop_checking();
            return Some(());
        }
        let frame = Frame::parse(&self.unchecked)?;
        if frame.head.kind == HEADERS {
            return self.check_request();
        }
        self.pass_on(frame.bytes.len());
        Some(())
    }

    fn check_request(&mut self) -> Option<()> {
        let frames = header_frames(&self.unchecked)?;
        let length = frames.iter().map(|frame| frame.bytes.len()).sum();
        let mut block = frames.iter().map(|frame| &frame.bytes[frame.headers()]).collect::<Vec<_>>().concat();
        let invalid = find_invalid_authority(&block, &mut self.authorities_in_table);
        if !frames.last().is_some_and(Frame::ends_headers) {
            // The remaining headers are not checked, and may move those in the table.
            self.authorities_in_table = 0;
        }
        match invalid {
            Some(string) => {
                block.splice(string, REPLACEMENT.iter().copied());
                let mut rest = &block[..];
                frames.iter().for_each(|frame| frame.write_with_headers(&mut rest, &mut self.checked));
                self.unchecked.advance(length);
                self.state = State::Replacing;
            }
            None if self.state == State::FirstRequest => self.stop_checking(),
            None => self.pass_on(length),
        }
        Some(())
    }

    fn pass_on(&mut self, length: usize) {
        self.checked.unsplit(self.unchecked.split_to(length));
    }

    /// Passes all bytes to the HTTP/2 library from now on. It reports the error if they end with an incomplete frame.
    fn stop_checking(&mut self) {
        self.state = State::PassThrough;
        self.checked.unsplit(mem::take(&mut self.unchecked));
    }

    /// Moves checked bytes into `buf`. Returns false if there are none.
    fn read(&mut self, buf: &mut ReadBuf<'_>) -> bool {
        let length = self.checked.len().min(buf.remaining());
        if length == 0 {
            return false;
        }
        buf.put_slice(&self.checked[..length]);
        self.checked.advance(length);
        if self.checked.is_empty() {
            // Idle connections must not keep a buffer.
            self.checked = BytesMut::new();
        }
        true
    }
}

/// Returns whether the HTTP/2 library will close the connection because of the frame at the start of `bytes`.
fn is_too_long(bytes: &[u8]) -> bool {
    Head::parse(bytes).is_some_and(|head| head.payload_bytes > PAYLOAD_BYTES_MAX)
}

impl Frame<'_> {
    fn ends_headers(&self) -> bool {
        self.head.has(END_HEADERS)
    }

    /// Returns the position of the encoded headers in a HEADERS or CONTINUATION frame. It is empty if the frame is too
    /// short.
    fn headers(&self) -> Range<usize> {
        let has = |flag| self.head.kind == HEADERS && self.head.has(flag);
        let padding = self.bytes.get(HEAD_BYTES).filter(|_| has(PADDED)).map_or(0, |bytes| usize::from(*bytes));
        // The headers follow the length of the padding (1 byte) and the priority (5 bytes), if the frame has them.
        let start = (HEAD_BYTES + usize::from(has(PADDED)) + 5 * usize::from(has(PRIORITY))).min(self.bytes.len());
        start..self.bytes.len().saturating_sub(padding).max(start)
    }

    /// Writes this frame with other headers, which it takes from the start of `block`. The frame does not grow.
    fn write_with_headers(&self, block: &mut &[u8], output: &mut BytesMut) {
        let old = self.headers();
        let (new, rest) = block.split_at(old.len().min(block.len()));
        *block = rest;
        let length = (self.head.payload_bytes - old.len() + new.len()) as u32;
        for part in [&length.to_be_bytes()[1..], &self.bytes[3..old.start], new, &self.bytes[old.end..]] {
            output.extend_from_slice(part);
        }
    }
}

/// Returns the HEADERS frame at the start of `bytes` with its CONTINUATION frames, or `None` if more of them must
/// arrive.
fn header_frames(bytes: &[u8]) -> Option<Vec<Frame<'_>>> {
    let mut frames = Vec::new();
    let mut length = 0;
    while length < COLLECTED_BYTES_MAX
        && !frames.last().is_some_and(Frame::ends_headers)
        && !is_too_long(&bytes[length..])
    {
        let frame = Frame::parse(&bytes[length..])?;
        if !frames.is_empty() && frame.head.kind != CONTINUATION {
            // The library closes the connection.
            break;
        }
        length += frame.bytes.len();
        frames.push(frame);
    }
    Some(frames)
}

/// Returns the position of the encoded `:authority` in the headers of a request, if the HTTP/2 library would refuse it.
/// Notes the headers that are added to the dynamic table, because later requests can take their name from there.
fn find_invalid_authority(block: &[u8], authorities_in_table: &mut u128) -> Option<Range<usize>> {
    let mut position = 0;
    let mut invalid = None;
    while let Some(field) = read_field(block, &mut position, authorities_in_table) {
        if let Field::Authority(value) = field
            && !value.bytes.is_empty()
            && value.decode().is_none_or(|text| Authority::try_from(&*text).is_err())
        {
            invalid = Some(value.position);
        }
    }
    invalid
}

enum Field<'a> {
    /// An `:authority` whose value is not taken from a table.
    Authority(EncodedString<'a>),
    Other,
}

/// Reads the header field at `position`, and moves `position` to its end. Returns `None` if it is incomplete.
fn read_field<'a>(block: &'a [u8], position: &mut usize, authorities_in_table: &mut u128) -> Option<Field<'a>> {
    let (index_bits, is_added_to_table) = match *block.get(*position)? {
        // The index of a complete field.
        0x80.. => return read_integer(block, position, 7).map(|_| Field::Other),
        0x40.. => (6, true),
        // A new size of the dynamic table.
        0x20.. => return read_integer(block, position, 5).map(|_| Field::Other),
        _ => (4, false),
    };
    let is_authority = match read_integer(block, position, index_bits)? {
        0 => EncodedString::read(block, position)?.decode().as_deref() == Some(b":authority"),
        index @ ..FIRST_DYNAMIC_INDEX => index == AUTHORITY_INDEX,
        index => authorities_in_table.unbounded_shr((index - FIRST_DYNAMIC_INDEX) as u32) & 1 == 1,
    };
    let value = EncodedString::read(block, position)?;
    if is_added_to_table {
        *authorities_in_table = *authorities_in_table << 1 | u128::from(is_authority);
    }
    Some(if is_authority { Field::Authority(value) } else { Field::Other })
}

struct EncodedString<'a> {
    /// Includes the length, which comes before `bytes`.
    position: Range<usize>,
    is_huffman: bool,
    bytes: &'a [u8],
}

impl<'a> EncodedString<'a> {
    /// Reads the string at `position`, and moves `position` to its end.
    fn read(block: &'a [u8], position: &mut usize) -> Option<Self> {
        let start = *position;
        let length = read_integer(block, position, 7)?;
        let bytes = block.get(*position..*position + length)?;
        *position += length;
        Some(Self { position: start..*position, is_huffman: block[start] & IS_HUFFMAN != 0, bytes })
    }

    /// Returns `None` for some strings that are no valid authority, see [`huffman_decode`].
    fn decode(&self) -> Option<Cow<'a, [u8]>> {
        if self.is_huffman { huffman_decode(self.bytes).map(Cow::Owned) } else { Some(self.bytes.into()) }
    }
}

/// Reads the HPACK integer at `position`, and moves `position` to its end. The integer begins in the last `prefix_bits`
/// bits of the first byte. Returns `None` if the integer is incomplete or longer than five bytes, which the library
/// refuses, too.
fn read_integer(block: &[u8], position: &mut usize, prefix_bits: u32) -> Option<usize> {
    let mut next = || {
        let byte = usize::from(*block.get(*position)?);
        *position += 1;
        Some(byte)
    };
    let first_max = (1 << prefix_bits) - 1;
    let mut value = next()? & first_max;
    if value < first_max {
        return Some(value);
    }
    for shift in [0, 7, 14, 21] {
        let byte = next()?;
        value += (byte & 0x7f) << shift;
        if byte & 0x80 == 0 {
            return Some(value);
        }
    }
    None
}

/// HPACK's Huffman code for visible ASCII characters except the backslash. Each line has a code length in bits, and the
/// characters whose codes have this length. The codes of a line are consecutive numbers. The first code of the next
/// line is the next number, extended with zero bits to the new length. The list contains the NUL character only because
/// its code precedes that of `$`.
const HUFFMAN_SYMBOLS: [(u32, &[u8]); 10] = [
    (5, b"012aceiost"),
    (6, b" %-./3456789=A_bdfghlmnpru"),
    (7, b":BCDEFGHIJKLMNOPQRSTUVWYjkqvwxyz"),
    (8, b"&*,;XZ"),
    (10, b"!\"()?"),
    (11, b"'+|"),
    (12, b"#>"),
    (13, b"\0$@[]~"),
    (14, b"^}"),
    (15, b"<`{"),
];

fn huffman_symbol(code: u32, length: u32) -> Option<u8> {
    let (mut first_code, mut previous_bits) = (0, 0);
    for (bits, symbols) in HUFFMAN_SYMBOLS {
        first_code <<= bits - previous_bits;
        if bits == length {
            return symbols.get(code.checked_sub(first_code)? as usize).copied();
        }
        first_code += symbols.len() as u32;
        previous_bits = bits;
    }
    None
}

/// Decodes text in HPACK's Huffman code. Returns `None` if it contains a character that occurs neither in host names
/// nor in URLs.
fn huffman_decode(encoded: &[u8]) -> Option<Vec<u8>> {
    let mut decoded = Vec::with_capacity(encoded.len() * 8 / 5);
    let (mut code, mut length) = (0, 0);
    for bit in encoded.iter().flat_map(|byte| (0..8).rev().map(move |shift| byte >> shift & 1)) {
        code = code << 1 | u32::from(bit);
        length += 1;
        if let Some(symbol) = huffman_symbol(code, length) {
            decoded.push(symbol);
            (code, length) = (0, 0);
        } else if length > 15 {
            return None;
        }
    }
    // The last byte is padded with ones.
    (length < 8 && code == (1 << length) - 1).then_some(decoded)
}

#[cfg(test)]
mod tests {
    use std::{collections::VecDeque, convert::Infallible, time::Duration};

    use http::{Request, Response};
    use http_body_util::Empty;
    use hyper::{body::Incoming, server::conn::http2, service::service_fn};
    use hyper_util::rt::{TokioExecutor, TokioIo};
    use rand::{RngExt, SeedableRng, rngs::StdRng};
    use tokio::{io::AsyncWriteExt, sync::mpsc, time::timeout};

    use super::*;
    use crate::{
        connection::Connection,
        http::{frame_inspector::FrameInspector, http_socket::HttpSocket},
    };

    /// `http://127.0.0.1:2379` in the Huffman code, as Go sends it.
    const HUFFMAN_URL: [u8; 15] =
        [0x9d, 0x29, 0xae, 0xe3, 0x0c, 0x04, 0x4e, 0xae, 0x05, 0xc0, 0xb8, 0x6e, 0x09, 0x97, 0x5f];
    const URL_DECODED_BYTES: usize = 21;
    const SETTINGS: [u8; 9] = [0, 0, 0, 4, 0, 0, 0, 0, 0];

    fn frame(kind: u8, flags: u8, payload: &[u8]) -> Vec<u8> {
        let mut bytes = (payload.len() as u32).to_be_bytes()[1..].to_vec();
        bytes.extend([kind, flags, 0, 0, 0, 1]);
        bytes.extend(payload);
        bytes
    }

    /// Encodes a header field. `first` is the byte with the index of its name, and `flag` is [`IS_HUFFMAN`] or 0.
    fn literal_field(first: u8, flag: u8, value: &[u8]) -> Vec<u8> {
        [&[first, flag | value.len() as u8], value].concat()
    }

    /// Returns the bytes that the HTTP/2 library reads if `bytes` arrive in chunks of `size` bytes, and the final
    /// state.
    fn filter_in_chunks(bytes: &[u8], size: usize) -> (Vec<u8>, State) {
        let (mut filter, mut read) = (AuthorityFilter::default(), Vec::new());
        let mut take = |filter: &mut AuthorityFilter| {
            let mut space = [0; 100];
            let mut buf = ReadBuf::new(&mut space);
            while filter.read(&mut buf) {
                read.extend_from_slice(buf.filled());
                buf.clear();
            }
        };
        for chunk in bytes.chunks(size) {
            filter.receive(chunk);
            take(&mut filter);
        }
        let state = filter.state;
        filter.stop_checking();
        take(&mut filter);
        (read, state)
    }

    /// Returns the bytes of a connection whose first request has the encoded headers `block`.
    fn connection_bytes(flags: u8, block: &[u8]) -> Vec<u8> {
        let data = frame(0, 1, &[7; 300]);
        [PREFACE, &SETTINGS, &frame(HEADERS, flags, block), &data].concat()
    }

    #[test]
    fn only_connections_with_an_invalid_first_authority_are_changed() {
        let host = literal_field(0x41, 0, b"127.0.0.1:2379");
        let no_authority = [0x83, 0x86, 0x84];
        let incomplete_header = &literal_field(0x41, 0, b"http://a")[..5];
        let other_header = [&host[..], b"\x40\x01a\x08http://a"].concat();
        for block in [&host, &no_authority[..], incomplete_header, &other_header] {
            let bytes = connection_bytes(4, block);
            assert_eq!(filter_in_chunks(&bytes, 1000), (bytes, State::PassThrough));
        }
        for not_http2 in [&b"GET http://a/ HTTP/1.1\r\n\r\n"[..], b"PRI * HTTP/1.1\r\n", b"P"] {
            assert_eq!(filter_in_chunks(not_http2, 3).0, not_http2);
        }
    }

    /// Splits headers into a HEADERS frame with padding and a priority, and a CONTINUATION frame.
    fn split_headers(block: &[u8], at: usize) -> Vec<u8> {
        let (first, second) = block.split_at(at.min(block.len()));
        let padded = [&[3, 0, 0, 0, 0, 9], first, &[0; 3]].concat();
        [frame(HEADERS, PADDED | PRIORITY, &padded), frame(CONTINUATION, END_HEADERS, second)].concat()
    }

    #[test]
    fn an_invalid_authority_is_replaced_in_every_encoding() {
        let before = [&[0x3f, 0xe1, 0x1f, 0x83, 0x86][..], &literal_field(0x04, 0, b"/v")].concat();
        let names: [&[u8]; 7] = [
            b"\x41",
            b"\x01",
            b"\x11",
            b"\x40\x0a:authority",
            b"\x00\x0a:authority",
            b"\x10\x0a:authority",
            // In the Huffman code.
            b"\x40\x88\xb8\x3b\x53\x39\xec\x32\x7d\x7f",
        ];
        let many_endpoints = [&b"\x7f\xe9\x06"[..], &b"a:1,".repeat(250)].concat();
        let values: [&[u8]; 6] = [
            &literal_field(0, IS_HUFFMAN, &HUFFMAN_URL)[1..],
            b"\x0f127.0.0.1:2379/",
            b"\x0ftmp%2Fetcd.sock",
            // A backslash, which is longer in the Huffman code.
            b"\x83\xff\xfe\x1f",
            b"\x01/",
            &many_endpoints,
        ];
        for (name, value) in names.iter().flat_map(|name| values.map(|value| (name, value))) {
            let [block, expected] =
                [value, REPLACEMENT].map(|value| [&before, *name, value, b"\x00\x01a\x01b"].concat());
            // The second request repeats the literal, as if the client had removed the header from its dynamic table.
            let twice = |block: &[u8], at| [connection_bytes(END_HEADERS, block), split_headers(block, at)].concat();
            for (at, size) in (0..block.len().min(50)).zip([1, 7, 10_000].into_iter().cycle()) {
                let filtered = filter_in_chunks(&twice(&block, at), size);
                assert_eq!(filtered, (twice(&expected, at), State::Replacing), "{name:?} {value:?}");
            }
        }
    }

    #[test]
    fn the_name_can_come_from_the_dynamic_table() {
        let requests = |first: &[u8], second: &[u8]| {
            // Afterwards, `a` has the index 62, and `:authority` has 63.
            let first = connection_bytes(END_HEADERS, &[b"\x41", first, b"\x40\x01a\x01b"].concat());
            [first, frame(HEADERS, END_HEADERS, &[b"\x0f\x30", second, b"\x0f\x2f\x02//"].concat())].concat()
        };
        assert_eq!(filter_in_chunks(&requests(b"\x02a/", b"\x02b/"), 5).0, requests(REPLACEMENT, REPLACEMENT));
    }

    #[test]
    fn very_long_headers_are_not_collected() {
        let request = |authority: &[u8]| {
            let mut bytes = connection_bytes(0, &[b"\x41", authority, b"\x00\x01a\x7f\xff\xff\x10"].concat());
            bytes.truncate(bytes.len() - HEAD_BYTES - 300);
            [bytes, frame(CONTINUATION, 0, &[b'a'; PAYLOAD_BYTES_MAX]).repeat(3)].concat()
        };
        let mut filter = AuthorityFilter::default();
        filter.receive(&request(b"\x01/"));
        assert_eq!(filter.checked, request(REPLACEMENT));
    }

    #[test]
    fn filtered_bytes_do_not_depend_on_the_chunk_size() {
        let mut rng = StdRng::seed_from_u64(1);
        for _ in 0..2_000 {
            let block: Vec<u8> = (0..rng.random_range(0..60)).map(|_| rng.random()).collect();
            let mut bytes =
                connection_bytes(rng.random(), &[&literal_field(0x41, 0x80, &HUFFMAN_URL), &block[..]].concat());
            bytes.extend(frame(HEADERS, rng.random(), &block));
            bytes.extend(&block);
            if rng.random() {
                let index = rng.random_range(0..bytes.len());
                bytes[index] = rng.random();
            }
            let (unchunked, _) = filter_in_chunks(&bytes, bytes.len());
            assert!(unchunked.len() <= bytes.len());
            assert_eq!(filter_in_chunks(&bytes, 1).0, unchunked);
        }
    }

    #[test]
    fn visible_characters_are_decoded_from_huffman_code() {
        assert_eq!(huffman_decode(&HUFFMAN_URL).as_deref(), Some(&b"http://127.0.0.1:2379"[..]));
        let encoded = "53f8fe7febff2afc7fafebfbf9ff7f4b2ec002265a6dc75e7ee7dfffc83feffcffd4376f5fc187163c997367d1a756bd9b77\
                       6fe1c797e73fdffdfff3ffc8bffe8e324859669cdd3ad14d47afb5884dbdfc79f5effff7fcfff7ffbf";
        let bytes: Vec<u8> =
            (0..encoded.len()).step_by(2).map(|at| u8::from_str_radix(&encoded[at..at + 2], 16).unwrap()).collect();
        let visible: Vec<u8> = (b' '..=b'~').filter(|byte| *byte != b'\\').collect();
        assert_eq!(huffman_decode(&bytes), Some(visible));
        assert_eq!(huffman_decode(&[0xff; 4]), None);
    }

    /// A client's dynamic table, newest field first. Names have one byte, and `:` stands for `:authority`.
    #[derive(Default)]
    struct DynamicTable(VecDeque<(u8, String)>);

    impl DynamicTable {
        /// Encodes a field as an index if the table has it. Otherwise adds the field to the table, and returns the
        /// literal `encoded`.
        fn encode(&mut self, name: u8, value: &str, encoded: Vec<u8>) -> Vec<u8> {
            if let Some(index) = self.0.iter().position(|field| *field == (name, value.to_owned())) {
                return vec![0x80 | (62 + index as u8)];
            }
            self.0.push_front((name, value.to_owned()));
            let name_bytes = |name| if name == b':' { ":authority".len() } else { 1 };
            while self.0.iter().map(|(name, value)| name_bytes(*name) + value.len() + 32).sum::<usize>() > 4096 {
                self.0.pop_back();
            }
            encoded
        }
    }

    #[tokio::test]
    async fn requests_keep_their_headers_while_the_dynamic_table_overflows() {
        const REQUESTS: usize = 500;
        let (mut client, socket) = tokio::io::duplex(1 << 20);
        let (seen, mut requests) = mpsc::unbounded_channel();
        let service = service_fn(move |request: Request<Incoming>| {
            let values = request.headers().get_all("n").iter().map(|value| value.to_str().unwrap().to_owned());
            seen.send(values.collect::<Vec<_>>()).unwrap();
            async { Ok::<_, Infallible>(Response::new(Empty::<bytes::Bytes>::new())) }
        });
        let connection = Connection::new(actd_kit::web::clients::Client::unlimited(), ());
        let io = TokioIo::new(HttpSocket::new(socket, FrameInspector::new(Duration::ZERO), connection, u32::MAX));
        tokio::spawn(http2::Builder::new(TokioExecutor::new()).serve_connection(io, service));

        client.write_all(&[PREFACE, &SETTINGS].concat()).await.unwrap();
        let mut table = DynamicTable::default();
        let number = |n: usize| format!("{n:0>width$}", width = 20 + n % 97);
        for n in 1..=REQUESTS {
            let authority = table.encode(b':', &"u".repeat(URL_DECODED_BYTES), literal_field(0x41, 0x80, &HUFFMAN_URL));
            let mut block = [&[0x83, 0x86, 0x84][..], &authority].concat();
            for n in [n, n - 1, n.saturating_sub(20)] {
                let literal_field = [b"\x40\x01n", &literal_field(0, 0, number(n).as_bytes())[1..]].concat();
                block.extend(table.encode(b'n', &number(n), literal_field));
            }
            let mut request = frame(HEADERS, 5, &block);
            request[5..9].copy_from_slice(&(2 * n as u32 - 1).to_be_bytes());
            client.write_all(&request).await.unwrap();
            let expected = [n, n - 1, n.saturating_sub(20)].map(number);
            // The library ignores a request that it refuses, so do not wait for it forever.
            let seen = timeout(Duration::from_secs(10), requests.recv()).await.expect("the request is accepted");
            assert_eq!(seen.as_deref(), Some(&expected[..]), "request {n}");
        }
    }
}
