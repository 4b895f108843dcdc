//! Where a claim's first contents come from: `dataSource`, and its successor `dataSourceRef`.
//!
//! Kubernetes drops a source that it does not support, and the claim gets an empty volume. Trellis keeps it, so that
//! the claim stays `Pending`.

use k8s_openapi::api::core::v1::{
    PersistentVolume, PersistentVolumeClaim, PersistentVolumeClaimSpec, TypedLocalObjectReference, TypedObjectReference,
};

/// The annotation of a volume that waits for a copy of the claim with this name. It cannot be bound meanwhile.
pub const CLONING_FROM: &str = "trellis.dev/cloning-from";

pub(crate) const CLAIM_KIND: &str = "PersistentVolumeClaim";

/// Why the built-in provisioner cannot fill a volume from a source.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum UnsupportedSource {
    /// A snapshot, or the object of a volume populator.
    #[error("the built-in provisioner can only clone claims, and the dataSource is of kind {0:?}")]
    Kind(String),
    /// A claim in another Namespace.
    #[error("the built-in provisioner cannot clone a claim from another Namespace ({0:?})")]
    Namespace(String),
    /// Only in claims that were stored before the fields were validated.
    #[error("dataSource and dataSourceRef name different objects")]
    Ambiguous,
}

/// The name of the claim that this one is a clone of, or `None` if it has no source.
///
/// # Errors
/// If the source is anything but a claim in the same Namespace.
pub fn source_claim(claim: &PersistentVolumeClaim) -> Result<Option<String>, UnsupportedSource> {
    let Some(spec) = &claim.spec else { return Ok(None) };
    let source = match (spec.data_source.as_ref().map(widen), spec.data_source_ref.clone()) {
        (None, None) => return Ok(None),
        _ if differ(spec) => return Err(UnsupportedSource::Ambiguous),
        (_, Some(source)) | (Some(source), None) => source,
    };
    match source.api_group.as_deref().unwrap_or_default() {
        "" if source.kind == CLAIM_KIND => {}
        "" => return Err(UnsupportedSource::Kind(source.kind)),
        group => return Err(UnsupportedSource::Kind(format!("{}.{group}", source.kind))),
    }
    if let Some(other) = namespace(&source).filter(|name| Some(*name) != claim.metadata.namespace.as_deref()) {
        return Err(UnsupportedSource::Namespace(other.to_owned()));
    }
    Ok(Some(source.name))
}

/// The value of [`CLONING_FROM`].
pub fn cloning_from(volume: &PersistentVolume) -> Option<&str> {
    volume.metadata.annotations.as_ref()?.get(CLONING_FROM).map(String::as_str)
}

/// The spec with each of the two fields filled in from the other.
pub(crate) fn mirrored(mut spec: PersistentVolumeClaimSpec) -> PersistentVolumeClaimSpec {
    if spec.data_source_ref.is_none() {
        spec.data_source_ref = spec.data_source.as_ref().filter(|source| is_claim_or_snapshot(source)).map(widen);
    } else if spec.data_source.is_none() {
        spec.data_source = spec.data_source_ref.as_ref().filter(|source| namespace(source).is_none()).map(narrow);
    }
    spec
}

/// Other kinds belong in `dataSourceRef`.
pub(crate) fn is_claim_or_snapshot(source: &TypedLocalObjectReference) -> bool {
    let kind = (source.api_group.as_deref().unwrap_or_default(), source.kind.as_str());
    matches!(kind, ("", CLAIM_KIND) | ("snapshot.storage.k8s.io", "VolumeSnapshot"))
}

pub(crate) fn differ(spec: &PersistentVolumeClaimSpec) -> bool {
    let both = spec.data_source.as_ref().zip(spec.data_source_ref.as_ref());
    both.is_some_and(|(source, reference)| *source != narrow(reference))
}

pub(crate) fn namespace(source: &TypedObjectReference) -> Option<&str> {
    source.namespace.as_deref().filter(|name| !name.is_empty())
}

pub(crate) fn narrow(source: &TypedObjectReference) -> TypedLocalObjectReference {
    let TypedObjectReference { api_group, kind, name, .. } = source.clone();
    TypedLocalObjectReference { api_group, kind, name }
}

fn widen(source: &TypedLocalObjectReference) -> TypedObjectReference {
    let TypedLocalObjectReference { api_group, kind, name } = source.clone();
    TypedObjectReference { api_group, kind, name, namespace: None }
}

#[cfg(test)]
mod tests;
