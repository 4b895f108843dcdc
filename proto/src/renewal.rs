//! A daemon's certificate: renewed at two thirds of its life, for the same key, so that key and
//! certificate on disk fit each other at every moment. Connections under way keep the old one;
//! every handshake from then on uses the new one.
//!
//! How a request is signed is the caller's: a member holds the CA's key, the others ask a member.

mod expired;

use std::{
    future::Future,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, SystemTime},
};

use rustls::pki_types::{CertificateDer, pem::PemObject};
use zeroize::Zeroizing;

use crate::{
    api::RenewCertificateRequest,
    client::Connection,
    identity::Identity,
    node_config::write_private,
    pki::{self, PkiError},
    tls::{Credentials, TlsError},
};

pub use expired::{KeyHolder, ProofError, VALIDITY_ANNOTATION, Validity};
use expired::{ask_as_node, is_valid_now};

/// The longest sleep: a clock that was set meanwhile, or a machine that was suspended, is noticed so soon.
const LOOK_EVERY: Duration = Duration::from_secs(30);
/// The shortest: also for certificates that live for seconds, in tests.
const PAUSE_MIN: Duration = Duration::from_secs(1);
/// After a failure, unless the certificate ends before that.
const RETRY_EVERY: Duration = Duration::from_secs(300);
/// Once the certificate has expired, the pause between two tries grows by a second each time, up to this.
const EXPIRED_RETRY_MAX: Duration = Duration::from_secs(15);
/// Tries within what is left of a short life.
const TRIES_LEFT: u32 = 10;
/// A certificate that is good for longer is not replaced by one that is not valid yet.
const GOOD_ENOUGH: Duration = Duration::from_secs(86_400);

/// Why a new certificate is not taken that begins later than now.
pub(crate) const NOT_VALID_YET: &str =
    "the new certificate is not valid yet; check the clocks of this machine and the members";

static FAILURES: AtomicU64 = AtomicU64::new(0);

/// How often this process has failed to renew its certificate.
#[must_use]
pub fn failures() -> u64 {
    FAILURES.load(Ordering::Relaxed)
}

/// Why a certificate was not renewed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum RenewalError {
    /// A file could not be read or written.
    #[error("{path}: {source}")]
    Io {
        /// The file.
        path: PathBuf,
        /// What the system said.
        source: std::io::Error,
    },
    /// The certificate or key on disk is broken.
    #[error(transparent)]
    Pki(#[from] PkiError),
    /// The new one cannot be used.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// Nobody signed it.
    #[error("{0}")]
    Refused(String),
}

/// The files `<name>.crt` and `<name>.key` of a daemon.
#[derive(Debug, Clone)]
pub struct Files {
    certificate: PathBuf,
    key: PathBuf,
}

impl Files {
    /// In the folder `pki`.
    #[must_use]
    pub fn new(pki: &Path, name: &str) -> Self {
        Self { certificate: pki.join(format!("{name}.crt")), key: pki.join(format!("{name}.key")) }
    }

    fn read(path: &Path) -> Result<Zeroizing<String>, RenewalError> {
        let text = std::fs::read_to_string(path);
        text.map(Zeroizing::new).map_err(|source| RenewalError::Io { path: path.to_owned(), source })
    }
}

/// Looks and renews for ever; `sign` gets a request (PEM) and answers a certificate (PEM).
pub async fn keep_valid<F, Fut>(identity: Identity, credentials: Arc<Credentials>, files: Files, sign: F)
where
    F: Fn(String) -> Fut,
    Fut: Future<Output = Result<String, String>>,
{
    let mut backoff = Duration::ZERO;
    loop {
        let wait = match renew_if_due(&identity, &credentials, &files, &sign).await {
            Ok(wait) => {
                backoff = Duration::ZERO;
                wait
            }
            Err(error) => {
                FAILURES.fetch_add(1, Ordering::Relaxed);
                let wait = if is_valid_now(&credentials) {
                    retry_after(&files)
                } else {
                    backoff = (backoff + PAUSE_MIN).min(EXPIRED_RETRY_MAX);
                    backoff
                };
                tracing::warn!(%identity, %error, "cannot renew the certificate; trying again in {wait:?}");
                wait
            }
        };
        tokio::time::sleep(wait).await;
    }
}

/// [`keep_valid`] for an agent or netd, which can also renew a certificate that has expired.
pub async fn keep_node_valid(identity: Identity, credentials: Arc<Credentials>, files: Files, connection: Connection) {
    let sign = |csr| {
        let signing = ask_as_node(&connection, &credentials, csr);
        async { signing.await.map_err(|status| status.message().to_owned()) }
    };
    keep_valid(identity, Arc::clone(&credentials), files, sign).await;
}

