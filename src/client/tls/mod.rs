//! TLS for connections with clients and members.
//!
//! [`Settings`] contain the paths of the files. An [`Acceptor`] does the handshake as a server, a [`Connector`] as a
//! client. Both return a [`Stream`], which knows the names in the other side's certificate. Certificates, keys, trusted
//! authorities and revocation lists are reloaded when their files change. Sessions are never resumed, so the
//! certificates of every new connection are checked. Open connections are not checked again.
//!
//! This module knows nothing about listening sockets, HTTP, and users.

mod accept;
mod address;
mod certificate;
mod chain;
mod connect;
mod files;
mod settings;
mod stream;
#[cfg(test)]
mod tests;
mod verify;

pub use accept::{AcceptOptions, Acceptor, ListenerKind, Rejected};
pub use certificate::Identity;
pub use connect::Connector;
pub use settings::{Settings, check_versions};
pub use stream::Stream;

/// Returns the common name of the first certificate in a file. Returns an empty string if this certificate has none.
pub fn common_name(cert_file: &str) -> Result<String, Error> {
    let certificates = files::DescribedPath::new("certificate", cert_file).certificates()?;
    let parsed = certificates.first().and_then(|certificate| certificate::Certificate::parse(certificate));
    Ok(parsed.and_then(|certificate| certificate.identity()).unwrap_or_default().common_name)
}

/// Returns when each certificate in a file expires, as the time since 1970. Returns no times if the file cannot be
/// read.
pub fn certificate_ends(file: &str) -> Vec<std::time::Duration> {
    let certificates = files::DescribedPath::new("certificate", file).certificates().unwrap_or_default();
    let parsed = certificates.iter().filter_map(|certificate| certificate::Certificate::parse(certificate));
    parsed.map(|parsed| std::time::Duration::from_secs(parsed.not_after().try_into().unwrap_or(0))).collect()
}

/// Returns whether the first certificate in a file is valid now.
pub fn is_valid_now(cert_file: &str) -> bool {
    is_first_certificate(cert_file, |first| first.is_valid_at(rustls::pki_types::UnixTime::now().as_secs()))
}

/// Returns whether the first certificate in a file lists its usages, and `clientAuth` is not among them.
pub fn lacks_client_usage(cert_file: &str) -> bool {
    is_first_certificate(cert_file, |first| !first.allows_purpose(certificate::Purpose::Client))
}

/// Returns false if the file cannot be read.
fn is_first_certificate(cert_file: &str, check: impl Fn(&certificate::Certificate<'_>) -> bool) -> bool {
    let certificates = files::DescribedPath::new("certificate", cert_file).certificates().unwrap_or_default();
    let first = certificates.first().and_then(|certificate| certificate::Certificate::parse(certificate));
    first.is_some_and(|first| check(&first))
}

/// Returns whether two files of trusted authorities have one in common. An empty path stands for those of the system.
pub fn share_authority(ca_file: &str, other_ca_file: &str) -> bool {
    let keys = |file| -> Vec<Vec<u8>> {
        let certificates = files::DescribedPath::new("certificate", file).certificates().unwrap_or_default();
        certificates.iter().filter_map(|certificate| Some(public_key(certificate)?.to_vec())).collect()
    };
    let other_keys = keys(other_ca_file);
    ca_file == other_ca_file || keys(ca_file).iter().any(|key| other_keys.contains(key))
}

/// Returns the public key in a certificate as a DER `SubjectPublicKeyInfo`. Returns `None` if `der` is not a
/// certificate.
pub fn public_key(der: &[u8]) -> Option<&[u8]> {
    certificate::Certificate::parse(der).map(|certificate| certificate.public_key)
}

/// An error text for operators: what failed, the reason, and the remedy.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct Error(String);

impl Error {
    pub fn new(text: impl Into<String>) -> Self {
        Self(text.into())
    }
}
