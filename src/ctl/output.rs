//! Prints responses in etcdctl's formats: `simple`, `fields`, `json`, `protobuf` and `table`.

use std::{fmt::Write as _, io::Write as _};

use actd_cli::{
    Exit,
    exit::{UNSUPPORTED_VALUE, write},
    go::quote,
};
use actd_client::pb::{
    etcdserverpb::ResponseHeader,
    record::{Event, KeyValue, RawEvent, RawKeyValue},
};
use base64::{Engine, prelude::BASE64_STANDARD};
use clap::Args;
use prost::Message;
use prost_reflect::{DynamicMessage, FieldDescriptor, ReflectMessage, Value};

use crate::connect::Call;

#[derive(Args, Clone, Debug)]
pub(crate) struct FormatFlag {
    /// output format: fields, json, protobuf, simple, table
    #[arg(short = 'w', default_value = "simple")]
    write_out: String,
}

impl FormatFlag {
    pub(crate) fn parse(&self) -> Result<Format, Exit> {
        Ok(match self.write_out.as_str() {
            "simple" => Format::Simple,
            "fields" => Format::Fields,
            "json" => Format::Json,
            "protobuf" => Format::Protobuf,
            "table" => Format::Table,
            _ => return Err(Exit::new(UNSUPPORTED_VALUE, "unsupported output format")),
        })
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Format {
    Simple,
    Fields,
    Json,
    Protobuf,
    Table,
}

impl Format {
    pub(crate) fn of(call: &Call) -> Result<Self, Exit> {
        call.flags.format.parse()
    }

    /// Returns the error for commands that do not support this format.
    pub(crate) fn unsupported(self) -> Exit {
        Exit::new(UNSUPPORTED_VALUE, format!("{self:?} not supported as output format").to_lowercase())
    }
}

/// The output settings of a command.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Output {
    pub format: Format,
    pub hex: bool,
}

impl Output {
    pub(crate) fn of(call: &Call) -> Result<Self, Exit> {
        Ok(Self { format: Format::of(call)?, hex: call.flags.hex })
    }

    /// Prints a response in the chosen format. `name` is the name of its protobuf type.
    pub(crate) fn show(
        &self,
        name: &str,
        message: &impl Message,
        write_simple: impl FnOnce(&mut Vec<u8>),
        write_fields: impl FnOnce(&mut Fields),
    ) -> Result<(), Exit> {
        if self.format != Format::Fields {
            return self.show_without_fields(name, message, write_simple);
        }
        let mut fields = Fields::new(self.hex);
        write_fields(&mut fields);
        write(fields.text)
    }

    /// Like [`Self::show`], for responses that `etcdctl` cannot print as fields.
    pub(crate) fn show_without_fields(
        &self,
        name: &str,
        message: &impl Message,
        write_simple: impl FnOnce(&mut Vec<u8>),
    ) -> Result<(), Exit> {
        let mut out = Vec::new();
        match self.format {
            Format::Simple => write_simple(&mut out),
            Format::Json => out = (json(name, message, false) + "\n").into_bytes(),
            Format::Protobuf => out = message.encode_to_vec(),
            format => return Err(format.unsupported()),
        }
        write(out)
    }

    /// Appends a key or a value to `out`, followed by a line break.
    pub(crate) fn append_line(&self, out: &mut Vec<u8>, bytes: &[u8]) {
        if self.hex {
            bytes.iter().for_each(|byte| _ = write!(out, "\\x{byte:02x}"));
        } else {
            out.extend_from_slice(bytes);
        }
        out.push(b'\n');
    }

    pub(crate) fn append_kv(&self, out: &mut Vec<u8>, kv: &KeyValue) {
        self.append_line(out, &kv.key);
        self.append_line(out, &kv.value);
    }
}

/// Output in the format `fields`: lines such as `"Revision" : 5`.
#[derive(Debug)]
pub(crate) struct Fields {
    pub text: String,
    hex: bool,
}

impl Fields {
    pub(crate) fn new(hex: bool) -> Self {
        Self { text: String::new(), hex }
    }

    pub(crate) fn field(&mut self, name: &str, value: impl std::fmt::Display) {
        _ = writeln!(self.text, "\"{name}\" : {value}");
    }

    pub(crate) fn quoted_text(&mut self, name: &str, value: &[u8]) {
        self.field(name, quote(value));
    }

    /// Adds the ID of a member or cluster.
    pub(crate) fn id(&mut self, name: &str, id: u64) {
        if self.hex { self.field(name, format_args!("{id:x}")) } else { self.field(name, id) }
    }

    pub(crate) fn lease(&mut self, name: &str, id: i64) {
        if self.hex { self.field(name, format_args!("{id:016x}")) } else { self.field(name, id) }
    }

    pub(crate) fn header(&mut self, header: Option<&ResponseHeader>) {
        let header = header.cloned().unwrap_or_default();
        self.id("ClusterID", header.cluster_id);
        self.id("MemberID", header.member_id);
        if header.revision > 0 {
            self.field("Revision", header.revision);
        }
        self.field("RaftTerm", header.raft_term);
    }

