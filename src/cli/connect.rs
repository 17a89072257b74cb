//! Finds the endpoints of a cluster, and describes how to connect to them.

use std::{fs::File, io};

use actd_client::tls::{self, Connector};
use actd_replica::discovery::dns::Resolver;
use actd_store::cluster::srv;

use crate::{Exit, go};

/// The endpoints of a cluster, and the certificates and user for connecting to it. Certificates and keys are paths of
/// files.
#[derive(Clone, Debug, Default)]
pub struct Target {
    pub endpoints: Vec<String>,
    pub cert: String,
    pub key: String,
    pub cacert: String,
    pub insecure_transport: bool,
    pub insecure_skip_verify: bool,
    /// The servers' certificates must be valid for this name. If it is empty, they must be valid for the endpoint's
    /// host.
    pub server_name: String,
    /// Name and password.
    pub user: Option<(String, String)>,
}

impl Target {
    /// Returns the same settings for only one endpoint.
    pub fn at(&self, endpoint: &str) -> Self {
        Self { endpoints: vec![endpoint.to_owned()], ..self.clone() }
    }

    /// Returns the TLS connector for HTTP/1.1, or `None` if no setting requires TLS.
    pub fn tls(&self) -> Result<Option<Connector>, Exit> {
        let files = [&self.cert, &self.key, &self.cacert];
        for file in files.into_iter().filter(|file| !file.is_empty()) {
            File::open(file).map_err(|e| Exit::bad_args(open_error(file, &e)))?;
        }
        let needs_tls = files.into_iter().any(|file| !file.is_empty())
            || !self.insecure_transport
            || self.insecure_skip_verify
            || !self.server_name.is_empty();
        if !needs_tls {
            return Ok(None);
        }
        let settings = tls::Settings {
            cert_file: self.cert.clone(),
            key_file: self.key.clone(),
            trusted_ca_file: self.cacert.clone(),
            insecure_skip_verify: self.insecure_skip_verify,
            server_name: self.server_name.clone(),
            ..tls::Settings::default()
        };
        let connector = Connector::new(&settings).map_err(|e| Exit::bad_args(e.to_string()))?;
        Ok(Some(connector))
    }
}

/// Returns the error text of Go's `os.Open` for a file that cannot be opened.
fn open_error(file: &str, error: &io::Error) -> String {
    let reason = match error.kind() {
        io::ErrorKind::NotFound => "no such file or directory".to_owned(),
        io::ErrorKind::PermissionDenied => "permission denied".to_owned(),
        _ => error.to_string(),
    };
    format!("open {file}: {reason}")
}

/// Looks up endpoints in the SRV records of `domain`. Returns none if `domain` is empty.
pub async fn discover_endpoints(domain: &str, service_name: &str, accepts_insecure: bool) -> Result<Vec<String>, Exit> {
    if domain.is_empty() {
        return Ok(Vec::new());
    }
    let suffix = match service_name {
        "" => String::new(),
        name => format!("-{name}"),
    };
    let (resolver, mut found, mut errors) = (Resolver::system(), Vec::new(), Vec::new());
    for (scheme, service) in [("https", "etcd-client-ssl"), ("http", "etcd-client")] {
        let service = format!("{service}{suffix}");
        match resolver.srv(&format!("_{service}._tcp.{domain}")).await {
            Ok(records) => found.extend(records.iter().map(|record| format!("{scheme}://{}", record.host_and_port()))),
            Err(reason) => errors.push(srv::lookup_error(&service, &reason)),
        }
    }
    if errors.len() == 2 {
        return Err(Exit::failed(format!("dns lookup errors: {}", errors.join(" and "))));
    }
    if !accepts_insecure {
        found.retain(|endpoint| {
            let is_secure = endpoint.starts_with("https://");
            if !is_secure {
                eprintln!("ignoring discovered insecure endpoint {}", go::quote(endpoint.as_bytes()));
            }
            is_secure
        });
    }
    Ok(found)
}
