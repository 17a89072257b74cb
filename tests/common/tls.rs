//! Certificates for servers and clients, signed by an authority that exists only in the test, and gRPC connections with
//! TLS.

use std::{
    future::Future,
    io,
    path::PathBuf,
    pin::Pin,
    task::{Context, Poll},
};

use actd_client::tls::{Connector, Settings, Stream};
use http::Uri;
use hyper_util::rt::TokioIo;
use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, CertifiedIssuer, DistinguishedName, DnType,
    ExtendedKeyUsagePurpose, IsCa, KeyIdMethod, KeyPair, KeyUsagePurpose, RevokedCertParams, SerialNumber,
    date_time_ymd,
};
use tempfile::TempDir;
use time::OffsetDateTime;
use tokio::net::TcpStream;
use tonic::codegen::Service;

/// A certificate authority, and the files of the certificates that it has signed.
pub struct Authority {
    issuer: CertifiedIssuer<'static, KeyPair>,
    dir: TempDir,
}

impl Authority {
    pub fn generate() -> Self {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        let issuer = CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap();
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("ca.crt"), issuer.pem()).unwrap();
        Self { issuer, dir }
    }

    /// Signs a certificate for this machine with `name` as its common name and serial number.
    pub fn sign(&self, name: &str) {
        self.sign_until(name, date_time_ymd(4096, 1, 1));
    }

    /// Like [`Self::sign`], but the certificate expires at `end`.
    pub fn sign_until(&self, name: &str, end: OffsetDateTime) {
        self.sign_with(name, vec!["localhost".into(), "127.0.0.1".into()], end, Vec::new());
    }

    /// Like [`Self::sign`], for another machine.
    pub fn sign_for_host(&self, name: &str, host: &str) {
        self.sign_with(name, vec![host.into()], date_time_ymd(4096, 1, 1), Vec::new());
    }

    /// Like [`Self::sign`], without the usage `clientAuth`.
    pub fn sign_only_for_server(&self, name: &str) {
        let usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
        self.sign_with(name, vec!["127.0.0.1".into()], date_time_ymd(4096, 1, 1), usages);
    }

    fn sign_with(&self, name: &str, hosts: Vec<String>, end: OffsetDateTime, usages: Vec<ExtendedKeyUsagePurpose>) {
        let mut params = CertificateParams::new(hosts).unwrap();
        params.extended_key_usages = usages;
        // Python 3.13 rejects certificates without this extension.
        params.use_authority_key_identifier_extension = true;
        params.distinguished_name = DistinguishedName::new();
        params.distinguished_name.push(DnType::CommonName, name);
        params.serial_number = Some(SerialNumber::from_slice(name.as_bytes()));
        params.not_after = end;
        let key = KeyPair::generate().unwrap();
        std::fs::write(self.file(name, "crt"), params.signed_by(&key, &self.issuer).unwrap().pem()).unwrap();
        std::fs::write(self.file(name, "key"), key.serialize_pem()).unwrap();
    }

    /// Writes a revocation list that contains the certificate `name`. Returns the path of the list.
    pub fn revoke(&self, name: &str) -> PathBuf {
        let revoked = RevokedCertParams {
            serial_number: SerialNumber::from_slice(name.as_bytes()),
            revocation_time: date_time_ymd(2026, 1, 1),
            reason_code: None,
            invalidity_date: None,
        };
        let list = CertificateRevocationListParams {
            this_update: date_time_ymd(2026, 1, 1),
            next_update: date_time_ymd(2100, 1, 1),
            crl_number: SerialNumber::from(1),
            issuing_distribution_point: None,
            revoked_certs: vec![revoked],
            key_identifier_method: KeyIdMethod::Sha256,
        };
        let path = self.file("revoked", "crl");
        std::fs::write(&path, list.signed_by(&self.issuer).unwrap().der()).unwrap();
        path
    }

    /// Returns the path of the certificate `name` (`crt`) or of its key (`key`). The authority's own certificate has
    /// the name `ca`.
    pub fn file(&self, name: &str, extension: &str) -> PathBuf {
        self.dir.path().join(format!("{name}.{extension}"))
    }

    /// Returns the flags with which a server uses the certificate `name`.
    pub fn server_flags(&self, name: &str) -> [String; 2] {
        [
            format!("--cert-file={}", self.file(name, "crt").display()),
            format!("--key-file={}", self.file(name, "key").display()),
        ]
    }

    /// Returns the flag that makes a server trust clients with a certificate of this authority.
    pub fn trust_flag(&self) -> String {
        format!("--trusted-ca-file={}", self.file("ca", "crt").display())
    }

    /// Returns a connector that trusts servers with a certificate of this authority.
    pub fn connector(&self) -> TlsConnector {
        TlsConnector(self.client_connector().for_grpc())
    }

    /// Like `connector`, for `actd_client`.
    pub fn client_connector(&self) -> Connector {
        let trusted_ca_file = self.file("ca", "crt").display().to_string();
        Connector::new(&Settings { trusted_ca_file, ..Default::default() }).unwrap()
    }

    /// Like `connector`, but also sends the client certificate `name`.
    pub fn connector_as(&self, name: &str) -> TlsConnector {
        let path = |name, extension| self.file(name, extension).display().to_string();
        let settings = Settings {
            trusted_ca_file: path("ca", "crt"),
            cert_file: path(name, "crt"),
            key_file: path(name, "key"),
            ..Default::default()
        };
        TlsConnector(Connector::new(&settings).unwrap().for_grpc())
    }
}

/// A connector for `Endpoint::connect_with_connector`. tonic's own TLS needs a Cargo feature that `actd` does not
/// enable.
#[derive(Clone)]
pub struct TlsConnector(pub Connector);

impl Service<Uri> for TlsConnector {
    type Response = TokioIo<Stream<TcpStream>>;
    type Error = io::Error;
    type Future = Pin<Box<dyn Future<Output = io::Result<Self::Response>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, server: Uri) -> Self::Future {
        let connector = self.0.clone();
        Box::pin(async move {
            let address = server.authority().expect("the address has a host");
            let socket = TcpStream::connect(address.as_str()).await?;
            socket.set_nodelay(true)?;
            Ok(TokioIo::new(connector.connect(address.host(), socket).await?))
        })
    }
}
