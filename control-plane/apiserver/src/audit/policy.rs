//! Kubernetes' audit policy (`audit.k8s.io/v1`): which requests are logged, and in how much detail.

use serde::{Deserialize, Serialize};
use trellis_model::message::shorten;
use trellis_model::names::check_dns1123_subdomain;

use super::Attributes;
use crate::auth::UserInfo;
use crate::body::yaml_to_json;

pub(super) const API_VERSION: &str = "audit.k8s.io/v1";

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Deserialize, Serialize)]
pub(super) enum Level {
    None,
    Metadata,
    Request,
    RequestResponse,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize, Serialize)]
pub(super) enum Stage {
    RequestReceived,
    /// Only for watches and streams.
    ResponseStarted,
    ResponseComplete,
    /// Never logged: a panic ends the member.
    Panic,
}

/// Why a policy file cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum PolicyError {
    /// It is not YAML, or has an unknown field or value.
    #[error("{0}")]
    Syntax(String),
    /// It is another kind of document.
    #[error("apiVersion must be {API_VERSION}, and kind must be Policy")]
    Kind,
    /// It would log nothing.
    #[error("the policy has no rules")]
    Empty,
    /// A rule is invalid.
    #[error("rules[{index}]: {why}")]
    Rule {
        /// The rule's position.
        index: usize,
        /// What is wrong with it.
        why: &'static str,
    },
}

/// A valid policy. The first rule that matches a request decides; without one, the request is not logged.
#[derive(Debug, Clone, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct Policy {
    api_version: String,
    kind: String,
    #[serde(default, rename = "metadata")]
    _metadata: serde::de::IgnoredAny,
    #[serde(default)]
    rules: Vec<Rule>,
    #[serde(default)]
    omit_stages: Vec<Stage>,
    #[serde(default)]
    omit_managed_fields: bool,
}

/// An empty list matches everything.
#[derive(Debug, Clone, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct Rule {
    level: Level,
    #[serde(default)]
    users: Vec<String>,
    #[serde(default)]
    user_groups: Vec<String>,
    #[serde(default)]
    verbs: Vec<String>,
    #[serde(default)]
    resources: Vec<GroupResources>,
    #[serde(default)]
    namespaces: Vec<String>,
    #[serde(default, rename = "nonResourceURLs")]
    non_resource_urls: Vec<String>,
    #[serde(default)]
    omit_stages: Vec<Stage>,
    omit_managed_fields: Option<bool>,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
struct GroupResources {
    group: String,
    resources: Vec<String>,
    resource_names: Vec<String>,
}

/// What the policy says about one request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Decision {
    pub level: Level,
    pub omit_stages: Vec<Stage>,
    pub omit_managed_fields: bool,
}

fn selects(list: &[String], value: &str) -> bool {
    list.is_empty() || list.iter().any(|entry| entry == value)
}

impl Policy {
    /// Reads a policy file, in YAML or JSON.
    ///
    /// # Errors
    /// [`PolicyError`]. An unknown field is one too: a misspelt selector would match every request.
    pub fn parse(yaml: &[u8]) -> Result<Self, PolicyError> {
        let json = yaml_to_json(yaml).map_err(|error| error.to_string().replace("the request body", "the file"));
        let value = serde_json::from_slice::<serde_json::Value>(&json.map_err(PolicyError::Syntax)?);
        let policy = value.and_then(Self::deserialize).map_err(|error| PolicyError::Syntax(shorten(error)))?;
        if policy.api_version != API_VERSION || policy.kind != "Policy" {
            return Err(PolicyError::Kind);
        }
        if policy.rules.is_empty() {
            return Err(PolicyError::Empty);
        }
        for (index, rule) in policy.rules.iter().enumerate() {
            if let Some(why) = rule.problem() {
                return Err(PolicyError::Rule { index, why });
            }
        }
        Ok(policy)
    }

    /// `None` if the request is not logged.
    pub(super) fn evaluate(&self, user: &UserInfo, request: &Attributes) -> Option<Decision> {
        let rule = self.rules.iter().find(|rule| rule.matches(user, request))?;
        (rule.level != Level::None).then(|| Decision {
            level: rule.level,
            omit_stages: [&self.omit_stages[..], &rule.omit_stages].concat(),
            omit_managed_fields: rule.omit_managed_fields.unwrap_or(self.omit_managed_fields),
        })
    }
}

impl Rule {
    fn is_for_resources(&self) -> bool {
        !self.resources.is_empty() || !self.namespaces.is_empty()
    }

