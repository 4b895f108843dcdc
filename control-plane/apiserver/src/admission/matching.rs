//! Which requests a webhook, policy or binding applies to: rules, selectors and `matchPolicy`.

use serde_json::Value;
use trellis_model::Resource;
use trellis_model::k8s_openapi::api::admissionregistration::v1::{
    MatchResources, NamedRuleWithOperations, RuleWithOperations,
};
use trellis_model::k8s_openapi::apimachinery::pkg::apis::meta::v1 as meta;
use trellis_model::selector::LabelSelector;

use super::Attributes;

/// Another API version under which a built-in kind is served, such as `autoscaling/v1`.
#[derive(Debug)]
pub struct AlternateVersion {
    /// The kind, in its stored version.
    pub kind: Resource,
    /// The other version's group.
    pub group: &'static str,
    /// The other version's name.
    pub version: &'static str,
    /// Converts an object to this version.
    pub from_stored: fn(Value) -> Value,
    /// Converts back. What this version cannot express is taken from the second argument, the object before.
    pub to_stored: fn(Value, &Value) -> Value,
}

/// One of the API versions of a request's resource.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Version {
    /// For a custom resource, the kind in this version.
    pub kind: Resource,
    pub alternate: Option<&'static AlternateVersion>,
}

impl Version {
    pub fn of(kind: Resource) -> Self {
        Self { kind, alternate: None }
    }

    pub fn group(self) -> &'static str {
        self.alternate.map_or(self.kind.group(), |alternate| alternate.group)
    }

    pub fn name(self) -> &'static str {
        self.alternate.map_or(self.kind.version(), |alternate| alternate.version)
    }
}

#[derive(Debug, Default)]
struct Rule {
    operations: Vec<String>,
    groups: Vec<String>,
    versions: Vec<String>,
    resources: Vec<String>,
    names: Vec<String>,
    scope: Option<String>,
}

fn lists(patterns: &[String], value: &str) -> bool {
    patterns.iter().any(|pattern| pattern == "*" || pattern == value)
}

impl Rule {
    fn named(rule: &NamedRuleWithOperations) -> Self {
        let NamedRuleWithOperations { api_groups, api_versions, operations, resource_names, resources, scope } =
            rule.clone();
        let unnamed = RuleWithOperations { api_groups, api_versions, operations, resources, scope };
        Self { names: resource_names.unwrap_or_default(), ..Self::unnamed(unnamed) }
    }

    fn unnamed(rule: RuleWithOperations) -> Self {
        Self {
            operations: rule.operations.unwrap_or_default(),
            groups: rule.api_groups.unwrap_or_default(),
            versions: rule.api_versions.unwrap_or_default(),
            resources: rule.resources.unwrap_or_default(),
            names: Vec::new(),
            scope: rule.scope,
        }
    }

    /// Checks everything but the group, the version and the name.
    fn covers(&self, request: &Attributes<'_>) -> bool {
        let in_scope = match self.scope.as_deref() {
            Some("Namespaced") => request.kind.namespaced(),
            Some("Cluster") => !request.kind.namespaced(),
            _ => true,
        };
        let names_resource = |pattern: &String| {
            let (resource, subresource) = pattern.split_once('/').unwrap_or((pattern, ""));
            (resource == "*" || resource == request.kind.plural())
                && (subresource == "*" || subresource == request.subresource)
        };
        in_scope && lists(&self.operations, request.operation.name()) && self.resources.iter().any(names_resource)
    }

    fn matches(&self, request: &Attributes<'_>, version: Version) -> bool {
        self.covers(request)
            && lists(&self.groups, version.group())
            && lists(&self.versions, version.name())
            && (self.names.is_empty() || self.names.iter().any(|name| name == request.name))
    }
}

/// The rules and selectors of a webhook, a policy or a binding.
#[derive(Debug)]
pub(crate) struct Matcher {
    /// `None` matches every resource.
    rules: Option<Vec<Rule>>,
    excluded: Vec<Rule>,
    exact: bool,
    pub(super) namespaces: LabelSelector,
    pub(super) objects: LabelSelector,
}

/// Validation refuses malformed selectors. One that is stored anyway must not exempt anything.
fn selector(selector: Option<&meta::LabelSelector>) -> LabelSelector {
    selector.and_then(|selector| LabelSelector::from_k8s(selector).ok()).unwrap_or_else(LabelSelector::everything)
}

impl Matcher {
    /// Without `resourceRules`, every resource matches.
    pub(crate) fn of_resources(resources: Option<&MatchResources>) -> Self {
        let everything = MatchResources::default();
        let resources = resources.unwrap_or(&everything);
        let rules: Vec<Rule> = resources.resource_rules.iter().flatten().map(Rule::named).collect();
        Self {
            rules: Some(rules).filter(|rules| !rules.is_empty()),
            excluded: resources.exclude_resource_rules.iter().flatten().map(Rule::named).collect(),
            exact: resources.match_policy.as_deref() == Some("Exact"),
            namespaces: selector(resources.namespace_selector.as_ref()),
            objects: selector(resources.object_selector.as_ref()),
        }
    }

    /// A webhook matches only the resources that its `rules` name.
    pub(crate) fn of_webhook(rules: Vec<RuleWithOperations>, rest: &MatchResources) -> Self {
        Self { rules: Some(rules.into_iter().map(Rule::unnamed).collect()), ..Self::of_resources(Some(rest)) }
    }

    /// Whether the rules can match the request in some version. It reads no object.
    pub(crate) fn may_match(&self, request: &Attributes<'_>) -> bool {
        // Only Events are served in two groups.
        let in_group = |rule: &Rule| request.kind == Resource::Event || lists(&rule.groups, request.kind.group());
        self.rules.as_ref().is_none_or(|rules| rules.iter().any(|rule| rule.covers(request) && in_group(rule)))
    }

    /// The version in which the rules match: that of the request if possible, or else one of `equivalents`.
    pub(super) fn version<'v>(
        &self,
        request: &Attributes<'_>,
        requested: Version,
        equivalents: impl Fn() -> &'v [Version],
    ) -> Option<Version> {
        let find = |rules: &[Rule]| {
            if rules.iter().any(|rule| rule.matches(request, requested)) {
                return Some(requested);
            }
            let mut candidates = rules.iter().filter(|rule| !self.exact && rule.covers(request));
            candidates.find_map(|rule| equivalents().iter().copied().find(|version| rule.matches(request, *version)))
        };
        if find(&self.excluded).is_some() {
            return None;
        }
        self.rules.as_deref().map_or(Some(requested), find)
    }
}
