//! The helpers' permissions. They run as the default ServiceAccount of the test's own Namespace.

use std::time::Duration;

use serde_json::{Value, json};
use trellis_model::{Resource, k8s_openapi::api::core::v1::Namespace};
use trellis_proto::patience::stretched;

use crate::{Error, Result, backend::context::NAMESPACE, client::Kubectl};

const GROUP: &str = "rbac.authorization.k8s.io";
const CALL_LIMIT: Duration = Duration::from_secs(30);

/// Without `names`, the rule is for all objects of the kind.
#[must_use]
pub fn rule(verbs: &[&str], kind: Resource, names: &[String]) -> Value {
    json!({"verbs": verbs, "apiGroups": [kind.group()], "resources": [kind.plural()], "resourceNames": names})
}

/// Creates a Role and its binding, or a ClusterRole if `namespace` is empty. The test's Namespace owns both, so they
/// are removed whoever deletes it.
pub fn create(kubectl: &Kubectl, namespace: &str, name: &str, rules: &[Value]) -> Result<()> {
    let Some(owner) = kubectl.get::<Namespace>("", NAMESPACE)? else {
        return Err(Error::Format { what: format!("namespace {NAMESPACE}"), why: "it has been deleted".to_owned() });
    };
    let owner = json!({"apiVersion": "v1", "kind": "Namespace", "name": NAMESPACE, "uid": owner.metadata.uid});
    let metadata = json!({"name": name, "namespace": namespace, "ownerReferences": [owner]});
    let (version, kind) = (format!("{GROUP}/v1"), role_kind(namespace));
    let role = json!({"apiVersion": version, "kind": kind, "metadata": metadata, "rules": rules});
    let binding = json!({
        "apiVersion": version, "kind": format!("{kind}Binding"), "metadata": metadata,
        "roleRef": {"apiGroup": GROUP, "kind": kind, "name": name},
        "subjects": [{"kind": "ServiceAccount", "namespace": NAMESPACE, "name": "default"}],
    });
    let args = ["create", "--validate=false", "--filename=-"];
    kubectl.run_within(&args, format!("{role}{binding}").as_bytes(), stretched(CALL_LIMIT)).map(drop)
}

/// Deletes what [`create`] has created, if it exists.
pub fn delete(kubectl: &Kubectl, namespace: &str, name: &str) -> Result<()> {
    let kind = role_kind(namespace).to_lowercase();
    let (kinds, scope) = (format!("{kind}bindings.{GROUP},{kind}s.{GROUP}"), format!("--namespace={namespace}"));
    kubectl.run(&["delete", "--ignore-not-found", "--wait=false", &scope, &kinds, name]).map(drop)
}

fn role_kind(namespace: &str) -> &'static str {
    if namespace.is_empty() { "ClusterRole" } else { "Role" }
}
