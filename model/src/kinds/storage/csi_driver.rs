//! CSIDriver.

use jiff::Timestamp;
use k8s_openapi::api::storage::v1::CSIDriver;
use serde_json::Value;

use crate::field::{FieldError, Path};
use crate::resource::{Column, ResourceInfo, Scope, Strategy};
use crate::storage::detach::DETACH_FENCES;
use crate::table;
use crate::validate::common::{each, immutable, unique, within};
use crate::validate::one_of;

const COLUMNS: &[Column] = &[
    Column::new("NAME"),
    Column::new("ATTACHREQUIRED"),
    Column::new("PODINFOONMOUNT"),
    Column::new("STORAGECAPACITY"),
    Column::new("TOKENREQUESTS"),
    Column::new("REQUIRESREPUBLISH"),
    Column::new("MODES"),
    Column::new("AGE"),
];

impl Strategy for CSIDriver {
    const INFO: ResourceInfo = ResourceInfo { has_generation: true, ..ResourceInfo::new(Scope::Cluster, 3, COLUMNS) };

    fn set_defaults(&mut self) {
        let spec = &mut self.spec;
        spec.attach_required.get_or_insert(true);
        spec.pod_info_on_mount.get_or_insert(false);
        spec.storage_capacity.get_or_insert(false);
        spec.requires_republish.get_or_insert(false);
        spec.se_linux_mount.get_or_insert(false);
        spec.fs_group_policy.get_or_insert_with(|| "ReadWriteOnceWithFSType".to_owned());
        if spec.volume_lifecycle_modes.as_ref().is_none_or(Vec::is_empty) {
            spec.volume_lifecycle_modes = Some(vec!["Persistent".to_owned()]);
        }
    }

    standard_methods!(spec_changed);

    fn validate(&self, out: &mut Vec<FieldError>) {
        let (spec, path) = (&self.spec, Path::new("spec"));
        let policies = ["File", "None", "ReadWriteOnceWithFSType"];
        one_of(out, &path.child("fsGroupPolicy"), spec.fs_group_policy.as_deref(), &policies);
        let tokens = path.child("tokenRequests");
        unique(out, &tokens, "audience", spec.token_requests.iter().flatten().map(|request| &request.audience));
        for (request, path) in each(&spec.token_requests, &tokens) {
            let why = "must be between 10 minutes and 2^32 seconds";
            within(out, &path.child("expirationSeconds"), request.expiration_seconds, 600..=1 << 32, why);
        }
        for mode in spec.volume_lifecycle_modes.iter().flatten() {
            one_of(out, &path.child("volumeLifecycleModes"), Some(mode), &["Persistent", "Ephemeral"]);
        }
        let (period, why) =
            (spec.node_allocatable_update_period_seconds, "must be greater than or equal to 10 seconds");
        within(out, &path.child("nodeAllocatableUpdatePeriodSeconds"), period, 10.., why);
        if let Some(value) = spec.service_account_token_in_secrets
            && spec.token_requests.as_ref().is_none_or(Vec::is_empty)
        {
            out.push(FieldError::invalid(&path.child("serviceAccountTokenInSecrets"), value, "requires tokenRequests"));
        }
    }

    fn validate_update(&self, old: &Self, out: &mut Vec<FieldError>) {
        let (new, old) = (&self.spec, &old.spec);
        immutable(out, &Path::new("spec.attachRequired"), &new.attach_required, &old.attach_required);
        let modes = Path::new("spec.volumeLifecycleModes");
        immutable(out, &modes, &new.volume_lifecycle_modes, &old.volume_lifecycle_modes);
    }

    fn warnings(manifest: &Value, out: &mut Vec<String>) {
        let declared = manifest["metadata"]["annotations"][DETACH_FENCES].as_str();
        if declared.is_some_and(|value| value != "true" && value != "false") {
            out.push(format!("metadata.annotations[{DETACH_FENCES}]: has an effect only with the value \"true\""));
        }
    }

    fn row(&self, now: Timestamp) -> Vec<String> {
        let spec = &self.spec;
        let flag = |value: Option<bool>| value.unwrap_or(false).to_string();
        let audiences: Vec<&str> = spec.token_requests.iter().flatten().map(|token| token.audience.as_str()).collect();
        vec![
            table::name(&self.metadata),
            flag(spec.attach_required),
            flag(spec.pod_info_on_mount),
            flag(spec.storage_capacity),
            if audiences.is_empty() { table::UNSET.to_owned() } else { audiences.join(",") },
            flag(spec.requires_republish),
            table::or_none(spec.volume_lifecycle_modes.as_deref().unwrap_or_default().join(",")),
            table::age_of(&self.metadata, now),
        ]
    }
}
