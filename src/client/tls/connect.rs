//! TLS handshakes in which this process is the client, for example with other members.

use std::{
    fmt, io,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use rustls::{ClientConfig, client::Resumption, pki_types::ServerName};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    time::timeout,
};
use tokio_rustls::TlsConnector;

use super::{
    Error, Settings,
    certificate::Certificate,
    files::{CertificateAndKey, ClientCertificate, FileBacked, Reloader},
    stream::{PeekedSocket, Stream, with_etcd_text},
    verify::{ServerVerifier, parse_host_name},
};

const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// Does handshakes with servers. Cheap to clone.
#[derive(Clone)]
pub struct Connector {
    /// Built anew when the trusted CA file changes.
    config: Arc<FileBacked<ClientConfig>>,
    reloader: Arc<Reloader>,
    certificate: Option<Arc<ClientCertificate>>,
    /// The application protocols to negotiate.
    protocols: Vec<Vec<u8>>,
    /// If set, the server's certificate must be valid for this name instead of the host that this process connects to.
    server_name: Option<ServerName<'static>>,
}

impl Connector {
    /// Creates a connector. If a server requires a certificate, the connector presents the client certificate in
    /// `settings`, or the server certificate if there is no client certificate.
    pub fn new(settings: &Settings) -> Result<Self, Error> {
        settings.check()?;
        let mut reloader = Reloader::default();
        let certificate = load_certificate(&mut reloader, settings)?;
        let config = load_config(&mut reloader, settings.clone(), certificate.clone())?;
        let server_name = match settings.server_name.as_str() {
            "" => None,
            name => Some(parse_host_name(name)?),
        };
        Ok(Self { config, reloader: Arc::new(reloader), certificate, protocols: Vec::new(), server_name })
    }

    /// Returns the file of this side's certificate, if a server has asked this connector or one of its clones for it.
    pub fn requested_certificate(&self) -> Option<&str> {
        let requested = self.certificate.as_ref().filter(|certificate| certificate.was_requested.load(Relaxed))?;
        Some(&requested.cert_file)
    }

    /// Makes the connector negotiate HTTP/2, which gRPC needs, instead of HTTP/1.1.
    #[must_use]
    pub fn for_grpc(mut self) -> Self {
        self.protocols = vec![b"h2".to_vec()];
        self
    }

    /// Does the handshake. `host` is a host name or an IP address, without a port. The server's certificate must be
    /// valid for `host`, unless the settings contain another server name.
    pub async fn connect<S>(&self, host: &str, socket: S) -> io::Result<Stream<S>>
    where
        S: AsyncRead + AsyncWrite + Unpin,
    {
        let name = match &self.server_name {
            Some(name) => name.clone(),
            None => parse_host_name(host).map_err(|e| io::Error::new(io::ErrorKind::InvalidInput, e))?,
        };
        let socket = PeekedSocket { first_byte: None, socket };
        self.reloader.reload().await;
        let mut config = ClientConfig::clone(&self.config.get());
        config.alpn_protocols.clone_from(&self.protocols);
        let handshake = TlsConnector::from(Arc::new(config)).connect(name, socket);
        let too_late = |_| io::Error::new(io::ErrorKind::TimedOut, "net/http: TLS handshake timeout");
        let stream = timeout(HANDSHAKE_TIMEOUT, handshake).await.map_err(too_late)?.map_err(with_etcd_text)?;
        let certificate = stream.get_ref().1.peer_certificates().and_then(|chain| chain.first());
        let identity = certificate.and_then(|der| Certificate::parse(der)?.identity());
        Ok(Stream::tls(stream, identity))
    }
}

fn load_certificate(reloader: &mut Reloader, settings: &Settings) -> Result<Option<Arc<ClientCertificate>>, Error> {
    let (cert_file, key_file) = match settings.client_cert_file.as_str() {
        "" => (&settings.cert_file, &settings.key_file),
        _ => (&settings.client_cert_file, &settings.client_key_file),
    };
    if cert_file.is_empty() {
        return Ok(None);
    }
    let pair = CertificateAndKey::load(reloader, cert_file, key_file, settings.provider()?)?;
    Ok(Some(Arc::new(ClientCertificate { pair, cert_file: cert_file.clone(), was_requested: false.into() })))
}

fn load_config(
    reloader: &mut Reloader,
    settings: Settings,
    certificate: Option<Arc<ClientCertificate>>,
) -> Result<Arc<FileBacked<ClientConfig>>, Error> {
    let provider = settings.provider()?;
    let ca_file = if settings.insecure_skip_verify { String::new() } else { settings.trusted_ca_file.clone() };
    reloader.load_with_authorities(&ca_file, move |authorities| {
        let builder = ClientConfig::builder_with_provider(provider.clone())
            .with_protocol_versions(&settings.versions())
            .map_err(|e| Error(format!("cannot use these TLS versions and cipher suites: {e}")))?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(ServerVerifier::new(&settings, authorities, &provider)?));
        let mut config = match certificate.clone() {
            Some(certificate) => builder.with_client_cert_resolver(certificate),
            None => builder.with_no_client_auth(),
        };
        // Disable the resumption of sessions: after the client certificate was replaced, a resumed session would still
        // use the old one.
        config.resumption = Resumption::disabled();
        Ok(config)
    })
}

impl fmt::Debug for Connector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Connector").field("server_name", &self.server_name).finish_non_exhaustive()
    }
}
