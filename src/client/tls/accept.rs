//! TLS handshakes in which this process is the server, with clients and other members.

use std::{
    fmt,
    future::{Future, poll_fn},
    io,
    net::SocketAddr,
    sync::Arc,
    task::Poll,
    time::Duration,
};

use rustls::{
    ServerConfig,
    server::{Acceptor as HelloReader, NoServerSessionStorage},
};
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite},
    sync::Semaphore,
    time::timeout,
};
use tokio_rustls::LazyConfigAcceptor;

use super::{
    Error, Identity, Settings, address,
    certificate::Certificate,
    files::{self, CertificateAndKey, FileBacked, Reloader},
    stream::{PeekedSocket, Stream, with_etcd_text},
    verify::ClientVerifier,
};
use crate::{CertificateFault, ConnectionFault};

/// Time limit for a client's first message, and again for the rest of the handshake. etcd allows 10 s for both
/// together.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// Time limit for the first byte on a port that accepts connections with and without TLS. It is as long as the limit
/// for HTTP requests without TLS.
const FIRST_BYTE_TIMEOUT: Duration = Duration::from_secs(300);
/// Maximum number of handshakes that are ready for their first step, the signature. With an RSA key, it takes 1 to 9 ms
/// of CPU time. Further handshakes wait in arrival order, so that the later steps of earlier ones overtake them.
/// Otherwise all handshakes might time out if all clients reconnect at once.
const HANDSHAKES_MAX: usize = 8;
/// The first byte of every TLS connection. No HTTP request begins with this byte.
const TLS_FIRST_BYTE: u8 = 0x16;

/// The kind of a listener. Determines which protocols it negotiates, and how it checks certificates.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ListenerKind {
    /// gRPC and HTTP for clients.
    Clients,
    /// Only gRPC for clients. They must negotiate HTTP/2 in the handshake.
    Grpc,
    Metrics,
    /// HTTP/1.1 for other members.
    Peers,
}

impl ListenerKind {
    fn protocols(self) -> Vec<Vec<u8>> {
        let names: &[&[u8]] = match self {
            ListenerKind::Clients | ListenerKind::Metrics => &[b"h2", b"http/1.1"],
            ListenerKind::Grpc => &[b"h2"],
            ListenerKind::Peers => &[b"http/1.1"],
        };
        names.iter().map(|name| name.to_vec()).collect()
    }
}

#[derive(Clone, Copy, Debug, Default)]
pub struct AcceptOptions {
    /// Whether a client that begins no handshake gets an unencrypted stream.
    pub allows_plain: bool,
    /// Whether a client that offers both versions of HTTP gets HTTP/1.1.
    pub prefers_http1: bool,
}

/// Does the server's part of TLS handshakes. The other side, a client or another member, is called client here.
///
/// A handshake takes milliseconds of CPU time. Run [`Acceptor::accept`] on a separate runtime, so that it does not
/// delay requests.
pub struct Acceptor {
    /// Built anew when the trusted CA file changes.
    config: Arc<FileBacked<ServerConfig>>,
    reloader: Reloader,
    listener_kind: ListenerKind,
    /// Whether a client's certificate must be valid for the address that the client connects from.
    checks_address: bool,
    pub(super) handshake_slots: Semaphore,
    pub(super) timeout: Duration,
}

impl Acceptor {
    /// Creates an acceptor. Fails if a certificate or key file in `settings` cannot be used.
    pub fn new(settings: &Settings, listener_kind: ListenerKind) -> Result<Self, Error> {
        settings.check()?;
        if !settings.has_certificate() {
            return Err(Error::new("TLS needs a certificate and its key; set both files"));
        }
        let mut reloader = Reloader::default();
        Ok(Self {
            config: load_config(&mut reloader, settings.clone(), listener_kind)?,
            reloader,
            listener_kind,
            checks_address: matches!(listener_kind, ListenerKind::Peers | ListenerKind::Metrics)
                && !settings.skip_client_san_verification,
            handshake_slots: Semaphore::new(HANDSHAKES_MAX),
            timeout: HANDSHAKE_TIMEOUT,
        })
    }

    /// Does the handshake. `client_address` is `None` for a Unix socket.
    pub async fn accept<S>(&self, socket: S, client_address: Option<SocketAddr>) -> Result<Stream<S>, Rejected>
    where
        S: AsyncRead + AsyncWrite + Unpin,
    {
        self.accept_with(socket, client_address, AcceptOptions::default(), |_| {}).await
    }

    /// Like [`Self::accept`], with other options than the defaults.
    ///
    /// `on_queued` is called with true when the handshake begins to wait for its turn, and with false when that wait
    /// ends.
    pub async fn accept_with<S>(
        &self,
        mut socket: S,
        client_address: Option<SocketAddr>,
        options: AcceptOptions,
        on_queued: impl Fn(bool),
    ) -> Result<Stream<S>, Rejected>
    where
        S: AsyncRead + AsyncWrite + Unpin,
    {
        let mut first_byte = None;
        if options.allows_plain {
            let first = with_time_limit(FIRST_BYTE_TIMEOUT, socket.read_u8()).await;
            first_byte = Some(first.map_err(|e| self.rejected(client_address, e))?);
        }
        let socket = PeekedSocket { first_byte, socket };
        match first_byte {
            None | Some(TLS_FIRST_BYTE) => self.handshake(socket, client_address, options, on_queued).await,
            Some(_) => Ok(Stream::plain(socket)),
        }
    }

