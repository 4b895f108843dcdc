//! VolumeAttachment.

use jiff::Timestamp;
use k8s_openapi::api::storage::v1::{VolumeAttachment, VolumeAttachmentStatus};

use crate::field::{FieldError, Path};
use crate::resource::{Column, ResourceInfo, Scope, Strategy, Subresource};
use crate::validate::common::{at_most_bytes, check_driver_name, immutable, required_name};
use crate::validate::not_negative;
use crate::{names, table};

const COLUMNS: &[Column] = &[
    Column::new("NAME"),
    Column::new("ATTACHER"),
    Column::new("PV"),
    Column::new("NODE"),
    Column::new("ATTACHED"),
    Column::new("AGE"),
];
const MAX_METADATA_BYTES: usize = 256 * 1024;
const MAX_MESSAGE_BYTES: usize = 1024;

impl Strategy for VolumeAttachment {
    const INFO: ResourceInfo = ResourceInfo {
        subresources: &[Subresource::Status],
        selectable_fields: &["spec.nodeName"],
        indexed_fields: &["spec.nodeName"],
        ..ResourceInfo::new(Scope::Cluster, 3, COLUMNS)
    };

    standard_methods!(prepare_create, copy_status);

    fn validate(&self, out: &mut Vec<FieldError>) {
        const ONE_SOURCE: &str = "must specify exactly one of inlineVolumeSpec and persistentVolumeName";
        let spec = &self.spec;
        required_name(out, &Path::new("spec.attacher"), &spec.attacher, check_driver_name);
        let source = Path::new("spec.source");
        match (&spec.source.persistent_volume_name, &spec.source.inline_volume_spec) {
            (Some(name), None) => {
                required_name(out, &source.child("persistentVolumeName"), name, names::check_dns1123_subdomain);
            }
            (None, Some(inline)) if inline.csi.is_some() => {}
            (None, Some(_)) => out.push(FieldError::required(&source.child("inlineVolumeSpec.csi"), "")),
            (None, None) => out.push(FieldError::required(&source, ONE_SOURCE)),
            (Some(_), Some(_)) => out.push(FieldError::forbidden(&source, ONE_SOURCE)),
        }
        required_name(out, &Path::new("spec.nodeName"), &spec.node_name, names::check_dns1123_subdomain);
        if let Some(status) = &self.status {
            validate_status(status, &Path::new("status"), out);
        }
    }

    fn validate_update(&self, old: &Self, out: &mut Vec<FieldError>) {
        immutable(out, &Path::new("spec"), &self.spec, &old.spec);
    }

    fn fields(&self) -> Vec<(&'static str, String)> {
        vec![("spec.nodeName", self.spec.node_name.clone())]
    }

    fn row(&self, now: Timestamp) -> Vec<String> {
        vec![
            table::name(&self.metadata),
            self.spec.attacher.clone(),
            table::text(&self.spec.source.persistent_volume_name),
            self.spec.node_name.clone(),
            self.status.as_ref().is_some_and(|status| status.attached).to_string(),
            table::age_of(&self.metadata, now),
        ]
    }
}

fn validate_status(status: &VolumeAttachmentStatus, path: &Path, out: &mut Vec<FieldError>) {
    let bytes: usize = status.attachment_metadata.iter().flatten().map(|(key, value)| key.len() + value.len()).sum();
    at_most_bytes(out, &path.child("attachmentMetadata"), bytes, MAX_METADATA_BYTES);
    for (field, error) in [("attachError", &status.attach_error), ("detachError", &status.detach_error)] {
        let Some(error) = error else { continue };
        if error.message.as_ref().is_some_and(|message| message.len() > MAX_MESSAGE_BYTES) {
            out.push(FieldError::too_long(&path.child(field).child("message"), MAX_MESSAGE_BYTES));
        }
        not_negative(out, &path.child(field).child("errorCode"), error.error_code.map(i64::from));
    }
}
