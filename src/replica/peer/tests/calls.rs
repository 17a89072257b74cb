//! Tests how calls to other members open and reuse connections.

use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use actd_client::tls::{Connector, Settings};
use futures_util::future::join_all;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
};

use crate::peer::client::Client;

const TIMEOUT: Duration = Duration::from_secs(20);

/// A member that answers only a limited number of requests on each connection, and closes the connection when another
/// request arrives.
#[derive(Default)]
struct TestMember {
    answers_per_connection: usize,
    connections: AtomicUsize,
    promotions: AtomicUsize,
}

impl TestMember {
    async fn start(answers_per_connection: usize) -> (Arc<Self>, String) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let member = Arc::new(Self { answers_per_connection, ..Self::default() });
        let serving = member.clone();
        tokio::spawn(async move {
            while let Ok((socket, _)) = listener.accept().await {
                serving.connections.fetch_add(1, Relaxed);
                tokio::spawn(serving.clone().serve(socket));
            }
        });
        (member, url)
    }

    async fn serve(self: Arc<Self>, mut socket: TcpStream) {
        for answer_count in 0.. {
            let mut head = Vec::new();
            while !head.ends_with(b"\r\n\r\n") {
                let Ok(byte) = socket.read_u8().await else { return };
                head.push(byte);
            }
            let is_promotion = head.starts_with(b"POST /members/promote");
            self.promotions.fetch_add(usize::from(is_promotion), Relaxed);
            if answer_count == self.answers_per_connection {
                return;
            }
            let body = if is_promotion { "[]" } else { "{}" };
            let answer = format!("HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\n{body}");
            socket.write_all(answer.as_bytes()).await.unwrap();
        }
    }
}

#[tokio::test]
async fn calls_share_a_limited_number_of_connections() {
    let (member, url) = TestMember::start(usize::MAX).await;
    let client = Client::default();
    for _ in 0..5 {
        for answer in join_all((0..100).map(|_| client.versions(&url, TIMEOUT))).await {
            answer.unwrap();
        }
    }
    assert_eq!(member.connections.load(Relaxed), 16);
}

#[tokio::test]
async fn a_call_succeeds_although_its_idle_connection_was_closed() {
    let (member, url) = TestMember::start(1).await;
    let client = Client::default();
    for _ in 0..3 {
        client.versions(&url, TIMEOUT).await.unwrap();
    }
    assert_eq!(member.connections.load(Relaxed), 3);
    // A call on an idle connection is sent again if the connection closes. A promotion must not be sent twice, so it
    // always uses a new connection.
    client.promote(&url, 5, None, TIMEOUT).await.unwrap();
    assert_eq!((member.connections.load(Relaxed), member.promotions.load(Relaxed)), (4, 1));
    let (member, url) = TestMember::start(0).await;
    client.promote(&url, 5, None, TIMEOUT).await.unwrap_err();
    assert_eq!(member.promotions.load(Relaxed), 1);
}

#[tokio::test]
async fn a_handshake_runs_on_the_runtime_for_handshakes() {
    let (_member, url) = TestMember::start(0).await;
    let tls = Connector::new(&Settings { insecure_skip_verify: true, ..Settings::default() }).unwrap();
    let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
    let client = Client::new(Some(tls)).with_handshakes_on(runtime.handle().clone());
    // From now on, this runtime cancels each task that it gets.
    runtime.shutdown_background();
    let error = client.versions(&url.replace("http:", "https:"), TIMEOUT).await.unwrap_err();
    assert!(error.to_string().contains("cancelled"), "{error}");
}
