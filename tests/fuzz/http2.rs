//! Passes the frames of a client through the filters in front of the HTTP/2 library. These replace invalid authorities, join
//! small frames and count pings. They must change nothing else, however the bytes are split into reads.

use actd_server::http::filtered_socket;
use futures_util::FutureExt;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::{input::Input, memory};

const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
const HEAD_BYTES: usize = 9;
const DATA: u8 = 0;
const HEADERS: u8 = 1;
const PING: u8 = 6;
const CONTINUATION: u8 = 9;
const END_HEADERS: u8 = 4;
const AUTHORITY_NAMES: [&[u8]; 4] = [b"\x41", b"\x01", b"\x40\x0a:authority", b"\x7e"];
/// Encoded values of `:authority`. The last one is `http://127.0.0.1:2379` in the Huffman code.
const AUTHORITIES: [&[u8]; 3] =
    [b"\x06a:2379", b"\x08http://a", b"\x8f\x9d\x29\xae\xe3\x0c\x04\x4e\xae\x05\xc0\xb8\x6e\x09\x97\x5f"];

#[derive(Clone, Debug, PartialEq)]
struct Frame {
    kind: u8,
    flags: u8,
    stream: [u8; 4],
    payload: Vec<u8>,
}

impl Frame {
    fn generate(input: &mut Input) -> Self {
        let other_kind = input.below(10) as u8;
        let kind = input.choose(&[DATA, DATA, DATA, HEADERS, PING, PING, other_kind]);
        let mut payload = match kind {
            HEADERS => [&[0x83, 0x86][..], input.choose(&AUTHORITY_NAMES), input.choose(&AUTHORITIES)].concat(),
            _ if input.one_in(50) => vec![7; (16 << 10) + 2 - input.below(20)],
            _ => input.bytes(10),
        };
        if input.one_in(4) {
            input.damage(&mut payload);
        }
        let usual_flags = if kind == HEADERS { END_HEADERS } else { 0 };
        let flags = if input.one_in(4) { input.below(64) as u8 } else { usual_flags };
        Self { kind, flags, stream: [0, 0, 0, input.choose(&[1, 1, 1, 3])], payload }
    }

    fn encode(&self) -> Vec<u8> {
        let length = (self.payload.len() as u32).to_be_bytes();
        [&length[1..], &[self.kind, self.flags], &self.stream, &self.payload].concat()
    }

    /// Removes a complete frame from the start of `bytes`.
    fn take(bytes: &mut &[u8]) -> Option<Self> {
        let (&[a, b, c, kind, flags, mut stream @ ..], rest) = bytes.split_first_chunk::<HEAD_BYTES>()?;
        // Receivers ignore the reserved bit.
        stream[0] &= 0x7f;
        let (payload, rest) = rest.split_at_checked(u32::from_be_bytes([0, a, b, c]) as usize)?;
        *bytes = rest;
        Some(Self { kind, flags, stream, payload: payload.to_vec() })
    }

    fn is_plain_data(&self) -> bool {
        self.kind == DATA && self.flags == 0
    }
}

/// Returns the frames of a connection, and the remaining bytes. Plain DATA frames in a row are sorted by stream, and joined.
fn parse(bytes: &[u8]) -> (Vec<Frame>, &[u8]) {
    let Some(mut rest) = bytes.strip_prefix(PREFACE) else { return (Vec::new(), bytes) };
    let mut frames = Vec::from_iter(std::iter::from_fn(|| Frame::take(&mut rest)));
    for data in frames.chunk_by_mut(|first, second| first.is_plain_data() && second.is_plain_data()) {
        data.sort_by_key(|frame| frame.stream);
    }
    frames.dedup_by(|frame, previous| {
        let is_joined = previous.is_plain_data() && frame.is_plain_data() && previous.stream == frame.stream;
        if is_joined {
            previous.payload.append(&mut frame.payload);
        }
        is_joined
    });
    (frames, rest)
}

/// Returns what the library reads, or `None` if the filters close the connection.
fn filter(input: &mut Input, mut sent: &[u8]) -> Option<Vec<u8>> {
    let (mut client, socket) = tokio::io::duplex(usize::MAX);
    let mut socket = filtered_socket(socket);
    let mut received = Vec::new();
    loop {
        let mut buffer = vec![0; input.choose(&[20_000, 20_000, 40, 1])];
        match socket.read(&mut buffer).now_or_never().map(Result::unwrap) {
            Some(0) => return socket.write(&[]).now_or_never().unwrap().is_ok().then_some(received),
            Some(length) => received.extend(&buffer[..length]),
            None if sent.is_empty() => client.shutdown().now_or_never().unwrap().unwrap(),
            None => {
                let length = if input.one_in(2) { 1 + input.below(60) } else { sent.len() };
                let chunk = sent.split_off(..length.min(sent.len())).unwrap();
                client.write_all(chunk).now_or_never().unwrap().unwrap();
                if input.one_in(8) {
                    socket.write_all(&Frame::generate(input).encode()).now_or_never().unwrap().unwrap();
                }
            }
        }
    }
}

pub fn filter_frames(input: &mut Input) -> &'static str {
    let mut sent = PREFACE.to_vec();
    for _ in 0..input.below(24) {
        sent.extend(Frame::generate(input).encode());
    }
    if input.one_in(3) {
        input.damage(&mut sent);
    }
    let received = memory::with_limit((256 << 10) + 8 * sent.len(), || filter(input, &sent));
    let (sent_frames, sent_rest) = parse(&sent);
    let Some(received) = received else {
        // The ping that closes the connection may be incomplete.
        assert!(sent_frames.iter().filter(|frame| frame.kind == PING).count() >= 2, "closed without a reason");
        return "closed";
    };
    let (frames, rest) = parse(&received);
    assert_eq!((frames.len(), rest), (sent_frames.len(), sent_rest));
    let mut result = if received == sent { "unchanged" } else { "joined" };
    for (frame, sent) in frames.iter().zip(&sent_frames).filter(|(frame, sent)| frame != sent) {
        assert!(matches!(frame.kind, HEADERS | CONTINUATION), "{sent:?} has become {frame:?}");
        assert_eq!(frame.encode()[3..HEAD_BYTES], sent.encode()[3..HEAD_BYTES]);
        assert!(frame.payload.len() <= sent.payload.len(), "{sent:?} has become {frame:?}");
        if frame.kind == HEADERS && frame.flags & END_HEADERS != 0 {
            let is_replaced_at = |start| {
                let (before, after) = frame.payload.split_at(start);
                sent.payload.starts_with(before)
                    && after.strip_prefix(b"\x01x").is_some_and(|after| sent.payload.ends_with(after))
            };
            assert!((0..frame.payload.len()).any(is_replaced_at), "{sent:?} has become {frame:?}");
        }
        result = "authority replaced";
    }
    result
}
