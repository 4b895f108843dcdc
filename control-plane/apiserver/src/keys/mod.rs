//! The replicated record of the cluster's keys, and of the rotation in progress.
//!
//! ```text
//! Distribute ──► Switch ──► (Reencrypt) ──► Retire ──► finished
//! accept both    use the new                accept only the new
//! ```
//! Daemons that are one step apart understand each other, so the next step begins when all have applied the current one.

pub mod front_proxy;
pub mod reseal;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use trellis_proto::pki::{self, CertificateAuthority, Key};
use trellis_store::keys::KEY_STATE;
use trellis_store::{Op, Store, SysWhen};
use zeroize::Zeroizing;

use crate::cluster_config::to_json;
use crate::error::ApiError;
use crate::names;
pub use crate::names::delete_if_present as delete;
use crate::ops::Ops;
pub use crate::rotation::Step;
use crate::seal::Sealer;

const FORMAT_VERSION: u32 = 1;
const KEY_BYTES: usize = 32;

/// A key that can be rotated.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Kind {
    /// The cluster's CA and the front-proxy CA.
    Ca,
    /// Encrypts gossip.
    GossipKey,
    /// Encrypts Secrets and the other keys in the store.
    EncryptionKey,
    /// Signs ServiceAccount tokens.
    TokenKey,
}

/// As in `trellis cluster rotate`.
impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Ca => "ca",
            Self::GossipKey => "gossip-key",
            Self::EncryptionKey => "encryption-key",
            Self::TokenKey => "token-key",
        })
    }
}

/// A rotation in progress.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rotation {
    /// Which key.
    pub kind: Kind,
    /// How far it is.
    pub step: Step,
    /// When the step began.
    pub since_millis: u64,
    /// Nodes that are not waited for.
    pub skipped: BTreeSet<String>,
}

/// The public part of a CA, PEM.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ca {
    /// Self-signed.
    pub certificate: String,
    /// See [`CertificateAuthority::cross_certificates`].
    pub cross_certificates: String,
}

/// The CAs of a cluster that has begun a CA rotation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cas {
    /// Its key is [`names::CA_KEY`].
    pub current: Ca,
    /// Its key is [`names::NEXT_CA_KEY`].
    pub next: Option<Ca>,
    /// The certificate from `cluster init`, which identifies the cluster's backups.
    pub first: String,
    /// The fingerprints of all CAs that the cluster has had, oldest first.
    pub fingerprints: Vec<String>,
}

/// The record. It contains no secret.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyState {
    version: u32,
    /// Grows with each step. It starts from the time, so that a restored cluster does not reuse one.
    pub generation: u64,
    /// The rotation in progress.
    pub rotation: Option<Rotation>,
    /// When each key's last rotation ended, in Unix milliseconds.
    pub finished: BTreeMap<Kind, u64>,
    /// `None`: the one in the members' files.
    pub cas: Option<Cas>,
    /// The IDs of the encryption keys; the first one seals. Empty: the one in the members' files.
    pub encryption_keys: Vec<[u8; 4]>,
    /// How often a key that verified tokens was retired.
    pub token_key_retirements: u64,
    #[serde(skip)]
    revision: Option<u64>,
}

impl KeyState {
    /// From the local replica; the default if no rotation was ever started.
    ///
    /// # Errors
    /// [`ApiError::Internal`] if the record is corrupt or from a newer release.
    pub fn read(store: &Store) -> Result<Self, ApiError> {
        let Some(stored) = store.sys_get(KEY_STATE) else { return Ok(Self::default()) };
        let state: Self = serde_json::from_slice(&stored.value).map_err(internal)?;
        if state.version > FORMAT_VERSION {
            return Err(internal(format_args!("format version {} is newer than this release", state.version)));
        }
        Ok(Self { revision: Some(stored.revision), ..state })
    }

    /// Stores it, provided that the record has not changed since it was read.
    ///
    /// # Errors
    /// [`ApiError::Internal`].
    pub fn to_op(&self) -> Result<Op, ApiError> {
        let when = self.revision.map_or(SysWhen::Absent, SysWhen::Revision);
        let value = to_json(&Self { version: FORMAT_VERSION, ..self.clone() })?;
        Ok(Op::SysPut { key: KEY_STATE.to_owned(), when, value })
    }

    /// The step, if `kind` is being rotated.
    pub fn step_of(&self, kind: Kind) -> Option<Step> {
        self.rotation.as_ref().filter(|rotation| rotation.kind == kind).map(|rotation| rotation.step)
    }

