//! Role and ClusterRole.

use jiff::Timestamp;
use k8s_openapi::api::rbac::v1::{ClusterRole, PolicyRule, Role};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use crate::field::{FieldError, Path};
use crate::resource::{Column, NameRule, ResourceInfo, Scope, Strategy};
use crate::selector::LabelSelector;
use crate::table;

const COLUMNS: &[Column] = &[Column::new("NAME"), Column::new("CREATED AT")];

const fn info(scope: Scope) -> ResourceInfo {
    ResourceInfo { name_rule: NameRule::PathSegment, ..ResourceInfo::new(scope, 2, COLUMNS) }
}

fn row(meta: &ObjectMeta) -> Vec<String> {
    vec![table::name(meta), meta.creation_timestamp.as_ref().map(|time| time.0.to_string()).unwrap_or_default()]
}

fn validate_rules(rules: Option<&[PolicyRule]>, scope: Scope, out: &mut Vec<FieldError>) {
    let is_set = |list: &Option<Vec<String>>| list.as_ref().is_some_and(|list| !list.is_empty());
    for (i, rule) in rules.into_iter().flatten().enumerate() {
        let path = Path::new("rules").index(i);
        if rule.verbs.is_empty() {
            out.push(FieldError::required(&path.child("verbs"), "verbs must contain at least one value"));
        }
        if is_set(&rule.non_resource_urls) {
            let urls = rule.non_resource_urls.clone().unwrap_or_default();
            let mut invalid = |why| out.push(FieldError::invalid(&path.child("nonResourceURLs"), urls.clone(), why));
            if scope == Scope::Namespaced {
                invalid("namespaced rules cannot apply to non-resource URLs");
            }
            if is_set(&rule.api_groups) || is_set(&rule.resources) || is_set(&rule.resource_names) {
                invalid("rules cannot apply to both regular resources and non-resource URLs");
            }
            continue;
        }
        if !is_set(&rule.api_groups) {
            let why = "resource rules must supply at least one api group";
            out.push(FieldError::required(&path.child("apiGroups"), why));
        }
        if !is_set(&rule.resources) {
            let why = "resource rules must supply at least one resource";
            out.push(FieldError::required(&path.child("resources"), why));
        }
    }
}

impl Strategy for Role {
    const INFO: ResourceInfo = info(Scope::Namespaced);

    fn validate(&self, out: &mut Vec<FieldError>) {
        validate_rules(self.rules.as_deref(), Scope::Namespaced, out);
    }

    fn row(&self, _: Timestamp) -> Vec<String> {
        row(&self.metadata)
    }
}

impl Strategy for ClusterRole {
    const INFO: ResourceInfo = info(Scope::Cluster);

    fn validate(&self, out: &mut Vec<FieldError>) {
        validate_rules(self.rules.as_deref(), Scope::Cluster, out);
        let Some(aggregation) = &self.aggregation_rule else { return };
        let path = Path::new("aggregationRule").child("clusterRoleSelectors");
        let selectors = aggregation.cluster_role_selectors.as_deref().unwrap_or_default();
        if selectors.is_empty() {
            let why = "at least one clusterRoleSelector required if aggregationRule is non-nil";
            out.push(FieldError::required(&path, why));
        }
        for (i, selector) in selectors.iter().enumerate() {
            if let Err(error) = LabelSelector::from_k8s(selector) {
                let shown = serde_json::to_value(selector).unwrap_or_default();
                out.push(FieldError::invalid(&path.index(i), shown, &error.to_string()));
            }
        }
    }

    fn row(&self, _: Timestamp) -> Vec<String> {
        row(&self.metadata)
    }
}
