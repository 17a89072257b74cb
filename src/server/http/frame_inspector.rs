//! Reads the headers of a connection's HTTP/2 frames, for what the library does not report. It counts the calls in
//! progress and their bytes, and detects clients that ping too often, by gRPC's rules for servers.
//!
//! A ping is early if the time since the previous ping is shorter than the minimum interval. While no call is open, the
//! minimum interval is two hours. The third early ping closes the connection. A response resets the number of early
//! pings.
//!
//! The library cannot change its settings later. So this module also has the SETTINGS frames of
//! [`crate::admission::backlog`], and hides their acknowledgements from the library.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use super::frames::{
    ACK, CONTINUATION, DATA, END_HEADERS, END_STREAM, GOAWAY, HEAD_BYTES, HEADERS, LENGTH_BYTES, PING, PREFACE,
    RST_STREAM, SETTINGS, StreamParser,
};

/// A type that HTTP/2 does not define, so the library ignores such a frame.
const IGNORED: u8 = 0xff;
/// The error code in a GOAWAY frame.
const ENHANCE_YOUR_CALM: u32 = 11;
/// Number of early pings that are tolerated.
const EARLY_PINGS_MAX: u32 = 2;
/// Minimum interval between pings while no call is open.
const IDLE_PING_INTERVAL_MIN: Duration = Duration::from_secs(2 * 3600);

/// Follows the frames of one connection, in both directions.
pub(crate) struct FrameInspector {
    min_interval: Duration,
    /// Number of bytes of the HTTP/2 preface that have not arrived. `None` if the connection uses another protocol.
    preface_left: Option<usize>,
    incoming: StreamParser,
    outgoing: StreamParser,
    /// For each open stream, the bytes in the DATA frames of its client.
    open_streams: BTreeMap<u32, usize>,
    /// The sum of the values in `open_streams`.
    pub request_bytes: usize,
    newest_stream: u32,
    /// The number of calls since the start of the connection.
    pub begun_calls: usize,
    /// Whether the client has acknowledged the SETTINGS frame of the library.
    pub has_settings: bool,
    /// Whether the server has sent a response, or a part of one, since the last ping.
    has_responded: bool,
    last_ping: Option<Instant>,
    early_pings: u32,
    /// Whether the headers of a request have arrived only in part.
    pub has_partial_headers: bool,
}

impl FrameInspector {
    pub(crate) fn new(min_interval: Duration) -> Self {
        Self {
            min_interval,
            preface_left: Some(PREFACE.len()),
            incoming: StreamParser::default(),
            outgoing: StreamParser::default(),
            open_streams: BTreeMap::new(),
            request_bytes: 0,
            newest_stream: 0,
            begun_calls: 0,
            has_settings: false,
            has_responded: false,
            last_ping: None,
            early_pings: 0,
            has_partial_headers: false,
        }
    }

    pub(crate) fn is_http2(&self) -> bool {
        self.preface_left == Some(0)
    }

    /// Number of calls whose response has not been sent completely.
    pub(crate) fn open_calls(&self) -> usize {
        self.open_streams.len()
    }

    /// Returns the position of the first frame that starts in `received`, the next bytes from an HTTP/2 client.
    pub(crate) fn first_frame_start(&self, received: &[u8]) -> Option<usize> {
        let mut parser = self.incoming.clone();
        let mut rest = received;
        if parser.received_head_bytes > 0 {
            parser.next(&mut rest)?;
        }
        let has_frame_start = self.is_http2() && parser.payload_left < rest.len();
        let parsed_bytes = received.len() - rest.len();
        has_frame_start.then(|| parsed_bytes + parser.payload_left)
    }

