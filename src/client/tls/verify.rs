//! Verifies certificates of clients and servers: issuer, validity, purpose, names, revocation.
//!
//! The library `rustls-webpki` verifies certificate chains. It rejects two kinds of certificates that work with etcd:
//! CA certificates that a client or server presents as its own, and version 1 certificates of clients, which older
//! OpenSSL versions create by default. [`TrustedCertificates`] also accepts such certificates if they are in the
//! trusted CA file, or if a CA in that file has signed them directly.

use std::{fmt, sync::Arc};

use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error as TlsError, OtherError, PeerMisbehaved,
    RootCertStore, SignatureScheme,
    client::{
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
        verify_server_cert_signed_by_trust_anchor, verify_server_name,
    },
    crypto::{CryptoProvider, WebPkiSupportedAlgorithms, verify_tls13_signature_with_raw_key},
    pki_types::{CertificateDer, ServerName, SubjectPublicKeyInfoDer, UnixTime},
    server::{
        ParsedCertificate, WebPkiClientVerifier,
        danger::{ClientCertVerified, ClientCertVerifier},
    },
};
use webpki::RawPublicKeyEntity;

use super::{
    Error, Settings,
    certificate::{Certificate, Purpose, RevocationList},
    files::{self, FileBacked},
};

/// The content of the trusted CA file. `None` if no such file is configured.
pub(crate) type Authorities = Option<Vec<CertificateDer<'static>>>;

/// The certificates in the trusted CA file. If no such file is configured, the CA certificates of the system.
#[derive(Debug)]
struct TrustedCertificates {
    certificates: Vec<CertificateDer<'static>>,
    /// The CA certificates in `certificates` that may sign certificates for the `purpose` given to [`Self::new`].
    cas: Vec<CertificateDer<'static>>,
    /// The content of `cas` in the format of `rustls`.
    roots: Arc<RootCertStore>,
    algorithms: WebPkiSupportedAlgorithms,
}

fn root_store<'a>(cas: impl Iterator<Item = &'a CertificateDer<'static>>) -> Arc<RootCertStore> {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(cas.cloned());
    Arc::new(roots)
}

impl TrustedCertificates {
    fn new(authorities: Authorities, provider: &CryptoProvider, purpose: Purpose) -> Result<Self, Error> {
        let certificates = authorities.map_or_else(files::system_cas, Ok)?;
        // IMPORTANT: use only CA certificates as roots, because `rustls-webpki` does not check this. If a client
        // certificate was a root, its owner could issue certificates for any user.
        let may_sign = |der: &&CertificateDer<'_>| {
            Certificate::parse(der).is_some_and(|ca| ca.may_sign() && ca.allows_purpose(purpose))
        };
        let cas: Vec<_> = certificates.iter().filter(may_sign).cloned().collect();
        let roots = root_store(cas.iter());
        Ok(Self { certificates, cas, roots, algorithms: provider.signature_verification_algorithms })
    }

    /// Returns the CAs that are valid at the time `now`. etcd rejects expired CAs, but `rustls-webpki` does not check
    /// whether a trusted CA has expired.
    fn roots_at(&self, now: UnixTime) -> Arc<RootCertStore> {
        let is_valid =
            |der: &&CertificateDer<'_>| Certificate::parse(der).is_some_and(|ca| ca.is_valid_at(now.as_secs()));
        if self.cas.iter().all(|der| is_valid(&der)) {
            return self.roots.clone();
        }
        root_store(self.cas.iter().filter(is_valid))
    }

    /// Verifies the certificate `der`. Certificates in the trusted CA file need no signature of a CA. All others are
    /// verified by `verify_chain`, which must use `rustls-webpki` and the CAs that it receives. If that library does
    /// not support the certificate, a trusted CA must have signed it directly.
    fn verify(
        &self,
        der: &CertificateDer<'_>,
        purpose: Purpose,
        now: UnixTime,
        verify_chain: impl Fn(&Arc<RootCertStore>) -> Result<(), TlsError>,
    ) -> Result<(), TlsError> {
        let certificate = parse(der)?;
        if !self.certificates.contains(der) {
            let roots = self.roots_at(now);
            match verify_chain(&roots) {
                Err(e) if is_unsupported_certificate(&e) && self.is_signed_directly(&roots, &certificate) => {}
                // The chain is valid only with a trusted CA that has expired.
                Err(_) if !Arc::ptr_eq(&roots, &self.roots) && verify_chain(&self.roots).is_ok() => {
                    return Err(CertificateError::Expired.into());
                }
                verified => return verified,
            }
        }
        if !certificate.is_valid_at(now.as_secs()) {
            return Err(CertificateError::Expired.into());
        }
        if !certificate.allows_purpose(purpose) {
            return Err(CertificateError::InvalidPurpose.into());
        }
        if certificate.has_unknown_critical_extension() {
            return Err(CertificateError::UnhandledCriticalExtension.into());
        }
        Ok(())
    }

    /// Returns whether a trusted CA has signed the certificate directly. Ignores CAs with name constraints, because
    /// only `rustls-webpki` can check these.
    fn is_signed_directly(&self, roots: &RootCertStore, certificate: &Certificate<'_>) -> bool {
        let mut issuers = roots.roots.iter().filter(|root| root.subject.as_ref() == certificate.issuer);
        issuers.any(|issuer| {
            let key = webpki::spki_for_anchor(issuer);
            let Ok(key) = RawPublicKeyEntity::try_from(&key) else { return false };
            let mut algorithms = self
                .algorithms
                .all
                .iter()
                .filter(|algorithm| algorithm.signature_alg_id().as_ref() == certificate.signature_algorithm);
            issuer.name_constraints.is_none()
                && algorithms.any(|algorithm| {
                    key.verify_signature(*algorithm, certificate.signed_part, certificate.signature()).is_ok()
                })
        })
    }
}

