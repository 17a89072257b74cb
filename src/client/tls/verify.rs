//! Verifies certificates of clients and servers: issuer, validity, purpose, names, revocation.
//!
//! The library `rustls-webpki` verifies certificate chains. It rejects two kinds of certificates that work with etcd:
//! CA certificates that a client or server presents as its own, and version 1 certificates of clients, which older
//! OpenSSL versions create by default. [`TrustedCertificates`] also accepts such certificates if they are in the
//! trusted CA file, or if a CA in that file has signed them directly. The library also accepts some chains that etcd
//! rejects, see [`chain`].

use std::{fmt, sync::Arc};

use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error as TlsError, ExtendedKeyPurpose, OtherError,
    PeerMisbehaved, SignatureScheme,
    client::{
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
        verify_server_name,
    },
    crypto::{CryptoProvider, WebPkiSupportedAlgorithms, verify_tls13_signature_with_raw_key},
    pki_types::{CertificateDer, ServerName, SubjectPublicKeyInfoDer, TrustAnchor, UnixTime},
    server::{
        ParsedCertificate,
        danger::{ClientCertVerified, ClientCertVerifier},
    },
};
use webpki::{EndEntityCert, KeyUsage, RawPublicKeyEntity, VerifiedPath};

use super::{
    Error, Settings,
    certificate::{Certificate, Purpose, RevocationList},
    chain,
    files::{self, FileBacked},
};

/// The content of the trusted CA file. `None` if no such file is configured.
pub(crate) type Authorities = Option<Vec<CertificateDer<'static>>>;

/// The certificates in the trusted CA file. If no such file is configured, the CA certificates of the system.
#[derive(Debug)]
struct TrustedCertificates {
    certificates: Vec<CertificateDer<'static>>,
    /// The CA certificates in `certificates` that may sign certificates for `purpose`.
    cas: Vec<CertificateDer<'static>>,
    /// The content of `cas` in the format of `rustls-webpki`, in the same order.
    anchors: Vec<TrustAnchor<'static>>,
    purpose: Purpose,
    algorithms: WebPkiSupportedAlgorithms,
}

impl TrustedCertificates {
    fn new(authorities: Authorities, provider: &CryptoProvider, purpose: Purpose) -> Result<Self, Error> {
        let certificates = authorities.map_or_else(files::system_cas, Ok)?;
        // IMPORTANT: use only CA certificates as roots, because `rustls-webpki` does not check this. If a client
        // certificate was a root, its owner could issue certificates for any user.
        let may_sign = |der: &&CertificateDer<'_>| {
            Certificate::parse(der).is_some_and(|ca| ca.is_well_formed() && ca.may_sign() && ca.allows_purpose(purpose))
        };
        let with_anchor =
            |der: &CertificateDer<'static>| Some((der.clone(), webpki::anchor_from_trusted_cert(der).ok()?.to_owned()));
        let (cas, anchors) = certificates.iter().filter(may_sign).filter_map(with_anchor).unzip();
        Ok(Self { certificates, cas, anchors, purpose, algorithms: provider.signature_verification_algorithms })
    }

    /// Verifies the certificate `der`, which was sent together with `others`. Certificates in the trusted CA file need
    /// no signature of a CA.
    fn verify(&self, der: &CertificateDer<'_>, others: &[CertificateDer<'_>], now: UnixTime) -> Result<(), TlsError> {
        let certificate = parse(der)?;
        // IMPORTANT: `rustls-webpki` does not check the key usage of intermediates. Many certificates of clients have
        // `CA:TRUE`, and only their key usage stops their owners from issuing certificates for any user.
        let mut intermediates = Vec::new();
        for other in others {
            if parse(other)?.may_sign() {
                intermediates.push(other.clone());
            }
        }
        if !self.certificates.contains(der) {
            let verified = match self.verify_chain(der, &intermediates, now) {
                Err(_) if self.anchors.is_empty() => Err(webpki::Error::UnknownIssuer),
                Err(e @ (webpki::Error::CaUsedAsEndEntity | webpki::Error::UnsupportedCertVersion)) => {
                    let issuer = self.anchors.iter().find(|anchor| self.has_signed_directly(anchor, &certificate));
                    issuer.ok_or(e).and_then(|issuer| self.check_path(std::slice::from_ref(der), issuer, now))
                }
                verified => verified,
            };
            verified.map_err(certificate_error)?;
        }
        if !certificate.is_valid_at(now.as_secs()) {
            return Err(CertificateError::Expired.into());
        }
        if !certificate.allows_purpose(self.purpose) {
            return Err(CertificateError::InvalidPurpose.into());
        }
        if certificate.has_unknown_critical_extension() {
            return Err(CertificateError::UnhandledCriticalExtension.into());
        }
        Ok(())
    }

    /// Looks for a valid chain from `der` to a trusted CA.
    fn verify_chain(
        &self,
        der: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<(), webpki::Error> {
        let usage = match self.purpose {
            Purpose::Server => KeyUsage::server_auth(),
            Purpose::Client => KeyUsage::client_auth(),
        };
        let check_path = |path: &VerifiedPath<'_>| {
            let mut signed = vec![path.end_entity().der()];
            signed.extend(path.intermediate_certificates().map(|intermediate| intermediate.der()));
            self.check_path(&signed, path.anchor(), now)
        };
        let certificate = EndEntityCert::try_from(der)?;
        certificate.verify_for_usage(
            self.algorithms.all,
            &self.anchors,
            intermediates,
            now,
            usage,
            None,
            Some(&check_path),
        )?;
        Ok(())
    }

    /// Checks the certificates `signed` together with the whole certificate of their trusted CA. There can be several
    /// with the same name and key, for example after a renewal.
    fn check_path(
        &self,
        signed: &[CertificateDer<'_>],
        anchor: &TrustAnchor<'_>,
        now: UnixTime,
    ) -> Result<(), webpki::Error> {
        let check_with = |ca| {
            let parsed = signed.iter().chain([ca]).map(|der| Certificate::parse(der));
            let chain = parsed.collect::<Option<Vec<_>>>().ok_or(webpki::Error::BadDer)?;
            if !chain.iter().all(|certificate| certificate.is_valid_at(now.as_secs())) {
                return Err(webpki::Error::InvalidCertValidity);
            }
            chain::check(&chain)
        };
        let cas = self.cas.iter().zip(&self.anchors).filter(|(_, known)| *known == anchor);
        cas.map(|(ca, _)| check_with(ca)).reduce(Result::or).unwrap_or(Err(webpki::Error::UnknownIssuer))
    }

    /// Returns false for CAs with name constraints, because only `rustls-webpki` can check these.
    fn has_signed_directly(&self, ca: &TrustAnchor<'_>, certificate: &Certificate<'_>) -> bool {
        if ca.subject.as_ref() != certificate.issuer || ca.name_constraints.is_some() {
            return false;
        }
        let key = webpki::spki_for_anchor(ca);
        let Ok(key) = RawPublicKeyEntity::try_from(&key) else { return false };
        self.algorithms.all.iter().any(|algorithm| {
            algorithm.signature_alg_id().as_ref() == certificate.signature_algorithm
                && key.verify_signature(*algorithm, certificate.signed_part, certificate.signature()).is_ok()
        })
    }
}

