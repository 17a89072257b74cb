//! Parses endpoints and opens connections to them.

use std::{
    io,
    pin::Pin,
    task::{Context, Poll, Waker, ready},
    time::Duration,
};

use hyper_util::rt::TokioIo;
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    net::UnixStream,
};
use tonic::{
    codegen::Service,
    transport::{Channel, Endpoint, Uri},
};

use super::Options;
#[cfg(feature = "tls")]
pub use crate::tls::Connector;
use crate::{ConnectionFault, names};

/// HTTP/2 flow control: how many bytes a member may send on a stream before the caller has read them.
const STREAM_WINDOW_BYTES: u32 = 4 << 20;
/// The same for a connection. The HTTP/2 library allows about one unread small message for each 500 bytes of this
/// window, and closes the connection beyond that. So an adaptive window, which starts small, would fail at 150
/// responses at once.
const CONNECTION_WINDOW_BYTES: u32 = 64 << 20;

#[cfg(not(feature = "tls"))]
const NO_TLS: &str = "TLS needs the feature `tls`";

/// Replaces the TLS connector if the feature `tls` is disabled. No value of this type can be created, so
/// [`Options::tls`] is always `None`.
#[cfg(not(feature = "tls"))]
#[derive(Clone, Debug)]
pub struct Connector(());

#[cfg(not(feature = "tls"))]
impl Connector {
    async fn connect<S>(&self, _: &str, _: S) -> io::Result<S> {
        Err(io::Error::other(NO_TLS))
    }
}

/// Minimum interval between pings, because servers close connections that ping too often.
const PING_INTERVAL_MIN: Duration = Duration::from_secs(10);

/// A parsed endpoint.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Address {
    /// `host:port`, or the path of a Unix socket.
    host_or_path: String,
    is_unix_socket: bool,
    /// Whether the scheme requires TLS. `None` if the endpoint has no scheme.
    is_secure: Option<bool>,
}

impl Address {
    fn parse(text: &str) -> Self {
        let schemes =
            [("https://", false, true), ("http://", false, false), ("unixs:", true, true), ("unix:", true, false)];
        for (scheme, is_unix_socket, is_secure) in schemes {
            if let Some(rest) = text.strip_prefix(scheme) {
                let host_or_path =
                    if is_unix_socket { rest.strip_prefix("//").unwrap_or(rest) } else { rest.trim_end_matches('/') };
                return Self { host_or_path: host_or_path.to_owned(), is_unix_socket, is_secure: Some(is_secure) };
            }
        }
        Self { host_or_path: text.to_owned(), is_unix_socket: false, is_secure: None }
    }

    /// Returns the name for which the server's certificate must be valid. For a Unix socket this is the file name up to
    /// the first colon, as in etcd's client.
    fn server_name(&self) -> &str {
        if self.is_unix_socket {
            let file = self.host_or_path.rsplit('/').next().unwrap_or_default();
            return file.split(':').next().unwrap_or_default();
        }
        let host = self.host_or_path.rsplit_once(':').map_or(&self.host_or_path[..], |(host, _)| host);
        host.trim_start_matches('[').trim_end_matches(']')
    }
}

/// Creates a channel to an endpoint. The channel connects when the first call is made.
pub(super) fn channel(text: &str, options: &Options) -> Result<Channel, String> {
    let address = Address::parse(text);
    let tls = match (address.is_secure, &options.tls) {
        (Some(false), _) | (None, None) => None,
        (_, Some(tls)) => Some(tls.clone()),
        (Some(true), None) => Some(system_ca_connector().map_err(|e| format!("{text}: {e}"))?),
    };
    let scheme = if tls.is_some() { "https" } else { "http" };
    // As in etcd's client, the `:authority` header for a Unix socket is the file name, if that is a valid value.
    let authority = address.host_or_path.rsplit('/').next().unwrap_or_default();
    let endpoint = match Endpoint::from_shared(format!("{scheme}://{authority}")) {
        Err(_) if address.is_unix_socket => Endpoint::from_shared(format!("{scheme}://localhost")),
        endpoint => endpoint,
    };
    let mut endpoint = endpoint.map_err(|e| format!("invalid endpoint {text:?}: {e}"))?;
    if let Some((interval, timeout)) = options.pings {
        endpoint = endpoint.http2_keep_alive_interval(interval.max(PING_INTERVAL_MIN)).keep_alive_timeout(timeout);
    }
    endpoint = endpoint.initial_stream_window_size(STREAM_WINDOW_BYTES);
    Ok(endpoint.initial_connection_window_size(CONNECTION_WINDOW_BYTES).connect_with_connector_lazy(Dialer {
        address,
        tls,
        connect_timeout: options.connect_timeout,
    }))
}

