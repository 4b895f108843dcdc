//! Creates custom resources only while their definition is not deleted.

use trellis_model::resource::is_custom_group;
use trellis_store::{Op, Store, When};

use super::{Admission, Plugin};
use crate::error::ApiError;

pub(super) struct CustomResources;

impl Plugin for CustomResources {
    fn extend(&self, admission: &Admission, store: &Store, ops: &mut Vec<Op>) -> Result<(), ApiError> {
        let mut checks = Vec::new();
        for op in ops.iter() {
            let Op::Put { key, when: When::Absent, .. } = op else { continue };
            if !is_custom_group(&key.group) {
                continue;
            }
            let Some(definition) = admission.catalog().of_kind(store, &key.group, &key.kind).filter(|d| !d.terminating)
            else {
                let why = "create not allowed while custom resource definition is terminating".to_owned();
                return Err(ApiError::Forbidden { what: format!("{} {:?}", key.kind, key.name), why });
            };
            // Once the definition terminates its revision has changed, so its controller sees every resource.
            checks.push(Op::Check { key: definition.key.clone(), when: When::Revision(definition.revision) });
        }
        ops.append(&mut checks);
        Ok(())
    }
}
