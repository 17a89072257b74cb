//! A gRPC client that needs little CPU time: it sends encoded messages and does not decode responses.

use std::{net::Ipv4Addr, sync::LazyLock, thread};

use actd_client::pb::etcdserverpb::{PutRequest, RangeRequest, TxnRequest};
use bytes::Bytes;
use common::{calls::block_on, raw::RawCodec};
use http::uri::PathAndQuery;
use prost::Message;
use tokio::{
    runtime::{Builder, Handle},
    task::JoinHandle,
};
use tokio_stream::Stream;
use tonic::{
    Request, Status, Streaming,
    client::Grpc,
    transport::{Channel, Endpoint},
};

use super::{Cluster, TIMEOUT};

const LOAD_THREADS: usize = 2;
const CONNECTIONS_MAX: usize = 10;

/// The load threads, each with its own runtime. They exist until the process ends.
static THREADS: LazyLock<Vec<Handle>> = LazyLock::new(|| {
    let start = |_| {
        let runtime = Builder::new_current_thread().enable_all().build().expect("create the runtime");
        let handle = runtime.handle().clone();
        thread::spawn(move || runtime.block_on(std::future::pending::<()>()));
        handle
    };
    (0..LOAD_THREADS).map(start).collect()
});

/// An encoded request.
#[derive(Clone)]
pub struct Call {
    path: PathAndQuery,
    pub message: Bytes,
}

impl Call {
    pub fn new(path: &'static str, request: &impl Message) -> Self {
        Self { path: PathAndQuery::from_static(path), message: request.encode_to_vec().into() }
    }

    pub fn put(request: &PutRequest) -> Self {
        Self::new("/etcdserverpb.KV/Put", request)
    }

    pub fn range(request: &RangeRequest) -> Self {
        Self::new("/etcdserverpb.KV/Range", request)
    }

    pub fn txn(request: &TxnRequest) -> Self {
        Self::new("/etcdserverpb.KV/Txn", request)
    }
}

/// Connections to one cluster. Each belongs to a load thread.
pub struct Connections(Vec<(RawClient, &'static Handle)>);

impl Connections {
    /// Opens one connection for each client, up to a limit.
    pub fn open(cluster: &Cluster, clients: usize) -> Self {
        Self::open_exactly(cluster, clients.min(CONNECTIONS_MAX))
    }

    /// Opens connections to each of the clusters.
    pub fn open_each(clusters: &[Cluster], clients: usize) -> Vec<Self> {
        clusters.iter().map(|cluster| Self::open(cluster, clients)).collect()
    }

    pub fn open_exactly(cluster: &Cluster, connections: usize) -> Self {
        let threads = THREADS.iter().cycle().take(connections);
        let opening = threads.clone().enumerate().map(|(i, thread)| thread.spawn(cluster.connect(i))).collect();
        Self(join(opening).into_iter().map(RawClient::new).zip(threads).collect())
    }

    /// Runs a task for one client on the thread of its connection.
    pub fn spawn<F>(&self, client: usize, task: impl FnOnce(RawClient) -> F) -> JoinHandle<F::Output>
    where
        F: Future<Output: Send> + Send + 'static,
    {
        let (connection, thread) = &self.0[client % self.0.len()];
        thread.spawn(task(connection.clone()))
    }

    /// Sends one request and waits for the response.
    pub fn send(&self, call: &Call) {
        let call = call.clone();
        join(vec![self.spawn(0, |mut client| async move { client.send(&call).await.expect("the request succeeds") })]);
    }

    /// Sends `count` requests, up to 100 of them at the same time.
    pub fn send_all(&self, count: usize, call: impl Fn(usize) -> Call + Clone + Send + 'static) {
        let task = |first| {
            let call = call.clone();
            self.spawn(first, move |mut client| async move {
                for i in (first..count).step_by(100) {
                    client.send(&call(i)).await.expect("the request succeeds");
                }
            })
        };
        join((0..100).map(task).collect());
    }
}

/// Connects with the same flow control as Go clients: a window of 64 KiB that grows with the throughput.
pub async fn connect_like_go(endpoint: &str, address: Ipv4Addr) -> Channel {
    let endpoint = endpoint_from(endpoint, address).http2_adaptive_window(true);
    endpoint.connect().await.expect("the server accepts connections")
}

/// `address` is the local address, by which the server recognises the client.
pub fn endpoint_from(endpoint: &str, address: Ipv4Addr) -> Endpoint {
    let endpoint = Endpoint::from_shared(endpoint.to_owned()).expect("the address is valid");
    endpoint.local_address(Some(address.into())).tcp_nodelay(true)
}

/// Waits for tasks on the load threads. Returns their results.
pub fn join<T>(tasks: Vec<JoinHandle<T>>) -> Vec<T> {
    within_timeout(async {
        let mut results = Vec::with_capacity(tasks.len());
        for task in tasks {
            results.push(task.await.expect("the client does not panic"));
        }
        results
    })
}

/// Waits for a future that depends on a server. Panics if this takes longer than [`TIMEOUT`].
pub fn within_timeout<T>(future: impl Future<Output = T>) -> T {
    block_on(async { tokio::time::timeout(TIMEOUT, future).await.expect("the server responds in time") })
}

/// A client that shares its connection with others.
#[derive(Clone)]
pub struct RawClient(Grpc<Channel>);

impl RawClient {
    pub fn new(channel: Channel) -> Self {
        Self(Grpc::new(channel).max_decoding_message_size(usize::MAX))
    }

    pub async fn send(&mut self, call: &Call) -> Result<(), Status> {
        self.0.ready().await.expect("the connection is open");
        let request = Request::new(call.message.clone());
        self.0.unary(request, call.path.clone(), RawCodec).await?;
        Ok(())
    }

    /// Opens a stream in both directions. The first message must be available at once, because some servers open the
    /// stream only after they have received a message.
    pub async fn open_stream(
        &mut self,
        path: &'static str,
        messages: impl Stream<Item = Bytes> + Send + 'static,
    ) -> Streaming<Bytes> {
        self.0.ready().await.expect("the connection is open");
        let opened = self.0.streaming(Request::new(messages), PathAndQuery::from_static(path), RawCodec).await;
        opened.expect("the stream opens").into_inner()
    }
}
