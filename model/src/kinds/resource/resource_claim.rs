//! ResourceClaim and ResourceClaimTemplate.

use jiff::Timestamp;
use k8s_openapi::api::resource::v1::{DeviceRequest, ResourceClaim, ResourceClaimSpec, ResourceClaimTemplate};
use serde_json::Value;

use super::{MAX_ITEMS, NO_EFFECT};
use crate::field::{FieldError, Path};
use crate::resource::{Column, ResourceInfo, Scope, Strategy, Subresource};
use crate::validate::common::{at_most, each, immutable, required_name, unique};
use crate::validate::{meta, one_of};
use crate::{names, table};

const CLAIM_COLUMNS: &[Column] = &[Column::new("NAME"), Column::new("STATE"), Column::new("AGE")];
const TEMPLATE_COLUMNS: &[Column] = &[Column::new("NAME"), Column::new("AGE")];
const MAX_ALTERNATIVES: usize = 8;
const MAX_CONSUMERS: usize = 256;

impl Strategy for ResourceClaim {
    const INFO: ResourceInfo =
        ResourceInfo { subresources: &[Subresource::Status], ..ResourceInfo::new(Scope::Namespaced, 3, CLAIM_COLUMNS) };

    fn set_defaults(&mut self) {
        set_defaults(self.spec.get_or_insert_default());
    }

    standard_methods!(prepare_create, copy_status);

    fn validate(&self, out: &mut Vec<FieldError>) {
        validate_spec(self.spec.as_ref(), &Path::new("spec"), out);
        let Some(status) = &self.status else { return };
        let (path, consumers) = (Path::new("status.reservedFor"), status.reserved_for.as_deref().unwrap_or_default());
        at_most(out, &path, consumers.len(), MAX_CONSUMERS);
        unique(out, &path, "uid", consumers.iter().map(|consumer| &consumer.uid));
        if !consumers.is_empty() && status.allocation.is_none() {
            out.push(FieldError::forbidden(&path, "requires an allocation"));
        }
    }

    fn validate_update(&self, old: &Self, out: &mut Vec<FieldError>) {
        immutable(out, &Path::new("spec"), &self.spec, &old.spec);
        if let [Some(new), Some(old)] = [self, old].map(|claim| claim.status.as_ref()?.allocation.as_ref()) {
            immutable(out, &Path::new("status.allocation"), new, old);
        }
    }

    fn warnings(_: &Value, out: &mut Vec<String>) {
        out.push(NO_EFFECT.to_owned());
    }

    fn row(&self, now: Timestamp) -> Vec<String> {
        let status = self.status.clone().unwrap_or_default();
        let (deleted, allocated) = (self.metadata.deletion_timestamp.is_some(), status.allocation.is_some());
        let states = [
            deleted.then_some("deleted"),
            (!deleted && !allocated).then_some("pending"),
            allocated.then_some("allocated"),
            status.reserved_for.is_some_and(|consumers| !consumers.is_empty()).then_some("reserved"),
        ];
        let states: Vec<&str> = states.into_iter().flatten().collect();
        vec![table::name(&self.metadata), states.join(","), table::age_of(&self.metadata, now)]
    }
}

impl Strategy for ResourceClaimTemplate {
    const INFO: ResourceInfo = ResourceInfo::new(Scope::Namespaced, 3, TEMPLATE_COLUMNS);

    fn set_defaults(&mut self) {
        let template = self.spec.get_or_insert_default();
        template.metadata.get_or_insert_default();
        set_defaults(template.spec.get_or_insert_default());
    }

    fn validate(&self, out: &mut Vec<FieldError>) {
        let Some(template) = &self.spec else { return };
        if let Some(metadata) = &template.metadata {
            meta::labels(metadata.labels.as_ref(), &Path::new("spec.metadata.labels"), out);
            meta::annotations(metadata.annotations.as_ref(), &Path::new("spec.metadata.annotations"), out);
        }
        validate_spec(template.spec.as_ref(), &Path::new("spec.spec"), out);
    }

