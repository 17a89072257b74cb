//! Creates self-signed certificates for `--auto-tls` and `--peer-auto-tls`. Such certificates encrypt the traffic, but
//! do not prove the identity of the server.

use std::{fmt, fs::DirBuilder, os::unix::fs::DirBuilderExt, path::Path, time::Duration};

use actd_client::tls::{self, Error, Settings};
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, KeyPair,
    KeyUsagePurpose, PKCS_ECDSA_P256_SHA256, date_time_ymd,
};
use rustls::pki_types::UnixTime;

use crate::disk::{RealDisk, replace_file};

const YEAR: Duration = Duration::from_secs(365 * 24 * 3600);

/// Returns settings with the self-signed certificate in `dir`. If there is no certificate or it has expired, creates a
/// new certificate for `hosts`. The new certificate is valid for the given number of years.
///
/// Clients can use `cert.pem` as their CA file to verify the server. With these settings, members do not verify each
/// other's certificates.
pub fn self_signed(dir: &Path, hosts: &[&str], years: u64) -> Result<Settings, Error> {
    let failed = |reason: &dyn fmt::Display| {
        Error::new(format!("cannot create a self-signed TLS certificate in {}: {reason}", dir.display()))
    };
    if years == 0 {
        return Err(failed(&"it would be valid for 0 years; set --self-signed-cert-validity to 1 or more"));
    }
    let absolute_dir = std::path::absolute(dir).map_err(|e| failed(&e))?;
    let file = |name: &str| {
        absolute_dir.join(name).into_os_string().into_string().map_err(|_| failed(&"its path is not UTF-8"))
    };
    let (cert_file, key_file) = (file("cert.pem")?, file("key.pem")?);
    if !Path::new(&key_file).exists() || !tls::is_valid_now(&cert_file) {
        DirBuilder::new().recursive(true).mode(0o700).create(&absolute_dir).map_err(|e| failed(&e))?;
        let KeyAndCertificate { key, certificate } = generate_certificate(hosts, years).map_err(|e| failed(&e))?;
        for (file, text) in [(&key_file, key), (&cert_file, certificate)] {
            replace_file(&RealDisk, Path::new(file), text.as_bytes()).map_err(|e| failed(&e))?;
        }
        tracing::warn!(file = cert_file, years, "created a self-signed TLS certificate");
    }
    Ok(Settings {
        client_cert_file: cert_file.clone(),
        client_key_file: key_file.clone(),
        cert_file,
        key_file,
        insecure_skip_verify: true,
        ..Settings::default()
    })
}

/// Both are in PEM format.
struct KeyAndCertificate {
    key: String,
    certificate: String,
}

fn generate_certificate(hosts: &[&str], years: u64) -> Result<KeyAndCertificate, rcgen::Error> {
    let hosts: Vec<_> = hosts.iter().filter(|host| !host.is_empty()).map(|host| (*host).to_owned()).collect();
    let mut certificate = CertificateParams::new(hosts)?;
    let now = date_time_ymd(1970, 1, 1) + Duration::from_secs(UnixTime::now().as_secs());
    certificate.not_before = now;
    // At most 1000 years, because the year of a date has at most four digits.
    certificate.not_after = now + YEAR * u32::try_from(years).unwrap_or(u32::MAX).min(1000);
    certificate.distinguished_name = DistinguishedName::new();
    certificate.distinguished_name.push(DnType::OrganizationName, "etcd");
    certificate.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    certificate.key_usages =
        vec![KeyUsagePurpose::DigitalSignature, KeyUsagePurpose::KeyEncipherment, KeyUsagePurpose::CrlSign];
    certificate.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?;
    Ok(KeyAndCertificate { certificate: certificate.self_signed(&key)?.pem(), key: key.serialize_pem() })
}

#[cfg(test)]
mod tests {
    use std::{fs, os::unix::fs::PermissionsExt};

    use actd_client::tls::{Acceptor, Connector, ListenerKind};

    use super::*;

    async fn handshake(server: &Settings, kind: ListenerKind, client: &Settings) {
        let (acceptor, connector) = (Acceptor::new(server, kind).unwrap(), Connector::new(client).unwrap());
        let (near, far) = tokio::io::duplex(1 << 16);
        let (accepted, connected) = tokio::join!(acceptor.accept(far, None), connector.connect("localhost", near));
        accepted.unwrap();
        connected.unwrap();
    }

    #[tokio::test]
    async fn a_self_signed_certificate_is_kept_until_it_expires() {
        let root = tempfile::tempdir().unwrap();
        let dir = root.path().join("fixtures/peer");
        let settings = self_signed(&dir, &["127.0.0.1", "localhost", ""], 1).unwrap();
        assert_eq!(settings.cert_file, dir.join("cert.pem").to_str().unwrap());
        assert_eq!(fs::metadata(dir.join("key.pem")).unwrap().permissions().mode() & 0o777, 0o600);
        let certificate = || fs::read(dir.join("cert.pem")).unwrap();
        let first = certificate();
        assert_eq!(self_signed(&dir, &["other"], 5).unwrap(), settings);
        assert_eq!(certificate(), first);

        // Members do not verify the self-signed certificates of other members. Clients can use one as their CA file.
        let other = self_signed(&root.path().join("other"), &["10.0.0.1"], 1).unwrap();
        handshake(&settings, ListenerKind::Peers, &other).await;
        let client = Settings { trusted_ca_file: settings.cert_file.clone(), ..Settings::default() };
        handshake(&settings, ListenerKind::Clients, &client).await;

        let mut expired = CertificateParams::default();
        expired.not_after = date_time_ymd(2020, 1, 1);
        let key = KeyPair::generate().unwrap();
        let expired = expired.self_signed(&key).unwrap().pem();
        fs::write(dir.join("cert.pem"), &expired).unwrap();
        fs::write(dir.join("key.pem"), key.serialize_pem()).unwrap();
        handshake(&self_signed(&dir, &["localhost"], 1).unwrap(), ListenerKind::Peers, &other).await;
        assert_ne!(certificate(), expired.as_bytes());
        let refused = self_signed(&dir, &[], 0).unwrap_err().to_string();
        assert!(refused.ends_with("set --self-signed-cert-validity to 1 or more"), "{refused}");
    }
}