fn parse<'a>(der: &'a CertificateDer<'_>) -> Result<Certificate<'a>, TlsError> {
    Certificate::parse(der).ok_or_else(|| CertificateError::BadEncoding.into())
}

fn is_unsupported_certificate(error: &TlsError) -> bool {
    let TlsError::InvalidCertificate(CertificateError::Other(OtherError(cause))) = error else { return false };
    matches!(
        cause.downcast_ref::<webpki::Error>(),
        Some(webpki::Error::CaUsedAsEndEntity | webpki::Error::UnsupportedCertVersion)
    )
}

/// Verifies that the other side has the private key of its certificate. Replaces the function of `rustls`, which
/// rejects version 1 certificates.
fn verify_tls12_signature(
    algorithms: &WebPkiSupportedAlgorithms,
    message: &[u8],
    der: &CertificateDer<'_>,
    signed: &DigitallySignedStruct,
) -> Result<HandshakeSignatureValid, TlsError> {
    let key = SubjectPublicKeyInfoDer::from(parse(der)?.public_key);
    let key = RawPublicKeyEntity::try_from(&key).map_err(|_| CertificateError::BadEncoding)?;
    let offered = algorithms.mapping.iter().find(|(scheme, _)| *scheme == signed.scheme);
    let (_, possible) = offered.ok_or(PeerMisbehaved::SignedHandshakeWithUnadvertisedSigScheme)?;
    // In TLS 1.2, a signature scheme does not determine the curve. Try all algorithms of the scheme.
    let is_valid =
        possible.iter().any(|algorithm| key.verify_signature(*algorithm, message, signed.signature()).is_ok());
    if is_valid { Ok(HandshakeSignatureValid::assertion()) } else { Err(CertificateError::BadSignature.into()) }
}

fn verify_tls13_signature(
    algorithms: &WebPkiSupportedAlgorithms,
    message: &[u8],
    der: &CertificateDer<'_>,
    signed: &DigitallySignedStruct,
) -> Result<HandshakeSignatureValid, TlsError> {
    let key = SubjectPublicKeyInfoDer::from(parse(der)?.public_key);
    verify_tls13_signature_with_raw_key(message, &key, signed, algorithms)
}

/// Limits the accepted certificates to those with certain names.
#[derive(Debug)]
enum AllowedNames {
    Anyone,
    CommonNames(Vec<String>),
    /// The certificate must be valid for one of these hosts.
    Hosts(Vec<ServerName<'static>>),
}

/// Parses a host name or an IP address. IPv6 addresses may be in brackets.
pub(crate) fn parse_host_name(host: &str) -> Result<ServerName<'static>, Error> {
    let bare = host.strip_prefix('[').and_then(|host| host.strip_suffix(']')).unwrap_or(host);
    ServerName::try_from(bare.to_owned())
        .map_err(|_| Error(format!("{host:?} is neither a host name nor an IP address")))
}

impl AllowedNames {
    fn new(settings: &Settings) -> Result<Self, Error> {
        if !settings.allowed_cn.is_empty() {
            return Ok(Self::CommonNames(settings.allowed_cn.clone()));
        }
        if settings.allowed_hostname.is_empty() {
            return Ok(Self::Anyone);
        }
        settings.allowed_hostname.iter().map(|host| parse_host_name(host)).collect::<Result<_, _>>().map(Self::Hosts)
    }

    fn check(&self, der: &CertificateDer<'_>) -> Result<(), TlsError> {
        let is_allowed = match self {
            Self::Anyone => true,
            Self::CommonNames(allowed) => {
                parse(der)?.identity().is_some_and(|identity| allowed.contains(&identity.common_name))
            }
            Self::Hosts(allowed) => ParsedCertificate::try_from(der)
                .is_ok_and(|parsed| allowed.iter().any(|host| verify_server_name(&parsed, host).is_ok())),
        };
        if is_allowed { Ok(()) } else { Err(NAME_NOT_ALLOWED) }
    }
}

