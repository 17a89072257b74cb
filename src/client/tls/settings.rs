//! TLS settings: checks them, and selects protocol versions and cipher suites.

use std::sync::Arc;

use rustls::{
    SupportedCipherSuite, SupportedProtocolVersion,
    crypto::{
        CryptoProvider,
        aws_lc_rs::{
            self,
            kx_group::{SECP256R1, SECP384R1, X25519, X25519MLKEM768},
        },
    },
    version::{TLS12, TLS13},
};

use super::{Error, ListenerKind};

/// TLS settings for connections between clients and servers, or between members. An empty string means that the setting
/// is not configured.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Settings {
    pub cert_file: String,
    pub key_file: String,
    /// Certificate that this process presents when it connects to a server. Default: `cert_file`.
    pub client_cert_file: String,
    pub client_key_file: String,
    /// File with the CA certificates for verifying the other side. Default: the CA certificates of the system. If set,
    /// clients must present a certificate.
    pub trusted_ca_file: String,
    /// If true, clients must present a certificate.
    pub client_cert_auth: bool,
    /// Accept only certificates with one of these common names.
    pub allowed_cn: Vec<String>,
    /// Accept only certificates that are valid for one of these host names or IP addresses.
    pub allowed_hostname: Vec<String>,
    /// Revocation list for client certificates, in DER or PEM format.
    pub crl_file: String,
    /// If true, a member's certificate does not have to be valid for the address from which the member connects.
    pub skip_client_san_verification: bool,
    /// If true and no certificate is configured, the server uses a self-signed one from `actd_kit::web::self_signed`.
    pub auto_tls: bool,
    /// The server's certificate must be valid for this name. Default: the host that this process connects to.
    pub server_name: String,
    /// If true, certificates of servers are not verified. Only `allowed_cn` and `allowed_hostname` still apply.
    pub insecure_skip_verify: bool,
    /// IANA names of the cipher suites that are allowed with TLS 1.2. Default: all supported cipher suites.
    pub cipher_suites: Vec<String>,
    /// Lowest and highest TLS version: `TLS1.2` or `TLS1.3`. Default: both versions are allowed.
    pub min_version: String,
    pub max_version: String,
}

/// Weak cipher suites that etcd supports. This server does not support them. The settings may contain their names,
/// which have no effect.
const WEAK_CIPHER_SUITES: [&str; 16] = [
    "TLS_RSA_WITH_RC4_128_SHA",
    "TLS_RSA_WITH_3DES_EDE_CBC_SHA",
    "TLS_RSA_WITH_AES_128_CBC_SHA",
    "TLS_RSA_WITH_AES_256_CBC_SHA",
    "TLS_RSA_WITH_AES_128_CBC_SHA256",
    "TLS_RSA_WITH_AES_128_GCM_SHA256",
    "TLS_RSA_WITH_AES_256_GCM_SHA384",
    "TLS_ECDHE_ECDSA_WITH_RC4_128_SHA",
    "TLS_ECDHE_RSA_WITH_RC4_128_SHA",
    "TLS_ECDHE_RSA_WITH_3DES_EDE_CBC_SHA",
    "TLS_ECDHE_ECDSA_WITH_AES_128_CBC_SHA",
    "TLS_ECDHE_ECDSA_WITH_AES_256_CBC_SHA",
    "TLS_ECDHE_RSA_WITH_AES_128_CBC_SHA",
    "TLS_ECDHE_RSA_WITH_AES_256_CBC_SHA",
    "TLS_ECDHE_ECDSA_WITH_AES_128_CBC_SHA256",
    "TLS_ECDHE_RSA_WITH_AES_128_CBC_SHA256",
];

/// Short names of two cipher suites, without the suffix `_SHA256`. As in etcd, the settings may contain these names
/// instead of the full ones.
const CIPHER_SUITE_SHORT_NAMES: [&str; 2] =
    ["TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305", "TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305"];

/// Checks `--tls-min-version`, `--tls-max-version` and `--cipher-suites` against each other.
pub fn check_versions(min: &str, max: &str, cipher_suites: &[String]) -> Result<(), Error> {
    for version in [min, max] {
        if !["", "TLS1.2", "TLS1.3"].contains(&version) {
            return Err(Error(format!("unexpected TLS version {version:?} (must be one of: TLS1.2, TLS1.3)")));
        }
    }
    if min == "TLS1.3" && max == "TLS1.2" {
        return Err(Error(format!("min version ({min}) is greater than max version ({max})")));
    }
    if min == "TLS1.3" && !cipher_suites.is_empty() {
        return Err(Error::new("cipher suites cannot be configured when only TLS1.3 is enabled"));
    }
    Ok(())
}

