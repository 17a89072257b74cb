//! Tests the codec with hand-written bytes, random chunk sizes, and malicious input.

use actd_client::pb::raftpb::{Entry, Message, MessageType};
use bytes::{Bytes, BytesMut};
use prost::Message as _;
use rand::{Rng, RngExt, SeedableRng, rngs::StdRng};

use crate::peer::codec::{
    Decoder, Encoder, Error, SnapshotMessageDecoder, StreamKind, decode_message, put_length_prefixed,
};

fn parse_hex(text: &str) -> Vec<u8> {
    let digits: Vec<u8> = text.bytes().filter(u8::is_ascii_hexdigit).collect();
    digits.chunks(2).map(|pair| u8::from_str_radix(std::str::from_utf8(pair).unwrap(), 16).unwrap()).collect()
}

fn entry(term: u64, index: u64, data: &'static [u8]) -> Entry {
    Entry { term: Some(term), index: Some(index), data: Some(Bytes::from_static(data)), ..Entry::default() }
}

/// Returns a message with log entries (an append) from member 1 to member 2.
fn append(term: u64, log_term: u64, index: u64, entries: Vec<Entry>, commit: u64) -> Message {
    Message {
        r#type: Some(MessageType::MsgApp as i32),
        to: Some(2),
        from: Some(1),
        term: Some(term),
        log_term: Some(log_term),
        index: Some(index),
        entries,
        commit: Some(commit),
        ..Message::default()
    }
}

fn encode(kind: StreamKind, messages: &[Message]) -> Vec<u8> {
    let (mut encoder, mut out) = (Encoder::new(kind), BytesMut::new());
    for message in messages {
        encoder.put_message(message, &mut out);
    }
    out.to_vec()
}

fn decode(kind: StreamKind, bytes: &[u8]) -> Result<Vec<Message>, Error> {
    let mut decoder = Decoder::new(kind, 1, 2);
    decoder.push(bytes);
    let mut found = Vec::new();
    while let Some(message) = decoder.next()? {
        found.push(message);
    }
    Ok(found)
}

#[test]
fn consecutive_appends_omit_the_fields_that_the_receiver_knows() {
    let messages = [
        append(5, 4, 9, vec![entry(5, 10, b"x")], 9),
        append(5, 5, 10, vec![entry(5, 11, b"yz")], 10),
        append(5, 5, 11, vec![], 11),
        // This append does not continue the previous one, so it is sent as a complete message.
        append(5, 5, 7, vec![], 11),
        append(5, 5, 7, vec![entry(5, 8, b"")], 11),
        // This append continues at the same index, but in another term, so it is sent as a complete message, too.
        append(6, 5, 8, vec![], 11),
        append(6, 6, 8, vec![], 12),
    ];
    let bytes = parse_hex(concat!(
        "02 0000000000000017 0803 1002 1801 2005 2804 3009 3a07 1005 180a 220178 4009",
        "01 0000000000000001 0000000000000008 1005 180b 2202797a 000000000000000a",
        "01 0000000000000000 000000000000000b",
        "02 000000000000000e 0803 1002 1801 2005 2805 3007 400b",
        "01 0000000000000001 0000000000000006 1005 1808 2200 000000000000000b",
        "02 000000000000000e 0803 1002 1801 2006 2805 3008 400b",
        "01 0000000000000000 000000000000000c",
    ));
    assert_eq!(encode(StreamKind::Append, &messages), bytes);
    assert_eq!(decode(StreamKind::Append, &bytes).unwrap(), messages);
}

#[test]
fn the_first_append_of_a_stream_may_be_in_short_form() {
    // A new stream starts at term 0, index 0.
    let bytes = parse_hex("01 0000000000000001 0000000000000002 1801 0000000000000003");
    let found = decode(StreamKind::Append, &bytes).unwrap();
    assert_eq!(found, [append(0, 0, 0, vec![Entry { index: Some(1), ..Entry::default() }], 3)]);
}

