//! APIService.

use jiff::Timestamp;
use k8s_openapi::kube_aggregator::pkg::apis::apiregistration::v1::{
    APIService, APIServiceCondition, APIServiceSpec, APIServiceStatus,
};

use crate::field::{FieldError, Path};
use crate::resource::{Column, NameRule, ResourceInfo, Scope, Strategy, Subresource};
use crate::validate::common::{CONDITION_STATUSES, each, required, within};
use crate::validate::{complain, one_of, port_number};
use crate::{names, table};

const COLUMNS: &[Column] = &[Column::new("NAME"), Column::new("SERVICE"), Column::new("AVAILABLE"), Column::new("AGE")];

impl Strategy for APIService {
    const INFO: ResourceInfo = ResourceInfo {
        categories: &["api-extensions"],
        name_rule: NameRule::PathSegment,
        subresources: &[Subresource::Status],
        ..ResourceInfo::new(Scope::Cluster, 3, COLUMNS)
    };

    fn set_defaults(&mut self) {
        if let Some(service) = &mut self.spec.get_or_insert_default().service {
            service.port.get_or_insert(443);
        }
    }

    fn prepare_create(&mut self) {
        let is_local = self.spec.as_ref().is_none_or(|spec| spec.service.is_none());
        let available = || APIServiceCondition {
            type_: "Available".to_owned(),
            status: "True".to_owned(),
            reason: Some("Local".to_owned()),
            message: Some("Local APIServices are always available".to_owned()),
            last_transition_time: self.metadata.creation_timestamp.clone(),
        };
        self.status = Some(APIServiceStatus { conditions: is_local.then(|| vec![available()]) });
    }

    standard_methods!(copy_status);

    fn validate(&self, out: &mut Vec<FieldError>) {
        let Some(spec) = &self.spec else { return };
        let path = Path::new("spec");
        let (name, group, version) =
            (table::name(&self.metadata), table::text(&spec.group), table::text(&spec.version));
        let expected = format!("{version}.{group}");
        if name != expected {
            let why = format!("must be `spec.version+\".\"+spec.group`: {expected:?}");
            out.push(FieldError::invalid(&Path::new("metadata.name"), name, &why));
        }
        if !group.is_empty() {
            complain(out, &path.child("group"), &group, names::check_dns1123_subdomain(&group));
        } else if version != "v1" {
            out.push(FieldError::required(&path.child("group"), "only v1 may have an empty group"));
        }
        complain(out, &path.child("version"), &version, names::check_dns1035_label(&version));
        let priorities = [
            ("groupPriorityMinimum", spec.group_priority_minimum, 20_000),
            ("versionPriority", spec.version_priority, 1000),
        ];
        for (field, priority, max) in priorities {
            within(out, &path.child(field), Some(priority), 1..=max, &format!("must be between 1 and {max}"));
        }
        backend(spec, &path, out);
        if let Some(status) = &self.status {
            for (condition, path) in each(&status.conditions, &Path::new("status.conditions")) {
                one_of(out, &path.child("status"), Some(&condition.status), CONDITION_STATUSES);
            }
        }
    }

    fn row(&self, now: Timestamp) -> Vec<String> {
        let service = match self.spec.as_ref().and_then(|spec| spec.service.as_ref()) {
            Some(service) => format!("{}/{}", table::text(&service.namespace), table::text(&service.name)),
            None => "Local".to_owned(),
        };
        let mut conditions = self.status.iter().flat_map(|status| &status.conditions).flatten();
        let available = match conditions.find(|condition| condition.type_ == "Available") {
            Some(APIServiceCondition { status, reason: Some(reason), .. }) if status != "True" => {
                format!("{status} ({reason})")
            }
            Some(condition) => condition.status.clone(),
            None => "Unknown".to_owned(),
        };
        vec![table::name(&self.metadata), service, available, table::age_of(&self.metadata, now)]
    }
}

fn backend(spec: &APIServiceSpec, path: &Path, out: &mut Vec<FieldError>) {
    let bundle_bytes = spec.ca_bundle.as_ref().map_or(0, |bundle| bundle.0.len());
    let insecure = spec.insecure_skip_tls_verify == Some(true);
    let insecure_path = path.child("insecureSkipTLSVerify");
    let Some(service) = &spec.service else {
        if bundle_bytes > 0 {
            let why = "local APIServices may not have a caBundle";
            out.push(FieldError::invalid(&path.child("caBundle"), format!("{bundle_bytes} bytes"), why));
        }
        if insecure {
            out.push(FieldError::invalid(&insecure_path, true, "local APIServices may not have insecureSkipTLSVerify"));
        }
        return;
    };
    required(out, &path.child("service.namespace"), &table::text(&service.namespace));
    required(out, &path.child("service.name"), &table::text(&service.name));
    port_number(out, &path.child("service.port"), service.port.unwrap_or_default());
    if insecure && bundle_bytes > 0 {
        out.push(FieldError::invalid(&insecure_path, true, "may not be true if caBundle is present"));
    }
}
