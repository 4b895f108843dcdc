//! Typed reads from the local replica.

use trellis_store::Store;

use crate::encode::key_of;
use crate::error::ApiError;

/// A stored object of a kind that is not encrypted, if it exists.
///
/// # Errors
/// [`ApiError::Internal`] if it cannot be decoded.
pub fn stored<T: trellis_model::Typed>(store: &Store, namespace: &str, name: &str) -> Result<Option<T>, ApiError> {
    let found = store.get(&key_of(T::RESOURCE, namespace, name));
    found.map(|found| parse(&found.object.json)).transpose()
}

/// All stored objects of a kind in a Namespace, or of a cluster-scoped kind, with their revisions.
///
/// # Errors
/// [`ApiError::Internal`] if one cannot be decoded.
pub fn stored_in<T: trellis_model::Typed>(store: &Store, namespace: &str) -> Result<Vec<(u64, T)>, ApiError> {
    let kind = (T::RESOURCE.group(), T::RESOURCE.name());
    let items = if namespace.is_empty() {
        store.list(kind, None, None, 0, None).map_err(|e| ApiError::Internal(e.to_string()))?.items
    } else {
        store.in_namespace(kind, namespace)
    };
    items.iter().map(|found| Ok((found.revision, parse(&found.object.json)?))).collect()
}

/// Decodes the JSON of a stored object.
pub(crate) fn parse<T: trellis_model::Typed>(json: &[u8]) -> Result<T, ApiError> {
    T::from_json(json).map_err(|e| ApiError::Internal(format!("cannot decode a stored {}: {e}", T::RESOURCE)))
}
