//! Joins small DATA frames before the HTTP/2 library reads them.
//!
//! The library closes a connection on which about 9,000 small frames wait to be read, because each of them occupies far
//! more memory than it counts for flow control. But a Go client sends each message in a frame of its own, and renews
//! all its leases at once. So a client with 10,000 leases would lose its connection, and then its leases.
//!
//! Frame boundaries within a stream have no meaning for gRPC or HTTP, and neither has the order of the data of
//! different streams. Only frames that have arrived in one read, with no other kind of frame between them, are joined.
//! So nothing waits here, and the library's limit still protects the server from all other small frames. A client can
//! still reach that limit if it sends other kinds of frames between its small DATA frames.

use super::frames::{DATA, Frame, HEAD_BYTES, LENGTH_BYTES, PAYLOAD_BYTES_MAX};

/// Joins the DATA frames of each stream. `bytes` must start with a frame, and may end with an incomplete one. Returns
/// the new length of `bytes`.
pub(super) fn join(bytes: &mut [u8]) -> usize {
    let mut start = 0;
    while let Some(first) = Frame::parse(&bytes[start..]) {
        let first_bytes = first.bytes.len();
        let data_bytes = leading_data_frames(&bytes[start..]).map(|frame| frame.bytes.len()).sum::<usize>();
        sort_by_stream(&mut bytes[start..start + data_bytes]);
        start += data_bytes.max(first_bytes);
    }
    join_neighbours(bytes)
}

/// Returns the complete DATA frames without flags at the start of `bytes`.
fn leading_data_frames(mut bytes: &[u8]) -> impl Iterator<Item = Frame<'_>> {
    std::iter::from_fn(move || {
        let frame = Frame::parse(bytes).filter(is_data_without_flags)?;
        bytes = &bytes[frame.bytes.len()..];
        Some(frame)
    })
}

/// Makes neighbours of the frames of each stream, and keeps their order. `bytes` has only DATA frames without flags.
fn sort_by_stream(bytes: &mut [u8]) {
    if !leading_data_frames(bytes).is_sorted_by_key(|frame| frame.head.stream) {
        let mut frames = Vec::from_iter(leading_data_frames(bytes));
        frames.sort_by_key(|frame| frame.head.stream);
        let sorted = Vec::from_iter(frames.iter().map(|frame| frame.bytes)).concat();
        bytes.copy_from_slice(&sorted);
    }
}

fn join_neighbours(bytes: &mut [u8]) -> usize {
    let (mut read, mut written) = (0, 0);
    // Start of the last frame that was written.
    let mut previous_start = 0;
    while let Some(frame) = Frame::parse(&bytes[read..]) {
        let mut kept = read..read + frame.bytes.len();
        let previous = Frame::parse(&bytes[previous_start..written]);
        if let Some(previous) = previous.filter(|previous| can_join(previous, &frame)) {
            let joined_bytes = (previous.head.payload_bytes + frame.head.payload_bytes) as u32;
            bytes[previous_start..][..LENGTH_BYTES].copy_from_slice(&joined_bytes.to_be_bytes()[1..]);
            kept.start += HEAD_BYTES;
        } else {
            previous_start = written;
        }
        if kept.start != written {
            bytes.copy_within(kept.clone(), written);
        }
        read = kept.end;
        written += kept.len();
    }
    if read != written {
        bytes.copy_within(read.., written);
    }
    written + bytes.len() - read
}

/// Frames with flags have padding or end their stream, so they stay as they are.
fn is_data_without_flags(frame: &Frame<'_>) -> bool {
    frame.head.kind == DATA && frame.head.flags == 0
}

/// Empty frames are not joined, because the library has a limit for them.
fn can_join(first: &Frame<'_>, second: &Frame<'_>) -> bool {
    let are_data = is_data_without_flags(first) && is_data_without_flags(second);
    let (first, second) = (first.head, second.head);
    let have_payloads = first.payload_bytes > 0 && second.payload_bytes > 0;
    let fit_into_one_frame = first.payload_bytes + second.payload_bytes <= PAYLOAD_BYTES_MAX;
    are_data && first.stream == second.stream && have_payloads && fit_into_one_frame
}

#[cfg(test)]
mod tests {
    use super::{super::frames::HEADERS, *};

    fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
        [&(payload.len() as u32).to_be_bytes()[1..], &[kind, flags], &stream.to_be_bytes(), payload].concat()
    }

    fn data(stream: u32, payload: &[u8]) -> Vec<u8> {
        frame(DATA, 0, stream, payload)
    }

    fn joined(frames: &[Vec<u8>]) -> Vec<u8> {
        let mut bytes = frames.concat();
        let length = join(&mut bytes);
        bytes[..length].to_vec()
    }

    #[test]
    fn neighbours_of_one_stream_are_joined() {
        let headers = frame(HEADERS, 4, 5, b"h");
        let frames = [data(1, b"a"), data(1, b"bc"), data(1, b"d"), headers.clone(), data(3, b"e"), data(3, b"f")];
        let expected = [data(1, b"abcd"), headers, data(3, b"ef")].concat();
        let next = data(3, b"gh");
        for received in 0..next.len() {
            let incomplete = &next[..received];
            assert_eq!(joined(&[frames.concat(), incomplete.to_vec()]), [&expected, incomplete].concat());
        }
    }

    #[test]
    fn alternating_streams_are_joined_up_to_another_kind_of_frame() {
        let last = frame(DATA, 1, 3, b"e");
        let frames = [data(3, b"a"), data(1, b"b"), data(3, b"c"), data(1, b"d"), last.clone(), data(1, b"f")];
        assert_eq!(joined(&frames), [data(1, b"bd"), data(3, b"ac"), last, data(1, b"f")].concat());
    }

    #[test]
    fn a_reserved_bit_does_not_change_the_order_within_a_stream() {
        assert_eq!(joined(&[data(1 << 31 | 1, b"a"), data(1, b"b")]), data(1 << 31 | 1, b"ab"));
    }

    #[test]
    fn other_frames_stay_as_they_are() {
        let (last, padded) = (frame(DATA, 1, 1, b"a"), frame(DATA, 8, 1, b"\0a"));
        for frames in [
            [data(1, b"a"), data(3, b"b")],
            [data(1, b"a"), data(1, b"")],
            [data(1, b""), data(1, b"a")],
            [data(1, b"a"), last.clone()],
            [last.clone(), last],
            [padded.clone(), padded],
            [frame(HEADERS, 0, 1, b"a"), frame(HEADERS, 0, 1, b"b")],
        ] {
            assert_eq!(joined(&frames), frames.concat());
        }
    }

    #[test]
    fn a_joined_frame_is_never_too_large() {
        let full = vec![b'a'; PAYLOAD_BYTES_MAX];
        let frames = [data(1, &full[1..]), data(1, b"a"), data(1, b"b"), data(1, b"c")];
        assert_eq!(joined(&frames), [data(1, &full), data(1, b"bc")].concat());
    }
}
