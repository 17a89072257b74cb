//! Encoded records. A key-value record is encoded once and then copied into all responses and events.
//!
//! `RawKeyValue` and `RawEvent` replace the messages `mvccpb.KeyValue` and `mvccpb.Event` in the generated code. They
//! contain the encoded form, so a response with many keys needs no decoding. [`KeyValue`] is the decoded form.

use std::{
    ops::Deref,
    str::{self, Utf8Error},
};

use bytes::{Buf, BufMut, Bytes};
use prost::{
    DecodeError, Message,
    encoding::{self, DecodeContext, WireType, decode_varint, encode_key, encode_varint, skip_field},
};

/// `mvccpb.KeyValue` in decoded form: a key with its value. It derefs to the bytes of the value. In the store, its
/// encoding is the value of a row in `Bucket::Key`.
#[derive(Clone, PartialEq, Eq, Hash, Message)]
pub struct KeyValue {
    #[prost(bytes = "bytes", tag = "1")]
    pub key: Bytes,
    #[prost(int64, tag = "2")]
    pub create_revision: i64,
    #[prost(int64, tag = "3")]
    pub mod_revision: i64,
    #[prost(int64, tag = "4")]
    pub version: i64,
    #[prost(bytes = "bytes", tag = "5")]
    pub value: Bytes,
    #[prost(int64, tag = "6")]
    pub lease: i64,
}

impl KeyValue {
    pub fn to_raw(&self) -> RawKeyValue {
        RawKeyValue(Bytes::from(self.encode_to_vec()))
    }

    /// Returns the value as text.
    pub fn as_str(&self) -> Result<&str, Utf8Error> {
        str::from_utf8(&self.value)
    }
}

impl Deref for KeyValue {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.value
    }
}

/// `mvccpb.Event` in decoded form.
#[derive(Clone, PartialEq, Eq, Hash, Message)]
pub struct Event {
    /// 0 for a put, 1 for a delete.
    #[prost(int32, tag = "1")]
    pub kind: i32,
    #[prost(message, optional, tag = "2")]
    pub kv: Option<KeyValue>,
    #[prost(message, optional, tag = "3")]
    pub prev_kv: Option<KeyValue>,
}

impl Event {
    pub fn of(raw: &RawEvent) -> Result<Self, DecodeError> {
        Self::decode(raw.0.clone())
    }

    pub fn is_delete(&self) -> bool {
        self.kind == 1
    }
}

/// Defines a message type that stores the encoded message instead of its fields.
macro_rules! raw_message {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
        pub struct $name(pub Bytes);

        impl Message for $name {
            fn encode_raw(&self, buf: &mut impl BufMut) {
                // A buffer may keep a clone instead of a copy. For a few bytes, the copy is cheaper.
                if self.0.len() < 1 << 10 { buf.put_slice(&self.0) } else { buf.put(self.0.clone()) }
            }

            fn encoded_len(&self) -> usize {
                self.0.len()
            }

            fn merge_field(
                &mut self,
                tag: u32,
                wire_type: WireType,
                buf: &mut impl Buf,
                ctx: DecodeContext,
            ) -> Result<(), DecodeError> {
                append_field(&mut self.0, tag, wire_type, buf, ctx)
            }

            fn clear(&mut self) {
                self.0 = Bytes::new();
            }
        }
    };
}

/// Appends a received field to the encoded message `raw`. Only clients need this: servers send key-value records and
/// events, but never receive them.
fn append_field(
    raw: &mut Bytes,
    tag: u32,
    wire_type: WireType,
    buf: &mut impl Buf,
    ctx: DecodeContext,
) -> Result<(), DecodeError> {
    if !matches!(wire_type, WireType::Varint | WireType::LengthDelimited) {
        // Records and events have no fields of other types.
        return skip_field(wire_type, tag, buf, ctx);
    }
    let mut out = Vec::from(std::mem::take(raw));
    encode_key(tag, wire_type, &mut out);
    if wire_type == WireType::Varint {
        encode_varint(decode_varint(buf)?, &mut out);
    } else {
        let mut field = Vec::new();
        encoding::bytes::merge(wire_type, &mut field, buf, ctx)?;
        encode_varint(field.len() as u64, &mut out);
        out.extend_from_slice(&field);
    }
    *raw = out.into();
    Ok(())
}