    fn validate_update(&self, old: &Self, out: &mut Vec<FieldError>) {
        immutable(out, &Path::new("spec"), &self.spec, &old.spec);
    }

    fn warnings(_: &Value, out: &mut Vec<String>) {
        out.push(NO_EFFECT.to_owned());
    }

    fn row(&self, now: Timestamp) -> Vec<String> {
        vec![table::name(&self.metadata), table::age_of(&self.metadata, now)]
    }
}

fn set_defaults(spec: &mut ResourceClaimSpec) {
    let set = |mode: &mut Option<String>, count: &mut Option<i64>| {
        mode.take_if(|mode| mode.is_empty());
        count.take_if(|count| *count == 0);
        if mode.get_or_insert_with(|| "ExactCount".to_owned()) == "ExactCount" {
            count.get_or_insert(1);
        }
    };
    for request in spec.devices.get_or_insert_default().requests.iter_mut().flatten() {
        if let Some(exact) = &mut request.exactly {
            set(&mut exact.allocation_mode, &mut exact.count);
        }
        for alternative in request.first_available.iter_mut().flatten() {
            set(&mut alternative.allocation_mode, &mut alternative.count);
        }
    }
}

fn validate_spec(spec: Option<&ResourceClaimSpec>, path: &Path, out: &mut Vec<FieldError>) {
    let Some(devices) = spec.and_then(|spec| spec.devices.as_ref()) else { return };
    let path = path.child("devices");
    let requests = path.child("requests");
    at_most(out, &requests, devices.requests.iter().flatten().count(), MAX_ITEMS);
    at_most(out, &path.child("constraints"), devices.constraints.iter().flatten().count(), MAX_ITEMS);
    at_most(out, &path.child("config"), devices.config.iter().flatten().count(), MAX_ITEMS);
    unique(out, &requests, "name", devices.requests.iter().flatten().map(|request| &request.name));
    for (item, path) in each(&devices.requests, &requests) {
        request(item, &path, out);
    }
    for (constraint, path) in each(&devices.constraints, &path.child("constraints")) {
        if constraint.match_attribute.is_none() && constraint.distinct_attribute.is_none() {
            out.push(FieldError::required(&path.child("matchAttribute"), ""));
        }
    }
}

fn request(request: &DeviceRequest, path: &Path, out: &mut Vec<FieldError>) {
    required_name(out, &path.child("name"), &request.name, names::check_dns1123_label);
    let alternatives = request.first_available.as_deref().unwrap_or_default();
    if request.exactly.is_some() != alternatives.is_empty() {
        out.push(FieldError::required(path, "exactly one of `exactly` or `firstAvailable` is required"));
    }
    if let Some(exact) = &request.exactly {
        let path = path.child("exactly");
        devices(&exact.device_class_name, exact.allocation_mode.as_deref(), exact.count, &path, out);
        super::selectors(&exact.selectors, &path, out);
    }
    let list = path.child("firstAvailable");
    at_most(out, &list, alternatives.len(), MAX_ALTERNATIVES);
    unique(out, &list, "name", alternatives.iter().map(|alternative| &alternative.name));
    for (item, path) in each(&request.first_available, &list) {
        required_name(out, &path.child("name"), &item.name, names::check_dns1123_label);
        devices(&item.device_class_name, item.allocation_mode.as_deref(), item.count, &path, out);
        super::selectors(&item.selectors, &path, out);
    }
}

fn devices(class: &str, mode: Option<&str>, count: Option<i64>, path: &Path, out: &mut Vec<FieldError>) {
    required_name(out, &path.child("deviceClassName"), class, names::check_dns1123_subdomain);
    one_of(out, &path.child("allocationMode"), mode, &["All", "ExactCount"]);
    let why = match (mode, count) {
        (Some("All"), Some(_)) => "must not be specified when allocationMode is 'All'",
        (_, Some(..=0)) => "must be greater than zero",
        _ => return,
    };
    out.push(FieldError::invalid(&path.child("count"), count, why));
}
