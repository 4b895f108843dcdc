//! Asks the shim to take `HOME` from the `/etc/passwd` that the container sees, which may be on a volume.
//!
//! The request travels as an annotation of the OCI spec. Older shims ignore it, and use the spec's own `HOME`.

use oci_spec::runtime::Spec;

const ANNOTATION: &str = "dev.trellis.default-home";

/// Records that neither the image nor the Pod sets `HOME`.
pub fn mark_default(spec: &mut Spec) {
    spec.annotations_mut().get_or_insert_default().insert(ANNOTATION.to_owned(), "true".to_owned());
}

/// Whether [`mark_default`] was called.
#[must_use]
pub fn is_default(spec: &Spec) -> bool {
    spec.annotations().as_ref().is_some_and(|all| all.contains_key(ANNOTATION))
}