#[cfg(feature = "tls")]
fn system_ca_connector() -> Result<Connector, String> {
    let tls = Connector::new(&crate::tls::Settings::default()).map_err(|e| e.to_string())?;
    Ok(tls.for_grpc())
}

#[cfg(not(feature = "tls"))]
fn system_ca_connector() -> Result<Connector, String> {
    Err(NO_TLS.to_owned())
}

trait Socket: AsyncRead + AsyncWrite + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin> Socket for S {}

type AnySocket = Box<dyn Socket>;

/// Error texts for connections on which the client has not sent a request yet. The HTTP/2 library keeps only the text
/// of a socket's error, so these constants also identify the errors.
const CLOSED: &str = "the server closed the connection without an answer; check the port and the TLS settings";
const NEEDS_TLS: &str = "the server requires TLS; use an address that begins with https://";
const NO_GRPC: &str = "the server does not speak gRPC; use the client port";
const USES_NO_TLS: &str = "the server does not use TLS, so use an address that begins with http://";
const UNKNOWN_HOST: &str = "unknown host";
const REFUSES: &str = "the server refuses clients";
pub(super) const BEFORE_REQUEST: [&str; 4] = [CLOSED, NEEDS_TLS, NO_GRPC, REFUSES];
const REASON_CHARS_MAX: usize = 200;

/// Returns whether the text of a connection error shows that the endpoint, the port or the TLS settings are wrong.
/// Retries cannot fix such an error.
pub(super) fn shows_wrong_settings(error: &str) -> bool {
    [CLOSED, NEEDS_TLS, NO_GRPC, USES_NO_TLS, UNKNOWN_HOST, "certificate"].iter().any(|text| error.contains(text))
}

/// Returns the error if the first bytes from a server show that it does not accept gRPC calls on this connection.
fn check_first_bytes(bytes: &[u8]) -> io::Result<()> {
    // A TLS server answers with an alert: its type is 21, and 3 is the first number of its version.
    if bytes.starts_with(&[21, 3]) {
        Err(io::Error::other(NEEDS_TLS))
    } else if bytes.starts_with(b"HTTP/1.1 503") {
        // A member that has stepped aside sends this instead of its settings.
        let response = String::from_utf8_lossy(bytes);
        let body = response.split_once("\r\n\r\n").map_or("", |(_, body)| body);
        let reason = String::from_iter(body.chars().filter(|c| matches!(c, ' '..='~')).take(REASON_CHARS_MAX));
        Err(io::Error::other(format!("{REFUSES}: {reason}")))
    } else if bytes.starts_with(b"HTTP/1") {
        Err(io::Error::other(NO_GRPC))
    } else {
        Ok(())
    }
}

/// Length of the HTTP/2 preface: the text that a client sends first on a connection.
const PREFACE_BYTES: usize = 24;
const FRAME_HEAD_BYTES: usize = 9;
/// The type of the frame that begins a request.
const HEADERS_FRAME: u8 = 1;

/// A connection that sends no request until data has arrived from the server. A server may close a new connection
/// without sending anything, for example because it rejects the client's certificate. The client then knows that no
/// request was executed, so it can retry.
struct Connection {
    socket: AnySocket,
    /// Whether the server has sent any data, and accepts gRPC calls.
    has_received_data: bool,
    /// Number of bytes of the preface or the current frame that have not been sent yet.
    frame_bytes_left: usize,
    /// Wakes the task that waits to send a request, after the first read from the socket.
    waiting_writer: Option<Waker>,
}