    /// The trusted CAs with the records of their keys, the signing one first. Empty before the first CA rotation.
    fn trusted(&self) -> Vec<(&Ca, &'static str)> {
        let Some(cas) = &self.cas else { return Vec::new() };
        let mut trusted = vec![(&cas.current, names::CA_KEY)];
        trusted.extend(cas.next.iter().map(|next| (next, names::NEXT_CA_KEY)));
        if self.step_of(Kind::Ca) == Some(Step::Switch) {
            trusted.reverse();
        }
        trusted
    }

    /// The trusted CAs in PEM, the signing one first. `installed` is the CA in this member's files.
    pub fn ca_bundle(&self, installed: &str) -> String {
        match self.cas {
            Some(_) => self.trusted().into_iter().map(|(ca, _)| ca.certificate.as_str()).collect(),
            None => installed.to_owned(),
        }
    }
}

pub(crate) fn internal(error: impl fmt::Display) -> ApiError {
    ApiError::Internal(format!("the cluster's keys: {error}"))
}

/// Writes a system record unconditionally.
pub fn put(key: &str, value: impl Into<Bytes>) -> Op {
    Op::SysPut { key: key.to_owned(), when: SysWhen::Always, value: value.into() }
}

/// Opens the CA that issued a certificate (DER), or without one the CA that signs now. `installed` is the CA in this
/// member's files.
///
/// # Errors
/// [`ApiError::Precondition`] before the cluster is seeded; [`ApiError::Unavailable`] if this replica is behind the
/// member's files; [`ApiError::Unauthenticated`] if the certificate's CA was retired.
pub fn authority(ops: &Ops, installed: &str, issuer_of: Option<&[u8]>) -> Result<CertificateAuthority, ApiError> {
    let state = KeyState::read(ops.store())?;
    let installed = Ca { certificate: installed.to_owned(), cross_certificates: String::new() };
    let is_wanted = |(ca, _): &(&Ca, &str)| issuer_of.is_none_or(|der| pki::is_issued_by(&ca.certificate, der));
    let retired = || ApiError::Unauthenticated("the certificate is not from one of the cluster's current CAs".into());
    let (ca, record) = match state.cas {
        Some(_) => state.trusted().into_iter().find(is_wanted).ok_or_else(retired)?,
        None => (&installed, names::CA_KEY),
    };
    let unseeded = || ApiError::Precondition("the cluster has no CA key yet; it is still being initialized".into());
    let sealed = ops.store().sys_get(record).ok_or_else(unseeded)?.value;
    let opened = CertificateAuthority::open(&ca.certificate, &sealed, &ops.admission().sealer().key_of(&sealed))
        .map_err(|error| ApiError::Internal(format!("the CA's key: {error}")))?;
    if !opened.has_matching_key() {
        let why = "this member does not have the CA's current key yet; try again".into();
        return Err(ApiError::Unavailable { why, leader: None });
    }
    Ok(opened.with_cross_certificates(ca.cross_certificates.clone()))
}

/// The symmetric keys in a sealed record; none if it does not exist.
///
/// # Errors
/// [`ApiError::Internal`] if it cannot be decrypted.
pub fn open_keys(store: &Store, sealer: &Sealer, record: &str) -> Result<Vec<Key>, ApiError> {
    let Some(sealed) = store.sys_get(record) else { return Ok(Vec::new()) };
    let plain = pki::open(&sealer.key_of(&sealed.value), record.as_bytes(), &sealed.value).map_err(internal)?;
    plain.chunks(KEY_BYTES).map(|key| Key::from_bytes(key).map_err(internal)).collect()
}

/// Writes the record that [`open_keys`] reads.
pub fn seal_keys(kek: &Key, record: &str, keys: &[Key]) -> Op {
    let plain: Zeroizing<Vec<u8>> = Zeroizing::new(keys.iter().flat_map(|key| *key.as_bytes()).collect());
    put(record, pki::seal(kek, record.as_bytes(), &plain))
}

/// The gossip keys; the first one encrypts. `installed` is the one in this member's files.
///
/// # Errors
/// Those of [`open_keys`].
pub fn gossip_keys(ops: &Ops, installed: &Key) -> Result<(Key, Vec<Key>), ApiError> {
    let mut keys = open_keys(ops.store(), ops.admission().sealer(), names::GOSSIP_KEYS)?.into_iter();
    Ok((keys.next().unwrap_or_else(|| installed.clone()), keys.collect()))
}
