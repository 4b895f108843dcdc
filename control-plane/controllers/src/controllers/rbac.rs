//! Keeps the default ClusterRoles and ClusterRoleBindings, and fills in aggregated ClusterRoles.

use k8s_openapi::api::rbac::v1::{ClusterRole, ClusterRoleBinding, PolicyRule};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use trellis_apiserver::auth::default_roles::{AUTO_UPDATE, cluster_role_bindings, cluster_roles};
use trellis_model::selector::LabelSelector;
use trellis_model::{Resource, rbac};

use crate::reconcile::{Cache, Context, Controller, ObjectKey, Plan, Watch, Write};

/// See the module. Repairs only add: what an administrator has added to a default object stays.
#[derive(Debug)]
pub(crate) struct RbacController {
    roles: Vec<ClusterRole>,
    bindings: Vec<ClusterRoleBinding>,
}

impl Default for RbacController {
    fn default() -> Self {
        Self { roles: cluster_roles(), bindings: cluster_role_bindings() }
    }
}

impl Controller for RbacController {
    fn name(&self) -> &'static str {
        "rbac-controller"
    }

    fn watches(&self) -> Vec<Watch> {
        let aggregating = Watch::mapped::<ClusterRole>(|role, cache| {
            let selecting = cache.all::<ClusterRole>().filter(|other| selects(&other.object, &role.object));
            selecting.map(|other| other.key()).chain([role.key()]).collect()
        });
        vec![aggregating, Watch::primary::<ClusterRoleBinding>()]
    }

    fn start(&mut self, cx: &mut Context<'_>) {
        self.roles.iter().for_each(|role| cx.enqueue(ObjectKey::of(Resource::ClusterRole, &role.metadata)));
        self.bindings.iter().for_each(|b| cx.enqueue(ObjectKey::of(Resource::ClusterRoleBinding, &b.metadata)));
    }

    fn reconcile(&mut self, key: &ObjectKey, cx: &mut Context<'_>) -> Plan {
        Plan::new(if key.kind == Resource::ClusterRole {
            self.role(key, cx.cache)
        } else {
            self.binding(key, cx.cache)
        })
    }
}

impl RbacController {
    fn role(&self, key: &ObjectKey, cache: &Cache) -> Option<Write> {
        let default = self.roles.iter().find(|role| role.metadata.name.as_deref() == Some(&key.name));
        let Some(item) = cache.by_key::<ClusterRole>(key) else {
            return default.map(|role| Write::Create(role.clone().into()));
        };
        let mut role = item.object.clone();
        if let Some(default) = default.filter(|_| is_repaired(&role.metadata)) {
            role.metadata.labels.get_or_insert_default().extend(default.metadata.labels.clone().unwrap_or_default());
            role.aggregation_rule = role.aggregation_rule.or_else(|| default.aggregation_rule.clone());
            for rule in default.rules.iter().flatten() {
                let rules = role.rules.get_or_insert_default();
                if !rbac::permissions(rule, "").all(|access| rules.iter().any(|own| access.is_allowed_by(own))) {
                    rules.push(rule.clone());
                }
            }
        }
        if role.aggregation_rule.is_some() {
            let (wanted, present) = (aggregated(&role, cache), role.rules.as_deref().unwrap_or_default());
            // Compared as sets, so that roles that aggregate each other settle.
            if wanted.len() != present.len() || !wanted.iter().all(|rule| present.contains(rule)) {
                role.rules = Some(wanted);
            }
        }
        (role != item.object).then(|| item.update(role))
    }

    fn binding(&self, key: &ObjectKey, cache: &Cache) -> Option<Write> {
        let default = self.bindings.iter().find(|binding| binding.metadata.name.as_deref() == Some(&key.name))?;
        let Some(item) = cache.by_key::<ClusterRoleBinding>(key) else {
            return Some(Write::Create(default.clone().into()));
        };
        // A binding of this name to another role is not ours to add subjects to.
        if !is_repaired(&item.object.metadata) || item.object.role_ref != default.role_ref {
            return None;
        }
        let mut binding = item.object.clone();
        let subjects = binding.subjects.get_or_insert_default();
        for subject in default.subjects.iter().flatten() {
            if !subjects.contains(subject) {
                subjects.push(subject.clone());
            }
        }
        (binding != item.object).then(|| item.update(binding))
    }
}

fn is_repaired(meta: &ObjectMeta) -> bool {
    meta.annotations.as_ref().and_then(|all| all.get(AUTO_UPDATE)).is_none_or(|value| value != "false")
}

