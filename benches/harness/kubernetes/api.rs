//! A blocking HTTPS client for the API server.

use std::{
    io::{self, BufRead, BufReader, Read, Write},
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
        self.connect().send(method, path, body)
    }

    pub fn try_send(&self, method: &str, path: &str, body: &str) -> io::Result<String> {
        self.try_connect()?.try_send(method, path, body)
    }

    pub fn connect(&self) -> Connection {
        self.try_connect().expect("the API server accepts connections")
    }

    fn try_connect(&self) -> io::Result<Connection> {
        let socket = TcpStream::connect((Ipv4Addr::LOCALHOST, self.port))?;
        socket.set_nodelay(true)?;
        socket.set_read_timeout(Some(TIMEOUT))?;
        let tls = ClientConnection::new(self.tls.clone(), Ipv4Addr::LOCALHOST.into()).map_err(io::Error::other)?;
        Ok(Connection(BufReader::new(StreamOwned::new(tls, socket))))
    }
}

/// A connection for many requests.
pub struct Connection(BufReader<StreamOwned<ClientConnection, TcpStream>>);

impl Connection {
    /// Sends a request and returns the body of the response. Panics if the request fails.
    pub fn send(&mut self, method: &str, path: &str, body: &str) -> String {
        self.try_send(method, path, body).unwrap_or_else(|error| panic!("{method} {path} failed: {error}"))
    }

    fn try_send(&mut self, method: &str, path: &str, body: &str) -> io::Result<String> {
        let request = format!(
            "{method} {path} HTTP/1.1\r\nHost: localhost\r\nAuthorization: Bearer {TOKEN}\r\n\
             Content-Type: application/json\r\nContent-Length: {}\r\n\r\n{body}",
            body.len()
        );
        self.0.get_mut().write_all(request.as_bytes())?;
        let is_header = |line: &io::Result<String>| !line.as_ref().is_ok_and(String::is_empty);
        let head: Vec<String> = self.0.by_ref().lines().take_while(is_header).collect::<io::Result<_>>()?;
        let mut body = Vec::new();
        match head.iter().find_map(|line| line.strip_prefix("Content-Length: ")?.parse().ok()) {
            Some(length) => _ = self.0.by_ref().take(length).read_to_end(&mut body)?,
            None => while self.read_chunk(&mut body)? > 0 {},
        }
        let body = String::from_utf8_lossy(&body).into_owned();
        if head.first().is_some_and(|status| status.starts_with("HTTP/1.1 2")) {
            Ok(body)
        } else {
            Err(io::Error::other(format!("{head:?} {body}")))
        }
    }

    fn read_chunk(&mut self, body: &mut Vec<u8>) -> io::Result<usize> {
        let mut line = String::new();
        self.0.read_line(&mut line)?;
        let length = u64::from_str_radix(line.trim(), 16).map_err(io::Error::other)?;
        let read = self.0.by_ref().take(length).read_to_end(body)?;
        self.0.read_line(&mut line).map(|_| read)
    }
}