impl Settings {
    pub fn has_certificate(&self) -> bool {
        !self.cert_file.is_empty() || !self.key_file.is_empty()
    }

    /// Returns whether clients must present a certificate.
    pub fn verifies_clients(&self) -> bool {
        self.client_cert_auth || !self.trusted_ca_file.is_empty()
    }

    /// Returns an error if the settings contradict each other. Does not read the files.
    pub fn check(&self) -> Result<(), Error> {
        for (name, cert, key) in [
            ("certificate", &self.cert_file, &self.key_file),
            ("client certificate", &self.client_cert_file, &self.client_key_file),
        ] {
            if cert.is_empty() != key.is_empty() {
                let text = format!("a TLS {name} needs its key: set both files (certificate {cert:?}, key {key:?})");
                return Err(Error(text));
            }
        }
        if !self.allowed_cn.is_empty() && !self.allowed_hostname.is_empty() {
            return Err(Error(format!(
                "AllowedCNs and AllowedHostnames are mutually exclusive (cns={}, hostnames={})",
                format_list(&self.allowed_cn),
                format_list(&self.allowed_hostname)
            )));
        }
        check_versions(&self.min_version, &self.max_version, &self.cipher_suites)?;
        self.provider().map(drop)
    }

    /// Returns an error if there is no certificate. Call this for listeners whose `url` has the scheme `https`.
    pub fn check_listener(&self, kind: ListenerKind, url: &str) -> Result<(), Error> {
        if self.has_certificate() {
            return Ok(());
        }
        Err(Error(match kind {
            ListenerKind::Clients | ListenerKind::Grpc => {
                format!(
                    "TLS key/cert (--cert-file, --key-file) must be provided for client url {url} with HTTPS scheme"
                )
            }
            ListenerKind::Metrics => {
                "client TLS key/cert (--cert-file, --key-file) must be provided for metrics secure url".into()
            }
            ListenerKind::Peers => format!(
                "TLS key/cert (--peer-cert-file, --peer-key-file) must be provided for peer url {url} with HTTPS scheme"
            ),
        }))
    }

    pub(super) fn versions(&self) -> Vec<&'static SupportedProtocolVersion> {
        match (self.min_version.as_str(), self.max_version.as_str()) {
            ("TLS1.3", _) => vec![&TLS13],
            (_, "TLS1.2") => vec![&TLS12],
            _ => vec![&TLS13, &TLS12],
        }
    }

    /// Returns the crypto provider of `rustls`, limited to the allowed cipher suites. The cipher suites of TLS 1.3 are
    /// always allowed.
    pub(super) fn provider(&self) -> Result<Arc<CryptoProvider>, Error> {
        let mut provider = aws_lc_rs::default_provider();
        // Put the slowest key exchange group, P-384, last. With the default order, clients with TLS 1.2 would use it.
        provider.kx_groups = vec![X25519MLKEM768, X25519, SECP256R1, SECP384R1];
        if self.cipher_suites.is_empty() {
            return Ok(Arc::new(provider));
        }
        let is_tls13 = |suite: &SupportedCipherSuite| matches!(suite, SupportedCipherSuite::Tls13(_));
        let name = |suite: &SupportedCipherSuite| suite.suite().as_str().unwrap_or_default().replace("TLS13_", "TLS_");
        for listed in &self.cipher_suites {
            let is_known = WEAK_CIPHER_SUITES.contains(&listed.as_str())
                || CIPHER_SUITE_SHORT_NAMES.contains(&listed.as_str())
                || provider.cipher_suites.iter().any(|suite| name(suite) == *listed);
            if !is_known {
                return Err(Error(format!("unexpected TLS cipher suite {listed:?}")));
            }
        }
        let is_listed = |suite: &SupportedCipherSuite| {
            let name = name(suite);
            self.cipher_suites.iter().any(|listed| name == *listed || name.strip_suffix("_SHA256") == Some(listed))
        };
        provider.cipher_suites.retain(|suite| is_tls13(suite) || is_listed(suite));
        if self.max_version == "TLS1.2" && provider.cipher_suites.iter().all(is_tls13) {
            return Err(Error(format!(
                "none of the cipher suites {} is supported with TLS1.2; add TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256 or \
                 TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256",
                format_list(&self.cipher_suites)
            )));
        }
        Ok(Arc::new(provider))
    }
}

/// Formats a list in the same way as etcd's error messages.
pub(super) fn format_list(list: &[String]) -> String {
    let quoted: Vec<_> = list.iter().map(|item| format!("{item:?}")).collect();
    format!("[{}]", quoted.join(" "))
}
