//! Accepts requests with any `:authority`, as etcd does.
//!
//! Go clients of etcd send invalid authorities, which they take from the configured endpoint: a URL
//! (`http://10.0.0.1:2379`), an address with a trailing slash, or the path of a Unix socket. gRPC does not use the
//! value, but the HTTP/2 library resets streams with an invalid authority, and has no option to accept them
//! (hyperium/h2#487). [`AuthorityFilter`] therefore checks the first request of each connection. If its authority is
//! valid, later requests are not checked. Otherwise every invalid authority on this connection is overwritten before
//! the library reads it.
//!
//! The new value has exactly as many encoded bytes as the old one, so frames keep their length and no HPACK encoder is
//! needed. Once decoded, the new value is never longer than the old one. This is important, because the client and the
//! library each keep recent headers in a dynamic table, and remove the oldest ones when it is full. With shorter
//! headers, the library's table still has all headers that the client refers to. It may also have older ones, but these
//! do no harm, because HPACK counts indices from the newest header.

use std::{
    io, mem,
    pin::Pin,
    task::{Context, Poll, ready},
};

use bytes::{Buf, BytesMut};
use http::uri::Authority;
use tokio::io::{AsyncRead, AsyncReadExt, ReadBuf};

use super::pings::{FRAME_HEAD_BYTES, HEADERS, PREFACE};

/// Flags of a HEADERS frame.
const PADDED: u8 = 0x8;
const PRIORITY: u8 = 0x20;
/// The largest frame that the HTTP/2 library accepts. This is the default of SETTINGS_MAX_FRAME_SIZE, which the server
/// does not change.
pub(super) const FRAME_BYTES_MAX: usize = 16 << 10;
/// Index of `:authority` in HPACK's static table.
const AUTHORITY_INDEX: usize = 1;
/// Maximum length of an `:authority` that is overwritten. Host names and socket paths are shorter than this limit.
const AUTHORITY_BYTES_MAX: usize = 512;
/// Maximum size of one read from the socket. The HTTP/1.1 library doubles its buffer when a read fills it, and keeps the
/// buffer as long as the connection is open.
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

/// Checks the bytes that a client sends on one connection, and overwrites invalid authorities in them.
#[derive(Default)]
pub(crate) struct AuthorityFilter {
    state: State,
    /// Received bytes that the HTTP/2 library has not read yet: at most one frame, and the bytes of the last read from
    /// the socket.
    pending: BytesMut,
    /// Number of pending bytes that have been checked.
    checked_bytes: usize,
}

impl AuthorityFilter {
    /// Reads from the client's socket into `buf`.
    pub(crate) fn poll_read<S: AsyncRead + Unpin>(
        &mut self,
        socket: &mut S,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        while !self.read(buf) {
            // Use `buf` as temporary space for the bytes that must be checked.
            let old_length = buf.filled().len();
            let has_room = buf.remaining() > 0;
            ready!(Pin::new(&mut AsyncReadExt::take(&mut *socket, READ_BYTES_MAX)).poll_read(cx, buf))?;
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
        self.pending.extend_from_slice(bytes);
        while self.state != State::PassThrough {
            let Some((length, state)) = self.check_next() else { return };
            self.checked_bytes += length;
            self.state = state;
        }
        self.checked_bytes = self.pending.len();
    }

    /// Checks the preface or the next frame if it is complete. Returns its length and the next state.
    fn check_next(&mut self) -> Option<(usize, State)> {
        let bytes = &mut self.pending[self.checked_bytes..];
        if self.state == State::Preface {
            return match bytes.get(..PREFACE.len()) {
                Some(preface) if preface == PREFACE => Some((PREFACE.len(), State::FirstRequest)),
                None if PREFACE.starts_with(bytes) => None,
                _ => Some((0, State::PassThrough)),
            };
        }
        let (head, rest) = bytes.split_at_mut_checked(FRAME_HEAD_BYTES)?;
        let length = u32::from_be_bytes([0, head[0], head[1], head[2]]) as usize;
        if length > FRAME_BYTES_MAX {
            return Some((0, State::PassThrough));
        }
        let payload = rest.get_mut(..length)?;
        let (kind, flags) = (head[3], head[4]);
        let state = match kind {
            HEADERS if replace_invalid_authority(flags, payload).is_some() => State::Replacing,
            HEADERS if self.state == State::FirstRequest => State::PassThrough,
            _ => self.state,
        };
        Some((FRAME_HEAD_BYTES + length, state))
    }

    /// Called when the client has closed its side of the connection. Passes an incomplete frame to the HTTP/2 library,
    /// which reports the error.
    fn stop_checking(&mut self) {
        self.state = State::PassThrough;
        self.checked_bytes = self.pending.len();
    }

    /// Moves checked bytes into `buf`. Returns false if there are none.
    fn read(&mut self, buf: &mut ReadBuf<'_>) -> bool {
        let length = self.checked_bytes.min(buf.remaining());
        buf.put_slice(&self.pending[..length]);
        self.pending.advance(length);
        self.checked_bytes -= length;
        if self.pending.is_empty() && self.state == State::PassThrough {
            drop(mem::take(&mut self.pending));
        }
        length > 0
    }
}

/// Overwrites the `:authority` in a HEADERS frame with a valid one if the HTTP/2 library would refuse it. Returns
/// `None` if nothing was changed.
///
/// Finds the name `:authority` only if it is encoded as an index into the static table, as Go clients encode it.
/// Ignores CONTINUATION frames, because `:authority` comes before the other headers.
fn replace_invalid_authority(flags: u8, payload: &mut [u8]) -> Option<()> {
    let is_set = |flag| usize::from(flags & flag != 0);
    let padding = if flags & PADDED != 0 { usize::from(*payload.first()?) } else { 0 };
    // The headers follow the length of the padding (1 byte) and the priority (5 bytes), if the frame has them.
    let begin = is_set(PADDED) + 5 * is_set(PRIORITY);
    let block = payload.get_mut(begin..payload.len().checked_sub(padding)?)?;

    let mut position = 0;
    loop {
        // The first byte of a header field shows its encoding. The cases are: the index of a complete field, a literal
        // that is added to the dynamic table, a new size of the dynamic table, and a literal that is not added to it.
        let (bits, is_literal) = match *block.get(position)? {
            0x80.. => (7, false),
            0x40.. => (6, true),
            0x20.. => (5, false),
            _ => (4, true),
        };
        let name_index = read_integer(block, &mut position, bits)?;
        if !is_literal {
            continue;
        }
        if name_index == 0 {
            skip_string(block, &mut position)?;
        }
        let string_start = position;
        let length = skip_string(block, &mut position)?;
        if name_index == AUTHORITY_INDEX {
            return replace_if_invalid(&mut block[string_start..position], length);
        }
    }
}

/// Overwrites an authority that the HTTP/2 library would refuse. `string` is the encoded authority: its length, then a
/// value of `length` bytes.
fn replace_if_invalid(string: &mut [u8], length: usize) -> Option<()> {
    let (head, value) = string.split_at_mut(string.len() - length);
    if value.is_empty() || value.len() > AUTHORITY_BYTES_MAX {
        return None;
    }
    let decoded = if head[0] & IS_HUFFMAN != 0 { huffman_decode(value)? } else { value.to_vec() };
    // The new value has `length` bytes, and must not be longer than the decoded old one. The module's comment explains
    // why.
    if Authority::try_from(&decoded[..]).is_ok() || decoded.len() < value.len() {
        return None;
    }
    head[0] &= !IS_HUFFMAN;
    value.fill(b'x');
    Some(())
}

/// Reads the HPACK integer at `position`, and moves `position` to its end. The integer begins in the last `prefix_bits`
/// bits of the first byte. Returns `None` if the integer is incomplete or longer than four bytes. No length in a frame
/// needs more.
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
    for shift in [0, 7, 14] {
        let byte = next()?;
        value += (byte & 0x7f) << shift;
        if byte & 0x80 == 0 {
            return Some(value);
        }
    }
    None
}

