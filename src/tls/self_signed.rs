//! Creates self-signed certificates for `--auto-tls` and `--peer-auto-tls`. Such certificates encrypt the traffic, but
//! do not prove the identity of the server.

use std::{fmt, fs::DirBuilder, os::unix::fs::DirBuilderExt, path::Path, time::Duration};

use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, KeyPair,
    KeyUsagePurpose, PKCS_ECDSA_P256_SHA256, date_time_ymd,
};
use rustls::pki_types::UnixTime;

use super::{Error, Settings, der::Certificate, files::DescribedPath};
use crate::disk::{RealDisk, replace_file};

const YEAR: Duration = Duration::from_secs(365 * 24 * 3600);

/// Returns settings with the self-signed certificate in `dir`. If there is no certificate or it has expired, creates a
/// new certificate for `hosts`. The new certificate is valid for the given number of years.
///
/// Clients can use `cert.pem` as their CA file to verify the server. With these settings, members do not verify each
/// other's certificates.
pub fn self_signed(dir: &Path, hosts: &[&str], years: u64) -> Result<Settings, Error> {
    let failed = |reason: &dyn fmt::Display| {
        Error(format!("cannot create a self-signed TLS certificate in {}: {reason}", dir.display()))
    };
    if years == 0 {
        return Err(failed(&"it would be valid for 0 years; set --self-signed-cert-validity to 1 or more"));
    }
    let absolute_dir = std::path::absolute(dir).map_err(|e| failed(&e))?;
    let file = |name: &str| {
        absolute_dir.join(name).into_os_string().into_string().map_err(|_| failed(&"its path is not UTF-8"))
    };
    let (cert_file, key_file) = (file("cert.pem")?, file("key.pem")?);
    if !is_usable(&cert_file, &key_file) {
        DirBuilder::new().recursive(true).mode(0o700).create(&absolute_dir).map_err(|e| failed(&e))?;
        let (certificate, key) = generate_certificate(hosts, years).map_err(|e| failed(&e))?;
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

/// Returns whether both files exist and the certificate has not expired.
fn is_usable(cert_file: &str, key_file: &str) -> bool {
    let Ok(chain) = DescribedPath::new("certificate", cert_file).certificates() else { return false };
    let certificate = Certificate::parse(&chain[0]);
    Path::new(key_file).exists() && certificate.is_some_and(|found| found.is_valid_at(UnixTime::now().as_secs()))
}

/// Returns a new certificate and its key as PEM.
fn generate_certificate(hosts: &[&str], years: u64) -> Result<(String, String), rcgen::Error> {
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
    Ok((certificate.self_signed(&key)?.pem(), key.serialize_pem()))
}