    /// Returns the position behind the head of each SETTINGS frame in `received`, the next bytes from an HTTP/2 client.
    /// Acknowledgements are left out.
    pub(crate) fn find_settings<'a>(&self, received: &'a [u8]) -> impl Iterator<Item = usize> + use<'a> {
        let mut parser = self.incoming.clone();
        let mut rest = received;
        std::iter::from_fn(move || {
            loop {
                let head = parser.next(&mut rest)?;
                if head.kind == SETTINGS && !head.has(ACK) {
                    return Some(received.len() - rest.len());
                }
            }
        })
    }

    /// Makes the library ignore up to `count_max` acknowledgements of SETTINGS in `received`, the next bytes from the
    /// client. Returns their number.
    pub(crate) fn hide_acknowledgements(&self, received: &mut [u8], count_max: usize) -> usize {
        let mut parser = self.incoming.clone();
        let (mut position, mut count) = (0, 0);
        while position < received.len() && count < count_max {
            let mut rest = &received[position..];
            let head_bytes = parser.next(&mut rest).map_or(parser.received_head_bytes, |_| HEAD_BYTES);
            position = received.len() - rest.len();
            let is_acknowledgement = match parser.head[..head_bytes] {
                // The flags have not arrived. But a client has no reason to send empty settings after its first ones.
                [0, 0, 0, SETTINGS] => true,
                [0, 0, 0, SETTINGS, flags, ..] => flags & ACK != 0,
                _ => false,
            };
            if is_acknowledgement && let Some(kind) = (position + LENGTH_BYTES).checked_sub(head_bytes) {
                received[kind] = IGNORED;
                count += 1;
            }
        }
        count
    }

    /// Inspects bytes from the client. Returns false if the client has sent too many pings.
    pub(crate) fn inspect_received(&mut self, mut bytes: &[u8], now: impl Fn() -> Instant) -> bool {
        let Some(left) = self.preface_left else { return true };
        let (preface, frames) = bytes.split_at(left.min(bytes.len()));
        if !PREFACE[PREFACE.len() - left..].starts_with(preface) {
            self.preface_left = None;
            return true;
        }
        self.preface_left = Some(left - preface.len());
        bytes = frames;
        let mut is_allowed = true;
        while let Some(head) = self.incoming.next(&mut bytes) {
            if matches!(head.kind, HEADERS | CONTINUATION) {
                self.has_partial_headers = !head.has(END_HEADERS);
            }
            match head.kind {
                HEADERS if head.stream > self.newest_stream => {
                    self.newest_stream = head.stream;
                    self.open_streams.insert(head.stream, 0);
                    self.begun_calls += 1;
                }
                SETTINGS if head.has(ACK) => self.has_settings = true,
                DATA => self.on_data(head.stream, head.payload_bytes),
                RST_STREAM => self.close_stream(head.stream),
                PING if !head.has(ACK) => is_allowed &= self.on_ping(now()),
                _ => {}
            }
        }
        is_allowed
    }

    /// Inspects bytes from the server.
    pub(crate) fn inspect_sent(&mut self, mut bytes: &[u8]) {
        if self.preface_left.is_none() {
            return;
        }
        while let Some(head) = self.outgoing.next(&mut bytes) {
            let is_response = matches!(head.kind, DATA | HEADERS);
            self.has_responded |= is_response;
            let ends_response = is_response && head.has(END_STREAM);
            if ends_response || head.kind == RST_STREAM {
                self.close_stream(head.stream);
            }
        }
    }

    fn on_data(&mut self, stream: u32, bytes: usize) {
        // The library discards the data of other streams.
        if let Some(stream_bytes) = self.open_streams.get_mut(&stream) {
            *stream_bytes += bytes;
            self.request_bytes += bytes;
        }
    }

    fn close_stream(&mut self, stream: u32) {
        self.request_bytes -= self.open_streams.remove(&stream).unwrap_or(0);
    }

    fn on_ping(&mut self, now: Instant) -> bool {
        let last_ping = self.last_ping.replace(now);
        if std::mem::take(&mut self.has_responded) {
            self.early_pings = 0;
            return true;
        }
        let min_interval = if self.open_streams.is_empty() { IDLE_PING_INTERVAL_MIN } else { self.min_interval };
        if last_ping.is_some_and(|last_ping| now < last_ping + min_interval) {
            self.early_pings += 1;
        }
        self.early_pings <= EARLY_PINGS_MAX
    }

    /// The GOAWAY frame for a client that pings too often. `None` if only a part of the previous frame has been sent.
    pub(crate) fn goaway_frame(&self) -> Option<Vec<u8>> {
        const REASON: &[u8] = b"too_many_pings";
        let mut frame = vec![0, 0, 8 + REASON.len() as u8, GOAWAY, 0, 0, 0, 0, 0];
        frame.extend(self.newest_stream.to_be_bytes());
        frame.extend(ENHANCE_YOUR_CALM.to_be_bytes());
        frame.extend(REASON);
        self.outgoing.is_at_frame_end().then_some(frame)
    }
}

