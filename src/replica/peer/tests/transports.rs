//! Tests with several running transports.

use std::{
    sync::atomic::Ordering::Relaxed,
    time::{Duration, Instant},
};

use actd_client::pb::raftpb::{Entry, Message, MessageType};
use actd_kit::actor::tuning::ActorState;
use bytes::{Bytes, BytesMut};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
};

use super::support::*;
use crate::peer::{AddressFault, MemberConnections, core::RETRY_DELAY, wire::STREAM_IO_TIMEOUT};

#[test]
fn all_message_types_arrive_unchanged_and_in_order() {
    run_test(async {
        let (a, b) = connected_pair().await;
        let kinds = [
            MessageType::MsgProp,
            MessageType::MsgVote,
            MessageType::MsgVoteResp,
            MessageType::MsgHeartbeat,
            MessageType::MsgHeartbeatResp,
            MessageType::MsgTransferLeader,
            MessageType::MsgTimeoutNow,
            MessageType::MsgReadIndex,
            MessageType::MsgReadIndexResp,
            MessageType::MsgPreVote,
            MessageType::MsgPreVoteResp,
            MessageType::MsgAppResp,
        ];
        let others: Vec<Message> = (0..300)
            .map(|n| Message {
                index: Some(n),
                context: Some(Bytes::from(vec![n as u8; 20])),
                ..message(kinds[n as usize % 12], 1, 2)
            })
            .collect();
        let appends: Vec<Message> = (1..300).map(|n| append(1, 2, n, Bytes::from(vec![n as u8; 200]))).collect();
        for message in others.iter().chain(&appends) {
            a.transport.send(vec![message.clone()]);
        }
        wait_until("all messages arrived", || b.events.messages.lock().unwrap().len() >= others.len() + appends.len())
            .await;
        let events = b.events.messages.lock().unwrap().clone();
        // Appends have a stream of their own, and proposals may be overtaken by other messages. So compare appends,
        // proposals and all other messages separately.
        let split = |kind, messages: Vec<Message>| -> (Vec<Message>, Vec<Message>) {
            messages.into_iter().partition(|m| m.r#type() == kind)
        };
        let (app, other) = split(MessageType::MsgApp, events);
        assert_eq!(app, appends);
        assert_eq!(split(MessageType::MsgProp, other), split(MessageType::MsgProp, others));
        assert!(a.transport.connected_since(2).is_some() && b.transport.connected_since(1).is_some());
        assert!(a.transport.connected_since(3).is_none());
    });
}

#[test]
fn members_tell_each_other_their_release() {
    run_test(async {
        let (a, b) = connected_pair().await;
        let release = |of: &TestNode, id| of.transport.report(id).release.unwrap_or_default();
        wait_until("both have answered a probe", || {
            release(&a, 2) == "release of 2" && release(&b, 1) == "release of 1"
        })
        .await;
    });
}

#[test]
fn large_entries_arrive_unchanged() {
    run_test(async {
        let (a, b) = connected_pair().await;
        let data: Bytes = (0..20usize << 20).map(|n| ((n * 31) >> 3) as u8).collect::<Vec<u8>>().into();
        let big = append(1, 2, 4, data);
        a.transport.send(vec![big.clone(), append(1, 2, 5, Bytes::from_static(b"after"))]);
        wait_until("both messages arrived", || b.events.messages.lock().unwrap().len() == 2).await;
        assert!(b.events.messages.lock().unwrap()[0] == big);
    });
}

#[test]
fn only_the_last_append_response_of_a_batch_is_sent() {
    run_test(async {
        let (a, b) = connected_pair().await;
        let answer = |index| Message { index: Some(index), ..message(MessageType::MsgAppResp, 1, 2) };
        let heartbeat = message(MessageType::MsgHeartbeatResp, 1, 2);
        a.transport.send(vec![answer(1), heartbeat.clone(), answer(2), answer(3)]);
        a.transport.send(vec![answer(4)]);
        wait_until("the last response arrived", || b.events.messages.lock().unwrap().last() == Some(&answer(4))).await;
        assert_eq!(*b.events.messages.lock().unwrap(), [heartbeat, answer(3), answer(4)]);
    });
}

/// CPU time of this process in seconds.
fn cpu_seconds() -> f64 {
    let stat = std::fs::read_to_string("/proc/self/stat").unwrap();
    let fields: Vec<&str> = stat.rsplit_once(") ").unwrap().1.split(' ').collect();
    (fields[11].parse::<f64>().unwrap() + fields[12].parse::<f64>().unwrap()) / 100.0
}

#[test]
fn ten_thousand_appends_arrive_in_order() {
    run_test(async {
        let (a, b) = connected_pair().await;
        const COUNT: u64 = 10_000;
        let data = Bytes::from(vec![7; 256]);
        let (began, cpu_before) = (Instant::now(), cpu_seconds());
        for n in 0..COUNT {
            // Stay below the queue limits, so that no message is dropped.
            while n - b.events.messages.lock().unwrap().len() as u64 > 2_000 {
                tokio::task::yield_now().await;
            }
            a.transport.send(vec![append(1, 2, n, data.clone())]);
        }
        wait_until("all messages arrived", || b.events.messages.lock().unwrap().len() as u64 == COUNT).await;
        let (elapsed_seconds, cpu_used) = (began.elapsed().as_secs_f64(), cpu_seconds() - cpu_before);
        println!(
            "{:.0} messages/s, {:.1} µs of CPU per message for both members",
            COUNT as f64 / elapsed_seconds,
            cpu_used * 1e6 / COUNT as f64
        );
        let events = b.events.messages.lock().unwrap();
        assert!(events.iter().enumerate().all(|(n, m)| m.index() == n as u64 && m.entries.len() == 1));
        assert!(a.metric("etcd_network_peer_sent_bytes_total{To=\"2\"}") > 2_560_000.0);
        assert!(b.metric("etcd_network_peer_received_bytes_total{From=\"1\"}") > 2_560_000.0);
    });
}

#[test]
fn closed_streams_are_redialled() {
    run_test(async {
        let (a, mut b) = connected_pair().await;
        b.stop_listening();
        wait_until("node a noticed the disconnect", || a.transport.connected_since(2).is_none()).await;
        assert!(a.metric("etcd_network_disconnected_peers_total{Local=\"1\",Remote=\"2\"}") >= 1.0);
        assert_eq!(a.metric("etcd_network_active_peers{Local=\"1\",Remote=\"2\"}"), 0.0);
        b.listen_again().await;
        wait_until("node a reconnected", || a.transport.connected_since(2).is_some()).await;
        wait_connected(&a, &b).await;
        assert_eq!(a.metric("etcd_network_active_peers{Local=\"1\",Remote=\"2\"}"), 1.0);
    });
}

#[test]
fn the_next_url_is_tried_when_one_fails() {
    run_test(async {
        let (a, b) = (TestNode::start(1).await, TestNode::start(2).await);
        let mut member = b.member();
        // The first URL leads to a closed port, so the transport must try the next one.
        let unused = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        member.peer_urls.insert(0, format!("http://{}", unused.local_addr().unwrap()));
        drop(unused);
        a.set_members(&[a.member(), member]).await;
        b.set_members(&[a.member(), b.member()]).await;
        wait_connected(&a, &b).await;
    });
}

#[test]
fn streams_work_over_unix_sockets() {
    run_test(async {
        let dir = tempfile::tempdir().unwrap();
        let url = |name: &str| format!("unix://{}/{name}", dir.path().display());
        let (a, b) = (TestNode::start_at(1, &url("a")).await, TestNode::start_at(2, &url("b")).await);
        connect(&a, &b).await;
    });
}

#[test]
fn changed_peer_urls_are_used() {
    run_test(async {
        let (a, b) = connected_pair().await;
        // Node `c` is the same member as `b`, at a new URL.
        let c = TestNode::start(2).await;
        c.set_members(&[a.member(), c.member()]).await;
        let mut b = b;
        b.stop_listening();
        a.set_members(&[a.member(), c.member()]).await;
        wait_connected(&a, &c).await;
    });
}

#[test]
fn requests_contain_the_current_peer_urls() {
    run_test(async {
        let a = TestNode::start(1).await;
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let b = actd_store::cluster::Member { id: 2, peer_urls: vec![url], ..Default::default() };
        let mut current_member = a.member();
        for urls in [vec![a.url.clone()], vec!["http://127.0.0.1:7".to_owned(), "http://127.0.0.1:8".to_owned()]] {
            current_member.peer_urls = urls.clone();
            a.set_members(&[current_member.clone(), b.clone()]).await;
            let expected = format!("x-peerurls: {}\r\n", urls.join(","));
            let deadline = Instant::now() + Duration::from_secs(10);
            loop {
                // The transport dials again when this connection closes.
                let (mut socket, _) = listener.accept().await.unwrap();
                let mut head = Vec::new();
                while !head.ends_with(b"\r\n\r\n") {
                    head.push(socket.read_u8().await.unwrap());
                }
                let head = String::from_utf8(head).unwrap().to_lowercase();
                if head.contains(&expected) {
                    break;
                }
                assert!(Instant::now() < deadline, "{expected} is not in {head}");
            }
        }
    });
}

/// Opens a stream as member 2 does, and reads only the head of the response.
async fn dial_stream(a: &TestNode, kind: &str) -> TcpStream {
    let mut socket = TcpStream::connect(a.url.trim_start_matches("http://")).await.unwrap();
    let request = format!(
        "GET /raft/stream/{kind}/2 HTTP/1.1\r\nHost: x\r\nX-Server-From: 2\r\nX-Server-Version: 3.7.1\r\n\
         X-Min-Cluster-Version: 3.0.0\r\nX-Etcd-Cluster-ID: c1\r\nX-Raft-To: 1\r\n\r\n"
    );
    socket.write_all(request.as_bytes()).await.unwrap();
    let mut answer = Vec::new();
    while !answer.ends_with(b"\r\n\r\n") {
        answer.push(socket.read_u8().await.unwrap());
    }
    let answer = String::from_utf8(answer).unwrap().to_lowercase();
    assert!(answer.starts_with("http/1.1 200 ok\r\n"), "{answer}");
    assert!(answer.contains("x-server-version: 3.7.5\r\n") && answer.contains("x-etcd-cluster-id: c1\r\n"), "{answer}");
    socket
}

/// Returns member 2 with a URL that refuses connections.
fn unreachable_member() -> actd_store::cluster::Member {
    actd_store::cluster::Member { id: 2, peer_urls: vec!["http://127.0.0.1:1".to_owned()], ..Default::default() }
}

#[test]
fn a_new_stream_replaces_the_old_one() {
    run_test(async {
        let a = TestNode::start(1).await;
        a.set_members(&[a.member(), unreachable_member()]).await;
        let mut old = dial_stream(&a, "message").await;
        let mut new = dial_stream(&a, "message").await;
        let mut rest = Vec::new();
        let ended = tokio::time::timeout(Duration::from_secs(3), old.read_to_end(&mut rest)).await;
        assert!(ended.is_ok(), "the old stream is still open");
        // The new stream receives one HTTP chunk, which contains one message with a length prefix.
        a.transport.send(vec![message(MessageType::MsgVote, 1, 2)]);
        let mut bytes = vec![0; 21];
        tokio::time::timeout(Duration::from_secs(3), new.read_exact(&mut bytes)).await.unwrap().unwrap();
        assert_eq!(bytes, b"10\r\n\x00\x00\x00\x00\x00\x00\x00\x08\x08\x05\x10\x02\x18\x01\x20\x01\r"[..]);
    });
}

#[test]
fn link_heartbeats_are_sent_before_the_read_timeout() {
    assert_eq!(STREAM_IO_TIMEOUT, Duration::from_secs(5), "the help of --raft-read-timeout names this time");
    run_test(async {
        let a = TestNode::start(1).await;
        a.set_members(&[a.member(), unreachable_member()]).await;
        let mut append = dial_stream(&a, "msgapp").await;
        let began = Instant::now();
        for _ in 0..2 {
            let mut bytes = [0; 6];
            tokio::time::timeout(STREAM_IO_TIMEOUT, append.read_exact(&mut bytes)).await.unwrap().unwrap();
            assert_eq!(&bytes, b"1\r\n\x00\r\n");
        }
        assert!(began.elapsed() >= Duration::from_millis(2_800), "{:?}", began.elapsed());
    });
}

#[test]
fn messages_to_a_slow_reader_are_dropped_without_blocking() {
    run_test(async {
        let a = TestNode::start(1).await;
        a.set_members(&[a.member(), unreachable_member()]).await;
        let _append = dial_stream(&a, "msgapp").await;
        let mut messages = dial_stream(&a, "message").await;
        let data = Bytes::from(vec![1; 64 << 10]);
        // Send 400 MiB, which is far more than the queue (64 MiB) and the socket buffers hold. Nobody reads them, so a
        // call that waited for room would never return.
        for n in 0..6_400 {
            a.transport.send(vec![append(1, 2, n, data.clone())]);
            if n % 64 == 0 {
                tokio::task::yield_now().await;
            }
        }
        wait_until("the member is reported as unreachable", || a.events.unreachable.lock().unwrap().contains(&2)).await;
        assert!(a.metric("etcd_network_peer_sent_failures_total{To=\"2\"}") > 1_000.0);
        // The message stream still works.
        a.transport.send(vec![message(MessageType::MsgHeartbeat, 1, 2)]);
        let mut bytes = vec![0; 12];
        tokio::time::timeout(Duration::from_secs(3), messages.read_exact(&mut bytes)).await.unwrap().unwrap();
        // After the write timeout the append stream is closed, and appends use the message stream.
        let mut read = Vec::new();
        let deadline = Instant::now() + Duration::from_secs(15);
        while !read.windows(6).any(|bytes| bytes == b"\x08\x03\x10\x02\x18\x01") {
            assert!(Instant::now() < deadline, "the append stream is still open");
            a.transport.send(vec![append(1, 2, 1, Bytes::from_static(b"x"))]);
            let _ = tokio::time::timeout(Duration::from_millis(50), messages.read_buf(&mut read)).await;
        }
    });
}

#[test]
fn messages_to_an_unreachable_member_are_dropped() {
    run_test(async {
        let a = TestNode::start(1).await;
        a.set_members(&[a.member(), unreachable_member()]).await;
        for n in 0..20_000 {
            a.transport.send(vec![append(1, 2, n, Bytes::from_static(b"x"))]);
        }
        wait_until("the member is reported as unreachable", || a.events.unreachable.lock().unwrap().contains(&2)).await;
        wait_until("the mailbox is empty", || a.stats_of(2).depth == 0).await;
        let mut request = message(MessageType::MsgSnap, 1, 2);
        request.snapshot = Some(Default::default());
        *a.events.database_to_send.lock().unwrap() = (3, 100);
        a.transport.send(vec![request]);
        wait_until("the snapshot has failed", || *a.events.snapshots_sent.lock().unwrap() == [(2, false)]).await;
    });
}

#[test]
fn sending_a_database_waits_for_a_slow_receiver() {
    run_test(async {
        let (a, b) = connected_pair().await;
        const CHUNK: usize = 64 << 10;
        const COUNT: usize = 1_600;
        *a.events.database_to_send.lock().unwrap() = (COUNT, CHUNK);
        let sum = (0..COUNT).fold(0, |sum, n| crc32c::crc32c_append(sum, &chunk(n, CHUNK)));
        b.events.pause_receiving.store(true, Relaxed);
        a.transport.send(vec![message(MessageType::MsgSnap, 1, 2)]);
        // While the receiver is paused, the sender must stop after the few chunks that sockets and queues hold.
        let mut chunks_sent = 0;
        while chunks_sent == 0 || chunks_sent < a.events.chunks_sent.load(Relaxed) {
            chunks_sent = a.events.chunks_sent.load(Relaxed);
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
        assert!(chunks_sent < COUNT as u64 / 4, "{chunks_sent} chunks of {COUNT}");
        b.events.pause_receiving.store(false, Relaxed);
        wait_until("the snapshot is delivered", || *a.events.snapshots_sent.lock().unwrap() == [(2, true)]).await;
        let databases = b.events.databases.lock().unwrap();
        let (bytes, received_sum, request) = &databases[0];
        assert_eq!((*bytes, *received_sum), ((COUNT * CHUNK) as u64, sum));
        assert_eq!(request.snapshot.as_ref().unwrap().metadata.as_ref().unwrap().index(), 7);
        assert_eq!(a.events.chunks_sent.load(Relaxed), COUNT as u64);
        assert_eq!(a.metric("etcd_network_snapshot_send_success{To=\"2\"}"), 1.0);
        assert_eq!(b.metric("etcd_network_snapshot_receive_success{From=\"1\"}"), 1.0);
        assert_eq!(b.metric("etcd_network_snapshot_receive_inflights_total{From=\"1\"}"), 0.0);
        assert!(a.events.unreachable.lock().unwrap().is_empty());
    });
}

#[test]
fn records_are_not_posted_to_the_path_at_which_etcd_would_install_them() {
    use tokio::io::{AsyncBufReadExt, BufReader};
    run_test(async {
        let (a, listener) = (TestNode::start(1).await, tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap());
        let peer_urls = vec![format!("http://{}", listener.local_addr().unwrap())];
        a.set_members(&[a.member(), actd_store::cluster::Member { peer_urls, ..unreachable_member() }]).await;
        // The member reports this before it is replaced by etcd.
        let (mut stream, _) = listener.accept().await.unwrap();
        let _ = stream.read_u8().await;
        stream.write_all(b"HTTP/1.1 200 OK\r\nX-Server-Version: 3.7.1\r\nX-Actd-Protocol: 1\r\n\r\n").await.unwrap();
        wait_until("the report has arrived", || a.transport.report(2).runs_actd()).await;
        *a.events.database_to_send.lock().unwrap() = (3, 100);
        a.transport.send(vec![message(MessageType::MsgSnap, 1, 2)]);
        let mut line = String::new();
        while !line.starts_with("POST") {
            line.clear();
            let _ = BufReader::new(listener.accept().await.unwrap().0).read_line(&mut line).await;
        }
        assert!(line.starts_with("POST /raft/snapshot/records "), "{line}");
    });
}

#[test]
fn a_newer_snapshot_replaces_the_older_one() {
    run_test(async {
        let (a, b) = connected_pair().await;
        let receiving = || b.metric("etcd_network_snapshot_receive_inflights_total{From=\"1\"}");
        b.events.pause_receiving.store(true, Relaxed);
        for (chunks, transfers) in [(1_600, 1.0), (100, 2.0)] {
            *a.events.database_to_send.lock().unwrap() = (chunks, 64 << 10);
            a.transport.send(vec![message(MessageType::MsgSnap, 1, 2)]);
            wait_until("the transfer has begun", || receiving() == transfers).await;
        }
        b.events.pause_receiving.store(false, Relaxed);
        let results = || a.events.snapshots_sent.lock().unwrap().clone();
        wait_until("both transfers have ended", || receiving() == 0.0 && !results().is_empty()).await;
        assert_eq!(Vec::from_iter(b.events.databases.lock().unwrap().iter().map(|(bytes, ..)| *bytes)), [6_400 << 10]);
        assert_eq!(results(), [(2, true)]);
    });
}

#[test]
fn a_snapshot_for_an_unknown_member_fails() {
    run_test(async {
        let a = TestNode::start(1).await;
        a.transport.send(vec![message(MessageType::MsgSnap, 1, 2)]);
        wait_until("it has failed", || *a.events.snapshots_sent.lock().unwrap() == [(2, false)]).await;
    });
}

#[test]
fn a_database_that_cannot_be_opened_is_reported_after_a_pause() {
    run_test(async {
        let (a, _b) = connected_pair().await;
        let began = Instant::now();
        a.transport.send(vec![message(MessageType::MsgSnap, 1, 2)]);
        wait_until("the failure is reported", || *a.events.snapshots_sent.lock().unwrap() == [(2, false)]).await;
        assert!(began.elapsed() >= RETRY_DELAY);
        assert_eq!(a.metric("etcd_network_snapshot_send_failures{To=\"2\"}"), 1.0);
    });
}

#[test]
fn a_removed_member_is_notified_and_disconnected() {
    run_test(async {
        let (a, b) = connected_pair().await;
        a.events.removed.lock().unwrap().push(2);
        a.set_members(&[a.member()]).await;
        wait_until("node b knows that it was removed", || *b.events.own_removals.lock().unwrap() > 0).await;
        a.transport.send(vec![message(MessageType::MsgHeartbeat, 1, 2)]);
        b.transport.send(vec![message(MessageType::MsgHeartbeat, 2, 1)]);
        // Node `a` refuses the requests of `b`, and has stopped its actor for `b`.
        wait_until("node b's requests fail", || b.metric("etcd_network_peer_sent_failures_total{To=\"1\"}") >= 1.0)
            .await;
        assert!(a.events.messages.lock().unwrap().is_empty() && b.events.messages.lock().unwrap().is_empty());
        assert!(a.registry.actors().iter().all(|actor| actor.name == "peers"));
        assert!(a.transport.connected_since(2).is_none());
    });
}

#[test]
fn a_removal_is_noticed_when_the_peer_that_reports_it_is_listed_later() {
    run_test(async {
        let (a, b) = (TestNode::start(1).await, TestNode::start(2).await);
        a.events.removed.lock().unwrap().push(2);
        // Node `b` has applied only the first entry of its log.
        *b.events.listed.lock().unwrap() = vec![b.member()];
        b.set_members(&[a.member(), b.member()]).await;
        wait_until("both streams are refused several times", || *a.events.removed_found.lock().unwrap() >= 6).await;
        assert_eq!(*b.events.own_removals.lock().unwrap(), 0);
        b.events.listed.lock().unwrap().push(a.member());
        wait_until("node b knows that it was removed", || *b.events.own_removals.lock().unwrap() > 0).await;
    });
}

#[test]
fn a_member_that_is_missing_from_the_list_is_connected() {
    run_test(async {
        let (a, b) = (TestNode::start(1).await, TestNode::start(2).await);
        // Node `b` has `a` in its member list, but `a` has no list yet.
        b.set_members(&[a.member(), b.member()]).await;
        *b.events.listed.lock().unwrap() = vec![a.member(), b.member()];
        let vote = message(MessageType::MsgVote, 2, 1);
        wait_until("node b's vote request arrived", || {
            b.transport.send(vec![vote.clone()]);
            a.events.messages.lock().unwrap().contains(&vote)
        })
        .await;
        let answer = message(MessageType::MsgVoteResp, 1, 2);
        wait_until("node a's response arrived", || {
            a.transport.send(vec![answer.clone()]);
            b.events.messages.lock().unwrap().contains(&answer)
        })
        .await;
        a.set_members(&[a.member(), b.member()]).await;
        wait_connected(&a, &b).await;
    });
}

#[test]
fn senders_that_no_member_knows_are_refused() {
    run_test(async {
        let (a, b) = connected_pair().await;
        let (new, stranger) = (TestNode::start(3).await, TestNode::start(4).await);
        *a.events.listed.lock().unwrap() = vec![a.member(), b.member()];
        *b.events.listed.lock().unwrap() = vec![a.member(), b.member(), new.member()];
        for node in [&new, &stranger] {
            node.set_members(&[a.member(), node.member()]).await;
            // The stranger claims to be a member, but only the lists of known members count.
            *node.events.listed.lock().unwrap() = vec![a.member(), node.member()];
        }
        let vote_from = |id| message(MessageType::MsgVote, id, 1);
        wait_until("the new member's message arrived", || {
            stranger.transport.send(vec![vote_from(4)]);
            new.transport.send(vec![vote_from(3)]);
            a.events.messages.lock().unwrap().contains(&vote_from(3))
        })
        .await;
        // The only member of a cluster does not ask others.
        let single = TestNode::start(1).await;
        *single.events.listed.lock().unwrap() = vec![single.member()];
        stranger.set_members(&[single.member(), stranger.member()]).await;
        wait_until("the stranger's messages are refused", || {
            stranger.transport.send(vec![vote_from(4)]);
            stranger.metric("etcd_network_peer_sent_failures_total{To=\"1\"}") >= 20.0
        })
        .await;
        assert!(single.events.messages.lock().unwrap().is_empty());
        assert!(!a.events.messages.lock().unwrap().contains(&vote_from(4)));
    });
}

#[test]
fn misdirected_messages_are_dropped() {
    run_test(async {
        let (a, b) = connected_pair().await;
        // The member list of node `a` has the URL of `b` under another ID.
        let mut wrong = b.member();
        wrong.id = 9;
        a.set_members(&[a.member(), wrong]).await;
        a.transport.send(vec![message(MessageType::MsgVote, 1, 9)]);
        wait_until("the request is refused", || a.metric("etcd_network_peer_sent_failures_total{To=\"9\"}") >= 1.0)
            .await;
        assert!(b.events.messages.lock().unwrap().is_empty());
    });
}

#[test]
fn a_stopped_transport_does_not_connect_again() {
    run_test(async {
        let (a, b) = connected_pair().await;
        a.transport.stop();
        a.transport.set_members(&[a.member(), b.member()]);
        wait_until("node a has disconnected", || b.transport.connected_since(1).is_none()).await;
        a.transport.send(vec![Message { entries: vec![Entry::default()], ..message(MessageType::MsgProp, 1, 2) }]);
        assert!(a.transport.connected_since(2).is_none());
    });
}

#[test]
fn a_message_that_may_have_arrived_is_not_sent_again() {
    // If the transport sent a message twice, a forwarded proposal could take effect twice.
    run_test(async {
        let a = TestNode::start(1).await;
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        a.transport.set_members([&actd_store::cluster::Member { id: 2, peer_urls: vec![url], ..Default::default() }]);
        let (post_sender, mut posts) = tokio::sync::mpsc::unbounded_channel();
        tokio::spawn(async move {
            while let Ok((mut socket, _)) = listener.accept().await {
                let post_sender = post_sender.clone();
                tokio::spawn(async move {
                    let mut is_first_post = true;
                    let mut read = BytesMut::new();
                    while socket.read_buf(&mut read).await.is_ok_and(|n| n > 0) {
                        // Close the connections of streams and probes without a response.
                        if !read.starts_with(b"POST /raft ") {
                            return;
                        }
                        // The request is complete if it has a head and ends with a dash, which is the last byte of the
                        // entry's data.
                        let has_head = read.windows(4).any(|end| end == b"\r\n\r\n");
                        if !has_head || !read.ends_with(b"-") {
                            continue;
                        }
                        let _ = post_sender.send(read.split());
                        if !std::mem::take(&mut is_first_post) {
                            return; // close the connection without a response
                        }
                        socket.write_all(b"HTTP/1.1 204 No Content\r\n\r\n").await.unwrap();
                    }
                });
            }
        });
        let proposal = |key: &'static [u8]| Message {
            entries: vec![actd_client::pb::raftpb::Entry { data: Some(key.into()), ..Default::default() }],
            ..message(MessageType::MsgProp, 1, 2)
        };
        // Each key has four bytes and ends with a dash.
        let keys = [b"one-", b"two-", b"tri-", b"for-", b"fiv-", b"six-", b"sev-", b"ate-", b"nin-"];
        let receive_timeout = Duration::from_millis(500);
        let mut arrived = Vec::new();
        for key in keys {
            a.transport.send(vec![proposal(key)]);
            // A request may be lost if its connection closes at the same time.
            arrived.extend(tokio::time::timeout(receive_timeout, posts.recv()).await.ok().flatten());
        }
        // A repeated request would arrive immediately.
        while let Ok(Some(post)) = tokio::time::timeout(receive_timeout, posts.recv()).await {
            arrived.push(post);
        }
        let arrival_counts = keys.map(|key| arrived.iter().filter(|post| post.windows(4).any(|w| w == key)).count());
        assert!(arrival_counts.iter().all(|n| *n <= 1), "{arrival_counts:?}");
        assert!(arrival_counts.iter().sum::<usize>() > 4, "{arrival_counts:?}");
    });
}

/// A pod returns with another address, and a request to the old one fails later.
#[test]
fn a_post_that_fails_after_the_member_has_returned_does_not_disconnect_it() {
    run_test(async {
        let (a, b) = (TestNode::start(1).await, TestNode::start(2).await);
        let old_address = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let peer_urls = vec![format!("http://{}", old_address.local_addr().unwrap())];
        a.set_members(&[a.member(), actd_store::cluster::Member { peer_urls, ..b.member() }]).await;
        a.transport.send(vec![message(MessageType::MsgHeartbeat, 1, 2)]);
        let post = loop {
            let (mut socket, _) = old_address.accept().await.unwrap();
            if socket.read_u8().await.is_ok_and(|first| first == b'P') {
                break socket;
            }
        };
        drop(old_address);
        connect(&a, &b).await;
        wait_until("both streams are open", || a.transport.signs_of_life(2).is_some()).await;
        let since = a.transport.connected_since(2);
        drop(post);
        wait_until("the post has failed", || a.events.unreachable.lock().unwrap().contains(&2)).await;
        assert!(since.is_some() && a.transport.connected_since(2) == since);
    });
}

#[test]
fn a_message_for_a_member_that_was_just_added_arrives() {
    run_test(async {
        let (a, b) = (TestNode::start(1).await, TestNode::start(2).await);
        b.set_members(&[a.member(), b.member()]).await;
        let vote = message(MessageType::MsgVote, 1, 2);
        a.transport.set_members(&[a.member(), b.member()]);
        a.transport.send(vec![vote.clone()]);
        wait_until("the message has arrived", || b.events.messages.lock().unwrap().contains(&vote)).await;
    });
}

#[test]
fn a_member_that_needs_admission_is_connected_only_after_it() {
    run_test(async {
        let (a, b, c) = (TestNode::start(1).await, TestNode::start(2).await, TestNode::start(3).await);
        a.events.waiting.lock().unwrap().push(2);
        a.transport.set_members(&[a.member(), b.member(), c.member()]);
        wait_until("the list is in use", || a.transport.peer(3).is_some()).await;
        assert!(a.transport.peer(2).is_none());
        a.transport.admit(2);
        wait_until("the member is admitted", || a.transport.peer(2).is_some()).await;
    });
}

#[test]
fn both_sides_know_in_which_direction_a_link_is_broken_and_why() {
    run_test(async {
        let (a, mut b) = connected_pair().await;
        let causes = |node: &TestNode| {
            let link = node.transport.links().remove(0);
            (link.outgoing.map(|fault| fault.cause), link.incoming.map(|fault| fault.cause))
        };
        wait_until("the link works", || [&a, &b].map(causes) == [(None, None); 2]).await;
        b.stop_listening();
        let refused = Some(actd_client::admin::links::LinkCause::Refused);
        wait_until("both know the cause", || [&a, &b].map(causes) == [(refused, None), (None, refused)]).await;
        let faults = || [&a, &b].map(|node| node.transport.address_fault(2));
        wait_until("nothing answers at the URL", || faults() == [Some(AddressFault::NoAnswer); 2]).await;
        let _other = TestNode::start_at(3, &b.url).await;
        wait_until("another process answers", || faults() == [Some(AddressFault::OtherProcess); 2]).await;
    });
}

#[test]
fn a_paused_peer_still_accepts_a_member_that_has_restarted() {
    run_test(async {
        let (a, b) = connected_pair().await;
        a.transport.peer(2).unwrap().actor.stats.set_state(ActorState::Paused);
        drop(b);
        wait_until("the process id is forgotten", || a.transport.signs_of_life(2).is_none()).await;
    });
}
