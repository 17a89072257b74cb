//! Floods of SETTINGS frames, for each of which the HTTP/2 library visits all streams of the connection.

use std::time::{Duration, Instant};

use common::frames::{ACK, Connection, END_HEADERS, GOAWAY, HEADERS, SETTINGS, encode_call, encode_frame};

use crate::support::start;

/// The time is the promise here. A busy machine can only make it longer.
#[test]
fn a_flood_of_settings_is_slowed_down_and_loses_nothing() {
    const FRAMES: u8 = 120;
    let server = start(&[]);
    let mut connection = Connection::open(server.client_port);
    let mut wait_for_acknowledgement = |sent: &[u8]| {
        connection.send(sent).unwrap();
        loop {
            let frame = connection.next(0).unwrap();
            assert_ne!(frame.kind, GOAWAY);
            if frame.kind == SETTINGS && frame.flags == ACK {
                return;
            }
        }
    };
    wait_for_acknowledgement(&[]);

    let mut flood =
        Vec::from_iter((0..FRAMES).flat_map(|window| encode_frame(SETTINGS, 0, 0, &[0, 4, 0, 0, 1, window])));
    flood.extend(encode_frame(HEADERS, END_HEADERS, 1, &encode_call("/etcdserverpb.Watch/Watch")));
    let began = Instant::now();
    wait_for_acknowledgement(&flood);
    (1..FRAMES).for_each(|_| wait_for_acknowledgement(&[]));
    assert!(began.elapsed() >= Duration::from_secs(1), "the server has read more than 100 frames a second");
    assert_eq!(connection.next(1).unwrap().kind, HEADERS, "the call behind the flood is served");
}
