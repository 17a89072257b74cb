//! Converts strings that are not valid UTF-8. Protobuf forbids such strings and prost rejects them, but members of
//! etcd 3.4 and 3.5 accept them from clients and write them into the log.
//!
//! This module replaces each invalid byte with a character that Unicode reserves for private use. Different strings
//! therefore stay different, and the original bytes can be restored.

use std::sync::LazyLock;

use bytes::Bytes;
use prost::{
    DecodeError,
    encoding::{self, DecodeContext, WireType},
};
use prost_reflect::{DescriptorPool, MessageDescriptor};

/// An invalid byte `b` is replaced with the character `REPLACEMENT_BASE + b`. Only bytes above 127 can be invalid.
const REPLACEMENT_BASE: u32 = 0x10_ff00;

static MESSAGES: LazyLock<DescriptorPool> =
    LazyLock::new(|| DescriptorPool::decode(actd_client::pb::DESCRIPTORS).expect("the build writes valid descriptors"));

/// Returns the descriptor of the message type with this full name.
pub fn descriptor(name: &str) -> MessageDescriptor {
    MESSAGES.get_message_by_name(name).expect("the message is defined in proto/")
}

/// Converts bytes to a string. Replaces each invalid byte with a character for private use.
pub fn from_bytes(bytes: &[u8]) -> String {
    let mut text = String::with_capacity(bytes.len());
    for chunk in bytes.utf8_chunks() {
        text.push_str(chunk.valid());
        text.extend(chunk.invalid().iter().filter_map(|byte| char::from_u32(REPLACEMENT_BASE + u32::from(*byte))));
    }
    text
}

/// Restores the bytes that [`from_bytes`] converted.
pub fn to_bytes(text: &str) -> Bytes {
    let mut bytes = Vec::with_capacity(text.len());
    for c in text.chars() {
        match u8::try_from(u32::from(c).wrapping_sub(REPLACEMENT_BASE)) {
            Ok(byte) if byte >= 128 => bytes.push(byte),
            _ => bytes.extend_from_slice(c.encode_utf8(&mut [0; 4]).as_bytes()),
        }
    }
    bytes.into()
}

/// Reads the value of a length-delimited field. The field's number and wire type must have been read before.
pub(crate) fn read_length_delimited(data: &mut Bytes) -> Result<Bytes, DecodeError> {
    let mut value = Bytes::new();
    encoding::bytes::merge(WireType::LengthDelimited, &mut value, data, DecodeContext::default())?;
    Ok(value)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_bytes_are_restored() {
        for bytes in [
            &b""[..],
            b"name",
            "p\u{e4}ss \u{10ffff}".as_bytes(),
            b"p\xe4ss",
            b"\xff\xfe",
            b"\x80a\xc3",
            b"\xf0\x9f\x92",
        ] {
            let text = from_bytes(bytes);
            if std::str::from_utf8(bytes).is_ok() {
                assert_eq!(text.as_bytes(), bytes);
            } else {
                assert_eq!(to_bytes(&text), bytes, "{text:?}");
            }
        }
        assert_eq!(to_bytes("p\u{e4}ss"), "p\u{e4}ss");
    }
}
