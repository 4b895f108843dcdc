//! ServiceCIDR.

use ipnetwork::IpNetwork;
use jiff::Timestamp;
use k8s_openapi::api::networking::v1::ServiceCIDR;

use crate::field::{FieldError, Path};
use crate::resource::{Column, ResourceInfo, Scope, Strategy, Subresource};
use crate::table;
use crate::validate::IMMUTABLE;

const COLUMNS: &[Column] = &[Column::new("NAME"), Column::new("CIDRS"), Column::new("AGE")];

impl Strategy for ServiceCIDR {
    const INFO: ResourceInfo =
        ResourceInfo { subresources: &[Subresource::Status], ..ResourceInfo::new(Scope::Cluster, 3, COLUMNS) };

    standard_methods!(prepare_create, copy_status);

    fn validate(&self, out: &mut Vec<FieldError>) {
        let (path, cidrs) = (Path::new("spec.cidrs"), cidrs(self));
        match cidrs.len() {
            0 => return out.push(FieldError::required(&path, "at least one CIDR required")),
            1 | 2 => {}
            _ => return out.push(FieldError::invalid(&path, cidrs, "may only hold up to 2 values")),
        }
        let mut families = Vec::new();
        for (i, text) in cidrs.iter().enumerate() {
            match text.parse::<IpNetwork>() {
                Ok(network) if format!("{}/{}", network.network(), network.prefix()) == *text => {
                    families.push(network.is_ipv4());
                }
                _ => {
                    let why = "must be a CIDR in canonical form and without host bits, such as 10.9.8.0/24";
                    out.push(FieldError::invalid(&path.index(i), text.as_str(), why));
                }
            }
        }
        if matches!(families[..], [first, second] if first == second) {
            out.push(FieldError::invalid(&path, cidrs, "may specify no more than one CIDR for each IP family"));
        }
    }

    /// A range of the other IP family may be added.
    fn validate_update(&self, old: &Self, out: &mut Vec<FieldError>) {
        if !cidrs(self).starts_with(cidrs(old)) {
            out.push(FieldError::invalid(&Path::new("spec.cidrs"), cidrs(self), IMMUTABLE));
        }
    }

    fn row(&self, now: Timestamp) -> Vec<String> {
        vec![table::name(&self.metadata), cidrs(self).join(","), table::age_of(&self.metadata, now)]
    }
}

fn cidrs(object: &ServiceCIDR) -> &[String] {
    object.spec.as_ref().and_then(|spec| spec.cidrs.as_deref()).unwrap_or_default()
}
