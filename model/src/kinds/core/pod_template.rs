//! PodTemplate: a stored template that no controller acts on.

use jiff::Timestamp;
use k8s_openapi::api::core::v1::PodTemplate;

use crate::defaults;
use crate::field::{FieldError, Path};
use crate::resource::{Column, ResourceInfo, Scope, Strategy};
use crate::{table, validate};

const COLUMNS: &[Column] =
    &[Column::new("NAME"), Column::new("CONTAINERS"), Column::new("IMAGES"), Column::new("POD LABELS")];

impl Strategy for PodTemplate {
    const INFO: ResourceInfo = ResourceInfo {
        has_generation: true,
        pod_spec_path: &["template", "spec"],
        ..ResourceInfo::new(Scope::Namespaced, 2, COLUMNS)
    };

    fn set_defaults(&mut self) {
        defaults::pod::template(self.template.get_or_insert_default());
    }

    fn spec_changed(&self, old: &Self) -> bool {
        self.template != old.template
    }

    fn validate(&self, out: &mut Vec<FieldError>) {
        if let Some(template) = &self.template {
            validate::pod::template(template, &Path::new("template"), out);
        }
    }

    fn row(&self, _: Timestamp) -> Vec<String> {
        let [containers, images] = table::containers(self.template.as_ref());
        let labels = self.template.as_ref().and_then(|template| template.metadata.as_ref()?.labels.as_ref());
        vec![table::name(&self.metadata), containers, images, table::labels(labels)]
    }
}