/// The error for certificates that are rejected by [`AllowedNames`]. As with etcd, the other side receives the alert
/// "bad certificate". `rustls` itself never returns this error, so it can be distinguished from the error for a wrong
/// host name.
pub(crate) const NAME_NOT_ALLOWED: TlsError = TlsError::InvalidCertificate(CertificateError::NotValidForName);

/// Verifies certificates of clients.
pub(crate) struct ClientVerifier {
    trust: TrustedCertificates,
    /// Verifies certificate chains with all trusted CAs. `None` if there is no trusted CA.
    chain_verifier: Option<Arc<dyn ClientCertVerifier>>,
    provider: Arc<CryptoProvider>,
    /// Names of the trusted CAs. They are sent to clients, which use them to choose a suitable certificate.
    ca_names: Vec<DistinguishedName>,
    allowed_names: AllowedNames,
    revocation_list: Option<Arc<FileBacked<RevocationList>>>,
}

impl ClientVerifier {
    pub(crate) fn new(
        settings: &Settings,
        authorities: Authorities,
        revocation_list: Option<Arc<FileBacked<RevocationList>>>,
        provider: &Arc<CryptoProvider>,
    ) -> Result<Self, Error> {
        let trust = TrustedCertificates::new(authorities, provider, Purpose::Client)?;
        let chain_verifier = chain_verifier(&trust.roots, provider);
        let mut ca_names = Vec::new();
        // Send no names of the system's CAs, because there are too many.
        if !settings.trusted_ca_file.is_empty() {
            let certificates = trust.certificates.iter().filter_map(|der| Certificate::parse(der));
            ca_names.extend(certificates.map(|certificate| DistinguishedName::in_sequence(certificate.subject)));
        }
        Ok(Self {
            trust,
            chain_verifier,
            provider: provider.clone(),
            ca_names,
            allowed_names: AllowedNames::new(settings)?,
            revocation_list,
        })
    }
}

/// Creates a verifier for certificate chains. Returns `None` if there are no roots.
fn chain_verifier(roots: &Arc<RootCertStore>, provider: &Arc<CryptoProvider>) -> Option<Arc<dyn ClientCertVerifier>> {
    WebPkiClientVerifier::builder_with_provider(roots.clone(), provider.clone()).build().ok()
}

impl fmt::Debug for ClientVerifier {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ClientVerifier").field("allowed_names", &self.allowed_names).finish_non_exhaustive()
    }
}

impl ClientCertVerifier for ClientVerifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &self.ca_names
    }

    fn verify_client_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, TlsError> {
        self.trust.verify(certificate, Purpose::Client, now, |roots| {
            let has_all_roots = Arc::ptr_eq(roots, &self.trust.roots);
            let chain_verifier =
                if has_all_roots { self.chain_verifier.clone() } else { chain_verifier(roots, &self.provider) };
            let chain_verifier = chain_verifier.ok_or(CertificateError::UnknownIssuer)?;
            chain_verifier.verify_client_cert(certificate, intermediates, now).map(drop)
        })?;
        self.allowed_names.check(certificate)?;
        if let Some(revocation_list) = &self.revocation_list {
            let revocation_list = revocation_list.get();
            for der in intermediates.iter().chain([certificate]) {
                if revocation_list.contains(&parse(der)?) {
                    return Err(CertificateError::Revoked.into());
                }
            }
        }
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, TlsError> {
        verify_tls12_signature(&self.trust.algorithms, message, certificate, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, TlsError> {
        verify_tls13_signature(&self.trust.algorithms, message, certificate, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.trust.algorithms.supported_schemes()
    }
}

/// Verifies certificates of servers.
#[derive(Debug)]
pub(crate) struct ServerVerifier {
    /// `None` if only the allowed names are checked.
    trust: Option<TrustedCertificates>,
    allowed_names: AllowedNames,
    algorithms: WebPkiSupportedAlgorithms,
}

impl ServerVerifier {
    pub(crate) fn new(settings: &Settings, authorities: Authorities, provider: &CryptoProvider) -> Result<Self, Error> {
        let trust = if settings.insecure_skip_verify {
            None
        } else {
            Some(TrustedCertificates::new(authorities, provider, Purpose::Server)?)
        };
        let algorithms = provider.signature_verification_algorithms;
        Ok(Self { trust, allowed_names: AllowedNames::new(settings)?, algorithms })
    }
}

impl ServerCertVerifier for ServerVerifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, TlsError> {
        if let Some(trust) = &self.trust {
            let parsed = ParsedCertificate::try_from(certificate)?;
            trust.verify(certificate, Purpose::Server, now, |roots| {
                let algorithms = trust.algorithms.all;
                verify_server_cert_signed_by_trust_anchor(&parsed, roots, intermediates, now, algorithms)
            })?;
            verify_server_name(&parsed, name)?;
        }
        self.allowed_names.check(certificate)?;
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, TlsError> {
        verify_tls12_signature(&self.algorithms, message, certificate, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, TlsError> {
        verify_tls13_signature(&self.algorithms, message, certificate, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}
