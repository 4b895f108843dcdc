//! Which RBAC rules grant a gRPC method that administers the cluster.
//!
//! These methods have no resource, so they are named by their path. But they issue credentials and change machines, and
//! in Kubernetes a wildcard in `nonResourceURLs` opens only endpoints such as `/metrics`. A method is therefore granted
//! by a rule that names its service, or by one that grants every verb on every resource.

use trellis_model::k8s_openapi::api::rbac::v1::PolicyRule;
use trellis_model::rbac::{Access, ResourceAccess};

/// Only a rule of wildcards allows this.
const EVERY_RESOURCE: Access<'static> =
    Access::Resource(ResourceAccess { verb: "*", group: "*", resource: "*", subresource: "", namespace: "", name: "" });

/// Whether a path, or a pattern in a rule, starts with the whole name of a Trellis gRPC service.
pub(super) fn names_service(path: &str) -> bool {
    path.strip_prefix("/trellis.").is_some_and(|rest| rest.contains('/'))
}

/// Whether `rule` allows `access`. Escalation prevention uses it too, so a wildcard cannot be traded for a method.
pub(super) fn allows(rule: &PolicyRule, access: &Access<'_>) -> bool {
    if !matches!(access, Access::Path { path, .. } if names_service(path)) {
        return access.is_allowed_by(rule);
    }
    let urls = rule.non_resource_urls.iter().flatten();
    let explicit = PolicyRule {
        verbs: rule.verbs.clone(),
        non_resource_urls: Some(urls.filter(|url| names_service(url)).cloned().collect()),
        ..PolicyRule::default()
    };
    access.is_allowed_by(&explicit) || EVERY_RESOURCE.is_allowed_by(rule)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::{Value, json};

    use super::*;

    fn grants(rule: Value, path: &str) -> bool {
        allows(&serde_json::from_value(rule).unwrap(), &Access::Path { verb: "post", path })
    }

    #[test]
    fn a_method_needs_a_rule_that_names_its_service_or_grants_every_resource() {
        let method = "/trellis.api.v1.Cluster/CreateToken";
        let url = |url: &str| json!({"verbs": ["*"], "nonResourceURLs": [url]});
        for wildcard in ["*", "/*", "/t*", "/trellis.*", "/trellis.api.v1.*", "/trellis.api.v1.Cluster*"] {
            assert!(!grants(url(wildcard), method), "{wildcard}");
        }
        assert!(grants(url("*"), "/metrics"));
        assert!(grants(url(method), method));
        assert!(grants(url("/trellis.api.v1.Cluster/*"), method));
        assert!(!grants(url("/trellis.api.v1.Images/*"), method));

        let resources = |verb: &str, group: &str| json!({"verbs": [verb], "apiGroups": [group], "resources": ["*"]});
        assert!(grants(resources("*", "*"), method));
        assert!(!grants(resources("post", "*"), method));
        assert!(!grants(resources("*", ""), method));
    }
}
