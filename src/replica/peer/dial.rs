//! Opens HTTP/1.1 connections to other members, over TCP or Unix sockets, with or without TLS.

use std::{
    future::Future,
    io,
    net::{IpAddr, SocketAddr},
    pin::Pin,
    sync::LazyLock,
    task::{Context, Poll, ready},
    time::Duration,
};

use actd_client::{
    ConnectionFault, names,
    tls::{self, Connector},
};
use actd_kit::{actor::jobs, go::Url, sim, web::AnySocket};
use futures_util::future::BoxFuture;
use hyper::{
    body::Body,
    client::conn::http1::{SendRequest, handshake},
};
use hyper_util::rt::TokioIo;
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    net::{TcpSocket, TcpStream, UnixStream},
    runtime::Handle,
    task::JoinSet,
    time::{Instant, Sleep, sleep, timeout},
};

/// TLS settings, source address and timeouts of a connection.
#[derive(Clone, Debug)]
pub struct DialOptions {
    /// Opens the connections to URLs that use TLS. With `None`, servers are verified with the CA certificates of the
    /// system.
    pub tls: Option<Connector>,
    /// Source address of the connection. With `None`, the system chooses one.
    pub local_address: Option<IpAddr>,
    pub connect_timeout: Duration,
    /// Timeout of each read. With `None`, reads have no timeout.
    pub read_timeout: Option<Duration>,
    pub write_timeout: Option<Duration>,
    /// The runtime for the TLS handshake, which takes milliseconds of CPU time. With `None`, the handshake runs on the
    /// current runtime.
    pub handshake_runtime: Option<Handle>,
}

/// Runs `work` on another runtime. If the returned future is dropped, the work stops.
pub async fn run_on<F>(runtime: &Handle, work: F) -> io::Result<F::Output>
where
    F: Future<Output: Send> + Send + 'static,
{
    let mut tasks = JoinSet::new();
    tasks.spawn_on(work, runtime);
    tasks.join_next().await.expect("the set contains a task").map_err(io::Error::other)
}

/// A TLS connector that verifies servers with the CA certificates of the system. The certificates are read from disk
/// only once.
static SYSTEM_CA_CONNECTOR: LazyLock<Result<Connector, tls::Error>> =
    LazyLock::new(|| Connector::new(&tls::Settings::default()));

/// Connects to `url`. The connection closes when the returned sender and the last response body are dropped. Must be
/// called on a tokio runtime, which runs the connection.
pub async fn connect<B>(url: &Url, options: DialOptions) -> io::Result<SendRequest<B>>
where
    B: Body + Send + 'static,
    B::Data: Send,
    B::Error: Into<Box<dyn std::error::Error + Send + Sync>>,
{
    start_http(open_boxed(url, options).await?).await
}

/// Connects without starting HTTP. Boxes the future, so that it is compiled only once. An `async fn` is copied to each
/// place that awaits it.
pub fn open_boxed(url: &Url, options: DialOptions) -> BoxFuture<'_, io::Result<AnySocket>> {
    Box::pin(open_with_tls(url, options))
}

async fn open_with_tls(url: &Url, options: DialOptions) -> io::Result<AnySocket> {
    let socket = open_socket(url, options.local_address, options.connect_timeout, options.write_timeout).await?;
    let socket = TimeoutSocket::new(socket, options.read_timeout, options.write_timeout);
    if !url.is_secure() {
        return Ok(Box::new(socket));
    }
    let connector = match options.tls {
        Some(connector) => connector,
        None => SYSTEM_CA_CONNECTOR.clone().map_err(io::Error::other)?,
    };
    let host = url.host().to_owned();
    let handshake = async move { connector.connect(&host, socket).await };
    let stream = match options.handshake_runtime {
        Some(runtime) => run_on(&runtime, handshake).await??,
        None => handshake.await?,
    };
    Ok(Box::new(stream))
}

