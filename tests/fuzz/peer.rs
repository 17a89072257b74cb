//! Decodes data from other members: both kinds of streams, posted messages, and the message that precedes a database
//! snapshot.

use actd_client::pb::raftpb::{ConfState, Entry, Message, MessageType, Snapshot, SnapshotMetadata};
use actd_replica::peer::codec::{
    Decoder, Encoder, Error, SnapshotMessageDecoder, StreamKind, decode_message, put_length_prefixed,
};
use bytes::BytesMut;
use prost::Message as _;

use crate::{input::Input, memory};

const SENDER_ID: u64 = 1;
const RECEIVER_ID: u64 = 2;

/// Returns the memory limit for decoding data of this length. An entry of two bytes takes about 80 bytes in memory, and
/// a list is copied when it grows.
fn memory_max(bytes: usize) -> usize {
    (64 << 10) + 300 * bytes
}

fn generate_message(input: &mut Input) -> Message {
    let kinds = [MessageType::MsgApp, MessageType::MsgApp, MessageType::MsgHeartbeat, MessageType::MsgSnap];
    let kind = input.choose(&kinds);
    let index = input.number();
    let entries = (0..input.below(5) as u64).map(|n| Entry {
        term: Some(1),
        index: Some(index.wrapping_add(n + 1)),
        data: Some(input.bytes(30).into()),
        ..Default::default()
    });
    let entries = if kind == MessageType::MsgApp { entries.collect() } else { Vec::new() };
    let metadata = SnapshotMetadata {
        conf_state: Some(ConfState { voters: vec![SENDER_ID, RECEIVER_ID], ..Default::default() }),
        index: Some(index),
        term: Some(1),
    };
    let snapshot = Snapshot { data: Some("data".into()), metadata: Some(metadata) };
    Message {
        r#type: Some(kind as i32),
        to: Some(RECEIVER_ID),
        from: Some(SENDER_ID),
        term: Some(1),
        log_term: Some(1),
        index: Some(index),
        entries,
        commit: Some(input.number()),
        snapshot: (kind == MessageType::MsgSnap).then_some(snapshot),
        ..Default::default()
    }
}

/// Creates several messages. A `MsgApp` often continues the previous one, because the stream has a short form for this
/// case.
fn generate_messages(input: &mut Input) -> Vec<Message> {
    let mut messages: Vec<Message> = Vec::new();
    for _ in 0..=input.below(5) {
        let mut message = generate_message(input);
        if let Some(last) = messages.last().filter(|_| !input.one_in(4)) {
            message.index = last.entries.last().map_or(last.index, |entry| entry.index);
        }
        messages.push(message);
    }
    messages
}

/// Decodes a stream that arrives in chunks. Returns the messages before the first error, and this error.
fn decode_stream(
    kind: StreamKind,
    bytes: &[u8],
    mut next_chunk_length: impl FnMut() -> usize,
) -> (Vec<Message>, Option<Error>) {
    let (mut decoder, mut messages, mut rest) = (Decoder::new(kind, SENDER_ID, RECEIVER_ID), Vec::new(), bytes);
    loop {
        match decoder.next() {
            Ok(Some(message)) => messages.push(message),
            Ok(None) if rest.is_empty() => return (messages, None),
            Ok(None) => {
                let (chunk, new_rest) = rest.split_at(next_chunk_length().clamp(1, rest.len()));
                decoder.push(chunk);
                rest = new_rest;
            }
            Err(e) => return (messages, Some(e)),
        }
    }
}

pub fn read_stream(input: &mut Input) -> &'static str {
    let kind = input.choose(&[StreamKind::Append, StreamKind::Message]);
    let sent = generate_messages(input);
    let (mut encoder, mut encoded) = (Encoder::new(kind), BytesMut::new());
    for message in &sent {
        if input.one_in(4) {
            encoder.put_link_heartbeat(&mut encoded);
        }
        encoder.put_message(message, &mut encoded);
    }
    let mut bytes = encoded.to_vec();
    let is_damaged = !input.one_in(8);
    if is_damaged {
        input.damage(&mut bytes);
    }
    let result = memory::with_limit(memory_max(bytes.len()), || decode_stream(kind, &bytes, || usize::MAX));
    let chunked_result = decode_stream(kind, &bytes, || input.below(40));
    assert_eq!(result, chunked_result, "the result depends on how the stream is split into chunks");
    if !is_damaged {
        assert_eq!(result, (sent, None));
    }
    match result.1 {
        None => "complete",
        Some(Error::TooLong(_) | Error::TooManyEntries(_)) => "too long",
        Some(Error::UnknownFrame(_) | Error::Malformed(_)) => "malformed",
    }
}

pub fn read_posted_message(input: &mut Input) -> &'static str {
    let message = generate_message(input);
    if input.one_in(2) {
        let mut bytes = message.encode_to_vec();
        input.damage(&mut bytes);
        let decoded = memory::with_limit(memory_max(bytes.len()), || decode_message(&bytes));
        return if decoded.is_ok() { "complete" } else { "malformed" };
    }
    // In a snapshot request, the database follows the message.
    let mut encoded = BytesMut::new();
    put_length_prefixed(&message, &mut encoded);
    encoded.extend_from_slice(&input.bytes(50));
    let mut bytes = encoded.to_vec();
    input.damage(&mut bytes);
    let mut decoder = SnapshotMessageDecoder::default();
    let (mut position, mut found) = (0, None);
    memory::with_limit(memory_max(bytes.len()), || {
        while position < bytes.len() && found.is_none() {
            let end = (position + 1 + input.below(60)).min(bytes.len());
            found = decoder.push(&bytes[position..end]).transpose();
            position = end;
        }
    });
    match found {
        None => "incomplete",
        Some(Err(_)) => "malformed",
        Some(Ok((_, database_start))) => {
            assert!(bytes[..position].ends_with(&database_start), "the database begins after the message");
            "complete"
        }
    }
}
