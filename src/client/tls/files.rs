//! Loads certificates, keys, trusted authorities and revocation lists, and reloads them when their files change.
//!
//! Each handshake begins with [`Reloader::reload`], so it uses the files as they were when it began. Reading them is
//! cheap compared with a handshake. While a file is invalid, or a read hangs, the last valid value stays in use.

use std::{
    fmt, fs, io,
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    thread,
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
use tokio::{sync::oneshot, time::timeout};

use super::{
    Error,
    certificate::{Certificate, RevocationList},
    verify::Authorities,
};

/// How long a handshake waits for its files.
const READ_TIMEOUT: Duration = Duration::from_secs(2);

/// Reloads all files of an acceptor or a connector. They are read on another thread, because a file system can hang.
#[derive(Default)]
pub(crate) struct Reloader {
    values: Vec<Arc<dyn Reload>>,
    /// When the last read began. Locked during a read, so there is at most one thread.
    last_read: Arc<tokio::sync::Mutex<Option<Instant>>>,
    has_timed_out: AtomicBool,
}

trait Reload: Send + Sync {
    fn reload(&self);
}

impl Reloader {
    /// Parses a value from `files`, and keeps it up to date.
    pub(crate) fn load<T: Send + Sync + 'static>(
        &mut self,
        files: Vec<DescribedPath>,
        parse_contents: impl Fn(&[Vec<u8>]) -> Result<T, Error> + Send + Sync + 'static,
    ) -> Result<Arc<FileBacked<T>>, Error> {
        let contents = read_all(&files)?;
        let value = Arc::new(FileBacked {
            value: Mutex::new(Arc::new(parse_contents(&contents)?)),
            last_contents: Mutex::new(Ok(contents)),
            parse_contents: Box::new(parse_contents),
            files,
        });
        if !value.files.is_empty() {
            self.values.push(value.clone());
        }
        Ok(value)
    }

    /// Like [`Self::load`], for a value that depends on the certificates in `ca_file`. If that is empty, `build` is
    /// called once, with `None`.
    pub(crate) fn load_with_authorities<T: Send + Sync + 'static>(
        &mut self,
        ca_file: &str,
        build: impl Fn(Authorities) -> Result<T, Error> + Send + Sync + 'static,
    ) -> Result<Arc<FileBacked<T>>, Error> {
        if ca_file.is_empty() {
            return self.load(Vec::new(), move |_| build(None));
        }
        let file = DescribedPath::new("CA file", ca_file);
        self.load(vec![file.clone()], move |contents| {
            let certificates = file.certificates_in(&contents[0])?;
            if certificates.iter().all(|der| Certificate::parse(der).is_none()) {
                return Err(file.unusable_file_error("all of its certificates are damaged"));
            }
            build(Some(certificates))
        })
    }

    /// Returns when the values reflect the files as they are now, or after [`READ_TIMEOUT`]. Does not wait for a read
    /// that has already timed out.
    pub(crate) async fn reload(&self) {
        if self.values.is_empty() || (self.has_timed_out.load(Relaxed) && self.last_read.try_lock().is_err()) {
            return;
        }
        self.has_timed_out.store(false, Relaxed);
        if timeout(READ_TIMEOUT, self.read()).await.is_err() && !self.has_timed_out.swap(true, Relaxed) {
            tracing::warn!("reading the TLS files is stuck, so the previous ones stay in use; check their file system");
        }
    }

    async fn read(&self) {
        let now = Instant::now();
        let mut last_read = self.last_read.clone().lock_owned().await;
        // One read serves all handshakes that began before it.
        if last_read.is_some_and(|began| began > now) {
            return;
        }
        *last_read = Some(Instant::now());
        let (values, (done, is_done)) = (self.values.clone(), oneshot::channel::<()>());
        // Do not use the runtime's thread pool: a read that hangs there would block the exit of the process.
        let started = thread::Builder::new().name("read-tls".to_owned()).spawn(move || {
            values.iter().for_each(|value| value.reload());
            drop((last_read, done));
        });
        if let Err(e) = started {
            tracing::warn!("cannot start a thread to reload TLS files, so the previous ones stay in use: {e}");
        }
        let _ = is_done.await;
    }
}

/// A value that is parsed from files, and parsed again when the files change.
pub(crate) struct FileBacked<T> {
    files: Vec<DescribedPath>,
    parse_contents: Box<ParseContents<T>>,
    value: Mutex<Arc<T>>,
    /// The result of the last read. Each result is parsed and logged only once.
    last_contents: Mutex<Result<Vec<Vec<u8>>, Error>>,
}

/// Parses a value from the contents of its files.
type ParseContents<T> = dyn Fn(&[Vec<u8>]) -> Result<T, Error> + Send + Sync;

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

fn read_all(files: &[DescribedPath]) -> Result<Vec<Vec<u8>>, Error> {
    files.iter().map(DescribedPath::read).collect()
}

impl<T> FileBacked<T> {
    pub(crate) fn get(&self) -> Arc<T> {
        self.value.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

impl<T: Send + Sync> Reload for FileBacked<T> {
    fn reload(&self) {
        let contents = read_all(&self.files);
        let mut last_contents = self.last_contents.lock().unwrap_or_else(PoisonError::into_inner);
        if contents == *last_contents {
            return;
        }
        last_contents.clone_from(&contents);
        match contents.and_then(|contents| (self.parse_contents)(&contents)) {
            Ok(value) => {
                *self.value.lock().unwrap_or_else(PoisonError::into_inner) = Arc::new(value);
                let files: Vec<_> = self.files.iter().map(|file| file.path.as_str()).collect();
                tracing::info!(files = files.join(", "), "reloaded TLS files");
            }
            Err(e) => tracing::warn!("cannot reload TLS files, so the previous ones stay in use: {e}"),
        }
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
pub(crate) struct CertificateAndKey(Arc<FileBacked<CertifiedKey>>);

impl CertificateAndKey {
    pub(crate) fn load(
        reloader: &mut Reloader,
        cert_file: &str,
        key_file: &str,
        provider: Arc<CryptoProvider>,
    ) -> Result<Self, Error> {
        let (cert_file, key_file) = (DescribedPath::new("certificate", cert_file), DescribedPath::new("key", key_file));
        reloader
            .load(vec![cert_file.clone(), key_file.clone()], move |contents| {
                let chain = cert_file.certificates_in(&contents[0])?;
                let key = private_key(&key_file, &contents[1], &provider)?;
                let certificate = Certificate::parse(&chain[0])
                    .ok_or_else(|| cert_file.unusable_file_error("its first certificate is damaged"))?;
                if key.public_key().is_some_and(|public_key| public_key.as_ref() != certificate.public_key) {
                    let reason = format!("it does not match the certificate {}", cert_file.path);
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

/// The certificate that this process presents to servers.
#[derive(Debug)]
pub(crate) struct ClientCertificate {
    pub pair: CertificateAndKey,
    pub cert_file: String,
    /// Whether a server has asked for it.
    pub was_requested: AtomicBool,
}

impl ResolvesClientCert for ClientCertificate {
    fn resolve(&self, _: &[&[u8]], _: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        self.was_requested.store(true, Relaxed);
        Some(self.pair.get())
    }

    fn has_certs(&self) -> bool {
        true
    }
}

/// Loads a revocation list in DER or PEM format.
pub(crate) fn load_revocation_list(
    reloader: &mut Reloader,
    path: &str,
) -> Result<Arc<FileBacked<RevocationList>>, Error> {
    let file = DescribedPath::new("revocation list", path);
    reloader.load(vec![file.clone()], move |contents| {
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
