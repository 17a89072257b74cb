//! Tests locks, elections and barriers whose calls fail or are canceled, and whose requests still arrive later.

use std::{
    convert::Infallible,
    path::Path,
    pin::pin,
    sync::{Arc, Mutex as StdMutex},
    time::Duration,
};

use actd_client::{Client, DoubleBarrier, Election, Error, Mutex, RangeRequest, RwLock, Session};
use bytes::Bytes;
use common::{Server, calls::TIMEOUT, eventually_async};
use http::Request;
use http_body_util::{BodyExt, Full};
use hyper::{body::Incoming, server::conn::http2, service::service_fn};
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::{net::TcpListener, sync::oneshot, time::timeout};
use tonic::{body::Body, codegen::Service, transport::Channel};

use crate::support::with_actd_and_etcd;

with_actd_and_etcd!(a_late_unlock_spares_a_newer_lock);
with_actd_and_etcd!(a_second_unlock_spares_a_newer_lock);
with_actd_and_etcd!(a_canceled_resignation_can_be_repeated);
with_actd_and_etcd!(unlock_withdraws_a_key_that_never_got_the_lock);
with_actd_and_etcd!(a_waiter_whose_key_was_replaced_does_not_get_the_lock);
with_actd_and_etcd!(a_late_release_spares_a_barrier_that_is_held_again);
with_actd_and_etcd!(a_repeated_leave_does_not_wait_for_the_next_round);

type Response = http::Response<Body>;

/// A write that the proxy has not passed on yet.
struct DelayedWrite {
    request: Request<Bytes>,
    server: Channel,
    response_tx: oneshot::Sender<Response>,
}

impl DelayedWrite {
    async fn deliver(self) {
        let response = forward(self.server, self.request.map(|body| Body::new(Full::new(body)))).await;
        let _ = self.response_tx.send(response);
    }
}

async fn forward(mut server: Channel, request: Request<Body>) -> Response {
    std::future::poll_fn(|cx| server.poll_ready(cx)).await.unwrap();
    server.call(request).await.unwrap()
}

/// If this is set, it gets the next write.
type Interceptor = Arc<StdMutex<Option<oneshot::Sender<DelayedWrite>>>>;

async fn proxy(request: Request<Incoming>, server: Channel, interceptor: Interceptor) -> Result<Response, Infallible> {
    let is_write = ["/Txn", "/DeleteRange"].iter().any(|method| request.uri().path().ends_with(method));
    let Some(write_tx) = interceptor.lock().unwrap().take_if(|_| is_write) else {
        return Ok(forward(server, request.map(Body::new)).await);
    };
    let (head, body) = request.into_parts();
    let request = Request::from_parts(head, body.collect().await.unwrap().to_bytes());
    let (response_tx, response) = oneshot::channel();
    let _ = write_tx.send(DelayedWrite { request, server, response_tx });
    Ok(response.await.unwrap_or_default())
}

/// A server behind a proxy that can delay a write.
struct Scene {
    client: Client,
    interceptor: Interceptor,
    _server: Server,
}

impl Scene {
    async fn start(program: &Path) -> Self {
        let server = Server::start(program, &[]);
        let channel = common::raw::channel(&server).await;
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let client = Client::new([listener.local_addr().unwrap().to_string()]).unwrap();
        let interceptor = Interceptor::default();
        let scene = Self { client, interceptor: interceptor.clone(), _server: server };
        let service = service_fn(move |request| proxy(request, channel.clone(), interceptor.clone()));
        tokio::spawn(async move {
            while let Ok((socket, _)) = listener.accept().await {
                socket.set_nodelay(true).unwrap();
                let http = http2::Builder::new(TokioExecutor::new());
                tokio::spawn(http.serve_connection(TokioIo::new(socket), service.clone()));
            }
        });
        scene
    }

    async fn session(&self) -> Session {
        Session::new(&self.client, Duration::from_secs(600)).await.unwrap()
    }

    /// Cancels `call` while its first write is on its way.
    async fn cancel(&self, call: impl Future) -> DelayedWrite {
        let (write_tx, write) = oneshot::channel();
        *self.interceptor.lock().unwrap() = Some(write_tx);
        tokio::select! {
            _ = call => panic!("the call has not written anything"),
            write = write => write.unwrap(),
        }
    }

    async fn key_count(&self, prefix: &str) -> usize {
        self.client.list(RangeRequest::prefix(prefix)).await.unwrap().len()
    }

    /// Runs `call`, which must not end, until there are `count` keys with this prefix.
    async fn run_until(&self, call: impl Future, prefix: &str, count: usize) {
        tokio::select! {
            _ = call => panic!("the call must wait"),
            () = eventually_async(async || self.key_count(prefix).await == count) => {}
        }
    }
}

