//! Finding the kinds that are served, and presenting custom resources in the version of a request.

use std::sync::Arc;

use base64::Engine as _;
use bytes::Bytes;
use sha2::{Digest as _, Sha256};
use trellis_model::resource::is_custom_group;
use trellis_model::{AnyObject, Resource};
use trellis_store::Versioned;

use super::{Answer, ApiError, Effect, Ops, Sealer};
use crate::admission::stored_api_version;

impl Ops {
    /// The served kinds: the built-in ones, then each version of each custom kind, its preferred version first.
    pub fn served(&self) -> Vec<Resource> {
        let level = self.store().feature_level().max(1);
        let built_in = Resource::ALL.into_iter().filter(|kind| kind.info().feature_level <= level);
        let definitions = self.admission().catalog().all(self.store());
        built_in.chain(definitions.iter().flat_map(|definition| definition.resources())).collect()
    }

    /// The value by which discovery tells migration tools that a kind's storage version has changed.
    pub fn storage_version_hash(&self, kind: Resource) -> Option<String> {
        let version = if kind.is_custom() {
            self.admission().catalog().get(self.store(), &kind.qualified_plural())?.storage_version.clone()?
        } else {
            kind.version().to_owned()
        };
        let digest = Sha256::digest(format!("{}/{version}/{}", kind.group(), kind.name()));
        Some(base64::engine::general_purpose::STANDARD.encode(&digest[..8]))
    }

    /// The built-in or custom kind with this plural name.
    ///
    /// # Errors
    /// [`ApiError::Unavailable`] if this member has no such kind and cannot confirm that it is up to date.
    pub async fn resolve(&self, group: &str, version: &str, plural: &str) -> Result<Option<Resource>, ApiError> {
        let named = |kind: &Resource| kind.plural() == plural && kind.group() == group && kind.version() == version;
        match Resource::ALL.into_iter().find(named) {
            None if is_custom_group(group) && !plural.contains('.') && !version.is_empty() => {
                self.context().custom(version, |catalog| catalog.get(self.store(), &format!("{plural}.{group}"))).await
            }
            built_in => Ok(built_in),
        }
    }

    /// The kind of a gRPC key, whose group may be `GROUP/VERSION` for a custom kind.
    ///
    /// # Errors
    /// [`ApiError::BadRequest`] if it is not served, and those of [`Ops::resolve`].
    pub async fn resolve_kind(&self, group: &str, kind: &str) -> Result<Resource, ApiError> {
        self.context().resolve_kind(group, kind).await
    }

    /// The answer to a write that shows a stored object, in the version of `kind`.
    pub(super) async fn answer_in(
        &self,
        kind: Resource,
        object: Arc<Versioned>,
        effect: Effect,
    ) -> Result<Answer, ApiError> {
        let object = self.context().convert_one(kind, object).await?;
        answer_as(kind, self.answer(&object, effect)?)
    }

    /// Whether a custom kind's definition was deleted or changed its names, versions or columns since it was resolved.
    pub(super) fn is_withdrawn(&self, kind: Resource) -> bool {
        kind.is_custom() && {
            // Brings the schema up to date.
            drop(self.admission().catalog().get(self.store(), &kind.qualified_plural()));
            kind.custom_schema().is_none()
        }
    }
}

/// A stored object at `revision`. A custom resource is converted to the version of `kind`, pruned and defaulted.
pub(super) fn json_as(kind: Resource, sealer: &Sealer, object: &Versioned, revision: u64) -> Result<Bytes, ApiError> {
    let json = sealer.json_at(object, revision)?;
    if !kind.is_custom() {
        return Ok(json);
    }
    let admitted_by_current_schema = stored_api_version(&json) == Some(kind.api_version().as_bytes())
        && kind.custom_schema().is_some_and(|schema| schema.revision() < object.create_revision);
    if admitted_by_current_schema { Ok(json) } else { converted(kind, &json) }
}

/// The answer to a write, with a custom resource converted like [`json_as`].
pub(super) fn answer_as(kind: Resource, mut answer: Answer) -> Result<Answer, ApiError> {
    if kind.is_custom() {
        answer.json = converted(kind, &answer.json)?;
    }
    Ok(answer)
}

fn converted(kind: Resource, json: &[u8]) -> Result<Bytes, ApiError> {
    let object =
        AnyObject::decode(kind, json).map_err(|e| ApiError::Internal(format!("cannot decode a {kind}: {e}")))?;
    Ok(object.encode().into())
}