/// Asks the control plane to sign: for daemons that hold no CA key.
pub async fn ask(connection: &Connection, csr: String) -> Result<String, String> {
    let asked = connection.call(|chan| {
        let csr = csr.clone();
        async move {
            let mut client = crate::api::cluster_client::ClusterClient::new(chan);
            client.renew_certificate(RenewCertificateRequest { csr }).await
        }
    });
    asked.await.map(|reply| reply.into_inner().certificate).map_err(|status| status.message().to_owned())
}

/// Answers how long to wait before looking again.
async fn renew_if_due<F, Fut>(
    identity: &Identity,
    credentials: &Credentials,
    files: &Files,
    sign: &F,
) -> Result<Duration, RenewalError>
where
    F: Fn(String) -> Fut,
    Fut: Future<Output = Result<String, String>>,
{
    let _writing = credentials.lock_files().await;
    if let Some(files) = credentials.files() {
        files.finish_replacement()?;
    }
    let pem = Files::read(&files.certificate)?;
    if let Some(left) = time_left(&pem, credentials.ca_pem(), SystemTime::now())? {
        // Renewed already, but it could not be loaded then.
        if CertificateDer::from_pem_slice(pem.as_bytes()).is_ok_and(|c| *c != *credentials.certificate_der()) {
            credentials.reload()?;
            tracing::info!(%identity, "loaded the renewed certificate");
        }
        return Ok(left.clamp(PAUSE_MIN, LOOK_EVERY));
    }
    let csr = pki::request_with(identity, &Files::read(&files.key)?)?;
    let signed = sign(csr).await.map_err(RenewalError::Refused)?;
    // Nonsense must not replace what still works, nor what will work once a clock that is ahead is right.
    let (now, (from, _), (_, until)) = (SystemTime::now(), pki::validity(&signed)?, pki::validity(&pem)?);
    if now < from && now + GOOD_ENOUGH < until {
        return Err(RenewalError::Refused(NOT_VALID_YET.to_owned()));
    }
    if *Files::read(&files.certificate)? != *pem {
        // A rotation has replaced it meanwhile, and perhaps the key.
        return Ok(PAUSE_MIN);
    }
    write_private(&files.certificate, signed.as_bytes())
        .map_err(|source| RenewalError::Io { path: files.certificate.clone(), source })?;
    credentials.reload()?;
    tracing::info!(%identity, "renewed the certificate");
    // One that is due at once was signed by a clock far from this one: not again every second.
    let due = time_left(&signed, credentials.ca_pem(), now)?.is_none();
    Ok(if due { retry_after(files) } else { PAUSE_MIN })
}

/// How long until a certificate is due; `None`: it is. One whose time has not begun was signed by a clock that was
/// ahead, and nobody believes it. Before the CA's own time it is this clock that is behind: what it signed would have
/// ended by the time the clock is set.
fn time_left(certificate: &str, ca: &str, now: SystemTime) -> Result<Option<Duration>, PkiError> {
    let ((from, _), (ca_from, _)) = (pki::validity(certificate)?, pki::validity(ca)?);
    if ca_from <= now && now < from {
        return Ok(None);
    }
    let left = pki::renew_at(certificate)?.duration_since(now).unwrap_or_default();
    Ok((!left.is_zero()).then_some(left))
}

