//! ValidatingAdmissionPolicy and MutatingAdmissionPolicy.

use jiff::Timestamp;
use k8s_openapi::api::admissionregistration::v1::{
    AuditAnnotation, MatchResources, MutatingAdmissionPolicy, Mutation, ParamKind, ValidatingAdmissionPolicy,
    Validation, Variable,
};
use serde_json::Value;

use super::{FAILURE_POLICIES, REINVOCATION_POLICIES, matching};
use crate::field::{FieldError, Path};
use crate::resource::{Column, ResourceInfo, Strategy, Subresource};
use crate::validate::common::{self, at_most, at_most_bytes, each, required, required_name, required_one_of, unique};
use crate::validate::{complain, one_of};
use crate::{names, table};

const VALIDATING_COLUMNS: &[Column] =
    &[Column::new("NAME"), Column::new("VALIDATIONS"), Column::new("PARAMKIND"), Column::new("AGE")];
const MUTATING_COLUMNS: &[Column] =
    &[Column::new("NAME"), Column::new("MUTATIONS"), Column::new("PARAMKIND"), Column::new("AGE")];
const MAX_AUDIT_ANNOTATIONS: usize = 20;
const MAX_AUDIT_EXPRESSION_BYTES: usize = 5 * 1024;
const CEL_KEYWORDS: &str = "as break const continue else false for function if import in let loop namespace null package return true var \
     void while";

impl Strategy for ValidatingAdmissionPolicy {
    const INFO: ResourceInfo = ResourceInfo { subresources: &[Subresource::Status], ..super::info(VALIDATING_COLUMNS) };

    fn set_defaults(&mut self) {
        let spec = self.spec.get_or_insert_default();
        spec.failure_policy.get_or_insert_with(|| "Fail".to_owned());
        spec.match_constraints.iter_mut().for_each(matching::set_defaults);
    }

    standard_methods!(prepare_create, copy_status, spec_changed);

    fn validate(&self, out: &mut Vec<FieldError>) {
        let Some(spec) = &self.spec else { return };
        let path = Path::new("spec");
        one_of(out, &path.child("failurePolicy"), spec.failure_policy.as_deref(), FAILURE_POLICIES);
        param_kind(spec.param_kind.as_ref(), out);
        constraints(spec.match_constraints.as_ref(), out);
        matching::conditions(&spec.match_conditions, &path, out);
        variables(&spec.variables, out);
        if spec.validations.as_ref().is_none_or(Vec::is_empty)
            && spec.audit_annotations.as_ref().is_none_or(Vec::is_empty)
        {
            let why = "validations or auditAnnotations must contain at least one item";
            out.extend(["validations", "auditAnnotations"].map(|field| FieldError::required(&path.child(field), why)));
        }
        for (item, path) in each(&spec.validations, &path.child("validations")) {
            validation(item, &path, out);
        }
        audit_annotations(&table::name(&self.metadata), &spec.audit_annotations, out);

        let Some(status) = &self.status else { return };
        common::conditions(&status.conditions, out);
        if let Some(checked) = &status.type_checking {
            for (warning, path) in
                each(&checked.expression_warnings, &Path::new("status.typeChecking.expressionWarnings"))
            {
                required(out, &path.child("warning"), &warning.warning);
                required(out, &path.child("fieldRef"), &warning.field_ref);
            }
        }
    }

    fn row(&self, now: Timestamp) -> Vec<String> {
        let spec = self.spec.as_ref();
        vec![
            table::name(&self.metadata),
            spec.and_then(|spec| spec.validations.as_ref()).map_or(0, Vec::len).to_string(),
            param_kind_cell(spec.and_then(|spec| spec.param_kind.as_ref())),
            table::age_of(&self.metadata, now),
        ]
    }
}

impl Strategy for MutatingAdmissionPolicy {
    const INFO: ResourceInfo = super::info(MUTATING_COLUMNS);

    fn convert(manifest: &mut Value) {
        super::convert_v1beta1(manifest);
    }

    fn set_defaults(&mut self) {
        let spec = self.spec.get_or_insert_default();
        spec.failure_policy.get_or_insert_with(|| "Fail".to_owned());
        spec.match_constraints.iter_mut().for_each(matching::set_defaults);
    }

    standard_methods!(spec_changed);

    fn validate(&self, out: &mut Vec<FieldError>) {
        let Some(spec) = &self.spec else { return };
        let path = Path::new("spec");
        one_of(out, &path.child("failurePolicy"), spec.failure_policy.as_deref(), FAILURE_POLICIES);
        param_kind(spec.param_kind.as_ref(), out);
        constraints(spec.match_constraints.as_ref(), out);
        let rules = spec.match_constraints.iter().flat_map(|constraints| &constraints.resource_rules).flatten();
        if rules.flat_map(|rule| &rule.operations).flatten().any(|operation| operation == "DELETE") {
            let path = path.child("matchConstraints.resourceRules.operations");
            out.push(FieldError::not_supported(&path, "DELETE", &["*", "CONNECT", "CREATE", "UPDATE"]));
        }
        matching::conditions(&spec.match_conditions, &path, out);
        variables(&spec.variables, out);
        if spec.mutations.as_ref().is_none_or(Vec::is_empty) {
            out.push(FieldError::required(&path.child("mutations"), "mutations must contain at least one item"));
        }
        for (item, path) in each(&spec.mutations, &path.child("mutations")) {
            mutation(item, &path, out);
        }
        let reinvocation = spec.reinvocation_policy.as_deref().unwrap_or_default();
        required_one_of(out, &path.child("reinvocationPolicy"), reinvocation, REINVOCATION_POLICIES);
    }