async fn a_late_unlock_spares_a_newer_lock(program: &Path) {
    let scene = Scene::start(program).await;
    let session = scene.session().await;
    let mut mutex = Mutex::new(&session, "mutex");
    let mut rw_lock = RwLock::new(&session, "rw");
    let mut election = Election::new(&session, "election");
    mutex.lock().await.unwrap();
    rw_lock.write().await.unwrap();
    election.campaign(b"").await.unwrap();
    let releases = [
        scene.cancel(mutex.unlock()).await,
        scene.cancel(rw_lock.unlock()).await,
        scene.cancel(election.resign()).await,
    ];
    mutex.lock().await.unwrap();
    rw_lock.write().await.unwrap();
    election.campaign(b"").await.unwrap();
    for release in releases {
        release.deliver().await;
    }
    assert_eq!(scene.key_count("").await, 3);
}

async fn a_second_unlock_spares_a_newer_lock(program: &Path) {
    let scene = Scene::start(program).await;
    let session = scene.session().await;
    let [mut older, mut newer] = [(); 2].map(|()| Mutex::new(&session, "l"));
    older.lock().await.unwrap();
    scene.cancel(older.unlock()).await.deliver().await;
    newer.lock().await.unwrap();
    for _ in 0..2 {
        older.unlock().await.unwrap();
        assert_eq!(scene.key_count("l/").await, 1);
    }
}

async fn a_canceled_resignation_can_be_repeated(program: &Path) {
    let scene = Scene::start(program).await;
    let session = scene.session().await;
    let mut election = Election::new(&session, "e");
    election.campaign(b"first").await.unwrap();
    scene.cancel(election.proclaim(b"second")).await.deliver().await;
    scene.cancel(election.resign()).await;
    election.resign().await.unwrap();
    assert_eq!(scene.key_count("e/").await, 0);
}

async fn unlock_withdraws_a_key_that_never_got_the_lock(program: &Path) {
    let scene = Scene::start(program).await;
    let sessions = [scene.session().await, scene.session().await];
    let [mut holder, mut waiter] = sessions.each_ref().map(|session| Mutex::new(session, "l"));
    holder.lock().await.unwrap();

    scene.run_until(waiter.lock(), "l/", 2).await;
    waiter.unlock().await.unwrap();
    assert_eq!(scene.key_count("l/").await, 1, "after a canceled wait");

    assert!(!waiter.try_lock().await.unwrap());
    assert_eq!(scene.key_count("l/").await, 1, "after a refused attempt");

    let write = scene.cancel(waiter.try_lock()).await;
    DelayedWrite { response_tx: oneshot::channel().0, ..write }.deliver().await;
    drop(write.response_tx);
    waiter.unlock().await.unwrap();
    assert_eq!(scene.key_count("l/").await, 1, "after a lost response");

    let write = scene.cancel(waiter.lock()).await;
    let deliver_late = async {
        scene.client.put("other", "").await.unwrap();
        write.deliver().await;
    };
    let (unlocked, ()) = tokio::join!(waiter.unlock(), deliver_late);
    unlocked.unwrap();
    assert_eq!(scene.key_count("l/").await, 1, "after a slow request");
}

async fn a_waiter_whose_key_was_replaced_does_not_get_the_lock(program: &Path) {
    let scene = Scene::start(program).await;
    let sessions = [scene.session().await, scene.session().await, scene.session().await];
    let [mut holder, mut waiter, mut next] = sessions.each_ref().map(|session| Mutex::new(session, "l"));
    holder.lock().await.unwrap();
    let key = waiter.key().to_vec();
    let first_attempt = scene.cancel(waiter.lock()).await;
    let mut second_attempt = pin!(waiter.lock());
    scene.run_until(&mut second_attempt, "l/", 2).await;
    scene.run_until(next.lock(), "l/", 3).await;
    scene.client.delete(key).await.unwrap();
    first_attempt.deliver().await;
    holder.unlock().await.unwrap();
    let result = second_attempt.await;
    assert!(matches!(result, Err(Error::Unavailable(_))), "{result:?}");
    assert_eq!(scene.key_count("l/").await, 1, "the failed call has left a key");
}

async fn a_late_release_spares_a_barrier_that_is_held_again(program: &Path) {
    let scene = Scene::start(program).await;
    let barrier = scene.client.barrier("b");
    let queue = scene.client.queue("q");
    tokio::try_join!(barrier.hold(), queue.hold()).unwrap();
    let releases = [scene.cancel(barrier.release()).await, scene.cancel(queue.release()).await];
    tokio::try_join!(barrier.release(), queue.release()).unwrap();
    tokio::try_join!(barrier.hold(), queue.hold()).unwrap();
    for release in releases {
        release.deliver().await;
    }
    assert_eq!(scene.key_count("").await, 2);
}

async fn a_repeated_leave_does_not_wait_for_the_next_round(program: &Path) {
    let scene = Scene::start(program).await;
    let sessions = [scene.session().await, scene.session().await];
    let [slow, fast] = sessions.each_ref().map(|session| DoubleBarrier::new(session, "b", 2));
    tokio::try_join!(slow.enter(), fast.enter()).unwrap();
    scene.run_until(slow.leave(), "b/participants/", 1).await;
    fast.leave().await.unwrap();
    scene.run_until(fast.enter(), "b/participants/", 1).await;
    scene.client.put("other", "").await.unwrap();
    timeout(TIMEOUT, slow.leave()).await.expect("all have left").unwrap();
}
