//! Encodes JSON to the same bytes as etcd, so that stored rows and log entries are equal on all members.

use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// Encodes a value as JSON without spaces. In strings, `<`, `>`, `&` and the two Unicode line separators are escaped.
pub fn to_vec(value: &impl Serialize) -> Vec<u8> {
    let plain = serde_json::to_string(value).expect("names, numbers and lists always encode");
    let mut out = String::with_capacity(plain.len());
    // The characters that must be escaped can only occur in strings, so the whole text can be searched for them.
    for c in plain.chars() {
        match c {
            '<' => out.push_str("\\u003c"),
            '>' => out.push_str("\\u003e"),
            '&' => out.push_str("\\u0026"),
            '\u{2028}' => out.push_str("\\u2028"),
            '\u{2029}' => out.push_str("\\u2029"),
            c => out.push(c),
        }
    }
    out.into_bytes()
}

/// Serializes a list. An empty list becomes `null`.
pub(super) fn null_if_empty<S: Serializer>(list: &[String], serializer: S) -> Result<S::Ok, S::Error> {
    if list.is_empty() { serializer.serialize_none() } else { list.serialize(serializer) }
}

/// Deserializes a value. `null` becomes the default value, for example an empty list.
pub(crate) fn empty_if_null<'de, D: Deserializer<'de>, T: Deserialize<'de> + Default>(
    deserializer: D,
) -> Result<T, D::Error> {
    Ok(Option::deserialize(deserializer)?.unwrap_or_default())
}
