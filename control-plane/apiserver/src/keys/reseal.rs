//! Moving everything that is sealed in a store to the primary encryption key.

use bytes::Bytes;
use trellis_model::Resource;
use trellis_proto::pki::{self, PkiError};
use trellis_store::{Op, Store, Stored, SysWhen, Versioned, When};

use super::{front_proxy, internal};
use crate::error::ApiError;
use crate::names;
use crate::seal::Sealer;

/// The system records that are one envelope each, with its context. The front-proxy CA's has envelopes inside.
const RECORDS: [(&str, &[u8]); 5] = [
    (names::CA_KEY, pki::CA_KEY_CONTEXT),
    (names::NEXT_CA_KEY, pki::CA_KEY_CONTEXT),
    (names::TOKEN_KEYS, names::TOKEN_KEYS.as_bytes()),
    (names::GOSSIP_KEYS, names::GOSSIP_KEYS.as_bytes()),
    (names::PREVIOUS_ENCRYPTION_KEY, names::PREVIOUS_ENCRYPTION_KEY.as_bytes()),
];

/// `None` if the primary key has sealed it already.
pub(crate) fn envelope(sealer: &Sealer, context: &[u8], sealed: &[u8]) -> Result<Option<Bytes>, PkiError> {
    let primary = sealer.key();
    if primary.has_sealed(sealed) {
        return Ok(None);
    }
    let plain = pki::open(&sealer.key_of(sealed), context, sealed)?;
    Ok(Some(pki::seal(&primary, context, &plain).into()))
}

/// Conditional writes for the system records that have another key.
///
/// # Errors
/// [`ApiError::Internal`] for one that cannot be decrypted.
pub fn records(store: &Store, sealer: &Sealer) -> Result<Vec<Op>, ApiError> {
    let mut writes: Vec<Op> = front_proxy::reseal(store, sealer)?.into_iter().collect();
    for (key, context) in RECORDS {
        let Some(stored) = store.sys_get(key) else { continue };
        let resealed = envelope(sealer, context, &stored.value).map_err(|error| internal(format!("{key}: {error}")))?;
        let when = SysWhen::Revision(stored.revision);
        writes.extend(resealed.map(|value| Op::SysPut { key: key.to_owned(), when, value }));
    }
    Ok(writes)
}

/// The Secrets that have another key.
pub fn stale_secrets(store: &Store, sealer: &Sealer) -> Vec<std::sync::Arc<Versioned>> {
    let (primary, kind) = (sealer.key(), Resource::Secret);
    let (lists, _) = store.list_kinds(&[(kind.group(), kind.name())]);
    let is_stale = |stored: &Stored| stored.sealed && !primary.has_sealed(&stored.json);
    lists.into_iter().flatten().filter(|secret| is_stale(&secret.object)).collect()
}

/// A conditional write of the same Secret under the primary key.
///
/// # Errors
/// [`ApiError::Internal`] if it cannot be decrypted.
pub fn secret(sealer: &Sealer, secret: &Versioned) -> Result<Op, ApiError> {
    let json = sealer.seal(&secret.key, &sealer.open(secret)?);
    let object = Stored { json, ..secret.object.clone() };
    Ok(Op::Put { key: secret.key.clone(), when: When::Revision(secret.revision), object })
}
