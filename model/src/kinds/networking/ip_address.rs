//! IPAddress.

use jiff::Timestamp;
use k8s_openapi::api::networking::v1::IPAddress;

use crate::field::{FieldError, Path};
use crate::resource::{Column, NameRule, ResourceInfo, Scope, Strategy};
use crate::validate::common::{immutable, name_or_empty, required_name, valid_name};
use crate::{names, table};

const COLUMNS: &[Column] = &[Column::new("NAME"), Column::new("PARENTREF")];

impl Strategy for IPAddress {
    const INFO: ResourceInfo = ResourceInfo {
        short_names: &["ip"],
        name_rule: NameRule::IpAddress,
        ..ResourceInfo::new(Scope::Cluster, 3, COLUMNS)
    };

    fn validate(&self, out: &mut Vec<FieldError>) {
        let path = Path::new("spec.parentRef");
        let parent = &self.spec.parent_ref;
        name_or_empty(out, &path.child("group"), parent.group.as_deref(), names::check_dns1123_subdomain);
        required_name(out, &path.child("resource"), &parent.resource, names::check_path_segment);
        required_name(out, &path.child("name"), &parent.name, names::check_path_segment);
        valid_name(out, &path.child("namespace"), parent.namespace.as_deref(), names::check_path_segment);
    }

    fn validate_update(&self, old: &Self, out: &mut Vec<FieldError>) {
        immutable(out, &Path::new("spec.parentRef"), &self.spec.parent_ref, &old.spec.parent_ref);
    }

    fn row(&self, _: Timestamp) -> Vec<String> {
        let parent = &self.spec.parent_ref;
        let resource = format!("{}.{}", parent.resource, table::text(&parent.group)).to_ascii_lowercase();
        let namespace = table::text(&parent.namespace);
        let mut parts = vec![resource.trim_end_matches('.'), &namespace, &parent.name];
        parts.retain(|part| !part.is_empty());
        vec![table::name(&self.metadata), table::or_none(parts.join("/"))]
    }
}