    fn row(&self, now: Timestamp) -> Vec<String> {
        let spec = self.spec.as_ref();
        vec![
            table::name(&self.metadata),
            spec.and_then(|spec| spec.mutations.as_ref()).map_or(0, Vec::len).to_string(),
            param_kind_cell(spec.and_then(|spec| spec.param_kind.as_ref())),
            table::age_of(&self.metadata, now),
        ]
    }
}

fn param_kind_cell(kind: Option<&ParamKind>) -> String {
    match kind {
        Some(kind) => format!("{}/{}", table::text(&kind.api_version), table::text(&kind.kind)),
        None => table::UNSET.to_owned(),
    }
}

fn param_kind(kind: Option<&ParamKind>, out: &mut Vec<FieldError>) {
    let Some(kind) = kind else { return };
    let path = Path::new("spec.paramKind");
    required_name(out, &path.child("apiVersion"), &table::text(&kind.api_version), |api_version| {
        let (group, version) = api_version.split_once('/').unwrap_or(("", api_version));
        let mut problems = names::check_dns1035_label(version);
        if !group.is_empty() {
            problems.extend(names::check_dns1123_subdomain(group));
        }
        problems
    });
    let check_kind = |kind: &str| names::check_dns1035_label(&kind.to_ascii_lowercase());
    required_name(out, &path.child("kind"), &table::text(&kind.kind), check_kind);
}

fn constraints(constraints: Option<&MatchResources>, out: &mut Vec<FieldError>) {
    let path = Path::new("spec.matchConstraints");
    let Some(constraints) = constraints else { return out.push(FieldError::required(&path, "")) };
    matching::resources(constraints, &path, out);
    if constraints.resource_rules.as_ref().is_none_or(Vec::is_empty) {
        out.push(FieldError::required(&path.child("resourceRules"), ""));
    }
}

fn variables(variables: &Option<Vec<Variable>>, out: &mut Vec<FieldError>) {
    for (variable, path) in each(variables, &Path::new("spec.variables")) {
        required_name(out, &path.child("name"), &variable.name, |name| {
            let valid = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_')
                && !name.starts_with(|first: char| first.is_ascii_digit())
                && CEL_KEYWORDS.split(' ').all(|keyword| keyword != name);
            if valid { Vec::new() } else { vec!["must be a valid CEL identifier".to_owned()] }
        });
        required(out, &path.child("expression"), &variable.expression);
    }
}

fn validation(validation: &Validation, path: &Path, out: &mut Vec<FieldError>) {
    required(out, &path.child("expression"), &validation.expression);
    for (field, text) in [("messageExpression", &validation.message_expression), ("message", &validation.message)] {
        if let Some(text) = text.as_deref().filter(|text| !text.is_empty() && text.trim().is_empty()) {
            out.push(FieldError::invalid(&path.child(field), text, "must be non-empty if specified"));
        }
    }
    if let Some(message) = validation.message.as_deref().filter(|text| text.trim().contains(['\n', '\r'])) {
        out.push(FieldError::invalid(&path.child("message"), message, "must not contain line breaks"));
    }
    let reasons = ["Forbidden", "Invalid", "RequestEntityTooLarge"];
    one_of(out, &path.child("reason"), validation.reason.as_deref(), &reasons);
}

fn audit_annotations(policy: &str, annotations: &Option<Vec<AuditAnnotation>>, out: &mut Vec<FieldError>) {
    let list = Path::new("spec.auditAnnotations");
    at_most(out, &list, annotations.iter().flatten().count(), MAX_AUDIT_ANNOTATIONS);
    for (annotation, path) in each(annotations, &list) {
        let key = format!("{policy}/{}", annotation.key);
        complain(out, &path.child("key"), &key, names::check_qualified_name(&key));
        let path = path.child("valueExpression");
        required(out, &path, &annotation.value_expression);
        at_most_bytes(out, &path, annotation.value_expression.trim().len(), MAX_AUDIT_EXPRESSION_BYTES);
    }
    unique(out, &list, "key", annotations.iter().flatten().map(|annotation| &annotation.key));
}

fn mutation(mutation: &Mutation, path: &Path, out: &mut Vec<FieldError>) {
    let chosen = mutation.patch_type.as_str();
    let forms = [
        (
            "ApplyConfiguration",
            "applyConfiguration",
            mutation.apply_configuration.as_ref().map(|form| &form.expression),
        ),
        ("JSONPatch", "jsonPatch", mutation.json_patch.as_ref().map(|form| &form.expression)),
    ];
    let types = forms.map(|(patch_type, ..)| patch_type);
    if !types.contains(&chosen) {
        return required_one_of(out, &path.child("patchType"), chosen, &types);
    }
    for (patch_type, field, expression) in forms {
        let path = path.child(field);
        match (patch_type == chosen, expression) {
            (true, Some(expression)) => required(out, &path.child("expression"), &table::text(expression)),
            (true, None) => {
                out.push(FieldError::required(&path, &format!("must be specified when patchType is {chosen}")));
            }
            (false, Some(_)) => {
                out.push(FieldError::invalid(
                    &path,
                    field,
                    &format!("must not be specified when patchType is {chosen}"),
                ));
            }
            (false, None) => {}
        }
    }
}
