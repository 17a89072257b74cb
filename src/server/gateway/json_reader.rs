//! Converts JSON to encoded protobuf messages.
//!
//! The conversion follows protobuf's JSON mapping, but supports only the field types in etcd's requests. Like etcd, it
//! ignores unknown fields and unknown names of enum values, and refuses duplicate fields. The JSON parser of
//! `prost-reflect` accepts duplicates, so it is not used here. The encoded message is written while the JSON is parsed.

use std::{borrow::Cow, fmt};

use base64::{
    Engine, alphabet,
    engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig},
};
use prost::encoding::{WireType, encode_key, encode_varint};
use prost_reflect::{FieldDescriptor, Kind, MessageDescriptor};
use serde::de::{DeserializeSeed, Deserializer, Error, IgnoredAny, MapAccess, SeqAccess, Unexpected, Visitor};

/// Converts `json` to a message of type `message`, and appends the encoded message to `encoded`.
pub(crate) fn encode(message: &MessageDescriptor, json: &[u8], encoded: &mut Vec<u8>) -> serde_json::Result<()> {
    serde_json::Deserializer::from_slice(json).deserialize_map(MessageFields { message, encoded })
}

/// Converts the fields of one message.
struct MessageFields<'a> {
    message: &'a MessageDescriptor,
    encoded: &'a mut Vec<u8>,
}

impl<'de> Visitor<'de> for MessageFields<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<(), A::Error> {
        let mut seen = Vec::new();
        while let Some(name) = map.next_key::<Cow<str>>()? {
            let field = self.message.get_field_by_name(&name).or_else(|| self.message.get_field_by_json_name(&name));
            let Some(field) = field else {
                map.next_value::<IgnoredAny>()?;
                continue;
            };
            let is_set = map.next_value_seed(FieldValue { field: &field, encoded: self.encoded, is_element: false })?;
            // Two different fields of the same `oneof` also count as duplicates, because only one of them can be set.
            let slot =
                field.containing_oneof().map_or_else(|| field.name().to_owned(), |oneof| oneof.name().to_owned());
            if is_set && seen.contains(&slot) {
                return Err(A::Error::custom(format_args!("duplicate field {slot}")));
            }
            seen.extend(is_set.then_some(slot));
        }
        Ok(())
    }
}

/// Converts the value of a field, or one element of a list. Deserialization returns false if the value is ignored and
/// the field stays unset.
struct FieldValue<'a> {
    field: &'a FieldDescriptor,
    encoded: &'a mut Vec<u8>,
    is_element: bool,
}

/// Accepts base64 with and without padding.
const BASE64: GeneralPurposeConfig = GeneralPurposeConfig::new()
    .with_decode_allow_trailing_bits(true)
    .with_decode_padding_mode(DecodePaddingMode::Indifferent);
const STANDARD: GeneralPurpose = GeneralPurpose::new(&alphabet::STANDARD, BASE64);
const URL_SAFE: GeneralPurpose = GeneralPurpose::new(&alphabet::URL_SAFE, BASE64);

impl FieldValue<'_> {
    /// The type that the JSON value must have. `None` if it must be a list.
    fn kind(&self) -> Option<Kind> {
        (self.is_element || !self.field.is_list()).then(|| self.field.kind())
    }

    fn write_integer<E: Error>(self, value: i128, unexpected: Unexpected) -> Result<bool, E> {
        let varint = match self.kind() {
            Some(Kind::Int32 | Kind::Enum(_)) => i32::try_from(value).map(|value| value as u64).ok(),
            Some(Kind::Int64) => i64::try_from(value).map(|value| value as u64).ok(),
            Some(Kind::Uint32) => u32::try_from(value).map(u64::from).ok(),
            Some(Kind::Uint64) => u64::try_from(value).ok(),
            _ => None,
        };
        let varint = varint.ok_or_else(|| E::invalid_value(unexpected, &self))?;
        Ok(self.write_varint(varint))
    }

    fn write_varint(self, varint: u64) -> bool {
        encode_key(self.field.number(), WireType::Varint, self.encoded);
        encode_varint(varint, self.encoded);
        true
    }

    fn write_bytes(self, bytes: &[u8]) -> bool {
        encode_key(self.field.number(), WireType::LengthDelimited, self.encoded);
        encode_varint(bytes.len() as u64, self.encoded);
        self.encoded.extend_from_slice(bytes);
        true
    }
}