impl Connection {
    fn new(socket: AnySocket) -> Self {
        Self { socket, has_received_data: false, frame_bytes_left: PREFACE_BYTES, waiting_writer: None }
    }

    /// Returns how many of `bytes` may be sent while the server has not sent anything: at most the rest of the current
    /// frame, and 0 if the next frame begins a request.
    fn count_sendable_bytes(&mut self, bytes: &[u8]) -> usize {
        if self.frame_bytes_left == 0
            && let Some([high, middle, low, kind]) = bytes.first_chunk()
        {
            if *kind == HEADERS_FRAME {
                return 0;
            }
            self.frame_bytes_left = FRAME_HEAD_BYTES + u32::from_be_bytes([0, *high, *middle, *low]) as usize;
        }
        self.frame_bytes_left.min(bytes.len())
    }
}

impl AsyncRead for Connection {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let old_len = buffer.filled().len();
        let result = ready!(Pin::new(&mut self.socket).poll_read(cx, buffer));
        if self.has_received_data {
            return Poll::Ready(result);
        }
        let received = &buffer.filled()[old_len..];
        let checked = match result {
            Ok(()) if received.is_empty() => Err(io::Error::other(CLOSED)),
            Ok(()) => check_first_bytes(received),
            Err(e) => Err(io::Error::other(format!("{CLOSED}: {e}"))),
        };
        self.has_received_data = checked.is_ok();
        if let Some(waker) = self.waiting_writer.take() {
            waker.wake();
        }
        Poll::Ready(checked)
    }
}

impl AsyncWrite for Connection {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        if self.has_received_data {
            return Pin::new(&mut self.socket).poll_write(cx, bytes);
        }
        let length = self.count_sendable_bytes(bytes);
        if length == 0 {
            self.waiting_writer = Some(cx.waker().clone());
            return Poll::Pending;
        }
        // If the write fails, the next read tells why the server has closed the connection.
        let written = ready!(Pin::new(&mut self.socket).poll_write(cx, &bytes[..length])).unwrap_or(length);
        self.frame_bytes_left -= written;
        Poll::Ready(Ok(written))
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        if self.has_received_data {
            return Pin::new(&mut self.socket).poll_write_vectored(cx, slices);
        }
        let first = slices.iter().find(|slice| !slice.is_empty());
        first.map_or(Poll::Ready(Ok(0)), |first| self.poll_write(cx, first))
    }

    fn is_write_vectored(&self) -> bool {
        self.socket.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match ready!(Pin::new(&mut self.socket).poll_flush(cx)) {
            Err(_) if !self.has_received_data => Poll::Ready(Ok(())),
            result => Poll::Ready(result),
        }
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_shutdown(cx)
    }
}

#[derive(Clone)]
struct Dialer {
    address: Address,
    tls: Option<Connector>,
    connect_timeout: Duration,
}

impl Dialer {
    async fn connect(self) -> io::Result<TokioIo<Connection>> {
        let socket: AnySocket = if self.address.is_unix_socket {
            Box::new(UnixStream::connect(&self.address.host_or_path).await?)
        } else {
            let socket = names::connect(&self.address.host_or_path).await?;
            socket.set_nodelay(true)?;
            Box::new(socket)
        };
        let socket: AnySocket = match &self.tls {
            Some(tls) => Box::new(tls.connect(self.address.server_name(), socket).await?),
            None => socket,
        };
        Ok(TokioIo::new(Connection::new(socket)))
    }
}

/// Returns the reason why a connection failed, without numbers of the operating system.
fn describe(error: &io::Error) -> String {
    match error.kind() {
        io::ErrorKind::ConnectionRefused => "connection refused".to_owned(),
        _ if error.to_string().contains("failed to lookup address") => UNKNOWN_HOST.to_owned(),
        _ if ConnectionFault::of(error) == Some(ConnectionFault::NotTls) => {
            format!("{error}; {USES_NO_TLS}")
        }
        io::ErrorKind::UnexpectedEof => {
            "the server closed the connection during the TLS handshake; check the port, and whether the server \
             uses TLS"
                .to_owned()
        }
        _ => error.to_string(),
    }
}

