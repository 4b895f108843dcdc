//! RuntimeClass.

use std::collections::BTreeSet;

use jiff::Timestamp;
use k8s_openapi::api::node::v1::RuntimeClass;

use crate::field::{FieldError, Path};
use crate::resource::{Column, ResourceInfo, Scope, Strategy};
use crate::validate::common::{each, immutable, required_name};
use crate::validate::{meta, pod, quantities, shown};
use crate::{names, table};

const COLUMNS: &[Column] = &[Column::new("NAME"), Column::new("HANDLER"), Column::new("AGE")];

impl Strategy for RuntimeClass {
    const INFO: ResourceInfo = ResourceInfo::new(Scope::Cluster, 3, COLUMNS);

    fn validate(&self, out: &mut Vec<FieldError>) {
        required_name(out, &Path::new("handler"), &self.handler, names::check_dns1123_label);
        if let Some(overhead) = &self.overhead {
            quantities(overhead.pod_fixed.as_ref(), &Path::new("overhead.podFixed"), out);
        }
        let Some(scheduling) = &self.scheduling else { return };
        meta::labels(scheduling.node_selector.as_ref(), &Path::new("scheduling.nodeSelector"), out);
        let mut seen = BTreeSet::new();
        for (item, path) in each(&scheduling.tolerations, &Path::new("scheduling.tolerations")) {
            pod::toleration(item, &path, out);
            if !seen.insert([&item.key, &item.operator, &item.value, &item.effect]) {
                out.push(FieldError::duplicate(&path, shown(item)));
            }
        }
    }

    fn validate_update(&self, old: &Self, out: &mut Vec<FieldError>) {
        immutable(out, &Path::new("handler"), &self.handler, &old.handler);
    }

    fn row(&self, now: Timestamp) -> Vec<String> {
        vec![table::name(&self.metadata), self.handler.clone(), table::age_of(&self.metadata, now)]
    }
}