raw_message!(
    /// An encoded `mvccpb.KeyValue`.
    RawKeyValue
);
raw_message!(
    /// An encoded `mvccpb.Event`.
    RawEvent
);

impl RawKeyValue {
    /// Decodes the record. Fails only if the stored bytes are damaged.
    pub fn decode_record(&self) -> Result<KeyValue, DecodeError> {
        KeyValue::decode(self.0.clone())
    }
}

/// Field numbers of `mvccpb.Event`: 1 is `type` (0 for a put, 1 for a delete), 2 is `kv`, and 3 is `prev_kv`.
impl RawEvent {
    /// Encodes an event from encoded records.
    pub fn new(delete: bool, kv: &RawKeyValue, prev_kv: Option<&RawKeyValue>) -> Self {
        let mut buf = Vec::with_capacity(Self::len_of(delete, kv, prev_kv));
        Self::write(delete, kv, prev_kv, &mut buf);
        Self(buf.into())
    }

    /// Like [`Self::new`], but appends the event to `buf`.
    pub fn write(delete: bool, kv: &RawKeyValue, prev_kv: Option<&RawKeyValue>, buf: &mut Vec<u8>) {
        if delete {
            encoding::uint32::encode(1, &1, buf);
        }
        encoding::message::encode(2, kv, buf);
        if let Some(prev) = prev_kv {
            encoding::message::encode(3, prev, buf);
        }
    }

    /// Returns the size of the event that [`Self::new`] creates.
    pub fn len_of(delete: bool, kv: &RawKeyValue, prev_kv: Option<&RawKeyValue>) -> usize {
        let type_len = if delete { encoding::uint32::encoded_len(1, &1) } else { 0 };
        let prev_len = prev_kv.map_or(0, |prev| encoding::message::encoded_len(3, prev));
        type_len + encoding::message::encoded_len(2, kv) + prev_len
    }

    /// Returns the key of an event that [`Self::new`] has encoded, without decoding the rest.
    pub fn key(&self) -> Option<&[u8]> {
        Self::key_in(&self.0)
    }

    /// Like [`Self::key`], for the bytes of an event.
    pub fn key_in(event: &[u8]) -> Option<&[u8]> {
        // Skip the event type (only a delete has one), then the tags and lengths of the record and of its key.
        let event = event.strip_prefix(&[0x08, 1]).unwrap_or(event);
        let mut record = event.strip_prefix(&[0x12])?;
        decode_varint(&mut record).ok()?;
        let mut key = record.strip_prefix(&[0x0a])?;
        let len = decode_varint(&mut key).ok()?;
        key.get(..usize::try_from(len).ok()?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_key_of_an_event_is_found() {
        let key = vec![b'k'; 300];
        let record = KeyValue { key: key.clone().into(), value: "v".into(), ..KeyValue::default() }.to_raw();
        for is_delete in [false, true] {
            assert_eq!(RawEvent::new(is_delete, &record, Some(&record)).key(), Some(&key[..]));
        }
        assert_eq!(RawEvent::default().key(), None);
    }

    #[test]
    fn raw_messages_are_encoded_like_the_messages_that_they_replace() {
        let kv =
            KeyValue { key: "k".into(), create_revision: 2, mod_revision: 3, version: 2, value: "v".into(), lease: 7 };
        let raw = kv.to_raw();
        assert_eq!(raw.encode_to_vec(), kv.encode_to_vec());
        assert_eq!(raw.decode_record().unwrap(), kv);
        assert_eq!(RawKeyValue::decode(raw.0.clone()).unwrap(), raw);
        // The decoder ignores the unknown field 15, which is a 32-bit number.
        let with_unknown_field = [&raw.0[..], &[0x7d, 0, 0, 0, 0]].concat();
        assert_eq!(RawKeyValue::decode(&with_unknown_field[..]).unwrap(), raw);

        let event = RawEvent::new(true, &raw, Some(&raw));
        assert_eq!(&event.0[..2], &[0x08, 1]);
        assert_eq!(event.0[2], 0x12);
        assert_eq!(event.encoded_len(), 2 + 2 * (2 + raw.0.len()));
    }
}
