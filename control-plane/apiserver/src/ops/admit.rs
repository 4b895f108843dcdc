//! Decoding what a client sent: size limit, canonical form, types, and warnings for unknown or unsupported fields.

use serde_json::Value;
use trellis_model::canonical::canonicalize;
use trellis_model::{AnyObject, FieldError, ObjectError, Resource, Subresource, warnings};
use trellis_store::Store;

use super::ApiError;
use crate::body::fits;

/// The subresource that an Update or Patch names.
///
/// # Errors
/// [`ApiError::BadRequest`] if the kind has no such subresource to write to.
pub fn subresource(kind: Resource, name: &str) -> Result<Subresource, ApiError> {
    let writable = kind.info().subresources.iter().copied().filter(|s| *s != Subresource::Scale);
    let missing = || ApiError::BadRequest(format!("{} have no subresource {name:?}", kind.qualified_plural()));
    writable.chain([Subresource::Main]).find(|s| s.name() == name).ok_or_else(missing)
}

/// Finds the warnings about a manifest, some of which depend on the cluster.
#[derive(Clone, Copy, Debug)]
pub(super) struct Linter {
    has_ipv6: bool,
}

impl Linter {
    pub(super) fn of(store: &Store) -> Self {
        Self { has_ipv6: crate::dual_stack::ranges(store).is_some() }
    }

    pub(super) fn warnings(self, kind: Resource, manifest: &Value) -> Vec<String> {
        warnings::for_cluster(kind, manifest, self.has_ipv6)
    }
}

/// Makes `value` canonical, and returns the typed object and its unknown fields.
pub(super) fn typed(kind: Resource, value: &mut Value) -> Result<(AnyObject, Vec<String>), ApiError> {
    canonicalize(kind, value);
    typed_as_written(kind, value)
}

pub(super) fn typed_as_written(kind: Resource, value: &Value) -> Result<(AnyObject, Vec<String>), ApiError> {
    if !kind.describes(value) {
        return Err(ApiError::BadRequest(match AnyObject::kind_of_value(value) {
            Ok(told) => format!("the object is a {told}, but the request is about a {kind}"),
            Err(ObjectError::Unknown(told)) if kind.is_custom() => format!(
                "the object is a {:?} of {:?}, but the request is about a {kind} of {}",
                told.kind,
                told.api_version,
                kind.api_version()
            ),
            Err(error) => error.to_string(),
        }));
    }
    let name = value["metadata"]["name"].as_str().unwrap_or_default();
    let (object, unknown) = AnyObject::from_value(kind, value).map_err(|e| match e {
        ObjectError::Field { .. } => {
            let wrong = AnyObject::type_errors(kind, value);
            let causes = wrong.iter().map(|(field, message)| FieldError::type_invalid(field, message)).collect();
            ApiError::Invalid { kind, name: name.to_owned(), causes }
        }
        other => ApiError::BadRequest(other.to_string()),
    })?;
    Ok((object, unknown))
}

/// Reads JSON text and converts it to the stored API version; what the store could not take anyway is refused before it is read.
///
/// # Errors
/// [`ApiError::BadRequest`] saying where it breaks, [`ApiError::TooLarge`] naming the limit.
pub(crate) fn parse_json(what: impl std::fmt::Display, json: &[u8]) -> Result<Value, ApiError> {
    fits(&what, json)?;
    let mut value: Value =
        serde_json::from_slice(json).map_err(|e| ApiError::BadRequest(format!("{what} is not JSON: {e}")))?;
    AnyObject::convert(&mut value);
    Ok(value)
}
