//! ServiceAccount.

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{ObjectReference, ServiceAccount};

use crate::field::FieldError;
use crate::resource::{Column, ResourceInfo, Scope, Strategy};
use crate::table;

const COLUMNS: &[Column] = &[Column::new("NAME"), Column::new("AGE")];

impl Strategy for ServiceAccount {
    const INFO: ResourceInfo =
        ResourceInfo { short_names: &["sa"], ..ResourceInfo::new(Scope::Namespaced, 2, COLUMNS) };

    /// Only the name of a listed Secret counts.
    fn set_defaults(&mut self) {
        for secret in self.secrets.iter_mut().flatten() {
            *secret = ObjectReference { name: secret.name.take(), ..ObjectReference::default() };
        }
    }

    fn validate(&self, _: &mut Vec<FieldError>) {}

    fn row(&self, now: Timestamp) -> Vec<String> {
        vec![table::name(&self.metadata), table::age_of(&self.metadata, now)]
    }
}