fn selects(role: &ClusterRole, other: &ClusterRole) -> bool {
    let mut selectors = role.aggregation_rule.iter().flat_map(|rule| rule.cluster_role_selectors.iter().flatten());
    role.metadata.name != other.metadata.name
        && selectors.any(|selector| LabelSelector::from_k8s(selector).is_ok_and(|s| s.matches(&other.metadata.labels)))
}

fn aggregated(role: &ClusterRole, cache: &Cache) -> Vec<PolicyRule> {
    let mut rules = Vec::new();
    let sources = cache.all::<ClusterRole>().filter(|other| selects(role, &other.object));
    for rule in sources.flat_map(|source| source.object.rules.iter().flatten()) {
        if !rules.contains(rule) {
            rules.push(rule.clone());
        }
    }
    rules
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, missing_docs)]
    use serde_json::{Value, json};
    use trellis_model::rbac::{Access, ResourceAccess};

    use super::*;
    use crate::simulation::Sim;

    fn allows(sim: &Sim, role: &str, verb: &str, group: &str, resource: &str) -> bool {
        let access = Access::Resource(ResourceAccess { verb, group, resource, ..ResourceAccess::default() });
        sim.find::<ClusterRole>("", role).unwrap().rules.iter().flatten().any(|rule| access.is_allowed_by(rule))
    }

    fn role(name: &str, labels: Value, rest: Value) -> Value {
        let mut role = json!({"apiVersion": "rbac.authorization.k8s.io/v1", "kind": "ClusterRole",
            "metadata": {"name": name, "labels": labels}});
        role.as_object_mut().unwrap().extend(rest.as_object().unwrap().clone());
        role
    }

    fn reading(resource: &str) -> Value {
        json!({"rules": [{"verbs": ["get"], "apiGroups": ["example.com"], "resources": [resource]}]})
    }

    #[test]
    fn view_edit_and_admin_build_on_each_other_and_follow_labelled_roles() {
        for seed in 0..3 {
            let mut sim = Sim::with_nodes(1);
            sim.apply(role(
                "widgets",
                json!({"rbac.authorization.k8s.io/aggregate-to-view": "true"}),
                reading("widgets"),
            ));
            sim.chaos(seed, 20, |_| {});
            sim.converge();
            let who_may = |sim: &Sim, verb, group, resource| {
                ["view", "edit", "admin"].map(|role| allows(sim, role, verb, group, resource))
            };
            assert_eq!(who_may(&sim, "list", "", "pods"), [true, true, true]);
            assert_eq!(who_may(&sim, "get", "", "secrets"), [false, true, true]);
            assert_eq!(who_may(&sim, "create", rbac::GROUP, "rolebindings"), [false, false, true]);
            assert_eq!(who_may(&sim, "update", "", "resourcequotas"), [false; 3]);
            assert_eq!(who_may(&sim, "get", "example.com", "widgets"), [true; 3]);
            sim.delete(&ObjectKey::new(Resource::ClusterRole, "", "widgets"));
            sim.converge();
            assert_eq!(who_may(&sim, "get", "example.com", "widgets"), [false; 3]);
        }
    }

    #[test]
    fn roles_that_aggregate_each_other_settle() {
        let mut sim = Sim::with_nodes(1);
        let all = json!({"aggregationRule": {"clusterRoleSelectors": [{"matchLabels": {"ring": "1"}}]}});
        for (name, rest) in [("a", all.clone()), ("b", reading("b")), ("c", all), ("d", reading("d"))] {
            sim.apply(role(name, json!({"ring": "1"}), rest));
        }
        sim.converge();
        assert_eq!(["a", "c"].map(|name| sim.find::<ClusterRole>("", name).unwrap().rules.unwrap().len()), [2, 2]);
    }

    #[test]
    fn defaults_are_repaired_unless_annotated() {
        let mut sim = Sim::with_nodes(1);
        sim.converge();
        let mut empty = |name: &str, auto_update: &str| {
            let item = sim.engine.cache().get::<ClusterRole>("", name).unwrap();
            let mut role = ClusterRole { rules: None, ..item.object.clone() };
            role.metadata.annotations = Some([(AUTO_UPDATE.into(), auto_update.into())].into());
            let write = item.update(role);
            sim.commit(vec![write]);
        };
        empty("cluster-admin", "true");
        empty("system:auth-delegator", "false");
        sim.delete(&ObjectKey::new(Resource::ClusterRoleBinding, "", "system:discovery"));
        sim.converge();
        assert!(allows(&sim, "cluster-admin", "delete", "", "nodes"));
        assert!(!allows(&sim, "system:auth-delegator", "create", "authentication.k8s.io", "tokenreviews"));
        assert!(sim.find::<ClusterRoleBinding>("", "system:discovery").is_some());
    }
}
