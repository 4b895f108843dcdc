//! What a write to a subresource changes.

use trellis_model::storage::csi;
use trellis_model::{AnyObject, Resource, Subresource};

use crate::auth::Caller;

/// Whether a node writes a status. That is stored as sent: an agent writes again while the stored one differs from its own.
pub(crate) fn is_status_report(caller: &Caller, part: Subresource) -> bool {
    part == Subresource::Status && matches!(caller, Caller::Peer(_)) && !caller.is_trusted()
}

/// The fields of `metadata` that a write to the status of this kind stores. Kubernetes decides this kind by kind.
pub(crate) fn status_metadata(kind: Resource) -> &'static [&'static str] {
    let keeps_metadata = matches!(
        kind.group(),
        "admissionregistration.k8s.io" | "apiregistration.k8s.io" | "flowcontrol.apiserver.k8s.io" | "resource.k8s.io"
    );
    match kind {
        _ if keeps_metadata || kind.is_custom() => &[],
        Resource::ServiceCIDR | Resource::VolumeAttachment => &[],
        Resource::Deployment => &["annotations"],
        _ => &["labels", "annotations"],
    }
}

/// `old` with the fields of `new` that a write to the subresource `part` stores.
pub(crate) fn written_part(old: &AnyObject, new: &AnyObject, part: Subresource) -> AnyObject {
    let mut written = match part {
        Subresource::Status => old.clone().with_status_of(new),
        Subresource::Approval => old.clone().with_subresource_of(new, part),
        _ => return old.clone().with_subresource_of(new, part),
    };
    let (fields, from, to) = (status_metadata(old.kind()), new.meta(), written.meta_mut());
    if fields.contains(&"labels") && to.labels != from.labels {
        to.labels.clone_from(&from.labels);
    }
    if fields.contains(&"annotations") && to.annotations != from.annotations {
        to.annotations.clone_from(&from.annotations);
    }
    // Only the attach controller may move a volume to another node.
    if let (AnyObject::PersistentVolume(old), AnyObject::PersistentVolume(new)) = (old, &mut written) {
        csi::assign(new, csi::Assignment::of(old).as_ref());
    }
    written
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use k8s_openapi::api::core::v1::PersistentVolume;
    use serde_json::json;

    use super::*;

    #[test]
    fn a_status_write_cannot_assign_a_volume() {
        let annotations = json!({"trellis.dev/assigned-node": "b/1", "note": "kept"});
        let new: PersistentVolume = serde_json::from_value(json!({"metadata": {"annotations": annotations}})).unwrap();
        let written = written_part(&PersistentVolume::default().into(), &new.into(), Subresource::Status);
        assert_eq!(json!(written.meta().annotations), json!({"note": "kept"}));
    }
}
