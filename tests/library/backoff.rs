//! The client beside a member that sheds every call.

use std::{
    convert::Infallible,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use actd_client::{Client, Error};
use hyper::{server::conn::http2, service::service_fn};
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::net::TcpListener;
use tonic::{Code, Status, body::Body};

/// Returns how often the client sends a put that the server always rejects, with these details.
async fn count_attempts(details: &'static str) -> usize {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let client = Client::new([listener.local_addr().unwrap().to_string()]).unwrap();
    let attempts = Arc::new(AtomicUsize::new(0));
    let counter = attempts.clone();
    let reject = service_fn(move |_| {
        counter.fetch_add(1, Relaxed);
        let status = Status::with_details(Code::Unknown, "etcdserver: too many requests", details.into());
        async { Ok::<_, Infallible>(status.into_http::<Body>()) }
    });
    tokio::spawn(async move {
        let (socket, _) = listener.accept().await.unwrap();
        http2::Builder::new(TokioExecutor::new()).serve_connection(TokioIo::new(socket), reject).await
    });
    let result = client.with_timeout(Some(Duration::from_secs(4))).put("key", "value").await;
    assert!(matches!(result, Err(Error::TooManyRequests(_))), "{result:?}");
    attempts.load(Relaxed)
}

#[tokio::test]
async fn a_write_that_is_shed_is_repeated_a_few_times_within_its_deadline() {
    let attempts = count_attempts("").await;
    assert!((2..=7).contains(&attempts), "{attempts} attempts");
}

#[tokio::test]
async fn a_rejection_that_names_a_limit_is_returned_at_once() {
    assert_eq!(count_attempts("a rate limit is reached").await, 1);
}
