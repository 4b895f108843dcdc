//! Namespace.

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Namespace, NamespaceStatus};

use crate::defaults::NAMESPACE_NAME_LABEL;
use crate::field::{FieldError, Path};
use crate::resource::{Column, NameRule, ResourceInfo, Scope, Strategy, Subresource};
use crate::table;

const COLUMNS: &[Column] = &[Column::new("NAME"), Column::new("STATUS"), Column::new("AGE")];

impl Strategy for Namespace {
    const INFO: ResourceInfo = ResourceInfo {
        short_names: &["ns"],
        name_rule: NameRule::Label,
        subresources: &[Subresource::Status],
        selectable_fields: &["status.phase"],
        indexed_fields: &["status.phase"],
        ..ResourceInfo::new(Scope::Cluster, 1, COLUMNS)
    };

    fn set_defaults(&mut self) {
        if let Some(name) = self.metadata.name.clone() {
            self.metadata.labels.get_or_insert_default().insert(NAMESPACE_NAME_LABEL.to_owned(), name);
        }
        self.spec.get_or_insert_default();
    }

    fn prepare_create(&mut self) {
        self.spec.get_or_insert_default().finalizers = Some(vec!["kubernetes".to_owned()]);
        self.status = Some(NamespaceStatus { phase: Some("Active".to_owned()), ..Default::default() });
    }

    /// Only the namespace controller removes the finalizer in the spec.
    fn prepare_update(&mut self, old: &Self) {
        self.spec.clone_from(&old.spec);
    }

    standard_methods!(copy_status);

    fn validate(&self, _: &mut Vec<FieldError>) {}

    /// The phase decides whether objects can be created in the Namespace, so it must follow `deletionTimestamp`.
    fn validate_update(&self, old: &Self, out: &mut Vec<FieldError>) {
        let (wanted, when) = match self.metadata.deletion_timestamp {
            None => ("Active", "empty"),
            Some(_) => ("Terminating", "not empty"),
        };
        if phase(self) != phase(old) && phase(self) != wanted {
            let why = format!("may only be '{wanted}' if `deletionTimestamp` is {when}");
            out.push(FieldError::invalid(&Path::new("status").child("phase"), phase(self), &why));
        }
    }

    fn fields(&self) -> Vec<(&'static str, String)> {
        vec![("status.phase", phase(self).to_owned())]
    }

    fn row(&self, now: Timestamp) -> Vec<String> {
        vec![table::name(&self.metadata), phase(self).to_owned(), table::age_of(&self.metadata, now)]
    }
}

fn phase(namespace: &Namespace) -> &str {
    namespace.status.as_ref().and_then(|s| s.phase.as_deref()).unwrap_or_default()
}
