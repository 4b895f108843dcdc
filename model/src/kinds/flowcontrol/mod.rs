//! The `flowcontrol.apiserver.k8s.io` API group. Its objects are stored but have no effect.

mod flow_schema;
mod priority_level_configuration;

use crate::field::{FieldError, Path};
use crate::resource::{Column, ResourceInfo, Scope, Subresource};
use crate::validate::common::{required, unique};

const NO_EFFECT: &str = "this object is stored but has no effect: Trellis limits API load by fixed request classes";

const fn info(columns: &'static [Column]) -> ResourceInfo {
    ResourceInfo {
        subresources: &[Subresource::Status],
        has_generation: true,
        ..ResourceInfo::new(Scope::Cluster, 3, columns)
    }
}

fn condition_types<'a>(types: impl Iterator<Item = &'a String>, out: &mut Vec<FieldError>) {
    let types: Vec<String> = types.cloned().collect();
    let list = Path::new("status.conditions");
    for (i, type_) in types.iter().enumerate() {
        required(out, &list.index(i).child("type"), type_);
    }
    unique(out, &list, "type", &types);
}
