//! Tests over TCP, with certificates generated for each test.

mod certificates;
mod files;
mod handshakes;

use std::{net::SocketAddr, path::Path, time::Duration};

use base64::{Engine, engine::general_purpose::STANDARD};
use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DistinguishedName, DnType, IsCa, KeyPair, KeyUsagePurpose,
};
use tempfile::TempDir;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
};

use super::{Acceptor, Connector, ListenerKind, Rejected, Settings, Stream};

type Ca = CertifiedIssuer<'static, KeyPair>;

fn certificate_params(common_name: &str, hosts: &[&str]) -> CertificateParams {
    let hosts: Vec<_> = hosts.iter().map(|host| (*host).to_owned()).collect();
    let mut certificate = CertificateParams::new(hosts).unwrap();
    certificate.distinguished_name = DistinguishedName::new();
    if !common_name.is_empty() {
        certificate.distinguished_name.push(DnType::CommonName, common_name);
    }
    certificate
}

fn ca(common_name: &str) -> Ca {
    let mut certificate = certificate_params(common_name, &["localhost", "127.0.0.1"]);
    certificate.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    certificate.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::DigitalSignature];
    Ca::self_signed(certificate, KeyPair::generate().unwrap()).unwrap()
}

fn pem(label: &str, der: &[u8]) -> String {
    format!("-----BEGIN {label}-----\n{}\n-----END {label}-----\n", STANDARD.encode(der))
}

/// A directory of certificates and keys.
struct Files(TempDir);

impl Files {
    fn new() -> Self {
        Self(tempfile::tempdir().unwrap())
    }

    fn path(&self) -> &Path {
        self.0.path()
    }

    fn write(&self, name: &str, content: impl AsRef<[u8]>) -> String {
        let path = self.path().join(name);
        std::fs::write(&path, content).unwrap();
        path.to_str().unwrap().to_owned()
    }

    /// Returns settings with a new certificate that is signed by `ca`. The settings also trust `ca`.
    fn signed(&self, name: &str, ca: &Ca, certificate: &CertificateParams) -> Settings {
        let key = KeyPair::generate().unwrap();
        let der = certificate.signed_by(&key, ca).unwrap();
        self.settings(name, &der.pem(), &key.serialize_pem(), &ca.pem())
    }

    fn settings(&self, name: &str, certificate: &str, key: &str, trusted: &str) -> Settings {
        Settings {
            cert_file: self.write(&format!("{name}.crt"), certificate),
            key_file: self.write(&format!("{name}.key"), key),
            trusted_ca_file: self.write(&format!("{name}.ca"), trusted),
            ..Settings::default()
        }
    }
}

type Accepted = Result<Stream<TcpStream>, Rejected>;
type Connected = std::io::Result<Stream<TcpStream>>;

/// Opens a TCP connection. Returns the server's socket, the client's address, and the client's socket.
async fn connect_sockets() -> (TcpStream, SocketAddr, TcpStream) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
    let (server, client_address) = listener.accept().await.unwrap();
    (server, client_address, client)
}

/// Does a handshake over TCP. The client connects to `localhost`.
async fn handshake(acceptor: &Acceptor, connector: &Connector) -> (Accepted, Connected) {
    let (server, client_address, client) = connect_sockets().await;
    let handshakes =
        async { tokio::join!(acceptor.accept(server, Some(client_address)), connector.connect("localhost", client)) };
    tokio::time::timeout(Duration::from_secs(30), handshakes).await.unwrap()
}

async fn handshake_with(server: &Settings, client: &Settings) -> (Accepted, Connected) {
    handshake(&Acceptor::new(server, ListenerKind::Clients).unwrap(), &Connector::new(client).unwrap()).await
}

/// Checks that the server has refused the connection. Returns the errors of the server and of the client.
async fn expect_refusal((accepted, connected): (Accepted, Connected)) -> (String, String) {
    let server_error = accepted.expect_err("the server refuses").to_string();
    let client_error = match connected {
        Err(e) => e,
        // With TLS 1.3, the client's handshake ends before the server has verified the client's certificate.
        Ok(mut stream) => stream.read_u8().await.expect_err("the server has ended the connection"),
    };
    (server_error, client_error.to_string())
}

/// Checks that the connection works by sending data in both directions.
async fn check_connection((accepted, connected): (Accepted, Connected)) -> (Stream<TcpStream>, Stream<TcpStream>) {
    let (mut server, mut client) = (accepted.unwrap(), connected.unwrap());
    server.write_all(b"hello").await.unwrap();
    server.flush().await.unwrap();
    let mut received = [0; 5];
    client.read_exact(&mut received).await.unwrap();
    assert_eq!(&received, b"hello");
    client.write_all(&[7; 100_000]).await.unwrap();
    client.shutdown().await.unwrap();
    let mut received = Vec::new();
    server.read_to_end(&mut received).await.unwrap();
    assert_eq!(received.len(), 100_000);
    (server, client)
}
