//! A blocking HTTPS client for the API server.

use std::{
    io::{self, Read, Write},
    net::{Ipv4Addr, TcpStream},
    path::Path,
    sync::Arc,
    time::Duration,
};

use rustls::{
    ClientConfig, ClientConnection, RootCertStore, StreamOwned,
    crypto::aws_lc_rs,
    pki_types::{CertificateDer, pem::PemObject},
};
use serde_json::Value;

/// The token of the administrator. The benchmark and all programs use it.
pub const TOKEN: &str = "admin";
const TIMEOUT: Duration = Duration::from_secs(60);

pub struct Api {
    pub port: u16,
    tls: Arc<ClientConfig>,
}

impl Api {
    /// `authority` is the file with the certificate that has signed that of the API server.
    pub fn new(port: u16, authority: &Path) -> Self {
        let mut roots = RootCertStore::empty();
        let certificate = CertificateDer::from_pem_file(authority).expect("read the certificate");
        roots.add(certificate).expect("the certificate is valid");
        let tls = ClientConfig::builder_with_provider(aws_lc_rs::default_provider().into())
            .with_safe_default_protocol_versions()
            .expect("the provider supports the default versions")
            .with_root_certificates(roots)
            .with_no_client_auth();
        Self { port, tls: tls.into() }
    }

    pub fn get(&self, path: &str) -> Value {
        serde_json::from_str(&self.send("GET", path, "")).expect("the response is JSON")
    }

    /// Returns whether a GET request for `path` succeeds.
    pub fn serves(&self, path: &str) -> bool {
        self.try_send("GET", path, "").is_ok()
    }

    pub fn create(&self, path: &str, object: &Value) {
        self.send("POST", path, &object.to_string());
    }

    /// Sends a request and returns the body of the response. Panics if the request fails.
    pub fn send(&self, method: &str, path: &str, body: &str) -> String {
        self.try_send(method, path, body).unwrap_or_else(|error| panic!("{method} {path} failed: {error}"))
    }

    pub fn try_send(&self, method: &str, path: &str, body: &str) -> io::Result<String> {
        let socket = TcpStream::connect((Ipv4Addr::LOCALHOST, self.port))?;
        socket.set_nodelay(true)?;
        socket.set_read_timeout(Some(TIMEOUT))?;
        let tls = ClientConnection::new(self.tls.clone(), Ipv4Addr::LOCALHOST.into()).map_err(io::Error::other)?;
        let mut stream = StreamOwned::new(tls, socket);
        // With HTTP/1.0, the response has no chunks and ends with the connection.
        let request = format!(
            "{method} {path} HTTP/1.0\r\nHost: localhost\r\nAuthorization: Bearer {TOKEN}\r\n\
             Content-Type: application/json\r\nContent-Length: {}\r\n\r\n{body}",
            body.len()
        );
        stream.write_all(request.as_bytes())?;
        let mut response = String::new();
        stream.read_to_string(&mut response)?;
        match response.split_once("\r\n\r\n") {
            Some((head, body)) if head.starts_with("HTTP/1.0 2") => Ok(body.to_owned()),
            _ => Err(io::Error::other(response)),
        }
    }
}