/// Connects to the host or the Unix socket in `url`, without TLS. `write_timeout` has the same meaning as in
/// [`detect_dead_connection`].
async fn open_socket(
    url: &Url,
    source_ip: Option<IpAddr>,
    connect_timeout: Duration,
    write_timeout: Option<Duration>,
) -> io::Result<AnySocket> {
    // The text is that of etcd.
    let timed_out = |_| ConnectionFault::ConnectTimeout.error(io::ErrorKind::TimedOut, "dial: i/o timeout");
    if let Some(machine) = sim::machine() {
        return Ok(Box::new(timeout(connect_timeout, machine.connect(url.authority())).await.map_err(timed_out)??));
    }
    if url.is_unix_socket() {
        let connecting = UnixStream::connect(url.socket_path());
        return Ok(Box::new(timeout(connect_timeout, connecting).await.map_err(timed_out)??));
    }
    let socket = timeout(connect_timeout, connect_from(source_ip, url.authority())).await.map_err(timed_out)??;
    socket.set_nodelay(true)?;
    detect_dead_connection(&socket, write_timeout);
    Ok(Box::new(socket))
}

/// Resolves `host:port` on a new thread. The runtime has a limited number of threads for blocking work, and lookups
/// could occupy all of them while a name server does not respond.
async fn resolve(host_port: &str) -> io::Result<Vec<SocketAddr>> {
    if let Ok(address) = host_port.parse() {
        return Ok(vec![address]);
    }
    let host_port = host_port.to_owned();
    jobs::run_on_thread("resolve-name", move || names::resolve_blocking(&host_port)).await?
}

async fn connect_from(source_ip: Option<IpAddr>, host_port: &str) -> io::Result<TcpStream> {
    let addresses = resolve(host_port).await?;
    let Some(source_ip) = source_ip else { return TcpStream::connect(&addresses[..]).await };
    let mut last_error =
        io::Error::new(io::ErrorKind::AddrNotAvailable, format!("{host_port} cannot be reached from {source_ip}"));
    for address in addresses.into_iter().filter(|address| address.is_ipv4() == source_ip.is_ipv4()) {
        let socket = if source_ip.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
        socket.bind((source_ip, 0).into())?;
        match socket.connect(address).await {
            Ok(socket) => return Ok(socket),
            Err(e) => last_error = e,
        }
    }
    Err(last_error)
}

/// Makes the kernel close a connection if the other machine does not respond any more. TCP keepalive detects this while
/// nothing is sent. If data is sent, the connection is closed after `write_timeout` without an acknowledgement.
/// Otherwise small messages would disappear in the socket's buffer for a quarter of an hour, because writing to it
/// still succeeds. Errors are ignored.
pub(crate) fn detect_dead_connection(socket: &TcpStream, write_timeout: Option<Duration>) {
    let socket = socket2::SockRef::from(socket);
    let keepalive =
        socket2::TcpKeepalive::new().with_time(Duration::from_secs(30)).with_interval(Duration::from_secs(15));
    let _ = socket.set_tcp_keepalive(&keepalive);
    #[cfg(target_os = "linux")]
    let _ = socket.set_tcp_user_timeout(write_timeout);
    #[cfg(not(target_os = "linux"))]
    let _ = write_timeout;
}

async fn start_http<B>(socket: AnySocket) -> io::Result<SendRequest<B>>
where
    B: Body + Send + 'static,
    B::Data: Send,
    B::Error: Into<Box<dyn std::error::Error + Send + Sync>>,
{
    let (sender, connection) = handshake(TokioIo::new(socket)).await.map_err(io::Error::other)?;
    tokio::spawn(async move {
        if let Err(e) = connection.await {
            // This log line is only for debugging, because the caller gets the same error as the result of its request.
            tracing::debug!("connection to a peer ended: {e}");
        }
    });
    Ok(sender)
}

