//! ValidatingAdmissionPolicyBinding and MutatingAdmissionPolicyBinding.

use jiff::Timestamp;
use k8s_openapi::api::admissionregistration::v1::{
    MatchResources, MutatingAdmissionPolicyBinding, ParamRef, ValidatingAdmissionPolicyBinding,
};
use serde_json::Value;

use super::matching;
use crate::field::{FieldError, Path};
use crate::resource::{Column, ResourceInfo, Strategy};
use crate::validate::common::{required_name, required_one_of, unique};
use crate::validate::{complain, meta, one_of};
use crate::{names, table};

const COLUMNS: &[Column] =
    &[Column::new("NAME"), Column::new("POLICYNAME"), Column::new("PARAMREF"), Column::new("AGE")];

impl Strategy for ValidatingAdmissionPolicyBinding {
    const INFO: ResourceInfo = super::info(COLUMNS);

    fn set_defaults(&mut self) {
        self.spec.match_resources.iter_mut().for_each(matching::set_defaults);
    }

    standard_methods!(spec_changed);

    fn validate(&self, out: &mut Vec<FieldError>) {
        let spec = &self.spec;
        binding(&spec.policy_name, spec.param_ref.as_ref(), spec.match_resources.as_ref(), out);
        actions(&spec.validation_actions, out);
    }

    fn row(&self, now: Timestamp) -> Vec<String> {
        let spec = self.spec.clone();
        let age = table::age_of(&self.metadata, now);
        vec![table::name(&self.metadata), spec.policy_name, param_cell(spec.param_ref), age]
    }
}

impl Strategy for MutatingAdmissionPolicyBinding {
    const INFO: ResourceInfo = super::info(COLUMNS);

    fn convert(manifest: &mut Value) {
        super::convert_v1beta1(manifest);
    }

    fn set_defaults(&mut self) {
        self.spec.get_or_insert_default().match_resources.iter_mut().for_each(matching::set_defaults);
    }

    standard_methods!(spec_changed);

    fn validate(&self, out: &mut Vec<FieldError>) {
        let Some(spec) = &self.spec else { return };
        binding(&table::text(&spec.policy_name), spec.param_ref.as_ref(), spec.match_resources.as_ref(), out);
    }

    fn row(&self, now: Timestamp) -> Vec<String> {
        let spec = self.spec.clone().unwrap_or_default();
        let age = table::age_of(&self.metadata, now);
        vec![table::name(&self.metadata), table::text(&spec.policy_name), param_cell(spec.param_ref), age]
    }
}

fn param_cell(reference: Option<ParamRef>) -> String {
    match reference {
        Some(ParamRef { selector: Some(selector), .. }) => table::selector(&selector),
        Some(ParamRef { name: Some(name), namespace, .. }) => format!("{}/{name}", namespace.as_deref().unwrap_or("*")),
        _ => table::UNSET.to_owned(),
    }
}

fn binding(policy: &str, params: Option<&ParamRef>, resources: Option<&MatchResources>, out: &mut Vec<FieldError>) {
    required_name(out, &Path::new("spec.policyName"), policy, names::check_dns1123_subdomain);
    if let Some(params) = params {
        param_ref(params, &Path::new("spec.paramRef"), out);
    }
    if let Some(resources) = resources {
        matching::resources(resources, &Path::new("spec.matchResources"), out);
    }
}

fn param_ref(reference: &ParamRef, path: &Path, out: &mut Vec<FieldError>) {
    match (reference.name.as_deref().filter(|name| !name.is_empty()), &reference.selector) {
        (Some(name), None) => complain(out, &path.child("name"), name, names::check_path_segment(name)),
        (None, Some(_)) => meta::optional_selector(&reference.selector, &path.child("selector"), out),
        (None, None) => out.push(FieldError::required(path, "one of name or selector must be specified")),
        (Some(_), Some(_)) => {
            let why = "name and selector are mutually exclusive";
            out.extend(["name", "selector"].map(|field| FieldError::forbidden(&path.child(field), why)));
        }
    }
    let action = table::text(&reference.parameter_not_found_action);
    required_one_of(out, &path.child("parameterNotFoundAction"), &action, &["Allow", "Deny"]);
}

fn actions(actions: &[String], out: &mut Vec<FieldError>) {
    let path = Path::new("spec.validationActions");
    if actions.is_empty() {
        out.push(FieldError::required(&path, "at least one validation action is required"));
    }
    for (i, action) in actions.iter().enumerate() {
        one_of(out, &path.index(i), Some(action), &["Audit", "Deny", "Warn"]);
    }
    unique(out, &path, "", actions);
    if ["Deny", "Warn"].iter().all(|wanted| actions.iter().any(|action| action == wanted)) {
        out.push(FieldError::invalid(&path, actions, "must not contain both Deny and Warn"));
    }
}
