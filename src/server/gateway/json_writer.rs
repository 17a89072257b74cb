//! Converts gRPC responses to JSON while they arrive, so that a response of any length takes little memory.
//!
//! The conversion follows protobuf's JSON mapping, but supports only the field types in etcd's responses. It relies on
//! the server's encoder, which omits fields with default values and writes the elements of a list one after another.

use std::mem;

use base64::{Engine, prelude::BASE64_STANDARD};
use bytes::{Buf, BytesMut};
use prost_reflect::{FieldDescriptor, Kind, MessageDescriptor};
use tonic::Status;

use super::request::HEAD_BYTES;

/// Wire types of protobuf.
const VARINT: u64 = 0;
const LENGTH_DELIMITED: u64 = 2;

pub(crate) struct JsonWriter {
    message: MessageDescriptor,
    /// If true, each message becomes a line `{"result":…}`.
    is_stream: bool,
    /// Received data that is not converted yet, because a field or a string in it is incomplete.
    pending: BytesMut,
    /// The nested messages that are being converted, outermost first.
    open_messages: Vec<OpenMessage>,
    /// Remaining length of the value that is being converted, if its type is `bytes`.
    bytes_value_left: Option<usize>,
    json: String,
}

struct OpenMessage {
    message: MessageDescriptor,
    /// Number of encoded bytes that are not converted yet.
    unconverted_bytes: usize,
    /// The field number of the list whose `]` is not written yet. `None` if no list is open.
    open_list_field: Option<u32>,
    is_empty: bool,
}

impl JsonWriter {
    pub(crate) fn new(message: MessageDescriptor, is_stream: bool) -> Self {
        Self {
            message,
            is_stream,
            pending: BytesMut::new(),
            open_messages: Vec::new(),
            bytes_value_left: None,
            json: String::new(),
        }
    }

    /// Converts the next data of the response.
    pub(crate) fn convert(&mut self, data: &[u8]) -> Result<String, Status> {
        self.pending.extend_from_slice(data);
        while self.convert_next().ok_or_else(|| Status::internal("cannot convert the response to JSON"))? {}
        // An idle stream keeps no buffer.
        self.pending = BytesMut::from(&self.pending[..]);
        Ok(mem::take(&mut self.json))
    }

    /// Converts the next field, or the next part of a long field. Returns false if more data is needed, and `None` if
    /// the data is invalid.
    fn convert_next(&mut self) -> Option<bool> {
        if let Some(left) = self.bytes_value_left {
            return Some(self.write_bytes(left));
        }
        let json = &mut self.json;
        let Some(object) = self.open_messages.last_mut() else { return Some(self.begin_message()) };
        if object.unconverted_bytes == 0 {
            json.push_str(if object.open_list_field.is_some() { "]}" } else { "}" });
            self.open_messages.pop();
            if self.open_messages.is_empty() && self.is_stream {
                json.push_str("}\n");
            }
            return Some(true);
        }

        let Some((key, key_bytes)) = decode_varint(&self.pending) else { return Some(false) };
        let Some((value, value_bytes)) = decode_varint(&self.pending[key_bytes..]) else { return Some(false) };
        let head_bytes = key_bytes + value_bytes;
        let field_number = u32::try_from(key >> 3).ok()?;
        let wire_type = key & 7;
        let field = object.message.get_field(field_number)?;
        let kind = field.kind();
        let length = match wire_type {
            VARINT => 0,
            LENGTH_DELIMITED => usize::try_from(value).ok()?,
            _ => return None,
        };
        if matches!(kind, Kind::String) && self.pending.len() < head_bytes + length {
            return Some(false);
        }
        object.unconverted_bytes = object.unconverted_bytes.checked_sub(head_bytes)?.checked_sub(length)?;
        object.write_name_or_comma(&field, json);
        self.pending.advance(head_bytes);
        match kind {
            Kind::Message(message) => {
                json.push('{');
                self.open_messages.push(OpenMessage {
                    message,
                    unconverted_bytes: length,
                    open_list_field: None,
                    is_empty: true,
                });
            }
            Kind::Bytes => {
                json.push('"');
                self.bytes_value_left = Some(length);
            }
            Kind::String => {
                let text = self.pending.split_to(length);
                json.push_str(&serde_json::to_string(std::str::from_utf8(&text).ok()?).ok()?);
            }
            kind => json.push_str(&scalar_to_json(&kind, value)?),
        }
        Some(true)
    }

    fn begin_message(&mut self) -> bool {
        let Some((&head, _)) = self.pending.split_first_chunk::<HEAD_BYTES>() else { return false };
        let [_, length @ ..] = head;
        self.pending.advance(HEAD_BYTES);
        self.json.push_str(if self.is_stream { r#"{"result":{"# } else { "{" });
        let unconverted_bytes = u32::from_be_bytes(length) as usize;
        self.open_messages.push(OpenMessage {
            message: self.message.clone(),
            unconverted_bytes,
            open_list_field: None,
            is_empty: true,
        });
        true
    }

    /// Writes the received part of a value of type `bytes`. Returns false if more data is needed.
    fn write_bytes(&mut self, left: usize) -> bool {
        // Base64 encodes groups of three bytes, so only the last part may have an incomplete group.
        let length = if self.pending.len() < left { self.pending.len() / 3 * 3 } else { left };
        BASE64_STANDARD.encode_string(self.pending.split_to(length), &mut self.json);
        self.bytes_value_left = Some(left - length).filter(|left| *left > 0);
        if self.bytes_value_left.is_none() {
            self.json.push('"');
        }
        length > 0 || left == 0
    }
}

impl OpenMessage {
    /// Writes the text before a value of `field`: its name, or a comma between the elements of a list.
    fn write_name_or_comma(&mut self, field: &FieldDescriptor, json: &mut String) {
        if self.open_list_field == Some(field.number()) {
            json.push(',');
            return;
        }
        if self.open_list_field.take().is_some() {
            json.push(']');
        }
        if !mem::replace(&mut self.is_empty, false) {
            json.push(',');
        }
        json.extend(["\"", field.name(), "\":"]);
        if field.is_list() {
            self.open_list_field = Some(field.number());
            json.push('[');
        }
    }
}

/// Decodes the varint at the beginning of `data`. Returns the number and its encoded length, or `None` if the varint is
/// incomplete.
fn decode_varint(data: &[u8]) -> Option<(u64, usize)> {
    let length = data.iter().position(|byte| byte & 0x80 == 0)? + 1;
    let value = data[..length].iter().rev().fold(0, |value, byte| (value << 7) | u64::from(byte & 0x7f));
    Some((value, length))
}

fn scalar_to_json(kind: &Kind, value: u64) -> Option<String> {
    Some(match kind {
        Kind::Bool => (value != 0).to_string(),
        Kind::Int32 => (value as i32).to_string(),
        Kind::Uint32 => (value as u32).to_string(),
        Kind::Int64 => format!("\"{}\"", value as i64),
        Kind::Uint64 => format!("\"{value}\""),
        Kind::Enum(values) => match values.get_value(value as i32) {
            Some(value) => format!("\"{}\"", value.name()),
            None => (value as i32).to_string(),
        },
        _ => return None,
    })
}
