//! Rules, selectors and match conditions, which webhooks, policies and bindings share.

use std::collections::BTreeSet;

use k8s_openapi::api::admissionregistration::v1::{
    MatchCondition, MatchResources, NamedRuleWithOperations, RuleWithOperations,
};

use crate::field::{FieldError, Path};
use crate::names;
use crate::validate::common::{at_most, each, required, required_name, unique, wildcard_or_list};
use crate::validate::{complain, meta, one_of};

pub(super) const MATCH_POLICIES: &[&str] = &["Equivalent", "Exact"];
const MAX_CONDITIONS: usize = 64;

pub(super) fn set_defaults(resources: &mut MatchResources) {
    resources.match_policy.get_or_insert_with(|| "Equivalent".to_owned());
    resources.namespace_selector.get_or_insert_default();
    resources.object_selector.get_or_insert_default();
    for rule in resources.resource_rules.iter_mut().chain(&mut resources.exclude_resource_rules).flatten() {
        rule.scope.get_or_insert_with(|| "*".to_owned());
    }
}

pub(super) fn resources(resources: &MatchResources, path: &Path, out: &mut Vec<FieldError>) {
    one_of(out, &path.child("matchPolicy"), resources.match_policy.as_deref(), MATCH_POLICIES);
    meta::optional_selector(&resources.namespace_selector, &path.child("namespaceSelector"), out);
    meta::optional_selector(&resources.object_selector, &path.child("objectSelector"), out);
    let included = each(&resources.resource_rules, &path.child("resourceRules"));
    let excluded = each(&resources.exclude_resource_rules, &path.child("excludeResourceRules"));
    for (rule, path) in included.chain(excluded) {
        named_rule(rule, &path, out);
    }
}

fn named_rule(named: &NamedRuleWithOperations, path: &Path, out: &mut Vec<FieldError>) {
    let NamedRuleWithOperations { api_groups, api_versions, operations, resource_names, resources, scope } =
        named.clone();
    let list = path.child("resourceNames");
    for (name, path) in each(&resource_names, &list) {
        complain(out, &path, name, names::check_path_segment(name));
    }
    unique(out, &list, "", resource_names.iter().flatten());
    rule(&RuleWithOperations { api_groups, api_versions, operations, resources, scope }, path, out);
}

pub(super) fn rule(rule: &RuleWithOperations, path: &Path, out: &mut Vec<FieldError>) {
    let lists = [
        ("operations", &rule.operations, "operations"),
        ("apiGroups", &rule.api_groups, "API groups"),
        ("apiVersions", &rule.api_versions, "API versions"),
    ];
    for (field, list, items) in lists {
        wildcard_or_list(out, &path.child(field), list.as_deref().unwrap_or_default(), items);
    }
    for (operation, path) in each(&rule.operations, &path.child("operations")) {
        one_of(out, &path, Some(operation), &["*", "CONNECT", "CREATE", "DELETE", "UPDATE"]);
    }
    for (version, path) in each(&rule.api_versions, &path.child("apiVersions")) {
        required(out, &path, version);
    }
    resource_patterns(rule.resources.as_deref().unwrap_or_default(), &path.child("resources"), out);
    one_of(out, &path.child("scope"), rule.scope.as_deref(), &["*", "Cluster", "Namespaced"]);
}

/// Refuses patterns that an earlier wildcard covers.
fn resource_patterns(patterns: &[String], path: &Path, out: &mut Vec<FieldError>) {
    if patterns.is_empty() {
        out.push(FieldError::required(path, ""));
    }
    let mut earlier = BTreeSet::new();
    for (i, pattern) in patterns.iter().enumerate() {
        required(out, &path.index(i), pattern);
        if let Some((resource, subresource)) = pattern.split_once('/') {
            for wildcard in [format!("{resource}/*"), format!("*/{subresource}")] {
                if earlier.contains(&wildcard) {
                    let why = format!("if '{wildcard}' is present, must not specify {pattern}");
                    out.push(FieldError::invalid(&path.index(i), pattern.as_str(), &why));
                }
            }
        }
        earlier.insert(pattern);
    }
    let has = |wanted: &str| patterns.iter().any(|pattern| pattern == wanted);
    if patterns.len() > 1 && has("*/*") {
        out.push(FieldError::invalid(path, patterns, "if '*/*' is present, must not specify other resources"));
    }
    // As in Kubernetes, a `*` that comes after the other resources is accepted.
    let last_plain = patterns.iter().rfind(|pattern| !pattern.contains('/'));
    if has("*") && last_plain.is_some_and(|pattern| pattern != "*") {
        let why = "if '*' is present, must not specify other resources without subresources";
        out.push(FieldError::invalid(path, patterns, why));
    }
}

/// `path` is that of the object that has the `matchConditions`.
pub(super) fn conditions(conditions: &Option<Vec<MatchCondition>>, path: &Path, out: &mut Vec<FieldError>) {
    let list = path.child("matchConditions");
    at_most(out, &list, conditions.iter().flatten().count(), MAX_CONDITIONS);
    for (condition, path) in each(conditions, &list) {
        required(out, &path.child("expression"), &condition.expression);
        required_name(out, &path.child("name"), &condition.name, names::check_qualified_name);
    }
    unique(out, &list, "name", conditions.iter().flatten().map(|condition| &condition.name));
}
