//! What RBAC rules allow, and whether one set of rules includes another.

use std::fmt;

use k8s_openapi::api::rbac::v1::PolicyRule;

/// The API group of Roles and their bindings.
pub const GROUP: &str = "rbac.authorization.k8s.io";
const ANY: &str = "*";

/// A request for a resource. Empty fields mean the core group, no subresource, all Namespaces and all names.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ResourceAccess<'a> {
    /// `get`, `list`, `watch`, `create`, `update`, `patch`, `delete`, `deletecollection`, or one such as `bind`.
    pub verb: &'a str,
    /// The API group.
    pub group: &'a str,
    /// The plural name of the kind.
    pub resource: &'a str,
    /// Such as `status` or `exec`.
    pub subresource: &'a str,
    /// RoleBindings of this Namespace apply.
    pub namespace: &'a str,
    /// The object's name.
    pub name: &'a str,
}

/// What a request needs permission for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Access<'a> {
    /// Objects.
    Resource(ResourceAccess<'a>),
    /// A URL that is not a resource, such as `/metrics`.
    Path {
        /// The HTTP method, in lower case.
        verb: &'a str,
        /// The URL's path.
        path: &'a str,
    },
}

impl<'a> Access<'a> {
    /// The Namespace whose RoleBindings apply; empty if only ClusterRoleBindings do.
    pub fn namespace(&self) -> &'a str {
        match self {
            Self::Resource(access) => access.namespace,
            Self::Path { .. } => "",
        }
    }

    /// Whether `rule` allows this access.
    pub fn is_allowed_by(&self, rule: &PolicyRule) -> bool {
        let has = |list: &[String], wanted: &str| list.iter().any(|entry| entry == ANY || entry == wanted);
        match *self {
            Self::Path { verb, path } => {
                let matches = |url: &String| url == path || url.strip_suffix('*').is_some_and(|p| path.starts_with(p));
                has(&rule.verbs, verb) && list(&rule.non_resource_urls).iter().any(matches)
            }
            Self::Resource(access) => {
                let names = list(&rule.resource_names);
                has(&rule.verbs, access.verb)
                    && has(list(&rule.api_groups), access.group)
                    && list(&rule.resources).iter().any(|entry| resource_matches(entry, &access))
                    && (names.is_empty() || !access.name.is_empty() && names.iter().any(|name| name == access.name))
            }
        }
    }
}

/// The wording of Kubernetes' refusals, after "cannot".
impl fmt::Display for Access<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Self::Path { verb, path } => write!(f, "{} path {path:?}", verb.escape_debug()),
            Self::Resource(ResourceAccess { verb, group, resource, subresource, namespace, .. }) => {
                let resource =
                    if subresource.is_empty() { resource.into() } else { format!("{resource}/{subresource}") };
                write!(f, "{} resource {resource:?} in API group {group:?}", verb.escape_debug())?;
                match namespace {
                    "" => f.write_str(" at the cluster scope"),
                    _ => write!(f, " in the namespace {namespace:?}"),
                }
            }
        }
    }
}

fn list(field: &Option<Vec<String>>) -> &[String] {
    field.as_deref().unwrap_or_default()
}

fn resource_matches(entry: &str, access: &ResourceAccess<'_>) -> bool {
    match entry.split_once('/') {
        None => entry == ANY || entry == access.resource && access.subresource.is_empty(),
        Some((resource, subresource)) => {
            (resource == ANY || resource == access.resource)
                && !subresource.is_empty()
                && subresource == access.subresource
        }
    }
}

/// Every single permission that `rule` grants in `namespace`. A wildcard stays a literal `*`, which only a wildcard
/// allows, so a holder of all of them holds the whole rule.
pub fn permissions<'a>(rule: &'a PolicyRule, namespace: &'a str) -> impl Iterator<Item = Access<'a>> {
    let names = list(&rule.resource_names);
    rule.verbs.iter().flat_map(move |verb| {
        let paths = list(&rule.non_resource_urls).iter().map(move |path| Access::Path { verb, path });
        let resources = list(&rule.api_groups).iter().flat_map(move |group| {
            list(&rule.resources).iter().flat_map(move |entry| {
                let (resource, subresource) = entry.split_once('/').unwrap_or((entry, ""));
                let names = names.iter().map(String::as_str).chain(names.is_empty().then_some(""));
                names.map(move |name| {
                    Access::Resource(ResourceAccess { verb, group, resource, subresource, namespace, name })
                })
            })
        });
        paths.chain(resources)
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::{Value, json};

    use super::*;

    fn rule(value: Value) -> PolicyRule {
        serde_json::from_value(value).unwrap()
    }

    fn core(verbs: &[&str], resources: &[&str], names: &[&str]) -> PolicyRule {
        rule(json!({"verbs": verbs, "apiGroups": [""], "resources": resources, "resourceNames": names}))
    }

    #[test]
    fn resources_subresources_and_names_match_as_in_kubernetes() {
        let get = |subresource, name| {
            Access::Resource(ResourceAccess { verb: "get", resource: "pods", subresource, name, ..Default::default() })
        };
        for (resource, names, access, allowed) in [
            ("pods", &[][..], get("", "a"), true),
            ("pods", &[], get("log", "a"), false),
            ("pods/log", &[], get("", "a"), false),
            ("pods/log", &[], get("log", "a"), true),
            ("pods/", &[], get("", "a"), false),
            ("pods/*", &[], get("log", "a"), false),
            ("*/log", &[], get("log", "a"), true),
            ("*", &[], get("log", "a"), true),
            ("pods", &["a"], get("", "a"), true),
            ("pods", &["a"], get("", ""), false),
            ("pods", &["*"], get("", "a"), false),
        ] {
            assert_eq!(access.is_allowed_by(&core(&["get"], &[resource], names)), allowed, "{resource} {access:?}");
        }
        assert!(!get("", "a").is_allowed_by(&core(&["list"], &["pods"], &[])));
    }

    #[test]
    fn a_url_matches_exactly_or_by_prefix() {
        let rule = rule(json!({"verbs": ["get"], "nonResourceURLs": ["/api", "/apis/*"]}));
        let allowed = |verb, path| Access::Path { verb, path }.is_allowed_by(&rule);
        assert!(allowed("get", "/api") && allowed("get", "/apis/apps"));
        assert!(!allowed("get", "/api/v1") && !allowed("get", "/apis") && !allowed("post", "/api"));
    }

    #[test]
    fn only_a_wildcard_includes_a_wildcard() {
        let includes = |held: PolicyRule, wanted: PolicyRule| permissions(&wanted, "").all(|p| p.is_allowed_by(&held));
        assert!(includes(core(&["*"], &["*"], &[]), core(&["*"], &["pods", "*/scale"], &["a"])));
        assert!(!includes(core(&["get", "list"], &["pods"], &[]), core(&["*"], &["pods"], &[])));
        assert!(!includes(core(&["get"], &["pods/scale"], &[]), core(&["get"], &["*/scale"], &[])));
        assert!(!includes(core(&["get"], &["pods"], &["a"]), core(&["get"], &["pods"], &[])));
        assert_eq!(permissions(&core(&["get", "list"], &["pods", "secrets"], &["a", "b"]), "").count(), 8);
    }
}