impl<'de> DeserializeSeed<'de> for FieldValue<'_> {
    type Value = bool;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<bool, D::Error> {
        deserializer.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for FieldValue<'_> {
    type Value = bool;

    fn expecting(&self, f: &mut fmt::Formatter) -> fmt::Result {
        let kind = match self.kind() {
            None => "a list",
            Some(Kind::Bool) => "a boolean",
            Some(Kind::String) => "a string",
            Some(Kind::Bytes) => "a string in base64",
            Some(Kind::Message(_)) => "an object",
            Some(Kind::Enum(_)) => "a name or a number",
            Some(_) => "an integer in range",
        };
        write!(f, "{kind} for the field {}", self.field.name())
    }

    fn visit_unit<E: Error>(self) -> Result<bool, E> {
        // Reject `null` in a list. If it were ignored in the conditions of a transaction, the transaction would write
        // unconditionally.
        if self.is_element { Err(E::invalid_type(Unexpected::Unit, &self)) } else { Ok(false) }
    }

    fn visit_bool<E: Error>(self, value: bool) -> Result<bool, E> {
        match self.kind() {
            Some(Kind::Bool) => Ok(self.write_varint(value.into())),
            _ => Err(E::invalid_type(Unexpected::Bool(value), &self)),
        }
    }

    fn visit_u64<E: Error>(self, value: u64) -> Result<bool, E> {
        self.write_integer(value.into(), Unexpected::Unsigned(value))
    }

    fn visit_i64<E: Error>(self, value: i64) -> Result<bool, E> {
        self.write_integer(value.into(), Unexpected::Signed(value))
    }

    fn visit_f64<E: Error>(self, value: f64) -> Result<bool, E> {
        if value.fract() == 0.0 {
            self.write_integer(value as i128, Unexpected::Float(value))
        } else {
            Err(E::invalid_value(Unexpected::Float(value), &self))
        }
    }

    fn visit_str<E: Error>(self, value: &str) -> Result<bool, E> {
        let unexpected = Unexpected::Str(value);
        match self.kind() {
            Some(Kind::String) => Ok(self.write_bytes(value.as_bytes())),
            Some(Kind::Bytes) => {
                let engine = if value.contains(['-', '_']) { &URL_SAFE } else { &STANDARD };
                let bytes = engine.decode(value).map_err(|_| E::invalid_value(unexpected, &self))?;
                Ok(self.write_bytes(&bytes))
            }
            Some(Kind::Enum(values)) => match values.get_value_by_name(value) {
                Some(value) => self.write_integer(value.number().into(), unexpected),
                None => Ok(false),
            },
            _ => match value.parse() {
                Ok(value) => self.write_integer(value, unexpected),
                Err(_) => Err(E::invalid_value(unexpected, &self)),
            },
        }
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<bool, A::Error> {
        if self.kind().is_some() {
            return Err(A::Error::invalid_type(Unexpected::Seq, &self));
        }
        loop {
            let element = FieldValue { field: self.field, encoded: self.encoded, is_element: true };
            if list.next_element_seed(element)?.is_none() {
                return Ok(true);
            }
        }
    }

    fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<bool, A::Error> {
        let Some(Kind::Message(message)) = self.kind() else {
            return Err(A::Error::invalid_type(Unexpected::Map, &self));
        };
        let mut encoded = Vec::new();
        MessageFields { message: &message, encoded: &mut encoded }.visit_map(map)?;
        Ok(self.write_bytes(&encoded))
    }
}
