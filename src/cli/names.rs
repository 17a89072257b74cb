//! Makes names safe to print. Clients choose the names of keys and users, and could control an operator's terminal with
//! them.
//!
//! Commands that etcd does not have use this module for all names. The others print what etcdctl prints.

use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::{Exit, go, http::parse_json};

/// Returns a name as it is, or quoted if it has characters that a terminal would not show.
pub fn printable(name: impl AsRef<[u8]>) -> String {
    match str::from_utf8(name.as_ref()) {
        Ok(text) if text.chars().all(is_shown) => text.to_owned(),
        _ => go::quote(name.as_ref()),
    }
}

fn is_shown(c: char) -> bool {
    matches!(c, ' '..='~') || go::is_printable(c)
}

/// Parses an answer of the admin API, and makes each text in it [`printable`], because sentences contain names, too.
pub fn parse_printable<T: DeserializeOwned>(body: &[u8]) -> Result<T, Exit> {
    serde_json::from_value(with_printable_texts(parse_json(body)?))
        .map_err(|e| Exit::failed(format!("invalid answer: {e}")))
}

fn with_printable_texts(value: Value) -> Value {
    match value {
        Value::String(text) => printable(text).into(),
        Value::Array(items) => items.into_iter().map(with_printable_texts).collect(),
        Value::Object(fields) => {
            fields.into_iter().map(|(name, value)| (printable(name), with_printable_texts(value))).collect()
        }
        other => other,
    }
}

/// Returns a line of JSON with the exact names. JSON itself requires escapes only for some control characters.
pub fn json_line(value: &Value) -> String {
    let mut line = String::new();
    for c in value.to_string().chars() {
        if is_shown(c) {
            line.push(c);
        } else {
            line.extend(c.encode_utf16(&mut [0; 2]).iter().map(|unit| format!("\\u{unit:04x}")));
        }
    }
    line + "\n"
}