/// Often enough to succeed before the certificate ends.
fn retry_after(files: &Files) -> Duration {
    let ends = Files::read(&files.certificate).ok().and_then(|pem| pki::validity(&pem).ok()).map(|(_, until)| until);
    let left = ends.and_then(|at| at.duration_since(SystemTime::now()).ok()).unwrap_or_default();
    (left / TRIES_LEFT).clamp(PAUSE_MIN, RETRY_EVERY)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, missing_docs)]
    use super::*;
    use crate::pki::CertificateAuthority;
    use std::sync::atomic::{AtomicU32, Ordering};

    struct Bed {
        ca: CertificateAuthority,
        dir: tempfile::TempDir,
        identity: Identity,
    }

    impl Bed {
        /// An agent's files with a certificate that lives on for `left`.
        fn new(left: Duration) -> (Self, Arc<Credentials>) {
            let (ca, dir) = (CertificateAuthority::create("c").unwrap(), tempfile::tempdir().unwrap());
            let identity = Identity::Agent("n1".into());
            let made = ca.issue_for(&identity, left).unwrap();
            let write = |name: &str, text: &str| write_private(&dir.path().join(name), text.as_bytes()).unwrap();
            write("ca.crt", ca.certificate_pem());
            write("agent.crt", &made.pem);
            write("agent.key", &made.key_pem);
            let credentials = Credentials::load(dir.path(), "agent").unwrap();
            (Self { ca, dir, identity }, credentials)
        }

        fn files(&self) -> Files {
            Files::new(self.dir.path(), "agent")
        }
    }

    #[tokio::test]
    async fn it_is_renewed_when_due_and_not_before() {
        let (bed, credentials) = Bed::new(Duration::from_secs(8));
        let before = credentials.certificate_der();
        let signed = AtomicU32::new(0);
        let sign = |csr: String| {
            signed.fetch_add(1, Ordering::Relaxed);
            std::future::ready(bed.ca.sign(&csr, &bed.identity, Duration::from_secs(8)).map_err(|e| e.to_string()))
        };
        let wait = renew_if_due(&bed.identity, &credentials, &bed.files(), &sign).await.unwrap();
        assert_eq!((signed.load(Ordering::Relaxed), credentials.certificate_der()), (0, before.clone()), "not due yet");
        assert!(wait > PAUSE_MIN && wait < Duration::from_secs(8), "it looks again when it is due: {wait:?}");
        // Its whole life is 10 s, a quarter of the 8 s lies behind it: due 4 2/3 s from now.
        tokio::time::sleep(wait + PAUSE_MIN).await;
        renew_if_due(&bed.identity, &credentials, &bed.files(), &sign).await.unwrap();
        assert_eq!(signed.load(Ordering::Relaxed), 1);
        assert_ne!(credentials.certificate_der(), before, "handshakes from now on use the new one");
        assert_eq!(
            Credentials::load(bed.dir.path(), "agent").unwrap().certificate_der(),
            credentials.certificate_der()
        );
    }

    #[test]
    fn one_from_the_future_is_due_unless_this_clock_is_behind() {
        let (ca, minute) = (CertificateAuthority::create("c").unwrap(), Duration::from_secs(60));
        // It begins 2.5 minutes ago, the CA an hour.
        let made = ca.issue_for(&Identity::Member("n1".into()), 10 * minute).unwrap();
        let now = SystemTime::now();
        let is_due = |now| time_left(&made.pem, ca.certificate_pem(), now).unwrap().is_none();
        assert!(!is_due(now));
        assert!(is_due(now + 9 * minute), "two thirds are over");
        assert!(is_due(now - 10 * minute), "the clock was ahead when it was signed");
        assert!(!is_due(now - 70 * minute), "the clock is behind");
    }

    #[tokio::test]
    async fn a_renewed_one_that_could_not_be_loaded_is_loaded_later() {
        let (bed, credentials) = Bed::new(pki::CERTIFICATE_LIFETIME);
        let csr = pki::request_with(&bed.identity, &Files::read(&bed.files().key).unwrap()).unwrap();
        let renewed = bed.ca.sign(&csr, &bed.identity, pki::CERTIFICATE_LIFETIME).unwrap();
        write_private(&bed.files().certificate, renewed.as_bytes()).unwrap();
        let on_disk = Credentials::load(bed.dir.path(), "agent").unwrap().certificate_der();
        assert_ne!(credentials.certificate_der(), on_disk, "the control: the old one is in use");
        let sign = |_| std::future::ready(Err("nothing is due".to_owned()));
        renew_if_due(&bed.identity, &credentials, &bed.files(), &sign).await.unwrap();
        assert_eq!(credentials.certificate_der(), on_disk);
    }

    #[tokio::test]
    async fn what_is_refused_or_nonsense_leaves_the_old_one_in_place() {
        let (bed, credentials) = Bed::new(Duration::from_millis(1));
        let before = credentials.certificate_der();
        for answer in [Err("no leader".to_owned()), Ok("nonsense".to_owned())] {
            let sign = |_| std::future::ready(answer.clone());
            renew_if_due(&bed.identity, &credentials, &bed.files(), &sign).await.unwrap_err();
            assert_eq!(Credentials::load(bed.dir.path(), "agent").unwrap().certificate_der(), before);
        }
        assert_eq!(retry_after(&bed.files()), PAUSE_MIN, "little is left: soon again");
        let (bed, _) = Bed::new(pki::CERTIFICATE_LIFETIME);
        assert_eq!(retry_after(&bed.files()), RETRY_EVERY);
    }
}