    fn problem(&self) -> Option<&'static str> {
        if self.is_for_resources() && !self.non_resource_urls.is_empty() {
            return Some("a rule cannot have nonResourceURLs together with resources or namespaces");
        }
        for url in self.non_resource_urls.iter().filter(|url| *url != "*") {
            if !url.starts_with('/') || url.strip_suffix('*').unwrap_or(url).contains('*') {
                return Some("each of nonResourceURLs must start with / and can have a * only at its end");
            }
        }
        for entry in &self.resources {
            if !matches!(&*entry.group, "" | "*") && !check_dns1123_subdomain(&entry.group).is_empty() {
                return Some("a group must be the name of an API group, without a version");
            }
            if entry.resources.is_empty() && !entry.resource_names.is_empty() {
                return Some("resourceNames needs at least one resource");
            }
        }
        None
    }

    fn matches(&self, user: &UserInfo, request: &Attributes) -> bool {
        let in_group = self.user_groups.is_empty() || self.user_groups.iter().any(|group| user.is_in(group));
        if !in_group || !selects(&self.users, &user.name) || !selects(&self.verbs, &request.verb) {
            return false;
        }
        let Some(object) = &request.object else {
            let covers = |url: &String| match url.strip_suffix('*') {
                Some(prefix) => request.path().starts_with(prefix),
                None => url == request.path(),
            };
            let urls = &self.non_resource_urls;
            return !self.is_for_resources() && (urls.is_empty() || urls.iter().any(covers));
        };
        let names_resource = |pattern: &String| match pattern.split_once('/') {
            None => pattern == "*" || (*pattern == object.resource && object.subresource.is_empty()),
            Some((resource, "*")) => resource == object.resource,
            Some((resource, subresource)) => {
                (resource == "*" || resource == object.resource)
                    && !subresource.is_empty()
                    && subresource == object.subresource
            }
        };
        let covers = |entry: &GroupResources| {
            (entry.group == "*" || entry.group == object.api_group)
                && (entry.resources.is_empty() || entry.resources.iter().any(names_resource))
                && selects(&entry.resource_names, &object.name)
        };
        self.non_resource_urls.is_empty()
            && selects(&self.namespaces, &object.namespace)
            && (self.resources.is_empty() || self.resources.iter().any(covers))
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::audit::ObjectRef;

    fn policy(rules: &str) -> Result<Policy, PolicyError> {
        Policy::parse(format!("apiVersion: audit.k8s.io/v1\nkind: Policy\nrules: {rules}").as_bytes())
    }

    /// `request` is `VERB /PATH` or `VERB GROUP|RESOURCE|SUBRESOURCE|NAMESPACE|NAME`.
    fn level(policy: &Policy, request: &str) -> Option<Level> {
        let (verb, what) = request.split_once(' ').unwrap();
        let parts = <[&str; 5]>::try_from(what.split('|').collect::<Vec<_>>()).ok();
        let object = parts.map(|parts| {
            let [api_group, resource, subresource, namespace, name] = parts.map(String::from);
            ObjectRef { api_group, resource, subresource, namespace, name, ..ObjectRef::default() }
        });
        let user = UserInfo::authenticated("jane".into(), vec!["dev".into()]);
        policy.evaluate(&user, &Attributes { verb: verb.into(), uri: what.into(), object }).map(|d| d.level)
    }

    #[test]
    fn each_selector_matches_as_in_kubernetes() {
        let cases = [
            ("users: [jane]", "get /x", true),
            ("users: [joe]", "get /x", false),
            ("userGroups: [ops, dev]", "get |pods|||", true),
            ("userGroups: [ops]", "get |pods|||", false),
            ("verbs: [list]", "get |pods|||", false),
            ("nonResourceURLs: ['/api*']", "get /apis?timeout=1s", true),
            ("nonResourceURLs: [/version]", "get /version?timeout=1s", true),
            ("nonResourceURLs: ['*']", "get |pods|||", false),
            ("namespaces: ['']", "get |nodes|||n", true),
            ("namespaces: ['']", "get /x", false),
            ("namespaces: [a]", "get |pods||b|p", false),
            ("resources: [{group: apps}]", "get apps|deployments|scale|a|d", true),
            ("resources: [{group: apps}]", "get |pods||a|p", false),
            ("resources: [{group: '*', resources: ['*/scale']}]", "get apps|deployments|scale|a|d", true),
            ("resources: [{resources: [pods]}]", "get |pods|log|a|p", false),
            ("resources: [{resources: [pods/log]}]", "get |pods|log|a|p", true),
            ("resources: [{resources: [pods/log]}]", "get |pods||a|p", false),
            ("resources: [{resources: ['pods/*']}]", "get |pods||a|p", true),
            ("resources: [{resources: ['*']}]", "get |pods|log|a|p", true),
            ("resources: [{resources: [pods], resourceNames: [p]}]", "get |pods||a|p", true),
            ("resources: [{resources: [pods], resourceNames: [p]}]", "get |pods||a|q", false),
        ];
        for (selector, request, matches) in cases {
            let policy = policy(&format!("[{{level: Request, {selector}}}]")).unwrap();
            assert_eq!(level(&policy, request), matches.then_some(Level::Request), "{selector}: {request}");
        }
        let ordered = policy("[{level: None, verbs: [get]}, {level: Metadata}]").unwrap();
        assert_eq!(["get /x", "post /x"].map(|request| level(&ordered, request)), [None, Some(Level::Metadata)]);
    }

    #[test]
    fn the_example_logs_secrets_but_not_probes() {
        let policy = Policy::parse(include_bytes!("../../../../examples/audit/audit-policy.yaml")).unwrap();
        let levels = ["get |secrets||a|s", "get /readyz"].map(|request| level(&policy, request));
        assert_eq!(levels, [Some(Level::Metadata), None]);
    }

    #[test]
    fn an_invalid_policy_names_its_fault() {
        let cases = [
            ("[]", "no rules"),
            ("[", "the file is not YAML"),
            ("[{level: All}]", "unknown variant `All`"),
            (&format!("[{{level: {}}}]", "a".repeat(9000)), "a[...]a"),
            (&format!("*{}", "a".repeat(9000)), "a[...]a"),
            ("[{users: [a]}]", "missing field `level`"),
            ("[{level: None, user: [a]}]", "unknown field `user`"),
            ("[{level: None}, {level: None, nonResourceURLs: [a]}]", "rules[1]: each of nonResourceURLs"),
            ("[{level: None, nonResourceURLs: ['/*/a']}]", "only at its end"),
            ("[{level: None, nonResourceURLs: [/a], namespaces: [b]}]", "together with"),
            ("[{level: None, resources: [{group: apps/v1}]}]", "without a version"),
            ("[{level: None, resources: [{resourceNames: [a]}]}]", "at least one resource"),
        ];
        for (rules, expected) in cases {
            let error = policy(rules).unwrap_err().to_string();
            assert!(error.contains(expected), "{rules}: {error}");
        }
    }
}
