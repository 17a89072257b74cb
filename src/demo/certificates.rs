//! The certificates of `actd demo`. A client's certificate gives it a name as an owner, without a login.
//!
//! The demo's clients trust only the demo's own CA. So they never write to another server that has taken a port.

use std::{fs, path::Path};

use actd_client::{
    Client, Options,
    tls::{Connector, Settings},
};
use anyhow::{Context, Result};
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};

/// The name in the members' certificate. The demo also uses it to ask which member leads.
pub(super) const DEMO: &str = "demo";
pub(super) const QUIET_CLIENT: &str = "web-app";
pub(super) const NOISY_CLIENT: &str = "batch-job";

/// Writes `ca.crt` into `dir`, and `NAME.crt` and `NAME.key` for each of the names above.
pub(super) fn create(dir: &Path) -> Result<()> {
    let write = |file: &str, text: String| {
        fs::write(dir.join(file), text).with_context(|| format!("cannot write {file} in {}", dir.display()))
    };
    let mut authority = CertificateParams::default();
    authority.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let authority = CertifiedIssuer::self_signed(authority, KeyPair::generate()?)?;
    write("ca.crt", authority.pem())?;

    for name in [DEMO, QUIET_CLIENT, NOISY_CLIENT] {
        let mut certificate = CertificateParams::new(["127.0.0.1".to_owned()])?;
        certificate.distinguished_name.push(DnType::CommonName, name);
        let key = KeyPair::generate()?;
        write(&format!("{name}.crt"), certificate.signed_by(&key, &authority)?.pem())?;
        write(&format!("{name}.key"), key.serialize_pem())?;
    }
    Ok(())
}

/// Returns a client for these ports on loopback, with the certificate `name` from `dir`.
pub(super) fn client(dir: &Path, name: &str, ports: &[u16]) -> Result<Client> {
    let path = |file: &str| dir.join(file).display().to_string();
    let settings = Settings {
        cert_file: path(&format!("{name}.crt")),
        key_file: path(&format!("{name}.key")),
        trusted_ca_file: path("ca.crt"),
        ..Settings::default()
    };
    let mut options = Options::from(ports.iter().map(|port| format!("https://127.0.0.1:{port}")));
    options.tls = Some(Connector::new(&settings)?);
    Ok(Client::new(options)?)
}