/// Returns the value of the `Host` header for requests to this URL.
pub fn host_header(url: &Url) -> &str {
    if url.is_unix_socket() { "localhost" } else { url.authority() }
}

/// Returns the texts of an error and of all its causes, joined into one line.
pub(crate) fn error_chain(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut cause = error.source();
    while let Some(next) = cause {
        text = format!("{text}: {next}");
        cause = next.source();
    }
    text
}

/// A socket whose reads and writes fail after a timeout. The library `tokio-io-timeout` has such a socket, too, but
/// moves its timer to an earlier time after each read, which can cost a system call.
pub struct TimeoutSocket<S> {
    socket: S,
    read: Option<IoTimeout>,
    write: Option<IoTimeout>,
}

struct IoTimeout {
    duration: Duration,
    /// Ends when the current read or write has waited for `duration`. Restarted each time a read or write starts to
    /// wait.
    timer: Pin<Box<Sleep>>,
    is_waiting: bool,
}

impl IoTimeout {
    fn new(duration: Duration) -> Self {
        Self { duration, timer: Box::pin(sleep(duration)), is_waiting: false }
    }
}

/// Returns `polled`, the result of polling a read or write. If the operation has been pending for too long, returns a
/// timeout error instead.
fn check_timeout<T>(
    timeout: &mut Option<IoTimeout>,
    cx: &mut Context<'_>,
    polled: Poll<io::Result<T>>,
) -> Poll<io::Result<T>> {
    let Some(timeout) = timeout else { return polled };
    if polled.is_ready() {
        timeout.is_waiting = false;
        return polled;
    }
    if !timeout.is_waiting {
        timeout.is_waiting = true;
        timeout.timer.as_mut().reset(Instant::now() + timeout.duration);
    }
    ready!(timeout.timer.as_mut().poll(cx));
    Poll::Ready(Err(io::Error::new(io::ErrorKind::TimedOut, "i/o timeout")))
}

impl<S> TimeoutSocket<S> {
    pub fn new(socket: S, read_timeout: Option<Duration>, write_timeout: Option<Duration>) -> Self {
        Self { socket, read: read_timeout.map(IoTimeout::new), write: write_timeout.map(IoTimeout::new) }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for TimeoutSocket<S> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let polled = Pin::new(&mut self.socket).poll_read(cx, buf);
        check_timeout(&mut self.read, cx, polled)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for TimeoutSocket<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        let polled = Pin::new(&mut self.socket).poll_write(cx, buf);
        check_timeout(&mut self.write, cx, polled)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let polled = Pin::new(&mut self.socket).poll_write_vectored(cx, bufs);
        check_timeout(&mut self.write, cx, polled)
    }

    fn is_write_vectored(&self) -> bool {
        self.socket.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_resolved_while_the_threads_for_blocking_work_are_busy() {
        let runtime =
            tokio::runtime::Builder::new_current_thread().enable_all().max_blocking_threads(1).build().unwrap();
        let (unblock, blocked) = std::sync::mpsc::channel::<()>();
        runtime.spawn_blocking(move || blocked.recv());
        runtime.block_on(async {
            let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
            let host_port = format!("localhost:{}", listener.local_addr().unwrap().port());
            timeout(Duration::from_secs(10), connect_from(None, &host_port)).await.expect("in time").unwrap();
        });
        drop(unblock);
    }

    #[tokio::test]
    async fn connections_use_the_given_source_address() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let host_port = listener.local_addr().unwrap().to_string();
        for source_ip in ["127.0.0.1", "127.0.0.2"] {
            let source_ip: IpAddr = source_ip.parse().unwrap();
            let _socket = connect_from(Some(source_ip), &host_port).await.unwrap();
            assert_eq!(listener.accept().await.unwrap().1.ip(), source_ip);
        }
        let failed = connect_from(Some("::1".parse().unwrap()), &host_port).await.unwrap_err();
        assert_eq!(failed.to_string(), format!("{host_port} cannot be reached from ::1"));
    }
}
