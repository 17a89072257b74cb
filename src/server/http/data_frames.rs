//! Joins small DATA frames before the HTTP/2 library reads them.
//!
//! The library closes a connection on which about 9,000 small frames wait to be read, because each of them occupies far
//! more memory than it counts for flow control. But a Go client sends each message in a frame of its own, and renews all
//! its leases at once. So a client with 10,000 leases would lose its connection, and then its leases.
//!
//! Frame boundaries within a stream have no meaning for gRPC or HTTP, and neither has the order of the data of different
//! streams. Only frames that have arrived in one read, with no other kind of frame between them, are joined. So nothing waits
//! here, and the library's limit still protects the server from all other small frames. A client can still reach that limit if
//! it sends other kinds of frames between its small DATA frames.

use super::{
    authority::FRAME_BYTES_MAX,
    pings::{DATA, FRAME_HEAD_BYTES},
};

/// Size of the field with the payload's length, at the start of a frame.
const LENGTH_BYTES: usize = 3;

/// Joins the DATA frames of each stream. `bytes` must start with a frame, and may end with an incomplete one. Returns the new
/// length of `bytes`.
pub(super) fn join(bytes: &mut [u8]) -> usize {
    let mut start = 0;
    while let Some(length) = complete_frame_length(&bytes[start..]) {
        let data_bytes = leading_data_frames(&bytes[start..]).map(<[u8]>::len).sum::<usize>();
        sort_by_stream(&mut bytes[start..start + data_bytes]);
        start += data_bytes.max(length);
    }
    join_neighbours(bytes)
}

/// Returns the complete DATA frames without flags at the start of `bytes`.
fn leading_data_frames(mut bytes: &[u8]) -> impl Iterator<Item = &[u8]> {
    let frames = std::iter::from_fn(move || bytes.split_off(..complete_frame_length(bytes)?));
    frames.take_while(|frame| is_data_without_flags(frame))
}

/// Makes neighbours of the frames of each stream, and keeps their order. `bytes` has only DATA frames without flags.
fn sort_by_stream(bytes: &mut [u8]) {
    if !leading_data_frames(bytes).is_sorted_by_key(stream_of) {
        let mut frames = Vec::from_iter(leading_data_frames(bytes));
        frames.sort_by_key(|frame| stream_of(frame));
        let sorted = frames.concat();
        bytes.copy_from_slice(&sorted);
    }
}

fn join_neighbours(bytes: &mut [u8]) -> usize {
    let (mut read, mut written) = (0, 0);
    // Start of the last frame that was written.
    let mut previous = None;
    while let Some(length) = complete_frame_length(&bytes[read..]) {
        let payload_bytes = length - FRAME_HEAD_BYTES;
        let mut kept = read..read + length;
        match previous.filter(|&start| can_join(&bytes[start..written], &bytes[kept.clone()])) {
            Some(start) => {
                let joined_bytes = (written - start - FRAME_HEAD_BYTES + payload_bytes) as u32;
                bytes[start..start + LENGTH_BYTES].copy_from_slice(&joined_bytes.to_be_bytes()[1..]);
                kept.start += FRAME_HEAD_BYTES;
            }
            None => previous = Some(written),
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

fn complete_frame_length(bytes: &[u8]) -> Option<usize> {
    let [a, b, c] = *bytes.first_chunk()?;
    Some(FRAME_HEAD_BYTES + u32::from_be_bytes([0, a, b, c]) as usize).filter(|length| *length <= bytes.len())
}

/// Frames with flags have padding or end their stream, so they stay as they are.
fn is_data_without_flags(frame: &[u8]) -> bool {
    frame[LENGTH_BYTES..].starts_with(&[DATA, 0])
}

/// The highest bit of the field is reserved, and receivers ignore it.
fn stream_of(frame: &[u8]) -> u32 {
    u32::from_be_bytes([frame[5] & 0x7f, frame[6], frame[7], frame[8]])
}

/// Empty frames are not joined, because the library has a limit for them.
fn can_join(first: &[u8], second: &[u8]) -> bool {
    let are_data = is_data_without_flags(first) && is_data_without_flags(second);
    let have_payloads = first.len().min(second.len()) > FRAME_HEAD_BYTES;
    let fit_into_one_frame = first.len() + second.len() <= FRAME_BYTES_MAX + 2 * FRAME_HEAD_BYTES;
    are_data && stream_of(first) == stream_of(second) && have_payloads && fit_into_one_frame
}

#[cfg(test)]
mod tests {
    use super::{super::pings::HEADERS, *};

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
        let full = vec![b'a'; FRAME_BYTES_MAX];
        let frames = [data(1, &full[1..]), data(1, b"a"), data(1, b"b"), data(1, b"c")];
        assert_eq!(joined(&frames), [data(1, &full), data(1, b"bc")].concat());
    }
}
