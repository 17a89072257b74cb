//! Restarts: the log is truncated even if no single process writes enough for that, and a process that has crashed
//! leaves no open connections behind.

use std::{
    io::{ErrorKind, Read, Write},
    net::TcpStream,
};

use common::{Client, eventually};
use rustix::process::Signal;

use crate::recovery::damaged_data::runtime;

/// Writes `puts` values before a restart, and as many after it. Only both together reach a limit.
fn check_log_is_truncated(snapshot_count: u64, puts: usize, value_bytes: usize) {
    // A single member would also truncate its log when it is idle.
    let mut servers = common::prepare_cluster_in(&std::env::temp_dir(), &common::server_under_test(), 2);
    for server in &mut servers {
        server.add_flags(&[&format!("--snapshot-count={snapshot_count}"), "--snapshot-catchup-entries=1"]);
    }
    common::start_all(&mut servers);
    let server = &mut servers[0];
    for is_first_process in [true, false] {
        runtime().block_on(async {
            let mut client = Client::connect(server).await;
            for _ in 0..puts {
                client.set("key", vec![b'v'; value_bytes]).await;
            }
        });
        if is_first_process {
            server.terminate();
            server.restart();
        }
    }
    eventually("the log is truncated", || {
        let bytes = server.metric("actd_memory_bytes{part=\"raft_log\"}").expect("the metric exists");
        bytes > 0.0 && bytes < (puts * value_bytes) as f64
    });
}

#[test]
fn entries_from_before_a_restart_count() {
    check_log_is_truncated(100, 60, 1_000);
}

#[test]
#[ignore = "slow"]
fn bytes_from_before_a_restart_count() {
    check_log_is_truncated(10_000, 35, 1 << 20);
}

/// After a crash, the kernel must not go on sending the old stream of a member, or its next process counts as a copy.
#[test]
fn only_a_crash_resets_the_connections_of_the_peer_port() {
    let end_of_connection = |signal| {
        let mut server = crate::support::start(&[]);
        let mut connection = TcpStream::connect(("127.0.0.1", server.peer_port)).unwrap();
        connection.write_all(b"GET /version HTTP/1.1\r\nHost: x\r\n\r\n").unwrap();
        // The first byte of the response shows that the member has accepted the connection.
        connection.read_exact(&mut [0]).unwrap();
        server.stop(signal);
        connection.read_to_end(&mut Vec::new()).map(drop).map_err(|error| error.kind())
    };
    assert_eq!(end_of_connection(Signal::KILL), Err(ErrorKind::ConnectionReset));
    assert_eq!(end_of_connection(Signal::TERM), Ok(()));
}
