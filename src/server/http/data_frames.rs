//! Joins small DATA frames before the HTTP/2 library reads them.
//!
//! The library closes a connection on which about 9,000 small frames wait to be read, because each of them occupies far
//! more memory than it counts for flow control. But a Go client sends each message in a frame of its own, and renews all
//! its leases at once. So a client with 10,000 leases would lose its connection, and then its leases.
//!
//! Frame boundaries within a stream have no meaning for gRPC or HTTP. Only neighbours that have arrived in one read are
//! joined, so nothing waits here, and the library's limit still protects the server from all other small frames. Two
//! streams whose frames alternate can still reach that limit.

use super::{
    authority::FRAME_BYTES_MAX,
    pings::{DATA, FRAME_HEAD_BYTES},
};

/// Size of the field with the payload's length, at the start of a frame.
const LENGTH_BYTES: usize = 3;

/// Joins consecutive DATA frames of the same stream. `bytes` must start with a frame, and may end with an incomplete one.
/// Returns the new length of `bytes`.
pub(super) fn join(bytes: &mut [u8]) -> usize {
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

/// Frames with flags have padding or end their stream, so they stay as they are. So do empty frames, because the library
/// has a limit for them.
fn can_join(first: &[u8], second: &[u8]) -> bool {
    let kind_flags_and_stream = LENGTH_BYTES..FRAME_HEAD_BYTES;
    let is_data_without_flags = first[LENGTH_BYTES..].starts_with(&[DATA, 0]);
    let is_same_kind_and_stream = || first[kind_flags_and_stream.clone()] == second[kind_flags_and_stream.clone()];
    let have_payloads = first.len().min(second.len()) > FRAME_HEAD_BYTES;
    let fit_into_one_frame = first.len() + second.len() <= FRAME_BYTES_MAX + 2 * FRAME_HEAD_BYTES;
    is_data_without_flags && is_same_kind_and_stream() && have_payloads && fit_into_one_frame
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