    async fn handshake<S>(
        &self,
        socket: PeekedSocket<S>,
        client_address: Option<SocketAddr>,
        options: AcceptOptions,
        on_queued: impl Fn(bool),
    ) -> Result<Stream<S>, Rejected>
    where
        S: AsyncRead + AsyncWrite + Unpin,
    {
        let hello = with_time_limit(self.timeout, LazyConfigAcceptor::new(HelloReader::default(), socket)).await;
        let hello = hello.map_err(|e| self.rejected(client_address, e))?;
        let server_name = hello.client_hello().server_name().unwrap_or_default().to_owned();

        on_queued(true);
        self.reloader.reload().await;
        // `acquire` fails only if the semaphore is closed, which never happens.
        let handshake_slot = self.handshake_slots.acquire().await;
        // Handshakes that have begun go first.
        tokio::task::yield_now().await;
        on_queued(false);
        let mut config = self.config.get();
        if options.prefers_http1 {
            Arc::make_mut(&mut config).alpn_protocols.sort_by_key(|name| name != b"http/1.1");
        }
        let mut handshake = Box::pin(with_time_limit(self.timeout, hello.into_stream(config)));
        let first_step = poll_fn(|cx| Poll::Ready(handshake.as_mut().poll(cx))).await;
        // From here on, the client decides how long the handshake takes. It must not delay the others.
        drop(handshake_slot);
        let stream = match first_step {
            Poll::Ready(stream) => stream,
            Poll::Pending => handshake.await,
        };
        let stream = match stream {
            Ok(stream) => stream,
            Err(e) => return Err(Rejected { server_name, ..self.rejected(client_address, e) }),
        };

        let (_, connection) = stream.get_ref();
        let certificate = connection.peer_certificates().and_then(|chain| chain.first());
        let identity = certificate.map(|der| Certificate::parse(der).and_then(|parsed| parsed.identity()));
        let refusal = |fault, text: &str| ConnectionFault::Certificate(fault).error(io::ErrorKind::Other, text);
        let checked = match &identity {
            _ if self.listener_kind == ListenerKind::Grpc && connection.alpn_protocol() != Some(b"h2") => {
                Err(io::Error::other("the client did not ask for HTTP/2 (ALPN h2), which gRPC needs"))
            }
            Some(None) => {
                Err(refusal(CertificateFault::Invalid, "tls: the client's certificate contains malformed names"))
            }
            Some(Some(identity)) if self.checks_address => match client_address {
                Some(address) => {
                    address::check(identity, address.ip()).await.map_err(|e| refusal(CertificateFault::WrongName, &e))
                }
                None => Ok(()),
            },
            _ => Ok(()),
        };
        let identity = identity.flatten();
        match checked {
            Ok(()) => Ok(Stream::tls(stream, identity)),
            Err(reason) => {
                Err(Rejected { server_name, identity: identity.map(Box::new), ..self.rejected(client_address, reason) })
            }
        }
    }

    fn rejected(&self, client_address: Option<SocketAddr>, error: io::Error) -> Rejected {
        Rejected {
            listener_kind: self.listener_kind,
            client_address,
            server_name: String::new(),
            identity: None,
            error: with_etcd_text(error),
        }
    }
}

fn load_config(
    reloader: &mut Reloader,
    settings: Settings,
    listener_kind: ListenerKind,
) -> Result<Arc<FileBacked<ServerConfig>>, Error> {
    let provider = settings.provider()?;
    let pair = Arc::new(CertificateAndKey::load(reloader, &settings.cert_file, &settings.key_file, provider.clone())?);
    if !settings.client_cert_file.is_empty() {
        // Only validate the client certificate here. Connectors load it themselves.
        let (cert_file, key_file) = (&settings.client_cert_file, &settings.client_key_file);
        CertificateAndKey::load(&mut Reloader::default(), cert_file, key_file, provider.clone())?;
    }
    let revocation_list = (settings.verifies_clients() && !settings.crl_file.is_empty())
        .then(|| files::load_revocation_list(reloader, &settings.crl_file))
        .transpose()?;
    reloader.load_with_authorities(&settings.trusted_ca_file.clone(), move |authorities| {
        let builder = ServerConfig::builder_with_provider(provider.clone())
            .with_protocol_versions(&settings.versions())
            .map_err(|e| Error(format!("cannot use these TLS versions and cipher suites: {e}")))?;
        let builder = if settings.verifies_clients() {
            let verifier = ClientVerifier::new(&settings, authorities, revocation_list.clone(), &provider)?;
            builder.with_client_cert_verifier(Arc::new(verifier))
        } else {
            builder.with_no_client_auth()
        };
        let mut config = builder.with_cert_resolver(pair.clone());
        config.alpn_protocols = listener_kind.protocols();
        // Disable the resumption of sessions: it would skip the check whether the client's certificate was revoked.
        config.session_storage = Arc::new(NoServerSessionStorage {});
        config.send_tls13_tickets = 0;
        Ok(config)
    })
}

impl fmt::Debug for Acceptor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Acceptor").field("listener_kind", &self.listener_kind).finish_non_exhaustive()
    }
}

async fn with_time_limit<T>(limit: Duration, step: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    let too_late = |_| io::Error::new(io::ErrorKind::TimedOut, "tls: the client did not finish the handshake in time");
    timeout(limit, step).await.map_err(too_late)?
}

/// A rejected connection: the reason, and the client's properties for the log.
#[derive(Debug, thiserror::Error)]
#[error("{error}")]
pub struct Rejected {
    pub listener_kind: ListenerKind,
    pub client_address: Option<SocketAddr>,
    /// The server name in the client's first message.
    pub server_name: String,
    pub identity: Option<Box<Identity>>,
    pub error: io::Error,
}
