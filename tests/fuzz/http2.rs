//! Passes the frames of a client through the filters in front of the HTTP/2 library. These replace invalid authorities,
//! join small frames, count pings, delay SETTINGS, and measure and limit the backlog. They must change nothing else,
//! however the bytes are split into reads.

use std::{
    future::poll_fn,
    pin::Pin,
    task::Poll,
    time::{Duration, Instant},
};

use actd_kit::web::clients::Client;
use actd_server::http::BufferedSocket;
use futures_util::FutureExt;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt, ReadBuf};

use crate::{input::Input, memory};

const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
const HEAD_BYTES: usize = 9;
const DATA: u8 = 0;
const HEADERS: u8 = 1;
const SETTINGS: u8 = 4;
const PING: u8 = 6;
const CONTINUATION: u8 = 9;
/// The type that the filters give to a frame that the library must ignore.
const IGNORED: u8 = 0xff;
const ACK: u8 = 1;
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
        let kind = input.choose(&[DATA, DATA, DATA, HEADERS, PING, PING, SETTINGS, SETTINGS, other_kind]);
        let mut payload = match kind {
            HEADERS => [&[0x83, 0x86][..], input.choose(&AUTHORITY_NAMES), input.choose(&AUTHORITIES)].concat(),
            SETTINGS => Vec::new(),
            _ if input.one_in(50) => vec![7; (16 << 10) + 2 - input.below(20)],
            _ => input.bytes(10),
        };
        if input.one_in(4) {
            input.damage(&mut payload);
        }
        let usual_flags = match kind {
            HEADERS => END_HEADERS,
            SETTINGS => input.choose(&[ACK, ACK, 0]),
            _ => 0,
        };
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

/// Returns the frames of a connection, and the remaining bytes. Plain DATA frames in a row are sorted by stream, and
/// joined.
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

/// What has passed the filters of a connection.
struct Filtered {
    /// What the library has read.
    received: Vec<u8>,
    /// The number of SETTINGS frames that the filters have sent to the client.
    own_frames: usize,
}

/// Returns `None` if the filters close the connection.
async fn filter(input: &mut Input<'_>, mut sent: &[u8]) -> Option<Filtered> {
    let ((mut client, socket), load) = (tokio::io::duplex(usize::MAX), Client::unlimited());
    let mut socket = BufferedSocket::with_all_filters(socket, load.clone());
    let (mut received, mut responses) = (Vec::new(), Vec::new());
    let (mut now, mut is_all_sent) = (Instant::now(), false);
    loop {
        if input.one_in(4) {
            let wait = Duration::from_millis(input.choose(&[50, 600]));
            load.note_wait(wait);
            now += wait;
        }
        let mut space = vec![0; input.choose(&[20_000, 20_000, 40, 1])];
        let mut buffer = ReadBuf::new(&mut space);
        let turn = poll_fn(|cx| {
            socket.begin_turn(cx, now);
            let read = Pin::new(&mut socket).poll_read(cx, &mut buffer).map(Result::unwrap);
            let is_open = !matches!(socket.poll_send(cx), Poll::Ready(Err(_)));
            if read.is_pending() && is_all_sent && is_open { Poll::Pending } else { Poll::Ready((read, is_open)) }
        });
        match turn.await {
            (_, false) => return None,
            (Poll::Ready(()), _) if buffer.filled().is_empty() => break,
            (Poll::Ready(()), _) => received.extend(buffer.filled()),
            (Poll::Pending, _) if sent.is_empty() => {
                client.shutdown().await.unwrap();
                is_all_sent = true;
            }
            (Poll::Pending, _) => {
                let length = if input.one_in(2) { 1 + input.below(60) } else { sent.len() };
                client.write_all(sent.split_off(..length.min(sent.len())).unwrap()).await.unwrap();
            }
        }
        if input.one_in(8) {
            // Only the filters send SETTINGS with a payload.
            let frame = Some(Frame::generate(input)).filter(|frame| frame.kind != SETTINGS);
            socket.write_all(&frame.as_ref().map_or(Vec::new(), Frame::encode)).await.ok()?;
            responses.extend(frame);
        }
        socket.flush().await.ok()?;
    }
    // This fails if the filters have closed the connection.
    let last = Frame { kind: PING, flags: ACK, stream: [0; 4], payload: Vec::new() };
    socket.write_all(&last.encode()).await.ok()?;
    socket.shutdown().await.ok()?;
    responses.push(last);

    let mut arrived = Vec::new();
    client.read_to_end(&mut arrived).now_or_never().unwrap().unwrap();
    let mut rest = &arrived[..];
    let (own, others): (Vec<_>, Vec<_>) =
        std::iter::from_fn(|| Frame::take(&mut rest)).partition(|frame| frame.kind == SETTINGS);
    assert!(others == responses && rest.is_empty(), "the frames of the server have changed");
    Some(Filtered { received, own_frames: own.len() })
}

pub fn filter_frames(input: &mut Input) -> &'static str {
    let mut sent = PREFACE.to_vec();
    for _ in 0..input.below(24) {
        let frame = Frame::generate(input).encode();
        // So many SETTINGS exceed their rate limit.
        let count = if frame[3] == SETTINGS && input.one_in(100) { 12 } else { 1 };
        sent.extend(frame.repeat(count));
    }
    if input.one_in(3) {
        input.damage(&mut sent);
    }
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
    let run = || runtime.block_on(tokio::task::unconstrained(filter(input, &sent)));
    let filtered = memory::with_limit((512 << 10) + 8 * sent.len(), run);
    let (sent_frames, sent_rest) = parse(&sent);
    let Some(Filtered { received, own_frames }) = filtered else {
        // The ping that closes the connection may be incomplete.
        assert!(sent_frames.iter().filter(|frame| frame.kind == PING).count() >= 2, "closed without a reason");
        return "closed";
    };
    let (frames, rest) = parse(&received);
    // The last acknowledgement may be hidden before it is complete.
    let is_rest_hidden = sent_rest.starts_with(&[0, 0, 0, SETTINGS]) && rest.starts_with(&[0, 0, 0, IGNORED]);
    assert!(frames.len() == sent_frames.len() && (rest == sent_rest || is_rest_hidden && rest[4..] == sent_rest[4..]));
    let mut hidden_frames = 0;
    let mut result = if received == sent { "unchanged" } else { "joined" };
    for (frame, sent) in frames.iter().zip(&sent_frames).filter(|(frame, sent)| frame != sent) {
        if sent.kind == SETTINGS {
            assert_eq!(*frame, Frame { kind: IGNORED, payload: Vec::new(), ..sent.clone() });
            hidden_frames += 1;
            assert!(hidden_frames <= own_frames && sent.payload.is_empty(), "{sent:?} was meant for the library");
            continue;
        }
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
    if hidden_frames > 0 { "acknowledgement hidden" } else { result }
}
