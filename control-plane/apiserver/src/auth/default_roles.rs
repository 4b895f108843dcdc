//! The ClusterRoles and ClusterRoleBindings that every cluster has, with Kubernetes' names and meaning.

use std::collections::BTreeMap;

use trellis_model::k8s_openapi::api::rbac::v1::{
    AggregationRule, ClusterRole, ClusterRoleBinding, PolicyRule, RoleRef, Subject,
};
use trellis_model::k8s_openapi::apimachinery::pkg::apis::meta::v1::{LabelSelector, ObjectMeta};
use trellis_model::rbac::GROUP;

use super::component_roles;
use super::user::{AUTHENTICATED, MASTERS};

/// Set to `"false"` on a default role or binding to keep it from being repaired.
pub const AUTO_UPDATE: &str = "rbac.authorization.kubernetes.io/autoupdate";

const ISSUER_DISCOVERY: &str = "system:service-account-issuer-discovery";
const ISSUER_PATHS: &[&str] =
    &["/.well-known/openid-configuration", "/.well-known/openid-configuration/", "/openid/v1/jwks", "/openid/v1/jwks/"];

pub(super) const READ: &[&str] = &["get", "list", "watch"];
const WRITE: &[&str] = &["create", "delete", "deletecollection", "patch", "update"];

/// What `view` reads and `edit` writes. Their status is readable too, and their scale is treated like the object.
const WORKLOADS: &[(&str, &[&str])] = &[
    ("", &["persistentvolumeclaims", "pods", "replicationcontrollers", "services"]),
    ("apps", &["daemonsets", "deployments", "replicasets", "statefulsets"]),
    ("autoscaling", &["horizontalpodautoscalers"]),
    ("batch", &["cronjobs", "jobs"]),
    ("networking.k8s.io", &["ingresses"]),
    ("policy", &["poddisruptionbudgets"]),
];
/// What `view` reads and `edit` writes, without a status.
const SETTINGS: &[(&str, &[&str])] = &[
    ("", &["configmaps", "events", "replicationcontrollers/scale", "serviceaccounts"]),
    ("apps", &["deployments/scale", "replicasets/scale", "statefulsets/scale"]),
    ("events.k8s.io", &["events"]),
    ("networking.k8s.io", &["networkpolicies"]),
];
/// What `view` reads and `edit` cannot write. Endpoints would let a user send traffic to other Namespaces' Pods.
const READ_ONLY: &[(&str, &[&str])] = &[
    ("", &["endpoints", "limitranges", "namespaces", "namespaces/status", "pods/log"]),
    ("", &["resourcequotas", "resourcequotas/status"]),
    ("apps", &["controllerrevisions"]),
    ("discovery.k8s.io", &["endpointslices"]),
    ("metrics.k8s.io", &["nodes", "pods"]),
];
/// What `edit` reads and writes, and `view` cannot see.
const SENSITIVE: &[(&str, &[&str])] = &[
    ("", &["pods/attach", "pods/exec", "pods/portforward", "pods/proxy", "secrets", "services/proxy"]),
    ("coordination.k8s.io", &["leases"]),
];

fn strings(list: &[&str]) -> Vec<String> {
    list.iter().map(|&text| text.to_owned()).collect()
}

pub(super) fn rule(verbs: &[&str], group: &str, resources: &[&str]) -> PolicyRule {
    let (api_groups, resources) = (Some(strings(&[group])), Some(strings(resources)));
    PolicyRule { verbs: strings(verbs), api_groups, resources, ..PolicyRule::default() }
}

fn rules(verbs: &[&str], resources: &[(&str, &[&str])]) -> Vec<PolicyRule> {
    resources.iter().map(|(group, resources)| rule(verbs, group, resources)).collect()
}

fn urls(verb: &str, paths: &[&str]) -> PolicyRule {
    PolicyRule { verbs: strings(&[verb]), non_resource_urls: Some(strings(paths)), ..PolicyRule::default() }
}

pub(super) fn cluster_admin() -> Vec<PolicyRule> {
    vec![rule(&["*"], "*", &["*"]), urls("*", &["*"])]
}

pub(super) fn basic_user() -> Vec<PolicyRule> {
    vec![
        rule(&["create"], "authorization.k8s.io", &["selfsubjectaccessreviews", "selfsubjectrulesreviews"]),
        rule(&["create"], "authentication.k8s.io", &["selfsubjectreviews"]),
    ]
}

pub(super) fn discovery() -> Vec<PolicyRule> {
    vec![urls("get", &["/api", "/api/*", "/apis", "/apis/*", "/openapi", "/openapi/*"]), public_info()]
}