/// Returns a SETTINGS frame with a new value of SETTINGS_MAX_CONCURRENT_STREAMS.
pub(crate) fn stream_limit_frame(streams: u32) -> [u8; HEAD_BYTES + 6] {
    const MAX_CONCURRENT_STREAMS: u8 = 3;
    let [a, b, c, d] = streams.to_be_bytes();
    [0, 0, 6, SETTINGS, 0, 0, 0, 0, 0, 0, MAX_CONCURRENT_STREAMS, a, b, c, d]
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIN_INTERVAL: Duration = Duration::from_secs(5);

    fn frame(kind: u8, flags: u8, stream: u32, payload: usize) -> Vec<u8> {
        let mut bytes = (payload as u32).to_be_bytes()[1..].to_vec();
        bytes.extend([kind, flags]);
        bytes.extend(stream.to_be_bytes());
        bytes.resize(HEAD_BYTES + payload, 0xff);
        bytes
    }

    /// A client whose frames pass through a [`FrameInspector`], and the current time of the test.
    struct Client(FrameInspector, Instant);

    impl Client {
        fn new() -> Self {
            let mut client = Self(FrameInspector::new(MIN_INTERVAL), Instant::now());
            assert!(client.sends(&[PREFACE.to_vec(), frame(4, 0, 0, 18)].concat()));
            client
        }

        /// Returns whether the limiter allows these bytes.
        fn sends(&mut self, bytes: &[u8]) -> bool {
            let now = self.1;
            // Chunks of 7 bytes also split the frame headers, which have 9 bytes.
            bytes.chunks(7).fold(true, |allowed, chunk| allowed & self.0.inspect_received(chunk, || now))
        }

        fn ping_after(&mut self, gap: Duration) -> bool {
            self.1 += gap;
            self.sends(&frame(PING, 0, 0, 8))
        }

        fn receives(&mut self, kind: u8, flags: u8, stream: u32) {
            frame(kind, flags, stream, 100).chunks(11).for_each(|chunk| self.0.inspect_sent(chunk));
        }
    }

    #[test]
    fn the_first_frame_is_found_wherever_a_read_ends() {
        let first = frame(DATA, 0, 1, 20);
        let bytes = [first.clone(), frame(DATA, 0, 1, 3)].concat();
        assert_eq!(FrameInspector::new(MIN_INTERVAL).first_frame_start(&bytes), None, "the protocol is not known yet");
        assert_eq!(Client::new().0.first_frame_start(&bytes), Some(0));
        for end in 1..=first.len() {
            let mut client = Client::new();
            assert!(client.sends(&bytes[..end]));
            assert_eq!(client.0.first_frame_start(&bytes[end..]), Some(first.len() - end));
            assert_eq!(client.0.first_frame_start(&first[end..]), None);
        }
    }

    #[test]
    fn only_the_expected_acknowledgements_are_hidden_wherever_a_read_ends() {
        let (acknowledgement, hidden) = (frame(SETTINGS, ACK, 0, 0), frame(IGNORED, ACK, 0, 0));
        let mut data = frame(DATA, 0, 1, HEAD_BYTES);
        data[HEAD_BYTES..].copy_from_slice(&acknowledgement);
        let settings = frame(SETTINGS, 0, 0, 6);
        let sent = [&data[..], &acknowledgement, &settings, &acknowledgement, &acknowledgement].concat();
        for read_bytes in 1..=sent.len() {
            let (mut client, mut received, mut expected) = (Client::new(), sent.clone(), 2);
            for read in received.chunks_mut(read_bytes) {
                expected -= client.0.hide_acknowledgements(read, expected);
                assert!(client.sends(read));
            }
            assert_eq!(received, [&data[..], &hidden, &settings, &hidden, &acknowledgement].concat(), "{read_bytes}");
        }
    }

    #[test]
    fn third_early_ping_is_rejected() {
        let mut client = Client::new();
        assert!(client.sends(&frame(HEADERS, 4, 1, 50)));
        let short_gap = MIN_INTERVAL - Duration::from_millis(1);
        assert!(client.ping_after(Duration::ZERO), "the first ping is never early");
        assert!(client.ping_after(short_gap) && client.ping_after(short_gap));
        assert!(!client.ping_after(short_gap));
    }

    #[test]
    fn pings_at_the_minimum_interval_are_allowed() {
        let mut client = Client::new();
        assert!(client.sends(&frame(HEADERS, 4, 1, 50)));
        assert!((0..100).all(|_| client.ping_after(MIN_INTERVAL)));
        // Acknowledgements of the server's pings do not count.
        assert!((0..100).all(|_| client.sends(&frame(PING, ACK, 0, 8))));
    }

    #[test]
    fn responses_reset_the_number_of_early_pings() {
        let mut client = Client::new();
        assert!(client.sends(&frame(HEADERS, 4, 1, 50)));
        for _ in 0..100 {
            assert!(client.ping_after(Duration::ZERO) && client.ping_after(Duration::ZERO));
            client.receives(DATA, 0, 1);
        }
        client.receives(PING, ACK, 0);
        assert!((0..3).all(|_| client.ping_after(Duration::ZERO)), "one ping after the response, and two early ones");
        assert!(!client.ping_after(Duration::ZERO), "acknowledgements do not reset the count");
    }

    #[test]
    fn minimum_ping_interval_is_two_hours_while_no_call_is_open() {
        for end in ["completed", "canceled", "reset"] {
            let mut client = Client::new();
            assert!(client.sends(&frame(HEADERS, 4, 1, 50)));
            match end {
                "completed" => client.receives(HEADERS, END_STREAM, 1),
                "canceled" => assert!(client.sends(&frame(RST_STREAM, 0, 1, 4))),
                _ => client.receives(RST_STREAM, 0, 1),
            }
            // The first ping is never early, and two early pings are tolerated.
            assert!(
                client.ping_after(MIN_INTERVAL) && client.ping_after(MIN_INTERVAL) && client.ping_after(MIN_INTERVAL),
                "{end}"
            );
            assert!(!client.ping_after(MIN_INTERVAL), "{end}");
        }
        let mut idle = Client::new();
        assert!((0..10).all(|_| idle.ping_after(IDLE_PING_INTERVAL_MIN)));
    }

    #[test]
    fn pings_are_checked_only_on_http2_connections() {
        let mut inspector = FrameInspector::new(MIN_INTERVAL);
        let ping = frame(PING, 0, 0, 8);
        assert!(inspector.inspect_received(b"PRI /health HTTP/1.1\r\n\r\n", Instant::now));
        assert!((0..10).all(|_| inspector.inspect_received(&ping, Instant::now)));
    }

    #[test]
    fn goaway_is_sent_between_frames() {
        let mut inspector = FrameInspector::new(MIN_INTERVAL);
        let response = frame(DATA, 0, 1, 100);
        inspector.inspect_sent(&response[..50]);
        assert_eq!(inspector.goaway_frame(), None);
        inspector.inspect_sent(&response[50..]);
        let goaway_frame = inspector.goaway_frame().expect("between two frames");
        let mut frames = StreamParser::default();
        let mut rest = goaway_frame.as_slice();
        assert_eq!(frames.next(&mut rest).map(|head| (head.kind, head.stream)), Some((GOAWAY, 0)));
        assert_eq!((rest.len(), frames.payload_left), (22, 22));
        assert_eq!(rest[4..], [&[0, 0, 0, 11][..], b"too_many_pings"].concat());
    }
}
