//! FlowSchema.

use jiff::Timestamp;
use k8s_openapi::api::flowcontrol::v1::{FlowSchema, PolicyRulesWithSubjects, ResourcePolicyRule, Subject};
use serde_json::Value;

use crate::field::{FieldError, Path};
use crate::resource::{Column, ResourceInfo, Strategy};
use crate::validate::common::{each, required, required_name, wildcard_or_list, within};
use crate::validate::{complain, one_of};
use crate::{names, table};

const COLUMNS: &[Column] = &[
    Column::new("NAME"),
    Column::new("PRIORITYLEVEL"),
    Column::new("MATCHINGPRECEDENCE"),
    Column::new("DISTINGUISHERMETHOD"),
    Column::new("AGE"),
    Column::new("MISSINGPL"),
];
const VERBS: &[&str] =
    &["*", "create", "delete", "deletecollection", "get", "list", "patch", "proxy", "update", "watch"];

impl Strategy for FlowSchema {
    const INFO: ResourceInfo = super::info(COLUMNS);

    fn set_defaults(&mut self) {
        let precedence = &mut self.spec.matching_precedence;
        *precedence = precedence.filter(|value| *value != 0).or(Some(1000));
    }

    standard_methods!(prepare_create, copy_status, spec_changed);

    fn validate(&self, out: &mut Vec<FieldError>) {
        let spec = &self.spec;
        let path = Path::new("spec");
        let lowest = if self.metadata.name.as_deref() == Some("exempt") { 1 } else { 2 };
        let why = format!("must be between {lowest} and 10000");
        within(out, &path.child("matchingPrecedence"), spec.matching_precedence, lowest..=10_000, &why);
        let method = spec.distinguisher_method.as_ref().map(|method| method.type_.as_str());
        one_of(out, &path.child("distinguisherMethod.type"), method, &["ByNamespace", "ByUser"]);
        let level = &spec.priority_level_configuration.name;
        required_name(out, &path.child("priorityLevelConfiguration.name"), level, names::check_dns1123_subdomain);
        for (item, path) in each(&spec.rules, &path.child("rules")) {
            rule(item, &path, out);
        }
        let conditions = self.status.iter().flat_map(|status| &status.conditions).flatten();
        super::condition_types(conditions.map(|condition| &condition.type_), out);
    }

    fn warnings(_: &Value, out: &mut Vec<String>) {
        out.push(super::NO_EFFECT.to_owned());
    }

    fn row(&self, now: Timestamp) -> Vec<String> {
        let spec = self.spec.clone();
        let mut conditions = self.status.iter().flat_map(|status| &status.conditions).flatten();
        let dangling = conditions.find(|condition| condition.type_ == "Dangling");
        vec![
            table::name(&self.metadata),
            spec.priority_level_configuration.name,
            spec.matching_precedence.unwrap_or_default().to_string(),
            table::or_none(spec.distinguisher_method.unwrap_or_default().type_),
            table::age_of(&self.metadata, now),
            dangling.map_or_else(|| "?".to_owned(), |condition| table::text(&condition.status)),
        ]
    }
}

fn rule(rule: &PolicyRulesWithSubjects, path: &Path, out: &mut Vec<FieldError>) {
    if rule.subjects.is_empty() {
        out.push(FieldError::required(&path.child("subjects"), ""));
    }
    for (i, item) in rule.subjects.iter().enumerate() {
        subject(item, &path.child("subjects").index(i), out);
    }
    if rule.resource_rules.as_ref().is_none_or(Vec::is_empty)
        && rule.non_resource_rules.as_ref().is_none_or(Vec::is_empty)
    {
        out.push(FieldError::required(path, "at least one of resourceRules and nonResourceRules has to be non-empty"));
    }
    for (item, path) in each(&rule.resource_rules, &path.child("resourceRules")) {
        resource_rule(item, &path, out);
    }
    for (item, path) in each(&rule.non_resource_rules, &path.child("nonResourceRules")) {
        verbs(&item.verbs, &path, out);
        let list = path.child("nonResourceURLs");
        wildcard_or_list(out, &list, &item.non_resource_urls, "non-resource URLs");
        for (i, url) in item.non_resource_urls.iter().enumerate().filter(|(_, url)| *url != "*") {
            let has_inner_wildcard = url.strip_suffix("/*").unwrap_or(url).contains('*');
            if !url.starts_with('/') || url.contains(' ') || url.contains("//") || has_inner_wildcard {
                let why = "must be an absolute path, which may end in /*";
                out.push(FieldError::invalid(&list.index(i), url.as_str(), why));
            }
        }
    }
}

fn verbs(verbs: &[String], rule: &Path, out: &mut Vec<FieldError>) {
    let path = rule.child("verbs");
    wildcard_or_list(out, &path, verbs, "verbs");
    for verb in verbs {
        one_of(out, &path, Some(verb), VERBS);
    }
}

fn resource_rule(rule: &ResourcePolicyRule, path: &Path, out: &mut Vec<FieldError>) {
    verbs(&rule.verbs, path, out);
    wildcard_or_list(out, &path.child("apiGroups"), &rule.api_groups, "API groups");
    wildcard_or_list(out, &path.child("resources"), &rule.resources, "resources");
    let (list, namespaces) = (path.child("namespaces"), rule.namespaces.as_deref().unwrap_or_default());
    if !namespaces.is_empty() || rule.cluster_scope != Some(true) {
        wildcard_or_list(out, &list, namespaces, "namespaces");
    }
    for (namespace, path) in each(&rule.namespaces, &list).filter(|(namespace, _)| *namespace != "*") {
        complain(out, &path, namespace, names::check_dns1123_label(namespace));
    }
}

fn subject(subject: &Subject, path: &Path, out: &mut Vec<FieldError>) {
    let members = [
        ("Group", "group", subject.group.as_ref().map(|group| &group.name)),
        ("ServiceAccount", "serviceAccount", subject.service_account.as_ref().map(|account| &account.name)),
        ("User", "user", subject.user.as_ref().map(|user| &user.name)),
    ];
    let kinds = members.map(|(kind, ..)| kind);
    if !kinds.contains(&subject.kind.as_str()) {
        return one_of(out, &path.child("kind"), Some(&subject.kind), &kinds);
    }
    for (kind, field, name) in members {
        let path = path.child(field);
        match (kind == subject.kind, name) {
            (true, Some(name)) => required(out, &path.child("name"), name),
            (true, None) => out.push(FieldError::required(&path, "")),
            (false, Some(_)) => out.push(FieldError::forbidden(&path, &format!("requires the subject kind {kind}"))),
            (false, None) => {}
        }
    }
    if let Some(account) = &subject.service_account {
        required_name(out, &path.child("serviceAccount.namespace"), &account.namespace, names::check_dns1123_label);
    }
}
