//! Mutual TLS of every daemon and client: what to present, whom to believe.
//!
//! One [`Credentials`] a daemon, reloaded in place when its certificate is renewed: running
//! listeners and later connections use the new one at once.

mod ciphers;
mod files;
mod trust;

use std::{
    path::{Path, PathBuf},
    sync::{Arc, Once, PoisonError, RwLock},
};

use rustls::{
    ClientConfig, RootCertStore, ServerConfig, SignatureScheme,
    client::{ResolvesClientCert, Resumption},
    pki_types::{CertificateDer, PrivateKeyDer, ServerName, pem::PemObject},
    server::{ClientHello, NoServerSessionStorage, ResolvesServerCert},
    sign::CertifiedKey,
};
use tokio::sync::{Mutex, MutexGuard, watch};

use files::{Contents, Files};
pub(crate) use trust::Trust;

/// Why credentials cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// A file could not be read.
    #[error("{path}: {source}")]
    Io {
        /// The file.
        path: PathBuf,
        /// What the system said.
        source: std::io::Error,
    },
    /// A PEM block is missing or broken.
    #[error("{what}: {reason}")]
    Pem {
        /// Which of CA, certificate, key.
        what: &'static str,
        /// What is wrong.
        reason: String,
    },
    /// The pieces do not fit together.
    #[error("TLS configuration: {0}")]
    Rustls(#[from] rustls::Error),
    /// No verifier could be built from the CA.
    #[error("the CA certificate is not usable for verification: {0}")]
    Verifier(String),
}

/// Installs ring as the process' only crypto provider; harmless when called again.
pub fn install_crypto() {
    static ONCE: Once = Once::new();
    ONCE.call_once(|| {
        // Err means that one is installed already, which is as good.
        drop(ciphers::provider().install_default());
    });
}

fn certificates(what: &'static str, pem: &str) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let certs: Vec<_> = CertificateDer::pem_slice_iter(pem.as_bytes())
        .collect::<Result<_, _>>()
        .map_err(|e| TlsError::Pem { what, reason: e.to_string() })?;
    if certs.is_empty() {
        return Err(TlsError::Pem { what, reason: "contains no CERTIFICATE block".to_owned() });
    }
    Ok(certs)
}

fn roots(ca_pem: &str) -> Result<Arc<RootCertStore>, TlsError> {
    let mut store = RootCertStore::empty();
    for cert in certificates("CA certificate", ca_pem)? {
        store.add(cert)?;
    }
    Ok(Arc::new(store))
}

/// A certificate with its key, and the trusted CAs. All of them may be replaced while in use.
#[derive(Debug)]
pub struct Credentials {
    first_ca_pem: String,
    /// Leaked, because [`Credentials::ca_pem`] lends it out for good: a few kilobytes for each CA rotation.
    later_ca_pem: RwLock<Option<&'static str>>,
    trust: watch::Sender<Trust>,
    current: RwLock<Arc<CertifiedKey>>,
    files: Option<Files>,
    writing: Mutex<()>,
}

impl Credentials {
    /// From PEM texts.
    pub fn from_pem(ca: &str, certificate: &str, key: &str) -> Result<Arc<Self>, TlsError> {
        Self::new(ca, certificate, key, None)
    }

    /// From `<pki>/<name>.crt`, `<pki>/<name>.key`, and `<pki>/<name>-ca.crt` or else `<pki>/ca.crt`.
    pub fn load(pki: &Path, name: &str) -> Result<Arc<Self>, TlsError> {
        let files = Files::new(pki, name);
        let Contents { ca, certificate, key } = files.read()?;
        Self::new(&ca, &certificate, &key, Some(files))
    }

    fn new(ca: &str, certificate: &str, key: &str, files: Option<Files>) -> Result<Arc<Self>, TlsError> {
        install_crypto();
        Ok(Arc::new(Self {
            current: RwLock::new(Arc::new(certified_key(ca, certificate, key)?)),
            trust: watch::Sender::new(Trust::new(ca)?),
            first_ca_pem: ca.to_owned(),
            later_ca_pem: RwLock::default(),
            files,
            writing: Mutex::default(),
        }))
    }