pub(super) fn auth_delegator() -> Vec<PolicyRule> {
    vec![
        rule(&["create"], "authentication.k8s.io", &["tokenreviews"]),
        rule(&["create"], "authorization.k8s.io", &["subjectaccessreviews"]),
    ]
}

fn public_info() -> PolicyRule {
    urls("get", &["/healthz", "/livez", "/readyz", "/version", "/version/"])
}

fn view() -> Vec<PolicyRule> {
    let mut all = rules(READ, WORKLOADS);
    for resources in all.iter_mut().filter_map(|rule| rule.resources.as_mut()) {
        *resources = resources.iter().flat_map(|name| [name.clone(), format!("{name}/status")]).collect();
    }
    [all, rules(READ, SETTINGS), rules(READ, READ_ONLY)].concat()
}

fn edit() -> Vec<PolicyRule> {
    let special = vec![
        rule(&["impersonate"], "", &["serviceaccounts"]),
        rule(&["create"], "", &["pods/eviction", "serviceaccounts/token"]),
    ];
    [rules(WRITE, WORKLOADS), rules(WRITE, SETTINGS), rules(&[READ, WRITE].concat(), SENSITIVE), special].concat()
}

fn admin() -> Vec<PolicyRule> {
    vec![
        rule(&["create"], "authorization.k8s.io", &["localsubjectaccessreviews"]),
        rule(&[READ, WRITE].concat(), GROUP, &["rolebindings", "roles"]),
    ]
}

fn aggregate_to(role: &str) -> (String, String) {
    (format!("{GROUP}/aggregate-to-{role}"), "true".to_owned())
}

fn metadata(name: &str, aggregated_into: Option<&str>) -> ObjectMeta {
    let mut labels = BTreeMap::from([("kubernetes.io/bootstrapping".to_owned(), "rbac-defaults".to_owned())]);
    labels.extend(aggregated_into.map(aggregate_to));
    let annotations = Some([(AUTO_UPDATE.to_owned(), "true".to_owned())].into());
    ObjectMeta { name: Some(name.to_owned()), labels: Some(labels), annotations, ..ObjectMeta::default() }
}

/// The default ClusterRoles. `view`, `edit` and `admin` get their rules by aggregation.
pub fn cluster_roles() -> Vec<ClusterRole> {
    let plain =
        |name, into, rules| ClusterRole { metadata: metadata(name, into), rules: Some(rules), aggregation_rule: None };
    let aggregated = |name, into| {
        let selector = LabelSelector { match_labels: Some([aggregate_to(name)].into()), match_expressions: None };
        let aggregation_rule = Some(AggregationRule { cluster_role_selectors: Some(vec![selector]) });
        ClusterRole { metadata: metadata(name, into), rules: None, aggregation_rule }
    };
    let monitoring =
        vec![urls("get", &["/metrics", "/metrics/slis"]), public_info(), rule(&["get"], "", &["nodes/metrics"])];
    let mut all = vec![
        plain("cluster-admin", None, cluster_admin()),
        plain("system:basic-user", None, basic_user()),
        plain("system:discovery", None, discovery()),
        plain("system:public-info-viewer", None, vec![public_info()]),
        plain("system:monitoring", None, monitoring),
        plain("system:auth-delegator", None, auth_delegator()),
        plain(ISSUER_DISCOVERY, None, vec![urls("get", ISSUER_PATHS)]),
        plain("system:aggregate-to-view", Some("view"), view()),
        plain("system:aggregate-to-edit", Some("edit"), edit()),
        plain("system:aggregate-to-admin", Some("admin"), admin()),
        aggregated("view", Some("edit")),
        aggregated("edit", Some("admin")),
        aggregated("admin", None),
    ];
    all.extend(component_roles::all().into_iter().map(|(name, rules)| plain(name, None, rules)));
    all
}

/// The default ClusterRoleBindings, each named after its role.
pub fn cluster_role_bindings() -> Vec<ClusterRoleBinding> {
    let bind = |(role, group): (&str, &str)| ClusterRoleBinding {
        metadata: metadata(role, None),
        role_ref: RoleRef { api_group: Some(GROUP.into()), kind: "ClusterRole".into(), name: role.into() },
        subjects: Some(vec![Subject {
            api_group: Some(GROUP.into()),
            kind: "Group".into(),
            name: group.into(),
            namespace: None,
        }]),
    };
    let all = [
        ("cluster-admin", MASTERS),
        ("system:basic-user", AUTHENTICATED),
        ("system:discovery", AUTHENTICATED),
        ("system:public-info-viewer", AUTHENTICATED),
        ("system:monitoring", "system:monitoring"),
        (ISSUER_DISCOVERY, "system:serviceaccounts"),
    ];
    all.map(bind).into()
}
