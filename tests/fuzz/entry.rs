//! Decodes the requests in log entries. They are generated from the definitions in `proto/`.

use actd_store::{
    cluster::Version,
    request::{
        LoggedRequest,
        log_format::{Error, request_id, with_enough_stack},
    },
    text, v2,
};
use bytes::Bytes;
use prost::{Message, encoding};
use prost_reflect::{FieldDescriptor, Kind};

use crate::{input::Input, memory};

const HEADER_FIELD: u32 = 100;
const TXN_FIELD: u32 = 6;
/// The fields that lead from a transaction to a nested one.
const SUCCESS_FIELD: u32 = 2;
const OP_TXN_FIELD: u32 = 4;
/// The fields that only actd has, and the request that comes with a change of limits.
const MARK_FIELD: u32 = 30_000;
const LIMITS_FIELD: u32 = 30_001;
const ROLE_GET_FIELD: u32 = 1202;

fn bytes_field(number: u32, value: Vec<u8>) -> Vec<u8> {
    let mut data = Vec::new();
    encoding::bytes::encode(number, &value, &mut data);
    data
}

fn generate_field(input: &mut Input, field: &FieldDescriptor, depth: usize) -> Vec<u8> {
    let mut value = Vec::new();
    match field.kind() {
        Kind::Message(message) => {
            let fields: Vec<_> = message.fields().filter(|_| depth < 6).collect();
            for _ in 0..input.below(fields.len().min(4) + 1) {
                let inner = input.choose(&fields);
                value.extend(generate_field(input, &inner, depth + 1));
            }
        }
        Kind::Bytes | Kind::String => value = input.bytes(12),
        _ => {
            encoding::uint64::encode(field.number(), &input.number(), &mut value);
            return value;
        }
    }
    // Here, damage leaves the lengths of the outer messages intact.
    if input.one_in(20) {
        input.damage(&mut value);
    }
    bytes_field(field.number(), value)
}

fn generate_v2_request(input: &mut Input) -> Vec<u8> {
    let method = input.choose(&["PUT", "POST", "DELETE", "SYNC", "QGET"]).to_owned();
    let path = input.choose(&["/1/a", "/0/version", "/0/members/1f/attributes", "/2/users"]).to_owned();
    let value = input.choose(&["3.4.0", r#"{"name":"a","clientURLs":["http://a"]}"#]).to_owned();
    v2::Request { id: input.number(), method, path, value, ..Default::default() }.encode_to_vec()
}

/// The depths are near the limits of prost, of a normal stack and of etcd.
fn generate_deep_txn(input: &mut Input) -> Vec<u8> {
    let depth = if input.one_in(30) { 4_998 } else { input.choose(&[48, 158]) } + input.below(4);
    let nest = |inner, _| bytes_field(SUCCESS_FIELD, bytes_field(OP_TXN_FIELD, inner));
    bytes_field(TXN_FIELD, (0..depth).fold(input.bytes(2), nest))
}

fn generate_entry(input: &mut Input) -> Vec<u8> {
    let entry = text::descriptor("etcdserverpb.InternalRaftRequest");
    let request = match input.below(40) {
        39 => generate_deep_txn(input),
        38 => [bytes_field(ROLE_GET_FIELD, Vec::new()), bytes_field(LIMITS_FIELD, input.bytes(20))].concat(),
        34..38 => return generate_v2_request(input),
        26..34 => generate_field(input, &entry.get_field(TXN_FIELD).unwrap(), 0),
        _ => {
            let field = input.choose(&Vec::from_iter(entry.fields()));
            generate_field(input, &field, 0)
        }
    };
    let mut fields = vec![request, generate_field(input, &entry.get_field(HEADER_FIELD).unwrap(), 0)];
    if input.one_in(4) {
        fields.push(bytes_field(MARK_FIELD, input.bytes(4)));
        input.shuffle(&mut fields);
    }
    fields.concat()
}

pub fn decode_entry(input: &mut Input) -> &'static str {
    let mut data = generate_entry(input);
    if input.one_in(2) {
        input.damage(&mut data);
    }
    let data = Bytes::from(data);
    request_id(data.clone());
    with_enough_stack(&data, || {
        match memory::with_limit((64 << 10) + 500 * data.len(), || LoggedRequest::decode(&data)) {
            // The time to encode a transaction grows with the square of its depth.
            Ok(_) if data.len() > 10_000 => "decoded",
            Ok(logged) => {
                let encoded = Bytes::from(logged.encode(Version::own()));
                assert_eq!(LoggedRequest::decode(&encoded), Ok(logged), "another member would apply another request");
                "decoded"
            }
            Err(Error::Unknown) => "unknown",
            Err(Error::Invalid(_) | Error::V2Value { .. }) => "invalid",
        }
    })
}
