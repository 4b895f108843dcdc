//! A daemon's part in key rotations: following the cluster's keys, and moving its credentials to a new CA.

use std::error::Error;
use std::path::Path;
use std::time::Duration;

use tonic::{Code, Status};

use crate::api::key_rotation_client::KeyRotationClient;
use crate::api::{NodeKeys, ReissueRequest, SyncKeysRequest};
use crate::client::Connection;
use crate::file::{self, FileError};
use crate::identity::Identity;
use crate::patience::stretched;
use crate::pki::{self, PkiError};
use crate::tls::{Credentials, TlsError};

mod key_file;

pub use key_file::{KeyFileError, read_keys, write_keys};

/// How long a member holds a Sync call when nothing changes.
pub const SYNC_WAIT: Duration = Duration::from_secs(300);
/// In the configuration directory of a member that has seen a rotation: its copy of the key records.
pub const KEY_RECORDS_FILE: &str = "keys/records.json";
/// The format of [`KEY_RECORDS_FILE`].
pub const KEY_RECORDS_VERSION: u32 = 1;
/// In the configuration directory while a backup is restored on a member: the backup's encryption key.
pub const SNAPSHOT_KEY_FILE: &str = "keys/kek.backup";
const RETRY: Duration = Duration::from_secs(1);
/// After a refusal, such as that of a member of an earlier release.
const RETRY_REFUSED: Duration = Duration::from_secs(5);

/// Why a daemon cannot move to the cluster's CAs.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RotationError {
    /// Its files.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// A key or request cannot be made.
    #[error(transparent)]
    Pki(#[from] PkiError),
    /// Nobody signed the request.
    #[error("cannot get a certificate from the new CA: {0}")]
    Refused(#[source] Box<dyn Error + Send + Sync>),
    /// The rotation moved on, or the member that signed has not seen it yet.
    #[error("the new certificate is not from the CA that signs now")]
    WrongIssuer,
    /// The credentials were made from text.
    #[error("the credentials have no files")]
    NoFiles,
}

/// The fingerprints of the CAs that a member's cluster has had, from [`KEY_RECORDS_FILE`].
///
/// # Errors
/// [`FileError`].
pub fn known_cas(config_dir: &Path) -> Result<Vec<String>, FileError> {
    #[derive(serde::Deserialize)]
    struct Records {
        known_cas: Vec<String>,
    }
    let records = file::read::<Records>(&config_dir.join(KEY_RECORDS_FILE), KEY_RECORDS_VERSION)?;
    Ok(records.map(|records| records.known_cas).unwrap_or_default())
}

/// What a node daemon does with the keys, besides its certificate.
pub trait ApplyKeys {
    /// Why it could not.
    type Error: Error;

    /// Returns when the keys are in use and, where needed, on disk. It may be called again with the same keys.
    fn apply(&mut self, keys: &NodeKeys) -> impl Future<Output = Result<(), Self::Error>> + Send;
}

/// Trusts exactly the CAs of `bundle`. If the daemon's certificate is not from the first of them, replaces it and its
/// key, which may have leaked with the CA's. `sign` turns a certificate request into a certificate.
///
/// # Errors
/// [`RotationError`]. The credentials stay usable, and the call can be repeated.
pub async fn adopt_cas<F, Fut, E>(
    credentials: &Credentials,
    identity: &Identity,
    bundle: &str,
    sign: F,
) -> Result<(), RotationError>
where
    F: FnOnce(String) -> Fut,
    Fut: Future<Output = Result<String, E>>,
    E: Error + Send + Sync + 'static,
{
    let files = credentials.files().ok_or(RotationError::NoFiles)?;
    let _writing = credentials.lock_files().await;
    files.finish_replacement()?;
    credentials.reload()?;
    if credentials.ca_pem() != bundle {
        crate::tls::Trust::new(bundle)?;
        files.write_ca(bundle)?;
        credentials.reload()?;
        tracing::info!(%identity, "updated the trusted CAs");
    }
    if pki::is_issued_by(bundle, &credentials.certificate_der()) {
        return Ok(());
    }
    // On disk before the control plane records it.
    let key = match files.next_key()? {
        Some(key) => key,
        None => {
            let key = pki::request(identity)?.key_pem;
            files.write_next_key(&key)?;
            key
        }
    };
    let csr = pki::request_with(identity, &key)?;
    let certificate = sign(csr).await.map_err(|error| RotationError::Refused(error.into()))?;
    Credentials::from_pem(bundle, &certificate, &key)?;
    if !pki::first_der(&certificate).is_some_and(|der| pki::is_issued_by(bundle, &der)) {
        return Err(RotationError::WrongIssuer);
    }
    files.replace(&certificate)?;
    credentials.reload()?;
    tracing::info!(%identity, "replaced the key and certificate for the new CA");
    Ok(())
}

/// Applies every change of the cluster's keys and reports it. Never returns.
pub async fn follow(connection: &Connection, credentials: &Credentials, identity: &Identity, mut own: impl ApplyKeys) {
    let mut report = SyncKeysRequest::default();
    let mut applied: Option<NodeKeys> = None;
    loop {
        let keys = match sync(connection, &report).await {
            Ok(keys) => keys,
            Err(status) => {
                tracing::debug!(error = status.message(), "cannot get the cluster's keys");
                let is_refusal = status.code() == Code::PermissionDenied;
                tokio::time::sleep(if is_refusal { RETRY_REFUSED } else { RETRY }).await;
                continue;
            }
        };
        // Restoring a backup can change the token key without changing the generation.
        if applied.as_ref() == Some(&keys) {
            continue;
        }
        let adopted = adopt_cas(credentials, identity, &keys.ca_bundle, |csr| reissue(connection, csr)).await;
        let problem = match adopted {
            Ok(()) => own.apply(&keys).await.err().map(|error| error.to_string()),
            Err(error) => Some(error.to_string()),
        };
        let Some(problem) = problem else {
            report = SyncKeysRequest { applied_generation: Some(keys.generation), problem: String::new() };
            applied = Some(keys);
            continue;
        };
        if problem != report.problem {
            tracing::warn!(error = problem, "cannot apply the cluster's keys; will retry");
        }
        report.problem = problem;
        tokio::time::sleep(RETRY).await;
    }
}

/// One attempt. The daemon's other calls decide when to change member.
async fn sync(connection: &Connection, report: &SyncKeysRequest) -> Result<NodeKeys, Status> {
    let mut client = KeyRotationClient::new(connection.chan());
    let reply = tokio::time::timeout(stretched(SYNC_WAIT * 2), client.sync(report.clone())).await;
    Ok(reply.map_err(|_| Status::deadline_exceeded("no answer"))??.into_inner())
}

#[derive(Debug, thiserror::Error)]
#[error("{}", .0.message())]
struct Refusal(Status);

async fn reissue(connection: &Connection, csr: String) -> Result<String, Refusal> {
    let call = connection.call(|channel| {
        let request = ReissueRequest { csr: csr.clone() };
        async move { KeyRotationClient::new(channel).reissue(request).await }
    });
    Ok(call.await.map_err(Refusal)?.into_inner().certificate)
}

#[cfg(test)]
mod tests;