#[test]
fn messages_on_the_message_stream_have_a_length_prefix() {
    let vote = Message {
        r#type: Some(MessageType::MsgVote as i32),
        to: Some(2),
        from: Some(1),
        term: Some(3),
        context: Some(Bytes::from_static(b"c")),
        ..Message::default()
    };
    let bytes = parse_hex("000000000000000b 0805 1002 1801 2003 620163");
    assert_eq!(encode(StreamKind::Message, std::slice::from_ref(&vote)), bytes);
    assert_eq!(decode(StreamKind::Message, &bytes).unwrap(), [vote]);
}

#[test]
fn link_heartbeats_of_all_etcd_versions_are_skipped() {
    let mut out = BytesMut::new();
    Encoder::new(StreamKind::Append).put_link_heartbeat(&mut out);
    assert_eq!(out, parse_hex("00"));
    out.clear();
    Encoder::new(StreamKind::Message).put_link_heartbeat(&mut out);
    assert_eq!(out, parse_hex("0000000000000002 0808"));
    for theirs in [
        "0000000000000002 0808",
        "0000000000000014 0808100018002000280030004000500058006800",
        "000000000000001e 08081000180020002800300040004a0a12080a0228001000180050005800",
    ] {
        assert_eq!(decode(StreamKind::Message, &parse_hex(theirs)).unwrap(), [], "{theirs}");
    }
    assert_eq!(decode(StreamKind::Append, &[0; 64]).unwrap(), []);
    // A leader's heartbeat is not a link heartbeat.
    let real =
        Message { r#type: Some(MessageType::MsgHeartbeat as i32), to: Some(2), from: Some(1), ..Message::default() };
    assert_eq!(decode(StreamKind::Message, &encode(StreamKind::Message, std::slice::from_ref(&real))).unwrap(), [real]);
}

fn random_messages(random: &mut StdRng, count: usize) -> Vec<Message> {
    // Term and index after the last message.
    let mut position = (1, 0);
    let mut messages = Vec::new();
    for _ in 0..count {
        let log_term = position.0;
        if random.random_ratio(1, 8) {
            position = (position.0 + random.random_range(0..2), random.random_range(0..100));
        }
        let entries: Vec<Entry> = (0..random.random_range(0..4))
            .map(|i| {
                let mut data = vec![0; random.random_range(0..300)];
                random.fill_bytes(&mut data);
                let (term, index) = (Some(position.0), Some(position.1 + 1 + i));
                Entry { term, index, data: Some(data.into()), ..Entry::default() }
            })
            .collect();
        let entry_count = entries.len() as u64;
        messages.push(append(position.0, log_term, position.1, entries, random.random_range(0..100)));
        position.1 += entry_count;
    }
    messages
}

#[test]
fn decoding_does_not_depend_on_the_chunk_size() {
    for seed in 0..40 {
        let mut random = StdRng::seed_from_u64(seed);
        let messages = random_messages(&mut random, 60);
        for kind in [StreamKind::Append, StreamKind::Message] {
            let (mut encoder, mut bytes) = (Encoder::new(kind), BytesMut::new());
            for message in &messages {
                if random.random_ratio(1, 5) {
                    encoder.put_link_heartbeat(&mut bytes);
                }
                encoder.put_message(message, &mut bytes);
            }
            let mut decoder = Decoder::new(kind, 1, 2);
            let mut found = Vec::new();
            let mut rest = &bytes[..];
            while !rest.is_empty() {
                let n = random.random_range(1..=rest.len().min(if seed % 2 == 0 { 9 } else { 2000 }));
                decoder.push(&rest[..n]);
                rest = &rest[n..];
                while let Some(message) = decoder.next().unwrap() {
                    found.push(message);
                }
            }
            assert_eq!(found, messages, "seed {seed}");
            assert_eq!(decoder.next(), Ok(None));
        }
    }
}

#[test]
fn a_truncated_stream_decodes_to_its_complete_messages() {
    let messages = random_messages(&mut StdRng::seed_from_u64(7), 12);
    for kind in [StreamKind::Append, StreamKind::Message] {
        let bytes = encode(kind, &messages);
        for length in 0..bytes.len() {
            let found = decode(kind, &bytes[..length]).unwrap();
            assert!(found.len() < messages.len() && messages.starts_with(&found), "the first {length} bytes");
        }
    }
}

#[test]
fn hostile_input_causes_neither_a_panic_nor_large_allocations() {
    let max = "ffffffffffffffff";
    let above_limit = format!("{:016x}", (512u64 << 20) + 1);
    for (kind, bytes, error) in [
        (StreamKind::Append, parse_hex("03"), Error::UnknownFrame(3)),
        (StreamKind::Append, parse_hex(&format!("02{max}")), Error::TooLong(u64::MAX)),
        (StreamKind::Append, parse_hex(&format!("01{max}")), Error::TooManyEntries(u64::MAX)),
        (StreamKind::Append, parse_hex(&format!("01 0000000000000001 {max}")), Error::TooLong(u64::MAX)),
        (
            StreamKind::Append,
            parse_hex(&format!("01 0000000000000002 0000000000000000 {max}")),
            Error::TooLong(u64::MAX),
        ),
        (StreamKind::Message, parse_hex(max), Error::TooLong(u64::MAX)),
        (StreamKind::Message, parse_hex(&above_limit), Error::TooLong((512 << 20) + 1)),
    ] {
        assert_eq!(decode(kind, &bytes).unwrap_err(), error);
    }
    assert!(matches!(decode(StreamKind::Message, &parse_hex("0000000000000001 ff")), Err(Error::Malformed(_))));
    // The message has more entries than allowed. Each of them is encoded in only two bytes.
    let many = [0x3a, 0].repeat((1 << 20) + 1);
    assert_eq!(decode_message(&many), Err(Error::TooManyEntries((1 << 20) + 1)));
    // The message contains other messages, nested 200 levels deep.
    let mut nest = Vec::new();
    for _ in 0..200 {
        let inner = Message { responses: vec![], ..Message::default() };
        let mut outer = inner.encode_to_vec();
        outer.push(0x72);
        prost::encoding::encode_varint(nest.len() as u64, &mut outer);
        outer.extend_from_slice(&nest);
        nest = outer;
    }
    assert!(matches!(decode_message(&nest), Err(Error::Malformed(_))));
    let mut random = StdRng::seed_from_u64(3);
    let valid_bytes = encode(StreamKind::Append, &random_messages(&mut random, 10));
    for _ in 0..20_000 {
        let mut bytes = valid_bytes.clone();
        for _ in 0..random.random_range(1..4) {
            let position = random.random_range(0..bytes.len());
            bytes[position] = random.random();
        }
        let _ = decode(StreamKind::Append, &bytes);
        let _ = decode(StreamKind::Message, &bytes);
    }
}

#[test]
fn the_snapshot_message_is_separated_from_the_database_after_it() {
    let message = Message { r#type: Some(MessageType::MsgSnap as i32), to: Some(2), ..Message::default() };
    let mut bytes = BytesMut::new();
    put_length_prefixed(&message, &mut bytes);
    bytes.extend_from_slice(b"database");
    assert_eq!(bytes, parse_hex("0000000000000004 0807 1002 6461746162617365"));
    for first_length in 0..bytes.len() {
        let mut decoder = SnapshotMessageDecoder::default();
        let (first, second) = bytes.split_at(first_length);
        let early = decoder.push(first).unwrap();
        assert_eq!(early.is_some(), first_length >= 12);
        let (found, rest) = match early {
            Some((found, rest)) => (found, [&rest, second].concat()),
            None => decoder.push(second).unwrap().map(|(found, rest)| (found, rest.to_vec())).unwrap(),
        };
        assert_eq!((found, &rest[..]), (message.clone(), &b"database"[..]));
    }
    let too_long = ((64u64 << 20) + 1).to_be_bytes();
    assert_eq!(SnapshotMessageDecoder::default().push(&too_long), Err(Error::TooLong((64 << 20) + 1)));
}