    /// Adds a key-value record. `prefix` is empty, or `Prev` for the previous version of a record.
    pub(crate) fn kv(&mut self, prefix: &str, kv: &KeyValue) {
        self.quoted_text(&format!("{prefix}Key"), &kv.key);
        self.field(&format!("{prefix}CreateRevision"), kv.create_revision);
        self.field(&format!("{prefix}ModRevision"), kv.mod_revision);
        self.field(&format!("{prefix}Version"), kv.version);
        self.quoted_text(&format!("{prefix}Value"), &kv.value);
        self.lease(&format!("{prefix}Lease"), kv.lease);
    }
}

/// Decodes a record from a response. If the record is damaged, returns an empty one.
pub(crate) fn decoded(kv: &RawKeyValue) -> KeyValue {
    kv.decode_record().unwrap_or_default()
}

pub(crate) fn decoded_event(event: &RawEvent) -> Event {
    Event::of(event).unwrap_or_default()
}

/// Converts a message to JSON in the format of Go's library `encoding/json`: fields with default values are omitted,
/// and 64-bit integers are numbers, not strings. If `hex_ids` is set, IDs of members and clusters are hexadecimal
/// strings.
pub(crate) fn json<M: Message>(name: &str, message: &M, hex_ids: bool) -> String {
    let message = message.encode_to_vec();
    let descriptor = actd_store::text::descriptor(&format!("etcdserverpb.{name}"));
    let message = DynamicMessage::decode(descriptor, &message[..]).expect("it was encoded from the same type");
    let mut json = String::new();
    write_message(&mut json, &message, hex_ids);
    json
}

fn write_message(json: &mut String, message: &DynamicMessage, hex_ids: bool) {
    json.push('{');
    let mut is_first = true;
    for field in message.descriptor().fields().filter(|field| message.has_field(field)) {
        if !std::mem::take(&mut is_first) {
            json.push(',');
        }
        // Go writes a `oneof` as an object with one field.
        let choice = field.containing_oneof().map(|choice| choice.name().to_owned());
        if let Some(choice) = &choice {
            _ = write!(json, "\"{}{}\":{{", choice[..1].to_uppercase(), &choice[1..]);
        }
        _ = write!(json, "\"{}\":", field.name());
        write_value(json, &field, &message.get_field(&field), hex_ids);
        if choice.is_some() {
            json.push('}');
        }
    }
    json.push('}');
}

fn write_value(json: &mut String, field: &FieldDescriptor, value: &Value, hex_ids: bool) {
    let is_id = hex_ids && ["cluster_id", "member_id", "ID"].contains(&field.name());
    match value {
        Value::Bool(value) => _ = write!(json, "{value}"),
        Value::I32(value) | Value::EnumNumber(value) => _ = write!(json, "{value}"),
        Value::I64(value) => _ = write!(json, "{value}"),
        Value::U32(value) => _ = write!(json, "{value}"),
        Value::U64(value) if is_id => _ = write!(json, "\"{value:x}\""),
        Value::U64(value) => _ = write!(json, "{value}"),
        Value::F32(value) => _ = write!(json, "{value}"),
        Value::F64(value) => _ = write!(json, "{value}"),
        Value::String(value) => *json += &json_string(value),
        Value::Bytes(value) => _ = write!(json, "\"{}\"", BASE64_STANDARD.encode(value)),
        Value::Message(value) => write_message(json, value, hex_ids),
        Value::List(values) => {
            json.push('[');
            for (i, value) in values.iter().enumerate() {
                if i > 0 {
                    json.push(',');
                }
                write_value(json, field, value, hex_ids);
            }
            json.push(']');
        }
        // No message of etcd's API contains a map.
        Value::Map(_) => *json += "{}",
    }
}

/// Converts a string to JSON with the same escapes as Go's library.
pub(crate) fn json_string(text: &str) -> String {
    let quoted = serde_json::to_string(text).expect("text always encodes");
    let mut escaped = String::with_capacity(quoted.len());
    for c in quoted.chars() {
        match c {
            '<' | '>' | '&' | '\u{2028}' | '\u{2029}' => _ = write!(escaped, "\\u{:04x}", u32::from(c)),
            _ => escaped.push(c),
        }
    }
    escaped
}

/// Returns the JSON fields of a header, each followed by a comma. Some outputs of etcdctl have these fields at the top
/// level instead of in an object `header`.
pub(crate) fn header_json_fields(header: Option<&ResponseHeader>) -> String {
    let json = json("ResponseHeader", &header.cloned().unwrap_or_default(), false);
    match json.trim_start_matches('{').trim_end_matches('}') {
        "" => String::new(),
        fields => format!("{fields},"),
    }
}

#[cfg(test)]
mod tests {
    use actd_client::pb::etcdserverpb::{PutResponse, ResponseOp, TxnResponse, response_op::Response};

    use super::*;

    #[test]
    fn json_has_the_format_of_go() {
        let header = |revision| Some(ResponseHeader { cluster_id: 7, member_id: 255, revision, raft_term: 0 });
        let kv = KeyValue { key: "foo".into(), lease: 1 << 60, ..Default::default() };
        let put = PutResponse { header: header(5), prev_kv: Some(kv.to_raw()) };
        assert_eq!(
            json("PutResponse", &put, false),
            r#"{"header":{"cluster_id":7,"member_id":255,"revision":5},"prev_kv":{"key":"Zm9v","lease":1152921504606846976}}"#
        );
        let op = ResponseOp { response: Some(Response::ResponsePut(PutResponse::default())) };
        let txn = TxnResponse { header: header(0), succeeded: true, responses: vec![op] };
        assert_eq!(
            json("TxnResponse", &txn, true),
            r#"{"header":{"cluster_id":"7","member_id":"ff"},"succeeded":true,"responses":[{"Response":{"response_put":{}}}]}"#
        );
        assert_eq!(json_string("a<b>&\"\u{2028}"), r#""a\u003cb\u003e\u0026\"\u2028""#);
    }
}