fn parse<'a>(der: &'a CertificateDer<'_>) -> Result<Certificate<'a>, TlsError> {
    Certificate::parse(der).filter(Certificate::is_well_formed).ok_or_else(|| CertificateError::BadEncoding.into())
}

/// The result determines the text in the log, and the alert that the other side receives.
fn certificate_error(error: webpki::Error) -> CertificateError {
    use webpki::Error::*;
    let purpose = |oid: Vec<usize>| match &oid[..] {
        KeyUsage::CLIENT_AUTH_REPR => ExtendedKeyPurpose::ClientAuth,
        KeyUsage::SERVER_AUTH_REPR => ExtendedKeyPurpose::ServerAuth,
        _ => ExtendedKeyPurpose::Other(oid),
    };
    match error {
        UnknownIssuer => CertificateError::UnknownIssuer,
        BadDer | BadDerTime | TrailingData(_) => CertificateError::BadEncoding,
        InvalidSignatureForPublicKey => CertificateError::BadSignature,
        InvalidCertValidity => CertificateError::Expired,
        CertExpired { time, not_after } => CertificateError::ExpiredContext { time, not_after },
        CertNotValidYet { time, not_before } => CertificateError::NotValidYetContext { time, not_before },
        RequiredEkuNotFoundContext(usages) => CertificateError::InvalidPurposeContext {
            required: purpose(usages.required.oid_values().collect()),
            presented: usages.present.into_iter().map(purpose).collect(),
        },
        other => CertificateError::Other(OtherError(Arc::new(other))),
    }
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
        provider: &CryptoProvider,
    ) -> Result<Self, Error> {
        let trust = TrustedCertificates::new(authorities, provider, Purpose::Client)?;
        let mut ca_names = Vec::new();
        // Send no names of the system's CAs, because there are too many.
        if !settings.trusted_ca_file.is_empty() {
            let certificates = trust.certificates.iter().filter_map(|der| Certificate::parse(der));
            ca_names.extend(certificates.map(|certificate| DistinguishedName::in_sequence(certificate.subject)));
        }
        Ok(Self { trust, ca_names, allowed_names: AllowedNames::new(settings)?, revocation_list })
    }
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
        self.trust.verify(certificate, intermediates, now)?;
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
            trust.verify(certificate, intermediates, now)?;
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
