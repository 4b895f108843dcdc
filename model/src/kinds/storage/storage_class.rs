//! StorageClass.

use jiff::Timestamp;
use k8s_openapi::api::storage::v1::StorageClass;
use serde_json::Value;

use crate::field::{FieldError, Path};
use crate::resource::{Column, ResourceInfo, Scope, Strategy};
use crate::storage::node_path;
use crate::validate::common::required_name;
use crate::validate::one_of;
use crate::warnings::unsupported;
use crate::{names, storage, table};

const COLUMNS: &[Column] = &[
    Column::new("NAME"),
    Column::new("PROVISIONER"),
    Column::new("RECLAIMPOLICY"),
    Column::new("VOLUMEBINDINGMODE"),
    Column::new("ALLOWVOLUMEEXPANSION"),
    Column::new("AGE"),
];

impl Strategy for StorageClass {
    const INFO: ResourceInfo = ResourceInfo { short_names: &["sc"], ..ResourceInfo::new(Scope::Cluster, 2, COLUMNS) };

    fn set_defaults(&mut self) {
        crate::defaults::text(&mut self.reclaim_policy, "Delete");
        self.volume_binding_mode.get_or_insert_with(|| "Immediate".to_owned());
    }

    fn validate(&self, out: &mut Vec<FieldError>) {
        let check_provisioner = |name: &str| names::check_qualified_name(&name.to_ascii_lowercase());
        required_name(out, &Path::new("provisioner"), &self.provisioner, check_provisioner);
        one_of(out, &Path::new("reclaimPolicy"), self.reclaim_policy.as_deref(), &["Delete", "Retain"]);
        let modes = ["Immediate", "WaitForFirstConsumer"];
        one_of(out, &Path::new("volumeBindingMode"), self.volume_binding_mode.as_deref(), &modes);
        if storage::is_local_provisioner(&self.provisioner) {
            let name = storage::ENFORCE_SIZE_PARAMETER;
            let value = self.parameters.as_ref().and_then(|all| all.get(name)).map(String::as_str);
            one_of(out, &Path::new("parameters").child(name), value, &["false", "true"]);
        }
        if let Some(text) = node_path::requested_by(self)
            && let Err(why) = node_path::parse(text)
        {
            out.push(FieldError::invalid(&Path::new("parameters").child(node_path::PARAMETER), text, &why.to_string()));
        }
    }

    fn validate_update(&self, old: &Self, out: &mut Vec<FieldError>) {
        let changed = [
            ("parameters", self.parameters != old.parameters),
            ("provisioner", self.provisioner != old.provisioner),
            ("reclaimPolicy", self.reclaim_policy != old.reclaim_policy),
            ("volumeBindingMode", self.volume_binding_mode != old.volume_binding_mode),
        ];
        for (field, _) in changed.into_iter().filter(|(_, changed)| *changed) {
            out.push(FieldError::forbidden(&Path::new(field), &format!("updates to {field} are forbidden.")));
        }
    }

    fn warnings(manifest: &Value, out: &mut Vec<String>) {
        match manifest["provisioner"].as_str() {
            None | Some("kubernetes.io/no-provisioner") => {}
            Some(name) if storage::is_local_provisioner(name) => {
                if !manifest["mountOptions"].is_null() {
                    out.push(unsupported("mountOptions"));
                }
                let parameters = manifest["parameters"].as_object().into_iter().flatten();
                let known = [storage::ENFORCE_SIZE_PARAMETER, node_path::PARAMETER];
                let ignored = parameters.filter(|(name, _)| !known.contains(&name.as_str()));
                out.extend(ignored.map(|(name, _)| unsupported(&format!("parameters.{name}"))));
                if manifest["volumeBindingMode"] != "WaitForFirstConsumer" {
                    out.push("volumeBindingMode: a local volume is provisioned only when a Pod uses it".to_owned());
                }
            }
            Some(name) if storage::csi::is_external_provisioner(name) => {}
            Some(name) => out.push(format!(
                "provisioner: {name:?} is not available, so claims of this class bind only to existing volumes; the \
                 built-in provisioner is {}",
                storage::LOCAL_PROVISIONER
            )),
        }
    }

    fn row(&self, now: Timestamp) -> Vec<String> {
        let marked = self.metadata.annotations.as_ref().and_then(|all| all.get(storage::IS_DEFAULT_CLASS));
        vec![
            table::name(&self.metadata) + if marked.is_some_and(|value| value == "true") { " (default)" } else { "" },
            self.provisioner.clone(),
            table::text(&self.reclaim_policy),
            table::text(&self.volume_binding_mode),
            self.allow_volume_expansion.unwrap_or(false).to_string(),
            table::age_of(&self.metadata, now),
        ]
    }
}