    /// Reads the files again; running listeners and clients use what is found from their next handshake on.
    pub fn reload(&self) -> Result<(), TlsError> {
        let Some(files) = &self.files else { return Ok(()) };
        let Contents { ca, certificate, key } = files.read()?;
        let new = Arc::new(certified_key(&ca, &certificate, &key)?);
        if ca != self.ca_pem() {
            let trust = Trust::new(&ca)?;
            *self.later_ca_pem.write().unwrap_or_else(PoisonError::into_inner) = Some(ca.leak());
            self.trust.send_replace(trust);
        }
        *self.current.write().unwrap_or_else(PoisonError::into_inner) = new;
        Ok(())
    }

    /// To be held from reading the key until its new certificate is written, because a CA rotation replaces the key.
    pub(crate) async fn lock_files(&self) -> MutexGuard<'_, ()> {
        self.writing.lock().await
    }

    pub(crate) fn files(&self) -> Option<&Files> {
        self.files.as_ref()
    }

    /// The CAs that are trusted now, PEM. During a rotation there are two, and the first one signs.
    #[must_use]
    pub fn ca_pem(&self) -> &str {
        self.later_ca_pem.read().unwrap_or_else(PoisonError::into_inner).unwrap_or(self.first_ca_pem.as_str())
    }

    /// Ends when the CA of a peer's certificate (DER) is no longer trusted.
    pub(crate) fn distrusted(&self, certificate: Arc<[u8]>) -> impl Future<Output = ()> + Send + use<> {
        let mut trust = self.trust.subscribe();
        if self.later_ca_pem.read().unwrap_or_else(PoisonError::into_inner).is_some() {
            // The last change may have come after the peer's handshake.
            trust.mark_changed();
        }
        async move {
            while trust.changed().await.is_ok() {
                if !trust.borrow_and_update().has_issued(&certificate) {
                    return;
                }
            }
            std::future::pending().await
        }
    }

    /// The certificate now in use, DER.
    #[must_use]
    pub fn certificate_der(&self) -> Vec<u8> {
        self.key().cert.first().map(|c| c.to_vec()).unwrap_or_default()
    }

    fn key(&self) -> Arc<CertifiedKey> {
        self.current.read().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

/// The chain sent holds the CA too, so that a joining machine can check the pinned hash.
fn certified_key(ca: &str, certificate: &str, key: &str) -> Result<CertifiedKey, TlsError> {
    let mut chain = certificates("certificate", certificate)?;
    for cert in certificates("CA certificate", ca)? {
        if !chain.contains(&cert) {
            chain.push(cert);
        }
    }
    let key = PrivateKeyDer::from_pem_slice(key.as_bytes())
        .map_err(|e| TlsError::Pem { what: "private key", reason: e.to_string() })?;
    let provider = rustls::crypto::ring::default_provider();
    let signing = provider.key_provider.load_private_key(key)?;
    let certified = CertifiedKey::new(chain, signing);
    certified
        .keys_match()
        .map_err(|_| TlsError::Pem { what: "private key", reason: "does not belong to the certificate".to_owned() })?;
    Ok(certified)
}

#[derive(Debug)]
struct Resolver(Arc<Credentials>);

impl ResolvesServerCert for Resolver {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(self.0.key())
    }
}

impl ResolvesClientCert for Resolver {
    fn resolve(&self, _: &[&[u8]], _: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        Some(self.0.key())
    }
    fn has_certs(&self) -> bool {
        true
    }
}

/// Must a client show a certificate?
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClientAuth {
    /// The handshake fails without one.
    Required,
    /// The handshake succeeds; the service decides (the API port, for `Join` alone).
    Optional,
}

