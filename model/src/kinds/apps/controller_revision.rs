//! ControllerRevision: an immutable snapshot of a StatefulSet's or DaemonSet's Pod template.

use jiff::Timestamp;
use k8s_openapi::api::apps::v1::ControllerRevision;
use serde_json::Value;

use crate::field::{FieldError, Path};
use crate::resource::{Column, ResourceInfo, Scope, Strategy};
use crate::table;
use crate::validate::{IMMUTABLE, not_negative, shown};

const COLUMNS: &[Column] =
    &[Column::new("NAME"), Column::new("CONTROLLER"), Column::new("REVISION"), Column::new("AGE")];

impl Strategy for ControllerRevision {
    const INFO: ResourceInfo = ResourceInfo::new(Scope::Namespaced, 2, COLUMNS);

    fn set_defaults(&mut self) {
        self.revision.get_or_insert(0);
    }

    fn validate(&self, out: &mut Vec<FieldError>) {
        not_negative(out, &Path::new("revision"), self.revision);
        match &self.data.0 {
            Value::Null => out.push(FieldError::required(&Path::new("data"), "data is mandatory")),
            Value::Object(_) => {}
            other => out.push(FieldError::invalid(&Path::new("data"), other.clone(), "must be a JSON object")),
        }
    }

    fn validate_update(&self, old: &Self, out: &mut Vec<FieldError>) {
        if self.data != old.data {
            out.push(FieldError::invalid(&Path::new("data"), shown(&self.data), IMMUTABLE));
        }
    }

    fn row(&self, now: Timestamp) -> Vec<String> {
        let owner = self.metadata.owner_references.iter().flatten().find(|o| o.controller == Some(true));
        let controller = owner.map(|owner| match owner.api_version.split_once('/') {
            Some((group, _)) => format!("{}.{group}/{}", owner.kind.to_lowercase(), owner.name),
            None => format!("{}/{}", owner.kind.to_lowercase(), owner.name),
        });
        vec![
            table::name(&self.metadata),
            table::or_none(controller.unwrap_or_default()),
            self.revision.unwrap_or(0).to_string(),
            table::age_of(&self.metadata, now),
        ]
    }
}
