//! Rules for ephemeral containers.

use k8s_openapi::api::core::v1::Pod;

use crate::field::{FieldError, Path};

/// Containers can only be appended.
pub(crate) fn update(old: &Pod, new: &Pod, out: &mut Vec<FieldError>) {
    let [old, new] = [old, new].map(|pod| pod.spec.as_ref().and_then(|s| s.ephemeral_containers.as_deref()));
    if !new.unwrap_or_default().starts_with(old.unwrap_or_default()) {
        let why = "existing ephemeral containers may not be changed or removed";
        out.push(FieldError::forbidden(&Path::new("spec.ephemeralContainers"), why));
    }
}
