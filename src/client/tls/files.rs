//! Loads certificates, keys and revocation lists, and reloads them when their files change.

use std::{
    fmt, fs, io,
    sync::{Arc, Mutex, PoisonError},
    time::{Duration, Instant},
};

use rustls::{
    SignatureScheme,
    client::ResolvesClientCert,
    crypto::CryptoProvider,
    pki_types::{
        CertificateDer, CertificateRevocationListDer, PrivateKeyDer,
        pem::{self, PemObject},
    },
    server::{ClientHello, ResolvesServerCert},
    sign::{CertifiedKey, SigningKey},
};

use super::{
    Error,
    certificate::{Certificate, RevocationList},
};

/// Interval between attempts to reload invalid files. It limits the number of log lines, because each failed attempt
/// writes one.
const RELOAD_PAUSE: Duration = Duration::from_secs(1);

/// A value that is parsed from files, and parsed again when the files change. Each use reads the files, which is cheap
/// compared with a handshake. While the files are invalid, the last valid value stays in use.
pub(crate) struct FileBacked<T> {
    files: Vec<DescribedPath>,
    parse_contents: Box<ParseContents<T>>,
    current: Mutex<CurrentValue<T>>,
}

/// Parses a value from the contents of its files.
type ParseContents<T> = dyn Fn(&[Vec<u8>]) -> Result<T, Error> + Send + Sync;

struct CurrentValue<T> {
    value: Arc<T>,
    /// The contents of the files from which `value` was parsed.
    contents: Vec<Vec<u8>>,
    /// After a failed reload: the time of the next attempt.
    retry_at: Option<Instant>,
}

/// The path of a file, and a description of its content for error messages.
#[derive(Clone, Debug)]
pub(crate) struct DescribedPath {
    description: &'static str,
    path: String,
}

impl DescribedPath {
    pub(crate) fn new(description: &'static str, path: &str) -> Self {
        Self { description, path: path.to_owned() }
    }

    fn read(&self) -> Result<Vec<u8>, Error> {
        fs::read(&self.path).map_err(|e| self.unusable_file_error(e))
    }

    fn unusable_file_error(&self, reason: impl fmt::Display) -> Error {
        Error(format!("cannot read TLS {} {}: {reason}", self.description, self.path))
    }

    /// Returns all certificates in the file. Fails if there is none.
    pub(crate) fn certificates(&self) -> Result<Vec<CertificateDer<'static>>, Error> {
        self.certificates_in(&self.read()?)
    }

    fn certificates_in(&self, pem: &[u8]) -> Result<Vec<CertificateDer<'static>>, Error> {
        let found = CertificateDer::pem_slice_iter(pem)
            .collect::<Result<Vec<_>, _>>()
            .map_err(|e| self.unusable_file_error(e))?;
        if found.is_empty() {
            return Err(self.unusable_file_error("it holds no certificate in PEM format (-----BEGIN CERTIFICATE-----)"));
        }
        Ok(found)
    }
}

impl<T> FileBacked<T> {
    fn new(
        files: Vec<DescribedPath>,
        parse_contents: impl Fn(&[Vec<u8>]) -> Result<T, Error> + Send + Sync + 'static,
    ) -> Result<Self, Error> {
        let contents = files.iter().map(DescribedPath::read).collect::<Result<Vec<_>, _>>()?;
        let current = CurrentValue { value: Arc::new(parse_contents(&contents)?), contents, retry_at: None };
        Ok(Self { files, parse_contents: Box::new(parse_contents), current: Mutex::new(current) })
    }

    pub(crate) fn get(&self) -> Arc<T> {
        let mut current = self.current.lock().unwrap_or_else(PoisonError::into_inner);
        if current.retry_at.is_some_and(|at| Instant::now() < at) {
            return current.value.clone();
        }
        match self.changed_value(&current.contents) {
            Ok(None) => {}
            Ok(Some(changed_value)) => {
                let files: Vec<_> = self.files.iter().map(|file| file.path.as_str()).collect();
                tracing::info!(files = files.join(", "), "reloaded TLS files");
                *current = changed_value;
            }
            Err(e) => {
                tracing::warn!("cannot reload TLS files, the previous ones stay in use: {e}");
                current.retry_at = Some(Instant::now() + RELOAD_PAUSE);
            }
        }
        current.value.clone()
    }

    /// Reads the files and parses them if their contents differ from `known`. Returns `None` if they are the same.
    fn changed_value(&self, known: &[Vec<u8>]) -> Result<Option<CurrentValue<T>>, Error> {
        let contents = self.files.iter().map(DescribedPath::read).collect::<Result<Vec<_>, _>>()?;
        if contents == known {
            return Ok(None);
        }
        let value = Arc::new((self.parse_contents)(&contents)?);
        Ok(Some(CurrentValue { value, contents, retry_at: None }))
    }
}

