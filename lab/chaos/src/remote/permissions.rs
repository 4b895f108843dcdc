//! The permissions that a test needs, and whether the user has them.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use serde_json::json;
use trellis_proto::patience::stretched;

use crate::{
    Error, Result,
    admission::guard,
    application::manifests::Object,
    backend::context::NAMESPACE,
    cluster::Kubectl,
    objects::KINDS,
    scenario::{Action, Scenario},
};

const REVIEW_LIMIT: Duration = Duration::from_secs(120);
const LISTED: &str = "configmaps events persistentvolumes persistentvolumeclaims poddisruptionbudgets.policy \
                      ingresses.networking.k8s.io networkpolicies.networking.k8s.io replicasets.apps";
const ROLES: &str = "roles.rbac.authorization.k8s.io rolebindings.rbac.authorization.k8s.io";
const CLUSTER_ROLES: &str = "clusterroles.rbac.authorization.k8s.io clusterrolebindings.rbac.authorization.k8s.io";

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Scope {
    /// Empty for the whole cluster.
    pub namespace: String,
    /// `PLURAL[.GROUP][/SUBRESOURCE]`
    pub resource: String,
}

#[derive(Default)]
pub(super) struct Permissions(pub BTreeMap<Scope, BTreeSet<&'static str>>);

impl Permissions {
    /// `namespaces` are those in which the application may be.
    pub fn of(scenario: &Scenario, namespaces: &BTreeSet<String>) -> Self {
        let mut needed = Self::default();
        KINDS.iter().for_each(|kind| needed.add("", "list watch", &kind.qualified_plural()));
        needed.add("", "list", LISTED);
        needed.add("", "get list create delete", "namespaces");

        needed.add(NAMESPACE, "get list create patch delete", "leases.coordination.k8s.io");
        needed.add(NAMESPACE, "create delete", "daemonsets.apps configmaps");
        needed.add(NAMESPACE, "list create delete", ROLES);
        needed.add(NAMESPACE, "get", "pods");
        needed.add(NAMESPACE, "get create", "pods/exec");
        for namespace in namespaces {
            needed.add(namespace, "get", "pods pods/log services");
            if scenario.resilience {
                needed.add(namespace, "get create", "pods/exec");
            }
            // Without faults, the scenario is for `explore`, which may choose any.
            if scenario.faults.is_empty() {
                needed.add(namespace, "delete", "pods");
                needed.add(namespace, "get patch", "deployments.apps statefulsets.apps daemonsets.apps");
                needed.add(namespace, "create delete", ROLES);
            }
        }
        if scenario.faults.is_empty() && !scenario.resilience {
            needed.add_drains(namespaces);
        }
        for fault in &scenario.faults {
            let named = guard::namespaces_of(fault);
            match fault.action {
                Action::KillPod | Action::RestartPod | Action::Rollout(_) => {
                    let affected = if named.is_empty() { namespaces } else { &named };
                    affected.iter().for_each(|namespace| needed.add(namespace, "delete", "pods"));
                }
                Action::Drain | Action::RestartNodes => needed.add_drains(namespaces),
                _ => {}
            }
            if let Action::Rollout(change) = &fault.action {
                needed.add(&change.workload.namespace, "create delete", ROLES);
            }
            if let Some(workload) = guard::workload_of(fault) {
                needed.add(&workload.namespace, "get patch", &format!("{}s.apps", workload.kind.to_lowercase()));
            }
        }
        scenario.data.iter().for_each(|check| needed.add_data_checks(&check.namespace));
        scenario.hooks.iter().for_each(|hook| needed.add_hooks(hook.namespace()));
        needed
    }

    pub(crate) fn add_hooks(&mut self, namespace: &str) {
        self.add_data_checks(namespace);
        self.add(namespace, "create delete", "pods");
    }

    pub(crate) fn add_data_checks(&mut self, namespace: &str) {
        self.add(namespace, "get create delete", "daemonsets.apps networkpolicies.networking.k8s.io");
        self.add(namespace, "get", "secrets serviceaccounts");
        self.add(namespace, "list", "resourcequotas");
    }

    pub(crate) fn add_objects(&mut self, kubectl: &Kubectl, verbs: &'static str, objects: &[Object]) -> Result<()> {
        let mut tables = BTreeMap::new();
        for group in BTreeSet::from_iter(objects.iter().map(Object::group)) {
            let mut command = kubectl.command();
            command.args(["api-resources", "--no-headers", &format!("--api-group={group}")]);
            // It fails if any other group is unavailable, but still lists this one.
            tables.insert(group, Kubectl::output(command, &[], stretched(REVIEW_LIMIT))?.stdout);
        }
        for object in objects {
            let (namespace, group) = (&object.metadata.namespace, object.group());
            let row = tables[group].lines().find(|row| row.split_whitespace().next_back() == Some(&object.kind));
            let plural = row.and_then(|row| row.split_whitespace().next()).unwrap_or(&object.kind);
            self.add(namespace, verbs, format!("{plural}.{group}").trim_end_matches('.'));
            if object.kind == "StatefulSet" && verbs.contains("delete") {
                self.add(namespace, "get delete", "persistentvolumeclaims");
                // To keep it from deleting older claims.
                self.add(namespace, "patch", "statefulsets.apps");
            }
        }
        Ok(())
    }

    fn add_drains(&mut self, namespaces: &BTreeSet<String>) {
        self.add("", "get patch", "nodes");
        self.add("", "create delete", CLUSTER_ROLES);
        self.add("", "get", "daemonsets.apps");
        namespaces.iter().for_each(|namespace| self.add(namespace, "create", "pods/eviction"));
    }

    fn add(&mut self, namespace: &str, verbs: &'static str, resources: &str) {
        for resource in resources.split(' ') {
            let scope = Scope { namespace: namespace.to_owned(), resource: resource.to_owned() };
            self.0.entry(scope).or_default().extend(verbs.split(' '));
        }
    }

    /// Those that the cluster denies. A review is not stored.
    pub fn denied(&self, kubectl: &Kubectl) -> Result<Self> {
        let all: Vec<_> =
            self.0.iter().flat_map(|(scope, verbs)| verbs.iter().map(move |verb| (scope, *verb))).collect();
        let mut reviews = String::new();
        for (Scope { namespace, resource }, verb) in &all {
            let (resource, subresource) = resource.split_once('/').unwrap_or((resource, ""));
            let (resource, group) = resource.split_once('.').unwrap_or((resource, ""));
            let attributes = json!({
                "namespace": namespace, "verb": verb, "group": group, "resource": resource, "subresource": subresource,
            });
            let review = json!({
                "apiVersion": "authorization.k8s.io/v1", "kind": "SelfSubjectAccessReview",
                "spec": {"resourceAttributes": attributes},
            });
            reviews += &review.to_string();
        }
        let args = ["create", "--validate=false", "--filename=-", "--output=jsonpath={.status.allowed},"];
        let printed = kubectl.run_within(&args, reviews.as_bytes(), stretched(REVIEW_LIMIT))?;
        let answers: Vec<&str> = printed.split_terminator(',').collect();
        if answers.len() != all.len() {
            let why = format!("got {} answers to {} reviews", answers.len(), all.len());
            return Err(Error::Format { what: "cannot check the permissions".to_owned(), why });
        }
        let mut denied = Self::default();
        for ((scope, verb), _) in all.into_iter().zip(answers).filter(|(_, answer)| *answer != "true") {
            denied.add(&scope.namespace, verb, &scope.resource);
        }
        Ok(denied)
    }
}
