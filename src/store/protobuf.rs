//! Decodes protobuf messages that etcd has written, but that prost rejects.
//!
//! etcd keeps the parts of a client's request that it does not understand, and writes them into the log and into the
//! rows of users and roles: unknown fields, groups of any depth, and since release 3.7 known fields with the wrong wire
//! type. They have no effect there, so this module skips them. Older releases hardly check what they skip, so neither
//! does this module. They also accept strings that are not UTF-8, see [`text`].

use bytes::{Buf, Bytes};
use prost::{
    Message,
    encoding::{WireType, encode_key, encode_varint},
};
use prost_reflect::{Kind, MessageDescriptor};

use crate::text;

const VARINT_BYTES_MAX: usize = 10;

#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error("a field is incomplete or invalid")]
    InvalidField,
    #[error("its transactions are nested too deeply")]
    TooDeep,
    #[error(transparent)]
    Prost(#[from] prost::DecodeError),
}

pub(crate) struct Field {
    pub number: u32,
    pub wire_type: WireType,
    /// The encoded value, without its length. Empty for a group.
    pub value: Bytes,
}

impl Field {
    /// Returns whether this field has the number `number`, and the wire type of a message.
    pub(crate) fn is_message(&self, number: u32) -> bool {
        self.number == number && self.wire_type == WireType::LengthDelimited
    }
}

/// Splits a message into its fields.
pub(crate) fn fields(data: &Bytes) -> Result<Vec<Field>, Error> {
    let mut rest = data.clone();
    let mut fields = Vec::new();
    let mut open_groups = 0_usize;
    while rest.has_remaining() {
        let field = read_field(&mut rest).ok_or(Error::InvalidField)?;
        match field.wire_type {
            WireType::StartGroup => open_groups += 1,
            WireType::EndGroup => open_groups = open_groups.checked_sub(1).ok_or(Error::InvalidField)?,
            _ => {}
        }
        if open_groups == 0 {
            fields.push(field);
        }
    }
    if open_groups == 0 { Ok(fields) } else { Err(Error::InvalidField) }
}

fn read_field(rest: &mut Bytes) -> Option<Field> {
    let key = read_varint(rest)?;
    let wire_type = WireType::try_from(key & 7).ok()?;
    let length = match wire_type {
        WireType::Varint => varint_length(rest)?,
        WireType::ThirtyTwoBit => 4,
        WireType::SixtyFourBit => 8,
        WireType::LengthDelimited => usize::try_from(read_varint(rest)?).ok()?,
        WireType::StartGroup | WireType::EndGroup => 0,
    };
    // No known field has such a high number.
    let number = u32::try_from(key >> 3).unwrap_or(u32::MAX);
    (length <= rest.len()).then(|| Field { number, wire_type, value: rest.split_to(length) })
}

fn varint_length(data: &[u8]) -> Option<usize> {
    data.iter().take(VARINT_BYTES_MAX).position(|byte| *byte < 0x80).map(|last| last + 1)
}

/// Unlike prost, ignores the bits that do not fit into the result.
fn read_varint(rest: &mut Bytes) -> Option<u64> {
    let length = varint_length(rest)?;
    let number = rest[..length].iter().rev().fold(0, |number, byte| number << 7 | u64::from(byte & 0x7f));
    rest.advance(length);
    Some(number)
}

/// Decodes a message. `name` is the full name of its type, which must not contain transactions.
pub(crate) fn decode<M: Message + Default>(name: &str, data: &Bytes) -> Result<M, Error> {
    M::decode(data.clone()).or_else(|_| {
        let repaired = repair(&text::descriptor(name), fields(data)?)?;
        Ok(M::decode(repaired)?)
    })
}

/// Encodes those `fields` of a message that have an effect, in a form that prost accepts. They must not contain
/// transactions, because this function does not limit its recursion.
pub(crate) fn repair(message: &MessageDescriptor, fields: impl IntoIterator<Item = Field>) -> Result<Bytes, Error> {
    let mut repaired = Vec::new();
    for Field { number, wire_type, value } in fields {
        // No message in the log has a list of numbers, which could have two wire types.
        let kind = message.get_field(number).map(|field| field.kind()).filter(|kind| kind.wire_type() == wire_type);
        let value = match kind {
            Some(Kind::String) => text::from_bytes(&value).into(),
            Some(Kind::Message(inner)) => repair(&inner, self::fields(&value)?)?,
            Some(_) => value,
            None => continue,
        };
        encode_key(number, wire_type, &mut repaired);
        if wire_type == WireType::LengthDelimited {
            encode_varint(value.len() as u64, &mut repaired);
        }
        repaired.extend_from_slice(&value);
    }
    Ok(repaired.into())
}

/// Returns whether all fields of a message are known and have the right wire type, and whether it has at most `levels`
/// levels.
pub(crate) fn has_only_known_fields(message: &MessageDescriptor, data: &Bytes, levels: usize) -> bool {
    let is_known = |field: &Field| match message.get_field(field.number).map(|known| known.kind()) {
        Some(kind) if kind.wire_type() != field.wire_type => false,
        Some(Kind::Message(inner)) => has_only_known_fields(&inner, &field.value, levels - 1),
        kind => kind.is_some(),
    };
    levels > 0 && fields(data).is_ok_and(|fields| fields.iter().all(is_known))
}
