//! Tests the status codes and error texts of refused requests on the peer port.

use std::time::Duration;

use actd_client::pb::raftpb::MessageType;
use actd_store::cluster::identity::Identity;
use prost::Message as _;

use super::support::*;
use crate::peer::{MemberConnections, client::REPLACEMENTS_PATH, codec, identity};

const VERSION_HEADERS: &str = "X-Server-From: 2\r\nX-Server-Version: 3.7.1\r\nX-Min-Cluster-Version: 3.0.0\r\n";
const TOO_LONG_MESSAGE_ERROR: &str = "failed to decode raft message (rafthttp: error limit exceeded)\n";
const CLUSTER_HEADER: &str = "X-Etcd-Cluster-ID: c1\r\n";

async fn send_request(url: &str, method_and_path: &str, headers: &str, body: &[u8]) -> String {
    let length = if body.is_empty() { String::new() } else { format!("Content-Length: {}\r\n", body.len()) };
    let request = format!("{method_and_path} HTTP/1.1\r\nHost: x\r\nConnection: close\r\n{length}{headers}\r\n");
    send_raw(url, &request, body, Duration::from_secs(3)).await
}

#[test]
fn refusals_have_the_same_status_and_text_as_in_etcd() {
    run_test(async {
        let a = TestNode::start(1).await;
        let unreachable_member = actd_store::cluster::Member {
            id: 2,
            peer_urls: vec!["http://127.0.0.1:1".to_owned()],
            ..Default::default()
        };
        a.set_members(&[a.member(), unreachable_member]).await;
        a.events.removed.lock().unwrap().push(3);
        let valid_headers = format!("{VERSION_HEADERS}{CLUSTER_HEADER}X-Raft-To: 1\r\n");
        let version = |v: &str, min: &str| {
            format!("X-Server-From: 2\r\nX-Server-Version: {v}\r\nX-Min-Cluster-Version: {min}\r\n{CLUSTER_HEADER}")
        };
        let from = |sender: u64| valid_headers.replace("From: 2", &format!("From: {sender}"));
        let too_long = format!("{valid_headers}Content-Length: 100000000\r\n");
        let vote = message(MessageType::MsgVote, 2, 1).encode_to_vec();
        let misdirected_vote = message(MessageType::MsgVote, 2, 8).encode_to_vec();
        let vote_from_removed_member = message(MessageType::MsgVote, 3, 1).encode_to_vec();
        let length_prefixed = |m: &actd_client::pb::raftpb::Message| {
            let mut out = bytes::BytesMut::new();
            codec::put_length_prefixed(m, &mut out);
            out.to_vec()
        };
        let not_a_snapshot = length_prefixed(&message(MessageType::MsgVote, 2, 1));
        // Each row has a request, its headers and body, and the expected status and text.
        let table: &[(&str, &str, &[u8], u16, &str)] = &[
            ("GET /raft", &valid_headers, b"", 405, "Method Not Allowed\n"),
            ("GET /raft/snapshot", &valid_headers, b"", 405, "Method Not Allowed\n"),
            ("POST /raft/stream/message/2", &valid_headers, b"", 405, "Method Not Allowed\n"),
            ("GET /raft/stream/message/2", CLUSTER_HEADER, b"", 412, "incompatible version\n"),
            ("GET /raft/stream/message/2", &version("2.9.9", "2.0.0"), b"", 412, "incompatible version\n"),
            ("GET /raft/stream/message/2", &version("9.0.0", "3.8.0"), b"", 412, "incompatible version\n"),
            ("POST /raft", &version("2.9.9", "2.0.0"), &vote, 412, "incompatible version\n"),
            ("GET /raft/stream/message/2", VERSION_HEADERS, b"", 412, "cluster ID mismatch\n"),
            ("POST /raft", VERSION_HEADERS, &vote, 412, "cluster ID mismatch\n"),
            ("POST /raft/snapshot", VERSION_HEADERS, b"x", 412, "cluster ID mismatch\n"),
            ("GET /raft/stream/other/2", &valid_headers, b"", 404, "invalid path\n"),
            ("GET /raft/stream/message", &valid_headers, b"", 404, "invalid path\n"),
            ("GET /raft/stream/message/xyz", &valid_headers, b"", 404, "invalid from\n"),
            ("GET /raft/stream/message/", &valid_headers, b"", 404, "invalid from\n"),
            ("GET /raft/stream/message/3", &valid_headers, b"", 410, "removed member\n"),
            ("GET /raft/stream/msgapp/3", &valid_headers, b"", 410, "removed member\n"),
            ("GET /raft/stream/msgapp/4", &valid_headers, b"", 404, "error sender not found\n"),
            ("GET /raft/stream/msgapp/2", &version("3.7.1", "3.0.0"), b"", 412, "to field mismatch\n"),
            ("POST /raft", &valid_headers, b"\xff", 400, "error unmarshalling raft message\n"),
            ("POST /raft", &valid_headers, &misdirected_vote, 500, "error processing raft message\n"),
            ("POST /raft", &valid_headers, &vote_from_removed_member, 500, "error processing raft message\n"),
            ("POST /raft", &from(3), &vote_from_removed_member, 500, "error processing raft message\n"),
            ("POST /raft", &from(4), &vote, 404, "error sender not found\n"),
            ("POST /raft/snapshot", &from(4), b"x", 404, "error sender not found\n"),
            ("POST /raft", &too_long, b"", 413, "raft message is too large\n"),
            ("POST /raft", &valid_headers, &vote, 204, ""),
            ("POST /raft", &version("9.0.0", "3.0.0"), &vote, 204, ""),
            ("POST /raft/snapshot", &valid_headers, b"\0\0\0", 400, "failed to decode raft message (unexpected EOF)\n"),
            ("POST /raft/snapshot", &valid_headers, b"", 400, "failed to decode raft message (EOF)\n"),
            ("POST /raft/snapshot", &valid_headers, b"\x7f\0\0\0\0\0\0\0x", 400, TOO_LONG_MESSAGE_ERROR),
            ("POST /raft/snapshot", &valid_headers, &not_a_snapshot, 400, "wrong raft message type\n"),
            ("GET /version", "", b"", 200, "other: /version\n"),
            ("GET /raft/", "", b"", 200, "other: /raft/\n"),
        ];
        for (request, headers, body, status, text) in table {
            let answer = send_request(&a.url, request, headers, body).await;
            let (head, content) = answer.split_once("\r\n\r\n").unwrap_or_else(|| panic!("{request}: {answer:?}"));
            assert!(head.starts_with(&format!("HTTP/1.1 {status} ")), "{request} {headers}: {answer}");
            assert_eq!(content, *text, "{request} {headers}");
            let head = head.to_lowercase();
            if *status == 405 {
                assert!(head.contains("allow: "), "{head}");
            } else if request.contains("/raft") && *status != 200 {
                assert!(head.contains("x-etcd-cluster-id: c1"), "{request}: {head}");
            }
            if *status >= 400 {
                assert!(head.contains("content-type: text/plain; charset=utf-8"), "{request}: {head}");
            }
        }
        assert_eq!(a.events.messages.lock().unwrap().len(), 2, "only accepted messages are passed to raft");
    });
}