impl Service<Uri> for Dialer {
    type Response = TokioIo<Connection>;
    type Error = io::Error;
    type Future = Pin<Box<dyn Future<Output = io::Result<Self::Response>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, _: Uri) -> Self::Future {
        let dialer = self.clone();
        Box::pin(async move {
            let address = dialer.address.host_or_path.clone();
            let connected = tokio::time::timeout(dialer.connect_timeout, dialer.connect()).await;
            let connected = connected.unwrap_or_else(|_| Err(io::Error::other("no answer")));
            connected.map_err(|e| io::Error::new(e.kind(), format!("cannot connect to {address}: {}", describe(&e))))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn address_and_tls_are_parsed_from_endpoints() {
        for (text, host_or_path, name, is_secure) in [
            ("h:1", "h:1", "h", None),
            ("http://h:1", "h:1", "h", Some(false)),
            ("https://[::1]:1/", "[::1]:1", "::1", Some(true)),
            ("unix:///tmp/s", "/tmp/s", "s", Some(false)),
            ("unixs://localhost:20", "localhost:20", "localhost", Some(true)),
            ("unix:localhost", "localhost", "localhost", Some(false)),
        ] {
            let address = Address::parse(text);
            assert_eq!(
                (&address.host_or_path[..], address.server_name(), address.is_secure),
                (host_or_path, name, is_secure),
                "{text}"
            );
        }
        let error = channel("a b", &["a b"].into()).unwrap_err();
        assert!(error.starts_with("invalid endpoint \"a b\": "), "{error}");
    }

    #[test]
    fn servers_that_do_not_accept_grpc_calls_are_recognized() {
        let error = |bytes: &[u8]| check_first_bytes(bytes).err().map(|e| e.to_string());
        assert_eq!(error(&[21, 3, 1, 0, 2, 2, 70]).as_deref(), Some(NEEDS_TLS));
        assert_eq!(error(b"HTTP/1.1 400 Bad Request").as_deref(), Some(NO_GRPC));
        assert_eq!(error(&[0, 0, 18, 4, 0, 0, 0, 0, 0]), None, "a SETTINGS frame");
    }

    /// The HTTP library writes the preface before it reads. If this write waited, all calls to the endpoint would wait
    /// forever.
    #[tokio::test]
    async fn a_connection_that_is_reset_before_the_preface_fails() {
        use tokio::io::{AsyncReadExt, AsyncWriteExt};

        let mut connection = Connection::new(Box::new(tokio::io::duplex(100).0));
        let written = tokio::time::timeout(Duration::from_secs(10), connection.write_all(&[0; PREFACE_BYTES])).await;
        assert!(written.is_ok(), "the write waits");
        assert_eq!(connection.read(&mut [0; 10]).await.unwrap_err().to_string(), CLOSED);
    }

    #[tokio::test]
    async fn requests_wait_until_the_server_has_sent_data() {
        use tokio::io::AsyncReadExt;

        use crate::Client;

        let server = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = server.local_addr().unwrap().to_string();
        let client = Client::new([address]).unwrap().with_timeout(Some(Duration::from_millis(300)));
        let call = async { client.put("a", "b").await };
        // The server reads for as long as the call takes, but sends nothing.
        let mut sent = Vec::new();
        let read = async {
            let (mut socket, _) = server.accept().await.unwrap();
            while socket.read_buf(&mut sent).await.unwrap() > 0 {}
        };
        let status = tokio::select! {
            result = call => result.unwrap_err(),
            () = read => panic!("the client has closed the connection"),
        };
        assert_eq!(status.message(), "context deadline exceeded");
        let (mut frames, mut kinds) = (&sent[PREFACE_BYTES..], Vec::new());
        while let Some([high, middle, low, kind]) = frames.first_chunk() {
            kinds.push(*kind);
            frames = &frames[FRAME_HEAD_BYTES + u32::from_be_bytes([0, *high, *middle, *low]) as usize..];
        }
        assert!(!kinds.is_empty() && !kinds.contains(&HEADERS_FRAME), "{kinds:?}");
    }
}
