//! The front-proxy CA. Extension API servers believe the user that a holder of its certificate names in headers.
//!
//! It is separate from the cluster's CA, which every node and user has a certificate of. Its key is sealed in the store.

use serde::{Deserialize, Serialize};
use trellis_proto::pki::{self, CertificateAuthority, KeyAnd, PkiError, UserSubject};
use trellis_store::{Command, Op, Store, SysWhen};

use crate::clock::now_millis;
use crate::error::ApiError;
use crate::keys::{self, Step};
use crate::names::FRONT_PROXY_CA as KEY;
use crate::ops::Ops;
use crate::seal::Sealer;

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

const FORMAT_VERSION: u32 = 1;

#[derive(Serialize, Deserialize)]
struct Record {
    version: u32,
    #[serde(flatten)]
    signing: Authority,
    /// During a CA rotation, the one that is only trusted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    other: Option<Authority>,
    #[serde(skip)]
    revision: u64,
}

#[derive(Serialize, Deserialize)]
struct Authority {
    certificate: String,
    /// In base64.
    key_sealed: String,
}

impl Authority {
    fn generate(name: &str, sealer: &Sealer) -> Result<Self, ApiError> {
        let ca = CertificateAuthority::create(name).map_err(internal)?;
        Ok(Self { certificate: ca.certificate_pem().to_owned(), key_sealed: pki::base64(&ca.seal_key(&sealer.key())) })
    }
}

impl Record {
    fn to_op(&self, when: SysWhen) -> Result<Op, ApiError> {
        Ok(Op::SysPut { key: KEY.to_owned(), when, value: serde_json::to_vec(self).map_err(internal)?.into() })
    }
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
    Ok(Some(Record { revision: stored.revision, ..record }))
}

/// The trusted CAs in PEM, once there is one. The first one signs.
pub fn certificate(store: &Store) -> Option<String> {
    let Record { signing, other, .. } = read(store).ok()??;
    Some(signing.certificate + other.as_ref().map_or("", |other| other.certificate.as_str()))
}

/// Changes whenever the record does.
pub fn revision(store: &Store) -> u64 {
    store.sys_get(KEY).map_or(0, |stored| stored.revision)
}

/// The write that begins a step of the CA rotation.
///
/// # Errors
/// [`ApiError::Internal`] if the CA does not exist.
pub fn rotate(ops: &Ops, step: Step) -> Result<Op, ApiError> {
    let mut record = read(ops.store())?.ok_or_else(|| internal("it does not exist"))?;
    match (step, &mut record.other) {
        (Step::Distribute, other) => {
            // Verifiers find an issuer by its name.
            let name = format!("front-proxy {}", now_millis());
            *other = Some(Authority::generate(&name, ops.admission().sealer())?);
        }
        (Step::Switch, Some(other)) => std::mem::swap(&mut record.signing, other),
        (_, other) => *other = None,
    }
    record.to_op(SysWhen::Revision(record.revision))
}

/// The write that moves the keys to the primary encryption key, unless they have it.
pub(crate) fn reseal(store: &Store, sealer: &Sealer) -> Result<Option<Op>, ApiError> {
    let Some(mut record) = read(store)? else { return Ok(None) };
    let mut changed = false;
    for authority in std::iter::once(&mut record.signing).chain(&mut record.other) {
        let sealed = pki::from_base64(&authority.key_sealed).map_err(internal)?;
        if let Some(resealed) = keys::reseal::envelope(sealer, pki::CA_KEY_CONTEXT, &sealed).map_err(internal)? {
            authority.key_sealed = pki::base64(&resealed);
            changed = true;
        }
    }
    changed.then(|| record.to_op(SysWhen::Revision(record.revision))).transpose()
}

/// Creates the CA unless another member has. The cluster must be at the feature level of APIServices.
///
/// # Errors
/// [`ApiError::Unavailable`] without a leader.
pub async fn ensure(ops: &Ops) -> Result<(), ApiError> {
    if ops.store().sys_get(KEY).is_some() {
        return Ok(());
    }
    let signing = Authority::generate("front-proxy", ops.admission().sealer())?;
    let put = Record { version: FORMAT_VERSION, signing, other: None, revision: 0 }.to_op(SysWhen::Absent)?;
    ops.backend().propose(Command::new(now_millis(), vec![put])).await.map(drop)
}

/// A new key and client certificate, valid for [`pki::CERTIFICATE_LIFETIME`].
///
/// # Errors
/// [`ApiError::Unreachable`] before the CA exists.
pub fn issue_client(ops: &Ops) -> Result<KeyAnd, ApiError> {
    let missing = || ApiError::Unreachable("the front-proxy CA has not been created yet".into());
    let record = read(ops.store())?.ok_or_else(missing)?.signing;
    let issue = || -> Result<KeyAnd, PkiError> {
        let sealed = pki::from_base64(&record.key_sealed)?;
        let ca = CertificateAuthority::open(&record.certificate, &sealed, &ops.admission().sealer().key_of(&sealed))?;
        let subject = UserSubject { name: CLIENT_NAME.to_owned(), groups: Vec::new() };
        let mut issued = subject.request()?;
        issued.pem = ca.sign_user(&issued.pem, &subject, pki::CERTIFICATE_LIFETIME)?;
        Ok(issued)
    };
    issue().map_err(internal)
}