#[test]
fn a_member_with_another_identity_may_only_ask_for_replacements() {
    run_test(async {
        let a = TestNode::start(1).await;
        let of_cluster = |random| Identity { random, ..Identity::default() };
        a.transport.shared.identity.store(of_cluster(1).into());
        for (random, path, status) in [(1, "/members", 200), (2, "/members", 412), (2, REPLACEMENTS_PATH, 200)] {
            let value = identity::to_header(&of_cluster(random));
            let headers = format!("{CLUSTER_HEADER}{}: {}\r\n", identity::HEADER, value.to_str().unwrap());
            let answer = send_request(&a.url, &format!("GET {path}"), &headers, b"").await;
            assert!(answer.starts_with(&format!("HTTP/1.1 {status} ")), "{path} {headers}: {answer}");
        }
    });
}

#[test]
fn only_the_secret_of_a_member_is_accepted() {
    run_test(async {
        let ((a, b), stranger) = (connected_pair().await, TestNode::start(3).await);
        let accepts = |node: &TestNode| a.transport.is_secret_of_member(node.transport.own_secret().as_bytes());
        wait_until("node a knows the process of node b", || accepts(&b)).await;
        assert!(!accepts(&stranger));
    });
}

#[test]
fn invalid_versions_close_the_connection() {
    run_test(async {
        let a = TestNode::start(1).await;
        for headers in ["X-Server-Version: new\r\n", "X-Server-Version: 3.7.1\r\nX-Min-Cluster-Version: 3\r\n"] {
            let answer = send_request(&a.url, "POST /raft", &format!("{headers}{CLUSTER_HEADER}"), b"").await;
            assert_eq!(answer, "", "{headers}");
        }
    });
}

#[test]
fn probes_are_answered_with_the_time() {
    run_test(async {
        let a = TestNode::start(1).await;
        let answer = send_request(&a.url, "GET /raft/probing", "", b"").await;
        let body = answer.split_once("\r\n\r\n").unwrap().1;
        assert!(body.starts_with("{\"OK\":true,\"Now\":\"20") && body.ends_with("Z\"}\n"), "{answer}");
    });
}

#[test]
fn round_trips_are_measured() {
    run_test(async {
        let (a, _b) = connected_pair().await;
        wait_until("a round trip is measured", || {
            a.metric("etcd_network_peer_round_trip_time_seconds_count{To=\"2\"}") >= 1.0
        })
        .await;
    });
}

#[test]
fn messages_from_another_cluster_are_refused() {
    run_test(async {
        let a = TestNode::start(1).await;
        let b = TestNode::start_in_cluster(2, "http://127.0.0.1:0", 0xbad).await;
        for node in [&a, &b] {
            node.set_members(&[a.member(), b.member()]).await;
        }
        b.transport.send(vec![message(MessageType::MsgVote, 2, 1)]);
        wait_until("the message is refused", || b.metric("etcd_network_peer_sent_failures_total{To=\"1\"}") >= 1.0)
            .await;
        assert!(a.events.messages.lock().unwrap().is_empty());
        assert!(b.transport.connected_since(1).is_none());
    });
}

#[test]
fn a_copy_of_a_member_is_refused_while_the_original_is_connected() {
    run_test(async {
        let (a, original) = connected_pair().await;
        let copy = TestNode::start(original.id).await;
        copy.set_members(&[a.member(), original.member()]).await;
        let send_vote = || copy.transport.send(vec![message(MessageType::MsgVote, copy.id, a.id)]);
        let has_vote = || a.events.messages.lock().unwrap().iter().any(|m| m.r#type() == MessageType::MsgVote);
        send_vote();
        wait_until("the vote is refused", || !copy.events.unreachable.lock().unwrap().is_empty()).await;
        assert!(!has_vote());
        wait_connected(&a, &original).await;
        assert!(copy.events.messages.lock().unwrap().is_empty(), "the copy has taken over a stream");
        // Without the original, the other process may be the same member after a restart.
        drop(original);
        wait_until("the vote arrives", || {
            send_vote();
            has_vote()
        })
        .await;
        assert_eq!(*copy.events.copy_reporters.lock().unwrap(), [0; 0]);
    });
}