/// A server that presents `credentials` and believes certificates of the cluster's CA.
pub fn server_config(credentials: &Arc<Credentials>, auth: ClientAuth) -> Result<Arc<ServerConfig>, TlsError> {
    let verifier = Arc::new(trust::Clients { trust: credentials.trust.subscribe(), auth });
    let mut config = ServerConfig::builder()
        .with_client_cert_verifier(verifier)
        .with_cert_resolver(Arc::new(Resolver(Arc::clone(credentials))));
    config.alpn_protocols = vec![b"h2".to_vec()];
    // A resumed session is not verified again, so it would outlive its certificate and its CA.
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    ciphers::choose(&mut config, ciphers::has_aes());
    Ok(Arc::new(config))
}

/// A client's side of TLS: its configuration and the server name it expects.
#[derive(Clone, Debug)]
pub struct ClientTls {
    pub(crate) config: Arc<ClientConfig>,
    pub(crate) server_name: ServerName<'static>,
    pub(crate) tokens: Option<Arc<dyn crate::client::TokenSource>>,
}

impl ClientTls {
    /// Presents `credentials`, expects `server_name` signed by the cluster's CA.
    pub fn new(credentials: &Arc<Credentials>, server_name: &str) -> Result<Self, TlsError> {
        let config = ClientConfig::builder()
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(trust::Servers::Trusted(credentials.trust.subscribe())))
            .with_client_cert_resolver(Arc::new(Resolver(Arc::clone(credentials))));
        Self::to(server_name, config)
    }

    /// HTTP/2 to whoever has this name.
    fn to(server_name: &str, mut config: ClientConfig) -> Result<Self, TlsError> {
        config.alpn_protocols = vec![b"h2".to_vec()];
        // A resumed session would keep the certificate that it began with.
        config.resumption = Resumption::disabled();
        Ok(Self { config: Arc::new(config), server_name: parse_name(server_name)?, tokens: None })
    }

    /// For a member of the control plane.
    pub fn to_member(credentials: &Arc<Credentials>) -> Result<Self, TlsError> {
        Self::new(credentials, crate::identity::MEMBER_SERVER_NAME)
    }

    /// Presents nothing and believes only a member whose CA has this SHA-256 fingerprint: what
    /// a machine that joins has in its token.
    pub fn pinned(ca_sha256_hex: &str) -> Result<Self, TlsError> {
        install_crypto();
        let verifier = Arc::new(trust::Servers::Pinned(ca_sha256_hex.to_ascii_lowercase()));
        let config =
            ClientConfig::builder().dangerous().with_custom_certificate_verifier(verifier).with_no_client_auth();
        Self::to(crate::identity::MEMBER_SERVER_NAME, config)
    }

    /// Presents nothing and verifies against a known CA.
    pub fn without_certificate(ca_pem: &str) -> Result<Self, TlsError> {
        install_crypto();
        let config = ClientConfig::builder().with_root_certificates(roots(ca_pem)?).with_no_client_auth();
        Self::to(crate::identity::MEMBER_SERVER_NAME, config)
    }
}

fn parse_name(name: &str) -> Result<ServerName<'static>, TlsError> {
    ServerName::try_from(name.to_owned())
        .map_err(|e| TlsError::Pem { what: "server name", reason: format!("{name:?}: {e}") })
}

/// A certificate of the right CA that is not valid now tells of a clock that is wrong: of this machine's,
/// most likely, since members renew theirs in time. `None`: the error is about something else.
pub(crate) fn blamed_on_the_clock(error: &rustls::Error) -> Option<String> {
    use rustls::CertificateError::{Expired, ExpiredContext, NotValidYet, NotValidYetContext};
    let which = match error {
        rustls::Error::InvalidCertificate(NotValidYet | NotValidYetContext { .. }) => "is not valid yet",
        rustls::Error::InvalidCertificate(Expired | ExpiredContext { .. }) => "has expired",
        _ => return None,
    };
    Some(format!(
        "by this machine's clock the member's certificate {which}: is the clock right? `date` shows it, \
         `timedatectl set-ntp true` keeps it so ({error})"
    ))
}