impl<T> fmt::Debug for FileBacked<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FileBacked").field("files", &self.files).finish_non_exhaustive()
    }
}

fn private_key(file: &DescribedPath, pem: &[u8], provider: &CryptoProvider) -> Result<Arc<dyn SigningKey>, Error> {
    let holds = |mark: &str| pem.windows(mark.len()).any(|part| part == mark.as_bytes());
    if holds("BEGIN ENCRYPTED PRIVATE KEY") || holds("Proc-Type: 4,ENCRYPTED") {
        let remedy = format!("openssl pkey -in {} -out <new file>", file.path);
        return Err(file.unusable_file_error(format!("it is encrypted; use a key without a passphrase ({remedy})")));
    }
    let key = PrivateKeyDer::from_pem_slice(pem).map_err(|e| match e {
        pem::Error::NoItemsFound => {
            file.unusable_file_error("it holds no private key in PEM format (-----BEGIN PRIVATE KEY-----)")
        }
        e => file.unusable_file_error(e),
    })?;
    // Like etcd, try all formats, because some tools write a PEM label that does not match the format of the key.
    let der = key.secret_der().to_vec();
    let formats = [
        key,
        PrivateKeyDer::Pkcs1(der.clone().into()),
        PrivateKeyDer::Sec1(der.clone().into()),
        PrivateKeyDer::Pkcs8(der.into()),
    ];
    let supported = formats.into_iter().find_map(|key| provider.key_provider.load_private_key(key).ok());
    let reason = "it is none of these: RSA of 2048 bits or more, ECDSA with P-256, P-384 or P-521, Ed25519";
    supported.ok_or_else(|| file.unusable_file_error(reason))
}

/// A certificate with its private key, for a client or a server.
#[derive(Debug)]
pub(crate) struct CertificateAndKey(FileBacked<CertifiedKey>);

impl CertificateAndKey {
    pub(crate) fn new(cert_file: &str, key_file: &str, provider: Arc<CryptoProvider>) -> Result<Self, Error> {
        let (cert_file, key_file) = (DescribedPath::new("certificate", cert_file), DescribedPath::new("key", key_file));
        FileBacked::new(vec![cert_file.clone(), key_file.clone()], move |contents| {
            let chain = cert_file.certificates_in(&contents[0])?;
            let key = private_key(&key_file, &contents[1], &provider)?;
            let certificate = Certificate::parse(&chain[0])
                .ok_or_else(|| cert_file.unusable_file_error("its first certificate is damaged"))?;
            if key.public_key().is_some_and(|public_key| public_key.as_ref() != certificate.public_key) {
                let reason = format!("it does not belong to the certificate {}", cert_file.path);
                return Err(key_file.unusable_file_error(reason));
            }
            Ok(CertifiedKey::new(chain, key))
        })
        .map(Self)
    }

    pub(crate) fn get(&self) -> Arc<CertifiedKey> {
        self.0.get()
    }
}

impl ResolvesServerCert for CertificateAndKey {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(self.get())
    }
}

impl ResolvesClientCert for CertificateAndKey {
    fn resolve(&self, _: &[&[u8]], _: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        Some(self.get())
    }

    fn has_certs(&self) -> bool {
        true
    }
}

/// Loads a revocation list in DER or PEM format.
pub(crate) fn load_revocation_list(path: &str) -> Result<FileBacked<RevocationList>, Error> {
    let file = DescribedPath::new("revocation list", path);
    FileBacked::new(vec![file.clone()], move |contents| {
        let der = match CertificateRevocationListDer::from_pem_slice(&contents[0]) {
            Ok(list) => list.to_vec(),
            Err(_) => contents[0].clone(),
        };
        RevocationList::parse(&der)
            .ok_or_else(|| file.unusable_file_error("it contains no revocation list in DER or PEM format"))
    })
}

/// Loads the CA certificates of the system.
pub(crate) fn system_cas() -> Result<Vec<CertificateDer<'static>>, Error> {
    let found = rustls_native_certs::load_native_certs();
    if found.certs.is_empty() {
        let reason = found.errors.first().map_or_else(|| io::ErrorKind::NotFound.to_string(), ToString::to_string);
        return Err(Error(format!(
            "cannot read the system's CA certificates: {reason}; install them or set a trusted CA file"
        )));
    }
    Ok(found.certs)
}
