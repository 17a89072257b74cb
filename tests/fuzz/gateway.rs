//! Converts JSON to the requests of all gateway routes. The JSON is generated from the definitions in `proto/`, so most
//! of it is valid.

use std::sync::LazyLock;

use actd_kit::web::clients::Client;
use actd_server::gateway::{request, routes::ROUTES};
use base64::{Engine, prelude::BASE64_STANDARD};
use bytes::Bytes;
use futures_util::{FutureExt, StreamExt, stream};
use http_body::Frame;
use http_body_util::StreamBody;
use prost_reflect::{DynamicMessage, FieldDescriptor, Kind, MessageDescriptor};
use tonic::Status;

use crate::{input::Input, memory};

const JSON_BYTES_MAX: usize = 2_000;

/// The request messages of all routes, in the same order in each run.
static REQUEST_TYPES: LazyLock<Vec<MessageDescriptor>> = LazyLock::new(|| {
    let mut paths: Vec<&String> = ROUTES.keys().collect();
    paths.sort();
    paths.into_iter().map(|path| ROUTES[path].input()).collect()
});

fn generate_scalar(input: &mut Input, kind: &Kind) -> String {
    match kind {
        Kind::Bool => input.choose(&["true", "false"]).into(),
        Kind::Bytes => format!("\"{}\"", BASE64_STANDARD.encode(input.bytes(20))),
        Kind::String => serde_json::to_string(&String::from_utf8_lossy(&input.bytes(20))).expect("a text"),
        Kind::Enum(values) => {
            let number = input.below(values.values().len() + 1) as i32;
            values.get_value(number).map_or(number.to_string(), |value| format!("\"{}\"", value.name()))
        }
        _ if input.one_in(3) => format!("\"{}\"", input.below(1000)),
        _ => input.below(1000).to_string(),
    }
}

fn generate_value(input: &mut Input, field: &FieldDescriptor, depth: usize) -> String {
    if input.one_in(40) {
        let values = ["null", "{}", "[]", "-1", "1e300", "1.5", "\"\"", "\"x\"", "9223372036854775808", "[[[[{}]]]]"];
        return input.choose(&values).into();
    }
    match field.kind() {
        Kind::Message(message) => generate_object(input, &message, depth + 1),
        kind => generate_scalar(input, &kind),
    }
}

fn generate_object(input: &mut Input, message: &MessageDescriptor, depth: usize) -> String {
    let mut json_fields = Vec::new();
    let mut oneofs = Vec::new();
    for field in message.fields() {
        let oneof = field.containing_oneof().map(|oneof| oneof.name().to_owned());
        let is_taken = oneof.is_some() && oneofs.contains(&oneof);
        if depth > 6 || is_taken || input.one_in(2) {
            continue;
        }
        oneofs.push(oneof);
        let name = if input.one_in(2) { field.name() } else { field.json_name() };
        let value = if field.is_list() {
            let elements: Vec<String> = (0..input.below(4)).map(|_| generate_value(input, &field, depth)).collect();
            format!("[{}]", elements.join(","))
        } else {
            generate_value(input, &field, depth)
        };
        json_fields.push(format!("\"{name}\":{value}"));
    }
    if input.one_in(20) {
        json_fields.push(format!("\"unknown\":{}1{}", "[".repeat(depth * 40), "]".repeat(depth * 40)));
    }
    format!("{{{}}}", json_fields.join(input.choose(&[",", " , ", ",\n"])))
}

/// Converts a JSON body to encoded requests. Returns the requests before the first error, and whether there is an
/// error.
fn convert_body(message: &MessageDescriptor, chunks: Vec<Bytes>) -> (Vec<Bytes>, bool) {
    let frames = chunks.into_iter().map(|chunk| Ok::<_, Status>(Frame::data(chunk)));
    let body = StreamBody::new(stream::iter(frames));
    let results =
        request::messages(body, message.clone(), JSON_BYTES_MAX, Client::unlimited().hold(0)).collect::<Vec<_>>();
    let mut requests = Vec::new();
    for result in results.now_or_never().expect("the whole body is available") {
        match result {
            Ok(request) => requests.push(request),
            Err(_) => return (requests, true),
        }
    }
    (requests, false)
}

pub fn convert_json(input: &mut Input) -> &'static str {
    let message = input.choose(&REQUEST_TYPES);
    let objects: Vec<String> = (0..=input.below(2)).map(|_| generate_object(input, &message, 0)).collect();
    let mut json = objects.concat().into_bytes();
    if input.one_in(3) {
        input.damage(&mut json);
    }
    let single_chunk = vec![Bytes::copy_from_slice(&json)];
    let result = memory::with_limit((64 << 10) + 40 * json.len(), || convert_body(&message, single_chunk));
    let chunk_bytes = 1 + input.below(50);
    let chunked_result = convert_body(&message, json.chunks(chunk_bytes).map(Bytes::copy_from_slice).collect());
    assert!(result == chunked_result, "the result depends on how the body is split into chunks");
    for request in &result.0 {
        let encoded = request.slice(request::HEAD_BYTES..);
        DynamicMessage::decode(message.clone(), encoded).expect("the JSON was converted to a valid message");
    }
    if result.1 { "refused" } else { "accepted" }
}