/// Moves `position` from the beginning of an encoded string to its end. Returns the length of the string's value.
fn skip_string(block: &[u8], position: &mut usize) -> Option<usize> {
    let length = read_integer(block, position, 7)?;
    *position += length;
    (*position <= block.len()).then_some(length)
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
    use crate::http::filtered_socket;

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
        let second_authority = [&host[..], &literal_field(0x41, 0, b"http://a")].concat();
        for block in [&host, &no_authority[..], incomplete_header, &second_authority] {
            let bytes = connection_bytes(4, block);
            assert_eq!(filter_in_chunks(&bytes, 1000), (bytes, State::PassThrough));
        }
        for not_http2 in [&b"GET http://a/ HTTP/1.1\r\n\r\n"[..], b"PRI * HTTP/1.1\r\n", b"P"] {
            assert_eq!(filter_in_chunks(not_http2, 3).0, not_http2);
        }
    }

    #[test]
    fn overwritten_authorities_keep_their_length() {
        let before = [&[0x3f, 0xe1, 0x1f, 0x83, 0x86][..], &literal_field(0x04, 0, b"/v"), b"\x00\x01a\x01b"].concat();
        let cases: [(u8, &[u8]); 5] =
            [(0x80, &HUFFMAN_URL), (0, b"http://a"), (0, b"127.0.0.1:2379/"), (0, b"/tmp/a.sock:1"), (0, b"unix://x")];
        for (huffman, value) in cases {
            for first in [0x41, 0x01, 0x11] {
                let block = [&before[..], &literal_field(first, huffman, value), &[0x88]].concat();
                let expected = [&before[..], &literal_field(first, 0, &vec![b'x'; value.len()]), &[0x88]].concat();
                let padded = |block: &[u8]| [&[3, 0, 0, 0, 0, 9], block, &[0; 3]].concat();
                for (flags, block, expected) in
                    [(4, block.clone(), expected.clone()), (0x2c, padded(&block), padded(&expected))]
                {
                    // The second request repeats the literal instead of using an index, as if the client had removed
                    // the header from its dynamic table.
                    let twice = |block: &[u8]| [connection_bytes(flags, block), frame(HEADERS, flags, block)].concat();
                    for size in [1, 7, 10_000] {
                        assert_eq!(
                            filter_in_chunks(&twice(&block), size),
                            (twice(&expected), State::Replacing),
                            "{value:?}"
                        );
                    }
                }
            }
        }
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
            assert_eq!(unchunked.len(), bytes.len());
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
        let io = TokioIo::new(filtered_socket(socket));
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
