//! The front-proxy CA. Extension API servers believe the user that a holder of its certificate names in headers.
//!
//! It is separate from the cluster's CA, which every node and user has a certificate of. Its key is sealed in the store.

use serde::{Deserialize, Serialize};
use trellis_proto::pki::{self, CertificateAuthority, KeyAnd, PkiError, UserSubject};
use trellis_store::{Command, Op, Store, SysWhen};

use crate::ops::{ApiError, Ops, now_millis};

/// The common name of the members' client certificates.
pub const CLIENT_NAME: &str = "front-proxy-client";
/// The header with the user's name.
pub const USER_HEADER: &str = "X-Remote-User";
/// The header with the user's UID.
pub const UID_HEADER: &str = "X-Remote-Uid";
/// The header that is repeated for each of the user's groups.
pub const GROUP_HEADER: &str = "X-Remote-Group";
/// Followed by the percent-encoded key.
pub const EXTRA_HEADER_PREFIX: &str = "X-Remote-Extra-";

const KEY: &str = "cluster/front-proxy-ca";
const FORMAT_VERSION: u32 = 1;

#[derive(Serialize, Deserialize)]
struct Record {
    version: u32,
    certificate: String,
    /// In base64.
    key_sealed: String,
}

fn internal(error: impl std::fmt::Display) -> ApiError {
    ApiError::Internal(format!("the front-proxy CA: {error}"))
}

fn read(store: &Store) -> Result<Option<Record>, ApiError> {
    let Some(stored) = store.sys_get(KEY) else { return Ok(None) };
    let record: Record = serde_json::from_slice(&stored.value).map_err(internal)?;
    if record.version > FORMAT_VERSION {
        return Err(internal(format_args!("its format version {} is newer than this release", record.version)));
    }
    Ok(Some(record))
}

/// The CA's certificate in PEM, once it exists.
pub fn certificate(store: &Store) -> Option<String> {
    Some(read(store).ok()??.certificate)
}

/// Creates the CA unless another member has. The cluster must be at the feature level of APIServices.
///
/// # Errors
/// [`ApiError::Unavailable`] without a leader.
pub async fn ensure(ops: &Ops) -> Result<(), ApiError> {
    if ops.store().sys_get(KEY).is_some() {
        return Ok(());
    }
    let ca = CertificateAuthority::create("front-proxy").map_err(internal)?;
    let key_sealed = pki::base64(&ca.seal_key(ops.admission().sealer().key()));
    let record = Record { version: FORMAT_VERSION, certificate: ca.certificate_pem().to_owned(), key_sealed };
    let value = serde_json::to_vec(&record).map_err(internal)?.into();
    let put = Op::SysPut { key: KEY.to_owned(), when: SysWhen::Absent, value };
    ops.backend().propose(Command::new(now_millis(), vec![put])).await.map(drop)
}

/// A new key and client certificate, valid for [`pki::CERTIFICATE_LIFETIME`].
///
/// # Errors
/// [`ApiError::Unreachable`] before the CA exists.
pub fn issue_client(ops: &Ops) -> Result<KeyAnd, ApiError> {
    let missing = || ApiError::Unreachable("the front-proxy CA has not been created yet".into());
    let record = read(ops.store())?.ok_or_else(missing)?;
    let issue = || -> Result<KeyAnd, PkiError> {
        let sealed = pki::from_base64(&record.key_sealed)?;
        let ca = CertificateAuthority::open(&record.certificate, &sealed, ops.admission().sealer().key())?;
        let subject = UserSubject { name: CLIENT_NAME.to_owned(), groups: Vec::new() };
        let mut issued = subject.request()?;
        issued.pem = ca.sign_user(&issued.pem, &subject, pki::CERTIFICATE_LIFETIME)?;
        Ok(issued)
    };
    issue().map_err(internal)
}
